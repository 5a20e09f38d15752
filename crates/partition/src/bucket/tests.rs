use super::maintenance::{EXPIRE_FIELDS_MAX, EXPIRE_SHARED_STEPS_MAX};
use super::*;
use crate::replica::Replica;
use quorate_base::ids::{Age, Millis, TableIndex, TxnId};
use quorate_batch::{OpCode, OpHead, OpResult};
use quorate_commands::Redis;
use quorate_consensus::{Group, GroupConfig, Recovered};
use quorate_store::tables::Access;
use quorate_testkit::rng::SeededRng;
use quorate_txn::lock_queue::{self, LockQueue};
use quorate_txn::protocol::{
    Decide, Decision, FollowerRead, Lock, LockKey, LockRequest, Mode, Prepare, ReadKind,
    ToCoordinator, TxnPart, Watched,
};
use std::collections::VecDeque;

const SET: OpCode = OpCode(16);
const GET: OpCode = OpCode(4);
const MSET: OpCode = OpCode(13);
const TOUCH: OpCode = OpCode(50);
const UNLINK: OpCode = OpCode(53);
const GETEX: OpCode = OpCode(6);
const SETRANGE: OpCode = OpCode(19);
const SETBIT: OpCode = OpCode(29);
const COPY: OpCode = OpCode(57);
const LCS: OpCode = OpCode(22);
const MOVE: OpCode = OpCode(58);
const WATCH: OpCode = OpCode(400);

fn bucket() -> (Bucket<Redis>, KeyHasher) {
    let hasher = KeyHasher::new(7);
    let node = NodeId(1);
    let owned = [PartitionId(0), PartitionId(1)];
    (
        Bucket::new(node, Incarnation(1), Topology::of_leaders([node; 2]), &owned, hasher, 0, 1000),
        hasher,
    )
}

impl<M: StateMachine> Bucket<M> {
    /// Sets the node's memory limit to `bytes` above its usage.
    pub(crate) fn leave_room(&mut self, bytes: usize) {
        // Another Bucket holds some data, because a very low limit would leave no room at all.
        let total = memory::LIMIT_BYTES_MIN;
        self.memory.set_other_usage(memory::MemoryUsage { total, ..Default::default() });
        let node = (self.memory.measure(&mut self.partitions).total + total).saturating_add(bytes);
        self.memory
            .set_limits(&mut self.partitions, memory::MemoryLimits { node, ..Default::default() });
        self.memory.measure(&mut self.partitions);
    }
}

fn at(ms: u64) -> Now {
    Now { wall: Millis(ms), mono: ms }
}

fn run(
    bucket: &mut Bucket<Redis>,
    hasher: KeyHasher,
    code: OpCode,
    args: &[&str],
    now: u64,
) -> String {
    let mut batch = Batch::new();
    let head = OpHead {
        code,
        partition: PartitionId(args[0].len() as u32 % 2),
        table: TableIndex::default(),
        resp3: false,
        hash: hasher.hash(args[0].as_bytes()),
    };
    batch.push(head, args.iter().map(|arg| arg.as_bytes()));
    let executed = bucket.execute(batch, Replies::default(), at(now), &mut Outbox::default());
    let Executed::Done(_, replies) = executed else { panic!("no other holds a lock") };
    String::from_utf8_lossy(replies.get(0)).into_owned()
}

fn held(bucket: &Bucket<Redis>) -> usize {
    let table = TableIndex::default();
    bucket.partitions().map(|partition| partition.replica().tables().keyspace.len(table)).sum()
}

#[test]
fn active_expiry_removes_a_bounded_number_of_keys_per_tick() {
    const KEYS: usize = 100_000;
    let (mut bucket, hasher) = bucket();
    for number in 0..KEYS {
        let key = format!("key{number}");
        run(&mut bucket, hasher, SET, &[&key, "value", "PX", "1000"], 5);
        if number % 10 == 0 {
            run(&mut bucket, hasher, SET, &[&format!("stays{number}"), "value"], 5);
        }
    }
    let mut effects = Outbox::default();
    bucket.tick(at(1004), &mut effects);
    assert_eq!((held(&bucket), bucket.counts().expired), (KEYS + KEYS / 10, 0));
    let mut ticks = 0;
    let mut before = held(&bucket);
    while bucket.counts().expired < KEYS as u64 {
        bucket.tick(at(1005 + ticks), &mut effects);
        let removed = before - held(&bucket);
        assert!(ticks < 20, "the backlog shrinks quickly");
        assert!(removed <= EXPIRE_SHARED_STEPS_MAX * 1024, "no tick does too much: {removed}");
        before = held(&bucket);
        ticks += 1;
    }
    assert!(ticks > 2, "the work was spread over {ticks} ticks");
    assert_eq!(held(&bucket), KEYS / 10);
}

