# The rules of a release with the stores a and b.
rule_files: [several_stores.rules]
evaluation_interval: 1m
tests:
- name: the quorum of one store does not hide that another has none
  interval: 1m
  input_series:
  - {series: 'kvatlas_store_raft_quorum{namespace="default",service="q-store",pod="q-a-store-1"}', values: 1x10}
  - {series: 'kvatlas_store_raft_quorum{namespace="default",service="q-store",pod="q-b-store-1"}', values: 1 0x9}
  alert_rule_test:
  - {eval_time: 3m, alertname: KVAtlasStoreWithoutQuorum}
  - eval_time: 4m
    alertname: KVAtlasStoreWithoutQuorum
    exp_alerts: [{exp_labels: {severity: critical, part: store, namespace: default, release: q, store: q-b-store}}]
