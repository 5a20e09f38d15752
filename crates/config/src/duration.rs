//! Durations in `cluster.yaml` and on the command line.

use std::time::Duration;

/// The longest duration. Adding it to a clock reading cannot overflow.
const MAX: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The accepted syntax, for error messages.
pub(crate) const EXPECTED: &str = "a time with a unit, such as 500ms, 5s, 2m or 7d";

/// Parses a duration such as `500ms` or `1h30m`. Only 0 needs no unit, because `5` could mean
/// seconds or milliseconds.
///
/// # Errors
/// Returns the expected syntax, for the command line.
pub fn parse_duration(text: &str) -> Result<Duration, String> {
    humantime::parse_duration(text)
        .ok()
        .filter(|duration| *duration <= MAX)
        .ok_or_else(|| format!("expected {EXPECTED}"))
}

/// Formats a duration so that [`parse_duration`] reads it again, such as `7days`.
pub fn format_duration(duration: Duration) -> String {
    humantime::format_duration(duration).to_string()
}

/// Like [`parse_duration`], but rejects 0.
///
/// # Errors
/// As for [`parse_duration`].
pub fn parse_timeout(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|time| !time.is_zero())
        .ok_or_else(|| "the time must be above 0".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_zero_needs_no_unit() {
        let ms = |text| parse_duration(text).ok().map(|duration| duration.as_millis());
        assert_eq!(["0", "250ms", "1m 5s"].map(ms), [Some(0), Some(250), Some(65_000)]);
        assert_eq!(["10", "s", "-1s", "", "999999999d"].map(ms), [None; 5]);
    }
}
