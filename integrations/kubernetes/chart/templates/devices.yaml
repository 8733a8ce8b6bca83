apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-devices
  labels: {{- include "cairn.labels" (list . "devices") | nindent 4 }}
spec:
  # All I/O of a node goes through this pod. Drain the node before you delete it.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- include "cairn.labels" (list . "devices") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "cairn.labels" (list . "devices") | nindent 8 }}
    spec:
      {{- include "cairn.nodePod" . | nindent 6 }}
      # Older kernels offer NBD's netlink interface only in the host's network namespace.
      hostNetwork: true
      initContainers: {{- include "cairn.authorize" . | nindent 8 }}
      containers:
        - name: devices
          {{- include "cairn.nodeContainer" . | nindent 10 }}
          args: [csi, devices, --node-name=$(NODE_NAME), {{ printf "--tag-prefix=%v" .Values.tagPrefix | quote }}]
          volumeMounts:
            - {name: config, mountPath: /etc/cairn}
            - {name: state, mountPath: /run/cairn-csi}
            - {name: dev, mountPath: /dev}
      volumes:
        {{- include "cairn.nodeVolumes" . | nindent 8 }}
        {{- include "cairn.authorizeVolumes" (list . "devices") | nindent 8 }}
