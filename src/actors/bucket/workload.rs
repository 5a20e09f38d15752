//! A worker thread's data for the web console's Workload view, and its scan for large keys.
//!
//! The scan covers the partitions that the thread leads. It runs only while a console is watching,
//! for a fraction of a millisecond per tick, and rests after each pass.

use super::{Bucket, TICK};
use crate::actors::messages::bucket::ReportWorkload;
use actix::{Context, Handler, MessageResult};
use quorate_base::ids::{Millis, PartitionId, TableIndex};
use quorate_commands::Redis;
use quorate_console::workload::{
    KeyPrefix, LargeKey, LargeKeys, NodeWorkload, RANKED_MAX, WATCH_MS,
};
use quorate_partition::{Partition, bucket as core};
use quorate_store::item::ItemRef;
use quorate_store::tables::Tables;
use quorate_store::value::Value;
use std::time::Duration;
use tokio::time::Instant;

/// The time for which the Buckets of a node together scan per tick: 0.3% of a core.
const SCAN_TIME: Duration = Duration::from_micros(300);

/// The number of hash table cells that are examined between two readings of the clock.
const STEP_CELLS: usize = 128;

/// The pause between two passes, in ms.
const REST_MS: u64 = 3_000;

/// The state of the scan for large keys.
#[derive(Debug, Default)]
pub(super) struct LargeKeyScan {
    /// The time in ms for which the scan continues without another report.
    watched_ms: u64,
    /// The time in ms until the next pass.
    rest_ms: u64,
    /// The partition and table that are being scanned, and the cursor in that table.
    position: (u32, u8),
    cursor: u64,
    /// The number of keys that this pass has examined.
    examined: u64,
    /// Whether a pass has ended since the console began to watch.
    is_complete: bool,
    /// The largest keys of this pass, largest first, and those of the previous pass.
    current: Vec<(PartitionId, LargeKey)>,
    previous: Vec<(PartitionId, LargeKey)>,
}

impl LargeKeyScan {
    /// Continues the pass until it ends or `deadline` has passed.
    fn run(&mut self, core: &core::Bucket<Redis>, deadline: Instant) {
        for partition in led(core) {
            let (id, tables) = (partition.id(), partition.replica().tables());
            for table in TableIndex::all().filter(|table| tables.keyspace.len(*table) > 0) {
                let position = (id.0, u8::from(table));
                if position > self.position {
                    (self.position, self.cursor) = (position, 0);
                }
                while position == self.position {
                    let cursor = self.cursor;
                    self.cursor = tables.scan(table, cursor, STEP_CELLS, &mut |item| {
                        self.examine(id, table, tables, item);
                    });
                    if self.cursor == 0 {
                        self.position.1 += 1;
                    }
                    if Instant::now() >= deadline {
                        return;
                    }
                }
            }
        }
        let (watched_ms, previous) = (self.watched_ms, std::mem::take(&mut self.current));
        let rest_ms = REST_MS;
        *self =
            LargeKeyScan { watched_ms, rest_ms, is_complete: true, previous, ..Self::default() };
    }

    fn examine(&mut self, id: PartitionId, table: TableIndex, tables: &Tables, item: ItemRef<'_>) {
        self.examined += 1;
        let (value, least) = (item.value(), self.current.get(RANKED_MAX - 1));
        let bytes = value.bytes() as u64;
        if least.is_some_and(|(_, least)| bytes <= least.bytes) {
            return;
        }
        // An eventual table stores an encoded record, whatever the type of the value.
        let is_record = tables.rule(table).is_some();
        let large = LargeKey {
            key: KeyPrefix::new(table.into(), item.key()),
            kind: if is_record { "eventual" } else { value.encoding().value_type().name() }.into(),
            bytes,
            elements: match value {
                Value::Large(large) => Some(large.len() as u64),
                Value::Encoded(..) => None,
            },
        };
        // A scan may visit a key twice.
        self.current.retain(|(_, other)| other.key.hash != large.key.hash);
        let at = self.current.partition_point(|(_, other)| other.bytes >= bytes);
        self.current.insert(at, (id, large));
        self.current.truncate(RANKED_MAX);
    }

    /// Returns the largest keys of the last two passes, which may list a key twice.
    fn report(&self, core: &core::Bucket<Redis>, now: Millis) -> LargeKeys {
        let keys = self.current.iter().chain(&self.previous).filter_map(|(id, large)| {
            let partition = core.partition(*id).filter(|partition| partition.is_led_here())?;
            refresh(large, partition.replica().tables(), now)
        });
        let count = |partition: &Partition<Redis>| -> usize {
            TableIndex::all().map(|table| partition.replica().tables().keyspace.len(table)).sum()
        };
        let total = led(core).map(count).sum::<usize>() as u64;
        let (examined, remaining) = match self.is_complete {
            true => (total, 0),
            false => (self.examined, total.saturating_sub(self.examined).max(1)),
        };
        LargeKeys { examined, remaining, keys: keys.collect() }
    }
}

fn led(core: &core::Bucket<Redis>) -> impl Iterator<Item = &Partition<Redis>> {
    core.partitions().filter(|partition| partition.is_led_here())
}

/// Returns a key with its present size, or `None` if it no longer exists. A truncated name cannot
/// be looked up, so it stays as it is until the next pass.
fn refresh(large: &LargeKey, tables: &Tables, now: Millis) -> Option<LargeKey> {
    if large.key.is_truncated {
        return Some(large.clone());
    }
    let key = tables.key(TableIndex::new(large.key.table)?, &large.key.bytes);
    let elements = tables.keyspace.value_elements(key.table, key.hash, key.name) as u64;
    tables.has_key(key.table, key.name, now).then(|| LargeKey {
        bytes: tables.keyspace.value_bytes(key.table, key.hash, key.name) as u64,
        elements: (elements > 0).then_some(elements),
        ..large.clone()
    })
}

impl Bucket {
    /// Continues the scan for large keys, if a console is watching. Runs once per tick.
    pub(super) fn scan_large_keys(&mut self) {
        let (scan, tick) = (&mut self.large_keys, TICK.as_millis() as u64);
        let Some(worker) = self.worker.as_ref().filter(|_| scan.watched_ms > 0) else { return };
        scan.watched_ms = scan.watched_ms.saturating_sub(tick);
        scan.rest_ms = scan.rest_ms.saturating_sub(tick);
        if scan.rest_ms == 0 {
            scan.run(&self.core, Instant::now() + SCAN_TIME / worker.router.buckets.len() as u32);
        }
    }
}

impl Handler<ReportWorkload> for Bucket {
    type Result = MessageResult<ReportWorkload>;

    fn handle(&mut self, _: ReportWorkload, _: &mut Context<Self>) -> Self::Result {
        let scan = &mut self.large_keys;
        if std::mem::replace(&mut scan.watched_ms, WATCH_MS) == 0 {
            // The last pass may be old. An unfinished one continues where it stopped.
            (scan.is_complete, scan.rest_ms) = (false, 0);
            self.scan_large_keys();
        }
        let workload = self.worker.as_ref().map(|worker| worker.workload()).unwrap_or_default();
        let large_keys = self.large_keys.report(&self.core, self.now().wall);
        MessageResult(NodeWorkload { large_keys, ..workload })
    }
}
