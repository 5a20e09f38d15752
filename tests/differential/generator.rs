//! What is asked: the rows of `rows.rs`, and dice.
//!
//! What a pattern promises is broken now and then (a word more, a word less, a word of another
//! kind), for errors are answers too.

use crate::rows::{FAMILIES, Family, HAND_OVERS};
use std::collections::BTreeSet;

/// Connections to each side.
pub const CONNECTIONS: usize = 6;

/// Settings that begin with the same values on both sides and say alike what they are not.
const SETTINGS: &[&str] = &[
    "activerehashing",
    "busy-reply-threshold",
    "databases",
    "dynamic-hz",
    "hash-max-listpack-entries",
    "hash-max-listpack-value",
    "hash-max-ziplist-value",
    "hll-sparse-max-bytes",
    "hz",
    "io-threads",
    "latency-monitor-threshold",
    "lazyfree-lazy-expire",
    "lazyfree-lazy-user-del",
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

/// Commands whose second word names the command proper.
const CONTAINERS: &[&str] = &[
    "client", "command", "config", "function", "latency", "memory", "object", "script", "slowlog",
    "xgroup", "xinfo",
];

/// Commands that are asked for as they stand: with another word they would pause a server, make it
/// another one for all that follows, or wait for ever.
const SENSITIVE: &[&str] = &[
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

/// Commands that choose what they take away. They are asked alone, and both sides hold the same again
/// before anything else is asked.
const CHANCY: &[&str] = &["spop"];

/// Commands over whole tables: their patterns may not be of any length.
const BRIEF: &[&str] = &["scan", "keys"];

/// The key of the sorted set whose scores are distances.
pub const DISTANCES: &str = "d0";

/// What stands for the payload of the last `DUMP` in a request: each side gets its own.
pub const DUMPED: &[u8] = b"\x00dumped";

/// The names of all commands of the table, subcommands as `container|name`.
pub fn names() -> impl Iterator<Item = String> {
    FAMILIES.iter().flat_map(|family| family.rows).flat_map(|(_, name, patterns)| {
        let inner = patterns.iter().flat_map(move |pattern| subcommands(name, pattern));
        std::iter::once((*name).to_owned()).chain(inner)
    })
}

/// The subcommands that a pattern may draw.
fn subcommands(name: &str, pattern: &str) -> Vec<String> {
    if !CONTAINERS.contains(&name) {
        return Vec::new();
    }
    capitals(pattern, 0).map(|word| format!("{name}|{}", word.to_ascii_lowercase())).collect()
}

/// The words in capitals that may be drawn at a place of a pattern.
fn capitals(pattern: &str, at: usize) -> impl Iterator<Item = &str> {
    let words = pattern.split_whitespace().nth(at).into_iter().flat_map(|word| word.split('|'));
    words.filter(|word| word.starts_with(|c: char| c.is_ascii_uppercase()))
}

/// Rows that are no commands: both sides shall say so in the same words.
fn is_no_command(name: &str) -> bool {
    matches!(name, "nonsense" | "")
}

/// Whether a request takes away what it chooses itself.
pub fn is_chancy(request: &[Vec<u8>]) -> bool {
    CHANCY.iter().any(|name| request[0].eq_ignore_ascii_case(name.as_bytes()))
}

/// Requests that are sent in one write, over one connection.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Step {
    pub connection: usize,
    pub requests: Vec<Vec<Vec<u8>>>,
    /// It may have to wait for what the next step does: its replies are read after that.
    pub waits: bool,
}

/// SplitMix64.
pub struct Dice(pub u64);

impl Dice {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }

    pub fn once_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    pub fn pick<T: Copy>(&mut self, of: &[T]) -> T {
        of[self.below(of.len())]
    }
}

/// Keys that are made by commands of one type, so that most commands meet what they are made for:
/// the letter that their names begin with.
type Pool = char;

const STRING: Pool = 'k';
const HASH: Pool = 'h';
const LIST: Pool = 'l';
const NUMBERS: Pool = 'n';
const SET: Pool = 's';
const SORTED_SET: Pool = 'z';
/// Sorted sets whose members have one score: what a range of members is of others is not defined.
const LEXICAL: Pool = 'y';
const STREAM: Pool = 'x';
const GEO: Pool = 'g';
const HYPERLOGLOG: Pool = 'p';

const POOLS: &[Pool] =
    &[STRING, HASH, LIST, SET, SORTED_SET, STREAM, NUMBERS, GEO, HYPERLOGLOG, LEXICAL];

