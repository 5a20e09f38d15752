//! The queue workload: clients push, move and pop unique elements of lists and sorted sets. No
//! element may be duplicated.
//!
//! An acknowledged element may go missing only if a pop removed it and the reply was lost. When
//! elements are only moved between lists, none may go missing.

use crate::collections::Worker;
use crate::queues::texts;
use crate::recorder::Outcome;
use redis::Value;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of elements that one client pushes to lists that are never popped.
const MOVED_MAX: usize = 400;

/// The operations that clients apply to pushed elements.
#[derive(Clone, Copy, Debug)]
pub enum QueueMode {
    /// Elements are only moved between lists.
    Moved,
    /// Elements are moved between lists and popped.
    Popped,
    /// Elements are stored in sorted sets and popped.
    Ranked,
}

/// The outcomes that one client observed.
#[derive(Debug, Default)]
pub struct JobLog {
    pushed: Vec<String>,
    /// Elements whose push had an unknown outcome.
    maybe_pushed: Vec<String>,
    popped: Vec<String>,
    /// The number of pops with an unknown outcome. Each may have removed one element.
    unknown_pops: usize,
}

/// Pushes, moves and pops elements until stopped.
pub fn work(mut worker: Worker<'_>, keys: &[String], mode: QueueMode) -> JobLog {
    let mut notes = JobLog::default();
    while worker.is_running() {
        let some = worker.rng.sample(keys, 2);
        let (key, other) = (&some[0], &some[1]);
        let end = |worker: &mut Worker<'_>| worker.rng.pick(&["LEFT", "RIGHT"]);
        let (from, to) = (end(&mut worker), end(&mut worker));
        let pushes = worker.rng.below(7) < 3;
        let full = matches!(mode, QueueMode::Moved) && notes.pushed.len() >= MOVED_MAX;
        if pushes && !full {
            let job = worker.unique_value();
            let line = match mode {
                QueueMode::Ranked => format!("ZADD {key} {} {job}", worker.rng.below(100)),
                _ => format!("{}PUSH {key} {job}", &to[..1]),
            };
            match worker.request(&line) {
                Outcome::Answered(Value::Int(1..)) => notes.pushed.push(job),
                Outcome::Answered(other) => panic!("{line} was answered with {other:?}"),
                Outcome::Unknown => notes.maybe_pushed.push(job),
                Outcome::Refused => {}
            }
            continue;
        }
        let choice = worker.rng.below(8);
        let (line, pops) = match mode {
            QueueMode::Moved if choice == 0 => {
                (format!("BLMOVE {key} {other} {from} {to} 0.1"), false)
            }
            QueueMode::Moved => (format!("LMOVE {key} {other} {from} {to}"), false),
            QueueMode::Popped if choice == 0 => {
                (format!("B{}POP {key} {other} 0.1", &from[..1]), true)
            }
            QueueMode::Popped if choice < 3 => (format!("RPOPLPUSH {key} {other}"), false),
            QueueMode::Popped if choice == 3 => (format!("LMPOP 2 {key} {other} {from}"), true),
            QueueMode::Popped => (format!("{}POP {key}", &from[..1]), true),
            QueueMode::Ranked if choice == 0 => (format!("BZPOPMIN {key} {other} 0.1"), true),
            QueueMode::Ranked if choice < 3 => (format!("ZMPOP 2 {key} {other} MAX"), true),
            QueueMode::Ranked => (format!("ZPOPMIN {key}"), true),
        };
        match worker.request(&line) {
            Outcome::Answered(reply) if pops => {
                // Besides the element, the reply may contain its key and its score.
                let jobs = texts(&reply).into_iter();
                notes.popped.extend(jobs.filter(|text| is_job(text, keys)));
            }
            Outcome::Unknown if pops => notes.unknown_pops += 1,
            _ => {}
        }
    }
    notes
}

fn is_job(text: &str, keys: &[String]) -> bool {
    text.contains(':') && !keys.iter().any(|key| key == text)
}

/// Checks the clients' observations against the elements left in the queues.
pub fn check(client: &mut Worker<'_>, keys: &[String], mode: QueueMode, notes: &[&JobLog]) {
    let mut found: BTreeMap<String, usize> = BTreeMap::new();
    for key in keys {
        let line = match mode {
            QueueMode::Ranked => format!("ZRANGE {key} 0 -1"),
            _ => format!("LRANGE {key} 0 -1"),
        };
        texts(&client.request_with_retry(&line))
            .into_iter()
            .for_each(|job| *found.entry(job).or_default() += 1);
    }
    let left = found.len();
    for job in notes.iter().flat_map(|notes| &notes.popped) {
        *found.entry(job.clone()).or_default() += 1;
    }
    let twice: Vec<_> = found.iter().filter(|(_, times)| **times > 1).collect();
    assert!(twice.is_empty(), "{mode:?}: found more than once: {twice:?}");
    let pushed: BTreeSet<&String> = notes.iter().flat_map(|notes| &notes.pushed).collect();
    let unsure: BTreeSet<&String> = notes.iter().flat_map(|notes| &notes.maybe_pushed).collect();
    let refused: Vec<_> =
        found.keys().filter(|job| !pushed.contains(job) && !unsure.contains(job)).collect();
    assert!(refused.is_empty(), "{mode:?}: never pushed, or refused: {refused:?}");
    let missing: Vec<_> = pushed.iter().filter(|job| !found.contains_key(**job)).collect();
    let lost: usize = notes.iter().map(|notes| notes.unknown_pops).sum();
    println!(
        "{mode:?}: {} pushed, {} unknown, {left} left, {} missing, {lost} pops unanswered",
        pushed.len(),
        unsure.len(),
        missing.len()
    );
    assert!(missing.len() <= lost, "{mode:?}: {lost} pops cannot have taken {missing:?}");
}
