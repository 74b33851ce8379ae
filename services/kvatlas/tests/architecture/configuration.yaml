cluster: default
drain_timeout: 30s
dashboard: true
telemetry:
  log_format: text
  log_level: info
  otlp:
    endpoint: null
    sample_ratio: 1.0
access:
  private: null
  networks:
    api: null
    ext_proc: null
    events: null
    gateway: null
  certificate: null
  key: null
  ca: null
  clients: null
  token_file: null
ingest:
  bind:
  - address: tcp://*:5557
    ranks: 1
    endpoint: null
    model: null
  connect:
  - address: tcp://a:1
    endpoint: null
    model: null
    replay: null
    ranks: 1
  replay_port: null
  require_source_address: false
  topic_prefix: ""
  forget_after: 15m
  medium_lifetimes:
    cpu: 2h
    disk: 1d
    remote: 1d
  message_bytes: 16MiB
  connections: 4096
  publishers: 16384
  queue_messages: 65536
  queue_bytes: null
  offloaded_bytes: null
  batch_delay: 2ms
  replay_timeout: 5s
  http: ":7501"
store:
  backend: embedded
  addresses: []
  redis:
    urls: []
    mode: standalone
    master: null
    username: null
    password_file: null
    sentinel_username: null
    sentinel_password_file: null
    ca: null
    certificate: null
    key: null
    prefix: kvatlas
    replicas_min: 0
  tls:
    certificate: null
    key: null
    ca: null
  data: null
  copy_from: null
  history: 64MiB
  blocks: null
  node_id: null
  listen: ":7400"
  advertise: null
  http: ":7401"
  peers: {}
  member_pattern: null
  bootstrap: false
  raft:
    election_timeout_min: 800ms
    election_timeout_max: 1s500ms
    heartbeat_interval: 200ms
    log_bytes: 128MiB
    append_timeout: 10s
    contact_max: 5s
scorer:
  grpc: ":50051"
  http: ":8090"
  medium_weights:
    gpu: 1.0
    cpu: 0.8
    disk: 0.5
    remote: 0.3
  shared_tiers:
  - medium: disk
    endpoints: []
  index_memory: null
  in_flight: 256
  tokenizing: 0
  token_cache: null
  key_cache: 64MiB
  streams: 256
  deadline: 10s
  request_bytes: 8MiB
  trust_request_chat_template: false
  accept_routes: true
  estimated_lifetime: 1h
  instances: {}
  drain_delay: 5s
  stores:
  - cluster: null
    backend: raft
    addresses:
    - a:1
    redis:
      urls: []
      mode: standalone
      master: null
      username: null
      password_file: null
      sentinel_username: null
      sentinel_password_file: null
      ca: null
      certificate: null
      key: null
      prefix: kvatlas
      replicas_min: 0
    tls:
      certificate: null
      key: null
      ca: null
    blocks: null
  peers:
  - name: a
    urls:
    - a:1
    ca: null
    server_name: null
    token_file: null
  engines:
    prompts: null
    media: false
    compared: 0.0
    port: 8000
    key_file: null
  sgl_router:
    model: null
    listen: null
epp:
  grpc: ":9002"
  health: ":9003"
  http: ":9090"
  pick_grpc: null
  scorers: []
  manifests: []
  endpoints: []
  prefill_endpoints: []
  decode_endpoints: []
  announced_networks: []
  operator_networks: []
  kubernetes: false
  strategy: tracking
  pool:
    name: null
    namespace: null
    group: null
    selector: {}
    ports: []
    scheme: http
    server_name: null
    deletion_cost: false
  pools: {}
  rewrites: {}
  cluster: null
  region: null
  peers:
  - name: a
    url: http://a
    region: null
    key_file: null
  choices: 1
  scorer_timeout: 200ms
  scorer_timeout_per_mib: 400ms
  scorer_age_max: 30s
  hedge_share: 0.1
  speculation: 5s
  departure_grace: 30s
  response_patience: 1m
  prefill_threshold: 512
  always_prefill: false
  trust_clients: false
  refuse_connecting_fields: false
  pass_priority: false
  ttft_objective: null
  read_ttft_header: false
  fetch:
    enabled: false
    ports: []
    drain_time: 5m
  flow_control:
    enabled: false
    by_cache: false
    tenant_requests: null
    cluster_tenant_requests: null
    requests: 5000
    bytes: 512MiB
    timeout: 1m
  policy:
    prefill_rate: 10000
    fetch_rate: 47000
    tier_tokens: 0
    waiting_tokens: 1024
    reply_tokens: 256
    step_us: 20000
    sequence_delay_us: 300
    adapter_load_ms: 200
    others_share: 0.1
    near_tie: 0.001
    saturated_waiting: 5
    saturated_kv_usage: 0.8
  engine_kind: null
  scrape:
    interval: 200ms
    timeout: 1s
    stale_after: 5s
    key_file: null
  serve:
    tls: true
    certificates: null
    health_checking: true
    body_bytes: 16MiB
    buffered_bytes: 1GiB
    message_bytes: 16MiB
    streams: 16384
    decision_timeout: 1s
    body_idle_timeout: 1m
    body_timeout: 5m
    drain_delay: 5s
    test_endpoint_selection: false
gateway:
  http: ":8080"
  admin_http: null
  certificates: null
  keys: null
  tenant_isolation: true
  engine_key: null
  engine_admin_key: null
  path_prefix: ""
  administration: false
  hand_over: false
  body_bytes: 64MiB
  buffered_bytes: 1GiB
  requests: 16384
  connect_timeout: 1s
  silence_timeout: 30m
  keep_alive_interval: 15s
  drain_delay: 5s
  drain_timeout: 10m
models:
- name: m
  aliases: []
  source: null
  revision: null
  chat_template: null
  chat_template_kwargs: {}
  content_format: null
  exclude_unused_tools: false
  reasoning_efforts: {}
  max_model_len: null
  server: vllm
  reports_reuse: false
  gpu_only: false
  profile: content
  block_size: null
  eagle: false
  engine:
    algorithm: sha256_cbor
    hash_seed: null
    version: null
    lookahead_tokens: 0
  adapters:
  - name: a
    id: null
    path: null
hub:
  endpoint: null
  cache: null
  token_file: null
  offline: false
  timeout: 1m
