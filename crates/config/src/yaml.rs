//! A YAML tree in which every value has its source location, with typed accessors for settings.
//!
//! The tree sits between the YAML crate and the settings so that this crate words the errors for
//! invalid settings. Each gives the location, the field's full path and the problem. Deriving
//! `Deserialize` for the settings would produce the YAML crate's wording, and locations only where
//! that crate preserves them.
//!
//! An [`Override`], from an environment variable or a command-line option, replaces the value of
//! the field that it names. The same accessors read both kinds of value.

use crate::Size;
use crate::duration::{EXPECTED, parse_duration};
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{MessageFormatter, Spanned, UserMessageFormatter};
use std::fmt;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// A line and a column, both 1-based.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct YamlLocation {
    line: u64,
    column: u64,
}

impl YamlLocation {
    /// The fallback location for errors that have none.
    const START: YamlLocation = YamlLocation { line: 1, column: 1 };

    fn of(location: serde_saphyr::Location) -> YamlLocation {
        YamlLocation { line: location.line().max(1), column: location.column().max(1) }
    }
}

/// A configuration error and its location.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct YamlError {
    place: YamlLocation,
    /// The variable or option that supplied the value. It replaces `place` in the message.
    source: Option<String>,
    /// The field's full path. Empty if the text is not valid YAML.
    path: String,
    problem: String,
}

impl YamlError {
    /// Formats the error for the operator, as `file:line:column: path: problem`.
    pub(super) fn render(&self, file: &str) -> String {
        let YamlError { place: YamlLocation { line, column }, source, path, problem } = self;
        let source = source.clone().unwrap_or_else(|| format!("{file}:{line}:{column}"));
        let colon = if path.is_empty() { "" } else { ": " };
        format!("{source}: {path}{colon}{problem}")
    }
}

/// A YAML value and its location.
#[derive(Debug)]
pub(super) struct Tree {
    value: Value,
    place: YamlLocation,
    /// The text of a scalar from a variable or an option. Such a value needs no quotes to be text.
    raw: Option<String>,
}

/// The value of a field that the file omits.
static ABSENT: Tree = Tree { value: Value::Null, place: YamlLocation::START, raw: None };

#[derive(Debug)]
enum Value {
    Null,
    Bool(bool),
    Number(i128),
    Fraction(f64),
    Text(String),
    List(Vec<Tree>),
    Map(Vec<(Spanned<String>, Tree)>),
}

impl Tree {
    /// Parses a single YAML document.
    pub(super) fn parse(text: &str) -> Result<Tree, YamlError> {
        serde_saphyr::from_str(text).map_err(|error| {
            let place = error.location().map_or(YamlLocation::START, YamlLocation::of);
            let problem = UserMessageFormatter.format_message(error.without_snippet()).into_owned();
            YamlError { place, source: None, path: String::new(), problem }
        })
    }

    /// Returns the value of a variable: a list or a mapping in flow style, or else a scalar.
    pub(super) fn of_variable(text: &str) -> Tree {
        let collection = text.starts_with(['[', '{']).then(|| Tree::parse(text).ok());
        collection.flatten().unwrap_or_else(|| Tree::scalar(text))
    }

    /// Returns a scalar that reads as `text`, and also as a number or a boolean if it is one.
    pub(super) fn scalar(text: &str) -> Tree {
        let value = match (text.parse(), text.parse()) {
            (Ok(number), _) => Value::Number(number),
            (_, Ok(flag)) => Value::Bool(flag),
            _ => Value::Text(text.to_owned()),
        };
        Tree { value, place: YamlLocation::START, raw: Some(text.to_owned()) }
    }

    fn kind(&self) -> String {
        match &self.value {
            Value::Null => "nothing".to_owned(),
            Value::Bool(value) => value.to_string(),
            Value::Number(value) => value.to_string(),
            Value::Fraction(value) => value.to_string(),
            Value::Text(value) => format!("{value:?}"),
            Value::List(_) => "a list".to_owned(),
            Value::Map(_) => "a mapping".to_owned(),
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Tree, D::Error> {
        let Spanned { value, referenced, .. } = Spanned::<Value>::deserialize(deserializer)?;
        Ok(Tree { value, place: YamlLocation::of(referenced), raw: None })
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(AnyValue)
    }
}

struct AnyValue;

impl<'de> Visitor<'de> for AnyValue {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E: de::Error>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Number(value.into()))
    }

    fn visit_i128<E: de::Error>(self, value: i128) -> Result<Value, E> {
        Ok(Value::Number(value))
    }

