//! Generates random requests from the patterns in `rows.rs`.
//!
//! Some requests are deliberately malformed by adding, removing or replacing an argument, because
//! error replies must match too. The simulator's `commands` workload uses the same generator.

use super::rows::{BLOCKING_PAIRS, FAMILIES, Family};
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeSet;

/// The number of connections to each side.
pub const CONNECTIONS: usize = 6;

/// Settings that have the same default on both sides and return the same errors for invalid values.
const SETTINGS: &[&str] = &[
    "activerehashing",
    "busy-reply-threshold",
    "dynamic-hz",
    "hash-max-listpack-entries",
    "hash-max-listpack-value",
    "hash-max-ziplist-value",
    "hll-sparse-max-bytes",
    "hz",
    "latency-monitor-threshold",
    "lfu-decay-time",
    "lfu-log-factor",
    "list-compress-depth",
    "lua-time-limit",
    "maxclients",
    "maxmemory",
    "maxmemory-policy",
    "maxmemory-samples",
    "proto-max-bulk-len",
    "set-max-intset-entries",
    "slowlog-max-len",
    "stream-node-max-bytes",
    "timeout",
    "zset-max-listpack-entries",
];

/// JSON values, and paths that match in the last of them.
const JSON_VALUES: &[&str] = &[
    "1",
    "-2.5",
    "true",
    "null",
    r#""x""#,
    "[]",
    r#"{"a":null,"c":{}}"#,
    "{",
    r#"{"a":[1,"x",{"n":2}],"n":1,"s":"text","t":true}"#,
];
const PATHS: &[&str] = &[
    "$",
    "$",
    ".",
    "$.a",
    "$.a",
    ".a",
    "$.n",
    "$..n",
    "$.s",
    ".t",
    "$.*",
    "$.a[-1]",
    "$.a[0:2]",
    "$.c",
    "$.a[?(@.n>1)]",
    "$..*",
    "$[",
];

/// Commands whose first argument is a subcommand.
const CONTAINERS: &[&str] = &[
    "client",
    "command",
    "config",
    "function",
    "json.debug",
    "latency",
    "memory",
    "object",
    "script",
    "slowlog",
    "xgroup",
    "xinfo",
];

/// Commands that are never mutated. A changed argument could pause the server, reconfigure it for
/// all later requests, or leave a request without a reply.
const NEVER_MUTATED: &[&str] = &[
    "auth",
    "client",
    "config",
    "debug",
    "monitor",
    "wait",
    "blpop",
    "brpop",
    "brpoplpush",
    "blmove",
    "blmpop",
    "bzpopmin",
    "bzpopmax",
    "bzmpop",
];

/// Commands that remove random elements. Each is sent alone, and both sides are restored to the
/// same state before the next request.
const RANDOM_REMOVALS: &[&str] = &["spop"];

/// Commands that scan whole tables. Mutation inserts only integers, to keep their glob patterns
/// short.
const TABLE_SCANS: &[&str] = &["scan", "keys"];

/// The key of the sorted set whose scores are distances.
pub const DISTANCES: &str = "d0";

/// A placeholder for the last `DUMP` payload. Each side substitutes its own.
pub const DUMPED: &[u8] = b"\x00dumped";

/// Returns the names of all commands in the pattern table, with subcommands as `container|name`.
pub fn names() -> impl Iterator<Item = String> {
    FAMILIES.iter().flat_map(|family| family.rows).flat_map(|(_, name, patterns)| {
        let inner = patterns.iter().flat_map(move |pattern| subcommands(name, pattern));
        std::iter::once((*name).to_owned()).chain(inner)
    })
}

/// Returns the subcommands that a pattern can produce.
fn subcommands(name: &str, pattern: &str) -> Vec<String> {
    if !CONTAINERS.contains(&name) {
        return Vec::new();
    }
    capitals(pattern, 0).map(|arg| format!("{name}|{}", arg.to_ascii_lowercase())).collect()
}

/// Returns the upper-case alternatives at position `at` of a pattern.
fn capitals(pattern: &str, at: usize) -> impl Iterator<Item = &str> {
    let args = pattern.split_whitespace().nth(at).into_iter().flat_map(|arg| arg.split('|'));
    args.filter(|arg| arg.starts_with(|c: char| c.is_ascii_uppercase()))
}

