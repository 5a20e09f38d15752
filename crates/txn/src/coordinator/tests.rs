//! Golden tests of one Coordinator, and tests of its limits.

use super::*;
use crate::protocol::{LockKey, LockRequest};
use quorate_base::ids::TableIndex;
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_store::key_state::HeldValue;
use quorate_store::tables::Access;
use quorate_store::value::ValueBuf;
use quorate_testkit::golden::Args;
use quorate_testkit::lists::{EXPIRE, FAILED, Lists, SEAL};
use std::error::Error;
use std::fmt::Write;

/// Runs golden tests against the Coordinator of node 1 of 3. Node 1 leads partition 0, node 2 leads
/// partition 1, and so on.
struct CoordinatorRunner(Transactions<Lists>);

/// Appends to each gathered key if all of them are absent. Needs the key of partition 2 too if an
/// operation names it.
#[derive(Debug)]
struct AppendIfAbsent;

impl Evaluate for AppendIfAbsent {
    fn evaluate(&self, ops: &Batch, reads: Vec<LockedRead>) -> NextStep {
        let (ids, last) = (Vec::from_iter(reads.iter().map(|read| read.partition)), PartitionId(2));
        if ops.op(0).args.iter().any(|arg| arg == key(last)) && !ids.contains(&last) {
            let parts = work(Mode::Interactive(ReadKind::Copies), &[last]).parts;
            return NextStep::Extend(parts.into_iter().collect());
        }
        let appends = reads.iter().flat_map(|read| &read.snapshots).all(|key| key.held.is_none());
        let writes = work(Mode::Write, &ids).parts.into_iter().filter(|_| appends);
        NextStep::Commit(writes.map(|(id, part)| (id, part.batch)).collect(), Replies::default())
    }
}

fn head(code: u16, partition: PartitionId) -> OpHead {
    let table = TableIndex::default();
    OpHead { code: OpCode(code), partition, table, resp3: false, hash: 0 }
}

fn key(partition: PartitionId) -> Vec<u8> {
    format!("k{partition}").into_bytes()
}

fn work(mode: Mode, partitions: &[PartitionId]) -> TxnRequest {
    let part = |id: &PartitionId| {
        let mut part = TxnPart::default();
        let lock_key = LockKey::Key(TableIndex::default(), key(*id));
        match mode {
            Mode::Read => part.batch.push(head(0, *id), [key(*id).as_slice()]),
            Mode::Write => part.batch.push(head(1, *id), [key(*id).as_slice(), b"tag1"]),
            Mode::Interactive(ReadKind::Copies | ReadKind::Shared) => {
                part.locks.push(LockRequest { key: lock_key, access: Access::Write })
            }
            Mode::Interactive(ReadKind::Replies) => {
                part.locks.push(LockRequest { key: lock_key, access: Access::Write });
                part.batch.push(head(0, *id), [key(*id).as_slice()]);
            }
        }
        (*id, part)
    };
    let mut coordinator_ops = Batch::new();
    if matches!(mode, Mode::Interactive(_)) {
        let keys: Vec<Vec<u8>> = partitions.iter().copied().map(key).collect();
        let args = keys.iter().map(Vec::as_slice).chain([b"tag1".as_slice()]);
        coordinator_ops.push(head(2, PartitionId(0)), args);
    }
    TxnRequest {
        mode,
        parts: partitions.iter().map(part).collect(),
        coordinator_ops,
        is_all_or_nothing: false,
        allowance: 0,
    }
}

