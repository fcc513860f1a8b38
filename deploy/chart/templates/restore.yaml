{{- if (.Values.restore).enabled }}
{{- $name := include "millrace.name" . }}
{{- $claim := printf "data-%s-0" $name }}
{{- if not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $claim) }}
# Pod 0 takes this claim over.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  {{- include "millrace.metadata" . | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false
spec:
  {{- include "millrace.claim" . | nindent 2 }}
---
{{- end }}
# The pod has no labels, so that no Service selects it.
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-restore
  namespace: {{ .Release.Namespace | quote }}
spec:
  restartPolicy: Never
  {{- with include "millrace.serviceAccount" . }}
  serviceAccountName: {{ quote . }}
  {{- end }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  securityContext: {{- toYaml .Values.podSecurityContext | nindent 4 }}
  {{- range $key, $value := pick .Values "affinity" "imagePullSecrets" "nodeSelector" "tolerations" }}
  {{- if $value }}{{ dict $key $value | toYaml | nindent 2 }}{{ end }}
  {{- end }}
  containers:
    - name: restore
      {{- include "millrace.image" . | nindent 6 }}
      args:
        - tier
        - restore
        - --config=/etc/millrace/server.properties
        - --data-dir=/data
        - --node-ids={{ until (int .Values.replicas) | join "," }}
        {{- with .Values.restore.args }}{{ toYaml . | nindent 8 }}{{ end }}
      env: {{- toYaml .Values.extraEnv | nindent 8 }}
      resources: {{- toYaml .Values.resources | nindent 8 }}
      securityContext: {{- toYaml .Values.securityContext | nindent 8 }}
      volumeMounts:
        - {name: data, mountPath: /data}
        - {name: config, mountPath: /etc/millrace, readOnly: true}
        {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 8 }}{{ end }}
  volumes:
    - name: data
      persistentVolumeClaim: {claimName: {{ $claim }}}
    - name: config
      configMap: {name: {{ $name }}}
    {{- with .Values.extraVolumes }}{{ toYaml . | nindent 4 }}{{ end }}
{{- end }}
