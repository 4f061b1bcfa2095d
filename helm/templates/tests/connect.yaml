{{/*
`helm test`: checks that every server is set up as the configuration requires, and that the daemon
is replicating. It cannot ask a daemon whose metrics require a client certificate.
*/}}
{{- if not (.Values.config.metrics).tls }}
{{- $service := printf "%s%s" (include "untorn.fullname" .) (ternary "-sidecar" "" (eq .Values.shape "sidecar")) }}
{{- $daemon := printf "http://%s:%d" $service (int .Values.metrics.port) }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "untorn.fullname" . }}-check
  {{- /* The pod is kept until the next test, for `helm test --logs`. */}}
  {{- $pod := include "untorn.task.metadata" . | fromYaml }}
  {{- $hook := dict "helm.sh/hook" "test" "helm.sh/hook-delete-policy" "before-hook-creation" }}
  {{- mergeOverwrite $pod (dict "annotations" $hook) | toYaml | nindent 2 }}
spec:
  {{- include "untorn.task" (dict "root" . "args" (list "check" "--connect" "--daemon" $daemon)) | nindent 2 }}
{{- end }}
