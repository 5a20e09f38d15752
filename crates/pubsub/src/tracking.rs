//! Client-side caching (`CLIENT TRACKING`): the clients' options, and the keys that they may have
//! cached.
//!
//! A client receives a key's invalidation before the reply to any command that it sent after the
//! write was acknowledged, whichever nodes it and the writer use. Writers never wait for that.
//! Instead, the session of a tracking client takes these steps for each batch of pipelined
//! requests:
//!
//! 1. It requests the pending invalidations from all worker threads in the cluster (a *sync*). Each
//!    thread sends them ahead of its acknowledgement, on the same ordered link.
//! 2. It sends the invalidations to its client. If a node did not answer, it invalidates the
//!    client's whole cache.
//! 3. It records the keys that its client is about to read.
//! 4. It executes the requests. Invalidations that arrive during reads follow the replies.
//!
//! A transaction can be acknowledged before every partition has applied it. A sync therefore also
//! reports the keys that prepared transactions will write.

use crate::subscribers::NameHasher;
use foldhash::SharedSeed;
use hashbrown::HashMap;
use hashbrown::hash_map::EntryRef;
use smallvec::SmallVec;

/// A client's `CLIENT TRACKING` options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TrackingMode {
    /// Whether tracking is enabled.
    pub is_on: bool,
    /// Whether the client receives invalidations for all keys that match its prefixes, even keys
    /// that it has not read (`BCAST`).
    pub is_broadcast: bool,
    /// The key prefixes for broadcast mode, sorted. The empty prefix matches every key.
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

    /// Returns the index of the client's first prefix that matches a key. Only a client in
    /// broadcast mode has prefixes.
    pub fn prefix_of(&self, key: &[u8]) -> Option<usize> {
        self.prefixes.iter().position(|prefix| key.starts_with(prefix))
    }
}

/// A list of client ids.
type ClientIds = SmallVec<u64, 2>;

/// The clients that may have cached each key.
#[derive(Debug)]
pub struct TrackedKeys {
    keys: HashMap<Box<[u8]>, ClientIds, NameHasher>,
    /// The total length of the client lists.
    items: usize,
    /// The total length of the keys.
    name_bytes: usize,
}

impl TrackedKeys {
    /// Creates an empty table. `seed` must be unknown to clients, as for a
    /// [`SubscriptionTable`](super::SubscriptionTable).
    pub fn new(seed: u64) -> TrackedKeys {
        let hasher = NameHasher::with_seed(seed, SharedSeed::global_fixed());
        TrackedKeys { keys: HashMap::with_hasher(hasher), items: 0, name_bytes: 0 }
    }

    /// Records that a client reads a key. If the table exceeds `max` keys (0 means no limit),
    /// evicts another key and returns it with its clients. These clients must receive an
    /// invalidation.
    pub fn track(&mut self, key: &[u8], client: u64, max: usize) -> Option<(Box<[u8]>, ClientIds)> {
        let clients = match self.keys.entry_ref(key) {
            EntryRef::Occupied(entry) => entry.into_mut(),
            EntryRef::Vacant(entry) => {
                self.name_bytes += key.len();
                entry.insert_with_key(key.into(), ClientIds::new())
            }
        };
        if !clients.contains(&client) {
            clients.push(client);
            self.items += 1;
        }
        if max == 0 || self.keys.len() <= max {
            return None;
        }
        // Evict any other key. The order of a seeded hash table is random enough.
        let other = self.keys.keys().find(|other| ***other != *key)?.clone();
        let clients = self.take(&other);
        Some((other, clients))
    }

    /// Evicts up to `step` of the keys in excess of `max` (0 means no limit), and returns them with
    /// their clients. These clients must receive an invalidation.
    pub fn shrink(&mut self, max: usize, step: usize) -> Vec<(Box<[u8]>, ClientIds)> {
        let excess = if max == 0 { 0 } else { self.keys.len().saturating_sub(max) };
        let evicted: Vec<_> = self.keys.extract_if(|_, _| true).take(excess.min(step)).collect();
        self.items -= evicted.iter().map(|(_, clients)| clients.len()).sum::<usize>();
        self.name_bytes -= evicted.iter().map(|(key, _)| key.len()).sum::<usize>();
        evicted
    }

    /// Removes a key that has changed, and returns the clients that may have cached it.
    pub fn take(&mut self, key: &[u8]) -> ClientIds {
        let clients = self.keys.remove(key).unwrap_or_default();
        self.items -= clients.len();
        self.name_bytes -= if clients.is_empty() { 0 } else { key.len() };
        clients
    }

    /// Removes all keys.
    pub fn clear(&mut self) {
        self.keys.clear();
        (self.items, self.name_bytes) = (0, 0);
    }

    /// Returns the number of pairs of a key and a client that may have cached it.
    pub fn items(&self) -> usize {
        self.items
    }

    /// Returns the memory of the table in bytes, if it is half full.
    pub fn bytes(&self) -> usize {
        self.name_bytes
            + 2 * (self.keys.len() * size_of::<(Box<[u8]>, ClientIds)>()
                + self.items * size_of::<u64>())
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
        assert_eq!(keys.track(b"b", 2, 1), Some((Box::from(&b"a"[..]), SmallVec::inline([1]))));
        assert_eq!((keys.len(), keys.items()), (1, 1));
    }

    #[test]
    fn lower_limit_evicts_the_excess_in_steps() {
        let mut keys = TrackedKeys::new(1);
        for key in 0..10 {
            assert!(keys.track(&[key], 1, 0).is_none() && keys.track(&[key], 2, 0).is_none());
        }
        assert!(keys.shrink(0, 4).is_empty(), "0 means no limit");
        assert_eq!([(); 3].map(|()| keys.shrink(3, 4).len()), [4, 3, 0]);
        assert_eq!((keys.len(), keys.items()), (3, 6));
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
        assert!(!all.tracks_reads());
        assert_eq!((all.prefix_of(b"a:1"), all.prefix_of(b"b")), (Some(0), None));
    }
}
