{{/* Pod fragments: the security contexts, the container and its volumes. */}}

{{/*
OpenShift assigns user IDs per namespace and rejects the chart's default ID, so that ID is omitted
there. Any other ID is kept.
*/}}
{{- define "untorn.podSecurity" -}}
{{- $context := deepCopy (.Values.podSecurityContext | default (include "untorn.defaults" . | fromYaml).podSecurityContext) -}}
{{- $detected := .Capabilities.APIVersions.Has "security.openshift.io/v1" -}}
{{- if ternary .Values.openshift $detected (kindIs "bool" .Values.openshift) -}}
{{- range list "runAsUser" "runAsGroup" "fsGroup" -}}
{{- if eq (toString (get $context .)) "65532" -}}{{- $_ := unset $context . -}}{{- end -}}
{{- end -}}
{{- end -}}
{{- include "untorn.given" $context }}
{{- end -}}

{{- define "untorn.containerSecurity" -}}
{{- include "untorn.given" (.Values.securityContext | default (include "untorn.defaults" . | fromYaml).securityContext) }}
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
name: {{ .name }}
image: {{ include "untorn.image" .root | quote }}
imagePullPolicy: {{ .root.Values.image.pullPolicy }}
args: [{{ .command }}, --config, {{ ternary (include "untorn.configFile" .root) "/etc/untorn/untorn.toml" (eq .command "run") }}]
env:
  {{- include "untorn.envList" (concat (ternary (include "untorn.env" .root | fromYamlArray) list (eq .command "run")) (.env | default list)) | indent 2 }}
ports:
  {{- range $name, $port := include "untorn.served" (dict "root" .root "part" .command) | fromJson }}
  - { name: {{ $name }}, containerPort: {{ $port }} }
  {{- end }}
{{- if .startup }}
startupProbe:
  {{ include "untorn.probe" (list .root "/livez") }}
  periodSeconds: 5
  failureThreshold: {{ max 1 (div (int .root.Values.probes.startupSeconds) 5) }}
{{- end }}
livenessProbe:
  {{ include "untorn.probe" (list .root "/livez") }}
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
  {{ include "untorn.probe" (list .root .ready) }}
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

{{/* Entries of `env`. A later variable, which is the user's, replaces an earlier one. */}}
{{- define "untorn.envList" -}}
{{- $last := dict }}
{{- range $i, $variable := . }}{{- $_ := set $last .name $i }}{{- end }}
{{- range $i, $variable := . }}
{{- if eq (get $last .name) $i }}
{{ list . | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The kubelet has no client certificate, so with TLS it can only connect. */}}
{{- define "untorn.probe" -}}
{{- if ((first .).Values.config.metrics).tls -}}
tcpSocket: { port: metrics }
{{- else -}}
httpGet: { path: {{ last . }}, port: metrics }
{{- end -}}
{{- end -}}

{{/* The applier's variables. Unlike configuration keys, an older image ignores them. */}}
{{- define "untorn.env" -}}
{{- $name := include "untorn.fullname" . -}}
- { name: UNTORN_DROP_REMOVED_SLOTS, value: "true" }
{{- with .Values.removedSources }}
{{- $removed := list }}
{{- range . }}{{ $removed = append $removed .name }}{{ end }}
- { name: UNTORN_REMOVE, value: {{ join "," $removed | quote }} }
{{- end }}
{{- if eq .Values.shape "sidecar" }}
# A container that exits would take the pod's database off its Service.
- { name: UNTORN_STAY_UP, value: "true" }
{{- end }}
{{- if include "untorn.diskless" . }}
- { name: UNTORN_REMOVED_SLOTS, value: {{ include "untorn.removedSlots" . | toJson }} }
{{- end }}
- { name: UNTORN_MEMORY_LIMIT, valueFrom: { resourceFieldRef: { resource: limits.memory, divisor: "1" } } }
{{- if and (eq .Values.shape "tablets") (not (.Values.config.metrics).tls) }}
- { name: UNTORN_AFTER_TABLETS, value: "http://{{ $name }}-tablet:{{ .Values.metrics.port }}" }
{{- end }}
{{- if .Values.service.leader }}
- { name: UNTORN_LEADER_SERVICE, value: "{{ $name }}-leader" }
- { name: UNTORN_POD, valueFrom: { fieldRef: { fieldPath: metadata.name } } }
{{- end }}
{{- if .Values.tls.admin.secretName }}
# For commands inside the container.
- { name: UNTORN_ADMIN, value: "https://127.0.0.1:7100" }
- { name: UNTORN_TLS_CA, value: /etc/untorn/admin-tls/ca.crt }
- { name: UNTORN_TLS_CERT, value: /etc/untorn/admin-tls/tls.crt }
- { name: UNTORN_TLS_KEY, value: /etc/untorn/admin-tls/tls.key }
- { name: UNTORN_TLS_SERVER_NAME, value: {{ .Values.tls.admin.serverName | quote }} }
{{- end }}
{{ include "untorn.init.env" . }}
{{- end -}}