#[test]
fn active_expiry_removes_a_bounded_number_of_hash_fields_per_tick() {
    const FIELDS: usize = 20_000;
    let (mut bucket, _) = bucket();
    let (table, names) = (TableIndex::default(), (0..16u8).map(|number| [number]));
    let tables = bucket.partitions.iter_mut().next().unwrap().local.replica.tables_mut();
    tables.begin(Millis(5), Access::Write);
    for name in names.clone() {
        let edited = tables.edit_hash(tables.key(table, &name), |hash| {
            hash.set(b"stays", b"");
            for field in 0..FIELDS {
                hash.set_with_expiry(&field.to_le_bytes(), b"", Some(Millis(1000)));
            }
        });
        edited.unwrap();
    }
    let stored = |bucket: &Bucket<Redis>| -> usize {
        let tables = bucket.partitions().next().unwrap().replica().tables();
        let fields =
            |name: &[u8]| tables.keyspace.value_elements(table, tables.hasher().hash(name), name);
        names.clone().map(|name| fields(&name)).sum()
    };
    let mut before = stored(&bucket);
    assert_eq!(before, 16 * (FIELDS + 1));
    for tick in 0..25 {
        bucket.tick(at(1005 + tick), &mut Outbox::default());
        let removed = before - stored(&bucket);
        assert!(removed < EXPIRE_FIELDS_MAX + 1024, "no tick does too much: {removed}");
        before -= removed;
    }
    assert_eq!(before, 16);
}

#[test]
fn key_expired_on_access_is_counted_once() {
    let (mut bucket, hasher) = bucket();
    run(&mut bucket, hasher, SET, &["key", "value", "PX", "10"], 5);
    run(&mut bucket, hasher, GET, &["key"], 20);
    assert_eq!((held(&bucket), bucket.counts().expired), (0, 1));
    run(&mut bucket, hasher, SET, &["key", "value", "PX", "10"], 30);
    run(&mut bucket, hasher, SET, &["key", "other"], 50);
    assert_eq!((held(&bucket), bucket.counts().expired), (1, 2));
    bucket.tick(at(100), &mut Outbox::default());
    assert_eq!((held(&bucket), bucket.counts().expired), (1, 2));
}

/// A test harness with one partition, in memory or with a single-replica log, and its lock manager.
/// A random generator decides when grants and syncs complete.
struct SingleNodeBucket {
    bucket: Bucket<Redis>,
    hasher: KeyHasher,
    locks: LockQueue,
    rng: SeededRng,
    mono: u64,
    grants: VecDeque<Ticket>,
    unsynced: VecDeque<Persist>,
    answered: Vec<(Batch, Replies)>,
    coordinators: Vec<ToCoordinator>,
}

const PARTITION: PartitionId = PartitionId(0);
const KEYS: [&str; 3] = ["a", "b", "c"];

impl SingleNodeBucket {
    fn new(seed: u64, logged: bool) -> SingleNodeBucket {
        let hasher = KeyHasher::new(7);
        let (node, incarnation) = (NodeId(1), Incarnation(1));
        let owned: &[PartitionId] = if logged { &[] } else { &[PARTITION] };
        let mut bucket =
            Bucket::new(node, incarnation, Topology::of_leaders([node]), owned, hasher, 0, 60_000);
        if logged {
            let own = ReplicaId::new(node, 1);
            let setup = GroupConfig::new(own, [own].into(), 7);
            let group = Group::new(&setup, Recovered::default(), 0).unwrap();
            let replica = Replica::new(PARTITION, hasher);
            bucket.place(Partition::replicated(PARTITION, node, incarnation, replica, group));
            bucket.form(at(0));
        }
        let mut harness = SingleNodeBucket {
            bucket,
            hasher,
            locks: LockQueue::new(),
            rng: SeededRng::new(seed),
            mono: 0,
            grants: VecDeque::new(),
            unsynced: VecDeque::new(),
            answered: Vec::new(),
            coordinators: Vec::new(),
        };
        while !harness.bucket.partitions().all(Partition::is_led_here) {
            harness.mono += 25;
            harness.bucket.tick_raft(at(harness.mono));
            harness.flush();
            while harness.sync() {
                harness.flush();
            }
        }
        harness
    }

    fn op(&self, batch: &mut Batch, code: OpCode, args: &[&str]) {
        let hash = self.hasher.hash(args[0].as_bytes());
        let table = TableIndex::default();
        let head = OpHead { code, partition: PARTITION, table, resp3: false, hash };
        batch.push(head, args.iter().map(|arg| arg.as_bytes()));
    }

    /// Generates a random batch of operations on one or two keys each.
    fn pipeline(&mut self) -> Batch {
        let mut batch = Batch::new();
        for number in 0..2 + self.rng.below(6) {
            let (one, other) = (self.rng.pick(&KEYS), self.rng.pick(&KEYS));
            let value = number.to_string();
            match self.rng.below(5) {
                0 => self.op(&mut batch, SET, &[one, &value]),
                1 => self.op(&mut batch, MSET, &[one, &value, other, &value]),
                2 => self.op(&mut batch, UNLINK, &[one]),
                3 => self.op(&mut batch, TOUCH, &[one, other]),
                _ => self.op(&mut batch, GET, &[one]),
            }
        }
        batch
    }

