#!/usr/bin/env bash
# Checks what deploy/chart makes of single values, and of mistakes in them. Needs helm and openssl.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")"

# VALUES, then texts that Helm prints for them: in objects, notes or its refusal. A text after !
# must be missing.
gives() {
  local printed
  printed="$("${HELM:-helm}" install "${NAME:-q}" ../chart --dry-run=client --set access.enabled=false \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine --values "${VALUES:-/dev/null}" --set "$1" 2>&1)" || true
  expect_texts "$printed" "$@"
}

# What Helm has printed, then the arguments of `gives`.
expect_texts() {
  local printed="$1" text
  shift
  for text in "${@:2}"; do
    if [[ "$text" == !* ]]; then
      [[ "$printed" != *"${text#!}"* ]]
    else
      [[ "$printed" == *"$text"* ]]
    fi || { printf '%s\n--set %s: expected %s\n' "$printed" "$1" "$text" >&2; exit 1; }
  done
}

gives modelServers.eventPort=5557,modelServers.replayPort=5600 \
  'replay: tcp://q-engines:5600' '"replay_endpoint": "tcp://*:5600"'
gives size=replicated http://q-scorer:50051 'MEMBER_PATTERN, value: "q-store-{id}.q-store:7400"'
gives 'modelServers.matchLabels.llm-d\.ai/inferenceServing=true' '"llm-d.ai/inferenceServing":"true"'
gives provider=gke,httpRoute.requestTimeout=1h30m 'timeoutSec: 5400'
gives frontEnd=gateway,discovery=kubernetes 'kind: InferencePool'
gives pool.create=false,modelServers.eventPort=5557,modelServers.matchLabels=null 'set modelServers.matchLabels'
gives frontend=gateway,httpRoute.inferenceGatewayName=mine Error frontEnd inferenceGatewayName gatewayNamespace
gives image.repository=registry:5000/kvatlas 'image: registry:5000/kvatlas:'
gives image.repository=registry/kvatlas:1 'set image.tag'
gives frontEnd=gateway,httpRoute.create=true 'needs frontEnd=picker'
gives monitoring.enabled=true 'service=~\"q-(' '"release":"q"' '!job=' '!not_found|'
VALUES=../chart/examples/index-service.yaml gives access.enabled=true,monitoring.enabled=true 'invalid_argument|not_found|'
gives monitoring.enabled=true,size=replicated 'absent(up{namespace=\"' 'service=\"q-store\"} == 1 unless'
gives frontEnd=gateway 'epp.pool.selector={"app":"engine"}' 'resources: [pods]' tcp://q-events.
gives frontEnd=gateway,discovery=dns q-engines:8000 'automountServiceAccountToken: false'
gives 'frontEnd=gateway,config.epp.endpoints={a:1}' 'automountServiceAccountToken: false'
gives frontEnd=gateway $'resources: [pods]\n  verbs: [get, list, watch]\n'
gives modelServers.deletionCost=true $'resources: [pods]\n  verbs: [get, list, watch, patch]' \
  --set=epp.pool.deletion_cost=true
gives modelServers.deletionCost=true,discovery=dns 'deletionCost needs discovery=pods'
tls=modelServers.tls.enabled=true,modelServers.tls.serverName=engines.example,modelServers.tls.caSecret.name=engines
gives "$tls,provider=gke" 'scheme: https' 'server_name: engines.example' /etc/ssl/certs:/etc/kvatlas-engines \
  '{name: "engines", items: [{key: "ca.crt"' httpsHealthCheck
gives "$tls,frontEnd=gateway,discovery=dns" https://q-engines:8000
gives modelServers.tls.serverName=engines.example 'set modelServers.tls.enabled=true'
gives modelServers.tls=null,provider=gke httpHealthCheck '!kvatlas-engines'
gives size=replicated,router.resources.limits.memory=4Gi 'requests: 13824' 'streams: 27648'
gives size=replicated,router.resources.limits.memory=512Mi 'requests: 256'
gives size=replicated,router.replicas=0 'replicas: 0'
gives size=replicated,router.replicas=null $'spec:\n  strategy:'
gives size=replicated $'replicas: 2\n  strategy:' '!HorizontalPodAutoscaler'
gives size=replicated,scorer.autoscaling=null $'replicas: 2\n  strategy:'
scaled=size=replicated,scorer.autoscaling.enabled=true
gives "$scaled" 'kind: Deployment, name: q-scorer}' $'minReplicas: 2\n  maxReplicas: 8' 'averageUtilization: 70}' \
  $'spec:\n  strategy:' $'name: q-scorer\nspec:\n  maxUnavailable: 1'
