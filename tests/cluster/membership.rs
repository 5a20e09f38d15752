//! Changes of the members that need real processes: the command line, exit codes, the cluster
//! secret, the kernel's sockets and an unwritable file. The scenarios cover all others.

use crate::harness::{
    Client, Cluster, PARTITIONS, TIMEOUT, dial, eventually, free_port, read_some, run,
};
use crate::operations::{admin, admin_ok};
use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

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
    let (mut cursor, mut found) = ("0".to_owned(), BTreeSet::new());
    loop {
        let reply = client.query(&["SCAN", &cursor, "MATCH", "key:*", "COUNT", "20"]).unwrap();
        let keys: Vec<String>;
        (cursor, keys) = redis::from_redis_value(reply).unwrap();
        found.extend(keys);
        if cursor == "0" {
            return found;
        }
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
fn node_joins_and_exits_with_0_when_decommissioned_but_with_an_error_afterwards() {
    let mut cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    let id = cluster.add_ports();
    cluster.write("node-4.yaml", &yaml_of(&cluster, &[1, 2, 3, 4], ""));
    // Nothing listens on the first address.
    let ports = [free_port(), cluster.ports(2).peer];
    let members = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    cluster.spawn_customised(id, |command| _ = command.args(["--join", &members]));
    cluster.wait_ready(id);
    admin_ok(&cluster, &["moves", "wait"]);

    let (code, _, error) = admin(&cluster, &["decommission", "1", "2"]);
    assert!(code == Some(1) && error.contains("needs 3 nodes"), "{error}");
    admin_ok(&cluster, &["decommission", "1"]);
    assert_eq!(cluster.process(1).wait().code(), Some(0));
    assert_filled(&mut cluster.connect(id));

    cluster.kill(1);
    cluster.spawn(1);
    assert!(!cluster.process(1).wait().success());
    cluster.wait_log(1, &["has been removed", "a new --id and --join"]);
}

/// The kernel resets a socket that is closed with unread input, and discards its unsent replies.
#[test]
fn drain_delivers_the_replies_of_a_client_that_keeps_sending() {
    let cluster = Cluster::start();
    let (mut slow, mut idle) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(idle.call("SETRANGE large 1000000 x"), "1000001");
    slow.send(&["GET", "large"]);
    slow.send(&["INCR", "n"]);
    slow.send(&["BLPOP", "missing", "0"]);
    eventually("both commands have run", TIMEOUT, || (idle.call("EXISTS n") == "1").then_some(()));
    // The node waits 5 s for the slow client. `admin drain` would return later, after the handover.
    let drain = r#"CLUSTER RECONFIGURE [{"drain":{"node":1,"force":false}}]"#;
    assert!(!cluster.connect(2).call(drain).starts_with('-'));
    eventually("the idle client is disconnected", TIMEOUT, || idle.query(&["PING"]).err());
    slow.send(&["PING"]);
    assert!(slow.next(TIMEOUT).unwrap().contains('x'));
    assert_eq!(slow.next(TIMEOUT).unwrap(), "1");
}

#[test]
fn peers_must_authenticate_if_clients_must() {
    let cluster = Cluster::start_in_memory();
    let mut client = cluster.connect(1);
    assert_eq!(client.call("ACL SETUSER admin on >pw ~* +@all"), "OK");
    for line in ["CONFIG SET requirepass pw", "ACL SETUSER default off", "ACL SETUSER default -get"]
    {
        assert!(client.call(line).contains("restart all nodes with a `secret`"), "{line}");
    }

    let (code, _, error) = run(&["server", "--requirepass", "pw", "--peer-port", "7101"]);
    assert!(code == Some(2) && error.contains("set QUORATE_SECRET"), "{error}");
}

#[test]
fn join_needs_the_secret() {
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
    assert!(!cluster.log(1).contains("node 4 is joining"));
    spawn_joining(&mut cluster, id, 1, secret);
    cluster.wait_log(1, &["node 4 is active"]);
    cluster.wait_log(id, &["installed snapshot"]);
}

#[test]
fn replacement_that_restarts_while_it_joins_does_not_change_the_password() {
    let mut cluster = Cluster::new(3);
    cluster.write(
        "cluster.yaml",
        &yaml_of(&cluster, &[1, 2, 3], "requirepass: current\nsecret: a-secret-of-all-nodes\n"),
    );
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
    cluster.write(
        "node-2.yaml",
        &yaml_of(&cluster, &[1, 2, 3], "requirepass: revoked\nsecret: a-secret-of-all-nodes\n"),
    );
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
    spawn_joining(&mut cluster, 2, 1, "requirepass: next\nsecret: a-secret-of-all-nodes\n");
    eventually("the password changes", TIMEOUT, || login(&cluster, 1, "next").then_some(()));
}
