//! The search for a serial order of one round's requests.
//!
//! The search tries the orders that respect real time, depth first, and remembers the dead ends
//! (Wing and Gong 1993, Lowe 2017). A request with an unknown outcome may appear anywhere after its
//! start, or not at all. An order fits if the in-memory store returns the cluster's replies, and
//! ends with the cluster's keys.
//!
//! If no order fits, the round is a violation unless the store cannot predict it. The main cause is
//! time, because the partitions' clocks are known only roughly. The search therefore runs again,
//! and executes each request both at the earliest and at the latest possible time. If the two
//! results ever differ, the round is undecided.

use super::model::{Store, is_same_reply};
use super::program::{Command, Form, Program};
use crate::client::{Call, Outcome, REFUSALS, show};
use quorate_base::ids::Millis;
use quorate_batch::machine::Scope;
use quorate_commands::spec::{BLOCKING, CommandGroup};
use quorate_resp::Value;
use quorate_store::value::ValueType;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::hash::{DefaultHasher, Hash, Hasher};

/// The most requests that one search executes.
const STEPS_MAX: usize = 4_000;

/// Parts of the errors with which a cluster rejects what a single store executes. Each is a
/// difference in `docs/start/coming-from-redis.md`, and means that the command had no effect.
const REJECTIONS: [&str; 5] = [
    "they have different storage classes or placements",
    "not supported on eventual tables",
    "not supported between eventual tables and strong tables",
    "not allowed in a script or in a transaction with a script",
    "not allowed from script",
];

/// A request and its outcome.
#[derive(Clone)]
pub struct Event {
    pub program: Program,
    pub call: Call,
}

impl Event {
    /// Returns whether `other` may have taken effect while this request ran.
    fn overlaps(&self, other: &Event) -> bool {
        let (own, other) = (&self.call, &other.call);
        other.reply().is_none() || other.called < own.returned && own.called < other.returned
    }
}

#[derive(Debug, PartialEq)]
pub enum Finding {
    Serial,
    /// No order fits, but the store cannot predict the round for this reason.
    Undecided(&'static str),
    /// No order fits. The text lists the requests, and the order that got furthest.
    Violated(String),
}

/// The requests that may have taken effect between two snapshots.
pub struct Round {
    /// The events in the order of their ends, which is the likeliest serial order.
    events: Vec<Event>,
    /// The tables whose replies and keys are compared.
    tables: Vec<u8>,
    /// The earliest and the latest time on any partition's clock.
    clock: (Millis, Millis),
}

impl Round {
    pub fn new(mut events: Vec<Event>, tables: Vec<u8>, clock: (Millis, Millis)) -> Round {
        events.retain(|Event { program, call }| match &call.outcome {
            Outcome::Answered(Value::Nil) => program.form != Form::Watched,
            Outcome::Answered(reply) => !is_rejection(reply),
            Outcome::Refused => false,
            Outcome::Unknown | Outcome::Lost => program.writes(),
        });
        events.sort_by_key(|event| event.call.returned);
        Round { events, tables, clock }
    }

    /// Searches for an order that leads from the keys in `before` to those in `after`.
    pub fn judge(&self, before: &Store, after: &mut Store) -> Finding {
        let mut search = Search {
            round: self,
            after,
            order: Vec::new(),
            dead_ends: BTreeMap::new(),
            steps: 0,
            varies_clock: false,
            furthest: Default::default(),
        };
        // Most requests with unknown outcomes take no effect, so begin with orders that have few.
        let unknown = self.events.iter().filter(|event| event.call.reply().is_none()).count();
        for allowed in 0..=unknown {
            if let Err(finding) = search.start(before, allowed) {
                return finding;
            }
        }
        if let Some(reason) = self.events.iter().find_map(|event| self.unpredictable(event)) {
            return Finding::Undecided(reason);
        }
        (search.varies_clock, search.steps) = (true, 0);
        search.start(before, unknown).err().unwrap_or_else(|| Finding::Violated(search.report()))
    }