/// A command that both sides know.
struct Row {
    family: usize,
    weight: u32,
    name: &'static str,
    patterns: Vec<&'static str>,
}

/// Draws what is asked.
pub struct Generator {
    dice: Dice,
    rows: Vec<Row>,
    makers: Vec<(usize, &'static str)>,
    hand_overs: Vec<(&'static str, &'static str)>,
    /// The names of the commands, for those that tell about commands.
    names: Vec<&'static str>,
    /// The family that most is drawn from in this round.
    focus: Option<usize>,
    /// The id of the last entry of a stream.
    id: usize,
    /// Which of many elements is drawn, all different.
    nth: Option<usize>,
    /// The pool of the last key of any type, that of the last one whose value was dumped, and the
    /// first key of a step.
    pool: Pool,
    dumped: Pool,
    first: Option<Vec<u8>>,
}

/// How much more is drawn from the family in focus.
const FOCUS: u32 = 12;

impl Generator {
    /// Draws from the commands that are known.
    pub fn new(seed: u64, known: &BTreeSet<String>) -> Generator {
        let is_known = |word: &str| known.contains(&word.to_ascii_lowercase());
        let whole = |name: &str, pattern: &&str| {
            let about = if name == "command" { capitals(pattern, 1).collect() } else { Vec::new() };
            let about = about.into_iter().filter(|_| pattern.starts_with("GETKEYS"));
            subcommands(name, pattern).iter().map(String::as_str).chain(about).all(is_known)
        };
        let (mut rows, mut makers) = (Vec::new(), Vec::new());
        for (family, Family { rows: all, makers: made }) in FAMILIES.iter().enumerate() {
            for (weight, name, patterns) in *all {
                let patterns: Vec<&str> =
                    patterns.iter().copied().filter(|pattern| whole(name, pattern)).collect();
                if (is_known(name) || is_no_command(name)) && !patterns.is_empty() {
                    rows.push(Row { family, weight: *weight, name, patterns });
                }
            }
            let made = made.iter().filter(|line| capitals(line, 0).all(is_known));
            makers.extend(made.map(|line| (family, *line)));
        }
        let both =
            |(one, other): &&(&str, &str)| capitals(one, 0).chain(capitals(other, 0)).all(is_known);
        let hand_overs =
            HAND_OVERS.iter().filter(|_| is_known("blpop")).filter(both).copied().collect();
        let names = rows.iter().map(|row| row.name).collect();
        Generator {
            dice: Dice(seed),
            rows,
            makers,
            hand_overs,
            names,
            focus: None,
            id: 0,
            nth: None,
            pool: STRING,
            dumped: STRING,
            first: None,
        }
    }

    /// Steps of about so many commands together.
    pub fn round(&mut self, commands: usize) -> Vec<Step> {
        let families = self.rows.last().map_or(0, |row| row.family + 1);
        self.focus = (!self.dice.once_in(4)).then(|| self.dice.below(families));
        self.id = 0;
        let mut steps = Vec::new();
        self.make(&mut steps, 6);
        let mut count = 0;
        while count < commands {
            let before = steps.len();
            match self.dice.below(100) {
                0..4 => self.transaction(&mut steps),
                4 if !self.hand_overs.is_empty() => self.hand_over(&mut steps),
                // What was deleted, or is missing in another table.
                5..11 => {
                    let focus = self.focus;
                    let fits =
                        |(family, _): &&(usize, _)| focus.is_none_or(|focus| focus == *family);
                    let makers: Vec<&str> =
                        self.makers.iter().filter(fits).map(|(_, line)| *line).collect();
                    if !makers.is_empty() {
                        let line = self.dice.pick(&makers);
                        let (connection, requests) =
                            (self.dice.below(CONNECTIONS), vec![self.line(line)]);
                        steps.push(Step { connection, requests, waits: false });
                    }
                }
                _ => {
                    let connection = self.dice.below(CONNECTIONS);
                    let request = self.request();
                    let alone = is_chancy(&request) || !self.dice.once_in(4);
                    let mut requests = vec![request];
                    if !alone {
                        (0..self.dice.below(12)).for_each(|_| requests.push(self.certain()));
                    }
                    let empties = |request: &Vec<Vec<u8>>| {
                        let name = request[0].to_ascii_lowercase();
                        matches!(&name[..], b"flushall" | b"flushdb" | b"swapdb")
                    };
                    let emptied = requests.iter().any(empties);
                    steps.push(Step { connection, requests, waits: false });
                    if emptied {
                        self.make(&mut steps, 3);
                    }
                }
            }
            count += steps[before..].iter().map(|step| step.requests.len()).sum::<usize>();
        }
        steps
    }

