//! A periodic timer for actors that is cheap between its ticks.
//!
//! An actor's context polls all of its futures whenever a message arrives. Polling actix's own
//! interval registers the waker again each time, which took 3% of the instructions of a replicated
//! SET. This timer checks one flag instead. Its ticks fire at the same times as actix's.

use actix::{Actor, ActorFuture, AsyncContext, Context};
use std::pin::Pin;
use std::task::{self, Poll, ready};
use std::time::Duration;
use tokio::task::coop::has_budget_remaining;
use tokio::time::{Instant, Sleep, sleep};

/// Calls `tick` once per `period`, starting one period from now. Missed ticks are made up.
pub(super) fn run_interval<A: Actor<Context = Context<A>>>(
    context: &mut Context<A>,
    period: Duration,
    tick: fn(&mut A, &mut Context<A>),
) {
    run_interval_while(context, period, |_| true, tick);
}

/// Like [`run_interval`], but the timer stops while `has_work` is false, so that an idle actor does
/// not wake its thread. The condition is checked after each tick, and whenever the actor has
/// handled its messages.
pub(super) fn run_interval_while<A: Actor<Context = Context<A>>>(
    context: &mut Context<A>,
    period: Duration,
    has_work: fn(&A) -> bool,
    tick: fn(&mut A, &mut Context<A>),
) {
    let timer = Box::pin(sleep(period));
    context.spawn(Interval { timer, has_waker: false, is_stopped: false, period, has_work, tick });
}

struct Interval<A: Actor> {
    timer: Pin<Box<Sleep>>,
    /// Whether the timer will wake the actor's task, which never changes, when it elapses.
    has_waker: bool,
    is_stopped: bool,
    period: Duration,
    has_work: fn(&A) -> bool,
    tick: fn(&mut A, &mut A::Context),
}

impl<A: Actor> ActorFuture<A> for Interval<A> {
    type Output = ();

    fn poll(
        mut self: Pin<&mut Self>,
        actor: &mut A,
        context: &mut A::Context,
        task: &mut task::Context<'_>,
    ) -> Poll<()> {
        if self.is_stopped {
            if !(self.has_work)(actor) {
                return Poll::Pending;
            }
            let next = Instant::now() + self.period;
            self.timer.as_mut().reset(next);
            self.is_stopped = false;
        } else if self.has_waker && !self.timer.is_elapsed() {
            return Poll::Pending;
        }
        loop {
            // If the task has used up its budget, tokio reschedules it and registers no waker.
            self.has_waker = has_budget_remaining();
            ready!(self.timer.as_mut().poll(task));
            (self.tick)(actor, context);
            if !(self.has_work)(actor) {
                self.is_stopped = true;
                return Poll::Pending;
            }
            let next = self.timer.deadline() + self.period;
            self.timer.as_mut().reset(next);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
    use tokio::task::coop::consume_budget;

    /// Reports each tick, and uses up the task's budget in it.
    struct Greedy(UnboundedSender<()>);

    impl Actor for Greedy {
        type Context = Context<Self>;

        fn started(&mut self, context: &mut Context<Self>) {
            run_interval(context, Duration::from_millis(20), |actor, _| {
                let mut task = task::Context::from_waker(task::Waker::noop());
                while std::pin::pin!(consume_budget()).poll(&mut task).is_ready() {}
                let _ = actor.0.send(());
            });
        }
    }

    #[test]
    fn ticks_continue_after_the_task_runs_out_of_budget() {
        actix::System::new().block_on(async {
            let (sender, mut ticks) = unbounded_channel();
            let _address = Greedy(sender).start();
            for _ in 0..5 {
                let tick = tokio::time::timeout(Duration::from_secs(30), ticks.recv());
                assert_eq!(tick.await, Ok(Some(())));
            }
        });
    }
}
