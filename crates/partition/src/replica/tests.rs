//! Tests that two replicas of one log have the same state, regardless of the local reads that each
//! serves.

use super::*;
use crate::record::EntryWriter;
use crate::replica::locked::LockedHashes;
use bytes::Bytes;
use quorate_base::ids::Age;
use quorate_batch::machine::Scope;
use quorate_batch::{Batch, OpCode, OpHead, OpResult};
use quorate_commands::{Redis, seal};
use quorate_testkit::rng::SeededRng;
use quorate_txn::protocol::LockKey;
use quorate_txn::protocol::{Lock, Mode, ToPartition, TxnPart};
use std::collections::BTreeSet;

pub(crate) const ID: PartitionId = PartitionId(3);

pub(crate) fn hasher() -> KeyHasher {
    KeyHasher::new(11)
}

pub(crate) fn replica() -> Replica<Redis> {
    Replica::new(ID, hasher())
}

pub(crate) fn code(name: &str) -> OpCode {
    let codes = include_str!("../../../commands/src/codes.txt");
    let found = codes.lines().find_map(|line| {
        let (code, known) = line.split_once(' ')?;
        (known == name).then(|| OpCode(code.parse().unwrap()))
    });
    found.unwrap_or_else(|| panic!("unknown command {name}"))
}

/// A seeded generator of random log entries with a wide mix of mutations.
pub(crate) struct LogGenerator {
    pub rng: SeededRng,
    writer: EntryWriter,
    timestamp: Millis,
    sequence: u64,
    open: Vec<TxnId>,
    keys: u64,
}

impl LogGenerator {
    pub(crate) fn new(seed: u64, keys: u64) -> LogGenerator {
        LogGenerator {
            rng: SeededRng::new(seed),
            writer: EntryWriter::new(),
            timestamp: Millis(1_000_000),
            sequence: 0,
            open: Vec::new(),
            keys,
        }
    }

    fn key(&mut self) -> Vec<u8> {
        format!("key:{}", self.rng.range(0..self.keys)).into_bytes()
    }

    fn value(&mut self) -> Vec<u8> {
        let len = match self.rng.range(0..50) {
            0 => 2_000 + self.rng.range(0..200),
            1 => 5_000 + self.rng.range(0..50_000),
            _ => self.rng.range(0..100),
        };
        vec![self.rng.range(0..256) as u8; len as usize]
    }

    fn table(&mut self) -> TableIndex {
        TableIndex::new(u8::from(self.rng.one_in(4))).unwrap()
    }

    fn push(&mut self, batch: &mut Batch, name: &str, args: &[&[u8]]) {
        let hash = if name.ends_with("db") || name.ends_with("all") || args.is_empty() {
            0
        } else {
            hasher().hash(args[0])
        };
        let table = self.table();
        let head = OpHead { code: code(name), partition: ID, table, resp3: false, hash };
        batch.push(head, args.iter().copied());
    }

    /// Generates one operation on a key or, rarely, on the whole partition.
    pub(crate) fn op(&mut self) -> Batch {
        let (key, value) = (self.key(), self.value());
        let number = |number: u64| number.to_string().into_bytes();
        let later = number(1 + self.rng.range(0..3_000));
        let (offset, digit) = (number(self.rng.range(0..200)), number(self.rng.range(0..9)));
        let mut batch = Batch::new();
        let (name, args): (&str, Vec<&[u8]>) = match self.rng.range(0..1_000) {
            0 => ("flushdb", vec![]),
            1..3 => ("swapdb", vec![b"0", b"1"]),
            3 => ("flushall", vec![]),
            4..60 => ("get", vec![&key]),
            60..100 => ("set", vec![&key, &value, b"PX", &later]),
            100..150 => ("append", vec![&key, &value]),
            150..200 => ("setrange", vec![&key, &offset, &value]),
            200..400 => ("del", vec![&key]),
            400..440 => ("pexpire", vec![&key, &later]),
            440..460 => ("persist", vec![&key]),
            460..480 => ("getdel", vec![&key]),
            480..500 => ("incrby", vec![&key, &digit]),
            500..520 => ("dbsize", vec![]),
            520..540 => ("setbit", vec![&key, &offset, b"1"]),
            _ => ("set", vec![&key, &value]),
        };
        self.push(&mut batch, name, &args);
        batch
    }

