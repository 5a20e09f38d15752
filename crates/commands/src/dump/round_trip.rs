//! Tests of one invariant: any value that commands can create survives a snapshot and a backup. It
//! also survives `DUMP` and `RESTORE`, if `RESTORE` supports its table and size.
//!
//! The property tests run random commands with extreme arguments, and restore mutated payloads
//! between them. Set `PROPTEST_CASES` for a longer run.

use super::backup::{Command, Commands, commands};
use super::native::{payload, pieces};
use super::{BAD_DATA, ENCODED, sealed};
use crate::Redis;
use crate::argv::ArgvBuf;
use crate::call::VALUE_BYTES_MAX;
use crate::spec::{self, BLOCKING, CommandGroup};
use proptest::prelude::*;
use quorate_base::ids::{Millis, NodeId, PartitionId, ReplicaId, TABLES, TableIndex};
use quorate_batch::machine::{StateMachine, Transactional};
use quorate_batch::{Batch, OpHead};
use quorate_store::eventual::context::{Context, Dot};
use quorate_store::eventual::progress::ReplicationProgress;
use quorate_store::eventual::record::SiblingRule;
use quorate_store::image::{IMAGE_BLOCK_BYTES, ImageReader};
use quorate_store::packed::{Element, PackedMut};
use quorate_store::pages::{PagedItem, put_end};
use quorate_store::relocation::Walk;
use quorate_store::tables::eventual::EventualReplica;
use quorate_store::tables::{Access, CopyPurpose, Expires, KeyHasher, Tables};
use quorate_store::value::{Encoding, Value, ValueBuf, ValueType};
use quorate_store::varint::put_varint;
use std::collections::BTreeMap;

const NOW: Millis = Millis(1_700_000_000_000);
const OK: &[u8] = b"+OK\r\n";

/// The longest argument of a restore. It is small, so that most collections are restored in pieces.
const ARGUMENT_BYTES: usize = 256;

/// The keys of a table, each with its expiry time and a description of its value.
type Contents = BTreeMap<Vec<u8>, (Option<Millis>, Vec<u8>)>;

/// One partition with one table, which is eventual if it has a rule.
struct TestPartition {
    tables: Tables,
    rule: Option<SiblingRule>,
}

impl TestPartition {
    fn new(rule: Option<SiblingRule>) -> TestPartition {
        let mut tables = Tables::new(KeyHasher::unseeded());
        if rule.is_some() {
            let replica = ReplicaId::new(NodeId(1), 1);
            let (owner, progress) = ((replica, PartitionId(0)), ReplicationProgress::default());
            tables.eventual =
                Some(Box::new(EventualReplica::new(owner, progress, [rule; TABLES], &tables)));
        }
        TestPartition { tables, rule }
    }

    fn run<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Vec<u8> {
        let args: ArgvBuf = args.iter().collect();
        let argv = args.argv();
        let spec = spec::find(argv).filter(|spec| spec.accepts_arity(argv.len())).unwrap();
        let mut batch = Batch::new();
        let head = OpHead::without_keys(spec.data().unwrap().code, PartitionId(0));
        batch.push(head, argv.from(1));
        let mut hash = None;
        Redis::keys(&batch.op(0), &mut |_, key| {
            _ = hash.get_or_insert(KeyHasher::unseeded().hash(key))
        });
        batch.push(OpHead { hash: hash.unwrap_or(0), ..head }, argv.from(1));
        let mut reply = Vec::new();
        self.tables.begin(NOW, spec.access());
        Redis::run(&batch.op(1), &mut self.tables, NOW, &mut reply);
        reply
    }

    fn run_line(&mut self, line: &str) -> String {
        String::from_utf8_lossy(&self.run(&line.split(' ').collect::<Vec<_>>())).into_owned()
    }

    fn dump(&mut self, key: &[u8]) -> Option<Vec<u8>> {
        crate::reply::read_bulk(&self.run(&[b"dump", key])).map(|(payload, _)| payload.to_vec())
    }

    fn value(&self, key: &[u8]) -> Option<ValueBuf> {
        let mut found = None;
        self.tables.keyspace.for_each(TableIndex::default(), &mut |item| {
            if item.key() == key {
                found = Some(item.value().into());
            }
        });
        found
    }

