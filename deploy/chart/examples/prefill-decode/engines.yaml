# vLLM as prefill engines and as decode engines (docs/guides/engines/disaggregated-prefill.md). The image needs the package nixl.
# ../autoscaling/engine.yaml explains the fields that any engine has.
#
# Keep the preStop pause of a prefill pod above kv_lease_duration, because decode engines read its
# blocks after it has answered.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b-prefill
spec:
  selector:
    matchLabels: {app: vllm-qwen3-32b, llm-d.ai/role: prefill}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  progressDeadlineSeconds: 1800
  template:
    metadata:
      labels: {app: vllm-qwen3-32b, llm-d.ai/role: prefill}
    spec:
      terminationGracePeriodSeconds: 330
      enableServiceLinks: false
      containers:
      - name: vllm
        image: vllm/vllm-openai:v0.32.0
        args:
        - Qwen/Qwen3-32B
        - --port=8000
        - --enable-prompt-tokens-details
        - --enable-scale-out
        - --shutdown-timeout=180
        - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700"}'
        - '--kv-transfer-config={"kv_connector":"NixlConnector","kv_role":"kv_producer"}'
        env:
        - name: VLLM_NIXL_SIDE_CHANNEL_HOST
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        # The default is 5600, which the events have.
        - {name: VLLM_NIXL_SIDE_CHANNEL_PORT, value: "5800"}
        ports:
        - {name: http, containerPort: 8000}
        - {name: kv-events, containerPort: 5600}
        - {name: kv-replay, containerPort: 5700}
        - {name: nixl, containerPort: 5800}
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
        lifecycle:
          preStop: {sleep: {seconds: 120}}
        resources:
          limits: {nvidia.com/gpu: 1}
        volumeMounts:
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm-qwen3-32b-decode
spec:
  selector:
    matchLabels: {app: vllm-qwen3-32b, llm-d.ai/role: decode}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  progressDeadlineSeconds: 1800
  template:
    metadata:
      labels: {app: vllm-qwen3-32b, llm-d.ai/role: decode}
    spec:
      terminationGracePeriodSeconds: 330
      enableServiceLinks: false
      containers:
      - name: vllm
        image: vllm/vllm-openai:v0.32.0
        args:
        - Qwen/Qwen3-32B
        - --port=8000
        - --enable-prompt-tokens-details
        - --enable-scale-out
        - --shutdown-timeout=180
        - '--kv-events-config={"enable_kv_cache_events":true,"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700"}'
        - '--kv-transfer-config={"kv_connector":"NixlConnector","kv_role":"kv_consumer"}'
        env:
        - name: VLLM_NIXL_SIDE_CHANNEL_HOST
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        # The default is 5600, which the events have.
        - {name: VLLM_NIXL_SIDE_CHANNEL_PORT, value: "5800"}
        ports:
        - {name: http, containerPort: 8000}
        - {name: kv-events, containerPort: 5600}
        - {name: kv-replay, containerPort: 5700}
        - {name: nixl, containerPort: 5800}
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
        lifecycle:
          preStop: {sleep: {seconds: 120}}
        resources:
          limits: {nvidia.com/gpu: 1}
        volumeMounts:
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
