//! Staged scenarios with instant, in-order message delivery, for cases that are easier to construct
//! than to find by simulation.

mod moves;
mod rivals;
mod slow_entry;
mod spare;

use super::rules::broken;
use super::*;
use protobuf::Message as _;
use quorate_base::ids::{Millis, NodeId, Now};
use quorate_testkit::rng::SeededRng;
use raft::eraftpb::{Entry, MessageType};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A replica and its disk, whose syncs the test controls.
struct Replica {
    group: Group,
    setup: GroupConfig,
    /// The durable entries, in write order.
    entries: Vec<(u64, Bytes)>,
    state: Option<Bytes>,
    snapshot: Option<SnapshotMeta>,
    applied: Vec<Committed>,
    confirmed: Option<ReadIndexTicket>,
    /// The batches that wait for `sync` while the disk is stalled.
    unsynced: Vec<Persist>,
    disk_stalled: bool,
}

impl Replica {
    fn sync(&mut self) {
        for persist in std::mem::take(&mut self.unsynced) {
            let number = persist.number;
            if let Some(incoming) = persist.snapshot {
                self.snapshot = Some(incoming.meta);
            }
            if let Some(state) = persist.state {
                self.state = Some(Bytes::copy_from_slice(&state));
            }
            self.entries.extend(persist.entries.iter().map(payload));
            self.group.persisted(number);
        }
    }

    fn recovered(&self) -> Recovered {
        let (state, entries) = (self.state.clone(), self.entries.clone());
        Recovered { state, snapshot: self.snapshot.clone(), replayed: None, entries }
    }
}

/// Returns an entry's index and on-disk payload.
pub(crate) fn payload(logged: &LoggedEntry) -> (u64, Bytes) {
    (logged.index, Bytes::from([&logged.head[..], &logged.data].concat()))
}

/// Serves `fetch` from `logged`, which lists a disk's entries in write order.
pub(crate) fn read_back(logged: &[(u64, Bytes)], fetch: Fetch) -> Vec<(u64, Bytes)> {
    let mut log: Vec<&(u64, Bytes)> = Vec::new();
    for entry in logged {
        while log.pop_if(|last| last.0 >= entry.0).is_some() {}
        log.push(entry);
    }
    let (mut read, mut bytes) = (Vec::new(), 0);
    let from_low = log.into_iter().skip_while(|entry| entry.0 < fetch.low);
    for (index, entry) in (fetch.low..fetch.high).zip(from_low) {
        if entry.0 != index || bytes >= fetch.bytes_max {
            break;
        }
        bytes += entry.1.len() as u64;
        read.push(entry.clone());
    }
    read
}

/// Returns a time at which the wall and monotonic clocks both read `mono`.
fn at(mono: u64) -> Now {
    Now { wall: Millis(mono), mono }
}

/// A test cluster with replicas on nodes 1, 2, 3, ... and the links between them.
struct Cluster {
    mono: u64,
    replicas: BTreeMap<u16, Replica>,
    /// Links that drop every message.
    cut: BTreeSet<(u16, u16)>,
    /// Messages in flight, oldest first.
    sent: VecDeque<(u16, Envelope)>,
    snapshots: Vec<(u16, OutgoingSnapshot)>,
    wants_snapshot: Vec<ReplicaId>,
    /// Whether the test tolerates rejected messages.
    is_damaged: bool,
}

fn replica_id(node: u16) -> ReplicaId {
    ReplicaId::new(NodeId(node), 0)
}

impl Cluster {
    fn new(nodes: u16) -> Cluster {
        let mut cluster = Cluster {
            mono: 1_000,
            replicas: BTreeMap::new(),
            cut: BTreeSet::new(),
            sent: VecDeque::new(),
            snapshots: Vec::new(),
            wants_snapshot: Vec::new(),
            is_damaged: false,
        };
        for node in 1..=nodes {
            let voters = (1..=nodes).map(replica_id).collect();
            cluster.add(node, GroupConfig::new(replica_id(node), voters, 7));
        }
        cluster
    }

    /// Creates a cluster with node 1 as its leader.
    fn with_leader(nodes: u16) -> Cluster {
        let mut cluster = Cluster::new(nodes);
        cluster[1].campaign();
        cluster.run_until_idle();
        assert!(cluster[1].is_serving());
        cluster
    }

    fn add(&mut self, node: u16, setup: GroupConfig) {
        let group = Group::new(&setup, Recovered::default(), self.mono).unwrap();
        let replica = Replica {
            group,
            setup,
            entries: Vec::new(),
            state: None,
            snapshot: None,
            applied: Vec::new(),
            confirmed: None,
            unsynced: Vec::new(),
            disk_stalled: false,
        };
        self.replicas.insert(node, replica);
    }

    fn replica(&mut self, node: u16) -> &mut Replica {
        self.replicas.get_mut(&node).unwrap()
    }

    /// Restarts a replica from its durable state.
    fn restart(&mut self, node: u16) {
        let mono = self.mono;
        let replica = self.replica(node);
        replica.group = Group::new(&replica.setup, replica.recovered(), mono).unwrap();
        replica.unsynced.clear();
        replica.applied.clear();
        self.sent.retain(|(from, envelope)| *from != node && envelope.to.node().0 != node);
    }

    /// Drives one replica once and processes its output.
    fn drive(&mut self, node: u16) {
        let mono = self.mono;
        let replica = self.replicas.get_mut(&node).unwrap();
        let mut out = Output::default();
        replica.group.drive(at(mono), &mut out);
        replica.unsynced.append(&mut out.persist);
        if !replica.disk_stalled {
            replica.sync();
        }
        for fetch in out.fetches {
            replica.group.fetched(fetch, &read_back(&replica.entries, fetch)).unwrap();
        }
        replica.confirmed = out.confirmed.max(replica.confirmed);
        if let Some(last) = out.committed.last() {
            replica.group.applied(last.index);
        }
        replica.applied.append(&mut out.committed);
        self.sent.extend(out.messages.drain(..).map(|envelope| (node, envelope)));
        self.wants_snapshot.append(&mut out.wants_snapshot);
        self.snapshots.extend(out.snapshots.drain(..).map(|snapshot| (node, snapshot)));
    }

    /// Drives one replica until it has no more output.
    fn drive_all(&mut self, node: u16) {
        while self[node].has_output() {
            self.drive(node);
        }
    }

    /// Drives all replicas and delivers messages until the cluster is idle.
    fn run_until_idle(&mut self) {
        self.deliver_until(|_| false);
    }

    /// Works like `run_until_idle`, but stops between two messages once `until` returns true.
    fn deliver_until(&mut self, until: impl Fn(&Cluster) -> bool) {
        loop {
            let nodes: Vec<u16> = self.replicas.keys().copied().collect();
            for node in nodes {
                self.drive_all(node);
            }
            if until(self) {
                break;
            }
            let Some((from, envelope)) = self.sent.pop_front() else { break };
            self.deliver(from, &envelope);
        }
    }

    fn deliver(&mut self, from: u16, envelope: &Envelope) {
        let to = envelope.to.node().0;
        if self.cut.contains(&(from, to)) {
            return;
        }
        let mono = self.mono;
        if let Some(replica) = self.replicas.get_mut(&to) {
            let stepped = replica.group.step(&envelope.bytes, at(mono));
            assert!(self.is_damaged || stepped.is_ok(), "{stepped:?}");
        }
    }

    /// Advances time in 10 ms steps for up to `ms`, stopping early once `until` returns true.
    /// Returns whether it did.
    fn run_until(&mut self, ms: u64, mut until: impl FnMut(&Cluster) -> bool) -> bool {
        let end = self.mono + ms;
        while self.mono < end && !until(self) {
            self.mono += 10;
            let mono = self.mono;
            for replica in self.replicas.values_mut() {
                replica.group.tick(at(mono));
            }
            self.run_until_idle();
        }
        until(self)
    }

    fn run(&mut self, ms: u64) {
        self.run_until(ms, |_| false);
    }

    fn leader(&self) -> Option<u16> {
        let leads = |(node, replica): (&u16, &Replica)| replica.group.is_serving().then_some(*node);
        self.replicas.iter().rev().find_map(leads)
    }

    fn isolate(&mut self, node: u16) {
        for other in self.replicas.keys().filter(|other| **other != node) {
            self.cut.extend([(node, *other), (*other, node)]);
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
    }

    /// Returns the data that a replica has applied, excluding raft's internal entries.
    fn data(&self, node: u16) -> Vec<&[u8]> {
        let applied = self.replicas[&node].applied.iter();
        applied.map(|entry| &entry.data[..]).filter(|data| !data.is_empty()).collect()
    }
}

impl std::ops::Index<u16> for Cluster {
    type Output = Group;
    fn index(&self, node: u16) -> &Group {
        &self.replicas[&node].group
    }
}

impl std::ops::IndexMut<u16> for Cluster {
    fn index_mut(&mut self, node: u16) -> &mut Group {
        &mut self.replicas.get_mut(&node).unwrap().group
    }
}

#[test]
fn single_replica_commits_after_sync() {
    let mut cluster = Cluster::with_leader(1);
    cluster.replica(1).disk_stalled = true;
    let position = cluster[1].propose(Bytes::from_static(b"a")).unwrap();
    cluster.run_until_idle();
    assert!(cluster.data(1).is_empty());
    cluster.replica(1).sync();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1), [b"a"]);
    let last = cluster.replicas[&1].applied.last().unwrap();
    assert_eq!(Position { term: last.term, index: last.index }, position);
}

