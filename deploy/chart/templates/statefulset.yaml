{{- include "millrace.check" . }}
{{- $name := include "millrace.name" . }}
{{- $host := print "$(POD_NAME)." (include "millrace.domain" .) }}
{{- /* The image has no shell. The kubelet expands $(...), and then the broker resolves ${...}. */}}
{{- $own := "${file:/etc/millrace/pods.properties:$(POD_NAME).%s}" }}
{{- $advertised := printf "CLIENT://%s:9092,INTERNAL://%s:9093" $host $host }}
{{- with .Values.external }}
  {{- if .type }}
    {{- $outside := empty (or .hosts .domain) | ternary "$(HOST_IP)" (printf $own "host") }}
    {{- $advertised = printf "%s,EXTERNAL://[%s]:%s" $advertised $outside (printf $own "port") }}
  {{- end }}
{{- end }}
{{- $addresses := pick .Values.external "type" "hosts" "domain" "port" "firstNodePort" }}
{{- $selector := dict "matchLabels" (include "millrace.selector" . | fromYaml) -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "millrace.metadata" . | nindent 2 }}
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
        checksum/config: {{ list (include "millrace.settings" .) $addresses .Values.rack | toJson | sha256sum | quote }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      automountServiceAccountToken: false
      # The broker reads KAFKA_* and MILLRACE_* variables as settings.
      enableServiceLinks: false
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key, $value := pick .Values "affinity" "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName" "terminationGracePeriodSeconds" "tolerations" "topologySpreadConstraints" }}
      {{- if $value }}{{ dict $key $value | toYaml | nindent 6 }}{{ end }}
      {{- end }}
      {{- if and (not .Values.affinity) (ne .Values.antiAffinity "none") }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
      affinity:
        podAntiAffinity:
          {{ .Values.antiAffinity }}DuringSchedulingIgnoredDuringExecution:
            {{- eq .Values.antiAffinity "required" | ternary $term (dict "weight" 100 "podAffinityTerm" $term) | list | toYaml | nindent 12 }}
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
            - --config=/etc/millrace/server.properties
            - --set=node.id={{ printf $own "id" }}
            - --set=advertised.listeners={{ $advertised }}
            {{- if .Values.rack.names }}
            - --set=broker.rack={{ printf $own "rack" }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: HOST_IP
              valueFrom: {fieldRef: {fieldPath: status.hostIP}}
            - name: MILLRACE_BOOTSTRAP
              value: {{ $host }}:9093
            - name: MILLRACE_COMMAND_CONFIG
              value: /etc/millrace/client.properties
            {{- if not (hasKey .Values.config "millrace.shards") }}
            # Without a CPU limit, the broker would count all CPUs of the machine.
            - name: MILLRACE_SHARDS
              valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: "1"}}
            {{- end }}
            {{- with .Values.rack.podLabel }}
            - name: KAFKA_BROKER_RACK
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}}
            {{- end }}
            {{- with .Values.admin.secretName }}
            - name: MILLRACE_ADMIN_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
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
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/millrace, readOnly: true}
            {{- range $key, $value := pick .Values "sasl" "tls" }}
            {{- if $value.secretName }}
            - {name: {{ $key }}, mountPath: /secrets/{{ $key }}, readOnly: true}
            {{- end }}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        - name: config
          configMap: {name: {{ $name }}}
        {{- range $key, $value := pick .Values "sasl" "tls" }}
        {{- if $value.secretName }}
        - name: {{ $key }}
          secret: {secretName: {{ quote $value.secretName }}}
        {{- end }}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {sizeLimit: {{ .Values.persistence.size }}}
  {{- else }}
  # This part is immutable, so it has no label with a version.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        {{- include "millrace.claim" . | nindent 8 }}
  {{- end }}
