//! Simulated clients that send a pipeline of commands to any node.
//!
//! The Session's [`InFlight`] runs as many commands concurrently as their dependencies allow. If
//! every command has one key, all run at once.
//!
//! A Session sends operations directly to its own node's Buckets. It sends one batch to each other
//! node, which splits the batch among its Buckets. The reply size limit is tiny, so batches are
//! often truncated and the remainder is resent. [`quorate_batch::round`] splits the batches and
//! merges the replies, as in the actors.

use super::clients::{Outcome, Request, txn_request};
use super::network::{Actor, Message};
use super::world::{DATA, World, partition_of};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::in_flight::{InFlight, pipeline_key};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::round::{self, Redirect};
use quorate_batch::{Batch, Op, OpCode, Replies};
use quorate_store::tables::Access;
use quorate_testkit::lists::{APPEND, Lists, batch, hasher, key_name};
use std::collections::{BTreeMap, BTreeSet};

/// The number of redirects after which a Session stops looking for the leader.
const REDIRECTS_MAX: usize = 200;

/// The requester that waits for a Bucket's response.
#[derive(Clone, Copy, Debug)]
pub(super) enum SimRequester {
    /// A client with a single request.
    Client(usize),
    /// A Session of the same node.
    Session(SessionRequestId),
    /// A batch from another node, which is split among several Buckets.
    Split(u64),
}

/// The id of a Session's request, including the Session's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SessionRequestId {
    node: usize,
    name: u64,
}

/// A batch from another node that is split among this node's Buckets, with the replies gathered so
/// far.
#[derive(Debug)]
pub(super) struct Split {
    pub(super) node: usize,
    request_id: SessionRequestId,
    batch: Batch,
    waiting: BTreeSet<usize>,
    done: BTreeMap<usize, Replies>,
}

/// The batch in flight for one destination, with its replies and redirect state.
#[derive(Debug, Default)]
struct DestinationBatch {
    batch: Batch,
    replies: Replies,
    redirect: Option<Redirect>,
    turns: usize,
}

#[derive(Debug)]
struct SentBatch {
    destination: usize,
    /// The node to which the request was sent.
    at: usize,
    batch: Batch,
    /// For a redirect, the indexes of the operations that are being retried because they reached a
    /// non-leader.
    redirected: Option<Vec<u32>>,
}

/// A client's pipeline, and the state of the Session that serves it.
#[derive(Debug)]
pub(super) struct Pipeline {
    node: usize,
    pub(super) requests: Vec<usize>,
    parts: Vec<DestinationBatch>,
    /// The positions of the multi-key transactions in the pipeline.
    txn_positions: Vec<usize>,
    waiting: BTreeMap<SessionRequestId, SentBatch>,
    /// The commands in flight. `None` once all are answered or the node has crashed.
    in_flight: Option<InFlight>,
}

impl World {
    /// Sends a pipeline of commands to a node.
    pub(super) fn submit_pipeline(&mut self, node: usize, sent: &[(Vec<usize>, OpCode)]) {
        let mut in_flight = InFlight::new(NODES_AND_BUCKETS, self.reply_bytes());
        let (mut requests, mut txn_positions) = (Vec::new(), Vec::new());
        for (place, (keys, code)) in sent.iter().enumerate() {
            let tag = self.requests.len();
            self.requests.push(Request::begun(tag as u32, keys.clone(), *code, self.step, node));
            requests.push(tag);
            if keys.len() > 1 {
                in_flight.push_transaction();
                txn_positions.push(place);
                continue;
            }
            let queue = self.route(node, partition_of(keys[0]));
            in_flight.ops(queue as u16, &batch(*code, partition_of(keys[0]), keys, tag as u32));
        }
        in_flight.seal::<Lists>(hasher(), |number, named| {
            let (keys, _) = &sent[txn_positions[number]];
            let known =
                |key: &usize| pipeline_key(hasher(), TableIndex::default(), &key_name(*key));
            named.extend(keys.iter().map(known));
        });
        let parts = (0..NODES_AND_BUCKETS).map(|_| DestinationBatch::default()).collect();
        let (in_flight, waiting) = (Some(in_flight), BTreeMap::new());
        self.pipelines.push(Pipeline { node, requests, parts, txn_positions, waiting, in_flight });
        self.advance_pipeline(self.pipelines.len() - 1);
    }

