//! Where Quorate answers differently from redis-server on purpose, each with its reason.
//!
//! An entry makes replies comparable again with as little as possible: what is not named here must
//! be the same bytes.

use crate::generator::DISTANCES;

/// How the replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Integers may lie this far apart.
    Within(i64),
    /// Only the type of the reply and whether it is an error.
    Shape,
    /// The same pairs of elements, in any order.
    Pairs,
    /// The same elements, in any order.
    AnyOrder,
    /// The fields of a hash: in the order in which they were set while it is small, in any order
    /// once it is large. Then pairs stay together, if it is `true`.
    Fields(bool),
    /// The same elements in any order, if they are those of a set: some of them, if only some were asked
    /// for.
    Unsorted,
    /// Some elements of a collection, as many as the other side chose.
    Sample,
    /// The same, and they are gone.
    Taken,
    /// The elements that a walk with a cursor comes to until its end.
    Walk,
    /// The same but for moments and durations in it, for how Redis lays out its streams, and for
    /// the progress counters of consumer groups.
    Times,
    /// Descriptions of commands, but for their tips and subcommands.
    Tips,
    /// Numbers may differ in their last digit.
    LastDigit,
    /// Not at all.
    Nothing,
}

/// A difference: the command, the words it begins with, and why.
pub struct Difference {
    /// Words that the request begins with, in any case.
    pub words: &'static [&'static str],
    /// How it is compared instead.
    pub compare: Compare,
    /// Why it differs.
    #[allow(dead_code)]
    pub reason: &'static str,
}

const fn row(words: &'static [&'static str], compare: Compare, reason: &'static str) -> Difference {
    Difference { words, compare, reason }
}

/// Any word of a request.
const ANY: &str = "?";

/// Behind the last word of a request.
const END: &str = "$";

/// The two servers are asked a moment apart.
const CLOCK: &str = "the two servers are asked a moment apart";
/// The order of hash tables is nobody's promise.
const ORDER: &str = "the order of a hash table is nobody's promise";
/// Where a walk stands.
const CURSORS: &str = "cursors are each server's own";
/// Chance.
const CHANCE: &str = "it is random";
/// About the server itself.
const SELF: &str = "each server tells of itself";

/// The list. The first entry that fits a request counts.
pub const DIFFERENCES: &[Difference] = &[
    row(&["ttl"], Compare::Within(1), CLOCK),
    row(&["pttl"], Compare::Within(2000), CLOCK),
    row(&["expiretime"], Compare::Within(1), CLOCK),
    row(&["pexpiretime"], Compare::Within(2000), CLOCK),
    row(
        &["object", "idletime"],
        Compare::Shape,
        "the small integers that Redis shares between keys share one clock too",
    ),
    row(
        &["object", "refcount"],
        Compare::Shape,
        "what COPY makes of one of the small integers that Redis shares is not shared there",
    ),
    row(&["time"], Compare::Shape, CLOCK),
    row(&["wait"], Compare::Shape, "an acknowledged write is on followers already"),
    row(&["lastsave"], Compare::Shape, SELF),
    row(&["keys"], Compare::AnyOrder, ORDER),
    row(&["command", "info", END], Compare::Shape, "Redis has commands that Quorate has not"),
    row(
        &["command", "info"],
        Compare::Tips,
        "any node answers for all, so no tip has a proxy ask several and add up what they say; \
         subcommands are those there are",
    ),
    row(&["command", END], Compare::Shape, "Redis has commands that Quorate has not"),
    row(&["command", "list"], Compare::Shape, "Redis has commands that Quorate has not"),
    row(&["command", "count"], Compare::Shape, "Redis has commands that Quorate has not"),
    row(&["command", "help"], Compare::Shape, SELF),
    row(&["client", "help"], Compare::Shape, SELF),
    row(&["config", "help"], Compare::Shape, SELF),
    row(&["object", "help"], Compare::Shape, SELF),
    row(&["command", "docs"], Compare::Shape, "summaries are in words of our own"),
    row(&["client", "id"], Compare::Shape, "ids are given by each node"),
    row(&["hello"], Compare::Shape, "it names the server, its version and the connection"),
    row(&["scan"], Compare::Walk, CURSORS),
    row(&["hscan"], Compare::Walk, CURSORS),
    row(&["sscan"], Compare::Walk, CURSORS),
    row(&["zscan"], Compare::Walk, CURSORS),
    row(&["randomkey"], Compare::Shape, CHANCE),
    row(&["hrandfield"], Compare::Sample, CHANCE),
    row(&["srandmember"], Compare::Sample, CHANCE),
    row(&["zrandmember"], Compare::Sample, CHANCE),
    row(&["spop"], Compare::Taken, CHANCE),
    row(&["hgetall"], Compare::Fields(true), ORDER),
    row(&["hkeys"], Compare::Fields(false), ORDER),
    row(&["hvals"], Compare::Fields(false), ORDER),
    row(&["smembers"], Compare::AnyOrder, ORDER),
    row(&["sinter"], Compare::AnyOrder, ORDER),
    row(&["sunion"], Compare::AnyOrder, ORDER),
    row(&["sdiff"], Compare::AnyOrder, ORDER),
    row(
        &["zrange", DISTANCES],
        Compare::LastDigit,
        "distances are the same on every machine, and not those of the machine's own library",
    ),
    row(&["xadd", ANY, "*"], Compare::Shape, CLOCK),
    row(&["xpending"], Compare::Times, CLOCK),
    row(
        &["xinfo"],
        Compare::Times,
        "the two servers are asked a moment apart; `lag` and `entries-read` follow Redis 8, because \
         Redis 7.0 miscounts them after entries are trimmed or deleted",
    ),
    row(&["dump"], Compare::Shape, "payloads have a format of our own"),
    row(&["memory", "stats"], Compare::Shape, SELF),
    row(&["memory", "doctor"], Compare::Shape, SELF),
    row(&["latency", "doctor"], Compare::Shape, SELF),
    row(&["slowlog", "get"], Compare::Shape, SELF),
    row(&["slowlog", "len"], Compare::Shape, SELF),
    row(&["latency", "latest"], Compare::Shape, SELF),
    row(&["latency", "reset"], Compare::Shape, SELF),
    row(&["memory", "usage"], Compare::Shape, "items are laid out otherwise"),
    row(&["config", "get"], Compare::Pairs, ORDER),
    row(&["info"], Compare::Shape, SELF),
];

