# One group of models in a cluster that is split over several stores. Install one release for each
# group (docs/reference/helm-chart.md#multiple-models):
#
#   helm install qwen deploy/chart -f model-group.yaml --set image.repository=REGISTRY/kvatlas

size: replicated

# The first pool has the release's name.
modelServers:
  matchLabels: {app: vllm-qwen3-32b}

# The same pickers serve these too.
pools:
  qwen3-8b: {port: 9012, matchLabels: {app: vllm-qwen3-8b}}
  qwen3-coder: {port: 9013, matchLabels: {app: vllm-qwen3-coder}}

models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}
- {name: Qwen/Qwen3-8B, source: Qwen/Qwen3-8B}
- {name: Qwen/Qwen3-Coder-30B-A3B-Instruct, source: Qwen/Qwen3-Coder-30B-A3B-Instruct}

# The release has three Raft nodes of its own. To keep all groups in one Redis Cluster instead, give
# each another prefix. Releases with the same prefix have the same store.
# store:
#   redis: {mode: cluster, urls: ["redis://redis:6379"], prefix: qwen}
