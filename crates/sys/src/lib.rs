//! Safe wrappers for the operating system and allocator calls that need `unsafe`.
//!
//! Keeping them here lets the actors and the tools forbid `unsafe` code.
//!
//! - [`clock`] reads the wall clock, a monotonic clock that continues during suspend, and
//!   per-thread CPU time.
//! - [`memory`] provides the global allocator and returns free memory to the operating system.
//! - [`process`] raises the open file limit, disables core dumps and kills the process.

pub mod clock;
pub mod memory;
pub mod process;
