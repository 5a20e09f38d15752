//! Flow control for the batches of published messages that one worker thread sends to one node.
//!
//! The *window* limits the unacknowledged bytes. While it is full, publishers wait. If the node is
//! suspected to have failed, the batches that do not fit are dropped instead. That leaves a *gap*,
//! which must be reported to the node, because its clients may have missed `CLIENT TRACKING`
//! invalidations.

use quorate_base::ids::Incarnation;
use std::collections::BTreeMap;

/// The number of unacknowledged bytes from one worker thread to one node above which publishers
/// wait.
const IN_FLIGHT_BYTES_MAX: usize = 16 << 20;

/// The flow control window for one worker thread's publish batches to one node. It tracks the
/// batches that the node has not acknowledged yet.
#[derive(Debug, Default)]
pub struct SendWindow {
    incarnation: Option<Incarnation>,
    number: u64,
    /// The size in bytes and the message count of each batch, by sequence number.
    batches: BTreeMap<u64, (usize, u32)>,
    bytes: usize,
    /// Whether the link is down, so that all batches are dropped.
    is_cut: bool,
    /// Whether the node is unresponsive.
    is_suspected: bool,
    /// Whether a batch was dropped without notifying the node. Its clients may have stale cached
    /// keys.
    has_gap: bool,
}

impl SendWindow {
    /// Resets the window for a new link. Returns whether the node has restarted since the previous
    /// link.
    pub fn on_link_up(&mut self, incarnation: Incarnation) -> bool {
        *self = SendWindow {
            incarnation: self.incarnation,
            number: self.number,
            ..SendWindow::default()
        };
        self.incarnation.replace(incarnation).is_some_and(|known| known != incarnation)
    }

    /// Records that the link is lost, and empties the window. Returns the number of messages that
    /// were in flight and may be lost.
    pub fn on_link_down(&mut self) -> u32 {
        self.is_cut = true;
        self.remove_batches(|_| true)
    }

    /// Sets whether the node is suspected. While it is, a full window drops batches instead of
    /// making publishers wait.
    pub fn suspect(&mut self, is_suspected: bool) {
        self.is_suspected = is_suspected;
    }

    /// Records a batch as sent and returns its sequence number. Returns `None` if the batch must be
    /// dropped: the link is down, or the node is suspected and the window is full. Publishers do
    /// not wait for a hung node, so dropping bounds the memory.
    pub fn send(&mut self, bytes: usize, messages: u32) -> Option<u64> {
        if self.is_cut {
            return None;
        }
        if self.is_suspected && self.bytes > IN_FLIGHT_BYTES_MAX {
            self.has_gap = true;
            return None;
        }
        Some(self.send_anyway(bytes, messages))
    }

    /// Records a batch as sent even if the window is full, and returns its sequence number. Used
    /// for a gap report that the node has requested.
    pub fn send_anyway(&mut self, bytes: usize, messages: u32) -> u64 {
        self.number += 1;
        self.bytes += bytes;
        self.batches.insert(self.number, (bytes, messages));
        self.number
    }

    /// Returns whether the node must be notified now of a gap (dropped batches), and clears the gap
    /// if so. A gap is reported once the window has space, or at once if the node has requested all
    /// pending invalidations (`is_requested`).
    pub fn take_gap(&mut self, is_requested: bool) -> bool {
        let is_due = self.has_gap && (is_requested || self.bytes <= IN_FLIGHT_BYTES_MAX);
        self.has_gap &= !is_due;
        is_due
    }

    /// Returns whether there is an unreported gap (dropped batches) and the window has space for
    /// the report.
    pub fn can_report_gap(&self) -> bool {
        self.has_gap && self.bytes <= IN_FLIGHT_BYTES_MAX
    }

    /// Returns whether publishers must wait for the node: too many bytes are unacknowledged, and
    /// the node is not suspected.
    pub fn is_full(&self) -> bool {
        self.bytes > IN_FLIGHT_BYTES_MAX && !self.is_suspected
    }

    /// Removes the batches whose sequence numbers match the predicate. Returns the number of
    /// messages in them.
    pub fn remove_batches(&mut self, should_remove: impl Fn(u64) -> bool) -> u32 {
        let mut messages = 0;
        for (_, (bytes, count)) in self.batches.extract_if(.., |number, _| should_remove(*number)) {
            self.bytes -= bytes;
            messages += count;
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns a full window to a suspected node.
    fn full() -> SendWindow {
        let mut window = SendWindow::default();
        window.suspect(true);
        while window.send(MIB, 1).is_some() {}
        window
    }

    #[test]
    fn publishers_wait_only_for_responsive_node() {
        let mut window = SendWindow::default();
        (0..17).for_each(|_| assert!(window.send(MIB, 1).is_some()));
        assert!(window.is_full());
        window.suspect(true);
        assert!(!window.is_full());
        assert_eq!(window.send(MIB, 1), None);
        window.suspect(false);
        assert_eq!(window.remove_batches(|number| number <= 2), 2);
        assert!(!window.is_full());
    }

    #[test]
    fn gap_is_reported_on_request_even_if_window_is_full() {
        let mut window = full();
        assert!(!window.take_gap(false), "the window is full");
        assert!(window.take_gap(true));
        assert!(!window.take_gap(true), "already reported");
        assert_eq!(window.send(MIB, 1), None);
        assert!(window.take_gap(true), "that is a new one");
    }

    #[test]
    fn gap_is_reported_once_window_has_space() {
        let mut window = full();
        assert!(!window.can_report_gap());
        window.remove_batches(|number| number == 1);
        assert!(window.can_report_gap() && window.take_gap(false));
        assert!(!window.can_report_gap());
    }

    /// A batch may be assembled before a link is lost, and be sent afterwards.
    #[test]
    fn batches_sent_without_link_do_not_block_publishers() {
        let mut window = SendWindow::default();
        assert!(window.send(17 * MIB, 3).is_some() && window.is_full());
        assert_eq!(window.on_link_down(), 3);
        assert_eq!(window.send(17 * MIB, 1), None);
        assert!(!window.is_full());
        window.on_link_up(Incarnation(1));
        assert!(window.send(17 * MIB, 1).is_some());
        // A new link starts with an empty window, even if the batch was never acknowledged.
        window.on_link_up(Incarnation(1));
        assert!(!window.is_full());
    }

    #[test]
    fn new_link_clears_gap() {
        let mut window = full();
        let (incarnation, other) = (Incarnation(1), Incarnation(2));
        assert!(!window.on_link_up(incarnation));
        assert!(!window.take_gap(true));
        assert!(!window.on_link_up(incarnation));
        assert!(window.on_link_up(other));
    }
}
