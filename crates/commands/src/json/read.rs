//! The JSON commands that only read.

use super::{
    NO_KEY, budget_for, clamp_index, document, missing_path, missing_path_or, path_at,
    unexpected_type,
};
use crate::argv::integer;
use crate::call::Call;
use crate::error::{CommandError, CommandResult, wrong_arity_text};
use crate::reply::Reply;
use quorate_batch::Args;
use quorate_store::tables::KeyRef;
use quorate_store::value::types::json::{
    DocumentRef, JsonError, JsonNode, JsonNumber, JsonPath, PackedJson, TextLayout, WorkBudget,
};
use smallvec::SmallVec;
use std::collections::BTreeSet;

/// The outcome of a query, apart from the reply that it has written.
enum Queried<'a> {
    Answered,
    NoKey,
    /// A legacy path has no match.
    NoMatch,
    /// The first match of a legacy path has a type for which the command has no result.
    OtherType(JsonNode<'a>),
}

/// Returns the first value that a path matches.
fn first_match<'a>(
    path: &JsonPath<'_>,
    root: JsonNode<'a>,
    budget: &mut WorkBudget,
) -> Result<Option<JsonNode<'a>>, JsonError> {
    let mut first = None;
    path.select(root, budget, &mut |value, _, _| {
        first.get_or_insert(value);
        Ok(())
    })?;
    Ok(first)
}

/// Writes a result for each match, or for the first match of a legacy path. `answer` writes one result, or
/// returns false if the value has the wrong type.
fn query<'c>(
    call: &'c mut Call<'_>,
    key: KeyRef<'_>,
    path: &JsonPath<'_>,
    answer: impl Fn(JsonNode<'_>, &mut WorkBudget, &mut Reply<'_>) -> Result<bool, JsonError>,
) -> CommandResult<Queried<'c>> {
    let Some(document) = document(call.tables, key)? else { return Ok(Queried::NoKey) };
    let (reply, budget) = (&mut call.reply, &mut budget_for(document, call.args));
    if path.is_legacy() {
        return Ok(match first_match(path, document.root, budget)? {
            None => Queried::NoMatch,
            Some(value) if answer(value, budget, reply)? => Queried::Answered,
            Some(value) => Queried::OtherType(value),
        });
    }
    let (begun, mut matches) = (reply.bytes(), 0);
    path.select(document.root, budget, &mut |value, _, budget| {
        matches += 1;
        if !answer(value, budget, reply)? {
            reply.nil();
        }
        reply.check_room()
    })?;
    reply.array_before(begun, matches);
    Ok(Queried::Answered)
}

impl Reply<'_> {
    /// Fails once the request is exhausted, because nils and headers are written without a reservation.
    fn check_room(&self) -> Result<(), JsonError> {
        if quorate_base::meter::has_room() { Ok(()) } else { Err(JsonError::Exhausted) }
    }
}

/// Parses the optional path that ends a command, at the argument `index`.
fn last_path<'a>(args: Args<'a>, index: usize, name: &str) -> CommandResult<JsonPath<'a>> {
    if args.len() > index + 1 { Err(wrong_arity_text(name).into()) } else { path_at(args, index) }
}

/// Replies nil to a legacy path, and otherwise fails.
fn nil_if_legacy(call: &mut Call<'_>, path: &JsonPath<'_>, error: CommandError) -> CommandResult {
    if !path.is_legacy() {
        return Err(error);
    }
    call.reply.nil();
    Ok(())
}