    fn take(&mut self, out: Outbox) {
        self.unsynced.extend(out.persists.into_iter().map(|(_, persist)| persist));
        self.answered.extend(out.completed.into_iter().map(|(_, batch, replies)| (batch, replies)));
        let mut reported = Vec::new();
        for effect in out.effects {
            match effect {
                PartitionEffect::Locks(message) => {
                    self.locks.push(message);
                    self.locks.work(&mut { usize::MAX }, &mut reported);
                }
                PartitionEffect::Coordinator(_, message) => self.coordinators.push(message),
                PartitionEffect::Partition(..)
                | PartitionEffect::Replica(..)
                | PartitionEffect::Wake(_) => {}
            }
        }
        self.grants.extend(reported.into_iter().filter_map(|effect| match effect {
            lock_queue::LockEffect::Grant { ticket, .. } => Some(ticket),
            lock_queue::LockEffect::Wound { .. } => None,
        }));
    }

    fn flush(&mut self) {
        let mut out = Outbox::default();
        self.bucket.flush(at(self.mono), &mut out);
        self.take(out);
    }

    fn sync(&mut self) -> bool {
        let Some(persist) = self.unsynced.pop_front() else { return false };
        self.bucket.persisted(PARTITION, persist.number);
        true
    }

    fn grant(&mut self) -> bool {
        let Some(ticket) = self.grants.pop_front() else { return false };
        let mut out = Outbox::default();
        self.bucket.granted(PARTITION, ticket, at(self.mono), &mut out);
        self.take(out);
        true
    }

    fn execute(&mut self, batch: Batch) {
        let mut out = Outbox::default();
        match self.bucket.execute(batch, Replies::default(), at(self.mono), &mut out) {
            Executed::Done(batch, replies) => self.answered.push((batch, replies)),
            Executed::Parked(_) => {}
        }
        self.take(out);
    }

    fn deliver(&mut self, message: ToPartition) {
        let mut out = Outbox::default();
        self.bucket.handle(PARTITION, message, at(self.mono), &mut out);
        self.take(out);
    }

    /// Locks a random key on behalf of another node's transaction.
    fn lock(&mut self, sequence: u64) -> TxnId {
        let txn = TxnId { node: NodeId(2), incarnation: Incarnation(1), sequence, attempt: 0 };
        let key = self.rng.pick(&KEYS).as_bytes().to_vec();
        let access = if self.rng.one_in(2) { Access::Read } else { Access::Write };
        let lock_request = LockRequest { key: LockKey::Key(TableIndex::default(), key), access };
        let part = TxnPart { batch: Batch::new(), locks: vec![lock_request], watched: Vec::new() };
        let age = Age { time: 0, node: NodeId(2), tie: sequence };
        let lock = Lock {
            txn,
            age,
            mode: Mode::Interactive(ReadKind::Copies),
            part,
            done_below: 0,
            pinned: None,
            allowance: 0,
        };
        self.deliver(ToPartition::Lock(Box::new(lock)));
        txn
    }

    fn unlock(&mut self, txn: TxnId) {
        let decide = Decide::announce(txn, Decision::Abort, PARTITION);
        self.deliver(ToPartition::Decide(decide));
    }
}

/// A connection's operations take effect in the order sent, even if only some of them wait for
/// locks and their grants arrive in different ready cycles.
#[test]
fn batch_order_is_preserved_across_lock_waits() {
    for (seed, logged) in (0..4_000).map(|seed| (seed / 2, seed % 2 == 0)) {
        let mut harness = SingleNodeBucket::new(seed, logged);
        let batch = harness.pipeline();
        let mut model = SingleNodeBucket::new(seed, false);
        model.execute(batch.clone());
        let expected: Vec<Vec<u8>> =
            (0..batch.len()).map(|index| model.answered[0].1.get(index).to_vec()).collect();

        let mut held: Vec<TxnId> = (0..1 + seed % 3).map(|number| harness.lock(number)).collect();
        harness.execute(batch.clone());
        while harness.answered.is_empty() {
            match harness.rng.below(6) {
                0 if !held.is_empty() => {
                    let one = harness.rng.below(held.len());
                    let txn = held.swap_remove(one);
                    harness.unlock(txn);
                }
                1 => drop(harness.sync()),
                2 => harness.flush(),
                _ => drop(harness.grant()),
            }
        }
        let (_, replies) = &harness.answered[0];
        let replies: Vec<Vec<u8>> =
            (0..batch.len()).map(|index| replies.get(index).to_vec()).collect();
        assert_eq!(replies, expected, "seed {seed}, logged {logged}: {batch:?}");
    }
}

#[test]
fn rejected_prepare_of_a_suspected_node_is_not_counted_as_an_operation() {
    let mut harness = SingleNodeBucket::new(1, false);
    harness.bucket.node_suspected(NodeId(2), at(0), &mut Outbox::default());
    for (node, operations) in [(NodeId(2), 0), (NodeId(3), 1)] {
        let txn = TxnId { node, incarnation: Incarnation(1), sequence: 1, attempt: 0 };
        harness.deliver(prepare(txn, TxnPart::default()));
        assert_eq!(harness.bucket.partition(PARTITION).unwrap().operations(), operations);
    }
}

