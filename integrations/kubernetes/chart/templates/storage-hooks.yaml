{{- if include "cairn.hasStorage" . }}
{{- $hooks := dict "pre-upgrade" 240 "pre-rollback" 240 "pre-delete" 240 }}
{{- /* A value that is left over from the last upgrade finalizes nothing. */}}
{{- if eq (toString .Values.storage.finalize) .Chart.AppVersion }}{{ $_ := set $hooks "post-upgrade" 3600 }}{{ end }}
{{- range $hook, $seconds := $hooks }}
{{- $account := printf "%s-storage" $.Release.Name }}
{{- if ne $hook "post-upgrade" }}
{{- /* The account is a hook too, because Argo CD runs pre-upgrade also before the first install. */}}
{{- $account = printf "%s-%s" $.Release.Name $hook }}
{{- $role := print $account (include "cairn.suffix" $) }}
{{- $annotations := dict "helm.sh/hook" $hook "helm.sh/hook-weight" "-1" "helm.sh/hook-delete-policy" "before-hook-creation,hook-succeeded" | toJson }}
{{- $listed := dict "ClusterRole" (list "" "nodes") "Role" (list "" "pods") }}
{{- if eq $hook "pre-delete" }}{{ $listed = dict "ClusterRole" (list "storage.k8s.io" "volumeattachments") }}{{ end }}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $account }}
  annotations: {{ $annotations }}
{{- range $kind, $resource := $listed }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}
metadata:
  name: {{ $role }}
  annotations: {{ $annotations }}
rules:
  - {apiGroups: [{{ first $resource | quote }}], resources: [{{ last $resource }}], verbs: [list]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $kind }}Binding
metadata:
  name: {{ $role }}
  annotations: {{ $annotations }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: {{ $kind }}, name: {{ $role }}}
subjects:
  - {kind: ServiceAccount, name: {{ $account }}, namespace: {{ $.Release.Namespace | quote }}}
{{- end }}
{{- end }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $.Release.Name }}-{{ $hook }}
  labels: {{- include "cairn.labels" (list $ "hook") | nindent 4 }}
  annotations:
    helm.sh/hook: {{ $hook }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  activeDeadlineSeconds: {{ $seconds }}
  ttlSecondsAfterFinished: 86400
  template:
    metadata:
      labels: {{- include "cairn.labels" (list $ "hook") | nindent 8 }}
    spec:
      serviceAccountName: {{ $account }}
      restartPolicy: Never
      tolerations: {{ toJson $.Values.storage.tolerations }}
      {{- if eq $hook "pre-delete" }}
      imagePullSecrets: {{ toJson $.Values.imagePullSecrets }}
      {{- else }}
      {{- include "cairn.storagePod" $ | nindent 6 }}
      nodeSelector: { {{- include "cairn.storageLabel" $ | quote }}: "true"}
      {{- end }}
      containers:
        - name: hook
          {{- if eq $hook "pre-delete" }}
          image: {{ include "cairn.image" $ }}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          env:
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          {{- include "cairn.storageVariables" $ | indent 10 }}
          {{- else }}
          {{- include "cairn.storageContainer" $ | nindent 10 }}
          {{- end }}
          args: [node, pod, {{ $hook }}]
          resources: {{ toJson $.Values.resources.sidecars }}
{{- end }}
{{- end }}
