{{- if and .Values.podDisruptionBudget.enabled (ne .Values.shape "sidecar") }}
{{- $hasPolicy := semverCompare ">=1.27.0-0" .Capabilities.KubeVersion.Version }}
{{- range $part := ternary (list "applier" "tablet") (list "applier") (eq .Values.shape "tablets") }}
{{- $names := dict "root" $ "part" $part "suffix" (ternary "-tablet" "" (eq $part "tablet")) }}
{{- $replicas := (ternary $.Values.tabletServers $.Values.applier (eq $part "tablet")).replicas }}
{{- /* Without the policy, this budget would do nothing but keep a single unready pod on its node. */}}
{{- if or $hasPolicy (gt (int $replicas) 1) (ne (toString $.Values.podDisruptionBudget.maxUnavailable) "1") }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
spec:
  maxUnavailable: {{ $.Values.podDisruptionBudget.maxUnavailable }}
  {{- if $hasPolicy }}
  # A pod is unready during the first copy, which may take days and resumes after an eviction.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels:
      {{- include "untorn.selector" $names | nindent 6 }}
{{- end }}
{{- end }}
{{- end }}
