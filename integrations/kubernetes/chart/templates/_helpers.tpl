{{/* The labels of a component. The argument is a list of the root context and the component's name. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/name: cairn-csi
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "cairn.image" -}}
{{ required "image is required" .Values.image | quote }}
{{- end }}

{{/* The init container that turns the password into the cluster key, in the volume `config`. */}}
{{- define "cairn.authorize" -}}
- name: authorize
  image: {{ include "cairn.image" . }}
  args:
    - {{ printf "--cluster=%s" (required "cluster.name is required" .Values.cluster.name | toString) | quote }}
    - auth-node
    - --password-file=/secret/password
    - -b
    - {{ join "," .Values.cluster.metadataServers | required "cluster.metadataServers is required" | quote }}
  volumeMounts:
    - {name: config, mountPath: /etc/cairn}
    - {name: password, mountPath: /secret, readOnly: true}
{{- end }}

{{- define "cairn.authorizeVolumes" -}}
- name: config
  emptyDir: {medium: Memory}
- name: password
  secret:
    secretName: {{ .Values.cluster.passwordSecret | quote }}
    defaultMode: 256
{{- end }}

{{/* What the two pods of a node have in common. */}}
{{- define "cairn.nodePod" -}}
priorityClassName: system-node-critical
automountServiceAccountToken: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.node.nodeSelector }}
tolerations: {{ toJson .Values.node.tolerations }}
{{- end }}

{{- define "cairn.nodeContainer" -}}
image: {{ include "cairn.image" . }}
securityContext: {privileged: true}
env:
  - name: NODE_NAME
    valueFrom:
      fieldRef: {fieldPath: spec.nodeName}
{{- end }}

{{- define "cairn.nodeVolumes" -}}
- name: dev
  hostPath: {path: /dev, type: Directory}
- name: state
  hostPath: {path: /run/cairn-csi, type: DirectoryOrCreate}
{{- end }}