/// Returns whether `name` is a deliberately unknown command, for which both sides must return the
/// same error.
fn is_unknown_command(name: &str) -> bool {
    matches!(name, "nonsense" | "")
}

/// Returns whether a request removes randomly chosen elements.
pub fn is_random_removal(request: &[Vec<u8>]) -> bool {
    RANDOM_REMOVALS.iter().any(|name| request[0].eq_ignore_ascii_case(name.as_bytes()))
}

/// Requests that are sent in one write on one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub connection: usize,
    pub requests: Vec<Vec<Vec<u8>>>,
    /// Whether the step may block until the next step runs. If so, its replies are read after the
    /// next step.
    pub may_block: bool,
}

/// A group of keys that hold one data type, identified by the letter in their names. Pools ensure
/// that most commands find a value of the right type.
type Pool = char;

const STRING: Pool = 'k';
const HASH: Pool = 'h';
const LIST: Pool = 'l';
const NUMBERS: Pool = 'n';
const SET: Pool = 's';
const SORTED_SET: Pool = 'z';
/// Sorted sets whose members all have the same score. Lexicographic ranges are undefined for other
/// sorted sets.
const LEXICAL: Pool = 'y';
const STREAM: Pool = 'x';
const GEO: Pool = 'g';
const HYPERLOGLOG: Pool = 'p';
const DOCUMENT: Pool = 'j';
const FILTER: Pool = 'b';

const POOLS: &[Pool] = &[
    STRING,
    HASH,
    LIST,
    SET,
    SORTED_SET,
    STREAM,
    NUMBERS,
    GEO,
    HYPERLOGLOG,
    DOCUMENT,
    FILTER,
    LEXICAL,
];

/// A command that both sides support.
struct Row {
    family: usize,
    weight: u32,
    name: &'static str,
    patterns: Vec<&'static str>,
}

/// A seeded generator of test steps.
pub struct Generator {
    rng: SeededRng,
    rows: Vec<Row>,
    makers: Vec<(usize, &'static str)>,
    blocking_pairs: Vec<(&'static str, &'static str)>,
    /// Command names, used as arguments for `COMMAND`.
    names: Vec<&'static str>,
    /// The command family that is favoured in this round.
    focus: Option<usize>,
    /// The last generated stream entry ID.
    id: usize,
    /// The index of the current element while a `#` pattern generates distinct elements.
    nth: Option<usize>,
    /// The pool of the last `any` key. The next two fields are the pool of the last dumped key and
    /// the first key of the step.
    pool: Pool,
    dumped: Pool,
    first: Option<Vec<u8>>,
}

/// The weight multiplier for the favoured family.
const FOCUS: u32 = 12;

impl Generator {
    /// Creates a generator that uses only the commands in `known`.
    pub fn new(seed: u64, known: &BTreeSet<String>) -> Generator {
        let is_known = |arg: &str| known.contains(&arg.to_ascii_lowercase());
        let whole = |name: &str, pattern: &&str| {
            let about = if name == "command" { capitals(pattern, 1).collect() } else { Vec::new() };
            let about = about.into_iter().filter(|_| pattern.starts_with("GETKEYS"));
            subcommands(name, pattern).iter().map(String::as_str).chain(about).all(is_known)
        };
        let (mut rows, mut makers) = (Vec::new(), Vec::new());
        for (family, Family { rows: all, setup: made }) in FAMILIES.iter().enumerate() {
            for (weight, name, patterns) in *all {
                let patterns: Vec<&str> =
                    patterns.iter().copied().filter(|pattern| whole(name, pattern)).collect();
                if (is_known(name) || is_unknown_command(name)) && !patterns.is_empty() {
                    rows.push(Row { family, weight: *weight, name, patterns });
                }
            }
            let made = made.iter().filter(|line| capitals(line, 0).all(is_known));
            makers.extend(made.map(|line| (family, *line)));
        }
        let both =
            |(one, other): &&(&str, &str)| capitals(one, 0).chain(capitals(other, 0)).all(is_known);
        let blocking_pairs =
            BLOCKING_PAIRS.iter().filter(|_| is_known("blpop")).filter(both).copied().collect();
        let names = rows.iter().map(|row| row.name).collect();
        Generator {
            rng: SeededRng::new(seed),
            rows,
            makers,
            blocking_pairs,
            names,
            focus: None,
            id: 0,
            nth: None,
            pool: STRING,
            dumped: STRING,
            first: None,
        }
    }

