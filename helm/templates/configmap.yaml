{{- include "untorn.checks" . -}}
{{- $remembered := dict "untorn/sources" (include "untorn.sources" .) -}}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "untorn.metadata" (dict "root" . "part" "applier" "annotations" $remembered) | nindent 2 }}
data:
  untorn.toml: |
    {{- if include "untorn.usesInit" . }}
    # For reference. The applier gets these as variables, which override the file in Secret {{ include "untorn.init.name" . }}.
    {{- end }}
    {{- include "untorn.applier.config" . | nindent 4 }}
  {{- if eq .Values.shape "tablets" }}
  tablet.toml: |
    {{- include "untorn.tablet.config" . | nindent 4 }}
  {{- end }}
{{- with include "untorn.installed" . | fromJson }}
---
# Remembers this revision's sources beyond a rollback, which does not revert hooks.
apiVersion: v1
kind: ConfigMap
metadata:
  {{- $hook := merge (dict "helm.sh/hook" "pre-upgrade") $remembered }}
  {{- include "untorn.metadata" (dict "root" $ "part" "applier" "suffix" "-sources" "annotations" $hook) | nindent 2 }}
  ownerReferences:
    - { apiVersion: v1, kind: ConfigMap, name: {{ .metadata.name | quote }}, uid: {{ .metadata.uid | quote }} }
{{- end }}
