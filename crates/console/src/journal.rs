//! A bounded list of timed entries, which another node can copy incrementally.

use std::collections::VecDeque;

/// The latest `MAX` entries with their times, oldest first. Times never decrease.
#[derive(Debug)]
pub(crate) struct Journal<T, const MAX: usize> {
    entries: VecDeque<(u64, T)>,
    /// The number of entries that the original journal has ever had.
    total: u64,
}

impl<T, const MAX: usize> Default for Journal<T, MAX> {
    fn default() -> Self {
        Journal { entries: VecDeque::new(), total: 0 }
    }
}

impl<T: Clone, const MAX: usize> Journal<T, MAX> {
    /// Appends an entry, and drops the oldest one if the journal is full.
    pub(crate) fn push(&mut self, time: u64, entry: T) {
        if self.entries.len() == MAX {
            self.entries.pop_front();
        }
        let time = self.entries.back().map_or(time, |(last, _)| time.max(*last));
        self.entries.push_back((time, entry));
        self.total = self.total.saturating_add(1);
    }

    pub(crate) fn entries(&self) -> &VecDeque<(u64, T)> {
        &self.entries
    }

    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Returns the entries that follow the first `known`, each with its age in ms.
    pub(crate) fn since(&self, known: u64, now: u64) -> Vec<(u64, T)> {
        let new = self.entries.iter().skip(skipped(self.entries.len(), self.total, known));
        new.map(|(time, entry)| (now.saturating_sub(*time), entry.clone())).collect()
    }

    /// Appends the result of [`Journal::since`] on a journal that had `total` entries. Skips the
    /// entries that this copy already has, and returns whether any were new.
    pub(crate) fn extend(&mut self, aged: Vec<(u64, T)>, total: u64, now: u64) -> bool {
        let (known, skip) = (self.total, skipped(aged.len(), total, self.total));
        for (age, entry) in aged.into_iter().skip(skip) {
            self.push(now.saturating_sub(age), entry);
        }
        self.total = total.max(known);
        total > known
    }

    /// Keeps the entries, and starts to copy the journal of a new process.
    pub(crate) fn restart(&mut self) {
        self.total = 0;
    }
}

/// Returns how many of the last `len` entries out of `total` are among the first `known`.
fn skipped(len: usize, total: u64, known: u64) -> usize {
    len.saturating_sub(usize::try_from(total.saturating_sub(known)).unwrap_or(usize::MAX))
}