fn describe(effect: &TxnEffect) -> String {
    match effect {
        TxnEffect::Partition(to, ToPartition::Lock(lock)) => {
            format!("p{to} lock attempt={} age={}", lock.txn.attempt, lock.age.time)
        }
        TxnEffect::Partition(to, ToPartition::Extend(lock, _)) => match lock.pinned {
            Some(timestamp) => format!("p{to} read again at {}", timestamp.0),
            None => format!("p{to} read again"),
        },
        TxnEffect::Partition(to, ToPartition::Prepare(prepare)) => {
            let work = if prepare.part.batch.is_empty() { "nothing" } else { "its part" };
            let Prepare { txn, primary, age, .. } = &**prepare;
            let age = age.time;
            let voters = prepare.participants.iter().take(prepare.voters.into());
            let voters: String = voters.map(|id| format!(" voter=p{id}")).collect();
            let synced = if prepare.synced { " synced" } else { "" };
            let direct = if prepare.is_direct { " direct" } else { "" };
            let timestamp = prepare.checked.filter(|timestamp| timestamp.0 > 0);
            let at = timestamp.map(|timestamp| format!(" at {}", timestamp.0)).unwrap_or_default();
            format!(
                "p{to} prepare {work}{at} attempt={} age={age} primary=p{primary}{synced}{voters}{direct}",
                txn.attempt
            )
        }
        TxnEffect::Partition(to, ToPartition::Decide(decide)) => {
            let kind = if decide.deciding { "decide" } else { "outcome" };
            format!("p{to} {kind} {:?} attempt={}", decide.decision, decide.txn.attempt)
        }
        TxnEffect::Partition(to, ToPartition::Confirm { txn, .. }) => {
            format!("p{to} confirm attempt={}", txn.attempt)
        }
        TxnEffect::Partition(to, ToPartition::Poll { txn, .. }) => {
            format!("p{to} poll attempt={}", txn.attempt)
        }
        TxnEffect::Partition(to, message) => format!("p{to} {message:?}"),
        TxnEffect::KeysLocked(client, ..) => {
            format!("client {} receives its locked keys", client.0)
        }
        TxnEffect::Reply(client, TxnResult::Done(replies)) => {
            format!("client {} done, {} replies", client.0, replies.len())
        }
        TxnEffect::Reply(client, ended) => format!("client {} {ended:?}", client.0),
    }
}

