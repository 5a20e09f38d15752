//! Intentional differences between the replies of Quorate and redis-server, each with its reason.
//!
//! Each entry relaxes the comparison as little as possible. Replies to all other requests must
//! match byte for byte.

use crate::generator::DISTANCES;

/// How the replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Compare {
    /// Integers may differ by at most this amount.
    Within(i64),
    /// Only the reply types must match. Two errors must also have the same text.
    Shape,
    /// The same pairs of elements, in any order.
    Pairs,
    /// The same elements, in any order.
    AnyOrder,
    /// Hash fields, in insertion order for a small hash and in any order for a large one. If
    /// `true`, the reply is compared as field-value pairs.
    Fields(bool),
    /// The result of a `SORT` that does not sort. If the key is a set, the order may differ, and
    /// with `LIMIT` so may the selected elements.
    Unsorted,
    /// A random sample of a collection. Both samples must have the same size.
    Sample,
    /// A random sample that the command also removes from the collection.
    RemovedSample,
    /// A cursor scan. A complete iteration must return the same elements.
    Scan,
    /// Equal apart from timestamps, durations, Redis's internal stream layout and the fields of
    /// features that Quorate lacks.
    Times,
    /// The entries of `XREADGROUP CLAIM`, in any order and apart from their idle times.
    Claims,
    /// The encoding of a list or set may be `listpack` on one side only.
    Encoding,
    /// Command descriptions, ignoring their tips and subcommands.
    Tips,
    /// Floating-point numbers may differ in their last digit.
    LastDigit,
    /// A score of `-0`, which a weight can produce, matches `0`. Quorate does not store the sign.
    SignOfZero,
    /// The replies are not compared.
    Nothing,
}

/// An intentional difference for requests with a given prefix.
pub struct Difference {
    /// The leading arguments of the request, matched case-insensitively.
    pub args: &'static [&'static str],
    /// The comparison that replaces byte equality.
    pub compare: Compare,
    /// The reason for the difference.
    #[allow(dead_code)]
    pub reason: &'static str,
}

const fn row(args: &'static [&'static str], compare: Compare, reason: &'static str) -> Difference {
    Difference { args, compare, reason }
}

/// A wildcard that matches any argument.
const ANY: &str = "?";

/// A marker that matches the end of the request.
const END: &str = "$";

/// The reason for replies that depend on the current time.
const CLOCK: &str = "the two servers receive the request at different times";
/// The reason for replies in hash table order.
const ORDER: &str = "hash table order is unspecified";
/// The reason for replies that contain a scan cursor.
const CURSORS: &str = "cursors are implementation-specific";
/// The reason for random replies.
const RANDOM: &str = "the reply is random";
/// The reason for replies that describe the server itself.
const SELF: &str = "the reply describes the server";

