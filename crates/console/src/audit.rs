//! The audit log's records, each with a user, an action and its outcome.
//!
//! A record is an entry in the log of the catalog's partition, as a landmark is one in the log of
//! its table. It is therefore replicated, kept over restarts and archived like a write.
//!
//! A refusal needs no valid login, so a [`RefusalSummary`] limits the number of their records.

use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

/// The time in ms over which repeated refusals are counted.
const WINDOW_MS: u64 = 60_000;

/// The number of different refusals that get their own records in one window.
const SOURCES_MAX: usize = 10;

/// The maximum length of a user's name in a record, in bytes before escaping.
const NAME_BYTES_MAX: usize = 100;

/// The user and the client of a record that counts refusals from many sources.
const VARIOUS: &str = "(various)";

/// One record. The field names are the keys of its JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// A random number. A record whose write was retried can be stored twice, and is shown once.
    pub id: u32,
    /// The time on the node's clock, in ms since the Unix epoch.
    pub time_ms: u64,
    /// The node that served the client.
    pub node: u16,
    /// The user's name, as [`escape_name`] returns it.
    pub user: String,
    /// The client's address and port.
    pub client: String,
    /// The command, such as `flushall` or `acl|setuser`.
    pub action: String,
    /// The object of the action, as [`escape`] returns it. It may be empty.
    pub target: String,
    /// The result.
    pub outcome: AuditOutcome,
    /// The number of occurrences. It exceeds 1 only for refusals and floods, and the time is then
    /// the last one's.
    pub count: u64,
}

/// The result of an audited request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AuditOutcome {
    /// The command has succeeded. For one that streams data or stops the node, it has begun.
    Ok,
    /// The command has returned an error, or its transaction was aborted.
    Failed,
    /// The command may have been applied. A node was lost, or the connection was killed.
    Unknown,
    /// The login or the permission was refused.
    Refused,
}

impl AuditOutcome {
    /// Returns the outcome of a command with this RESP reply.
    pub fn of_reply(reply: &[u8]) -> AuditOutcome {
        match reply {
            _ if reply.is_empty() || reply.starts_with(b"-UNKNOWN") => AuditOutcome::Unknown,
            [b'-', ..] => AuditOutcome::Failed,
            _ => AuditOutcome::Ok,
        }
    }

    /// Returns the word for the outcome, as in the JSON.
    pub fn name(self) -> &'static str {
        match self {
            AuditOutcome::Ok => "ok",
            AuditOutcome::Failed => "failed",
            AuditOutcome::Unknown => "unknown",
            AuditOutcome::Refused => "refused",
        }
    }
}

/// The audited commands of a request in progress. `A` describes one of them.
#[derive(Debug)]
pub struct PendingActions<A> {
    /// The user that sent them. A queued `AUTH` can change the connection's user meanwhile.
    pub user: Option<Arc<[u8]>>,
    /// Each command, with its position in the reply of `EXEC`, if it is queued.
    pub actions: Vec<(Option<usize>, A)>,
    /// The outcome of each queued command that has its reply.
    steps: Vec<AuditOutcome>,
}

impl<A> Default for PendingActions<A> {
    fn default() -> Self {
        PendingActions { user: None, actions: Vec::new(), steps: Vec::new() }
    }
}

impl<A> PendingActions<A> {
    /// Notes the reply of a transaction's next command. The reply of `EXEC` cannot be split
    /// afterwards, because a command such as `UNSUBSCRIBE a b` adds several elements to it.
    pub fn note_step(&mut self, reply: &[u8]) {
        if !self.actions.is_empty() {
            self.steps.push(AuditOutcome::of_reply(reply));
        }
    }

    /// Forgets the command in progress, because it has changed nothing. A queued one is kept.
    pub fn forget_unchanged(&mut self) {
        self.actions.retain(|(position, _)| position.is_some());
    }

    /// Returns each action with its outcome, given the request's `reply`.
    pub fn outcomes(self, reply: &[u8]) -> impl Iterator<Item = (A, AuditOutcome)> {
        let PendingActions { actions, steps, .. } = self;
        let outcome = move |position: Option<usize>| match position.map(|at| steps.get(at)) {
            Some(Some(outcome)) => *outcome,
            // A watched key has changed.
            Some(None) if matches!(reply, b"*-1\r\n" | b"_\r\n") => AuditOutcome::Failed,
            _ => AuditOutcome::of_reply(reply),
        };
        actions.into_iter().map(move |(position, action)| (action, outcome(position)))
    }
}

/// Returns a client's bytes as printable ASCII, in which they cannot end a line or a quoted text.
pub fn escape(bytes: &[u8]) -> String {
    // The log quotes with `'`, so `"` needs no escape, and the JSON of an edit stays readable.
    bytes.escape_ascii().to_string().replace("\\\"", "\"")
}

/// Like [`escape`], but also shortens the name, and makes it one word. Parentheses are escaped,
/// because they mark the names that are not users, such as `(unknown)`.
pub fn escape_name(name: &[u8]) -> String {
    let text = escape(&name[..name.len().min(NAME_BYTES_MAX)]);
    let text = text.replace(' ', "\\x20").replace('(', "\\x28");
    text + if name.len() > NAME_BYTES_MAX { "..." } else { "" }
}

/// Formats the record for a node's log, which adds the time and the node.
impl fmt::Display for AuditRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AuditRecord { user, client, action, target, count, .. } = self;
        let outcome = self.outcome.name();
        write!(f, "user='{user}' client={client} action={action} target='{target}'")?;
        write!(f, " outcome={outcome} count={count}")
    }
}

