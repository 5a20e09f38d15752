//! Tests that run commands from request to encoded reply on in-memory partitions, without
//! networking or replication. The golden scripts in `tests/golden/plan` use the same harness.
//!
//! The replies in the scripts match redis-server 8.8.

mod encodings;

use super::argv::ArgvBuf;
use super::client::{Client, SessionAction};
use super::commit_plan::CommitPlan;
use super::gather::Gather;
use super::node_query::{NodeQuery, WorkerRequest, WorkerResponse};
use super::plan::{Plan, ReplyLayout, RoutingContext, plan, route_one};
use super::reply::Reply;
use super::search::{self, Read, ReadRequest, ReadScope, SearchHost};
use super::spec::CommandGroup;
use super::stats::NodeStats;
use super::{CommandResult, Redis, resolve, spec};
use futures::FutureExt;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::slots::SlotRanges;
use quorate_batch::machine::{Answered, Costs, StateMachine, Transactional};
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_cluster::slots::SlotMap;
use quorate_store::tables::{Access, KeyHasher, Keyspace, Savepoint, Tables, ValueBuf};
use quorate_txn::coordinator::{Evaluate, LockedRead, NextStep};
use quorate_txn::protocol::{LockKey, Mode, ReadKind, TxnPart, TxnRequest};
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt::Write;

/// A minimal cluster: the partitions' tables and one client.
pub(super) struct Cluster {
    slot_map: SlotMap,
    hasher: KeyHasher,
    partitions: Vec<Tables>,
    pub(super) client: Client,
    stats: NodeStats,
    pub(super) now: Millis,
}

impl Cluster {
    pub(super) fn new(partitions: u16) -> Cluster {
        Cluster::of(SlotMap::new(SlotRanges::new(partitions), |_| 0))
    }

    fn of(slot_map: SlotMap) -> Cluster {
        let hasher = KeyHasher::new(7);
        let now = Millis(1_700_000_000_000);
        Cluster {
            partitions: slot_map
                .all_except(Default::default())
                .iter()
                .map(|_| Tables::new(hasher))
                .collect(),
            slot_map,
            hasher,
            client: Client::new(9, "127.0.0.1:5000".into(), "127.0.0.1:7001".into(), now),
            stats: NodeStats { now, ..NodeStats::default() },
            now,
        }
    }

    /// Runs a request. Returns its reply and a description of its execution plan.
    pub(super) fn execute<W: AsRef<[u8]>>(&mut self, argv: &[W]) -> (Vec<u8>, String) {
        let argv_buf: ArgvBuf = argv.iter().collect();
        let argv = argv_buf.argv();
        let mut out = Vec::new();
        let mut reply = Reply::new(&mut out, self.client.resp3);
        let Some(spec) = resolve(argv, true, &mut reply) else { return (out, "refused".into()) };
        let place = RoutingContext {
            key_bytes_max: (1 << 24) - 1,
            slot_map: &self.slot_map,
            hasher: self.hasher,
            table: self.client.table,
            resp3: self.client.resp3,
        };
        let planned = plan(spec, argv, &place);
        if let Some(head) = route_one(spec, argv, &place) {
            let Plan::One(planned) = planned else { panic!("a single key is planned as one") };
            assert_eq!(planned, head);
        }
        let mut route = String::new();
        match planned {
            Plan::Rejected(error) => {
                reply.error(&error);
                route.push_str("refused");
            }
            Plan::Session(run) => {
                let then =
                    super::session::run(run, &mut self.client, &self.stats, argv, &mut reply);
                route.push_str("session");
                if then != SessionAction::Continue {
                    write!(route, ", then {then:?}").unwrap();
                }
            }
            Plan::Acl(super::acl::AclCommand::Hello) => {
                match super::connection::HelloOptions::read(argv) {
                    Ok(options) => super::connection::hello(&mut self.client, options, &mut reply),
                    Err(error) => reply.error(&error),
                }
                route.push_str("session");
            }
            Plan::Acl(command) => route.push_str(&format!("users, {command:?}")),
            Plan::Script(call) => route.push_str(&format!("scripts, {call:?}")),
            Plan::PubSub(call) => route.push_str(&format!("messages, {call:?}")),
            Plan::Node(run) => {
                route.push_str("node");
                match super::session::query(run, &self.client, &self.stats, argv, &mut reply) {
                    Some(NodeQuery::Broadcast(request, show)) => {
                        let actual = match request {
                            WorkerRequest::Clients => {
                                WorkerResponse::Clients(vec![self.client.info()])
                            }
                            _ => WorkerResponse::Done,
                        };
                        show.reply(vec![actual], self.now, 128, spec::full_name, &mut reply);
                    }
                    Some(NodeQuery::Collect(show, argv)) => {
                        show(&self.stats, argv.argv(), &mut reply)
                    }
                    Some(query) => write!(route, ", {query:?}").unwrap(),
                    None => {}
                }
            }
            Plan::One(head) => {
                let mut batch = Batch::new();
                batch.push(head, argv.from(1));
                let replies = self.run(head.partition, &batch);
                reply.raw(replies.get(0));
                write!(route, "one {}", head.partition).unwrap();
            }
            Plan::FanOut { batches, layout } => {
                route.push_str("each");
                let replies: Vec<Replies> = batches
                    .iter()
                    .map(|(partition, batch)| {
                        write!(route, " {partition}: {}", show(batch)).unwrap();
                        self.run(*partition, batch)
                    })
                    .collect();
                layout.merge(&replies, &mut reply);
            }
            Plan::Search => {
                route.push_str("search");
                let answered = search::answer(spec.data().unwrap().code, argv, self, &mut reply);
                answered.now_or_never().unwrap().unwrap_or_else(|error| reply.error(&error));
            }
            Plan::Scan(mut scan) => {
                route.push_str("walk");
                let mut batch = Batch::new();
                while let Some(partition) = scan.step(&mut batch) {
                    scan.on_reply(self.run(partition, &batch).get(0));
                    batch.clear();
                }
                scan.finish(&mut reply);
            }
            Plan::MultiPartition { work, layout } => {
                self.run_transaction(&work, &layout, &mut reply, &mut route);
            }
        }
        (out, route)
    }

