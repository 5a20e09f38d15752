//! Combines the data commands of a `MULTI` into one request for the commit protocol.
//!
//! - A command that can run in its keys' partitions becomes operations for those partitions, in
//!   queue order. If all commands can, the transaction commits in one round.
//!
//! - If a command cannot be split by partition, such as a `RENAME` across two, the whole
//!   transaction [gathers](crate::gather) its keys, and all commands run on the Coordinator's node.
//!
//! A command that fails puts an error at its position. The other commands still commit, unless a
//! `CLUSTER CHECKPOINT` makes the transaction all-or-nothing. The partitions check the watched keys
//! once all locks are held.

use super::argv::Argv;
use super::command::{Data, Merge, Spec};
use super::error::{CommandError, CommandResult};
use super::eventual;
use super::plan::{Plan, plan};
use super::routing::{ReplyLayout, ReplyPiece, RoutingContext};
use super::spec::Redis;
use super::transaction::{discarded, is_all_or_nothing};
use quorate_base::ids::PartitionId;
use quorate_batch::Batch;
use quorate_batch::machine::StateMachine;
use quorate_cluster::slots::SlotMap;
use quorate_store::tables::Access;
use quorate_txn::lock_requests::merge;
use quorate_txn::protocol::{LockKey, LockRequest, Mode, ReadKind, TxnPart, TxnRequest, Watched};
use std::collections::BTreeMap;

/// The source of each command's reply: the replies of the partitions, or an error from planning. The
/// flag selects RESP3.
pub type ReplyLayouts = Vec<(CommandResult<ReplyLayout>, bool)>;

/// A builder for the request of a transaction.
#[derive(Default)]
pub struct CommitPlan {
    parts: BTreeMap<PartitionId, TxnPart>,
    /// The commands in unsplit form, for the case that the transaction gathers its keys.
    unsplit: Batch,
    /// Until `finish`, the `part` of each piece holds a partition id instead of an index.
    layouts: ReplyLayouts,
    writes: bool,
    gathers: bool,
    is_all_or_nothing: bool,
}

impl CommitPlan {
    /// Appends a data command. It must not read a whole table, as `KEYS` does.
    pub fn push(&mut self, spec: &Spec, data: &Data, argv: Argv<'_>, place: &RoutingContext<'_>) {
        self.is_all_or_nothing |= is_all_or_nothing(data.code);
        let layout = self.add(spec, data, argv, place);
        self.layouts.push((layout, place.resp3));
    }

    fn add(
        &mut self,
        spec: &Spec,
        data: &Data,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
    ) -> Result<ReplyLayout, CommandError> {
        let planned = plan(spec, argv, place);
        match planned {
            Plan::Rejected(error) => return Err(error),
            // The table may have changed its storage class since `EXEC` arrived.
            _ if place.slot_map.is_eventual(place.table) => {
                return Err(eventual::NO_TRANSACTION.into());
            }
            _ => {}
        }
        self.writes |= spec.access() == Access::Write;
        self.unsplit.push(place.head_of(spec, data, argv), argv.from(1));
        Ok(match planned {
            Plan::One(head) => {
                let batch = &mut self.parts.entry(head.partition).or_default().batch;
                batch.push(head, argv.from(1));
                whole_reply(head.partition.0, batch.len() as u32 - 1)
            }
            // An all-or-nothing command also runs on the coordinator, so that its failure does not
            // abort the other commands.
            Plan::MultiPartition { work, .. }
                if matches!(work.mode, Mode::Interactive(_)) || work.is_all_or_nothing =>
            {
                self.gathers = true;
                whole_reply(0, 0)
            }
            Plan::MultiPartition { work, layout } => {
                self.add_batches(work.parts.into_iter().map(|(id, part)| (id, part.batch)), layout)
            }
            Plan::FanOut { batches, layout } => self.add_batches(batches.into_iter(), layout),
            _ => unreachable!("only a command that reads a whole table is planned as a scan"),
        })
    }

    /// Appends one command's batches to the parts, and returns the new layout of its reply.
    fn add_batches(
        &mut self,
        batches: impl Iterator<Item = (PartitionId, Batch)>,
        mut layout: ReplyLayout,
    ) -> ReplyLayout {
        let mut starts = Vec::new();
        for (id, batch) in batches {
            let part = &mut self.parts.entry(id).or_default().batch;
            starts.push((id, part.len() as u32));
            batch.iter().for_each(|op| part.push_op(&op));
        }
        for piece in &mut layout.pieces {
            let (id, first) = starts[piece.part as usize];
            *piece = ReplyPiece { part: id.0, op: first + piece.op };
        }
        layout
    }

    /// Returns the request, which may have no parts, and the layouts of the commands' replies.
    ///
    /// # Errors
    /// Returns `EXECABORT` if a command of an all-or-nothing transaction was rejected.
    pub fn finish(
        mut self,
        watched: &[(PartitionId, Watched)],
        slot_map: &SlotMap,
    ) -> CommandResult<(TxnRequest, ReplyLayouts)> {
        let mut errors = self.layouts.iter().filter_map(|(layout, _)| layout.as_ref().err());
        if self.is_all_or_nothing
            && let Some(error) = errors.next()
        {
            return Err(discarded(error));
        }
        if self.gathers {
            self.parts = self.gathered(watched, slot_map);
        }
        for (id, key) in watched {
            self.parts.entry(*id).or_default().watched.push(key.clone());
        }
        let parts: Vec<_> = self.parts.into_iter().collect();
        for (layout, op) in self.layouts.iter_mut().flat_map(|(layout, _)| layout).zip(0..) {
            if self.gathers {
                *layout = whole_reply(0, op);
                continue;
            }
            for piece in &mut layout.pieces {
                piece.part = parts.partition_point(|(id, _)| id.0 < piece.part) as u32;
            }
        }
        let (mode, coordinator_ops) = match (self.gathers, self.writes) {
            (true, _) => (Mode::Interactive(ReadKind::Copies), self.unsplit),
            (false, true) => (Mode::Write, Batch::new()),
            (false, false) => (Mode::Read, Batch::new()),
        };
        let is_all_or_nothing = self.is_all_or_nothing;
        let work = TxnRequest { mode, parts, coordinator_ops, is_all_or_nothing, allowance: 0 };
        Ok((work, self.layouts))
    }

    /// Returns each partition's lock requests for a read-modify-write.
    fn gathered(
        &self,
        watched: &[(PartitionId, Watched)],
        slot_map: &SlotMap,
    ) -> BTreeMap<PartitionId, TxnPart> {
        let mut locks: BTreeMap<PartitionId, Vec<LockRequest>> = BTreeMap::new();
        for op in self.unsplit.iter() {
            let access = Redis::access(op.head.code);
            Redis::keys(&op, &mut |table, key| {
                let request = LockRequest { key: LockKey::Key(table, key.to_vec()), access };
                locks.entry(slot_map.partition_of_key(table, key)).or_default().push(request);
            });
        }
        for (id, watched) in watched {
            let key = LockKey::Key(watched.table, watched.key.clone());
            locks.entry(*id).or_default().push(LockRequest { key, access: Access::Read });
        }
        let part = |locks| TxnPart { locks: merge(locks), ..TxnPart::default() };
        locks.into_iter().map(|(id, locks)| (id, part(locks))).collect()
    }
}

/// Returns the layout of a reply that one operation gives in full.
fn whole_reply(part: u32, op: u32) -> ReplyLayout {
    ReplyLayout { merge: Merge::Status, pieces: vec![ReplyPiece { part, op }] }
}