/// What differs for those inside `EXEC` only.
const IN_EXEC: &[Difference] = &[
    row(&["keys"], Compare::Nothing, LATER),
    row(&["randomkey"], Compare::Nothing, LATER),
    row(&["scan"], Compare::Nothing, LATER),
];

/// Walks through whole tables lock nothing.
const LATER: &str = "served when the rest of the transaction is committed";

/// Commands whose result needs all of their keys together. If these lie in several partitions, the
/// whole transaction is evaluated where it began, and a table is counted when it is committed.
const GATHERING: &[&str] = &[
    "rename",
    "renamenx",
    "copy",
    "msetnx",
    "bitop",
    "lcs",
    "sort",
    "swapdb",
    "lmove",
    "rpoplpush",
    "blmove",
    "brpoplpush",
    "lmpop",
    "blmpop",
    "blpop",
    "brpop",
    "smove",
    "sinterstore",
    "sunionstore",
    "sdiffstore",
    "zmpop",
    "bzmpop",
    "bzpopmin",
    "bzpopmax",
    "zrangestore",
    "zunionstore",
    "zinterstore",
    "zdiffstore",
    "geosearchstore",
    "georadius",
    "georadiusbymember",
    "pfcount",
    "pfmerge",
];

/// How the replies to this request are compared inside an `EXEC` of these.
pub fn in_exec(request: &[Vec<u8>], queued: &[Vec<Vec<u8>>]) -> Option<Compare> {
    let is = |request: &[Vec<u8>], name: &str| request[0].eq_ignore_ascii_case(name.as_bytes());
    let gathers = |request: &Vec<Vec<u8>>| GATHERING.iter().any(|name| is(request, name));
    if is(request, "dbsize") && queued.iter().any(gathers) {
        return Some(Compare::Shape);
    }
    find(IN_EXEC, request).or_else(|| of(request))
}

/// How the replies to this request are compared; nothing if byte by byte.
pub fn of(request: &[Vec<u8>]) -> Option<Compare> {
    // Whatever has no star in it is as good as NOSORT.
    if let [name, _, by, pattern, ..] = request
        && (name.eq_ignore_ascii_case(b"sort") || name.eq_ignore_ascii_case(b"sort_ro"))
        && by.eq_ignore_ascii_case(b"by")
        && !pattern.contains(&b'*')
    {
        return Some(Compare::Unsorted);
    }
    find(DIFFERENCES, request)
}

fn find(list: &[Difference], request: &[Vec<u8>]) -> Option<Compare> {
    let fits = |difference: &&Difference| {
        difference.words.iter().enumerate().all(|(at, word)| match request.get(at) {
            Some(got) => *word == ANY || got.eq_ignore_ascii_case(word.as_bytes()),
            None => *word == END,
        })
    };
    list.iter().find(fits).map(|difference| difference.compare)
}
