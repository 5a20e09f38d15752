//! Backups during transfers, through the commands that `admin backup` uses.
//!
//! Each transfer also creates a receipt key, so an image must have balances that sum to 0 and the
//! receipts of all earlier transfers.
//!
//! The cluster also archives itself to a faulty store. At the end, every retained cut must be a
//! state that the cluster had: its balances match its receipts, and it has every receipt that was
//! acknowledged before any of them was sent. In some runs a segment is then truncated. The archiver
//! must find it, and every cut outside the period that it reports must still be such a state.

use super::bank::check_total;
use super::writes::Additions;
use crate::client::{Checked, Client, Request, ensure, eventually, show, tick};
use crate::object_store::{directory, inspect, with_store};
use crate::run::{Context, Violation};
use futures::future::{try_join, try_join_all};
use quorate_archive::archive::{Archive, segment_name};
use quorate_archive::error::ArchiveError;
use quorate_archive::history::{History, Moment};
use quorate_archive::replay::Contents;
use quorate_base::ids::{Millis, TableIndex};
use quorate_resp::{Value, backup_images};
use quorate_store::image::ImageStream;
use std::cell::RefCell;
use std::collections::BTreeMap;

const ACCOUNTS: usize = 5;

pub async fn run(context: &Context) -> Checked {
    let receipts = RefCell::new(Additions::default());
    let transfers = RefCell::new(BTreeMap::new());
    with_store(|store| store.fault_percent = crate::plan::pick(&mut context.rng(), &[0, 5, 30]));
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
            transfers.borrow_mut().insert(id, (from, to));
            let call = client.call(request).await?;
            receipts.borrow_mut().finish(id, &call);
        }
        Ok(())
    });
    let mut client = Client::new(context, "backup");
    let backups = async {
        while client.proceed().await? {
            if client.rng.one_in(12) {
                with_store(|store| store.is_down = client.rng.one_in(5));
                back_up(&mut client, &receipts).await?;
            }
        }
        Ok(())
    };
    try_join(try_join_all(tellers), backups).await?;
    with_store(|store| (store.is_down, store.fault_percent) = (false, 0));
    let (transfers, ended) = (transfers.take(), tick());
    eventually("the archive has every acknowledged write", async || {
        let found = match read_cuts(1).await {
            Err(ArchiveError::Usage(reason)) => return Ok(Err(reason)),
            cuts => check_cut(&cuts.map_err(unreadable)?[0], &transfers)?,
        };
        let missing = receipts.borrow().missing(&found, ended)?;
        Ok(missing.is_empty().then_some(()).ok_or(format!("{missing:?} are missing")))
    })
    .await?;
    if context.plan.yaml.contains("retention: 1h") && client.rng.one_in(3) {
        truncate_segment(&mut context.rng()).await?;
    }
    // The archiver deletes expired objects before it stores the manifest that excludes them. If that upload
    // has failed, the newest manifest still lists deleted cuts.
    eventually("the manifest records the deletions", async || {
        let (recorded, present) = oldest_times().await.map_err(unreadable)?;
        Ok((recorded == present).then_some(()).ok_or(format!("{recorded:?} is before {present:?}")))
    })
    .await?;
    for cut in read_cuts(usize::MAX).await.map_err(unreadable)? {
        let found = check_cut(&cut, &transfers)?;
        receipts.borrow().check(&found, found.iter().copied().max().unwrap_or(0))?;
    }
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
        decoded.map_err(|problem| damaged(problem.0))?;
        let keys = (items.len() - first) as u64;
        let is_whole = stream.is_complete() && keys == handle.keys;
        ensure!(is_whole, "intact backup", "{handle:?} has {keys} keys");
    }
    Ok(Some(items))
}

