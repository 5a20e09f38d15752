//! The comparison of one key on two sides, a source Redis and the cluster, as a state machine
//! without I/O.
//!
//! A [`KeyCheck`] produces requests for both sides and consumes their replies, one round at a time,
//! so the caller can put the rounds of many keys into one pipeline. A round normally reads one page
//! of the value, and `..` marks repetition:
//!
//! ```text
//! Type -> Length -+-> Range ..                                      string, list, sorted set
//!                 +-> (Scan -> Probe) ..                            set, hash
//!                 +-> Entries .. -> Stream -> (Consumers -> Pending ..) ..    stream
//! Type -> Dump                                                      a module's type, such as JSON
//! ```
//!
//! Sets and hashes have no common order, so the source is scanned and each element is looked up
//! (probed) in the cluster. A hash is also scanned in the cluster if it may have extra fields
//! there. A key or field whose expiry time has passed on the source's clock counts as absent.

use crate::admin::load::KEY_TOO_LONG;
use crate::admin::retry::Request;
use crate::output::Failure;
use quorate_commands::{dump, is_same_hyperloglog};
use quorate_resp::Value;
use quorate_store::value::ValueType;
use quorate_store::value::descriptor::Paging;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

/// The indices of the two sides in every pair.
pub(super) const SOURCE: usize = 0;
pub(super) const CLUSTER: usize = 1;

/// The approximate size of a page, in bytes. Every HyperLogLog fits in one page.
const PAGE_BYTES: u64 = 256 << 10;

/// The maximum number of elements in a page.
const PAGE_ELEMENTS_MAX: u64 = 1_000;

/// The number of bytes of a value that a message shows.
const SHOWN_BYTES_MAX: usize = 60;

/// The beginnings of the error replies that describe the key, not the server. Most mean that the
/// key changed between two rounds.
const KEY_ERRORS: [&str; 4] = ["WRONGTYPE", "NOGROUP", "ERR no such key", "CONFLICT"];

const MISSING: &str = "missing";

/// The abilities of the two sides, and the user's options.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Rules {
    /// Whether the source has `PEXPIRETIME`.
    pub(super) has_expiry_times: bool,
    /// Whether each side has `HPEXPIRETIME`.
    pub(super) has_field_expiry: [bool; 2],
    /// Whether the cluster's table is eventual. Its values are small, and it has no `HSCAN`.
    pub(super) is_eventual: bool,
    /// The largest accepted difference between two expiry times, in milliseconds.
    pub(super) tolerance: u64,
    pub(super) ignores_delivery_counts: bool,
}

/// The first property of a key that differs, and its value on each side.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Difference {
    pub(super) subject: String,
    pub(super) found: [String; 2],
}

/// The reason that a comparison ended early.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Stop {
    Differs(Difference),
    /// Only the source has the key, and Quorate lacks its type or rejects its name.
    Unsupported(Difference),
    /// A side sent an error or an unexpected reply.
    Failed(Failure),
}

/// The replies of both sides to one round.
pub(super) type Replies<'a> = [&'a [Value]; 2];

/// A set member, or a hash field and its value.
type Element = (Vec<u8>, Vec<u8>);

#[derive(Debug)]
enum Step {
    Type,
    /// Reads a whole value that has no pages.
    Dump,
    Length,
    /// Reads a page that starts at this index.
    Range(u64),
    /// Reads a page of one side's elements.
    Scan {
        side: usize,
        cursor: Vec<u8>,
    },
    /// Looks up on the other side the page that `side` has returned.
    Probe {
        side: usize,
        cursor: Vec<u8>,
        elements: Vec<Element>,
    },
    /// Reads a page of stream entries that starts at this id.
    Entries(String),
    Stream,
    /// Reads the consumers of the last group in [`KeyCheck::groups`].
    Consumers,
    /// Reads a page of that group's pending entries that starts at this id.
    Pending(String),
}

/// The state of one key's comparison.
#[derive(Debug)]
pub(super) struct KeyCheck {
    pub(super) key: Vec<u8>,
    rules: Rules,
    step: Step,
    kind: ValueType,
    /// The time after which the key is absent on both sides.
    expires: Option<i64>,
    lengths: [u64; 2],
    /// The average size of an element, in bytes.
    element_bytes: u64,
    /// The side that lacks a hash. The other side's hash counts as absent if all its fields have
    /// expired.
    absent: Option<usize>,
    /// The number of the source's hash fields that the cluster has.
    shared_fields: u64,
    /// The consumer groups that remain to be compared.
    groups: Vec<Vec<u8>>,
}

