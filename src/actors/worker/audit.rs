//! A worker thread's writes to the [audit log](quorate_console::audit).
//!
//! A record goes to the node's log at once, and a task then stores it in the catalog. The task
//! outlives the client, so closing a connection does not suppress its record.

use crate::actors::catalog::CatalogClient;
use crate::actors::router::Router;
use crate::net::credentials::random;
use quorate_acl::users::Users;
use quorate_base::ids::Now;
use quorate_commands::audit::{AuditClass, AuditedAction};
use quorate_commands::catalog::CatalogQuery;
use quorate_commands::client::Client;
use quorate_console::audit::{AuditOutcome, AuditRecord, RefusalSummary, escape, escape_name};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};
use tokio::time::Instant;

/// How long a record is retried while the catalog is unavailable.
const RETRY_FOR: Duration = Duration::from_secs(600);

/// The maximum number of requests whose records a thread is storing, for each class. Further
/// records reach only the node's log.
const UNSTORED_MAX: [usize; AuditClass::ALL.len()] = [16_384, 16_384, 32, 32, 32];

/// The maximum number of records in one write to the catalog.
const RECORDS_PER_WRITE: usize = 128;

/// The user and the client of an action that did not come through a connection.
const HOST: &str = "(host)";

/// The writer of one thread's audit records.
#[derive(Debug)]
pub struct AuditWriter {
    router: Arc<Router>,
    clock: fn() -> Now,
    unstored: [Arc<Semaphore>; AuditClass::ALL.len()],
    refusals: [(AuditClass, RefCell<RefusalSummary>); 2],
}

impl AuditWriter {
    pub(super) fn new(router: Arc<Router>, clock: fn() -> Now) -> Rc<AuditWriter> {
        let unstored = UNSTORED_MAX.map(|max| Arc::new(Semaphore::new(max)));
        let refusals = [AuditClass::Permission, AuditClass::Login];
        let refusals = refusals.map(|class| (class, RefCell::default()));
        Rc::new(AuditWriter { router, clock, unstored, refusals })
    }

    /// Records the actions of one request. Each receiver gets a value once a class's records are
    /// committed, and an error if they never will be. Only successful actions have receivers.
    ///
    /// A failed action is recorded without its target, which may be a misplaced secret. Identical
    /// actions share a record, so repeating one in a transaction cannot displace further records.
    /// The user's present rules in `users` decide the class of the other actions.
    pub fn record(
        &self,
        users: &Users,
        (user, address): (&[u8], &str),
        actions: impl IntoIterator<Item = (AuditedAction, AuditOutcome)>,
    ) -> Vec<oneshot::Receiver<()>> {
        let conceal = |(action, outcome): (AuditedAction, _)| match outcome {
            AuditOutcome::Failed => (AuditedAction::new(action.name, b""), outcome),
            _ => (action, outcome),
        };
        let own_class = match users.get(user).is_some_and(|one| one.rights().allow_changing_users())
        {
            true => AuditClass::Administration,
            false => AuditClass::Action,
        };
        let mut classes = AuditClass::ALL.map(|class| (class, Vec::new()));
        for (action, outcome) in BTreeSet::from_iter(actions.into_iter().map(conceal)) {
            let is_failed = outcome == AuditOutcome::Failed;
            let class = if is_failed { AuditClass::Failure } else { own_class };
            let record = self.describe(escape_name(user), address, action, outcome);
            classes[class as usize].1.push(record);
        }
        let store = |(class, records): (_, Vec<AuditRecord>)| {
            let is_awaited = records.iter().any(|record| record.outcome == AuditOutcome::Ok);
            let stored = self.store(class, records);
            is_awaited.then_some(stored)
        };
        classes.into_iter().filter(|(_, records)| !records.is_empty()).filter_map(store).collect()
    }

    /// Records an action that was taken on the node's host, such as a reload. The receiver gets a
    /// value once the record is committed.
    pub fn record_from_host(
        &self,
        action: AuditedAction,
        outcome: AuditOutcome,
    ) -> oneshot::Receiver<()> {
        let record = self.describe(HOST.into(), HOST, action, outcome);
        self.store(AuditClass::Administration, vec![record])
    }

    /// Records or counts a refusal. `user` is `None` for a name that is not a user's, which may be
    /// a password in the wrong position.
    pub fn refuse(
        &self,
        class: AuditClass,
        (user, client): (Option<&[u8]>, &Client),
        action: AuditedAction,
    ) {
        let Some((_, summary)) = self.refusals.iter().find(|(own, _)| *own == class) else {
            return;
        };
        let user = user.map_or_else(|| "(unknown)".to_owned(), escape_name);
        let record = self.describe(user, &client.audit_address(), action, AuditOutcome::Refused);
        if let Some(record) = summary.borrow_mut().add(record, (self.clock)().mono) {
            self.store(class, vec![record]);
        }
    }

    /// Records the counts of repeated refusals that are due.
    pub(super) fn tick(&self) {
        for (class, summary) in &self.refusals {
            for record in summary.borrow_mut().flush((self.clock)().mono) {
                self.store(*class, vec![record]);
            }
        }
    }

    fn describe(
        &self,
        user: String,
        address: &str,
        AuditedAction { name, target }: AuditedAction,
        outcome: AuditOutcome,
    ) -> AuditRecord {
        AuditRecord {
            id: 0,
            time_ms: (self.clock)().wall.0,
            node: self.router.node.0,
            user,
            client: address.to_owned(),
            action: escape(name.as_bytes()),
            target: escape(&target),
            outcome,
            count: 1,
        }
    }

    fn store(&self, class: AuditClass, mut records: Vec<AuditRecord>) -> oneshot::Receiver<()> {
        for record in &mut records {
            log::info!(target: "audit", "{record}");
            record.id = random().map_or(0, u32::from_le_bytes);
        }
        let (stored, receiver) = oneshot::channel();
        let Ok(permit) = self.unstored[class as usize].clone().try_acquire_owned() else {
            return receiver;
        };
        let catalog = CatalogClient::until(&self.router, Instant::now() + RETRY_FOR);
        actix_rt::spawn(async move {
            let _permit = permit;
            for chunk in records.chunks(RECORDS_PER_WRITE) {
                let lines = chunk.iter().filter_map(|record| serde_json::to_vec(record).ok());
                let lines = Vec::from_iter(lines).join(&b'\n');
                if catalog.query(CatalogQuery::AddAudit(class, &lines)).await.is_err() {
                    return log::warn!(target: "audit", "the cluster could not store: {}", chunk[0]);
                }
            }
            stored.send(()).unwrap_or(());
        });
        receiver
    }
}
