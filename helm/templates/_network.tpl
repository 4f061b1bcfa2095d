{{/* Ports, for containers, Services and network policies. */}}

{{/*
Returns a JSON object of the ports that a pod exposes, keyed by port name.
Arguments: (dict "root" . "part" "applier")
*/}}
{{- define "untorn.served" -}}
{{- $values := .root.Values -}}
{{- $ports := dict "metrics" (int $values.metrics.port) -}}
{{- if eq .part "tablet" -}}
{{- $_ := set $ports "grpc" 7300 -}}
{{- else -}}
{{- $config := include "untorn.applier.settings" .root | fromJson -}}
{{- range $name, $address := dict "admin" $config.admin.listen "leader" ($config.leader).listen
      "console" ($config.console).listen "console-http" ($config.console).http -}}
{{- if and $address (not (include "untorn.loopback" $address)) -}}
{{- $_ := set $ports $name (regexFind "[0-9]+$" $address | int) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toJson $ports -}}
{{- end -}}

{{- define "untorn.service.ports" -}}
{{- range $name, $port := include "untorn.served" . | fromJson }}
- { name: {{ $name }}, port: {{ $port }}, targetPort: {{ $port }} }
{{- end }}
{{- end -}}

{{/* An egress rule, if there are ports. Arguments: (dict "ports" (list 5432) "to" PEERS) */}}
{{- define "untorn.egress.rule" -}}
{{- if .ports }}
- ports:
    {{- range uniq .ports }}
    - { protocol: TCP, port: {{ . }} }
    {{- end }}
  {{- with .to }}
  to:
    {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end -}}

{{/*
The egress rules of the applier and the tasks. Ports are given by number, because some network
plugins resolve a name to another pod's port.
*/}}
{{- define "untorn.egress" -}}
{{- $policy := .Values.networkPolicy -}}
# DNS, including where its pods and its Service use different ports, as on OpenShift.
- ports:
    - { protocol: UDP, port: 53 }
    - { protocol: TCP, port: 53 }
    - { protocol: UDP, port: 5353 }
    - { protocol: TCP, port: 5353 }
{{- /* Their URLs are in Secrets. */}}
{{- $initPorts := (.Values.init).ports | default (list 5432) }}
{{- $ports := ternary $initPorts list (not (not (.Values.init).sources)) }}
{{- range include "untorn.sources" . | fromJson }}{{- $ports = concat $ports .ports }}{{- end }}
{{- include "untorn.egress.rule" (dict "ports" $ports "to" $policy.sourceTo) }}
{{- $ports = ternary $initPorts list (not (not (.Values.init).replica)) }}
{{- range include "untorn.servers" .Values.config.replica | fromJsonArray }}
{{- $ports = concat $ports (include "untorn.portsOf" . | fromJsonArray) }}
{{- end }}
{{- include "untorn.egress.rule" (dict "ports" $ports "to" $policy.replicaTo) }}
{{- with (.Values.config.log).url }}
{{- $log := $.Values.config.log }}
{{- $url := ternary ($log.endpoint | default "https://store") . (eq $log.kind "object-store") }}
{{- $ports = regexFindAll ":[0-9]+" (regexReplaceAll "\\[[^]]*\\]" $url "") -1 | join "" | splitList ":" | compact }}
{{- $ports = $ports | default (list (ternary 80 443 (hasPrefix "http:" $url))) }}
{{- if eq $log.kind "postgres" }}{{- $ports = include "untorn.portsOf" $log | fromJsonArray }}{{- end }}
{{- include "untorn.egress.rule" (dict "ports" $ports "to" $policy.logTo) }}
{{- end }}
{{- if (.Values.config.leader).url }}
{{- include "untorn.egress.rule" (dict "ports" (include "untorn.portsOf" .Values.config.leader | fromJsonArray) "to" $policy.logTo) }}
{{- end }}
{{- if .Values.service.leader }}
{{- include "untorn.egress.rule" (dict "ports" (list 443 6443) "to" $policy.apiServerTo) }}
{{- end }}
{{- /* The release's own pods: for `helm test`, and for the tablet servers and their version. */}}
{{- $own := dict "app.kubernetes.io/name" (include "untorn.name" .) "app.kubernetes.io/instance" .Release.Name }}
{{- $ports = append (ternary (list 7300) list (eq .Values.shape "tablets")) (int .Values.metrics.port) }}
{{- include "untorn.egress.rule" (dict "ports" $ports "to" (list (dict "podSelector" (dict "matchLabels" $own)))) }}
{{- with $policy.extraEgress }}
{{ toYaml . }}
{{- end }}
{{- end -}}
