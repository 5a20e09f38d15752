//! A deterministic, seeded simulation of a raft group.
//!
//! The simulation injects message loss and delay, loss of unsynced writes or whole disks, process
//! crashes and pauses, leadership transfers and membership changes. Clocks drift, jump, and stop
//! during a virtual machine pause.
//!
//! The simulation checks these invariants throughout:
//!
//! - Each term has at most one leader.
//! - The entry committed at an index, and the state after applying it, are identical on all
//!   replicas and never change.
//! - A replica that holds a leader's read lease by its own clock has applied every acknowledged
//!   write. A read served after a ReadIndex request sees every write acknowledged before the read.
//! - At most one replica holds a lease, and no entry of a later term commits while it does.
//!
//! After the faults stop, the group must serve again and all voters must catch up.

use super::rules::{GroupRule, broken};
use super::tests::{payload, read_back};
use super::*;
use quorate_base::ids::{NodeId, Now};
use quorate_testkit::clock::{Clock, MS, Micros};
use quorate_testkit::disk::RecordDisk;
use quorate_testkit::network::Network;
use quorate_testkit::rng::{SeededRng, seeds};
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// A replica's state machine: the applied index and a hash of all applied entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct State {
    index: u64,
    hash: u64,
}

impl State {
    fn apply(&mut self, entry: &Committed) {
        assert_eq!(entry.index, self.index + 1, "entries are applied in order");
        self.index = entry.index;
        let bytes = entry.data.iter().copied().chain(entry.term.to_le_bytes());
        self.hash = bytes.fold(self.hash, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3).rotate_left(5)
        });
    }
}

/// Applies the entries up to the checkpoint in small chunks, and leaves only the later entries.
fn replay(setup: &GroupConfig, recovered: &mut Recovered, state: &mut State) {
    let mut log = BTreeMap::new();
    for (index, payload) in std::mem::take(&mut recovered.entries) {
        log.split_off(&index);
        log.insert(index, payload);
    }
    let after = |index: u64| log.range(index + 1..).map(|(index, entry)| (*index, entry.clone()));
    while recovered.applied() < recovered.checkpoint() {
        let count = (recovered.checkpoint() - recovered.applied()).min(20) as usize;
        let chunk = after(recovered.applied()).take(count).collect();
        recovered.replay(setup, chunk).unwrap().iter().for_each(|entry| state.apply(entry));
    }
    recovered.entries = after(recovered.applied()).collect();
}

/// A record on a simulated disk.
#[derive(Clone)]
enum Record {
    Snapshot(SnapshotMeta, State),
    State(Bytes),
    Entry(u64, Bytes),
}

type Disk = RecordDisk<Record>;

fn write(disk: &mut Disk, persist: &Persist, states: &BTreeMap<u64, State>) {
    if let Some(incoming) = &persist.snapshot {
        let state = states[&read_token(&incoming.token)];
        disk.records.push(Record::Snapshot(incoming.meta.clone(), state));
    }
    let entries = persist.entries.iter().map(payload);
    disk.records.extend(entries.map(|(index, payload)| Record::Entry(index, payload)));
    let state = persist.state.map(|state| Record::State(Bytes::copy_from_slice(&state)));
    disk.records.extend(state);
}

fn recover(disk: &Disk) -> (Recovered, State) {
    let mut recovered = Recovered::default();
    let mut state = State::default();
    for record in &disk.records {
        match record {
            Record::Snapshot(meta, at) if at.index >= state.index => {
                recovered.snapshot = Some(meta.clone());
                state = *at;
            }
            Record::Snapshot(..) => {}
            Record::State(bytes) => recovered.state = Some(bytes.clone()),
            Record::Entry(index, payload) => recovered.entries.push((*index, payload.clone())),
        }
    }
    (recovered, state)
}

/// Adds a synced local snapshot, and deletes the records that it covers in 70% of calls.
fn compact(disk: &mut Disk, meta: &SnapshotMeta, state: State, rng: &mut SeededRng) {
    let unsynced = disk.records.split_off(disk.synced);
    if rng.per_mille(700) {
        disk.records.retain(|record| match record {
            Record::Entry(index, _) => *index > meta.index,
            Record::Snapshot(..) => false,
            Record::State(_) => true,
        });
    }
    disk.records.push(Record::Snapshot(meta.clone(), state));
    disk.synced = disk.records.len();
    disk.records.extend(unsynced);
}

fn read_token(token: &[u8]) -> u64 {
    u64::from_le_bytes(token.try_into().unwrap())
}