    fn contents(&self) -> Contents {
        let mut contents = Contents::new();
        self.tables.keyspace.for_each(TableIndex::default(), &mut |item| {
            let mut described = Vec::new();
            match item.value() {
                // A record without any write is the same as no record.
                Value::Encoded(Encoding::Siblings | Encoding::Pieces, [0, 0]) => return,
                Value::Encoded(encoding, bytes) if encoding.is_string() => described.extend(bytes),
                value => value.describe(self.tables.hasher(), &mut described),
            }
            contents.insert(item.key().to_vec(), (item.expires(), described));
        });
        contents
    }

    /// Returns the sorted lines of the replies to all reads of an eventual key, without its
    /// context.
    fn replies(&mut self, key: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for name in ["get", "smembers", "hgetall", "pexpiretime", "v.get"] {
            let reply = self.run(&[name.as_bytes(), key]).escape_ascii().to_string();
            let context = if name == "v.get" { 3 } else { 0 };
            lines.extend(reply.split("\\r\\n").skip(context).map(|line| format!("{name} {line}")));
        }
        lines.sort();
        lines
    }

    /// Encodes all items as snapshots and backups do, and decodes them again.
    fn read_back(&mut self, put: &mut dyn FnMut(PagedItem<'_>)) {
        let mut blocks = Vec::new();
        self.tables.keyspace.begin_copy(CopyPurpose::Snapshot);
        while self.tables.keyspace.copy_some(CopyPurpose::Snapshot, &mut blocks, usize::MAX) {}
        put_end(&mut blocks, self.tables.keyspace.len(TableIndex::default()) as u64);
        let (mut reader, mut rest) = (ImageReader::after_prefix(), &blocks[..]);
        while let Some((head, behind)) = rest.split_first_chunk::<IMAGE_BLOCK_BYTES>() {
            let content;
            (content, rest) = behind.split_at(ImageReader::content_bytes(*head).unwrap());
            reader.take(*head, content, put).unwrap();
        }
        reader.finish().unwrap();
    }

    /// Asserts the invariant.
    fn assert_survives(&mut self) {
        if self.rule.is_none() {
            // A restore does not recreate expired keys and fields.
            for key in self.contents().keys() {
                self.tables.expire(TableIndex::default(), key, NOW);
            }
        }
        let expected = self.contents();
        let [mut restarted, mut restored, mut migrated] = [self.rule; 3].map(TestPartition::new);
        self.read_back(&mut |item| {
            assert!(restarted.tables.restore(&item));
            for command in restore_commands(item, ARGUMENT_BYTES, restored.rule.is_some()) {
                assert!(command.iter().all(|arg| arg.len() <= ARGUMENT_BYTES));
                let reply = restored.run(&command);
                assert!(!Redis::has_failed(&reply), "{}", reply.escape_ascii());
            }
        });
        assert_eq!(restarted.contents(), expected, "after a snapshot");
        if self.rule.is_some() {
            // A restore writes new dots, so only the replies are equal.
            for key in expected.keys() {
                assert_eq!(restored.replies(key), self.replies(key), "after a backup");
            }
        } else {
            assert_eq!(restored.contents(), expected, "after a backup");
            for (key, (expires, _)) in &expected {
                let (payload, at) =
                    (self.dump(key).unwrap(), expires.map_or(0, |at| at.0).to_string());
                let reply =
                    migrated.run(&[b"restore", &key[..], at.as_bytes(), &payload, b"absttl"]);
                assert_eq!(reply, OK, "{}: {}", key.escape_ascii(), reply.escape_ascii());
                let [own, other] = [&*self, &migrated].map(|side| side.value(key).unwrap());
                if own.borrow().encoding().value_type() == ValueType::Json {
                    // The digest of a document covers its division into containers, which only
                    // the native formats preserve.
                    assert!(migrated.dump(key) == Some(payload), "{other:?} is not {own:?}");
                    migrated.tables.begin(NOW, Access::Write);
                    migrated.tables.put_value(
                        self.tables.key(TableIndex::default(), key),
                        own,
                        Expires::Keep,
                    );
                }
            }
            assert_eq!(migrated.contents(), expected, "after DUMP and RESTORE");
        }
    }

    /// Replaces a key by a mutation of its own payload. The mutation may be rejected.
    fn restore_mutated(&mut self, key: &[u8], is_native: bool, mutation: PayloadMutation) {
        let Some(value) = self.value(key) else { return };
        if let Some(rule) = self.rule {
            let record = mutation.apply(value.borrow().content());
            let args = [b"v.merge", key, &record, b"pieces"];
            self.run(&args[..if rule == SiblingRule::Merged { 4 } else { 3 }]);
            return;
        }
        let (name, original) = match (&value, is_native) {
            (_, false) => (&b"restore"[..], self.dump(key)),
            (ValueBuf::Large(large), true) => {
                (&b"restore-native"[..], pieces(large, usize::MAX).next())
            }
            (_, true) => (&b"restore-native"[..], Some(payload(value.borrow()))),
        };
        let Some(original) = original else { return };
        let mutated = sealed(mutation.apply(&original[..original.len() - 10]), 12);
        if self.run(&[name, b"mutated", b"0", &mutated]) != OK {
            return;
        }
        // A mutated native payload may hold a score of -0. `RESTORE` turns it into 0 by design, so
        // such a value is outside the invariant.
        let scores = self.run_line("zrange mutated 0 -1 withscores");
        if scores.split("\r\n").skip(4).step_by(4).any(|score| score == "-0") {
            self.run_line("del mutated");
        } else {
            self.run(&[&b"rename"[..], b"mutated", key]);
        }
    }
}

fn restore_commands(
    item: PagedItem<'_>,
    bytes: usize,
    is_eventual: bool,
) -> Box<dyn Iterator<Item = Command> + '_> {
    match commands(item, bytes, is_eventual) {
        Commands::One(command) => Box::new(std::iter::once(command)),
        Commands::Sequence(commands) => commands,
    }
}

