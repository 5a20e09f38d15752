//! The Redis commands: their argument parsing, routing, execution and replies.
//!
//! A Redis server runs each command on one thread that owns all keys. Quorate spreads the keys over
//! replicated partitions, yet must return the same replies and errors. This crate holds everything
//! that depends on the meaning of a command, so the layers below can order, lock and replicate
//! operations without interpreting them.
//!
//! The crate does no I/O and reads no clock. Writes are deterministic: replicas that run the same
//! operations at the same timestamps hold the same data.
//!
//! # The path of a request
//!
//! ```text
//!   request --> resolve --> plan --+--> session handler (PING, HELLO) --+--> reply
//!                                  |                                    |
//!                                  +--> operations --> Redis::run ------+
//!                                       per partition  in each   merge
//! ```
//!
//! 1. [`resolve()`] finds the command in the command table and checks its arity. [`gate`] then
//!    decides whether the state of the connection and the node lets the command run.
//! 2. [`plan`] turns the command into operations for the partitions that hold its keys.
//! 3. Each partition runs its operations through [`Redis`], which implements `StateMachine`.
//! 4. The partitions' replies are merged into one, as the plan's *layout* describes.
//!
//! For example, take `MGET a b c`, with `a` and `c` in partition 1 and `b` in partition 4. The plan
//! is a read transaction with two operations for partition 1 and one for partition 4. Its layout
//! puts the three values back in argument order. If all three keys were in one partition, the
//! command would go there as a single operation.
//!
//! # Terms
//!
//! - A **spec** is a command's entry in the command table: arity, flags, key positions and handler.
//! - An **operation** is a command, or part of one, addressed to one partition. It carries an
//!   opcode instead of the command name.
//! - A **table** is a Redis logical database, as chosen by `SELECT`.
//! - A **session** serves one client connection. It answers commands such as `PING` from its own
//!   state ([`client`]) and the node's statistics ([`stats`]).
//! - An **effect** is a write made by a script, logged in place of the script.
//!
//! # Modules
//!
//! The modules form layers, listed here from the top. A module uses only its own layer and lower
//! ones, without cycles, so no handler can depend on planning.
//!
//! | Layer | Area | Modules |
//! | --- | --- | --- |
//! | Planning | One command | `resolve`, [`gate`], `request_plan`, [`plan`], `routing`, [`scan`], [`cluster_mode`], [`session`], [`sentinel`] |
//! | | Transactions and scripts | [`transaction`], [`commit_plan`], [`gather`], [`workspace`], [`ttl`], [`tracking`], [`round_access`] |
//! | | Blocked clients | [`blocked`], [`pop_run`], `blocking_plan` |
//! | Dispatch | The command table and the state machine | [`spec`], [`effects`] |
//! | Handlers | Data types | `strings`, `bits`, `lcs`, `hashes`, `lists`, `sets`, `sorted_sets`, `streams`, `geo`, `hyperloglog`, `json`, `bloom` |
//! | | Keys of any type | `keys`, `rename`, `sort`, `iteration`, [`object`], [`dump`], [`migrate`], `events`, [`search`] |
//! | | Coordination | `watch`, `blocking`, `waits`, [`scripts`], [`catalog`], [`pubsub`], [`eventual`] |
//! | | Connection and server | [`connection`], [`acl`], `server`, [`describe`], `info`, `admin`, `diagnostics`, [`persistence`] |
//! | | Cluster | `cluster`, `holds`, [`fence`], [`checkpoint`], `seal`, `archive`, [`receipts`] |
//! | Definitions | Specs and handler signatures | `command`, `key_spec`, `properties`, [`client`], [`node_query`], [`written`], `call`, `codes`, [`audit`] |
//! | | Requests and replies | [`argv`], [`reply`], `error`, [`unsupported`], `modules`, `float`, `double` |
//! | | Node state | [`stats`], [`settings`], [`latency`], [`histogram`] |
//!
//! Every handler returns a [`CommandResult`]. Its caller writes a [`CommandError`] as the reply.

#![forbid(unsafe_code)]

pub mod acl;
mod admin;
pub mod archive;
pub mod argv;
pub mod audit;
mod bits;
pub mod blocked;
mod blocking;
mod blocking_plan;
mod bloom;
mod call;
pub mod catalog;
pub mod checkpoint;
mod cluster;
pub mod cluster_mode;
mod codes;
mod command;
pub mod commit_plan;
pub mod connection;
pub mod describe;
mod diagnostics;
mod double;
pub mod dump;
mod error;
mod events;
pub mod eventual;
pub mod fence;
mod float;
pub mod gate;
pub mod gather;
mod geo;
pub mod handover;
mod hashes;
pub mod histogram;
mod holds;
mod hyperloglog;
mod info;
mod iteration;
mod json;
mod key_spec;
mod keys;
pub mod latency;
mod lcs;
mod lists;
pub mod migrate;
mod modules;
pub mod object;
pub mod persistence;
pub mod plan;
pub mod pop_run;
mod properties;
pub mod pubsub;
pub mod receipts;
mod rename;
pub mod reply;
pub mod request_plan;
mod resolve;
pub mod round_access;
mod routing;
pub mod scan;
pub mod scripts;
pub mod seal;
pub mod search;
pub mod sentinel;
mod server;
pub mod session;
mod sets;
pub mod settings;
mod sort;
mod sorted_sets;
pub mod spec;
pub mod stats;
mod streams;
mod strings;
#[cfg(test)]
mod tests;
pub mod tracking;
pub mod transaction;
pub mod ttl;
pub mod unsupported;
mod waits;
mod watch;
pub mod workspace;

pub use self::rename::swapped_tables;

pub use blocking_plan::blocking_timeout_ms;
pub use bloom::FILTER_IS_FULL;
pub use call::{Call, DataFn};
pub use command::{client, node_query, written};
pub use error::{
    CommandError, CommandResult, NOT_AN_INTEGER, is_replaced, refusal_text, wrong_arity_text,
};
pub use hyperloglog::is_same_hyperloglog;
pub use resolve::{is_http, resolve};
pub use spec::{Redis, effects, standby};
pub use streams::{REPLICATED, with_block_size};
