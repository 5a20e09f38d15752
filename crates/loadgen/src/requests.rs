//! Requests that are encoded once and then patched in place.
//!
//! Consecutive requests of one kind, such as `GET`, differ only in fixed-width numbers, as in
//! `key:000000000042`. Each kind is therefore encoded once, as a template with the offsets of the
//! digits, and each batch overwrites the digits of the previous one. A mix of kinds also copies
//! templates into the batch, at a few nanoseconds per request. Encoding every request from scratch
//! could cost as much as a fast server spends on serving it.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use super::keys::{Distribution, KeyChooser, StreamRng};

/// The number of digits in a key.
const KEY_DIGITS: usize = 12;

/// The prefix of every key other than a bank account.
const KEY_PREFIX: &[u8] = b"key:";

/// The prefix of bank accounts. It differs, so that other workloads do not overwrite the balances.
const ACCOUNT_PREFIX: &[u8] = b"acc:";

/// The minimum key length in bytes: the prefix plus the digits. Longer keys repeat the prefix.
pub const KEY_SIZE_MIN: usize = KEY_PREFIX.len() + KEY_DIGITS;

/// The maximum number of distinct keys, limited by the number of digits.
pub const KEYS_MAX: u64 = 10u64.pow(KEY_DIGITS as u32);

/// The kind of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// GET of one key.
    Get,
    /// SET of one key.
    Set,
    /// MSET of several random keys, which may fall in different partitions.
    MultiPut,
    /// MGET of several keys.
    MultiGet,
    /// A custom command, defined by a [`Pattern`].
    Command,
    /// SET of a new key.
    Insert,
    /// GET of one key, then SET of the modified value.
    ReadModifyWrite,
    /// A transaction that moves money between two accounts.
    Transfer,
}

/// One value per request kind, in the order of [`Kind::ALL`].
pub type ByKind<T> = [T; Kind::ALL.len()];

impl Kind {
    /// Every kind, in the order in which they are reported.
    pub const ALL: [Self; 8] = [
        Self::Get,
        Self::Set,
        Self::MultiPut,
        Self::MultiGet,
        Self::Command,
        Self::Insert,
        Self::ReadModifyWrite,
        Self::Transfer,
    ];

    /// The kinds that a [`Mix`] may contain.
    const MIXED: [Self; 4] = [Self::Get, Self::Set, Self::MultiPut, Self::MultiGet];

    /// Returns the kind's name on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Set => "set",
            Self::MultiPut => "multiput",
            Self::MultiGet => "multiget",
            Self::Command => "command",
            Self::Insert => "insert",
            Self::ReadModifyWrite => "rmw",
            Self::Transfer => "transfer",
        }
    }

    /// Returns the counts for `requests` requests of this kind.
    pub fn times(self, requests: u32) -> ByKind<u32> {
        let mut kinds = ByKind::default();
        kinds[self as usize] = requests;
        kinds
    }
}

/// A weighted mix of request kinds, written as `get:90,set:10`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mix(Vec<(Kind, u32)>);

impl Mix {
    /// Returns a mix that contains only `kind`.
    pub(crate) fn only(kind: Kind) -> Self {
        Self(vec![(kind, 1)])
    }

    /// Returns whether the mix contains `kind`.
    pub fn has(&self, kind: Kind) -> bool {
        self.0.iter().any(|&(other, _)| other == kind)
    }
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (kind, weight)) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { "," };
            write!(f, "{comma}{}:{weight}", kind.name())?;
        }
        Ok(())
    }
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut mix: Vec<(Kind, u32)> = Vec::new();
        for part in text.split(',') {
            let (name, weight) = part.split_once(':').unwrap_or((part, "1"));
            let Some(kind) = Kind::MIXED.into_iter().find(|kind| kind.name() == name.trim()) else {
                return Err(format!(
                    "unknown request kind '{name}'; expected one of {}",
                    Kind::MIXED.map(Kind::name).join(", ")
                ));
            };
            let weight: u16 = weight
                .trim()
                .parse()
                .map_err(|_| format!("the weight of '{name}' must be a number from 0 to 65535"))?;
            if mix.iter().any(|&(other, _)| other == kind) {
                return Err(format!("'{name}' appears twice"));
            }
            if weight > 0 {
                mix.push((kind, u32::from(weight)));
            }
        }
        if mix.is_empty() {
            return Err("every weight is 0".to_owned());
        }
        Ok(Self(mix))
    }
}

