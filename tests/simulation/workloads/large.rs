//! Large strings and hashes, which fill queues, travel in chunks and cause snapshots.
//!
//! Each write gives a pair of keys the same content, which is a repeated unique number.

use crate::client::{
    Call, Checked, Client, Outcome, Request, elements, ensure, number, show, tick,
};
use crate::plan::Timing;
use crate::run::Context;
use futures::future::try_join_all;
use quorate_resp::Value;
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The length of the repeated part of a string.
const UNIT: usize = 16;

/// The number of fields in a hash. It exceeds the limit of the packed encoding.
const FIELDS: usize = 600;

/// The error for two hashes of one partition. Test builds transfer at most 1,024 elements at once.
pub const TOO_LARGE: &[&str] = &["ERR the transaction is too large"];

/// The acknowledged writes to each pair of strings: the times of their calls and replies, by
/// number.
type Writes = [BTreeMap<u64, (u64, u64)>; 2];

pub async fn run(context: &Context) -> Checked {
    // A connection carries one socket buffer per round trip. A value may take 200 ms to send.
    let Timing { socket_bytes, latency, .. } = context.plan.timing;
    let longest = (socket_bytes * 100 / latency.as_millis() as usize).min(1 << 20);
    let clients = Client::mixed(context, "large", 2);
    let writes = RefCell::new(Writes::default());
    try_join_all(clients.map(|client| work(client, longest, &writes))).await?;
    for (pair, writes) in writes.into_inner().iter().enumerate() {
        let read = Request::new(format!("MGET large:{pair}a large:{pair}b"));
        let reply = Client::new(context, "large").insist(read).await?;
        check_fresh(check_strings(&reply)?, u64::MAX, writes)?;
    }
    Ok(())
}

async fn work(mut client: Client, longest: usize, writes: &RefCell<Writes>) -> Checked {
    while client.proceed().await? {
        let pair = client.rng.below(2);
        let (a, b) = (format!("large:{pair}a"), format!("large:{pair}b"));
        match client.rng.below(12) {
            0..3 => {
                let longest = if client.rng.one_in(8) { longest } else { longest / 16 };
                let units = 1 + client.rng.below(longest / UNIT);
                let id = tick();
                let value = format!("{id:08}{units:08}").repeat(units);
                let request = match client.rng.one_in(2) {
                    true => Request::of(["MSET", &a, &value, &b, &value]),
                    false => Request::transaction([
                        Request::of(["SET", &a, &value]),
                        Request::new(format!("COPY {a} {b} REPLACE")),
                    ]),
                };
                if let Call { outcome: Outcome::Answered(_), called, returned } =
                    client.call(request).await?
                {
                    writes.borrow_mut()[pair].insert(id, (called, returned));
                }
            }
            3 => {
                let id = tick();
                let fields: Vec<String> = (0..FIELDS).map(|at| format!("{at} {id}")).collect();
                let write = Request::new(format!("HSET {a}:hash {}", fields.join(" ")));
                let copy = Request::new(format!("COPY {a}:hash {b}:hash REPLACE"));
                client.call(Request::transaction([write, copy])).await?;
            }
            4 => {
                let reads = [a, b].map(|key| Request::new(format!("HVALS {key}:hash")));
                let request = Request::atomic(reads, &mut client.rng).allowing(TOO_LARGE);
                if let Some(reply) = client.call(request).await?.reply() {
                    check_hashes(reply)?;
                }
            }
            5 | 6 => {
                let reads = vec![Request::new(format!("MGET {a} {b}")); 1 + client.rng.below(4)];
                for call in client.pipeline(&reads).await? {
                    let Some(reply) = call.reply() else { continue };
                    check_fresh(check_strings(reply)?, call.called, &writes.borrow()[pair])?;
                }
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns the number of the write that a read of a pair found, if any.
fn check_strings(reply: &Value) -> Checked<Option<u64>> {
    let is_equal = matches!(elements(reply), [a, b] if a == b);
    ensure!(is_equal, "atomicity", "a pair differs: {}", show(reply));
    let Value::Bulk(value) = &elements(reply)[0] else { return Ok(None) };
    let is_intact = value.len() >= UNIT
        && value[8..UNIT] == *format!("{:08}", value.len() / UNIT).as_bytes()
        && value[UNIT..] == value[..value.len() - UNIT];
    ensure!(is_intact, "intact value", "{}", show(reply));
    Ok(Some(number(&Value::Bulk(value[..8].into()))?.unsigned_abs()))
}

/// Checks that the write `found` had not been replaced before the read was `called`.
fn check_fresh(found: Option<u64>, called: u64, writes: &BTreeMap<u64, (u64, u64)>) -> Checked {
    // A write without a reply may take effect at any time.
    let done = found.map_or(0, |id| writes.get(&id).map_or(u64::MAX, |write| write.1));
    let later = writes.iter().find(|(_, (begun, returned))| done < *begun && *returned < called);
    ensure!(later.is_none(), "no lost write", "found write {found:?} instead of {later:?}");
    Ok(())
}

fn check_hashes(reply: &Value) -> Checked {
    let values: Vec<&Value> = elements(reply).iter().flat_map(elements).collect();
    let is_uniform = values.len() == 2 * FIELDS && values.iter().all(|value| *value == values[0]);
    ensure!(values.is_empty() || is_uniform, "atomicity", "a pair differs: {}", show(reply));
    Ok(())
}

#[test]
fn truncated_and_unequal_values_are_detected() {
    let pair = |a: &str, b: &str| Value::Array(vec![Value::Bulk(a.into()), Value::Bulk(b.into())]);
    let (unit, whole) = ("0000000700000002", "00000007000000020000000700000002");
    assert!(check_strings(&pair(whole, whole)).is_ok());
    assert!(check_strings(&pair(whole, unit)).is_err());
    assert!(check_strings(&pair(unit, unit)).is_err());
    assert!(check_hashes(&Value::Array(vec![pair("1", "1"), pair("1", "1")])).is_err());
}

#[test]
fn replaced_and_missing_values_are_detected() {
    let writes = [(1, (2, 3)), (4, (5, 6))].into();
    let reads = [(None, 2), (Some(1), 5), (Some(4), 7), (Some(9), 7), (None, 4), (Some(1), 7)];
    let passes = reads.map(|(found, called)| check_fresh(found, called, &writes).is_ok());
    assert_eq!(passes, [true, true, true, true, false, false]);
}
