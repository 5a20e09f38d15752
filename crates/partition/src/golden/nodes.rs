//! The golden test runner for the Bucket of one node, or of three nodes that replicate every
//! partition.
//!
//! Raft messages, disk syncs and lock grants complete immediately unless the test holds them back.
//! Messages to Coordinators and other partitions are printed, and the test supplies the responses.

use super::{
    DecisionArg, Failure, TxnArg, TxnStatusArg, Versions, age, contents, effect, format_op,
    is_operation, name, part, part_from, prepare_from, push,
};
use crate::bucket::memory::{MemoryLimits, TableLimit};
use crate::bucket::{Bucket, Executed, Outbox, Parked};
use crate::replica::Replica;
use crate::{Partition, PartitionEffect};
use quorate_base::eviction::EvictionPolicy;
use quorate_base::ids::{Incarnation, Millis, NodeId, Now, PartitionId, Term};
use quorate_batch::{Batch, Replies};
use quorate_cluster::placement::Placement;
use quorate_cluster::topology::Topology;
use quorate_commands::Redis;
use quorate_commands::blocked::BlockedCall;
use quorate_commands::transaction::read_versions;
use quorate_consensus::{Group, GroupConfig, Recovered, ReplicaId};
use quorate_store::tables::KeyHasher;
use quorate_testkit::golden::Args;
use quorate_txn::lock_queue::{LockEffect, LockQueue};
use quorate_txn::protocol::{Decide, Lock, Mode, ReadKind, ToPartition};
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::sync::Arc;

/// The interval between raft ticks, in ms.
const RAFT_TICK_MS: u64 = 25;

/// The time in ms at which every test starts. All partitions have a leader by then.
const BEGIN_MS: u64 = 1_000;

/// A simulated node: its Bucket, its lock manager and its injected faults.
struct Node {
    bucket: Bucket<Redis>,
    locks: LockQueue,
    /// The label of each parked batch.
    waiting: BTreeMap<Parked, String>,
    unsynced: VecDeque<(PartitionId, u64)>,
    disk_held: bool,
    locks_held: bool,
    /// Whether all messages to and from this node are dropped.
    cut_off: bool,
    /// Whether the node's process is paused.
    stopped: bool,
}

pub(crate) struct Script {
    pub(super) hasher: KeyHasher,
    mono: u64,
    /// The offset by which each node's wall clock is ahead, in ms.
    ahead: BTreeMap<NodeId, u64>,
    nodes: BTreeMap<NodeId, Node>,
    versions: Versions,
    /// The blocked clients, by ID.
    pub(super) clients: BTreeMap<u64, BlockedCall>,
    batches: usize,
    /// Whether the replicated partitions keep their keys only on the leader.
    is_leader_only: bool,
    output: String,
}

impl Script {
    pub(crate) fn new() -> Script {
        Script {
            hasher: KeyHasher::new(7),
            mono: 0,
            ahead: BTreeMap::new(),
            nodes: BTreeMap::new(),
            versions: Versions::new(),
            clients: BTreeMap::new(),
            batches: 0,
            is_leader_only: false,
            output: String::new(),
        }
    }