/// Replaces the number at a position by an extreme one, in one of the encodings that payloads use.
#[derive(Clone, Copy, Debug)]
struct PayloadMutation {
    at: usize,
    number: u64,
    form: u8,
}

impl PayloadMutation {
    fn apply(self, bytes: &[u8]) -> Vec<u8> {
        let (head, tail) = bytes.split_at(self.at % bytes.len());
        let mut mutated = head.to_vec();
        let replaced = match self.form {
            0 => {
                put_varint(&mut mutated, self.number);
                1 + tail.iter().take_while(|byte| **byte >= 0x80).count()
            }
            1 => {
                mutated.push(0x81);
                mutated.extend(self.number.to_be_bytes());
                1
            }
            2 => {
                mutated.extend(self.number.to_le_bytes());
                8
            }
            _ => {
                mutated.push(self.number as u8);
                1
            }
        };
        mutated.extend(tail.iter().skip(replaced));
        mutated
    }
}

#[derive(Clone, Debug)]
enum TestStep {
    Command(String),
    Restore(&'static str, bool, PayloadMutation),
}

/// Command templates. [`choices`] fills in the upper-case placeholders, and `a|b` picks one of the
/// alternatives.
#[rustfmt::skip]
const STRINGS: &[&str] = &[
    "set s WORD", "set s WORD px|pxat|ex|exat INT", "setex s INT WORD", "psetex s INT WORD", "setnx s INT",
    "getset s INT", "getdel s", "getex s pxat INT", "mset s WORD t INT", "msetnx s WORD t WORD", "append s WORD",
    "setrange s 0|300 WORD", "incr s", "decr s", "incrby s INT", "decrby s INT", "incrbyfloat s SCORE",
    "setbit s 0|5000 1", "bitfield s set i64 3 INT", "bitop not t s", "pfadd t MANY", "pfmerge s t", "pfcount s t",
    "pfdebug todense t", "expire KEY INT", "pexpire KEY INT", "expireat KEY INT", "pexpireat KEY INT",
    "persist KEY", "pttl KEY", "del KEY", "unlink KEY", "delex s ifne WORD", "delifeq s WORD",
    "msetex 2 s WORD t INT px|pxat INT", "increx s byint|byfloat INT ubound INT saturate px|pxat INT",
];

#[rustfmt::skip]
const COLLECTIONS: &[&str] = &[
    "rename KEY KEY", "renamenx KEY KEY", "copy KEY KEY replace", "sort l alpha store m",
    "lpush l WORD", "rpush l MANY", "lpushx l WORD", "rpushx l INT", "lpop l 1|150", "rpop l", "lset l 0|-1 WORD",
    "linsert l before WORD WORD", "lrem l INT WORD", "ltrim l INT INT", "lmove l l|m left right", "rpoplpush l m",
    "lmpop 1 l left count INT",
    "hset h WORD WORD", "hmset h MANY", "hsetnx h WORD INT", "hdel h WORD", "hincrby h WORD INT",
    "hincrbyfloat h WORD SCORE", "hexpire h INT fields 1 WORD", "hpexpire h INT fields 1 WORD",
    "hexpireat h INT fields 1 WORD", "hpexpireat h INT fields 1 WORD", "hpersist h fields 1 WORD",
    "hgetdel h fields 1 WORD", "hgetex h pxat INT fields 1 WORD", "hsetex h px|pxat INT fields 1 WORD WORD",
    "sadd e WORD", "sadd e|f INT", "sadd e MANY", "srem e WORD", "spop e 1|150", "smove e f WORD",
    "sunionstore f e f", "sinterstore f e f", "sdiffstore f e f",
    "zadd z SCORE WORD", "zadd z MANY", "zadd z incr SCORE WORD", "zincrby z SCORE WORD", "zrem z WORD",
    "zpopmin z", "zpopmax z INT", "zmpop 1 z min", "zremrangebyrank z INT INT", "zremrangebyscore z SCORE SCORE",
    "zremrangebylex z [a +", "zrangestore y z INT INT", "zdiffstore y 2 z y",
    "zunionstore y|z 2 z y|e weights SCORE SCORE aggregate sum|min|max", "zinterstore y 2 z y|z weights SCORE SCORE",
    "geoadd z 180|-180 85.05112878|0 WORD", "geosearchstore y z fromlonlat 0 0 byradius SCORE km storedist",
    "georadius z 0 0 SCORE km storedist y", "georadiusbymember z WORD SCORE km store|storedist y",
];

#[rustfmt::skip]
const STREAMS: &[&str] = &[
    "xadd x ID WORD WORD", "xadd x * f WORD", "xadd x nodesize 2 0 ID f v", "xadd x maxlen ~|= 0|2 ID MANY",
    "xdel x ID", "xtrim x minid ~|= ID", "xsetid x ID", "xsetid x ID entriesadded INT maxdeletedid ID",
    "xsetid x 1700000000001 entriesadded INT", "xgroup create x GROUP 0 mkstream", "xgroup create x GROUP ID entriesread INT",
    "xgroup setid x GROUP ID entriesread INT", "xgroup destroy x g", "xgroup createconsumer x GROUP WORD",
    "xgroup delconsumer x GROUP WORD", "xreadgroup group GROUP WORD count 1|9 streams x >|0", "xack x GROUP ID",
    "xclaim x GROUP WORD 0 ID force retrycount|idle|time INT", "xclaim x GROUP WORD 0 ID lastid ID",
    "xautoclaim x GROUP WORD 0 0", "xinfo stream x full", "xreadgroup group GROUP WORD claim INT streams x >",
    "xdelex x keepref|delref|acked ids 1 ID", "xackdel x GROUP keepref|delref|acked ids 1 ID",
    "xtrim x maxlen 0|2 delref|acked", "xnack x GROUP silent|fail|fatal ids 2 ID ID force",
    "xadd x idmp WORD WORD * f v", "xadd x idmpauto WORD * f WORD", "xcfgset x idmp-maxsize 1|9",
    "xidmprecord x WORD WORD 1700000000000",
];

#[rustfmt::skip]
const MODULES: &[&str] = &[
    "json.set j $ JSON", "json.set j PATH JSON", "json.mset j PATH JSON j PATH JSON", "json.merge j PATH JSON",
    "json.del j PATH", "json.forget j PATH", "json.clear j PATH", "json.toggle j PATH", "json.numincrby j PATH INT",
    "json.nummultby j PATH SCORE", "json.numpowby j PATH 2", "json.strappend j PATH JSON", "json.arrappend j PATH JSON",
    "json.arrinsert j PATH INT JSON", "json.arrpop j PATH INT", "json.arrtrim j PATH INT INT",
    "bf.add b WORD", "bf.madd b MANY", "bf.reserve b 0.5|1e-300 1|9|5000 expansion 0|1|9", "del b",
    "bf.insert b capacity 9 nonscaling items WORD", "bf.loadchunk b 2|9|INT WORD",
];

#[rustfmt::skip]
const EVENTUAL: &[&str] = &[
    "set s WORD", "set s WORD pxat INT", "v.set s  WORD", "v.del s ", "v.get s", "append s WORD", "del s",
    "pexpireat s INT", "persist s", "incrby s INT", "sadd s WORD WORD", "srem s WORD", "hset s WORD INT",
    "hincrby s WORD INT", "hdel s WORD",
];

const KEYS: &[&str] = &["s", "t", "l", "h", "e", "z"];

fn choices(placeholder: &str) -> Vec<String> {
    let args = match placeholder {
        "KEY" => KEYS.join("|"),
        "PATH" => "$|$.a|$.b|$.*|$..*|$.a[0]|$[-1]".into(),
        "JSON" => {
            let members = Vec::from_iter((0..700).map(|at| format!("\"m{at}\":{at}"))).join(",");
            let (array, string) = ("true,0.5,".repeat(600), "s".repeat(5_000));
            format!(r#"1|-0.0|null|"s"|[]|{{"a":[1],"b":{{}}}}|{{"a":[{array}1],{members}}}|"{string}""#)
        }
        "GROUP" => "g|g|g|".into(),
        "WORD" => format!("a|a|b||1|-0|-9223372036854775808|{}", "long".repeat(100)),
        "MANY" => (0..200).map(|number| number.to_string()).collect::<Vec<_>>().join(" "),
        "INT" => "0|1|-1|9|70368744177663|70368744177664|9223372036854775|9223370336854775807|\
                  9223372036854775806|9223372036854775807|9223372036854775807|-9223372036854775808"
            .into(),
        "SCORE" => "0|-0|1.5|inf|-inf|nan|1.7976931348623157e308|5e-324|9007199254740993|-4611686018427387904".into(),
        "ID" => "0|1|2|3|4|4-18446744073709551615|5|1700000000000|18446744073709551615-18446744073709551614".into(),
        args => args.into(),
    };
    args.split('|').map(str::to_owned).collect()
}

fn steps(
    templates: Vec<&'static str>,
    keys: &'static [&'static str],
) -> impl Strategy<Value = Vec<TestStep>> {
    let command =
        (prop::sample::select(templates), any::<[u8; 16]>()).prop_map(|(template, picks)| {
            let pick = |(mut args, pick): (Vec<String>, u8)| {
                args.swap_remove(usize::from(pick) % args.len())
            };
            let args: Vec<String> = template.split(' ').map(choices).zip(picks).map(pick).collect();
            TestStep::Command(args.join(" "))
        });
    let limits = [1 << 46, 1 << 48, 1 << 49, 1 << 55, 1 << 56, 1 << 63, 0, 2].to_vec();
    let number = (prop::sample::select(limits), 0..3u64)
        .prop_map(|(limit, less): (u64, u64)| limit.wrapping_sub(less));
    let mutation = (prop_oneof![0..40usize, 0..4000usize], number, 0..4u8);
    let restore = (prop::sample::select(keys), any::<bool>(), mutation).prop_map(
        |(key, is_native, (at, number, form))| {
            TestStep::Restore(key, is_native, PayloadMutation { at, number, form })
        },
    );
    prop::collection::vec(prop_oneof![command, restore], 1..80)
}

fn check(rule: Option<SiblingRule>, steps: &[TestStep]) {
    let mut partition = TestPartition::new(rule);
    for steps in steps.chunks(8) {
        for step in steps {
            match step {
                TestStep::Command(line) => _ = partition.run_line(line),
                TestStep::Restore(key, is_native, mutation) => {
                    partition.restore_mutated(key.as_bytes(), *is_native, *mutation);
                }
            }
        }
        partition.assert_survives();
    }
}

proptest! {
    #[test]
    fn strings_and_collections_survive(steps in steps([STRINGS, COLLECTIONS].concat(), KEYS)) {
        check(None, &steps);
    }

    #[test]
    fn streams_survive(steps in steps(STREAMS.to_vec(), &["x"])) {
        check(None, &steps);
    }

    #[test]
    fn documents_and_filters_survive(steps in steps(MODULES.to_vec(), &["j", "b"])) {
        check(None, &steps);
    }

    #[test]
    fn eventual_records_survive(steps in steps(EVENTUAL.to_vec(), &["s"]), merges in any::<bool>()) {
        check(Some(if merges { SiblingRule::Merged } else { SiblingRule::All }), &steps);
    }
}

/// Checks what every descriptor promises, for a small and for a large value.
#[test]
fn every_type_is_copied_on_write_defragmented_and_restored() {
    for (kind, elements) in ValueType::ALL.iter().flat_map(|kind| [(kind, 2), (kind, 3_000)]) {
        let mut partition = TestPartition::new(None);
        let add = |partition: &mut TestPartition, number: usize| {
            let line = kind.info().add_command.replace("KEY", "k");
            let reply = partition.run_line(&line.replace("ELEMENT", &format!("element{number}")));
            assert!(!reply.starts_with('-'), "{line}: {reply}");
        };
        (0..elements).for_each(|number| add(&mut partition, number));
        assert_eq!(partition.run_line("type k"), format!("+{}\r\n", kind.name()));
        partition.assert_survives();

        let (clone, before) = (partition.value(b"k").unwrap(), partition.contents());
        let mut walk = Walk::default();
        walk.resume(usize::MAX);
        partition.tables.keyspace.relocate(&mut walk);
        let bytes = partition.tables.bytes();
        assert!(elements == 2 || walk.moved() > bytes / 2, "{kind:?}: {walk:?} of {bytes}");
        assert_eq!(partition.contents(), before, "{kind:?} after defragmentation");

        let describe = || {
            let mut described = Vec::new();
            clone.borrow().describe(KeyHasher::unseeded(), &mut described);
            described
        };
        let described = describe();
        add(&mut partition, elements);
        assert_ne!(partition.contents(), before, "the digest of {kind:?} misses an element");
        assert_eq!(describe(), described, "a write changes a clone of {kind:?}");
    }
}

#[test]
fn every_write_command_is_generated() {
    let templates = [STRINGS, COLLECTIONS, STREAMS, MODULES, EVENTUAL].concat();
    // Blocking commands make the same writes as their non-blocking forms. The commands listed here
    // create no new value.
    let exempt = ["restore", "move", "swapdb", "flushall", "flushdb"];
    for spec in spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands())) {
        let name = spec::full_name(spec).replace('|', " ") + " ";
        let needs_template = spec.access() == Access::Write
            && spec.data().is_some()
            && spec.flags & BLOCKING == 0
            && ![CommandGroup::Cluster, CommandGroup::Search].contains(&spec.doc.group)
            && !exempt.contains(&spec.name);
        assert!(!needs_template || templates.iter().any(|line| line.starts_with(&name)), "{name}");
    }
}