    /// Makes some keys: of the family in focus several times as many.
    fn make(&mut self, steps: &mut Vec<Step>, times: usize) {
        for (family, line) in self.makers.clone() {
            let times = if self.focus == Some(family) { times } else { times / 3 };
            for _ in 0..times {
                let requests = vec![self.line(line)];
                steps.push(Step { requests, ..Step::default() });
            }
        }
    }

    /// A transaction of one connection, in one write or several, with others in between: perhaps
    /// one that changes what is watched.
    fn transaction(&mut self, steps: &mut Vec<Step>) {
        let connection = self.dice.below(CONNECTIONS);
        let say = |word: &str| vec![word.as_bytes().to_vec()];
        let mut requests = Vec::new();
        if self.dice.once_in(2) {
            let mut watch = say("WATCH");
            (0..1 + self.dice.below(2)).for_each(|_| self.draw("any", &mut watch));
            requests.push(watch);
        }
        requests.push(say("MULTI"));
        (0..self.dice.below(8)).for_each(|_| requests.push(self.certain()));
        requests.push(say(if self.dice.once_in(12) { "DISCARD" } else { "EXEC" }));
        if self.dice.once_in(2) {
            return steps.push(Step { connection, requests, waits: false });
        }
        for request in requests {
            steps.push(Step { connection, requests: vec![request], waits: false });
            if self.dice.once_in(4) {
                let (connection, requests) = (self.dice.below(CONNECTIONS), vec![self.certain()]);
                steps.push(Step { connection, requests, waits: false });
            }
        }
    }

    /// One connection waits for an element, another one brings it.
    fn hand_over(&mut self, steps: &mut Vec<Step>) {
        let (taker, giver) = (self.dice.below(CONNECTIONS), 1 + self.dice.below(CONNECTIONS - 1));
        let (takes, gives) = self.dice.pick(&self.hand_overs);
        self.first = None;
        let takes = self.line(takes);
        let gives = self.line(gives);
        // A stream has its groups, and is waited for by what is in it already.
        let lasts = |key: &Vec<u8>| key.contains(&(STREAM as u8));
        if let Some(key) = self.first.take().filter(|key| !lasts(key) && !self.dice.once_in(4)) {
            let requests = vec![vec![b"DEL".to_vec(), key]];
            steps.push(Step { connection: taker, requests, waits: false });
        }
        steps.push(Step { connection: taker, requests: vec![takes], waits: true });
        let connection = (taker + giver) % CONNECTIONS;
        steps.push(Step { connection, requests: vec![gives], waits: false });
    }

    /// A request of a whole line, command and all.
    fn line(&mut self, line: &str) -> Vec<Vec<u8>> {
        let mut words = Vec::new();
        line.split_whitespace().for_each(|symbol| self.draw(symbol, &mut words));
        words
    }

    /// A request that leaves the same wherever it is executed.
    fn certain(&mut self) -> Vec<Vec<u8>> {
        loop {
            let request = self.request();
            if !is_chancy(&request) {
                return request;
            }
        }
    }

    fn request(&mut self) -> Vec<Vec<u8>> {
        let focus = self.focus;
        let weight = |row: &Row| row.weight * if Some(row.family) == focus { FOCUS } else { 1 };
        let mut at = self.dice.below(self.rows.iter().map(weight).sum::<u32>() as usize) as u32;
        let mut rows = self.rows.iter();
        let row = rows.find(|row| {
            let here = at < weight(row);
            at = at.saturating_sub(weight(row));
            here
        });
        let row = row.expect("weights add up");
        let (name, mut pattern) = (row.name, self.dice.pick(&row.patterns));
        while pattern.starts_with('!') && !self.dice.once_in(6) {
            pattern = self.dice.pick(&row.patterns);
        }
        let mut words = vec![self.cased(name)];
        for symbol in pattern.trim_start_matches("! ").split_whitespace() {
            self.draw(symbol, &mut words);
        }
        if name == "dump" {
            // Of a key that is not there comes no payload, and the one before stays.
            self.dumped = if self.pool == LEXICAL { SORTED_SET } else { self.pool };
        }
        let lexical = format!("{LEXICAL}0").into_bytes();
        let waits = |word: &Vec<u8>| word.eq_ignore_ascii_case(b"block") || *word == lexical;
        if SENSITIVE.contains(&name) || words.iter().any(waits) {
            return words;
        }
        // Promises are broken now and then.
        match self.dice.below(60) {
            0 => words.push(self.value()),
            1 if words.len() > 1 => drop(words.pop()),
            2 if words.len() > 1 => {
                let at = 1 + self.dice.below(words.len() - 1);
                words[at] = if BRIEF.contains(&name) { self.integer() } else { self.odd() };
            }
            _ => {}
        }
        words
    }

