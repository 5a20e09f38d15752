//! Nodes that join, leave, change their address or stay dead while the cluster serves.

use crate::harness::{
    Client, Cluster, PARTITIONS, Protocol, REPLICATED, StopOnDrop, TIMEOUT, dial, eventually, http,
    read_some, run,
};
use crate::operations::{admin, admin_ok};
use crate::server::{info_number, pause_with};
use serde_json::Value as Json;
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

/// The time within which all moves must finish.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

const KEYS: usize = 600;

/// Returns the configuration with the given nodes, and `more` appended.
pub fn yaml_of(cluster: &Cluster, nodes: &[u16], more: &str) -> String {
    let is_listed = |line: &&str| {
        !line.starts_with("  - { id: ")
            || nodes.iter().any(|id| line.contains(&format!("id: {id},")))
    };
    let text = cluster.yaml(cluster.name(), PARTITIONS);
    text.lines().filter(is_listed).map(|line| format!("{line}\n")).collect::<String>() + more
}

/// Starts a node with `--join`, and with a file that lists all nodes so far.
fn spawn_joining(cluster: &mut Cluster, id: u16, through: u16, more: &str) {
    let all: Vec<u16> = cluster.ids().collect();
    cluster.write(&format!("node-{id}.yaml"), &yaml_of(cluster, &all, more));
    let address = format!("127.0.0.1:{}", cluster.ports(through).peer);
    cluster.spawn_customised(id, |command| _ = command.args(["--join", &address]));
}

pub fn join(cluster: &mut Cluster, through: u16, more: &str) -> u16 {
    let id = cluster.add_ports();
    spawn_joining(cluster, id, through, more);
    cluster.wait_ready(id);
    id
}

pub fn map(cluster: &Cluster, id: u16) -> Json {
    eventually("the node reports its map", TIMEOUT, || {
        Some(cluster.status(id)?.get("map")?.clone())
    })
}

/// Returns the partitions of which a node has a replica, according to the node itself.
pub fn held(cluster: &Cluster, id: u16) -> Option<BTreeSet<u64>> {
    Some(
        cluster.status(id)?["replicas"]
            .as_array()?
            .iter()
            .filter_map(|one| one["id"].as_u64())
            .collect(),
    )
}

/// Waits until the nodes are the only members, no move is in progress, and their numbers of replicas
/// differ by at most one and add up to `replicas`.
pub fn wait_balanced(cluster: &Cluster, nodes: &[u16], replicas: usize) {
    eventually("the replicas are balanced", SETTLE_TIMEOUT, || {
        let map = &cluster.status(nodes[0])?["map"];
        let is_moving = map["placement"].as_array()?.iter().any(|one| one["moving"].is_object());
        let counts = nodes.iter().map(|id| Some(held(cluster, *id)?.len()));
        let counts: Vec<usize> = counts.collect::<Option<_>>()?;
        let is_even = counts.iter().max()? - counts.iter().min()? <= 1;
        let is_complete = map["members"].as_object()?.len() == nodes.len();
        (is_complete && !is_moving && is_even && counts.iter().sum::<usize>() == replicas)
            .then_some(())
    });
}

/// Waits until `admin status` exits with 0.
pub fn wait_healthy(cluster: &Cluster) {
    eventually("the cluster is healthy", SETTLE_TIMEOUT, || {
        (admin(cluster, &["status"]).0 == Some(0)).then_some(())
    });
}

/// Connects to a node, and selects a table.
pub fn on_table(cluster: &Cluster, id: u16, table: u8) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    client
}

pub fn fill(client: &mut Client) {
    let writes: Vec<String> = (0..KEYS).map(|key| format!("SET key:{key} {key}")).collect();
    assert!(client.pipeline(&writes).iter().all(|reply| reply == "OK"));
}

pub fn assert_filled(client: &mut Client) {
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key:{key}")).collect();
    let expected: Vec<_> = (0..KEYS).map(|key| Some(key.to_string())).collect();
    assert_eq!(eventually("the keys can be read", TIMEOUT, || client.mget(&keys).ok()), expected);
}

/// Returns the keys of `fill` that one complete `SCAN` finds.
fn scan(client: &mut Client) -> BTreeSet<String> {
    scan_with(client, || ())
}

/// Like [`scan`], but calls `between_pages` before it continues with a cursor.
fn scan_with(client: &mut Client, mut between_pages: impl FnMut()) -> BTreeSet<String> {
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = client.query(&["SCAN", &cursor, "MATCH", "key:*", "COUNT", "20"]).unwrap();
        let keys: Vec<String>;
        (cursor, keys) = redis::from_redis_value(reply).unwrap();
        found.extend(keys);
        if cursor == "0" {
            return found;
        }
        between_pages();
    }
}

/// Runs writes, transactions, scripts and scans until `stop` is set. Any error fails the test.
pub fn work_without_errors(mut client: Client, name: &str, stop: &AtomicBool) {
    let script = "redis.call('INCR',KEYS[1])return(redis.call('INCR',KEYS[2]))";
    for round in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let (one, other) = (format!("{name}:{}", round % 7), format!("{name}:x{}", round % 5));
        assert_eq!(client.call(&format!("INCR {name}")), round.to_string());
        assert_eq!(client.call(&format!("MSET {one} {round} {other} {round}")), "OK");
        assert_eq!(client.call(&format!("EVAL {script} 2 {one} {other}")), (round + 1).to_string());
        assert_eq!(client.mget(&[&one, &other]).unwrap(), vec![Some((round + 1).to_string()); 2]);
        if round % 20 == 0 {
            assert_eq!(scan(&mut client).len(), KEYS);
        }
    }
}

