//! The actors of a node: the I/O layer around the pure cores in `crates/`.
//!
//! A core makes decisions but has no clock, socket, file or thread. An actor supplies these. It
//! takes a message from its mailbox, passes it to its core with the current time, and sends the
//! resulting effects to their recipients, which it finds in the [`router::Router`]. Each actor owns
//! its state and handles one message at a time, so the data needs no mutexes.
//!
//! # Threads
//!
//! ```text
//!               each worker thread                          control thread
//!             +---------------------------------+         +----------------+
//! clients <-->| Sessions <-> Bucket <---> Peers |<-> other | PeerLinks      |<-> other
//!             | Coordinator  LockManager        |    nodes | watchdog       |    nodes
//!             +----------------+----------------+         +----------------+
//!                +-------------+                            service thread
//!                v             v                          +----------------+
//!           WAL thread   snapshot thread                  | listeners, HTTP|
//!                                                         | UserStore      |
//!                                                         | MapStore       |
//!                                                         | ReplicaManager |
//!                                                         | Metrics        |
//! Exporter thread: an RDB file, during a SYNC             +----------------+
//! ```
//!
//! Each worker thread (an *arbiter* in actix) runs one Bucket, which owns some partitions, and one
//! Session per connected client. It also has its own Coordinator, its own LockManager and one Peer
//! per other node, so no thread handles every command. The write-ahead log (WAL) and the snapshots
//! have their own threads, so a slow disk does not block a worker.
//!
//! # Example: a replicated `SET`
//!
//! 1. The Session parses the command and looks up the leader of the key's partition.
//! 2. The Session sends a batch to the leader's Bucket: through the submission queue on the same
//!    thread, the mailbox on another thread, or a Peer for another node.
//! 3. The Bucket proposes a raft entry. It sends the entry to the WAL writer, and through the Peers
//!    to the followers.
//! 4. Once a majority has persisted the entry, the Bucket replies and the Session writes `+OK`.
//!
//! A transaction that spans partitions goes to the Coordinator instead, which locks the keys and
//! commits on all partitions atomically.
//!
//! Actors batch their output. The Bucket, the Coordinator and the WAL writer drain their mailboxes
//! before they flush, so requests that arrive together share log writes, syncs and packets.
//!
//! # Main modules
//!
//! | Module | Role |
//! | --- | --- |
//! | [`node`], [`recovery`] | Startup, recovery from disk, and shutdown. |
//! | [`thread`], [`mod@env`] | Thread handles, and the process's clocks and hooks. |
//! | [`messages`] | The messages between actors, and their addresses. |
//! | [`session`] | One task per client connection. |
//! | `executor`, `script_catalog` | The path from a client's commands to their data, and to their scripts. |
//! | `admin`, `requester` | Commands about the node, the cluster or its users, and the client that sent them. |
//! | [`worker`], [`submission`] | The state and queue shared by a thread's Sessions and Bucket. |
//! | [`proxy`] | The role that runs beside an application, and hides failovers from it. |
//! | [`archiver`] | Continuous backup to object storage. |
//! | [`budgets`] | The node's memory budgets for large requests and replies. |
//! | [`bucket`] | A worker thread's partitions and their raft groups. |
//! | [`coordinator`] | Transactions, and the wait for other nodes at startup. |
//! | [`replica_manager`] | The node's identity, links and replicas. |
//! | [`map_store`], [`maps`] | The node's copy of the cluster's membership and placement. |
//! | [`lock_manager`] | Wait queues for contended keys. |
//! | [`peer`] | A worker thread's connections to another node. |
//! | [`mod@link`] | The handshake with another node, and its liveness. |
//! | [`router`], [`dispatch`] | Routing, and batching by recipient. |
//! | [`wal_writer`] | The WAL writer, with group commit. |
//! | [`snapshot_store`] | Writing and transferring snapshots. |
//! | [`users`] | The node's copy of the ACL users and the stored settings. |
//! | [`sentinel`] | The nodes that Sentinel clients may be sent to. |
//! | [`time_slice`], [`long_scripts`] | The time that scripts get, and the limits on long ones. |
//! | [`metrics`] | Statistics, health and status. |
//! | [`console`] | The history and the collection of reports for the web console. |
//! | [`governor`] | The node's memory, and the limits that follow from it. |
//! | [`watchdog`] | Detection of stalled threads. |
//! | [`presence`] | Detection of an absence, after which old requests must not start. |
//! | [`failpoint`] | Crash points for tests. |

mod admin;
pub mod archiver;
pub mod bucket;
pub mod budgets;
mod catalog;
pub mod console;
pub mod coordinator;
pub mod dispatch;
mod drained;
pub mod env;
mod executor;
mod exporter;
pub mod failpoint;
pub mod governor;
mod interval;
mod layout;
pub mod link;
pub mod lock_manager;
pub mod long_scripts;
pub mod map_store;
pub mod maps;
pub mod messages;
pub mod metrics;
pub mod node;
pub mod peer;
mod presence;
pub mod proxy;
pub mod recovery;
pub mod replica_manager;
mod requester;
pub mod router;
mod script_catalog;
pub mod sentinel;
pub mod session;
pub mod snapshot_store;
pub mod submission;
mod tags;
pub mod thread;
pub mod time_slice;
pub mod users;
pub mod wal_writer;
pub mod watchdog;
pub mod worker;
