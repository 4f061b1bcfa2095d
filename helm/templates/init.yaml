{{- /*
The jobs that run `untorn init` and `untorn uninstall`. They are hooks, so Helm waits for them, and
reports their errors. Their account and network policy exist only while they run.

A sidecar's replica is in the pod that the release creates, so its first `init` has to come after
that, and its `uninstall` finds only the sources.
*/}}
{{- if include "untorn.usesInit" . }}
{{- $init := .Values.init }}
{{- $sidecar := eq .Values.shape "sidecar" }}
{{- $name := include "untorn.init.name" . }}
{{- $setUp := ternary "post-install,pre-upgrade" "pre-install,pre-upgrade" $sidecar }}
{{- $hook := dict "helm.sh/hook" (printf "%s,post-delete" $setUp) "helm.sh/hook-weight" "-1"
      "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" }}
{{- $names := dict "root" . "part" "init" "suffix" "-init" "annotations" $hook }}
apiVersion: v1
kind: ServiceAccount
metadata:
  {{- /* A database proxy among the init containers may need the cloud identity that these give. */}}
  {{- $annotations := merge (dict) $hook ((.Values.serviceAccount).annotations | default dict) }}
  {{- include "untorn.metadata" (set (omit $names "annotations") "annotations" $annotations) | nindent 2 }}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [{{ $name | quote }}], verbs: [get, create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name | quote }} }
subjects:
  - { kind: ServiceAccount, name: {{ $name | quote }}, namespace: {{ .Release.Namespace | quote }} }
{{- if and .Values.networkPolicy.enabled (not $sidecar) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
  policyTypes: [Ingress, Egress]
  egress:
    {{- include "untorn.egress" . | nindent 4 }}
    {{- include "untorn.egress.rule" (dict "ports" (list 443 6443) "to" .Values.networkPolicy.apiServerTo) | nindent 4 }}
{{- end }}
{{- if not .Values.paused }}
---
{{- $options := concat (list "--data-dir" "/var/lib/untorn/data") ($init.args | default list) }}
{{- if $init.schemaPerSource }}{{ $options = append $options "--schema-per-source" }}{{ end }}
{{- with $init.union }}{{ $options = append $options (print "--union=" .) }}{{ end }}
{{- range $init.excludeColumns }}{{ $options = append $options (print "--exclude-column=" .) }}{{ end }}
{{- if $init.sourceColumn }}{{ $options = append $options "--source-column" }}{{ end }}
{{- if include "untorn.init.hasOwnLog" . }}{{ $options = append (without $options "--local-log") "--local-log" }}{{ end }}
{{- /* A killed pod is replaced. A sidecar's replica may also need minutes to start. */}}
{{ include "untorn.init.job" (dict "root" . "command" "init" "hook" $setUp "replica" $init.replica "options" $options
      "spec" (dict "backoffLimit" (ternary 6 2 $sidecar))) }}
{{- end }}
{{- /* `helm template` omits it, because applying that output would run it immediately. */}}
{{- if and (ne (toString .Values.dropSlotsOnUninstall) "false") (.Capabilities.APIVersions.Has "batch/v1/Job") }}
---
{{ include "untorn.init.job" (dict "root" . "command" "uninstall" "hook" "post-delete" "replica" (ternary dict $init.replica $sidecar)
      "options" (list "--timeout" "90s") "spec" (dict "backoffLimit" 1 "activeDeadlineSeconds" 240)) }}
{{- end }}
{{- end }}
