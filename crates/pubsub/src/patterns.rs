//! An index of channel patterns by literal prefix.
//!
//! A pattern's prefix is the text before its first special character. A message is matched only
//! against the patterns whose prefix starts its channel name. Finding them takes one lookup per
//! distinct prefix length, even among a million patterns like `user:17:*`.

use crate::subscribers::{NameHasher, Subscribers};
use hashbrown::HashMap;
use quorate_store::glob;
use std::collections::BTreeMap;

/// Patterns with the same prefix.
type PatternGroup<L> = BTreeMap<Box<[u8]>, Subscribers<L>>;

/// The subscribers of all patterns.
#[derive(Debug)]
pub(super) struct Patterns<L> {
    /// The patterns, grouped by prefix.
    groups: HashMap<Box<[u8]>, PatternGroup<L>, NameHasher>,
    /// The number of distinct prefixes of each length. Matching looks up a channel's prefix only at
    /// these lengths.
    lengths: BTreeMap<usize, usize>,
    /// The number of patterns.
    len: usize,
    /// The total matching cost (`pattern_cost`) of all patterns.
    cost: usize,
}

/// Returns the part of a pattern before its first special character.
pub(super) fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
    &pattern[..pattern.iter().position(special).unwrap_or(pattern.len())]
}

/// Returns whether a `?`, a character class or an escape appears anywhere after the first `*`,
/// which makes the pattern expensive to match.
fn has_special_after_star(pattern: &[u8]) -> bool {
    let star = pattern.iter().position(|byte| *byte == b'*').unwrap_or(pattern.len());
    pattern[star..].iter().any(|byte| matches!(byte, b'?' | b'[' | b'\\'))
}

/// Estimates the worst-case cost of matching a channel against a pattern, in 64ths of a step per
/// byte of the channel name.
///
/// Plain text after a `*` is found by a substring search in linear time. If `?`, `[` or `\` follows
/// the `*`, the estimate is pessimistic: one step per byte of the pattern.
pub(crate) fn pattern_cost(pattern: &[u8]) -> usize {
    match has_special_after_star(pattern) {
        true => super::TOPIC_BYTES * pattern.len(),
        false => super::TOPIC_BYTES + pattern.len(),
    }
}

impl<L> Patterns<L> {
    /// Creates an empty index that uses this hasher.
    pub(super) fn new(hasher: NameHasher) -> Patterns<L> {
        let groups = HashMap::with_hasher(hasher);
        Patterns { groups, lengths: BTreeMap::new(), len: 0, cost: 0 }
    }

    /// Returns the number of patterns.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Returns the total matching cost (`pattern_cost`) of all patterns.
    pub(super) fn cost(&self) -> usize {
        self.cost
    }

    /// Returns the subscribers of a pattern.
    pub(super) fn get(&self, pattern: &[u8]) -> Option<&Subscribers<L>> {
        self.groups.get(literal_prefix(pattern))?.get(pattern)
    }

    /// Modifies the subscribers of a pattern. Adds the pattern if it is new, and removes it if no
    /// subscribers remain.
    pub(super) fn change(&mut self, pattern: &[u8], change: impl FnOnce(&mut Subscribers<L>)) {
        let begin = literal_prefix(pattern);
        if let Some(subscribers) =
            self.groups.get_mut(begin).and_then(|group| group.get_mut(pattern))
        {
            change(subscribers);
            if subscribers.is_empty() {
                self.remove(pattern);
            }
            return;
        }
        let mut subscribers = Subscribers::default();
        change(&mut subscribers);
        if subscribers.is_empty() {
            return;
        }
        if !self.groups.contains_key(begin) {
            *self.lengths.entry(begin.len()).or_default() += 1;
        }
        self.groups.entry(begin.into()).or_default().insert(pattern.into(), subscribers);
        self.len += 1;
        self.cost += pattern_cost(pattern);
    }

    fn remove(&mut self, pattern: &[u8]) {
        let begin = literal_prefix(pattern);
        let Some(group) = self.groups.get_mut(begin) else { return };
        if group.remove(pattern).is_none() {
            return;
        }
        self.len -= 1;
        self.cost -= pattern_cost(pattern);
        if group.is_empty() {
            self.groups.remove(begin);
            if let Some(count) = self.lengths.get_mut(&begin.len()) {
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&begin.len());
                }
            }
        }
    }

    /// Modifies the subscribers of every pattern, and removes the patterns that have none left.
    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut Subscribers<L>)) {
        let mut empty = Vec::new();
        for (pattern, subscribers) in self.groups.values_mut().flatten() {
            change(subscribers);
            if subscribers.is_empty() {
                empty.push(pattern.clone());
            }
        }
        empty.iter().for_each(|pattern| self.remove(pattern));
    }

    /// Returns all patterns with their subscribers.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &Subscribers<L>)> {
        self.groups.values().flatten().map(|(pattern, subscribers)| (&**pattern, subscribers))
    }

    /// Calls `visit` for each pattern that matches the channel.
    pub(super) fn matching<'a>(
        &'a self,
        channel: &[u8],
        mut visit: impl FnMut(&'a [u8], &'a Subscribers<L>),
    ) {
        for &length in self.lengths.keys().take_while(|length| **length <= channel.len()) {
            let Some(group) = self.groups.get(&channel[..length]) else { continue };
            for (pattern, subscribers) in group {
                if glob::matches(&pattern[length..], &channel[length..], false) {
                    visit(pattern, subscribers);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_found_by_prefix() {
        let hasher = NameHasher::with_seed(1, foldhash::SharedSeed::global_fixed());
        let mut patterns: Patterns<u8> = Patterns::new(hasher);
        let all =
            ["*", "news.*", "news.[ab]", "n?ws.a", "news.a", "new\\s.a", "old.*", "newsletter"];
        for pattern in all {
            patterns.change(pattern.as_bytes(), |subscribers| {
                subscribers.local.insert(1, 0);
            });
        }
        let matching = |patterns: &Patterns<u8>, channel: &[u8]| {
            let mut found: Vec<String> = Vec::new();
            patterns.matching(channel, |name, _| found.push(String::from_utf8_lossy(name).into()));
            found.sort();
            found
        };
        let expected: Vec<String> =
            ["*", "n?ws.a", "new\\s.a", "news.*", "news.[ab]", "news.a"].map(str::to_owned).into();
        assert_eq!(matching(&patterns, b"news.a"), expected);
        assert_eq!(matching(&patterns, b""), ["*"]);
        assert_eq!(patterns.len(), 8);
        let cost: usize = all.iter().map(|one| pattern_cost(one.as_bytes())).sum();
        assert_eq!(patterns.cost(), cost);
        for pattern in all {
            patterns.change(pattern.as_bytes(), |subscribers| {
                subscribers.local.remove(&1);
            });
            assert!(patterns.get(pattern.as_bytes()).is_none());
        }
        assert_eq!((patterns.len(), patterns.cost()), (0, 0));
        assert!(patterns.groups.is_empty() && patterns.lengths.is_empty());
    }
}
