//! The stream and consumer group workload. It checks that:
//!
//! - every successfully added entry is delivered;
//! - an entry is delivered as new to only one consumer;
//! - an entry without an `XACK` is redelivered to the consumer that claims it;
//! - an entry is never redelivered after its `XACK`.

use crate::collections::Worker;
use crate::queues::texts;
use crate::recorder::Outcome;
use redis::Value;
use std::collections::{BTreeMap, BTreeSet};

/// A stream entry, identified by the stream's index and the entry ID.
type Entry = (usize, String);

/// The outcomes that one client observed.
#[derive(Debug, Default)]
pub struct StreamLog {
    /// Successfully added entries, with their values.
    added: Vec<(Entry, String)>,
    /// Values whose `XADD` had an unknown outcome.
    maybe_added: Vec<String>,
    /// Entries that `XREADGROUP` delivered as new.
    delivered: Vec<Entry>,
    /// Claimed entries, each with the logical time of the `XAUTOCLAIM` call.
    claimed: Vec<(Entry, u64)>,
    /// Acknowledged entries, each with the logical time of the `XACK` reply.
    confirmed: Vec<(Entry, u64)>,
}

/// Creates each stream and its consumer group.
pub fn prepare(client: &mut Worker<'_>, streams: &[String]) {
    for stream in streams {
        client.request_with_retry(&format!("XGROUP CREATE {stream} group 0 MKSTREAM"));
    }
}

/// Adds, reads, acknowledges and claims entries until stopped.
pub fn work(mut worker: Worker<'_>, streams: &[String]) -> StreamLog {
    let mut notes = StreamLog::default();
    let mut last: Vec<(u64, u64)> = vec![(0, 0); streams.len()];
    while worker.is_running() {
        let at = worker.rng.below(streams.len());
        let (stream, name) = (&streams[at], worker.name.clone());
        let fresh = match worker.rng.below(8) {
            0..4 => {
                let text = worker.unique_value();
                match worker.request(&format!("XADD {stream} * job {text}")) {
                    Outcome::Answered(reply) => {
                        let id = texts(&reply).remove(0);
                        assert!(parse_id(&id) > last[at], "{stream}: {id} after {:?}", last[at]);
                        last[at] = parse_id(&id);
                        notes.added.push(((at, id), text));
                    }
                    Outcome::Unknown => notes.maybe_added.push(text),
                    Outcome::Refused => {}
                }
                continue;
            }
            4 => {
                let called = worker.now();
                let line = format!("XAUTOCLAIM {stream} group {name} 20 0 COUNT 5");
                let Outcome::Answered(reply) = worker.request(&line) else { continue };
                let claimed = entries(at, parse_xautoclaim(&reply));
                notes.claimed.extend(claimed.iter().cloned().map(|entry| (entry, called)));
                claimed
            }
            _ => {
                let line = format!("XREADGROUP GROUP group {name} COUNT 5 STREAMS {stream} >");
                // If the reply is lost, the entries stay pending and are claimed later.
                let Outcome::Answered(reply) = worker.request(&line) else { continue };
                let delivered = entries(at, parse_xreadgroup(&reply));
                notes.delivered.extend(delivered.iter().cloned());
                delivered
            }
        };
        // Leave about a quarter of the entries unacknowledged.
        for entry in fresh {
            if !worker.rng.one_in(4)
                && let Outcome::Answered(Value::Int(1)) =
                    worker.request(&format!("XACK {stream} group {}", entry.1))
            {
                notes.confirmed.push((entry, worker.now()));
            }
        }
    }
    notes
}

