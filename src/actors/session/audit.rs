//! Delays a client's reply until its audit records are committed.
//!
//! An audited command runs first, and is recorded with its outcome afterwards. It therefore works
//! even while the catalog is unavailable, when an operator may need it most. Its reply is then
//! `-UNKNOWN`, so an acknowledged command always has its record.
//!
//! `MONITOR`, `SYNC` and `MIGRATE` reveal data even if they fail later, and `SHUTDOWN` ends the
//! process. These four are recorded before they start.

use super::Session;
use crate::actors::catalog::CatalogClient;
use futures::future::try_join_all;
use quorate_commands::CommandError;
use quorate_commands::audit::{AuditClass, AuditedAction};
use quorate_commands::catalog::CatalogQuery;
use quorate_commands::reply::Reply;
use quorate_console::audit::{AuditOutcome, parse_records};
use std::sync::Arc;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

pub(super) const NOT_RECORDED: &str = "UNKNOWN the audit log is unavailable, because its \
    partition has no quorum: the command may have been applied";
pub(super) const NOT_STARTED: &str = "CLUSTERDOWN the audit log is unavailable, because its \
    partition has no quorum: the command was not executed";

/// The audited commands of the request in progress.
#[derive(Default)]
pub(super) struct PendingActions {
    /// The user that sent them. A queued `AUTH` can change the connection's user meanwhile.
    pub(super) user: Option<Arc<[u8]>>,
    /// Each command, with its position in the reply of `EXEC`, if it is queued.
    pub(super) actions: Vec<(Option<usize>, AuditedAction)>,
    /// The outcome of each queued command that has its reply.
    steps: Vec<AuditOutcome>,
}

impl PendingActions {
    /// Notes the reply of a transaction's next command. The reply of `EXEC` cannot be split
    /// afterwards, because a command such as `UNSUBSCRIBE a b` adds several elements to it.
    pub(super) fn note_step(&mut self, reply: &[u8]) {
        if !self.actions.is_empty() {
            self.steps.push(AuditOutcome::of_reply(reply));
        }
    }

    /// Forgets the command in progress, because it has changed nothing. A queued one is kept.
    pub(super) fn forget_unchanged(&mut self) {
        self.actions.retain(|(position, _)| position.is_some());
    }
}

impl Session {
    /// Records the pending actions, given the request's `reply`. An empty reply means that the
    /// outcome is unknown.
    pub(super) fn record_pending(&mut self, reply: &[u8]) -> Vec<oneshot::Receiver<()>> {
        let PendingActions { user, actions, steps } = std::mem::take(&mut self.state.audited);
        // Every node is asked for a transfer, and all but the leader answer 0. They must not wait
        // for a record, because the transfer may be the remedy for their broken link.
        if actions.iter().all(|(_, one)| one.name == "cluster|transfer" && reply == b":0\r\n") {
            return Vec::new();
        }
        let outcome = |position: Option<usize>| match position.map(|at| steps.get(at)) {
            Some(Some(outcome)) => *outcome,
            // A watched key has changed.
            Some(None) if matches!(reply, b"*-1\r\n" | b"_\r\n") => AuditOutcome::Failed,
            _ => AuditOutcome::of_reply(reply),
        };
        let actions = actions.into_iter().map(|(position, action)| (action, outcome(position)));
        let user = user.as_deref().unwrap_or(self.state.client.user_name());
        self.worker.audit.record(
            &self.worker.logins.users(),
            (user, &self.state.client.address),
            actions,
        )
    }

    /// Waits until records are committed, for at most the failover timeout. Returns whether they
    /// are.
    pub(super) async fn await_records(&self, records: Vec<oneshot::Receiver<()>>) -> bool {
        let limit = self.worker.node.limits().failover_wait;
        records.is_empty() || matches!(timeout(limit, try_join_all(records)).await, Ok(Ok(_)))
    }

    /// Executes `CLUSTER AUDIT`.
    ///
    /// # Errors
    /// The error text for the client.
    pub(super) async fn list_audit_records(
        &self,
        count: u64,
        reply: &mut Reply<'_>,
    ) -> Result<(), CommandError> {
        let until = Instant::now() + self.worker.node.limits().failover_wait;
        let (catalog, mut lines) = (CatalogClient::until(&self.worker.router, until), Vec::new());
        for class in AuditClass::ALL {
            lines.extend(catalog.query(CatalogQuery::Audit(class, count)).await?.content);
        }
        let records = parse_records(&lines.join(&b'\n'));
        reply.array(records.len());
        for record in records {
            reply.bulk(&serde_json::to_vec(&record).unwrap_or_default());
        }
        Ok(())
    }
}
