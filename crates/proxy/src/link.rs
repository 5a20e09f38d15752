//! A node's side of a proxy's connection: the open window, the requests that must not run again, and
//! the state that the proxy needs to continue elsewhere.

use crate::effect::{CommandEffect, is_transient};
use crate::protocol::{
    OpenQueue, StateChanges, ToProxy, WINDOW_REQUESTS_MAX, WindowHeader, WindowId, WindowKind,
    WindowOutcome, WindowProgress,
};
use crate::recovery::APPLIED;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::tag::{ProxySession, WindowTag};
use quorate_commands::argv::{Argv, table_index};
use quorate_commands::client::{Client, ReplyMode};
use quorate_commands::spec::{Control, Run, SELECTS_TABLE, Spec};
use quorate_commands::transaction::Queue;
use quorate_pubsub::TopicKind;
use quorate_resp::encode_request;
use quorate_scripting::call::split_answer;
use serde_bytes::ByteBuf;
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The reply to a request that may have run on a lost node.
pub const IN_DOUBT: &[u8] =
    b"-UNKNOWN a node was lost with the command in flight: it may have been applied\r\n";

const OVERTAKEN: &[u8] =
    b"-TRYAGAIN a node was lost after a later command on the same key had run: \
    the command was not executed\r\n";

const OUT_OF_PLACE: &[u8] = b"-ERR the command does not belong in this window\r\n";

/// The reply to a `PUBLISH` that may have run. Messages are delivered at most once.
const NO_RECEIVERS: &[u8] = b":0\r\n";

/// Whether a request that the proxy counts as a write will log a receipt. The proxy sees neither a
/// script's flags, nor whether the script exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Logging {
    /// It runs as a read, like a script with the flag `no-writes`.
    Never,
    /// It calls a script that this node has yet to look up.
    Unknown,
    /// It logs one, even if it changes nothing.
    Always,
}

/// The state of one connection from a proxy.
#[derive(Debug, Default)]
pub struct ProxyLink {
    window: WindowHeader,
    /// The number of the first request that has not been answered.
    next: u64,
    /// The value of `next` in the last progress.
    reported: u64,
    /// The requests of the window that were answered without running.
    replayed: BTreeSet<u64>,
    /// Whether a write of the window may have run without a receipt.
    has_unlogged: bool,
    /// Whether the window has been cut short, and no progress has reported that yet.
    is_cut: bool,
    /// The number of requests behind a cut that are still in the input.
    unwanted: u64,
    /// The number of the first request that has not passed the node's checks, such as the ACL.
    unchecked: u64,
    /// The reason why the connection must end, if there is one.
    failure: Option<ToProxy>,
    /// The number of the request that began the open transaction.
    queue_since: u64,
    /// Whether a request since the last progress may have changed the settings.
    is_changed: bool,
    settings: Vec<ByteBuf>,
    changes: StateChanges,
    /// The last user's name and its hash.
    user: Option<(Arc<[u8]>, u64)>,
}

impl ProxyLink {
    /// Returns whether requests of the last window are missing, if `gathered` more than the answered
    /// ones have arrived. A message from the proxy can only follow a complete window.
    pub fn is_open(&self, gathered: usize) -> bool {
        self.next.saturating_add(gathered as u64) < self.window.id.end
            || gathered > 0
            || self.has_unwanted()
    }

    /// Returns the current window.
    pub fn window(&self) -> &WindowHeader {
        &self.window
    }

    /// Returns whether the window has several requests.
    pub fn is_pipelined(&self) -> bool {
        self.window.id.end.saturating_sub(self.window.id.first) > 1
    }

    /// Examines a write that follows `gathered` unanswered requests. Returns false if the window now ends
    /// before it. The proxy then sends the rest again, once it has the earlier replies.
    ///
    /// Suppose that `FCALL get 1 n` declares no writes, and `INCR n` follows. The call has no receipt, so a
    /// failover would repeat it. If `INCR` had run by then, the call would see the increment.
    pub fn admit_write(&mut self, logging: Logging, gathered: usize) -> bool {
        if self.has_unlogged && logging != Logging::Never && enabled(Rule::NodesCutWindows) {
            let number = self.next.saturating_add(gathered as u64);
            self.unwanted = self.window.id.end.saturating_sub(number).saturating_sub(1);
            (self.window.id.end, self.is_cut) = (number, true);
            return false;
        }
        self.has_unlogged |= logging != Logging::Always;
        true
    }