    /// Starts a cluster. If `logged` is true, every node replicates every partition; otherwise each
    /// partition is in memory on one node.
    fn start(&mut self, nodes: u16, partitions: u16, logged: bool) -> Result<(), Failure> {
        let incarnation = Incarnation(1);
        let ids: Vec<NodeId> = (1..=nodes).map(NodeId).collect();
        let partitions: Vec<PartitionId> = (0..partitions.into()).map(PartitionId).collect();
        let home = |id: &PartitionId| ids[id.index() % ids.len()];
        let holders = |id: &PartitionId| {
            let mut nodes = ids.clone();
            nodes.rotate_left(id.index() % ids.len());
            nodes.truncate(if logged { ids.len() } else { 1 });
            nodes
        };
        let placement = Arc::new(Placement::new(partitions.iter().map(holders).collect()));
        for &node in &ids {
            let owned = partitions.iter().copied().filter(|id| !logged && home(id) == node);
            let owned: Vec<PartitionId> = owned.collect();
            let topology = Arc::new(Topology::new(placement.clone()));
            let mut bucket =
                Bucket::new(node, incarnation, topology, &owned, self.hasher, 0, 1_000);
            bucket
                .partitions
                .set_leader_only(partitions.iter().copied().filter(|_| self.is_leader_only));
            for &id in partitions.iter().filter(|_| logged) {
                let voters = ids.iter().map(|node| ReplicaId::new(*node, 1)).collect();
                let setup = GroupConfig::new(ReplicaId::new(node, 1), voters, u64::from(id.0));
                let group = Group::new(&setup, Recovered::default(), 0)?;
                let replica = Replica::new(id, self.hasher);
                bucket.place(Partition::replicated(id, node, incarnation, replica, group));
            }
            let (waiting, unsynced) = (BTreeMap::new(), VecDeque::new());
            let (disk_held, locks_held, cut_off, stopped) = (false, false, false, false);
            let locks = LockQueue::new();
            let one =
                Node { bucket, locks, waiting, unsynced, disk_held, locks_held, cut_off, stopped };
            self.nodes.insert(node, one);
        }
        for &one in &ids {
            let now = self.now(one);
            let node = self.node(one)?;
            for &other in ids.iter().filter(|other| **other != one) {
                node.bucket.node_up(other, incarnation, now, &mut Outbox::default());
            }
            node.bucket.form(now);
        }
        self.pass_until(BEGIN_MS)
    }

    fn node(&mut self, id: NodeId) -> Result<&mut Node, Failure> {
        self.nodes.get_mut(&id).ok_or_else(|| format!("there is no node {id}").into())
    }

    fn now(&self, node: NodeId) -> Now {
        let ahead = self.ahead.get(&node).copied().unwrap_or(0);
        Now { wall: Millis(self.mono + ahead), mono: self.mono }
    }

    pub(super) fn print(&mut self, node: NodeId, line: &str) -> Result<(), Failure> {
        match self.nodes.len() {
            1 => writeln!(self.output, "{line}")?,
            _ => writeln!(self.output, "n{node}: {line}")?,
        }
        Ok(())
    }

    /// Executes the actions in a Bucket's outbox, except those that are held back. Returns whether
    /// any progress was made.
    fn process_outbox(&mut self, id: NodeId, out: Outbox) -> Result<bool, Failure> {
        let now = self.now(id);
        let mut progressed = false;
        for (of, node, term) in &out.leaders {
            self.node(id)?.bucket.liveness.topology.learn(*of, *node, *term);
            if *node == id {
                self.print(id, &format!("leads p{of} from term {}", term.0))?;
            }
        }
        for (parked, batch, replies) in out.completed {
            let waiting = self.node(id)?.waiting.remove(&parked).ok_or("it did not wait")?;
            self.answered(id, &waiting, &batch, &replies)?;
        }
        for one in out.effects {
            self.print(id, &effect(&one))?;
            if let PartitionEffect::Locks(message) = one {
                self.node(id)?.locks.push(message);
                progressed = true;
            } else if let PartitionEffect::Wake(waiter) = one {
                self.wake_client(&waiter);
            }
        }
        for (to, call) in out.roll_calls {
            let pending = self.pending_keys(to);
            self.node(id)?.bucket.on_roll_reply(to, call, &pending, now);
            progressed = true;
        }
        for (of, envelope) in out.raft {
            let (to, message) = (envelope.to.node(), envelope.bytes);
            let cut_off = self.node(id)?.cut_off;
            let Some(there) = self.nodes.get_mut(&to) else { continue };
            if !cut_off && !there.cut_off && !there.stopped {
                there.bucket.raft(of, &message, now)?;
            }
            progressed = true;
        }
        let node = self.node(id)?;
        node.unsynced.extend(out.persists.into_iter().map(|(of, persist)| (of, persist.number)));
        progressed |= node.sync() | self.work(id)?;
        if let Some(reason) = out.fatal {
            self.print(id, &format!("stops: {reason}"))?;
        }
        Ok(progressed)
    }