#[test]
fn mutation_to_a_score_of_minus_zero_is_discarded() {
    let mut partition = TestPartition::new(None);
    partition.run_line("zadd z 1.5 ");
    let mutation = PayloadMutation { at: 36, number: (-0.0_f64).to_bits(), form: 2 };
    partition.restore_mutated(b"z", true, mutation);
    assert_eq!(partition.run_line("zscore z "), "$3\r\n1.5\r\n");
    partition.assert_survives();
}

#[test]
fn stream_counters_survive_at_their_limits() {
    let max = i64::MAX;
    for lines in [
        format!("xadd x 1 f v;xsetid x 1 entriesadded {max};xadd x 2 f v"),
        "xadd x 1 f v;xadd x 5 f v;xdel x 5;xsetid x 5 maxdeletedid 2;xsetid x 2".to_owned(),
        format!(
            "xadd x 1 f v;xadd x 2 f v;xsetid x 2 entriesadded {max};\
             xgroup create x g 1 entriesread {max};xreadgroup group g c streams x >"
        ),
    ] {
        let mut partition = TestPartition::new(None);
        lines
            .split(';')
            .for_each(|line| assert!(!partition.run_line(line).starts_with('-'), "{line}"));
        partition.assert_survives();
    }
}

#[test]
fn restore_rejects_native_formats() {
    let mut partition = TestPartition::new(None);
    partition.run_line("xadd x 1 f v");
    let Some(ValueBuf::Large(stream)) = partition.value(b"x") else { panic!("a stream is large") };
    for native in pieces(&stream, usize::MAX).chain([payload(Value::Large(&stream))]) {
        let reply = partition.run(&[&b"restore"[..], b"z", b"0", &native]);
        assert_eq!(reply, format!("-{BAD_DATA}\r\n").as_bytes());
        assert_eq!(partition.run(&[&b"restore-native"[..], b"y", b"0", &native, b"replace"]), OK);
    }
}

