//! Which calls of an arbiter commit together, and which keys they lock at first.
//!
//! All scripts of a job queue want the same few keys. One after the other, each would hold them for a round of
//! messages and a sync. So calls that want a key of a transaction under way wait here, and then run as one
//! transaction: a *convoy*. It is group commit, before the locks.
//!
//! One call must not fail or delay the others. A convoy that is refused or stalls is therefore [`split`].

use super::call::{CallKind, CallList, ScriptCall};
use super::job::Job;
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::Op;
use quorate_batch::flight::known_as;
use quorate_batch::refusal::Refusal;
use quorate_cluster::slots::Atlas;
use quorate_commands::plan::Placing;
use quorate_commands::workspace::SCRIPT_KEYS_MAX;
use quorate_lua::Sha;
use quorate_txn::protocol::{Claim, Granule, Share};
use std::collections::{BTreeMap, BTreeSet};

/// A convoy takes no more clients once it has so many calls, or bytes of arguments.
pub const CONVOY_CALLS_MAX: usize = 256;
const CONVOY_BYTES_MAX: usize = 1 << 20;

/// Habits that are remembered, the keys of each, and the bytes of such a key.
const HABITS_MAX: usize = 4096;
pub(super) const HABIT_KEYS_MAX: usize = 16;
const HABIT_KEY_BYTES_MAX: usize = 256;

/// The keys that a call has used without declaring them.
#[derive(Clone, Debug)]
pub struct Habit {
    of: Caller,
    keys: Vec<Vec<u8>>,
}

/// Calls that are likely to use the same keys: those of one script with the same first key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Caller(u64, TableIndex, Sha);

impl Caller {
    fn of(op: &Op<'_>) -> Option<Caller> {
        let call = ScriptCall::read(op).filter(|call| call.kind != CallKind::Command)?;
        Some(Caller(op.head.hash, op.head.table, call.sha))
    }
}

impl Habit {
    pub(super) fn of<'a>(op: &Op<'_>, keys: impl Iterator<Item = &'a [u8]>) -> Option<Habit> {
        let keys = keys.filter(|key| key.len() <= HABIT_KEY_BYTES_MAX).take(HABIT_KEYS_MAX);
        Some(Habit { of: Caller::of(op)?, keys: keys.map(<[u8]>::to_vec).collect() })
    }
}

/// The undeclared keys that scripts are expected to use.
#[derive(Debug, Default)]
pub struct Habits {
    /// The keys of the last call, and how many of them, at the front, the call before it used too.
    known: BTreeMap<Caller, (Vec<Vec<u8>>, usize)>,
}

impl Habits {
    /// Learns from a call. A key that changes from call to call is not expected again.
    pub fn learn(&mut self, Habit { of, mut keys }: Habit) {
        let before = self.known.remove(&of);
        if keys.is_empty() {
            return;
        }
        let is_usual = |key: &Vec<u8>| before.as_ref().is_none_or(|(last, _)| last.contains(key));
        keys.sort_by_key(|key| !is_usual(key));
        let usual = keys.partition_point(is_usual);
        if self.known.len() >= HABITS_MAX {
            self.known.clear();
        }
        self.known.insert(of, (keys, usual));
    }

    /// Whether any of these calls is expected to use keys that it does not declare.
    pub fn expects_more(&self, calls: &CallList) -> bool {
        calls.ops().iter().any(|op| self.keys(&op).count() > ScriptCall::declared(&op).count())
    }

    /// Expects nothing of these calls any more.
    pub fn forget(&mut self, calls: &CallList) {
        for caller in calls.ops().iter().filter_map(|op| Caller::of(&op)) {
            self.known.remove(&caller);
        }
    }

