//! The Redis commands, options and settings that Quorate lacks, each with the alternative that its
//! error reply names. The tables are consulted only for a name that would be rejected anyway.

use super::argv::Argv;
use quorate_store::glob;

pub(crate) const DURABILITY: &str = "persistence is set per table by `durability` in cluster.yaml";
pub(crate) const NO_RDB: &str =
    "nodes keep no RDB files: set `durability` in cluster.yaml, or run admin export";
pub(crate) const NO_REPLICATION: &str = "a Redis replica cannot follow this cluster; copy the data \
     with `quorate admin export`, or with `redis-cli --rdb` of version 6.2 or later";
pub(crate) const NO_REPLICAS: &str = "replication is set per table by `replicas` in cluster.yaml";
pub(crate) const DEFRAG: &str = "memory is always defragmented, and needs no tuning";
pub(crate) const IN_FILE: &str = "change cluster.yaml, and restart";
pub(crate) const NO_CLUSTER_MODE: &str = "ERR This instance has cluster support disabled";
const MEMBERSHIP: &str = "nodes and slots are set by `nodes` and `partitions` in cluster.yaml";

/// Comma-separated command names, and what to do instead.
pub(crate) const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "BGREWRITEAOF",
        "writes are logged continuously; use CLUSTER SNAPSHOT to compact the log, or \
         `quorate admin backup` for a copy",
    ),
    (
        "REPLICAOF, SLAVEOF",
        "replicate from Redis with `quorate admin follow redis://HOST:PORT`; between \
         Quorate nodes, set `replicas` in cluster.yaml",
    ),
    ("CLUSTER REPLICATE", "set `replicas` in cluster.yaml"),
    ("PSYNC", NO_REPLICATION),
    ("CLIENT IMPORT-SOURCE", "copy data with SCAN, DUMP and RESTORE"),
    ("FAILOVER, CLUSTER FAILOVER", "failover is automatic; use CLUSTER TRANSFER to move a leader"),
    ("RESTORE-ASKING", "use RESTORE"),
    ("ASKING, CLIENT CAPA", "every node serves every key, so send the command directly"),
    (
        "CLUSTER MEET, CLUSTER FORGET, CLUSTER RESET, CLUSTER SAVECONFIG, CLUSTER BUMPEPOCH, \
         CLUSTER SET-CONFIG-EPOCH",
        "list the nodes in cluster.yaml",
    ),
    (
        "CLUSTER ADDSLOTS, CLUSTER ADDSLOTSRANGE, CLUSTER DELSLOTS, CLUSTER DELSLOTSRANGE, \
         CLUSTER FLUSHSLOTS, CLUSTER FLUSHSLOT, CLUSTER SETSLOT, CLUSTER MIGRATION, \
         CLUSTER MIGRATESLOTS, CLUSTER GETSLOTMIGRATIONS, CLUSTER CANCELSLOTMIGRATIONS, \
         CLUSTER SYNCSLOTS, TRIMSLOTS",
        "slots follow from `partitions` in cluster.yaml; use CLUSTER TRANSFER to move a leader",
    ),
    (
        "CLUSTER REPLICAS, CLUSTER SLAVES, CLUSTER MYSHARDID, CLUSTER LINKS, \
         CLUSTER COUNT-FAILURE-REPORTS, CLUSTER SLOT-STATS",
        "use CLUSTER SHARDS on the cluster port, or `quorate admin status`",
    ),
    ("CLUSTERSCAN", "use SCAN, which covers the cluster"),
    ("SENTINEL", "connect to the `sentinel` port that cluster.yaml gives a node"),
    ("COMMANDLOG", "use SLOWLOG"),
    ("SCRIPT SHOW", "use functions, whose source FUNCTION LIST WITHCODE returns"),
    ("HOTKEYS", "use `redis-cli --hotkeys`"),
    (
        "ARCOUNT, ARDEL, ARDELRANGE, ARGET, ARGETRANGE, ARGREP, ARINFO, ARINSERT, ARLASTITEMS, \
         ARLEN, ARMGET, ARMSET, ARNEXT, AROP, ARRING, ARSCAN, ARSEEK, ARSET",
        "use a list or a hash instead of an array",
    ),
    (
        "VADD, VCARD, VDIM, VEMB, VGETATTR, VINFO, VISMEMBER, VLINKS, VRANDMEMBER, VRANGE, VREM, \
         VSETATTR, VSIM",
        "keep vector sets in Redis",
    ),
];

