use super::*;
use crate::argv::ArgvBuf;
use crate::routing::RoutingContext;
use crate::{Redis, spec};
use quorate_base::ids::{Millis, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::machine::StateMachine;
use quorate_store::tables::{Access, KeyHasher, Tables};

const FAILOVER_WAIT: Duration = Duration::from_secs(5);

/// A client on a node whose one partition is empty.
struct World {
    wait: BlockedWait,
    node: Node,
    tables: Tables,
    now: Duration,
    /// The unanswered requests to join queues.
    joins: Vec<(PartitionId, Batch)>,
}

struct Node {
    slot_map: SlotMap,
    term: Term,
    is_paused: bool,
}

impl NodeView for Node {
    fn slot_map(&self) -> &SlotMap {
        &self.slot_map
    }

    fn tenure(&self, _: PartitionId) -> LeaderTenure {
        LeaderTenure { leader: NodeId(1), term: self.term, link: 0 }
    }

    fn has_leader_failed(&self, _: PartitionId) -> bool {
        false
    }

    fn is_paused(&self, _: &'static Spec) -> bool {
        self.is_paused
    }
}

impl World {
    fn new(command: &str) -> World {
        let (hasher, slot_map) = (KeyHasher::new(7), SlotMap::new(SlotRanges::new(1), |_| 0));
        let args: ArgvBuf = command.split(' ').map(str::as_bytes).collect();
        let table = TableIndex::default();
        let place =
            RoutingContext { slot_map: &slot_map, hasher, table, resp3: false, key_bytes_max: 100 };
        let spec = spec::find(args.argv()).unwrap();
        let (call, ms) = BlockedCall::new(spec, args.argv(), &place).unwrap();
        World {
            wait: BlockedWait::new(call, ms),
            node: Node { slot_map, term: Term(1), is_paused: false },
            tables: Tables::new(hasher),
            now: Duration::ZERO,
            joins: Vec::new(),
        }
    }

    /// Takes the next step, and returns its name.
    fn step(&mut self) -> &'static str {
        match self.wait.next(self.now, &self.node) {
            WaitStep::TimedOut => "nil",
            WaitStep::Attempt => "attempt",
            WaitStep::Pause(_) => "pause",
            WaitStep::Sleep { joins, .. } if joins.is_empty() => "sleep",
            WaitStep::Sleep { joins, .. } => {
                self.joins.extend(joins);
                "join"
            }
        }
    }

    /// Lets the leader answer the oldest request to join, and takes the next step.
    fn answer(&mut self) -> &'static str {
        let ((partition, batch), mut replies) = (self.joins.remove(0), Replies::default());
        for op in batch.iter() {
            self.tables.begin(Millis(1), Access::Write);
            Redis::run(&op, &mut self.tables, Millis(1), &mut replies.bytes);
            replies.end();
        }
        self.wait.on_join_replies(partition, &replies, self.now).unwrap();
        self.step()
    }

    /// Fires the next timer, and returns its time in ms and the next step.
    fn fire(&mut self) -> (u128, &'static str) {
        self.now = self.wait.next_timer().unwrap();
        self.wait.on_timer(self.now, FAILOVER_WAIT, &self.node);
        (self.now.as_millis(), self.step())
    }
}

#[test]
fn client_that_has_found_its_key_empty_times_out_without_another_read() {
    let mut world = World::new("BLPOP q 1");
    assert_eq!([world.step(), world.answer()], ["join", "sleep"]);
    assert_eq!(world.fire(), (1_000, "nil"));
}

#[test]
fn client_of_a_silent_leader_skips_the_queue_and_then_stops_retrying() {
    let mut world = World::new("BLPOP q 1");
    assert_eq!(world.step(), "join");
    assert_eq!([world.fire(), world.fire()], [(1_000, "sleep"), (3_000, "attempt")]);
    let error = b"-TRYAGAIN no leader\r\n";
    assert!(!world.wait.on_attempt_reply(error, None, world.now));
    assert_eq!([world.fire(), world.fire()], [(3_050, "attempt"), (6_000, "attempt")]);
    assert!(world.wait.on_attempt_reply(error, None, world.now));
}

#[test]
fn client_rejoins_only_if_its_leader_has_changed() {
    let mut world = World::new("BLPOP q 0");
    assert_eq!([world.step(), world.answer()], ["join", "sleep"]);
    world.wait.on_leader_changed();
    assert_eq!(world.step(), "sleep");
    world.node.term = Term(2);
    world.wait.on_leader_changed();
    assert_eq!([world.step(), world.answer()], ["join", "sleep"]);
    assert_eq!(world.wait.next_timer(), None);
}

#[test]
fn pause_delays_a_pop_but_not_the_read_that_confirms_a_timeout() {
    let mut world = World::new("BLPOP a b 1");
    world.node.is_paused = true;
    assert_eq!([world.step(), world.answer()], ["join", "sleep"]);
    assert_eq!(world.fire(), (1_000, "attempt"));

    let mut world = World::new("BLPOP q 1");
    world.node.is_paused = true;
    assert_eq!(world.step(), "join");
    assert_eq!([world.fire(), world.fire()], [(1_000, "sleep"), (3_000, "pause")]);
    world.node.is_paused = false;
    assert_eq!(world.step(), "sleep");
    world.wait.on_pause_ended();
    assert_eq!(world.step(), "attempt");
}

#[test]
fn timeouts_that_begin_close_together_end_together() {
    let ends = |ms| [1_000, 1_001, 1_016].map(|now| now + align_timeout(ms, now));
    assert_eq!(ends(0), [1_000, 1_001, 1_016]);
    assert_eq!(ends(31), [1_031, 1_032, 1_047]);
    assert_eq!(ends(1_000), [2_016; 3]);
    assert_eq!(ends(60_000), [61_056; 3]);
}
