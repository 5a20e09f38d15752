//! Backups and the continuous archive: snapshots and the log between them, in object storage.
//!
//! About once a second, one node takes a *cut*: the ends of the archived Raft logs at one instant.
//! It stores the new entries in a *segment*, together with a *manifest* that describes how to
//! rebuild each partition at that cut.
//!
//! ```text
//! owner                              the ids of the archive, and of the cluster that has created it
//! snapshots/0000000007-4-17990/0     partition 4 at entry 90, in parts
//! log/0000000/0000000007             entries 81 to 95 of partition 4, and others' entries
//! log/0000000/0000000008             entries 96 to 99; manifest: "that snapshot, then up to 99"
//! ```
//!
//! A restore picks a manifest, loads the snapshots and replays the entries. A manual backup is an
//! archive with one segment and no entries. No object is ever overwritten, so two writers cannot
//! both continue from the same segment.
//!
//! | Task | Module |
//! | --- | --- |
//! | Reaching S3, Google, Azure or a directory | [`store`] |
//! | Names, compression, checksums and encryption | [`archive`], [`codec`] |
//! | Deciding the contents of a segment | [`manifest`], [`landmarks`] |
//! | Writing continuously, and deleting old objects | [`archiver`], [`source`], `retention` |
//! | Recording the moments that lost objects have taken with them | [`damage`] |
//! | Choosing and rebuilding a moment, and checking objects | [`history`], [`replay`], [`verify`] |
//! | Following the archive, and taking it over | [`standby`] |
//! | Deciding when a cluster is the primary, and which location it accepts | [`role`] |

#![forbid(unsafe_code)]

pub mod archive;
pub mod archiver;
pub mod codec;
pub mod damage;
pub mod error;
pub mod history;
pub mod landmarks;
pub mod manifest;
mod pacing;
pub mod replay;
mod retention;
pub mod role;
pub mod source;
mod spool;
pub mod standby;
pub mod store;
pub mod verify;
