# A scorer over two clusters, each with a store of its own. Their endpoints are
# listed under the names given here.
#
#   kvatlas scorer --config two-clusters.yaml
scorer:
  stores:
    - cluster: east
      backend: raft
      addresses: [east-1:7400, east-2:7400, east-3:7400]
    - cluster: west
      backend: redis
      redis: {urls: ["redis://west-redis:6379"]}
