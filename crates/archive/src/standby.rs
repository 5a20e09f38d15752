//! A standby, which follows another cluster's archive and can take its place.
//!
//! ```text
//! segments ──▶ shadows ──▶ changes ──▶ routing ──▶ one transaction, with a checkpoint
//! ```
//!
//! The [`Follower`] reads the segments up to a cut. Its `shadows` of the primary's partitions turn the log into
//! [changes](quorate_commands::standby), and `routing` divides these among the standby's own partitions. The [`Committer`]
//! applies them exactly once.

mod committer;
mod follower;
mod routing;
mod shadows;

pub use committer::{Committer, LocalCluster};
pub use follower::{Follower, take_over};
pub use shadows::CatalogCopy;
