{{- if .Values.metrics.dashboards.enabled }}
{{- $release := printf "%s/%s" .Release.Namespace .Release.Name }}
{{- $id := printf "%s/%s" $release (include "untorn.fullname" .) | sha256sum | trunc 10 }}
{{- $selected := dict "namespace" .Release.Namespace "release" .Release.Name }}
{{- range $path, $_ := .Files.Glob "dashboards/*.json" }}
{{- $name := base $path | trimSuffix ".json" }}
{{- /* Grafana requires distinct uids and titles, and its sidecar distinct file names. */}}
{{- $dashboard := $.Files.Get $path | fromJson }}
{{- $_ := set $dashboard "uid" (printf "%s-%s" $dashboard.uid $id) }}
{{- $_ := set $dashboard "title" (printf "%s (%s)" $dashboard.title $release) }}
{{- $_ := set $dashboard "tags" (append $dashboard.tags $id) }}
{{- range $dashboard.links }}{{- $_ := set . "tags" (list $id) }}{{- end }}
{{- range $variable := $dashboard.templating.list }}
{{- with get $selected .name }}{{- $_ := set $variable "current" (dict "text" . "value" .) }}{{- end }}
{{- end }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "untorn.metadata" (dict "root" $ "part" "dashboard" "suffix" (printf "-dashboard-%s" $name)
        "labels" $.Values.metrics.dashboards.labels "annotations" $.Values.metrics.dashboards.annotations) | nindent 2 }}
data:
  {{ $name }}-{{ $id }}.json: {{ toJson $dashboard | quote }}
{{- end }}
{{- end }}
