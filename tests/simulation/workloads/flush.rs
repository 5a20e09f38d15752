//! `FLUSHALL` beside writes to a strong and an eventual table.
//!
//! Every write creates a new key, or a new pair of keys in the strong table.

use super::SIBLINGS_TABLE;
use super::eventual::{converged, is_durable};
use crate::client::{Call, Checked, Client, Outcome, Request, elements, ensure, show, tick};
use crate::run::Context;
use futures::future::{try_join_all, try_join3};
use quorate_resp::Value;
use std::cell::RefCell;

/// The number of the latest writes that a read chooses from.
const RECENT: usize = 40;

#[derive(Default)]
struct History {
    /// The flushes that were not refused. A flush in progress counts as lost.
    flushes: Vec<Call>,
    /// The acknowledged writes to the strong table, and to the eventual table.
    writes: [Vec<(u64, Call)>; 2],
}

pub async fn run(context: &Context) -> Checked {
    let history = RefCell::new(History::default());
    let strong = Client::several(context, "strong", 2).map(|it| use_strong(it, &history));
    // A replica that has lost its disk can briefly show flushed keys.
    let is_final = !context.plan.loses_disks();
    let eventual = Client::several(context, "eventual", 3)
        .map(|it| use_eventual(it.with(format!("SELECT {SIBLINGS_TABLE}")), is_final, &history));
    let flusher = flush(Client::new(context, "flush"), &history);
    try_join3(try_join_all(strong), try_join_all(eventual), flusher).await?;

    let history = history.into_inner();
    let [strong, eventual] = history.writes.each_ref().map(|all| recent(all, 3 * RECENT));
    let mut client = Client::new(context, "flush");
    for write in strong {
        history.check_pair(write, tick(), &client.insist(read_pair(write.0)).await?)?;
    }
    let is_durable = is_durable(context).await?;
    let reads: Vec<String> = eventual.iter().map(|(id, _)| format!("V.GET f{id}")).collect();
    let called = tick();
    for (write, found) in eventual.iter().zip(converged(context, SIBLINGS_TABLE, &reads).await?) {
        if is_durable || !found.is_empty() {
            history.check(write, called, !found.is_empty())?;
        }
    }
    Ok(())
}

async fn flush(mut client: Client, history: &RefCell<History>) -> Checked {
    while client.proceed().await? {
        if client.rng.one_in(15) {
            let pending = Call { outcome: Outcome::Lost, called: tick(), returned: u64::MAX };
            history.borrow_mut().flushes.push(pending);
            let call = client.call(Request::new("FLUSHALL")).await?;
            let flushes = &mut history.borrow_mut().flushes;
            flushes.pop();
            flushes.extend((call.outcome != Outcome::Refused).then_some(call));
        }
    }
    Ok(())
}

async fn use_strong(mut client: Client, history: &RefCell<History>) -> Checked {
    while client.proceed().await? {
        let Some(write) = pick(&mut client, &history.borrow().writes[0]) else {
            let id = tick();
            let call = client.call(Request::new(format!("MSET f{id}a 1 f{id}b 1"))).await?;
            history.borrow_mut().writes[0].extend(call.reply().is_some().then_some((id, call)));
            continue;
        };
        let call = client.call(read_pair(write.0)).await?;
        if let Some(reply) = call.reply() {
            history.borrow().check_pair(&write, call.called, reply)?;
        }
    }
    Ok(())
}

async fn use_eventual(mut client: Client, is_final: bool, history: &RefCell<History>) -> Checked {
    while client.proceed().await? {
        if pick(&mut client, &history.borrow().writes[1]).is_none() {
            let ids: Vec<u64> = (0..1 + client.rng.below(4)).map(|_| tick()).collect();
            let sets: Vec<_> = ids.iter().map(|id| Request::new(format!("SET f{id} 1"))).collect();
            let writes = ids.into_iter().zip(client.pipeline(&sets).await?);
            history.borrow_mut().writes[1].extend(writes.filter(|(_, it)| it.reply().is_some()));
            continue;
        }
        // A flush that is undone revives only the few keys that were being replicated.
        let writes = recent(&history.borrow().writes[1], RECENT).to_vec();
        let keys = writes.iter().map(|(id, _)| format!("f{id}"));
        let call = client.call(Request::of(["MGET".to_owned()].into_iter().chain(keys))).await?;
        for (write, value) in writes.iter().zip(call.reply().map_or(&[][..], elements)) {
            if is_final && matches!(value, Value::Bulk(_)) {
                history.borrow().check(write, call.called, true)?;
            }
        }
    }
    Ok(())
}

fn recent<T>(all: &[T], count: usize) -> &[T] {
    &all[all.len().saturating_sub(count)..]
}

/// Returns a recent write to read, or `None` to make a new write.
fn pick(client: &mut Client, writes: &[(u64, Call)]) -> Option<(u64, Call)> {
    let reads = !writes.is_empty() && client.rng.one_in(2);
    reads.then(|| client.rng.pick(recent(writes, RECENT)))
}

fn read_pair(id: u64) -> Request {
    Request::new(format!("MGET f{id}a f{id}b"))
}

impl History {
    fn check_pair(&self, write: &(u64, Call), called: u64, reply: &Value) -> Checked {
        let is_whole = matches!(elements(reply), [a, b] if a == b);
        ensure!(is_whole, "atomicity", "pair f{} is {}", write.0, show(reply));
        self.check(write, called, elements(reply)[0] != Value::Nil)
    }

    /// Checks whether the key of a write may exist, or be missing, for a read at the time `called`.
    fn check(&self, (id, write): &(u64, Call), called: u64, exists: bool) -> Checked {
        let is_flushed = self.flushes.iter().any(|flush| {
            flush.reply().is_some() && write.returned < flush.called && flush.returned < called
        });
        let may_be_flushed =
            self.flushes.iter().any(|it| it.reply().is_none() || write.called < it.returned);
        ensure!(!(exists && is_flushed), "flushed keys stay deleted", "f{id} exists");
        ensure!(exists || may_be_flushed, "no lost write", "f{id} is missing");
        Ok(())
    }
}

#[test]
fn undone_and_late_flushes_are_detected() {
    use super::writes::{ACKNOWLEDGED, call};
    let history = History { flushes: vec![call(ACKNOWLEDGED, 3, 6)], ..History::default() };
    let allows =
        |at, exists| history.check(&(1, call(ACKNOWLEDGED, at, at + 1)), 9, exists).is_ok();
    assert_eq!([1, 4, 7].map(|at| allows(at, true)), [false, true, true]);
    assert_eq!([1, 4, 7].map(|at| allows(at, false)), [true, true, false]);
}