/// Appends the text of the first match, or with `all`, that of an array of all matches.
fn write_matches(
    (document, path, all): (DocumentRef<'_>, &JsonPath<'_>, bool),
    (layout, level): (TextLayout<'_>, usize),
    budget: &mut WorkBudget,
    out: &mut Vec<u8>,
) -> CommandResult {
    if !all {
        let first = first_match(path, document.root, budget)?;
        return Ok(layout.write(
            first.ok_or_else(|| missing_path(&path.absolute()))?,
            level,
            budget,
            out,
        )?);
    }
    out.push(b'[');
    let mut matches = 0;
    path.select(document.root, budget, &mut |value, _, budget| {
        layout.begin_child(matches, None, level + 1, budget, out)?;
        matches += 1;
        layout.write(value, level + 1, budget, out)
    })?;
    Ok(layout.close(b']', matches, level, budget, out)?)
}

pub(super) fn get(call: &mut Call<'_>) -> CommandResult {
    let (mut layout, mut paths) = (TextLayout::COMPACT, SmallVec::<&[u8], 1>::new());
    let mut args = call.args.iter().skip(1);
    while let Some(arg) = args.next() {
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        let option = match () {
            () if is(b"indent") => &mut layout.indent,
            () if is(b"newline") => &mut layout.newline,
            () if is(b"space") => &mut layout.space,
            // Redis accepts and ignores this option of its first version.
            () if is(b"noescape") => continue,
            () if is(b"format") => return Err(crate::unsupported::JSON_FORMAT.into()),
            () => {
                paths.push(arg);
                continue;
            }
        };
        *option = args.next().ok_or_else(|| wrong_arity_text("json.get"))?;
    }
    let key = call.key();
    let Some(document) = document(call.tables, key)? else {
        call.reply.nil();
        return Ok(());
    };
    let (budget, mut text) = (&mut budget_for(document, call.args), Vec::with_capacity(128));
    if paths.len() < 2 {
        let path = JsonPath::parse(paths.first().unwrap_or(&&b"."[..]))?;
        write_matches((document, &path, !path.is_legacy()), (layout, 0), budget, &mut text)?;
    } else {
        // One path with `$` gives all of them the newer form of result.
        let all =
            paths.iter().any(|path| JsonPath::parse(path).is_ok_and(|path| !path.is_legacy()));
        let mut seen = BTreeSet::new();
        text.push(b'{');
        for (index, path) in paths.into_iter().filter(|path| seen.insert(*path)).enumerate() {
            layout.begin_child(index, Some(path), 1, budget, &mut text)?;
            write_matches(
                (document, &JsonPath::parse(path)?, all),
                (layout, 1),
                budget,
                &mut text,
            )?;
        }
        layout.close(b'}', 1, 0, budget, &mut text)?;
    }
    call.reply.bulk(&text);
    Ok(())
}

pub(super) fn mget(call: &mut Call<'_>) -> CommandResult {
    let keys = call.args.len().saturating_sub(1);
    let (path, mut text) = (path_at(call.args, keys)?, Vec::new());
    call.limit_repeats(0..keys)?;
    // All documents share one budget, or else each short key could repeat the work of a long path.
    let mut bytes = 0;
    for at in 0..keys {
        let key = call.key_at(at);
        bytes += document(call.tables, key).ok().flatten().map_or(0, |document| document.size);
    }
    let budget = &mut WorkBudget::of(bytes, call.args.bytes().len());
    call.reply.array(keys);
    for at in 0..keys {
        let key = call.key_at(at);
        let Ok(Some(document)) = document(call.tables, key) else {
            call.reply.nil();
            continue;
        };
        text.clear();
        if path.is_legacy() && first_match(&path, document.root, budget)?.is_none() {
            call.reply.nil();
            continue;
        }
        write_matches(
            (document, &path, !path.is_legacy()),
            (TextLayout::COMPACT, 0),
            budget,
            &mut text,
        )?;
        call.reply.bulk(&text);
    }
    Ok(())
}

pub(super) fn type_of(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.type")?;
    if call.reply.resp3() {
        call.reply.array(1);
    }
    let queried = query(call, call.key(), &path, |value, _, reply| {
        reply.bulk(value.type_name().as_bytes());
        Ok(true)
    })?;
    if !matches!(queried, Queried::Answered) {
        call.reply.nil();
    }
    Ok(())
}

pub(super) fn strlen(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.strlen")?;
    let queried = query(call, call.key(), &path, |value, _, reply| {
        let JsonNode::String(string) = value else { return Ok(false) };
        reply.count(string.len());
        Ok(true)
    })?;
    match queried {
        Queried::Answered => Ok(()),
        Queried::NoKey => nil_if_legacy(call, &path, NO_KEY),
        Queried::NoMatch => Err(missing_path(&path.absolute())),
        Queried::OtherType(value) => Err(unexpected_type("string", value)),
    }
}

pub(super) fn arrlen(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.arrlen")?;
    let queried = query(call, call.key(), &path, |value, budget, reply| {
        let JsonNode::Array(array) = value else { return Ok(false) };
        reply.count(array.len(budget)?);
        Ok(true)
    })?;
    match queried {
        Queried::Answered => Ok(()),
        Queried::NoKey => nil_if_legacy(call, &path, NO_KEY),
        Queried::NoMatch => Err(missing_path(path.text())),
        Queried::OtherType(_) => Err(missing_path_or(path.text(), "not an array")),
    }
}

pub(super) fn objlen(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.objlen")?;
    let queried = query(call, call.key(), &path, |value, budget, reply| {
        let JsonNode::Object(object) = value else { return Ok(false) };
        reply.count(object.len(budget)?);
        Ok(true)
    })?;
    match queried {
        Queried::Answered => Ok(()),
        Queried::NoKey | Queried::NoMatch => {
            nil_if_legacy(call, &path, missing_path_or(path.text(), "not an object"))
        }
        Queried::OtherType(value) => Err(unexpected_type("object", value)),
    }
}

pub(super) fn objkeys(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.objkeys")?;
    let queried = query(call, call.key(), &path, |value, budget, reply| {
        let JsonNode::Object(object) = value else { return Ok(false) };
        reply.array(object.len(budget)?);
        for member in object.children(budget)? {
            budget.spend(member.name.len() / 8)?;
            reply.bulk(member.name);
        }
        Ok(true)
    })?;
    match queried {
        Queried::Answered => Ok(()),
        Queried::NoKey | Queried::NoMatch => nil_if_legacy(call, &path, NO_KEY),
        Queried::OtherType(_) => Err(missing_path_or(&path.absolute(), "not an object")),
    }
}

pub(super) fn arrindex(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    if args.len() > 5 {
        return Err(wrong_arity_text("json.arrindex").into());
    }
    let bound = |at| if at < args.len() { integer(args.get(at)) } else { Ok(0) };
    let (path, start, stop) = (path_at(args, 1)?, bound(3)?, bound(4)?);
    let wanted = PackedJson::parse(args.get(2), None)?;
    let queried = query(call, call.key(), &path, |value, budget, reply| {
        let JsonNode::Array(array) = value else { return Ok(false) };
        let len = array.len(budget)?;
        // The end is exclusive, and 0 stands for the length.
        let (start, end) =
            (clamp_index(start, len), if stop > 0 { stop } else { (len as i64 + stop).max(0) });
        for (index, element) in (start..).zip(array.range(start..end as usize, budget)?) {
            if element.value.equals(wanted.node(), budget)? {
                reply.count(index);
                return Ok(true);
            }
        }
        reply.int(-1);
        Ok(true)
    })?;
    match queried {
        Queried::Answered => Ok(()),
        Queried::NoKey => Err(missing_path(path.text())),
        Queried::NoMatch => Err(missing_path(&path.absolute())),
        Queried::OtherType(value) => Err(unexpected_type("array", value)),
    }
}

pub(super) fn resp(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 1, "json.resp")?;
    match query(call, call.key(), &path, |value, budget, reply| {
        put_resp(value, budget, reply).map(|()| true)
    })? {
        Queried::NoKey => call.reply.nil(),
        Queried::NoMatch => return Err(missing_path(&path.absolute())),
        Queried::Answered | Queried::OtherType(_) => {}
    }
    Ok(())
}

