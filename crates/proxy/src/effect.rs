//! Classifies commands by what a second execution would do.

use quorate_commands::acl::AclCommand;
use quorate_commands::argv::Argv;
use quorate_commands::describe::visit_keys;
use quorate_commands::pubsub::PubSubCall;
use quorate_commands::scripts::ScriptCommand;
use quorate_commands::spec::{ADMIN, NO_AUTH, Run, Spec, WRITE, full_name};

/// The effect of a command beyond its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandEffect {
    /// It has none, or a second execution adds none, as with `SCRIPT LOAD`.
    Repeatable,
    /// It may write keys, and then leaves a receipt.
    Write,
    /// It may change users, settings, functions or scripts. It then leaves a receipt in the catalog,
    /// unless it is queued: the receipt of a `MULTI` is logged before such a command runs.
    Catalog,
    /// It publishes a message, which leaves no receipt.
    Publish,
    /// It acts on a node, on another server or on the cluster's layout, which leaves no receipt.
    Administration,
}

impl CommandEffect {
    /// Returns the effect of a command. That of `EXEC` depends on the queued commands instead.
    pub fn of(spec: &Spec) -> CommandEffect {
        match spec.run {
            Run::PubSub(PubSubCall::Publish(_)) => CommandEffect::Publish,
            Run::Script(ScriptCommand::Call(_)) if spec.may_write() => CommandEffect::Write,
            Run::Script(ScriptCommand::Call(_) | ScriptCommand::Load) => CommandEffect::Repeatable,
            _ if spec.has(NO_AUTH) || spec.name == "monitor" => CommandEffect::Repeatable,
            Run::Acl(AclCommand::SetUser | AclCommand::DeleteUsers | AclCommand::Load)
            | Run::Script(
                ScriptCommand::Flush
                | ScriptCommand::LoadLibrary
                | ScriptCommand::DeleteLibrary
                | ScriptCommand::FlushLibraries
                | ScriptCommand::RestoreLibraries,
            ) => CommandEffect::Catalog,
            Run::Node(_) if spec.is_audited() && full_name(spec).starts_with("config|") => {
                CommandEffect::Catalog
            }
            Run::Data(_) if spec.has(WRITE) && !spec.has(ADMIN) => CommandEffect::Write,
            // The id of a client means another client on another node. The others could stall each node in turn.
            _ if spec.is_audited()
                || matches!(spec.name, "kill" | "unblock" | "pause" | "debug") =>
            {
                CommandEffect::Administration
            }
            _ if spec.has(WRITE)
                && (spec.data().is_none() || spec.has(ADMIN) && spec.keys.first == 0) =>
            {
                CommandEffect::Administration
            }
            _ if spec.has(WRITE) => CommandEffect::Write,
            _ => CommandEffect::Repeatable,
        }
    }

    /// Like [`CommandEffect::of`], but a `GEORADIUS` without a destination counts as the read that it is.
    pub fn of_call(spec: &Spec, argv: Argv<'_>) -> CommandEffect {
        let mut keys = 0;
        if spec.read_only_code().is_some() && spec.accepts_arity(argv.len()) {
            visit_keys(spec, argv, &mut |_| keys += 1);
        }
        if keys == 1 { CommandEffect::Repeatable } else { CommandEffect::of(spec) }
    }
}

/// Returns whether a reply is an error that another node, or a later attempt, may not give.
pub fn is_transient(reply: &[u8]) -> bool {
    const CODES: [&[u8]; 5] = [
        b"-CLUSTERDOWN ",
        b"-UNKNOWN ",
        b"-LOADING ",
        b"-READONLY ",
        b"-TRYAGAIN this node was out of contact",
    ];
    reply.first() == Some(&b'-') && CODES.iter().any(|code| reply.starts_with(code))
}

#[cfg(test)]
mod tests {
    use super::CommandEffect::{self, Administration, Catalog, Publish, Repeatable, Write};
    use quorate_commands::argv::ArgvBuf;
    use quorate_commands::spec;

    #[test]
    fn commands_are_classified() {
        let cases: [(CommandEffect, &[&str]); 5] = [
            (
                Repeatable,
                &[
                    "GET",
                    "INFO",
                    "AUTH",
                    "SCRIPT LOAD",
                    "EVAL_RO",
                    "CLIENT SETNAME",
                    "CONFIG GET",
                    "MONITOR",
                    "WATCH",
                ],
            ),
            (
                Write,
                &["SET", "BRPOP", "EVALSHA", "FCALL", "XREADGROUP", "GETEX", "MOVE", "FLUSHALL"],
            ),
            (
                Catalog,
                &["CONFIG SET", "CONFIG RESET", "ACL SETUSER", "FUNCTION LOAD", "SCRIPT FLUSH"],
            ),
            (Publish, &["PUBLISH", "SPUBLISH"]),
            (Administration, &["CLIENT KILL", "CLIENT PAUSE", "SHUTDOWN", "DEBUG", "MIGRATE"]),
        ];
        for (effect, commands) in cases {
            for command in commands {
                let spec = spec::find(ArgvBuf::from_iter(command.split(' ')).argv()).unwrap();
                assert_eq!(CommandEffect::of(spec), effect, "{command}");
            }
        }
    }
}
