//! The encoding of a script call as an operation (an opcode with arguments), and of its result.
//!
//! ```text
//! arguments: | header | function | source, or empty | ACL rules | keys .. | arguments .. |
//!    header: | digest, 20 | kind, 1 | flags, 1 | keys, 4 | time, 8 | seed, 8 | port, 2 |
//! ```
//!
//! The numbers are sizes in bytes. `kind` is script, function or plain command. `time` and the
//! random `seed` stay the same if the call is rerun. A command has its opcode in place of a
//! function's name. `keys` in the header counts the declared keys.
//! `port` is not a TCP port number: it encodes whether the call came through the port for Redis
//! Cluster clients, and for which slot.

use crate::script::Script;
use quorate_acl::denials::DenialReason;
use quorate_base::ids::{PartitionId, Slot, TableIndex};
use quorate_batch::{Args, Batch, Op, OpCode, OpHead};
use quorate_commands::CommandResult;
use quorate_commands::argv::Argv;
use quorate_commands::cluster_mode::Reach;
use quorate_commands::plan::RoutingContext;
use quorate_commands::scripts::{CALL, Callee, READ_ONLY_CALL};
use quorate_commands::spec::{self, Data, READONLY, Spec};
use quorate_lua::{ScriptFlags, Sha};
use quorate_store::tables::Access;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

const HEAD_BYTES: usize = 44;
/// The number of operation arguments that precede the keys: the header, function name, source and
/// ACL rules.
const PREFIX_ARGS: usize = 4;

/// Returns whether an operation is a call, rather than an ordinary operation.
#[inline]
pub fn is_call(head: OpHead) -> bool {
    matches!(head.code, CALL | READ_ONLY_CALL)
}

/// The kind of code that a call executes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A script, as in `EVAL`.
    Script,
    /// A library function, as in `FCALL`.
    Function,
    /// An ordinary command in a transaction. The call's arguments are the command name and its
    /// arguments.
    Command,
}

/// The port through which a call has arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// Any port but the cluster port.
    Client,
    /// The cluster port, with the slot of the declared keys if they are all in one. The script may
    /// then access no other slot, or it could overtake a command that was redirected for that slot.
    Cluster(Option<Slot>),
}

impl Port {
    fn encode(self) -> u16 {
        match self {
            Port::Client => u16::MAX,
            Port::Cluster(slot) => slot.map_or(u16::MAX - 1, |slot| slot.0),
        }
    }

    fn decode(number: u16) -> Port {
        match number {
            u16::MAX => Port::Client,
            _ => Port::Cluster((number < u16::MAX - 1).then_some(Slot(number))),
        }
    }
}

/// The header of a script call: the inputs that must be identical each time that the call is rerun.
#[derive(Clone, Copy, Debug)]
pub struct ScriptCall {
    /// Whether this is a script, a function or a command.
    pub kind: CallKind,
    /// The digest of the script, or of the function's library.
    pub sha: Sha,
    /// The script's flags, such as `no-writes`.
    pub flags: ScriptFlags,
    /// The number of leading arguments that are keys.
    pub keys: usize,
    /// The time that `TIME` returns to the script, in microseconds since the Unix epoch.
    pub micros: u64,
    /// The seed for the call's random numbers.
    pub seed: u64,
    /// The client's port.
    pub port: Port,
}

impl ScriptCall {
    /// Decodes the call in an operation. Returns `None` if it is malformed.
    #[inline]
    pub fn read(op: &Op<'_>) -> Option<ScriptCall> {
        let (sha, rest) = op.args.get(0).split_first_chunk()?;
        let (&[kind, flags], rest) = rest.split_first_chunk()?;
        let (keys, rest) = rest.split_first_chunk()?;
        let (micros, rest) = rest.split_first_chunk()?;
        let (seed, port) = rest.split_first_chunk()?;
        let kinds = [CallKind::Script, CallKind::Function, CallKind::Command];
        let call = ScriptCall {
            kind: *kinds.get(usize::from(kind))?,
            sha: Sha(*sha),
            flags: ScriptFlags(flags),
            keys: u32::from_le_bytes(*keys) as usize,
            micros: u64::from_le_bytes(*micros),
            seed: u64::from_le_bytes(*seed),
            port: Port::decode(u16::from_le_bytes(port.try_into().ok()?)),
        };
        (call.keys <= ScriptCall::arguments(op).len()).then_some(call)
    }

