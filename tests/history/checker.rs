//! A linearizability checker.
//!
//! It uses Wing and Gong's search (*Testing and Verifying Concurrent Objects*, 1993) with Lowe's
//! memoisation (*Testing for Linearizability*, 2017). Calls and returns form one list in time
//! order. A call that precedes every remaining return can be linearized next if the model gives the
//! reply that the client received. Reaching a return means that an earlier choice was wrong, so the
//! search backtracks.
//!
//! A configuration is a set of linearized operations and the resulting state. Each configuration is
//! searched once. Without memoisation the search is exponential in the number of overlapping
//! operations, as it is in Stateright's tester, against which this checker is tested.
//!
//! An operation with an unknown outcome has a call but no return. It may take effect at any time
//! after its call, or never. The search tries such an operation only when no completed operation
//! fits, and only if it makes no operation linearized since the last completed one redundant.
//!
//! Linearizability is a local property, so groups of keys that no operation connects are checked
//! separately. This keeps the number of configurations small.

use super::model::{Key, Op, Ret, Store};
use quorate_testkit::rng::SeededRng;
use stateright::semantics::{ConsistencyTester, LinearizabilityTester, SequentialSpec};
use std::collections::{BTreeMap, HashMap};

/// The maximum number of configurations to search before giving up.
const CONFIGURATIONS_MAX: usize = 4_000_000;

/// One operation, as observed by its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The client's ID. After an unknown outcome, a client continues under a new ID.
    pub client: u64,
    pub op: Op,
    /// The logical time of the call. Every call and return has a distinct time.
    pub called: u64,
    /// The logical time of the return and the reply, or `None` if the outcome is unknown.
    pub returned: Option<(u64, Ret)>,
}

/// The result of a search.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckResult {
    /// The history is linearizable. Holds a valid order, as indices of the calls.
    Linearizable(Vec<usize>),
    /// No valid order exists. Holds the longest partial order found.
    NotLinearizable(Vec<usize>),
    /// The search exceeded the configuration limit.
    TooHard,
}

/// Checks that a history is linearizable. Each group of keys connected by operations is checked
/// separately.
///
/// # Panics
///
/// Panics if a group is too hard to check, or if it is not linearizable. In the latter case the
/// message lists the operations around the failure.
#[track_caller]
pub fn assert_linearizable(label: &str, history: &[Call]) {
    for part in split_by_keys(history) {
        match check(&part) {
            CheckResult::Linearizable(_) => {}
            CheckResult::NotLinearizable(longest) => panic!(
                "{label}: not linearizable; {} of {} operations fit, those that do not:\n{}",
                longest.len(),
                part.len(),
                format_failure(&part, &longest)
            ),
            CheckResult::TooHard => {
                panic!("{label}: search limit exceeded for {} operations", part.len())
            }
        }
    }
}

/// Formats the operations around the point where the longest partial order ended.
pub fn format_failure(part: &[Call], longest: &[usize]) -> String {
    const SHOWN: usize = 24;
    let mut rest: Vec<&Call> = part.iter().collect();
    let mut taken: Vec<usize> = longest.to_vec();
    taken.sort_unstable();
    for index in taken.iter().rev() {
        rest.remove(*index);
    }
    rest.sort_by_key(|call| call.called);
    let before = longest.iter().rev().take(SHOWN / 2).rev();
    let before = before.map(|index| format!("  fits   {:?}", part[*index]));
    let after = rest.iter().take(SHOWN).map(|call| format!("  STUCK  {call:?}"));
    before.chain(after).collect::<Vec<_>>().join("\n")
}

/// Splits a history into parts that share no keys.
pub fn split_by_keys(history: &[Call]) -> Vec<Vec<Call>> {
    let mut group: BTreeMap<Key, Key> = BTreeMap::new();
    fn root(group: &BTreeMap<Key, Key>, mut key: Key) -> Key {
        while let Some(up) = group.get(&key).copied().filter(|up| *up != key) {
            key = up;
        }
        key
    }
    for call in history {
        let keys = call.op.keys();
        for key in &keys {
            group.entry(*key).or_insert(*key);
            let (one, other) = (root(&group, keys[0]), root(&group, *key));
            group.insert(other, one);
        }
    }
    let mut parts: BTreeMap<Key, Vec<Call>> = BTreeMap::new();
    for call in history {
        if let Some(key) = call.op.keys().first() {
            parts.entry(root(&group, *key)).or_default().push(call.clone());
        }
    }
    parts.into_values().collect()
}