impl KeyCheck {
    pub(super) fn new(key: Vec<u8>, rules: Rules) -> KeyCheck {
        KeyCheck {
            key,
            rules,
            step: Step::Type,
            kind: ValueType::String,
            expires: None,
            lengths: [0; 2],
            element_bytes: 0,
            absent: None,
            shared_fields: 0,
            groups: Vec::new(),
        }
    }

    /// Estimates the bytes that the next round exchanges with one side.
    pub(super) fn round_bytes(&self) -> u64 {
        if let Step::Dump = self.step {
            return PAGE_BYTES;
        }
        let elements = self.page().min(self.lengths[SOURCE].max(self.lengths[CLUSTER]));
        self.key.len() as u64 + elements * self.element_bytes
    }

    fn paging(&self) -> Paging {
        self.kind.info().paging
    }

    /// Returns the number of elements in a page. The elements of a string are its bytes.
    fn page(&self) -> u64 {
        match self.paging() {
            Paging::Bytes => PAGE_BYTES,
            _ => (PAGE_BYTES / self.element_bytes.max(1)).clamp(1, PAGE_ELEMENTS_MAX),
        }
    }

    /// Returns the requests of the next round for one side.
    pub(super) fn requests(&self, side: usize) -> Vec<Request> {
        let request = |name: &str, rest: &[&[u8]]| -> Request {
            let words = name.split(' ').map(str::as_bytes).chain([self.key.as_slice()]);
            words.chain(rest.iter().copied()).map(<[u8]>::to_vec).collect()
        };
        let number = |number: u64| number.to_string().into_bytes();
        let (paging, page) = (self.paging(), self.page());
        let group = self.groups.last().map_or(&[][..], Vec::as_slice);
        let is_eventual = side == CLUSTER && self.rules.is_eventual;
        match &self.step {
            Step::Type if side == SOURCE && !self.rules.has_expiry_times => {
                vec![request("TYPE", &[]), request("PTTL", &[])]
            }
            Step::Type => vec![request("TYPE", &[]), request("PEXPIRETIME", &[])],
            Step::Dump => vec![request("DUMP", &[])],
            Step::Length => {
                let mut requests =
                    Vec::from_iter(self.kind.info().length_command.map(|name| request(name, &[])));
                if side == CLUSTER && paging != Paging::Bytes && !is_eventual {
                    requests.push(request("MEMORY USAGE", &[]));
                }
                requests
            }
            Step::Range(first) => {
                let (first, last) = (number(*first), number(first + page - 1));
                vec![match paging {
                    Paging::Ranks { range, has_scores: true } => {
                        request(range, &[&first, &last, b"WITHSCORES"])
                    }
                    Paging::Ranks { range, .. } => request(range, &[&first, &last]),
                    _ => request("GETRANGE", &[&first, &last]),
                }]
            }
            Step::Scan { side: scanned, .. } if *scanned != side => Vec::new(),
            Step::Scan { .. } if is_eventual => vec![request("HGETALL", &[])],
            Step::Scan { cursor, .. } => {
                let Paging::Cursor { scan, .. } = paging else {
                    unreachable!("only such a type is scanned")
                };
                vec![request(scan, &[cursor, b"COUNT", &number(page)])]
            }
            Step::Probe { side: scanned, elements, .. } => {
                let names: Vec<&[u8]> = elements.iter().map(|(name, _)| name.as_slice()).collect();
                let mut requests = Vec::new();
                if let Paging::Cursor { probe, .. } = paging
                    && *scanned != side
                {
                    requests.push(request(probe, &names));
                }
                if has_fields(self.kind) && self.rules.has_field_expiry[side] {
                    let count = number(names.len() as u64);
                    let head: [&[u8]; 2] = [b"FIELDS", &count];
                    requests.push(request("HPEXPIRETIME", &[&head[..], &names].concat()));
                }
                requests
            }
            Step::Entries(first) => {
                vec![request("XRANGE", &[first.as_bytes(), b"+", b"COUNT", &number(page)])]
            }
            Step::Stream => vec![request("XINFO STREAM", &[]), request("XINFO GROUPS", &[])],
            Step::Consumers => vec![request("XINFO CONSUMERS", &[group])],
            Step::Pending(first) => {
                let count = number(PAGE_ELEMENTS_MAX);
                vec![request("XPENDING", &[group, first.as_bytes(), b"+", &count])]
            }
        }
    }

