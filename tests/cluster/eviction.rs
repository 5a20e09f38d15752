//! Tests of cache tables: eviction within a memory budget, and failover without replication.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually, run};

/// Table 0 never evicts. Tables 1 and 2 are caches with and without replicas, and table 3 has a
/// budget but no policy.
const TABLES: &str = "tables:
  - { index: 1, memory: 600kb, eviction: allkeys-lru }
  - { index: 2, memory: 200kb, eviction: allkeys-lfu, replicas: 1, durability: none }
  - { index: 3, memory: 100kb }
";

#[track_caller]
fn on_table(cluster: &Cluster, id: u16, table: u8) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    eventually("the table has leaders", TIMEOUT, || client.call("DBSIZE").parse::<u64>().ok());
    client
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
fn wait_for_size(client: &mut Client, keys: std::ops::RangeInclusive<usize>) {
    eventually(&format!("the table has {keys:?} keys"), TIMEOUT, || {
        keys.contains(&client.call("DBSIZE").parse().ok()?).then_some(())
    });
}

#[track_caller]
fn assert_replicas_are_identical(cluster: &Cluster) {
    let file = cluster.data(1).ancestors().map(|dir| dir.join("cluster.yaml")).find(|f| f.exists());
    let file = file.expect("the configuration file");
    let (code, out, err) =
        run(&["--role", "admin", "status", "--verify", "--config", file.to_str().unwrap()]);
    assert_eq!(code, Some(0), "{out}{err}");
}

#[test]
fn caches_stay_within_their_budgets_and_other_tables_are_unaffected() {
    let mut cluster = Cluster::start_with(TABLES);
    let [mut plain, mut replicated, mut sharded, mut limited] =
        [0, 1, 2, 3].map(|table| on_table(&cluster, 1, table));
    fill(&mut plain, "job", 200);
    for (cache, keys) in [(&mut replicated, 450..=600), (&mut sharded, 450..=600)] {
        fill(cache, "hot", 30);
        let reads: Vec<String> = (0..30).map(|key| format!("STRLEN hot{key}")).collect();
        for round in 0..10 {
            assert_eq!(cache.pipeline(&reads), vec!["990"; 30], "round {round}");
            fill(cache, &format!("cold{round}:"), 200);
        }
        wait_for_size(cache, keys);
        let frequency: u8 = cache.call("OBJECT FREQ hot0").parse().expect("a frequency");
        assert!(frequency > 5, "{frequency}");
        assert!(cache.call("OBJECT IDLETIME hot0").parse::<u8>().is_ok());
    }
    assert_eq!(sharded.call("SET inspected 1"), "OK");
    for command in ["EXISTS", "TYPE", "TTL", "MEMORY USAGE"] {
        sharded.call(&format!("{command} inspected"));
        let frequency = sharded.call("OBJECT FREQ inspected");
        assert!(frequency.parse::<u8>().is_ok_and(|count| count <= 5), "{command}: {frequency}");
    }
    assert!(plain.call("OBJECT FREQ job0").starts_with("-ERR An LFU"));
    assert!(!plain.call("INFO stats").contains("evicted_keys:0\\r"));

    fill(&mut limited, "a", 50);
    let write = format!("APPEND more {}", "v".repeat(10_000));
    eventually("table 3 is full", TIMEOUT, || {
        limited.call(&write).starts_with("-OOM").then_some(())
    });
    assert_eq!(limited.call("DBSIZE"), "51");
    let elsewhere = ["MULTI", "SELECT 0", "SET job0 1 NX", "SELECT 3", "EXEC"].map(String::from);
    eventually("the node of the client finds table 3 full", TIMEOUT, || {
        let replies = limited.pipeline(&["MULTI", "SET more 1", "DISCARD"].map(String::from));
        replies[1].starts_with("-OOM").then_some(())
    });
    let replies = limited.pipeline(&elsewhere);
    assert!(replies.iter().all(|reply| !reply.starts_with('-')), "{replies:?}");
    // The hash tag keeps the copy within one partition.
    assert_eq!(plain.call("SET {more}source 1"), "OK");
    assert!(plain.call("COPY {more}source {more}copy DB 3").starts_with("-OOM"));
    assert!(plain.call("MOVE {more}source 3").starts_with("-OOM"));
    assert_eq!(plain.call("DEL {more}source"), "1");
    fill(&mut plain, "more", 10);

    // At the node's limit, the caches make room for the table that cannot evict.
    assert_eq!(plain.call("CONFIG SET maxmemory 1200kb"), "OK");
    fill(&mut plain, "session", 490);
    wait_for_size(&mut replicated, 1..=300);
    assert_eq!(plain.call("DBSIZE"), "700");
    assert_replicas_are_identical(&cluster);

    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    assert_replicas_are_identical(&cluster);
}