/// Searches for a linearization of the whole history.
pub fn check(history: &[Call]) -> CheckResult {
    let mut search = Search::new(history);
    // Maps a set of linearized completed calls and a state to the sets of unknown-outcome calls
    // with which the search reached them.
    let mut seen: HashMap<(Vec<u64>, Store), Vec<Vec<u64>>> = HashMap::new();
    let mut searched = 0;
    let mut answered = vec![0u64; history.len().div_ceil(64)];
    for (index, _) in history.iter().enumerate().filter(|(_, call)| call.returned.is_some()) {
        answered[index / 64] |= 1 << (index % 64);
    }
    let mut taken = vec![0u64; history.len().div_ceil(64)];
    let mut state = Store::default();
    // The linearized calls, each with the preceding state.
    let mut path: Vec<(usize, Store)> = Vec::new();
    let mut longest: Vec<usize> = Vec::new();
    let mut at = search.first();
    // Whether this pass tries calls with an unknown outcome rather than completed calls.
    let mut trying_unknown = false;
    loop {
        if search.remaining == 0 {
            return CheckResult::Linearizable(path.into_iter().map(|(index, _)| index).collect());
        }
        let call = match at {
            Some(Event::Call(index)) if history[index].returned.is_none() == trying_unknown => {
                index
            }
            Some(Event::Call(index)) => {
                at = search.after(Event::Call(index));
                continue;
            }
            Some(Event::Return(_)) | None if !trying_unknown => {
                trying_unknown = true;
                at = search.first();
                continue;
            }
            // No call of either kind fits, so backtrack.
            Some(Event::Return(_)) | None => {
                if path.len() > longest.len() {
                    longest = path.iter().map(|(index, _)| *index).collect();
                }
                let Some((index, before)) = path.pop() else {
                    return CheckResult::NotLinearizable(longest);
                };
                state = before;
                taken[index / 64] &= !(1 << (index % 64));
                search.put_back(index);
                trying_unknown = history[index].returned.is_none();
                at = search.after(Event::Call(index));
                continue;
            }
        };
        let mut next = state.clone();
        let fits = match &history[call].returned {
            Some((_, ret)) => next.is_valid_step(&history[call].op, ret),
            None => {
                next.invoke(&history[call].op);
                // Linearize identical unknown-outcome calls in call order only.
                let equal = |other: usize| {
                    history[other].called < history[call].called
                        && history[other].returned.is_none()
                        && history[other].op == history[call].op
                        && taken[other / 64] & 1 << (other % 64) == 0
                };
                !(0..history.len()).any(equal) && !is_redundant(history, &path, &state, call, &next)
            }
        };
        if fits {
            taken[call / 64] |= 1 << (call % 64);
            let sure = taken.iter().zip(&answered).map(|(taken, mask)| taken & mask).collect();
            let unknown: Vec<u64> =
                taken.iter().zip(&answered).map(|(taken, mask)| taken & !mask).collect();
            // Skip this configuration if it was reached with a subset of these unknown-outcome
            // calls, because that search covered every continuation.
            let before = seen.entry((sure, next.clone())).or_default();
            if !before.iter().any(|fewer| fewer.iter().zip(&unknown).all(|(a, b)| a & !b == 0)) {
                before.push(unknown);
                searched += 1;
                if searched > CONFIGURATIONS_MAX {
                    return CheckResult::TooHard;
                }
                path.push((call, std::mem::replace(&mut state, next)));
                search.take(call);
                at = search.first();
                trying_unknown = false;
                continue;
            }
            taken[call / 64] &= !(1 << (call % 64));
        }
        at = search.after(Event::Call(call));
    }
}