    fn cased(&mut self, word: &str) -> Vec<u8> {
        match self.dice.below(4) {
            0 => word.to_ascii_uppercase().into_bytes(),
            1 => word
                .bytes()
                .map(|b| if self.dice.once_in(2) { b } else { b.to_ascii_uppercase() })
                .collect(),
            _ => word.to_owned().into_bytes(),
        }
    }

    fn draw(&mut self, symbol: &str, words: &mut Vec<Vec<u8>>) {
        let suffixed = |suffix| symbol.strip_suffix(suffix).filter(|symbol| !symbol.is_empty());
        if let Some(symbol) = suffixed('?') {
            if self.dice.once_in(2) {
                self.draw(symbol, words);
            }
            return;
        }
        if let Some(symbol) = suffixed('*') {
            for _ in 0..self.dice.below(5) {
                self.draw(symbol, words);
            }
            return;
        }
        if let Some(symbol) = suffixed('#') {
            // Seldom, or there would be no small ones.
            let count = if self.dice.once_in(3) { 129 } else { 3 };
            let begin = 129 * self.dice.below(5);
            for nth in begin..begin + count {
                self.nth = Some(nth);
                self.draw(symbol, words);
            }
            self.nth = None;
            return;
        }
        if symbol.contains(',') {
            return symbol.split(',').for_each(|symbol| self.draw(symbol, words));
        }
        if symbol.contains('|') {
            let choices: Vec<&str> = symbol.split('|').collect();
            let chosen = self.dice.pick(&choices);
            return self.draw(chosen, words);
        }
        let word = match symbol {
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
            "source" => {
                let pool = if self.dice.once_in(4) { SET } else { SORTED_SET };
                self.key(pool)
            }
            // Often nothing is stored, and what was there is gone.
            "lists" => self.dice.pick(&["l2", "l2", "l2", "l0"]).into(),
            "sets" => self.dice.pick(&["s2", "s2", "s2", "s0"]).into(),
            "zsets" => self.dice.pick(&["z2", "z2", "z3", "z3", "z0"]).into(),
            "distances" => DISTANCES.into(),
            "any" => {
                self.pool = self.dice.pick(POOLS);
                self.own_key(self.pool)
            }
            "like" => self.own_key(self.pool),
            "heir" => self.own_key(self.dumped),
            "same" => self.first.clone().unwrap_or_default(),
            "v" => self.value(),
            "i" => self.integer(),
            "f" => self.float(),
            "s" => self
                .dice
                .pick(&["0", "1", "2", "7", "8", "15", "-1", "-2", "-9", "100", "1023"])
                .into(),
            "few" => self.dice.pick(&["1", "1", "2", "2", "3", "3", "5", "10", "200"]).into(),
            "element" => self.element(),
            "number" => self.number(),
            "field" => match self.nth {
                Some(nth) => format!("field{nth}").into_bytes(),
                None if self.dice.once_in(12) => self.element(),
                None => format!("f{}", self.dice.below(6)).into_bytes(),
            },
            "counter" => format!("c{}", self.dice.below(2)).into_bytes(),
            "amount" => format!("a{}", self.dice.below(2)).into_bytes(),
            "place" => format!("place{}", self.dice.below(6)).into_bytes(),
            "location" => {
                let degrees = |dice: &mut Dice, from: usize, to: usize| {
                    let part = dice.below(10_000);
                    format!("{}.{part:04}", from + dice.below(to - from)).into_bytes()
                };
                if self.dice.once_in(40) {
                    words.push(self.float());
                } else {
                    words.push(degrees(&mut self.dice, 0, 30));
                }
                degrees(&mut self.dice, 35, 60)
            }
            "score" => self.score(),
            "from" => self.dice.pick(&["-inf", "0", "1", "2", "(1", "(2", "2.5", "-3", "x"]).into(),
            "to" => self.dice.pick(&["+inf", "inf", "5", "7", "(5", "(9", "4.5", "2", "("]).into(),
            "first" => self.dice.pick(&["-", "-", "[a", "(b", "[", "(", "[c", "c"]).into(),
            "last" => self.dice.pick(&["+", "+", "[h", "(g", "[d", "(e", "[z", "-"]).into(),
            "id" => {
                self.id += 1;
                let (now, part) = (self.id, self.id % 3);
                match self.dice.below(8) {
                    0 => format!("{now}-*"),
                    1 if part == 0 => format!("{now}"),
                    _ => format!("{now}-{part}"),
                }
                .into_bytes()
            }
            "old" => self.old(),
            "after" => match self.dice.below(4) {
                0 => b"-".to_vec(),
                1 => [b"(".to_vec(), self.old()].concat(),
                _ => self.old(),
            },
            "until" => match self.dice.below(4) {
                0 => [b"(".to_vec(), self.old()].concat(),
                1 => self.old(),
                _ => b"+".to_vec(),
            },
            "group" => self.dice.pick(&["g0", "g0", "g0", "g0", "g0", "g0", "g0", "g1"]).into(),
            "consumer" => self.dice.pick(&["ann", "ann", "bob", "eve"]).into(),
            // Redis makes a small sorted set a large one to sort it, so these are sorted and no more.
            "sortable" => {
                let keys = ["l0", "l1", "l2", "{tag}l", "s0", "s1", "s2", "{tag}s", "z3", "z3"];
                self.dice.pick(&keys).into()
            }
            "weight" => self.dice.pick(&["h*->c0", "h*->c1", "w*", "h*->a0", "h0->c*"]).into(),
            "other" => self.dice.pick(&["k*", "h*->f0", "h*->c1", "l*", "*", "k0", "h*->"]).into(),
            "dumped" => DUMPED.to_vec(),
            // Long enough that nothing expires while two servers are asked in turn.
            "t" => {
                self.dice.pick(&["100000", "500000", "900000", "9000000", "0", "-1", "x"]).into()
            }
            "T" => self.dice.pick(&["4000000000", "4100000000", "1000000000", "0", "-5"]).into(),
            "U" => self.dice.pick(&["4000000000", "4100000000", "0", "-5"]).into(),
            "N" => self.dice.pick(&["4000000000000", "4100000000123", "0"]).into(),
            "I" => self.odd(),
            "M" => self.dice.pick(&["4000000000000", "4100000000123", "1000000000000", "0"]).into(),
            "d" => self.dice.pick(&["0", "0", "0", "1", "2", "15", "16", "-1", "x"]).into(),
            "b" => self.dice.pick(&["0", "1", "1", "2"]).into(),
            "g" => {
                self.dice.pick(&["*", "k*", "?1", "[a-k]*", "k[^1]", "k\\*", "", "nothing"]).into()
            }
            "n" if self.dice.once_in(60) => "nonsense".into(),
            "n" => self.dice.pick(&self.names).into(),
            "c" => {
                let name = self.dice.pick(SETTINGS);
                self.cased(name)
            }
            "y" => self
                .dice
                .pick(&["u1", "i8", "u8", "i16", "u31", "u63", "i64", "u64", "i65", "u0", "x8"])
                .into(),
            // Words of the protocol may be written in any case, names may not.
            itself if itself.starts_with(|c: char| c.is_ascii_uppercase()) => self.cased(itself),
            itself => itself.into(),
        };
        words.push(word);
    }

