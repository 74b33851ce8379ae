{{- /* What Kubernetes would refuse late, or take and never start. */}}
{{- $name := .Release.Name }}
{{- $discovery := include "kvatlas.discovery" . }}
{{- $gateway := eq .Values.frontEnd "gateway" }}
{{- $nodes := and (eq .Values.size "replicated") (not .Values.store.redis) }}
{{- if not (regexMatch "^[a-z][-a-z0-9]*$" $name) }}
{{- fail (printf "the release's name %q cannot begin the name of a Service; accepted: a letter, then letters, digits and dashes" $name) }}
{{- end }}
{{- if and $nodes (gt (len $name) 46) }}
{{- fail (printf "the release's name has %d characters, too many for the labels of store pods; accepted: 46" (len $name)) }}
{{- end }}
{{- $selects := or (ne $discovery "kubernetes") .Values.pool.create .Values.modelServers.eventPort }}
{{- if and $selects (not .Values.modelServers.matchLabels) (not (include "kvatlas.isGlobal" .)) }}
{{- fail "set modelServers.matchLabels to the labels of the engines' pods, such as --set modelServers.matchLabels.app=vllm-qwen3-32b" }}
{{- end }}
{{- if and .Values.modelServers.deletionCost (eq $discovery "dns") }}
{{- fail "modelServers.deletionCost needs discovery=pods or discovery=kubernetes; DNS and lists of endpoints name no pods" }}
{{- end }}
{{- with .Values.modelServers.tls }}
{{- if and (not .enabled) (or .serverName (.caSecret).name) }}
{{- fail "modelServers.tls has a serverName or a caSecret, but the engines would get plain HTTP; set modelServers.tls.enabled=true, or clear both" }}
{{- end }}
{{- end }}
{{- if regexMatch ":[^/]*$" .Values.image.repository }}
{{- fail (printf "image.repository is %q; write it without a tag, and set image.tag or image.digest" .Values.image.repository) }}
{{- end }}
{{- if eq .Values.frontEnd "none" }}
{{- $access := (include "kvatlas.configFile" . | fromYaml).access | default dict }}
{{- if and (include "kvatlas.isExposed" .) (not (and .Values.access.enabled $access.clients $access.certificate)) }}
{{- fail (printf "service.type=%s would let anybody read and change the index; set access.enabled=true, for TLS and tokens, and clear neither config.access.clients nor config.access.certificate" .Values.service.type) }}
{{- end }}
{{- range (.Values.fleet).peers }}
{{- if not .scorers }}
{{- fail (printf "the peer %s has only a gateway's url; with frontEnd=none give it scorers, such as [https://%s.example.com:50051] (docs/guides/integrations/global-scheduler.md)" .name .name) }}
{{- end }}
{{- end }}
{{- $ofRouters := dict "httpRoute.create" .Values.httpRoute.create "pools" .Values.pools
  "modelServers.deletionCost" .Values.modelServers.deletionCost "events.atEpp" .Values.events.atEpp }}
{{- range $value, $isSet := $ofRouters }}
{{- if $isSet }}
{{- fail (printf "%s needs a picker or a gateway; with frontEnd=none leave it out, and call Score at the Service %s-scorer" $value $name) }}
{{- end }}
{{- end }}
{{- if and (eq $discovery "kubernetes") .Values.pool.create }}
{{- fail "an InferencePool needs a picker, which frontEnd=none does not run; leave discovery empty, or set pool.create=false and pool.name to follow an existing pool" }}
{{- end }}
{{- end }}
{{- if and $gateway .Values.httpRoute.create }}
{{- fail (printf "httpRoute.create needs frontEnd=picker; with frontEnd=gateway leave it out, and route to port 80 of the Service %s-epp" $name) }}
{{- end }}
{{- if and .Values.pools (or $gateway (ne $discovery "kubernetes") .Values.modelServers.eventPort) }}
{{- fail "pools needs frontEnd=picker and discovery=kubernetes, without modelServers.eventPort; a gateway serves all models whose pods have modelServers.matchLabels" }}
{{- end }}
{{- $pools := dict }}
{{- range include "kvatlas.pools" . | fromJsonArray }}
{{- if or (hasKey $pools .name) (has .port (values $pools)) }}
{{- fail (printf "pools.%s has the name or the port of another pool; give each its own" .name) }}
{{- end }}
{{- $_ := set $pools .name .port }}
{{- end }}
{{- if and (not $gateway) (or (.Values.gateway).tlsSecret ((.Values.gateway).keysSecret).name) }}
{{- fail "gateway.tlsSecret and gateway.keysSecret need frontEnd=gateway; with frontEnd=picker, configure TLS and API keys in your own gateway" }}
{{- end }}
{{- if and (.Values.gateway).disaggregatedPrefill (not $gateway) }}
{{- fail "gateway.disaggregatedPrefill needs frontEnd=gateway; behind another gateway, run llm-d's sidecar in the decode pods (docs/guides/engines/disaggregated-prefill.md)" }}
{{- end }}
{{- if and (.Values.gateway).disaggregatedPrefill (eq .Values.discovery "dns") }}
{{- fail "gateway.disaggregatedPrefill needs the pods' labels, which discovery=dns does not give; leave discovery empty" }}
{{- end }}
{{- if and (.Values.fleet).peers (not .Values.fleet.cluster) }}
{{- fail "set fleet.cluster to this cluster's name; its entry in fleet.peers is then skipped" }}
{{- end }}
{{- if and .Values.access.serviceAccounts (not .Values.access.enabled) }}
{{- fail "access.serviceAccounts needs access.enabled; without it every caller has all permissions" }}
{{- end }}

