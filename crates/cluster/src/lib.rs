//! Cluster membership: where keys are stored, which nodes are reachable, and which replicas can be
//! trusted.
//!
//! Any node accepts any command, so every node must find the leader for a key and notice when that
//! leader fails. This crate makes these decisions without performing I/O. The actors pass in
//! messages and the time, and execute the returned effects.
//!
//! # Routing
//!
//! ```text
//!  key ── CRC16 ──▶ slot ── SlotMap ──▶ partition ── Topology ──▶ leader ── Link ──▶ node
//! ```
//!
//! For example, the key `foo` hashes to slot 12182 of 16384. With 12 equal partitions, that slot
//! belongs to partition 8. If the placement lists nodes 3, 1 and 2 for partition 8, requests go to
//! node 3 until another leader is announced with a later term.
//!
//! # Failure detection
//!
//! ```text
//!  down ── handshake ──▶ up ── no pong for an election timeout ──▶ suspected
//!   ▲                     ▲───────────────── pong ────────────────────┤
//!   └──────────────── stalled, silent for 2.8 s, or closed ───────────┘
//! ```
//!
//! A closed or silent connection also takes an unsuspected link down. A node cannot distinguish a
//! dead peer from a slow one. The link therefore guarantees that a request which its sender has
//! abandoned never starts later, however long it was delayed.
//!
//! # Terms
//!
//! - An **incarnation** is one run of a node's process. Each restart has a greater incarnation
//!   number.
//! - A cluster is **formed** once all nodes have connected to each other for the first time.
//! - A **suspected** node is connected but does not respond. A **busy** node is running a long
//!   command, and its peers keep waiting.
//! - A connection is **stalled** if it stays open but delivers nothing.
//! - An **unverified** replica may have lost writes that it acknowledged, for example in a power
//!   failure.
//!
//! # Modules
//!
//! | Module | Purpose |
//! | --- | --- |
//! | [`slots`] | Maps keys to slots, and slots to partitions. |
//! | [`placement`] | Lists the replicas of each partition, and the moves in progress. |
//! | [`map`] | Describes the members, and decides how the cluster changes. |
//! | [`holdings`] | Makes a node's replicas match the map. |
//! | [`version`] | Lets nodes of adjacent releases work together. |
//! | [`topology`] | Tracks the replicas and the leader of each partition. |
//! | [`challenge`] | Authenticates peers with the cluster's shared secret. |
//! | [`link`] | Connects to one peer: handshake, failure detection and request expiry. |
//! | [`presence`] | Keeps a node that its peers had given up from starting old requests. |
//! | [`node_health`] | Decides whether a node is ready for clients. |
//! | [`barrier`] | Delays the first start until all nodes are ready. |
//! | [`cluster_id`] | Agrees on the id that distinguishes clusters of the same name. |
//! | [`availability`] | Tracks the nodes that clients may be sent to. |
//! | [`unverified`] | Decides whether an unverified replica is replaced or trusted. |
//! | [`comparison`] | Decides what happens when the replicas of a partition differ. |
//! | [`watchdog`] | Distinguishes a busy node from a hung one. |

#![forbid(unsafe_code)]

pub mod availability;
pub mod barrier;
pub mod challenge;
pub mod cluster_id;
pub mod comparison;
pub mod holdings;
pub mod link;
pub mod map;
pub mod node_health;
pub mod placement;
pub mod presence;
pub mod slots;
pub mod topology;
pub mod unverified;
pub mod version;
pub mod watchdog;
