{{/* Pod fragments: the security contexts, the container and its volumes. */}}

{{/*
OpenShift assigns user IDs per namespace and rejects the chart's default ID, so that ID is omitted
there. Any other ID is kept.
*/}}
{{- define "untorn.podSecurity" -}}
{{- $context := deepCopy .Values.podSecurityContext -}}
{{- $detected := .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- if ternary .Values.openshift $detected (kindIs "bool" .Values.openshift) -}}
{{- range list "runAsUser" "runAsGroup" "fsGroup" -}}
{{- if eq (toString (get $context .)) "65532" -}}{{- $_ := unset $context . -}}{{- end -}}
{{- end -}}
{{- end -}}
{{- include "untorn.given" $context }}
{{- end -}}

{{- define "untorn.containerSecurity" -}}
{{- include "untorn.given" .Values.securityContext }}
{{- end -}}

{{/* A map without its null values. Helm keeps them when this chart is a dependency of another. */}}
{{- define "untorn.given" -}}
{{- $given := dict -}}
{{- range $key, $value := . -}}
{{- if not (kindIs "invalid" $value) -}}{{- $_ := set $given $key $value -}}{{- end -}}
{{- end -}}
{{- toYaml $given -}}
{{- end -}}

{{/*
The container. Probes use the metrics listener, because the kubelet can reach it from outside the
pod. Arguments:
(dict "root" . "name" "untorn" "command" "run" "part" .Values.applier "ready" true "startup" true)
*/}}
{{- define "untorn.container" -}}
{{- $port := .root.Values.metrics.port -}}
name: {{ .name }}
image: {{ include "untorn.image" .root | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
args: [{{ .command }}, --config, /etc/untorn/untorn.toml]
{{- $admin := dict "secretName" "" }}
{{- if eq .command "run" }}{{- $admin = .root.Values.tls.admin }}{{- end }}
{{- if or .env $admin.secretName }}
env:
  {{- with .env }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
  {{- if $admin.secretName }}
  # For commands inside the container.
  - { name: UNTORN_ADMIN, value: "https://127.0.0.1:7100" }
  - { name: UNTORN_TLS_CA, value: /etc/untorn/admin-tls/ca.crt }
  - { name: UNTORN_TLS_CERT, value: /etc/untorn/admin-tls/tls.crt }
  - { name: UNTORN_TLS_KEY, value: /etc/untorn/admin-tls/tls.key }
  - { name: UNTORN_TLS_SERVER_NAME, value: {{ $admin.serverName | quote }} }
  {{- end }}
{{- end }}
ports:
  - name: metrics
    containerPort: {{ $port }}
  {{- if eq .command "tablet" }}
  - name: grpc
    containerPort: 7300
  {{- end }}
  {{- if $admin.secretName }}
  - name: admin
    containerPort: 7100
  {{- end }}
  {{- if and (eq .command "run") (include "untorn.console.exposed" .root) }}
  - name: console
    containerPort: {{ .root.Values.console.port }}
  - name: console-http
    containerPort: {{ .root.Values.console.httpPort }}
  {{- end }}
{{- if .startup }}
startupProbe:
  httpGet: { path: /livez, port: metrics }
  periodSeconds: 5
  failureThreshold: {{ max 1 (div (int .root.Values.probes.startupSeconds) 5) }}
{{- end }}
livenessProbe:
  httpGet: { path: /livez, port: metrics }
  periodSeconds: 10
  timeoutSeconds: 5
  {{- if .startup }}
  failureThreshold: 6
  {{- else }}
  # No startup probe is used, because the entire pod would be unready until it succeeds.
  failureThreshold: {{ max 6 (div (int .root.Values.probes.startupSeconds) 10) }}
  {{- end }}
{{- if .ready }}
readinessProbe:
  httpGet: { path: {{ .ready }}, port: metrics }
  periodSeconds: 5
  timeoutSeconds: 5
{{- end }}
resources:
  {{- toYaml .part.resources | nindent 2 }}
securityContext:
  {{- include "untorn.containerSecurity" .root | nindent 2 }}
volumeMounts:
  {{- include "untorn.mounts" . | nindent 2 }}
{{- end -}}

{{/* A container's volume mounts. Arguments: (dict "root" . "prefix" "" "command" "run") */}}
{{- define "untorn.mounts" -}}
- name: {{ .prefix }}config
  mountPath: /etc/untorn/untorn.toml
  subPath: {{ if eq .command "tablet" }}tablet.toml{{ else }}untorn.toml{{ end }}
  readOnly: true
- name: {{ .prefix }}data
  mountPath: /var/lib/untorn
{{- if include "untorn.tls.secret" . }}
- name: {{ .prefix }}tls
  mountPath: /etc/untorn/tls
  readOnly: true
{{- end }}
{{- if eq .command "run" }}
{{- with .root.Values.config.log }}
{{- if or .passwordSecret .caSecret .certSecret }}
- name: {{ $.prefix }}log
  mountPath: /etc/untorn/log
  readOnly: true
{{- end }}
{{- end }}
{{- if .root.Values.tls.admin.secretName }}
- name: {{ .prefix }}admin-tls
  mountPath: /etc/untorn/admin-tls
  readOnly: true
{{- end }}
{{- if include "untorn.console.exposed" .root }}
- name: {{ .prefix }}console-tls
  mountPath: /etc/untorn/console-tls
  readOnly: true
{{- end }}
{{- if and (.root.Values.console).enabled (.root.Values.console).usersSecret }}
- name: {{ .prefix }}console-users
  mountPath: /etc/untorn/console-users
  readOnly: true
{{- end }}
{{- range $number, $tablet := concat (.root.Values.config.source.servers | default list) (.root.Values.config.source.tablets | default list) }}
{{- if or .passwordSecret .caSecret .certSecret .tlsSecret }}
- name: {{ $.prefix }}secret-{{ $number }}
  mountPath: /etc/untorn/secrets/{{ .name }}
  readOnly: true
{{- end }}
{{- end }}
{{- range $number, $server := concat ((.root.Values.config.replica).servers | default list) ((.root.Values.config.replica).tablets | default list) }}
{{- if or .passwordSecret .caSecret .certSecret }}
- name: {{ $.prefix }}replica-{{ $number }}
  mountPath: /etc/untorn/replica/{{ .name }}
  readOnly: true
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/*
All volumes except the data volume. Secrets are mounted, never copied.
Arguments: (dict "root" . "prefix" "" "command" "run")
*/}}
{{- define "untorn.volumes" -}}
- name: {{ .prefix }}config
  configMap:
    name: {{ include "untorn.fullname" .root }}
{{- with include "untorn.tls.secret" . }}
- name: {{ $.prefix }}tls
  secret:
    secretName: {{ . }}
    defaultMode: 0440
{{- end }}
{{- if eq .command "run" }}
{{- with .root.Values.config.log }}
{{- if or .passwordSecret .caSecret .certSecret }}
- name: {{ $.prefix }}log
  {{- include "untorn.secrets.volume" . | nindent 2 }}
{{- end }}
{{- end }}
{{- with .root.Values.tls.admin.secretName }}
- name: {{ $.prefix }}admin-tls
  secret:
    secretName: {{ . }}
    defaultMode: 0440
{{- end }}
{{- if include "untorn.console.exposed" .root }}
- name: {{ .prefix }}console-tls
  secret:
    secretName: {{ .root.Values.console.secretName | quote }}
    defaultMode: 0440
{{- end }}
{{- with and (.root.Values.console).enabled (.root.Values.console).usersSecret }}
- name: {{ $.prefix }}console-users
  projected:
    defaultMode: 0440
    sources:
      - secret: { name: {{ .name | quote }}, items: [{ key: {{ .key | quote }}, path: users }] }
{{- end }}
{{- range $number, $tablet := concat (.root.Values.config.source.servers | default list) (.root.Values.config.source.tablets | default list) }}
{{- if or .passwordSecret .caSecret .certSecret .tlsSecret }}
- name: {{ $.prefix }}secret-{{ $number }}
  {{- include "untorn.secrets.volume" . | nindent 2 }}
{{- end }}
{{- end }}
{{- range $number, $server := concat ((.root.Values.config.replica).servers | default list) ((.root.Values.config.replica).tablets | default list) }}
{{- if or .passwordSecret .caSecret .certSecret }}
- name: {{ $.prefix }}replica-{{ $number }}
  {{- include "untorn.secrets.volume" . | nindent 2 }}
{{- end }}
{{- end }}
{{- end }}
{{- end -}}

{{/* A projected volume with the Secrets that a server's entry refers to. */}}
{{- define "untorn.secrets.volume" -}}
projected:
  defaultMode: 0440
  sources:
    {{- with .passwordSecret }}
    - secret:
        name: {{ .name }}
        items:
          - { key: {{ .key }}, path: password }
    {{- end }}
    {{- with .caSecret }}
    - secret:
        name: {{ .name }}
        items:
          - { key: {{ .key }}, path: ca.crt }
    {{- end }}
    {{- with .certSecret }}
    - secret:
        name: {{ .name }}
        items:
          - { key: tls.crt, path: tls.crt }
          - { key: tls.key, path: tls.key }
    {{- end }}
    {{- with .tlsSecret }}
    - secret:
        name: {{ .name }}
        items:
          - { key: tls.crt, path: tls.crt }
          - { key: tls.key, path: tls.key }
          - { key: ca.crt, path: ca.crt }
    {{- end }}
{{- end -}}

{{/* The claim for the data volume. Arguments: (dict "name" "data" "part" .Values.applier) */}}
{{- define "untorn.claim" -}}
metadata:
  name: {{ .name }}
spec:
  accessModes: [ReadWriteOnce]
  {{- with .part.persistence.storageClass }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ .part.persistence.size }}
{{- end -}}