/// Returns a prepare for a transaction with two voters.
fn prepare(txn: TxnId, part: TxnPart) -> ToPartition {
    ToPartition::Prepare(Box::new(Prepare {
        txn,
        age: Age { time: 0, node: txn.node, tie: 1 },
        primary: PartitionId(1),
        primary_incarnation: Incarnation(1),
        participants: [PARTITION, PartitionId(1)].into_iter().collect(),
        voters: 2,
        checked: None,
        synced: false,
        term: None,
        part,
        done_below: 0,
        is_direct: false,
        is_move: false,
    }))
}

/// Watched keys are checked before the prepare is logged, and the operations run at the timestamp
/// of that check, because a logged vote cannot be revoked.
#[test]
fn a_watched_key_that_expires_while_its_transaction_is_logged_is_still_seen() {
    // With a shorter time to live, the transaction would have to lock its keys first.
    const INCARNATION: u64 = 9_000;
    for (late, logged) in
        [(0, true), (INCARNATION, true), (INCARNATION + 50, true), (INCARNATION, false), (0, false)]
    {
        let mut harness = SingleNodeBucket::new(1, logged);
        for (code, args) in [(SET, &["a", "1", "PX", "9000"][..]), (WATCH, &["a"])] {
            let mut batch = Batch::new();
            harness.op(&mut batch, code, args);
            harness.execute(batch);
            while harness.answered.len() < 1 + usize::from(code == WATCH) {
                harness.flush();
                harness.sync();
            }
        }
        let versions = quorate_commands::transaction::read_versions(harness.answered[1].1.get(0));
        let table = TableIndex::default();
        let watched = vec![Watched { table, key: b"a".to_vec(), version: versions.unwrap()[0] }];
        let mut batch = Batch::new();
        harness.op(&mut batch, SET, &["a", "x", "GET"]);
        let txn = TxnId { node: NodeId(2), incarnation: Incarnation(1), sequence: 1, attempt: 0 };
        harness.deliver(prepare(txn, TxnPart { batch, locks: Vec::new(), watched }));
        harness.mono += late;
        for _ in 0..4 {
            harness.flush();
            harness.sync();
        }
        let [ToCoordinator::Voted { vote: Some(replies), .. }] = &harness.coordinators[..] else {
            panic!("{:?}", harness.coordinators);
        };
        assert_eq!(replies.get(0), b"$1\r\n1\r\n", "{late} ms late, logged {logged}");
    }
}

const IMAGE: OpCode = OpCode(93);
const BACKUP: OpCode = OpCode(94);
const RELEASE: OpCode = OpCode(95);

/// Runs a keyless operation on both partitions at time `now`, and returns their replies.
fn run_on_all(bucket: &mut Bucket<Redis>, code: OpCode, args: &[&str], now: u64) -> [String; 2] {
    [0, 1].map(|partition| {
        let partition = PartitionId(partition);
        let head = OpHead { code, partition, table: TableIndex::default(), resp3: false, hash: 0 };
        let mut batch = Batch::new();
        batch.push(head, args.iter().map(|arg| arg.as_bytes()));
        match bucket.execute(batch, Replies::default(), at(now), &mut Outbox::default()) {
            Executed::Done(_, replies) => String::from_utf8_lossy(replies.get(0)).into_owned(),
            Executed::Parked(_) => panic!("nobody holds a lock"),
        }
    })
}

/// Starts a backup of both partitions and returns their tokens.
fn begin_backup(bucket: &mut Bucket<Redis>, name: &str, now: u64) -> [String; 2] {
    run_on_all(bucket, BACKUP, &["backup", name], now).map(|reply| {
        let token = reply.split("\r\n").nth(3).unwrap_or_default();
        assert_eq!(token.len(), 16, "{reply}");
        token.to_owned()
    })
}

/// Returns whether both partitions still have their backups.
fn has_backups(bucket: &mut Bucket<Redis>, tokens: &[String; 2], now: u64) -> bool {
    let have = [0, 1].map(|index| {
        let args = ["image", &index.to_string(), &tokens[index], "0"];
        run_on_all(bucket, IMAGE, &args, now)[index].starts_with('$')
    });
    assert_eq!(have[0], have[1]);
    have[0]
}

const NAMES: [&str; 2] = ["00000000000000a1", "00000000000000a2"];

