# The suite writes the rule files of this folder's tests from the chart, and runs `promtool test rules`.
# alerts.rules is files/alerts.yaml.
rule_files: [alerts.rules]
evaluation_interval: 1m
tests:
- name: a picker without engines is not hidden by another picker or another pool
  interval: 1m
  input_series:
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="qwen"}', values: 2 0x10}
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="b",name="qwen"}', values: 2x11}
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="llama"}', values: 2x11}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0+5x11}
  alert_rule_test:
  - {eval_time: 2m, alertname: KVAtlasNoEndpoints}
  - {eval_time: 3m, alertname: KVAtlasNoEndpoints, exp_alerts: [{exp_labels: {severity: warning, part: engines, name: qwen}}]}

- name: an empty pool is an alert even if requests are rare
  interval: 1m
  input_series:
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="qwen"}', values: 0x10}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0 0 1x8}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasNoEndpoints, exp_alerts: [{exp_labels: {severity: warning, part: engines, name: qwen}}]}

- name: an idle pool without engines is an alert only if they have failed
  interval: 1m
  input_series:
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="asleep"}', values: 0x10}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="asleep"}', values: 2x10}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 7x10}
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="b",name="dead"}', values: 0x10}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="b",state="silent"}', values: 2x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasNoEndpoints, exp_alerts: [{exp_labels: {severity: warning, part: engines, name: dead}}]}

- name: an engine that changes its fault stays one alert, and a start may take half an hour
  interval: 1m
  input_series:
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="stalled"}', values: 1 1 1 0x40}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="silent"}', values: 0 0 0 1x40}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="b",state="silent"}', values: 0 0 0 1x40}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="b",state="starting"}', values: 1x43}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e1",state="stalled"}', values: 1 1 1 stale}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e1",state="silent"}', values: _x3 1x40}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="b",address="e1",state="silent"}', values: _x3 1x40}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="b",address="e2",state="starting"}', values: 1x43}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasEnginesDown}
  - {eval_time: 5m, alertname: KVAtlasEnginesDown, exp_alerts: [{exp_labels: {severity: warning, part: engines}}]}
  - {eval_time: 29m, alertname: KVAtlasEnginesNotStarting}
  - {eval_time: 30m, alertname: KVAtlasEnginesNotStarting, exp_alerts: [{exp_labels: {severity: warning, part: engines}}]}

- name: drained and sleeping engines, rare errors and an idle picker are no alert
  interval: 1m
  input_series:
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="draining"}', values: 1x20}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="asleep"}', values: 1x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="2xx"}', values: 0+100x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="4xx"}', values: 0+20x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0+2x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="b",status="5xx"}', values: 0x20}
  - {series: 'kvatlas_epp_queued_total{job="kvatlas",pod="a",outcome="admitted"}', values: 0+5x20}
  - {series: 'kvatlas_epp_queue_requests{job="kvatlas",pod="a"}', values: 4x7 0 4x7 0x4}
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x20}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertstate="firing"}[20m])', exp_samples: []}

- name: a busy and healthy picker does not hide the errors, the fallbacks or the lost peer of another
  interval: 1m
  input_series:
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="2xx"}', values: 0+1000x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="b",status="5xx"}', values: 0+10x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="b",status="4xx"}', values: 0+10x20}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="a",mode="tracking"}', values: 0+1000x20}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="b",mode="fallback"}', values: 0+10x20}
  - {series: 'kvatlas_epp_peer_ranks{job="kvatlas",pod="a",peer="ohio"}', values: 8x20}
  - {series: 'kvatlas_epp_peer_ranks{job="kvatlas",pod="b",peer="ohio"}', values: 0x20}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasServerErrors, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasClientErrors, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasRoutedByLoad, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasPeerDown, exp_alerts: [{exp_labels: {severity: warning, part: peers, peer: ohio}}]}

- name: a peer is lost if one scorer has lost it for five minutes
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_peer_lost{job="kvatlas",pod="a",peer="ohio"}', values: 0x20}
  - {series: 'kvatlas_scorer_peer_lost{job="kvatlas",pod="b",peer="ohio"}', values: 1x20}
  - {series: 'kvatlas_scorer_peer_lost{job="kvatlas",pod="b",peer="paris"}', values: 0x17 1x2}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasPeerLost, exp_alerts: [{exp_labels: {severity: warning, part: peers, peer: ohio}}]}

- name: a healthy scorer does not hide one that fails or is slow
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+9000x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="ok"}', values: 0+90x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="http_score",result="resource_exhausted"}', values: 0+10x20}
  - {series: 'kvatlas_scorer_request_seconds_bucket{job="kvatlas",pod="b",rpc="score",le="0.5"}', values: 0+80x20}
  - {series: 'kvatlas_scorer_request_seconds_bucket{job="kvatlas",pod="b",rpc="score",le="2.5"}', values: 0+90x20}
  - {series: 'kvatlas_scorer_request_seconds_bucket{job="kvatlas",pod="b",rpc="score",le="+Inf"}', values: 0+90x20}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasScoreErrors, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasScoreSlow, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}

- name: invalid calls, one engine that has gone and one node without a leader are no alert, until all are affected
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="not_found"}', values: 0+100x30}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="a"}', values: 0x4 3x25}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="a"}', values: 0x4 1x15 3x9}
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x30}
  - {series: 'kvatlas_store_raft_quorum{job="kvatlas",pod="store-1"}', values: 0x30}
  - {series: 'kvatlas_store_raft_quorum{job="kvatlas",pod="store-2"}', values: 1x20 0x9}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertstate="firing"}[20m])', exp_samples: []}
  alert_rule_test:
  - {eval_time: 25m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}
  - {eval_time: 25m, alertname: KVAtlasStoreWithoutQuorum, exp_alerts: [{exp_labels: {severity: critical, part: store}}]}

