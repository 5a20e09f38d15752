//! The commands that the audit log records, and what it records about them.
//!
//! A command is audited if its row has an [`AuditFn`]. That function describes the *target* of a
//! request, and must leave out secrets and values. For example, `ACL SETUSER ann >pw` has the
//! target `ann`, and `CONFIG SET requirepass pw` has the target `requirepass`.

use super::argv::Argv;
use quorate_base::ids::TableIndex;

/// The maximum length of a target in bytes, before escaping.
const TARGET_BYTES_MAX: usize = 200;

/// Returns the target of a request, given the selected table. Returns `None` if the request changes
/// nothing, as a dry run does.
pub(crate) type AuditFn = fn(Argv<'_>, TableIndex) -> Option<Vec<u8>>;

/// A class of records. Each has its own retention, so failed logins cannot displace a `FLUSHALL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditClass {
    /// An audited command that belongs to no other class.
    Action,
    /// A change of functions or scripts, which application users may also make.
    Code,
    /// An audited command that has returned an error.
    Failure,
    /// A command that the user's rules deny.
    Permission,
    /// A failed login or TLS handshake.
    Login,
}

impl AuditClass {
    /// All classes, in the order of their numbers.
    pub const ALL: [AuditClass; 5] =
        [Self::Action, Self::Code, Self::Failure, Self::Permission, Self::Login];

    /// Returns the number of records that the cluster keeps.
    pub const fn capacity(self) -> u64 {
        match self {
            AuditClass::Action => 10_000,
            _ => 1_000,
        }
    }
}

/// An audited request.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct AuditedAction {
    /// The command's full name, such as `acl|setuser`.
    pub name: String,
    /// The object of the command, such as a user's name. It may be empty.
    pub target: Vec<u8>,
}

impl AuditedAction {
    /// Creates an action, and shortens a long target.
    pub fn new(name: String, target: &[u8]) -> AuditedAction {
        let target = match target.split_at_checked(TARGET_BYTES_MAX) {
            Some((start, [_, ..])) => [start, b"..."].concat(),
            _ => target.to_vec(),
        };
        AuditedAction { name, target }
    }

    /// Returns the class of the action's record, unless it has failed.
    pub fn class(&self) -> AuditClass {
        match self.name.split_once('|') {
            Some(("function" | "script", _)) => AuditClass::Code,
            _ => AuditClass::Action,
        }
    }
}

/// For a command whose arguments are absent, secret or meaningless to a reader.
pub(crate) const NO_TARGET: Option<AuditFn> = Some(|_, _| Some(Vec::new()));

/// For a command on the selected table.
pub(crate) const TABLE: Option<AuditFn> = Some(|_, table| Some(format!("table {table}").into()));

/// For a subcommand whose first argument is the target.
pub(crate) const FIRST_ARGUMENT: Option<AuditFn> = Some(|argv, _| join(argv.from(2).take(1)));

/// For a subcommand whose arguments are all targets.
pub(crate) const ALL_ARGUMENTS: Option<AuditFn> = Some(|argv, _| join(argv.from(2)));

/// For a subcommand that takes names and values in turn.
pub(crate) const NAMES: Option<AuditFn> = Some(|argv, _| join(argv.from(2).step_by(2)));

/// Joins words with spaces, until the result is too long for a target. A word that looks like an
/// ACL password rule is hidden: in `ACL SETUSER >pw`, the operator has forgotten the name.
pub(crate) fn join<'a>(words: impl Iterator<Item = &'a [u8]>) -> Option<Vec<u8>> {
    let hide = |word: &'a [u8]| match word {
        [b'>' | b'<' | b'#' | b'!', ..] => &b"(hidden)"[..],
        _ => word,
    };
    let bytes = words.map(hide).flat_map(|word| b" ".iter().chain(word)).skip(1);
    Some(bytes.take(TARGET_BYTES_MAX + 1).copied().collect())
}
