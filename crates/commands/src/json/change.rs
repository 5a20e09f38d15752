//! The JSON commands that change existing values.

use super::{
    NO_KEY, apply, budget_for, clamp_index, document, missing_path_or, path_at, unexpected_type,
};
use crate::argv::integer;
use crate::call::Call;
use crate::error::{CommandError, CommandResult, wrong_arity_text};
use crate::reply::Reply;
use quorate_batch::Args;
use quorate_store::value::types::json::{
    JsonEdit, JsonEdits, JsonError, JsonNode, JsonNumber, JsonPath, Location, PackedJson,
    TextLayout, WorkBudget,
};
use smallvec::SmallVec;

/// A value that a path has matched, for which a command plans an edit.
struct Target<'t, 'a> {
    value: JsonNode<'a>,
    location: &'t Location,
    budget: &'t mut WorkBudget,
    edits: &'t mut JsonEdits<'static>,
}

impl Target<'_, '_> {
    fn edit(&mut self, edit: JsonEdit<'static>) -> Result<(), JsonError> {
        self.edits.push(self.location, edit, self.budget)
    }
}

/// The results of a command.
struct Changed<T> {
    /// The results for the matches of the right type, each with the index of its match.
    results: SmallVec<(usize, T), 1>,
    matches: usize,
    /// The number of values that were edited.
    edits: usize,
}

impl<T> Changed<T> {
    /// Calls `put` for each match, with `None` if it has the wrong type.
    fn for_each(self, mut put: impl FnMut(Option<T>)) {
        let mut results = self.results.into_iter().peekable();
        (0..self.matches).for_each(|at| {
            put(results.next_if(|(index, _)| *index == at).map(|(_, result)| result))
        });
    }

    fn reply_all(self, reply: &mut Reply<'_>, put: impl Fn(&mut Reply<'_>, T)) {
        reply.array(self.matches);
        self.for_each(|result| match result {
            Some(result) => put(reply, result),
            None => reply.nil(),
        });
    }

    /// Writes all results, or the last one for a legacy path. `missing` returns the error if there is none.
    fn reply(
        mut self,
        path: &JsonPath<'_>,
        reply: &mut Reply<'_>,
        missing: impl FnOnce() -> CommandError,
        put: impl Fn(&mut Reply<'_>, T),
    ) -> CommandResult {
        match path.is_legacy() {
            true => put(reply, self.results.pop().ok_or_else(missing)?.1),
            false => self.reply_all(reply, put),
        }
        Ok(())
    }
}

/// Plans an edit for each match, and then applies all of them. `plan` returns the match's result, or `None` if
/// the value has the wrong type.
fn change<T>(
    call: &mut Call<'_>,
    path: &JsonPath<'_>,
    mut plan: impl FnMut(Target<'_, '_>) -> Result<Option<T>, JsonError>,
) -> CommandResult<Changed<T>> {
    let key = call.key();
    let document = document(call.tables, key)?.ok_or(NO_KEY)?;
    let (mut edits, mut results, mut matches) = (JsonEdits::new(document.size), SmallVec::new(), 0);
    path.select(
        document.root,
        &mut budget_for(document, call.args),
        &mut |value, location, budget| {
            let result = plan(Target { value, location, budget, edits: &mut edits })?;
            results.extend(result.map(|result| (matches, result)));
            matches += 1;
            if quorate_base::meter::has_room() { Ok(()) } else { Err(JsonError::Exhausted) }
        },
    )?;
    Ok(Changed { results, matches, edits: apply(call, key, edits)? })
}

/// Returns an error whose text is the whole reply.
fn failure(text: &str) -> JsonError {
    JsonError::Invalid(text.into())
}

fn check_at_most(args: Args<'_>, most: usize, name: &str) -> CommandResult {
    if args.len() > most { Err(wrong_arity_text(name).into()) } else { Ok(()) }
}

pub(super) fn del(call: &mut Call<'_>) -> CommandResult {
    check_at_most(call.args, 2, "json.del")?;
    let (path, key) = (path_at(call.args, 1)?, call.key());
    let removed = match document(call.tables, key)? {
        None => 0,
        Some(_) if path.is_root() => call.remove().into(),
        Some(_) => {
            change(call, &path, |mut target| target.edit(JsonEdit::REMOVE).map(|()| None::<()>))?
                .edits
        }
    };
    call.reply.count(removed);
    Ok(())
}

