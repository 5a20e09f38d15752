//! The wording of the health sentence: the problems, the risk to data, and the margin.

use super::HealthLevel;
use super::findings::{DataRisk, Findings, Observations};
use crate::layout::{ReplicationKind, TableLayout};
use crate::status::NodeCondition;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the sentence.
pub(super) fn compose(
    level: HealthLevel,
    layout: &[TableLayout],
    seen: &Observations<'_>,
    findings: &Findings,
) -> String {
    let (word, state) = match level {
        HealthLevel::Forming => {
            let missing: Vec<u16> = ids(seen, |node| seen.is_missing(node));
            let state = match missing.is_empty() {
                true => "the cluster is starting".to_owned(),
                false => format!("the cluster is waiting for {}", numbered("node", missing)),
            };
            return format!("Forming: {state}; it accepts no writes yet; no node may fail.");
        }
        HealthLevel::Healthy if seen.nodes.len() == 1 => ("Healthy", "the only node is up".into()),
        HealthLevel::Healthy => ("Healthy", format!("all {} nodes are up", seen.nodes.len())),
        HealthLevel::Degraded => ("Degraded", problems(seen, findings)),
        HealthLevel::Unavailable => ("Unavailable", problems(seen, findings)),
    };
    let more = if seen.responding().count() < seen.nodes.len() { "more " } else { "" };
    format!("{word}: {state}; {}; {}.", data(layout, findings), margin(findings, more))
}

/// Formats ascending numbers after a noun, such as `node 3` or `tables 0, 4-15`.
pub fn numbered<N: Into<u32>>(noun: &str, numbers: impl IntoIterator<Item = N>) -> String {
    let numbers: Vec<u32> = numbers.into_iter().map(Into::into).collect();
    let runs = numbers.chunk_by(|one, next| one.checked_add(1) == Some(*next));
    let runs = runs.map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run.iter().map(u32::to_string).collect(),
    });
    let plural = if numbers.len() == 1 { "" } else { "s" };
    format!("{noun}{plural} {}", runs.collect::<Vec<_>>().join(", "))
}

fn problems(seen: &Observations<'_>, findings: &Findings) -> String {
    let mut parts = Vec::new();
    let mut add = |nodes: Vec<u16>, state: &str| {
        let verb = if nodes.len() == 1 { "is" } else { "are" };
        if !nodes.is_empty() {
            parts.push(format!("{} {verb} {state}", numbered("node", nodes)));
        }
    };
    // Without a majority, the responding nodes may be the ones that are cut off.
    let is_minority = seen.responding().count() * 2 <= seen.nodes.len();
    let down = if is_minority { "down or cut off from here" } else { "down" };
    add(ids(seen, |node| !seen.is_running(node)), down);
    add(ids(seen, |node| seen.is_missing(node) && seen.is_running(node)), "not responding");
    for (condition, state) in [
        (NodeCondition::Starting, "starting"),
        (NodeCondition::Stopping, "stopping"),
        (NodeCondition::DiskStalled, "waiting for a stalled disk"),
        (NodeCondition::OutOfMemory, "rejecting writes for lack of memory"),
        (NodeCondition::DiskLow, "running out of disk space"),
        (NodeCondition::CertificateExpired, "using an expired certificate"),
    ] {
        add(ids(seen, |node| seen.condition(node) == condition), state);
    }
    let broken_links = |node: u16| {
        let others = seen.responding().filter(|other| seen.is_sound(*other));
        if seen.is_sound(node) {
            others.filter(|to| !seen.are_linked(node, *to)).count()
        } else {
            0
        }
    };
    // Blame the nodes with the most broken links: an isolated node, or both ends of one link.
    let most = seen.responding().map(broken_links).max().unwrap_or(0);
    add(ids(seen, |node| most > 0 && broken_links(node) == most), "cut off from other nodes");
    let is_explained = |node: u16| !seen.is_sound(node) || broken_links(node) > 0;
    add(ids(seen, |node| findings.behind.contains(&node) && !is_explained(node)), "catching up");
    if !findings.diverged.is_empty() {
        let partitions = numbered("partition", findings.diverged.iter().copied());
        parts.push(format!("the replicas of {partitions} differ (see `quorate admin divergence`)"));
    }
    if !findings.unavailable.is_empty() {
        let count = findings.unavailable.len();
        let plural = if count == 1 { "" } else { "s" };
        let tables = scope("of", &findings.unavailable_tables, findings);
        parts.push(format!("{count} partition{plural}{tables} cannot be served"));
    }
    parts.extend(findings.archive.as_ref().map(|archive| archive.problem.clone()));
    list(parts)
}

