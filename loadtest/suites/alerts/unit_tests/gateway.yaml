# The rules of a release with size=small and frontEnd=gateway.
rule_files: [gateway.rules]
evaluation_interval: 1m
tests:
- name: KVAtlasDown has only the roles of the release
  interval: 1m
  input_series:
  - {series: 'up{namespace="default",service="q-epp",pod="a"}', values: 1x10}
  - {series: 'kvatlas_process_ready{namespace="default",service="q-epp",pod="a"}', values: 1x4 0x5}
  alert_rule_test:
  - {eval_time: 7m, alertname: KVAtlasDown}
  - eval_time: 8m
    alertname: KVAtlasDown
    exp_alerts: [{exp_labels: {severity: critical, part: processes, namespace: default, release: q, service: q-epp}}]

- name: with pickers, an unknown model is no failed call
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-epp",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x19}
  - {series: 'kvatlas_scorer_requests_total{namespace="default",service="q-epp",pod="a",rpc="score",result="not_found"}', values: _x11 100+100x19}
  alert_rule_test:
  - {eval_time: 30m, alertname: KVAtlasScoreFailing}
  - {eval_time: 30m, alertname: KVAtlasScoreRejected}
