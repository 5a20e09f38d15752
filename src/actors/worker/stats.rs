//! A worker thread's request statistics: calls by command, latency by class, and errors by kind.

use crate::actors::messages::report::SessionStats;
use crate::metrics::{CommandClass, CommandTimings, Counters, ErrorCounts};
use quorate_batch::{Batch, OpCode, Replies};
use quorate_commands::settings::Settings;
use quorate_commands::spec::{self, SCRIPTING, Spec, WRITE};
use quorate_commands::stats::CommandStats;
use quorate_scripting::call::is_call;
use quorate_scripting::tally::CommandTally;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of error kinds that are counted separately. Further kinds count only towards
/// the total.
const ERROR_KINDS_MAX: usize = 128;

/// The per-command and per-error statistics.
#[derive(Debug)]
pub struct Statistics {
    /// The counters of this thread's Sessions.
    pub counters: RefCell<Counters>,
    /// The value of `latency-tracking`.
    tracks_latency: Cell<bool>,
    /// The counters at the last reset.
    baseline: Cell<Counters>,
    /// The statistics of data commands, by opcode. `calls` has all other commands.
    data_calls: RefCell<Vec<CommandStats>>,
    calls: RefCell<BTreeMap<SpecKey, CommandStats>>,
    /// The number of error replies, by error code.
    errors: RefCell<BTreeMap<String, u64>>,
    /// The statistics for `/metrics`, which are never reset.
    error_counts: RefCell<ErrorCounts>,
    waits: RefCell<CommandTimings>,
}

impl Default for Statistics {
    fn default() -> Statistics {
        Statistics {
            counters: RefCell::default(),
            tracks_latency: Cell::default(),
            baseline: Cell::default(),
            data_calls: RefCell::new(vec![CommandStats::default(); spec::CODES]),
            calls: RefCell::default(),
            errors: RefCell::default(),
            error_counts: RefCell::default(),
            waits: RefCell::default(),
        }
    }
}

