{{/* The parts of the pods that check an upgrade and a rollback. */}}

{{/* A container with the surroundings of pod 0, but without its data. */}}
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

{{/* The specification of such a pod, without its containers. */}}
{{- define "millrace.checkPod" -}}
restartPolicy: Never
{{- /* An account that this upgrade creates does not exist yet. */}}
{{- with include "millrace.serviceAccount" . }}
{{- if or (not ($.Values.serviceAccount).create) (lookup "v1" "ServiceAccount" $.Release.Namespace .) }}
serviceAccountName: {{ quote . }}
{{- end }}
{{- end }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext: {{- toYaml .Values.podSecurityContext | nindent 2 }}
{{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- if $value }}{{ dict $key $value | toYaml | nindent 0 }}{{ end }}
{{- end }}
{{- with (.Values.affinity).nodeAffinity }}
affinity:
  nodeAffinity: {{- toYaml . | nindent 4 }}
{{- end }}
volumes:
  - name: config
    configMap: {name: {{ include "millrace.name" . }}-check}
  {{- with include "millrace.volumes" . }}{{ trim . | nindent 2 }}{{ end }}
{{- end }}

{{- define "millrace.checkSettings" -}}
- name: settings
  {{- include "millrace.checkContainer" . | nindent 2 }}
  args:
    - --check-config
    {{- include "millrace.args" . | trim | nindent 4 }}
    {{- /* An unknown name is an error in a flag, but only a warning in the file. */}}
    {{- range $key, $value := .Values.config }}
    {{- if not (kindIs "invalid" $value) }}
    - {{ printf "--set=%s=%s" $key (include "millrace.value" $value) | quote }}
    {{- end }}
    {{- end }}
{{- end }}
