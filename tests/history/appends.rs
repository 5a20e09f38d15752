//! Lists that grow by APPEND on all nodes, read together by MGET, and appended to and read in
//! transactions and scripts: judged by the search for cycles.

use crate::cycles::{List, Step, Txn, judge};
use crate::dice::Dice;
use crate::harness::{Client, Cluster, PATIENCE, Protocol, StopAtEnd, eventually};
use crate::recorder::{Outcome, has, outcome};
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Does steps, each a list and a value to append, or nothing for a read. A list that is not declared has its
/// name among the arguments.
const SCRIPT: &str = "local told = {} for at = 1, #ARGV, 2 do \
    local list = KEYS[tonumber(ARGV[at]) or 0] or ARGV[at] \
    if ARGV[at + 1] == '' then table.insert(told, redis.call('get', list)) \
    else table.insert(told, redis.call('append', list, ARGV[at + 1])) end end return told";

/// What the clients of one history share.
pub struct Book<'a> {
    names: &'a [String],
    clock: AtomicU64,
    values: AtomicU64,
    answered: AtomicU64,
    stop: AtomicBool,
    /// MULTI and EXEC are there.
    exec: bool,
    /// Most transactions are scripts.
    scripts: AtomicBool,
}

impl Book<'_> {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Asks for one transaction and writes it down unless it was refused.
    fn ask(
        &self,
        client: &mut Client,
        mut steps: Vec<Step>,
        script: Option<Vec<String>>,
    ) -> Option<Txn> {
        let multi = script.is_none()
            && steps.len() > 1
            && steps.iter().any(|step| matches!(step, Step::Append(..)));
        if multi {
            let lines = std::iter::once(vec!["MULTI".to_owned()])
                .chain(steps.iter().map(|step| self.words(std::slice::from_ref(step))));
            for words in lines {
                match outcome(&words.join(" "), client.ask(&words)) {
                    Outcome::Answered(_) => {}
                    Outcome::Refused | Outcome::Unknown => return None,
                }
            }
        }
        let words = if multi {
            vec!["EXEC".to_owned()]
        } else {
            script.unwrap_or_else(|| self.words(&steps))
        };
        let called = self.now();
        let reply = client.ask(&words);
        let returned = self.now();
        match outcome(&words.join(" "), reply) {
            Outcome::Refused => None,
            Outcome::Unknown => Some(Txn { steps, called, returned: None }),
            Outcome::Answered(reply) => {
                let replies = match reply {
                    Value::Array(values) if values.len() == steps.len() => values,
                    reply if steps.len() == 1 => vec![reply],
                    reply => panic!("{words:?} was answered with {reply:?}"),
                };
                for (step, reply) in steps.iter_mut().zip(replies) {
                    match (step, reply) {
                        (Step::Append(..), Value::Int(len)) if len > 0 => {}
                        (Step::Read(_, values), reply) => *values = elements(&reply),
                        (step, reply) => panic!("{step:?} was answered with {reply:?}"),
                    }
                }
                self.answered.fetch_add(1, Ordering::Relaxed);
                Some(Txn { steps, called, returned: Some(returned) })
            }
        }
    }

    /// The command of one step, or MGET of several reads.
    fn words(&self, steps: &[Step]) -> Vec<String> {
        match steps {
            [Step::Append(list, value)] => {
                vec!["APPEND".into(), self.names[*list].clone(), format!("{value},")]
            }
            [Step::Read(list, _)] => vec!["GET".into(), self.names[*list].clone()],
            reads => {
                let names = reads.iter().map(|step| match step {
                    Step::Read(list, _) | Step::Append(list, _) => self.names[*list].clone(),
                });
                std::iter::once("MGET".to_owned()).chain(names).collect()
            }
        }
    }

    /// From now on most transactions are scripts.
    pub fn use_scripts(&self) {
        self.scripts.store(true, Ordering::Relaxed);
    }

    /// The steps as a script, which declares some of its lists.
    fn script(&self, steps: &[Step], dice: &mut Dice) -> Vec<String> {
        let (mut keys, mut args) = (Vec::new(), Vec::new());
        for step in steps {
            let (list, value) = match step {
                Step::Append(list, value) => (&self.names[*list], format!("{value},")),
                Step::Read(list, _) => (&self.names[*list], String::new()),
            };
            let is_declared = !dice.one_in(3);
            keys.extend(is_declared.then(|| list.clone()));
            args.extend([if is_declared { keys.len().to_string() } else { list.clone() }, value]);
        }
        let reads = steps.iter().all(|step| matches!(step, Step::Read(..)));
        let name = if reads && dice.one_in(2) { "EVAL_RO" } else { "EVAL" };
        [vec![name.to_owned(), SCRIPT.to_owned(), keys.len().to_string()], keys, args].concat()
    }

    /// What the dice say next.
    fn steps(&self, dice: &mut Dice) -> Vec<Step> {
        let lists: Vec<List> = (0..self.names.len()).collect();
        let append = |list| Step::Append(list, self.values.fetch_add(1, Ordering::Relaxed));
        let read = |list| Step::Read(list, Vec::new());
        let count = 2 + dice.below(lists.len() - 1);
        let some = dice.some(&lists, count);
        match dice.below(8) {
            0..3 => vec![append(some[0])],
            3 => vec![read(some[0])],
            4..6 if self.exec => {
                let steps = some.into_iter();
                steps.map(|list| if dice.one_in(2) { append(list) } else { read(list) }).collect()
            }
            6 if self.exec => {
                let list = some[0];
                vec![read(list), append(list), append(some[1]), append(list), read(list)]
            }
            _ => some.into_iter().map(read).collect(),
        }
    }

    fn client(&self, port: u16, mut dice: Dice, rest: u64) -> Vec<Txn> {
        let mut txns = Vec::new();
        let mut connection: Option<Client> = None;
        while !self.stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_micros(dice.below(rest as usize + 1) as u64));
            if connection.is_none() {
                connection = Client::connect(port, Protocol::Resp2).ok();
            }
            let Some(client) = &mut connection else { continue };
            let steps = self.steps(&mut dice);
            let is_script = self.scripts.load(Ordering::Relaxed) && !dice.one_in(4);
            let script = is_script.then(|| self.script(&steps, &mut dice));
            let asked = self.ask(client, steps, script);
            // After anything but an answer the connection may be gone or half in a transaction.
            if asked.as_ref().is_none_or(|txn| txn.returned.is_none()) {
                connection = None;
            }
            txns.extend(asked);
        }
        txns
    }

    /// Waits until so many more transactions were answered.
    #[track_caller]
    pub fn more(&self, calls: u64) {
        let before = self.answered.load(Ordering::Relaxed);
        eventually(&format!("{calls} more transactions are answered"), PATIENCE, || {
            (self.answered.load(Ordering::Relaxed) >= before + calls).then_some(())
        });
    }
}

