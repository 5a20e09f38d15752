//! A hook that runs whenever an actor has emptied its mailbox.
//!
//! Actors do their I/O there, so that messages which arrive together share one write or sync.

use actix::{Actor, ActorFuture, AsyncContext, Context};
use std::pin::Pin;
use std::task::{self, Poll};

/// Calls `hook` after each run of messages, and whenever the actor's task is woken.
///
/// An actor's futures are polled in the order of their creation. Call this after starting the
/// timers, so that the hook sees their effects in the same turn.
pub(super) fn run_when_drained<A: Actor<Context = Context<A>>>(
    context: &mut Context<A>,
    hook: impl FnMut(&mut A, &mut Context<A>, &mut task::Context<'_>) + Unpin + 'static,
) {
    context.spawn(Drained(hook));
}

struct Drained<F>(F);

impl<A, F> ActorFuture<A> for Drained<F>
where
    A: Actor,
    F: FnMut(&mut A, &mut A::Context, &mut task::Context<'_>) + Unpin,
{
    type Output = ();

    fn poll(
        self: Pin<&mut Self>,
        actor: &mut A,
        context: &mut A::Context,
        task: &mut task::Context<'_>,
    ) -> Poll<()> {
        (self.get_mut().0)(actor, context, task);
        Poll::Pending
    }
}
