//! Changes of one table's storage class, while clients fill and empty the table.
//!
//! The operator never checks for keys, so only the cluster keeps a table with keys from moving.

use super::CHANGING_TABLE;
use crate::client::{Checked, Client, Request, ensure, status, tick};
use crate::faults::FaultKind;
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_base::class::{Class, Durability, TableMode};
use quorate_base::ids::{TableIndex, TableSet};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_resp::Value;
use std::time::Duration;
use tokio::time::sleep;

/// The errors of a closed table, and of an eventual table that lacks a replica.
const ERRORS: &[&str] = &["TRYAGAIN the table is changing", "NOREPLICAS"];

const SCRIPT: &str = "return redis.call('SET', KEYS[1], redis.call('EXISTS', KEYS[2]))";

pub async fn run(context: &Context) -> Checked {
    let is_durable = !context.plan.has_fault(FaultKind::LostDisk) && context.rng().bool();
    let writers = Client::mixed(context, "writer", 2).map(async |client| {
        let (mut client, mut keys) = (client.with(format!("SELECT {CHANGING_TABLE}")), Vec::new());
        while client.proceed().await? {
            let key = format!("key{}", tick());
            // The second key of a script may be in another partition, which needs a round of locks.
            let write = match is_durable && client.rng.one_in(2) {
                true => Request::of(["EVAL", SCRIPT, "2", &key, "other"]),
                false => Request::new(format!("SET {key} 1")),
            };
            let write = client.call(write.allowing(ERRORS)).await?;
            sleep(Duration::from_millis(client.rng.pick(&[0, 50, 2_000]))).await;
            let read = client.call(Request::new(format!("GET {key}")).allowing(ERRORS)).await?;
            let is_lost = write.reply() == Some(&Value::Simple("OK".into()))
                && read.reply() == Some(&Value::Nil);
            let may_lose = !is_durable && context.has_had_faults();
            ensure!(!is_lost || may_lose, "a table change loses no key", "{key} is gone");
            keys.push(key);
            while let Some(key) = keys.last() {
                let call = client.call(Request::new(format!("DEL {key}")).allowing(ERRORS)).await?;
                let Some(Value::Int(_)) = call.reply() else { break };
                keys.pop();
            }
            sleep(Duration::from_millis(client.rng.pick(&[0, 500, 4_000]))).await;
        }
        Ok(())
    });
    try_join(change_classes(context, is_durable), try_join_all(writers)).await.map(drop)
}

async fn change_classes(context: &Context, is_durable: bool) -> Checked {
    let mut client = Client::new(context, "tables");
    while client.proceed().await? {
        sleep(Duration::from_millis(client.rng.pick(&[100, 1_000, 3_000]))).await;
        let node = 1 + client.rng.below(context.nodes()) as u16;
        let map = status(node).await.map(|status| status["map"].to_string());
        let Some(map) = map.ok().and_then(|text| ClusterMap::parse(text.as_bytes())) else {
            continue;
        };
        let mut tables: Vec<_> =
            TableIndex::all().map(|table| map.schema.definition(table)).collect();
        let (shared, replicas) = (tables[0].0, context.plan.shape.nodes.min(2) as u8);
        let eventual =
            |durability| Class { mode: TableMode::Eventual { copy: 0 }, replicas, durability };
        let class = client.rng.pick(&match is_durable {
            true => {
                [shared, shared, Class { replicas: 1, ..shared }, Class { replicas: 1, ..shared }]
            }
            false => [
                shared,
                Class::IN_MEMORY,
                eventual(Durability::None),
                eventual(Durability::Interval),
            ],
        });
        let (old, options) = &mut tables[usize::from(CHANGING_TABLE)];
        (*old, options.write) = (class, if class.is_eventual() { replicas } else { 1 });
        let next = map.schema.changed(&tables, TableSet::default()).expect("no table is occupied");
        let edits = serde_json::to_string(&[MapEdit::SetSchema(next)]).unwrap();
        let request = Request::of(["CLUSTER", "RECONFIGURE", &edits]);
        client.call(request.allowing(&["ERR", "TRYAGAIN"])).await?;
    }
    Ok(())
}