#[test]
fn clients_see_no_errors_while_nodes_join_and_leave() {
    let mut cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    let (mut blocked, mut subscriber) = (cluster.connect(3), cluster.connect(3));
    blocked.send(&["BLPOP", "queue", "0"]);
    subscriber.call("SUBSCRIBE news");
    assert_eq!(cluster.connect(1).call("ACL SETUSER early on >secret +ping"), "OK");
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        let early = cluster.connect(3);
        scope.spawn(move || work_without_errors(early, "early", stop));
        let four = join(&mut cluster, 2, "");
        let late = cluster.connect(four);
        scope.spawn(move || work_without_errors(late, "late", stop));
        join(&mut cluster, four, "");
        wait_balanced(&cluster, &[1, 2, 3, 4, 5], 36);
        admin_ok(&cluster, &["moves", "wait"]);
        // Node 1 has led the partition of the map and the users.
        let out = admin_ok(&cluster, &["decommission", "1", "2"]);
        assert!(out.ends_with("update the configuration file, and delete the old data\n"), "{out}");
        wait_balanced(&cluster, &[3, 4, 5], 36);
    });
    assert!([1, 2].map(|id| cluster.process(id).wait().success()) == [true; 2]);
    let mut client = cluster.connect(5);
    assert_filled(&mut client);
    assert_eq!(client.call("RPUSH queue job"), "1");
    assert!(blocked.next(TIMEOUT).unwrap().contains("job"));
    assert_eq!(client.call("PUBLISH news hello"), "1");
    assert!(subscriber.next(TIMEOUT).unwrap().contains("hello"));
    assert_eq!(client.call("AUTH early secret"), "OK");
    assert!(admin_ok(&cluster, &["status"]).starts_with("Healthy: all 3 nodes are up"));
    admin_ok(&cluster, &["status", "--verify"]);
}

#[test]
fn rebalance_during_a_scan_misses_no_key_and_leaves_no_moved_key() {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    fill(&mut client);
    let mut pages = 0;
    let found = scan_with(&mut client, || {
        pages += 1;
        if pages == 5 {
            join(&mut cluster, 1, "");
            wait_balanced(&cluster, &[1, 2, 3, 4], 36);
        }
    });
    assert!(pages > 5 && found.len() == KEYS, "{} keys in {pages} pages", found.len());
    eventually("each key is stored three times", TIMEOUT, || {
        (stored_keys(&cluster, &[1, 2, 3, 4], |_| true)? == 3 * KEYS as u64).then_some(())
    });
}

#[test]
fn cluster_survives_the_loss_of_a_zone_and_keeps_its_third_zone() {
    let mut cluster = Cluster::new(4);
    let mut yaml = yaml_of(&cluster, &[1, 2, 3, 4], "");
    for (id, zone) in (1..).zip(["a", "a", "b", "c"]) {
        yaml = yaml.replace(&format!("{{ id: {id},"), &format!("{{ id: {id}, zone: {zone},"));
    }
    cluster.write("cluster.yaml", &yaml);
    cluster.start_all();
    fill(&mut cluster.connect(3));
    let (code, _, error) = admin(&cluster, &["decommission", "4"]);
    assert!(code == Some(1) && error.contains("zone a would hold a quorum"), "{error}");
    [1, 2].into_iter().for_each(|id| cluster.kill(id));
    assert_filled(&mut cluster.connect(3));
}

#[test]
fn commands_name_a_missing_node_instead_of_waiting_for_it() {
    let mut cluster = Cluster::new(4);
    cluster.start_all();
    cluster.kill(3);
    let (code, _, error) = admin(&cluster, &["decommission", "2"]);
    assert!(code == Some(1) && error.contains("restart or replace node 3 first"), "{error}");
    let (code, out, error) = admin(&cluster, &["moves", "wait"]);
    assert!(out.contains("Not responding: node 3."), "{out}");
    assert!(code == Some(1) && error.contains("the replicas on node 3 are unavailable"), "{error}");
}

#[test]
fn removed_node_is_refused_when_it_returns_with_its_data() {
    let mut cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    join(&mut cluster, 1, "");
    cluster.kill(2);
    admin_ok(&cluster, &["decommission", "2"]);
    wait_balanced(&cluster, &[1, 3, 4], 36);
    // The peers refuse the first start. The second one does not need them.
    for _ in 0..2 {
        let earlier = cluster.log(2).len();
        cluster.spawn(2);
        assert!(!cluster.process(2).wait().success());
        // Other threads may still log between the error and the exit.
        let log = &cluster.log(2)[earlier..];
        assert!(log.contains("has been removed") && log.contains("a new --id and --join"), "{log}");
        cluster.kill(2);
    }
    fs::remove_dir_all(cluster.data(2)).unwrap();
    spawn_joining(&mut cluster, 2, 1, "");
    assert!(!cluster.process(2).wait().success());
    cluster.wait_log(2, &["ids are never reused: choose a new id, such as 5"]);
    assert_filled(&mut cluster.connect(4));
}

