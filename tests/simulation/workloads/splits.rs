//! An operator who keeps splitting and merging partitions, and moves their leaders.
//!
//! The other workloads check the data. Until the first fault, they also accept no error.

use crate::client::{Checked, Client, Request, eventually, status};
use crate::plan::pick;
use crate::run::Context;
use fastrand::Rng;
use quorate_base::slots::SlotRange;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use std::time::Duration;

/// The number of partitions at which a table only merges.
const PARTITIONS_MAX: usize = 6;

pub async fn run(context: &Context) -> Checked {
    let (mut rng, mut client) = (context.rng(), Client::new(context, "splitter"));
    let pause_ms_max = pick(&mut rng, &[100, 1_000, 4_000]);
    while context.is_running() {
        tokio::time::sleep(Duration::from_millis(rng.u64(20..pause_ms_max))).await;
        let node = rng.u16(1..=context.nodes() as u16);
        let Ok(map) = map_of(node).await else { continue };
        let request = match random_edit(&map, &mut rng) {
            Some(MapEdit::Split(id, _)) if rng.u8(..4) == 0 && context.has_had_faults() => {
                Request::new(format!("CLUSTER TRANSFER {id} {node}"))
            }
            edit => Request::of([
                "CLUSTER",
                "RECONFIGURE",
                &serde_json::to_string(edit.as_slice()).unwrap(),
            ]),
        };
        client.call(request.allowing(&["ERR", "TRYAGAIN"])).await?;
    }
    context.healed().await;
    eventually("splits and merges finish", async || {
        Ok(map_of(1).await.and_then(|map| {
            let is_done = map.repartitions.is_empty()
                && map.placement.partitions().all(|id| map.is_serving(id));
            is_done.then_some(()).ok_or_else(|| format!("the map is {}", map.text()))
        }))
    })
    .await
}

async fn map_of(node: u16) -> Result<ClusterMap, String> {
    let text = status(node).await?["map"].to_string();
    ClusterMap::parse(text.as_bytes()).ok_or(text)
}

fn random_edit(map: &ClusterMap, rng: &mut Rng) -> Option<MapEdit> {
    let (range, _) =
        rng.choice(Vec::from_iter(map.schema.classes().filter(|(_, class)| class.is_elastic())))?;
    let all = map.schema.slots_of(range);
    if rng.usize(1..PARTITIONS_MAX) >= all.len() {
        let (id, SlotRange { first, last }) = pick(rng, &all);
        return Some(MapEdit::Split(id, rng.bool().then(|| rng.u16(first..=last))));
    }
    let parents = all[rng.usize(..all.len() - 1)..].iter().take(pick(rng, &[2, 2, PARTITIONS_MAX]));
    Some(MapEdit::Merge(parents.map(|(id, _)| *id).collect()))
}
