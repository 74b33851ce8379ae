# vLLM with KV events, for an autoscaler (docs/guides/deploy/autoscaling.md). The `sleep` action needs
# Kubernetes 1.30.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b
spec:
  # There is no `replicas`, so that applying this file again keeps the autoscaler's number.
  selector:
    matchLabels: {app: vllm-qwen3-32b}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  progressDeadlineSeconds: 1800
  template:
    metadata:
      labels: {app: vllm-qwen3-32b}
    spec:
      # More than the preStop pause and --shutdown-timeout together.
      terminationGracePeriodSeconds: 330
      # A Service named `vllm` would otherwise set VLLM_PORT.
      enableServiceLinks: false
      containers:
      - name: vllm
        image: vllm/vllm-openai:v0.32.0
        args:
        - Qwen/Qwen3-32B
        - --port=8000
        - --enable-prompt-tokens-details
        # Lets KVAtlas ask for a prompt's tokens, which some models need.
        - --enable-scale-out
        # By default, SIGTERM aborts the answers that are still running.
        - --shutdown-timeout=180
        - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700"}'
        ports:
        - {name: http, containerPort: 8000}
        - {name: kv-events, containerPort: 5600}
        - {name: kv-replay, containerPort: 5700}
        # 25 minutes to download and load the model.
        startupProbe:
          httpGet: {path: /health, port: http}
          periodSeconds: 5
          failureThreshold: 300
        readinessProbe:
          httpGet: {path: /health, port: http}
          periodSeconds: 5
          timeoutSeconds: 5
        livenessProbe:
          httpGet: {path: /health, port: http}
          timeoutSeconds: 10
          failureThreshold: 6
        # A terminating pod gets no new requests. It goes on answering, and serves its cache to others.
        lifecycle:
          preStop: {sleep: {seconds: 120}}
        resources:
          limits: {nvidia.com/gpu: 1}
        volumeMounts:
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
