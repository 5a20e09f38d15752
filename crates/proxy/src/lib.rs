//! The decisions of `quorate proxy`, and of the node that serves it.
//!
//! A client library cannot survive the loss of its node. It does not know whether its last write has
//! run, and most libraries send that write again. A proxy runs beside the application and shares its
//! fate, so it can number the requests and ask the cluster afterwards.
//!
//! ```text
//!           RESP                 windows of RESP requests
//! client ◀────────▶ Relay ─────────────────────────────────▶ Session, with a ProxyLink
//!                     │   ◀─────────────────────────────────    │
//!                     │      frames: replies and progress       │ tagged batches
//!               NodeDirectory                                   ▼
//!                                                    leaders: receipts and fences
//! ```
//!
//! Each client has a connection of its own to a node. The proxy sends one *window* of requests at a
//! time, and passes replies on only when the node reports *progress*. That report also has the
//! connection's state, such as its table and its subscriptions.
//!
//! # Example: a node dies during `RPOP jobs`
//!
//! 1. The [`relay::Relay`] takes another node from the [`directory::NodeDirectory`].
//! 2. It restores the state with ordinary commands, which the node checks as usual.
//! 3. The node *fences* the old window in all partitions of the table, and collects its
//!    [receipts](quorate_batch::tag). The [`recovery`] turns them into answers.
//! 4. The relay sends the window again, with the answers. The node replies with the recovered
//!    answer if `RPOP` has one, and otherwise executes it.
//!
//! | Module | Side | Contents |
//! | --- | --- | --- |
//! | [`protocol`] | Both | The messages and their framing |
//! | [`effect`] | Both | Whether a command may be repeated |
//! | [`relay`], `requests` | Proxy | One client's requests, state and failovers |
//! | [`directory`] | Proxy | The nodes, and their health |
//! | [`link`] | Node | One connection's windows |
//! | [`recovery`] | Node | The tags of transactions, and the answers that receipts give |

#![forbid(unsafe_code)]

pub mod directory;
pub mod effect;
pub mod link;
pub mod protocol;
pub mod recovery;
pub mod relay;
mod requests;
