//! Quorate: a replicated, durable key-value store that speaks the Redis protocol and commits
//! transactions across nodes.
//!
//! Keys are hashed to partitions, and each partition of a strongly consistent table is a raft
//! group. A client may send any command to any node. Commands that span partitions are made atomic
//! by two-phase locking and two-phase commit.
//!
//! This crate drives a node's I/O. The protocol logic is in state machines under `crates/`, called
//! *cores*. A core takes a message and the current time and returns effects. It has no clock,
//! socket or thread, so the simulator can run the same code. An *actor* owns a core, passes
//! messages to it and performs its effects.
//!
//! ```text
//! client -> Session -+-> Bucket (one partition) --> WAL
//!                    |      ^        |
//!                    |      |        +--> Peer --> other nodes
//!                    +-> Coordinator (several partitions)
//! ```
//!
//! A Session serves one client, and a Bucket owns a worker thread's partitions. A Session parses
//! `SET a 1` and routes it to the Bucket that leads the partition of `a`, through a Peer if the
//! leader is on another node. With the default durability, the client receives `OK` once a majority
//! of the replicas have synced the write to their WAL. If the keys of `MSET a 1 b 2` are in
//! different partitions, a Coordinator commits the writes in both or in neither.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`actors`] | The actors, and the startup and shutdown of a node |
//! | [`net`] | Listeners, the HTTP API, and the framing of the peer protocol |
//! | [`cli`] | The roles of the `quorate` binary, and signal handling |
//! | `metrics` | Counters and their export formats |
//!
//! ARCHITECTURE.md describes how the crates fit together.

#![forbid(unsafe_code)]

pub mod actors;
pub mod cli;
mod metrics;
pub mod net;
