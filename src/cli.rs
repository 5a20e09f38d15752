//! The command line. The first argument or `--role X` selects a role, and each role has its own
//! options.
//!
//! The role is removed from the arguments before they are parsed, so `--help` lists only that
//! role's options. The default role is `local`, which runs a whole cluster in one process for
//! experiments.

mod descriptors;
mod doctor;
mod local;
mod manual;
mod node;
mod protection;
mod proxy;
mod recover;
mod reload;
mod run;
mod server;
mod supervisor;

use clap::Command;
use quorate_tools::output::{Failure, FailureKind};
use quorate_tools::{admin, bench, certs, chat, client, init, output};
use std::ffi::OsString;
use std::process::ExitCode;

/// The version string that `--version` prints.
pub const VERSION: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("QUORATE_COMMIT"), ")");

/// The first paragraph of the help and of the manual page.
const ABOUT: &str =
    "Quorate is a replicated, durable key-value store that speaks the Redis protocol";

/// A mode of the binary: its name, description, options and entry point.
struct Role {
    name: &'static str,
    about: &'static str,
    command: fn() -> Command,
    run: fn(&clap::ArgMatches) -> ExitCode,
}

const ROLES: [Role; 13] = [
    Role {
        name: "local",
        about: "Run a whole cluster in this process, on loopback (the default)",
        command: local::command,
        run: local::run,
    },
    Role {
        name: "server",
        about: "Run a single node on port 6379, like redis-server",
        command: server::command,
        run: server::run,
    },
    Role {
        name: "node",
        about: "Run one node of the cluster described by cluster.yaml",
        command: node::command,
        run: node::run,
    },
    Role {
        name: "proxy",
        about: "Hide failovers from the applications on this host",
        command: proxy::command,
        run: proxy::run,
    },
    Role {
        name: "client",
        about: "Open an interactive shell, like redis-cli",
        command: client::command,
        run: client::run,
    },
    Role {
        name: "admin",
        about: "Show cluster status, move leaders, back up and restore",
        command: admin::command,
        run: |matches| admin::run(matches, recover::force_recovery),
    },
    Role {
        name: "init",
        about: "Write the files of a secure cluster, in one directory per host",
        command: init::command,
        run: init::run,
    },
    Role {
        name: "doctor",
        about: "Check a configuration, this machine and a running cluster",
        command: doctor::command,
        run: doctor::run,
    },
    Role {
        name: "bench",
        about: "Benchmark a server that speaks the Redis protocol",
        command: bench::command,
        run: bench::run,
    },
    Role {
        name: "chat",
        about: "Run the chat server or its terminal client",
        command: chat::command,
        run: chat::run,
    },
    Role {
        name: "certs",
        about: "Generate a certificate authority and TLS certificates",
        command: certs::command,
        run: certs::run,
    },
    Role {
        name: "completions",
        about: "Print the completions for a shell",
        command: manual::completions_command,
        run: |matches| manual::print_completions(matches, all_roles()),
    },
    Role {
        name: "man",
        about: "Write the manual pages to a directory",
        command: manual::man_command,
        run: |matches| manual::write_pages(matches, all_roles()),
    },
];

/// The words that stand for a role's subcommand or an option, each with its description.
const SHORTCUTS: [(&str, &str); 3] = [
    ("status", "Show the cluster's health; the same as admin status"),
    ("help", "Print this help, or that of a role"),
    ("version", "Print the version"),
];

/// Runs the role selected by the arguments.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let (name, rest) = match take_role(args).and_then(expand_shortcut) {
        Ok(chosen) => chosen,
        Err(problem) => return FailureKind::Usage.with(problem).report(),
    };
    let wanted = name.as_deref().unwrap_or("local");
    let Some(role) = ROLES.iter().find(|role| role.name == wanted) else {
        let known = Vec::from_iter(ROLES.iter().map(|role| role.name)).join(", ");
        let problem = format!("unknown role '{wanted}': the roles are {known}");
        return FailureKind::Usage.with(problem).report();
    };
    let command = match name {
        None => (role.command)().name("quorate").bin_name("quorate").override_help(overview()),
        Some(_) => (role.command)().name("quorate").bin_name(format!("quorate {}", role.name)),
    };
    let wants_json = command.get_arguments().any(|option| option.get_id() == "json")
        && rest.iter().any(|arg| arg == "--json");
    match command.version(VERSION).disable_version_flag(false).try_get_matches_from(rest) {
        Ok(matches) => (role.run)(&matches),
        // clap reports `--help` and `--version` as errors.
        Err(help) if !help.use_stderr() => help.print().map_or_else(
            |problem| output::failed(&problem, ExitCode::SUCCESS),
            |()| ExitCode::SUCCESS,
        ),
        Err(error) => report_usage(&FailureKind::Usage.with(error), wants_json),
    }
}