#[test]
fn moved_partition_does_not_return_from_the_shared_log() {
    let mut cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    admin_ok(&cluster, &["snapshot"]);
    fill(&mut cluster.connect(1));
    join(&mut cluster, 1, "");
    wait_balanced(&cluster, &[1, 2, 3, 4], 36);
    let before = held(&cluster, 1).unwrap();
    let snapshots = || fs::read_dir(cluster.data(1).join("snapshots")).unwrap().flatten();
    let partition = |file: fs::DirEntry| file.file_name().to_string_lossy()[..5].parse().unwrap();
    eventually("the snapshots of moved partitions are deleted", TIMEOUT, || {
        snapshots().map(partition).all(|id| before.contains(&id)).then_some(())
    });
    cluster.kill(1);
    assert_eq!(cluster.connect(2).call("PING"), "PONG");
    eventually("the keys are deleted", TIMEOUT, || {
        (cluster.connect(2).call("FLUSHALL") == "OK").then_some(())
    });
    cluster.spawn(1);
    cluster.wait_ready(1);
    assert_eq!(held(&cluster, 1).unwrap(), before);
    // Node 1 receives the partitions again, and must not mix them with its old records.
    admin_ok(&cluster, &["decommission", "4"]);
    cluster.kill(1);
    cluster.spawn(1);
    cluster.wait_ready(1);
    wait_balanced(&cluster, &[1, 2, 3], 36);
    eventually("node 1 holds no key", TIMEOUT, || {
        cluster.status(1)?["replicas"].as_array()?.iter().all(|one| one["items"] == 0).then_some(())
    });
}

#[test]
fn node_changes_its_address_and_is_replaced_without_a_restart_elsewhere() {
    let mut cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    let is_listed = |cluster: &Cluster, id: u16| {
        let peer = cluster.ports(id).peer;
        eventually("the peers know the new address", TIMEOUT, || {
            let status = cluster.status(1)?;
            let is_linked = status["unreachable"].as_array()?.is_empty();
            (is_linked && status["map"]["members"][id.to_string()]["node"]["peer"] == peer)
                .then_some(())
        });
    };
    cluster.kill(3);
    cluster.change_ports(3);
    cluster.write("node-3.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    cluster.spawn(3);
    is_listed(&cluster, 3);
    assert_filled(&mut cluster.connect(3));

    cluster.kill(2);
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.change_ports(2);
    cluster.wait_log(1, &["lost node 2"]);
    spawn_joining(&mut cluster, 2, 1, "");
    is_listed(&cluster, 2);
    eventually("the replacement has caught up", TIMEOUT, || {
        (admin(&cluster, &["status"]).0 == Some(0)).then_some(())
    });
    cluster.kill(1);
    assert_filled(&mut cluster.connect(2));
}

#[test]
fn replicas_of_a_dead_node_are_rebuilt_elsewhere() {
    let mut cluster = Cluster::new(4);
    cluster
        .write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3, 4], "moves: { rebuild_after: 3s }\n"));
    cluster.start_all();
    fill(&mut cluster.connect(1));
    cluster.kill(1);
    eventually("the other nodes hold everything", SETTLE_TIMEOUT, || {
        let (_, out, _) = admin(&cluster, &["status"]);
        let is_complete = (2..=4).all(|id| held(&cluster, id).is_some_and(|held| held.len() == 12));
        (is_complete && out.contains("Dead: node 1.") && !out.contains("Moves left")).then_some(())
    });
    cluster.pause(2);
    assert_filled(&mut cluster.connect(3));
    cluster.resume(2);
    cluster.spawn(1);
    wait_balanced(&cluster, &[1, 2, 3, 4], 36);
}

#[test]
fn drain_moves_leaders_and_clients_but_protects_the_quorum() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert_eq!(client.call("PING"), "PONG");
    admin_ok(&cluster, &["transfer-leader", "5", "1"]);
    admin_ok(&cluster, &["drain", "1"]);
    let status = cluster.status(1).unwrap();
    assert!(status["replicas"].as_array().unwrap().iter().all(|one| one["role"] == "follower"));
    assert_eq!(
        (status["health"].as_str(), held(&cluster, 1).unwrap().len()),
        (Some("drained"), 12)
    );
    assert_eq!(http(cluster.ports(1).http, "/readyz").unwrap().0, 503);
    eventually("the client is disconnected", TIMEOUT, || client.query(&["PING"]).err());
    for (args, reason) in [
        (["drain", "2"], "stopping node 2 would leave 1 of the 3 replicas of partition 0"),
        (["decommission", "2"], "needs 3 nodes, but only 2 would be available: add or replace"),
    ] {
        let (code, _, error) = admin(&cluster, &args);
        assert!(code == Some(1) && error.contains(reason), "{error}");
    }
    admin_ok(&cluster, &["undrain", "1"]);
    admin_ok(&cluster, &["moves", "wait"]);
    assert_eq!(
        cluster.status(1).unwrap()["nodes"][0]["partitions_led"].as_array().unwrap().len(),
        4
    );
    assert_eq!(http(cluster.ports(1).http, "/readyz").unwrap().0, 200);
}

#[test]
fn drain_answers_a_paused_client_when_the_pause_ends() {
    let cluster = Cluster::start();
    let (mut paused, mut idle) = pause_with(&cluster, &["INCR n"]);
    admin_ok(&cluster, &["drain", "1"]);
    eventually("the idle client is disconnected", TIMEOUT, || idle.query(&["PING"]).err());
    assert_eq!(cluster.connect(2).call("EXISTS n"), "0");
    let mut operator = cluster.connect(1);
    assert_eq!(info_number(&mut operator, "blocked_clients"), Some(1));
    assert_eq!(operator.call("CLIENT UNPAUSE"), "OK");
    assert_eq!(paused.next(TIMEOUT).unwrap(), "1");
    assert!(paused.query(&["PING"]).is_err());
}