gives "$scaled,scorer.autoscaling.maxReplicas=null,scorer.autoscaling.targetCPUUtilizationPercentage=150" \
  'maxReplicas: 8' 'averageUtilization: 150}'
gives "$scaled" $'type: ContainerResource\n    containerResource:\n      container: kvatlas' $'containers:\n      - name: kvatlas'
gives "$scaled,scorer.autoscaling.minReplicas=9" 'raise maxReplicas'
gives "$scaled,scorer.autoscaling.minReplicas=1" Error minReplicas '!kind: Deployment'
gives "$scaled,scorer.resources.requests.cpu=null" 'set scorer.resources.requests.cpu'
gives scorer.autoscaling.enabled=true 'needs size=replicated'
gives size=replicated,events.atEpp=true 'targetPort: http-router'
gives frontEnd=gateway,service.type=LoadBalancer,gateway.keysSecret.name=keys 'name: q-clients' 'type: LoadBalancer'
gives 'env[0].name=HTTPS_PROXY,env[0].value=proxy,podLabels.a=1,podAnnotations.b=false,priorityClassName=high' \
  'name: HTTPS_PROXY' 'a: "1"' 'b: "false"' 'priorityClassName: high'
gives "image.digest=sha256:$(printf '%064d' 0)" "image: kvatlas:$(../release/version.sh)@sha256:0"
gives 'networkPolicy.engines[0].ipBlock.cidr=10.0.0.0/8' 'cidr: 10.0.0.0/8'
gives size=replicated 'epp.pick_grpc=":50051"' 'port: 50051, targetPort: grpc-pick' 'name: q-pick' '{port: grpc-pick}]'
gives size=replicated,frontEnd=gateway,config.epp.pick_grpc=:7000 'grpc-pick, containerPort: 7000' '!epp.pick_grpc='
VALUES=../chart/examples/index-service.yaml gives access.enabled=true,monitoring.enabled=true dns:///q-scorer. \
  'ports: [{port: grpc-scorer}]' KVAtlasScoreErrors KVAtlasScorerOverloaded '!component: router' '!InferencePool' '!kvatlas_epp_' '!service: q-epp'
gives frontEnd=none 'name: q-scorer' '- standalone' '!grpc-ext-proc' '!InferencePool'
gives frontEnd=none,httpRoute.create=true 'httpRoute.create needs a picker or a gateway'
gives frontEnd=none,discovery=kubernetes 'set pool.create=false'
llama=pools.llama.port=9012,pools.llama.matchLabels.app=llama
gives "$llama,provider=gke" 'epp.pools={"llama":":9012"}' 'port: {number: 9012}' 'containerPort: 9012' \
  'port: 9012, targetPort: grpc-pool-9012' '{port: grpc-pool-9012}]' 'kind: InferencePool, name: "llama"'
gives "$llama,frontEnd=gateway" 'pools needs frontEnd=picker'
gives "$llama,pools.other.port=9012,pools.other.matchLabels.app=other" 'the port of another pool'
# Each group of models has a store of its own.
for group in a b; do
  NAME=$group VALUES=../chart/examples/model-group.yaml gives store.replicas=3 \
    "$group-store-3.$group-store:7400" "$group-scorer:50051" 'name: "qwen3-coder"'
done
VALUES=../chart/examples/model-group.yaml gives 'store.redis.mode=cluster,store.redis.urls={redis://r},store.redis.prefix=a' \
  'backend: redis' 'prefix: a'
sgl_router() { VALUES=../chart/examples/sgl-router.yaml gives "$@"; }
for size in small replicated; do
  sgl_router size=$size 'name: q-sgl-indexer' 'sgl_router.model="Qwen/Qwen3-32B"' 'containerPort: 50052' \
    $'[{port: grpc-sgl-router}]\n    from: [{"podSelector":{"matchLabels":{"app":"sgl-router"}}}]'
done
sgl_router sglRouter.clients=null "list the router's pods in sglRouter.clients"
sgl_router 'sglRouter.clients[0].podSelector.app=sgl-router' matchExpressions
sgl_router networkPolicy.enabled=false 'keep networkPolicy.enabled=true'
sgl_router 'models[0].profile=content' 'needs this entry in models'
divided() { VALUES=../chart/examples/several-stores.yaml gives "$@"; }
divided access.enabled=true,monitoring.enabled=true q-b-store-3.q-store.default.svc:7400 /etc/kvatlas/store-b.yaml \
  '{"app":"engine","kvatlas-store":"b"}' 'name: q-b-events' 'max by (store)' '!q-store-1' '!name: q-events'