    /// Consumes the replies to [`KeyCheck::requests`]. Returns true if another round is needed, and
    /// false if the key is equal. `now` is the source's time after its replies, in Unix
    /// milliseconds.
    pub(super) fn advance(&mut self, replies: Replies<'_>, now: i64) -> Result<bool, Stop> {
        if self.expires.is_some_and(|expires| expires <= now) {
            return Ok(false);
        }
        if let [Value::Error(error), ..] = replies[CLUSTER]
            && error.starts_with(KEY_TOO_LONG)
        {
            let found = [format!("{} bytes", self.key.len()), "over limits.key".into()];
            return Err(Stop::Unsupported(Difference { subject: "name".into(), found }));
        }
        check_errors(replies)?;
        let next = match std::mem::replace(&mut self.step, Step::Type) {
            Step::Type => self.on_type(replies, now)?,
            Step::Dump => self.on_dump(replies)?,
            Step::Length => self.on_length(replies)?,
            Step::Range(first) => self.on_range(first, replies)?,
            Step::Scan { side, .. } => self.on_scan(side, at(replies[side], 0)?)?,
            Step::Probe { side, cursor, elements } => {
                match has_fields(self.kind) {
                    false => probe_members(&elements, replies)?,
                    true => self.probe_fields(side, &elements, replies, now)?,
                }
                self.after_page(side, cursor)
            }
            Step::Entries(_) => self.on_entries(replies)?,
            Step::Stream => self.on_stream(replies)?,
            Step::Consumers => self.on_consumers(replies)?,
            Step::Pending(_) => self.on_pending(replies)?,
        };
        Ok(next.map(|next| self.step = next).is_some())
    }

    fn on_type(&mut self, replies: Replies<'_>, now: i64) -> Result<Option<Step>, Stop> {
        let [source, cluster] = both(|side| {
            let (kind, mut expires) = (text(at(replies[side], 0)?)?, int(at(replies[side], 1)?)?);
            if side == SOURCE && !self.rules.has_expiry_times && expires >= 0 {
                expires = expires.saturating_add(now);
            }
            Ok((kind != "none" && is_live(expires, now)).then_some((kind, expires)))
        })?;
        let has_fields = |name| ValueType::named(name).is_some_and(has_fields);
        let (kind, expires) = match (&source, &cluster) {
            (None, None) => return Ok(None),
            (Some((kind, theirs)), Some((other, ours))) if kind == other => {
                self.same_expiry("expiry", [*theirs, *ours])?;
                (kind, *theirs.min(ours))
            }
            (Some((kind, expires)), None) if has_fields(kind) => {
                self.absent = Some(CLUSTER);
                (kind, *expires)
            }
            (None, Some((kind, expires))) if has_fields(kind) => {
                self.absent = Some(SOURCE);
                (kind, *expires)
            }
            (Some((kind, _)), None) if ValueType::named(kind).is_none() => {
                let found = [kind.clone(), "unsupported".into()];
                return Err(Stop::Unsupported(Difference { subject: "type".into(), found }));
            }
            _ => {
                let describe =
                    |side: Option<(String, _)>| side.map_or(MISSING.into(), |side| side.0);
                return Err(differs("type", [source, cluster].map(describe)));
            }
        };
        self.kind = ValueType::named(kind).ok_or_else(|| unexpected(&replies[CLUSTER][0]))?;
        self.expires = (expires >= 0).then_some(expires);
        Ok(Some(if let Paging::Whole(_) = self.paging() { Step::Dump } else { Step::Length }))
    }

    fn on_dump(&self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let payloads = both(|side| Ok(bytes(at(replies[side], 0)?).ok()))?;
        let [Some(theirs), Some(ours)] = payloads else {
            return Err(differs(
                "type",
                payloads.map(|one| one.map_or(MISSING, |_| self.kind.name()).into()),
            ));
        };
        let values = [theirs, ours].map(dump::decode);
        match (&values, self.kind.module()) {
            ([Ok(theirs), Ok(ours)], Some(codec))
                if (codec.is_equal)(theirs.borrow(), ours.borrow()) =>
            {
                Ok(None)
            }
            ([Err(error), _], _) => {
                let found = [error.to_string(), "a value".into()];
                Err(Stop::Unsupported(Difference { subject: "format".into(), found }))
            }
            _ => Err(differs(
                "value",
                [theirs, ours].map(|payload| format!("a dump of {} bytes", payload.len())),
            )),
        }
    }

    fn same_expiry(&self, subject: impl Display, times: [i64; 2]) -> Result<(), Stop> {
        let [theirs, ours] = times;
        if (theirs < 0) == (ours < 0) && theirs.abs_diff(ours) <= self.rules.tolerance {
            return Ok(());
        }
        Err(differs(
            subject,
            times.map(|time| if time < 0 { "none".into() } else { time.to_string() }),
        ))
    }

