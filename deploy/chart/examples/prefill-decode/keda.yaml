# Scales each pool of engines.yaml by the signal of its role, with KEDA 2.20. Set the address of your
# Prometheus, and the release's namespace in the queries. ../autoscaling/keda.yaml explains the fields.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: vllm-qwen3-32b-prefill
spec:
  scaleTargetRef: {name: vllm-qwen3-32b-prefill}
  minReplicaCount: 1
  maxReplicaCount: 16
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        scaleDown:
          stabilizationWindowSeconds: 300
          policies: [{type: Pods, value: 1, periodSeconds: 120}]
  triggers:
  - type: prometheus
    metricType: AverageValue
    metadata:
      serverAddress: http://prometheus-operated.monitoring.svc:9090
      query: max(avg_over_time(kvatlas_epp_engines_needed{namespace="default",model="Qwen/Qwen3-32B",role="prefill"}[1m]))
      threshold: "1"
      ignoreNullValues: "false"
---
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: vllm-qwen3-32b-decode
spec:
  scaleTargetRef: {name: vllm-qwen3-32b-decode}
  minReplicaCount: 1
  maxReplicaCount: 16
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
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
      ignoreNullValues: "false"
