//! Tests of tables with different storage classes in one cluster: routing, operations across
//! classes, and when writes are synced.

use crate::audit::{WriteOutcome, outcome};
use crate::harness::{Client, Cluster, StopOnDrop, TIMEOUT, eventually, partition_of};
use std::sync::atomic::{AtomicBool, Ordering};

/// The test tables. Table 0, like every unlisted table, has three synced replicas. Table 1 is an
/// in-memory cache. Tables 2 and 3 are synced within a second.
const CLASSES: &str = "tables:
  - { index: 1, name: cache, replicas: 1, durability: none }
  - { index: 2, durability: interval }
  - { index: 3, durability: interval }
";

fn start() -> Cluster {
    let cluster = Cluster::start_with(CLASSES);
    cluster.ids().for_each(|id| wait_for_leaders(&cluster, id));
    cluster
}

/// Waits until the node can reach a leader of every partition of every storage class.
#[track_caller]
fn wait_for_leaders(cluster: &Cluster, id: u16) {
    for table in 0..=3 {
        let mut client = on_table(cluster, id, table);
        eventually(&format!("table {table} has leaders"), TIMEOUT, || {
            client.call("DBSIZE").parse::<u64>().ok()
        });
    }
}

/// Connects to a node and selects `table`.
#[track_caller]
fn on_table(cluster: &Cluster, id: u16, table: u8) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    client
}

fn words(reply: &str) -> Vec<String> {
    let mut words: Vec<String> = reply.split('"').skip(1).step_by(2).map(str::to_owned).collect();
    words.sort();
    words
}

#[test]
fn every_node_routes_to_tables_of_every_class() {
    let cluster = start();
    let keys = cluster.keys_everywhere("found", 2);
    for table in 0..=3 {
        let mut client = on_table(&cluster, 1, table);
        client.mset_all(&keys, &format!("of-{table}")).expect("MSET");
        assert_eq!(client.call("SET own x"), "OK");
    }
    for id in cluster.ids() {
        for table in 0..=3 {
            let mut client = on_table(&cluster, id, table);
            let value = Some(format!("of-{table}"));
            assert!(client.mget(&keys).expect("MGET").iter().all(|held| *held == value));
            assert_eq!(client.call(&format!("GET {}", keys[1])), format!("\"of-{table}\""));
            assert_eq!(client.call("DBSIZE"), "7");
            let mut all = keys.clone();
            all.push("own".to_owned());
            all.sort();
            assert_eq!(words(&client.call("KEYS *")), all);
            let (mut cursor, mut scanned) = ("0".to_owned(), Vec::new());
            loop {
                let page = client.call(&format!("SCAN {cursor} COUNT 100"));
                let mut texts = page.split('"').skip(1).step_by(2).map(str::to_owned);
                cursor = texts.next().expect("a cursor");
                scanned.extend(texts);
                if cursor == "0" {
                    break;
                }
            }
            scanned.sort();
            assert_eq!(scanned, all, "node {id}, table {table}");
            assert!(all.contains(&words(&client.call("RANDOMKEY"))[0]));
        }
    }
    // `FLUSHDB` clears one table, and `FLUSHALL` clears the tables of all classes.
    let mut cache = on_table(&cluster, 2, 1);
    assert_eq!(cache.call("FLUSHDB"), "OK");
    assert_eq!(
        (cache.call("DBSIZE"), on_table(&cluster, 3, 2).call("DBSIZE")),
        ("0".into(), "7".into())
    );
    assert_eq!(cache.call("FLUSHALL"), "OK");
    for table in 0..=3 {
        assert_eq!(on_table(&cluster, 3, table).call("DBSIZE"), "0");
    }
    cluster.wait_idle();
}

