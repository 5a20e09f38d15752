//! The commands that the audit log records, and what it records about them.
//!
//! A command is audited if its row has an [`AuditFn`]. That function describes the *target* of a
//! request, and must leave out secrets and values. For example, `ACL SETUSER ann >pw` has the
//! target `ann`, and `CONFIG SET timeout 9` has the target `timeout`.

pub(crate) mod retention;

use super::argv::Argv;
use super::stats::runs;
use quorate_base::ids::TableIndex;
use quorate_base::schema::Schema;
use quorate_cluster::map::edit::{MapEdit, parse_edits};

/// The maximum length of a target in bytes, before escaping.
const TARGET_BYTES_MAX: usize = 200;

/// Returns the targets of a request, given the selected table. Each gets a record, so a request
/// that changes nothing, such as a dry run, has none.
pub(crate) type AuditFn = fn(Argv<'_>, TableIndex) -> Vec<Vec<u8>>;

/// A class of records. Each has its own retention, so failed logins cannot displace a `FLUSHALL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AuditClass {
    /// An audited command of an administrator, which is a user that may run `ACL SETUSER`, or an
    /// action on a node's host. Only this class has no protection against floods.
    Administration,
    /// An audited command of any other user.
    Action,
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
        [Self::Administration, Self::Action, Self::Failure, Self::Permission, Self::Login];

    /// Returns the number of records that the cluster keeps.
    pub const fn capacity(self) -> u64 {
        match self {
            AuditClass::Administration => 10_000,
            _ => 2_000,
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
}

/// For a command whose arguments are absent, secret or meaningless to a reader.
pub(crate) const NO_TARGET: Option<AuditFn> = Some(|_, _| vec![Vec::new()]);

/// For a command on the selected table.
pub(crate) const TABLE: Option<AuditFn> = Some(|_, table| vec![format!("table {table}").into()]);

/// For a command on all tables that share their partitions with the selected one.
pub(crate) const STORAGE_CLASS: Option<AuditFn> =
    Some(|_, table| vec![format!("the storage class of table {table}").into()]);

/// For a command without subcommands, whose first argument is the target.
pub(crate) const NAMED: Option<AuditFn> = Some(|argv, _| join(argv.from(1).take(1)));

/// For a subcommand whose first argument is the target.
pub(crate) const FIRST_ARGUMENT: Option<AuditFn> = Some(|argv, _| join(argv.from(2).take(1)));

/// For a subcommand whose arguments are all targets.
pub(crate) const ALL_ARGUMENTS: Option<AuditFn> = Some(|argv, _| join(argv.from(2)));

/// For a subcommand that takes names and values in turn.
pub(crate) const NAMES: Option<AuditFn> = Some(|argv, _| join(argv.from(2).step_by(2)));

/// Joins words with spaces. A word that does not fit starts another target, so a long name cannot
/// hide the later ones. A word that looks like an ACL password rule is hidden, as in
/// `ACL DELUSER ann >pw`. No user can have such a name.
pub(crate) fn join(words: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Vec<Vec<u8>> {
    let (mut full, mut target) = (Vec::new(), Vec::new());
    for word in words {
        let word = match word.as_ref() {
            [b'>' | b'<' | b'#' | b'!', ..] => b"(hidden)",
            word => &word[..word.len().min(TARGET_BYTES_MAX + 1)],
        };
        match target.len() {
            0 => {}
            len if len + 1 + word.len() <= TARGET_BYTES_MAX => target.push(b' '),
            _ => full.push(std::mem::take(&mut target)),
        }
        target.extend(word);
    }
    full.push(target);
    full
}

/// For `CLUSTER RECONFIGURE`. The edits are parsed, which removes any padding from their JSON.
pub(crate) const MAP_EDITS: Option<AuditFn> = Some(|argv, _| {
    if argv.len() > 3 {
        return Vec::new();
    }
    let edits = parse_edits(argv.get(2)).unwrap_or_default();
    join(edits.iter().flat_map(|edit| match edit {
        MapEdit::SetSchema(schema) if schema.is_valid() => describe_tables(schema),
        edit => Vec::from_iter(serde_json::to_string(edit)),
    }))
});

/// Describes each set of tables that have the same definition. The schema's JSON is too long.
fn describe_tables(schema: &Schema) -> Vec<String> {
    let describe = |first: TableIndex| {
        let definition = schema.definition(first);
        let same = TableIndex::all().filter(|table| schema.definition(*table) == definition);
        let same = Vec::from_iter(same.map(u8::from));
        let (class, options) = &definition;
        let name = options.name.as_ref().map(|name| format!(" '{name}'")).unwrap_or_default();
        let is_first = same.first() == Some(&first.into());
        is_first.then(|| format!("[tables {}{name}: {class}]", runs(same)))
    };
    TableIndex::all().filter_map(describe).collect()
}
