# A rule file for Prometheus. The chart replaces job="kvatlas" with the labels of its Services. The metrics
# of the plugin for llm-d belong to llm-d's job, so there it replaces plugin_name!="" with its namespace.
#
# `critical` means that callers fail, or that the index has stopped following the engines. Such a rule
# waits three minutes, because the pods of a first installation need up to two.
#
# `part` has the names and the order of the findings (common/server/src/finding/order.rs), so a cause
# stands before its symptoms.
#
# Every picker sees the whole pool, and only its own requests. So a warning takes the worst picker: a sum
# would count an engine once for each picker, and a mean would let a healthy picker hide a broken one.
#
# In a rollout, some pod or engine is always starting or ending. `for` alone would add their times up,
# so rules with `offset` ask whether the same one was affected before.
groups:
- name: kvatlas
  rules:
  - alert: KVAtlasStoreWithoutQuorum
    expr: max(kvatlas_store_raft_quorum{job="kvatlas"}) == 0
    for: 3m
    labels: {severity: critical, part: store}
    annotations:
      summary: No store node follows a leader with a majority, so the index does not change. `kvatlas doctor` names the missing nodes, and says what to do.
  - alert: KVAtlasStoreNodeNotReady
    expr: >-
      min(kvatlas_store_raft_ready{job="kvatlas"} == 0
      and max_over_time(kvatlas_store_raft_ready{job="kvatlas"}[4m]) == 0
      and kvatlas_store_raft_ready{job="kvatlas"} offset 4m)
    for: 1m
    labels: {severity: warning, part: store}
    annotations:
      summary: A store node is not ready. `kvatlas doctor` says why.
  - alert: KVAtlasStoreAlmostFull
    expr: >-
      max(kvatlas_store_blocks{job="kvatlas"} / kvatlas_store_blocks_limit{job="kvatlas"}) >= 0.8
      or max(kvatlas_store_blocks{job="kvatlas"} / kvatlas_store_blocks_capacity{job="kvatlas"}) >= 0.8
    for: 1m
    labels: {severity: warning, part: store}
    annotations:
      summary: The store has at least 80% of the blocks that its memory or store.blocks allows. `kvatlas doctor` says which to raise.
  # Redis's usage falls with each checkpoint, so its peaks count.
  - alert: KVAtlasRedisAlmostFull
    expr: >-
      max(max_over_time(kvatlas_store_redis_used_memory_bytes{job="kvatlas"}[5m])
      / (kvatlas_store_redis_maxmemory_bytes{job="kvatlas"} > 0)) >= 0.8
    labels: {severity: warning, part: store}
    annotations:
      summary: Redis has used 80% of its maxmemory. Raise it, or move other data to another server.
  - alert: KVAtlasStoreDiskSlow
    expr: max(rate(kvatlas_store_fsync_seconds_sum{job="kvatlas"}[2m]) / rate(kvatlas_store_fsync_seconds_count{job="kvatlas"}[2m]) >= 0.2)
    for: 3m
    labels: {severity: warning, part: store}
    annotations:
      summary: The fsyncs of a store take 200 ms or more on average. `kvatlas doctor` names the disk, and says what to do.
  # The chart repeats this rule for each role. A process without the gauge counts as ready.
  - alert: KVAtlasDown
    expr: absent(up{job="kvatlas"} == 1 unless kvatlas_process_ready{job="kvatlas"} == 0)
    for: 3m
    labels: {severity: critical, part: processes}
    annotations:
      summary: Prometheus finds no ready process of KVAtlas. `kvatlas doctor` in any running process says why. If all are ready, check the scraping.
  - alert: KVAtlasPodDown
    expr: up{job="kvatlas"} == 0
    for: 5m
    labels: {severity: warning, part: processes}
    annotations:
      summary: Prometheus cannot scrape a pod. See its log and events, and networkPolicy.operators.
  - alert: KVAtlasPoolStale
    expr: max(kvatlas_epp_pool_stale{job="kvatlas"}) == 1
    for: 5m
    labels: {severity: warning, part: engines}
    annotations:
      summary: A picker cannot read its pool, so new engines get no requests from it. `kvatlas doctor` says why.
  # kvatlas_epp_engines counts all pools of a picker, so another pool's failing engine is not enough.
  - alert: KVAtlasNoEndpoints
    expr: >-
      min by (name) (inference_pool_ready_pods{job="kvatlas"} == 0
      and ignoring (name, state) kvatlas_epp_engines{job="kvatlas",state=~"failing|stalled|silent"} > 0
      and ignoring (name, state, status) (kvatlas_epp_engines{job="kvatlas",state="up"} == 0
      or rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[2m]) > 0))
    for: 3m
    labels: {severity: critical, part: engines}
    annotations:
      summary: A pool has no engine that is up at a picker, and engines are failing, stalled or silent. `kvatlas doctor` names them, and says what to do.
  # A pool may be empty on purpose: scaled to zero, asleep, or at a gateway with only peer clusters.
  # If requests keep failing there, KVAtlasServerErrors becomes critical.
  - alert: KVAtlasNoEndpoints
    expr: >-
      min by (name) (inference_pool_ready_pods{job="kvatlas"} == 0 and ignoring (name, state, status) (
      rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[5m]) > 0
      or kvatlas_epp_engines{job="kvatlas",state=~"failing|stalled|silent"} > 0))
    for: 2m
    labels: {severity: warning, part: engines}
    annotations:
      summary: A pool has no engine that is up at a picker, and requests or engines have failed there. `kvatlas pool` says why.
  - alert: KVAtlasEnginesDown
    expr: >-
      max(sum without (state) (kvatlas_epp_engines{job="kvatlas",state=~"failing|stalled|silent"})) > 0
      and on () (kvatlas_epp_engines_not_up{job="kvatlas",state=~"failing|stalled|silent"}
      and on (address) kvatlas_epp_engines_not_up{job="kvatlas",state=~"failing|stalled|silent"} offset 4m)
    for: 1m
    labels: {severity: warning, part: engines}
    annotations:
      summary: Engines are failing, stalled or silent. `kvatlas doctor` names them, and says what to do.
  - alert: KVAtlasEnginesNotStarting
    expr: >-
      max(kvatlas_epp_engines{job="kvatlas",state="starting"}) > 0
      and on () (kvatlas_epp_engines_not_up{job="kvatlas",state="starting"}
      and on (address) kvatlas_epp_engines_not_up{job="kvatlas",state="starting"} offset 25m)
    for: 5m
    labels: {severity: warning, part: engines}
    annotations:
      summary: Engines of the pool have not come up. `kvatlas doctor` names them, and says what to do.
  - alert: KVAtlasPeerDown
    expr: min by (peer) (kvatlas_epp_peer_ranks{job="kvatlas"}) == 0
    for: 5m
    labels: {severity: warning, part: peers}
    annotations:
      summary: A peer cluster is unreachable from a picker, or has no engine. `kvatlas doctor` says which, and what to do.
  - alert: KVAtlasPeerLost
    expr: max by (peer) (kvatlas_scorer_peer_lost{job="kvatlas"}) == 1
    for: 5m
    labels: {severity: warning, part: peers}
    annotations:
      summary: A scorer cannot read what a peer cluster has cached, so Score leaves its matches out. `kvatlas doctor` says why.
  # A scorer that follows several stores has a series for each, with the label `cluster`.
  # The `or` holds for a day after all scorers have ended.
  - alert: KVAtlasScorerWithoutStore
    expr: >-
      min(max by (cluster) (kvatlas_scorer_live{job="kvatlas"})) == 0
      or max(max_over_time(kvatlas_scorer_live{job="kvatlas"}[1d])) unless on () kvatlas_scorer_live{job="kvatlas"}
    for: 3m
    labels: {severity: critical, part: index}
    annotations:
      summary: No scorer receives the updates of a store. `kvatlas doctor` says why.
  - alert: KVAtlasScorerWithoutStore
    expr: >-
      min(kvatlas_scorer_live{job="kvatlas"} == 0
      and max_over_time(kvatlas_scorer_live{job="kvatlas"}[2m]) == 0
      and kvatlas_scorer_live{job="kvatlas"} offset 2m)
    for: 1m
    labels: {severity: warning, part: index}
    annotations:
      summary: A scorer does not receive the updates of a store. `kvatlas doctor` names the scorer, and says why.
  - alert: KVAtlasIndexFull
    expr: max(increase(kvatlas_scorer_index_overflowed_total{job="kvatlas"}[10m])) > 0
    labels: {severity: warning, part: index}
    annotations:
      summary: The index of a scorer has reached scorer.index_memory. Raise the scorers' memory limit, or that setting.
  # A scorer without its store has only unheard engines too. So has any scorer after a scale to zero,
  # but then none counts as lost.
  # The `or` holds for a day after ingest.forget_after has emptied a store.
  - alert: KVAtlasNoEvents
    expr: >-
      max(kvatlas_scorer_unheard_publishers{job="kvatlas"} > 0
      and kvatlas_scorer_unheard_publishers{job="kvatlas"} >= kvatlas_scorer_publishers{job="kvatlas"}
      unless kvatlas_scorer_live{job="kvatlas"} == 0
      unless kvatlas_scorer_events_outage{job="kvatlas"} == 0
      unless ignoring (cluster) kvatlas_scorer_lost_publishers{job="kvatlas"} == 0)
      or max(max by (cluster) (max_over_time(kvatlas_scorer_publishers{job="kvatlas"}[1d])) > 0
      and on (cluster) (kvatlas_scorer_events_outage{job="kvatlas"} == 1 unless kvatlas_scorer_live{job="kvatlas"} == 0))
    for: 3m
    labels: {severity: critical, part: events}
    annotations:
      summary: No ingestor has contact with any engine of a store, so the index does not follow the caches. `kvatlas doctor` says why.
  - alert: KVAtlasEnginesNotIndexed
    expr: max(kvatlas_scorer_missing_engines{job="kvatlas"}) > 0
    for: 5m
    labels: {severity: warning, part: events}
    annotations:
      summary: The KV events of some engines do not reach the index. `kvatlas doctor` names each engine with its cause.
  # An ingestor's restart loses events of the engines without a replay socket, and their caches are then learned.
  - alert: KVAtlasEventsLost
    expr: sum(increase(kvatlas_ingest_gaps_total{job="kvatlas",kind="lost"}[5m])) > 0
    for: 15m
    labels: {severity: warning, part: events}
    annotations:
      summary: KV events keep being lost. `kvatlas doctor` names the engines, and says what to do.
  # Either the scorers fail most calls, or no call succeeds and one of these holds:
  # - Refused calls and TLS handshakes have risen, and several calls succeeded shortly before. A stranger's
  #   refusals do not rise when the callers become idle.
  #   increase() misses the first calls of a series, so a new series counts too.
  # - The alert is firing, and calls still fail.
  # After a scale to zero, the scorers know only the configured models. The last `or` excuses that.
  - alert: KVAtlasScoreFailing
    expr: >-
      sum(rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"resource_exhausted|unavailable|deadline_exceeded|internal"}[2m]))
      > (sum(rate(kvatlas_scorer_requests_total{job="kvatlas",result="ok"}[2m])) or vector(0))
      or (
      sum(rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"invalid_argument|too_large|unauthenticated|permission_denied"}[2m])
      or rate(kvatlas_scorer_rejected_handshakes_total{job="kvatlas"}[2m]))
      > 1.5 * (sum(rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"invalid_argument|too_large|unauthenticated|permission_denied"}[5m] offset 5m)
      or rate(kvatlas_scorer_rejected_handshakes_total{job="kvatlas"}[5m] offset 5m)) or vector(0))
      and on () (sum(increase(kvatlas_scorer_requests_total{job="kvatlas",result="ok"}[7m])) > 3
      or sum((kvatlas_scorer_requests_total{job="kvatlas",result="ok"} unless kvatlas_scorer_requests_total{job="kvatlas",result="ok"} offset 7m)
      and ignoring (rpc, result) up{job="kvatlas"} offset 7m) > 3)
      or sum(rate(kvatlas_scorer_requests_total{job="kvatlas",result!="ok"}[10m])
      or rate(kvatlas_scorer_rejected_handshakes_total{job="kvatlas"}[10m])) > 0
      and on () ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}
      ) unless on () (increase(kvatlas_scorer_requests_total{job="kvatlas",result="ok"}[2m]) > 0
      or kvatlas_scorer_requests_total{job="kvatlas",result="ok"} unless kvatlas_scorer_requests_total{job="kvatlas",result="ok"} offset 2m
      or max(kvatlas_scorer_publishers{job="kvatlas"}) == 0 and on () rate(kvatlas_scorer_requests_total{job="kvatlas",result="not_found"}[2m]) > 0)
    for: 3m
    labels: {severity: critical, part: calls}
    annotations:
      summary: Most Score calls fail, or all are rejected after earlier ones succeeded. `kvatlas doctor` names the reason and the caller.
  # The range is shorter than `for`, so a stray request to a pool that is scaled to zero wakes nobody.
  - alert: KVAtlasServerErrors
    expr: >-
      sum(rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[2m]))
      / sum(rate(kvatlas_epp_responses_total{job="kvatlas",status!="4xx"}[2m])) > 0.5
    for: 3m
    labels: {severity: critical, part: calls}
    annotations:
      summary: Most requests of all pickers end with status 5xx. `kvatlas why` lists them, and `kvatlas doctor` checks the engines.
  - alert: KVAtlasServerErrors
    expr: >-
      max(sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas",status="5xx"}[5m]))
      / sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas"}[5m])) > 0.05)
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: More than 5 % of a picker's requests end with status 5xx. `kvatlas why` lists them.
  - alert: KVAtlasClientErrors
    expr: >-
      max(sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas",status="4xx"}[5m]))
      / sum without (status) (rate(kvatlas_epp_responses_total{job="kvatlas"}[5m])) > 0.25)
    for: 15m
    labels: {severity: warning, part: calls}
    annotations:
      summary: More than 25 % of a picker's requests end with status 4xx. `kvatlas why` lists them.
  - alert: KVAtlasQueueRefuses
    expr: sum(increase(kvatlas_epp_queued_total{job="kvatlas",outcome=~"full|expired"}[5m])) > 0
    labels: {severity: warning, part: calls}
    annotations:
      summary: Requests are rejected because the queue is full or they waited too long. Add engines, or raise the limits of epp.flow_control.
  - alert: KVAtlasRequestsWait
    expr: max(kvatlas_epp_queue_requests{job="kvatlas"}) > 0
    for: 10m
    labels: {severity: warning, part: calls}
    annotations:
      summary: Requests keep waiting in the flow control queue. Add engines, or see whether a tenant is at its limit.
  - alert: KVAtlasScorerOverloaded
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result="resource_exhausted"}[3m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[3m])) > 0.01)
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: A scorer is overloaded, and refuses more than 1 % of its Score calls. Add scorers, or give them more CPU.
  # No scorer sees the queries that a refused picker holds back.
  - alert: KVAtlasScoreThrottled
    expr: >-
      max(sum without (reason) (rate(kvatlas_epp_fallbacks_total{job="kvatlas",reason="scorer_busy"}[3m]))
      / sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[3m])) > 0.01)
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: A picker routes more than 1 % of its requests without the index, because the scorers are overloaded. Add scorers, or give them more CPU.
  # With a longer range, the calls that reach a starting scorer would outlast `for`.
  - alert: KVAtlasScoreErrors
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"resource_exhausted|unavailable|deadline_exceeded|internal"}[2m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[2m])) > 0.05)
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: More than 5 % of the Score calls at a scorer fail. kvatlas_scorer_requests_total has the reasons, and `kvatlas doctor` checks the scorers.
  - alert: KVAtlasScoreSlow
    expr: max(histogram_quantile(0.99, sum without (rpc) (rate(kvatlas_scorer_request_seconds_bucket{job="kvatlas"}[5m]))) > 0.5)
    for: 10m
    labels: {severity: warning, part: calls}
    annotations:
      summary: The P99 of Score at a scorer is above 0.5 s. `kvatlas doctor` says if scorers are short of CPU.
  # In normal operation, pickers ask about unknown models and missing tokenizers, and cancel hedged calls.
  - alert: KVAtlasScoreRejected
    expr: >-
      max(sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas",result=~"invalid_argument|too_large|method_not_allowed"}[5m]))
      / sum without (rpc, result) (rate(kvatlas_scorer_requests_total{job="kvatlas"}[5m])) > 0.05)
    for: 15m
    labels: {severity: warning, part: calls}
    annotations:
      summary: More than 5 % of the Score calls at a scorer are rejected, or cancelled by their callers. kvatlas_scorer_requests_total has the reasons. If most calls fail, `kvatlas doctor` names a caller.
  - alert: KVAtlasAccessDenied
    expr: sum by (result) (rate(kvatlas_access_denied_total{job="kvatlas"}[2m])) > 0
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: Access control keeps refusing calls. The log line `a call was refused` of the refusing process names the caller and the reason.
  - alert: KVAtlasRouteErrors
    expr: >-
      max(sum without (kind, result) (rate(kvatlas_scorer_routes_total{job="kvatlas",result!="ok"}[5m]))
      / sum without (kind, result) (rate(kvatlas_scorer_routes_total{job="kvatlas"}[5m])) > 0.05)
    for: 10m
    labels: {severity: warning, part: calls}
    annotations:
      summary: More than 5 % of the routes at a scorer are not recorded. kvatlas_scorer_routes_total says why, and `kvatlas doctor` checks the store.
  - alert: KVAtlasRoutedByLoad
    expr: >-
      max(sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas",mode=~"load|fallback"}[10m]))
      / sum without (mode) (rate(kvatlas_epp_decisions_total{job="kvatlas"}[10m])) > 0.5)
    for: 15m
    labels: {severity: warning, part: calls}
    annotations:
      summary: Most requests of a picker are routed without regard to their prefix. kvatlas_epp_fallbacks_total says why.
  # No scorer sees the calls that are skipped, or that do not reach it. Clients cause the three excused codes.
  - alert: KVAtlasPluginCallsFail
    expr: >-
      max(sum without (code) (rate(llm_d_epp_kvatlas_calls_total{plugin_name!="",code!~"OK|Canceled|InvalidArgument|NotFound"}[2m]))
      / sum without (code) (rate(llm_d_epp_kvatlas_calls_total{plugin_name!=""}[2m])) > 0.05)
    for: 5m
    labels: {severity: warning, part: calls}
    annotations:
      summary: A picker of llm-d routes more than 5 % of its requests by its own estimates, because its Score calls fail. The picker's log names the cause.
  - alert: KVAtlasPluginReportsDropped
    expr: >-
      max(rate(llm_d_epp_kvatlas_dropped_reports_total{plugin_name!=""}[2m])
      / sum without (source, gap) (rate(llm_d_epp_kvatlas_requests_total{plugin_name!=""}[2m])) > 0.05)
    for: 10m
    labels: {severity: warning, part: calls}
    annotations:
      summary: A picker of llm-d keeps losing the reports of its choices, so other pickers lack its estimates. The picker's log names the cause.
  # One alert for each kind, so that each can be silenced. A kind has a series only while it has findings.
  # Routes may match `part: unknown`, so that label stays.
  - alert: KVAtlasFinding
    expr: max by (kind) (kvatlas_process_findings_by_kind{job="kvatlas"} > 0)
    for: 5m
    labels: {severity: warning, part: unknown}
    annotations:
      summary: KVAtlas has found a problem, which the label `kind` names. The dashboard, or `kvatlas doctor` in any pod, describes it and suggests a fix.
