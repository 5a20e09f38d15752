//! Siblings, sets and counters in eventual tables.
//!
//! Clients write unique values, and replace or delete the values that they have read. They move on
//! to new keys as they go, so that a value that returns much later is still there at the end.

use super::{MERGE_TABLE, SIBLINGS_TABLE};
use crate::client::{
    Call, Checked, Client, Outcome, Request, elements, ensure, eventually, ids, number, status,
    text, tick,
};
use crate::faults::FaultKind;
use crate::plan::Shape;
use crate::run::Context;
use futures::future::{try_join, try_join_all};
use quorate_resp::Value;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::sleep;

/// The number of keys that are in use at one time.
const WINDOW: usize = 3;

/// The number of values after which one key is replaced.
const VALUES_PER_KEY: usize = 5;
const COUNTERS: usize = 2;

/// The writes to the keys of one table.
#[derive(Default)]
struct Writes {
    values: BTreeMap<u64, Written>,
}

/// The history of one value.
#[derive(Debug, Default)]
struct Written {
    key: usize,
    is_refused: bool,
    added: Option<Acknowledgement>,
    removed: Option<Acknowledgement>,
    may_be_removed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Acknowledgement {
    at: u64,
    has_quorum: bool,
}

/// The sums of the acknowledged increments of a counter, and of all that may have been applied.
type Bounds = (i64, i64);

/// Returns the number of replicas of the eventual tables.
pub fn replicas(shape: &Shape) -> u16 {
    shape.nodes.min(3)
}

/// Returns whether a replica keeps every write that it has acknowledged, despite the faults.
pub async fn is_durable(context: &Context) -> Checked<bool> {
    let status = eventually("progress", async || Ok(status(1).await)).await?;
    let mut classes = status["tables"].as_array().into_iter().flatten();
    let is_synced = classes.any(|it| it["mode"] == "eventual" && it["durability"] == "sync");
    let has = |kind| context.plan.has_fault(kind);
    let loses_cache = has(FaultKind::PowerLoss) || has(FaultKind::SyncError);
    Ok(!context.plan.loses_disks() && (is_synced || !loses_cache))
}

pub async fn run(context: &Context) -> Checked {
    let (siblings, sets) = (RefCell::default(), RefCell::default());
    let (counters, quorum_reads) = (RefCell::default(), RefCell::default());
    let shape = &context.plan.shape;
    let writers = Client::several(context, "siblings", 3).map(|client| {
        let client = client.with(format!("SELECT {SIBLINGS_TABLE}"));
        write_siblings(client, shape, &siblings, &quorum_reads)
    });
    let mergers = Client::several(context, "merge", 2).map(|client| {
        write_merged(client.with(format!("SELECT {MERGE_TABLE}")), shape, &sets, &counters)
    });
    try_join(try_join_all(writers), try_join_all(mergers)).await?;

    let (siblings, sets) = (siblings.into_inner(), sets.into_inner());
    let is_durable = is_durable(context).await?;
    for (key, called, found) in quorum_reads.take().into_iter().filter(|_| is_durable) {
        siblings.check(key, &found, |write| write.has_quorum && write.at < called)?;
    }
    // The second pass finds values that return after the replicas first agree.
    for pause in [1, 4] {
        sleep(Duration::from_secs(pause)).await;
        let keys = 0..siblings.first_key() + WINDOW;
        let reads: Vec<String> = keys.map(|key| format!("V.GET e{key}")).collect();
        for (key, found) in converged(context, SIBLINGS_TABLE, &reads).await?.iter().enumerate() {
            siblings.check(key, found, |_| is_durable)?;
        }
        let keys = 0..sets.first_key() + WINDOW;
        let reads: Vec<String> = keys.map(|key| format!("SMEMBERS s{key}")).collect();
        for (key, found) in converged(context, MERGE_TABLE, &reads).await?.iter().enumerate() {
            sets.check(key, found, |_| is_durable)?;
        }
        let reads = ["GET counter".to_owned(), "HGET hash counter".to_owned()];
        let bounds = *counters.borrow();
        for (found, (low, high)) in
            converged(context, MERGE_TABLE, &reads).await?.iter().zip(bounds)
        {
            let (count, low) = (found.iter().sum::<u64>() as i64, if is_durable { low } else { 0 });
            ensure!(
                (low..=high).contains(&count),
                "exact counter",
                "{count} not in {low}..={high}"
            );
        }
    }
    Ok(())
}

async fn write_siblings(
    mut client: Client,
    shape: &Shape,
    writes: &RefCell<Writes>,
    quorum_reads: &RefCell<Vec<(usize, u64, Vec<u64>)>>,
) -> Checked {
    let quorum = replicas(shape) / 2 + 1;
    while client.proceed().await? {
        let key = writes.borrow().first_key() + client.rng.below(WINDOW);
        let (mut context, mut seen) = (String::new(), Vec::new());
        if !client.rng.one_in(4) {
            let has_quorum = client.rng.one_in(3);
            let read = format!("V.GET e{key} READ {}", if has_quorum { quorum } else { 1 });
            let call = client.call(Request::new(read)).await?;
            let Some([token, values]) = call.reply().map(elements) else { continue };
            (context, seen) = (text(token), ids(values)?);
            if has_quorum {
                quorum_reads.borrow_mut().push((key, call.called, seen.clone()));
            }
        }
        let has_quorum = client.rng.one_in(3);
        let option = if has_quorum { format!(" WRITE {quorum}") } else { String::new() };
        let added = (seen.is_empty() || client.rng.one_in(2)).then(tick);
        let line = match added {
            Some(id) => format!("V.SET e{key} {context} {id}{option}"),
            None => format!("V.DEL e{key} {context}{option}"),
        };
        writes.borrow_mut().begin(key, added, &seen);
        let call = client.call(Request::new(line)).await?;
        writes.borrow_mut().finish(added, &seen, &call, has_quorum);
    }
    Ok(())
}

async fn write_merged(
    mut client: Client,
    shape: &Shape,
    writes: &RefCell<Writes>,
    counters: &RefCell<[Bounds; COUNTERS]>,
) -> Checked {
    while client.proceed().await? {
        let key = writes.borrow().first_key() + client.rng.below(WINDOW);
        match client.rng.below(3) {
            0 => {
                let (counter, amount) =
                    (client.rng.below(COUNTERS), 1 + client.rng.below(9) as i64);
                let command = ["INCRBY counter", "HINCRBY hash counter"][counter];
                let call = client.call(Request::new(format!("{command} {amount}"))).await?;
                let (low, high) = &mut counters.borrow_mut()[counter];
                *low += if call.reply().is_some() { amount } else { 0 };
                *high += if call.outcome == Outcome::Refused { 0 } else { amount };
            }
            1 => {
                let id = tick();
                writes.borrow_mut().begin(key, Some(id), &[]);
                let call = client.call(Request::new(format!("SADD s{key} {id}"))).await?;
                writes.borrow_mut().finish(Some(id), &[], &call, false);
            }
            _ => {
                let Some(members) = client.query(format!("SMEMBERS s{key}")).await? else {
                    continue;
                };
                let Some(&id) = ids(&members)?.iter().min() else { continue };
                writes.borrow_mut().begin(key, None, &[id]);
                let call = client.call(Request::new(format!("SREM s{key} {id}"))).await?;
                // A node without a replica may have sent the two commands to different replicas.
                if replicas(shape) == shape.nodes || call.reply() == Some(&Value::Int(1)) {
                    writes.borrow_mut().finish(None, &[id], &call, false);
                }
            }
        }
    }
    Ok(())
}

/// Waits until all nodes give the same replies to `reads`, and returns the values in each reply.
pub async fn converged(context: &Context, table: u8, reads: &[String]) -> Checked<Vec<Vec<u64>>> {
    let requests: Vec<Request> = reads.iter().map(Request::new).collect();
    eventually("convergence", async || {
        let mut first = Vec::new();
        for node in 1..=context.plan.shape.nodes {
            let mut client =
                Client::new(context, "eventual").at(node).with(format!("SELECT {table}"));
            for (at, call) in client.pipeline(&requests).await?.iter().enumerate() {
                let mut values = match call.reply() {
                    None => return Ok(Err(format!("{} fails on node {node}", reads[at]))),
                    Some(reply) if reads[at].starts_with("V.GET") => ids(&elements(reply)[1])?,
                    Some(reply @ Value::Array(_)) => ids(reply)?,
                    Some(Value::Nil) => Vec::new(),
                    Some(reply) => vec![number(reply)?.unsigned_abs()],
                };
                values.sort_unstable();
                if node == 1 {
                    first.push(values);
                } else if first[at] != values {
                    let (read, first) = (&reads[at], &first[at]);
                    return Ok(Err(format!("{read}: {first:?} on node 1, {values:?} on {node}")));
                }
            }
        }
        Ok(Ok(first))
    })
    .await
}

impl Writes {
    fn first_key(&self) -> usize {
        self.values.len() / VALUES_PER_KEY
    }

