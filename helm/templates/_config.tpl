{{/* Builds untorn's configuration from the values and the settings that the chart manages. */}}

{{- define "untorn.applier.config" -}}
{{- include "untorn.toml" (dict "map" (include "untorn.applier.settings" . | fromJson) "path" "") | trim -}}
{{- end -}}

{{/* The applier's configuration as JSON. Keys in `config` override those that the chart sets. */}}
{{- define "untorn.applier.settings" -}}
{{- $config := dict "data_dir" "/var/lib/untorn/data" "admin" (dict "listen" "127.0.0.1:7100") -}}
{{- with .Values.tls.admin -}}
{{- if .secretName -}}
{{- $tls := include "untorn.tls.listener" "/etc/untorn/admin-tls" | fromYaml -}}
{{- $own := dict "identity" .serverName "role" (.role | default "operator") -}}
{{- $_ := set $config "admin" (dict "listen" "0.0.0.0:7100" "tls" $tls "access" (prepend .access $own)) -}}
{{- end -}}
{{- end -}}
{{- include "untorn.metrics.config" (dict "root" . "config" $config) -}}
{{- include "untorn.console.config" (dict "root" . "config" $config) -}}
{{- $config = mergeOverwrite $config (omit (deepCopy .Values.config) "tablet") -}}
{{- if ($config.leader).url -}}{{- $_ := unset $config "log" -}}{{- end -}}
{{- if include "untorn.usesInit" . -}}
{{- if not (include "untorn.init.hasOwnLog" .) -}}{{- $_ := unset $config "log" -}}{{- end -}}
{{- if .Values.init.replica -}}{{- $_ := set $config "replica" (set ($config.replica | default dict) "kind" "postgres") -}}{{- end -}}
{{- end -}}
{{- $sources := concat ($config.source.servers | default list) ($config.source.tablets | default list) -}}
{{- $replicas := concat (($config.replica).servers | default list) (($config.replica).tablets | default list) -}}
{{- range $sources -}}
{{- include "untorn.secrets.config" . -}}
{{- end -}}
{{- $rest := list -}}
{{- range $replicas -}}
{{- if not (hasKey . "tables") -}}{{- $rest = append $rest .name -}}{{- end -}}
{{- include "untorn.secrets.config" . -}}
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
{{- /* Without volumes, only its log distinguishes a release from another with the same values. */ -}}
{{- if and (include "untorn.diskless" .) $config.log (not ($config.log).name) -}}
{{- $_ := set $config.log "name" (printf "untorn_%s" (printf "%s/%s" .Release.Namespace .Release.Name | sha256sum | trunc 12)) -}}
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
{{- with $.Values.tls.tablets.serverName -}}{{- $_ := set $tls "server_name" (replace "*" $pod .) -}}{{- end -}}
{{- $tablets = append $tablets (dict "name" $pod "url" (printf "https://%s" $host) "tls" $tls) -}}
{{- end -}}
{{- end -}}
{{- $_ := set $config.replica "kind" "grpc" -}}
{{- $_ := set $config.replica "tablets" $tablets -}}
{{- end -}}
{{- toJson $config -}}
{{- end -}}

{{/* Replaces the Secret references in a server's entry with the paths where they are mounted. */}}
{{- define "untorn.secrets.config" -}}
{{- $server := . -}}
{{- $parameters := list -}}
{{- with .passwordSecret -}}
{{- $_ := set $server "password_file" (printf "/etc/untorn/secrets/%s/%s" .name .key) -}}
{{- end -}}
{{- with .caSecret -}}
{{- $parameters = append $parameters (printf "sslrootcert=/etc/untorn/secrets/%s/%s" .name .key) -}}
{{- end -}}
{{- with .certSecret -}}
{{- $parameters = append $parameters (printf "sslcert=/etc/untorn/secrets/%s/tls.crt&sslkey=/etc/untorn/secrets/%s/tls.key" .name .name) -}}
{{- end -}}
{{- with $parameters -}}
{{- $_ := set $server "url" (printf "%s%s%s" $server.url (ternary "&" "?" (contains "?" $server.url)) (join "&" .)) -}}
{{- end -}}
{{- with .tlsSecret -}}
{{- $tls := include "untorn.tls.connection" (printf "/etc/untorn/secrets/%s" .name) | fromYaml -}}
{{- with .serverName -}}{{- $_ := set $tls "server_name" . -}}{{- end -}}
{{- $_ := set $server "tls" (merge $tls ($server.tls | default dict)) -}}
{{- end -}}
{{- range list "tlsSecret" "passwordSecret" "caSecret" "certSecret" -}}
{{- $_ := unset $server . -}}
{{- end -}}
{{- end -}}

{{/* The same for the transaction log. Only PostgreSQL takes its certificates in the URL. */}}
{{- define "untorn.log.config" -}}
{{- if ne (toString .kind) "postgres" -}}
{{- $tls := .tls | default dict -}}
{{- with .caSecret -}}{{- $_ := set $tls "ca" (printf "/etc/untorn/secrets/%s/%s" .name .key) -}}{{- end -}}
{{- with .certSecret -}}
{{- $tls = merge $tls (omit (include "untorn.tls.connection" (printf "/etc/untorn/secrets/%s" .name) | fromYaml) "ca") -}}
{{- end -}}
{{- if $tls -}}{{- $_ := set . "tls" $tls -}}{{- end -}}
{{- $_ := unset . "caSecret" -}}{{- $_ := unset . "certSecret" -}}
{{- end -}}
{{- include "untorn.secrets.config" . -}}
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
{{- include "untorn.metrics.config" (dict "root" . "config" $config) -}}
{{- $config = mergeOverwrite $config (pick (deepCopy .Values.config) "tablet" "tracing" "metrics" "data_dir") -}}
{{- include "untorn.toml" (dict "map" $config "path" "") | trim -}}
{{- end -}}

{{/* Prometheus and the kubelet connect from outside the pod. This listener serves no row data. */}}
{{- define "untorn.metrics.config" -}}
{{- $listen := printf "0.0.0.0:%d" (int .root.Values.metrics.port) -}}
{{- $_ := set .config "metrics" (dict "listen" $listen "insecure" (not (.root.Values.config.metrics).tls)) -}}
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
