//! `status --verify`: whether the copies of each partition hold the same.
//!
//! One logged operation a partition has all of its replicas work out a digest at the same place of the log
//! ([`quorate_store::tables`]). The digests come with the status of each node.

use super::{Cluster, Node, ask, availability, said, show};
use quorate_resp::Value;
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

/// How often is looked, and how many looks may bring nothing new.
const LOOK: Duration = Duration::from_millis(200);
const IDLE_LOOKS_MAX: u32 = 150;

/// The digests of a partition, by node.
type Digests = BTreeMap<u16, String>;

/// Has all replicas work out their digests, and compares them.
pub(super) fn compare(mut cluster: Cluster) -> Result<(), String> {
    // A partition whose nodes are all down would be missing from the comparison.
    let missing = availability::unavailable(&cluster.nodes);
    // It only tells this run from others.
    let token = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
    let wanted = voters(&cluster);
    for partition in wanted.keys() {
        let words = ["CLUSTER", "VERIFY", &partition.to_string(), &token];
        let mut answers = cluster.nodes.iter().filter(|node| node.status.is_some());
        let node = answers.next().ok_or("no node answers")?;
        match ask(&mut node.link()?, &words)? {
            Value::Simple(_) => {}
            other => return Err(format!("partition {partition}: {}", said(&other))),
        }
    }
    let (mut found, mut idle) = (BTreeMap::new(), 0);
    while idle < IDLE_LOOKS_MAX && count(&found) < wanted.values().map(BTreeSet::len).sum() {
        std::thread::sleep(LOOK);
        cluster.nodes.iter_mut().for_each(Node::look);
        let seen = digests(&cluster, &token);
        idle = if count(&seen) > count(&found) { 0 } else { idle + 1 };
        found = seen;
    }
    tell(&wanted, &found)?;
    if missing.is_empty() { Ok(()) } else { Err(availability::describe(&missing)) }
}

fn count(found: &BTreeMap<u64, Digests>) -> usize {
    found.values().map(BTreeMap::len).sum()
}

fn replicas(node: &Node) -> impl Iterator<Item = &Json> {
    let status = node.status.as_ref();
    status.and_then(|status| status["replicas"].as_array()).into_iter().flatten()
}

/// The nodes that hold each partition, as any of them says.
fn voters(cluster: &Cluster) -> BTreeMap<u64, BTreeSet<u16>> {
    let mut wanted: BTreeMap<u64, BTreeSet<u16>> = BTreeMap::new();
    for one in cluster.nodes.iter().flat_map(replicas) {
        let voters = one["voters"].as_array().into_iter().flatten();
        let voters = voters.filter_map(|node| u16::try_from(node.as_u64()?).ok());
        wanted.entry(one["id"].as_u64().unwrap_or_default()).or_default().extend(voters);
    }
    wanted
}

fn digests(cluster: &Cluster, token: &str) -> BTreeMap<u64, Digests> {
    let mut found: BTreeMap<u64, Digests> = BTreeMap::new();
    for node in &cluster.nodes {
        for one in replicas(node).filter(|one| one["verified"][0] == token) {
            let digest = one["verified"][1].as_str().unwrap_or_default().to_owned();
            found
                .entry(one["id"].as_u64().unwrap_or_default())
                .or_default()
                .insert(node.id, digest);
        }
    }
    found
}

fn tell(
    wanted: &BTreeMap<u64, BTreeSet<u16>>,
    found: &BTreeMap<u64, Digests>,
) -> Result<(), String> {
    let (mut lines, mut equal, none) = (Vec::new(), 0, Digests::new());
    for (partition, nodes) in wanted {
        let digests = found.get(partition).unwrap_or(&none);
        let missing: Vec<String> =
            nodes.iter().filter(|node| !digests.contains_key(node)).map(u16::to_string).collect();
        let different: BTreeSet<&String> = digests.values().collect();
        if different.len() > 1 {
            let told: Vec<String> =
                digests.iter().map(|(node, digest)| format!("node {node} {digest}")).collect();
            lines.push(format!("partition {partition}: copies DIFFER: {}", told.join(", ")));
        } else if !missing.is_empty() {
            lines.push(format!(
                "partition {partition}: no digest from nodes {}",
                missing.join(", ")
            ));
        } else {
            equal += 1;
        }
    }
    show(&format!("{equal} of {} partitions: all copies hold the same", wanted.len()))?;
    if lines.is_empty() { Ok(()) } else { Err(lines.join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digests(of: &[(u16, &str)]) -> BTreeMap<u64, Digests> {
        BTreeMap::from([(4, of.iter().map(|(node, digest)| (*node, (*digest).into())).collect())])
    }

    #[test]
    fn a_copy_that_differs_or_is_silent_is_told() {
        let wanted = BTreeMap::from([(4, BTreeSet::from([1, 2, 3]))]);
        assert!(tell(&wanted, &digests(&[(1, "a"), (2, "a"), (3, "a")])).is_ok());
        let differ = tell(&wanted, &digests(&[(1, "a"), (2, "b"), (3, "a")])).unwrap_err();
        assert!(differ.contains("partition 4: copies DIFFER: node 1 a, node 2 b"), "{differ}");
        let silent = tell(&wanted, &digests(&[(1, "a"), (2, "a")])).unwrap_err();
        assert_eq!(silent, "partition 4: no digest from nodes 3");
    }
}
