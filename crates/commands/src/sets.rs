//! Set commands.

use super::argv::integer;
use super::call::Call;
use super::command::{
    DENYOOM, FAST, Flags, MOVABLE_KEYS, PLAIN, READONLY, RETURNS_VALUES, SCANS_VALUES, Spec, Split,
    Steps, WRITE, counted, data, data_with_keys, doc_of_group, in_steps,
};
use super::error::{CommandResult, MALFORMED_REPLY, NOT_NEGATABLE, SYNTAX};
use super::iteration::{ElementScan, write_scan_reply};
use super::key_spec::{KEY, KEYS, NO_KEYS, TWO_KEYS};
use super::properties::{ChangeProof, EventualUse, UNORDERED, VARYING, events, pattern_cost};
use super::reply::Reply;
use super::{codes, key_spec as key};
use quorate_base::ids::Millis;
use quorate_base::meter;
use quorate_base::meter::MeteredIterator;
use quorate_batch::machine::Answered;
use quorate_store::collection::SET_ENTRIES;
use quorate_store::fields::MemberSet;
use quorate_store::number::parse_int;
use quorate_store::set::SetRef;
use quorate_store::tables::Expires;
use quorate_store::value::Large;
use quorate_store::value::ValueBuf;
use quorate_store::value::ValueType;
use std::collections::BTreeSet;

doc_of_group!(Type(ValueType::Set));

/// The flags of the commands that combine sets, which scan their inputs.
const COMBINES: Flags = READONLY | RETURNS_VALUES | SCANS_VALUES;
const STORES: Flags = WRITE | DENYOOM | SCANS_VALUES;
const ALL: &str = "O(N), where N is the number of members in all sets";