    fn prepare(&mut self) {
        self.sequence += 1;
        let node = NodeId(1 + self.rng.range(0..3) as u16);
        let txn = TxnId { node, incarnation: Incarnation(1), sequence: self.sequence, attempt: 1 };
        let mut batch = Batch::new();
        for _ in 0..1 + self.rng.range(0..3) {
            let op = self.op();
            op.iter().for_each(|op| batch.push_op(&op));
        }
        let mut lock_requests = Vec::new();
        for op in batch.iter() {
            let access = Redis::access(op.head.code);
            if Redis::scope(op.head.code) != Scope::Keys {
                lock_requests.push(LockRequest { key: LockKey::Whole, access });
            }
            Redis::keys(&op, &mut |table, key| {
                lock_requests.push(LockRequest { key: LockKey::Key(table, key.to_vec()), access });
            });
        }
        let primary = PartitionId(ID.0 + self.rng.range(0..2) as u32);
        let prepare = Prepare {
            txn,
            age: Age { time: self.sequence, node, tie: 0 },
            primary,
            primary_incarnation: Incarnation(1),
            participants: [ID, PartitionId(ID.0 + 1)].into_iter().collect(),
            voters: 0,
            checked: None,
            synced: false,
            term: None,
            part: TxnPart::from(batch),
            done_below: self.sequence.saturating_sub(20 + self.rng.range(0..20)),
            is_direct: false,
            is_move: false,
        };
        self.writer.prepare(&prepare, &lock_requests);
        self.open.push(txn);
    }

    /// Generates the next log entry.
    pub(crate) fn entry(&mut self) -> Bytes {
        self.timestamp.0 += self.rng.range(0..20);
        for _ in 0..1 + self.rng.range(0..12) {
            let open = (!self.open.is_empty()).then(|| self.rng.below(self.open.len()));
            match (self.rng.range(0..40), open) {
                (0, _) => {
                    let (table, key) = (self.table(), self.key());
                    self.writer.expire(table, &key);
                }
                (1, _) if self.open.len() < 6 => self.prepare(),
                (2..5, Some(open)) => {
                    let decision =
                        if self.rng.one_in(4) { Decision::Abort } else { Decision::Commit };
                    self.writer.decide(self.open[open], decision);
                    if self.rng.range(0..3) > 0 {
                        self.open.swap_remove(open);
                    }
                }
                (5, Some(open)) => {
                    self.writer.applied(&[self.open[open]], PartitionId(ID.0 + 1));
                }
                (6, _) if self.rng.one_in(30) => {
                    self.writer.new_incarnation(NodeId(3), Incarnation(2))
                }
                _ => self.op().iter().for_each(|op| self.writer.run(&op)),
            }
        }
        self.writer.take(self.timestamp)
    }

    /// Generates an entry that sets `many` keys.
    pub(crate) fn bulk(&mut self, many: u64) -> Bytes {
        for number in 0..many {
            let (key, value) = (format!("key:{number}").into_bytes(), self.value());
            let mut batch = Batch::new();
            self.push(&mut batch, "set", &[&key, &value]);
            self.writer.run(&batch.op(0));
        }
        self.writer.take(self.timestamp)
    }

    /// Performs random leader-only actions that must not affect the replicated state.
    pub(crate) fn local(&mut self, replica: &mut Replica<Redis>) {
        let timestamp =
            Millis(replica.last_timestamp().0.max(self.timestamp.0) + self.rng.range(0..5_000));
        for _ in 0..self.rng.range(0..6) {
            let op = self.op();
            if Redis::access(op.head(0).code) == Access::Read {
                replica.engine.read(&op.op(0), timestamp, &mut Vec::new());
            }
            let (table, key) = (self.table(), self.key());
            let lock_key = LockKey::Key(table, key);
            replica
                .engine
                .key_snapshots(&[LockRequest { key: lock_key, access: Access::Read }], timestamp);
        }
        replica.engine.sweep(TableIndex::default(), 0, 100, timestamp);
        replica.engine.expired();
        replica.txns.done_below(
            NodeId(1 + self.rng.range(0..3) as u16),
            Incarnation(1),
            self.sequence,
        );
        replica.engine.reset_watches(Incarnation(self.rng.range(0..9)));
    }
}

