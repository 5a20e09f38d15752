//! Backups during transfers, through the commands that `admin backup` uses.
//!
//! Each transfer also creates a receipt key, so an image must have balances that sum to 0 and the
//! receipts of all earlier transfers.

use super::bank::check_total;
use super::writes::Additions;
use crate::client::{Checked, Client, Request, ensure, eventually, show, tick};
use crate::run::{Context, Violation};
use futures::future::{try_join, try_join_all};
use quorate_resp::{Value, backup_images};
use quorate_store::image::ImageStream;
use std::cell::RefCell;

const ACCOUNTS: usize = 5;

pub async fn run(context: &Context) -> Checked {
    let receipts = RefCell::new(Additions::default());
    let tellers = Client::several(context, "teller", 2).map(async |mut client| {
        while client.proceed().await? {
            let (id, from, to) = (tick(), client.rng.below(ACCOUNTS), client.rng.below(ACCOUNTS));
            let body = [
                format!("DECRBY account:{from} {id}"),
                format!("INCRBY account:{to} {id}"),
                format!("SET receipt:{id} {id}"),
            ];
            let request = Request::atomic(body.map(Request::new), &mut client.rng);
            receipts.borrow_mut().begin(id);
            let call = client.call(request).await?;
            receipts.borrow_mut().finish(id, &call);
        }
        Ok(())
    });
    let mut client = Client::new(context, "backup");
    let backups = async {
        while client.proceed().await? {
            if client.rng.one_in(12) {
                back_up(&mut client, &receipts).await?;
            }
        }
        Ok(())
    };
    try_join(try_join_all(tellers), backups).await?;
    eventually("a backup succeeds", async || {
        Ok(back_up(&mut client, &receipts).await?.ok_or("every attempt failed".to_owned()))
    })
    .await
}

/// The error of a backup while the workload `tables` changes a storage class.
const TABLE_CHANGE: &[&str] = &["TRYAGAIN the table is changing"];

/// Takes and checks a backup. Returns `None` if a fault has interrupted it.
async fn back_up(client: &mut Client, receipts: &RefCell<Additions>) -> Checked<Option<()>> {
    // All attempts use one name, so that each can release the snapshots of an earlier one.
    let name = "00000000000000ba";
    let request = |verb| Request::new(format!("CLUSTER {verb} {name}")).allowing(TABLE_CHANGE);
    let call = client.call(request("BACKUP")).await?;
    let items = match call.reply() {
        Some(Value::Error(_)) | None => None,
        Some(reply) => download(client, reply).await?,
    };
    client.call(request("RELEASE")).await?;
    let Some(items) = items else { return Ok(None) };
    let values = |prefix: &str| -> Vec<Value> {
        let items = items.iter().filter(|(key, _)| key.starts_with(prefix.as_bytes()));
        items.map(|(_, value)| Value::Bulk(value.clone())).collect()
    };
    check_total(&values("account:"))?;
    let found = crate::client::ids(&Value::Array(values("receipt:")))?;
    receipts.borrow().check(&found, call.called).map(Some)
}

/// Downloads and decodes all images. Returns their keys and string values.
async fn download(client: &mut Client, reply: &Value) -> Checked<Option<Vec<(Vec<u8>, Vec<u8>)>>> {
    let damaged = |detail| Violation { property: "intact backup", detail };
    let mut items = Vec::new();
    for handle in backup_images(reply).ok_or_else(|| damaged(show(reply)))? {
        let (mut stream, mut position, first) = (ImageStream::default(), 0, items.len());
        loop {
            let request = Request::of(handle.request(position).argv().from(0));
            match client.call(request.allowing(&["NOSNAPSHOT"])).await?.reply() {
                Some(Value::Bulk(chunk)) if chunk.is_empty() => break,
                Some(Value::Bulk(chunk)) => {
                    position += chunk.len() as u64;
                    stream.push(chunk);
                }
                _ => return Ok(None),
            }
        }
        let decoded = stream.decode(usize::MAX, &mut |item| {
            items.push((item.key.to_vec(), item.value.content().to_vec()));
        });
        decoded.map_err(damaged)?;
        let keys = (items.len() - first) as u64;
        let is_whole = stream.is_complete() && keys == handle.keys;
        ensure!(is_whole, "intact backup", "{handle:?} has {keys} keys");
    }
    Ok(Some(items))
}