/// A simulated process and its replica.
struct Node {
    id: ReplicaId,
    setup: GroupConfig,
    group: Option<Group>,
    /// The number of times that the process has started. Events for earlier incarnations are
    /// ignored.
    incarnation: u64,
    disk: Disk,
    state: State,
    /// Committed entries that are not yet applied.
    to_apply: VecDeque<Committed>,
    /// Written batches that are not yet synced: the batch number, the end position on disk and any
    /// snapshot state.
    to_sync: VecDeque<(u64, usize, Option<State>)>,
    proposed: BTreeSet<Position>,
    /// Waiting reads: the ticket, and the highest acknowledged index when the read arrived.
    reads: Vec<(ReadIndexTicket, u64)>,
    clock: Clock,
    paused_until: Micros,
    /// Whether the replica has been added to the group. If not, it is a spare.
    is_member: bool,
}

#[derive(Clone)]
enum Event {
    Tick {
        node: u16,
        incarnation: u64,
    },
    Arrive {
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    },
    SnapshotArrive {
        from: ReplicaId,
        to: ReplicaId,
        bytes: Vec<u8>,
    },
    Report {
        node: u16,
        incarnation: u64,
        to: ReplicaId,
        arrived: bool,
    },
    Synced {
        node: u16,
        incarnation: u64,
    },
    Fetched {
        node: u16,
        incarnation: u64,
        fetch: Fetch,
        entries: Vec<(u64, Bytes)>,
    },
    Apply {
        node: u16,
        incarnation: u64,
    },
    Client,
    Fault,
    /// Makes the leader propose the next step towards replacing lost replicas.
    Replace,
    LoseDisk {
        node: u16,
    },
    Restart {
        node: u16,
    },
    Heal {
        cuts: Vec<(u16, u16)>,
    },
}

/// The cluster size and the kinds of fault for one seed.
struct Plan {
    voters: u16,
    spares: u16,
    faults: bool,
    members: bool,
    /// Whether disks are lost, sometimes again before their replica has been replaced.
    disks: bool,
}

struct World {
    rng: SeededRng,
    now: Micros,
    network: Network<(u16, u16), Event>,
    nodes: BTreeMap<u16, Node>,
    cuts: BTreeSet<(u16, u16)>,
    plan: Plan,
    /// The term and resulting state of each committed entry, in index order.
    committed: Vec<(u64, State)>,
    leaders: BTreeMap<u64, ReplicaId>,
    /// The highest index acknowledged to a client.
    acknowledged: u64,
    acknowledged_writes: u64,
    /// The states of snapshots by token.
    snapshots: BTreeMap<u64, State>,
    /// The terms in which a leadership transfer started.
    handed_over: BTreeSet<u64>,
    /// The latest committed configuration and its index.
    members: (u64, Members),
    lease_reads: u64,
    ticket_reads: u64,
    installs: u64,
    /// The number of entries read from disk for followers.
    fetched: u64,
    changes: u64,
    /// The number of disks lost.
    losses: u64,
}

impl World {
    fn new(seed: u64, plan: Plan) -> World {
        let mut world = World {
            rng: SeededRng::new(seed),
            now: 0,
            network: Network::default(),
            nodes: BTreeMap::new(),
            cuts: BTreeSet::new(),
            committed: Vec::new(),
            leaders: BTreeMap::new(),
            acknowledged: 0,
            acknowledged_writes: 0,
            snapshots: BTreeMap::new(),
            handed_over: BTreeSet::new(),
            members: (0, Members::of((1..=plan.voters).map(|n| ReplicaId::new(NodeId(n), 0)))),
            lease_reads: 0,
            ticket_reads: 0,
            installs: 0,
            fetched: 0,
            changes: 0,
            losses: 0,
            plan,
        };
        for number in 1..=world.plan.voters + world.plan.spares {
            let id = ReplicaId::new(NodeId(number), 0);
            let mut setup = GroupConfig::new(id, world.members.1.voters.clone(), seed);
            setup.tick_ms = 10;
            setup.retain_bytes = world.rng.range(0..4096);
            setup.append_bytes_max = world.rng.range(1..4096);
            setup.appends_max = world.rng.range(1..16) as usize;
            let mut clock = Clock::starting_at(world.rng.range(0..1_000_000_000));
            clock.mono_drift = world.rng.below(41) as i64 - 20;
            clock.ahead_ms = world.rng.below(1_000_000) as i64;
            let node = Node {
                id,
                setup,
                group: None,
                incarnation: 0,
                disk: Disk::default(),
                state: State::default(),
                to_apply: VecDeque::new(),
                to_sync: VecDeque::new(),
                proposed: BTreeSet::new(),
                reads: Vec::new(),
                clock,
                paused_until: 0,
                is_member: number <= world.plan.voters,
            };
            world.nodes.insert(number, node);
        }
        for number in 1..=world.plan.voters {
            world.start(number);
        }
        if world.rng.per_mille(700) {
            world.node(1).group.as_mut().unwrap().campaign();
            world.drive(1);
        }
        world
    }

