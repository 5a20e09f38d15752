//! Compares searches with a scan of the keys, while other operations run between their slices.

use super::partition::{DONE, PAUSED, WAITING};
use super::{Read, ReadRequest, ReadScope, SearchHost, answer, payloads};
use crate::argv::ArgvBuf;
use crate::error::CommandResult;
use crate::reply::Reply;
use crate::spec::{self, Redis};
use fastrand::Rng;
use futures::FutureExt;
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_base::rules::{Rule, broken, use_small_limits};
use quorate_base::slots::{SlotRange, slot_of};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpHead};
use quorate_resp::Value;
use quorate_search::{QueryId, SearchPace, SliceRole};
use quorate_store::tables::{KeyHasher, Savepoint, Tables};
use std::collections::BTreeMap;

const SEEDS: u64 = 30;
const KEYS: usize = 120;
const READS_MAX: usize = 5_000;
const CREATE: &str = "ft.create i PREFIX 1 doc: SCHEMA tag TAG n NUMERIC text TEXT v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2";
const WORDS: [&str; 5] = ["red", "green", "running", "runs", "shoe"];

/// The fields of one hash.
type Fields = BTreeMap<String, String>;

/// A query, and the same condition on a hash.
type Condition = (&'static str, fn(&Fields) -> bool);

const CONDITIONS: [Condition; 10] = [
    ("*", |_| true),
    ("@tag:{a}", |hash| has_tag(hash, "a")),
    ("-@tag:{a|b}", |hash| !has_tag(hash, "a") && !has_tag(hash, "b")),
    ("@n:[(3 12]", |hash| number(hash).is_some_and(|n| n > 3 && n <= 12)),
    ("(@tag:{c} @n:[-inf 9])|shoe", |hash| {
        has_tag(hash, "c") && number(hash).is_some_and(|n| n <= 9) || has_text(hash, "shoe")
    }),
    ("runs", |hash| has_text(hash, "run")),
    ("\"red shoe\"", |hash| has_text(hash, "red shoe")),
    ("gre* -red", |hash| has_text(hash, "green") && !has_text(hash, "red")),
    ("*hoe ~red", |hash| has_text(hash, "shoe")),
    ("%gren%", |hash| has_text(hash, "green")),
];

fn has_tag(hash: &Fields, tag: &str) -> bool {
    hash.get("tag").is_some_and(|tags| tags.split(',').any(|own| own == tag))
}

fn has_text(hash: &Fields, words: &str) -> bool {
    hash.get("text").is_some_and(|text| text.contains(words))
}

fn number(hash: &Fields) -> Option<i64> {
    hash.get("n")?.parse().ok()
}

/// The partitions of table 0, and the source of their changes.
struct World {
    partitions: Vec<(SlotRange, Tables)>,
    now: Millis,
    rng: Rng,
    /// The documents when all partitions last finished a query.
    seen: BTreeMap<String, Fields>,
    reads: usize,
    /// The nearest neighbours when the query began, last first. They are deleted between its slices.
    victims: Vec<String>,
}

fn run(tables: &mut Tables, now: Millis, argv: &ArgvBuf, spec: &spec::Spec) -> Vec<u8> {
    let (argv, mut batch, mut reply) = (argv.argv(), Batch::new(), Vec::new());
    let head = OpHead::without_keys(spec.data().unwrap().code, PartitionId(0));
    batch.push(OpHead { hash: tables.hasher().hash(argv.get(1)), ..head }, argv.from(1));
    tables.begin(now, spec.access());
    Redis::run(&batch.op(0), tables, now, &mut reply);
    reply
}

fn parse(reply: &[u8]) -> Vec<Value> {
    match Value::parse(reply).unwrap().unwrap().0 {
        Value::Array(all) => all,
        other => vec![other],
    }
}

fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into(),
        Value::Int(number) => number.to_string(),
        Value::Array(all) => Vec::from_iter(all.iter().map(text)).join(" "),
        other => format!("{other:?}"),
    }
}