/// Returns whether the state `next` is also reached without the unknown-outcome `call`, or without
/// one of the calls linearized since the last completed call. If so, the search finds every
/// continuation on a path with fewer calls.
fn is_redundant(
    history: &[Call],
    path: &[(usize, Store)],
    state: &Store,
    call: usize,
    next: &Store,
) -> bool {
    let answered = path.iter().rposition(|(index, _)| history[*index].returned.is_some());
    let run = &path[answered.map_or(0, |last| last + 1)..];
    state == next
        || (0..run.len()).any(|left_out| {
            let mut other = run[left_out].1.clone();
            for (index, _) in &run[left_out + 1..] {
                other.invoke(&history[*index].op);
            }
            other.invoke(&history[call].op);
            other == *next
        })
}

#[derive(Clone, Copy, Debug)]
enum Event {
    Call(usize),
    Return(usize),
}

/// A doubly linked list of calls and returns in time order. Nodes are reinserted in reverse order
/// of removal, so the links in a removed node are valid again when it is reinserted.
struct Search {
    /// The successor of each node. An operation's call is node `2 * index` and its return is the
    /// following node. The last node is a sentinel head that closes the ring.
    next: Vec<usize>,
    previous: Vec<usize>,
    returns: Vec<bool>,
    /// The number of completed operations that are not yet linearized.
    remaining: usize,
}

impl Search {
    fn new(history: &[Call]) -> Search {
        let mut events: Vec<(u64, usize)> = Vec::new();
        for (index, call) in history.iter().enumerate() {
            events.push((call.called, 2 * index));
            if let Some((time, _)) = call.returned {
                assert!(call.called < time, "the reply precedes the request: {call:?}");
                events.push((time, 2 * index + 1));
            }
        }
        events.sort_unstable();
        let head = 2 * history.len();
        let mut search = Search {
            next: vec![head; head + 1],
            previous: vec![head; head + 1],
            returns: history.iter().map(|call| call.returned.is_some()).collect(),
            remaining: history.iter().filter(|call| call.returned.is_some()).count(),
        };
        let mut last = head;
        for (_, node) in events {
            search.next[last] = node;
            search.previous[node] = last;
            last = node;
        }
        search.next[last] = head;
        search.previous[head] = last;
        search
    }

    fn head(&self) -> usize {
        self.next.len() - 1
    }

    fn event(&self, node: usize) -> Option<Event> {
        match node {
            _ if node == self.head() => None,
            _ if node.is_multiple_of(2) => Some(Event::Call(node / 2)),
            _ => Some(Event::Return(node / 2)),
        }
    }

    fn first(&self) -> Option<Event> {
        self.event(self.next[self.head()])
    }

    fn after(&self, event: Event) -> Option<Event> {
        let node = match event {
            Event::Call(index) => 2 * index,
            Event::Return(index) => 2 * index + 1,
        };
        self.event(self.next[node])
    }

    fn take(&mut self, index: usize) {
        self.unlink(2 * index);
        if self.returns[index] {
            self.unlink(2 * index + 1);
            self.remaining -= 1;
        }
    }

    fn put_back(&mut self, index: usize) {
        if self.returns[index] {
            self.link(2 * index + 1);
            self.remaining += 1;
        }
        self.link(2 * index);
    }

    fn unlink(&mut self, node: usize) {
        let (before, after) = (self.previous[node], self.next[node]);
        self.next[before] = after;
        self.previous[after] = before;
    }

    fn link(&mut self, node: usize) {
        let (before, after) = (self.previous[node], self.next[node]);
        self.next[before] = node;
        self.previous[after] = node;
    }
}

/// Returns whether Stateright's tester finds the history linearizable. That tester has no
/// memoisation, so the history must be short.
pub fn stateright_accepts(history: &[Call]) -> bool {
    let mut events: Vec<(u64, &Call, Option<&Ret>)> = Vec::new();
    for call in history {
        events.push((call.called, call, None));
        if let Some((time, ret)) = &call.returned {
            events.push((*time, call, Some(ret)));
        }
    }
    events.sort_by_key(|(time, ..)| *time);
    let mut tester = LinearizabilityTester::new(Store::default());
    for (_, call, ret) in events {
        let recorded = match ret {
            None => tester.on_invoke(call.client, call.op.clone()),
            Some(ret) => tester.on_return(call.client, ret.clone()),
        };
        recorded.expect("a client has one operation at a time");
    }
    tester.is_consistent()
}

