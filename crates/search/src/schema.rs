//! The definition of one index: which keys are its documents, and which of their fields it holds.

use crate::arguments::{Arguments, bad, unknown};
use crate::error::{SearchError, SearchResult, shown};
use crate::expression::Expression;
pub use crate::text::Language;
use crate::text::{STOP_WORDS, fold_case};
pub use crate::vector::{ElementType, Metric, VectorOptions};
use quorate_store::value::types::json::JsonPath;
use std::collections::BTreeSet;

/// The most fields of an index.
const FIELDS_MAX: usize = 1024;

/// The most `TEXT` fields of an index. A query selects them by a mask with one bit each.
const TEXT_FIELDS_MAX: usize = u128::BITS as usize;

/// The most prefixes of an index. Every write of the table is compared with them.
const PREFIXES_MAX: usize = 128;

/// The parsed arguments of `FT.CREATE`.
#[derive(Debug, Default)]
pub struct IndexSchema {
    /// The index's name.
    pub name: Vec<u8>,
    /// Whether the documents are JSON documents instead of hashes.
    pub is_json: bool,
    /// The prefixes of the documents' keys. There is at least one, which may be empty.
    pub prefixes: Vec<Vec<u8>>,
    /// The condition that a document must meet.
    pub filter: Option<DocumentFilter>,
    /// The language of a document without its own.
    pub language: Language,
    /// The field with a document's language.
    pub language_field: Option<Vec<u8>>,
    /// The score of a document without its own.
    pub score: f64,
    /// The field with a document's score, by which its relevance is multiplied.
    pub score_field: Option<Vec<u8>>,
    /// The field that `WITHPAYLOADS` returns.
    pub payload_field: Option<Vec<u8>>,
    /// The words that are not indexed.
    pub stop_words: BTreeSet<Vec<u8>>,
    /// Whether the definition lists its own stop words.
    pub has_own_stop_words: bool,
    /// The options that only save memory in Redis, such as `NOHL`. They have no effect.
    pub hints: Vec<String>,
    /// The fields.
    pub fields: Vec<SchemaField>,
    /// The weight of each `TEXT` field, by its [number](TextOptions::number).
    pub(crate) text_weights: Vec<f64>,
}

/// The `FILTER` of an index.
#[derive(Debug)]
pub struct DocumentFilter {
    /// The expression as the client has written it.
    pub text: Vec<u8>,
    pub(crate) expression: Expression,
    /// The name of each column that the expression reads.
    pub(crate) properties: Vec<Vec<u8>>,
}

/// One field of an index.
#[derive(Debug)]
pub struct SchemaField {
    /// The field of a hash, or a JSONPath.
    pub identifier: Vec<u8>,
    /// The name in queries, which `AS` sets.
    pub name: Vec<u8>,
    /// The type, with its options.
    pub kind: FieldKind,
    /// The option `SORTABLE`. Any field can be sorted by, but only a sortable one ignores case.
    pub is_sortable: bool,
    /// The option `UNF`, with which a sortable field does not ignore case.
    pub is_unnormalised: bool,
    /// The option `NOINDEX`, with which no condition on the field matches.
    pub is_unindexed: bool,
    /// The option `INDEXEMPTY`, which makes the empty string searchable.
    pub indexes_empty: bool,
    /// The option `INDEXMISSING`, which allows `ismissing`.
    pub indexes_missing: bool,
    /// The option `WITHSUFFIXTRIE`. It has no effect.
    pub has_suffix_trie: bool,
}

/// The type of a field.
#[derive(Debug)]
pub enum FieldKind {
    /// Words.
    Text(TextOptions),
    /// Strings that match as a whole.
    Tag(TagOptions),
    /// Numbers.
    Numeric,
    /// Points on the globe.
    Geo,
    /// Vectors.
    Vector(VectorOptions),
}

/// The options of a `TEXT` field.
#[derive(Debug)]
pub struct TextOptions {
    /// The field's position among the `TEXT` fields.
    pub(crate) number: u8,
    /// The factor by which the field's words count in a score.
    pub weight: f64,
    /// Whether a word also matches by its stem.
    pub is_stemmed: bool,
}

/// The options of a `TAG` field.
#[derive(Debug)]
pub struct TagOptions {
    /// The byte between the tags of one value. By default, JSON has none.
    pub separator: Option<u8>,
    /// Whether `A` and `a` are different tags.
    pub is_case_sensitive: bool,
}

impl FieldKind {
    /// Returns the name in `FT.CREATE`.
    pub fn name(&self) -> &'static str {
        match self {
            FieldKind::Text(_) => "TEXT",
            FieldKind::Tag(_) => "TAG",
            FieldKind::Numeric => "NUMERIC",
            FieldKind::Geo => "GEO",
            FieldKind::Vector(_) => "VECTOR",
        }
    }
}

