//! Generates the reference pages on the command line and on metrics from the binary, and fails if
//! the pages in `docs/reference` differ.
//!
//! To update the pages, run `UPDATE_GOLDENFILES=1 cargo test --test cluster reference::`.

use crate::harness::{Cluster, TIMEOUT, binary, eventually, http};
use std::fs;
use std::process::Command;

const CLI_INTRODUCTION: &str = "\
# Command line

`quorate --role ROLE` selects a role, and `quorate ROLE` is a short form. The default role is
`local`. [Configuration](configuration.md) lists the former option names that are still accepted.

This page is generated from the output of `--help`
(`UPDATE_GOLDENFILES=1 cargo test --test cluster reference::`).
";

const METRICS_INTRODUCTION: &str = "\
# Metrics

Each node serves these metrics at `/metrics` on its HTTP port, in the Prometheus text format.
Counters start at zero when the node starts. `quorate_items` also has the label `table`.
[Health checks and monitoring](../operating/health.md) covers access and alerts.

This page is generated from a running node
(`UPDATE_GOLDENFILES=1 cargo test --test cluster reference::`).

| Metric | Type | Labels | Description |
| --- | --- | --- | --- |
";

#[test]
fn cli_page_matches_the_help_output() {
    let overview = help(&[]);
    let roles = names_under("Roles", &overview);
    assert!(roles.contains(&"node"), "no list of roles in {overview}");

    let mut page = format!("{CLI_INTRODUCTION}\n## quorate\n\n```text\n{overview}\n```\n");
    for role in roles {
        let text = help(&["--role", role]);
        page += &format!("\n## {role}\n\n```text\n{text}\n```\n");
        for command in names_under("Commands:", &text).into_iter().filter(|name| *name != "help") {
            let text = help(&["--role", role, command]);
            page += &format!("\n### {role} {command}\n\n```text\n{text}\n```\n");
        }
    }
    check_page("cli.md", &page);
}

#[test]
fn metrics_page_matches_a_running_node() {
    let cluster = Cluster::start_in_memory();
    let (_, metrics) = eventually("the node serves its metrics", TIMEOUT, || {
        http(cluster.ports(1).http, "/metrics").filter(|(status, _)| *status == 200)
    });

    let mut page = METRICS_INTRODUCTION.to_owned();
    for line in metrics.lines().filter_map(|line| line.strip_prefix("# HELP ")) {
        let (name, description) = line.split_once(' ').unwrap();
        let (type_prefix, sample_prefix) = (format!("# TYPE {name} "), format!("{name}{{"));
        let kind = metrics.lines().find_map(|line| line.strip_prefix(&type_prefix)).unwrap();
        let samples = metrics.lines().filter_map(|line| line.strip_prefix(&sample_prefix));
        let labels: Vec<String> =
            samples.map(|sample| format!("`{}`", sample.split_once('}').unwrap().0)).collect();
        page += &format!("| `{name}` | {kind} | {} | {description} |\n", labels.join(", "));
    }
    check_page("metrics.md", &page);
}

/// Returns the output of `--help` after `args`, wrapped at clap's default of 100 columns.
fn help(args: &[&str]) -> String {
    let output =
        Command::new(binary()).args(args).arg("--help").env_remove("COLUMNS").output().unwrap();
    assert!(output.status.success(), "--help failed after {args:?}");
    let text = String::from_utf8(output.stdout).unwrap();
    text.trim_end().lines().map(str::trim_end).collect::<Vec<_>>().join("\n")
}

/// Returns the first word of each entry in the section of `help` that starts with `heading`.
fn names_under<'a>(heading: &str, help: &'a str) -> Vec<&'a str> {
    let section = help.lines().skip_while(|line| !line.starts_with(heading)).skip(1);
    // Entries are indented by two spaces, and their continuation lines by more.
    let entries = section.map_while(|line| line.strip_prefix("  "));
    entries.filter_map(|entry| entry.split(' ').next()).filter(|name| !name.is_empty()).collect()
}

/// Asserts that `file` contains `page`. If `UPDATE_GOLDENFILES` is set, writes the file first.
fn check_page(file: &str, page: &str) {
    let path = format!("{}/docs/reference/{file}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(&path, page).unwrap();
    }
    let stored = fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(stored, page, "docs/reference/{file} is stale: set UPDATE_GOLDENFILES=1");
}
