use super::*;
use crate::OpCode;
use crate::machine::{Administration, Blocking, Costs, Eventual, Scope, Transactional};
use crate::refusal::Refusal;
use proptest::prelude::*;
use quorate_base::ids::{Millis, PartitionId};
use quorate_store::tables::{Access, Tables};
use std::collections::VecDeque;

/// A state machine whose operations name one key each.
struct Toy;

impl StateMachine for Toy {
    fn knows(_: OpCode) -> bool {
        true
    }

    fn access(_: OpCode) -> Access {
        Access::Write
    }

    fn scope(code: OpCode) -> Scope {
        if code == ALONE { Scope::Partition } else { Scope::Keys }
    }

    fn keys(op: &Op<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
        visit(TableIndex::default(), op.args.get(0));
    }

    fn run(_: &Op<'_>, _: &mut Tables, _: Millis, _: &mut Vec<u8>) {}

    fn refuse(_: &Refusal, _: &mut Vec<u8>) {}
}

impl Costs for Toy {}

impl Administration for Toy {}

impl Eventual for Toy {}

impl Blocking for Toy {}

impl Transactional for Toy {}

const ALONE: OpCode = OpCode(1);
const LANES: usize = 3;
const HELD_MAX: usize = 64;
const ALLOWANCE: u32 = 30;

/// A command as the client sent it.
#[derive(Clone, Debug)]
enum Sent {
    /// An operation on one key, which determines the lane.
    Op(u8),
    /// An operation on all keys of a lane.
    Whole(u16),
    Immediate,
    Transaction(Vec<u8>),
}

impl Sent {
    fn overlaps(&self, other: &Sent) -> bool {
        match (self, other) {
            (Sent::Immediate, _) | (_, Sent::Immediate) => false,
            (Sent::Op(one), Sent::Op(other)) => one == other,
            (Sent::Op(key), Sent::Transaction(keys)) | (Sent::Transaction(keys), Sent::Op(key)) => {
                keys.contains(key)
            }
            (Sent::Transaction(one), Sent::Transaction(other)) => {
                one.iter().any(|key| other.contains(key))
            }
            (Sent::Whole(_), Sent::Transaction(_)) | (Sent::Transaction(_), Sent::Whole(_)) => true,
            (Sent::Op(key), Sent::Whole(queue)) | (Sent::Whole(queue), Sent::Op(key)) => {
                queue_of(*key) == *queue
            }
            (Sent::Whole(one), Sent::Whole(other)) => one == other,
        }
    }
}

fn queue_of(key: u8) -> u16 {
    u16::from(key) % LANES as u16
}

fn sent(has_transactions: bool) -> impl Strategy<Value = Sent> {
    let transaction = prop::collection::vec(0..8u8, 1..4).prop_map(Sent::Transaction);
    let whole = (0..LANES as u16).prop_map(Sent::Whole);
    let rare = if has_transactions { 1 } else { 0 };
    prop_oneof![
        8 => (0..8u8).prop_map(Sent::Op),
        1 => Just(Sent::Immediate),
        2 * rare => transaction,
        1 => whole,
    ]
}

/// One step of the simulated environment: the in-flight request to answer, the number of trailing
/// operations that may be deferred, and the size of each reply.
#[derive(Clone, Copy, Debug)]
struct Turn {
    which: usize,
    left: usize,
    bytes: usize,
}

fn turn() -> impl Strategy<Value = Turn> {
    let left = prop_oneof![3 => Just(0), 1 => 1..4usize];
    (0..8usize, left, 0..60usize).prop_map(|(which, left, bytes)| Turn { which, left, bytes })
}

enum OutstandingRequest {
    Batch(usize, Batch, Replies),
    Transaction(u32),
}

struct InFlightHarness {
    in_flight: InFlight,
    sent: Vec<Sent>,
    under: VecDeque<OutstandingRequest>,
    /// The time at which each command was executed.
    executed: Vec<Option<usize>>,
    begun: Vec<Option<usize>>,
    expected_replies: Vec<Vec<u8>>,
    clock: usize,
    most_held: usize,
    /// The allowance that each lane's next batch must have, or `None` while it is suspended.
    allowances: [Option<u32>; LANES],
}

impl InFlightHarness {
    fn new(sent: Vec<Sent>, mutes: &[bool]) -> InFlightHarness {
        let hasher = KeyHasher::new(1);
        let mut in_flight = InFlight::new(LANES, HELD_MAX);
        let head = |code| OpHead {
            code,
            partition: PartitionId(0),
            table: TableIndex::default(),
            resp3: false,
            hash: 0,
        };
        for (place, sent) in sent.iter().enumerate() {
            // Pass the command's position as an argument, so that the simulated destination can
            // identify it.
            let name = (place as u32).to_le_bytes();
            match sent {
                Sent::Op(key) => {
                    in_flight.op(queue_of(*key), head(OpCode(0)), [[*key].as_slice(), &name]);
                }
                Sent::Whole(queue) => in_flight.op(*queue, head(ALONE), [b"".as_slice(), &name]),
                Sent::Immediate => {
                    in_flight.immediate().extend_from_slice(format!("own {place}").as_bytes());
                    in_flight.end_immediate();
                }
                Sent::Transaction(_) => in_flight.push_transaction(),
            }
            if mutes.get(place) == Some(&true) {
                in_flight.mute_last();
            }
        }
        let transactions: Vec<&Vec<u8>> = sent
            .iter()
            .filter_map(|one| match one {
                Sent::Transaction(keys) => Some(keys),
                _ => None,
            })
            .collect();
        in_flight.seal(&|command, keys| match command {
            Keyed::Op(op) => op_keys::<Toy>(&op, hasher, keys),
            Keyed::Transaction(number) => {
                let known = |key: &u8| pipeline_key(hasher, TableIndex::default(), &[*key]);
                keys.extend(transactions[number].iter().map(known));
                true
            }
        });
        in_flight.set_allowance(ALLOWANCE);
        let count = sent.len();
        InFlightHarness {
            in_flight,
            sent,
            under: VecDeque::new(),
            executed: vec![None; count],
            begun: vec![None; count],
            expected_replies: vec![Vec::new(); count],
            clock: 0,
            most_held: 0,
            allowances: [Some(ALLOWANCE); LANES],
        }
    }

