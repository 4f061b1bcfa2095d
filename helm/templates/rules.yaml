{{- if .Values.metrics.rules.enabled }}
{{- $disabled := .Values.metrics.rules.disabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "untorn.fullname" . }}
  labels:
    {{- include "untorn.labels" (dict "root" . "part" "applier") | nindent 4 }}
    {{- with .Values.metrics.rules.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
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
        {{- if eq .alert "UntornAbsent" }}
        {{- /* Otherwise another, healthy release would hide the absence of this one. */}}
        {{- $pods := ternary ".+" (printf "%s-[0-9]+" (include "untorn.fullname" $)) (eq $.Values.shape "sidecar") }}
        {{- $_ := set . "expr" (printf "absent(untorn_owner_epoch{namespace=%q, pod=~%q})" $.Release.Namespace $pods) }}
        {{- end }}
        - {{- toYaml . | nindent 10 }}
        {{- end }}
        {{- end }}
    {{- end }}
{{- end }}
