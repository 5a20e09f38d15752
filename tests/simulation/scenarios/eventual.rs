//! Eventual tables, where every replica accepts writes and all replicas converge.
//!
//! Each pair of replicas runs an anti-entropy round every second, so most scenarios have three
//! partitions.

use crate::client::{elements, text};
use crate::scripted::{Client, Cluster, Setup, ms, seconds};
use quorate_resp::Value;
use std::time::Duration;

const EVENTUAL: &str = "{ mode: eventual, replicas: 3, durability: interval }";
const TWO_REPLICAS: &str = "{ mode: eventual, replicas: 2, durability: interval }";

/// The time in which connected replicas converge: the interval between two rounds, and one round.
const CONVERGENCE: Duration = ms(1_200);

/// The time for which a tombstone may stay. The manual says "a few seconds".
const TOMBSTONE_LIFE: Duration = seconds(4);

fn setup() -> Setup {
    Setup::new().class(EVENTUAL).with("partitions: 3")
}

fn keys(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{prefix}:{number}")).collect()
}

/// Runs `command` on each key. `{}` stands for the key.
#[track_caller]
fn for_all(cluster: &Cluster, id: u16, keys: &[String], command: &str, expected: &str) {
    let lines: Vec<String> = keys.iter().map(|key| command.replace("{}", key)).collect();
    let replies = cluster.connect(id).pipeline(&lines);
    assert_eq!(replies.iter().find(|reply| *reply != expected), None, "{command}");
}

/// Returns the context and the sorted siblings of a key, such as `bread milk`.
#[track_caller]
fn versions(client: &mut Client, key: &str) -> (String, String) {
    parse_versions(&client.query(&["V.GET", key]))
}

#[track_caller]
fn parse_versions(reply: &Value) -> (String, String) {
    let [context, values] = elements(reply) else { panic!("V.GET returns {reply:?}") };
    let mut values: Vec<String> = elements(values).iter().map(text).collect();
    values.sort();
    (text(context), values.join(" "))
}

/// Waits until all nodes return the same context and values for `keys`, and returns the siblings of
/// each key.
#[track_caller]
fn converge(cluster: &Cluster, keys: &[impl AsRef<str>]) -> Vec<String> {
    let lines: Vec<String> = keys.iter().map(|key| format!("V.GET {}", key.as_ref())).collect();
    let held = agree(cluster, |client| {
        client.values(&lines).iter().map(parse_versions).collect::<Vec<_>>()
    });
    held.into_iter().map(|(_, values)| values).collect()
}

/// Waits until `read` returns the same result through all nodes, and returns that result.
#[track_caller]
fn agree<T: PartialEq>(cluster: &Cluster, read: impl Fn(&mut Client) -> T) -> T {
    cluster.wait_for("all replicas converge", CONVERGENCE, || {
        let mut results = cluster.ids().into_iter().map(|id| read(&mut cluster.connect(id)));
        let first = results.next()?;
        results.all(|other| other == first).then_some(first)
    })
}

/// Cuts node 3 off, and waits until both sides have noticed.
#[track_caller]
fn isolate_node_3(cluster: &Cluster) {
    cluster.isolate(&[3]);
    wait_unreachable(cluster, 1, "[3]");
    wait_unreachable(cluster, 3, "[1,2]");
}

/// Ends all cuts, and waits until the nodes have reconnected.
#[track_caller]
fn reconnect(cluster: &Cluster) {
    cluster.heal();
    cluster.ids().into_iter().for_each(|id| wait_unreachable(cluster, id, "[]"));
}

#[track_caller]
fn wait_unreachable(cluster: &Cluster, id: u16, nodes: &str) {
    cluster.wait_for(&format!("node {id} cannot reach {nodes}"), seconds(5), || {
        (cluster.status(id)?["unreachable"].to_string().as_str() == nodes).then_some(())
    });
}

/// Returns one field for each pair of a local and a remote replica.
fn peer_figures(cluster: &Cluster, id: u16, field: &str) -> Vec<Option<u64>> {
    let replicas = cluster.replicas(id);
    let peers = replicas.iter().filter_map(|one| one["peer_replicas"].as_array()).flatten();
    peers.map(|peer| peer[field].as_u64()).collect()
}

