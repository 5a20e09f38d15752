//! Tests of three barriers under seeded schedules, with crashes, broken links, delayed responses,
//! slow disks and one lost disk.

use super::tests::hello;
use super::*;
use quorate_testkit::rng::SeededRng;
use std::collections::VecDeque;

const NODES: usize = 3;

#[derive(Clone, Copy, Debug, Default)]
struct Stored {
    id: ClusterIdState,
    ready: bool,
    formed: bool,
}

/// An event on its way from a link to the barrier.
enum PeerNotice {
    Probed(DialProbe),
    Up(Hello),
    Ready,
    Formed,
    Down,
}

struct Process {
    barrier: Barrier,
    /// The effects that wait for the disk, in order.
    writes: VecDeque<BarrierEffect>,
    /// The undelivered events of each link, in order.
    notices: [VecDeque<PeerNotice>; NODES],
}

struct Model {
    rng: SeededRng,
    disks: [Stored; NODES],
    processes: Vec<Process>,
    linked: [[bool; NODES]; NODES],
    wiped: Option<usize>,
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u16 + 1)
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut model = Model {
            rng: SeededRng::new(seed),
            disks: Default::default(),
            processes: Vec::new(),
            linked: Default::default(),
            wiped: None,
        };
        model.processes = (0..NODES).map(|node| model.boot(node)).collect();
        model
    }

    fn boot(&mut self, node: usize) -> Process {
        let disk = self.disks[node];
        let own = Hello { cluster_id: disk.id, ..hello(node_id(node).0, 1, disk.formed) };
        let candidate = ClusterId(self.rng.range(1..1 << 30));
        let barrier = Barrier::new(own, (0..NODES).map(node_id), disk.ready, candidate);
        Process { barrier, writes: VecDeque::new(), notices: Default::default() }
    }

    /// Returns the handshake that a node sends, which contains only durable state.
    fn announced(&self, node: usize) -> Hello {
        let (disk, barrier) = (self.disks[node], &self.processes[node].barrier);
        let cluster_id = if barrier.storing.is_some() { ClusterIdState::Unknown } else { disk.id };
        Hello { cluster_id, ..hello(node_id(node).0, 1, disk.formed) }
    }

    fn notify(&mut self, node: usize, other: usize, notice: PeerNotice) {
        self.processes[node].notices[other].push_back(notice);
    }

    fn probe(&mut self, node: usize, other: usize) {
        let claim = self.announced(other).cluster_id;
        self.notify(node, other, PeerNotice::Probed(DialProbe::Answered(claim)));
    }

    fn dial(&mut self, node: usize, other: usize) {
        if node == other || self.linked[node][other] {
            return;
        }
        let [own, theirs] = [node, other].map(|one| self.announced(one).cluster_id.id());
        self.probe(node, other);
        if own.is_some() && own == theirs {
            self.probe(other, node);
            for (one, peer) in [(node, other), (other, node)] {
                self.linked[one][peer] = true;
                self.notify(one, peer, PeerNotice::Up(self.announced(peer)));
            }
        }
    }

    fn unlink(&mut self, node: usize, other: usize) {
        for (one, peer) in [(node, other), (other, node)] {
            if std::mem::take(&mut self.linked[one][peer]) {
                self.notify(one, peer, PeerNotice::Down);
            }
        }
    }

    fn crash(&mut self, node: usize) {
        (0..NODES).for_each(|other| self.unlink(node, other));
        self.processes[node] = self.boot(node);
    }

    fn deliver(&mut self, node: usize, other: usize) {
        let (Process { barrier, notices, .. }, mut effects) = (&mut self.processes[node], vec![]);
        match notices[other].pop_front() {
            Some(PeerNotice::Probed(probe)) => barrier.probed(node_id(other), probe, &mut effects),
            Some(PeerNotice::Up(hello)) => barrier.met(&hello, &mut effects),
            Some(PeerNotice::Formed) => barrier.peer_formed(node_id(other), &mut effects),
            Some(PeerNotice::Ready) => barrier.ready(node_id(other), Incarnation(1), &mut effects),
            Some(PeerNotice::Down) => barrier.on_disconnected(node_id(other)),
            None => {}
        }
        self.queue(node, effects);
    }

    fn queue(&mut self, node: usize, effects: Vec<BarrierEffect>) {
        if effects.iter().any(|effect| matches!(effect, BarrierEffect::StoreId(_))) {
            (0..NODES).for_each(|other| self.unlink(node, other));
        }
        self.processes[node].writes.extend(effects);
    }

    fn write(&mut self, node: usize) {
        let (disk, process) = (&mut self.disks[node], &mut self.processes[node]);
        match process.writes.pop_front() {
            Some(BarrierEffect::StoreId(state)) => {
                disk.ready &= !disk.id.is_abandoned_by(state);
                disk.id = state;
                let mut effects = Vec::new();
                process.barrier.id_stored(&mut effects);
                self.queue(node, effects);
            }
            Some(BarrierEffect::AnnounceReady) => {
                disk.ready = true;
                for other in 0..NODES {
                    if self.linked[node][other] && self.processes[node].barrier.has_sent_ready() {
                        self.notify(other, node, PeerNotice::Ready);
                    }
                }
            }
            Some(effect @ (BarrierEffect::Form | BarrierEffect::Join)) => {
                let is_founder = effect == BarrierEffect::Form;
                assert!(is_founder || self.wiped == Some(node), "an intact disk counts as lost");
                disk.formed = true;
                disk.id.settle();
                for other in 0..NODES {
                    if self.linked[node][other] {
                        self.notify(other, node, PeerNotice::Formed);
                    }
                }
            }
            Some(BarrierEffect::Exit(reason)) => panic!("{reason}"),
            Some(BarrierEffect::Resume) | None => {}
        }
    }

    fn step(&mut self, has_faults: bool) {
        let (node, other) = (self.rng.below(NODES), self.rng.below(NODES));
        match self.rng.below(100) {
            0 if has_faults => self.crash(node),
            1 if has_faults => self.unlink(node, other),
            2 if has_faults && self.wiped.is_none() => {
                (self.disks[node], self.wiped) = (Stored::default(), Some(node));
                self.crash(node);
            }
            3 if has_faults && !self.linked[node][other] => {
                let Process { barrier, notices, .. } = &self.processes[node];
                if notices[other].is_empty() && !barrier.survey.has_answered(node_id(other)) {
                    self.notify(node, other, PeerNotice::Probed(DialProbe::Failed));
                }
            }
            ..15 => self.dial(node, other),
            15..30 => self.write(node),
            _ => self.deliver(node, other),
        }
    }

    /// Returns the settled id of each node that has one.
    fn settled(&self) -> Vec<ClusterId> {
        self.disks.iter().filter_map(|disk| disk.id.settled()).collect()
    }
}

/// Checks that the nodes never settle on different ids, and that all settle once the faults end.
#[test]
fn new_cluster_forms_with_one_id() {
    for seed in 0..2_000 {
        let mut model = Model::new(seed);
        let faulty_steps = model.rng.below(600);
        for step in 0.. {
            model.step(step < faulty_steps);
            let ids = model.settled();
            assert!(ids.iter().all(|id| *id == ids[0]), "seed {seed}: {:?}", model.disks);
            if step >= faulty_steps && ids.len() == NODES {
                break;
            }
            assert!(step < 10_000, "seed {seed} is stuck: {:?}", model.disks);
        }
    }
}
