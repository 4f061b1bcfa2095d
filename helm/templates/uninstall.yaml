{{- /*
`helm uninstall` drops the slots, because the source servers would otherwise retain WAL until their
disks are full. untorn is still running at that point. --force disconnects its readers, and it does
not recreate the slot of a stream that had one.

The job is rendered only when Helm can query a cluster. `helm template` omits it, because applying
that output would run the job immediately.
*/}}
{{- $source := .Values.config.source }}
{{- $slots := and (eq (toString $source.kind) "postgres") (or $source.servers $source.tablets) }}
{{- if and $slots (ne (toString .Values.dropSlotsOnUninstall) "false") (.Capabilities.APIVersions.Has "batch/v1/Job") }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "untorn.fullname" . }}-drop-slots
  labels:
    {{- include "untorn.labels" (dict "root" . "part" "task") | nindent 4 }}
  annotations:
    helm.sh/hook: pre-delete
    # A failed job is kept for a day, because its log lists the remaining slots.
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 2
  # Less than Helm's default timeout of 5 minutes.
  activeDeadlineSeconds: 180
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels:
        {{- include "untorn.labels" (dict "root" . "part" "task") | nindent 8 }}
    spec:
      {{- include "untorn.task" (dict "root" . "args" (list "source" "drop" "--config" "/etc/untorn/untorn.toml" "--force"))
            | nindent 6 }}
{{- end }}