    /// Starts all commands that are ready and collects the replies in order, until the pipeline
    /// must wait for a response.
    fn advance_pipeline(&mut self, number: usize) {
        loop {
            let pipeline = &mut self.pipelines[number];
            let Some(in_flight) = &mut pipeline.in_flight else { return };
            let mut replies = Vec::new();
            in_flight.collect(|place, reply, _| replies.push((place, reply.to_vec())));
            let begun = in_flight.start();
            let batches =
                (0..in_flight.queues()).filter_map(|queue| Some((queue, in_flight.send(queue)?.0)));
            let batches: Vec<_> = batches.collect();
            let is_idle = replies.is_empty() && begun.is_empty() && batches.is_empty();
            let is_over = in_flight.is_done();
            for (place, reply) in replies {
                // A transaction's result was already recorded when it finished.
                if !self.pipelines[number].txn_positions.contains(&place) {
                    let request = self.pipelines[number].requests[place];
                    self.on_reply(request, &reply);
                }
            }
            for transaction in begun {
                let place = self.pipelines[number].txn_positions[transaction as usize];
                let request = self.pipelines[number].requests[place];
                let Request { keys, code, tag, node, .. } = &self.requests[request];
                let (work, node) = (txn_request(keys, *code, *tag, &[]), *node);
                let begin = Message::Begin(request, work);
                self.send(Actor::Client(request), Actor::Coordinator(node), begin);
            }
            for (queue, batch) in batches {
                self.pipelines[number].parts[queue].batch = batch.clone();
                self.send_to_destination(number, queue, queue, batch, None);
            }
            if is_over {
                self.pipelines[number].in_flight = None;
                self.check_pipeline_order(number);
            }
            if is_idle {
                return;
            }
        }
    }

    /// Advances the pipeline that contains this finished transaction, if there is one.
    pub(super) fn on_txn_finished(&mut self, request: usize) {
        let transaction = |pipeline: &Pipeline| {
            pipeline.txn_positions.iter().position(|place| pipeline.requests[*place] == request)
        };
        let found =
            self.pipelines.iter().enumerate().find_map(|(n, one)| Some((n, transaction(one)?)));
        let Some((number, transaction)) = found else { return };
        if let Some(in_flight) = &mut self.pipelines[number].in_flight {
            in_flight.end(transaction as u32, Vec::new());
            self.advance_pipeline(number);
        }
    }

    /// Checks that the replies are consistent with the commands taking effect in the order sent.
    fn check_pipeline_order(&mut self, number: usize) {
        let requests = &self.pipelines[number].requests;
        for (place, first) in requests.iter().enumerate() {
            for second in &requests[place + 1..] {
                let (first, second) = (&self.requests[*first], &self.requests[*second]);
                if first.outcome != Outcome::Done || second.outcome != Outcome::Done {
                    continue;
                }
                for (key, seen) in &second.seen {
                    let Some(before) = first.seen.get(key) else { continue };
                    // An append may be missing if a node has lost its data.
                    let is_missed =
                        first.code == APPEND && self.lost.is_empty() && !seen.contains(&first.tag);
                    if is_missed || before.contains(&second.tag) {
                        self.violation = Some(format!("out of order: {first:?} before {second:?}"));
                        return;
                    }
                }
            }
        }
    }

    /// Returns the destination to which a node's Sessions send a partition's operations: a local
    /// Bucket or another node.
    fn route(&self, node: usize, id: PartitionId) -> usize {
        match (self.leader(node, id), self.home(node, id)) {
            (leader, Actor::Bucket(_, bucket)) if leader == node => DATA + bucket,
            (leader, _) => leader,
        }
    }

