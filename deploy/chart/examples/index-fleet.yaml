# The index service in three clusters (docs/guides/integrations/global-scheduler.md).
# Install it in each with --set fleet.cluster=NAME.
size: replicated
frontEnd: none
modelServers:
  matchLabels: {app: vllm-qwen3-32b}
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}
service:
  type: LoadBalancer
fleet:
  peers:
  - {name: paris, scorers: ["https://paris.example.com:50051"]}
  - {name: frankfurt, scorers: ["https://frankfurt.example.com:50051"]}
  - {name: ohio, scorers: ["https://ohio.example.com:50051"]}
