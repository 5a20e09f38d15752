//! A worker thread's slow log and latency events.

use super::WorkerState;
use quorate_commands::client::Client;
use quorate_commands::latency::SlowArgs;
use quorate_commands::latency::{LatencyEvents, SlowLog, SlowLogEntry, Spike};
use quorate_commands::spec::{FAST, Spec};
use std::cell::RefCell;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The data behind `SLOWLOG` and `LATENCY`.
#[derive(Debug, Default)]
pub(super) struct SlowCommands {
    /// The slow commands and batches, with their arguments.
    pub(super) rounds: RefCell<SlowLog>,
    /// The highest latency of each event, per second.
    pub(super) events: RefCell<LatencyEvents>,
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
            self.slow.rounds.borrow_mut().push(entry, thresholds.slow_len);
        }
    }
}
