//! The Redis commands and settings that Quorate lacks, each with the alternative that its error
//! reply names. The tables are consulted only for a name that would be rejected anyway.

use quorate_store::glob;

pub(crate) const DURABILITY: &str = "persistence is set per table by `durability` in cluster.yaml";
pub(crate) const NO_RDB: &str =
    "there are no RDB files: set `durability` in cluster.yaml, or run admin backup";
pub(crate) const NO_REPLICAS: &str = "replication is set per table by `replicas` in cluster.yaml";
pub(crate) const NO_DEFRAG: &str =
    "memory is not defragmented: restart one node at a time to compact it";
pub(crate) const IN_FILE: &str = "change cluster.yaml, and restart";
const MEMBERSHIP: &str = "nodes and slots are set by `nodes` and `partitions` in cluster.yaml";
const TRANSFER: &str = "failover is automatic, and admin transfer-leader moves a leader";

/// Rows of space-separated glob patterns, and the advice for names that match one. The first
/// matching row applies.
type Alternatives = &'static [(&'static str, &'static str)];

/// A subcommand is written as `container|subcommand`.
const COMMANDS: Alternatives = &[
    ("save bgsave", NO_RDB),
    ("bgrewriteaof", "the log is compacted automatically, or by admin snapshot"),
    ("replicaof slaveof sync psync replconf", NO_REPLICAS),
    ("cluster|replicas cluster|replicate cluster|slaves", NO_REPLICAS),
    ("failover cluster|failover", TRANSFER),
    ("migrate restore-asking", "copy keys with DUMP and RESTORE"),
    ("asking", "slots never migrate, so send the command directly"),
    ("module module|load* module|unload", "modules cannot be loaded, so use FUNCTION LOAD"),
    ("cluster|links cluster|count-failure-reports", "run admin status"),
    (
        "cluster|addslots* cluster|delslots* cluster|flushslots cluster|setslot cluster|meet \
         cluster|forget cluster|reset cluster|*epoch cluster|saveconfig",
        MEMBERSHIP,
    ),
];

const SETTINGS: Alternatives = &[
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

/// Returns the alternative to an unsupported Redis command, or `None` for any other name.
pub(crate) fn command(name: &[u8]) -> Option<&'static str> {
    find(COMMANDS, name)
}

/// Returns the alternative to an unsupported Redis setting, or `None` for any other name.
pub(crate) fn setting(name: &[u8]) -> Option<&'static str> {
    find(SETTINGS, name)
}

fn find(rows: Alternatives, name: &[u8]) -> Option<&'static str> {
    /// No name in Redis is longer. The limit bounds the cost of matching, and the error's length.
    const NAME_BYTES_MAX: usize = 64;
    let matches = |pattern: &str| glob::matches(pattern.as_bytes(), name, true);
    let row = rows.iter().find(|row| name.len() <= NAME_BYTES_MAX && row.0.split(' ').any(matches));
    row.map(|(_, advice)| *advice)
}

#[cfg(test)]
mod tests {
    use crate::argv::ArgvBuf;
    use crate::reply::Reply;

    #[test]
    fn errors_keep_the_prefix_of_redis_and_name_the_alternative() {
        let (mut command, mut subcommand) = (Vec::new(), Vec::new());
        let words = ArgvBuf::from_iter(["BgSave"]);
        crate::unknown_command(words.argv(), &mut Reply::new(&mut command, false));
        let expected =
            format!("-ERR unknown command 'BgSave', not supported: {}\r\n", super::NO_RDB);
        assert_eq!(String::from_utf8_lossy(&command), expected);
        crate::unknown_subcommand("cluster", b"MEET", &mut Reply::new(&mut subcommand, false));
        let expected =
            format!("-ERR unknown subcommand 'MEET', not supported: {}\r\n", super::MEMBERSHIP);
        assert_eq!(String::from_utf8_lossy(&subcommand), expected);
    }
}
