//! The `JSON.*` commands, with the replies and errors of Redis 8.
//!
//! A command applies to every value that its path matches. The form of the path decides the form of the reply:
//!
//! | Document | Request | Reply |
//! | --- | --- | --- |
//! | `{"a":"xy","b":{"a":1}}` | `JSON.STRLEN d $..a` | `[2, nil]`: one result per match, nil for another type |
//! | | `JSON.STRLEN d ..a` | `2`: a *legacy* path has one result, or an error |
//!
//! [`quorate_store::value::types::json`] stores the documents and evaluates the paths.

mod change;
mod read;
mod set;
#[cfg(test)]
mod tests;

use super::call::Call;
use super::codes::opcodes;
use super::command::{
    COPIES_VALUE, COUNTED_STEPS, DENYOOM, Flags, LOADING, Merge, PLAIN, READONLY, RETURNS_VALUES,
    Run, SCANS_VALUES, STALE, ScanCostFn, Spec, Split, WRITE, data, data_with_keys, doc_of_group,
    help, in_steps,
};
use super::error::{CommandError, CommandResult, refusal_text};
use super::key_spec::{self as key, KEY, Keys, NO_KEYS};
use super::properties::ChangeProof;
use quorate_batch::Args;
use quorate_batch::refusal::Refusal;
use quorate_store::collection::Form;
use quorate_store::events::event;
use quorate_store::tables::{Expires, KeyRef, Tables};
use quorate_store::value::types::json::{
    self, DocumentRef, JsonEdits, JsonError, JsonNode, JsonPath, WorkBudget,
};
use quorate_store::value::{Large, ValueType};

doc_of_group!(Type(ValueType::Json));

opcodes! {
    SET = 402, GET = 403, MSET = 404, MGET = 405, MERGE = 406, DEL = 407, FORGET = 408, CLEAR = 409, TYPE = 410,
    TOGGLE = 411, NUMINCRBY = 412, NUMMULTBY = 413, NUMPOWBY = 414, STRAPPEND = 415, STRLEN = 416,
    ARRAPPEND = 417, ARRINDEX = 418, ARRINSERT = 419, ARRLEN = 420, ARRPOP = 421, ARRTRIM = 422, OBJKEYS = 423,
    OBJLEN = 424, RESP = 425, MEMORY = 426, CHECK_MSET = 427,
}

const READS: Flags = READONLY | SCANS_VALUES;
const EDITS: Flags = WRITE | SCANS_VALUES | COPIES_VALUE;
const GROWS: Flags = EDITS | DENYOOM;

/// The defaults of a row.
const ROW: Spec = Spec { keys: KEY, scan_cost: COUNTED_STEPS, ..PLAIN };

/// The cost of a command that may read whole values besides the steps of its path.
const WHOLE_DOCUMENT: ScanCostFn = |args, bytes| args.bytes().len() + bytes();

