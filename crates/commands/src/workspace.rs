//! Where the commands of a script run: on copies of their keys, whichever partitions those are of.
//!
//! A key is copied when it is first changed. The copy of a large collection shares its blocks with the
//! original. What is written is noted as [`effects`], each for one partition. Nothing outside the workspace
//! changes, so a run that is given up leaves no trace.

mod replay;
mod several;
mod whole;

pub use self::replay::{REPLAY_MAX, REPLAY_SHORT, ReplayTime};
use super::argv::Argv;
use super::effects::{self, EFFECT, GROWING_EFFECT};
use super::plan::{self, Placing, Plan};
use super::reply::Reply;
use super::spec::{DENYOOM, STREAM_BLOCKS, STRETCHES, Spec};
use super::ttl::ScriptTtls;
use super::{Redis, refusal_text, with_block_size};
use hashbrown::HashTable;
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex};
use quorate_batch::machine::{Effort, Machine, Scope};
use quorate_batch::refusal::Refusal;
use quorate_batch::source::KeySource;
use quorate_batch::{Batch, Op, OpCode};
use quorate_store::collection::Thresholds;
use quorate_store::key_state::HeldValue;
use quorate_store::tables::{Access, KeyHasher, KeyRef, Tables};
use std::ops::Range;

/// Keys that a script, or those that commit together, may touch.
pub const SCRIPT_KEYS_MAX: usize = 1 << 18;

/// A workspace that has taken more is made anew.
const KEPT_KEYS_MAX: usize = 256;
const KEPT_BYTES_MAX: usize = 1 << 20;

const EVENTUAL: &str =
    "ERR scripts cannot be had of tables of mode eventual: no moment is the same for all copies";

/// Why a run cannot go on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// Its source lacks a key, or a whole partition.
    Lacks,
    /// It changes more than one step may.
    TooMuch,
}

/// Copies of keys, and what was done to them. It is used again and keeps its buffers.
#[derive(Debug)]
pub struct Workspace {
    scratch: Tables,
    copies: Vec<KeyCopy>,
    /// Places in `copies`, by hash.
    index: HashTable<usize>,
    names: Vec<u8>,
    /// The command under way.
    command: Batch,
    effects: Batch,
    /// Effects that were replaced by the final states of their keys.
    replaced: Batch,
    /// If recorded: each key once for every command that changed it.
    changed: Option<Vec<Vec<u8>>>,
    /// The code of the effects. As in Redis, the first write decides whether the script needs memory.
    kind: Option<OpCode>,
    emptied: [bool; TABLES],
    /// What commands have stretched values by, and the sum of that in bytes.
    effort: Effort,
    grown: usize,
    replay: ReplayTime,
    /// Bytes of the copies when they were made, and how many the script may add, or note as effects.
    copied_bytes: usize,
    bytes_max: usize,
    dice: u64,
}

#[derive(Debug)]
struct KeyCopy {
    table: TableIndex,
    hash: u64,
    name: Range<usize>,
    /// What time it is for the key.
    stamp: Millis,
    is_written: bool,
}

impl KeyCopy {
    fn key<'n>(&self, names: &'n [u8]) -> KeyRef<'n> {
        KeyRef { table: self.table, hash: self.hash, name: &names[self.name.clone()] }
    }
}

impl Workspace {
    /// An empty one, in which a script may write `bytes_max` bytes.
    pub fn new(hasher: KeyHasher, bytes_max: usize) -> Workspace {
        Workspace {
            scratch: Tables::new(hasher),
            copies: Vec::new(),
            index: HashTable::new(),
            names: Vec::new(),
            command: Batch::new(),
            effects: Batch::new(),
            replaced: Batch::new(),
            changed: None,
            kind: None,
            emptied: [false; TABLES],
            effort: Effort::default(),
            grown: 0,
            replay: ReplayTime::default(),
            copied_bytes: 0,
            bytes_max,
            dice: 0,
        }
    }

    /// Says up to where collections are small.
    pub fn set_thresholds(&mut self, thresholds: Thresholds) {
        self.scratch.set_thresholds(thresholds);
    }

    /// A run begins in an empty workspace. What it draws by chance follows from `seed`.
    pub fn begin(&mut self, seed: u64, ignores_memory: bool) {
        self.scratch.seed(seed);
        self.dice = seed;
        self.kind = ignores_memory.then_some(EFFECT);
    }

