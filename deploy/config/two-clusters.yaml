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
scorer:
  stores:
    - cluster: east
      backend: raft
      addresses: [east-1:7400, east-2:7400, east-3:7400]
    - cluster: west
      backend: redis
      redis: {urls: ["redis://west-redis:6379"]}