- name: one disk that stays slow is an alert, and a busy or idle one is none
  interval: 1m
  input_series:
  - {series: 'kvatlas_store_fsync_seconds_sum{job="kvatlas",pod="store-1"}', values: 0+30x20}
  - {series: 'kvatlas_store_fsync_seconds_count{job="kvatlas",pod="store-1"}', values: 0+3000x10 30100+100x9}
  - {series: 'kvatlas_store_fsync_seconds_sum{job="kvatlas",pod="store-2"}', values: 5x20}
  - {series: 'kvatlas_store_fsync_seconds_count{job="kvatlas",pod="store-2"}', values: 5x20}
  alert_rule_test:
  - {eval_time: 12m, alertname: KVAtlasStoreDiskSlow}
  - {eval_time: 16m, alertname: KVAtlasStoreDiskSlow, exp_alerts: [{exp_labels: {severity: warning, part: store}}]}

- name: an engine that stays out of the index is an alert, also while another scorer restarts
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="a"}', values: 1 1 0 1x10}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="b"}', values: 1 1 0 1 1 0 1x7}
  alert_rule_test:
  - {eval_time: 7m, alertname: KVAtlasEnginesNotIndexed}
  - {eval_time: 8m, alertname: KVAtlasEnginesNotIndexed, exp_alerts: [{exp_labels: {severity: warning, part: events}}]}

- name: calls that keep failing before the scorer or at the store are alerts, and one refusal is none
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="too_large"}', values: 0+10x20}
  - {series: 'kvatlas_scorer_routes_total{job="kvatlas",pod="a",kind="speculative",result="resource_exhausted"}', values: 0+10x20}
  - {series: 'kvatlas_access_denied_total{job="kvatlas",pod="a",result="unauthenticated"}', values: 0+10x20}
  - {series: 'kvatlas_access_denied_total{job="kvatlas",pod="a",result="permission_denied"}', values: 0x14 1x5}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasScoreRejected, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasRouteErrors, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 20m, alertname: KVAtlasAccessDenied, exp_alerts: [{exp_labels: {severity: warning, part: calls, result: unauthenticated}}]}

- name: a scorer that keeps refusing a small share is overloaded, whatever the other scorers do
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+9000x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="ok"}', values: 0+980x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="resource_exhausted"}', values: 0+20x10 200x9}
  alert_rule_test:
  - {eval_time: 7m, alertname: KVAtlasScorerOverloaded, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 7m, alertname: KVAtlasScoreErrors}
  - {eval_time: 14m, alertname: KVAtlasScorerOverloaded}

- name: a picker that holds back its queries is an alert, also while the scorers refuse almost none
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="ok"}', values: 0+9900x10}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="resource_exhausted"}', values: 0+5x10}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="a",mode="tracking"}', values: 0+9000x10}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="b",mode="tracking"}', values: 0+900x10}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="b",mode="fallback"}', values: 0+50x10}
  - {series: 'kvatlas_epp_fallbacks_total{job="kvatlas",pod="b",reason="scorer_busy"}', values: 0+50x10}
  alert_rule_test:
  - {eval_time: 7m, alertname: KVAtlasScoreThrottled, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - {eval_time: 7m, alertname: KVAtlasScorerOverloaded}

- name: one burst of refusals and other fallbacks are no overload
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="ok"}', values: 0+1000x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="resource_exhausted"}', values: 0x5 200x14}
  - {series: 'kvatlas_epp_decisions_total{job="kvatlas",pod="a",mode="tracking"}', values: 0+1000x20}
  - {series: 'kvatlas_epp_fallbacks_total{job="kvatlas",pod="a",reason="scorer_busy"}', values: 0x5 500x14}
  - {series: 'kvatlas_epp_fallbacks_total{job="kvatlas",pod="a",reason="media"}', values: 0+500x20}
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x20}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertstate="firing"}[20m])', exp_samples: []}

- name: a store is almost full by its limit or by its memory, whichever is lower
  interval: 1m
  input_series:
  - {series: 'kvatlas_store_blocks{job="kvatlas",pod="a"}', values: 79x4 80x15}
  - {series: 'kvatlas_store_blocks_limit{job="kvatlas",pod="a"}', values: 100x9 200x10}
  - {series: 'kvatlas_store_blocks_capacity{job="kvatlas",pod="a"}', values: _x10 100x4 200x5}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasStoreAlmostFull}
  - {eval_time: 8m, alertname: KVAtlasStoreAlmostFull, exp_alerts: [{exp_labels: {severity: warning, part: store}}]}
  - {eval_time: 13m, alertname: KVAtlasStoreAlmostFull, exp_alerts: [{exp_labels: {severity: warning, part: store}}]}
  - {eval_time: 17m, alertname: KVAtlasStoreAlmostFull}

- name: a peak of Redis's memory is an alert until its limit is lifted
  interval: 1m
  input_series:
  - {series: 'kvatlas_store_redis_used_memory_bytes{job="kvatlas",pod="a"}', values: 50 79 85 40 0}
  - {series: 'kvatlas_store_redis_maxmemory_bytes{job="kvatlas",pod="a"}', values: 100x3 0}
  alert_rule_test:
  - {eval_time: 1m, alertname: KVAtlasRedisAlmostFull}
  - {eval_time: 3m, alertname: KVAtlasRedisAlmostFull, exp_alerts: [{exp_labels: {severity: warning, part: store}}]}
  - {eval_time: 4m, alertname: KVAtlasRedisAlmostFull}
