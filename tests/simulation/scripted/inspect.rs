//! What a scenario can observe from outside: statuses, logs, and the leaders of keys.

use super::{Cluster, TIMEOUT};
use crate::client::{http, status};
use crate::trace;
use quorate_base::slots::SlotRanges;
use quorate_cluster::map::ClusterMap;
use quorate_transport::socket::blocking::block_on;
use serde_json::Value as Json;

impl Cluster {
    /// Sends a GET request. Returns the status code and the body, or `None` if there is no
    /// response.
    pub fn http(&self, id: u16, path: &str) -> Option<(u16, String)> {
        block_on(http(id, "GET", path)).ok()
    }

    /// Returns a node's `/status`, or `None` if the node does not respond.
    pub fn status(&self, id: u16) -> Option<Json> {
        block_on(status(id)).ok()
    }

    /// Returns a node's cluster map.
    #[track_caller]
    pub fn map(&self, id: u16) -> ClusterMap {
        ClusterMap::parse(self.status(id).expect("a status")["map"].to_string().as_bytes())
            .expect("a valid map")
    }

    /// Returns the `replicas` of a node's status.
    #[track_caller]
    pub fn replicas(&self, id: u16) -> Vec<Json> {
        self.status(id).expect("a status")["replicas"].as_array().unwrap().clone()
    }

    /// Returns a counter from the `metrics` of a node's status.
    #[track_caller]
    pub fn metric(&self, id: u16, name: &str) -> u64 {
        self.status(id).expect("a status")["metrics"][name].as_u64().expect("a known metric")
    }

    /// Returns the lines that all processes of a node have logged so far.
    pub fn log(&self, id: u16) -> String {
        trace::recorded(&format!("node {id}")).join("\n")
    }

    /// Waits for a log line that contains all of `words`, and returns the line.
    #[track_caller]
    pub fn wait_for_log(&self, id: u16, words: &[&str]) -> String {
        self.wait_for(&format!("node {id} logs {words:?}"), TIMEOUT, || {
            let lines = trace::recorded(&format!("node {id}"));
            lines.into_iter().find(|line| words.iter().all(|word| line.contains(word)))
        })
    }

    /// Waits until a node reports that it is ready, which includes reaching a leader of each
    /// partition.
    #[track_caller]
    pub fn wait_ready(&self, id: u16) {
        self.wait_for(&format!("node {id} is ready"), TIMEOUT, || {
            self.check_no_exit(id);
            (self.http(id, "/health")?.1 == r#"{"status":"ready"}"#).then_some(())
        });
    }

    /// Waits until no running node has a transaction, a lock, an unconfirmed outcome or a waiter.
    #[track_caller]
    pub fn wait_idle(&self) {
        self.wait_for_all("has no transactions or locks", |status| {
            ["active", "unresolved", "lock_waiters"].iter().all(|name| status["metrics"][name] == 0)
        });
    }

    /// Waits until the Raft groups on all running nodes have stopped sending heartbeats.
    #[track_caller]
    pub fn wait_quiescent(&self) {
        self.wait_for_all("has only quiescent groups", |status| {
            status["replicas"].as_array().unwrap().iter().all(|one| one["quiescent"] == true)
        });
    }

    #[track_caller]
    fn wait_for_all(&self, predicate: &str, holds: impl Fn(&Json) -> bool) {
        for id in self.ids().into_iter().filter(|id| self.is_running(*id)) {
            self.wait_for(&format!("node {id} {predicate}"), TIMEOUT, || {
                self.status(id).filter(&holds)
            });
        }
    }

    /// Returns the number of partitions per storage class.
    pub fn partitions(&self) -> u16 {
        self.config(1).partitions()
    }

    /// Returns the partition of a key in table 0.
    pub fn partition_of(&self, key: &str) -> u16 {
        SlotRanges::new(self.partitions()).partition_of_key(key.as_bytes()).0 as u16
    }

    /// Returns the leader of a key in table 0, according to node `observer`.
    pub fn leader_of(&self, key: &str, observer: u16) -> Option<u16> {
        let (status, partition) = (self.status(observer)?, self.partition_of(key));
        self.ids().into_iter().find(|id| led_by(&status, *id).contains(&partition))
    }

    /// Returns a key of table 0 that a node leads. Waits if the node leads none.
    #[track_caller]
    pub fn key_on(&self, id: u16, prefix: &str) -> String {
        self.keys_on(id, prefix, 1).remove(0)
    }

    /// Returns `count` keys of table 0 that a node leads, in as many different partitions as
    /// possible.
    #[track_caller]
    pub fn keys_on(&self, id: u16, prefix: &str, count: usize) -> Vec<String> {
        let ranges = SlotRanges::new(self.partitions());
        let led = self.wait_for(&format!("node {id} leads a partition"), TIMEOUT, || {
            let mut led = led_by(&self.status(id)?, id);
            led.retain(|partition| *partition < ranges.partitions());
            Some(led).filter(|led| !led.is_empty())
        });
        let mut keys = (0..).map(|number| format!("{prefix}:{number}"));
        let mut key_in = |partition: &u16| {
            keys.find(|key| ranges.partition_of_key(key.as_bytes()).0 == u32::from(*partition))
                .unwrap()
        };
        led.iter().cycle().take(count).map(&mut key_in).collect()
    }

    /// Returns one key on each node, in the order of the nodes.
    #[track_caller]
    pub fn keys_everywhere(&self, prefix: &str) -> Vec<String> {
        self.ids().into_iter().map(|id| self.key_on(id, prefix)).collect()
    }
}

/// Returns the partitions that a status attributes to a leader.
fn led_by(status: &Json, leader: u16) -> Vec<u16> {
    let node = status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == leader);
    let led = node.and_then(|node| node["partitions_led"].as_array()).into_iter().flatten();
    led.map(|partition| partition.as_u64().unwrap() as u16).collect()
}