#[test]
fn a_strong_table_rejects_eventual_records() {
    for encoding in [Encoding::Siblings, Encoding::Pieces] {
        let record = sealed(vec![ENCODED, encoding.number(), 0, 0], 10);
        let reply = TestPartition::new(None).run(&[&b"restore-native"[..], b"k", b"0", &record]);
        assert_eq!(reply, format!("-{BAD_DATA}\r\n").as_bytes());
    }
}

#[test]
fn an_oversized_packed_set_is_restored_as_a_hash_table() {
    let mut bytes = Vec::new();
    let mut packed = PackedMut::new(&mut bytes);
    (0..1000).for_each(|n| packed.push_back(Element::new(format!("m{n}").as_bytes())).unwrap());
    let native = payload(Value::Encoded(Encoding::PackedSet, &bytes));
    let mut partition = TestPartition::new(None);
    assert_eq!(partition.run(&[&b"restore-native"[..], b"k", b"0", &native]), OK);
    assert_eq!(partition.value(b"k").unwrap().borrow().encoding(), Encoding::Set);
    assert_eq!(partition.run_line("scard k"), ":1000\r\n");
}

#[test]
fn version_counters_survive_at_their_limits() {
    for (number, is_writable) in [((1 << 55) - 1, true), ((1 << 56) - 1, false)] {
        let (mut seen, mut record) = (Context::default(), Vec::new());
        seen.add(Dot { replica: ReplicaId::new(NodeId(1), 1), number });
        seen.write(&mut record);
        record.push(0);
        let mut partition = TestPartition::new(Some(SiblingRule::All));
        let value = Value::Encoded(Encoding::Siblings, &record);
        assert!(partition.tables.restore(&PagedItem { value, ..string_item(b"", None) }));
        assert_eq!(partition.run_line("set k v") == "+OK\r\n", is_writable);
        partition.assert_survives();
    }
}

