# The replicated index for SGLang's sgl-router (docs/guides/integrations/sgl-router.md).
size: replicated
frontEnd: none
modelServers:
  matchLabels: {app: sglang-qwen3-32b}
  targetPorts: [30000]
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B, server: sglang, profile: engine}
sglRouter:
  model: Qwen/Qwen3-32B
  clients:
  - podSelector:
      matchLabels: {app: sgl-router}