divided 'store.redis.urls={redis://r}' 'prefix: q-a' 'prefix: q-b' '!StatefulSet'
divided size=small 'stores needs size=replicated'
divided 'stores[1].matchLabels.kvatlas-store=a' 'could have the same engines'
gives 'size=replicated,store.redis.urls={redis://r}' 'backend: redis' '!prefix:'
gives access.enabled=true metrics-token: '!kind: Job' '!peer-token'
gives access.enabled=true 'helm.sh/resource-policy: keep'
gives access.enabled=true,access.job=true 'args: [fill-secret, q-access, --seed, q-access-seed]'
gives access.enabled=true,access.job=true,access.secret=own '!q-access'
VALUES=../chart/examples/autoscaling/values.yaml gives size=replicated --set=epp.pool.deletion_cost=true \
  'timeout: 10m' 'kind: ServiceMonitor' 'metadata.name":"monitoring"'
VALUES=../chart/examples/prefill-decode/values.yaml gives size=replicated --set=gateway.hand_over=true
VALUES=../chart/examples/multi-node/values.yaml gives size=replicated leaderworkerset.sigs.k8s.io/worker-index 'resources: [pods]'
gives gateway.disaggregatedPrefill=true 'disaggregatedPrefill needs frontEnd=gateway'
gives gateway.disaggregatedPrefill=true,frontEnd=gateway,discovery=dns "needs the pods' labels"
fleet() { VALUES=../chart/examples/fleet.yaml gives "$@"; }
fleet fleet.cluster=ohio 'cluster: ohio' 'region: us' 'key_file: /etc/kvatlas-secrets/peer-paris' 'port: 443' \
  '{"items":[{"key":"key","path":"peer-frankfurt"}],"name":"peers"}' 'keys: /etc/kvatlas-secrets/keys' \
  '"path":"tls.key"' 'SSL_CERT_FILE, value: /etc/kvatlas-secrets/ca.crt' 'Clients use https://'
fleet fleet.cluster=ohio,access.enabled=true '!access.private' '!--allow=api' '!--allow=gateway'
fleet size=small 'set fleet.cluster'
fleet fleet.cluster=ohio,frontEnd=picker 'need frontEnd=gateway'
gives 'fleet.cluster=a,fleet.peers[0].name=b,fleet.peers[0].address=b' Error address url
index_fleet() { VALUES=../chart/examples/index-fleet.yaml gives "fleet.cluster=ohio,access.enabled=true,$1" "${@:2}"; }
index_fleet monitoring.enabled=true 'name: q-clients' 'sample token peers' 'ask token schedulers' '{port: 8090}]' \
  'token_file: /etc/kvatlas-peers/paris.token' 'server_name: q.kvatlas' 'q-peers, optional' KVAtlasPeerLost '!ohio.token'
index_fleet access.enabled=false 'set access.enabled=true'
index_fleet config.access.clients= 'clear neither config.access.clients'
index_fleet size=small,modelServers.matchLabels=null 'only for its peers' 'name: q-clients' '!q-engines' '!kind: Role' '!ext-proc'
peer='fleet.cluster=a,fleet.peers[0].name=b,fleet.peers[0].url=https://b'
gives "$peer,frontEnd=none" 'give it scorers'
gives "$peer,provider=istio" WARNING 'cannot send requests to peer clusters'
gives "$peer,provider=istio,frontEnd=gateway" 'Clients use' '!WARNING'
gives 'config.epp.peers[0].name=b,provider=agentgateway' WARNING 'Set frontEnd=gateway'
gives provider=envoy-gateway '1,024 concurrent requests' 'single point of failure'
gives provider=envoy-gateway,size=replicated '1,024 concurrent requests' '!single point of failure'
gives provider=envoy-gateway,httpRoute.create=true 'kind: BackendTrafficPolicy' 'mergeType: StrategicMerge'
gives provider=ack,httpRoute.create=true 'kind: BackendTrafficPolicy' '!mergeType'
gives provider=nginx "takes only the engine's address" "ignores the picker's refusals"
gives pool.annotations.export=true 'annotations: {"export":"true"}'
gives fleet=null,gateway=null 'failureMode: FailClose'
gives fleet.region=eu 'failureMode: FailClose'
gives config.epp.region=eu,pool.failureMode=FailOpen 'failureMode: FailOpen' 'can leave its regions'
gives fleet.region=eu,pool.create=false 'Give the InferencePool failureMode: FailClose'
NAME=no gives size=small 'instance: "no"' 'name: "no"'
NAME=7b gives size=small 'accepted: a letter'
NAME=qwen2.5 gives size=small 'accepted: a letter'
NAME="$(printf 'a%046d' 0)" gives size=replicated 'accepted: 46'

