{{/*
With `init.sources`, a job runs `untorn init`, and stores the configuration and the passwords in a
Secret. The applier mounts that, and gets the chart's settings as environment variables, which
override the file.
*/}}

{{/* Non-empty if `untorn init` sets the release up. */}}
{{- define "untorn.usesInit" -}}
{{- if (.Values.init).sources -}}true{{- end -}}
{{- end -}}

{{/* The name of the job, of its service account, and of the Secret that it writes. */}}
{{- define "untorn.init.name" -}}
{{- include "untorn.fullname" . -}}-init
{{- end -}}

{{/* The path of the applier's configuration. */}}
{{- define "untorn.configFile" -}}
{{- if include "untorn.usesInit" . -}}/etc/untorn/init/untorn.toml{{- else -}}/etc/untorn/untorn.toml{{- end -}}
{{- end -}}

{{/* Non-empty if the values choose the transaction log, which `untorn init` does otherwise. */}}
{{- define "untorn.init.hasOwnLog" -}}
{{- if and .Values.config.log (ne (toJson .Values.config.log) (toJson (dict "kind" "sled"))) -}}true{{- end -}}
{{- end -}}

{{/* Restarts the applier when its configuration may have changed. */}}
{{- define "untorn.checksum" -}}
{{- $text := include "untorn.applier.config" . -}}
{{- if include "untorn.usesInit" . -}}{{- $text = print $text (toJson .Values.init) -}}{{- end -}}
{{- sha256sum $text -}}
{{- end -}}

{{/*
Entries of `env` for a value of the configuration. Kubernetes would expand $(NAME) in them.
Arguments: (dict "name" "UNTORN" "value" $config)
*/}}
{{- define "untorn.variables" -}}
{{- $value := .value -}}
{{- if or (kindIs "map" $value) (and (kindIs "slice" $value) $value (kindIs "map" (first $value))) -}}
{{- range $key, $inner := $value -}}
{{- include "untorn.variables" (dict "name" (printf "%s__%v" $.name $key | upper) "value" $inner) -}}
{{- end -}}
{{- else if not (or (kindIs "invalid" $value) (and (kindIs "slice" $value) (not $value) (hasSuffix "__ACCESS" .name))) -}}
{{- if kindIs "slice" $value -}}{{- $value = join "," $value -}}{{- end -}}
{{- if kindIs "float64" $value -}}{{- $value = int64 $value -}}{{- end }}
- { name: {{ .name }}, value: {{ toString $value | replace "$" "$$" | toJson }} }
{{- end -}}
{{- end -}}

{{/* The variables with which the job and the applier connect to the servers. */}}
{{- define "untorn.init.connectionEnv" -}}
{{- with .Values.init.caSecret }}
- { name: PGSSLROOTCERT, value: {{ printf "/etc/untorn/secrets/%s/%s" .name .key | quote }} }
{{- end }}
{{- if .Values.init.insecure }}
- { name: UNTORN_INSECURE, value: "true" }
{{- end }}
{{- end -}}

{{/* The variables of every container that reads the configuration from the Secret. */}}
{{- define "untorn.init.env" -}}
{{- if include "untorn.usesInit" . -}}
- { name: UNTORN_CONFIG, value: {{ include "untorn.configFile" . }} }
- { name: UNTORN_AWAIT_CONFIG, value: "true" }
{{- include "untorn.init.connectionEnv" . }}
{{- include "untorn.variables" (dict "name" "UNTORN" "value" (include "untorn.applier.settings" . | fromJson)) }}
{{- end -}}
{{- end -}}

