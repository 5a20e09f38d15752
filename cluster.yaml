# A three-node cluster. All nodes use the same copy of this file.
#
#   quorate --role node --id 2 --config cluster.yaml             runs node 2 in the foreground
#   quorate doctor --id 2 --config cluster.yaml                  checks it, and this machine
#
# SIGHUP reloads this file, and logs whether each changed field was applied or needs a restart.
# Values stored by CONFIG SET override it until CONFIG RESET (docs/operating/settings.md).
#
# Only `cluster` and `nodes` are required. Commented-out settings show the defaults, except for the
# examples of `bind`, `unixsocket`, security, `tables` and `threads`.
#
# Environment variables override this file. QUORATE_LIMITS_MEMORY sets `limits.memory`, for example.

# The cluster name. Nodes with a different name are rejected. It also seeds key placement.
cluster: quorate

# The nodes, with their ports for Redis clients, peers, HTTP (health and metrics), Sentinel clients
# (optional) and cluster-mode clients (optional). A cluster forms only from equal lists. Afterwards,
# nodes can join and leave (docs/operating/scaling.md). `zone: NAME` spreads replicas over failure
# domains. Behind NAT, add the addresses at which clients reach each node, such
# as `advertise: { host: db.example.com, client: 17001 }`.
nodes:
  - { id: 1, host: 127.0.0.1, client: 7001, peer: 7101, http: 7201, sentinel: 7301, cluster_client: 7401 }
  - { id: 2, host: 127.0.0.1, client: 7002, peer: 7102, http: 7202, sentinel: 7302, cluster_client: 7402 }
  - { id: 3, host: 127.0.0.1, client: 7003, peer: 7103, http: 7203, sentinel: 7303, cluster_client: 7403 }

# The master name that Sentinel clients ask for.
# sentinel_master: mymaster

# The listen address, if it differs from the node's host. 0.0.0.0 listens on all interfaces.
# bind: 0.0.0.0

# A Unix socket for Redis clients, and its permissions. {id} expands to the node id.
# unixsocket: /run/quorate/node-{id}.sock
# unixsocketperm: 700

# Authentication (docs/operating/security.md). Without these settings there is no login, and a node
# listens on loopback only. A secret is { file: PATH }, { env: NAME }, or plain text, which logs a
# warning. A password may also be { sha256: "HASH" }, or a list. Rules use the syntax of Redis's
# ACL SETUSER. The `default` user is disabled unless it is listed.
# users:
#   - { name: admin, password: { file: admin.pass }, rules: "~* &* +@all" }
#   - { name: shop, password: { env: SHOP_PASSWORD },
#       rules: "~shop:* &shop:* +@all -@dangerous -function -script +script|load +script|exists" }
# requirepass: { file: default.pass }   # enables the `default` user with all permissions
# acl_file: users.acl                   # a Redis ACL file, instead of `users` and `requirepass`
#
# TLS on every port. `quorate --role certs certs` creates the certificates, and SIGHUP reloads them.
# A node with `tls_client: PORT` in its entry above serves TLS there and plaintext on `client`.
# tls:
#   dir: certs                  # or the files ca, cert and key; {id} expands to the node id
#   clients: required           # or optional (TLS and plaintext on one port), or off
#   client_certificates: false  # whether Redis clients need one; true if no user is declared
#   peers: true                 # mutual TLS between nodes
#   http: true
# secret: { file: cluster.pass }        # authenticates nodes to each other, with or without TLS
# http_token: { file: http.pass }       # grants HTTP access to all keys, status and metrics
# insecure: false                       # true allows unprotected ports on non-loopback addresses

# The parent of the data directories. Node 2 uses data/node-2, for example. A relative path is
# resolved against this file's directory. --data DIR overrides this setting.
data: ./data

# Strong, durable tables start with one partition, which splits and merges as the load and the data
# require (docs/operating/partitions.md). To change these in a running cluster, run `admin apply`.
# splits:
#   cpu_percent: 80         # CPU usage of a thread at which its partition splits
#   spread_above: 25%       # size at which tables spread over all nodes, or a share of a node's capacity
#   merge_after: 300s       # time after which partitions merge if many requests span them

# A fixed number of partitions per storage class, instead. Tables that cannot split have 60 by default.
# partitions: 60

