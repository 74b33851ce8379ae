# Each rule fires when callers fail or the index stands still, and not for its nearest harmless case.
rule_files: [alerts.rules]
evaluation_interval: 1m
tests:
- name: KVAtlasDown fires when no process is ready, although it can be scraped
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x10}
  - {series: 'kvatlas_process_ready{job="kvatlas",pod="a"}', values: 1 0x9}
  alert_rule_test:
  - {eval_time: 3m, alertname: KVAtlasDown}
  - {eval_time: 4m, alertname: KVAtlasDown, exp_alerts: [{exp_labels: {severity: critical, part: processes}}]}

- name: KVAtlasNoEndpoints is critical when all engines fail, and not when one still serves
  interval: 1m
  input_series:
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="qwen"}', values: 1x5 0x9}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="stalled"}', values: 1x5 2x9}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="up"}', values: 1x5 0x9}
  alert_rule_test:
  - {eval_time: 7m, alertname: KVAtlasNoEndpoints}
  - eval_time: 9m
    alertname: KVAtlasNoEndpoints
    exp_alerts: &both-severities
    - exp_labels: {severity: warning, part: engines, name: qwen}
    - exp_labels: {severity: critical, part: engines, name: qwen}

- name: an empty pool beside another pool's failing engine is critical only while requests fail
  interval: 1m
  input_series:
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="qwen"}', values: 0x20}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="silent"}', values: 1x20}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="up"}', values: 3x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0x10 5+5x9}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasNoEndpoints, exp_alerts: [{exp_labels: {severity: warning, part: engines, name: qwen}}]}
  - {eval_time: 14m, alertname: KVAtlasNoEndpoints, exp_alerts: *both-severities}

- name: KVAtlasServerErrors is critical when most requests of all pickers fail, however many are invalid
  interval: 1m
  input_series:
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0+10x20}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="b",status="2xx"}', values: 0+20x10 205+5x9}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="b",status="4xx"}', values: 0+100x20}
  alert_rule_test:
  - {eval_time: 13m, alertname: KVAtlasServerErrors, exp_alerts: [{exp_labels: {severity: warning, part: calls}}]}
  - eval_time: 16m
    alertname: KVAtlasServerErrors
    exp_alerts: [{exp_labels: {severity: warning, part: calls}}, {exp_labels: {severity: critical, part: calls}}]

- name: stray requests to a pool that is scaled to zero wake nobody
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x20}
  - {series: 'inference_pool_ready_pods{job="kvatlas",pod="a",name="qwen"}', values: 2 0x19}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="silent"}', values: 0 2 0x18}
  - {series: 'kvatlas_epp_engines{job="kvatlas",pod="a",state="up"}', values: 2 0x19}
  - {series: 'kvatlas_epp_responses_total{job="kvatlas",pod="a",status="5xx"}', values: 0x4 1x4 2x4 3x5}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{severity="critical",alertstate="firing"}[20m])', exp_samples: []}

- name: KVAtlasScorerWithoutStore is critical when no scorer follows one of the stores
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="a",cluster="x"}', values: 1x20}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="a",cluster="y"}', values: 1 0x19}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="b",cluster="y"}', values: 1x9 0x10}
  alert_rule_test:
  - {eval_time: 12m, alertname: KVAtlasScorerWithoutStore, exp_alerts: [{exp_labels: {severity: warning, part: index}}]}
  - eval_time: 13m
    alertname: KVAtlasScorerWithoutStore
    exp_alerts: [{exp_labels: {severity: warning, part: index}}, {exp_labels: {severity: critical, part: index}}]

- name: KVAtlasScorerWithoutStore is critical when all scorers have ended beside a ready store
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="store"}', values: 1x10}
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="a"}', values: 1 1 stale}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasScorerWithoutStore}
  - {eval_time: 5m, alertname: KVAtlasScorerWithoutStore, exp_alerts: [{exp_labels: {severity: critical, part: index}}]}

- name: KVAtlasNoEvents fires when the pool's engines are unheard, and lasts after they are forgotten
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_lost_publishers{job="kvatlas",pod="s"}', values: 0 3 3 3 0x56}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 3x3 0x56}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="s"}', values: 0 3 3 3 0x56}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s"}', values: 0 1x59}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 0 3x59}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}
  - {eval_time: 60m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}

- name: KVAtlasNoEvents fires when all engines are lost, and there is no pool
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 3x10}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="s"}', values: 0 3x9}
  - {series: 'kvatlas_scorer_lost_publishers{job="kvatlas",pod="s"}', values: 0 3x9}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}

- name: KVAtlasNoEvents lasts after the engines of a pool that cannot be read are forgotten
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 3x2 0x57}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s"}', values: 0 1x59}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 0x60}
  alert_rule_test: &no-events-from-minute-4
  - {eval_time: 3m, alertname: KVAtlasNoEvents}
  - {eval_time: 4m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}
  - {eval_time: 60m, alertname: KVAtlasNoEvents, exp_alerts: [{exp_labels: {severity: critical, part: events}}]}

- name: KVAtlasNoEvents fires when one of two stores has lost its engines
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s",cluster="a"}', values: 3x60}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s",cluster="b"}', values: 3x2 0x57}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s",cluster="a"}', values: 0x60}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s",cluster="b"}', values: 0 1x59}
  alert_rule_test: *no-events-from-minute-4

- name: a store that is scaled to zero beside another store's lost engine wakes nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s",cluster="a"}', values: 3x20}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s",cluster="b"}', values: 3x10 0x9}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="s",cluster="b"}', values: 0 3x9 0x9}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s",cluster="a"}', values: 0x20}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s",cluster="b"}', values: 0x20}
  - {series: 'kvatlas_scorer_lost_publishers{job="kvatlas",pod="s"}', values: 1x20}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 1x20}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasNoEvents}
  - {eval_time: 20m, alertname: KVAtlasNoEvents}

- name: one scorer that is cut off from the store does not speak for the ingestors
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_live{job="kvatlas",pod="s"}', values: 1 0x9}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 3x10}
  - {series: 'kvatlas_scorer_unheard_publishers{job="kvatlas",pod="s"}', values: 0 3x9}
  - {series: 'kvatlas_scorer_lost_publishers{job="kvatlas",pod="s"}', values: 0 3x9}
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s"}', values: 0 1x9}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasNoEvents}

- name: engines that have never sent events are a warning, and no outage
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_events_outage{job="kvatlas",pod="s"}', values: 1x10}
  - {series: 'kvatlas_scorer_publishers{job="kvatlas",pod="s"}', values: 0x10}
  - {series: 'kvatlas_scorer_missing_engines{job="kvatlas",pod="s"}', values: 3x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasNoEvents}
  - {eval_time: 10m, alertname: KVAtlasEnginesNotIndexed, exp_alerts: [{exp_labels: {severity: warning, part: events}}]}