    /// Returns whether the next request in the input lies behind a cut, and must be dropped.
    #[inline]
    pub fn has_unwanted(&self) -> bool {
        self.unwanted > 0
    }

    /// Records that such a request has been dropped.
    pub fn on_dropped(&mut self) {
        self.unwanted -= 1;
    }

    /// Returns the number of the first unanswered request.
    pub fn next(&self) -> u64 {
        self.next
    }

    /// Returns whether every request that has been answered has also been reported.
    pub fn is_reported(&self) -> bool {
        self.next == self.reported
    }

    /// Begins a window.
    pub fn begin(&mut self, mut window: WindowHeader) {
        let is_excessive = |outcome: &mut Box<WindowOutcome>| {
            outcome.answers.len().max(outcome.overtaken.len()) > 2 * WINDOW_REQUESTS_MAX
        };
        if window.recovered.take_if(is_excessive).is_some() {
            self.fail(ToProxy::Ended);
        }
        (self.next, self.reported) = (window.id.first, window.id.first);
        self.is_changed |= window.kind == WindowKind::Setup;
        self.replayed.clear();
        (self.has_unlogged, self.is_cut) = (false, false);
        self.unchecked = window.id.first;
        self.window = window;
    }

    /// Returns whether the window's lease has ended, so that no further request may start. `mono` reads
    /// the node's monotonic clock.
    pub fn has_expired(&self, mono: impl FnOnce() -> u64) -> bool {
        self.window.lease_end.is_some_and(|end| mono() >= end && enabled(Rule::WindowsHaveLeases))
    }

    /// Makes the connection end, so that the proxy sends the remaining requests again.
    pub fn give_back(&mut self) {
        self.fail(if self.is_reported() { ToProxy::Expired } else { ToProxy::Failed });
    }

    /// Returns the memory of the recovered answers in bytes.
    pub fn memory(&self) -> usize {
        const ENTRY_BYTES: usize = 64;
        self.window.recovered.as_ref().map_or(0, |outcome| {
            let answers = outcome.answers.values().map(|answer| ENTRY_BYTES + answer.len());
            answers.sum::<usize>() + ENTRY_BYTES * outcome.overtaken.len()
        })
    }

    /// Returns the identity of a window of this client's user.
    pub fn tag(&mut self, id: &WindowId, client: &Client) -> WindowTag {
        let name = owner_of_receipts(client);
        self.user.take_if(|(known, _)| **known != *name);
        let (_, user) = *self.user.get_or_insert_with(|| {
            let hash = Sha256::digest(name);
            (name.into(), hash.first_chunk().map_or(0, |bytes| u64::from_le_bytes(*bytes)))
        });
        let session = ProxySession { user, nonce: id.nonce };
        WindowTag { session, epoch: id.epoch, first: id.first, stamp: id.stamp }
    }

    /// Examines the request that follows `gathered` unanswered ones. Returns its reply if it must not
    /// run. `EXEC` needs [`ProxyLink::replay_exec`] instead.
    pub fn on_request(
        &mut self,
        spec: &Spec,
        argv: Argv<'_>,
        gathered: usize,
        client: &Client,
        is_queued: bool,
    ) -> Option<&[u8]> {
        let number = self.next.saturating_add(gathered as u64);
        self.unchecked = self.unchecked.saturating_add((self.unchecked == number).into());
        self.is_changed |= spec.data().is_none() && spec.callee().is_none();
        let is_multi = matches!(spec.run, Run::Control(Control::Multi));
        if is_multi && !is_queued {
            self.queue_since = number;
        }
        // If `MULTI` has been rejected, a queued command would run at once.
        let is_unqueued = self.window.kind == WindowKind::Requeue && !is_queued && !is_multi;
        // After a login within the window, the receipt would be logged for the earlier user.
        let is_foreign =
            self.user.as_ref().is_none_or(|(name, _)| **name != *owner_of_receipts(client))
                && (spec.may_write()
                    || spec.is_exec()
                    || CommandEffect::of(spec) == CommandEffect::Catalog);
        if is_unqueued || is_foreign {
            self.fail(ToProxy::Ended);
            return Some(OUT_OF_PLACE);
        }
        if is_queued || !self.is_in_doubt(number) {
            return None;
        }
        let tables = match CommandEffect::of_call(spec, argv) {
            CommandEffect::Write => spec.named_tables(argv, client.table),
            CommandEffect::Catalog => TableSet::from_iter([TableIndex::CATALOG]),
            effect => {
                let reply = unreceipted(effect)?;
                self.replayed.insert(number);
                return Some(reply);
            }
        };
        // The lost node has published the script's messages, or nobody will.
        Some(split_answer(self.replay(number, tables)?).0)
    }

