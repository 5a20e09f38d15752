//! A call of a script as an operation, and its answer.
//!
//! ```text
//! arguments: | head | function | text, or nothing | restrictions | keys .. | arguments .. |
//!      head: | digest, 20 | kind, 1 | flags, 1 | keys, 4 | time, 8 | seed, 8 |
//! ```

use super::cache::Program;
use quorate_acl::denials::DenialReason;
use quorate_base::ids::PartitionId;
use quorate_batch::{Args, Batch, Op, OpHead};
use quorate_commands::argv::Argv;
use quorate_commands::plan::Placing;
use quorate_commands::scripts::{CALL, Callee, READING_CALL};
use quorate_commands::spec::{READONLY, Spec};
use quorate_lua::{ScriptFlags, Sha};
use quorate_store::tables::Access;
use std::ops::Range;
use std::sync::Arc;

const HEAD_BYTES: usize = 42;
/// Arguments before the keys.
const PREFIX_ARGS: usize = 4;

/// What is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A script of `EVAL`.
    Script,
    /// A function of a library.
    Function,
    /// An ordinary command that stands beside scripts in a transaction. Its words are the arguments.
    Command,
}

/// All of a call that has to be the same in each of its runs.
#[derive(Clone, Copy, Debug)]
pub struct ScriptCall {
    /// What is called.
    pub kind: CallKind,
    /// The digest of the script, or of the function's library.
    pub sha: Sha,
    /// What it may do.
    pub flags: ScriptFlags,
    /// How many of its words are keys.
    pub keys: usize,
    /// What `TIME` tells it, in microseconds since the Unix epoch.
    pub micros: u64,
    /// Where its random numbers begin.
    pub seed: u64,
}

impl ScriptCall {
    /// The call that an operation is; none if it is damaged.
    #[inline]
    pub fn read(op: &Op<'_>) -> Option<ScriptCall> {
        let (sha, rest) = op.args.get(0).split_first_chunk()?;
        let (&[kind, flags], rest) = rest.split_first_chunk()?;
        let (keys, rest) = rest.split_first_chunk()?;
        let (micros, seed) = rest.split_first_chunk()?;
        let kinds = [CallKind::Script, CallKind::Function, CallKind::Command];
        let call = ScriptCall {
            kind: *kinds.get(usize::from(kind))?,
            sha: Sha(*sha),
            flags: ScriptFlags(flags),
            keys: u32::from_le_bytes(*keys) as usize,
            micros: u64::from_le_bytes(*micros),
            seed: u64::from_le_bytes(seed.try_into().ok()?),
        };
        (call.keys <= ScriptCall::words(op).len()).then_some(call)
    }

    /// The name of the function, if one is called.
    pub fn function<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(1)
    }

    /// The script's text, if it was sent along.
    pub fn text<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(2)
    }

    /// The rules of the caller, wherever the call runs. Empty if it may do everything.
    pub fn restrictions<'a>(op: &Op<'a>) -> &'a [u8] {
        op.args.get(3)
    }

    /// Keys and arguments.
    pub fn words<'a>(op: &Op<'a>) -> Args<'a> {
        op.args.tail(PREFIX_ARGS)
    }

    /// The keys that it declares.
    pub fn declared<'a>(op: &Op<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        ScriptCall::words(op).iter().take(ScriptCall::read(op).map_or(0, |call| call.keys))
    }

    /// Whether it is refused where memory is scarce, before it has asked for any.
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
        head[34..].copy_from_slice(&self.seed.to_le_bytes());
        head
    }
}

/// Calls that take effect in their order, with the texts of their scripts.
#[derive(Clone, Debug, Default)]
pub struct CallList {
    ops: Batch,
    texts: Vec<Arc<[u8]>>,
    /// Those of the user whose calls are appended.
    restrictions: Arc<[u8]>,
    /// Flags that every appended call gets.
    flags: ScriptFlags,
}