#[test]
fn drain_delivers_the_replies_of_a_client_that_keeps_sending() {
    let cluster = Cluster::start();
    let (mut slow, mut idle) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(idle.call("SETRANGE large 1000000 x"), "1000001");
    slow.send(&["GET", "large"]);
    slow.send(&["INCR", "n"]);
    slow.send(&["BLPOP", "missing", "0"]);
    eventually("both commands have run", TIMEOUT, || (idle.call("EXISTS n") == "1").then_some(()));
    admin_ok(&cluster, &["drain", "1"]);
    eventually("the idle client is disconnected", TIMEOUT, || idle.query(&["PING"]).err());
    slow.send(&["PING"]);
    assert!(slow.next(TIMEOUT).unwrap().contains('x'));
    assert_eq!(slow.next(TIMEOUT).unwrap(), "1");
}

#[test]
fn moves_can_be_paused_cancelled_and_resumed_under_heavy_writes() {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let keys: Vec<String> = (0..240).map(|key| format!("large:{key}")).collect();
    client.mset_all(&keys, &"x".repeat(100_000)).unwrap();
    admin_ok(&cluster, &["moves", "pause"]);
    admin_ok(&cluster, &["moves", "rate", "64KiB"]);
    join(&mut cluster, 1, "");
    eventually("the plan is shown", TIMEOUT, || {
        let out = admin(&cluster, &["status"]).1;
        (out.contains("Moves left: 9") && out.contains("Moves are paused")).then_some(())
    });
    assert_eq!(held(&cluster, 4).unwrap().len(), 0);
    admin_ok(&cluster, &["moves", "resume"]);
    cluster.wait_log(4, &["receiving partition"]);
    admin_ok(&cluster, &["moves", "cancel"]);
    eventually("the copies are deleted", TIMEOUT, || held(&cluster, 4)?.is_empty().then_some(()));

    admin_ok(&cluster, &["moves", "rate", "64MiB"]);
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            for keys in keys.chunks(10).cycle().take_while(|_| !stop.load(Ordering::Relaxed)) {
                // On an overloaded machine, a write may time out.
                let _ = client.mset_all(keys, &"y".repeat(20_000));
            }
        });
        admin_ok(&cluster, &["moves", "resume"]);
        wait_balanced(&cluster, &[1, 2, 3, 4], 36);
    });
}

#[test]
fn join_needs_the_secret_and_the_same_tables() {
    let secret = "secret: correct-horse-battery-staple\n";
    let mut cluster = Cluster::start_with(secret);
    let id = cluster.add_ports();
    for (attempt, more) in (1..).zip(["", "secret: wrong-horse-battery-staple\n"]) {
        spawn_joining(&mut cluster, id, 1, more);
        eventually("the join fails", TIMEOUT, || {
            (cluster.log(id).matches("`secret` and `tls` match").count() >= attempt).then_some(())
        });
        cluster.kill(id);
    }
    fs::remove_dir_all(cluster.data(id)).ok();
    spawn_joining(
        &mut cluster,
        id,
        1,
        &format!("{secret}tables: [{{ index: 1, durability: interval }}]\n"),
    );
    assert!(!cluster.process(id).wait().success());
    cluster.wait_log(id, &["differs in durability of table 1: 'interval' on the new node"]);
    cluster.kill(id);
    assert!(!cluster.log(1).contains("node 4 is joining"));
    spawn_joining(&mut cluster, id, 1, secret);
    cluster.wait_log(1, &["node 4 is active"]);
    cluster.wait_log(id, &["installed snapshot"]);
}

/// An in-memory table, two eventual tables whose writes reach all replicas, and an unreplicated one.
pub const MIXED_TABLES: &str = "tables:
  - { index: 1, replicas: 1, durability: none }
  - { index: 2, mode: eventual, replicas: 2, write: 2, conflict: merge }
  - { index: 3, replicas: 1 }
  - { index: 4, mode: eventual, replicas: 2, write: 2, conflict: merge, durability: none }
";

/// Counts, and writes and deletes keys in an eventual table until `stop` is set. Any error fails the
/// test.
fn count_without_errors(mut client: Client, stop: &AtomicBool) {
    for round in (1..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        for key in (0..8).map(|key| format!("counter:{key}")) {
            assert_eq!(client.call(&format!("INCR {key}")), round.to_string());
        }
        assert_eq!(client.call(&format!("SET short:{round} 1")), "OK");
        assert_eq!(client.call(&format!("DEL short:{round}")), "1");
    }
}

#[test]
fn eventual_and_in_memory_tables_move_without_errors() {
    let mut cluster = Cluster::start_with(MIXED_TABLES);
    (1..=4).for_each(|table| fill(&mut on_table(&cluster, 1, table)));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        let [in_memory, merged, unlogged] = [1, 2, 4].map(|table| on_table(&cluster, 3, table));
        scope.spawn(move || work_without_errors(in_memory, "work", stop));
        scope.spawn(move || count_without_errors(merged, stop));
        scope.spawn(move || count_without_errors(unlogged, stop));
        join(&mut cluster, 1, MIXED_TABLES);
        wait_balanced(&cluster, &[1, 2, 3, 4], 36 + 72);
        join(&mut cluster, 1, MIXED_TABLES);
        admin_ok(&cluster, &["decommission", "1", "2"]);
        wait_balanced(&cluster, &[3, 4, 5], 36 + 72);
    });
    (1..=4).for_each(|table| assert_filled(&mut on_table(&cluster, 5, table)));
    wait_for_tombstones(&cluster, &[3, 4, 5], 2 * (KEYS as u64 + 8));
    wait_healthy(&cluster);
    admin_ok(&cluster, &["status", "--verify"]);
    // The logs of the moves are gone, so a restart loses the node's share of the in-memory table.
    cluster.kill(4);
    cluster.spawn(4);
    eventually("node 4 serves again", TIMEOUT, || {
        let keys = on_table(&cluster, 3, 1).call("DBSIZE").parse::<usize>().ok()?;
        assert!((1..KEYS).contains(&keys), "{keys}");
        Some(())
    });
    assert_filled(&mut on_table(&cluster, 3, 2));
}