    fn visit_u128<E: de::Error>(self, value: u128) -> Result<Value, E> {
        // Saturate: such a number is out of range for every setting, so its exact value does not
        // matter.
        Ok(Value::Number(i128::try_from(value).unwrap_or(i128::MAX)))
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Fraction(value))
    }

    fn visit_str<E: de::Error>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Text(value.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut seq: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        while let Some(tree) = seq.next_element()? {
            list.push(tree);
        }
        Ok(Value::List(list))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Value, A::Error> {
        let mut fields = Vec::new();
        while let Some(field) = map.next_entry()? {
            fields.push(field);
        }
        Ok(Value::Map(fields))
    }
}

/// An override on its way to its field, with the part of its key that is still to be matched.
type Pending<'a> = (&'a str, &'a Override);

/// A YAML mapping that contains only known field names.
pub(super) struct Section<'a> {
    mapping: Field<'a>,
    fields: &'a [(Spanned<String>, Tree)],
    /// The overrides, each with the name of the field that it belongs to.
    overrides: Vec<(String, Pending<'a>)>,
}

impl<'a> Section<'a> {
    /// Returns the document's top-level mapping. Overrides of unknown fields are ignored here,
    /// because other programs may use variables with the same prefix.
    pub(super) fn root(
        tree: &'a Tree,
        overrides: &'a [Override],
        directory: &'a Path,
        known: &[&str],
    ) -> Result<Section<'a>, YamlError> {
        let nested = overrides.iter().map(|one| (one.key.as_str(), one)).collect();
        Field { path: String::new(), tree, is_secret: false, source: None, nested, directory }
            .section(known)
    }

    /// Returns whether the override from `source` names a field of this mapping.
    pub(super) fn uses(&self, source: &str) -> bool {
        self.overrides.iter().any(|(_, (_, one))| one.source == source)
    }

    /// Returns the named field. A field with a null value counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<Field<'a>> {
        let written = self.fields.iter().find(|(key, _)| key.value == name);
        let tree = written.map_or(&ABSENT, |(_, tree)| tree);
        let overrides = self.overrides.iter().filter(|(field, _)| field == name);
        let path = join(&self.mapping.path, name);
        let field = self.mapping.child(path, tree, overrides.map(|(_, one)| *one).collect());
        (!matches!(field.tree.value, Value::Null) || !field.nested.is_empty()).then_some(field)
    }

    /// Returns whether the field is present, even with a null value.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.get(name).is_some() || self.fields.iter().any(|(key, _)| key.value == name)
    }

    /// Returns a required field. If it is missing or null, the error ends with `hint`, which tells
    /// the operator what to set.
    pub(super) fn require(&self, name: &str, hint: &str) -> Result<Field<'a>, YamlError> {
        self.get(name).ok_or_else(|| YamlError {
            path: join(&self.mapping.path, name),
            ..self.mapping.error(format!("is missing; {hint}"))
        })
    }
}

/// A YAML value and its path from the root.
#[derive(Clone)]
pub(super) struct Field<'a> {
    path: String,
    /// Whether error messages must omit this value and everything nested in it.
    is_secret: bool,
    tree: &'a Tree,
    /// The variable or option that supplied the value, unless it comes from the file.
    source: Option<&'a str>,
    /// The overrides of fields within this value.
    nested: Vec<Pending<'a>>,
    /// The directory of the configuration file.
    directory: &'a Path,
}

