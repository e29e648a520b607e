# The manual is docs/kubernetes.md.

# The pods of the MCP server behind /mcp, in the release's namespace. With a selector, the chart makes a headless
# Service for them, so that each session stays at its pod.
servers:
  selector: {}            # such as { app: mcp }
  port: 3001              # the container's port
  path: /mcp

# Without a selector: the URL of the MCP server, or a list of replicas. A Service with several pods must be headless.
upstream: http://mcp:3001/mcp

# A whole configuration instead, as TOML: docs/configuration.md. Route changes apply without a restart.
config: ""

# Empty, or "2027.3" for an upgrade from 0.8.0: docs/kubernetes.md#edition.
edition: ""

replicas: 3

image:
  repository: ringway
  tag: ""                 # the chart's appVersion
  digest: ""              # sha256:...; takes precedence over the tag
  pullPolicy: IfNotPresent
imagePullSecrets: []

# An image with sh and curl. Used only for `check.connect`, for `zoneLookup`, and to create the Secret when the chart is
# rendered without a cluster, as by Argo CD.
curlImage: docker.io/curlimages/curl:8.16.0

secret:
  # An existing Secret with the keys `cluster.key` (as `ringway secret` prints it) and `admin.token`. Without one, the
  # chart creates a Secret once, and never changes or deletes it.
  existing: ""

# Checks before an upgrade. If one fails, nothing is changed.
check:
  config: true            # `ringway check` in the new image; also before a rollback
  programs: true          # that check also fails if the new image lacks a route's program, or a changed command does not start
  upstreams: true         # new upstreams in this namespace exist and have the port
  state: true             # the upgrade leaves a pod or a volume that keeps the state
  connect: false          # every upstream URL answers an HTTP request

# A volume per node for the state and packages of stdio servers. Without it, state lasts only while some node runs.
persistence:
  enabled: false
  size: 10Gi
  storageClass: ""        # the cluster's default

# Continuous backup of that state to object storage.
backup:
  url: ""                 # s3://BUCKET/PREFIX, gs://BUCKET/PREFIX or az://CONTAINER/PREFIX; empty for no backup
  # A Secret that you create, with `backup.key` from `ringway secret`. Keep a copy of the key outside this cluster.
  existingSecret: ""
  # Such as region or endpoint. "${file:/run/ringway-backup/NAME}" is another entry of the Secret.
  options: {}
  history: 30d
  interval: 2s
  readOnly: false         # restore from the backup, but never change it

# A route with state needs `persistence` or `backup`. This accepts the risk of having neither.
acceptEphemeralState: false

# How long a node may take to finish its calls and hand over its sessions: the nodes' drain_timeout. The pods' grace
# period follows from it. A drain_timeout in `config` can set both instead.
drainSeconds: 60

# One zone for all nodes of this release. By default, each node takes its machine's topology.kubernetes.io/zone.
zone: ""
# Before Kubernetes 1.35, that needs this lookup: an init container reads the Node. Adds a ClusterRole that may get
# Nodes, and needs `serviceAccount.create` or `serviceAccount.name`.
zoneLookup: false

# `auto` allows 64Mi for each stdio server of `config`: docs/kubernetes.md#memory. Without stdio routes, the `auto`
# request is 64Mi.
resources:
  requests: { cpu: 250m, memory: auto }
  limits: { memory: auto }

# For the node's container. A variable replaces the chart's variable of the same name.
env: []
envFrom: []
volumeMounts: []
securityContext: {}       # merged over the defaults, which meet the restricted Pod Security standard

# For the pod. Sidecars, such as MCP servers at http://127.0.0.1:3001, start before the node and stop after it.
sidecars: []
initContainers: []
volumes: []
podAnnotations: {}
podLabels: {}
podSecurityContext: {}    # merged like securityContext; null removes a default, such as runAsUser on OpenShift
nodeSelector: {}
tolerations: []
affinity: {}
topologySpreadConstraints: []   # by default, pods prefer different zones and machines
priorityClassName: ""

serviceAccount:
  create: false
  name: ""
  annotations: {}
  automount: false

service:
  type: ClusterIP
  port: 8080
  annotations: {}

ingress:
  enabled: false
  className: ""
  annotations: {}
  hosts: []               # such as [{ host: mcp.example.com, paths: [{ path: /, pathType: Prefix }] }]
  tls: []

# Lets only the nodes reach each other's peer port.
networkPolicy: true

# For the Prometheus operator: scraping, alert rules, and the labels by which Prometheus selects both.
serviceMonitor: false
prometheusRule: false
monitoringLabels: {}

autoscaling:
  enabled: false
  min: 3
  max: 10
  cpuPercent: 70
  memoryPercent: 0        # of the memory request, such as 60; 0 scales by CPU alone

nameOverride: ""
fullnameOverride: ""
