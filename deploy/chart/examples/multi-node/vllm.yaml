# Two vLLM engines, each with 16 data-parallel ranks on two nodes (docs/guides/engines/multi-node.md).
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
    leaderTemplate:
      spec:
        terminationGracePeriodSeconds: &grace 330
        # A Service named `vllm` would otherwise set VLLM_PORT.
        enableServiceLinks: false
        containers:
        - name: vllm
          image: &image vllm/vllm-openai:v0.32.0
          # The default of one API server for each rank makes /metrics slow. Workers refuse the flag.
          command: [sh, -c, 'exec vllm serve "$@" --port=8000 --api-server-count=4 --enable-prompt-tokens-details --enable-scale-out', sh]
          args: &args
          - deepseek-ai/DeepSeek-V3
          - --enable-expert-parallel
          - --data-parallel-size=16
          - --data-parallel-size-local=8
          - --data-parallel-address=$(LWS_LEADER_ADDRESS)
          # Each rank adds its number to both ports, and listens in its own pod.
          - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700"}'
          env: &env
          - {name: HF_HOME, value: /weights}
          # For the download, loading and warm-up. By default, vLLM gives up after 600 s.
          - {name: VLLM_ENGINE_READY_TIMEOUT_S, value: "7200"}
          readinessProbe:
            httpGet: {path: /health, port: 8000}
            timeoutSeconds: 5
          # A response needs all pods of its group, so this pause must cover your longest response.
          lifecycle: &lifecycle
            preStop: {sleep: {seconds: 300}}
          resources: &resources
            limits: {nvidia.com/gpu: 8}
          volumeMounts: &mounts
          - {name: shm, mountPath: /dev/shm}
          - {name: weights, mountPath: /weights}
        volumes: &volumes
        - {name: shm, emptyDir: {medium: Memory, sizeLimit: 32Gi}}
        - {name: weights, persistentVolumeClaim: {claimName: deepseek-weights}}
    workerTemplate:
      spec:
        terminationGracePeriodSeconds: *grace
        enableServiceLinks: false
        containers:
        - name: vllm
          image: *image
          command: [sh, -c, 'exec vllm serve "$@" --headless --data-parallel-start-rank=$((8 * LWS_WORKER_INDEX))', sh]
          args: *args
          env: *env
          lifecycle: *lifecycle
          resources: *resources
          volumeMounts: *mounts
        volumes: *volumes
