//! Client-side caching (`CLIENT TRACKING`): the clients' options, and the keys that they may have
//! cached.
//!
//! A client receives a key's invalidation before the reply to any command that it sent after the
//! write was acknowledged. To ensure this, a session:
//!
//! 1. Requests the pending invalidations from all other worker threads in the cluster.
//! 2. Records the keys that its client is about to read.
//! 3. Reads the keys.
//!
//! Invalidations that arrive during the reads are sent to the client after the replies.

use super::table::NameHasher;
use foldhash::SharedSeed;
use hashbrown::HashMap;
use smallvec::SmallVec;

/// A client's `CLIENT TRACKING` options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingMode {
    /// Whether tracking is enabled.
    pub is_on: bool,
    /// Whether the client receives invalidations for all keys that match its prefixes, even keys
    /// that it has not read (`BCAST`).
    pub is_broadcast: bool,
    /// The key prefixes for broadcast mode. An empty list matches every key.
    pub prefixes: Vec<Box<[u8]>>,
    /// Whether only keys read after `CLIENT CACHING YES` are tracked (`OPTIN`).
    pub opts_in: bool,
    /// Whether keys read after `CLIENT CACHING NO` are excluded (`OPTOUT`).
    pub opts_out: bool,
    /// Whether the client's own writes send it no invalidations (`NOLOOP`).
    pub no_loop: bool,
    /// The id of the client that receives the invalidations instead (`REDIRECT`).
    pub redirect: Option<u64>,
    /// Whether the redirect target has disconnected.
    pub is_broken: bool,
    /// The `CLIENT CACHING` setting for the next command.
    pub caching: Option<bool>,
}

impl TrackingMode {
    /// Returns whether the keys that the next command reads must be tracked.
    #[inline]
    pub fn tracks_reads(&self) -> bool {
        let is_wanted = match self.caching {
            Some(wanted) => wanted,
            None => !self.opts_in,
        };
        self.is_on && !self.is_broadcast && is_wanted
    }

    /// Returns whether the client is in broadcast mode and the key matches its prefixes.
    pub fn broadcasts_key(&self, key: &[u8]) -> bool {
        self.is_broadcast
            && (self.prefixes.is_empty() || self.prefixes.iter().any(|one| key.starts_with(one)))
    }
}

/// A list of client ids.
type ClientIds = SmallVec<[u64; 2]>;

/// The clients that may have cached each key.
#[derive(Debug)]
pub struct TrackedKeys {
    keys: HashMap<Box<[u8]>, ClientIds, NameHasher>,
}

impl TrackedKeys {
    /// Creates an empty table. `seed` must be unknown to clients, as for a
    /// [`SubscriptionTable`](super::SubscriptionTable).
    pub fn new(seed: u64) -> TrackedKeys {
        let hasher = NameHasher::with_seed(seed, SharedSeed::global_fixed());
        TrackedKeys { keys: HashMap::with_hasher(hasher) }
    }

    /// Records that a client reads a key. If the table exceeds `max` keys (0 means no limit),
    /// evicts another key and returns it with its clients. These clients must receive an
    /// invalidation.
    pub fn track(&mut self, key: &[u8], client: u64, max: usize) -> Option<(Box<[u8]>, ClientIds)> {
        let clients = self.keys.entry_ref(key).or_default();
        if !clients.contains(&client) {
            clients.push(client);
        }
        if max == 0 || self.keys.len() <= max {
            return None;
        }
        // Evict any other key. The order of a seeded hash table is random enough.
        let other = self.keys.keys().find(|other| ***other != *key)?.clone();
        let clients = self.keys.remove(&other)?;
        Some((other, clients))
    }

    /// Removes a key that has changed, and returns the clients that may have cached it.
    pub fn take(&mut self, key: &[u8]) -> ClientIds {
        self.keys.remove(key).unwrap_or_default()
    }

    /// Removes all keys.
    pub fn clear(&mut self) {
        self.keys.clear();
    }

    /// Returns the number of tracked keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether no key is tracked.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn read_key_is_invalidated_once_per_client() {
        let mut keys = TrackedKeys::new(1);
        assert!(keys.track(b"a", 1, 0).is_none() && keys.track(b"a", 1, 0).is_none());
        assert!(keys.track(b"a", 2, 0).is_none());
        assert_eq!(keys.take(b"a")[..], [1, 2]);
        assert!(keys.take(b"a").is_empty() && keys.is_empty());
    }

    #[test]
    fn exceeding_limit_evicts_another_key() {
        let mut keys = TrackedKeys::new(1);
        assert!(keys.track(b"a", 1, 1).is_none());
        assert_eq!(
            keys.track(b"b", 2, 1),
            Some((Box::from(&b"a"[..]), SmallVec::from_slice(&[1])))
        );
        assert_eq!(keys.len(), 1);
    }

    #[test]
    fn options_select_tracked_reads() {
        let on = TrackingMode { is_on: true, ..TrackingMode::default() };
        assert!(on.tracks_reads() && !TrackingMode::default().tracks_reads());
        let opts_in = TrackingMode { opts_in: true, ..on.clone() };
        assert!(!opts_in.tracks_reads());
        assert!(TrackingMode { caching: Some(true), ..opts_in }.tracks_reads());
        let not_now = TrackingMode { opts_out: true, caching: Some(false), ..on.clone() };
        assert!(!not_now.tracks_reads());
        let all = TrackingMode { is_broadcast: true, prefixes: vec![b"a:"[..].into()], ..on };
        assert!(!all.tracks_reads() && all.broadcasts_key(b"a:1") && !all.broadcasts_key(b"b"));
    }
}
