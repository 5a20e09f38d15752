//! The Bucket's answers to the archiver, which may be on another node.

use super::{Bucket, Snapshot};
use crate::actors::messages::execute::Execute;
use crate::actors::messages::snapshot_store::ReadChunk;
use actix::{AsyncContext, Context};
use quorate_archive::source::{self, RESPONSE_BYTES, Request, Response};
use quorate_partition::bucket::TailBudget;

impl Bucket {
    /// Answers a batch whose only operation carries a [`Request`].
    #[cold]
    pub(super) fn serve_archiver(
        &mut self,
        Execute { batch, mut replies, answer }: Execute,
        ctx: &mut Context<Self>,
    ) {
        let (id, request) = (batch.head(0).partition, source::decode(batch.op(0).args.get(0)));
        let respond = move |response: Response| {
            replies.bytes = response.encode();
            replies.end();
            answer.send(batch, replies);
        };
        let snapshot_store =
            self.worker.as_ref().and_then(|worker| worker.router.snapshot_store.as_ref());
        let (Some(request), Some(partition), Some(snapshot_store)) =
            (request, self.core.partition(id), snapshot_store)
        else {
            return respond(Response::Nothing);
        };
        match request {
            Request::End { is_demoting }
                if partition.is_led_here()
                    && (!is_demoting
                        || self
                            .worker
                            .as_ref()
                            .is_some_and(|worker| worker.node.is_read_only())) =>
            {
                respond(Response::End(partition.log_end()))
            }
            Request::Entries(start, last) => {
                respond(match partition.tail().read(start, last, RESPONSE_BYTES) {
                    Some(run) => Response::Entries(partition.replica().parents().to_vec(), run),
                    None => Response::Nothing,
                })
            }
            Request::Release(index) => {
                TailBudget::release(&mut self.core.partitions, id, index);
                respond(Response::Nothing);
            }
            Request::Snapshot(chunk) if chunk.index <= partition.tail().end().index => {
                let (read, bucket) = (snapshot_store.send(ReadChunk(id, chunk)), ctx.address());
                actix_rt::spawn(async move {
                    let response = read.await.unwrap_or(Response::Nothing);
                    if matches!(response, Response::Pending) {
                        bucket.do_send(Snapshot(id));
                    }
                    respond(response);
                });
            }
            Request::End { .. } | Request::Snapshot(_) => respond(Response::Nothing),
        }
    }
}
