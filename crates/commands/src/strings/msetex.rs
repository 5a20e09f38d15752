//! `MSETEX`, which sets several keys with one expiry, optionally only if all or none of them exist.
//!
//! Across partitions it is a transaction of two steps: an `EXISTS` for each key and then, if the
//! condition holds, a `SET` for each key. The coordinator thus need not fetch the old values.

use super::{SetOptions, When, options};
use crate::argv::integer;
use crate::call::Call;
use crate::codes;
use crate::command::{EmitFollowUp, EmitQuery, Steps};
use crate::error::{CommandResult, MALFORMED_REPLY, SYNTAX};
use crate::properties::Unit;
use crate::reply::{Reply, integer_reply};
use quorate_base::ids::{Millis, TableIndex};
use quorate_batch::Args;
use quorate_batch::machine::Answered;
use quorate_store::number::parse_int;
use quorate_store::tables::Expires;
use std::collections::BTreeMap;

pub(super) const STEPS: Steps = Steps { query, conclude };

/// A time beyond any clock reading. A TTL that does not overflow then is valid in every partition.
const FAR_FUTURE: Millis = Millis(1 << 48);

/// The parsed arguments of `MSETEX`.
struct Request<'a> {
    /// The index of the first argument after the keys and values.
    end: usize,
    options: SetOptions<'a>,
}

impl<'a> Request<'a> {
    fn read(args: Args<'a>) -> CommandResult<Request<'a>> {
        let end = end_of_pairs(args)?;
        let options = options(args, end, false)
            .filter(|options| !options.get && !matches!(options.when, When::Passes(..)));
        Ok(Request { end, options: options.ok_or(SYNTAX)? })
    }

    /// Returns the argument indexes of the keys.
    fn keys(&self) -> impl Iterator<Item = usize> + use<> {
        (1..self.end).step_by(2)
    }

    fn expires(&self, now: Millis) -> CommandResult<Expires> {
        let Some((unit, number)) = self.options.expiry else {
            return Ok(if self.options.keep_ttl { Expires::Keep } else { Expires::Never });
        };
        let moment = unit.expires_at(integer(number)?, now);
        Ok(Expires::At(moment.ok_or("ERR invalid expire time in 'msetex' command")?))
    }

    /// Returns whether the condition allows a key that does or does not exist.
    fn allows(&self, exists: bool) -> bool {
        self.options.when != if exists { When::Absent } else { When::Present }
    }
}

fn end_of_pairs(args: Args<'_>) -> CommandResult<usize> {
    let keys = parse_int(args.get(0)).filter(|keys| (1..=i64::from(i32::MAX)).contains(keys));
    let end = 1 + 2 * keys.ok_or("ERR invalid numkeys value")? as usize;
    if end > args.len() { Err("ERR wrong number of key-value pairs".into()) } else { Ok(end) }
}

/// Visits the keys, or none if `numkeys` is invalid.
pub(super) fn visit_keys(
    table: TableIndex,
    args: Args<'_>,
    visit: &mut dyn FnMut(TableIndex, &[u8]),
) {
    (1..end_of_pairs(args).unwrap_or(0)).step_by(2).for_each(|at| visit(table, args.get(at)));
}

/// Returns the unit and the unparsed value of the expiry.
pub(crate) fn expiry_option(args: Args<'_>) -> Option<(Unit, &[u8])> {
    Request::read(args).ok()?.options.expiry
}

pub(super) fn run(call: &mut Call<'_>) -> CommandResult {
    let (args, table) = (call.args, call.table);
    let request = Request::read(args)?;
    let expires = request.expires(call.now)?;
    let is_allowed = request.keys().all(|at| {
        let hash = call.hash_of(at);
        request.allows(call.tables.peek(table, hash, args.get(at)).is_some())
    });
    for at in request.keys().filter(|_| is_allowed) {
        let (hash, key) = (call.hash_of(at), args.get(at));
        if matches!(expires, Expires::At(moment) if moment <= call.expiry_time()) {
            call.tables.observers.touch(table, hash);
            call.tables.remove(table, hash, key);
        } else {
            call.tables.put(table, hash, key, args.get(at + 1), expires);
        }
    }
    call.reply.int(is_allowed.into());
    Ok(())
}

fn query(args: Args<'_>, emit: &mut EmitQuery<'_>) {
    let Ok(request) = Request::read(args) else { return };
    if request.expires(FAR_FUTURE).is_ok() {
        request.keys().for_each(|at| emit(args.get(at), codes::EXISTS, &[args.get(at)]));
    }
}

fn conclude(
    args: Args<'_>,
    answers: &[Answered<'_>],
    reply: &mut Reply<'_>,
    emit: &mut EmitFollowUp<'_>,
) {
    let Ok(request) = Request::read(args) else { return reply.error(&SYNTAX) };
    let mut queries = BTreeMap::new();
    for (index, answer) in answers.iter().enumerate() {
        match integer_reply(answer.reply) {
            Some(found) if request.allows(found > 0) => {
                queries.insert(answer.op.args.get(0), index)
            }
            Some(_) => return reply.int(0),
            None if answer.reply.starts_with(b"-") => return reply.raw(answer.reply),
            None => return reply.error(&MALFORMED_REPLY),
        };
    }
    if !request.keys().all(|at| queries.contains_key(args.get(at))) {
        return reply.error(&MALFORMED_REPLY);
    }
    let mut set: Vec<&[u8]> = vec![b"", b""];
    match request.options.expiry {
        Some((unit, number)) => set.extend([unit.name().as_bytes(), number]),
        None if request.options.keep_ttl => set.push(b"keepttl"),
        None => {}
    }
    for at in request.keys() {
        (set[0], set[1]) = (args.get(at), args.get(at + 1));
        emit(queries[args.get(at)], codes::SET, &set);
    }
    reply.int(1);
}
