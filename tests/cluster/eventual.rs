//! Tests of eventual tables, where every replica accepts writes and all replicas converge.

use crate::harness::{Client, Cluster, TIMEOUT, eventually, show};
use crate::operations::{admin, admin_ok};
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Instant;

const EVENTUAL: &str = "{ mode: eventual, replicas: 3, durability: interval }";

/// Returns the causal context and the sibling values of a key.
fn versions(client: &mut Client, key: &str) -> (String, BTreeSet<String>) {
    versions_in(&client.call(&format!("V.GET {key}")))
}

fn versions_in(reply: &str) -> (String, BTreeSet<String>) {
    let mut words: Vec<String> = reply.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    let context = if words.is_empty() { String::new() } else { words.remove(0) };
    (context, words.into_iter().collect())
}

/// Waits until all nodes return the same context and values for `keys`, and returns the values of
/// each key.
#[track_caller]
fn wait_converged(cluster: &Cluster, keys: &[String]) -> Vec<BTreeSet<String>> {
    let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
    let lines: Vec<String> = keys.iter().map(|key| format!("V.GET {key}")).collect();
    eventually("all replicas converge", TIMEOUT, || {
        let mut held = clients.iter_mut().map(|client| {
            let replies = client.pipeline(&lines);
            replies.iter().map(|reply| versions_in(reply)).collect::<Vec<_>>()
        });
        let first = held.next()?;
        held.all(|other| other == first).then_some(first)
    })
    .into_iter()
    .map(|(_, values)| values)
    .collect()
}

fn set<const N: usize>(words: [&str; N]) -> BTreeSet<String> {
    words.into_iter().map(str::to_owned).collect()
}

#[test]
fn both_sides_of_a_network_partition_accept_writes() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    let names = ["cart", "left", "right", "gone", "kept"].map(str::to_owned);
    for key in &names {
        assert_eq!(one.call(&format!("SET {key} old")), "OK");
    }
    wait_converged(&cluster, &names);

    cluster.network().isolate(3);
    assert_eq!(one.call("SET cart bread"), "OK");
    assert_eq!(three.call("SET cart milk"), "OK");
    assert_eq!(one.call("SET left 1"), "OK");
    assert_eq!(three.call("SET right 3"), "OK");
    assert_eq!(three.call("DEL gone"), "1");
    // The delete is concurrent with the write, so the written value survives.
    assert_eq!(one.call("DEL kept"), "1");
    assert_eq!(three.call("SET kept new"), "OK");
    assert_eq!(
        (one.call("GET cart"), three.call("GET cart")),
        ("\"bread\"".into(), "\"milk\"".into())
    );

    cluster.network().heal();
    let held = wait_converged(&cluster, &names);
    assert_eq!(held, [set(["bread", "milk"]), set(["1"]), set(["3"]), set([]), set(["new"])]);
    assert!(one.call("GET cart").starts_with("-CONFLICT"));
    assert!(one.call("SET cart x GET").starts_with("-CONFLICT"));
    assert_eq!((one.call("EXISTS cart"), one.call("TYPE cart")), ("1".into(), "string".into()));

    // A write with a context that covers both siblings replaces both, on any node.
    let (context, _) = versions(&mut three, "cart");
    assert_eq!(three.call(&format!("V.SET cart {context} both")), "OK");
    assert_eq!(wait_converged(&cluster, &names[..1]), [set(["both"])]);
    assert_eq!(one.call("GET cart"), "\"both\"");
}

/// Each side of a network partition writes 6,000 keys, which is intended to exceed a replica's
/// buffer of replication deltas. Every third key is written on both sides.
#[test]
fn thousands_of_writes_converge_after_a_network_partition() {
    const KEYS: usize = 9_000;
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names: Vec<String> = (0..KEYS).map(|n| format!("key:{n}")).collect();
    let write = |id: u16, side: usize| {
        let mine = names.iter().enumerate().filter(|(n, _)| n % 3 != side);
        let lines: Vec<String> = mine.map(|(_, key)| format!("SET {key} side{side}")).collect();
        let mut client = cluster.connect(id);
        for lines in lines.chunks(1_000) {
            assert!(client.pipeline(lines).iter().all(|reply| reply == "OK"));
        }
    };
    cluster.network().isolate(3);
    write(1, 0);
    write(3, 1);
    cluster.network().heal();
    let held = wait_converged(&cluster, &names);
    for (n, values) in held.iter().enumerate() {
        let expected = [set(["side1"]), set(["side0"]), set(["side0", "side1"])];
        assert_eq!(*values, expected[n % 3], "key {n}");
    }
}

