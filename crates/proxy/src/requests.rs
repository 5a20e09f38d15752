//! A client's unanswered requests, and their division into windows.
//!
//! A read has no receipt, so a failover repeats it. In `GET n`, `INCR n`, the repeated `GET` would see
//! the increment. A window therefore ends before a write to a key that it reads.
//!
//! A command without a receipt, such as `PUBLISH`, must start within its window's lease. It therefore
//! follows no command with keys, which could delay it.
//!
//! A flush, a swap of tables and a change of the catalog are each alone in their window. They name no keys, so a
//! failover could not keep their order. In `ACL DELUSER bob`, `ACL SETUSER bob`, a deletion that found no user has no
//! receipt, and would be repeated after the creation.

use crate::effect::CommandEffect;
use crate::protocol::WindowOutcome;
use foldhash::fast::FixedState;
use hashbrown::HashSet;
use quorate_base::rules::{Rule, enabled};
use quorate_batch::machine::Scope;
use quorate_commands::argv::Argv;
use quorate_commands::describe::{unnamed_keys, visit_keys};
use quorate_commands::spec::{self, BLOCKING, Control, NO_AUTH, Run, SELECTS_TABLE, Spec};
use quorate_resp::{Limits, ProtocolError, RequestParser};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::ops::Range;

/// The size in bytes at which a window ends.
pub(crate) const WINDOW_BYTES: usize = 1 << 20;

/// The largest values that a node's limits can have. The node enforces its actual ones.
const LIMITS: Limits = Limits {
    arg_bytes: 512 << 20,
    argv: i32::MAX as usize,
    line_bytes: 1 << 20,
    request_bytes: 1 << 30,
};

/// The capacity in bytes that an empty buffer keeps.
pub(crate) const RETAINED_BYTES: usize = 16 << 10;

/// The hashes of the keys that a request names, and whether it may use any other key too.
#[derive(Clone, Debug, Default)]
struct KeyHashes {
    hashes: SmallVec<u64, 2>,
    is_all: bool,
}

/// The properties of a request. Those of an `EXEC` are the sum of its queued commands'.
#[derive(Clone, Debug, Default)]
struct RequestInfo {
    /// The offset in the client's stream at which the request ends.
    end: u64,
    keys: KeyHashes,
    reads: bool,
    writes: bool,
    /// Whether it has an effect without a receipt.
    has_other_effect: bool,
    /// Whether it may run in a table other than the one selected before it.
    changes_table: bool,
    changes_catalog: bool,
    /// Whether it needs a window of its own.
    is_alone: bool,
    /// Whether it may change the user, to whom the receipts of later requests would belong.
    changes_user: bool,
    is_blocking: bool,
    /// Whether it follows a `MULTI`, and should only be queued.
    is_queued: bool,
}

/// The properties of a window.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct WindowPlan {
    /// The number after the last request.
    pub end: u64,
    pub writes: bool,
    pub has_other_effect: bool,
    pub changes_table: bool,
    pub changes_catalog: bool,
    pub is_blocking: bool,
}

/// The requests that may have to be sent: the unanswered ones, and those of an open `MULTI`.
#[derive(Debug)]
pub(crate) struct Requests {
    buffer: Vec<u8>,
    /// The offset of `buffer` in the client's stream.
    offset: u64,
    parser: RequestParser,
    /// The number of the first request in `parsed`, and its offset in the stream.
    first: u64,
    start: u64,
    parsed: VecDeque<RequestInfo>,
    /// The sum of the commands since a `MULTI`.
    queued: Option<RequestInfo>,
    /// The error in the input after the last request.
    pub error: Option<ProtocolError>,
}

impl KeyHashes {
    fn of(spec: &Spec, argv: Argv<'_>) -> KeyHashes {
        let mut hashes = SmallVec::new();
        if !spec.accepts_arity(argv.len()) {
            return KeyHashes { hashes, is_all: false };
        }
        visit_keys(spec, argv, &mut |key| hashes.push(FixedState::default().hash_one(key)));
        let is_all = hashes.is_empty()
            || spec.callee().is_some()
            || spec.scope() != Scope::Keys
            // `SORT ids GET #` has no wildcard, and reads no other key.
            || unnamed_keys(spec, argv).is_some() && argv.from(2).any(|arg| arg.contains(&b'*'));
        KeyHashes { hashes, is_all }
    }
}

