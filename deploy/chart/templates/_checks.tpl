{{/* The rules that values.schema.json cannot state, or not with a useful message. */}}
{{- define "millrace.check" -}}
{{- $name := include "millrace.name" . }}
{{- $replicas := int .Values.replicas }}
{{- if not .Values.image.repository }}
  {{- fail "image.repository is required: no image is published, so build and push one as docs/guide/kubernetes.md describes" }}
{{- end }}
{{- $image := (include "millrace.image" . | fromYaml).image }}
{{- if not (regexMatch `^([^/@\s]+/)?([a-z0-9._-]+/)*[a-z0-9._-]+(:\w[\w.-]*)?(@sha\d+:[0-9a-f]+)?$` $image) }}
  {{- fail (printf "%q is not an image: image.repository takes HOST[:PORT]/NAME, and the rest belongs in image.tag or image.digest" $image) }}
{{- end }}
{{- if not (regexMatch "^[a-z]([a-z0-9-]{0,48}[a-z0-9])?$" $name) }}
  {{- fail (printf "%q cannot name pods and Services: set fullnameOverride to at most 50 of a-z, 0-9 and -, beginning with a-z" $name) }}
{{- end }}
{{- if eq $replicas 2 }}
  {{- fail "replicas must be 1 or at least 3: two nodes cannot survive the loss of the first" }}
{{- end }}
{{- if and (.Values.restore).enabled (not .Values.persistence.enabled) }}
  {{- fail "restore.enabled needs persistence.enabled, because pod 0 starts on the restored volume" }}
{{- end }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
  {{- $disks := include "millrace.disks" $ | splitList "," }}
  {{- if and .spec.volumeClaimTemplates (ne (len .spec.volumeClaimTemplates) (len $disks)) }}
    {{- fail (printf "persistence.disks must stay %d, because a StatefulSet's volumes cannot change" (len .spec.volumeClaimTemplates)) }}
  {{- end }}
  {{- if and .spec.replicas (include "millrace.mixesRevisions" $) }}
    {{- /* Pod 0 is updated last, so a change that has not reached it can still be undone. */}}
    {{- $running := lookup "v1" "Pod" $.Release.Namespace (print $name "-0") | default .spec.template }}
    {{- $mounts := include "millrace.mounts" $ | fromYamlArray | toJson }}
    {{- range $feature := list "sasl" "tls" }}
      {{- $mount := printf `"mountPath":"/secrets/%s","name":%q` $feature $feature }}
      {{- if ne (contains $mount $mounts) (contains $mount (toJson $running.spec.containers)) }}
        {{- fail (printf "a rolling update cannot turn %s on or off: set updateStrategy=OnDelete, and then delete all pods at once" (upper $feature)) }}
      {{- end }}
    {{- end }}
  {{- end }}
  {{- range untilStep $replicas (int .spec.replicas) 1 }}
    {{- if not (has (toString .) (toStrings $.Values.drained)) }}
      {{- fail (printf "replicas=%d removes node %d: run `millrace cluster drain %d --execute`, then list the id in the value `drained`" $replicas . .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range list "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
  {{- if hasKey $.Values.podLabels . }}
    {{- fail (printf "podLabels must not set %s, which selects the pods" .) }}
  {{- end }}
{{- end }}

{{- range $resource, $limit := (.Values.resources).limits }}
  {{- if not (kindIs "invalid" $limit) }}
    {{- $request := get ($.Values.resources.requests | default dict) $resource | default 0 }}
    {{- $amount := include "millrace.quantity" $limit | float64 }}
    {{- if and (eq $resource "memory") (gt $amount 0.0) (lt $amount 1e6) }}
      {{- fail (printf "resources.limits.memory=%v is less than a megabyte: use the suffix Mi or Gi" $limit) }}
    {{- else if lt $amount (include "millrace.quantity" $request | float64) }}
      {{- fail (printf "resources.limits.%s=%v is below resources.requests.%s=%v: raise the limit or lower the request" $resource $limit $resource $request) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if and (ne .Values.tls.clientAuth "none") (not .Values.tls.secretName) }}
  {{- fail "tls.clientAuth needs tls.secretName" }}
{{- end }}
{{- with .Values.tls }}
  {{- if and .admins (not .nodeSubject) }}
    {{- fail "tls.admins needs tls.nodeSubject" }}
  {{- end }}
  {{- if and .nodeSubject (or $.Values.sasl.secretName (eq .clientAuth "none")) }}
    {{- fail "tls.nodeSubject applies only with tls.clientAuth and without sasl.secretName" }}
  {{- end }}
  {{- $hasAuthorizer := or .nodeSubject $.Values.sasl.secretName (get $.Values.config "authorizer.class.name" | join "," | trim) }}
  {{- if and (ne .clientAuth "none") (not $hasAuthorizer) (not .allowAllAsAdmins) }}
    {{- fail "every client with a certificate would be an administrator: set tls.nodeSubject, which turns on ACLs, or tls.allowAllAsAdmins=true" }}
  {{- end }}
{{- end }}
{{- with .Values.sasl }}
  {{- if and (or .admins .users) (not .secretName) }}
    {{- fail "sasl.admins and sasl.users need sasl.secretName" }}
  {{- end }}
  {{- range .users }}
    {{- if has . (append $.Values.sasl.admins $.Values.sasl.nodeUser) }}
      {{- fail (printf "sasl.users lists %s, who is a super user" .) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- with .Values.external }}
  {{- if and (or .hosts .domain) (not .type) }}
    {{- fail "external.hosts and external.domain need external.type" }}
  {{- end }}
  {{- if and (or .hosts (eq .type "LoadBalancer")) (not .domain) (lt (len .hosts) $replicas) }}
    {{- fail (printf "each pod needs an external address: set external.domain, or list %d external.hosts" $replicas) }}
  {{- end }}
  {{- if and (eq .type "LoadBalancer") (ne (len .hosts) (len (uniq .hosts))) }}
    {{- fail "external.hosts must differ, because each pod has its own load balancer" }}
  {{- end }}
  {{- if and (eq .type "NodePort") .loadBalancerSourceRanges }}
    {{- fail "external.loadBalancerSourceRanges cannot restrict a node port: remove it, or set external.type=LoadBalancer" }}
  {{- end }}
  {{- if and .type (not (or .allowAnonymous $.Values.sasl.secretName (eq $.Values.tls.clientAuth "required"))) }}
    {{- fail "every external client would be an administrator: set sasl.secretName, tls.clientAuth=required or external.allowAnonymous=true" }}
  {{- end }}
  {{- if and .type $.Values.sasl.secretName (not $.Values.tls.secretName) (not .allowPlaintextPasswords) }}
    {{- fail "external clients would send their passwords unencrypted: set tls.secretName or external.allowPlaintextPasswords=true" }}
  {{- end }}
{{- end }}

{{- if (.Values.networkPolicy).enabled }}
  {{- /* Policies add up, so a new one that admits all clients would undo an existing restriction. */}}
  {{- if not (or .Values.networkPolicy.clients (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace $name)) }}
    {{- range (lookup "networking.k8s.io/v1" "NetworkPolicy" .Release.Namespace "").items }}
      {{- if not (hasPrefix "millrace-" (dig "metadata" "labels" "helm.sh/chart" "" .)) }}
        {{- fail (printf "the chart would admit all clients despite the NetworkPolicy %s: set networkPolicy.clients or networkPolicy.enabled=false" .metadata.name) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if and (.Values.serviceAccount).annotations (not .Values.serviceAccount.create) }}
  {{- fail "serviceAccount.annotations needs serviceAccount.create" }}
{{- end }}

{{- with .Values.rack }}
  {{- if and .podLabel .names }}
    {{- fail "set rack.podLabel or rack.names, not both" }}
  {{- end }}
  {{- if and .names (lt (len .names) $replicas) }}
    {{- fail (printf "rack.names needs one entry for each of the %d pods" $replicas) }}
  {{- end }}
  {{- if and (hasPrefix "topology.kubernetes.io/" .podLabel) (semverCompare "<1.34.0-0" $.Capabilities.KubeVersion.Version) }}
    {{- fail "Kubernetes copies topology labels to pods only from 1.35 on, or 1.34 with a feature gate: use rack.names, or another rack.podLabel" }}
  {{- end }}
{{- end }}

{{- $reserved := list "node.id" "broker.id" "broker.rack" "advertised.listeners" "millrace.join" "process.roles" "controller.quorum.voters" "controller.quorum.bootstrap.servers" }}
{{- $fixed := include "millrace.fixedSettings" . }}
{{- range $key, $value := .Values.config }}
  {{- if not (regexMatch "^[A-Za-z0-9._-]+$" $key) }}
    {{- fail (printf "config: %q is not the name of a setting" $key) }}
  {{- else if kindIs "map" $value }}
    {{- fail (printf "config.%s must not be nested: with --set, escape the dots, as in 'config.num\\.partitions=6'" $key) }}
  {{- else if or (has $key $reserved) (contains (print "\n" $key "=") $fixed) }}
    {{- fail (printf "config must not set %s, which the chart derives from its other values" $key) }}
  {{- else if and (has $key (list "default.replication.factor" "min.insync.replicas")) (gt (int $value) $replicas) }}
    {{- fail (printf "config: %s must not exceed replicas, which is %d" $key $replicas) }}
  {{- else if and (kindIs "float64" $value) (gt (float64 $value) 9007199254740991.0) }}
    {{- fail (printf "config: quote the value of %s, because Helm rounds such large numbers" $key) }}
  {{- else if not (kindIs "invalid" $value) }}
    {{- with include "millrace.securityConflict" (list $.Values $key $value) }}
      {{- fail (printf "config: this value of %s %s" $key .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- end }}

{{/* This is not empty if pods of this revision must work with those of the previous one. */}}
{{- define "millrace.mixesRevisions" }}
{{- if and (eq .Values.updateStrategy "RollingUpdate") (gt (int .Values.replicas) 1) (not (.Values.restore).enabled) }}true{{ end }}
{{- end }}

{{/* How a setting conflicts with the values `tls` and `sasl`, if it does. The argument is (list .Values KEY VALUE). */}}
{{- define "millrace.securityConflict" }}
{{- $values := first . }}
{{- $key := index . 1 }}
{{- $text := include "millrace.value" (last .) | trim | lower }}
{{- $hasAcls := or $values.sasl.secretName $values.tls.nodeSubject }}
{{- if and $hasAcls (eq $key "authorizer.class.name") (not $text) -}}
  would turn off the ACLs: remove it
{{- else if and $hasAcls (eq $key "controller.listener.names") (regexMatch `\b(client|external)\b` $text) -}}
  would accept clients as nodes: remove it
{{- else if and (eq $key "ssl.client.auth") (ne $text $values.tls.clientAuth) -}}
  would have no effect: set tls.clientAuth instead
{{- end }}
{{- end }}

{{/* A Kubernetes quantity, such as 500m or 1Gi, as a plain number. */}}
{{- define "millrace.quantity" }}
{{- $factors := dict "" 1 "n" 1e-9 "u" 1e-6 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18 }}
{{- $_ := merge $factors (dict "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60) }}
{{- $suffix := regexFind "[A-Za-z]+$" (toString .) }}
{{- mulf (toString . | trimSuffix $suffix) (get $factors $suffix) }}
{{- end }}
