//! The shards of the source. A server without cluster mode is its own only shard.

use super::checkpoint::layout;
use super::{SLOTS_MOVED, Stop};
use crate::admin::call;
use crate::admin::source::{Shard, Source, SourceOptions, info};
use crate::link::Link;
use crate::output::Failure;
use quorate_resp::Value;
use std::time::Duration;

/// The settings that give a new stream or Bloom filter its limits, with the values that Quorate always uses.
const CREATION_DEFAULTS: [(&str, f64); 5] = [
    ("stream-idmp-duration", 100.0),
    ("stream-idmp-maxsize", 100.0),
    ("bf-error-rate", 0.01),
    ("bf-initial-size", 100.0),
    ("bf-expansion-factor", 2.0),
];

/// The timeout for a request to the source, other than `PSYNC`.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// The shards, ordered by their first slot. A shard's index is the number of its checkpoint.
#[derive(Clone)]
pub(super) struct Topology {
    seed: Source,
    /// Whether the source is a Redis Cluster. One that has a single shard can be resharded too.
    is_cluster: bool,
    pub(super) shards: Vec<Shard>,
    /// The digest of the shards' slots, which must not change during a migration.
    pub(super) layout: u32,
}

impl Topology {
    pub(super) fn discover(options: &SourceOptions) -> Result<Topology, Failure> {
        let seed = options.source()?;
        if let Some(database @ 1..) = seed.database {
            return Err(
                format!("all databases are followed: remove /{database} from the URL").into()
            );
        }
        let (shards, is_cluster) = (seed.shards()?, seed.server()?.is_cluster);
        let mut topology = Topology { seed, is_cluster, layout: layout(&shards), shards };
        topology.check_slots()?;
        Ok(topology)
    }

    /// Fails if the same command would create a different value at the source. The replication stream does not
    /// show these settings. A source that does not reveal them is assumed to have the defaults.
    pub(super) fn check_creation_defaults(&self) -> Result<(), Failure> {
        let requests = CREATION_DEFAULTS.map(|(name, _)| ["CONFIG", "GET", name]);
        for source in self.shards.iter().map(|shard| &shard.primary) {
            let mut link = source.link(REQUEST_TIMEOUT)?;
            for (request, (name, ours)) in requests.iter().zip(CREATION_DEFAULTS) {
                if let Value::Array(setting) = call(&mut link, request)?
                    && let Some(Value::Bulk(value)) = setting.last()
                    && let value = String::from_utf8_lossy(value)
                    && value.parse() != Ok(ours)
                {
                    return Err(format!(
                        "{source} has `{name} {value}`, but Quorate always uses {ours}: let the application state \
                         its limits with XCFGSET or BF.RESERVE, and then run `CONFIG SET {name} {ours}` there"
                    )
                    .into());
                }
            }
        }
        Ok(())
    }

    pub(super) fn is_sharded(&self) -> bool {
        self.shards.len() > 1
    }

    /// Finds the current primaries, which change in a failover.
    pub(super) fn refresh(&mut self) -> Result<(), Stop> {
        if !self.is_cluster {
            return Ok(());
        }
        let primaries = self.shards.iter().map(|shard| &shard.primary);
        let shards = primaries.chain([&self.seed]).find_map(|node| node.shards().ok());
        let shards = shards
            .ok_or_else(|| Stop::Disconnected("no node reports a primary for all slots".into()))?;
        if layout(&shards) != self.layout {
            return Err(Stop::Fatal(SLOTS_MOVED.into()));
        }
        self.shards = shards;
        Ok(())
    }

    /// Fails if a slot has moved or is moving. Each shard's stream is applied independently, so the
    /// old shard's deletion of a moved key could follow the new shard's write.
    pub(super) fn check_slots(&mut self) -> Result<(), Failure> {
        self.refresh().map_err(Stop::reason)?;
        for Shard { primary, .. } in self.shards.iter().filter(|_| self.is_cluster) {
            if primary.has_moving_slots()? {
                return Err(SLOTS_MOVED.into());
            }
        }
        Ok(())
    }
}

/// The end of a server's replication stream.
pub(super) struct Head {
    /// The replication ID. Redis reports it from version 4.
    pub(super) history: Option<String>,
    pub(super) offset: u64,
    pub(super) is_primary: bool,
}

impl Head {
    pub(super) fn read(link: &mut Link) -> Result<Head, Failure> {
        let mut fields = info(link, "replication")?;
        let offset = fields.get("master_repl_offset").and_then(|offset| offset.parse().ok());
        Ok(Head {
            offset: offset.ok_or_else(|| format!("{}: INFO has no offset", link.address()))?,
            history: fields.remove("master_replid"),
            is_primary: fields.get("role").is_some_and(|role| role == "master"),
        })
    }
}
