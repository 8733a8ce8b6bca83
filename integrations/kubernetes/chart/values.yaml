# The image that you built from the Containerfile, with its tag. Required.
image: ""
imagePullSecrets: []

cluster:
  # The name of the Cairn cluster. Required.
  name: ""
  # ADDRESS or ADDRESS:PORT of its metadata servers. Required.
  metadataServers: []
  # A Secret in the namespace of the release that has the cluster password under the key `password`.
  passwordSecret: cairn-password

# Volumes get the tag vm=PREFIX/NAMESPACE/POD. Give each Kubernetes cluster its own prefix.
tagPrefix: k8s

# Needs the snapshot controller and its custom resource definitions.
snapshots: false

storageClass:
  create: true
  name: cairn
  default: false
  reclaimPolicy: Delete
  # ext4 or xfs.
  fsType: ext4
  mountOptions: []
  # The settings of `cairn volume set`, such as `replicas: "3:2"` or `template: gold`.
  parameters: {}

controller:
  replicas: 2
  nodeSelector: {}
  tolerations: []

node:
  kubeletDir: /var/lib/kubelet
  nodeSelector: {}
  tolerations:
    - operator: Exists

sidecars:
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.3.0
  attacher: registry.k8s.io/sig-storage/csi-attacher:v4.12.0
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.2.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.6.0
  registrar: registry.k8s.io/sig-storage/csi-node-driver-registrar:v2.17.0
