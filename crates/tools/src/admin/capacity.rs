//! Checks whether a backup fits in a cluster, before `restore --force` deletes the cluster's keys.
//!
//! Tables with an eviction policy always fit in memory. The others must stay below their own budgets, and
//! together below the nodes' memory limits. The disks must have room for every durable table, after
//! eviction. For example, 30 MiB in a table with three replicas need 18 MiB on each of five nodes.

use super::load::KEY_TOO_LONG;
use super::progress::human_bytes;
use super::retry::RetryingClient;
use super::settings::Overrides;
use super::{Cluster, unexpected_reply};
use quorate_base::ids::TABLES;
use quorate_base::size::Size;
use quorate_resp::Value;
use quorate_store::item::Item;
use quorate_store::pages::PagedItem;
use serde_json::Value as Json;

/// The bytes per key of a hash table that has just doubled: a cell has 8, and 40% of the cells are in use.
const CELL_BYTES_MAX: usize = 20;

/// The margin for errors of the estimate and for uneven nodes, in percent.
const MARGIN_PERCENT: u64 = 10;

/// The resources that a backup needs.
#[derive(Debug, Default)]
pub(super) struct SpaceNeeded {
    /// The estimated memory for one replica of each table, in bytes.
    tables: [u64; TABLES],
    longest_key: Vec<u8>,
}

impl SpaceNeeded {
    /// Adds an item of the backup.
    pub(super) fn note(&mut self, item: &PagedItem<'_>) {
        let bytes = Item::bytes_for(item.key, item.value, item.expires) + CELL_BYTES_MAX;
        self.tables
            .get_mut(item.table.index())
            .into_iter()
            .for_each(|total| *total += bytes as u64);
        if item.key.len() > self.longest_key.len() {
            self.longest_key = item.key.to_vec();
        }
    }

    /// Checks the estimate against the cluster's limits. `restored` are the settings that the restore
    /// will store.
    ///
    /// # Errors
    /// Names the limit that is too low, and the remedy.
    pub(super) fn check(
        &self,
        cluster: &Cluster,
        client: &mut RetryingClient<'_>,
        restored: &Overrides,
    ) -> Result<(), String> {
        // The nodes do not publish `limits.key`, but every command enforces it.
        if let Value::Error(error) = client.reply_in(0, &[&b"EXISTS"[..], &self.longest_key][..])?
            && error.starts_with(KEY_TOO_LONG)
        {
            let bytes = self.longest_key.len();
            return Err(format!(
                "the backup has a key of {bytes} bytes: nothing was changed; raise limits.key"
            ));
        }
        let mut settings = memory_settings(client)?;
        settings.extend(restored.clone());
        let setting = |name: &str| settings.get(name).map(String::as_str);
        let statuses = || cluster.nodes.iter().map(|node| node.status.as_ref());
        let available = statuses().flatten().filter_map(|one| one["memory"]["available"].as_u64());
        let total = limit(setting("maxmemory"), available.min().unwrap_or(0));
        let classes = statuses().flatten().find_map(|status| status["tables"].as_array());
        let nodes = cluster.nodes.len() as u64;
        let (mut in_memory, mut on_disk) = (Demand::default(), Demand::default());
        for class in classes.into_iter().flatten() {
            let replicas = class["replicas"].as_u64().unwrap_or(1).min(nodes);
            for table in class["tables"].as_array().into_iter().flatten().filter_map(Json::as_u64) {
                let policy = setting(&format!("maxmemory-policy.{table}"))
                    .filter(|policy| *policy != "default")
                    .or(setting("maxmemory-policy"));
                let mut bytes =
                    self.tables.get(table as usize).map_or(0, |bytes| with_margin(*bytes));
                let name = format!("maxmemory.{table}");
                let budget = limit(setting(&name), total.unwrap_or(0));
                // The `volatile-` policies cannot evict keys without an expiry.
                if policy.is_some_and(|policy| policy.starts_with("allkeys")) {
                    let kept = budget.or(total).map(|bytes| bytes * nodes / replicas.max(1));
                    bytes = bytes.min(kept.unwrap_or(u64::MAX));
                } else if let Some(budget) = budget.filter(|one| bytes * replicas > one * nodes) {
                    return Err(too_large(bytes * replicas / nodes, &name, budget));
                } else {
                    in_memory.add(bytes, replicas);
                }
                if class["durability"] != "none" {
                    on_disk.add(bytes, replicas);
                }
            }
        }
        let memory = statuses().map(|status| match restored.get("maxmemory") {
            Some(_) => total,
            None => status?["memory"]["limit"].as_u64().filter(|bytes| *bytes > 0),
        });
        in_memory.check(memory.collect(), "maxmemory")?;
        let disks = statuses().map(|status| status?["disk"]["table_capacity"].as_u64());
        on_disk.check(disks.collect(), "the disk space")
    }
}

/// The bytes that some tables need.
#[derive(Default)]
struct Demand {
    one_replica: u64,
    all_replicas: u64,
}

impl Demand {
    fn add(&mut self, bytes: u64, replicas: u64) {
        self.one_replica += bytes;
        self.all_replicas += bytes * replicas;
    }

    /// Checks the demand against each node's limit, which is `None` if it has none or is unreachable.
    fn check(&self, limits: Vec<Option<u64>>, name: &str) -> Result<(), String> {
        let nodes = limits.len() as u64;
        // A node stores at most one replica, however much room it has.
        let usable = |limit: Option<u64>| limit.unwrap_or(u64::MAX).min(self.one_replica);
        match limits.into_iter().map(usable).sum::<u64>() {
            total if total >= self.all_replicas => Ok(()),
            total => Err(too_large(self.all_replicas / nodes, name, total / nodes)),
        }
    }
}

fn with_margin(bytes: u64) -> u64 {
    bytes + bytes * MARGIN_PERCENT / 100
}

/// Parses a number of bytes, or a percentage of `whole`. Returns `None` for 0, which means no limit.
fn limit(value: Option<&str>, whole: u64) -> Option<u64> {
    Some(Size::parse(value?)?.bytes(whole)).filter(|bytes| (1..1 << 48).contains(bytes))
}

fn too_large(needed: u64, setting: &str, limit: u64) -> String {
    format!(
        "the backup needs about {} on each node, but {setting} allows {}: nothing was changed; raise \
         the limit, or run FLUSHALL first to try anyway",
        human_bytes(needed),
        human_bytes(limit)
    )
}

/// Returns the cluster's memory limits and eviction policies, by name.
fn memory_settings(client: &mut RetryingClient<'_>) -> Result<Overrides, String> {
    let reply = client.call(&["CONFIG", "GET", "maxmemory*"])?;
    let Value::Array(pairs) = reply else { return Err(unexpected_reply(&reply)) };
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let pair = |pair: &[Value]| match pair {
        [Value::Bulk(name), Value::Bulk(value)] => Some((text(name), text(value))),
        _ => None,
    };
    Ok(pairs.chunks(2).filter_map(pair).collect())
}
