{{- if .Values.networkPolicy.enabled }}
# Engines' event sockets and health checks know no clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-kvatlas
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: {{ .Release.Name }}}
  policyTypes: [Ingress]
  ingress:
  - from:                     # each other
    - podSelector:
        matchLabels: {app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: {{ .Release.Name }}}
  {{- $gateway := eq .Values.frontEnd "gateway" }}
  - ports: {{ $gateway | ternary "[{port: api}]" "[{port: grpc-ext-proc}, {port: grpc-health}]" }}
    {{- if or $gateway (ne .Values.provider "gke") }}
    {{- with .Values.networkPolicy.clients }}
    from: {{ toJson . }}
    {{- end }}
    {{- end }}
  - ports: [{port: events}]
    from:
    - podSelector:
        matchLabels: {{ include "kvatlas.engineLabels" . }}
  {{- with .Values.networkPolicy.operators }}
  - ports: [{port: http}, {port: grpc-scorer}]
    from: {{ toJson . }}
  {{- end }}
{{- end }}
