{{- if eq .Values.size "replicated" }}
{{- $role := dict "root" $ "name" "scorer" "role" "scorer" "settings" .Values.scorer "grace" 45
  "args" (list "scorer") "ports" (dict "grpc-scorer" 50051 "http" 8090) }}
{{ include "kvatlas.deployment" $role }}
---
{{ include "kvatlas.budget" $role }}
---
# All processes know every scorer by this name, and pickers choose among them.
apiVersion: v1
kind: Service
metadata:
  name: {{ .Release.Name }}-scorer
  labels:
    {{- include "kvatlas.selector" (list $ "scorer") | nindent 4 }}
spec:
  clusterIP: None
  selector:
    {{- include "kvatlas.selector" (list $ "scorer") | nindent 4 }}
  ports:
  - {name: grpc-scorer, port: 50051, targetPort: grpc-scorer}
  - {name: http, port: 8090, targetPort: http}
{{- end }}