impl World {
    /// Runs a command in the partition of its key, or else in all partitions. Its arguments are separated by spaces,
    /// and `_` stands for a space. A write that `is_undone` is indexed first.
    fn call(&mut self, line: &str, is_undone: bool) -> Vec<u8> {
        let argv =
            ArgvBuf::from_iter(line.split(' ').map(|arg| {
                if arg.contains("METRIC") { arg.into() } else { arg.replace('_', " ") }
            }));
        let (spec, mut reply) = (spec::find(argv.argv()).unwrap(), Vec::new());
        let slot = (spec.keys.first > 0).then(|| slot_of(argv.argv().get(1)).0);
        for (_, tables) in self
            .partitions
            .iter_mut()
            .filter(|(slots, _)| slot.is_none_or(|slot| slots.contains(slot)))
        {
            tables.set_tentative(is_undone);
            reply = run(tables, self.now, &argv, spec);
            tables.set_tentative(false);
            if is_undone {
                quorate_search::maintain(tables, TableIndex::default(), self.now.0, true);
                tables.roll_back(Savepoint::default());
            }
        }
        reply
    }

    fn change(&mut self) {
        let rng = &mut self.rng;
        let key =
            format!("{}:{}", if rng.u8(..10) == 0 { "other" } else { "doc" }, rng.usize(..KEYS));
        let [one, other] = [(); 2].map(|()| WORDS[rng.usize(..WORDS.len())]);
        let (tag, field) =
            (["a", "b", "c", "a,c"][rng.usize(..4)], ["tag", "n", "text", "v"][rng.usize(..4)]);
        let (n, vector, ttl) = (rng.u8(..20), rng.lowercase(), rng.u8(1..30));
        let line = match rng.u8(..24) {
            0..=9 => format!("hset {key} tag {tag} n {n} text {one}_{other} v {vector}"),
            10..=12 => format!("hincrby {key} n 1"),
            13 => format!("hdel {key} {field}"),
            14 => format!("del {key}"),
            15 => format!("pexpire {key} {ttl}"),
            16 => format!("hpexpire {key} {ttl} FIELDS 1 {field}"),
            17 => format!("persist {key}"),
            18 if n == 0 => format!("set {key} string"),
            19 if n == 0 => {
                return drop(self.call(
                    ["flushdb", "swapdb 0 1", "ft.dropindex i DD"][usize::from(ttl) % 3],
                    true,
                ));
            }
            20 if n < 4 && self.reads < 60 => return self.repartition(),
            21 => {
                let (at, has_time) = (rng.usize(..self.partitions.len()), rng.bool());
                quorate_search::maintain(
                    &mut self.partitions[at].1,
                    TableIndex::default(),
                    self.now.0,
                    has_time,
                );
                return;
            }
            _ => return self.now.0 += u64::from(n / 8),
        };
        let is_undone = self.rng.u8(..6) == 0;
        self.call(&line, is_undone);
    }

    /// Splits the only partition, or merges the two. Before a merge, one may lose its index, as in a restart.
    fn repartition(&mut self) {
        let cut = self.rng.u16(1..SlotRange::ALL.last);
        let children = match &mut self.partitions[..] {
            [_] => vec![
                SlotRange { last: cut - 1, ..SlotRange::ALL },
                SlotRange { first: cut, ..SlotRange::ALL },
            ],
            both => {
                if let Some((_, restarted)) = both.get_mut(self.rng.usize(..6)) {
                    restarted.keyspace.take_hook(TableIndex::default());
                }
                vec![SlotRange::ALL]
            }
        };
        let parts = self.partitions.drain(..).flat_map(|(own, mut tables)| {
            tables.take_keys(&Vec::from_iter(
                children.iter().filter_map(|child| child.intersection(own)),
            ))
        });
        let mut parts = Vec::from_iter(parts);
        for slots in children {
            let mut tables = Tables::new(KeyHasher::new(7));
            tables.adopt_keys(
                parts.extract_if(.., |part| slots.contains(part.slots.first)).collect(),
                self.now,
            );
            self.partitions.push((slots, tables));
        }
    }

    fn scan(&mut self) -> BTreeMap<String, Fields> {
        let hashes = (0..KEYS).map(|number| format!("doc:{number}")).map(|key| {
            let pairs = parse(&self.call(&format!("hgetall {key}"), false));
            (
                key,
                Fields::from_iter(
                    pairs.as_chunks().0.iter().map(|[name, value]| (text(name), text(value))),
                ),
            )
        });
        hashes.filter(|(_, fields)| !fields.is_empty()).collect()
    }

    fn search(&mut self, args: &[&str]) -> String {
        let (argv, mut out) = (ArgvBuf::from_iter(args), Vec::new());
        let code = spec::find(argv.argv()).unwrap().data().unwrap().code;
        self.reads = 0;
        match answer(code, argv.argv(), self, &mut Reply::new(&mut out, false))
            .now_or_never()
            .unwrap()
        {
            Ok(()) => text(&Value::Array(parse(&out))),
            Err(error) => error.to_string(),
        }
    }

