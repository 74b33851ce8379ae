# Replicated ingestors, store nodes and scorers on one machine, behind one gateway. From the
# repository's root:
#
#   docker build -f deploy/image/Dockerfile -t kvatlas .
#   export MODEL=Qwen/Qwen3-32B ENGINES='[10.0.0.1:8000, 10.0.0.2:8000]'
#   docker compose -f deploy/compose.yaml up
#
# If you have an image, name it in KVATLAS_IMAGE instead of building one.
#
# Clients use http://localhost:8080/v1. Engines publish their events to port 5557 or 5567 of
# this machine, with the addresses above in their topics and a replay_endpoint on port 5558
# (docs/guides/engines/kv-events.md). If the log says that an engine's events are refused, because
# Docker hides its address, add --allow=events=ADDRESS to the ingestors.
x-kvatlas: &kvatlas
  image: ${KVATLAS_IMAGE:-kvatlas}
  read_only: true
  restart: unless-stopped
  configs: [{source: raft, target: /etc/kvatlas/config.yaml}]

x-engines: &engines
  KVATLAS__EPP__ENDPOINTS: "${ENGINES:?set it to the addresses of the engines, such as [10.0.0.1:8000]}"

services:
  store-1:
    <<: *kvatlas
    command: [store, --config=/etc/kvatlas/config.yaml, --node-id=1]
    volumes: ["store-1:/var/lib/kvatlas"]
  store-2:
    <<: *kvatlas
    command: [store, --config=/etc/kvatlas/config.yaml, --node-id=2]
    volumes: ["store-2:/var/lib/kvatlas"]
  store-3:
    <<: *kvatlas
    command: [store, --config=/etc/kvatlas/config.yaml, --node-id=3]
    volumes: ["store-3:/var/lib/kvatlas"]

  ingestor-1:
    <<: *kvatlas
    command: [ingestor, --config=/etc/kvatlas/config.yaml]
    environment: *engines
    ports: ["5557:5557"]
  ingestor-2:
    <<: *kvatlas
    command: [ingestor, --config=/etc/kvatlas/config.yaml]
    environment: *engines
    ports: ["5567:5557"]

  scorer:
    <<: *kvatlas
    command:
    - scorer
    - --config=/etc/kvatlas/config.yaml
    - --model=${MODEL:?set it to the model that the engines serve, by its name on the hub}=${MODEL}
    environment: [HF_TOKEN]
    deploy: {replicas: 2}

  gateway:
    <<: *kvatlas
    # This machine calls from an address that Docker chooses, so port 8090 must stay on 127.0.0.1.
    command: [gateway, --scorer=scorer:50051, "--allow=api=0.0.0.0/0,::/0"]
    environment: *engines
    ports: ["8080:8080", "127.0.0.1:8090:8090"]
    # Answers are finished before it ends.
    stop_grace_period: 11m

configs:
  raft: {file: config/raft.yaml}

volumes: {store-1: {}, store-2: {}, store-3: {}}