/// Waits until all replicas have completed a round since this call, and have no queued keys.
#[track_caller]
fn wait_for_anti_entropy(cluster: &Cluster) {
    let start = cluster.now();
    cluster.wait_for("anti-entropy finishes on all replicas", 2 * CONVERGENCE, || {
        let elapsed = (cluster.now() - start).as_millis() as u64;
        let is_recent = |age: &Option<u64>| age.is_some_and(|age| age < elapsed);
        let is_done = |id| {
            peer_figures(cluster, id, "anti_entropy_age_ms").iter().all(is_recent)
                && peer_figures(cluster, id, "queued_keys").iter().all(|keys| *keys == Some(0))
        };
        cluster.ids().into_iter().all(is_done).then_some(())
    });
}

/// Waits until each of the nodes has `count` records, including tombstones.
#[track_caller]
fn wait_for_records(cluster: &Cluster, ids: &[u16], count: u64) {
    let records =
        |id| cluster.replicas(id).iter().filter_map(|one| one["items"].as_u64()).sum::<u64>();
    cluster.wait_for("the tombstones are collected", TOMBSTONE_LIFE, || {
        ids.iter().all(|id| records(*id) == count).then_some(())
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn both_sides_of_a_network_partition_accept_writes() {
    Setup::new().class(EVENTUAL).run(|cluster| {
        let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
        let keys = ["cart", "left", "right", "gone", "kept"].map(str::to_owned);
        for_all(cluster, 1, &keys, "SET {} old", "OK");
        converge(cluster, &keys);

        isolate_node_3(cluster);
        assert_eq!(one.pipeline(&["SET cart bread", "SET left 1", "DEL kept"]), ["OK", "OK", "1"]);
        let writes = ["SET cart milk", "SET right 3", "DEL gone", "SET kept new"];
        assert_eq!(three.pipeline(&writes), ["OK", "OK", "1", "OK"]);
        assert_eq!([one.call("GET cart"), three.call("GET cart")], ["\"bread\"", "\"milk\""]);

        // The deletion of `kept` is concurrent with its write, so the written value survives.
        reconnect(cluster);
        assert_eq!(converge(cluster, &keys), ["bread milk", "1", "3", "", "new"]);
        assert!(one.call("GET cart").starts_with("-CONFLICT"));
        assert!(one.call("SET cart x GET").starts_with("-CONFLICT"));
        assert_eq!(one.pipeline(&["EXISTS cart", "TYPE cart"]), ["1", "string"]);

        // A write with a context that covers both siblings replaces both, on any node.
        let (context, _) = versions(&mut three, "cart");
        assert_eq!(three.call(&format!("V.SET cart {context} both")), "OK");
        assert_eq!(converge(cluster, &["cart"]), ["both"]);
        assert_eq!(one.call("GET cart"), "\"both\"");
    });
}

/// Each side writes 2,200 keys of one partition, and a replica buffers 2,000 changes. A third of
/// the keys are written on both sides.
#[test]
fn more_writes_than_a_replica_buffers_converge_after_a_network_partition() {
    Setup::new().class(EVENTUAL).with("partitions: 1").run(|cluster| {
        let keys = keys("key", 3_300);
        isolate_node_3(cluster);
        for_all(cluster, 1, &keys[..2_200], "SET {} one", "OK");
        for_all(cluster, 3, &keys[1_100..], "SET {} three", "OK");
        reconnect(cluster);
        wait_for_anti_entropy(cluster);
        for (number, values) in converge(cluster, &keys).iter().enumerate() {
            assert_eq!(values, ["one", "one three", "three"][number / 1_100], "key {number}");
        }
    });
}

/// A write with an empty context replaces no value, so each such write adds a sibling.
#[test]
fn writes_keep_siblings_outside_their_context() {
    setup().run(|cluster| {
        let mut client = cluster.connect(1);
        for value in ["a", "b", "c"] {
            assert_eq!(client.call_words(&["V.SET", "key", "", value]), "OK");
        }
        let (context, values) = versions(&mut client, "key");
        assert_eq!(values, "a b c");
        assert_eq!(client.call_words(&["V.SET", "key", "", "d"]), "OK");
        assert_eq!(client.call(&format!("V.DEL key {context}")), "OK");
        assert_eq!(converge(cluster, &["key"]), ["d"]);
    });
}

#[test]
fn replica_catches_up_after_downtime_or_disk_loss() {
    setup().run(|cluster| {
        let keys = keys("key", 90);
        let thirds = |values: [&'static str; 3]| values.map(|value| [value; 30]).concat();
        for (id, keys) in (1..).zip(keys.chunks(30)) {
            for_all(cluster, id, keys, &format!("SET {{}} {id}"), "OK");
        }
        converge(cluster, &keys);

        // The queues for node 3 are in memory, and are lost when nodes 1 and 2 are killed.
        cluster.kill(3);
        for_all(cluster, 1, &keys[..30], "SET {} later", "OK");
        cluster.kill_all(&[1, 2]);
        cluster.start_all();
        assert_eq!(converge(cluster, &keys), thirds(["later", "2", "3"]));

        cluster.lose_disk(3);
        cluster.start_all();
        assert_eq!(converge(cluster, &keys), thirds(["later", "2", "3"]));
        // Node 3 has a new writer id, so the other replicas do not mistake its writes for old ones.
        for_all(cluster, 3, &keys[30..60], "SET {} new", "OK");
        assert_eq!(converge(cluster, &keys), thirds(["later", "new", "3"]));
    });
}

#[test]
fn commands_that_need_a_total_order_are_rejected() {
    setup().run(|cluster| {
        let mut client = cluster.connect(2);
        for line in ["FLUSHDB", "SWAPDB 0 1"] {
            assert!(client.call(line).contains("eventual tables"), "{line}");
        }
        let conditional = ["SETNX n 1", "SET n 1 NX", "SET n 1 IFEQ 2", "DELEX n", "MSETEX 1 n 1"];
        for line in conditional.into_iter().chain(["INCR n", "LPUSH n 1", "RENAME n m", "WATCH n"])
        {
            assert!(client.call(line).contains("not supported on eventual tables"), "{line}");
        }
        assert!(client.call("V.SET c nonsense 1").starts_with("-ERR "));
        for (line, reply) in [
            ("MSET a 1 b 2 c 3 d 4", "OK"),
            ("DEL a b nosuch", "2"),
            ("APPEND c x", "2"),
            ("EXPIRE d 100", "1"),
            ("DBSIZE", "2"),
            ("TTL d", "100"),
            ("FLUSHALL", "OK"),
            ("DBSIZE", "0"),
            ("GET c", "nil"),
            ("SET c again", "OK"),
        ] {
            assert_eq!(client.call(line), reply, "{line}");
        }
        assert_eq!(converge(cluster, &["c"]), ["again"]);
    });
}

/// With two replicas on three nodes, each node lacks some keys.
#[test]
fn node_without_a_replica_forwards_to_a_live_one() {
    Setup::new().class(TWO_REPLICAS).with("partitions: 3").run(|cluster| {
        let keys = keys("key", 30);
        let write_and_read = |id, value: &str| {
            for_all(cluster, id, &keys, &format!("SET {{}} {value}"), "OK");
            for_all(cluster, id, &keys, "GET {}", &format!("\"{value}\""));
            assert_eq!(cluster.call(id, "DBSIZE"), "30");
        };
        write_and_read(1, "one");
        wait_for_anti_entropy(cluster);
        cluster.kill(3);
        // A write that is sent to node 3 before its failure is known has an unknown outcome.
        [1, 2].into_iter().for_each(|id| wait_unreachable(cluster, id, "[3]"));
        write_and_read(1, "left");
        cluster.advance(ms(50));
        write_and_read(2, "alone");
        cluster.start_all();
        assert_eq!(converge(cluster, &keys), ["alone"; 30]);
        assert_eq!(cluster.call(3, "FLUSHALL"), "OK");
        assert_eq!([1, 2, 3].map(|id| cluster.call(id, "DBSIZE")), ["0"; 3]);
    });
}

/// With read and write quorums of two out of three replicas, a read sees every acknowledged write.
#[test]
fn commands_honour_read_and_write_quorums() {
    setup().with("tables: [{ index: 0, read: 2, write: 2 }]").run(|cluster| {
        let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
        for n in 10..40 {
            assert_eq!(one.call(&format!("SET key {n}")), "OK");
            assert_eq!(three.call("GET key"), format!("\"{n}\""));
            assert_eq!(three.call(&format!("APPEND other:{n} {n}")), "2");
            assert_eq!(one.call(&format!("GET other:{n}")), format!("\"{n}\""));
        }
        cluster.isolate(&[3]);
        assert_eq!([one.call("SET key without"), one.call("GET key")], ["OK", "\"without\""]);
        // The isolated replica serves only a read that requires no other replica.
        let replies = three.pipeline(&["GET key", "SET key alone", "V.GET key READ 1"]);
        assert!(replies[0].starts_with("-NOREPLICAS only 1 of 2"), "{replies:?}");
        assert!(replies[1].starts_with("-NOREPLICAS only 1 of 2"), "{replies:?}");
        assert!(replies[2].ends_with("\"alone\"]]"), "{replies:?}");
        reconnect(cluster);
        assert_eq!(converge(cluster, &["key"]), ["alone without"]);
    });
}

#[test]
fn quorum_commands_work_on_missing_keys_and_right_after_a_flush() {
    let tables = "tables:
  - { index: 0, read: 2, write: 2 }
  - { index: 1, read: 2, write: 2, conflict: merge }";
    setup().with(tables).run(|cluster| {
        let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
        for n in 0..10 {
            assert_eq!([one.call("FLUSHALL"), one.call(&format!("SET key {n}"))], ["OK"; 2]);
            assert_eq!(three.call("GET key"), format!("\"{n}\""));
        }
        let lines = ["DEL a", "UNLINK b c", "EXPIRE d 10", "PERSIST e", "GETDEL f", "GETEX g EX 5"];
        assert_eq!(lines.map(|line| one.call(line)), ["0", "0", "0", "0", "nil", "nil"]);
        let lines = ["DBSIZE", "SELECT 1", "SREM s x", "HDEL h x"];
        assert_eq!(lines.map(|line| one.call(line)), ["1", "OK", "0", "0"]);
    });
}

#[test]
fn counters_sets_and_hashes_merge_after_a_network_partition() {
    setup().with("tables: [{ index: 0, conflict: merge }]").run(|cluster| {
        let (mut one, mut three) = (cluster.connect(1), cluster.connect(3));
        let reads = ["GET n", "SMEMBERS s", "HGETALL h", "GET text", "TYPE s", "SCARD s", "TTL n"];
        let merged = || agree(cluster, |client| client.pipeline(&reads).join(" ").replace('"', ""));
        let writes = ["INCRBY n 10", "SADD s a b", "HSET h name x n 1", "SET text old"];
        assert_eq!(one.pipeline(&writes), ["10", "2", "2", "OK"]);
        assert!(one.call("SADD n a").starts_with("-WRONGTYPE"));
        merged();

        isolate_node_3(cluster);
        let writes = ["INCR n", "SREM s a", "HINCRBY h n 5", "HDEL h name", "SET text new"];
        assert_eq!(one.pipeline(&writes), ["11", "1", "6", "1", "OK"]);
        let writes = ["DECRBY n 4", "SADD s a c", "HINCRBY h n 7", "HSET h mail m"];
        assert_eq!(three.pipeline(&writes), ["6", "1", "8", "1"]);
        reconnect(cluster);
        // The addition of `a` wins over its concurrent removal.
        assert_eq!(merged(), "7 [a b c] [mail m n 13] new set 3 -1");

        assert_eq!(one.pipeline(&["EXPIRE n 100", "DEL s h"]), ["1", "2"]);
        assert_eq!(merged(), "7 [] [] new none 0 100");
        assert_eq!(three.call("DBSIZE"), "2");
    });
}

#[test]
fn status_reports_replication_lag() {
    setup().run(|cluster| {
        let sum = |field| peer_figures(cluster, 1, field).into_iter().flatten().sum::<u64>();
        cluster.isolate(&[1]);
        for_all(cluster, 1, &keys("key", 50), "SET {} 1", "OK");
        cluster.wait_for("fifty keys are queued for two replicas", seconds(5), || {
            (sum("queued_keys") == 100 && sum("lag_ms") > 0).then_some(())
        });
        reconnect(cluster);
        wait_for_anti_entropy(cluster);
    });
}

#[test]
fn commands_across_strong_and_eventual_tables_are_rejected() {
    Setup::new().with("partitions: 3").with("tables: [{ index: 2, mode: eventual }]").run(
        |cluster| {
            let mut client = cluster.connect(1);
            assert_eq!(client.call("SET key 1"), "OK");
            for line in ["COPY key other DB 2", "MOVE key 2"] {
                assert!(client.call(line).contains("between eventual tables and strong"), "{line}");
                assert!(client.exec(&[line]).contains("between eventual tables"), "{line}");
            }
            // Only `FLUSHALL` reaches all replicas, so nothing else may clear or swap an eventual
            // table.
            for lines in ["MULTI;SWAPDB 0 2;EXEC", "MULTI;SELECT 2;FLUSHDB;SELECT 0;EXEC"] {
                let replies = client.pipeline(&lines.split(';').collect::<Vec<_>>());
                assert!(replies.concat().contains("eventual tables"), "{replies:?}");
            }
            let script = "redis.call('select', 2) return redis.call('flushdb')";
            assert!(client.call_words(&["EVAL", script, "0"]).contains("eventual tables"));
            assert_eq!(client.pipeline(&["INCR key", "SELECT 2"]), ["2", "OK"]);
            assert_eq!(client.call("SWAPDB 0 -1"), "-ERR DB index is out of range");
            assert_eq!(client.exec(&["SWAPDB x 0"]), "[-ERR invalid first DB index]");

            // A quorum that can never be reached is rejected before the command runs.
            assert_eq!(client.call_words(&["V.SET", "key", "", "x", "WRITE", "3"]), "OK");
            for words in [
                &["V.SET", "key", "", "y", "WRITE", "4"][..],
                &["V.DEL", "key", "", "write", "4"],
                &["V.GET", "key", "READ", "4"],
            ] {
                let reply = client.call_words(words);
                assert!(
                    reply.starts_with("-ERR") && reply.ends_with("expected at most 3"),
                    "{reply}"
                );
            }
            assert_eq!(client.call("GET key"), "\"x\"");
        },
    );
}

/// Node 1 coordinates the flush, so the flush overtakes the messages from node 2 to node 3.
#[test]
fn flushall_is_not_undone_by_pending_replication() {
    setup().run(|cluster| {
        let keys = keys("key", 30);
        for are_messages_lost in [true, false] {
            cluster.cut_one_way(2, 3);
            if are_messages_lost {
                cluster.reset(2, 3);
            }
            for_all(cluster, 2, &keys, "SET {} old", "OK");
            assert_eq!(cluster.call(1, "FLUSHALL"), "OK");
            assert_eq!(cluster.call(2, "SET key:0 new"), "OK");
            reconnect(cluster);
            wait_for_anti_entropy(cluster);
            let held = converge(cluster, &keys);
            assert_eq!((&*held[0], &*held[1..].concat()), ("new", ""));
        }
    });
}

/// The survivors keep only their watermarks of the deletions, through a snapshot and a restart.
#[test]
fn tombstones_are_collected_while_a_node_is_dead_and_its_keys_stay_deleted() {
    setup().with("tables: [{ index: 1, mode: strong }]").run(|cluster| {
        let (old, long) = (keys("old", 20), keys(&"k".repeat(1_000), 200));
        // A node collects the tombstones of the last keys once its watermarks cover node 3's
        // writes.
        let last: Vec<String> = old.iter().map(|key| format!("{{{key}}}last")).collect();
        for_all(cluster, 3, &[&old[..], &last].concat(), "SET {} 1", "OK");
        converge(cluster, &last);
        for_all(cluster, 3, &last, "DEL {}", "1");
        wait_for_records(cluster, &[1, 2, 3], 20);

        cluster.kill(3);
        for_all(cluster, 1, &old, "DEL {}", "1");
        for_all(cluster, 1, &long[..100], "SET {} 1 PX 100", "OK");
        for_all(cluster, 1, &long[100..], "SET {} 1", "OK");
        for_all(cluster, 1, &long[100..], "DEL {}", "1");
        // The tombstones exceed this limit, and would block the writes to strong tables.
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 100000"), "OK");
        wait_for_records(cluster, &[1, 2], 0);
        cluster.advance(ms(200));
        assert_eq!(cluster.connect_to_table(1, 1).call("SET k 1"), "OK");

        for id in [1, 2] {
            let count: usize = cluster.call(id, "CLUSTER SNAPSHOT").parse().unwrap();
            cluster.wait_for("the snapshots are written", seconds(2), || {
                (cluster.log(id).matches("snapshot of partition").count() >= count).then_some(())
            });
            cluster.kill(id);
        }
        cluster.start_all();
        assert_eq!(converge(cluster, &old), [""; 20]);
    });
}

/// A replica that loses power or its disk gets a new writer id. Its earlier writes must stay
/// collectable.
#[test]
fn tombstones_of_replaced_writers_are_collected() {
    setup().run(|cluster| {
        let keys = keys("key", 20);
        for loses_disk in [false, true] {
            for_all(cluster, 3, &keys, "SET {} 1", "OK");
            converge(cluster, &keys);
            if loses_disk {
                cluster.lose_disk(3)
            } else {
                cluster.cut_power(&[3])
            }
            cluster.start_all();
            assert_eq!(converge(cluster, &keys), ["1"; 20]);
            for_all(cluster, 1, &keys, "DEL {}", "1");
            wait_for_records(cluster, &[1, 2, 3], 0);
        }
    });
}

/// The wall clock does not keep writer ids apart: two can be chosen within one second.
#[test]
fn replica_on_an_empty_disk_takes_a_higher_writer_id_than_its_predecessor() {
    setup().run(|cluster| {
        cluster.kill(3);
        // The next id follows this one, which is far ahead of the clock.
        cluster.edit_identity(3, "replica", "2900000000");
        cluster.start_all();
        assert_eq!(cluster.call(3, "SET key 1"), "OK");
        converge(cluster, &["key"]);
        cluster.lose_disk(3);
        cluster.start_all();
        cluster.wait_for_log(3, &["rejoining with replicas of generation 2900000002"]);
    });
}

#[test]
fn volume_snapshot_of_one_node_deletes_no_later_write() {
    setup().run(|cluster| {
        let (lost, new, snapshot) = (keys("lost", 20), keys("new", 20), cluster.disk(3).copy(0));
        for_all(cluster, 3, &lost, "SET {} 1", "OK");
        converge(cluster, &lost);

        cluster.kill(3);
        cluster.machine(3).replace_disk(snapshot);
        cluster.isolate(&[3]);
        cluster.start(3);
        // A tombstone is collected only after the writer's watermark has advanced.
        for_all(cluster, 3, &new, "SET {} 1", "OK");
        for_all(cluster, 3, &new, "DEL {}", "1");
        wait_for_records(cluster, &[3], 0);

        reconnect(cluster);
        wait_for_anti_entropy(cluster);
        assert_eq!(converge(cluster, &lost), ["1"; 20]);
    });
}

/// Replaces the cluster with an empty one that has the given settings.
fn replace_cluster(cluster: &Cluster, settings: &str) {
    cluster.kill_all(&cluster.ids());
    cluster.ids().into_iter().for_each(|id| cluster.lose_disk(id));
    cluster.set_yaml(&cluster.yaml_of(&cluster.ids(), &format!("partitions: 3\n{settings}\n")));
    cluster.start_all();
}

/// Takes a backup, and returns its path.
#[track_caller]
fn back_up(cluster: &Cluster, parent: &tempfile::TempDir, name: &str) -> String {
    let path = parent.path().join(name).display().to_string();
    cluster.admin(&format!("backup {path}"));
    path
}

#[test]
fn backup_holds_all_siblings_and_a_restore_merges_them() {
    let tables = "tables: [{ index: 3, conflict: merge }]";
    Setup::new().class(TWO_REPLICAS).with("partitions: 3").with(tables).run(|cluster| {
        let (mut client, dir) = (cluster.connect(1), tempfile::tempdir().unwrap());
        for value in ["a", "b"] {
            assert_eq!(client.call_words(&["V.SET", "key", "", value]), "OK");
        }
        let writes = ["SET gone 1", "DEL gone", "SELECT 3", "INCRBY n 7", "SADD s x y"];
        assert_eq!(client.pipeline(&writes), ["OK", "1", "OK", "7", "2"]);
        let backup = back_up(cluster, &dir, "backup");

        replace_cluster(cluster, &format!("defaults: {TWO_REPLICAS}\n{tables}"));
        cluster.admin(&format!("restore {backup}"));
        cluster.admin(&format!("restore {backup} --force"));
        wait_for_anti_entropy(cluster);
        assert_eq!(converge(cluster, &["key", "gone"]), ["a b", ""]);
        let mut merging = cluster.connect_to_table(2, 3);
        assert_eq!(merging.pipeline(&["GET n", "SCARD s", "INCR n"]), ["\"7\"", "2", "8"]);

        // A restore brings back keys that were deleted after the backup.
        assert_eq!([merging.call("DEL n s"), cluster.call(2, "DEL key")], ["2", "1"]);
        converge(cluster, &["key"]);
        cluster.admin(&format!("restore {backup}"));
        wait_for_anti_entropy(cluster);
        assert_eq!(converge(cluster, &["key"]), ["a b"]);
        assert_eq!(merging.call("GET n"), "\"7\"");

        replace_cluster(cluster, "");
        cluster.admin_fails(&format!("restore {backup}"), "was eventual in the backup");
    });
}

/// A restore detects keys that are incompatible with their tables before it deletes any key.
#[test]
fn restore_into_tables_of_another_kind_changes_nothing() {
    let first = "defaults: { mode: strong, replicas: 1, durability: interval }
tables: [{ index: 1, mode: eventual }, { index: 2, mode: eventual, conflict: merge }]";
    let other = "defaults: { mode: eventual, replicas: 1, durability: interval }
tables: [{ index: 1, conflict: merge }, { index: 2, mode: strong }]";
    Setup::new().nodes(1).with("partitions: 3").with(first).run(|cluster| {
        let dir = tempfile::tempdir().unwrap();
        let writes = [(0, "LPUSH key a"), (1, "SET key a"), (2, "SADD key a"), (0, "APPEND key a")];
        let backups = writes.map(|(table, write)| {
            assert_eq!(cluster.call(1, "FLUSHALL"), "OK");
            assert!(!cluster.connect_to_table(1, table).call(write).starts_with('-'));
            back_up(cluster, &dir, &write.replace(' ', "-"))
        });
        replace_cluster(cluster, other);
        assert_eq!(cluster.call(1, "SET kept 1"), "OK");
        let kinds = ["strong", "eventual", "eventual with conflict: merge"];
        for (table, backup) in backups[..3].iter().enumerate() {
            let (was, is) = (kinds[table], kinds[(table + 1) % 3]);
            let error = format!("{table} was {was} in the backup (key \"key\"), and is {is} in");
            cluster.admin_fails(&format!("restore {backup} --force"), &format!("table {error}"));
            assert_eq!(cluster.call(1, "GET kept"), "\"1\"");
        }
        // A string of a strong table fits into any table, whichever command has created it.
        cluster.admin(&format!("restore {} --force", backups[3]));
        assert_eq!(cluster.call(1, "MGET key kept"), "[\"a\" nil]");
    });
}

/// The dots in the backup are below the watermarks of the cluster that made it.
#[test]
fn restore_brings_back_keys_whose_tombstones_were_collected() {
    setup().with("tables: [{ index: 3, conflict: merge }]").run(|cluster| {
        let (mut merging, dir) = (cluster.connect_to_table(2, 3), tempfile::tempdir().unwrap());
        assert_eq!([cluster.call(1, "SET key 1"), merging.call("INCRBY n 7")], ["OK", "7"]);
        let backup = back_up(cluster, &dir, "backup");
        assert_eq!([cluster.call(1, "DEL key"), merging.call("DEL n")], ["1", "1"]);
        wait_for_records(cluster, &[1, 2, 3], 0);
        for options in ["", " --force"] {
            cluster.admin(&format!("restore {backup}{options}"));
            wait_for_anti_entropy(cluster);
            assert_eq!(converge(cluster, &["key"]), ["1"]);
            assert_eq!(merging.call("GET n"), "\"7\"");
        }
    });
}
