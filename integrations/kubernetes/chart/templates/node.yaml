{{- $kubelet := .Values.node.kubeletDir }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Release.Name }}-node
  labels: {{- include "cairn.labels" (list . "node") | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "cairn.labels" (list . "node") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "cairn.labels" (list . "node") | nindent 8 }}
    spec:
      {{- include "cairn.nodePod" . | nindent 6 }}
      containers:
        - name: node
          {{- include "cairn.nodeContainer" . | nindent 10 }}
          args: [csi, node, --socket=/csi/csi.sock, --node-name=$(NODE_NAME)]
          resources: {{ toJson (.Values.resources).node }}
          livenessProbe: {{ include "cairn.probe" (list . "--socket=/csi/csi.sock") }}
          readinessProbe: {{ include "cairn.probe" (list . "--socket=/csi/csi.sock" "--ready") }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: state, mountPath: /run/cairn-csi, mountPropagation: HostToContainer}
            - {name: dev, mountPath: /dev}
            - {name: kubelet, mountPath: {{ $kubelet | quote }}, mountPropagation: Bidirectional}
        - name: registrar
          image: {{ .Values.sidecars.registrar | quote }}
          args:
            - --csi-address=/csi/csi.sock
            - {{ printf "--kubelet-registration-path=%s/plugins/csi.cairn/csi.sock" $kubelet | quote }}
          resources: {{ toJson (.Values.resources).sidecars }}
          # With SELinux, only a privileged container can reach the socket of another one.
          securityContext: {privileged: true, runAsUser: 0}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        {{- include "cairn.nodeVolumes" . | nindent 8 }}
        - name: kubelet
          hostPath: {path: {{ $kubelet | quote }}, type: Directory}
        - name: socket
          hostPath: {path: {{ printf "%s/plugins/csi.cairn" $kubelet | quote }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ printf "%s/plugins_registry" $kubelet | quote }}, type: Directory}