/// Truncates a segment, and waits until the archive has recorded that and has a later cut.
async fn truncate_segment(rng: &mut fastrand::Rng) -> Checked {
    let archive = Archive::open(inspect("archive"), None).await.map_err(unreadable)?;
    let last = archive.last_sequence().await.map_err(unreadable)?.unwrap();
    // If the partitions began again from snapshots before the first cut, nothing needs the earlier
    // segments, and the archiver does not read them back.
    let history = History::read(&archive).await.map_err(unreadable)?;
    let oldest = history.oldest().await.map_err(unreadable)?;
    let first = oldest.chains.first_segment().into_iter().fold(oldest.mark.sequence, u64::min);
    let sequence = rng.u64(first.max(1)..=last);
    trace!("fault", "segment {sequence} is truncated");
    std::fs::write(directory("archive").join(segment_name(sequence)), "QRAR").unwrap();
    // A pass takes half a second for each segment, and may have just missed this one.
    for _ in 0..60 + 2 * last {
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let history = History::read(&archive).await;
        let is_ended = |history: History<'_>| {
            history.head().damage_at(sequence).is_some() && history.head().open_damage().is_none()
        };
        if history.is_ok_and(is_ended) {
            return Ok(());
        }
    }
    Err(Violation { property: "damage is reported", detail: segment_name(sequence) })
}

fn unreadable(error: ArchiveError) -> Violation {
    Violation { property: "intact archive", detail: error.to_string() }
}

/// Returns the time of the oldest cut that the newest manifest names, and of the oldest one whose objects exist.
async fn oldest_times() -> Result<(Millis, Millis), ArchiveError> {
    let archive = Archive::open(inspect("archive"), None).await?;
    let history = History::read(&archive).await?;
    let recorded = history.oldest().await?.newest.map_or(Millis(0), |(_, time)| time);
    Ok((recorded, history.oldest_time().await?))
}

/// Restores the newest `count` cuts, and returns the numbers that each has in table 0.
async fn read_cuts(count: usize) -> Result<Vec<BTreeMap<String, i64>>, ArchiveError> {
    let archive = Archive::open(inspect("archive"), None).await?;
    let history = History::read(&archive).await?;
    let (newest, mut cuts) = (history.newest().await?.manifest, Vec::new());
    let oldest = history.oldest().await?.mark.sequence;
    for sequence in (oldest..=newest.mark.sequence).rev().take(count) {
        if history.head().damage_at(sequence).is_some() {
            continue;
        }
        let Some(moment) = Moment::of_cut(archive.manifest(sequence).await?) else { continue };
        // `restore --at` must find the cut. If the clock has gone back, several may have its time.
        assert_eq!(history.at(moment.time).await?.time, moment.time);
        let (contents, mut numbers) =
            (Contents::rebuild(&archive, &moment, &mut |_, _| {}).await?, BTreeMap::new());
        for image in &contents.images {
            let (mut stream, mut parts) = (ImageStream::default(), 0..);
            while let Some(part) = contents.part(&archive, image, parts.next().unwrap()).await? {
                stream.push(&part);
            }
            stream
                .decode(usize::MAX, &mut |item| {
                    let number = quorate_store::number::parse_int(item.value.content())
                        .filter(|_| item.table == TableIndex::default());
                    numbers
                        .extend(number.map(|number| {
                            (String::from_utf8_lossy(item.key).into_owned(), number)
                        }));
                })
                .unwrap();
        }
        cuts.push(numbers);
    }
    Ok(cuts)
}

/// Checks that the balances result from exactly the transfers with receipts, and returns those.
fn check_cut(
    cut: &BTreeMap<String, i64>,
    transfers: &BTreeMap<u64, (usize, usize)>,
) -> Checked<Vec<u64>> {
    let (mut found, mut expected) = (Vec::new(), [0; ACCOUNTS]);
    for (&id, &(from, to)) in
        transfers.iter().filter(|(id, _)| cut.contains_key(&format!("receipt:{id}")))
    {
        expected[from] -= id as i64;
        expected[to] += id as i64;
        found.push(id);
    }
    let balances =
        std::array::from_fn(|account| cut.get(&format!("account:{account}")).copied().unwrap_or(0));
    ensure!(
        balances == expected,
        "consistent cut",
        "the balances are {balances:?}, but the receipts give {expected:?}"
    );
    Ok(found)
}
