//! Clients that keep writing while a scenario injects faults, and the audit of their writes.
//!
//! Each writer stays with one node. It alternates between setting a new key and incrementing its
//! own counter. An acknowledged write must be present, a rejected write must be absent, and a write
//! with an unknown outcome may be either.

use super::{Cluster, TIMEOUT, ms, show};
use crate::client::{REFUSALS, elements, number};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::run::fail;
use quorate_resp::Value;
use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// The pause between two writes of one writer.
const PAUSE: Duration = ms(20);

/// The time after which a writer abandons its connection. A machine without power closes none.
const REPLY_TIMEOUT: Duration = ms(12_000);

/// A group of running writers.
pub struct Writers<'a> {
    cluster: &'a Cluster,
    ledgers: Vec<Rc<RefCell<Ledger>>>,
    is_stopped: Rc<Cell<bool>>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Done,
    Refused,
    Unknown,
}

#[derive(Default)]
struct Ledger {
    name: String,
    /// The outcome of `SET name:n n`, indexed by `n`.
    sets: Vec<Outcome>,
    /// The last value that `INCR name` has returned, and the number of its acknowledgements.
    counter: i64,
    increments: i64,
    /// The number of increments with an unknown outcome. Each may take effect at any later time.
    unknown: i64,
    errors: Vec<String>,
}

impl Cluster {
    /// Starts two writers on each of the given nodes.
    pub fn start_writers(&self, nodes: &[u16]) -> Writers<'_> {
        let (is_stopped, mut ledgers) = (Rc::new(Cell::new(false)), Vec::new());
        for node in nodes.iter().flat_map(|node| [*node; 2]) {
            let name = format!("writer{}", crate::client::tick());
            let ledger = Rc::new(RefCell::new(Ledger { name, ..Ledger::default() }));
            self.spawn(write(node, ledger.clone(), is_stopped.clone()));
            ledgers.push(ledger);
        }
        Writers { cluster: self, ledgers, is_stopped }
    }
}

impl Writers<'_> {
    /// Waits until `count` more increments have been acknowledged.
    #[track_caller]
    pub fn wait_for_acks(&self, count: i64) {
        let total = || self.ledgers.iter().map(|ledger| ledger.borrow().increments).sum::<i64>();
        let goal = total() + count;
        self.cluster.step_until("the writers make progress", || total() >= goal);
    }

    /// Stops the writers, and checks their writes through every running node. Returns the errors
    /// that they have received.
    #[track_caller]
    pub fn audit(self) -> Vec<String> {
        let cluster = self.cluster;
        self.is_stopped.set(true);
        cluster.step_until("the writers stop", || Rc::strong_count(&self.is_stopped) == 1);
        for id in cluster.ids().into_iter().filter(|id| cluster.is_running(*id)) {
            let mut client = cluster.connect(id);
            for ledger in &self.ledgers {
                let ledger = ledger.borrow();
                let mut words = vec!["MGET".to_owned(), ledger.name.clone()];
                words.extend((0..ledger.sets.len()).map(|n| format!("{}:{n}", ledger.name)));
                let values = cluster.wait_for("the writers' keys can be read", TIMEOUT, || {
                    Some(client.query(&words)).filter(|reply| !reply.is_error())
                });
                ledger.check(elements(&values));
            }
        }
        self.ledgers.iter().flat_map(|ledger| ledger.borrow().errors.clone()).collect()
    }
}

impl Ledger {
    /// Checks the values of the counter and of the keys.
    fn check(&self, values: &[Value]) {
        self.check_counter(number(&values[0]).unwrap(), self.increments);
        for (n, (outcome, value)) in self.sets.iter().zip(&values[1..]).enumerate() {
            let is_present = *value == Value::Bulk(n.to_string().into_bytes());
            let property = match outcome {
                Outcome::Done if !is_present => "no acknowledged write is lost",
                Outcome::Refused if *value != Value::Nil => "a rejected write has no effect",
                Outcome::Unknown if !is_present && *value != Value::Nil => "values are intact",
                _ => continue,
            };
            fail(property, &format!("{}:{n} is {} after {outcome:?}", self.name, show(value)));
        }
    }

    fn check_counter(&self, value: i64, least: i64) {
        let Ledger { name, counter, increments, unknown, .. } = self;
        if !(least.max(*counter)..=least + unknown).contains(&value) {
            let detail = format!(
                "{name} is {value} after {increments} acknowledged and {unknown} unknown \
                 increments, and was {counter} before"
            );
            fail("no acknowledged write is lost or applied twice", &detail);
        }
    }

    fn classify(&mut self, reply: &std::io::Result<Value>) -> Outcome {
        let error = match reply {
            Ok(Value::Error(error)) => error.clone(),
            Ok(_) => return Outcome::Done,
            Err(error) => format!("UNKNOWN ({error})"),
        };
        trace!(self.name, "-{error}");
        let outcome = match error.split(' ').next().unwrap() {
            "UNKNOWN" => Outcome::Unknown,
            code if REFUSALS.contains(&code) => Outcome::Refused,
            _ => fail("documented error", &format!("{}: -{error}", self.name)),
        };
        self.errors.push(error);
        outcome
    }
}

async fn write(node: u16, ledger: Rc<RefCell<Ledger>>, is_stopped: Rc<Cell<bool>>) {
    let name = ledger.borrow().name.clone();
    while !is_stopped.get() {
        sleep(PAUSE).await;
        let Ok(mut connection) = Connection::open(node, CLIENT_PORT).await else { continue };
        let mut call = async |line: String| timeout(REPLY_TIMEOUT, connection.call(&line)).await?;
        while !is_stopped.get() {
            let n = ledger.borrow().sets.len();
            let reply = call(format!("SET {name}:{n} {n}")).await;
            let outcome = ledger.borrow_mut().classify(&reply);
            ledger.borrow_mut().sets.push(outcome);
            if reply.is_err() {
                break;
            }
            let reply = call(format!("INCR {name}")).await;
            ledger.borrow_mut().record_increment(&reply);
            if reply.is_err() {
                break;
            }
            sleep(PAUSE).await;
        }
    }
}

impl Ledger {
    fn record_increment(&mut self, reply: &std::io::Result<Value>) {
        match (self.classify(reply), reply) {
            (Outcome::Done, Ok(value)) => {
                let value = number(value).unwrap();
                self.counter += 1;
                self.check_counter(value, self.increments + 1);
                (self.counter, self.increments) = (value, self.increments + 1);
            }
            (Outcome::Unknown, _) => self.unknown += 1,
            _ => {}
        }
    }
}
