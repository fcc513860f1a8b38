{{- $name := include "millrace.name" . -}}
# The bootstrap address. It leads to ready pods only.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "millrace.metadata" . | nindent 2 }}
spec:
  selector: {{- include "millrace.selector" . | nindent 4 }}
  ports:
    - {name: tcp-client, port: 9092, targetPort: client}
---
# The pods' DNS names. The nodes need them to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  {{- include "millrace.metadata" . | nindent 2 }}
    app.kubernetes.io/component: headless
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "millrace.selector" . | nindent 4 }}
  ports:
    - {name: tcp-client, port: 9092, targetPort: client}
    - {name: tcp-internal, port: 9093, targetPort: internal}
    - {name: http-admin, port: 9095, targetPort: admin}
{{- $external := .Values.external }}
{{- if $external.type }}
{{- range $ordinal := until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" $name $ordinal }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}-external
  {{- include "millrace.metadata" $ | nindent 2 }}
  {{- with $external.annotations }}
  annotations: {{ toJson . | replace "{pod}" $pod | replace "{host}" (include "millrace.externalHost" (list $ $ordinal)) }}
  {{- end }}
spec:
  type: {{ $external.type }}
  # A node can lead partitions before it is ready, and while it shuts down.
  publishNotReadyAddresses: true
  selector:
    {{- include "millrace.selector" $ | nindent 4 }}
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - name: tcp-external
      port: {{ $external.port }}
      targetPort: external
      {{- if eq $external.type "NodePort" }}
      nodePort: {{ add $external.firstNodePort $ordinal }}
      {{- end }}
  {{- with $external.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
