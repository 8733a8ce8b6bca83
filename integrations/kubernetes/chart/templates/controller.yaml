{{- $sidecars := dict "provisioner" (list "--extra-create-metadata" "--default-fstype=ext4") "attacher" list }}
{{- $_ := set $sidecars "resizer" (list "--handle-volume-inuse-error=false") }}
{{- if .Values.snapshots }}{{ $_ := set $sidecars "snapshotter" list }}{{ end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Release.Name }}-controller
  labels: {{- include "cairn.labels" (list . "controller") | nindent 4 }}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {{- include "cairn.labels" (list . "controller") | nindent 6 }}
  template:
    metadata:
      labels: {{- include "cairn.labels" (list . "controller") | nindent 8 }}
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      priorityClassName: system-cluster-critical
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.controller.nodeSelector }}
      tolerations: {{ toJson .Values.controller.tolerations }}
      # A controller must survive the node that it has to fence.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "cairn.labels" (list . "controller") | nindent 14 }}
      initContainers: {{- include "cairn.authorize" . | nindent 8 }}
      containers:
        - name: controller
          image: {{ include "cairn.image" . }}
          args:
            - csi
            - controller
            - --socket=/csi/csi.sock
            - {{ printf "--files-dir=%s" (.Values.filesDir | default "/kubernetes") | quote }}
            {{- if not (include "cairn.devicesAreCurrent" .) }}
            - --accept-unknown-nodes
            {{- end }}
          resources: {{ toJson (.Values.resources).controller }}
          livenessProbe: {{ include "cairn.probe" (list . "--socket=/csi/csi.sock") }}
          readinessProbe: {{ include "cairn.probe" (list . "--socket=/csi/csi.sock" "--ready") }}
          volumeMounts:
            - {name: config, mountPath: /etc/cairn}
            - {name: socket, mountPath: /csi}
        {{- range $name, $arguments := $sidecars }}
        - name: {{ $name }}
          image: {{ index $.Values.sidecars $name | quote }}
          args: {{ concat (list "--csi-address=/csi/csi.sock" "--leader-election" "--timeout=2m") $arguments | toJson }}
          resources: {{ toJson ($.Values.resources).sidecars }}
          # Only root can connect to the socket.
          securityContext: {runAsUser: 0}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - name: socket
          emptyDir: {}
        {{- include "cairn.authorizeVolumes" (list . "controller") | nindent 8 }}
