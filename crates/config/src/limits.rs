//! Limits on the resources that clients can consume.

use std::time::Duration;

/// The size, count and time limits of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    /// The maximum length of a key. Default: 64 KiB.
    pub key: usize,
    /// The maximum length of a value, or of any single argument. Default: a 32nd of the available
    /// memory, and at most 64 MiB.
    pub value: usize,
    /// The maximum number of arguments in a command. Default: one for every 2 KiB of the available
    /// memory, and at most 1,048,576.
    pub arguments: usize,
    /// The maximum length of an inline (plain text, not RESP-encoded) command. Default: 64 KiB.
    pub inline: usize,
    /// The maximum size of a client's unprocessed input, and therefore of one command. Default: a
    /// 32nd of the available memory, at least 1 MiB more than `value`, and at most 1 GiB.
    pub query_buffer: usize,

    /// The maximum number of commands from one connection that are served together. Further
    /// commands are not read until then. Default: 4,096.
    pub pipeline: usize,
    /// The maximum size of a command, or of a transaction's commands, that spans several
    /// partitions. Default: as for `query_buffer`, but at most 128 MiB.
    pub transaction: usize,
    /// The maximum memory, in bytes, for a node's tables, or 0 for no limit. Default: 60% of the
    /// available memory, or half if that is less than 1 GiB.
    pub memory: usize,
    /// The maximum number of client connections per node. Default: 10,000.
    pub connections: usize,
    /// The highest value that `CONFIG SET maxclients` accepts, which depends on the machine's
    /// resources.
    pub connections_max: usize,
    /// The maximum number of HTTP connections per node. Default: 256.
    pub http_connections: usize,
    /// The idle timeout of a connection. Default: 0, which means no timeout.
    pub idle: Duration,

    /// The maximum memory that a backup may use on a node to preserve data that has changed since
    /// the backup's point in time. Beyond it, the backup fails. Default: an eighth of the available
    /// memory, and at most 1 GiB.
    pub backup: usize,
    /// The maximum time that a client may leave its replies unread. Default: 300 s.
    pub output_timeout: Duration,
    /// The maximum time that a request waits for keys locked by a transaction. Default: 5 s.
    pub lock_wait: Duration,
    /// The maximum time that a request waits for a partition to have a leader. With 0, the request
    /// fails immediately. Default: 5 s.
    pub failover_wait: Duration,

    /// The maximum run time of a script, after which it is aborted without effect. Default: 30 s.
    pub script_time: Duration,
    /// The time allowed for a client's TLS handshake and login. Default: 30 s.
    pub login: Duration,
}

impl Limits {
    /// Returns the default limits of a node with `memory` bytes available. `memory` is 0 if the
    /// amount is unknown.
    ///
    /// A replicated write needs about ten times its size in buffers. One request of a 32nd of the
    /// memory therefore still fits beside full tables.
    pub(crate) fn fitted_to(memory: u64) -> Limits {
        let limits = Limits::default();
        let request = match usize::try_from(memory / 32) {
            Ok(0) | Err(_) => return limits,
            Ok(bytes) => (bytes >> 20).max(1) << 20,
        };
        let (query_buffer, transaction) =
            (limits.query_buffer.min(request), limits.transaction.min(request));
        // Each key of a command across partitions needs locks and log records.
        let arguments = limits.arguments.min(request / 64);
        // The code and the threads take a larger part of a small node.
        let memory = if memory < 1 << 30 {
            memory / 2
        } else {
            quorate_base::size::Size::Percent(60).bytes(memory)
        } as usize;
        let backup = limits.backup.min(4 * request);
        Limits { query_buffer, transaction, arguments, memory, backup, ..limits }
            .with_value(limits.value.min(request))
    }

    /// Sets the maximum length of a value, and enlarges the limits on requests to hold one.
    pub(crate) fn with_value(self, value: usize) -> Limits {
        let request = quorate_base::size::request_bytes_for(value);
        let transaction = self.transaction.max(request.min(Limits::default().transaction));
        Limits { value, query_buffer: self.query_buffer.max(request), transaction, ..self }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            key: 64 << 10,
            value: 64 << 20,
            arguments: 1 << 20,
            inline: 64 << 10,
            query_buffer: 1 << 30,
            pipeline: 4096,
            transaction: 128 << 20,
            memory: 0,
            connections: 10_000,
            connections_max: 1_000_000,
            http_connections: 256,
            backup: 1 << 30,
            idle: Duration::ZERO,
            output_timeout: Duration::from_secs(300),
            lock_wait: Duration::from_secs(5),
            failover_wait: Duration::from_secs(5),

            login: Duration::from_secs(30),
            script_time: Duration::from_secs(30),
        }
    }
}