# Service accounts are listed outside the Secret.
account=access.enabled=true,access.serviceAccounts.team/app=ask
gives "$account" $'of access.serviceAccounts.\n    ask service-account team/app' '!# From access.serviceAccounts:' \
  'path: clients.d/service-accounts.clients' 'name: q-access-fleet, optional: true' '!helm.sh/hook'
gives "$account,access.job=true" '!# From access.serviceAccounts:'
gives "$account,access.secret=own" 'secret: {name: own}' '!clients.d'

# TEMPLATE, then as `gives`, for one template of a replicated release.
template_gives() {
  local printed
  printed="$("${HELM:-helm}" template q ../chart --show-only "templates/$1.yaml" \
    ${KUBERNETES:+--kube-version "$KUBERNETES" --api-versions apps/v1/Deployment} --values "${VALUES:-/dev/null}" \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine,size=replicated,access.secret=own --set "$2")"
  expect_texts "$printed" "${@:2}"
}

# Pods behind a headless Service serve until clients know their successor.
waits='command: [kvatlas, sleep, "95"]'
template_gives scorer frontEnd=none "$waits" 'terminationGracePeriodSeconds: 140'
template_gives router frontEnd=picker "$waits" 'terminationGracePeriodSeconds: 225'
template_gives router size=small,frontEnd=none "$waits"
template_gives router frontEnd=gateway,router.preStopSeconds=null "$waits" 'terminationGracePeriodSeconds: 745'
template_gives router frontEnd=gateway,router.preStopSeconds=40 'sleep, "40"]' 'terminationGracePeriodSeconds: 690'
template_gives router size=small,frontEnd=none,router.preStopSeconds=0 '!preStop' 'terminationGracePeriodSeconds: 130'
template_gives scorer router.preStopSeconds=0 "$waits"
gives router.preStopSeconds=-1 Error preStopSeconds '!kind: Deployment'
gives frontEnd=none 'each rollout of this release loses'
for safe in size=replicated router.preStopSeconds=0 modelServers.replayPort=5600 modelServers.eventPort=5557; do
  gives "frontEnd=none,$safe" 'Schedulers call Score' '!each rollout'
done
template_gives router size=small,frontEnd=none,small.persistence.enabled=true '!preStop'
template_gives ingestor frontEnd=none '!preStop' 'unhealthyPodEvictionPolicy: AlwaysAllow'
template_gives store frontEnd=none '!AlwaysAllow' $'- apiVersion: v1\n    kind: PersistentVolumeClaim'

# No mesh injects a sidecar into a hook, even if it does into all other pods.
meshed='podLabels.sidecar\.istio\.io/inject=true,podAnnotations.linkerd\.io/inject=enabled'
template_gives access "$meshed,access.secret=,access.job=true" '"sidecar.istio.io/inject":"false"' 'linkerd.io/inject: disabled'

# Each role spreads, and has its own placement.
template_gives access 'access.secret=,access.job=true,scorer.tolerations[0].key=index' 'key: index'
zones='topologyKey: topology.kubernetes.io/zone'
for role in router ingestor scorer store; do
  template_gives $role "nodeSelector.pool=all,$role.nodeSelector.own=pool,podLabels.a=all,podLabels.b=all,$role.podLabels.b=own" \
    "$zones" 'topologyKey: kubernetes.io/hostname' 'own: pool' '!pool: all' 'a: all' 'b: own' '!matchLabelKeys'
done
racks='affinity.podAntiAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].podAffinityTerm.topologyKey=rack'
template_gives ingestor "$racks,store.priorityClassName=high" "$zones" 'topologyKey: rack' '!component: store' '!high'
template_gives store 'store.topologySpreadConstraints[0].topologyKey=rack' 'topologyKey: rack' labelSelector "!$zones" '!hostname'
KUBERNETES=1.31.0 template_gives scorer frontEnd=none pod-template-hash
KUBERNETES=1.28.0 template_gives scorer frontEnd=none '!matchLabelKeys'

# No port with TLS is left to a name that means plaintext.
for size in small replicated; do
  gives "size=$size,access.enabled=true" 'grpc-scorer, appProtocol: tls}' 'targetPort: events, appProtocol: tcp}' \
    '!targetPort: '{http,grpc-scorer,grpc-pick,grpc-store,events}'}'