impl goldenscript::Runner for CoordinatorRunner {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut args = Args::new(command);
        let mut effects = Vec::new();
        let sequence: u64 = args.key("txn", 1)?;
        let attempt: u32 = args.key("attempt", 1)?;
        let (node, incarnation) = (NodeId(1), Incarnation(1));
        let txn = TxnId { node, incarnation, sequence, attempt };
        let at: u64 = args.key("at", 0)?;
        let now = Now { wall: Millis(at), mono: at };
        let handle = |transactions: &mut Transactions<Lists>, message, effects: &mut Vec<_>| {
            transactions.handle(message, now, effects);
        };
        match command.name.as_str() {
            "begin" => {
                let mode = match args.next::<String>()?.as_str() {
                    "read" => Mode::Read,
                    "write" => Mode::Write,
                    "conditional" => Mode::Interactive(ReadKind::Replies),
                    _ => Mode::Interactive(ReadKind::Copies),
                };
                let (is_all_or_nothing, sets_ttl) =
                    (args.key("one", false)?, args.key("ttl", false)?);
                let client = ClientId(args.key("client", 1)?);
                let ids = args.positional().into_iter().map(|word| word.parse().map(PartitionId));
                let ids = ids.collect::<Result<Vec<_>, _>>()?;
                let mut work = TxnRequest { is_all_or_nothing, ..work(mode, &ids) };
                for (id, part) in work.parts.iter_mut().filter(|_| sets_ttl) {
                    part.batch.push(head(EXPIRE.0, *id), [key(*id).as_slice()]);
                }
                self.0.begin(client, work, now, &mut effects);
            }
            // Each argument is one client's write, with one digit per partition.
            "arrive" => {
                let arrivals = args.positional().into_iter().zip(1..).map(|(word, client)| {
                    let ids: Vec<_> =
                        word.bytes().map(|digit| PartitionId((digit - b'0').into())).collect();
                    (ClientId(client), work(Mode::Write, &ids))
                });
                self.0.begin_all(arrivals.collect(), now, &mut effects);
            }
            "full" => handle(
                &mut self.0,
                ToCoordinator::Rejected { txn, refusal: Refusal::OutOfMemory },
                &mut effects,
            ),
            "granted" => {
                let length: usize = args.key("length", 0)?;
                let timestamp = Millis(args.key("stamp", 0)?);
                let next = Some(Millis(args.key("expires", 0)?)).filter(|at| at.0 > 0);
                let expiries =
                    Expiries { next, any_missing: args.key("missing", false)?, is_held: false };
                for word in args.positional() {
                    let partition = PartitionId(word.parse()?);
                    let value = b"tag0".repeat(length);
                    let mut replies = Replies::default();
                    replies.push(&[&[0; 4], &(length as u32).to_le_bytes()[..], &value].concat());
                    let held = HeldValue { value: ValueBuf::string(value), expires: None };
                    let image = KeyState {
                        table: TableIndex::default(),
                        key: key(partition),
                        held: (length > 0).then_some(held),
                        events: Vec::new(),
                    };
                    let granted = ToCoordinator::Granted {
                        txn,
                        partition,
                        term: Term(1),
                        time: 0,
                        timestamp,
                        expiries,
                        replies,
                        dropped: 0,
                        images: vec![image],
                    };
                    handle(&mut self.0, granted, &mut effects);
                }
            }
            "voted" => {
                let failed = args.key("failed", false)?;
                let mut vote = args.key("yes", true)?.then(Replies::default);
                if let Some(vote) = vote.as_mut().filter(|_| failed) {
                    vote.push(FAILED);
                }
                for word in args.positional() {
                    let (partition, vote) = (PartitionId(word.parse()?), vote.clone());
                    let voted = ToCoordinator::Voted { txn, partition, time: 0, vote };
                    handle(&mut self.0, voted, &mut effects);
                }
            }
            "confirmed" => {
                let held = args.key("held", true)?;
                for word in args.positional() {
                    let partition = PartitionId(word.parse()?);
                    let confirmed = ToCoordinator::Confirmed { txn, partition, held };
                    handle(&mut self.0, confirmed, &mut effects);
                }
            }
            "decided" => {
                let commit = args.key("commit", true)?;
                let decision = if commit { Decision::Commit } else { Decision::Abort };
                handle(&mut self.0, ToCoordinator::Decided { txn, decision }, &mut effects);
            }
            "lengthy" => handle(&mut self.0, ToCoordinator::LargeReplies { txn }, &mut effects),
            "expiring" => handle(&mut self.0, ToCoordinator::Expiring { txn }, &mut effects),
            "saturated" => handle(&mut self.0, ToCoordinator::Saturated { txn }, &mut effects),
            "pending" => {
                let partition = PartitionId(args.next()?);
                handle(&mut self.0, ToCoordinator::Pending { txn, partition }, &mut effects);
            }
            "wound" => handle(&mut self.0, ToCoordinator::Wound { txn }, &mut effects),
            "query_status" => {
                let inquire = ToCoordinator::QueryStatus { txn, requester: PartitionId(2) };
                handle(&mut self.0, inquire, &mut effects);
            }
            "class" => {
                let survives = match args.key("survives", "power".to_owned())?.as_str() {
                    "nothing" => Persistence::Nothing,
                    "process" => Persistence::Process,
                    _ => Persistence::Power,
                };
                let durability = DurabilityLevel { replicas: args.key("copies", 1)?, survives };
                self.0.set_durability_level(PartitionId(args.next()?), durability);
            }
            "up" => self.0.node_up(NodeId(args.next()?), Incarnation(1), now, &mut effects),
            "down" => self.0.node_down(NodeId(args.next()?), now, &mut effects),
            "tick" => {
                // Advance the timeout clock in small steps, so that the gap does not look like a
                // process pause.
                for ms in (0..now.mono).step_by(100) {
                    self.0.timeout_clock.advance(ms);
                }
                self.0.tick(now, &mut effects);
            }
            "busy" => self.0.node_busy(now),
            name => return Err(format!("unknown command {name}").into()),
        }
        args.end()?;
        let mut output = String::new();
        for effect in &effects {
            writeln!(output, "{}", describe(effect))?;
        }
        if effects.is_empty() {
            writeln!(output, "nothing")?;
        }
        Ok(output)
    }
}

