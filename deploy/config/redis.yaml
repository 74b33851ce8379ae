# Ingestors and scorers on Redis or Valkey:
#
#   kvatlas ingestor --config redis.yaml
#   kvatlas scorer   --config redis.yaml
#
# The server needs `maxmemory-policy noeviction` and an append-only file; see
# docs/guides/deploy/redis.md.
cluster: default
access:
  networks:
    # The hosts that call the scorers.
    api: [scheduler]
    # The hosts that publish KV events. A name stands for all its addresses.
    events: [engines]
store:
  backend: redis
  redis:
    urls: ["redis://redis:6379"]
    # Deployments that share a Redis need different prefixes. A new prefix starts an empty store.
    prefix: kvatlas
    # With Sentinels:  mode: sentinel, master: mymaster, urls: their addresses
    # With a cluster:  mode: cluster, urls: some of its nodes
    # password_file: /etc/kvatlas/redis-password
ingest:
  bind: [{address: "tcp://*:5557"}]
  replay_port: 5558
telemetry:
  log_format: json
