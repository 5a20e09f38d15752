//! Commands that visit every partition, and the HTTP API, on a table whose keys are never deleted.

use super::KEYSPACE_TABLE;
use super::writes::Additions;
use crate::client::{
    Call, Checked, Client, Outcome, Request, elements, ensure, http, ids, number, text, tick,
};
use crate::run::{Context, Violation};
use futures::future::try_join_all;
use quorate_resp::Value;
use std::cell::RefCell;

pub async fn run(context: &Context) -> Checked {
    let keys = RefCell::new(Additions::default());
    let clients = Client::several(context, "keyspace", 3).map(async |client| {
        let mut client = client.with(format!("SELECT {KEYSPACE_TABLE}"));
        while client.proceed().await? {
            let (id, node) = (tick(), context.rng().u16(1..=context.plan.shape.nodes));
            match client.rng.below(8) {
                0 | 1 => {
                    keys.borrow_mut().begin(id);
                    let call = client.call(Request::new(format!("SET {id} 1"))).await?;
                    keys.borrow_mut().finish(id, &call);
                }
                2 | 3 => put(node, id, &keys).await?,
                4 => scan(&mut client, &keys).await?,
                5 => {
                    if let Some(reply) = client.query("KEYS *").await? {
                        keys.borrow().check(&ids(&reply)?, id)?;
                    }
                }
                6 => {
                    let Some(size) = client.query("DBSIZE").await? else { continue };
                    let (size, keys) = (number(&size)? as usize, keys.borrow());
                    let bounds = keys.missing(&[], id)?.len()..=keys.count();
                    ensure!(bounds.contains(&size), "no lost write", "{size} keys, not {bounds:?}");
                }
                _ => {
                    let Some(key) = keys.borrow().missing(&[], id)?.pop() else { continue };
                    let response = http(node, "GET", &path(key)).await;
                    ensure!(!matches!(response, Ok((404, _))), "no lost write", "{key} is missing");
                }
            }
        }
        Ok(())
    });
    try_join_all(clients).await.map(drop)
}

fn path(key: u64) -> String {
    format!("/tables/{KEYSPACE_TABLE}/keys/{key}")
}

async fn put(node: u16, id: u64, keys: &RefCell<Additions>) -> Checked {
    keys.borrow_mut().begin(id);
    let outcome = match http(node, "PUT", &path(id)).await {
        Ok((204, _)) => Outcome::Answered(Value::Nil),
        Ok((503, _)) => Outcome::Refused,
        Ok((500, _)) => Outcome::Unknown,
        Ok(other) => {
            let detail = format!("PUT returned {other:?}");
            return Err(Violation { property: "documented error", detail });
        }
        Err(_) => Outcome::Lost,
    };
    keys.borrow_mut().finish(id, &Call { outcome, called: id, returned: tick() });
    Ok(())
}

/// Scans the table, and changes nodes on the way. A scan may return a key twice.
async fn scan(client: &mut Client, keys: &RefCell<Additions>) -> Checked {
    let (called, mut cursor, mut found) = (tick(), "0".to_owned(), Vec::new());
    loop {
        let Some(reply) = client.query(format!("SCAN {cursor} COUNT 30")).await? else {
            return Ok(());
        };
        cursor = text(&elements(&reply)[0]);
        found.extend(ids(&elements(&reply)[1])?);
        if cursor == "0" {
            found.sort_unstable();
            found.dedup();
            return keys.borrow().check(&found, called);
        }
        if client.rng.one_in(3) {
            client.disconnect();
        }
    }
}