/// All intentional differences. The first matching entry applies.
pub const DIFFERENCES: &[Difference] = &[
    row(&["ttl"], Compare::Within(1), CLOCK),
    row(&["pttl"], Compare::Within(2000), CLOCK),
    row(&["expiretime"], Compare::Within(1), CLOCK),
    row(&["pexpiretime"], Compare::Within(2000), CLOCK),
    row(
        &["object", "idletime"],
        Compare::Shape,
        "Redis shares small integers between keys, along with their idle time",
    ),
    row(
        &["object", "refcount"],
        Compare::Shape,
        "Redis 8 no longer shares small integers between keys",
    ),
    row(&["object", "encoding"], Compare::Encoding, "lists and sets are packed by other rules"),
    row(&["config", "set", "maxmemory-samples"], Compare::Nothing, "Redis 8 has a lower maximum"),
    row(&["config", "set", "maxmemory-policy"], Compare::Nothing, "the error lists other policies"),
    row(
        &["xreadgroup", ANY, ANY, ANY, "claim"],
        Compare::Claims,
        "entries delivered in the same millisecond are claimed in ID order",
    ),
    row(&["time"], Compare::Shape, CLOCK),
    row(&["wait"], Compare::Shape, "an acknowledged write is already replicated"),
    row(&["lastsave"], Compare::Shape, SELF),
    row(&["keys"], Compare::AnyOrder, ORDER),
    row(
        &["command", "info", END],
        Compare::Shape,
        "Quorate implements a different set of commands",
    ),
    row(
        &["command", "info"],
        Compare::Tips,
        "any node serves every key, so there are no proxy routing tips; only implemented \
         subcommands are listed",
    ),
    row(&["command", END], Compare::Shape, "Quorate implements a different set of commands"),
    row(&["command", "list"], Compare::Shape, "Quorate implements a different set of commands"),
    row(&["command", "count"], Compare::Shape, "Quorate implements a different set of commands"),
    row(&["command", "help"], Compare::Shape, SELF),
    row(&["client", "help"], Compare::Shape, SELF),
    row(&["config", "help"], Compare::Shape, SELF),
    row(&["object", "help"], Compare::Shape, SELF),
    row(&["command", "docs"], Compare::Shape, "Quorate has its own command summaries"),
    row(&["client", "id"], Compare::Shape, "each node assigns its own client IDs"),
    row(&["hello"], Compare::Shape, "the reply contains the server name, version and client ID"),
    row(&["scan"], Compare::Scan, CURSORS),
    row(&["hscan"], Compare::Scan, CURSORS),
    row(&["sscan"], Compare::Scan, CURSORS),
    row(&["zscan"], Compare::Scan, CURSORS),
    row(&["randomkey"], Compare::Shape, RANDOM),
    row(&["hrandfield"], Compare::Sample, RANDOM),
    row(&["srandmember"], Compare::Sample, RANDOM),
    row(&["zrandmember"], Compare::Sample, RANDOM),
    row(&["spop"], Compare::RemovedSample, RANDOM),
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
        "Quorate uses portable math functions, while Redis uses the platform's libm",
    ),
    row(&["xadd", ANY, "*"], Compare::Shape, CLOCK),
    row(&["xadd", "clock", "idmp"], Compare::Shape, CLOCK),
    row(&["xadd", "clock", "idmpauto"], Compare::Shape, CLOCK),
    row(&["xpending"], Compare::Times, CLOCK),
    row(&["xinfo"], Compare::Times, CLOCK),
    row(&["function", "dump"], Compare::Shape, "the RDB versions differ"),
    row(&["dump"], Compare::Shape, "Quorate has its own payload format"),
    row(&["memory", "stats"], Compare::Shape, SELF),
    row(&["memory", "doctor"], Compare::Shape, SELF),
    row(&["latency", "doctor"], Compare::Shape, SELF),
    row(&["slowlog", "get"], Compare::Shape, SELF),
    row(&["slowlog", "len"], Compare::Shape, SELF),
    row(&["latency", "latest"], Compare::Shape, SELF),
    row(&["latency", "reset"], Compare::Shape, SELF),
    row(&["memory", "usage"], Compare::Shape, "the memory layouts differ"),
    row(&["config", "get"], Compare::Pairs, ORDER),
    row(&["info"], Compare::Shape, SELF),
];

/// Differences that apply only to commands queued in a transaction.
const IN_EXEC: &[Difference] = &[
    row(&["keys"], Compare::Nothing, UNORDERED),
    row(&["randomkey"], Compare::Nothing, UNORDERED),
    row(&["scan"], Compare::Nothing, UNORDERED),
];

const UNORDERED: &str = "the order of the keys differs, and nested replies are not sorted";

/// Returns the comparison for `request` inside a transaction.
pub fn in_exec(request: &[Vec<u8>]) -> Option<Compare> {
    find(IN_EXEC, request).or_else(|| of(request))
}

/// Returns the comparison for `request`, or `None` if the replies must match byte for byte.
pub fn of(request: &[Vec<u8>]) -> Option<Compare> {
    // A `BY` pattern without `*` is equivalent to `BY NOSORT`.
    if let [name, _, by, pattern, ..] = request
        && (name.eq_ignore_ascii_case(b"sort") || name.eq_ignore_ascii_case(b"sort_ro"))
        && by.eq_ignore_ascii_case(b"by")
        && !pattern.contains(&b'*')
    {
        return Some(Compare::Unsorted);
    }
    let name = request[0].to_ascii_lowercase();
    let has_scores = name.starts_with(b"z") || name.starts_with(b"bz");
    find(DIFFERENCES, request).or(has_scores.then_some(Compare::SignOfZero))
}

fn find(list: &[Difference], request: &[Vec<u8>]) -> Option<Compare> {
    let fits = |difference: &&Difference| {
        difference.args.iter().enumerate().all(|(at, arg)| match request.get(at) {
            Some(got) => *arg == ANY || got.eq_ignore_ascii_case(arg.as_bytes()),
            None => *arg == END,
        })
    };
    list.iter().find(fits).map(|difference| difference.compare)
}