/// Generates a short linearizable history by simulation: each operation takes effect at one instant
/// between its call and its return. Some operations get no reply, and some of these never take
/// effect.
fn short_history(rng: &mut SeededRng) -> Vec<Call> {
    let clients = 2 + rng.below(3) as u64;
    let operations = 4 + rng.below(5);
    simulate_history(rng, clients, operations, 12)
}

/// Generates a linearizable history of the given size. One in `lost` requests is dropped, as is one
/// in `lost` replies.
fn simulate_history(
    rng: &mut SeededRng,
    clients: u64,
    operations: usize,
    lost: usize,
) -> Vec<Call> {
    const KEYS: [Key; 3] = [0, 1, 2];
    let mut store = Store::default();
    let mut history: Vec<Call> = Vec::new();
    // Each client's pending call, with its reply once the call has taken effect.
    let mut open: BTreeMap<u64, (usize, Option<Ret>)> = BTreeMap::new();
    let mut names: Vec<u64> = (0..clients).collect();
    let mut time = 0;
    while history.len() < operations || !open.is_empty() {
        time += 1;
        let at = rng.below(names.len());
        let client = names[at];
        match open.remove(&client) {
            None if history.len() < operations => {
                let op = random_op(rng, &KEYS, time as i64);
                open.insert(client, (history.len(), None));
                history.push(Call { client, op, called: time, returned: None });
            }
            None => {}
            Some((index, None)) => {
                if rng.one_in(lost) {
                    // Drop the request: it never takes effect, and the client sees an unknown
                    // outcome.
                    names[at] += 100;
                    continue;
                }
                let ret = store.invoke(&history[index].op);
                open.insert(client, (index, Some(ret)));
            }
            Some((_, Some(_))) if rng.one_in(lost) => names[at] += 100,
            Some((index, Some(ret))) => history[index].returned = Some((time, ret)),
        }
    }
    history
}

fn random_op(rng: &mut SeededRng, keys: &[Key], value: i64) -> Op {
    let count = 1 + rng.below(keys.len());
    let some = rng.sample(keys, count);
    let pairs = || some.iter().map(|key| (*key, value)).collect();
    match rng.below(10) {
        0 | 1 => Op::Get(some[0]),
        2 => Op::Set(some[0], value),
        3 => Op::Incr(some[0]),
        4 => Op::Del(some),
        5 => Op::Mget(some),
        6 => Op::Mset(pairs()),
        7 => Op::Msetnx(pairs()),
        8 => Op::Rename(some[0], *some.last().expect("at least one")),
        _ => Op::Exec {
            watched: if rng.one_in(2) { vec![(some[0], None)] } else { Vec::new() },
            body: vec![Op::Mget(keys.to_vec()), Op::Incr(some[0])],
        },
    }
}

/// Makes one random change to a history. The result may still be linearizable.
fn corrupt(rng: &mut SeededRng, history: &mut [Call]) {
    let answered: Vec<usize> =
        (0..history.len()).filter(|at| history[*at].returned.is_some()).collect();
    if answered.is_empty() {
        return;
    }
    let at = rng.pick(&answered);
    let other = rng.pick(&answered);
    match rng.below(3) {
        // Copy the reply of another call.
        0 => {
            let stolen = history[other].returned.clone().expect("the call has a reply").1;
            history[at].returned.as_mut().expect("the call has a reply").1 = stolen;
        }
        // Alter the reply's value.
        1 => {
            let (_, ret) = history[at].returned.as_mut().expect("the call has a reply");
            match ret {
                Ret::Int(number) => *number += 1,
                Ret::Value(value) => *value = value.map_or(Some(1), |_| None),
                Ret::Values(values) => {
                    values[0] = values[0].map_or(Some(1), |value| Some(value - 1))
                }
                Ret::Ok => *ret = Ret::Int(1),
                Ret::NoSuchKey => *ret = Ret::Ok,
                Ret::Aborted => *ret = Ret::Each(Vec::new()),
                Ret::Each(_) => *ret = Ret::Aborted,
            }
        }
        // Swap two operations.
        _ => {
            let (one, another) = (history[at].op.clone(), history[other].op.clone());
            history[at].op = another;
            history[other].op = one;
        }
    }
}