/// Writes a value as `JSON.RESP` does: an array or object becomes an array that starts with its bracket.
fn put_resp(
    value: JsonNode<'_>,
    budget: &mut WorkBudget,
    reply: &mut Reply<'_>,
) -> Result<(), JsonError> {
    match value {
        JsonNode::Null => reply.nil(),
        JsonNode::Boolean(value) => reply.simple(if value { "true" } else { "false" }),
        JsonNode::Number(JsonNumber::Integer(integer)) => reply.int(integer),
        JsonNode::Number(number) => reply.double(number.to_float()),
        JsonNode::String(string) => budget.spend(string.len() / 8).map(|()| reply.bulk(string))?,
        JsonNode::Array(container) | JsonNode::Object(container) => {
            let is_object = matches!(value, JsonNode::Object(_));
            reply.array(1 + container.len(budget)? * if is_object { 2 } else { 1 });
            reply.simple(if is_object { "{" } else { "[" });
            for child in container.children(budget)? {
                if is_object {
                    put_resp(JsonNode::String(child.name), budget, reply)?;
                }
                put_resp(child.value, budget, reply)?;
            }
        }
    }
    reply.check_room()
}

pub(super) fn memory(call: &mut Call<'_>) -> CommandResult {
    let path = last_path(call.args, 2, "json.debug|memory")?;
    let key = KeyRef { name: call.args.get(1), ..call.key() };
    let queried = query(call, key, &path, |value, budget, reply| {
        reply.count(value.bytes(budget)?);
        Ok(true)
    })?;
    match queried {
        Queried::NoKey if path.is_legacy() => call.reply.int(0),
        Queried::NoKey => call.reply.array(0),
        Queried::NoMatch => return Err(missing_path(&path.absolute())),
        Queried::Answered | Queried::OtherType(_) => {}
    }
    Ok(())
}
