{{- $discovery := include "kvatlas.discovery" . }}
{{- if or (ne $discovery "dns") .Values.access.serviceAccounts }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ .Release.Name }}-epp
  {{- include "kvatlas.namespace" $ }}
{{- end }}
{{- if .Values.access.serviceAccounts }}
---
# Lets the processes ask whose token a client has sent.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: "kvatlas:{{ .Release.Namespace }}:{{ .Release.Name }}"
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: "system:auth-delegator"}
subjects:
- {kind: ServiceAccount, name: {{ .Release.Name }}-epp, namespace: {{ quote .Release.Namespace }}}
{{- end }}
{{- if ne $discovery "dns" }}
---
# What is read in the namespace of the pool, and nothing else. Where a cluster lacks a kind,
# the rule for it does no harm.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ .Release.Name }}-epp
  {{- include "kvatlas.namespace" $ }}
rules:
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch{{ if .Values.modelServers.deletionCost }}, patch{{ end }}]
{{- if eq $discovery "kubernetes" }}
- apiGroups: [inference.networking.k8s.io]
  resources: [inferencepools]
  verbs: [get, list, watch]
- apiGroups: [inference.networking.x-k8s.io]
  resources: [inferencepools, inferencemodels, inferencemodelrewrites, inferenceobjectives]
  verbs: [get, list, watch]
- apiGroups: [llm-d.ai]
  resources: [inferencemodelrewrites, inferenceobjectives]
  verbs: [get, list, watch]
- apiGroups: [inferenceextension.alibabacloud.com]
  resources: [inferencetrafficpolicies]
  verbs: [get, list, watch]
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ .Release.Name }}-epp
  {{- include "kvatlas.namespace" $ }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ .Release.Name }}-epp
subjects:
- kind: ServiceAccount
  name: {{ .Release.Name }}-epp
{{- end }}