impl<'a> Field<'a> {
    /// Returns a field or an element of this value, after applying its overrides.
    fn child(&self, path: String, tree: &'a Tree, overrides: Vec<Pending<'a>>) -> Field<'a> {
        let (whole, nested): (Vec<_>, Vec<_>) =
            overrides.into_iter().partition(|(rest, _)| rest.is_empty());
        let (mut tree, mut source) = match whole.last() {
            Some(&(_, one)) => (&one.value, Some(one.source.as_str())),
            None => (tree, self.source),
        };
        // A nested override replaces a scalar: `QUORATE_SECRET_FILE` replaces `secret: text`.
        if let Some(&(_, one)) = nested.first()
            && !matches!(tree.value, Value::List(_) | Value::Map(_))
        {
            (tree, source) = (&ABSENT, Some(one.source.as_str()));
        }
        Field { path, tree, is_secret: self.is_secret, source, nested, directory: self.directory }
    }

    /// Creates an error located at this value.
    pub(super) fn error(&self, problem: impl Into<String>) -> YamlError {
        let (place, source) = (self.tree.place, self.source.map(str::to_owned));
        YamlError { place, source, path: self.path.clone(), problem: problem.into() }
    }

    /// Creates an error located at an override within this value.
    fn error_of(&self, one: &Override, problem: impl Into<String>) -> YamlError {
        YamlError { source: Some(one.source.clone()), ..self.error(problem) }
    }

    /// Returns whether the value comes from the file.
    pub(super) fn is_in_file(&self) -> bool {
        self.source.is_none()
    }

    /// Reads the name of a file. In the configuration file, it is relative to that file. In a
    /// variable or an option, it is relative to the working directory.
    pub(super) fn file(&self) -> Result<PathBuf, YamlError> {
        Ok(if self.is_in_file() { self.directory } else { Path::new("") }.join(self.text()?))
    }

    /// Marks the value as possibly containing secrets, so that error messages omit it and
    /// everything nested in it.
    pub(super) fn secret(self) -> Field<'a> {
        Field { is_secret: true, ..self }
    }

    /// Returns the field's full path, such as `nodes[1].host`.
    pub(super) fn path(&self) -> &str {
        &self.path
    }

    fn found(&self) -> String {
        match self.tree.value {
            Value::Null if !self.nested.is_empty() => "a nested field".to_owned(),
            _ if self.is_secret => "another value (hidden)".to_owned(),
            _ => self.tree.kind(),
        }
    }

    fn expected(&self, description: &str) -> YamlError {
        self.error(format!("expected {description}, found {}", self.found()))
    }

    /// Reads the value as a mapping, rejecting any field not in `known`.
    pub(super) fn section(self, known: &[&str]) -> Result<Section<'a>, YamlError> {
        let fields: &'a [_] = match &self.tree.value {
            Value::Map(fields) => fields,
            Value::Null if !self.nested.is_empty() => &[],
            _ => return Err(self.expected("fields of the form `name: value`")),
        };
        if let Some((key, _)) = fields.iter().find(|(key, _)| !known.contains(&&*key.value)) {
            return Err(YamlError {
                place: YamlLocation::of(key.referenced),
                path: if self.is_secret { self.path.clone() } else { join(&self.path, &key.value) },
                ..self.error(unknown_field(&key.value, known))
            });
        }
        let mut overrides = Vec::new();
        for &(key, one) in &self.nested {
            // The longest name wins, so `CLIENT_CERTIFICATES` is not a field of `client`.
            let matches = known.iter().filter_map(|name| Some((name, below(key, name)?)));
            match matches.max_by_key(|(name, _)| name.len()) {
                Some((name, rest)) => overrides.push(((*name).to_owned(), (rest, one))),
                None if self.path.is_empty() => {}
                None => return Err(self.error_of(one, unknown_field(&key.to_lowercase(), known))),
            }
        }
        Ok(Section { mapping: self, fields, overrides })
    }

    /// Reads the value as a list. Overrides can change its elements, and append to it.
    pub(super) fn list(&self) -> Result<Vec<Field<'a>>, YamlError> {
        let list: &'a [Tree] = match &self.tree.value {
            Value::List(list) => list,
            Value::Null if !self.nested.is_empty() => &[],
            _ => return Err(self.expected("a list")),
        };
        let (mut fields, mut pending) = (Vec::new(), self.nested.clone());
        for index in 0.. {
            let (position, mut own) = (index.to_string(), Vec::new());
            pending.retain(|&(key, one)| {
                below(key, &position).inspect(|rest| own.push((*rest, one))).is_none()
            });
            if index >= list.len() && own.is_empty() {
                break;
            }
            let path = format!("{}[{index}]", self.path);
            fields.push(self.child(path, list.get(index).unwrap_or(&ABSENT), own));
        }
        let Some((_, one)) = pending.first() else { return Ok(fields) };
        Err(self.error_of(one, format!("expected a position in the list, 0 to {}", fields.len())))
    }

    /// Reads the value as a string.
    pub(super) fn text(&self) -> Result<&'a str, YamlError> {
        if let Some(raw) = &self.tree.raw {
            return Ok(raw);
        }
        match &self.tree.value {
            Value::Text(text) => Ok(text),
            Value::Bool(_) | Value::Number(_) | Value::Fraction(_) => {
                Err(self.error(format!("expected text, found {}; put it in quotes", self.found())))
            }
            _ => Err(self.expected("text")),
        }
    }

    /// Reads the value as a boolean.
    pub(super) fn flag(&self) -> Result<bool, YamlError> {
        match self.tree.value {
            Value::Bool(flag) => Ok(flag),
            _ => Err(self.expected("true or false")),
        }
    }

    /// Reads the value as one of the keywords in `words`.
    pub(super) fn word<T: Copy>(&self, words: &[(&str, T)]) -> Result<T, YamlError> {
        let found = match &self.tree.value {
            Value::Text(text) => words.iter().find(|(word, _)| word == text),
            // YAML parses `off` as the boolean false, but `off` is also a keyword, such as a log
            // level.
            Value::Bool(false) => words.iter().find(|(word, _)| *word == "off"),
            _ => None,
        };
        let names = || words.iter().map(|(word, _)| *word).collect::<Vec<_>>().join(", ");
        let (_, value) = found.ok_or_else(|| self.expected(&format!("one of {}", names())))?;
        Ok(*value)
    }

    /// Reads the value as an integer within `range`.
    pub(super) fn number<T>(&self, range: RangeInclusive<T>) -> Result<T, YamlError>
    where
        T: TryFrom<i128> + PartialOrd + fmt::Display,
    {
        let Value::Number(number) = self.tree.value else {
            return Err(self.expected("a whole number"));
        };
        match T::try_from(number) {
            Ok(number) if range.contains(&number) => Ok(number),
            _ => Err(self.error(format!(
                "{number} is out of range; expected {} to {}",
                range.start(),
                range.end()
            ))),
        }
    }

    /// Reads the value as a size that may be a percentage, such as `100mb`, `2Gi` or `80%`.
    pub(super) fn size(&self) -> Result<Size, YamlError> {
        let size = match &self.tree.value {
            Value::Number(number) => u64::try_from(*number).ok().map(Size::Bytes),
            Value::Text(text) => Size::parse(text),
            _ => None,
        };
        size.ok_or_else(|| self.expected("a size such as 100mb, 2Gi or 80%"))
    }

    /// Reads the value as a size in bytes, such as `65536` or `64KiB`.
    pub(super) fn bytes<T>(&self, range: RangeInclusive<T>) -> Result<T, YamlError>
    where
        T: TryFrom<u64> + PartialOrd + fmt::Display,
    {
        let Ok(Size::Bytes(bytes)) = self.size() else {
            return Err(self.expected("a size such as 65536, 64KiB or 512MiB"));
        };
        match T::try_from(bytes) {
            Ok(bytes) if range.contains(&bytes) => Ok(bytes),
            _ => Err(self.error(format!(
                "{bytes} bytes is out of range; expected {} to {} bytes",
                range.start(),
                range.end()
            ))),
        }
    }

    /// Reads the value as a duration, such as `500ms` or `5s`.
    pub(super) fn duration(&self, range: RangeInclusive<Duration>) -> Result<Duration, YamlError> {
        let found = match &self.tree.value {
            Value::Number(0) => Some(Duration::ZERO),
            Value::Text(text) => parse_duration(text).ok(),
            _ => None,
        };
        let duration = found.ok_or_else(|| self.expected(EXPECTED))?;
        let ms = duration.as_millis();
        if !range.contains(&duration) {
            return Err(self.error(format!(
                "{ms} ms is out of range; expected {} to {} ms",
                range.start().as_millis(),
                range.end().as_millis()
            )));
        }
        Ok(duration)
    }
}

