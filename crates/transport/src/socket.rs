//! The TCP sockets of a node: tokio's, or simulated ones with the `simulation` feature.
//!
//! Both sets of types have the same names and methods, so the code above this module is the same in
//! the binary and in the simulator.

#[cfg_attr(feature = "simulation", path = "socket/blocking/simulated.rs")]
pub mod blocking;
#[cfg(feature = "simulation")]
pub mod network;
#[cfg(feature = "simulation")]
mod simulated;
#[cfg(not(feature = "simulation"))]
mod system;

#[cfg(feature = "simulation")]
pub use simulated::*;
#[cfg(not(feature = "simulation"))]
pub use system::*;

/// The length of the accept queue. The usual 128 overflows when a few hundred clients connect at
/// once, and each dropped connection then stalls for a full retransmission timeout.
pub const BACKLOG: u32 = 4096;
