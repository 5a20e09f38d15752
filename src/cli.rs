//! The command line. `--role X` selects a role, and each role has its own options.
//!
//! The role is removed from the arguments before they are parsed, so `--help` lists only that
//! role's options. The default role is `local`, which runs a whole cluster in one process for
//! experiments.

mod descriptors;
mod local;
mod node;
mod protection;
mod recover;
mod reload;
mod run;
mod server;
mod supervisor;

use clap::Command;
use quorate_tools::{admin, bench, certs, chat, client, output};
use std::ffi::OsString;
use std::process::ExitCode;

/// The version string that `--version` prints.
pub const VERSION: &str =
    concat!(env!("CARGO_PKG_VERSION"), " (commit ", env!("QUORATE_COMMIT"), ")");

/// The exit code for invalid arguments.
const USAGE: u8 = 2;

/// A mode of the binary: its name, description, options and entry point.
struct Role {
    name: &'static str,
    about: &'static str,
    command: fn() -> Command,
    run: fn(&clap::ArgMatches) -> ExitCode,
}

const ROLES: [Role; 8] = [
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
];

/// Runs the role selected by the arguments.
pub fn run(args: Vec<OsString>) -> ExitCode {
    let (name, rest) = match take_role(args) {
        Ok(chosen) => chosen,
        Err(problem) => {
            output::print_error(&problem);
            return ExitCode::from(USAGE);
        }
    };
    let wanted = name.as_deref().unwrap_or("local");
    let Some(role) = ROLES.iter().find(|role| role.name == wanted) else {
        let known: Vec<&str> = ROLES.iter().map(|role| role.name).collect();
        output::print_error(&format!(
            "unknown role '{wanted}': the roles are {}",
            known.join(", ")
        ));
        return ExitCode::from(USAGE);
    };
    let mut command = (role.command)();
    if name.is_none() {
        command = command.name("quorate").bin_name("quorate").after_help(roles());
    } else {
        command = command.bin_name(format!("quorate --role {}", role.name));
    }
    match command.version(VERSION).disable_version_flag(false).try_get_matches_from(rest) {
        Ok(matches) => (role.run)(&matches),
        Err(error) => {
            // clap reports `--help` and `--version` as errors that print to standard output.
            let code = ExitCode::from(if error.use_stderr() { USAGE } else { 0 });
            match error.print() {
                Err(problem) if !error.use_stderr() => output::failed(&problem, code),
                _ => code,
            }
        }
    }
}

fn roles() -> String {
    let mut text = String::from("Roles (for a role's options, run quorate --role ROLE --help):\n");
    for role in &ROLES {
        text += &format!("  {:6} {}\n", role.name, role.about);
    }
    text
}

/// Removes the role from the arguments. Accepts `--role X`, `--role=X`, or `X` as the first
/// argument.
fn take_role(args: Vec<OsString>) -> Result<(Option<String>, Vec<OsString>), String> {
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
    }
}
