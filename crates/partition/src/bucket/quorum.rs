//! Operations on eventual tables that several copies answer for.
//!
//! A write is made at one copy, and its client is answered once so many copies have it. Before a read, so
//! many copies are asked for what they hold, and the one here takes what it lacks: so a read also repairs.

use super::Bucket;
use quorate_base::ids::{PartitionId, TABLES, TableIndex};
use quorate_batch::machine::{Machine, Quorum};
use quorate_batch::{Batch, Part, Replies};
use quorate_store::eventual::progress::{CopyAddress, CopyEnvelope};

/// What the copies of a key are asked on behalf of one operation.
#[derive(Debug)]
pub struct Consulted {
    /// The operation's place in its batch.
    pub index: usize,
    /// The copy here.
    pub own: PartitionId,
    /// The address of the copy here.
    pub address: CopyAddress,
    /// Whether a pending flush or the replay of the log may be about to change that address.
    pub may_be_flushed: bool,
    /// The other copies, with their last learned addresses.
    pub others: Vec<(PartitionId, CopyAddress)>,
    /// How many of these have to answer.
    pub needed: usize,
    /// What the copy here holds of the key.
    pub held: HeldRecord,
}

/// What a copy holds of a key.
#[derive(Clone, Debug)]
pub struct HeldRecord {
    /// The table.
    pub table: TableIndex,
    /// The key.
    pub key: Vec<u8>,
    /// Its record.
    pub record: Vec<u8>,
}

/// When the other copies are consulted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Moment {
    /// Before an operation that looks at its keys.
    Before,
    /// After one that has written them.
    After,
}

impl<M: Machine> Bucket<M> {
    /// How many copies answer for operations on each table, if they do not say so themselves.
    pub fn set_quorums(&mut self, quorums: [Quorum; TABLES]) {
        self.copies.quorums = quorums;
    }

    /// Whom to consult on behalf of a batch. Nobody is as a rule.
    pub fn consulted(&self, batch: &Batch, replies: &Replies, moment: Moment) -> Vec<Consulted> {
        if !self.has_copies() {
            return Vec::new();
        }
        let mut consulted = Vec::new();
        for (index, op) in batch.iter().enumerate() {
            let usual = self.copies.quorums[op.head.table.index()];
            let Quorum { read, write } = M::quorum(&op, usual);
            let copies = match moment {
                Moment::Before => read,
                Moment::After if is_done(replies, index) => write,
                Moment::After => continue,
            };
            let needed = usize::from(copies).saturating_sub(1);
            if needed == 0 {
                continue;
            }
            let own = self.answers_for(op.head.partition);
            // Copies ask each other under the numbers of their own.
            let Some(others) = self.copies.others.get(&own).filter(|_| own != op.head.partition)
            else {
                continue;
            };
            let Some(tables) = self.partition(own).map(|one| one.replica().tables()) else {
                continue;
            };
            let Some(address) = tables.eventual().map(|copy| copy.address()) else { continue };
            let may_be_flushed = !self.is_up_to_date(own);
            M::keys(&op, &mut |table, key| {
                let record = match moment {
                    Moment::Before => tables.content(tables.key(table, key)).to_vec(),
                    Moment::After => tables.record_to_send(table, key).into_owned(),
                };
                let held = HeldRecord { table, key: key.to_vec(), record };
                let others =
                    others.iter().map(|to| (*to, self.copies.address((own, *to)))).collect();
                consulted.push(Consulted {
                    index,
                    own,
                    address,
                    may_be_flushed,
                    others,
                    needed,
                    held,
                });
            });
        }
        consulted
    }

    /// Prepares the retry of a write that a remote copy rejected because its address is now `address`.
    ///
    /// Returns the new envelope and the key's current record: a flush may have deleted the earlier record.
    /// Returns `None` while the local copy has a pending transaction.
    pub fn readdress(
        &mut self,
        between: (PartitionId, PartitionId),
        address: CopyAddress,
        (table, key): (TableIndex, &[u8]),
    ) -> Option<(CopyEnvelope, Vec<u8>)> {
        if !self.learn_address(between, address) {
            return None;
        }
        let tables = self.partition(between.0)?.replica().tables();
        let envelope = CopyEnvelope { from: tables.eventual()?.replica, to: address };
        Some((envelope, tables.record_to_send(table, key).into_owned()))
    }
}

/// Whether an operation was carried out: what was refused need not be told.
fn is_done(replies: &Replies, index: usize) -> bool {
    index < replies.len()
        && matches!(replies.part(index), Part::Answered([first, ..]) if *first != b'-')
}