    fn run_transaction(
        &mut self,
        work: &TxnRequest,
        layout: &ReplyLayout,
        reply: &mut Reply<'_>,
        route: &mut String,
    ) {
        write!(route, "{:?}", work.mode).unwrap();
        for (partition, part) in &work.parts {
            write!(route, " {partition}: {}", show(&part.batch)).unwrap();
            for lock_request in &part.locks {
                let LockKey::Key(_, key) = &lock_request.key else { panic!("commands claim keys") };
                write!(route, "[{:?} {}]", lock_request.access, key.escape_ascii()).unwrap();
            }
        }
        if work.mode != Mode::Interactive(ReadKind::Copies) {
            let parts = work.parts.iter();
            let mut replies: Vec<Replies> =
                parts.map(|(partition, part)| self.run(*partition, &part.batch)).collect();
            if work.mode == Mode::Interactive(ReadKind::Replies) {
                replies = vec![self.conclude(work, &replies, route)];
            }
            return layout.merge(&replies, reply);
        }
        write!(route, " script {}", show(&work.coordinator_ops)).unwrap();
        let (gather, mut parts) =
            (Gather { slot_map: self.slot_map.clone(), hasher: self.hasher }, work.parts.clone());
        let replies = loop {
            let reads = parts.iter().map(|(id, part)| self.read_locked(*id, part)).collect();
            match gather.evaluate(&work.coordinator_ops, reads) {
                NextStep::Extend(more) => {
                    let count: usize = more.values().map(|part| part.locks.len()).sum();
                    write!(route, " and {count} keys").unwrap();
                    parts.extend(more);
                }
                NextStep::Commit(writes, replies) => {
                    writes.iter().for_each(|(id, effects)| drop(self.run(*id, effects)));
                    break replies;
                }
                step => panic!("{step:?}"),
            }
        };
        layout.merge(&[replies], reply);
    }

    /// Returns a partition's response to the lock requests of a command that gathers its keys.
    fn read_locked(&mut self, partition: PartitionId, part: &TxnPart) -> LockedRead {
        let tables = &mut self.partitions[partition.index()];
        tables.begin(self.now, Access::Read);
        let snapshots = part.locks.iter().map(|lock_request| match &lock_request.key {
            LockKey::Key(table, key) => tables.key_state(*table, key),
            LockKey::Whole => panic!("commands claim keys"),
        });
        LockedRead {
            partition,
            is_whole: false,
            timestamp: self.now,
            received_at: 0,
            is_consistent: true,
            is_held: false,
            snapshots: snapshots.collect(),
            replies: Replies::default(),
        }
    }

    /// Runs the second step of a two-step command from the query results, and returns the reply.
    fn conclude(&mut self, work: &TxnRequest, replies: &[Replies], route: &mut String) -> Replies {
        let mut answers = Vec::new();
        for ((_, part), replies) in work.parts.iter().zip(replies) {
            let ops = part.batch.iter().enumerate();
            answers.extend(ops.map(|(at, op)| Answered { op, reply: replies.get(at) }));
        }
        let (mut concluded, mut follows) = (Replies::default(), BTreeMap::new());
        Redis::conclude(
            &work.coordinator_ops.op(0),
            &answers,
            &mut concluded.bytes,
            &mut |head, args| {
                let batch: &mut Batch = follows.entry(head.partition).or_default();
                batch.push(head, args.iter().copied());
            },
        );
        concluded.end();
        for (partition, batch) in &follows {
            write!(route, " then {partition}: {}", show(batch)).unwrap();
            self.run(*partition, batch);
        }
        concluded
    }

    fn run(&mut self, partition: PartitionId, batch: &Batch) -> Replies {
        let tables = &mut self.partitions[partition.index()];
        let mut replies = Replies::default();
        for op in batch.iter() {
            assert_eq!(op.head.partition, partition);
            assert!(Redis::knows(op.head.code));
            Redis::keys(&op, &mut |table, key| {
                assert_eq!(self.slot_map.partition_of_key(table, key), partition);
            });
            if Redis::access(op.head.code) == Access::Write {
                assert_can_be_undone(&op, tables, self.now);
            }
            tables.begin(self.now, Redis::access(op.head.code));
            Redis::run(&op, tables, self.now, &mut replies.bytes);
            replies.end();
        }
        replies
    }
}

impl SearchHost for Cluster {
    fn partitions(&self) -> usize {
        self.slot_map.partitions_of(self.client.table).count().into()
    }

    async fn read(
        &mut self,
        scope: ReadScope,
        read: Read,
        args: &[&[u8]],
    ) -> CommandResult<Vec<Vec<u8>>> {
        let parts = ReadRequest::new(&read, args).parts(&self.slot_map, self.client.table, scope);
        Ok(parts.iter().map(|(partition, batch)| self.run(*partition, batch).bytes).collect())
    }

    async fn pause(&mut self, _: bool, _: u64) -> CommandResult {
        Ok(())
    }

    fn random_id(&mut self) -> Option<u64> {
        Some(0)
    }

    fn reader(&mut self) -> search::Reader {
        self.client.usage.commands += 1;
        search::Reader { connection: 1, serial: self.client.usage.commands }
    }

    fn authorise(&mut self, _: &[serde_bytes::ByteBuf]) -> CommandResult {
        Ok(())
    }
}

/// Returns all stored items, including the expired ones.
fn contents(keyspace: &Keyspace) -> BTreeMap<(TableIndex, Vec<u8>), (ValueBuf, Option<Millis>)> {
    let mut items = BTreeMap::new();
    for table in TableIndex::stored() {
        keyspace.for_each(table, &mut |item| {
            items.insert((table, item.key().to_vec()), (item.value().into(), item.expires()));
        });
    }
    items
}

/// Runs a write tentatively, and rolls it back. Every write in these tests thereby checks its undo.
fn assert_can_be_undone(op: &Op<'_>, tables: &mut Tables, now: Millis) {
    let is_observed =
        tables.observers.is_recording_events() || !tables.observers.waiters.is_empty();
    // The check reads all keys, which is too slow for the tests that have thousands.
    let is_large = tables.keyspace.len(op.head.table) > 40 || tables.bytes() > 100_000;
    if is_observed || is_large || tables.eventual().is_some() {
        return;
    }
    let (before, counts) = (contents(&tables.keyspace), tables.counts);
    tables.begin(now, Access::Write);
    tables.set_tentative(true);
    Redis::run(op, tables, now, &mut Vec::new());
    tables.set_tentative(false);
    let (after, name) = (contents(&tables.keyspace), spec::by_code(op.head.code).unwrap().0.name);
    assert_eq!(tables.as_committed(|keyspace| contents(keyspace)), before, "undo of {name}");
    assert_eq!(contents(&tables.keyspace), after, "redo of {name}");
    tables.roll_back(Savepoint::default());
    assert_eq!(contents(&tables.keyspace), before, "rollback of {name}");
    tables.counts = counts;
}

/// Formats a batch's operations as commands.
fn show(batch: &Batch) -> String {
    let ops = batch.iter().map(|op| {
        let (spec, _) = spec::by_code(op.head.code).unwrap();
        let args = op.args.iter().map(|arg| format!(" {}", arg.escape_ascii()));
        format!("{}{}", spec.name, args.collect::<String>())
    });
    ops.collect::<Vec<_>>().join(", ")
}