    /// Runs a random search, and returns its reply and the one that a scan gives.
    fn compare(&mut self) -> [String; 2] {
        let ((query, is_match), count, form) = (
            CONDITIONS[self.rng.usize(..CONDITIONS.len())],
            self.rng.usize(1..6),
            self.rng.u8(..3),
        );
        let mut best = Vec::from_iter(self.scan().into_iter().filter(|(_, hash)| is_match(hash)));
        best.sort_by_key(|(_, hash)| {
            std::cmp::Reverse(hash.get("v").map_or(u8::MAX, |v| v.as_bytes()[0].abs_diff(b'm')))
        });
        self.victims = best
            .split_off(best.len().saturating_sub(if form == 1 { 4 } else { 0 }))
            .into_iter()
            .map(|(key, _)| key)
            .collect();
        let nearest = format!("({query})=>[KNN {count} @v $v]");
        let line = match form {
            0 => format!("ft.search i {{}} SORTBY n DESC LIMIT 1 {count} RETURN 1 n"),
            1 => "ft.search i {} NOCONTENT PARAMS 2 v m".into(),
            _ => "ft.aggregate i {} LOAD 2 @__key @tag SORTBY 1 @__key".into(),
        };
        let args = line.split(' ').map(|arg| {
            if arg != "{}" {
                arg
            } else if form == 1 {
                &nearest
            } else {
                query
            }
        });
        let reply = self.search(&Vec::from_iter(args.chain(["DIALECT", "2"])));

        let mut matches = Vec::from_iter(
            self.seen
                .iter()
                .filter(|(_, hash)| is_match(hash) && (form != 1 || hash.contains_key("v"))),
        );
        let shown =
            |hash: &Fields, name: &str| hash.get(name).map(|value| format!(" {name} {value}"));
        let (total, rows): (usize, String) = match form {
            0 => {
                matches.sort_by_key(|(_, hash)| std::cmp::Reverse(number(hash)));
                let page = matches.iter().skip(1).take(count);
                (
                    matches.len(),
                    page.map(|(key, hash)| {
                        format!(" {key}{}", shown(hash, "n").unwrap_or(" ".into()))
                    })
                    .collect(),
                )
            }
            1 => {
                matches.sort_by_key(|(_, hash)| hash["v"].as_bytes()[0].abs_diff(b'm'));
                (
                    matches.len().min(count),
                    matches.iter().take(count).map(|(key, _)| format!(" {key}")).collect(),
                )
            }
            _ => (
                matches.len(),
                matches
                    .iter()
                    .map(|(key, hash)| {
                        format!(" __key {key}{}", shown(hash, "tag").unwrap_or_default())
                    })
                    .collect(),
            ),
        };
        [reply, format!("{total}{rows}")].map(|reply| format!("{query} in {line}: {reply}"))
    }
}

impl SearchHost for World {
    fn partitions(&self) -> usize {
        self.partitions.len()
    }

    async fn read(
        &mut self,
        scope: ReadScope,
        read: Read,
        args: &[&[u8]],
    ) -> CommandResult<Vec<Vec<u8>>> {
        let (request, mut replies) = (ReadRequest::new(&read, args), Vec::new());
        // Each restarts the query, so they must end.
        if self.reads < 60 && self.rng.u8(..40) == 0 {
            self.repartition();
        }
        for at in (0..self.partitions.len()).filter(|at| scope.contains(*at)) {
            if scope != ReadScope::Locked && at > 0 {
                let line = format!("hset doc:{} n 15", self.rng.usize(..KEYS));
                self.call(&line, false);
            }
            replies.push(run(&mut self.partitions[at].1, self.now, &request.0, ReadRequest::SPEC));
        }
        if payloads(&replies)?.iter().all(|payload| payload.len() > 2) {
            self.seen = self.scan();
        }
        self.reads += 1;
        Ok(replies)
    }

    async fn pause(&mut self, _: bool, _: u64) -> CommandResult {
        if self.reads >= READS_MAX {
            return Err(super::TIMED_OUT);
        }
        (0..self.rng.usize(..3)).for_each(|_| self.change());
        if let Some(key) = self.victims.pop_if(|_| self.rng.u8(..4) == 0) {
            self.call(&format!("del {key}"), false);
        }
        Ok(())
    }

    fn random_id(&mut self) -> Option<u64> {
        Some(self.rng.u64(..))
    }
}

