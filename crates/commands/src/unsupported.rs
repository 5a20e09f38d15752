//! The Redis commands and settings that Quorate lacks, each with the alternative that its error
//! reply names. The tables are consulted only for a name that would be rejected anyway.

use super::argv::Argv;
use quorate_store::glob;

pub(crate) const DURABILITY: &str = "persistence is set per table by `durability` in cluster.yaml";
pub(crate) const NO_RDB: &str =
    "nodes keep no RDB files: set `durability` in cluster.yaml, or run admin export";
pub(crate) const NO_REPLICATION: &str = "a Redis replica cannot follow this cluster; copy the data \
     with `quorate --role admin export`, or with `redis-cli --rdb` of version 6.2 or later";
pub(crate) const NO_REPLICAS: &str = "replication is set per table by `replicas` in cluster.yaml";
pub(crate) const NO_DEFRAG: &str =
    "memory is not defragmented: restart one node at a time to compact it";
pub(crate) const IN_FILE: &str = "change cluster.yaml, and restart";
const MEMBERSHIP: &str = "nodes and slots are set by `nodes` and `partitions` in cluster.yaml";

/// Comma-separated command names, and what to do instead.
pub(crate) const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "BGREWRITEAOF",
        "writes are logged continuously; use CLUSTER SNAPSHOT to compact the log, or \
         `quorate --role admin backup` for a copy",
    ),
    ("REPLICAOF, SLAVEOF, CLUSTER REPLICATE", "set `replicas` in cluster.yaml"),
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
        "use CLUSTER SHARDS, or `quorate --role admin status`",
    ),
    ("CLUSTERSCAN", "use SCAN, which covers the cluster"),
    ("SENTINEL", "connect to the `sentinel` port that cluster.yaml gives a node"),
    ("COMMANDLOG", "use SLOWLOG"),
    ("SCRIPT SHOW", "use functions, whose source FUNCTION LIST WITHCODE returns"),
    ("HOTKEYS", "use `redis-cli --hotkeys`"),
    ("INCREX", "use INCRBY and EXPIRE in MULTI or a script"),
    ("XNACK", "use XCLAIM with IDLE to offer an entry to other consumers"),
    ("XCFGSET, XIDMPRECORD", "give XADD an explicit ID to make it idempotent"),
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

/// Rows of space-separated glob patterns, and the advice for names that match one. The first
/// matching row applies.
const SETTINGS: &[(&str, &str)] = &[
    ("aof[-_]* append* auto-aof-* no-appendfsync-on-rewrite", DURABILITY),
    ("rdb* bgsave[-_]*", NO_RDB),
    ("repl-* replica-* replicaof slave* master* min-replicas-* min-slaves-*", NO_REPLICAS),
    ("cluster-*", MEMBERSHIP),
    ("active-defrag-*", NO_DEFRAG),
    ("tls-*", "set `tls` in cluster.yaml"),
    ("aclfile", "set `acl_file` in cluster.yaml"),
    ("protected-mode", "set `requirepass`, or `insecure` in cluster.yaml"),
    ("databases", "there are always 16 tables"),
    ("io-threads*", "set `threads` in cluster.yaml, and restart"),
    ("maxmemory-clients", "set `limits.query_buffer` and `limits.output_buffer` in cluster.yaml"),
    ("logfile syslog-* crash-*", "a node logs to standard error, so redirect that"),
    (
        "daemonize pidfile supervised oom-score-adj* *[-_]cpulist *proc-title* shutdown-*",
        "configure the process in a service manager such as systemd",
    ),
    (
        "active-expire-effort maxmemory-eviction-tenacity set-max-listpack-* sanitize-dump-payload \
         tcp-backlog jemalloc-bg-thread disable-thp enable-* locale-collate slowlog-entry-*",
        "this behaviour is not configurable, so omit the setting",
    ),
];

/// Returns the upper-case names of the commands that Quorate lacks. A space precedes a subcommand.
pub fn names() -> impl Iterator<Item = &'static str> {
    UNSUPPORTED.iter().flat_map(|(names, _)| names.split(", "))
}

/// Returns the error for a command of Redis or Valkey that Quorate lacks, or `None` if the name is
/// unknown to them too.
#[cold]
pub fn error(argv: Argv<'_>) -> Option<String> {
    let is_requested = |name: &&str| {
        let mut args = name.split(' ').enumerate();
        args.all(|(at, arg)| argv.get(at).eq_ignore_ascii_case(arg.as_bytes()))
    };
    UNSUPPORTED.iter().find_map(|(names, alternative)| {
        let name = names.split(", ").find(is_requested)?;
        // Libraries recognise a missing feature by the start of Redis's error.
        let kind = if name.contains(' ') { "subcommand" } else { "command" };
        Some(format!("ERR unknown {kind} '{name}', which Quorate does not support: {alternative}"))
    })
}

/// Returns the alternative to an unsupported Redis setting, or `None` for any other name.
pub(crate) fn setting(name: &[u8]) -> Option<&'static str> {
    /// No name in Redis is longer. The limit bounds the cost of matching, and the error's length.
    const NAME_BYTES_MAX: usize = 64;
    let matches = |pattern: &str| glob::matches(pattern.as_bytes(), name, true);
    let row =
        SETTINGS.iter().find(|row| name.len() <= NAME_BYTES_MAX && row.0.split(' ').any(matches));
    row.map(|(_, advice)| *advice)
}