/// A numeric placeholder in a [`Pattern`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Number {
    /// `{100}`: a random number below 100.
    Below(u64),
    /// `{}`: the number of requests that this thread has generated so far.
    Nth,
}

/// A template for a custom command, as space-separated arguments:
/// `HSET user:{1000} field:{10} value`.
///
/// `{100}` is replaced by a random number below 100, and `{}` by the thread's request counter. Both
/// are zero-padded to 12 digits, like keys. The argument `;` separates commands, which together
/// count as one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pattern {
    /// The encoded commands, with zeros in place of the numbers.
    bytes: Vec<u8>,
    /// The placeholders, each with the offset of its digits.
    numbers: Vec<(usize, Number)>,
    commands: u32,
}

impl FromStr for Pattern {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let args: Vec<&str> = text.split_whitespace().collect();
        let mut pattern = Self { bytes: Vec::new(), numbers: Vec::new(), commands: 0 };
        args.split(|arg| *arg == ";").try_for_each(|command| pattern.push(command))?;
        Ok(pattern)
    }
}

impl Pattern {
    fn push(&mut self, args: &[&str]) -> Result<(), String> {
        if args.is_empty() {
            return Err("the command is empty".to_owned());
        }
        let Self { bytes, numbers, commands } = self;
        *commands += 1;
        bytes.extend_from_slice(format!("*{}\r\n", args.len()).as_bytes());
        for &arg in args {
            let (mut encoded, mut inside, mut rest) = (Vec::new(), Vec::new(), arg);
            while let Some((before, behind)) = rest.split_once('{') {
                let number = behind.split_once('}').and_then(|(bound, behind)| {
                    rest = behind;
                    match bound {
                        "" => Some(Number::Nth),
                        bound => bound
                            .parse()
                            .ok()
                            .filter(|bound| (1..=KEYS_MAX).contains(bound))
                            .map(Number::Below),
                    }
                });
                let number = number.ok_or_else(|| {
                    format!(
                        "invalid placeholder in '{arg}'; expected {{}} \
                     or {{100}}"
                    )
                })?;
                encoded.extend_from_slice(before.as_bytes());
                inside.push((encoded.len(), number));
                encoded.extend_from_slice(&[b'0'; KEY_DIGITS]);
            }
            encoded.extend_from_slice(rest.as_bytes());
            bytes.extend_from_slice(format!("${}\r\n", encoded.len()).as_bytes());
            numbers.extend(inside.into_iter().map(|(at, number)| (bytes.len() + at, number)));
            bytes.extend_from_slice(&encoded);
            bytes.extend_from_slice(b"\r\n");
        }
        Ok(())
    }
}

/// The requests to generate, independent of the number of clients and the duration.
#[derive(Clone, Debug)]
pub struct Workload {
    /// A standard workload to run instead of the mix. It ignores `pipeline` and `wait`.
    pub preset: Option<Preset>,
    /// A custom command to send instead of the mix.
    pub command: Option<Pattern>,
    /// The request kinds and their weights.
    pub mix: Mix,
    /// The number of distinct keys.
    pub keys: u64,
    /// The popularity of the keys.
    pub distribution: Distribution,
    /// The length of each key in bytes, at least [`KEY_SIZE_MIN`].
    pub key_size: usize,
    /// The length of each written value in bytes.
    pub value_size: usize,
    /// The number of keys in a multiput or multiget.
    pub multi: usize,
    /// The number of requests that a connection sends in one write before waiting for replies.
    pub pipeline: u32,
    /// The number of replicas to wait for after each batch. If it is not 0, a WAIT command follows
    /// each batch in the same write, and is not counted as a request.
    pub wait: u32,
}

impl Workload {
    /// Returns the key with this number.
    pub fn key(&self, number: u64) -> Vec<u8> {
        let prefix = if self.is_bank() { ACCOUNT_PREFIX } else { KEY_PREFIX };
        let mut key: Vec<u8> = prefix.iter().copied().cycle().take(self.key_size).collect();
        write_digits(&mut key[self.key_size - KEY_DIGITS..], number % KEYS_MAX);
        key
    }

    /// Returns the value that a key is filled or updated with.
    pub fn value(&self) -> Vec<u8> {
        if self.is_bank() {
            return OPENING_BALANCE.to_string().into_bytes();
        }
        vec![b'v'; self.value_size]
    }

    /// Returns whether the keys are bank accounts.
    pub fn is_bank(&self) -> bool {
        self.preset == Some(Preset::Bank)
    }
}

