# Written by deploy/kubernetes/render.sh. Set the image before you apply it.
# Only the NetworkPolicy guards the ports that an --allow flag opens to 0.0.0.0/0.
# For drains that reach all pickers, add epp.operator_networks: [POD_CIDR] to config.yaml below.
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
        matchLabels: {"app":"vllm-qwen3-32b"}
  - ports: [{port: http}, {port: http-router}, {port: grpc-scorer}, {port: grpc-pick}]
    from: [{"podSelector":{}}]
---
# Source: kvatlas/templates/ingestor.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: vllm-qwen3-32b-ingestor
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: ingestor
---
# Source: kvatlas/templates/router.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: vllm-qwen3-32b-epp
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: router
---
# Source: kvatlas/templates/scorer.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: vllm-qwen3-32b-scorer
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: scorer
---
# Source: kvatlas/templates/store.yaml
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: vllm-qwen3-32b-store
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: store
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
      scorers:
      - vllm-qwen3-32b-scorer:50051
      serve:
        buffered_bytes: 512MiB
        health_checking: true
        streams: 11264
    gateway:
      buffered_bytes: 512MiB
      requests: 5632
    ingest:
      queue_bytes: 245MiB
      replay_port: null
    models:
    - name: Qwen/Qwen3-32B
      source: Qwen/Qwen3-32B
    scorer:
      index_memory: 2867MiB
    store:
      addresses:
      - vllm-qwen3-32b-store-1.vllm-qwen3-32b-store:7400
      - vllm-qwen3-32b-store-2.vllm-qwen3-32b-store:7400
      - vllm-qwen3-32b-store-3.vllm-qwen3-32b-store:7400
      backend: raft
      bootstrap: true
      data: /var/lib/kvatlas/index
      peers:
        "1": vllm-qwen3-32b-store-1.vllm-qwen3-32b-store:7400
        "2": vllm-qwen3-32b-store-2.vllm-qwen3-32b-store:7400
        "3": vllm-qwen3-32b-store-3.vllm-qwen3-32b-store:7400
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
    app.kubernetes.io/component: ingestor
  ports:
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
---
# Source: kvatlas/templates/ingestor.yaml
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-ingestor
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: ingestor
spec:
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: ingestor
  ports:
  - {name: events, port: 5557, targetPort: events, appProtocol: tcp}
  - {name: http, port: 7501, targetPort: http}
---
# Source: kvatlas/templates/ingestor.yaml
# This name stands for the address of every ingestor, ready or not.
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-ingestors
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: ingestor
  ports:
  - {name: http, port: 7501, targetPort: http}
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
  - {name: http, port: 9090, targetPort: http}
  - {name: grpc-pick, port: 50051, targetPort: grpc-pick}
---
# Source: kvatlas/templates/router.yaml
# This name stands for every ready picker, so that gRPC clients can balance their Pick calls.
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-pick
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: router
  ports:
  - {name: grpc-pick, port: 50051, targetPort: grpc-pick}
---
# Source: kvatlas/templates/scorer.yaml
# This name stands for every ready scorer. Pickers and gRPC clients choose among them.
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-scorer
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: scorer
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: scorer
  ports:
  - {name: grpc-scorer, port: 50051, targetPort: grpc-scorer}
  - {name: http, port: 8090, targetPort: http}
---
# Source: kvatlas/templates/store.yaml
# The nodes' own names, also while they are not ready.
apiVersion: v1
kind: Service
metadata:
  name: vllm-qwen3-32b-store
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: store
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: store
  ports:
  - {name: grpc-store, port: 7400, targetPort: grpc-store}
  - {name: http, port: 7401, targetPort: http}