#[test]
fn cross_class_commands_succeed_or_explain_the_error() {
    let cluster = start();
    let mut client = cluster.connect(1);
    let key = cluster.key_on(3, "moved");
    assert_eq!(client.call(&format!("SET {key} 1 EX 1000")), "OK");
    assert_eq!(client.call(&format!("MOVE {key} 1")), "1");
    assert_eq!(client.call(&format!("EXISTS {key}")), "0");
    let mut cache = on_table(&cluster, 2, 1);
    assert_eq!(cache.call(&format!("GET {key}")), "\"1\"");
    assert_ne!(cache.call(&format!("TTL {key}")), "-1");
    assert_eq!(cache.call(&format!("COPY {key} {key} DB 2")), "1");
    assert_eq!(cache.call(&format!("COPY {key} {key} DB 2")), "0");
    let mut interval = on_table(&cluster, 3, 2);
    assert_eq!(interval.call(&format!("GET {key}")), "\"1\"");
    // `SWAPDB` works within a storage class, but not across classes.
    assert_eq!(interval.call("SWAPDB 2 3"), "OK");
    assert_eq!(interval.call("DBSIZE"), "0");
    assert_eq!(on_table(&cluster, 1, 3).call(&format!("GET {key}")), "\"1\"");
    // This client has written to a table that is not synced, so `WAITAOF` cannot confirm any disk.
    assert_eq!(client.call("WAITAOF 0 1 0"), "[0 0]");
    let refused = client.call("SWAPDB 0 2");
    assert!(refused.starts_with("-ERR") && refused.contains("storage classes"), "{refused}");
    // A transaction can span all classes, and can watch a key in one class while it writes to
    // another.
    assert_eq!(cache.call(&format!("WATCH {key}")), "OK");
    for line in ["MULTI", "SELECT 0", &format!("INCR {key}"), "SELECT 3", &format!("INCR {key}")] {
        let reply = cache.call(line);
        assert!(["OK", "QUEUED"].contains(&reply.as_str()), "{line}: {reply}");
    }
    assert_eq!(on_table(&cluster, 3, 1).call(&format!("SET {key} 5")), "OK");
    assert_eq!(cache.call("EXEC"), "nil");
    assert_eq!(client.call(&format!("GET {key}")), "nil");
    cluster.wait_idle();
}

/// Each transaction writes the same number to three keys: two in synced partitions and one in a
/// cache. Meanwhile, the node with the cache partition is repeatedly killed and restarted.
///
/// The cache may lose its key. The synced keys must stay equal and lose no write, and no
/// transaction may stay open.
#[test]
fn a_cache_node_restarted_amid_mixed_transactions_leaves_nothing_behind() {
    const RESTARTS: usize = 3;
    let mut cluster = start();
    let keys: Vec<String> = (1..=3).map(|id| cluster.key_on(id, "mixed")).collect();
    let stop = AtomicBool::new(false);
    let ports: Vec<u16> = cluster.ids().map(|id| cluster.ports(id).client).collect();
    let write = |client: &mut Client, n: u64| -> WriteOutcome {
        let [a, b, cached] = &keys[..] else { panic!("three keys") };
        for line in [
            "SELECT 0".to_owned(),
            "MULTI".to_owned(),
            format!("SET {a} {n}"),
            format!("SET {b} {n}"),
            "SELECT 1".to_owned(),
            format!("SET {cached} {n}"),
        ] {
            let reply = client.call(&line);
            if !["OK", "QUEUED"].contains(&reply.as_str()) {
                client.call("DISCARD");
                return WriteOutcome::Refused;
            }
        }
        outcome("EXEC", client.query(&["EXEC"]))
    };
    std::thread::scope(|scope| {
        let at_end = StopOnDrop(&stop);
        let writer = scope.spawn(|| {
            let mut client = Client::connect(ports[0], crate::harness::Protocol::Resp2).unwrap();
            let (mut n, mut done, mut unknown) = (0, 0, Vec::new());
            while !stop.load(Ordering::Relaxed) {
                n += 1;
                match write(&mut client, n) {
                    WriteOutcome::Done(_) => (done, unknown) = (n, Vec::new()),
                    WriteOutcome::Refused => {}
                    WriteOutcome::Unknown => unknown.push(n),
                }
            }
            (done, unknown)
        });
        let mut reader = cluster.connect(2);
        for _ in 0..RESTARTS {
            let before = reader.call(&format!("GET {}", keys[0]));
            eventually("the writer makes progress", TIMEOUT, || {
                (reader.call(&format!("GET {}", keys[0])) != before).then_some(())
            });
            cluster.kill(3);
            // The synced keys are equal even while the cache is down or empty.
            for _ in 0..20 {
                if let Ok(held) = reader.mget(&keys[..2]) {
                    assert_eq!(held[0], held[1]);
                }
            }
            cluster.spawn(3);
            cluster.wait_ready(3);
            wait_for_leaders(&cluster, 3);
        }
        drop(at_end);
        let (done, unknown) = writer.join().expect("the writer");
        assert!(done > 0, "nothing was ever acknowledged");
        let held = reader.mget(&keys[..2]).expect("MGET");
        assert_eq!(held[0], held[1]);
        let n: u64 = held[0].as_ref().expect("a value").parse().expect("a number");
        assert!(
            n == done || unknown.contains(&n),
            "{n}, where {done} was acknowledged, {unknown:?} unknown"
        );
        let cached = on_table(&cluster, 1, 1).call(&format!("GET {}", keys[2]));
        assert!(cached == "nil" || cached == format!("\"{n}\""), "{cached}, not {n}");
        assert!(matches!(write(&mut cluster.connect(3), n + 1), WriteOutcome::Done(_)));
    });
    cluster.wait_idle();
}

