//! A node's own recent history, from which it answers report requests.

use crate::events::{Alarm, EVENTS_MAX, Election, NodeEvent};
use crate::journal::Journal;
use crate::report::{HistoryPosition, NodeReport, ReportRequest};
use crate::series::{HISTORY_SECONDS, LoadSample};
use crate::status::NodeStatus;
use std::collections::BTreeMap;

/// The latest status, load samples and events of this node.
#[derive(Debug)]
pub struct Recorder {
    node: u16,
    started_at: u64,
    status: NodeStatus,
    status_at: u64,
    samples: Journal<LoadSample, HISTORY_SECONDS>,
    events: Journal<NodeEvent, EVENTS_MAX>,
    /// The latest term in which each partition had a known leader.
    terms: BTreeMap<u32, u64>,
}

impl Recorder {
    /// Creates the recorder of a process that has just started.
    pub fn new(node: u16, now: u64) -> Recorder {
        let mut events = Journal::default();
        events.push(now, NodeEvent::Started);
        Recorder {
            node,
            started_at: now,
            status: NodeStatus::default(),
            status_at: now,
            samples: Journal::default(),
            events,
            terms: BTreeMap::new(),
        }
    }

    /// Records an event.
    pub fn record_event(&mut self, event: NodeEvent, now: u64) {
        self.events.push(now, event);
    }

    /// Records a periodic sample, and the elections and alarms since the previous one.
    pub fn record_sample(&mut self, status: NodeStatus, load: LoadSample, now: u64) {
        let mut elections = Vec::new();
        let earlier_terms = std::mem::take(&mut self.terms);
        for replica in &status.replicas {
            let (partition, term) = (replica.id, replica.term);
            self.terms.extend(earlier_terms.get_key_value(&partition));
            let Some(leader) = replica.leader.filter(|_| replica.voters.len() > 1) else {
                continue;
            };
            // A node that has just started may find a leader that was elected long ago.
            let earlier = self.terms.insert(partition, term);
            if earlier.map_or(leader == self.node, |earlier| earlier < term) {
                elections.push(Election { partition, term, leader });
            }
        }
        if !elections.is_empty() {
            self.events.push(now, NodeEvent::Elected(elections));
        }
        let has_diverged =
            |status: &NodeStatus| status.replicas.iter().any(|one| one.divergence().is_some());
        for (alarm, was_raised, is_raised) in [
            (Alarm::Memory, self.status.memory.alarm, status.memory.alarm),
            (Alarm::Disk, self.status.disk_stalled, status.disk_stalled),
            (Alarm::Divergence, has_diverged(&self.status), has_diverged(&status)),
        ] {
            if was_raised != is_raised {
                self.events.push(now, NodeEvent::AlarmChanged { alarm, is_raised });
            }
        }
        self.samples.push(now, load);
        (self.status, self.status_at) = (status, now);
    }

    /// Returns the response to a request.
    pub fn report(&self, request: &ReportRequest, now: u64) -> NodeReport {
        let process = self.started_at;
        let known = Some(request.known).filter(|known| known.process == process);
        let known = known.unwrap_or_default();
        let (samples, events) = (self.samples.total(), self.events.total());
        NodeReport {
            requested_at: request.sent_at,
            workload: None,
            end: HistoryPosition { process, samples, events },
            status: self.status.clone(),
            status_age_ms: now.saturating_sub(self.status_at),
            samples: self.samples.since(known.samples, now),
            events: self.events.since(known.events, now),
        }
    }
}
