//! An operator who moves leaders and keys, takes snapshots and inspects the nodes, and the clients
//! that look for a node through the Sentinel and cluster ports.

use super::{MIGRATION_TABLES, Workload};
use crate::client::{Checked, Client, Request, ensure, eventually, http, tick};
use crate::plan::{CLIENT_PORT, CLUSTER_PORT, SENTINEL_PORT, host};
use crate::run::Context;
use quorate_resp::Value;
use std::time::Duration;

const COMMANDS: [&str; 14] = [
    "ACL LIST",
    "ACL LOG",
    "FUNCTION STATS",
    "CLUSTER SNAPSHOT",
    "ROLE",
    "INFO everything",
    "CLIENT LIST",
    "CLIENT PAUSE 50 WRITE",
    "CONFIG SET notify-keyspace-events KEA",
    "CONFIG RESET *",
    "SCRIPT FLUSH",
    "SLOWLOG GET",
    "PUBSUB CHANNELS",
    "RANDOMKEY",
];

const PATHS: [&str; 5] = ["/metrics", "/health", "/readyz", "/series", "/status"];

/// The additional time for the reply to `MIGRATE`, each of whose steps can wait for a leader.
const MIGRATION_MAX: Duration = Duration::from_secs(30);

pub async fn run(context: &Context) -> Checked {
    futures::try_join!(administer(context), migrate(context), discover(context)).map(drop)
}

/// Runs administrative commands. The other workloads and the final checks find any harm.
async fn administer(context: &Context) -> Checked {
    let (shape, mut client) = (context.plan.shape, Client::new(context, "operator"));
    while client.proceed().await? {
        let node = 1 + client.rng.below(shape.nodes.into()) as u16;
        match client.rng.below(4) {
            // Clients may see errors during a transfer, as they do during a fault.
            0 if context.has_had_faults() => {
                let partition = client.rng.below(shape.partitions.into());
                let transfer = Request::new(format!("CLUSTER TRANSFER {partition} {node}"));
                client.call(transfer.allowing(&["ERR"])).await?;
                client.disconnect();
            }
            1 => drop(http(node, "GET", PATHS[client.rng.below(PATHS.len())]).await),
            _ => {
                let command = client.rng.pick(&COMMANDS);
                client.query(command).await?;
            }
        }
    }
    Ok(())
}

/// Moves keys to another table through another node. No key may vanish from both tables.
async fn migrate(context: &Context) -> Checked {
    let [mut source, mut target] = MIGRATION_TABLES.map(|table| {
        Client::new(context, format!("mover {table}")).with(format!("SELECT {table}"))
    });
    let mut written = Vec::new();
    while source.proceed().await? {
        let key = format!("moved:{}", tick());
        if source.query(format!("SET {key} v")).await?.is_none() {
            continue;
        }
        let node = host(1 + source.rng.below(context.plan.shape.nodes.into()) as u16);
        let line =
            format!("MIGRATE {node} {CLIENT_PORT} {key} {} 1000 REPLACE", MIGRATION_TABLES[1]);
        source
            .call(Request::new(line).blocking(MIGRATION_MAX).allowing(&["IOERR", "ERR Target"]))
            .await?;
        written.push(key);
    }
    for key in written {
        // The source comes first, because an abandoned `MIGRATE` may still be running.
        let exists = || Request::of(["EXISTS", &key]);
        let found = [source.insist(exists()).await?, target.insist(exists()).await?];
        ensure!(found.contains(&Value::Int(1)), "no lost write", "{key} is in neither table");
    }
    Ok(())
}

/// Uses the Sentinel and cluster ports. After the repairs, all Sentinels must name the same node,
/// and exactly one cluster port must serve a key.
async fn discover(context: &Context) -> Checked {
    let master = || Request::new("SENTINEL get-master-addr-by-name mymaster");
    let read = || Request::new("GET discovered").allowing(&["MOVED"]);
    let sentinel = || Client::new(context, "sentinel client").on_port(SENTINEL_PORT);
    let cluster = || Client::new(context, "cluster client").on_port(CLUSTER_PORT);
    let (mut pace, mut router) = (Client::new(context, "discovery"), cluster());
    let mut subscriber = sentinel().with("HELLO 3").with("SUBSCRIBE +switch-master");
    while pace.proceed().await? {
        subscriber.call(master()).await?;
        router.pipeline(&[read(), Request::new("CLUSTER SLOTS"), Request::new("DBSIZE")]).await?;
        // A node closes a connection that it has redirected once it leads that slot. Splits and new
        // nodes move leaders without a fault.
        if context.plan.workloads.contains(&Workload::Splits) || context.plan.membership.is_resized
        {
            router.disconnect();
        }
    }
    eventually("clients find a node after the faults end", async || {
        let (mut masters, mut reads) = (Vec::new(), Vec::new());
        for node in 1..=context.plan.shape.nodes {
            masters.push(sentinel().at(node).call(master()).await?.reply().cloned());
        }
        // These connections come last, because a Sentinel prefers a node to which the host is
        // connected.
        for node in 1..=context.plan.shape.nodes {
            reads.push(cluster().at(node).call(read()).await?.reply().cloned());
        }
        let agree =
            masters.iter().all(|one| matches!(one, Some(Value::Array(_))) && *one == masters[0]);
        let serving = reads.iter().flatten().filter(|reply| !reply.is_error()).count();
        Ok((agree && serving == 1).then_some(()).ok_or_else(|| format!("{masters:?}, {reads:?}")))
    })
    .await
}
