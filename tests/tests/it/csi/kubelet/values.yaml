image: cairn:test
cluster: {name: hand, metadataServers: [10.0.2.2]}
snapshots: true
controller: {replicas: 1}
# A probe takes seconds on an emulated processor.
probes: {periodSeconds: 180, timeoutSeconds: 300}
# The requests also set the shares of the node's one processor.
resources:
  controller: {requests: {cpu: 250m}}
  node: {requests: {cpu: 250m}}
sidecars:
  provisioner: tools:test
  attacher: tools:test
  resizer: tools:test
  snapshotter: tools:test
  registrar: tools:test
