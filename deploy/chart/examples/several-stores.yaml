# One model whose engines are divided between two stores (docs/guides/deploy/several-stores.md):
#
#   helm install qwen deploy/chart -f several-stores.yaml --set image.repository=REGISTRY/kvatlas

size: replicated
frontEnd: gateway

# Gateways and scorers know all these engines.
modelServers:
  matchLabels: {app: vllm-qwen3-32b}
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}

# Each engine's pod also has one of these labels. Add further stores at the end: the first has the drains.
stores:
- {name: a, matchLabels: {kvatlas-store: a}}
- {name: b, matchLabels: {kvatlas-store: b}}

# Each scorer holds the index of all stores.
scorer:
  resources:
    requests: {cpu: "2", memory: 6Gi}
    limits: {memory: 16Gi}

# With this, the stores are the prefixes qwen-a and qwen-b in Redis, and no Raft nodes are started.
# store:
#   redis: {mode: cluster, urls: ["redis://redis:6379"], prefix: qwen}
