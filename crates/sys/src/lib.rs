//! Safe wrappers for operating system and allocator calls that need `unsafe`.
//!
//! The standard library lacks a few calls that a node needs. Keeping them here lets their callers
//! avoid `unsafe` code. No argument to a public function can cause undefined behaviour.
//!
//! ```text
//!  server, command line ──▶ clock   ──▶ libc: clock_gettime
//!                       ──▶ memory  ──▶ mimalloc
//!                       ──▶ process ──▶ libc: resource limits, disk space, sockets
//! ```
//!
//! - [`clock`] reads the wall clock, the monotonic clock and per-thread CPU time.
//! - [`memory`] provides the global allocator and returns free memory to the operating system.
//! - [`process`] raises the open file limit, reads the free disk space and socket queue sizes, and
//!   disables core dumps.
//!
//! # Example
//!
//! A leader holds a read lease when its machine is suspended for a minute, and the other nodes
//! elect a new leader. On Linux, Rust's `Instant` stops during suspend, so the old leader would
//! resume with a lease that still appears valid, and serve stale reads. [`clock::clocks`] reads
//! `CLOCK_BOOTTIME` instead. That clock has advanced by a minute, so the lease has expired.
//!
//! # Terms
//!
//! | Term | Meaning |
//! | --- | --- |
//! | Wall clock | Milliseconds since 1970. It can jump in either direction. |
//! | Monotonic clock | Milliseconds since boot. It never goes backwards. |
//! | Thread clock | One thread's CPU time. It distinguishes a busy thread from a blocked one. |

pub mod clock;
pub mod memory;
pub mod process;
