# docs/install.md says how to begin.

image:
  repository: ""              # required: build and push deploy/image
  tag: ""                     # the chart's appVersion
  digest: ""                  # sha256:..., which then decides
  pullPolicy: IfNotPresent
imagePullSecrets: []

# small: one process with everything inside.
# replicated: every role on its own; any process may be lost.
size: small

# picker: a gateway of the Gateway API asks where each request goes.
# gateway: clients ask KVAtlas itself, on port 80 of its Service.
frontEnd: picker

# What the gateway needs beside the pool:
# none, envoy-gateway, istio, gke, agentgateway, ack.
provider: none

# The engines' pods.
modelServers:
  matchLabels: {}             # required, such as {app: vllm-qwen3-32b}
  targetPorts: [8000]
  # Annotate them, so that a scale-down removes the pod whose conversations lose least. This lets
  # KVAtlas patch the namespace's pods (docs/autoscaling.md#which-pod-goes).
  deletionCost: false
  # These two are for engines that cannot be asked where they publish: vLLM before 0.31.
  # The port of their replay_endpoint, which all of them must then serve.
  replayPort: null
  # The port at which they listen for subscribers (tcp://*:5557), as llm-d's do. Others publish
  # to the Service RELEASE-events.
  eventPort: null

# Where engines are found.
# pods: the ready pods with the labels above, as the API server has them. Needs no CRD.
# kubernetes: the pods of the InferencePool, and the pool's models and objectives
# (docs/picker.md#manifests).
# dns: the same pods by a headless Service. Needs no rights, but learns of changes up to 35 s late.
# Empty: kubernetes for a picker, pods for a gateway.
discovery: ""

# NodePort or LoadBalancer add the Service RELEASE-clients, which has only the clients' ports.
service:
  type: ClusterIP
  annotations: {}

# For the front end `gateway`.
gateway:
  # Send prompts to the pods with the label llm-d.ai/role: prefill. With false, that is left to
  # llm-d's sidecar in the decode pods (docs/install.md#prefill-and-decode-pools).
  disaggregatedPrefill: false
  # These Secrets are read again when they change.
  tlsSecret: ""               # of the type kubernetes.io/tls; the clients' port is then 443
  keysSecret: {name: "", key: keys}       # of clients and peers (docs/gateway.md#keys)

# Other clusters (docs/large-fleets.md#peers); examples/fleet.yaml has three.
fleet:
  cluster: ""                 # this one's name
  region: ""                  # that of its entry in `peers`
  # All clusters can have the same list:
  # [{name: ohio, url: "https://ohio.example.com", region: us, keySecret: {name: peers, key: ohio}}]
  peers: []
  caSecret: {name: "", key: ca.crt}       # an authority of peers, beside the public ones

# Tokenizers, as `models` in docs/configuration.md:
# [{name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}]
models: []

# A Secret with a token for the Hugging Face hub.
hub:
  tokenSecret: {name: "", key: token}

pool:
  create: true
  name: ""                    # the release's name
  # FailOpen: without a picker the gateway chooses by itself, and knows no regions.
  # Empty: that, or FailClose where this cluster has a region or peers.
  failureMode: ""

# Further InferencePools that the same pickers serve, each at a port of its own (9010 to 9999):
# {llama: {port: 9012, matchLabels: {app: vllm-llama}, targetPorts: [8000]}}
# `pool.create`, `pool.failureMode` and the default of `targetPorts` hold for them too.
pools: {}

httpRoute:
  create: false
  gateway: inference-gateway
  gatewayNamespace: ""
  requestTimeout: 3600s       # gateways cut long answers at theirs, Envoy Gateway after 15s

events:
  # Other names that engines have in their flags for the address that they publish to:
  # [{name: epp-default-qwen, namespace: envoy-gateway-system}]
  aliases: []
  # Whether RELEASE-epp:5557 takes events in the replicated size too. null: if it did before.
  atEpp: null

# Any key of docs/configuration.md, for all processes.
config: {}

# Sizes. Bounds of the processes are derived from the memory limits (Mi or Gi).
small:
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  # Without a volume a new pod copies the index from the old one, and an upgrade has no gap.
  # A volume also outlasts a lost pod, but each restart leaves a gap of some seconds.
  persistence: {enabled: false, size: 20Gi, storageClass: null}
# `replicas: null` leaves the number of routers, ingestors or scorers to an autoscaler.
router:                       # pickers or gateways
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}
ingestor:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 2Gi}
    limits: {memory: 2Gi}
# The requests of scorers and nodes fit 1,000 engines. Their limits leave room for a second index,
# which a process holds while it loads a snapshot in the place of its own.
scorer:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 8Gi}
store:
  # Added nodes join by themselves. Fewer need `shrinkTo` (docs/install.md#store-nodes).
  replicas: 3
  # Set it to a lower `replicas` once the nodes above that number are removed from the store.
  # Set it to 0 when the store grows again, because a value from before confirms no shrinking.
  shrinkTo: null
  resources:
    requests: {cpu: "1", memory: 3Gi}
    limits: {memory: 8Gi}
  persistence: {size: 20Gi, storageClass: null}
  # `store.redis` of docs/configuration.md, such as {urls: ["redis://redis:6379"]}: no nodes
  # are started then.
  redis: {}

# TLS between all processes, for metrics and for commands, and only for known clients.
access:
  # With false, a drain reaches all pickers only if config.epp.operator_networks has the pods' network.
  enabled: true
  # Helm makes the certificate and tokens, and keeps them in the Secret RELEASE-access. Where it
  # cannot look at the cluster, as in Argo CD, name a Secret of the same form
  # (docs/install.md#who-may-connect).
  secret: ""
  # Service accounts as clients, with their rights: {monitoring/grafana: ask}. With `secret`, list
  # them there too.
  serviceAccounts: {}

networkPolicy:
  enabled: true
  # Who may reach the picker, or the gateway: pods of the cluster. Empty: everybody. With the
  # provider gke the picker is open to everybody, because the load balancer is no pod.
  # With another `service.type` this default admits everybody too.
  clients:
  - namespaceSelector: {}
  # Who may publish events, beside the engines' pods. Engines with hostNetwork need an ipBlock.
  engines: []
  # Who may reach metrics, questions and commands.
  operators:
  - podSelector: {}

# Needs the Prometheus operator. The dashboard is a ConfigMap for Grafana's sidecar.
monitoring:
  enabled: false
  labels: {}
  interval: 15s

# For every pod, as in Kubernetes.
podSecurityContext: {fsGroup: 65532}      # null on OpenShift
podLabels: {}
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
env: []                       # such as [{name: HTTPS_PROXY, value: "http://proxy:3128"}]
envFrom: []
volumes: []                   # such as a folder with models
volumeMounts: []
