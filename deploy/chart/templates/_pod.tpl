{{/* The parts that the nodes share with the pod that checks an upgrade. Each pod defines POD_NAME first. */}}

{{- define "millrace.args" }}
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
- --config=/etc/millrace/server.properties
- --set=node.id={{ printf $own "id" }}
- --set=advertised.listeners={{ $advertised }}
{{- if .Values.rack.names }}
- --set=broker.rack={{ printf $own "rack" }}
{{- end }}
{{- end }}

{{- define "millrace.env" -}}
- name: HOST_IP
  valueFrom: {fieldRef: {fieldPath: status.hostIP}}
- name: MILLRACE_BOOTSTRAP
  value: $(POD_NAME).{{ include "millrace.domain" . }}:9093
- name: MILLRACE_COMMAND_CONFIG
  value: /etc/millrace/client.properties
{{- if not (hasKey .Values.config "millrace.shards") }}
# Without a CPU limit, the broker would count all CPUs of the machine.
- name: MILLRACE_SHARDS
  valueFrom: {resourceFieldRef: {resource: {{ if ((.Values.resources).limits).cpu }}limits{{ else }}requests{{ end }}.cpu, divisor: "1"}}
{{- end }}
{{- with .Values.rack.podLabel }}
- name: KAFKA_BROKER_RACK
  valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}}
{{- end }}
{{- with .Values.admin.secretName }}
- name: MILLRACE_ADMIN_PASSWORD
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}
{{- end }}
{{- with .Values.extraEnv }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{- define "millrace.mounts" -}}
- {name: config, mountPath: /etc/millrace, readOnly: true}
{{- range $key, $value := pick .Values "sasl" "tls" }}
{{- if $value.secretName }}
- {name: {{ $key }}, mountPath: /secrets/{{ $key }}, readOnly: true}
{{- end }}
{{- end }}
{{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}

{{- define "millrace.volumes" }}
{{- range $key, $value := pick .Values "sasl" "tls" }}
{{- if $value.secretName }}
- name: {{ $key }}
  secret: {secretName: {{ quote $value.secretName }}}
{{- end }}
{{- end }}
{{- with .Values.extraVolumes }}{{ toYaml . | nindent 0 }}{{ end }}
{{- end }}