{{/* What the values must not say beside `init`. */}}
{{- define "untorn.check.init" -}}
{{- $init := .Values.init | default dict -}}
{{- $replica := .Values.config.replica | default dict -}}
{{- if and $init.replica (not $init.sources) -}}{{- fail "init.replica: requires init.sources" -}}{{- end -}}
{{- if $init.sources -}}
{{- if or (include "untorn.servers" .Values.config.source | fromJsonArray) .Values.removedSources (eq (toString .Values.config.source.kind) "cdc") -}}
{{- fail "init.sources: replaces config.source.servers and removedSources; set only one of them" -}}
{{- end -}}
{{- if and $init.replica (or $replica.kind (include "untorn.servers" $replica | fromJsonArray) (eq .Values.shape "tablets")) -}}
{{- fail "init.replica: is the replica; remove config.replica.kind, config.replica.servers and shape: tablets" -}}
{{- end -}}
{{- /* Variables address a list's entries by number, so they would overwrite the rules in the file. */ -}}
{{- if .Values.config.source.shared -}}{{- fail "config.source.shared: with init, set init.args: [--shared, PATTERN]" -}}{{- end -}}
{{- $mounted := list (include "untorn.init.name" .) -}}
{{- range $file, $_ := include "untorn.allSecretFiles" . | fromJson -}}{{- $mounted = append $mounted (dir $file) -}}{{- end -}}
{{- include "untorn.check.secrets" (dict "server" $init "at" "init") -}}
{{- range $key := list "schemaPerSource" "excludeColumns" "sourceColumn" -}}
{{- if and (get $init $key) (not $init.replica) -}}{{- fail (printf "init.%s: requires init.replica" $key) -}}{{- end -}}
{{- end -}}
{{- if and $init.union (not $init.schemaPerSource) -}}{{- fail "init.union: requires init.schemaPerSource" -}}{{- end -}}
{{- $names := list -}}
{{- $counts := dict -}}
{{- range $i, $server := append $init.sources $init.replica | compact -}}
{{- $at := printf "init (%s)" .name -}}
{{- include "untorn.check.secrets" (dict "server" $server "at" (printf "init.%s" .name)) -}}
{{- if has .urlSecret.name $mounted -}}
{{- fail (printf "%s: the applier mounts Secret %s; put the administrator's URL in a Secret of its own" $at .urlSecret.name) -}}
{{- end -}}
{{- /* The shards of a schema have its name, and `untorn init` numbers all but the first. */ -}}
{{- $name := .name -}}
{{- $_ := set $counts $name (add1 (get $counts $name | default 0)) -}}
{{- if and $init.schemaPerSource (lt $i (len $init.sources)) (gt (get $counts $name) 1) -}}
{{- $name = printf "%s-%d" $name (get $counts $name) -}}
{{- end -}}
{{- if has $name $names -}}{{- fail (printf "%s: duplicate server name" $at) -}}{{- end -}}
{{- $names = append $names $name -}}
{{- end -}}
{{- /* `untorn init` never removes a source, so it would go on replicating, and outlive the release. */ -}}
{{- if .Release.IsUpgrade -}}
{{- $secret := lookup "v1" "Secret" .Release.Namespace (include "untorn.init.name" .) | default dict -}}
{{- $entry := "(?m)^\\[\\[source[.]servers\\]\\]\nname = \"(.+)\"$" -}}
{{- range regexFindAll $entry (dig "data" "untorn.toml" "" $secret | b64dec) -1 -}}
{{- $name := regexReplaceAll $entry . "${1}" -}}
{{- if not (has $name $names) -}}
{{- fail (printf "init.sources: lacks %s, which untorn.toml in Secret %s has; to remove that source, see docs/guides/kubernetes.md" $name (include "untorn.init.name" $)) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- end -}}