impl goldenscript::Runner for Cluster {
    type Command = goldenscript::Command;

    /// Runs one script line as a client command. `clock MS` instead sets the clock to `MS`
    /// milliseconds after the script's start.
    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Box<dyn Error>> {
        let mut argv = vec![command.name.as_str()];
        for argument in &command.args {
            let goldenscript::Argument::Positional(arg) = argument else {
                return Err("commands have no named arguments".into());
            };
            argv.push(arg);
        }
        if let ["clock", ms] = argv[..] {
            self.now = Millis(1_700_000_000_000 + ms.parse::<u64>()?);
            return Ok(format!("{command}\n"));
        }
        let (reply, route) = self.execute(&argv);
        let reply = reply.escape_ascii().to_string().replace("\\'", "'");
        Ok(format!("{command} ({route})\n    {reply}\n"))
    }
}

fn script(name: &str) {
    script_of(&mut Cluster::new(4), name);
}

fn script_of(cluster: &mut Cluster, name: &str) {
    let path = format!("{}/tests/golden/plan/{name}", env!("CARGO_MANIFEST_DIR"));
    goldenscript::run(cluster, path).unwrap();
}

/// Returns a cluster with three storage classes of four partitions each. Tables 1 and 2 are in the
/// second class, table 3 is in the third, and all others are in the first.
fn of_three_classes() -> Cluster {
    Cluster::of(SlotMap::new(SlotRanges::new(4), |table| match table.index() {
        1 | 2 => 1,
        3 => 2,
        _ => 0,
    }))
}

#[test]
fn hashes() {
    script("hashes");
}

#[test]
fn json() {
    script("json");
}

#[test]
fn search() {
    script("search");
}

#[test]
fn bloom() {
    script("bloom");
}

/// The payloads come from Redis 8, without their footers. Equal bits imply equal answers.
#[test]
fn modules_have_the_payloads_of_redis() {
    let filter = b"\x07\x810\x16\xe5\xa2\x89\xbe\xf8\x04\x02\x04\x02\x01\x02\r\x02\x02\x02\x04\x04\xfc\xa9\xf1\xd2MbP?\
        \x02\n\x04\xcd!O(S\xc1,@\x02@@\x02\x00\x05\x08>U\xa4\x8fX\xf6)#\x02\x04\x00";
    let document = b"\x07\x81E\xe2R8\xdf\x91,\x03\x05\x02[]\x00";
    for (line, body) in [
        ("bf.insert k capacity 4 error 0.001 nonscaling items a b c d", &filter[..]),
        ("json.set k $ []", document),
    ] {
        let mut cluster = Cluster::new(1);
        cluster.execute(&Vec::from_iter(line.split(' ')));
        let payload = super::dump::sealed(body.to_vec(), 14);
        assert_eq!(cluster.execute(&[&b"restore"[..], b"r", b"0", &payload]).0, b"+OK\r\n");
        for key in ["k", "r"] {
            let reply = cluster.execute(&["dump", key]).0;
            assert!(super::reply::read_bulk(&reply).unwrap().0.starts_with(body), "{line}");
        }
    }
}

/// Runs a command with the items `0..count` after its arguments, and returns the reply.
fn with_items(cluster: &mut Cluster, line: &str, count: usize) -> String {
    let items = (0..count).map(|number| number.to_string());
    let argv = Vec::from_iter(line.split(' ').map(String::from).chain(items));
    String::from_utf8(cluster.execute(&argv).0).unwrap()
}

#[test]
fn bloom_command_with_too_many_probes_changes_nothing() {
    let cluster = &mut Cluster::new(1);
    let is_rejected = |reply: String| reply.starts_with("-ERR the filter has too many layers");
    // Each item sets 998 bits.
    assert!(is_rejected(with_items(
        cluster,
        "bf.insert new capacity 9000 error 1e-300 items",
        6_000
    )));
    assert_eq!(cluster.execute(&["exists", "new"]).0, b":0\r\n");
    with_items(cluster, "bf.reserve k 1e-300 9000", 0);
    assert!(is_rejected(with_items(cluster, "bf.madd k", 6_000)));
    assert_eq!(cluster.execute(&["bf.card", "k"]).0, b":0\r\n");
    for count in [3_000, 6_000] {
        assert!(with_items(cluster, "bf.madd k", count / 2).starts_with('*'));
    }
    assert!(with_items(cluster, "bf.mexists k", 3_000).starts_with("*3000"));
    let repeated = [vec!["bf.mexists", "k"], vec!["7"; 6_000]].concat();
    assert!(is_rejected(String::from_utf8(cluster.execute(&repeated).0).unwrap()));
}

#[test]
fn bloom_filter_with_a_hundred_layers_takes_a_large_command() {
    let cluster = &mut Cluster::new(1);
    let reply = with_items(cluster, "bf.insert k capacity 300 expansion 1 items", 31_000);
    assert!(reply.starts_with("*31000") && !reply.contains('-'), "{reply:.80}");
    assert!(with_items(cluster, "bf.mexists k", 20_000).starts_with("*20000"));
}