    /// Returns the reason why the store may not be able to repeat a request.
    fn unpredictable(&self, event: &Event) -> Option<&'static str> {
        let is_unknown = event.call.reply().is_none();
        event.program.commands.iter().find_map(|command| {
            let tables = command.tables();
            let compared = tables.iter().filter(|table| self.tables.contains(table)).count();
            let blocks = event.program.form == Form::Alone && command.spec.has(BLOCKING);
            // Beside an eventual table, a transaction or script may run without its `FLUSHALL`.
            let may_be_rejected = command.spec.name == "flushall"
                && event.program.commands.len() > 1
                && !self.tables.contains(&super::VARIED_TABLE);
            if compared > 0 && compared < tables.len() {
                Some("a command moves keys from or to a table that is not compared")
            } else if is_unknown
                && (Store::needs_reply(command)
                    || command.swapped_tables().is_some()
                    || may_be_rejected)
            {
                Some("only a missing reply shows the effect of a command")
            } else if blocks
                && command.spec.doc.group == CommandGroup::Type(ValueType::Stream)
                && command.position("BLOCK").is_some()
            {
                Some(
                    "a blocked stream read resolves ids and creates its consumer in separate steps",
                )
            } else {
                None
            }
        })
    }

    fn tolerance(&self) -> u64 {
        self.clock.1.0 - self.clock.0.0
    }

    /// Executes a request. Returns the store's reply to each command, or `None` for a command that
    /// the cluster has rejected.
    fn execute(&self, event: &Event, store: &mut Store) -> Vec<Option<Value>> {
        let replies = event.call.reply().and_then(|reply| event.program.replies(reply));
        let run = |(at, command): (usize, &Command)| match replies.as_ref().map(|all| all[at]) {
            Some(reply) if is_rejection(reply) => None,
            Some(reply) => Some(store.run_like(command, reply)),
            None => Some(store.run(command)),
        };
        event.program.commands.iter().enumerate().map(run).collect()
    }

    /// Describes the first of the cluster's replies to a request that differs from `expected`.
    fn mismatch(&self, event: &Event, expected: &[Option<Value>]) -> Option<String> {
        let (program, reply) = (&event.program, event.call.reply()?);
        let Some(replies) = program.replies(reply) else {
            return Some(format!("the reply is {}", show(reply)));
        };
        let mut all = program.commands.iter().zip(replies).zip(expected);
        all.find_map(|((command, reply), expected)| {
            let mut expected = expected.clone().filter(|_| self.is_compared(event, command))?;
            if program.form == Form::Script {
                round_to_doubles(&mut expected);
            }
            let is_ignored = *reply == Value::Nil
                && matches!(&expected, Value::Error(error) if error.starts_with("WRONGTYPE"))
                && self.may_wait_behind_another(event);
            (!is_ignored && !is_same_reply(command, &expected, reply, self.tolerance()))
                .then(|| format!("{command} returns {}, not {}", show(reply), show(&expected)))
        })
    }

    /// Returns whether a blocking command overlaps another one. It may then have joined a queue
    /// without finding its key empty, and ignores a later change of the key's type.
    fn may_wait_behind_another(&self, event: &Event) -> bool {
        let blocks = |event: &Event| {
            event.program.form == Form::Alone && event.program.commands[0].spec.has(BLOCKING)
        };
        let others = self.events.iter().filter(|other| other.call.called != event.call.called);
        blocks(event) && others.filter(|other| blocks(other)).any(|other| event.overlaps(other))
    }

    /// Returns whether a command's reply shows one instant of a predictable table.
    ///
    /// On their own, `DBSIZE` and `KEYS` visit the partitions in turn. They are then compared only
    /// if no write can have run meanwhile.
    fn is_compared(&self, event: &Event, command: &Command) -> bool {
        self.tables.contains(&command.table)
            && (command.spec.scope() != Scope::PartitionRead
                || event.program.form != Form::Alone
                || !self.events.iter().any(|other| other.program.writes() && event.overlaps(other)))
    }
}