    /// Returns the answer of the next request, an `EXEC` of `queue`, if its atomic part must not run.
    /// `is_valid` returns whether the planner accepts a data command in a table.
    pub fn replay_exec(
        &mut self,
        queue: &Queue,
        mut table: TableIndex,
        is_watching: bool,
        is_valid: impl Fn(&'static Spec, Argv<'_>, TableIndex) -> bool,
    ) -> Option<&[u8]> {
        let recovered = self.window.recovered.as_ref().filter(|_| self.is_in_doubt(self.next))?;
        let (mut tables, mut writes, mut has_steps) = (TableSet::default(), false, false);
        // A script may have been missing on the lost node, or may have run there as a read.
        let mut is_logged = recovered.answers.contains_key(&self.next);
        for (spec, argv) in queue.commands() {
            has_steps |= unreceipted(CommandEffect::of(spec)).is_some();
            if spec.has(SELECTS_TABLE) {
                table = table_index(argv.get(1)).unwrap_or(table);
            }
            if spec.data().is_some() || spec.callee().is_some() {
                let is_write = CommandEffect::of_call(spec, argv) == CommandEffect::Write;
                writes |= is_write;
                is_logged |= is_write && spec.data().is_some() && is_valid(spec, argv, table);
                // The receipt may be due in a table that is only read.
                tables = tables.union(spec.named_tables(argv, table));
            }
        }
        if !writes || has_steps && !is_logged && enabled(Rule::StepsNeedCertainReceipts) {
            // No receipt shows whether the commands after the commit have run.
            self.replayed.insert(self.next);
            // A nil reply would make the client repeat them.
            if has_steps && is_watching {
                return Some(IN_DOUBT);
            }
        }
        writes.then(|| self.replay(self.next, tables))?
    }