    fn on_length(&mut self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        self.lengths = both(|side| Ok(int(at(replies[side], 0)?)?.unsigned_abs()))?;
        let [theirs, ours] = self.lengths;
        self.element_bytes = match replies[CLUSTER].get(1) {
            Some(Value::Int(bytes)) => bytes.unsigned_abs().div_ceil(ours.max(1)),
            _ if self.paging() == Paging::Bytes => 1,
            // The size is unknown, so use the smallest page.
            _ => PAGE_BYTES,
        };
        // Equal HyperLogLogs may differ in length, and a hash's length includes expired fields.
        let may_differ = has_fields(self.kind)
            || (self.paging() == Paging::Bytes && theirs.max(ours) <= PAGE_BYTES);
        if !may_differ {
            same("length", self.lengths, u64::to_string)?;
        }
        Ok(Some(match self.paging() {
            Paging::Cursor { .. } => Step::Scan { side: SOURCE, cursor: b"0".to_vec() },
            Paging::Entries => Step::Entries("-".into()),
            Paging::Bytes | Paging::Ranks { .. } => Step::Range(0),
            Paging::Whole(_) => Step::Dump,
        }))
    }

    fn on_range(&self, first: u64, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let pages = both(|side| at(replies[side], 0))?;
        match self.paging() {
            Paging::Bytes => same_bytes(first, both(|side| bytes(pages[side]))?)?,
            Paging::Ranks { has_scores: false, .. } => {
                let pages = both(|side| array(pages[side]))?;
                same_items(pages, |at| format!("element {}", first + at), show)?;
            }
            _ => {
                let pages = both(|side| scored(array(pages[side])?))?;
                let describe = |(member, score): &(&[u8], f64)| {
                    format!("{} with score {score:?}", quote(member))
                };
                same_items([&pages[0], &pages[1]], |at| format!("rank {}", first + at), describe)?;
            }
        }
        let next = first + self.page();
        Ok((next < self.lengths[SOURCE]).then_some(Step::Range(next)))
    }

    fn on_scan(&mut self, side: usize, reply: &Value) -> Result<Option<Step>, Stop> {
        let (cursor, page) = match array(reply)? {
            [Value::Bulk(cursor), Value::Array(page)] => (cursor.clone(), page.as_slice()),
            whole => (b"0".to_vec(), whole),
        };
        let mut elements = Vec::new();
        for element in page.chunks(if has_fields(self.kind) { 2 } else { 1 }) {
            let value = element.get(1).map(bytes).transpose()?.unwrap_or_default();
            elements.push((bytes(&element[0])?.to_vec(), value.to_vec()));
        }
        if elements.is_empty() {
            return Ok(self.after_page(side, cursor));
        }
        Ok(Some(Step::Probe { side, cursor, elements }))
    }

    /// Returns the step that follows a page of a set or hash. The cluster has no further elements
    /// if it has all of the source's and the lengths are equal. Otherwise it is scanned too.
    fn after_page(&self, side: usize, cursor: Vec<u8>) -> Option<Step> {
        if cursor != b"0" {
            return Some(Step::Scan { side, cursor });
        }
        let is_complete =
            side == CLUSTER || !has_fields(self.kind) || self.lengths == [self.shared_fields; 2];
        (!is_complete).then_some(Step::Scan { side: CLUSTER, cursor })
    }

    fn probe_fields(
        &mut self,
        scanned: usize,
        fields: &[Element],
        replies: Replies<'_>,
        now: i64,
    ) -> Result<(), Stop> {
        let probed = array(at(replies[1 - scanned], 0)?)?;
        let expiry = |side: usize, index: usize| match replies[side].last() {
            Some(Value::Array(times)) if self.rules.has_field_expiry[side] => {
                int(at(times, index)?)
            }
            // Early versions answer `HPEXPIRETIME` of a missing key with a null.
            _ => Ok(-1),
        };
        for (index, (name, value)) in fields.iter().enumerate() {
            let times = both(|side| expiry(side, index))?;
            let mut values = [Some(value.as_slice()); 2];
            values[1 - scanned] = bytes(at(probed, index)?).ok();
            self.shared_fields += u64::from(values[CLUSTER].is_some());
            let live = [SOURCE, CLUSTER].map(|side| {
                values[side].filter(|_| self.absent != Some(side) && is_live(times[side], now))
            });
            if self.absent.is_some() {
                let kinds = live.map(|value| value.map_or(MISSING, |_| "hash"));
                same("type", kinds, ToString::to_string)?;
            }
            if live[SOURCE] != live[CLUSTER] {
                let found = live.map(|value| value.map_or(MISSING.into(), quote));
                return Err(differs(format!("field {}", quote(name)), found));
            }
            if live[SOURCE].is_some() && times[SOURCE] != times[CLUSTER] {
                self.same_expiry(format!("expiry of field {}", quote(name)), times)?;
            }
        }
        Ok(())
    }