    /// Generates a round of steps that total about `commands` commands.
    pub fn round(&mut self, commands: usize) -> Vec<Step> {
        let families = self.rows.last().map_or(0, |row| row.family + 1);
        self.focus = (!self.rng.one_in(4)).then(|| self.rng.below(families));
        self.id = 0;
        let mut steps = Vec::new();
        self.create_keys(&mut steps, 6);
        let mut count = 0;
        while count < commands {
            let before = steps.len();
            match self.rng.below(100) {
                0..4 => self.transaction(&mut steps),
                4 if !self.blocking_pairs.is_empty() => self.block_and_wake(&mut steps),
                // Recreate keys that were deleted or are missing from another table.
                5..11 => {
                    let focus = self.focus;
                    let fits =
                        |(family, _): &&(usize, _)| focus.is_none_or(|focus| focus == *family);
                    let makers: Vec<&str> =
                        self.makers.iter().filter(fits).map(|(_, line)| *line).collect();
                    if !makers.is_empty() {
                        let line = self.rng.pick(&makers);
                        let (connection, requests) =
                            (self.rng.below(CONNECTIONS), vec![self.line(line)]);
                        steps.push(Step { connection, requests, may_block: false });
                    }
                }
                _ => {
                    let connection = self.rng.below(CONNECTIONS);
                    let request = self.request();
                    let alone = is_random_removal(&request) || !self.rng.one_in(4);
                    let mut requests = vec![request];
                    if !alone {
                        (0..self.rng.below(12))
                            .for_each(|_| requests.push(self.deterministic_request()));
                    }
                    let empties = |request: &Vec<Vec<u8>>| {
                        let name = request[0].to_ascii_lowercase();
                        matches!(&name[..], b"flushall" | b"flushdb" | b"swapdb")
                    };
                    let emptied = requests.iter().any(empties);
                    steps.push(Step { connection, requests, may_block: false });
                    if emptied {
                        self.create_keys(&mut steps, 3);
                    }
                }
            }
            count += steps[before..].iter().map(|step| step.requests.len()).sum::<usize>();
        }
        steps
    }

    /// Adds steps that create keys. Setup requests run `times` times for the favoured family, and a
    /// third as often for other families.
    fn create_keys(&mut self, steps: &mut Vec<Step>, times: usize) {
        for (family, line) in self.makers.clone() {
            let times = if self.focus == Some(family) { times } else { times / 3 };
            for _ in 0..times {
                let requests = vec![self.line(line)];
                steps.push(Step { requests, ..Step::default() });
            }
        }
    }

    /// Adds a transaction on one connection, either in one write or in several. Other requests may
    /// run between the writes and modify a watched key.
    fn transaction(&mut self, steps: &mut Vec<Step>) {
        let connection = self.rng.below(CONNECTIONS);
        let bare_command = |arg: &str| vec![arg.as_bytes().to_vec()];
        let mut requests = Vec::new();
        if self.rng.one_in(2) {
            let mut watch = bare_command("WATCH");
            (0..1 + self.rng.below(2)).for_each(|_| self.expand("any", &mut watch));
            requests.push(watch);
        }
        requests.push(bare_command("MULTI"));
        (0..self.rng.below(8)).for_each(|_| requests.push(self.deterministic_request()));
        requests.push(bare_command(if self.rng.one_in(12) { "DISCARD" } else { "EXEC" }));
        if self.rng.one_in(2) {
            return steps.push(Step { connection, requests, may_block: false });
        }
        for request in requests {
            steps.push(Step { connection, requests: vec![request], may_block: false });
            if self.rng.one_in(4) {
                let (connection, requests) =
                    (self.rng.below(CONNECTIONS), vec![self.deterministic_request()]);
                steps.push(Step { connection, requests, may_block: false });
            }
        }
    }

    /// Adds a blocking command on one connection and a command that unblocks it on another.
    fn block_and_wake(&mut self, steps: &mut Vec<Step>) {
        let (taker, giver) = (self.rng.below(CONNECTIONS), 1 + self.rng.below(CONNECTIONS - 1));
        let (takes, gives) = self.rng.pick(&self.blocking_pairs);
        self.first = None;
        let takes = self.line(takes);
        let gives = self.line(gives);
        // Usually delete the key first, so that the command blocks. Streams are exempt: deletion
        // would drop their groups, and these reads wait for new entries anyway.
        let lasts = |key: &Vec<u8>| key.contains(&(STREAM as u8));
        if let Some(key) = self.first.take().filter(|key| !lasts(key) && !self.rng.one_in(4)) {
            let requests = vec![vec![b"DEL".to_vec(), key]];
            steps.push(Step { connection: taker, requests, may_block: false });
        }
        steps.push(Step { connection: taker, requests: vec![takes], may_block: true });
        let connection = (taker + giver) % CONNECTIONS;
        steps.push(Step { connection, requests: vec![gives], may_block: false });
    }