/// In every mode, three responses that are each within the size limit can exceed it together.
#[test]
fn size_limit_applies_to_sum_of_all_responses() {
    let mebibytes = |count: usize| vec![0; count << 20];
    for mode in [
        Mode::Read,
        Mode::Write,
        Mode::Interactive(ReadKind::Copies),
        Mode::Interactive(ReadKind::Replies),
    ] {
        for (each, exceeds_cost) in [(60, false), (70, true)] {
            let homes = Topology::of_leaders([NodeId(1); 3]).view();
            let (node, incarnation) = (NodeId(1), Incarnation(1));
            let mut transactions: Transactions<Lists> =
                Transactions::new(node, incarnation, homes, Box::new(AppendIfAbsent), 100);
            let (now, mut effects) = (Now::default(), Vec::new());
            let ids = [0, 1, 2].map(PartitionId);
            transactions.begin(ClientId(1), work(mode, &ids), now, &mut effects);
            let txn = TxnId { node, incarnation, sequence: 1, attempt: 1 };
            for partition in ids {
                let mut replies = Replies::default();
                let mut images = Vec::new();
                if mode == Mode::Interactive(ReadKind::Copies) {
                    let value = mebibytes(each);
                    let held = HeldValue { value: ValueBuf::string(value), expires: None };
                    let table = TableIndex::default();
                    images.push(KeyState {
                        table,
                        key: key(partition),
                        held: Some(held),
                        events: Vec::new(),
                    });
                } else {
                    replies.bytes = mebibytes(each);
                    replies.end();
                }
                let message = match mode {
                    Mode::Write => {
                        ToCoordinator::Voted { txn, partition, time: 0, vote: Some(replies) }
                    }
                    _ => ToCoordinator::Granted {
                        txn,
                        partition,
                        term: Term(1),
                        time: 0,
                        timestamp: Millis(0),
                        expiries: Expiries::default(),
                        replies,
                        dropped: 0,
                        images,
                    },
                };
                // The last grant would start the evaluation, so send it only if it exceeds the
                // limit.
                let concludes = matches!(mode, Mode::Interactive(_));
                if !concludes || partition != ids[2] || exceeds_cost {
                    transactions.handle(message, now, &mut effects);
                }
            }
            let refused = TxnEffect::Reply(ClientId(1), TxnResult::Refused(Refusal::CostLimit));
            assert_eq!(effects.contains(&refused), exceeds_cost, "{mode:?}");
            assert_eq!(transactions.active(), usize::from(!exceeds_cost), "{mode:?}");
        }
    }
}