/// The commands are short, so only their steps can make a transaction reach its limit.
#[test]
fn transaction_is_charged_the_steps_that_its_commands_take() {
    let cluster = &mut Cluster::new(1);
    cluster.execute(&["json.set", "doc", "$", &format!("[{}0]", "[1,2,3],".repeat(3_000))]);
    with_items(cluster, "bf.insert filter capacity 10 error 1e-300 items", 1);
    with_items(cluster, "bf.madd usual", 1_000);
    let record = format!(r#"{{"x":1,"s":"{}"}}"#, "a".repeat(4_000));
    cluster.execute(&["json.set", "wide", "$", &format!("[{}]", vec![record; 50].join(","))]);
    for (line, steps) in [
        ("json.get doc $[7][0]", 0..300),
        ("json.type doc $..nothing", 12_000..100_000),
        ("json.numincrby wide [*].x 1", 10_000..100_000),
        (r#"json.type wide $[?(@.s=~"a{0,10}b")]"#, 2_000_000..20_000_000),
        ("bf.exists filter 0", 14_000..16_000),
        ("bf.exists usual 0", 0..10),
    ] {
        let (name, args) = line.split_once(' ').unwrap();
        let code = spec::lookup(name.as_bytes()).unwrap().data().unwrap().code;
        let hash = cluster.hasher.hash(args.split(' ').next().unwrap().as_bytes());
        let head = OpHead { hash, ..OpHead::without_keys(code, PartitionId(0)) };
        let (mut batch, mut cost) = (Batch::new(), quorate_batch::machine::TxnCost::default());
        batch.push(
            OpHead { table: cluster.client.table, ..head },
            args.split(' ').map(str::as_bytes),
        );
        cluster.partitions[0].begin(cluster.now, Redis::access(code));
        cost.run::<Redis>(&batch.op(0), &mut cluster.partitions[0], &mut Replies::default())
            .unwrap();
        assert!(steps.contains(&(cost.total() / 8)), "{line} costs {}", cost.total());
        assert!(Redis::cost(&batch.op(0), &mut || 0) > 0, "a batch must count the steps of {line}");
    }
}

#[test]
fn queues() {
    script("queues");
}

#[test]
fn a_producer_may_repeat_a_name_once_its_record_has_expired() {
    let mut cluster = Cluster::new(1);
    for (elapsed, length) in [(0, 1), (99_999, 1), (1, 2)] {
        cluster.now.0 += elapsed;
        cluster.execute(&["xadd", "s", "idmp", "p", "m", "*", "f", "v"]);
        assert_eq!(cluster.execute(&["xlen", "s"]).0, format!(":{length}\r\n").as_bytes());
    }
}

#[test]
fn holds() {
    script("holds");
}

#[test]
fn tools() {
    script("tools");
}

#[test]
fn field_expiry() {
    script("field_expiry");
}

#[test]
fn classes() {
    script_of(&mut of_three_classes(), "classes");
}

#[test]
fn a_scan_stays_in_its_table() {
    for table in 0..4 {
        let mut cluster = of_three_classes();
        for other in 0..4 {
            reply_of(&mut cluster, &format!("select {other}"));
            for n in 0..50 {
                reply_of(&mut cluster, &format!("set {other}:{n} x"));
            }
        }
        reply_of(&mut cluster, &format!("select {table}"));
        let mut names: Vec<String> = (0..50).map(|n| format!("{table}:{n}")).collect();
        names.sort();
        let mut keys = scanned(&mut cluster, " COUNT 7", |_| {});
        keys.sort();
        assert_eq!(keys, names, "SCAN of table {table}");
        let listed = reply_of(&mut cluster, "keys *");
        assert!(names.iter().all(|name| listed.contains(&format!("{name}\r\n"))), "{listed}");
        assert!(listed.starts_with("*50\r\n"), "{listed}");
        let some = reply_of(&mut cluster, "randomkey");
        assert!(some.contains(&format!("\r\n{table}:")), "{some}");
    }
}

#[test]
fn strings() {
    script("strings");
}

#[test]
fn expiry() {
    script("expiry");
}

#[test]
fn several_keys() {
    script("several_keys");
}

#[test]
fn sorted_sets() {
    script("sorted_sets");
}

#[test]
fn bits() {
    script("bits");
}

#[test]
fn hyperloglog() {
    script("hyperloglog");
}

#[test]
fn geo() {
    script("geo");
}

#[test]
fn values() {
    script("values");
}

#[test]
fn names() {
    script("names");
}

#[test]
fn lists() {
    script("lists");
}

#[test]
fn sorting() {
    script("sorting");
}

#[test]
fn conditions() {
    script("conditions");
}

#[test]
fn consumers() {
    script("consumers");
}

#[test]
fn streams() {
    script("streams");
}

/// Runs a complete `SCAN` and returns the keys. Calls `meanwhile` between pages.
fn scanned(
    cluster: &mut Cluster,
    options: &str,
    mut meanwhile: impl FnMut(&mut Cluster),
) -> Vec<String> {
    let mut cursor = "0".to_string();
    let mut keys = Vec::new();
    loop {
        let reply = reply_of(cluster, &format!("scan {cursor}{options}"));
        let mut lines = reply.split("\r\n").filter(|line| !line.starts_with(['*', '$']));
        cursor = lines.next().unwrap().to_string();
        keys.extend(lines.filter(|line| !line.is_empty()).map(str::to_string));
        if cursor == "0" {
            return keys;
        }
        meanwhile(cluster);
    }
}

#[test]
fn scan_returns_every_key_that_exists_throughout() {
    let mut cluster = Cluster::new(5);
    for number in 0..2000 {
        reply_of(&mut cluster, &format!("set stays{number} 1"));
    }
    let mut fresh = 0;
    let mut keys = scanned(&mut cluster, " COUNT 7", |cluster| {
        // First the tables grow, then they shrink.
        for _ in 0..40 {
            let change = if fresh < 20_000 { "set" } else { "del" };
            let value = if change == "set" { " 1" } else { "" };
            reply_of(cluster, &format!("{change} fresh{}{value}", fresh % 20_000));
            fresh += 1;
        }
    });
    keys.sort_unstable();
    keys.dedup();
    let stayed = keys.iter().filter(|key| key.starts_with("stays")).count();
    assert_eq!(stayed, 2000);
    assert!(fresh > 20_000, "the tables grew and shrank: {fresh}");
}

/// Returns the cursor and the keys of one `SCAN` call.
fn scan_page(cluster: &mut Cluster, arguments: &str) -> (u64, Vec<String>) {
    let reply = reply_of(cluster, &format!("scan {arguments}"));
    let mut lines = reply.lines().filter(|line| !line.starts_with(['*', '$']));
    (lines.next().unwrap().parse().unwrap(), lines.map(str::to_string).collect())
}

#[test]
fn scan_fills_a_page_across_partitions() {
    let mut cluster = Cluster::new(16);
    assert_eq!(scan_page(&mut cluster, "0"), (0, vec![]));
    reply_of(&mut cluster, "mset a 1 b 2 c 3");
    for arguments in ["0", "0 count 1000"] {
        let (cursor, keys) = scan_page(&mut cluster, arguments);
        assert_eq!((cursor, keys.len()), (0, 3));
    }
    for number in 0..20_000 {
        reply_of(&mut cluster, &format!("set key{number} 1"));
    }
    for (count, length) in [(1, 1), (10, 10), (5_000, 5_000), (i64::MAX, 16_384)] {
        let (cursor, keys) = scan_page(&mut cluster, &format!("0 count {count}"));
        assert!(cursor != 0 && (length..length + 10).contains(&keys.len()), "{}", keys.len());
    }
    // Keys that do not match count as work.
    assert_ne!(scan_page(&mut cluster, "0 match nothing count 5000").0, 0);
}

#[test]
fn scan_of_an_emptied_table_ends_at_once() {
    let mut cluster = Cluster::new(1);
    for command in ["set key# 1", "del key#"] {
        for number in 0..30_000 {
            reply_of(&mut cluster, &command.replace('#', &number.to_string()));
        }
    }
    assert_eq!(scan_page(&mut cluster, "0"), (0, vec![]));
}

#[test]
fn a_scan_cursor_fits_a_double_and_survives_a_split() {
    let [mut before, mut after] = [64, 128].map(Cluster::new);
    for number in 0..2_000 {
        reply_of(&mut before, &format!("set key{number} 1"));
        reply_of(&mut after, &format!("set key{number} 1"));
    }
    for pages_before in [1, 20, 77, 150] {
        let (mut cursor, mut seen) = (0, std::collections::BTreeSet::new());
        for page in 0.. {
            let cluster = if page < pages_before { &mut before } else { &mut after };
            let keys;
            (cursor, keys) = scan_page(cluster, &cursor.to_string());
            assert!(cursor < 1 << 53);
            seen.extend(keys);
            if cursor == 0 {
                break;
            }
        }
        assert_eq!(seen.len(), 2_000, "split after {pages_before} pages");
    }
}

#[test]
fn scan_filters_by_pattern_and_type() {
    let mut cluster = Cluster::new(3);
    for number in 0..100 {
        reply_of(&mut cluster, &format!("set key{number} 1"));
    }
    let nothing = |_: &mut Cluster| {};
    assert_eq!(scanned(&mut cluster, "", nothing).len(), 100);
    assert_eq!(scanned(&mut cluster, " MATCH key7* COUNT 1000", nothing).len(), 11);
    assert_eq!(scanned(&mut cluster, " TYPE STRING", nothing).len(), 100);
    assert_eq!(scanned(&mut cluster, " TYPE list", nothing).len(), 0);
    assert_eq!(reply_of(&mut cluster, "keys key*").matches("\r\nkey").count(), 100);
    let cursors = ["1", "281474976710656", "18446744073709551615"];
    for cursor in cursors {
        let reply = reply_of(&mut cluster, &format!("scan {cursor}"));
        assert!(reply.starts_with("*2\r\n"), "any number is a cursor: {reply}");
    }
}

#[test]
fn idle_time_passes_until_a_key_is_used() {
    let mut cluster = Cluster::new(2);
    reply_of(&mut cluster, "set a 1");
    cluster.now = Millis(cluster.now.0 + 7000);
    for looks in ["exists a", "ttl a", "type a", "object encoding a"] {
        reply_of(&mut cluster, looks);
    }
    assert_eq!(reply_of(&mut cluster, "object idletime a"), ":7\r\n");
    reply_of(&mut cluster, "touch a");
    assert_eq!(reply_of(&mut cluster, "object idletime a"), ":0\r\n");
    reply_of(&mut cluster, "set b 12");
    let payload = cluster.execute(&["dump", "b"]).0;
    let payload = &payload[payload.iter().position(|byte| *byte == b'\n').unwrap() + 1..];
    let payload = &payload[..payload.len() - 2];
    let argv: [&[u8]; 6] = [b"restore", b"c", b"0", payload, b"idletime", b"40"];
    assert_eq!(cluster.execute(&argv).0, b"+OK\r\n");
    assert_eq!(reply_of(&mut cluster, "object idletime c"), ":40\r\n");
    assert_eq!(reply_of(&mut cluster, "get c"), "$2\r\n12\r\n");
    let latest = i64::MAX.to_string();
    let argv: [&[u8]; 4] = [b"restore", b"d", latest.as_bytes(), payload];
    assert_eq!(cluster.execute(&argv).0, b"-ERR invalid expire time in 'restore' command\r\n");
    let argv: [&[u8]; 5] = [b"restore", b"d", latest.as_bytes(), payload, b"absttl"];
    assert_eq!(cluster.execute(&argv).0, b"+OK\r\n");
    assert_eq!(reply_of(&mut cluster, "pexpiretime d"), format!(":{latest}\r\n"));
}

#[test]
fn encoding_depends_on_how_value_was_written() {
    // `COPY` and `RENAME` take different code paths within one partition and across partitions.
    for partitions in [1, 64] {
        let mut cluster = Cluster::new(partitions);
        let mut expect = |line: &str, encoding: &str| {
            let key = line.split(' ').nth(if line.starts_with("bitop") { 2 } else { 1 });
            let reply = reply_of(&mut cluster, line);
            assert!(!reply.starts_with('-'), "{line}: {reply}");
            let actual = reply_of(&mut cluster, &format!("object encoding {}", key.unwrap()));
            assert!(actual.contains(encoding), "{line} of {partitions}: {actual}");
        };
        expect("set a 1", "int");
        expect("append a 2", "raw");
        expect("pexpire a 100000", "raw");
        expect("persist a", "raw");
        expect("incr a", "int");
        expect("append fresh 12", "int");
        expect("append new abc", "embstr");
        expect("setrange a 0 7", "raw");
        expect("set a 1", "int");
        expect("setbit a 1 1", "raw");
        expect("set a 1 KEEPTTL", "int");
        expect("bitfield a GET u8 0", "int");
        expect("bitfield a SET u8 0 49", "raw");
        for to in ["b", "c", "d", "e", "f"] {
            reply_of(&mut cluster, &format!("copy a {to}"));
            let copy = reply_of(&mut cluster, &format!("object encoding {to}"));
            assert_eq!(copy, "$3\r\nraw\r\n", "{to} of {partitions}");
            reply_of(&mut cluster, &format!("rename {to} {to}2"));
            let renamed = reply_of(&mut cluster, &format!("object encoding {to}2"));
            assert_eq!(renamed, "$3\r\nraw\r\n", "{to} of {partitions}");
        }
        assert_eq!(reply_of(&mut cluster, "object refcount b2"), ":1\r\n");
        assert_eq!(reply_of(&mut cluster, "move a 3"), ":1\r\n");
        reply_of(&mut cluster, "select 3");
        assert_eq!(reply_of(&mut cluster, "object encoding a"), "$3\r\nraw\r\n");
        let mut expect = |line: &str, key: &str, encoding: &str| {
            reply_of(&mut cluster, line);
            let actual = reply_of(&mut cluster, &format!("object encoding {key}"));
            assert!(actual.contains(encoding), "{line} of {partitions}: {actual}");
        };
        expect("getset a 1", "a", "int");
        expect("bitop or z a", "z", "raw");
        // A float result never has the `int` encoding, even if it looks like an integer.
        expect("incrbyfloat a 1", "a", "embstr");
        expect("copy a g", "g", "embstr");
        expect("incr a", "a", "int");
        expect("mset a 1 g 2", "g", "int");
    }
}

#[test]
fn session() {
    script("session");
}

fn reply_of(cluster: &mut Cluster, line: &str) -> String {
    let argv: Vec<&str> = line.split(' ').collect();
    String::from_utf8(cluster.execute(&argv).0).unwrap()
}

#[test]
fn replies_do_not_depend_on_partition_count() {
    let (mut one, mut many) = (Cluster::new(1), Cluster::new(64));
    let lines = [
        "mset a 1 b 2 c 3 a 4",
        "mget a b nosuch c a",
        "exists a a b nosuch",
        "msetnx d 1 e 2 d 3",
        "msetnx f 1 a 2",
        "mget d e f",
        "dbsize",
        "touch a b x",
        "del a a b nosuch",
        "unlink c d",
        "dbsize",
        "flushall",
        "dbsize",
    ];
    for line in lines {
        assert_eq!(reply_of(&mut one, line), reply_of(&mut many, line), "{line}");
    }
}

/// A union of large sets starts from a clone of the largest, which must remain unchanged.
#[test]
fn union_of_large_sets_leaves_inputs_unchanged() {
    let mut cluster = Cluster::new(1);
    let mut add = |key: &str, from: usize, to: usize| {
        let members: Vec<String> = (from..to).map(|n| format!("m{n}")).collect();
        let argv: Vec<&str> =
            ["sadd", key].into_iter().chain(members.iter().map(String::as_str)).collect();
        cluster.execute(&argv);
    };
    add("large", 0, 2_000);
    add("other", 1_500, 2_600);
    add("few", 2_590, 2_610);
    reply_of(&mut cluster, "set text 1");
    let reply_text = |cluster: &mut Cluster, line: &str| reply_of(cluster, line).trim().to_owned();
    assert_eq!(reply_text(&mut cluster, "sunionstore all few large absent other"), ":2610");
    assert_eq!(reply_text(&mut cluster, "scard all"), ":2610");
    assert_eq!(reply_text(&mut cluster, "sintercard 2 all large"), ":2000");
    assert_eq!(reply_text(&mut cluster, "scard large"), ":2000");
    assert_eq!(reply_text(&mut cluster, "sismember large m2000"), ":0");
    assert!(reply_text(&mut cluster, "sunion other large").starts_with("*2600\r\n"));
    assert!(reply_text(&mut cluster, "sunionstore large large text").starts_with("-WRONGTYPE"));
    assert_eq!(reply_text(&mut cluster, "sunionstore large large few"), ":2020");
    assert_eq!(reply_text(&mut cluster, "scard large"), ":2020");
}

#[test]
fn merge_rejects_malformed_replies() {
    let mut cluster = Cluster::new(8);
    let place = RoutingContext {
        key_bytes_max: (1 << 24) - 1,
        slot_map: &cluster.slot_map,
        hasher: cluster.hasher,
        table: cluster.client.table,
        resp3: false,
    };
    for line in ["mget a b c d", "del a b c d"] {
        let argv_buf: ArgvBuf = line.split(' ').collect();
        let spec = spec::lookup(argv_buf.argv().name()).unwrap();
        let Plan::MultiPartition { work, layout } = plan(spec, argv_buf.argv(), &place) else {
            panic!("{line} spans partitions")
        };
        let answer = |bytes: &[u8]| {
            let mut replies = Replies::default();
            replies.push(bytes);
            replies.push(bytes);
            replies
        };
        let parts = work.parts.len();
        let lots: [Vec<Replies>; 4] = [
            Vec::new(),
            vec![Replies::default(); parts],
            vec![answer(b"+what?\r\n"); parts],
            vec![answer(b":9223372036854775807\r\n"); parts],
        ];
        for replies in lots {
            let mut out = Vec::new();
            layout.merge(&replies, &mut Reply::new(&mut out, false));
            assert_eq!(out[0], b'-', "{line}: {}", out.escape_ascii());
        }
        // One partition's error is the whole command's reply.
        let mut replies = vec![answer(b":1\r\n"); parts];
        replies[1] = answer(b"-UNKNOWN outcome\r\n");
        let mut out = Vec::new();
        layout.merge(&replies, &mut Reply::new(&mut out, false));
        assert_eq!(out, b"-UNKNOWN outcome\r\n");
    }
    assert_eq!(reply_of(&mut cluster, "dbsize"), ":0\r\n");
}

#[test]
fn operations_with_too_few_arguments_do_not_panic() {
    let hasher = KeyHasher::new(7);
    let mut tables = Tables::new(hasher);
    for spec in spec::all() {
        let spec::Run::Data(data) = spec.run else { continue };
        for len in 0..4 {
            let head = OpHead {
                code: data.code,
                partition: PartitionId(0),
                table: Default::default(),
                resp3: true,
                hash: if len == 0 { hasher.hash(b"") } else { hasher.hash(b"1") },
            };
            let mut batch = Batch::new();
            batch.push(head, [b"1".as_slice(); 3].into_iter().take(len));
            tables.begin(Millis(5), Redis::access(data.code));
            let mut reply = Vec::new();
            Redis::run(&batch.op(0), &mut tables, Millis(5), &mut reply);
            assert!(reply.ends_with(b"\r\n"), "{} replies", spec.name);
        }
    }
}

/// Generates the reference page that lists every Redis 7.4 command and whether Quorate supports it.
fn reference() -> String {
    let mut ours = BTreeMap::new();
    for spec in spec::all() {
        ours.insert(spec.name.to_owned(), spec);
        for sub in spec.subcommands() {
            ours.insert(format!("{} {}", spec.name, sub.name), sub);
        }
    }
    let mut groups: BTreeMap<&str, (Vec<String>, Vec<String>)> = BTreeMap::new();
    let mut theirs = Vec::new();
    for line in include_str!("../../acl/src/redis-commands.txt").lines() {
        let (group, name) = line.split_once(' ').unwrap();
        theirs.push(name.to_owned());
        let (have, lack) = groups.entry(group).or_default();
        let shown = format!("`{}`", name.to_uppercase());
        match ours.get(name) {
            Some(spec) => have.push(format!("| {shown} | {} |", spec.doc.summary)),
            None => lack.push(shown),
        }
    }
    for (name, spec) in &ours {
        let is_module_type =
            matches!(spec.doc.group, CommandGroup::Type(kind) if kind.module().is_some());
        if is_module_type || spec.doc.group == CommandGroup::Search {
            theirs.push(name.clone());
            let row = format!("| `{}` | {} |", name.to_uppercase(), spec.doc.summary);
            groups.entry(spec.doc.group.name()).or_default().0.push(row);
        }
    }
    let mut page = String::from(
        "# Commands\n\nThis page lists every Redis 7.4 command and whether Quorate supports it. It is generated \
         from the command table\n(`UPDATE_GOLDENFILES=1 cargo test -p quorate-commands the_commands_page`).\n",
    );
    for (group, (have, lack)) in groups {
        page += &format!("\n## {group}\n");
        if !have.is_empty() {
            page += &format!("\n| Command | Description |\n| --- | --- |\n{}\n", have.join("\n"));
        }
        if !lack.is_empty() {
            page += &format!("\nNot supported: {}\n", lack.join(", "));
        }
    }
    let more: Vec<String> = ours
        .keys()
        .filter(|name| !theirs.contains(name))
        .map(|name| format!("`{}`", name.to_uppercase()))
        .collect();
    if !more.is_empty() {
        page += &format!("\n## Commands not in Redis 7.4\n\n{}\n", more.join(", "));
    }
    page += "\n## Alternatives to unsupported commands\n\nThe error reply of each of these commands \
             names its alternative. Outside the cluster port, `ASKING` and these `CLUSTER` subcommands \
             fail as in a Redis without cluster support.\n\n| Commands | Alternative |\n| --- | --- |\n";
    for (names, alternative) in super::unsupported::UNSUPPORTED {
        let is_lacking = |name: &str| !ours.contains_key(&name.to_lowercase());
        assert!(names.split(", ").all(is_lacking), "one of {names} is supported");
        page += &format!("| `{}` | {alternative} |\n", names.replace(", ", "`, `"));
    }
    page
}

#[test]
fn the_commands_page_matches_the_command_table() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/commands.md");
    let page = reference();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, &page).unwrap();
    }
    let known = std::fs::read_to_string(path).unwrap_or_default();
    assert_eq!(known, page, "docs/reference/commands.md is stale: set UPDATE_GOLDENFILES=1");
}

