{{/* The labels of a component. The argument is a list of the root context and the component's name. */}}
{{- define "cairn.labels" -}}
app.kubernetes.io/name: cairn-csi
app.kubernetes.io/instance: {{ (index . 0).Release.Name | quote }}
app.kubernetes.io/component: {{ index . 1 }}
{{- end }}

{{- define "cairn.image" -}}
{{ required "image is required" .Values.image | quote }}
{{- end }}

{{/* Not empty when the `devices` pods are known to be of release 0.3 or later. `helm template` cannot know. */}}
{{- define "cairn.devicesAreCurrent" -}}
{{- $versions := list }}
{{- range (lookup "v1" "Pod" .Release.Namespace "").items }}
{{- $labels := .metadata.labels | default dict }}
{{- if and (eq (get $labels "app.kubernetes.io/instance") $.Release.Name) (eq (get $labels "app.kubernetes.io/component") "devices") }}
{{- $versions = append $versions (get $labels "app.kubernetes.io/version") }}
{{- end }}
{{- end }}
{{- if and $versions (not (has "" $versions)) }}yes{{ end }}
{{- end }}

{{/* A probe. The argument is a list of the root context and the options of `cairn csi probe`. */}}
{{- define "cairn.probe" -}}
{{- $command := concat (list "/usr/bin/cairn" "csi" "probe") (rest .) }}
{{- merge (dict "exec" (dict "command" $command)) ((first .).Values.probes | default (dict "timeoutSeconds" 15)) | toJson }}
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
  resources: {{ toJson (.Values.resources).sidecars }}
  volumeMounts:
    - {name: config, mountPath: /etc/cairn}
    - {name: password, mountPath: /secret, readOnly: true}
{{- end }}

{{/* The configuration stays on the node, so that a new pod is not a new host of the Cairn cluster. */}}
{{- define "cairn.authorizeVolumes" -}}
- name: config
  hostPath: {path: /var/lib/cairn-csi/{{ index . 1 }}, type: DirectoryOrCreate}
- name: password
  secret:
    secretName: {{ (index . 0).Values.cluster.passwordSecret | quote }}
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