    fn node(&mut self, node: u16) -> &mut Node {
        self.nodes.get_mut(&node).unwrap()
    }

    fn at(&mut self, delay: Micros, event: Event) {
        self.network.schedule(self.now + delay, event);
    }

    fn start(&mut self, number: u16) {
        let now = self.now;
        let node = self.nodes.get_mut(&number).unwrap();
        if node.group.is_some() || !node.is_member {
            return;
        }
        let (mut recovered, mut state) = recover(&node.disk);
        // An unverified replica does not replay, so cover both kinds of start.
        if node.incarnation.is_multiple_of(2) {
            replay(&node.setup, &mut recovered, &mut state);
            if let Some(at) = state.index.checked_sub(1) {
                let (_, expected) = self.committed[at as usize];
                assert_eq!(state, expected, "{}: replay diverges at {}", node.id, state.index);
            }
        }
        node.incarnation += 1;
        node.state = state;
        node.group = Some(Group::new(&node.setup, recovered, node.clock.at(now).mono).unwrap());
        node.paused_until = 0;
        let incarnation = node.incarnation;
        let delay = self.rng.range(0..10 * MS);
        self.at(delay, Event::Tick { node: number, incarnation });
    }

    fn crash(&mut self, number: u16) {
        let node = self.nodes.get_mut(&number).unwrap();
        if node.group.take().is_none() {
            return;
        }
        node.disk.crash(self.rng.below(node.disk.unsynced() + 1));
        node.to_apply.clear();
        node.to_sync.clear();
        node.proposed.clear();
        node.reads.clear();
        for other in self.nodes.keys().copied().collect::<Vec<u16>>() {
            self.break_link(number, other);
            self.break_link(other, number);
        }
    }

    /// Drops all messages in flight from `from` to `to`.
    fn break_link(&mut self, from: u16, to: u16) {
        self.network.lose(|event| match event {
            Event::Arrive { from: a, to: b, .. } => (a.node().0, b.node().0) == (from, to),
            _ => false,
        });
        let node = self.nodes.get_mut(&from).unwrap();
        let to = self.members.1.voters.iter().find(|id| id.node().0 == to);
        if let (Some(group), Some(to)) = (node.group.as_mut(), to)
            && self.rng.per_mille(500)
        {
            group.unreachable(*to);
        }
    }

    /// Runs `call` on a node's group if the node is up, then processes the output.
    fn with(&mut self, number: u16, call: impl FnOnce(&mut Group, Now)) {
        let now = self.now;
        let Some(node) = self.nodes.get_mut(&number) else { return };
        let clocks = node.clock.at(now);
        if let Some(group) = node.group.as_mut() {
            call(group, clocks);
            self.drive(number);
        }
    }

    fn drive(&mut self, number: u16) {
        let now = self.now;
        let node = self.nodes.get_mut(&number).unwrap();
        let clocks = node.clock.at(now);
        let Some(group) = node.group.as_mut() else { return };
        let mut out = Output::default();
        group.drive(clocks, &mut out);
        assert!(!group.has_output(), "one drive emits all output");
        let (id, term, incarnation) = (node.id, group.term(), node.incarnation);
        if group.role() == Role::Leader {
            let leader = *self.leaders.entry(term).or_insert(id);
            assert_eq!(leader, id, "term {term} has two leaders");
        }
        if out.changed.is_some() {
            node.reads.clear();
        }
        if out.members.is_some() {
            group.withdraw_snapshot();
        }
        if let Some(ticket) = out.confirmed {
            let state = node.state;
            node.reads.retain(|(waits_for, reported)| {
                let answered = *waits_for <= ticket;
                assert!(!answered || state.index >= *reported, "{id}: a confirmed read is stale");
                self.ticket_reads += u64::from(answered);
                !answered
            });
        }
        for persist in &out.persist {
            write(&mut node.disk, persist, &self.snapshots);
            let token = persist.snapshot.as_ref().map(|incoming| read_token(&incoming.token));
            let state = token.map(|token| self.snapshots[&token]);
            node.to_sync.push_back((persist.number, node.disk.records.len(), state));
        }
        let (syncs, applies) = (!out.persist.is_empty(), !out.committed.is_empty());
        for entry in out.committed {
            check_committed(&mut self.committed, id, &entry);
            node.to_apply.push_back(entry);
        }
        if let Some(members) = out.members
            && let Some(at) = node.to_apply.back()
            && at.index > self.members.0
        {
            self.members = (at.index, members);
            self.changes += 1;
        }
        let wants_snapshot = !out.wants_snapshot.is_empty();
        if syncs {
            let delay = self.rng.range(50..3 * MS);
            self.at(delay, Event::Synced { node: number, incarnation });
        }
        if applies {
            let delay = if self.rng.per_mille(800) { 0 } else { self.rng.range(0..3 * MS) };
            self.at(delay, Event::Apply { node: number, incarnation });
        }
        for fetch in out.fetches {
            let entries = read_back(&recover(&self.nodes[&number].disk).0.entries, fetch);
            self.fetched += entries.len() as u64;
            let slowest = if self.plan.faults && self.rng.per_mille(20) { 300 * MS } else { MS };
            let delay = self.rng.range(0..slowest);
            self.at(delay, Event::Fetched { node: number, incarnation, fetch, entries });
        }
        for envelope in out.messages {
            self.send(id, envelope);
        }
        for outgoing in out.snapshots {
            self.stream(number, incarnation, outgoing);
        }
        if wants_snapshot {
            self.snapshot(number);
        }
    }