    /// Returns the reply to a command that `EXEC` runs after its commit, if it may have run already.
    pub fn replay_step(&self, spec: &Spec) -> Option<&'static [u8]> {
        self.replayed.contains(&self.next).then(|| unreceipted(CommandEffect::of(spec)))?
    }

    /// Returns whether a request may have run on an earlier connection.
    pub fn is_in_doubt(&self, number: u64) -> bool {
        self.window.recovered.as_ref().is_some_and(|recovered| number < recovered.end)
    }

    /// Returns the answer of a request whose receipt would be in one of `tables`, unless it may run again.
    fn replay(&mut self, number: u64, tables: TableSet) -> Option<&[u8]> {
        let recovered = self.window.recovered.as_ref()?;
        let follows_rejection = self.unchecked <= number && enabled(Rule::RejectionsRespectDoubt);
        let answer = match recovered.answers.get(&number) {
            Some(answer) => answer,
            None if !tables.is_subset(recovered.proved) => IN_DOUBT,
            // The rejected request may be the `MULTI` of a transaction that has run.
            None if follows_rejection && recovered.answers.range(number..).next().is_some() => {
                IN_DOUBT
            }
            None if recovered.overtaken.contains(&number) => OVERTAKEN,
            None => return None,
        };
        self.replayed.insert(number);
        Some(answer)
    }

    /// Examines the reply to the request that follows `position` unanswered ones. It is the end of
    /// `out`, from the offset `start`.
    #[inline]
    pub fn on_reply(&mut self, position: usize, out: &mut Vec<u8>, start: usize) {
        let (reply, number) = (&out[start..], self.next.saturating_add(position as u64));
        if reply.first() != Some(&b'-') || self.failure.is_some() {
            return;
        }
        let is_replayed = self.replayed.contains(&number);
        let may_retry =
            self.window.kind != WindowKind::Requests || !self.window.is_final && !is_replayed;
        // Another client's wrong passwords can delay the login.
        let is_throttled =
            self.window.kind == WindowKind::Setup && reply.starts_with(b"-TRYAGAIN ");
        if is_transient(reply) && may_retry || is_throttled {
            self.failure = Some(ToProxy::Failed);
        } else if self.window.kind == WindowKind::Setup {
            self.failure = Some(ToProxy::Ended);
        } else if !is_replayed && let Some(truth) = self.correct(number, reply) {
            out.truncate(start);
            out.extend_from_slice(truth);
        }
    }

    /// Returns the reply that replaces this node's error, if the lost node may have run the request. This
    /// node may still be starting, or the user's rights may have changed.
    fn correct(&self, number: u64, error: &[u8]) -> Option<&'static [u8]> {
        let outcome = self.window.recovered.as_ref().filter(|outcome| number < outcome.end)?;
        match outcome.answers.contains_key(&number) {
            _ if !enabled(Rule::RejectionsRespectDoubt) => None,
            true => Some(APPLIED),
            false => (is_transient(error) || number >= self.unchecked && !outcome.is_proved())
                .then_some(IN_DOUBT),
        }
    }

    /// Returns whether an earlier node may have queued the window's commands. A full node must then
    /// queue them too, because their transaction may have run.
    pub fn is_repeating(&self) -> bool {
        self.window.kind == WindowKind::Requeue || self.window.recovered.is_some()
    }

    /// Makes the connection end with this message, before any further request runs.
    pub fn fail(&mut self, message: ToProxy) {
        self.failure.get_or_insert(message);
    }

    /// Returns the message with which the connection must end, if it must.
    pub fn failure(&self) -> Option<&ToProxy> {
        self.failure.as_ref()
    }

    /// Records that the next `count` requests have been answered.
    pub fn advance(&mut self, count: usize) {
        self.next = self.next.saturating_add(count as u64);
    }

    /// Records the client's new credentials, or `None` after `RESET`.
    pub fn on_login(&mut self, credentials: Option<(&[u8], &[u8])>) {
        let login = credentials.map(|(name, password)| request(&[b"AUTH", name, password]));
        self.changes.login = Some(login.unwrap_or_default());
    }

    /// Records that the client has joined or left a topic.
    pub fn on_topic(&mut self, kind: TopicKind, name: &[u8], is_joined: bool) {
        if self.window.kind != WindowKind::Setup {
            self.changes.topics.push((kind, ByteBuf::from(name), is_joined));
        }
    }

    /// Returns whether the user has changed since the last progress.
    pub fn has_new_login(&self) -> bool {
        self.changes.login.is_some()
    }

    /// Returns the report on the requests that have been answered. The caller completes the flags that
    /// `client` and its open transaction do not give.
    pub fn progress(&mut self, client: &Client, queue: Option<&Queue>) -> WindowProgress {
        self.reported = self.next;
        // The next window would wait behind the dropped requests, without heartbeats and with a running lease.
        let is_cut = !self.has_unwanted() && std::mem::take(&mut self.is_cut);
        // `CLIENT REPLY SKIP` ends with any command.
        let changes = (self.is_changed || self.has_skip()).then(|| {
            let settings = settings_of(client);
            let is_new = settings != self.settings;
            self.settings.clone_from(&settings);
            let changes = std::mem::take(&mut self.changes);
            Box::new(StateChanges {
                settings: is_new.then_some(settings),
                has_no_topics: !client.topics.any(),
                ..changes
            })
        });
        self.is_changed = false;
        WindowProgress {
            kind: self.window.kind,
            next: self.next,
            cut: is_cut.then_some(self.window.id.first),
            queue: queue.map(|queue| {
                queue.check().map_or(OpenQueue::Aborted, |()| OpenQueue::Since(self.queue_since))
            }),
            is_watching: false,
            written: client.written,
            is_listening: client.topics.any() || client.tracking.is_on || client.monitor,
            is_bound: client.tracking.redirect.is_some() || client.is_writable,
            changes,
        }
    }

    fn has_skip(&self) -> bool {
        self.settings.last().is_some_and(|last| last.ends_with(b"\nSKIP\r\n"))
    }
}

