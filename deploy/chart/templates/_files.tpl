{{/* The files in /etc/millrace. */}}
{{- define "millrace.files" }}
{{- $name := include "millrace.name" . }}
{{- $ordinals := until (int .Values.replicas) -}}
server.properties: |
  {{- include "millrace.settings" . | trim | nindent 2 }}
  {{- if rest $ordinals }}
  millrace.join={{ range $ordinals }}{{ if . }},{{ end }}{{ $name }}-{{ . }}.{{ include "millrace.domain" $ }}:9093{{ end }}
  {{- end }}
# A pod that is not listed here does not start, so `kubectl scale` cannot create a second cluster.
pods.properties: |
  {{- range $ordinal := $ordinals }}
  {{- $pod := printf "%s-%d" $name $ordinal }}
  {{ $pod }}.id={{ $ordinal }}
  {{- with $.Values.rack.names }}
  {{ $pod }}.rack={{ index . $ordinal }}
  {{- end }}
  {{- with $.Values.external }}
  {{- if .type }}
  {{ $pod }}.host={{ include "millrace.externalHost" (list $ $ordinal) }}
  {{ $pod }}.port={{ eq .type "NodePort" | ternary (add .firstNodePort $ordinal) .port }}
  {{- end }}
  {{- end }}
  {{- end }}
# The client commands in a pod use this file.
client.properties: |
  security.protocol={{ include "millrace.protocol" . }}
  {{- if .Values.tls.secretName }}
  ssl.truststore.location=/secrets/tls/ca.crt
  ssl.keystore.certificate.chain.file=/secrets/tls/tls.crt
  ssl.keystore.key.file=/secrets/tls/tls.key
  {{- end }}
  {{- if .Values.sasl.secretName }}
  sasl.mechanism=PLAIN
  sasl.username={{ .Values.sasl.nodeUser }}
  sasl.password.file=/secrets/sasl/{{ .Values.sasl.nodeUser }}
  {{- end }}
{{- end }}
