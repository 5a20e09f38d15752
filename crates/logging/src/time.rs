//! Times as operators read and write them: RFC 3339.

use chrono::{DateTime, SecondsFormat};
use quorate_base::ids::Millis;

/// Formats a time in UTC, such as `2027-01-01T12:00:05.250Z`.
pub fn format(time: Millis) -> String {
    DateTime::from_timestamp_millis(time.0.cast_signed())
        .unwrap_or_default()
        .to_rfc3339_opts(SecondsFormat::Millis, true)
}

/// Parses a time. It must have a zone, because a wrong guess would restore the wrong hour.
pub fn parse(text: &str) -> Option<Millis> {
    DateTime::parse_from_rfc3339(text).ok()?.timestamp_millis().try_into().ok().map(Millis)
}