/// The union of some [`KeyHashes`].
#[derive(Default)]
struct KeyUnion {
    hashes: HashSet<u64, FixedState>,
    is_all: bool,
}

impl KeyUnion {
    fn add(&mut self, keys: &KeyHashes) {
        self.is_all |= keys.is_all;
        self.hashes.extend(&keys.hashes);
    }

    fn overlaps(&self, keys: &KeyHashes) -> bool {
        self.is_all
            || keys.is_all && !self.hashes.is_empty()
            || keys.hashes.iter().any(|hash| self.hashes.contains(hash))
    }
}

impl RequestInfo {
    fn of(spec: &Spec, argv: Argv<'_>) -> RequestInfo {
        let effect = CommandEffect::of_call(spec, argv);
        let has_keys = spec.data().is_some() || spec.callee().is_some();
        RequestInfo {
            end: 0,
            keys: if has_keys { KeyHashes::of(spec, argv) } else { KeyHashes::default() },
            reads: has_keys && effect == CommandEffect::Repeatable,
            writes: has_keys && effect != CommandEffect::Repeatable,
            has_other_effect: matches!(
                effect,
                CommandEffect::Publish | CommandEffect::Catalog | CommandEffect::Administration
            ),
            changes_table: spec.has(SELECTS_TABLE) || spec.writes_other_tables(),
            changes_catalog: effect == CommandEffect::Catalog,
            is_alone: spec.is_audited()
                && matches!(effect, CommandEffect::Write | CommandEffect::Catalog),
            changes_user: spec.has(NO_AUTH),
            is_blocking: spec.has(BLOCKING),
            is_queued: false,
        }
    }

    fn add(&mut self, other: &RequestInfo) {
        self.keys.is_all |= other.keys.is_all;
        self.keys.hashes.extend(&other.keys.hashes);
        self.reads |= other.reads;
        self.writes |= other.writes;
        self.has_other_effect |= other.has_other_effect;
        self.changes_table |= other.changes_table;
        self.changes_catalog |= other.changes_catalog;
        self.is_alone |= other.is_alone;
        self.changes_user |= other.changes_user;
    }
}

impl Requests {
    pub(crate) fn new() -> Requests {
        let (buffer, parsed, parser) = (Vec::new(), VecDeque::new(), RequestParser::new());
        Requests {
            buffer,
            offset: 0,
            parser,
            first: 1,
            start: 0,
            parsed,
            queued: None,
            error: None,
        }
    }

    /// Returns the number after the last complete request.
    pub(crate) fn end(&self) -> u64 {
        self.first + self.parsed.len() as u64
    }

    /// Returns the memory of the buffers in bytes.
    pub(crate) fn memory(&self) -> usize {
        let keys = self.queued.as_ref().map_or(0, |queued| 8 * queued.keys.hashes.len());
        let parsed = self.parsed.capacity() * size_of::<RequestInfo>();
        self.buffer.capacity() + self.parser.memory() + parsed + keys
    }

