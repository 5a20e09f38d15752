//! `XDELEX` and `XACKDEL`, which delete entries with regard to the consumer groups.
//!
//! `XDEL` leaves a deleted entry in the groups' pending lists, and also deletes entries that a
//! group has not read. These commands take a rule for such entries: `KEEPREF`, `DELREF` or `ACKED`.
//! They reply with one [`IdOutcome`] per ID.

use super::groups::is_any_pending;
use super::parse_id;
use crate::call::Call;
use crate::error::{CommandError, CommandResult, SYNTAX};
use quorate_base::meter::MeteredIterator;
use quorate_batch::Args;
use quorate_store::number::parse_int;
use quorate_store::stream::{EntryId, REFERENCE_CHECKS_MAX, Stream};
use std::ops::Range;

/// The treatment of an entry that consumer groups still refer to.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum References {
    /// `KEEPREF`: the entry is deleted, and stays in the pending lists.
    Keep,
    /// `DELREF`: the entry is deleted, and removed from all pending lists.
    Delete,
    /// `ACKED`: the entry stays until every group has read and acknowledged it.
    Respect,
}

impl References {
    pub(super) fn named(arg: &[u8]) -> Option<References> {
        let is = |name: &[u8]| arg.eq_ignore_ascii_case(name);
        match () {
            () if is(b"keepref") => Some(References::Keep),
            () if is(b"delref") => Some(References::Delete),
            () if is(b"acked") => Some(References::Respect),
            () => None,
        }
    }
}

/// The reply for one ID.
#[derive(Clone, Copy, PartialEq)]
enum IdOutcome {
    /// The entry is not in the stream, or for `XACKDEL`, not pending in the group.
    Missing = -1,
    Deleted = 1,
    /// A group still needs the entry.
    Retained = 2,
}

/// Parses the options from index `at`. Returns the rule and the argument indexes of the IDs.
fn options(args: Args<'_>, mut at: usize) -> CommandResult<(References, Range<usize>)> {
    let (mut references, mut ids) = (None, None);
    while at < args.len() {
        if let Some(named) = References::named(args.get(at)).filter(|_| references.is_none()) {
            (references, at) = (Some(named), at + 1);
        } else if args.get(at).eq_ignore_ascii_case(b"ids") && at + 1 < args.len() {
            let count = parse_int(args.get(at + 1)).filter(|count| *count > 0);
            let count = count.ok_or("ERR Number of IDs must be a positive integer")? as usize;
            if count > args.len() - at - 2 {
                return Err("ERR The `numids` parameter must match the number of arguments".into());
            }
            (ids, at) = (Some(at + 2..at + 2 + count), at + 2 + count);
        } else {
            return Err(SYNTAX);
        }
    }
    Ok((references.unwrap_or(References::Keep), ids.ok_or("ERR IDS option is required")?))
}

pub(super) fn xdelex(call: &mut Call<'_>) -> CommandResult {
    delete(call, None)
}

pub(super) fn xackdel(call: &mut Call<'_>) -> CommandResult {
    let group = call.args.get(1);
    delete(call, Some(group))
}

/// Deletes entries. With a `group`, deletes only those that it can acknowledge in that group.
fn delete(call: &mut Call<'_>, group: Option<&[u8]>) -> CommandResult {
    let (args, key) = (call.args, call.key());
    let stream = call.tables.stream(key)?;
    let (references, ids) = options(args, 1 + usize::from(group.is_some()))?;
    let has_group = |stream: &&Stream| group.is_none_or(|name| stream.group(name).is_some());
    let Some(groups) = stream.filter(has_group).map(Stream::groups_len) else {
        call.reply.array(ids.len());
        ids.for_each(|_| call.reply.int(IdOutcome::Missing as i64));
        return Ok(());
    };
    if references != References::Keep && ids.len().saturating_mul(groups) > REFERENCE_CHECKS_MAX {
        return Err(CommandError::from(format!(
            "ERR the number of IDs times the number of groups exceeds {REFERENCE_CHECKS_MAX}: \
             pass fewer IDs"
        )));
    }
    let ids: Vec<EntryId> = ids.map(|at| parse_id(args.get(at), 0)).collect::<Result<_, _>>()?;
    let reply = &mut call.reply;
    reply.array(ids.len());
    let named = stream.zip(group).and_then(|(stream, name)| stream.group(name));
    if named.is_some_and(|group| !is_any_pending(&group, &ids)) {
        ids.iter().for_each(|_| reply.int(IdOutcome::Missing as i64));
        return Ok(());
    }
    call.tables.edit_stream(key, |draft| {
        for id in ids.into_iter().metered() {
            let Some(stream) = draft.get_mut_untracked() else { return };
            let (outcome, is_changed) = delete_one(stream, group, references, id);
            reply.int(outcome as i64);
            if is_changed {
                draft.get_mut();
            }
        }
    })?;
    Ok(())
}

/// Deletes one entry. Returns its outcome, and whether the stream has changed.
fn delete_one(
    stream: &mut Stream,
    group: Option<&[u8]>,
    references: References,
    id: EntryId,
) -> (IdOutcome, bool) {
    let acknowledged =
        group.and_then(|name| stream.edit_group(name, |group| group.acknowledge(id)));
    if acknowledged == Some(false) {
        return (IdOutcome::Missing, false);
    }
    let was_pending = acknowledged.is_some();
    if references == References::Respect && stream.is_needed(id) {
        return (IdOutcome::Retained, was_pending);
    }
    let had_references = references == References::Delete && stream.drop_references(|_| vec![id]);
    match stream.log_mut().remove(id) || was_pending {
        true => (IdOutcome::Deleted, true),
        false => (IdOutcome::Missing, had_references),
    }
}
