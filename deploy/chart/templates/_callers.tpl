{{/*
The flags that admit other hosts to a pod's ports, as a JSON list. Takes the dict of "kvatlas.pod".
They are no part of the ConfigMap, because a pod of 0.6.0 refuses to start with `access.networks`.
*/}}
{{- define "kvatlas.allowArgs" -}}
{{- $args := list }}
{{- range $list, $entries := include "kvatlas.networks" . | fromJson }}
{{- $args = append $args (join "," $entries | printf "--allow=%s=%s" $list) }}
{{- end }}
{{- toJson $args }}
{{- end }}

{{/* The lists of `config.access.networks`, as JSON. */}}
{{- define "kvatlas.ownNetworks" -}}
{{- $lists := dict }}
{{- range $list, $entries := ((.Values.config).access).networks }}
{{- with $entries }}{{ $_ := set $lists $list . }}{{ end }}
{{- end }}
{{- toJson $lists }}
{{- end }}

{{/*
`access.networks` for a pod, as JSON. Takes the dict of "kvatlas.pod". The chart cannot know the addresses of
other pods, and DNS names a new pod up to 30 s late. So it lists everybody where only the NetworkPolicy can tell.
*/}}
{{- define "kvatlas.networks" -}}
{{- $config := include "kvatlas.configFile" .root | fromYaml }}
{{- $policy := .root.Values.networkPolicy }}
{{- /* `access.private` makes the APIs and the event port local, or opens them by itself. */}}
{{- $isDecided := has (toString ($config.access).private) (list "true" "false") }}
{{- $everybody := list "0.0.0.0/0" "::/0" }}
{{- $lists := dict }}

{{- if or (hasKey .ports "grpc-sgl-router") (not (or ($config.access).clients $isDecided)) }}
{{- $_ := set $lists "api" $everybody }}
{{- end }}

{{- if hasKey .ports "grpc-ext-proc" }}
{{- $_ := set $lists "ext_proc" $everybody }}
{{- end }}

{{- /* A gateway in a fleet serves its sample of block keys to peers, whose source addresses are unknown. */}}
{{- if and (hasKey .ports "api") (not (include "kvatlas.checksKeys" .root)) }}
{{- if or (include "kvatlas.lentKey" .root) ($config.epp).region ($config.epp).peers }}
{{- $_ := set $lists "gateway" $everybody }}
{{- end }}
{{- end }}

{{- /* The pool's engines need no entry. */}}
{{- if and (hasKey .ports "events") $policy.enabled (not $isDecided) }}
{{- /* Istio's sidecar forwards from this address. */}}
{{- $senders := list "127.0.0.6" }}
{{- range $policy.engines }}
{{- with .ipBlock }}{{ $senders = append $senders .cidr }}{{ end }}
{{- end }}
{{- $_ := set $lists "events" (include "kvatlas.hasUnknownSenders" .root | empty | ternary $senders $everybody) }}
{{- end }}

{{- $own := include "kvatlas.ownNetworks" .root | fromJson }}
{{- range $list, $port := dict "api" "http" "ext_proc" "grpc-ext-proc" "events" "events" "gateway" "api" }}
{{- if and (hasKey $own $list) (hasKey $.ports $port) }}{{ $_ := set $lists $list (get $own $list) }}{{ end }}
{{- end }}
{{- toJson $lists }}
{{- end }}

{{/* Not empty if a gateway's setting is in `config` or `env`: (list $ "keys"). */}}
{{- define "kvatlas.hasGatewaySetting" -}}
{{- $root := index . 0 }}
{{- $name := index . 1 }}
{{- if get ((include "kvatlas.configFile" $root | fromYaml).gateway | default dict) $name }}true{{ end }}
{{- range $root.Values.env }}{{ if eq .name (upper $name | printf "KVATLAS__GATEWAY__%s") }}true{{ end }}{{ end }}
{{- end }}

{{/* Not empty if the router is a gateway whose clients need API keys. */}}
{{- define "kvatlas.checksKeys" -}}
{{- if eq .Values.frontEnd "gateway" }}{{ include "kvatlas.hasGatewaySetting" (list . "keys") }}{{ end }}
{{- end }}