pub(super) fn clear(call: &mut Call<'_>) -> CommandResult {
    check_at_most(call.args, 2, "json.clear")?;
    let cleared = change(call, &path_at(call.args, 1)?, |mut target| {
        let empty = match target.value {
            JsonNode::Number(number) if number.to_float() != 0.0 => {
                PackedJson::number(JsonNumber::Integer(0))
            }
            JsonNode::Array(array) if array.len(target.budget)? > 0 => PackedJson::empty(false),
            JsonNode::Object(object) if object.len(target.budget)? > 0 => PackedJson::empty(true),
            _ => return Ok(None::<()>),
        };
        target.edit(JsonEdit::replace(empty)).map(|()| None)
    })?;
    call.reply.count(cleared.edits);
    Ok(())
}

pub(super) fn toggle(call: &mut Call<'_>) -> CommandResult {
    let path = path_at(call.args, 1)?;
    let changed = change(call, &path, |mut target| {
        let JsonNode::Boolean(old) = target.value else { return Ok(None) };
        target.edit(JsonEdit::replace(PackedJson::boolean(!old))).map(|()| Some(!old))
    })?;
    let put = |reply: &mut Reply<'_>, value: bool| match path.is_legacy() {
        true => reply.bulk(value.to_string().as_bytes()),
        false => reply.int(value.into()),
    };
    changed.reply(&path, &mut call.reply, || missing_path_or(&path.absolute(), "not a bool"), put)
}

pub(super) fn numincrby(call: &mut Call<'_>) -> CommandResult {
    compute(call, i64::checked_add, |one, other| one + other)
}

pub(super) fn nummultby(call: &mut Call<'_>) -> CommandResult {
    compute(call, i64::checked_mul, |one, other| one * other)
}

pub(super) fn numpowby(call: &mut Call<'_>) -> CommandResult {
    compute(call, |base, exponent| base.checked_pow(exponent.try_into().ok()?), libm::pow)
}

/// Combines each matched number with the last argument. The result is an integer only if both are.
fn compute(
    call: &mut Call<'_>,
    of_integers: fn(i64, i64) -> Option<i64>,
    of_floats: fn(f64, f64) -> f64,
) -> CommandResult {
    let (path, operand) = (path_at(call.args, 1)?, PackedJson::parse(call.args.get(2), None)?);
    let JsonNode::Number(operand) = operand.node() else {
        return Err("ERR bad input number".into());
    };
    let mut changed = change(call, &path, |mut target| {
        let result = match (target.value, operand) {
            (JsonNode::Number(JsonNumber::Integer(old)), JsonNumber::Integer(operand)) => {
                JsonNumber::Integer(
                    of_integers(old, operand).ok_or_else(|| failure("ERR numeric overflow"))?,
                )
            }
            (JsonNode::Number(old), _) => {
                let result = Some(of_floats(old.to_float(), operand.to_float()))
                    .filter(|result| result.is_finite());
                JsonNumber::Float(result.ok_or_else(|| failure("ERR result is not a number"))?)
            }
            _ => return Ok(None),
        };
        target.edit(JsonEdit::replace(PackedJson::number(result))).map(|()| Some(result))
    })?;
    if call.reply.resp3() {
        changed.reply_all(&mut call.reply, |reply, number| match number {
            JsonNumber::Integer(integer) => reply.int(integer),
            number => reply.double(number.to_float()),
        });
        return Ok(());
    }
    let mut text = Vec::new();
    if path.is_legacy() {
        let missing = || missing_path_or(&path.absolute(), "does not contains a number");
        changed.results.pop().ok_or_else(missing)?.1.write(&mut text);
    } else {
        text.push(b'[');
        changed.for_each(|result| {
            text.extend((text.len() > 1).then_some(b','));
            match result {
                Some(number) => number.write(&mut text),
                None => text.extend_from_slice(b"null"),
            }
        });
        text.push(b']');
    }
    call.reply.bulk(&text);
    Ok(())
}

