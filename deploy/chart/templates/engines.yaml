{{- $ports := .Values.modelServers.eventPort | list | compact }}
{{- if ne (include "kvatlas.discovery" .) "kubernetes" }}
{{- $ports = concat .Values.modelServers.targetPorts $ports }}
{{- end }}
{{- if and $ports (not (include "kvatlas.isGlobal" .)) }}
# Its name leads to every engine that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-engines
  {{- include "kvatlas.namespace" $ }}
spec:
  clusterIP: None
  selector: {{ include "kvatlas.engineLabels" . }}
  ports:
  {{- range $ports }}
  - {name: port-{{ . }}, port: {{ . }}{{ if eq (toString .) (toString $.Values.modelServers.eventPort) }}, appProtocol: tcp{{ end }}}
  {{- end }}
{{- end }}
{{- $taken := list (printf "%s-events" .Release.Name) (printf "%s-ingestor" .Release.Name) }}
{{- range .Values.events.aliases }}
{{- if not (and (has .name $taken) (eq (.namespace | default $.Release.Namespace) $.Release.Namespace)) }}
---
# A name that engines have in their flags.
apiVersion: v1
kind: Service
metadata:
  name: {{ .name }}
  namespace: {{ .namespace | default $.Release.Namespace | quote }}
spec:
  type: ExternalName
  externalName: {{ include "kvatlas.events" $ }}.cluster.local
{{- end }}
{{- end }}