#[test]
fn three_replicas_agree() {
    let mut cluster = Cluster::with_leader(3);
    assert_eq!(cluster[2].leader(), Some(replica_id(1)));
    assert_eq!(cluster[2].propose(Bytes::from_static(b"b")), None);
    cluster[1].propose(Bytes::from_static(b"a")).unwrap();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1), [b"a"]);
    // Followers learn the commit index from the next heartbeat.
    cluster.run(200);
    assert_eq!(cluster.data(2), [b"a"]);
    assert_eq!(cluster.data(3), [b"a"]);
}

fn write(cluster: &mut Cluster, node: u16, data: &'static [u8]) -> Position {
    let position = cluster[node].propose(Bytes::from_static(data)).unwrap();
    cluster.run_until_idle();
    position
}

/// Builds a message from replica `from` to replica `to` in `term`.
fn message(kind: MessageType, from: u16, to: u16, term: u64) -> Message {
    let mut message = Message::default();
    message.set_msg_type(kind);
    message.from = replica_id(from).0;
    message.to = replica_id(to).0;
    message.term = term;
    message
}

fn step(cluster: &mut Cluster, to: u16, message: &Message) -> Result<(), String> {
    let mono = cluster.mono;
    cluster[to].step(&message.write_to_bytes().unwrap().into(), at(mono)).map_err(String::from)
}

fn types(cluster: &Cluster) -> Vec<MessageType> {
    let parsed = |bytes: &Bytes| Message::parse_from_bytes(bytes).unwrap().msg_type;
    cluster.sent.iter().map(|(_, envelope)| parsed(&envelope.bytes)).collect()
}

#[test]
fn appends_are_sent_before_sync_and_acks_after() {
    let mut cluster = Cluster::with_leader(3);
    (1..=3).for_each(|node| cluster.replica(node).disk_stalled = true);
    cluster[1].propose(Bytes::from_static(b"a")).unwrap();
    cluster.drive(1);
    assert_eq!(types(&cluster), [MessageType::MsgAppend; 2]);
    cluster.run_until_idle();
    assert!(cluster.sent.is_empty());
    // The two followers form a quorum without the leader's disk.
    cluster.replica(2).sync();
    cluster.run_until_idle();
    assert!(cluster.data(1).is_empty());
    cluster.replica(3).sync();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1), [b"a"]);
    // The leader's own sync does not emit the entry again.
    cluster.replica(1).sync();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1), [b"a"]);
}

#[test]
fn entries_applied_before_leader_sync_survive_power_loss() {
    let mut cluster = Cluster::with_leader(3);
    cluster.replica(1).disk_stalled = true;
    write(&mut cluster, 1, b"a");
    assert_eq!(cluster.data(1), [b"a"]);
    (1..=3).for_each(|node| cluster.restart(node));
    cluster.replica(1).disk_stalled = false;
    cluster.isolate(2);
    assert!(cluster.run_until(5_000, |c| c.data(1) == [b"a"]));
    assert_eq!(cluster.leader(), Some(3));
}

#[test]
fn apply_ahead_stops_at_byte_limit_and_member_change() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].unsynced_bytes_max = 4_000;
    cluster.replica(1).disk_stalled = true;
    for _ in 0..20 {
        write(&mut cluster, 1, &[7; 100]);
    }
    assert_eq!(cluster.data(1).len(), 10);
    cluster.replica(1).sync();
    cluster.run_until_idle();
    cluster[1].change(MemberChange::AddLearner(replica_id(4))).unwrap();
    write(&mut cluster, 1, b"behind the change");
    assert_eq!(cluster.data(1).len(), 20);
    cluster.replica(1).sync();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1).len(), 21);
    assert!(cluster[1].members().contains(replica_id(4)));
}

#[test]
fn read_index_does_not_wait_for_disk() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    (1..=3).for_each(|node| cluster.replica(node).disk_stalled = true);
    let mono = cluster.mono;
    let ticket = cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(ticket.is_some() && cluster.replicas[&1].confirmed == ticket);
}

#[test]
fn write_survives_leader_failure() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    cluster.isolate(1);
    assert!(cluster.run_until(3_000, |c| c.leader().is_some_and(|leader| leader != 1)));
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.data(leader), [b"a"]);
    write(&mut cluster, leader, b"b");
    cluster.heal();
    cluster.run(1_000);
    assert_eq!(cluster.data(1), [&b"a"[..], b"b"]);
    assert_eq!(cluster[1].leader(), Some(replica_id(leader)));
}

#[test]
fn a_lost_leader_is_replaced_within_a_second_or_so() {
    let mut gaps = Vec::new();
    for seed in 0..60 {
        let mut cluster = Cluster::new(3);
        for node in 1..=3 {
            let mut setup = cluster.replicas[&node].setup.clone();
            setup.seed = seed;
            cluster.add(node, setup);
        }
        cluster[1].campaign();
        cluster.run(1_000 + seed * 7);
        let lost = cluster.mono;
        cluster.isolate(1);
        let replaced = |c: &Cluster| (2..=3).any(|node| c[node].is_serving());
        assert!(cluster.run_until(3_000, replaced), "seed {seed}");
        gaps.push(cluster.mono - lost);
    }
    gaps.sort_unstable();
    println!("gaps: median {} ms, longest {} ms", gaps[30], gaps[59]);
    assert!(gaps[30] < 900, "{gaps:?}");
}

#[test]
fn a_pause_is_one_tick() {
    let mut ticks = Ticks::new(50, 0);
    assert!(!ticks.due(49));
    assert!(ticks.due(53));
    // A slightly late tick does not shift the schedule.
    assert!(ticks.due(100));
    assert!(ticks.due(5_000));
    assert!(!ticks.due(5_049));
    // After a pause, the leader's lease has still expired, although the follower counts only one
    // tick.
    let mut cluster = Cluster::with_leader(3);
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(cluster[1].holds_lease(at(mono)));
    assert!(!cluster[1].holds_lease(at(mono + 60_000)));
    cluster[2].tick(at(mono + 60_000));
    assert_eq!(cluster[2].role(), Role::Follower);
}

#[test]
fn lease_starts_when_request_is_sent() {
    let mut cluster = Cluster::with_leader(3);
    let requested = cluster.mono;
    assert_eq!(cluster[1].lease_until(at(requested)), 0);
    assert_eq!(cluster[2].request_read_index(at(1_000)), None);
    cluster[1].request_read_index(at(requested));
    cluster.mono += 30;
    cluster.run_until_idle();
    let length = cluster.replicas[&1].setup.lease_ms();
    assert_eq!(cluster[1].lease_until(at(requested)), requested + length);
    assert!(cluster[1].holds_lease(at(requested + length - 1)));
    assert!(!cluster[1].holds_lease(at(requested + length)));
    // An isolated leader cannot renew its lease.
    cluster.isolate(1);
    cluster.mono += 100;
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert_eq!(cluster[1].lease_until(at(requested)), requested + length);
}

/// Pauses the leader's virtual machine for three seconds. The monotonic clock misses the pause, but
/// the corrected wall clock reveals it. An ordinary step of the wall clock costs only the current
/// lease.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn lease_ends_when_clocks_drift_apart() {
    let paused = |ahead: i64| {
        let mut cluster = Cluster::with_leader(3);
        let requested = at(cluster.mono);
        cluster[1].request_read_index(requested);
        cluster.run_until_idle();
        assert!(cluster[1].holds_lease(requested));
        let wall = Millis((requested.wall.0 as i64 + ahead) as u64);
        let held = cluster[1].holds_lease(Now { wall, ..requested });
        // The next lease measures drift from the new readings.
        cluster.mono += 20;
        let now = Now { wall, mono: cluster.mono };
        cluster[1].request_read_index(now);
        cluster.run_until_idle();
        assert!(cluster[1].holds_lease(now));
        held
    };
    let bound = Cluster::new(3).replicas[&1].setup.lease_drift_ms() as i64;
    assert!(paused(bound) && !paused(bound + 1) && !paused(3_000) && !paused(-900));
    assert!(broken(GroupRule::LeaseWatchesBothClocks, || paused(3_000)));
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn read_waits_for_a_later_read_index_request() {
    let later = || {
        let mut lease = Lease::new(100, 10);
        let (first, sent) = lease.request(at(1_000));
        assert!(sent);
        let (second, sent) = lease.request(at(1_001));
        assert!(!sent);
        assert_eq!(lease.request(at(1_002)), (second, false));
        assert_eq!(lease.take_deferred(at(1_003)), None);
        assert_eq!(lease.confirm(first, at(1_004), false), Some(first));
        let again = lease.take_deferred(at(1_004));
        second > first && again == Some(second)
    };
    assert!(later());
    assert!(!broken(GroupRule::ReadIndexFollowsRead, later));
}

