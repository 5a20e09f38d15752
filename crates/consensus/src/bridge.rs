//! Forwards the raft crate's slog output to our log, under the target `raft`.
//!
//! The crate is verbose: one election logs several `info` lines. Each level is therefore lowered by
//! one. Events that matter to operators, such as a new leader, are logged by the code that handles
//! them.

use slog::{Drain, KV, OwnedKVList, Record, Serializer};
use std::fmt::{self, Write};

const TARGET: &str = "raft";

/// Returns a logger for one replica.
pub(crate) fn logger() -> slog::Logger {
    slog::Logger::root(Bridge, slog::o!())
}

struct Bridge;

impl Drain for Bridge {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), slog::Never> {
        let level = match level(record.level()) {
            // The node reports a lost quorum once for all partitions.
            log::Level::Info if record.msg().to_string().starts_with("stepped down") => {
                log::Level::Debug
            }
            level => level,
        };
        if log::log_enabled!(target: TARGET, level) {
            let mut pairs = Pairs(String::new());
            // Writing to a string cannot fail. A value that fails to format is omitted.
            let _ = record.kv().serialize(record, &mut pairs);
            let _ = values.serialize(record, &mut pairs);
            log::log!(target: TARGET, level, "{}{}", record.msg(), pairs.0);
        }
        Ok(())
    }
}

fn level(level: slog::Level) -> log::Level {
    match level {
        slog::Level::Critical => log::Level::Error,
        slog::Level::Error => log::Level::Warn,
        slog::Level::Warning => log::Level::Info,
        slog::Level::Info => log::Level::Debug,
        slog::Level::Debug | slog::Level::Trace => log::Level::Trace,
    }
}

/// A serializer that appends `, key value` for each pair.
struct Pairs(String);

impl Serializer for Pairs {
    fn emit_arguments(&mut self, key: slog::Key, value: &fmt::Arguments<'_>) -> slog::Result {
        write!(self.0, ", {key} {value}").map_err(slog::Error::from)
    }
}
