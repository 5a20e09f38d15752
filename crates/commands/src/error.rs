//! The error reply of a command, and the errors that several commands share.

use quorate_batch::machine::{TXN_COST_MAX, TXN_ELEMENTS_MAX};
use quorate_batch::refusal::Refusal;
use quorate_store::value::WrongType;
use quorate_txn::coordinator::GATHERED_KEYS_MAX;
use std::fmt;

/// The result of a handler. `Ok` means that the reply is written, and an error replaces the whole
/// reply.
pub type CommandResult<T = ()> = Result<T, CommandError>;

/// An error reply for the client. Its text starts with an error code, as in `ERR syntax error`. It
/// need not be UTF-8, because it may echo the client's arguments.
#[derive(Clone, Debug)]
pub struct CommandError(ErrorText);

/// Both variants hold thin pointers, so that every handler returns its result in two registers.
#[derive(Clone, Debug)]
enum ErrorText {
    Fixed(&'static &'static str),
    Built(Box<Box<[u8]>>),
}

const _: () = assert!(size_of::<CommandResult>() == 2 * size_of::<usize>());

impl CommandError {
    /// Creates an error without allocating, for use in a constant.
    pub(crate) const fn new(text: &'static &'static str) -> CommandError {
        CommandError(ErrorText::Fixed(text))
    }
}

impl AsRef<[u8]> for CommandError {
    fn as_ref(&self) -> &[u8] {
        match &self.0 {
            ErrorText::Fixed(text) => text.as_bytes(),
            ErrorText::Built(text) => text,
        }
    }
}

impl PartialEq for CommandError {
    fn eq(&self, other: &CommandError) -> bool {
        self.as_ref() == other.as_ref()
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(self.as_ref()))
    }
}

impl std::error::Error for CommandError {}

impl From<Vec<u8>> for CommandError {
    #[cold]
    #[inline(never)]
    fn from(text: Vec<u8>) -> CommandError {
        CommandError(ErrorText::Built(Box::new(text.into())))
    }
}

impl From<String> for CommandError {
    fn from(text: String) -> CommandError {
        text.into_bytes().into()
    }
}

impl From<&str> for CommandError {
    #[cold]
    #[inline(never)]
    fn from(text: &str) -> CommandError {
        text.as_bytes().to_vec().into()
    }
}

impl From<WrongType> for CommandError {
    #[inline]
    fn from(_: WrongType) -> CommandError {
        WRONG_TYPE
    }
}

impl From<CommandError> for Vec<u8> {
    fn from(error: CommandError) -> Vec<u8> {
        error.as_ref().to_vec()
    }
}

impl From<CommandError> for String {
    fn from(error: CommandError) -> String {
        error.to_string()
    }
}

pub(crate) const SYNTAX: CommandError = CommandError::new(&"ERR syntax error");

pub(crate) const WRONG_TYPE: CommandError =
    CommandError::new(&"WRONGTYPE Operation against a key holding the wrong kind of value");

/// The error for an argument that is not a valid integer.
pub const NOT_AN_INTEGER: CommandError =
    CommandError::new(&"ERR value is not an integer or out of range");

/// The error for `i64::MIN` as a count or rank, whose sign gives a direction.
pub(crate) const NOT_NEGATABLE: CommandError = CommandError::new(
    &"ERR value is out of range, value must between -9223372036854775807 and \
                             9223372036854775807",
);

/// The error for a missing or malformed reply from a partition.
pub(crate) const MALFORMED_REPLY: CommandError =
    CommandError::new(&"ERR a partition's reply is missing or malformed");

/// Returns the error message for a wrong number of arguments.
pub fn wrong_arity_text(name: &str) -> String {
    format!("ERR wrong number of arguments for '{name}' command")
}

/// The maximum number of bytes that an error echoes from an unknown command's name, and from its
/// arguments.
pub(crate) const ECHOED_BYTES_MAX: usize = 128;

/// Truncates an argument to `max` bytes or at its first NUL, as C's `printf` would. Error messages
/// that echo an argument use this to match Redis's.
pub(crate) fn clip(arg: &[u8], max: usize) -> &[u8] {
    let arg = &arg[..arg.len().min(max)];
    &arg[..memchr::memchr(0, arg).unwrap_or(arg.len())]
}