/// Returns the total number of log syncs on all nodes so far.
fn syncs(cluster: &Cluster) -> u64 {
    let of = |id| {
        eventually("a status", TIMEOUT, || cluster.status(id)?["metrics"]["log_syncs"].as_u64())
    };
    cluster.ids().map(of).sum()
}

#[test]
fn interval_writes_wait_for_no_sync_unless_a_transaction_needs_it() {
    const WRITES: u64 = 300;
    let cluster = start();
    let during = |work: &mut dyn FnMut()| {
        let before = syncs(&cluster);
        work();
        syncs(&cluster) - before
    };
    let mut synced = cluster.connect(1);
    let mut interval = on_table(&cluster, 1, 2);
    let key = cluster.key_on(1, "syncs");
    let other = cluster.key_on(2, "syncs");
    let relaxed = during(&mut || {
        for n in 0..WRITES {
            assert_eq!(interval.call(&format!("SET {key} {n}")), "OK");
        }
    });
    let transactions = during(&mut || {
        for n in 0..WRITES / 3 {
            assert_eq!(interval.call(&format!("MSET {key} {n} {other} {n}")), "OK");
        }
    });
    let strict = during(&mut || {
        for n in 0..WRITES {
            assert_eq!(synced.call(&format!("SET {key} {n}")), "OK");
        }
    });
    let mixed = during(&mut || {
        for n in 0..WRITES / 3 {
            for line in ["MULTI", &format!("SET {key} {n}"), "SELECT 0", &format!("SET {key} {n}")]
            {
                assert!(!interval.call(line).starts_with('-'), "{line}");
            }
            assert!(interval.call("EXEC").contains("OK"));
            assert_eq!(interval.call("SELECT 2"), "OK");
        }
    });
    println!(
        "syncs: {relaxed} of {WRITES} interval writes, {transactions} of {} interval \
              transactions, {strict} of {WRITES} synced writes, {mixed} of {} mixed transactions",
        WRITES / 3,
        WRITES / 3
    );
    // Each write is synced by at least the leader and one follower.
    assert!(strict >= 2 * WRITES, "{strict}");
    assert!(relaxed < WRITES / 2, "{relaxed}");
    assert!(transactions < WRITES / 2, "{transactions}");
    // Each transaction syncs one intent per class on two nodes, but some intents share a sync.
    assert!(mixed >= 2 * WRITES / 3, "{mixed}");
    // The last interval write is still synced eventually.
    let before = syncs(&cluster);
    assert_eq!(interval.call(&format!("SET {key} last")), "OK");
    eventually("a sync within two seconds", TIMEOUT, || {
        (syncs(&cluster) >= before + 2).then_some(())
    });
}

#[test]
fn unreachable_eventual_replica_leaves_no_transaction_in_doubt() {
    let eventual = "tables: [{ index: 2, mode: eventual, replicas: 3, durability: interval }]\n";
    let mut cluster = Cluster::start_with(eventual);
    // Move leadership off node 3 first, or the leaders that replace it would reject the
    // transaction.
    for key in cluster.keys_on(3, "led", 40) {
        eventually("node 3 leads no partition", TIMEOUT, || {
            let transfer = format!("CLUSTER TRANSFER {} 2", partition_of(&key));
            cluster.ids().for_each(|id| drop(cluster.connect(id).call(&transfer)));
            (cluster.current_leader(&key, 1) == Some(2)).then_some(())
        });
    }
    let mut client = cluster.connect(1);
    cluster.pause(3);
    let reply = client.call("FLUSHALL");
    assert!(reply.starts_with("-CLUSTERDOWN") || reply.starts_with("-TRYAGAIN"), "{reply}");
    for table in [0, 2] {
        assert_eq!(on_table(&cluster, 1, table).call("SET key value"), "OK");
    }
}
