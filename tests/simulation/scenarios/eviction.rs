//! Cache tables: eviction within a memory budget, and failover without replication.

use crate::client::{elements, text};
use crate::scripted::{Client, Cluster, Rule, Setup, TIMEOUT, ms, seconds};
use quorate_resp::Value;
use std::ops::RangeInclusive;
use std::time::Duration;

/// Table 0 never evicts. Tables 1 and 2 are caches with and without replicas, and table 3 has a
/// budget but no policy.
fn setup() -> Setup {
    let tables = "tables:
  - { index: 1, memory: 600kb, eviction: allkeys-lru }
  - { index: 2, memory: 200kb, eviction: allkeys-lfu, replicas: 1, durability: none }
  - { index: 3, memory: 100kb }";
    Setup::new().with("partitions: 3").with(tables)
}

/// Writes keys of 1 KiB each, and asserts that none is rejected.
#[track_caller]
fn fill(client: &mut Client, prefix: &str, keys: usize) {
    let value = "v".repeat(990);
    let writes: Vec<String> = (0..keys).map(|key| format!("SET {prefix}{key} {value}")).collect();
    for writes in writes.chunks(50) {
        assert_eq!(client.pipeline(writes), vec!["OK"; writes.len()]);
    }
}

#[track_caller]
fn wait_for_size(cluster: &Cluster, client: &mut Client, keys: RangeInclusive<usize>) {
    cluster.wait_for(&format!("the table has {keys:?} keys"), seconds(2), || {
        keys.contains(&client.call("DBSIZE").parse().unwrap()).then_some(())
    });
}

#[test]
fn caches_stay_within_their_budgets_and_make_room_for_other_tables() {
    setup().run(|cluster| {
        let [mut plain, mut replicated, mut sharded] =
            [0, 1, 2].map(|table| cluster.connect_to_table(1, table));
        fill(&mut plain, "job", 200);
        for cache in [&mut replicated, &mut sharded] {
            fill(cache, "hot", 30);
            let reads: Vec<String> = (0..30).map(|key| format!("STRLEN hot{key}")).collect();
            for round in 0..10 {
                assert_eq!(cache.pipeline(&reads), ["990"; 30], "round {round}");
                fill(cache, &format!("cold{round}:"), 100);
            }
            wait_for_size(cluster, cache, 450..=600);
            assert!(cache.call("OBJECT FREQ hot0").parse::<u8>().unwrap() > 5);
            assert!(cache.call("OBJECT IDLETIME hot0").parse::<u8>().is_ok());
        }
        assert_eq!(sharded.call("SET inspected 1"), "OK");
        for command in ["EXISTS", "TYPE", "TTL", "MEMORY USAGE"] {
            sharded.call(&format!("{command} inspected"));
            assert!(sharded.call("OBJECT FREQ inspected").parse::<u8>().unwrap() <= 5, "{command}");
        }
        assert!(plain.call("OBJECT FREQ job0").starts_with("-ERR An LFU"));
        assert_ne!(plain.info("evicted_keys"), "0");

        // At the node's limit, the caches make room for the table that cannot evict.
        assert_eq!(plain.call("CONFIG SET maxmemory 1000kb"), "OK");
        fill(&mut plain, "session", 500);
        wait_for_size(cluster, &mut replicated, 1..=300);
        assert_eq!(plain.call("DBSIZE"), "700");
        cluster.admin("status --verify");
        // The final checks compare the replicas again, after node 3 has replayed its log.
        cluster.kill(3);
    });
}

#[test]
fn full_table_without_a_policy_rejects_only_its_own_writes() {
    setup().run(|cluster| {
        let [mut plain, mut limited] = [0, 3].map(|table| cluster.connect_to_table(1, table));
        fill(&mut limited, "a", 50);
        let write = format!("APPEND more {}", "v".repeat(10_000));
        cluster.wait_for("table 3 is full", seconds(2), || {
            limited.call(&write).starts_with("-OOM").then_some(())
        });
        assert_eq!(limited.call("DBSIZE"), "51");
        // Memory is measured ten times a second.
        cluster.advance(ms(200));
        assert!(limited.pipeline(&["MULTI", "SET more 1", "DISCARD"])[1].starts_with("-OOM"));
        assert_eq!(limited.exec(&["SELECT 0", "SET job 1 NX", "SELECT 3"]), "[OK OK OK]");
        // The hash tag keeps the copy within one partition.
        assert_eq!(plain.call("SET {more}source 1"), "OK");
        assert!(plain.call("COPY {more}source {more}copy DB 3").starts_with("-OOM"));
        assert!(plain.call("MOVE {more}source 3").starts_with("-OOM"));
        assert_eq!(plain.call("DEL {more}source"), "1");
        fill(&mut plain, "more", 10);
    });
}