#[test]
fn idle_backup_is_abandoned() {
    use crate::backups::BACKUP_IDLE_TIMEOUT_MS;

    let (mut bucket, hasher) = bucket();
    for number in 0..100 {
        run(&mut bucket, hasher, SET, &[&format!("key{number}"), "value"], 5);
    }
    let mut out = Outbox::default();
    let tokens = begin_backup(&mut bucket, NAMES[0], 5);
    bucket.tick(at(10), &mut out);
    bucket.tick(at(5 + BACKUP_IDLE_TIMEOUT_MS), &mut out);
    assert!(has_backups(&mut bucket, &tokens, 5), "not long enough");
    bucket.tick(at(6 + BACKUP_IDLE_TIMEOUT_MS), &mut out);
    bucket.tick(at(9 + BACKUP_IDLE_TIMEOUT_MS), &mut out);
    let others = run_on_all(&mut bucket, BACKUP, &["backup", NAMES[1]], 5);
    assert!(others[0].starts_with("-TRYAGAIN another backup"), "{others:?}");
    bucket.tick(at(6 + 2 * BACKUP_IDLE_TIMEOUT_MS), &mut out);
    assert!(!has_backups(&mut bucket, &tokens, 5));

    // The second backup can start now, and is dropped as soon as it is released.
    let tokens = begin_backup(&mut bucket, NAMES[1], 5);
    assert!(has_backups(&mut bucket, &tokens, 5));
    assert_eq!(run_on_all(&mut bucket, RELEASE, &["release", NAMES[0]], 5)[0], "+OK\r\n");
    assert!(has_backups(&mut bucket, &tokens, 5), "not that one");
    assert_eq!(run_on_all(&mut bucket, RELEASE, &["release", NAMES[1]], 5)[0], "+OK\r\n");
    assert!(!has_backups(&mut bucket, &tokens, 5));
}

#[test]
fn backup_over_its_memory_limit_is_abandoned() {
    const KEYS: usize = 5_000;
    let (mut bucket, hasher) = bucket();
    bucket.maintenance.backup_bytes_max = KEYS * 50;
    let value = "v".repeat(100);
    let set_all = |bucket: &mut Bucket<Redis>, keys: usize| {
        for number in 0..keys {
            run(bucket, hasher, SET, &[&format!("key{number}"), &value], 5);
        }
    };
    set_all(&mut bucket, KEYS);
    let mut out = Outbox::default();
    let tokens = begin_backup(&mut bucket, NAMES[0], 5);
    bucket.tick(at(10), &mut out);
    assert!(has_backups(&mut bucket, &tokens, 5));
    set_all(&mut bucket, KEYS);
    bucket.tick(at(20), &mut out);
    assert!(!has_backups(&mut bucket, &tokens, 5));
}

