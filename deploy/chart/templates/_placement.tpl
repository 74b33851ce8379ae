{{/* The fields of a pod's spec that the scheduler reads. Takes the dict of "kvatlas.pod". */}}
{{- define "kvatlas.placement" -}}
{{- $spec := dict }}
{{- range $field := list "nodeSelector" "tolerations" "affinity" "topologySpreadConstraints" "priorityClassName" }}
{{- $ofRole := index $.settings $field }}
{{- with kindIs "invalid" $ofRole | ternary (index $.root.Values $field) $ofRole }}
{{- $_ := set $spec $field (eq $field "priorityClassName" | ternary (toString .) (deepCopy .)) }}
{{- end }}
{{- end }}

{{- $replicas := dict "matchLabels" (include "kvatlas.workloadLabels" . | fromYaml) }}
{{- if not $spec.topologySpreadConstraints }}
{{- $hosts := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
{{- $_ := set $spec "topologySpreadConstraints" (list $hosts) }}
{{- if and (eq .root.Values.size "replicated") (has .role (list "router" "ingestor" "scorer" "store")) }}
{{- include "kvatlas.spreadOverZones" (list .root $spec $replicas) }}
{{- end }}
{{- end }}
{{- range $spec.topologySpreadConstraints }}
{{- if not (hasKey . "labelSelector") }}{{ $_ := set . "labelSelector" $replicas }}{{ end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{/*
Adds an anti-affinity for zones to a pod's spec: (list $ SPEC SELECTOR). A spread constraint for
zones would turn the one for hosts off on nodes without a zone label.
*/}}
{{- define "kvatlas.spreadOverZones" -}}
{{- $cluster := (index . 0).Capabilities }}
{{- $spec := index . 1 }}
{{- $term := dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" (index . 2) }}

{{- /* In a rollout the old pods must not count. Without a cluster, Helm knows no kinds and guesses the version. */}}
{{- if and ($cluster.APIVersions.Has "apps/v1/Deployment") (semverCompare ">=1.31.0-0" $cluster.KubeVersion.Version) }}
{{- $_ := set $term "matchLabelKeys" (list "pod-template-hash") }}
{{- end }}

{{- $affinity := $spec.affinity | default dict }}
{{- $antiAffinity := $affinity.podAntiAffinity | default dict }}
{{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- $terms := append (get $antiAffinity $preferred | default list) (dict "weight" 100 "podAffinityTerm" $term) }}
{{- $_ := set $spec "affinity" (set $affinity "podAntiAffinity" (set $antiAffinity $preferred $terms)) }}
{{- end }}

{{/* The settings of a hook's pod. It may run on the nodes that the scorers use. */}}
{{- define "kvatlas.hookSettings" -}}
{{- $role := eq .Values.size "small" | ternary .Values.small .Values.scorer }}
{{- merge (pick $role "nodeSelector" "tolerations") .Values.small | toYaml }}
{{- end }}