---
# Source: kvatlas/templates/ingestor.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b-ingestor
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: ingestor
spec:
  replicas: 2
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}}
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: ingestor
  template:
    metadata:
      labels:
        app.kubernetes.io/component: ingestor
        app.kubernetes.io/instance: vllm-qwen3-32b
        app.kubernetes.io/name: kvatlas
      annotations:
        checksum/config: 70304cb8265325bf1046ae479eef759de902a6382c5cbf398211a9bb02ea4e14
    spec:
      serviceAccountName: vllm-qwen3-32b-epp
      serviceAccount: vllm-qwen3-32b-epp
      terminationGracePeriodSeconds: 40
      securityContext: {"fsGroup":65532}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: ingestor
                  app.kubernetes.io/instance: vllm-qwen3-32b
                  app.kubernetes.io/name: kvatlas
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: ingestor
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
        - ingestor
        - --set=epp.pool.name="vllm-qwen3-32b"
        - --set=epp.pool.namespace="$(NAMESPACE)"
        - --set=epp.kubernetes=true
        - --allow=api=0.0.0.0/0,::/0
        - --allow=events=127.0.0.6
        env:
        - {name: KVATLAS_CONFIG, value: /etc/kvatlas/config.yaml}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        # For commands in this container.
        - {name: KVATLAS_SERVER, value: "http://vllm-qwen3-32b-scorer:50051"}
        - {name: KVATLAS_HTTP, value: "http://127.0.0.1:7501"}
        ports:
        - {name: events, containerPort: 5557}
        - {name: http, containerPort: 7501}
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
        resources: {"limits":{"memory":"2Gi"},"requests":{"cpu":"1","memory":"2Gi"}}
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
  replicas: 2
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
        checksum/config: e3d3470823c6d70ca94d21a1f41aeaece5ac9f3f88dfe5e5617387109776edcc
    spec:
      serviceAccountName: vllm-qwen3-32b-epp
      serviceAccount: vllm-qwen3-32b-epp
      terminationGracePeriodSeconds: 225
      securityContext: {"fsGroup":65532}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: router
                  app.kubernetes.io/instance: vllm-qwen3-32b
                  app.kubernetes.io/name: kvatlas
              topologyKey: topology.kubernetes.io/zone
            weight: 100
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
        - epp
        - --set=epp.pool.name="vllm-qwen3-32b"
        - --set=epp.pool.namespace="$(NAMESPACE)"
        - --set=epp.kubernetes=true
        - --set=drain_timeout=120s
        - --set=epp.pick_grpc=":50051"
        - --allow=api=0.0.0.0/0,::/0
        - --allow=ext_proc=0.0.0.0/0,::/0
        env:
        - {name: KVATLAS_CONFIG, value: /etc/kvatlas/config.yaml}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        # For commands in this container.
        - {name: KVATLAS_SERVER, value: "http://vllm-qwen3-32b-scorer:50051"}
        - {name: KVATLAS_HTTP, value: "http://127.0.0.1:9090"}
        ports:
        - {name: grpc-ext-proc, containerPort: 9002}
        - {name: grpc-health, containerPort: 9003}
        - {name: grpc-pick, containerPort: 50051}
        - {name: http, containerPort: 9090}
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
        lifecycle: {preStop: {exec: {command: [kvatlas, sleep, "95"]}}}
        resources: {"limits":{"memory":"2Gi"},"requests":{"cpu":"1","memory":"2Gi"}}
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
---
# Source: kvatlas/templates/scorer.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b-scorer
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: scorer
spec:
  replicas: 2
  strategy: {type: RollingUpdate, rollingUpdate: {maxSurge: 25%, maxUnavailable: 0}}
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: scorer
  template:
    metadata:
      labels:
        app.kubernetes.io/component: scorer
        app.kubernetes.io/instance: vllm-qwen3-32b
        app.kubernetes.io/name: kvatlas
      annotations:
        checksum/config: 7bcf12edd5dada3b1c565b6d704d82c62192d78985c8903707fd97aeea3d386b
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 140
      securityContext: {"fsGroup":65532}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: scorer
                  app.kubernetes.io/instance: vllm-qwen3-32b
                  app.kubernetes.io/name: kvatlas
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: scorer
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
        - scorer
        - --allow=api=0.0.0.0/0,::/0
        env:
        - {name: KVATLAS_CONFIG, value: /etc/kvatlas/config.yaml}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        # For commands in this container.
        - {name: KVATLAS_SERVER, value: "http://127.0.0.1:50051"}
        - {name: KVATLAS_HTTP, value: "http://127.0.0.1:8090"}
        ports:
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
        lifecycle: {preStop: {exec: {command: [kvatlas, sleep, "95"]}}}
        resources: {"limits":{"memory":"8Gi"},"requests":{"cpu":"1","memory":"3Gi"}}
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
---
# Source: kvatlas/templates/store.yaml
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: vllm-qwen3-32b-store
  labels:
    app.kubernetes.io/name: kvatlas
    app.kubernetes.io/instance: "vllm-qwen3-32b"
    app.kubernetes.io/component: store
spec:
  replicas: 3
  serviceName: vllm-qwen3-32b-store
  # Nodes are numbered from 1, and none is ready before it reaches the others.
  ordinals: {start: 1}
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: kvatlas
      app.kubernetes.io/instance: "vllm-qwen3-32b"
      app.kubernetes.io/component: store
  template:
    metadata:
      labels:
        app.kubernetes.io/component: store
        app.kubernetes.io/instance: vllm-qwen3-32b
        app.kubernetes.io/name: kvatlas
      annotations:
        checksum/config: 268af97eafd83eb63d98709869e5b89ffa52935ae51dc029d3e8cddf0504e6ad
    spec:
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 40
      securityContext: {"fsGroup":65532}
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
          - podAffinityTerm:
              labelSelector:
                matchLabels:
                  app.kubernetes.io/component: store
                  app.kubernetes.io/instance: vllm-qwen3-32b
                  app.kubernetes.io/name: kvatlas
              topologyKey: topology.kubernetes.io/zone
            weight: 100
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/component: store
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
        - store
        - --allow=api=0.0.0.0/0,::/0
        env:
        - {name: KVATLAS_CONFIG, value: /etc/kvatlas/config.yaml}
        - name: NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: KVATLAS__STORE__NODE_ID
          valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
        - {name: KVATLAS__STORE__MEMBER_PATTERN, value: "vllm-qwen3-32b-store-{id}.vllm-qwen3-32b-store:7400"}
        # For commands in this container.
        - {name: KVATLAS_SERVER, value: "http://vllm-qwen3-32b-scorer:50051"}
        - {name: KVATLAS_HTTP, value: "http://127.0.0.1:7401"}
        ports:
        - {name: grpc-store, containerPort: 7400}
        - {name: http, containerPort: 7401}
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
        resources: {"limits":{"memory":"8Gi"},"requests":{"cpu":"1","memory":"3Gi"}}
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
  volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: 20Gi}}
---
# Source: kvatlas/templates/pool.yaml
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata:
  name: "vllm-qwen3-32b"
spec:
  selector:
    matchLabels: {"app":"vllm-qwen3-32b"}
  targetPorts:
  - number: 8000
  endpointPickerRef:
    name: vllm-qwen3-32b-epp
    port: {number: 9002}
    failureMode: FailClose
