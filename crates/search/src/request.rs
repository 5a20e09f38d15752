//! The arguments of `FT.SEARCH` and `FT.AGGREGATE`.
//!
//! Parsing them needs no schema, so the client's node and each partition get the same result.

use crate::arguments::{Arguments, property_name, unknown};
use crate::error::{SearchError, SearchResult, shown};
pub use crate::pipeline::{Aggregation, CursorOptions};
use crate::pipeline::{Load, parse_limit};
use crate::text::Language;
use std::collections::BTreeMap;

/// The limit on the offset plus the count of `LIMIT` in `FT.SEARCH`. This is Redis's default.
const RESULTS_MAX: usize = 1_000_000;

/// The most arguments of a request. Each slice parses them again.
const ARGUMENTS_MAX: usize = 1 << 16;

/// A parsed request.
#[derive(Debug)]
pub struct SearchRequest<'a> {
    /// The name or alias of the index.
    pub index: &'a [u8],
    /// The longest time that the client wants to wait, in ms.
    pub timeout_ms: Option<u64>,
    /// The form of the results.
    pub output: SearchOutput<'a>,
    pub(crate) query: &'a [u8],
    pub(crate) parameters: BTreeMap<&'a [u8], &'a [u8]>,
    pub(crate) dialect: usize,
    pub(crate) is_verbatim: bool,
    pub(crate) keeps_stop_words: bool,
    pub(crate) language: Option<Language>,
    pub(crate) scorer: Scorer,
    /// The limits for all intersections of the query.
    pub(crate) proximity: Proximity,
    /// The only keys that may match, if there are any.
    pub(crate) in_keys: Vec<&'a [u8]>,
    /// The only fields in which words are searched, if there are any.
    pub(crate) in_fields: Vec<&'a [u8]>,
    pub(crate) filters: Vec<LegacyFilter<'a>>,
}

/// A `FILTER` or `GEOFILTER` option of `FT.SEARCH`, which predate ranges in the query.
#[derive(Debug)]
pub(crate) struct LegacyFilter<'a> {
    pub field: &'a [u8],
    pub values: Vec<&'a [u8]>,
}

/// The form of a request's results.
#[derive(Debug)]
pub enum SearchOutput<'a> {
    /// A page of documents, from `FT.SEARCH`.
    Documents(Page<'a>),
    /// Computed rows, from `FT.AGGREGATE`.
    Rows(Aggregation<'a>),
}

/// The options of `FT.SEARCH` that choose the documents and their contents.
#[derive(Debug, Default)]
pub struct Page<'a> {
    /// Whether the reply has the documents' fields.
    pub has_content: bool,
    /// The option `WITHSCORES`.
    pub has_scores: bool,
    /// The option `WITHPAYLOADS`.
    pub has_payloads: bool,
    /// The option `WITHSORTKEYS`.
    pub has_sort_keys: bool,
    /// The fields of `RETURN`. Without any, a document is returned whole.
    pub(crate) returned: Vec<Load<'a>>,
    /// The property of `SORTBY`.
    pub(crate) sort_by: Option<&'a [u8]>,
    pub(crate) is_descending: bool,
    pub(crate) offset: usize,
    pub(crate) limit: usize,
}

