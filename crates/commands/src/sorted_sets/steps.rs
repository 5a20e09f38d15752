//! The two-step forms of sorted set commands whose keys span partitions. They transfer only the
//! affected members, instead of whole sets.

use super::{PopOptions, ScoreEnd};
use crate::call::Call;
use crate::command::{
    CommandGroup, DENYOOM, Doc, PLAIN, Spec, Split, Steps, WRITE, counted_keys, data,
};
use crate::error::{CommandResult, MALFORMED_REPLY};
use crate::key_spec::KEY;
use crate::lists::steps::indexes_by_key;
use crate::reply::{read_array, read_bulk, read_line};
use crate::{codes, double};
use quorate_batch::machine::Answered;
use quorate_store::events::event;
use quorate_store::value::ValueType;

/// Internal operations, which clients cannot call by name.
#[rustfmt::skip]
pub(crate) const OPERATIONS: &[Spec] = &[
    Spec { name: "(fill)", arity: -4, flags: WRITE | DENYOOM, keys: KEY, run: data(codes::FILL, fill, Split::Single),
        doc: Doc { group: CommandGroup::Type(ValueType::SortedSet), since: "7.0.0", complexity: "O(N*log(N))", summary: "Stores a sorted set at a key, overwriting any value.", syntax: "" },
        event: Some(event("zrangestore")), ..PLAIN },
];

fn fill(call: &mut Call<'_>) -> CommandResult {
    call.remove();
    super::zadd(call)
}

/// The maximum `COUNT` for which `ZMPOP` reads that many members from every sorted set. For a
/// larger count, the whole sets are sent to the coordinator.
const QUERIED_MEMBERS_MAX: usize = 128;

/// The cross-partition form of `ZMPOP`: reads `COUNT` members of each sorted set, then pops from
/// the first non-empty one.
pub(super) const POP_FIRST: Steps = Steps {
    query: |args, emit| {
        let Ok(PopOptions { end, count, .. }) = PopOptions::read(args, 0) else { return };
        if count > QUERIED_MEMBERS_MAX {
            return;
        }
        let lists = if end == ScoreEnd::Min { codes::ZRANGE } else { codes::ZREVRANGE };
        let last = (count - 1).to_string();
        for key in counted_keys(args, 0).map(|at| args.get(at)) {
            emit(key, lists, &[key, b"0", last.as_bytes(), b"withscores"]);
        }
    },
    conclude: |args, answers, reply, follows| {
        let Ok(PopOptions { end, .. }) = PopOptions::read(args, 0) else {
            return reply.error(&MALFORMED_REPLY);
        };
        let places = indexes_by_key(answers);
        for key in counted_keys(args, 0).map(|at| args.get(at)) {
            let Some(&place) = places.get(key) else { return reply.error(&MALFORMED_REPLY) };
            let result = answers[place].reply;
            if result.starts_with(b"-") {
                return reply.raw(result);
            }
            let Some(members) = scored(result) else { return reply.error(&MALFORMED_REPLY) };
            if members.is_empty() {
                continue;
            }
            let pops = if end == ScoreEnd::Min { codes::ZPOPMIN } else { codes::ZPOPMAX };
            follows(place, pops, &[key, members.len().to_string().as_bytes()]);
            reply.array(2);
            reply.bulk(key);
            reply.array(members.len());
            for (member, score) in members {
                reply.array(2);
                reply.bulk(member);
                // Scores are formatted with up to 17 significant digits, so parsing restores the
                // exact value.
                reply.double(double::parse(score).unwrap_or_default());
            }
            return;
        }
        reply.nil_array();
    },
};

/// The cross-partition form of `ZRANGESTORE`: reads only the range from the source, then overwrites
/// the destination with it.
pub(super) const STORE_RANGE: Steps = Steps {
    query: |args, emit| {
        let (destination, source) = (args.get(0), args.get(1));
        // Fall back to transferring whole values if the options are invalid, or for `BYLEX`, which
        // does not support `WITHSCORES`.
        let is_by_member = args.iter().skip(4).any(|arg| arg.eq_ignore_ascii_case(b"bylex"));
        if is_by_member || super::ranges::check_store(args).is_err() {
            return;
        }
        let mut args: Vec<&[u8]> = args.iter().skip(1).collect();
        args.push(b"withscores");
        emit(source, codes::ZRANGE, &args);
        emit(destination, codes::EXISTS, &[destination]);
    },
    conclude: |args, answers, reply, follows| {
        let (destination, source) = (args.get(0), args.get(1));
        let is_list = |answer: &&Answered<'_>| answer.op.head.code == codes::ZRANGE;
        let (Some(result), Some(place)) = (
            answers.iter().find(is_list).filter(|answer| answer.op.args.get(0) == source),
            answers.iter().position(|answer| answer.op.head.code == codes::EXISTS),
        ) else {
            return reply.error(&MALFORMED_REPLY);
        };
        if result.reply.starts_with(b"-") {
            return reply.raw(result.reply);
        }
        let Some(members) = scored(result.reply) else { return reply.error(&MALFORMED_REPLY) };
        if members.is_empty() {
            follows(place, codes::DEL, &[destination]);
        } else {
            let mut args = vec![destination];
            members.iter().for_each(|(member, score)| args.extend([score, member]));
            follows(place, codes::FILL, &args);
        }
        reply.count(members.len());
    },
};

/// Parses a `WITHSCORES` reply, in RESP2 or RESP3, into members and scores.
fn scored(reply: &[u8]) -> Option<Vec<(&[u8], &[u8])>> {
    let (length, mut rest) = read_array(reply)?;
    let mut members = Vec::new();
    let mut args = 0;
    while !rest.is_empty() {
        let pair = rest.strip_prefix(b"*2\r\n");
        args += if pair.is_some() { 1 } else { 2 };
        let (member, behind) = read_bulk(pair.unwrap_or(rest))?;
        let (score, behind) = match behind.first()? {
            b',' => read_line(behind, b',')?,
            _ => read_bulk(behind)?,
        };
        members.push((member, score));
        rest = behind;
    }
    (args == length).then_some(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_scored_members_in_both_protocols() {
        let members = [(&b"a"[..], &b"1"[..]), (b"", b"inf")];
        let flat = b"*4\r\n$1\r\na\r\n$1\r\n1\r\n$0\r\n\r\n$3\r\ninf\r\n";
        let pairs = b"*2\r\n*2\r\n$1\r\na\r\n,1\r\n*2\r\n$0\r\n\r\n,inf\r\n";
        assert_eq!(scored(flat).unwrap(), members);
        assert_eq!(scored(pairs).unwrap(), members);
        assert_eq!(scored(b"*0\r\n"), Some(Vec::new()));
        for damaged in [&b"*4\r\n$1\r\na\r\n$1\r\n1\r\n"[..], b"*2\r\n$1\r\na\r\n", b":1\r\n", b""]
        {
            assert_eq!(scored(damaged), None);
        }
    }
}
