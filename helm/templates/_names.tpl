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
app.kubernetes.io/instance: {{ .root.Release.Name | quote }}
app.kubernetes.io/component: {{ .part }}
{{- end -}}

{{/*
Selects the applier, and the tasks that connect to the same servers: `helm test` and the job that
drops the slots.
*/}}
{{- define "untorn.callers" -}}
matchLabels:
  app.kubernetes.io/name: {{ include "untorn.name" . }}
  app.kubernetes.io/instance: {{ .Release.Name | quote }}
matchExpressions:
  - { key: app.kubernetes.io/component, operator: In, values: [applier, task] }
{{- end -}}

{{/*
An object's labels and annotations, with the common ones. The selector cannot be overridden.
Arguments: (dict "root" . "part" "applier" "labels" … "annotations" …)
*/}}
{{- define "untorn.marks" -}}
{{- $chart := dict "app.kubernetes.io/version" .root.Chart.AppVersion "app.kubernetes.io/managed-by" .root.Release.Service
      "helm.sh/chart" (printf "%s-%s" .root.Chart.Name .root.Chart.Version | replace "+" "_") -}}
labels:
  {{- mergeOverwrite $chart (.root.Values.commonLabels | default dict) (.labels | default dict)
        (include "untorn.selector" . | fromYaml) | toYaml | nindent 2 }}
{{- with mergeOverwrite dict (.root.Values.commonAnnotations | default dict) (.annotations | default dict) }}
annotations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{/* The same with a name: "name", or the release's full name followed by "suffix". */}}
{{- define "untorn.metadata" -}}
name: {{ .name | default (printf "%s%s" (include "untorn.fullname" .root) (.suffix | default "")) | quote }}
{{ include "untorn.marks" . }}
{{- end -}}

{{- define "untorn.image" -}}
{{- if .Values.image.digest -}}
{{ .Values.image.repository }}@{{ .Values.image.digest }}
{{- else -}}
{{ .Values.image.repository }}:{{ default .Chart.AppVersion .Values.image.tag }}
{{- end -}}
{{- end -}}

{{- define "untorn.serviceAccountName" -}}
{{- $account := .Values.serviceAccount | default dict -}}
{{- if or $account.name $account.create .Values.service.leader -}}
{{- default (include "untorn.fullname" .) $account.name -}}
{{- end -}}
{{- end -}}

{{/* The service account, if the chart creates one. Arguments: (dict "root" . "annotations" …) */}}
{{- define "untorn.serviceAccount" -}}
{{- $account := .root.Values.serviceAccount | default dict -}}
{{- if or $account.create (and .root.Values.service.leader (not $account.name)) -}}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- $annotations := merge dict (.annotations | default dict) ($account.annotations | default dict) }}
  {{- include "untorn.metadata" (dict "root" .root "part" "applier" "name" (include "untorn.serviceAccountName" .root)
        "annotations" $annotations) | nindent 2 }}
automountServiceAccountToken: false
{{- end -}}
{{- end -}}
