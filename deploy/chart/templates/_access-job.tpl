{{/*
Whether the Job is used where the chart cannot see the cluster's Secrets. Unless `access.job` says so, it is
used if Helm was told the cluster's kinds, as by Argo CD. Plain `helm template` knows no kinds, and keeps the
credentials in its output: that output may be read for them, or be applied without the right to create Roles.
*/}}
{{- define "kvatlas.usesAccessJob" -}}
{{- $isWanted := or .Values.access.job (.Capabilities.APIVersions.Has "apps/v1/Deployment") }}
{{- if and $isWanted (ne (toString .Values.access.job) "false") }}true{{ end }}
{{- end }}

{{/*
Fills the Secret RELEASE-access where the chart cannot see whether it has credentials already.
Each rendering puts new ones into a seed, and a Job copies them only into an empty Secret.

The seed and the Job are hooks, which Argo CD leaves out of its comparison. Their waves come before the pods'.
*/}}
{{- define "kvatlas.accessJob" -}}
{{- $name := include "kvatlas.access" . -}}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-seed
  {{- include "kvatlas.namespace" $ }}
  annotations: {argocd.argoproj.io/hook: Sync, argocd.argoproj.io/sync-wave: "-2"}
{{- include "kvatlas.newCredentials" . }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  {{- include "kvatlas.namespace" $ }}
  annotations: {argocd.argoproj.io/sync-wave: "-2"}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "kvatlas.namespace" $ }}
  annotations: {argocd.argoproj.io/sync-wave: "-2"}
rules:
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-seed], verbs: [get]}
- {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}], verbs: [get, update]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "kvatlas.namespace" $ }}
  annotations: {argocd.argoproj.io/sync-wave: "-2"}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
- {kind: ServiceAccount, name: {{ $name }}}
---
{{- /* The Job has the image, the placement and the restrictions of all other pods. */}}
{{- $role := dict "root" . "role" "access" "settings" (include "kvatlas.hookSettings" . | fromYaml) "ports" (dict "http" 8090) "grace" 1 }}
{{- $pod := include "kvatlas.pod" $role | fromYaml }}
{{- /* `kubectl apply` can neither change nor repeat a Job that still exists, so other values give another name. */}}
{{- $checksum := list .Release.Name .Chart .Values | toJson | sha256sum | trunc 8 }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ trunc 54 $name }}-{{ $checksum }}
  {{- include "kvatlas.namespace" $ }}
  annotations: {argocd.argoproj.io/hook: Sync, argocd.argoproj.io/sync-wave: "-1"}
spec:
  ttlSecondsAfterFinished: 60
  template:
    metadata:
      {{- include "kvatlas.hookMetadata" $pod.metadata | nindent 6 }}
    spec:
      restartPolicy: Never
      serviceAccountName: {{ $name }}
      {{- with pick $pod.spec "imagePullSecrets" "securityContext" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
      containers:
      - args: [fill-secret, {{ $name }}, --seed, {{ $name }}-seed]
        resources: {requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}
        {{- pick (first $pod.spec.containers) "name" "image" "imagePullPolicy" "securityContext" | toYaml | nindent 8 }}
{{- end }}
