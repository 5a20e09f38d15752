//! Checks each `--option` in the book and the READMEs against the command-line parser.
//!
//! | Text | The option must belong to |
//! | --- | --- |
//! | `quorate admin promote --force`, `admin promote --force` or `promote --force` | That command |
//! | `--force` alone, in prose or in a command's output | A command that the page names, or [`EXCEPTIONS`] |
//! | `docker run --rm`, or another program's command line | Anything |

use clap::Command;
use std::fs;
use std::path::{Path, PathBuf};

/// By page, the options of other programs that appear without their program, and examples of errors.
const EXCEPTIONS: &[(&str, &[&str])] = &[
    (
        "docs/internals/simulation.md",
        &[
            "--break",
            "--fault",
            "--log",
            "--no-reduce",
            "--nodes",
            "--proxy",
            "--resize",
            "--workload",
        ],
    ),
    ("docs/migrating/export.md", &["--functions-rdb", "--rdb"]),
    ("docs/operating/kubernetes.md", &["--from-literal", "--set"]),
    ("docs/operating/runbooks.md", &["--force-new-cluster"]),
    ("docs/operating/tools.md", &["--insecure", "--sni"]),
    (
        "docs/performance/hosts.md",
        &["--binary", "--limit", "--load-host", "--only", "--remote-directory", "--ssh-config"],
    ),
    (
        "docs/performance/overview.md",
        &["--only", "--output", "--redraw", "--rounds", "--seconds", "--systems"],
    ),
    ("docs/start/standalone.md", &["--appendonly", "--memory", "quorate server --appendonly"]),
    ("docs/using/failover.md", &["--without-gossip", "--without-heartbeat", "--without-mingle"]),
    (
        "docs/using/frameworks.md",
        &["--concurrency", "--processes", "--threads", "--without-mingle"],
    ),
];

#[test]
fn every_documented_option_exists() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let readmes = ["", "deploy", "packages/npm", "packages/python"];
    let mut pages = Vec::from(readmes.map(|dir| root.join(dir).join("README.md")));
    add_pages(&root.join("docs"), &mut pages);
    // That page is generated from the parser.
    pages.retain(|page| !page.ends_with("reference/cli.md"));
    let mut problems = Vec::new();
    for page in pages {
        let name = page.strip_prefix(root).unwrap().to_str().unwrap();
        let allowed =
            EXCEPTIONS.iter().find(|(page, _)| *page == name).map_or(&[][..], |one| one.1);
        let unknown = unknown_options(&fs::read_to_string(&page).unwrap());
        let unknown = unknown.into_iter().filter(|option| !allowed.contains(&option.as_str()));
        problems.extend(unknown.map(|option| format!("{name}: {option}")));
    }
    assert!(
        problems.is_empty(),
        "fix these options, or name their command on the page:\n{}",
        problems.join("\n")
    );
}

#[test]
fn unknown_options_are_found_in_every_form() {
    for (page, expected) in [
        ("Run `admin\n--port 1`.", &["quorate admin --port"][..]),
        ("`promote --force --nodes 3`", &["quorate admin promote --nodes"]),
        ("Pass `--nosuch=1` or --other, not `--force`, to `promote`.", &["--nosuch", "--other"]),
        ("Give `admin status` the `--port`.", &["--port"]),
        ("```sh\nA=1 quorate --nodes 3 \\\n  --id 1 | jq --raw\n```", &["quorate local --id"]),
        ("```sh\nquorate --role node --id 1 --nodes 3\n```", &["quorate node --nodes"]),
        (
            "```sh\ndocker run --name quorate --rm quorate server --id\n```",
            &["quorate server --id"],
        ),
        ("```console\n$ git log --oneline\npass --nosuch\n```", &["--nosuch"]),
        ("`admin --url redis://h moves wait --json` and `cargo test --lib`", &[]),
    ] {
        assert_eq!(unknown_options(page), expected, "{page}");
    }
}

fn add_pages(dir: &Path, pages: &mut Vec<PathBuf>) {
    for path in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() {
            add_pages(&path, pages);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            pages.push(path);
        }
    }
}