#[test]
fn read_index_is_resent_after_member_change() {
    let mut lease = Lease::new(100, 10);
    let (first, _) = lease.request(at(1_000));
    lease.revoke();
    assert_eq!(lease.confirm(first, at(1_001), false), None);
    let again = lease.take_deferred(at(1_001)).unwrap();
    assert!(again > first && lease.confirm(again, at(1_002), false) == Some(again));
    assert_eq!(lease.until(at(1_002)), 1_101);
    // A new term discards the waiting reads.
    lease.request(at(1_003));
    lease = lease.successor();
    assert_eq!((lease.until(at(1_002)), lease.take_deferred(at(1_020))), (0, None));
}

#[test]
fn transfer_is_immediate_and_ends_the_lease() {
    let mut cluster = Cluster::with_leader(3);
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(cluster[1].holds_lease(at(mono)));
    assert!(!cluster[1].transfer(replica_id(1)) && !cluster[1].transfer(replica_id(9)));
    assert!(cluster[1].transfer(replica_id(2)));
    assert!(!cluster[1].holds_lease(at(mono)));
    assert_eq!(cluster[1].propose(Bytes::from_static(b"a")), None);
    cluster.run_until_idle();
    // The transfer needs no tick, despite the follower leases.
    assert_eq!(cluster.leader(), Some(2));
    assert!(!cluster[1].is_serving());
}

#[test]
fn timeout_now_disables_lease_for_the_term() {
    let mut cluster = Cluster::with_leader(3);
    cluster.cut.insert((1, 2));
    let term = cluster[1].term();
    assert!(cluster[1].transfer(replica_id(2)));
    cluster.run_until_idle();
    cluster.heal();
    cluster.run(700);
    assert!(!cluster[1].is_transferring() && cluster[1].term() == term);
    let mono = cluster.mono;
    let ticket = cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    // Each read needs a ReadIndex request, because the lost `MsgTimeoutNow` could still arrive.
    assert!(ticket.is_some() && cluster.replicas[&1].confirmed == ticket);
    assert!(!cluster[1].holds_lease(at(mono)));
}

#[test]
fn lease_resumes_if_transfer_aborts_before_timeout_now() {
    let mut cluster = Cluster::with_leader(3);
    cluster.isolate(2);
    write(&mut cluster, 1, b"a");
    assert!(cluster[1].transfer(replica_id(2)));
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(!cluster[1].holds_lease(at(mono)));
    cluster.run(700);
    assert!(!cluster[1].is_transferring());
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(cluster[1].holds_lease(at(mono)));
}

/// Replica 2 must honour its follower lease even after a stray message with a higher term makes it
/// forget the leader.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn follower_lease_survives_term_change() {
    let keeps = || {
        let mut cluster = Cluster::with_leader(3);
        let mono = cluster.mono;
        cluster[1].request_read_index(at(mono));
        cluster.run_until_idle();
        step(&mut cluster, 2, &message(MessageType::MsgRequestVoteResponse, 3, 2, 5)).unwrap();
        let mut vote = message(MessageType::MsgRequestVote, 3, 2, 6);
        (vote.index, vote.log_term) = (99, 5);
        step(&mut cluster, 2, &vote).unwrap();
        cluster.drive_all(2);
        assert!(cluster[1].holds_lease(at(mono)));
        types(&cluster).is_empty()
    };
    assert!(keeps());
    assert!(!broken(GroupRule::VotersHonourFollowerLease, keeps));
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn follower_lease_survives_restart() {
    let keeps = || {
        let mut cluster = Cluster::with_leader(3);
        let mono = cluster.mono;
        cluster[1].request_read_index(at(mono));
        cluster.run_until_idle();
        cluster.restart(2);
        cluster[2].campaign();
        let mut vote = message(MessageType::MsgRequestVote, 3, 2, 6);
        (vote.index, vote.log_term) = (99, 5);
        step(&mut cluster, 2, &vote).unwrap();
        cluster.drive_all(2);
        assert!(cluster[1].holds_lease(at(mono)));
        types(&cluster).is_empty()
    };
    assert!(keeps());
    assert!(!broken(GroupRule::RestartRenewsFollowerLease, keeps));
}

#[test]
fn single_voter_serves_immediately_after_restart() {
    let mut cluster = Cluster::with_leader(1);
    write(&mut cluster, 1, b"a");
    cluster.restart(1);
    cluster[1].campaign();
    cluster.run_until_idle();
    assert!(cluster[1].is_serving());
    assert_eq!(cluster.data(1), [b"a"]);
}

#[test]
fn a_vote_is_remembered() {
    let mut cluster = Cluster::new(3);
    let mut vote = message(MessageType::MsgRequestVote, 3, 2, 1);
    step(&mut cluster, 2, &vote).unwrap();
    cluster.drive_all(2);
    cluster.restart(2);
    cluster.run(450);
    assert_eq!(cluster[2].term(), 1);
    vote.from = replica_id(1).0;
    step(&mut cluster, 2, &vote).unwrap();
    cluster.drive_all(2);
    let answer = Message::parse_from_bytes(&cluster.sent.back().unwrap().1.bytes).unwrap();
    assert_eq!((answer.msg_type, answer.reject), (MessageType::MsgRequestVoteResponse, true));
}

#[test]
fn writes_survive_restart_of_all_replicas() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    write(&mut cluster, 1, b"b");
    (1..=3).for_each(|node| cluster.restart(node));
    assert!(cluster.run_until(3_000, |c| c.leader().is_some()));
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.data(leader), [b"a", b"b"]);
}

/// Returns a cluster in which replica 3 lags so far that only a snapshot can catch it up.
fn behind() -> Cluster {
    let mut cluster = Cluster::with_leader(3);
    cluster.isolate(3);
    write(&mut cluster, 1, b"a");
    write(&mut cluster, 1, b"b");
    let meta = cluster[1].snapshot_meta().unwrap();
    assert!(cluster[1].log_bytes() > 0);
    cluster[1].retain_bytes = 0;
    cluster[1].compact(meta.index, u64::MAX);
    assert_eq!(cluster[1].log_bytes(), 0);
    cluster.replica(1).entries.clear();
    cluster.heal();
    cluster.run(300);
    assert!(cluster.wants_snapshot.contains(&replica_id(3)) && cluster.snapshots.is_empty());
    cluster[1].offer_snapshot(meta, Bytes::from_static(b"the bulk"));
    cluster.run(300);
    assert_eq!(cluster.snapshots.len(), 1);
    cluster
}

#[test]
fn replicated_entries_are_evicted() {
    let mut cluster = Cluster::with_leader(3);
    (1..=3).for_each(|node| cluster[node].retain_bytes = 256);
    let write_some = |cluster: &mut Cluster| {
        for _ in 0..100 {
            write(cluster, 1, &[7; 64]);
        }
        cluster.run(100);
    };
    write_some(&mut cluster);
    assert!(cluster[1].log_bytes() <= 256 && cluster[2].log_bytes() <= 4 * 256);
    assert!(cluster[2].log_bytes() > 256, "followers keep more");
    // The leader retains more while a follower lags, and reads older entries from disk.
    cluster.isolate(3);
    write_some(&mut cluster);
    assert!((257..=4 * 256).contains(&cluster[1].log_bytes()));
    cluster.heal();
    cluster.run(500);
    assert!(cluster.wants_snapshot.is_empty() && cluster.snapshots.is_empty());
    assert_eq!(cluster.data(3), cluster.data(1));
    write_some(&mut cluster);
    assert!(cluster[1].log_bytes() <= 256);
    // Evicted entries survive a restart.
    (1..=3).for_each(|node| cluster.restart(node));
    assert!(cluster.run_until(3_000, |c| c.leader().is_some()));
    let leader = cluster.leader().unwrap();
    assert_eq!(cluster.data(leader).len(), 300);
}

#[test]
fn single_replica_keeps_no_applied_entries() {
    let mut cluster = Cluster::with_leader(1);
    write(&mut cluster, 1, b"a");
    assert_eq!((cluster.data(1), cluster[1].log_bytes()), (vec![&b"a"[..]], 0));
}

#[test]
fn catch_up_prefers_disk_entries_to_snapshot() {
    let mut cluster = Cluster::with_leader(3);
    cluster[1].retain_bytes = 0;
    cluster.isolate(3);
    for _ in 0..100 {
        write(&mut cluster, 1, &[7; 50_000]);
    }
    let meta = cluster[1].snapshot_meta().unwrap();
    cluster[1].offer_snapshot(meta, Bytes::new());
    assert_eq!(cluster[1].log_bytes(), 0);
    cluster.heal();
    // Catch-up is paced by acknowledgements, not by heartbeats.
    cluster.run(200);
    assert!(cluster.wants_snapshot.is_empty() && cluster.snapshots.is_empty());
    assert!(cluster.data(3) == cluster.data(1));
}