/// The source of key numbers.
#[derive(Debug)]
enum Keys {
    /// An endless sequence of random keys.
    Random(KeyChooser),
    /// Each key in the range, once and in order.
    Ascending(Range<u64>),
}

impl Keys {
    fn draw(&mut self, rng: &mut StreamRng) -> u64 {
        match self {
            Self::Random(keys) => keys.draw(rng),
            Self::Ascending(range) => {
                let key = range.start;
                range.start += 1;
                key
            }
        }
    }
}

/// An encoded request of one kind, with the offsets of its keys' digits.
#[derive(Debug)]
struct Template {
    kind: Kind,
    /// The cumulative weight of this kind and all earlier ones. A random number below
    /// `Requests::weights` selects the first template whose value exceeds it.
    cumulative_weight: u64,
    bytes: Vec<u8>,
    digits: Vec<usize>,
    /// The placeholders of a [`Pattern`].
    numbers: Vec<(usize, Number)>,
}

impl Template {
    fn of(pattern: &Pattern) -> Self {
        let Pattern { bytes, numbers, .. } = pattern.clone();
        Self { kind: Kind::Command, cumulative_weight: 1, bytes, digits: Vec::new(), numbers }
    }

    fn new(kind: Kind, cumulative_weight: u64, workload: &Workload) -> Self {
        let (name, keys, valued) = match kind {
            Kind::Get => ("GET", 1, false),
            Kind::Set => ("SET", 1, true),
            Kind::MultiPut => ("MSET", workload.multi, true),
            Kind::MultiGet => ("MGET", workload.multi, false),
            _ => unreachable!("a mix contains only the kinds of `Kind::MIXED`"),
        };
        let args = 1 + keys * if valued { 2 } else { 1 };
        let mut bytes = format!("*{args}\r\n${}\r\n{name}\r\n", name.len()).into_bytes();
        let mut digits = Vec::with_capacity(keys);
        for _ in 0..keys {
            bytes.extend_from_slice(format!("${}\r\n", workload.key_size).as_bytes());
            bytes.extend(workload.key(0));
            digits.push(bytes.len() - KEY_DIGITS);
            bytes.extend_from_slice(b"\r\n");
            if valued {
                let value = workload.value();
                bytes.extend_from_slice(format!("${}\r\n", value.len()).as_bytes());
                bytes.extend(value);
                bytes.extend_from_slice(b"\r\n");
            }
        }
        Self { kind, cumulative_weight, bytes, digits, numbers: Vec::new() }
    }
}

/// The requests sent in one write.
#[derive(Debug)]
pub(crate) struct Batch<'a> {
    /// The encoded requests.
    pub bytes: &'a [u8],
    /// The number of requests of each kind.
    pub kinds: ByKind<u32>,
    /// The number of expected replies: one per command, plus one for WAIT if it is sent.
    pub replies: u32,
}

/// A generator of encoded requests. It is endless, except when prefilling.
#[derive(Debug)]
pub struct Requests {
    templates: Vec<Template>,
    weights: u64,
    keys: Keys,
    rng: StreamRng,
    /// The value of the `{}` placeholder: the number of requests generated so far.
    nth: u64,
    /// The number of commands per request, which exceeds 1 only for a custom pattern with `;`.
    commands: u32,
    pipeline: u32,
    /// The number of trailing key digits that can be non-zero, and so must be rewritten for each
    /// request. Rounded up to an even number, because digits are written in pairs.
    digits: usize,
    /// The encoded WAIT command that follows each batch, or empty.
    trailer: Vec<u8>,
    /// The encoded previous batch, reused as the buffer for the next. With a single kind and no
    /// WAIT, it always holds a full pipeline of requests, so only the digits need rewriting.
    bytes: Vec<u8>,
}

impl Requests {
    /// Creates a generator of random requests from the workload's mix and keys.
    pub fn drawn(workload: &Workload, rng: StreamRng) -> Self {
        let keys = KeyChooser::new(workload.distribution, workload.keys);
        Self::new(workload, Keys::Random(keys), rng)
    }

    /// Creates a generator of one SET for each of `keys`, in order.
    pub(crate) fn filling(workload: &Workload, keys: Range<u64>) -> Self {
        let sets = Workload { mix: Mix::only(Kind::Set), command: None, ..workload.clone() };
        Self::new(&sets, Keys::Ascending(keys), StreamRng::new(0, 0))
    }

