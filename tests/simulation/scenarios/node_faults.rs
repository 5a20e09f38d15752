//! A node is paused, cut off or killed amid transactions.
//!
//! No reader sees a partial `MSET`, and no key stays locked. Without replication a dead node's keys
//! are lost, and the other nodes keep serving their own.

use crate::scripted::{Cluster, FAILOVER, IN_MEMORY, Setup, mget, ms, mset, seconds};

/// Returns two keys of each node, in the order of the nodes.
fn six_keys(cluster: &Cluster, prefix: &str) -> Vec<String> {
    [1, 2, 3].map(|id| cluster.keys_on(id, prefix, 2)).concat()
}

/// Returns the reply of an `MGET` of `count` keys with the same value.
fn all_equal(value: &str, count: usize) -> String {
    format!("[{}]", vec![format!("\"{value}\""); count].join(" "))
}

/// Asserts that each node writes all keys at its first attempt, and that another node reads them.
#[track_caller]
fn assert_all_nodes_serve(cluster: &Cluster, keys: &[String]) {
    for id in 1..=3 {
        let value = format!("again{id}");
        assert_eq!(cluster.call(id, &mset(keys, &value)), "OK");
        assert_eq!(cluster.call(id % 3 + 1, &mget(keys)), all_equal(&value, keys.len()));
    }
}

#[test]
fn paused_node_breaks_no_atomicity_and_blocks_no_other_keys() {
    Setup::new().run(|cluster| {
        let keys = six_keys(cluster, "paused");
        let elsewhere = [1, 2].map(|id| cluster.key_on(id, "elsewhere"));
        let load = cluster.start_load(&keys, &keys);
        load.wait_for_progress(15, 15);

        let mut clients = [1, 2].map(|id| cluster.connect(id));
        cluster.pause(3);
        let end = cluster.now() + seconds(3);
        while cluster.now() < end {
            for client in &mut clients {
                client.send_all(&elsewhere.each_ref().map(|key| format!("SET {key} x")));
                assert_eq!([(); 2].map(|()| client.reply_within(ms(50)).unwrap()), ["OK"; 2]);
            }
            cluster.advance(ms(100));
        }
        cluster.resume(3);
        load.wait_for_progress(15, 15);
        // Only node 3 may close connections, which the load checks.
        load.finish();
        assert_all_nodes_serve(cluster, &keys);
    });
}

/// The pause is shorter than every timeout, so commands are delayed but not rejected.
#[test]
fn short_pause_is_only_a_delay() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("delay");
        let mut client = cluster.connect(1);
        for pause in [1, 10, 50, 100, 200] {
            cluster.pause(2);
            let (increment, read) = (format!("INCR {}", keys[1]), format!("GET {}", keys[2]));
            client.send_all(&[mset(&keys, "1"), increment, read]);
            cluster.advance(ms(pause));
            cluster.resume(2);
            assert_eq!([(); 3].map(|()| client.reply()), ["OK", "2", "\"1\""]);
        }
    });
}

/// The other nodes release the locks as soon as they suspect the Coordinator, long before its links
/// time out.
#[test]
fn locks_of_a_paused_coordinator_are_released_early() {
    Setup::new().run(|cluster| {
        let keys = [1, 2].map(|id| cluster.key_on(id, "frozen"));
        let (mut client, mut reader) = (cluster.connect(3), cluster.connect(1));
        // Node 2 never receives its prepare, so the leaders cannot commit by direct votes.
        cluster.cut_one_way(3, 2);
        client.send(&format!("MSET {} stuck {} stuck", keys[0], keys[1]));
        cluster.advance(ms(30));
        cluster.pause(3);
        let deadline = cluster.now() + FAILOVER;
        reader.send(&format!("GET {}", keys[0]));
        assert_eq!(reader.reply_within(ms(100)), None, "the key is not locked");
        cluster.assert_writable(deadline, &[1, 2], &keys);
        assert!([1, 2].iter().all(|id| !cluster.log(*id).contains("lost node 3")));
    });
}

/// Nodes 2 and 3 cannot reach each other, so node 1 relays the outcomes of their transactions.
#[test]
fn broken_link_leaves_no_keys_locked_for_a_third_node() {
    for cut in [Cluster::cut_one_way, Cluster::cut] {
        Setup::new().with("partitions: 12").run(|cluster| {
            let [left, right] = [2, 3].map(|id| cluster.keys_on(id, "pair", 8));
            let pairs: Vec<[String; 2]> = left.into_iter().zip(right).map(Into::into).collect();
            let load = cluster.empty_load();
            (0..).zip(&pairs).for_each(|(number, pair)| load.add_writer(2 + number % 2, pair));
            load.wait_for_progress(40, 0);
            cut(cluster, 2, 3);
            let deadline = cluster.now() + FAILOVER;
            pairs.iter().for_each(|pair| cluster.assert_writable(deadline, &[1], pair));
            cluster.heal();
            let (deadline, mut two) = (cluster.now() + FAILOVER, cluster.connect(2));
            load.finish();
            let values = cluster.retry_until(deadline, &mut two, &mget(&pairs.concat()));
            assert!(values.starts_with('['), "{values}");
        });
    }
}

