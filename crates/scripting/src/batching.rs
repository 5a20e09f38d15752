//! Group commit for the script calls of a worker thread, and prediction of the keys to lock first.
//!
//! The scripts of an application such as a job queue often use the same few keys. Run one at a
//! time, each would hold the locks for a round trip and a disk sync. Instead, calls that need a key
//! of an in-flight transaction queue here, before requesting any lock, and then run together as one
//! transaction: a *batch*.
//!
//! For example, while a call on `queue:id` commits, 50 clients send calls on that key. These form
//! the next batch, which takes one commit instead of 50.
//!
//! A batch that is rejected or waits too long for a lock is [`split`], so that one call does not
//! fail or block unrelated calls.

use super::call::{CallList, ScriptCall};
use super::job::Job;
use crate::undeclared_keys::{PredictionKey, UndeclaredKeys};
use quorate_base::ids::PartitionId;
use quorate_batch::Op;
use quorate_batch::in_flight::pipeline_key;
use quorate_batch::refusal::Refusal;
use quorate_cluster::slots::SlotMap;
use quorate_commands::plan::RoutingContext;
use quorate_txn::protocol::{LockKey, LockRequest, TxnPart};
use std::collections::{BTreeMap, BTreeSet};

/// The number of calls, and the total argument size, at which a batch stops accepting clients.
pub const TXN_BATCH_CALLS_MAX: usize = 256;
const TXN_BATCH_BYTES_MAX: usize = 1 << 20;

/// The maximum number of predictions. All are dropped when one more is needed.
const PREDICTIONS_MAX: usize = 4096;

/// A predictor of the undeclared keys that scripts will use, learnt from earlier calls. Locking
/// those keys up front saves lock rounds and reruns.
#[derive(Debug, Default)]
pub struct PredictedKeys {
    /// For each script and first key: the undeclared keys of the last call, and the length of the
    /// prefix that is predicted. A key is predicted if the last two calls both used it, or if there
    /// has been only one call.
    known: BTreeMap<PredictionKey, (Vec<Vec<u8>>, usize)>,
}

impl PredictedKeys {
    /// Updates the prediction from a completed call. A key that changes between calls is no longer
    /// predicted.
    pub fn learn(&mut self, UndeclaredKeys { of, mut keys }: UndeclaredKeys) {
        let before = self.known.remove(&of);
        if keys.is_empty() {
            return;
        }
        let is_usual = |key: &Vec<u8>| before.as_ref().is_none_or(|(last, _)| last.contains(key));
        keys.sort_by_key(|key| !is_usual(key));
        let usual = keys.partition_point(is_usual);
        if self.known.len() >= PREDICTIONS_MAX {
            self.known.clear();
        }
        self.known.insert(of, (keys, usual));
    }

    /// Returns whether any of these calls is predicted to use undeclared keys. A refused
    /// transaction may then have failed on a key that no call needs.
    pub fn expects_more(&self, calls: &CallList) -> bool {
        calls.ops().iter().any(|op| self.keys(&op).count() > ScriptCall::declared(&op).count())
    }

    /// Drops the predictions for these calls, so that a refused transaction can be retried without
    /// them.
    pub fn forget(&mut self, calls: &CallList) {
        for caller in calls.ops().iter().filter_map(|op| PredictionKey::of(&op)) {
            self.known.remove(&caller);
        }
    }

    /// Returns a call's declared keys, followed by its predicted keys.
    pub fn keys<'a>(&'a self, op: &Op<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let known = PredictionKey::of(op).and_then(|caller| self.known.get(&caller));
        let usual = known.map_or(&[][..], |(keys, usual)| &keys[..*usual]);
        ScriptCall::declared(op).chain(usual.iter().map(Vec::as_slice))
    }

    /// Returns the initial lock requests, by partition, for a transaction of these calls.
    pub fn initial_locks(
        &self,
        calls: &CallList,
        place: &RoutingContext<'_>,
    ) -> BTreeMap<PartitionId, TxnPart> {
        let strong = calls.ops().iter().filter(|op| !place.slot_map.is_eventual(op.head.table));
        let keys = strong.flat_map(|op| self.keys(&op).map(move |key| (op.head.table, key)));
        let keys = keys
            .filter(|(_, key)| key.len() <= place.key_bytes_max)
            .take(crate::locked_keys::KEYS_MAX);
        let (mut parts, access) = (BTreeMap::<PartitionId, TxnPart>::new(), Job::access(calls));
        for (table, key) in keys.collect::<BTreeSet<_>>() {
            let lock_requests =
                &mut parts.entry(place.slot_map.partition_of_key(table, key)).or_default().locks;
            lock_requests.push(LockRequest { key: LockKey::Key(table, key.to_vec()), access });
        }
        parts
    }

    /// Returns the sorted hashes of the declared and predicted keys, used to detect conflicts
    /// between calls.
    pub fn key_hashes(&self, calls: &CallList, place: &RoutingContext<'_>) -> Vec<u64> {
        let of = |op| self.keys(&op).map(move |key| pipeline_key(place.hasher, op.head.table, key));
        let mut wanted: Vec<u64> = calls.ops().iter().flat_map(of).collect();
        wanted.sort_unstable();
        wanted.dedup();
        wanted
    }
}

