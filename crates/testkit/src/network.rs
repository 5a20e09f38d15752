//! The messages and timers of a simulation, in the order of their arrival.

use std::collections::BTreeMap;

/// The events in flight. `Link` identifies a one-way connection, which keeps its messages in order.
///
/// The caller chooses the unit of time. Events with equal times arrive in the order of their
/// submission.
#[derive(Debug)]
pub struct Network<Link, Event> {
    /// The events by arrival time and submission number.
    events: BTreeMap<(u64, u64), Event>,
    submitted: u64,
    /// The arrival time of each link's last message.
    last_arrival: BTreeMap<Link, u64>,
}

impl<Link, Event> Default for Network<Link, Event> {
    fn default() -> Self {
        Network { events: BTreeMap::new(), submitted: 0, last_arrival: BTreeMap::new() }
    }
}

impl<Link: Ord, Event> Network<Link, Event> {
    /// Adds an event that arrives at time `at`, and may overtake any other.
    pub fn schedule(&mut self, at: u64, event: Event) {
        self.submitted += 1;
        self.events.insert((at, self.submitted), event);
    }

    /// Adds a message that arrives at time `at`, or after the link's previous message.
    pub fn send(&mut self, link: Link, at: u64, message: Event) {
        let last = self.last_arrival.entry(link).or_default();
        let at = at.max(*last);
        *last = at;
        self.schedule(at, message);
    }

    /// Removes the first event that is due at `now`, and returns it with its arrival time.
    pub fn receive(&mut self, now: u64) -> Option<(u64, Event)> {
        let first = self.events.first_entry().filter(|first| first.key().0 <= now)?;
        Some((first.key().0, first.remove()))
    }

    /// Removes the first event that is due at `now` and whose receiver is ready. The other events
    /// keep their order, as in the socket buffer of a paused process.
    pub fn receive_if(&mut self, now: u64, is_ready: impl Fn(&Event) -> bool) -> Option<Event> {
        let mut due = self.events.range(..=(now, u64::MAX));
        let key = *due.find(|(_, event)| is_ready(event))?.0;
        self.events.remove(&key)
    }

    /// Drops the selected events.
    pub fn lose(&mut self, is_lost: impl Fn(&Event) -> bool) {
        self.events.retain(|_, event| !is_lost(event));
    }
}

#[test]
fn messages_overtake_only_those_of_other_links() {
    let mut network = Network::default();
    [(1, 9, 'a'), (1, 2, 'b'), (2, 5, 'c')].into_iter().for_each(|(l, t, m)| network.send(l, t, m));
    assert_eq!([network.receive(8), network.receive(8)], [Some((5, 'c')), None]);
    assert_eq!([network.receive(9), network.receive(9)], [Some((9, 'a')), Some((9, 'b'))]);
}
