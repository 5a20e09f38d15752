//! The collection of this node's workload from its Buckets and its LockManager.

use super::Console;
use crate::actors::messages::bucket::ReportWorkload;
use crate::actors::messages::console::CommandsCounted;
use crate::actors::router::Router;
use actix::{ActorFutureExt, AsyncContext, Context, Handler, Message, WrapFuture};
use futures::future::join_all;
use quorate_base::ids::NodeId;
use quorate_console::report::ReportRequest;
use quorate_console::workload::{CommandRates, NodeWorkload};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The Console's state for the Workload view.
#[derive(Debug, Default)]
pub(super) struct WorkloadSource {
    pub(super) router: Option<Arc<Router>>,
    commands: CommandRates,
    /// The latest request of each node that waits for the running collection. Only one collection
    /// runs at a time, so requests do not pile up behind a busy worker thread.
    requests: BTreeMap<NodeId, ReportRequest>,
}

/// Provides the router at startup.
#[derive(Message)]
#[rtype(result = "()")]
pub struct Wire(pub Arc<Router>);

impl Console {
    /// Responds to a request once the workload has been collected.
    pub(super) fn respond_with_workload(
        &mut self,
        to: NodeId,
        request: ReportRequest,
        ctx: &mut Context<Self>,
    ) {
        let Some(router) = self.workload.router.clone() else {
            return self.respond(to, &request, None, ctx);
        };
        let is_running = !self.workload.requests.is_empty();
        self.workload.requests.insert(to, request);
        if is_running {
            return;
        }
        ctx.spawn(collect(router).into_actor(self).map(|workload, console, ctx| {
            let workload = workload.map(|workload| NodeWorkload {
                now_ms: (console.clock)().wall.0,
                commands: console.workload.commands.report(),
                ..workload
            });
            for (to, request) in std::mem::take(&mut console.workload.requests) {
                console.respond(to, &request, workload.clone(), ctx);
            }
        }));
    }
}

/// Returns the sum of the actors' reports, or `None` if the node is stopping.
async fn collect(router: Arc<Router>) -> Option<NodeWorkload> {
    let mut workload = NodeWorkload::default();
    let locks = router.workers.iter().map(|worker| worker.locks.send(ReportWorkload));
    let buckets = router.buckets.iter().map(|bucket| bucket.send(ReportWorkload));
    for report in join_all(locks.chain(buckets)).await {
        workload.add(report.ok()?);
    }
    Some(workload)
}

impl Handler<Wire> for Console {
    type Result = ();

    fn handle(&mut self, Wire(router): Wire, _: &mut Context<Self>) {
        self.workload.router = Some(router);
    }
}

impl Handler<CommandsCounted> for Console {
    type Result = ();

    fn handle(&mut self, CommandsCounted(totals): CommandsCounted, _: &mut Context<Self>) {
        let now = self.now();
        self.workload.commands.record(now, totals);
    }
}
