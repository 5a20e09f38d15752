//! Error replies for denied access, and the `ACL LOG` that records denials.

use quorate_base::ids::Millis;
use quorate_commands::reply::Reply;
use std::collections::VecDeque;

/// The maximum logged length of a key, channel, name or client description.
const OBJECT_BYTES_MAX: usize = 1 << 10;

/// The number of recent entries that are searched for an identical denial to merge with, and the
/// time window for merging.
const REPEATS_AMONG: usize = 10;
const REPEATS_WITHIN_MS: u64 = 60_000;

/// The reason for a denial.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DenialReason {
    /// The user may not run the command.
    Command,
    /// The user may not access one of the command's keys.
    Key,
    /// The user may not access one of the command's channels.
    Channel,
    /// The command reads keys that are not among its arguments, and the user may not read all keys.
    UnnamedKeys,
    /// Authentication failed.
    Auth,
}

impl DenialReason {
    /// All reasons, in discriminant order, so that a reason can be decoded from its number.
    pub const ALL: [DenialReason; 5] =
        [Self::Command, Self::Key, Self::Channel, Self::UnnamedKeys, Self::Auth];

    fn name(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::Key | Self::UnnamedKeys => "key",
            Self::Channel => "channel",
            Self::Auth => "auth",
        }
    }
}

/// A denied access: the reason, and the command, key or channel concerned.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Denial {
    /// The reason for the denial.
    pub reason: DenialReason,
    /// The name of the command, key or channel, truncated to 1 KiB.
    pub object: Vec<u8>,
}

fn clipped(bytes: &[u8]) -> Vec<u8> {
    bytes[..bytes.len().min(OBJECT_BYTES_MAX)].to_vec()
}

impl Denial {
    /// Creates a denial of access to `object`.
    pub fn new(reason: DenialReason, object: &[u8]) -> Denial {
        Denial { reason, object: clipped(object) }
    }

    /// Returns the error reply for a client of `user`.
    pub fn error(&self, user: &[u8]) -> String {
        let object = String::from_utf8_lossy(&self.object);
        match self.reason {
            DenialReason::Command => {
                format!("NOPERM {}", String::from_utf8_lossy(&self.explanation(user)))
            }
            DenialReason::Key | DenialReason::Channel => {
                format!("NOPERM No permissions to access a {}", self.reason.name())
            }
            DenialReason::UnnamedKeys => {
                format!("ERR {object} denied due to insufficient ACL permissions.")
            }
            DenialReason::Auth => {
                "WRONGPASS invalid username-password pair or user is disabled.".into()
            }
        }
    }

    /// Returns the error reply for a command called from a script.
    pub fn script_error(&self) -> String {
        let denied = match self.reason {
            DenialReason::Command => format!("run the '{}' command", self.object.escape_ascii()),
            DenialReason::Key | DenialReason::Channel => format!("access a {}", self.reason.name()),
            DenialReason::UnnamedKeys | DenialReason::Auth => return self.error(b""),
        };
        format!("ERR ACL failure in script: No permissions to {denied}")
    }

    /// Returns the reply for `ACL DRYRUN` of `user`.
    pub(super) fn explanation(&self, user: &[u8]) -> Vec<u8> {
        let verb = match self.reason {
            DenialReason::Command => "run",
            DenialReason::Key | DenialReason::Channel => "access",
            DenialReason::UnnamedKeys | DenialReason::Auth => return self.error(user).into(),
        };
        let user = String::from_utf8_lossy(user);
        let begin = format!("User {user} has no permissions to {verb} the '");
        [begin.as_bytes(), &self.object, b"' ", self.reason.name().as_bytes()].concat()
    }
}

/// An entry of `ACL LOG`.
#[derive(Clone, Debug)]
pub struct LoggedDenial {
    denial: Denial,
    context: &'static str,
    user: Vec<u8>,
    client: Vec<u8>,
    at: Millis,
    count: usize,
}

impl LoggedDenial {
    /// Creates an entry. `context` is `toplevel`, `multi` or `lua`, and `client` is the client's
    /// line in `CLIENT LIST`.
    pub fn new(
        denial: Denial,
        context: &'static str,
        user: &[u8],
        client: &str,
        at: Millis,
    ) -> LoggedDenial {
        let (user, client) = (clipped(user), clipped(client.trim_end().as_bytes()));
        LoggedDenial { denial, context, user, client, at, count: 1 }
    }

    fn repeats(&self, earlier: &LoggedDenial) -> bool {
        (&self.denial, self.context, &self.user)
            == (&earlier.denial, earlier.context, &earlier.user)
            && self.at.0.abs_diff(earlier.at.0) <= REPEATS_WITHIN_MS
    }
}

/// The most recent denials, newest first.
#[derive(Clone, Debug, Default)]
pub struct DenialLog(VecDeque<LoggedDenial>);

impl DenialLog {
    /// Records a denial, merging it with a recent identical one. Evicts the oldest entries beyond
    /// `max`.
    pub fn push(&mut self, mut entry: LoggedDenial, max: usize) {
        let like = self.0.iter().take(REPEATS_AMONG).position(|earlier| entry.repeats(earlier));
        entry.count +=
            like.and_then(|place| self.0.remove(place)).map_or(0, |earlier| earlier.count);
        self.0.push_front(entry);
        self.0.truncate(max);
    }

    /// Merges the logs of several worker threads in time order, combining repeated denials and
    /// keeping the newest `max` entries.
    pub fn merge(logs: Vec<DenialLog>, max: usize) -> DenialLog {
        let mut entries: Vec<_> =
            logs.into_iter().flat_map(|log| log.0.into_iter().rev()).collect();
        entries.sort_by_key(|entry| entry.at);
        let mut merged = DenialLog::default();
        entries.into_iter().for_each(|entry| merged.push(entry, max));
        merged
    }

    /// Appends the reply to `ACL LOG`, with at most `count` entries.
    pub fn reply(&self, count: usize, now: Millis, reply: &mut Reply<'_>) {
        reply.array(count.min(self.0.len()));
        for entry in self.0.iter().take(count) {
            reply.map(7);
            reply.bulk(b"count");
            reply.count(entry.count);
            for (name, value) in [
                ("reason", entry.denial.reason.name().as_bytes()),
                ("context", entry.context.as_bytes()),
                ("object", &entry.denial.object),
                ("username", &entry.user),
            ] {
                reply.bulk(name.as_bytes());
                reply.bulk(value);
            }
            reply.bulk(b"age-seconds");
            reply.double(now.0.saturating_sub(entry.at.0) as f64 / 1000.0);
            reply.bulk(b"client-info");
            reply.bulk(&entry.client);
        }
    }
}
