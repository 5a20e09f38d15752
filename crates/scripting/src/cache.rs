//! A worker thread's leased cache of the script catalog.
//!
//! The catalog is the partition that stores all scripts and functions. A query for each `EVALSHA`
//! would cost a round trip, but a plain cache would keep running a removed script.
//!
//! A catalog response is valid for [`LEASE`] from the time of the request. After `SCRIPT FLUSH` or
//! a change to a function library has committed, its node sends all nodes a request to *revoke*
//! their leases. The change is acknowledged when all nodes have done so, or else when every lease
//! has expired. Either way, no node then uses a removed function. Only a node that cannot reach the
//! catalog may still run a flushed script, whose digest always identifies the same source. Adding a
//! script needs no wait, because a cache miss queries the catalog.
//!
//! A request that was sent before a revocation grants no lease. For example, node 2 queries the
//! catalog just before node 1 commits `SCRIPT FLUSH`, and the revocation overtakes the response. A
//! lease from that response would keep the flushed scripts usable on node 2.

use super::libraries::Libraries;
use crate::script::Script;
use quorate_base::ids::Now;
use quorate_base::lease::LeaseTerm;
use quorate_commands::catalog::{CatalogReply, NO_LIBRARIES};
use quorate_commands::scripts::Callee;
use quorate_lua::Sha;
use std::collections::BTreeMap;
use std::sync::Arc;

/// The time for which cached scripts and functions may be used without querying the catalog again,
/// counted from when the request was sent.
pub const LEASE: LeaseTerm = LeaseTerm { ms: 200 };

/// The maximum number and total size of cached scripts. The cache is cleared when either is
/// exceeded.
const CACHED_MAX: usize = 4096;
const CACHED_BYTES_MAX: usize = 32 << 20;

/// A worker thread's copy of the catalog.
#[derive(Debug)]
pub struct CatalogCache {
    scripts: BTreeMap<Sha, Script>,
    bytes: usize,
    flushes: u64,
    libraries: Arc<Libraries>,
    /// The version of the compiled `libraries`. The next field is the version that the catalog last
    /// reported. Functions are served only while the two are equal.
    compiled: Sha,
    reported: Sha,
    /// The number of the most recently sent request that has received a response.
    answered: u64,
    /// The send time of that request, unless the lease was revoked since then.
    leased_at: Option<Now>,
    requests: u64,
    /// The node's count of revocations, as last observed.
    revocations: u64,
    /// The number of the last request that was sent before that observation.
    revoked: u64,
}

/// The sequence number and send time of a catalog request. The number detects responses that arrive
/// out of order, and the lease counts from the send time.
#[derive(Clone, Copy, Debug)]
pub struct CatalogTicket {
    number: u64,
    at: Now,
}

impl Default for CatalogCache {
    fn default() -> CatalogCache {
        CatalogCache {
            scripts: BTreeMap::new(),
            bytes: 0,
            flushes: 0,
            libraries: Arc::default(),
            compiled: NO_LIBRARIES,
            reported: NO_LIBRARIES,
            answered: 0,
            leased_at: None,
            requests: 0,
            revocations: 0,
            revoked: 0,
        }
    }
}

impl CatalogCache {
    /// Records that a catalog request is about to be sent, and returns its ticket.
    pub fn begin_request(&mut self, now: Now) -> CatalogTicket {
        self.requests += 1;
        CatalogTicket { number: self.requests, at: now }
    }

    /// Applies a catalog response and renews the lease. Drops the cached scripts if the response
    /// reports a `SCRIPT FLUSH`. Ignores the response if a newer request has already completed.
    pub fn on_response(&mut self, ticket: CatalogTicket, answer: &CatalogReply) {
        if self.answered > ticket.number {
            return;
        }
        if answer.flushes != self.flushes {
            (self.scripts, self.bytes) = (BTreeMap::new(), 0);
        }
        (self.answered, self.flushes, self.reported) =
            (ticket.number, answer.flushes, answer.version);
        self.leased_at = (ticket.number > self.revoked).then_some(ticket.at);
    }