fn report_usage(failure: &Failure, wants_json: bool) -> ExitCode {
    if wants_json {
        let json = serde_json::json!({ "ok": false, "messages": [], "error": failure.json() });
        // The exit code reports the failure even if this is lost.
        let _ = output::print_line(&format!("{json:#}"));
    } else {
        output::eprint_line(quorate_logging::redact(&failure.message).trim_end());
    }
    ExitCode::from(failure.kind as u8)
}

/// Returns the whole command line as one tree, for completions, manual pages and tests.
pub fn all_roles() -> Command {
    let role = |role: &Role| (role.command)().name(role.name);
    let status = admin::command().find_subcommand("status").cloned();
    let status = status.map(|status| status.args(admin::command().get_arguments()));
    Command::new("quorate")
        .about(ABOUT)
        .version(env!("CARGO_PKG_VERSION"))
        .subcommands(ROLES.iter().map(role).chain(status))
        .subcommand(Command::new("version").about("Print the version"))
}

/// Returns the help of `quorate` without a role.
fn overview() -> String {
    let mut text = format!(
        "{ABOUT}.\n\n\
         Usage: quorate ROLE [OPTIONS]\n       \
         quorate --role ROLE [OPTIONS]\n\n\
         Without a role, quorate runs the role local: a cluster of three nodes for experiments.\n\n\
         Roles (for a role's options, run quorate help ROLE):\n"
    );
    for role in &ROLES {
        text += &format!("  {:11} {}\n", role.name, role.about);
    }
    text += "\nShortcuts:\n";
    for (name, about) in SHORTCUTS {
        text += &format!("  {name:11} {about}\n");
    }
    text
}

/// A role's name, and the other arguments. The first of those is the program.
type Invocation = (Option<String>, Vec<OsString>);

/// Replaces one of the [`SHORTCUTS`] with what it stands for.
fn expand_shortcut((name, mut rest): Invocation) -> Result<Invocation, String> {
    let at = rest.len().min(1);
    match name.as_deref() {
        Some("status") => {
            rest.insert(at, "status".into());
            Ok((Some("admin".into()), rest))
        }
        Some("version") => {
            rest.insert(at, "--version".into());
            Ok((None, rest))
        }
        Some("help") => {
            rest.push("--help".into());
            take_role(rest).and_then(expand_shortcut)
        }
        _ => Ok((name, rest)),
    }
}

/// Removes the role from the arguments. Accepts `--role X`, `--role=X`, or `X` as the first
/// argument.
fn take_role(args: Vec<OsString>) -> Result<Invocation, String> {
    let mut rest: Vec<OsString> = Vec::with_capacity(args.len());
    let mut role = None;
    let mut args = args.into_iter();
    rest.extend(args.next());
    let mut first = true;
    while let Some(arg) = args.next() {
        let word = arg.to_str().unwrap_or_default();
        let chosen = if word == "--role" {
            let name = args.next().and_then(|name| name.into_string().ok());
            Some(name.ok_or("--role needs the name of a role")?)
        } else if let Some(name) = word.strip_prefix("--role=") {
            Some(name.to_owned())
        } else if first && !word.starts_with('-') && !word.is_empty() {
            Some(word.to_owned())
        } else {
            None
        };
        first = false;
        match chosen {
            Some(_) if role.is_some() => return Err("only one role may be given".into()),
            Some(name) => role = Some(name),
            None => rest.push(arg),
        }
    }
    Ok((role, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take(line: &str) -> Result<(Option<String>, Vec<OsString>), String> {
        take_role(line.split(' ').map(OsString::from).collect())
    }

    #[test]
    fn role_is_removed_from_arguments() {
        let role = |line: &str| take(line).unwrap().0;
        assert_eq!(role("quorate"), None);
        assert_eq!(role("quorate --port 9"), None);
        assert_eq!(role("quorate --role node --id 2").as_deref(), Some("node"));
        assert_eq!(role("quorate --id 2 --role=node").as_deref(), Some("node"));
        assert_eq!(role("quorate bench --port 9").as_deref(), Some("bench"));
        let (_, rest) = take("quorate --role node --id 2").unwrap();
        assert_eq!(rest, ["quorate", "--id", "2"]);
        assert!(take("quorate --role").is_err());
        assert!(take("quorate node --role local").is_err());
    }

    #[test]
    fn every_role_has_valid_options() {
        for role in &ROLES {
            (role.command)().version(VERSION).debug_assert();
        }
        all_roles().debug_assert();
    }
}