/// One client's queued calls, and the destination of their replies.
#[derive(Debug)]
pub struct QueuedCall<T> {
    /// The calls, in order.
    pub calls: CallList,
    /// The key hashes from [`PredictedKeys::key_hashes`].
    pub key_hashes: Vec<u64>,
    /// The client that receives the replies.
    pub client: T,
}

/// The identifier of a batch: the script calls that run together as one transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TxnBatchId(u64);

/// A batch that is ready to start.
pub type ReadyBatch<T> = (TxnBatchId, Vec<QueuedCall<T>>);

/// The in-flight batches of script calls, and the clients queued behind each because they need one
/// of its keys. Those clients form the next batch.
#[derive(Debug)]
pub struct TxnBatcher<T> {
    last: TxnBatchId,
    /// The in-flight batch that owns each key hash. A new call that needs the key queues behind
    /// that batch.
    owners: BTreeMap<u64, TxnBatchId>,
    in_flight: BTreeMap<TxnBatchId, (Vec<u64>, Vec<QueuedCall<T>>)>,
}

impl<T> Default for TxnBatcher<T> {
    fn default() -> TxnBatcher<T> {
        TxnBatcher {
            last: TxnBatchId::default(),
            owners: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }
}

impl<T> TxnBatcher<T> {
    /// Submits a client's calls. Returns a batch to start now, or `None` if the calls were queued
    /// behind a batch that owns one of their keys.
    pub fn submit(&mut self, queued: QueuedCall<T>) -> Option<ReadyBatch<T>> {
        let ahead = queued.key_hashes.iter().find_map(|key| self.owners.get(key));
        match ahead.and_then(|ahead| self.in_flight.get_mut(ahead)) {
            Some((_, behind)) => behind.push(queued),
            None => return Some(self.start_batch(vec![queued])),
        }
        None
    }

    /// Releases the keys of a batch that has finished or is taking too long. Returns the next
    /// batch, formed from the clients queued behind it.
    pub fn release(&mut self, id: TxnBatchId) -> Option<ReadyBatch<T>> {
        let (keys, behind) = self.in_flight.remove(&id)?;
        for key in keys {
            if self.owners.get(&key) == Some(&id) {
                self.owners.remove(&key);
            }
        }
        (!behind.is_empty()).then(|| self.start_batch(behind))
    }

