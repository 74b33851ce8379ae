# Written by deploy/kubernetes/render.sh. Set the image before you apply it.
# Only the NetworkPolicy guards the ports that an --allow flag opens to 0.0.0.0/0.
---
# Source: kvatlas/templates/network-policy.yaml
# Engines' event sockets and health checks know no clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: vllm-qwen3-32b-kvatlas
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: "vllm-qwen3-32b"}
  policyTypes: [Ingress]
  ingress:
  - from:                     # each other
    - podSelector:
        matchLabels: {app.kubernetes.io/name: kvatlas, app.kubernetes.io/instance: "vllm-qwen3-32b"}
  - ports: [{port: grpc-ext-proc}, {port: grpc-health}]
    from: [{"namespaceSelector":{}}]
  - ports: [{port: events}]
    from:
    - podSelector:
        matchLabels: {}
  - ports: [{port: http}, {port: http-router}, {port: grpc-scorer}, {port: grpc-pick}]
    from: [{"podSelector":{}}]
---
# Source: kvatlas/templates/rbac.yaml
apiVersion: v1
kind: ServiceAccount
metadata:
  name: vllm-qwen3-32b-epp
---
# Source: kvatlas/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: vllm-qwen3-32b-kvatlas
data:
  # docs/reference/configuration.md. One file for all roles.
  config.yaml: |
    epp:
      serve:
        buffered_bytes: 245MiB
        health_checking: true
        streams: 8192
    gateway:
      buffered_bytes: 245MiB
      requests: 4096
    ingest:
      queue_bytes: 122MiB
      replay_port: null
    scorer:
      index_memory: 1024MiB
    store:
      data: /var/lib/kvatlas/index
    telemetry:
      log_format: json
---
# Source: kvatlas/templates/rbac.yaml
# What is read in the namespace of the pool, and nothing else. Where a cluster lacks a kind,
# the rule for it does no harm.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: vllm-qwen3-32b-epp
rules:
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list, watch]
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
---
# Source: kvatlas/templates/rbac.yaml
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: vllm-qwen3-32b-epp
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: vllm-qwen3-32b-epp
subjects:
- kind: ServiceAccount
  name: vllm-qwen3-32b-epp
---
# Source: kvatlas/templates/ingestor.yaml
# Where engines publish that do not listen, in every size.
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-events
spec:
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
  ports:
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
---
# Source: kvatlas/templates/ingestor.yaml
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-ingestor
spec:
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
  ports:
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
---
# Source: kvatlas/templates/router.yaml
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-epp
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
spec:
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
  ports:
  - {name: grpc-ext-proc, port: 9002, targetPort: grpc-ext-proc, appProtocol: http2}
  - {name: grpc-health, port: 9003, targetPort: grpc-health}
  - {name: http, port: 8090, targetPort: http}
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
  - {name: grpc-scorer, port: 50051, targetPort: grpc-scorer}
---
# Source: kvatlas/templates/router.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b-epp
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
spec:
  replicas: 1
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}}
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: router
  template:
    metadata:
      labels:
        app.kubernetes.io/component: router
        app.kubernetes.io/instance: vllm-qwen3-32b
        app.kubernetes.io/name: kvatlas
      annotations:
        checksum/config: f52bb1d290f2c439d68bbd253b4d694f48d1ef40a3ebbcb9d5145024cdc7deda
    spec:
      serviceAccountName: vllm-qwen3-32b-epp
      serviceAccount: vllm-qwen3-32b-epp
      terminationGracePeriodSeconds: 130
      securityContext: {"fsGroup":65532}
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: router
            app.kubernetes.io/instance: vllm-qwen3-32b
            app.kubernetes.io/name: kvatlas
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      containers:
      - name: kvatlas
        image: kvatlas:0.6.0
        imagePullPolicy: IfNotPresent
        args:
        - standalone
        - --set=epp.pool.name="vllm-qwen3-32b"
        - --set=epp.pool.namespace="$(NAMESPACE)"
        - --set=epp.kubernetes=true
        - --set=drain_timeout=120s
        - --set=store.copy_from=http://vllm-qwen3-32b-epp:8090
        - --allow=api=0.0.0.0/0,::/0
        - --allow=events=127.0.0.6
        - --allow=ext_proc=0.0.0.0/0,::/0
        env:
        - {name: KVATLAS_CONFIG, value: /etc/kvatlas/config.yaml}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        # For commands in this container.
        - {name: KVATLAS_SERVER, value: "http://127.0.0.1:50051"}
        - {name: KVATLAS_HTTP, value: "http://127.0.0.1:8090"}
        ports:
        - {name: events, containerPort: 5557}
        - {name: grpc-ext-proc, containerPort: 9002}
        - {name: grpc-health, containerPort: 9003}
        - {name: grpc-scorer, containerPort: 50051}
        - {name: http, containerPort: 8090}
        # An index on disk is read before anything listens.
        startupProbe:
          httpGet: {path: /healthz, port: http, scheme: HTTP}
          periodSeconds: 2
          failureThreshold: 300
        livenessProbe:
          httpGet: {path: /healthz, port: http, scheme: HTTP}
          timeoutSeconds: 5
        readinessProbe:
          httpGet: {path: /readyz, port: http, scheme: HTTP}
          periodSeconds: 2
          timeoutSeconds: 2
        resources: {"limits":{"memory":"4Gi"},"requests":{"cpu":"1","memory":"4Gi"}}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          runAsNonRoot: true
          capabilities: {drop: [ALL]}
          seccompProfile: {type: RuntimeDefault}
        volumeMounts:
        - {name: config, mountPath: /etc/kvatlas, readOnly: true}
        - {name: cache, mountPath: /var/cache/kvatlas}
        - {name: data, mountPath: /var/lib/kvatlas}
      volumes:
      - name: config
        configMap: {name: vllm-qwen3-32b-kvatlas}
      - {name: cache, emptyDir: {}}
      - {name: data, emptyDir: {}}