/// Rows of glob patterns for the commands of the modules that Redis 8 includes, and the advice.
const MODULES: &[(&str, &str)] = &[
    ("ft.hybrid", "filter a KNN query of FT.SEARCH, or merge two searches in the application"),
    ("ft.sug*", "use a prefix query, such as FT.SEARCH index word*"),
    ("ft.spellcheck ft.dict*", "use fuzzy terms, such as %word%"),
    ("ft.syn*", "list the synonyms in the query, as in (car|automobile)"),
    ("ft.tagvals", "use FT.AGGREGATE with GROUPBY"),
    ("ft.config", "pass DIALECT and TIMEOUT with each query"),
    ("ft.drop", "use FT.DROPINDEX"),
    ("ft.*", "use FT.SEARCH, FT.AGGREGATE and FT.INFO"),
    ("ts.*", "use a stream or a sorted set instead of a time series"),
    (
        "cf.* cms.* topk.* tdigest.*",
        "use a Bloom filter, a set, a sorted set, a bitmap or a HyperLogLog",
    ),
];

/// Builds the error for an option that Quorate lacks.
macro_rules! lacks {
    ($option:literal, $alternative:literal) => {
        concat!("ERR syntax error, Quorate does not support ", $option, ": ", $alternative)
    };
}

pub(crate) const BYPOLYGON: &str = lacks!("BYPOLYGON", "use BYBOX, and filter the result");
pub(crate) const HSETEX_CONDITION: &str =
    lacks!("NX or XX in HSETEX", "use FNX or FXX, or check EXISTS in a script");
pub(crate) const JSON_FORMAT: &str = lacks!("FORMAT", "omit it, and parse the JSON text");
pub(crate) const NOSCORES: &str = lacks!("NOSCORES", "omit it, and skip the scores in the reply");
pub(crate) const SHUTDOWN_MODE: &str =
    lacks!("SAFE or FAILOVER", "use plain SHUTDOWN, which first transfers the node's leaderships");

/// Rows of space-separated glob patterns, and the advice for names that match one. The first
/// matching row applies.
const SETTINGS: &[(&str, &str)] = &[
    ("aof[-_]* append* auto-aof-* no-appendfsync-on-rewrite", DURABILITY),
    ("rdb* bgsave[-_]*", NO_RDB),
    ("primary* dual-channel-* propagation-*", NO_REPLICAS),
    ("repl-* replica-* replicaof slave* master* min-replicas-* min-slaves-*", NO_REPLICAS),
    ("cluster-* slot-migration-* availability-zone", MEMBERSHIP),
    ("active-defrag-*", DEFRAG),
    ("tls-*", "set `tls` in cluster.yaml"),
    ("aclfile", "set `acl_file` in cluster.yaml"),
    ("protected-mode", "set `requirepass`, or `insecure` in cluster.yaml"),
    ("databases", "there are always 16 tables"),
    ("io-threads*", "set `threads` in cluster.yaml, and restart"),
    ("unixsocket*", "set `unixsocket` and `unixsocketperm` in cluster.yaml, and restart"),
    ("commandlog-*", "use `slowlog-log-slower-than` and `slowlog-max-len`"),
    ("log-*", "set `log.format` in cluster.yaml, and restart"),
    ("array-*", "use a list or a hash instead of an array"),
    ("stream-idmp-*", "set the limits of each stream with XCFGSET"),
    ("key-memory-histograms", "use `redis-cli --memkeys`"),
    ("rdma-* mptcp socket-mark-id bind-source-addr", "use plain TCP, and route it in the kernel"),
    ("bf-*", "give the options to BF.RESERVE or BF.INSERT"),
    ("search-* search.* json.* ts-* cf-* vset-*", "there are no modules, so omit the setting"),
    ("logfile syslog-* crash-*", "a node logs to standard error, so redirect that"),
    (
        "daemonize pidfile supervised oom-score-adj* *[-_]cpulist *proc-title* shutdown-*",
        "configure the process in a service manager such as systemd",
    ),
    (
        "active-expire-effort maxmemory-eviction-tenacity set-max-listpack-* sanitize-dump-payload \
         tcp-backlog jemalloc-bg-thread disable-thp enable-* locale-collate slowlog-entry-* \
         always-show-logo extended-redis-compatibility hash-seed hide-user-data-from-log \
         ignore-warnings import-mode lookahead max-new-* prefetch-*",
        "this behaviour is not configurable, so omit the setting",
    ),
];

