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

{{- define "kvatlas.newCredentials" }}
{{- $name := .Release.Name }}
{{- $authority := genCA (printf "%s-kvatlas" $name) 3650 }}
{{- $hosts := list (printf "%s.kvatlas" $name) "localhost" }}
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
  clients: |
    administer certificate {{ $name }}.kvatlas
    administer token operators {{ $token }}
    ask token metrics {{ $metrics }}
    {{- with include "kvatlas.accountClients" . }}{{ trim . | nindent 4 }}{{ end }}
{{- end }}