#[track_caller]
fn elements(value: &Value) -> Vec<u64> {
    match value {
        Value::Nil => Vec::new(),
        Value::BulkString(bytes) => {
            let text = std::str::from_utf8(bytes).expect("digits and commas");
            let elements = text.split_terminator(',');
            elements.map(|element| element.parse().expect("a number")).collect()
        }
        other => panic!("a list of {other:?}"),
    }
}

/// Six clients over some lists and a fault beside them; the history ends with a read of all.
pub fn judged(
    cluster: &mut Cluster,
    names: &[String],
    fault: impl FnOnce(&mut Cluster, &Book<'_>),
) {
    let book = Book {
        names,
        clock: AtomicU64::new(1),
        values: AtomicU64::new(1),
        answered: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        exec: has(cluster, "exec"),
        scripts: AtomicBool::new(false),
    };
    let mut history = std::thread::scope(|scope| {
        let at_end = StopAtEnd(&book.stop);
        let clients: Vec<_> = (0..6u16)
            .map(|n| {
                let (book, port) = (&book, cluster.ports(n % 3 + 1).client);
                scope.spawn(move || book.client(port, Dice::new(n.into()), 1_000))
            })
            .collect();
        fault(cluster, &book);
        drop(at_end);
        let txns = clients.into_iter().flat_map(|client| client.join().expect("a client"));
        txns.collect::<Vec<Txn>>()
    });
    let mut client = cluster.connect(1);
    let last = eventually("all lists are read", PATIENCE, || {
        let steps = (0..names.len()).map(|list| Step::Read(list, Vec::new())).collect();
        book.ask(&mut client, steps, None).filter(|txn| txn.returned.is_some())
    });
    history.push(last);
    let unknown = history.iter().filter(|txn| txn.returned.is_none()).count();
    match judge(&history) {
        Ok(edges) => println!("{} transactions, {unknown} unknown, {edges} edges", history.len()),
        Err(why) => panic!("{} transactions, {unknown} unknown: {why}", history.len()),
    }
}

#[test]
fn growing_lists_show_no_cycle() {
    let mut cluster = Cluster::start();
    let names = cluster.keys_everywhere("list", 2);
    judged(&mut cluster, &names, |_, book| book.more(1_500));
}

/// Most of these run in place, ahead of the log.
#[test]
fn scripts_on_one_partition_show_no_cycle() {
    let names = ["{one}a", "{one}b", "{one}c"].map(String::from);
    judged(&mut Cluster::start(), &names, |_, book| {
        book.use_scripts();
        book.more(2_500);
    });
}

#[test]
fn growing_lists_show_no_cycle_while_nodes_pause() {
    let mut cluster = Cluster::start();
    let names = cluster.keys_everywhere("list", 2);
    judged(&mut cluster, &names, |cluster, book| {
        let mut dice = Dice::new(3);
        for _ in 0..10 {
            book.more(100);
            let node = 1 + dice.below(3) as u16;
            cluster.pause(node);
            std::thread::sleep(Duration::from_millis(20 + dice.below(300) as u64));
            cluster.resume(node);
        }
        // Long enough that the others give it up.
        cluster.pause(2);
        std::thread::sleep(Duration::from_millis(3_600));
        cluster.resume(2);
        book.more(100);
    });
}

#[test]
fn the_lists_of_survivors_show_no_cycle() {
    let mut cluster = Cluster::start_in_memory();
    let names = [cluster.keys_on(1, "list", 3), cluster.keys_on(2, "list", 3)].concat();
    judged(&mut cluster, &names, |cluster, book| {
        for _ in 0..3 {
            book.more(200);
            cluster.kill(3);
            book.more(200);
            cluster.spawn(3);
            cluster.wait_ready(3);
        }
        book.more(100);
    });
}
