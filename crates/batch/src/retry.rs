//! The retry policy: how long a command waits for a leader, and when it is sent again.
//!
//! A command can be refused several times before its client gets a reply. A script, for example,
//! may run in a batch with other calls, then alone with locks on the keys that it is predicted to
//! use, then without that prediction. All of these attempts draw on one [`RetryBudget`], so the
//! command has one deadline.
//!
//! The deadline is not a point in time, because only timed-out waits and resends count. A command
//! that has spent a minute running, or queued at a busy leader, can still wait for an election.
//!
//! For example, with a limit of 5 s, a command that was refused after waiting 2 s for a lock can
//! wait another 3 s for a leader.

use crate::refusal::Refusal;
use std::time::Duration;

/// The delay before an operation is resent for the second time, and for each time after that.
const RESEND_DELAY: Duration = Duration::from_millis(5);

/// The most that one resend counts towards the deadline. A node that is not the leader replies
/// within a round trip, which is shorter than this even between continents. A longer attempt was
/// waiting for a busy leader.
const RESEND_CHARGE_MAX: Duration = Duration::from_millis(500);

/// The wait of a transaction that holds up other clients, and that is retried after a refusal.
const SHORT_WAIT: Duration = Duration::from_millis(250);

/// The wait of a transaction that starts near or after the deadline. Such a retry omits the calls
/// or keys that may have caused the refusal, and needs time to take the other locks.
const LAST_WAIT: Duration = Duration::from_millis(500);

/// The longest waits of a command, or of one of its transactions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WaitLimits {
    /// The wait for a partition to get a leader.
    pub leader: Duration,
    /// The wait for locked keys.
    pub locks: Duration,
}

impl WaitLimits {
    /// The limits of a batch of independent script calls. The batch is split after a refusal, so
    /// that the other calls do not wait for the keys of one.
    pub const FAIL_FAST: WaitLimits = WaitLimits { leader: SHORT_WAIT, locks: SHORT_WAIT };

    /// The limits of the seal of a split or merge. They include the time to log it, on a slow disk
    /// too.
    pub const SEAL: WaitLimits = WaitLimits { leader: SHORT_WAIT, locks: Duration::from_secs(1) };

    /// The limits of one attempt of a blocking command, such as `BLPOP`. The wait for a leader is
    /// short, because the client holds up the clients behind it in the key's queue.
    ///
    /// Waits for locks are not shortened. Slow disks and contention also cause such waits, and
    /// attempts that time out for these reasons would only add to the load.
    pub const BLOCKING: WaitLimits = WaitLimits { leader: SHORT_WAIT, locks: Duration::MAX };

    /// Returns whether a request that has taken `elapsed` so far may be planned again after a split
    /// or merge. Each plan waits again for its leaders, so a series of splits could otherwise hide a
    /// lost partition for ever.
    pub fn may_plan_again(self, elapsed: Duration) -> bool {
        elapsed < self.leader.max(self.locks)
    }
}

/// The time that one command has spent on refused attempts.
///
/// The methods take the limits as arguments, because an operator can change them at any time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct RetryBudget {
    waited: Duration,
    has_resent: bool,
}

impl RetryBudget {
    /// Returns the delay before resending operations that reached a non-leader, or `None` if the
    /// deadline has passed. The first resend is immediate, because the leader is usually known.
    pub fn resend_delay(&self, limits: WaitLimits) -> Option<Duration> {
        let delay = if self.has_resent { RESEND_DELAY } else { Duration::ZERO };
        (self.waited < limits.leader).then_some(delay)
    }

    /// Records the duration of a resend, including its delay.
    pub fn on_resent(&mut self, took: Duration) {
        self.has_resent = true;
        self.waited += took.min(RESEND_CHARGE_MAX);
    }

    /// Returns how long the command's next transaction may wait.
    pub fn remaining(&self, limits: WaitLimits) -> WaitLimits {
        let left = |limit: Duration| limit.saturating_sub(self.waited).max(limit.min(LAST_WAIT));
        WaitLimits { leader: left(limits.leader), locks: left(limits.locks) }
    }

    /// Records the duration of a refused transaction. It counts only if a wait has timed out.
    pub fn on_refused(&mut self, refusal: &Refusal, took: Duration) {
        if matches!(refusal, Refusal::NoLeader(_) | Refusal::Locked) {
            self.waited += took;
        }
    }
}

/// The delays between the attempts of a blocking command, such as `BLPOP`.
///
/// Each attempt has its own [`RetryBudget`] until the client's timeout, if any, has passed.
#[derive(Clone, Copy, Debug, Default)]
pub struct BlockedBackoff {
    /// The number of unsuccessful attempts since the last delay.
    misses: u32,
}