/// Node 1 leads one participant. The other participant gets a new leader to which node 1 has no
/// link.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn votes_reach_a_leader_that_was_elected_behind_a_cut() {
    for old_leader_dies in [false, true] {
        Setup::new().nodes(5).with("partitions: 5").run(|cluster| {
            // The keys' replicas are on nodes 1 to 3, and on nodes 3 to 5.
            let pair = [1, 3].map(|id| cluster.key_on(id, "k"));
            for far in [4, 5] {
                cluster.cut(1, far);
            }
            for far in [4, 5] {
                cluster.wait_for_log(1, &[&format!("lost node {far}")]);
            }
            if old_leader_dies {
                cluster.kill(3);
            } else {
                // A replica that misses the transfer would move the leadership back to node 3.
                let transfer = format!("CLUSTER TRANSFER {} 4", cluster.partition_of(&pair[1]));
                [5, 4, 3].into_iter().for_each(|id| drop(cluster.call(id, &transfer)));
            }
            cluster.wait_for("node 4 or 5 leads", FAILOVER, || {
                cluster.leader_of(&pair[1], 2).filter(|leader| *leader > 3)
            });
            cluster.assert_writable(cluster.now() + FAILOVER, &[2], &pair);
            assert_eq!(cluster.call(2, &format!("GET {}", pair[1])), "\"x\"");
        });
    }
}

#[test]
fn killed_node_leaves_no_lock_and_nothing_is_missing() {
    Setup::new().run(|cluster| {
        let (keys, kept) = (six_keys(cluster, "killed"), six_keys(cluster, "kept"));
        assert_eq!(cluster.call(1, &mset(&kept, "x")), "OK");
        let load = cluster.start_load(&keys, &keys);
        load.wait_for_progress(10, 10);
        for (victim, survivors) in [(3, [1, 2]), (3, [1, 2]), (2, [1, 3])] {
            cluster.kill(victim);
            let deadline = cluster.now() + FAILOVER;
            for id in survivors {
                assert_eq!(cluster.call(id, &mget(&kept)), all_equal("x", 6));
            }
            cluster.assert_writable(deadline, &survivors, &kept);
            load.wait_for_progress(10, 10);
            cluster.start(victim);
            load.wait_for_progress(10, 10);
        }
        load.finish();
        assert_all_nodes_serve(cluster, &keys);
    });
}

#[test]
fn killed_unreplicated_node_leaves_no_lock_and_restarts_empty() {
    Setup::new().class(IN_MEMORY).with("partitions: 12").run(|cluster| {
        let keys = six_keys(cluster, "killed");
        let (surviving, lost) = (&keys[..4], cluster.key_on(3, "lost"));
        let kept = [1, 2].map(|id| cluster.key_on(id, "kept"));
        assert_eq!(cluster.call(1, &format!("{} {lost} x", mset(&kept, "x"))), "OK");
        let load = cluster.start_load(&keys, surviving);
        load.wait_for_progress(15, 15);

        cluster.kill(3);
        // The dead node's locks and prepared transactions do not block the readers.
        load.wait_for_progress(0, 15);
        load.finish();
        for id in [1, 2] {
            let mixed = format!("MSET {lost} y {} y", kept[0]);
            for line in [format!("GET {lost}"), format!("SET {lost} y"), mixed] {
                assert!(cluster.call(id, &line).starts_with("-CLUSTERDOWN"));
            }
            assert_eq!(cluster.call(id, &mget(&kept)), all_equal("x", 2));
            assert_eq!(cluster.call(id, &mset(surviving, "without")), "OK");
            assert_eq!(cluster.call(3 - id, &mget(surviving)), all_equal("without", 4));
        }

        let begun = cluster.now();
        cluster.start_all();
        assert!(cluster.now() - begun <= seconds(2), "admitted after {:?}", cluster.now() - begun);
        for id in 1..=3 {
            assert_eq!(cluster.call(id, &format!("GET {lost}")), "nil");
            assert_eq!(cluster.call(id, &mget(&kept)), all_equal("x", 2));
        }
        assert_all_nodes_serve(cluster, &keys);
    });
}
