{{/* The settings that the pod, the Services and the Secrets depend on. `config` cannot change them. */}}
{{- define "millrace.fixedSettings" }}
{{- $protocol := include "millrace.protocol" . }}
{{- $external := .Values.external.type }}
log.dirs=/{{ include "millrace.disks" . | replace "," ",/" }}
millrace.admin.listener=[::]:9095
listeners=CLIENT://:9092,INTERNAL://:9093{{ if $external }},EXTERNAL://:9094{{ end }}
listener.security.protocol.map=CLIENT:{{ $protocol }},INTERNAL:{{ $protocol }}{{ if $external }},EXTERNAL:{{ $protocol }}{{ end }}
inter.broker.listener.name=INTERNAL
config.providers=env,file,password
config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
config.providers.password.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
config.providers.password.param.millrace.quote=true
{{- if .Values.tls.secretName }}
ssl.keystore.type=PEM
ssl.keystore.location=/secrets/tls/tls.crt
millrace.tls.key.location=/secrets/tls/tls.key
listener.name.internal.ssl.client.auth={{ if .Values.sasl.secretName }}{{ .Values.tls.clientAuth }}{{ else }}required{{ end }}
listener.name.client.ssl.client.auth={{ .Values.tls.clientAuth }}
{{- if $external }}
listener.name.external.ssl.client.auth={{ .Values.tls.clientAuth }}
{{- end }}
ssl.truststore.type=PEM
ssl.truststore.location=/secrets/tls/ca.crt
{{- end }}
{{- with .Values.tls.nodeSubject }}
super.users=User:{{ prepend ($.Values.tls.admins | default list) . | join ";User:" | replace "\\" "\\\\" }}
{{- end }}
{{- with .Values.sasl }}
{{- if .secretName }}
{{- $admins := prepend .admins .nodeUser | uniq }}
super.users=User:{{ join ";User:" $admins }}
sasl.mechanism.inter.broker.protocol=PLAIN
listener.name.internal.sasl.enabled.mechanisms=PLAIN
listener.name.internal.plain.sasl.jaas.config={{ include "millrace.plainModule" $admins }} \
  username={{ quote .nodeUser }} password=${password:/secrets/sasl:{{ .nodeUser }}};
sasl.jaas.config={{ include "millrace.plainModule" (concat $admins .users) }};
{{- end }}
{{- end }}
{{- end }}

{{/* The PLAIN login module for a list of users. */}}
{{- define "millrace.plainModule" -}}
org.apache.kafka.common.security.plain.PlainLoginModule required
{{- range . }} \
  "user_{{ . }}"=${password:/secrets/sasl:{{ . }}}
{{- end }}
{{- end }}

{{/* All settings whose change restarts the pods. */}}
{{- define "millrace.settings" }}
{{- include "millrace.fixedSettings" . }}
{{- $all := dict }}
{{- if .Values.sasl.secretName }}
  {{- $_ := set $all "sasl.enabled.mechanisms" "PLAIN,SCRAM-SHA-256,SCRAM-SHA-512" }}
{{- end }}
{{- if or .Values.sasl.secretName .Values.tls.nodeSubject }}
  {{- $_ := set $all "authorizer.class.name" "org.apache.kafka.metadata.authorizer.StandardAuthorizer" }}
{{- end }}
{{- if or .Values.rack.podLabel .Values.rack.names }}
  {{- $_ := set $all "replica.selector.class" "org.apache.kafka.common.replica.RackAwareReplicaSelector" }}
{{- end }}
{{- range $key, $value := .Values.config }}
  {{- if not (kindIs "invalid" $value) }}
    {{- $_ := set $all $key $value }}
  {{- end }}
{{- end }}
{{- range $key, $value := $all }}
{{ $key }}={{ include "millrace.value" $value | replace "\\" "\\\\" | replace "\n" "\\n" | replace "\r" "\\r" }}
{{- end }}
{{- end }}

{{/* A value of `config` as text. toJson keeps large numbers out of scientific notation. */}}
{{- define "millrace.value" -}}
{{ kindIs "float64" . | ternary (toJson .) (join "," .) }}
{{- end }}
