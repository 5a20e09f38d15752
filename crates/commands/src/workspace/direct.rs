//! Runs a script's commands directly on the tables of a replicated partition's leader.
//!
//! Each command runs once, and is recorded unchanged if it has written anything. All of them have the same
//! timestamp, so the followers replay them like a client's commands.

use super::{AbortReason, Workspace};
use crate::command::Spec;
use crate::routing::RoutingContext;
use crate::spec::Redis;
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_batch::source::KeySource;
use quorate_store::tables::{Access, KeyRef};

impl Workspace {
    /// Runs an operation on the tables of `source`. `key` is its key, if it has exactly one.
    pub(super) fn execute_directly(
        &mut self,
        (spec, op, key): (&Spec, &Op<'_>, Option<KeyRef<'_>>),
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let (partition, access) = (op.head.partition, spec.access());
        let timestamp = match key {
            Some(key) => source.open(partition, key),
            None => {
                let (mut timestamp, mut are_open) = (None, !Redis::has_dynamic_keys(op));
                Redis::keys(op, &mut |table, name| {
                    let key = KeyRef { table, hash: place.hasher.hash(name), name };
                    timestamp = source.open(place.slot_map.partition_of_key(table, name), key);
                    are_open &= timestamp.is_some();
                });
                timestamp.filter(|_| are_open)
            }
        };
        let budget = source.memory_budget(op.head.table);
        let (timestamp, tables) =
            timestamp.zip(source.tables(partition)).ok_or(AbortReason::MissingKey)?;
        self.is_direct = true;
        let held = || tables.keyspace.value_bytes(op.head.table, op.head.hash, op.args.get(0));
        if !self.reserve_growth(spec, op, held, budget, reply)? {
            return Ok(());
        }
        // A command such as `SUNIONSTORE` can make far more data than its arguments have.
        let bytes = (access == Access::Write && key.is_none()).then(|| tables.bytes());
        let changes = tables.undo.changes();
        tables.begin(timestamp, access);
        Redis::run(op, tables, timestamp, reply);
        if tables.undo.changes() != changes {
            self.effects.push_op(op);
        }
        self.made += bytes.map_or(0, |before| tables.bytes().saturating_sub(before));
        match self.effects.encoded_len().max(self.made) > self.bytes_max {
            true => Err(AbortReason::LimitExceeded),
            false => Ok(()),
        }
    }
}
