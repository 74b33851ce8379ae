# SGLang as prefill engines and as decode engines (docs/guides/engines/disaggregated-prefill.md).
# Replace SGLANG_IMAGE with an image that has SGLang 1.0.2 and NIXL.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: sglang-qwen3-32b-prefill
spec:
  selector:
    matchLabels: {app: sglang-qwen3-32b, llm-d.ai/role: prefill}
  template:
    metadata:
      labels: {app: sglang-qwen3-32b, llm-d.ai/role: prefill}
    spec:
      terminationGracePeriodSeconds: 330
      enableServiceLinks: false
      containers:
      - name: sglang
        image: SGLANG_IMAGE
        command: [python3, -m, sglang.launch_server]
        args:
        - --model-path=Qwen/Qwen3-32B
        - --host=0.0.0.0
        - --port=8000
        - --page-size=16
        - --enable-metrics
        - --enable-cache-report
        - --disaggregation-mode=prefill
        - --disaggregation-transfer-backend=nixl
        - '--kv-events-config={"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700","snapshot_endpoint":"tcp://*:5900"}'
        env:
        - name: SGLANG_HOST_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        readinessProbe:
          httpGet: {path: /health, port: 8000}
          timeoutSeconds: 25    # SGLang's own check takes up to 20 s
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
  name: sglang-qwen3-32b-decode
spec:
  selector:
    matchLabels: {app: sglang-qwen3-32b, llm-d.ai/role: decode}
  template:
    metadata:
      labels: {app: sglang-qwen3-32b, llm-d.ai/role: decode}
    spec:
      terminationGracePeriodSeconds: 330
      enableServiceLinks: false
      containers:
      - name: sglang
        image: SGLANG_IMAGE
        command: [python3, -m, sglang.launch_server]
        args:
        - --model-path=Qwen/Qwen3-32B
        - --host=0.0.0.0
        - --port=8000
        - --page-size=16
        - --enable-metrics
        - --enable-cache-report
        - --disaggregation-mode=decode
        - --disaggregation-transfer-backend=nixl
        - '--kv-events-config={"publisher":"zmq","endpoint":"tcp://*:5600","replay_endpoint":"tcp://*:5700","snapshot_endpoint":"tcp://*:5900"}'
        env:
        - name: SGLANG_HOST_IP
          valueFrom: {fieldRef: {fieldPath: status.podIP}}
        readinessProbe:
          httpGet: {path: /health, port: 8000}
          timeoutSeconds: 25    # SGLang's own check takes up to 20 s
        lifecycle:
          preStop: {sleep: {seconds: 120}}
        resources:
          limits: {nvidia.com/gpu: 1}
        volumeMounts:
        - {name: shm, mountPath: /dev/shm}
      volumes:
      - {name: shm, emptyDir: {medium: Memory, sizeLimit: 8Gi}}
