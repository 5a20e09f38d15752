//! The slow log and the latency monitor.
//!
//! A command is timed from the moment it is dispatched. For keys on the worker thread that serves
//! the connection, this covers execution, as in Redis, plus any wait for a lock. For other keys, it
//! runs from sending the request until all replies have arrived.
//!
//! Pipelined commands travel in one batch per destination, and the batch is timed as a whole. A
//! slow batch is logged under its first command, with the number of other commands in it. Each
//! worker thread has its own log, but entry IDs are unique per node.

use super::error::clip;
use super::reply::Reply;
use quorate_base::ids::Millis;
use std::collections::{BTreeMap, VecDeque};

/// The maximum number of arguments in a slow log entry, and of bytes per argument.
const ARGS_MAX: usize = 32;
const ARG_BYTES_MAX: usize = 128;

/// The maximum number of samples retained per event.
const SAMPLES_MAX: usize = 160;

/// An entry of the slow log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowLogEntry {
    /// The entry ID, from a node-wide counter.
    pub id: u64,
    /// The time at which the command finished.
    pub at: Millis,
    /// The duration in microseconds.
    pub micros: u64,
    /// The command and its arguments, truncated.
    pub argv: SlowArgs,
    /// The client's remote address.
    pub address: String,
    /// The name set with `CLIENT SETNAME`.
    pub name: String,
}

/// The arguments of a command as the slow log keeps them: the list is cut to 32 arguments, and each
/// argument to 128 bytes. A note marks each cut.
///
/// Some commands make this copy before they run, in case they turn out to be slow. To keep that
/// cheap, the arguments share one allocation. A length byte precedes each argument.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlowArgs(Vec<u8>);

impl SlowArgs {
    /// Copies the arguments. As in Redis, a note replaces the omitted bytes and arguments.
    pub fn new<'w>(argv: impl ExactSizeIterator<Item = &'w [u8]>) -> SlowArgs {
        let count = argv.len();
        let retained = if count > ARGS_MAX { ARGS_MAX - 1 } else { count };
        let mut args = SlowArgs(Vec::with_capacity(ARG_BYTES_MAX));
        argv.take(retained).for_each(|arg| args.push(arg));
        if count > retained {
            args.push(format!("... ({} more arguments)", count - retained).as_bytes());
        }
        args
    }

    /// Appends an argument, truncated to 128 bytes and a note.
    #[inline]
    pub fn push(&mut self, arg: &[u8]) {
        let (start, retained) = (self.0.len(), arg.len().min(ARG_BYTES_MAX));
        self.0.push(retained as u8);
        self.0.extend_from_slice(&arg[..retained]);
        if arg.len() > retained {
            let note = format!("... ({} more bytes)", arg.len() - retained);
            self.0[start] += note.len() as u8;
            self.0.extend_from_slice(note.as_bytes());
        }
    }

    /// Returns the arguments in order.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.0[..];
        std::iter::from_fn(move || {
            let length = *rest.split_off_first()?;
            rest.split_off(..usize::from(length))
        })
    }

    /// Returns the argument after the command's name if it is a key, and whether it is truncated.
    /// Callers pass [`begins_with_key`](crate::spec::begins_with_key). The note about omitted bytes
    /// is not part of the key.
    pub fn first_key(&self, begins_with_key: fn(&[u8], usize) -> bool) -> Option<(&[u8], bool)> {
        let mut args = self.iter();
        let (name, key) = (args.next()?, args.next()?);
        begins_with_key(name, self.iter().count())
            .then(|| (&key[..key.len().min(ARG_BYTES_MAX)], key.len() > ARG_BYTES_MAX))
    }
}

/// The letter case of a command name. An operation keeps only the command's code, so the slow log
/// needs this to show the name as the client sent it.
#[derive(Debug, Default)]
pub struct Spelling(Vec<u8>);

impl Spelling {
    /// Remembers a name, unless it is too long to be a command.
    #[inline]
    pub fn record(&mut self, name: &[u8]) {
        self.0.clear();
        if name.len() <= ARG_BYTES_MAX {
            self.0.extend_from_slice(name);
        }
    }

    /// Returns the lower-case command `name` as the client probably spelled it, for the slow log.
    /// If `name` is the remembered command, this is its exact spelling. Otherwise it is in upper
    /// case unless the remembered name has a lower-case letter.
    pub fn of(&self, name: &str) -> Vec<u8> {
        if self.0.eq_ignore_ascii_case(name.as_bytes()) {
            self.0.clone()
        } else if self.0.iter().any(u8::is_ascii_lowercase) {
            name.into()
        } else {
            name.to_ascii_uppercase().into()
        }
    }
}

