{{- $pool := include "kvatlas.pool" . | quote }}
{{- if and .Values.pool.create (or (eq .Values.frontEnd "picker") (eq (include "kvatlas.discovery" .) "kubernetes")) }}
{{- range $at, $_ := include "kvatlas.pools" . | fromJsonArray }}
{{- if $at }}
---
{{- end }}
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: {{ quote .name }}
  {{- include "kvatlas.namespace" $ }}
  {{- with $.Values.pool.annotations }}
  annotations: {{ include "kvatlas.texts" . }}
  {{- end }}
spec:
  selector:
    matchLabels: {{ include "kvatlas.texts" .matchLabels }}
  targetPorts:
  {{- range .targetPorts }}
  - number: {{ . }}
  {{- end }}
  endpointPickerRef:
    name: {{ $.Release.Name }}-epp
    port: {number: {{ .port }}}
    failureMode: {{ include "kvatlas.failureMode" $ }}
{{- end }}
{{- end }}
{{- if .Values.httpRoute.create }}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ $pool }}
  {{- include "kvatlas.namespace" $ }}
spec:
  parentRefs:
  - name: {{ .Values.httpRoute.gateway }}
    {{- with .Values.httpRoute.gatewayNamespace }}
    namespace: {{ . }}
    {{- end }}
  rules:
  - matches:
    - path: {type: PathPrefix, value: /v1}
    {{- if include "kvatlas.removesControlHeaders" . }}
    # Clients must not choose their own engine, model, priority or tenant.
    filters:
    - type: RequestHeaderModifier
      requestHeaderModifier:
        remove:
        - x-gateway-destination-endpoint
        - x-gateway-destination-endpoint-subset
        - x-gateway-inference-fairness-id
        - x-gateway-inference-objective
        - x-gateway-model-name-rewrite
        - x-llm-d-inference-fairness-id
        - x-llm-d-inference-objective
        - x-llm-d-model-name-rewrite
        - x-llm-d-slo-ttft-ms
        - x-slo-ttft-ms
    {{- end }}
    backendRefs:
    - {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool }}}
    {{- if ne .Values.provider "gke" }}
    timeouts: {request: {{ .Values.httpRoute.requestTimeout }}}
    {{- end }}
{{- end }}
