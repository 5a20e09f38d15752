//! Finds the documents of one segment that match a query.

use crate::doc_set::{DocId, DocSet};
use crate::error::SearchResult;
use crate::postings::{Occurrence, Pattern};
use crate::query::{Distance, FieldMask, Query, QueryNode};
use crate::request::Proximity;
use crate::segment::{Column, DocSegment};
use crate::steps::SliceSteps;
use std::ops::{Bound, RangeBounds};

/// A query and the segment on which it is evaluated.
#[derive(Clone, Copy)]
pub(crate) struct Matcher<'m> {
    pub query: &'m Query,
    pub segment: &'m DocSegment,
}

impl Matcher<'_> {
    /// Returns false if no document can match. This allocates nothing, so a selective query passes over the segments
    /// without a match quickly.
    pub(crate) fn may_match(self, node: &QueryNode, steps: &mut SliceSteps) -> bool {
        steps.add(3);
        match node {
            QueryNode::Nothing => false,
            QueryNode::Words { forms, .. } => forms.iter().any(|(pattern, _)| !matches!(pattern, Pattern::Exact(term) if self.segment.words.get(term).is_empty())),
            QueryNode::Tags { field, patterns } => match &self.segment.columns[*field] {
                Column::Tags(tags) => patterns.iter().any(|pattern| {
                    steps.add(3);
                    !matches!(pattern, Pattern::Exact(tag) if tags.get(tag).is_empty())
                }),
                _ => false,
            },
            QueryNode::Range { field, range: (start, end) } => match &self.segment.columns[*field] {
                Column::Numbers { least, greatest, .. } => (*start, Bound::Unbounded).contains(greatest) && (Bound::Unbounded, *end).contains(least),
                _ => false,
            },
            QueryNode::And(nodes, _) => nodes.iter().all(|node| self.may_match(node, steps)),
            QueryNode::Or(nodes) => nodes.iter().any(|node| self.may_match(node, steps)),
            QueryNode::Weighted(node, _) => self.may_match(node, steps),
            QueryNode::All | QueryNode::Circle { .. } | QueryNode::Near(_) | QueryNode::Missing { .. } | QueryNode::Not(_) | QueryNode::Optional(_) => true,
        }
    }

    /// Returns the `candidates` that match a node.
    pub(crate) fn matches(
        self,
        node: &QueryNode,
        candidates: &DocSet,
        steps: &mut SliceSteps,
    ) -> SearchResult<DocSet> {
        steps.spend(candidates.steps())?;
        let mut found = candidates.cleared();
        let mut add = |doc: DocId| {
            if candidates.contains(doc) {
                found.insert(doc);
            }
        };
        match node {
            QueryNode::All | QueryNode::Optional(_) => return Ok(candidates.clone()),
            QueryNode::Nothing => {}
            QueryNode::Words { forms, .. } => {
                self.for_each_occurrence(forms, steps, &mut |occurrence| add(occurrence.doc))?
            }
            QueryNode::Tags { field, patterns } => {
                let Column::Tags(tags) = &self.segment.columns[*field] else { return Ok(found) };
                for pattern in patterns {
                    tags.for_each_match(pattern, false, steps, &mut |all| {
                        all.iter().for_each(|one| add(one.doc))
                    })?;
                }
            }
            QueryNode::Range { field, range } => {
                let Column::Numbers { docs, values, .. } = &self.segment.columns[*field] else {
                    return Ok(found);
                };
                steps.spend(docs.len() / 4)?;
                docs.iter()
                    .zip(values)
                    .filter(|(_, value)| range.contains(value))
                    .for_each(|(doc, _)| add(*doc));
            }
            QueryNode::Circle { field, centre, metres } => {
                let Column::Points { docs, values } = &self.segment.columns[*field] else {
                    return Ok(found);
                };
                steps.spend(docs.len() * 4)?;
                let inside = docs.iter().zip(values).filter(|(doc, point)| {
                    candidates.contains(**doc) && centre.is_within(*metres, **point)
                });
                inside.for_each(|(doc, _)| add(*doc));
            }
            QueryNode::Near(at) => {
                self.for_each_distance(&self.query.distances[*at], candidates, steps, |doc, _| {
                    add(doc)
                })?
            }
            QueryNode::Missing { field } => {
                steps.spend(self.segment.missing.len() / 4)?;
                self.segment
                    .missing
                    .iter()
                    .filter(|(_, own)| usize::from(*own) == *field)
                    .for_each(|(doc, _)| add(*doc));
            }
            QueryNode::And(nodes, proximity) => {
                return self.intersection(nodes, *proximity, candidates, steps);
            }
            QueryNode::Or(nodes) => {
                let mut left = candidates.clone();
                for node in nodes {
                    left.subtract(&self.matches(node, &left, steps)?);
                }
                found = candidates.clone();
                found.subtract(&left);
            }
            QueryNode::Not(node) => {
                found = candidates.clone();
                found.subtract(&self.matches(node, candidates, steps)?);
            }
            QueryNode::Weighted(node, _) => return self.matches(node, candidates, steps),
        }
        Ok(found)
    }

    /// Passes each of the `candidates` that has a vector within the radius to `visit`, with its least distance.
    pub(crate) fn for_each_distance(
        self,
        distance: &Distance,
        candidates: &DocSet,
        steps: &mut SliceSteps,
        mut visit: impl FnMut(DocId, f32),
    ) -> SearchResult {
        let Column::Vectors { docs, .. } = &self.segment.columns[distance.field] else {
            return Ok(());
        };
        let mut start = 0;
        for doc in candidates.iter() {
            // Most documents have one vector, so the search usually ends at once.
            if docs.get(start) != Some(&doc) {
                start += docs[start..].partition_point(|other| *other < doc);
            }
            let (least, count) = self.least_distance(distance, doc, start);
            steps.spend(1 + count * distance.steps)?;
            least.into_iter().for_each(|least| visit(doc, least));
            start += count;
        }
        Ok(())
    }

    /// Returns the least distance of one document, if it is within the radius.
    pub(crate) fn distance(
        self,
        distance: &Distance,
        doc: DocId,
        steps: &mut SliceSteps,
    ) -> Option<f32> {
        let Column::Vectors { docs, .. } = &self.segment.columns[distance.field] else {
            return None;
        };
        let (least, count) =
            self.least_distance(distance, doc, docs.partition_point(|other| *other < doc));
        steps.add(4 + count * distance.steps);
        least
    }

    /// Returns the first value of a document's `NUMERIC` field, or `None` if the index has no column for it.
    pub(crate) fn number(self, field: usize, doc: DocId) -> Option<Option<f64>> {
        let Column::Numbers { docs, values, .. } = &self.segment.columns[field] else {
            return None;
        };
        let at = docs.partition_point(|other| *other < doc);
        Some((docs.get(at) == Some(&doc)).then(|| values[at]))
    }

    /// Passes the occurrences of a word's forms to `visit`, in no particular order.
    pub(crate) fn for_each_occurrence(
        self,
        forms: &[(Pattern, FieldMask)],
        steps: &mut SliceSteps,
        visit: &mut impl FnMut(Occurrence),
    ) -> SearchResult {
        forms.iter().try_for_each(|(pattern, mask)| {
            self.segment.words.for_each_match(pattern, true, steps, &mut |all| {
                all.iter().filter(|one| mask >> one.field & 1 == 1).for_each(|one| visit(*one));
            })
        })
    }

    /// Returns a document's least distance, and how many vectors it has. Its first vector is at position `start`.
    #[inline]
    fn least_distance(self, distance: &Distance, doc: DocId, start: usize) -> (Option<f32>, usize) {
        let Column::Vectors { docs, elements } = &self.segment.columns[distance.field] else {
            return (None, 0);
        };
        let (count, len) = (
            docs[start..].iter().take_while(|other| **other == doc).count(),
            distance.vector.len(),
        );
        let all = elements[start * len..][..count * len]
            .chunks_exact(len)
            .map(|vector| distance.metric.distance(vector, &distance.vector));
        // Redis compares in single precision.
        (all.reduce(f32::min).filter(|least| *least <= distance.radius as f32), count)
    }

    fn intersection(
        self,
        nodes: &[QueryNode],
        proximity: Proximity,
        candidates: &DocSet,
        steps: &mut SliceSteps,
    ) -> SearchResult<DocSet> {
        let mut left = candidates.clone();
        // The cost of a circle or a vector range falls with the number of candidates, so these come last.
        let is_late =
            |node: &&QueryNode| matches!(node, QueryNode::Circle { .. } | QueryNode::Near(_));
        for node in nodes.iter().filter(|node| !is_late(node)).chain(nodes.iter().filter(is_late)) {
            if left.is_empty() {
                return Ok(left);
            }
            left = self.matches(node, &left, steps)?;
        }
        if proximity == Proximity::default() {
            return Ok(left);
        }
        let mut lists = Vec::new();
        for node in nodes {
            let mut places = Vec::new();
            self.places(node, &left, &mut places, steps)?;
            steps.spend(2 * places.len())?;
            places.sort_unstable();
            lists.extend((!places.is_empty()).then_some(places));
        }
        let (mut rests, mut found) =
            (Vec::from_iter(lists.iter().map(Vec::as_slice)), left.cleared());
        for doc in left.iter() {
            let own = rests
                .iter_mut()
                .filter_map(|rest| rest.split_off(..rest.partition_point(|one| one.doc <= doc)));
            let mut own = Vec::from_iter(own.filter(|places| !places.is_empty()));
            steps.spend(
                rests.len() + own.len() * own.iter().map(|places| places.len()).sum::<usize>() / 2,
            )?;
            if are_close(&mut own, proximity) {
                found.insert(doc);
            }
        }
        Ok(found)
    }

    /// Appends the occurrences of all words of a node in some documents.
    fn places(
        self,
        node: &QueryNode,
        docs: &DocSet,
        out: &mut Vec<Occurrence>,
        steps: &mut SliceSteps,
    ) -> SearchResult {
        match node {
            QueryNode::Words { forms, .. } => self.for_each_occurrence(forms, steps, &mut |one| {
                out.extend(docs.contains(one.doc).then_some(one))
            }),
            QueryNode::And(nodes, _) | QueryNode::Or(nodes) => {
                nodes.iter().try_for_each(|node| self.places(node, docs, out, steps))
            }
            QueryNode::Weighted(node, _) => self.places(node, docs, out, steps),
            _ => Ok(()),
        }
    }
}

/// Returns whether one occurrence can be chosen from each list, so that they are close enough and in order if
/// required. Each list is in order of position, and not empty.
fn are_close(lists: &mut [&[Occurrence]], Proximity { slop, is_in_order }: Proximity) -> bool {
    let span_max = slop.unwrap_or(usize::MAX).saturating_add(lists.len().saturating_sub(1));
    loop {
        for at in (1..lists.len()).filter(|_| is_in_order) {
            let before = lists[at - 1][0].position;
            lists[at] = &lists[at][lists[at].partition_point(|one| one.position <= before)..];
            if lists[at].is_empty() {
                return false;
            }
        }
        let last = lists.iter().map(|list| list[0].position).max().unwrap_or(0);
        let Some(first) = lists.iter_mut().min_by_key(|list| list[0].position) else { return true };
        if (last - first[0].position) as usize <= span_max {
            return true;
        }
        // No choice with the earliest occurrence can be closer, because the others only move on.
        *first = &first[1..];
        if first.is_empty() {
            return false;
        }
    }
}
