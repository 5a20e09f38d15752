//! Micro-benchmarks of the store, the planner, and the codecs for requests, log entries and pages.
//! Run them with `cargo bench --bench micro`.
//!
//! Compare two runs on the same machine to see how a change affects one function. The scripts in
//! this directory measure end-to-end performance.

#![allow(clippy::unwrap_used, clippy::expect_used)]

#[path = "../crates/cluster/src/map/sizing/model.rs"]
mod model;

use divan::counter::{BytesCount, ItemsCount};
use divan::{Bencher, black_box};
use quorate_base::ids::{Millis, NodeId, PartitionId, ReplicaId, TABLES, TableIndex};
use quorate_base::schema::Schema;
use quorate_batch::{Batch, Layout, OpHead};
use quorate_cluster::map::controller::Controller;
use quorate_cluster::map::{ClusterMap, Member, MemberState, MovePolicy, planner};
use quorate_cluster::placement::Placement;
use quorate_cluster::{map, placement, version};
use quorate_commands::spec;
use quorate_config::{Config, Node};
use quorate_partition::record::{Entry, EntryWriter, Section};
use quorate_resp::{Limits, RequestParser, encode_request};
use quorate_store::eventual::crdt::{MergeIntent, MergedValue};
use quorate_store::eventual::record::Record;
use quorate_store::item::Item;
use quorate_store::pages::{BLOCK_BYTES, ItemsWriter, PagedItem, PagesReader};
use quorate_store::tables::{Access, CopyPurpose, Expires, KeyHasher, Tables};
use std::cell::RefCell;

/// Number of items in the table for lookup benchmarks, chosen to exceed a CPU core's caches.
const ITEMS: usize = 200_000;
/// Operations per sample, for operations that are too fast to time individually.
const ROUND: usize = 1_000;
/// Operations per pipeline, batch or log entry.
const OPS: usize = 16;
/// Bytes requested from each snapshot step.
const STEP_BYTES: usize = 64 << 10;

const VALUE: [u8; 64] = [b'v'; 64];
const TABLE: fn() -> TableIndex = TableIndex::default;

#[global_allocator]
static ALLOCATOR: quorate_sys::memory::Allocator = quorate_sys::memory::Allocator;

fn main() {
    divan::main();
}

fn key(number: usize) -> Vec<u8> {
    format!("key:{number:012}").into_bytes()
}

/// Returns tables in which the default table holds `items` items.
fn tables(items: usize) -> Tables {
    let mut tables = Tables::new(KeyHasher::new(5));
    tables.begin(Millis(1), Access::Write);
    for (hash, key) in keys(&tables, 0..items) {
        tables.put(TABLE(), hash, &key, &VALUE, Expires::Never);
    }
    tables
}

/// Returns the hash and the key for each key number.
fn keys(tables: &Tables, numbers: impl Iterator<Item = usize>) -> Vec<(u64, Vec<u8>)> {
    let hasher = tables.hasher();
    numbers.map(key).map(|key| (hasher.hash(&key), key)).collect()
}

/// Returns all keys in scattered order. Each round uses different keys, so none is still in a CPU
/// cache.
fn scattered(tables: &Tables) -> Vec<(u64, Vec<u8>)> {
    keys(tables, (0..ITEMS).map(|number| number * 7_919 % ITEMS))
}

#[divan::bench]
fn tables_get(bencher: Bencher<'_, '_>) {
    let mut tables = tables(ITEMS);
    let keys = scattered(&tables);
    let mut rounds = keys.chunks(ROUND).cycle();
    tables.begin(Millis(2), Access::Read);
    bencher.counter(ItemsCount::new(ROUND)).bench_local(|| {
        for (hash, key) in rounds.next().unwrap() {
            black_box(tables.get(TABLE(), *hash, key).unwrap().value().string().unwrap());
        }
    });
}

#[divan::bench]
fn tables_put_over(bencher: Bencher<'_, '_>) {
    let mut tables = tables(ITEMS);
    let keys = scattered(&tables);
    let mut rounds = keys.chunks(ROUND).cycle();
    bencher.counter(ItemsCount::new(ROUND)).bench_local(|| {
        for (hash, key) in rounds.next().unwrap() {
            tables.put(TABLE(), *hash, key, black_box(&VALUE), Expires::Never);
        }
    });
}

#[divan::bench]
fn tables_put_new(bencher: Bencher<'_, '_>) {
    let keys = keys(&tables(0), 0..ROUND);
    let bencher = bencher.counter(ItemsCount::new(ROUND));
    bencher.with_inputs(|| tables(0)).bench_local_refs(|tables| {
        for (hash, key) in &keys {
            tables.put(TABLE(), *hash, key, black_box(&VALUE), Expires::Never);
        }
    });
}

