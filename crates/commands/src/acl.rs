//! Command specs for `ACL`, and the redaction of passwords in requests. `quorate_acl` implements
//! the commands.

use super::argv::Argv;
use super::audit;
use super::command::{
    ADMIN, CommandGroup, Doc, Flags, LOADING, NAMES_KEYS, NOSCRIPT, PLAIN, Run, STALE, SessionCall,
    Spec, help,
};
pub use super::command::{AclCommand, AclQuery};
use super::error::{CommandResult, SYNTAX, wrong_subcommand};
use super::key_spec::NO_KEYS;
use super::reply::Reply;

const fn doc(since: &'static str, summary: &'static str, syntax: &'static str) -> Doc {
    Doc {
        group: CommandGroup::Server,
        since,
        complexity: "O(N), where N is the number of rules",
        summary,
        syntax,
    }
}

const fn query(query: AclQuery) -> Run {
    Run::Acl(AclCommand::Query(query))
}

const FLAGS: Flags = NOSCRIPT | LOADING | STALE;

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "acl", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: ACL, bare: None },
        doc: doc("6.0.0", "Groups the subcommands for users and permissions.", ""), ..PLAIN },
];

#[rustfmt::skip]
const ACL: &[Spec] = &[
    Spec { name: "cat", arity: -2, flags: FLAGS, keys: NO_KEYS, run: query(AclQuery::Categories),
        doc: doc("6.0.0", "Lists the ACL categories, or the commands in one category.", "[category]"), ..PLAIN },
    Spec { name: "deluser", arity: -3, flags: ADMIN | FLAGS, keys: NO_KEYS, run: Run::Acl(AclCommand::DeleteUsers),
        doc: doc("6.0.0", "Deletes users and closes their connections on all nodes.", "username [username ...]"),
        audit: audit::ALL_ARGUMENTS, ..PLAIN },
    Spec { name: "dryrun", arity: -4, flags: ADMIN | FLAGS, keys: NO_KEYS, run: query(AclQuery::DryRun),
        doc: doc("7.0.0", "Checks whether a user may run a command.", "username command [arg [arg ...]]"), ..PLAIN },
    Spec { name: "genpass", arity: -2, flags: FLAGS, keys: NO_KEYS, run: Run::Acl(AclCommand::GeneratePassword),
        doc: doc("6.0.0", "Generates a random password.", "[bits]"), ..PLAIN },
    Spec { name: "getuser", arity: 3, flags: ADMIN | FLAGS, keys: NO_KEYS, run: query(AclQuery::User),
        doc: doc("6.0.0", "Returns a user's ACL rules.", "username"), ..PLAIN },
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("6.0.0", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "list", arity: 2, flags: ADMIN | FLAGS, keys: NO_KEYS, run: query(AclQuery::List),
        doc: doc("6.0.0", "Lists all users and their rules in ACL file format.", ""), ..PLAIN },
    Spec { name: "load", arity: 2, flags: ADMIN | FLAGS, keys: NO_KEYS, run: Run::Acl(AclCommand::Load),
        doc: doc("6.0.0", "Replaces the users on all nodes with those declared in this node's files.", ""),
        audit: audit::NO_TARGET, ..PLAIN },
    Spec { name: "log", arity: -2, flags: ADMIN | FLAGS | NAMES_KEYS, keys: NO_KEYS, run: Run::Acl(AclCommand::Log),
        doc: doc("6.0.0", "Returns or clears this node's log of denied requests.", "[count | RESET]"), ..PLAIN },
    Spec { name: "save", arity: 2, flags: ADMIN | FLAGS, keys: NO_KEYS, run: Run::Acl(AclCommand::Save),
        doc: doc("6.0.0", "Writes the users to this node's ACL file, if configured. Users are durable even without it.", ""), ..PLAIN },
    Spec { name: "setuser", arity: -3, flags: ADMIN | FLAGS, keys: NO_KEYS, run: Run::Acl(AclCommand::SetUser),
        doc: doc("6.0.0", "Creates or updates a user durably on all nodes.", "username [rule [rule ...]]"),
        audit: audit::FIRST_ARGUMENT, ..PLAIN },
    Spec { name: "users", arity: 2, flags: ADMIN | FLAGS, keys: NO_KEYS, run: query(AclQuery::Names),
        doc: doc("6.0.0", "Lists all user names.", ""), ..PLAIN },
    Spec { name: "whoami", arity: 2, flags: FLAGS, keys: NO_KEYS, run: Run::Session(whoami),
        doc: doc("6.0.0", "Returns the name of the connection's user.", ""), ..PLAIN },
];

impl AclCommand {
    /// Rejects an `AUTH`, `ACL GENPASS`, `ACL LOG` or `ACL CAT` with too many arguments, which the
    /// spec's arity cannot express. Writes the error reply and returns `false` in that case.
    pub fn check_arity(self, argv: Argv<'_>, reply: &mut Reply<'_>) -> bool {
        match self {
            _ if argv.len() <= 3 => return true,
            AclCommand::Auth => reply.error(&SYNTAX),
            AclCommand::GeneratePassword
            | AclCommand::Log
            | AclCommand::Query(AclQuery::Categories) => {
                reply.error(&wrong_subcommand("acl", argv.get(1)));
            }
            _ => return true,
        }
        false
    }
}

/// Returns the number of leading arguments, including the command name, that are safe to log or
/// display. The remaining arguments may contain a password.
pub fn public_arg_count(argv: Argv<'_>) -> usize {
    let is = |at: usize, arg: &str| argv.get(at).eq_ignore_ascii_case(arg.as_bytes());
    let behind = |args: &[&str]| (1..argv.len()).find(|at| args.iter().any(|arg| is(*at, arg)));
    let last = match () {
        () if is(0, "auth") => Some(0),
        () if is(0, "hello") => behind(&["auth"]).or((!is(2, "setname")).then_some(1)),
        () if is(0, "migrate") => behind(&["auth", "auth2"]),
        () if is(0, "acl") => behind(&["setuser", "dryrun"]),
        () if is(0, "config") => behind(&["requirepass", "masterauth"]),
        () => None,
    };
    last.map_or(argv.len(), |last| argv.len().min(last + 1))
}

/// Returns a request's arguments, with a placeholder for each that may contain a password.
pub fn redacted(argv: Argv<'_>) -> impl ExactSizeIterator<Item = &[u8]> {
    let public = public_arg_count(argv);
    (0..argv.len()).map(move |at| if at < public { argv.get(at) } else { b"(redacted)" })
}

fn whoami(call: SessionCall<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.bulk(call.client.user_name());
    Ok(())
}
