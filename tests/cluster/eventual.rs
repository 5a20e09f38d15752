//! Eventual tables: every copy takes writes, and all copies come to hold the same.

use crate::harness::{Client, Cluster, PATIENCE, eventually, show};
use crate::operations::{admin, done};
use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Instant;

const EVENTUAL: &str = "{ mode: eventual, replicas: 3, durability: interval }";

/// The context and the values of a key.
fn versions(client: &mut Client, key: &str) -> (String, BTreeSet<String>) {
    versions_in(&client.say(&format!("V.GET {key}")))
}

fn versions_in(reply: &str) -> (String, BTreeSet<String>) {
    let mut words: Vec<String> = reply.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    let context = if words.is_empty() { String::new() } else { words.remove(0) };
    (context, words.into_iter().collect())
}

/// Waits until all nodes hold the same of these keys, and returns that.
#[track_caller]
fn agreed(cluster: &Cluster, keys: &[String]) -> Vec<BTreeSet<String>> {
    let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
    let lines: Vec<String> = keys.iter().map(|key| format!("V.GET {key}")).collect();
    eventually("all copies hold the same", PATIENCE, || {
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
fn both_sides_of_a_cut_take_writes() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    let names = ["cart", "left", "right", "gone", "kept"].map(str::to_owned);
    for key in &names {
        assert_eq!(one.say(&format!("SET {key} old")), "OK");
    }
    agreed(&cluster, &names);

    cluster.network().isolate(3);
    assert_eq!(one.say("SET cart bread"), "OK");
    assert_eq!(three.say("SET cart milk"), "OK");
    assert_eq!(one.say("SET left 1"), "OK");
    assert_eq!(three.say("SET right 3"), "OK");
    assert_eq!(three.say("DEL gone"), "1");
    // It was deleted by one who had not seen what was written at the same time.
    assert_eq!(one.say("DEL kept"), "1");
    assert_eq!(three.say("SET kept new"), "OK");
    assert_eq!(
        (one.say("GET cart"), three.say("GET cart")),
        ("\"bread\"".into(), "\"milk\"".into())
    );

    cluster.network().heal();
    let held = agreed(&cluster, &names);
    assert_eq!(held, [set(["bread", "milk"]), set(["1"]), set(["3"]), set([]), set(["new"])]);
    assert!(one.say("GET cart").starts_with("-CONFLICT"));
    assert!(one.say("SET cart x GET").starts_with("-CONFLICT"));
    assert_eq!((one.say("EXISTS cart"), one.say("TYPE cart")), ("1".into(), "string".into()));

    // Who has read both replaces both, on whichever node.
    let (context, _) = versions(&mut three, "cart");
    assert_eq!(three.say(&format!("V.SET cart {context} both")), "OK");
    assert_eq!(agreed(&cluster, &names[..1]), [set(["both"])]);
    assert_eq!(one.say("GET cart"), "\"both\"");
}

/// More than copies remember as it was written, on each side; every third key on both.
#[test]
fn thousands_of_writes_on_each_side_of_a_cut_come_together() {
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
    let held = agreed(&cluster, &names);
    for (n, values) in held.iter().enumerate() {
        let expected = [set(["side1"]), set(["side0"]), set(["side0", "side1"])];
        assert_eq!(*values, expected[n % 3], "key {n}");
    }
}

/// Who writes without having read replaces nothing, however often.
#[test]
fn values_that_were_not_seen_stay() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(1);
    let write = |client: &mut Client, value: &str| {
        let reply = client.ask(&["V.SET", "key", "", value]);
        assert_eq!(show(&reply), "OK");
    };
    ["a", "b", "c"].iter().for_each(|value| write(&mut client, value));
    let (context, values) = versions(&mut client, "key");
    assert_eq!(values, set(["a", "b", "c"]));
    write(&mut client, "d");
    assert_eq!(client.say(&format!("V.DEL key {context}")), "OK");
    assert_eq!(agreed(&cluster, &["key".to_owned()]), [set(["d"])]);
}

#[test]
fn a_copy_that_was_away_or_lost_its_disk_catches_up() {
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
    agreed(&cluster, &names);

    // What is owed to it is in the memory of processes that end meanwhile.
    cluster.kill(3);
    write(&cluster, 1, 0, "later");
    cluster.kill(1);
    cluster.kill(2);
    cluster.start_all();
    let held = agreed(&cluster, &names);
    assert_eq!(held[..3], [set(["later"]), set(["two"]), set(["three"])]);

    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("its disk is lost");
    cluster.start_all();
    assert_eq!(agreed(&cluster, &names), held);
    // It writes under another name: what it had written before is not taken for seen.
    write(&cluster, 3, 1, "anew");
    assert_eq!(agreed(&cluster, &names)[1], set(["anew"]));
}

#[test]
fn what_needs_one_order_of_writes_is_refused() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(2);
    for line in ["FLUSHDB", "SWAPDB 0 1"] {
        assert!(client.say(line).contains("tables of mode eventual"), "{line}");
    }
    for line in ["INCR n", "SETNX n 1", "SET n 1 NX", "LPUSH n 1", "RENAME n m", "WATCH n"] {
        let reply = client.say(line);
        assert!(reply.contains("tables of mode eventual do not have"), "{line}: {reply}");
    }
    assert_eq!(client.say("MSET a 1 b 2 c 3 d 4"), "OK");
    assert_eq!(client.say("DEL a b nosuch"), "2");
    assert_eq!(client.say("APPEND c x"), "2");
    assert_eq!(client.say("EXPIRE d 100"), "1");
    assert_eq!(client.say("DBSIZE"), "2");
    assert_eq!(client.say("TTL d"), "100");
    assert_eq!(client.say("V.SET c nonsense 1").split(' ').next(), Some("-ERR"));
    assert_eq!(client.say("FLUSHALL"), "OK");
    assert_eq!((client.say("DBSIZE"), client.say("GET c")), ("0".into(), "nil".into()));
    assert_eq!(client.say("SET c again"), "OK");
    assert_eq!(agreed(&cluster, &["c".to_owned()]), [set(["again"])]);
}

