{{/*
The release's stores as a JSON list. Without the value `stores` it has one, whose name is empty.
  name          in labels, and as the cluster of its engines
  prefix        of its workloads' names
  matchLabels   of its engines
  node          the address of its node {id}
*/}}
{{- define "kvatlas.stores" -}}
{{- $release := .Release.Name }}
{{- $stores := list }}
{{- range .Values.stores }}
{{- $prefix := printf "%s-%s" $release .name }}
{{- $node := printf "%s-store-{id}.%s:7400" $prefix (include "kvatlas.storeDomain" $) }}
{{- $labels := merge (dict) .matchLabels $.Values.modelServers.matchLabels }}
{{- $stores = append $stores (dict "name" .name "prefix" $prefix "matchLabels" $labels "node" $node) }}
{{- end }}
{{- $only := dict "name" "" "prefix" $release "node" (printf "%s-store-{id}.%s-store:7400" $release $release) }}
{{- $stores | default (list $only) | toJson }}
{{- end }}

{{/* The certificate has a wildcard for this domain, so a further store needs no new certificate. */}}
{{- define "kvatlas.storeDomain" -}}
{{ .Release.Name }}-store.{{ .Release.Namespace }}.svc
{{- end }}

{{/* The section `store` for one of several stores, as JSON: (list $ SECTION STORE). */}}
{{- define "kvatlas.storeSection" -}}
{{- $root := index . 0 }}
{{- $section := deepCopy (index . 1) }}
{{- $store := index . 2 }}
{{- if $root.Values.store.redis }}
{{- $prefix := $root.Values.store.redis.prefix | default $root.Release.Name }}
{{- $_ := set $section.redis "prefix" (printf "%s-%s" $prefix $store.name) }}
{{- else }}
{{- $addresses := list }}
{{- $peers := dict }}
{{- range untilStep 1 (int $root.Values.store.replicas | add1 | int) 1 }}
{{- $addresses = append $addresses (replace "{id}" (toString .) $store.node) }}
{{- $_ := set $peers (toString .) (last $addresses) }}
{{- end }}
{{- $_ := set $section "addresses" $addresses }}
{{- $_ := set $section "peers" $peers }}
{{- end }}
{{- toJson $section }}
{{- end }}

{{/* Has the scorers of a configuration follow all stores, and commands reach the first: (list $ CONFIG). */}}
{{- define "kvatlas.followStores" -}}
{{- $root := index . 0 }}
{{- $config := index . 1 }}
{{- $entries := list }}
{{- range include "kvatlas.stores" $root | fromJsonArray }}
{{- $section := include "kvatlas.storeSection" (list $root $config.store .) | fromJson }}
{{- if not $entries }}{{ $_ := set $config "store" $section }}{{ end }}
{{- $entry := pick $section "backend" "addresses" "tls" "redis" "blocks" }}
{{- $entries = append $entries (set $entry "cluster" .name) }}
{{- end }}
{{- $_ := set $config.scorer "stores" $entries }}
{{- end }}
