//! From a command to the partitions that serve it, and from their replies back to one.
//!
//! Most commands have one key and go to its partition as they are ([`route_one`]). Those whose
//! keys happen to lie in one partition do too. The others are cut up as their row's
//! [`Split`] says: an operation a key, so that each partition runs its own in the command's order
//! (`MSET a 1 a 2` leaves 2, `DEL a a` counts 1), and a [`PieceLayout`] that remembers where each reply
//! belongs.

use super::Redis;
use super::acl::AclCommand;
use super::argv::Argv;
use super::blocking;
use super::cluster;
use super::eventual;
use super::pubsub::PubSubCall;
use super::rename;
use super::reply::Reply;
use super::scan::Walk;
use super::scripts::ScriptCommand;
use super::sort;
use super::spec::{BLOCKING, Data, Merge, NodeFn, Over, Run, SessionFn, Spec, Split};
use super::streams::read::StreamsAsked;
use quorate_base::ids::{PartitionId, Slot, TableIndex};
use quorate_batch::machine::Machine;
use quorate_batch::{Batch, OpHead, Replies};
use quorate_cluster::slots::{Atlas, Partitions};
use quorate_store::number::parse_int;
use quorate_store::tables::Access;
use quorate_store::tables::KeyHasher;
use quorate_txn::protocol::{Claim, Granule, Mode, Share, Work};
use smallvec::SmallVec;
use std::collections::BTreeMap;

/// Where a command is asked: what turns its keys into places.
#[derive(Clone, Copy)]
pub struct Placing<'a> {
    /// Which partition holds a table's key.
    pub atlas: &'a Atlas,
    /// The placing hash inside it.
    pub hasher: KeyHasher,
    /// The table the connection works on.
    pub table: TableIndex,
    /// Whether the connection speaks RESP3.
    pub resp3: bool,
    /// The longest key.
    pub key_bytes_max: usize,
}

/// How a command is served.
#[derive(Debug)]
pub enum Plan {
    /// By the session itself.
    Session(SessionFn),
    /// By the session, which asks the other arbiters of its node.
    Node(NodeFn),
    /// By the session, with the exchange of its arbiter.
    PubSub(PubSubCall),
    /// By the session, which finds scripts and has them run.
    Script(ScriptCommand),
    /// By the session, with the users of the cluster.
    Acl(AclCommand),
    /// By one partition: the command as it is, its arguments as the operation's.
    One(OpHead),
    /// By several partitions at one moment: a transaction.
    Spread {
        /// What the Coordinator is asked.
        work: Work,
        /// How its replies become one.
        layout: PieceLayout,
    },
    /// By several partitions, each at its own moment.
    Each {
        /// A batch a partition, in the order of partitions.
        batches: Vec<(PartitionId, Batch)>,
        /// How their replies become one.
        layout: PieceLayout,
    },
    /// By one partition after the other, in steps of bounded work.
    Walk(Walk),
    /// Not at all.
    Refused(String),
}

/// The operation of a command with one key; nothing if it has none, several, or one that is too
/// long: then [`plan`] knows. The usual case, so it costs two hashes and no allocation.
#[inline(always)]
pub fn route_one(spec: &Spec, argv: Argv<'_>, place: &Placing<'_>) -> Option<OpHead> {
    let Run::Data(data) = &spec.run else { return None };
    if data.split != Split::Single {
        return None;
    }
    let key = argv.get(spec.keys.first as usize);
    (key.len() <= place.key_bytes_max).then(|| place.head(data, key))
}

impl Placing<'_> {
    #[inline(always)]
    pub(super) fn head(&self, data: &Data, key: &[u8]) -> OpHead {
        OpHead {
            code: data.code,
            partition: self.partition_of(key),
            table: self.table,
            resp3: self.resp3,
            hash: self.hasher.hash(key),
        }
    }

    /// The head of a command's operation, which goes where its first key lies.
    pub(super) fn head_of(&self, spec: &Spec, data: &Data, argv: Argv<'_>) -> OpHead {
        if spec.keys.first > 0 {
            return self.head(data, argv.get(spec.keys.first as usize));
        }
        // Which words are keys depends on others. Where none is, any partition says what is wrong.
        let mut probe = Batch::new();
        probe.push(self.head(data, b""), argv.from(1));
        let mut first = None;
        Redis::keys(&probe.op(0), &mut |_, key| {
            first.get_or_insert_with(|| self.head(data, key));
        });
        first.unwrap_or_else(|| self.head(data, b""))
    }

    /// The partition that holds a key of the table.
    #[inline]
    pub(super) fn partition_of(&self, key: &[u8]) -> PartitionId {
        self.atlas.partition_of_key(self.table, key)
    }

    /// The partitions that the table lies in.
    pub(super) fn partitions(&self) -> Partitions {
        self.atlas.partitions_of(self.table)
    }

    fn head_without_keys(&self, data: &Data, partition: PartitionId) -> OpHead {
        OpHead { code: data.code, partition, table: self.table, resp3: self.resp3, hash: 0 }
    }
}

