//! Clock reports, from which a new leader learns the group's time.
//!
//! Keys expire by the group's clock, which must continue across leaders even if their wall clocks
//! differ (see `quorate_partition::clock`). A replica has a reading of that clock only if it has
//! had contact with a leader since its process started. A new leader without a reading therefore
//! requests one from the voters before it assigns timestamps.
//!
//! For example, node 2 restarts with a wall clock that is an hour fast, and is elected. Using that
//! clock would expire keys an hour early, so node 2 continues from node 3's reading instead.
//!
//! The request travels in appends, and the reply in acknowledgements. Both use the `context` field,
//! which raft leaves unused in these messages.
//!
//! One reading is enough. The leader concludes that no reading exists once every other voter has
//! replied without one, or after an election timeout.

use super::ReplicaId;
use bytes::Bytes;
use quorate_base::ids::Millis;
use std::collections::BTreeMap;

/// The outcome of a new leader's clock request, which determines whether it may assign timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReportedTime {
    /// The highest reading that a voter reported. The group's time is at least this value.
    Time(Millis),
    /// No reading is available: every voter replied without one, or the request timed out.
    Unknown,
    /// Some replies are still outstanding.
    Waiting,
}

/// The tag of a request. A reply starts with `REPLY`, followed by the time if it is known.
const REQUEST: u8 = 1;
const REPLY: u8 = 2;

/// The exclusive upper bound on a reported time in ms, beyond the year 200,000. A reply with a
/// larger time counts as having no reading.
const TIME_MAX: u64 = 1 << 53;

/// This replica's clock reading, and the readings that voters have reported to it.
#[derive(Debug, Default)]
pub(crate) struct ClockReports {
    /// The local reading, if any: the group's time and the monotonic time in ms at which it was
    /// taken.
    own: Option<(Millis, u64)>,
    /// The leader whose request awaits a reply.
    requester: Option<ReplicaId>,
    /// The replies received since this replica became leader. `None` means that the voter has no
    /// reading.
    reported: BTreeMap<ReplicaId, Option<Millis>>,
    /// The tick count at the last change of term or role. A new leader's wait for replies times out
    /// relative to it.
    since: usize,
}

impl ClockReports {
    /// Sets this replica's own clock reading, which it reports to a new leader.
    pub(crate) fn set_local(&mut self, own: Option<(Millis, u64)>) {
        self.own = own;
    }

    /// Discards all requests and replies after a change of term or role.
    pub(crate) fn reset(&mut self, ticks: usize) {
        self.reported.clear();
        (self.requester, self.since) = (None, ticks);
    }

    /// Returns the `context` for an outgoing append: a request if there is no local reading,
    /// otherwise empty.
    pub(crate) fn request(&self) -> Bytes {
        match self.own {
            Some(_) => Bytes::new(),
            None => Bytes::from_static(&[REQUEST]),
        }
    }

    /// Returns the `context` for an acknowledgement sent to `to` at `mono`: a reply if `to` has a
    /// pending request, otherwise empty.
    pub(crate) fn reply(&mut self, to: ReplicaId, mono: u64) -> Bytes {
        if self.requester.take_if(|requester| *requester == to).is_none() {
            return Bytes::new();
        }
        let mut answer = vec![REPLY];
        if let Some((timestamp, then)) = self.own {
            let time = timestamp.0.saturating_add(mono.saturating_sub(then));
            answer.extend(time.to_le_bytes());
        }
        answer.into()
    }

    /// Handles the `context` of an incoming append. If it is a clock request, the next
    /// acknowledgement to `from` carries the reply.
    pub(crate) fn on_request(&mut self, from: ReplicaId, context: &[u8]) {
        if context == [REQUEST] {
            self.requester = Some(from);
        }
    }