pub(super) fn strappend(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    check_at_most(args, 3, "json.strappend")?;
    let path = JsonPath::parse(if args.len() == 3 { args.get(1) } else { b"." })?;
    let suffix = PackedJson::parse(args.get(args.len().saturating_sub(1)), None)?;
    let JsonNode::String(suffix) = suffix.node() else {
        return Err(unexpected_type("string", suffix.node()));
    };
    let changed = change(call, &path, |mut target| {
        let JsonNode::String(old) = target.value else { return Ok(None) };
        let len = old.len() + suffix.len();
        quorate_base::work::spend(len / 32);
        target.edit(JsonEdit::replace(PackedJson::string(&[old, suffix])?)).map(|()| Some(len))
    })?;
    changed.reply(
        &path,
        &mut call.reply,
        || missing_path_or(&path.absolute(), "not a string"),
        |reply, len| reply.count(len),
    )
}

pub(super) fn arrappend(call: &mut Call<'_>) -> CommandResult {
    let path = path_at(call.args, 1)?;
    let changed = insert(call, &path, None, 2)?;
    changed.reply(
        &path,
        &mut call.reply,
        || missing_path_or(path.text(), "not an array"),
        |reply, len| reply.count(len),
    )
}

pub(super) fn arrinsert(call: &mut Call<'_>) -> CommandResult {
    let path = path_at(call.args, 1)?;
    let changed = insert(call, &path, Some(integer(call.args.get(2))?), 3)?;
    changed.reply(&path, &mut call.reply, || not_an_array(&path), |reply, len| reply.count(len))
}

fn not_an_array(path: &JsonPath<'_>) -> CommandError {
    missing_path_or(&path.absolute(), "not an array")
}

/// Inserts the arguments from `first` on into each array, before `index` or at the end. The results are the new
/// lengths.
fn insert(
    call: &mut Call<'_>,
    path: &JsonPath<'_>,
    index: Option<i64>,
    first: usize,
) -> CommandResult<Changed<usize>> {
    let elements = call.args.iter().skip(first).map(|text| PackedJson::parse(text, None));
    let elements = elements.collect::<Result<Vec<_>, _>>()?;
    change(call, path, |mut target| {
        let JsonNode::Array(array) = target.value else { return Ok(None) };
        let len = array.len(target.budget)?;
        let at =
            index.map_or(len as i64, |index| if index < 0 { index + len as i64 } else { index });
        let at = usize::try_from(at)
            .ok()
            .filter(|at| *at <= len)
            .ok_or_else(|| failure("ERR index out of bounds"))?;
        target.budget.spend(elements.len())?;
        target.edit(JsonEdit::insert(at, &elements)).map(|()| Some(len + elements.len()))
    })
}

pub(super) fn arrpop(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    check_at_most(args, 3, "json.arrpop")?;
    let (path, index) =
        (path_at(args, 1)?, if args.len() == 3 { integer(args.get(2))? } else { -1 });
    let changed = change(call, &path, |Target { value, location, budget, edits }| {
        let JsonNode::Array(array) = value else { return Ok(None) };
        let index = clamp_index(index, array.len(budget)?);
        let Some(element) = array.range(index..index + 1, budget)?.next() else {
            return Ok(Some(None));
        };
        let mut text = Vec::new();
        TextLayout::COMPACT.write(element.value, 0, budget, &mut text)?;
        edits
            .push(&location.of_child(&element), JsonEdit::REMOVE, budget)
            .map(|()| Some(Some(text)))
    })?;
    changed.reply(
        &path,
        &mut call.reply,
        || not_an_array(&path),
        |reply, text| reply.bulk_or_nil(text.as_deref()),
    )
}

pub(super) fn arrtrim(call: &mut Call<'_>) -> CommandResult {
    let (path, start, stop) =
        (path_at(call.args, 1)?, integer(call.args.get(2))?, integer(call.args.get(3))?);
    let changed = change(call, &path, |mut target| {
        let JsonNode::Array(array) = target.value else { return Ok(None) };
        let len = array.len(target.budget)?;
        let (first, last) = (clamp_index(start, len), clamp_index(stop, len));
        let kept =
            if len == 0 || start >= len as i64 || first > last { 0..0 } else { first..last + 1 };
        if kept.len() < len {
            target.edit(JsonEdit::trim(kept.clone()))?;
        }
        Ok(Some(kept.len()))
    })?;
    changed.reply(&path, &mut call.reply, || not_an_array(&path), |reply, len| reply.count(len))
}