    /// Generates a request from a pattern that includes the command name.
    pub fn line(&mut self, line: &str) -> Vec<Vec<u8>> {
        let mut args = Vec::new();
        line.split_whitespace().for_each(|symbol| self.expand(symbol, &mut args));
        args
    }

    /// Generates a request that has the same effect on both sides.
    fn deterministic_request(&mut self) -> Vec<Vec<u8>> {
        loop {
            let request = self.request();
            if !is_random_removal(&request) {
                return request;
            }
        }
    }

    fn request(&mut self) -> Vec<Vec<u8>> {
        let focus = self.focus;
        let weight = |row: &Row| row.weight * if Some(row.family) == focus { FOCUS } else { 1 };
        let mut at = self.rng.below(self.rows.iter().map(weight).sum::<u32>() as usize) as u32;
        let mut rows = self.rows.iter();
        let row = rows.position(|row| {
            let here = at < weight(row);
            at = at.saturating_sub(weight(row));
            here
        });
        self.request_from(row.expect("weights add up"))
    }

    /// Generates a request for the command `name`, or returns `None` if it has no row.
    #[allow(dead_code, reason = "only the simulator calls it")]
    pub fn request_for(&mut self, name: &str) -> Option<Vec<Vec<u8>>> {
        let rows = (0..self.rows.len()).filter(|at| self.rows[*at].name == name);
        let rows: Vec<usize> = rows.collect();
        let row = (!rows.is_empty()).then(|| self.rng.pick(&rows))?;
        Some(self.request_from(row))
    }

    /// Generates a request from the row with the given index.
    fn request_from(&mut self, row: usize) -> Vec<Vec<u8>> {
        let row = &self.rows[row];
        let (name, mut pattern) = (row.name, self.rng.pick(&row.patterns));
        while pattern.starts_with('!') && !self.rng.one_in(6) {
            pattern = self.rng.pick(&row.patterns);
        }
        let mut args = vec![self.random_case(name)];
        for symbol in pattern.trim_start_matches("! ").split_whitespace() {
            self.expand(symbol, &mut args);
        }
        if name == "dump" {
            // Dumping a missing key returns no payload, so the previous payload stays in use.
            self.dumped = if self.pool == LEXICAL { SORTED_SET } else { self.pool };
        }
        let lexical = format!("{LEXICAL}0").into_bytes();
        let waits = |arg: &Vec<u8>| arg.eq_ignore_ascii_case(b"block") || *arg == lexical;
        if NEVER_MUTATED.contains(&name) || args.iter().any(waits) {
            return args;
        }
        // Occasionally make the request malformed.
        match self.rng.below(60) {
            0 => args.push(self.value()),
            1 if args.len() > 1 => drop(args.pop()),
            2 if args.len() > 1 => {
                let at = 1 + self.rng.below(args.len() - 1);
                args[at] = if TABLE_SCANS.contains(&name) {
                    self.integer()
                } else {
                    self.arbitrary_argument()
                };
            }
            _ => {}
        }
        args
    }

    fn random_case(&mut self, arg: &str) -> Vec<u8> {
        match self.rng.below(4) {
            0 => arg.to_ascii_uppercase().into_bytes(),
            1 => arg
                .bytes()
                .map(|b| if self.rng.one_in(2) { b } else { b.to_ascii_uppercase() })
                .collect(),
            _ => arg.to_owned().into_bytes(),
        }
    }