/// The same attempt locks the missed keys, each in its own partition, and reads all keys again.
#[test]
fn evaluation_keeps_its_locks_and_adds_missed_keys() {
    let homes = Topology::of_leaders([NodeId(1); 3]).view();
    let mut transactions: Transactions<Lists> =
        Transactions::new(NodeId(1), Incarnation(1), homes, Box::new(AppendIfAbsent), 100);
    let (now, mut effects, table) = (Now::default(), Vec::new(), TableIndex::default());
    let mut work = work(Mode::Interactive(ReadKind::Copies), &[PartitionId(0)]);
    work.coordinator_ops = Batch::new();
    work.coordinator_ops.push(head(2, PartitionId(0)), [&b"k0"[..], b"k2", b"tag1"]);
    transactions.begin(ClientId(1), work, now, &mut effects);
    let mut grant = |transactions: &mut Transactions<Lists>| {
        let mut locked = Vec::new();
        for effect in std::mem::take(&mut effects) {
            let TxnEffect::Partition(partition, message) = effect else { continue };
            let (ToPartition::Lock(lock) | ToPartition::Extend(lock, _)) = message else {
                panic!("expected a lock request: {message:?}")
            };
            assert_eq!(lock.txn.attempt, 1);
            let keys = lock.part.locks.iter().filter_map(|lock_request| match &lock_request.key {
                LockKey::Key(_, key) => Some(key.clone()),
                _ => None,
            });
            let keys: Vec<Vec<u8>> = keys.collect();
            let images = keys.iter().map(|key| KeyState {
                table,
                key: key.clone(),
                held: None,
                events: Vec::new(),
            });
            let granted = ToCoordinator::Granted {
                txn: lock.txn,
                partition,
                term: Term(1),
                time: 0,
                timestamp: Millis(0),
                expiries: Expiries::default(),
                replies: Replies::default(),
                dropped: 0,
                images: images.collect(),
            };
            locked.extend(keys.into_iter().map(|key| (partition, key)));
            transactions.handle(granted, now, &mut effects);
        }
        locked.sort();
        locked
    };
    assert_eq!(grant(&mut transactions), [(PartitionId(0), b"k0".to_vec())]);
    let all = [0, 2].map(|id| (PartitionId(id), key(PartitionId(id))));
    assert_eq!(grant(&mut transactions), all);
    let prepares = effects.iter().filter(|effect| {
        matches!(effect, TxnEffect::Partition(_, ToPartition::Prepare(prepare)) if prepare.txn.attempt == 1)
    });
    assert!(prepares.count() > 0, "{effects:?}");
}

#[test]
fn scripts() {
    let scripts = [
        "write",
        "read",
        "read_modify_write",
        "conditional",
        "one",
        "wounds",
        "votes_against",
        "lost_nodes",
        "timeouts",
        "classes",
        "one_round",
        "missing_votes",
        "group_commit",
        "timestamps",
    ];
    for name in scripts {
        let homes = Topology::of_leaders([NodeId(1), NodeId(2), NodeId(3)]).view();
        let mut script = CoordinatorRunner(Transactions::new(
            NodeId(1),
            Incarnation(1),
            homes,
            Box::new(AppendIfAbsent),
            100,
        ));
        script.0.node_up(NodeId(2), Incarnation(1), Now::default(), &mut Vec::new());
        script.0.node_up(NodeId(3), Incarnation(1), Now::default(), &mut Vec::new());
        goldenscript::run(&mut script, format!("tests/golden/txn/{name}")).unwrap();
    }
}

/// Returns a Coordinator with a timeout of 5 s. Partition 0 never responds. Partition 1 is
/// replicated, and its leader is unreachable.
fn without_second_leader() -> Transactions<Lists> {
    let homes = Topology::of_leaders([NodeId(1), NodeId(2)]).view();
    let mut transactions =
        Transactions::new(NodeId(1), Incarnation(1), homes, Box::new(AppendIfAbsent), 5000);
    let level = DurabilityLevel { replicas: 3, survives: Persistence::Power };
    transactions.set_durability_level(PartitionId(1), level);
    transactions
}

/// Describes the replies to clients among the effects.
fn replies(effects: &[TxnEffect]) -> Vec<String> {
    effects.iter().map(describe).filter(|line| line.starts_with("client")).collect()
}

#[test]
fn fail_fast_transaction_waits_only_briefly_for_locks_and_leaders() {
    let mut transactions = without_second_leader();
    let (now, mut effects) = (Now::default(), Vec::new());
    for id in 0..2 {
        let work = work(Mode::Interactive(ReadKind::Shared), &[PartitionId(id)]);
        let limits = WaitLimits::FAIL_FAST;
        transactions.begin_within(ClientId(id.into()), work.clone(), limits, now, &mut effects);
        transactions.begin(ClientId(9), work, now, &mut effects);
    }
    let mut replies_at = |ms| {
        let mut effects = Vec::new();
        transactions.tick(Now { wall: Millis(ms), mono: ms }, &mut effects);
        replies(&effects)
    };
    assert!(replies_at(249).is_empty());
    let refused = ["client 0 Refused(Locked)", "client 1 Refused(NoLeader(PartitionId(1)))"];
    assert_eq!(replies_at(250), refused);
    assert!(replies_at(500).is_empty());
}

