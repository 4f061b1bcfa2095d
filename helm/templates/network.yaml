{{- if and .Values.networkPolicy.enabled (ne .Values.shape "sidecar") }}
{{- $policy := .Values.networkPolicy }}
{{- $namespace := list (dict "podSelector" dict) }}
{{- $callers := dict "podSelector" (include "untorn.callers" . | fromYaml) }}
{{- $peers := dict "metrics" (append ($policy.metricsFrom | default $namespace) $callers)
      "grpc" (prepend ($policy.tabletsFrom | default list) $callers) "admin" .Values.tls.admin.from
      "console" (.Values.console).from "console-http" (.Values.console).from }}
{{- range $part := ternary (list "applier" "tablet") (list "applier") (eq .Values.shape "tablets") }}
{{- $names := dict "root" $ "part" $part "suffix" (ternary "-tablet" "" (eq $part "tablet")) }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
spec:
  podSelector:
    {{- if eq $part "tablet" }}
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
    {{- else }}
    {{- include "untorn.callers" $ | nindent 4 }}
    {{- end }}
  policyTypes: [Ingress, Egress]
  ingress:
    {{- range $name, $port := include "untorn.served" $names | fromJson }}
    - from:
        {{- get $peers $name | default $namespace | toYaml | nindent 8 }}
      ports:
        - { protocol: TCP, port: {{ $port }} }
    {{- end }}
    {{- with $policy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  egress:
    {{- if eq $part "tablet" }}
    {{- /* A tablet server makes no outgoing connections. */}}
    {{- $policy.extraEgress | default list | toYaml | nindent 4 }}
    {{- else }}
    {{- include "untorn.egress" $ | nindent 4 }}
    {{- end }}
{{- end }}
{{- end }}
