{{- if and .Values.access.enabled (not .Values.access.secret) }}
{{- $name := .Release.Name }}
{{- $secret := printf "%s-access" $name }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- $accounts := "" }}
{{- range $account, $right := .Values.access.serviceAccounts }}
{{- $accounts = printf "%s# From access.serviceAccounts:\n%s service-account %s\n" $accounts $right $account }}
{{- end }}
# The certificate that all processes show to each other, and who may ask them
# (docs/guides/deploy/security.md). Made once, and kept by upgrades with all changes.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
{{- if $kept }}
{{- $others := regexReplaceAll "# From access.serviceAccounts:\n.*\n?" (b64dec $kept.data.clients) "" | trimSuffix "\n" }}
data: {{ printf "%s\n%s" $others $accounts | b64enc | set $kept.data "clients" | toJson }}
{{- else }}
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
    {{- with $accounts }}{{ trim . | nindent 4 }}{{ end }}
{{- end }}
{{- end }}
