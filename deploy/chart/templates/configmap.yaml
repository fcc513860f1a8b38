apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "millrace.name" . }}
  {{- include "millrace.metadata" . | nindent 2 }}
data:
  {{- include "millrace.files" . | nindent 2 }}