/// A write with an empty context replaces no value, so each such write adds a sibling.
#[test]
fn writes_keep_siblings_outside_their_context() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(1);
    let write = |client: &mut Client, value: &str| {
        let reply = client.query(&["V.SET", "key", "", value]);
        assert_eq!(show(&reply), "OK");
    };
    ["a", "b", "c"].iter().for_each(|value| write(&mut client, value));
    let (context, values) = versions(&mut client, "key");
    assert_eq!(values, set(["a", "b", "c"]));
    write(&mut client, "d");
    assert_eq!(client.call(&format!("V.DEL key {context}")), "OK");
    assert_eq!(wait_converged(&cluster, &["key".to_owned()]), [set(["d"])]);
}

#[test]
fn replica_catches_up_after_downtime_or_disk_loss() {
    const KEYS: usize = 2_000;
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names: Vec<String> = (0..KEYS).map(|n| format!("key:{n}")).collect();
    let write = |cluster: &Cluster, id: u16, from: usize, value: &str| {
        let lines: Vec<String> =
            names[from..].iter().step_by(3).map(|key| format!("SET {key} {value}")).collect();
        let mut client = cluster.connect(id);
        assert!(client.pipeline(&lines).iter().all(|reply| reply == "OK"));
    };
    write(&cluster, 1, 0, "one");
    write(&cluster, 2, 1, "two");
    write(&cluster, 3, 2, "three");
    wait_converged(&cluster, &names);

    // The hinted handoff queues for node 3 are in memory, and are lost when nodes 1 and 2 are
    // killed.
    cluster.kill(3);
    write(&cluster, 1, 0, "later");
    cluster.kill(1);
    cluster.kill(2);
    cluster.start_all();
    let held = wait_converged(&cluster, &names);
    assert_eq!(held[..3], [set(["later"]), set(["two"]), set(["three"])]);

    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the data directory is removed");
    cluster.start_all();
    assert_eq!(wait_converged(&cluster, &names), held);
    // Node 3 has a new writer ID, so its new writes are not mistaken for ones that the other
    // replicas have already seen.
    write(&cluster, 3, 1, "rewritten");
    assert_eq!(wait_converged(&cluster, &names)[1], set(["rewritten"]));
}

#[test]
fn commands_that_need_a_total_order_are_rejected() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(2);
    for line in ["FLUSHDB", "SWAPDB 0 1"] {
        assert!(client.call(line).contains("eventual tables"), "{line}");
    }
    for line in [
        "INCR n",
        "SETNX n 1",
        "SET n 1 NX",
        "SET n 1 IFEQ 2",
        "DELEX n",
        "MSETEX 1 n 1",
        "LPUSH n 1",
        "RENAME n m",
        "WATCH n",
    ] {
        let reply = client.call(line);
        assert!(reply.contains("not supported on eventual tables"), "{line}: {reply}");
    }
    assert_eq!(client.call("MSET a 1 b 2 c 3 d 4"), "OK");
    assert_eq!(client.call("DEL a b nosuch"), "2");
    assert_eq!(client.call("APPEND c x"), "2");
    assert_eq!(client.call("EXPIRE d 100"), "1");
    assert_eq!(client.call("DBSIZE"), "2");
    assert_eq!(client.call("TTL d"), "100");
    assert_eq!(client.call("V.SET c nonsense 1").split(' ').next(), Some("-ERR"));
    assert_eq!(client.call("FLUSHALL"), "OK");
    assert_eq!((client.call("DBSIZE"), client.call("GET c")), ("0".into(), "nil".into()));
    assert_eq!(client.call("SET c again"), "OK");
    assert_eq!(wait_converged(&cluster, &["c".to_owned()]), [set(["again"])]);
}