/// An expensive pattern shortens a step's page, but no key is skipped.
#[test]
fn scan_step_stops_at_comparison_limit() {
    let mut cluster = Cluster::new(1);
    let name = |number: usize| format!("{}{number:04}", "a".repeat(20_000));
    let names: Vec<String> = (0..300).map(name).collect();
    names.iter().for_each(|name| drop(reply_of(&mut cluster, &format!("set {name} x"))));
    let hard = format!("*[{}a]*0*[{}9]", "b".repeat(400), "b".repeat(400));
    let first = reply_of(&mut cluster, &format!("scan 0 match {hard}* count 10000"));
    assert!(!first.starts_with("*2\r\n$1\r\n0\r\n"), "all keys in one step");
    let listed = reply_of(&mut cluster, &format!("keys {hard}"));
    let nines = names.iter().filter(|name| name.ends_with('9'));
    assert!(listed.starts_with(&format!("*{}\r\n", nines.count())), "{}", &listed[..40]);
    let long = "a".repeat(1025);
    let refused = "-ERR the pattern is longer than 1024 bytes\r\n";
    assert_eq!(reply_of(&mut cluster, &format!("scan 0 match {long}")), refused);
    assert_eq!(reply_of(&mut cluster, &format!("keys {long}")), refused);
}