    fn new(workload: &Workload, keys: Keys, rng: StreamRng) -> Self {
        assert!((1..=KEYS_MAX).contains(&workload.keys), "a key has {KEY_DIGITS} digits");
        assert!(workload.key_size >= KEY_SIZE_MIN, "keys must be at least {KEY_SIZE_MIN} bytes");
        let mut weights = 0;
        let mut templates = Vec::new();
        for &(kind, weight) in &workload.mix.0 {
            weights += u64::from(weight);
            templates.push(Template::new(kind, weights, workload));
        }
        if let Some(pattern) = &workload.command {
            (templates, weights) = (vec![Template::of(pattern)], 1);
        }
        let trailer = match workload.wait.to_string() {
            _ if workload.wait == 0 => Vec::new(),
            count => {
                format!("*3\r\n$4\r\nWAIT\r\n${}\r\n{count}\r\n$1\r\n0\r\n", count.len()).into()
            }
        };
        let bytes = match templates.as_slice() {
            [only] if trailer.is_empty() => only.bytes.repeat(workload.pipeline as usize),
            _ => Vec::new(),
        };
        let digits = (workload.keys - 1).checked_ilog10().map_or(1, |log| log as usize + 1);
        let digits = digits.next_multiple_of(2);
        let pipeline = workload.pipeline;
        let commands = workload.command.as_ref().map_or(1, |pattern| pattern.commands);
        Self { templates, weights, keys, rng, nth: 0, commands, pipeline, digits, trailer, bytes }
    }

    /// Returns the next batch of at most `limit` requests, or `None` if there is nothing left to
    /// send.
    pub(crate) fn next_batch(&mut self, limit: u64) -> Option<Batch<'_>> {
        let mut requests = u64::from(self.pipeline).min(limit);
        if let Keys::Ascending(range) = &self.keys {
            requests = requests.min(range.end - range.start);
        }
        if requests == 0 {
            return None;
        }
        let mut kinds = ByKind::default();
        let length = match self.templates.as_slice() {
            [only] if self.trailer.is_empty() => {
                // The buffer still holds the previous batch, so only the digits need rewriting.
                kinds[only.kind as usize] = requests as u32;
                let length = requests as usize * only.bytes.len();
                for request in self.bytes[..length].chunks_exact_mut(only.bytes.len()) {
                    patch(request, only, &mut self.keys, &mut self.rng, self.digits);
                    number(request, only, &mut self.nth, &mut self.rng);
                }
                length
            }
            several => {
                self.bytes.clear();
                for _ in 0..requests {
                    let draw = self.rng.below(self.weights);
                    let mut drawn =
                        several.iter().filter(|template| draw < template.cumulative_weight);
                    let Some(template) = drawn.next() else {
                        unreachable!("a value below the total weight selects a kind")
                    };
                    kinds[template.kind as usize] += 1;
                    let begin = self.bytes.len();
                    self.bytes.extend_from_slice(&template.bytes);
                    let request = &mut self.bytes[begin..];
                    patch(request, template, &mut self.keys, &mut self.rng, self.digits);
                    number(request, template, &mut self.nth, &mut self.rng);
                }
                self.bytes.extend_from_slice(&self.trailer);
                self.bytes.len()
            }
        };
        let replies = requests as u32 * self.commands + u32::from(!self.trailer.is_empty());
        Some(Batch { bytes: &self.bytes[..length], kinds, replies })
    }
}

/// Overwrites the keys of an encoded request with new ones.
fn patch(
    request: &mut [u8],
    template: &Template,
    keys: &mut Keys,
    rng: &mut StreamRng,
    digits: usize,
) {
    for &begin in &template.digits {
        let end = begin + KEY_DIGITS;
        write_digits(&mut request[end - digits..end], keys.draw(rng));
    }
}

/// Fills in the placeholders of an encoded custom command.
fn number(request: &mut [u8], template: &Template, nth: &mut u64, rng: &mut StreamRng) {
    for &(begin, number) in &template.numbers {
        let drawn = match number {
            Number::Below(bound) => rng.below(bound),
            Number::Nth => *nth % KEYS_MAX,
        };
        write_digits(&mut request[begin..begin + KEY_DIGITS], drawn);
    }
    *nth += 1;
}

const DIGIT_PAIRS: [[u8; 2]; 100] = {
    let mut pairs = [[0; 2]; 100];
    let mut number = 0;
    while number < 100 {
        pairs[number] = [b'0' + (number / 10) as u8, b'0' + (number % 10) as u8];
        number += 1;
    }
    pairs
};

