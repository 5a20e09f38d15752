//! Clients that cache counters until they receive an invalidation.

use crate::client::{Checked, Client, Request, elements, ensure, number, text};
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;
use std::cell::Cell;
use std::collections::BTreeMap;

const COUNTERS: usize = 6;
const MODES: [&str; 3] = ["ON", "ON", "ON BCAST PREFIX t:"];

/// The highest acknowledged value of each counter.
type Latest = [Cell<i64>; COUNTERS];

/// The cached value of each key.
#[derive(Default)]
struct Cache(BTreeMap<String, i64>);

pub async fn run(context: &Context) -> Checked {
    let latest = Latest::default();
    let readers = Client::several(context, "tracking", MODES.len()).zip(MODES).map(|(it, mode)| {
        read(it.with("HELLO 3").with(format!("CLIENT TRACKING {mode}")), &latest)
    });
    try_join(try_join_all(readers), write(Client::new(context, "counting"), &latest)).await?;
    Ok(())
}

async fn write(mut client: Client, latest: &Latest) -> Checked {
    while client.proceed().await? {
        let counters: Vec<_> =
            (0..1 + client.rng.below(2)).map(|_| client.rng.below(COUNTERS)).collect();
        let mut writes: Vec<_> =
            counters.iter().map(|at| Request::new(format!("INCR t:{at}"))).collect();
        let request = match writes.len() {
            1 => writes.remove(0),
            _ => Request::atomic(writes, &mut client.rng),
        };
        let Some(reply) = client.call(request).await?.reply().cloned() else { continue };
        let values =
            if counters.len() == 1 { std::slice::from_ref(&reply) } else { elements(&reply) };
        for (at, value) in counters.iter().zip(values) {
            latest[*at].set(number(value)?);
        }
    }
    Ok(())
}

async fn read(mut client: Client, latest: &Latest) -> Checked {
    let (mut cache, mut connection) = (Cache::default(), None);
    while client.proceed().await? {
        let required = latest.each_ref().map(Cell::get);
        let key = format!("t:{}", client.rng.below(COUNTERS));
        let is_cached = cache.0.contains_key(&key);
        let reply =
            client.query(if is_cached { "PING".into() } else { format!("GET {key}") }).await?;
        if connection != client.connected() {
            (cache, connection) = (Cache::default(), client.connected());
        }
        // An invalidation that precedes the reply may concern the value in that reply.
        if let Some(value) = reply.as_ref().filter(|_| !is_cached) {
            cache.0.insert(key, number(value)?);
        }
        client.pushes.drain(..).for_each(|push| cache.invalidate(&push));
        if reply.is_some() {
            cache.check(&required)?;
        }
    }
    Ok(())
}

impl Cache {
    fn invalidate(&mut self, push: &Value) {
        match elements(push) {
            [_, Value::Array(keys)] => keys.iter().for_each(|key| _ = self.0.remove(&text(key))),
            _ => self.0.clear(),
        }
    }

    fn check(&self, required: &[i64]) -> Checked {
        for (at, required) in required.iter().enumerate() {
            let cached = self.0.get(&format!("t:{at}")).unwrap_or(required);
            ensure!(
                cached >= required,
                "timely invalidation",
                "t:{at} is {required}, not {cached}"
            );
        }
        Ok(())
    }
}

#[test]
fn stale_cache_is_detected() {
    let mut cache = Cache([("t:0".to_owned(), 1)].into());
    assert!(cache.check(&[1]).is_ok() && cache.check(&[2]).is_err());
    cache.invalidate(&Value::Push(vec![Value::Nil, Value::Array(vec![Value::Bulk("t:0".into())])]));
    assert!(cache.check(&[2]).is_ok());
}