#[test]
fn both_checkers_agree_on_generated_histories() {
    let (mut possible, mut impossible) = (0, 0);
    for seed in 0..6_000 {
        let mut rng = SeededRng::new(seed);
        let mut history = short_history(&mut rng);
        let straight = seed % 3 == 0;
        if !straight {
            for _ in 0..1 + rng.below(2) {
                corrupt(&mut rng, &mut history);
            }
        }
        let whole = check(&history);
        let by_parts = split_by_keys(&history)
            .iter()
            .all(|part| matches!(check(part), CheckResult::Linearizable(_)));
        let published = stateright_accepts(&history);
        let ours = matches!(whole, CheckResult::Linearizable(_));
        assert_eq!(ours, published, "seed {seed}: {whole:?}\n{history:#?}");
        assert_eq!(ours, by_parts, "seed {seed}: whole and in parts\n{history:#?}");
        assert!(ours || !straight, "seed {seed}: it did happen\n{history:#?}");
        if let CheckResult::Linearizable(order) = &whole {
            assert_witness(&history, order);
        }
        *(if ours { &mut possible } else { &mut impossible }) += 1;
    }
    println!("{possible} possible, {impossible} impossible");
    assert!(possible > 2_500 && impossible > 1_500, "{possible} possible, {impossible} impossible");
}

/// Each unknown outcome doubles the number of possible executions, but few of the executions
/// differ.
#[test]
fn many_unknown_outcomes_stay_within_search_limit() {
    for seed in 8..16 {
        let mut rng = SeededRng::new(seed);
        let history = simulate_history(&mut rng, 6, 600, 50);
        let unknown = history.iter().filter(|call| call.returned.is_none()).count();
        assert!(unknown > 10, "seed {seed}: {unknown} unknown outcomes");
        match check(&history) {
            CheckResult::Linearizable(order) => assert_witness(&history, &order),
            other => panic!("seed {seed}, {unknown} unknown outcomes: {other:?}"),
        }
    }
}

/// Calls with unknown outcomes may take effect in any subset and order, but these executions lead
/// to only a few distinct states.
#[test]
fn equivalent_unknown_outcomes_are_searched_once() {
    const COUNT: u64 = 40;
    type Calls = fn(u64) -> Op;
    let equal: Calls = |_| Op::Incr(0);
    let replaced: Calls = |number| Op::Set(0, number as i64);
    for (unknown, possible) in [(equal, 17), (replaced, 17)] {
        for (seen, is_possible) in [(possible, true), (1_000, false)] {
            let call = |number| Call {
                client: number,
                op: unknown(number),
                called: number,
                returned: None,
            };
            let mut history: Vec<Call> = (1..=COUNT).map(call).collect();
            let returned = Some((COUNT + 2, Ret::Value(Some(seen))));
            history.push(Call { client: 0, op: Op::Get(0), called: COUNT + 1, returned });
            match check(&history) {
                CheckResult::Linearizable(order) if is_possible => assert_witness(&history, &order),
                CheckResult::NotLinearizable(_) if !is_possible => {}
                other => panic!("{seen}: {other:?}"),
            }
        }
    }
}

/// Asserts that `order` is a valid linearization: the model gives the recorded replies, and no
/// operation follows one that was called after it returned.
#[track_caller]
fn assert_witness(history: &[Call], order: &[usize]) {
    let mut store = Store::default();
    let mut latest = 0;
    for index in order {
        let Call { op, called, returned, .. } = &history[*index];
        match returned {
            Some((time, ret)) => {
                assert!(store.is_valid_step(op, ret), "{op:?} does not return {ret:?}");
                assert!(*time > latest, "{op:?} is ordered after an operation that started later");
            }
            None => drop(store.invoke(op)),
        }
        latest = latest.max(*called);
    }
    let answered = history.iter().filter(|call| call.returned.is_some());
    let taken = order.iter().filter(|index| history[**index].returned.is_some());
    assert_eq!(answered.count(), taken.count(), "an answered operation is missing");
}

/// Builds a history from tuples of client, call time, return time (0 for none), operation and
/// reply.
fn history_from(lines: &[(u64, u64, u64, Op, Ret)]) -> Vec<Call> {
    let calls = lines.iter().cloned();
    calls
        .map(|(client, called, returned, op, ret)| Call {
            client,
            op,
            called,
            returned: (returned != 0).then_some((returned, ret)),
        })
        .collect()
}