/// With two replicas on three nodes, each node lacks some keys and forwards their commands to a
/// live replica.
#[test]
fn node_without_a_replica_forwards_to_a_live_one() {
    const TWO: &str = "{ mode: eventual, replicas: 2, durability: interval }";
    let mut cluster = Cluster::start_networked_of(3, TWO);
    let names: Vec<String> = (0..100).map(|n| format!("key:{n}")).collect();
    let all = |cluster: &Cluster, id: u16, value: &str| {
        let mut client = cluster.connect(id);
        let lines: Vec<String> = names.iter().map(|key| format!("SET {key} {value}")).collect();
        assert_eq!(client.pipeline(&lines).iter().filter(|reply| *reply != "OK").count(), 0);
        let lines: Vec<String> = names.iter().map(|key| format!("GET {key}")).collect();
        let read = client.pipeline(&lines);
        assert!(read.iter().all(|reply| *reply == format!("\"{value}\"")), "{read:?}");
        assert_eq!(client.call("DBSIZE"), "100");
    };
    all(&cluster, 1, "one");
    wait_converged(&cluster, &names);
    cluster.kill(3);
    // Wait until node 3 is known to be down, because a write sent to it earlier would have an
    // unknown outcome.
    eventually("the other nodes detect the failure", TIMEOUT, || {
        let unreachable = |id| cluster.status(id).map(|status| status["unreachable"].to_string());
        [1, 2].iter().all(|id| unreachable(*id).as_deref() == Some("[3]")).then_some(())
    });
    all(&cluster, 1, "left");
    all(&cluster, 2, "alone");
    cluster.start_all();
    let held = wait_converged(&cluster, &names);
    assert!(held.iter().all(|values| *values == set(["alone"])), "{held:?}");
    let mut client = cluster.connect(3);
    assert_eq!(client.call("FLUSHALL"), "OK");
    cluster.ids().for_each(|id| assert_eq!(cluster.connect(id).call("DBSIZE"), "0", "node {id}"));
}

/// With read and write quorums of two out of three replicas, a read sees every acknowledged write.
#[test]
fn commands_honour_read_and_write_quorums() {
    const MAJORITY: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 0, read: 2, write: 2 } ]";
    let cluster = Cluster::start_networked_of(3, MAJORITY);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    for n in 0..200 {
        assert_eq!(one.call(&format!("SET key {n}")), "OK");
        assert_eq!(three.call("GET key"), format!("\"{n}\""));
        assert_eq!(three.call(&format!("APPEND other:{n} {n}")), n.to_string().len().to_string());
        assert_eq!(one.call(&format!("GET other:{n}")), format!("\"{n}\""));
    }
    cluster.network().isolate(3);
    assert_eq!(one.call("SET key without"), "OK");
    assert_eq!(one.call("GET key"), "\"without\"");
    // The isolated replica cannot reach a quorum of two, but serves a read that requires only one
    // replica.
    let replies =
        three.pipeline(&["GET key", "SET key alone", "V.GET key READ 1"].map(str::to_owned));
    assert!(replies[0].starts_with("-NOREPLICAS only 1 of 2"), "{replies:?}");
    assert!(replies[1].starts_with("-NOREPLICAS only 1 of 2"), "{replies:?}");
    assert!(replies[2].ends_with("\"alone\"]]"), "{replies:?}");
    cluster.network().heal();
    assert_eq!(wait_converged(&cluster, &["key".to_owned()]), [set(["alone", "without"])]);
}

