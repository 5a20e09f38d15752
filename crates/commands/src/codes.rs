//! The opcodes, which identify commands in requests to partitions and in their logs.
//!
//! An opcode must never change or be reused, because old logs must replay identically. A test
//! compares the command table with the record in `codes.txt`.

use quorate_batch::OpCode;

/// Defines opcodes. A data type may do that in its own module, because a duplicate is a compile error.
macro_rules! opcodes {
    ($($name:ident = $code:literal,)*) => {
        $(pub(crate) const $name: quorate_batch::OpCode = quorate_batch::OpCode($code);)*
    };
}
pub(crate) use opcodes;

opcodes! {
    // Strings and bitmaps
    APPEND = 1, DECR = 2, DECRBY = 3, GET = 4, GETDEL = 5, GETEX = 6, GETRANGE = 7, GETSET = 8,
    INCR = 9, INCRBY = 10, INCRBYFLOAT = 11, MGET = 12, MSET = 13, MSETNX = 14, PSETEX = 15,
    SET = 16, SETEX = 17, SETNX = 18, SETRANGE = 19, STRLEN = 20, SUBSTR = 21, LCS = 22,
    BITCOUNT = 23, BITFIELD = 24, BITFIELD_RO = 25, BITOP = 26, BITPOS = 27, GETBIT = 28,
    SETBIT = 29, DELEX = 30, DELIFEQ = 31, DIGEST = 32, MSETEX = 33, INCREX = 34,

    // Keys of any type
    DEL = 40, EXISTS = 41, EXPIRE = 42, EXPIREAT = 43, EXPIRETIME = 44, PERSIST = 45, PEXPIRE = 46,
    PEXPIREAT = 47, PEXPIRETIME = 48, PTTL = 49, TOUCH = 50, TTL = 51, TYPE = 52, UNLINK = 53,
    KEYS = 54, RANDOMKEY = 55, SCAN = 56, COPY = 57, MOVE = 58, RENAME = 59, RENAMENX = 60,
    SWAPDB = 61, OBJECT_ENCODING = 62, OBJECT_FREQ = 63, OBJECT_IDLETIME = 64, OBJECT_REFCOUNT = 65,
    SORT = 66, SORT_RO = 67, DUMP = 68, RESTORE_NATIVE = 69, RESTORE = 70,

    // The server and the cluster
    DBSIZE = 80, FLUSHALL = 81, FLUSHDB = 82, MEMORY_USAGE = 90, CLUSTER_COUNTKEYSINSLOT = 91,
    CLUSTER_GETKEYSINSLOT = 92, CLUSTER_IMAGE = 93, CLUSTER_BACKUP = 94, CLUSTER_RELEASE = 95,
    CLUSTER_HOLD = 97, CLUSTER_UNHOLD = 98, CLUSTER_HOLDS = 99,

    // Hashes
    HGET = 100, HSET = 101, HMSET = 102, HSETNX = 103, HMGET = 104, HGETALL = 105, HKEYS = 106,
    HVALS = 107, HLEN = 108, HSTRLEN = 109, HEXISTS = 110, HDEL = 111, HINCRBY = 112,
    HINCRBYFLOAT = 113, HRANDFIELD = 114, HSCAN = 115, HEXPIRE = 116, HPEXPIRE = 117,
    HEXPIREAT = 118, HPEXPIREAT = 119, HTTL = 120, HPTTL = 121, HEXPIRETIME = 122,
    HPEXPIRETIME = 123, HPERSIST = 124, HGETDEL = 125, HGETEX = 126, HSETEX = 127,

    // Lists
    LLEN = 150, LPUSH = 151, RPUSH = 152, LPOP = 153, RPOP = 154, LPUSHX = 155, RPUSHX = 156,
    LRANGE = 157, LINDEX = 158, LSET = 159, LINSERT = 160, LREM = 161, LTRIM = 162, LPOS = 163,
    LMOVE = 164, RPOPLPUSH = 165, LMPOP = 166,

    // Sets
    SADD = 200, SISMEMBER = 201, SREM = 202, SCARD = 203, SMISMEMBER = 204, SMEMBERS = 205,
    SMOVE = 206, SPOP = 207, SRANDMEMBER = 208, SINTER = 209, SINTERCARD = 210, SINTERSTORE = 211,
    SUNION = 212, SUNIONSTORE = 213, SDIFF = 214, SDIFFSTORE = 215, SSCAN = 216,

    // Sorted sets
    ZADD = 230, ZSCORE = 231, ZREM = 232, ZCARD = 233, ZINCRBY = 234, ZMSCORE = 235, ZRANK = 236,
    ZREVRANK = 237, ZCOUNT = 238, ZLEXCOUNT = 239, ZRANGE = 240, ZREVRANGE = 241,
    ZRANGEBYSCORE = 242, ZREVRANGEBYSCORE = 243, ZRANGEBYLEX = 244, ZREVRANGEBYLEX = 245,
    ZRANGESTORE = 246, ZREMRANGEBYRANK = 247, ZREMRANGEBYSCORE = 248, ZREMRANGEBYLEX = 249,
    ZPOPMIN = 250, ZPOPMAX = 251, ZMPOP = 252, ZRANDMEMBER = 253, ZSCAN = 254, ZUNION = 255,
    ZINTER = 256, ZDIFF = 257, ZUNIONSTORE = 258, ZINTERSTORE = 259, ZDIFFSTORE = 260,
    ZINTERCARD = 261, FILL = 262,

    // Streams
    XADD = 290, XDEL = 291, XLEN = 292, XRANGE = 293, XREVRANGE = 294, XREAD = 295, XTRIM = 296,
    XSETID = 297, XGROUP_CREATE = 298, XGROUP_CREATECONSUMER = 299, XGROUP_DELCONSUMER = 300,
    XGROUP_DESTROY = 301, XGROUP_SETID = 302, XREADGROUP = 303, XACK = 304, XCLAIM = 305,
    XAUTOCLAIM = 306, XPENDING = 307, XINFO_CONSUMERS = 308, XINFO_GROUPS = 309, XINFO_STREAM = 310,
    XACKDEL = 311, XDELEX = 312, XNACK = 313, XCFGSET = 314, XIDMPRECORD = 315,

    // Geospatial indexes and HyperLogLogs
    GEOADD = 330, GEODIST = 331, GEOHASH = 332, GEOPOS = 333, GEORADIUS = 334, GEORADIUS_RO = 335,
    GEORADIUSBYMEMBER = 336, GEORADIUSBYMEMBER_RO = 337, GEOSEARCH = 338, GEOSEARCHSTORE = 339,
    PFADD = 350, PFCOUNT = 351, PFDEBUG = 352, PFMERGE = 353,

    // Blocking commands and transactions
    BLPOP = 360, BRPOP = 361, BLMOVE = 362, BRPOPLPUSH = 363, BLMPOP = 364, BZPOPMIN = 365,
    BZPOPMAX = 366, BZMPOP = 367, GUARD = 378, WAIT_IN_QUEUE = 379, GUARDED = 380, POP_RUN = 381,
    WATCH = 400, UNWATCH = 401,

    // Eventual tables
    V_GET = 450, V_SET = 451, V_DEL = 452, MERGE = 453, LEAVES = 455,
    KEYS_BELOW = 456, HELD = 457, V_MERGE = 459, COLLECT = 460, SUMMARY = 461,

    // Scripts and the catalog
    EFFECT = 470, GROWING_EFFECT = 471,
    READ_CATALOG = 475, CHANGE_CATALOG = 476,

    // Migration
    CLUSTER_CHECKPOINT = 490, FENCED = 491, CLUSTER_FENCE = 492, CLUSTER_FENCES = 493,
    FENCED_ADD = 494,

    // Splits and merges
    SEAL = 495, CANCEL_SEAL = 496,

    // The archive
    CUT = 497, READ_LOG = 498, REPLAY = 499, COUNT_KEYS = 500, FENCED_MSET = 501,

    // Receipts
    QUERY_RECEIPT = 502, RELEASE_RECEIPTS = 503, FENCE_WINDOW = 504,
}

/// The opcode that runs a script on a Bucket.
pub const CALL: OpCode = OpCode(472);
/// The opcode that runs a read-only script on a Bucket. The operation is safe to retry.
pub const READ_ONLY_CALL: OpCode = OpCode(473);
/// The opcode that stops a long-running script on a node.
pub const KILL: OpCode = OpCode(474);
/// The opcode that revokes the leases of all script caches on a node.
pub const REVOKE: OpCode = OpCode(477);
