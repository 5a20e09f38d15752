//! The epochs that revoke the abandoned writes of bulk loads; see [`quorate_commands::fence`].
//!
//! A load, such as a restore, tags its writes to strongly consistent tables with a number, the
//! *epoch*. Partitions reject writes of an ended epoch. All loads of a *storage class* (tables that
//! share partitions) use the same epoch. A load ends that epoch before its first write to the class
//! and after its last, which revokes every load's writes that are still in flight there. A
//! concurrent load then joins the new epoch and repeats its rejected writes. A load that has exited
//! cannot, so its writes stay revoked.

use super::follow::first_tables;
use super::retry::RetryingClient;
use super::{Cluster, unexpected_reply};
use crate::output::Failure;
use quorate_resp::Value;

/// Revokes all writes that loads have sent to any strong table so far.
pub(super) fn end_all_epochs(
    cluster: &Cluster,
    client: &mut RetryingClient<'_>,
) -> Result<(), Failure> {
    first_tables(cluster).try_for_each(|table| end_epoch(client, table).map(drop))
}

/// Revokes all writes that loads have sent to the class of `table` so far. Returns the new epoch.
pub(super) fn end_epoch(client: &mut RetryingClient<'_>, table: u64) -> Result<i64, Failure> {
    advance(client, table, 1)
}

/// Returns the current epoch. It revokes nothing, so concurrent loads cannot starve each other.
pub(super) fn join_epoch(client: &mut RetryingClient<'_>, table: u64) -> Result<i64, Failure> {
    advance(client, table, 0)
}

/// Raises the fences of a class to `step` above the highest one, and returns that epoch.
fn advance(client: &mut RetryingClient<'_>, table: u64, step: i64) -> Result<i64, Failure> {
    let reply = client.call_in(table, &["CLUSTER", "FENCES"])?;
    let Value::Array(fences) = &reply else { return Err(unexpected_reply(&reply)) };
    let mut highest = 0;
    for fence in fences {
        let Value::Int(fence) = fence else { return Err(unexpected_reply(fence)) };
        highest = highest.max(*fence);
    }
    let epoch = highest.checked_add(step).ok_or("the cluster's epochs are exhausted")?.max(1);
    // The greeting must follow the read. A follower replaces the checkpoint before it ends the
    // epoch, so its predecessor either fails the greeting or has read an epoch that ends.
    client.reconnect();
    client.call_in(table, &["CLUSTER", "FENCE", &epoch.to_string()])?;
    Ok(epoch)
}
