# Values for the Helm chart of prometheus-adapter 0.12, which serves the signal to hpa.yaml
# (docs/guides/deploy/autoscaling.md#horizontalpodautoscaler).
#
# Each model has a rule of its own. An autoscaler cannot select the model, because the value of a
# Kubernetes label has no slash. The adapter adds the autoscaler's namespace and role.
prometheus:
  url: http://prometheus-operated.monitoring.svc
  port: 9090
rules:
  external:
  - seriesQuery: kvatlas_epp_engines_needed{model="Qwen/Qwen3-32B"}
    resources:
      overrides: {namespace: {resource: namespace}}
    name: {as: qwen3_32b_engines_needed}
    metricsQuery: max(avg_over_time(<<.Series>>{<<.LabelMatchers>>,model="Qwen/Qwen3-32B"}[1m]))
