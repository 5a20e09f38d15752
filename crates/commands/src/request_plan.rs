//! Decides how a client's session must run a request, and on which partitions.
//!
//! [`plan`] routes commands from any source, including scripts and `EXEC`. A request that comes
//! directly from a client can also block, control a transaction, or exceed a limit of its node. For
//! example, `BLPOP q 5` waits for up to 5 s as a request, but returns at once inside a script.

use crate::argv::{Argv, ArgvBuf};
use crate::blocked::BlockedCall;
use crate::command::{BLOCKING, Control, Run, STREAM_BLOCKS, Spec};
use crate::fence;
use crate::plan::{Plan, plan, route_one};
use crate::routing::RoutingContext;
use crate::streams::with_block_size;
use quorate_batch::OpHead;
use quorate_store::stream::BlockSize;

/// The settings of the receiving node that affect a plan.
#[derive(Clone, Copy, Debug)]
pub struct PlanSettings {
    /// The size of a stream's new blocks.
    pub stream_block: BlockSize,
    /// The most bytes in a command that spans partitions.
    pub transaction_bytes: usize,
}

/// The way in which a Session must run a request.
pub enum RequestPlan {
    /// `MULTI`, `EXEC`, `DISCARD`, `WATCH` or `UNWATCH`.
    Control(Control),
    /// A command that may wait for data, with its timeout in ms.
    Block(BlockedCall, u64),
    /// A single operation, with these arguments instead of the client's.
    Rewritten(OpHead, ArgvBuf),
    /// A command that runs as it would from any other source.
    Run(Plan),
}

/// Returns the operation of a request that goes unchanged to the partition of its only key. This is
/// the fast path of [`plan_request`].
#[inline(always)]
pub fn route_request(spec: &Spec, argv: Argv<'_>, place: &RoutingContext<'_>) -> Option<OpHead> {
    if spec.flags & (BLOCKING | STREAM_BLOCKS) != 0 {
        return None;
    }
    route_one(spec, argv, place)
}

/// Plans a request whose arity is valid. `now_ms` returns the Unix time.
#[inline]
pub fn plan_request(
    spec: &'static Spec,
    argv: Argv<'_>,
    place: &RoutingContext<'_>,
    settings: PlanSettings,
    now_ms: impl FnOnce() -> u64,
) -> RequestPlan {
    if let Run::Control(control) = spec.run {
        return RequestPlan::Control(control);
    }
    if spec.has(BLOCKING)
        && let Some((call, ms)) = BlockedCall::new(spec, argv, place)
    {
        return RequestPlan::Block(call, ms);
    }
    if let Some(head) = route_one(spec, argv, place) {
        return match spec
            .has(STREAM_BLOCKS)
            .then(|| with_block_size(argv, settings.stream_block))
            .flatten()
        {
            Some(sized) => RequestPlan::Rewritten(head, sized),
            None => RequestPlan::Run(Plan::One(head)),
        };
    }
    let is_huge = fence::is_huge(spec, argv, now_ms);
    RequestPlan::Run(match plan(spec, argv, place) {
        Plan::One(_) | Plan::MultiPartition { .. } if is_huge => {
            Plan::Rejected(fence::HUGE_EPOCH.into())
        }
        Plan::MultiPartition { .. } if argv.bytes() > settings.transaction_bytes => {
            let (bytes, max) = (argv.bytes(), settings.transaction_bytes);
            let error = format!(
                "ERR the transaction has {bytes} bytes, over the limit of {max}: split it, or raise \
                 limits.transaction"
            );
            Plan::Rejected(error.into())
        }
        plan => plan,
    })
}
