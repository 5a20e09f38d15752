//! Blocking pops that compete for a list that is never empty.
//!
//! A client pops only after it has claimed an element whose push was acknowledged. The list `high`
//! therefore has an element whenever a pop runs, and every pop must return one.

use crate::client::{Checked, Client, Request, elements, ensure, show, text};
use crate::run::Context;
use futures::future::try_join_all;
use std::cell::Cell;
use std::time::Duration;

/// The number of elements in one push.
const BATCH: usize = 30;

pub async fn run(context: &Context) -> Checked {
    let unclaimed = Cell::new(0);
    // The names decide whether the two lists share a partition.
    let high = format!("high{}", context.rng().u8(..));
    let clients = Client::mixed(context, "priorities", 6).map(async |mut client| {
        while client.proceed().await? {
            if unclaimed.get() == 0 {
                client.query("RPUSH low x").await?;
                if client.query(format!("RPUSH {high}{}", " x".repeat(BATCH))).await?.is_some() {
                    unclaimed.set(unclaimed.get() + BATCH);
                }
                continue;
            }
            unclaimed.set(unclaimed.get() - 1);
            let line = match client.rng.below(4) {
                0 => format!("BLPOP {high} 0.001"),
                1 => format!("BLMPOP 0.001 3 empty {high} low LEFT"),
                _ => format!("BLPOP {high} low 0"),
            };
            // Without a timeout, a pop may wait for a leader until all faults have ended.
            let may_outlast = line.ends_with(" 0") && !context.plan.faults.is_empty();
            let outage = if may_outlast { context.plan.duration } else { Duration::ZERO };
            let request = Request::new(&line).blocking(Duration::from_secs(3) + outage);
            let call = client.call(request).await?;
            if let Some(reply) = call.reply() {
                let is_high = elements(reply).first().is_some_and(|key| text(key) == high);
                ensure!(is_high, "pop from the first non-empty key", "{line}: {}", show(reply));
            }
        }
        Ok(())
    });
    try_join_all(clients).await.map(drop)
}