/// Returns the number of keys, including tombstones, that the nodes store in the selected partitions.
fn stored_keys(cluster: &Cluster, nodes: &[u16], is_selected: fn(u64) -> bool) -> Option<u64> {
    let count = |id: &u16| -> Option<u64> {
        let status = cluster.status(*id)?;
        let replicas = status["replicas"].as_array()?.iter();
        let selected = replicas.filter(|one| one["id"].as_u64().is_some_and(is_selected));
        selected.map(|one| one["items"].as_u64()).sum()
    };
    nodes.iter().map(count).sum()
}

/// Returns whether a partition holds the eventual tables of `MIXED_TABLES`.
fn is_eventual(partition: u64) -> bool {
    matches!(partition, 24..48 | 60..)
}

/// Waits until the eventual tables of `MIXED_TABLES` store two records per key, and no tombstone.
fn wait_for_tombstones(cluster: &Cluster, nodes: &[u16], keys: u64) {
    eventually("the tombstones are collected", SETTLE_TIMEOUT, || {
        (stored_keys(cluster, nodes, is_eventual)? == 2 * keys).then_some(())
    });
}

#[test]
fn restarted_node_commits_in_partitions_that_moved_in_memory() {
    let tables = "tables: [{ index: 1, replicas: 1, durability: none }]\n";
    let mut cluster = Cluster::start_with(tables);
    join(&mut cluster, 1, tables);
    wait_balanced(&cluster, &[1, 2, 3, 4], 36 + 12);
    cluster.kill(2);
    cluster.spawn(2);
    cluster.wait_ready(2);
    eventually("a transaction over all partitions commits", TIMEOUT, || {
        (cluster.connect(2).call("FLUSHALL") == "OK").then_some(())
    });
}

/// Restarts each group of nodes in turn, with or without their disks, and checks that the cluster is
/// healthy only once these nodes have all keys of an eventual table again.
fn check_refills(durability: &str, restarts: &[(&[u16], bool)]) {
    let tables = format!("tables: [{{ index: 1, mode: eventual, durability: {durability} }}]\n");
    let mut cluster = Cluster::start_with(&tables);
    let is_filled =
        |cluster: &Cluster, id| stored_keys(cluster, &[id], |_| true) >= Some(KEYS as u64);
    fill(&mut on_table(&cluster, 1, 1));
    eventually("all nodes have the keys", TIMEOUT, || {
        cluster.ids().all(|id| is_filled(&cluster, id)).then_some(())
    });
    let (stop, mut client) = (AtomicBool::new(false), on_table(&cluster, 1, 1));
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        // Writes postpone the repairs, which would otherwise finish before the first status.
        scope.spawn(move || {
            let writes: Vec<String> = (0..100).map(|key| format!("SET key:{key} {key}")).collect();
            while !stop.load(Ordering::Relaxed) {
                client.pipeline(&writes);
                std::thread::sleep(Duration::from_millis(100));
            }
        });
        for &(nodes, loses_disk) in restarts {
            nodes.iter().for_each(|id| cluster.kill(*id));
            for &id in nodes {
                if loses_disk {
                    fs::remove_dir_all(cluster.data(id)).unwrap();
                }
                cluster.spawn(id);
            }
            wait_healthy(&cluster);
            nodes.iter().for_each(|id| assert!(is_filled(&cluster, *id), "node {id} lacks keys"));
        }
    });
}

#[test]
fn status_waits_for_the_refill_of_an_eventual_table_in_memory() {
    check_refills("none", &[(&[2, 3], false), (&[2], true)]);
}

#[test]
fn status_waits_for_the_refill_of_a_durable_eventual_table() {
    check_refills("sync", &[(&[2], true), (&[3], true)]);
}

#[test]
fn move_of_an_idle_partition_does_not_extend_the_time_to_live() {
    let tables = "tables: [{ index: 1, replicas: 1, durability: none }]\n";
    let mut cluster = Cluster::start_with(tables);
    join(&mut cluster, 1, tables);
    wait_balanced(&cluster, &[1, 2, 3, 4], 36 + 12);
    let for_keys = |line: fn(usize) -> String| (0..100).map(line).collect::<Vec<_>>();
    let mut clients = [0, 1].map(|table| on_table(&cluster, 1, table));
    for client in &mut clients {
        client.pipeline(&for_keys(|key| format!("SET key:{key} 1 PX 1000000")));
    }
    let written = Instant::now();
    // The partitions' last timestamps must be old when they move.
    std::thread::sleep(Duration::from_secs(5));
    admin_ok(&cluster, &["decommission", "4"]);
    let longest = 1_000_000 - written.elapsed().as_millis() * 7 / 10;
    for client in &mut clients {
        for ttl in client.pipeline(&for_keys(|key| format!("PTTL key:{key}"))) {
            assert!(ttl.parse::<u128>().unwrap() <= longest, "{ttl} exceeds {longest}");
        }
    }
}

