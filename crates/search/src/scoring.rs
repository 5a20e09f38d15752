//! The relevance of a document to the words of a query.
//!
//! The formulas follow [Redis's documentation](https://redis.io/docs/latest/develop/ai/search-and-query/advanced-concepts/scoring/).
//! Each partition uses its own counts of documents and words, as each shard of a Redis Cluster does. Tags, numbers and
//! vectors add nothing to a score.

use crate::doc_set::{DocId, DocSet};
use crate::error::SearchResult;
use crate::index::Part;
use crate::matcher::Matcher;
use crate::query::QueryNode;
use crate::request::Scorer;
use crate::schema::IndexSchema;
use crate::segment::DocInfo;
use crate::steps::SliceSteps;

/// The counts of a partition's documents, from which the rarity of each word follows.
#[derive(Debug, Default)]
pub(crate) struct Corpus {
    documents: usize,
    length: f64,
    /// The number of documents with each word, by the [number](QueryNode::Words) of its node.
    with_word: Vec<usize>,
    /// The segments with lower ids have been counted.
    pub counted_until: u64,
}

/// The inputs of the scores in one segment.
pub(crate) struct Scoring<'s> {
    pub matcher: Matcher<'s>,
    pub schema: &'s IndexSchema,
    pub scorer: Scorer,
    pub corpus: &'s Corpus,
}

impl Corpus {
    /// Adds the live documents of a segment.
    pub(crate) fn count(
        &mut self,
        matcher: Matcher<'_>,
        part: &Part,
        steps: &mut SliceSteps,
    ) -> SearchResult {
        self.with_word.resize(matcher.query.word_nodes, 0);
        (self.documents, self.length) =
            (self.documents + part.live_docs, self.length + part.live_length);
        self.counted_until = part.id + 1;
        self.count_words(matcher, &matcher.query.root, &part.live, steps)
    }

    fn count_words(
        &mut self,
        matcher: Matcher<'_>,
        node: &QueryNode,
        live: &DocSet,
        steps: &mut SliceSteps,
    ) -> SearchResult {
        match node {
            QueryNode::Words { number, .. } => {
                self.with_word[*number] += matcher.matches(node, live, steps)?.len()
            }
            QueryNode::And(nodes, _) | QueryNode::Or(nodes) => {
                nodes.iter().try_for_each(|node| self.count_words(matcher, node, live, steps))?
            }
            QueryNode::Optional(node) | QueryNode::Weighted(node, _) => {
                self.count_words(matcher, node, live, steps)?
            }
            _ => {}
        }
        Ok(())
    }
}

impl Scoring<'_> {
    /// Returns the scores by position in the segment. A score is valid only for a document in `matches`.
    pub(crate) fn scores(
        &self,
        matches: &DocSet,
        steps: &mut SliceSteps,
    ) -> SearchResult<Vec<f64>> {
        let docs = &self.matcher.segment.docs;
        let mut scores = vec![0.0; docs.len()];
        steps.spend(docs.len() / 16 + matches.len())?;
        self.add(&self.matcher.query.root, matches, 1.0, &mut scores, steps)?;
        for (score, info) in matches.iter().map(|doc| (usize::from(doc), &docs[usize::from(doc)])) {
            let (sum, own) = (scores[score], f64::from(info.score));
            scores[score] = match self.scorer {
                Scorer::DocumentScore => own,
                Scorer::Frequencies => sum,
                Scorer::Bm25Tanh => libm::tanh(sum * own / 4.0),
                Scorer::TfIdf => sum * own / f64::from(info.top_frequency),
                Scorer::TfIdfByLength => sum * own / f64::from(info.length.max(1.0)),
                Scorer::Bm25 | Scorer::LegacyBm25 => sum * own,
            };
        }
        Ok(scores)
    }

    /// Adds the score of a node to the documents that match it.
    fn add(
        &self,
        node: &QueryNode,
        matches: &DocSet,
        weight: f64,
        scores: &mut [f64],
        steps: &mut SliceSteps,
    ) -> SearchResult {
        let mut add_if_matched = |node: &QueryNode| {
            let own = self.matcher.matches(node, matches, steps)?;
            self.add(node, &own, weight, scores, steps)
        };
        match node {
            QueryNode::Words { forms, number } => {
                let mut found: Vec<(DocId, u8)> = Vec::new();
                self.matcher.for_each_occurrence(forms, steps, &mut |one| {
                    found.extend(matches.contains(one.doc).then_some((one.doc, one.field)))
                })?;
                steps.spend(2 * found.len())?;
                found.sort();
                let rarity = self.rarity(*number);
                for same in found.chunk_by(|one, other| one.0 == other.0) {
                    let frequency = same
                        .iter()
                        .map(|(_, field)| self.schema.text_weights[usize::from(*field)])
                        .sum();
                    let doc = usize::from(same[0].0);
                    scores[doc] +=
                        weight * rarity * self.saturate(frequency, &self.matcher.segment.docs[doc]);
                }
            }
            QueryNode::All => {
                steps.spend(matches.steps() + matches.len() / 4)?;
                matches.iter().for_each(|doc| scores[usize::from(doc)] += weight);
            }
            QueryNode::And(nodes, _) => {
                nodes.iter().try_for_each(|node| self.add(node, matches, weight, scores, steps))?
            }
            QueryNode::Or(nodes) => {
                nodes.iter().filter(|node| has_score(node)).try_for_each(add_if_matched)?
            }
            QueryNode::Optional(node) => add_if_matched(node)?,
            QueryNode::Weighted(node, factor) => {
                self.add(node, matches, weight * factor, scores, steps)?
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns the inverse document frequency of a word.
    fn rarity(&self, number: usize) -> f64 {
        let all = self.corpus.documents.max(1) as f64;
        let with_word =
            self.corpus.with_word.get(number).map_or(1.0, |count| *count as f64).clamp(1.0, all);
        match self.scorer {
            Scorer::Bm25 | Scorer::Bm25Tanh => {
                libm::log(1.0 + (all - with_word + 0.5) / (with_word + 0.5))
            }
            Scorer::Frequencies | Scorer::DocumentScore => 1.0,
            _ => libm::log2(1.0 + (all + 1.0) / with_word).floor(),
        }
    }

    /// Returns how much a word counts that a document has this often.
    fn saturate(&self, frequency: f64, doc: &DocInfo) -> f64 {
        // Redis holds this constant in single precision.
        const K1: f64 = 1.2_f32 as f64;
        let average = (self.corpus.length / self.corpus.documents.max(1) as f64).max(1e-9);
        match self.scorer {
            Scorer::Bm25 | Scorer::Bm25Tanh => {
                frequency * (K1 + 1.0)
                    / (frequency + K1 * (0.25 + 0.75 * f64::from(doc.length) / average))
            }
            Scorer::LegacyBm25 => frequency / (frequency + K1 * (0.5 + 0.5 * average)),
            _ => frequency,
        }
    }
}

/// Returns false if a node surely adds nothing to a score.
fn has_score(node: &QueryNode) -> bool {
    matches!(
        node,
        QueryNode::Words { .. }
            | QueryNode::All
            | QueryNode::And(..)
            | QueryNode::Or(_)
            | QueryNode::Optional(_)
            | QueryNode::Weighted(..)
    )
}
