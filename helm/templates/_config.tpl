{{/* Builds untorn's configuration from the values and the settings that the chart manages. */}}

{{- define "untorn.applier.config" -}}
{{- $config := deepCopy .Values.config -}}
{{- $_ := set $config "data_dir" "/var/lib/untorn/data" -}}
{{- $_ := set $config "admin" (dict "listen" "127.0.0.1:7100") -}}
{{- with .Values.tls.admin -}}
{{- if .secretName -}}
{{- $tls := include "untorn.tls.listener" "/etc/untorn/admin-tls" | fromYaml -}}
{{- $access := prepend .access (dict "identity" .serverName "role" "viewer") -}}
{{- $_ := set $config "admin" (dict "listen" "0.0.0.0:7100" "tls" $tls "access" $access) -}}
{{- end -}}
{{- end -}}
{{- include "untorn.metrics.config" (dict "root" . "config" $config) -}}
{{- include "untorn.console.config" (dict "root" . "config" $config) -}}
{{- $sources := concat ($config.source.servers | default list) ($config.source.tablets | default list) -}}
{{- $replicas := concat (($config.replica).servers | default list) (($config.replica).tablets | default list) -}}
{{- range $sources -}}
{{- include "untorn.secrets.config" (dict "tablet" . "dir" (printf "/etc/untorn/secrets/%s" .name)) -}}
{{- end -}}
{{- $rest := list -}}
{{- range $replicas -}}
{{- if not (hasKey . "tables") -}}{{- $rest = append $rest .name -}}{{- end -}}
{{- include "untorn.secrets.config" (dict "tablet" . "dir" (printf "/etc/untorn/replica/%s" .name)) -}}
{{- end -}}
{{- if and (eq (toString ($config.replica).kind) "postgres") (gt (len $rest) 1) -}}
{{- fail (printf "config.replica: %s have no tables list; at most one server may omit it" (join " and " $rest)) -}}
{{- end -}}
{{- range list $sources $replicas -}}
{{- $names := list -}}
{{- range . -}}{{- $names = append $names .name -}}{{- end -}}
{{- if ne (len $names) (len (uniq $names)) -}}
{{- fail (printf "config: duplicate server name: %s" (join ", " $names)) -}}
{{- end -}}
{{- end -}}
{{- include "untorn.log.config" ($config.log | default dict) -}}
{{- if not $config.source -}}{{- $_ := unset $config "source" -}}{{- end -}}
{{- if eq .Values.shape "tablets" -}}
{{- $tablets := list -}}
{{- $name := include "untorn.fullname" . -}}
{{- range $i := until (int .Values.tabletServers.replicas) -}}
{{- $pod := printf "%s-tablet-%d" $name $i -}}
{{- $host := printf "%s.%s-tablet:7300" $pod $name -}}
{{- if $.Values.tabletServers.insecure -}}
{{- $tablets = append $tablets (dict "name" $pod "url" (printf "http://%s" $host) "insecure" true) -}}
{{- else -}}
{{- $tls := include "untorn.tls.connection" "/etc/untorn/tls" | fromYaml -}}
{{- with $.Values.tls.tablets.serverName -}}{{- $_ := set $tls "server_name" . -}}{{- end -}}
{{- $tablets = append $tablets (dict "name" $pod "url" (printf "https://%s" $host) "tls" $tls) -}}
{{- end -}}
{{- end -}}
{{- $_ := set $config.replica "kind" "grpc" -}}
{{- $_ := set $config.replica "tablets" $tablets -}}
{{- end -}}
{{- include "untorn.toml" (dict "map" $config "path" "") | trim -}}
{{- end -}}

{{/*
Replaces the Secret references in a server's entry with the paths where they are mounted.
Arguments: (dict "tablet" . "dir" "/etc/…")
*/}}
{{- define "untorn.secrets.config" -}}
{{- $tablet := .tablet -}}
{{- $dir := .dir -}}
{{- with $tablet.passwordSecret -}}
{{- $_ := set $tablet "password_file" (printf "%s/password" $dir) -}}
{{- end -}}
{{- with $tablet.caSecret -}}
{{- $separator := ternary "&" "?" (contains "?" $tablet.url) -}}
{{- $_ := set $tablet "url" (printf "%s%ssslrootcert=%s/ca.crt" $tablet.url $separator $dir) -}}
{{- end -}}
{{- with $tablet.certSecret -}}
{{- $separator := ternary "&" "?" (contains "?" $tablet.url) -}}
{{- $_ := set $tablet "url" (printf "%s%ssslcert=%s/tls.crt&sslkey=%s/tls.key" $tablet.url $separator $dir $dir) -}}
{{- end -}}
{{- with $tablet.tlsSecret -}}
{{- $tls := include "untorn.tls.connection" $dir | fromYaml -}}
{{- with .serverName -}}{{- $_ := set $tls "server_name" . -}}{{- end -}}
{{- $_ := set $tablet "tls" $tls -}}
{{- end -}}
{{- range list "tlsSecret" "passwordSecret" "caSecret" "certSecret" -}}
{{- $_ := unset $tablet . -}}
{{- end -}}
{{- end -}}

