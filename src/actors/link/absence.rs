//! A link's part in [`quorate_cluster::presence`]: it records when this node has given the other
//! node up, and reports that to the other node.

use super::PeerLink;
use crate::actors::router::Router;
use quorate_cluster::presence::{AbsenceReport, PresenceEvent};
use quorate_wire::Packet;

/// The other node's absences, as this process has seen them.
#[derive(Debug, Default)]
pub(super) struct Absences {
    is_absent: bool,
    ticks: u64,
}

impl PeerLink {
    /// Counts a timer tick at which the other node is given up.
    pub(super) fn count_absence(&mut self, now_ms: u64) {
        let Some(router) = &self.router else { return };
        if self.link.has_given_up(now_ms) && !self.is_retired {
            self.absences.ticks += 1;
            if !std::mem::replace(&mut self.absences.is_absent, true) {
                router.notify_presence(PresenceEvent::Lost(self.other));
            }
        }
    }

    /// Records that the other node responds. Must precede the notification of the Peers, which then
    /// forward the requests that have waited: this node may have been the absent one.
    pub(super) fn end_absence(&mut self, router: &Router) {
        if std::mem::take(&mut self.absences.is_absent) {
            router.gate.suspend();
        }
        router.notify_presence(PresenceEvent::Reached(self.other));
        self.report_absences(0);
    }

    /// Queues the answer to an inquiry. The caller must apply the link's effects afterwards.
    pub(super) fn report_absences(&mut self, inquiry: u64) {
        let report = AbsenceReport { inquiry, absent_ticks: self.absences.ticks };
        if let Some(stream) = self.link.control_stream() {
            self.queue_on(stream, &Packet::Absences(report));
        }
    }
}