    fn on_entries(&self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let pages = both(|side| array(at(replies[side], 0)?))?;
        same_items(pages, |_| "entry".into(), show)?;
        Ok(Some(next_id(pages[SOURCE], self.page())?.map_or(Step::Stream, Step::Entries)))
    }

    fn on_stream(&mut self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let streams = both(|side| at(replies[side], 0))?;
        same_properties(
            "",
            streams,
            &[
                "last-generated-id",
                "max-deleted-entry-id",
                "entries-added",
                "idmp-duration",
                "idmp-maxsize",
            ],
        )?;
        // Redis does not keep a group's `entries-read` equal on its own replicas.
        let groups = both(|side| at(replies[side], 1))?;
        self.groups = same_named("group", groups, &["last-delivered-id", "pending"])?;
        Ok((!self.groups.is_empty()).then_some(Step::Consumers))
    }

    fn on_consumers(&self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let consumers = both(|side| at(replies[side], 0))?;
        same_named(&format!("{}, consumer", self.group()), consumers, &["pending"])?;
        Ok(Some(Step::Pending("-".into())))
    }

    fn on_pending(&mut self, replies: Replies<'_>) -> Result<Option<Step>, Stop> {
        let pages = both(|side| array(at(replies[side], 0)?))?;
        let describe = |row: &Value| {
            let [id, consumer, _idle, count] = array(row)? else { return Err(unexpected(row)) };
            let deliveries = match self.rules.ignores_delivery_counts {
                true => String::new(),
                false => format!(" with delivery count {}", int(count)?),
            };
            Ok(format!("{} of \"{}\"{deliveries}", text(id)?, bytes(consumer)?.escape_ascii()))
        };
        let rows: [Vec<String>; 2] = both(|side| pages[side].iter().map(describe).collect())?;
        let subject = |_| format!("{}, pending entry", self.group());
        same_items([&rows[0], &rows[1]], subject, String::clone)?;
        if let Some(next) = next_id(pages[SOURCE], PAGE_ELEMENTS_MAX)? {
            return Ok(Some(Step::Pending(next)));
        }
        self.groups.pop();
        Ok((!self.groups.is_empty()).then_some(Step::Consumers))
    }

    /// Names the current consumer group in a message.
    fn group(&self) -> String {
        format!("group {}", quote(self.groups.last().map_or(&[][..], Vec::as_slice)))
    }
}

/// Returns whether a type's elements have values and expiry times, like the fields of a hash.
fn has_fields(kind: ValueType) -> bool {
    matches!(kind.info().paging, Paging::Cursor { has_values: true, .. })
}

/// Interprets a reply of `PEXPIRETIME`: -1 means no expiry, and -2 no key.
fn is_live(expires: i64, now: i64) -> bool {
    expires == -1 || expires > now
}

fn check_errors(replies: Replies<'_>) -> Result<(), Stop> {
    let errors = replies.map(|replies| {
        replies.iter().find_map(|reply| match reply {
            Value::Error(error) => Some(error.as_str()),
            _ => None,
        })
    });
    let concerns_key = |error: &str| KEY_ERRORS.iter().any(|start| error.starts_with(start));
    match errors.into_iter().flatten().find(|error| !concerns_key(error)) {
        Some(error) => Err(Stop::Failed(Failure::from_reply(error))),
        None if errors == [None, None] => Ok(()),
        None => Err(differs("reply", errors.map(|error| error.unwrap_or("a value").to_owned()))),
    }
}

/// Compares the pages of two strings that start at byte `first`.
fn same_bytes(first: u64, pages: [&[u8]; 2]) -> Result<(), Stop> {
    let [theirs, ours] = pages;
    if theirs == ours || (first == 0 && is_same_hyperloglog(theirs, ours)) {
        return Ok(());
    }
    let common = theirs.iter().zip(ours).take_while(|(theirs, ours)| theirs == ours).count();
    if first == 0 && common < SHOWN_BYTES_MAX {
        return Err(differs("value", pages.map(quote)));
    }
    let subject = format!("value from byte {}", first + common as u64);
    Err(differs(subject, pages.map(|page| quote(&page[common..]))))
}

fn probe_members(members: &[Element], replies: Replies<'_>) -> Result<(), Stop> {
    let found = array(at(replies[CLUSTER], 0)?)?;
    for (index, (member, _)) in members.iter().enumerate() {
        if int(at(found, index)?)? != 1 {
            let found = ["present", MISSING].map(String::from);
            return Err(differs(format!("member {}", quote(member)), found));
        }
    }
    Ok(())
}