{{/* The same for the transaction log. Only PostgreSQL takes its certificates in the URL. */}}
{{- define "untorn.log.config" -}}
{{- if ne (toString .kind) "postgres" -}}
{{- $tls := dict -}}
{{- if .caSecret -}}{{- $_ := set $tls "ca" "/etc/untorn/log/ca.crt" -}}{{- end -}}
{{- if .certSecret -}}{{- $tls = merge $tls (dict "cert" "/etc/untorn/log/tls.crt" "key" "/etc/untorn/log/tls.key") -}}{{- end -}}
{{- if $tls -}}{{- $_ := set . "tls" $tls -}}{{- end -}}
{{- $_ := unset . "caSecret" -}}{{- $_ := unset . "certSecret" -}}
{{- end -}}
{{- include "untorn.secrets.config" (dict "tablet" . "dir" "/etc/untorn/log") -}}
{{- end -}}

{{- define "untorn.tablet.config" -}}
{{- $config := dict "data_dir" "/var/lib/untorn/data" -}}
{{- $tablet := dict "listen" "0.0.0.0:7300" "wal_retention" .Values.tabletServers.wal_retention -}}
{{- if .Values.tabletServers.insecure -}}
{{- $_ := set $tablet "insecure" true -}}
{{- else -}}
{{- $_ := set $tablet "tls" (include "untorn.tls.listener" "/etc/untorn/tls" | fromYaml) -}}
{{- $applier := dict "identity" .Values.tls.applier.identity "role" "admin" -}}
{{- $_ := set $tablet "access" (prepend .Values.tls.tablets.access $applier) -}}
{{- end -}}
{{- $_ := set $config "tablet" $tablet -}}
{{- $_ := set $config "tracing" .Values.config.tracing -}}
{{- include "untorn.metrics.config" (dict "root" . "config" $config) -}}
{{- include "untorn.toml" (dict "map" $config "path" "") | trim -}}
{{- end -}}

{{/* Prometheus and the kubelet connect from outside the pod. This listener serves no row data. */}}
{{- define "untorn.metrics.config" -}}
{{- $listen := printf "0.0.0.0:%d" (int .root.Values.metrics.port) -}}
{{- $_ := set .config "metrics" (dict "listen" $listen "insecure" true) -}}
{{- end -}}

{{- define "untorn.console.config" -}}
{{- $values := .root.Values.console | default dict -}}
{{- if $values.enabled -}}
{{- if ne (not $values.access) (not (or $values.secretName $values.usersSecret)) -}}
{{- fail "console: access must be set together with secretName or usersSecret" -}}
{{- end -}}
{{- if ne 3 (len (uniq (list (int $values.port) (int $values.httpPort) (int .root.Values.metrics.port)))) -}}
{{- fail "console: port, httpPort and metrics.port must differ" -}}
{{- end -}}
{{- $host := ternary "127.0.0.1" "0.0.0.0" (not $values.secretName) -}}
{{- $console := dict "listen" (printf "%s:%d" $host (int $values.port)) "http" (printf "%s:%d" $host (int $values.httpPort)) -}}
{{- $_ := set $console "query_memory" $values.queryMemory -}}
{{- with $values.access -}}{{- $_ := set $console "access" . -}}{{- end -}}
{{- if $values.usersSecret -}}{{- $_ := set $console "users_file" "/etc/untorn/console-users/users" -}}{{- end -}}
{{- if $values.secretName -}}
{{- $tls := include "untorn.tls.listener" "/etc/untorn/console-tls" | fromYaml -}}
{{- $_ := set $console "tls" (ternary $tls (omit $tls "client_ca") (not $values.usersSecret)) -}}
{{- end -}}
{{- $_ := set .config "console" $console -}}
{{- end -}}
{{- end -}}

{{/* Non-empty if the console accepts connections from outside its pod. */}}
{{- define "untorn.console.exposed" -}}
{{- if and (.Values.console).enabled (.Values.console).secretName -}}true{{- end -}}
{{- end -}}

{{/* The files of a kubernetes.io/tls Secret that is mounted at the given path. */}}
{{- define "untorn.tls.listener" -}}
cert: {{ . }}/tls.crt
key: {{ . }}/tls.key
client_ca: {{ . }}/ca.crt
{{- end -}}

{{- define "untorn.tls.connection" -}}
cert: {{ . }}/tls.crt
key: {{ . }}/tls.key
ca: {{ . }}/ca.crt
{{- end -}}

{{/*
The Secret with a container's certificate for gRPC between the applier and tablet servers, if any.
Arguments: (dict "root" . "command" "run")
*/}}
{{- define "untorn.tls.secret" -}}
{{- $values := .root.Values -}}
{{- if and (eq $values.shape "tablets") (not $values.tabletServers.insecure) -}}
{{- ternary $values.tls.tablets.secretName $values.tls.applier.secretName (eq .command "tablet") -}}
{{- end -}}
{{- end -}}
