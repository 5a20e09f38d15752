//! The checks of a repaired cluster, after all workloads have finished.

use crate::client::{Checked, ensure, eventually, status, tick};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use serde_json::Value as Json;
use std::collections::{BTreeMap, BTreeSet};

/// The counts in `/status` that are 0 on an idle node.
const IDLE_METRICS: [&str; 5] = ["active", "unresolved", "lock_waiters", "queued_keys", "topics"];

/// The digests of each partition, by node. A voter that has not reported one has `None`.
type Digests = BTreeMap<u64, BTreeMap<u64, Option<String>>>;

/// Checks that every node serves every partition, that replicas are equal, and that no transaction,
/// lock or key is left behind.
pub async fn check_cluster(nodes: &[u16]) -> Checked {
    for node in nodes {
        let pairs: Vec<String> = (0..32).map(|key| format!("probe{key} {node}")).collect();
        insist(*node, &[format!("MSET {}", pairs.join(" "))]).await?;
    }
    wait_until_idle(nodes).await?;
    compare_replicas(nodes).await?;
    // `FLUSHALL` needs every lock of every partition.
    insist(nodes[0], &["FLUSHALL".into()]).await?;
    wait_until_idle(nodes).await
}

/// Repeats a pipeline of commands on a node until none of them fails.
async fn insist(node: u16, lines: &[String]) -> Checked {
    let attempt = async || {
        let mut connection = Connection::open(node, CLIENT_PORT).await?;
        lines.iter().for_each(|line| connection.queue(&line.split(' ').collect::<Vec<_>>()));
        for line in lines {
            if let quorate_resp::Value::Error(error) = connection.reply().await? {
                return Err(std::io::Error::other(format!("{line} returns -{error}")));
            }
        }
        Ok(())
    };
    let describe = |error| format!("node {node}: {error}");
    eventually("progress", async || Ok(attempt().await.map_err(describe))).await
}

async fn statuses(nodes: &[u16]) -> Result<Vec<Json>, String> {
    futures::future::try_join_all(nodes.iter().copied().map(status)).await
}

fn replicas(status: &Json) -> impl Iterator<Item = &Json> {
    status["replicas"].as_array().into_iter().flatten()
}

async fn wait_until_idle(nodes: &[u16]) -> Checked {
    eventually("the cluster becomes idle", async || {
        Ok(statuses(nodes).await.and_then(|all| all.iter().try_for_each(check_idle)))
    })
    .await
}

fn check_idle(status: &Json) -> Result<(), String> {
    let node = &status["node"];
    if status["health"] != "ready" {
        return Err(format!("node {node} is {}: {}", status["health"], status["unavailable"]));
    }
    if let Some(name) = IDLE_METRICS.iter().find(|name| status["metrics"][name] != 0) {
        return Err(format!("node {node} has {name}: {}", status["metrics"][name]));
    }
    match replicas(status).find(|it| it["rebuilding"] == true || it["unresolved"] != 0) {
        Some(replica) => Err(format!("node {node} has the replica {replica}")),
        None => Ok(()),
    }
}

/// Makes all replicas compute a digest at the same log index, as `admin status --verify` does.
async fn compare_replicas(nodes: &[u16]) -> Checked {
    eventually("replicas catch up", async || {
        // A replica that receives a snapshot skips the request, so each attempt sends a new one.
        let token = format!("{:016x}", tick());
        let Ok(before) = statuses(nodes).await else { return Ok(Err("no status".into())) };
        let verify = |partition| format!("CLUSTER VERIFY {partition} {token}");
        insist(nodes[0], &digests(&before, &token).keys().map(verify).collect::<Vec<_>>()).await?;
        tokio::time::sleep(std::time::Duration::from_millis(500)).await;
        match statuses(nodes).await {
            Ok(after) => check_digests(&digests(&after, &token)),
            Err(reason) => Ok(Err(reason)),
        }
    })
    .await
}

fn digests(statuses: &[Json], token: &str) -> Digests {
    let mut digests = Digests::new();
    for status in statuses {
        for replica in replicas(status).filter(|one| one["retiring"] != true) {
            let nodes = digests.entry(replica["id"].as_u64().unwrap_or_default()).or_default();
            for voter in replica["voters"].as_array().into_iter().flatten() {
                nodes.entry(voter.as_u64().unwrap_or_default()).or_default();
            }
            let verified = &replica["verified"];
            let digest = (verified[0] == token).then(|| verified[1].to_string());
            nodes.insert(status["node"].as_u64().unwrap_or_default(), digest);
        }
    }
    digests
}

/// Fails if two digests of a partition differ. The inner error names a missing digest.
fn check_digests(digests: &Digests) -> Checked<Result<(), String>> {
    for (partition, nodes) in digests {
        let distinct: BTreeSet<&String> = nodes.values().flatten().collect();
        ensure!(distinct.len() <= 1, "equal replicas", "partition {partition}: {nodes:?}");
    }
    Ok(match digests.iter().find(|(_, nodes)| nodes.values().any(Option::is_none)) {
        Some((partition, nodes)) => Err(format!("partition {partition}: {nodes:?}")),
        None => Ok(()),
    })
}

#[test]
fn different_and_missing_digests_are_detected() {
    let check = |digests_by_node: [&str; 2]| {
        let statuses = [0, 1].map(|at| {
            let verified = digests_by_node[at].split(' ').collect::<Vec<_>>();
            let replica = serde_json::json!({ "id": 0, "voters": [0, 1], "verified": verified });
            serde_json::json!({ "node": at, "replicas": [replica] })
        });
        check_digests(&digests(&statuses, "new")).ok().map(|complete| complete.is_ok())
    };
    assert_eq!(check(["new a", "new a"]), Some(true));
    assert_eq!(check(["new a", "old b"]), Some(false));
    assert_eq!(check(["new a", "new b"]), None);
}
