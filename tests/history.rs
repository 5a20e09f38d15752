//! Records client histories against a real cluster and verifies them with black-box checkers.
//!
//! Client threads connect to all nodes of a three-process cluster and record each request, its
//! reply and their times. A checker then decides, from the history alone, whether the commands
//! could have run one at a time, each at some instant between its call and its return.
//!
//! - `registers`: values, counters, multi-key commands and transactions. Verified by Stateright's
//!   linearizability tester and by our own `checker`, which also handles long histories.
//! - `blocking`: blocking pops and stream reads, verified by `checker`.
//! - `appends`: append-only lists, verified by Elle-style cycle detection (`cycles`).
//! - `collections`: accounts for every element of queues (`jobs`), sets and scores (`members`), and
//!   streams with consumer groups (`workers`).
//! - `bank`: transfers that must preserve the total balance.
//! - `contention`: latency and fairness when all clients use the same eight keys.
//!
//! Nodes are paused, resumed and killed during the tests. Killing a node loses its keys in
//! unreplicated in-memory tables, so those histories use only keys on the surviving nodes.

// Tests may read the clock, block their own threads and panic.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, clippy::disallowed_macros)]
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "history/appends.rs"]
mod appends;
#[path = "history/bank.rs"]
mod bank;
#[path = "history/blocking.rs"]
mod blocking;
#[path = "history/checker.rs"]
mod checker;
#[path = "history/collections.rs"]
mod collections;
#[path = "history/contention.rs"]
mod contention;
#[path = "history/cycles.rs"]
mod cycles;
// Parts of the harness are used only by the cluster tests.
#[allow(dead_code)]
#[path = "cluster/harness.rs"]
mod harness;
#[path = "history/jobs.rs"]
mod jobs;
#[path = "history/members.rs"]
mod members;
#[path = "history/model.rs"]
mod model;
#[path = "history/nemesis.rs"]
mod nemesis;
#[path = "history/queues.rs"]
mod queues;
#[path = "history/recorder.rs"]
mod recorder;
#[path = "history/registers.rs"]
mod registers;
#[path = "history/workers.rs"]
mod workers;
