# High availability on three hosts, with one file for all roles
# (docs/guides/deploy/high-availability.md). Each store node has its own --node-id.
#
#   kvatlas store    --config high-availability.yaml --node-id 1
#   kvatlas ingestor --config high-availability.yaml
#   kvatlas scorer   --config high-availability.yaml
#   kvatlas gateway  --config high-availability.yaml

store:
  backend: raft
  # Where ingestors, scorers and `kvatlas store` commands find the store.
  addresses: [10.0.0.1:7400, 10.0.0.2:7400, 10.0.0.3:7400]
  # The Raft members, by node ID.
  peers: {1: 10.0.0.1:7400, 2: 10.0.0.2:7400, 3: 10.0.0.3:7400}
  # Node 1 creates the store when all nodes are up and empty. This can stay on.
  bootstrap: true
  data: /var/lib/kvatlas

# Routing settings. They apply to gateways as well as to endpoint pickers (EPP).
epp:
  # The engines. Each address of a DNS name becomes one engine.
  endpoints: [10.0.1.1:8000, 10.0.1.2:8000]
  # Every scorer's own address, never a load balancer.
  scorers: [10.0.0.1:50051, 10.0.0.2:50051]
  # The network of the KVAtlas hosts, so that draining an engine reaches all gateways.
  # Every host in this network may add, drain and remove engines.
  operator_networks: [10.0.0.0/24]

gateway:
  # The scorer on the same host has port 8090.
  admin_http: ":8091"

# The scorers download the tokenizer from Hugging Face. `source` can also be a directory.
models:
- {name: Qwen/Qwen3-32B, source: Qwen/Qwen3-32B}