    /// Runs a node's lock manager and delivers its grants.
    fn work(&mut self, id: NodeId) -> Result<bool, Failure> {
        let node = self.node(id)?;
        if node.locks_held {
            return Ok(false);
        }
        let mut effects = Vec::new();
        node.locks.work(&mut { usize::MAX }, &mut effects);
        self.granted(id, effects)
    }

    fn granted(&mut self, id: NodeId, effects: Vec<LockEffect>) -> Result<bool, Failure> {
        let any = !effects.is_empty();
        for effect in effects {
            match effect {
                LockEffect::Wound { txn } => {
                    self.print(id, &format!("the lock manager wounds {}", name(txn)))?;
                }
                LockEffect::Grant { partition, ticket } => {
                    self.print(id, &format!("the lock manager grants request {}", ticket.0))?;
                    let (now, mut out) = (self.now(id), Outbox::default());
                    self.node(id)?.bucket.granted(partition, ticket, now, &mut out);
                    self.process_outbox(id, out)?;
                }
            }
        }
        Ok(any)
    }

    /// Flushes all running nodes until none makes progress.
    fn run_until_idle(&mut self) -> Result<(), Failure> {
        loop {
            let mut progressed = false;
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for id in ids {
                let now = self.now(id);
                let node = self.node(id)?;
                if node.stopped {
                    continue;
                }
                let mut out = Outbox::default();
                node.bucket.flush(now, &mut out);
                progressed |= self.process_outbox(id, out)?;
            }
            if !progressed {
                return Ok(());
            }
        }
    }

    fn pass_until(&mut self, until: u64) -> Result<(), Failure> {
        while self.mono < until {
            self.mono = until.min(self.mono + RAFT_TICK_MS);
            let ids: Vec<NodeId> = self.nodes.keys().copied().collect();
            for id in ids {
                let now = self.now(id);
                let node = self.node(id)?;
                if !node.stopped {
                    node.bucket.tick_raft(now);
                }
            }
            self.run_until_idle()?;
        }
        Ok(())
    }

    pub(super) fn execute(
        &mut self,
        id: NodeId,
        what: String,
        batch: Batch,
    ) -> Result<(), Failure> {
        let (now, mut out) = (self.now(id), Outbox::default());
        match self.node(id)?.bucket.execute(batch, Replies::default(), now, &mut out) {
            Executed::Done(batch, replies) => self.answered(id, &what, &batch, &replies)?,
            Executed::Parked(parked) => {
                if !what.starts_with("client ") {
                    self.print(id, &format!("{what}: waits"))?;
                }
                self.node(id)?.waiting.insert(parked, what);
            }
        }
        self.process_outbox(id, out)?;
        Ok(())
    }

    fn answered(
        &mut self,
        id: NodeId,
        what: &str,
        batch: &Batch,
        replies: &Replies,
    ) -> Result<(), Failure> {
        if what.starts_with("client ") {
            return self.client_answered(id, what, replies);
        }
        if batch.len() == 1 {
            return self.print(id, &format!("{what}: {}", part(replies.result(0))));
        }
        self.print(id, &format!("{what}: answered"))?;
        for (index, op) in batch.iter().enumerate() {
            let reply = part(replies.result(index));
            self.print(id, &format!("  {}: {reply}", format_op(&op)))?;
        }
        Ok(())
    }

