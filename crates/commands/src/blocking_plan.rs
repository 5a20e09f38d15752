//! The planning of blocking commands: their validation, their wait conditions, and the attempt that
//! a woken client makes on one key.

use super::argv::{Argv, ArgvBuf};
use super::blocking::timeout;
use super::command::{Spec, WRITE};
use super::error::CommandResult;
use super::lists::{MultiPop, list_end};
use super::properties::{BlockingForm, PoppedType};
use super::sorted_sets::PopOptions;
use super::streams::parse_id;
use super::streams::read::XreadRequest;
use super::waits::WaitCondition;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_store::number::parse_int;
use std::ops::Range;

/// Validates the timeout of a blocking command before it runs as a multi-partition command in
/// steps. Returns `Ok` if another argument is invalid, because that error takes precedence and the
/// handler reports it.
pub(super) fn check(spec: &Spec, argv: Argv<'_>) -> CommandResult {
    let arg = match spec.blocking {
        Some(BlockingForm::Streams) => return Ok(()),
        Some(BlockingForm::Move { has_ends: true }) if !has_valid_ends(argv) => return Ok(()),
        Some(BlockingForm::MultiPop(popped)) if !is_valid_multi_pop(popped, argv) => return Ok(()),
        Some(BlockingForm::MultiPop(_)) => argv.get(1),
        _ => argv.get(argv.len() - 1),
    };
    timeout(arg).map(|_| ())
}

/// Returns a batch with one operation that holds the arguments after the command name. This lets
/// the handlers' parsers read an `Argv`.
fn arguments(argv: Argv<'_>) -> Batch {
    let mut arguments = Batch::new();
    let (partition, table) = (PartitionId(0), TableIndex::default());
    let head = OpHead { code: OpCode(0), partition, table, resp3: false, hash: 0 };
    arguments.push(head, argv.from(1));
    arguments
}

/// The wait conditions of a blocking command.
pub(super) struct BlockingArgs {
    /// The argument index of each key, and the data that the command needs from that key.
    pub keys: Vec<(usize, WaitCondition)>,
    /// The timeout in milliseconds. 0 means no timeout.
    pub ms: u64,
}

/// Parses a command's wait conditions. Returns `None` if the command does not block, or is invalid
/// and must reply with an error.
pub(super) fn parse_blocking_args(spec: &Spec, argv: Argv<'_>) -> Option<BlockingArgs> {
    let last = argv.len() - 1;
    let all = |arguments: Range<usize>, popped| {
        let want = match popped {
            PoppedType::List => WaitCondition::List,
            PoppedType::SortedSet => WaitCondition::SortedSet,
        };
        arguments.map(|at| (at, want.clone())).collect()
    };
    let (keys, ms) = match spec.blocking? {
        BlockingForm::Pop(popped) => (all(1..last, popped), timeout(argv.get(last)).ok()?),
        BlockingForm::Move { has_ends: true } if !has_valid_ends(argv) => return None,
        BlockingForm::Move { .. } => (all(1..2, PoppedType::List), timeout(argv.get(last)).ok()?),
        BlockingForm::MultiPop(popped) if !is_valid_multi_pop(popped, argv) => return None,
        BlockingForm::MultiPop(popped) => {
            (all(3..3 + key_count(argv), popped), timeout(argv.get(1)).ok()?)
        }
        BlockingForm::Streams => {
            let request = XreadRequest::read(argv, spec.has(WRITE)).ok()?;
            let first = request.first + 1;
            let want = |at: usize| match (request.group, argv.get(at + request.keys)) {
                (Some((group, _)), b">") => {
                    Some(WaitCondition::Group(group.to_vec(), request.claim))
                }
                // Reading a consumer's history never blocks.
                (Some(_), _) => None,
                (None, b"$") => Some(WaitCondition::Next),
                (None, b"+") => Some(WaitCondition::Last),
                (None, id) => parse_id(id, 0).ok().map(WaitCondition::After),
            };
            let keys = (first..first + request.keys).map(|at| Some((at, want(at)?)));
            (keys.collect::<Option<_>>()?, request.block.filter(|ms| *ms < MS_MAX)?)
        }
    };
    Some(BlockingArgs { keys, ms })
}

/// Returns the time in milliseconds for which a request may block, where 0 means no limit. Returns
/// `None` if the request does not block, or is invalid.
pub fn blocking_timeout_ms(spec: &Spec, argv: Argv<'_>) -> Option<u64> {
    spec.accepts_arity(argv.len()).then(|| Some(parse_blocking_args(spec, argv)?.ms))?
}

/// The exclusive upper limit of a timeout in milliseconds. Redis rejects deadlines that overflow
/// its clock.
const MS_MAX: u64 = i64::MAX as u64 - (1 << 42);

/// Returns a blocking pop rewritten to use only the key at argument index `at`, for an attempt on
/// the key whose turn the client has. Other commands are returned unchanged.
pub(super) fn on_one_key(spec: &Spec, argv: Argv<'_>, at: usize) -> ArgvBuf {
    let (key, last) = (argv.get(at), argv.len() - 1);
    match spec.blocking {
        Some(BlockingForm::Pop(_)) => [argv.name(), key, argv.get(last)].into_iter().collect(),
        Some(BlockingForm::MultiPop(_)) => {
            let keys = key_count(argv);
            [argv.name(), argv.get(1), b"1", key].into_iter().chain(argv.from(3 + keys)).collect()
        }
        _ => argv.from(0).collect(),
    }
}

fn has_valid_ends(argv: Argv<'_>) -> bool {
    list_end(argv.get(3)).and(list_end(argv.get(4))).is_ok()
}

/// Returns the `numkeys` argument of `BLMPOP` or `BZMPOP`, or 0 if it is invalid.
fn key_count(argv: Argv<'_>) -> usize {
    parse_int(argv.get(2)).and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0)
}

/// Returns whether the keys and options of `BLMPOP` or `BZMPOP` are valid.
fn is_valid_multi_pop(popped: PoppedType, argv: Argv<'_>) -> bool {
    let arguments = arguments(argv);
    match popped {
        PoppedType::List => MultiPop::parse(arguments.op(0).args, 1).is_ok(),
        PoppedType::SortedSet => PopOptions::read(arguments.op(0).args, 1).is_ok(),
    }
}
