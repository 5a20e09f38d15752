//! Clients that run transactions across nodes while a scenario injects faults.
//!
//! Each writer sets all keys to one value with `MSET`, and each reader fetches them with `MGET`.
//! Strict serialisability requires that all keys have the same value, and that a reader sees each
//! writer's values in the order in which they were written.

use super::{Client, Cluster, ms};
use crate::client::{elements, text};
use crate::connection::Connection;
use crate::plan::CLIENT_PORT;
use crate::run::fail;
use crate::trace;
use quorate_resp::Value;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

/// The pause between two commands of one client.
const PAUSE: Duration = ms(20);

/// Running writers and readers.
pub struct Load<'a> {
    cluster: &'a Cluster,
    progress: Rc<Progress>,
}

#[derive(Default)]
struct Progress {
    is_stopped: Cell<bool>,
    writes: Cell<u64>,
    reads: Cell<u64>,
    errors: RefCell<Vec<String>>,
}

impl Cluster {
    /// Starts a writer and a reader on each node. `read` is a subset of `written`.
    pub fn start_load(&self, written: &[String], read: &[String]) -> Load<'_> {
        let load = self.empty_load();
        for node in self.ids() {
            load.add_writer(node, written);
            load.add_reader(node, read);
        }
        load
    }

    /// Returns a load without clients.
    pub fn empty_load(&self) -> Load<'_> {
        Load { cluster: self, progress: Rc::default() }
    }

    /// Repeats a command while it fails with an error of a failover, and returns the first other
    /// reply. That reply must arrive by `deadline`, on the scale of [`Cluster::now`].
    ///
    /// If the node closes the connection after an absence, `client` is replaced by a new one.
    #[track_caller]
    pub fn retry_until(&self, deadline: Duration, client: &mut Client, line: &str) -> String {
        loop {
            let reply = client.call(line);
            let delay = self.now().saturating_sub(deadline);
            assert!(delay.is_zero(), "{line} returns {reply}, {delay:?} after the deadline");
            if !is_failover_error(&reply) {
                return reply;
            }
            if reply == ABSENT {
                *client = self.connect(client.node());
            }
        }
    }

    /// Asserts that each of `nodes` writes all `keys` by `deadline`.
    #[track_caller]
    pub fn assert_writable(&self, deadline: Duration, nodes: &[u16], keys: &[String]) {
        for node in nodes {
            assert_eq!(
                self.retry_until(deadline, &mut self.connect(*node), &mset(keys, "x")),
                "OK"
            );
        }
    }
}

impl Load<'_> {
    /// Starts a client that keeps setting `keys` through a node.
    pub fn add_writer(&self, node: u16, keys: &[String]) {
        let (keys, progress) = (keys.to_vec(), self.progress.clone());
        let request = move |number| mset(&keys, &format!("{node}-{number}"));
        self.add_client(node, request, move |_| progress.writes.update(|count| count + 1));
    }

    fn add_reader(&self, node: u16, keys: &[String]) {
        let (line, progress, mut newest) = (mget(keys), self.progress.clone(), BTreeMap::new());
        let check = move |reply: Value| {
            let value = |value: &Value| (*value != Value::Nil).then(|| text(value));
            let values: Vec<_> = elements(&reply).iter().map(value).collect();
            if let Err(detail) = check_values(&values, &mut newest) {
                fail("MSET is atomic and ordered", &format!("through node {node}: {detail}"));
            }
            progress.reads.update(|count| count + 1);
        };
        self.add_client(node, move |_| line.clone(), check);
    }

    /// Starts a client that sends numbered requests, and passes each successful reply to `accept`.
    fn add_client(
        &self,
        node: u16,
        request: impl Fn(u64) -> String + 'static,
        mut accept: impl FnMut(Value) + 'static,
    ) {
        let (machine, progress) = (self.cluster.machine(node), self.progress.clone());
        self.cluster.spawn(async move {
            let (mut connection, mut connected_at) = (None, trace::now());
            for number in (1..).take_while(|_| !progress.is_stopped.get()) {
                let Some(open) = &mut connection else {
                    connected_at = trace::now();
                    connection = Connection::open(node, CLIENT_PORT).await.ok();
                    sleep(PAUSE).await;
                    continue;
                };
                match open.call(&request(number)).await {
                    Ok(Value::Error(error)) if is_failover_error(&error) => {
                        progress.errors.borrow_mut().push(error);
                    }
                    Ok(Value::Error(error)) => fail("documented error", &error),
                    Ok(reply) => accept(reply),
                    Err(error) => {
                        let is_excused = machine.is_disturbed(connected_at);
                        assert!(is_excused, "node {node} has dropped a client: {error}");
                        progress.errors.borrow_mut().push("(disconnected)".into());
                        connection = None;
                    }
                }
                sleep(PAUSE).await;
            }
        });
    }

    /// Waits until `writes` more writes and `reads` more reads have succeeded.
    #[track_caller]
    pub fn wait_for_progress(&self, writes: u64, reads: u64) {
        let Progress { writes: written, reads: read, .. } = &*self.progress;
        let (writes, reads) = (written.get() + writes, read.get() + reads);
        let is_done = || written.get() >= writes && read.get() >= reads;
        self.cluster.step_until("the load makes progress", is_done);
    }

    /// Stops the clients after their current commands, and returns the errors that they received.
    #[track_caller]
    pub fn finish(self) -> Vec<String> {
        self.progress.is_stopped.set(true);
        self.cluster.step_until("the load stops", || Rc::strong_count(&self.progress) == 1);
        self.progress.errors.take()
    }
}

/// The reply to a request from before its node's absence. The node then closes the connection.
pub const ABSENT: &str = "-TRYAGAIN this node was out of contact: the command was not executed";

/// Returns whether a reply is an error that the manual allows while a node fails.
pub fn is_failover_error(reply: &str) -> bool {
    let code = reply.trim_start_matches('-').split(' ').next().unwrap();
    ["CLUSTERDOWN", "UNKNOWN", "TRYAGAIN", "LOADING"].contains(&code)
}

/// Returns the command that sets all `keys` to one value.
pub fn mset(keys: &[String], value: &str) -> String {
    keys.iter().fold("MSET".into(), |line, key| format!("{line} {key} {value}"))
}

pub fn mget(keys: &[String]) -> String {
    format!("MGET {}", keys.join(" "))
}

/// Checks that all values are equal, and not older than the last one from the same writer.
fn check_values(
    values: &[Option<String>],
    newest: &mut BTreeMap<String, u64>,
) -> Result<(), String> {
    if values.windows(2).any(|pair| pair[0] != pair[1]) {
        return Err(format!("mixed values {values:?}"));
    }
    let Some(value) = &values[0] else { return Ok(()) };
    let (writer, number) = value.split_once('-').unwrap();
    let number = number.parse().unwrap();
    match newest.insert(writer.into(), number) {
        Some(seen) if seen > number => Err(format!("{value} was read after {writer}-{seen}")),
        _ => Ok(()),
    }
}

#[test]
fn mixed_and_stale_values_are_detected() {
    let mut newest = BTreeMap::new();
    let mut is_valid = |values: [Option<&str>; 2]| {
        check_values(&values.map(|value| value.map(String::from)), &mut newest).is_ok()
    };
    assert!(is_valid([None, None]));
    assert!(is_valid([Some("1-5"), Some("1-5")]));
    assert!(!is_valid([Some("1-5"), Some("2-1")]));
    assert!(!is_valid([Some("1-5"), None]));
    assert!(is_valid([Some("2-9"), Some("2-9")]));
    assert!(!is_valid([Some("1-4"), Some("1-4")]));
}