#[divan::bench]
fn tables_append(bencher: Bencher<'_, '_>) {
    let keys = keys(&tables(0), 0..ROUND);
    let bencher = bencher.counter(ItemsCount::new(ROUND));
    bencher.with_inputs(|| tables(ROUND)).bench_local_refs(|tables| {
        for (hash, key) in &keys {
            black_box(tables.append(TABLE(), *hash, key, b"eight by"));
        }
    });
}

#[divan::bench]
fn tables_scan(bencher: Bencher<'_, '_>) {
    let tables = tables(ITEMS);
    let mut cursor = 0;
    // The counter counts hash table cells, of which 50% to 80% hold an item.
    bencher.counter(ItemsCount::new(ROUND)).bench_local(|| {
        cursor = tables.scan(TABLE(), cursor, ROUND, &mut |item| {
            black_box(item.key());
        });
    });
}

#[divan::bench]
fn tables_snapshot_step(bencher: Bencher<'_, '_>) {
    let mut tables = tables(ITEMS);
    tables.keyspace.begin_copy(CopyPurpose::Snapshot);
    let mut out = Vec::new();
    bencher.counter(BytesCount::new(STEP_BYTES)).bench_local(|| {
        out.clear();
        if !tables.keyspace.copy_some(CopyPurpose::Snapshot, &mut out, STEP_BYTES) {
            tables.keyspace.begin_copy(CopyPurpose::Snapshot);
        }
        black_box(out.len())
    });
}

/// Returns a batch of `SET`s on distinct keys.
fn sets() -> Batch {
    let mut batch = Batch::new();
    let code = spec::lookup(b"set").and_then(|spec| spec.operation()).expect("a command").code;
    for (hash, key) in keys(&tables(0), 0..OPS) {
        let head = OpHead { code, partition: PartitionId(7), table: TABLE(), resp3: false, hash };
        batch.push(head, [&key[..], &VALUE]);
    }
    batch
}

#[divan::bench]
fn entry_write(bencher: Bencher<'_, '_>) {
    let batch = sets();
    let mut writer = EntryWriter::new();
    bencher.counter(ItemsCount::new(OPS)).bench_local(|| {
        batch.iter().for_each(|op| writer.run(&op));
        writer.take(Millis(1))
    });
}

#[divan::bench]
fn entry_read(bencher: Bencher<'_, '_>) {
    let mut writer = EntryWriter::new();
    sets().iter().for_each(|op| writer.run(&op));
    let bytes = writer.take(Millis(1));
    let mut layout = Layout::default();
    bencher.counter(ItemsCount::new(OPS)).bench_local(|| {
        let mut entry = Entry::read(black_box(&bytes)).unwrap();
        let Some(Section::Runs(runs)) = entry.next_section().unwrap() else { return 0 };
        runs.decode(&mut layout).unwrap().iter().map(|op| op.args.bytes().len()).sum()
    });
}

#[divan::bench]
fn batch_encode(bencher: Bencher<'_, '_>) {
    let batch = sets();
    bencher
        .counter(ItemsCount::new(OPS))
        .bench_local(|| rmp_serde::to_vec(black_box(&batch)).unwrap());
}

#[divan::bench]
fn batch_decode(bencher: Bencher<'_, '_>) {
    let bytes = rmp_serde::to_vec(&sets()).unwrap();
    bencher
        .counter(ItemsCount::new(OPS))
        .bench_local(|| rmp_serde::from_slice::<Batch>(black_box(&bytes)).unwrap());
}

#[divan::bench]
fn requests_parse(bencher: Bencher<'_, '_>) {
    let mut pipeline = Vec::new();
    for number in 0..OPS {
        encode_request(&[b"SET", &key(number)[..], &VALUE], &mut pipeline);
    }
    let (mut requests, limits) = (RequestParser::new(), Limits::default());
    bencher.counter(ItemsCount::new(OPS)).bench_local(|| {
        while let Some(words) = requests.next(black_box(&pipeline), &limits).unwrap() {
            black_box(words.name());
        }
        let done = requests.consumed();
        requests.discard(done);
    });
}

/// Encodes `items` as one block.
fn page(items: &[Item], out: &mut Vec<u8>) {
    let mut writer = ItemsWriter::begin(out, TABLE());
    for item in items {
        writer.put(&item.as_ref());
    }
    writer.end();
}