impl CallList {
    /// Calls that are appended from now on are those of a user with these restrictions.
    pub fn restrict(&mut self, restrictions: Arc<[u8]>) {
        self.restrictions = restrictions;
    }

    /// Sets whether calls that are appended from now on report their changes as [`Notice::Changed`].
    #[inline]
    pub fn report_changes(&mut self, reports: bool) {
        self.flags = if reports { REPORTS_CHANGES } else { ScriptFlags::default() };
    }

    /// Appends a client's call of `program`. `micros` and `seed` are its time and its chance.
    ///
    /// # Errors
    /// What the client is told, if it cannot be called so.
    pub fn push(
        &mut self,
        (spec, callee): (&Spec, Callee),
        argv: Argv<'_>,
        program: &Program,
        place: &Placing<'_>,
        (micros, seed): (u64, u64),
    ) -> Result<(), &'static str> {
        let keys = callee.keys(argv.get(2), argv.len() - 3)?;
        let mut flags = ScriptFlags(program.flags.0 | self.flags.0);
        if spec.flags & READONLY != 0 {
            if flags.has(ScriptFlags::DECLARED) && !flags.has(ScriptFlags::NO_WRITES) {
                return Err("ERR Can not execute a script with write flag using *_ro command.");
            }
            flags.0 |= ScriptFlags::NO_WRITES.0;
        }
        let (kind, function) = match &program.function {
            Some(name) => (CallKind::Function, &name[..]),
            None => (CallKind::Script, &[][..]),
        };
        let call = ScriptCall { kind, sha: program.sha, flags, keys, micros, seed };
        self.append(&call, function, argv.tail(3), place);
        self.texts.push(program.text.clone());
        Ok(())
    }

    /// Appends an ordinary command.
    pub fn push_command(&mut self, spec: &Spec, argv: Argv<'_>, place: &Placing<'_>, seed: u64) {
        let reads = spec.access() == Access::Read;
        let flags = if reads { ScriptFlags::NO_WRITES } else { ScriptFlags::default() };
        let (kind, sha) = (CallKind::Command, Sha([0; 20]));
        self.append(&ScriptCall { kind, sha, flags, keys: 0, micros: 0, seed }, b"", argv, place);
        self.texts.push(Arc::default());
    }

    fn append(&mut self, call: &ScriptCall, function: &[u8], words: Argv<'_>, place: &Placing<'_>) {
        let code = if call.flags.has(ScriptFlags::NO_WRITES) { READING_CALL } else { CALL };
        let hash = if call.keys > 0 { place.hasher.hash(words.get(0)) } else { 0 };
        // The partition is chosen when it is sent.
        let head = OpHead {
            code,
            partition: PartitionId(0),
            table: place.table,
            resp3: place.resp3,
            hash,
        };
        // An ordinary command was checked by its Session.
        let restrictions =
            if call.kind == CallKind::Command { &[] } else { &self.restrictions[..] };
        [&call.head(), function, b"", restrictions].iter().for_each(|arg| self.ops.push_arg(arg));
        self.ops.push(head, words.from(0));
    }

    /// Appends some calls of another list.
    pub fn extend(&mut self, other: &CallList, calls: Range<usize>) {
        self.texts.extend_from_slice(&other.texts[calls.clone()]);
        calls.for_each(|index| self.ops.push_op(&other.ops.op(index)));
    }

    /// The calls as operations, without their texts.
    pub fn ops(&self) -> &Batch {
        &self.ops
    }

    /// Appends a call to a batch together with its text, for a Bucket that does not know the script.
    pub fn introduce(op: &Op<'_>, text: &[u8], batch: &mut Batch) {
        let prefix = [op.args.get(0), op.args.get(1), text, ScriptCall::restrictions(op)];
        batch.push(op.head, prefix.into_iter().chain(ScriptCall::words(op).iter()));
    }

    /// The text of a call's script.
    pub fn text(&self, index: usize) -> &[u8] {
        &self.texts[index]
    }

    /// Forgets the calls and keeps the buffers.
    pub fn clear(&mut self) {
        self.ops.clear();
        self.texts.clear();
    }
}