/// Returns whether a reply states that a command had no effect. A read that runs after its
/// transaction can be refused on its own.
fn is_rejection(reply: &Value) -> bool {
    let Value::Error(error) = reply else { return false };
    REJECTIONS.iter().any(|part| error.contains(part))
        || error.split(' ').next().is_some_and(|code| REFUSALS.contains(&code))
}

/// Rounds the integers in a reply as Lua does, whose numbers are doubles.
fn round_to_doubles(reply: &mut Value) {
    match reply {
        Value::Int(number) => {
            let rounded = *number as f64;
            *number = if rounded < i64::MAX as f64 { rounded as i64 } else { i64::MIN };
        }
        Value::Array(all) => all.iter_mut().for_each(round_to_doubles),
        _ => {}
    }
}

/// The state of a search. Its methods return `Err` as soon as they have a finding.
struct Search<'a> {
    round: &'a Round,
    after: &'a mut Store,
    /// The indexes of the events that have been executed.
    order: Vec<usize>,
    /// For each set of executed events, the digests of the stores from which no order fits.
    dead_ends: BTreeMap<Vec<usize>, Vec<u64>>,
    steps: usize,
    /// Whether each request also runs at the latest time.
    varies_clock: bool,
    /// The longest order so far, and the reasons why it could not be continued.
    furthest: (Vec<usize>, Vec<String>),
}

impl Search<'_> {
    /// Tries the orders that have at most `unknown` requests with unknown outcomes.
    fn start(&mut self, before: &Store, unknown: usize) -> Result<(), Finding> {
        self.dead_ends.clear();
        self.extend(&mut before.at(self.round.clock.0), unknown)
    }

    /// Tries the continuations of the current order, which has led to `store`.
    fn extend(&mut self, store: &mut Store, unknown: usize) -> Result<(), Finding> {
        let round = self.round;
        let mut done = self.order.clone();
        done.sort_unstable();
        if self.dead_ends.get(&done).is_some_and(|all| all.contains(&digest(store))) {
            return Ok(());
        }
        let left = || round.events.iter().enumerate().filter(|(at, _)| !done.contains(at));
        let first_answered = left().find(|(_, event)| event.call.reply().is_some());
        let deadline = first_answered.map(|(_, event)| event.call.returned);
        if deadline.is_none() {
            self.vary_clock(None, store)?;
            let difference = store.difference(self.after, &round.tables, round.tolerance());
            self.note(difference.ok_or(Finding::Serial)?);
        }
        for (at, event) in left() {
            let is_unknown = event.call.reply().is_none();
            if deadline.is_some_and(|end| end < event.call.called) || is_unknown && unknown == 0 {
                continue;
            }
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err(Finding::Undecided("there are too many orders"));
            }
            self.vary_clock(Some(event), store)?;
            let writes = event.program.writes();
            let mut copy = writes.then(|| store.at(store.now()));
            let next = copy.as_mut().unwrap_or(store);
            if let Some(mismatch) = round.mismatch(event, &round.execute(event, next)) {
                self.note(mismatch);
                continue;
            }
            self.order.push(at);
            self.extend(next, unknown - usize::from(is_unknown))?;
            self.order.pop();
            // A read that fits here changes nothing, so running it later gains nothing.
            if !writes {
                break;
            }
        }
        let digest = digest(store);
        self.dead_ends.entry(done).or_default().push(digest);
        Ok(())
    }

    /// Ends the search if the keys, or the result of a request on them, depend on the exact time.
    fn vary_clock(&self, event: Option<&Event>, store: &Store) -> Result<(), Finding> {
        if !self.varies_clock {
            return Ok(());
        }
        let (round, tolerance) = (self.round, self.round.tolerance());
        let [mut early, mut late] = [round.clock.0, round.clock.1].map(|now| store.at(now));
        let replies_agree = event.is_none_or(|event| {
            let replies = round.execute(event, &mut early).into_iter();
            let pairs = replies.zip(round.execute(event, &mut late));
            event.program.commands.iter().zip(pairs).all(|(command, (one, other))| {
                one.zip(other).is_none_or(|(a, b)| is_same_reply(command, &a, &b, tolerance))
            })
        });
        match replies_agree && early.difference(&mut late, &round.tables, tolerance).is_none() {
            true => Ok(()),
            false => Err(Finding::Undecided("the result depends on the exact time")),
        }
    }

    /// Records why the current order cannot be continued, if no other order got further.
    fn note(&mut self, reason: String) {
        let (order, reasons) = &mut self.furthest;
        let is_answered = |at: &&usize| self.round.events[**at].call.reply().is_some();
        let answered = |order: &[usize]| order.iter().filter(is_answered).count();
        if answered(&self.order) > answered(order) {
            (*order, *reasons) = (self.order.clone(), Vec::new());
        }
        if answered(&self.order) == answered(order) && !reasons.contains(&reason) {
            reasons.push(reason);
        }
    }

    fn report(&self) -> String {
        let mut text = String::new();
        for (at, Event { program, call }) in self.round.events.iter().enumerate() {
            let outcome = call.reply().map_or_else(|| format!("{:?}", call.outcome), show);
            let (form, called, returned) = (program.form, call.called, call.returned);
            writeln!(text, "request {at}, {form:?}, from {called} to {returned}: {outcome}")
                .unwrap();
            program.commands.iter().for_each(|command| writeln!(text, "  {command}").unwrap());
        }
        let (order, reasons) = &self.furthest;
        format!("{text}after the order {order:?}: {}", reasons.join("; "))
    }
}

