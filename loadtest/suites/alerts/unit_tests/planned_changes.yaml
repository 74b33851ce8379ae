# A planned change raises no alert of any severity. The fault that resembles it does.
rule_files: [alerts.rules]
evaluation_interval: 1m
tests:
- name: a first installation may take two minutes
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="store-1"}', values: 0 1x14}
  - {series: 'kvatlas_process_ready{job="kvatlas",pod="store-1"}', values: 0 0 0 1x12}
  - {series: 'kvatlas_store_raft_quorum{job="kvatlas",pod="store-1"}', values: 0 0 0 1x12}
  - {series: 'kvatlas_store_raft_ready{job="kvatlas",pod="store-1"}', values: 0 0 0 1x12}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="s"}', values: 0 0 0 1x12}
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="s"}', values: 2 2 2 0x12}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="unavailable"}', values: 0 100 200x13}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="s",rpc="score",result="ok"}', values: _x3 100+100x12}
  promql_expr_test:
  - &no-alert {eval_time: 15m, expr: 'max_over_time(ALERTS{alertstate="firing"}[15m])', exp_samples: []}

- name: in a rolling restart, each pod may start as the previous one becomes ready
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="store-1"}', values: 1 0 0 0 1x11}
  - {series: 'up{job="kvatlas",pod="store-2"}', values: 1x3 0 0 0 1x8}
  - {series: 'kvatlas_store_raft_ready{job="kvatlas",pod="store-1"}', values: 1 0 0 0 0 1x10}
  - {series: 'kvatlas_store_raft_ready{job="kvatlas",pod="store-2"}', values: _x5 0 0 0 0 1x6}
  - {series: 'kvatlas_store_raft_ready{job="kvatlas",pod="store-3"}', values: 1x8 0 stale}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="a"}', values: 1 0 0 1x12}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="b"}', values: _x3 0 0 1x10}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="c"}', values: 1x4 0 stale}
  promql_expr_test: [*no-alert]

- name: a pod that stays away, unready or without its store is a warning
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="store-1"}', values: 1 0x9}
  - {series: 'kvatlas_store_raft_ready{job="kvatlas",pod="store-2"}', values: 1 0x9}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="a"}', values: 0x10}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="b"}', values: 1x10}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="b",kind="store_blocks_differ"}', values: _ 1x9}
  alert_rule_test:
  - {eval_time: 6m, alertname: KVAtlasPodDown, exp_alerts: [{exp_labels: {severity: warning, part: processes, job: kvatlas, pod: store-1}}]}
  - {eval_time: 6m, alertname: KVAtlasStoreNodeNotReady, exp_alerts: [{exp_labels: {severity: warning, part: store}}]}
  - {eval_time: 3m, alertname: KVAtlasScorerWithoutStore, exp_alerts: [{exp_labels: {severity: warning, part: index}}]}
  - {eval_time: 6m, alertname: KVAtlasFinding, exp_alerts: [{exp_labels: {severity: warning, part: unknown, kind: store_blocks_differ}}]}

- name: in a rollout, some engine may always be silent or starting
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x40}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="silent"}', values: 1x8 0x31}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e1",state="silent"}', values: 1 1 1 stale}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e2",state="silent"}', values: _x3 1 1 1 stale}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e3",state="silent"}', values: _x6 1 1 1 stale}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="starting"}', values: 1x40}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e4",state="starting"}', values: 1x19 stale}
  - {series: 'kvatlas_epp_engines_not_up{job="kvatlas",pod="a",address="e5",state="starting"}', values: _x20 1x20}
  promql_expr_test:
  - {eval_time: 40m, expr: 'max_over_time(ALERTS{alertstate="firing"}[40m])', exp_samples: []}

- name: after a scale to zero, the index may keep the unheard engines until it forgets them
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="i"}', values: 1x15}
  - {series: 'kvatlas_scorer_lost_publishers{job="kvatlas",pod="s"}', values: 0x15}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 3x9 0x5}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="s"}', values: 0 3x8 0x5}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 0x15}
  promql_expr_test: [*no-alert]

- name: the ingestors' restart may lose events, and losses that go on are a warning
  interval: 1m
  input_series:
  - {series: 'kvatlas_ingest_gaps_total{job="kvatlas",pod="a",kind="lost"}', values: 0 4 4 9x16 10+1x20}
  promql_expr_test:
  - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertname="KVAtlasEventsLost",alertstate="firing"}[30m])', exp_samples: []}
  alert_rule_test:
  - {eval_time: 35m, alertname: KVAtlasEventsLost, exp_alerts: [{exp_labels: {severity: warning, part: events}}]}