/// The link to replica 3 delivers the heartbeats, while the appends queue behind a large one.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn follower_on_a_slow_link_is_not_sent_the_same_entries_again() {
    const ENTRY: &[u8] = &[7; 100_000];
    let is_large = |(_, envelope): &(u16, Envelope)| envelope.bytes.len() > ENTRY.len();
    let queued_copies = || {
        let mut cluster = Cluster::with_leader(3);
        cluster.isolate(3);
        write(&mut cluster, 1, ENTRY);
        // The new leader probes replica 3, which rejects the first append.
        cluster[1].transfer(replica_id(2));
        cluster.run_until_idle();
        assert_eq!(cluster.leader(), Some(2));
        cluster.heal();
        let mut queue = Vec::new();
        for _ in 0..200 {
            cluster.mono += 10;
            let now = at(cluster.mono);
            cluster.replicas.values_mut().for_each(|replica| _ = replica.group.tick(now));
            loop {
                let is_behind = |(_, next): &(u16, Envelope)| {
                    !queue.is_empty()
                        && next.to == replica_id(3)
                        && !wire::is_heartbeat(&next.bytes)
                };
                let waits = |next: &(u16, Envelope)| is_large(next) || is_behind(next);
                cluster.deliver_until(|cluster| cluster.sent.front().is_some_and(waits));
                let Some(append) = cluster.sent.pop_front() else { break };
                queue.push(append);
            }
        }
        let copies = queue.iter().filter(|append| is_large(append)).count();
        cluster.sent.extend(queue);
        cluster.run(300);
        assert!(cluster.data(3) == [ENTRY]);
        copies
    };
    assert_eq!(queued_copies(), 1);
    assert!(broken(GroupRule::HeartbeatsRepeatNoEntries, queued_copies) > 10);
}

#[test]
fn old_snapshot_is_used_if_disk_log_continues_it() {
    let mut cluster = behind();
    let (_, outgoing) = cluster.snapshots.pop().unwrap();
    cluster.wants_snapshot.clear();
    write(&mut cluster, 1, b"c");
    assert_eq!(cluster[1].log_bytes(), 0);
    cluster[1].report_snapshot(outgoing.to, false);
    cluster.run(300);
    let (_, again) = cluster.snapshots.pop().unwrap();
    let mono = cluster.mono;
    cluster[3].step(&again.message, at(mono)).unwrap();
    cluster[1].report_snapshot(again.to, true);
    cluster.run(300);
    assert_eq!(cluster.data(3), [b"c"]);
    assert!(cluster.wants_snapshot.is_empty() && cluster.snapshots.is_empty());
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn entries_replaced_by_snapshot_are_never_sent() {
    let applies_remains = || {
        let mut cluster = Cluster::with_leader(5);
        cluster.run(200);
        [1, 5].into_iter().for_each(|node| cluster.isolate(node));
        write(&mut cluster, 1, b"never committed");
        assert!(cluster.run_until(3_000, |c| c.leader().is_some_and(|leader| leader != 1)));
        let leader = cluster.leader().unwrap();
        // Replica 1 crashes after storing a snapshot but before recording it in its log.
        cluster.replica(1).snapshot = cluster[leader].snapshot_meta();
        cluster.restart(1);
        cluster.heal();
        cluster.isolate(5);
        cluster.run(1_000);
        assert!(cluster[leader].transfer(replica_id(1)));
        assert!(cluster.run_until(1_000, |c| c[1].is_serving()));
        cluster.heal();
        cluster.is_damaged = true;
        cluster.run(500);
        !cluster.data(5).is_empty()
    };
    assert!(!applies_remains());
    assert!(broken(GroupRule::StaleEntriesAreNotFetched, applies_remains));
}

#[test]
fn lagging_follower_receives_snapshot() {
    let mut cluster = behind();
    let (_, outgoing) = cluster.snapshots.pop().unwrap();
    assert_eq!((outgoing.to, &outgoing.token[..]), (replica_id(3), &b"the bulk"[..]));
    // The first snapshot transfer fails.
    cluster[1].report_snapshot(outgoing.to, false);
    cluster.run(300);
    let (_, outgoing) = cluster.snapshots.pop().unwrap();
    let mono = cluster.mono;
    cluster[3].step(&outgoing.message, at(mono)).unwrap();
    cluster[1].report_snapshot(outgoing.to, true);
    cluster.run_until_idle();
    let installed = cluster.replicas[&3].snapshot.clone().unwrap();
    assert_eq!(installed.index, outgoing.index);
    assert_eq!(cluster[3].applied_index(), outgoing.index);
    write(&mut cluster, 1, b"c");
    cluster.run(300);
    assert_eq!(cluster.data(3), [b"c"]);
    // The replica also recovers from the installed snapshot.
    cluster.restart(3);
    cluster.run(300);
    assert_eq!(cluster[3].applied_index(), cluster[1].applied_index());
}

#[test]
fn replica_does_not_campaign_during_snapshot_install() {
    let mut cluster = behind();
    let (_, outgoing) = cluster.snapshots.pop().unwrap();
    cluster.replica(3).disk_stalled = true;
    let mono = cluster.mono;
    cluster[3].step(&outgoing.message, at(mono)).unwrap();
    cluster.drive(3);
    let term = cluster[3].term();
    step(&mut cluster, 3, &message(MessageType::MsgTimeoutNow, 1, 3, term)).unwrap();
    cluster.isolate(3);
    cluster.run(5_000);
    assert_eq!((cluster[3].role(), cluster[3].term()), (Role::Follower, term));
    cluster.replica(3).sync();
    cluster.heal();
    cluster.run(2_000);
    assert_eq!(cluster[3].applied_index(), cluster[1].applied_index());
}

#[test]
fn members_are_added_promoted_and_removed() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    let voters = (1..=3).map(replica_id).collect();
    let newcomer = ReplicaId::new(NodeId(4), 2);
    cluster.add(4, GroupConfig::new(newcomer, voters, 1));
    assert_eq!(cluster[1].change(MemberChange::Promote(newcomer)), None);
    assert_eq!(cluster[1].change(MemberChange::Remove(replica_id(1))), None);
    let mono = cluster.mono;
    cluster[1].request_read_index(at(mono));
    cluster.run_until_idle();
    assert!(cluster[1].change(MemberChange::AddLearner(newcomer)).is_some());
    // Only one change may be pending.
    assert_eq!(cluster[1].change(MemberChange::Remove(replica_id(3))), None);
    cluster.run_until_idle();
    assert!(!cluster[1].holds_lease(at(mono)), "the lease was given by others");
    cluster.run(300);
    assert_eq!(cluster.data(4), [b"a"]);
    assert!(cluster[1].change(MemberChange::Promote(newcomer)).is_some());
    cluster.run(300);
    assert!(cluster[1].change(MemberChange::Remove(replica_id(3))).is_some());
    cluster.run(300);
    let members = Members::of([replica_id(1), replica_id(2), newcomer]);
    assert_eq!((cluster[1].members(), cluster[4].members()), (&members, &members));
    assert_eq!(cluster[1].snapshot_meta().unwrap().members, members);
    assert_eq!(cluster[1].progress().len(), 3);
    // A removed replica cannot disrupt the group.
    let term = cluster[1].term();
    cluster.run(3_000);
    assert_eq!((cluster.leader(), cluster[1].term()), (Some(1), term));
}

/// Makes the leader run all replacement steps for `ids`. Returns whether the replacement completed.
fn replace_replicas(cluster: &mut Cluster, ids: &[ReplicaId]) -> bool {
    let is_renewed = |members: &Members| {
        let replaced = |id: &ReplicaId| members.of_node(id.node()) == [*id] && members.votes(*id);
        !members.is_joint() && ids.iter().all(replaced)
    };
    // Allow four steps per replica, plus time to elect a leader.
    for _ in 0..10 * ids.len() {
        cluster.run(300);
        let Some(leader) = cluster.leader() else { continue };
        if is_renewed(cluster[leader].members()) {
            cluster.run(300);
            return true;
        }
        step_replacement(cluster, leader, ids);
    }
    false
}

fn step_replacement(cluster: &mut Cluster, leader: u16, ids: &[ReplicaId]) {
    let change = ids.iter().find_map(|id| cluster[leader].replacement(*id));
    change.and_then(|change| cluster[leader].change(change));
}

/// Restarts `node` with an empty disk and the next replica id, which is returned.
fn lose_disk(cluster: &mut Cluster, node: u16) -> ReplicaId {
    let old = cluster.replicas[&node].setup.clone();
    let new = ReplicaId::new(NodeId(node), old.id.generation() + 1);
    cluster.sent.retain(|(from, envelope)| *from != node && envelope.to.node().0 != node);
    cluster.add(node, GroupConfig { id: new, ..old });
    new
}

