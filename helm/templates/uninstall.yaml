{{- /*
`helm uninstall` drops the slots, because the source servers would otherwise retain WAL until their
disks are full. The job runs after the release's objects are deleted, on the first pod's volume,
which proves which slots are this installation's. It therefore brings its own configuration,
service account and network policy.

It is rendered only when Helm can query a cluster. `helm template` omits it, because applying that
output would run the job immediately.
*/}}
{{- if and (include "untorn.dropsSlots" .) (.Capabilities.APIVersions.Has "batch/v1/Job") }}
{{- $hook := dict "helm.sh/hook" "post-delete" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $names := dict "root" . "part" "task" "suffix" "-drop-slots" }}
{{- $first := merge (dict "helm.sh/hook-weight" "-1") $hook }}
{{- $sidecar := eq .Values.shape "sidecar" }}
{{- with include "untorn.serviceAccount" (dict "root" . "annotations" $first) }}
{{ . }}
{{- end }}
{{- if and .Values.networkPolicy.enabled (not $sidecar) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "untorn.metadata" (merge (dict "annotations" $first) $names) | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    {{- include "untorn.egress" . | nindent 4 }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  {{- $log := merge (dict "helm.sh/hook-output-log-policy" "hook-failed") $hook }}
  {{- include "untorn.metadata" (merge (dict "annotations" $log) $names) | nindent 2 }}
spec:
  backoffLimit: 0
  # Less than Helm's default timeout of 5 minutes.
  activeDeadlineSeconds: 240
  # A failed job is kept for a day, because its log lists the remaining slots.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- include "untorn.task.metadata" . | nindent 6 }}
    spec:
      {{- $claim := printf "%sdata-%s-0" (ternary "untorn-" "" $sidecar) (include "untorn.statefulSet" .) }}
      {{- $args := list "source" "retire" }}
      {{- if include "untorn.diskless" . }}{{ $args = concat $args (list "--removed-slots" (include "untorn.removedSlots" .)) }}{{ end }}
      {{- include "untorn.task" (dict "root" . "claim" $claim "args" $args) | nindent 6 }}
{{- end }}
