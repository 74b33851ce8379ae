# OURS becomes the labels of this release's Services.
- alert: KVAtlasPodDown
  expr: up{OURS} == 0
  for: 5m
  summary: A pod does not answer Prometheus. See its log and events, and networkPolicy.operators.
- alert: KVAtlasNoEndpoints
  expr: max(kvatlas_epp_endpoints{OURS}) == 0
  for: 2m
  summary: No engine is ready. Every request gets 503.
- alert: KVAtlasRoutedByLoad
  expr: >-
    sum(rate(kvatlas_epp_decisions_total{OURS,mode=~"load|fallback"}[10m]))
    / sum(rate(kvatlas_epp_decisions_total{OURS}[10m])) > 0.5
  for: 15m
  summary: Most requests are routed without regard to their prefix. kvatlas_epp_fallbacks_total says why.
- alert: KVAtlasPoolStale
  expr: max(kvatlas_epp_pool_stale{OURS}) == 1
  for: 5m
  summary: The pool cannot be read. New engines get no requests.
- alert: KVAtlasEventsLost
  expr: sum(increase(kvatlas_ingest_gaps_total{OURS,kind="lost"}[10m])) > 0
  summary: Events of an engine are lost. Give engines a replay_endpoint, and set modelServers.replayPort.
- alert: KVAtlasScorerWithoutStore
  expr: min(kvatlas_scorer_live{OURS}) == 0
  for: 2m
  summary: A scorer does not hear its store, and answers from an older index.
- alert: KVAtlasIndexFull
  expr: sum(increase(kvatlas_scorer_index_overflowed_total{OURS}[10m])) > 0
  summary: The index has reached scorer.index_memory. Raise the memory limit.
- alert: KVAtlasStoreNodeNotReady
  expr: min(kvatlas_store_raft_ready{OURS}) == 0
  for: 5m
  summary: A node of the store does not serve readers. `kvatlas store status` says why.
- alert: KVAtlasFinding
  expr: max(kvatlas_process_findings{OURS}) > 0
  for: 5m
  summary: A file, a certificate or a node of the store is not as it should be. The log and `kvatlas doctor` say which, and what to do.
