//! Combines a worker thread's raft messages into one packet per node, and delays the appends to
//! spare followers.
//!
//! If node 1 leads and commits with node 2, then node 3 is a *spare*: no commit waits for it. Node
//! 3 gets its appends in batches, up to [`SPARE_INTERVAL`] late, and so syncs once for many
//! entries. If node 2 stalls, a commit waits until the interval ends and node 3 receives the entry.
//!
//! The first append after a pause is sent at once, so a light load sees no delay.

use quorate_base::ids::{NodeId, PartitionId};
use quorate_consensus::Envelope;
use quorate_wire::{RaftMessage, RaftMessages};
use std::time::Duration;

/// The longest delay of an append to a spare follower. The runtime's timers add up to 1 ms.
pub(super) const SPARE_INTERVAL: Duration = Duration::from_millis(4);

/// The size in bytes at which delayed appends are sent early. They are then worth a sync of their
/// own.
const DELAYED_BYTES_MAX: usize = 64 << 10;

/// The raft messages that wait to be sent.
#[derive(Debug, Default)]
pub(super) struct RaftPackets {
    nodes: Vec<Queue>,
    /// Whether an append to a spare follower has been queued or sent in the current interval.
    is_throttled: bool,
}

#[derive(Debug)]
struct Queue {
    node: NodeId,
    messages: RaftMessages,
    bytes: usize,
    is_due: bool,
}

impl RaftPackets {
    /// Queues messages, and passes each packet that may not wait to `send`.
    pub(super) fn push(
        &mut self,
        messages: impl Iterator<Item = (PartitionId, Envelope)>,
        send: impl FnMut(NodeId, RaftMessages),
    ) {
        let was_throttled = self.is_throttled;
        for (partition, Envelope { to, bytes, is_spare }) in messages {
            let node = to.node();
            let at = self.nodes.iter().position(|queue| queue.node == node).unwrap_or_else(|| {
                self.nodes.push(Queue {
                    node,
                    messages: RaftMessages::new(),
                    bytes: 0,
                    is_due: false,
                });
                self.nodes.len() - 1
            });
            let queue = &mut self.nodes[at];
            queue.bytes += bytes.len();
            if queue.messages.len() == 1 {
                // Skip the capacities 2, 4 and 8, each of which would cost an allocation.
                queue.messages.reserve(15);
            }
            queue.messages.push((partition, RaftMessage::Shared(bytes)));
            queue.is_due |= !(is_spare && was_throttled) || queue.bytes >= DELAYED_BYTES_MAX;
            self.is_throttled |= is_spare;
        }
        self.send_packets(|queue| queue.is_due, send);
    }

    /// Returns whether [`RaftPackets::end_interval`] must be called after [`SPARE_INTERVAL`].
    pub(super) fn is_throttled(&self) -> bool {
        self.is_throttled
    }

    /// Passes all delayed appends to `send`.
    pub(super) fn end_interval(&mut self, send: impl FnMut(NodeId, RaftMessages)) {
        self.is_throttled = !self.nodes.is_empty();
        self.send_packets(|_| true, send);
    }

    fn send_packets(
        &mut self,
        is_due: fn(&mut Queue) -> bool,
        mut send: impl FnMut(NodeId, RaftMessages),
    ) {
        self.nodes.extract_if(.., is_due).for_each(|queue| send(queue.node, queue.messages));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_consensus::ReplicaId;

    /// Pushes one message per character for node 3, of which the digits are spare. Returns the sent
    /// ones.
    fn push(packets: &mut RaftPackets, text: &str) -> String {
        let message = |byte: u8| {
            let (to, is_spare) = (ReplicaId::new(NodeId(3), 1), byte.is_ascii_digit());
            (PartitionId(0), Envelope { to, bytes: vec![byte].into(), is_spare })
        };
        let mut sent = String::new();
        packets.push(text.bytes().map(message), |_, messages| sent.extend(letters(messages)));
        sent
    }

    fn end_interval(packets: &mut RaftPackets) -> String {
        let mut sent = String::new();
        packets.end_interval(|_, messages| sent.extend(letters(messages)));
        sent
    }

    fn letters(messages: RaftMessages) -> impl Iterator<Item = char> {
        messages.into_iter().map(|(_, bytes)| char::from(bytes[0]))
    }

    #[test]
    fn spare_appends_wait_for_the_interval_or_another_message() {
        let packets = &mut RaftPackets::default();
        assert_eq!(
            ["12", "3", "4a", "5", "6"].map(|text| push(packets, text)),
            ["12", "", "34a", "", ""]
        );
        assert_eq!(
            [end_interval(packets), push(packets, "7"), end_interval(packets)],
            ["56", "", "7"]
        );
        assert_eq!([end_interval(packets), push(packets, "8")], ["", "8"]);
        assert_eq!(push(packets, &"9".repeat(DELAYED_BYTES_MAX)).len(), DELAYED_BYTES_MAX);
    }
}
