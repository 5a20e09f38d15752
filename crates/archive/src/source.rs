//! The cluster as the archiver sees it, and the requests that its replicas answer.

use crate::error::Result;
use futures::future::LocalBoxFuture;
use quorate_base::class::Durability;
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{Millis, NodeId, PartitionId, TableSet};
use quorate_base::schema::{Schema, Stage};
use quorate_base::slots::SlotRange;
use quorate_partition::tail::{LogEnd, LogPosition, LogRun};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

/// The size in bytes at which a replica stops adding entries to a response.
pub const RESPONSE_BYTES: usize = 256 << 10;

/// A request to one replica.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Returns the end of the log, if the replica leads.
    End {
        /// Whether the node must also know that the cluster rejects writes.
        is_demoting: bool,
    },
    /// Returns entries after a position, up to an index.
    Entries(LogPosition, u64),
    /// Frees the entries up to this index, which are stored.
    Release(u64),
    /// Returns a chunk of a snapshot file. The chunks must be requested in order.
    Snapshot(ChunkRequest),
}

/// A request for the next chunk of a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChunkRequest {
    /// At offset 0, the lowest acceptable log index. Afterwards, the snapshot's own.
    pub index: u64,
    /// The number of bytes received so far.
    pub offset: u64,
}

/// A replica's response.
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
    /// The end of the leader's log.
    End(LogEnd),
    /// The partition's parents, and at least one entry.
    Entries(Vec<PartitionId>, LogRun),
    /// The snapshot's log index and its next chunk, which is empty at the end.
    Chunk(u64, #[serde(with = "serde_bytes")] Vec<u8>),
    /// The data may be available later, for example once the replica has taken a newer snapshot.
    Pending,
    /// The replica has nothing to return.
    Nothing,
}

impl Response {
    /// Encodes the response as its entries or chunk, its other fields, and the offset of those
    /// fields. In this order, neither side copies the bulk of the bytes.
    pub fn encode(mut self) -> Vec<u8> {
        let mut bytes = self.bulk().map(std::mem::take).unwrap_or_default();
        let fields = [&encode(&self)[..], &(bytes.len() as u64).to_le_bytes()].concat();
        bytes.reserve_exact(fields.len());
        bytes.extend_from_slice(&fields);
        bytes
    }

    /// Decodes a response, or returns `None` if the bytes are something else.
    pub fn decode(mut bytes: Vec<u8>) -> Option<Response> {
        let (rest, offset) = bytes.split_last_chunk()?;
        let offset = usize::try_from(u64::from_le_bytes(*offset)).ok()?;
        let mut response: Response = decode(rest.get(offset..)?)?;
        if let Some(bulk) = response.bulk() {
            bytes.truncate(offset);
            *bulk = bytes;
        }
        Some(response)
    }

    fn bulk(&mut self) -> Option<&mut Vec<u8>> {
        match self {
            Response::Entries(_, LogRun { bytes, .. }) | Response::Chunk(_, bytes) => Some(bytes),
            _ => None,
        }
    }
}

/// Encodes a request.
pub fn encode(message: &impl Serialize) -> Vec<u8> {
    rmp_serde::to_vec(message).unwrap_or_default()
}

/// Decodes a request, or the reply to a cut.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes).ok()
}

/// A partition that is archived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Archived {
    /// The partition's slots.
    pub slots: SlotRange,
    /// Its tables, unless only its catalog is archived.
    pub tables: TableSet,
    /// The index of its storage class.
    pub class: usize,
    /// Whether it serves strong tables, so that a cut must include it.
    pub is_in_cuts: bool,
    /// Whether it serves its slots.
    pub is_serving: bool,
}

/// The partitions that are archived.
pub type Scope = BTreeMap<PartitionId, Archived>;

/// Returns a partition's tables, unless its keys are not worth archiving or have no log. A
/// partition is a cache if all of its tables may evict any key.
pub fn archived_tables(
    schema: &Schema,
    id: PartitionId,
    includes_caches: bool,
) -> Option<TableSet> {
    let (class, tables) =
        (schema.class_of(id)?, schema.tables_of(schema.range_of(schema.copies_of(id).next()?)));
    let evicts = |table| {
        matches!(
            schema.options(table).eviction.unwrap_or(schema.eviction),
            EvictionPolicy::AllKeys(_)
        )
    };
    let is_cache = !class.is_eventual() && !tables.is_empty() && tables.iter().all(evicts);
    (class.of_keys().durability != Durability::None && (includes_caches || !is_cache))
        .then_some(tables)
}

/// Returns the partitions that the archiver must follow.
pub fn scope(schema: &Schema, catalog: Option<PartitionId>, includes_caches: bool) -> Scope {
    let extents = schema.extents().filter(|(_, extent)| extent.stage != Stage::Planned);
    extents
        .filter_map(|(id, extent)| {
            let tables = archived_tables(schema, id, includes_caches).unwrap_or_default();
            let is_serving = extent.stage == Stage::Serving && !tables.is_empty();
            let is_in_cuts = is_serving && !schema.class_of(id)?.is_eventual();
            (!tables.is_empty() || Some(id) == catalog).then_some((
                id,
                Archived {
                    slots: extent.slots,
                    tables,
                    class: schema.range_of(id),
                    is_in_cuts,
                    is_serving,
                },
            ))
        })
        .collect()
}

/// The archiver's access to its cluster.
pub trait Source {
    /// Returns the wall-clock time.
    fn now(&self) -> Millis;
    /// Returns the partitions to archive, according to the latest cluster map.
    fn scope(&self) -> Scope;
    /// Returns how often tables have begun to change their storage class.
    fn table_moves(&self) -> u64;
    /// Returns the nodes with a replica of a partition, starting with its leader.
    fn replicas(&self, id: PartitionId) -> Vec<NodeId>;
    /// Sends a request at once. The result is `None` if the node is unreachable.
    fn send(
        &self,
        node: NodeId,
        id: PartitionId,
        request: Request,
    ) -> LocalBoxFuture<'static, Option<Response>>;
    /// Commits a new random token to the catalog, and returns it for the next manifests. Fails
    /// unless `previous`, the archive's current token, is 0 or among the catalog's recent tokens. A
    /// catalog without a log forgets its tokens, so the check is then skipped.
    ///
    /// This keeps a cluster that was started from copied disks from writing to the original's
    /// archive. The copy has the same cluster id, but its catalog lacks the tokens that the
    /// original has created since.
    fn renew_token(&self, previous: u64) -> LocalBoxFuture<'_, Result<u64>>;
    /// Locks these partitions together, and returns the ends of their logs. Gives up after `wait`.
    fn cut(
        &self,
        partitions: &[PartitionId],
        wait: Duration,
    ) -> LocalBoxFuture<'static, Option<Vec<LogEnd>>>;
}