{{- /* Where an open port would cost a key or leave the cluster, the values must say who may call. */}}
{{- $networks := include "kvatlas.ownNetworks" . | fromJson }}
{{- $list := $gateway | ternary "gateway" "ext_proc" }}
{{- if not (or (eq .Values.frontEnd "none") (include "kvatlas.checksKeys" .) (include "kvatlas.namesClients" .) (hasKey $networks $list)) }}
{{- $remedy := printf "list the callers' networks in config.access.networks.%s, where 0.0.0.0/0 and ::/0 are everybody" $list }}
{{- if and .Values.networkPolicy.enabled (or $gateway (ne .Values.provider "gke")) }}
{{- $remedy = printf "name the callers in networkPolicy.clients, such as [{podSelector: {matchLabels: {app: NAME}}}], or %s" $remedy }}
{{- end }}
{{- if $gateway }}{{ $remedy = printf "require API keys with gateway.keysSecret, or %s" $remedy }}{{ end }}
{{- $remedy = printf "%s (docs/guides/deploy/secure-helm.md#who-may-call)" $remedy }}
{{- with include "kvatlas.lentKey" . }}
{{- fail (printf "whoever reaches the %s would %s %s; %s" $.Values.frontEnd ($gateway | ternary "use" "get") . $remedy) }}
{{- end }}
{{- if and (include "kvatlas.isExposed" .) (or (not $gateway) (eq .Values.service.type "LoadBalancer")) }}
{{- fail (printf "service.type=%s would open the %s to everybody, without an API key; %s" .Values.service.type .Values.frontEnd $remedy) }}
{{- end }}
{{- end }}
{{- if and (toJson ((.Values.config).epp).endpoints | contains `"announced"`) (not .Values.networkPolicy.enabled) (not $networks.events) }}
{{- fail "config.epp.endpoints has `announced`, so whoever sends KV events would get prompts; list the engines' networks in config.access.networks.events, or set networkPolicy.enabled=true" }}
{{- end }}
{{- $admitsNamespace := and .Values.networkPolicy.enabled (not .Values.modelServers.matchLabels) (not (include "kvatlas.isGlobal" .)) }}
{{- if and $admitsNamespace (include "kvatlas.hasUnknownSenders" .) (not $networks.events) }}
{{- fail "KV events come from outside the pool, so every pod of the namespace could speak for an engine; set modelServers.matchLabels to the engines' labels, or list the senders' networks in config.access.networks.events" }}
{{- end }}

