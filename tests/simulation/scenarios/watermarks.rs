//! Deletion and expiry in eventual tables: a deleted value never returns, and no other is lost.

use crate::scripted::{Cluster, Rule, Setup, ms, seconds};
use std::time::Duration;

const HOUR_MS: i64 = 3_600_000;

/// Enough time for a replica to advance its watermark, and for the others to adopt it.
const ROUNDS: Duration = seconds(4);

fn setup(durability: &str) -> Setup {
    let class = format!("{{ mode: eventual, replicas: 3, durability: {durability} }}");
    Setup::new().with("partitions: 3").class(&class)
}

/// Returns the sum of a field over a node's replicas.
fn sum(cluster: &Cluster, id: u16, field: &str) -> u64 {
    cluster.replicas(id).iter().filter_map(|one| one[field].as_u64()).sum()
}

/// Waits until the nodes hold `count` records each, including tombstones.
#[track_caller]
fn wait_for_records(cluster: &Cluster, ids: &[u16], count: u64, limit: Duration) {
    cluster.wait_for(&format!("nodes {ids:?} hold {count} records"), limit, || {
        ids.iter().all(|id| sum(cluster, *id, "items") == count).then_some(())
    });
}

/// Waits until all nodes give the same reply to a command.
#[track_caller]
fn wait_for_reply(cluster: &Cluster, line: &str, expected: &str) {
    cluster.wait_for(&format!("{line} returns {expected} on all nodes"), ROUNDS, || {
        [1, 2, 3].iter().all(|id| cluster.call(*id, line) == expected).then_some(())
    });
}

/// Checks that `key` does not appear on the nodes, even briefly, while the replicas converge.
#[track_caller]
fn check_stays_deleted(cluster: &Cluster, ids: &[u16]) {
    let mut clients: Vec<_> = ids.iter().map(|id| cluster.connect(*id)).collect();
    let end = cluster.now() + ROUNDS;
    while cluster.now() < end {
        clients.iter_mut().for_each(|client| assert_eq!(client.call("GET key"), "nil"));
        cluster.advance(ms(20));
    }
}

/// The writer restarts, and so loses its queue for node 3.
#[test]
fn anti_entropy_delivers_a_write_whose_hint_was_lost() {
    setup("sync").detects(Rule::AntiEntropyRuns).run(|cluster| {
        cluster.kill(3);
        assert_eq!(cluster.call(1, "SET key 1"), "OK");
        cluster.kill(1);
        cluster.start_all();
        wait_for_reply(cluster, "GET key", "\"1\"");
    });
}

/// Under its old writer id, the empty replica's watermark would claim that `old` was deleted.
#[test]
fn replica_that_has_lost_its_memory_does_not_delete_its_earlier_writes() {
    setup("none").detects(Rule::LostReplicasGetNewIds).run(|cluster| {
        for (count, jump) in [(2, 0), (4, -HOUR_MS)] {
            assert_eq!(cluster.call(3, &format!("SET {{key}}old{count} 1")), "OK");
            cluster.advance(seconds(2));
            cluster.kill(3);
            cluster.shift_clock(3, jump);
            cluster.start(3);
            assert_eq!(cluster.call(3, &format!("SET {{key}}new{count} 1")), "OK");
            cluster.advance(ROUNDS);
            wait_for_reply(cluster, "DBSIZE", &count.to_string());
        }
    });
}

/// The writer is cut off before any watermark covers its write, so only a tombstone can reject it.
#[test]
fn tombstone_is_kept_until_the_watermark_covers_it() {
    setup("sync").detects(Rule::TombstonesWaitForTheWatermark).run(|cluster| {
        assert_eq!(cluster.call(3, "SET key 1"), "OK");
        wait_for_reply(cluster, "GET key", "\"1\"");
        cluster.isolate(&[3]);
        assert_eq!(cluster.call(1, "DEL key"), "1");
        cluster.advance(ROUNDS);
        cluster.heal();
        check_stays_deleted(cluster, &[1, 2]);
        wait_for_records(cluster, &[1, 2, 3], 0, ROUNDS);
    });
}

