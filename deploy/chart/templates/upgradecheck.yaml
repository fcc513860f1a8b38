{{- /* Helm renders the templates in reverse order of their names, so this one checks the values. */}}
{{- include "millrace.check" . }}

{{- /* A container with the surroundings of pod 0, but without its data. */}}
{{- define "millrace.checkContainer" -}}
{{ include "millrace.image" . }}
env:
  - {name: POD_NAME, value: {{ include "millrace.name" . }}-0}
  {{- include "millrace.env" . | nindent 2 }}
resources:
  requests: {cpu: 100m, memory: 128Mi}
  limits: {cpu: 1, memory: 1Gi}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{- toYaml .Values.securityContext | nindent 2 }}
volumeMounts: {{- include "millrace.mounts" . | nindent 2 }}
{{- end }}

{{- if not .Values.skipUpgradeCheck }}
{{- $name := include "millrace.name" . }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace $name | dig "spec" "replicas" 0 }}
{{- $removed := untilStep (int .Values.replicas) (int $running) 1 }}
# Helm changes nothing else, including the nodes' ConfigMap, until the pod below has succeeded.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-check
  {{- include "millrace.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  {{- include "millrace.files" . | nindent 2 }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-check
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "millrace.checkSelector" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  restartPolicy: Never
  {{- /* An account that this upgrade creates does not exist yet. */}}
  {{- with include "millrace.serviceAccount" . }}
  {{- if or (not ($.Values.serviceAccount).create) (lookup "v1" "ServiceAccount" $.Release.Namespace .) }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  {{- end }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- toYaml .Values.podSecurityContext | nindent 4 }}
  {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
  {{- if $value }}{{ dict $key $value | toYaml | nindent 2 }}{{ end }}
  {{- end }}
  {{- with (.Values.affinity).nodeAffinity }}
  affinity:
    nodeAffinity: {{- toYaml . | nindent 6 }}
  {{- end }}
  # All steps but the last are init containers, so that they run in order.
  {{ if $removed }}initContainers{{ else }}containers{{ end }}:
    - name: settings
      {{- include "millrace.checkContainer" . | nindent 6 }}
      args:
        - --check-config
        {{- include "millrace.args" . | trim | nindent 8 }}
        {{- /* An unknown name is an error in a flag, but only a warning in the file. */}}
        {{- range $key, $value := .Values.config }}
        {{- if not (kindIs "invalid" $value) }}
        - {{ printf "--set=%s=%s" $key (include "millrace.value" $value) | quote }}
        {{- end }}
        {{- end }}
  {{- range $id := reverse $removed }}
  {{- if eq $id (first $removed) }}
  containers:
  {{- end }}
    # This succeeds only when the node has no replica and no vote.
    - name: drain-{{ $id }}
      {{- include "millrace.checkContainer" $ | nindent 6 }}
      args: [cluster, drain, "{{ $id }}", --execute]
  {{- end }}
  volumes:
    - name: config
      configMap: {name: {{ $name }}-check}
    {{- with include "millrace.volumes" . }}{{ trim . | nindent 4 }}{{ end }}
{{- end }}
