//! Checks a finished run from outside: the cluster is quiescent, the replicas agree, and the
//! transactions are atomic and serialisable.
//!
//! Each key holds a list, to which writes append unique tags. The checker builds a dependency graph
//! from three sources. A final list orders its writers. A list in a reply places that request
//! between two appends. A request that finished before another began precedes it. A cycle in this
//! graph violates strict serialisability, as in Elle (Kingsbury and Alvaro 2020). Runs in which
//! every partition may lose its data skip the graph.

use super::clients::{Outcome, Request};
use super::disk::Disk;
use super::world::{DATA, KEYS, World, WorldKind, partition_of};
use quorate_base::ids::PartitionId;
use quorate_partition::Partition;
use quorate_partition::bucket::Bucket;
use quorate_testkit::lists::{APPEND_REST_IF_EVEN, READ, READ_AND_APPEND, batch};
use quorate_txn::lock_queue::LockQueue;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

impl World {
    pub(super) fn is_quiescent(&self) -> bool {
        self.queues.values().all(VecDeque::is_empty)
            && self.requests.iter().all(|request| request.outcome != Outcome::Open)
            && self.buckets.iter().flatten().all(Bucket::is_idle)
            && self.locks.iter().all(LockQueue::is_empty)
            && self.coordinators.iter().all(|coordinator| coordinator.active() == 0)
            && self.disks.iter().all(Disk::is_quiescent)
            && self.stopped.is_none()
            && (0..self.placed).all(|id| self.is_converged(PartitionId(id)))
    }

    /// Returns whether the partition has a leader and all its replicas have the same applied index.
    fn is_converged(&self, id: PartitionId) -> bool {
        let replicas = || self.buckets.iter().flatten().filter_map(|bucket| bucket.partition(id));
        let applied: BTreeSet<u64> = replicas()
            .filter_map(|partition| partition.pipeline())
            .map(|pipeline| pipeline.group().applied_index())
            .collect();
        applied.len() <= 1 && replicas().any(Partition::is_led_here)
    }

    pub(super) fn describe_pending(&self) -> String {
        let open = self.requests.iter().filter(|request| request.outcome == Outcome::Open).count();
        let mut report = format!("not quiescent: {open} requests open");
        for partition in self.buckets.iter().flatten().flat_map(Bucket::partitions) {
            if !partition.is_idle() {
                report += &format!("\n{partition:?}");
            }
        }
        report +=
            &format!("\n{:?}", self.locks.iter().filter(|l| !l.is_empty()).collect::<Vec<_>>());
        report
    }

    /// Returns a key's list on one node.
    fn list_at(&mut self, node: usize, key: usize) -> Vec<u32> {
        let id = partition_of(key);
        let mut buckets = self.buckets[node].iter_mut();
        let Some(partition) = buckets.find_map(|bucket| bucket.partition_mut(id)) else {
            return Vec::new();
        };
        let batch = batch(READ, id, &[key], 0);
        let mut reply = Vec::new();
        partition.peek(&batch.op(0), &mut reply);
        reply[8..].chunks(4).map(|word| u32::from_le_bytes(word.try_into().unwrap())).collect()
    }

    fn final_list(&mut self, key: usize) -> Vec<u32> {
        self.list_at(partition_of(key).index() % DATA, key)
    }

    pub(super) fn check(&mut self) -> Result<(), String> {
        let lists: Vec<Vec<u32>> = (0..KEYS).map(|key| self.final_list(key)).collect();
        if let Some(strange) = self.violation.take() {
            return Err(strange);
        }
        self.check_replicas_agree()?;
        self.check_atomicity(&lists)?;
        self.check_conclusive(&lists)?;
        if self.kind == WorldKind::Lossy { Ok(()) } else { self.check_order(&lists) }
    }

    /// Checks that all replicas of each replicated partition hold the same lists.
    fn check_replicas_agree(&mut self) -> Result<(), String> {
        let kind = self.kind;
        for key in (0..KEYS).filter(|key| kind.is_replicated(partition_of(*key))) {
            let lists: Vec<Vec<u32>> = (0..DATA).map(|node| self.list_at(node, key)).collect();
            if lists.windows(2).any(|pair| pair[0] != pair[1]) {
                return Err(format!("replicas differ in key {key}: {lists:?}"));
            }
        }
        Ok(())
    }

    /// Returns whether all acknowledged writes to a key must have survived. There is no such
    /// guarantee for an unreplicated partition whose node crashed.
    fn must_survive(&self, key: usize) -> bool {
        let id = partition_of(key);
        self.kind.is_replicated(id) || !self.lost.contains(&(id.index() % DATA))
    }

    /// Returns whether a request's commit decision may have been lost in crashes. Without
    /// replication, only the primary and the Coordinator know the decision until they notify
    /// another participant. Both may crash before that, whether they are on one node or two.
    fn decision_may_be_lost(&self, request: &Request) -> bool {
        let ids = || request.keys.iter().map(|key| partition_of(*key));
        self.crashes[request.node] > 0
            && ids().any(|id| self.lost.contains(&(id.index() % DATA)))
            && !ids().any(|id| self.kind.is_replicated(id))
    }