/// Nodes 1 and 2 restart and so lose their queues. Only their watermarks record the deletion.
#[test]
fn returning_replica_does_not_revive_a_key_whose_tombstone_was_collected() {
    setup("sync").detects(Rule::MergesRespectTheWatermark).run(|cluster| {
        assert_eq!(cluster.call(3, "SET key 1"), "OK");
        cluster.advance(ROUNDS);
        cluster.isolate(&[3]);
        assert_eq!(cluster.call(1, "DEL key"), "1");
        assert_eq!(cluster.call(2, "SET expiring 1 PX 100"), "OK");
        assert_eq!(cluster.call(3, "SET kept 1"), "OK");
        wait_for_records(cluster, &[1, 2], 0, 2 * ROUNDS);
        cluster.kill_all(&[1, 2]);
        cluster.heal();
        cluster.start_all();
        check_stays_deleted(cluster, &[1, 2]);
        wait_for_reply(cluster, "MGET key expiring kept", r#"[nil nil "1"]"#);
    });
}

#[test]
fn write_that_a_flush_overtakes_is_rejected() {
    setup("sync").detects(Rule::FlushesChangeTheAddress).run(|cluster| {
        assert_eq!(cluster.call(2, "SET key 1"), "OK");
        wait_for_reply(cluster, "GET key", "\"1\"");
        cluster.cut_one_way(2, 3);
        assert_eq!(cluster.call(2, "SET key 2"), "OK");
        cluster.advance(ms(40));
        assert_eq!(cluster.call(1, "FLUSHALL"), "OK");
        cluster.advance(ms(40));
        cluster.heal();
        check_stays_deleted(cluster, &[1, 2, 3]);
    });
}

/// Rounds run every 10 s under constant writes.
#[test]
fn tombstones_are_collected_under_constant_writes() {
    setup("none").run(|cluster| {
        let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
        assert_eq!(clients[0].pipeline(&["SET key 1", "DEL key"]), ["OK", "1"]);
        let end = cluster.now() + seconds(15);
        while cluster.now() < end {
            for (index, client) in clients.iter_mut().enumerate() {
                assert_eq!(client.call(&format!("SET {{key}}{index} 1")), "OK");
            }
            cluster.advance(ms(100));
        }
        assert_eq!([1, 2, 3].map(|id| sum(cluster, id, "items")), [3; 3]);
    });
}

/// Node 3 first learns of the write from node 1, by whose clock the value has expired.
#[test]
fn value_that_expires_by_one_fast_clock_survives_on_the_other_replicas() {
    setup("none").unstarted().detects(Rule::ExpiryIsNoDeletion).run(|cluster| {
        cluster.shift_clock(1, HOUR_MS);
        cluster.start_all();
        cluster.isolate(&[3]);
        assert_eq!(cluster.call(2, &format!("SET key 1 PX {}", HOUR_MS + 1_000)), "OK");
        cluster.advance(ROUNDS);
        assert_eq!(cluster.call(1, "GET key"), "nil");
        cluster.cut_only(&[(2, 3), (3, 2)]);
        cluster.advance(ROUNDS);
        cluster.heal();
        cluster.advance(ROUNDS);
        assert_eq!([2, 3].map(|id| cluster.call(id, "GET key")), ["\"1\""; 2]);
    });
}

#[test]
fn majority_with_fast_clocks_does_not_expire_a_key_on_an_absent_replica() {
    setup("none").unstarted().run(|cluster| {
        [1, 3].into_iter().for_each(|id| cluster.shift_clock(id, HOUR_MS));
        cluster.start_all();
        assert_eq!(cluster.call(2, "SET key 1 EX 1000"), "OK");
        cluster.advance(ROUNDS);
        cluster.isolate(&[2]);
        cluster.advance(ROUNDS);
        cluster.heal();
        cluster.advance(ROUNDS);
        assert_eq!(cluster.call(2, "GET key"), "\"1\"");
    });
}

/// The absent replica may have extended the TTL.
#[test]
fn expired_crdt_is_retained_for_an_absent_replica_until_memory_is_low() {
    let table = "{ index: 1, mode: eventual, replicas: 3, durability: none, conflict: merge }";
    Setup::new().with(&format!("partitions: 3\ntables: [ {table} ]")).run(|cluster| {
        let records = |id| -> u64 {
            let replicas = cluster.replicas(id).into_iter();
            let eventual = replicas.filter(|one| one["peer_replicas"][0].is_object());
            eventual.filter_map(|one| one["items"].as_u64()).sum()
        };
        let mut client = cluster.connect_to_table(1, 1);
        assert_eq!(client.call("SETEX key 3 1"), "OK");
        cluster.advance(ms(2_500));
        cluster.isolate(&[3]);
        cluster.advance(ROUNDS);
        assert_eq!(records(1), 1);
        assert_eq!(client.call("CONFIG SET maxmemory 1"), "OK");
        cluster.advance(seconds(2));
        assert_eq!(records(1), 0);
        assert_eq!(client.call("CONFIG SET maxmemory 0"), "OK");
        assert_eq!(cluster.connect_to_table(2, 1).call("SETEX other 1 1"), "OK");
        cluster.heal();
        cluster.wait_for("all records are collected", 2 * ROUNDS, || {
            ([1, 2, 3].map(records) == [0; 3]).then_some(())
        });
    });
}