    /// Starts recording the keys that this run changes.
    pub fn record_changes(&mut self) {
        self.changed = Some(Vec::new());
    }

    /// Returns the recorded keys. The effects cause at least one change event for each entry.
    #[inline]
    pub fn changes_made(&self) -> &[Vec<u8>] {
        self.changed.as_deref().unwrap_or_default()
    }

    /// Runs a command on data whose number of words is right, and appends its reply.
    ///
    /// # Errors
    /// When the run has to be given up.
    pub fn execute(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        place: &Placing<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), Obstacle> {
        let mut refuse = |error: &str| {
            Reply::new(reply, false).error(error);
            Ok(())
        };
        let Some(data) = spec.data().filter(|_| !place.atlas.is_eventual(place.table)) else {
            return refuse(EVENTUAL);
        };
        if spec.access() == Access::Write && self.kind.is_none() {
            let grows = spec.flags & DENYOOM != 0;
            if grows && source.room() == 0 {
                return refuse(&refusal_text(&Refusal::Full));
            }
            self.kind = Some(if grows { GROWING_EFFECT } else { EFFECT });
        }
        let one = plan::route_one(spec, argv, place).filter(|_| data.reach.is_none());
        if one.is_none() {
            if let Plan::Refused(error) = plan::plan(spec, argv, place) {
                return refuse(&error);
            }
            if spec.scope() != Scope::Keys {
                return self.execute_whole(spec, argv, place, source, reply);
            }
        }
        let mut command = std::mem::take(&mut self.command);
        let head = one.unwrap_or_else(|| place.head_of(spec, &data, argv));
        if spec.flags & STREAM_BLOCKS != 0
            && let Some(sized) = with_block_size(argv, self.scratch.thresholds().stream_block())
        {
            command.push(head, sized.argv().from(1));
        } else {
            command.push(head, argv.from(1));
        }
        let op = command.op(0);
        let executed = match one {
            Some(_) => self.execute_one(spec, &op, source, reply),
            None => self.execute_several(spec, &op, place, source, reply),
        };
        command.clear();
        self.command = command;
        executed
    }

    /// Runs an operation on one key.
    fn execute_one(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        source: &mut dyn KeySource,
        reply: &mut Vec<u8>,
    ) -> Result<(), Obstacle> {
        let name = op.args.get((spec.keys.first as usize).saturating_sub(1));
        let key = KeyRef { table: op.head.table, hash: op.head.hash, name };
        let access = spec.access();
        if access == Access::Read && self.find(key).is_none() {
            source.open(op.head.partition, key).ok_or(Obstacle::Lacks)?;
            if source.read(op, key, reply) {
                return Ok(());
            }
        }
        let stamp = self.copy(op.head.partition, key, access, source)?;
        if self.run(spec, op, stamp, source.room(), reply)? {
            self.note(op, stamp)?;
        }
        Ok(())
    }

    /// Runs an operation on the copies. Tells whether it may have changed them.
    fn run(
        &mut self,
        spec: &Spec,
        op: &Op<'_>,
        stamp: Millis,
        room: usize,
        reply: &mut Vec<u8>,
    ) -> Result<bool, Obstacle> {
        let (access, begun) = (spec.access(), reply.len());
        if access == Access::Write && spec.flags & STRETCHES != 0 {
            let held = self.scratch.value_bytes(op.head.table, op.head.hash, op.args.get(0));
            let growth = Redis::growth(op, &mut || held);
            if growth > room.saturating_sub(self.grown) && self.kind == Some(GROWING_EFFECT) {
                Redis::refuse(&Refusal::Full, reply);
                return Ok(false);
            }
            self.effort.add(growth).map_err(|_| Obstacle::TooMuch)?;
            self.grown = self.grown.saturating_add(growth);
        }
        self.scratch.begin(stamp, access);
        match &mut self.changed {
            Some(changed) if access == Access::Write && !self.scratch.is_heard() => {
                self.scratch.hear(true);
                Redis::run(op, &mut self.scratch, stamp, reply);
                changed.extend(self.scratch.take_told().into_keys().map(|(_, key)| key));
            }
            _ => Redis::run(op, &mut self.scratch, stamp, reply),
        }
        // A write whose reply is too long was carried out all the same.
        let told = &reply[begun..];
        Ok(access == Access::Write && (!Redis::has_failed(told) || told.starts_with(b"-UNKNOWN")))
    }

