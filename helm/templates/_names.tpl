{{/* Names and labels. */}}

{{- define "untorn.name" -}}
{{- default .Chart.Name .Values.nameOverride | trunc 40 | trimSuffix "-" -}}
{{- end -}}

{{/*
At most 40 characters, because a tablet is named after its pod, and names are limited to 63.
*/}}
{{- define "untorn.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride | trunc 40 | trimSuffix "-" -}}
{{- else if contains (include "untorn.name" .) .Release.Name -}}
{{- .Release.Name | trunc 40 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name (include "untorn.name" .) | trunc 40 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{/*
The selector for a component's pods, which must never change.
Arguments: (dict "root" . "part" "applier")
*/}}
{{- define "untorn.selector" -}}
app.kubernetes.io/name: {{ include "untorn.name" .root }}
app.kubernetes.io/instance: {{ .root.Release.Name }}
app.kubernetes.io/component: {{ .part }}
{{- end -}}

{{/*
Selects the applier, and the tasks that connect to the same servers: `helm test` and the job that
drops the slots.
*/}}
{{- define "untorn.callers" -}}
matchLabels:
  app.kubernetes.io/name: {{ include "untorn.name" . }}
  app.kubernetes.io/instance: {{ .Release.Name }}
matchExpressions:
  - { key: app.kubernetes.io/component, operator: In, values: [applier, task] }
{{- end -}}

{{- define "untorn.labels" -}}
{{ include "untorn.selector" . }}
app.kubernetes.io/version: {{ .root.Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .root.Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "untorn.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end -}}

{{/* The ports in servers' URLs, in NetworkPolicy format. A URL may list several hosts. */}}
{{- define "untorn.ports" -}}
{{- $ports := list -}}
{{- range . -}}
{{- $hosts := regexReplaceAll "[/?].*$" (regexReplaceAll "^[a-z]+://([^@/]*@)?" .url "") "" -}}
{{- range splitList "," $hosts -}}
{{- $ports = append $ports (regexFind ":[0-9]+$" . | trimPrefix ":" | default "5432" | int) -}}
{{- end -}}
{{- end -}}
{{- range $ports | uniq }}
- { protocol: TCP, port: {{ . }} }
{{- end -}}
{{- end -}}
