//! Runs a program's multi-key commands.
//!
//! A program's writes are logged as *effects*. Each must be replayable in one partition at one
//! timestamp, but the program may have read its keys at different timestamps. The first matching row
//! applies. `SORT .. STORE` with key patterns always uses the last, and a command on a key whose
//! [state](super::states) is logged skips the first two:
//!
//! | Case | Recorded effects |
//! | --- | --- |
//! | The keys are independent (`DEL`, `MSET`) | One command per key that exists, or did |
//! | All keys share a partition and a timestamp | The command itself |
//! | It splits into single-key reads, then writes (`LMOVE`) | The writes: a pop and a push |
//! | Anything else (`RENAME`, `SUNIONSTORE`) | The new states of the changed keys |

use super::{AbortReason, Workspace};
use crate::argv::ArgvBuf;
use crate::blocking_plan;
use crate::command::{BLOCKING, Data, Spec, Split};
use crate::routing::RoutingContext;
use crate::spec::{self, Redis};
use quorate_base::ids::TableIndex;
use quorate_batch::machine::{Answered, StateMachine, Transactional};
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_store::tables::{Access, KeyRef};

/// The keys of a command, as the numbers of their copies in the overlay.
type Copies = Vec<usize>;

impl Workspace {
    pub(super) fn execute_several(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let Some(data) = spec.data() else { return Ok(()) };
        let (first_new, mut keys, mut copied) = (self.overlay.copies().end, Copies::new(), Ok(()));
        Redis::keys(op, &mut |table, name| {
            copied = copied
                .and_then(|()| self.copy_named((table, name), spec.access(), place, source))
                .map(|at| keys.push(at));
        });
        copied?;
        if Redis::has_dynamic_keys(op) {
            self.copy_dynamic_keys(spec, op, place, source, &mut keys)?;
        }
        keys.sort_unstable();
        keys.dedup();
        let latest = keys.iter().map(|at| self.overlay.timestamp(*at)).max().unwrap_or_default();
        let is_together = |at: &usize| {
            let KeyRef { table, name, .. } = self.overlay.key(*at);
            self.overlay.timestamp(*at) == latest
                && place.slot_map.partition_of_key(table, name) == op.head.partition
        };

        let may_replay = !keys.iter().any(|at| self.unlogged.contains_key(at));
        if spec.access() == Access::Read {
            self.run_across(spec, op, &keys, reply);
        } else if may_replay && matches!(data.split, Split::PerKey(_)) {
            let may_have_changed = self.run_across(spec, op, &keys, reply);
            self.overlay.forget_absent(first_new);
            let mut piece = Batch::new();
            for at in spec.keys.positions(op.args.len() + 1).filter(|_| may_have_changed) {
                let args = op.args.tail(at - 1);
                let key = self.overlay.tables.key(place.table, args.get(0));
                let Some(at) = self.overlay.find(key) else { continue };
                piece.clear();
                piece.push(place.head(&data, key.name), args.iter().take(spec.keys.step as usize));
                self.record_effect(&piece.op(0), self.overlay.timestamp(at))?;
            }
        } else if may_replay && keys.iter().all(is_together) && !Redis::has_dynamic_keys(op) {
            if self.run_across(spec, op, &keys, reply) && !keys.is_empty() {
                self.record_effect(op, latest)?;
            }
        } else if has_invalid_timeout(spec, op)
            || !self.execute_in_steps(&data, op, place, source, reply)?
        {
            self.run_unlogged(spec, op, &keys, reply);
        }
        Ok(())
    }

    fn copy_named(
        &mut self,
        (table, name): (TableIndex, &[u8]),
        access: Access,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
    ) -> Result<usize, AbortReason> {
        let partition = place.slot_map.partition_of_key(table, name);
        self.copy(partition, self.overlay.tables.key(table, name), access, source)
    }

    /// Copies the keys that the patterns of a `SORT` refer to. Repeats a dry run of the command
    /// until it looks up no new keys.
    fn copy_dynamic_keys(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        keys: &mut Copies,
    ) -> Result<(), AbortReason> {
        loop {
            let mut trial = Workspace::new(place.hasher, self.bytes_max);
            trial.overlay.tables.expiry.set_held(self.overlay.tables.expiry.is_held());
            keys.sort_unstable();
            keys.dedup();
            for &at in &*keys {
                let held = self.overlay.state(at, Access::Read).held;
                trial.overlay.insert(self.overlay.key(at), self.overlay.timestamp(at), held);
            }
            trial.overlay.take_missed();
            let all: Copies = trial.overlay.copies().collect();
            trial.run_across(spec, op, &all, &mut Vec::new());
            let missed = trial.overlay.take_missed();
            if missed.is_empty() {
                return Ok(());
            }
            for (table, name) in missed {
                keys.push(self.copy_named((table, &name), Access::Read, place, source)?);
            }
        }
    }

    /// Runs an operation at the latest timestamp among its keys.
    pub(super) fn run_across(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        keys: &[usize],
        reply: &mut Vec<u8>,
    ) -> bool {
        let latest = self.overlay.align(keys).unwrap_or_default();
        let ran = self.run(spec, op, latest, reply);
        self.overlay.unalign(keys, latest);
        ran
    }

    /// Runs the two-step form of a command: the queries, then the follow-up operations. Returns
    /// false if the command has no such form for these arguments.
    fn execute_in_steps(
        &mut self,
        data: &Data,
        op: &Op<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<bool, AbortReason> {
        let Some(steps) = data.steps else { return Ok(false) };
        let (mut queries, mut follows) = (Batch::new(), Batch::new());
        (steps.query)(op.args, &mut |key, code, args| {
            queries.push(OpHead { code, ..place.head(data, key) }, args.iter().copied());
        });
        if queries.is_empty() {
            return Ok(false);
        }
        let results = self.execute_each(&queries, source)?;
        let answer = |at| Answered { op: queries.op(at), reply: results.get(at) };
        let answers: Vec<Answered<'_>> = (0..results.len()).map(answer).collect();
        Redis::conclude(op, &answers, reply, &mut |head, args| {
            follows.push(head, args.iter().copied());
        });
        self.execute_each(&follows, source).map(|_| true)
    }

    fn execute_each(
        &mut self,
        ops: &Batch,
        source: &mut dyn KeySource,
    ) -> Result<Replies, AbortReason> {
        let mut replies = Replies::default();
        for op in ops.iter() {
            if let Some((spec, _)) = spec::by_code(op.head.code) {
                self.execute_one(spec, &op, source, &mut replies.bytes)?;
            }
            replies.end();
        }
        Ok(replies)
    }
}

/// Returns whether only the command's own handler may run, because its steps ignore the timeout.
fn has_invalid_timeout(spec: &Spec, op: &Op<'_>) -> bool {
    spec.has(BLOCKING) && {
        let argv: ArgvBuf = [spec.name.as_bytes()].into_iter().chain(op.args.iter()).collect();
        blocking_plan::check(spec, argv.argv()).is_err()
    }
}
