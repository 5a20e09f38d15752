//! End-to-end tests that run the built binary as a cluster of processes on loopback, with real
//! clients and real signals.
//!
//! These tests cover the parts that the simulators cannot: the command line, the listeners, the
//! framing between processes, compatibility with a client library, and the files left by `kill -9`.
//! Each test starts its own cluster on free ports, so tests can run in parallel.
//!
//! Set `QUORATE_BINARY` to test a binary other than the one that cargo has just built.

// Tests may read clocks, sleep, spawn threads and panic, so the lints against these are disabled.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, clippy::disallowed_macros)]
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]

#[path = "cluster/audit.rs"]
mod audit;
#[path = "cluster/bench.rs"]
mod bench;
#[path = "cluster/binary.rs"]
mod binary;
#[path = "cluster/blocking.rs"]
mod blocking;
#[path = "cluster/chat.rs"]
mod chat;
#[path = "cluster/client.rs"]
mod client;
#[path = "cluster/command_line.rs"]
mod command_line;
#[path = "cluster/commands.rs"]
mod commands;
#[path = "cluster/compare.rs"]
mod compare;
#[path = "cluster/console.rs"]
mod console;
#[path = "cluster/copy.rs"]
mod copy;
#[path = "cluster/disks.rs"]
mod disks;
#[path = "cluster/documented_options.rs"]
mod documented_options;
#[path = "cluster/durability.rs"]
mod durability;
#[path = "cluster/eventual.rs"]
mod eventual;
#[path = "cluster/eviction.rs"]
mod eviction;
#[path = "cluster/expiry.rs"]
mod expiry;
#[path = "cluster/export.rs"]
mod export;
#[path = "cluster/follow.rs"]
mod follow;
#[path = "cluster/formation.rs"]
mod formation;
#[path = "cluster/formats.rs"]
mod formats;
#[path = "cluster/harness.rs"]
mod harness;
#[path = "cluster/http.rs"]
mod http;
#[path = "cluster/import.rs"]
mod import;
#[path = "cluster/info.rs"]
mod info;
#[path = "cluster/liveness.rs"]
mod liveness;
#[path = "cluster/membership.rs"]
mod membership;
#[path = "cluster/memory.rs"]
mod memory;
#[path = "cluster/merge.rs"]
mod merge;
#[path = "cluster/metrics.rs"]
mod metrics;
#[path = "cluster/migrate.rs"]
mod migrate;
#[path = "cluster/operations.rs"]
mod operations;
#[path = "cluster/payloads.rs"]
mod payloads;
#[path = "cluster/peers.rs"]
mod peers;
#[path = "cluster/propagation.rs"]
mod propagation;
#[path = "cluster/pubsub.rs"]
mod pubsub;
#[path = "cluster/reference.rs"]
mod reference;
#[path = "cluster/replies.rs"]
mod replies;
#[path = "cluster/resources.rs"]
mod resources;
#[path = "cluster/scripts.rs"]
mod scripts;
#[path = "cluster/server.rs"]
mod server;
#[path = "cluster/settings.rs"]
mod settings;
#[path = "cluster/sites.rs"]
mod sites;
#[path = "cluster/sources.rs"]
mod sources;
#[path = "cluster/standalone.rs"]
mod standalone;
#[path = "cluster/survival.rs"]
mod survival;
#[path = "cluster/tables.rs"]
mod tables;
#[path = "cluster/tools.rs"]
mod tools;
#[path = "cluster/transactions.rs"]
mod transactions;
#[path = "cluster/wire.rs"]
mod wire;
#[path = "cluster/workload.rs"]
mod workload;