/// How a command is served whose number of words its arity admits.
pub fn plan(spec: &Spec, argv: Argv<'_>, place: &Placing<'_>) -> Plan {
    if !spec.pairs_up(argv.len()) {
        return Plan::Refused(super::wrong_arity_text(spec.name));
    }
    let Some(data) = &spec.data() else {
        return match (&spec.run, spec.session()) {
            (Run::Node(run), _) => Plan::Node(*run),
            (Run::PubSub(call), _) => Plan::PubSub(*call),
            (Run::Script(command), _) => Plan::Script(*command),
            (Run::Acl(command), _) => Plan::Acl(*command),
            (_, Some(run)) => Plan::Session(run),
            (_, None) => Plan::Refused("ERR syntax error".into()),
        };
    };
    let is_eventual = place.atlas.is_eventual(place.table);
    let has_keys = spec.keys.first > 0 || data.reach.is_some();
    let swaps = matches!(data.split, Split::Everywhere { over: Over::Two, .. });
    let eventual = |table| place.atlas.is_eventual(table);
    if is_eventual && spec.name == "flushdb"
        || swaps && rename::swapped(argv).is_some_and(|(one, two)| eventual(one) || eventual(two))
    {
        return Plan::Refused(format!(
            "ERR {} cannot be had of tables of mode eventual: no moment is the same for all copies",
            spec.name.to_uppercase()
        ));
    }
    if is_eventual
        && has_keys
        && let Some(why) = eventual::refusal(spec, argv.from(1))
    {
        return Plan::Refused(why);
    }
    if data.reach.is_some() && reaches_eventual(data, argv, place) {
        let name = spec.name.to_uppercase();
        return Plan::Refused(format!(
            "ERR {name} cannot be had between tables of mode eventual and others"
        ));
    }
    let mut keys = spec.keys.positions(argv.len()).map(|at| argv.get(at));
    if keys.any(|key| key.len() > place.key_bytes_max) {
        return key_too_long(place);
    }
    match data.split {
        Split::Everywhere { over, merge, locked } => {
            let partitions = match over {
                Over::Table => place.partitions(),
                Over::AllTables => place.atlas.all(),
                Over::AllButSkipped => {
                    let partitions = match cluster::skipped_tables(argv.from(3)) {
                        Ok(skipped) => place.atlas.all_except(skipped),
                        Err(error) => return Plan::Refused(error.into()),
                    };
                    return everywhere(spec, data, merge, locked, partitions, argv, place);
                }
                Over::Two => match rename::swapped(argv) {
                    Some((one, other)) if !place.atlas.lie_together(one, other) => {
                        return Plan::Refused(format!(
                            "ERR tables {one} and {other} are of different storage classes and \
                             cannot be swapped: every key would have to move to another partition"
                        ));
                    }
                    Some((one, _)) => place.atlas.partitions_of(one),
                    // The partition that is asked tells.
                    None => place.partitions(),
                },
            };
            return everywhere(spec, data, merge, locked, partitions.iter(), argv, place);
        }
        Split::Scan | Split::Walk => return Plan::Walk(Walk::new(data.code, argv, place)),
        Split::Slot => {
            return match parse_int(argv.get(2)) {
                Some(slot @ 0..16384) => {
                    let partition = place.atlas.partition_of(place.table, Slot(slot as u16));
                    Plan::One(place.head_without_keys(data, partition))
                }
                Some(_) => Plan::Refused("ERR Invalid slot".into()),
                None => Plan::Refused(super::NOT_AN_INTEGER.into()),
            };
        }
        Split::Partition => {
            let all = place.atlas.all();
            let number = parse_int(argv.get(2)).and_then(|number| u16::try_from(number).ok());
            return match number.map(PartitionId).filter(|partition| all.contains(*partition)) {
                Some(partition) => Plan::One(place.head_without_keys(data, partition)),
                None => Plan::Refused(format!(
                    "ERR there is no such partition: they are 0 to {}",
                    all.last()
                )),
            };
        }
        Split::Streams => return streams(spec, data, argv, place),
        Split::Single | Split::PerKey(_) | Split::Gather => {}
    }
    if data.reach.is_some() {
        return gather(spec, data, argv, place);
    }
    let mut partitions = spec.keys.positions(argv.len()).map(|at| place.partition_of(argv.get(at)));
    let first = partitions.next();
    if partitions.all(|partition| Some(partition) == first) {
        return Plan::One(place.head(data, argv.get(spec.keys.first as usize)));
    }
    match data.split {
        Split::PerKey(merge) => per_key(spec, data, merge, argv, place),
        _ => gather(spec, data, argv, place),
    }
}

