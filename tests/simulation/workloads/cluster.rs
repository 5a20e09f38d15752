//! The checks of a repaired cluster, after all workloads have finished.

use crate::client::{Checked, eventually, status};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::run::Context;
use futures::future::join_all;
use serde_json::Value as Json;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

/// The counts in `/status` that are 0 on an idle node.
const IDLE_METRICS: [&str; 5] = ["active", "unresolved", "lock_waiters", "queued_keys", "topics"];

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

/// Waits until each partition's leader has compared all slots of all voters, as for
/// `admin status --verify`. A difference ends the run as soon as a node logs it.
pub async fn compare_replicas(nodes: &[u16]) -> Checked {
    // The term and the lowest round of each partition's request.
    let mut requests = BTreeMap::new();
    eventually("replicas are compared", async || {
        let all = match statuses(nodes).await {
            Ok(all) => all,
            Err(reason) => return Ok(Err(reason)),
        };
        let mut result = Ok(());
        for (node, status) in nodes.iter().zip(&all) {
            for replica in replicas(status).filter(|one| one["comparison"].is_object()) {
                if let Err(problem) = check_compared(*node, replica, &mut requests).await {
                    result = Err(format!("partition {} on node {node}: {problem}", replica["id"]));
                }
            }
        }
        Ok(result)
    })
    .await
}

/// Checks that a replica knows of a complete round. Its leader requests one if none is under way.
async fn check_compared(
    node: u16,
    replica: &Json,
    requests: &mut BTreeMap<Option<u64>, (Option<u64>, u64)>,
) -> Result<(), String> {
    let (id, term, findings) =
        (replica["id"].as_u64(), replica["term"].as_u64(), &replica["comparison"]);
    let (request, result) = (requests.get(&id).copied(), &findings["requested"]);
    let is_answered = request.is_some_and(|(_, lowest)| result["round"].as_u64() >= Some(lowest));
    if is_answered && result["missing"][0].is_null() && findings["divergence"].is_null() {
        return Ok(());
    }
    if replica["role"] == "leader" && (is_answered || request.is_none_or(|(old, _)| old < term)) {
        let mut connection =
            Connection::open(node, CLIENT_PORT).await.map_err(|e| e.to_string())?;
        connection.queue(&["CLUSTER", "VERIFY", &replica["id"].to_string()]);
        if let Ok(quorate_resp::Value::Int(round @ 1..)) = connection.reply().await {
            requests.insert(id, (term, round as u64));
        }
    }
    Err(findings.to_string())
}

/// Makes each leader that responds quickly start a comparison of all slots. Unlike
/// [`compare_replicas`], this may run during faults, and so finds a difference before a later write
/// removes it.
pub async fn request_comparisons(context: &Context) {
    let request = async |node| {
        let status = status(node).await.ok()?;
        let mut connection = Connection::open(node, CLIENT_PORT).await.ok()?;
        for replica in replicas(&status).filter(|one| one["role"] == "leader") {
            connection.queue(&["CLUSTER", "VERIFY", &replica["id"].to_string()]);
            connection.reply().await.ok()?;
        }
        Some(())
    };
    let serving = context.machines().iter().filter(|machine| machine.is_serving());
    let requests = join_all(serving.map(|machine| request(machine.id)));
    let _ = timeout(Duration::from_secs(1), requests).await;
}