/// Counters, sets and hashes merge the writes from both sides of a network partition.
#[test]
fn crdt_values_merge_after_a_network_partition() {
    const MERGING: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 0, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, MERGING);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    let queries = ["GET n", "SMEMBERS s", "HGETALL h", "GET text", "TYPE s", "SCARD s", "TTL n"];
    let agree = |cluster: &Cluster| {
        let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
        eventually("all replicas converge", TIMEOUT, || {
            let mut shown =
                clients.iter_mut().map(|client| queries.map(|query| client.call(query)));
            let first = shown.next()?;
            shown.all(|other| other == first).then_some(first)
        })
    };
    assert_eq!((one.call("INCRBY n 10"), one.call("SADD s a b")), ("10".into(), "2".into()));
    assert_eq!(
        (one.call("HSET h name x n 1"), one.call("SET text old")),
        ("2".into(), "OK".into())
    );
    assert!(one.call("SADD n a").starts_with("-WRONGTYPE"));
    agree(&cluster);

    cluster.network().isolate(3);
    assert_eq!((one.call("INCR n"), three.call("DECRBY n 4")), ("11".into(), "6".into()));
    assert_eq!((one.call("SREM s a"), three.call("SADD s a c")), ("1".into(), "1".into()));
    assert_eq!((one.call("HINCRBY h n 5"), three.call("HINCRBY h n 7")), ("6".into(), "8".into()));
    assert_eq!((one.call("HDEL h name"), three.call("HSET h mail m")), ("1".into(), "1".into()));
    assert_eq!(one.call("SET text new"), "OK");
    cluster.network().heal();
    let mut merged = agree(&cluster).to_vec();
    assert_eq!(merged[0], "\"7\"");
    assert_eq!(
        merged.remove(1).matches('"').count(),
        6,
        "a, b and c: a concurrent addition is preserved"
    );
    assert_eq!(merged[1..], ["[\"mail\" \"m\" \"n\" \"13\"]", "\"new\"", "set", "3", "-1"]);

    assert_eq!((one.call("EXPIRE n 100"), one.call("DEL s h")), ("1".into(), "2".into()));
    assert_eq!(agree(&cluster), ["\"7\"", "[]", "[]", "\"new\"", "none", "0", "100"]);
    assert_eq!(three.call("DBSIZE"), "2");
}