/// The number of planned operations is linear in the size of the transaction, however its commands
/// repeat.
#[test]
fn a_transaction_plans_in_proportion_to_its_commands() {
    let cluster = Cluster::new(12);
    let planned = |times: usize, commands: &[&str]| -> usize {
        let place = RoutingContext {
            key_bytes_max: (1 << 24) - 1,
            slot_map: &cluster.slot_map,
            hasher: cluster.hasher,
            table: cluster.client.table,
            resp3: false,
        };
        let mut commit = CommitPlan::default();
        for number in 0..times {
            for command in commands {
                let line = command.replace('#', &number.to_string());
                let args: ArgvBuf = line.split(' ').collect();
                let spec = spec::find(args.argv()).unwrap();
                commit.push(spec, &spec.data().unwrap(), args.argv(), &place);
            }
        }
        let (work, _) = commit.finish(&[], &cluster.slot_map).unwrap();
        let lock_requests = work.parts.iter().map(|(_, part)| part.batch.len() + part.locks.len());
        lock_requests.sum::<usize>() + work.coordinator_ops.len()
    };
    for commands in [
        &["SET k# v", "FLUSHALL", "DEL k# k#"][..],
        &["MSET k# v other v", "GET k#"],
        &["RENAME k# other", "COPY other k#"],
        &["MSETNX k# v other v", "FLUSHDB"],
        &["SWAPDB 0 1", "SET k# v"],
        &["MGET k# k# other other", "EXISTS k# k#"],
    ] {
        let (once, twice) = (planned(100, commands), planned(200, commands));
        let each = (twice - once) / 100;
        assert!(twice <= once * 2 && each <= 16 * commands.len(), "{commands:?}: {once}, {twice}");
    }
}