impl BlockedBackoff {
    /// The delay after a failure.
    pub const DELAY: Duration = Duration::from_millis(50);

    /// The delay between two probes of the unavailable destination of a move, such as `BLMOVE`.
    const PROBE_DELAY: Duration = Duration::from_millis(250);

    /// The number of attempts after which a client waits, because other clients keep taking the
    /// data first.
    const MISSES_MAX: u32 = 8;

    /// Records an attempt that found no data or that failed. Returns the delay before the next
    /// attempt, if any.
    pub fn on_miss(&mut self, has_failed: bool, awaits_destination: bool) -> Option<Duration> {
        self.misses += 1;
        if !has_failed && self.misses < Self::MISSES_MAX {
            return None;
        }
        self.misses = 0;
        Some(if awaits_destination { Self::PROBE_DELAY } else { Self::DELAY })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::PartitionId;

    const LIMITS: WaitLimits = WaitLimits { leader: ms(5000), locks: ms(8000) };
    const NO_LEADER: Refusal = Refusal::NoLeader(PartitionId(0));

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Resends until the deadline, and returns the delays. Each reply takes `round_trip`.
    fn resend(budget: &mut RetryBudget, limits: WaitLimits, round_trip: Duration) -> Vec<Duration> {
        let attempt = || {
            let delay = budget.resend_delay(limits)?;
            budget.on_resent(delay + round_trip);
            Some(delay)
        };
        std::iter::from_fn(attempt).take(10_000).collect()
    }

    #[test]
    fn resends_start_at_once_and_end_at_the_deadline() {
        let delays = resend(&mut RetryBudget::default(), LIMITS, Duration::ZERO);
        assert_eq!(delays[..3], [ms(0), ms(5), ms(5)]);
        assert_eq!(delays.iter().sum::<Duration>(), LIMITS.leader);
    }

    #[test]
    fn wait_for_a_busy_leader_hardly_counts() {
        assert_eq!(resend(&mut RetryBudget::default(), LIMITS, ms(60_000)).len(), 10);
    }

    #[test]
    fn long_round_trips_count_in_full() {
        let delays = resend(&mut RetryBudget::default(), LIMITS, ms(300));
        let waited: Duration = delays.iter().map(|delay| *delay + ms(300)).sum();
        assert!((LIMITS.leader..LIMITS.leader + ms(305)).contains(&waited), "{waited:?}");
    }

    #[test]
    fn resends_and_transactions_share_one_deadline() {
        let mut budget = RetryBudget::default();
        assert_eq!(budget.remaining(LIMITS), LIMITS);
        (0..10).for_each(|_| budget.on_resent(ms(100)));
        budget.on_refused(&Refusal::Locked, ms(250));
        budget.on_refused(&NO_LEADER, ms(750));
        assert_eq!(budget.remaining(LIMITS), WaitLimits { leader: ms(3000), locks: ms(6000) });
        assert_eq!(resend(&mut budget, LIMITS, Duration::ZERO).iter().sum::<Duration>(), ms(3000));
    }

    #[test]
    fn transaction_after_the_deadline_waits_briefly() {
        let mut budget = RetryBudget::default();
        budget.on_refused(&NO_LEADER, ms(9000));
        assert_eq!(budget.remaining(LIMITS), WaitLimits { leader: LAST_WAIT, locks: LAST_WAIT });
        assert_eq!(budget.resend_delay(LIMITS), None);
    }

    #[test]
    fn refusal_without_a_timeout_does_not_count() {
        let mut budget = RetryBudget::default();
        budget.on_refused(&Refusal::Busy, ms(9000));
        assert_eq!(budget.remaining(LIMITS), LIMITS);
    }

    #[test]
    fn blocked_client_waits_after_a_failure_or_eight_misses() {
        let mut backoff = BlockedBackoff::default();
        assert_eq!(backoff.on_miss(false, false), None);
        assert_eq!(backoff.on_miss(true, false), Some(ms(50)));
        let delayed: Vec<_> =
            (1..=16).filter(|_| backoff.on_miss(false, false).is_some()).collect();
        assert_eq!(delayed, [8, 16]);
        assert_eq!(backoff.on_miss(true, true), Some(ms(250)));
    }

    #[test]
    fn limit_of_zero_allows_no_wait() {
        let (budget, limits) = (RetryBudget::default(), WaitLimits { leader: ms(0), locks: ms(1) });
        assert_eq!((budget.resend_delay(limits), budget.remaining(limits)), (None, limits));
    }
}
