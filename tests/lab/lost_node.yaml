# The pod checks and counts the numbers that earlier pods have left. Then it appends more, and prints each once it is durable.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: writer}
spec:
  selector:
    matchLabels: {app.kubernetes.io/component: writer}
  template:
    metadata:
      labels: {app.kubernetes.io/component: writer}
    spec:
      automountServiceAccountToken: false
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference:
                matchExpressions: [{key: csi.cairn/storage, operator: DoesNotExist}]
      containers:
        - name: main
          image: tools:test
          resources: {requests: {cpu: 100m}}
          command:
            - sh
            - -ec
            - |
              for file in /data/numbers /shared/numbers; do
                touch $file
                count=$(wc -l <$file)
                seq $count | cmp - $file
                echo found $file $count
              done
              sync /data /shared
              while sleep 2; do
                for file in /data/numbers /shared/numbers; do
                  count=$(($(wc -l <$file) + 1))
                  echo $count >>$file
                  sync $file
                  echo wrote $file $count
                done
              done
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: shared, mountPath: /shared}
          volumeDevices:
            - {name: raw, devicePath: /dev/raw}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec: {storageClassName: cairn, accessModes: [ReadWriteOnce], resources: {requests: {storage: 32Mi}}}
    - metadata: {name: shared}
      spec: {storageClassName: cairn, accessModes: [ReadWriteMany], resources: {requests: {storage: 32Mi}}}
    - metadata: {name: raw}
      spec: {storageClassName: cairn, accessModes: [ReadWriteOnce], volumeMode: Block, resources: {requests: {storage: 32Mi}}}
