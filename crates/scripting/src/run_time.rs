//! Accounts for the time that the calls of a [job](crate::job) have run.
//!
//! A call under locks runs many times: once for each round of missing keys, and again after a lost
//! lock. All of these runs count against `limits.script_time`, or a script that always finds one more
//! key would never end.

use crate::job::JobStep;
use std::time::Duration;

/// A batch of independent calls is split once they have run for this long in total.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// The running time of a job's calls.
#[derive(Debug, Default)]
pub struct JobTime {
    /// The index of the furthest call that has run.
    furthest: usize,
    /// The time of all runs since the job reached that call.
    of_call: Duration,
    of_all: Duration,
}

impl JobTime {
    /// Returns the time that counts against the current call's limit.
    pub fn of_call(&self) -> Duration {
        self.of_call
    }

    /// Returns whether a batch has reached its time limit, so that its calls must continue apart.
    pub fn is_batch_late(&self) -> bool {
        self.of_all >= BATCH_TIME_MAX
    }

    /// Adds the duration of a run that has left the job at the call with index `next`, in
    /// need of `step`. Returns whether that call has reached `limit` and must be stopped.
    pub fn add(&mut self, took: Duration, next: usize, step: &JobStep, limit: Duration) -> bool {
        self.of_all += took;
        (self.furthest, self.of_call) = match step {
            JobStep::Refresh => (0, Duration::ZERO),
            _ if next > self.furthest => (next, Duration::ZERO),
            _ => (self.furthest, self.of_call + took),
        };
        // After a restart, an earlier and short call must not pay for the furthest one.
        let is_rerun = next < self.furthest && !matches!(step, JobStep::MoreTime);
        let is_over = self.of_call >= limit && !is_rerun;
        if is_over {
            self.of_call = Duration::ZERO;
        }
        is_over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const LIMIT: Duration = Duration::from_secs(3);

    #[test]
    fn runs_of_one_call_add_up_until_a_refresh() {
        let mut time = JobTime::default();
        let mut add = |step| time.add(SECOND, 0, &step, LIMIT);
        let steps = [JobStep::Yield, JobStep::Yield, JobStep::Refresh, JobStep::MoreTime];
        assert_eq!(steps.map(&mut add), [false; 4]);
        assert_eq!([JobStep::Yield, JobStep::MoreTime].map(add), [false, true]);
    }

    #[test]
    fn each_call_has_its_own_limit() {
        let mut time = JobTime::default();
        assert!((0..20).all(|run| !time.add(SECOND, run / 2, &JobStep::Yield, LIMIT)));
        assert!(time.is_batch_late());
    }

    #[test]
    fn restart_does_not_stop_an_earlier_short_call() {
        let mut time = JobTime::default();
        let mut add = |next| time.add(SECOND, next, &JobStep::Yield, LIMIT);
        assert_eq!([1, 1, 1, 0, 0, 1].map(&mut add), [false, false, false, false, false, true]);
    }
}