    fn send(&mut self, from: ReplicaId, envelope: Envelope) {
        let (a, b) = (from.node().0, envelope.to.node().0);
        if self.cuts.contains(&(a, b)) || (self.plan.faults && self.rng.per_mille(5)) {
            return;
        }
        let latency = if self.rng.per_mille(950) {
            self.rng.range(100..2 * MS)
        } else {
            self.rng.range(0..30 * MS)
        };
        let arrive = Event::Arrive { from, to: envelope.to, bytes: envelope.bytes.to_vec() };
        if self.plan.faults && self.rng.per_mille(5) {
            self.network.send((a, b), self.now + latency, arrive.clone());
        }
        self.network.send((a, b), self.now + latency, arrive);
    }

    fn stream(&mut self, number: u16, incarnation: u64, outgoing: OutgoingSnapshot) {
        let from = self.nodes[&number].id;
        let arrived = !self.rng.per_mille(300);
        let delay = self.rng.range(MS..60 * MS);
        if arrived {
            let bytes = outgoing.message.to_vec();
            self.at(delay, Event::SnapshotArrive { from, to: outgoing.to, bytes });
        }
        // The report follows the arrival, and is lost if the sender crashes first.
        let delay = delay + self.rng.range(0..20 * MS);
        self.at(delay, Event::Report { node: number, incarnation, to: outgoing.to, arrived });
    }

    /// Snapshots a replica's applied state and offers the snapshot.
    fn snapshot(&mut self, number: u16) {
        let node = self.nodes.get_mut(&number).unwrap();
        let Some(group) = node.group.as_mut() else { return };
        let Some(meta) = group.snapshot_meta() else { return };
        if meta.index != node.state.index {
            return;
        }
        let token = self.snapshots.len() as u64;
        self.snapshots.insert(token, node.state);
        compact(&mut node.disk, &meta, node.state, &mut self.rng);
        // Compaction may have removed records, so shift the positions of the pending syncs.
        let end = node.disk.records.len();
        let written: usize = node.to_sync.iter().map(|(_, at, _)| *at).max().unwrap_or(end);
        let gone = written as i64 - end as i64;
        for (_, at, _) in &mut node.to_sync {
            *at = (*at as i64 - gone) as usize;
        }
        group.compact(meta.index, u64::MAX);
        // Offer only a snapshot of the current configuration. A replica rejects a snapshot that
        // does not list it.
        if meta.members == *group.members() {
            group.offer_snapshot(meta, Bytes::copy_from_slice(&token.to_le_bytes()));
        }
    }

    fn handle(&mut self, event: Event) {
        let (node, incarnation) = match &event {
            Event::Tick { node, incarnation }
            | Event::Synced { node, incarnation }
            | Event::Apply { node, incarnation }
            | Event::Fetched { node, incarnation, .. }
            | Event::Report { node, incarnation, .. } => (*node, Some(*incarnation)),
            Event::Arrive { to, .. } | Event::SnapshotArrive { to, .. } => (to.node().0, None),
            Event::Client
            | Event::Fault
            | Event::Replace
            | Event::LoseDisk { .. }
            | Event::Restart { .. }
            | Event::Heal { .. } => return self.handle_external(event),
        };
        let Some(at) = self.nodes.get(&node) else { return };
        if incarnation
            .is_some_and(|incarnation| at.incarnation != incarnation || at.group.is_none())
        {
            return;
        }
        if at.paused_until > self.now {
            let delay = at.paused_until - self.now;
            return self.at(delay, event);
        }
        match event {
            Event::Tick { node, incarnation } => {
                self.with(node, |group, clocks| {
                    group.tick(clocks);
                });
                let delay = self.rng.range(9 * MS..12 * MS);
                self.at(delay, Event::Tick { node, incarnation });
            }
            Event::Arrive { from, to, bytes } | Event::SnapshotArrive { from, to, bytes } => {
                if !self.cuts.contains(&(from.node().0, to.node().0)) {
                    self.arrive(to, &bytes.into());
                }
            }
            Event::Report { node, to, arrived, .. } => {
                self.with(node, |group, _| group.report_snapshot(to, arrived));
            }
            Event::Fetched { node, fetch, entries, .. } => {
                self.with(node, |group, _| group.fetched(fetch, &entries).unwrap());
            }
            Event::Synced { node, .. } => self.synced(node),
            Event::Apply { node, .. } => self.apply(node),
            Event::Client
            | Event::Fault
            | Event::Replace
            | Event::LoseDisk { .. }
            | Event::Restart { .. }
            | Event::Heal { .. } => {}
        }
    }