/// Parses a page of `ZRANGE WITHSCORES`. Versions format the same score with different digits.
fn scored(page: &[Value]) -> Result<Vec<(&[u8], f64)>, Stop> {
    let score = |score: &Value| text(score)?.parse().map_err(|_| unexpected(score));
    page.chunks(2).map(|pair| Ok((bytes(&pair[0])?, score(at(pair, 1)?)?))).collect()
}

/// Returns the stream id that follows the last row of a page, or `None` if this was the last page.
/// Redis before 6.2 has no exclusive ranges.
fn next_id(rows: &[Value], page: u64) -> Result<Option<String>, Stop> {
    let Some(last) = rows.last().filter(|_| rows.len() as u64 >= page) else { return Ok(None) };
    let id = text(at(array(last)?, 0)?)?;
    let parts = id.split_once('-').and_then(|(time, n)| time.parse().ok().zip(n.parse().ok()));
    let (time, sequence): (u64, u64) = parts.ok_or_else(|| unexpected(last))?;
    Ok(match sequence.checked_add(1) {
        Some(sequence) => Some(format!("{time}-{sequence}")),
        None => time.checked_add(1).map(|time| format!("{time}-0")),
    })
}

/// Compares two lists of named things, such as the replies of `XINFO GROUPS`, by the given
/// properties. Returns the names.
fn same_named(noun: &str, lists: [&Value; 2], properties: &[&str]) -> Result<Vec<Vec<u8>>, Stop> {
    let by_name: [BTreeMap<&[u8], &Value>; 2] = both(|side| {
        array(lists[side])?.iter().map(|row| Ok((bytes(at(array(row)?, 1)?)?, row))).collect()
    })?;
    let names: BTreeSet<&[u8]> = by_name.iter().flat_map(BTreeMap::keys).copied().collect();
    for name in &names {
        let subject = format!("{noun} {}", quote(name));
        match by_name.each_ref().map(|rows| rows.get(name).copied()) {
            [Some(theirs), Some(ours)] => {
                same_properties(&format!("{subject}, "), [theirs, ours], properties)?;
            }
            rows => return Err(differs(subject, rows.map(|row| presence(row.is_some())))),
        }
    }
    Ok(names.into_iter().map(<[u8]>::to_vec).collect())
}

/// Compares the named properties of two replies that alternate names and values. A property that
/// an old version does not report is skipped.
fn same_properties(prefix: &str, rows: [&Value; 2], names: &[&str]) -> Result<(), Stop> {
    for name in names {
        if let [Some(theirs), Some(ours)] = both(|side| Ok(property(array(rows[side])?, name)))? {
            same(format_args!("{prefix}{name}"), [theirs, ours], |value| show(value))?;
        }
    }
    Ok(())
}

/// Returns the value that follows `name` in a reply that alternates names and values.
pub(super) fn property<'a>(row: &'a [Value], name: &str) -> Option<&'a Value> {
    row.chunks(2).find(|pair| bytes(&pair[0]) == Ok(name.as_bytes()))?.get(1)
}

/// Compares two sequences. `subject` names the item at an index.
fn same_items<T: PartialEq>(
    pages: [&[T]; 2],
    subject: impl Fn(u64) -> String,
    describe: impl Fn(&T) -> String,
) -> Result<(), Stop> {
    let [theirs, ours] = pages;
    let Some(at) = (0..theirs.len().max(ours.len())).find(|at| theirs.get(*at) != ours.get(*at))
    else {
        return Ok(());
    };
    Err(differs(
        subject(at as u64),
        pages.map(|page| page.get(at).map_or(MISSING.into(), &describe)),
    ))
}

fn same<T: PartialEq>(
    subject: impl Display,
    values: [T; 2],
    describe: impl Fn(&T) -> String,
) -> Result<(), Stop> {
    if values[SOURCE] == values[CLUSTER] {
        return Ok(());
    }
    Err(differs(subject, values.each_ref().map(describe)))
}

fn differs(subject: impl Display, found: [String; 2]) -> Stop {
    Stop::Differs(Difference { subject: subject.to_string(), found })
}

pub(super) fn presence(is_present: bool) -> String {
    if is_present { "present" } else { MISSING }.to_owned()
}

/// Evaluates `read` for both sides.
fn both<T>(mut read: impl FnMut(usize) -> Result<T, Stop>) -> Result<[T; 2], Stop> {
    Ok([read(SOURCE)?, read(CLUSTER)?])
}

/// Quotes the start of a value, with escapes for the bytes that are not printable ASCII.
pub(super) fn quote(value: &[u8]) -> String {
    match value.split_at_checked(SHOWN_BYTES_MAX) {
        Some((start, [_, ..])) => format!("\"{}\"...", start.escape_ascii()),
        _ => format!("\"{}\"", value.escape_ascii()),
    }
}

