//! The counts of the commands that scripts call, for `INFO commandstats`.
//!
//! A script may be rerun, for example after locking more keys, and only the run that takes effect
//! must count. Each run therefore fills a tally, which is either discarded or added to the thread's
//! statistics.

use quorate_commands::spec::Spec;

/// The counts of each command that was called. A script uses few distinct commands, so a linear
/// search is the cheapest lookup.
#[derive(Clone, Debug, Default)]
pub struct CommandTally(Vec<(&'static Spec, CallCounts)>);

/// The number of calls of one command, by outcome.
#[derive(Clone, Copy, Debug, Default)]
pub struct CallCounts {
    /// The executed calls, including those that failed.
    pub calls: u64,
    /// The calls that the script was not allowed to make.
    pub rejected: u64,
    /// The executed calls that returned an error.
    pub failed: u64,
}

impl CommandTally {
    /// Returns each command with its counts.
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (&'static Spec, CallCounts)> {
        self.0.iter().copied()
    }

    /// Adds to the counts of a command.
    #[inline]
    pub(super) fn add(&mut self, spec: &'static Spec, more: CallCounts) {
        let Some((_, counts)) = self.0.iter_mut().find(|(known, _)| std::ptr::eq(*known, spec))
        else {
            return self.0.push((spec, more));
        };
        counts.calls += more.calls;
        counts.rejected += more.rejected;
        counts.failed += more.failed;
    }

    /// Removes all counts, retaining the capacity.
    #[inline]
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