    fn arrive(&mut self, to: ReplicaId, bytes: &Bytes) {
        let is_there = self.nodes[&to.node().0].id == to;
        if is_there {
            self.with(to.node().0, |group, clocks| {
                if let Err(e) = group.step(bytes, clocks) {
                    assert!(!e.contains("were lost"), "{to}: {e}");
                }
            });
        }
    }

    fn synced(&mut self, number: u16) {
        let node = self.nodes.get_mut(&number).unwrap();
        let Some(group) = node.group.as_mut() else { return };
        // A sync covers the batches written before it began. Model that as a random prefix.
        let count = 1 + self.rng.below(node.to_sync.len().max(1));
        let count = count.min(node.to_sync.len());
        let mut last = None;
        for (number, end, installed) in node.to_sync.drain(..count) {
            node.disk.sync_to(end);
            last = Some(number);
            if let Some(state) = installed {
                self.installs += 1;
                node.to_apply.retain(|entry| entry.index > state.index);
                if state.index > node.state.index {
                    node.state = state;
                }
            }
        }
        if let Some(last) = last {
            group.persisted(last);
        }
        let (incarnation, more) = (node.incarnation, !node.to_sync.is_empty());
        if more {
            let delay = self.rng.range(50..3 * MS);
            self.at(delay, Event::Synced { node: number, incarnation });
        }
        self.drive(number);
    }

    fn apply(&mut self, number: u16) {
        let node = self.nodes.get_mut(&number).unwrap();
        let Some(group) = node.group.as_mut() else { return };
        while let Some(entry) = node.to_apply.pop_front() {
            node.state.apply(&entry);
            let (_, state) = self.committed[entry.index as usize - 1];
            assert_eq!(node.state, state, "{}: state diverges at {}", node.id, entry.index);
            let position = Position { term: entry.term, index: entry.index };
            if node.proposed.remove(&position) {
                self.acknowledged = self.acknowledged.max(entry.index);
                self.acknowledged_writes += 1;
            }
        }
        group.applied(node.state.index);
        self.drive(number);
    }

    fn handle_external(&mut self, event: Event) {
        match event {
            Event::Client => {
                self.client();
                let delay = self.rng.range(MS..20 * MS);
                self.at(delay, Event::Client);
            }
            Event::Fault => {
                self.fault();
                let delay = self.rng.range(20 * MS..400 * MS);
                self.at(delay, Event::Fault);
            }
            Event::Replace => {
                self.step_replacement();
                let delay = self.rng.range(10 * MS..150 * MS);
                self.at(delay, Event::Replace);
            }
            Event::LoseDisk { node } => self.lose_disk(node),
            Event::Restart { node } => self.start(node),
            Event::Heal { cuts } => cuts.iter().for_each(|cut| {
                self.cuts.remove(cut);
            }),
            _ => {}
        }
    }

    /// Attempts a random write and read on every running node.
    fn client(&mut self) {
        let running = |(number, node): (&u16, &Node)| {
            let runs = node.group.is_some() && node.paused_until <= self.now;
            runs.then_some(*number)
        };
        let running: Vec<u16> = self.nodes.iter().filter_map(running).collect();
        for number in running {
            let (now, acknowledged) = (self.now, self.acknowledged);
            let data =
                Bytes::from(vec![self.rng.below(256) as u8; self.rng.range(1..300) as usize]);
            let node = self.nodes.get_mut(&number).unwrap();
            let clocks = node.clock.at(now);
            let Some(group) = node.group.as_mut() else { continue };
            group.expect_apply_time(if self.rng.per_mille(20) { 100 } else { 0 });
            if self.rng.per_mille(800)
                && let Some(position) = group.propose(data)
            {
                node.proposed.insert(position);
            }
            if group.holds_lease(clocks) {
                self.lease_reads += 1;
            }
            if self.rng.per_mille(500)
                && let Some(ticket) = group.request_read_index(clocks)
            {
                node.reads.push((ticket, acknowledged));
            }
            self.drive(number);
        }
    }

