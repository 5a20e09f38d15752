//! The in-memory storage engine of one partition: keys, values, expiry and point-in-time copies.
//!
//! A partition runs on a single thread, so a long pause delays every client of that partition. Its
//! replicas must also reach the same state from the same log. This crate therefore provides two
//! guarantees:
//!
//! - **Determinism.** Time is an argument, and the crate performs no I/O. Only logged operations
//!   change keys, even when a key has expired.
//! - **Incremental bulk work.** Resizing a table, taking a snapshot and freeing a large value all
//!   proceed in small steps.
//!
//! # Structure
//!
//! ```text
//! Keyspace                  16 tables (Redis databases) and one internal table
//!  └─ Table                 an extendible hash table
//!      └─ segment           a small hash table, normally at most 1024 items
//!          └─ Item          key, expiry and value in one allocation
//!              ├─ string    stored inline
//!              ├─ packed    a small collection, stored inline
//!              └─ Large     a pointer to copy-on-write blocks
//! ```
//!
//! Most collections start *packed*: their elements are encoded in one byte string inside the item.
//! Above a size threshold, a collection becomes *large*. Cloning a large collection is cheap,
//! because the clones share their blocks. Every change goes through [`tables::Tables`], which also
//! updates watched keys, wakes blocked clients and records keyspace events.
//!
//! # Example: expiry
//!
//! 1. `SET a 1 PX 100` is applied with log timestamp 1000. Every replica stores the item with
//!    expiry 1100.
//! 2. `GET a` runs at time 1100. Reads are not logged, so it cannot remove the item. It reports the
//!    key as absent and records it as expired.
//! 3. The leader collects the key with [`tables::ExpiryTracker::take_expired`] and logs its
//!    removal.
//! 4. Every replica applies [`tables::Tables::expire`] at the same log position.
//!
//! # Modules
//!
//! | Area | Modules |
//! | --- | --- |
//! | Keys | [`tables`], [`table`], [`item`], [`key_state`] |
//! | Values | [`value`], [`value::descriptor`], [`collection`], [`builder`], [`packed`], [`fields`], `journal` |
//! | Collection types | [`hash`], [`list`], [`set`], [`sorted_set`], [`stream`], [`stream_edit`], [`value::types::json`], [`value::types::bloom`] |
//! | Snapshot blocks and backup images | [`pages`], [`image`] |
//! | `WATCH`, blocked clients and keyspace events | [`watches`], [`waiters`], [`events`] |
//! | Eviction | [`eviction`], [`access_stats`] |
//! | Defragmentation | [`relocation`] |
//! | Eventually consistent tables | [`eventual`] |
//! | Utilities | [`glob`], [`murmur`], [`number`], [`popcount`], [`varint`] |

pub mod access_stats;
pub mod builder;
pub mod collection;
mod cursor;
mod digest;
pub mod events;
pub mod eventual;
pub mod eviction;
pub mod fields;
pub mod glob;
pub mod hash;
pub mod image;
pub mod item;
mod journal;
mod key;
pub mod key_state;
pub mod list;
mod long_list;
mod memory;
pub mod murmur;
pub mod number;
pub mod packed;
pub mod pages;
pub mod popcount;
pub mod relocation;
pub mod set;
mod shared;
mod shared_map;
mod shared_tree;
mod sorted;
pub mod sorted_set;
pub mod stream;
pub mod stream_edit;
pub mod table;
pub mod tables;
pub mod value;
pub mod varint;
pub mod waiters;
pub mod watches;

/// Whether large collections use tiny blocks and nodes, so that tests reach splits and merges
/// early.
const SMALL_BLOCKS: bool = cfg!(test);