    fn send_to_destination(
        &mut self,
        number: usize,
        destination: usize,
        to: usize,
        batch: Batch,
        redirected: Option<Vec<u32>>,
    ) {
        let node = self.pipelines[number].node;
        self.last_id += 1;
        let request_id = SessionRequestId { node, name: self.last_id };
        let at = if to < DATA { to } else { node };
        let sent = SentBatch { destination, at, batch: batch.clone(), redirected };
        self.pipelines[number].waiting.insert(request_id, sent);
        let from = Actor::Session(node);
        if to >= DATA {
            let execute = Message::Execute(SimRequester::Session(request_id), batch);
            self.send(from, Actor::Bucket(node, to - DATA), execute);
        } else if self.is_down(node, to) {
            let replies = self.unreachable(&batch);
            self.send(from, from, Message::SessionResponse(request_id, replies));
        } else {
            self.send(from, Actor::Peer(to), Message::RemoteBatch(request_id, batch));
        }
    }

    /// Returns the replies for operations whose destination is unreachable. Operations on
    /// replicated partitions are marked for a redirect, and the others are refused.
    fn unreachable(&self, batch: &Batch) -> Replies {
        let mut replies = Replies::default();
        for (index, head) in batch.heads().enumerate() {
            match self.kind.is_replicated(head.partition) {
                true => replies.not_leader.push(index as u32),
                false => Lists::refuse(&Refusal::NoLeader(head.partition), &mut replies.bytes),
            }
            replies.end();
        }
        replies
    }

    /// Splits a batch from another node among this node's Buckets.
    pub(super) fn on_remote_batch(
        &mut self,
        node: usize,
        request_id: SessionRequestId,
        batch: Batch,
    ) {
        self.last_id += 1;
        let name = self.last_id;
        let parts = round::split(&batch, |op| self.bucket_of(node, op));
        let waiting = parts.keys().copied().collect();
        let split = Split { node, request_id, batch, waiting, done: BTreeMap::new() };
        self.splits.insert(name, split);
        for (bucket, part) in parts {
            let execute = Message::Execute(SimRequester::Split(name), part);
            self.send(Actor::Peer(node), Actor::Bucket(node, bucket), execute);
        }
    }

    fn bucket_of(&self, node: usize, op: &Op<'_>) -> usize {
        match self.home(node, op.head.partition) {
            Actor::Bucket(_, bucket) => bucket,
            _ => 0,
        }
    }

    /// Returns a Bucket's replies to the requester.
    pub(super) fn answer(
        &mut self,
        node: usize,
        index: usize,
        requester: SimRequester,
        replies: Replies,
    ) {
        let from = Actor::Bucket(node, index);
        match requester {
            SimRequester::Client(request) => {
                self.send(from, Actor::Client(request), Message::Replied(request, replies));
            }
            SimRequester::Session(request_id) => {
                self.send(
                    from,
                    Actor::Session(node),
                    Message::SessionResponse(request_id, replies),
                );
            }
            SimRequester::Split(name) => {
                let Some(split) = self.splits.get_mut(&name) else { return };
                split.waiting.remove(&index);
                split.done.insert(index, replies);
                if !split.waiting.is_empty() {
                    return;
                }
                let Some(split) = self.splits.remove(&name) else { return };
                let place = |op: &Op<'_>| self.bucket_of(node, op);
                let replies = round::gather::<Lists>(&split.batch, place, &split.done);
                let to = Actor::Session(split.request_id.node);
                self.send(
                    Actor::Peer(node),
                    to,
                    Message::SessionResponse(split.request_id, replies),
                );
            }
        }
    }

