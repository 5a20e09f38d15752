//! The limits on the work that a search does without a pause.

use crate::error::SearchResult;
use quorate_base::rules::limit;

/// The steps of a slice. A step takes about 10 ns.
const SLICE_STEPS: usize = 100_000;

/// The steps of a query in a script or a transaction, which cannot pause. Any other query may exceed a slice by as
/// much, because it cannot pause within a segment.
const UNPAUSED_STEPS_MAX: usize = 16 << 20;

/// The work of one slice.
#[derive(Debug)]
pub(crate) struct SliceSteps {
    spent: usize,
    pause_at: usize,
}

impl SliceSteps {
    /// Returns the budget for this many slices.
    pub(crate) fn of_slices(count: usize) -> SliceSteps {
        let steps = limit(SLICE_STEPS, 200).saturating_mul(count);
        SliceSteps { spent: 0, pause_at: steps.min(UNPAUSED_STEPS_MAX) }
    }

    /// Returns the budget of a query that cannot pause.
    pub(crate) fn unpaused() -> SliceSteps {
        SliceSteps { spent: 0, pause_at: UNPAUSED_STEPS_MAX }
    }

    /// Extends the slice by twice the work so far, which every slice of a query repeats. A query that takes a whole
    /// slice to parse would otherwise advance by one row in each.
    pub(crate) fn exclude_overhead(&mut self) {
        self.pause_at = self.pause_at.saturating_add(2 * self.spent).min(UNPAUSED_STEPS_MAX);
    }

    /// Counts work that must be done whatever it costs, such as indexing a document.
    #[inline]
    pub(crate) fn add(&mut self, steps: usize) {
        self.spent = self.spent.saturating_add(steps);
        quorate_base::work::spend(steps);
    }

    /// Counts a query's work.
    ///
    /// # Errors
    /// Fails if the slice has become so long that it would stall other clients.
    #[inline]
    pub(crate) fn spend(&mut self, steps: usize) -> SearchResult {
        self.add(steps);
        if self.spent > self.pause_at + UNPAUSED_STEPS_MAX {
            return Err(
                "ERR the query is too complex: use fewer terms, wildcards and fuzzy terms".into()
            );
        }
        Ok(())
    }

    /// Returns whether the work so far, repeated this many times, fits into two slices.
    pub(crate) fn is_share_of_slice(&self, times: usize) -> bool {
        self.spent.saturating_mul(times) <= 2 * limit(SLICE_STEPS, 200)
    }

    /// Returns whether the work should pause at the next opportunity.
    #[inline]
    pub(crate) fn should_pause(&self) -> bool {
        self.spent >= self.pause_at
    }
}