/// The slow log of one worker thread.
#[derive(Clone, Debug, Default)]
pub struct SlowLog(VecDeque<SlowLogEntry>);

impl SlowLog {
    /// Appends an entry, and drops the oldest entries beyond `max`.
    pub fn push(&mut self, entry: SlowLogEntry, max: usize) {
        self.0.push_back(entry);
        while self.0.len() > max {
            self.0.pop_front();
        }
    }

    /// Returns the entries, oldest first.
    pub fn entries(&self) -> Vec<SlowLogEntry> {
        self.0.iter().cloned().collect()
    }

    /// Returns the entries, newest first.
    pub fn newest(&self) -> impl Iterator<Item = &SlowLogEntry> {
        self.0.iter().rev()
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        self.0.clear();
    }
}

/// Writes entries in the format of `SLOWLOG GET`.
pub(super) fn write_slow_log(entries: &[SlowLogEntry], reply: &mut Reply<'_>) {
    reply.array(entries.len());
    for SlowLogEntry { id, at, micros, argv, address, name } in entries {
        reply.array(6);
        reply.int(*id as i64);
        reply.int((at.0 / 1000) as i64);
        reply.int(*micros as i64);
        reply.array(argv.iter().count());
        argv.iter().for_each(|arg| reply.bulk(arg));
        reply.bulk(address.as_bytes());
        reply.bulk(name.as_bytes());
    }
}

/// A latency sample: the highest latency within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Spike {
    /// The second, as a Unix timestamp.
    pub second: u64,
    /// The latency in milliseconds.
    pub ms: u64,
}