    fn message(
        &mut self,
        command: &str,
        args: &mut Args<'_>,
        to: PartitionId,
    ) -> Result<ToPartition, Failure> {
        let (hasher, versions) = (self.hasher, &self.versions);
        if command == "prepare" {
            let (prepare, _) = prepare_from(args, to, hasher, versions)?;
            return Ok(ToPartition::Prepare(Box::new(prepare)));
        }
        if matches!(command, "applied" | "watermarks" | "votes") {
            let from = PartitionId(args.key("from", 1)?);
            let txns = args.positional().into_iter().map(|arg| Ok(arg.parse::<TxnArg>()?.0));
            let txns = txns.collect::<Result<_, Failure>>()?;
            return Ok(match command {
                "votes" => ToPartition::Votes { txns, from },
                "watermarks" => ToPartition::Applied { watermarks: txns, txns: Vec::new(), from },
                _ => ToPartition::Applied { watermarks: Vec::new(), txns, from },
            });
        }
        let TxnArg(txn) = args.next()?;
        let requester = PartitionId(args.key("requester", 1)?);
        Ok(match command {
            "lock" => {
                let mode = match args.key("mode", "read".to_owned())?.as_str() {
                    "read" => Mode::Read,
                    "write" => Mode::Write,
                    "gather" => Mode::Interactive(ReadKind::Copies),
                    _ => return Err("a mode is read, write or gather".into()),
                };
                let time = args.key("age", txn.sequence)?;
                let done_below = args.key("below", 0)?;
                let pinned =
                    Some(Millis(args.key("pinned", 0)?)).filter(|timestamp| timestamp.0 > 0);
                let part = part_from(args, to, hasher, versions)?;
                let age = age(txn, time);
                let lock =
                    Box::new(Lock { txn, age, mode, part, done_below, pinned, allowance: 0 });
                match pinned {
                    Some(_) => ToPartition::Extend(lock, Term(1)),
                    None => ToPartition::Lock(lock),
                }
            }
            // `decide` requests a decision from the primary; `outcome` announces the outcome to a
            // participant.
            "decide" | "outcome" => {
                let deciding = command == "decide";
                let own = if deciding { to.0 } else { 1 };
                let primary = PartitionId(args.key("primary", own)?);
                let DecisionArg(decision) = args.next()?;
                ToPartition::Decide(Decide { deciding, ..Decide::announce(txn, decision, primary) })
            }
            "confirm" => ToPartition::Confirm { txn, term: Term(args.key("term", 1)?) },
            "resolve" => {
                let primary_incarnation = Incarnation(args.key("incarnation", 0)?);
                ToPartition::Resolve { txn, requester, primary_incarnation }
            }
            // `request_vote` is a poll from the Coordinator; `poll` is one from the primary.
            "request_vote" => ToPartition::Poll { txn, requester: None },
            "poll" => ToPartition::Poll { txn, requester: Some(requester) },
            "polled" => {
                let TxnStatusArg(status) = args.next()?;
                ToPartition::Polled { txn, from: PartitionId(args.key("from", 1)?), status }
            }
            "lost" => ToPartition::Lost { txn },
            "query_status" => ToPartition::QueryStatus { txn, requester },
            "status" => {
                let TxnStatusArg(status) = args.next()?;
                ToPartition::Status { txn, from: Some(PartitionId(args.key("from", 2)?)), status }
            }
            "coordinator" => {
                let TxnStatusArg(status) = args.next()?;
                ToPartition::Status { txn, from: None, status }
            }
            other => return Err(format!("unknown command {other}").into()),
        })
    }

    /// Delivers a liveness event about another node to node `on`.
    fn liveness_event(
        &mut self,
        command: &str,
        args: &mut Args<'_>,
        on: NodeId,
    ) -> Result<(), Failure> {
        let other = NodeId(args.next()?);
        let incarnation: u64 = args.key("incarnation", 1)?;
        let ended: u64 = args.key("ended", 0)?;
        let now = self.now(on);
        let mut out = Outbox::default();
        let bucket = &mut self.node(on)?.bucket;
        match command {
            "up" => bucket.node_up(other, Incarnation(incarnation), now, &mut out),
            "down" => {
                let ended = (ended > 0).then_some(Incarnation(ended));
                bucket.node_down(other, ended, now, &mut out);
            }
            "suspect" => bucket.node_suspected(other, now, &mut out),
            "busy" => bucket.node_busy(other, now),
            "trust" => bucket.node_trusted(other, now),
            "died" => bucket.leaders.leader_died(&mut bucket.partitions, other, now),
            _ => return Err(format!("unknown command {command}").into()),
        }
        self.process_outbox(on, out)?;
        Ok(())
    }

