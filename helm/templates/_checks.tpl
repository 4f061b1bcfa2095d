{{/*
Rejects, before anything is installed, settings that untorn would reject at startup. These checks
are not in the schema because its messages quote the value, and a URL may contain a password.
*/}}

{{- define "untorn.checks" -}}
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
{{- if (.Values.config.log).url -}}
{{- with include "untorn.check.log" (dict "server" .Values.config.log "fromEnv" $fromEnv "shape" .Values.shape) -}}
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
{{- with include $check (dict "server" $server "fromEnv" $fromEnv) -}}
{{- fail (printf "%s (%s): %s" $at $server.name .) -}}
{{- end -}}
{{- include "untorn.check.secrets" (dict "server" $server "at" $at) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{- define "untorn.check.secrets" -}}
{{- range $secret := list "passwordSecret" "caSecret" "certSecret" "tlsSecret" -}}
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
{{- if ne .shape "tablets" -}}
a transaction log on a server requires shape: tablets; otherwise the replica needs the pod's volume, so no other pod could take over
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
{{- else if regexMatch "[?&]ssl(rootcert|cert|key)=" $url -}}
url refers to files that do not exist in the pod; put them in a Secret, and set caSecret or certSecret
{{- else if or (not (regexMatch "://[^@/?]+@[^@]*$" $url)) (regexMatch "[?&](host|hostaddr|port)=" $url) -}}
url has no user, or specifies its host or port as a parameter; expected {{ $example }}
{{- else if not (or .server.insecure .fromEnv (eq $mode "verify-full") (and .server.caSecret (has $mode (list "verify-ca" "require")))) -}}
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
