//! Delays a client's reply until its audit records are committed.
//!
//! An audited command runs first, and is recorded with its outcome afterwards. It therefore works
//! even while the catalog is unavailable, when an operator may need it most. Its reply is then
//! `-UNKNOWN`, so an acknowledged command always has its record.
//!
//! `MONITOR`, `SYNC` and `MIGRATE` reveal data even if they fail later, and `SHUTDOWN` ends the
//! process. These four are recorded before they start.

use super::State;
use crate::actors::worker::WorkerState;
use tokio::sync::oneshot;

pub(super) const NOT_RECORDED: &str = "UNKNOWN the audit log is unavailable, because its \
    partition has no quorum: the command may have been applied";
pub(super) const NOT_STARTED: &str = "CLUSTERDOWN the audit log is unavailable, because its \
    partition has no quorum: the command was not executed";

/// Records the client's pending actions, given the request's `reply`. An empty reply means that the
/// outcome is unknown. Each returned receiver gets a value when its record is committed.
pub(super) fn record_pending(
    state: &mut State,
    worker: &WorkerState,
    reply: &[u8],
) -> Vec<oneshot::Receiver<()>> {
    let mut pending = std::mem::take(&mut state.audited);
    // Every node is asked for a transfer, and all but the leader answer 0. They must not wait for a
    // record, because the transfer may be the remedy for their broken link.
    if pending.actions.iter().all(|(_, one)| one.name == "cluster|transfer" && reply == b":0\r\n") {
        return Vec::new();
    }
    let user = pending.user.take();
    let user = user.as_deref().unwrap_or(state.client.user_name());
    let address = state.client.audit_address();
    worker.audit.record(&worker.logins.users(), (user, &address), pending.outcomes(reply))
}
