//! Starts the Sessions of this thread, and passes the node's messages to them.

use super::Bucket;
use crate::actors::messages::bucket::{
    AddMonitor, CallRoll, Connect, CutOff, DisconnectClients, Drain, HoldWrites, RecordHostAction,
    RollReply, RunHttpCommand, SetMetrics, SetStats, Wake,
};
use crate::actors::session;
use crate::actors::worker::hand_over_clients;
use crate::net::listen::TcpStream;
use actix::{Context, Handler, ResponseFuture};

impl Handler<Connect> for Bucket {
    type Result = ();

    fn handle(&mut self, connect: Connect, _: &mut Context<Self>) {
        let Some(worker) = &self.worker else { return };
        match TcpStream::from_std(connect.stream) {
            Ok(stream) => {
                actix_rt::spawn(session::serve(
                    stream,
                    connect.encryption,
                    connect.kind,
                    connect.client,
                    connect.period,
                    worker.clone(),
                ));
            }
            Err(error) => log::warn!(target: "session", "cannot register a client socket: {error}"),
        }
    }
}

impl Handler<RunHttpCommand> for Bucket {
    type Result = ();

    fn handle(&mut self, RunHttpCommand(command): RunHttpCommand, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            actix_rt::spawn(session::run(command, worker.clone()));
        }
    }
}

impl Handler<SetStats> for Bucket {
    type Result = ();

    fn handle(&mut self, message: SetStats, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.node.set_stats(&message.0);
        }
    }
}

impl Handler<SetMetrics> for Bucket {
    type Result = ();

    fn handle(&mut self, SetMetrics(metrics): SetMetrics, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.metrics.replace(Some(metrics));
        }
    }
}

impl Handler<Wake> for Bucket {
    type Result = ();

    fn handle(&mut self, Wake(waiters): Wake, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            waiters.iter().for_each(|waiter| worker.blocked.wake(waiter));
        }
    }
}

impl Handler<CallRoll> for Bucket {
    type Result = ();

    fn handle(&mut self, CallRoll { leader, call, reply }: CallRoll, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            let _ = reply.send(worker.blocked.pending_keys(leader, call, &worker.setup.slot_map));
        }
    }
}

impl Handler<RollReply> for Bucket {
    type Result = ();

    fn handle(&mut self, RollReply(node, call, pending): RollReply, _: &mut Context<Self>) {
        self.core.on_roll_reply(node, call, &pending, self.now());
    }
}

impl Handler<AddMonitor> for Bucket {
    type Result = ();

    fn handle(&mut self, watch: AddMonitor, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.monitors.add(watch.client, watch.feed);
        }
    }
}

impl Handler<RecordHostAction> for Bucket {
    type Result = ResponseFuture<bool>;

    fn handle(&mut self, message: RecordHostAction, _: &mut Context<Self>) -> Self::Result {
        let RecordHostAction(action, outcome) = message;
        let stored = self.worker.as_ref().map(|own| own.audit.record_from_host(action, outcome));
        Box::pin(async move { futures::future::OptionFuture::from(stored).await == Some(Ok(())) })
    }
}

impl Handler<CutOff> for Bucket {
    type Result = ();

    fn handle(&mut self, _: CutOff, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.clients.close_dependent(&self.setup.slot_map);
        }
    }
}

impl Handler<HoldWrites> for Bucket {
    type Result = ();

    fn handle(&mut self, HoldWrites(duration): HoldWrites, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.pauses.hold_writes(duration, worker.setup.steady());
        }
    }
}

impl Handler<DisconnectClients> for Bucket {
    type Result = ResponseFuture<()>;

    fn handle(&mut self, _: DisconnectClients, _: &mut Context<Self>) -> Self::Result {
        let handover = self.worker.clone().map(hand_over_clients);
        Box::pin(async move {
            futures::future::OptionFuture::from(handover).await;
        })
    }
}

impl Handler<Drain> for Bucket {
    type Result = ();

    fn handle(&mut self, _: Drain, _: &mut Context<Self>) {
        if let Some(worker) = &self.worker {
            worker.drain();
        }
    }
}
