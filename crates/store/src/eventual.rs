//! Keys that every replica may write.
//!
//! Two clients may write a key on two sides of a cut. Neither write is lost: when the sides meet, the
//! key's [`Record`](record::Record) has both as siblings, unless one was made by a client that had seen
//! the other. Who had seen what is told by dotted version vectors (Preguiça, Baquero, Almeida, Fonte and
//! Gonçalves, "Brief Announcement: Efficient Causality Tracking in Distributed Storage Systems With Dotted
//! Version Vectors", PODC 2012): each write has a [`Dot`](context::Dot) of its own, and a
//! [`Context`](context::Context) is the set of the dots that somebody has seen.

pub mod context;
pub mod copy;
pub mod merging;
pub mod news;
pub mod progress;
pub mod record;