/// Erases the disks of a minority, runs `steps` replacement steps, then erases the same disks twice
/// more. Returns whether the group keeps serving and replaces every lost replica.
fn survives_repeated_disk_loss(replicas: u16, steps: usize) -> bool {
    let mut cluster = Cluster::with_leader(replicas);
    write(&mut cluster, 1, b"a");
    let nodes: Vec<u16> = (replicas / 2 + 2..=replicas).collect();
    let lose = |cluster: &mut Cluster| -> Vec<ReplicaId> {
        nodes.iter().map(|node| lose_disk(cluster, *node)).collect()
    };
    let mut ids = lose(&mut cluster);
    for _ in 0..steps {
        step_replacement(&mut cluster, 1, &ids);
        cluster.run(100);
    }
    ids = lose(&mut cluster);
    step_replacement(&mut cluster, 1, &ids);
    cluster.run(100);
    ids = lose(&mut cluster);
    if cluster[1].propose(Bytes::from_static(b"b")).is_none()
        || !replace_replicas(&mut cluster, &ids)
    {
        return false;
    }
    for node in 1..=replicas {
        assert_eq!(cluster.data(node), [b"a", b"b"], "{replicas} replicas, {steps} steps");
        let first = replica_id(node);
        let id = ids.iter().copied().find(|id| id.node() == first.node()).unwrap_or(first);
        assert_eq!((cluster[node].id(), cluster[node].members().votes(id)), (id, true));
    }
    assert_eq!(cluster[1].members().all().len(), usize::from(replicas));
    true
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn group_survives_disk_loss_at_every_replacement_step() {
    for replicas in [3, 5, 7] {
        let all = 4 * usize::from(replicas / 2) + 1;
        for steps in 0..all {
            assert!(
                survives_repeated_disk_loss(replicas, steps),
                "{replicas} replicas, {steps} steps"
            );
        }
    }
    // With the replacement added as a fourth voter, the quorum is three but only two replicas are
    // intact.
    assert!(!broken(GroupRule::ReplacedInOneChange, || survives_repeated_disk_loss(3, 2)));
}

#[test]
fn any_leader_leaves_joint_configuration() {
    for restarts in [false, true] {
        let mut cluster = Cluster::with_leader(3);
        write(&mut cluster, 1, b"a");
        let new = lose_disk(&mut cluster, 3);
        step_replacement(&mut cluster, 1, &[new]);
        cluster.run(300);
        step_replacement(&mut cluster, 1, &[new]);
        cluster.deliver_until(|cluster| cluster[1].members().is_joint());
        let joint = cluster[1].members().clone();
        assert_eq!(joint.outgoing, (1..=3).map(replica_id).collect::<Vec<ReplicaId>>());
        assert_eq!(joint.voters, [replica_id(1), replica_id(2), new]);
        assert_eq!(joint.of_node(NodeId(3)), [replica_id(3), new]);
        // During a joint configuration, the leader rejects other changes and transfers to the
        // outgoing voter.
        assert_eq!(cluster[1].change(MemberChange::AddLearner(replica_id(9))), None);
        assert!(!cluster[1].transfer(replica_id(3)));
        // The leader's messages are dropped, and then the new replica loses its disk again.
        cluster.isolate(1);
        cluster.run_until_idle();
        let newer = lose_disk(&mut cluster, 3);
        cluster.run(2_000);
        if restarts {
            (1..=2).for_each(|node| cluster.restart(node));
        }
        cluster.heal();
        assert!(replace_replicas(&mut cluster, &[newer]), "restarts: {restarts}");
        let members = Members::of([replica_id(1), replica_id(2), newer]);
        assert_eq!(cluster[3].members(), &members);
        assert_eq!(cluster.data(3), [b"a"]);
    }
}

/// The remaining replicas restart after a replacement. They must not count the removed voter, or
/// one more lost disk would cost them their quorum.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn removed_voters_do_not_count_after_restart() {
    let serves = || {
        let mut cluster = Cluster::with_leader(3);
        write(&mut cluster, 1, b"a");
        let new = lose_disk(&mut cluster, 2);
        assert!(replace_replicas(&mut cluster, &[new]));
        (1..=2).for_each(|node| cluster.restart(node));
        let other = lose_disk(&mut cluster, 3);
        replace_replicas(&mut cluster, &[other]) && cluster.data(3) == [b"a"]
    };
    assert!(serves());
    assert!(!broken(GroupRule::NoopFollowsVoterChange, serves));
    assert!(!broken(GroupRule::MembersAreRecovered, serves));
}

/// Two of three disks are lost permanently, and the operator makes the third replica the only
/// voter.
#[test]
fn unsafe_recovery_makes_survivor_the_only_voter() {
    for is_joint in [false, true] {
        let mut cluster = Cluster::with_leader(3);
        write(&mut cluster, 1, b"a");
        let mut others = vec![replica_id(2), replica_id(3)];
        if is_joint {
            others.push(lose_disk(&mut cluster, 3));
            step_replacement(&mut cluster, 1, &others[2..]);
            cluster.run(300);
            step_replacement(&mut cluster, 1, &others[2..]);
            cluster.deliver_until(|cluster| cluster[1].members().is_joint());
            cluster.sent.clear();
        }
        let ids = [lose_disk(&mut cluster, 2), lose_disk(&mut cluster, 3)];
        let lost = [NodeId(2), NodeId(3)];
        let replica = cluster.replica(1);
        if is_joint {
            // The entry that leaves the joint configuration never reached the disk.
            replica.entries.pop();
        }
        // With only one node lost, a quorum remains and no recovery is needed.
        assert!(
            plan_unsafe_recovery(&replica.setup, replica.recovered(), &lost[..1], None)
                .unwrap()
                .is_none()
        );
        let recovery = plan_unsafe_recovery(&replica.setup, replica.recovered(), &lost, None)
            .unwrap()
            .unwrap();
        assert_eq!(
            (&recovery.others[..], recovery.entries.len()),
            (&others[..], others.len() + usize::from(is_joint))
        );
        assert_eq!(Some(recovery.last.0), replica.entries.last().map(|(index, _)| *index));
        replica.entries.extend(recovery.entries.iter().map(payload));
        replica.state = Some(Bytes::copy_from_slice(&recovery.state));
        cluster.restart(1);
        assert!(cluster.run_until(3_000, |c| c.leader() == Some(1)), "it leads alone");
        assert_eq!(cluster[1].members().voters, [replica_id(1)]);
        assert_eq!(cluster.data(1), [b"a"]);
        write(&mut cluster, 1, b"b");
        // The other nodes rejoin as after any disk loss, which restores fault tolerance.
        for _ in 0..6 {
            step_replacement(&mut cluster, 1, &ids);
            cluster.run(300);
        }
        cluster[1].change(MemberChange::Switch { old: Vec::new(), new: ids.to_vec() }).unwrap();
        assert!(replace_replicas(&mut cluster, &ids));
        assert_eq!(cluster.data(3), [b"a", b"b"]);
        cluster.isolate(1);
        assert!(cluster.run_until(5_000, |c| c.leader().is_some_and(|leader| leader != 1)));
    }
}

#[test]
fn only_replica_is_recovered_after_losing_its_successor() {
    for has_left in [false, true] {
        let mut cluster = Cluster::with_leader(1);
        write(&mut cluster, 1, b"a");
        let [old, new] = [1, 2].map(replica_id);
        cluster.add(2, GroupConfig::new(new, vec![old], 7));
        cluster[1].change(MemberChange::AddLearner(new)).unwrap();
        cluster.run(300);
        if !has_left {
            cluster.isolate(2);
        }
        cluster[1].change(MemberChange::Switch { old: vec![old], new: vec![new] }).unwrap();
        cluster.run(300);
        if has_left {
            cluster[1].transfer(new);
        }
        cluster.run(3_000);
        assert_eq!(cluster[1].members().voters, [new]);
        assert_eq!(cluster[1].members().is_joint(), !has_left);
        cluster.isolate(2);
        let replica = cluster.replica(1);
        let recovery =
            plan_unsafe_recovery(&replica.setup, replica.recovered(), &[NodeId(2)], None);
        let recovery = recovery.unwrap().unwrap();
        replica.entries.extend(recovery.entries.iter().map(payload));
        replica.state = Some(Bytes::copy_from_slice(&recovery.state));
        cluster.restart(1);
        assert!(cluster.run_until(3_000, |cluster| cluster[1].is_serving()));
        write(&mut cluster, 1, b"b");
        assert_eq!(cluster.data(1), [b"a", b"b"]);
    }
}

#[test]
fn a_majority_that_is_lost_is_not_replaced() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    let ids = [lose_disk(&mut cluster, 2), lose_disk(&mut cluster, 3)];
    let (known, members) = (cluster[1].commit_index(), cluster[1].members().clone());
    assert!(!replace_replicas(&mut cluster, &ids));
    assert_eq!((cluster[1].commit_index(), cluster[1].members()), (known, &members));
    assert_eq!((cluster[2].last_index(), cluster[3].last_index()), (0, 0));
}

