# docs/operating/kubernetes.md explains these values.

# The image that deploy/Containerfile builds, with its tag. Required.
image: ""

# The number of pods. The pods beyond the founders join the running cluster.
nodes: 3
# The number of pods that form the cluster. Never change it after the first start.
founders: 3
# Set this to true once the cluster is healthy. Founders that have all lost their volumes then wait,
# instead of forming a new, empty cluster.
formed: false
# A node's id is its pod's ordinal plus one. Ids are never reused, so a pod that returns after a
# scale-down needs a new one here, by ordinal: { "3": 14 }.
nodeIds: {}

# The name of a Secret with the keys `admin-password`, `metrics-password` and `peer-secret`. Required.
authSecret: ""
# The name of a Secret with `ca.crt`, `tls.crt` and `tls.key`. It enables TLS on every port.
tlsSecret: ""

# Further settings of cluster.yaml. Entries of `users` are added to the chart's own.
config:
  # Match this to the requested CPUs. By default, a node would count the cores of the whole machine.
  threads: 1
  defaults: { replicas: 3, durability: sync }

storage:
  size: 20Gi
  className: ""

# The nodes derive their memory budgets from the limit.
resources:
  requests: { cpu: "2", memory: 2Gi }
  limits: { memory: 2Gi }

# ScheduleAnyway prefers an even spread of the pods over the zones. DoNotSchedule requires it.
zoneSpread: ScheduleAnyway
# Whether each pod needs a machine of its own.
oneNodePerMachine: true

# Needs the Prometheus Operator.
serviceMonitor:
  enabled: false
  labels: {}

archive:
  # The continuous archive, such as s3://bucket/shop. An empty URL and claim disable it.
  url: ""
  # Instead of a URL, the name of a ReadWriteMany claim that all pods share.
  claim: ""
  retention: 7d
  # Whether a new cluster follows the archive of a release with the same name, and how far it stays behind.
  standby: false
  delay: 0s
  # Whether to encrypt the archive with the key `archive-key` of `authSecret`.
  encrypted: false
  # The name of a Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID.
  credentialsSecret: ""

# The pods' service account, which can give them a cloud identity instead of `credentialsSecret`.
serviceAccountName: default