/// Returns the first search whose reply differs from a scan, with both results.
fn first_difference(seeds: u64) -> Option<(u64, [String; 2])> {
    use_small_limits();
    (0..seeds).find_map(|seed| {
        let partitions = vec![(SlotRange::ALL, Tables::new(KeyHasher::new(7)))];
        let world = &mut World {
            partitions,
            now: Millis(1_000),
            rng: Rng::with_seed(seed),
            seen: BTreeMap::new(),
            reads: 0,
            victims: Vec::new(),
        };
        (0..seed % 2 * 300).for_each(|_| world.change());
        assert_eq!(world.call(CREATE, false), b"+OK\r\n");
        (0..100).find_map(|_| {
            let [reply, expected] = world.compare();
            world.reads = 0;
            (0..world.rng.usize(..20)).for_each(|_| world.change());
            (reply != expected).then_some((seed, [reply, expected]))
        })
    })
}

#[test]
fn a_search_returns_what_a_scan_returns() {
    assert_eq!(first_difference(SEEDS), None);
}

#[test]
fn the_comparison_with_a_scan_finds_each_deliberate_bug() {
    let rules = [
        Rule::ChangesReachTheHook,
        Rule::InsertionsReachTheHook,
        Rule::SearchesIndexMarkedKeys,
        Rule::SearchesWaitForBackfills,
        Rule::SearchesHideExpiredKeys,
        Rule::SlicesSeeNewDocuments,
        Rule::SplitsKeepMarks,
        Rule::MergesBackfillUnindexedKeys,
        Rule::SearchesLockAllPartitions,
    ];
    let missed = Vec::from_iter(
        rules.into_iter().filter(|rule| broken(*rule, || first_difference(SEEDS)).is_none()),
    );
    assert_eq!(missed, []);
}

fn world_with(lines: &[&str]) -> World {
    let partitions = vec![(SlotRange::ALL, Tables::new(KeyHasher::new(7)))];
    let mut world = World {
        partitions,
        now: Millis(1_000),
        rng: Rng::with_seed(0),
        seen: BTreeMap::new(),
        reads: 0,
        victims: Vec::new(),
    };
    lines.iter().for_each(|line| assert!(!world.call(line, false).starts_with(b"-"), "{line:.40}"));
    world
}

#[test]
fn a_document_that_is_too_large_to_index_is_left_out_and_counted() {
    let large = format!("hset big t x{0} skipped {0} n 1", "_".repeat(3 << 20));
    for (definition, found) in [
        ("SCHEMA t TEXT", "0"),
        ("SCHEMA t TEXT NOINDEX n NUMERIC", "1"),
        ("FILTER strlen(@skipped)>0 SCHEMA n NUMERIC", "0"),
    ] {
        let world = &mut world_with(&[&large, &format!("ft.create i PREFIX 1 big {definition}")]);
        assert_eq!(world.search(&["ft.search", "i", "*", "LIMIT", "0", "0"]), found);
        assert_eq!(world.search(&["ft.info", "i"]).contains("more than 2 MiB"), found == "0");
        world.call("ft.dropindex i DD", false);
        assert_eq!(world.call("exists big", false) == b":1\r\n", found == "0");
    }
}

#[test]
fn a_long_query_advances_by_many_rows_in_each_slice() {
    let world = &mut world_with(&["ft.create i PREFIX 1 id SCHEMA t TAG"]);
    let ids = Vec::from_iter((0..4_000).map(|number| format!("id{number:030}")));
    ids.iter().for_each(|id| drop(world.call(&format!("hset {id} t {id}"), false)));
    let query = format!("@t:{{{}}}", ids.join("|"));
    assert_eq!(
        world.search(&[
            "ft.aggregate",
            "i",
            &query,
            "GROUPBY",
            "0",
            "REDUCE",
            "COUNT",
            "0",
            "AS",
            "n"
        ]),
        "1 n 4000"
    );
    assert!(world.reads < 50, "{} slices", world.reads);
}

/// Runs one slice of a query that began at a time, and returns the first byte of its reply.
fn slice(world: &mut World, begun: u64, role: SliceRole, authorised: Option<&str>) -> u8 {
    outcome(reply_to_slice(world, "i", begun, role, authorised))
}

fn outcome(reply: Vec<u8>) -> u8 {
    payloads(&[reply]).map_or(b'-', |all| all[0][0])
}

