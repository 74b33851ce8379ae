{{- /*
Finds a mistake in the settings before an upgrade. No rollout would stall on one that pods reload,
and with a volume the old pod ends before the new one starts.
*/}}
{{- $name := .Release.Name }}
{{- $access := include "kvatlas.access" . }}
{{- $small := eq .Values.size "small" }}
{{- $recreates := and $small .Values.small.persistence.enabled .Values.config }}
{{- $installed := dig "data" "config.yaml" "" (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-kvatlas" $name)) }}
{{- $changes := and (or .Values.config .Values.models (.Values.fleet).peers) (ne (trim $installed) (include "kvatlas.configFile" . | trim)) }}
{{- if and $installed (or $recreates $changes)
  (or (not $access) (lookup "v1" "Secret" .Release.Namespace $access)) }}
{{- $role := eq .Values.frontEnd "gateway" | ternary "gateway" ($small | ternary "standalone" "epp") }}
{{- $args := concat (list "config" "check" "--role" $role) (include "kvatlas.poolArgs" . | fromJsonArray) }}
{{- with include "kvatlas.ownNetworks" . | fromJson }}{{ $args = append $args (toJson . | printf "--set=access.networks=%s") }}{{ end }}
{{- if not $recreates }}{{ $args = append $args "--no-files" }}{{ end }}
{{- $pod := include "kvatlas.pod" (dict "root" $ "role" "check" "settings" (include "kvatlas.hookSettings" $ | fromYaml) "args" $args "ports" (dict "http" 8090) "grace" 1) | fromYaml }}
{{- $container := omit (first $pod.spec.containers) "ports" "startupProbe" "livenessProbe" "readinessProbe" "resources" }}
{{- $_ := set $container "resources" (fromYaml "{requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 1Gi}}") }}
{{- $config := fromYaml `{name: config, downwardAPI: {items: [{path: config.yaml, fieldRef: {fieldPath: "metadata.annotations['config']"}}]}}` }}
{{- $spec := dict "restartPolicy" "Never" "containers" (list $container) "volumes" (prepend (rest $pod.spec.volumes) $config) }}
{{- /* The old pod holds the user's claims, which perhaps only one node can mount. */}}
{{- if and .Values.volumes (not .Values.affinity) }}
{{- $router := dict "matchLabels" (include "kvatlas.selector" (list $ "router") | fromYaml) }}
{{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $router }}
{{- $_ := set $spec "affinity" (dict "podAffinity" (dict "preferredDuringSchedulingIgnoredDuringExecution" (list (dict "weight" 100 "podAffinityTerm" $term)))) }}
{{- end }}
{{- $hook := include "kvatlas.hookMetadata" $pod.metadata | fromYaml }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-config-check
  {{- include "kvatlas.namespace" $ }}
  labels: {{ toJson $hook.labels }}
  annotations:
    {{- $own := dict "helm.sh/hook" "pre-upgrade" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded"
      "helm.sh/hook-output-log-policy" "hook-failed" "config" (include "kvatlas.configFile" .) }}
    {{- merge $own $hook.annotations $pod.metadata.annotations | toYaml | nindent 4 }}
spec:
  {{- omit $pod.spec "serviceAccountName" "serviceAccount" "containers" "volumes" | merge $spec | toYaml | nindent 2 }}
{{- end }}