{{/* Names a key that the router adds to its callers' requests, if it has one. */}}
{{- define "kvatlas.lentKey" -}}
{{- $config := include "kvatlas.configFile" . | fromYaml }}
{{- $key := "" }}
{{- range ($config.epp).peers }}
{{- if and .key_file (ne (toString .name) (toString $config.cluster)) }}{{ $key = printf "the API key of the peer %v" .name }}{{ end }}
{{- end }}
{{- if eq .Values.frontEnd "gateway" }}
{{- if and ($config.gateway).administration (include "kvatlas.hasGatewaySetting" (list . "engine_admin_key")) }}
{{- $key = "gateway.engine_admin_key" }}
{{- end }}
{{- if include "kvatlas.hasGatewaySetting" (list . "engine_key") }}{{ $key = "gateway.engine_key" }}{{ end }}
{{- end }}
{{- $key }}
{{- end }}

{{/* Not empty if pods publish KV events without being in a pool that every ingestor knows. */}}
{{- define "kvatlas.hasUnknownSenders" -}}
{{- range .Values.networkPolicy.engines }}{{ if not .ipBlock }}true{{ end }}{{ end }}
{{- if toJson ((.Values.config).epp).endpoints | regexMatch `"(announced|candidates)"` }}true{{ end }}
{{- end }}

{{/* Not empty if the NetworkPolicy applies `networkPolicy.clients`, and that is more than its default. */}}
{{- define "kvatlas.namesClients" -}}
{{- $policy := .Values.networkPolicy }}
{{- $isDefault := toJson $policy.clients | eq `[{"namespaceSelector":{}}]` }}
{{- $isBehindGke := and (eq .Values.frontEnd "picker") (eq .Values.provider "gke") }}
{{- if and $policy.enabled $policy.clients (not $isDefault) (not $isBehindGke) }}true{{ end }}
{{- end }}

{{/*
The networks to which a gateway's LoadBalancer is restricted, as a JSON list. A gateway that lends no key serves
everybody, so the load balancer enforces `config.access.networks.gateway` where nothing else says who may call.
*/}}
{{- define "kvatlas.sourceRanges" -}}
{{- $ranges := list }}
{{- $isGuarded := or (include "kvatlas.checksKeys" .) (include "kvatlas.lentKey" .) (include "kvatlas.namesClients" .) }}
{{- if and (eq .Values.frontEnd "gateway") (eq .Values.service.type "LoadBalancer") (not $isGuarded) }}
{{- $ranges = (include "kvatlas.ownNetworks" . | fromJson).gateway | default list }}
{{- end }}
{{- range $ranges }}
{{- if not (contains "/" .) }}
{{- fail (printf "config.access.networks.gateway has %q, but a load balancer takes only networks; write one such as 10.0.0.7/32" .) }}
{{- end }}
{{- end }}
{{- has "0.0.0.0/0" $ranges | ternary list $ranges | toJson }}
{{- end }}

{{/*
Not empty if the chart's HTTPRoute removes the picker's control headers. Only agentgateway applies a route's
filters before it asks the picker. Envoy applies them afterwards, when they would remove the picker's choice.
*/}}
{{- define "kvatlas.removesControlHeaders" -}}
{{- if and .Values.httpRoute.create (eq .Values.provider "agentgateway") (not ((.Values.config).epp).trust_clients) }}true{{ end }}
{{- end }}

{{/*
A gateway that fails open could follow a client's x-gateway-destination-endpoint to any address, and would
send a confined request to any engine of the pool. Further pools have routes that the chart does not know.
*/}}
{{- define "kvatlas.failureMode" -}}
{{- $epp := (include "kvatlas.configFile" . | fromYaml).epp | default dict }}
{{- $mayFailOpen := and (include "kvatlas.removesControlHeaders" .) (not (or .Values.pools $epp.region $epp.peers)) }}
{{- .Values.pool.failureMode | default (empty $mayFailOpen | ternary "FailClose" "FailOpen") }}
{{- end }}
