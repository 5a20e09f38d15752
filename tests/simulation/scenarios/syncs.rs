//! What a node must have on its disk before it relies on it.

use super::membership::{decommission, wait_healthy};
use crate::plan::CLIENT_PORT;
use crate::scripted::{Cluster, Condition, Rule, Setup, TIMEOUT, ms, seconds};
use quorate_wal::Disk;
use std::path::Path;

/// The number of power losses in a scenario. Each one spares an unsynced change half of the time.
const POWER_LOSSES: u32 = 12;

/// Returns the setup of one node, whose losses no other replica can repair.
fn single_node() -> Setup {
    Setup::new().nodes(1).with("partitions: 2")
}

fn cycle_power(cluster: &Cluster) {
    cluster.cut_power(&[1]);
    cluster.start(1);
}

/// Starts the node with limits so far below the smallest valid ones that a few writes cause a
/// snapshot.
fn start_with_short_log(cluster: &Cluster) {
    let mut config = cluster.config(1);
    config.replication.segment = 16 << 10;
    config.replication.retain = 0;
    config.replication.snapshot_after = 32 << 10;
    cluster.launch_with(1, config);
    cluster.wait_ready(1);
}

/// Overwrites a key until a new snapshot has replaced the log of its partition.
fn write_until_snapshot(cluster: &Cluster, key: &str) {
    let line = format!("snapshot of partition {} ", cluster.partition_of(key));
    let snapshots = || cluster.log(1).matches(&line).count();
    let (before, write) = (snapshots(), format!("SET {key} {}", "x".repeat(4 << 10)));
    cluster.wait_for("the node takes a snapshot", TIMEOUT, || {
        assert_eq!(cluster.call(1, &write), "OK");
        (snapshots() > before).then_some(())
    });
    // The next sync includes the log's record of the snapshot.
    cluster.advance(ms(20));
    assert_eq!(cluster.call(1, &format!("DEL {key}")), "1");
}

/// Each start also begins a log segment and replaces the identity file.
#[test]
fn acknowledged_write_survives_an_immediate_power_loss() {
    single_node()
        .detects(Rule::LogIsSynced)
        .detects(Rule::AcknowledgementsFollowSync)
        .detects(Rule::SegmentNamesAreSynced)
        .detects(Rule::IdentityIsSynced)
        .run(|cluster| {
            for count in 1..=POWER_LOSSES {
                assert_eq!(cluster.call(1, "INCR counter"), count.to_string());
                cycle_power(cluster);
            }
        });
}

#[test]
fn snapshot_survives_a_power_loss() {
    let setup = single_node().unstarted().detects(Rule::SnapshotsAreSynced);
    setup.detects(Rule::SnapshotNamesAreSynced).run(|cluster| {
        for count in 1..=POWER_LOSSES {
            start_with_short_log(cluster);
            assert_eq!(cluster.call(1, "INCR {key}:counter"), count.to_string());
            write_until_snapshot(cluster, "{key}:filler");
            cluster.cut_power(&[1]);
        }
    });
}

#[test]
fn users_survive_a_power_loss() {
    single_node().detects(Rule::PrivateFilesAreSynced).run(|cluster| {
        for number in 0..POWER_LOSSES {
            assert_eq!(cluster.call(1, &format!("ACL SETUSER user{number} on >password")), "OK");
            cycle_power(cluster);
            assert_eq!(cluster.call(1, &format!("AUTH user{number} password")), "OK");
        }
    });
}

/// Cuts the power as soon as a user's removal shows, and tries to log in during the restart. The
/// catalog has a change before the file of users has it, and a restarted node checks passwords with
/// that file until it has loaded the catalog.
fn assert_visible_removal_survives(cluster: &Cluster) {
    let (mut admin, mut app) = (cluster.connect(1), cluster.connect(1));
    assert_eq!(admin.call("ACL SETUSER app on >password ~* +@all"), "OK");
    assert_eq!(app.call("AUTH app password"), "OK");
    cluster.impose(1, Condition::SlowDisk);
    admin.send("ACL DELUSER app");
    assert_eq!(app.reply(), "(disconnected)");

    cluster.cut_power(&[1]);
    cluster.launch(1);
    cluster.step_until("node 1 listens", || cluster.try_connect(1, CLIENT_PORT).is_ok());
    let reply = cluster.call(1, "AUTH app password");
    assert!(reply.starts_with("-WRONGPASS"), "{reply}");
    cluster.lift(1, Condition::SlowDisk);
}

