# `_` is a scrape before the first call with that result, when the series does not exist yet.
rule_files: [alerts.rules]
evaluation_interval: 1m
tests:
- name: most calls of all scorers fail, however many a stranger makes
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1010+10x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="deadline_exceeded"}', values: 0+50x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: 0+900x20}
  alert_rule_test:
  - {eval_time: 13m, alertname: KVAtlasScoreFailing}
  - {eval_time: 16m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: all calls fail at scorers that have never answered one
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unavailable"}', values: 5+50x10}
  alert_rule_test:
  - {eval_time: 4m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: a revoked token is critical until a call succeeds, also while the scorer is replaced
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x19 stale}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: _x11 100+100x19 stale}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="unauthenticated"}', values: _x33 100+100x27}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="ok"}', values: _x60 1}
  alert_rule_test:
  - {eval_time: 14m, alertname: KVAtlasScoreFailing}
  - {eval_time: 15m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 33m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 59m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 60m, alertname: KVAtlasScoreFailing}

- name: a lost permission stays critical while the caller backs off, and ends when it has left
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x39}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="permission_denied"}', values: _x11 100+100x9 1001x4 1002x4 1003x19}
  alert_rule_test:
  - {eval_time: 24m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 35m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 42m, alertname: KVAtlasScoreFailing}

- name: a caller whose requests have all become invalid is critical
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="invalid_argument"}', values: _x11 100+100x9}
  alert_rule_test:
  - {eval_time: 15m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: callers whom a new certificate authority locks out are critical, and stay so
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x19}
  - {series: 'kvatlas_scorer_rejected_handshakes_total{job="kvatlas",pod="a"}', values: 0x10 5+5x19}
  alert_rule_test:
  - {eval_time: 15m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  - {eval_time: 30m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: handshakes that a gateway rejects while the scorers are idle wake nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x19}
  - {series: 'kvatlas_scorer_rejected_handshakes_total{job="kvatlas",pod="a"}', values: 0x30}
  - {series: 'kvatlas_tls_handshake_failures_total{job="kvatlas",pod="gateway",reason="rejected"}', values: _x11 5+5x19}
  promql_expr_test:
  - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[30m])', exp_samples: []}

- name: a revoked token is critical beside a stranger
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x20 2000x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: 0+50x20 1150+150x9}
  alert_rule_test:
  - {eval_time: 26m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: successes count that all came before one scrape
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: _x10 30x10}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: _x11 100+100x9}
  alert_rule_test:
  - {eval_time: 15m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}

- name: a stranger beside working callers wakes nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+10x30}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="b",rpc="score",result="unauthenticated"}', values: _x10 900+900x20}
  promql_expr_test:
  - {eval_time: 30m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[30m])', exp_samples: []}

- name: a stranger beside a rare caller wakes nobody
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x49}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 1x9 2x9 3x9 4x9 5x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: _x20 2+2x29}
  promql_expr_test:
  - {eval_time: 49m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[49m])', exp_samples: []}

- name: after a recovery, idle callers do not bring the alert back
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x9 1001x19}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unavailable"}', values: 0x10 100+100x9 1000x19}
  alert_rule_test:
  - {eval_time: 20m, alertname: KVAtlasScoreFailing, exp_alerts: [{exp_labels: {severity: critical, part: calls}}]}
  promql_expr_test:
  - {eval_time: 40m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[17m])', exp_samples: []}

- name: a stranger at an idle service wakes nobody
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x40}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x29}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: _x20 100+100x20}
  promql_expr_test:
  - {eval_time: 40m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[40m])', exp_samples: []}

- name: a stranger who stays when the callers become idle wakes nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x20 2000x19}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: 0+100x40}
  promql_expr_test:
  - {eval_time: 40m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[40m])', exp_samples: []}

- name: old successes do not count when Prometheus begins to scrape
  interval: 1m
  input_series:
  - {series: 'up{job="kvatlas",pod="a"}', values: 1x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 1000x20}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: 0+100x20}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[20m])', exp_samples: []}

- name: one burst of refusals after the last success wakes nobody
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="unauthenticated"}', values: 1x11 500x8}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[20m])', exp_samples: []}

- name: pickers may ask about unknown models
  interval: 1m
  input_series:
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="ok"}', values: 0+100x10 1000x9}
  - {series: 'kvatlas_scorer_requests_total{job="kvatlas",pod="a",rpc="score",result="not_found"}', values: _x11 100+100x9}
  promql_expr_test:
  - {eval_time: 20m, expr: 'max_over_time(ALERTS{alertname="KVAtlasScoreFailing",alertstate="firing"}[20m])', exp_samples: []}