#[track_caller]
fn assert_both_checkers(expected: bool, lines: &[(u64, u64, u64, Op, Ret)]) {
    let history = history_from(lines);
    assert_eq!(stateright_accepts(&history), expected, "the reference checker");
    let result = check(&history);
    assert_eq!(matches!(result, CheckResult::Linearizable(_)), expected, "{result:?}");
}

#[test]
fn stale_read_is_rejected() {
    let reads = |value| Ret::Value(value);
    assert_both_checkers(
        true,
        &[(1, 1, 4, Op::Set(0, 7), Ret::Ok), (2, 2, 3, Op::Get(0), reads(None))],
    );
    assert_both_checkers(
        true,
        &[(1, 1, 4, Op::Set(0, 7), Ret::Ok), (2, 2, 3, Op::Get(0), reads(Some(7)))],
    );
    assert_both_checkers(
        false,
        &[(1, 1, 2, Op::Set(0, 7), Ret::Ok), (2, 3, 4, Op::Get(0), reads(None))],
    );
    // Once one client has seen a write, all later reads must see it.
    assert_both_checkers(
        false,
        &[
            (1, 1, 9, Op::Set(0, 7), Ret::Ok),
            (2, 2, 3, Op::Get(0), reads(Some(7))),
            (3, 4, 5, Op::Get(0), reads(None)),
        ],
    );
}

#[test]
fn partially_visible_mset_is_rejected() {
    let mset = Op::Mset(vec![(0, 7), (1, 7)]);
    let sees = |values: [Option<i64>; 2]| Ret::Values(values.to_vec());
    let lines = |one, other| {
        [
            (1, 1, 9, mset.clone(), Ret::Ok),
            (2, 2, 3, Op::Mget(vec![0, 1]), sees(one)),
            (3, 4, 5, Op::Mget(vec![0, 1]), sees(other)),
        ]
    };
    assert_both_checkers(true, &lines([None, None], [Some(7), Some(7)]));
    assert_both_checkers(false, &lines([Some(7), None], [Some(7), Some(7)]));
    assert_both_checkers(false, &lines([Some(7), Some(7)], [None, None]));
}

#[test]
fn unknown_write_takes_effect_at_most_once() {
    let incr = |returned, number| (1, 1, returned, Op::Incr(0), Ret::Int(number));
    let get = |client, called, value| (client, called, called + 1, Op::Get(0), Ret::Value(value));
    assert_both_checkers(true, &[incr(0, 0), get(2, 2, None), get(2, 4, Some(1))]);
    assert_both_checkers(true, &[incr(0, 0), get(2, 2, None), get(2, 4, None)]);
    assert_both_checkers(false, &[incr(0, 0), get(2, 2, Some(1)), get(2, 4, None)]);
    assert_both_checkers(false, &[incr(0, 0), get(2, 2, Some(1)), get(2, 4, Some(2))]);
}

#[test]
fn two_msetnx_of_one_key_cannot_both_win() {
    let one = Op::Msetnx(vec![(0, 1), (1, 1)]);
    let other = Op::Msetnx(vec![(1, 2), (2, 2)]);
    let race = |a, b| [(1, 1, 3, one.clone(), Ret::Int(a)), (2, 2, 4, other.clone(), Ret::Int(b))];
    assert_both_checkers(true, &race(1, 0));
    assert_both_checkers(true, &race(0, 1));
    assert_both_checkers(false, &race(1, 1));
    assert_both_checkers(false, &race(0, 0));
}

#[test]
fn commit_after_watched_key_changed_is_rejected() {
    let exec = Op::Exec { watched: vec![(0, Some(1))], body: vec![Op::Set(0, 3)] };
    let done = Ret::Each(vec![Ret::Ok]);
    let set = |called, value| (1, called, called + 1, Op::Set(0, value), Ret::Ok);
    assert_both_checkers(true, &[set(1, 1), (2, 3, 6, exec.clone(), done.clone())]);
    assert_both_checkers(false, &[set(1, 1), set(3, 2), (2, 5, 6, exec.clone(), done)]);
    assert_both_checkers(true, &[set(1, 1), set(3, 2), (2, 5, 6, exec, Ret::Aborted)]);
}
