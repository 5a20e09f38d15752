//! Rate limiting for log messages about rejected connections.
//!
//! An unauthenticated peer controls the content and the frequency of these messages. Duplicates of
//! the last [`REMEMBERED_MAX`] messages are therefore dropped. Other messages are limited to a
//! burst of [`BURST_MAX`], and then to one per second. The next logged message reports how many
//! exceeded that rate.
//!
//! The history is cleared when the link to the peer is established, so a problem that recurs is
//! logged again.

use std::collections::VecDeque;

/// The maximum number of messages in a burst.
const BURST_MAX: u64 = 32;

/// The time after which one more message is allowed, in ms.
const REFILL_MS: u64 = 1_000;

/// The number of recent messages retained to detect duplicates.
const REMEMBERED_MAX: usize = 64;

/// A filter that drops duplicate log messages and limits the rate of the others.
#[derive(Debug, Default)]
pub struct LogRateLimiter {
    /// The most recently logged messages, oldest first.
    remembered: VecDeque<String>,
    /// The used part of the burst allowance. It decreases by one per second.
    logged: u64,
    since_ms: u64,
    suppressed: u64,
}

impl LogRateLimiter {
    /// Returns the line to log for a message, or `None` if it is a duplicate or exceeds the rate
    /// limit.
    pub fn filter(&mut self, message: String, now_ms: u64) -> Option<String> {
        if self.remembered.contains(&message) {
            return None;
        }
        let passed = now_ms.saturating_sub(self.since_ms) / REFILL_MS;
        self.since_ms += passed * REFILL_MS;
        self.logged = self.logged.saturating_sub(passed);
        if self.logged >= BURST_MAX {
            self.suppressed += 1;
            return None;
        }
        self.logged += 1;
        if self.remembered.len() >= REMEMBERED_MAX {
            self.remembered.pop_front();
        }
        self.remembered.push_back(message.clone());
        match std::mem::take(&mut self.suppressed) {
            0 => Some(message),
            more => Some(format!("{message} ({more} similar messages suppressed)")),
        }
    }

    /// Clears the history, so that earlier messages are logged again if they recur.
    pub(crate) fn clear_history(&mut self) {
        self.remembered.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn excess_messages_are_suppressed_and_counted() {
        let mut limiter = LogRateLimiter::default();
        let lines = (0..1_000).filter_map(|n| limiter.filter(format!("unknown peer {n}"), 5_000));
        assert_eq!(lines.count() as u64, BURST_MAX);
        let line = limiter.filter("the last".into(), 9_000);
        assert!(line.is_some_and(|line| line.starts_with("the last (968 similar")));
    }

    #[test]
    fn history_is_bounded() {
        let mut limiter = LogRateLimiter::default();
        for n in 0..1_000 {
            assert!(limiter.filter(format!("unknown peer {n}"), n * REFILL_MS).is_some());
        }
        assert_eq!(limiter.remembered.len(), REMEMBERED_MAX);
        assert!(limiter.filter("unknown peer 999".into(), 2_000_000).is_none());
        assert!(limiter.filter("unknown peer 0".into(), 2_000_000).is_some());
    }
}