#[test]
fn replacement_proposes_only_needed_changes() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    cluster.isolate(3);
    let of = |node, generation| ReplicaId::new(NodeId(node), generation);
    // No change is due for a current member or for a node without a replica, nor later for an
    // outdated id.
    assert_eq!(cluster[1].replacement(replica_id(3)), None);
    assert_eq!(cluster[1].replacement(of(4, 1)), None);
    assert_eq!(cluster[1].replacement(of(3, 2)), Some(MemberChange::AddLearner(of(3, 2))));
    assert!(cluster[1].change(MemberChange::AddLearner(of(3, 2))).is_some());
    cluster.run(300);
    assert_eq!(cluster[1].replacement(of(3, 1)), None);
    // The learner is not running, so it never catches up and cannot become a voter or the leader.
    assert_eq!(cluster[1].replacement(of(3, 2)), None);
    assert!(!cluster[1].transfer(of(3, 2)) && !cluster[1].is_transferring());
    // The node's next id replaces the abandoned learner.
    assert_eq!(cluster[1].replacement(of(3, 5)), Some(MemberChange::AddLearner(of(3, 5))));
    assert!(cluster[1].change(MemberChange::AddLearner(of(3, 5))).is_some());
    cluster.run(300);
    assert_eq!(cluster[1].replacement(of(3, 5)), Some(MemberChange::Remove(of(3, 2))));
    // A leader does not propose its own removal.
    assert_eq!(cluster[1].change(MemberChange::Remove(replica_id(1))), None);
}

/// A machine crash loses the tail of a log, including acknowledged entries.
#[test]
fn replica_with_lost_log_tail_rejoins_under_new_id() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    cluster.isolate(3);
    write(&mut cluster, 1, b"b");
    let lost = cluster.replica(2).entries.pop().unwrap();
    cluster.restart(2);
    assert_eq!(cluster[2].last_index() + 1, lost.0, "b was acknowledged by a replica that lost it");

    let renamed = ReplicaId::new(NodeId(2), 5);
    let setup = GroupConfig { id: renamed, ..cluster.replica(2).setup.clone() };
    cluster[2].rename(&setup).unwrap();
    cluster.replica(2).setup = setup;
    assert_eq!(cluster[2].id(), renamed);
    // Replicas 2 and 3 must not elect a leader, because only replica 1 has the acknowledged entry.
    cluster.heal();
    cluster.isolate(1);
    let term = cluster[3].term();
    cluster.run(5_000);
    assert_eq!((cluster.leader(), cluster[2].term(), cluster[3].term()), (None, term, term));

    cluster.heal();
    cluster.run(3_000);
    let leader = cluster.leader().unwrap();
    assert_ne!(leader, 2);
    assert!(replace_replicas(&mut cluster, &[renamed]));
    assert_eq!(cluster.data(2), [b"a", b"b"]);
    let members = Members::of([replica_id(1), renamed, replica_id(3)]);
    assert_eq!((cluster[leader].members(), cluster[2].members()), (&members, &members));
    // The renamed replica now counts towards the quorum.
    cluster.isolate(leader);
    cluster.run(5_000);
    let next = [1, 3].into_iter().find(|node| *node != leader).unwrap();
    assert!([2, next].iter().any(|node| cluster[*node].is_serving()));
}

/// A restarted replica applies the membership changes in its log before it learns its new id.
#[test]
fn renamed_replica_keeps_the_membership_changes_that_it_has_applied() {
    let mut cluster = Cluster::with_leader(3);
    for generation in [5, 6, 7] {
        cluster.restart(2);
        cluster.drive_all(2);
        let renamed = ReplicaId::new(NodeId(2), generation);
        let setup = GroupConfig { id: renamed, ..cluster.replica(2).setup.clone() };
        cluster[2].rename(&setup).unwrap();
        cluster.replica(2).setup = setup;
        assert!(replace_replicas(&mut cluster, &[renamed]));
        cluster.run(300);
        assert_eq!(cluster[2].members(), &Members::of([replica_id(1), renamed, replica_id(3)]));
    }
}

/// A majority lost their log tails simultaneously, and continued without an entry that this replica
/// has committed.
#[test]
fn append_conflicting_with_committed_entry_is_rejected() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    write(&mut cluster, 1, b"b");
    cluster.run(300);
    let (term, end) = (cluster[2].term(), cluster[2].commit_index());
    let mut append = message(MessageType::MsgAppend, 1, 2, term + 1);
    (append.index, append.log_term) = (end - 1, term);
    let entry = Entry { index: end, term: term + 1, ..Entry::default() };
    append.mut_entries().push(entry);
    let reason = step(&mut cluster, 2, &append).unwrap_err();
    assert!(reason.contains(&format!("lost entry {end}")), "{reason}");
    let mut probe = message(MessageType::MsgAppend, 1, 2, term + 1);
    (probe.index, probe.log_term) = (end, term + 1);
    assert!(step(&mut cluster, 2, &probe).unwrap_err().contains("lost entry"));
    // An append that matches the committed log is accepted.
    probe.log_term = term;
    assert_eq!(step(&mut cluster, 2, &probe), Ok(()));
}

/// Sends replica `to` a heartbeat of a new term from `leader`, and then an append that conflicts
/// with its last committed entry. Returns whether the replica asks to be rebuilt.
fn diverges_from(cluster: &mut Cluster, to: u16, leader: ReplicaId) -> bool {
    let (term, end) = (cluster[to].term() + 1, cluster[to].commit_index());
    let mut heartbeat = message(MessageType::MsgHeartbeat, 0, to, term);
    heartbeat.from = leader.0;
    assert_eq!(step(cluster, to, &heartbeat), Ok(()));
    let mut probe = message(MessageType::MsgAppend, 0, to, term);
    (probe.from, probe.index, probe.log_term) = (leader.0, end, term);
    assert!(step(cluster, to, &probe).unwrap_err().contains("lost entry"));
    cluster[to].has_diverged()
}

#[test]
fn replica_diverges_from_a_leader_that_it_knows_as_a_learner_or_not_at_all() {
    for is_learner in [false, true] {
        let mut cluster = Cluster::with_leader(3);
        write(&mut cluster, 1, b"a");
        let leader = lose_disk(&mut cluster, 3);
        if is_learner {
            step_replacement(&mut cluster, 1, &[leader]);
        }
        cluster.run(300);
        assert_eq!(cluster[2].members().learners.contains(&leader), is_learner);
        assert!(diverges_from(&mut cluster, 2, leader));
    }
}

#[test]
fn sole_voter_keeps_its_data_when_it_meets_a_second_group() {
    let mut cluster = Cluster::with_leader(1);
    write(&mut cluster, 1, b"a");
    cluster[1].change(MemberChange::AddLearner(replica_id(2))).unwrap();
    cluster.run(300);
    let (term, end) = (cluster[1].term(), cluster[1].commit_index());
    let mut probe = message(MessageType::MsgAppend, 2, 1, term + 1);
    (probe.index, probe.log_term) = (end, term + 1);
    for sent in [message(MessageType::MsgHeartbeat, 2, 1, term + 1), probe] {
        assert!(step(&mut cluster, 1, &sent).unwrap_err().contains("second group"));
    }
    assert!(!cluster[1].has_diverged());
    assert_eq!((cluster[1].term(), cluster.leader()), (term, Some(1)));
}

/// An isolated leader rejoins with an uncommitted tail. The appends that overwrite the tail and
/// commit its replacement may arrive before the next drive.
#[test]
fn overwritten_uncommitted_tail_is_not_a_conflict() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    cluster.run(300);
    cluster.isolate(1);
    write(&mut cluster, 1, b"never committed");
    write(&mut cluster, 1, b"nor this");
    let (term, end) = (cluster[1].term(), cluster[1].commit_index());
    assert!(cluster[1].last_index() == end + 2);

    let of_next_term = |index, term| Entry { index, term, ..Entry::default() };
    let mut first = message(MessageType::MsgAppend, 2, 1, term + 1);
    (first.index, first.log_term, first.commit) = (end, term, end + 2);
    first.mut_entries().extend([end + 1, end + 2].map(|index| of_next_term(index, term + 1)));
    let mut second = message(MessageType::MsgAppend, 2, 1, term + 1);
    (second.index, second.log_term, second.commit) = (end + 2, term + 1, end + 2);
    second.mut_entries().push(of_next_term(end + 3, term + 1));
    assert_eq!(step(&mut cluster, 1, &first), Ok(()));
    assert_eq!(step(&mut cluster, 1, &second), Ok(()), "the group was not driven in between");
    // A real conflict with a committed entry is detected both before and after the drive.
    let mut lost = message(MessageType::MsgAppend, 2, 1, term + 2);
    (lost.index, lost.log_term) = (end + 1, term + 1);
    lost.mut_entries().push(of_next_term(end + 2, term + 2));
    assert!(step(&mut cluster, 1, &lost).unwrap_err().contains(&format!("entry {}", end + 2)));
    cluster.drive_all(1);
    assert_eq!((cluster[1].commit_index(), cluster[1].last_index()), (end + 2, end + 3));
    assert!(step(&mut cluster, 1, &lost).unwrap_err().contains(&format!("entry {}", end + 2)));
}

