{{/*
The pod of a role. Takes a dict:
  root       the chart's scope
  role       its name in labels
  settings   its values: replicas, resources, placement
  args       of kvatlas
  ports      by name; `http` has metrics and health
  httpName   another name for that port, or nothing
  grace      seconds from SIGTERM to SIGKILL
  preStop    seconds for which a terminating pod serves before SIGTERM, or nothing
  account    whether it asks the API server
  store      for nodes and ingestors, their entry of "kvatlas.stores"
  claim      a PersistentVolumeClaim for the index, or nothing
*/}}
{{- define "kvatlas.pod" -}}
{{- $values := .root.Values -}}
{{- $access := include "kvatlas.access" .root -}}
{{- $fleet := include "kvatlas.fleet" .root | fromJson }}
{{- $secrets := get $fleet (eq .role "check" | ternary "router" .role) }}
{{- $engineCa := and (ne .role "store") (($values.modelServers.tls).caSecret).name }}
{{- $followsPeers := and (hasKey .ports "grpc-scorer") (include "kvatlas.sharesIndex" .root) }}
{{- $checksum := dict "checksum/config" (include "kvatlas.startupSettings" . | sha256sum) -}}
metadata:
  labels:
    {{- $own := include "kvatlas.workloadLabels" . | fromYaml }}
    {{- $ofRole := include "kvatlas.texts" .settings.podLabels | fromJson }}
    {{- include "kvatlas.texts" $values.podLabels | fromJson | merge $own $ofRole | toYaml | nindent 4 }}
  annotations:
    {{- $ofRole := include "kvatlas.texts" .settings.podAnnotations | fromJson }}
    {{- include "kvatlas.texts" $values.podAnnotations | fromJson | merge $checksum $ofRole | toYaml | nindent 4 }}
