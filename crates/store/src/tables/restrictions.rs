//! The state that keeps a partition from serving normally. A [seal](super::seal) freezes its keys
//! for a split or merge. [Holds](super::holds) suspend expiry and eviction, and some also restrict
//! clients.
//!
//! Both are items of the partition's hidden catalog table, so that snapshots and the undo log cover
//! them. Looking up both for each request would be too slow. [`Restrictions`] is their decoded
//! copy, which is never edited, only rebuilt from the items. For example, if a deposed leader
//! undoes its uncommitted seal, the undo log restores the item, and the new copy has no seal.

use super::keyspace::Keyspace;
use crate::key::KeyRef;
use quorate_base::ids::{Millis, TableIndex};
use serde::{Deserialize, Serialize};

/// The catalog key of the latest attempt's number. A seal adds its timestamp.
pub const SEAL_KEY: &[u8] = b"seal";

/// The catalog key of the holds' names, separated by spaces. The key is absent without a hold.
pub(super) const HOLDS_KEY: &[u8] = b"holds";

/// The record that a partition's keys will never change again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seal {
    /// The number of the attempt that sealed the partition.
    pub attempt: u64,
    /// The partition's time at the seal. No client has seen a later one.
    pub timestamp: Millis,
}

/// The requests that a partition accepts from clients. Each restriction is stored as a hold.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientAccess {
    /// All requests.
    #[default]
    Open,
    /// Only reads, because the cluster is not the primary.
    ReadOnly,
    /// None, because a standby has applied only part of a cut.
    Loading,
}

/// The names of the holds that restrict clients.
pub(super) const RESTRICTIONS: [(ClientAccess, &str); 2] =
    [(ClientAccess::ReadOnly, "(read-only)"), (ClientAccess::Loading, "(loading)")];

/// A partition's seal and holds.
#[derive(Debug, Default)]
pub struct Restrictions {
    seal: Option<Seal>,
    /// The holds' names. A sealed partition has passed them on to its children.
    holds: String,
    limits_clients: bool,
}

impl Restrictions {
    /// Decodes the items of the catalog table.
    pub(super) fn read(keyspace: &Keyspace) -> Restrictions {
        let (attempt, sealed_at) = latest_attempt(keyspace);
        let seal = sealed_at.map(|timestamp| Seal { attempt, timestamp });
        let holds =
            std::str::from_utf8(content(keyspace, HOLDS_KEY)).ok().filter(|_| seal.is_none());
        let mut read = Restrictions {
            seal,
            holds: holds.unwrap_or_default().into(),
            limits_clients: seal.is_some(),
        };
        read.limits_clients |= read.client_access() != ClientAccess::Open;
        read
    }

    /// Returns whether the partition is sealed, or is not [open](ClientAccess::Open).
    #[inline]
    pub fn limit_clients(&self) -> bool {
        self.limits_clients
    }

    /// Returns the seal, if the partition has one.
    #[inline]
    pub fn seal(&self) -> Option<Seal> {
        self.seal
    }

    /// Returns the names of the holds, oldest first.
    pub fn holds(&self) -> impl Iterator<Item = &str> {
        self.holds.split_ascii_whitespace()
    }

    /// Returns the holds that an operator can remove.
    pub fn removable_holds(&self) -> impl Iterator<Item = &str> {
        self.holds().filter(|hold| RESTRICTIONS.iter().all(|(_, name)| hold != name))
    }

    /// Returns the requests that clients may send.
    pub fn client_access(&self) -> ClientAccess {
        RESTRICTIONS
            .iter()
            .find(|(_, name)| self.holds().any(|hold| hold == *name))
            .map_or(ClientAccess::Open, |(access, _)| *access)
    }

    /// Returns whether keys must neither expire nor be evicted. A seal has that effect because the
    /// replicas pass their keys on at different entries after it, and must pass on the same keys.
    pub(super) fn suspend_expiry(&self) -> bool {
        self.seal.is_some() || !self.holds.is_empty()
    }
}

/// Returns the number of the latest split or merge attempt that sealed the partition or was
/// cancelled, or 0 if there is none. Also returns the time of the seal, if any.
pub(super) fn latest_attempt(keyspace: &Keyspace) -> (u64, Option<Millis>) {
    let (numbers, _) = content(keyspace, SEAL_KEY).as_chunks();
    let number = |at: usize| numbers.get(at).copied().map(u64::from_le_bytes);
    (number(0).unwrap_or(0), number(1).map(Millis))
}

fn content<'a>(keyspace: &'a Keyspace, name: &[u8]) -> &'a [u8] {
    keyspace.content(KeyRef { table: TableIndex::CATALOG, hash: keyspace.hasher.hash(name), name })
}
