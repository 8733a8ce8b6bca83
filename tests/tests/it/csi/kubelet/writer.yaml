apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec:
  storageClassName: cairn
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 32Mi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: raw}
spec:
  storageClassName: cairn
  accessModes: [ReadWriteOnce]
  volumeMode: Block
  resources: {requests: {storage: 32Mi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: shared}
spec:
  storageClassName: cairn
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 32Mi}}
---
# It appends numbers to a file, and prints each once it is durable. It ends at the first error.
apiVersion: v1
kind: Pod
metadata: {name: writer}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  containers:
    - name: main
      image: tools:test
      resources: {requests: {cpu: 100m}}
      command: [sh, -ec, "n=0; while :; do n=$((n + 1)); echo $n >>/data/log; sync /data/log; echo $n; sleep 2; done"]
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: shared, mountPath: /shared}
      volumeDevices:
        - {name: raw, devicePath: /dev/raw}
  volumes:
    - {name: data, persistentVolumeClaim: {claimName: data}}
    - {name: raw, persistentVolumeClaim: {claimName: raw}}
    - {name: shared, persistentVolumeClaim: {claimName: shared}}