    /// Checks that every append is in all of its lists or in none, consistently with its client's
    /// reply.
    fn check_atomicity(&self, lists: &[Vec<u32>]) -> Result<(), String> {
        for request in self.requests.iter().filter(|request| request.code != READ) {
            let reads_first = matches!(request.code, READ_AND_APPEND | APPEND_REST_IF_EVEN);
            let first = usize::from(reads_first);
            let written = request.keys.iter().skip(first);
            let keys: Vec<usize> = written.copied().filter(|key| self.must_survive(*key)).collect();
            let times = |key: &usize| lists[*key].iter().filter(|tag| **tag == request.tag).count();
            let counts: Vec<usize> = keys.iter().map(times).collect();
            if counts.iter().any(|count| *count > 1) {
                return Err(format!("applied twice: {request:?}"));
            }
            if counts.windows(2).any(|pair| pair[0] != pair[1]) {
                return Err(format!("half applied: {request:?} {counts:?}"));
            }
            let Some(&applied) = counts.first() else { continue };
            let claimed = request.seen.values().any(|list| list.last() == Some(&request.tag));
            match request.outcome {
                Outcome::Done if applied == 0 && claimed && !self.decision_may_be_lost(request) => {
                    return Err(format!("acknowledged and lost: {request:?}"));
                }
                Outcome::Done if applied == 1 && !claimed => {
                    return Err(format!("applied but never observed: {request:?}"));
                }
                Outcome::Refused if applied == 1 => {
                    return Err(format!("refused and applied: {request:?}"));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Checks that a transaction with an unknown outcome is visible to every later request or to
    /// none.
    fn check_conclusive(&self, lists: &[Vec<u32>]) -> Result<(), String> {
        for unknown in self.requests.iter().filter(|request| request.reported_unknown) {
            let misses = |(key, seen): (&usize, &Vec<u32>)| {
                lists[*key].contains(&unknown.tag) && !seen.contains(&unknown.tag)
            };
            let mut later = self.requests.iter().filter(|later| later.begun > unknown.ended);
            if let Some(later) = later.find(|later| later.seen.iter().any(misses)) {
                return Err(format!("{unknown:?} took effect after {later:?}"));
            }
        }
        Ok(())
    }

    /// Checks strict serialisability: every read saw a prefix of the final list, and the order
    /// given by the lists and by real time has no cycle.
    fn check_order(&self, lists: &[Vec<u32>]) -> Result<(), String> {
        let mut after: BTreeMap<u32, BTreeSet<u32>> = BTreeMap::new();
        let mut edge = |one: u32, other: u32| {
            if one != other {
                after.entry(one).or_default().insert(other);
            }
        };
        for list in (0..KEYS).filter(|key| self.must_survive(*key)).map(|key| &lists[key]) {
            list.windows(2).for_each(|pair| edge(pair[0], pair[1]));
        }
        // Leave lost transactions out of the order. `check_atomicity` has verified that their loss
        // was allowed.
        let is_lost = |request: &Request| {
            self.decision_may_be_lost(request)
                && request.seen.iter().any(|(key, seen)| {
                    let own = seen.last() == Some(&request.tag);
                    own && self.must_survive(*key) && !lists[*key].contains(&request.tag)
                })
        };
        let done = || self.requests.iter().filter(|r| r.outcome == Outcome::Done && !is_lost(r));
        for request in done() {
            for (&key, seen) in request.seen.iter().filter(|(key, _)| self.must_survive(**key)) {
                if !lists[key].starts_with(seen) {
                    return Err(format!(
                        "read a state that never existed: {request:?} of {:?}",
                        lists[key]
                    ));
                }
                if let Some(last) = seen.last() {
                    edge(*last, request.tag);
                }
                if let Some(next) = lists[key].get(seen.len()) {
                    edge(request.tag, *next);
                }
            }
            for later in done().filter(|later| later.begun > request.ended) {
                edge(request.tag, later.tag);
            }
        }
        let mut entering: BTreeMap<u32, usize> = BTreeMap::new();
        for (one, others) in &after {
            entering.entry(*one).or_default();
            for other in others {
                *entering.entry(*other).or_default() += 1;
            }
        }
        let mut free: Vec<u32> =
            entering.iter().filter(|(_, count)| **count == 0).map(|(tag, _)| *tag).collect();
        while let Some(tag) = free.pop() {
            entering.remove(&tag);
            for other in after.get(&tag).into_iter().flatten() {
                let count = entering.get_mut(other).unwrap();
                *count -= 1;
                if *count == 0 {
                    free.push(*other);
                }
            }
        }
        if entering.is_empty() {
            return Ok(());
        }
        let cycle: Vec<&Request> =
            entering.keys().map(|tag| &self.requests[*tag as usize]).collect();
        Err(format!("no serial order: {cycle:?} of {lists:?}"))
    }
}
