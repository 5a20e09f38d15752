//! The two-step forms of list commands whose keys span partitions. They transfer only the elements
//! that may be popped, instead of whole lists.

use super::{MultiPop, list_end};
use crate::codes;
use crate::command::{EmitFollowUp, EmitQuery, Steps, counted_keys};
use crate::error::MALFORMED_REPLY;
use crate::reply::{Reply, read_array, read_bulk};
use quorate_batch::machine::Answered;
use quorate_batch::{Args, OpCode};
use quorate_store::list::ListEnd;
use std::collections::BTreeMap;

/// The maximum `COUNT` for which `LMPOP` reads that many elements from every list. For a larger
/// count, the whole lists are sent to the coordinator.
const QUERIED_ELEMENTS_MAX: usize = 128;

/// The cross-partition form of `LMOVE` and `BLMOVE`: reads the element to move, then pops and
/// pushes it.
pub(crate) const MOVE: Steps = Steps {
    query: |args, emit| {
        if let (Ok(end), Ok(_)) = (list_end(args.get(2)), list_end(args.get(3))) {
            query_move([args.get(0), args.get(1)], end, emit);
        }
    },
    conclude: |args, answers, reply, follows| {
        let ends = [2, 3].map(|at| list_end(args.get(at)).unwrap_or(ListEnd::Front));
        move_one([args.get(0), args.get(1)], ends, answers, reply, follows);
    },
};

/// The cross-partition form of `RPOPLPUSH` and `BRPOPLPUSH`: reads the source's tail, then pops it
/// and pushes it onto the destination.
pub(crate) const POP_AND_PUSH: Steps = Steps {
    query: |args, emit| query_move([args.get(0), args.get(1)], ListEnd::Back, emit),
    conclude: |args, answers, reply, follows| {
        let ends = [ListEnd::Back, ListEnd::Front];
        move_one([args.get(0), args.get(1)], ends, answers, reply, follows);
    },
};

/// The cross-partition form of `LMPOP`: reads `COUNT` elements of each list, then pops from the
/// first non-empty one.
pub(super) const POP_FIRST: Steps = Steps { query: query_ranges::<0>, conclude: pop_first::<0> };

/// The steps of `BLMPOP`, whose `numkeys` follows the timeout.
pub(crate) const POP_FIRST_BLOCKING: Steps =
    Steps { query: query_ranges::<1>, conclude: pop_first::<1> };

/// The cross-partition form of `BLPOP`: reads the head of each list, then pops from the first
/// non-empty one.
pub(crate) const TAKE_FIRST: Steps = Steps {
    query: |args, emit| query_each(args, b"0", emit),
    conclude: |args, answers, reply, follows| take_one(args, codes::LPOP, answers, reply, follows),
};

/// The cross-partition form of `BRPOP`: reads the tail of each list, then pops from the first
/// non-empty one.
pub(crate) const TAKE_LAST: Steps = Steps {
    query: |args, emit| query_each(args, b"-1", emit),
    conclude: |args, answers, reply, follows| take_one(args, codes::RPOP, answers, reply, follows),
};

/// Queries each list for the elements that a pop would remove. `AT` is the index of `numkeys`.
/// Emits nothing if the arguments are invalid or the count exceeds `QUERIED_ELEMENTS_MAX`.
fn query_ranges<const AT: usize>(args: Args<'_>, emit: &mut EmitQuery<'_>) {
    let Some(MultiPop { end, count }) = MultiPop::parse(args, AT).ok() else { return };
    if count > QUERIED_ELEMENTS_MAX {
        return;
    }
    let (first, last) = match end {
        ListEnd::Front => (0, count as i64 - 1),
        ListEnd::Back => (-(count as i64), -1),
    };
    let places = [first, last].map(|place| place.to_string());
    for key in counted_keys(args, AT).map(|at| args.get(at)) {
        emit(key, codes::LRANGE, &[key, places[0].as_bytes(), places[1].as_bytes()]);
    }
}

