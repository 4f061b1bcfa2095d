{{/* The pods of `helm test` and `helm uninstall`, which connect to the same servers as the applier. */}}

{{/* A task carries its configuration as an annotation, because it may outlive the ConfigMap. */}}
{{- define "untorn.task.metadata" -}}
{{- $applier := include "untorn.applier" . | fromJson -}}
{{- $labels := mergeOverwrite dict ($applier.podLabels | default dict) ((.Values.hooks).podLabels | default dict) -}}
{{- $annotations := mergeOverwrite dict ($applier.podAnnotations | default dict) ((.Values.hooks).podAnnotations | default dict)
      (dict "untorn/toml" (include "untorn.applier.config" .)) -}}
{{- include "untorn.marks" (dict "root" . "part" "task" "labels" $labels "annotations" $annotations) -}}
{{- end -}}

{{/*
The spec of a pod that runs one command, and exits. With a claim, it gets the applier's data.
Arguments: (dict "root" . "args" (list …) "claim" "data-untorn-0")
*/}}
{{- define "untorn.task" -}}
{{- $part := omit (include "untorn.applier" .root | fromJson) "topologySpreadConstraints" -}}
{{- $affinity := pick ($part.affinity | default dict) "nodeAffinity" -}}
{{- $resources := dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" (dict "memory" "256Mi") -}}
{{- if .claim -}}
{{- /* The volume would admit a second pod on the same node while the applier is still there. */ -}}
{{- $applier := include "untorn.selector" (dict "root" .root "part" "applier") -}}
{{- if eq .root.Values.shape "sidecar" -}}{{- $applier = include "untorn.sidecar.labels" .root -}}{{- end -}}
{{- $apart := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml $applier)) -}}
{{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $apart)) -}}
{{- /* It replays the transaction log, as the applier does. */ -}}
{{- $_ := set $resources.limits "memory" (dig "resources" "limits" "memory" "2Gi" $part) -}}
{{- end -}}
{{- $files := dict "root" .root "prefix" "" "command" "run" "task" true "part" (set $part "affinity" $affinity) -}}
restartPolicy: Never
{{ include "untorn.place" $files }}
containers:
  - name: untorn
    image: {{ include "untorn.image" .root | quote }}
    imagePullPolicy: {{ .root.Values.image.pullPolicy }}
    args: {{ concat .args (list "--config" (include "untorn.configFile" .root)) | toJson }}
    {{- with concat (include "untorn.init.env" .root | fromYamlArray | default list) ($part.env | default list) }}
    env:
      {{- include "untorn.envList" . | indent 6 }}
    {{- end }}
    resources:
      {{- mergeOverwrite $resources ((.root.Values.hooks).resources | default dict) | toYaml | nindent 6 }}
    securityContext:
      {{- include "untorn.containerSecurity" .root | nindent 6 }}
    volumeMounts:
      {{- include "untorn.mounts" $files | nindent 6 }}
volumes:
  - name: data
    {{- if and .claim (not (include "untorn.diskless" .root)) }}
    persistentVolumeClaim: { claimName: {{ .claim | quote }} }
    {{- else }}
    emptyDir: {}
    {{- end }}
  {{- include "untorn.volumes" $files | nindent 2 }}
{{- end -}}
