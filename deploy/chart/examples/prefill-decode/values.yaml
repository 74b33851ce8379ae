# Gateways before a pool of prefill engines and a pool of decode engines
# (docs/guides/engines/disaggregated-prefill.md):
#
#   helm install qwen deploy/chart -f values.yaml --set image.repository=REGISTRY/kvatlas
#   kubectl apply -f engines.yaml

size: replicated
frontEnd: gateway
gateway:
  disaggregatedPrefill: true

modelServers:
  # The pods of both pools have this label.
  matchLabels: {app: vllm-qwen3-32b}
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}
