//! A deterministic simulator of the commit protocol. It runs the cores of a small cluster, injects
//! faults, and checks the results from outside.
//!
//! Commit protocols fail in rare interleavings that a test with real processes seldom produces and
//! cannot repeat. Here the simulator controls all messages, clocks and disks, so every failure can
//! be replayed.
//!
//! ```text
//!  clients ── requests ──▶ world: Buckets, LockQueues, Coordinators ──▶ checker
//!     ▲                        │            ▲
//!     └─────── replies ── network: delivers, delays or drops messages
//!                              ▲
//!                   schedule  or  steps  or  manual
//! ```
//!
//! The cores are the production code, and `world` routes their effects as the actors do. Messages
//! between two actors stay in order. A *schedule* is the order of all other events, and one of
//! three drivers chooses it:
//!
//! | Driver | Schedules |
//! | --- | --- |
//! | `schedule` | Hundreds of short random schedules, each reproducible from its seed |
//! | `steps` | One transaction, with a node failure at each of its steps in turn |
//! | `manual` | Hand-written schedules for cases that a seed rarely produces |
//!
//! Each node has its own `clocks`, and `faults` crashes or pauses it. A data node has one to three
//! Buckets, and a `disk` that loses unsynced writes. The `clients` send single requests or
//! `pipelines`.
//!
//! Every transaction appends its unique tag to a list in each key that it writes. The lists
//! therefore record the order of transactions, and `checker` searches that order for cycles. For
//! example, if one key ends as `[1, 2]` and another as `[2, 1]`, transactions 1 and 2 have no
//! serial order.
//!
//! A world has one of four configurations: unreplicated without data loss, unreplicated with data
//! loss, replicated, or mixed. A replicated partition must keep every acknowledged write through
//! any crash. `eventual` is a separate simulation of eventual tables.
//!
//! To show that the checks can fail, `mutants` breaks each protocol rule in turn and expects a
//! violation. Run all of the tests with `cargo test -p quorate-sim`.

#![forbid(unsafe_code)]
#![cfg(test)]
#![allow(clippy::disallowed_macros, reason = "a test may print its findings")]

mod checker;
mod clients;
mod clocks;
mod costs;
mod disk;
mod eventual;
mod faults;
mod manual;
mod mutants;
mod network;
mod pipelines;
mod schedule;
mod steps;
mod world;
