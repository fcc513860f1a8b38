{{- $name := include "millrace.name" . }}
{{- $disks := include "millrace.disks" . | splitList "," }}
{{- $addresses := pick .Values.external "type" "hosts" "domain" "port" "firstNodePort" }}
{{- /* Pod 0 restarts when it gains or loses its list of other nodes. Further changes of the list restart no pod. */}}
{{- $isCluster := gt (int .Values.replicas) 1 }}
{{- $selector := dict "matchLabels" (include "millrace.selector" . | fromYaml) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "millrace.metadata" . | nindent 2 }}
  {{- if (.Values.failoverCheck).enabled }}
  annotations:
    # This shows the next upgrade that the running nodes serve /failover.
    millrace/failover-check: "true"
  {{- end }}
spec:
  replicas: {{ if (.Values.restore).enabled }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ $name }}-headless
  # No node of a cluster becomes ready alone, so an ordered start would never finish.
  podManagementPolicy: Parallel
  updateStrategy:
    type: {{ .Values.updateStrategy }}
  selector: {{- toYaml $selector | nindent 4 }}
  template:
    metadata:
      labels:
        {{- include "millrace.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      annotations:
        checksum/config: {{ list (include "millrace.settings" .) $addresses $isCluster .Values.rack | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      {{- with include "millrace.serviceAccount" . }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      automountServiceAccountToken: false
      # The broker reads KAFKA_* and MILLRACE_* variables as settings.
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "terminationGracePeriodSeconds" "tolerations" "topologySpreadConstraints" }}
      {{- if $value }}{{ dict $key $value | toYaml | nindent 6 }}{{ end }}
      {{- end }}
      {{- $affinity := deepCopy (.Values.affinity | default dict) }}
      {{- if and (not $affinity.podAntiAffinity) (ne .Values.antiAffinity "none") }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
        {{- $rule := eq .Values.antiAffinity "required" | ternary $term (dict "weight" 100 "podAffinityTerm" $term) }}
        {{- $_ := set $affinity "podAntiAffinity" (dict (print .Values.antiAffinity "DuringSchedulingIgnoredDuringExecution") (list $rule)) }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if not .Values.topologySpreadConstraints }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.rack.podLabel "topology.kubernetes.io/zone" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector: {{- toYaml $selector | nindent 12 }}
      {{- end }}
      containers:
        - name: millrace
          {{- include "millrace.image" . | nindent 10 }}
          args:
            {{- include "millrace.args" . | trim | nindent 12 }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- include "millrace.env" . | nindent 12 }}
          ports:
            - {name: client, containerPort: 9092}
            - {name: internal, containerPort: 9093}
            {{- if .Values.external.type }}
            - {name: external, containerPort: 9094}
            {{- end }}
            - {name: admin, containerPort: 9095}
          # This passes while the node waits for others or recovers its logs, so no startup probe is needed.
          livenessProbe:
            httpGet: {path: /healthz, port: admin}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 12
          readinessProbe:
            httpGet: {path: /caughtup, port: admin}
            {{- if gt (int .Values.replicas) 1 }}
            initialDelaySeconds: {{ .Values.dnsCacheSeconds }}
            {{- end }}
            periodSeconds: 2
            timeoutSeconds: 5
          terminationMessagePolicy: FallbackToLogsOnError
          resources: {{- toYaml .Values.resources | nindent 12 }}
          securityContext: {{- toYaml .Values.securityContext | nindent 12 }}
          volumeMounts:
            {{- range $disks }}
            - {name: {{ . }}, mountPath: /{{ . }}}
            {{- end }}
            {{- include "millrace.mounts" . | nindent 12 }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- with include "millrace.volumes" . }}{{ trim . | nindent 8 }}{{ end }}
  {{- if not .Values.persistence.enabled }}
        {{- range $disks }}
        - name: {{ . }}
          emptyDir: {sizeLimit: {{ $.Values.persistence.size }}}
        {{- end }}
  {{- else }}
  # This part is immutable, so it has no label with a version.
  volumeClaimTemplates:
    {{- range $disks }}
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ . }}
      spec:
        {{- include "millrace.claim" $ | nindent 8 }}
    {{- end }}
  {{- end }}