{{/*
A job with the administrators' URLs. Only its pod gets them.
Arguments: (dict "root" . "command" "init" "hook" "pre-install" "replica" … "options" (list …) "spec" (dict …))
*/}}
{{- define "untorn.init.job" -}}
{{- $root := .root -}}
{{- $init := $root.Values.init -}}
{{- $hooks := $root.Values.hooks | default dict -}}
{{- $applier := include "untorn.applier" $root | fromJson -}}
{{- $part := omit $applier "topologySpreadConstraints" -}}
{{- $_ := set $part "affinity" (pick ($part.affinity | default dict) "nodeAffinity") -}}
{{- $args := list .command -}}
{{- $env := list (dict "name" "UNTORN_RUNS_ELSEWHERE" "value" "true") -}}
{{- range $i, $server := append $init.sources .replica | compact -}}
{{- $variable := printf "ADMINISTRATOR_URL_%d" $i -}}
{{- if eq $i (len $init.sources) -}}{{- $args = append $args "--to" -}}{{- end -}}
{{- $args = append $args (printf "%s=env:%s" .name $variable) -}}
{{- /* If it is optional, the job starts, and says which is missing. */ -}}
{{- $env = append $env (dict "name" $variable "valueFrom" (dict "secretKeyRef" (merge (dict "optional" true) .urlSecret))) -}}
{{- end -}}
{{- $args = concat $args (list "--yes" "--prefix" ($init.prefix | default "untorn") "--config" "/tmp/untorn.toml"
      "--secret" (include "untorn.init.name" $root)) .options -}}
{{- $env = concat $env (include "untorn.init.connectionEnv" $root | fromYamlArray | default list) -}}
{{- /* The applier's settings name things that do not exist until it runs. */ -}}
{{- range $applier.env -}}{{- if not (hasPrefix "UNTORN__" .name) -}}{{- $env = append $env . -}}{{- end -}}{{- end -}}
apiVersion: batch/v1
kind: Job
metadata:
  {{- $annotations := dict "helm.sh/hook" .hook "helm.sh/hook-output-log-policy" "hook-succeeded,hook-failed"
        "helm.sh/hook-delete-policy" (ternary "before-hook-creation" "before-hook-creation,hook-succeeded" (eq .command "init")) }}
  {{- include "untorn.metadata" (dict "root" $root "part" "init" "suffix" (printf "-%s" .command) "annotations" $annotations) | nindent 2 }}
spec:
  {{- toYaml .spec | nindent 2 }}
  # Its log has the warnings, or the error.
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      {{- include "untorn.marks" (dict "root" $root "part" "init"
            "labels" (mergeOverwrite dict ($applier.podLabels | default dict) ($hooks.podLabels | default dict))
            "annotations" (mergeOverwrite dict ($applier.podAnnotations | default dict) ($hooks.podAnnotations | default dict))) | nindent 6 }}
    spec:
      restartPolicy: Never
      {{- include "untorn.place" (dict "root" $root "part" $part "account" (include "untorn.init.name" $root)) | nindent 6 }}
      containers:
        - name: untorn
          image: {{ include "untorn.image" $root | quote }}
          imagePullPolicy: {{ $root.Values.image.pullPolicy }}
          args: {{ toJson $args }}
          env:
            {{- toYaml $env | nindent 12 }}
          resources:
            {{- /* It holds the sources' schemas, as the applier does. */}}
            {{- $resources := dict "requests" (dict "cpu" "50m" "memory" "64Mi") "limits" (dict "memory" (dig "resources" "limits" "memory" "2Gi" $applier)) }}
            {{- mergeOverwrite $resources ($hooks.resources | default dict) | toYaml | nindent 12 }}
          securityContext:
            {{- include "untorn.containerSecurity" $root | nindent 12 }}
          volumeMounts:
            - { name: init, mountPath: /tmp }
            - { name: token, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            {{- if $init.caSecret }}
            - { name: secrets, mountPath: /etc/untorn/secrets, readOnly: true }
            {{- end }}
            {{- $own := list }}
            {{- range $applier.extraVolumes }}{{- $own = append $own .name }}{{- end }}
            {{- range $applier.extraVolumeMounts }}
            {{- if and (has .name $own) (ne .mountPath "/tmp") }}
            {{- list . | toYaml | nindent 12 }}
            {{- end }}
            {{- end }}
      volumes:
        {{- if $applier.initContainers }}
        {{- /* They may mount it. */}}
        - { name: data, emptyDir: {} }
        {{- end }}
        # The passwords stay off the node's disk.
        - { name: init, emptyDir: { medium: Memory } }
        {{- include "untorn.tokenVolume" . | nindent 8 }}
        {{- with $init.caSecret }}
        - name: secrets
          projected:
            defaultMode: 0440
            sources:
              - secret: {{ dict "name" .name "optional" true "items" (list (dict "key" .key "path" (printf "%s/%s" .name .key))) | toJson }}
        {{- end }}
        {{- with $applier.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end -}}
