//! The times, ids and limits that accounts, rooms and messages share.

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use redis::Pipeline;
use std::time::{SystemTime, UNIX_EPOCH};

/// The approximate number of messages that a room retains.
pub(crate) const LOG_MAX: usize = 100_000;

/// The number of message IDs retained per member of a room, for up to `IDS_SECONDS` seconds. A
/// resent message is recognised as a duplicate only within both limits.
const IDS_MAX: isize = 100;

const IDS_SECONDS: u64 = 86_400;

/// Returns the time in milliseconds since the Unix epoch. It is meant for display, and correctness
/// does not depend on it.
#[expect(clippy::disallowed_methods, reason = "message timestamps use the wall clock")]
pub(crate) fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}

/// Appends the commands that record a message ID for deduplication. Leaving a room records an empty
/// ID, so that a concurrent send, which watches the key `sent`, aborts.
pub(crate) fn record_id(commands: &mut Pipeline, sent: &str, id: &str) {
    commands.cmd("LPUSH").arg(sent).arg(id).ignore();
    commands.cmd("LTRIM").arg(sent).arg(0).arg(IDS_MAX - 1).ignore();
    commands.cmd("EXPIRE").arg(sent).arg(IDS_SECONDS).ignore();
}

/// Returns 128 cryptographically random bits in URL-safe Base64.
pub(crate) fn random() -> String {
    let mut bytes = [0; 16];
    // Tokens cannot be secure without the system's random source, so panic.
    #[expect(clippy::expect_used, reason = "the server cannot run without random numbers")]
    getrandom::fill(&mut bytes).expect("the system random number generator works");
    BASE64_URL_SAFE_NO_PAD.encode(bytes)
}
