//! Estimates of an operation's memory growth, processing cost and reply size, made before it runs.

use crate::op::ExecuteStatus;
use crate::replica::Replica;
use quorate_base::ids::{Millis, TableIndex, TxnId};
use quorate_batch::machine::{
    Scope, StateMachine, TXN_REPLY_BYTES_MAX, check_estimated_cost, constant_replies,
};
use quorate_batch::{Batch, Op, OpHead};
use quorate_store::tables::{Access, Tables};
use quorate_txn::protocol::{Prepare, Prepared, ToPartition, TxnPart};
use std::collections::BTreeMap;

/// The maximum size of a single reply in bytes, plus a margin of `REPLY_BYTES_MAX`. A larger reply
/// would overflow a frame and its end offset, so it is replaced by an error.
pub(crate) const ONE_REPLY_BYTES_MAX: usize = 1 << 29;

/// The smallest pending write, in bytes, that reply size estimates track. Smaller writes cannot
/// cause large replies, because a batch has a limited number of operations.
pub(crate) const GROWN_BYTES: usize = 4 << 10;

/// The limit in bytes on the worst-case reply size of a group commit's part, assuming that each
/// argument returns all of the part's values. A group above it is rejected and split up.
const TXN_BATCH_BYTES_MAX: usize = TXN_REPLY_BYTES_MAX / 8;

/// The growth that a batch's waiting writes will cause, used to estimate the reply sizes of its
/// later operations.
#[derive(Debug, Default)]
pub(crate) struct ReplySizeEstimator {
    /// The maximum growth in bytes of each key, by table and key hash.
    grown: BTreeMap<(TableIndex, u64), usize>,
    /// Whether some value may grow by an amount that cannot be bounded from the arguments.
    has_unbounded_growth: bool,
}

impl ReplySizeEstimator {
    /// Estimates the reply size in bytes of an operation that has to wait, so that it counts
    /// towards the batch's reply limit. Records its growth for the later operations.
    #[inline]
    pub(crate) fn estimate<M: StateMachine>(&mut self, tables: &Tables, op: &Op<'_>) -> usize {
        let is_unbounded = self.has_unbounded_growth;
        let grown = &mut self.grown;
        let bytes = M::reply_bytes(op, &mut || {
            let mut bytes = if is_unbounded { usize::MAX } else { 0 };
            M::keys(op, &mut |table, key| {
                let hash = tables.hasher().hash(key);
                let more = grown.get(&(table, hash)).copied().unwrap_or(0);
                let held = tables.keyspace.value_bytes(table, hash, key);
                bytes = bytes.saturating_add(held).saturating_add(more);
            });
            bytes
        });
        let written = op.args.bytes().len().max(M::max_growth(op));
        if written == usize::MAX {
            self.has_unbounded_growth = true;
        } else if written >= GROWN_BYTES && M::access(op.head.code) == Access::Write {
            M::keys(op, &mut |table, key| {
                let more = grown.entry((table, tables.hasher().hash(key))).or_default();
                *more = more.saturating_add(written);
            });
        }
        bytes
    }
}

/// Returns whether an operation only reads keys, so that its reply may be dropped and the operation
/// deferred.
pub(crate) fn is_repeatable<M: StateMachine>(head: OpHead) -> bool {
    M::access(head.code) == Access::Read
        && M::scope(head.code) == Scope::Keys
        && !M::must_run_once(head.code)
}

/// Returns [`ExecuteStatus::Oversized`] if a read that has to wait for the log would exceed
/// `allowance` bytes. The replies of many such reads are built together, which is too late to drop
/// them.
#[inline(never)]
pub(crate) fn oversized<M: StateMachine>(
    replica: &mut Replica<M>,
    op: &Op<'_>,
    timestamp: Millis,
    allowance: usize,
) -> Option<ExecuteStatus> {
    let bound = M::reply_bytes(op, &mut || value_bytes::<M>(replica.tables(), op));
    if bound.min(ONE_REPLY_BYTES_MAX) <= allowance || !is_repeatable::<M>(op.head) {
        return None;
    }
    // The read may select a small part of a large value, so only a trial shows its size.
    let mut reply = Vec::new();
    replica.read(op, timestamp, &mut reply);
    replica.clear_expired();
    (reply.len() > allowance).then_some(ExecuteStatus::Oversized(reply.len()))
}