fn items() -> Vec<Item> {
    (0..ROUND).map(|number| Item::new(&key(number), &VALUE, None)).collect()
}

#[divan::bench]
fn page_write(bencher: Bencher<'_, '_>) {
    let items = items();
    let mut out = Vec::new();
    bencher.counter(ItemsCount::new(ROUND)).bench_local(|| {
        out.clear();
        page(black_box(&items), &mut out);
    });
}

#[divan::bench]
fn page_read(bencher: Bencher<'_, '_>) {
    let mut block = Vec::new();
    page(&items(), &mut block);
    let mut reader = PagesReader::new(KeyHasher::unseeded());
    bencher.counter(ItemsCount::new(ROUND)).bench_local(|| {
        let put = |item: PagedItem<'_>| {
            black_box(item);
            Ok(())
        };
        reader.items(black_box(&block[BLOCK_BYTES..]), put).unwrap();
    });
}

/// Members in each set of the merge benchmark.
const MEMBERS: usize = 100;

/// Returns the encoded record of a set whose members were all added on `node`.
fn set_of(node: u16) -> Vec<u8> {
    let members = (0..MEMBERS).map(|number| format!("member:{node}:{number}").into_bytes());
    let (set, written) = (MergedValue::Set(members.collect()), Millis(1_800_000_000_000));
    let (mut record, mut bytes) = (Record::default(), Vec::new());
    let replica = ReplicaId::new(NodeId(node), 0);
    record.apply_change(None, Some((set, None)), &MergeIntent::default(), (replica, written));
    record.write_to(&mut bytes);
    bytes
}

/// Measures a replica merging two versions of a set that were written on opposite sides of a
/// network partition.
#[divan::bench]
fn sets_merge(bencher: Bencher<'_, '_>) {
    let (held, received) = (set_of(1), set_of(2));
    let mut out = Vec::new();
    bencher.bench_local(|| {
        let mut record = Record::read_from(black_box(&held)).unwrap();
        record.merge(&Record::read_from(black_box(&received)).unwrap());
        out.clear();
        record.write_to(&mut out);
        black_box(out.len())
    });
}

/// Measures one step of the controller, which includes the whole plan. The cluster has 4,096
/// partitions and three zones, and has just grown from `founders` to 200 nodes.
#[divan::bench(args = [99, 199, 200], sample_count = 10)]
fn planner_step(bencher: Bencher<'_, '_>, founders: u16) {
    let yaml = "cluster: c\nnodes: [{ id: 1, host: a, client: 1, peer: 2, http: 3 }]";
    let config = Config::parse("cluster.yaml", yaml).unwrap();
    let node = |id: u16| {
        let zone = Some(format!("zone-{}", id % 3));
        Node { id: NodeId(id), zone, ..config.nodes()[0].clone() }
    };
    let (mut class, options) = config.schema().definition(TABLE());
    class.replicas = 3;
    let schema = Schema::new(Some(4_096), &vec![(class, options); TABLES]);
    let ring = |first: u16| (first..first + 3).map(|at| NodeId(1 + at % founders)).collect();
    let placement = Placement::new((0..4_096).map(ring).collect());
    let moves = MovePolicy { rate: 1 << 20, rebuild_after_ms: 60_000, is_paused: false };
    let nodes: Vec<Node> = (1..=founders).map(node).collect();
    let map = ClusterMap::new(&nodes, schema, PartitionId(0), placement, moves, version::NEWEST);
    let mut map = planner::complete(&map);
    let member = |id| (NodeId(id), Member::new(node(id), MemberState::Active));
    map.members.extend((founders + 1..=200).map(member));
    let controller = || {
        let mut controller = Controller::default();
        map.members.keys().for_each(|id| controller.set_reachable(*id, true));
        controller
    };
    bencher.with_inputs(controller).bench_local_refs(|controller| controller.step(&map, 0));
}

/// Measures each step of the controller while a table on 200 nodes grows to 10 TiB under a daily
/// load. The slowest sample is the longest step.
#[divan::bench(sample_count = 2_500, sample_size = 1)]
fn sizing_step(bencher: Bencher<'_, '_>) {
    let (model, action) = (RefCell::new(model::SizingModel::new(200, 0)), RefCell::new(None));
    let catch_up = || {
        let mut model = model.borrow_mut();
        model.bytes = (model.bytes + (6 << 30)).min(10 << 40);
        let demand = model.daily_demand();
        action.take().into_iter().for_each(|action| model.act(action, &demand));
    };
    bencher
        .with_inputs(catch_up)
        .bench_local_values(|()| action.replace(Some(model.borrow_mut().decide())));
}
