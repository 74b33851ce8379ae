# docs/install.md says how to begin.

image:
  repository: ""              # required: build and push deploy/image
  tag: ""                     # the chart's appVersion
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
  # The port of the engines' replay_endpoint, which all of them must then serve.
  replayPort: null
  # The port of engines that listen for subscribers (tcp://*:5557), as llm-d's do. Others publish
  # to a Service of this chart.
  eventPort: null

# Where engines are found.
# kubernetes: the pods of the InferencePool, as the API server has them, and the pool's models
# and objectives (docs/picker.md#manifests).
# dns: the ready pods with the labels above, by a headless Service. Needs no rights.
# Empty: kubernetes for a picker, dns for a gateway.
discovery: ""

# Tokenizers, as `models` in docs/configuration.md:
# [{name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}]
models: []

# A Secret with a token for the Hugging Face hub.
hub:
  tokenSecret: {name: "", key: token}

pool:
  create: true
  name: ""                    # the release's name
  failureMode: FailOpen       # without a picker the gateway chooses by itself

httpRoute:
  create: false
  gateway: inference-gateway
  gatewayNamespace: ""
  requestTimeout: 3600s       # gateways cut long answers at theirs, Envoy Gateway after 15s

# Other names that engines have in their flags for the address that they publish to:
# [{name: epp-default-qwen, namespace: envoy-gateway-system}]
events:
  aliases: []

# Any key of docs/configuration.md, for all processes.
config: {}

# Sizes. Bounds of the processes are derived from the memory limits (Mi or Gi).
small:
  resources:
    requests: {cpu: "1", memory: 4Gi}
    limits: {memory: 4Gi}
  # Keeps the index when the pod is replaced.
  persistence: {enabled: false, size: 20Gi, storageClass: null}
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
scorer:
  replicas: 2
  resources:
    requests: {cpu: "1", memory: 8Gi}
    limits: {memory: 8Gi}
store:
  # Added nodes join by themselves. Fewer need `shrinkTo` (docs/install.md#store-nodes).
  replicas: 3
  # Set it to a lower `replicas` once the nodes above that number are removed from the store.
  shrinkTo: null
  resources:
    requests: {cpu: "1", memory: 8Gi}
    limits: {memory: 8Gi}
  persistence: {size: 20Gi, storageClass: null}
  # `store.redis` of docs/configuration.md, such as {urls: ["redis://redis:6379"]}: no nodes
  # are started then.
  redis: {}

# TLS between all processes, for metrics and for commands, and only for known clients.
access:
  enabled: true
  # Helm makes the certificate and tokens, and keeps them in the Secret RELEASE-access. Where it
  # cannot look at the cluster, as in Argo CD, name a Secret of the same form
  # (docs/install.md#who-may-connect).
  secret: ""

networkPolicy:
  enabled: true
  # Who may reach the picker, or the gateway: pods of the cluster. Empty: everybody. With the
  # provider gke the picker is open to everybody, because the load balancer is no pod.
  clients:
  - namespaceSelector: {}
  # Who may reach metrics, questions and commands.
  operators:
  - podSelector: {}

# Needs the Prometheus operator. The dashboard is a ConfigMap for Grafana's sidecar.
monitoring:
  enabled: false
  labels: {}
  interval: 15s

podSecurityContext: {fsGroup: 65532}      # null on OpenShift
nodeSelector: {}
tolerations: []
# Added to every pod, such as a folder with models.
volumes: []
volumeMounts: []
