//! Generates the requests of a round from the command table.
//!
//! Each data command of the table is equally likely. Its arguments come from its patterns in
//! `tests/differential/rows.rs`, or from its syntax in the table. A new command therefore needs no
//! entry here.
//!
//! Uniform choices would rarely make two unusual commands meet. So commands are also sorted by
//! their [`Footprint`]. A round picks one table, and one command for each of a few footprints. It
//! also searches for *rivals*: writes whose order with such a command matters. Its clients repeat
//! these commands and their rivals in different forms, and send any others.
//!
//! An intent exists for only a few milliseconds, so even rivals seldom meet one. Every third round
//! therefore has just one command and one rival, and keeps one of the two in constant commits.

use super::TABLES;
use super::model::Store;
use super::program::{Command, Form, Program};
use super::syntax::Syntax;
use crate::workloads::differential::generator::{self, DUMPED, Generator};
use crate::workloads::differential::rows::FAMILIES;
use quorate_batch::machine::{Scope, StateMachine, Transactional};
use quorate_commands::Redis;
use quorate_commands::spec::{self, ADMIN, CLUSTER_MODE, Run, Spec, WRITE};
use quorate_store::number::parse_int;
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeMap;

/// The longest argument in bytes, other than a payload. `LCS` takes quadratic time.
const ARGUMENT_BYTES_MAX: usize = 300;

/// The number of keys below which a table is filled again.
const KEYS_MIN: usize = 10;

/// The number of recent commands that are kept of each footprint.
const RECENT_MAX: usize = 32;

/// The number of commands that are generated in search of one with a given property.
const ATTEMPTS_MAX: usize = 100;

/// The number of rivals that are sought for each command of a round.
const RIVALS: usize = 2;

/// Returns the reason why the workload does not send a data command.
fn exclusion(spec: &Spec) -> Option<&'static str> {
    if spec.has(ADMIN) {
        Some("only the tools send it, with epochs, tokens and payloads of their own protocols")
    } else if spec.has(CLUSTER_MODE) {
        Some("only the cluster port accepts it, and that port has neither SELECT nor other tables")
    } else if spec.doc.group == spec::CommandGroup::Search {
        Some("the workload `search` checks it against reads of the keys")
    } else {
        None
    }
}

/// Returns the commands and subcommands that access data.
fn data_commands() -> impl Iterator<Item = &'static Spec> {
    let all = spec::all().flat_map(|spec| std::iter::once(spec).chain(spec.subcommands()));
    all.filter(|spec| matches!(spec.run, Run::Data(_)))
}

/// The keys that a command accesses. They determine how a node locks and routes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Footprint {
    /// The command takes keys, but this request has none, as in `ZUNION 0 WITHSCORES`.
    NoKeys,
    OneKey,
    SeveralKeys,
    /// The command finds further keys as it runs, as `SORT` with patterns does.
    UnnamedKeys,
    ReadsTable,
    WritesTable,
}

impl Footprint {
    fn of(command: &Command) -> Footprint {
        match (command.spec.scope(), command.keys().len()) {
            (Scope::Partition, _) => Footprint::WritesTable,
            (Scope::PartitionRead, _) => Footprint::ReadsTable,
            _ if Redis::has_dynamic_keys(&command.batch().op(0)) => Footprint::UnnamedKeys,
            (Scope::Keys, 0) => Footprint::NoKeys,
            (Scope::Keys, 1) => Footprint::OneKey,
            (Scope::Keys, _) => Footprint::SeveralKeys,
        }
    }
}

pub struct ProgramGenerator {
    rng: SeededRng,
    values: Generator,
    commands: Vec<Syntax>,
    recent: BTreeMap<Footprint, Vec<Command>>,
    /// The payload for `RESTORE`.
    payload: Vec<u8>,
}

impl ProgramGenerator {
    pub fn new(seed: u64) -> ProgramGenerator {
        let included = data_commands().filter(|spec| exclusion(spec).is_none());
        let mut generator = ProgramGenerator {
            rng: SeededRng::new(seed),
            values: Generator::new(!seed, &generator::names().collect()),
            commands: included.map(Syntax::new).collect(),
            recent: BTreeMap::new(),
            payload: Vec::new(),
        };
        // Collect some commands of each footprint.
        (0..2_000).for_each(|_| drop(generator.any(0)));
        generator
    }

