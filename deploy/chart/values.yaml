# docs/get-started/kubernetes.md says how to begin.

image:
  repository: ""              # required: build and push deploy/image
  tag: ""                     # default: the chart's appVersion
  digest: ""                  # sha256:..., which overrides the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# small: all roles run in one process.
# replicated: each role has its own pods, for high availability.
size: small

# picker: KVAtlas is the endpoint picker (EPP) of your Gateway API gateway.
# gateway: clients send requests directly to KVAtlas, on port 80 of its Service.
# none: only the index, whose Score API your scheduler calls (docs/get-started/index-quickstart.md).
frontEnd: picker

# Your gateway's implementation, for which the chart adds the resources that it needs:
# none, envoy-gateway, istio, gke, agentgateway, nginx, ack.
# docs/reference/helm-chart.md#gateway-providers has the limits of each.
# NGINX Gateway Fabric ignores the picker's refusals, so load shedding needs frontEnd: gateway there.
provider: none

# The engines' pods.
modelServers:
  matchLabels: {}             # required, such as {app: vllm-qwen3-32b}
  targetPorts: [8000]
  # For engines that serve HTTPS (docs/guides/engines/tls.md).
  tls:
    enabled: false
    # A name in every engine's certificate. Default: the pod's IP address, or RELEASE-engines with `discovery: dns`.
    serverName: ""
    caSecret: {name: "", key: ca.crt}     # the engines' CA, in addition to public CAs
  # Annotate the pods, so that a scale-down removes the one with the least valuable cache. This lets
  # KVAtlas patch the namespace's pods (docs/guides/deploy/autoscaling.md#pod-deletion-cost).
  deletionCost: false
  # replayPort and eventPort are for vLLM before 0.31, which does not report its KV event sockets.
  # The port of the engines' replay_endpoint. If set, every engine must serve it.
  replayPort: null
  # The port on which the engines listen for subscribers (tcp://*:5557), as in llm-d. If unset,
  # they publish to the Service RELEASE-events.
  eventPort: null

# How engines are discovered.
# pods: the ready pods with the labels above, from the Kubernetes API. Needs no CRD.
# kubernetes: the pods of the InferencePool, and the pool's models and objectives
# (docs/reference/api/endpoint-picker.md#manifests).
# dns: the same pods through a headless Service. Needs no RBAC, but sees changes up to 35 s late.
# Empty: kubernetes for a picker, otherwise pods.
discovery: ""

# NodePort or LoadBalancer add the Service RELEASE-clients, which has only the clients' ports.
# With `frontEnd: none` these are the scorers' ports 50051 and 8090, which need `access.enabled`.
# A picker, or a gateway's LoadBalancer without API keys, needs `networkPolicy.clients`.
service:
  type: ClusterIP
  annotations: {}

# Only for `frontEnd: gateway`.
gateway:
  # Send prompts to the pods with the label llm-d.ai/role: prefill. With false, that is left to
  # llm-d's sidecar in the decode pods (docs/guides/engines/disaggregated-prefill.md).
  disaggregatedPrefill: false
  # These Secrets are reloaded when they change.
  tlsSecret: ""               # of the type kubernetes.io/tls; the clients' port is then 443
  keysSecret: {name: "", key: keys}       # API keys of clients and peer clusters (docs/reference/api/gateway.md#api-keys)

# The Service RELEASE-sgl-indexer, for sgl-router's --kv-indexer-endpoint
# (docs/guides/integrations/sgl-router.md). Its port has only that call, without TLS or tokens.
sglRouter:
  model: ""                   # one of `models`; empty: no such port
  clients: []                 # required: who may reach the port, as in a NetworkPolicy's `from`

# Multi-cluster routing (docs/guides/deploy/multi-cluster.md); examples/fleet.yaml has three clusters.
fleet:
  cluster: ""                 # this cluster's name
  region: ""                  # default: the region of this cluster's entry in `peers`
  # All clusters can have the same list:
  # [{name: ohio, url: "https://ohio.example.com", region: us, keySecret: {name: peers, key: ohio}}]
  # Index services name each other's scorers (docs/guides/integrations/global-scheduler.md):
  # [{name: ohio, scorers: ["https://ohio.example.com:50051"]}]
  # The Secret RELEASE-peers then has ohio.crt and ohio.token. `serverName` is the name in the
  # peer's certificate, by default RELEASE.kvatlas.
  peers: []
  caSecret: {name: "", key: ca.crt}       # the CA of the peers' gateways, in addition to public CAs

# Tokenizers, as `models` in docs/reference/configuration.md:
# [{name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}]
models: []

# A Secret with a token for the Hugging Face hub.
hub:
  tokenSecret: {name: "", key: token}

pool:
  create: true
  name: ""                    # default: the release's name
  # FailOpen: while no picker responds, the gateway chooses an engine itself and ignores regions. Use it
  # only if the gateway removes the control headers of clients (docs/guides/deploy/envoy.md#on-kubernetes).
  # Empty: FailClose, or FailOpen where the chart's HTTPRoute removes them and there is no region or peer.
  # Envoy AI Gateway ignores this value, and always fails closed.
  failureMode: ""
  annotations: {}             # such as {inference.networking.x-k8s.io/export: ClusterSet}

# Further InferencePools that the same pickers serve, each at a port of its own (9010 to 9999):
# {llama: {port: 9012, matchLabels: {app: vllm-llama}, targetPorts: [8000]}}
# `pool.create`, `pool.failureMode`, `pool.annotations` and the default of `targetPorts` apply to them too.
pools: {}

