# A cluster of three nodes, as every one of them reads it: this file is the same on all nodes.
#
#   quorate --role node --id 2 --config cluster.yaml     runs node 2 in the foreground
#   quorate --role node --id 2 --config cluster.yaml --check     only looks for mistakes
#
# Everything but `cluster` and `nodes` may be left out; what is written here as a comment is the
# default.

# Nodes of another cluster are turned away by this name. It also seeds the placing of keys.
cluster: quorate

# Who there is, and where each is reached: Redis clients, the other nodes, health and metrics.
# Nodes that disagree about this list refuse each other, and one that has data refuses a list with
# other ids; hosts and ports may change.
nodes:
  - { id: 1, host: 127.0.0.1, client: 7001, peer: 7101, http: 7201 }
  - { id: 2, host: 127.0.0.1, client: 7002, peer: 7102, http: 7202 }
  - { id: 3, host: 127.0.0.1, client: 7003, peer: 7103, http: 7203 }

# The address to listen on, where it is not the node's host: 0.0.0.0 is all of the machine's.
# bind: 0.0.0.0

# Who may come in (docs/security.md). Without these lines all is open, and a node listens on loopback
# only. A secret is { file: PATH }, { env: NAME }, or text, which is warned of. A password may also be
# { sha256: "HASH" }, or a list. Rules are those of Redis's ACL SETUSER; `default` is off unless it is named.
# users:
#   - { name: admin, password: { file: admin.pass }, rules: "~* &* +@all" }
#   - { name: shop, password: { env: SHOP_PASSWORD }, rules: "~shop:* &shop:* +@all -@dangerous" }
# requirepass: { file: default.pass }   # the user `default`, with all rights
# acl_file: users.acl                   # or all users in Redis's form, in place of those two
#
# TLS on every port. `quorate --role certs certs` fills the folder, SIGHUP has it read again. A node with
# `tls_client: PORT` in its line above speaks TLS there, and none at `client`.
# tls:
#   dir: certs                  # or ca, cert and key: three files, with {id} for the node's id
#   clients: required           # optional: with and without TLS on one port; off
#   client_certificates: false  # whether Redis clients need one; true where no user is declared
#   peers: true                 # mutual, between nodes
#   http: true
# secret: { file: cluster.pass }        # nodes prove it to each other, with or without TLS
# http_token: { file: http.pass }       # opens all paths of HTTP
# insecure: false                       # true: listen beyond loopback although ports are open

# Where the nodes keep their data: node 2 in data/node-2, and so on. A relative path starts at the
# process's working directory; --data DIR goes before it.
data: ./data

# How many pieces the keys are dealt into, in each class of tables; each node leads its share of
# them. A node that has data refuses another number: make a backup, and restore it into a new cluster.
partitions: 12

# What tables 0 to 15 (the client's SELECT) are. Without this line a cluster of three nodes and more
# has 3 replicas, a smaller one has 1, and either is synced.
#   replicas     how many nodes hold each key: 1, 3, 5 or 7, and no more than there are nodes
#   durability   what an acknowledged write has survived:
#                sync      loss of power: it is on the disks of a majority
#                interval  loss of processes: it is in the memory of a majority, and on their disks
#                          within a second
#                none      nothing: it is in memory; for tables with one replica, and eventual ones
#   mode         strong: one order of all writes; eventual: every replica takes writes, whatever else
#                is broken, and conflicts are kept
#   conflict     what an eventual table makes of values that were written at the same time: siblings
#                (V.GET shows all), order (the greatest counts), last-write, or merge (counters, sets and
#                hashes are put together)
#   read, write  how many copies an eventual table's reads look at, and its writes reach, before the
#                client is answered (1 and 1)
defaults: { mode: strong, replicas: 3, durability: sync }

# Tables that have a name, or differ from the defaults. Those alike in mode, replicas and durability
# share partitions. By default all 16 tables are strong and durable. This example adds a volatile
# cache and an eventual table. Decide before the first start: existing data fixes the layout.
# tables:
#   - { index: 1, name: cache, replicas: 1, durability: none }
#   - { index: 2, name: carts, mode: eventual, replicas: 3, durability: interval, conflict: siblings }

# The table of /get and /put over HTTP, by name or number; /tables/TABLE/keys/KEY works on any table.
# http_table: 0

# How fast a failure is noticed, and how much log there is. The election timeout, which nodes must
# agree on, is at least four heartbeats; it is also about how long writes stop when a leader dies. A
# node that does not answer for so long (at most 2s) is suspected, and others take its place.
# replication:
#   election_timeout: 600ms
#   heartbeat: 100ms
#   segment: 64MiB          # a file of the log, allocated in steps
#   snapshot_after: 256MiB  # of new log on a node: snapshots are made, and what they hold is dropped;
#                           # with more data than that, the log grows to once or twice the data
#   retain: 16MiB           # log kept in memory (by followers four times that), for replicas that
#                           # were away for a moment; the others are served from the log on disk

# Threads that serve keys on each node: one core fewer than there are, at least one.
# arbiters: 1

# What clients may ask for at most. Sizes are in bytes (65536, 64KiB), times in milliseconds
# (5000, 5s).
# limits:
#   key: 64KiB            # a key
#   value: 64MiB          # a value, and any one argument; up to 512MiB, but see the README
#   arguments: 1048576    # arguments of a command
#   inline: 64KiB         # a command typed by hand rather than encoded
#   query_buffer: 1GiB    # what a client has sent and is not served yet, one command at least
#   output_buffer: 1GiB   # replies that a client has not read; with more it is closed
#   pipeline: 4096        # commands of one connection that are served together
#   transaction: 128MiB   # commands that concern several partitions at one moment
#   memory: 0             # the tables of a node; 0 is no limit
#   connections: 10000    # clients connected to one node, as far as it may open files (ulimit -n)
#   peer_queue: 1GiB      # what waits for a node that does not read before it is taken for lost; at
#                         # least four times value and twice transaction
#   backup: 1GiB          # what a backup may hold in a node's memory, of what changes while it is
#                         # pulled; one that needs more is given up, and says so
#   idle: 0               # a connection that is quiet for so long is closed; 0 is never
#   unread: 300s          # a client that leaves replies unread for so long is closed
#   lock_wait: 5s         # waiting for a key that a transaction holds
#   failover_wait: 5s     # waiting for a partition without a leader; 0 is refused at once
#   script_memory: 256MiB # of Lua, for one script
#   script_time: 30s      # a script that runs longer is stopped, and has no effect
#   login: 30s            # for a client to shake hands and log in

# off, error, warn, info, debug or trace; lines go to standard error.
# log: { level: info }