impl IndexSchema {
    /// Parses the arguments of `FT.CREATE`, which begin with the index's name.
    ///
    /// # Errors
    /// Fails if an argument is invalid, or names a feature that is left out.
    pub fn parse(args: &[&[u8]]) -> SearchResult<IndexSchema> {
        let args = &mut Arguments(args);
        let mut schema = IndexSchema {
            name: args.value("FT.CREATE")?.to_vec(),
            score: 1.0,
            ..IndexSchema::default()
        };
        while !args.accept("SCHEMA") {
            let option = args.option().ok_or("No schema found")?;
            schema.parse_option(option, args)?;
        }
        if schema.prefixes.is_empty() {
            schema.prefixes.push(Vec::new());
        }
        if !schema.has_own_stop_words {
            schema.stop_words = STOP_WORDS.split(' ').map(Vec::from).collect();
        }
        if args.is_empty() {
            return Err("Fields arguments are missing".into());
        }
        while let Some(identifier) = args.next() {
            let field = schema.parse_field(identifier, args)?;
            schema.fields.push(field);
        }
        Ok(schema)
    }

    /// Returns whether a key begins with one of the prefixes.
    #[inline]
    pub fn covers(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Returns the position of the field with this name.
    pub(crate) fn position(&self, name: &[u8]) -> Option<usize> {
        self.fields.iter().position(|field| field.name == name)
    }

    fn parse_option(&mut self, option: String, args: &mut Arguments<'_, '_>) -> SearchResult {
        match &option[..] {
            "ON" if args.accept("JSON") => self.is_json = true,
            "ON" if args.accept("HASH") => self.is_json = false,
            "ON" => return Err("Invalid rule type: expected HASH or JSON".into()),
            "PREFIX" => {
                self.prefixes =
                    args.list(&option)?.0.iter().map(|prefix| prefix.to_vec()).collect();
                if self.prefixes.len() > PREFIXES_MAX {
                    return Err(bad(
                        &option,
                        &format!("an index has at most {PREFIXES_MAX} prefixes"),
                    ));
                }
            }
            "FILTER" => self.filter = Some(DocumentFilter::parse(args.value(&option)?)?),
            "LANGUAGE" => self.language = Language::named(args.value(&option)?)?,
            "LANGUAGE_FIELD" => self.language_field = Some(args.value(&option)?.to_vec()),
            "SCORE" => {
                self.score = Some(args.number(&option)?)
                    .filter(|score| (0.0..=1.0).contains(score))
                    .ok_or("Invalid score")?;
            }
            "SCORE_FIELD" => self.score_field = Some(args.value(&option)?.to_vec()),
            "PAYLOAD_FIELD" => self.payload_field = Some(args.value(&option)?.to_vec()),
            "STOPWORDS" => {
                self.has_own_stop_words = true;
                for mut word in args.list(&option)?.0.iter().map(|word| word.to_vec()) {
                    fold_case(&mut word);
                    self.stop_words.insert(word);
                }
            }
            "MAXTEXTFIELDS" | "NOOFFSETS" | "NOHL" | "NOFIELDS" | "NOFREQS" => {
                self.hints.push(option)
            }
            // A search must find what a scan finds, so the existing keys are always indexed.
            "SKIPINITIALSCAN" => {}
            "INDEXALL" => drop(args.value(&option)?),
            "TEMPORARY" => {
                return Err(SearchError::unsupported(
                    &option,
                    "remove the index with FT.DROPINDEX",
                ));
            }
            _ => return Err(unknown(&option)),
        }
        Ok(())
    }

    fn parse_field(
        &mut self,
        identifier: &[u8],
        args: &mut Arguments<'_, '_>,
    ) -> SearchResult<SchemaField> {
        let name = if args.accept("AS") { args.value("AS")? } else { identifier };
        if self.position(name).is_some() {
            return Err(format!("Duplicate field in schema - {}", shown(name)).into());
        }
        if self.fields.len() == FIELDS_MAX {
            return Err(format!("Schema is limited to {FIELDS_MAX} fields").into());
        }
        if self.is_json && JsonPath::parse(identifier).is_err() {
            return Err(format!(
                "Invalid JSONPath '{}' in attribute '{}'",
                shown(identifier),
                shown(name)
            )
            .into());
        }
        let kind = match args.option().as_deref() {
            Some("TEXT") if self.text_weights.len() == TEXT_FIELDS_MAX => {
                return Err(format!("Schema is limited to {TEXT_FIELDS_MAX} TEXT fields").into());
            }
            Some("TEXT") => FieldKind::Text(TextOptions {
                number: self.text_weights.len() as u8,
                weight: 1.0,
                is_stemmed: true,
            }),
            Some("TAG") => FieldKind::Tag(TagOptions {
                separator: (!self.is_json).then_some(b','),
                is_case_sensitive: false,
            }),
            Some("NUMERIC") => FieldKind::Numeric,
            Some("GEO") => FieldKind::Geo,
            Some("VECTOR") => FieldKind::Vector(VectorOptions::parse(args)?),
            Some("GEOSHAPE") => {
                return Err(SearchError::unsupported("GEOSHAPE", "use a GEO field for points"));
            }
            Some(_) => return Err(format!("Invalid field type for field `{}`", shown(name)).into()),
            None => return Err(format!("Field `{}` does not have a type", shown(name)).into()),
        };
        let mut field = SchemaField {
            identifier: identifier.to_vec(),
            name: name.to_vec(),
            kind,
            is_sortable: false,
            is_unnormalised: false,
            is_unindexed: false,
            indexes_empty: false,
            indexes_missing: false,
            has_suffix_trie: false,
        };
        while field.parse_option(args)? {}
        if let FieldKind::Text(text) = &field.kind {
            self.text_weights.push(text.weight);
        }
        Ok(field)
    }
}

impl SchemaField {
    /// Reads the next argument if it is an option of this field. Returns false if it begins the next field.
    fn parse_option(&mut self, args: &mut Arguments<'_, '_>) -> SearchResult<bool> {
        let mut rest = *args;
        // A field may be named like an option, as in `title TEXT weight NUMERIC`.
        let is_field = |next: &&[u8]| {
            ["AS", "TEXT", "TAG", "NUMERIC", "GEO", "VECTOR"]
                .iter()
                .any(|word| next.eq_ignore_ascii_case(word.as_bytes()))
        };
        let Some(option) = rest.option() else { return Ok(false) };
        let has_strings = matches!(self.kind, FieldKind::Text(_) | FieldKind::Tag(_));
        match (&option[..], &mut self.kind) {
            ("SORTABLE", FieldKind::Vector(_)) => {
                return Err(bad("SORTABLE", "a VECTOR field cannot be sorted"));
            }
            ("SORTABLE", _) => self.is_sortable = true,
            ("UNF", _) => self.is_unnormalised = true,
            ("NOINDEX", _) => self.is_unindexed = true,
            ("INDEXMISSING", _) => self.indexes_missing = true,
            ("INDEXEMPTY", _) if has_strings => self.indexes_empty = true,
            ("WITHSUFFIXTRIE", _) if has_strings => self.has_suffix_trie = true,
            ("NOSTEM", FieldKind::Text(text)) => text.is_stemmed = false,
            ("CASESENSITIVE", FieldKind::Tag(tag)) => tag.is_case_sensitive = true,
            _ if rest.0.first().is_some_and(is_field) => return Ok(false),
            ("WEIGHT", FieldKind::Text(text)) => {
                let weight =
                    Some(rest.number("weight")?).filter(|weight| (0.0..=1e9).contains(weight));
                text.weight = weight.ok_or_else(|| bad("weight", "expected 0 to 1e9"))?;
            }
            ("PHONETIC", FieldKind::Text(_)) => {
                return Err(SearchError::unsupported("PHONETIC", "use fuzzy terms such as %word%"));
            }
            ("SEPARATOR", FieldKind::Tag(tag)) => match rest.value(&option)? {
                [separator] => tag.separator = Some(*separator),
                other => {
                    return Err(format!(
                        "Tag separator must be a single character. Got `{}`",
                        shown(other)
                    )
                    .into());
                }
            },
            _ => return Ok(false),
        }
        *args = rest;
        Ok(true)
    }

    /// Returns whether the field's values are sorted in lower case.
    pub(crate) fn sorts_in_lower_case(&self) -> bool {
        self.is_sortable
            && !self.is_unnormalised
            && !matches!(self.kind, FieldKind::Tag(TagOptions { is_case_sensitive: true, .. }))
    }
}

impl DocumentFilter {
    fn parse(text: &[u8]) -> SearchResult<DocumentFilter> {
        let mut properties: Vec<Vec<u8>> = Vec::new();
        let expression = Expression::parse(text, &mut |name| {
            if let Some(at) = properties.iter().position(|known| known == name) {
                return Ok(at);
            }
            if properties.len() == FIELDS_MAX {
                return Err(bad("FILTER", "too many properties"));
            }
            properties.push(name.to_vec());
            Ok(properties.len() - 1)
        })?;
        Ok(DocumentFilter { text: text.to_vec(), expression, properties })
    }
}
