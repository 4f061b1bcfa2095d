{{/*
`helm test`: checks that every server responds and is set up as the configuration requires.
*/}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "untorn.fullname" . }}-check
  labels:
    {{- include "untorn.labels" (dict "root" . "part" "task") | nindent 4 }}
  annotations:
    helm.sh/hook: test
    # Keep the pod until the next test, for `helm test --logs`.
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  {{- include "untorn.task" (dict "root" . "args" (list "check" "--config" "/etc/untorn/untorn.toml" "--connect")) | nindent 2 }}
