//! The golden test runner for a leader replica and a follower. Both apply the same entries, but
//! only the leader produces replies. Their states must be equal after each entry.

use super::{
    DecisionArg, Failure, TxnArg, Versions, answers, contents, ended, format_op, is_operation,
    name, names, prepare_from, push, reply,
};
use crate::record::{EntryWriter, OutcomeMarker};
use crate::replica::tests::{ID, hasher, replica};
use crate::replica::{Applied, ApplyResults, Replica};
use crate::snapshot::Restorer;
use bytes::Bytes;
use quorate_base::ids::{Incarnation, Millis, NodeId, PartitionId, TableIndex};
use quorate_batch::{Batch, OpCode, OpHead};
use quorate_commands::Redis;
use quorate_commands::transaction::read_versions;
use quorate_testkit::golden::Args;
use quorate_txn::protocol::Watched;
use std::fmt::Write;

/// The byte budget of one snapshot step, enough for a few items.
const PIECE_BYTES: usize = 64;

/// The description of one mutation in an entry.
enum Logged {
    Operation(String),
    Mutation(String),
}

pub(crate) struct Script {
    leader: Replica<Redis>,
    follower: Replica<Redis>,
    writer: EntryWriter,
    /// The descriptions of the mutations in the next entry.
    logged: Vec<Logged>,
    markers: Vec<OutcomeMarker>,
    versions: Versions,
    /// The snapshot stream. `digest` is the leader's digest when the snapshot began.
    snapshot: Vec<u8>,
    digest: u64,
    /// The entries applied since the snapshot began.
    since: Vec<Bytes>,
}

impl Script {
    pub(crate) fn new() -> Script {
        Script {
            leader: replica(),
            follower: replica(),
            writer: EntryWriter::new(),
            logged: Vec::new(),
            markers: Vec::new(),
            versions: Versions::new(),
            snapshot: Vec::new(),
            digest: 0,
            since: Vec::new(),
        }
    }

    fn note(&mut self, what: String) {
        self.logged.push(Logged::Mutation(what));
    }

    /// Applies the entry to both replicas and prints the result of each mutation.
    fn apply(&mut self, entry: &[u8], output: &mut String) -> Result<(), Failure> {
        let (mut led, mut followed) = (ApplyResults::default(), ApplyResults::default());
        let (logged, faults) = (std::mem::take(&mut self.logged), self.follower.faults());
        if let Err(damaged) = self.leader.apply_entry(entry, true, &mut led) {
            *self = Script::new();
            writeln!(output, "{damaged}; the replica stops")?;
            return Ok(());
        }
        self.follower.apply_entry(entry, false, &mut followed)?;
        let (mut run, mut applied) = (0, led.applied.iter());
        for one in logged {
            match one {
                Logged::Operation(args) => {
                    writeln!(output, "{args}: {}", super::part(led.replies.result(run)))?;
                    run += 1;
                }
                Logged::Mutation(what) => {
                    let came_to = match applied.next().ok_or("no effect")? {
                        Applied::Done => "done".to_owned(),
                        Applied::Voted(replies) => {
                            format!("prepared, replies {}", answers(replies))
                        }
                        Applied::Refused => "refused".to_owned(),
                        Applied::ReplyTooLarge => "cost limit exceeded".to_owned(),
                        Applied::Prepared => "prepared".to_owned(),
                        Applied::Decided(decision) => ended(*decision).to_owned(),
                    };
                    writeln!(output, "{what}: {came_to}")?;
                }
            }
        }
        if self.follower.faults() > faults {
            writeln!(output, "faults: {}", self.follower.faults() - faults)?;
        }
        if self.leader.digest() != self.follower.digest() {
            writeln!(output, "the follower differs from the leader")?;
        }
        Ok(())
    }