/// Writes a number right-aligned with leading zeros into a field of even length.
fn write_digits(field: &mut [u8], mut number: u64) {
    for pair in field.rchunks_exact_mut(2) {
        pair.copy_from_slice(&DIGIT_PAIRS[(number % 100) as usize]);
        number /= 100;
    }
    debug_assert_eq!(number, 0, "the field is as wide as the largest key");
}

/// The balance of each bank account after the prefill.
pub const OPENING_BALANCE: i64 = 1000;

/// A standard workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Preset {
    /// YCSB's workload A, "update heavy".
    A,
    /// YCSB's workload B, "read mostly".
    B,
    /// YCSB's workload C, "read only".
    C,
    /// YCSB's workload D, "read latest".
    D,
    /// YCSB's workload F, "read-modify-write".
    F,
    /// Transfers between bank accounts, which must preserve the total balance.
    Bank,
}

impl Preset {
    /// Returns the key distribution that the workload's definition specifies.
    pub fn distribution(self) -> Distribution {
        match self {
            Self::A | Self::B | Self::C | Self::F => Distribution::Zipfian,
            Self::D => Distribution::Latest,
            Self::Bank => Distribution::Uniform,
        }
    }

    /// Returns the percentage of reads, and the kind of all other operations.
    pub fn mix(self) -> (u64, Kind) {
        match self {
            Self::A => (50, Kind::Set),
            Self::B => (95, Kind::Set),
            Self::C => (100, Kind::Set),
            Self::D => (95, Kind::Insert),
            Self::F => (50, Kind::ReadModifyWrite),
            Self::Bank => (0, Kind::Transfer),
        }
    }
}

