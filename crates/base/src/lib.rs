//! Definitions that the other crates share. This crate depends on no other crate of the
//! workspace.
//!
//! A distributed store passes many small integers around, and a partition number used as a slot
//! number sends a key to the wrong node. [`ids`] therefore gives each identifier and clock reading
//! its own type, so that the compiler rejects a mix-up.
//!
//! ```text
//!  key ── CRC16 ──▶ Slot ──┐
//!                          ├──▶ PartitionId ── leader in a Term ──▶ NodeId ──▶ Incarnation
//!              TableIndex ─┘
//! ```
//!
//! # Example
//!
//! A client sends `SET foo 1` in table 0. The key hashes to slot 12182. With 12 equal partitions,
//! that slot belongs to partition 8. If node 3 leads the partition in term 4, the write goes to
//! node 3. After a restart, node 3 keeps its id but has a higher incarnation, so other nodes can
//! recognise messages from its earlier process.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | Table | One of the 16 keyspaces that `SELECT` chooses |
//! | Slot | One of the 16,384 hash slots of Redis Cluster |
//! | Partition | A range of slots that is replicated as a unit |
//! | Term | One period of leadership of a partition |
//! | Incarnation | One run of a node's process |
//!
//! # Selected modules
//!
//! - [`class`] defines the storage classes (consistency and durability settings), and [`schema`]
//!   assigns them their partitions.
//! - [`error`] has the shared errors, such as an invalid configuration or a corrupt file.
//! - [`eviction`] names the eviction policies.
//! - [`governor`] divides a node's memory, and [`meter`] measures it. [`fragmentation`] decides when
//!   to compact it.
//! - [`node`] describes a node's addresses.
//! - [`partition_map`] looks up a value by partition id.
//! - [`rules`] lists the protocol rules. A test can disable one rule to prove that the simulator
//!   detects the resulting failure.
//! - [`size`] parses sizes such as `100mb`, `2Gi` and `80%`.
//! - [`slots`] hashes keys to slots.
//! - [`work`] counts the steps of commands, so that batches and transactions end in time.

#![forbid(unsafe_code)]

pub mod archive;
pub mod class;
pub mod error;
pub mod eviction;
pub mod fragmentation;
pub mod governor;
pub mod ids;
pub mod lease;
pub mod lz4;
pub mod meter;
pub mod node;
pub mod partition_map;
pub mod random;
pub mod rules;
pub mod schema;
pub mod size;
pub mod slots;
pub mod work;
