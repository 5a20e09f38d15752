//! Runs a script's commands directly on a partition leader's data, instead of on copies of keys.
//!
//! The leader can undo the writes if the run aborts. Each command that has changed data is logged
//! as it is. All have the same timestamp, so the followers replay them like a client's commands.

use super::{AbortReason, Workspace};
use crate::command::Spec;
use crate::routing::RoutingContext;
use crate::spec::Redis;
use quorate_batch::Op;
use quorate_batch::machine::StateMachine;
use quorate_batch::machine::timed;
use quorate_batch::source::KeySource;
use quorate_store::tables::KeyRef;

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

        let (timestamp, tables) =
            timestamp.zip(source.tables(partition)).ok_or(AbortReason::MissingKey)?;
        self.is_direct = true;
        let changes = tables.undo.changes();
        tables.begin(timestamp, access);
        timed::<Redis, _>(op, tables, |tables| Redis::run(op, tables, timestamp, reply));
        if tables.undo.changes() != changes {
            self.effects.push_op(op);
        }
        match self.effects.encoded_len() > self.bytes_max {
            true => Err(AbortReason::LimitExceeded),
            false => Ok(()),
        }
    }
}