    fn fault(&mut self) {
        let numbers: Vec<u16> = self.nodes.keys().copied().collect();
        let (number, other) = (self.rng.pick(&numbers), self.rng.pick(&numbers));
        if self.plan.disks && self.rng.per_mille(300) {
            return self.lose_disk(number);
        }
        match self.rng.below(15) {
            0 | 1 => {
                self.crash(number);
                let delay = self.rng.range(MS..600 * MS);
                self.at(delay, Event::Restart { node: number });
            }
            2 => {
                // Crash all nodes at once.
                if self.rng.per_mille(300) {
                    for number in numbers {
                        self.crash(number);
                        let delay = self.rng.range(MS..100 * MS);
                        self.at(delay, Event::Restart { node: number });
                    }
                }
            }
            3 | 4 => {
                let pause = self.rng.range(MS..500 * MS);
                let until = self.now + pause;
                self.node(number).paused_until = until;
            }
            5 => {
                // Cut one link in one direction, or all of the node's links.
                let cuts: Vec<(u16, u16)> = if self.rng.per_mille(300) {
                    vec![(number, other)]
                } else {
                    numbers.iter().flat_map(|other| [(number, *other), (*other, number)]).collect()
                };
                self.cuts.extend(cuts.iter().copied());
                let delay = self.rng.range(10 * MS..800 * MS);
                self.at(delay, Event::Heal { cuts });
            }
            6 => self.break_link(number, other),
            7 => self.transfer(),
            13 => {
                let (now, pause) = (self.now, self.rng.range(MS..500 * MS));
                self.node(number).clock.freeze(now, now + pause);
                self.node(number).paused_until = now + pause;
            }
            14 => self.node(number).clock.ahead_ms = self.rng.below(10_000_000) as i64,
            8..=10 => numbers.into_iter().for_each(|number| self.snapshot(number)),
            _ => self.change_members(),
        }
    }

    fn leader(&self) -> Option<u16> {
        let leads = |node: &Node| node.group.as_ref().is_some_and(Group::is_serving);
        let leaders = self.nodes.iter().filter(|(_, node)| leads(node));
        let term = |node: &Node| node.group.as_ref().map(Group::term);
        leaders.max_by_key(|(_, node)| term(node)).map(|(number, _)| *number)
    }

    fn transfer(&mut self) {
        let Some(leader) = self.leader() else { return };
        let to = self.rng.pick(&self.members.1.voters);
        let mut begun = None;
        let resigns = self.rng.one_in(3);
        self.with(leader, |group, _| {
            let term = group.term();
            let hands_over = if resigns { group.resign() } else { group.transfer(to) };
            begun = hands_over.then_some(term);
        });
        self.handed_over.extend(begun);
    }

    fn change_members(&mut self) {
        let Some(leader) = self.leader().filter(|_| self.plan.members) else { return };
        let leads = self.nodes[&leader].id;
        let (at, members) = self.members.clone();
        let group = self.nodes[&leader].group.as_ref().unwrap();
        if group.applied_index() < at {
            return;
        }
        let progress = group.progress();
        let caught_up = |id: &ReplicaId| {
            progress.iter().any(|p| p.id == *id && p.matched + 5 >= self.committed.len() as u64)
        };
        // Removed replicas become spares with a new id.
        for (number, node) in &mut self.nodes {
            if node.is_member && !members.contains(node.id) && group_knows(&progress, node.id) {
                continue;
            }
            if node.is_member && !members.contains(node.id) && node.group.is_none() {
                node.is_member = false;
                node.disk = Disk::default();
                node.id = ReplicaId::new(NodeId(*number), node.id.generation() + 1);
                node.setup.id = node.id;
            }
        }
        let others: Vec<ReplicaId> =
            members.voters.iter().copied().filter(|id| *id != leads).collect();
        let change = if let Some(new) = members.learners.iter().copied().find(caught_up) {
            let old = (!others.is_empty()).then(|| self.rng.pick(&others));
            match old.filter(|_| self.rng.per_mille(500)) {
                Some(old) => MemberChange::Switch { old: vec![old], new: vec![new] },
                None => MemberChange::Promote(new),
            }
        } else if members.voters.len() > usize::from(self.plan.voters) {
            MemberChange::Remove(self.rng.pick(&others))
        } else if let Some(node) = self.nodes.values().find(|node| !node.is_member) {
            MemberChange::AddLearner(node.id)
        } else {
            return;
        };
        let mut accepted = false;
        self.with(leader, |group, _| accepted = group.change(change.clone()).is_some());
        if accepted && let MemberChange::AddLearner(id) = change {
            self.node(id.node().0).is_member = true;
            self.start(id.node().0);
        }
    }