    fn transaction_position(&self, number: u32) -> usize {
        let places =
            (0..self.sent.len()).filter(|at| matches!(self.sent[*at], Sent::Transaction(_)));
        places.collect::<Vec<_>>()[number as usize]
    }

    /// Asserts that every earlier overlapping command has been executed or precedes this command in
    /// the same batch.
    fn check_begin(&self, place: usize, beside: &[usize]) {
        for earlier in 0..place {
            if self.sent[earlier].overlaps(&self.sent[place]) {
                let is_over = self.executed[earlier].is_some() || beside.contains(&earlier);
                assert!(is_over, "{place} started before {earlier} finished");
            }
        }
    }

    fn start(&mut self) {
        if let Some(needed) = self.in_flight.needed() {
            let due = usize::from(self.in_flight.order[self.in_flight.next_reply] & !MUTE);
            assert_eq!(self.allowances[due].replace(needed), None);
            self.in_flight.free_large_buffers(0);
            self.in_flight.resume(needed);
        }
        for number in self.in_flight.start() {
            let place = self.transaction_position(number);
            self.check_begin(place, &[]);
            self.begun[place] = Some(self.clock);
            self.under.push_back(OutstandingRequest::Transaction(number));
        }
        for queue in 0..LANES {
            let Some((batch, replies)) = self.in_flight.send(queue) else { continue };
            assert!(replies.is_empty() && !batch.is_empty());
            assert_eq!(self.allowances[queue].replace(ALLOWANCE), Some(replies.allowance));
            let mut beside = Vec::new();
            for op in batch.iter() {
                let place = place_of(&op);
                assert_eq!(self.executed[place], None, "{place} was sent twice");
                self.check_begin(place, &beside);
                beside.push(place);
            }
            self.under.push_back(OutstandingRequest::Batch(queue, batch, replies));
        }
    }

