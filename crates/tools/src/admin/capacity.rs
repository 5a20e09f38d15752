//! Estimates whether a backup fits in a cluster, before `restore` deletes or writes any key.
//!
//! Strongly consistent tables (Redis databases) with an `allkeys` eviction policy are assumed to
//! fit in memory. Other tables must stay below their own memory budgets, and together below the
//! nodes' memory limits. The disks must have room for every durable table, after eviction. Each
//! node is checked for the partitions that it holds: 30 MiB under one hash tag need 30 MiB on every
//! replica of that partition, however many nodes the cluster has.

use super::load::KEY_TOO_LONG;
use super::progress::human_bytes;
use super::retry::RetryingClient;
use super::settings::Overrides;
use super::{Cluster, unexpected_reply};
use crate::output::Failure;
use quorate_base::class::Durability;
use quorate_base::ids::{NodeId, TABLES, TableIndex};
use quorate_base::size::{MEMORY_PER_RECORD, Size};
use quorate_base::slots::{SLOTS, slot_of};
use quorate_cluster::map::ClusterMap;
use quorate_console::status_page::ClassMode;
use quorate_resp::Value;
use quorate_store::item::Item;
use quorate_store::pages::PagedItem;
use quorate_store::value::Encoding;

/// The bytes per key of a hash table that has just doubled: a cell has 8, and 40% of the cells are
/// in use.
const CELL_BYTES_MAX: usize = 20;

/// The bytes that an eventual table adds to a plain value: a version vector with one entry, the
/// value's dot, its timestamp and its expiry.
const VERSION_BYTES_MAX: usize = 40;

/// The margin for errors of the estimate, in percent.
const MARGIN_PERCENT: u64 = 10;

/// The resources that a backup needs.
#[derive(Debug, Default)]
pub(super) struct SpaceNeeded {
    tables: [TableSpace; TABLES],
    longest_key: Vec<u8>,
}

/// The size of one replica of a table.
#[derive(Debug, Default)]
struct TableSpace {
    /// The estimated memory of each slot in bytes, in a strong table and in an eventual one. It is
    /// empty if the table has no keys.
    slots: Vec<[u64; 2]>,
    /// The bytes of the largest record from an eventual table, and of the largest other value.
    largest_record: usize,
    largest_value: usize,
}

impl TableSpace {
    /// Returns the bytes that a node would hold. Without a map, all `nodes` get an equal share.
    fn on_node(
        &self,
        (table, is_eventual): (TableIndex, bool),
        node: NodeId,
        map: Option<&ClusterMap>,
        nodes: u64,
    ) -> u64 {
        let bytes = |slot: &[u64; 2]| slot[usize::from(is_eventual)];
        let Some(map) = map else {
            return with_margin(self.slots.iter().map(bytes).sum::<u64>() / nodes);
        };
        let partitions = map.schema.slots_of(map.schema.class_of_table(table));
        let is_held = |id| map.schema.copies_of(id).any(|copy| map.placement.holds(copy, node));
        let held = partitions
            .iter()
            .filter(|(id, _)| is_held(*id))
            .flat_map(|(_, slots)| slots.first..=slots.last);
        with_margin(held.filter_map(|slot| self.slots.get(usize::from(slot))).map(bytes).sum())
    }

    /// Checks that an eventual table accepts the largest value, on nodes with `available` bytes of
    /// memory.
    fn check_records(&self, replicas: usize, available: u64) -> Result<(), Failure> {
        // A plain value may take only one replica's share of a record.
        let bytes = self.largest_record.max(self.largest_value * replicas);
        check_fits((bytes * MEMORY_PER_RECORD) as u64, "process_memory", Some(available))
    }
}

impl SpaceNeeded {
    /// Adds an item of the backup.
    pub(super) fn note(&mut self, item: &PagedItem<'_>) {
        if let Some(table) = self.tables.get_mut(item.table.index()) {
            let (largest, version_bytes) = match item.value.encoding() {
                Encoding::Siblings | Encoding::Pieces => (&mut table.largest_record, 0),
                _ => (&mut table.largest_value, VERSION_BYTES_MAX),
            };
            table.slots.resize(SLOTS.into(), [0; 2]);
            let slot = &mut table.slots[usize::from(slot_of(item.key).0)];
            for (total, added) in slot.iter_mut().zip([0, version_bytes]) {
                let bytes = Item::bytes_for(item.key.len() + added, item.value, item.expires);
                *total += (bytes + CELL_BYTES_MAX) as u64;
            }
            *largest = item.value.bytes().max(*largest);
        }
        if item.key.len() > self.longest_key.len() {
            self.longest_key = item.key.to_vec();
        }
    }

