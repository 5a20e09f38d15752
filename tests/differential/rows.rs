//! The commands that the generator can produce, with argument patterns, grouped by data type.
//!
//! In a pattern, upper-case keywords, numbers and unrecognised words are literals. The following
//! symbols expand to random arguments:
//!
//! | Symbol | Expands to |
//! | --- | --- |
//! | `k` | a string key |
//! | `hash`, `list`, `set`, `zset`, `stream`, `geo`, `hll`, `document`, `filter` | a key of that type |
//! | `numbers` | the key of a list of integers |
//! | `lex` | the key of a sorted set whose scores are all equal |
//! | `source` | the key of a set or sorted set |
//! | `lists`, `sets`, `zsets` | a destination key |
//! | `distances` | the destination key for `STOREDIST` |
//! | `any`, `like` | a key of any type; a key of the same type as the last `any` |
//! | `same` | the first key of the step |
//! | `v`, `i`, `f` | a value, an integer, a float |
//! | `s`, `few` | a small position, a small count |
//! | `element`, `number` | a collection element, a numeric element |
//! | `field`, `counter`, `amount` | a hash field with any value, an integer, a float |
//! | `place`, `location` | a member of a `geo` key, a longitude and latitude |
//! | `path`, `json` | a JSON path, a JSON text |
//! | `score`, `from`, `to` | a score, a minimum score, a maximum score |
//! | `first`, `last` | lexicographic bounds |
//! | `id`, `old` | a new stream entry ID, an ID that may exist |
//! | `after`, `until` | bounds of stream entry IDs |
//! | `group`, `consumer` | a consumer group, a consumer |
//! | `sortable`, `weight`, `other` | a key, a `BY` pattern and a `GET` pattern for `SORT` |
//! | `t` | a TTL in seconds or milliseconds |
//! | `T`, `M` | a Unix time in seconds, in milliseconds |
//! | `U`, `N` | like `T` and `M`, without valid times in the past |
//! | `I` | any argument except a short TTL |
//! | `d`, `b`, `g` | a table number, a bit value, a glob |
//! | `n`, `c`, `y` | a command name, a setting name, a bitfield type |
//! | `dumped`, `samekind` | the last `DUMP` payload, a key of the dumped type |
//!
//! Operators combine symbols:
//!
//! - `x,y` produces both, and `x|y` one of the two.
//! - `x?` is optional, and `x*` repeats up to four times.
//! - `x#` produces distinct values: either three, or more than the small encoding holds.
//! - A leading `!` marks an invalid pattern, which is chosen less often.

