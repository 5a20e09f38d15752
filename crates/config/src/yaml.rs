//! A YAML tree in which every value has its source location, with typed accessors for settings.
//!
//! The tree sits between the YAML crate and the settings so that this crate controls every error
//! message. Each message gives the location, the field's full path and the valid values. Deriving
//! `Deserialize` for the settings would produce the YAML crate's wording, and locations only where
//! that crate preserves them.

use crate::Size;
use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_saphyr::{MessageFormatter, Spanned, UserMessageFormatter};
use std::fmt;
use std::ops::RangeInclusive;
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
    /// The field's full path. Empty if the text is not valid YAML.
    path: String,
    problem: String,
}

impl YamlError {
    /// Formats the error for the operator, as `source:line:column: path: problem`.
    pub(super) fn render(&self, source: &str) -> String {
        let YamlError { place: YamlLocation { line, column }, path, problem } = self;
        let colon = if path.is_empty() { "" } else { ": " };
        format!("{source}:{line}:{column}: {path}{colon}{problem}")
    }
}

/// A YAML value and its location.
#[derive(Debug)]
pub(super) struct Tree {
    value: Value,
    place: YamlLocation,
}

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
            YamlError { place, path: String::new(), problem }
        })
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
        Ok(Tree { value, place: YamlLocation::of(referenced) })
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

/// Former field names that are still accepted, as `(old, new)`.
const ALIASES: [(&str, &str); 2] = [("arbiters", "threads"), ("unread", "output_timeout")];

/// Returns the current name of a field that may be written under a former name.
fn current_name(key: &str) -> &str {
    ALIASES.iter().find(|(old, _)| *old == key).map_or(key, |(_, new)| new)
}

/// A YAML mapping that contains only known field names.
pub(super) struct Section<'a> {
    path: String,
    place: YamlLocation,
    fields: &'a [(Spanned<String>, Tree)],
    is_secret: bool,
}

impl<'a> Section<'a> {
    /// Returns the document's top-level mapping.
    pub(super) fn root(tree: &'a Tree, known: &[&str]) -> Result<Section<'a>, YamlError> {
        Field { path: String::new(), tree, is_secret: false }.section(known)
    }

    /// Returns the named field. A field with a null value counts as absent.
    pub(super) fn get(&self, name: &str) -> Option<Field<'a>> {
        let (key, tree) = self.fields.iter().find(|(key, _)| current_name(&key.value) == name)?;
        if matches!(tree.value, Value::Null) {
            return None;
        }
        Some(Field { path: join(&self.path, &key.value), tree, is_secret: self.is_secret })
    }

    /// Returns whether the field is present, even with a null value.
    pub(super) fn contains(&self, name: &str) -> bool {
        self.fields.iter().any(|(key, _)| current_name(&key.value) == name)
    }

    /// Returns a required field. If it is missing or null, the error ends with `hint`, which tells
    /// the operator what to set.
    pub(super) fn require(&self, name: &str, hint: &str) -> Result<Field<'a>, YamlError> {
        self.get(name).ok_or_else(|| YamlError {
            place: self.place,
            path: join(&self.path, name),
            problem: format!("is missing; {hint}"),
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
}

impl<'a> Field<'a> {
    /// Creates an error located at this value.
    pub(super) fn error(&self, problem: impl Into<String>) -> YamlError {
        YamlError { place: self.tree.place, path: self.path.clone(), problem: problem.into() }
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
        if self.is_secret { "another value (hidden)".to_owned() } else { self.tree.kind() }
    }

    fn expected(&self, description: &str) -> YamlError {
        self.error(format!("expected {description}, found {}", self.found()))
    }

    /// Reads the value as a mapping, rejecting any field not in `known`.
    pub(super) fn section(self, known: &[&str]) -> Result<Section<'a>, YamlError> {
        let Value::Map(fields) = &self.tree.value else {
            return Err(self.expected("fields of the form `name: value`"));
        };
        for (key, _) in fields {
            let name = current_name(&key.value);
            let problem = if !known.contains(&name) {
                match nearest(&key.value, known) {
                    Some(name) => format!("unknown field; did you mean \"{name}\"?"),
                    None => format!("unknown field; expected one of: {}", known.join(", ")),
                }
            } else if name != key.value && fields.iter().any(|(other, _)| other.value == name) {
                format!("is the former name of \"{name}\", which is also set; remove one of them")
            } else {
                continue;
            };
            return Err(YamlError {
                place: YamlLocation::of(key.referenced),
                path: if self.is_secret { self.path } else { join(&self.path, &key.value) },
                problem,
            });
        }
        Ok(Section { path: self.path, place: self.tree.place, fields, is_secret: self.is_secret })
    }

    /// Reads the value as a list.
    pub(super) fn list(&self) -> Result<Vec<Field<'a>>, YamlError> {
        let Value::List(list) = &self.tree.value else {
            return Err(self.expected("a list"));
        };
        let field = |(index, tree)| Field {
            path: format!("{}[{index}]", self.path),
            tree,
            is_secret: self.is_secret,
        };
        Ok(list.iter().enumerate().map(field).collect())
    }

    /// Reads the value as a string.
    pub(super) fn text(&self) -> Result<&'a str, YamlError> {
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

    /// Reads the value as a duration, such as `5000` (milliseconds) or `5s`.
    pub(super) fn duration(&self, range: RangeInclusive<Duration>) -> Result<Duration, YamlError> {
        const UNITS: [(&str, u64); 4] = [("ms", 1), ("s", 1000), ("m", 60_000), ("h", 3_600_000)];
        let ms = self.quantity(&UNITS, "a time such as 5000 (milliseconds), 500ms, 5s or 2m")?;
        let duration = Duration::from_millis(ms);
        if !range.contains(&duration) {
            return Err(self.error(format!(
                "{ms} ms is out of range; expected {} to {} ms",
                range.start().as_millis(),
                range.end().as_millis()
            )));
        }
        Ok(duration)
    }

    /// Reads an integer with an optional unit suffix. A bare integer is in the first of `units`.
    fn quantity(&self, units: &[(&str, u64)], description: &str) -> Result<u64, YamlError> {
        let found = match &self.tree.value {
            Value::Number(number) => u64::try_from(*number).ok(),
            Value::Text(text) => {
                let digits = text.trim_end_matches(|c: char| !c.is_ascii_digit());
                let unit = text[digits.len()..].trim_start();
                let factor = units.iter().find(|(name, _)| *name == unit).map(|(_, by)| *by);
                digits.parse::<u64>().ok().zip(factor).and_then(|(n, by)| n.checked_mul(by))
            }
            _ => None,
        };
        found.ok_or_else(|| self.expected(description))
    }
}

fn join(path: &str, name: &str) -> String {
    match path {
        "" => name.to_owned(),
        _ => format!("{path}.{name}"),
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