{{/* The spec of a pod template. Takes the same arguments as "untorn.container". */}}
{{- define "untorn.podSpec" -}}
{{- include "untorn.place" . }}
terminationGracePeriodSeconds: {{ .part.terminationGracePeriodSeconds }}
containers:
  - {{- include "untorn.container" . | nindent 4 }}
volumes:
  {{- include "untorn.volumes" (dict "root" .root "prefix" "" "command" .command) | nindent 2 }}
{{- end -}}

{{/* A pod's identity and scheduling settings. Arguments: (dict "root" . "part" …) */}}
{{- define "untorn.place" -}}
automountServiceAccountToken: false
{{- with .root.Values.serviceAccount }}
{{- if or .name .create }}
serviceAccountName: {{ default (include "untorn.fullname" $.root) .name }}
{{- end }}
{{- end }}
# Services are found through DNS. Their environment variables could be mistaken for configuration.
enableServiceLinks: false
securityContext:
  {{- include "untorn.podSecurity" .root | nindent 2 }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with .part.priorityClassName }}
priorityClassName: {{ . }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" }}
{{- with index $.part $key }}
{{ $key }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}

{{/*
A pod that runs one command with the applier's configuration, and exits.
Arguments: (dict "root" . "args" (list …))
*/}}
{{- define "untorn.task" -}}
{{- $part := include "untorn.applier" .root | fromJson -}}
{{- $files := dict "root" .root "prefix" "" "command" "run" -}}
restartPolicy: Never
{{ include "untorn.place" (dict "root" .root "part" $part) }}
containers:
  - name: untorn
    image: {{ include "untorn.image" .root | quote }}
    imagePullPolicy: {{ .root.Values.image.pullPolicy }}
    args: {{ .args | toJson }}
    {{- with $part.env }}
    env:
      {{- toYaml . | nindent 6 }}
    {{- end }}
    resources:
      requests: { cpu: 50m, memory: 64Mi }
      limits: { memory: 256Mi }
    securityContext:
      {{- include "untorn.containerSecurity" .root | nindent 6 }}
    volumeMounts:
      {{- include "untorn.mounts" $files | nindent 6 }}
volumes:
  - name: data
    emptyDir: {}
  {{- include "untorn.volumes" $files | nindent 2 }}
{{- end -}}