httpRoute:
  create: false
  gateway: inference-gateway
  gatewayNamespace: ""
  requestTimeout: 3600s       # default timeouts cut off long responses (Envoy Gateway: 15s)

events:
  # Additional Service names for KV events, for engines that already publish to another name:
  # [{name: epp-default-qwen, namespace: envoy-gateway-system}]
  aliases: []
  # Whether RELEASE-epp:5557 also accepts KV events with `size: replicated`.
  # null keeps the behavior of the installed release.
  atEpp: null

# Any key of docs/reference/configuration.md, for all processes. A list in `access.networks` replaces
# the chart's own (docs/guides/deploy/secure-helm.md#who-may-call).
config: {}

# Resources. Each process derives its memory budgets from the memory limits (Mi or Gi).
small:
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  # Without a volume a new pod copies the index from the old one, and an upgrade has no downtime.
  # A volume keeps the index if the pod is lost, but each restart causes seconds of downtime.
  persistence: {enabled: false, size: 20Gi, storageClass: null}
# `replicas: null` leaves the number of routers, ingestors or scorers to an autoscaler.
# Helm 4.2 ignores a null in a parent chart's values.yaml (docs/reference/helm-chart.md#as-a-subchart).
router:                       # pickers or gateways
  replicas: 2
  # How long a terminating pod keeps serving gRPC clients of the headless Services. It also applies to a
  # small release with `frontEnd: none` (docs/reference/helm-chart.md#evictions-and-rollouts).
  preStopSeconds: 95
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}
ingestor:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}
# The memory limits of scorers and store nodes fit 1,000 engines (docs/reference/sizing.md), with a
# second copy of the index, which a process holds while it loads a snapshot.
scorer:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 8Gi}
  # A HorizontalPodAutoscaler, which replaces `replicas` (docs/reference/helm-chart.md#scorer-autoscaling).
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 8
    targetCPUUtilizationPercentage: 70
store:
  # Added nodes join automatically. Scaling down needs `shrinkTo` (docs/guides/operate/store.md#change-nodes-on-kubernetes).
  replicas: 3
  # To confirm a scale-down, remove the surplus nodes from the store and set this to the new `replicas`.
  # Reset it to 0 when you scale up again, because a leftover value cannot confirm the next scale-down.
  shrinkTo: null
  # The limit on blocks follows from the memory limit. While the store has no majority, a new limit
  # needs a further command (docs/guides/operate/store.md#add-memory).
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 8Gi}
  persistence: {size: 20Gi, storageClass: null}
  # `store.redis` of docs/reference/configuration.md, such as {urls: ["redis://redis:6379"], prefix: qwen}:
  # no nodes are started then. Give each release its own prefix. The limit on blocks follows from maxmemory.
  redis: {}

# Divides the engines among several stores, each with the nodes and ingestors above
# (docs/guides/deploy/several-stores.md). The labels add to modelServers.matchLabels:
# [{name: a, matchLabels: {kvatlas-store: a}}, {name: b, matchLabels: {kvatlas-store: b}}]
stores: []

# TLS and authentication between all processes, and for metrics and commands.
access:
  # With false, only the NetworkPolicy guards the APIs, and a drain reaches all pickers only if
  # config.epp.operator_networks has the pods' network.
  enabled: true
  # The chart generates the certificate and tokens once, and keeps them in the Secret RELEASE-access.
  # To use your own, name a Secret of the same form (docs/guides/deploy/secure-helm.md).
  secret: ""
  # Where the chart cannot see that Secret, a Job can fill it once. null uses the Job under Argo CD.
  # Set true with `helm template` (docs/reference/helm-chart.md#argo-cd-and-helm-template).
  job: null
  # Service accounts as clients, with their permissions: {monitoring/grafana: ask}. With `secret`, list
  # them there too.
  serviceAccounts: {}

networkPolicy:
  enabled: true
  # Who may reach the picker, the gateway, or with `frontEnd: none` the gRPC port of Score: pods of
  # the cluster. Empty: everybody.
  # With the provider gke the picker is open to everybody, because the load balancer is not a pod.
  # With another `service.type` this default admits everybody too.
  # The chart refuses the default where these callers would use or get a key of the release.
  clients:
  - namespaceSelector: {}
  # Who may publish KV events, in addition to the engines' pods. Engines with hostNetwork or behind NAT
  # need an ipBlock. These senders may speak for any engine. With a selector here, so may the engines.
  engines: []
  # Who may reach the dashboard, metrics, commands, and the Score and Pick APIs.
  operators:
  - podSelector: {}

# Needs the Prometheus operator. The Grafana dashboard is a ConfigMap for Grafana's sidecar.
monitoring:
  enabled: false
  labels: {}
  interval: 15s

# For every pod, as in Kubernetes.
# On OpenShift set podSecurityContext to null. Helm 4.2 ignores a null in a parent chart's values.yaml
# (docs/reference/helm-chart.md#as-a-subchart).
podSecurityContext: {fsGroup: 65532}
env: []                       # such as [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
envFrom: []
volumes: []                   # such as a directory with models
volumeMounts: []

# For every pod too. `router`, `ingestor`, `scorer` and `store` also take these values, for their own
# pods (docs/reference/helm-chart.md#pod-placement).
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
topologySpreadConstraints: []             # empty: a role's pods prefer different zones and hosts
