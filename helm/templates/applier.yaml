{{- if ne .Values.shape "sidecar" }}
{{- $names := dict "root" . "part" "applier" }}
{{- $applier := include "untorn.applier" . | fromJson }}
{{- if and (gt (int $applier.replicas) 1) (not $applier.affinity) }}
{{- $others := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (include "untorn.selector" $names | fromYaml)) }}
{{- $apart := dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $others)) }}
{{- $_ := set $applier "affinity" (dict "podAntiAffinity" $apart) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
spec:
  replicas: {{ ternary 0 $applier.replicas (eq (toString .Values.paused) "true") }}
  serviceName: {{ include "untorn.fullname" . }}
  # Lets an upgrade replace a pod that is not ready. The initial copy may take days, and with a
  # wrong address the pod never becomes ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
  template:
    metadata:
      {{- $annotations := merge (dict "untorn/config" (include "untorn.checksum" .)) ($applier.podAnnotations | default dict) }}
      {{- include "untorn.marks" (merge (dict "labels" $applier.podLabels "annotations" $annotations) $names) | nindent 6 }}
    spec:
      {{- $ready := ternary "/readyz" "/livez" (eq .Values.probes.readiness "ready") }}
      {{- include "untorn.podSpec" (dict "root" . "name" "untorn" "command" "run" "part" $applier
            "env" $applier.env "ready" $ready "startup" true "prefix" "") | nindent 6 }}
  {{- if not (include "untorn.diskless" .) }}
  volumeClaimTemplates:
    - {{- include "untorn.claim" (dict "name" "data" "part" $applier) | nindent 6 }}
  {{- end }}
{{- end }}