/// A command spec that is compared by address, for use as a map key.
#[derive(Clone, Copy, Debug)]
struct SpecKey(&'static Spec);

impl SpecKey {
    fn address(self) -> usize {
        std::ptr::from_ref(self.0).addr()
    }
}

impl PartialEq for SpecKey {
    fn eq(&self, other: &SpecKey) -> bool {
        self.address() == other.address()
    }
}

impl Eq for SpecKey {}

impl PartialOrd for SpecKey {
    fn partial_cmp(&self, other: &SpecKey) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SpecKey {
    fn cmp(&self, other: &SpecKey) -> std::cmp::Ordering {
        self.address().cmp(&other.address())
    }
}

impl Statistics {
    pub(super) fn configure(&self, settings: &Settings) {
        self.tracks_latency.set(settings.tracks_latency());
    }

    /// Resets the statistics. `counters` has the thread's totals, which become the baseline.
    pub(super) fn reset(&self, counters: Counters) {
        self.baseline.set(counters);
        self.data_calls.borrow_mut().fill(CommandStats::default());
        self.calls.borrow_mut().clear();
        self.errors.borrow_mut().clear();
    }

    /// Returns a snapshot, without the figures of clients and pub/sub. `counters` has the thread's
    /// totals.
    pub(super) fn snapshot(&self, counters: Counters) -> SessionStats {
        let known = |calls: &CommandStats| *calls != CommandStats::default();
        let data = self.data_calls.borrow();
        let data = (0..).zip(data.iter()).filter(|(_, calls)| known(calls));
        let data =
            data.filter_map(|(code, calls)| Some((spec::by_code(OpCode(code))?.0, calls.clone())));
        let others = self.calls.borrow();
        SessionStats {
            counters,
            since_reset: counters.since(&self.baseline.get()),
            calls: data
                .chain(others.iter().map(|(named, calls)| (named.0, calls.clone())))
                .collect(),
            errors: self.errors.borrow().clone(),
            error_counts: *self.error_counts.borrow(),
            waits: self.waits.borrow().clone(),
            ..SessionStats::default()
        }
    }

    /// Applies `note` to a command's statistics.
    #[inline(always)]
    fn note(&self, spec: &'static Spec, note: impl Fn(&mut CommandStats)) {
        let code = spec.data().map(|data| usize::from(data.code.0));
        match code.and_then(|code| self.data_calls.borrow_mut().get_mut(code).map(&note)) {
            Some(()) => {}
            None => self.note_by_spec(spec, &note),
        }
    }

    /// Applies `note` to the statistics of a command that has no opcode.
    #[inline(never)]
    fn note_by_spec(&self, spec: &'static Spec, note: &dyn Fn(&mut CommandStats)) {
        note(self.calls.borrow_mut().entry(SpecKey(spec)).or_default());
    }

    /// Counts a call of a command.
    #[inline]
    pub fn count_call(&self, spec: &'static Spec) {
        self.note(spec, |calls| calls.calls += 1);
    }

    /// Counts a command that was rejected before execution.
    pub fn reject(&self, spec: &'static Spec) {
        self.note(spec, |calls| calls.rejected += 1);
    }

    /// Counts the commands of scripts that have run on this thread, or under its locks.
    #[inline]
    pub fn count_script_commands(&self, tally: &CommandTally) {
        for (spec, counts) in tally.iter() {
            self.note(spec, |calls| {
                calls.calls += counts.calls;
                calls.rejected += counts.rejected;
                calls.failed += counts.failed;
            });
        }
    }

    /// Records the duration of a call.
    pub fn record_time(&self, spec: &'static Spec, class: CommandClass, took: Duration) {
        self.record_times(spec, took.as_nanos() as u64, 1);
        self.record_wait(class, took, 1);
    }

    /// Records that clients waited for `waited` for each of `count` commands.
    #[inline]
    pub fn record_wait(&self, class: CommandClass, waited: Duration, count: u64) {
        if count > 0 {
            self.waits.borrow_mut()[class as usize].record(waited, count);
        }
    }

    /// Records `count` calls of a command that each took `nanos` nanoseconds.
    pub fn record_times(&self, spec: &'static Spec, nanos: u64, count: u64) {
        self.note(spec, |calls| self.add_time(Some(calls), nanos, count));
    }

    /// Counts a reply if it is an error, and also as a failed call of `spec`, if given.
    #[inline]
    pub fn note_reply(&self, spec: Option<&'static Spec>, reply: &[u8]) {
        if reply.first() == Some(&b'-') {
            self.note_error(reply);
            if let Some(spec) = spec {
                self.note(spec, |calls| calls.failed += 1);
            }
        }
    }

    #[cold]
    fn note_error(&self, reply: &[u8]) {
        self.counters.borrow_mut().errors += 1;
        let kind = reply[1..].split(|byte| matches!(byte, b' ' | b'\r')).next();
        let kind = String::from_utf8_lossy(kind.unwrap_or_default());
        self.error_counts.borrow_mut().record(&kind);
        let mut errors = self.errors.borrow_mut();
        if let Some(count) = errors.get_mut(kind.as_ref()) {
            *count += 1;
        } else if errors.len() < ERROR_KINDS_MAX {
            errors.insert(kind.into_owned(), 1);
        }
    }

    /// Records the time and errors of a batch's answered operations. `took` is divided evenly
    /// among them, because a clock read costs more than many operations do. Each operation counts
    /// with the whole of `waited`, because the replies are returned together.
    ///
    /// Programs are skipped, because their opcode does not tell which command the client has sent.
    pub fn note_batch(&self, took: Duration, waited: Duration, batch: &Batch, replies: &Replies) {
        let each = took.as_nanos() as u64 / replies.len().max(1) as u64;
        let mut all = self.data_calls.borrow_mut();
        // Consecutive operations usually have the same opcode, and are then recorded together.
        let (mut code, mut count, mut start) = (OpCode(0), 0, 0);
        let (mut reads, mut writes) = (0, 0);
        let mut record = |all: &mut [CommandStats], code: OpCode, count| match spec::by_code(code)
            .map(|(spec, _)| spec.flags)
        {
            Some(flags) if count > 0 && flags & SCRIPTING == 0 => {
                self.add_time(all.get_mut(usize::from(code.0)), each, count);
                *if flags & WRITE != 0 { &mut writes } else { &mut reads } += count;
            }
            _ => {}
        };
        for (head, &end) in batch.heads().zip(&replies.ends) {
            if head.code != code {
                record(&mut all, code, count);
                (code, count) = (head.code, 0);
            }
            count += 1;
            if replies.bytes.get(start) == Some(&b'-')
                && !is_call(head)
                && let Some(reply @ [_, ..]) = replies.bytes.get(start..end as usize)
            {
                all.get_mut(usize::from(code.0)).into_iter().for_each(|calls| calls.failed += 1);
                self.note_error(reply);
            }
            start = end as usize;
        }
        record(&mut all, code, count);
        self.record_wait(CommandClass::Write, waited, writes);
        self.record_wait(CommandClass::Read, waited, reads);
    }

    /// Records `count` calls that each took `nanos` nanoseconds.
    #[inline]
    fn add_time(&self, calls: Option<&mut CommandStats>, nanos: u64, count: u64) {
        let Some(calls) = calls.filter(|_| count > 0) else { return };
        calls.nanos += nanos * count;
        if self.tracks_latency.get() {
            calls.durations.record(nanos, count);
        }
    }
}
