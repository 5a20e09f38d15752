//! Generates the reference pages on the command line and on metrics from the binary, and fails if
//! the pages in `docs/reference` differ.
//!
//! To update the pages, run `UPDATE_GOLDENFILES=1 cargo test --test cluster reference::`.

use crate::harness::{Cluster, TIMEOUT, binary, eventually, http};
use std::collections::BTreeMap;
use std::fs;
use std::process::Command;

const CLI_INTRODUCTION: &str = "\
# Command line

`quorate --role ROLE` selects a role, and `quorate ROLE` is a short form. The default role is
`local`.

This page is generated from the output of `--help`
(`UPDATE_GOLDENFILES=1 cargo test --test cluster reference::`).
";

const METRICS_INTRODUCTION: &str = "\
# Metrics

Each node serves these metrics at `/metrics` on its HTTP port, in the Prometheus text format.
[Monitoring with Prometheus](../operating/monitoring.md) covers scraping, alerts and the meaning of
the latency histograms.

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
        let text = help(&[role]);
        page += &format!("\n## {role}\n\n```text\n{text}\n```\n");
        for command in names_under("Commands:", &text).into_iter().filter(|name| *name != "help") {
            let text = help(&[role, command]);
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
        let type_prefix = format!("# TYPE {name} ");
        let kind = metrics.lines().find_map(|line| line.strip_prefix(&type_prefix)).unwrap();
        let series = if kind == "histogram" { format!("{name}_count") } else { name.to_owned() };
        let labels = describe_labels(&metrics, &series);
        page += &format!("| `{name}` | {kind} | {labels} | {description} |\n");
    }
    check_page("metrics.md", &page);
}

/// Lists the labels of a metric, with the values of those that are the same on every node.
fn describe_labels(metrics: &str, name: &str) -> String {
    let prefix = format!("{name}{{");
    let sets = metrics.lines().filter_map(|line| line.strip_prefix(&prefix)?.split_once('}'));
    let mut labels: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (label, value) in
        sets.flat_map(|(set, _)| set.split(',')).flat_map(|pair| pair.split_once('='))
    {
        labels.entry(label).or_default().push(value.trim_matches('"'));
    }
    let describe = |(label, values): (&str, Vec<&str>)| match label {
        "class" | "kind" | "outcome" => format!("`{label}`: {}", values.join(", ")),
        _ => format!("`{label}`"),
    };
    labels.into_iter().map(describe).collect::<Vec<_>>().join(", ")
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
