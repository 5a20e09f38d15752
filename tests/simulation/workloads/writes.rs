//! Records of writes, which decide what a later read may return.

use crate::client::{Call, Checked, Outcome, ensure};
use std::collections::{BTreeMap, BTreeSet};

/// The writes that each add a unique element to a collection.
#[derive(Debug, Default)]
pub struct Additions {
    /// The elements that may exist, each with the time of its acknowledgement.
    elements: BTreeMap<u64, Option<u64>>,
}

impl Additions {
    /// Records that a write is about to be sent.
    pub fn begin(&mut self, id: u64) {
        self.elements.insert(id, None);
    }

    /// Records the outcome of a write.
    pub fn finish(&mut self, id: u64, call: &Call) {
        match call.outcome {
            Outcome::Answered(_) => self.elements.insert(id, Some(call.returned)),
            Outcome::Refused => self.elements.remove(&id),
            Outcome::Unknown | Outcome::Lost => None,
        };
    }

    /// Returns the number of elements that may exist.
    pub fn count(&self) -> usize {
        self.elements.len()
    }

    /// Checks that `found` has no duplicate and no rejected element. Returns the missing elements
    /// that were acknowledged before the time `called`.
    pub fn missing(&self, found: &[u64], called: u64) -> Checked<Vec<u64>> {
        let mut unique = BTreeSet::new();
        for id in found {
            ensure!(unique.insert(id), "no write applied twice", "{id} was found twice");
            ensure!(self.elements.contains_key(id), "no rejected write", "{id} was found");
        }
        let required = self.elements.iter().filter(|(_, at)| at.is_some_and(|at| at < called));
        Ok(required.map(|(id, _)| *id).filter(|id| !unique.contains(id)).collect())
    }

    /// Checks the elements that a read found, given the time of its call.
    pub fn check(&self, found: &[u64], called: u64) -> Checked {
        let missing = self.missing(found, called)?;
        ensure!(missing.is_empty(), "no lost write", "{missing:?} are missing from {found:?}");
        Ok(())
    }
}

/// The writes of one client that overwrite one value with increasing versions.
#[derive(Debug, Default)]
pub struct Versions {
    /// The acknowledged versions, by the time of their acknowledgement.
    acknowledged: BTreeMap<u64, u64>,
    /// The versions that can still overwrite a later one.
    in_flight: BTreeSet<u64>,
}

impl Versions {
    /// Records the outcome of a write.
    pub fn finish(&mut self, version: u64, call: &Call) {
        match call.outcome {
            Outcome::Answered(_) => _ = self.acknowledged.insert(call.returned, version),
            Outcome::Refused => {}
            Outcome::Unknown | Outcome::Lost => _ = self.in_flight.insert(version),
        }
    }

    /// Returns whether `version` had certainly been replaced before the time `called`.
    pub fn is_stale(&self, version: u64, called: u64) -> bool {
        let latest = self.acknowledged.range(..called).next_back();
        latest.is_some_and(|(_, latest)| version < *latest) && !self.in_flight.contains(&version)
    }
}

/// Returns a call for a test.
#[cfg(test)]
pub fn call(outcome: Outcome, called: u64, returned: u64) -> Call {
    Call { outcome, called, returned }
}

/// The outcome of a successful write in a test.
#[cfg(test)]
pub const ACKNOWLEDGED: Outcome = Outcome::Answered(quorate_resp::Value::Nil);

#[test]
fn lost_duplicated_and_rejected_elements_are_detected() {
    let mut additions = Additions::default();
    for (id, outcome) in [(1, ACKNOWLEDGED), (2, Outcome::Unknown), (3, Outcome::Refused)] {
        additions.begin(id);
        additions.finish(id, &call(outcome, 10, 11));
    }
    let violated = |found: &[u64], called| additions.check(found, called).err().map(|v| v.property);
    assert_eq!([violated(&[1], 12), violated(&[1, 2], 12), violated(&[], 10)], [None; 3]);
    assert_eq!(violated(&[2], 12), Some("no lost write"));
    assert_eq!(violated(&[1, 1], 12), Some("no write applied twice"));
    assert_eq!(violated(&[1, 3], 12), Some("no rejected write"));
}

#[test]
fn replaced_version_is_stale_unless_it_is_still_in_flight() {
    let mut versions = Versions::default();
    versions.finish(1, &call(ACKNOWLEDGED, 1, 2));
    versions.finish(3, &call(Outcome::Lost, 3, 4));
    versions.finish(5, &call(ACKNOWLEDGED, 5, 7));
    assert!(versions.is_stale(1, 8));
    assert!(!versions.is_stale(1, 6) && !versions.is_stale(3, 8) && !versions.is_stale(5, 8));
}