const ONE_VALUE: &str = "O(1) for each match; O(N) for a path that searches N values";
const WHOLE_VALUE: &str =
    "O(N), where N is the size of the matched values, or of the values that the path searches";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "json.arrappend", arity: -4, flags: GROWS, run: data(ARRAPPEND, change::arrappend, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Appends values to the arrays at a path.", "key path json [json ...]"), ..ROW },
    Spec { name: "json.arrindex", arity: -4, flags: READS, run: data(ARRINDEX, read::arrindex, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the index of a value in the arrays at a path.", "key path json [start [stop]]"),
        scan_cost: WHOLE_DOCUMENT, ..ROW },
    Spec { name: "json.arrinsert", arity: -5, flags: GROWS, run: data(ARRINSERT, change::arrinsert, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Inserts values into the arrays at a path.", "key path index json [json ...]"), ..ROW },
    Spec { name: "json.arrlen", arity: -2, flags: READS, run: data(ARRLEN, read::arrlen, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Returns the lengths of the arrays at a path.", "key [path]"), ..ROW },
    Spec { name: "json.arrpop", arity: -2, flags: EDITS | RETURNS_VALUES, run: data(ARRPOP, change::arrpop, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Removes and returns an element of the arrays at a path.", "key [path [index]]"),
        key_specs: &[key::all(key::CHANGE)], ..ROW },
    Spec { name: "json.arrtrim", arity: 5, flags: EDITS, run: data(ARRTRIM, change::arrtrim, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Trims the arrays at a path to a range of indexes.", "key path start stop"), ..ROW },
    Spec { name: "json.clear", arity: -2, flags: EDITS, run: data(CLEAR, change::clear, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Empties the arrays and objects at a path, and sets the numbers to 0.", "key [path]"),
        proof: ChangeProof::NonZero, ..ROW },
    Spec { name: "json.debug", arity: -2, flags: 0, keys: NO_KEYS, run: Run::Container { subcommands: DEBUG, bare: None },
        doc: doc("8.0.0", "Depends on the subcommand", "Groups the subcommands for inspecting documents.", ""), ..PLAIN },
    Spec { name: "json.del", arity: -2, flags: EDITS, run: data(DEL, change::del, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Removes the values at a path, or the whole key.", "key [path]"),
        key_specs: &[key::all(key::CUT)], proof: ChangeProof::NonZero, ..ROW },
    Spec { name: "json.forget", arity: -2, flags: EDITS, run: data(FORGET, change::del, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Removes the values at a path, like JSON.DEL.", "key [path]"),
        key_specs: &[key::all(key::CUT)], event: Some(event("json.del")), proof: ChangeProof::NonZero, ..ROW },
    Spec { name: "json.get", arity: -2, flags: READS | RETURNS_VALUES, run: data(GET, read::get, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the values at some paths as JSON text.", "key [INDENT indent] [NEWLINE newline] [SPACE space] [path [path ...]]"), ..ROW },
    Spec { name: "json.merge", arity: 4, flags: GROWS, run: data(MERGE, set::merge, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Merges a value into the values at a path, as RFC 7396 defines.", "key path json"), ..ROW },
    Spec { name: "json.mget", arity: -3, flags: READS | RETURNS_VALUES, keys: Keys { first: 1, last: -2, step: 1 }, run: data(MGET, read::mget, Split::PerKey(Merge::Array)),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the values at one path in several documents.", "key [key ...] path"), ..ROW },
    Spec { name: "json.mset", arity: -4, flags: GROWS, keys: Keys { first: 1, last: -1, step: 3 }, run: in_steps(data(MSET, set::mset, Split::Gather), &set::MSET_STEPS),
        doc: doc("8.0.0", WHOLE_VALUE, "Sets values in several documents atomically.", "key path json [key path json ...]"), ..ROW },
    Spec { name: "json.numincrby", arity: 4, flags: GROWS, run: data(NUMINCRBY, change::numincrby, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Adds a number to the numbers at a path.", "key path increment"),
        key_specs: &[key::all(key::CHANGE)], ..ROW },
    Spec { name: "json.nummultby", arity: 4, flags: GROWS, run: data(NUMMULTBY, change::nummultby, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Multiplies the numbers at a path by a number.", "key path factor"),
        key_specs: &[key::all(key::CHANGE)], ..ROW },
    Spec { name: "json.numpowby", arity: 4, flags: GROWS, run: data(NUMPOWBY, change::numpowby, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Raises the numbers at a path to a power.", "key path exponent"),
        key_specs: &[key::all(key::CHANGE)], ..ROW },
    Spec { name: "json.objkeys", arity: -2, flags: READS | RETURNS_VALUES, run: data(OBJKEYS, read::objkeys, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the names in the objects at a path.", "key [path]"), ..ROW },
    Spec { name: "json.objlen", arity: -2, flags: READS, run: data(OBJLEN, read::objlen, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Returns the numbers of members of the objects at a path.", "key [path]"), ..ROW },
    Spec { name: "json.resp", arity: -2, flags: READS | RETURNS_VALUES, run: data(RESP, read::resp, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the values at a path as nested arrays.", "key [path]"), ..ROW },
    Spec { name: "json.set", arity: -4, flags: GROWS, run: data(SET, set::set, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Sets the values at a path, or creates a document.", "key path json [NX | XX] [FPHA <FP16 | BF16 | FP32 | FP64>]"),
        proof: ChangeProof::Ok, ..ROW },
    Spec { name: "json.strappend", arity: -3, flags: GROWS, run: data(STRAPPEND, change::strappend, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Appends to the strings at a path.", "key [path] json-string"), ..ROW },
    Spec { name: "json.strlen", arity: -2, flags: READS, run: data(STRLEN, read::strlen, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Returns the lengths in bytes of the strings at a path.", "key [path]"), ..ROW },
    Spec { name: "json.toggle", arity: 3, flags: EDITS, run: data(TOGGLE, change::toggle, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Inverts the booleans at a path.", "key path"),
        key_specs: &[key::all(key::CHANGE)], ..ROW },
    Spec { name: "json.type", arity: -2, flags: READS, run: data(TYPE, read::type_of, Split::Single),
        doc: doc("8.0.0", ONE_VALUE, "Returns the types of the values at a path.", "key [path]"), ..ROW },
];

#[rustfmt::skip]
const DEBUG: &[Spec] = &[
    Spec { name: "help", arity: 2, flags: LOADING | STALE, keys: NO_KEYS, run: Run::Session(help),
        doc: doc("8.0.0", "O(1)", "Lists the subcommands.", ""), ..PLAIN },
    Spec { name: "memory", arity: -3, flags: READS, keys: Keys { first: 2, last: 2, step: 1 }, run: data(MEMORY, read::memory, Split::Single),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the sizes in bytes of the values at a path.", "key [path]"),
        tips: super::properties::VARYING, scan_cost: WHOLE_DOCUMENT, ..PLAIN },
];

#[rustfmt::skip]
pub(super) const OPERATIONS: &[Spec] = &[
    Spec { name: "(check json.mset)", arity: -4, flags: READS, run: data_with_keys(CHECK_MSET, set::check_mset, Split::Single, |table, args, visit| visit(table, args.get(0))),
        doc: doc("8.0.0", WHOLE_VALUE, "Returns the error of a JSON.MSET on one key, without running it.", ""), ..ROW },
];

const WRONG_TYPE: CommandError = CommandError::new(&"Existing key has wrong Redis type");
const NO_KEY: CommandError =
    CommandError::new(&"ERR could not perform this operation on a key that doesn't exist");

impl From<JsonError> for CommandError {
    fn from(error: JsonError) -> CommandError {
        match error {
            JsonError::Exhausted => refusal_text(&Refusal::Exhausted).into(),
            error => error.to_string().into(),
        }
    }
}

/// Parses the argument at `index` as a path. The default is the legacy path of the root.
fn path_at(args: Args<'_>, index: usize) -> CommandResult<JsonPath<'_>> {
    Ok(JsonPath::parse(if index < args.len() { args.get(index) } else { b"." })?)
}

/// Returns a key's document, or `None` if the key is absent.
fn document<'t>(tables: &'t mut Tables, key: KeyRef<'_>) -> CommandResult<Option<DocumentRef<'t>>> {
    let item = tables.get(key.table, key.hash, key.name);
    item.map(|item| DocumentRef::of(item.value()).map_err(|_| WRONG_TYPE)).transpose()
}

fn budget_for(document: DocumentRef<'_>, args: Args<'_>) -> WorkBudget {
    WorkBudget::of(document.size, args.bytes().len())
}

/// Applies a command's edits to the document from which they were planned. Returns their number.
fn apply(call: &mut Call<'_>, key: KeyRef<'_>, mut edits: JsonEdits<'_>) -> CommandResult<usize> {
    let count = edits.finish();
    if let Some(root) = edits.new_root() {
        call.tables.put_value(key, json::stored(root, call.tables.hasher()), Expires::Keep);
    } else if count > 0 {
        call.tables.edit_value(key, ValueType::Json, |draft| {
            draft.changed = true;
            match &mut draft.form {
                Form::Large(Large::Json(document)) => edits.apply_to_large(document),
                Form::Packed(_, packed) => {
                    if let Some(document) = edits.apply_to_packed(packed, draft.hasher) {
                        draft.form = Form::Grown(Box::new(Large::Json(document)));
                    }
                }
                _ => unreachable!("the key holds a document"),
            }
        })?;
    }
    Ok(count)
}

/// Returns the error for a legacy path without a match.
fn missing_path(path: &str) -> CommandError {
    format!("ERR Path '{path}' does not exist").into()
}

/// Returns the error for a legacy path without a match of the right type. `or` is, for example, "not an array".
fn missing_path_or(path: &str, or: &str) -> CommandError {
    format!("ERR Path '{path}' does not exist or {or}").into()
}

fn unexpected_type(expected: &str, found: JsonNode<'_>) -> CommandError {
    format!(
        "WRONGTYPE wrong type of path value - expected {expected} but found {}",
        found.type_name()
    )
    .into()
}

/// Converts an index that may count from the end into one within an array of `len` elements, if it has any.
fn clamp_index(index: i64, len: usize) -> usize {
    let from_start = if index < 0 { index + len as i64 } else { index };
    (from_start.max(0) as usize).min(len.saturating_sub(1))
}