/// A backup preserves concurrent siblings, and a restore merges them with the existing data.
#[test]
fn a_backup_holds_all_values_of_a_key() {
    const BOTH: &str = "{ mode: eventual, replicas: 2, durability: interval }
tables: [ { index: 3, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, BOTH);
    let mut client = cluster.connect(1);
    for value in ["a", "b"] {
        assert_eq!(show(&client.query(&["V.SET", "key", "", value])), "OK");
    }
    assert_eq!((client.call("SET gone 1"), client.call("DEL gone")), ("OK".into(), "1".into()));
    assert_eq!((client.call("SELECT 3"), client.call("INCRBY n 7")), ("OK".into(), "7".into()));
    assert_eq!(client.call("SADD s x y"), "2");

    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("backup");
    let dir = dir.to_str().expect("a UTF-8 path");
    admin_ok(&cluster, &["backup", dir]);
    let other = Cluster::start_networked_of(3, BOTH);
    admin_ok(&other, &["restore", dir]);
    admin_ok(&other, &["restore", dir, "--force"]);
    assert_eq!(
        wait_converged(&other, &["key", "gone"].map(str::to_owned)),
        [set(["a", "b"]), set([])]
    );
    let mut client = other.connect(2);
    assert_eq!(client.call("SELECT 3"), "OK");
    assert_eq!((client.call("GET n"), client.call("SCARD s")), ("\"7\"".into(), "2".into()));
    assert_eq!(client.call("INCR n"), "8");
    // A restore brings back keys that were deleted after the backup.
    assert_eq!((client.call("DEL n s"), client.call("SELECT 0")), ("2".into(), "OK".into()));
    assert_eq!(client.call("DEL key"), "1");
    wait_converged(&other, &["key".to_owned()]);
    admin_ok(&other, &["restore", dir]);
    assert_eq!(wait_converged(&other, &["key".to_owned()]), [set(["a", "b"])]);
    assert_eq!((client.call("SELECT 3"), client.call("GET n")), ("OK".into(), "\"7\"".into()));

    let strong = Cluster::start();
    let (code, _, err) = admin(&strong, &["restore", dir]);
    assert!(code == Some(1) && err.contains("was eventual in the backup"), "{err}");
}

/// A restore detects keys that are incompatible with the target tables before it deletes any
/// existing key.
#[test]
fn a_restore_into_tables_of_another_kind_changes_nothing() {
    const FIRST: &str = "{ mode: strong, replicas: 1, durability: interval }
tables: [ { index: 1, mode: eventual }, { index: 2, mode: eventual, conflict: merge } ]";
    const OTHER: &str = "{ mode: eventual, replicas: 1, durability: interval }
tables: [ { index: 1, conflict: merge }, { index: 2, mode: strong } ]";
    let (first, other) =
        (Cluster::start_networked_of(1, FIRST), Cluster::start_networked_of(1, OTHER));
    let (mut from, mut to) = (first.connect(1), other.connect(1));
    assert_eq!(to.call("SET kept 1"), "OK");
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let take = |name: &str| {
        let dir = temp_dir.path().join(name).to_str().expect("a UTF-8 path").to_owned();
        admin_ok(&first, &["backup", &dir]);
        dir
    };
    for (table, write, words) in [
        (0, "LPUSH list a", "table 0 was strong in the backup (key \"list\"), and is eventual in"),
        (
            1,
            "SET key a",
            "table 1 was eventual in the backup (key \"key\"), and is eventual with conflict: merge in",
        ),
        (
            2,
            "SADD set a",
            "table 2 was eventual with conflict: merge in the backup (key \"set\"), and is strong in",
        ),
    ] {
        assert_eq!(from.call(&format!("SELECT {table}")), "OK");
        assert!(["1", "OK"].contains(&from.call(write).as_str()));
        let dir = take(&table.to_string());
        let (code, _, err) = admin(&other, &["restore", &dir, "--force"]);
        assert!(code == Some(1) && err.contains(words), "{err}");
        assert_eq!(to.call("GET kept"), "\"1\"");
        assert_eq!(from.call("FLUSHALL"), "OK");
    }
    // Strings from a strong table can be restored into any table, regardless of the command that
    // created them.
    assert_eq!((from.call("SELECT 0"), from.call("APPEND text a")), ("OK".into(), "1".into()));
    admin_ok(&other, &["restore", &take("strings"), "--force"]);
    assert_eq!((to.call("GET text"), to.call("EXISTS kept")), ("\"a\"".into(), "0".into()));
}

/// `/status` reports the size of each replica's hinted handoff queue and the time of its last
/// anti-entropy round.
#[test]
fn status_reports_replication_lag() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(1);
    let copies = |cluster: &Cluster| -> Option<Vec<serde_json::Value>> {
        let status = cluster.status(1)?;
        let replicas = status["replicas"].as_array()?;
        let copies = replicas.iter().filter_map(|one| one["peer_replicas"].as_array());
        Some(copies.flatten().cloned().collect())
    };
    let sum = |copies: &[serde_json::Value], name: &str| -> u64 {
        copies.iter().filter_map(|copy| copy[name].as_u64()).sum()
    };
    cluster.network().isolate(1);
    (0..50).for_each(|n| assert_eq!(client.call(&format!("SET key:{n} {n}")), "OK"));
    eventually("fifty hints are queued for two replicas", TIMEOUT, || {
        let copies = copies(&cluster)?;
        (sum(&copies, "queued_keys") == 100 && sum(&copies, "lag_ms") > 0).then_some(())
    });
    cluster.network().heal();
    eventually("hinted handoff and anti-entropy finish", TIMEOUT, || {
        let copies = copies(&cluster)?;
        let compared = copies.iter().all(|copy| copy["anti_entropy_age_ms"].is_u64());
        (sum(&copies, "queued_keys") == 0 && compared).then_some(())
    });
}

