//! A worker thread's slow log and latency events.

use quorate_base::ids::{Millis, Now};
use quorate_commands::client::Client;
use quorate_commands::latency::{LatencyEvents, SlowArgs, SlowLog, SlowLogEntry, Spike};
use quorate_commands::settings::Settings;
use quorate_commands::spec::{FAST, Spec};
use std::cell::{Cell, Ref, RefCell, RefMut};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The time for which a command's slowest call is kept, unless a slower one replaces it.
const SLOWEST_KEPT_MS: u64 = 300_000;

/// The data behind `SLOWLOG` and `LATENCY`.
#[derive(Debug)]
pub struct SlowCommands {
    clock: fn() -> Now,
    /// The id of the next slow log entry on this node.
    next_id: Arc<AtomicU64>,
    thresholds: Cell<Thresholds>,
    /// The slow commands and batches, with their arguments.
    rounds: RefCell<SlowLog>,
    /// The highest latency of each event, per second.
    events: RefCell<LatencyEvents>,
    /// The slowest recent call of each command. A long command delays many others, whose entries
    /// soon push its own out of the slow log.
    slowest: RefCell<BTreeMap<&'static str, SlowLogEntry>>,
}

/// The settings of the slow log and the latency monitor. `slow` and `spike` are in microseconds.
#[derive(Clone, Copy, Debug, Default)]
struct Thresholds {
    slow: Option<u64>,
    slow_len: usize,
    spike: Option<u64>,
}

impl SlowCommands {
    pub(super) fn new(clock: fn() -> Now, next_id: Arc<AtomicU64>) -> SlowCommands {
        let (thresholds, rounds, events, slowest) = Default::default();
        SlowCommands { clock, next_id, thresholds, rounds, events, slowest }
    }

    pub(super) fn configure(&self, settings: &Settings) {
        let slow = u64::try_from(settings.number("slowlog-log-slower-than")).ok();
        let spike = settings.number("latency-monitor-threshold");
        let spike = (spike > 0).then_some(spike as u64 * 1000);
        let slow_len = settings.size("slowlog-max-len");
        self.thresholds.set(Thresholds { slow, slow_len, spike });
        if slow_len == 0 {
            self.clear_log();
        }
    }

    /// Returns the slow log's threshold in microseconds, or `None` if the log is disabled.
    pub(super) fn threshold(&self) -> Option<u64> {
        let Thresholds { slow, slow_len, .. } = self.thresholds.get();
        slow.filter(|_| slow_len > 0)
    }

    /// Returns the slow log.
    pub(super) fn log(&self) -> Ref<'_, SlowLog> {
        self.rounds.borrow()
    }

    /// Returns the latency events.
    pub(super) fn events(&self) -> RefMut<'_, LatencyEvents> {
        self.events.borrow_mut()
    }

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

    /// Records a command, or a batch that starts with it, if its duration reaches the slow log or
    /// latency threshold.
    #[inline]
    pub fn record(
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
        let now = (self.clock)().wall;
        if reaches(thresholds.spike) {
            let fast = spec.is_some_and(|spec| spec.flags & FAST != 0);
            let event = if fast { "fast-command" } else { "command" };
            let spike = Spike { second: now.0 / 1000, ms: micros / 1000 };
            self.events.borrow_mut().record(event, spike);
        }
        if reaches(thresholds.slow) && thresholds.slow_len > 0 {
            let entry = SlowLogEntry {
                id: self.next_id.fetch_add(1, Ordering::Relaxed),
                at: now,
                micros,
                argv: args(),
                address: client.address.to_string(),
                name: client.name.clone(),
            };
            self.keep_if_slowest(spec.map_or("", |spec| spec.name), &entry);
            self.rounds.borrow_mut().push(entry, thresholds.slow_len);
        }
    }
}

fn is_recent(call: &SlowLogEntry, now: Millis) -> bool {
    now.0.abs_diff(call.at.0) < SLOWEST_KEPT_MS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slowest_call_of_each_command_is_kept_until_it_is_old() {
        let slow = SlowCommands::new(|| Now { wall: Millis(0), mono: 0 }, Arc::default());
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
