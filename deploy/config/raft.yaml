# One file for all roles on a replicated store of three nodes. What differs from
# process to process is given on its command line:
#
#   kvatlas store    --config raft.yaml --node-id 1 --advertise store-1:7400
#   kvatlas ingestor --config raft.yaml
#   kvatlas scorer   --config raft.yaml
#
# Every key is in docs/reference/configuration.md; `kvatlas config check --role ROLE` checks.
cluster: default
access:
  networks:
    # The hosts that call the store or the scorers, beside those that this file names below.
    # Add your schedulers.
    api: [ingestor-1, ingestor-2, gateway]
store:
  # What ingestors and scorers use.
  backend: raft
  addresses: [store-1:7400, store-2:7400, store-3:7400]
  # The nodes that the store should have. Running nodes read this line again when it changes.
  peers: {1: store-1:7400, 2: store-2:7400, 3: store-3:7400}
  bootstrap: true
  data: /var/lib/kvatlas
  # All three or none. The certificates must name the hosts above, and allow both
  # serverAuth and clientAuth.
  # tls: {certificate: /etc/kvatlas/tls.crt, key: /etc/kvatlas/tls.key, ca: /etc/kvatlas/ca.crt}
ingest:
  # Takes the events of the engines in an ingestor's --endpoint, or in access.networks.events.
  bind: [{address: "tcp://*:5557"}]
  # The engines' replay_endpoint: without it, events that are published while
  # no ingestor listens are lost.
  replay_port: 5558
epp:
  # Every role reports to the scorers, so that any page shows the whole cluster. A name
  # stands for all its addresses.
  scorers: [scorer:50051]
  # Without access.clients, a drain reaches all pickers only if the network of these
  # processes is listed here. Every machine in it may then change the pool.
  # operator_networks: [10.0.0.0/24]
telemetry:
  log_format: json
