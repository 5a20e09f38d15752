//! A deterministic simulator of the commit protocol. It runs the *cores* (state machines without
//! I/O) of a small cluster, injects faults, and checks the results from outside.
//!
//! Write a new test as a scenario of the whole-cluster simulator (`tests/simulation`) if you can.
//! This crate remains for the tests that need control over single messages. A scenario can only
//! delay or lose everything on a connection, and a node notices a long delay. Here, a test can:
//!
//! - deliver one message after later ones, such as a prepare after its abort;
//! - inject a fault between any two messages of a transaction;
//! - count the messages of each commit path (`costs`).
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
//! Buckets, which own its partitions, and a `disk` that loses unsynced writes. The `clients` send
//! the requests.
//!
//! Every transaction appends its unique tag to a list in each key that it writes. The lists
//! therefore record the order of transactions, and `checker` searches that order for cycles. For
//! example, if one key ends as `[1, 2]` and another as `[2, 1]`, transactions 1 and 2 have no
//! serial order.
//!
//! A world has one of four configurations: unreplicated without data loss, unreplicated with data
//! loss, replicated, or mixed. A replicated partition must keep every acknowledged write through
//! any crash. `eventual` has separate schedules for eventually consistent tables.
//!
//! To show that the checks can fail, `mutants` disables protocol rules whose absence no scenario
//! detects, and expects a violation. Run all of the tests with `cargo test -p quorate-sim`.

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
mod schedule;
mod steps;
mod world;
