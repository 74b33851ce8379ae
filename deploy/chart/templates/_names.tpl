{{/* The labels that select the pods of a role: (list $ "scorer"). */}}
{{- define "kvatlas.selector" -}}
{{- $root := index . 0 -}}
app.kubernetes.io/name: kvatlas
app.kubernetes.io/instance: {{ $root.Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* The labels of the engines' pods. Kubernetes takes only texts, and --set makes a boolean of true. */}}
{{- define "kvatlas.engineLabels" -}}
{{- $labels := dict }}
{{- range $name, $value := .Values.modelServers.matchLabels }}
{{- $_ := set $labels $name (toJson $value | trimAll "\"") }}
{{- end }}
{{- toJson $labels }}
{{- end }}

{{/* The InferencePool. */}}
{{- define "kvatlas.pool" -}}
{{ .Values.pool.name | default .Release.Name }}
{{- end }}

{{- define "kvatlas.discovery" -}}
{{ .Values.discovery | default (eq .Values.frontEnd "picker" | ternary "kubernetes" "dns") }}
{{- end }}

{{/* The Secret with certificate and clients; empty where ports are open. */}}
{{- define "kvatlas.access" -}}
{{- if .Values.access.enabled }}
{{- .Values.access.secret | default (printf "%s-access" .Release.Name) }}
{{- end }}
{{- end }}

{{/* What all processes are probed by: (list $ "/readyz"). */}}
{{- define "kvatlas.probe" -}}
httpGet: {path: {{ index . 1 }}, port: http, scheme: {{ include "kvatlas.access" (index . 0) | empty | ternary "HTTP" "HTTPS" }}}
{{- end }}

{{/* The host that engines publish their events to. */}}
{{- define "kvatlas.events" -}}
{{ .Release.Name }}-{{ eq .Values.size "small" | ternary "epp" "ingestor" }}.{{ .Release.Namespace }}.svc
{{- end }}

{{/* A share of a memory limit: (list .Values.scorer 0.25). */}}
{{- define "kvatlas.share" -}}
{{- $limit := toString (index . 0).resources.limits.memory -}}
{{- if not (regexMatch "^[0-9]+(Mi|Gi)$" $limit) }}
{{- fail (printf "resources.limits.memory is %q; write it in whole Mi or Gi, such as 4Gi" $limit) }}
{{- end }}
{{- $unit := hasSuffix "Gi" $limit | ternary 1024 1 -}}
{{ mulf (regexFind "^[0-9]+" $limit | float64) $unit (index . 1) | int }}MiB
{{- end }}
