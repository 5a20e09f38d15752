//! `status --verify`: checks that the replicas of each raft partition have identical data.
//!
//! The tool appends one operation to each partition's log, so that all replicas compute a digest at
//! the same log position ([`quorate_store::tables`]). Each node then reports its digests in its
//! status.

use super::progress::{Progress, Unit};
use super::{Cluster, Node, availability, call, show, unexpected_reply};
use quorate_resp::Value;
use quorate_transport::socket::blocking;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// The interval between status polls. Polling stops after `IDLE_POLLS_MAX` consecutive polls
/// without a new digest.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const IDLE_POLLS_MAX: u32 = 150;

/// The digests of a partition, by node.
type Digests = BTreeMap<u16, String>;

/// Makes all replicas compute their digests, and compares them. Fails if digests differ, a voter
/// reports none, or a partition is unavailable.
pub(super) fn compare(mut cluster: Cluster) -> Result<(), String> {
    // A partition whose nodes are all down would be missing from the comparison.
    let missing = availability::unavailable(&cluster.nodes);
    // The token only needs to distinguish this run from other runs.
    let token = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
    let wanted = voters(&cluster);
    for partition in wanted.keys() {
        let args = ["CLUSTER", "VERIFY", &partition.to_string(), &token];
        let mut answers = cluster.nodes.iter().filter(|node| node.status.is_some());
        let node = answers.next().ok_or("no node is reachable")?;
        match call(&mut node.link()?, &args)? {
            Value::Simple(_) => {}
            other => return Err(format!("partition {partition}: {}", unexpected_reply(&other))),
        }
    }
    let (mut found, mut idle) = (BTreeMap::new(), 0);
    let replicas = wanted.values().map(BTreeSet::len).sum();
    let progress = Progress::new("verifying", Unit::Replicas, Some(replicas as u64));
    while idle < IDLE_POLLS_MAX && count(&found) < replicas {
        blocking::sleep(POLL_INTERVAL);
        cluster.nodes.iter_mut().for_each(Node::refresh_status);
        let seen = digests(&cluster, &token);
        idle = if count(&seen) > count(&found) { 0 } else { idle + 1 };
        found = seen;
        progress.set_position(count(&found) as u64);
    }
    drop(progress);
    report(&wanted, &found)?;
    if missing.is_empty() { Ok(()) } else { Err(availability::describe(&missing)) }
}

fn count(found: &BTreeMap<u32, Digests>) -> usize {
    found.values().map(BTreeMap::len).sum()
}

/// Returns the voters of each partition, as the union of all nodes' reports. A digest is expected
/// from each of them.
fn voters(cluster: &Cluster) -> BTreeMap<u32, BTreeSet<u16>> {
    let mut wanted: BTreeMap<u32, BTreeSet<u16>> = BTreeMap::new();
    for one in cluster.nodes.iter().flat_map(Node::replicas).filter(|one| !one.retiring) {
        wanted.entry(one.id).or_default().extend(&one.voters);
    }
    wanted
}

fn digests(cluster: &Cluster, token: &str) -> BTreeMap<u32, Digests> {
    let mut found: BTreeMap<u32, Digests> = BTreeMap::new();
    for node in &cluster.nodes {
        for one in node.replicas() {
            if let Some([_, digest]) = one.verified.as_ref().filter(|[run, _]| run == token) {
                found.entry(one.id).or_default().insert(node.id, digest.clone());
            }
        }
    }
    found
}

fn report(
    wanted: &BTreeMap<u32, BTreeSet<u16>>,
    found: &BTreeMap<u32, Digests>,
) -> Result<(), String> {
    let (mut lines, mut equal, none) = (Vec::new(), 0, Digests::new());
    for (partition, nodes) in wanted {
        let digests = found.get(partition).unwrap_or(&none);
        let missing: Vec<String> =
            nodes.iter().filter(|node| !digests.contains_key(node)).map(u16::to_string).collect();
        let different: BTreeSet<&String> = digests.values().collect();
        if different.len() > 1 {
            let by_node: Vec<String> =
                digests.iter().map(|(node, digest)| format!("node {node} {digest}")).collect();
            lines.push(format!("partition {partition}: replicas DIFFER: {}", by_node.join(", ")));
        } else if !missing.is_empty() {
            lines.push(format!(
                "partition {partition}: no digest from nodes {}",
                missing.join(", ")
            ));
        } else {
            equal += 1;
        }
    }
    show(&format!("{equal} of {} partitions: all replicas match", wanted.len()))?;
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digests(of: &[(u16, &str)]) -> BTreeMap<u32, Digests> {
        BTreeMap::from([(4, of.iter().map(|(node, digest)| (*node, (*digest).into())).collect())])
    }

    #[test]
    fn differing_or_missing_digest_is_reported() {
        let wanted = BTreeMap::from([(4, BTreeSet::from([1, 2, 3]))]);
        assert!(report(&wanted, &digests(&[(1, "a"), (2, "a"), (3, "a")])).is_ok());
        let differ = report(&wanted, &digests(&[(1, "a"), (2, "b"), (3, "a")])).unwrap_err();
        assert!(differ.contains("partition 4: replicas DIFFER: node 1 a, node 2 b"), "{differ}");
        let silent = report(&wanted, &digests(&[(1, "a"), (2, "a")])).unwrap_err();
        assert_eq!(silent, "partition 4: no digest from nodes 3");
    }
}
