# A rule file for Prometheus. The chart replaces job="kvatlas" with the labels of its Services.
#
# Every picker sees the whole pool, and only its own requests. So a rule takes the worst picker: a sum
# would count an engine once for each picker, and a mean would let a healthy picker hide a broken one.
groups:
- name: kvatlas
  rules:
  - alert: KVAtlasPodDown
    expr: up{job="kvatlas"} == 0
    for: 5m
    annotations:
      summary: Prometheus cannot scrape a pod. See its log and events, and networkPolicy.operators.
  # A pool may be empty on purpose: scaled to zero, asleep, or at a gateway with only peer clusters.
  - alert: KVAtlasNoEndpoints
    expr: >-
      min by (name) (inference_pool_ready_pods{job="kvatlas"} == 0 and ignoring (name, state, status) (
      rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[5m]) > 0
      or kvatlas_epp_engines{job="kvatlas",state=~"failing|stalled|silent"} > 0))
    for: 2m
    annotations:
      summary: A picker has no engine that is up, and its requests or its engines are failing. `kvatlas pool` says why.
  - alert: KVAtlasEnginesDown
    expr: max(sum without (state) (kvatlas_epp_engines{job="kvatlas",state=~"failing|stalled|silent"})) > 0
    for: 5m
    annotations:
      summary: Engines are failing, stalled or silent. `kvatlas doctor` names them, and says what to do.
  - alert: KVAtlasEnginesNotStarting
    expr: max(kvatlas_epp_engines{job="kvatlas",state="starting"}) > 0
    for: 30m
    annotations:
      summary: Engines of the pool have not come up. `kvatlas doctor` names them, and says what to do.
  - alert: KVAtlasServerErrors
    expr: >-
      max(sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[5m]))
      / sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas"}[5m])) > 0.05)
    for: 5m
    annotations:
      summary: More than 5 % of a picker's requests end with status 5xx. `kvatlas why` lists them.
  - alert: KVAtlasClientErrors
    expr: >-
      max(sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas",status="4xx"}[5m]))
      / sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas"}[5m])) > 0.25)
    for: 15m
    annotations:
      summary: More than 25 % of a picker's requests end with status 4xx. `kvatlas why` lists them.
  - alert: KVAtlasPeerDown
    expr: min by (peer) (kvatlas_epp_peer_ranks{job="kvatlas"}) == 0
    for: 5m
    annotations:
      summary: A peer cluster is unreachable from a picker, or has no engine. `kvatlas doctor` says which, and what to do.
  - alert: KVAtlasRequestsWait
    expr: max(kvatlas_epp_queue_requests{job="kvatlas"}) > 0
    for: 10m
    annotations:
      summary: Requests keep waiting in the flow control queue. Add engines, or see whether a tenant is at its limit.
  - alert: KVAtlasQueueRefuses
    expr: sum(increase(kvatlas_epp_queued_total{job="kvatlas",outcome=~"full|expired"}[5m])) > 0
    annotations:
      summary: Requests are rejected because the queue is full or they waited too long. Add engines, or raise the limits of epp.flow_control.
  - alert: KVAtlasRoutedByLoad
    expr: >-
      max(sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas",mode=~"load|fallback"}[10m]))
      / sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[10m])) > 0.5)
    for: 15m
    annotations:
      summary: Most requests of a picker are routed without regard to their prefix. kvatlas_epp_fallbacks_total says why.
  - alert: KVAtlasPoolStale
    expr: max(kvatlas_epp_pool_stale{job="kvatlas"}) == 1
    for: 5m
    annotations:
      summary: The pool cannot be read. New engines get no requests.
  - alert: KVAtlasEventsLost
    expr: sum(increase(kvatlas_ingest_gaps_total{job="kvatlas",kind="lost"}[10m])) > 0
    annotations:
      summary: KV events of an engine were lost, so routing is less precise until its cache is checked. `kvatlas doctor` shows the progress, and says what to do.
  - alert: KVAtlasNoEvents
    expr: max(kvatlas_scorer_unheard_publishers{job="kvatlas"} > 0 and kvatlas_scorer_unheard_publishers{job="kvatlas"} >= kvatlas_scorer_publishers{job="kvatlas"})
    for: 2m
    annotations:
      summary: No ingestor has contact with any engine, so the index does not follow the caches. Check the ingestors and their network to the engines.
  - alert: KVAtlasEnginesNotIndexed
    expr: max(kvatlas_scorer_missing_engines{job="kvatlas"}) > 0
    for: 5m
    annotations:
      summary: The KV events of some engines do not reach the index. `kvatlas doctor` names each engine with its cause.
  - alert: KVAtlasPeerLost
    expr: max by (peer) (kvatlas_scorer_peer_lost{job="kvatlas"}) == 1
    for: 5m
    annotations:
      summary: A scorer cannot read what a peer cluster has cached, so Score leaves its matches out. `kvatlas doctor` says why.
  - alert: KVAtlasScorerOverloaded
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result="resource_exhausted"}[3m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[3m])) > 0.01)
    for: 5m
    annotations:
      summary: A scorer is overloaded, and refuses more than 1 % of its Score calls. Add scorers, or give them more CPU.
  # No scorer sees the queries that a refused picker holds back.
  - alert: KVAtlasScoreThrottled
    expr: >-
      max(sum without (reason) (rate(kvatlas_epp_fallbacks_total{job="kvatlas",reason="scorer_busy"}[3m]))
      / sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[3m])) > 0.01)
    for: 5m
    annotations:
      summary: A picker routes more than 1 % of its requests without the index, because the scorers are overloaded. Add scorers, or give them more CPU.
  - alert: KVAtlasScoreErrors
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"resource_exhausted|unavailable|deadline_exceeded|internal"}[5m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[5m])) > 0.05)
    for: 5m
    annotations:
      summary: More than 5 % of the Score calls at a scorer fail. kvatlas_scorer_requests_total says why. Add scorers if they are busy or late.
  # In normal operation, pickers ask about unknown models and missing tokenizers, and cancel hedged calls.
  - alert: KVAtlasScoreRejected
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"invalid_argument|too_large|method_not_allowed"}[5m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[5m])) > 0.05)
    for: 15m
    annotations:
      summary: More than 5 % of the Score calls at a scorer are rejected, or cancelled by their callers. See kvatlas_scorer_requests_total and the callers' logs.
  - alert: KVAtlasRouteErrors
    expr: >-
      max(sum without (kind, result) (rate(kvatlas_scorer_routes_total{job="kvatlas",result!="ok"}[5m]))
      / sum without (kind, result) (rate(kvatlas_scorer_routes_total{job="kvatlas"}[5m])) > 0.05)
    for: 10m
    annotations:
      summary: More than 5 % of the routes at a scorer are not recorded. kvatlas_scorer_routes_total says why, and `kvatlas doctor` checks the store.
  - alert: KVAtlasAccessDenied
    expr: sum by (result) (rate(kvatlas_access_denied_total{job="kvatlas"}[2m])) > 0
    for: 5m
    annotations:
      summary: Access control keeps refusing calls. Check the callers' tokens and access.clients, or the Kubernetes API server if the result is unavailable.
  - alert: KVAtlasScoreSlow
    expr: max(histogram_quantile(0.99, sum without (rpc) (rate(kvatlas_scorer_request_seconds_bucket{job="kvatlas"}[5m]))) > 0.5)
    for: 10m
    annotations:
      summary: The P99 of Score at a scorer is above 0.5 s. Add scorers, or give them more CPU.
  - alert: KVAtlasScorerWithoutStore
    expr: min(kvatlas_scorer_live{job="kvatlas"}) == 0
    for: 2m
    annotations:
      summary: A scorer is behind its store or cut off from it, and is using a stale index. `kvatlas doctor` says which.
  - alert: KVAtlasIndexFull
    expr: max(increase(kvatlas_scorer_index_overflowed_total{job="kvatlas"}[10m])) > 0
    annotations:
      summary: The index has reached scorer.index_memory. Raise the memory limit.
  - alert: KVAtlasStoreAlmostFull
    expr: >-
      max(kvatlas_store_blocks{job="kvatlas"} / kvatlas_store_blocks_limit{job="kvatlas"}) >= 0.8
      or max(kvatlas_store_blocks{job="kvatlas"} / kvatlas_store_blocks_capacity{job="kvatlas"}) >= 0.8
    for: 1m
    annotations:
      summary: The store has 80% of the blocks that its memory or store.blocks allows. `kvatlas doctor` says which to raise.
  # Redis's usage falls with each checkpoint, so its peaks count.
  - alert: KVAtlasRedisAlmostFull
    expr: >-
      max(max_over_time(kvatlas_store_redis_used_memory_bytes{job="kvatlas"}[5m])
      / (kvatlas_store_redis_maxmemory_bytes{job="kvatlas"} > 0)) >= 0.8
    annotations:
      summary: Redis has used 80% of its maxmemory. Raise it, or move other data to another server.
  - alert: KVAtlasStoreWithoutQuorum
    expr: max(kvatlas_store_raft_quorum{job="kvatlas"}) == 0
    for: 1m
    annotations:
      summary: The store has no leader with a majority, so the index does not change. `kvatlas store status` names the missing nodes.
  - alert: KVAtlasStoreNodeNotReady
    expr: min(kvatlas_store_raft_ready{job="kvatlas"}) == 0
    for: 5m
    annotations:
      summary: A store node is not ready to serve scorers. `kvatlas store status` says why.
  - alert: KVAtlasStoreDiskSlow
    expr: max(rate(kvatlas_store_fsync_seconds_sum{job="kvatlas"}[2m]) / rate(kvatlas_store_fsync_seconds_count{job="kvatlas"}[2m]) >= 0.2)
    for: 3m
    annotations:
      summary: An fsync of the store takes 200 ms or more. `kvatlas doctor` names the disk. Give its volume more IOPS or throughput.
  - alert: KVAtlasFinding
    expr: max(kvatlas_process_findings{job="kvatlas"}) > 0
    for: 5m
    annotations:
      summary: KVAtlas has found a problem. The dashboard, or `kvatlas doctor` in any pod, describes it and suggests a fix.