    fn start_batch(&mut self, mut clients: Vec<QueuedCall<T>>) -> ReadyBatch<T> {
        let (mut calls, mut bytes) = (0, 0);
        let last = clients.iter().position(|one| {
            (calls, bytes) = (calls + one.calls.ops().len(), bytes + one.calls.ops().bytes());
            calls >= TXN_BATCH_CALLS_MAX || bytes >= TXN_BATCH_BYTES_MAX
        });
        let behind = last.map_or_else(Vec::new, |last| clients.split_off(last + 1));
        self.last.0 += 1;
        let keys: Vec<u64> = clients.iter().flat_map(|one| &one.key_hashes).copied().collect();
        self.owners.extend(keys.iter().map(|key| (*key, self.last)));
        self.in_flight.insert(self.last, (keys, behind));
        (self.last, clients)
    }
}

/// Clients whose calls run as one transaction.
#[derive(Debug)]
pub struct CallGroup<T> {
    /// The clients, in the order of their calls.
    pub clients: Vec<QueuedCall<T>>,
    /// Whether the calls would wait for the same locks or leader if they ran separately. Only then
    /// does a transaction of several calls wait for the full timeout.
    pub waits_together: bool,
}

/// The result of splitting a group whose transaction was refused: the calls to retry, and the
/// clients that get the refusal.
#[derive(Debug)]
pub struct GroupSplit<T> {
    /// Groups to retry. Each is smaller than the refused group, or now waits together.
    pub retried: Vec<CallGroup<T>>,
    /// Clients that receive the refusal. A client with several calls retries them one by one.
    pub refused: Vec<QueuedCall<T>>,
}

/// Splits a group whose transaction was refused, so that only the call that caused the refusal
/// fails. A client with several calls receives the refusal, and retries them one by one.
///
/// Calls that wait for the same reason stay together. Otherwise a failover or a contended key would
/// turn a batch into hundreds of transactions that compete for the same locks.
///
/// - If a partition has no leader, the calls that declare one of its keys form one group, and the
///   remaining calls another. If no call declares such a key, each runs alone.
/// - If a key was still locked after a short wait, the calls that share keys stay together.
/// - After any other refusal, each call runs alone.
pub fn split<T>(group: CallGroup<T>, refusal: &Refusal, slot_map: &SlotMap) -> GroupSplit<T> {
    let CallGroup { clients, waits_together: has_waited } = group;
    if clients.len() == 1 {
        return GroupSplit { retried: Vec::new(), refused: clients };
    }
    let (mut refused, mut rest): (Vec<_>, Vec<_>) =
        clients.into_iter().partition(|one| one.calls.ops().len() > 1);
    let mut retried = Vec::new();
    match refusal {
        Refusal::NoLeader(partition) => {
            let blocked: Vec<_> = rest
                .extract_if(.., |one| declares_key_in(&one.calls.ops().op(0), *partition, slot_map))
                .collect();
            if !blocked.is_empty() {
                let clients = std::mem::take(&mut rest);
                retried.push(CallGroup { clients, waits_together: false });
            }
            if has_waited {
                refused.extend(blocked);
            } else {
                retried.push(CallGroup { clients: blocked, waits_together: true });
            }
        }
        Refusal::Locked if !has_waited => {
            let groups = connected_by_keys(std::mem::take(&mut rest));
            retried.extend(groups.map(|clients| CallGroup { clients, waits_together: true }));
        }
        _ => {}
    }
    let alone = |one| CallGroup { clients: vec![one], waits_together: true };
    retried.extend(rest.into_iter().map(alone));
    retried.retain(|group| !group.clients.is_empty());
    GroupSplit { retried, refused }
}

/// Returns whether a call declares a key of `partition`, and so cannot run without that partition.
pub fn declares_key_in(call: &Op<'_>, partition: PartitionId, slot_map: &SlotMap) -> bool {
    let table = call.head.table;
    !slot_map.is_eventual(table)
        && ScriptCall::declared(call).any(|key| slot_map.partition_of_key(table, key) == partition)
}

/// Splits a batch that met a locked key, so that unrelated calls can proceed. Clients stay together
/// if they share a key, directly or through other clients.
///
/// Take calls on `{a}`, `{a, b}`, `{b}` and `{c}`, with `a` locked. The second can hold `b` while
/// it waits for `a`, so the third would wait even alone. These three stay together, and `{c}` runs
/// separately.
fn connected_by_keys<T>(clients: Vec<QueuedCall<T>>) -> impl Iterator<Item = Vec<QueuedCall<T>>> {
    // Each client carries the label of its group. A batch is small enough to relabel a whole group
    // on each merge.
    let mut labels: Vec<usize> = (0..clients.len()).collect();
    let mut first_users = BTreeMap::new();
    for (index, queued) in clients.iter().enumerate() {
        for key in &queued.key_hashes {
            let (old, new) = (labels[index], labels[*first_users.entry(*key).or_insert(index)]);
            if old != new {
                labels.iter_mut().filter(|label| **label == old).for_each(|label| *label = new);
            }
        }
    }
    let mut groups = BTreeMap::<usize, Vec<_>>::new();
    for (label, queued) in labels.into_iter().zip(clients) {
        groups.entry(label).or_default().push(queued);
    }
    groups.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::Script;
    use quorate_base::ids::TableIndex;
    use quorate_base::slots::SlotRanges;
    use quorate_commands::argv::ArgvBuf;
    use quorate_commands::scripts::Callee;
    use quorate_commands::spec;
    use quorate_lua::ScriptFlags;
    use quorate_lua::Sha;
    use quorate_store::tables::KeyHasher;

    /// Splits a group and describes the result. In `clients`, spaces separate clients, commas
    /// separate calls, and each letter is a declared key. `!` marks a group that waits together.
    fn split_of(clients: &str, waits_together: bool, refusal: &Refusal) -> String {
        let (slot_map, hasher) = (SlotMap::new(SlotRanges::new(1024), |_| 0), KeyHasher::new(1));
        let table = TableIndex::default();
        let place =
            RoutingContext { slot_map: &slot_map, hasher, table, resp3: false, key_bytes_max: 9 };
        let (text, flags) = (Default::default(), ScriptFlags::default());
        let script = Script { sha: Sha::of(b""), text, function: None, flags };
        let eval = (spec::lookup(b"eval").unwrap(), Callee::Source);
        let queued = clients.split(' ').map(|client| {
            let mut calls = CallList::default();
            for keys in client.split(',') {
                let count = keys.len().to_string();
                let args = [&b"eval"[..], b"", count.as_bytes()].into_iter();
                let args: ArgvBuf = args.chain(keys.as_bytes().chunks(1)).collect();
                calls.push(eval, args.argv(), &script, &place, (0, 0)).unwrap();
            }
            QueuedCall {
                key_hashes: PredictedKeys::default().key_hashes(&calls, &place),
                calls,
                client,
            }
        });
        let group = CallGroup { clients: queued.collect(), waits_together };
        let GroupSplit { retried, refused } = split(group, refusal, &slot_map);
        let names =
            |all: &[QueuedCall<&str>]| Vec::from_iter(all.iter().map(|one| one.client)).join(" ");
        let retried = retried.iter().map(|group| {
            format!("[{}]{}", names(&group.clients), if group.waits_together { "!" } else { "" })
        });
        format!("{} refused: {}", retried.collect::<String>(), names(&refused))
    }

    #[test]
    fn missing_leader_fails_only_the_calls_that_need_it() {
        let slot_map = SlotMap::new(SlotRanges::new(1024), |_| 0);
        let dead = Refusal::NoLeader(slot_map.partition_of_key(TableIndex::default(), b"x"));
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
        for refusal in
            [Refusal::OutOfMemory, Refusal::CostLimit, Refusal::Busy, Refusal::Contention]
        {
            assert_eq!(split_of("a a", false, &refusal), "[a]![a]! refused: ");
            assert_eq!(split_of("a", true, &refusal), " refused: a");
        }
    }

    #[test]
    fn conflicting_clients_form_the_next_batch() {
        let mut batcher = TxnBatcher::default();
        let mut join = |client: char, wanted: &[u64]| {
            batcher.submit(QueuedCall {
                calls: CallList::default(),
                key_hashes: wanted.to_vec(),
                client,
            })
        };
        let (first, _) = join('a', &[1, 2]).unwrap();
        assert!(join('b', &[2, 3]).is_none() && join('c', &[1]).is_none());
        let (other, _) = join('d', &[4]).unwrap();
        let (second, together) = batcher.release(first).unwrap();
        assert_eq!(together.iter().map(|one| one.client).collect::<String>(), "bc");
        assert!([first, second, other].iter().all(|id| batcher.release(*id).is_none()));
        assert!(batcher.owners.is_empty() && batcher.in_flight.is_empty());
    }

    #[test]
    fn key_is_predicted_while_every_call_uses_it() {
        let (mut predicted, of) =
            (PredictedKeys::default(), PredictionKey(1, TableIndex::default(), Sha::of(b""), None));
        let mut expected_after = |keys: &[&str]| {
            predicted.learn(UndeclaredKeys {
                of,
                keys: keys.iter().map(|key| key.as_bytes().to_vec()).collect(),
            });
            predicted.known.get(&of).map(|(keys, usual)| keys[..*usual].join(&b' '))
        };
        assert_eq!(expected_after(&["job:1", "queue"]).unwrap(), b"job:1 queue");
        assert_eq!(expected_after(&["job:2", "queue"]).unwrap(), b"queue");
        assert_eq!(expected_after(&[]), None);
    }
}
