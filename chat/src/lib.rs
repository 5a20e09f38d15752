//! A chat service built on Quorate, as an example of an application that survives the crash of any
//! process.
//!
//! A chat server is an ordinary client of the cluster. It speaks the Redis protocol to any node and
//! has no state apart from its connections. Several servers can therefore run at once: any of them
//! can serve any user, and a message acknowledged by one is visible through all.
//!
//! ```text
//! sender -> server A --- XADD + PUBLISH --> cluster
//!                                            |   ^
//!                               notification |   | XREAD
//!                                            v   |
//!                                           server B -> recipients
//! ```
//!
//! For example, Ann sends a message to a room through server A:
//!
//! 1. In one transaction, server A appends the message to the room's stream, records the ID that
//!    Ann's client chose for it, and publishes a *notification* on the room's channel.
//! 2. Server B is subscribed to that channel because its client Bob is in the room. It reads the
//!    stream from its last position and sends the new message to Bob.
//! 3. If server A crashes before replying, Ann's client resends the message through another server.
//!    That server finds the recorded ID and does not store a duplicate.
//!
//! A notification carries no message, so losing or duplicating one is harmless. Servers also poll
//! quiet rooms periodically. `docs/using/chat.md` describes the keys and commands, and explains
//! why they are correct.
//!
//! | Modules | Purpose |
//! | --- | --- |
//! | [`protocol`] | The requests, responses and events of the client protocol |
//! | [`delivery`] | A state machine without I/O that decides which client receives which room events |
//! | [`hub`] | The connected clients, and the I/O for `delivery` |
//! | [`writer`], [`rooms`], [`accounts`] | The transactions |
//! | [`cluster`] | The connections to the cluster |
//! | [`service`], [`socket`], [`http`] | Request handling over WebSocket and HTTP |
//! | [`page`] | The web client |
//! | [`terminal`] | The terminal client |
//! | [`mod@load`] | The load generator |

#![forbid(unsafe_code)]

mod accounts;
mod cluster;
mod delivery;
mod http;
mod hub;
mod keys;
mod link;
mod load;
mod names;
mod page;
mod protocol;
mod records;
mod rooms;
mod server;
mod service;
mod settings;
mod socket;
mod terminal;
mod writer;

pub use self::load::{Load, load};
pub use self::server::{listen, serve};
pub use self::terminal::{TerminalOptions, talk};
pub use crate::settings::Access;
pub use crate::settings::Settings;