#[rustfmt::skip]
pub(super) const COMMANDS: &[Spec] = &[
    Spec { name: "sadd", arity: -3, flags: WRITE | DENYOOM | FAST, keys: KEY, run: data(codes::SADD, sadd, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of members", "Adds members to a set.", "key member [member ...]"),
        key_specs: &[key::all(key::EXTEND)], eventual: EventualUse::CrdtAdd { step: 1 }, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "sismember", arity: 3, flags: READONLY | FAST, keys: KEY, run: data(codes::SISMEMBER, sismember, Split::Single),
        doc: doc("1.0.0", "O(1)", "Checks whether a set contains a member.", "key member"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "srem", arity: -3, flags: WRITE | FAST, keys: KEY, run: data(codes::SREM, srem, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of members", "Removes members from a set.", "key member [member ...]"),
        key_specs: &[key::all(key::CUT)], eventual: EventualUse::Crdt, proof: ChangeProof::NonZero, ..PLAIN },
    Spec { name: "scard", arity: 2, flags: READONLY | FAST, keys: KEY, run: data(codes::SCARD, scard, Split::Single),
        doc: doc("1.0.0", "O(1)", "Returns the number of members in a set.", "key"),
        key_specs: &[key::all(key::METADATA_READ)], eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "smismember", arity: -3, flags: READONLY | FAST, keys: KEY, run: data(codes::SMISMEMBER, smismember, Split::Single),
        doc: doc("6.2.0", "O(N), where N is the number of members", "Checks whether a set contains each of the given members.", "key member [member ...]"),
        eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "smembers", arity: 2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::SMEMBERS, sinter, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of members", "Lists the members of a set.", "key"),
        tips: UNORDERED, eventual: EventualUse::Crdt, ..PLAIN },
    Spec { name: "smove", arity: 4, flags: WRITE | FAST, keys: TWO_KEYS, run: in_steps(data(codes::SMOVE, smove, Split::Gather), &MOVE),
        doc: doc("1.0.0", "O(1)", "Moves a member from one set to another.", "source destination member"),
        key_specs: &[key::at(key::TAKE, 1, 1), key::at(key::EXTEND, 2, 2)],
        events: Some(|change| change.by_key(events!["srem"], events!["sadd"])), ..PLAIN },
    Spec { name: "spop", arity: -2, flags: WRITE | FAST | RETURNS_VALUES, keys: KEY, run: data(codes::SPOP, spop, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of members", "Pops random members from a set.", "key [count]"),
        key_specs: &[key::all(key::TAKE)], tips: VARYING, proof: ChangeProof::NonNil, ..PLAIN },
    Spec { name: "srandmember", arity: -2, flags: READONLY | RETURNS_VALUES, keys: KEY, run: data(codes::SRANDMEMBER, srandmember, Split::Single),
        doc: doc("1.0.0", "O(N), where N is the number of members", "Returns random members of a set.", "key [count]"),
        tips: VARYING, ..PLAIN },
    Spec { name: "sinter", arity: -2, flags: COMBINES, keys: KEYS, run: data(codes::SINTER, sinter, Split::Gather),
        doc: doc("1.0.0", "O(N*M), where N is the size of the smallest set and M the number of sets", "Lists the members in the intersection of sets.", "key [key ...]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "sintercard", arity: -3, flags: READONLY | SCANS_VALUES | MOVABLE_KEYS, keys: NO_KEYS, run: data_with_keys(codes::SINTERCARD, sintercard, Split::Gather, counted::<0>),
        doc: doc("7.0.0", "O(N*M), where N is the size of the smallest set and M the number of sets", "Counts the members in the intersection of sets.", "numkeys key [key ...] [LIMIT limit]"),
        key_specs: &[key::counted(key::READ, 1)], ..PLAIN },
    Spec { name: "sinterstore", arity: -3, flags: STORES, keys: KEYS, run: data(codes::SINTERSTORE, sinterstore, Split::Gather),
        doc: doc("1.0.0", "O(N*M), where N is the size of the smallest set and M the number of sets", "Stores the intersection of sets.", "destination key [key ...]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::at(key::READ, 2, -1)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "sunion", arity: -2, flags: COMBINES, keys: KEYS, run: data(codes::SUNION, sunion, Split::Gather),
        doc: doc("1.0.0", ALL, "Lists the members in the union of sets.", "key [key ...]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "sunionstore", arity: -3, flags: STORES, keys: KEYS, run: data(codes::SUNIONSTORE, sunionstore, Split::Gather),
        doc: doc("1.0.0", ALL, "Stores the union of sets.", "destination key [key ...]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::at(key::READ, 2, -1)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "sdiff", arity: -2, flags: COMBINES, keys: KEYS, run: data(codes::SDIFF, sdiff, Split::Gather),
        doc: doc("1.0.0", ALL, "Lists the members of the first set that are in none of the other sets.", "key [key ...]"),
        tips: UNORDERED, ..PLAIN },
    Spec { name: "sdiffstore", arity: -3, flags: STORES, keys: KEYS, run: data(codes::SDIFFSTORE, sdiffstore, Split::Gather),
        doc: doc("1.0.0", ALL, "Stores the members of the first set that are in none of the other sets.", "destination key [key ...]"),
        key_specs: &[key::at(key::REPLACE, 1, 1), key::at(key::READ, 2, -1)], reads_key: |_, index| index > 0, ..PLAIN },
    Spec { name: "sscan", arity: -3, flags: READONLY | SCANS_VALUES, keys: KEY, run: data(codes::SSCAN, sscan, Split::Single),
        doc: doc("2.8.0", "O(1) per call, O(N) for a full scan", "Scans the members of a set with a cursor.", "key cursor [MATCH pattern] [COUNT count]"),
        tips: VARYING, scan_cost: pattern_cost, ..PLAIN },
];

fn sadd(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let new = call.tables.edit_set(call.key(), |set| {
        args.iter().skip(1).metered().filter(|member| set.insert(member)).count()
    })?;
    call.reply.count(new);
    Ok(())
}

fn srem(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let removed = call.tables.edit_set(call.key(), |set| {
        args.iter().skip(1).metered().filter(|member| set.remove(member)).count()
    })?;
    call.reply.count(removed);
    Ok(())
}

fn scard(call: &mut Call<'_>) -> CommandResult {
    let members = call.tables.set(call.key())?.len();
    call.reply.count(members);
    Ok(())
}

fn sismember(call: &mut Call<'_>) -> CommandResult {
    let is_there = call.tables.set(call.key())?.contains(call.args.get(1));
    call.reply.int(i64::from(is_there));
    Ok(())
}

fn smismember(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let set = call.tables.set(call.key())?;
    call.reply.array(args.len().saturating_sub(1));
    args.iter().skip(1).for_each(|member| call.reply.int(i64::from(set.contains(member))));
    Ok(())
}

fn smove(call: &mut Call<'_>) -> CommandResult {
    let (from, to, member) = (call.key(), call.key_at(1), call.args.get(2));
    if call.tables.get(from.table, from.hash, from.name).is_none() {
        call.reply.int(0);
        return Ok(());
    }
    let is_there = call.tables.set(from)?.contains(member);
    call.tables.set(to)?;
    if is_there && from.name != to.name {
        call.tables.edit_set(from, |set| set.remove(member))?;
        call.tables.edit_set(to, |set| set.insert(member))?;
    }
    call.reply.int(i64::from(is_there));
    Ok(())
}

/// The steps of a cross-partition `SMOVE`, which transfer only the member.
const MOVE: Steps = Steps {
    query: |args, emit| {
        let [from, to, member] = [0, 1, 2].map(|at| args.get(at));
        emit(from, codes::SCARD, &[from]);
        emit(from, codes::SISMEMBER, &[from, member]);
        emit(to, codes::SCARD, &[to]);
    },
    conclude: |args, answers, reply, follows| {
        let [from, to, member] = [0, 1, 2].map(|at| args.get(at));
        let answer = |key, code| {
            let is_match =
                |answer: &Answered<'_>| answer.op.args.get(0) == key && answer.op.head.code == code;
            answers.iter().position(is_match).map(|at| (at, answers[at].reply))
        };
        let (Some((_, members)), Some((taken, is_there)), Some((put, other))) =
            (answer(from, codes::SCARD), answer(from, codes::SISMEMBER), answer(to, codes::SCARD))
        else {
            return reply.error(&MALFORMED_REPLY);
        };
        // If the source is missing, Redis does not check the destination's type.
        let error = [members, other].into_iter().find(|reply| reply.starts_with(b"-"));
        match error {
            Some(error) if members != b":0\r\n" => reply.raw(error),
            _ => {
                if is_there == b":1\r\n" {
                    follows(taken, codes::SREM, &[from, member]);
                    follows(put, codes::SADD, &[to, member]);
                }
                reply.raw(is_there);
            }
        }
    },
};

/// Returns a pseudo-random seed for a write. It depends only on the key, the timestamp and the
/// set's size, so every replica computes the same value. The hash is keyed with a cluster secret.
fn seed(call: &Call<'_>, now: Millis, members: usize) -> u64 {
    let mut input = call.args.get(0).to_vec();
    input.extend_from_slice(&now.0.to_le_bytes());
    input.extend_from_slice(&(members as u64).to_le_bytes());
    call.tables.hasher().digest(&input)
}

fn spop(call: &mut Call<'_>) -> CommandResult {
    let (args, key, hasher) = (call.args, call.key(), call.tables.hasher());
    let count = match args.len() {
        1 => None,
        2 => {
            let count = parse_int(args.get(1)).and_then(|count| usize::try_from(count).ok());
            Some(count.ok_or("ERR value is out of range, must be positive")?)
        }
        _ => return Err(SYNTAX),
    };
    let members = call.tables.set(key)?.len();
    if count.is_some_and(|count| count >= members) {
        call.reply.set(members);
        call.tables.set(key)?.for_each(|member| call.reply.bulk(&member));
        call.tables.remove(key.table, key.hash, key.name);
        return Ok(());
    }
    if members == 0 {
        call.reply.nil();
        return Ok(());
    }
    if let Some(count) = count {
        call.reply.set(count);
    }
    let random = seed(call, call.now, members);
    let reply = &mut call.reply;
    call.tables.edit_set(key, |set| {
        for nth in (0..count.unwrap_or(1) as u64).metered() {
            let random = hasher.digest(&(random ^ nth).to_le_bytes());
            let Some(member) = set.as_ref().pick(hasher, random).map(|member| member.to_vec())
            else {
                return;
            };
            set.remove(&member);
            reply.bulk(&member);
        }
    })?;
    Ok(())
}

/// The maximum number of members that `SRANDMEMBER` returns for a negative count, which allows
/// repeats.
const RANDOM_MEMBERS_MAX: u64 = 1 << 20;

fn srandmember(call: &mut Call<'_>) -> CommandResult {
    let (args, key, hasher) = (call.args, call.key(), call.tables.hasher());
    let count = match args.len() {
        1 => None,
        2 => Some(integer(args.get(1))?),
        _ => return Err(SYNTAX),
    };
    if count == Some(i64::MIN) {
        return Err(NOT_NEGATABLE);
    }
    let seed = call.tables.random();
    let set = call.tables.set(key)?;
    let random = |nth: u64| hasher.digest(&(seed ^ nth).to_le_bytes());
    let Some(count) = count else {
        call.reply.bulk_or_nil(set.sample(random(0)).as_deref());
        return Ok(());
    };
    let wanted = count.unsigned_abs();
    let members = set.len() as u64;
    match () {
        () if members == 0 || wanted == 0 => call.reply.array(0),
        () if count < 0 => {
            if wanted > RANDOM_MEMBERS_MAX {
                return Err(format!(
                    "ERR value is out of range: the count must be at least -{RANDOM_MEMBERS_MAX}"
                )
                .into());
            }
            call.reply.limit_repetition();
            call.reply.array(wanted as usize);
            for nth in 0..wanted {
                call.reply.bulk(set.sample(random(nth)).as_deref().unwrap_or_default());
                if call.reply.is_truncated() {
                    break;
                }
            }
        }
        () if wanted >= members => {
            call.reply.array(members as usize);
            set.for_each(|member| call.reply.bulk(&member));
        }
        // For a large sample, scan once and select each member with probability `wanted / left`.
        () if wanted > members / 4 => {
            call.reply.array(wanted as usize);
            let (mut left, mut wanted, mut nth) = (members, wanted, 0);
            set.for_each(|member| {
                if random(nth) % left < wanted {
                    call.reply.bulk(&member);
                    wanted -= 1;
                }
                (left, nth) = (left - 1, nth + 1);
            });
        }
        () => {
            call.reply.array(wanted as usize);
            let (mut named, mut nth) = (BTreeSet::new(), 0);
            while (named.len() as u64) < wanted && meter::has_room() {
                if let Some(member) = set.sample(random(nth)).map(|member| member.to_vec())
                    && !named.contains(&member)
                {
                    call.reply.bulk(&member);
                    named.insert(member);
                }
                nth += 1;
            }
        }
    }
    Ok(())
}

/// A set operation.
#[derive(Clone, Copy, PartialEq)]
enum Combination {
    Intersection,
    Union,
    Difference,
}

/// The members that a set difference, such as `SDIFF`, removes from the first set in one final
/// pass.
///
/// Looking up every member of the first set in each of a million small sets would take quadratic
/// time. The members of such sets are collected here instead.
pub(super) struct Subtraction {
    /// The cost of looking up all members of the first set, in lookups of short members.
    lookup_cost: usize,
    collected: BTreeSet<Vec<u8>>,
}

impl Subtraction {
    pub(super) fn new<'a>(first: impl Iterator<Item = &'a Vec<u8>>) -> Subtraction {
        let lookup_cost = first.map(|member| 1 + member.len() / 64).sum();
        Subtraction { lookup_cost, collected: BTreeSet::new() }
    }

    /// Returns whether collecting a set of `len` members is cheaper than looking up each member of
    /// the first set in it. Collecting a member costs about 8 lookups.
    pub(super) fn should_collect(&self, len: usize) -> bool {
        len <= self.lookup_cost / 8
    }

    pub(super) fn collect(&mut self, member: &[u8]) {
        if meter::has_room() {
            self.collected.insert(member.to_vec());
        }
    }

    pub(super) fn contains(&self, member: &[u8]) -> bool {
        self.collected.contains(member)
    }
}

/// Returns copies of a set's members. Some are missing if the request is exhausted.
pub(super) fn copy_members(set: SetRef<'_>) -> Vec<Vec<u8>> {
    let mut members = Vec::new();
    set.for_each(|member| members.extend(meter::has_room().then(|| member.to_vec())));
    members
}

/// Combines the sets at the argument indexes `first..end`. Returns at most `most` members of the
/// result.
fn combine(
    call: &mut Call<'_>,
    (first, end): (usize, usize),
    how: Combination,
    most: usize,
) -> CommandResult<Vec<Vec<u8>>> {
    // Check all keys first, because a key of another type is an error regardless of the other sets.
    let mut sizes = Vec::with_capacity(end - first);
    for (index, _) in call.distinct_keys(first..end) {
        sizes.push((call.tables.set(call.key_at(index))?.len(), index));
    }
    let mut members: Vec<Vec<u8>> = Vec::new();
    match how {
        Combination::Union => {
            let mut united = BTreeSet::new();
            for &(_, index) in &sizes {
                call.tables.set(call.key_at(index))?.for_each(|member| {
                    if meter::has_room() && !united.contains(&*member) {
                        united.insert(member.to_vec());
                    }
                });
            }
            members.extend(united);
        }
        Combination::Intersection => {
            // Start from the smallest set, which bounds the cost of the intersection.
            let Some(&(1.., start)) = sizes.iter().min() else { return Ok(members) };
            members = copy_members(call.tables.set(call.key_at(start))?);
            for &(_, index) in sizes.iter().filter(|(_, index)| *index != start) {
                let set = call.tables.set(call.key_at(index))?;
                members.retain(|member| set.contains(member));
            }
        }
        Combination::Difference => {
            members = copy_members(call.tables.set(call.key_at(first))?);
            let mut subtraction = Subtraction::new(members.iter());
            for (index, _) in call.distinct_keys(first + 1..end) {
                let set = call.tables.set(call.key_at(index))?;
                if subtraction.should_collect(set.len()) {
                    set.for_each(|member| subtraction.collect(&member));
                } else {
                    members.retain(|member| !set.contains(member));
                }
            }
            members.retain(|member| !subtraction.contains(member));
        }
    }
    members.truncate(most);
    Ok(members)
}

/// Returns the union of the sets at the argument indexes `first..end`, or `None` if none of them is
/// large. Clones the largest set, which shares its blocks, and inserts the other sets' members.
fn large_union(
    call: &mut Call<'_>,
    (first, end): (usize, usize),
) -> CommandResult<Option<MemberSet>> {
    let (mut greatest, mut most) = (None, SET_ENTRIES.max(call.tables.thresholds.set_integers));
    for index in first..end {
        let set = call.tables.set(call.key_at(index))?;
        if matches!(set, SetRef::Large(_)) && set.len() > most {
            (greatest, most) = (Some(index), set.len());
        }
    }
    let Some(greatest) = greatest else { return Ok(None) };
    let SetRef::Large(members) = call.tables.set(call.key_at(greatest))? else { return Ok(None) };
    let mut united = members.clone();
    for (index, _) in call.distinct_keys(first..end).into_iter().filter(|key| key.0 != greatest) {
        call.tables.set(call.key_at(index))?.for_each(|member| {
            if meter::has_room() {
                united.insert(&member);
            }
        });
    }
    Ok(Some(united))
}

fn reply_combined(call: &mut Call<'_>, how: Combination) -> CommandResult {
    if call.args.len() == 1 {
        let set = call.tables.set(call.key())?;
        return reply_set(set, &mut call.reply);
    }
    if how == Combination::Union
        && let Some(united) = large_union(call, (0, call.args.len()))?
    {
        return reply_set(SetRef::Large(&united), &mut call.reply);
    }
    let members = combine(call, (0, call.args.len()), how, usize::MAX)?;
    call.reply.set(members.len());
    members.iter().for_each(|member| call.reply.bulk(member));
    Ok(())
}

fn reply_set(set: SetRef<'_>, reply: &mut Reply<'_>) -> CommandResult {
    reply.set(set.len());
    set.for_each(|member| reply.bulk(&member));
    Ok(())
}

fn store_combined(call: &mut Call<'_>, how: Combination) -> CommandResult {
    if how == Combination::Union
        && let Some(united) = large_union(call, (1, call.args.len().max(1)))?
    {
        call.reply.count(united.len());
        let value = ValueBuf::Large(Box::new(Large::Set(united)));
        call.tables.put_value(call.key(), value, Expires::Never);
        return Ok(());
    }
    let members = combine(call, (1, call.args.len().max(1)), how, usize::MAX)?;
    let key = call.key();
    if members.is_empty() {
        call.tables.remove(key.table, key.hash, key.name);
    } else {
        // Remove the destination's old value, of any type, and its expiry.
        call.tables.remove(key.table, key.hash, key.name);
        call.tables.edit_set(key, |set| {
            members.iter().metered().for_each(|member| {
                set.insert(member);
            });
        })?;
    }
    call.reply.count(members.len());
    Ok(())
}

fn sinter(call: &mut Call<'_>) -> CommandResult {
    reply_combined(call, Combination::Intersection)
}

fn sunion(call: &mut Call<'_>) -> CommandResult {
    reply_combined(call, Combination::Union)
}

fn sdiff(call: &mut Call<'_>) -> CommandResult {
    reply_combined(call, Combination::Difference)
}

fn sinterstore(call: &mut Call<'_>) -> CommandResult {
    store_combined(call, Combination::Intersection)
}

fn sunionstore(call: &mut Call<'_>) -> CommandResult {
    store_combined(call, Combination::Union)
}

fn sdiffstore(call: &mut Call<'_>) -> CommandResult {
    store_combined(call, Combination::Difference)
}

fn sintercard(call: &mut Call<'_>) -> CommandResult {
    let args = call.args;
    let keys = parse_int(args.get(0)).and_then(|keys| usize::try_from(keys).ok());
    let keys = keys.filter(|keys| *keys > 0).ok_or("ERR numkeys should be greater than 0")?;
    if keys >= args.len() {
        return Err("ERR Number of keys can't be greater than number of args".into());
    }
    let mut limit = 0;
    for at in (keys + 1..args.len()).step_by(2) {
        if !args.get(at).eq_ignore_ascii_case(b"limit") || at + 1 == args.len() {
            return Err(SYNTAX);
        }
        let number = parse_int(args.get(at + 1)).and_then(|limit| usize::try_from(limit).ok());
        limit = number.ok_or("ERR LIMIT can't be negative")?;
    }
    let most = if limit == 0 { usize::MAX } else { limit };
    let members = combine(call, (1, keys + 1), Combination::Intersection, most)?.len();
    call.reply.count(members);
    Ok(())
}

fn sscan(call: &mut Call<'_>) -> CommandResult {
    let set = call.tables.set(call.key());
    let Some(scan) = ElementScan::read(call.args, false, || Ok(set?.is_empty()))? else {
        write_scan_reply(&mut call.reply, 0, 0, &[]);
        return Ok(());
    };
    let (mut found, mut replies) = (0, Vec::new());
    let mut reply = Reply::new(&mut replies, false);
    let next = set?.scan(scan.cursor, scan.count, &mut |member| {
        if scan.matches(member) {
            reply.bulk(member);
            found += 1;
        }
    });
    write_scan_reply(&mut call.reply, next, found, &replies);
    Ok(())
}
