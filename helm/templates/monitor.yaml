{{- $monitor := include "untorn.monitor" . | fromJson }}
{{- if $monitor.enabled }}
{{- $sidecar := eq .Values.shape "sidecar" }}
apiVersion: monitoring.coreos.com/v1
kind: {{ ternary "PodMonitor" "ServiceMonitor" $sidecar }}
metadata:
  {{- include "untorn.metadata" (dict "root" . "part" "applier" "labels" $monitor.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- if $sidecar }}
      {{- include "untorn.sidecar.labels" . | nindent 6 }}
      {{- else }}
      app.kubernetes.io/name: {{ include "untorn.name" . }}
      app.kubernetes.io/instance: {{ .Release.Name | quote }}
    # The leader's Service would add its pod a second time.
    matchExpressions:
      - { key: app.kubernetes.io/component, operator: In, values: [applier, tablet] }
      {{- end }}
  {{- /* The dashboards and alerts select by this label. */}}
  {{- $release := dict "action" "replace" "targetLabel" "release" "replacement" .Release.Name }}
  {{- $endpoint := mergeOverwrite (dict "port" "metrics" "interval" $monitor.interval) ($monitor.endpoint | default dict) }}
  {{- $_ := set $endpoint "relabelings" (append ($endpoint.relabelings | default list) $release) }}
  {{ ternary "podMetricsEndpoints" "endpoints" $sidecar }}:
    {{- list $endpoint | toYaml | nindent 4 }}
{{- end }}