/// Commands that move data between strong and eventual tables are rejected immediately.
#[test]
fn commands_across_strong_and_eventual_tables_are_rejected() {
    const BESIDE: &str = "{ mode: strong, replicas: 3, durability: interval }
tables: [ { index: 2, mode: eventual } ]";
    let mut cluster = Cluster::start_networked_of(3, BESIDE);
    let mut client = cluster.connect(1);
    assert_eq!(client.call("SET key 1"), "OK");
    for line in ["COPY key other DB 2", "MOVE key 2"] {
        let reply = client.call(line);
        assert!(reply.contains("between eventual tables and strong"), "{line}: {reply}");
        let replies = client.pipeline(&["MULTI", line, "EXEC"].map(str::to_owned));
        assert!(replies[2].contains("between eventual tables"), "{line}: {replies:?}");
    }
    // Only `FLUSHALL` reaches all replicas, so no other command may clear or swap an eventual
    // table.
    for lines in [
        &["MULTI", "SWAPDB 0 2", "EXEC"][..],
        &["MULTI", "SELECT 2", "FLUSHDB", "SELECT 0", "EXEC"],
    ] {
        let replies =
            client.pipeline(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert!(replies.concat().contains("eventual tables"), "{replies:?}");
    }
    let reply =
        show(&client.query(&["EVAL", "redis.call('select', 2) return redis.call('flushdb')", "0"]));
    assert!(reply.contains("eventual tables"), "{reply}");
    assert_eq!((client.call("INCR key"), client.call("SELECT 2")), ("2".into(), "OK".into()));
    let reply = show(&client.query(&["V.SET", "key", "", "x", "WRITE", "3"]));
    assert!(!reply.starts_with('-'), "{reply}");
    // A quorum that can never be reached is rejected before the command runs.
    for args in [
        &["V.SET", "key", "", "y", "WRITE", "4"][..],
        &["V.DEL", "key", "", "write", "4"],
        &["V.GET", "key", "READ", "4"],
    ] {
        let reply = show(&client.query(args));
        assert!(reply.starts_with("-ERR") && reply.ends_with("expected at most 3"), "{reply}");
    }
    assert_eq!(client.call("GET key"), "\"x\"");
    // Together with its metadata, the value would exceed the maximum item size.
    for line in ["SETRANGE long 70000000 x", "SETBIT long 560000000 1"] {
        // A machine with less than 13 GiB has a lower limit.
        let reply = client.call(line);
        assert!(reply.contains("64 MiB in total") || reply.contains("lacks the memory"), "{reply}");
    }
    assert_eq!(client.call("EXISTS long"), "0");
    for id in cluster.ids() {
        assert!(cluster.process(id).peak_memory() < 128 << 20, "node {id} built the value");
    }
}

/// Waits until every replica has completed anti-entropy with its peers since this call, and has
/// empty handoff queues.
fn wait_for_anti_entropy(cluster: &Cluster) {
    let start = Instant::now();
    eventually("anti-entropy finishes on all replicas", TIMEOUT, || {
        let is_done = |id: u16| {
            let elapsed = start.elapsed().as_millis() as u64;
            let status = cluster.status(id)?;
            let replicas = status["replicas"].as_array()?.iter();
            let mut copies = replicas.filter_map(|one| one["peer_replicas"].as_array()).flatten();
            let is_recent = |ago: u64| ago < elapsed;
            copies
                .all(|copy| {
                    copy["queued_keys"] == 0
                        && copy["anti_entropy_age_ms"].as_u64().is_some_and(is_recent)
                })
                .then_some(())
        };
        cluster.ids().try_for_each(is_done)
    });
}

/// Runs `command` on each key. `{}` stands for the key.
#[track_caller]
fn for_all(client: &mut Client, keys: &[String], command: &str, expected: &str) {
    let lines: Vec<String> = keys.iter().map(|key| command.replace("{}", key)).collect();
    let replies = client.pipeline(&lines);
    assert_eq!(replies.iter().find(|reply| *reply != expected), None, "{command}");
}

/// Returns the number of records on a node, including tombstones.
fn records(cluster: &Cluster, id: u16) -> Option<u64> {
    let status = cluster.status(id)?;
    Some(status["replicas"].as_array()?.iter().filter_map(|one| one["items"].as_u64()).sum())
}

#[test]
fn flushall_is_not_undone_by_pending_replication() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names: Vec<String> = (0..200).map(|n| format!("key:{n}")).collect();
    let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
    // Node 1 coordinates the flush, so the flush overtakes the messages from node 2 to node 3.
    for is_stalled in [false, true] {
        cluster.network().cut(2, 3, is_stalled);
        for_all(&mut clients[1], &names, "SET {} old", "OK");
        assert_eq!(clients[0].call("FLUSHALL"), "OK");
        assert_eq!(clients[1].call("SET key:0 new"), "OK");
        cluster.network().heal();
        wait_for_anti_entropy(&cluster);
        let held = wait_converged(&cluster, &names);
        assert_eq!((&held[0], held.iter().flatten().count()), (&set(["new"]), 1));
    }
}

