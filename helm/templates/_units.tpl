{{/* Sizes and durations. */}}

{{/* The bytes of one of untorn's sizes (512MiB), or of a Kubernetes quantity (2Gi, 2G). */}}
{{- define "untorn.bytes" -}}
{{- $text := kindIs "string" . | ternary . (int64 . | toString) -}}
{{- $units := dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 -}}
{{- mulf (regexFind "^[0-9.]+" $text | default 0) (get $units (regexFind "[kKMGT]i?" $text) | default 1) | int64 -}}
{{- end -}}

{{- define "untorn.milliseconds" -}}
{{- $units := dict "ms" 1 "s" 1e3 "sec" 1e3 "m" 6e4 "min" 6e4 "h" 36e5 "d" 864e5 -}}
{{- $sum := 0.0 -}}
{{- range regexFindAll "[0-9.]+[a-z]+" (lower . | nospace) -1 -}}
{{- $sum = addf $sum (mulf (regexFind "[0-9.]+" .) (get $units (regexFind "[a-z]+" .))) -}}
{{- end -}}
{{- int64 $sum -}}
{{- end -}}

{{/* The applier's memory limit in bytes, or 0. */}}
{{- define "untorn.memoryLimit" -}}
{{- include "untorn.bytes" (dig "resources" "limits" "memory" "0" (include "untorn.applier" . | fromJson)) -}}
{{- end -}}

{{/* The bytes that the applier uses when every budget is exhausted (docs/guides/operations.md#sizing). */}}
{{- define "untorn.memoryNeeded" -}}
{{- $config := include "untorn.applier.settings" . | fromJson -}}
{{- $budgets := list "300M" ($config.memory_budget | default "512MiB") -}}
{{- $kind := ($config.replica).kind | default "embedded" -}}
{{- if ne $kind "postgres" -}}
{{- $budgets = append $budgets (($config.local).memory | default (min 0x80000000 (div (include "untorn.memoryLimit" .) 4))) -}}
{{- end -}}
{{- if eq $kind "embedded" -}}{{- $budgets = append $budgets (($config.replica).read_cache | default "192MiB") -}}{{- end -}}
{{- with $config.console -}}{{- $budgets = append $budgets (.query_memory | default "256MiB") -}}{{- end -}}
{{- $sum := 0 -}}
{{- range $budgets -}}{{- $sum = add $sum (include "untorn.bytes" .) -}}{{- end -}}
{{- $sum -}}
{{- end -}}
