{{/*
Aliases with the names that most charts use. For example, `resources` means `applier.resources`. If
both are set, they must agree.
*/}}

{{/*
Defaults from values.yaml: to detect whether the user has set a value, and for --reuse-values from a
chart that lacked it.
*/}}
{{- define "untorn.defaults" -}}
applier:
  resources:
    requests: { cpu: 500m, memory: 1Gi }
    limits: { memory: 2Gi }
  persistence: { size: 20Gi }
metrics:
  monitor: { interval: 15s }
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
securityContext:
  runAsNonRoot: true
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: { drop: [ALL] }
  seccompProfile: { type: RuntimeDefault }
{{- end -}}

{{/* The values of the applier, as JSON. */}}
{{- define "untorn.applier" -}}
{{- $applier := deepCopy .Values.applier -}}
{{- $defaults := (include "untorn.defaults" . | fromYaml).applier -}}
{{- $names := list "resources" "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName"
      "podAnnotations" "podLabels" "extraEnv" "extraVolumes" "extraVolumeMounts" "initContainers" -}}
{{- if eq .Values.shape "tablets" -}}
{{- range $alias := append $names "persistence" -}}
{{- if get $.Values $alias -}}
{{- $ours := ternary "env" $alias (eq $alias "extraEnv") -}}
{{- fail (printf "%s: this shape has two kinds of pods; set applier.%s, tabletServers.%s or both" $alias $ours $ours) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- include "untorn.usual" (dict "from" .Values "at" "" "names" $names "to" $applier "ours" "applier." "defaults" $defaults) -}}
{{- include "untorn.usual" (dict "from" (.Values.persistence | default dict) "at" "persistence."
      "names" (list "size" "storageClass")
      "to" $applier.persistence "ours" "applier.persistence." "defaults" $defaults.persistence) -}}
{{- toJson $applier -}}
{{- end -}}

{{/* The values of the ServiceMonitor, as JSON. */}}
{{- define "untorn.monitor" -}}
{{- $monitor := deepCopy .Values.metrics.monitor -}}
{{- include "untorn.usual" (dict "from" (.Values.serviceMonitor | default dict) "at" "serviceMonitor."
      "names" (list "enabled" "interval" "labels" "endpoint")
      "to" $monitor "ours" "metrics.monitor." "defaults" (include "untorn.defaults" . | fromYaml).metrics.monitor) -}}
{{- toJson $monitor -}}
{{- end -}}

{{/*
Copies the aliased values from `from` into `to`. Empty values, as found in other charts' defaults,
are ignored.
*/}}
{{- define "untorn.usual" -}}
{{- range $alias := .names -}}
{{- $ours := ternary "env" $alias (eq $alias "extraEnv") -}}
{{- with get $.from $alias -}}
{{- $default := get $.defaults $ours -}}
{{- $value := . -}}
{{- if and (kindIs "map" .) (kindIs "map" $default) -}}{{- $value = mergeOverwrite (deepCopy $default) . -}}{{- end -}}
{{- $set := get $.to $ours -}}
{{- if and $set (ne (toJson $set) (toJson $default)) (ne (toJson $set) (toJson $value)) -}}
{{- fail (printf "%s%s and %s%s are aliases but have different values; set only one of them" $.at $alias $.ours $ours) -}}
{{- end -}}
{{- $_ := set $.to $ours $value -}}
{{- end -}}
{{- end -}}
{{- end -}}