/// The latency monitor's samples and all-time maximum for each event.
#[derive(Clone, Debug, Default)]
pub struct LatencyEvents(BTreeMap<&'static str, (VecDeque<Spike>, u64)>);

impl LatencyEvents {
    /// Records a latency that reached `latency-monitor-threshold`. Only the highest sample of each
    /// second is kept, and at most `SAMPLES_MAX` samples per event.
    pub fn record(&mut self, event: &'static str, spike: Spike) {
        let (samples, max) = self.0.entry(event).or_default();
        *max = spike.ms.max(*max);
        match samples.back_mut() {
            Some(last) if last.second == spike.second => last.ms = last.ms.max(spike.ms),
            _ => samples.push_back(spike),
        }
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }

    /// Returns each event's name, samples and maximum, for merging with those of other worker
    /// threads.
    pub fn all(&self) -> Vec<(&'static str, Vec<Spike>, u64)> {
        let events = self.0.iter();
        events
            .map(|(event, (samples, max))| (*event, samples.iter().copied().collect(), *max))
            .collect()
    }

    /// Removes the named events, or all events if `named` is empty. Returns the number removed.
    pub fn reset(&mut self, named: &[Vec<u8>]) -> u64 {
        let before = self.0.len();
        let is_selected = |event: &str| {
            named.is_empty() || named.iter().any(|name| name.eq_ignore_ascii_case(event.as_bytes()))
        };
        self.0.retain(|event, _| !is_selected(event));
        (before - self.0.len()) as u64
    }

    pub(super) fn merge(&mut self, more: Vec<(&'static str, Vec<Spike>, u64)>) {
        for (event, samples, greatest) in more {
            let (known, max) = self.0.entry(event).or_default();
            let mut all: Vec<Spike> = known.iter().copied().chain(samples).collect();
            // If several workers have a sample for the same second, keep the highest.
            all.sort_unstable_by_key(|spike| (spike.second, std::cmp::Reverse(spike.ms)));
            all.dedup_by_key(|spike| spike.second);
            *known = all.into();
            *max = greatest.max(*max);
        }
    }

    fn of(&self, event: &[u8]) -> Option<&(VecDeque<Spike>, u64)> {
        let mut events = self.0.iter();
        events.find(|(name, _)| event.eq_ignore_ascii_case(name.as_bytes())).map(|(_, seen)| seen)
    }

    pub(super) fn latest(&self, reply: &mut Reply<'_>) {
        reply.array(self.0.len());
        for (event, (samples, max)) in &self.0 {
            let last = samples.back().copied().unwrap_or(Spike { second: 0, ms: 0 });
            reply.array(4);
            reply.bulk(event.as_bytes());
            reply.int(last.second as i64);
            reply.int(last.ms as i64);
            reply.int(*max as i64);
        }
    }

    pub(super) fn history(&self, event: &[u8], reply: &mut Reply<'_>) {
        let samples = self.of(event).map(|(samples, _)| samples);
        reply.array(samples.map_or(0, VecDeque::len));
        for spike in samples.into_iter().flatten() {
            reply.array(2);
            reply.int(spike.second as i64);
            reply.int(spike.ms as i64);
        }
    }

    pub(super) fn graph(&self, event: &[u8], now: Millis, reply: &mut Reply<'_>) {
        let Some((samples, max)) = self.of(event) else {
            let shown = clip(event, ARG_BYTES_MAX);
            let text = [b"ERR No samples available for event '".as_slice(), shown, b"'"].concat();
            return reply.error_bytes(&text);
        };
        let low = samples.iter().map(|spike| spike.ms).min().unwrap_or(0);
        let high = samples.iter().map(|spike| spike.ms).max().unwrap_or(0);
        let name = event.escape_ascii();
        let mut text = format!("{name} - high {high} ms, low {low} ms (all time high {max} ms)\n");
        text.push_str(&"-".repeat(80));
        text.push('\n');
        for spike in samples {
            let ago = (now.0 / 1000).saturating_sub(spike.second);
            let bar = "#".repeat((spike.ms * 60 / high.max(1)) as usize);
            text.push_str(&format!("{ago:>8}s ago {bar} {} ms\n", spike.ms));
        }
        reply.verbatim("txt", text.as_bytes());
    }

    pub(super) fn doctor(&self, reply: &mut Reply<'_>) {
        let mut text = String::new();
        for (event, (samples, max)) in &self.0 {
            let sum: u64 = samples.iter().map(|spike| spike.ms).sum();
            let mean = sum / (samples.len() as u64).max(1);
            text.push_str(&format!(
                "{event}: {} seconds with spikes, {mean} ms on average, {max} ms at worst. SLOWLOG \
                 GET names the commands.\n",
                samples.len()
            ));
        }
        if text.is_empty() {
            text.push_str(
                "No latency spikes were recorded. The monitor records events of at least latency-monitor-threshold milliseconds; 0 disables it.\n",
            );
        }
        reply.verbatim("txt", text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_commands_are_truncated_like_redis() {
        let argv: Vec<Vec<u8>> = (0..40).map(|n| vec![b'x'; 100 + n]).collect();
        let clipped = SlowArgs::new(argv.iter().map(Vec::as_slice));
        let clipped: Vec<&[u8]> = clipped.iter().collect();
        assert_eq!(clipped.len(), 32);
        assert_eq!(clipped[28], argv[28]);
        assert!(clipped[29].ends_with(b"x... (1 more bytes)"));
        assert_eq!(clipped[31], b"... (9 more arguments)");
    }

    #[test]
    fn slow_log_drops_oldest_entries() {
        let mut log = SlowLog::default();
        for id in 0..5 {
            let (argv, address, name) = (SlowArgs::default(), String::new(), String::new());
            log.push(SlowLogEntry { id, at: Millis(0), micros: 1, argv, address, name }, 3);
        }
        let ids: Vec<u64> = log.entries().iter().map(|entry| entry.id).collect();
        assert_eq!(ids, [2, 3, 4]);
    }

    #[test]
    fn samples_of_workers_are_merged() {
        let mut events = [LatencyEvents::default(), LatencyEvents::default()];
        events[0].record("command", Spike { second: 1, ms: 5 });
        events[0].record("command", Spike { second: 1, ms: 3 });
        events[0].record("command", Spike { second: 4, ms: 2 });
        events[1].record("command", Spike { second: 1, ms: 9 });
        let mut all = LatencyEvents::default();
        events.iter().for_each(|events| all.merge(events.all()));
        let mut out = Vec::new();
        all.history(b"COMMAND", &mut Reply::new(&mut out, false));
        assert_eq!(out, b"*2\r\n*2\r\n:1\r\n:9\r\n*2\r\n:4\r\n:2\r\n");
        out.clear();
        all.latest(&mut Reply::new(&mut out, false));
        assert_eq!(out, b"*1\r\n*4\r\n$7\r\ncommand\r\n:4\r\n:2\r\n:9\r\n");
        assert_eq!((all.reset(&[b"other".to_vec()]), all.reset(&[])), (0, 1));
    }
}
