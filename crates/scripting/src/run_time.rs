//! The limits on the time of long calls, both at their leader and in a [job](crate::job).
//!
//! A call under locks runs many times: once for each round of missing keys, and again after a lost
//! lock. All of these runs count against `limits.script_time`, or a script that always finds one more
//! key would never end.

use crate::job::{Job, JobStep};
use quorate_base::ids::PartitionId;
use std::time::Duration;

/// A batch of independent calls is split once they have run for this long in total.
const BATCH_TIME_MAX: Duration = Duration::from_secs(1);

/// A batch is split once one call has delayed the other calls, and held their keys, for this long.
pub const SPLIT_AFTER: Duration = Duration::from_millis(250);

/// The reply of a script that `SCRIPT KILL` or `FUNCTION KILL` has stopped.
pub const KILLED: &str = "ERR Script killed by user with SCRIPT KILL... It had no effect.";

/// Returns the reply of a script that has run for `limit`.
pub(crate) fn timed_out(limit: Duration) -> String {
    let ms = limit.as_millis();
    format!("ERR the script has run for {ms} ms (limits.script_time): it had no effect")
}

/// The state of a long call before one of its slices, with the limits that apply to it.
#[derive(Clone, Copy, Debug)]
pub struct CallStatus {
    /// The time since the call's first slice.
    pub elapsed: Duration,
    /// Whether `SCRIPT KILL` or `FUNCTION KILL` has chosen the call.
    pub is_killed: bool,
    /// The time after which the run ends.
    pub time_max: Duration,
    /// The time after which requests for the call's keys fail with `-BUSY` (`lua-time-limit`).
    pub busy_after: Duration,
}

/// The action that a long call's status requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LimitAction {
    /// Run the slice.
    Continue,
    /// Make requests for the call's keys fail with `-BUSY`, and run the slice.
    MarkBusy,
    /// Stop the call, because it has been killed.
    Killed,
    /// End the run, because it has reached its time limit.
    OutOfTime,
}

/// The check that precedes each slice of a long program.
#[derive(Debug, Default)]
pub struct LimitCheck {
    is_busy: bool,
}

impl LimitCheck {
    /// Returns the action for a call's status. It is [`LimitAction::MarkBusy`] at most once.
    pub fn check(&mut self, status: CallStatus) -> LimitAction {
        if status.is_killed {
            LimitAction::Killed
        } else if status.elapsed >= status.time_max {
            LimitAction::OutOfTime
        } else if status.elapsed >= status.busy_after && !self.is_busy {
            self.is_busy = true;
            let ms = status.busy_after.as_millis();
            log::warn!(target: "script", "a script has run for {ms} ms: commands on its keys now return BUSY");
            LimitAction::MarkBusy
        } else {
            LimitAction::Continue
        }
    }
}

/// A reason to abort a job, after which its calls start again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    /// Independent calls have delayed each other for too long, and continue apart.
    Split,
    /// A long program has used only this partition so far, and is better off [there](crate::long).
    Return(PartitionId),
}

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

    /// Adds a run that `took` this long and ended in `step`, and stops the job's next call if it has
    /// reached `limit`. Returns the step to take.
    pub fn spend(
        &mut self,
        job: &mut Job,
        took: Duration,
        step: JobStep,
        limit: Duration,
    ) -> JobStep {
        if !self.add(took, job.next_index(), &step, limit) || job.next_call().is_none() {
            return step;
        }
        job.stop(timed_out(limit));
        if matches!(step, JobStep::MoreTime) { JobStep::Yield } else { step }
    }

    /// Returns the reason to abort the job instead of taking `step`, if there is one.
    pub fn interruption(
        &self,
        job: &Job,
        step: &JobStep,
        may_return: bool,
    ) -> Option<Interruption> {
        let is_unfinished = matches!(step, JobStep::Keys(_) | JobStep::Yield | JobStep::MoreTime);
        if is_unfinished && job.may_split() && self.is_batch_late() {
            return Some(Interruption::Split);
        }
        let returns = matches!(step, JobStep::MoreTime) && may_return;
        returns.then(|| job.home().map(Interruption::Return))?
    }

    /// Returns whether a batch has reached its time limit, so that its calls must continue apart.
    fn is_batch_late(&self) -> bool {
        self.of_all >= BATCH_TIME_MAX
    }

    /// Adds the duration of a run that has left the job at the call with index `next`, in
    /// need of `step`. Returns whether that call has reached `limit` and must be stopped.
    fn add(&mut self, took: Duration, next: usize, step: &JobStep, limit: Duration) -> bool {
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
    fn call_is_marked_busy_once_and_then_runs_out_of_time() {
        let mut limits_check = LimitCheck::default();
        let mut check = |(seconds, is_killed): (u32, bool)| {
            let elapsed = seconds * SECOND;
            limits_check.check(CallStatus {
                elapsed,
                is_killed,
                time_max: LIMIT,
                busy_after: SECOND,
            })
        };
        let actions = [(0, false), (1, false), (2, false), (2, true), (3, false)].map(&mut check);
        use LimitAction::{Continue, Killed, MarkBusy, OutOfTime};
        assert_eq!(actions, [Continue, MarkBusy, Continue, Killed, OutOfTime]);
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