    /// Pauses or resumes a node's disk, lock manager, network or process.
    fn hold(&mut self, args: &mut Args<'_>, on: NodeId, held: bool) -> Result<(), Failure> {
        let what: String = args.next()?;
        let node = self.node(on)?;
        match what.as_str() {
            "disk" => node.disk_held = held,
            "locks" => node.locks_held = held,
            "messages" => node.cut_off = held,
            "process" => node.stopped = held,
            other => return Err(format!("{other} cannot be held").into()),
        }
        node.sync();
        self.work(on)?;
        Ok(())
    }
}

impl Node {
    fn sync(&mut self) -> bool {
        if self.disk_held {
            return false;
        }
        let any = !self.unsynced.is_empty();
        for (of, number) in self.unsynced.drain(..) {
            self.bucket.persisted(of, number);
        }
        any
    }
}

impl goldenscript::Runner for Script {
    type Command = goldenscript::Command;

    fn run(
        &mut self,
        command: &goldenscript::Command,
        _: &goldenscript::Context,
    ) -> Result<String, Failure> {
        let mut args = Args::new(command);
        let on = NodeId(args.key("on", 1)?);
        let to = PartitionId(args.key("p", 0)?);
        let now = self.now(on);
        match command.name.as_str() {
            // - `memory [partitions=N]`: one node with unreplicated in-memory partitions.
            // - `log`: one node with single-replica logs.
            // - `replicated`: three nodes, each with a replica of every partition.
            // - `leader_only`: three nodes that elect the leader of one unreplicated partition.
            "leader_only" => {
                self.is_leader_only = true;
                self.start(3, 1, true)?;
            }
            "memory" => self.start(1, args.key("partitions", 1)?, false)?,
            "log" => self.start(1, args.key("partitions", 1)?, true)?,
            "replicated" => self.start(3, args.key("partitions", 1)?, true)?,
            // `close_log`: the partition continues in memory, as it does after a move.
            "close_log" => loop {
                let mut out = Outbox::default();
                let is_closed = self.node(on)?.bucket.close_logs(&[to], now, &mut out);
                self.process_outbox(on, out)?;
                self.run_until_idle()?;
                if is_closed {
                    break;
                }
            },
            operation if is_operation(operation) => {
                let mut arguments = vec![operation];
                arguments.extend(args.positional());
                let mut batch = Batch::new();
                push(&mut batch, self.hasher, to, &arguments)?;
                let what = format_op(&batch.op(0));
                self.execute(on, what, batch)?;
            }
            // `pipeline "SET a 1" "p1 GET b"..`: sends commands as one batch. A prefix such as `p1`
            // selects another partition.
            "pipeline" => {
                let mut batch = Batch::new();
                for line in args.positional() {
                    let mut arguments: Vec<&str> = line.split_whitespace().collect();
                    let at = arguments[0].strip_prefix('p').and_then(|id| id.parse().ok());
                    if at.is_some() {
                        arguments.remove(0);
                    }
                    let at = PartitionId(at.unwrap_or(to.0));
                    push(&mut batch, self.hasher, at, &arguments)?;
                }
                self.batches += 1;
                let what = format!("batch {}", self.batches);
                self.execute(on, what, batch)?;
            }
            // `watch KEY`: watches the key and stores its version.
            "watch" => {
                let key: String = args.next()?;
                let mut batch = Batch::new();
                push(&mut batch, self.hasher, to, &["WATCH", &key])?;
                let mut out = Outbox::default();
                let bucket = &mut self.node(on)?.bucket;
                let executed = bucket.execute(batch, Replies::default(), now, &mut out);
                let Executed::Done(_, replies) = executed else {
                    return Err("it waits".into());
                };
                let versions = read_versions(replies.get(0)).ok_or("no version")?;
                self.versions.insert(key, versions[0]);
                self.process_outbox(on, out)?;
            }
            step @ ("block" | "pop" | "again" | "lose" | "leave") => {
                self.client(step, &mut args, on)?;
            }
            "up" | "down" | "suspect" | "busy" | "trust" | "died" => {
                self.liveness_event(&command.name, &mut args, on)?;
            }
            "hold" => self.hold(&mut args, on, true)?,
            "release" => self.hold(&mut args, on, false)?,
            "pass" => {
                let ms: u64 = args.next()?;
                self.pass_until(self.mono + ms)?;
            }
            // `ahead MS`: sets the node's wall clock ahead by MS.
            "ahead" => {
                let ms = args.next()?;
                self.ahead.insert(on, ms);
            }
            "tick" => {
                let mut out = Outbox::default();
                let node = self.node(on)?;
                node.bucket.tick(now, &mut out);
                let mut effects = Vec::new();
                node.locks.tick(&mut effects);
                self.process_outbox(on, out)?;
                self.granted(on, effects)?;
            }
            "transfer" => {
                let left = self.node(on)?.bucket.hand_over();
                self.print(on, &format!("{left} to transfer"))?;
            }
            "prefer" => {
                let node = NodeId(args.next()?);
                let begins = self.node(on)?.bucket.prefer(to, node);
                self.print(on, if begins { "transferring" } else { "does not lead it" })?;
            }
            "leave_room" => {
                let bytes = args.next()?;
                self.node(on)?.bucket.leave_room(bytes);
            }
            // `limit BYTES POLICY`: sets the memory budget and eviction policy of table 0.
            "limit" => {
                let (bytes, policy): (usize, String) = (args.next()?, args.next()?);
                let policy = EvictionPolicy::named(&policy).ok_or("unknown policy")?;
                let mut limits = MemoryLimits::default();
                limits.tables[0] = TableLimit { bytes, policy };
                let bucket = &mut self.node(on)?.bucket;
                bucket.memory.set_limits(&mut bucket.partitions, limits);
                bucket.memory.measure(&mut bucket.partitions);
            }
            "replies" => {
                let bytes = args.next()?;
                self.node(on)?.bucket.reply_bytes_max(bytes);
            }
            "led" => {
                let mut lines = Vec::new();
                for (id, node) in &self.nodes {
                    if node.stopped {
                        lines.push(format!("node {id} is paused"));
                        continue;
                    }
                    let led = node.bucket.partitions().filter(|one| one.is_led_here());
                    let led = led.map(|one| format!("p{} in term {}", one.id(), one.term().0));
                    lines.push(format!("node {id} leads {}", super::list(led)));
                }
                lines.iter().try_for_each(|line| writeln!(self.output, "{line}"))?;
            }
            // `show [p=ID] [on=NODE]`: prints the contents of that replica.
            "show" => {
                let bucket = &self.node(on)?.bucket;
                let partition = bucket.partition(to).ok_or("it is not here")?;
                let lines = contents(partition.replica());
                let rest = bucket.is_idle();
                for line in lines {
                    self.print(on, &line)?;
                }
                if !rest {
                    self.print(on, "not quiescent")?;
                }
            }
            other => {
                let (late, time_left) = (args.key("late", false)?, args.key("time_left", false)?);
                let message = self.message(other, &mut args, to)?;
                let mut out = Outbox::default();
                let bucket = &mut self.node(on)?.bucket;
                match late {
                    true => bucket.handle_late(to, message, time_left, now, &mut out),
                    false => bucket.handle(to, message, now, &mut out),
                }
                self.process_outbox(on, out)?;
            }
        }
        args.end()?;
        self.run_until_idle()?;
        Ok(std::mem::take(&mut self.output))
    }
}
