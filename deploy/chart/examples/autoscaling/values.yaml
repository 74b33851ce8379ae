# Gateways before engines that an autoscaler adds and removes (docs/guides/deploy/autoscaling.md):
#
#   helm install qwen deploy/chart -f values.yaml --set image.repository=REGISTRY/kvatlas
#   kubectl apply -f engine.yaml -f keda.yaml       # or hpa.yaml

size: replicated
frontEnd: gateway

modelServers:
  matchLabels: {app: vllm-qwen3-32b}
  deletionCost: true
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}

config:
  epp:
    # A request for a model without engines waits until the first one has started.
    flow_control: {enabled: true, timeout: 10m}

# The autoscaler reads the signal from Prometheus, which runs in the namespace `monitoring` here.
monitoring: {enabled: true}
networkPolicy:
  operators:
  - podSelector: {}
  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
