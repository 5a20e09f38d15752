//! The list-append workload, verified by cycle detection. Clients on all nodes extend
//! comma-separated lists with `APPEND`, read several lists with `MGET`, and mix appends and reads
//! in transactions and scripts.

use crate::cycles::{List, Step, Txn, check_history};
use crate::harness::{
    Client, Cluster, Protocol, StopOnDrop, TIMEOUT, eventually, wait_for_progress,
};
use crate::recorder::{Outcome, outcome};
use quorate_testkit::rng::SeededRng;
use redis::Value;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// A Lua script that runs a transaction's steps. Each step is two arguments: a list, and a value to
/// append or an empty string for a read. A declared list is passed as an index into `KEYS`, and an
/// undeclared list by name.
const SCRIPT: &str = "local results = {} for at = 1, #ARGV, 2 do \
    local list = KEYS[tonumber(ARGV[at]) or 0] or ARGV[at] \
    if ARGV[at + 1] == '' then table.insert(results, redis.call('get', list)) \
    else table.insert(results, redis.call('append', list, ARGV[at + 1])) end end return results";

/// State shared by the clients that record one history.
pub struct AppendWorkload<'a> {
    names: &'a [String],
    clock: AtomicU64,
    values: AtomicU64,
    answered: AtomicU64,
    stop: AtomicBool,
    /// Whether most transactions run as scripts.
    scripts: AtomicBool,
}