    fn single(args: &[&str]) -> Result<Batch, Failure> {
        let mut batch = Batch::new();
        push(&mut batch, hasher(), ID, args)?;
        Ok(batch)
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
        let mut output = String::new();
        match command.name.as_str() {
            // Commands that add an operation or another mutation to the next entry.
            operation if is_operation(operation) => {
                let mut arguments = vec![operation];
                arguments.extend(args.positional());
                let batch = Script::single(&arguments)?;
                self.writer.run(&batch.op(0));
                self.logged.push(Logged::Operation(format_op(&batch.op(0))));
            }
            "unknown" => {
                let table = TableIndex::default();
                let head =
                    OpHead { code: OpCode(9_999), partition: ID, table, resp3: false, hash: 0 };
                let mut batch = Batch::new();
                batch.push(head, []);
                self.writer.run(&batch.op(0));
            }
            "expire" => {
                let key: String = args.next()?;
                self.writer.expire(TableIndex::default(), key.as_bytes());
                self.note(format!("expire {key}"));
            }
            "prepare" => {
                let (prepare, lock_requests) =
                    prepare_from(&mut args, ID, hasher(), &self.versions)?;
                self.writer.prepare(&prepare, &lock_requests);
                self.note(format!("prepare {}", name(prepare.txn)));
            }
            "decide" => {
                let (TxnArg(txn), DecisionArg(decision)) = (args.next()?, args.next()?);
                self.writer.decide(txn, decision);
                self.note(format!("decide {}", name(txn)));
            }
            "mark" => {
                let (TxnArg(txn), DecisionArg(decision)) = (args.next()?, args.next()?);
                let confirm_to = Default::default();
                self.markers.push(OutcomeMarker {
                    txn,
                    decision,
                    synced: false,
                    confirm_to,
                    receipt: Vec::new(),
                });
            }
            "applied" => {
                let from = PartitionId(args.key("from", 9)?);
                let mut txns = Vec::new();
                for arg in args.positional() {
                    txns.push(arg.parse::<TxnArg>()?.0);
                }
                self.writer.applied(&txns, from);
                self.note(format!("p{from} has applied {}", names(&txns)));
            }
            "new_incarnation" => {
                let (node, incarnation) = (NodeId(args.next()?), Incarnation(args.next()?));
                self.writer.new_incarnation(node, incarnation);
                self.note(format!("node {node} started incarnation {}", incarnation.0));
            }
            // `apply STAMP [cut=BYTES]`: applies the entry, optionally truncated by BYTES.
            "apply" => {
                let timestamp = Millis(args.next()?);
                let cut: usize = args.key("cut", 0)?;
                let entry =
                    self.writer.take_with_markers(&std::mem::take(&mut self.markers), timestamp);
                self.since.push(entry.clone());
                self.apply(&entry[..entry.len().saturating_sub(cut)], &mut output)?;
            }
            // Commands that access the leader's replica without going through the log.
            "read" => {
                let timestamp = Millis(args.key("at", 0)?);
                let arguments = args.positional();
                let batch = Script::single(&arguments)?;
                let mut bytes = Vec::new();
                self.leader.engine.read(&batch.op(0), timestamp, &mut bytes);
                writeln!(output, "{}: {}", format_op(&batch.op(0)), reply(&bytes))?;
                if arguments[0] == "WATCH" {
                    let versions = read_versions(&bytes).ok_or("no version")?;
                    self.versions.insert(arguments[1].to_owned(), versions[0]);
                    output = format!("{} is watched\n", arguments[1]);
                }
                for (_, key) in self.leader.engine.expired().into_iter().flatten() {
                    writeln!(output, "{} has expired", super::text(&key))?;
                }
            }
            "early" => self.leader.apply_early(args.next::<TxnArg>()?.0),
            "unchanged" => {
                let timestamp = Millis(args.key("at", 0)?);
                for key in args.positional() {
                    let version = *self.versions.get(key).ok_or("it is not watched")?;
                    let (table, bytes) = (TableIndex::default(), key.as_bytes().to_vec());
                    let watched = [Watched { table, key: bytes, version }];
                    let is = self.leader.engine.is_unchanged(&watched, timestamp);
                    writeln!(output, "{key}: {}", if is { "unchanged" } else { "changed" })?;
                }
            }
            "done_below" => {
                let (node, incarnation) =
                    (NodeId(args.key("node", 2)?), Incarnation(args.key("incarnation", 1)?));
                self.leader.txns.done_below(node, incarnation, args.key("below", 0)?);
            }
            "linger" => {
                let sequences = args.next()?;
                self.leader.txns.linger(sequences);
                self.follower.txns.linger(sequences);
            }
            "finished" => {
                for arg in args.positional() {
                    let TxnArg(txn) = arg.parse()?;
                    let over =
                        match (self.leader.txns.is_finished(txn), self.leader.txns.outcome_of(txn))
                        {
                            (true, Some(decision)) => format!("finished, {}", ended(decision)),
                            (true, None) => "finished, outcome forgotten".to_owned(),
                            (false, _) => "may prepare".to_owned(),
                        };
                    let follower = match self.follower.txns.is_finished(txn)
                        == self.leader.txns.is_finished(txn)
                    {
                        true => "",
                        false => "; unknown to the follower",
                    };
                    writeln!(output, "{arg}: {over}{follower}")?;
                }
            }
            "show" => {
                for line in contents(&self.leader) {
                    writeln!(output, "{line}")?;
                }
            }
            // Commands that start a snapshot, copy it in chunks, and restore a replica from it.
            "snapshot" => {
                self.snapshot.clear();
                self.since.clear();
                self.digest = self.leader.digest();
                self.leader.begin_snapshot(&mut self.snapshot);
                writeln!(output, "a snapshot begins as of {}", self.leader.last_timestamp().0)?;
            }
            "copy" => {
                let pieces: usize = args.key("pieces", usize::MAX)?;
                let step = |_: &usize| self.leader.snapshot_step(&mut self.snapshot, PIECE_BYTES);
                let copied = (0..pieces).take_while(step).count();
                let how = if copied < pieces { "completely" } else { "in part" };
                writeln!(output, "copied {how}")?;
            }
            // `restore [cut=BYTES] [flip=BYTE]`: restores from the stream, optionally truncated or
            // corrupted.
            "restore" => {
                let (cut, flip): (usize, usize) = (args.key("cut", 0)?, args.key("flip", 0)?);
                let mut stream = self.snapshot[..self.snapshot.len().saturating_sub(cut)].to_vec();
                if flip > 0 {
                    stream[flip] ^= 0x10;
                }
                let length = self.snapshot.len() as u64;
                let mut restorer = Restorer::<Redis>::new(ID, hasher(), length);
                let restored = restorer.push(&stream).and_then(|()| restorer.finish());
                match restored {
                    Err(damaged) => writeln!(output, "{damaged}")?,
                    Ok(replica) => {
                        let same = |yes| if yes { "identical to" } else { "different from" };
                        let (then, now) = (self.digest, self.leader.digest());
                        let then = same(replica.digest() == then);
                        let now = same(replica.digest() == now);
                        let timestamp = replica.last_timestamp().0;
                        writeln!(output, "restored as of {timestamp}")?;
                        writeln!(output, "{then} the replica when the snapshot began")?;
                        writeln!(output, "{now} the replica as it is")?;
                        self.follower = replica;
                    }
                }
            }
            // The restored replica applies the entries since the snapshot began.
            "catch_up" => {
                for entry in &self.since {
                    self.follower.apply_entry(entry, false, &mut ApplyResults::default())?;
                }
                let same = self.follower.digest() == self.leader.digest();
                let same = if same { "identical to" } else { "different from" };
                writeln!(output, "{} entries later it is {same} the replica", self.since.len())?;
            }
            other => return Err(format!("unknown command {other}").into()),
        }
        args.end()?;
        Ok(output)
    }
}