fn reply_to_slice(
    world: &mut World,
    index: &str,
    begun: u64,
    role: SliceRole,
    authorised: Option<&str>,
) -> Vec<u8> {
    let id = QueryId { begun: Millis(begun), random: 0 };
    let read = Read::Query {
        is_aggregation: false,
        pace: SearchPace::Sliced { id, role, is_heavy: true },
        uncommitted: Default::default(),
        authorised: authorised.map(|prefix| vec![prefix.as_bytes().to_vec().into()]),
    };
    let line = format!("{index} red NOCONTENT SORTBY n LIMIT 0 1");
    let args = Vec::from_iter(line.split(' ').map(str::as_bytes));
    run(&mut world.partitions[0].1, world.now, &ReadRequest::new(&read, &args).0, ReadRequest::SPEC)
}

/// Returns a partition in which a query for `red` needs many slices.
fn world_with_red_documents() -> World {
    use_small_limits();
    let mut world = world_with(&[CREATE]);
    // Create the index with a query first. A backfill would add the documents in hash order, not in the order of writes.
    assert_eq!(slice(&mut world, 0, SliceRole::Alone, None), DONE);
    (0..1_000).for_each(|at| drop(world.call(&format!("hset doc:{at:03} text red n {at}"), false)));
    world
}

/// Random changes rarely hit the best match of a segment whose next match is also the next best of all.
#[test]
fn a_match_that_is_deleted_between_slices_is_replaced_by_the_next_of_its_segment() {
    let finds_next = || {
        let world = &mut world_with_red_documents();
        while slice(world, 0, SliceRole::Preparing(2), None) == PAUSED {}
        world.call("del doc:000", false);
        while slice(world, 0, SliceRole::Locked, None) == PAUSED {}
        String::from_utf8_lossy(&reply_to_slice(world, "i", 0, SliceRole::Locked, None))
            .contains("doc:001")
    };
    assert!(finds_next());
    assert!(!broken(Rule::SlicesReplaceDeadHits, finds_next));
}

#[test]
fn the_oldest_queries_finish_however_many_others_run() {
    let outcomes = || {
        let world = &mut world_with_red_documents();
        let mut prepare = |begun| slice(world, begun, SliceRole::Preparing(2), None);
        assert!((0..10_000).take_while(|_| prepare(1) == PAUSED).count() > 2);
        let (youngest, oldest) = ((2..100).map(&mut prepare).fold(0, |_, last| last), prepare(0));
        [youngest, oldest, slice(world, 1, SliceRole::Locked, None)]
    };
    assert_eq!(outcomes(), [WAITING, PAUSED, DONE]);
    assert_eq!(broken(Rule::OlderQueriesRunFirst, outcomes), [PAUSED; 3]);
}

#[test]
fn queries_that_wait_for_a_backfill_make_room_for_those_of_other_indexes() {
    let world = &mut world_with_red_documents();
    assert_eq!(world.call(&CREATE.replace(" i ", " new "), false), b"+OK\r\n");
    let wait = |world: &mut World, begun| {
        outcome(reply_to_slice(world, "new", begun, SliceRole::Alone, None))
    };
    assert!((1..=32).all(|begun| wait(world, begun) == PAUSED));
    assert_eq!(slice(world, 100, SliceRole::Alone, None), PAUSED);
    // The displaced query is older, but does not take its place back.
    assert_eq!(wait(world, 32), WAITING);
}

#[test]
fn queries_that_time_out_make_room_for_others() {
    let next_outcome = || {
        let world = &mut world_with_red_documents();
        let argv = ArgvBuf::from_iter(["ft.search", "i", "red"]);
        for _ in 0..100 {
            world.reads = READS_MAX;
            let mut out = Vec::new();
            let reply = &mut Reply::new(&mut out, false);
            let result = answer(super::SEARCH, argv.argv(), world, reply).now_or_never();
            assert_eq!(result, Some(Err(super::TIMED_OUT)));
        }
        slice(world, 1, SliceRole::Alone, None)
    };
    assert_eq!(next_outcome(), PAUSED);
    assert_eq!(broken(Rule::EndedQueriesAreForgotten, next_outcome), WAITING);
}

#[test]
fn a_query_does_not_run_on_an_index_with_other_prefixes_than_were_authorised() {
    let world = &mut world_with(&[CREATE]);
    let outcomes = ["doc:", "own:"].map(|prefix| slice(world, 0, SliceRole::Alone, Some(prefix)));
    assert_eq!(outcomes, [DONE, b'-']);
}