#[test]
fn graceful_restarts_cause_no_errors_in_an_eventual_table() {
    let tables = "tables: [{ index: 1, mode: eventual, replicas: 2 }]\n";
    let mut cluster = Cluster::start_with(tables);
    let (stop, mut client) = (AtomicBool::new(false), on_table(&cluster, 1, 1));
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                fill(&mut client);
            }
        });
        for id in [2, 3, 2] {
            wait_healthy(&cluster);
            cluster.process(id).signal("TERM");
            assert!(cluster.process(id).wait().success());
            cluster.kill(id);
            cluster.spawn(id);
        }
    });
}

#[test]
fn replacement_that_restarts_while_it_joins_does_not_change_the_password() {
    let mut cluster = Cluster::new(3);
    cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], "requirepass: current\n"));
    (1..=3).for_each(|id| cluster.spawn(id));
    (1..=3).for_each(|id| cluster.wait_ready(id));
    let login = |cluster: &Cluster, id, password: &str| {
        let mut stream = dial(cluster.ports(id).client);
        stream.write_all(format!("AUTH {password}\r\n").as_bytes()).unwrap();
        read_some(&mut stream) == "+OK\r\n"
    };
    let exists = |cluster: &Cluster, file: &str| cluster.data(2).join(file).exists();
    eventually("all nodes have stored the users", TIMEOUT, || {
        cluster.ids().all(|id| cluster.data(id).join("users").exists()).then_some(())
    });
    // Without node 3, the catalog cannot record the declarations of the new node 2.
    (2..=3).for_each(|id| cluster.kill(id));
    fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.write("node-2.yaml", &yaml_of(&cluster, &[1, 2, 3], "requirepass: revoked\n"));
    cluster.spawn(2);
    eventually("node 2 has stored the users", TIMEOUT, || exists(&cluster, "users").then_some(()));
    cluster.kill(2);

    // The catalog records the declarations, but node 2 cannot store that revision yet.
    let obstacle = cluster.data(2).join("users.new");
    cluster.spawn(2);
    eventually("node 2 has started", TIMEOUT, || cluster.status(2));
    eventually("no write is in progress", TIMEOUT, || fs::create_dir(&obstacle).ok());
    cluster.spawn(3);
    eventually("node 2 retries for several rounds", TIMEOUT, || {
        (cluster.log(2).matches("; trying again").count() > 5).then_some(())
    });
    assert!(exists(&cluster, "joining"));
    fs::remove_dir(obstacle).unwrap();
    eventually("node 2 has joined", TIMEOUT, || (!exists(&cluster, "joining")).then_some(()));
    cluster.wait_ready(2);
    assert!(login(&cluster, 2, "current") && !login(&cluster, 2, "revoked"));

    // From now on, an edit of its file takes effect.
    cluster.kill(2);
    spawn_joining(&mut cluster, 2, 1, "requirepass: next\n");
    eventually("the password changes", TIMEOUT, || login(&cluster, 1, "next").then_some(()));
}

#[test]
fn node_joins_through_any_of_several_members() {
    let mut cluster = Cluster::start();
    cluster.kill(1);
    let id = cluster.add_ports();
    cluster.write("node-4.yaml", &yaml_of(&cluster, &[1, 2, 3, 4], ""));
    let members = [1, 2].map(|id| format!("127.0.0.1:{}", cluster.ports(id).peer)).join(",");
    cluster.spawn_customised(id, |command| _ = command.args(["--join", &members]));
    cluster.wait_log(2, &["node 4 is active"]);
}

#[test]
fn apply_keeps_an_unlisted_node_and_announces_the_address_of_a_stopped_one() {
    let mut cluster = Cluster::start();
    join(&mut cluster, 1, "");
    cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    eventually("the file of before the join is refused", TIMEOUT, || {
        admin(&cluster, &["apply"]).2.contains("add node 4 to the file").then_some(())
    });
    wait_balanced(&cluster, &[1, 2, 3, 4], 36);
    cluster.kill(3);
    cluster.change_ports(3);
    cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3, 4], ""));
    eventually("the map has the address", TIMEOUT, || {
        admin(&cluster, &["apply"]);
        (map(&cluster, 1)["members"]["3"]["node"]["peer"] == cluster.ports(3).peer).then_some(())
    });
}

#[test]
fn leaders_stay_in_place_until_a_backup_ends() {
    let tables =
        "tables: [{ index: 1, replicas: 1 }, { index: 2, replicas: 1, durability: none }]\n";
    let mut cluster = Cluster::start_with(tables);
    (0..=2).for_each(|table| fill(&mut on_table(&cluster, 1, table)));
    let mut client = cluster.connect(1);
    assert!(!client.call("CLUSTER BACKUP 0123456789abcdef").starts_with('-'));
    join(&mut cluster, 1, tables);
    // A handover would follow the first copies at once, and a transfer five seconds after the join.
    cluster.wait_log(4, &["installed snapshot"]);
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(7) {
        let status = cluster.status(4).unwrap();
        assert!(status["replicas"].as_array().unwrap().iter().all(|one| one["serving"] == false));
        std::thread::sleep(Duration::from_millis(200));
    }
    assert!(!client.call("CLUSTER RELEASE 0123456789abcdef").starts_with('-'));
    wait_balanced(&cluster, &[1, 2, 3, 4], 36 + 24);
}

