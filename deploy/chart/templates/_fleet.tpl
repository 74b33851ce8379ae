{{/*
What the values `fleet` and `gateway` stand for, as JSON:
  config   settings
  router   the sources of the volume at /etc/kvatlas-secrets, for pickers and gateways
  scorer   those that scorers need
  hasCa    whether that volume has ca.crt
*/}}
{{- define "kvatlas.fleet" -}}
{{- $fleet := .Values.fleet | default dict }}
{{- $gateway := .Values.gateway | default dict }}
{{- $folder := "/etc/kvatlas-secrets" }}
{{- $region := $fleet.region }}
{{- $peers := list }}
{{- $scorers := list }}
{{- $sources := list }}
{{- range $peer := $fleet.peers }}
{{- if eq .name $fleet.cluster }}
{{- $region = $region | default .region }}
{{- else }}
{{- with .scorers }}
{{- $files := printf "/etc/kvatlas-peers/%s" $peer.name }}
{{- $scorers = append $scorers (dict "name" $peer.name "urls" . "ca" (printf "%s.crt" $files) "token_file" (printf "%s.token" $files)
  "server_name" ($peer.serverName | default (printf "%s.kvatlas" $.Release.Name))) }}
{{- end }}
{{- $entry := pick . "name" "url" "region" }}
{{- with (.keySecret).name }}
{{- $file := printf "peer-%s" $peer.name }}
{{- $_ := set $entry "key_file" (printf "%s/%s" $folder $file) }}
{{- $sources = append $sources (include "kvatlas.secretFile" (list $peer.keySecret "key" $file) | fromYaml) }}
{{- end }}
{{- if .url }}{{ $peers = append $peers $entry }}{{ end }}
{{- end }}
{{- end }}
{{- if ($fleet.caSecret).name }}
{{- $sources = append $sources (include "kvatlas.secretFile" (list $fleet.caSecret "ca.crt" "ca.crt") | fromYaml) }}
{{- end }}
{{- $config := dict "epp" dict "gateway" dict }}
{{- with $fleet.cluster }}{{ $_ := set $config "cluster" . }}{{ end }}
{{- with $region }}{{ $_ := set $config.epp "region" . }}{{ end }}
{{- with $peers }}{{ $_ := set $config.epp "peers" . }}{{ end }}
{{- with $scorers }}{{ $_ := set $config "scorer" (dict "peers" .) }}{{ end }}
{{- $own := list }}
{{- with $gateway.tlsSecret }}
{{- $_ := set $config.gateway "certificates" $folder }}
{{- range $file := list "tls.crt" "tls.key" }}
{{- $own = append $own (include "kvatlas.secretFile" (list (dict "name" $gateway.tlsSecret) $file $file) | fromYaml) }}
{{- end }}
{{- end }}
{{- if ($gateway.keysSecret).name }}
{{- $_ := set $config.gateway "keys" (printf "%s/keys" $folder) }}
{{- $own = append $own (include "kvatlas.secretFile" (list $gateway.keysSecret "keys" "keys") | fromYaml) }}
{{- end }}
{{- dict "config" $config "router" (concat $sources $own) "scorer" $sources "hasCa" (($fleet.caSecret).name | empty | not) | toJson }}
{{- end }}

{{/* Not empty if the release has the Service RELEASE-clients. */}}
{{- define "kvatlas.isExposed" -}}
{{- if ne ((.Values.service).type | default "ClusterIP") "ClusterIP" }}true{{ end }}
{{- end }}

{{/* Not empty if the release offers its scorers to other clusters, or names theirs. */}}
{{- define "kvatlas.sharesIndex" -}}
{{- if eq .Values.frontEnd "none" }}{{ include "kvatlas.isExposed" . }}{{ end }}
{{- range (.Values.fleet).peers }}{{ if .scorers }}true{{ end }}{{ end }}
{{- end }}

{{/* Not empty for a global scorer: an index service with peers and without engines. */}}
{{- define "kvatlas.isGlobal" -}}
{{- if and (eq .Values.frontEnd "none") (.Values.fleet).peers (not .Values.modelServers.matchLabels) (not .Values.discovery) }}true{{ end }}
{{- end }}

{{/* The Service RELEASE-clients: (list $ ROLE PORTS). */}}
{{- define "kvatlas.clientsService" -}}
{{- $root := index . 0 -}}
# Only the clients' ports leave the cluster.
apiVersion: v1
kind: Service
metadata:
  name: {{ $root.Release.Name }}-clients
  {{- include "kvatlas.namespace" $root }}
  annotations: {{ include "kvatlas.texts" $root.Values.service.annotations }}
spec:
  type: {{ $root.Values.service.type }}
  {{- with include "kvatlas.sourceRanges" $root | fromJsonArray }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  selector:
    {{- include "kvatlas.selector" . | nindent 4 }}
  ports:
  {{- index . 2 | nindent 2 }}
{{- end }}

{{/* A source of a projected volume: (list SECRET DEFAULT-KEY FILE). */}}
{{- define "kvatlas.secretFile" -}}
{{- $secret := index . 0 -}}
secret: {name: {{ quote $secret.name }}, items: [{key: {{ $secret.key | default (index . 1) | quote }}, path: {{ index . 2 | quote }}}]}
{{- end }}