    fn expand(&mut self, symbol: &str, args: &mut Vec<Vec<u8>>) {
        let suffixed = |suffix| symbol.strip_suffix(suffix).filter(|symbol| !symbol.is_empty());
        if let Some(symbol) = suffixed('?') {
            if self.rng.one_in(2) {
                self.expand(symbol, args);
            }
            return;
        }
        if let Some(symbol) = suffixed('*') {
            for _ in 0..self.rng.below(5) {
                self.expand(symbol, args);
            }
            return;
        }
        if let Some(symbol) = suffixed('#') {
            // Use the large count rarely, so that some collections stay small.
            let count = if self.rng.one_in(3) { 129 } else { 3 };
            let begin = 129 * self.rng.below(5);
            for nth in begin..begin + count {
                self.nth = Some(nth);
                self.expand(symbol, args);
            }
            self.nth = None;
            return;
        }
        if symbol.contains(',') {
            return symbol.split(',').for_each(|symbol| self.expand(symbol, args));
        }
        if symbol.contains('|') {
            let choices: Vec<&str> = symbol.split('|').collect();
            let chosen = self.rng.pick(&choices);
            return self.expand(chosen, args);
        }
        let arg = match symbol {
            "k" => self.key(STRING),
            "hash" => self.key(HASH),
            "list" => self.key(LIST),
            "numbers" => self.key(NUMBERS),
            "set" => self.key(SET),
            "zset" => self.key(SORTED_SET),
            "lex" => format!("{LEXICAL}0").into_bytes(),
            "stream" => self.key(STREAM),
            "geo" => self.key(GEO),
            "hll" => self.key(HYPERLOGLOG),
            "document" => self.key(DOCUMENT),
            "filter" => self.key(FILTER),
            "path" => self.rng.pick(PATHS).into(),
            // A document is stored in parts once it has a few kilobytes.
            "json" if self.rng.one_in(12) => format!("[{}1]", "0,".repeat(140)).into_bytes(),
            "json" => self.rng.pick(JSON_VALUES).into(),
            "source" => {
                let pool = if self.rng.one_in(4) { SET } else { SORTED_SET };
                self.key(pool)
            }
            // Destination keys. Most commands use the same key, because an empty result deletes
            // it.
            "lists" => self.rng.pick(&["l2", "l2", "l2", "l0"]).into(),
            "sets" => self.rng.pick(&["s2", "s2", "s2", "s0"]).into(),
            "zsets" => self.rng.pick(&["z2", "z2", "z3", "z3", "z0"]).into(),
            "distances" => DISTANCES.into(),
            "any" => {
                self.pool = self.rng.pick(POOLS);
                self.pool_key(self.pool)
            }
            "like" => self.pool_key(self.pool),
            "samekind" => self.pool_key(self.dumped),
            "same" => self.first.clone().unwrap_or_default(),
            "v" => self.value(),
            "i" => self.integer(),
            "f" => self.float(),
            "s" => self
                .rng
                .pick(&["0", "1", "2", "7", "8", "15", "-1", "-2", "-9", "100", "1023"])
                .into(),
            "few" => self.rng.pick(&["1", "1", "2", "2", "3", "3", "5", "10", "200"]).into(),
            "element" => self.element(),
            "number" => self.number(),
            "field" => match self.nth {
                Some(nth) => format!("field{nth}").into_bytes(),
                None if self.rng.one_in(12) => self.element(),
                None => format!("f{}", self.rng.below(6)).into_bytes(),
            },
            "counter" => format!("c{}", self.rng.below(2)).into_bytes(),
            "amount" => format!("a{}", self.rng.below(2)).into_bytes(),
            "place" => format!("place{}", self.rng.below(6)).into_bytes(),
            "location" => {
                let degrees = |rng: &mut SeededRng, from: usize, to: usize| {
                    let part = rng.below(10_000);
                    format!("{}.{part:04}", from + rng.below(to - from)).into_bytes()
                };
                if self.rng.one_in(40) {
                    args.push(self.float());
                } else {
                    args.push(degrees(&mut self.rng, 0, 30));
                }
                degrees(&mut self.rng, 35, 60)
            }
            "score" => self.score(),
            "from" => self.rng.pick(&["-inf", "0", "1", "2", "(1", "(2", "2.5", "-3", "x"]).into(),
            "to" => self.rng.pick(&["+inf", "inf", "5", "7", "(5", "(9", "4.5", "2", "("]).into(),
            "first" => self.rng.pick(&["-", "-", "[a", "(b", "[", "(", "[c", "c"]).into(),
            "last" => self.rng.pick(&["+", "+", "[h", "(g", "[d", "(e", "[z", "-"]).into(),
            "id" => {
                self.id += 1;
                let (now, part) = (self.id, self.id % 3);
                match self.rng.below(8) {
                    0 => format!("{now}-*"),
                    1 if part == 0 => format!("{now}"),
                    _ => format!("{now}-{part}"),
                }
                .into_bytes()
            }
            "old" => self.recent_id(),
            "after" => match self.rng.below(4) {
                0 => b"-".to_vec(),
                1 => [b"(".to_vec(), self.recent_id()].concat(),
                _ => self.recent_id(),
            },
            "until" => match self.rng.below(4) {
                0 => [b"(".to_vec(), self.recent_id()].concat(),
                1 => self.recent_id(),
                _ => b"+".to_vec(),
            },
            "group" => self.rng.pick(&["g0", "g0", "g0", "g0", "g0", "g0", "g0", "g1"]).into(),
            "consumer" => self.rng.pick(&["ann", "ann", "bob", "eve"]).into(),
            // Redis converts a small sorted set to the large encoding when it sorts it, so
            // `SORT` gets a separate sorted set.
            "sortable" => {
                let keys = ["l0", "l1", "l2", "{tag}l", "s0", "s1", "s2", "{tag}s", "z3", "z3"];
                self.rng.pick(&keys).into()
            }
            "weight" => self.rng.pick(&["h*->c0", "h*->c1", "w*", "h*->a0", "h0->c*"]).into(),
            "other" => self.rng.pick(&["k*", "h*->f0", "h*->c1", "l*", "*", "k0", "h*->"]).into(),
            "dumped" => DUMPED.to_vec(),
            // TTLs are long enough that no key expires between the requests to the two servers.
            "t" => self.rng.pick(&["100000", "500000", "900000", "9000000", "0", "-1", "x"]).into(),
            "T" => self.rng.pick(&["4000000000", "4100000000", "1000000000", "0", "-5"]).into(),
            "U" => self.rng.pick(&["4000000000", "4100000000", "0", "-5"]).into(),
            "N" => self.rng.pick(&["4000000000000", "4100000000123", "0"]).into(),
            "I" => self.arbitrary_argument(),
            "M" => self.rng.pick(&["4000000000000", "4100000000123", "1000000000000", "0"]).into(),
            "d" => self.rng.pick(&["0", "0", "0", "1", "2", "15", "16", "-1", "x"]).into(),
            "b" => self.rng.pick(&["0", "1", "1", "2"]).into(),
            "g" => {
                self.rng.pick(&["*", "k*", "?1", "[a-k]*", "k[^1]", "k\\*", "", "nothing"]).into()
            }
            "n" if self.rng.one_in(60) => "nonsense".into(),
            "n" => self.rng.pick(&self.names).into(),
            "c" => {
                let name = self.rng.pick(SETTINGS);
                self.random_case(name)
            }
            "y" => self
                .rng
                .pick(&["u1", "i8", "u8", "i16", "u31", "u63", "i64", "u64", "i65", "u0", "x8"])
                .into(),
            // Keywords are case-insensitive, but names are not.
            itself if itself.starts_with(|c: char| c.is_ascii_uppercase()) => {
                self.random_case(itself)
            }
            itself => itself.into(),
        };
        args.push(arg);
    }

