//! Simulated clients, which send requests and record the replies.

use super::network::{Actor, Message};
use super::world::{DATA, World, partition_of};
use quorate_base::ids::{PartitionId, TableIndex, TxnId};
use quorate_batch::machine::StateMachine;
use quorate_batch::{Batch, OpCode, OpHead, Replies};
use quorate_store::tables::{Access, Tables};
use quorate_store::value::ValueBuf;
use quorate_testkit::lists::{
    APPEND, APPEND_AS_ONE, APPEND_EXCLUSIVE, APPEND_IF_EVEN, APPEND_IN_TXN, APPEND_REST_IF_EVEN,
    APPEND_STEPWISE, CONDITIONAL_IF_EVEN, Lists, READ, READ_AND_APPEND, batch, hasher, key_id,
    key_name, read_and_append,
};
use quorate_txn::coordinator::{ClientId, Evaluate, LockedRead, NextStep};
use quorate_txn::protocol::{
    LockKey, LockRequest, Mode, ReadKind, TxnPart, TxnRequest, TxnResult, Watched,
};
use std::collections::{BTreeMap, BTreeSet};

/// The outcome of a request, as reported to its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Open,
    Done,
    Refused,
    Unknown,
}

/// A client's request and its observations so far. Its index in the list of requests is its tag.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) tag: u32,
    pub(super) keys: Vec<usize>,
    pub(super) code: OpCode,
    /// The step in which the request began. `ended` is the step in which it finished.
    pub(super) begun: usize,
    pub(super) ended: usize,
    pub(super) outcome: Outcome,
    /// Whether the Coordinator reported an unknown outcome, as opposed to the client's node
    /// crashing. The transaction must then not take effect later.
    pub(super) reported_unknown: bool,
    /// The list that the request observed in each key.
    pub(super) seen: BTreeMap<usize, Vec<u32>>,
    /// The lists that the current attempt of an interactive transaction has read.
    shown: BTreeMap<usize, Vec<u32>>,
    attempt: Option<TxnId>,
    /// The node that received the request.
    pub(super) node: usize,
    /// The number of times that the request reached a node that was not the leader.
    redirects: usize,
}

impl Request {
    /// Creates a request that begins in this step.
    fn begun(tag: u32, keys: Vec<usize>, code: OpCode, step: usize, node: usize) -> Request {
        Request {
            tag,
            keys,
            code,
            begun: step,
            ended: usize::MAX,
            outcome: Outcome::Open,
            reported_unknown: false,
            seen: BTreeMap::new(),
            shown: BTreeMap::new(),
            attempt: None,
            node,
            redirects: 0,
        }
    }

    /// Returns the next step of an [`APPEND_STEPWISE`] transaction after it has read some keys:
    /// lock the next unread key, or commit once all are read.
    pub(super) fn on_keys_locked(&mut self, txn: TxnId, shown: Vec<LockedRead>) -> NextStep {
        if self.attempt.replace(txn) != Some(txn) {
            self.shown.clear();
        }
        for image in shown.into_iter().flat_map(|read| read.snapshots) {
            let key = self.keys.iter().find(|key| key_name(**key) == image.key).unwrap();
            let value = image.held.map(|held| held.value).unwrap_or_default();
            let ValueBuf::Encoded(_, list) = value else { panic!("a list is a string") };
            let tags = list.as_chunks().0.iter().map(|tag| u32::from_le_bytes(*tag));
            self.shown.insert(*key, tags.collect());
        }
        if let Some(key) = self.keys.iter().find(|key| !self.shown.contains_key(key)) {
            return NextStep::Extend([part_for_key(*key)].into());
        }
        let parts = txn_request(&self.keys, APPEND, self.tag, &[]).parts;
        let batches = parts.into_iter().map(|(id, part)| (id, part.batch));
        NextStep::Commit(batches.collect(), Replies::default())
    }
}

/// Runs a conditional append on the lists that a Coordinator has gathered.
#[derive(Debug)]
pub(super) struct GatheredLists;

impl Evaluate for GatheredLists {
    fn evaluate(&self, ops: &Batch, reads: Vec<LockedRead>) -> NextStep {
        let (op, mut tables, mut replies) = (ops.op(0), Tables::new(hasher()), Replies::default());
        let latest = reads.iter().map(|read| read.timestamp).max().unwrap_or_default();
        tables.begin(latest, Access::Write);
        let keys =
            || reads.iter().flat_map(|read| read.snapshots.iter().map(move |key| (read, key)));
        keys().for_each(|(_, key)| tables.install(key.clone()));
        Lists::run(&op, &mut tables, latest, &mut replies.bytes);
        replies.end();
        let mut writes: BTreeMap<PartitionId, Batch> = BTreeMap::new();
        for (&LockedRead { partition, .. }, old) in keys() {
            if tables.key_state(old.table, &old.key) != *old {
                let head = OpHead { code: APPEND, partition, ..op.head };
                let args = [&old.key[..], op.args.get(op.args.len() - 1)];
                writes.entry(partition).or_default().push(head, args);
            }
        }
        NextStep::Commit(writes, replies)
    }
}