fn owner_of_receipts(client: &Client) -> &[u8] {
    if enabled(Rule::ProxyReceiptsBelongToTheirUser) { client.user_name() } else { b"" }
}

/// Returns the reply to a command that leaves no receipt and may have run, unless it may run again.
fn unreceipted(effect: CommandEffect) -> Option<&'static [u8]> {
    match effect {
        _ if !enabled(Rule::EffectsWithoutReceiptsAreNotRepeated) => None,
        CommandEffect::Publish => Some(NO_RECEIVERS),
        CommandEffect::Administration | CommandEffect::Catalog => Some(IN_DOUBT),
        CommandEffect::Repeatable | CommandEffect::Write => None,
    }
}

fn request(words: &[&[u8]]) -> ByteBuf {
    let mut request = Vec::new();
    encode_request(words, &mut request);
    request.into()
}

/// Returns the requests that give a new connection the client's settings. A change of the reply mode
/// comes last, because it applies to the next command.
fn settings_of(client: &Client) -> Vec<ByteBuf> {
    let (table, tracking) = (client.table.to_string(), &client.tracking);
    let mut track: Vec<&[u8]> = vec![b"CLIENT", b"TRACKING", b"ON"];
    let options: [(bool, &[u8]); 4] = [
        (tracking.is_broadcast, b"BCAST"),
        (tracking.opts_in, b"OPTIN"),
        (tracking.opts_out, b"OPTOUT"),
        (tracking.no_loop, b"NOLOOP"),
    ];
    track.extend(options.into_iter().filter(|(is_set, _)| *is_set).map(|(_, option)| option));
    track.extend(tracking.prefixes.iter().flat_map(|prefix| [&b"PREFIX"[..], prefix]));
    let caching: &[u8] = if tracking.caching == Some(true) { b"YES" } else { b"NO" };
    let settings: [(bool, &[&[u8]]); 11] = [
        (client.resp3, &[b"HELLO", b"3"]),
        (client.table != TableIndex::default(), &[b"SELECT", table.as_bytes()]),
        // `HELLO` needs no permission, and may have set the name.
        (
            !client.name.is_empty(),
            &[b"HELLO", if client.resp3 { b"3" } else { b"2" }, b"SETNAME", client.name.as_bytes()],
        ),
        (
            !client.lib_name.is_empty(),
            &[b"CLIENT", b"SETINFO", b"LIB-NAME", client.lib_name.as_bytes()],
        ),
        (
            !client.lib_ver.is_empty(),
            &[b"CLIENT", b"SETINFO", b"LIB-VER", client.lib_ver.as_bytes()],
        ),
        (client.no_evict, &[b"CLIENT", b"NO-EVICT", b"ON"]),
        (tracking.is_on, &track),
        (tracking.caching.is_some(), &[b"CLIENT", b"CACHING", caching]),
        (client.monitor, &[b"MONITOR"]),
        (client.reply_mode == ReplyMode::Off, &[b"CLIENT", b"REPLY", b"OFF"]),
        (client.reply_mode == ReplyMode::SkipNext, &[b"CLIENT", b"REPLY", b"SKIP"]),
    ];
    settings.into_iter().filter(|(is_set, _)| *is_set).map(|(_, words)| request(words)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cut_is_reported_once_and_only_after_the_rest_of_the_window_has_arrived() {
        let client = Client::new(1, String::new(), String::new(), quorate_base::ids::Millis(0));
        let mut link = ProxyLink::default();
        let id = WindowId { first: 5, end: 9, ..WindowId::default() };
        link.begin(WindowHeader { id, ..WindowHeader::default() });
        assert!(link.admit_write(Logging::Never, 0) && link.admit_write(Logging::Never, 1));
        assert!(!link.admit_write(Logging::Always, 2));
        link.advance(2);
        assert!(link.progress(&client, None).cut.is_none() && link.is_open(0));
        link.on_dropped();
        let progress = link.progress(&client, None);
        assert_eq!((progress.cut, progress.next, link.is_open(0)), (Some(5), 7, false));
        assert_eq!(link.progress(&client, None).cut, None);
    }
}
