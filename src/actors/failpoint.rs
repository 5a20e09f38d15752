//! Failpoints: named protocol steps at which a scenario of the simulator stops or crashes a node.
//!
//! They are active only with the `simulation` feature. Without it, a [`Failpoint`] is zero-sized,
//! its methods are empty and no message is inspected.
//!
//! The protocol state machines (*cores*) contain no failpoints: the actors inspect their inputs and
//! outputs. In two-phase commit, the suffix of most names gives the position:
//!
//! - `Pending`: a core has produced the message, which has not been sent;
//! - `Sent`: the message has been written to another node's socket;
//! - `Received`: the message has arrived, and the core has not processed it;
//! - `Logged`, `Applied`: the result is durable on a majority, and has not been reported.

use quorate_partition as partition;
use quorate_txn::coordinator;
use quorate_txn::protocol::{Decide, Decision, ToCoordinator, ToPartition};
use quorate_wire::Packet;

/// Declares the points, and the list of all of them.
macro_rules! points {
    ($($(#[$doc:meta])* $point:ident,)*) => {
        /// A position just before or just after a protocol step.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Point {
            $($(#[$doc])* $point,)*
        }

        impl Point {
            /// All points.
            pub const ALL: &[Point] = &[$(Point::$point,)*];
        }
    };
}

points! {
    /// The Coordinator is about to send a prepare.
    PreparePending,
    /// A prepare was sent to another node.
    PrepareSent,
    /// A participant has received a prepare and has not logged it.
    PrepareReceived,
    /// A participant's intent is durable, or applied after direct votes, and the Coordinator has
    /// not received the replies.
    PrepareLogged,
    /// A vote was sent to the Coordinator on another node.
    VoteSent,
    /// The Coordinator has received a vote and has not counted it.
    VoteReceived,
    /// An intent with direct votes is durable, and the vote has not been sent to the other leaders.
    DirectVotePending,
    /// A vote was sent to a leader on another node.
    DirectVoteSent,
    /// Another leader's vote has arrived and has not been counted.
    DirectVoteReceived,
    /// The Coordinator knows that the transaction committed, and has notified neither client nor
    /// participants.
    CommitDecided,
    /// The client has its reply, and the outcome has not been sent to any participant.
    CommitReplied,
    /// A primary with an in-doubt transaction is about to poll the other voters.
    PollPending,
    /// The primary has sent a poll to a voter on another node.
    PollSent,
    /// A voter has received the primary's poll and has not logged a refusal.
    PollReceived,
    /// A polled voter's prepare or refusal is durable, and the voter has not replied.
    PollLogged,
    /// All votes of an attempt without voters have arrived, and the request to decide has not been
    /// sent to the primary.
    DecidePending,
    /// The request to decide was sent to the primary on another node.
    DecideSent,
    /// The primary has received the request to decide and has not logged it.
    DecideReceived,
    /// The primary's decision is durable, and no other partition has received it.
    DecideLogged,
    /// The decision was sent to the Coordinator on another node.
    DecidedSent,
    /// The Coordinator has received the decision, and has notified neither client nor participants.
    DecidedReceived,
    /// The primary is about to send the outcome to a participant that has queried it or has not
    /// acknowledged it.
    OutcomePending,
    /// The outcome was sent to a participant on another node.
    OutcomeSent,
    /// A participant has received the commit and has not logged it.
    OutcomeReceived,
    /// A participant has logged the commit and has not acknowledged it.
    OutcomeApplied,
    /// A participant has sent its acknowledgement to the primary on another node.
    AppliedSent,
    /// The primary has received a participant's acknowledgement and has not logged it.
    AppliedReceived,
    /// A WAL batch is written but not synced.
    LogWritten,
    /// A WAL batch is synced, and no Bucket has been notified.
    LogSynced,
    /// A snapshot is complete and synced, but not yet renamed to its final name.
    SnapshotWritten,
    /// A snapshot has its final name, and the log that it covers has not been truncated.
    SnapshotRenamed,
    /// The data directory records that the node is ready for cluster formation, and no peer has
    /// been notified.
    ReadyPersisted,
    /// The ready message was sent to another node.
    ReadySent,
    /// All nodes are ready, and the data directory does not yet record that the cluster is formed.
    FormPending,
    /// The data directory records that the cluster is formed, and the node is not serving yet.
    FormPersisted,
    /// All nodes have created the children of a split or merge, and the seal has not been sent.
    Sealing,
    /// The seal has ended, and the controller has not recorded its outcome in the map.
    SealEnded,
    /// A parent has applied its seal, and a child on the same node has not received its keys.
    Inheriting,
}

impl Point {
    /// Returns the point just before a partition processes `message`.
    pub fn received_by_partition(message: &ToPartition) -> Option<Point> {
        match message {
            ToPartition::Prepare(_) => Some(Point::PrepareReceived),
            ToPartition::Decide(Decide { decision: Decision::Commit, deciding, .. }) => {
                Some(if *deciding { Point::DecideReceived } else { Point::OutcomeReceived })
            }
            ToPartition::Poll { requester: Some(_), .. } => Some(Point::PollReceived),
            ToPartition::Votes { .. } => Some(Point::DirectVoteReceived),
            ToPartition::Applied { .. } => Some(Point::AppliedReceived),
            _ => None,
        }
    }

    /// Returns the point just before the Coordinator processes `message`.
    pub fn received_by_coordinator(message: &ToCoordinator) -> Option<Point> {
        match message {
            ToCoordinator::Voted { vote: Some(_), .. } => Some(Point::VoteReceived),
            ToCoordinator::Decided { decision: Decision::Commit, .. } => {
                Some(Point::DecidedReceived)
            }
            _ => None,
        }
    }

    /// Returns the point at which a partition has emitted `effect` but the effect has not been
    /// sent.
    pub fn emitted_by_partition(effect: &partition::PartitionEffect) -> Option<Point> {
        match effect {
            partition::PartitionEffect::Coordinator(
                _,
                ToCoordinator::Voted { vote: Some(_), .. },
            ) => Some(Point::PrepareLogged),
            partition::PartitionEffect::Coordinator(
                _,
                ToCoordinator::Decided { decision: Decision::Commit, .. },
            ) => Some(Point::DecideLogged),
            partition::PartitionEffect::Partition(_, ToPartition::Decide(decide))
                if decide.decision == Decision::Commit =>
            {
                Some(Point::OutcomePending)
            }
            partition::PartitionEffect::Partition(_, ToPartition::Poll { .. }) => {
                Some(Point::PollPending)
            }
            partition::PartitionEffect::Partition(_, ToPartition::Polled { .. }) => {
                Some(Point::PollLogged)
            }
            partition::PartitionEffect::Partition(_, ToPartition::Votes { .. }) => {
                Some(Point::DirectVotePending)
            }
            partition::PartitionEffect::Partition(_, ToPartition::Applied { .. }) => {
                Some(Point::OutcomeApplied)
            }
            _ => None,
        }
    }

    /// Returns the point at which the Coordinator has emitted `effect` but has not sent it.
    pub fn emitted_by_coordinator(effect: &coordinator::TxnEffect) -> Option<Point> {
        match effect {
            coordinator::TxnEffect::Partition(_, ToPartition::Prepare(_)) => {
                Some(Point::PreparePending)
            }
            coordinator::TxnEffect::Partition(
                _,
                ToPartition::Decide(Decide { deciding: true, .. }),
            ) => Some(Point::DecidePending),
            coordinator::TxnEffect::Partition(
                _,
                ToPartition::Decide(Decide { decision: Decision::Commit, .. }),
            ) => Some(Point::CommitDecided),
            _ => None,
        }
    }

    /// Returns `CommitReplied` if `effects` announce a commit to a participant. The crash is
    /// deferred, so that the client replies among `effects` are sent and nothing else is.
    pub fn replied(effects: &[coordinator::TxnEffect]) -> Option<Point> {
        let commits = |effect| Point::emitted_by_coordinator(effect) == Some(Point::CommitDecided);
        effects.iter().any(commits).then_some(Point::CommitReplied)
    }

    /// Returns the point just after `packet` is written to the socket.
    pub fn sent(packet: &Packet) -> Option<Point> {
        match packet {
            Packet::Partition(_, ToPartition::Prepare(_), _) => Some(Point::PrepareSent),
            Packet::Partition(_, ToPartition::Decide(decide), _) => {
                let commits = decide.decision == Decision::Commit;
                let point = if decide.deciding { Point::DecideSent } else { Point::OutcomeSent };
                commits.then_some(point)
            }
            Packet::Partition(_, ToPartition::Votes { .. }, _) => Some(Point::DirectVoteSent),
            Packet::Partition(_, ToPartition::Applied { .. }, _) => Some(Point::AppliedSent),
            Packet::Partition(_, ToPartition::Poll { requester: Some(_), .. }, _) => {
                Some(Point::PollSent)
            }
            Packet::Ready => Some(Point::ReadySent),
            Packet::Coordinator(ToCoordinator::Voted { vote: Some(_), .. }) => {
                Some(Point::VoteSent)
            }
            Packet::Coordinator(ToCoordinator::Decided { decision: Decision::Commit, .. }) => {
                Some(Point::DecidedSent)
            }
            _ => None,
        }
    }
}

/// One actor's connection to the simulator, which observes the points that the actor reaches.
#[derive(Clone, Copy, Debug, Default)]
pub struct Failpoint {
    #[cfg(feature = "simulation")]
    observer: Option<Observer>,
    /// Whether the next [`Failpoint::strike`] crashes.
    #[cfg(feature = "simulation")]
    is_reached: bool,
}

/// The simulator's side of a [`Failpoint`].
#[cfg(feature = "simulation")]
#[derive(Clone, Copy, Debug)]
pub struct Observer {
    /// Records that the running node has reached a point. Returns whether the node must crash
    /// there.
    pub reach: fn(Point) -> bool,
    /// Crashes the running node. The call returns, but the node can no longer write to its sockets
    /// or its disk.
    pub crash: fn(),
}

#[cfg(not(feature = "simulation"))]
impl Failpoint {
    /// Records a hit of a point, if any, and crashes if it is the armed one.
    #[inline(always)]
    pub fn pass(&mut self, _: impl FnOnce() -> Option<Point>) {}

    /// Records a hit of the point of each item.
    #[inline(always)]
    pub fn pass_all<T>(&mut self, _: &[T], _: fn(&T) -> Option<Point>) {}

    /// Records a hit, but defers the crash to the next [`Failpoint::strike`].
    #[inline(always)]
    pub fn mark(&mut self, _: impl FnOnce() -> Option<Point>) {}

    /// Crashes if a deferred crash is pending.
    #[inline(always)]
    pub fn strike(&self) {}

    /// Returns whether a deferred crash is pending.
    #[inline(always)]
    pub fn is_reached(&self) -> bool {
        false
    }
}

#[cfg(feature = "simulation")]
impl Failpoint {
    /// Returns a failpoint that reports to `observer`.
    pub fn observed(observer: Observer) -> Failpoint {
        Failpoint { observer: Some(observer), is_reached: false }
    }

    /// Records a hit of a point, if any, and crashes if it is the armed one.
    pub fn pass(&mut self, point: impl FnOnce() -> Option<Point>) {
        if !self.is_reached {
            self.mark(point);
            self.strike();
        }
    }

    /// Records a hit of the point of each item.
    pub fn pass_all<T>(&mut self, all: &[T], point: fn(&T) -> Option<Point>) {
        all.iter().for_each(|one| self.pass(|| point(one)));
    }

    /// Records a hit, but defers the crash to the next [`Failpoint::strike`].
    pub fn mark(&mut self, point: impl FnOnce() -> Option<Point>) {
        if let Some(observer) = self.observer
            && let Some(point) = point()
        {
            self.is_reached |= (observer.reach)(point);
        }
    }

    /// Crashes if a deferred crash is pending.
    pub fn strike(&self) {
        if let Some(observer) = self.observer.filter(|_| self.is_reached) {
            (observer.crash)();
        }
    }

    /// Returns whether a deferred crash is pending.
    pub fn is_reached(&self) -> bool {
        self.is_reached
    }
}

#[cfg(not(feature = "simulation"))]
const _: () = assert!(size_of::<Failpoint>() == 0);
