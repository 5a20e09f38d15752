//! The commit of a [long script](super::LongScript) at its leader, in steps between which the Bucket
//! serves other requests.
//!
//! The leader first logs the script's effects as [staged writes](crate::replica::StagedWrites), and
//! then logs one step for each chunk. It proposes an entry only after the previous one has been
//! applied, so other requests wait for one chunk at most, on the followers too. A script with few
//! writes needs one entry for everything.
//!
//! The script's reply is final once the first step has committed, even if this node then loses its
//! leadership. The leader nevertheless delays it until the last step, because the client's next
//! command would otherwise wait for the script's locks, and might time out.

use super::parking::ParkedBatch;
use super::{Bucket, LongScript, Outbox};
use crate::Partition;
use crate::local::LocalReplica;
use crate::locks::ScriptPhase;
use crate::op::{OpWaiter, Parked};
use crate::proposals::Completion;
use crate::record::ProxyRecord;
use crate::replica::Mutation;
use quorate_base::ids::Now;
use quorate_base::rules::{Rule, enabled, limit};
use quorate_batch::machine::StateMachine;
use quorate_batch::refusal::Refusal;
use quorate_batch::tag::ProxyReceipt;
use quorate_batch::{Batch, Replies};
use quorate_store::tables::TableSizes;

/// The size in bytes at which a chunk ends. That many bytes of cheap writes take about 2 ms.
const CHUNK_BYTES: usize = 128 << 10;

/// The size in bytes of the chunks after which an entry ends.
const ENTRY_BYTES: usize = 1 << 20;

/// The writes of a script that has run to its end.
#[derive(Debug)]
pub struct ScriptEffects {
    /// The write commands, each with its timestamp.
    pub ops: Batch,
    /// The ascending indices in `ops` at which a chunk must end, because its writes are slow.
    pub breaks: Vec<usize>,
    /// The bytes that the writes add to each table.
    pub growth: TableSizes,
    /// Whether `maxmemory` applies to the writes.
    pub adds_data: bool,
}

/// The progress of a long script's commit.
#[derive(Debug)]
pub struct LongCommit {
    effects: ScriptEffects,
    answer: Vec<u8>,
    /// The number of effects that have been staged.
    staged: usize,
    /// The pipeline's count of mutations after the last step.
    proposed: u64,
    /// The script's request, once its commit has been proposed.
    parked: Option<Parked>,
}

/// The result of [`Bucket::commit_step`]. [`Bucket::end_script`] must follow the last three.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommitStatus {
    /// The next step can follow at once.
    Running,
    /// The next step waits for the log, or for another script's commit.
    Waiting,
    /// The writes do not fit in the memory. The script has had no effect.
    Refused(Refusal),
    /// The script has lost its locks before its commit. It has had no effect, and may start again.
    Aborted,
    /// The request completes like any parked batch, and may already be in the [`Outbox`].
    Ended(Parked),
}

impl LongCommit {
    /// Prepares the commit of a script whose request gets `answer` if it succeeds.
    pub fn new(effects: ScriptEffects, answer: Vec<u8>) -> LongCommit {
        LongCommit { effects, answer, staged: 0, proposed: 0, parked: None }
    }

    /// Returns whether the script can still end without any effect.
    pub fn may_abort(&self) -> bool {
        self.parked.is_none()
    }

    /// Returns the script's request, once its commit has been proposed.
    pub fn parked(&self) -> Option<Parked> {
        self.parked
    }

    /// Proposes the chunks of one entry. Returns whether they include the last one.
    fn stage<M: StateMachine>(&mut self, local: &mut LocalReplica<M>, now: Now) -> bool {
        let ScriptEffects { ops, breaks, .. } = &self.effects;
        let (mut chunk, mut bytes) = (Batch::new(), 0);
        while self.staged < ops.len() && bytes < limit(ENTRY_BYTES, 256) {
            chunk.push_op(&ops.op(self.staged));
            self.staged += 1;
            if chunk.encoded_len() >= limit(CHUNK_BYTES, 64)
                || self.staged == ops.len()
                || breaks.binary_search(&self.staged).is_ok()
            {
                let mut encoded = Vec::new();
                chunk.encode(&mut encoded);
                chunk.clear();
                bytes += encoded.len();
                local.propose(Mutation::Stage(encoded.into()), Completion::Nothing, now);
            }
        }
        self.staged == ops.len()
    }
}

