//! Generates a command's arguments from the syntax in its row of the command table.
//!
//! The syntax `numkeys key [key ...] [LIMIT limit]` can yield `2 s0 s1` or `0 LIMIT 5`. All
//! repetitions in one request have the same count, which a placeholder such as `numkeys` states.
//! Other placeholders become symbols of the patterns in `tests/differential/rows.rs`.
//!
//! Many results are invalid, because a syntax does not state which options exclude each other.

use crate::workloads::differential::generator::Generator;
use quorate_commands::spec::{self, BLOCKING, CommandGroup, Spec};
use quorate_store::value::ValueType;
use quorate_testkit::rng::SeededRng;

/// A part of a syntax.
#[derive(Clone, Debug, PartialEq)]
enum Part {
    /// A keyword or a placeholder.
    Word(&'static str),
    /// `<a | b>`: one of the alternatives.
    Choice(Vec<Vec<Part>>),
    /// `[a]`.
    Optional(Box<Part>),
    /// `a [a ...]` or `[a ...]`.
    Repeated(Box<Part>),
}

/// A command with its parsed syntax.
pub struct Syntax {
    pub spec: &'static Spec,
    /// The name of the command, followed by that of its subcommand.
    pub names: Vec<String>,
    arguments: Part,
}

impl Syntax {
    pub fn new(spec: &'static Spec) -> Syntax {
        let is_mark = |character| "[]<>|".contains(character);
        let pieces = spec.doc.syntax.split(' ').flat_map(|word| word.split_inclusive(is_mark));
        let tokens = pieces.flat_map(|piece| {
            let (word, mark) = piece.split_at(piece.trim_end_matches(is_mark).len());
            [word, mark]
        });
        let arguments = parse(&mut tokens.filter(|token| !token.is_empty()));
        let names = spec::full_name(spec).split('|').map(str::to_owned).collect();
        Syntax { spec, names, arguments }
    }

    /// Generates a request, including the command's name.
    pub fn request(&self, values: &mut Generator, rng: &mut SeededRng) -> Vec<Vec<u8>> {
        let mut args: Vec<Vec<u8>> = self.names.iter().map(|name| name.clone().into()).collect();
        let count = rng.pick(&[0, 1, 1, 2, 2, 3]);
        let mut pending = vec![&self.arguments];
        while let Some(part) = pending.pop() {
            match part {
                Part::Choice(all) => pending.extend(all[rng.below(all.len())].iter().rev()),
                Part::Optional(inner) => pending.extend(rng.one_in(2).then_some(&**inner)),
                Part::Repeated(inner) => pending.extend(vec![&**inner; count]),
                Part::Word(word) if !word.contains(char::is_lowercase) => args.push((*word).into()),
                Part::Word(word) if word.starts_with("num") && !word.contains('-') => {
                    args.push(count.to_string().into());
                }
                Part::Word("context") => args.push(Vec::new()),
                Part::Word(word) => args.extend(values.line(symbol(self.spec, word))),
            }
        }
        args
    }
}

/// Parses the tokens up to the end of the current brackets.
fn parse(tokens: &mut dyn Iterator<Item = &'static str>) -> Part {
    let (mut alternatives, mut parts, mut repeats) = (Vec::new(), Vec::new(), false);
    while let Some(token) = tokens.next() {
        match token {
            "]" | ">" => break,
            "|" => alternatives.push(std::mem::take(&mut parts)),
            "..." => repeats = true,
            "<" => parts.push(parse(tokens)),
            "[" => match parse(tokens) {
                Part::Repeated(inner) => {
                    if let Part::Choice(all) = &*inner
                        && parts.ends_with(&all[0])
                    {
                        parts.truncate(parts.len() - all[0].len());
                    }
                    parts.push(Part::Repeated(inner));
                }
                inner => parts.push(Part::Optional(Box::new(inner))),
            },
            word => parts.push(Part::Word(word)),
        }
    }
    alternatives.push(parts);
    let choice = Part::Choice(alternatives);
    if repeats { Part::Repeated(Box::new(choice)) } else { choice }
}

/// Returns the pattern for a placeholder. An unknown placeholder becomes a small number.
fn symbol(spec: &Spec, placeholder: &str) -> &'static str {
    let group = spec.doc.group;
    match placeholder {
        "key" | "key1" | "key2" | "newkey" | "source" | "sourcekey" | "src" | "destination"
        | "destkey" | "dst" => match group {
            CommandGroup::Type(ValueType::String) | CommandGroup::Bitmap => "k",
            CommandGroup::Type(ValueType::Hash) => "hash",
            CommandGroup::Type(ValueType::List) => "list",
            CommandGroup::Type(ValueType::Set) => "set",
            CommandGroup::Type(ValueType::SortedSet) => "zset",
            CommandGroup::Type(ValueType::Stream) => "stream",
            CommandGroup::Type(ValueType::Json) => "document",
            CommandGroup::Type(ValueType::Bloom) => "filter",
            CommandGroup::HyperLogLog => "hll",
            CommandGroup::Geo => "geo",
            _ => "any|any|numbers",
        },
        "member" | "member1" | "member2" if group == CommandGroup::Geo => "place",
        "member" | "element" | "pivot" | "item" => "element",
        "value" => "v|i",
        "field" => "field",
        "group" => "group",
        "consumer" | "pid" | "iid" => "consumer",
        "id" | "last-id" | "stream-id" => "id|old",
        "path" => "path",
        "json" | "json-string" => "json",
        "error-rate" => "0.1|0.001",
        "pattern" => "g|other|weight",
        "encoding" => "y",
        "serialized-value" => "dumped",
        "db" | "destination-db" | "index1" | "index2" => "d",
        // A timeout of 0 would block forever.
        "timeout" => "0.01",
        "milliseconds" if spec.has(BLOCKING) => "10",
        "milliseconds" | "ttl" => "t|t|few",
        "seconds" => "t",
        "unix-time-seconds" => "T",
        "unix-time-milliseconds" => "M",
        _ => "0|few|s",
    }
}