/// Consumes the remaining entries, then checks all deliveries against the added entries.
pub fn check(client: &mut Worker<'_>, streams: &[String], notes: &[StreamLog]) {
    let mut delivered: Vec<Entry> =
        notes.iter().flat_map(|notes| notes.delivered.iter().cloned()).collect();
    let mut claimed: Vec<(Entry, u64)> =
        notes.iter().flat_map(|notes| notes.claimed.iter().cloned()).collect();
    let mut found: BTreeMap<Entry, String> = BTreeMap::new();
    for (at, stream) in streams.iter().enumerate() {
        let mut last = (0, 0);
        let all = client.request_with_retry(&format!("XRANGE {stream} - +"));
        for (id, text) in parse_entries(&all) {
            assert!(parse_id(&id) > last, "{stream}: {id} after {last:?}");
            last = parse_id(&id);
            found.insert((at, id), text);
        }
        let read = format!("XREADGROUP GROUP group last COUNT 1000000 STREAMS {stream} >");
        delivered.extend(entries(at, parse_xreadgroup(&client.request_with_retry(&read))));
        let called = client.now();
        let claim = format!("XAUTOCLAIM {stream} group last 0 0 COUNT 1000000");
        let rest = entries(at, parse_xautoclaim(&client.request_with_retry(&claim)));
        for (_, id) in &rest {
            assert_eq!(
                client.request_with_retry(&format!("XACK {stream} group {id}")),
                Value::Int(1)
            );
        }
        claimed.extend(rest.into_iter().map(|entry| (entry, called)));
        let pending = client.request_with_retry(&format!("XPENDING {stream} group"));
        assert!(
            matches!(&pending, Value::Array(parts) if parts[0] == Value::Int(0)),
            "{pending:?}"
        );
    }
    let mut once = BTreeSet::new();
    for entry in &delivered {
        assert!(once.insert(entry), "{entry:?} was delivered to two consumers as a new one");
    }
    for (entry, text) in notes.iter().flat_map(|notes| &notes.added) {
        assert_eq!(found.get(entry), Some(text), "{entry:?} was added");
    }
    let known: BTreeSet<&String> = notes
        .iter()
        .flat_map(|notes| notes.added.iter().map(|(_, text)| text).chain(&notes.maybe_added))
        .collect();
    let mut texts = BTreeSet::new();
    for (entry, text) in &found {
        assert!(known.contains(text), "{entry:?}: {text} was never added, or refused");
        assert!(texts.insert(text), "{text} was added twice");
        let again = claimed.iter().any(|(claimed, _)| claimed == entry);
        assert!(once.contains(entry) || again, "{entry:?} was delivered to no consumer");
    }
    let confirmed: BTreeMap<&Entry, u64> = notes
        .iter()
        .flat_map(|notes| &notes.confirmed)
        .map(|(entry, answered)| (entry, *answered))
        .collect();
    for (entry, called) in &claimed {
        let before = confirmed.get(entry).is_some_and(|answered| answered < called);
        assert!(!before, "{entry:?} was delivered again after it had been confirmed");
    }
    println!(
        "streams: {} entries, {} delivered, {} claimed, {} confirmed",
        found.len(),
        delivered.len(),
        claimed.len(),
        confirmed.len()
    );
}

/// Parses an entry ID into its timestamp and sequence number.
fn parse_id(id: &str) -> (u64, u64) {
    let (time, nth) = id.split_once('-').expect("an id");
    (time.parse().expect("a time"), nth.parse().expect("a number"))
}

fn entries(stream: usize, found: Vec<(String, String)>) -> Vec<Entry> {
    found.into_iter().map(|(id, _)| (stream, id)).collect()
}

/// Parses a list of entries into their IDs and the values of their single field.
fn parse_entries(reply: &Value) -> Vec<(String, String)> {
    let Value::Array(entries) = reply else { panic!("entries: {reply:?}") };
    let entry = |entry: &Value| match &texts(entry)[..] {
        [id, _, text] => (id.clone(), text.clone()),
        odd => panic!("an entry of {odd:?}"),
    };
    entries.iter().map(entry).collect()
}

/// Returns the entries in an `XREADGROUP` reply for a single stream.
fn parse_xreadgroup(reply: &Value) -> Vec<(String, String)> {
    match reply {
        Value::Nil => Vec::new(),
        Value::Array(streams) => match &streams[..] {
            [Value::Array(one)] => parse_entries(&one[1]),
            odd => panic!("streams: {odd:?}"),
        },
        odd => panic!("streams: {odd:?}"),
    }
}

/// Returns the entries in an `XAUTOCLAIM` reply.
fn parse_xautoclaim(reply: &Value) -> Vec<(String, String)> {
    match reply {
        Value::Array(parts) if parts.len() == 3 => parse_entries(&parts[1]),
        odd => panic!("claimed: {odd:?}"),
    }
}
