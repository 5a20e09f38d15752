//! Definitions that every other crate shares. This crate depends on no other crate of the
//! workspace.
//!
//! - [`ids`] has a distinct type for each identifier (node, table, slot, partition, replica,
//!   transaction) and for clock readings, so that the compiler rejects a mix-up.
//! - [`error`] has the errors that an operator must resolve, such as an invalid configuration or a
//!   corrupt file.
//! - [`rules`] lists the protocol rules. A test can disable one rule to prove that the simulator
//!   detects the resulting failure.

#![forbid(unsafe_code)]

pub mod error;
pub mod ids;
pub mod rules;

/// Whether the `testing` feature is enabled.
///
/// The feature lets a test break a protocol rule (see [`rules`]). It also shrinks some size limits,
/// so that small inputs reach code that otherwise runs only for large values. The `quorate` binary
/// does not compile with it.
pub const TESTING: bool = cfg!(feature = "testing");
