# A scorer over two stores in one network (docs/guides/deploy/several-stores.md). Their endpoints are
# listed under the names given here.
#
#   kvatlas scorer --config two-clusters.yaml
#
# Each store's ingestors must have its name, and must report to this scorer:
#
#   cluster: east
#   epp: {scorers: [scorer:50051], endpoints: [east-engines:8000]}
#   store: {backend: raft, addresses: [east-1:7400, east-2:7400, east-3:7400]}
#
# Raft nodes admit this scorer by the same epp.scorers, and their ingestors by access.networks.api.
access:
  networks:
    # The hosts that call this scorer. A name stands for all its addresses.
    api: [east-ingestors, west-ingestors, scheduler]
scorer:
  stores:
    - cluster: east
      backend: raft
      addresses: [east-1:7400, east-2:7400, east-3:7400]
    - cluster: west
      backend: redis
      redis: {urls: ["redis://west-redis:6379"]}