fn pop_first<const AT: usize>(
    args: Args<'_>,
    answers: &[Answered<'_>],
    reply: &mut Reply<'_>,
    follows: &mut EmitFollowUp<'_>,
) {
    let Ok(MultiPop { end, .. }) = MultiPop::parse(args, AT) else {
        return reply.error(&MALFORMED_REPLY);
    };
    let places = indexes_by_key(answers);
    for key in counted_keys(args, AT).map(|at| args.get(at)) {
        let Some(&place) = places.get(key) else { return reply.error(&MALFORMED_REPLY) };
        let result = answers[place].reply;
        if result.starts_with(b"-") {
            return reply.raw(result);
        }
        let Some(mut elements) = elements(result) else { return reply.error(&MALFORMED_REPLY) };
        if elements.is_empty() {
            continue;
        }
        let (code, count) = (pops(end), elements.len().to_string());
        follows(place, code, &[key, count.as_bytes()]);
        if end == ListEnd::Back {
            elements.reverse();
        }
        reply.array(2);
        reply.bulk(key);
        reply.array(elements.len());
        return elements.into_iter().for_each(|element| reply.raw(element));
    }
    reply.nil_array();
}

/// Queries each list for its element at index `place`. The last argument is the timeout, not a key.
fn query_each(args: Args<'_>, place: &[u8], emit: &mut EmitQuery<'_>) {
    args.iter()
        .take(args.len().saturating_sub(1))
        .for_each(|key| emit(key, codes::LINDEX, &[key, place]));
}

/// Pops the queried element from the first non-empty list, and replies with the key and the
/// element.
fn take_one(
    args: Args<'_>,
    pops: OpCode,
    answers: &[Answered<'_>],
    reply: &mut Reply<'_>,
    follows: &mut EmitFollowUp<'_>,
) {
    let places = indexes_by_key(answers);
    for key in args.iter().take(args.len().saturating_sub(1)) {
        let Some(&place) = places.get(key) else { return reply.error(&MALFORMED_REPLY) };
        let result = answers[place].reply;
        if result.starts_with(b"-") {
            return reply.raw(result);
        }
        if read_bulk(result).is_some() {
            follows(place, pops, &[key]);
            reply.array(2);
            reply.bulk(key);
            return reply.raw(result);
        }
    }
    reply.nil_array();
}

/// Queries the source for the element to move, and checks the destination's type with `LLEN`.
fn query_move([from, to]: [&[u8]; 2], end: ListEnd, emit: &mut EmitQuery<'_>) {
    let place: &[u8] = if end == ListEnd::Front { b"0" } else { b"-1" };
    emit(from, codes::LINDEX, &[from, place]);
    emit(to, codes::LLEN, &[to]);
}

fn pops(end: ListEnd) -> OpCode {
    if end == ListEnd::Front { codes::LPOP } else { codes::RPOP }
}

/// Maps each key to the index of its first query result. The results are ordered by partition, not
/// by argument.
pub(crate) fn indexes_by_key<'a>(answers: &[Answered<'a>]) -> BTreeMap<&'a [u8], usize> {
    let mut places = BTreeMap::new();
    for (place, answer) in answers.iter().enumerate() {
        places.entry(answer.op.args.get(0)).or_insert(place);
    }
    places
}

fn move_one(
    [from, to]: [&[u8]; 2],
    [end, other]: [ListEnd; 2],
    answers: &[Answered<'_>],
    reply: &mut Reply<'_>,
    follows: &mut EmitFollowUp<'_>,
) {
    let places = indexes_by_key(answers);
    let (Some(&taken), Some(&put)) = (places.get(from), places.get(to)) else {
        return reply.error(&MALFORMED_REPLY);
    };
    let (result, length) = (answers[taken].reply, answers[put].reply);
    match read_bulk(result) {
        // The source has the wrong type or is empty.
        None => reply.raw(result),
        // The destination has the wrong type, so nothing is popped.
        Some(_) if length.starts_with(b"-") => reply.raw(length),
        Some((element, _)) => {
            let pushes = if other == ListEnd::Front { codes::LPUSH } else { codes::RPUSH };
            follows(taken, pops(end), &[from]);
            follows(put, pushes, &[to, element]);
            reply.raw(result);
        }
    }
}

/// Splits an array reply into its bulk strings, which remain encoded.
fn elements(reply: &[u8]) -> Option<Vec<&[u8]>> {
    let (length, mut rest) = read_array(reply)?;
    let mut elements = Vec::new();
    while !rest.is_empty() {
        let (_, behind) = read_bulk(rest)?;
        elements.push(&rest[..rest.len() - behind.len()]);
        rest = behind;
    }
    (elements.len() == length).then_some(elements)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_bulk_strings_and_arrays() {
        assert_eq!(read_bulk(b"$2\r\nab\r\n:1"), Some((&b"ab"[..], &b":1"[..])));
        assert_eq!(read_bulk(b"$-1\r\n"), None);
        assert_eq!(
            elements(b"*2\r\n$0\r\n\r\n$1\r\na\r\n").unwrap(),
            [&b"$0\r\n\r\n"[..], b"$1\r\na\r\n"]
        );
        assert_eq!(elements(b"*0\r\n"), Some(Vec::new()));
        for damaged in [&b"*2\r\n$1\r\na\r\n"[..], b"*1\r\n$5\r\na\r\n", b"-ERR", b""] {
            assert_eq!(elements(damaged), None);
        }
    }
}