#[test]
fn quorum_commands_work_on_missing_keys_and_right_after_a_flush() {
    const MAJORITY: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 0, read: 2, write: 2 }, { index: 1, read: 2, write: 2, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, MAJORITY);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    for n in 0..10 {
        assert_eq!(one.call("FLUSHALL"), "OK");
        assert_eq!(one.call(&format!("SET key {n}")), "OK");
        assert_eq!(three.call("GET key"), format!("\"{n}\""));
    }
    for line in ["DEL a", "UNLINK b c", "EXPIRE d 10", "PERSIST e"] {
        assert_eq!(one.call(line), "0", "{line}");
    }
    assert_eq!((one.call("GETDEL f"), one.call("GETEX g EX 5")), ("nil".into(), "nil".into()));
    assert_eq!((one.call("DBSIZE"), one.call("SELECT 1")), ("1".into(), "OK".into()));
    assert_eq!((one.call("SREM s x"), one.call("HDEL h x")), ("0".into(), "0".into()));
}

/// The survivors keep only their watermarks of the deletions, through a snapshot and a restart.
#[test]
fn tombstones_are_collected_while_a_node_is_dead_and_its_keys_stay_deleted() {
    const BESIDE: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 1, mode: strong } ]";
    let mut cluster = Cluster::start_networked_of(3, BESIDE);
    let old: Vec<String> = (0..100).map(|n| format!("old:{n}")).collect();
    let long: Vec<String> = (0..2_000).map(|n| format!("{n:0>1000}")).collect();
    let (mut client, mut strong) = (cluster.connect(1), cluster.connect(1));
    // Each node collects the tombstones of the last keys once its watermarks cover node 3's writes.
    let last: Vec<String> = old.iter().map(|key| format!("{{{key}}}last")).collect();
    for_all(&mut cluster.connect(3), &[&old[..], &last].concat(), "SET {} 1", "OK");
    wait_converged(&cluster, &last);
    for_all(&mut cluster.connect(3), &last, "DEL {}", "1");
    eventually("the watermarks cover the keys", TIMEOUT, || {
        cluster.ids().all(|id| records(&cluster, id) == Some(100)).then_some(())
    });
    cluster.kill(3);
    for_all(&mut client, &old, "DEL {}", "1");
    for_all(&mut client, &long[..1_000], "SET {} 1 PX 100", "OK");
    for_all(&mut client, &long[1_000..], "SET {} 1", "OK");
    for_all(&mut client, &long[1_000..], "DEL {}", "1");
    assert_eq!(strong.call("SELECT 1"), "OK");
    assert_eq!(strong.call("CONFIG SET maxmemory 1000000"), "OK");
    eventually("the tombstones are collected", TIMEOUT, || {
        [1, 2].iter().all(|id| records(&cluster, *id) == Some(0)).then_some(())
    });
    eventually("strong tables accept writes", TIMEOUT, || {
        (strong.call("SET k 1") == "OK").then_some(())
    });

    for id in [1, 2] {
        let made: usize = cluster.connect(id).call("CLUSTER SNAPSHOT").parse().expect("a count");
        eventually("the snapshots are written", TIMEOUT, || {
            (cluster.log(id).matches("snapshot of partition").count() >= made).then_some(())
        });
        cluster.kill(id);
    }
    cluster.start_all();
    assert!(wait_converged(&cluster, &old).iter().all(BTreeSet::is_empty));
}

