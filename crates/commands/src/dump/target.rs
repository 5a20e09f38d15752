//! The servers for which an RDB file can be written, and the features of their formats.

use std::fmt;

/// The oldest server that must be able to load an RDB file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbTarget {
    /// RDB version 10, which all later versions of Redis and Valkey also load.
    Redis70,
    /// RDB version 11, which adds the active times of stream consumers.
    Redis72,
    /// RDB version 12, which adds field expiry. Valkey does not load it.
    Redis74,
    /// The format of Redis 7.4, with the listpacks and streams of Redis 8.8.
    Redis88,
    /// The same format as Redis 7.2.
    Valkey8,
    /// Valkey's RDB version 80, which has its own format for field expiry. Redis does not load it.
    Valkey9,
    /// The format of Valkey 9.0, with the changed listpacks of Valkey 9.1.
    Valkey91,
    /// The format of Redis 7.0, except that a hash with expiring fields has that of Redis 7.4, and
    /// a stream that needs it that of Redis 8.8. An older server refuses only a
    /// file with such a value. This suits a client that cannot state its version.
    Unstated,
    /// The oldest format of Redis that represents a value completely, for `DUMP`.
    Lossless,
}

impl RdbTarget {
    /// The targets that a user can choose.
    pub const CHOICES: [RdbTarget; 7] = [
        RdbTarget::Redis70,
        RdbTarget::Redis72,
        RdbTarget::Redis74,
        RdbTarget::Redis88,
        RdbTarget::Valkey8,
        RdbTarget::Valkey9,
        RdbTarget::Valkey91,
    ];

    /// Returns the format of the server that has replied `info` to `INFO server`. Returns `None` if
    /// the reply has no version, or one of a development build whose listpacks are unknown.
    pub fn of_server(info: &str) -> Option<RdbTarget> {
        let field = |name| info.lines().find_map(|line| line.strip_prefix(name));
        // Valkey also reports a fixed `redis_version`, for old clients.
        let valkey = field("valkey_version:");
        let mut parts = valkey.or(field("redis_version:"))?.split('.');
        let mut number = || parts.next()?.parse::<u8>().ok();
        match (valkey.is_some(), number()?, number()?, number()?) {
            // The unstable branch is 255.255.255. Release candidates are numbered from 240.
            (_, 255, ..) | (false, 8, 7, _) | (true, 9, 0, 240..) => None,
            (true, ..9, ..) => Some(RdbTarget::Valkey8),
            (true, 9, 0, _) => Some(RdbTarget::Valkey9),
            (true, ..) => Some(RdbTarget::Valkey91),
            (false, ..7, ..) | (false, 7, ..2, _) => Some(RdbTarget::Redis70),
            (false, 7, ..4, _) => Some(RdbTarget::Redis72),
            (false, 7, ..) | (false, 8, ..7, _) => Some(RdbTarget::Redis74),
            (false, ..) => Some(RdbTarget::Redis88),
        }
    }

    /// Returns the name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            RdbTarget::Redis70 => "redis-7.0",
            RdbTarget::Redis72 => "redis-7.2",
            RdbTarget::Redis74 => "redis-7.4",
            RdbTarget::Redis88 => "redis-8.8",
            RdbTarget::Valkey8 => "valkey-8",
            RdbTarget::Valkey9 => "valkey-9",
            RdbTarget::Valkey91 => "valkey-9.1",
            RdbTarget::Unstated => "unstated",
            RdbTarget::Lossless => "lossless",
        }
    }

    /// Returns the magic word and version with which a file starts.
    pub(super) fn header(self) -> &'static [u8; 9] {
        match self {
            RdbTarget::Redis70 | RdbTarget::Unstated | RdbTarget::Lossless => b"REDIS0010",
            RdbTarget::Redis72 | RdbTarget::Valkey8 => b"REDIS0011",
            RdbTarget::Redis74 | RdbTarget::Redis88 => b"REDIS0012",
            RdbTarget::Valkey9 | RdbTarget::Valkey91 => b"VALKEY080",
        }
    }

    /// Returns whether listpacks have the shorter of the two forms of a trailing length.
    pub(super) fn has_short_lengths(self) -> bool {
        matches!(self, RdbTarget::Redis88 | RdbTarget::Valkey91)
    }

    /// Returns whether any server may be the reader.
    pub(super) fn is_unknown(self) -> bool {
        matches!(self, RdbTarget::Unstated | RdbTarget::Lossless)
    }

    pub(super) fn is_valkey(self) -> bool {
        matches!(self, RdbTarget::Valkey8 | RdbTarget::Valkey9 | RdbTarget::Valkey91)
    }

    pub(super) fn has_active_time(self) -> bool {
        !matches!(self, RdbTarget::Redis70 | RdbTarget::Unstated)
    }

    /// Returns whether streams retain released entries and the records of idempotent producers.
    pub(super) fn has_queue_state(self) -> bool {
        self == RdbTarget::Redis88 || self.is_unknown()
    }

    pub(super) fn has_field_expiry(self) -> bool {
        !matches!(self, RdbTarget::Redis70 | RdbTarget::Redis72 | RdbTarget::Valkey8)
    }
}

impl fmt::Display for RdbTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_follows_from_the_version_unless_that_is_ambiguous() {
        for (version, valkey, expected) in [
            ("7.0.15", "", Some(RdbTarget::Redis70)),
            ("7.2.4", "", Some(RdbTarget::Redis72)),
            ("8.6.2", "", Some(RdbTarget::Redis74)),
            ("8.7.240", "", None),
            ("8.10.0", "", Some(RdbTarget::Redis88)),
            ("255.255.255", "", None),
            ("hidden", "", None),
            ("7.2.4", "valkey_version:8.1.0", Some(RdbTarget::Valkey8)),
            ("7.2.4", "valkey_version:9.0.3", Some(RdbTarget::Valkey9)),
            ("7.2.4", "valkey_version:10.0.0", Some(RdbTarget::Valkey91)),
        ] {
            let info = format!("# Server\r\nredis_version:{version}\r\n{valkey}\r\n");
            assert_eq!(RdbTarget::of_server(&info), expected, "{info}");
        }
    }
}
