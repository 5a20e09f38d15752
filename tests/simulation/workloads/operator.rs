//! An operator who moves leaders, takes snapshots and inspects the nodes. The other workloads and
//! the final checks find any harm that this does.

use crate::client::{Checked, Client, Request, http};
use crate::run::Context;

const COMMANDS: [&str; 12] = [
    "CLUSTER SNAPSHOT",
    "CLUSTER SHARDS",
    "CLUSTER INFO",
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

pub async fn run(context: &Context) -> Checked {
    let (shape, mut client) = (context.scenario.shape, Client::new(context, "operator"));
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
