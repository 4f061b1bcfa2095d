{{/* Rejects an upgrade that the installed data could not follow. This needs a cluster to query. */}}
{{- define "untorn.check.upgrade" -}}
{{- with $installed := include "untorn.installed" . | fromJson -}}
{{- $old := get ($installed.data | default dict) "untorn.toml" -}}
{{- $new := include "untorn.applier.config" $ -}}
{{- $entry := "(?m)^\\[\\[source[.](?:servers|tablets)\\]\\]\n(?:.+\n)*?name = \"(.+)\"$" -}}
{{- $oldSources := regexFindAll $entry $old -1 -}}
{{- if regexMatch "(?m)^slot = " $old -}}
{{- $names := list -}}
{{- range include "untorn.servers" $.Values.config.source | fromJsonArray -}}{{- $names = append $names .name -}}{{- end -}}
{{- $removed := list -}}
{{- range $.Values.removedSources -}}{{- $removed = append $removed .name -}}{{- end -}}
{{- range $oldSources -}}
{{- $name := regexReplaceAll $entry . "${1}" -}}
{{- if has $name $names -}}
{{- else if not (dig "metadata" "annotations" "untorn/sources" "" $installed) -}}
{{- /* The daemon of an earlier chart has not noted its servers, so it could not drop their slots. */ -}}
{{- fail (printf "config.source: removing %s now would leave its slot behind; upgrade to this chart first, then remove it" $name) -}}
{{- else if not (or (has $name $removed) (include "untorn.usesInit" $)) -}}
{{- fail (printf "config.source: lacks the source %s; to remove it, move its entry to removedSources" $name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $claim := printf "%sdata-%s-0" (ternary "untorn-" "" (eq $.Values.shape "sidecar")) (include "untorn.statefulSet" $) -}}
{{- if or (contains "staging = \"log\"" $old) (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim) -}}
{{- $was := include "untorn.fixed" (dict "root" $ "toml" $old) | fromJson -}}
{{- range $key, $value := include "untorn.fixed" (dict "root" $ "toml" $new) | fromJson -}}
{{- if and (hasKey $was $key) (ne (get $was $key) $value) -}}
{{- fail (printf "%s: cannot change from %s to %s, because the existing data depends on it; keep it, or uninstall and delete the volumes and any transaction log on a server" $key (get $was $key) $value) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The settings that the transaction log records when it is created, by value name, as JSON. */}}
{{- define "untorn.fixed" -}}
{{- $replica := regexFind "(?m)^\\[replica\\]\n(.+\n?)*" .toml -}}
{{- $kind := regexFind "(?m)^kind = .*" $replica | trimPrefix "kind = " | trimAll "\"" | default "embedded" -}}
{{- $fixed := dict "shape or config.replica.kind" $kind "config.replica.staging" (ternary "log" "directory" (contains "staging = \"log\"" $replica)) -}}
{{- if eq $kind "embedded" -}}
{{- $_ := set $fixed "config.replica.tablet_count" (regexFind "tablet_count = .*" $replica | trimPrefix "tablet_count = " | default "3") -}}
{{- else if eq .root.Values.shape "tablets" -}}
{{- $_ := set $fixed "tabletServers.replicas" (regexFindAll "(?m)^\\[\\[replica[.]tablets\\]\\]" .toml -1 | len | toString) -}}
{{- end -}}
{{- if regexMatch "(?m)^slot = " .toml -}}
{{- $_ := set $fixed "config.replica.release" (ternary "atomic" "ordered" (contains "release = \"atomic\"" $replica)) -}}
{{- end -}}
{{- toJson $fixed -}}
{{- end -}}