    /// Returns a transaction that creates keys of every type in those of `tables` that have few
    /// keys, if there are any. Also runs it on `store`.
    pub fn fill(&mut self, store: &mut Store, tables: &[u8]) -> Option<Program> {
        let mut commands = Vec::new();
        for table in tables.iter().filter(|table| store.len(**table) < KEYS_MIN) {
            for line in FAMILIES.iter().flat_map(|family| family.setup) {
                let args = self.values.line(line);
                commands.extend(self.finish(*table, args));
            }
        }
        commands.iter().for_each(|command| drop(store.run(command)));
        (!commands.is_empty()).then_some(Program { form: Form::Transaction, commands })
    }

    /// Returns the programs of one round, which starts with the keys in `store`.
    pub fn round(&mut self, store: &mut Store, count: usize) -> Vec<Program> {
        self.payload = store.any_payload(&mut self.rng);
        let home = self.rng.pick(&TABLES);
        let mut choices = vec![Vec::new()];
        let mut footprints: Vec<Footprint> = self.recent.keys().copied().collect();
        if self.rng.one_in(3) {
            let footprint = self.rng.pick(&footprints);
            let command = self.with_footprint(footprint, home, store);
            return self.beside_commits(command, store, count);
        }
        footprints.retain(|_| self.rng.one_in(3));
        for footprint in footprints {
            let command = self.with_footprint(footprint, home, store);
            let rivals = Vec::from_iter((0..RIVALS).filter_map(|_| self.rival(store, &command)));
            choices.extend((!rivals.is_empty()).then_some(rivals));
            choices.push(vec![command]);
        }
        (0..count).map(|_| self.program(home, &choices)).collect()
    }

    /// Returns programs in which a command meets the intents of a rival, or the rival meets its intents.
    fn beside_commits(&mut self, command: Command, store: &Store, count: usize) -> Vec<Program> {
        let home = command.table;
        let (committed, lone, repeats) = match self.rival(store, &command) {
            Some(rival) if self.rng.one_in(2) => (rival, command, count / 2),
            Some(rival) => (command, rival, count / 2),
            // A flush conflicts with every command. A second one would hide a fault of the first.
            None => (command, self.with_footprint(Footprint::WritesTable, home, store), 1),
        };
        let others = Vec::from_iter(TABLES.into_iter().filter(|table| *table != home));
        let mut programs = Vec::from_iter((0..count).map(|_| {
            let table = self.rng.pick(&others);
            let write = self.write_of_one_key(table);
            Program { form: Form::Transaction, commands: vec![committed.clone(), write] }
        }));
        for _ in 0..repeats {
            programs[self.rng.below(count)] =
                Program { form: Form::Alone, commands: vec![lone.clone()] };
        }
        programs
    }

    /// Returns a recent command with this footprint, preferably one that has work to do in `store`.
    fn with_footprint(&mut self, footprint: Footprint, table: u8, store: &Store) -> Command {
        self.find(
            |this| Command { table, ..this.rng.pick(&this.recent[&footprint]) },
            |command| match footprint {
                Footprint::NoKeys => true,
                Footprint::UnnamedKeys => !store.unnamed_keys(command).is_empty(),
                _ => !store.with_keys(&command.keys()).run(command).is_error(),
            },
        )
    }

    /// Searches for a write to one of the keys that `command` accesses, such that the result
    /// depends on their order.
    fn rival(&mut self, store: &Store, command: &Command) -> Option<Command> {
        let keys = [command.keys(), store.unnamed_keys(command)].concat();
        (0..ATTEMPTS_MAX).take_while(|_| !keys.is_empty()).find_map(|_| {
            // The unnamed keys come last, and few other writes would meet them.
            let first = self.rng.below(keys.len());
            let (table, name) = self.rng.pick(&keys[first..]);
            let mut write = self.write_of_one_key(table);
            let (_, old) = write.keys().pop()?;
            *write.args[1..].iter_mut().find(|arg| **arg == old)? = name;
            (!store.with_keys(&keys).commute(command, &write)).then_some(write)
        })
    }

    /// Generates a program around one of the round's choices, which apply to the table `home`. A
    /// choice is a list of equally likely commands. An empty one stands for any command.
    fn program(&mut self, home: u8, choices: &[Vec<Command>]) -> Program {
        let form = match self.rng.below(16) {
            0..6 => Form::Alone,
            6..12 => Form::Transaction,
            12 => Form::Watched,
            13 => Form::Scripted,
            _ => Form::Script,
        };
        let mut commands = vec![self.choose(home, choices)];
        let more = if form == Form::Alone { 0 } else { self.rng.pick(&[0, 1, 1, 1, 1, 2, 5]) };
        for _ in 0..more {
            // A write to another placement makes the program commit in several steps.
            let command = match self.rng.pick(&TABLES) {
                table if table == home => self.choose(home, choices),
                table if self.rng.one_in(4) => self.any(table),
                table => self.find(|this| this.any(table), |command| command.spec.has(WRITE)),
            };
            commands.insert(self.rng.below(commands.len() + 1), command);
        }
        Program { form, commands }
    }