impl<M: StateMachine> Bucket<M> {
    /// Takes the next step of a script's commit. The step that proposes the commit takes `request`.
    pub fn commit_step(
        &mut self,
        script: &LongScript<M>,
        commit: &mut LongCommit,
        request: &mut Batch,
        now: Now,
        out: &mut Outbox,
    ) -> CommitStatus {
        let leader = self.partitions.touch(script.partition).and_then(Partition::locks_and_replica);
        let Some((locks, local)) = leader.filter(|(locks, _)| locks.has_script(script.txn)) else {
            return self.end_commit(commit, out);
        };
        if local.kind.pipeline().is_some_and(|log| !log.has_resolved(commit.proposed)) {
            return CommitStatus::Waiting;
        }
        let has_stage = locks.staging_script().is_some_and(|(txn, _)| txn == script.txn);
        if !commit.may_abort() {
            // Nothing is partly applied after the last step, or if raft has rejected the first.
            if !has_stage || !local.replica.staged.is_partly_applied() {
                return self.end_commit(commit, out);
            }
            local.propose(Mutation::ApplyStaged, Completion::Nothing, now);
            return wait_for_log(commit, local);
        }
        if local.replica.tables().restrictions.limit_clients()
            || request.tag.as_ref().is_some_and(|tag| local.replica.proxied.rejects(&tag.window))
        {
            return CommitStatus::Aborted;
        }
        let ScriptEffects { ops, growth, adds_data, .. } = &commit.effects;
        let writes = !ops.is_empty();
        if writes && !has_stage {
            // The new leader of a leader-only partition may have yet to discard a partly applied
            // script. Its chunks must not pass for this script's if raft rejects the next entry.
            if locks.staging_script().is_some() || local.replica.staged.is_partly_applied() {
                locks.set_phase(script.txn, ScriptPhase::Finished);
                return CommitStatus::Waiting;
            }
            if let Err(refusal) = self.memory.budget.admit(growth, adds_data.then(|| ops.bytes())) {
                return CommitStatus::Refused(refusal);
            }
            locks.set_phase(script.txn, ScriptPhase::Staging);
            // An aborted script's chunks may still be there.
            local.propose(Mutation::DiscardStaged, Completion::Nothing, now);
        }
        if !commit.stage(local, now) {
            return wait_for_log(commit, local);
        }
        if writes {
            locks.set_phase(script.txn, ScriptPhase::Committing);
            local.propose(Mutation::ApplyStaged, Completion::Nothing, now);
            commit.effects.ops = Batch::new();
        }
        // Even a script without writes waits for a new entry. That proves the leadership, and logs a
        // time by which the keys that it found expired stay so.
        let (parked, timestamp) = (self.parking.next(), local.timestamp(now));
        if let Some(log) = local.kind.pipeline_mut() {
            log.set_time(timestamp);
            if let Some((window, number)) =
                request.tag.as_ref().and_then(|tag| Some((tag.window, tag.number(0)?)))
                && enabled(Rule::LongScriptsHaveReceipts)
            {
                let mut list = Vec::new();
                ProxyReceipt::Answer(&commit.answer).put(number, &mut list);
                log.log_proxy_record(ProxyRecord::Receipts(window, &list), timestamp);
            }
            log.hold_reply(OpWaiter { parked, index: 0 });
        }
        // The entry closes one hole, and `end_commit` the other.
        let holes = 1 + usize::from(local.kind.has_log());
        let mut replies =
            Replies { bytes: std::mem::take(&mut commit.answer), ..Replies::default() };
        replies.end();
        self.parking.put(parked, ParkedBatch::new(std::mem::take(request), replies, holes));
        commit.parked = Some(parked);
        if writes { wait_for_log(commit, local) } else { self.end_commit(commit, out) }
    }

    fn end_commit(&mut self, commit: &LongCommit, out: &mut Outbox) -> CommitStatus {
        let Some(parked) = commit.parked else { return CommitStatus::Aborted };
        self.parking.close(parked, 1, out);
        CommitStatus::Ended(parked)
    }
}

/// Makes the next step wait until the mutations so far are applied.
fn wait_for_log<M>(commit: &mut LongCommit, local: &LocalReplica<M>) -> CommitStatus {
    let Some(log) = local.kind.pipeline() else { return CommitStatus::Running };
    commit.proposed = log.proposed();
    CommitStatus::Waiting
}
