# Two SGLang engines, each with 16 data-parallel ranks on two nodes (docs/guides/engines/multi-node.md).
# Add what your network between the GPUs needs, such as RDMA devices. Apply weights.yaml too.
# The `sleep` action needs Kubernetes 1.30.
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: deepseek
spec:
  replicas: 2
  leaderWorkerTemplate:
    size: 2
    restartPolicy: RecreateGroupOnPodRestart
    # Without a leaderTemplate, the leader has this template too.
    workerTemplate:
      spec:
        terminationGracePeriodSeconds: 330
        enableServiceLinks: false
        containers:
        - name: sglang
          image: lmsysorg/sglang:v1.0.2
          command: [python3, -m, sglang.launch_server]
          args:
          - --model-path=deepseek-ai/DeepSeek-V3
          - --host=0.0.0.0
          - --port=8000
          - --tp-size=16
          - --attn-dp-size=16
          - --nnodes=$(LWS_GROUP_SIZE)
          - --node-rank=$(LWS_WORKER_INDEX)
          - --dist-init-addr=$(LWS_LEADER_ADDRESS):20000
          - --page-size=64
          - --enable-metrics
          - --enable-cache-report
          # Each rank adds its number to each port, and listens in its own pod.
          - '--kv-events-config={"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700","snapshot_endpoint":"tcp://*:5900"}'
          env:
          - {name: HF_HOME, value: /weights}
          - name: SGLANG_HOST_IP
            valueFrom: {fieldRef: {fieldPath: status.podIP}}
          readinessProbe:
            httpGet: {path: /health, port: 8000}
            timeoutSeconds: 25    # SGLang's own check takes up to 20 s
          # A response needs all pods of its group, so this pause must cover your longest response.
          lifecycle:
            preStop: {sleep: {seconds: 300}}
          resources:
            limits: {nvidia.com/gpu: 8}
          volumeMounts:
          - {name: shm, mountPath: /dev/shm}
          - {name: weights, mountPath: /weights}
        volumes:
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
        - {name: weights, persistentVolumeClaim: {claimName: deepseek-weights}}