    /// Returns the command of a call of kind [`CallKind::Command`], as an operation without a
    /// partition or a hash.
    pub fn command<'a>(op: &Op<'a>) -> Option<(&'static Spec, &'static Data, Op<'a>)> {
        ScriptCall::read(op).filter(|call| call.kind == CallKind::Command)?;
        let code = OpCode(u16::from_le_bytes(op.args.get(1).try_into().ok()?));
        let (spec, data) = spec::by_code(code)?;
        let args = ScriptCall::arguments(op).tail(1);
        Some((spec, data, Op { head: OpHead { code, ..op.head }, args }))
    }

    /// Returns the function name of a call to a function.
    pub fn function<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(1)
    }

    /// Returns the script's source, which is empty unless it was sent with the call.
    pub fn text<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(2)
    }

    /// Returns the caller's ACL rules, which apply on whichever node runs the call. Empty if the
    /// caller is unrestricted.
    pub fn restrictions<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(3)
    }

    /// Returns the keys, followed by the other arguments.
    pub fn arguments<'a>(op: &Op<'a>) -> Args<'a> {
        op.args.tail(PREFIX_ARGS)
    }

    /// Returns the declared keys.
    pub fn declared<'a>(op: &Op<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        ScriptCall::arguments(op).iter().take(ScriptCall::read(op).map_or(0, |call| call.keys))
    }

    /// Returns whether the call is rejected up front when the memory limit is reached, even before
    /// it writes anything.
    pub(super) fn needs_memory(&self) -> bool {
        let has = |flag| self.flags.has(flag);
        has(ScriptFlags::DECLARED) && !has(ScriptFlags::NO_WRITES) && !has(ScriptFlags::ALLOW_OOM)
    }

    fn head(&self) -> [u8; HEAD_BYTES] {
        let mut head = [0; HEAD_BYTES];
        head[..20].copy_from_slice(&self.sha.0);
        head[20..22].copy_from_slice(&[self.kind as u8, self.flags.0]);
        head[22..26].copy_from_slice(&(self.keys as u32).to_le_bytes());
        head[26..34].copy_from_slice(&self.micros.to_le_bytes());
        head[34..42].copy_from_slice(&self.seed.to_le_bytes());
        head[42..].copy_from_slice(&self.port.encode().to_le_bytes());
        head
    }
}

/// The sources of scripts and libraries, by digest.
pub type Sources = BTreeMap<Sha, Arc<[u8]>>;

/// An ordered list of calls, with the sources of their scripts.
#[derive(Clone, Debug, Default)]
pub struct CallList {
    pub(super) ops: Batch,
    pub(super) sources: Sources,
    /// The ACL rules attached to each appended call.
    restrictions: Arc<[u8]>,
    /// The flags added to each appended call.
    flags: ScriptFlags,
    is_cluster_mode: bool,
}

impl CallList {
    /// Returns the list of these calls. `sources` may have further scripts.
    pub fn of(ops: Batch, sources: &Sources) -> CallList {
        let digests = ops.iter().filter_map(|op| Some(ScriptCall::read(&op)?.sha));
        let sources = digests.filter_map(|sha| Some((sha, sources.get(&sha)?.clone()))).collect();
        CallList { ops, sources, ..CallList::default() }
    }

    /// Sets the ACL rules for calls that are appended from now on.
    pub fn restrict(&mut self, restrictions: Arc<[u8]>) {
        self.restrictions = restrictions;
    }

    /// Sets whether calls that are appended from now on report the keys that they change as
    /// [`Notice::Changed`], for `CLIENT TRACKING ... NOLOOP`.
    #[inline]
    pub fn report_changes(&mut self, reports: bool) {
        self.set_flag(REPORTS_CHANGES, reports);
    }