    /// The keys that a call declares, and those that it is expected to use.
    pub fn keys<'a>(&'a self, op: &Op<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let known = Caller::of(op).and_then(|caller| self.known.get(&caller));
        let usual = known.map_or(&[][..], |(keys, usual)| &keys[..*usual]);
        ScriptCall::declared(op).chain(usual.iter().map(Vec::as_slice))
    }

    /// What a transaction of these calls locks at first.
    pub fn shares(&self, calls: &CallList, place: &Placing<'_>) -> BTreeMap<PartitionId, Share> {
        let strong = calls.ops().iter().filter(|op| !place.atlas.is_eventual(op.head.table));
        let keys = strong.flat_map(|op| self.keys(&op).map(move |key| (op.head.table, key)));
        let keys = keys.filter(|(_, key)| key.len() <= place.key_bytes_max).take(SCRIPT_KEYS_MAX);
        let (mut shares, access) = (BTreeMap::<PartitionId, Share>::new(), Job::access(calls));
        for (table, key) in keys.collect::<BTreeSet<_>>() {
            let claims =
                &mut shares.entry(place.atlas.partition_of_key(table, key)).or_default().claims;
            claims.push(Claim { granule: Granule::Key(table, key.to_vec()), access });
        }
        shares
    }

    /// The same keys as numbers, to tell which calls meet.
    pub fn wanted(&self, calls: &CallList, place: &Placing<'_>) -> Vec<u64> {
        let of = |op| self.keys(&op).map(move |key| known_as(place.hasher, op.head.table, key));
        let mut wanted: Vec<u64> = calls.ops().iter().flat_map(of).collect();
        wanted.sort_unstable();
        wanted.dedup();
        wanted
    }
}

/// The calls of one client, and where their answers go.
#[derive(Debug)]
pub struct Passenger<T> {
    /// The calls.
    pub calls: CallList,
    /// Their keys: [`Habits::wanted`].
    pub wanted: Vec<u64>,
    /// The client.
    pub client: T,
}

/// Names a convoy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConvoyId(u64);

/// A convoy that is to begin.
pub type Departure<T> = (ConvoyId, Vec<Passenger<T>>);

/// The convoys under way, and the clients that wait behind each.
#[derive(Debug)]
pub struct Convoys<T> {
    last: ConvoyId,
    /// The convoy that has a key.
    owners: BTreeMap<u64, ConvoyId>,
    under_way: BTreeMap<ConvoyId, (Vec<u64>, Vec<Passenger<T>>)>,
}

impl<T> Default for Convoys<T> {
    fn default() -> Convoys<T> {
        Convoys { last: ConvoyId::default(), owners: BTreeMap::new(), under_way: BTreeMap::new() }
    }
}

impl<T> Convoys<T> {
    /// A client has calls. They begin now, or wait behind a convoy that has one of their keys.
    pub fn join(&mut self, passenger: Passenger<T>) -> Option<Departure<T>> {
        let ahead = passenger.wanted.iter().find_map(|key| self.owners.get(key));
        match ahead.and_then(|ahead| self.under_way.get_mut(ahead)) {
            Some((_, behind)) => behind.push(passenger),
            None => return Some(self.depart(vec![passenger])),
        }
        None
    }

    /// A convoy has ended, or takes too long to be waited for here. Those behind it begin.
    pub fn release(&mut self, id: ConvoyId) -> Option<Departure<T>> {
        let (keys, behind) = self.under_way.remove(&id)?;
        for key in keys {
            if self.owners.get(&key) == Some(&id) {
                self.owners.remove(&key);
            }
        }
        (!behind.is_empty()).then(|| self.depart(behind))
    }

    fn depart(&mut self, mut passengers: Vec<Passenger<T>>) -> Departure<T> {
        let (mut calls, mut bytes) = (0, 0);
        let last = passengers.iter().position(|one| {
            (calls, bytes) = (calls + one.calls.ops().len(), bytes + one.calls.ops().bytes());
            calls >= CONVOY_CALLS_MAX || bytes >= CONVOY_BYTES_MAX
        });
        let behind = last.map_or_else(Vec::new, |last| passengers.split_off(last + 1));
        self.last.0 += 1;
        let keys: Vec<u64> = passengers.iter().flat_map(|one| &one.wanted).copied().collect();
        self.owners.extend(keys.iter().map(|key| (*key, self.last)));
        self.under_way.insert(self.last, (keys, behind));
        (self.last, passengers)
    }
}

/// Clients whose calls run as one transaction.
#[derive(Debug)]
pub struct CallGroup<T> {
    /// The clients, in the order of their calls.
    pub passengers: Vec<Passenger<T>>,
    /// Whether the calls would wait for the same locks or leader if they ran separately. Only then does a
    /// transaction of several calls wait for the full timeout.
    pub waits_together: bool,
}