    /// Ends the lease if the node's count of revocations has changed since the last call.
    #[inline]
    pub fn observe(&mut self, revocations: u64) {
        if revocations != self.revocations {
            (self.revocations, self.revoked, self.leased_at) = (revocations, self.requests, None);
        }
    }

    /// Returns the age of the lease in milliseconds, or `u64::MAX` if there is no lease. Uses
    /// whichever of the monotonic and wall clocks has advanced more, because a virtual machine's
    /// monotonic clock may stop.
    pub fn age(&self, now: Now) -> u64 {
        self.leased_at.map_or(u64::MAX, |at| {
            now.mono.saturating_sub(at.mono).max(now.wall.0.saturating_sub(at.wall.0))
        })
    }

    /// Returns the cached script with this digest. Does not check the lease.
    pub fn script(&self, sha: Sha) -> Option<&Script> {
        self.scripts.get(&sha)
    }

    /// Caches a script, unless a flush has happened since the catalog returned it in `answer`.
    pub fn insert_script(&mut self, script: Script, answer: Option<&CatalogReply>) {
        if answer.is_some_and(|answer| answer.flushes != self.flushes) {
            return;
        }
        if self.scripts.len() >= CACHED_MAX
            || self.bytes > CACHED_BYTES_MAX.min(quorate_base::meter::limits().least)
        {
            (self.scripts, self.bytes) = (BTreeMap::new(), 0);
        }
        self.bytes += script.text.len();
        self.bytes -= self.scripts.insert(script.sha, script).map_or(0, |same| same.text.len());
    }

    /// Returns the function with this name, provided that the libraries are current and the lease
    /// is valid.
    pub fn function(&self, name: &[u8], now: Now) -> Option<&Script> {
        self.libraries
            .function(name)
            .filter(|_| self.compiled == self.reported && LEASE.covers(self.leased_at, now))
    }

    /// Returns the script or function that the first argument of a call names, if it is cached.
    #[inline]
    pub fn find(&self, callee: Callee, name: &[u8], now: Now) -> Option<&Script> {
        match callee {
            Callee::Source => self.script(Sha::of(name)),
            Callee::Digest => self.script(Sha::parse(name)?),
            Callee::Function => self.function(name, now),
        }
    }

    /// Returns the most recently compiled libraries and their version.
    pub fn libraries(&self) -> (Arc<Libraries>, Sha) {
        (self.libraries.clone(), self.compiled)
    }

    /// Stores the compiled libraries of `version`.
    pub fn set_libraries(&mut self, libraries: Arc<Libraries>, version: Sha) {
        (self.libraries, self.compiled) = (libraries, version);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_lua::ScriptFlags;

    #[test]
    fn only_a_request_sent_after_a_revocation_grants_a_lease() {
        let (mut cache, now) = (CatalogCache::default(), Now::default());
        let reply = |flushes| CatalogReply {
            flushes,
            version: NO_LIBRARIES,
            stamp: Default::default(),
            content: None,
        };
        let tickets = [(); 3].map(|()| cache.begin_request(now));
        cache.on_response(tickets[0], &reply(0));
        let (sha, flags) = (Sha::of(b""), ScriptFlags::default());
        cache.insert_script(Script { sha, text: [].into(), function: None, flags }, None);
        cache.observe(0);
        assert_eq!(cache.age(now), 0);

        cache.observe(1);
        assert_eq!(cache.age(now), u64::MAX);
        cache.on_response(tickets[1], &reply(0));
        assert_eq!(cache.age(now), u64::MAX, "this response may precede the flush");
        // The caller that waited for this response must still see the flush that it reports.
        cache.on_response(tickets[2], &reply(1));
        assert!(cache.script(sha).is_none());

        let later = cache.begin_request(now);
        cache.on_response(later, &reply(1));
        cache.observe(1);
        assert_eq!(cache.age(now), 0);
    }
}
