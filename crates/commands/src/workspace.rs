//! The workspace in which a program's commands run, on private copies of keys from any partition.
//! Scripts use it, and so do the commands that [gather](crate::gather) their keys.
//!
//! A key is copied into a private store ([`Overlay`]) no later than its first write. Writes are
//! recorded as [`effects`], operations that their partitions apply at commit. Nothing outside the
//! workspace changes, so an aborted run has no side effects.
//!
//! An effect is usually the command itself. If one partition cannot replay the command, the final
//! states of the changed keys are logged instead: see `states`.
//!
//! The leader of a replicated partition can undo writes, so a script that uses only that partition
//! can run there without copies: see `direct`.

mod direct;
mod replay;
mod search;
mod several;
mod states;
mod whole;

pub use self::replay::{REPLAY_MAX, REPLAY_SHORT, ReplayTime};
use super::argv::Argv;
use super::command::{STREAM_BLOCKS, Spec};
use super::error::{CommandError, refusal_text};
use super::plan::{self, Plan};
use super::reply::Reply;
use super::routing::RoutingContext;
use super::spec::{Redis, effects};
use super::ttl::ScriptTtls;
use super::{codes, with_block_size};
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex};
use quorate_base::meter;
use quorate_batch::machine::{Costs, Scope, StateMachine, Transactional, value_bytes};
use quorate_batch::source::{KeySource, SwappedSource, Swaps};
use quorate_batch::{Batch, Op, OpCode};
use quorate_store::collection::Thresholds;
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyHasher, KeyRef, Overlay, TableSizes};
use std::collections::BTreeMap;

/// The capacity of the buffers, in bytes, above which a workspace is reallocated when it is
/// cleared.
const RETAINED_BYTES_MAX: usize = 1 << 20;

const EVENTUAL: CommandError = CommandError::new(
    &"ERR scripts are not supported on eventual tables: replicas share no common point in time",
);

/// Returns whether a workspace can run this command on a whole table.
pub(crate) fn supports_whole(code: OpCode) -> bool {
    use codes::{DBSIZE, FLUSHALL, FLUSHDB, KEYS, RANDOMKEY, SCAN, SWAPDB};
    matches!(code, DBSIZE | FLUSHALL | FLUSHDB | KEYS | RANDOMKEY | SCAN | SWAPDB)
        || crate::search::runs_in_programs(code)
}

/// The reason why a script run must abort.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AbortReason {
    /// The key source lacks a required key or whole partition. The script can run again once that
    /// has been locked and fetched.
    MissingKey,
    /// The run exceeds a limit on its memory, or on the bytes that it writes.
    LimitExceeded,
}

/// A script's key copies and recorded effects. A workspace is reused across runs and keeps its
/// buffers.
#[derive(Debug)]
pub struct Workspace {
    overlay: Overlay,
    /// A buffer for the current command.
    command: Batch,
    effects: Batch,
    /// The copies whose final states will be logged, each with its keyspace events so far.
    unlogged: BTreeMap<usize, Vec<u8>>,
    /// The effects that final states have replaced. They are kept so that `record_ttls` can still
    /// read their TTLs.
    replaced: Batch,
    /// The changed keys, if recording is enabled. A key appears once for every command that changed
    /// it.
    changed: Option<Vec<Vec<u8>>>,
    /// The opcode of the effects. As in Redis, the first write decides whether the memory limit
    /// applies to the script.
    kind: Option<OpCode>,
    /// Whether the memory limit applies to any of the runs since [`Workspace::clear`]. The calls of
    /// a `MULTI` share a workspace.
    adds_data: bool,
    emptied: [bool; TABLES],
    swaps: Option<Swaps>,
    /// The definitions of search indexes that the run has changed, by table.
    definitions: BTreeMap<TableIndex, Vec<u8>>,
    replay: ReplayTime,
    /// Set if replicas will apply the effects in steps.
    steps: Option<Box<replay::EffectSteps>>,
    /// The limit on the size of the effects, in bytes.
    bytes_max: usize,
    rng_state: u64,
    /// Whether the commands have run on the source's own tables.
    is_direct: bool,
    /// Whether any write of the run may have added much data.
    is_heavy: bool,
}

