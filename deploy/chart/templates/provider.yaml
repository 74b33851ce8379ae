{{- /* What gateways need beside InferencePool and HTTPRoute. agentgateway and nginx need nothing. */}}
{{- $pool := include "kvatlas.pool" . | quote }}
{{- if ne .Values.frontEnd "picker" }}
{{- else if eq .Values.provider "istio" }}
# Istio would speak plain text to the picker, which serves TLS with a certificate of its own.
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata:
  name: {{ .Release.Name }}-epp
  {{- include "kvatlas.namespace" $ }}
spec:
  host: {{ .Release.Name }}-epp.{{ .Release.Namespace }}.svc.cluster.local
  trafficPolicy:
    tls: {mode: SIMPLE, insecureSkipVerify: true}
{{- else if eq .Values.provider "gke" }}
{{- range include "kvatlas.pools" . | fromJsonArray }}
{{- $pool := quote .name }}
---
# The load balancer would ask for /, which engines answer with 404.
apiVersion: networking.gke.io/v1
kind: HealthCheckPolicy
metadata:
  name: {{ $pool }}
  {{- include "kvatlas.namespace" $ }}
spec:
  targetRef: {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool }}}
  default:
    config:
      {{- $scheme := ($.Values.modelServers.tls).enabled | default false | ternary "https" "http" }}
      type: {{ upper $scheme }}
      {{ $scheme }}HealthCheck: {requestPath: /health, portSpecification: USE_FIXED_PORT, port: {{ first .targetPorts }}}
---
# It would end answers after 30 s.
apiVersion: networking.gke.io/v1
kind: GCPBackendPolicy
metadata:
  name: {{ $pool }}
  {{- include "kvatlas.namespace" $ }}
spec:
  targetRef: {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool }}}
  default:
    {{- $now := now }}
    timeoutSec: {{ sub (mustDateModify $.Values.httpRoute.requestTimeout $now | unixEpoch) (unixEpoch $now) }}
{{- end }}
{{- else if and (has .Values.provider (list "envoy-gateway" "ack")) .Values.httpRoute.create }}
# Raises Envoy's limit of 1,024 concurrent requests for the route. The picker's cluster keeps its own limit.
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata:
  name: {{ $pool }}
  {{- include "kvatlas.namespace" $ }}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, name: {{ $pool }}}
  {{- /* ACK's version of the CRD may lack the field. */}}
  {{- if eq .Values.provider "envoy-gateway" }}
  # Otherwise this policy would replace the Gateway's, with its rate limits and retries.
  mergeType: StrategicMerge
  {{- end }}
  circuitBreaker: {maxConnections: 16384, maxPendingRequests: 16384, maxParallelRequests: 16384}
{{- end }}