    fn answer(&mut self, turn: Turn) {
        let Some(under) = self.under.remove(turn.which % self.under.len()) else { return };
        self.clock += 1;
        match under {
            OutstandingRequest::Transaction(number) => {
                let place = self.transaction_position(number);
                self.executed[place] = Some(self.clock);
                self.expected_replies[place] = vec![place as u8; turn.bytes];
                self.in_flight.end(number, self.expected_replies[place].clone());
            }
            OutstandingRequest::Batch(queue, batch, mut replies) => {
                // From `first` onwards, defer every second operation and any operation that
                // overlaps a deferred one.
                let first = batch.len().saturating_sub(turn.left);
                let (mut left, mut answers) = (Vec::new(), Vec::new());
                for (index, op) in batch.iter().enumerate() {
                    let place = place_of(&op);
                    let overlaps = |at: &usize| self.sent[*at].overlaps(&self.sent[place]);
                    if (index >= first && index % 2 == first % 2) || left.iter().any(overlaps) {
                        left.push(place);
                        answers.push(None);
                        continue;
                    }
                    self.executed[place] = Some(self.clock);
                    self.expected_replies[place] = vec![place as u8; turn.bytes];
                    answers.push(Some(self.expected_replies[place].clone()));
                }
                let parts = answers
                    .iter()
                    .map(|answer| answer.as_deref().map_or(OpResult::Deferred, OpResult::Answered));
                let gathered = Replies::gather(parts, |_, _| {});
                replies.clone_from(&gathered);
                if turn.bytes > ALLOWANCE as usize {
                    replies.set_needed(turn.bytes);
                    self.allowances[queue].take_if(|_| !left.is_empty());
                }
                assert_eq!(self.in_flight.complete_batch(queue, batch, replies), !left.is_empty());
            }
        }
        self.most_held = self.most_held.max(self.in_flight.buffered);
    }
}

fn place_of(op: &Op<'_>) -> usize {
    u32::from_le_bytes(op.args.get(1).try_into().unwrap()) as usize
}

fn trace(sent: Vec<Sent>, mutes: Vec<bool>, turns: Vec<Turn>, into: bool) {
    let mut trace = InFlightHarness::new(sent, &mutes);
    let mut turns = turns.into_iter().cycle();
    let (mut collected, mut out) = (0, Vec::new());
    let mut in_order = Vec::new();
    loop {
        if into {
            trace.in_flight.collect_into(&mut out);
        } else {
            trace.in_flight.collect(|place, reply, is_wanted| {
                assert_eq!(place, collected, "replies come in the order of the commands");
                assert_eq!(is_wanted, mutes.get(place) != Some(&true));
                collected += 1;
                in_order.push(reply.to_vec());
            });
        }
        if trace.in_flight.is_done() {
            break;
        }
        trace.start();
        // The awaited lane, if there is one, must have a batch in flight.
        let helps = |under: &OutstandingRequest| match (trace.in_flight.awaited(), under) {
            (None, _) => true,
            (Some(queue), OutstandingRequest::Batch(away, ..)) => queue == *away,
            (Some(_), OutstandingRequest::Transaction(_)) => false,
        };
        assert!(trace.under.iter().any(helps), "nothing is in flight, but replies are missing");
        let turn = turns.next().unwrap();
        trace.answer(turn);
    }
    let wanted = |place: &usize| mutes.get(*place) != Some(&true);
    let expected = |place: usize| match trace.sent[place] {
        Sent::Immediate => format!("own {place}").into_bytes(),
        _ => trace.expected_replies[place].clone(),
    };
    let places = 0..trace.sent.len();
    if into {
        let expected: Vec<u8> = places.filter(wanted).flat_map(expected).collect();
        assert_eq!(out, expected);
    } else {
        assert_eq!(in_order, places.map(expected).collect::<Vec<_>>());
    }
    // Each lane and each transaction may deliver one more response while an earlier reply is
    // outstanding.
    let once = 60 * trace.sent.len();
    assert!(trace.most_held <= HELD_MAX + once, "{} bytes are held", trace.most_held);
    assert_eq!(trace.in_flight.buffered, 0);
    assert_eq!(trace.in_flight.suspended, 0);
    trace.in_flight.clear(KEEP_BYTES_MAX);
    assert!(trace.in_flight.is_empty() && trace.in_flight.is_done());
}

fn scenarios(
    has_transactions: bool,
) -> impl Strategy<Value = (Vec<Sent>, Vec<bool>, Vec<Turn>, bool)> {
    let mutes = prop_oneof![
        2 => Just(Vec::new()),
        1 => prop::collection::vec(prop::bool::weighted(0.2), 24),
    ];
    let sent = prop::collection::vec(sent(has_transactions), 1..24);
    // Include a step that defers nothing, or the test might never terminate.
    let turns = prop::collection::vec(turn(), 1..24).prop_map(|mut turns| {
        turns.push(Turn { which: 0, left: 0, bytes: 1 });
        turns
    });
    (sent, mutes, turns, prop::bool::ANY)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, failure_persistence: None, ..ProptestConfig::default() })]

    /// For any response order and any deferrals, each command is executed once, after the earlier
    /// commands that it overlaps with, and the replies are returned in order.
    #[test]
    fn operations_are_executed_once_and_answered_in_order((sent, mutes, turns, into) in scenarios(false)) {
        trace(sent, mutes, turns, into);
    }

    /// The same property holds when transactions are mixed in.
    #[test]
    fn transactions_keep_their_place_among_operations((sent, mutes, turns, into) in scenarios(true)) {
        trace(sent, mutes, turns, into);
    }
}

