{{- define "millrace.name" -}}
{{ .Values.fullnameOverride | default (contains "millrace" .Release.Name | ternary .Release.Name (print .Release.Name "-millrace")) }}
{{- end }}

{{/* The DNS domain of the pods. */}}
{{- define "millrace.domain" -}}
{{ include "millrace.name" . }}-headless.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "millrace.selector" -}}
app.kubernetes.io/name: millrace
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The namespace and the labels of every object. More labels may follow. */}}
{{- define "millrace.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "millrace.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  helm.sh/chart: {{ print .Chart.Name "-" .Chart.Version | replace "+" "_" }}
{{- end }}

{{- define "millrace.protocol" -}}
{{ if .Values.sasl.secretName }}SASL_{{ end }}{{ if .Values.tls.secretName }}SSL{{ else }}PLAINTEXT{{ end }}
{{- end }}

{{/* The external host of a pod, if the values name one. The argument is (list $ ORDINAL). */}}
{{- define "millrace.externalHost" -}}
{{- $external := (first .).Values.external }}
{{- if gt (len $external.hosts) (last .) }}
{{- index $external.hosts (last .) }}
{{- else if $external.domain }}
{{- include "millrace.name" (first .) }}-{{ last . }}.{{ $external.domain }}
{{- end }}
{{- end }}

{{- define "millrace.image" -}}
{{- with .Values.image -}}
image: {{ print .repository (empty .digest | ternary ":" "@") (coalesce .digest .tag $.Chart.AppVersion) | quote }}
imagePullPolicy: {{ .pullPolicy }}
{{- end }}
{{- end }}

{{/* The specification of a data volume's claim. */}}
{{- define "millrace.claim" -}}
accessModes: [ReadWriteOnce]
{{- with .Values.persistence.storageClass }}
storageClassName: {{ trimPrefix "-" . | quote }}
{{- end }}
resources:
  requests:
    storage: {{ .Values.persistence.size }}
{{- end }}

{{/* The comma-separated names of a pod's data volumes. Each is mounted at /NAME. */}}
{{- define "millrace.disks" -}}
data{{ range untilStep 1 (int .Values.persistence.disks) 1 }},data{{ . }}{{ end }}
{{- end }}

{{/* The pods' ServiceAccount, or nothing for the namespace's default. */}}
{{- define "millrace.serviceAccount" -}}
{{- if .Values.serviceAccountName }}
{{- .Values.serviceAccountName }}
{{- else if (.Values.serviceAccount).create }}
{{- include "millrace.name" . }}
{{- end }}
{{- end }}

{{/* The labels of the pod that checks an upgrade. No Service selects them. */}}
{{- define "millrace.checkSelector" -}}
app.kubernetes.io/name: millrace-check
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}
