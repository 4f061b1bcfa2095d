{{/*
The templates for `shape: sidecar`. Another chart lists untorn as a dependency and includes these in
its own pods, passing `.Subcharts.untorn`. examples/replica-with-sidecar uses all of them.
*/}}

{{/* An entry of the pod's containers, unless untorn is paused. */}}
{{- define "untorn.sidecar.container" -}}
{{- if ne .Values.shape "sidecar" -}}
{{- fail "untorn: set untorn.shape to sidecar, or untorn runs twice: in this pod and in its own StatefulSet" -}}
{{- end -}}
{{- $applier := include "untorn.applier" . | fromJson -}}
{{- if not .Values.paused -}}
- {{- include "untorn.container" (dict "root" . "name" "untorn" "command" "run" "part" $applier
      "env" $applier.env "prefix" "untorn-") | nindent 2 }}
{{- end -}}
{{- end -}}

{{/* Entries of the pod's volumes. */}}
{{- define "untorn.sidecar.volumes" -}}
{{- include "untorn.volumes" (dict "root" . "prefix" "untorn-" "command" "run" "part" (include "untorn.applier" . | fromJson)) }}
{{- end -}}

{{/* An entry of the StatefulSet's volumeClaimTemplates. */}}
{{- define "untorn.sidecar.volumeClaimTemplate" -}}
- {{- include "untorn.claim" (dict "name" "untorn-data" "part" (include "untorn.applier" . | fromJson)) | nindent 2 }}
{{- end -}}

{{/* The pod's labels, which the PodMonitor selects. */}}
{{- define "untorn.sidecar.labels" -}}
untorn/sidecar: {{ include "untorn.fullname" . }}
{{- end -}}

{{/* The pod's annotations. The checksum restarts the pods when the configuration changes. */}}
{{- define "untorn.sidecar.annotations" -}}
untorn/config: {{ include "untorn.checksum" . }}
{{- end -}}
