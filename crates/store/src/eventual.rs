//! Storage for eventually consistent tables, in which every replica accepts writes.
//!
//! Two clients may write the same key on different sides of a network partition. After the
//! partition heals, the key's [`Record`](record::Record) holds both values as *siblings*
//! (concurrent versions), unless one client had seen the other's write. The table's conflict rule
//! decides what a read returns.
//!
//! Causality is tracked with dotted version vectors (Preguiça, Baquero, Almeida, Fonte and
//! Gonçalves, "Brief Announcement: Efficient Causality Tracking in Distributed Storage Systems With
//! Dotted Version Vectors", PODC 2012). Each write has a unique [`Dot`](context::Dot), and a
//! [`Context`](context::Context) is the set of dots that a client or replica has seen.

pub mod context;
pub mod crdt;
pub mod delta;
pub mod progress;
pub mod record;