/// Whether the command names keys of an eventual table beside those of its own.
fn reaches_eventual(data: &Data, argv: Argv<'_>, place: &Placing<'_>) -> bool {
    let mut probe = Batch::new();
    probe.push(place.head_without_keys(data, PartitionId(0)), argv.from(1));
    let mut reaches = false;
    Redis::keys(&probe.op(0), &mut |table, _| reaches |= place.atlas.is_eventual(table));
    reaches
}

fn key_too_long(place: &Placing<'_>) -> Plan {
    Plan::Refused(format!("ERR key is longer than {} bytes", place.key_bytes_max))
}

fn mode(spec: &Spec) -> Mode {
    match spec.access() {
        Access::Read => Mode::Read,
        Access::Write => Mode::Write,
    }
}

fn everywhere(
    spec: &Spec,
    data: &Data,
    merge: Merge,
    locked: bool,
    partitions: impl Iterator<Item = PartitionId>,
    argv: Argv<'_>,
    place: &Placing<'_>,
) -> Plan {
    let batches: Vec<(PartitionId, Batch)> = partitions
        .map(|partition| {
            let mut batch = Batch::new();
            batch.push(place.head_without_keys(data, partition), argv.from(1));
            (partition, batch)
        })
        .collect();
    if let [(partition, _)] = batches[..] {
        return Plan::One(place.head_without_keys(data, partition));
    }
    let ops = (0..batches.len() as u32).map(|share| Piece { share, op: 0 }).collect();
    let layout = PieceLayout { merge, pieces: ops };
    if !locked {
        return Plan::Each { batches, layout };
    }
    let shares =
        batches.into_iter().map(|(partition, batch)| (partition, Share::from(batch))).collect();
    let work = Work { mode: mode(spec), shares, script: Batch::new(), is_one: false };
    Plan::Spread { work, layout }
}

fn per_key(spec: &Spec, data: &Data, merge: Merge, argv: Argv<'_>, place: &Placing<'_>) -> Plan {
    let step = spec.keys.step as usize;
    let mut parts = PartsBuilder::with_capacity(argv.len() / step.max(1));
    for at in spec.keys.positions(argv.len()) {
        let (head, args) = (place.head(data, argv.get(at)), argv.part(at..at + step));
        parts.batch_for(head.partition, args.bytes()).push(head, args.from(0));
    }
    let (shares, layout) = parts.finish(merge);
    if place.atlas.is_eventual(place.table) {
        // Each key by itself: there is no moment that all copies agree on.
        let batches = shares.into_iter().map(|(partition, share)| (partition, share.batch));
        return Plan::Each { batches: batches.collect(), layout };
    }
    let work = Work { mode: mode(spec), shares, script: Batch::new(), is_one: false };
    Plan::Spread { work, layout }
}

