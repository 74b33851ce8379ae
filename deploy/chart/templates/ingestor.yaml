{{- $name := .Release.Name }}
{{- $small := eq .Values.size "small" }}
{{- $tls := include "kvatlas.tlsProtocol" (list $ "access") }}
{{- $selector := include "kvatlas.selector" (list $ ($small | ternary "router" "ingestor")) }}
{{- range include "kvatlas.stores" . | fromJsonArray }}
# Where engines publish that do not listen, in every size.
apiVersion: v1
kind: Service
metadata:
  name: {{ .prefix }}-events
  {{- include "kvatlas.namespace" $ }}
spec:
  selector:
    {{- include "kvatlas.workloadLabels" (dict "root" $ "role" ($small | ternary "router" "ingestor") "store" .) | nindent 4 }}
  ports:
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
---
{{- end }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ingestor
  {{- include "kvatlas.namespace" $ }}
  {{- if not $small }}
  labels:
    {{- $selector | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- $selector | nindent 4 }}
  ports:
  {{- if not .Values.stores }}
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
  {{- end }}
{{- if not $small }}
  - {name: http, port: 7501, targetPort: http{{ $tls }}}
---
# This name stands for the address of every ingestor, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ingestors
  {{- include "kvatlas.namespace" $ }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {name: http, port: 7501, targetPort: http{{ $tls }}}
{{- range include "kvatlas.stores" . | fromJsonArray }}
---
{{- /* The ingestors of one of several stores have only its pods as their pool. */}}
{{- $values := deepCopy $.Values }}
{{- if .name }}
{{- $_ := set $values "discovery" "pods" }}
{{- $_ := set $values.modelServers "matchLabels" .matchLabels }}
{{- end }}
{{- $args := prepend (include "kvatlas.poolArgs" (dict "Values" $values "Release" $.Release) | fromJsonArray) "ingestor" }}
{{- $role := dict "root" $ "name" "ingestor" "role" "ingestor" "store" . "settings" $.Values.ingestor "grace" 40
  "args" $args "ports" (dict "events" 5557 "http" 7501) "account" (ne (include "kvatlas.discovery" $) "dns") }}
{{ include "kvatlas.deployment" $role }}
---
{{ include "kvatlas.budget" $role }}
{{- end }}
{{- end }}
