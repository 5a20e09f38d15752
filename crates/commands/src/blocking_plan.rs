//! The planning of blocking commands: their validation, their wait conditions, and the attempt that
//! a woken client makes on one key.

use super::argv::{Argv, ArgvBuf};
use super::blocking::timeout;
use super::command::{Spec, counted_keys};
use super::error::CommandResult;
use super::lists::{MultiPop, list_end};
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
    let arg = match spec.name {
        "xread" | "xreadgroup" => return Ok(()),
        "blmove" if list_end(argv.get(3)).and(list_end(argv.get(4))).is_err() => return Ok(()),
        "blmpop" if MultiPop::parse(arguments(argv).op(0).args, 1).is_err() => return Ok(()),
        "bzmpop" if PopOptions::read(arguments(argv).op(0).args, 1).is_err() => return Ok(()),
        "blmpop" | "bzmpop" => argv.get(1),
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
    /// The maximum number of elements that the command consumes.
    pub elements: u32,
    /// The timeout in milliseconds. 0 means no timeout.
    pub ms: u64,
}

/// Parses a command's wait conditions. Returns `None` if the command does not block, or is invalid
/// and must reply with an error.
pub(super) fn parse_blocking_args(spec: &Spec, argv: Argv<'_>) -> Option<BlockingArgs> {
    let last = argv.len() - 1;
    let all = |arguments: Range<usize>, want: WaitCondition| {
        arguments.map(|at| (at, want.clone())).collect()
    };
    let (keys, elements, ms) = match spec.name {
        "blpop" | "brpop" => (all(1..last, WaitCondition::List), 1, timeout(argv.get(last)).ok()?),
        "blmove" | "brpoplpush" => {
            // An invalid `LEFT` or `RIGHT` argument is an immediate error.
            if spec.name == "blmove" {
                list_end(argv.get(3)).and(list_end(argv.get(4))).ok()?;
            }
            (all(1..2, WaitCondition::List), 1, timeout(argv.get(last)).ok()?)
        }
        "bzpopmin" | "bzpopmax" => {
            (all(1..last, WaitCondition::SortedSet), 1, timeout(argv.get(last)).ok()?)
        }
        "blmpop" | "bzmpop" => {
            let arguments = arguments(argv);
            let args = arguments.op(0).args;
            let (want, count) = match spec.name {
                "blmpop" => (WaitCondition::List, MultiPop::parse(args, 1).ok()?.count),
                _ => (WaitCondition::SortedSet, PopOptions::read(args, 1).ok()?.count),
            };
            let keys = 3..3 + counted_keys(args, 1).len();
            (all(keys, want), u32::try_from(count).unwrap_or(u32::MAX), timeout(args.get(0)).ok()?)
        }
        "xread" | "xreadgroup" => {
            let request = XreadRequest::read(argv, spec.name == "xreadgroup").ok()?;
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
            let count = u32::try_from(request.count).unwrap_or(u32::MAX);
            (keys.collect::<Option<_>>()?, count, request.block.filter(|ms| *ms < MS_MAX)?)
        }
        _ => return None,
    };
    Some(BlockingArgs { keys, elements, ms })
}

/// The exclusive upper limit of a timeout in milliseconds. Redis rejects deadlines that overflow
/// its clock.
const MS_MAX: u64 = i64::MAX as u64 - (1 << 42);

/// Returns a blocking pop rewritten to use only the key at argument index `at`, for an attempt on
/// the key whose turn the client has. Other commands are returned unchanged.
pub(super) fn on_one_key(spec: &Spec, argv: Argv<'_>, at: usize) -> ArgvBuf {
    let (key, last) = (argv.get(at), argv.len() - 1);
    match spec.name {
        "blpop" | "brpop" | "bzpopmin" | "bzpopmax" => {
            [argv.name(), key, argv.get(last)].into_iter().collect()
        }
        "blmpop" | "bzmpop" => {
            let keys = parse_numkeys(argv);
            [argv.name(), argv.get(1), b"1", key].into_iter().chain(argv.from(3 + keys)).collect()
        }
        _ => argv.from(0).collect(),
    }
}

/// Returns the `numkeys` argument of `BLMPOP` or `BZMPOP`, or 0 if it is invalid.
fn parse_numkeys(argv: Argv<'_>) -> usize {
    let keys = parse_int(argv.get(2));
    keys.and_then(|keys| usize::try_from(keys).ok()).unwrap_or(0)
}
