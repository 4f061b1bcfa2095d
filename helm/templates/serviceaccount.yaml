{{- include "untorn.serviceAccount" (dict "root" .) }}
