{{- if and .Values.networkPolicy.enabled (ne .Values.shape "sidecar") }}
{{- $applier := dict "root" . "part" "applier" }}
{{- $tablet := dict "root" . "part" "tablet" }}
{{- $scrapers := default (list (dict "podSelector" dict)) .Values.networkPolicy.metricsFrom }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "untorn.fullname" . }}
  labels:
    {{- include "untorn.labels" $applier | nindent 4 }}
spec:
  podSelector:
    {{- include "untorn.callers" . | nindent 4 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- toYaml $scrapers | nindent 8 }}
      ports:
        - { protocol: TCP, port: {{ .Values.metrics.port }} }
    {{- if .Values.tls.admin.secretName }}
    - from:
        {{- toYaml (default (list (dict "podSelector" dict)) .Values.tls.admin.from) | nindent 8 }}
      ports:
        - { protocol: TCP, port: 7100 }
    {{- end }}
    {{- if include "untorn.console.exposed" . }}
    - from:
        {{- toYaml (default (list (dict "podSelector" dict)) .Values.console.from) | nindent 8 }}
      ports:
        - { protocol: TCP, port: {{ .Values.console.port }} }
        - { protocol: TCP, port: {{ .Values.console.httpPort }} }
    {{- end }}
  # Ports are given by number, because some network plugins resolve a name to another pod's port.
  egress:
    # DNS, including where its pods and its Service use different ports, as on OpenShift.
    - ports:
        - { protocol: UDP, port: 53 }
        - { protocol: TCP, port: 53 }
        - { protocol: UDP, port: 5353 }
        - { protocol: TCP, port: 5353 }
    {{- with concat (.Values.config.source.servers | default list) (.Values.config.source.tablets | default list) }}
    - ports:
        {{- include "untorn.ports" . | nindent 8 }}
      {{- with $.Values.networkPolicy.sourceTo }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- with concat ((.Values.config.replica).servers | default list) ((.Values.config.replica).tablets | default list) }}
    - ports:
        {{- include "untorn.ports" . | nindent 8 }}
      {{- with $.Values.networkPolicy.replicaTo }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- with (.Values.config.log).url }}
    {{- $log := $.Values.config.log }}
    {{- $url := ternary ($log.endpoint | default "https://store") . (eq $log.kind "object-store") }}
    {{- $usual := ternary ":80" ":443" (hasPrefix "http:" $url) }}
    - ports:
        {{- if eq $log.kind "postgres" }}
        {{- include "untorn.ports" (list $log) | nindent 8 }}
        {{- else }}
        {{- range regexFindAll ":[0-9]+" (regexReplaceAll "\\[[^]]*\\]" $url "") -1 | default (list $usual) | uniq }}
        - { protocol: TCP, port: {{ trimPrefix ":" . }} }
        {{- end }}
        {{- end }}
      {{- with $.Values.networkPolicy.logTo }}
      to:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    {{- end }}
    {{- if eq .Values.shape "tablets" }}
    - to:
        - podSelector:
            matchLabels:
              {{- include "untorn.selector" $tablet | nindent 14 }}
      ports:
        - { protocol: TCP, port: 7300 }
    {{- end }}
{{- if eq .Values.shape "tablets" }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "untorn.fullname" . }}-tablet
  labels:
    {{- include "untorn.labels" $tablet | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "untorn.selector" $tablet | nindent 6 }}
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        {{- toYaml $scrapers | nindent 8 }}
      ports:
        - { protocol: TCP, port: {{ .Values.metrics.port }} }
    - from:
        - podSelector:
            {{- include "untorn.callers" . | nindent 12 }}
        {{- with .Values.networkPolicy.tabletsFrom }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      ports:
        - { protocol: TCP, port: 7300 }
  # A tablet server makes no outgoing connections.
  egress: []
{{- end }}
{{- end }}
