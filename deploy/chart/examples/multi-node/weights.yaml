# The Hugging Face cache of all engine pods, so that DeepSeek-V3's 700 GB are downloaded only once
# (docs/guides/engines/multi-node.md).
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: deepseek-weights
spec:
  # Add a storageClassName if several nodes cannot mount a volume of the default class.
  accessModes: [ReadWriteMany]
  resources:
    requests: {storage: 1Ti}
