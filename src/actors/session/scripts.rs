//! A client's calls of scripts. Those that follow each other are gathered, and served once all before them are
//! answered.

use super::guard::Guard;
use super::outcome::landed;
use super::transaction::{conclude, conclude_exec, forget_watched};
use super::{Session, catalog, convoy, place, said};
use crate::actors::bucket::{Answer, Execute, Serve};
use crate::actors::local::Local;
use crate::actors::submission::Submitted;
use quorate_acl::denials::Denial;
use quorate_base::ids::{Now, PartitionId};
use quorate_batch::flight::KEEP_BYTES_MAX;
use quorate_batch::refusal::Refusal;
use quorate_batch::{Batch, Op, OpHead, Part, Replies};
use quorate_commands::argv::{Argv, ArgvBuf};
use quorate_commands::plan::Placing;
use quorate_commands::reply::Reply;
use quorate_commands::scripts::{Callee, ScriptCommand};
use quorate_commands::spec::{self, Run, Spec};
use quorate_commands::transaction::Queue;
use quorate_pubsub::TopicKind;
use quorate_scripting::call::{CallAnswer, CallList, Notice};
use quorate_scripting::convoys::{CONVOY_CALLS_MAX, declares_key_in};
use quorate_scripting::job::CallResults;
use quorate_scripting::route::{Site, Whereabouts, next_group};
use quorate_txn::protocol::Ended;
use std::future::poll_fn;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Replies are written once they are so many bytes, or have waited for a transaction.
const WRITE_BYTES: usize = 64 << 10;

/// So many messages of scripts are published before any other client has its turn.
const NOTICES_PER_TURN: usize = 512;

/// Calls that were gathered. It is used again and keeps its buffers.
#[derive(Default)]
pub(super) struct Calls {
    /// The words of all of them.
    words: ArgvBuf,
    asked: Vec<Asked>,
    /// How many are answered.
    answered: usize,
    /// The next ones, whose scripts are found.
    list: CallList,
    /// For the batches that go to Buckets.
    spare: (Batch, Replies),
}

struct Asked {
    spec: &'static Spec,
    callee: Callee,
    words: Range<usize>,
    is_mute: bool,
}

impl Calls {
    pub(super) fn push(
        &mut self,
        spec: &'static Spec,
        callee: Callee,
        argv: Argv<'_>,
        is_mute: bool,
    ) {
        let first = self.words.argv().len();
        argv.from(0).for_each(|word| self.words.push(word));
        self.asked.push(Asked { spec, callee, words: first..first + argv.len(), is_mute });
    }

    pub(super) fn len(&self) -> usize {
        self.asked.len()
    }
}

/// Whether a request would be gathered as a call.
pub(super) fn is_call(argv: Argv<'_>, guard: &Guard) -> bool {
    spec::lookup(argv.name()).is_some_and(|spec| {
        spec.callee().is_some() && spec.admits(argv.len()) && guard.allows(spec, argv)
    })
}

fn reply_of(answer: &[u8]) -> &[u8] {
    match CallAnswer::read(answer) {
        CallAnswer::Reply(reply, _) => reply,
        _ => answer,
    }
}

