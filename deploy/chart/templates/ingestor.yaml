{{- $name := .Release.Name }}
{{- $small := eq .Values.size "small" }}
{{- $selector := include "kvatlas.selector" (list $ ($small | ternary "router" "ingestor")) }}
# Where engines publish that do not listen, in every size.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-events
spec:
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {name: events, port: 5557, targetPort: events}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ingestor
  {{- if not $small }}
  labels:
    {{- $selector | nindent 4 }}
  {{- end }}
spec:
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {name: events, port: 5557, targetPort: events}
{{- if not $small }}
  - {name: http, port: 7501, targetPort: http}
---
# This name stands for the address of every ingestor, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-ingestors
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- $selector | nindent 4 }}
  ports:
  - {name: http, port: 7501, targetPort: http}
---
{{- $args := prepend (include "kvatlas.poolArgs" . | fromJsonArray) "ingestor" }}
{{- $role := dict "root" $ "name" "ingestor" "role" "ingestor" "settings" .Values.ingestor "grace" 40
  "args" $args "ports" (dict "events" 5557 "http" 7501) "account" (ne (include "kvatlas.discovery" .) "dns") }}
{{ include "kvatlas.deployment" $role }}
---
{{ include "kvatlas.budget" $role }}
{{- end }}