fn join(path: &str, name: &str) -> String {
    match path {
        "" => name.to_owned(),
        _ => format!("{path}.{name}"),
    }
}

/// Returns the error text for an unknown field.
fn unknown_field(name: &str, known: &[&str]) -> String {
    match nearest(name, known) {
        Some(name) => format!("unknown field; did you mean \"{name}\"?"),
        None => format!("unknown field; expected one of: {}", known.join(", ")),
    }
}

/// Returns the known name closest to a mistyped one, if any is close enough to suggest.
fn nearest<'k>(name: &str, known: &[&'k str]) -> Option<&'k str> {
    let (edits, best) = known.iter().map(|known| (distance(name, known), *known)).min()?;
    (edits <= 1 + best.len() / 4).then_some(best)
}

/// Returns the edit distance between two names (Levenshtein, 1966).
fn distance(from: &str, to: &str) -> usize {
    let to: Vec<char> = to.chars().collect();
    let mut row: Vec<usize> = (0..=to.len()).collect();
    for (i, a) in from.chars().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, b) in to.iter().enumerate() {
            let changed = diagonal + usize::from(a != *b);
            diagonal = row[j + 1];
            row[j + 1] = changed.min(diagonal + 1).min(row[j] + 1);
        }
    }
    row[to.len()]
}

/// A value that replaces one setting.
#[derive(Debug)]
pub(crate) struct Override {
    /// The variable or option that supplied the value, for error messages.
    pub(crate) source: String,
    /// The setting's path, such as `LIMITS_MEMORY`.
    pub(crate) key: String,
    pub(crate) value: Tree,
    /// The value as it was written.
    pub(crate) text: String,
}

/// Returns the part of `key` below the field `name`: `MEMORY` for `LIMITS_MEMORY` and `limits`, or
/// an empty string for the field itself.
pub(crate) fn below<'k>(key: &'k str, name: &str) -> Option<&'k str> {
    match key.strip_prefix(&name.to_ascii_uppercase())? {
        "" => Some(""),
        rest => rest.strip_prefix('_'),
    }
}
