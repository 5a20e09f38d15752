//! A worker thread's slow log and latency events.

use super::WorkerState;
use quorate_base::ids::Millis;
use quorate_commands::client::Client;
use quorate_commands::latency::SlowArgs;
use quorate_commands::latency::{LatencyEvents, SlowLog, SlowLogEntry, Spike};
use quorate_commands::spec::{FAST, Spec};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The time for which a command's slowest call is kept, unless a slower one replaces it.
const SLOWEST_KEPT_MS: u64 = 300_000;

/// The data behind `SLOWLOG` and `LATENCY`.
#[derive(Debug, Default)]
pub(super) struct SlowCommands {
    /// The slow commands and batches, with their arguments.
    pub(super) rounds: RefCell<SlowLog>,
    /// The highest latency of each event, per second.
    pub(super) events: RefCell<LatencyEvents>,
    /// The slowest recent call of each command. A long command delays many others, whose entries
    /// soon push its own out of the slow log.
    slowest: RefCell<BTreeMap<&'static str, SlowLogEntry>>,
}

impl SlowCommands {
    /// Empties the slow log, and forgets the slowest calls.
    pub(super) fn clear_log(&self) {
        self.rounds.borrow_mut().clear();
        self.slowest.borrow_mut().clear();
    }

    /// Returns the slowest recent call of each command, slowest first.
    pub(super) fn slowest(&self, now: Millis) -> Vec<SlowLogEntry> {
        let mut calls: Vec<_> =
            self.slowest.borrow().values().filter(|call| is_recent(call, now)).cloned().collect();
        calls.sort_by_key(|call| std::cmp::Reverse(call.micros));
        calls
    }

    fn keep_if_slowest(&self, command: &'static str, call: &SlowLogEntry) {
        let mut slowest = self.slowest.borrow_mut();
        let kept = slowest.get(command).filter(|kept| is_recent(kept, call.at));
        if kept.is_none_or(|kept| kept.micros <= call.micros) {
            slowest.insert(command, call.clone());
        }
    }
}

fn is_recent(call: &SlowLogEntry, now: Millis) -> bool {
    now.0.abs_diff(call.at.0) < SLOWEST_KEPT_MS
}

impl WorkerState {
    /// Records a command, or a batch that starts with it, if its duration reaches the slow log or
    /// latency threshold.
    #[inline]
    pub fn record_latency(
        &self,
        took: Duration,
        spec: Option<&Spec>,
        client: &Client,
        args: impl FnOnce() -> SlowArgs,
    ) {
        let thresholds = self.thresholds.get();
        let micros = took.as_micros() as u64;
        let reaches = |threshold: Option<u64>| threshold.is_some_and(|least| micros >= least);
        if !reaches(thresholds.slow) && !reaches(thresholds.spike) {
            return;
        }
        let now = (self.setup.clock)().wall;
        if reaches(thresholds.spike) {
            let fast = spec.is_some_and(|spec| spec.flags & FAST != 0);
            let event = if fast { "fast-command" } else { "command" };
            let spike = Spike { second: now.0 / 1000, ms: micros / 1000 };
            self.slow.events.borrow_mut().record(event, spike);
        }
        if reaches(thresholds.slow) && thresholds.slow_len > 0 {
            let entry = SlowLogEntry {
                id: self.setup.slow.fetch_add(1, Ordering::Relaxed),
                at: now,
                micros,
                argv: args(),
                address: client.address.to_string(),
                name: client.name.clone(),
            };
            self.slow.keep_if_slowest(spec.map_or("", |spec| spec.name), &entry);
            self.slow.rounds.borrow_mut().push(entry, thresholds.slow_len);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_call_of_each_command_is_kept_until_it_is_old() {
        let slow = SlowCommands::default();
        let record = |command, at, micros| {
            let (argv, address, name) = Default::default();
            let call = SlowLogEntry { id: 0, at: Millis(at), micros, argv, address, name };
            slow.keep_if_slowest(command, &call);
            slow.slowest(call.at).iter().map(|call| call.micros).collect::<Vec<_>>()
        };
        assert_eq!(record("sort", 0, 700), [700]);
        assert_eq!(record("get", 1, 600), [700, 600]);
        assert_eq!(record("get", 2, 20), [700, 600]);
        assert_eq!(record("get", SLOWEST_KEPT_MS + 1, 10), [10]);
    }
}
