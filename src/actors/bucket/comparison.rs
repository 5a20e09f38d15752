//! The I/O of the [comparison of replicas](quorate_cluster::comparison): the followers' reports,
//! and the records for the audit log.

use super::Bucket;
use crate::actors::messages::bucket::Digested;
use crate::actors::messages::peer::SendPacket;
use actix::{Context, Handler};
use quorate_commands::audit::AuditedAction;
use quorate_console::audit::AuditOutcome;
use quorate_wire::Packet;

impl Bucket {
    /// Sends the reports and stores the audit records of the last tick.
    pub(super) fn report_comparisons(&mut self) {
        let Some(worker) = &self.worker else { return };
        for (leader, partition, report) in self.out.digest_reports.drain(..) {
            if let Some(peer) = worker.router.peer(leader) {
                peer.do_send(SendPacket(Packet::Digest(partition, report)));
            }
        }
        for (name, text) in self.out.audited.drain(..) {
            let action = AuditedAction::new(name.to_owned(), text.as_bytes());
            drop(worker.audit.record_from_host(action, AuditOutcome::Ok));
        }
    }
}

impl Handler<Digested> for Bucket {
    type Result = ();

    fn handle(&mut self, Digested(partition, report): Digested, _: &mut Context<Self>) {
        self.core.on_digest_report(partition, report, self.now());
    }
}