/// The parts of a group that was refused.
#[derive(Debug)]
pub struct GroupSplit<T> {
    /// Groups to retry. Each is smaller than the refused group, or now waits together.
    pub retried: Vec<CallGroup<T>>,
    /// Clients that receive the refusal. A client with several calls retries them one by one.
    pub refused: Vec<Passenger<T>>,
}

/// Splits a group whose transaction was refused, so that only the call that caused the refusal fails.
///
/// Calls that wait for the same reason stay together. Otherwise a failover or a contended key would turn a
/// convoy into hundreds of transactions that compete for the same locks.
///
/// | Refusal | Calls that stay together |
/// | --- | --- |
/// | No leader | Calls that declare a key of the partition; and, if there are any, the remaining calls |
/// | Locked, after a short wait | Calls that are connected by shared keys |
/// | Any other | None |
pub fn split<T>(group: CallGroup<T>, refusal: &Refusal, atlas: &Atlas) -> GroupSplit<T> {
    let CallGroup { passengers, waits_together: has_waited } = group;
    if passengers.len() == 1 {
        return GroupSplit { retried: Vec::new(), refused: passengers };
    }
    let (mut refused, mut rest): (Vec<_>, Vec<_>) =
        passengers.into_iter().partition(|one| one.calls.ops().len() > 1);
    let mut retried = Vec::new();
    match refusal {
        Refusal::NoLeader(partition) => {
            let blocked: Vec<_> = rest
                .extract_if(.., |one| declares_key_in(&one.calls.ops().op(0), *partition, atlas))
                .collect();
            if !blocked.is_empty() {
                let passengers = std::mem::take(&mut rest);
                retried.push(CallGroup { passengers, waits_together: false });
            }
            if has_waited {
                refused.extend(blocked);
            } else {
                retried.push(CallGroup { passengers: blocked, waits_together: true });
            }
        }
        Refusal::Locked if !has_waited => {
            let groups = connected_by_keys(std::mem::take(&mut rest));
            retried.extend(groups.map(|passengers| CallGroup { passengers, waits_together: true }));
        }
        _ => {}
    }
    let alone = |one| CallGroup { passengers: vec![one], waits_together: true };
    retried.extend(rest.into_iter().map(alone));
    retried.retain(|group| !group.passengers.is_empty());
    GroupSplit { retried, refused }
}

/// Returns whether a call declares a key of `partition`, and so cannot run without that partition.
pub fn declares_key_in(call: &Op<'_>, partition: PartitionId, atlas: &Atlas) -> bool {
    let table = call.head.table;
    !atlas.is_eventual(table)
        && ScriptCall::declared(call).any(|key| atlas.partition_of_key(table, key) == partition)
}

