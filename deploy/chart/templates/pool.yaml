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
    backendRefs:
    - {group: inference.networking.k8s.io, kind: InferencePool, name: {{ $pool }}}
    {{- if ne .Values.provider "gke" }}
    timeouts: {request: {{ .Values.httpRoute.requestTimeout }}}
    {{- end }}
{{- end }}