/// With two copies on three nodes, each node has no copy of some keys, and asks another one for them.
#[test]
fn a_node_without_a_copy_asks_whoever_is_there() {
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
        assert_eq!(client.say("DBSIZE"), "100");
    };
    all(&cluster, 1, "one");
    agreed(&cluster, &names);
    cluster.kill(3);
    // What was on its way to it is not known to have been written.
    eventually("the others know", PATIENCE, || {
        let said = |id| cluster.status(id).map(|status| status["unreachable"].to_string());
        [1, 2].iter().all(|id| said(*id).as_deref() == Some("[3]")).then_some(())
    });
    all(&cluster, 1, "left");
    all(&cluster, 2, "alone");
    cluster.start_all();
    let held = agreed(&cluster, &names);
    assert!(held.iter().all(|values| *values == set(["alone"])), "{held:?}");
    let mut client = cluster.connect(3);
    assert_eq!(client.say("FLUSHALL"), "OK");
    cluster.ids().for_each(|id| assert_eq!(cluster.connect(id).say("DBSIZE"), "0", "node {id}"));
}

/// What two of three copies have, two of three copies show.
#[test]
fn commands_reach_as_many_copies_as_they_are_told_to() {
    const MAJORITY: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 0, read: 2, write: 2 } ]";
    let cluster = Cluster::start_networked_of(3, MAJORITY);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    for n in 0..200 {
        assert_eq!(one.say(&format!("SET key {n}")), "OK");
        assert_eq!(three.say("GET key"), format!("\"{n}\""));
        assert_eq!(three.say(&format!("APPEND other:{n} {n}")), n.to_string().len().to_string());
        assert_eq!(one.say(&format!("GET other:{n}")), format!("\"{n}\""));
    }
    cluster.network().isolate(3);
    assert_eq!(one.say("SET key without"), "OK");
    assert_eq!(one.say("GET key"), "\"without\"");
    // One copy does not do; who asks for no more than one is served.
    let replies =
        three.pipeline(&["GET key", "SET key alone", "V.GET key READ 1"].map(str::to_owned));
    assert!(replies[0].starts_with("-NOREPLICAS 1 of the 2"), "{replies:?}");
    assert!(replies[1].starts_with("-NOREPLICAS 1 of the 2"), "{replies:?}");
    assert!(replies[2].ends_with("\"alone\"]]"), "{replies:?}");
    cluster.network().heal();
    assert_eq!(agreed(&cluster, &["key".to_owned()]), [set(["alone", "without"])]);
}