impl FromStr for Preset {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "ycsb-a" => Ok(Self::A),
            "ycsb-b" => Ok(Self::B),
            "ycsb-c" => Ok(Self::C),
            "ycsb-d" => Ok(Self::D),
            "ycsb-f" => Ok(Self::F),
            "bank" => Ok(Self::Bank),
            _ => Err("expected ycsb-a, ycsb-b, ycsb-c, ycsb-d, ycsb-f or bank".to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(mix: &str, keys: u64, pipeline: u32) -> Workload {
        let mix = mix.parse().expect("a valid mix");
        Workload {
            preset: None,
            command: None,
            mix,
            keys,
            distribution: Distribution::Uniform,
            key_size: 16,
            value_size: 3,
            multi: 2,
            pipeline,
            wait: 0,
        }
    }

    fn text(requests: &mut Requests, limit: u64) -> Option<String> {
        let batch = requests.next_batch(limit)?;
        Some(String::from_utf8_lossy(batch.bytes).replace("\r\n", " "))
    }

    #[test]
    fn encodes_each_kind() {
        let one_key = |mix| {
            let workload = workload(mix, 1, 1);
            text(&mut Requests::drawn(&workload, StreamRng::new(1, 0)), 1)
        };
        let key = "$16 key:000000000000";
        assert_eq!(one_key("get"), Some(format!("*2 $3 GET {key} ")));
        assert_eq!(one_key("set"), Some(format!("*3 $3 SET {key} $3 vvv ")));
        let mset = format!("*5 $4 MSET {key} $3 vvv {key} $3 vvv ");
        assert_eq!(one_key("multiput"), Some(mset));
        assert_eq!(one_key("multiget"), Some(format!("*3 $4 MGET {key} {key} ")));
    }

    #[test]
    fn encodes_long_keys_and_trailing_wait() {
        let workload = Workload { key_size: 21, wait: 10, ..workload("set", 1, 2) };
        let mut requests = Requests::drawn(&workload, StreamRng::new(1, 0));
        let set = "*3 $3 SET $21 key:key:k000000000000 $3 vvv ";
        let wait = "*3 $4 WAIT $2 10 $1 0 ";
        assert_eq!(text(&mut requests, 1), Some(format!("{set}{wait}")));
        assert_eq!(text(&mut requests, 9), Some(format!("{set}{set}{wait}")));
        assert_eq!(
            requests.next_batch(9).map(|batch| (batch.kinds, batch.replies)),
            Some((Kind::Set.times(2), 3))
        );
    }

    #[test]
    fn custom_command_gets_new_numbers_each_time() {
        let command = "ZADD board:{1} {} m{}x".parse().ok();
        let workload = Workload { command, ..workload("get", 1, 2) };
        let mut requests = Requests::drawn(&workload, StreamRng::new(1, 0));
        let one = |nth| format!("*4 $4 ZADD $18 board:000000000000 $12 {nth:012} $14 m{nth:012}x ");
        assert_eq!(text(&mut requests, 9), Some(one(0) + &one(1)));
        assert_eq!(text(&mut requests, 1), Some(one(2)));
        for refused in ["", "GET {x}", "GET {0}", "GET {"] {
            assert!(refused.parse::<Pattern>().is_err(), "{refused}");
        }
    }

    #[test]
    fn multi_command_pattern_counts_as_one_request() {
        let command = "MULTI ; GET {1} ; EXEC".parse().ok();
        let workload = Workload { command, ..workload("get", 1, 2) };
        let mut requests = Requests::drawn(&workload, StreamRng::new(0, 0));
        let batch = requests.next_batch(2).unwrap();
        let one = "*1 $5 MULTI *2 $3 GET $12 000000000000 *1 $4 EXEC ".replace(' ', "\r\n");
        assert_eq!(batch.bytes, one.repeat(2).as_bytes());
        assert_eq!((batch.kinds[Kind::Command as usize], batch.replies), (2, 6));
        assert!("GET a ;".parse::<Pattern>().is_err());
    }

    #[test]
    fn prefill_writes_every_key_once() {
        let mut requests = Requests::filling(&workload("get", 1001, 7), 95..1001);
        let mut keys = Vec::new();
        while let Some(text) = text(&mut requests, u64::MAX) {
            keys.extend(text.split("key:").skip(1).map(|rest| rest[..KEY_DIGITS].to_owned()));
        }
        let expected: Vec<_> = (95..1001).map(|key| format!("{key:012}")).collect();
        assert_eq!(keys, expected);
    }

    #[test]
    fn a_limit_cuts_a_batch_short() {
        for mix in ["set", "get,set"] {
            let mut requests = Requests::drawn(&workload(mix, 10, 8), StreamRng::new(1, 0));
            let mut next_batch =
                |limit| requests.next_batch(limit).map(|batch| batch.kinds.iter().sum::<u32>());
            assert_eq!(next_batch(100), Some(8));
            assert_eq!(next_batch(3), Some(3));
            assert_eq!(next_batch(0), None);
            assert_eq!(next_batch(100), Some(8));
        }
    }

    #[test]
    fn a_seed_repeats_and_streams_differ() {
        let workload = workload("get:2,set:1,multiput:1", KEYS_MAX, 4);
        let run = |seed, stream| {
            let mut requests = Requests::drawn(&workload, StreamRng::new(seed, stream));
            (0..50).filter_map(|_| text(&mut requests, 9)).collect::<String>()
        };
        assert_eq!(run(7, 0), run(7, 0));
        assert_ne!(run(7, 0), run(7, 1));
        assert_ne!(run(7, 0), run(8, 0));
    }

    #[test]
    fn keys_and_kinds_follow_their_distributions() {
        let workload = workload("get:3,set:1", 10, 16);
        let mut requests = Requests::drawn(&workload, StreamRng::new(42, 0));
        let mut kinds = ByKind::<u32>::default();
        let mut keys = [0u32; 10];
        for _ in 0..1000 {
            let batch = requests.next_batch(u64::MAX).expect("unlimited requests");
            kinds.iter_mut().zip(batch.kinds).for_each(|(sum, more)| *sum += more);
            let text = String::from_utf8_lossy(batch.bytes).into_owned();
            for rest in text.split("key:").skip(1) {
                keys[rest[..KEY_DIGITS].parse::<usize>().expect("digits")] += 1;
            }
        }
        assert_eq!(kinds.iter().sum::<u32>(), 16_000);
        assert!((11_500..12_500).contains(&kinds[Kind::Get as usize]), "{kinds:?}");
        assert!(keys.iter().all(|count| (1_400..1_800).contains(count)), "{keys:?}");
    }

    #[test]
    fn mix_is_parsed_or_rejected_with_a_reason() {
        assert_eq!(
            "get:90, set:10".parse::<Mix>().map(|mix| mix.to_string()).as_deref(),
            Ok("get:90,set:10")
        );
        assert_eq!("set".parse::<Mix>(), Ok(Mix::only(Kind::Set)));
        let reason = |text: &str| text.parse::<Mix>().err();
        assert!(reason("got:1").is_some_and(|reason| reason.contains("multiput")));
        assert!(reason("get:x").is_some_and(|reason| reason.contains("weight")));
        assert!(reason("get:1,get:2").is_some_and(|reason| reason.contains("twice")));
        assert!(reason("get:0").is_some());
    }
}