#[test]
fn eviction_is_visible_to_watch_tracking_and_subscribers() {
    let cluster = Cluster::start();
    let mut writer = on_table(&cluster, 1, 0);
    let key = cluster.key_led_by(1, "victim");
    assert_eq!(writer.call("CONFIG SET notify-keyspace-events Ee"), "OK");
    assert_eq!(writer.call(&format!("SET {key} 1 EX 1000")), "OK");
    assert_eq!(writer.call("SET persistent 1"), "OK");
    let [mut watcher, mut tracker, mut subscriber] = [2, 3, 2]
        .map(|id| Client::connect(cluster.ports(id).client, Protocol::Resp3).expect("a client"));
    assert_eq!(watcher.call(&format!("WATCH {key}")), "OK");
    assert_eq!(tracker.call("CLIENT TRACKING on"), "OK");
    assert_eq!(tracker.call(&format!("GET {key}")), "\"1\"");
    subscriber.call("SUBSCRIBE __keyevent@0__:evicted");

    assert_eq!(writer.call("CONFIG SET maxmemory-policy volatile-ttl maxmemory.0 1"), "OK");
    let event = subscriber.next(TIMEOUT).expect("an event");
    assert!(event.contains(&key), "{event}");
    let invalidation = tracker.next(TIMEOUT).expect("an invalidation");
    assert!(invalidation.contains(&key), "{invalidation}");
    let exec = ["MULTI", "GET persistent", "EXEC"].map(String::from);
    assert_eq!(watcher.pipeline(&exec), ["OK", "QUEUED", "nil"]);
    assert_eq!(watcher.call("KEYS *"), "[\"persistent\"]");
}

#[test]
fn keys_of_a_failed_node_become_misses_and_never_return() {
    let table = "tables: [{ index: 1, replicas: 1, durability: none, failover: true }]\n";
    let mut cluster = Cluster::start_with(table);
    let keys = cluster.keys_everywhere("cached", 8);
    let mut client = on_table(&cluster, 1, 1);
    let mut write_all = |value: &str| {
        for key in &keys {
            let write = format!("SET {key} {value}");
            eventually("the key is writable", TIMEOUT, || {
                (client.call(&write) == "OK").then_some(())
            });
        }
    };
    // Returns the number of hits through a node, and asserts that each has the latest value.
    let hits = |cluster: &Cluster, id: u16, latest: &str| {
        let mut client = on_table(cluster, id, 1);
        let values = eventually("the keys are readable", TIMEOUT, || client.mget(&keys).ok());
        assert!(values.iter().flatten().all(|value| value == latest), "{values:?}");
        values.iter().flatten().count()
    };
    let wait_for_failback = |cluster: &Cluster| {
        eventually("each node leads its share", TIMEOUT, || {
            let status = cluster.status(1)?;
            let is_even = |node: &serde_json::Value| {
                node["partitions_led"].as_array().is_some_and(|led| led.len() == 8)
            };
            status["nodes"].as_array()?.iter().all(is_even).then_some(())
        });
    };
    wait_for_failback(&cluster);
    // An MSET is logged, so the followers receive these values.
    on_table(&cluster, 2, 1).mset_all(&keys, "logged").expect("MSET");
    write_all("first");
    assert_replicas_are_identical(&cluster);

    cluster.pause(3);
    assert!(hits(&cluster, 1, "first") <= 16);
    write_all("second");
    assert!(hits(&cluster, 2, "second") > 16);
    cluster.resume(3);
    hits(&cluster, 3, "second");
    wait_for_failback(&cluster);
    hits(&cluster, 3, "second");

    write_all("third");
    cluster.kill(2);
    assert!(hits(&cluster, 3, "third") <= 16);
    write_all("fourth");
    cluster.spawn(2);
    cluster.wait_ready(2);
    wait_for_failback(&cluster);
    hits(&cluster, 2, "fourth");
}

/// Only node 3 holds the unreplicated keys, so the other leaders must evict on its behalf.
#[test]
fn cache_fits_the_fullest_node() {
    let cluster = Cluster::start_with(
        "limits: { memory: 1mb }\ntables:\n  - { index: 1, eviction: allkeys-lru }\n  \
         - { index: 2, replicas: 1, durability: none }\n",
    );
    fill(&mut on_table(&cluster, 1, 2), &format!("{{{}}}", cluster.key_on(3, "tag")), 600);
    let mut cache = on_table(&cluster, 1, 1);
    fill(&mut cache, "page", 1_500);
    wait_for_size(&mut cache, 250..=424);
}

/// Each command adds 1 MB, and several batches arrive between two periodic measurements.
#[test]
fn pipeline_of_growing_values_stops_at_the_memory_limit() {
    let cluster = Cluster::start_with("limits: { memory: 20mb, pipeline: 8 }\n");
    let mut client = on_table(&cluster, 1, 0);
    let writes: Vec<String> = (0..200).map(|key| format!("SETBIT {{a}}{key} 8000000 1")).collect();
    let accepted = client.pipeline(&writes).iter().filter(|reply| *reply == "0").count();
    assert!((8..=21).contains(&accepted), "{accepted} values of 1 MB");
}

#[test]
fn reads_under_locks_count_as_accesses() {
    let cluster = Cluster::start_with(TABLES);
    let mut client = on_table(&cluster, 1, 1);
    let script = "return{redis.call('get',KEYS[1]),redis.call('get',KEYS[2])}";
    let eval = format!("EVAL {script} 2 A B");
    for (name, read) in
        [("bitop", "BITOP OR result A B"), ("eval", &eval), ("exec", "MULTI;SET A 1;GET B;EXEC")]
    {
        let [a, b] = [2, 3].map(|id| cluster.key_on(id, name));
        assert_eq!(client.call(&format!("MSET {a} 1 {b} 2")), "OK");
        let frequency = |client: &mut Client| -> u8 {
            client.call(&format!("OBJECT FREQ {b}")).parse().unwrap()
        };
        let before = frequency(&mut client);
        let read = read.replace(" A", &format!(" {a}")).replace(" B", &format!(" {b}"));
        let commands: Vec<String> = read.split(';').map(String::from).collect();
        for _ in 0..20 {
            assert!(client.pipeline(&commands).iter().all(|reply| !reply.starts_with('-')));
        }
        assert!(frequency(&mut client) > before, "{name}");
    }
}