#[test]
fn local_reads_do_not_make_replicas_diverge() {
    for seed in 0..30 {
        let mut generator = LogGenerator::new(seed, 300);
        let (mut leader, mut follower) = (replica(), replica());
        let (mut led, mut followed) = (ApplyResults::default(), ApplyResults::default());
        for _ in 0..300 {
            let entry = generator.entry();
            generator.local(&mut leader);
            leader.apply_entry(&entry, true, &mut led).unwrap();
            follower.apply_entry(&entry, false, &mut followed).unwrap();
            assert!(followed.replies.is_empty());
            assert_eq!(led.applied.len(), followed.applied.len());
        }
        assert_eq!(leader.dump(), follower.dump(), "seed {seed}");
        assert_eq!(leader.digest(), follower.digest());
        assert_eq!(leader.txns.locked, follower.txns.locked);
        assert_eq!(leader.last_timestamp(), follower.last_timestamp());
    }
}

#[test]
fn digest_distinguishes_different_states() {
    let mut generator = LogGenerator::new(1, 300);
    let mut replica = replica();
    let mut answers = ApplyResults::default();
    let mut digests = BTreeSet::new();
    for _ in 0..100 {
        replica.apply_entry(&generator.bulk(1), false, &mut answers).unwrap();
        digests.insert(replica.digest());
    }
    assert!(digests.len() > 90, "{}", digests.len());
}

fn single(name: &str, args: &[&str]) -> Batch {
    let mut batch = Batch::new();
    let hash = args.first().map_or(0, |key| hasher().hash(key.as_bytes()));
    let head = OpHead {
        code: code(name),
        partition: ID,
        table: TableIndex::default(),
        resp3: false,
        hash,
    };
    batch.push(head, args.iter().map(|arg| arg.as_bytes()));
    batch
}

fn part(batch: Batch, sequence: u64, done_below: u64) -> (Prepare, Vec<LockRequest>) {
    let mut lock_requests = Vec::new();
    for op in batch.iter() {
        Redis::keys(&op, &mut |table, key| {
            let lock_key = LockKey::Key(table, key.to_vec());
            lock_requests.push(LockRequest { key: lock_key, access: Redis::access(op.head.code) });
        });
    }
    let txn = TxnId { node: NodeId(1), incarnation: Incarnation(5), sequence, attempt: 1 };
    let prepare = Prepare {
        txn,
        age: Age { time: sequence, node: NodeId(1), tie: 0 },
        primary: ID,
        primary_incarnation: Incarnation(1),
        participants: [ID, PartitionId(9)].into_iter().collect(),
        voters: 0,
        checked: None,
        synced: false,
        term: None,
        part: TxnPart::from(batch),
        done_below,
        is_direct: false,
        is_move: false,
    };
    (prepare, lock_requests)
}

/// An error may claim that an operation was not executed only if that is true.
#[test]
fn write_with_oversized_reply_is_not_reported_as_rejected() {
    let mut replica = replica();
    let mut writer = EntryWriter::new();
    for (name, args) in [("set", &["a", "1"][..]), ("get", &["a"]), ("getset", &["a", "2"])] {
        writer.run(&single(name, args).op(0));
    }
    let mut answers = ApplyResults { waiting: REPLIES_BYTES_MAX, ..ApplyResults::default() };
    replica.apply_entry(&writer.take(Millis(5)), true, &mut answers).unwrap();
    let too_large = "-UNKNOWN the write was applied, but its reply is too large to return\r\n";
    assert_eq!(answers.replies.get(0), too_large.as_bytes());
    assert_eq!(answers.replies.result(1), OpResult::Deferred, "a read can be retried");
    assert_eq!(answers.replies.get(2), too_large.as_bytes());
    let mut value = Vec::new();
    replica.engine.read(&single("get", &["a"]).op(0), Millis(6), &mut value);
    assert_eq!(value, b"$1\r\n2\r\n");
}

#[test]
fn each_write_of_an_entry_is_replayed_at_its_own_time() {
    let (mut replica, mut writer) = (replica(), EntryWriter::new());
    for (time, name, args) in
        [(100, "psetex", &["a", "5", "7"][..]), (104, "incr", &["a"]), (105, "incr", &["a"])]
    {
        writer.set_time(Millis(time));
        writer.run(&single(name, args).op(0));
    }
    let mut answers = ApplyResults::default();
    replica.apply_entry(&writer.take(Millis(200)), true, &mut answers).unwrap();
    assert_eq!(answers.replies.bytes, b"+OK\r\n:8\r\n:1\r\n");
    assert_eq!(replica.last_timestamp(), Millis(105));
}

