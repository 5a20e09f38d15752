//! Commands that are divided by partition instead of by key: `DBSIZE`, each step of a scan, and each
//! attempt of a blocked client.
//!
//! A split or merge rejects such a *part* without any effect, but no single partition can take its
//! place. The whole [`Divided`] command is therefore planned again.

use super::{Executor, Recorder, ReplyLimit};
use quorate_base::ids::{PartitionId, TableIndex};
use quorate_batch::retry::RetryBudget;
use quorate_batch::{Batch, Replies};
use quorate_scripting::attempts::{Divided, next_parts};
use std::io;
use tokio::time::Instant;

impl Executor {
    /// Executes a command's first `parts` in parallel, and returns the replies of each. After a split
    /// or merge they are the replies to the command's latest plan.
    ///
    /// # Errors
    /// When the client has been killed or the node is stopping.
    pub(crate) async fn run_divided(
        &mut self,
        command: &mut impl Divided,
        mut parts: Vec<(PartitionId, Batch)>,
        limit: ReplyLimit,
        recorder: Recorder<'_>,
    ) -> io::Result<Vec<Replies>> {
        let begun = Instant::now();
        loop {
            let mut owners = Vec::new();
            for (owner, (partition, batch)) in parts.iter().enumerate() {
                let lane = self.lane_of(*partition);
                self.round.ops(lane, batch);
                owners.extend(std::iter::repeat_n(owner, batch.len()));
            }
            let mut replies = Vec::from_iter(parts.iter().map(|_| Replies::default()));
            let keep = |position: usize, reply: &[u8]| replies[owners[position]].push(reply);
            let limit = limit.for_reads(parts.iter().flat_map(|(_, batch)| batch.heads()));
            self.is_partial = true;
            self.run(limit, recorder, keep).await?;
            self.is_partial = false;
            let place = self.worker.setup.routing_context(TableIndex::default(), false);
            match next_parts(command, &replies, &place, || self.worker.may_plan_again(begun)) {
                Some(next) => parts = next,
                None => return Ok(replies),
            }
        }
    }

    /// Executes a blocked client's attempt like [`Executor::execute`]. A split or merge only fails the
    /// attempt, because the client must join the new leaders' queues before its next one.
    pub(crate) async fn attempt(
        &mut self,
        partition: PartitionId,
        mut batch: Batch,
        limit: ReplyLimit,
        budget: &mut RetryBudget,
    ) -> io::Result<Replies> {
        // The further operations only leave queues.
        self.tag.iter().for_each(|tag| tag.tag_batch(&mut batch, &[0]));
        self.is_partial = true;
        let replies = self.execute(partition, batch, limit, budget).await;
        self.is_partial = false;
        replies
    }
}
