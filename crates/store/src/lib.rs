//! What a partition holds: items, the tables that they are in, and how items leave them as bytes.
//!
//! A partition is sixteen [`tables`], each a [hash table](table) of [items](item) of one
//! allocation. An item's [`value`] has a type and an encoding. Every change of a key goes through
//! [`tables::Tables`], which has the time as of which things are looked at and the
//! [versions of watched keys](watches) and the [clients that wait](waiters) for something to come. Items leave a table as [pages]: in snapshots, in backups
//! ([`image`]) and between nodes.

pub mod collection;
pub mod eventual;
pub mod fields;
pub mod glob;
pub mod hash;
pub mod image;
pub mod item;
pub mod key_state;
pub mod large;
pub mod list;
mod long_list;
pub mod news;
pub mod number;
pub mod packed;
pub mod pages;
pub mod set;
mod shared;
mod sorted;
pub mod sorted_set;
pub mod stream;
pub mod table;
pub mod tables;
pub mod value;
pub mod varint;
pub mod waiters;
pub mod watches;

/// Whether large collections use tiny blocks and nodes, so that tests reach splits and merges early.
const SMALL_BLOCKS: bool = cfg!(test) || quorate_base::TESTING;