/// Returns the upper-case names of the commands that Quorate lacks. A space precedes a subcommand.
pub fn names() -> impl Iterator<Item = &'static str> {
    UNSUPPORTED.iter().flat_map(|(names, _)| names.split(", "))
}

/// Returns the error for a command of Redis or Valkey that Quorate lacks, or `None` if the name is
/// unknown to them too. `is_cluster_mode` is whether the client is on the cluster port.
#[cold]
pub fn error(argv: Argv<'_>, is_cluster_mode: bool) -> Option<String> {
    let is_requested = |name: &&str| {
        let mut args = name.split(' ').enumerate();
        args.all(|(at, arg)| argv.get(at).eq_ignore_ascii_case(arg.as_bytes()))
    };
    let listed = UNSUPPORTED.iter().find_map(|(names, alternative)| {
        Some((names.split(", ").find(is_requested)?.to_owned(), *alternative))
    });
    let (name, alternative) = listed.or_else(|| {
        let alternative = advice(MODULES, argv.name())?;
        Some((argv.name().to_ascii_uppercase().escape_ascii().to_string(), alternative))
    })?;
    if !is_cluster_mode && (name == "ASKING" || name.starts_with("CLUSTER ")) {
        return Some(NO_CLUSTER_MODE.to_owned());
    }
    // Libraries recognise a missing feature by the start of Redis's error.
    let kind = if name.contains(' ') { "subcommand" } else { "command" };
    Some(format!("ERR unknown {kind} '{name}', which Quorate does not support: {alternative}"))
}

/// Returns the error for Valkey's further filters of `CLIENT LIST` and `CLIENT KILL`, if an
/// argument names one.
pub(crate) fn client_filter<'a>(args: impl IntoIterator<Item = &'a [u8]>) -> Option<&'static str> {
    const FILTERS: &[(&str, &str)] = &[(
        "addr capa db flags idle ip laddr lib-name lib-ver maxage name not-* skipme user",
        lacks!("this filter", "filter the output of CLIENT LIST, and select clients by ID"),
    )];
    args.into_iter().step_by(2).find_map(|name| advice(FILTERS, name))
}

/// Returns the error for a subcommand of `DEBUG` that tools and test suites use.
pub(crate) fn debug(subcommand: &[u8]) -> Option<String> {
    const SUBCOMMANDS: &[(&str, &str)] = &[
        ("reload loadaof restart", "restart the node, which then loads its snapshots and its log"),
        ("object sdslen listpack quicklist htstats*", "use OBJECT ENCODING and MEMORY USAGE"),
        ("digest digest-value", "use DIGEST, or `quorate admin status --verify`"),
        ("populate", "write the keys with a script, or with `quorate --role bench`"),
    ];
    let alternative = advice(SUBCOMMANDS, subcommand)?;
    let name = subcommand.escape_ascii();
    Some(format!("ERR unknown subcommand '{name}', which Quorate does not support: {alternative}"))
}

/// Returns the alternative to an unsupported Redis setting, or `None` for any other name.
pub(crate) fn setting(name: &[u8]) -> Option<&'static str> {
    advice(SETTINGS, name)
}

/// Returns the advice of the first row with a pattern that matches `name`.
fn advice(rows: &[(&str, &'static str)], name: &[u8]) -> Option<&'static str> {
    /// No name in Redis is longer. The limit bounds the cost of matching, and the error's length.
    const NAME_BYTES_MAX: usize = 64;
    let matches = |pattern: &str| glob::matches(pattern.as_bytes(), name, true);
    let row = rows.iter().find(|row| name.len() <= NAME_BYTES_MAX && row.0.split(' ').any(matches));
    row.map(|(_, advice)| *advice)
}
