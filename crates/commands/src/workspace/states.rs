//! Logs the final states of keys, where no partition can replay the commands that changed them.
//!
//! A partition cannot replay `SUNIONSTORE tmp a b` if `a` is in another partition. The key `tmp`
//! then becomes *unlogged*: neither this command nor any later one on `tmp` is recorded, and the
//! end of the run logs its state once. A common idiom therefore logs only a deletion, however large
//! the union is:
//!
//! ```text
//! SUNIONSTORE tmp a b     tmp becomes unlogged
//! SCARD tmp
//! INCR n                  effect: INCR n
//! DEL tmp
//!                         effect: the state of tmp, which is absent
//! ```

use super::Workspace;
use crate::codes;
use crate::command::Spec;
use crate::routing::RoutingContext;
use crate::spec::effects;
use quorate_base::meter;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Op, OpHead};
use quorate_store::key_state::KeyState;
use quorate_store::tables::{Access, KeyRef};

impl Workspace {
    /// Runs a write on the copies with these numbers, and marks the changed ones as unlogged.
    pub(super) fn run_unlogged(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        keys: &[usize],
        reply: &mut Vec<u8>,
    ) {
        self.overlay.tables.observers.record_events(true);
        self.run_across(spec, op, keys, reply);
        // Some changes cause no keyspace event, such as a delivery by `XREADGROUP`.
        for at in keys {
            let KeyRef { table, hash, .. } = self.overlay.key(*at);
            if self.overlay.tables.observers.has_touched(table, hash) {
                self.unlogged.entry(*at).or_default();
            }
        }
        for ((table, name), events) in self.overlay.tables.observers.take_changed_keys() {
            if let Some(at) = self.overlay.find(self.overlay.tables.key(table, &name)) {
                self.unlogged.entry(at).or_default().extend(events);
            }
        }
        if let Some(first) = keys.first().filter(|_| (spec.expiry)(op.args).is_some()) {
            let at = (op.head, self.overlay.timestamp(*first));
            effects::push(&mut self.replaced, codes::EFFECT, at, op.args.iter());
        }
    }

    /// Completes the effects, by adding the states of the unlogged keys.
    ///
    /// # Errors
    /// [`Refusal::CostLimit`] if the effects would exceed their limit, and [`Refusal::Exhausted`] if
    /// the node has no room for them.
    #[inline]
    pub fn finish(&mut self, place: &RoutingContext<'_>) -> Result<(), Refusal> {
        if self.unlogged.is_empty() { Ok(()) } else { self.log_states(place) }
    }

    fn log_states(&mut self, place: &RoutingContext<'_>) -> Result<(), Refusal> {
        let bytes = self.state_bytes(self.unlogged.keys().copied());
        if self.effects.encoded_len() + bytes > self.bytes_max {
            return Err(Refusal::CostLimit);
        }
        if !meter::can_keep(bytes) {
            return Err(Refusal::Exhausted);
        }
        for (at, events) in std::mem::take(&mut self.unlogged) {
            self.log_state(at, events, place);
        }
        Ok(())
    }

    /// Returns the size of the names and values of these copies.
    pub(super) fn state_bytes(&self, copies: impl Iterator<Item = usize>) -> usize {
        let keyspace = &self.overlay.tables.keyspace;
        let keys = copies.map(|at| self.overlay.key(at));
        keys.map(|key| key.name.len() + keyspace.value_bytes(key.table, key.hash, key.name)).sum()
    }

    /// Appends an effect that installs the state of a copy, and emits these keyspace events.
    pub(super) fn log_state(&mut self, at: usize, events: Vec<u8>, place: &RoutingContext<'_>) {
        let (KeyRef { table, hash, name }, kind) =
            (self.overlay.key(at), self.kind.unwrap_or(codes::EFFECT));
        let partition = place.slot_map.partition_of_key(table, name);
        let head = OpHead { table, hash, ..OpHead::without_keys(kind, partition) };
        let state = KeyState { events, ..self.overlay.state(at, Access::Read) };
        effects::push_state(&mut self.effects, kind, (head, self.overlay.timestamp(at)), &state);
    }
}
