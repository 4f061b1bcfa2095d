{{- if eq .Values.shape "tablets" }}
{{- $names := dict "root" . "part" "tablet" "suffix" "-tablet" }}
{{- $name := dict "name" "UNTORN__TABLET__NAMES" "valueFrom" (dict "fieldRef" (dict "fieldPath" "metadata.name")) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
spec:
  replicas: {{ ternary 0 .Values.tabletServers.replicas (eq (toString .Values.paused) "true") }}
  serviceName: {{ include "untorn.fullname" . }}-tablet
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
  template:
    metadata:
      {{- $annotations := merge (dict "untorn/config" (include "untorn.tablet.config" . | sha256sum)) (.Values.tabletServers.podAnnotations | default dict) }}
      {{- include "untorn.marks" (merge (dict "labels" .Values.tabletServers.podLabels "annotations" $annotations) $names) | nindent 6 }}
    spec:
      {{- include "untorn.podSpec" (dict "root" . "name" "tablet" "command" "tablet" "part" .Values.tabletServers
            "env" (prepend .Values.tabletServers.env $name) "ready" "/readyz" "startup" true "prefix" "")
            | nindent 6 }}
  volumeClaimTemplates:
    - {{- include "untorn.claim" (dict "name" "data" "part" .Values.tabletServers) | nindent 6 }}
{{- end }}