fn digest(store: &Store) -> u64 {
    let mut hasher = DefaultHasher::new();
    store.descriptions(&super::TABLES).hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = crate::machine::EPOCH_MS;

    fn command(line: &str) -> Command {
        Command::new(0, line.split(' ').map(Vec::from).collect()).unwrap()
    }

    fn event(line: &str, outcome: Outcome, called: u64, returned: u64) -> Event {
        let program = Program { form: Form::Alone, commands: vec![command(line)] };
        Event { program, call: Call { outcome, called, returned } }
    }

    fn int(number: i64) -> Outcome {
        Outcome::Answered(Value::Int(number))
    }

    /// Judges a round that starts without keys, and ends with those that `result` creates.
    fn judge(events: &[Event], result: &str) -> Finding {
        let [before, mut after] = [(); 2].map(|()| Store::new(Millis(NOW)));
        after.run(&command(result));
        let clock = (Millis(NOW), Millis(NOW + 1_000));
        Round::new(events.to_vec(), vec![0], clock).judge(&before, &mut after)
    }

    #[test]
    fn only_overlapping_requests_are_reordered() {
        let events = |called| [event("INCR a", int(2), 1, 3), event("INCR a", int(1), called, 5)];
        assert_eq!(judge(&events(2), "SET a 2"), Finding::Serial);
        assert!(matches!(judge(&events(4), "SET a 2"), Finding::Violated(_)));
    }

    #[test]
    fn lost_and_repeated_writes_are_detected() {
        let events = [event("INCR a", int(1), 1, 2), event("INCR a", Outcome::Unknown, 3, 4)];
        let is_violated = |result| matches!(judge(&events, result), Finding::Violated(_));
        let results = ["DEL a", "SET a 1", "SET a 2", "SET a 3"];
        assert_eq!(results.map(is_violated), [true, false, false, true]);
    }

    #[test]
    fn lost_transaction_may_have_run_without_its_flush_beside_an_eventual_table() {
        let mut lost = event("FLUSHALL", Outcome::Lost, 3, 4);
        lost.program.form = Form::Transaction;
        lost.program.commands.push(command("INCR a"));
        let events = [event("INCR a", int(1), 1, 2), lost];
        assert!(matches!(judge(&events, "SET a 2"), Finding::Undecided(_)));
    }

    #[test]
    fn only_a_key_that_may_have_expired_may_be_missing() {
        let set = |line| [event(line, Outcome::Answered(Value::Simple("OK".into())), 1, 2)];
        assert!(matches!(judge(&set("SET a 1 PX 500"), "DEL a"), Finding::Undecided(_)));
        assert!(matches!(judge(&set("SET a 1 PX 5000"), "DEL a"), Finding::Violated(_)));
    }
}