/// The reads of an eventual table can run from the log, after a write has enlarged their value.
#[test]
fn logged_reads_are_skipped_once_their_replies_are_large() {
    let (mut replica, mut writer) = (replica(), EntryWriter::new());
    let offset = ((4 << 20) - 1).to_string();
    writer.run(&single("setrange", &["a", &offset, "v"]).op(0));
    (0..20).for_each(|_| writer.run(&single("get", &["a"]).op(0)));
    writer.run(&single("incr", &["b"]).op(0));
    let mut answers = ApplyResults::default();
    replica.apply_entry(&writer.take(Millis(1)), true, &mut answers).unwrap();
    assert_eq!(answers.replies.deferred, [17, 18, 19, 20]);
    assert_eq!(answers.replies.result(21), OpResult::Answered(b":1\r\n"));
}

/// A small transaction can produce replies that are too large to send. Its vote reports this, and
/// the following abort leaves no changes.
#[test]
fn replies_of_a_txn_part_are_bounded() {
    const BYTES: usize = 16 << 20;
    const READS: usize = 10;
    let mut replica = replica();
    let mut writer = EntryWriter::new();
    writer.run(&single("set", &["a", &"v".repeat(BYTES)]).op(0));
    let mut batch = single("incr", &["b"]);
    (0..READS).for_each(|_| batch.push_op(&single("get", &["a"]).op(0)));
    batch.push_op(&single("incr", &["b"]).op(0));
    let (prepare, lock_requests) = part(batch, 7, 0);
    writer.prepare(&prepare, &lock_requests);
    let mut answers = ApplyResults::default();
    replica.apply_entry(&writer.take(Millis(5)), true, &mut answers).unwrap();
    assert_eq!(answers.applied, [Applied::ReplyTooLarge]);
    writer.decide(prepare.txn, Decision::Abort);
    replica.apply_entry(&writer.take(Millis(6)), true, &mut answers).unwrap();
    assert_eq!(answers.applied, [Applied::Decided(Decision::Abort)]);
    assert!(replica.txns.intents().is_empty());
    let mut value = Vec::new();
    replica.engine.read(&single("get", &["b"]).op(0), Millis(7), &mut value);
    assert_eq!(value, b"$-1\r\n");
}

#[test]
fn dry_run_changes_nothing_and_leaves_no_garbage() {
    let mut replica = replica();
    let push = single("rpush", &["list", &"v".repeat(1_000)]);
    (0..200).for_each(|_| replica.run(&push.op(0), Millis(5), &mut Vec::new()));
    let (before, hash) = (replica.digest(), replica.tables().hasher().hash(b"list"));
    let watches = &mut replica.tables_mut().observers.watches;
    let version = watches.watch(TableIndex::default(), hash, None, Millis(5));
    for (name, args) in [("lpop", &["list"][..]), ("del", &["list"]), ("flushdb", &[])] {
        replica.engine.evaluate(single(name, args).as_batch_ref(), Millis(5)).unwrap();
        assert_eq!((replica.digest(), replica.tables().garbage_bytes()), (before, 0), "{name}");
        let key = (TableIndex::default(), &b"list"[..]);
        assert!(replica.tables().is_unchanged(key, version, Millis(5)), "{name}");
    }
}

#[test]
fn replaced_copies_do_not_pile_up() {
    let mut replica = replica();
    let push = single("rpush", &["list", &"v".repeat(1_000)]);
    (0..200).for_each(|_| replica.run(&push.op(0), Millis(5), &mut Vec::new()));
    let (one, copy) = (replica.tables().bytes(), single("copy", &["list", "other", "REPLACE"]));
    (0..100).for_each(|_| replica.run(&copy.op(0), Millis(5), &mut Vec::new()));
    let copies = replica.tables().bytes() / one;
    assert!((2..=4).contains(&copies), "the tables count {copies} copies");
}