/// Returns the number of hits in table 1 through a node, and asserts that each has the latest
/// value.
#[track_caller]
fn hits(cluster: &Cluster, id: u16, keys: &[String], latest: &str) -> usize {
    let mut client = cluster.connect_to_table(id, 1);
    let reply = client.query(&[&["MGET".to_owned()], keys].concat());
    let values: Vec<&Value> = elements(&reply).iter().filter(|one| **one != Value::Nil).collect();
    assert!(!reply.is_error() && values.iter().all(|value| text(value) == latest), "{reply:?}");
    values.len()
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn keys_of_a_failed_node_become_misses_and_never_return() {
    let table = "tables: [{ index: 1, replicas: 1, durability: none, failover: true }]";
    Setup::new().with("partitions: 3").with(table).run(|cluster| {
        let (keys, mut client) =
            (cluster.keys_everywhere("cached"), cluster.connect_to_table(1, 1));
        let mut write_all = |value: &str| {
            keys.iter()
                .for_each(|key| assert_eq!(client.call(&format!("SET {key} {value}")), "OK"));
        };
        let wait_for_failback = || {
            cluster.wait_for("each node leads its share", TIMEOUT, || {
                let is_even = |node: &serde_json::Value| node["partitions_led"][1].is_u64();
                cluster.status(1)?["nodes"].as_array()?.iter().all(is_even).then_some(())
            });
        };
        wait_for_failback();
        // An `MSET` is logged, so the followers receive these values.
        let mset = format!("MSET {} logged", keys.join(" logged "));
        assert_eq!(cluster.connect_to_table(2, 1).call(&mset), "OK");
        write_all("first");
        cluster.admin("status --verify");

        cluster.pause(3);
        let paused = cluster.now();
        assert_eq!(hits(cluster, 1, &keys, "first"), 2);
        write_all("second");
        assert!(cluster.now() - paused < ms(1_500), "the failover takes about a second");
        assert_eq!(hits(cluster, 2, &keys, "second"), 3);
        cluster.resume(3);
        hits(cluster, 3, &keys, "second");
        wait_for_failback();
        hits(cluster, 3, &keys, "second");

        write_all("third");
        cluster.kill(2);
        assert_eq!(hits(cluster, 3, &keys, "third"), 2);
        write_all("fourth");
        cluster.start(2);
        wait_for_failback();
        hits(cluster, 2, &keys, "fourth");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn cache_makes_room_for_one_partition_in_all_the_others() {
    for nodes in [1, 3] {
        // Each thread leads one partition.
        let partitions = format!("partitions: {}", 4 * nodes);
        Setup::new().nodes(nodes).with("threads: 4").with(&partitions).run(|cluster| {
            let mut client = cluster.connect(1);
            assert_eq!(client.call("CONFIG SET maxmemory 24mb maxmemory-policy allkeys-lru"), "OK");
            let mut write = |prefix: &str, keys: usize, bytes: usize| {
                let writes: Vec<_> =
                    (0..keys).map(|key| format!("SETRANGE {prefix}{key} {bytes} x")).collect();
                for some in writes.chunks(100) {
                    client.pipeline(some);
                    cluster.advance(Duration::from_millis(10));
                }
                cluster.advance(Duration::from_secs(2));
                let names: String = (0..keys).map(|key| format!(" {prefix}{key}")).collect();
                let used: usize = client.info("used_memory").parse().unwrap();
                // If the large value is the last victim, no later write fills its place.
                let is_gone = prefix == "{tag}" && client.call("EXISTS large0") == "0";
                let least = if is_gone { 21 << 20 } else { 22 << 20 };
                assert!((least..(24 << 20) + 50_000).contains(&used), "{used} bytes");
                format!("EXISTS{names}")
            };
            write("old", 14_000, 2_000);
            assert_eq!(cluster.call(1, &write("large", 1, 2_500_000)), "1");
            // Which of its keys the partition keeps is up to the policy. If it had to make room by
            // itself, it would not grow.
            let id = cluster.partition_of("{tag}");
            let keys = || {
                let replica = cluster.replicas(1).into_iter().find(|one| one["id"] == id);
                replica.unwrap()["items"].as_u64().unwrap()
            };
            let before = keys();
            write("{tag}", 3_000, 2_000);
            assert!(keys() > before + 1_000, "it grew from {before} to {} keys", keys());
        });
    }
}

#[test]
fn pause_stops_eviction_except_for_the_writes_through_other_nodes() {
    setup().detects(Rule::PausesStopRemovals).run(|cluster| {
        let [mut paused, mut other] = [1, 2].map(|id| cluster.connect_to_table(id, 1));
        fill(&mut paused, "old", 300);
        assert_eq!(paused.call("CLIENT PAUSE 600000 WRITE"), "OK");
        assert_eq!(paused.call("CONFIG SET maxmemory.1 100kb"), "OK");
        cluster.advance(seconds(1));
        assert_eq!(paused.call("DBSIZE"), "300");
        fill(&mut other, "new", 600);
        wait_for_size(cluster, &mut paused, 200..=330);
        assert_eq!(paused.call("CLIENT UNPAUSE"), "OK");
        wait_for_size(cluster, &mut paused, 50..=100);
    });
}