    /// Handles the response to a Session's request.
    pub(super) fn on_session_response(&mut self, request_id: SessionRequestId, replies: Replies) {
        let waits = |pipeline: &Pipeline| pipeline.waiting.contains_key(&request_id);
        let Some(number) = self.pipelines.iter().position(waits) else { return };
        let pipeline = &mut self.pipelines[number];
        let Some(sent) = pipeline.waiting.remove(&request_id) else { return };
        let part = &mut pipeline.parts[sent.destination];
        match (sent.redirected, &mut part.redirect) {
            (Some(indices), Some(redirect)) => redirect.take(&indices, &replies),
            _ => part.replies = replies,
        }
        let destination = sent.destination;
        let is_awaited = |sent: &SentBatch| sent.destination == destination;
        if !pipeline.waiting.values().any(is_awaited) {
            self.complete_batch(number, destination);
        }
    }

    /// Completes a destination's batch after all responses have arrived, unless some operations
    /// must be redirected.
    fn complete_batch(&mut self, number: usize, queue: usize) {
        self.resolve_redirects(number, queue);
        let pipeline = &mut self.pipelines[number];
        if pipeline.waiting.values().any(|sent| sent.destination == queue) {
            return;
        }
        let part = &mut pipeline.parts[queue];
        let (batch, replies) = (std::mem::take(&mut part.batch), std::mem::take(&mut part.replies));
        if let Some(in_flight) = &mut pipeline.in_flight {
            let is_left = in_flight.complete_batch(queue, batch, replies);
            self.counts[0] += u64::from(is_left);
            self.advance_pipeline(number);
        }
    }

    /// Resends the operations that reached a non-leader, or merges the replies if none remain.
    fn resolve_redirects(&mut self, number: usize, destination: usize) {
        let node = self.pipelines[number].node;
        let part = &mut self.pipelines[number].parts[destination];
        if part.redirect.is_none() && !part.replies.not_leader.is_empty() {
            part.redirect = Some(Redirect::of(&mut part.replies));
            part.turns = 0;
        }
        let Some(mut redirect) = part.redirect.take() else { return };
        part.turns += 1;
        if part.turns > REDIRECTS_MAX {
            redirect.give_up(&part.batch, |id, reply| {
                Lists::refuse(&Refusal::NoLeader(id), reply);
            });
        }
        if redirect.is_done() {
            part.replies = redirect.finish::<Lists>(&part.batch, &part.replies);
            return;
        }
        let batch = part.batch.clone();
        let parts = redirect.take_by_destination(&batch, |id| self.route(node, id));
        self.pipelines[number].parts[destination].redirect = Some(redirect);
        for (to, (indices, batch)) in parts {
            self.send_to_destination(number, destination, to, batch, Some(indices));
        }
    }

    /// Fails the requests that `node` has in flight to `other`, after their link was lost. Reads
    /// are refused, and writes get an unknown outcome.
    pub(super) fn fail_requests_to(&mut self, node: usize, other: usize) {
        let mut lost = Vec::new();
        for pipeline in self.pipelines.iter().filter(|pipeline| pipeline.node == node) {
            let there = pipeline.waiting.iter().filter(|(_, sent)| sent.at == other);
            lost.extend(there.map(|(request_id, sent)| (*request_id, sent.batch.clone())));
        }
        for (request_id, batch) in lost {
            let unknown = |access: Access, reply: &mut Vec<u8>| {
                reply.extend_from_slice(match access {
                    Access::Read => b"refused",
                    Access::Write => b"unknown",
                });
            };
            let replies = round::lost::<Lists>(&batch, unknown);
            self.on_session_response(request_id, replies);
        }
    }

    /// Terminates the Sessions of a crashed node. Their open requests get an unknown outcome.
    pub(super) fn end_sessions(&mut self, node: usize) {
        for number in 0..self.pipelines.len() {
            let pipeline = &mut self.pipelines[number];
            if pipeline.node != node || pipeline.in_flight.take().is_none() {
                continue;
            }
            pipeline.waiting.clear();
            for request in self.pipelines[number].requests.clone() {
                self.end(request, Outcome::Unknown);
            }
        }
    }
}

/// The number of destinations: the data nodes, followed by the Buckets of the Session's own node.
const NODES_AND_BUCKETS: usize = DATA + 3;