    /// Returns a key from `pool`, or occasionally from another pool to cause a type error.
    fn key(&mut self, pool: Pool) -> Vec<u8> {
        let strange = self.rng.one_in(40);
        // Exclude the lexical pool, because an arbitrary write could give its members different
        // scores.
        let others = &POOLS[..POOLS.len() - 1];
        let pool = if strange { self.rng.pick(others) } else { pool };
        let key = self.pool_key(pool);
        self.first.get_or_insert_with(|| key.clone());
        key
    }

    /// Returns a key from `pool`. Pools are small so that commands collide. Some keys share a slot,
    /// and some contain unusual bytes.
    fn pool_key(&mut self, pool: Pool) -> Vec<u8> {
        match self.rng.below(24) {
            _ if pool == LEXICAL => format!("{pool}0").into_bytes(),
            0 if pool == STRING => {
                self.rng.pick(&[&b""[..], b"\x00\xff\r\n", b"{", b"{}k", b" ", b"k*"]).to_vec()
            }
            0..=5 => format!("{{tag}}{pool}").into_bytes(),
            _ if pool == STRING => format!("{pool}{}", self.rng.below(6)).into_bytes(),
            _ => format!("{pool}{}", self.rng.below(3)).into_bytes(),
        }
    }

    /// Returns a collection element. There are few distinct elements so that commands collide. Some
    /// are empty, long, binary or numeric.
    fn element(&mut self) -> Vec<u8> {
        if let Some(nth) = self.nth {
            return format!("m{nth}").into_bytes();
        }
        match self.rng.below(24) {
            0 => Vec::new(),
            // Lengths on either side of the limit for the small encoding.
            1 => vec![b'y'; self.rng.pick(&[64, 64, 65])],
            // The zero byte is not first, because Redis's `SORT` stops comparing at a zero byte.
            2 => b"\xff\x00\r\n".to_vec(),
            3..=6 => self.number(),
            _ => self.rng.pick(&["a", "a", "b", "b", "c", "c", "d", "e", "f", "B"]).into(),
        }
    }

