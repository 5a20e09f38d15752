//! Commands that copy or move values between keys or tables: `COPY`, `MOVE`, `RENAME`, `RENAMENX`
//! and `SWAPDB`.

use super::argv::{NO_TABLE, table_index};
use super::audit;
use super::call::Call;
use super::command::{
    DANGEROUS, DENYOOM, FAST, GROWS_VALUES, KEYSPACE, MOVES_VALUE, Merge, PLAIN, RECREATES,
    RENAMES, SCANS_VALUES, Spec, Split, TableScope, WRITE, data, data_with_keys, doc_of_group,
};
use super::error::{CommandError, CommandResult, SYNTAX};
use super::key_spec::{KEY, NO_KEYS, TWO_KEYS};
use super::properties::events;
use super::{codes, key_spec as key};
use quorate_base::ids::TableIndex;
use quorate_batch::Args;
use quorate_store::events::event;
use quorate_store::tables::{Expires, KeyRef, ValueBuf};

doc_of_group!(Generic);

const EVERYWHERE: Split =
    Split::AllPartitions { over: TableScope::Two, merge: Merge::Status, locked: true };

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "copy", arity: -3, flags: WRITE | DENYOOM | GROWS_VALUES | SCANS_VALUES | RECREATES, keys: TWO_KEYS, run: data_with_keys(codes::COPY, copy, Split::Gather, copy_keys),
        doc: doc("6.2.0", "O(N), where N is the length of the value", "Copies a key's value and expiry to another key.",
            "source destination [DB destination-db] [REPLACE]"),
        key_specs: &[key::at(key::READ, 1, 1), key::at(key::REPLACE, 2, 2)], event: Some(event("copy_to")),
        reads_key: |_, index| index == 0, other_table: Some(|table, args| Some(copy_options(table, args).ok()?.0)), ..PLAIN },
    Spec { name: "move", arity: 3, flags: WRITE | FAST | GROWS_VALUES | MOVES_VALUE | RENAMES, keys: KEY, run: data_with_keys(codes::MOVE, move_to, Split::Gather, move_keys),
        doc: doc("1.0.0", "O(1)", "Moves a key to another table.", "key db"),
        key_specs: &[key::all(key::CHANGE)], events: Some(|change| change.by_key(events!["move_from"], events!["move_to"])),
        other_table: Some(|_, args| table_index(args.get(1)).ok()), ..PLAIN },
    Spec { name: "rename", arity: 3, flags: WRITE | GROWS_VALUES | RENAMES | RECREATES, keys: TWO_KEYS, run: data(codes::RENAME, rename, Split::Gather),
        doc: doc("1.0.0", "O(N), where N is the length of the value", "Renames a key, overwriting any key with the new name.", "key newkey"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::REPLACE, 2, 2)],
        events: Some(|change| change.by_key(events!["rename_from"], events!["rename_to"])), ..PLAIN },
    Spec { name: "renamenx", arity: 3, flags: WRITE | FAST | GROWS_VALUES | RENAMES | RECREATES, keys: TWO_KEYS, run: data(codes::RENAMENX, renamenx, Split::Gather),
        doc: doc("1.0.0", "O(N), where N is the length of the value", "Renames a key only if the new name does not exist.", "key newkey"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::CREATE, 2, 2)],
        events: Some(|change| change.by_key(events!["rename_from"], events!["rename_to"])), ..PLAIN },
    Spec { name: "swapdb", arity: 3, flags: WRITE | FAST | KEYSPACE | DANGEROUS, keys: NO_KEYS, run: data(codes::SWAPDB, swapdb, EVERYWHERE),
        doc: doc("4.0.0", "O(N), where N is the number of partitions", "Swaps the contents of two tables atomically.", "index1 index2"),
        audit: Some(|argv, _| audit::join([b"tables", argv.get(1), b"and", argv.get(2)])), ..PLAIN },
];

const SAME: CommandError = CommandError::new(&"ERR source and destination objects are the same");

impl Call<'_> {
    /// Copies the value and expiry of `from` to `to`. Returns whether `from` exists.
    fn copy_item(&mut self, from: (TableIndex, &[u8]), to: (TableIndex, &[u8])) -> bool {
        let hasher = self.tables.hasher();
        let Some(item) = self.tables.get(from.0, hasher.hash(from.1), from.1) else { return false };
        let value = ValueBuf::from(item.value());
        let expires = item.expires().map_or(Expires::Never, Expires::At);
        let key = KeyRef { table: to.0, hash: hasher.hash(to.1), name: to.1 };
        self.tables.put_value(key, value, expires);
        true
    }

    fn exists(&mut self, table: TableIndex, key: &[u8]) -> bool {
        let hash = self.tables.hasher().hash(key);
        self.tables.get(table, hash, key).is_some()
    }
}

