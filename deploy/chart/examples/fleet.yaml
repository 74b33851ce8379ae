# The same values in each of three clusters (docs/guides/deploy/multi-cluster.md):
#
#   kubectl create secret tls gateway-tls --cert paris.crt --key paris.key
#   kubectl create secret generic gateway-keys --from-file keys     # with a line `KEY peer=NAME` for each peer
#   kubectl create secret generic peers --from-file key --from-file ca.crt
#   helm install qwen deploy/chart -f fleet.yaml --set fleet.cluster=paris,image.repository=REGISTRY/kvatlas

size: replicated
frontEnd: gateway
service: {type: LoadBalancer}

modelServers:
  matchLabels: {app: vllm-qwen3-32b}
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}

gateway:
  tlsSecret: gateway-tls
  keysSecret: {name: gateway-keys}

fleet:
  caSecret: {name: peers}
  peers:
  - {name: paris, url: "https://paris.example.com", region: eu, keySecret: {name: peers}}
  - {name: frankfurt, url: "https://frankfurt.example.com", region: eu, keySecret: {name: peers}}
  - {name: ohio, url: "https://ohio.example.com", region: us, keySecret: {name: peers}}
