//! Slows down password guessing by applying the generic cell rate algorithm (ITU-T I.371) to failed
//! logins.
//!
//! After repeated failures, an attempt is delayed *before* its password is checked. If only
//! rejections were delayed, an attacker would treat a slow reply as a rejection and try the next
//! password on another connection.

use super::password::fingerprint;
use std::collections::BTreeMap;

/// The number of failures allowed in a burst. After that, a source gets one attempt per
/// `INTERVAL_MS`.
const BURST: u64 = 5;
const INTERVAL_MS: u64 = 200;

/// The number of classes into which user names are hashed. One application's outdated password then
/// rarely slows other users on its host, and invented names cannot use unbounded memory.
const NAME_CLASSES: u64 = 64;

/// The maximum number of sources tracked separately. All further sources share one entry.
const SOURCES_MAX: usize = 1 << 14;

/// The origin of login attempts, by which failures are rate limited: a network and a hash class of
/// the user name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct LoginSource(u128, u64);

impl LoginSource {
    /// Creates the source for logins as `name` from `network`, an address prefix given as an
    /// integer.
    pub fn new(network: u128, name: &[u8]) -> LoginSource {
        LoginSource(network, fingerprint(name) % NAME_CLASSES)
    }
}

/// A rate limiter for logins. For each source with recent failures, it stores the monotonic time in
/// milliseconds at which the penalty expires.
#[derive(Debug, Default)]
pub struct LoginThrottle(BTreeMap<LoginSource, u64>);

impl LoginThrottle {
    /// Returns the milliseconds that `source` must wait before checking again, or 0 if it may
    /// attempt a login now.
    pub fn delay(&self, source: LoginSource, now_ms: u64) -> u64 {
        let expires_at = self.0.get(&self.counted_as(source)).copied().unwrap_or(0);
        expires_at.saturating_sub(now_ms + (BURST - 1) * INTERVAL_MS)
    }

    /// Records a failed login, which extends the source's penalty by `INTERVAL_MS`.
    pub fn fail(&mut self, source: LoginSource, now_ms: u64) {
        let expires_at = self.0.entry(self.counted_as(source)).or_default();
        *expires_at = now_ms.max(*expires_at) + INTERVAL_MS;
    }

    /// Removes the sources whose penalty has expired.
    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, expires_at| *expires_at > now_ms);
    }

    fn counted_as(&self, source: LoginSource) -> LoginSource {
        if self.0.len() < SOURCES_MAX || self.0.contains_key(&source) {
            source
        } else {
            LoginSource::default()
        }
    }
}