    /// Adds the client's next bytes.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        if self.error.is_some() {
            return;
        }
        self.buffer.extend_from_slice(bytes);
        loop {
            let argv = match self.parser.next(&self.buffer, &LIMITS) {
                Ok(Some(argv)) => argv,
                Ok(None) => return,
                Err(error) => return self.error = Some(error),
            };
            let spec = spec::find(argv);
            let mut info = spec.map(|spec| RequestInfo::of(spec, argv)).unwrap_or_default();
            // The node may reject a `MULTI`, so a queued command still counts as having its effects.
            match (spec.map(|spec| (spec, &spec.run)), &mut self.queued) {
                (Some((_, Run::Control(Control::Multi))), None) => {
                    self.queued = Some(RequestInfo::default())
                }
                (Some((_, Run::Control(Control::Exec))), queued) => {
                    info = queued.take().unwrap_or_default();
                    info.reads &= !info.writes;
                }
                (Some((_, Run::Control(Control::Discard))), queued) => *queued = None,
                (Some((spec, _)), queued) if spec.is_quit_or_reset() => *queued = None,
                (_, Some(queued)) => {
                    queued.add(&info);
                    info.is_queued = true;
                }
                (_, None) => {}
            }
            self.parsed.push_back(RequestInfo {
                end: self.offset + self.parser.consumed() as u64,
                ..info
            });
        }
    }

    /// Returns the encoded requests with these numbers.
    pub(crate) fn bytes(&self, numbers: Range<u64>) -> &[u8] {
        let [start, end] =
            [numbers.start, numbers.end].map(|number| self.start_of(number) - self.offset);
        &self.buffer[start as usize..end as usize]
    }

    fn start_of(&self, number: u64) -> u64 {
        let before = ((number - self.first) as usize).checked_sub(1);
        before.map_or(self.start, |before| self.parsed[before].end)
    }

    fn from(
        &self,
        number: u64,
    ) -> impl DoubleEndedIterator<Item = &RequestInfo> + ExactSizeIterator {
        self.parsed.range((number - self.first) as usize..)
    }

    /// Returns whether the request with this number is still stored, or is the next one.
    pub(crate) fn has(&self, number: u64) -> bool {
        (self.first..=self.end()).contains(&number)
    }

    /// Returns the longest window that may begin with the request `first`, and has at most `most` requests.
    pub(crate) fn plan(&self, first: u64, most: usize) -> WindowPlan {
        let (mut plan, mut read) =
            (WindowPlan { end: first, ..WindowPlan::default() }, KeyUnion::default());
        let (start, count) = (self.start_of(first), self.from(first).len());
        let mut may_wait = false;
        for request in self.from(first).take(most) {
            // The earlier replies must not wait for a blocking command.
            let blocks = request.is_blocking && !request.is_queued;
            let is_alone = blocks
                || request.is_alone
                    && !request.is_queued
                    && enabled(Rule::AdministrativeWritesAreAlone);
            let conflicts = request.writes
                && !request.is_queued
                && read.overlaps(&request.keys)
                && enabled(Rule::WindowsEndBeforeConflictingWrites);
            let is_delayed = may_wait && request.has_other_effect && !request.is_queued;
            if plan.end > first && (is_alone || conflicts || is_delayed) {
                break;
            }
            may_wait |= (request.reads || request.writes) && !request.is_queued;
            plan.end += 1;
            plan.writes |= request.writes || request.changes_catalog;
            plan.has_other_effect |= request.has_other_effect;
            plan.changes_table |= request.changes_table;
            plan.changes_catalog |= request.changes_catalog;
            plan.is_blocking = blocks;
            if is_alone || request.changes_user || (request.end - start) as usize >= WINDOW_BYTES {
                break;
            }
            if request.reads && !request.is_queued && count > 1 {
                read.add(&request.keys);
            }
        }
        plan
    }

    /// Gives an error to each write from `first` on that has not run, although a later one on the same
    /// key has. Its node had refused it, and running it now would reverse their order.
    ///
    /// A script counts as a write to every key. That causes no needless errors, because a node starts
    /// nothing else of the pipeline while a script runs.
    pub(crate) fn refuse_overtaken(&self, first: u64, recovered: &mut WindowOutcome) {
        let (mut written, count) = (KeyUnion::default(), recovered.end.saturating_sub(first));
        for (index, request) in self.from(first).take(count as usize).enumerate().rev() {
            let number = first + index as u64;
            if recovered.answers.contains_key(&number) {
                written.add(&request.keys);
            } else if request.writes
                && !request.is_queued
                && written.overlaps(&request.keys)
                && enabled(Rule::OvertakenWritesAreRefused)
            {
                recovered.overtaken.insert(number);
            }
        }
    }

    /// Drops the requests below `number`.
    pub(crate) fn discard_below(&mut self, number: u64) {
        self.start = self.start_of(number);
        self.parsed.drain(..(number - self.first) as usize);
        self.first = number;
        // Moving the rest only when it is the smaller part keeps the cost linear.
        let done = (self.start - self.offset) as usize;
        if 2 * done >= self.buffer.len() {
            self.buffer.drain(..done);
            self.parser.discard(done);
            self.offset = self.start;
        }
        if self.buffer.is_empty() && self.memory() > 4 * RETAINED_BYTES {
            (self.buffer, self.parsed, self.parser) =
                (Vec::new(), VecDeque::new(), RequestParser::new());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(lines: &[&str]) -> Requests {
        let mut requests = Requests::new();
        lines.iter().for_each(|line| requests.push(format!("{line}\r\n").as_bytes()));
        requests
    }

    /// Returns the number of requests in each window.
    fn windows(lines: &[&str]) -> Vec<u64> {
        let (mut requests, mut first, mut sizes) = (parse(lines), 1, Vec::new());
        while first < requests.end() {
            let end = requests.plan(first, usize::MAX).end;
            let expected = lines[first as usize - 1..end as usize - 1].join("\r\n") + "\r\n";
            assert_eq!(requests.bytes(first..end), expected.as_bytes());
            sizes.push(end - first);
            requests.discard_below(end);
            first = end;
        }
        sizes
    }

    #[test]
    fn window_ends_before_a_write_to_a_key_that_it_reads() {
        assert_eq!(windows(&["GET a", "SET b 1", "GET b", "INCR a", "GET c"]), [3, 2]);
        assert_eq!(windows(&["DBSIZE", "PING", "SET b 1"]), [2, 1]);
        assert_eq!(windows(&["GET a", "EVAL x 0", "GET a"]), [1, 2]);
        assert_eq!(windows(&["GEORADIUS g 0 0 1 km", "DEL g"]), [1, 1]);
        assert_eq!(windows(&["GEORADIUS g 0 0 1 km STORE d", "DEL g"]), [2]);
    }

    #[test]
    fn queued_commands_count_at_exec() {
        assert_eq!(windows(&["MULTI", "GET a", "DEL a", "BLPOP q 0", "EXEC", "SET a 1"]), [6]);
        assert_eq!(windows(&["MULTI", "GET a", "EXEC", "SET a 1"]), [3, 1]);
        assert_eq!(windows(&["GET a", "MULTI", "DEL a", "EXEC"]), [3, 1]);
    }

    #[test]
    fn blocking_command_is_alone_and_login_is_last() {
        assert_eq!(
            windows(&["SET a 1", "BLPOP q 0", "SET a 2", "AUTH u p", "SET a 3"]),
            [1, 1, 2, 1]
        );
        assert_eq!(windows(&["MULTI", "AUTH u p", "EXEC", "SET a 3"]), [2, 1, 1]);
    }

    #[test]
    fn command_without_a_receipt_follows_no_command_with_keys() {
        let publish = "PUBLISH news x";
        assert_eq!(windows(&["PING", publish, publish, "SET a 1", publish, "GET a"]), [4, 2]);
        assert_eq!(windows(&["MULTI", "SET a 1", publish, "EXEC", publish]), [4, 1]);
    }

    #[test]
    fn write_that_a_later_one_has_overtaken_is_not_repeated() {
        let overtaken = |last: &str| {
            let requests = parse(&["SET a 1", "LMPOP 1 b LEFT", "EVAL x 1 c", last, "SET a 2"]);
            let mut recovered = WindowOutcome { end: 6, ..WindowOutcome::default() };
            recovered.answers.insert(4, b":0\r\n".to_vec().into());
            requests.refuse_overtaken(1, &mut recovered);
            Vec::from_iter(recovered.overtaken)
        };
        assert_eq!(overtaken("DEL a"), [1, 3]);
        assert_eq!(overtaken("ZMPOP 1 b MIN"), [2, 3]);
        assert_eq!(overtaken("SORT d GET # STORE e"), [3]);
        for unnamed in ["EVAL x 0", "EVAL x 1 d", "SORT d BY * STORE e"] {
            assert_eq!(overtaken(unnamed), [1, 2, 3], "{unnamed}");
        }
    }
}
