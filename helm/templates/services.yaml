{{- range $part := ternary (list "applier" "tablet") (list "applier") (eq .Values.shape "tablets") }}
{{- if ne $.Values.shape "sidecar" }}
{{- $names := dict "root" $ "part" $part }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "untorn.fullname" $ }}{{ if eq $part "tablet" }}-tablet{{ end }}
  labels:
    {{- include "untorn.labels" $names | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  # Unready pods must be scraped too, and tablet servers must be reachable before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- include "untorn.selector" $names | nindent 4 }}
  ports:
    - name: metrics
      port: {{ $.Values.metrics.port }}
      targetPort: metrics
    {{- if and (eq $part "applier") $.Values.tls.admin.secretName }}
    - name: admin
      port: 7100
      targetPort: admin
    {{- end }}
    {{- if and (eq $part "applier") (include "untorn.console.exposed" $) }}
    - name: console
      port: {{ $.Values.console.port }}
      targetPort: console
    - name: console-http
      port: {{ $.Values.console.httpPort }}
      targetPort: console-http
    {{- end }}
    {{- if eq $part "tablet" }}
    - name: grpc
      port: 7300
      targetPort: grpc
    {{- end }}
{{- end }}
{{- end }}
