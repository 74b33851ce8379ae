{{- if .Values.networkPolicy.enabled }}
# Engines' event sockets and health checks know no clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-kvatlas
  {{- include "kvatlas.namespace" $ }}
spec:
  podSelector:
    matchLabels: {{ include "kvatlas.release" . }}
  policyTypes: [Ingress]
  ingress:
  - from:                     # each other
    - podSelector:
        matchLabels: {{ include "kvatlas.release" . }}
  {{- $forClients := dict "gateway" "{port: api}" "picker" "{port: grpc-ext-proc}, {port: grpc-health}" "none" "{port: grpc-scorer}" }}
  {{- $isExposed := include "kvatlas.isExposed" . }}
  {{- /* By its number, because ingestors and store nodes also have a port named http. */}}
  {{- if $isExposed }}{{ $_ := set $forClients "none" "{port: grpc-scorer}, {port: 8090}" }}{{ end }}
  - ports: [{{ get $forClients .Values.frontEnd }}{{ range .Values.pools }}, {port: grpc-pool-{{ .port }}}{{ end }}]
    {{- /* Load balancers are no pods. */}}
    {{- $isDefault := toJson .Values.networkPolicy.clients | eq `[{"namespaceSelector":{}}]` }}
    {{- if and (or (ne .Values.frontEnd "picker") (ne .Values.provider "gke")) (not (and $isExposed $isDefault)) }}
    {{- with .Values.networkPolicy.clients }}
    from: {{ toJson . }}
    {{- end }}
    {{- end }}
  {{- if not (include "kvatlas.isGlobal" .) }}
  - ports: [{port: events}]
    from:
    {{- range include "kvatlas.pools" . | fromJsonArray }}
    - podSelector:
        matchLabels: {{ include "kvatlas.texts" .matchLabels }}
    {{- end }}
    {{- with .Values.networkPolicy.engines }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
  {{- if (.Values.sglRouter).model }}
  - ports: [{port: grpc-sgl-router}]
    from: {{ toJson .Values.sglRouter.clients }}
  {{- end }}
  {{- with .Values.networkPolicy.operators }}
  - ports: [{port: http}, {port: http-router}, {port: grpc-scorer}, {port: grpc-pick}]
    from: {{ toJson . }}
  {{- end }}
{{- end }}
