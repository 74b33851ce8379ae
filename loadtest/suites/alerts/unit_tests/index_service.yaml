# The rules of a release with size=replicated and frontEnd=none.
rule_files: [index_service.rules]
evaluation_interval: 1m
tests:
- name: KVAtlasDown names the role without a ready pod, and a scraped pod without the gauge is ready
  interval: 1m
  input_series:
  - {series: 'up{namespace="default",service="q-store",pod="n"}', values: 1x10}
  - {series: 'up{namespace="default",service="q-ingestor",pod="i"}', values: 1x5 0x4}
  - {series: 'up{namespace="default",service="q-scorer",pod="s"}', values: 1x10}
  - {series: 'kvatlas_process_ready{namespace="default",service="q-scorer",pod="s"}', values: 1 0x5 1x3}
  - {series: 'up{namespace="other",service="q-scorer",pod="s"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 3m, alertname: KVAtlasDown}
  - eval_time: 4m
    alertname: KVAtlasDown
    exp_alerts: [{exp_labels: {severity: critical, part: processes, namespace: default, release: q, service: q-scorer}}]
  - eval_time: 9m
    alertname: KVAtlasDown
    exp_alerts: [{exp_labels: {severity: critical, part: processes, namespace: default, release: q, service: q-ingestor}}]

- name: one ready pod keeps its role up, as in a rolling restart
  interval: 1m
  input_series:
  - {series: 'up{namespace="default",service="q-store",pod="n"}', values: 1x10}
  - {series: 'up{namespace="default",service="q-ingestor",pod="i"}', values: 1x10}
  - {series: 'up{namespace="default",service="q-scorer",pod="a"}', values: 1x10}
  - {series: 'up{namespace="default",service="q-scorer",pod="b"}', values: 1x10}
  - {series: 'kvatlas_process_ready{namespace="default",service="q-scorer",pod="a"}', values: 0x4 1x5}
  - {series: 'kvatlas_process_ready{namespace="default",service="q-scorer",pod="b"}', values: 1x4 0x5}
  promql_expr_test:
  - {eval_time: 10m, expr: 'max_over_time(ALERTS[10m])', exp_samples: []}

- name: a model that is unknown after a scale to zero wakes nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{namespace="default",service="q-scorer",pod="a"}', values: 3x10 0x19}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x19}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="not_found"}', values: _x11 100+100x19}
  promql_expr_test:
  - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[30m])', exp_samples: []}

- name: without pickers, a wrong model name is critical while it lasts
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_publishers{namespace="default",service="q-scorer",pod="a"}', values: 3x40}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x29}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="not_found"}', values: _x11 100+100x29}
  alert_rule_test:
  - {eval_time: 15m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls, namespace: default, release: q}}]}
  - {eval_time: 40m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls, namespace: default, release: q}}]}

- name: a wrong model name beside working callers is a warning
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="ok"}', values: 0+100x20}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="not_found"}', values: 0+100x20}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasScoreFailing}
  - {eval_time: 20m, alertname: KVAtlasScoreRejected, exp_alerts: [{exp_labels: {severity: warning, part: calls, namespace: default, release: q}}]}

- name: the alert of another release does not turn a stranger into an outage
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-scorer",pod="a",rpc="score",result="unauthenticated"}', values: 0+100x10}
  - {series: 'ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing",namespace="default",release="other"}', values: 1x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasScoreFailing}
