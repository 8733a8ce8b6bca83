apiVersion: storage.k8s.io/v1
kind: CSIDriver
metadata:
  name: {{ include "cairn.driverName" $ }}
spec:
  # Detaching is what fences a node.
  attachRequired: true
  # The pod's name becomes the tag `vm`.
  podInfoOnMount: true
  # With `File`, the kubelet would change the group and the mode of every file of a shared directory.
  fsGroupPolicy: ReadWriteOnceWithFSType
  volumeLifecycleModes: [Persistent]
  {{- if .Values.capacity }}
  storageCapacity: true
  {{- end }}
  {{- if .Values.selinux }}
  seLinuxMount: true
  {{- end }}
{{- with .Values.storageClass }}
{{- if .create }}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata:
  name: {{ .name | quote }}
  annotations:
    storageclass.kubernetes.io/is-default-class: {{ .default | quote }}
provisioner: {{ include "cairn.driverName" $ }}
allowVolumeExpansion: true
reclaimPolicy: {{ .reclaimPolicy }}
mountOptions: {{ toJson .mountOptions }}
parameters:
  csi.storage.k8s.io/fstype: {{ .fsType | quote }}
  {{- range $key, $value := .parameters }}
  {{- /* Unlike `quote`, `toJson` does not give a large number an exponent. */}}
  {{ $key | quote }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
  {{- end }}
{{- end }}
{{- end }}
{{- if .Values.snapshots }}
---
apiVersion: snapshot.storage.k8s.io/v1
kind: VolumeSnapshotClass
metadata:
  name: {{ .Values.storageClass.name | quote }}
driver: {{ include "cairn.driverName" $ }}
deletionPolicy: Delete
{{- end }}
{{- if .Values.groupSnapshots }}
---
apiVersion: groupsnapshot.storage.k8s.io/v1
kind: VolumeGroupSnapshotClass
metadata:
  name: {{ .Values.storageClass.name | quote }}
driver: {{ include "cairn.driverName" $ }}
deletionPolicy: Delete
{{- end }}
