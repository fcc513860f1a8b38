{{- /*
A rollback renders no template: Helm runs the hooks that it stored with the target revision. Each revision therefore
lists the targets that are unsafe while it runs, and the target's hook looks itself up in that list.
*/}}
{{- $name := include "millrace.name" . }}
{{- $protocol := include "millrace.protocol" . }}
{{- $replicas := empty (.Values.restore).enabled | ternary (int .Values.replicas) 0 }}
{{- $refusals := dict }}
{{- range until $replicas }}
  {{- $_ := set $refusals (print "replicas-" .) (printf "this rollback would leave %d of %d nodes: roll back to the running revision, drain the others, and use helm upgrade" . $replicas) }}
{{- end }}
{{- if $replicas }}
  {{- range without (list "PLAINTEXT" "SSL" "SASL_PLAINTEXT" "SASL_SSL") $protocol }}
    {{- $_ := set $refusals (print "protocol-" .) (printf "a rolling update cannot change %s to %s: roll back to the running revision, and use helm upgrade with updateStrategy=OnDelete" $protocol .) }}
  {{- end }}
{{- end -}}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-rollback
  {{- include "millrace.metadata" . | nindent 2 }}
data: {{- toYaml $refusals | nindent 2 }}

{{- if not .Values.skipUpgradeCheck }}
{{- $properties := dict "replicas" $replicas }}
{{- if include "millrace.mixesRevisions" . }}
  {{- $_ := set $properties "protocol" $protocol }}
{{- end }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-rollback
  namespace: {{ .Release.Namespace | quote }}
  labels: {{- include "millrace.checkSelector" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "millrace.checkPod" . | nindent 2 }}
  containers:
    {{- include "millrace.checkSettings" . | nindent 4 }}
    {{- range $property, $value := $properties }}
    # The image has no shell. A refusal is not a valid node id, so this command prints it and fails.
    - name: {{ $property }}
      {{- include "millrace.image" $ | nindent 6 }}
      args: [--check-config]
      env:
        - name: KAFKA_NODE_ID
          valueFrom:
            configMapKeyRef: {name: {{ $name }}-rollback, key: {{ $property }}-{{ $value }}, optional: true}
      resources:
        requests: {cpu: 10m, memory: 32Mi}
        limits: {cpu: 1, memory: 1Gi}
      terminationMessagePolicy: FallbackToLogsOnError
      securityContext: {{- toYaml $.Values.securityContext | nindent 8 }}
    {{- end }}
{{- end }}