    /// A key of a pool, or now and then of another one: its value is of the wrong type.
    fn key(&mut self, pool: Pool) -> Vec<u8> {
        let strange = self.dice.once_in(40);
        // Whatever has written to them, sorted sets with one score for all would no longer be.
        let others = &POOLS[..POOLS.len() - 1];
        let pool = if strange { self.dice.pick(others) } else { pool };
        let key = self.own_key(pool);
        self.first.get_or_insert_with(|| key.clone());
        key
    }

    /// Few keys, so that they meet; some share a slot, some are odd.
    fn own_key(&mut self, pool: Pool) -> Vec<u8> {
        match self.dice.below(24) {
            _ if pool == LEXICAL => format!("{pool}0").into_bytes(),
            0 if pool == STRING => {
                self.dice.pick(&[&b""[..], b"\x00\xff\r\n", b"{", b"{}k", b" ", b"k*"]).to_vec()
            }
            0..=5 => format!("{{tag}}{pool}").into_bytes(),
            _ if pool == STRING => format!("{pool}{}", self.dice.below(6)).into_bytes(),
            _ => format!("{pool}{}", self.dice.below(3)).into_bytes(),
        }
    }

    /// An element of a collection: few, so that they meet; some are empty, long, binary or numbers.
    fn element(&mut self) -> Vec<u8> {
        if let Some(nth) = self.nth {
            return format!("m{nth}").into_bytes();
        }
        match self.dice.below(24) {
            0 => Vec::new(),
            // Just so long that a collection is no small one any more, or not quite.
            1 => vec![b'y'; self.dice.pick(&[64, 64, 65])],
            // SORT compares up to a zero byte in Redis.
            2 => b"\xff\x00\r\n".to_vec(),
            3..=6 => self.number(),
            _ => self.dice.pick(&["a", "a", "b", "b", "c", "c", "d", "e", "f", "B"]).into(),
        }
    }

