//! A standby: a cluster that follows the archive of another, the *primary*, and can replace it.
//!
//! ```text
//! segments ──▶ shadows ──▶ changes ──▶ routing ──▶ one transaction, with a checkpoint
//! ```
//!
//! 1. The [`Follower`] reads the archived log up to a *cut*, a consistent state of the primary.
//! 2. Its `shadows`, which are replicas of the primary's partitions without the keys, turn the log
//!    into [changes](quorate_commands::standby): the writes that took effect.
//! 3. `routing` divides the changes among the standby's partitions, whose slots may differ.
//! 4. The [`Committer`] applies them exactly once, with a *checkpoint* of its archive position.

mod committer;
mod follower;
mod routing;
mod shadows;

pub use committer::{Committer, LocalCluster};
pub use follower::{Follower, take_over};
pub use shadows::CatalogCopy;
