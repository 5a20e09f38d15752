//! Tests of cache tables: eviction within a memory budget.

use crate::harness::{Client, Cluster, Protocol, TIMEOUT, eventually};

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
