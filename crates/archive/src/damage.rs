//! The record of the moments that cannot be restored, because an object is missing or damaged.
//!
//! A restore replays every segment since the snapshots, so one lost segment takes all later *cuts*
//! (restorable moments) with it, until new snapshots exist:
//!
//! ```text
//! segment    6    7    8    9    10    11
//!            ok   ok   lost ─────────▶ first cut with new snapshots
//!                 └ from                └ end
//! ```
//!
//! Every manifest repeats the record, so `admin history` needs only the newest one. This module
//! does no I/O.

use crate::archive::{number_of, segment_name};
use crate::manifest::{Base, Chain, Damage, Manifest};
use quorate_base::ids::Millis;

/// The number of periods in a manifest. Beyond it, the two oldest are joined.
const PERIODS_MAX: usize = 16;

/// An object that is missing or damaged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum LostObject {
    /// The segment with this number.
    Segment(u64),
    /// A part of the snapshot in this directory.
    Snapshot(String),
}

impl LostObject {
    pub(crate) fn name(&self) -> String {
        match self {
            LostObject::Segment(sequence) => segment_name(*sequence),
            LostObject::Snapshot(directory) => directory.clone(),
        }
    }

    /// Returns the first segment that may need the object.
    pub(crate) fn first_segment(&self) -> u64 {
        match self {
            LostObject::Segment(sequence) => *sequence,
            LostObject::Snapshot(directory) => number_of(directory).unwrap_or(0),
        }
    }

    /// Returns whether a chain of a later manifest needs the object.
    pub(crate) fn breaks(&self, chain: &Chain) -> bool {
        match self {
            LostObject::Segment(lost) => chain.since.is_some_and(|since| since.sequence <= *lost),
            LostObject::Snapshot(lost) => chain.blob().is_some_and(|blob| blob.directory == *lost),
        }
    }

    pub(crate) fn is_needed_by(&self, manifest: &Manifest) -> bool {
        manifest.chains.0.values().any(|chain| self.breaks(chain))
    }
}

impl Damage {
    fn end_segment(&self) -> u64 {
        self.end.map_or(u64::MAX, |(sequence, _)| sequence)
    }

    /// Extends the period to include one that starts no earlier.
    fn join(&mut self, later: &Damage) {
        if later.end_segment() > self.end_segment() {
            self.end = later.end;
        }
    }
}

impl Manifest {
    /// Returns the time of the newest cut that needs no lost object.
    pub fn last_restorable(&self) -> Option<Millis> {
        self.open_damage().map_or(self.newest.map(|(_, time)| time), |damage| damage.from)
    }

    /// Returns the period that includes the newest cut, if there is one.
    pub fn open_damage(&self) -> Option<&Damage> {
        self.damage.last().filter(|damage| damage.end.is_none())
    }

    /// Returns the recorded period that includes a segment.
    pub fn damage_at(&self, sequence: u64) -> Option<&Damage> {
        self.damage.iter().find(|one| (one.first..one.end_segment()).contains(&sequence))
    }

    /// Makes the chains that need an object wait for new snapshots. Returns whether there were any.
    pub(crate) fn break_chains(&mut self, lost: &LostObject) -> bool {
        let broken = self.chains.0.values_mut().filter(|chain| lost.breaks(chain));
        broken.map(|chain| (chain.base, chain.since) = (Base::Missing, None)).count() > 0
    }

    /// Records a period, and counts it as a gap unless it was known. Returns whether it was new.
    pub(crate) fn record_damage(&mut self, damage: Damage) -> bool {
        let known = self.damage.clone();
        self.damage.push(damage);
        self.damage.sort_by_key(|one| one.first);
        self.damage.dedup_by(|later, earlier| {
            let overlaps = later.first <= earlier.end_segment();
            if overlaps {
                earlier.join(later);
            }
            overlaps
        });
        if self.damage.len() > PERIODS_MAX {
            let second = self.damage.remove(1);
            self.damage[0].join(&second);
        }
        // A period that only grows backwards while it is open has raised the alarm already.
        let is_counted = self.damage != known && known.last().is_none_or(|last| last.end.is_some());
        self.gaps = self.gaps.saturating_add(is_counted.into());
        self.damage != known
    }

    /// Turns the newest readable manifest into one for the segment `last`, if that is a later one.
    pub(crate) fn lose_segments_up_to(&mut self, last: u64) {
        if self.mark.sequence == last {
            return;
        }
        let (lost, from) = (LostObject::Segment(last), self.last_restorable());
        self.advance();
        let first = std::mem::replace(&mut self.mark.sequence, last);
        self.writer.final_epoch = None;
        self.break_chains(&lost);
        self.record_damage(Damage { object: lost.name(), first, from, end: None });
    }

    /// Ends the open period at the newest cut, and forgets the periods that have expired.
    pub(crate) fn end_damage(&mut self) {
        let (newest, oldest) = (self.newest, self.oldest);
        self.damage.iter_mut().for_each(|damage| damage.end = damage.end.or(newest));
        self.damage.retain(|damage| damage.end_segment() > oldest);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn damage(first: u64, end: Option<u64>) -> Damage {
        let (from, end) = (Some(Millis(first - 1)), end.map(|end| (end, Millis(end))));
        Damage { object: segment_name(first), first, from, end }
    }

    #[test]
    fn overlapping_periods_are_joined_and_a_known_one_is_not_counted_again() {
        let mut manifest = Manifest { newest: Some((50, Millis(50))), ..Manifest::default() };
        let found = [(20, Some(30)), (25, Some(30)), (5, Some(8)), (45, None), (28, None)];
        let are_new = found.map(|(first, end)| manifest.record_damage(damage(first, end)));
        assert_eq!((are_new, manifest.gaps), ([true, false, true, true, true], 3));
        assert_eq!(manifest.damage, [damage(5, Some(8)), damage(20, None)]);
        assert_eq!(manifest.last_restorable(), Some(Millis(19)));

        (manifest.newest, manifest.oldest) = (Some((60, Millis(60))), 8);
        manifest.end_damage();
        assert_eq!(manifest.damage, [damage(20, Some(60))]);
        assert_eq!(manifest.last_restorable(), Some(Millis(60)));
    }

    #[test]
    fn record_is_bounded_and_omits_no_lost_segment() {
        let mut manifest = Manifest::default();
        for number in 1..100 {
            manifest.record_damage(damage(10 * number, Some(10 * number + 2)));
        }
        assert_eq!(manifest.damage.len(), PERIODS_MAX);
        assert!((1..100).all(|number| manifest.damage_at(10 * number + 1).is_some()));
    }
}