/// Groups clients that share a key, directly or through other clients.
///
/// A call keeps its locks while it waits for another one, so these clients would wait for each other anyway.
fn connected_by_keys<T>(passengers: Vec<Passenger<T>>) -> impl Iterator<Item = Vec<Passenger<T>>> {
    // Each client has the label of its group. A convoy is small enough to relabel a group for each merge.
    let mut labels: Vec<usize> = (0..passengers.len()).collect();
    let mut first_users = BTreeMap::new();
    for (index, passenger) in passengers.iter().enumerate() {
        for key in &passenger.wanted {
            let (old, new) = (labels[index], labels[*first_users.entry(*key).or_insert(index)]);
            if old != new {
                labels.iter_mut().filter(|label| **label == old).for_each(|label| *label = new);
            }
        }
    }
    let mut groups = BTreeMap::<usize, Vec<_>>::new();
    for (label, passenger) in labels.into_iter().zip(passengers) {
        groups.entry(label).or_default().push(passenger);
    }
    groups.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cache::Program;
    use quorate_cluster::slots::Ring;
    use quorate_commands::argv::ArgvBuf;
    use quorate_commands::scripts::Callee;
    use quorate_commands::spec;
    use quorate_lua::ScriptFlags;
    use quorate_store::tables::KeyHasher;

    /// Splits a group and describes the result. In `clients`, spaces separate clients, commas separate
    /// calls, and each letter is a declared key. `!` marks a group that waits together.
    fn split_of(clients: &str, waits_together: bool, refusal: &Refusal) -> String {
        let (atlas, hasher) = (Atlas::new(Ring::new(1024), |_| 0), KeyHasher::new(1));
        let table = TableIndex::default();
        let place = Placing { atlas: &atlas, hasher, table, resp3: false, key_bytes_max: 9 };
        let (text, flags) = (Default::default(), ScriptFlags::default());
        let program = Program { sha: Sha::of(b""), text, function: None, flags };
        let eval = (spec::lookup(b"eval").unwrap(), Callee::Source);
        let passengers = clients.split(' ').map(|client| {
            let mut calls = CallList::default();
            for keys in client.split(',') {
                let count = keys.len().to_string();
                let words = [&b"eval"[..], b"", count.as_bytes()].into_iter();
                let words: ArgvBuf = words.chain(keys.as_bytes().chunks(1)).collect();
                calls.push(eval, words.argv(), &program, &place, (0, 0)).unwrap();
            }
            Passenger { wanted: Habits::default().wanted(&calls, &place), calls, client }
        });
        let group = CallGroup { passengers: passengers.collect(), waits_together };
        let GroupSplit { retried, refused } = split(group, refusal, &atlas);
        let names =
            |all: &[Passenger<&str>]| Vec::from_iter(all.iter().map(|one| one.client)).join(" ");
        let retried = retried.iter().map(|group| {
            format!("[{}]{}", names(&group.passengers), if group.waits_together { "!" } else { "" })
        });
        format!("{} refused: {}", retried.collect::<String>(), names(&refused))
    }

    #[test]
    fn missing_leader_fails_only_the_calls_that_need_it() {
        let atlas = Atlas::new(Ring::new(1024), |_| 0);
        let dead = Refusal::NoLeader(atlas.partition_of_key(TableIndex::default(), b"x"));
        assert_eq!(split_of("a ax b x a,x", false, &dead), "[a b][ax x]! refused: a,x");
        assert_eq!(split_of("a ax x", true, &dead), "[a] refused: ax x");
        // The key was not declared, so any call may be the cause.
        assert_eq!(split_of("a b", false, &dead), "[a]![b]! refused: ");
    }

    #[test]
    fn lock_wait_separates_calls_without_shared_keys() {
        let locked = Refusal::Locked;
        assert_eq!(split_of("a c b ab d,a", false, &locked), "[c]![a b ab]! refused: d,a");
        assert_eq!(split_of("a ab", true, &locked), "[a]![ab]! refused: ");
    }

    #[test]
    fn other_refusals_are_retried_once_per_call() {
        for refusal in [Refusal::Full, Refusal::TooMuch, Refusal::Busy, Refusal::Contention] {
            assert_eq!(split_of("a a", false, &refusal), "[a]![a]! refused: ");
            assert_eq!(split_of("a", true, &refusal), " refused: a");
        }
    }

    #[test]
    fn clients_that_meet_a_convoy_leave_together_behind_it() {
        let mut convoys = Convoys::default();
        let mut join = |client: char, wanted: &[u64]| {
            convoys.join(Passenger { calls: CallList::default(), wanted: wanted.to_vec(), client })
        };
        let (first, _) = join('a', &[1, 2]).unwrap();
        assert!(join('b', &[2, 3]).is_none() && join('c', &[1]).is_none());
        let (other, _) = join('d', &[4]).unwrap();
        let (second, together) = convoys.release(first).unwrap();
        assert_eq!(together.iter().map(|one| one.client).collect::<String>(), "bc");
        assert!([first, second, other].iter().all(|id| convoys.release(*id).is_none()));
        assert!(convoys.owners.is_empty() && convoys.under_way.is_empty());
    }

    #[test]
    fn a_key_is_expected_while_each_call_uses_it() {
        let (mut habits, of) = (Habits::default(), Caller(1, TableIndex::default(), Sha::of(b"")));
        let mut expected_after = |keys: &[&str]| {
            habits.learn(Habit {
                of,
                keys: keys.iter().map(|key| key.as_bytes().to_vec()).collect(),
            });
            habits.known.get(&of).map(|(keys, usual)| keys[..*usual].join(&b' '))
        };
        assert_eq!(expected_after(&["job:1", "queue"]).unwrap(), b"job:1 queue");
        assert_eq!(expected_after(&["job:2", "queue"]).unwrap(), b"queue");
        assert_eq!(expected_after(&[]), None);
    }
}