#[test]
fn write_to_a_locked_key_is_applied_and_counted() {
    let mut replica = replica();
    let mut answers = ApplyResults::default();
    let mut writer = EntryWriter::new();
    let (prepare, lock_requests) = part(single("set", &["a", "2"]), 7, 0);
    let run = |writer: &mut EntryWriter, name, args: &[&str]| {
        writer.run(&single(name, args).op(0));
    };
    run(&mut writer, "set", &["a", "1"]);
    run(&mut writer, "incr", &["b"]);
    writer.prepare(&prepare, &lock_requests);
    run(&mut writer, "incr", &["a"]);
    run(&mut writer, "incr", &["b"]);
    writer.expire(TableIndex::default(), b"a");
    writer.decide(prepare.txn, Decision::Commit);
    run(&mut writer, "get", &["a"]);
    run(&mut writer, "get", &["nothing"]);
    replica.apply_entry(&writer.take(Millis(5)), true, &mut answers).unwrap();
    let replies: Vec<String> = (0..answers.replies.len())
        .map(|index| answers.replies.get(index).escape_ascii().to_string())
        .collect();
    assert_eq!(replies, [r"+OK\r\n", r":1\r\n", r":2\r\n", r":2\r\n", r"$1\r\n2\r\n", r"$-1\r\n"]);
    let mut vote = Replies::default();
    vote.push(b"+OK\r\n");
    let applied = [Applied::Voted(vote), Applied::Done, Applied::Decided(Decision::Commit)];
    assert_eq!(answers.applied, applied);
    assert_eq!(replica.faults(), 2);
    assert_eq!(replica.txns.locked, LockedHashes::default());
    assert_eq!(replica.txns.outcomes().len(), 1, "the other participant has to confirm");
}

/// Only a leader records keyspace events, and it looks at a stream before the command does.
#[test]
fn recording_events_does_not_change_what_a_write_does() {
    let [with_events, without] = [true, false].map(|records| {
        let mut replica = replica();
        replica.tables_mut().observers.record_events(records);
        for (time, name, args) in
            [(1, "psetex", &["a", "5", "v"][..]), (9, "xadd", &["a", "no-id", "field", "value"])]
        {
            replica.run(&single(name, args).op(0), Millis(time), &mut Vec::new());
        }
        replica.dump()
    });
    assert_eq!(with_events, without);
}

#[test]
fn a_prepare_over_another_intent_is_refused() {
    let mut replica = replica();
    let mut apply = |batch: Batch, sequence| {
        let (prepare, lock_requests) = part(batch, sequence, 0);
        replica.apply(
            Mutation::Prepare(Box::new(prepare), &lock_requests),
            Millis(1),
            &mut Vec::new(),
        )
    };
    assert!(matches!(apply(single("get", &["a"]), 1), Applied::Voted(_)));
    assert!(matches!(apply(single("get", &["a"]), 2), Applied::Voted(_)), "reads share a key");
    assert_eq!(apply(single("set", &["a", "1"]), 3), Applied::Refused);
    assert!(matches!(apply(single("set", &["b", "1"]), 4), Applied::Voted(_)));
    assert_eq!(apply(single("get", &["b"]), 5), Applied::Refused);
}

#[test]
fn only_the_log_decides_which_prepares_are_rejected() {
    let (mut one, mut other) = (replica(), replica());
    let apply = |replica: &mut Replica<Redis>, mutation: Mutation<'_>| {
        replica.apply(mutation, Millis(1), &mut Vec::new())
    };
    // Only one replica receives the watermark. That may stop a proposal, but must not reject a
    // logged prepare.
    let (late, lock_requests) = part(single("set", &["a", "1"]), 3, 0);
    one.txns.done_below(NodeId(1), Incarnation(5), 10);
    assert!(one.txns.is_finished(late.txn) && !other.txns.is_finished(late.txn));
    for replica in [&mut one, &mut other] {
        let applied = apply(replica, Mutation::Prepare(Box::new(late.clone()), &lock_requests));
        assert!(matches!(applied, Applied::Voted(_)));
        apply(replica, Mutation::Decide(late.txn, Decision::Abort));
    }
    // A logged watermark applies to both replicas.
    let (next, next_locks) = part(single("set", &["b", "1"]), 12, 11);
    let (later, later_locks) = part(single("set", &["c", "1"]), 10, 0);
    for replica in [&mut one, &mut other] {
        apply(replica, Mutation::Prepare(Box::new(next.clone()), &next_locks));
        assert!(replica.txns.is_finished(later.txn));
        let refused = apply(replica, Mutation::Prepare(Box::new(later.clone()), &later_locks));
        assert_eq!(refused, Applied::Refused);
        apply(replica, Mutation::Began(NodeId(1), Incarnation(6)));
        let (old, lock_requests) = part(single("set", &["d", "1"]), 99, 0);
        assert_eq!(
            apply(replica, Mutation::Prepare(Box::new(old.clone()), &lock_requests)),
            Applied::Refused
        );
    }
    assert_eq!(one.dump(), other.dump());
}