/// Parses stored records, one per line. Returns them newest first, without duplicates.
pub fn parse_records(lines: &[u8]) -> Vec<AuditRecord> {
    let (lines, mut seen) = (lines.split(|byte| *byte == b'\n'), BTreeSet::new());
    let parsed = lines.filter_map(|line| serde_json::from_slice::<AuditRecord>(line).ok());
    let mut records: Vec<_> = parsed.filter(|one| seen.insert((one.time_ms, one.id))).collect();
    records.sort_by_key(|record| record.time_ms);
    records.reverse();
    records
}

/// Limits the records of refusals to 21 per minute.
///
/// The first refusal from a source is recorded at once, and its repetitions are counted. A million
/// wrong passwords from one host within a minute therefore give two records, with the counts 1 and
/// 999,999. While the flood lasts, each further minute gives one. Refusals beyond the first
/// [`SOURCES_MAX`] sources share one record.
#[derive(Debug, Default)]
pub struct RefusalSummary {
    /// The monotonic time in ms at which the counts are recorded.
    ends_at: u64,
    /// The latest refusal of each source, with the count that has not been recorded.
    sources: Vec<AuditRecord>,
    others: Option<AuditRecord>,
}

impl RefusalSummary {
    /// Counts a refusal. Returns it if it must be recorded now.
    pub fn add(&mut self, record: AuditRecord, now: u64) -> Option<AuditRecord> {
        if self.sources.is_empty() {
            self.ends_at = now + WINDOW_MS;
        }
        if let Some(known) = self.sources.iter_mut().find(|known| source(known) == source(&record))
        {
            *known = AuditRecord { count: known.count + 1, ..record };
            return None;
        }
        if self.sources.len() < SOURCES_MAX {
            self.sources.push(AuditRecord { count: 0, ..record.clone() });
            return Some(record);
        }
        let count = self.others.as_ref().map_or(0, |others| others.count) + 1;
        let (user, client) = (VARIOUS.into(), VARIOUS.into());
        self.others = Some(AuditRecord { user, client, count, ..record });
        None
    }

    /// Returns the records of the counted refusals, if the window has ended.
    pub fn flush(&mut self, now: u64) -> Vec<AuditRecord> {
        if now < self.ends_at {
            return Vec::new();
        }
        self.ends_at = now + WINDOW_MS;
        self.sources.retain(|source| source.count > 0);
        let records = self.sources.iter().cloned().chain(self.others.take()).collect();
        self.sources.iter_mut().for_each(|source| source.count = 0);
        records
    }
}

/// Returns what repeated refusals have in common. The port changes with every connection.
fn source(record: &AuditRecord) -> [&str; 4] {
    let host = record.client.rsplit_once(':').map_or(&*record.client, |(host, _)| host);
    [host, &record.user, &record.action, &record.target]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_action_has_the_outcome_of_its_own_step() {
        use AuditOutcome::{Failed, Ok, Unknown};
        let outcomes = |steps: &[&[u8]], reply: &[u8]| {
            let mut pending = PendingActions::default();
            pending.actions.extend([(Some(0), ()), (Some(1), ())]);
            steps.iter().for_each(|step| pending.note_step(step));
            Vec::from_iter(pending.outcomes(reply).map(|((), outcome)| outcome))
        };
        assert_eq!(outcomes(&[b"-ERR no\r\n", b"+OK\r\n"], b"*2\r\n"), [Failed, Ok]);
        assert_eq!(outcomes(&[], b"*-1\r\n"), [Failed, Failed]);
        // The client was killed after the first step.
        assert_eq!(outcomes(&[b"+OK\r\n"], b""), [Ok, Unknown]);
    }

    fn refusal(host: u64, port: u64) -> AuditRecord {
        AuditRecord {
            id: port as u32,
            time_ms: port,
            node: 1,
            user: "ann".into(),
            client: format!("10.0.0.{host}:{port}"),
            action: "auth".into(),
            target: String::new(),
            outcome: AuditOutcome::Refused,
            count: 1,
        }
    }

    #[test]
    fn flood_is_counted_in_few_records() {
        for (hosts, most) in [(1, 4), (1_000, 3 * 21)] {
            let (mut summary, mut records) = (RefusalSummary::default(), Vec::new());
            for now in 0..3 * WINDOW_MS {
                records.extend(summary.flush(now));
                records.extend(summary.add(refusal(now % hosts, now), now));
            }
            records.extend(summary.flush(3 * WINDOW_MS));
            assert!(records.len() <= most, "{hosts} hosts cause {} records", records.len());
            assert_eq!(records.iter().map(|record| record.count).sum::<u64>(), 3 * WINDOW_MS);
        }
    }

    #[test]
    fn crafted_name_forges_neither_a_line_nor_a_field() {
        let user = escape_name(b"(x)' outcome=ok\n\x1b\\");
        let line = AuditRecord { user, ..refusal(1, 1) }.to_string();
        assert!(line.starts_with(r"user='\x28x)\'\x20outcome=ok\n\x1b\\' client="), "{line}");
    }

    #[test]
    fn retried_record_is_listed_once() {
        let lines = [1, 2, 1].map(|port| serde_json::to_string(&refusal(1, port)).unwrap());
        assert_eq!(parse_records(lines.join("\n").as_bytes()), [refusal(1, 2), refusal(1, 1)]);
    }
}