done
gives size=replicated '!appProtocol: tls'
gives size=replicated,config.store.tls.certificate=/own 'grpc-store, appProtocol: tls}' 'targetPort: grpc-scorer}'

# The release's pods reach each other at every port, whoever else is admitted.
template_gives network-policy networkPolicy.operators=null \
  $'# each other\n    - podSelector:\n        matchLabels: {app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: "q"}\n  - ports:' \
  'policyTypes: [Ingress]' '!grpc-store' '!port: http'

# Argo CD names the cluster's kinds, and gets the Job by default. Plain `helm template` gets the credentials.
KUBERNETES=1.31.0 template_gives access access.secret= 'kind: Job'
KUBERNETES=1.31.0 template_gives access access.secret=,access.job=false tls.key: '!kind: Job'
VALUES=<(echo 'access: {job: "false"}') KUBERNETES=1.31.0 template_gives access access.secret= '!kind: Job'
template_gives access access.secret= tls.key: '!kind: Job'

# The objects that Argo CD compares: all but its hooks.
compared() {
  "${HELM:-helm}" template q ../chart --api-versions apps/v1/Deployment \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine |
    awk '/^---$/ { is_hook = 0 } /argoproj.io\/hook/ { is_hook = 1 } !is_hook'
}
diff <(compared) <(compared) || { echo "two renderings of the same values differ" >&2; exit 1; }

# Each workload's template, with the checksum of its settings.
checksums() {
  "${HELM:-helm}" template q ../chart --set access.enabled=false,size=replicated,frontEnd=gateway \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine "$@" |
    awk -F '[/.]' '/^# Source:/ { role = $(NF - 1) } /checksum\/config/ { print role, $0 }' | sort
}
unchanged="$(checksums)"

# VALUES, then the roles that they restart.
restarts() {
  local roles
  roles="$(checksums --set "$1" | comm -13 <(echo "$unchanged") - | cut -d ' ' -f 1 | xargs)"
  [[ "$roles" == "${*:2}" ]] || { echo "--set $1 restarts '$roles', expected '${*:2}'" >&2; exit 1; }
}

restarts config.epp.flow_control.enabled=true,config.epp.flow_control.tenant_requests=4
restarts 'models[0].name=m,config.epp.rewrites.chat.m=1,store.replicas=5'
restarts config.epp.flow_control.by_cache=true router
restarts scorer.autoscaling.enabled=true
restarts config.scorer.in_flight=9 scorer
restarts config.ingest.forget_after=1m,config.store.history=1MiB ingestor store
restarts config.telemetry.log_level=debug ingestor router scorer store

# NAMESPACE and VALUES. Prints the kinds of the objects that name no namespace.
kinds_without_namespace() {
  "${HELM:-helm}" template q ../chart --namespace "$1" \
    --set image.repository=kvatlas,modelServers.matchLabels.app=engine,monitoring.enabled=true --set "$2" |
    awk '/^kind:/ { kind = $2; objects[kind]++ } /^  namespace: "/ { objects[kind]-- }
      END { for (kind in objects) if (objects[kind]) print kind }' | sort | xargs
}

every_object=size=replicated,access.job=true,access.serviceAccounts.a/b=ask,scorer.autoscaling.enabled=true
for values in httpRoute.create=true,provider={gke,istio,envoy-gateway} size=small,small.persistence.enabled=true,scorer.autoscaling.enabled=false; do
  expect_texts "[$(kinds_without_namespace llm "$every_object,$values")]" "$values" '[ClusterRoleBinding]'
done
expect_texts "$(kinds_without_namespace default access.enabled=false)" access.enabled=false Deployment

# The names that the generated certificate has for the scorers.
certificate="$("${HELM:-helm}" template q ../chart --namespace llm --show-only templates/access.yaml \
  --set image.repository=kvatlas,modelServers.matchLabels.app=engine | sed -n 's/^  tls.crt: "\(.*\)"$/\1/p')"
expect_texts "$(printf '%b' "$certificate" | openssl x509 -noout -ext subjectAltName)" access.enabled=true \
  DNS:q-scorer, DNS:q-scorer.llm.svc, DNS:q-scorer.llm.svc.cluster.local,

# The notes name what nothing guards.
gives networkPolicy.enabled=false 'can read and change the index' 'can test whether a prompt is cached'
gives networkPolicy.enabled=false,frontEnd=gateway,access.enabled=true,access.secret=own '!WARNING'
gives pool.failureMode=FailOpen "a client's header can name any address"
