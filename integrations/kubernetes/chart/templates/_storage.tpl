{{/* Not empty when the cluster runs in this release. `--reuse-values` from an older chart has no `storage`. */}}
{{- define "cairn.hasStorage" -}}
{{ if (.Values.storage).enabled }}yes{{ end }}
{{- end }}

{{- define "cairn.storageDir" -}}
{{ .Values.storage.stateDir | default (print "/var/lib/cairn-k8s" (include "cairn.suffix" .)) }}
{{- end }}

{{- define "cairn.storageLabel" -}}
{{ include "cairn.driverName" . }}/storage
{{- end }}

{{/* The Secret with the key of a component of the driver. The argument is as for `cairn.labels`. */}}
{{- define "cairn.storageKeySecret" -}}
{{ (index . 0).Release.Name }}-{{ index . 1 }}-key
{{- end }}

{{/* The number of nodes that the storage class needs for its replicas or shards. */}}
{{- define "cairn.nodesMin" -}}
{{- $parameters := .Values.storageClass.parameters | default dict }}
{{- $shards := get $parameters "encoding" | toString | regexFind "^[0-9]+\\+[0-9]+" | splitList "+" }}
{{- if eq (get $parameters "failure-domain" | toString) "disk" }}1
{{- else if first $shards }}{{ add (first $shards) (last $shards) }}
{{- else }}{{ get $parameters "replicas" | toString | regexFind "^[0-9]+" | default 3 }}
{{- end }}
{{- end }}

{{/* Not empty unless the guards are switched off, or could never be ready. */}}
{{- define "cairn.hasGuards" -}}
{{ if eq (toString .Values.storage.guards) "auto" | ternary (ge (include "cairn.nodesMin" . | int) 3) .Values.storage.guards }}yes{{ end }}
{{- end }}

{{- define "cairn.storageSettings" -}}
{{- $settings := pick .Values.storage "disks" "diskSize" "littleSpace" "console" "s3" }}
{{- $_ := set $settings "release" .Release.Name }}
{{- $_ := set $settings "driver" (include "cairn.driverName" .) }}
{{- $_ := set $settings "secret" .Values.cluster.passwordSecret }}
{{- $_ := set $settings "controllerKeySecret" (include "cairn.storageKeySecret" (list . "controller")) }}
{{- $_ := set $settings "nodeKeySecret" (include "cairn.storageKeySecret" (list . "devices")) }}
{{- $_ := set $settings "project" (toString .Values.tagPrefix) }}
{{- $_ := set $settings "filesDir" .Values.filesDir }}
{{- $_ := set $settings "nodesMin" (include "cairn.nodesMin" . | int) }}
{{- $_ := set $settings "guards" (include "cairn.hasGuards" . | empty | not) }}
{{- $_ := set $settings "stateDir" (include "cairn.storageDir" .) }}
{{- if (.Values.storage.erase).skipLostDisks }}{{ $_ := set $settings "skipLostDisks" true }}{{ end }}
{{- toJson $settings }}
{{- end }}

{{/* What the storage pods, the hooks and the jobs that erase have in common. */}}
{{- define "cairn.storagePod" -}}
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
# The servers use the node's address, so they need neither the pod network nor DNS.
hostNetwork: true
# A disk that any process of the node has open is not taken.
hostPID: true
volumes:
  {{- range list "etc" "lib" "driver" }}
  - name: {{ . }}
    hostPath: {path: {{ printf "%s/%s" (include "cairn.storageDir" $) . | quote }}, type: DirectoryOrCreate}
  {{- end }}
  - name: dev
    hostPath: {path: /dev, type: Directory}
  - name: host
    hostPath: {path: /, type: Directory}
  - name: pod
    emptyDir: {medium: Memory}
  {{- include "cairn.guardVolume" . | nindent 2 }}
{{- end }}

{{- define "cairn.guardVolume" -}}
- name: guard
  hostPath: {path: /run/cairn-guard{{ include "cairn.suffix" . }}, type: DirectoryOrCreate}
{{- end }}

{{- define "cairn.storageVariables" }}
  - {name: NODE_IP, valueFrom: {fieldRef: {fieldPath: status.hostIP}}}
  - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
  - {name: CAIRN_CLUSTER, value: {{ .Values.cluster.name | default "cairn" | quote }}}
  - {name: CAIRN_STORAGE, value: {{ include "cairn.storageSettings" . | quote }}}
{{- end }}

{{- define "cairn.storageContainer" -}}
{{ include "cairn.nodeContainer" . }}
{{- include "cairn.storageVariables" . }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - {name: etc, mountPath: /etc/cairn}
  - {name: lib, mountPath: /var/lib/cairn}
  - {name: driver, mountPath: /var/lib/cairn-csi}
  - {name: dev, mountPath: /dev}
  - {name: host, mountPath: /host, mountPropagation: HostToContainer}
  - {name: pod, mountPath: /run/cairn-pod}
  - {name: guard, mountPath: /run/cairn-guard}
{{- end }}
