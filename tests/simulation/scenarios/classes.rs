//! Tables with different storage classes in one cluster: routing, operations across classes, and
//! the time at which writes are synced.

use crate::scripted::{Client, Cluster, Setup, TIMEOUT, ms, seconds};

/// Table 0, like every unlisted table, has three synced replicas. Table 1 is an in-memory cache.
/// Tables 2 and 3 are synced within a second.
const TABLES: &str = "tables:
  - { index: 1, name: cache, replicas: 1, durability: none }
  - { index: 2, durability: interval }
  - { index: 3, durability: interval }";

fn setup() -> Setup {
    Setup::new().with("partitions: 6").with(TABLES)
}

/// Returns the quoted strings in a reply.
fn strings(reply: &str) -> Vec<String> {
    reply.split('"').skip(1).step_by(2).map(str::to_owned).collect()
}

fn sorted(mut keys: Vec<String>) -> Vec<String> {
    keys.sort();
    keys
}

fn scan(client: &mut Client) -> Vec<String> {
    let (mut cursor, mut keys) = ("0".to_owned(), Vec::new());
    loop {
        let mut page = strings(&client.call(&format!("SCAN {cursor} COUNT 100")));
        cursor = page.remove(0);
        keys.extend(page);
        if cursor == "0" {
            return keys;
        }
    }
}

#[test]
fn every_node_routes_to_tables_of_every_class() {
    setup().run(|cluster| {
        let keys = sorted((1..=3).flat_map(|id| cluster.keys_on(id, "found", 2)).collect());
        let all = [&keys[..], &["own".to_owned()]].concat();
        for table in 0..=3 {
            let pairs: String = keys.iter().map(|key| format!(" {key} of-{table}")).collect();
            let writes = [&format!("MSET{pairs}"), "SET own x"];
            assert_eq!(cluster.connect_to_table(1, table).pipeline(&writes), ["OK"; 2]);
        }
        for (id, table) in (1..=3).flat_map(|id| (0..=3).map(move |table| (id, table))) {
            let (mut client, value) = (cluster.connect_to_table(id, table), format!("of-{table}"));
            assert_eq!(strings(&client.call(&format!("MGET {}", keys.join(" ")))), [&*value; 6]);
            assert_eq!(strings(&client.call(&format!("GET {}", keys[1]))), [value]);
            assert_eq!(client.call("DBSIZE"), "7");
            assert_eq!(sorted(strings(&client.call("KEYS *"))), all);
            assert_eq!(sorted(scan(&mut client)), all);
            assert!(all.contains(&strings(&client.call("RANDOMKEY"))[0]));
        }

        // `FLUSHDB` clears one table, and `FLUSHALL` clears the tables of all classes.
        let sizes = || [0, 1, 2, 3].map(|table| cluster.connect_to_table(3, table).call("DBSIZE"));
        let mut cache = cluster.connect_to_table(2, 1);
        assert_eq!(cache.call("FLUSHDB"), "OK");
        assert_eq!(sizes(), ["7", "0", "7", "7"]);
        assert_eq!(cache.call("FLUSHALL"), "OK");
        assert_eq!(sizes(), ["0"; 4]);
    });
}

#[test]
fn cross_class_commands_succeed_or_explain_the_error() {
    setup().run(|cluster| {
        let (mut client, key) = (cluster.connect(1), cluster.key_on(3, "moved"));
        let (mut cache, mut interval) =
            (cluster.connect_to_table(2, 1), cluster.connect_to_table(3, 2));
        assert_eq!(client.call(&format!("SET {key} 1 EX 1000")), "OK");
        assert_eq!(client.call(&format!("MOVE {key} 1")), "1");
        assert_eq!(client.call(&format!("EXISTS {key}")), "0");
        assert_eq!(cache.call(&format!("GET {key}")), "\"1\"");
        assert_eq!(cache.call(&format!("TTL {key}")), "1000");
        assert_eq!(cache.call(&format!("COPY {key} {key} DB 2")), "1");
        assert_eq!(cache.call(&format!("COPY {key} {key} DB 2")), "0");
        assert_eq!(interval.call(&format!("GET {key}")), "\"1\"");
        // This client has written to a table that is not synced, so no disk can be confirmed.
        assert_eq!(client.call("WAITAOF 0 1 0"), "[0 0]");

        // `SWAPDB` works within a storage class, but not across classes.
        assert_eq!(interval.call("SWAPDB 2 3"), "OK");
        assert_eq!(interval.call("DBSIZE"), "0");
        assert_eq!(cluster.connect_to_table(1, 3).call(&format!("GET {key}")), "\"1\"");
        let refusal = client.call("SWAPDB 0 2");
        assert!(refusal.starts_with("-ERR") && refusal.contains("storage classes"));

        // A transaction can watch a key in one class while it writes to others.
        let (watch, increment) = (format!("WATCH {key}"), format!("INCR {key}"));
        let replies =
            cache.pipeline(&[&watch, "MULTI", "SELECT 0", &increment, "SELECT 3", &increment]);
        assert_eq!(replies, ["OK", "OK", "QUEUED", "QUEUED", "QUEUED", "QUEUED"]);
        assert_eq!(cluster.connect_to_table(3, 1).call(&format!("SET {key} 5")), "OK");
        assert_eq!(cache.call("EXEC"), "nil");
        assert_eq!(client.call(&format!("GET {key}")), "nil");
    });
}

