//! Runs a script's multi-key commands.
//!
//! Each effect must be replayable in one partition at one timestamp, so the recorded effects depend
//! on the command and its keys:
//!
//! | Case | Recorded effects |
//! | --- | --- |
//! | All keys share a partition and a timestamp | The command itself |
//! | The keys are independent (`DEL`, `MSET`) | One command per key |
//! | An element moves (`LMOVE`) | The command's follow-up operations: a pop and a push |
//! | Anything else (`RENAME`, `SUNIONSTORE`) | The new states of the changed keys |

use super::{AbortReason, Workspace};
use crate::codes;
use crate::command::{Data, Spec, Split};
use crate::routing::RoutingContext;
use crate::spec::{self, Redis, effects};
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::machine::{Answered, StateMachine};
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpHead, Replies};
use quorate_store::key_state::KeyState;
use quorate_store::tables::Access;
use std::collections::BTreeMap;

/// The keys of a command, each with its timestamp.
type TimestampsByKey = BTreeMap<(TableIndex, Vec<u8>), Millis>;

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
        let (mut named, mut keys) = (Vec::new(), TimestampsByKey::new());
        Redis::keys(op, &mut |table, key| named.push((table, key.to_vec())));
        self.copy_all(named, spec.access(), place, source, &mut keys)?;
        if Redis::has_dynamic_keys(op) {
            self.copy_dynamic_keys(spec, op, place, source, &mut keys)?;
        }
        let latest = keys.values().copied().max().unwrap_or_default();
        let are_together = keys.iter().all(|((table, key), timestamp)| {
            *timestamp == latest
                && place.slot_map.partition_of_key(*table, key) == op.head.partition
        });
        let budget = source.memory_budget(op.head.table);
        if spec.access() == Access::Read || are_together && !Redis::has_dynamic_keys(op) {
            if self.run_across(spec, op, &keys, budget, reply)? && !keys.is_empty() {
                self.record_effect(op, latest)?;
            }
        } else if let Split::PerKey(_) = data.split {
            self.run_across(spec, op, &keys, budget, reply)?;
            let mut piece = Batch::new();
            for at in spec.keys.positions(op.args.len() + 1) {
                let args = op.args.tail(at - 1);
                piece.clear();
                piece.push(
                    place.head(&data, args.get(0)),
                    args.iter().take(spec.keys.step as usize),
                );
                let timestamp = keys.get(&(place.table, args.get(0).to_vec()));
                self.record_effect(&piece.op(0), timestamp.copied().unwrap_or(latest))?;
            }
        } else if !self.execute_in_steps(&data, op, place, source, reply)? {
            self.scratch.observers.record_events(true);
            let ran = self.run_across(spec, op, &keys, budget, reply);
            let events = self.scratch.observers.take_changed_keys();
            ran?;
            self.record_states(op.head, events, &keys, place)?;
        }
        let made = self.scratch.bytes().saturating_sub(self.copied_bytes);
        if made > self.bytes_max { Err(AbortReason::LimitExceeded) } else { Ok(()) }
    }

    fn copy_all(
        &mut self,
        names: impl IntoIterator<Item = (TableIndex, Vec<u8>)>,
        access: Access,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        keys: &mut TimestampsByKey,
    ) -> Result<(), AbortReason> {
        for (table, name) in names {
            let partition = place.slot_map.partition_of_key(table, &name);
            let timestamp = self.copy(partition, self.scratch.key(table, &name), access, source)?;
            keys.insert((table, name), timestamp);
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
        keys: &mut TimestampsByKey,
    ) -> Result<(), AbortReason> {
        loop {
            let mut trial = Workspace::new(place.hasher, self.bytes_max);
            trial.scratch.expiry.set_held(self.scratch.expiry.is_held());
            for ((table, key), timestamp) in &*keys {
                self.scratch.begin(*timestamp, Access::Read);
                trial.scratch.install(self.scratch.key_state(*table, key));
            }
            trial.scratch.observers.take_missed();
            trial.run_across(spec, op, keys, usize::MAX, &mut Vec::new())?;
            let mut missed = trial.scratch.observers.take_missed();
            missed.retain(|key| !keys.contains_key(key));
            if missed.is_empty() {
                return Ok(());
            }
            self.copy_all(missed, Access::Read, place, source, keys)?;
        }
    }

    /// Runs an operation at the latest timestamp among its keys. Expiries are shifted so that each
    /// key keeps its remaining TTL.
    fn run_across(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        keys: &TimestampsByKey,
        budget: usize,
        reply: &mut Vec<u8>,
    ) -> Result<bool, AbortReason> {
        let latest = keys.values().copied().max().unwrap_or_default();
        let behind = || keys.iter().filter(|(_, timestamp)| **timestamp != latest);
        behind().for_each(|((table, key), own)| self.scratch.rebase(*table, key, *own, latest));
        let ran = self.run(spec, op, latest, budget, reply);
        behind().for_each(|((table, key), own)| self.scratch.rebase(*table, key, latest, *own));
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
        keys: &TimestampsByKey,
        place: &RoutingContext<'_>,
    ) -> Result<(), AbortReason> {
        for (named, events) in changed {
            let (Some(&timestamp), (table, key)) = (keys.get(&named), &named) else { continue };
            let (table, hash) = (*table, place.hasher.hash(key));
            let bytes = self.scratch.keyspace.value_bytes(table, hash, key);
            if self.effects.encoded_len() + bytes > self.bytes_max {
                return Err(AbortReason::LimitExceeded);
            }
            self.scratch.begin(timestamp, Access::Read);
            let state = KeyState { events, ..self.scratch.key_state(table, key) };
            let partition = place.slot_map.partition_of_key(table, key);
            let at = (OpHead { partition, table, hash, ..head }, timestamp);
            effects::push_state(&mut self.effects, self.kind.unwrap_or(codes::EFFECT), at, &state);
        }
        Ok(())
    }
}
