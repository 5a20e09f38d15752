//! Helpers for the tests of several crates. Nothing in the `quorate` binary depends on this crate.
//!
//! A *core* is a state machine without I/O. It takes messages and returns effects, so a test can
//! drive it without sockets or clocks. This crate supports two ways to do so:
//!
//! ```text
//!  golden:  file of commands ──▶ runner ──▶ core ──▶ output, compared with the file
//!  lists:   simulated clients ──▶ cores that run `Lists` ──▶ replies, checked for one order
//! ```
//!
//! [`golden`] parses the commands of a golden file and runs the files of a directory. [`lists`] is
//! a state machine that replaces the Redis commands in the simulator. Its values record the order
//! of all writes.
//!
//! The simulators of cores share four parts:
//!
//! | Module | Simulates |
//! | --- | --- |
//! | [`rng`] | Random choices, which a seed repeats |
//! | [`clock`] | Clocks with offsets, drift, jumps and freezes |
//! | [`network`] | Timers, and delayed messages that stay in order on each link |
//! | [`disk`] | A log that loses unsynced records in a crash |
//!
//! # Example
//!
//! Request 1 appends its number to keys `a` and `b`, and request 2 does the same concurrently. If
//! both keys then hold `[2, 1]`, the requests ran in one order. If `a` holds `[1, 2]` and `b` holds
//! `[2, 1]`, no serial order explains the result. A list of `[1, 1, 2]` shows that request 1 was
//! applied twice.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | Golden file | Commands with their expected output, which `UPDATE_GOLDENFILES=1` rewrites |
//! | Runner | The test code that executes a golden file's commands on a core |
//! | Tag | The unique number of a request, which it appends to keys |

#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, clippy::panic, reason = "a helper fails the test that calls it")]

pub mod clock;
pub mod disk;
pub mod golden;
pub mod lists;
pub mod network;
pub mod rng;