/// Formats the start of a reply on one line.
fn show(reply: &Value) -> String {
    const SHOWN_ITEMS_MAX: usize = 10;
    match reply {
        Value::Bulk(bytes) => quote(bytes),
        Value::Int(number) => number.to_string(),
        Value::Array(items) => {
            let shown: Vec<String> = items.iter().take(SHOWN_ITEMS_MAX).map(show).collect();
            format!("[{}{}]", shown.join(" "), if items.len() > shown.len() { " ..." } else { "" })
        }
        other => format!("{other:?}"),
    }
}

fn unexpected(reply: &Value) -> Stop {
    Stop::Failed(format!("unexpected reply {}", show(reply)).into())
}

fn at(replies: &[Value], index: usize) -> Result<&Value, Stop> {
    replies.get(index).ok_or_else(|| Stop::Failed("a reply is too short".into()))
}

fn array(reply: &Value) -> Result<&[Value], Stop> {
    if let Value::Array(items) = reply { Ok(items) } else { Err(unexpected(reply)) }
}

fn int(reply: &Value) -> Result<i64, Stop> {
    if let Value::Int(number) = reply { Ok(*number) } else { Err(unexpected(reply)) }
}

fn bytes(reply: &Value) -> Result<&[u8], Stop> {
    match reply {
        Value::Bulk(bytes) => Ok(bytes),
        Value::Simple(text) => Ok(text.as_bytes()),
        other => Err(unexpected(other)),
    }
}

