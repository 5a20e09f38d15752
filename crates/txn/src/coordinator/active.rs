//! A Coordinator's unfinished transactions.
//!
//! A message may concern an attempt that has ended long ago, so its handler starts with
//! [`ActiveTxns::current`], and ignores the message if there is none. The steps that follow find
//! the transaction again with [`ActiveTxns::txn`], which asserts that it exists. A step that was
//! skipped silently would leave a client without a reply, or keys locked.

use super::Txn;
use quorate_base::ids::TxnId;
use std::collections::BTreeMap;

/// The unfinished transactions, by sequence number.
#[derive(Debug, Default)]
pub(super) struct ActiveTxns(BTreeMap<u64, Box<Txn>>);

impl ActiveTxns {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the transactions in the order of their sequence numbers.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Txn> {
        self.0.values().map(Box::as_ref)
    }

    /// Returns a transaction, unless it has finished.
    pub(super) fn get(&self, sequence: u64) -> Option<&Txn> {
        self.0.get(&sequence).map(Box::as_ref)
    }

    /// Returns the transaction if `id` is its current attempt.
    pub(super) fn current(&mut self, id: TxnId) -> Option<&mut Txn> {
        self.0.get_mut(&id.sequence).map(Box::as_mut).filter(|txn| txn.id == id)
    }

    /// Returns a transaction that must not have finished.
    #[track_caller]
    pub(super) fn txn(&self, sequence: u64) -> &Txn {
        let Some(txn) = self.0.get(&sequence) else { finished(sequence) };
        txn
    }

    /// Returns a transaction that must not have finished, for a change.
    #[track_caller]
    pub(super) fn txn_mut(&mut self, sequence: u64) -> &mut Txn {
        let Some(txn) = self.0.get_mut(&sequence) else { finished(sequence) };
        txn
    }

    /// Adds a transaction with a new sequence number.
    pub(super) fn insert(&mut self, txn: Box<Txn>) -> &mut Txn {
        self.0.entry(txn.id.sequence).or_insert(txn)
    }

    /// Removes a transaction that must not have finished.
    #[track_caller]
    pub(super) fn remove(&mut self, sequence: u64) -> Box<Txn> {
        let Some(txn) = self.0.remove(&sequence) else { finished(sequence) };
        txn
    }
}

#[cold]
#[track_caller]
fn finished(sequence: u64) -> ! {
    unreachable!("transaction {sequence} takes a step after it has finished")
}
