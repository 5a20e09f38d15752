//! Gathers the keys that a transaction changes in several partitions, so that a client with
//! `CLIENT TRACKING ... BCAST` receives them in one invalidation per prefix.
//!
//! Each leader reports its own keys, either when it applies them or earlier, in answer to a *sync*:
//! a cluster-wide request for pending invalidations (see [`super::tracking`]). Other partitions may
//! not have prepared by then. Once one leader reports the commit, all have prepared, so one further
//! sync fetches the remaining keys:
//!
//! ```text
//!  MSET a 1 b 2     a: prepared ── b: committed ── sync 7 ── sync 7 acknowledged ──▶ [a, b]
//! ```
//!
//! The keys of an aborted transaction are dropped. After a timeout or at the memory limit, keys are
//! sent without waiting for the outcome.

use quorate_base::ids::{Millis, TxnId};
use quorate_store::events::TxnStage;
use std::collections::{BTreeMap, BTreeSet};

/// The time in ms after which the keys of a transaction are sent, even if more may follow.
const GATHER_MS_MAX: u64 = 1_000;

/// The total size in bytes at which all gathered keys are sent.
const GATHER_BYTES_MAX: usize = 16 << 20;

/// The changed keys for each broadcast client, by client id.
pub type BroadcastKeys = BTreeMap<u64, BTreeSet<Box<[u8]>>>;

/// The transactions whose keys a worker thread has not sent to its broadcast clients yet.
#[derive(Debug, Default)]
pub struct Gatherer {
    transactions: BTreeMap<TxnId, GatheredKeys>,
    bytes: usize,
}

#[derive(Debug)]
struct GatheredKeys {
    keys: BroadcastKeys,
    bytes: usize,
    since: Millis,
    /// The number of the sync that fetches the remaining keys, once the commit is known.
    sync: Option<u64>,
}

impl Gatherer {
    /// Adds one partition's report on a transaction. `request_sync` starts a sync and returns its
    /// number.
    pub fn add(
        &mut self,
        (txn, stage): (TxnId, TxnStage),
        keys: BroadcastKeys,
        now: Millis,
        request_sync: impl FnOnce() -> u64,
    ) {
        if stage == TxnStage::Aborted {
            self.bytes -= self.transactions.remove(&txn).map_or(0, |aborted| aborted.bytes);
            return;
        }
        if keys.is_empty() && !self.transactions.contains_key(&txn) {
            return;
        }
        let new = GatheredKeys { keys: BroadcastKeys::new(), bytes: 0, since: now, sync: None };
        let gathered = self.transactions.entry(txn).or_insert(new);
        for (client, keys) in keys {
            let bytes: usize = keys.iter().map(|key| size_of_val(key) + key.len()).sum();
            gathered.bytes += bytes;
            self.bytes += bytes;
            gathered.keys.entry(client).or_default().extend(keys);
        }
        if stage == TxnStage::Committed {
            gathered.sync.get_or_insert_with(request_sync);
        }
    }

    /// Returns whether the gathered keys exceed their size limit, so that all are due.
    pub fn is_full(&self) -> bool {
        self.bytes >= GATHER_BYTES_MAX
    }

    /// Removes and returns the keys of each transaction that is complete or has reached a limit.
    pub fn take_due(
        &mut self,
        now: Millis,
        is_acknowledged: impl Fn(u64) -> bool,
    ) -> Vec<BroadcastKeys> {
        let is_full = self.is_full();
        let due = self.transactions.extract_if(.., |_, gathered| {
            is_full
                || gathered.sync.is_some_and(&is_acknowledged)
                || now.0.saturating_sub(gathered.since.0) >= GATHER_MS_MAX
        });
        let mut keys = Vec::new();
        for (_, gathered) in due {
            self.bytes -= gathered.bytes;
            keys.push(gathered.keys);
        }
        keys
    }

    /// Returns the transactions that hold keys for any of these clients.
    pub fn pending_for(&self, clients: &[u64]) -> Vec<TxnId> {
        let pending = self.transactions.iter().filter(|(_, gathered)| {
            clients.iter().any(|client| gathered.keys.contains_key(client))
        });
        pending.map(|(txn, _)| *txn).collect()
    }

    /// Returns whether the transaction's keys are still held.
    pub fn is_pending(&self, txn: TxnId) -> bool {
        self.transactions.contains_key(&txn)
    }

    /// Drops the keys of a client that no longer tracks.
    pub fn remove_client(&mut self, client: u64) {
        self.transactions.values_mut().for_each(|gathered| drop(gathered.keys.remove(&client)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TxnStage::{Aborted, Committed, Prepared};
    use quorate_base::ids::{Incarnation, NodeId};

    fn txn(sequence: u64) -> TxnId {
        TxnId { node: NodeId(1), incarnation: Incarnation(1), sequence, attempt: 1 }
    }

    /// Returns one key per letter, for client 1.
    fn keys(letters: &str) -> BroadcastKeys {
        let keys: BTreeSet<_> = letters.bytes().map(|letter| Box::from([letter])).collect();
        BroadcastKeys::from_iter((!keys.is_empty()).then_some((1, keys)))
    }

    #[test]
    fn interleaved_transactions_are_each_sent_whole() {
        let (mut gatherer, now) = (Gatherer::default(), Millis(0));
        gatherer.add((txn(1), Committed), keys("a"), now, || 1);
        // The answers to the first sync include half of a later transaction.
        gatherer.add((txn(2), Prepared), keys("x"), now, || unreachable!());
        gatherer.add((txn(1), Prepared), keys("b"), now, || unreachable!());
        assert_eq!(gatherer.take_due(now, |sync| sync <= 1), [keys("ab")]);
        gatherer.add((txn(1), Committed), keys(""), now, || unreachable!());
        assert_eq!(gatherer.pending_for(&[1]), [txn(2)]);
        assert!(gatherer.pending_for(&[2]).is_empty());
        gatherer.add((txn(2), Committed), keys(""), now, || 2);
        assert!(gatherer.take_due(now, |sync| sync <= 1).is_empty());
        gatherer.add((txn(2), Committed), keys("y"), now, || unreachable!());
        assert_eq!(gatherer.take_due(now, |sync| sync <= 2), [keys("xy")]);
    }

    #[test]
    fn keys_are_dropped_by_an_abort_and_sent_at_a_limit() {
        let (mut gatherer, now) = (Gatherer::default(), Millis(0));
        gatherer.add((txn(1), Prepared), keys("a"), now, || 1);
        gatherer.add((txn(2), Prepared), keys("b"), now, || 1);
        gatherer.add((txn(1), Aborted), keys(""), now, || 1);
        assert!(gatherer.take_due(Millis(GATHER_MS_MAX - 1), |_| true).is_empty());
        assert_eq!(gatherer.take_due(Millis(GATHER_MS_MAX), |_| true), [keys("b")]);
        let large = [(1, [vec![0; GATHER_BYTES_MAX].into()].into())].into();
        gatherer.add((txn(3), Prepared), large, now, || 1);
        assert_eq!((gatherer.take_due(now, |_| false).len(), gatherer.bytes), (1, 0));
    }
}
