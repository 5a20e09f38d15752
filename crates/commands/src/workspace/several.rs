//! Runs a script's multi-key commands.
//!
//! A script's writes are logged as *effects*. Each must be replayable in one partition at one
//! timestamp, but the script may have read its keys at different timestamps. The first matching row
//! applies, except that `SORT .. STORE` with key patterns always uses the last:
//!
//! | Case | Recorded effects |
//! | --- | --- |
//! | All keys share a partition and a timestamp | The command itself |
//! | The keys are independent (`DEL`, `MSET`) | One command per key |
//! | It splits into single-key reads, then writes (`LMOVE`) | The writes: a pop and a push |
//! | Anything else (`RENAME`, `SUNIONSTORE`) | The new states of the changed keys |

use super::{AbortReason, Workspace};
use crate::argv::ArgvBuf;
use crate::command::{BLOCKING, Data, Spec, Split};
use crate::routing::RoutingContext;
use crate::spec::{self, Redis, effects};
use crate::{blocking_plan, codes};
use quorate_base::ids::TableIndex;
use quorate_batch::machine::{Answered, StateMachine};
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyRef};
use std::collections::{BTreeMap, BTreeSet};

/// The keys of a command, as the numbers of their copies in the overlay.
type Copies = BTreeSet<usize>;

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
        let (mut named, mut keys) = (Vec::new(), Copies::new());
        Redis::keys(op, &mut |table, key| named.push((table, key.to_vec())));
        self.copy_all(named, spec.access(), place, source, &mut keys)?;
        if Redis::has_dynamic_keys(op) {
            self.copy_dynamic_keys(spec, op, place, source, &mut keys)?;
        }
        let latest = keys.iter().map(|at| self.overlay.timestamp(*at)).max().unwrap_or_default();
        let are_together = keys.iter().all(|at| {
            let KeyRef { table, name, .. } = self.overlay.key(*at);
            self.overlay.timestamp(*at) == latest
                && place.slot_map.partition_of_key(table, name) == op.head.partition
        });

        if spec.access() == Access::Read || are_together && !Redis::has_dynamic_keys(op) {
            if self.run_across(spec, op, &keys, reply) && !keys.is_empty() {
                self.record_effect(op, latest)?;
            }
        } else if let Split::PerKey(_) = data.split {
            self.run_across(spec, op, &keys, reply);
            let mut piece = Batch::new();
            for at in spec.keys.positions(op.args.len() + 1) {
                let args = op.args.tail(at - 1);
                piece.clear();
                piece.push(
                    place.head(&data, args.get(0)),
                    args.iter().take(spec.keys.step as usize),
                );
                let at = self.overlay.find(self.overlay.tables.key(place.table, args.get(0)));
                let timestamp = at.map_or(latest, |at| self.overlay.timestamp(at));
                self.record_effect(&piece.op(0), timestamp)?;
            }
        } else if has_invalid_timeout(spec, op)
            || !self.execute_in_steps(&data, op, place, source, reply)?
        {
            self.overlay.tables.observers.record_events(true);
            self.run_across(spec, op, &keys, reply);
            let events = self.overlay.tables.observers.take_changed_keys();

            self.record_states(op.head, events, place)?;
        }
        Ok(())
    }

    fn copy_all(
        &mut self,
        names: impl IntoIterator<Item = (TableIndex, Vec<u8>)>,
        access: Access,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        keys: &mut Copies,
    ) -> Result<(), AbortReason> {
        for (table, name) in names {
            let partition = place.slot_map.partition_of_key(table, &name);
            keys.insert(self.copy(
                partition,
                self.overlay.tables.key(table, &name),
                access,
                source,
            )?);
        }
        Ok(())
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
            for &at in &*keys {
                let held = self.overlay.state(at, Access::Read).held;
                trial.overlay.insert(self.overlay.key(at), self.overlay.timestamp(at), held);
            }
            trial.overlay.take_missed();
            let all = trial.overlay.copies().collect();
            trial.run_across(spec, op, &all, &mut Vec::new());
            let missed = trial.overlay.take_missed();
            if missed.is_empty() {
                return Ok(());
            }
            self.copy_all(missed, Access::Read, place, source, keys)?;
        }
    }

    /// Runs an operation at the latest timestamp among its keys.
    fn run_across(&mut self, spec: &Spec, op: &Op<'_>, keys: &Copies, reply: &mut Vec<u8>) -> bool {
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

    /// Records the states of the keys that a command has changed as effects, with their keyspace
    /// events.
    fn record_states(
        &mut self,
        head: OpHead,
        changed: BTreeMap<(TableIndex, Vec<u8>), Vec<u8>>,
        place: &RoutingContext<'_>,
    ) -> Result<(), AbortReason> {
        for ((table, name), events) in changed {
            let hash = place.hasher.hash(&name);
            let Some(copy) = self.overlay.find(KeyRef { table, hash, name: &name }) else {
                continue;
            };
            let bytes = self.overlay.tables.keyspace.value_bytes(table, hash, &name);
            if self.effects.encoded_len() + bytes > self.bytes_max {
                return Err(AbortReason::LimitExceeded);
            }
            let state = KeyState { events, ..self.overlay.state(copy, Access::Read) };
            let partition = place.slot_map.partition_of_key(table, &name);
            let at = (OpHead { partition, table, hash, ..head }, self.overlay.timestamp(copy));
            effects::push_state(&mut self.effects, self.kind.unwrap_or(codes::EFFECT), at, &state);
        }
        Ok(())
    }
}

/// Returns whether only the command's own handler may run, because its steps ignore the timeout.
fn has_invalid_timeout(spec: &Spec, op: &Op<'_>) -> bool {
    spec.has(BLOCKING) && {
        let argv: ArgvBuf = [spec.name.as_bytes()].into_iter().chain(op.args.iter()).collect();
        blocking_plan::check(spec, argv.argv()).is_err()
    }
}