    /// Notes an operation as an effect.
    fn note(&mut self, op: &Op<'_>, stamp: Millis) -> Result<(), Obstacle> {
        let kind = self.kind.unwrap_or(EFFECT);
        effects::push(&mut self.effects, kind, (op.head, stamp), op.args.iter());
        if self.effects.written_bytes() > self.bytes_max { Err(Obstacle::TooMuch) } else { Ok(()) }
    }

    fn find(&self, key: KeyRef<'_>) -> Option<usize> {
        let is_it = |at: &usize| {
            let other = self.copies[*at].key(&self.names);
            other.table == key.table && other.name == key.name
        };
        self.index.find(key.hash, is_it).copied()
    }

    /// Sees to it that there is a copy of the key. Tells its stamp.
    fn copy(
        &mut self,
        partition: PartitionId,
        key: KeyRef<'_>,
        access: Access,
        source: &mut dyn KeySource,
    ) -> Result<Millis, Obstacle> {
        let is_written = access == Access::Write;
        if let Some(at) = self.find(key) {
            self.copies[at].is_written |= is_written;
            return Ok(self.copies[at].stamp);
        }
        if self.copies.len() >= SCRIPT_KEYS_MAX || self.names.len() > self.bytes_max {
            return Err(Obstacle::TooMuch);
        }
        let stamp = source.open(partition, key).ok_or(Obstacle::Lacks)?;
        let KeyRef { table, hash, name } = key;
        if !self.emptied[table.index()]
            && let Some(held) = source.image(partition, key)
        {
            self.copied_bytes += held.value.bytes();
            self.scratch.begin(stamp, Access::Write);
            self.scratch.adopt(key, held);
        }
        let start = self.names.len();
        self.names.extend_from_slice(name);
        self.index.insert_unique(hash, self.copies.len(), |at| self.copies[*at].hash);
        self.copies.push(KeyCopy { table, hash, name: start..self.names.len(), stamp, is_written });
        Ok(stamp)
    }

    /// What the run has done, in order.
    pub fn effects(&self) -> &Batch {
        &self.effects
    }

    /// Records the TTLs that the run has set.
    pub fn record_ttls(&self, ttls: &mut ScriptTtls) {
        ttls.record(&self.replaced);
        ttls.record(&self.effects);
    }

    /// Bytes by which it has stretched values, beyond those of its effects.
    pub fn grown(&self) -> usize {
        self.grown
    }

    /// The tables that it has emptied.
    pub fn emptied(&self) -> impl Iterator<Item = TableIndex> {
        TableIndex::all().filter(|table| self.emptied[table.index()])
    }

    /// Gives away what the keys hold that it may have written.
    pub fn take_written(&mut self, mut take: impl FnMut(KeyRef<'_>, Option<HeldValue>)) {
        for copy in self.copies.iter().filter(|copy| copy.is_written) {
            let key = copy.key(&self.names);
            take(key, self.scratch.take(key));
        }
    }

    /// Drops the copies. Effects that are applied after this need not copy the blocks that they touch.
    pub fn drop_copies(&mut self) {
        self.scratch.drop_copies(self.copies.iter().map(|copy| copy.key(&self.names)));
        self.copies.clear();
        self.index.clear();
        self.names.clear();
    }

    /// Forgets the run.
    pub fn clear(&mut self) {
        let buffers = self.names.capacity() + self.effects.capacity() + self.command.capacity();
        let is_large = self.copies.capacity() > KEPT_KEYS_MAX || buffers > KEPT_BYTES_MAX;
        if is_large || !self.replaced.is_empty() {
            let thresholds = self.scratch.thresholds();
            *self = Workspace::new(self.scratch.hasher(), self.bytes_max);
            return self.set_thresholds(thresholds);
        }
        self.drop_copies();
        self.effects.clear();
        self.changed = None;
        (self.grown, self.replay) = (0, ReplayTime::default());
        (self.emptied, self.effort, self.copied_bytes) = ([false; TABLES], Effort::default(), 0);
    }
}