/// Completes a lane's batch. `bytes` has the reply size of each operation, or `None` to defer it.
fn reply(in_flight: &mut InFlight, queue: usize, batch: Batch, bytes: &[Option<usize>]) {
    let answers: Vec<Option<Vec<u8>>> =
        bytes.iter().map(|bytes| bytes.map(|bytes| vec![b'.'; bytes])).collect();
    let parts = answers
        .iter()
        .map(|answer| answer.as_deref().map_or(OpResult::Deferred, OpResult::Answered));
    let replies = Replies::gather(parts, |_, _| {});
    in_flight.complete_batch(queue, batch, replies);
}

#[test]
fn single_lane_replies_are_not_copied() {
    let mut trace = InFlightHarness::new(vec![Sent::Op(1), Sent::Op(4), Sent::Op(1)], &[]);
    let (batch, mut replies) = trace.in_flight.send(1).unwrap();
    [b"one".as_slice(), b"two", b"three"].iter().for_each(|reply| replies.push(reply));
    let lies_at = replies.bytes.as_ptr();
    trace.in_flight.complete_batch(1, batch, replies);
    let mut out = Vec::new();
    trace.in_flight.collect_into(&mut out);
    assert_eq!((out.as_slice(), out.as_ptr()), (b"onetwothree".as_slice(), lies_at));
    assert!(trace.in_flight.is_done());
}

#[test]
fn full_buffer_resends_only_blocking_operations() {
    // Lane 1 defers its operations, while the replies of lanes 0 and 2 exceed the buffer limit.
    let mut trace = InFlightHarness::new([1, 0, 4, 2, 7].map(Sent::Op).to_vec(), &[]);
    let in_flight = &mut trace.in_flight;
    let mut batches: Vec<Batch> =
        (0..LANES).map(|queue| in_flight.send(queue).unwrap().0).collect();
    reply(in_flight, 2, batches.remove(2), &[Some(HELD_MAX + 1)]);
    reply(in_flight, 1, batches.remove(1), &[None, None, None]);
    reply(in_flight, 0, batches.remove(0), &[Some(1)]);
    in_flight.collect(|place, _, _| panic!("{place} ran before an earlier command was answered"));
    let (batch, _) = in_flight.send(1).unwrap();
    assert_eq!(batch.iter().map(|op| place_of(&op)).collect::<Vec<_>>(), [0]);
    reply(in_flight, 1, batch, &[Some(1)]);
    let mut left = Vec::new();
    in_flight.collect(|place, _, _| left.push(place));
    assert_eq!(left, [0, 1]);
    assert_eq!(in_flight.awaited(), Some(1));
    let (batch, _) = in_flight.send(1).unwrap();
    assert_eq!(
        batch.iter().map(|op| place_of(&op)).collect::<Vec<_>>(),
        [2],
        "too much is still pending"
    );
    reply(in_flight, 1, batch, &[Some(1)]);
    in_flight.collect(|place, _, _| left.push(place));
    assert_eq!(left, [0, 1, 2, 3]);
    assert_eq!(in_flight.send(1).unwrap().0.len(), 1);
}

#[test]
fn deferred_transactions_resume_in_order_as_far_as_they_fit() {
    let mut sent: Vec<Sent> = (0..4).map(|key| Sent::Transaction(vec![key])).collect();
    sent.push(Sent::Op(1));
    let in_flight = &mut InFlightHarness::new(sent, &[]).in_flight;
    assert_eq!(in_flight.start(), [0, 1, 2, 3]);
    (1..4).for_each(|number| in_flight.defer(number, 100));
    assert_eq!(in_flight.needed(), None, "an earlier reply is missing");
    in_flight.end(0, vec![]);
    in_flight.collect(|_, _, _| {});
    assert_eq!((in_flight.needed(), in_flight.resume(250)), (Some(100), vec![1, 2]));
    assert!(in_flight.start().is_empty() && in_flight.send(1).is_none(), "its key is still in use");
    (1..3).for_each(|number| in_flight.end(number, vec![]));
    in_flight.collect(|_, _, _| {});
    assert_eq!((in_flight.needed(), in_flight.resume(1)), (Some(100), vec![3]));
    assert_eq!(in_flight.needed(), None);
}