#[test]
fn removed_leader_steps_down() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    // The removal reaches all replicas, but none learns that it is committed.
    cluster.cut.extend([(2, 1), (3, 1)]);
    assert!(cluster[1].change(MemberChange::Remove(replica_id(2))).is_some());
    cluster.run_until_idle();
    cluster.isolate(1);
    // Tick replica 3 only until it can vote, so that replica 2 wins the election and commits its
    // own removal.
    let term = cluster[2].term();
    for tick in 1..=40 {
        cluster.mono += 50;
        let mono = cluster.mono;
        cluster[2].tick(at(mono));
        if tick <= 10 {
            cluster[3].tick(at(mono));
        }
        cluster.run_until_idle();
    }
    assert!(cluster[2].term() > term && !cluster[2].members().votes(replica_id(2)));
    assert_eq!(cluster[2].role(), Role::Follower);
    cluster.heal();
    cluster.run(3_000);
    assert_eq!(cluster[1].members(), &Members::of([replica_id(1), replica_id(3)]));
    assert!(cluster.leader().is_some_and(|leader| leader != 2));
}

/// Returns the on-disk form of an entry in `term` whose predecessor has the term `before`.
fn on_disk(index: u64, term: u64, before: u64) -> (u64, Bytes) {
    let entry = Entry { term, ..Entry::default() };
    (index, Bytes::from([&log::head(&entry, before)[..], b"data"].concat()))
}

fn recover(snapshot: Option<(u64, u64)>, entries: &[(u64, Bytes)]) -> (Vec<(u64, u64)>, u64) {
    let members = Members::of([replica_id(1)]);
    let meta = snapshot.map(|(index, term)| SnapshotMeta { index, term, members });
    let (log, _) = Log::recover(Members::default(), meta.as_ref(), entries).unwrap();
    (log.since(0).map(|entry| (entry.index, entry.term)).collect(), log.last())
}

#[test]
fn recovery_follows_the_entry_chain() {
    let log = [on_disk(1, 1, 0), on_disk(2, 1, 1), on_disk(3, 2, 1)];
    assert_eq!(recover(None, &log), (vec![(1, 1), (2, 1), (3, 2)], 3));
    // A later write to an index replaces the entries from that index onwards.
    let replaced = [&log[..], &[on_disk(2, 3, 1)]].concat();
    assert_eq!(recover(None, &replaced), (vec![(1, 1), (2, 3)], 2));
    // Entries that chain up to a snapshot are kept for followers, and entries after it form the
    // log.
    assert_eq!(recover(Some((2, 1)), &log), (vec![(1, 1), (2, 1), (3, 2)], 3));
    assert_eq!(recover(Some((2, 1)), &log[2..]), (vec![(3, 2)], 3));
    assert_eq!(recover(Some((7, 5)), &log), (vec![], 7));
    assert_eq!(recover(Some((7, 5)), &[&log[..], &[on_disk(8, 5, 5)]].concat()), (vec![(8, 5)], 8));
}

#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn recovery_drops_stale_entries_after_snapshot() {
    let remains = || recover(Some((2, 5)), &[on_disk(1, 1, 0), on_disk(2, 6, 1), on_disk(3, 6, 6)]);
    assert_eq!(remains(), (vec![], 2));
    assert_ne!(broken(GroupRule::EntriesAreChained, remains), (vec![], 2));
}

#[test]
fn a_damaged_log_is_refused() {
    let recover = |state: Option<&'static [u8]>, entry: &'static [u8]| {
        let setup = GroupConfig::new(replica_id(1), vec![replica_id(1)], 1);
        let entries = vec![(1, Bytes::from_static(entry))];
        let recovered =
            Recovered { state: state.map(Bytes::from_static), entries, ..Recovered::default() };
        Group::new(&setup, recovered, 0).err().unwrap()
    };
    assert_eq!(recover(None, b"short").0, "log entry 1 is too short: 5 bytes");
    assert_eq!(recover(None, &[9; 20]).0, "log entry 1 has unknown kind 9");
    assert_eq!(recover(None, &[0; 20]).0, "log entry 1 has term 0 after term 0");
    let entry: &[u8] = &[0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(recover(Some(b"odd"), entry).0, "invalid hard state of 3 bytes");
}

#[test]
fn recovery_raises_term_to_last_entry() {
    let setup = GroupConfig::new(replica_id(1), (1..=3).map(replica_id).collect(), 1);
    let state = Bytes::from([3u64.to_le_bytes(), replica_id(2).0.to_le_bytes(), [0; 8]].concat());
    let entries = vec![on_disk(1, 4, 0)];
    let recovered = Recovered { state: Some(state), entries, ..Recovered::default() };
    let group = Group::new(&setup, recovered, 0).unwrap();
    assert_eq!((group.term(), group.raw.raft.vote), (4, 0));
}

#[test]
fn snapshot_meta_round_trips() {
    let mut members = Members::of((1..=3).map(replica_id));
    members.learners.push(ReplicaId::new(NodeId(7), 3));
    let plain = SnapshotMeta { index: 9, term: 4, members };
    let mut joint = plain.clone();
    joint.members.outgoing = (2..=4).map(replica_id).collect();
    let plain_bytes = plain.to_bytes().len();
    for meta in [plain, joint] {
        let bytes = meta.to_bytes();
        assert_eq!(SnapshotMeta::from_bytes(&bytes), Some(meta));
        let ends = (0..bytes.len()).filter(|end| *end != plain_bytes);
        for end in ends {
            assert_eq!(SnapshotMeta::from_bytes(&bytes[..end]), None);
        }
    }
    assert_eq!(ReplicaId::new(NodeId(7), 3).to_string(), "7.3");
    assert_eq!((replica_id(7).node(), replica_id(7).to_string()), (NodeId(7), "7".into()));
}

#[test]
fn messages_that_would_panic_raft_are_rejected() {
    let mut cluster = Cluster::with_leader(3);
    let mut refused = |kind, change: fn(&mut Message)| {
        let mut sent = message(kind, 1, 2, 1);
        change(&mut sent);
        step(&mut cluster, 2, &sent).unwrap_err()
    };
    assert!(refused(MessageType::MsgAppend, |m| m.to = 9).contains("is for replica"));
    assert!(refused(MessageType::MsgAppend, |m| m.from = m.to).contains("invalid sender"));
    assert!(refused(MessageType::MsgAppend, |m| m.term = 0).contains("no term"));
    assert!(refused(MessageType::MsgAppend, |m| m.index = u64::MAX).contains("out of range"));
    assert!(refused(MessageType::MsgAppend, |m| m.request_snapshot = 1).contains("requests"));
    assert!(refused(MessageType::MsgHeartbeat, |m| m.commit = 99).contains("were lost here"));
    assert!(
        refused(MessageType::MsgAppend, |m| m.mut_entries().push(Entry::default()))
            .contains("cannot follow")
    );
    for kind in [MessageType::MsgPropose, MessageType::MsgReadIndex, MessageType::MsgHup] {
        assert!(refused(kind, |_| {}).contains("is a local message type"));
    }
    assert!(refused(MessageType::MsgSnapshot, |_| {}).contains("of index 0"));
    assert!(
        refused(MessageType::MsgSnapshot, |m| {
            m.mut_snapshot().mut_metadata().index = 5;
            m.mut_snapshot().mut_metadata().term = 1;
        })
        .contains("invalid configuration []")
    );
    let mono = cluster.mono;
    assert!(
        cluster[2]
            .step(&Bytes::from_static(b"\xff\xff garbage"), at(mono))
            .unwrap_err()
            .contains("invalid Raft message")
    );
}

/// Flips a few random bits in the messages of an active group.
#[test]
fn corrupt_messages_do_not_panic() {
    let mut rng = SeededRng::new(1);
    let mut refused = 0;
    for _ in 0..300 {
        let mut cluster = Cluster::with_leader(3);
        cluster.is_damaged = true;
        write(&mut cluster, 1, b"a");
        cluster[1].propose(Bytes::from_static(b"b")).unwrap();
        for round in 0..20 {
            (1..=3).for_each(|node| cluster.drive(node));
            let Some((_, envelope)) = cluster.sent.pop_front() else {
                cluster.run(50);
                continue;
            };
            // Skip responses to a sender whose id was corrupted.
            let Some(to) = cluster.replicas.get_mut(&envelope.to.node().0) else { continue };
            let mut bytes = envelope.bytes.to_vec();
            for _ in 0..rng.below(3) + 1 {
                let at = rng.below(bytes.len());
                bytes[at] ^= 1 << rng.below(8);
            }
            let mono = cluster.mono + round;
            refused += usize::from(to.group.step(&bytes.into(), at(mono)).is_err());
            if rng.one_in(4) {
                let _ = to.group.step(&envelope.bytes, at(mono));
            }
        }
    }
    assert!(refused > 500, "{refused}");
}

#[test]
fn dead_leader_is_replaced_immediately() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(200);
    cluster.isolate(1);
    // A voter without its own proof of the leader's death keeps its follower lease.
    assert!(cluster[2].leader_is_dead(NodeId(1)));
    cluster[2].campaign();
    cluster.run_until_idle();
    assert_eq!(cluster[2].role(), Role::Candidate);
    assert!(cluster[3].leader_is_dead(NodeId(1)));
    cluster[2].campaign();
    cluster.run_until_idle();
    assert!(cluster[2].is_serving());
    assert_eq!(cluster[3].leader(), Some(replica_id(2)));
}

