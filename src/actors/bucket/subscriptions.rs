//! Passes published messages, subscriptions and invalidations to this thread's clients.

use super::Bucket;
use crate::actors::messages::bucket::{
    ApplySubscriptions, DeliverMessages, FlushPubSub, FlushRedirected, Invalidate, PubSubAck,
};
use actix::{Context, Handler, ResponseFuture};
use quorate_pubsub::updates::UpdateRecipient;

impl Handler<FlushPubSub> for Bucket {
    type Result = ();

    fn handle(&mut self, _: FlushPubSub, _: &mut Context<Self>) {
        if self.worker.as_ref().is_some_and(|worker| worker.pubsub.is_sync_requested()) {
            self.core.notify_prepared_writes();
            self.flush();
        }
        if let Some(worker) = &self.worker {
            worker.pubsub.flush();
        }
        self.update_keyspace_events();
    }
}

impl Handler<DeliverMessages> for Bucket {
    type Result = ();

    fn handle(&mut self, message: DeliverMessages, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            let on_changes = |changes: &[u8]| worker.tracking().on_key_changes(changes);
            worker.pubsub.receive(&message.messages, message.is_remote, on_changes);
        }
        // The sender may have gone.
        let _ = message.delivered.send(());
    }
}

impl Handler<ApplySubscriptions> for Bucket {
    type Result = ();

    fn handle(&mut self, learn: ApplySubscriptions, _: &mut Context<Self>) {
        if learn.update.flushes_invalidations {
            // Writes that were already acknowledged to clients may not have produced their events
            // yet.
            self.core.notify_prepared_writes();
            self.flush();
            if let Some(worker) = &self.worker {
                worker.pubsub.answer_sync(learn.node);
            }
        }
        if let Some(worker) = &self.worker {
            worker.pubsub.apply_update(learn.node, &learn.update);
        }
        self.update_keyspace_events();
        let _ = learn.applied.send(());
    }
}

impl Handler<Invalidate> for Bucket {
    type Result = ();

    fn handle(&mut self, Invalidate { client, keys, found }: Invalidate, _: &mut Context<Self>) {
        let Some(worker) = &self.worker else { return };
        let _ = found.send(worker.tracking().deliver_redirected(client, keys.as_deref()));
    }
}

impl Handler<FlushRedirected> for Bucket {
    type Result = ResponseFuture<bool>;

    fn handle(
        &mut self,
        FlushRedirected(target): FlushRedirected,
        _: &mut Context<Self>,
    ) -> Self::Result {
        let Some(worker) = self.worker.clone() else { return Box::pin(async { false }) };
        Box::pin(async move { worker.tracking().flush_redirected(target).await })
    }
}

impl Handler<PubSubAck> for Bucket {
    type Result = ();

    fn handle(&mut self, ack: PubSubAck, _: &mut Context<Self>) {
        let Some(worker) = &self.worker else { return };
        match ack {
            PubSubAck::LocalUpdate(number) => worker.pubsub.on_local_ack(number),
            PubSubAck::RemoteUpdate(node, number) => {
                worker.pubsub.on_update_ack(UpdateRecipient::Node(node), number)
            }
            PubSubAck::Published(node, number) => return worker.pubsub.on_batch_ack(node, number),
            PubSubAck::Probe(from, number) => return worker.pubsub.answer_probe(from, number),
            PubSubAck::ProbeReply { node, number, map_revision } => {
                return worker.pubsub.on_probe_reply(node, number, map_revision);
            }
        }
        worker.tracking().finish_gathering();
    }
}