impl AppendWorkload<'_> {
    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Runs one transaction and returns its history record, or `None` if it certainly did not
    /// execute.
    fn run_txn(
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
                .chain(steps.iter().map(|step| self.command(std::slice::from_ref(step))));
            for args in lines {
                match outcome(&args.join(" "), client.query(&args)) {
                    Outcome::Answered(_) => {}
                    Outcome::Refused | Outcome::Unknown => return None,
                }
            }
        }
        let args = if multi {
            vec!["EXEC".to_owned()]
        } else {
            script.unwrap_or_else(|| self.command(&steps))
        };
        let called = self.now();
        let reply = client.query(&args);
        let returned = self.now();
        match outcome(&args.join(" "), reply) {
            Outcome::Refused => None,
            Outcome::Unknown => Some(Txn { steps, called, returned: None }),
            Outcome::Answered(reply) => {
                let replies = match reply {
                    Value::Array(values) if values.len() == steps.len() => values,
                    reply if steps.len() == 1 => vec![reply],
                    reply => panic!("{args:?} was answered with {reply:?}"),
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

    /// Returns the command for a single step, or an `MGET` for several reads.
    fn command(&self, steps: &[Step]) -> Vec<String> {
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

    /// Makes clients run most subsequent transactions as scripts.
    pub fn use_scripts(&self) {
        self.scripts.store(true, Ordering::Relaxed);
    }

    /// Builds a script request for `steps` that declares a random subset of its lists.
    fn script(&self, steps: &[Step], rng: &mut SeededRng) -> Vec<String> {
        let (mut keys, mut args) = (Vec::new(), Vec::new());
        for step in steps {
            let (list, value) = match step {
                Step::Append(list, value) => (&self.names[*list], format!("{value},")),
                Step::Read(list, _) => (&self.names[*list], String::new()),
            };
            let is_declared = !rng.one_in(3);
            keys.extend(is_declared.then(|| list.clone()));
            args.extend([if is_declared { keys.len().to_string() } else { list.clone() }, value]);
        }
        let reads = steps.iter().all(|step| matches!(step, Step::Read(..)));
        let name = if reads && rng.one_in(2) { "EVAL_RO" } else { "EVAL" };
        [vec![name.to_owned(), SCRIPT.to_owned(), keys.len().to_string()], keys, args].concat()
    }

    /// Generates the steps of a random transaction.
    fn steps(&self, rng: &mut SeededRng) -> Vec<Step> {
        let lists: Vec<List> = (0..self.names.len()).collect();
        let append = |list| Step::Append(list, self.values.fetch_add(1, Ordering::Relaxed));
        let read = |list| Step::Read(list, Vec::new());
        let count = 2 + rng.below(lists.len() - 1);
        let some = rng.sample(&lists, count);
        match rng.below(8) {
            0..3 => vec![append(some[0])],
            3 => vec![read(some[0])],
            4..6 => {
                let steps = some.into_iter();
                steps.map(|list| if rng.one_in(2) { append(list) } else { read(list) }).collect()
            }
            6 => {
                let list = some[0];
                vec![read(list), append(list), append(some[1]), append(list), read(list)]
            }
            _ => some.into_iter().map(read).collect(),
        }
    }

    fn client(&self, port: u16, mut rng: SeededRng, rest: u64) -> Vec<Txn> {
        let mut txns = Vec::new();
        let mut connection: Option<Client> = None;
        while !self.stop.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_micros(rng.below(rest as usize + 1) as u64));
            if connection.is_none() {
                connection = Client::connect(port, Protocol::Resp2).ok();
            }
            let Some(client) = &mut connection else { continue };
            let steps = self.steps(&mut rng);
            let is_script = self.scripts.load(Ordering::Relaxed) && !rng.one_in(4);
            let script = is_script.then(|| self.script(&steps, &mut rng));
            let recorded = self.run_txn(client, steps, script);
            // Reconnect after a failure, because the connection may be broken or still inside
            // `MULTI`.
            if recorded.as_ref().is_none_or(|txn| txn.returned.is_none()) {
                connection = None;
            }
            txns.extend(recorded);
        }
        txns
    }

    /// Waits until `calls` more transactions have succeeded.
    #[track_caller]
    pub fn wait_for_replies(&self, calls: u64) {
        wait_for_progress(&self.answered, calls, "transactions");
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

/// Runs six clients on the given lists while `fault` runs, then reads all lists and checks the
/// history.
pub fn run_and_check(
    cluster: &mut Cluster,
    names: &[String],
    fault: impl FnOnce(&mut Cluster, &AppendWorkload<'_>),
) {
    let workload = AppendWorkload {
        names,
        clock: AtomicU64::new(1),
        values: AtomicU64::new(1),
        answered: AtomicU64::new(0),
        stop: AtomicBool::new(false),
        scripts: AtomicBool::new(false),
    };
    let mut history = std::thread::scope(|scope| {
        let at_end = StopOnDrop(&workload.stop);
        let clients: Vec<_> = (0..6u16)
            .map(|n| {
                let (workload, port) = (&workload, cluster.ports(n % 3 + 1).client);
                scope.spawn(move || workload.client(port, SeededRng::new(n.into()), 1_000))
            })
            .collect();
        fault(cluster, &workload);
        drop(at_end);
        let txns = clients.into_iter().flat_map(|client| client.join().expect("a client"));
        txns.collect::<Vec<Txn>>()
    });
    let mut client = cluster.connect(1);
    let last = eventually("all lists are read", TIMEOUT, || {
        let steps = (0..names.len()).map(|list| Step::Read(list, Vec::new())).collect();
        workload.run_txn(&mut client, steps, None).filter(|txn| txn.returned.is_some())
    });
    history.push(last);
    let unknown = history.iter().filter(|txn| txn.returned.is_none()).count();
    match check_history(&history) {
        Ok(edges) => println!("{} transactions, {unknown} unknown, {edges} edges", history.len()),
        Err(reason) => panic!("{} transactions, {unknown} unknown: {reason}", history.len()),
    }
}

#[test]
fn list_appends_have_no_cycle() {
    let mut cluster = Cluster::start();
    let names = cluster.keys_everywhere("list", 2);
    run_and_check(&mut cluster, &names, |_, workload| workload.wait_for_replies(1_500));
}

#[test]
fn list_appends_have_no_cycle_during_splits_and_merges() {
    let names = ["a", "b", "c", "d", "e", "f"].map(String::from);
    run_and_check(&mut Cluster::start_elastic(""), &names, |cluster, workload| {
        cluster.repartitioner()();
        workload.use_scripts();
        cluster.repartitioner()();
    });
}

/// Most of these scripts run directly on the partition leader, before their writes are committed to
/// the log.
#[test]
fn single_partition_scripts_have_no_cycle() {
    let names = ["{one}a", "{one}b", "{one}c"].map(String::from);
    run_and_check(&mut Cluster::start(), &names, |_, workload| {
        workload.use_scripts();
        workload.wait_for_replies(2_500);
    });
}

#[test]
fn list_appends_have_no_cycle_while_nodes_pause() {
    let mut cluster = Cluster::start();
    let names = cluster.keys_everywhere("list", 2);
    run_and_check(&mut cluster, &names, |cluster, workload| {
        let mut rng = SeededRng::new(3);
        for _ in 0..10 {
            workload.wait_for_replies(100);
            let node = 1 + rng.below(3) as u16;
            cluster.pause(node);
            std::thread::sleep(Duration::from_millis(20 + rng.below(300) as u64));
            cluster.resume(node);
        }
        // Pause long enough for the other nodes to declare this node down.
        cluster.pause(2);
        std::thread::sleep(Duration::from_millis(3_600));
        cluster.resume(2);
        workload.wait_for_replies(100);
    });
}

#[test]
fn lists_on_surviving_nodes_have_no_cycle() {
    let mut cluster = Cluster::start_in_memory();
    let names = [cluster.keys_on(1, "list", 3), cluster.keys_on(2, "list", 3)].concat();
    run_and_check(&mut cluster, &names, |cluster, workload| {
        for _ in 0..3 {
            workload.wait_for_replies(200);
            cluster.kill(3);
            workload.wait_for_replies(200);
            cluster.spawn(3);
            cluster.wait_ready(3);
        }
        workload.wait_for_replies(100);
    });
}
