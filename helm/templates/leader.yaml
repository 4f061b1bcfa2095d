{{- if .Values.service.leader }}
{{- $names := dict "root" . "part" "leader" "suffix" "-leader" }}
{{- $name := printf "%s-leader" (include "untorn.fullname" .) }}
apiVersion: v1
kind: Service
metadata:
  {{- include "untorn.metadata" (merge (dict "annotations" .Values.service.annotations) $names) | nindent 2 }}
spec:
  # The leader sets the selector. It answers `status` even before it is ready.
  publishNotReadyAddresses: true
  ports:
    {{- include "untorn.service.ports" (dict "root" . "part" "applier") | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
rules:
  - { apiGroups: [""], resources: [services], resourceNames: [{{ $name | quote }}], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  {{- include "untorn.metadata" $names | nindent 2 }}
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name | quote }} }
subjects:
  - kind: ServiceAccount
    name: {{ include "untorn.serviceAccountName" . | quote }}
    namespace: {{ .Release.Namespace | quote }}
{{- end }}
