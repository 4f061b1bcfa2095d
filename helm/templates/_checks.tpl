{{/*
Rejects, before anything is installed, settings that untorn would reject at startup. These checks
are not in the schema because its messages quote the value, and a URL may contain a password.
*/}}

{{- define "untorn.checks" -}}
{{- include "untorn.check.init" . -}}
{{- $source := .Values.config.source -}}
{{- $replica := .Values.config.replica | default dict -}}
{{- $postgres := dict "source" (eq (toString $source.kind) "postgres") "replica" (eq (toString $replica.kind) "postgres") -}}
{{- /*
Environment variables may override the connection settings. Only untorn can check those.
*/ -}}
{{- $fromEnv := false -}}
{{- range .Values.extraEnv | default list | concat (.Values.applier.env | default list) -}}
{{- if regexMatch "^(PGSSL|UNTORN__(SOURCE|REPLICA)__)" .name -}}{{- $fromEnv = true -}}{{- end -}}
{{- end -}}
{{- $hasFiles := not (not (or .Values.extraVolumeMounts .Values.applier.extraVolumeMounts)) -}}
{{- if (.Values.config.log).url -}}
{{- with include "untorn.check.log" (dict "server" .Values.config.log "fromEnv" $fromEnv "hasFiles" $hasFiles "isShared" (or (eq .Values.shape "tablets") (include "untorn.diskless" .))) -}}
{{- fail (printf "config.log: %s" .) -}}
{{- end -}}
{{- include "untorn.check.secrets" (dict "server" .Values.config.log "at" "config.log") -}}
{{- end -}}
{{- range $section, $config := dict "source" $source "replica" $replica -}}
{{- if and $config.servers $config.tablets -}}
{{- fail (printf "config.%s: servers and tablets are aliases; set only one of them" $section) -}}
{{- end -}}
{{- range $list := list "servers" "tablets" -}}
{{- range $i, $server := get $config $list | default list -}}
{{- $at := printf "config.%s.%s[%d]" $section $list $i -}}
{{- $check := ternary "untorn.check.postgres" "untorn.check.http" (get $postgres $section) -}}
{{- with include $check (dict "server" $server "fromEnv" $fromEnv "hasFiles" $hasFiles) -}}
{{- fail (printf "%s (%s): %s" $at $server.name .) -}}
{{- end -}}
{{- include "untorn.check.secrets" (dict "server" $server "at" $at) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range $i, $server := .Values.removedSources -}}
{{- include "untorn.check.secrets" (dict "server" $server "at" (printf "removedSources[%d]" $i)) -}}
{{- end -}}
{{- include "untorn.check.keys" . -}}
{{- include "untorn.check.ranges" . -}}
{{- include "untorn.check.upgrade" . -}}
{{- end -}}