{{/*
Returns a JSON object of the Secret volumes, keyed by volume name.
Secrets are mounted, never copied. Those of a task or a sidecar are optional, so that it starts and
names the missing file.
Arguments: (dict "root" . "command" "run" "task" false)
*/}}
{{- define "untorn.secretVolumes" -}}
{{- $values := .root.Values -}}
{{- $sources := dict -}}
{{- $whole := dict "tls" (include "untorn.tls.secret" .) -}}
{{- if eq .command "run" -}}
{{- $_ := set $whole "admin-tls" $values.tls.admin.secretName -}}
{{- if include "untorn.console.exposed" .root -}}{{- $_ := set $whole "console-tls" $values.console.secretName -}}{{- end -}}
{{- with and ($values.console).enabled ($values.console).usersSecret -}}
{{- $_ := set $sources "console-users" (list (dict "name" .name "items" (list (dict "key" .key "path" "users")))) -}}
{{- end -}}
{{- range $file, $isRequired := include "untorn.allSecretFiles" .root | fromJson -}}
{{- $secret := dict "name" (dir $file) "items" (list (dict "key" (base $file) "path" $file)) "optional" (not $isRequired) -}}
{{- $_ := set $sources "secrets" (append ($sources.secrets | default list) $secret) -}}
{{- end -}}
{{- end -}}
{{- range $name, $secret := $whole -}}
{{- if $secret -}}{{- $_ := set $sources $name (list (dict "name" $secret)) -}}{{- end -}}
{{- end -}}
{{- $volumes := dict -}}
{{- range $name, $secrets := $sources -}}
{{- $list := list -}}
{{- range $secrets -}}
{{- $list = append $list (dict "secret" (set . "optional" (or $.task (eq $values.shape "sidecar") .optional false))) -}}
{{- end -}}
{{- $_ := set $volumes $name $list -}}
{{- end -}}
{{- toJson $volumes -}}
{{- end -}}

{{/* A container's volume mounts. Arguments: (dict "root" . "prefix" "" "command" "run" "part" …) */}}
{{- define "untorn.mounts" -}}
- name: {{ .prefix }}config
  {{- if and (eq .command "run") (include "untorn.usesInit" .root) }}
  mountPath: {{ include "untorn.configFile" .root | dir }}
  {{- else }}
  mountPath: /etc/untorn/untorn.toml
  subPath: {{ if eq .command "tablet" }}tablet.toml{{ else }}untorn.toml{{ end }}
  {{- end }}
  readOnly: true
- name: {{ .prefix }}data
  mountPath: /var/lib/untorn
{{- range $name, $_ := include "untorn.secretVolumes" . | fromJson }}
- name: {{ $.prefix }}{{ $name }}
  mountPath: /etc/untorn/{{ $name }}
  readOnly: true
{{- end }}
{{- if and (eq .command "run") .root.Values.service.leader (not .task) }}
- name: token
  mountPath: /var/run/secrets/kubernetes.io/serviceaccount
  readOnly: true
{{- end }}
{{- $own := list }}
{{- range .part.extraVolumes }}{{- $own = append $own .name }}{{- end }}
{{- range .part.extraVolumeMounts }}
{{- /* A sidecar may also mount volumes of its pod, which a task lacks. */}}
{{- if or (not $.task) (has .name $own) }}
{{ list . | toYaml }}
{{- end }}
{{- end }}
{{- end -}}

{{/* All volumes except the data volume. Takes the same arguments. */}}
{{- define "untorn.volumes" -}}
- name: {{ .prefix }}config
  {{- if and (eq .command "run") (include "untorn.usesInit" .root) }}
  {{- /* The job may come after the pod. */}}
  secret: { secretName: {{ include "untorn.init.name" .root | quote }}, optional: true, defaultMode: 0440 }
  {{- else if .task }}
  downwardAPI:
    items:
      - { path: untorn.toml, fieldRef: { fieldPath: "metadata.annotations['untorn/toml']" } }
  {{- else }}
  configMap:
    name: {{ include "untorn.fullname" .root }}
  {{- end }}
{{- range $name, $sources := include "untorn.secretVolumes" . | fromJson }}
- name: {{ $.prefix }}{{ $name }}
  projected:
    defaultMode: 0440
    sources:
      {{- toYaml $sources | nindent 6 }}
{{- end }}
{{- if and (eq .command "run") .root.Values.service.leader (not .task) }}
{{ include "untorn.tokenVolume" . }}
{{- end }}
{{- with .part.extraVolumes }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "untorn.tokenVolume" -}}
- name: token
  projected:
    defaultMode: 0440
    sources:
      - serviceAccountToken: { path: token, expirationSeconds: 3600 }
      - configMap: { name: kube-root-ca.crt, items: [{ key: ca.crt, path: ca.crt }] }
      - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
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
  {{- if include "untorn.diskless" .root }}
  - { name: data, emptyDir: {} }
  {{- end }}
  {{- include "untorn.volumes" . | nindent 2 }}
{{- end -}}

{{/* A pod's identity, scheduling and init containers. Arguments: (dict "root" . "part" … "account" "") */}}
{{- define "untorn.place" -}}
automountServiceAccountToken: false
{{- with .account | default (include "untorn.serviceAccountName" .root) }}
serviceAccountName: {{ . }}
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
{{- range $key := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "initContainers" }}
{{- with index $.part $key }}
{{ $key }}:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- end -}}