    /// Sets whether calls that are appended from now on report their commands as
    /// [`Notice::Command`], for `MONITOR`.
    #[inline]
    pub fn report_commands(&mut self, reports: bool) {
        self.set_flag(REPORTS_COMMANDS, reports);
    }

    /// Sets whether calls that are appended from now on have arrived through the cluster port.
    #[inline]
    pub fn set_cluster_mode(&mut self, is_cluster_mode: bool) {
        self.is_cluster_mode = is_cluster_mode;
    }

    #[inline]
    fn set_flag(&mut self, flag: ScriptFlags, is_set: bool) {
        self.flags.0 = if is_set { self.flags.0 | flag.0 } else { self.flags.0 & !flag.0 };
    }

    /// Appends a client's call to `script`. `micros` is the call's time, and `seed` is its random
    /// seed.
    ///
    /// # Errors
    /// Returns the error reply if the key count is invalid, or if a read-only command calls a
    /// script whose flags allow writes.
    pub fn push(
        &mut self,
        (spec, callee): (&Spec, Callee),
        argv: Argv<'_>,
        script: &Script,
        place: &RoutingContext<'_>,
        (micros, seed): (u64, u64),
    ) -> CommandResult {
        let keys = callee.keys(argv.get(2), argv.len() - 3)?;
        let mut flags = ScriptFlags(script.flags.0 | self.flags.0);
        if spec.flags & READONLY != 0 {
            if flags.has(ScriptFlags::DECLARED) && !flags.has(ScriptFlags::NO_WRITES) {
                return Err(
                    "ERR Can not execute a script with write flag using *_ro command.".into()
                );
            }
            flags.0 |= ScriptFlags::NO_WRITES.0;
        }
        let (kind, function) = match &script.function {
            Some(name) => (CallKind::Function, &name[..]),
            None => (CallKind::Script, &[][..]),
        };
        let port = match self.is_cluster_mode {
            true => Port::Cluster(Reach::of(spec, argv, place).slot()),
            false => Port::Client,
        };
        let call = ScriptCall { kind, sha: script.sha, flags, keys, micros, seed, port };
        self.append(&call, function, argv.tail(3), place);
        self.sources.entry(script.sha).or_insert_with(|| script.text.clone());
        Ok(())
    }

    /// Appends a data command of a transaction.
    pub fn push_command(
        &mut self,
        (spec, data): (&Spec, &Data),
        argv: Argv<'_>,
        place: &RoutingContext<'_>,
        seed: u64,
    ) {
        let reads = spec.access() == Access::Read;
        let flags = if reads { ScriptFlags::NO_WRITES } else { ScriptFlags::default() };
        let (kind, sha, port) = (CallKind::Command, Sha([0; 20]), Port::Client);
        let call = ScriptCall { kind, sha, flags, keys: 0, micros: 0, seed, port };
        self.append(&call, &data.code.0.to_le_bytes(), argv, place);
    }

    fn append(
        &mut self,
        call: &ScriptCall,
        function: &[u8],
        args: Argv<'_>,
        place: &RoutingContext<'_>,
    ) {
        let code = if call.flags.has(ScriptFlags::NO_WRITES) { READ_ONLY_CALL } else { CALL };
        let hash = if call.keys > 0 { place.hasher.hash(args.get(0)) } else { 0 };
        // The partition is filled in when the call is sent.
        let head = OpHead {
            code,
            partition: PartitionId(0),
            table: place.table,
            resp3: place.resp3,
            hash,
        };
        // An ordinary command has already passed the ACL check in its Session, but the keys of a search depend on its
        // index.
        let is_search =
            || spec::find(args).is_some_and(|spec| spec.doc.group == spec::CommandGroup::Search);
        let is_checked =
            call.kind == CallKind::Command && (self.restrictions.is_empty() || !is_search());
        let restrictions = if is_checked { &[] } else { &self.restrictions[..] };
        [&call.head(), function, b"", restrictions].iter().for_each(|arg| self.ops.push_arg(arg));
        self.ops.push(head, args.from(0));
    }