/// Counters, sets and hashes take what was written on both sides of a cut.
#[test]
fn values_merge_where_a_table_says_so() {
    const MERGING: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 0, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, MERGING);
    let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
    let looks = ["GET n", "SMEMBERS s", "HGETALL h", "GET text", "TYPE s", "SCARD s", "TTL n"];
    let agree = |cluster: &Cluster| {
        let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
        eventually("all copies hold the same", PATIENCE, || {
            let mut shown = clients.iter_mut().map(|client| looks.map(|look| client.say(look)));
            let first = shown.next()?;
            shown.all(|other| other == first).then_some(first)
        })
    };
    assert_eq!((one.say("INCRBY n 10"), one.say("SADD s a b")), ("10".into(), "2".into()));
    assert_eq!((one.say("HSET h name x n 1"), one.say("SET text old")), ("2".into(), "OK".into()));
    assert!(one.say("SADD n a").starts_with("-WRONGTYPE"));
    agree(&cluster);

    cluster.network().isolate(3);
    assert_eq!((one.say("INCR n"), three.say("DECRBY n 4")), ("11".into(), "6".into()));
    assert_eq!((one.say("SREM s a"), three.say("SADD s a c")), ("1".into(), "1".into()));
    assert_eq!((one.say("HINCRBY h n 5"), three.say("HINCRBY h n 7")), ("6".into(), "8".into()));
    assert_eq!((one.say("HDEL h name"), three.say("HSET h mail m")), ("1".into(), "1".into()));
    assert_eq!(one.say("SET text new"), "OK");
    cluster.network().heal();
    let mut merged = agree(&cluster).to_vec();
    assert_eq!(merged[0], "\"7\"");
    assert_eq!(
        merged.remove(1).matches('"').count(),
        6,
        "a, b and c: an addition that nobody had seen"
    );
    assert_eq!(merged[1..], ["[\"mail\" \"m\" \"n\" \"13\"]", "\"new\"", "set", "3", "-1"]);

    assert_eq!((one.say("EXPIRE n 100"), one.say("DEL s h")), ("1".into(), "2".into()));
    assert_eq!(agree(&cluster), ["\"7\"", "[]", "[]", "\"new\"", "none", "0", "100"]);
    assert_eq!(three.say("DBSIZE"), "2");
}

