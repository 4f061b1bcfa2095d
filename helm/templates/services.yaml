{{- range $part := get (dict "standalone" (list "applier") "tablets" (list "applier" "tablet") "sidecar" (list "sidecar")) .Values.shape }}
{{- $names := dict "root" $ "part" $part "suffix" (ternary "" (printf "-%s" $part) (eq $part "applier")) }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "untorn.metadata" (merge (dict "annotations" $.Values.service.annotations) $names) | nindent 2 }}
spec:
  clusterIP: None
  # Unready pods must be scraped too, and tablet servers must be reachable before they are ready.
  publishNotReadyAddresses: true
  selector:
    {{- if eq $part "sidecar" }}
    {{- include "untorn.sidecar.labels" $ | nindent 4 }}
    {{- else }}
    {{- include "untorn.selector" $names | nindent 4 }}
    {{- end }}
  ports:
    {{- include "untorn.service.ports" $names | nindent 4 }}
{{- end }}
