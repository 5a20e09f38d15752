//! Gives turns to the long programs that run in place in this Bucket.

use super::{Bucket, Requester};
use crate::actors::long_scripts::Listed;
use crate::actors::time_slice::{await_long_slice, long_slice};
use crate::actors::worker::WorkerState;
use actix::{AsyncContext, Context, Handler, Message};
use quorate_base::rules::{Rule, enabled};
use quorate_batch::Batch;
use quorate_partition::bucket::Executed;
use quorate_scripting::long::{LongRun, Turn, TurnStatus};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How often a program that waits for a lock or for the log checks whether it can continue.
const LOCK_POLL: Duration = Duration::from_millis(1);

/// A Bucket's long programs, each under the number with which it waits for its next turn.
#[derive(Default)]
pub(super) struct LongPrograms {
    waiting: BTreeMap<u64, LongProgram>,
    turns: u64,
}

impl std::fmt::Debug for LongPrograms {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} long programs", self.waiting.len())
    }
}

/// The turn with this number has come.
#[derive(Message)]
#[rtype(result = "()")]
struct TakeTurn(u64);

struct LongProgram {
    run: LongRun,
    requester: Requester,
    worker: Rc<WorkerState>,
    /// The time at which the sender's permit ends, if it does.
    permitted_until: Option<Instant>,
    /// The running call's index and entry, once the program has its first locks.
    listed: Option<(usize, Listed)>,
}

impl Bucket {
    /// Begins a long program, which may run for `time_max`.
    #[cold]
    pub(super) fn begin_long(
        &mut self,
        batch: Batch,
        time_max: Duration,
        requester: Requester,
        ctx: &mut Context<Self>,
    ) {
        let Some(worker) = self.worker.clone() else {
            unreachable!("a Bucket is wired before it serves")
        };
        let begun = LongRun::begin(batch, &mut self.core, &worker.scripts.evaluator.borrow());
        match begun {
            Ok(run) => {
                let permitted_until = Instant::now().checked_add(time_max);
                let program = LongProgram { run, requester, worker, permitted_until, listed: None };
                self.await_turn(program, false, ctx);
            }
            Err(executed) => self.deliver(*executed, requester),
        }
    }

    fn await_turn(&mut self, program: LongProgram, is_waiting: bool, ctx: &mut Context<Self>) {
        self.long.turns += 1;
        let (worker, own, turn) = (program.worker.clone(), ctx.address(), self.long.turns);
        self.long.waiting.insert(turn, program);
        actix_rt::spawn(async move {
            if is_waiting {
                sleep(LOCK_POLL).await;
            }
            await_long_slice(&worker).await;
            own.do_send(TakeTurn(turn));
        });
    }

    fn take_turn(&mut self, mut program: LongProgram, ctx: &mut Context<Self>) {
        let now = self.refresh_budget();
        program.run.resume_table_reads(&mut self.core, now, &mut self.out);
        self.reply_to_completed();
        let LongProgram { run, requester, worker, permitted_until, listed } = &mut program;
        let (script_time, busy_after) =
            (worker.node.limits().script_time, worker.scripts.busy_threshold());
        let status = TurnStatus {
            is_abandoned: !self.may_start(requester),
            needs_time: permitted_until.is_some_and(|until| Instant::now() >= until),
            call: listed.as_ref().map(|(_, listed)| listed.status(script_time, busy_after)),
        };
        let was_proposed = run.parked().is_some();
        let turn = run.turn(&mut self.core, (long_slice(worker), status), now, &mut self.out);
        if let Some(parked) = run.parked().filter(|_| !was_proposed)
            && enabled(Rule::LongScriptsHaveReceipts)
        {
            self.log_receipts(parked, requester);
        }
        match turn {
            Turn::Running => {
                let (index, call) = program.run.current_call();
                if program.listed.as_ref().is_none_or(|(listed, _)| *listed != index) {
                    program.listed = Some((index, self.setup.long_scripts.list(&call)));
                }
            }
            Turn::Between => program.listed = None,
            Turn::Waiting => return self.await_turn(program, true, ctx),
            Turn::Ended(executed, tally) => {
                let executed = *executed;
                program.worker.statistics.count_script_commands(&tally);
                return self.deliver(executed, program.requester);
            }
        }
        self.await_turn(program, false, ctx);
    }

    fn deliver(&mut self, executed: Executed, requester: Requester) {
        match executed {
            Executed::Done(batch, replies) => requester.reply(batch, replies),
            Executed::Parked(parked) => {
                self.park(parked, requester);
                self.reply_to_completed();
            }
        }
    }
}

impl Handler<TakeTurn> for Bucket {
    type Result = ();

    fn handle(&mut self, TakeTurn(turn): TakeTurn, ctx: &mut Context<Self>) {
        let Some(program) = self.long.waiting.remove(&turn) else {
            unreachable!("a turn comes once")
        };
        self.take_turn(program, ctx);
    }
}