{{- $stores := include "kvatlas.stores" . | fromJsonArray }}
{{- if .Values.stores }}
{{- if or (ne .Values.size "replicated") (eq $discovery "dns") .Values.pools .Values.modelServers.eventPort .Values.events.aliases .Values.events.atEpp }}
{{- fail "stores needs size=replicated and the pods' labels; leave out discovery=dns, pools, modelServers.eventPort, events.aliases and events.atEpp" }}
{{- end }}
{{- range $index, $store := $stores }}
{{- if and $nodes (gt (len .prefix) 46) }}
{{- fail (printf "%s has %d characters, too many for the labels of store pods; accepted: 46" .prefix (len .prefix)) }}
{{- end }}
{{- range $earlier := slice $stores 0 $index }}
{{- $differs := false }}
{{- range $label, $value := $store.matchLabels }}
{{- $differs = or $differs (and (hasKey $earlier.matchLabels $label) (ne (toString $value) (toString (get $earlier.matchLabels $label)))) }}
{{- end }}
{{- if or (eq $earlier.name $store.name) (not $differs) }}
{{- fail (printf "the stores %s and %s could have the same engines; give them different names, and different values of one label" $earlier.name $store.name) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The rest needs a cluster, which tools that only render the chart do not show. */}}
{{- $pool := and .Values.pool.create (or (eq .Values.frontEnd "picker") (eq $discovery "kubernetes")) }}
{{- if and $pool (not (.Capabilities.APIVersions.Has "inference.networking.k8s.io/v1/InferencePool")) (include "kvatlas.seesCluster" .) }}
{{- fail "the cluster does not know InferencePools. Install the CRDs of the Gateway API Inference Extension (docs/reference/helm-chart.md#prerequisites), or set frontEnd=gateway, which needs none" }}
{{- end }}
{{- with and .Values.stores $nodes .Values.access.enabled (dig "data" "tls.crt" "" (lookup "v1" "Secret" .Release.Namespace (include "kvatlas.access" .))) }}
{{- $domain := include "kvatlas.storeDomain" $ }}
{{- $certificate := index (b64dec . | splitList "-----") 2 | nospace | b64dec }}
{{- if not (contains $domain $certificate) }}
{{- fail (printf "stores needs the name *.%s in the certificate of the Secret %s; renew it with that name (docs/guides/deploy/secure-helm.md#renew-the-generated-certificate)" $domain (include "kvatlas.access" $)) }}
{{- end }}
{{- end }}
{{- range $stores }}
{{- $name := .prefix }}
{{- with and $nodes (lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-store" $name)) }}
{{- $running := int .spec.replicas }}
{{- $wanted := int $.Values.store.replicas }}
{{- if and (lt $wanted $running) (ne (toString $.Values.store.shrinkTo) (toString $wanted)) }}
{{- fail (printf "store.replicas is %d, but the store has %d nodes and could lose its majority. Run `kvatlas store remove` for each node above %d, then set store.shrinkTo=%d too (docs/guides/operate/store.md#change-nodes-on-kubernetes)" $wanted $running $wanted $wanted) }}
{{- end }}
{{- if and (lt $wanted $running) (eq (toString $wanted) (dig "metadata" "annotations" "kvatlas/spent-shrink-to" "" .)) }}
{{- fail (printf "store.replicas is %d, but the store has %d nodes, and store.shrinkTo=%d is left over from before it grew. Upgrade once with store.replicas=%d,store.shrinkTo=0. Then run `kvatlas store remove` for each node above %d, and set both values to %d (docs/guides/operate/store.md#change-nodes-on-kubernetes)" $wanted $running $wanted $running $wanted $wanted) }}
{{- end }}
{{- $has := (first .spec.volumeClaimTemplates).spec.resources.requests.storage | toString }}
{{- $size := toString $.Values.store.persistence.size }}
{{- if and (regexMatch "^[0-9]+Gi$" $has) (regexMatch "^[0-9]+[GT]i$" $size) (ne $has $size) }}
{{- fail (printf "store.persistence.size is %s, and Kubernetes cannot change the %s of a StatefulSet. Grow the claims data-%s-store-N, run `kubectl delete statefulset %s-store --cascade=orphan`, and upgrade again (docs/guides/operate/store.md#change-nodes-on-kubernetes)" $size $has $name $name) }}
{{- end }}
{{- end }}
{{- end }}