    fn number(&mut self) -> Vec<u8> {
        if let Some(nth) = self.nth {
            return nth.to_string().into_bytes();
        }
        match self.dice.below(12) {
            0 => self.dice.pick(&["-1", "-40000", "70000", "5000000000"]).into(),
            _ => self.dice.below(7).to_string().into_bytes(),
        }
    }

    fn score(&mut self) -> Vec<u8> {
        match self.dice.below(40) {
            0 => self.float(),
            // Not "-0": Redis keeps its sign in large sorted sets only, and Quorate never does.
            1 => self.dice.pick(&["inf", "-inf", "+inf", "0"]).into(),
            2..=8 => self.dice.pick(&["1.5", "-2.25", "0.1", "3.0", "1e3", "1e-5"]).into(),
            _ => self.dice.below(9).to_string().into_bytes(),
        }
    }

    /// The id of an entry that was added a while ago, in one of the streams.
    fn old(&mut self) -> Vec<u8> {
        let ago = self.nth.map_or_else(|| self.dice.below(12), |nth| nth % 129);
        let id = self.id.saturating_sub(ago);
        match self.dice.below(if self.nth.is_none() { 20 } else { 1_000 }) {
            0 => self.dice.pick(&["0", "0-0", "0-1", "99999999999-5", "x", "1-", "1-2-3"]).into(),
            1 => format!("{id}").into_bytes(),
            _ => format!("{id}-{}", id % 3).into_bytes(),
        }
    }

    fn value(&mut self) -> Vec<u8> {
        match self.dice.below(8) {
            0 => Vec::new(),
            1 => (0..self.dice.below(40)).map(|_| self.dice.next() as u8).collect(),
            2 => vec![b'x'; self.dice.pick(&[43, 44, 45, 100, 5000])],
            3 => self.integer(),
            4 => self.float(),
            _ => self
                .dice
                .pick(&["a", "hello", "foobar", "ohmytext", "mynewtext", "A b", "0"])
                .into(),
        }
    }

    fn integer(&mut self) -> Vec<u8> {
        match self.dice.below(12) {
            0 => self
                .dice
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
                .dice
                .pick(&["", " 1", "1 ", "+1", "01", "-0", "1.0", "1e3", "0x10", "abc", "--1"])
                .into(),
            _ => (self.dice.below(200) as i64 - 100).to_string().into_bytes(),
        }
    }

    fn float(&mut self) -> Vec<u8> {
        match self.dice.below(6) {
            0 => self
                .dice
                .pick(&[
                    "inf", "-inf", "nan", "1e400", "1e-400", "", " 1.5", "1.5 ", "0x1p3", "1e17",
                    "5.0e3",
                ])
                .into(),
            _ => self
                .dice
                .pick(&["0.1", "-0.1", "3.25", "10.5", "1e2", "-5", "200", "0.000001", "3.0"])
                .into(),
        }
    }

    /// Anything but a time so short that it may pass between one server's turn and the other's.
    fn odd(&mut self) -> Vec<u8> {
        loop {
            let word = match self.dice.below(3) {
                0 => self.integer(),
                1 => self.float(),
                _ => self.value(),
            };
            let time = std::str::from_utf8(&word).ok().and_then(|text| text.parse().ok());
            if !time.is_some_and(|time: i64| (1..100_000).contains(&time)) {
                return word;
            }
        }
    }
}
