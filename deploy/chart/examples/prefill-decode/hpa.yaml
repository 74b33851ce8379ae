# Scales each pool of engines.yaml by the signal of its role. ../autoscaling/prometheus-adapter.yaml
# defines the metric for both.
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: vllm-qwen3-32b-prefill
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: vllm-qwen3-32b-prefill}
  minReplicas: 1
  maxReplicas: 16
  metrics:
  - type: External
    external:
      metric:
        name: qwen3_32b_engines_needed
        selector: {matchLabels: {role: prefill}}
      target: {type: AverageValue, averageValue: "1"}
  behavior:
    scaleDown:
      stabilizationWindowSeconds: 300
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
---
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: vllm-qwen3-32b-decode
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: vllm-qwen3-32b-decode}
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
    scaleDown:
      stabilizationWindowSeconds: 300
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
