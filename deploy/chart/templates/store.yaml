{{- if and (eq .Values.size "replicated") (not .Values.store.redis) }}
{{- range include "kvatlas.stores" . | fromJsonArray }}
{{- $role := dict "root" $ "name" "store" "role" "store" "store" . "settings" $.Values.store "grace" 40
  "args" (list "store") "ports" (dict "grpc-store" 7400 "http" 7401) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ .prefix }}-store
  {{- include "kvatlas.namespace" $ }}
  labels:
    {{- include "kvatlas.workloadLabels" $role | nindent 4 }}
  {{- /* --reuse-values keeps store.shrinkTo while the store grows again. Such a value confirms no further shrinking. */}}
  {{- with and $.Values.store.shrinkTo (lookup "apps/v1" "StatefulSet" $.Release.Namespace (printf "%s-store" .prefix)) }}
  {{- $shrinkTo := toString $.Values.store.shrinkTo }}
  {{- $grows := gt (int $.Values.store.replicas) (int .spec.replicas) }}
  {{- if or $grows (eq $shrinkTo (dig "metadata" "annotations" "kvatlas/spent-shrink-to" "" .)) }}
  annotations: {kvatlas/spent-shrink-to: {{ quote $shrinkTo }}}
  {{- end }}
  {{- end }}
spec:
  replicas: {{ $.Values.store.replicas }}
  serviceName: {{ $.Release.Name }}-store
  # Nodes are numbered from 1, and none is ready before it reaches the others.
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "kvatlas.workloadLabels" $role | nindent 6 }}
  template:
    {{- include "kvatlas.pod" $role | nindent 4 }}
  volumeClaimTemplates:
  {{- /* The API server adds the version and the kind, so a tool that compares would find a difference. */}}
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      {{- include "kvatlas.claim" $.Values.store.persistence | nindent 6 }}
---
{{ include "kvatlas.budget" $role }}
---
{{- end }}
# The nodes' own names, also while they are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-store
  {{- include "kvatlas.namespace" $ }}
  labels:
    {{- include "kvatlas.selector" (list $ "store") | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvatlas.selector" (list $ "store") | nindent 4 }}
  ports:
  - {name: grpc-store, port: 7400, targetPort: grpc-store{{ include "kvatlas.tlsProtocol" (list $ "store") }}}
  - {name: http, port: 7401, targetPort: http{{ include "kvatlas.tlsProtocol" (list $ "access") }}}
{{- end }}