/// Returns the total size in bytes of the values of an operation's keys.
pub(crate) fn value_bytes<M: StateMachine>(tables: &Tables, op: &Op<'_>) -> usize {
    let mut bytes = 0;
    M::keys(op, &mut |table, key| {
        bytes += tables.keyspace.value_bytes_of(table, key);
    });
    bytes
}

/// Returns the operations of a group commit's part, if their replies depend on stored values.
/// Returns `None` for any other prepare.
fn value_dependent_batch<M: StateMachine>(prepare: &Prepare) -> Option<&Batch> {
    let Prepared::Part(TxnPart { batch, .. }) = &prepare.work else { return None };
    (prepare.is_group && constant_replies::<M>(batch.iter()).is_none()).then_some(batch)
}

/// Estimates the number of bytes that an operation processes, beyond its arguments and reply.
#[inline]
pub(crate) fn cost<M: StateMachine>(tables: &Tables, op: &Op<'_>) -> usize {
    M::cost(op, &mut || value_bytes::<M>(tables, op))
}

/// Returns the maximum number of bytes that an operation may add to stored values, beyond its
/// own arguments.
fn growth<M: StateMachine>(tables: &Tables, op: &Op<'_>) -> usize {
    M::growth(op, &mut || value_bytes::<M>(tables, op))
}

/// Returns whether a part of an attempt with voters may exceed its fraction of the
/// transaction's reply limit. A vote cannot be retracted, so such a part is rejected before it
/// is logged. Assumes that each key may receive all the data that the part writes or moves.
pub(crate) fn may_exceed_reply_limit<M: StateMachine>(
    replica: &Replica<M>,
    prepare: &Prepare,
) -> bool {
    let Prepared::Part(TxnPart { batch, .. }) = &prepare.work else { return false };
    if prepare.voters == 0 || prepare.term.is_some() {
        return false;
    }
    let tables = replica.tables();
    let held = |op: &Op<'_>| {
        let (mut keys, mut bytes) = (0_usize, 0_usize);
        M::keys(op, &mut |table, key| {
            keys += 1;
            bytes += tables.keyspace.value_bytes_of(table, key);
        });
        (keys, bytes)
    };
    if prepare.is_group {
        // The batched transactions would share the limit of one reply, and would wait for
        // copies of each other's values.
        return value_dependent_batch::<M>(prepare).is_some_and(|batch| {
            replica.prefetch(batch.as_batch_ref(), 0);
            let bytes =
                batch.iter().map(|op| held(&op).1).fold(batch.bytes(), usize::saturating_add);
            bytes.saturating_mul(batch.iter().map(|op| op.args.len()).sum()) > TXN_BATCH_BYTES_MAX
        });
    }
    let argument_bytes = |op: Op<'_>| {
        let moved = match held(&op) {
            (2.., bytes) => bytes,
            _ => 0,
        };
        let grown = if M::max_growth(&op) > 0 { growth::<M>(tables, &op) } else { 0 };
        grown.saturating_add(moved + op.args.bytes().len())
    };
    let writes = || batch.iter().filter(|op| M::access(op.head.code) == Access::Write);
    let mut written = None;
    let replies = batch.iter().map(|op| {
        M::reply_bytes(&op, &mut || {
            let written = written
                .get_or_insert_with(|| writes().map(argument_bytes).fold(0, usize::saturating_add));
            let (keys, bytes) = held(&op);
            written.saturating_mul(keys).saturating_add(bytes)
        })
    });
    replies.fold(0, usize::saturating_add) > TXN_REPLY_BYTES_MAX / prepare.participants.len().max(1)
}

/// Returns the message's transaction if its operations would exceed the cost limit for
/// uninterrupted work.
pub(crate) fn exceeds_cost_limit<M: StateMachine>(
    tables: &Tables,
    message: &ToPartition,
) -> Option<TxnId> {
    let (txn, part) = message.part()?;
    let estimate = check_estimated_cost::<M>(&part.batch, |table, key| {
        tables.keyspace.value_bytes_of(table, key)
    });
    estimate.is_err().then_some(txn)
}
