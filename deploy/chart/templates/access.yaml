{{- if and .Values.access.enabled (not .Values.access.secret) }}
{{- $secret := include "kvatlas.access" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $secret).data }}
{{- $accounts := include "kvatlas.accountClients" . }}
# The certificate that all processes show to each other, and who may ask them
# (docs/guides/deploy/security.md). Made once, and kept by upgrades with all changes.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  annotations:
    # Running clients have this authority and these tokens, also after a reinstallation.
    helm.sh/resource-policy: keep
{{- if $kept }}
{{- $others := regexReplaceAll "# From access.serviceAccounts:\n.*\n?" (b64dec $kept.clients) "" | trimSuffix "\n" }}
{{- range $entry, $client := include "kvatlas.fleetClients" . | fromYaml }}
{{- if not (hasKey $kept $entry) }}
{{- $token := randAlphaNum 40 }}
{{- $_ := set $kept $entry (b64enc $token) }}
{{- $others = printf "%s\n%s %s" $others $client $token }}
{{- end }}
{{- end }}
data: {{ printf "%s\n%s" $others $accounts | b64enc | set $kept "clients" | toJson }}
{{- else if or (not .Values.access.job) (include "kvatlas.seesCluster" .) }}
{{- include "kvatlas.newCredentials" . }}
{{- else }}
    argocd.argoproj.io/sync-wave: "-2"
    {{- /* Argo CD does not compare hooks, so a change of the accounts must show here to start a sync. */}}
    checksum/service-accounts: {{ sha256sum $accounts | quote }}
---
{{ include "kvatlas.accessJob" . }}
{{- end }}
{{- end }}

{{- /* The lines of `clients` for access.serviceAccounts. `kvatlas fill-secret` knows their comment too. */}}
{{- define "kvatlas.accountClients" }}
{{- range $account, $right := .Values.access.serviceAccounts }}
{{- printf "# From access.serviceAccounts:\n%s service-account %s\n" $right $account }}
{{- end }}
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
{{- $hosts = concat $hosts (list $host (printf "%s.%s.svc" $host $.Release.Namespace)) }}
{{- end }}
{{- $own := genSignedCert (printf "%s.kvatlas" $name) (list "127.0.0.1") $hosts 3650 $authority }}
{{- $token := randAlphaNum 40 }}
{{- $metrics := randAlphaNum 40 }}
stringData:
  ca.crt: {{ toJson $authority.Cert }}
  tls.crt: {{ toJson $own.Cert }}
  tls.key: {{ toJson $own.Key }}
  token: {{ quote $token }}
  metrics-token: {{ quote $metrics }}
  {{- $ofFleet := list }}
  {{- range $entry, $client := include "kvatlas.fleetClients" . | fromYaml }}
  {{- $token := randAlphaNum 40 }}
  {{- $ofFleet = append $ofFleet (printf "%s %s" $client $token) }}
  {{ $entry }}: {{ quote $token }}
  {{- end }}
  clients: |
    administer certificate {{ $name }}.kvatlas
    administer token operators {{ $token }}
    ask token metrics {{ $metrics }}
    {{- range $ofFleet }}{{ nindent 4 . }}{{ end }}
    {{- with include "kvatlas.accountClients" . }}{{ trim . | nindent 4 }}{{ end }}
{{- end }}
