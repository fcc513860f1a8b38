# docs/KUBERNETES.md explains these values and the procedures.

image:
  # Required. No image is published, so build one and push it to your registry.
  repository: ""
  # The default is the chart's appVersion. A digest (sha256:...) takes precedence.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# The number of nodes: 1, or at least 3. A node's id is the ordinal of its pod.
replicas: 3
# The ids that you have drained. An upgrade refuses to remove any other node, and first completes the drain of these.
drained: []
# Omits the pod that checks the settings and completes the drains before an upgrade, and the one that checks a rollback
# to this revision.
skipUpgradeCheck: false
# Refuses a rolling update unless the cluster survives the loss of any one node. Turn it off for an image that lacks
# `millrace health failover`.
failoverCheck:
  enabled: true
  waitSeconds: 60
  # The checks of `millrace doctor` to disregard. A rolling update gives all nodes the same settings.
  ignore: [settings-differ]

restore:
  # Stops all nodes, and runs `millrace tier restore` on the volume of pod 0, which must be empty.
  enabled: false
  # The command's options. Only --take-over restores anything.
  args: [--dry-run]

# Broker settings by their Kafka names, such as `log.retention.hours: 48`. A change restarts the pods.
config: {}

# A node has one shard for each CPU of its limit, or else of its request, unless config sets millrace.shards.
# A memory limit also limits the page cache. No limit may be below its request.
resources:
  requests:
    cpu: 1
    memory: 1Gi

# Kubernetes does not allow these to change after the installation.
persistence:
  # Without persistence, a pod loses its data whenever it is replaced.
  enabled: true
  # The number of volumes of each pod, and the size of each. They are mounted at /data, /data1 and so on.
  disks: 1
  size: 20Gi
  # Empty selects the default class, and "-" selects volumes without a class.
  storageClass: ""

tls:
  # A Secret with tls.crt, tls.key and ca.crt. It turns on TLS for all listeners.
  secretName: ""
  # Whether clients must present a certificate: none, requested or required.
  clientAuth: none
  # With clientAuth and without SASL: the subject of tls.crt, such as CN=millrace. It turns on ACLs.
  nodeSubject: ""
  # The subjects of further super users.
  admins: []
  # Allows clientAuth without ACLs, which makes every client an administrator.
  allowAllAsAdmins: false

sasl:
  # A Secret with one key for each user below, whose value is the password. It turns on SASL and ACLs.
  secretName: ""
  # The user with which the nodes log in to each other.
  nodeUser: node
  # Super users.
  admins: []
  # Users who need ACLs.
  users: []

external:
  # LoadBalancer or NodePort creates one Service for each pod, for clients outside Kubernetes.
  type: ""
  # Pod N advertises hosts[N], or else POD.domain. With NodePort, the default is its Kubernetes node's IP address.
  hosts: []
  domain: ""
  # The port of each load balancer.
  port: 9094
  # With NodePort, pod N uses this port plus N.
  firstNodePort: 31090
  # In a value, {pod} and {host} stand for the pod's name and its advertised host.
  annotations: {}
  # Only with LoadBalancer.
  loadBalancerSourceRanges: []
  # Allows external access without SASL or client certificates.
  allowAnonymous: false
  # Allows external access with SASL and without TLS.
  allowPlaintextPasswords: false

rack:
  # The pod label that names the rack. Kubernetes 1.35 copies topology.kubernetes.io/zone from the node to the pod.
  podLabel: ""
  # Alternatively the rack of each pod, for pods that their volumes tie to a known place.
  names: []

admin:
  # A Secret whose key `password` protects the metrics and the admin page.
  secretName: ""

networkPolicy:
  # Only the release's own pods reach the port between the nodes. The lists have the form of an ingress rule's `from`.
  enabled: true
  # The peers that reach port 9092. Empty admits all.
  clients: []
  # The peers that reach the admin port. Empty admits all if admin.secretName is set, or else the Prometheus
  # Operator's pods if serviceMonitor is enabled, or else none.
  admin: []

serviceMonitor:
  # This needs the Prometheus Operator.
  enabled: false
  interval: 30s
  labels: {}

prometheusRule:
  # The alert rules, for the Prometheus Operator. They cover all clusters of a Prometheus, so enable them in one release.
  enabled: false
  labels: {}

podDisruptionBudget:
  # Allows one eviction at a time. A single node has no budget.
  enabled: true

# Whether the pods must (required) or should (preferred) run on different Kubernetes nodes, or none.
# Pods on one machine lose power together. If they may share one, set `millrace.durability: group-commit` in config.
antiAffinity: required
# A podAntiAffinity in this value replaces the one above.
affinity: {}
# This replaces the default spread over zones.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""

# RollingUpdate or OnDelete.
updateStrategy: RollingUpdate
# How long DNS may return a pod's previous address. A pod of a cluster is not ready any sooner.
dnsCacheSeconds: 30
# A node may need five minutes to move its leaderships.
terminationGracePeriodSeconds: 330
clusterDomain: cluster.local
# Replaces the name RELEASE-millrace. It cannot change after the installation.
fullnameOverride: ""

# On OpenShift, set runAsUser, runAsGroup and fsGroup to null.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  # This profile usually blocks io_uring, so the broker uses epoll.
  seccompProfile:
    type: RuntimeDefault
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]

# The pods' account, for example for access to S3. The broker does not use the Kubernetes API.
serviceAccountName: ""
serviceAccount:
  # Creates that account. By default it has the name of the StatefulSet.
  create: false
  annotations: {}
podLabels: {}
podAnnotations: {}
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