#[test]
fn names_of_groups_and_consumers_are_limited() {
    let (mut partition, long) = (TestPartition::new(None), "n".repeat(1025));
    partition.run_line("xadd x 1 f v");
    partition.run_line("xgroup create x g 0");
    for line in [
        "xgroup create x NAME 0",
        "xgroup createconsumer x g NAME",
        "xreadgroup group g NAME streams x >",
        "xclaim x g NAME 0 1 force",
        "xautoclaim x g NAME 0 0",
    ] {
        assert!(partition.run_line(&line.replace("NAME", &long)).contains("1024 bytes"), "{line}");
        assert!(!partition.run_line(&line.replace("NAME", &long[1..])).starts_with('-'), "{line}");
    }
    partition.assert_survives();

    let mut stream = quorate_store::stream::Stream::new();
    stream.create_group(long.as_bytes(), Default::default(), None);
    let payload = super::write::dump_with(|out| {
        super::stream::write_stream(out, &stream, Default::default(), super::RdbTarget::Redis70)
    });
    assert!(Redis::has_failed(&partition.run(&[&b"restore"[..], b"y", b"0", &payload])));
}

fn string_item(content: &[u8], expires: Option<Millis>) -> PagedItem<'_> {
    let value = Value::Encoded(Encoding::Raw, content);
    PagedItem { table: TableIndex::default(), key: b"k", value, expires, last_access: 0 }
}

#[test]
fn a_long_string_is_restored_in_ranges_and_expires_last() {
    let lines: Vec<String> = restore_commands(string_item(b"abcdefgh", Some(Millis(77))), 3, false)
        .map(|args| String::from_utf8(args.join(&b' ')).unwrap())
        .collect();
    assert_eq!(
        lines,
        ["SETRANGE k 0 abc", "SETRANGE k 3 def", "SETRANGE k 6 gh", "PEXPIREAT k 77"]
    );
}

#[test]
fn a_string_that_bitfield_extended_beyond_the_limit_is_restored() {
    let mut content = vec![0; VALUE_BYTES_MAX + 8];
    content[VALUE_BYTES_MAX..].copy_from_slice(b"the tail");
    let mut partition = TestPartition::new(None);
    // The ranges before the last one hold only zeros.
    let commands = restore_commands(string_item(&content, None), 1 << 20, false);
    for command in commands.skip((VALUE_BYTES_MAX >> 20) - 1) {
        assert!(!Redis::has_failed(&partition.run(&command)));
    }
    assert_eq!(
        partition.run_line(&format!("getrange k {VALUE_BYTES_MAX} -1")),
        "$8\r\nthe tail\r\n"
    );
}