#[test]
fn dead_node_with_sole_replicas_is_decommissioned_only_if_the_loss_is_accepted() {
    let mut cluster = Cluster::start_with(MIXED_TABLES);
    (0..=4).for_each(|table| fill(&mut on_table(&cluster, 1, table)));
    join(&mut cluster, 1, MIXED_TABLES);
    wait_balanced(&cluster, &[1, 2, 3, 4], 36 + 72);
    cluster.kill(1);
    (2..=4).for_each(|id| _ = cluster.wait_log(id, &["lost node 1"]));
    let (code, _, error) = admin(&cluster, &["decommission", "1", "--force"]);
    assert!(code == Some(1) && error.contains("with --accept-loss to discard"), "{error}");
    admin_ok(&cluster, &["decommission", "1", "--accept-loss"]);
    wait_balanced(&cluster, &[2, 3, 4], 36 + 72);
    for table in [1, 3] {
        let mut client = on_table(&cluster, 2, table);
        assert!((1..KEYS).contains(&client.call("DBSIZE").parse().unwrap()));
        fill(&mut client);
    }
    wait_healthy(&cluster);
    assert_eq!(stored_keys(&cluster, &[2, 3, 4], is_eventual), Some(4 * KEYS as u64));
    for table in [2, 4] {
        let mut client = on_table(&cluster, 2, table);
        (0..KEYS).for_each(|key| _ = client.call(&format!("DEL key:{key}")));
    }
    wait_for_tombstones(&cluster, &[2, 3, 4], 0);
}

#[test]
fn node_refuses_to_start_without_the_map_that_its_replicas_follow() {
    let mut cluster = Cluster::start();
    join(&mut cluster, 1, "");
    wait_balanced(&cluster, &[1, 2, 3, 4], 36);
    let file = cluster.data(1).join("map");
    let earlier = fs::read(&file).unwrap();
    admin_ok(&cluster, &["decommission", "2"]);
    cluster.kill(1);
    fs::remove_file(&file).unwrap();
    for problem in ["the file is missing", "the map is older than the replicas"] {
        cluster.spawn(1);
        assert!(!cluster.process(1).wait().success());
        cluster.wait_log(1, &[problem, "copy this file from another node"]);
        cluster.kill(1);
        fs::write(&file, &earlier).unwrap();
    }
    fs::copy(cluster.data(3).join("map"), &file).unwrap();
    cluster.spawn(1);
    wait_balanced(&cluster, &[1, 3, 4], 36);
}

#[test]
fn node_with_an_empty_disk_and_an_old_map_does_not_found_a_moved_partition_again() {
    let tables = "tables: [{ index: 1, replicas: 1 }]\n";
    let mut cluster = Cluster::start_with(tables);
    fill(&mut on_table(&cluster, 1, 1));
    let before = held(&cluster, 1).unwrap();
    cluster.kill(3);
    let new = cluster.add_ports();
    spawn_joining(&mut cluster, new, 1, tables);
    let moved = eventually("a sole replica leaves node 1", SETTLE_TIMEOUT, || {
        before.difference(&held(&cluster, 1)?).copied().find(|id| *id >= PARTITIONS.into())
    });
    [1, 2, 4].into_iter().for_each(|id| cluster.kill(id));
    fs::remove_dir_all(cluster.data(1)).unwrap();
    [1, 3].into_iter().for_each(|id| cluster.spawn(id));
    eventually("node 1 has its new replicas", TIMEOUT, || {
        (cluster.status(1)?["formed"] == true).then_some(())
    });
    assert!(!held(&cluster, 1).unwrap().contains(&moved));
    [2, 4].into_iter().for_each(|id| cluster.spawn(id));
    eventually("all partitions serve again", SETTLE_TIMEOUT, || {
        on_table(&cluster, 2, 1).call("DBSIZE").parse::<usize>().ok().filter(|keys| *keys > 0)
    });
}

#[test]
fn cluster_shrinks_to_one_node_only_with_force() {
    let cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    let text = yaml_of(&cluster, &[3], "").replace("replicas: 3", "replicas: 1");
    cluster.write("cluster.yaml", &text);
    let (code, out, error) = admin(&cluster, &["apply"]);
    assert!(code == Some(1) && out.contains("from 3 to 1") && error.contains("--force"), "{error}");
    admin_ok(&cluster, &["apply", "--force"]);
    wait_balanced(&cluster, &[3], 12);
    assert_filled(&mut cluster.connect(3));
}

#[test]
fn member_returns_after_all_its_peers_were_replaced() {
    let mut cluster = Cluster::start_with("moves: { rebuild_after: 2s }\n");
    fill(&mut cluster.connect(1));
    cluster.kill(3);
    for _ in 4..=6 {
        let id = cluster.add_ports();
        spawn_joining(&mut cluster, id, 1, "");
        cluster.wait_log(1, &[&format!("node {id} is active")]);
    }
    admin_ok(&cluster, &["decommission", "1", "2"]);
    cluster.write("node-3.yaml", &yaml_of(&cluster, &[3, 4, 5, 6], ""));
    cluster.spawn(3);
    wait_balanced(&cluster, &[3, 4, 5, 6], 36);
    assert_filled(&mut cluster.connect(3));
}

#[test]
fn drain_is_refused_while_another_replica_is_being_rebuilt() {
    let mut cluster = Cluster::start_with("moves: { rate: 64KiB }\n");
    let keys: Vec<String> = (0..240).map(|key| format!("large:{key}")).collect();
    cluster.connect(1).mset_all(&keys, &"x".repeat(100_000)).unwrap();
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.spawn(3);
    cluster.wait_log(3, &["receiving partition"]);
    let (code, _, error) = admin(&cluster, &["drain", "2"]);
    assert!(code == Some(1) && error.contains("still being rebuilt on node 3"), "{error}");
}

