//! The epochs that revoke the abandoned writes of bulk loads; see [`quorate_commands::fence`].
//!
//! All loads share the current epoch. A load ends it when it starts and when it finishes, which
//! revokes every write that any load has sent so far. A concurrent load then joins the new epoch
//! and repeats its rejected writes. A load that has exited cannot, so its writes stay revoked.

use super::Cluster;
use super::follow::first_tables;
use super::retry::RetryingClient;
use super::unexpected_reply;
use quorate_resp::Value;

/// Revokes all writes that loads have sent to strong tables so far. Returns the new epoch.
pub(super) fn end_epoch(cluster: &Cluster, client: &mut RetryingClient<'_>) -> Result<i64, String> {
    advance(cluster, client, 1)
}

/// Returns the current epoch. It revokes nothing, so concurrent loads cannot starve each other.
pub(super) fn join_epoch(
    cluster: &Cluster,
    client: &mut RetryingClient<'_>,
) -> Result<i64, String> {
    advance(cluster, client, 0)
}

/// Raises all fences to `step` above the highest one, and returns that epoch.
fn advance(cluster: &Cluster, client: &mut RetryingClient<'_>, step: i64) -> Result<i64, String> {
    let mut highest = 0;
    for table in first_tables(cluster) {
        let reply = client.call_in(table, &["CLUSTER", "FENCES"])?;
        let Value::Array(fences) = &reply else { return Err(unexpected_reply(&reply)) };
        for fence in fences {
            let Value::Int(fence) = fence else { return Err(unexpected_reply(fence)) };
            highest = highest.max(*fence);
        }
    }
    let epoch = highest.checked_add(step).ok_or("the cluster's epochs are exhausted")?.max(1);
    // The greeting must follow the read. A follower replaces the checkpoint before it ends the
    // epoch, so its predecessor either fails the greeting or has read an epoch that ends.
    client.reconnect();
    for table in first_tables(cluster) {
        client.call_in(table, &["CLUSTER", "FENCE", &epoch.to_string()])?;
    }
    Ok(epoch)
}
