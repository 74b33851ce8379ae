{{- /*
The credentials belong to the operator, who edits them (docs/guides/deploy/secure-helm.md). A rollback
applies an old manifest, so Helm creates them by hooks, which are rendered only while their Secret is absent.
*/}}
{{- if include "kvatlas.generatesAccess" . }}
{{- $secret := include "kvatlas.access" . }}
{{- $installed := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- if not $installed.data }}
# The certificate that all processes show to each other, and who may ask them.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  {{- include "kvatlas.namespace" $ }}
{{- if include "kvatlas.seesCluster" . }}
  {{- include "kvatlas.createdOnce" . | nindent 2 }}
{{- include "kvatlas.newCredentials" . }}
{{- else }}
  {{- /* No hook, because Argo CD would prune the Secret. */}}
  annotations:
    helm.sh/resource-policy: keep
{{- if include "kvatlas.usesAccessJob" . }}
    argocd.argoproj.io/sync-wave: "-2"
---
{{ include "kvatlas.accessJob" . }}
{{- else }}
{{- include "kvatlas.newCredentials" . }}
{{- end }}
{{- end }}
{{- else if include "kvatlas.sharesIndex" . }}
{{- $hasTokens := pick $installed.data "peer-token" "scheduler-token" }}
{{- if not (or $hasTokens (lookup "v1" "Secret" .Release.Namespace (printf "%s-fleet" $secret))) }}
# The tokens for other clusters, of a release that was installed without them.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}-fleet
  {{- include "kvatlas.namespace" $ }}
  {{- include "kvatlas.createdOnce" . | nindent 2 }}
stringData:
  {{- include "kvatlas.newTokens" (list (include "kvatlas.fleetClients" . | fromYaml) list) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The metadata of such a hook. Helm's marks of ownership let a manifest that has the Secret adopt it. */}}
{{- define "kvatlas.createdOnce" -}}
labels: {app.kubernetes.io/managed-by: Helm}
annotations:
  helm.sh/hook: pre-install,pre-upgrade
  helm.sh/resource-policy: keep
  meta.helm.sh/release-name: {{ quote .Release.Name }}
  meta.helm.sh/release-namespace: {{ quote .Release.Namespace }}
{{- end }}

{{- /* The tokens for other clusters, by their entries. `kvatlas fill-secret` knows these entries too. */}}
{{- define "kvatlas.fleetClients" }}
{{- if include "kvatlas.sharesIndex" . }}
peer-token: sample token peers
scheduler-token: ask token schedulers
{{- end }}
{{- end }}

{{- define "kvatlas.newCredentials" }}
{{- $name := .Release.Name }}
{{- $authority := genCA (printf "%s-kvatlas" $name) 3650 }}
{{- $hosts := list (printf "%s.kvatlas" $name) "localhost" (printf "*.%s" (include "kvatlas.storeDomain" .)) }}
{{- range untilStep 1 10 1 }}
{{- $hosts = append $hosts (printf "%s-store-%d.%s-store" $name . $name) }}
{{- end }}
{{- range list "epp" "pick" "scorer" "ingestor" }}
{{- $host := printf "%s-%s" $name . }}
{{- $service := printf "%s.%s.svc" $host $.Release.Namespace }}
{{- $hosts = concat $hosts (list $host $service (printf "%s.cluster.local" $service)) }}
{{- end }}
{{- $own := genSignedCert (printf "%s.kvatlas" $name) (list "127.0.0.1") $hosts 3650 $authority }}
{{- $clients := dict "token" "administer token operators" "metrics-token" "ask token metrics" }}
{{- $clients = include "kvatlas.fleetClients" . | fromYaml | merge $clients }}
stringData:
  ca.crt: {{ toJson $authority.Cert }}
  tls.crt: {{ toJson $own.Cert }}
  tls.key: {{ toJson $own.Key }}
  {{- include "kvatlas.newTokens" (list $clients (printf "administer certificate %s.kvatlas" $name | list)) }}
{{- end }}

{{- /* An entry with a new token for each client, and last the entry `clients`: (list CLIENTS-BY-ENTRY FIRST-LINES). */}}
{{- define "kvatlas.newTokens" }}
  {{- $lines := index . 1 }}
  {{- range $entry, $client := index . 0 }}
  {{- $token := randAlphaNum 40 }}
  {{- $lines = append $lines (printf "%s %s" $client $token) }}
  {{ $entry }}: {{ quote $token }}
  {{- end }}
  clients: |
    {{- join "\n" $lines | nindent 4 }}
{{- end }}