{{/* The rules that involve several keys. */}}
{{- define "untorn.check.keys" -}}
{{- $config := include "untorn.applier.settings" . | fromJson -}}
{{- $source := $config.source | default dict -}}
{{- $replica := $config.replica | default dict -}}
{{- $log := $config.log | default dict -}}
{{- $kind := $replica.kind | default "embedded" -}}
{{- $only := list
      (list "replica" (list "history" "read_cache") (eq $kind "embedded") "embedded tablets; tablet servers use config.tablet")
      (list "replica" (list "parts_within") (ne (toString $source.kind) "cdc") "PostgreSQL sources")
      (list "source" (list "gid_pattern" "independent_gids" "gids_reused_in_order" "clock_skew" "discovery_interval" "include" "exclude" "rename" "copy_rate" "copy_parallel") (ne (toString $source.kind) "cdc") "PostgreSQL sources")
      (list "leader" (list "listen" "url") (eq $kind "grpc") "a replica on tablet servers")
      (list "log" (list "user" "tls") (has $log.kind (list "etcd" "object-store" "kafka")) "etcd, object-store and kafka")
      (list "log" (list "path") (has $log.kind (list "sled" "sqlite")) "sled and sqlite")
      (list "log" (list "compact") (eq (toString $log.kind) "etcd") "etcd")
      (list "log" (list "endpoint" "region") (eq (toString $log.kind) "object-store") "object-store")
      (list "log" (list "sasl") (eq (toString $log.kind) "kafka") "kafka") -}}
{{- range $rule := $only -}}
{{- range index $rule 1 -}}
{{- if and (hasKey (get $config (first $rule) | default dict) .) (not (index $rule 2)) -}}
{{- fail (printf "config.%s.%s: applies only to %s" (first $rule) . (last $rule)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- $logKind := $log.kind | default (ternary "postgres" "sled" (not (not (.Values.init).replica))) -}}
{{- if and (include "untorn.diskless" .) (or (ne $logKind "postgres") (eq .Values.shape "sidecar")) -}}
{{- fail "config.replica.staging: log requires config.log.kind: postgres and shape: standalone" -}}
{{- end -}}
{{- if and .Values.config.tablet (ne .Values.shape "tablets") -}}{{- fail "config.tablet: requires shape: tablets" -}}{{- end -}}
{{- range $section := list "admin" "metrics" "leader" "console" -}}
{{- $listener := get $config $section | default dict -}}
{{- range list $listener.listen $listener.http | compact -}}
{{- if not (or (include "untorn.loopback" .) $listener.tls $listener.insecure) -}}
{{- fail (printf "config.%s: a listener outside loopback requires tls and access, or insecure: true" $section) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if not (hasSuffix (printf ":%d" (int .Values.metrics.port)) $config.metrics.listen) -}}
{{- fail "config.metrics.listen: must have the port in metrics.port" -}}
{{- end -}}
{{- $names := list -}}
{{- $slots := list -}}
{{- range include "untorn.servers" $source | fromJsonArray -}}
{{- $names = append $names .name -}}
{{- $slot := list .slot (regexFind "@[^/?]*" .url | trimSuffix ":5432") -}}
{{- if and .slot (has $slot $slots) -}}
{{- fail (printf "config.source (%s): slot %s is also that of another entry for the same server" .name .slot) -}}
{{- end -}}
{{- $slots = append $slots $slot -}}
{{- end -}}
{{- range $source.poll -}}
{{- if not (has . $names) -}}{{- fail (printf "config.source.poll: %s is not a configured source" .) -}}{{- end -}}
{{- end -}}
{{- $names = list -}}
{{- range include "untorn.servers" $replica | fromJsonArray -}}{{- $names = append $names .name -}}{{- end -}}
{{- range $replica.sharded -}}
{{- range .servers -}}
{{- if not (has . $names) -}}{{- fail (printf "config.replica.sharded: %s is not a replica server" .) -}}{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "untorn.check.ranges" -}}
{{- $config := include "untorn.applier.settings" . | fromJson -}}
{{- $_ := set $config "tablet" (.Values.config.tablet | default dict) -}}
{{- range list (list "replica" "history" "1s" "") (list "tablet" "history" "1s" "") (list "local" "max_transaction_duration" "100ms" "1d")
      (list "log" "heartbeat_interval" "10ms" "10s") (list "log" "request_timeout" "10ms" "1h")
      (list "log" "takeover_after" "30ms" "30s") (list "log" "resign_after" "10ms" "1h") -}}
{{- $rule := . -}}
{{- with get (get $config (first .) | default dict) (index . 1) -}}
{{- $time := include "untorn.milliseconds" . | int64 -}}
{{- $most := include "untorn.milliseconds" (last $rule) | int64 -}}
{{- if or (lt $time (include "untorn.milliseconds" (index $rule 2) | int64)) (and $most (gt $time $most)) -}}
{{- fail (printf "config.%s.%s: is out of range; use %s to %s" (first $rule) (index $rule 1) (index $rule 2) (last $rule | default "any longer time")) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- range list (list "config.memory_budget" $config.memory_budget "32MiB") (list "console.queryMemory" ($config.console).query_memory "16MiB") -}}
{{- if and (index . 1) (lt (include "untorn.bytes" (index . 1) | int64) (include "untorn.bytes" (last .) | int64)) -}}
{{- fail (printf "%s: must be at least %s" (first .) (last .)) -}}
{{- end -}}
{{- end -}}
{{- $limit := include "untorn.memoryLimit" . | int64 -}}
{{- range $key, $size := dict "local.memory" ($config.local).memory "replica.read_cache" ($config.replica).read_cache -}}
{{- if and $size $limit (ge (include "untorn.bytes" $size | int64) $limit) -}}
{{- fail (printf "config.%s: does not fit in applier.resources.limits.memory" $key) -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "untorn.check.secrets" -}}
{{- range $secret := list "passwordSecret" "caSecret" "certSecret" "tlsSecret" "urlSecret" "secret" -}}
{{- with get $.server $secret -}}
{{- if not (and (regexMatch "^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$" .name) (regexMatch "^[A-Za-z0-9_.-]*$" (.key | default ""))) -}}
{{- fail (printf "%s.%s: name must be the name of a Secret, and key a key in it (letters, digits, - and .)" $.at $secret) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The error, if any, in the settings of a transaction log on a server. */}}
{{- define "untorn.check.log" -}}
{{- $urls := printf "%s %s" .server.url (.server.endpoint | default "") -}}
{{- if not .isShared -}}
a transaction log on a server requires shape: tablets or config.replica.staging: log; otherwise the replica needs the pod's volume, so no other pod could take over
{{- else if eq .server.kind "postgres" -}}
{{- include "untorn.check.postgres" . -}}
{{- else if contains "@" $urls -}}
url must not contain a user or password; set user and passwordSecret
{{- else if hasPrefix "file:" $urls -}}
pods cannot share a local directory; use s3://bucket/prefix
{{- else if not (or .server.insecure (regexMatch "^(https|kafka[+]tls|s3|gs|az)://.* (https://.*)?$" $urls)) -}}
the connection does not use TLS; use https:// or kafka+tls://, or set insecure: true
{{- end -}}
{{- end -}}

