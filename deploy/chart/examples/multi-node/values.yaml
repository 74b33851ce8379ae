# A gateway before engines that span several nodes (docs/guides/engines/multi-node.md):
#
#   kubectl apply -f weights.yaml -f vllm.yaml    # or sglang.yaml
#   helm install deepseek deploy/chart -f values.yaml --set image.repository=REGISTRY/kvatlas

frontEnd: gateway

modelServers:
  # Only the leaders serve requests. KVAtlas finds their workers by itself.
  matchLabels:
    leaderworkerset.sigs.k8s.io/name: deepseek
    leaderworkerset.sigs.k8s.io/worker-index: "0"
models:
- {name: deepseek-ai/DeepSeek-V3, source: deepseek-ai/DeepSeek-V3}
