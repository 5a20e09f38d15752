//! Faults of a whole node: a crash with a restart, or a pause of its machine.

use super::clients::{Outcome, Request};
use super::world::{DATA, NODES, World, WorldKind};
use quorate_base::ids::Incarnation;
use quorate_base::rules::{Rule, enabled};
use quorate_testkit::clock::MS;
use quorate_txn::lock_queue::LockQueue;

/// A pause of one node's machine.
#[derive(Clone, Copy, Debug)]
pub(super) struct MachinePause {
    pub(super) node: usize,
    since: u64,
    pub(super) until: u64,
    /// Whether a virtual machine is paused. Its monotonic clock is then frozen, but its wall clock
    /// is correct after the pause.
    is_virtual: bool,
}

impl World {
    /// Pauses a node's machine for `ms` milliseconds.
    pub(super) fn pause_machine(&mut self, node: usize, ms: u64, is_virtual: bool) {
        let (since, until) = (self.now, self.now + ms);
        self.counts[1] += 1;
        self.stopped = Some(MachinePause { node, since, until, is_virtual });
    }

    /// Resumes the paused machine if its pause is over.
    pub(super) fn resume_if_due(&mut self) {
        if let Some(stop) = self.stopped.take_if(|stop| stop.until <= self.now)
            && stop.is_virtual
        {
            self.clocks[stop.node].freeze(stop.since * MS, self.now * MS);
        }
    }

    /// Returns whether a node's machine is running, that is, not paused. `None` stands for a
    /// client, which is never paused.
    pub(super) fn is_running(&self, node: Option<usize>) -> bool {
        self.stopped.is_none_or(|stop| Some(stop.node) != node)
    }

    /// Crashes and restarts a node. If `late` is true, the messages that it had sent are still
    /// delivered. The first `reached` unsynced writes survive, or a random number of them if
    /// `reached` is `None`.
    pub(super) fn crash(&mut self, node: usize, late: bool, reached: Option<usize>) {
        let ended = self.incarnations[node];
        let wall = self.now(node).wall;
        self.incarnations[node] = match enabled(Rule::IncarnationsIncrease) {
            true => ended.next(wall),
            false => Incarnation(wall.0),
        };
        self.crashes[node] += 1;
        let others: Vec<usize> = (0..NODES).filter(|other| *other != node).collect();
        self.queues.retain(|(from, to), _| {
            let from_dead = from.node() == Some(node);
            let to_dead = to.node() == Some(node);
            // Keep the messages that the crashed node sent to others, because a stream is read to
            // its end.
            !(to_dead || from_dead && to.node() == Some(node))
        });
        for &other in &others {
            self.suspected.remove(&(node, other));
            self.unnoticed.remove(&(node, other));
            self.unnoticed.remove(&(other, node));
            if !late {
                self.drop_between(node, other);
            }
            self.flush_between(node, other);
            self.node_down(other, node, Some(ended));
        }
        let unanswered =
            |request: &Request| request.outcome == Outcome::Open && request.node == node;
        let open: Vec<usize> =
            (0..self.requests.len()).filter(|index| unanswered(&self.requests[*index])).collect();
        for request in open {
            self.end(request, Outcome::Unknown);
        }
        self.parked.retain(|(at, ..), _| *at != node);
        self.early.retain(|(at, ..), _| *at != node);
        self.topologies[node] = self.topology();
        if node < DATA {
            let unsynced = self.disks[node].log.unsynced();
            self.disks[node].crash(reached.unwrap_or_else(|| self.rng.below(unsynced + 1)));
            self.buckets[node] = self.start_buckets(node);
            if self.kind != WorldKind::Replicated {
                self.lost.insert(node);
            }
        }
        self.locks[node] = LockQueue::new();
        self.coordinators[node] = self.coordinator(node);
        for other in others {
            if !self.cut.contains(&(node.min(other), node.max(other))) {
                self.node_up(node, other);
                self.node_up(other, node);
            }
        }
    }
}
