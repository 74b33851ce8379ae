# Restores a backup into the volume of store node 1 of the release `qwen`
# (docs/guides/operate/backup.md#restore-a-backup-on-kubernetes).
apiVersion: v1
kind: Pod
metadata:
  name: qwen-restore
  # A mesh's sidecar would keep the pod running.
  labels: {sidecar.istio.io/inject: "false"}
  annotations: {linkerd.io/inject: disabled}
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  securityContext: {runAsNonRoot: true, runAsUser: 65532, fsGroup: 65532, seccompProfile: {type: RuntimeDefault}}
  initContainers:
  # KVAtlas's image has no shell. This container waits for the backup, and deletes the node's old data.
  - name: receive
    image: busybox:1.37
    command: [busybox, sh, -c, "until [ -e /backup/complete ]; do sleep 1; done; rm -rf /var/lib/kvatlas/index"]
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts:
    - {name: backup, mountPath: /backup}
    - {name: data, mountPath: /var/lib/kvatlas}
  containers:
  - name: recover
    image: REGISTRY/kvatlas:VERSION
    args: [store, recover, --from=/backup/backup.kva, --config=/etc/kvatlas/config.yaml, --node-id=1]
    securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
    volumeMounts:
    - {name: backup, mountPath: /backup}
    - {name: data, mountPath: /var/lib/kvatlas}
    - {name: config, mountPath: /etc/kvatlas}
    - {name: access, mountPath: /etc/kvatlas-access}
  volumes:
  - {name: backup, emptyDir: {}}
  - {name: data, persistentVolumeClaim: {claimName: data-qwen-store-1}}
  - {name: config, configMap: {name: qwen-kvatlas}}
  - {name: access, secret: {secretName: qwen-access, optional: true}}