fn rename(call: &mut Call<'_>) -> CommandResult {
    let (from, to) = (call.args.get(0), call.args.get(1));
    if !call.exists(call.table, from) {
        return Err("ERR no such key".into());
    }
    if from != to {
        call.copy_item((call.table, from), (call.table, to));
        call.remove();
    }
    call.reply.ok();
    Ok(())
}

fn renamenx(call: &mut Call<'_>) -> CommandResult {
    let (from, to) = (call.args.get(0), call.args.get(1));
    if !call.exists(call.table, from) {
        return Err("ERR no such key".into());
    }
    let free = !call.exists(call.table, to);
    if free {
        call.copy_item((call.table, from), (call.table, to));
        call.remove();
    }
    call.reply.int(i64::from(free));
    Ok(())
}

/// Parses the options of `COPY`. Returns the destination table and whether `REPLACE` was given.
fn copy_options(table: TableIndex, args: Args<'_>) -> CommandResult<(TableIndex, bool)> {
    let (mut table, mut replace) = (table, false);
    let mut at = 2;
    while at < args.len() {
        let arg = args.get(at);
        if arg.eq_ignore_ascii_case(b"replace") {
            replace = true;
        } else if arg.eq_ignore_ascii_case(b"db") && at + 1 < args.len() {
            table = table_index(args.get(at + 1))?;
            at += 1;
        } else {
            return Err(SYNTAX);
        }
        at += 1;
    }
    Ok((table, replace))
}

fn copy_keys(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    visit(table, args.get(0));
    if let Ok((destination, _)) = copy_options(table, args) {
        visit(destination, args.get(1));
    }
}

fn copy(call: &mut Call<'_>) -> CommandResult {
    let (from, to) = (call.args.get(0), call.args.get(1));
    let (table, replace) = copy_options(call.table, call.args)?;
    if table == call.table && from == to {
        return Err(SAME);
    }
    let copied =
        (replace || !call.exists(table, to)) && call.copy_item((call.table, from), (table, to));
    call.reply.int(i64::from(copied));
    Ok(())
}

fn move_keys(table: TableIndex, args: Args<'_>, visit: &mut dyn FnMut(TableIndex, &[u8])) {
    visit(table, args.get(0));
    if let Ok(destination) = table_index(args.get(1)) {
        visit(destination, args.get(0));
    }
}

fn move_to(call: &mut Call<'_>) -> CommandResult {
    let key = call.args.get(0);
    let table = table_index(call.args.get(1))?;
    if table == call.table {
        return Err(SAME);
    }
    let moved = !call.exists(table, key) && call.copy_item((call.table, key), (table, key));
    if moved {
        call.remove();
    }
    call.reply.int(i64::from(moved));
    Ok(())
}

/// Returns the two tables whose contents an operation exchanges, if it is a valid `SWAPDB`.
pub fn swapped_tables(op: &quorate_batch::Op<'_>) -> Option<[quorate_base::ids::TableIndex; 2]> {
    let table = |at| table_index(op.args.get(at)).ok();
    (op.head.code == codes::SWAPDB).then(|| Some([table(0)?, table(1)?]))?
}

/// Parses the arguments of `SWAPDB`.
///
/// # Errors
/// When either is not the number of a table.
pub(crate) fn tables_to_swap(args: [&[u8]; 2]) -> CommandResult<[TableIndex; 2]> {
    let tables = args.map(table_index);
    // Check that both arguments are integers before checking that either is in range.
    for (table, which) in tables.iter().zip(["first", "second"]) {
        if table.as_ref().is_err_and(|error| *error != NO_TABLE) {
            return Err(format!("ERR invalid {which} DB index").into());
        }
    }
    let [Ok(one), Ok(other)] = tables else { return Err(NO_TABLE) };
    Ok([one, other])
}

fn swapdb(call: &mut Call<'_>) -> CommandResult {
    let [one, other] = tables_to_swap([call.args.get(0), call.args.get(1)])?;
    call.tables.swap(one, other);
    call.reply.ok();
    Ok(())
}