#[test]
fn applied_timestamps_never_decrease() {
    let (mut one, mut other) = (replica(), replica());
    let mut writer = EntryWriter::new();
    let mut answers = ApplyResults::default();
    for (timestamp, name, args) in [
        (500, "set", vec!["a", "1", "PX", "100"]),
        // An older timestamp is replaced by the latest one, so this runs at 500.
        (100, "append", vec!["a", "2"]),
        (600, "append", vec!["a", "3"]),
    ] {
        writer.run(&single(name, &args).op(0));
        let entry = writer.take(Millis(timestamp));
        for replica in [&mut one, &mut other] {
            replica.apply_entry(&entry, true, &mut answers).unwrap();
        }
    }
    assert_eq!(one.dump(), other.dump());
    assert_eq!((one.last_timestamp(), other.last_timestamp()), (Millis(600), Millis(600)));
    let mut reply = Vec::new();
    one.engine.read(&single("get", &["a"]).op(0), Millis(600), &mut reply);
    assert_eq!(reply, b"$1\r\n3\r\n", "it expired at 600 and was recreated");
}

#[test]
fn damaged_entries_never_panic() {
    let mut generator = LogGenerator::new(5, 50);
    for _ in 0..60 {
        let entry = generator.entry();
        let mut damaged = entry.to_vec();
        let at = generator.rng.below(entry.len());
        for flip in [0x01, 0x80, 0xff] {
            damaged[at] = entry[at] ^ flip;
            let mut replica = replica();
            // The corruption is either reported or yields a different valid entry.
            let _ = replica.apply_entry(&damaged, true, &mut ApplyResults::default());
        }
        assert!(
            replica()
                .apply_entry(&entry[..entry.len() - 1], true, &mut ApplyResults::default())
                .is_err()
        );
    }
}

#[test]
fn unknown_operation_fails_the_entry() {
    let mut batch = single("set", &["a", "1"]);
    let head = OpHead { code: OpCode(9_999), ..batch.head(0) };
    batch.push(head, []);
    let mut writer = EntryWriter::new();
    batch.iter().for_each(|op| writer.run(&op));
    let mut replica = replica();
    let applied = replica.apply_entry(&writer.take(Millis(1)), true, &mut ApplyResults::default());
    assert_eq!(applied.unwrap_err().problem, "unknown operation");
    assert_eq!(
        replica.tables().keyspace.len(TableIndex::default()),
        0,
        "nothing of the section was run"
    );
}

#[test]
fn unknown_operation_from_a_peer_is_detected_before_logging() {
    let known = single("set", &["a", "1"]);
    let mut unknown = known.clone();
    unknown.push(OpHead { code: OpCode(9_999), ..known.head(0) }, []);
    for (batch, expected) in [(known, true), (unknown, false)] {
        let (prepare, _) = part(batch.clone(), 1, 0);
        let lock = Lock {
            txn: prepare.txn,
            age: prepare.age,
            mode: Mode::Read,
            part: TxnPart { batch, ..TxnPart::default() },
            done_below: 0,
            pinned: None,
            allowance: 0,
        };
        for message in [ToPartition::Prepare(Box::new(prepare)), ToPartition::Lock(Box::new(lock))]
        {
            assert_eq!(message.is_known::<Redis>(), expected, "{message:?}");
        }
    }
}

#[test]
fn vote_on_a_seal_depends_on_cancellations_but_not_on_earlier_votes() {
    let mut replica = replica();
    replica.run(&seal::cancellation(ID, 7).op(0), Millis(1), &mut Vec::new());
    let votes = [7, 8, 8, 7].map(|attempt| {
        let (_, part) = &seal::transaction(&[ID], attempt).parts[0];
        replica.engine.evaluate(part.batch.as_batch_ref(), Millis(2)).unwrap().bytes == b"+OK\r\n"
    });
    assert_eq!(votes, [false, true, true, false]);
}
