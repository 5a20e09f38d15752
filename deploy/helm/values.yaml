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

backup:
  # A cron schedule, such as "0 3 * * *". An empty one disables backups.
  schedule: ""
  # The PersistentVolumeClaim that receives them.
  claim: ""
  # The number of backups to keep.
  keep: 7
  timeoutSeconds: 14400
  resources:
    requests: { cpu: 500m, memory: 256Mi }