/// A flag of a call, which no script can declare: see [`CallList::report_changes`].
pub(super) const REPORTS_CHANGES: ScriptFlags = ScriptFlags(1 << 7);

/// First bytes of answers that are more than a reply, or less. No reply begins so.
pub(super) const NEEDS_LOCKS: u8 = 1;
pub(super) const NEEDS_TEXT: u8 = 2;
const HAS_NOTICES: u8 = 3;

/// What became of a call.
#[derive(Debug)]
pub enum CallAnswer<'a> {
    /// It has taken effect, or was refused: its reply, and what it has to tell others.
    Reply(&'a [u8], Notices<'a>),
    /// It has not run: it needs a transaction.
    NeedsLocks,
    /// It has not run: the Bucket does not know the script.
    NeedsText,
}

impl CallAnswer<'_> {
    /// Reads an answer.
    pub fn read(answer: &[u8]) -> CallAnswer<'_> {
        match answer {
            [NEEDS_LOCKS] => CallAnswer::NeedsLocks,
            [NEEDS_TEXT] => CallAnswer::NeedsText,
            [HAS_NOTICES, rest @ ..] => {
                let (notices, reply) = counted(rest).unwrap_or((b"", b"-ERR a damaged answer\r\n"));
                CallAnswer::Reply(reply, Notices(notices))
            }
            reply => CallAnswer::Reply(reply, Notices(b"")),
        }
    }
}

/// What a script tells others. That waits until it has taken effect, so it is told once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Notice<'a> {
    /// `PUBLISH`: a channel and a message.
    Publish(&'a [u8], &'a [u8]),
    /// `SPUBLISH`.
    PublishToShard(&'a [u8], &'a [u8]),
    /// `redis.log`: a level from 0 (debug) to 3 (warning), and a line.
    Log(u8, &'a [u8]),
    /// For `ACL LOG`: what the script was denied.
    Denied(DenialReason, &'a [u8]),
    /// For `CLIENT TRACKING ... NOLOOP`: one command of the script changed this key.
    Changed(&'a [u8]),
}

impl Notice<'_> {
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let (kind, subject, text) = match &self {
            Notice::Publish(channel, message) => (0, *channel, *message),
            Notice::PublishToShard(channel, message) => (1, *channel, *message),
            Notice::Log(level, line) => (2, std::slice::from_ref(level), *line),
            Notice::Denied(reason, object) => (3 + *reason as u8, &[][..], *object),
            Notice::Changed(key) => (u8::MAX, *key, &[][..]),
        };
        out.push(kind);
        for part in [subject, text] {
            out.extend_from_slice(&(part.len() as u32).to_le_bytes());
            out.extend_from_slice(part);
        }
    }
}

/// The notices of a call, in order.
#[derive(Debug)]
pub struct Notices<'a>(&'a [u8]);

impl<'a> Iterator for Notices<'a> {
    type Item = Notice<'a>;

    fn next(&mut self) -> Option<Notice<'a>> {
        let (kind, rest) = self.0.split_first()?;
        let (subject, rest) = counted(rest)?;
        let text;
        (text, self.0) = counted(rest)?;
        Some(match kind {
            0 => Notice::Publish(subject, text),
            1 => Notice::PublishToShard(subject, text),
            2 => Notice::Log(*subject.first()?, text),
            &u8::MAX => Notice::Changed(subject),
            _ => Notice::Denied(*DenialReason::ALL.get(usize::from(kind - 3))?, text),
        })
    }
}

/// Puts notices before the reply that `begun` at this place.
pub(super) fn enclose(notices: &[u8], out: &mut Vec<u8>, begun: usize) {
    if !notices.is_empty() {
        let length = (notices.len() as u32).to_le_bytes();
        out.splice(begun..begun, [&[HAS_NOTICES][..], &length, notices].concat());
    }
}

/// Bytes behind their number, and what follows them.
fn counted(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}
