//! An inverted index: the terms of one segment, each with the places where it occurs.

use crate::doc_set::DocId;
use crate::error::SearchResult;
use crate::steps::SliceSteps;
use crate::text::{Language, STEM_MARK};
use hashbrown::HashTable;
use quorate_store::glob;
use quorate_store::tables::KeyHasher;
use smallvec::SmallVec;

/// One place where a term occurs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Occurrence {
    pub doc: DocId,
    /// The number of the document's words before this one, without stop words. It is 0 for a tag.
    pub position: u32,
    /// The [number](crate::schema::TextOptions::number) of the `TEXT` field. It is 0 for a tag.
    pub field: u8,
}

/// A condition on terms.
#[derive(Clone, Debug)]
pub(crate) enum Pattern {
    Exact(Vec<u8>),
    /// `pre*`.
    Prefix(Vec<u8>),
    /// `*fix`.
    Suffix(Vec<u8>),
    /// `*in*`.
    Infix(Vec<u8>),
    /// `w'a?c*'`, in the syntax of [`glob`].
    Glob(Vec<u8>),
    /// `%word%`: the terms within this Levenshtein distance.
    Fuzzy(String, usize),
}

/// The terms of a `TAG` field, or of all `TEXT` fields.
#[derive(Debug)]
pub(crate) struct Postings {
    hasher: KeyHasher,
    /// The positions in `terms`, by the hash of the term.
    table: HashTable<u32>,
    terms: Vec<TermEntry>,
    /// The bytes of all terms, one after the other.
    spellings: Vec<u8>,
    occurrences: usize,
}

#[derive(Debug)]
struct TermEntry {
    /// The end of the term in `spellings`.
    end: usize,
    /// The language in which the term was last stemmed, and the stem unless it equals the term. Stemming takes
    /// several times as long as a lookup.
    stem: Option<(Language, Option<u32>)>,
    /// The occurrences, in order of document and position.
    occurrences: SmallVec<Occurrence, 2>,
}

fn spelling<'p>(terms: &[TermEntry], spellings: &'p [u8], at: u32) -> &'p [u8] {
    let start = at.checked_sub(1).map_or(0, |before| terms[before as usize].end);
    &spellings[start..terms[at as usize].end]
}

impl Postings {
    pub(crate) fn new(hasher: KeyHasher) -> Postings {
        Postings {
            hasher,
            table: HashTable::new(),
            terms: Vec::new(),
            spellings: Vec::new(),
            occurrences: 0,
        }
    }

    /// Returns the numbers of terms and of occurrences.
    pub(crate) fn counts(&self) -> (usize, usize) {
        (self.terms.len(), self.occurrences)
    }

    /// Returns the approximate memory usage in bytes. A list of occurrences is three quarters full on average.
    pub(crate) fn bytes(&self) -> usize {
        self.table.allocation_size()
            + self.terms.capacity() * size_of::<TermEntry>()
            + self.spellings.capacity()
            + (self.occurrences - self.terms.len()) * size_of::<Occurrence>() * 4 / 3
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.terms.shrink_to_fit();
        self.spellings.shrink_to_fit();
    }

    /// Adds an occurrence of a term, and of its stem if there is a `language`. Returns a number that
    /// identifies the term.
    pub(crate) fn add(
        &mut self,
        term: &[u8],
        occurrence: Occurrence,
        language: Option<Language>,
    ) -> u32 {
        let at = self.find_or_insert(term);
        self.push(at, occurrence);
        let Some(language) = language else { return at };
        let stem = match self.terms[at as usize].stem {
            Some((known, stem)) if known == language => stem,
            _ => language
                .stem(term)
                .filter(|stem| stem[1..] != *term)
                .map(|stem| self.find_or_insert(&stem)),
        };
        self.terms[at as usize].stem = Some((language, stem));
        if let Some(stem) = stem {
            self.push(stem, occurrence);
        }
        at
    }

    /// Returns the occurrences of a term.
    #[inline]
    pub(crate) fn get(&self, term: &[u8]) -> &[Occurrence] {
        let is_it = |at: &u32| spelling(&self.terms, &self.spellings, *at) == term;
        self.table
            .find(self.hasher.digest(term), is_it)
            .map_or(&[], |at| &self.terms[*at as usize].occurrences)
    }

    /// Passes the occurrences of each term that matches a pattern to `visit`. Unless the pattern is exact, this reads
    /// all terms. A stem matches only an exact pattern.
    pub(crate) fn for_each_match(
        &self,
        pattern: &Pattern,
        has_stems: bool,
        steps: &mut SliceSteps,
        visit: &mut dyn FnMut(&[Occurrence]),
    ) -> SearchResult {
        if let Pattern::Exact(term) = pattern {
            let occurrences = self.get(term);
            visit(occurrences);
            return steps.spend(4 + term.len() / 32 + occurrences.len() / 2);
        }
        let mut start = 0;
        for term in &self.terms {
            let text = &self.spellings[std::mem::replace(&mut start, term.end)..term.end];
            if !(has_stems && text.first() == Some(&STEM_MARK)) && pattern.matches(text, steps)? {
                steps.spend(2 + term.occurrences.len() / 2)?;
                visit(&term.occurrences);
            }
        }
        steps.spend(self.terms.len())
    }

    fn push(&mut self, at: u32, occurrence: Occurrence) {
        self.terms[at as usize].occurrences.push(occurrence);
        self.occurrences += 1;
    }

    fn find_or_insert(&mut self, term: &[u8]) -> u32 {
        let Postings { hasher, table, terms, spellings, .. } = self;
        let hash = hasher.digest(term);
        if let Some(at) = table.find(hash, |at| spelling(terms, spellings, *at) == term) {
            return *at;
        }
        let at = terms.len() as u32;
        spellings.extend_from_slice(term);
        terms.push(TermEntry { end: spellings.len(), stem: None, occurrences: SmallVec::new() });
        table.insert_unique(hash, at, |at| hasher.digest(spelling(terms, spellings, *at)));
        at
    }
}

impl Pattern {
    #[inline]
    fn matches(&self, term: &[u8], steps: &mut SliceSteps) -> SearchResult<bool> {
        Ok(match self {
            Pattern::Exact(own) => own == term,
            Pattern::Prefix(prefix) => term.starts_with(prefix),
            Pattern::Suffix(suffix) => term.ends_with(suffix),
            Pattern::Infix(infix) => {
                steps.spend(2 + term.len() / 16)?;
                term.len() >= infix.len() && memchr::memmem::find(term, infix).is_some()
            }
            Pattern::Glob(pattern) => {
                steps.spend(
                    2 + (pattern.len() + term.len().saturating_mul(glob::steps_per_byte(pattern)))
                        / 4,
                )?;
                glob::matches(pattern, term, false)
            }
            Pattern::Fuzzy(word, distance) => {
                // A character has up to 4 bytes.
                let slack = if word.is_ascii() && term.len() < 256 && term.is_ascii() {
                    *distance
                } else {
                    4 * distance
                };
                if term.len().abs_diff(word.len()) > slack {
                    return Ok(false);
                }
                steps.spend(5 + term.len().saturating_mul(word.len()) / 4)?;
                str::from_utf8(term).is_ok_and(|term| strsim::levenshtein(word, term) <= *distance)
            }
        })
    }
}
