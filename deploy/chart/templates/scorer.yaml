{{- $small := eq .Values.size "small" }}
{{- $tls := include "kvatlas.tlsProtocol" (list $ "access") }}
{{- if not $small }}
{{- $role := dict "root" $ "name" "scorer" "role" "scorer" "settings" .Values.scorer "grace" 45
  "preStop" (include "kvatlas.clientsDelay" .) "args" (list "scorer") "ports" (dict "grpc-scorer" 50051 "http" 8090) }}
{{- include "kvatlas.addSglRouterPort" $role }}
{{ include "kvatlas.deployment" $role }}
---
{{ include "kvatlas.budget" $role }}
{{- end }}
{{- if or (not $small) (eq .Values.frontEnd "none") }}
{{- $pods := $small | ternary "router" "scorer" }}
{{- $ports := printf "- {name: grpc-scorer, port: 50051, targetPort: grpc-scorer%s}\n- {name: http, port: 8090, targetPort: http%s}" $tls $tls }}
---
# This name stands for every ready scorer. Pickers and gRPC clients choose among them.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-scorer
  {{- include "kvatlas.namespace" $ }}
  {{- /* Prometheus scrapes the Services with labels, and the one pod of a small release has RELEASE-epp. */}}
  {{- if not $small }}
  labels:
    {{- include "kvatlas.selector" (list $ "scorer") | nindent 4 }}
  {{- end }}
spec:
  clusterIP: None
  selector:
    {{- include "kvatlas.selector" (list $ $pods) | nindent 4 }}
  ports:
  {{- $ports | nindent 2 }}
{{- if and (eq .Values.frontEnd "none") (include "kvatlas.isExposed" .) }}
---
{{ include "kvatlas.clientsService" (list $ $pods $ports) }}
{{- end }}
{{- end }}