    /// Checks the estimate against the cluster's limits. `restored` are the settings that the
    /// restore will store. If it `keeps_data`, the existing keys need their memory too.
    ///
    /// # Errors
    /// Names the limit that is too low, and the remedy.
    pub(super) fn check(
        &self,
        cluster: &Cluster,
        client: &mut RetryingClient<'_>,
        restored: &Overrides,
        keeps_data: bool,
    ) -> Result<(), Failure> {
        // The nodes do not publish `limits.key`, but every command enforces it.
        if let Value::Error(error) = client.reply_in(0, &[&b"EXISTS"[..], &self.longest_key][..])?
            && error.starts_with(KEY_TOO_LONG)
        {
            let bytes = self.longest_key.len();
            return Err(format!(
                "the backup has a key of {bytes} bytes: nothing was changed; raise limits.key"
            )
            .into());
        }
        let mut settings = memory_settings(client)?;
        settings.extend(restored.clone());
        let setting = |name: &str| settings.get(name).map(String::as_str);
        let available = cluster.statuses().map(|one| one.own.memory.available).min();
        let total = limit(setting("maxmemory"), available.unwrap_or(0));
        let mut tables = Vec::new();
        for class in cluster.statuses().take(1).flat_map(|status| &status.tables) {
            let is_eventual = class.mode == ClassMode::Eventual;
            for table in TableIndex::all().filter(|one| class.tables.contains(&(*one).into())) {
                if is_eventual
                    && class.replicas > 1
                    && let Some(available @ 1..) = available
                {
                    self.tables[table.index()].check_records(class.replicas, available)?;
                }
                tables.push((table, is_eventual, class.durability != Some(Durability::None)));
            }
        }
        let (map, nodes) = (cluster.map(), cluster.nodes.len() as u64);
        for node in &cluster.nodes {
            // A server without an HTTP port has reported only its tables.
            let status =
                node.status.as_ref().filter(|page| page.map.is_some()).map(|page| &page.own);
            let memory = match status.map(|status| status.memory.limit) {
                Some(own) if !restored.contains_key("maxmemory") => (own > 0).then_some(own),
                _ => total,
            };
            let kept = status.filter(|_| keeps_data).map_or(0, |status| status.memory.used);
            let (mut in_memory, mut on_disk) = (kept, 0);
            for &(table, is_eventual, is_durable) in &tables {
                let space = &self.tables[table.index()];
                let mut bytes =
                    space.on_node((table, is_eventual), NodeId(node.id), map.as_ref(), nodes);
                let policy = setting(&format!("maxmemory-policy.{table}"))
                    .filter(|policy| *policy != "default")
                    .or(setting("maxmemory-policy"));
                let name = format!("maxmemory.{table}");
                let budget = limit(setting(&name), total.unwrap_or(0));
                // The `volatile-` policies cannot evict keys without an expiry, and eventual tables
                // never evict.
                if !is_eventual && policy.is_some_and(|policy| policy.starts_with("allkeys")) {
                    bytes = bytes.min(budget.or(memory).unwrap_or(u64::MAX));
                } else {
                    check_fits(bytes, &name, budget)?;
                    in_memory += bytes;
                }
                on_disk += if is_durable { bytes } else { 0 };
            }
            check_fits(in_memory, "maxmemory", memory)?;
            check_fits(
                on_disk,
                "the disk space",
                status.and_then(|status| Some(status.disk?.table_capacity)),
            )?;
        }
        Ok(())
    }
}

fn with_margin(bytes: u64) -> u64 {
    bytes + bytes * MARGIN_PERCENT / 100
}

/// Parses a number of bytes, or a percentage of `whole`. Returns `None` for 0, which means no
/// limit.
fn limit(value: Option<&str>, whole: u64) -> Option<u64> {
    Some(Size::parse(value?)?.bytes(whole)).filter(|bytes| (1..1 << 48).contains(bytes))
}

/// Checks the bytes that one node needs against the limit that `setting` gives it, if any.
fn check_fits(needed: u64, setting: &str, limit: Option<u64>) -> Result<(), Failure> {
    let Some(limit) = limit.filter(|limit| needed > *limit) else { return Ok(()) };
    Err(format!(
        "the backup needs about {} on one node, but {setting} allows {}: nothing was changed; raise \
         the limit",
        human_bytes(needed),
        human_bytes(limit)
    ).into())
}

/// Returns the cluster's memory limits and eviction policies, by name.
fn memory_settings(client: &mut RetryingClient<'_>) -> Result<Overrides, Failure> {
    let reply = client.call(&["CONFIG", "GET", "maxmemory*"])?;
    let Value::Array(pairs) = reply else { return Err(unexpected_reply(&reply)) };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pair = |pair: &[Value]| match pair {
        [Value::Bulk(name), Value::Bulk(value)] => Some((text(name), text(value))),
        _ => None,
    };
    Ok(pairs.chunks(2).filter_map(pair).collect())
}
