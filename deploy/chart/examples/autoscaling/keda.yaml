# Scales engine.yaml with KEDA 2.20, also from and to zero (docs/guides/deploy/autoscaling.md#keda). Set the address of
# your Prometheus, and the release's namespace in the query.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: vllm-qwen3-32b
spec:
  scaleTargetRef: {name: vllm-qwen3-32b}
  minReplicaCount: 0
  maxReplicaCount: 16
  # At zero, the first request waits for this poll too.
  pollingInterval: 5
  # The last engine goes when the signal has been 0 for this long.
  cooldownPeriod: 900
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        # One pod at a time, so that KVAtlas can update the deletion costs between removals.
        scaleDown:
          stabilizationWindowSeconds: 300
          policies: [{type: Pods, value: 1, periodSeconds: 120}]
  triggers:
  - type: prometheus
    metricType: AverageValue
    metadata:
      serverAddress: http://prometheus-operated.monitoring.svc:9090
      query: max(avg_over_time(kvatlas_epp_engines_needed{namespace="default",model="Qwen/Qwen3-32B",role="decode"}[1m]))
      threshold: "1"
      activationThreshold: "0"
      # By default a missing series counts as 0, and a broken scrape would remove all engines.
      ignoreNullValues: "false"
