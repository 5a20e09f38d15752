//! The checks of a running cluster, from the status of its nodes.

use super::findings::Findings;
use super::machine::check_certificate;
use quorate_base::archive::ClusterRole;
use quorate_console::health::{HealthLevel, best_report, numbered};
use quorate_console::status_page::StatusPage;
use quorate_sys::clock::wall_clock;
use quorate_tools::admin::NodeSurvey;
use quorate_tools::output::FailureKind;

/// The difference between two nodes' clocks, in ms, above which TTLs become visibly wrong.
const SKEW_MAX_MS: i64 = 500;

/// Runs the checks.
pub(super) fn examine(nodes: &[NodeSurvey], findings: &mut Findings) {
    let members = Vec::from_iter(nodes.iter().map(|node| (node.id, node.status.as_ref())));
    let pages = Vec::from_iter(members.iter().filter_map(|(_, page)| *page));
    if let Some(health) = StatusPage::assess(&members) {
        let advice = format!("{} See `quorate status`.", health.sentence);
        match health.level {
            HealthLevel::Healthy => findings.ok("cluster", health.sentence),
            HealthLevel::Degraded => findings.warn("cluster", advice),
            HealthLevel::Forming if health.unavailable.is_empty() => {
                findings.warn("cluster", advice)
            }
            _ => findings.error("cluster", FailureKind::Degraded.with(advice)),
        }
    }
    check_peers(&pages, findings);
    check_clocks(nodes, findings);
    let expiries = pages.iter().filter_map(|page| Some((page.own.certificate_expires?, page.node)));
    if let Some((expires, node)) = expiries.min() {
        check_certificate(node, expires, findings);
    }
    for StatusPage { node, own, .. } in &pages {
        if own.disk.is_some_and(|disk| disk.low) {
            findings.warn("disk", format!("node {node} is running out of disk; add space"));
        }
        if own.memory.full || own.memory.alarm {
            let problem =
                format!("node {node} rejects writes; delete keys, or add memory or nodes");
            findings.warn("memory", problem);
        }
    }
    check_archive(&pages, findings);
}

fn check_peers(pages: &[&StatusPage], findings: &mut Findings) {
    let mut is_connected = true;
    for page in pages {
        let lost = page.own.lost_peers();
        if !lost.is_empty() {
            is_connected = false;
            let (node, lost) = (page.node, numbered("node", lost));
            let remedy = "check that they run, and that no firewall blocks their peer ports";
            findings.warn("peers", format!("node {node} does not reach {lost}; {remedy}"));
        }
    }
    if is_connected {
        findings.ok("peers", "each responding node reaches all others");
    }
}

fn check_clocks(nodes: &[NodeSurvey], findings: &mut Findings) {
    let clocks = nodes.iter().filter_map(|node| Some((node.clock_ahead_ms?, node.id)));
    let Some(((least, slow), (most, fast))) = clocks.clone().min().zip(clocks.max()) else {
        return findings.skip("clocks", "no node has told its time; allow the user +time");
    };
    let skew = most.saturating_sub(least);
    let fact = match skew {
        0 => "the clocks agree".to_owned(),
        _ => format!("node {fast} is {skew} ms ahead of node {slow}"),
    };
    findings.judge("clocks", skew <= SKEW_MAX_MS, fact, "run NTP, or keys expire at wrong times");
}

fn check_archive(pages: &[&StatusPage], findings: &mut Findings) {
    let reports = pages.iter().filter_map(|page| page.own.archive.as_ref());
    let Some(archive) = best_report(reports) else {
        return findings
            .skip("archive", "there is none; set archive.url to be able to undo a FLUSHALL");
    };
    let remedy = "check that every node can reach and write archive.url, and see the nodes' logs";
    match (&archive.problem, archive.newest) {
        (Some(problem), _) if archive.role == ClusterRole::Fenced => {
            findings.warn("archive", problem)
        }
        (Some(problem), _) => findings.warn("archive", format!("{problem}; {remedy}")),
        (None, None) => findings.warn("archive", format!("nothing is restorable yet; {remedy}")),
        (None, Some(newest)) => {
            let age = wall_clock().0.saturating_sub(newest.0);
            let what = if archive.role.is_primary() { "restorable" } else { "applied" };
            let fact = format!("the newest {what} state is {} s old", age / 1000);
            findings.judge("archive", !archive.is_behind, fact, remedy);
        }
    }
}