/// Each transaction writes one number to two synced keys and to a key in node 3's cache. The cache
/// may lose its key, but the synced keys must stay equal and lose no write.
#[test]
fn cache_node_restarted_amid_mixed_transactions_leaves_nothing_behind() {
    setup().run(|cluster| {
        let [a, b, cached] = &cluster.keys_everywhere("mixed")[..] else { unreachable!() };
        let begin = |id, n: u64| {
            let sets = [a, b, cached].map(|key| format!("SET {key} {n}"));
            let mut client = cluster.connect(id);
            client.pipeline(&["MULTI", &sets[0], &sets[1], "SELECT 1", &sets[2]]);
            client.send("EXEC");
            client
        };
        let read = || cluster.call(2, &format!("MGET {a} {b}"));
        let both = |n| format!("[\"{n}\" \"{n}\"]");
        for delay in [0, 2, 4, 6, 8, 10, 14] {
            assert_eq!(begin(3, delay).reply(), "[OK OK OK OK]");
            let mut client = begin(1, delay + 1);
            cluster.advance(ms(delay));
            cluster.kill(3);
            let while_down = read();
            let is_equal = [both(delay), both(delay + 1)].contains(&while_down);
            assert!(is_equal || while_down.starts_with('-'));
            cluster.start(3);

            let (reply, values) = (client.reply(), read());
            match reply.split(' ').next().unwrap() {
                "[OK" => assert_eq!(values, both(delay + 1)),
                "-UNKNOWN" => assert!([both(delay), both(delay + 1)].contains(&values)),
                "-CLUSTERDOWN" | "-TRYAGAIN" => assert_eq!(values, both(delay)),
                _ => panic!("EXEC returns {reply}"),
            }
            let in_cache = cluster.connect_to_table(1, 1).call(&format!("GET {cached}"));
            assert!(in_cache == "nil" || values.contains(&in_cache));
            cluster.wait_idle();
        }
    });
}

/// Returns the number of log syncs on all nodes while `client` repeats `lines`, and in the next
/// second.
fn count_syncs(cluster: &Cluster, client: &mut Client, repeats: u64, lines: &[&str]) -> u64 {
    let total = || (1..=3).map(|id| cluster.metric(id, "log_syncs")).sum::<u64>();
    let before = total();
    for _ in 0..repeats {
        assert!(
            client.pipeline(lines).iter().all(|reply| reply.contains("OK") || reply == "QUEUED")
        );
    }
    cluster.advance(seconds(1));
    total() - before
}

#[test]
fn interval_writes_wait_for_no_sync_unless_a_transaction_needs_it() {
    const WRITES: u64 = 50;
    setup().run(|cluster| {
        let (key, other) = (cluster.key_on(1, "syncs"), cluster.key_on(2, "syncs"));
        let (set, mset) = (&*format!("SET {key} 1"), &*format!("MSET {key} 1 {other} 1"));
        let (synced, interval) = (&mut cluster.connect(1), &mut cluster.connect_to_table(1, 2));
        // Each write is synced by at least the leader and one follower.
        assert!(count_syncs(cluster, synced, WRITES, &[set]) >= 2 * WRITES);
        assert!(count_syncs(cluster, interval, WRITES, &[set]) < WRITES / 2);
        assert!(count_syncs(cluster, interval, WRITES, &[mset]) < WRITES / 2);
        let mixed = ["MULTI", set, "SELECT 0", set, "EXEC", "SELECT 2"];
        assert!(count_syncs(cluster, interval, WRITES, &mixed) >= 2 * WRITES);

        // A single write is synced too.
        cluster.advance(seconds(1));
        assert!(count_syncs(cluster, interval, 1, &[set]) >= 2);
    });
}

#[test]
fn unreachable_eventual_replica_leaves_no_transaction_in_doubt() {
    let tables = "tables: [{ index: 2, mode: eventual, replicas: 3, durability: interval }]";
    Setup::new().with("partitions: 3").with(tables).run(|cluster| {
        // Otherwise the leader that replaces node 3 would reject the transaction.
        let key = cluster.key_on(3, "led");
        cluster.admin(&format!("transfer-leader {} 2", cluster.partition_of(&key)));
        cluster
            .wait_for("node 2 leads", TIMEOUT, || cluster.leader_of(&key, 1).filter(|id| *id == 2));
        cluster.pause(3);
        let reply = cluster.call(1, "FLUSHALL");
        assert!(reply.starts_with("-CLUSTERDOWN") || reply.starts_with("-TRYAGAIN"));
        for table in [0, 2] {
            assert_eq!(cluster.connect_to_table(1, table).call("SET key value"), "OK");
        }
    });
}
