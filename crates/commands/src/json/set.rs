//! The JSON commands that can create values: `JSON.SET`, `JSON.MERGE` and `JSON.MSET`.
//!
//! `JSON.MSET` must change all of its keys or none. It therefore first *checks* each key, and writes only if no
//! check has failed. Across partitions, checking and writing are the two steps of a transaction, so no
//! document is transferred.

use super::{CHECK_MSET, MSET, apply, document, path_at};
use crate::call::Call;
use crate::command::{EmitFollowUp, EmitQuery, Steps};
use crate::error::{CommandError, CommandResult, MALFORMED_REPLY, SYNTAX, wrong_arity_text};
use crate::reply::Reply;
use quorate_batch::Args;
use quorate_batch::machine::Answered;
use quorate_store::tables::{Expires, KeyRef};
use quorate_store::value::types::json::{
    self, DocumentRef, FloatFormat, JsonEdit, JsonEdits, JsonError, JsonNode, JsonPath, PackedJson,
    PathEnd, WorkBudget,
};
use quorate_store::value::{Large, ValueBuf};
use std::collections::BTreeMap;

const NOT_AT_ROOT: CommandError = CommandError::new(&"ERR new objects must be created at the root");

/// The values that a write may affect.
#[derive(Clone, Copy, PartialEq)]
enum WriteMode {
    Any,
    /// `NX`: only a new value.
    New,
    /// `XX`: only existing values.
    Existing,
    /// Like `Any`, but existing values are merged.
    Merge,
}

/// One write of a value to a path.
struct PathWrite<'a> {
    path: JsonPath<'a>,
    value: PackedJson,
    mode: WriteMode,
}

/// The effect of a [`PathWrite`] on a key.
enum Planned<'v> {
    /// The condition does not hold, or the value would have no parent.
    Nothing,
    /// The value becomes the whole document.
    Root,
    Edits(JsonEdits<'v>),
}

impl<'a> PathWrite<'a> {
    /// Parses the path at the argument `at`, and the value after it.
    fn read(
        args: Args<'a>,
        at: usize,
        mode: WriteMode,
        floats: Option<FloatFormat>,
    ) -> CommandResult<Self> {
        Ok(PathWrite {
            value: PackedJson::parse(args.get(at + 1), floats)?,
            path: path_at(args, at)?,
            mode,
        })
    }

    fn plan(
        &self,
        document: Option<DocumentRef<'_>>,
        budget: &mut WorkBudget,
    ) -> CommandResult<Planned<'_>> {
        let PathWrite { path, value, mode } = self;
        let document = match (document, mode) {
            (None, WriteMode::Existing) => return Ok(Planned::Nothing),
            (None, _) => return if path.is_root() { Ok(Planned::Root) } else { Err(NOT_AT_ROOT) },
            (Some(_), WriteMode::Any | WriteMode::Existing) if path.is_root() => {
                return Ok(Planned::Root);
            }
            (Some(document), _) => document,
        };
        let (mut edits, mut is_found) = (JsonEdits::new(document.size), false);
        path.select(document.root, budget, &mut |old, location, budget| {
            is_found = true;
            match mode {
                WriteMode::New => Ok(()),
                WriteMode::Merge => edits.merge((old, location), value, budget),
                WriteMode::Any | WriteMode::Existing => {
                    edits.push(location, JsonEdit::copy(value), budget)
                }
            }
        })?;
        let name = match (is_found, mode, path.end()) {
            (true, WriteMode::New, _) | (false, WriteMode::Existing, _) => {
                return Ok(Planned::Nothing);
            }
            (true, ..) => return Ok(Planned::Edits(edits)),
            (false, _, Some(PathEnd::Name(name))) => name,
            (false, _, Some(_)) => return Err("ERR array index out of range".into()),
            (false, _, None) => return Err("Err wrong static path".into()),
        };
        path.select_parents(document.root, budget, &mut |parent,
                                                         location,
                                                         budget|
         -> Result<(), JsonError> {
            is_found = matches!(parent, JsonNode::Object(_));
            if is_found {
                edits.push(location, JsonEdit::add_member(name, value), budget)
            } else {
                Ok(())
            }
        })?;
        Ok(if is_found { Planned::Edits(edits) } else { Planned::Nothing })
    }

    /// Runs the write with the budget for the size of its input. Returns whether it had a place in the document.
    fn run(
        self,
        call: &mut Call<'_>,
        key: KeyRef<'_>,
        budget: fn(usize, usize) -> WorkBudget,
    ) -> CommandResult<bool> {
        let document = document(call.tables, key)?;
        let size = document.map_or(0, |document| document.size);
        match self.plan(document, &mut budget(size, self.path.text().len() + self.value.size()))? {
            Planned::Nothing => return Ok(false),
            Planned::Edits(edits) => return apply(call, key, edits).map(|_| true),
            Planned::Root => {}
        }
        call.tables.put_value(key, json::stored(self.value, call.tables.hasher()), Expires::Keep);
        Ok(true)
    }

    fn run_and_reply(self, call: &mut Call<'_>) -> CommandResult {
        match self.run(call, call.key(), WorkBudget::of)? {
            true => call.reply.ok(),
            false => call.reply.nil(),
        }
        Ok(())
    }
}