impl<'a> SearchRequest<'a> {
    /// Parses the arguments after the name of `FT.AGGREGATE`, or else of `FT.SEARCH`.
    ///
    /// # Errors
    /// Fails if an option is invalid, or names a feature that is left out.
    pub fn parse(is_aggregation: bool, args: &[&'a [u8]]) -> SearchResult<SearchRequest<'a>> {
        if args.len() > ARGUMENTS_MAX {
            return Err(format!("ERR a search has at most {ARGUMENTS_MAX} arguments").into());
        }
        let args = &mut Arguments(args);
        let mut request = SearchRequest {
            index: args.value("the index")?,
            query: args.value("the query")?,
            timeout_ms: None,
            output: match is_aggregation {
                true => SearchOutput::Rows(Aggregation::default()),
                false => SearchOutput::Documents(Page {
                    has_content: true,
                    limit: 10,
                    ..Page::default()
                }),
            },
            parameters: BTreeMap::new(),
            dialect: 1,
            is_verbatim: false,
            keeps_stop_words: false,
            language: None,
            scorer: Scorer::default(),
            proximity: Proximity::default(),
            in_keys: Vec::new(),
            in_fields: Vec::new(),
            filters: Vec::new(),
        };
        while let Some(option) = args.option() {
            request.parse_option(&option, args)?;
        }
        Ok(request)
    }

    /// Returns whether a JSONPath loads an array of all its matches.
    pub(crate) fn loads_all_matches(&self) -> bool {
        self.dialect >= 3
    }

    fn parse_option(&mut self, option: &str, args: &mut Arguments<'_, 'a>) -> SearchResult {
        match (option, &mut self.output) {
            ("VERBATIM", _) => self.is_verbatim = true,
            ("NOSTOPWORDS", _) => self.keeps_stop_words = true,
            ("INORDER", _) => self.proximity.is_in_order = true,
            ("SLOP", _) => {
                self.proximity.slop =
                    Some(args.number(option)?).filter(|slop| *slop >= 0.0).map(|slop| slop as usize)
            }
            ("LANGUAGE", _) => self.language = Some(Language::named(args.value(option)?)?),
            ("SCORER", _) => self.scorer = Scorer::named(args.value(option)?)?,
            ("TIMEOUT", _) => {
                self.timeout_ms = Some(args.count(option)? as u64).filter(|ms| *ms > 0)
            }
            ("INKEYS", _) => self.in_keys = args.list(option)?.0.to_vec(),
            ("INFIELDS", _) => self.in_fields = args.list(option)?.0.to_vec(),
            ("DIALECT", _) => {
                let dialect = args.count(option).ok().filter(|dialect| (1..=4).contains(dialect));
                self.dialect =
                    dialect.ok_or("DIALECT requires a non negative integer >=1 and <= 4")?;
            }
            ("PARAMS", _) => {
                let (pairs, []) = args.list(option)?.0.as_chunks() else {
                    return Err("Parameters must be specified in PARAM VALUE pairs".into());
                };
                for [name, value] in pairs {
                    if self.parameters.insert(name, value).is_some() {
                        return Err(format!("Duplicate parameter `{}`", shown(name)).into());
                    }
                }
            }
            // Every count is exact.
            ("WITHCOUNT" | "WITHOUTCOUNT", _) => {}
            ("HIGHLIGHT" | "SUMMARIZE", _) => {
                return Err(SearchError::unsupported(
                    option,
                    "return the field, and mark its words in the application",
                ));
            }
            ("EXPLAINSCORE" | "EXPANDER" | "PAYLOAD" | "FORMAT", _) => {
                return Err(SearchError::unsupported(option, "remove the option"));
            }
            ("FILTER" | "GEOFILTER", SearchOutput::Documents(_)) => {
                let field = args.value(option)?;
                let values =
                    (0..if option == "FILTER" { 2 } else { 4 }).map(|_| args.value(option));
                self.filters
                    .push(LegacyFilter { field, values: values.collect::<SearchResult<_>>()? });
            }
            (_, SearchOutput::Documents(page)) => page.parse_option(option, args)?,
            (_, SearchOutput::Rows(pipeline)) => pipeline.parse_option(option, args)?,
        }
        Ok(())
    }
}

impl<'a> Page<'a> {
    fn parse_option(&mut self, option: &str, args: &mut Arguments<'_, 'a>) -> SearchResult {
        match option {
            "NOCONTENT" => self.has_content = false,
            "WITHSCORES" => self.has_scores = true,
            "WITHPAYLOADS" => self.has_payloads = true,
            "WITHSORTKEYS" => self.has_sort_keys = true,
            "RETURN" => {
                self.returned = Load::parse_all(option, args)?;
                self.has_content &= !self.returned.is_empty();
            }
            "SORTBY" => {
                self.sort_by = Some(property_name(args.value(option)?));
                self.is_descending = !args.accept("ASC") && args.accept("DESC");
            }
            "LIMIT" => {
                (self.offset, self.limit) = parse_limit(args)?;
                if self.offset.saturating_add(self.limit) > RESULTS_MAX {
                    return Err(format!("LIMIT exceeds maximum of {RESULTS_MAX}").into());
                }
            }
            _ => return Err(unknown(option)),
        }
        Ok(())
    }
}

/// The limits on the positions of the words in an intersection. A phrase has the slop 0, and is in order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Proximity {
    /// The most other words between them.
    pub slop: Option<usize>,
    pub is_in_order: bool,
}

/// A formula for scores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scorer {
    /// Okapi BM25 (Robertson and Walker, 1994).
    #[default]
    Bm25,
    /// BM25, squeezed into the range from 0 to 1.
    Bm25Tanh,
    /// The variant that Redis calls `BM25`, which ignores the length of the document.
    LegacyBm25,
    /// TF-IDF, relative to the document's most frequent word.
    TfIdf,
    /// TF-IDF, relative to the document's length.
    TfIdfByLength,
    /// The sum of the words' frequencies.
    Frequencies,
    /// The document's own score.
    DocumentScore,
}

impl Scorer {
    pub(crate) fn named(name: &[u8]) -> SearchResult<Scorer> {
        Ok(match &shown(name).to_ascii_uppercase()[..] {
            "BM25STD" => Scorer::Bm25,
            "BM25STD.TANH" => Scorer::Bm25Tanh,
            "BM25" => Scorer::LegacyBm25,
            "TFIDF" => Scorer::TfIdf,
            "TFIDF.DOCNORM" => Scorer::TfIdfByLength,
            "DISMAX" => Scorer::Frequencies,
            "DOCSCORE" => Scorer::DocumentScore,
            _ => {
                let known = "BM25STD, BM25STD.TANH, BM25, TFIDF, TFIDF.DOCNORM, DISMAX or DOCSCORE";
                return Err(format!("No such scorer {}: use {known}", shown(name)).into());
            }
        })
    }
}
