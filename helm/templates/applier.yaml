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
  name: {{ include "untorn.fullname" . }}
  labels:
    {{- include "untorn.labels" $names | nindent 4 }}
spec:
  replicas: {{ $applier.replicas }}
  serviceName: {{ include "untorn.fullname" . }}
  # Lets an upgrade replace a pod that is not ready. The initial copy may take days, and with a
  # wrong address the pod never becomes ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "untorn.labels" $names | nindent 8 }}
        {{- with $applier.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        untorn/config: {{ include "untorn.applier.config" . | sha256sum }}
        {{- with $applier.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- $ready := ternary "/readyz" "/livez" (eq .Values.probes.readiness "ready") }}
      {{- include "untorn.podSpec" (dict "root" . "name" "untorn" "command" "run" "part" $applier
            "env" $applier.env "ready" $ready "startup" true "prefix" "") | nindent 6 }}
  volumeClaimTemplates:
    - {{- include "untorn.claim" (dict "name" "data" "part" $applier) | nindent 6 }}
{{- end }}