    /// Appends a range of calls from another list.
    pub fn extend(&mut self, other: &CallList, calls: Range<usize>) {
        for op in calls.map(|index| other.ops.op(index)) {
            let sha = ScriptCall::read(&op).map(|call| call.sha);
            if let Some((sha, text)) = sha.and_then(|sha| other.sources.get_key_value(&sha)) {
                self.sources.entry(*sha).or_insert_with(|| text.clone());
            }
            self.ops.push_op(&op);
        }
    }

    /// Returns the calls as operations, without their sources.
    pub fn ops(&self) -> &Batch {
        &self.ops
    }

    /// Appends a call and its source to `batch`, for a Bucket that has not compiled the script.
    pub(super) fn push_with_source(op: &Op<'_>, text: &[u8], batch: &mut Batch) {
        let prefix = [op.args.get(0), op.args.get(1), text, ScriptCall::restrictions(op)];
        batch.push(op.head, prefix.into_iter().chain(ScriptCall::arguments(op).iter()));
    }

    /// Returns the source of the call at `index`.
    pub fn text(&self, index: usize) -> &[u8] {
        let call = ScriptCall::read(&self.ops.op(index));
        call.and_then(|call| self.sources.get(&call.sha)).map_or(&[], |text| text)
    }
}

/// An internal flag that makes a call report the keys that it changes. Scripts cannot declare it.
/// See [`CallList::report_changes`].
pub(super) const REPORTS_CHANGES: ScriptFlags = ScriptFlags(1 << 7);

/// An internal flag that makes a call report its commands. See [`CallList::report_commands`].
pub(super) const REPORTS_COMMANDS: ScriptFlags = ScriptFlags(1 << 6);

/// The tag byte of [`Notice::Command`].
const COMMAND_NOTICE: u8 = u8::MAX - 1;

/// The tag byte of [`Notice::Audited`].
const AUDITED_NOTICE: u8 = u8::MAX - 2;

/// The tag bytes of the answers that are not a plain reply. No RESP reply starts with one of them.
///
/// `NEEDS_LOCKS` means that the program has had no effect, and must run as a transaction.
/// `NEEDS_TEXT` means that it has not run, and must be resent with the sources of its scripts.
/// `NEEDS_TIME` means that it has had no effect, and must be resent as a [long](crate::long) one.
pub(super) const NEEDS_LOCKS: u8 = 1;
pub(super) const NEEDS_TEXT: u8 = 2;
const HAS_NOTICES: u8 = 3;
pub(super) const EXECUTED: u8 = 4;
pub(super) const WATCH_FAILED: u8 = 5;
pub(super) const NEEDS_TIME: u8 = 6;

/// Returns whether an answer only reports that its program must run in another way.
pub fn is_declining(answer: &[u8]) -> bool {
    matches!(answer, [NEEDS_LOCKS | NEEDS_TEXT | NEEDS_TIME])
}

/// Splits the answer to a call into its reply and its encoded [`Notices`].
#[inline]
pub fn split_answer(answer: &[u8]) -> (&[u8], &[u8]) {
    let [HAS_NOTICES, rest @ ..] = answer else { return (answer, b"") };
    let (notices, reply) =
        split_length_prefixed(rest).unwrap_or((b"", b"-ERR malformed script result\r\n"));
    (reply, notices)
}