    /// Records that a write is about to be sent.
    fn begin(&mut self, key: usize, added: Option<u64>, removed: &[u64]) {
        self.values.extend(added.map(|id| (id, Written { key, ..Written::default() })));
        for id in removed {
            self.values.entry(*id).and_modify(|value| value.may_be_removed = true);
        }
    }

    /// Records the outcome of a write.
    fn finish(&mut self, added: Option<u64>, removed: &[u64], call: &Call, has_quorum: bool) {
        let acknowledgement =
            call.reply().map(|_| Acknowledgement { at: call.returned, has_quorum });
        if let Some(value) = added.and_then(|id| self.values.get_mut(&id)) {
            value.added = acknowledgement;
            value.is_refused = call.outcome == Outcome::Refused;
        }
        for id in removed {
            self.values.entry(*id).and_modify(|it| it.removed = it.removed.or(acknowledgement));
        }
    }

    /// Checks the values that a read found. `is_visible` selects the writes that it must reflect.
    fn check(
        &self,
        key: usize,
        found: &[u64],
        is_visible: impl Fn(Acknowledgement) -> bool,
    ) -> Checked {
        let unique: BTreeSet<&u64> = found.iter().collect();
        ensure!(unique.len() == found.len(), "no write applied twice", "key {key}: {found:?}");
        for id in found {
            let value = self.values.get(id).filter(|value| value.key == key && !value.is_refused);
            ensure!(value.is_some(), "no rejected write", "key {key} has {id}");
            let is_removed = value.and_then(|value| value.removed).is_some_and(&is_visible);
            ensure!(!is_removed, "deleted values stay deleted", "key {key} has {id}");
        }
        for (id, value) in self.values.iter().filter(|(_, value)| value.key == key) {
            let is_required = value.added.is_some_and(&is_visible) && !value.may_be_removed;
            ensure!(!is_required || found.contains(id), "no lost write", "key {key} lacks {id}");
        }
        Ok(())
    }
}

#[test]
fn revived_and_lost_values_are_detected() {
    use super::writes::{ACKNOWLEDGED, call};
    let mut writes = Writes::default();
    for (added, removed) in [(1, &[][..]), (2, &[1])] {
        writes.begin(0, Some(added), removed);
        writes.finish(Some(added), removed, &call(ACKNOWLEDGED, 1, 2), false);
    }
    let violated = |found: &[u64]| writes.check(0, found, |_| true).err().map(|it| it.property);
    assert_eq!(violated(&[2]), None);
    assert_eq!(violated(&[1, 2]), Some("deleted values stay deleted"));
    assert_eq!(violated(&[]), Some("no lost write"));
    assert_eq!(violated(&[2, 3]), Some("no rejected write"));
    assert!(writes.check(0, &[1], |write| write.has_quorum).is_ok());
}
