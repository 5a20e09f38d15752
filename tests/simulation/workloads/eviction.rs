//! A cache that receives several times its budget, beside a table without eviction.

use super::CACHE_TABLE;
use super::writes::{Additions, Versions};
use crate::client::{
    Checked, Client, Request, elements, ensure, eventually, ids, number, status, tick,
};
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The cache's budget on each node, in bytes.
pub const BUDGET: usize = 48 << 10;
const VALUE_BYTES: usize = 1 << 10;
const WRITERS: usize = 3;
const KEYS_PER_WRITER: usize = 60;

pub async fn run(context: &Context) -> Checked {
    let versions = RefCell::new(BTreeMap::new());
    let clients = Client::several(context, "cache", WRITERS).enumerate().map(|(writer, client)| {
        use_cache(client.with(format!("SELECT {CACHE_TABLE}")), writer, &versions)
    });
    try_join(try_join_all(clients), keep_keys(Client::new(context, "keeper"))).await?;

    for node in 1..=context.plan.shape.nodes {
        eventually("the cache fits its budget", async || {
            Ok(status(node).await.and_then(|status| {
                match status["metrics"]["tables"][usize::from(CACHE_TABLE)][0].as_u64() {
                    Some(keys) if keys as usize * VALUE_BYTES <= BUDGET * 8 / 7 => Ok(()),
                    keys => Err(format!("node {node} has {keys:?} keys of {VALUE_BYTES} bytes")),
                }
            }))
        })
        .await?;
    }
    Ok(())
}

/// Writes this client's keys, and reads the keys of all clients.
async fn use_cache(
    mut client: Client,
    writer: usize,
    versions: &RefCell<BTreeMap<usize, Versions>>,
) -> Checked {
    while client.proceed().await? {
        // Low numbers are popular, so that some reads hit.
        let popular = if client.rng.one_in(2) { 2 } else { KEYS_PER_WRITER };
        let first = client.rng.below(popular) * WRITERS;
        if client.rng.one_in(2) {
            let (key, version) = (first + writer, tick());
            let mut request = Request::new(format!("SET c{key} {version:0VALUE_BYTES$}"));
            if client.rng.one_in(5) {
                request = Request::transaction([request, Request::new("GET c0")]);
            }
            let call = client.call(request.allowing(&["OOM"])).await?;
            if !call.reply().is_some_and(|reply| reply.is_error()) {
                versions.borrow_mut().entry(key).or_default().finish(version, &call);
            }
            continue;
        }
        let keys = first..first + 1 + client.rng.below(WRITERS);
        let names: Vec<String> = keys.clone().map(|key| format!("c{key}")).collect();
        let call = client.call(Request::new(format!("MGET {}", names.join(" ")))).await?;
        for (key, value) in keys.zip(call.reply().map_or(&[][..], elements)) {
            if *value == Value::Nil {
                continue;
            }
            let version = number(value)?.unsigned_abs();
            let is_stale =
                versions.borrow_mut().entry(key).or_default().is_stale(version, call.called);
            ensure!(!is_stale, "no stale read", "c{key} has version {version}");
        }
    }
    Ok(())
}

/// Writes keys to table 0, and checks that none is evicted.
async fn keep_keys(mut client: Client) -> Checked {
    let (mut additions, mut keys) = (Additions::default(), vec!["MGET".to_owned(), "k".to_owned()]);
    while client.proceed().await? {
        if client.rng.one_in(4) {
            let id = tick();
            keys.push(format!("k{id}"));
            additions.begin(id);
            additions.finish(id, &client.call(Request::new(format!("SET k{id} {id}"))).await?);
        }
    }
    let mut found = ids(&client.insist(Request::of(keys)).await?)?;
    found.retain(|id| *id != 0);
    additions.check(&found, u64::MAX)
}
