{{- $autoscaling := .Values.scorer.autoscaling | default dict }}
{{- if $autoscaling.enabled }}
{{- /* `helm upgrade --reuse-values` from a chart without these values brings no defaults. */}}
{{- $min := int ($autoscaling.minReplicas | default 2) }}
{{- $max := int ($autoscaling.maxReplicas | default 8) }}
{{- $utilization := int ($autoscaling.targetCPUUtilizationPercentage | default 70) }}
{{- if ne .Values.size "replicated" }}
{{- fail "scorer.autoscaling needs size=replicated, because a small release has one pod" }}
{{- end }}
{{- if gt $min $max }}
{{- fail (printf "scorer.autoscaling.minReplicas is %d, and maxReplicas only %d; raise maxReplicas" $min $max) }}
{{- end }}
{{- if not (or ((.Values.scorer.resources).requests).cpu ((.Values.scorer.resources).limits).cpu) }}
{{- fail "scorer.autoscaling compares the CPU usage with its request; set scorer.resources.requests.cpu" }}
{{- end }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ .Release.Name }}-scorer
  {{- include "kvatlas.namespace" $ }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ .Release.Name }}-scorer}
  minReplicas: {{ $min }}
  maxReplicas: {{ $max }}
  metrics:
  # The type Resource would need a CPU request in every injected sidecar too.
  - type: ContainerResource
    containerResource:
      container: kvatlas
      name: cpu
      target: {type: Utilization, averageUtilization: {{ $utilization }}}
  behavior:
    # Kubernetes ignores the CPU of a new scorer until it is ready. The window covers a ready one that
    # reloads its index. Each new scorer reads a snapshot from the store, so few start together.
    scaleUp:
      stabilizationWindowSeconds: 60
      policies: [{type: Pods, value: 2, periodSeconds: 60}]
    # The disruption budget does not limit a scale-down, and each one loses a token cache.
    scaleDown:
      stabilizationWindowSeconds: 600
      policies: [{type: Pods, value: 1, periodSeconds: 120}]
{{- end }}