/// A backup has what was written at the same time as it is, and a restore puts it together with what there is.
#[test]
fn a_backup_holds_all_values_of_a_key() {
    const BOTH: &str = "{ mode: eventual, replicas: 2, durability: interval }
tables: [ { index: 3, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, BOTH);
    let mut client = cluster.connect(1);
    for value in ["a", "b"] {
        assert_eq!(show(&client.ask(&["V.SET", "key", "", value])), "OK");
    }
    assert_eq!((client.say("SET gone 1"), client.say("DEL gone")), ("OK".into(), "1".into()));
    assert_eq!((client.say("SELECT 3"), client.say("INCRBY n 7")), ("OK".into(), "7".into()));
    assert_eq!(client.say("SADD s x y"), "2");

    let folder = tempfile::TempDir::new().expect("a temporary folder");
    let dir = folder.path().join("backup");
    let dir = dir.to_str().expect("a path in UTF-8");
    done(&cluster, &["backup", dir]);
    let other = Cluster::start_networked_of(3, BOTH);
    done(&other, &["restore", dir]);
    done(&other, &["restore", dir, "--force"]);
    assert_eq!(agreed(&other, &["key", "gone"].map(str::to_owned)), [set(["a", "b"]), set([])]);
    let mut client = other.connect(2);
    assert_eq!(client.say("SELECT 3"), "OK");
    assert_eq!((client.say("GET n"), client.say("SCARD s")), ("\"7\"".into(), "2".into()));
    assert_eq!(client.say("INCR n"), "8");
    // What was deleted since is there again.
    assert_eq!((client.say("DEL n s"), client.say("SELECT 0")), ("2".into(), "OK".into()));
    assert_eq!(client.say("DEL key"), "1");
    agreed(&other, &["key".to_owned()]);
    done(&other, &["restore", dir]);
    assert_eq!(agreed(&other, &["key".to_owned()]), [set(["a", "b"])]);
    assert_eq!((client.say("SELECT 3"), client.say("GET n")), ("OK".into(), "\"7\"".into()));

    let strong = Cluster::start();
    let (code, _, err) = admin(&strong, &["restore", dir]);
    assert!(code == Some(1) && err.contains("was eventual in the backup"), "{err}");
}

/// Keys that the cluster's tables cannot take are noticed before any that it holds is deleted.
#[test]
fn a_restore_into_tables_of_another_kind_changes_nothing() {
    const FIRST: &str = "{ mode: strong, replicas: 1, durability: interval }
tables: [ { index: 1, mode: eventual }, { index: 2, mode: eventual, conflict: merge } ]";
    const OTHER: &str = "{ mode: eventual, replicas: 1, durability: interval }
tables: [ { index: 1, conflict: merge }, { index: 2, mode: strong } ]";
    let (first, other) =
        (Cluster::start_networked_of(1, FIRST), Cluster::start_networked_of(1, OTHER));
    let (mut from, mut to) = (first.connect(1), other.connect(1));
    assert_eq!(to.say("SET kept 1"), "OK");
    let folder = tempfile::TempDir::new().expect("a temporary folder");
    let take = |name: &str| {
        let dir = folder.path().join(name).to_str().expect("a path in UTF-8").to_owned();
        done(&first, &["backup", &dir]);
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
        assert_eq!(from.say(&format!("SELECT {table}")), "OK");
        assert!(["1", "OK"].contains(&from.say(write).as_str()));
        let dir = take(&table.to_string());
        let (code, _, err) = admin(&other, &["restore", &dir, "--force"]);
        assert!(code == Some(1) && err.contains(words), "{err}");
        assert_eq!(to.say("GET kept"), "\"1\"");
        assert_eq!(from.say("FLUSHALL"), "OK");
    }
    // Strings of a strong table go into any, however they came about.
    assert_eq!((from.say("SELECT 0"), from.say("APPEND text a")), ("OK".into(), "1".into()));
    done(&other, &["restore", &take("strings"), "--force"]);
    assert_eq!((to.say("GET text"), to.say("EXISTS kept")), ("\"a\"".into(), "0".into()));
}

/// The status of a node tells what its copies owe to others, and when they were compared.
#[test]
fn a_status_tells_how_far_copies_are() {
    let cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = cluster.connect(1);
    let copies = |cluster: &Cluster| -> Option<Vec<serde_json::Value>> {
        let status = cluster.status(1)?;
        let replicas = status["replicas"].as_array()?;
        let copies = replicas.iter().filter_map(|one| one["copies"].as_array());
        Some(copies.flatten().cloned().collect())
    };
    let sum = |copies: &[serde_json::Value], name: &str| -> u64 {
        copies.iter().filter_map(|copy| copy[name].as_u64()).sum()
    };
    cluster.network().isolate(1);
    (0..50).for_each(|n| assert_eq!(client.say(&format!("SET key:{n} {n}")), "OK"));
    eventually("two copies are owed fifty keys", PATIENCE, || {
        let copies = copies(&cluster)?;
        (sum(&copies, "keys_owed") == 100 && sum(&copies, "behind_ms") > 0).then_some(())
    });
    cluster.network().heal();
    eventually("nothing is owed, and all were compared", PATIENCE, || {
        let copies = copies(&cluster)?;
        let compared = copies.iter().all(|copy| copy["compared_ms_ago"].is_u64());
        (sum(&copies, "keys_owed") == 0 && compared).then_some(())
    });
}

/// Nothing is moved between tables that promise different things, and nobody waits for it.
#[test]
fn strong_and_eventual_tables_keep_apart() {
    const BESIDE: &str = "{ mode: strong, replicas: 3, durability: interval }
tables: [ { index: 2, mode: eventual } ]";
    let cluster = Cluster::start_networked_of(3, BESIDE);
    let mut client = cluster.connect(1);
    assert_eq!(client.say("SET key 1"), "OK");
    for line in ["COPY key other DB 2", "MOVE key 2"] {
        let reply = client.say(line);
        assert!(reply.contains("between tables of mode eventual and others"), "{line}: {reply}");
        let replies = client.pipeline(&["MULTI", line, "EXEC"].map(str::to_owned));
        assert!(replies[2].contains("between tables of mode eventual"), "{line}: {replies:?}");
    }
    // Only FLUSHALL reaches all copies, so nothing else may clear or swap an eventual table.
    for lines in [
        &["MULTI", "SWAPDB 0 2", "EXEC"][..],
        &["MULTI", "SELECT 2", "FLUSHDB", "SELECT 0", "EXEC"],
    ] {
        let replies =
            client.pipeline(&lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>());
        assert!(replies.concat().contains("mode eventual"), "{replies:?}");
    }
    let reply =
        show(&client.ask(&["EVAL", "redis.call('select', 2) return redis.call('flushdb')", "0"]));
    assert!(reply.contains("mode eventual"), "{reply}");
    assert_eq!((client.say("INCR key"), client.say("SELECT 2")), ("2".into(), "OK".into()));
    let reply = show(&client.ask(&["V.SET", "key", "", "x", "WRITE", "7"]));
    assert!(reply.starts_with("-NOREPLICAS 3 of the 7"), "{reply}");
    assert_eq!(client.say("GET key"), "\"x\"");
    // It would be longer than any item, with what is kept beside it.
    for line in ["SETRANGE long 536870911 x", "SETBIT long 4294967295 1"] {
        assert!(client.say(line).contains("64 MiB together"), "{line}");
    }
    assert_eq!(client.say("EXISTS long"), "0");
}

/// Waits until every copy has compared itself with the others since this call, and owes them nothing.
fn wait_compared(cluster: &Cluster) {
    let start = Instant::now();
    eventually("all copies were compared", PATIENCE, || {
        let is_done = |id: u16| {
            let elapsed = start.elapsed().as_millis() as u64;
            let status = cluster.status(id)?;
            let replicas = status["replicas"].as_array()?.iter();
            let mut copies = replicas.filter_map(|one| one["copies"].as_array()).flatten();
            let is_recent = |ago: u64| ago < elapsed;
            copies
                .all(|copy| {
                    copy["keys_owed"] == 0
                        && copy["compared_ms_ago"].as_u64().is_some_and(is_recent)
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
        assert_eq!(clients[0].say("FLUSHALL"), "OK");
        assert_eq!(clients[1].say("SET key:0 new"), "OK");
        cluster.network().heal();
        wait_compared(&cluster);
        let held = agreed(&cluster, &names);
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
        assert_eq!(one.say("FLUSHALL"), "OK");
        assert_eq!(one.say(&format!("SET key {n}")), "OK");
        assert_eq!(three.say("GET key"), format!("\"{n}\""));
    }
    for line in ["DEL a", "UNLINK b c", "EXPIRE d 10", "PERSIST e"] {
        assert_eq!(one.say(line), "0", "{line}");
    }
    assert_eq!((one.say("GETDEL f"), one.say("GETEX g EX 5")), ("nil".into(), "nil".into()));
    assert_eq!((one.say("DBSIZE"), one.say("SELECT 1")), ("1".into(), "OK".into()));
    assert_eq!((one.say("SREM s x"), one.say("HDEL h x")), ("0".into(), "0".into()));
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
    agreed(&cluster, &last);
    for_all(&mut cluster.connect(3), &last, "DEL {}", "1");
    eventually("the watermarks cover the keys", PATIENCE, || {
        cluster.ids().all(|id| records(&cluster, id) == Some(100)).then_some(())
    });
    cluster.kill(3);
    for_all(&mut client, &old, "DEL {}", "1");
    for_all(&mut client, &long[..1_000], "SET {} 1 PX 100", "OK");
    for_all(&mut client, &long[1_000..], "SET {} 1", "OK");
    for_all(&mut client, &long[1_000..], "DEL {}", "1");
    assert_eq!(strong.say("SELECT 1"), "OK");
    for id in [1, 2] {
        assert_eq!(cluster.connect(id).say("CONFIG SET maxmemory 1000000"), "OK");
    }
    eventually("the tombstones are collected", PATIENCE, || {
        [1, 2].iter().all(|id| records(&cluster, *id) == Some(0)).then_some(())
    });
    eventually("strong tables accept writes", PATIENCE, || {
        (strong.say("SET k 1") == "OK").then_some(())
    });

    for id in [1, 2] {
        let made: usize = cluster.connect(id).say("CLUSTER SNAPSHOT").parse().expect("a count");
        eventually("the snapshots are written", PATIENCE, || {
            (cluster.log(id).matches("snapshot of partition").count() >= made).then_some(())
        });
        cluster.kill(id);
    }
    cluster.start_all();
    assert!(agreed(&cluster, &old).iter().all(BTreeSet::is_empty));
}

/// A copy that loses power or its disk gets a new writer id. Its earlier writes must stay collectable.
#[test]
fn tombstones_of_replaced_writers_are_collected() {
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let names: Vec<String> = (0..50).map(|n| format!("key:{n}")).collect();
    for loses_disk in [false, true] {
        for_all(&mut cluster.connect(3), &names, "SET {} 1", "OK");
        agreed(&cluster, &names);
        cluster.kill(3);
        match loses_disk {
            true => fs::remove_dir_all(cluster.data(3)).expect("its disk is lost"),
            false => cluster.edit_identity(3, "boot", "another"),
        }
        cluster.start_all();
        assert!(agreed(&cluster, &names).iter().all(|values| *values == set(["1"])));
        for_all(&mut cluster.connect(1), &names, "DEL {}", "1");
        eventually("the tombstones are collected", PATIENCE, || {
            cluster.ids().all(|id| records(&cluster, id) == Some(0)).then_some(())
        });
    }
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
    agreed(&cluster, &names("lost"));

    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the directory is removed");
    fs::rename(snapshot, cluster.data(3)).expect("the snapshot is put back");
    cluster.network().isolate(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    // A tombstone is collected only after the writer's watermark has advanced.
    for_all(&mut cluster.connect(3), &names("new"), "SET {} 1", "OK");
    for_all(&mut cluster.connect(3), &names("new"), "DEL {}", "1");
    eventually("the watermark advances", PATIENCE, || (records(&cluster, 3)? == 0).then_some(()));

    cluster.network().heal();
    wait_compared(&cluster);
    assert!(agreed(&cluster, &names("lost")).iter().all(|values| *values == set(["1"])));
}

/// The dots in the backup are below the watermarks of the cluster that made it.
#[test]
fn a_restore_brings_back_keys_whose_tombstones_were_collected() {
    const BOTH: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 3, conflict: merge } ]";
    let cluster = Cluster::start_networked_of(3, BOTH);
    let (names, mut client, mut merging) =
        (["key".to_owned()], cluster.connect(1), cluster.connect(2));
    assert_eq!((client.say("SET key 1"), merging.say("SELECT 3")), ("OK".into(), "OK".into()));
    assert_eq!(merging.say("INCRBY n 7"), "7");
    let folder = tempfile::TempDir::new().expect("a temporary folder");
    let dir = folder.path().join("backup");
    let dir = dir.to_str().expect("a path in UTF-8");
    done(&cluster, &["backup", dir]);
    assert_eq!((client.say("DEL key"), merging.say("DEL n")), ("1".into(), "1".into()));
    eventually("the tombstones are collected", PATIENCE, || {
        cluster.ids().all(|id| records(&cluster, id) == Some(0)).then_some(())
    });
    for arguments in [&["restore", dir][..], &["restore", dir, "--force"]] {
        done(&cluster, arguments);
        wait_compared(&cluster);
        assert_eq!(agreed(&cluster, &names), [set(["1"])]);
        assert_eq!(merging.say("GET n"), "\"7\"");
    }
}
