{{- /* Pickers or gateways. In the small size the same process has the index, too. */}}
{{- if include "kvatlas.hasRouter" . }}
{{- $name := .Release.Name }}
{{- $small := eq .Values.size "small" }}
{{- $tls := include "kvatlas.tlsProtocol" (list $ "access") }}
{{- $gateway := eq .Values.frontEnd "gateway" }}
{{- $picker := eq .Values.frontEnd "picker" }}
{{- $discovery := include "kvatlas.discovery" . }}
{{- $claim := and $small .Values.small.persistence.enabled | ternary (printf "%s-data" $name) "" }}
{{- /* Only pods behind a headless Service wait. With a volume, the next pod could not start meanwhile. */}}
{{- $wait := 0 }}
{{- if or (not $small) (and (eq .Values.frontEnd "none") (not $claim)) }}
{{- /* `helm upgrade --reuse-values` from a chart without this value brings no default. */}}
{{- $wait = kindIs "invalid" .Values.router.preStopSeconds | ternary (include "kvatlas.clientsDelay" .) .Values.router.preStopSeconds | int }}
{{- end }}
{{- $args := include "kvatlas.poolArgs" . | fromJsonArray }}
{{- $args = prepend $args ($gateway | ternary "gateway" ($small | ternary "standalone" "epp")) }}
{{- if .Values.modelServers.deletionCost }}
{{- $args = append $args "--set=epp.pool.deletion_cost=true" }}
{{- end }}
{{- $ports := dict "http" (or $small $gateway | ternary 8090 9090) }}
{{- if $gateway }}
{{- $_ := set $ports "api" 8080 }}
{{- if (.Values.gateway).disaggregatedPrefill }}
{{- $args = append $args "--set=gateway.hand_over=true" }}
{{- end }}
{{- else if $picker }}
{{- $args = append $args (empty $claim | ternary "--set=drain_timeout=120s" "--set=drain_timeout=10s") }}
{{- $ports = merge $ports (dict "grpc-ext-proc" 9002 "grpc-health" 9003) }}
{{- end }}
{{- if $small }}
{{- $ports = merge $ports (dict "events" 5557 "grpc-scorer" 50051) }}
{{- if not $claim }}
{{- $args = append $args (printf "--set=store.copy_from=%s://%s-epp:8090" (include "kvatlas.scheme" .) $name) }}
{{- end }}
{{- else }}
{{- $pickAddress := (.Values.config.epp).pick_grpc }}
{{- if not $pickAddress }}
{{- $args = append $args `--set=epp.pick_grpc=":50051"` }}
{{- end }}
{{- $_ := set $ports "grpc-pick" ($pickAddress | default 50051 | toString | regexFind "[0-9]+$" | int) }}
{{- end }}
{{- /*
Engines of a release that was small may publish to this Service. It then selects all pods of the
release, and each of its ports leads to those that have a port of that name.
*/}}
{{- $passesEvents := .Values.events.atEpp }}
{{- if kindIs "invalid" $passesEvents }}
{{- range lookup "v1" "Service" .Release.Namespace (printf "%s-epp" $name) | dig "spec" "ports" list }}
{{- $passesEvents = or $passesEvents (eq .name "events") }}
{{- end }}
{{- end }}
{{- $passesEvents = and (not $small) (not .Values.stores) (not (empty $passesEvents)) }}
{{- $http := $passesEvents | ternary "http-router" "http" }}
{{- /* After the hook, pickers let streams end for 120 s, gateways answers for 10 minutes. */}}
{{- $settings := $small | ternary (merge (dict "replicas" 1) .Values.small) .Values.router }}
{{- $role := dict "root" $ "name" "epp" "role" "router" "settings" $settings
  "args" $args "ports" $ports "httpName" $http "grace" ($gateway | ternary 650 130) "account" (ne $discovery "dns") "claim" $claim
  "preStop" $wait }}
{{- $service := .Values.service | default dict }}
{{- $isExposed := include "kvatlas.isExposed" . }}
{{- $forClients := $gateway | ternary (printf "- {name: api, port: %d, targetPort: api}" ((.Values.gateway).tlsSecret | empty | ternary 80 443))
  "- {name: grpc-ext-proc, port: 9002, targetPort: grpc-ext-proc, appProtocol: http2}\n- {name: grpc-health, port: 9003, targetPort: grpc-health}" }}
{{- range .Values.pools }}
{{- $port := printf "grpc-pool-%v" .port }}
{{- $_ := set $ports $port .port }}
{{- $forClients = printf "%s\n- {name: %s, port: %v, targetPort: %s, appProtocol: http2}" $forClients $port .port $port }}
{{- end }}
{{- if $small }}{{ include "kvatlas.addSglRouterPort" $role }}{{ end }}
{{ include "kvatlas.deployment" $role }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-epp
  {{- include "kvatlas.namespace" $ }}
  labels:
    {{- include "kvatlas.selector" (list $ "router") | nindent 4 }}
  {{- if and $service.annotations (not $isExposed) }}
  annotations: {{ include "kvatlas.texts" $service.annotations }}
  {{- end }}
spec:
  selector:
    {{- $passesEvents | ternary (include "kvatlas.release" .) (include "kvatlas.selector" (list $ "router")) | nindent 4 }}
  ports:
  {{- if or $gateway $picker }}
  {{- $forClients | nindent 2 }}
  {{- end }}
  - {name: http, port: {{ $ports.http }}, targetPort: {{ $http }}{{ $tls }}}
  {{- if or $small $passesEvents }}
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
  {{- end }}
  {{- if $small }}
  - {name: grpc-scorer, port: 50051, targetPort: grpc-scorer{{ $tls }}}
  {{- else }}
  - {name: grpc-pick, port: 50051, targetPort: grpc-pick{{ $tls }}}
  {{- end }}
{{- if and $isExposed (or $gateway $picker) }}
---
{{ include "kvatlas.clientsService" (list $ "router" $forClients) }}
{{- end }}
{{- if not $small }}
---
{{ include "kvatlas.budget" $role }}
---
# This name stands for every ready picker, so that gRPC clients can balance their Pick calls.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-pick
  {{- include "kvatlas.namespace" $ }}
spec:
  clusterIP: None
  selector:
    {{- include "kvatlas.selector" (list $ "router") | nindent 4 }}
  ports:
  - {name: grpc-pick, port: {{ get $ports "grpc-pick" }}, targetPort: grpc-pick{{ $tls }}}
{{- end }}
{{- if $claim }}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  {{- include "kvatlas.namespace" $ }}
  {{- $persistence := deepCopy .Values.small.persistence }}
  {{- $live := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim }}
  {{- if and $live (not (dig "metadata" "labels" "app.kubernetes.io/name" "" $live)) }}
  {{- /* Claims without this label were applied with a class of null. Leaving it out would clear it. */}}
  {{- $_ := set $persistence "storageClass" ($persistence.storageClass | default $live.spec.storageClassName) }}
  {{- else }}
  labels: {{ include "kvatlas.release" . }}
  {{- end }}
spec:
  {{- include "kvatlas.claim" $persistence | nindent 2 }}
{{- end }}
{{- end }}