/// The leader runs one long command, and sends only busy notifications for at least five election
/// timeouts.
#[test]
fn followers_wait_for_busy_leader() {
    for reports_busy in [true, false] {
        let mut cluster = Cluster::with_leader(3);
        cluster.run(200);
        cluster.isolate(1);
        let succeeded = (0..50).any(|_| {
            if reports_busy {
                [2, 3].into_iter().for_each(|other| cluster[other].node_is_busy(NodeId(1)));
            }
            cluster.run(100);
            cluster[2].is_serving() || cluster[3].is_serving()
        });
        assert_eq!(succeeded, !reports_busy);
    }
}

#[test]
fn a_busy_node_that_stepped_down_does_not_block_the_election() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(200);
    let term = cluster[1].term();
    cluster[1].raw.raft.become_follower(term, 0);
    cluster[1].after_raft_call();
    let is_led = (0..50).any(|_| {
        [2, 3].into_iter().for_each(|other| cluster[other].node_is_busy(NodeId(1)));
        cluster.run(100);
        [1, 2, 3].into_iter().any(|id| cluster[id].is_serving())
    });
    assert!(is_led);
}

/// The followers are busy applying committed entries.
#[test]
fn a_leader_waits_for_busy_followers() {
    for reports_busy in [true, false] {
        let mut cluster = Cluster::with_leader(3);
        cluster.run(200);
        [2, 3].into_iter().for_each(|follower| cluster.isolate(follower));
        for _ in 0..50 {
            if reports_busy {
                [2, 3].into_iter().for_each(|other| cluster[1].node_is_busy(NodeId(other)));
            }
            cluster.run(100);
        }
        assert_eq!(cluster[1].role() == Role::Leader, reports_busy);
    }
}

#[test]
fn node_death_affects_only_its_followers() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(200);
    assert!(!cluster[1].leader_is_dead(NodeId(1)), "a leader ignores the report");
    assert!(!cluster[3].leader_is_dead(NodeId(2)), "a follower died");
    cluster.isolate(3);
    cluster[3].campaign();
    cluster.run_until_idle();
    assert_eq!(cluster[3].role(), Role::Follower, "the follower lease still holds");
    assert!(cluster[3].leader_is_dead(NodeId(1)));
    assert!(!cluster[3].leader_is_dead(NodeId(1)), "once");
}

#[test]
fn leader_with_stalled_disk_steps_down_and_does_not_campaign() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    cluster.replica(1).disk_stalled = true;
    write(&mut cluster, 1, b"b");
    // A short delay does not trigger a transfer.
    cluster.run(400);
    assert_eq!(cluster.leader(), Some(1));
    assert!(cluster.run_until(1_000, |c| c.leader().is_some_and(|leader| leader != 1)));
    assert!(!cluster[1].is_serving() && !cluster[1].holds_lease(at(cluster.mono)));
    let leader = cluster.leader().unwrap();
    write(&mut cluster, leader, b"c");
    cluster.run(200);
    assert_eq!(cluster.data(leader), [b"a", b"b", b"c"]);

    // With the new leader isolated, the remaining follower needs replica 1's disk for a quorum.
    cluster.isolate(leader);
    let other = 5 - leader;
    assert!(!cluster.run_until(5_000, |c| c[1].is_serving() || c[other].is_serving()));
    cluster.replica(1).disk_stalled = false;
    cluster.replica(1).sync();
    assert!(cluster.run_until(5_000, |c| c[1].is_serving() || c[other].is_serving()));
}

#[test]
fn leader_stays_when_follower_disks_also_stall() {
    // With two of three disks stalled, no leader could reach a quorum.
    let mut cluster = Cluster::with_leader(3);
    cluster.replica(1).disk_stalled = true;
    cluster.replica(3).disk_stalled = true;
    write(&mut cluster, 1, b"a");
    assert!(!cluster.run_until(5_000, |c| !c[1].is_serving()));
    cluster.replica(1).sync();
    cluster.run_until_idle();
    assert_eq!(cluster.data(1), [b"a"]);

    // A process pause does not count as a disk stall.
    cluster.replica(3).disk_stalled = false;
    cluster.replica(3).sync();
    write(&mut cluster, 1, b"b");
    cluster.mono += 60_000;
    let mono = cluster.mono;
    cluster[1].tick(at(mono));
    assert_eq!(cluster[1].role(), Role::Leader);
}

#[test]
fn leader_resigns_once_if_its_quorum_answers_but_acknowledges_nothing() {
    // Replica 3 answers heartbeats, but its snapshot never arrives.
    let mut cluster = behind();
    cluster.isolate(2);
    assert!(!cluster.run_until(25_000, |c| !c[1].is_serving()), "an idle leader stays");
    write(&mut cluster, 1, b"c");
    assert!(!cluster.run_until(19_000, |c| !c[1].is_serving()));
    assert!(cluster.run_until(3_000, |c| c[1].role() != Role::Leader));

    assert!(cluster.run_until(5_000, |c| c[1].role() == Role::Leader));
    assert!(!cluster.run_until(25_000, |c| c[1].role() != Role::Leader || c[1].is_serving()));
    cluster.heal();
    assert!(cluster.run_until(5_000, |c| c.data(2) == [b"a", b"b", b"c"]));
}

#[test]
fn leader_waits_longer_for_the_commit_of_a_large_entry() {
    let mut cluster = behind();
    cluster.isolate(2);
    write(&mut cluster, 1, &[7; 2_560_000]);
    assert!(!cluster.run_until(29_000, |c| c[1].role() != Role::Leader));
    assert!(cluster.run_until(3_000, |c| c[1].role() != Role::Leader));
}

#[test]
fn leader_waits_for_a_commit_while_a_needed_follower_is_busy() {
    let mut cluster = behind();
    cluster.isolate(2);
    write(&mut cluster, 1, b"c");
    for _ in 0..30 {
        cluster[1].node_is_busy(NodeId(3));
        assert!(!cluster.run_until(1_000, |c| c[1].role() != Role::Leader));
    }
    assert!(cluster.run_until(22_000, |c| c[1].role() != Role::Leader), "no longer busy");
}

#[test]
fn follower_limits_unsynced_bytes() {
    const PIECE: &[u8] = &[7; 10_000];
    let mut cluster = Cluster::new(3);
    for node in 1..=3 {
        let mut setup = cluster.replica(node).setup.clone();
        (setup.unsynced_bytes_max, setup.window_bytes) = (100_000, 50_000);
        cluster.add(node, setup);
    }
    cluster[1].campaign();
    cluster.run_until_idle();
    cluster.replica(3).disk_stalled = true;
    for _ in 0..100 {
        write(&mut cluster, 1, PIECE);
        cluster.run(50);
    }
    let bytes = |c: &Cluster| {
        let entries = c.replicas[&3].unsynced.iter().flat_map(|persist| &persist.entries);
        entries.map(|entry| entry.data.len()).sum::<usize>()
    };
    assert!(bytes(&cluster) > 0);
    assert!(bytes(&cluster) <= 110_000, "{} bytes wait for the disk", bytes(&cluster));
    assert_eq!(cluster.data(1).len(), 100);

    cluster.replica(3).disk_stalled = false;
    cluster.replica(3).sync();
    cluster.run_until_idle();
    assert!(cluster.run_until(10_000, |c| c.data(3).len() == 100), "{}", cluster.data(3).len());
}

#[test]
fn retained_log_is_limited_to_snapshot_size() {
    let mut cluster = Cluster::with_leader(3);
    for _ in 0..100 {
        write(&mut cluster, 1, &[7; 64]);
    }
    cluster.run(200);
    // Entries that a follower lacks stay in memory, up to the retention limit.
    cluster.isolate(3);
    for _ in 0..100 {
        write(&mut cluster, 1, &[7; 64]);
    }
    cluster.run(200);
    for node in 1..=2 {
        let index = cluster[node].applied_index();
        cluster[node].compact(index, 200);
    }
    assert!((100 * 64..=110 * (64 + 48)).contains(&cluster[1].log_bytes()));
    assert!(cluster[2].log_bytes() <= 200);
    cluster.heal();
    cluster.run(1_000);
    assert!(cluster.wants_snapshot.is_empty() && cluster.snapshots.is_empty());
    assert_eq!(cluster.data(3), cluster.data(1));
    let index = cluster[1].applied_index();
    cluster[1].compact(index, 200);
    assert!(cluster[1].log_bytes() <= 200);
}
