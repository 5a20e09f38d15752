//! Dependency tracking for a connection's pipelined commands.
//!
//! Two commands that name the same key run in the order sent, even if both are reads: otherwise the
//! first could see another client's write that the second misses. Commands with no key in common
//! may run concurrently, unless a command between them orders them. An *exclusive* command may
//! access keys that it does not name, so it overlaps with every other command.
//!
//! Operations for the same partition and destination share a *queue*. They are executed in arrival
//! order, so within a queue the earlier operation only needs to have started. A transaction has no
//! queue, so overlapping commands wait until it finishes.
//!
//! Keys are identified by hash. A collision only causes an unnecessary wait.

use hashbrown::HashMap;
use quorate_base::rules::{Rule, enabled};
use std::collections::BTreeSet;

/// The dependency graph of commands that were received together.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    commands: Vec<PipelinedCommand>,
    /// The last command that names each key hash. It already depends on the earlier commands on
    /// that key.
    latest: HashMap<u64, u32, foldhash::fast::FixedState>,
    /// The last exclusive command, which may not run concurrently with any other.
    last_exclusive: Option<u32>,
    /// The commands that may start. The earliest starts first.
    ready: BTreeSet<u32>,
}

#[derive(Debug, Default)]
struct PipelinedCommand {
    queue: Option<u64>,
    progress: CommandProgress,
    /// The number of earlier commands that this command still waits for.
    waits: u32,
    /// The commands that wait for this command.
    dependents: Vec<u32>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum CommandProgress {
    #[default]
    Waiting,
    Started,
    Done,
}

impl Pipeline {
    /// Returns an empty pipeline with space for this number of commands, with two keys each.
    pub(crate) fn with_capacity(commands: usize) -> Pipeline {
        let latest = HashMap::with_capacity_and_hasher(2 * commands, Default::default());
        Pipeline { commands: Vec::with_capacity(commands), latest, ..Pipeline::default() }
    }

    /// Appends a command that names `keys`. Returns its number, starting at 0.
    pub(crate) fn push(&mut self, queue: Option<u64>, keys: impl IntoIterator<Item = u64>) -> u32 {
        let number = self.add(queue);
        let mut before: Vec<u32> = self.last_exclusive.into_iter().collect();
        before.extend(keys.into_iter().filter_map(|key| self.latest.insert(key, number)));
        self.follow(number, before);
        number
    }

    /// Appends an exclusive command, which waits for all earlier commands and blocks all later
    /// ones.
    pub(crate) fn push_exclusive(&mut self, queue: Option<u64>) -> u32 {
        let number = self.add(queue);
        let first = self.last_exclusive.unwrap_or(0);
        self.follow(number, (first..number).collect());
        // Unlike `clear`, this takes no time in proportion to the capacity when repeated.
        self.latest = HashMap::default();
        self.last_exclusive = Some(number);
        number
    }

    /// Appends a command that has its reply already. It waits for nothing and delays nothing.
    pub(crate) fn push_done(&mut self) {
        let number = self.add(None);
        self.commands[number as usize].progress = CommandProgress::Done;
    }

    /// Returns the earliest command that may start.
    pub(crate) fn next(&self) -> Option<u32> {
        self.ready.first().copied()
    }

    /// Marks a ready command as started. Its dependents in the same queue stop waiting for it,
    /// because a queue executes in order.
    pub(crate) fn start(&mut self, number: u32) {
        let ready = self.ready.remove(&number);
        assert!(ready, "a command starts once, when it is ready");
        self.commands[number as usize].progress = CommandProgress::Started;
        let queue = self.commands[number as usize].queue;
        if queue.is_some() {
            self.release(number, |follower| follower.queue == queue);
        }
    }

    /// Marks a started command as finished, so that its remaining dependents stop waiting for it.
    pub(crate) fn end(&mut self, number: u32) {
        let command = &mut self.commands[number as usize];
        assert_eq!(
            command.progress,
            CommandProgress::Started,
            "a command finishes once, after it starts"
        );
        command.progress = CommandProgress::Done;
        self.release(number, |_| true);
    }

    fn add(&mut self, queue: Option<u64>) -> u32 {
        self.commands.push(PipelinedCommand { queue, ..PipelinedCommand::default() });
        self.commands.len() as u32 - 1
    }

    fn follow(&mut self, number: u32, mut before: Vec<u32>) {
        before.sort_unstable();
        before.dedup();
        let queue = self.commands[number as usize].queue;
        let mut waits = 0;
        if !enabled(Rule::PipelinesKeepOrder) {
            before.clear();
        }
        // A command that names a key twice must not wait for itself.
        for earlier in before.into_iter().filter(|earlier| *earlier != number) {
            let earlier = &mut self.commands[earlier as usize];
            let over = match earlier.progress {
                CommandProgress::Waiting => false,
                CommandProgress::Started => queue.is_some() && earlier.queue == queue,
                CommandProgress::Done => true,
            };
            if !over {
                earlier.dependents.push(number);
                waits += 1;
            }
        }
        self.commands[number as usize].waits = waits;
        if waits == 0 {
            self.ready.insert(number);
        }
    }

    /// Removes the dependency on command `number` from each dependent command that matches
    /// `applies`.
    fn release(&mut self, number: u32, applies: impl Fn(&PipelinedCommand) -> bool) {
        let mut followers = std::mem::take(&mut self.commands[number as usize].dependents);
        followers.retain(|&follower| {
            let command = &mut self.commands[follower as usize];
            if !applies(command) {
                return true;
            }
            command.waits -= 1;
            if command.waits == 0 {
                self.ready.insert(follower);
            }
            false
        });
        self.commands[number as usize].dependents = followers;
    }
}

#[cfg(test)]
mod tests;