/// A side effect of a script outside the keyspace. It is deferred until the call commits, so that
/// it happens once even if the script is retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice<'a> {
    /// `PUBLISH`: a channel and a message.
    Publish(&'a [u8], &'a [u8]),
    /// `SPUBLISH`: a shard channel and a message.
    PublishToShard(&'a [u8], &'a [u8]),
    /// `redis.log`: a level from 0 (debug) to 3 (warning), and a line.
    Log(u8, &'a [u8]),
    /// An ACL denial inside the script, for `ACL LOG`.
    Denied(DenialReason, &'a [u8]),
    /// For the audit log: the name and the target of a command such as `FLUSHDB`.
    Audited(&'a [u8], &'a [u8]),
    /// For `CLIENT TRACKING ... NOLOOP`: one command of the script changed this key.
    Changed(&'a [u8]),
    /// For `MONITOR`: the script executed this command, with this table selected.
    Command(TableIndex, NoticeWords<'a>),
}

/// The name and arguments of a command, each encoded with a length prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoticeWords<'a>(&'a [u8]);

impl<'a> NoticeWords<'a> {
    /// Returns the name, followed by the arguments.
    pub fn iter(self) -> impl Iterator<Item = &'a [u8]> {
        let mut rest = self.0;
        std::iter::from_fn(move || {
            let arg;
            (arg, rest) = split_length_prefixed(rest)?;
            Some(arg)
        })
    }
}

impl Notice<'_> {
    /// Returns the number of bytes that [`Notice::write_command`] appends.
    pub(super) fn command_len(args: &[&[u8]]) -> usize {
        // The tag, the table and two length prefixes precede the words.
        10 + args.iter().map(|arg| 4 + arg.len()).sum::<usize>()
    }

    /// Appends a [`Notice::Command`].
    pub(super) fn write_command(table: TableIndex, args: &[&[u8]], out: &mut Vec<u8>) {
        let mut encoded = Vec::new();
        args.iter().for_each(|arg| push_length_prefixed(arg, &mut encoded));
        Notice::Command(table, NoticeWords(&encoded)).write(out);
    }

    /// Appends the encoded notice, for [`Notices`] to read.
    pub fn write(self, out: &mut Vec<u8>) {
        let index;
        let (kind, subject, text) = match &self {
            Notice::Publish(channel, message) => (0, *channel, *message),
            Notice::PublishToShard(channel, message) => (1, *channel, *message),
            Notice::Log(level, line) => (2, std::slice::from_ref(level), *line),
            Notice::Denied(reason, object) => (3 + *reason as u8, &[][..], *object),
            Notice::Audited(name, target) => (AUDITED_NOTICE, *name, *target),
            Notice::Changed(key) => (u8::MAX, *key, &[][..]),
            Notice::Command(table, args) => {
                index = [u8::from(*table)];
                (COMMAND_NOTICE, &index[..], args.0)
            }
        };
        out.push(kind);
        push_length_prefixed(subject, out);
        push_length_prefixed(text, out);
    }
}

/// An iterator over a call's encoded notices, the side effects to perform after it commits, in
/// order.
#[derive(Debug)]
pub struct Notices<'a>(pub &'a [u8]);

impl<'a> Iterator for Notices<'a> {
    type Item = Notice<'a>;

    fn next(&mut self) -> Option<Notice<'a>> {
        let (kind, rest) = self.0.split_first()?;
        let (subject, rest) = split_length_prefixed(rest)?;
        let text;
        (text, self.0) = split_length_prefixed(rest)?;
        Some(match kind {
            0 => Notice::Publish(subject, text),
            1 => Notice::PublishToShard(subject, text),
            2 => Notice::Log(*subject.first()?, text),
            &AUDITED_NOTICE => Notice::Audited(subject, text),
            &u8::MAX => Notice::Changed(subject),
            &COMMAND_NOTICE => {
                Notice::Command(TableIndex::new(*subject.first()?)?, NoticeWords(text))
            }
            _ => Notice::Denied(*DenialReason::ALL.get(usize::from(kind - 3))?, text),
        })
    }
}

/// Inserts the encoded `notices`, with a tag and a length, before the reply that starts at offset
/// `begun` of `out`. Does nothing if there are none.
pub(super) fn prepend_notices(notices: &[u8], out: &mut Vec<u8>, begun: usize) {
    if !notices.is_empty() {
        let length = (notices.len() as u32).to_le_bytes();
        out.splice(begun..begun, [&[HAS_NOTICES][..], &length, notices].concat());
    }
}

pub(super) fn push_length_prefixed(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
    out.extend_from_slice(bytes);
}

/// Splits off a byte string with a 32-bit length prefix. Returns the string and the remaining
/// bytes.
pub(super) fn split_length_prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
