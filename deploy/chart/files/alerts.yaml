# OURS becomes the labels of this release's Services.
#
# Every picker sees the whole pool, and only its own requests. So a rule takes the worst picker: a sum
# would count an engine once for each picker, and a mean would let a healthy picker hide a broken one.
- alert: KVAtlasPodDown
  expr: up{OURS} == 0
  for: 5m
  summary: Prometheus cannot scrape a pod. See its log and events, and networkPolicy.operators.
- alert: KVAtlasNoEndpoints
  expr: min by (name) (inference_pool_ready_pods{OURS}) == 0
  for: 2m
  summary: A picker has no engine that is up, so its requests fail unless a peer cluster takes them. `kvatlas pool` says why.
- alert: KVAtlasEnginesDown
  expr: max(sum without (state) (kvatlas_epp_engines{OURS,state=~"failing|stalled|silent"})) > 0
  for: 5m
  summary: Engines are failing, stalled or silent. `kvatlas doctor` names them, and says what to do.
- alert: KVAtlasEnginesNotStarting
  expr: max(kvatlas_epp_engines{OURS,state="starting"}) > 0
  for: 30m
  summary: Engines of the pool have not come up. `kvatlas doctor` names them, and says what to do.
- alert: KVAtlasServerErrors
  expr: >-
    max(sum without (status) (rate(kvatlas_epp_responses_total{OURS,status="5xx"}[5m]))
    / sum without (status) (rate(kvatlas_epp_responses_total{OURS}[5m])) > 0.05)
  for: 5m
  summary: More than 5 % of a picker's requests end with status 5xx. `kvatlas why` lists them.
- alert: KVAtlasPeerDown
  expr: min by (peer) (kvatlas_epp_peer_ranks{OURS}) == 0
  for: 5m
  summary: A peer cluster is unreachable from a picker, or has no engine. `kvatlas doctor` says which, and what to do.
- alert: KVAtlasRequestsWait
  expr: max(kvatlas_epp_queue_requests{OURS}) > 0
  for: 10m
  summary: Requests keep waiting in the flow control queue. Add engines, or see whether a tenant is at its limit.
- alert: KVAtlasQueueRefuses
  expr: sum(increase(kvatlas_epp_queued_total{OURS,outcome=~"full|expired"}[5m])) > 0
  summary: Requests are rejected because the queue is full or they waited too long. Add engines, or raise the limits of epp.flow_control.
- alert: KVAtlasRoutedByLoad
  expr: >-
    max(sum without (mode) (rate(kvatlas_epp_decisions_total{OURS,mode=~"load|fallback"}[10m]))
    / sum without (mode) (rate(kvatlas_epp_decisions_total{OURS}[10m])) > 0.5)
  for: 15m
  summary: Most requests of a picker are routed without regard to their prefix. kvatlas_epp_fallbacks_total says why.
- alert: KVAtlasPoolStale
  expr: max(kvatlas_epp_pool_stale{OURS}) == 1
  for: 5m
  summary: The pool cannot be read. New engines get no requests.
- alert: KVAtlasEventsLost
  expr: sum(increase(kvatlas_ingest_gaps_total{OURS,kind="lost"}[10m])) > 0
  summary: KV events of an engine were lost, so routing is less precise until its cache is checked. `kvatlas doctor` shows the progress, and says what to do.
- alert: KVAtlasNoEvents
  expr: max(kvatlas_scorer_unheard_publishers{OURS} > 0 and kvatlas_scorer_unheard_publishers{OURS} >= kvatlas_scorer_publishers{OURS})
  for: 2m
  summary: No ingestor hears any engine, so the index does not follow the caches. Check the ingestors and their network to the engines.
- alert: KVAtlasScoreErrors
  expr: >-
    max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{OURS,result=~"resource_exhausted|unavailable|deadline_exceeded|internal"}[5m]))
    / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{OURS}[5m])) > 0.05)
  for: 5m
  summary: More than 5 % of the Score calls at a scorer fail. kvatlas_scorer_requests_total says why. Add scorers if they are busy or late.
- alert: KVAtlasScoreSlow
  expr: max(histogram_quantile(0.99, sum without (rpc) (rate(kvatlas_scorer_request_seconds_bucket{OURS}[5m]))) > 0.5)
  for: 10m
  summary: The P99 of Score at a scorer is above 0.5 s. Add scorers, or give them more CPU.
- alert: KVAtlasScorerWithoutStore
  expr: min(kvatlas_scorer_live{OURS}) == 0
  for: 2m
  summary: A scorer has lost contact with its store, and is using a stale index.
- alert: KVAtlasIndexFull
  expr: max(increase(kvatlas_scorer_index_overflowed_total{OURS}[10m])) > 0
  summary: The index has reached scorer.index_memory. Raise the memory limit.
- alert: KVAtlasStoreWithoutQuorum
  expr: max(kvatlas_store_raft_quorum{OURS}) == 0
  for: 1m
  summary: The store has no leader with a majority, so the index does not change. `kvatlas store status` names the missing nodes.
- alert: KVAtlasStoreNodeNotReady
  expr: min(kvatlas_store_raft_ready{OURS}) == 0
  for: 5m
  summary: A store node is not ready to serve scorers. `kvatlas store status` says why.
- alert: KVAtlasFinding
  expr: max(kvatlas_process_findings{OURS}) > 0
  for: 5m
  summary: KVAtlas has found a problem. The dashboard, or `kvatlas doctor` in any pod, describes it and suggests a fix.