spec:
  {{- if or .account $values.access.serviceAccounts }}
  serviceAccountName: {{ .root.Release.Name }}-epp
  {{- /* The API server copies the name to this alias and back. Helm must own both, or a rollback keeps an account that it deletes. */}}
  serviceAccount: {{ .root.Release.Name }}-epp
  {{- else }}
  automountServiceAccountToken: false
  {{- end }}
  terminationGracePeriodSeconds: {{ add .grace (.preStop | default 0) }}
  {{- with $values.imagePullSecrets }}
  imagePullSecrets: {{ toJson . }}
  {{- end }}
  {{- with $values.podSecurityContext }}
  securityContext: {{ toJson . }}
  {{- end }}
  {{- include "kvatlas.placement" . | nindent 2 }}
  containers:
  - name: kvatlas
    image: {{ include "kvatlas.image" .root }}
    imagePullPolicy: {{ $values.image.pullPolicy }}
    args:
    {{- $isHook := has .role (list "check" "access") }}
    {{- range $isHook | ternary "[]" (include "kvatlas.allowArgs" .) | fromJsonArray | concat (.args | default list) }}
    {{- list . | toYaml | nindent 4 }}
    {{- end }}
    env:
    - {name: KVATLAS_CONFIG, value: /etc/kvatlas/{{ with (.store).name }}store-{{ . }}{{ else }}config{{ end }}.yaml}
    - name: NAMESPACE
      valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
    {{- $name := .root.Release.Name }}
    {{- if eq .role "store" }}
    - name: KVATLAS__STORE__NODE_ID
      valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
    - {name: KVATLAS__STORE__MEMBER_PATTERN, value: {{ quote .store.node }}}
    {{- end }}
    # For commands in this container.
    {{- if $access }}
    - {name: KVATLAS_CA, value: /etc/kvatlas-access/ca.crt}
    - {name: KVATLAS_TOKEN_FILE, value: /etc/kvatlas-access/token}
    {{- end }}
    {{- $scheme := include "kvatlas.scheme" .root }}
    {{- $scorer := hasKey .ports "grpc-scorer" | ternary "127.0.0.1" (printf "%s-scorer" $name) }}
    - {name: KVATLAS_SERVER, value: "{{ $scheme }}://{{ $scorer }}:50051"}
    - {name: KVATLAS_HTTP, value: "{{ $scheme }}://127.0.0.1:{{ .ports.http }}"}
    {{- $token := $values.hub.tokenSecret }}
    {{- if and $token.name (or (eq .role "scorer") (eq $values.size "small")) }}
    - name: HF_TOKEN
      valueFrom: {secretKeyRef: {name: {{ $token.name }}, key: {{ $token.key }}}}
    {{- end }}
    {{- if and $secrets $fleet.hasCa }}
    - {name: SSL_CERT_FILE, value: /etc/kvatlas-secrets/ca.crt}
    {{- end }}
    {{- if $engineCa }}
    - {name: SSL_CERT_DIR, value: "/etc/ssl/certs:/etc/kvatlas-engines"}
    {{- else if and $secrets $fleet.hasCa }}
    - {name: SSL_CERT_DIR, value: /etc/ssl/certs}
    {{- end }}
    {{- with $values.env }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
    {{- with $values.envFrom }}
    envFrom: {{ toJson . }}
    {{- end }}
    {{- $http := .httpName | default "http" }}
    ports:
    {{- range $name, $port := .ports }}
    - {name: {{ eq $name "http" | ternary $http $name }}, containerPort: {{ $port }}}
    {{- end }}
    # An index on disk is read before anything listens.
    startupProbe:
      {{ include "kvatlas.probe" (list .root "/healthz" $http) }}
      periodSeconds: 2
      failureThreshold: 300
    livenessProbe:
      {{ include "kvatlas.probe" (list .root "/healthz" $http) }}
      timeoutSeconds: 5
    readinessProbe:
      {{ include "kvatlas.probe" (list .root "/readyz" $http) }}
      periodSeconds: 2
      timeoutSeconds: 2
    {{- with .preStop }}
    {{- /* The command also makes a gateway send its clients elsewhere. */}}
    lifecycle: {preStop: {exec: {command: [kvatlas, sleep, {{ quote . }}]}}}
    {{- end }}
    resources: {{ toJson .settings.resources }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      runAsNonRoot: true
      capabilities: {drop: [ALL]}
      seccompProfile: {type: RuntimeDefault}
    volumeMounts:
    - {name: config, mountPath: /etc/kvatlas, readOnly: true}
    {{- if $access }}
    - {name: kvatlas-access, mountPath: /etc/kvatlas-access, readOnly: true}
    {{- end }}
    {{- if $secrets }}
    - {name: kvatlas-secrets, mountPath: /etc/kvatlas-secrets, readOnly: true}
    {{- end }}
    {{- if $followsPeers }}
    - {name: kvatlas-peers, mountPath: /etc/kvatlas-peers, readOnly: true}
    {{- end }}
    {{- if $engineCa }}
    - {name: kvatlas-engines, mountPath: /etc/kvatlas-engines, readOnly: true}
    {{- end }}
    - {name: cache, mountPath: /var/cache/kvatlas}
    - {name: data, mountPath: /var/lib/kvatlas}
    {{- with $values.volumeMounts }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  volumes:
  - name: config
    configMap: {name: {{ .root.Release.Name }}-kvatlas}
  {{- if $access }}
  - name: kvatlas-access
    projected:
      sources:
      - secret: {name: {{ $access }}}
      {{- if include "kvatlas.generatesAccess" .root }}
      - secret: {name: {{ $access }}-fleet, optional: true, items: [{key: clients, path: clients.d/fleet.clients}]}
      {{- /* Optional, because the check before an upgrade sees the previous ConfigMap. */}}
      - configMap: {name: {{ $name }}-kvatlas, optional: true, items: [{key: service-accounts, path: clients.d/service-accounts.clients}]}
      {{- end }}
  {{- end }}
  {{- with $secrets }}
  - name: kvatlas-secrets
    projected: {sources: {{ toJson . }}}
  {{- end }}
  {{- if $followsPeers }}
  {{- /* Whole and optional, so that a new peer restarts no scorer, and a missing one stops none. */}}
  - name: kvatlas-peers
    secret: {secretName: {{ .root.Release.Name }}-peers, optional: true}
  {{- end }}
  {{- if $engineCa }}
  - name: kvatlas-engines
    projected:
      sources:
      - {{ include "kvatlas.secretFile" (list $values.modelServers.tls.caSecret "ca.crt" "ca.crt") }}
  {{- end }}
  - {name: cache, emptyDir: {}}
  {{- if .claim }}
  - name: data
    persistentVolumeClaim: {claimName: {{ .claim }}}
  {{- else if ne .role "store" }}
  - {name: data, emptyDir: {}}
  {{- end }}
  {{- with $values.volumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/*
The seconds until the clients of a headless Service know a new pod. DNS keeps an answer for 30 s,
and a gRPC client resolves the name again when its connection is renewed, which takes up to 60 s.
*/}}
{{- define "kvatlas.clientsDelay" -}}95{{- end }}

{{/*
The labels and annotations of a hook's pod. Takes the pod's metadata. Without the release's label, no
Service selects the pod. A mesh's sidecar would keep it running, and Istio prefers its label to its annotation.
*/}}
{{- define "kvatlas.hookMetadata" -}}
labels: {{ omit .labels "app.kubernetes.io/instance" | merge (dict "sidecar.istio.io/inject" "false") | toJson }}
annotations: {sidecar.istio.io/inject: "false", linkerd.io/inject: disabled}
{{- end }}

{{/* The labels that select such pods. */}}
{{- define "kvatlas.workloadLabels" -}}
{{ include "kvatlas.selector" (list .root .role) }}
{{- with (.store).name }}
app.kubernetes.io/part-of: store-{{ . }}
{{- end }}
{{- end }}

{{/* A Deployment of such pods, named after `name`. */}}
{{- define "kvatlas.deployment" -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ (.store).prefix | default .root.Release.Name }}-{{ .name }}
  {{- include "kvatlas.namespace" .root }}
  labels:
    {{- include "kvatlas.workloadLabels" . | nindent 4 }}
spec:
  {{- /* Without a number the field is left out, so that an autoscaler can own it. */}}
  {{- if not (or (kindIs "invalid" .settings.replicas) (.settings.autoscaling).enabled) }}
  replicas: {{ .settings.replicas }}
  {{- end }}
  {{- if .claim }}
  strategy: {type: Recreate}
  {{- else }}
  {{- /* Written out, because Helm can remove only the fields that it has set. */}}
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}}
  {{- end }}
  selector:
    matchLabels:
      {{- include "kvatlas.workloadLabels" . | nindent 6 }}
  template:
    {{- include "kvatlas.pod" . | nindent 4 }}
{{- end }}

{{/* One pod of a role at a time may be evicted. */}}
{{- define "kvatlas.budget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ (.store).prefix | default .root.Release.Name }}-{{ .name }}
  {{- include "kvatlas.namespace" .root }}
spec:
  maxUnavailable: 1
  {{- if ne .role "store" }}
  {{- /* While the store is down these pods may all be unready, which must not block a node's drain. */}}
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels:
      {{- include "kvatlas.workloadLabels" . | nindent 6 }}
{{- end }}
