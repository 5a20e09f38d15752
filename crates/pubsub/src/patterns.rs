//! Patterns of channels, found by how they begin.
//!
//! A message is compared with every pattern that begins as its channel does, up to the first character
//! that stands for others. So a million patterns like `user:17:*` cost a message a look-up for each length
//! of such a beginning.

use super::exchange::{Audience, NameHasher};
use hashbrown::HashMap;
use quorate_store::glob;
use std::collections::BTreeMap;

/// Patterns that begin alike.
type PatternGroup<L> = BTreeMap<Box<[u8]>, Audience<L>>;

/// Who subscribes to which patterns.
#[derive(Debug)]
pub(super) struct Patterns<L> {
    /// By what stands before the first special character.
    groups: HashMap<Box<[u8]>, PatternGroup<L>, NameHasher>,
    /// How many beginnings there are of each length.
    lengths: BTreeMap<usize, usize>,
    /// Patterns there are.
    len: usize,
    /// What they cost together.
    cost: usize,
}

/// What stands in a pattern before the first special character.
pub(super) fn beginning(pattern: &[u8]) -> &[u8] {
    let special = |byte: &u8| matches!(byte, b'*' | b'?' | b'[' | b'\\');
    &pattern[..pattern.iter().position(special).unwrap_or(pattern.len())]
}

/// What stands behind the first star, if it is more than text and stars.
fn has_late_classes(pattern: &[u8]) -> bool {
    let star = pattern.iter().position(|byte| *byte == b'*').unwrap_or(pattern.len());
    pattern[star..].iter().any(|byte| matches!(byte, b'?' | b'[' | b'\\'))
}

/// What it costs at most to compare a channel with a pattern: about as many steps for each byte of its
/// name, in 64ths. Text behind a star is searched for, and costs what the name is long; where characters
/// behind it stand for others, each place has to be tried.
pub(crate) fn pattern_cost(pattern: &[u8]) -> usize {
    match has_late_classes(pattern) {
        true => super::TOPIC_BYTES * pattern.len(),
        false => super::TOPIC_BYTES + pattern.len(),
    }
}

impl<L> Patterns<L> {
    /// None, to be found by this hash.
    pub(super) fn new(hasher: NameHasher) -> Patterns<L> {
        let groups = HashMap::with_hasher(hasher);
        Patterns { groups, lengths: BTreeMap::new(), len: 0, cost: 0 }
    }

    /// How many there are.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// What they cost together.
    pub(super) fn cost(&self) -> usize {
        self.cost
    }

    /// Who subscribes to a pattern.
    pub(super) fn get(&self, pattern: &[u8]) -> Option<&Audience<L>> {
        self.groups.get(beginning(pattern))?.get(pattern)
    }

    /// Changes who subscribes to a pattern. One without subscribers is forgotten.
    pub(super) fn change(&mut self, pattern: &[u8], change: impl FnOnce(&mut Audience<L>)) {
        let begin = beginning(pattern);
        if let Some(audience) = self.groups.get_mut(begin).and_then(|group| group.get_mut(pattern))
        {
            change(audience);
            if audience.is_empty() {
                self.remove(pattern);
            }
            return;
        }
        let mut audience = Audience::default();
        change(&mut audience);
        if audience.is_empty() {
            return;
        }
        if !self.groups.contains_key(begin) {
            *self.lengths.entry(begin.len()).or_default() += 1;
        }
        self.groups.entry_ref(begin).or_default().insert(pattern.into(), audience);
        self.len += 1;
        self.cost += pattern_cost(pattern);
    }

    fn remove(&mut self, pattern: &[u8]) {
        let begin = beginning(pattern);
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

    /// Changes who subscribes to each pattern.
    pub(super) fn change_all(&mut self, mut change: impl FnMut(&mut Audience<L>)) {
        let mut empty = Vec::new();
        for (pattern, audience) in self.groups.values_mut().flatten() {
            change(audience);
            if audience.is_empty() {
                empty.push(pattern.clone());
            }
        }
        empty.iter().for_each(|pattern| self.remove(pattern));
    }

    /// All patterns.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&[u8], &Audience<L>)> {
        self.groups.values().flatten().map(|(pattern, audience)| (&**pattern, audience))
    }

    /// Visits the patterns that a channel's name matches.
    pub(super) fn matching<'a>(
        &'a self,
        channel: &[u8],
        mut visit: impl FnMut(&'a [u8], &'a Audience<L>),
    ) {
        for &length in self.lengths.keys().take_while(|length| **length <= channel.len()) {
            let Some(group) = self.groups.get(&channel[..length]) else { continue };
            for (pattern, audience) in group {
                if glob::matches(&pattern[length..], &channel[length..], false) {
                    visit(pattern, audience);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_found_by_their_beginning() {
        let hasher = NameHasher::with_seed(1, foldhash::SharedSeed::global_fixed());
        let mut patterns: Patterns<u8> = Patterns::new(hasher);
        let all =
            ["*", "news.*", "news.[ab]", "n?ws.a", "news.a", "new\\s.a", "old.*", "newsletter"];
        for pattern in all {
            patterns.change(pattern.as_bytes(), |audience| {
                audience.here.insert(1, 0);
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
            patterns.change(pattern.as_bytes(), |audience| {
                audience.here.remove(&1);
            });
            assert!(patterns.get(pattern.as_bytes()).is_none());
        }
        assert_eq!((patterns.len(), patterns.cost()), (0, 0));
        assert!(patterns.groups.is_empty() && patterns.lengths.is_empty());
    }
}
