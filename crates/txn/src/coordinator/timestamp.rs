//! Chooses the timestamp at which all participants of a transaction evaluate expiry.
//!
//! Each partition has its own clock, and grants its locks at its own time. Suppose that `a` and `b`
//! both expire at time 100, and `MGET a b` locks `a` at 99 and `b` at 101. Returning `a` without
//! `b` would show a state that never existed.
//!
//! Every grant therefore reports its time and the next expiry among its keys. The transaction's
//! timestamp is the latest of these grant times, here 101. After a round of grants:
//!
//! - If no key expires between its grant and the timestamp, the transaction proceeds.
//! - If a key does, like `a`, or a TTL is read, the keys are read again as of the timestamp. Such a
//!   round is *pinned*. A write such as `MSET` needs none, because it is evaluated later, at the
//!   timestamp.
//! - If the round was slow, and a TTL is used or about to end, the round is repeated for fresher
//!   times. All locks are held now, so the repeat is fast.
//! - If the clocks differ by more than [`SKEW_MAX_MS`], each partition uses the time of its own
//!   grant, so that a fast clock cannot expire another partition's keys early.
//!
//! In the last case, keys that were given the same TTL can expire about a round trip apart. A
//! transaction that finds one key missing and another about to expire therefore waits briefly for
//! that expiry and reads again, like a read within its uncertainty interval in CockroachDB.

use super::{Grant, Grants, Transactions, TxnEffect};
use crate::protocol::{Mode, ReadKind, TxnRequest};
use quorate_base::ids::{Millis, Now, PartitionId, TxnId};
use quorate_batch::machine::StateMachine;

/// Partitions whose clocks differ by at most this many milliseconds share a timestamp.
pub const SKEW_MAX_MS: u64 = 50;

/// The duration in ms above which a lock round is repeated, if the transaction depends on the time.
/// A slower round measures the clocks too imprecisely, or yields stale timestamps.
const ROUND_MAX_MS: u64 = 50;

/// With skewed clocks, the longest wait for a key that is about to expire, in ms.
const UNCERTAINTY_MS: u64 = 250;

/// The maximum number of repeated rounds before a transaction proceeds with the grants that it has.
const REPEATS_MAX: u8 = 3;

/// The current round of lock requests or prepares of an attempt. Times are monotonic.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LockRound {
    /// When the round's requests were sent, in monotonic ms.
    pub(super) sent: u64,
    /// Whether the round adds keys to an interactive transaction and does not read the others
    /// again.
    pub(super) is_extension: bool,
    /// The timestamp as of which the keys are read again, instead of the partitions' current times.
    pub(super) pinned: Option<Millis>,
    repeats: u8,
    /// When to repeat the round, while the transaction waits for a key to expire.
    repeat_at: Option<u64>,
}

/// Bounds on a partition's clock minus the Coordinator's monotonic clock, in milliseconds. They
/// come from a grant's round trip, and are used to estimate the skew between partitions.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClockOffset {
    min: i128,
    max: i128,
}

/// The next step after a complete round.
enum Next {
    Proceed,
    Pin(Millis),
    RepeatAfter(u64),
}

impl LockRound {
    pub(super) fn new(now: Now) -> LockRound {
        LockRound { sent: now.mono, ..LockRound::default() }
    }

    /// Returns whether the round was postponed until a key expires, and must now be repeated.
    pub(super) fn is_due(&self, now: Now) -> bool {
        self.repeat_at.is_some_and(|at| at <= now.mono)
    }

    /// Stores a grant of this round in place of the partition's earlier grant, and estimates the
    /// partition's clock offset from it.
    pub(super) fn record(&self, grants: &mut Grants, partition: PartitionId, mut grant: Grant) {
        let offset = |mono: u64| i128::from(grant.timestamp.0) - i128::from(mono);
        grant.offset = ClockOffset { min: offset(grant.received), max: offset(self.sent) };
        match grants.get(&partition) {
            // A pinned timestamp is not a clock reading.
            Some(earlier) if self.pinned.is_some() => grant.offset = earlier.offset,
            Some(earlier) if self.is_extension => {
                grant.expiries = grant.expiries.merge(earlier.expiries);
            }
            _ => {}
        }
        grants.insert(partition, grant);
    }

