{{- /* Pickers or gateways. In the small size the same process has the index, too. */}}
{{- $small := eq .Values.size "small" }}
{{- $gateway := eq .Values.frontEnd "gateway" }}
{{- $kubernetes := eq (include "kvatlas.discovery" .) "kubernetes" }}
{{- $selects := or (not $kubernetes) .Values.pool.create .Values.modelServers.eventPort }}
{{- if and $selects (not .Values.modelServers.matchLabels) }}
{{- fail "set modelServers.matchLabels to the labels of the engines' pods, such as --set modelServers.matchLabels.app=vllm-qwen3-32b" }}
{{- end }}
{{- if regexMatch ":[^/]*$" .Values.image.repository }}
{{- fail (printf "image.repository is %q; write it without a tag, and set image.tag" .Values.image.repository) }}
{{- end }}
{{- if and $gateway .Values.httpRoute.create }}
{{- fail (printf "httpRoute.create needs frontEnd=picker; with frontEnd=gateway leave it out, and route to port 80 of the Service %s-epp" .Release.Name) }}
{{- end }}
{{- $args := list ($gateway | ternary "gateway" ($small | ternary "standalone" "epp")) }}
{{- if $kubernetes }}
{{- $args = concat $args (list "--kubernetes" (printf "--pool-name=%s" (include "kvatlas.pool" .)) "--pool-namespace=$(NAMESPACE)") }}
{{- end }}
{{- $ports := dict "http" (or $small $gateway | ternary 8090 9090) }}
{{- if $gateway }}
{{- $_ := set $ports "api" 8080 }}
{{- else }}
{{- $args = append $args "--set=drain_timeout=120s" }}
{{- $ports = merge $ports (dict "grpc-ext-proc" 9002 "grpc-health" 9003) }}
{{- end }}
{{- if $small }}
{{- $ports = merge $ports (dict "events" 5557 "grpc-scorer" 50051) }}
{{- end }}
{{- $claim := and $small .Values.small.persistence.enabled | ternary (printf "%s-data" .Release.Name) "" }}
{{- /* Pickers let streams end for 120 s, gateways answers for 10 minutes. */}}
{{- $role := dict "root" $ "name" "epp" "role" "router" "settings" ($small | ternary .Values.small .Values.router)
  "args" $args "ports" $ports "grace" ($gateway | ternary 650 130) "account" $kubernetes "claim" $claim }}
{{ include "kvatlas.deployment" $role }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-epp
  labels:
    {{- include "kvatlas.selector" (list $ "router") | nindent 4 }}
spec:
  selector:
    {{- include "kvatlas.selector" (list $ "router") | nindent 4 }}
  ports:
  {{- if $gateway }}
  - {name: api, port: 80, targetPort: api}
  {{- else }}
  - {name: grpc-ext-proc, port: 9002, targetPort: grpc-ext-proc, appProtocol: http2}
  - {name: grpc-health, port: 9003, targetPort: grpc-health}
  {{- end }}
  - {name: http, port: {{ $ports.http }}, targetPort: http}
  {{- if $small }}
  - {name: events, port: 5557, targetPort: events}
  - {name: grpc-scorer, port: 50051, targetPort: grpc-scorer}
  {{- end }}
{{- if not $small }}
---
{{ include "kvatlas.budget" $role }}
{{- end }}
{{- if $claim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
spec:
  accessModes: [ReadWriteOnce]
  storageClassName: {{ .Values.small.persistence.storageClass | toJson }}
  resources: {requests: {storage: {{ .Values.small.persistence.size }}}}
{{- end }}
