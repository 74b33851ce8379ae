# The replicated index without a router (docs/get-started/index-quickstart.md).
size: replicated
frontEnd: none
modelServers:
  matchLabels: {app: vllm-qwen3-32b}
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}
access:
  # NAMESPACE/NAME of your scheduler's service account.
  serviceAccounts: {default/scheduler: ask}
