{{- /* Helm renders the templates in reverse order of their names, so this one checks the values. */}}
{{- include "millrace.check" . }}

{{- if not .Values.skipUpgradeCheck }}
{{- $name := include "millrace.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $running := dig "spec" "replicas" 0 $set | int }}
{{- $removed := untilStep (int .Values.replicas) (int $running) 1 }}
{{- /* Only a rolling update of a complete cluster is checked. Other upgrades scale it, repair it or stop it. */}}
{{- $isComplete := and (ge $running 3) (eq $running (int .Values.replicas)) (eq $running (dig "status" "readyReplicas" 0 $set | int)) }}
{{- $isRolling := and (eq .Values.updateStrategy "RollingUpdate") (not (.Values.restore).enabled) }}
{{- $hasRoute := dig "metadata" "annotations" "millrace/failover-check" "" $set }}
{{- $checksFailover := and (.Values.failoverCheck).enabled $isComplete $isRolling $hasRoute }}
# Helm changes nothing else, including the nodes' ConfigMap, until the pod below has succeeded.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-check
  {{- include "millrace.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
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
  {{- include "millrace.checkPod" . | nindent 2 }}
  # All steps but the last are init containers, so that they run in order.
  {{ if or $removed $checksFailover }}initContainers{{ else }}containers{{ end }}:
    {{- include "millrace.checkSettings" . | nindent 4 }}
  {{- if $checksFailover }}
  containers:
    - name: verdict
      {{- include "millrace.checkContainer" . | nindent 6 }}
      args:
        - health
        - failover
        - --admin={{ $name }}-0.{{ include "millrace.domain" . }}:9095
        - --wait={{ int .Values.failoverCheck.waitSeconds }}
        {{- range .Values.failoverCheck.ignore }}
        - {{ print "--ignore=" . | quote }}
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
{{- end }}