#[test]
fn bitfield_may_extend_past_the_maximum_bit_offset() {
    let mut cluster = Cluster::new(1);
    let mut send = |line: &str| {
        let (reply, _) = cluster.execute(&line.split(' ').collect::<Vec<_>>());
        String::from_utf8_lossy(&reply).into_owned()
    };
    let refused = "-ERR bit offset is not an integer or out of range\r\n";
    assert_eq!(send("BITFIELD b SET u8 4294967295 255"), "*1\r\n:0\r\n");
    assert_eq!(send("STRLEN b"), ":536870913\r\n");
    assert_eq!(
        send("BITFIELD b GET u8 4294967295 INCRBY i64 4294967295 0"),
        "*2\r\n:255\r\n:-72057594037927936\r\n"
    );
    assert_eq!(send("BITFIELD b SET u8 4294967296 1"), refused);
    assert_eq!(send("BITFIELD b GET u8 #536870912"), refused);
    assert_eq!(send("GETBIT b 4294967296"), refused);
    assert_eq!(
        send("APPEND b x"),
        "-ERR string exceeds maximum allowed size (proto-max-bulk-len)\r\n"
    );
}

#[test]
fn small_requests_cannot_produce_unbounded_output() {
    let mut cluster = Cluster::new(1);
    let mut send = |args: &[&[u8]]| {
        let reply = cluster.execute(args).0;
        String::from_utf8_lossy(&reply[..reply.len().min(200)]).trim_end().to_owned()
    };
    let too_long = &*format!("-{}", crate::refusal_text(&quorate_batch::refusal::Refusal::TooLong));
    let (long, many) = (vec![b'x'; 1 << 20], "-200");
    send(&[b"hset", b"hash", b"f", &long]);
    send(&[b"sadd", b"set", &long]);
    send(&[b"zadd", b"sorted", b"1", &long]);
    send(&[b"set", b"value", &long]);
    send(&[&[&b"rpush"[..], b"list"], &[&b"value"[..]; 200][..]].concat());
    assert_eq!(send(&[b"hrandfield", b"hash", many.as_bytes(), b"withvalues"]), too_long);
    assert_eq!(send(&[b"srandmember", b"set", many.as_bytes()]), too_long);
    assert_eq!(send(&[b"zrandmember", b"sorted", many.as_bytes()]), too_long);
    assert_eq!(send(&[&[&b"hmget"[..], b"hash"], &[&b"f"[..]; 200][..]].concat()), too_long);
    assert_eq!(send(&[&[&b"mget"[..]], &[&b"value"[..]; 200][..]].concat()), too_long);
    send(&[b"set", b"a value", &long]);
    assert_eq!(send(&[b"sort", b"list", b"by", b"nosort", b"get", b"a *"]), too_long);
    assert_eq!(send(&[b"sort", b"list", b"by", b"a *", b"alpha", b"store", b"to"]), too_long);

    // Each `SORT` multiplies the list's length by 1000. The rejected third one must leave the key
    // unchanged.
    send(&[b"rpush", b"bomb", b"x"]);
    let gets = [&b"get"[..], b"#"].repeat(1000);
    let sort =
        [&[&b"sort"[..], b"bomb", b"by", b"nosort"], &gets[..], &[b"store", b"bomb"]].concat();
    assert_eq!([send(&sort), send(&sort), send(&sort)], [":1000", ":1000000", too_long]);
    assert_eq!(send(&[b"llen", b"bomb"]), ":1000000");
}