/// An operation code and its arguments.
type Line<'a> = (OpCode, &'a [&'a str]);

impl SingleNodeBucket {
    fn run(&mut self, lines: &[Line<'_>]) -> (Batch, Replies) {
        let mut batch = Batch::new();
        lines.iter().for_each(|(code, args)| self.op(&mut batch, *code, args));
        self.answer(batch)
    }

    /// Executes a batch and drives the Bucket until the batch completes.
    fn answer(&mut self, batch: Batch) -> (Batch, Replies) {
        self.execute(batch);
        self.run_until_answered(1);
        self.answered.remove(0)
    }

    /// Drives the Bucket until this many batches have completed.
    fn run_until_answered(&mut self, batches: usize) {
        while self.answered.len() < batches {
            let goes_on = [self.grant(), self.sync()].contains(&true);
            self.flush();
            assert!(goes_on || self.answered.len() == batches || !self.unsynced.is_empty());
        }
    }

    /// Executes a batch and resubmits its skipped operations until none remain. Returns the replies
    /// of each round.
    fn answer_all(&mut self, mut batch: Batch) -> Vec<Replies> {
        let mut parts = Vec::new();
        loop {
            let (requested, replies) = self.answer(batch);
            let left = |index: &usize| replies.result(*index) == OpResult::Deferred;
            let mut rest = Batch::new();
            (0..requested.len()).filter(left).for_each(|index| rest.push_op(&requested.op(index)));
            parts.push(replies);
            if rest.is_empty() {
                return parts;
            }
            batch = rest;
        }
    }
}

/// Replies of operations that wait are subject to the same size limit as immediate replies.
#[test]
fn late_replies_have_the_same_limit_as_immediate_replies() {
    const READS: usize = 40;
    const BYTES: usize = 300 << 10;
    let long = "v".repeat(BYTES);
    let offset = (BYTES - 1).to_string();
    let cases: [(&str, &[Line<'_>], OpCode, &str); 6] = [
        ("behind a write", &[(SET, &["a", "1"])], GET, "b"),
        ("writes that return values", &[], GETEX, "b"),
        ("behind the write of a long value", &[(SET, &["a", &long])], GET, "a"),
        ("behind one that makes it long", &[(SETRANGE, &["a", &offset, "v"])], GET, "a"),
        ("behind a copy", &[(COPY, &["b", "c"])], GET, "c"),
        ("behind a lock", &[], GET, "b"),
    ];
    for (case, first, code, key) in cases {
        let mut harness = SingleNodeBucket::new(1, true);
        harness.run(&[(SET, &["a", "0"]), (SET, &["b", &long])]);
        let txn = TxnId { node: NodeId(2), incarnation: Incarnation(1), sequence: 1, attempt: 0 };
        if case == "behind a lock" {
            let lock_key = LockKey::Key(TableIndex::default(), b"b".to_vec());
            let lock_request = LockRequest { key: lock_key, access: Access::Write };
            let share =
                TxnPart { batch: Batch::new(), locks: vec![lock_request], watched: Vec::new() };
            let age = Age { time: 0, node: NodeId(2), tie: 1 };
            let lock = Lock {
                txn,
                age,
                mode: Mode::Interactive(ReadKind::Copies),
                part: share,
                done_below: 0,
                pinned: None,
                allowance: 0,
            };
            harness.deliver(ToPartition::Lock(Box::new(lock)));
        }
        let mut batch = Batch::new();
        first.iter().for_each(|(code, args)| harness.op(&mut batch, *code, args));
        (0..READS).for_each(|_| harness.op(&mut batch, code, &[key]));
        if case == "behind a lock" {
            harness.execute(batch.clone());
            harness.unlock(txn);
            harness.run_until_answered(1);
            let (_, replies) = harness.answered.remove(0);
            let bytes = replies.bytes.len();
            assert!((BYTES..REPLY_BYTES_MAX + BYTES + 64).contains(&bytes), "{case}: {bytes}");
            continue;
        }
        let parts = harness.answer_all(batch);
        let answered: usize = parts.iter().map(|part| part.len() - part.deferred.len()).sum();
        assert_eq!(answered, first.len() + READS, "{case}");
        let longest = parts.iter().map(|part| part.bytes.len()).max().unwrap();
        assert!(longest < REPLY_BYTES_MAX + BYTES + 64, "{case}: {longest}");
        let all: usize = parts.iter().map(|part| part.bytes.len()).sum();
        assert!(all >= READS * BYTES, "{case}: {all} bytes of replies");
    }
}

#[test]
fn small_ranges_and_random_choices_are_not_deferred() {
    let long = "v".repeat(10_000);
    let code = |name: &str| {
        let is_named = |code: &OpCode| {
            quorate_commands::spec::by_code(*code).is_some_and(|(spec, _)| spec.name == name)
        };
        (0..1_000).map(OpCode).find(is_named).unwrap()
    };
    let write: Line<'_> = (code("zadd"), &["z", "1", "short"]);
    let reads: [Line<'_>; 2] =
        [(code("zrangebyscore"), &["z", "1", "1"]), (code("zrandmember"), &["z", "2"])];
    for read in reads {
        let mut harness = SingleNodeBucket::new(1, true);
        harness.run(&[(code("zadd"), &["z", "2", &long])]);
        harness.answered.clear();
        let mut batch = Batch::new();
        [write, read].iter().for_each(|(code, args)| harness.op(&mut batch, *code, args));
        let (replies, now) = (Replies::within(4_000), at(harness.mono));
        let executed = harness.bucket.execute(batch, replies, now, &mut Outbox::default());
        assert!(matches!(executed, Executed::Parked(_)));
        harness.run_until_answered(1);
        let replies = harness.answered.remove(0).1;
        assert_eq!((replies.len(), replies.deferred.len()), (2, 0), "{:?}", read.1);
    }
}

/// A read is deferred whether its reply is built at once, estimated, or built after the log.
#[test]
fn read_that_exceeds_the_allowance_is_deferred_and_reports_its_size() {
    let long = "v".repeat(10_000);
    let code = |name: &str| {
        let is_named = |code: &OpCode| {
            quorate_commands::spec::by_code(*code).is_some_and(|(spec, _)| spec.name == name)
        };
        (0..1_000).map(OpCode).find(is_named).unwrap()
    };
    let (hset, hget) = (code("hset"), code("hget"));
    let write: Line<'_> = (SET, &["a", "1"]);
    // Each case has the number of operations that are answered within 4,000 bytes.
    let cases: [(bool, &[Line<'_>], usize); 6] = [
        (false, &[(GET, &["b"]), write], 0),
        (false, &[write, (hget, &["c", "f"]), write], 1),
        (true, &[write, (GET, &["b"]), write], 1),
        (true, &[write, (hget, &["c", "f"])], 1),
        (false, &[(GETEX, &["b"]), write], 1),
        (true, &[(SET, &["b", "1", "PX", "9000"]), write], 2),
    ];
    for (case, (logged, lines, expected)) in cases.into_iter().enumerate() {
        let answer = |allowance| {
            let mut harness = SingleNodeBucket::new(1, logged);
            harness.run(&[(SET, &["b", &long]), (hset, &["c", "f", &long])]);
            harness.answered.clear();
            let mut batch = Batch::new();
            lines.iter().for_each(|(code, args)| harness.op(&mut batch, *code, args));
            let (replies, now) = (Replies::within(allowance), at(harness.mono));
            match harness.bucket.execute(batch, replies, now, &mut Outbox::default()) {
                Executed::Done(_, replies) => replies,
                Executed::Parked(_) => {
                    harness.run_until_answered(1);
                    harness.answered.remove(0).1
                }
            }
        };
        let answered = |replies: &Replies| replies.len() - replies.deferred.len();
        let replies = answer(4_000);
        assert_eq!(answered(&replies), expected, "case {case}");
        assert_eq!(replies.needed >= 10_000, expected < lines.len(), "case {case}");
        assert_eq!(replies.bytes.capacity() >= 10_000, lines[0].0 == GETEX, "case {case}");
        let replies = answer(12_000);
        assert_eq!((answered(&replies), replies.needed), (lines.len(), 0), "case {case}");
    }
}

/// A read of an uncommitted write is held, but its reply is dropped because it exceeds the
/// allowance.
#[test]
fn batch_completes_although_a_held_reply_is_dropped() {
    let offset = ((4 << 20) - 1).to_string();
    let mut harness = SingleNodeBucket::new(1, true);
    let mut batch = Batch::new();
    harness.op(&mut batch, SETRANGE, &["a", &offset, "v"]);
    harness.op(&mut batch, GET, &["a"]);
    harness.op(&mut batch, SET, &["c", "1"]);
    let replies = Replies { allowance: 1 << 10, ..Replies::default() };
    let executed = harness.bucket.execute(batch, replies, at(harness.mono), &mut Outbox::default());
    assert!(matches!(executed, Executed::Parked(_)));
    harness.run_until_answered(1);
    let (_, replies) = harness.answered.remove(0);
    assert_eq!((replies.len(), replies.needed > 4 << 20), (1, true));
    // A retried read returns the whole value.
    let (_, replies) = harness.run(&[(GET, &["a"])]);
    assert!(replies.bytes.len() > 4 << 20);
}

/// One client's expensive commands run one at a time, so that other clients are served in between.
#[test]
fn batch_of_expensive_commands_stops_early() {
    let long = "v".repeat(5000);
    for logged in [false, true] {
        let mut harness = SingleNodeBucket::new(1, logged);
        harness.run(&[(SET, &["a", &long]), (SET, &["b", &long])]);
        let mut batch = Batch::new();
        harness.op(&mut batch, SET, &["c", "1"]);
        (0..3).for_each(|_| harness.op(&mut batch, LCS, &["a", "b", "LEN"]));
        harness.op(&mut batch, SET, &["c", "2"]);
        let parts = harness.answer_all(batch);
        let begun: Vec<usize> = parts.iter().map(Replies::len).collect();
        assert_eq!(begun, [2, 1, 1, 1], "logged {logged}");
        assert!(parts[1..3].iter().all(|part| part.bytes == b":5000\r\n"), "logged {logged}");
    }
}

/// A large write makes the budget outdated, so that the actor measures before the next one.
#[test]
fn value_growth_accumulates_against_the_memory_budget() {
    let (mut bucket, hasher) = bucket();
    bucket.memory.set_limits(
        &mut bucket.partitions,
        memory::MemoryLimits { node: 5 << 19, ..Default::default() },
    );
    let mut set = |key: &str| {
        bucket.memory.measure(&mut bucket.partitions);
        let reply = run(&mut bucket, hasher, SETBIT, &[key, "8000000", "1"], 5);
        assert_eq!(bucket.memory.budget().needs_measurement(), reply == ":0\r\n");
        reply
    };
    assert_eq!([set("a"), set("b")], [":0\r\n"; 2]);
    assert!(set("c").starts_with("-OOM"), "a third megabyte");
    assert_eq!(set("a"), ":1\r\n", "it is there");
}

#[test]
fn copies_and_moves_count_towards_the_budget_of_their_destination() {
    let (mut bucket, hasher) = bucket();
    for key in ["a", "b", "c"] {
        run(&mut bucket, hasher, SET, &[key, &"v".repeat(100_000)], 5);
    }
    let mut limits = memory::MemoryLimits::default();
    (limits.tables[0].bytes, limits.tables[1].bytes) = (1, 250_000);
    bucket.memory.set_limits(&mut bucket.partitions, limits);
    let mut run = |code, args: &[&str]| {
        bucket.memory.measure(&mut bucket.partitions);
        run(&mut bucket, hasher, code, args, 5)
    };
    assert!(run(COPY, &["a", "d"]).starts_with("-OOM"), "the source table is full");
    assert_eq!(run(COPY, &["a", "d", "DB", "1"]), ":1\r\n");
    assert_eq!(run(MOVE, &["b", "1"]), ":1\r\n");
    assert!(run(MOVE, &["c", "1"]).starts_with("-OOM"));
    assert!(run(COPY, &["c", "e", "DB", "1"]).starts_with("-OOM"));
    assert_eq!(run(MOVE, &["c", "2"]), ":1\r\n");
}

#[test]
fn node_at_its_capacity_rejects_writes_and_names_the_alarm() {
    let (mut bucket, hasher) = cache("noeviction", 1);
    for (capacity, expected) in [(0, "-OOM command not allowed during a memory"), (1 << 20, "+OK")]
    {
        bucket.memory.set_conditions(NodeConditions { capacity, ..Default::default() });
        bucket.memory.measure(&mut bucket.partitions);
        let reply = run(&mut bucket, hasher, SET, &["a", "1"], 5);
        assert!(reply.starts_with(expected), "{reply}");
    }
}

/// Returns a Bucket whose table 0 has a budget of 1 MiB, with `keys` keys of 1 KiB in partition 0.
fn cache(policy: &str, keys: usize) -> (Bucket<Redis>, KeyHasher) {
    let (mut bucket, hasher) = bucket();
    let mut limits = memory::MemoryLimits::default();
    let policy = quorate_base::eviction::EvictionPolicy::named(policy).unwrap();
    limits.tables[0] = memory::TableLimit { bytes: 1 << 20, policy };
    bucket.memory.set_limits(&mut bucket.partitions, limits);
    bucket.memory.measure(&mut bucket.partitions);
    (0..keys).for_each(|key| write_to_cache(&mut bucket, hasher, &[&format!("{key:06}")]));
    (bucket, hasher)
}

/// Sets the key `args[0]` to 990 bytes, with the remaining arguments as options, and flushes.
fn write_to_cache(bucket: &mut Bucket<Redis>, hasher: KeyHasher, args: &[&str]) {
    let value = "v".repeat(990);
    assert_eq!(run(bucket, hasher, SET, &[&[args[0], &value], &args[1..]].concat(), 5), "+OK\r\n");
    bucket.flush(at(5), &mut Outbox::default());
}

/// A write during a snapshot copies the keys around it, and so does an eviction.
#[test]
fn snapshot_buffers_cause_no_evictions() {
    let (mut bucket, hasher) = cache("allkeys-lru", 2_000);
    let before = held(&bucket);
    assert!((950..1_024).contains(&before), "{before}");
    bucket.partition_mut(PartitionId(0)).unwrap().local.replica.begin_snapshot(&mut Vec::new());
    for key in 2_000..2_050 {
        write_to_cache(&mut bucket, hasher, &[&format!("{key:06}")]);
        bucket.memory.measure(&mut bucket.partitions);
    }
    assert!(held(&bucket) >= before - 10, "{} of {before} keys are left", held(&bucket));
}

/// Another Bucket holds 800 KiB that cannot be evicted, which is more than its share.
#[test]
fn shares_exclude_the_keys_that_cannot_be_evicted() {
    let (mut bucket, hasher) = cache("volatile-lru", 0);
    let mut others = memory::MemoryUsage { total: 800 << 10, ..Default::default() };
    others.tables[0].bytes = others.total;
    bucket.memory.set_other_usage(others);
    for key in 0..1_000 {
        write_to_cache(&mut bucket, hasher, &[&format!("{key:06}"), "EX", "100"]);
    }
    assert!((190..224).contains(&held(&bucket)), "{}", held(&bucket));
}

#[test]
fn eviction_history_leaves_room_for_the_few_keys_that_expire() {
    const PERSISTENT: usize = 50_000;
    let (mut bucket, hasher) = bucket();
    let mut limits = memory::MemoryLimits::default();
    limits.tables[0].policy =
        quorate_base::eviction::EvictionPolicy::named("volatile-lru").unwrap();
    bucket.memory.set_limits(&mut bucket.partitions, limits);
    for key in 0..PERSISTENT {
        run(&mut bucket, hasher, SET, &[&format!("{key:08}"), "1"], 5);
    }
    bucket.flush(at(5), &mut Outbox::default());
    limits.tables[0].bytes =
        bucket.memory.measure(&mut bucket.partitions).tables[0].bytes + (64 << 10);
    bucket.memory.set_limits(&mut bucket.partitions, limits);
    for key in 0..300 {
        bucket.memory.measure(&mut bucket.partitions);
        write_to_cache(&mut bucket, hasher, &[&format!("{key:06}"), "EX", "100"]);
    }
    assert!((30..300).contains(&(held(&bucket) - PERSISTENT)), "{}", held(&bucket));
}

#[test]
fn suspended_cache_keeps_its_keys_and_rejects_writes_when_far_over_its_limit() {
    let (mut bucket, hasher) = cache("allkeys-lru", 1_000);
    bucket.memory.suspend_eviction(true);
    let before = held(&bucket);
    for key in 1_000..1_250 {
        write_to_cache(&mut bucket, hasher, &[&format!("{key:06}")]);
    }
    bucket.memory.measure(&mut bucket.partitions);
    assert_eq!(held(&bucket), before + 250);
    assert!(run(&mut bucket, hasher, SET, &["more", "1"], 5).starts_with("-OOM"));
    bucket.memory.suspend_eviction(false);
    bucket.flush(at(5), &mut Outbox::default());
    bucket.memory.measure(&mut bucket.partitions);
    assert_eq!(run(&mut bucket, hasher, SET, &["more", "1"], 5), "+OK\r\n");
}

#[test]
fn follower_read_for_a_deleted_replica_returns_to_the_leader() {
    let txn = TxnId { node: NodeId(1), incarnation: Incarnation(1), sequence: 1, attempt: 0 };
    let (mode, part) = (Mode::Interactive(ReadKind::Shared), TxnPart::default());
    let lock = Lock {
        txn,
        age: Age { time: 0, node: NodeId(1), tie: 1 },
        mode,
        part,
        done_below: 0,
        pinned: None,
        allowance: 0,
    };
    let (term, timestamp) = (quorate_base::ids::Term(1), Millis(0));
    let read = FollowerRead { lock, index: 1, committed: Vec::new(), term, time: 0, timestamp };
    let (mut out, deleted) = (Outbox::default(), PartitionId(2));
    bucket().0.handle(deleted, ToPartition::FollowerRead(Box::new(read)), at(0), &mut out);
    assert!(
        matches!(out.effects[..], [PartitionEffect::Partition(to, ToPartition::Extend(..))] if to == deleted)
    );
}
