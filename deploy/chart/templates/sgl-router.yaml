{{- with (.Values.sglRouter).model }}
{{- if not (and $.Values.sglRouter.clients $.Values.networkPolicy.enabled) }}
{{- fail "sglRouter.model opens a port without TLS or tokens; list the router's pods in sglRouter.clients, such as [{podSelector: {matchLabels: {app: sgl-router}}}], and keep networkPolicy.enabled=true" }}
{{- end }}
{{- $isConfigured := false }}
{{- range (include "kvatlas.configFile" $ | fromYaml).models }}
{{- $hasSglangKeys := and (eq (toString .profile) "engine") (hasPrefix "sglang" (toString .server)) (not .engine) }}
{{- $isConfigured = or $isConfigured (and $hasSglangKeys (eq .name $.Values.sglRouter.model)) }}
{{- end }}
{{- if not $isConfigured }}
{{- fail (printf "sglRouter.model needs this entry in models: {name: %s, server: sglang, profile: engine}" .) }}
{{- end }}
# Not headless, because sgl-router keeps one connection and balances nothing.
apiVersion: v1
kind: Service
metadata:
  name: {{ $.Release.Name }}-sgl-indexer
  {{- include "kvatlas.namespace" $ }}
spec:
  selector:
    {{- include "kvatlas.selector" (list $ (eq $.Values.size "small" | ternary "router" "scorer")) | nindent 4 }}
  ports:
  - {name: grpc-sgl-router, port: 50052, targetPort: grpc-sgl-router}
{{- end }}

{{- /*
Adds the port to a role with a scorer. Takes the dict of "kvatlas.pod". The settings are arguments,
because old pods read the ConfigMap too.
*/}}
{{- define "kvatlas.addSglRouterPort" }}
{{- with (.root.Values.sglRouter).model }}
{{- $_ := set $.ports "grpc-sgl-router" 50052 }}
{{- $args := list `--set=scorer.sgl_router.listen=":50052"` (printf "--set=scorer.sgl_router.model=%q" .) }}
{{- $_ := set $ "args" (concat $.args $args) }}
{{- end }}
{{- end }}