fn part_for_key(key: usize) -> (PartitionId, TxnPart) {
    let lock_key = LockKey::Key(TableIndex::default(), key_name(key));
    let locks = vec![LockRequest { key: lock_key, access: Access::Write }];
    (partition_of(key), TxnPart { locks, ..TxnPart::default() })
}

/// Builds the transaction that a Session would submit for this request.
fn txn_request(keys: &[usize], code: OpCode, tag: u32, watched: &[(usize, u64)]) -> TxnRequest {
    let mode = match code {
        APPEND_STEPWISE => {
            let (mode, parts) = (Mode::Interactive(ReadKind::Shared), vec![part_for_key(keys[0])]);
            return TxnRequest {
                mode,
                parts,
                coordinator_ops: Batch::new(),
                is_all_or_nothing: false,
                allowance: 0,
            };
        }
        READ => Mode::Read,
        APPEND | APPEND_EXCLUSIVE | APPEND_IN_TXN | APPEND_AS_ONE | READ_AND_APPEND => Mode::Write,
        CONDITIONAL_IF_EVEN => Mode::Interactive(ReadKind::Replies),
        _ => Mode::Interactive(ReadKind::Copies),
    };
    let partitions: BTreeSet<PartitionId> = keys.iter().map(|key| partition_of(*key)).collect();
    let parts = partitions.into_iter().map(|id| {
        let own: Vec<usize> = keys.iter().copied().filter(|key| partition_of(*key) == id).collect();
        if matches!(mode, Mode::Interactive(_)) {
            let locks = own.iter().map(|key| LockRequest {
                key: LockKey::Key(TableIndex::default(), key_name(*key)),
                access: match code == APPEND_REST_IF_EVEN && *key == keys[0] {
                    true => Access::Read,
                    false => Access::Write,
                },
            });
            let locks = locks.collect();
            let questions = match mode {
                Mode::Interactive(ReadKind::Replies) => batch(READ, id, &own, tag),
                _ => Batch::new(),
            };
            return (id, TxnPart { locks, ..TxnPart::from(questions) });
        }
        let mine = watched.iter().filter(|(key, _)| partition_of(*key) == id);
        let watched = mine.map(|&(key, version)| Watched {
            table: TableIndex::default(),
            key: key_name(key),
            version,
        });
        let batch = match code {
            READ_AND_APPEND => read_and_append(id, keys[0], &own, tag),
            APPEND_EXCLUSIVE | APPEND_IN_TXN | APPEND_AS_ONE => batch(APPEND, id, &own, tag),
            code => batch(code, id, &own, tag),
        };
        let whole = LockRequest { key: LockKey::Whole, access: Access::Write };
        let locks = Vec::from_iter((code == APPEND_EXCLUSIVE).then_some(whole));
        (id, TxnPart { watched: watched.collect(), locks, ..TxnPart::from(batch) })
    });
    let parts = parts.collect();
    let coordinator_ops = match mode {
        Mode::Interactive(_) => batch(code, PartitionId(0), keys, tag),
        _ => Batch::new(),
    };
    TxnRequest {
        mode,
        parts,
        coordinator_ops,
        is_all_or_nothing: code == APPEND_AS_ONE,
        allowance: 0,
    }
}

impl World {
    /// Sends a new client request to a node.
    pub(super) fn submit(
        &mut self,
        keys: &[usize],
        code: OpCode,
        node: usize,
        watched: &[(usize, u64)],
    ) {
        let tag = self.requests.len() as u32;
        let partitions: BTreeSet<PartitionId> = keys.iter().map(|key| partition_of(*key)).collect();
        let request = tag as usize;
        let alone = partitions.len() == 1
            && !matches!(code, APPEND_IN_TXN | APPEND_AS_ONE | APPEND_STEPWISE);
        self.requests.push(Request::begun(tag, keys.to_vec(), code, self.step, node));
        if alone {
            self.submit_single_partition(request, self.leader(node, partition_of(keys[0])));
            return;
        }
        let work = txn_request(keys, code, tag, watched);
        let to = Actor::Coordinator(node);
        self.send(Actor::Client(request), to, Message::Begin(request, work));
    }