/// Returns the client-facing error message for a `Refusal`. A message that starts with `UNKNOWN`
/// means that the write may have been applied.
pub fn refusal_text(refusal: &Refusal) -> String {
    match refusal {
        Refusal::Unreachable(node) => {
            format!("CLUSTERDOWN node {node} cannot be reached: the command was not executed")
        }
        Refusal::Replaced => REPLACED.into(),
Refusal::ReadOnly => "READONLY You can't write against a cluster that is not the primary".into(),
Refusal::Loading => "LOADING the standby is loading from the archive".into(),
        Refusal::NotLeader => "TRYAGAIN the partition is served by another node".into(),
        Refusal::NoLeader(partition) if partition.is_closed() => {
            "TRYAGAIN the table is changing its storage class: the command was not executed".into()
        }
        Refusal::NoLeader(partition) => {
            format!("CLUSTERDOWN partition {partition} has no leader: the command was not executed")
        }
        Refusal::LeadershipLost(partition) => format!(
            "TRYAGAIN the leader of partition {partition} changed: the command was not executed"
        ),
        Refusal::Unknown(partition) => format!(
            "UNKNOWN the leader of partition {partition} was lost with the write in flight: it may have been applied"
        ),
        Refusal::TooManyKeys(keys) => format!(
            "ERR the command gathers {keys} keys on one node, but the limit is {GATHERED_KEYS_MAX}"
        ),
        Refusal::CostLimit => format!(
            "ERR the transaction is too large: it processes or returns more than {TXN_COST_MAX} bytes of \
             values, or gathers more than {TXN_ELEMENTS_MAX} elements on one node, or its JSON paths and Bloom \
             filters need too many steps: nothing was executed, so split it"
        ),
        Refusal::TooLong => "ERR the request or its reply is too large: request less data (the \
             limit is 128 MiB for a command that can repeat values, such as MGET, and otherwise \
             512 MiB)"
            .into(),
        Refusal::AppliedReplyTooLarge => {
            "UNKNOWN the write was applied, but its reply is too large to return".into()
        }
        Refusal::ReplyBudgetExceeded => "TRYAGAIN the replies in the same pipeline are too large: \
             retry, or pipeline fewer large reads"
            .into(),
        Refusal::Locked => {
            "TRYAGAIN timed out waiting for a locked key: retry, or raise limits.lock_wait".into()
        }
        Refusal::Contention => "TRYAGAIN the transaction was aborted by repeated lock conflicts".into(),
        Refusal::OutOfMemory => "OOM command not allowed when used memory > 'maxmemory'.".into(),
        Refusal::MemoryAlarm => "OOM command not allowed during a memory alarm: a node's process \
             is about to run out of memory; retry later, delete keys or add memory"
            .into(),
        Refusal::DiskAlarm => "OOM command not allowed during a disk alarm: the table's nodes are \
             about to run out of disk space; delete keys or grow their volumes"
            .into(),
        Refusal::Exhausted => "OOM the request needs more memory than the node can spare, and had no \
             effect: work on fewer or smaller values, or add memory"
            .into(),
        Refusal::Busy => "BUSY Redis is busy running a script. You can stop it with SCRIPT KILL or FUNCTION KILL.".into(),
        Refusal::Absent => {
            "TRYAGAIN this node was out of contact: the command was not executed".into()
        }
        Refusal::Fenced => {
            "CLUSTERDOWN the proxy has left this node: the command was not executed".into()
        }
        Refusal::Stopping => "CLUSTERDOWN the node is stopping".into(),
    }
}

const REPLACED: &str = "TRYAGAIN the partition was split or merged: the command was not executed";

/// Returns whether an encoded reply is the error for [`Refusal::Replaced`]. The client rarely gets
/// that error, because its Session plans the command again.
pub fn is_replaced(reply: &[u8]) -> bool {
    reply.strip_prefix(b"-").is_some_and(|text| text.starts_with(REPLACED.as_bytes()))
}

/// Returns the error for an unknown subcommand or invalid subcommand arguments. Redis uses this
/// wording when a handler detects the problem instead of the command table.
pub(crate) fn wrong_subcommand(container: &str, name: &[u8]) -> CommandError {
    let begin = b"ERR unknown subcommand or wrong number of arguments for '";
    let end = format!("'. Try {} HELP.", container.to_ascii_uppercase());
    [begin, clip(name, ECHOED_BYTES_MAX), end.as_bytes()].concat().into()
}