impl Workspace {
    /// Creates an empty workspace in which a script may write up to `bytes_max` bytes.
    pub fn new(hasher: KeyHasher, bytes_max: usize) -> Workspace {
        Workspace {
            overlay: Overlay::new(hasher),
            command: Batch::new(),
            effects: Batch::new(),
            unlogged: BTreeMap::new(),
            replaced: Batch::new(),
            changed: None,
            kind: None,
            adds_data: false,
            emptied: [false; TABLES],
            swaps: None,
            definitions: BTreeMap::new(),
            replay: ReplayTime::default(),
            steps: None,
            bytes_max,
            rng_state: 0,
            is_direct: false,
            is_heavy: false,
        }
    }

    /// Sets the size limits for the compact encodings of collections.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.overlay.tables.thresholds = thresholds;
    }

    /// Returns an empty workspace with the same limits.
    pub fn fork(&self) -> Workspace {
        let mut other = Workspace::new(self.overlay.tables.hasher(), self.bytes_max);
        other.set_thresholds(self.overlay.tables.thresholds);
        other
    }

    /// Starts a run in an empty workspace. `seed` determines the run's random choices, and
    /// `ignores_memory` exempts it from the memory limit.
    pub fn begin(&mut self, seed: u64, ignores_memory: bool) {
        self.overlay.tables.seed(seed);
        self.rng_state = seed;
        self.kind = ignores_memory.then_some(codes::EFFECT);
    }

    /// Makes the memory limit apply to the whole run, even if its first write adds no data.
    pub(crate) fn expect_growth(&mut self) {
        self.kind = Some(codes::GROWING_EFFECT);
    }

    /// Starts recording the keys that this run changes, for `changes_made`.
    pub fn record_changes(&mut self) {
        self.changed = Some(Vec::new());
    }

    /// Returns the keys that the run has changed since `record_changes`, once per changing command,
    /// so that they can be reported with the script's reply. The effects cause at least one change
    /// event for each entry.
    #[inline]
    pub fn changes_made(&self) -> &[Vec<u8>] {
        self.changed.as_deref().unwrap_or_default()
    }

    /// Runs a data command, appends its reply, and records any write as an effect. The caller must
    /// have checked the arity, and must call [`Workspace::finish`] after the run's last command.
    ///
    /// # Errors
    /// Returns the reason if the run must abort. A command that merely fails returns `Ok` with an
    /// error reply.
    pub fn execute(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let mut swapped;
        let source = match self.swaps {
            None => source,
            Some(swaps) => {
                swapped = SwappedSource(source, swaps);
                &mut swapped
            }
        };
        let mut refuse = |error: CommandError| {
            Reply::new(reply, false).error(&error);
            Ok(())
        };
        let Some(data) = spec.data().filter(|_| !place.slot_map.is_eventual(place.table)) else {
            return refuse(EVENTUAL);
        };
        if spec.access() == Access::Write && self.kind.is_none() {
            let grows = spec.adds_data();
            if grows && let Some(refusal) = source.memory_refusal(place.table) {
                return refuse(refusal_text(&refusal).into());
            }
            self.kind = Some(if grows { codes::GROWING_EFFECT } else { codes::EFFECT });
            self.adds_data |= grows;
        }
        let one = plan::route_one(spec, argv, place).filter(|_| data.visit_keys.is_none());
        if one.is_none() {
            if let Plan::Rejected(error) = plan::plan(spec, argv, place) {
                return refuse(error);
            }
            if spec.scope() != Scope::Keys {
                return self.execute_whole(spec, argv, place, source, reply);
            }
        }
        let mut command = std::mem::take(&mut self.command);
        let head = one.unwrap_or_else(|| place.head_of(spec, &data, argv));
        if spec.flags & STREAM_BLOCKS != 0
            && let Some(sized) =
                with_block_size(argv, self.overlay.tables.thresholds.stream_block())
        {
            command.push(head, sized.argv().from(1));
        } else {
            command.push(head, argv.from(1));
        }
        let op = command.op(0);
        self.is_heavy = self.is_heavy || spec.access() == Access::Write && Redis::is_heavy(&op);
        let name = || op.args.get((spec.keys.first as usize).saturating_sub(1));
        let key = one.map(|head| KeyRef { table: head.table, hash: head.hash, name: name() });
        // Only copies can tell which keys each command has changed.
        let executed = if self.changed.is_none() && source.tables(head.partition).is_some() {
            self.execute_directly((spec, &op, key), place, source, reply)
        } else if one.is_some() {
            self.execute_one(spec, &op, source, reply)
        } else {
            self.execute_several(spec, &op, place, source, reply)
        };
        command.clear();
        self.command = command;
        if meter::has_room() { executed } else { Err(AbortReason::LimitExceeded) }
    }

    /// Runs an operation on one key.
    fn execute_one(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), AbortReason> {
        let name = op.args.get((spec.keys.first as usize).saturating_sub(1));
        let key = KeyRef { table: op.head.table, hash: op.head.hash, name };
        let access = spec.access();
        if access == Access::Read && self.overlay.find(key).is_none() {
            source.open(op.head.partition, key).ok_or(AbortReason::MissingKey)?;
            if source.read(op, key, reply) {
                return Ok(());
            }
        }
        let first_new = self.overlay.copies().end;
        let at = self.copy(op.head.partition, key, access, source)?;
        if access == Access::Write && self.unlogged.contains_key(&at) {
            self.run_unlogged(spec, op, &[at], reply);
            return Ok(());
        }
        let timestamp = self.overlay.timestamp(at);
        let may_have_changed = self.run(spec, op, timestamp, reply);
        self.overlay.forget_absent(first_new);
        if may_have_changed && self.overlay.copies().contains(&at) {
            self.record_effect(op, timestamp)?;
        }
        Ok(())
    }

    /// Runs an operation on the copies. Returns whether it may have changed them.
    fn run(&mut self, spec: &Spec, op: &Op<'_>, timestamp: Millis, reply: &mut Vec<u8>) -> bool {
        let (access, begun) = (spec.access(), reply.len());
        self.overlay.tables.begin(timestamp, access);
        match &mut self.changed {
            Some(changed)
                if access == Access::Write
                    && !self.overlay.tables.observers.is_recording_events() =>
            {
                self.overlay.tables.observers.record_events(true);
                Redis::run(op, &mut self.overlay.tables, timestamp, reply);
                changed.extend(
                    self.overlay
                        .tables
                        .observers
                        .take_changed_keys()
                        .into_keys()
                        .map(|(_, key)| key),
                );
            }
            _ => Redis::run(op, &mut self.overlay.tables, timestamp, reply),
        }
        // An `UNKNOWN` error means that the write was applied but its reply was too long.
        let written = &reply[begun..];
        access == Access::Write && (!Redis::has_failed(written) || written.starts_with(b"-UNKNOWN"))
    }

    /// Records an operation as an effect, to be logged and replayed at `timestamp`. Fails if the
    /// effects then exceed `bytes_max`.
    fn record_effect(&mut self, op: &Op<'_>, timestamp: Millis) -> Result<(), AbortReason> {
        let kind = self.kind.unwrap_or(codes::EFFECT);
        effects::push(&mut self.effects, kind, (op.head, timestamp), op.args.iter());
        if self.effects.encoded_len() > self.bytes_max {
            Err(AbortReason::LimitExceeded)
        } else {
            Ok(())
        }
    }

    /// Copies the key into the overlay unless it is already there, and returns the number of its
    /// copy. Fails if the source lacks the key, or the run has used up its memory.
    fn copy(
        &mut self,
        partition: PartitionId,
        key: KeyRef<'_>,
        access: Access,
        source: &mut dyn KeySource,
    ) -> Result<usize, AbortReason> {
        let count = self.overlay.copies().len();
        let at = match self.overlay.find(key) {
            Some(at) => at,
            None if !meter::has_room() => return Err(AbortReason::LimitExceeded),
            None => {
                let timestamp = source.open(partition, key).ok_or(AbortReason::MissingKey)?;
                if count == 0 {
                    self.overlay.tables.expiry.set_held(source.is_held(partition));
                }
                let is_emptied = self.emptied.get(key.table.index()) == Some(&true);
                let held = if is_emptied { None } else { source.snapshot(partition, key) };
                self.overlay.insert(key, timestamp, held)
            }
        };
        if access == Access::Write {
            self.overlay.mark_written(at);
        }
        Ok(at)
    }

    /// Returns the run's effects, in order.
    pub fn effects(&self) -> &Batch {
        &self.effects
    }

    /// Returns whether the effects have already run on the source's tables.
    pub fn is_direct(&self) -> bool {
        self.is_direct
    }

    /// Adds the relative TTLs that the run has set to `ttls`, so that they can be postponed by the
    /// script's running time.
    pub fn record_ttls(&self, ttls: &mut ScriptTtls) {
        self.replaced.iter().chain(self.effects.iter()).for_each(|effect| ttls.record(&effect));
    }

    /// Appends effects that postpone the relative TTLs of the run by `ms`, its running time. All of
    /// its keys must be in `partition`. The copies are unusable afterwards.
    ///
    /// There may be millions of effects, so `pace` is called for each.
    pub fn postpone_ttls(
        &mut self,
        ms: u64,
        partition: PartitionId,
        source: &mut dyn KeySource,
        pace: &dyn Fn(),
    ) {
        let mut ttls = ScriptTtls::default();
        for effect in self.replaced.iter().chain(self.effects.iter()) {
            pace();
            ttls.record(&effect);
        }
        if !ttls.are_shortened_by(ms) || self.swaps.is_some() {
            return;
        }
        self.overlay.take_written(|key, held| {
            let Some((held, timestamp)) = held.zip(source.open(partition, key)) else { return };
            let old_expiry = held.expires.and_then(|_| source.snapshot(partition, key)?.expires);
            ttls.postpone((partition, key, timestamp), (&held, old_expiry), ms, &mut self.effects);
        });
    }

    /// Returns the bytes that the run has added to its copies of keys.
    pub fn growth(&self) -> TableSizes {
        self.overlay.growth()
    }

    /// Estimates the bytes that an operation has processed besides its arguments and its reply.
    pub(crate) fn cost(&self, op: &Op<'_>) -> usize {
        Redis::cost(op, &mut || value_bytes::<Redis>(&self.overlay.tables, op))
    }

    /// Returns whether the run may have added much more data than it has allocated, as `COPY` does.
    pub fn is_heavy(&self) -> bool {
        self.is_heavy
    }

    /// Returns whether the memory limit applies to the effects.
    pub fn adds_data(&self) -> bool {
        self.adds_data
    }

    /// Returns the run's swaps of tables.
    pub fn swaps(&self) -> Swaps {
        self.swaps.unwrap_or_default()
    }

    /// Returns the tables that the run has flushed, by their numbers in the key source.
    pub fn emptied(&self) -> impl Iterator<Item = TableIndex> {
        let emptied = TableIndex::all().filter(|table| self.emptied[table.index()]);
        emptied.map(|table| self.swaps().table(table))
    }

    /// Returns the definitions of search indexes that the run has changed, with their tables in the key source.
    pub fn definitions(&self) -> impl Iterator<Item = (TableIndex, &[u8])> {
        self.definitions
            .iter()
            .map(|(table, definitions)| (self.swaps().table(*table), &definitions[..]))
    }

    /// Moves the value of each key that the run may have written out of the workspace and passes it
    /// to `take`, under its name in the key source. The caller keeps the values so that later
    /// scripts see these uncommitted writes.
    pub fn take_written(&mut self, mut take: impl FnMut(KeyRef<'_>, Option<HeldValue>)) {
        let swaps = self.swaps();
        self.overlay.take_written(|key, held| take(swaps.key(key), held));
    }

    /// Drops the key copies, but keeps the effects. The copies share blocks with the stored values,
    /// so applying the effects first would have to duplicate each block that they touch.
    pub fn drop_copies(&mut self) {
        self.overlay.clear();
    }

    /// Drops one copy, or a part of a large one. Returns false if none is left. The other copies are
    /// unusable afterwards.
    pub fn drop_next_copy(&mut self) -> bool {
        self.overlay.free_some()
    }

    /// Resets the workspace for the next run.
    pub fn clear(&mut self) {
        let buffers = self.effects.capacity() + self.command.capacity();
        let is_unusual = !self.replaced.is_empty()
            || !self.unlogged.is_empty()
            || self.swaps.is_some()
            || !self.definitions.is_empty()
            || self.steps.is_some();
        if buffers > RETAINED_BYTES_MAX || is_unusual {
            return *self = self.fork();
        }
        self.drop_copies();
        self.effects.clear();
        (self.changed, self.is_direct, self.is_heavy, self.adds_data) = (None, false, false, false);
        (self.emptied, self.replay) = ([false; TABLES], ReplayTime::default());
    }
}