    fn next(&self, grants: &Grants, mode: Mode, uses_clock: bool, now: Now) -> Next {
        if self.pinned.is_some() || self.is_extension || grants.len() < 2 {
            return Next::Proceed;
        }
        let (skew, latest) = (skew(grants), latest(grants));
        let near = near_expiry(grants, now);
        if self.repeats < REPEATS_MAX {
            let is_slow = now.mono.saturating_sub(self.sent) > ROUND_MAX_MS;
            // Fetched values may be large, so they are fetched again at most once.
            let may_repeat = mode != Mode::Interactive(ReadKind::Copies) || self.repeats == 0;
            if is_slow && may_repeat && (uses_clock || near.is_some()) {
                return Next::RepeatAfter(0);
            }
            // Wait from half the skew limit on. The transaction that set the TTLs may have measured
            // a skew above the limit, and so given its keys different expiry times.
            let any_missing = grants.values().any(|grant| grant.expiries.any_missing);
            if let Some(left) = near.filter(|_| any_missing && skew > SKEW_MAX_MS / 2) {
                return Next::RepeatAfter(left.min(UNCERTAINTY_MS) + 1);
            }
        }
        // The parts of a write run at the timestamp when they are prepared, so they need no pinned
        // read.
        if skew > SKEW_MAX_MS || mode == Mode::Write {
            return Next::Proceed;
        }
        let reads_ttl = uses_clock
            && mode == Mode::Read
            && grants.values().any(|grant| grant.timestamp != latest);
        match reads_ttl || expires_by(grants, latest) {
            true => Next::Pin(latest),
            false => Next::Proceed,
        }
    }

    /// Gives all grants the transaction's timestamp, if the clocks allow it. Returns false if a key
    /// of an earlier round may have expired since, so that all keys must be read again.
    pub(super) fn unify(&self, grants: &mut Grants, now: Now) -> bool {
        if skew(grants) > SKEW_MAX_MS {
            return !self.is_extension || near_expiry(grants, now).is_none();
        }
        let latest = latest(grants);
        if self.is_extension && expires_by(grants, latest) {
            return false;
        }
        grants.values_mut().for_each(|grant| grant.timestamp = latest);
        true
    }
}

fn latest(grants: &Grants) -> Millis {
    grants.values().map(|grant| grant.timestamp).max().unwrap_or_default()
}

fn expires_by(grants: &Grants, timestamp: Millis) -> bool {
    grants.values().any(|grant| grant.expiries.next.is_some_and(|next| next <= timestamp))
}

/// Returns the largest difference between two clocks that message delay cannot explain.
fn skew(grants: &Grants) -> u64 {
    let ahead = grants.values().map(|grant| grant.offset.min).max().unwrap_or_default();
    let behind = grants.values().map(|grant| grant.offset.max).min().unwrap_or_default();
    (ahead - behind).clamp(0, u64::MAX.into()) as u64
}

/// Returns the milliseconds until the next expiry, if it may be within [`UNCERTAINTY_MS`] of `now`.
fn near_expiry(grants: &Grants, now: Now) -> Option<u64> {
    let left = grants.values().filter_map(|grant| {
        let next = i128::from(grant.expiries.next?.0) - i128::from(now.mono);
        let is_near = next - grant.offset.max <= UNCERTAINTY_MS.into();
        is_near.then(|| (next - grant.offset.min).clamp(0, UNCERTAINTY_MS.into()) as u64)
    });
    left.min()
}

/// Returns whether the request has several participants, and sets an expiry or reads a TTL. Its
/// parts must then share one timestamp.
pub(super) fn uses_clock<M: StateMachine>(work: &TxnRequest) -> bool {
    let batches = work.parts.iter().map(|(_, part)| &part.batch).chain([&work.coordinator_ops]);
    work.parts.len() > 1 && batches.flat_map(|batch| batch.iter()).any(|op| M::uses_clock(&op))
}

impl<M: StateMachine> Transactions<M> {
    /// Starts or schedules another round if the complete one does not determine the timestamp.
    /// Returns whether it did.
    pub(super) fn needs_round(
        &mut self,
        id: TxnId,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) -> bool {
        let txn = self.active.txn_mut(id.sequence);
        let (_, grants) = txn.phase.lock_round();
        match txn.round.next(grants, txn.request.mode, txn.uses_clock, now) {
            Next::Proceed => return false,
            Next::Pin(timestamp) => self.repeat_round(id, Some(timestamp), now, effects),
            Next::RepeatAfter(0) => self.repeat_round(id, None, now, effects),
            Next::RepeatAfter(ms) => txn.round.repeat_at = Some(now.mono.saturating_add(ms)),
        }
        true
    }

    /// Reads all keys again under the locks that the attempt holds: at `pinned` if it is set, and
    /// otherwise at each partition's current time.
    pub(super) fn repeat_round(
        &mut self,
        id: TxnId,
        pinned: Option<Millis>,
        now: Now,
        effects: &mut Vec<TxnEffect>,
    ) {
        let txn = self.active.txn(id.sequence);
        let repeats = txn.round.repeats.saturating_add(1);
        self.request_locks(
            id.sequence,
            LockRound { pinned, repeats, ..LockRound::new(now) },
            None,
            effects,
        );
    }
}
