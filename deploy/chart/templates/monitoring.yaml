{{- if .Values.monitoring.enabled }}
{{- $name := printf "%s-kvatlas" .Release.Name }}
{{- $ours := printf `namespace=%q,service=~"%s-(epp|ingestor|scorer|store)"` .Release.Namespace .Release.Name }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "kvatlas.namespace" $ }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  selector:
    matchLabels: {{ include "kvatlas.release" . }}
  endpoints:
  - port: http
    interval: {{ .Values.monitoring.interval }}
    {{- with include "kvatlas.access" . }}
    scheme: https
    tlsConfig:
      ca: {secret: {name: {{ . }}, key: ca.crt}}
      serverName: {{ $.Release.Name }}.kvatlas
    authorization:
      credentials: {name: {{ . }}, key: metrics-token}
    {{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "kvatlas.namespace" $ }}
  labels: {{ toJson .Values.monitoring.labels }}
spec:
  groups:
  - name: {{ $name }}
    rules:
    {{- $roles := include "kvatlas.hasRouter" . | empty | ternary list (list "epp") }}
    {{- if eq .Values.size "replicated" }}
    {{- $roles = concat $roles (list "ingestor" "scorer") (empty .Values.store.redis | ternary (list "store") list) }}
    {{- end }}
    {{- $alerts := .Files.Get "files/alerts.yaml" }}
    {{- if eq .Values.frontEnd "none" }}
    {{- /* Without pickers, an unknown model, a missing tokenizer or a cancellation is a scheduler's failed call. */}}
    {{- $alerts = replace "invalid_argument|" "invalid_argument|not_found|failed_precondition|cancelled|" $alerts }}
    {{- end }}
    {{- if .Values.stores }}
    {{- /* Each store has a quorum of its own. */}}
    {{- $quorum := `kvatlas_store_raft_quorum{job="kvatlas"}` }}
    {{- $alerts = replace (printf "max(%s)" $quorum) (printf `max by (store) (label_replace(%s, "store", "$1", "pod", "(.*)-[0-9]+"))` $quorum) $alerts }}
    {{- end }}
    {{- /* A rule that reads its own alert must not see that of another release. */}}
    {{- $alerts = replace "ALERTS{" (printf "ALERTS{namespace=%q,release=%q," .Release.Namespace .Release.Name) $alerts }}
    {{- $release := dict "namespace" .Release.Namespace "release" .Release.Name }}
    {{- $group := first (fromYaml $alerts).groups }}
    {{- range $rule := include "kvatlas.queries" (list . $group.rules) | fromJsonArray }}
    {{- if eq $rule.alert "KVAtlasDown" }}
    {{- range $roles }}
    {{- $service := printf "%s-%s" $.Release.Name . }}
    {{- $selector := printf "namespace=%q,service=%q" $.Release.Namespace $service }}
    {{- $labels := merge (dict "service" $service) $release }}
    {{- $summary := replace "process of KVAtlas" (printf "pod of %s" $service) $rule.annotations.summary }}
    {{- include "kvatlas.alert" (list $rule $selector $labels $summary) | nindent 4 }}
    {{- end }}
    {{- else }}
    {{- include "kvatlas.alert" (list $rule $ours $release $rule.annotations.summary) | nindent 4 }}
    {{- end }}
    {{- end }}
---
{{- $panels := list }}
{{- $source := dict "type" "prometheus" "uid" "${source}" }}
{{- range $index, $panel := include "kvatlas.queries" (list . (.Files.Get "files/panels.yaml" | fromYamlArray)) | fromJsonArray }}
{{- $place := dict "w" 8 "h" 7 "x" (mod $index 3 | mul 8) "y" (div $index 3 | mul 7) }}
{{- $target := dict "refId" "A" "expr" (replace `job="kvatlas"` $ours $panel.expr) "legendFormat" $panel.legend }}
{{- $panels = append $panels (dict "id" (add1 $index) "type" "timeseries" "title" $panel.title "gridPos" $place
  "datasource" $source "targets" (list $target)
  "fieldConfig" (dict "defaults" (dict "unit" $panel.unit "min" 0) "overrides" list)) }}
{{- end }}
{{- $variable := dict "name" "source" "type" "datasource" "query" "prometheus" "label" "Data source" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  {{- include "kvatlas.namespace" $ }}
  labels: {grafana_dashboard: "1"}
data:
  {{ $name }}.json: |
    {{- dict "uid" (printf "%s/%s" .Release.Namespace $name | sha1sum | trunc 12) "title" (printf "KVAtlas: %s" .Release.Name)
      "schemaVersion" 39 "refresh" "30s" "time" (dict "from" "now-1h" "to" "now")
      "templating" (dict "list" (list $variable)) "panels" $panels | toPrettyJson | nindent 4 }}
{{- end }}

{{- /* Alerts or panels as JSON, with those of its own pickers or else those of llm-d's: (list $ QUERIES). */}}
{{- define "kvatlas.queries" }}
{{- $root := index . 0 }}
{{- $kept := list }}
{{- $absent := eq $root.Values.frontEnd "none" | ternary "kvatlas_(epp|gateway)_|inference_" "llm_d_epp_" }}
{{- range index . 1 }}
{{- if not (regexMatch $absent .expr) }}
{{- $kept = replace `plugin_name!=""` (printf "namespace=%q" $root.Release.Namespace) .expr | set . "expr" | append $kept }}
{{- end }}
{{- end }}
{{- toJson $kept }}
{{- end }}

{{- /* A rule of files/alerts.yaml for the series of a selector: (list RULE SELECTOR FURTHER_LABELS SUMMARY). */}}
{{- define "kvatlas.alert" }}
{{- $rule := index . 0 -}}
- alert: {{ $rule.alert }}
  expr: {{ $rule.expr | replace `job="kvatlas"` (index . 1) | toJson }}
  {{- with $rule.for }}
  for: {{ . }}
  {{- end }}
  labels: {{ merge dict $rule.labels (index . 2) | toJson }}
  annotations: {summary: {{ index . 3 | toJson }}}
{{- end }}
