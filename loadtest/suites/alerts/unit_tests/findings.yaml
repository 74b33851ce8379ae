# KVAtlasFinding fires once for each kind that lasts five minutes.
rule_files: [alerts.rules]
evaluation_interval: 1m
tests:
- name: a kind whose series appears later has its own alert and its own five minutes
  interval: 1m
  input_series:
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="s"}', values: 1x9 3x9 1x5}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="s",kind="redis_eviction"}', values: 1x25}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="s",kind="engine_down"}', values: _x10 2x9 stale}
  alert_rule_test:
  - eval_time: 14m
    alertname: KVAtlasFinding
    exp_alerts: [&accepted {exp_labels: {severity: warning, part: unknown, kind: redis_eviction}}]
  - eval_time: 15m
    alertname: KVAtlasFinding
    exp_alerts: [*accepted, &down {exp_labels: {severity: warning, part: unknown, kind: engine_down}}]
  - {eval_time: 20m, alertname: KVAtlasFinding, exp_alerts: [*accepted]}

- name: a kind keeps its alert while the scorers that count it are replaced
  interval: 1m
  input_series:
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="a"}', values: 1x3 stale}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="a",kind="engine_down"}', values: 1x3 stale}
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="b"}', values: _x3 1x5}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="b",kind="engine_down"}', values: _x3 1x5}
  alert_rule_test:
  - {eval_time: 5m, alertname: KVAtlasFinding, exp_alerts: [*down]}

- name: a kind that comes and goes fires nothing, also beside an accepted one
  interval: 1m
  input_series:
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="s"}', values: 2x3 1 2x3 1}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="s",kind="redis_eviction"}', values: 1x9}
  - {series: 'kvatlas_process_findings_by_kind{job="kvatlas",pod="s",kind="not_ready"}', values: 1x3 stale 1x3 stale}
  alert_rule_test:
  - {eval_time: 8m, alertname: KVAtlasFinding, exp_alerts: [*accepted]}

- name: processes without findings fire nothing
  interval: 1m
  input_series:
  - {series: 'kvatlas_process_findings{job="kvatlas",pod="s"}', values: 0x10}
  alert_rule_test:
  - {eval_time: 10m, alertname: KVAtlasFinding, exp_alerts: []}