/// Each of these commands would read 20,000 members, or 1 MiB, for each of 20,000 arguments.
#[test]
fn many_source_keys_do_not_multiply_the_work() {
    const MANY: usize = 20_000;
    let mut cluster = Cluster::new(1);
    let mut send = |line: String| reply_of(&mut cluster, line.trim_end()).trim_end().to_owned();
    let numbered = |prefix: &str| (0..MANY).map(|n| format!("{prefix}{n} ")).collect::<String>();
    send(format!("sadd set {}", numbered("m")));
    send(format!("pfadd sketch {}", numbered("m")));
    send("sadd one m7".into());
    send("setbit bits 8388607 1".into());
    send("xadd stream 1 f v".into());
    let (sets, absent) = ("set ".repeat(MANY), numbered("absent"));
    assert_eq!(send(format!("sintercard {MANY} {sets}")), ":20000");
    assert_eq!(send(format!("sunionstore to {sets}")), ":20000");
    assert_eq!(send(format!("sdiffstore to {sets}")), ":0");
    assert_eq!(send(format!("sdiffstore to set one {absent}")), ":19999");
    assert_eq!(send(format!("zdiffstore to {} set one {absent}", MANY + 2)), ":19999");
    assert_eq!(send(format!("pfcount {}", "sketch ".repeat(MANY))), send("pfcount sketch".into()));
    for (operation, sources, ones) in [
        ("or", "bits ".repeat(MANY), ":1"),
        ("and", "bits ".repeat(MANY), ":1"),
        ("xor", "bits ".repeat(MANY), ":0"),
        ("xor", "bits ".repeat(MANY + 1), ":1"),
        ("and", format!("bits {absent}"), ":0"),
    ] {
        assert_eq!(send(format!("bitop {operation} to {sources}")), ":1048576");
        assert_eq!(send("bitcount to".into()), ones, "{operation}");
    }
    let refused = "-ERR this command accepts the same key at most 16 times";
    assert_eq!(send(format!("zunionstore to 16 {}", "one ".repeat(16))), ":1");
    assert_eq!(send(format!("zunionstore to 17 {}", "one ".repeat(17))), refused);
    assert_eq!(send(format!("xread streams {}{}", "stream ".repeat(17), "0 ".repeat(17))), refused);
}

/// Each of the first four commands would copy 1 MiB a million times.
#[test]
fn repeats_of_a_large_element_do_not_multiply_the_work() {
    let mut cluster = Cluster::new(1);
    let mut send = |line: String| reply_of(&mut cluster, line.trim_end());
    let (large, fields) = ("x".repeat(1 << 20), "f ".repeat(1_000_000));
    send(format!("hset hash f {large}"));
    send(format!("sadd set {large}"));
    assert!(send(format!("hexpire hash 1000 fields 1000000 {fields}")).starts_with("*1000000"));
    assert!(send(format!("hgetex hash ex 2000 fields 1000000 {fields}")).starts_with('-'));
    assert!(send("hrandfield hash -1000000 withvalues".into()).starts_with('-'));
    assert!(send("srandmember set -1000000".into()).starts_with('-'));
    for name in ["info", "docs"] {
        let reply = send(format!("command {name} {}", "client ".repeat(1025)));
        assert!(reply.contains("at most 1024"), "{name}");
    }
}

#[test]
fn patterns_and_prefixes_are_bounded() {
    let mut cluster = Cluster::new(1);
    let mut send = |line: String| reply_of(&mut cluster, line.trim_end());
    let long = "*".repeat(1025);
    for command in ["config get", "command list filterby pattern"] {
        assert_eq!(
            send(format!("{command} {long}")),
            "-ERR the pattern is longer than 1024 bytes\r\n"
        );
    }
    assert!(send(format!("config get {}", "* ".repeat(513))).starts_with("-ERR CONFIG GET takes"));
    send(format!("rpush list {}", "x ".repeat(200)));
    let sorted = send(format!("sort list by *->{}", "f".repeat(1 << 20)));
    assert!(sorted.starts_with("-ERR the request or its reply is too large"), "{sorted}");

    let prefixes = (0..1025).flat_map(|n| ["prefix".to_owned(), format!("{n}:")]);
    let args = ["client", "tracking", "on", "bcast"].map(String::from).into_iter().chain(prefixes);
    let args: ArgvBuf = args.collect::<Vec<_>>().iter().collect();
    let error = super::tracking::read_mode(&cluster.client, args.argv()).unwrap_err();
    assert!(error.to_string().contains("at most 1024 prefixes"), "{error}");
}

/// The reported cost makes a Bucket yield to other clients between the scans of one pipeline.
#[test]
fn searching_scan_of_a_collection_reports_its_cost() {
    let cost = |name: &str, pattern: &str| {
        let code = spec::lookup(name.as_bytes()).unwrap().data().unwrap().code;
        let mut batch = Batch::new();
        let args = ["key", "0", "match", pattern].map(str::as_bytes);
        batch.push(OpHead::without_keys(code, PartitionId(0)), args);
        Redis::cost(&batch.op(0), &mut || 1000)
    };
    for name in ["hscan", "sscan", "zscan"] {
        let patterns = ["a*", "*a*", &format!("*{}*", "?".repeat(1000))];
        assert_eq!(patterns.map(|pattern| cost(name, pattern)), [0, 1000, 16_000]);
    }
}