/// A command's weight, name and argument patterns.
pub type Row = (u32, &'static str, &'static [&'static str]);

/// A group of related commands. A round usually favours one family.
pub struct Family {
    /// The commands in the family.
    pub rows: &'static [Row],
    /// Setup requests that create keys for these commands at the start of a round.
    pub setup: &'static [&'static str],
}

/// All command families.
pub const FAMILIES: &[Family] = &[
    Family { rows: STRINGS, setup: &["SET k v", "SET k i"] },
    Family { rows: KEYS, setup: &["RPUSH numbers number number number", "SET k i"] },
    Family { rows: SERVER, setup: &[] },
    Family {
        rows: HASHES,
        setup: &["HSET hash field v field v counter 7 amount 1.5", "HSET hash field,v#"],
    },
    Family {
        rows: LISTS,
        setup: &[
            "RPUSH list element element element element",
            "RPUSH list element#",
            "RPUSH numbers number number",
        ],
    },
    Family {
        rows: SETS,
        setup: &["SADD set element element element", "SADD set number number", "SADD set number#"],
    },
    Family {
        rows: SORTED_SETS,
        setup: &[
            "ZADD zset score element score element score element",
            "ZADD zset score,element#",
            "ZADD lex 0 element 0 element 0 element 0 element",
        ],
    },
    Family {
        rows: STREAMS,
        setup: &[
            "XADD stream id field v",
            "XADD stream id field v field v",
            "XGROUP CREATE x0 g0|g0|g1 0 MKSTREAM",
            "XGROUP CREATE x1 g0|g0|g1 0 MKSTREAM",
            "XGROUP CREATE x2 g0|g0|g1 0 MKSTREAM",
            "XGROUP CREATE {tag}x g0|g0|g1 0 MKSTREAM",
            "XREADGROUP GROUP group consumer COUNT 2 STREAMS stream >",
        ],
    },
    Family {
        rows: PLACES,
        setup: &[
            "GEOADD geo location place location place location place location place",
            "GEOADD geo location place location place",
        ],
    },
    Family { rows: HYPERLOGLOGS, setup: &["PFADD hll element element", "PFADD hll element#"] },
    // The reference server lacks these modules, so only the simulator sends their commands.
    Family {
        rows: DOCUMENTS,
        setup: &[
            "JSON.SET document $ {}",
            "JSON.SET document $ json",
            "JSON.MERGE document $ json",
        ],
    },
    Family { rows: FILTERS, setup: &["BF.MADD filter element element", "BF.MADD filter element#"] },
];

/// Only the commands that rarely succeed with arguments from their syntax.
const DOCUMENTS: &[Row] = &[
    (8, "json.set", &["document path json NX|XX?", "document $.a|$.n|$.s json"]),
    (4, "json.mset", &["document $ json document path json document,path,json*"]),
    (4, "json.strappend", &[r#"document path "x""#]),
];

const FILTERS: &[Row] = &[
    (4, "bf.reserve", &["filter 0.1 few NONSCALING? EXPANSION,2?"]),
    (4, "bf.scandump", &["filter 0|1"]),
    (4, "bf.loadchunk", &["filter 2 x"]),
];

/// The indices of the families that each cover a single data type.
pub const DATA_TYPE_FAMILIES: std::ops::RangeFrom<usize> = 3..;

/// Pairs of a blocking request and a request that unblocks it from another connection.
pub const BLOCKING_PAIRS: &[(&str, &str)] = &[
    ("BLPOP|BRPOP list list* 10", "LPUSH|RPUSH same element element*"),
    ("BLPOP|BRPOP list list 10", "LINSERT same BEFORE element element"),
    ("BRPOPLPUSH list list 10", "RPUSH same element"),
    ("BLMOVE list list LEFT|RIGHT LEFT|RIGHT 10", "LPUSH same element element"),
    ("BLMPOP 10 2 list list LEFT|RIGHT COUNT,few?", "RPUSH same element element*"),
    ("BLPOP list 10", "RPOPLPUSH list same"),
    ("BLPOP list 10", "SORT numbers STORE same"),
    ("BLPOP list 10", "RENAME list same"),
    ("BLPOP list 10", "COPY list same"),
    ("BZPOPMIN|BZPOPMAX zset zset* 10", "ZADD same score,element score,element*"),
    ("BZPOPMIN|BZPOPMAX zset 10", "ZUNIONSTORE same 1 source"),
    ("BZMPOP 10 2 zset zset MIN|MAX COUNT,few?", "ZINCRBY same score element"),
    ("XREAD BLOCK 10000 STREAMS stream $", "XADD same id field v"),
    ("XREAD COUNT few BLOCK 10000 STREAMS stream stream $ $", "XADD same id field v"),
    ("XREADGROUP GROUP group consumer BLOCK 10000 STREAMS stream >", "XADD same id field v"),
    ("XREAD BLOCK 10000 STREAMS stream +", "XADD same id field v"),
    (
        "XREADGROUP GROUP group consumer CLAIM 500000 BLOCK 10000 STREAMS stream >",
        "XADD same id field v",
    ),
    ("XREADGROUP GROUP g1 consumer BLOCK 10000 STREAMS stream >", "XGROUP DESTROY same g1"),
];

const STRINGS: &[Row] = &[
    (20, "get", &["k"]),
    (
        30,
        "set",
        &[
            "k v",
            "k v",
            "k i",
            "k v NX|XX|GET|KEEPTTL",
            "k v EX|PX t",
            "k v EXAT U",
            "k v PXAT N",
            "k v NX|XX? GET? EX|PX|KEEPTTL? t?",
            "k v EX t PX t",
            "k v NX XX",
            "k v GET NX|XX",
            "k a|v IFEQ|IFNE a|v GET? EX,t?",
            // The first digest is that of `a`.
            "k a|v IFDEQ|IFDNE e6c632b61e964e1f|0123456789abcdef|x KEEPTTL?",
            "! k v NX|XX IFEQ v",
        ],
    ),
    (
        6,
        "delex",
        &["any", "k IFEQ|IFNE a|v", "k IFDEQ|IFDNE E6C632B61E964E1F|0123456789abcdef|x", "! k v v"],
    ),
    (4, "digest", &["k"]),
    (
        8,
        "msetex",
        &[
            "1 k v NX|XX? EX,t?",
            "2 k v k v NX|XX? PX,t?",
            "3 k v k v k i KEEPTTL?",
            "2 k v k v EXAT U",
            "! 0|2|x k v",
            "! 1 k v GET|NX XX",
        ],
    ),
    (4, "setnx", &["k v"]),
    (4, "setex", &["k t v", "k I v"]),
    (4, "psetex", &["k t v", "k I v"]),
    (4, "getset", &["k v"]),
    (4, "getdel", &["k"]),
    (
        8,
        "getex",
        &["k", "k EX|PX t", "k EXAT T", "k PXAT M", "k PERSIST", "k PERSIST EX t", "k EX"],
    ),
    (10, "mget", &["k k*"]),
    (10, "mset", &["k v", "k v k v", "k v k v k i", "k v k"]),
    (6, "msetnx", &["k v", "k v k v", "k v k v k i", "k v k"]),
    (8, "incr", &["k"]),
    (8, "incrby", &["k i"]),
    (
        8,
        "increx",
        &[
            "k BYINT,i? LBOUND,i? UBOUND,i? SATURATE?",
            "k BYFLOAT f LBOUND,f? UBOUND,f? SATURATE?",
            "k UBOUND,i? EX|PX t ENX?",
            "k UBOUND,i? EXAT T ENX?",
            "k UBOUND,i? PERSIST",
            "! k BYINT,i? SATURATE|ENX* BYFLOAT,f?",
        ],
    ),
    (8, "incrbyfloat", &["k f", "k f", "k d"]),
    (4, "decr", &["k"]),
    (4, "decrby", &["k i"]),
    (8, "append", &["k v", "k i"]),
    (4, "strlen", &["k"]),
    (8, "getrange", &["k s s", "k i i"]),
    (4, "substr", &["k s s"]),
    (8, "setrange", &["k s v", "k 3 v"]),
    (
        4,
        "lcs",
        &["k k", "k k LEN", "k k IDX", "k k IDX MINMATCHLEN s WITHMATCHLEN?", "k k LEN IDX"],
    ),
    (6, "setbit", &["k s b", "k s v"]),
    (6, "getbit", &["k s"]),
    (6, "bitcount", &["k", "k s s", "k s s BYTE|BIT", "k s"]),
    (6, "bitpos", &["k b", "k b s", "k b s s", "k b s s BYTE|BIT"]),
    (
        6,
        "bitop",
        &["AND|OR|XOR k k k*", "DIFF|DIFF1|ANDOR|ONE k k k*", "NOT k k", "NOT k k k", "NAND k k"],
    ),
    (
        8,
        "bitfield",
        &[
            "k",
            "k GET y s",
            "k SET y s i",
            "k INCRBY y s i",
            "k OVERFLOW WRAP|SAT|FAIL INCRBY y s i",
            "k GET y s SET y s i INCRBY y s i",
        ],
    ),
    (3, "bitfield_ro", &["k GET y s", "k SET y s i", "k"]),
];

const KEYS: &[Row] = &[
    (6, "del", &["any any*", "any"]),
    (2, "unlink", &["any any*"]),
    (6, "exists", &["any any*"]),
    (3, "touch", &["any any*"]),
    (6, "type", &["any"]),
    (3, "keys", &["g"]),
    (
        4,
        "scan",
        &[
            "0",
            "v",
            "0 MATCH g",
            "0 COUNT i",
            "0 TYPE STRING|LIST|SET|ZSET|HASH|STREAM|NOTHING",
            "0 TYPE HASH|SET MATCH g COUNT few",
        ],
    ),
    (1, "randomkey", &[""]),
    (3, "dbsize", &[""]),
    (4, "rename", &["any like"]),
    (4, "renamenx", &["any like"]),
    (8, "copy", &["any like", "any like REPLACE", "any like DB d", "any like DB d REPLACE?"]),
    (3, "move", &["any d"]),
    (1, "swapdb", &["d d"]),
    // `GT` and `LT` are tested only with absolute times. With relative times, one millisecond
    // could change the result.
    (4, "expire", &["any t", "any t NX|XX", "any I", "any t NX XX", "any t GT LT"]),
    (3, "pexpire", &["any t", "any t NX|XX", "any I"]),
    (2, "expireat", &["any T", "any T NX|XX|GT|LT", "any i"]),
    (2, "pexpireat", &["any M", "any M NX|XX|GT|LT", "any i"]),
    (4, "expiretime", &["any"]),
    (4, "pexpiretime", &["any"]),
    (6, "ttl", &["any"]),
    (6, "pttl", &["any"]),
    (4, "persist", &["any"]),
    (1, "flushdb", &["", "SYNC|ASYNC", "v"]),
    (1, "flushall", &["", "SYNC|ASYNC", "v"]),
    (
        12,
        "object",
        &["IDLETIME|FREQ any", "ENCODING|REFCOUNT any", "ENCODING any", "v any", "ENCODING"],
    ),
    (8, "dump", &["any"]),
    (
        8,
        "restore",
        &[
            "any t v",
            "any 0 v REPLACE",
            "samekind 0 dumped REPLACE",
            "samekind t dumped REPLACE",
            "samekind 0 dumped",
        ],
    ),
    (
        12,
        "sort",
        &[
            "k0|h0|x0|n0|z3",
            "numbers",
            "sortable ALPHA DESC|ASC? LIMIT,s,s?",
            "numbers DESC|ASC? LIMIT,s,s?",
            "sortable BY NOSORT",
            "sortable BY NOSORT GET # GET other LIMIT,s,s?",
            "numbers BY weight DESC|ASC?",
            "numbers BY weight GET # GET other GET other",
            "numbers BY weight STORE lists",
            "sortable ALPHA STORE lists",
            "sortable ALPHA GET other GET # GET other STORE any",
            "numbers LIMIT s s STORE lists",
            "! numbers LIMIT s",
        ],
    ),
    (
        3,
        "sort_ro",
        &["numbers", "sortable ALPHA DESC|ASC?", "numbers GET other", "! numbers STORE lists"],
    ),
];

const SERVER: &[Row] = &[
    // `Generator::transaction` generates complete transactions separately.
    (3, "multi", &[""]),
    (9, "exec", &[""]),
    (3, "discard", &[""]),
    (5, "watch", &["k k*"]),
    (2, "unwatch", &[""]),
    (2, "ping", &["", "v", "v v"]),
    (2, "echo", &["v"]),
    (4, "select", &["d", "0", "0", "0", "v"]),
    (2, "hello", &["", "2|3|3|4", "v", "3 SETNAME v"]),
    (1, "reset", &[""]),
    (
        6,
        "client",
        &[
            "GETNAME",
            "SETNAME v",
            "ID",
            "INFO v",
            "GETREDIR",
            "TRACKINGINFO",
            "NO-EVICT ON|OFF|MAYBE",
            "REPLY ON|MAYBE",
            "LIST TYPE MASTER|PUBSUB|REPLICA|NORMALS",
            "LIST ID 0|-1|x|999999",
            "LIST v",
            "LIST TYPE",
            "KILL v",
            "KILL 1.2.3.4:5",
            "KILL ID 0|-1|x|999999",
            "KILL TYPE MASTER|PUBSUB|REPLICA|NORMALS",
            "KILL TYPE MASTER SKIPME YES|NO|MAYBE",
            "KILL USER NOBODY",
            "KILL ADDR|LADDR 1.2.3.4:5",
            "KILL v v",
            "KILL ID",
            "PAUSE 0|-1|x ALL|WRITE|NONE?",
            "PAUSE 0 ALL v",
            "UNPAUSE",
            "UNBLOCK 0|999999|x TIMEOUT|ERROR|NEVER?",
            "v",
            "",
        ],
    ),
    (
        6,
        "command",
        &[
            "INFO n",
            "INFO n n",
            "INFO n",
            "COUNT",
            "GETKEYS n k v k v",
            "GETKEYS n k",
            "GETKEYSANDFLAGS n k v k v",
            "GETKEYSANDFLAGS n k",
            "GETKEYSANDFLAGS SET k v GET|NX",
            "GETKEYSANDFLAGS BITFIELD k GET|SET y s v",
            "GETKEYSANDFLAGS SET k v IFEQ v",
            "GETKEYSANDFLAGS DELEX k IFEQ,v?",
            "GETKEYS|GETKEYSANDFLAGS MSETEX 0|1|2|3 k v k v",
            "GETKEYS SORT list STORE k STORE k",
            "GETKEYS|GETKEYSANDFLAGS ZUNIONSTORE zset 0|1|2|x zset zset",
            "GETKEYS|GETKEYSANDFLAGS LMPOP|ZMPOP 0|1|2|3 list list LEFT",
            "GETKEYS|GETKEYSANDFLAGS BLMPOP|BZMPOP 0 1|2 list list LEFT",
            "GETKEYS|GETKEYSANDFLAGS XREAD STREAMS stream stream 0 0?",
            "GETKEYS|GETKEYSANDFLAGS XREADGROUP GROUP group consumer STREAMS stream >",
            "GETKEYS|GETKEYSANDFLAGS GEORADIUS geo location 1 KM STORE|STOREDIST zsets",
            "GETKEYS|GETKEYSANDFLAGS LMOVE list list LEFT LEFT",
            "DOCS n",
            "LIST",
            "LIST FILTERBY MODULE|ACLCAT v",
            "LIST FILTERBY PATTERN nothing",
            "LIST FILTERBY v",
            "LIST v",
            "v",
        ],
    ),
    (
        8,
        "config",
        &[
            "GET c",
            "GET c c",
            "GET DATABASES|IO-THREADS",
            "GET nonsense",
            "SET nonsense v",
            "SET c nonsense",
            "SET c nonsense",
            "SET c -1",
            "SET c x nonsense v",
            "SET c x c",
            "SET HZ 10 TIMEOUT 0",
            "SET HZ 10 HZ 10",
            "RESETSTAT",
            "RESETSTAT v",
            "REWRITE v",
            "v",
            "GET",
            "",
        ],
    ),
    (2, "slowlog", &["GET -1|-2|x|0", "GET 1 v", "LEN", "LEN v", "RESET", "v", "", "RESET v"]),
    (
        2,
        "latency",
        &[
            "LATEST",
            "HISTORY v",
            "HISTORY",
            "GRAPH nothing",
            "RESET v",
            "RESET",
            "DOCTOR v",
            "v",
            "",
        ],
    ),
    (
        3,
        "memory",
        &[
            "USAGE k",
            "USAGE k SAMPLES i",
            "USAGE k SAMPLES",
            "USAGE k v v",
            "USAGE k SAMPLES 1 SAMPLES i",
            "PURGE",
            "PURGE v",
            "DOCTOR v",
            "STATS v",
            "v",
            "",
        ],
    ),
    (
        2,
        "debug",
        &["SLEEP 0", "SLEEP", "SLEEP 0 v", "SET-ACTIVE-EXPIRE 1", "SET-ACTIVE-EXPIRE", "v", ""],
    ),
    (1, "script", &["FLUSH", "FLUSH SYNC|ASYNC|NEVER", "FLUSH SYNC v", "v", ""]),
    (1, "function", &["FLUSH", "FLUSH SYNC|ASYNC|NEVER", "FLUSH SYNC v", "v", ""]),
    (1, "time", &["", "v"]),
    (1, "lastsave", &["", "v"]),
    (2, "wait", &["0 0", "0 x", "x 0", "0|-1 i", "0 0 0"]),
    // Redis omits the reply to a wrong password in a pipeline, so `access.rs` covers that case.
    (2, "auth", &["v", "default v", "v v v", ""]),
    (1, "monitor", &["v"]),
    (1, "info", &["nonsense"]),
    (1, "nonsense", &["", "v", "v v v"]),
    (1, "", &["", "v"]),
];

const HASHES: &[Row] = &[
    (
        16,
        "hset",
        &[
            "hash field v",
            "hash field,v field,v*",
            "hash counter i",
            "hash amount f",
            "hash field,v#",
            "! hash field v field",
        ],
    ),
    (4, "hmset", &["hash field,v field,v*", "hash field v", "! hash field v field"]),
    (4, "hsetnx", &["hash field v"]),
    (10, "hget", &["hash field", "hash counter"]),
    (5, "hmget", &["hash field field*"]),
    (8, "hgetall", &["hash"]),
    (4, "hkeys", &["hash"]),
    (4, "hvals", &["hash"]),
    (4, "hlen", &["hash"]),
    (4, "hexists", &["hash field"]),
    (6, "hdel", &["hash field field*", "hash field", "hash field#"]),
    (4, "hstrlen", &["hash field"]),
    (8, "hincrby", &["hash counter i", "hash counter i", "hash field i"]),
    (8, "hincrbyfloat", &["hash amount f", "hash amount f", "hash field f"]),
    (6, "hrandfield", &["hash", "hash s", "hash s WITHVALUES", "! hash s VALUES"]),
    (
        5,
        "hscan",
        &[
            "hash 0",
            "hash 0 MATCH g",
            "hash 0 COUNT s",
            "hash 0 MATCH,g? NOVALUES COUNT,few?",
            "hash 0 MATCH g COUNT few",
            "! hash v",
            "! hash 0 v",
        ],
    ),
];

const LISTS: &[Row] = &[
    (10, "lpush", &["list element", "list element element*", "numbers number"]),
    (18, "rpush", &["list element", "list element element*", "list element#", "numbers number"]),
    (3, "lpushx", &["list element element*"]),
    (3, "rpushx", &["list element element*"]),
    (6, "lpop", &["list", "list few", "list s"]),
    (6, "rpop", &["list", "list few", "list s"]),
    (5, "llen", &["list"]),
    (12, "lrange", &["list s s", "list 0 -1"]),
    (8, "lindex", &["list s"]),
    (6, "lset", &["list 0|-1|1 element", "numbers 0|-1|1 number", "list s element"]),
    (
        6,
        "linsert",
        &["list BEFORE|AFTER element element", "list BEFORE|AFTER element v", "! list v v v"],
    ),
    (5, "lrem", &["list 0|1|-1|2|-2 element", "list s element"]),
    (2, "ltrim", &["list 0|1 -1|-2|100", "list s s"]),
    (
        8,
        "lpos",
        &[
            "list element",
            "list element COUNT few",
            "list element RANK 1|-1|2|-2|0",
            "list element RANK 1|-1|2 COUNT few MAXLEN few",
            "! list element MAXLEN few COUNT",
        ],
    ),
    (
        6,
        "lmpop",
        &[
            "1 list LEFT|RIGHT COUNT,few?",
            "2 list list LEFT|RIGHT COUNT,few?",
            "! 0|3|x list list LEFT",
        ],
    ),
    (
        6,
        "lmove",
        &[
            "list list LEFT|RIGHT LEFT|RIGHT",
            "list list LEFT|RIGHT LEFT|RIGHT",
            "! list list LEFT UP",
        ],
    ),
    (5, "rpoplpush", &["list list"]),
    // Timeouts are short enough to wait out on both servers, and never 0, which blocks forever.
    (3, "blpop", &["list list* 0.01", "! list -1|x", "list list 0.02"]),
    (3, "brpop", &["list list* 0.01", "! list -1|x", "list list 0.02"]),
    (2, "brpoplpush", &["list list 0.01", "! list list -1|x"]),
    (2, "blmove", &["list list LEFT|RIGHT LEFT|RIGHT 0.01", "! list list LEFT UP 0.01"]),
    (
        2,
        "blmpop",
        &["0.01 2 list list LEFT|RIGHT COUNT,few?", "! -1|x 1 list LEFT", "! 0.01 0|2 list LEFT"],
    ),
];

const SETS: &[Row] = &[
    (
        20,
        "sadd",
        &[
            "set element",
            "set element element*",
            "set number number*",
            "set number#",
            "set element#",
        ],
    ),
    (6, "srem", &["set element element*", "set number", "set element#"]),
    (8, "smembers", &["set"]),
    (6, "sismember", &["set element"]),
    (4, "smismember", &["set element element*"]),
    (4, "scard", &["set"]),
    (5, "sinter", &["set set*"]),
    (5, "sunion", &["set set*"]),
    (5, "sdiff", &["set set*"]),
    (4, "sinterstore", &["sets set set*"]),
    (4, "sunionstore", &["sets set set*"]),
    (4, "sdiffstore", &["sets set set*"]),
    (
        4,
        "sintercard",
        &["1 set", "2 set set LIMIT,few?", "! 0|3|x set set", "! 2 set set LIMIT -1"],
    ),
    (5, "smove", &["set set element"]),
    (6, "spop", &["set", "set few", "set s"]),
    (5, "srandmember", &["set", "set s", "set s"]),
    (
        4,
        "sscan",
        &[
            "set 0",
            "set 0 MATCH g",
            "set 0 COUNT s",
            "set 0 MATCH g COUNT few",
            "! set v",
            "! set 0 v|NOVALUES",
        ],
    ),
];

const SORTED_SETS: &[Row] = &[
    (
        28,
        "zadd",
        &[
            "zset score element",
            "zset score,element score,element*",
            "zset NX|XX CH? score,element score,element*",
            "zset XX? GT|LT CH? score,element score,element*",
            "zset NX|XX|GT|LT? INCR score element",
            "zset score,element#",
            "lex 0,element 0,element*",
            "lex 0,element#",
            "! zset NX XX|GT score element",
            "! zset INCR score,element score,element*",
        ],
    ),
    (6, "zincrby", &["zset score element"]),
    (5, "zrem", &["zset element element*", "lex element", "zset element#"]),
    (6, "zscore", &["zset element"]),
    (4, "zmscore", &["zset element element*"]),
    (3, "zcard", &["zset"]),
    (4, "zcount", &["zset from to"]),
    (5, "zrank", &["zset element WITHSCORE?"]),
    (5, "zrevrank", &["zset element WITHSCORE?"]),
    (
        16,
        "zrange",
        &[
            "zset s s REV? WITHSCORES?",
            "zset 0 -1 WITHSCORES",
            "distances 0 -1 WITHSCORES",
            "zset from to BYSCORE LIMIT,s,s? WITHSCORES?",
            "zset to from BYSCORE REV WITHSCORES? LIMIT,s,s?",
            "lex first last BYLEX LIMIT,s,s?",
            "lex last first REV BYLEX LIMIT,s,s?",
            "! zset s s BYLEX|LIMIT|WITHSCORES",
        ],
    ),
    (4, "zrevrange", &["zset s s WITHSCORES?"]),
    (4, "zrangebyscore", &["zset from to WITHSCORES? LIMIT,s,s?"]),
    (4, "zrevrangebyscore", &["zset to from WITHSCORES? LIMIT,s,s?"]),
    (4, "zrangebylex", &["lex first last LIMIT,s,s?"]),
    (4, "zrevrangebylex", &["lex last first LIMIT,s,s?"]),
    (3, "zlexcount", &["lex first last"]),
    (
        5,
        "zrangestore",
        &[
            "zsets zset s s REV?",
            "zsets zset from to BYSCORE LIMIT,s,s?",
            "zsets lex first last BYLEX LIMIT,s,s?",
            "! zsets zset s s WITHSCORES",
        ],
    ),
    (2, "zremrangebyrank", &["zset 0|1 0|1|2", "zset s s"]),
    (2, "zremrangebyscore", &["zset from to"]),
    (2, "zremrangebylex", &["lex first last"]),
    (4, "zpopmin", &["zset", "zset few", "lex"]),
    (4, "zpopmax", &["zset", "zset few", "lex"]),
    (
        4,
        "zmpop",
        &["1 zset MIN|MAX COUNT,few?", "2 zset zset MIN|MAX COUNT,few?", "! 0|3|x zset zset MIN"],
    ),
    (
        5,
        "zunion",
        &[
            "2 source source WITHSCORES?",
            "2 source source WEIGHTS,score,score? AGGREGATE,SUM|MIN|MAX|COUNT? WITHSCORES",
            "! 1|2|3 source source WITHSCORES",
        ],
    ),
    (
        5,
        "zinter",
        &[
            "2 source source WITHSCORES?",
            "2 source source WEIGHTS,score,score? AGGREGATE,SUM|MIN|MAX|COUNT? WITHSCORES",
            "! 0|1|x source WITHSCORES",
        ],
    ),
    (
        4,
        "zdiff",
        &["2 source source WITHSCORES?", "1 source", "! 3 source source source WITHSCORES"],
    ),
    (
        5,
        "zunionstore",
        &[
            "zsets 2 source source",
            "zsets 2 source source WEIGHTS,score,score? AGGREGATE,SUM|MIN|MAX|COUNT?",
            "! zsets 1 source WITHSCORES?",
        ],
    ),
    (
        5,
        "zinterstore",
        &[
            "zsets 2 source source",
            "zsets 2 source source WEIGHTS,score,score? AGGREGATE,SUM|MIN|MAX|COUNT?",
            "! zsets 2 source source WEIGHTS score",
        ],
    ),
    (4, "zdiffstore", &["zsets 2 source source", "zsets 1 source"]),
    (4, "zintercard", &["2 source source LIMIT,few?", "1 source", "! 0|3|x source source"]),
    (5, "zrandmember", &["zset", "zset s", "zset s WITHSCORES"]),
    (
        4,
        "zscan",
        &[
            "zset 0",
            "zset 0 MATCH g",
            "zset 0 COUNT s",
            "zset 0 MATCH g COUNT few",
            "! zset v",
            "! zset 0 v",
        ],
    ),
    (2, "bzpopmin", &["zset zset* 0.01", "! zset -1|x"]),
    (2, "bzpopmax", &["zset zset* 0.01", "! zset -1|x"]),
    (
        2,
        "bzmpop",
        &["0.01 2 zset zset MIN|MAX COUNT,few?", "! -1|x 1 zset MIN", "! 0.01 0|2 zset MAX"],
    ),
];

const STREAMS: &[Row] = &[
    (
        24,
        "xadd",
        &[
            "stream id field v",
            "stream id field,v field,v*",
            "stream id field,v#",
            "stream NOMKSTREAM id field v",
            "stream MAXLEN =? few id field v",
            "stream MINID =? old id field v",
            "stream KEEPREF|DELREF MAXLEN few id field v",
            "stream MINID old ACKED id field v",
            // The result of approximate trimming is unspecified, so trim either everything or
            // nothing.
            "stream MAXLEN ~ 0|100000 LIMIT,few? id field v",
            "stream MINID ~ 0 id field v",
            "! stream MAXLEN 5 LIMIT 5 id field v",
            "! stream old field v",
            "! stream id field",
            "CLOCK * field v",
            "CLOCK IDMP consumer group * field v",
            "CLOCK IDMPAUTO consumer * counter 1",
            "! stream IDMP consumer group id field v",
        ],
    ),
    (4, "xlen", &["stream"]),
    (8, "xrange", &["stream after until", "stream - +", "stream after until COUNT s"]),
    (6, "xrevrange", &["stream until after", "stream + -", "stream until after COUNT s"]),
    (
        8,
        "xread",
        &[
            "COUNT,s? STREAMS stream old",
            "COUNT,s? STREAMS stream stream old old",
            "STREAMS stream stream 0 $",
            "COUNT,few? BLOCK,10? STREAMS stream stream + +|old",
            "BLOCK 10 STREAMS stream old",
            "! STREAMS stream stream 0",
            "! BLOCK -1|x STREAMS stream 0",
            "! COUNT STREAMS stream 0",
        ],
    ),
    (4, "xdel", &["stream old old*", "stream old#", "! stream old", "! stream v"]),
    (
        4,
        "xdelex",
        &[
            "stream KEEPREF|DELREF|ACKED? IDS 2 old old",
            "stream IDS 1 old ACKED",
            "! stream IDS 0|2|x old",
        ],
    ),
    (
        6,
        "xackdel",
        &[
            "stream group KEEPREF|DELREF|ACKED? IDS 3 old old old",
            "! stream group DELREF ACKED IDS 1 old",
        ],
    ),
    (
        3,
        "xtrim",
        &[
            "stream MAXLEN few",
            "stream MINID old KEEPREF|DELREF|ACKED?",
            "stream MAXLEN 0 ACKED",
            "stream MAXLEN ~ 0|100000 LIMIT,few?",
            "! stream MAXLEN -1|x",
        ],
    ),
    (
        2,
        "xsetid",
        &[
            "stream id",
            "stream id ENTRIESADDED 100 MAXDELETEDID old",
            "! stream old",
            "! stream id ENTRIESADDED few",
        ],
    ),
    (
        12,
        "xgroup",
        &[
            "CREATE stream g2|g3|g4|g5 0|$ MKSTREAM",
            "CREATE stream group 0|$ MKSTREAM",
            "CREATE stream g2|g3|g4|g5 old ENTRIESREAD few MKSTREAM",
            "SETID stream group old",
            "SETID stream group 0|$ ENTRIESREAD few",
            "CREATECONSUMER stream group consumer",
            "DELCONSUMER stream group consumer",
            "DESTROY stream g2|g3|g4|g5",
        ],
    ),
    (
        16,
        "xreadgroup",
        &[
            "GROUP group consumer COUNT few STREAMS stream >",
            "GROUP group consumer COUNT few STREAMS stream >",
            "GROUP group consumer COUNT,few? NOACK? STREAMS stream >",
            "GROUP group consumer COUNT,few? STREAMS stream 0|old",
            "GROUP group consumer COUNT few STREAMS stream stream > old",
            "GROUP group consumer BLOCK 10 STREAMS stream >",
            // Only the entries that `XCLAIM` has backdated are idle for this long.
            "GROUP group consumer CLAIM 500000 NOACK? STREAMS stream >|>|0",
            "GROUP group consumer CLAIM 0 STREAMS stream stream > >",
            "! GROUP group consumer CLAIM -1|x STREAMS stream >",
            "! GROUP group consumer STREAMS stream $|+",
        ],
    ),
    (
        8,
        "xnack",
        &[
            "stream group SILENT|FAIL|FATAL IDS 3 old old old RETRYCOUNT,few? FORCE?",
            "stream group SILENT|FAIL|FATAL IDS 1 old FORCE?",
            "! stream group FAIL FORCE? IDS s old old*",
        ],
    ),
    (2, "xcfgset", &["stream IDMP-DURATION,5000? IDMP-MAXSIZE,few?"]),
    (8, "xack", &["stream group old#", "stream group old old*", "! stream group v"]),
    (
        8,
        "xclaim",
        &[
            "stream group consumer 0 old#",
            "stream group consumer 0 old old*",
            "stream group consumer 0 old old* IDLE 1000000 RETRYCOUNT few FORCE? JUSTID?",
            "stream group consumer 500000 old old* JUSTID?",
            "stream group consumer 0 old FORCE LASTID old TIME 1000",
            "! stream group consumer x old",
        ],
    ),
    (
        6,
        "xautoclaim",
        &[
            "stream group consumer 0 0|old COUNT,few? JUSTID?",
            "stream group consumer 500000 0",
            "! stream group consumer 0 0 COUNT 0",
        ],
    ),
    (
        8,
        "xpending",
        &[
            "stream group",
            "stream group after until s",
            "stream group - + 10 consumer?",
            "stream group IDLE 500000 - + 10 consumer?",
            "! stream group IDLE 0 - +",
        ],
    ),
    (
        8,
        "xinfo",
        &[
            "STREAM stream",
            "STREAM stream FULL COUNT,s?",
            "GROUPS stream",
            "CONSUMERS stream group",
            "! v stream",
        ],
    ),
];

const PLACES: &[Row] = &[
    (
        12,
        "geoadd",
        &[
            "geo location place",
            "geo location,place location,place*",
            "geo NX|XX? CH? location,place location,place*",
            "! geo NX XX location place",
            "! geo location",
        ],
    ),
    (8, "geodist", &["geo place place M|KM|FT|MI?", "geo place place", "! geo place place INCH"]),
    (5, "geohash", &["geo place place*", "geo"]),
    (5, "geopos", &["geo place place*", "geo"]),
    (
        12,
        "geosearch",
        &[
            "geo FROMLONLAT location BYRADIUS 500|2000 KM|MI ASC|DESC COUNT,few?",
            "geo FROMLONLAT location BYBOX 900|3000 700|4000 KM WITHCOORD? WITHDIST? WITHHASH? ASC",
            "geo FROMMEMBER place BYRADIUS 2000000 M|FT WITHDIST DESC COUNT,few?",
            "geo FROMMEMBER place BYBOX 3000 2000 KM",
            "geo FROMMEMBER place BYRADIUS 5000 KM COUNT 2 ANY",
            "! geo BYRADIUS 1 KM",
            "! geo FROMMEMBER place BYRADIUS -1|x KM",
            "! geo FROMMEMBER place BYRADIUS 1 KM COUNT 0|-1",
        ],
    ),
    (
        5,
        "geosearchstore",
        &[
            "zsets|geo geo FROMLONLAT location BYRADIUS 500|2000 KM ASC,COUNT,few?",
            "zsets|geo geo FROMMEMBER place BYBOX 3000 2000 KM",
            "distances geo FROMLONLAT location BYRADIUS 500|2000 KM ASC,COUNT,few? STOREDIST",
            "distances geo FROMMEMBER place BYBOX 3000 2000 KM STOREDIST",
            "! zset geo FROMMEMBER place BYBOX 3000 2000 KM WITHDIST",
        ],
    ),
    (
        5,
        "georadius",
        &[
            "geo location 500|2000 KM|MI ASC|DESC WITHCOORD? WITHDIST? WITHHASH? COUNT,few?",
            "geo location 5000 KM",
            "geo location 3000 KM STORE zsets",
            "geo location 3000 KM STOREDIST distances",
            "! geo location 3000 KM STORE zset WITHDIST",
        ],
    ),
    (
        5,
        "georadiusbymember",
        &[
            "geo place 500|2000 KM|MI ASC|DESC WITHCOORD? WITHDIST? WITHHASH? COUNT,few?",
            "geo place 3000 KM STORE zsets",
            "geo place 3000 KM STOREDIST distances",
        ],
    ),
    (
        3,
        "georadius_ro",
        &["geo location 5000 KM ASC WITHDIST?", "! geo location 3000 KM STORE zset"],
    ),
    (3, "georadiusbymember_ro", &["geo place 5000 KM ASC WITHDIST?"]),
];

// In Redis, a single-key `PFCOUNT` caches its result in the value, whereas in Quorate it is
// read-only. That form therefore uses a key that no other command reads.
const HYPERLOGLOGS: &[Row] = &[
    (
        12,
        "pfadd",
        &["hll element", "hll element element*", "hll", "hll element#", "COUNTED element element*"],
    ),
    (8, "pfcount", &["hll hll hll hll*", "COUNTED"]),
    (5, "pfmerge", &["hll hll*", "hll"]),
    // The stored bytes must match Redis's format.
    (5, "get", &["hll"]),
    (3, "strlen", &["hll"]),
    (2, "pfdebug", &["GETREG|DECODE|ENCODING|TODENSE hll", "ENCODING|DECODE hll", "! v hll"]),
    (1, "pfselftest", &["! v"]),
];