{{/* The error, if any, in a PostgreSQL server's URL. It never quotes the URL. */}}
{{- define "untorn.check.postgres" -}}
{{- $url := .server.url -}}
{{- $example := "postgres://user@host:5432/database?sslmode=verify-full" -}}
{{- $hosts := regexReplaceAll "[/?].*$" (regexReplaceAll "^[a-z]+://[^@]*@" $url "") "" -}}
{{- $mode := regexFind "[?&]sslmode=[^&]*" $url | trimPrefix "?" | trimPrefix "&" | trimPrefix "sslmode=" -}}
{{- if not (regexMatch "^postgres(ql)?://" $url) -}}
url is not a PostgreSQL URL; expected {{ $example }}
{{- else if or (regexMatch "://[^@]*:[^@]*@" $url) (regexMatch "[?&]password=" $url) -}}
url contains a password, which would be stored in a ConfigMap; put it in a Secret, and set passwordSecret
{{- else if and (regexMatch "[?&]ssl(rootcert|cert|key)=" $url) (not .hasFiles) -}}
url refers to files that do not exist in the pod; put them in a Secret, and set caSecret or certSecret
{{- else if or (not (regexMatch "://[^@/?]+@[^@]*$" $url)) (regexMatch "[?&](host|hostaddr|port)=" $url) -}}
url has no user, or specifies its host or port as a parameter; expected {{ $example }}
{{- else if not (or .server.insecure .fromEnv (eq $mode "verify-full") (and (or .server.caSecret (contains "sslrootcert=" $url)) (has $mode (list "verify-ca" "require")))) -}}
{{- $remote := false -}}
{{- range splitList "," $hosts -}}{{- if not (include "untorn.loopback" .) -}}{{- $remote = true -}}{{- end -}}{{- end -}}
{{- if $remote -}}
the connection does not use verified TLS; add ?sslmode=verify-full to the url, or set insecure: true
{{- end -}}
{{- end -}}
{{- end -}}

{{/* The error, if any, in a gRPC server's URL. */}}
{{- define "untorn.check.http" -}}
{{- if not (regexMatch "^https?://[^/@,]+:[0-9]+(, *(https?://)?[^/@,]+:[0-9]+)*$" .server.url) -}}
url is not of the form http://host:port or https://host:port
{{- else if hasPrefix "http://" .server.url -}}
{{- if not (or .server.insecure .fromEnv (include "untorn.loopback" (trimPrefix "http://" .server.url))) -}}
the connection does not use TLS; use https:// and set tlsSecret, or set insecure: true
{{- end -}}
{{- else if not (or .server.tlsSecret .server.tls .fromEnv) -}}
https requires a client certificate; specify its Secret in tlsSecret
{{- end -}}
{{- end -}}

{{/*
Whether a host, with or without a port, is the pod itself: a loopback address or a socket directory.
*/}}
{{- define "untorn.loopback" -}}
{{- $host := regexReplaceAll ":[0-9]*$" . "" -}}
{{- if regexMatch "^(|localhost|127([.][0-9]{1,3}){3}|\\[::1\\]|(?i:%2f).*)$" $host -}}yes{{- end -}}
{{- end -}}
