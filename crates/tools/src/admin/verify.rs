//! `status --verify`: compares the replicas of each partition now.
//!
//! The cluster [compares its replicas](quorate_cluster::comparison) continuously, but a pass takes
//! minutes. The tool requests a round over all slots from each leader, and reads the results from
//! the nodes' statuses.

use super::progress::{Progress, Unit};
use super::{Cluster, availability, call, show, unexpected_reply};
use crate::output::{Failure, FailureKind};
use quorate_cluster::comparison::{name_nodes, name_versions};
use quorate_console::status::ReplicaStatus;
use quorate_resp::Value;
use quorate_transport::socket::blocking;
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval between status polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of polls after which the tool gives up on a partition without a leader.
const LEADERLESS_POLLS_MAX: u32 = 150;

/// The number of polls without any result after which the tool gives up. A round hashes about
/// 20 GiB in this time.
const IDLE_POLLS_MAX: u32 = 3_000;

/// The number of rounds that a partition gets. A replica misses one if it receives a snapshot.
const ROUNDS_MAX: u32 = 3;

/// The state of one partition's check.
#[derive(Default)]
struct Check {
    /// The leader's term and the lowest round that answers the request.
    request: Option<(u64, u64)>,
    replicas: u64,
    rounds: u32,
    leaderless_polls: u32,
    outcome: Option<Result<(), Failure>>,
}

/// Compares all replicas. Fails if they differ, a voter reports no digest, or a partition is
/// unavailable.
pub(super) fn compare(mut cluster: Cluster) -> Result<(), Failure> {
    // A partition whose nodes are all down would be missing from the comparison.
    let unavailable = availability::unavailable(&cluster.nodes);
    let (mut checks, mut idle, mut verified) = (BTreeMap::<u32, Check>::new(), 0, 0_u64);
    let total = cluster.compared().values().map(|one| one.voters.len() as u64).sum();
    let progress = Progress::new("verifying", Unit::Replicas, Some(total));
    loop {
        let compared = cluster.compared();
        // The children of a split take the place of their parent.
        checks.retain(|id, check| check.outcome.is_some() || compared.contains_key(id));
        for (id, replica) in compared {
            checks.entry(id).or_default().advance(&cluster, replica)?;
        }
        let finished = checks.values().filter(|check| check.outcome.is_some());
        let (is_done, replicas) =
            (finished.clone().count() == checks.len(), finished.map(|check| check.replicas).sum());
        idle = if replicas > std::mem::replace(&mut verified, replicas) { 0 } else { idle + 1 };
        if is_done || idle == IDLE_POLLS_MAX {
            break;
        }
        progress.set_position(replicas);
        blocking::sleep(POLL_INTERVAL);
        cluster.refresh_statuses();
    }
    drop(progress);
    report(checks)?;
    match unavailable.is_empty() {
        true => Ok(()),
        false => Err(availability::describe(&unavailable).into()),
    }
}

impl Check {
    /// Reads the partition's result, or requests a round if none is under way.
    fn advance(&mut self, cluster: &Cluster, replica: &ReplicaStatus) -> Result<(), Failure> {
        let Some(findings) = replica.comparison.as_ref().filter(|_| self.outcome.is_none()) else {
            return Ok(());
        };
        self.replicas = replica.voters.len() as u64;
        let is_answer = |round| self.request.is_some_and(|(_, lowest)| round >= lowest);
        let answer = findings.requested.as_ref().filter(|result| is_answer(result.round));
        let versions = replica.divergence().map(|divergence| &divergence.versions);
        if let Some(versions) =
            versions.or(answer.map(|one| &one.versions).filter(|all| all.len() > 1))
        {
            let problem = format!("replicas DIFFER: {}", name_versions(versions));
            self.outcome = Some(Err(FailureKind::Different.with(problem)));
        } else if answer.is_some_and(|result| result.missing.is_empty()) {
            self.outcome = Some(Ok(()));
        } else if let Some(result) = answer.filter(|_| self.rounds >= ROUNDS_MAX) {
            let problem = format!("no digest from {}", name_nodes(&result.missing));
            self.outcome = Some(Err(problem.into()));
        } else if answer.is_some() || self.request.is_none_or(|(term, _)| term < replica.term) {
            self.request = request_round(cluster, replica.id)?.map(|round| (replica.term, round));
            self.rounds += u32::from(self.request.is_some());
            self.leaderless_polls += u32::from(self.request.is_none());
            let is_late = self.leaderless_polls >= LEADERLESS_POLLS_MAX;
            self.outcome = is_late.then(|| Err(FailureKind::Failed.with("no leader")));
        }
        Ok(())
    }
}

/// Requests a round from a partition's leader. Returns `None` if no reachable node leads it.
fn request_round(cluster: &Cluster, partition: u32) -> Result<Option<u64>, Failure> {
    let Some(leader) = cluster.leader(partition) else { return Ok(None) };
    let mut link = cluster.responding(leader)?.link()?;
    match call(&mut link, &["CLUSTER", "VERIFY", &partition.to_string()])? {
        Value::Int(round) => Ok(u64::try_from(round).ok().filter(|round| *round > 0)),
        other => Err(unexpected_reply(&other).about(format!("partition {partition}"))),
    }
}

fn report(checks: BTreeMap<u32, Check>) -> Result<(), Failure> {
    let (total, mut lines, mut kind) = (checks.len(), Vec::new(), FailureKind::Failed);
    for (partition, check) in checks {
        let unfinished = || Err(FailureKind::Failed.with("the comparison has not finished"));
        if let Err(failure) = check.outcome.unwrap_or_else(unfinished) {
            lines.push(format!("partition {partition}: {}", failure.message));
            kind = if failure.kind == FailureKind::Different { failure.kind } else { kind };
        }
    }
    show(&match total {
        0 => "no partition has replicas that must be equal".to_owned(),
        _ if lines.is_empty() => format!("{total} of {total} partitions: all replicas match"),
        _ => format!("only {} of {total} partitions are known to match", total - lines.len()),
    })?;
    if kind == FailureKind::Different {
        lines.push("`quorate admin divergence` lists the keys".to_owned());
    }
    if lines.is_empty() { Ok(()) } else { Err(kind.with(lines.join("\n"))) }
}