    /// Crashes a node and erases its disk. The node restarts with a new replica id. Does nothing if
    /// the loss would leave no intact majority, which could lose acknowledged writes.
    fn lose_disk(&mut self, number: u16) {
        let is_lost = |id: &ReplicaId| self.nodes[&id.node().0].id != *id;
        let tolerates_loss = |members: &Members| {
            let lost = |id: &&ReplicaId| is_lost(id) || id.node().0 == number;
            let has_majority =
                |list: &Vec<ReplicaId>| list.iter().filter(lost).count() * 2 < list.len();
            has_majority(&members.voters)
                && (!members.is_joint() || has_majority(&members.outgoing))
        };
        // A node that is still being replaced may lose its disk again. Any other node must wait
        // until the previous membership change is complete.
        let again = self.members.1.of_node(NodeId(number)).iter().any(is_lost);
        let is_stable = self.leader().and_then(|leader| self.nodes[&leader].group.as_ref());
        let is_stable = is_stable.is_some_and(|group| {
            group.may_change()
                && !group.configurations.needs_noop()
                && *group.members() == self.members.1
        });
        if !tolerates_loss(&self.members.1) || !again && !is_stable {
            return;
        }
        self.losses += 1;
        self.crash(number);
        let node = self.nodes.get_mut(&number).unwrap();
        node.disk = Disk::default();
        node.id = ReplicaId::new(NodeId(number), node.id.generation() + 1);
        node.setup.id = node.id;
        let delay = self.rng.range(MS..100 * MS);
        self.at(delay, Event::Restart { node: number });
        if self.rng.per_mille(600) {
            let delay = self.rng.range(MS..400 * MS);
            self.at(delay, Event::LoseDisk { node: number });
        }
    }

    fn step_replacement(&mut self) {
        let Some(leader) = self.leader() else { return };
        let ids: Vec<ReplicaId> = self.nodes.values().map(|node| node.id).collect();
        self.with(leader, |group, _| {
            let change = ids.into_iter().find_map(|id| group.replacement(id));
            change.and_then(|change| group.change(change));
        });
    }

    /// Checks the lease invariants.
    fn check(&self) {
        let mut holder: Option<(ReplicaId, u64)> = None;
        for node in self.nodes.values() {
            let Some(group) = &node.group else { continue };
            if !group.holds_lease(node.clock.at(self.now)) {
                continue;
            }
            assert!(
                node.state.index >= self.acknowledged,
                "{}: a lease at {} in term {}, and {} is acknowledged",
                node.id,
                node.state.index,
                group.term(),
                self.acknowledged
            );
            let latest = self.committed.last().map_or(0, |(term, _)| *term);
            assert!(group.term() >= latest, "{}: a lease, and term {latest} commits", node.id);
            let before = holder.replace((node.id, group.term()));
            assert!(before.is_none(), "{before:?} and {holder:?} hold leases");
        }
    }

    fn run(&mut self, time: Micros) {
        let end = self.now + time;
        while let Some((at, event)) = self.network.receive(end) {
            self.now = at;
            self.handle(event);
            self.check();
        }
        self.now = end;
    }

    /// Stops injecting faults, heals all links and starts all stopped nodes.
    fn heal(&mut self) {
        self.plan.faults = false;
        self.cuts.clear();
        self.network.lose(|event| {
            matches!(event, Event::Fault | Event::LoseDisk { .. } | Event::Restart { .. })
        });
        for number in self.nodes.keys().copied().collect::<Vec<u16>>() {
            self.node(number).paused_until = 0;
            self.start(number);
        }
    }

    fn check_healed(&mut self) {
        let leader = self.leader();
        assert!(leader.is_some(), "no replica is serving");
        let leader = leader.unwrap();
        let node = &self.nodes[&leader];
        let group = node.group.as_ref().unwrap();
        // Clients read only occasionally, so the lease may have expired since the last read.
        let clocks = node.clock.at(self.now);
        let leases = group.lease_until(clocks) + 200 > clocks.mono;
        assert!(leases || self.handed_over.contains(&group.term()), "{}: no lease", node.id);
        let end = node.state.index;
        assert!(end >= self.acknowledged);
        let members = &self.members.1;
        assert!(!members.is_joint(), "still in joint configuration {members:?}");
        if self.plan.disks {
            let ids: Vec<ReplicaId> = self.nodes.values().map(|node| node.id).collect();
            assert_eq!(*members, Members::of(ids), "every replica was replaced");
        }
        for id in &members.voters {
            let node = &self.nodes[&id.node().0];
            assert_eq!(node.id, *id);
            // Allow some lag: followers learn the commit index from the next heartbeat, and clients
            // keep writing.
            assert!(node.state.index + 50 > end, "{id} is at {} of {end}", node.state.index);
        }
    }
}