    fn number(&mut self) -> Vec<u8> {
        if let Some(nth) = self.nth {
            return nth.to_string().into_bytes();
        }
        match self.rng.below(12) {
            0 => self.rng.pick(&["-1", "-40000", "70000", "5000000000"]).into(),
            _ => self.rng.below(7).to_string().into_bytes(),
        }
    }

    fn score(&mut self) -> Vec<u8> {
        match self.rng.below(40) {
            0 => self.float(),
            // Avoid "-0": Redis preserves its sign only in large sorted sets, and Quorate never
            // does.
            1 => self.rng.pick(&["inf", "-inf", "+inf", "0"]).into(),
            2..=8 => self.rng.pick(&["1.5", "-2.25", "0.1", "3.0", "1e3", "1e-5"]).into(),
            _ => self.rng.below(9).to_string().into_bytes(),
        }
    }

    /// Returns the ID of an entry that was recently added to one of the streams.
    fn recent_id(&mut self) -> Vec<u8> {
        let ago = self.nth.map_or_else(|| self.rng.below(12), |nth| nth % 129);
        let id = self.id.saturating_sub(ago);
        match self.rng.below(if self.nth.is_none() { 20 } else { 1_000 }) {
            0 => self.rng.pick(&["0", "0-0", "0-1", "99999999999-5", "x", "1-", "1-2-3"]).into(),
            1 => format!("{id}").into_bytes(),
            _ => format!("{id}-{}", id % 3).into_bytes(),
        }
    }

    fn value(&mut self) -> Vec<u8> {
        match self.rng.below(8) {
            0 => Vec::new(),
            1 => (0..self.rng.below(40)).map(|_| self.rng.u64() as u8).collect(),
            2 => vec![b'x'; self.rng.pick(&[43, 44, 45, 100, 5000])],
            3 => self.integer(),
            4 => self.float(),
            _ => {
                self.rng.pick(&["a", "hello", "foobar", "ohmytext", "mynewtext", "A b", "0"]).into()
            }
        }
    }

    fn integer(&mut self) -> Vec<u8> {
        match self.rng.below(12) {
            0 => self
                .rng
                .pick(&[
                    "9223372036854775807",
                    "-9223372036854775808",
                    "9223372036854775808",
                    "-9223372036854775809",
                    "4611686018427387904",
                    "9999999999999999",
                ])
                .into(),
            1 => self
                .rng
                .pick(&["", " 1", "1 ", "+1", "01", "-0", "1.0", "1e3", "0x10", "abc", "--1"])
                .into(),
            _ => (self.rng.below(200) as i64 - 100).to_string().into_bytes(),
        }
    }

    fn float(&mut self) -> Vec<u8> {
        match self.rng.below(6) {
            0 => self
                .rng
                .pick(&[
                    "inf", "-inf", "nan", "1e400", "1e-400", "", " 1.5", "1.5 ", "0x1p3", "1e17",
                    "5.0e3",
                ])
                .into(),
            _ => self
                .rng
                .pick(&["0.1", "-0.1", "3.25", "10.5", "1e2", "-5", "200", "0.000001", "3.0"])
                .into(),
        }
    }

    /// Returns an arbitrary argument, except an integer small enough to be a TTL that expires
    /// between the requests to the two servers.
    fn arbitrary_argument(&mut self) -> Vec<u8> {
        loop {
            let arg = match self.rng.below(3) {
                0 => self.integer(),
                1 => self.float(),
                _ => self.value(),
            };
            let time = std::str::from_utf8(&arg).ok().and_then(|text| text.parse().ok());
            if !time.is_some_and(|time: i64| (1..100_000).contains(&time)) {
                return arg;
            }
        }
    }
}
