# Scales engine.yaml with a HorizontalPodAutoscaler (docs/guides/deploy/autoscaling.md#horizontalpodautoscaler).
# prometheus-adapter.yaml defines the metric.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: vllm-qwen3-32b
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: vllm-qwen3-32b}
  minReplicas: 1
  maxReplicas: 16
  metrics:
  - type: External
    external:
      metric:
        name: qwen3_32b_engines_needed
        selector: {matchLabels: {role: decode}}
      target: {type: AverageValue, averageValue: "1"}
  behavior:
    # One pod at a time, so that KVAtlas can update the deletion costs between removals.
    scaleDown:
      stabilizationWindowSeconds: 300
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