fn group_knows(progress: &[Progress], id: ReplicaId) -> bool {
    progress.iter().any(|p| p.id == id)
}

/// Checks that all replicas commit the same entry at an index.
fn check_committed(committed: &mut Vec<(u64, State)>, id: ReplicaId, entry: &Committed) {
    let at = entry.index as usize - 1;
    let mut state = if at == 0 { State::default() } else { committed[at - 1].1 };
    state.apply(entry);
    match committed.get(at) {
        Some(known) => assert_eq!(
            *known,
            (entry.term, state),
            "{id}: a different entry is committed at {}",
            entry.index
        ),
        None => committed.push((entry.term, state)),
    }
}

fn plan(seed: u64) -> Plan {
    let voters = [3, 3, 5, 1][(seed % 4) as usize];
    let members = seed.is_multiple_of(3);
    Plan { voters, spares: if members { 2 } else { 0 }, faults: true, members, disks: false }
}

/// Returns a plan in which disks are lost repeatedly.
fn plan_of_disks(seed: u64) -> Plan {
    let voters = [3, 3, 5, 7][(seed % 4) as usize];
    Plan { voters, spares: 0, faults: true, members: false, disks: true }
}

fn simulate(seed: u64) -> World {
    let mut world = World::new(seed, plan(seed));
    world.at(50 * MS, Event::Client);
    world.at(300 * MS, Event::Fault);
    world.run(6_000 * MS);
    world.heal();
    world.run(2_000 * MS);
    world.check_healed();
    world
}

/// Simulates disk loss for each seed. Returns the numbers of lost disks, membership changes and
/// acknowledged writes.
fn simulate_disks(seeds: impl Iterator<Item = u64>) -> [u64; 3] {
    let mut counts = [0; 3];
    for seed in seeds {
        println!("seed {seed} of disks");
        let mut world = World::new(seed, plan_of_disks(seed));
        world.at(50 * MS, Event::Client);
        world.at(60 * MS, Event::Replace);
        world.at(300 * MS, Event::Fault);
        world.run(4_000 * MS);
        world.heal();
        world.run(4_000 * MS);
        world.check_healed();
        let more = [world.losses, world.changes, world.acknowledged_writes];
        counts.iter_mut().zip(more).for_each(|(count, more)| *count += more);
    }
    counts
}

#[test]
fn group_serves_after_repeated_disk_loss() {
    let counts = simulate_disks(seeds(40));
    assert!(
        counts.iter().zip([150, 400, 5_000]).all(|(count, least)| *count >= least),
        "{counts:?}"
    );
}

/// Simulates each seed and returns the total event counts.
fn simulate_all(seeds: impl Iterator<Item = u64>) -> [u64; 6] {
    let mut counts = [0; 6];
    for seed in seeds {
        // The last seed printed before a failure reproduces it.
        println!("seed {seed}");
        let world = simulate(seed);
        let World {
            acknowledged_writes,
            lease_reads,
            ticket_reads,
            installs,
            changes,
            fetched,
            ..
        } = world;
        let more = [acknowledged_writes, lease_reads, ticket_reads, installs, changes, fetched];
        counts.iter_mut().zip(more).for_each(|(count, more)| *count += more);
    }
    counts
}

#[test]
fn invariants_hold_under_faults() {
    let counts = simulate_all(seeds(200));
    // Require enough activity, because an idle simulation finds no bugs.
    let least = [50_000, 50_000, 30_000, 150, 200, 2_000];
    assert!(counts.iter().zip(least).all(|(count, least)| *count >= least), "{counts:?}");
}

/// The remaining rules guard against cases too rare for random simulation, and have dedicated
/// tests.
#[test]
#[cfg_attr(not(debug_assertions), ignore = "a release build cannot break rules")]
fn simulation_detects_broken_rules() {
    let rules = [
        GroupRule::AcknowledgeAfterSync,
        GroupRule::LeaseStartsAtRequest,
        GroupRule::LeaseWatchesBothClocks,
        GroupRule::TransferEndsLease,
        GroupRule::LeadersServeTheirTerm,
    ];
    let noticed = |rule: &GroupRule| {
        std::panic::catch_unwind(|| broken(*rule, || simulate_all(0..2_000))).is_err()
    };
    let unnoticed: Vec<GroupRule> = rules.into_iter().filter(|rule| !noticed(rule)).collect();
    assert!(unnoticed.is_empty(), "no test detected the disabled rules {unnoticed:?}");
}

#[test]
fn same_seed_gives_same_run() {
    let end = |world: World| (world.committed, world.lease_reads, world.acknowledged_writes);
    assert_eq!(end(simulate(11)), end(simulate(11)));
}
