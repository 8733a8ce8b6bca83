apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: restored}
spec:
  storageClassName: cairn
  accessModes: [ReadWriteOnce]
  dataSource: {apiGroup: snapshot.storage.k8s.io, kind: VolumeSnapshot, name: saved}
  resources: {requests: {storage: 96Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: reader}
spec:
  restartPolicy: Never
  terminationGracePeriodSeconds: 1
  automountServiceAccountToken: false
  securityContext: {runAsUser: 1000, fsGroup: 1000}
  containers:
    - name: main
      image: tools:test
      resources: {requests: {cpu: 100m}}
      volumeMounts:
        - {name: restored, mountPath: /data}
        - {name: shared, mountPath: /shared}
  volumes:
    - {name: restored, persistentVolumeClaim: {claimName: restored}}
    - {name: shared, persistentVolumeClaim: {claimName: shared}}