fn text(reply: &Value) -> Result<String, Stop> {
    Ok(String::from_utf8_lossy(bytes(reply)?).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: i64 = 1_000;

    const RULES: Rules = Rules {
        has_expiry_times: true,
        has_field_expiry: [true; 2],
        is_eventual: false,
        tolerance: 0,
        ignores_delivery_counts: false,
    };

    /// Parses replies that are written as JSON. A string that starts with `-` is an error.
    fn parse(json: &serde_json::Value) -> Value {
        match json {
            serde_json::Value::Array(items) => Value::Array(items.iter().map(parse).collect()),
            serde_json::Value::String(text) if text.starts_with('-') => {
                Value::Error(text[1..].into())
            }
            serde_json::Value::String(text) => Value::Bulk(text.clone().into_bytes()),
            other => other.as_i64().map_or(Value::Nil, Value::Int),
        }
    }

    /// Runs one round for each line, which holds the source's and the cluster's replies. The clock
    /// advances by 1 ms per round. Returns the outcome of the last round.
    fn run(rules: Rules, rounds: &[&str]) -> String {
        let (mut check, mut outcome) = (KeyCheck::new(b"k".to_vec(), rules), Ok(true));
        for (now, round) in (NOW..).zip(rounds) {
            assert_eq!(outcome, Ok(true), "before {round}");
            let round = parse(&serde_json::from_str(&format!("[{round}]")).unwrap());
            let replies = both(|side| array(&array(&round)?[side])).unwrap();
            assert_eq!(replies.map(<[_]>::len), [0, 1].map(|side| check.requests(side).len()));
            outcome = check.advance(replies, now);
        }
        match outcome {
            Ok(true) => "unfinished".into(),
            Ok(false) => "equal".into(),
            Err(Stop::Failed(reason)) => format!("failed: {}", reason.message),
            Err(Stop::Differs(one) | Stop::Unsupported(one)) => {
                format!("{}: {}", one.subject, one.found.join(" / "))
            }
        }
    }

    #[test]
    fn overdue_key_counts_as_absent() {
        assert_eq!(run(RULES, &[r#"["none", -2], ["string", 1000]"#]), "equal");
        assert_eq!(run(RULES, &[r#"["string", -2], ["none", -2]"#]), "equal");
        assert_eq!(run(RULES, &[r#"["none", -2], ["string", 1001]"#]), "type: missing / string");
        assert_eq!(run(RULES, &[r#"["string", -1], ["string", 1000]"#]), "type: string / missing");
    }

    #[test]
    fn documents_are_compared_by_their_dumps_in_any_order_of_members() {
        let dumped = |text: &str| {
            let head = b"\x07\x81E\xe2R8\xdf\x91,\x03\x05";
            let body = [head, &[text.len() as u8][..], text.as_bytes(), &[0]].concat();
            [Value::Bulk(dump::sealed(body, 14))]
        };
        for (ours, is_equal) in [(r#"{"b":2,"a":1}"#, true), (r#"{"a":1.0,"b":2}"#, false)] {
            let mut check = KeyCheck::new(b"k".to_vec(), RULES);
            let kind = [Value::Bulk(b"ReJSON-RL".to_vec()), Value::Int(-1)];
            assert_eq!(check.advance([&kind, &kind], NOW), Ok(true));
            let outcome = check.advance([&dumped(r#"{"a":1,"b":2}"#), &dumped(ours)], NOW);
            assert_eq!(outcome == Ok(false), is_equal, "{outcome:?}");
            assert_eq!(matches!(outcome, Err(Stop::Differs(_))), !is_equal);
        }
    }

    #[test]
    fn key_may_expire_between_two_rounds() {
        let lengths = r#"[0], [3, 100]"#;
        assert_eq!(run(RULES, &[r#"["list", 1001], ["list", 1001]"#, lengths]), "equal");
        assert_eq!(run(RULES, &[r#"["list", 1002], ["list", 1002]"#, lengths]), "length: 0 / 3");
    }

    #[test]
    fn hash_with_only_overdue_fields_counts_as_absent() {
        let run = |probe| {
            let (types, lengths) = (r#"["none", -2], ["hash", -1]"#, "[0], [1, 100]");
            run(RULES, &[types, lengths, r#"[["0", []]], []"#, r#"[], [["0", ["f", "v"]]]"#, probe])
        };
        assert_eq!(run("[[null], [-2]], [[900]]"), "equal");
        assert_eq!(run("[[null], [-2]], [[-1]]"), "type: missing / hash");
    }

    #[test]
    fn overdue_hash_differs_from_a_live_one_with_the_same_fields() {
        let rounds = [
            r#"["hash", -1], ["hash", 900]"#,
            "[1], [1, 100]",
            r#"[["0", ["a", "1"]]], []"#,
            r#"[[-1]], [["1"], [-1]]"#,
        ];
        assert_eq!(run(RULES, &rounds), "type: hash / missing");
    }

    #[test]
    fn expired_field_in_the_length_does_not_hide_an_extra_field() {
        let rounds = [
            r#"["hash", -1], ["hash", -1]"#,
            "[2], [2, 100]",
            r#"[["0", ["a", "1"]]], []"#,
            r#"[[-1]], [["1"], [-1]]"#,
            r#"[], [["0", ["a", "1", "b", "2"]]]"#,
            r#"[["1", null], [-1, -2]], [[-1, -1]]"#,
        ];
        assert_eq!(run(RULES, &rounds), r#"field "b": missing / "2""#);
    }

    #[test]
    fn time_to_live_of_an_old_source_is_compared_with_a_tolerance() {
        let rules = Rules { has_expiry_times: false, tolerance: 50, ..RULES };
        assert_eq!(run(rules, &[r#"["set", 500], ["set", 1550]"#]), "unfinished");
        assert_eq!(run(rules, &[r#"["set", 500], ["set", 1551]"#]), "expiry: 1500 / 1551");
        let rules = Rules { tolerance: u64::MAX, ..rules };
        assert_eq!(run(rules, &[r#"["set", -1], ["set", 1551]"#]), "expiry: none / 1551");
    }

    #[test]
    fn concurrent_change_is_a_difference_but_a_refusal_is_a_failure() {
        let run = |lengths| run(RULES, &[r#"["set", -1], ["set", -1]"#, lengths]);
        assert_eq!(run(r#"["-WRONGTYPE"], [1, 100]"#), "reply: WRONGTYPE / a value");
        assert_eq!(run(r#"["-NOPERM"], [1, 100]"#), "failed: NOPERM");
    }

    #[test]
    fn key_that_is_too_long_for_the_cluster_is_a_difference() {
        let round = r#"["set", -1], ["-ERR key is longer than 0 bytes", "-ERR key is longer"]"#;
        assert_eq!(run(RULES, &[round]), "name: 1 bytes / over limits.key");
    }

    #[test]
    fn pages_shrink_as_elements_grow() {
        let mut check = KeyCheck::new(b"k".to_vec(), RULES);
        (check.kind, check.lengths) = (ValueType::List, [10_000_000; 2]);
        for (element_bytes, page) in [(8, 1_000), (64 << 10, 4), (50 << 20, 1)] {
            check.element_bytes = element_bytes;
            assert_eq!((check.page(), check.round_bytes()), (page, 1 + page * element_bytes));
        }
    }

    #[test]
    fn next_id_carries_into_the_time() {
        let next = |id: String| next_id(&[Value::Array(vec![Value::Bulk(id.into())])], 1).unwrap();
        assert_eq!(next(format!("5-{}", u64::MAX)), Some("6-0".into()));
        assert_eq!(next(format!("{0}-{0}", u64::MAX)), None);
    }
}
