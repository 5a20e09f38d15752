//! Searches beside the writes, expiries, flushes and swaps of their table.
//!
//! | Search | Check |
//! | --- | --- |
//! | In a transaction or script, after some writes | It finds what reads of all keys in the same program find. |
//! | By itself, for the keys that only this client writes | If reads before and after it agree, it finds what they find. |
//! | By itself, over accounts between which clients transfer money | It finds each account once, and their sum is 0. |

use super::{ACCOUNTS_TABLE, DOCUMENT_TABLES};
use crate::client::{Checked, Client, Request, elements, ensure, show, text, tick};
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;

const CLIENTS: usize = 3;
const KEYS: usize = 5;
const ACCOUNTS: usize = 12;

const CREATE: &str = "FT.CREATE docs PREFIX 1 doc: SCHEMA owner TAG version NUMERIC";

/// The errors while another client replaces the index.
const NO_INDEX: &[&str] = &["docs: no such index", "Index already exists", "Unknown index name"];

pub async fn run(context: &Context) -> Checked {
    let owners =
        Client::mixed(context, "search", CLIENTS).enumerate().map(async |(owner, client)| {
            let mut client = client.with(format!("SELECT {}", DOCUMENT_TABLES[0]));
            while client.proceed().await? {
                match client.rng.below(20) {
                    0 => change_table(&mut client).await?,
                    1 | 2 => drop(client.call(Request::new(CREATE).allowing(NO_INDEX)).await?),
                    3..=6 => search_in_program(&mut client, owner).await?,
                    7..=10 => search_between_reads(&mut client, owner).await?,
                    _ => {
                        let request = write(&mut client, owner);
                        client.call(request).await?;
                    }
                }
            }
            client.insist(Request::new(CREATE).allowing(NO_INDEX)).await?;
            search_between_reads(&mut client, owner).await
        });
    let tellers = Client::mixed(context, "teller", 2)
        .map(|client| transfer_and_sum(client.with(format!("SELECT {ACCOUNTS_TABLE}"))));
    try_join(try_join_all(owners), try_join_all(tellers)).await.map(drop)
}

fn write(client: &mut Client, owner: usize) -> Request {
    let (key, ttl) = (format!("doc:{owner}:{}", client.rng.below(KEYS)), 1 + client.rng.below(300));
    Request::new(match client.rng.below(8) {
        0 => format!("DEL {key}"),
        1 => format!("PEXPIRE {key} {ttl}"),
        2 => format!("HPEXPIRE {key} {ttl} FIELDS 1 owner"),
        _ => format!("HSET {key} owner o{owner} version {}", tick()),
    })
}

/// Flushes or swaps the table, or drops its index. The key `epoch` shows that this has happened.
async fn change_table(client: &mut Client) -> Checked {
    let [one, other] = DOCUMENT_TABLES;
    let lines = match client.rng.below(4) {
        0 => vec!["FLUSHDB".into(), CREATE.into()],
        1 => vec![format!("SWAPDB {one} {other}")],
        2 => vec!["FT.DROPINDEX docs".into(), CREATE.into()],
        _ => vec!["FT.DROPINDEX docs".into()],
    };
    let lines = lines.into_iter().chain([format!("SET epoch {}", tick())]);
    client.call(Request::transaction(lines.map(Request::new)).allowing(NO_INDEX)).await.map(drop)
}

fn keys(owners: impl Iterator<Item = usize>) -> Vec<String> {
    owners.flat_map(|owner| (0..KEYS).map(move |number| format!("doc:{owner}:{number}"))).collect()
}

fn reads(keys: &[String]) -> impl Iterator<Item = Request> {
    keys.iter().map(|key| Request::new(format!("HMGET {key} owner version")))
}

fn search(owners: &str) -> Request {
    Request::new(format!(
        "FT.SEARCH docs @owner:{{{owners}}} RETURN 1 version SORTBY version LIMIT 0 100"
    ))
    .allowing(NO_INDEX)
}

/// Checks a search's reply against the replies to [`reads`].
fn compare(found: &Value, keys: &[String], read: &[Value]) -> Checked {
    if matches!(found, Value::Error(error) if error.starts_with(NO_INDEX[0])) {
        return Ok(());
    }
    let hashes =
        keys.iter().zip(read.iter().map(elements)).filter(|(_, fields)| fields[0] != Value::Nil);
    let mut hashes = Vec::from_iter(hashes.map(|(key, fields)| (key, fields[1].clone())));
    hashes.sort_by_key(|(_, version)| text(version).parse::<u64>().ok());
    let mut expected = vec![Value::Int(hashes.len() as i64)];
    for (key, version) in hashes {
        expected.extend([
            Value::Bulk(key.clone().into()),
            Value::Array(vec![Value::Bulk("version".into()), version]),
        ]);
    }
    let expected = Value::Array(expected);
    ensure!(
        *found == expected,
        "a search equals a scan",
        "found {}, but read {}",
        show(found),
        show(&expected)
    );
    Ok(())
}

async fn search_in_program(client: &mut Client, owner: usize) -> Checked {
    let (keys, writes) =
        (keys(0..CLIENTS), Vec::from_iter((0..client.rng.below(3)).map(|_| write(client, owner))));
    let (count, body) =
        (writes.len(), writes.into_iter().chain([search("o0|o1|o2")]).chain(reads(&keys)));
    let request = Request::atomic(body, &mut client.rng).allowing(NO_INDEX);
    match client.call(request).await?.reply() {
        Some(Value::Array(replies)) => compare(&replies[count], &keys, &replies[count + 1..]),
        _ => Ok(()),
    }
}

async fn search_between_reads(client: &mut Client, owner: usize) -> Checked {
    let keys = keys(owner..owner + 1);
    let read = Request::transaction(reads(&keys).chain([Request::new("GET epoch")]));
    let [before, found, after] = [
        client.call(read.clone()).await?,
        client.call(search(&format!("o{owner}"))).await?,
        client.call(read).await?,
    ];
    match (before.reply(), found.reply()) {
        (Some(read), Some(found)) if after.reply() == Some(read) => {
            compare(found, &keys, elements(read))
        }
        _ => Ok(()),
    }
}

async fn transfer_and_sum(mut client: Client) -> Checked {
    let mut has_index = false;
    while client.proceed().await? {
        if !has_index {
            let accounts = (0..ACCOUNTS).map(|number| format!("HSETNX wallet:{number} balance 0"));
            let lines = accounts.chain(["FT.CREATE accounts SCHEMA balance NUMERIC".into()]);
            has_index = client
                .call(Request::transaction(lines.map(Request::new)).allowing(NO_INDEX))
                .await?
                .reply()
                .is_some();
        } else if client.rng.one_in(3) {
            let Some(found) = client.query("FT.AGGREGATE accounts * GROUPBY 0 REDUCE COUNT 0 AS n REDUCE SUM 1 @balance AS sum").await? else { continue };
            let row = Vec::from_iter(elements(&elements(&found)[1]).iter().map(text)).join(" ");
            ensure!(
                row == format!("n {ACCOUNTS} sum 0"),
                "a search sees one instant",
                "the accounts have {row}"
            );
        } else {
            let amount = 1 + client.rng.below(100) as i64;
            let lines = [amount, -amount].map(|amount| {
                format!("HINCRBY wallet:{} balance {amount}", client.rng.below(ACCOUNTS))
            });
            let request = Request::atomic(lines.map(Request::new), &mut client.rng);
            client.call(request).await?;
        }
    }
    Ok(())
}