/// As [`per_key`], for keys behind the word `STREAMS`. The words up to it go with each of them.
fn streams(spec: &Spec, data: &Data, argv: Argv<'_>, place: &Placing<'_>) -> Plan {
    let writes = spec.access() == Access::Write;
    let StreamsAsked { first, keys, .. } = match StreamsAsked::read(argv, writes) {
        Ok(asked) => asked,
        Err(error) => return Plan::Refused(error.into()),
    };
    // Those are counted without the command's name.
    let first = first + 1;
    let keys = first..first + keys;
    if keys.clone().any(|at| argv.get(at).len() > place.key_bytes_max) {
        return key_too_long(place);
    }
    let heads: Vec<OpHead> = keys.clone().map(|at| place.head(data, argv.get(at))).collect();
    if heads.iter().all(|head| head.partition == heads[0].partition) {
        return Plan::One(heads[0]);
    }
    let mut parts = PartsBuilder::with_capacity(heads.len());
    for (head, at) in heads.into_iter().zip(keys.clone()) {
        let batch = parts.batch_for(head.partition, 0);
        let own = [argv.get(at), argv.get(at + keys.len())];
        batch.push(head, argv.from(1).take(first - 1).chain(own));
    }
    let (shares, layout) = parts.finish(Merge::Streams);
    let work = Work { mode: mode(spec), shares, script: Batch::new(), is_one: writes };
    Plan::Spread { work, layout }
}

/// Returns a transaction that applies all of these operations, or none if one fails. Its reply is the
/// first error, or else the reply of the last operation.
pub(super) fn all_or_nothing(ops: &Batch, mode: Mode) -> (Work, PieceLayout) {
    let mut parts = PartsBuilder::with_capacity(ops.len());
    for op in ops.iter() {
        parts.batch_for(op.head.partition, 0).push_op(&op);
    }
    let (shares, layout) = parts.finish(Merge::Last);
    (Work { mode, shares, script: Batch::new(), is_one: mode == Mode::Write }, layout)
}

/// Groups a command's operations by partition, and remembers where each reply will be.
struct PartsBuilder {
    /// Sorted by partition.
    shares: Vec<(PartitionId, Share)>,
    /// One for each operation. Until `finish`, the index of the part is a partition id.
    pieces: Vec<Piece>,
}

impl PartsBuilder {
    fn with_capacity(ops: usize) -> PartsBuilder {
        PartsBuilder { shares: Vec::with_capacity(ops.min(4)), pieces: Vec::with_capacity(ops) }
    }

    /// Returns the batch to which the caller must append the next operation, of about `bytes` bytes.
    #[inline]
    fn batch_for(&mut self, partition: PartitionId, bytes: usize) -> &mut Batch {
        let at = self.shares.partition_point(|(id, _)| *id < partition);
        if self.shares.get(at).is_none_or(|(id, _)| *id != partition) {
            self.shares.insert(at, (partition, Batch::with_capacity(bytes).into()));
        }
        let batch = &mut self.shares[at].1.batch;
        self.pieces.push(Piece { share: partition.0.into(), op: batch.len() as u32 });
        batch
    }

    fn finish(self, merge: Merge) -> (Vec<(PartitionId, Share)>, PieceLayout) {
        let PartsBuilder { shares, mut pieces } = self;
        for piece in &mut pieces {
            piece.share = shares.partition_point(|(id, _)| u32::from(id.0) < piece.share) as u32;
        }
        (shares, PieceLayout { merge, pieces })
    }
}

fn gather(spec: &Spec, data: &Data, argv: Argv<'_>, place: &Placing<'_>) -> Plan {
    if spec.flags & BLOCKING != 0
        && let Err(error) = blocking::check(spec, argv)
    {
        return Plan::Refused(String::from_utf8_lossy(&error.0).into_owned());
    }
    let head = place.head_of(spec, data, argv);
    let mut script = Batch::new();
    script.push(head, argv.from(1));
    let mut shares: BTreeMap<PartitionId, Share> = BTreeMap::new();
    let (mut too_long, mut keys) = (false, 0);
    Redis::keys(&script.op(0), &mut |table, key| {
        keys += 1;
        too_long |= key.len() > place.key_bytes_max;
        let granule = Granule::Key(table, key.to_vec());
        let partition = place.atlas.partition_of_key(table, key);
        let claims = &mut shares.entry(partition).or_default().claims;
        claims.push(Claim { granule, access: spec.access() });
    });
    if too_long {
        return key_too_long(place);
    }
    let roams = sort::roams(spec, argv.from(1)) && place.partitions().count() > 1;
    if shares.len() <= 1 && !roams {
        let code = spec.reading().filter(|_| keys == 1).unwrap_or(head.code);
        return Plan::One(OpHead { code, ..head });
    }
    for share in shares.values_mut() {
        share.claims.sort_unstable();
        share.claims.dedup();
    }
    let mut mode = Mode::Gather;
    if let Some(steps) = data.steps {
        (steps.ask)(script.op(0).args, &mut |key, code, args| {
            let head = OpHead { code, ..place.head(data, key) };
            let share = shares.entry(head.partition).or_default();
            share.batch.push(head, args.iter().copied());
            mode = Mode::Ask;
        });
    }
    let layout = PieceLayout { merge: Merge::Status, pieces: vec![Piece { share: 0, op: 0 }] };
    let shares = shares.into_iter().collect();
    Plan::Spread { work: Work { mode, shares, script, is_one: false }, layout }
}