pub(super) fn set(call: &mut Call<'_>) -> CommandResult {
    let (mut mode, mut floats, mut options) = (WriteMode::Any, None, call.args.iter().skip(3));
    while let Some(option) = options.next() {
        let is = |name: &[u8]| option.eq_ignore_ascii_case(name);
        match mode {
            WriteMode::Any if is(b"nx") => mode = WriteMode::New,
            WriteMode::Any if is(b"xx") => mode = WriteMode::Existing,
            _ if is(b"fpha") => {
                let name = options.next().ok_or_else(|| wrong_arity_text("json.set"))?;
                floats = Some(FloatFormat::named(name).ok_or("ERR invalid FPHA type")?);
            }
            _ => return Err(SYNTAX),
        }
    }
    PathWrite::read(call.args, 1, mode, floats)?.run_and_reply(call)
}

pub(super) fn merge(call: &mut Call<'_>) -> CommandResult {
    PathWrite::read(call.args, 1, WriteMode::Merge, None)?.run_and_reply(call)
}

/// Groups the triples of a `JSON.MSET` by key, in the order in which the keys first appear. A triple is given
/// as the index of its first argument.
fn triples_by_key(args: Args<'_>) -> Vec<Vec<usize>> {
    let mut groups = BTreeMap::<&[u8], Vec<usize>>::new();
    (0..args.len() / 3)
        .for_each(|triple| groups.entry(args.get(3 * triple)).or_default().push(3 * triple));
    let mut groups = Vec::from_iter(groups.into_values());
    groups.sort_unstable();
    groups
}

/// Parses the triples of one key, and returns their writes unless one of them would fail.
fn check<'a>(call: &mut Call<'a>, triples: &[usize]) -> CommandResult<Vec<PathWrite<'a>>> {
    let (args, key, hasher) = (call.args, call.key_at(triples[0]), call.tables.hasher());
    let stored = call.tables.get(key.table, key.hash, key.name).map(|item| item.value());
    // The triples share one budget, or else a few bytes could repeat the search of a large document.
    let size = stored.and_then(|value| DocumentRef::of(value).ok()).map_or(0, |one| one.size);
    let bytes: usize = arguments(args, triples).iter().map(|arg| arg.len()).sum();
    let budget = &mut WorkBudget::of(size, bytes);
    // A later write depends on the earlier ones, which therefore run on a copy.
    let (mut copy, mut writes) = (None::<ValueBuf>, Vec::new());
    for (number, at) in (1..).zip(triples) {
        let current = copy.as_ref().map(ValueBuf::borrow).or(stored);
        let document = current.map(DocumentRef::of).transpose().map_err(|_| super::WRONG_TYPE)?;
        let write = PathWrite::read(args, at + 1, WriteMode::Any, None)?;
        match write.plan(document, budget)? {
            _ if number == triples.len() => {}
            Planned::Nothing => {}
            Planned::Root => copy = Some(json::stored(write.value.clone(), hasher)),
            Planned::Edits(mut edits) => {
                edits.finish();
                quorate_base::meter::has_room().then_some(()).ok_or(JsonError::Exhausted)?;
                let mut edited = copy.take().or(stored.map(ValueBuf::from)).unwrap_or_default();
                match &mut edited {
                    ValueBuf::Encoded(_, packed) => {
                        if let Some(document) = edits.apply_to_packed(packed, hasher) {
                            edited = ValueBuf::Large(Box::new(Large::Json(document)));
                        }
                    }
                    ValueBuf::Large(large) => match &mut **large {
                        Large::Json(document) => edits.apply_to_large(document),
                        _ => unreachable!("the value is a document"),
                    },
                }
                copy = Some(edited);
            }
        }
        writes.push(write);
    }
    Ok(writes)
}

pub(super) fn mset(call: &mut Call<'_>) -> CommandResult {
    if !call.args.len().is_multiple_of(3) {
        return Err(wrong_arity_text("json.mset").into());
    }
    let mut checked = Vec::new();
    for triples in triples_by_key(call.args) {
        checked.push((call.key_at(triples[0]), check(call, &triples)?));
    }
    for (key, writes) in checked {
        writes
            .into_iter()
            .try_for_each(|write| write.run(call, key, |_, _| WorkBudget::unlimited()).map(drop))?;
    }
    call.reply.ok();
    Ok(())
}

pub(super) fn check_mset(call: &mut Call<'_>) -> CommandResult {
    triples_by_key(call.args).iter().try_for_each(|triples| check(call, triples).map(drop))?;
    call.reply.ok();
    Ok(())
}

pub(super) const MSET_STEPS: Steps = Steps { query, conclude };

/// Returns the arguments of some triples.
fn arguments<'a>(args: Args<'a>, triples: &[usize]) -> Vec<&'a [u8]> {
    triples.iter().flat_map(|at| (*at..at + 3).map(|at| args.get(at))).collect()
}

fn query(args: Args<'_>, emit: &mut EmitQuery<'_>) {
    for triples in triples_by_key(args).iter().filter(|_| args.len().is_multiple_of(3)) {
        emit(args.get(triples[0]), CHECK_MSET, &arguments(args, triples));
    }
}

fn conclude(
    args: Args<'_>,
    answers: &[Answered<'_>],
    reply: &mut Reply<'_>,
    emit: &mut EmitFollowUp<'_>,
) {
    let queries: BTreeMap<&[u8], usize> =
        (0..).zip(answers).map(|(index, one)| (one.op.args.get(0), index)).collect();
    let mut writes = Vec::new();
    for triples in triples_by_key(args) {
        let Some(&query) = queries.get(args.get(triples[0])) else {
            return reply.error(&MALFORMED_REPLY);
        };
        if answers[query].reply.starts_with(b"-") {
            return reply.raw(answers[query].reply);
        }
        writes.push((query, triples));
    }
    writes.iter().for_each(|(query, triples)| emit(*query, MSET, &arguments(args, triples)));
    reply.ok();
}
