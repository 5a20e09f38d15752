//! Prefetching of the keys of several operations, so that their cache misses overlap.

use quorate_batch::machine::StateMachine;
use quorate_batch::{Op, OpCode, OpHead};
use quorate_store::table::Lookahead;
use quorate_store::tables::{Keyspace, Tables};
use smallvec::SmallVec;

/// The number of keys whose prefetches overlap. A processor has fewer misses in flight than this.
const KEYS_MAX: usize = 64;

/// Prefetches the hash slots of the operations' keys, then their items, and then the collections
/// that the operations search. An operation without a keyspace is skipped: unlike `filter_map`, that
/// costs no call per operation.
#[inline(always)]
pub(crate) fn prefetch<'a, M: StateMachine>(
    mut ops: impl Iterator<Item = (Option<&'a Keyspace>, OpHead)>,
) {
    let mut keys = SmallVec::<(Lookahead<'_>, OpCode), KEYS_MAX>::new();
    loop {
        while keys.len() < KEYS_MAX
            && let Some((keyspace, head)) = ops.next()
        {
            let Some(keyspace) = keyspace.filter(|_| head.hash != 0) else { continue };
            let Some(key) = keyspace.lookahead(head.table, head.hash) else { continue };
            key.prefetch_slot();
            keys.push((key, head.code));
        }
        keys.iter().for_each(|(key, _)| key.prefetch_item());
        let searched = keys.iter().filter(|(_, code)| M::scans_values(*code));
        searched.for_each(|(key, _)| key.prefetch_value());
        if keys.len() < KEYS_MAX {
            return;
        }
        keys.clear();
    }
}

/// Prefetches the keys that follow the first one of each operation, such as `b` in `MSET a 1 b 2`.
/// They must be hashed first. Stops at an operation with only one key, so that a pipeline of such
/// operations pays for one check.
#[inline(never)]
pub(crate) fn prefetch_further_keys<'a, M: StateMachine>(
    ops: impl Iterator<Item = (&'a Tables, Op<'a>)>,
) {
    let mut further = SmallVec::<(&Keyspace, OpHead), { 2 * KEYS_MAX }>::new();
    for (tables, op) in ops {
        let (before, mut is_first) = (further.len(), true);
        M::keys(&op, &mut |table, key| {
            if !std::mem::take(&mut is_first) && further.len() < 2 * KEYS_MAX {
                further.push((
                    &tables.keyspace,
                    OpHead { table, hash: tables.hasher().hash(key), ..op.head },
                ));
            }
        });
        if further.len() == before {
            break;
        }
    }
    prefetch::<M>(further.iter().map(|(keyspace, head)| (Some(*keyspace), *head)));
}