    /// Records a voter's clock reply from the `context` of its acknowledgement. Anything other than
    /// a reply is ignored.
    pub(crate) fn reported(&mut self, from: ReplicaId, context: &[u8]) {
        let Some((&REPLY, time)) = context.split_first() else { return };
        let time = <[u8; 8]>::try_from(time).ok().map(u64::from_le_bytes);
        self.reported.insert(from, time.filter(|time| *time < TIME_MAX).map(Millis));
    }

    /// Returns the outcome of the request. `others` lists the other voters, and the wait for their
    /// replies ends after `timeout_ticks` ticks.
    pub(crate) fn outcome(
        &self,
        mut others: impl Iterator<Item = ReplicaId>,
        ticks: usize,
        timeout_ticks: usize,
    ) -> ReportedTime {
        let latest = self.reported.values().flatten().max();
        match latest {
            Some(time) => ReportedTime::Time(*time),
            None if ticks.wrapping_sub(self.since) >= timeout_ticks => ReportedTime::Unknown,
            None if others.all(|voter| self.reported.contains_key(&voter)) => ReportedTime::Unknown,
            None => ReportedTime::Waiting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::NodeId;

    fn replica(node: u16) -> ReplicaId {
        ReplicaId::new(NodeId(node), 1)
    }

    fn outcome(leader: &ClockReports, ticks: usize) -> ReportedTime {
        leader.outcome([2, 3].map(replica).into_iter(), ticks, 10)
    }

    /// Runs one request and reply between `leader` and a follower whose reading is `own`.
    fn exchange(leader: &mut ClockReports, node: u16, own: Option<(Millis, u64)>, mono: u64) {
        let mut follower = ClockReports::default();
        follower.set_local(own);
        follower.on_request(replica(1), &leader.request());
        assert!(follower.reply(replica(7), mono).is_empty(), "that replica sent no request");
        let answer = follower.reply(replica(1), mono);
        assert!(follower.reply(replica(1), mono).is_empty(), "only one request was sent");
        leader.reported(replica(node), &answer);
    }

    #[test]
    fn one_reading_suffices_and_includes_elapsed_time() {
        let mut leader = ClockReports::default();
        leader.reset(5);
        exchange(&mut leader, 2, None, 0);
        assert_eq!(outcome(&leader, 6), ReportedTime::Waiting);
        exchange(&mut leader, 3, Some((Millis(1_000), 70)), 100);
        assert_eq!(outcome(&leader, 6), ReportedTime::Time(Millis(1_030)));
        // The reading does not carry over to the leader's next term.
        leader.reset(7);
        assert_eq!(outcome(&leader, 8), ReportedTime::Waiting);
    }

    #[test]
    fn time_is_unknown_after_empty_replies_or_timeout() {
        let mut leader = ClockReports::default();
        leader.reset(5);
        exchange(&mut leader, 2, None, 0);
        assert_eq!(outcome(&leader, 14), ReportedTime::Waiting);
        assert_eq!(outcome(&leader, 15), ReportedTime::Unknown);
        exchange(&mut leader, 3, None, 0);
        assert_eq!(outcome(&leader, 6), ReportedTime::Unknown);
        assert_eq!(leader.outcome(std::iter::empty(), 5, 10), ReportedTime::Unknown);
    }

    #[test]
    fn malformed_replies_are_ignored_and_known_time_is_not_requested() {
        let mut leader = ClockReports::default();
        for nonsense in [&[][..], &[REQUEST], &[9, 9], &[0; 9]] {
            leader.reported(replica(2), nonsense);
            leader.reported(replica(3), nonsense);
            assert_eq!(outcome(&leader, 0), ReportedTime::Waiting);
        }
        leader.reported(replica(2), &[&[REPLY][..], &[0xff; 8]].concat());
        leader.reported(replica(3), &[REPLY, 1, 2]);
        assert_eq!(outcome(&leader, 0), ReportedTime::Unknown);
        leader.set_local(Some((Millis(1), 1)));
        assert!(leader.request().is_empty());
    }
}
