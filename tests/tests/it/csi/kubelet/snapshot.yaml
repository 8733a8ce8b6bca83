apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshot
metadata: {name: saved}
spec:
  volumeSnapshotClassName: cairn
  source: {persistentVolumeClaimName: data}