/// Finds the script of a call, and appends the call to a list. `micros` is its time.
async fn resolve(
    local: &Rc<Local>,
    (spec, callee, argv): (&Spec, Callee, Argv<'_>),
    place: &Placing<'_>,
    (now, micros): (Now, u64),
    list: &mut CallList,
) -> Result<(), Vec<u8>> {
    let chance = (micros, local.seed(micros));
    {
        let cache = local.scripts.cache.borrow();
        if let Some(program) = cache.program(callee, argv.get(1), now) {
            return Ok(list.push((spec, callee), argv, program, place, chance)?);
        }
    }
    let program = Box::pin(catalog::find(local, callee, argv)).await?;
    Ok(list.push((spec, callee), argv, &program, place, chance)?)
}

/// The clocks for calls that have `begun`, once the cache can be trusted.
async fn look(local: &Rc<Local>, begun: Instant) -> (Now, u64) {
    let now = (local.setup.clock)();
    if catalog::has_lapsed(local, now) {
        Box::pin(catalog::renew(local)).await;
    }
    (now, local.micros(begun))
}

impl Session {
    /// Serves the calls that were gathered.
    pub(super) async fn call_scripts(&mut self) -> io::Result<()> {
        let Some(mut calls) = self.gathered.calls.take() else { return Ok(()) };
        let (local, begun) = (self.local.clone(), Instant::now());
        let (place, clocks) = (place(&self.state.client, &local), look(&local, begun).await);
        calls.list.restrict(self.state.guard.restrictions());
        calls.list.report_changes(self.state.reads.writing);
        for index in 0..calls.len() {
            let Asked { spec, callee, ref words, .. } = calls.asked[index];
            let argv = calls.words.argv().part(words.clone());
            if let Err(error) =
                resolve(&local, (spec, callee, argv), &place, clocks, &mut calls.list).await
            {
                self.run_list(&mut calls).await?;
                let mut reply = Vec::new();
                Reply::new(&mut reply, false).error_bytes(&error);
                self.answer_call(&mut calls, &reply).await?;
            }
        }
        self.run_list(&mut calls).await?;
        let (took, Asked { spec, words, .. }) = (begun.elapsed(), &calls.asked[0]);
        local.spend(spec, took);
        local.note_round(took, Some(spec), &self.state.client, || {
            said(calls.words.argv().part(words.clone()))
        });
        if calls.words.argv().bytes() + calls.spare.1.bytes.capacity() <= KEEP_BYTES_MAX {
            calls.words.clear();
            calls.asked.clear();
            calls.answered = 0;
            self.gathered.calls = Some(calls);
        }
        self.write_collected().await?;
        self.recycle();
        Ok(())
    }

    /// Runs the calls whose scripts are found, group by group.
    async fn run_list(&mut self, calls: &mut Calls) -> io::Result<()> {
        let (local, first, count) = (self.local.clone(), calls.answered, calls.list.ops().len());
        let about = |id: PartitionId| {
            let (bucket, is_logged) =
                (local.book.placed[id.index()], local.setup.logged[id.index()]);
            let unlogged_in = bucket.filter(|_| !is_logged);
            Whereabouts { unlogged_in, is_replicated_here: is_logged && bucket.is_some() }
        };
        while calls.answered - first < count {
            let (next, atlas) = (calls.answered - first, &local.setup.atlas);
            let group =
                next_group((&calls.list, next), &local.scripts.habits.borrow(), atlas, about);
            let locked = match group {
                (Some(site), end) if self.run_in_place(calls, site, next..end).await? => 0..0,
                // Those behind it are likely to need locks too.
                (Some(_), _) => next..count.min(next + CONVOY_CALLS_MAX),
                (None, end) => next..end,
            };
            if !locked.is_empty() {
                Box::pin(self.run_locked(calls, locked)).await?;
            }
            if self.entry.signal.is_killed() {
                return Err(super::killed());
            }
        }
        calls.list.clear();
        Ok(())
    }

    /// Has a Bucket run some calls, as far as it gets. False if the first one needs locks.
    async fn run_in_place(
        &mut self,
        calls: &mut Calls,
        site: Site,
        group: Range<usize>,
    ) -> io::Result<bool> {
        let (destination, partition) = match site {
            Site::Anywhere => (self.local.own(), PartitionId(0)),
            Site::Bucket(bucket) => (bucket, PartitionId(0)),
            Site::Leader(partition) => (self.local.book.route(partition), partition),
        };
        let (mut batch, mut replies) = std::mem::take(&mut calls.spare);
        for with_text in [false, true] {
            batch.clear();
            replies.clear();
            for index in group.clone() {
                let op = calls.list.ops().op(index);
                let op = Op { head: OpHead { partition, ..op.head }, ..op };
                match with_text && index == group.start {
                    true => CallList::introduce(&op, calls.list.text(index), &mut batch),
                    false => batch.push_op(&op),
                }
            }
            (batch, replies) = self.ask_bucket(destination, batch, replies).await?;
            if !matches!(CallAnswer::read(&replies.bytes), CallAnswer::NeedsText) {
                break;
            }
        }
        self.tell_notices(&replies).await;
        let mut done = 0;
        while done < group.len()
            && let Part::Answered(answer) = replies.part(done)
            && let CallAnswer::Reply(..) = CallAnswer::read(answer)
        {
            self.answer_call(calls, answer).await?;
            done += 1;
        }
        calls.spare = (batch, replies);
        if (1..group.len()).contains(&done) {
            // It takes long: the sockets are looked at before the rest is asked for.
            tokio::task::yield_now().await;
        }
        Ok(done > 0)
    }

    async fn ask_bucket(
        &self,
        destination: usize,
        batch: Batch,
        replies: Replies,
    ) -> io::Result<(Batch, Replies)> {
        if !self.local.is_own(destination) {
            let (answer, outcome) = oneshot::channel();
            self.local
                .book
                .execute(destination, Execute { batch, replies, answer: Answer::Session(answer) });
            return landed(outcome.await);
        }
        if self.local.submissions.submit(Submitted {
            batch,
            replies,
            slot: self.entry.slot.clone(),
        }) {
            self.local.bucket.do_send(Serve);
        }
        let served = poll_fn(|context| self.entry.slot.poll(context)).await;
        Ok((served.batch, served.replies))
    }

    /// Has some calls run under locks: together, or else one by one.
    async fn run_locked(&mut self, calls: &mut Calls, group: Range<usize>) -> io::Result<()> {
        let (mut next, mut together) = (group.start, group.len());
        // A partition that one call has already waited for in vain. Later calls do not wait again.
        let mut leaderless = None;
        while next < group.end && !self.entry.signal.is_killed() {
            if !self.out.is_empty() {
                self.write_collected().await?;
            }
            let mut list = CallList::default();
            list.extend(&calls.list, next..next + together);
            let mut failure = Vec::new();
            let is_needed =
                |id: &_| declares_key_in(&list.ops().op(0), *id, &self.local.setup.atlas);
            let arrival = match leaderless.filter(is_needed) {
                Some(partition) => Err(Ended::Refused(Refusal::NoLeader(partition))),
                None => convoy::join(&self.local, list).await,
            };
            let answers = match arrival {
                Ok(results) => self.record_writes(results),
                Err(Ended::Refused(_)) if together > 1 => {
                    together = 1;
                    continue;
                }
                Err(ended) => {
                    if let Ended::Refused(Refusal::NoLeader(partition)) = ended {
                        leaderless = Some(partition);
                    }
                    conclude(ended, &mut Reply::new(&mut failure, false), |_, _| {});
                    Replies::default()
                }
            };
            self.tell_notices(&answers).await;
            for index in 0..together {
                let answer = if failure.is_empty() { answers.get(index) } else { &failure };
                self.answer_call(calls, answer).await?;
            }
            next += together;
        }
        Ok(())
    }

    /// Records the written tables for `WAIT`, and returns the answers.
    fn record_writes(&mut self, results: CallResults) -> Replies {
        results.other_tables.iter().for_each(|table| self.state.client.written.insert(table));
        results.answers
    }

    /// Gives the next call its answer.
    async fn answer_call(&mut self, calls: &mut Calls, answer: &[u8]) -> io::Result<()> {
        let Asked { spec, is_mute, .. } = calls.asked[calls.answered];
        calls.answered += 1;
        let reply = reply_of(answer);
        self.local.note_reply(Some(spec), reply);
        if !is_mute {
            self.out.extend_from_slice(reply);
        }
        if self.out.len() >= WRITE_BYTES {
            Box::pin(self.write_collected()).await?;
        }
        Ok(())
    }

    /// Publishes and logs what scripts have said, now that they have taken effect: all of it, whatever
    /// becomes of their client.
    async fn tell_notices(&mut self, answers: &Replies) {
        let notices =
            (0..answers.len()).filter_map(|index| match CallAnswer::read(answers.get(index)) {
                CallAnswer::Reply(_, notices) => Some(notices),
                _ => None,
            });
        for (count, notice) in (1_usize..).zip(notices.flatten()) {
            let (kind, channel, message) = match notice {
                Notice::Publish(channel, message) => (TopicKind::Channel, channel, message),
                Notice::PublishToShard(channel, message) => (TopicKind::Shard, channel, message),
                Notice::Denied(reason, object) => {
                    self.local.deny(Denial::new(reason, object), "lua", &self.state.client);
                    continue;
                }
                Notice::Changed(key) => {
                    self.local.confirm_write(self.state.client.id, key);
                    continue;
                }
                Notice::Log(level, line) => {
                    use log::Level::{Debug, Info, Trace, Warn};
                    let level = [Trace, Debug, Info, Warn][usize::from(level.min(3))];
                    log::log!(target: "script", level, "{}", line.escape_ascii());
                    continue;
                }
            };
            // Both waits fail only where the Session is to end, which its next step finds too.
            let _ = Box::pin(self.catch_up()).await;
            self.local.publish(kind, channel, message);
            if self.local.is_crowded() {
                let _ = self.wait_for_arrival().await;
            }
            if count.is_multiple_of(NOTICES_PER_TURN) {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Executes a transaction that calls scripts. All of its commands on keys run under the same locks.
    pub(super) async fn exec_scripted(&mut self, queue: Queue) -> io::Result<()> {
        /// Where a command's reply comes from.
        enum From {
            Known(Vec<u8>),
            Call(usize),
            Later(&'static Spec, ArgvBuf),
        }
        self.state.redraw = true;
        let (local, mut client) = (self.local.clone(), self.state.client.clone());
        let clocks = look(&local, Instant::now()).await;
        let (mut list, mut steps) = (CallList::default(), Vec::new());
        list.restrict(self.state.guard.restrictions());
        for (spec, words) in queue.into_commands() {
            let (argv, place, next) = (words.argv(), place(&client, &local), list.ops().len());
            let mut known = Vec::new();
            let mut reply = Reply::new(&mut known, client.resp3);
            match spec.run {
                Run::Script(ScriptCommand::Call(callee)) => {
                    if let Err(error) =
                        resolve(&local, (spec, callee, argv), &place, clocks, &mut list).await
                    {
                        reply.error_bytes(&error);
                    }
                }
                // A call behind it may need it.
                Run::Script(load @ ScriptCommand::Load) => {
                    catalog::serve(&local, load, argv, &mut reply).await
                }
                Run::Data(_) => list.push_command(spec, argv, &place, local.seed(clocks.1)),
                Run::Control(_) => reply.ok(),
                _ => {
                    client.foresee(spec, argv, &local.facts());
                    steps.push(From::Later(spec, words));
                    continue;
                }
            }
            // The catalog is out of reach. The client will try again, so nothing may be done now.
            if let Some(error) = known.strip_prefix(b"-")
                && !(error.starts_with(b"ERR") || error.starts_with(b"NOSCRIPT"))
            {
                forget_watched(&mut self.state, &local);
                self.out.extend(known);
                return self.write_out().await;
            }
            steps.push(if known.is_empty() { From::Call(next) } else { From::Known(known) });
        }
        let arrival =
            convoy::run(&local, list, Some(self.state.watching.watched().collect()), true).await;
        forget_watched(&mut self.state, &local);
        let mut out = std::mem::take(&mut self.out);
        let mut reply = Reply::new(&mut out, self.state.client.resp3);
        match arrival {
            Err(ended) => conclude_exec(ended, &mut reply, |_, _| {}),
            Ok(results) => {
                let answers = self.record_writes(results);
                self.tell_notices(&answers).await;
                reply.array(steps.len());
                for step in steps {
                    match step {
                        From::Known(known) => out.extend(known),
                        From::Call(index) => out.extend(reply_of(answers.get(index))),
                        From::Later(spec, words) => {
                            self.serve_later(spec, words.argv(), &mut out).await?
                        }
                    }
                    self.admit(out.len())?;
                }
            }
        }
        self.out = out;
        self.write_out().await
    }
}