#[test]
fn removed_user_cannot_log_in_while_a_single_node_restarts() {
    single_node().run(assert_visible_removal_survives);
}

#[test]
fn removed_user_cannot_log_in_while_the_only_voter_restarts() {
    single_node().run(|cluster| {
        cluster.set_yaml(&cluster.yaml_of(&[1, 2], "partitions: 2\ndefaults: { replicas: 1 }"));
        cluster.admin("apply");
        assert_visible_removal_survives(cluster);
        cluster.skip_final_checks("node 2 never starts");
    });
}

/// Makes node 1 fail to write its users, and no other file. A directory takes the place of the
/// temporary file.
fn fail_writes_of_users(cluster: &Cluster) {
    cluster.disk(1).make_dir(Path::new("/data/node-1/users.new")).unwrap();
}

/// Node 1 still waits for its file of users when it stops being the only voter. From then on the
/// others can acknowledge a change without it, so it must apply that change at once.
#[test]
fn user_is_removed_from_a_former_only_voter_that_cannot_write_its_users() {
    single_node().run(|cluster| {
        let mut app = cluster.connect(1);
        assert_eq!(cluster.call(1, "ACL SETUSER app on >password ~* +@all"), "OK");
        assert_eq!(app.call("AUTH app password"), "OK");
        (2..=3).for_each(|id| drop(cluster.machine(id)));
        cluster.set_yaml(&cluster.yaml_of(&[1, 2, 3], "partitions: 2\ndefaults: { replicas: 3 }"));
        cluster.admin("apply");
        fail_writes_of_users(cluster);
        let reply = cluster.call(1, "ACL SETUSER other");
        assert!(reply.starts_with("-UNKNOWN"), "{reply}");

        (2..=3).for_each(|id| cluster.launch(id));
        wait_healthy(cluster);
        assert_eq!(cluster.call(2, "ACL DELUSER app"), "1");
        let reply = cluster.call(1, "AUTH app password");
        assert!(reply.starts_with("-WRONGPASS"), "{reply}");
        assert_eq!(app.reply(), "(disconnected)");
        cluster.skip_final_checks("node 1 can never write its users");
    });
}

/// Nodes 2 and 3 acknowledge a removal that node 1 cannot store, and then leave. As the only voter,
/// node 1 would trust its outdated file after a restart.
#[test]
fn node_with_outdated_users_on_disk_does_not_become_the_only_voter() {
    Setup::new().with("partitions: 2").run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER app on >password ~* +@all"), "OK");
        fail_writes_of_users(cluster);
        assert_eq!(cluster.call(2, "ACL DELUSER app"), "1");
        cluster.set_yaml(&cluster.yaml_of(&[1, 2, 3], "partitions: 2\ndefaults: { replicas: 1 }"));
        cluster.admin("apply --force");
        decommission(cluster, &[3]);
        cluster.admin("decommission 2 --no-wait");
        cluster.wait_for_exit(2);
        cluster.advance(seconds(5));

        cluster.kill(1);
        cluster.launch(1);
        cluster.advance(seconds(5));
        let reply = cluster.call(1, "AUTH app password");
        assert!(reply.starts_with("-WRONGPASS"), "{reply}");
        cluster.skip_final_checks("node 1 can never write its users");
    });
}

