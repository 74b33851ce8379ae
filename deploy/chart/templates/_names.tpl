{{/* The labels that select the pods of a role: (list $ "scorer"). */}}
{{- define "kvatlas.selector" -}}
{{- $root := index . 0 -}}
app.kubernetes.io/name: kvatlas
app.kubernetes.io/instance: {{ quote $root.Release.Name }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{/* The labels that all pods of the release have. */}}
{{- define "kvatlas.release" -}}
{app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: {{ quote .Release.Name }}}
{{- end }}

{{/*
Follows the name in an object's metadata. Kustomize 5.8 leaves the namespace to the chart. `default` is left
out, because Helm also says that when it is given none, as in `helm template | kubectl apply -n NAME`.
*/}}
{{- define "kvatlas.namespace" }}
{{- if ne .Release.Namespace "default" }}
  namespace: {{ quote .Release.Namespace }}
{{- end }}
{{- end }}

{{/* Labels or annotations as JSON. Kubernetes takes only texts, and --set makes a boolean of true. */}}
{{- define "kvatlas.texts" -}}
{{- $texts := dict }}
{{- range $name, $value := . }}
{{- $_ := set $texts $name (kindIs "string" $value | ternary $value (toJson $value)) }}
{{- end }}
{{- toJson $texts }}
{{- end }}

{{- define "kvatlas.engineLabels" -}}
{{ include "kvatlas.texts" .Values.modelServers.matchLabels }}
{{- end }}

{{/* The InferencePool. */}}
{{- define "kvatlas.pool" -}}
{{ .Values.pool.name | default .Release.Name }}
{{- end }}

{{/* All InferencePools as a JSON list, each with name, port, matchLabels and targetPorts. */}}
{{- define "kvatlas.pools" -}}
{{- $first := pick .Values.modelServers "matchLabels" "targetPorts" }}
{{- $pools := list (merge (dict "name" (include "kvatlas.pool" .) "port" 9002) $first) }}
{{- range $name, $pool := .Values.pools }}
{{- $pools = append $pools (merge (dict "name" $name) $pool (pick $first "targetPorts")) }}
{{- end }}
{{- toJson $pools }}
{{- end }}

{{/* Not empty if the release has the Deployment RELEASE-epp. */}}
{{- define "kvatlas.hasRouter" -}}
{{- if or (eq .Values.size "small") (ne .Values.frontEnd "none") }}true{{ end }}
{{- end }}

{{/* A gateway whose endpoints are listed under `config` needs no rights, nor does a global scorer. */}}
{{- define "kvatlas.discovery" -}}
{{- $epp := dig "epp" dict (.Values.config | default dict) | default dict }}
{{- $ofGateway := or $epp.endpoints $epp.manifests (include "kvatlas.isGlobal" .) | empty | ternary "pods" "dns" }}
{{- .Values.discovery | default (eq .Values.frontEnd "picker" | ternary "kubernetes" $ofGateway) }}
{{- end }}

{{/*
The arguments by which a process finds the engines, as a JSON list. Settings of one role are
arguments, because pods of the previous release read the ConfigMap too until they are replaced.
*/}}
{{- define "kvatlas.poolArgs" -}}
{{- $discovery := include "kvatlas.discovery" . }}
{{- $args := list }}
{{- if ne $discovery "dns" }}
{{- $args = list (include "kvatlas.pool" . | quote | printf "--set=epp.pool.name=%s") `--set=epp.pool.namespace="$(NAMESPACE)"` }}
{{- end }}
{{- if eq $discovery "pods" }}
{{- $args = append $args (include "kvatlas.engineLabels" . | printf "--set=epp.pool.selector=%s") }}
{{- $args = append $args (toJson .Values.modelServers.targetPorts | printf "--set=epp.pool.ports=%s") }}
{{- else if eq $discovery "kubernetes" }}
{{- $args = append $args "--set=epp.kubernetes=true" }}
{{- with .Values.pools }}
{{- $ports := dict }}
{{- range $name, $pool := . }}{{ $_ := set $ports $name (printf ":%v" $pool.port) }}{{ end }}
{{- $args = append $args (toJson $ports | printf "--set=epp.pools=%s") }}
{{- end }}
{{- end }}
{{- toJson $args }}
{{- end }}

{{- define "kvatlas.scheme" -}}
{{ include "kvatlas.access" . | empty | ternary "http" "https" }}
{{- end }}

{{- define "kvatlas.image" -}}
{{- with .Values.image }}
{{- required "set image.repository to the image that you built from deploy/image" .repository }}:{{ .tag | default $.Chart.AppVersion }}
{{- with .digest }}@{{ . }}{{ end }}
{{- end }}
{{- end }}

{{/* The spec of a claim, from values with `size` and `storageClass`. No class means the cluster's default. */}}
{{- define "kvatlas.claim" -}}
accessModes: [ReadWriteOnce]
{{- if kindIs "string" .storageClass }}
storageClassName: {{ quote .storageClass }}
{{- end }}
resources: {requests: {storage: {{ .size }}}}
{{- end }}

{{/* The Secret with certificate and clients; empty where ports are open. */}}
{{- define "kvatlas.access" -}}
{{- if .Values.access.enabled }}
{{- .Values.access.secret | default (printf "%s-access" .Release.Name) }}
{{- end }}
{{- end }}

{{/* Not empty if the chart generates that Secret. */}}
{{- define "kvatlas.generatesAccess" -}}
{{- if and .Values.access.enabled (not .Values.access.secret) }}true{{ end }}
{{- end }}

{{/* What all processes are probed by: (list $ "/readyz" "http"). */}}
{{- define "kvatlas.probe" -}}
httpGet: {path: {{ index . 1 }}, port: {{ index . 2 }}, scheme: {{ include "kvatlas.scheme" (index . 0) | upper }}}
{{- end }}

{{/* The host that engines publish their events to. */}}
{{- define "kvatlas.events" -}}
{{ .Release.Name }}{{ if .Values.stores }}-STORE{{ end }}-events.{{ .Release.Namespace }}.svc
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

{{/*
Empty where the chart is only rendered, as in Argo CD. `lookup` then finds nothing, so an upgrade
looks like an installation. A cluster returns a list even if it has no Secrets.
*/}}
{{- define "kvatlas.seesCluster" -}}
{{- if lookup "v1" "Secret" .Release.Namespace "" }}true{{ end }}
{{- end }}

{{/*
Ends the entry of a Service's port, if the section `access` or `store` gives that port TLS: (list $ "access").
A service mesh would otherwise go by the port's name, where grpc and http mean plaintext.
*/}}
{{- define "kvatlas.tlsProtocol" -}}
{{- $config := include "kvatlas.configFile" (index . 0) | fromYaml }}
{{- $tls := eq (index . 1) "store" | ternary ($config.store).tls $config.access }}
{{- if ($tls).certificate }}, appProtocol: tls{{ end }}
{{- end }}
