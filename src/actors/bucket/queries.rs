//! Answers the administrative requests that concern this Bucket's partitions.

use super::Bucket;
use super::Snapshot;
use crate::actors::messages::bucket::BucketQuery;
use actix::{AsyncContext, Context, Handler, MessageResult};
use quorate_base::ids::PartitionId;
use quorate_base::rules::{Rule, enabled};
use quorate_commands::node_query::{WorkerRequest, WorkerResponse};
use quorate_wire::Packet;

impl Handler<BucketQuery> for Bucket {
    type Result = MessageResult<BucketQuery>;

    fn handle(
        &mut self,
        BucketQuery(query): BucketQuery,
        ctx: &mut Context<Self>,
    ) -> MessageResult<BucketQuery> {
        match query {
            WorkerRequest::SetActiveExpiry(active) => {
                self.core.maintenance.expires_actively = active
            }
            WorkerRequest::SetLeader(partition, node) => {
                if let Some(worker) = self.worker.as_ref().filter(|one| one.routes.is_own(0))
                    && enabled(Rule::LatestTransferWins)
                {
                    worker.router.broadcast(&Packet::Preferred(partition, node));
                }
                return MessageResult(WorkerResponse::Count(
                    self.core.prefer(partition, node).into(),
                ));
            }
            WorkerRequest::Compare(partition) => {
                let round = self.core.request_check(partition, self.now());
                return MessageResult(WorkerResponse::Count(round.unwrap_or(0)));
            }
            WorkerRequest::KeepVersion(partition, node) => {
                let is_accepted = self.core.keep_version(partition, node, self.now());
                return MessageResult(WorkerResponse::Count(is_accepted.into()));
            }
            WorkerRequest::Corrupt(key) => {
                return MessageResult(WorkerResponse::Count(self.core.corrupt(&key)));
            }
            WorkerRequest::Snapshot => {
                let here: Vec<PartitionId> = self.core.partitions().map(|one| one.id()).collect();
                here.iter().for_each(|id| ctx.notify(Snapshot(*id)));
                return MessageResult(WorkerResponse::Count(here.len() as u64));
            }
            _ => {}
        }
        let changes_pause = matches!(query, WorkerRequest::Pause { .. } | WorkerRequest::Unpause);
        let response =
            self.worker.as_ref().map_or(WorkerResponse::Done, |worker| worker.query(query));
        if changes_pause {
            self.on_pause_changed();
        }
        MessageResult(response)
    }
}