/// After a failed sync, Linux keeps the data readable but never writes it. The restarted node finds
/// the write in the page cache, and must make it durable before a client reads it.
#[test]
fn write_whose_sync_failed_is_not_acknowledged_and_not_lost_once_read() {
    let setup = single_node().detects(Rule::SyncErrorsStopTheLog);
    setup.detects(Rule::RecoveryRewritesUnsyncedData).run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("SET key old"), "OK");
        cluster.advance(ms(50));
        cluster.machine(1).fail_sync(0);
        assert_eq!(client.call("SET key new"), "(disconnected)");
        let reason = cluster.wait_for_exit(1);
        assert!(reason.contains("sync"), "{reason}");

        cluster.start(1);
        let value = cluster.call(1, "GET key");
        cycle_power(cluster);
        assert_eq!(cluster.call(1, "GET key"), value);
    });
}

/// New replica ids come from the wall clock, and must also exceed those that the peers have seen.
/// The leaders would otherwise take the empty replicas for old ones, and never refill them.
#[test]
fn node_is_refilled_after_each_lost_disk_although_its_clock_goes_back() {
    Setup::new().with("partitions: 3").detects(Rule::LostDisksGetNewReplicaIds).run(|cluster| {
        let key = cluster.key_on(1, "key");
        assert_eq!(cluster.call(1, &format!("SET {key} value")), "OK");
        for _ in 0..2 {
            cluster.lose_disk(2);
            cluster.launch(2);
            cluster.wait_for("node 2 votes again", seconds(5), || {
                let replicas = cluster.status(2)?["replicas"].as_array()?.clone();
                (replicas.iter().filter(|one| one["rebuilding"] == false).count() == 3)
                    .then_some(())
            });
            cluster.advance(ms(500));
            cluster.shift_clock(2, -60_000);
        }
        cluster.kill(1);
        assert_eq!(cluster.call(2, &format!("GET {key}")), "\"value\"");
    });
}

/// A counter that overflows makes the stream's serialised form unreadable.
#[test]
fn stream_with_a_full_counter_can_be_restored_and_recovered() {
    single_node().unstarted().detects(Rule::StreamCountersSaturate).run(|cluster| {
        start_with_short_log(cluster);
        let mut client = cluster.connect(1);
        assert_eq!(client.call("XADD stream 1-0 field value"), "\"1-0\"");
        assert_eq!(client.call(&format!("XSETID stream 1-0 ENTRIESADDED {}", i64::MAX)), "OK");
        assert_eq!(client.call("XADD stream 2-0 field value"), "\"2-0\"");
        let quorate_resp::Value::Bulk(payload) = client.query(&["DUMP", "stream"]) else {
            panic!("DUMP returns a payload");
        };
        assert_eq!(client.call_words(&[&b"RESTORE"[..], b"copy", b"0", &payload]), "OK");
        let info = client.call("XINFO STREAM stream");
        assert!(info.contains(&format!("\"entries-added\" {}", i64::MAX)), "{info}");

        write_until_snapshot(cluster, "{stream}:filler");
        cycle_power(cluster);
        assert_eq!(cluster.call(1, "XINFO STREAM stream"), info);
    });
}

/// Every fourth write hangs, and the later ones are synced behind that hole.
#[test]
fn overlapping_writes_are_acknowledged_only_if_they_survive_a_power_loss() {
    single_node().detects(Rule::OverlappingWritesFinishInOrder).run(|cluster| {
        cluster.set_write_time(ms(2));
        let mut delayed = 0;
        for round in 0..3 {
            // These syncs seem slow, so the next ones overlap.
            (0..20).for_each(|_| drop(cluster.call(1, "INCR filler")));
            cluster.impose(1, Condition::HungSyncer);
            let keys = Vec::from_iter((0..6).map(|number| format!("key:{round}:{number}")));
            let acknowledged = Vec::from_iter(keys.iter().filter(|key| {
                let mut client = cluster.connect(1);
                client.send(&format!("SET {key} 1"));
                client.reply_within(ms(20)).is_some()
            }));
            cluster.cut_power(&[1]);
            cluster.lift(1, Condition::HungSyncer);
            cluster.start(1);
            delayed += keys.len() - acknowledged.len();
            for key in acknowledged {
                assert_eq!(cluster.call(1, &format!("EXISTS {key}")), "1");
            }
        }
        assert!(delayed > 0, "the writes have not overlapped");
    });
}