    fn choose(&mut self, table: u8, choices: &[Vec<Command>]) -> Command {
        match &choices[self.rng.below(choices.len())][..] {
            [] => self.any(table),
            commands => self.rng.pick(commands),
        }
    }

    fn write_of_one_key(&mut self, table: u8) -> Command {
        self.find(|this| this.any(table), |write| write.spec.has(WRITE) && write.keys().len() == 1)
    }

    /// Returns the first wanted result of `generate`, or else any result.
    fn find(
        &mut self,
        generate: impl Fn(&mut Self) -> Command,
        is_wanted: impl Fn(&Command) -> bool,
    ) -> Command {
        let found = (0..ATTEMPTS_MAX).map(|_| generate(self)).find(is_wanted);
        found.unwrap_or_else(|| generate(self))
    }

    /// Generates any command of the table.
    fn any(&mut self, table: u8) -> Command {
        loop {
            let syntax = &self.commands[self.rng.below(self.commands.len())];
            let from_row = (!self.rng.one_in(3)).then(|| self.values.request_for(&syntax.names[0]));
            let args = from_row.flatten();
            let args = args.unwrap_or_else(|| syntax.request(&mut self.values, &mut self.rng));
            let Some(command) = self.finish(table, args) else { continue };
            let recent = self.recent.entry(Footprint::of(&command)).or_default();
            if recent.len() == RECENT_MAX {
                recent.remove(0);
            }
            recent.push(command.clone());
            return command;
        }
    }

    /// Returns whether a command would set an expiry that the read-back cannot return, because Lua's
    /// numbers have 53 bits. The workload `extremes` covers such times.
    fn sets_distant_expiry(command: &Command) -> bool {
        let is_huge = |arg: &Vec<u8>| parse_int(arg).is_some_and(|number| number >= 1 << 42);
        Redis::uses_clock(&command.batch().op(0)) && command.args.iter().any(is_huge)
    }

    /// Returns the command with these arguments, if the workload may send it.
    fn finish(&self, table: u8, mut args: Vec<Vec<u8>>) -> Option<Command> {
        for arg in &mut args {
            arg.truncate(ARGUMENT_BYTES_MAX);
            if arg == DUMPED {
                arg.clone_from(&self.payload);
            }
        }
        let command = Command::new(table, args)?;
        let is_allowed = command.tables().iter().all(|table| TABLES.contains(table));
        (is_allowed && !Self::sets_distant_expiry(&command)).then_some(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::Millis;
    use quorate_resp::Value;
    use std::collections::BTreeSet;

    /// A command that only ever fails on its arguments or its key's type is not tested.
    #[test]
    fn every_data_command_succeeds_or_has_a_reason_for_its_exclusion() {
        let now = Millis(crate::machine::EPOCH_MS);
        let included = data_commands().filter(|spec| exclusion(spec).is_none());
        let mut missing: BTreeSet<String> = included.map(spec::full_name).collect();
        // This command fails on any table without an LFU policy.
        missing.remove("object|freq");
        let mut generator = ProgramGenerator::new(1);
        for _ in 0..200 {
            let mut stores = [Store::new(now), Store::eventual(now)];
            generator.fill(&mut stores[0], &[0]);
            generator.payload = stores[0].any_payload(&mut generator.rng);
            for command in (0..100).map(|_| generator.any(0)) {
                let mut replies = stores.iter_mut().map(|store| store.run(&command));
                if replies.any(|reply| !matches!(reply, Value::Error(_) | Value::Nil)) {
                    missing.remove(&spec::full_name(command.spec));
                }
            }
        }
        assert!(
            missing.is_empty(),
            "{missing:?} never succeed: add patterns to tests/differential/rows.rs, or a \
             placeholder to syntax.rs"
        );
    }

    #[test]
    fn commands_of_every_footprint_are_generated() {
        assert_eq!(ProgramGenerator::new(1).recent.len(), Footprint::WritesTable as usize + 1);
    }
}