    /// Sends several clients' transactions to a Coordinator in one message. Returns the index of
    /// the first request.
    pub(super) fn submit_burst(&mut self, node: usize, commands: &[(Vec<usize>, OpCode)]) -> usize {
        let first = self.requests.len();
        let arrivals = commands.iter().zip(first as u32..).map(|((keys, code), tag)| {
            self.requests.push(Request::begun(tag, keys.clone(), *code, self.step, node));
            (ClientId(tag.into()), txn_request(keys, *code, tag, &[]))
        });
        let begin = Message::BeginAll(arrivals.collect());
        self.send(Actor::Client(first), Actor::Coordinator(node), begin);
        first
    }

    /// Sends a single-partition request to a node.
    fn submit_single_partition(&mut self, request: usize, node: usize) {
        let Request { code, keys, tag, .. } = &self.requests[request];
        let batch = batch(*code, partition_of(keys[0]), keys, *tag);
        self.requests[request].node = node;
        let execute = Message::Execute(request, batch);
        let to = self.home(node, partition_of(self.requests[request].keys[0]));
        self.send(Actor::Client(request), to, execute);
    }

    /// Retries a request on a random data node, because the previous node was not the leader. After
    /// 200 redirects, ends the request as refused.
    fn retry_on_random_node(&mut self, request: usize) {
        self.requests[request].redirects += 1;
        if self.requests[request].redirects > 200 {
            self.end(request, Outcome::Refused);
            return;
        }
        let node = self.rng.below(DATA);
        self.submit_single_partition(request, node);
    }

    /// Handles a node's response to a single-partition request: records the reply, or retries
    /// elsewhere if the node was not the leader.
    pub(super) fn on_replied(&mut self, request: usize, replies: Replies) {
        if !replies.not_leader.is_empty() {
            self.retry_on_random_node(request);
            return;
        }
        self.on_reply(request, replies.get(0));
    }

    /// Records the final reply to a single-partition request.
    fn on_reply(&mut self, request: usize, reply: &[u8]) {
        let outcome = match reply {
            b"refused" => Outcome::Refused,
            b"unknown" => Outcome::Unknown,
            _ => {
                self.record_observations(request, reply);
                Outcome::Done
            }
        };
        self.end(request, outcome);
    }

    /// Records the result that a Coordinator returned for a transaction.
    pub(super) fn on_txn_result(&mut self, request: usize, ended: TxnResult) {
        let outcome = match ended {
            TxnResult::Done(_) if self.requests[request].code == APPEND_STEPWISE => {
                let Request { seen, shown, tag, .. } = &mut self.requests[request];
                *seen = std::mem::take(shown);
                seen.values_mut().for_each(|list| list.push(*tag));
                Outcome::Done
            }
            TxnResult::Done(replies) => {
                let bytes: Vec<u8> = replies.iter().flat_map(|one| one.bytes.clone()).collect();
                self.record_observations(request, &bytes);
                Outcome::Done
            }
            TxnResult::Refused(_) | TxnResult::Changed | TxnResult::Deferred(..) => {
                Outcome::Refused
            }
            TxnResult::Unknown(_) => {
                let request = &mut self.requests[request];
                request.reported_unknown = request.outcome == Outcome::Open;
                Outcome::Unknown
            }
        };
        self.end(request, outcome);
    }

    pub(super) fn end(&mut self, request: usize, outcome: Outcome) {
        let step = self.step;
        let request = &mut self.requests[request];
        if request.outcome == Outcome::Open {
            request.outcome = outcome;
            request.ended = step;
        }
    }

    /// Records the lists in a request's replies. The replies are ordered by partition, and within a
    /// partition in request order.
    fn record_observations(&mut self, request: usize, bytes: &[u8]) {
        let request = &mut self.requests[request];
        let mut keys = request.keys.clone();
        if !matches!(request.code, APPEND_IF_EVEN | APPEND_REST_IF_EVEN) {
            keys.sort_by_key(|key| partition_of(*key));
        }
        let mut words = bytes.chunks(4).map(|word| u32::from_le_bytes(word.try_into().unwrap()));
        for key in keys {
            let parsed = (words.next(), words.next());
            let (Some(word), Some(length)) = parsed else {
                self.violation = Some(format!("not answered: {request:?}"));
                return;
            };
            if word != key_id(key) {
                self.violation = Some(format!("another key's reply: {request:?}"));
                return;
            }
            let list = words.by_ref().take(length as usize).collect();
            request.seen.insert(key, list);
        }
    }
}
