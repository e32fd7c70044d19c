# docs/operating/kubernetes.md explains how to install, upgrade, scale and repair the cluster.

# For the `condition` of a chart that depends on this one. This chart does not read it.
enabled: true
# The name of the StatefulSet and the Service, by default the release's. It cannot be changed later.
# A dependency's Service is RELEASE-raftq. With an alias or nameOverride, both are RELEASE-NAME.
fullnameOverride: ""
nameOverride: ""

image:
  # No image is published: build deploy/docker/Dockerfile and push it to your registry.
  repository: raftq
  # By default the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Before you lower this, run `raftq cluster remove` for each node that goes.
replicas: 3
# Under `helm template` and Argo CD, set this to the former `replicas` when you lower that.
seedCount: 0
# With OnDelete, an upgrade restarts no node, and a pod gets the new settings when you delete it.
updateStrategy: RollingUpdate
# Replicas of each group in a new cluster: 1, 3 or 5. Later, use `raftq cluster configure` too.
replicationFactor: 3
electionTimeout: 1s
# Part of the nodes' stored addresses, like the release name and the namespace.
clusterDomain: cluster.local
# The Services' families, such as [IPv6]. By default the Kubernetes cluster's first.
ipFamilies: []
# By default "[::]", which is IPv4 and IPv6.
listenHost: ""

storage:
  # To raise it later, follow the steps that `helm upgrade` prints.
  size: 20Gi
  # By default the cluster's default class.
  className: ""

# The chart needs both Secrets below, and tls.mode=require. With this it does without them, and every pod that
# reaches the nodes may be able to read and delete all queues.
allowOpen: false

auth:
  # A Secret with the key `password`, for the user admin.
  secretName: ""

tls:
  # A Secret with the keys tls.crt, tls.key and ca.crt. It turns on TLS for nodes and gateways.
  secretName: ""
  # To move a running cluster to TLS, upgrade three times: with allow and prefer, under allowOpen, and require.
  mode: require

# "required" gives each node a host of its own. Use "preferred" on a test cluster with fewer hosts.
antiAffinity: required
# Prefer to spread nodes and gateways over zones. A pod whose volume is in another zone still runs there.
spreadOverZones: true
resources:
  requests:
    cpu: "1"
    memory: 1Gi
# A node's budget for requests and responses in progress, such as 512MiB. By default a quarter of
# the memory limit, or else of the memory request, and at most 256MiB.
bufferMemory: ""
nodeSelector: {}
tolerations: []
# For the nodes. One for topology.kubernetes.io/zone replaces that of spreadOverZones.
topologySpreadConstraints: []
podAnnotations: {}
# More variables for the nodes, such as {name: RAFTQ_LOG_LEVEL, value: DEBUG}.
# RAFTQ_RACK replaces the pod's zone as the node's rack.
extraEnv: []
# How long a node may take to open its logs before it is restarted.
startupSeconds: 1800
# How long a deleted pod may go on serving because a quorum needs it.
stopSeconds: 604800

gateway:
  enabled: false
  replicas: 2
  workers: 1
  # With tls.secretName: another Secret, with the gateways' own tls.crt and tls.key.
  tlsSecretName: ""
  # The URL that SQS clients use, if they come through an ingress or a load balancer.
  publicUrl: ""
  serviceType: ClusterIP
  resources:
    requests:
      cpu: 250m
      # Enough for one worker whose budgets are all in use. An idle one takes about 70Mi.
      memory: 512Mi
  extraArgs: []
