{{- $name := .Release.Name }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-kvatlas
  {{- include "kvatlas.namespace" $ }}
data:
  {{- if include "kvatlas.generatesAccess" . }}
  service-accounts: |
    # The clients of access.serviceAccounts.
    {{- range $account, $right := .Values.access.serviceAccounts }}
    {{ $right }} service-account {{ $account }}
    {{- end }}
  {{- end }}
  # docs/reference/configuration.md. One file for all roles.
  config.yaml: |
    {{- include "kvatlas.configFile" . | nindent 4 }}
  {{- range include "kvatlas.stores" . | fromJsonArray }}
  {{- if .name }}
  {{- $config := include "kvatlas.configFile" $ | fromYaml }}
  {{- $_ := set $config "cluster" .name }}
  {{- $_ := set $config "store" (include "kvatlas.storeSection" (list $ $config.store .) | fromJson) }}
  {{- $_ := unset $config.scorer "stores" }}
  # For the nodes and the ingestors of one store.
  store-{{ .name }}.yaml: |
    {{- toYaml $config | nindent 4 }}
  {{- end }}
  {{- end }}

{{- define "kvatlas.configFile" }}
{{- $base := include "kvatlas.config" . | fromYaml }}
{{- with $base.Error }}{{ fail . }}{{ end }}
{{- $config := mergeOverwrite $base (include "kvatlas.fleet" . | fromJson).config .Values.config }}
{{- /* "kvatlas.allowArgs" passes these lists. */}}
{{- with $config.access }}{{ $_ := set $config "access" (omit . "networks") }}{{ end }}
{{- if .Values.stores }}{{ include "kvatlas.followStores" (list . $config) }}{{ end }}
{{- toYaml $config }}
{{- end }}

{{- define "kvatlas.config" }}
{{- $name := .Release.Name }}
{{- $small := eq .Values.size "small" }}
{{- $access := include "kvatlas.access" . }}
{{- $certificate := "{certificate: /etc/kvatlas-access/tls.crt, key: /etc/kvatlas-access/tls.key, ca: /etc/kvatlas-access/ca.crt}" | fromYaml }}
telemetry: {log_format: json}
{{- if $access }}
access: {{ merge (dict "clients" "/etc/kvatlas-access/clients") $certificate | toJson }}
{{- end }}
{{- with .Values.models }}
models: {{ toJson . }}
{{- end }}
ingest:
  replay_port: {{ .Values.modelServers.replayPort | toJson }}
  {{- with .Values.modelServers.eventPort }}
  connect:
  - address: tcp://{{ $name }}-engines:{{ . }}
    {{- with $.Values.modelServers.replayPort }}
    replay: tcp://{{ $name }}-engines:{{ . }}
    {{- end }}
  {{- end }}
  {{- if not (include "kvatlas.hasRouter" .) }}
  {{- /* No picker removes the engines whose pods have ended. This is sooner than KVAtlasFinding fires. */}}
  forget_after: 3m
  {{- end }}
  queue_bytes: {{ include "kvatlas.share" (list ($small | ternary .Values.small .Values.ingestor) ($small | ternary 0.03 0.12)) }}
scorer:
  index_memory: {{ include "kvatlas.share" (list ($small | ternary .Values.small .Values.scorer) ($small | ternary 0.25 0.35)) }}
{{- $buffered := include "kvatlas.share" (list ($small | ternary .Values.small .Values.router) ($small | ternary 0.06 0.25)) }}
{{- /* In a router, bodies may take half of the limit and the process itself 320 MiB. Open requests get the rest. */}}
{{- $streamsMiB := include "kvatlas.share" (list ($small | ternary .Values.small .Values.router) ($small | ternary 0.125 0.5)) | trimSuffix "MiB" }}
{{- $streamsKiB := sub $streamsMiB ($small | ternary 0 320) | max 32 | mul 1024 }}
{{- /* An open request counts as 128 KiB in a gateway, and as 64 KiB in a picker. */}}
gateway:
  buffered_bytes: {{ $buffered }}
  requests: {{ div $streamsKiB 128 }}
  {{- if and $small .Values.small.persistence.enabled }}
  {{- /* The next pod waits for the volume, and nobody is served meanwhile. */}}
  drain_delay: 1s
  drain_timeout: 10s
  {{- end }}
epp:
  {{- if not $small }}
  {{- /* Every role reports to the scorers, and passes its operators' questions on to them. */}}
  scorers: ["{{ if $access }}https://{{ end }}{{ $name }}-scorer:50051"]
  {{- end }}
  {{- $tls := .Values.modelServers.tls | default dict }}
  {{- if $tls.enabled }}
  pool:
    scheme: https
    {{- with $tls.serverName }}
    server_name: {{ quote . }}
    {{- end }}
  {{- end }}
  {{- if and (eq (include "kvatlas.discovery" .) "dns") (not (include "kvatlas.isGlobal" .)) }}
  endpoints:
  {{- range .Values.modelServers.targetPorts }}
  - {{ if $tls.enabled }}https://{{ end }}{{ $name }}-engines:{{ . }}
  {{- end }}
  {{- end }}
  serve: {health_checking: true, buffered_bytes: {{ $buffered }}, streams: {{ div $streamsKiB 64 }}}
{{- /* A folder of its own: a volume may have a lost+found that only root can read. */}}
store:
  {{- if $small }}
  data: /var/lib/kvatlas/index
  {{- else if .Values.store.redis }}
  backend: redis
  redis: {{ toJson .Values.store.redis }}
  {{- else }}
  backend: raft
  data: /var/lib/kvatlas/index
  bootstrap: true
  {{- if $access }}
  tls: {{ toJson $certificate }}
  {{- end }}
  addresses:
  {{- range untilStep 1 (int .Values.store.replicas | add1 | int) 1 }}
  - {{ $name }}-store-{{ . }}.{{ $name }}-store:7400
  {{- end }}
  peers:
  {{- range untilStep 1 (int .Values.store.replicas | add1 | int) 1 }}
    "{{ . }}": {{ $name }}-store-{{ . }}.{{ $name }}-store:7400
  {{- end }}
  {{- end }}
{{- end }}