# Default settings for tables 0 to 15, which clients choose with SELECT. If omitted, tables are synced
# and have 3 replicas, or 1 in a cluster of fewer than three nodes.
#   replicas     nodes that store each key: 1, 3, 5 or 7, and at most the number of nodes
#   durability   the failures that an acknowledged write survives:
#                sync      power loss; the write is on disk on a majority
#                interval  process crashes; the write is in memory on a majority, and on disk
#                          within one second
#                none      no failures; memory only, for single-replica and eventual tables
#   mode         strong (all writes have a single order) or eventual (every replica accepts writes,
#                even during failures, and conflicts are kept)
#   conflict     how an eventual table resolves concurrent writes: siblings (V.GET returns all), order
#                (the greatest wins), last-write, or merge (counters, sets and hashes are merged)
#   read, write  replicas that an eventual table's read or write must reach before the client gets a
#                reply (1 and 1)
#   eviction     the keys to delete when memory is full (docs/using/caching.md): noeviction, or a
#                policy of Redis such as allkeys-lru
defaults: { mode: strong, replicas: 3, durability: sync }

# Named tables, and tables that override the defaults. Tables with the same mode, replicas and
# durability (a storage class) share partitions. By default all 16 tables are strong and durable. This
# example adds a cache and an eventual table. `memory` is the cache's budget on each node. With
# `failover`, the keys of a failed node become misses. To change the tables of a running
# cluster, run `admin apply` (docs/operating/tables.md).
# tables:
#   - { index: 1, name: cache, replicas: 1, durability: none, failover: true, eviction: allkeys-lru, memory: 25% }
#   - { index: 2, name: carts, mode: eventual, replicas: 3, durability: interval, conflict: siblings }
#   - { index: 3, name: jobs, placement: jobs }   # has its own partitions, so it can stay whole

# The table for HTTP /get and /put, by name or number. /tables/TABLE/keys/KEY works on any table.
# http_table: 0

# Failure detection and log size. The election timeout must be the same on all nodes and at least four
# heartbeats. It is roughly how long writes pause when a leader fails. A node that is unresponsive for
# that long (at most 2s) is suspected, and other nodes take over its partitions.
# replication:
#   election_timeout: 600ms
#   heartbeat: 100ms
#   segment: 64MiB          # size of a log file, allocated incrementally
#   snapshot_after: 256MiB  # log growth per node that triggers snapshots and log truncation; with
#                           # more data than this, the log grows to once or twice the data size
#   retain: 16MiB           # log kept in memory (four times as much on followers) for replicas that
#                           # lag briefly; older entries are read from disk

# Moves of replicas between nodes. To change these in a running cluster, run `admin apply`.
# moves:
#   rate: 16MiB             # bytes per second that each node sends, and that it receives
#   rebuild_after: 300s     # time after which the replicas of a dead node are rebuilt elsewhere

# Continuous backup, from which `admin restore` can bring back any second.
# archive:
#   url: s3://bucket/path   # or gs://, az://, or a directory that all nodes share
#   retention: 7d

# Worker threads per node. The default is the number of cores minus one, and at least one.
# threads: 1

# The memory that a node's process may use, as a size or a share of the cgroup's or the machine's
# memory. Lower it if other programs run beside the node. At 85% of it, writes are rejected.
# process_memory: 100%

# Resource limits. Sizes are in bytes (65536, 64KiB, 100mb, 2Gi), and times need a unit (500ms, 5s).
# limits:
#   key: 64KiB            # size of a key
#   value: 64MiB          # size of a value or any argument; up to 512MiB. The default is at
#                         # most a 32nd of the memory.
#   arguments: 1048576    # arguments per command
#   inline: 64KiB         # size of an inline (plain text) command
#   query_buffer: 1GiB    # unprocessed input per client; must fit at least one command. Default: a
#                         # 32nd of the memory, at least `value` plus 1MiB, and at most 1GiB
#   pipeline: 4096        # commands from one connection that are processed as a batch
#   transaction: 128MiB   # size of the commands in a multi-partition transaction. Default: as
#                         # for `query_buffer`, but at most 128MiB
#   memory: 60%           # memory for a node's tables, as a size or a share of `process_memory`;
#                         # 0 is unlimited, and a node below 1GiB defaults to 50%
#   connections: 10000    # clients per node, also limited by open files (ulimit -n)
#   backup: 1GiB          # memory per node for data that changes during a backup; a backup that
#                         # needs more fails with an error
#   idle: 0               # idle time before a connection is closed; 0 disables the timeout
#   output_timeout: 300s  # time that a client may leave replies unread before it is disconnected
#   lock_wait: 5s         # maximum wait for a key that a transaction has locked
#   failover_wait: 5s     # maximum wait for a partition to elect a leader; 0 fails immediately
#   script_time: 30s      # a script that runs longer is aborted and has no effect
#   login: 30s            # time for a client to complete the handshake and log in

# The log level is off, error, warn, info, debug or trace. The format is text or json. Logs go to
# standard error.
# log: { level: info, format: text }