const ACCOUNTS: usize = 16;

/// Connects to a random node among `ports`, until one accepts.
fn connect_any(ports: &[u16], rng: &mut fastrand::Rng) -> Client {
    eventually("a node accepts a client", TIMEOUT, || {
        Client::connect(ports[rng.usize(..ports.len())], Protocol::Resp2).ok()
    })
}

fn accounts() -> Vec<String> {
    (0..ACCOUNTS).map(|account| format!("account:{account}")).collect()
}

fn total(balances: Vec<Option<String>>) -> i64 {
    balances.into_iter().flatten().map(|balance| balance.parse::<i64>().unwrap()).sum()
}

/// Transfers money and passes jobs through a queue until `stop` is set, and reconnects after each
/// error. Returns the jobs that the cluster has acknowledged.
fn run_bank_and_queue(ports: &[u16], seed: u64, stop: &AtomicBool) -> Vec<String> {
    let (mut rng, accounts, mut jobs) = (fastrand::Rng::with_seed(seed), accounts(), Vec::new());
    let mut client = connect_any(ports, &mut rng);
    for round in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
        let [from, to] = [(); 2].map(|()| &accounts[rng.usize(..ACCOUNTS)]);
        let transfer =
            ["MULTI".into(), format!("DECRBY {from} 7"), format!("INCRBY {to} 7"), "EXEC".into()];
        let job = format!("{seed}-{round}");
        let mut work = || {
            client.try_pipeline(&transfer)?;
            assert_eq!(total(client.mget(&accounts)?), 0);
            client.query(&["RPUSH", "jobs", &job])?;
            jobs.push(job.clone());
            client.query(&["BLMOVE", "jobs", "done", "LEFT", "RIGHT", "0.01"])
        };
        if work().is_err() || rng.u8(..50) == 0 {
            client = connect_any(ports, &mut rng);
        }
    }
    jobs
}

#[test]
fn one_node_grows_to_seven_and_shrinks_to_three_others_while_nodes_are_killed() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    (2..=7).for_each(|_| _ = cluster.add_ports());
    fill(&mut cluster.connect(1));
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).client).collect();
    let write_file = |cluster: &Cluster, name: &str, nodes: &[u16]| {
        let text = yaml_of(cluster, nodes, "")
            .replace("{ mode: strong, replicas: 1, durability: sync }", REPLICATED);
        cluster.write(name, &text).to_string_lossy().into_owned()
    };
    let apply = |file: &str, more: &[&str]| {
        eventually("the file is applied", TIMEOUT, || {
            let (code, out, _) = run(&[&["--role", "admin", "apply", file], more].concat());
            (code == Some(0)).then_some(out)
        })
    };
    let restart_during_a_move = |cluster: &mut Cluster, id: u16, observer: u16| {
        eventually("a move is in progress", TIMEOUT, || {
            map(cluster, observer)["placement"]
                .as_array()?
                .iter()
                .find(|one| one["moving"].is_object())
                .map(drop)
        });
        cluster.kill(id);
        cluster.spawn(id);
    };
    let stop = AtomicBool::new(false);
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        let (guard, stop, ports) = (StopOnDrop(&stop), &stop, &ports);
        let clients =
            [1, 2, 3].map(|seed| scope.spawn(move || run_bank_and_queue(ports, seed, stop)));

        let three = write_file(&cluster, "three.yaml", &[1, 2, 3]);
        let plan = apply(&three, &["--dry-run"]);
        assert!(plan.contains("add node 3") && plan.contains("tables 0-15 from 1 to 3"), "{plan}");
        assert_eq!(map(&cluster, 1)["revision"], 1);
        apply(&three, &[]);
        for id in [2, 3] {
            write_file(&cluster, &format!("node-{id}.yaml"), &[1, 2, 3]);
            cluster.spawn(id);
        }
        restart_during_a_move(&mut cluster, 2, 1);
        wait_balanced(&cluster, &[1, 2, 3], 36);

        (4..=7).for_each(|id| spawn_joining(&mut cluster, id, id % 3 + 1, ""));
        restart_during_a_move(&mut cluster, 1, 2);
        wait_balanced(&cluster, &[1, 2, 3, 4, 5, 6, 7], 36);

        apply(&write_file(&cluster, "cluster.yaml", &[5, 6, 7]), &["--force"]);
        restart_during_a_move(&mut cluster, 5, 6);
        cluster.kill(3);
        wait_balanced(&cluster, &[5, 6, 7], 36);
        drop(guard);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    for id in 5..=7 {
        cluster.kill(id);
        cluster.spawn(id);
    }
    cluster.wait_ready(7);
    let mut client = cluster.connect(7);
    assert_filled(&mut client);
    assert_eq!(total(client.mget(&accounts()).unwrap()), 0);
    let mut list = |key| -> Vec<String> {
        redis::from_redis_value(client.query(&["LRANGE", key, "0", "-1"]).unwrap()).unwrap()
    };
    let jobs = [list("jobs"), list("done")].concat();
    let distinct: BTreeSet<&String> = jobs.iter().collect();
    assert_eq!(distinct.len(), jobs.len(), "a job was duplicated");
    assert!(!acknowledged.is_empty() && acknowledged.iter().all(|job| distinct.contains(job)));
}