/// A replica that loses power or its disk gets a new writer ID. Its earlier writes must stay
/// collectable.
#[test]
fn tombstones_of_replaced_writers_are_collected() {
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names: Vec<String> = (0..50).map(|n| format!("key:{n}")).collect();
    for loses_disk in [false, true] {
        for_all(&mut cluster.connect(3), &names, "SET {} 1", "OK");
        wait_converged(&cluster, &names);
        cluster.kill(3);
        match loses_disk {
            true => fs::remove_dir_all(cluster.data(3)).expect("the data directory is removed"),
            false => cluster.edit_identity(3, "boot", "another"),
        }
        cluster.start_all();
        assert!(wait_converged(&cluster, &names).iter().all(|values| *values == set(["1"])));
        for_all(&mut cluster.connect(1), &names, "DEL {}", "1");
        eventually("the tombstones are collected", TIMEOUT, || {
            cluster.ids().all(|id| records(&cluster, id) == Some(0)).then_some(())
        });
    }
}

/// The wall clock does not keep writer ids apart: two can be chosen within one second.
#[test]
fn replica_on_an_empty_disk_takes_a_higher_writer_id_than_its_predecessor() {
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names = ["key".to_owned()];
    cluster.kill(3);
    // The next id follows this one, which is far ahead of the clock.
    cluster.edit_identity(3, "replica", "2900000000");
    cluster.start_all();
    for_all(&mut cluster.connect(3), &names, "SET {} 1", "OK");
    wait_converged(&cluster, &names);
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the data directory is removed");
    cluster.start_all();
    cluster.wait_log(3, &["rejoining with replicas of generation 2900000002"]);
}

#[test]
fn a_volume_snapshot_of_one_node_deletes_no_later_write() {
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names = |prefix: &str| (0..50).map(|n| format!("{prefix}:{n}")).collect::<Vec<_>>();
    let snapshot = cluster.data(3).with_extension("snapshot");
    cluster.pause(3);
    let copied = Command::new("cp").arg("-a").arg(cluster.data(3)).arg(&snapshot).status();
    assert!(copied.expect("cp").success());
    cluster.resume(3);
    for_all(&mut cluster.connect(3), &names("lost"), "SET {} 1", "OK");
    wait_converged(&cluster, &names("lost"));

    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the directory is removed");
    fs::rename(snapshot, cluster.data(3)).expect("the snapshot is restored");
    cluster.network().isolate(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    // A tombstone is collected only after the writer's watermark has advanced.
    for_all(&mut cluster.connect(3), &names("new"), "SET {} 1", "OK");
    for_all(&mut cluster.connect(3), &names("new"), "DEL {}", "1");
    eventually("the watermark advances", TIMEOUT, || (records(&cluster, 3)? == 0).then_some(()));

    cluster.network().heal();
    wait_for_anti_entropy(&cluster);
    assert!(wait_converged(&cluster, &names("lost")).iter().all(|values| *values == set(["1"])));
}

/// The dots in the backup are below the watermarks of the cluster that made it.
#[test]
fn a_restore_brings_back_keys_whose_tombstones_were_collected() {
    const BOTH: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 3, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, BOTH);
    let (names, mut client, mut merging) =
        (["key".to_owned()], cluster.connect(1), cluster.connect(2));
    assert_eq!((client.call("SET key 1"), merging.call("SELECT 3")), ("OK".into(), "OK".into()));
    assert_eq!(merging.call("INCRBY n 7"), "7");
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("backup");
    let dir = dir.to_str().expect("a UTF-8 path");
    admin_ok(&cluster, &["backup", dir]);
    assert_eq!((client.call("DEL key"), merging.call("DEL n")), ("1".into(), "1".into()));
    eventually("the tombstones are collected", TIMEOUT, || {
        cluster.ids().all(|id| records(&cluster, id) == Some(0)).then_some(())
    });
    for arguments in [&["restore", dir][..], &["restore", dir, "--force"]] {
        admin_ok(&cluster, arguments);
        wait_for_anti_entropy(&cluster);
        assert_eq!(wait_converged(&cluster, &names), [set(["1"])]);
        assert_eq!(merging.call("GET n"), "\"7\"");
    }
}
