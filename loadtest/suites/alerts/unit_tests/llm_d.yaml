# The rules for the plugin in llm-d's pickers, which a release with frontEnd=none has.
rule_files: [index_service.rules]
evaluation_interval: 1m
tests:
- name: KVAtlasPluginCallsFail fires for one picker that skips its calls, beside a busier healthy one
  interval: 1m
  input_series:
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="a",code="OK"}', values: 0+100000x20}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="b",code="OK"}', values: 0x20}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="b",code="Skipped"}', values: 0+100x10 1000x9}
  alert_rule_test:
  - {eval_time: 5m, alertname: KVAtlasPluginCallsFail}
  - {eval_time: 7m, alertname: KVAtlasPluginCallsFail, exp_alerts: [{exp_labels: {severity: warning, part: calls, namespace: default, release: q}}]}
  - {eval_time: 13m, alertname: KVAtlasPluginCallsFail}

- name: KVAtlasPluginReportsDropped fires while a picker loses its reports
  interval: 1m
  input_series:
  - {series: 'llm_d_epp_kvatlas_requests_total{namespace="default",pod="a",source="events",gap="none"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_dropped_reports_total{namespace="default",pod="a"}', values: 0+20x20}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasPluginReportsDropped}
  - {eval_time: 12m, alertname: KVAtlasPluginReportsDropped, exp_alerts: [{exp_labels: {severity: warning, part: calls, namespace: default, release: q}}]}

- name: the plugin's alerts ignore clients' mistakes, a short outage and other namespaces
  interval: 1m
  input_series:
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="a",code="OK"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="a",code="NotFound"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="a",code="Canceled"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="default",pod="a",code="Unavailable"}', values: 0x5 100 200x13}
  - {series: 'llm_d_epp_kvatlas_calls_total{namespace="other",pod="a",code="Skipped"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_requests_total{namespace="default",pod="a",source="events",gap="none"}', values: 0+100x20}
  - {series: 'llm_d_epp_kvatlas_dropped_reports_total{namespace="default",pod="a"}', values: 0x5 100 200x13}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertname=~"KVAtlasPlugin.*",alertstate="firing"}[20m])', exp_samples: []}