/// Where the replies to a command's pieces are, in the order of its keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PieceLayout {
    pub(super) merge: Merge,
    pub(super) pieces: Vec<Piece>,
}

/// The reply to one piece: which share, which operation of its.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) share: u32,
    pub(super) op: u32,
}

impl Piece {
    pub(super) fn reply<'r>(&self, replies: &'r [Replies]) -> Option<&'r [u8]> {
        let share = replies.get(self.share as usize)?;
        let op = self.op as usize;
        (op < share.len()).then(|| share.get(op))
    }
}

/// What a client is told when a partition's reply cannot be used.
pub(super) const DAMAGED: &str = "ERR a partition's reply is missing or damaged";

impl PieceLayout {
    /// Makes one reply of those of the shares, in the order of [`Work::shares`] (or of
    /// [`Plan::Each`]'s batches). An error among them is the reply, whatever the others say.
    pub fn merge(&self, replies: &[Replies], reply: &mut Reply<'_>) {
        let Some(pieces) = self.collect(replies) else {
            return reply.error(DAMAGED);
        };
        match pieces {
            Merged::Error(error) => reply.raw(error),
            Merged::First(first) => reply.raw(first),
            Merged::Sum(sum) => reply.int(sum),
            Merged::Elements(elements) => {
                reply.array(elements.len());
                elements.into_iter().for_each(|element| reply.raw(element));
            }
            Merged::Streams(streams) if streams.is_empty() => reply.nil_array(),
            Merged::Streams(streams) => {
                match reply.resp3() {
                    true => reply.map(streams.len()),
                    false => reply.array(streams.len()),
                }
                streams.into_iter().for_each(|stream| reply.raw(stream));
            }
        }
    }

    fn collect<'r>(&self, replies: &'r [Replies]) -> Option<Merged<'r>> {
        let mut encoded = SmallVec::<[_; 8]>::with_capacity(self.pieces.len());
        for piece in &self.pieces {
            encoded.push(piece.reply(replies)?);
        }
        if let Some(error) = encoded.iter().find(|reply| reply.first() == Some(&b'-')) {
            return Some(Merged::Error(error));
        }
        Some(match self.merge {
            Merge::Status => Merged::First(encoded.first()?),
            Merge::Last => Merged::First(encoded.last()?),
            Merge::Sum => {
                let mut numbers = encoded.iter().map(|reply| integer(reply));
                Merged::Sum(numbers.try_fold(0i64, |sum, number| sum.checked_add(number?))?)
            }
            Merge::Array => {
                let elements = encoded.iter().map(|reply| reply.strip_prefix(b"*1\r\n"));
                Merged::Elements(elements.collect::<Option<_>>()?)
            }
            Merge::Streams => {
                let is_nil = |reply: &[u8]| [&b"*-1\r\n"[..], b"_\r\n"].contains(&reply);
                let found = encoded.iter().filter(|reply| !is_nil(reply));
                let one = |reply: &&'r [u8]| {
                    reply.strip_prefix(b"*1\r\n").or_else(|| reply.strip_prefix(b"%1\r\n"))
                };
                Merged::Streams(found.map(one).collect::<Option<_>>()?)
            }
        })
    }
}

enum Merged<'r> {
    Error(&'r [u8]),
    First(&'r [u8]),
    Sum(i64),
    Elements(Vec<&'r [u8]>),
    Streams(Vec<&'r [u8]>),
}

/// The number of an encoded integer reply.
pub(super) fn integer(reply: &[u8]) -> Option<i64> {
    parse_int(reply.strip_prefix(b":")?.strip_suffix(b"\r\n")?)
}