#[test]
fn a_busy_node_does_not_prolong_the_wait_for_a_missing_leader() {
    let mut transactions = without_second_leader();
    let (work, mut effects) = (work(Mode::Write, &[PartitionId(0), PartitionId(1)]), Vec::new());
    transactions.begin(ClientId(1), work, Now::default(), &mut effects);
    let refused_at = (0..60_000).step_by(100).find(|ms| {
        let now = Now { wall: Millis(*ms), mono: *ms };
        transactions.node_busy(now);
        transactions.tick(now, &mut effects);
        replies(&effects) == ["client 1 Refused(NoLeader(PartitionId(1)))"]
    });
    assert_eq!(refused_at, Some(5000));
}

#[test]
fn blocking_attempt_waits_for_locks_until_it_is_cancelled() {
    let mut transactions = without_second_leader();
    let mut effects = Vec::new();
    for id in 0..2 {
        let work = work(Mode::Read, &[PartitionId(id)]);
        let limits = WaitLimits::BLOCKING;
        transactions.begin_within(ClientId(id.into()), work, limits, Now::default(), &mut effects);
    }
    for ms in (0..1_000).step_by(100) {
        transactions.tick(Now { wall: Millis(ms), mono: ms }, &mut effects);
    }
    assert_eq!(replies(&effects), ["client 1 Refused(NoLeader(PartitionId(1)))"]);
    transactions.cancel(ClientId(0), &mut effects);
    assert_eq!(replies(&effects)[1..], ["client 0 Refused(Locked)"]);
}

/// Begins a write on two replicated partitions, whose first prepare a saturated leader will return.
fn voting_within(limits: WaitLimits, is_seal: bool) -> (Transactions<Lists>, ToCoordinator) {
    let mut transactions = without_second_leader();
    let (node, incarnation, mut effects) = (NodeId(1), Incarnation(1), Vec::new());
    let level = DurabilityLevel { replicas: 3, survives: Persistence::Power };
    transactions.set_durability_level(PartitionId(0), level);
    transactions.node_up(NodeId(2), incarnation, Now::default(), &mut effects);
    let mut work = work(Mode::Write, &[PartitionId(0), PartitionId(1)]);
    for (id, part) in work.parts.iter_mut().filter(|_| is_seal) {
        part.batch.push(head(SEAL.0, *id), [key(*id).as_slice()]);
    }
    transactions.begin_within(ClientId(0), work, limits, Now::default(), &mut effects);
    let txn = TxnId { node, incarnation, sequence: 1, attempt: 1 };
    (transactions, ToCoordinator::Saturated { txn })
}

#[test]
fn transaction_that_was_cancelled_while_voting_is_not_attempted_again() {
    let ((mut transactions, saturated), mut effects) =
        (voting_within(WaitLimits::BLOCKING, false), Vec::new());
    transactions.cancel(ClientId(0), &mut effects);
    transactions.handle(saturated, Now::default(), &mut effects);
    assert!(replies(&effects).is_empty());
    transactions.tick(Now { wall: Millis(50), mono: 50 }, &mut effects);
    assert_eq!(replies(&effects), ["client 0 Refused(Locked)"]);
}

#[test]
fn only_a_seal_does_not_wait_for_a_saturated_leader() {
    for (is_seal, expected) in [(true, &["client 0 Refused(Locked)"][..]), (false, &[])] {
        let ((mut transactions, saturated), mut effects) =
            (voting_within(WaitLimits::SEAL, is_seal), Vec::new());
        transactions.handle(saturated, Now::default(), &mut effects);
        assert_eq!(replies(&effects), expected);
    }
}