/// Returns the options of a page that the parser lacks, each after its command if it has one.
fn unknown_options(page: &str) -> Vec<String> {
    let mut root = quorate::cli::all_roles();
    root.build();
    let (page, mut unknown) = (page.replace("\\\n", " "), Vec::new());
    let (mut named, mut bare) = (Vec::new(), Vec::new());
    for (text, is_code) in passages(&page) {
        for statement in text.split(['|', ';', '&', '(', ')']) {
            let words = statement.split_whitespace().map(|word| word.trim_matches(PUNCTUATION));
            let words = Vec::from_iter(words.filter(|word| !word.is_empty()));
            match arguments(&root, &words).filter(|_| is_code) {
                Some(arguments) => named.push(check_command(&root, arguments, &mut unknown)),
                None if is_code && words.first().is_some_and(|word| !word.starts_with('-')) => {}
                None => bare.extend(words.iter().filter_map(|word| option(word))),
            }
        }
    }
    bare.retain(|name| !named.iter().any(|command| has_option(command, name)));
    unknown.extend(bare.iter().map(|name| format!("--{name}")));
    unknown
}

const PUNCTUATION: [char; 9] = ['"', '\'', '`', ',', '.', ':', '[', ']', '$'];

/// Splits a page into pieces, and marks those that may be command lines. The others are prose,
/// comments and the output of commands.
fn passages(page: &str) -> Vec<(&str, bool)> {
    let mut passages = Vec::new();
    for (at, part) in page.split("```").enumerate() {
        if at % 2 == 0 {
            passages.extend(part.split('`').zip([false, true].into_iter().cycle()));
            continue;
        }
        for line in part.lines().skip(1) {
            let is_output = part.starts_with("console") && !line.starts_with('$')
                || line.trim_start().starts_with("quorate: ");
            let (code, comment) = line.split_once("# ").unwrap_or((line, ""));
            passages.extend([(code, !is_output), (comment, false)]);
        }
    }
    passages
}

/// Returns the arguments that Quorate receives, if `words` are a command line that runs it.
fn arguments<'a>(root: &Command, words: &'a [&'a str]) -> Option<&'a [&'a str]> {
    let is_role = |word: &str| word == "--role" || root.find_subcommand(word).is_some();
    let is_program =
        |word: &str| word.rsplit('/').next().unwrap().split(':').next() == Some("quorate");
    let start = words.iter().position(|word| !word.contains('=') && *word != "sudo")?;
    let (first, words) = (words[start], &words[start..]);
    // After another program, `quorate` may also be the name of a user, a container or a unit.
    if let Some(at) = words.windows(2).position(|pair| is_program(pair[0]) && is_role(pair[1])) {
        Some(&words[at + 1..])
    } else if is_program(first) {
        Some(&words[1..])
    } else if words.starts_with(&["cargo", "run"]) {
        Some(&words[words.iter().position(|word| *word == "--")? + 1..])
    } else {
        (is_role(first) || admin(root).find_subcommand(first).is_some()).then_some(words)
    }
}

/// Returns the command that `words` select, and adds the options that it lacks to `unknown`.
fn check_command<'a>(
    root: &'a Command,
    mut words: &[&str],
    unknown: &mut Vec<String>,
) -> &'a Command {
    let first = words.first().copied().unwrap_or_default();
    let role = words.windows(2).find(|pair| pair[0] == "--role").map_or(first, |pair| pair[1]);
    let mut command = match root.find_subcommand(role) {
        Some(command) => command,
        None if admin(root).find_subcommand(first).is_some() => admin(root),
        None => root.find_subcommand("local").unwrap(),
    };
    while let [word, rest @ ..] = words {
        words = rest;
        command = command.find_subcommand(word).unwrap_or(command);
        if let Some(name) = option(word).filter(|name| !has_option(command, name)) {
            unknown.push(format!("{} --{name}", command.get_bin_name().unwrap()));
        }
    }
    command
}

fn admin(root: &Command) -> &Command {
    root.find_subcommand("admin").unwrap()
}

/// Returns the name in a word such as `--name` or `--name=value`.
fn option(word: &str) -> Option<&str> {
    let name = word.strip_prefix("--")?.split('=').next()?;
    name.starts_with(|first: char| first.is_ascii_alphabetic()).then_some(name)
}

fn has_option(command: &Command, name: &str) -> bool {
    // Every role has these two, which are added when it runs.
    ["role", "version"].contains(&name)
        || command.get_arguments().any(|argument| argument.get_long() == Some(name))
}