fn data(layout: &[TableLayout], findings: &Findings) -> String {
    let risks = findings.risks.iter().map(|(risk, tables)| {
        let (of, to) = (scope("of", tables, findings), scope("to", tables, findings));
        match risk {
            DataRisk::MemoryMissing => {
                format!("some keys{of} were only in a missing node's memory")
            }
            DataRisk::DiskMissing => format!("some keys{of} are only on a missing node's disk"),
            DataRisk::RecentWrites => format!("recent writes{to} may exist only on missing nodes"),
            DataRisk::FewCopies => format!("some keys{of} have too few up-to-date copies"),
            DataRisk::Diverged => format!("a failover may change some keys{of}"),
        }
    });
    if findings.has_risks() {
        let risks = risks.chain(findings.archive_risk().map(Into::into));
        return format!("data is at risk, because {}", list(risks.collect()));
    }
    let tables = |is_selected: fn(&TableLayout) -> bool| -> BTreeSet<u8> {
        layout.iter().filter(|one| is_selected(one)).flat_map(|one| one.tables.clone()).collect()
    };
    let unreplicated = [
        (tables(|one| is_single(one) && one.is_on_disk), "on disk"),
        (tables(|one| is_single(one) && !one.is_on_disk), "in memory"),
    ];
    let count: usize = unreplicated.iter().map(|(tables, _)| tables.len()).sum();
    let parts = unreplicated.iter().filter(|(tables, _)| !tables.is_empty());
    let parts = parts.map(|(tables, place)| {
        format!("each key{} has a single copy, {place}", scope("of", tables, findings))
    });
    match count {
        0 => "no data is at risk".to_owned(),
        _ if count == findings.may_fail.len() => list(parts.collect()),
        _ => format!("no replicated data is at risk, but {}", list(parts.collect())),
    }
}

/// Returns whether each key of the tables exists on only one node.
fn is_single(layout: &TableLayout) -> bool {
    layout.kind == ReplicationKind::Failover || layout.ranges.iter().all(|range| range.len() == 1)
}

/// Describes how many nodes may fail. Tables that survive more failures follow in parentheses.
fn margin(findings: &Findings, more: &str) -> String {
    let mut groups: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
    findings.may_fail.iter().for_each(|(table, n)| groups.entry(*n).or_default().push(*table));
    let (least, _) = groups.pop_first().unwrap_or_default();
    let first = match least {
        0 if more.is_empty() => "no node may fail".to_owned(),
        0 => "no more nodes may fail".to_owned(),
        1 => format!("1 {more}node may fail"),
        _ => format!("{least} {more}nodes may fail"),
    };
    if groups.is_empty() {
        return first;
    }
    let describe = |(count, tables)| format!("{count} for {}", numbered("table", tables));
    format!("{first} ({})", list(groups.into_iter().map(describe).collect()))
}

fn ids(seen: &Observations<'_>, is_selected: impl Fn(u16) -> bool) -> Vec<u16> {
    seen.nodes.keys().copied().filter(|node| is_selected(*node)).collect()
}

/// Returns a phrase such as ` of table 1`, or nothing if `tables` has all tables.
fn scope(preposition: &str, tables: &BTreeSet<u8>, findings: &Findings) -> String {
    match tables.len() == findings.may_fail.len() {
        true => String::new(),
        false => format!(" {preposition} {}", numbered("table", tables.iter().copied())),
    }
}

/// Joins phrases as in `a, b, and c`.
fn list(mut parts: Vec<String>) -> String {
    if let [_, .., last] = &mut parts[..] {
        last.insert_str(0, "and ");
    }
    parts.join(", ")
}
