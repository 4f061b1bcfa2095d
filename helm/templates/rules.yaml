{{- if .Values.metrics.rules.enabled }}
{{- $disabled := .Values.metrics.rules.disabled | default list }}
{{- /* Only the chart's own monitor is known to add the release label. */}}
{{- $scope := printf "namespace=%q, release=%q" .Release.Namespace .Release.Name }}
{{- if not (include "untorn.monitor" . | fromJson).enabled }}
{{- $scope = printf "namespace=%q, pod=~\"%s-(tablet-)?[0-9]+\"" .Release.Namespace (include "untorn.statefulSet" .) }}
{{- end }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  {{- include "untorn.metadata" (dict "root" . "part" "applier" "labels" .Values.metrics.rules.labels) | nindent 2 }}
spec:
  groups:
    {{- range (.Files.Get "alerts.yaml" | fromYaml).groups }}
    - name: {{ .name }}
      rules:
        {{- range $rule := .rules }}
        {{- if not (has .alert $disabled) }}
        {{- with $.Values.metrics.rules.runbook }}
        {{- $_ := set $rule.annotations "runbook_url" (printf "%s#%s" . ($rule.alert | lower)) }}
        {{- end }}
        {{- /* Gives every metric a selector, and then adds the scope to every selector. */}}
        {{- $expr := regexReplaceAll "(untorn_[a-z_]+)([^a-z_{]|$)" .expr "${1}{}${2}" }}
        {{- $expr = regexReplaceAll "(untorn_[a-z_]+)[{]" $expr (printf "${1}{%s, " $scope) }}
        {{- $_ := set . "expr" (replace ", }" "}" $expr) }}
        {{- if and $.Values.paused (eq .alert "UntornAbsent") }}
        {{- $summary := "untorn is paused, and the source servers retain WAL" }}
        {{- $_ := mergeOverwrite . (dict "for" "1h" "labels" (dict "severity" "warning") "annotations" (dict "summary" $summary)) }}
        {{- end }}
        - {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- end }}
    {{- end }}
{{- end }}
