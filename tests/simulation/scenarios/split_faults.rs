//! Faults during splits and merges. Most of these stories lost data in TiKV, CockroachDB or
//! YugabyteDB.
//!
//! Node 1 leads the catalog's partition, so it runs the controller and sends the seal.

use super::splits::{HIGH, LOW, fill, merge, partitions, settle, split};
use crate::client::{elements, text};
use crate::machine::Condition;
use crate::scripted::{Cluster, FAILOVER, Point, Rule, Setup, TIMEOUT, mget, ms, seconds};
use quorate::actors::recovery::force_new_cluster;
use quorate_base::ids::{Millis, NodeId};
use quorate_base::slots::slot_of;
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::version::NEWEST;
use quorate_console::status_page::StatusPage;
use quorate_wal::faulty::mounted::MountedDisk;

/// The steps that only a split or merge takes.
pub(super) const POINTS: [Point; 3] = [Point::Sealing, Point::SealEnded, Point::Inheriting];

/// Starts splitting the only partition of table 0, or merging all of them.
pub(super) fn begin(cluster: &Cluster) {
    let edit = match &partitions(cluster)[..] {
        [only] => MapEdit::Split(*only, None),
        all => MapEdit::Merge(all.to_vec()),
    };
    let reply = cluster.connect(1).query(&[
        "CLUSTER",
        "RECONFIGURE",
        &serde_json::to_string(&[edit]).unwrap(),
    ]);
    assert!(!reply.is_error(), "{reply:?}");
}

/// Splits table 0, and makes nodes 2 and 3 lead its halves.
fn split_away(cluster: &Cluster) {
    split(cluster);
    cluster.advance(seconds(1));
    let leaders = partitions(cluster).into_iter().map(|id| id.0).zip([2, 3]).chain([(0, 1)]);
    leaders.for_each(|(id, node)| drop(cluster.admin(&format!("transfer-leader {id} {node}"))));
}

/// Splits table 0 on nodes 1 and 2. Node 3 has created the children, but is cut off from the seal.
fn split_without_node_3(cluster: &Cluster) {
    begin(cluster);
    cluster.pause_at(1, Point::Sealing);
    cluster.isolate(&[3]);
    cluster.resume(1);
    cluster
        .wait_for("the children serve", TIMEOUT, || (partitions(cluster).len() == 2).then_some(()));
}

#[track_caller]
fn assert_present(cluster: &Cluster, node: u16, keys: &[String]) {
    let line = format!("EXISTS {}", keys.join(" "));
    assert_eq!(
        cluster.retry_until(cluster.now() + TIMEOUT, &mut cluster.connect(node), &line),
        keys.len().to_string()
    );
}

#[test]
fn late_seal_of_a_cancelled_merge_fails_and_the_merge_can_be_repeated() {
    Setup::elastic().detects(Rule::CancelledSealsFail).run(|cluster| {
        split_away(cluster);
        let (before, writers) = (partitions(cluster), cluster.start_writers(&[2]));
        begin(cluster);
        cluster.pause_at(1, Point::Sealing);
        // The seal is on the wire. A reset of the connections would drop it instead of delaying it.
        cluster.isolate(&[1]);
        cluster.wait_for_log(2, &["Cancelled the merge"]);
        cluster.heal();
        cluster.resume(1);
        cluster.advance(seconds(5));
        assert_eq!(partitions(cluster), before);
        cluster.assert_writable(cluster.now() + FAILOVER, &[1], &[LOW.into(), HIGH.into()]);
        merge(cluster);
        writers.audit();
    });
}

/// The seal is a transaction, so it can also fail at the steps of the commit protocol.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn merge_commits_or_is_cancelled_after_a_crash_at_any_step() {
    let in_commit = [
        (1, Point::PrepareSent),
        (2, Point::PrepareReceived),
        (3, Point::PrepareLogged),
        (1, Point::VoteReceived),
    ];
    for (victim, point) in POINTS.map(|point| (1, point)).into_iter().chain(in_commit) {
        Setup::elastic().run(|cluster| {
            let (keys, survivor) = (fill(cluster, 50, 1), victim % 3 + 1);
            split_away(cluster);
            let writers = cluster.start_writers(&[survivor]);
            begin(cluster);
            cluster.kill_at(victim, point, 0);
            cluster.wait_stopped(victim);
            cluster.assert_writable(
                cluster.now() + 2 * FAILOVER,
                &[survivor],
                &[LOW.into(), HIGH.into()],
            );
            cluster.start(victim);
            settle(cluster, survivor);
            assert_present(cluster, victim, &keys);
            writers.audit();
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn power_loss_of_all_nodes_after_the_seal_loses_nothing() {
    for (is_merge, delay) in [false, true]
        .into_iter()
        .flat_map(|is_merge| [0, 5, 20, 150].map(|delay| (is_merge, delay)))
    {
        Setup::elastic().run(|cluster| {
            let keys = fill(cluster, 50, 1);
            is_merge.then(|| split_away(cluster));
            let writers = cluster.start_writers(&[1, 2]);
            begin(cluster);
            cluster.pause_at(1, Point::Inheriting);
            cluster.resume(1);
            cluster.advance(ms(delay));
            cluster.cut_power(&[1, 2, 3]);
            cluster.start_all();
            settle(cluster, 1);
            assert_eq!(partitions(cluster).len(), if is_merge { 1 } else { 2 });
            assert_present(cluster, 3, &keys);
            writers.audit();
        });
    }
}

/// A snapshot of the sealed parent would replace the only files from which the children can be
/// rebuilt.
#[test]
fn sealed_parent_keeps_its_files_until_the_children_have_snapshots() {
    Setup::elastic().detects(Rule::ParentsOutliveChildSnapshots).run(|cluster| {
        let keys = fill(cluster, 500, 10_000);
        let mut operators = [1, 2, 3].map(|id| cluster.connect(id));
        begin(cluster);
        cluster.pause_at(3, Point::Inheriting);
        cluster.resume(3);
        operators.iter_mut().for_each(|operator| operator.send("CLUSTER SNAPSHOT"));
        (1..=3).for_each(|id| cluster.kill_at(id, Point::SnapshotRenamed, 0));
        (1..=3).for_each(|id| cluster.wait_stopped(id));
        cluster.start_all();
        assert_present(cluster, 2, &keys);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn replica_that_missed_the_seal_catches_up_by_snapshots_despite_crashes() {
    let setup = Setup::elastic().with("replication: { segment: 1MiB, retain: 64KiB }");
    for delay in [0, 10, 30, 100, 400] {
        setup.run(|cluster| {
            fill(cluster, 300, 1);
            split_without_node_3(cluster);
            cluster.kill(3);
            let keys = fill(cluster, 300, 10_000);
            [1, 2].iter().for_each(|id| drop(cluster.call(*id, "CLUSTER SNAPSHOT")));
            cluster.advance(seconds(3));
            cluster.heal();
            cluster.launch(3);
            cluster.step_until("node 3 stores a snapshot", || {
                !cluster.files(3, ".snapshot").is_empty()
            });
            cluster.advance(ms(delay));
            cluster.cut_power(&[3]);
            cluster.start(3);
            settle(cluster, 3);
            assert_present(cluster, 3, &keys);
        });
    }
}

#[test]
fn replica_that_never_returns_is_replaced() {
    Setup::elastic().nodes(4).with("moves: { rebuild_after: 3s }").run(|cluster| {
        let keys = fill(cluster, 50, 1);
        split_without_node_3(cluster);
        settle(cluster, 1);
        merge(cluster);
        cluster.heal();
        assert_present(cluster, 3, &keys);
    });
}

#[test]
fn follower_that_missed_the_seal_serves_no_stale_read() {
    Setup::elastic().run(|cluster| {
        assert_eq!(cluster.call(3, &format!("MSET {LOW} old {HIGH} old")), "OK");
        split_without_node_3(cluster);
        assert_eq!(cluster.call(1, &format!("MSET {LOW} new {HIGH} new")), "OK");
        let mut reader = cluster.connect(3);
        cluster.kill(1);
        cluster.after(ms(500), Cluster::heal);
        let reply = cluster.retry_until(
            cluster.now() + TIMEOUT,
            &mut reader,
            &mget(&[LOW.into(), HIGH.into()]),
        );
        assert_eq!(reply, r#"["new" "new"]"#);
    });
}

/// Node 2 needs the vote of node 3, whose replicas of the children have no keys yet.
#[test]
fn vote_of_a_child_that_precedes_the_seal_survives() {
    Setup::elastic().run(|cluster| {
        let writers = cluster.start_writers(&[2]);
        split_without_node_3(cluster);
        cluster.kill(1);
        cluster.reset(2, 3);
        cluster.heal();
        cluster.assert_writable(cluster.now() + TIMEOUT, &[2], &[LOW.into(), HIGH.into()]);
        let terms = || Vec::from_iter(cluster.replicas(3).iter().map(|one| one["term"].as_u64()));
        cluster.advance(ms(500));
        let before = terms();
        cluster.cut_power(&[2, 3]);
        cluster.launch(1);
        cluster.start(3);
        assert!(before.len() == 3 && before.iter().zip(terms()).all(|(old, new)| *old <= new));
        writers.audit();
    });
}

#[test]
fn merged_partition_continues_from_the_later_clock() {
    Setup::elastic().detects(Rule::ChildrenInheritClocks).run(|cluster| {
        split_away(cluster);
        assert_eq!(cluster.call(1, &format!("SET {HIGH} v EX 50")), "OK");
        // Node 2 will lead the child. The clock of its half falls behind by a tenth of the time.
        cluster.shift_clock(2, -100_000);
        cluster.advance(seconds(20));
        let ttl = || cluster.call(1, &format!("TTL {HIGH}")).parse::<u64>().unwrap();
        let before = ttl();
        merge(cluster);
        assert!(ttl() <= before);
    });
}

#[test]
fn write_whose_reply_is_lost_across_a_split_runs_once() {
    Setup::elastic().nodes(4).run(|cluster| {
        let mut clients = [4, 4].map(|id| cluster.connect(id));
        begin(cluster);
        cluster.cut_one_way(1, 4);
        clients[0].send(&format!("INCR {LOW}"));
        clients[1].send_all(&["MULTI", &format!("INCR {HIGH}"), "EXEC"]);
        cluster.wait_for("the children serve", TIMEOUT, || {
            (partitions(cluster).len() == 2).then_some(())
        });
        cluster.reset(1, 4);
        cluster.heal();
        cluster.advance(seconds(15));
        assert_eq!(cluster.call(4, &format!("MGET {LOW} {HIGH}")), r#"["1" "1"]"#);
    });
}

/// No node leads the catalog or the parent for the 10 s for which a sealed partition remains.
#[test]
fn sealed_partition_is_deleted_although_leaders_keep_changing() {
    Setup::elastic().detects(Rule::DeletionsOutlastLeaders).run(|cluster| {
        split(cluster);
        let parent = partitions(cluster)[0];
        split(cluster);
        for node in [2, 3, 1, 2] {
            cluster.advance(seconds(3));
            for id in [cluster.map(1).catalog, parent] {
                cluster.call(node, &format!("CLUSTER TRANSFER {id} {node}"));
            }
        }
        cluster.wait_for("the parent is deleted", seconds(3), || {
            cluster.map(1).schema.extent(parent).is_none().then_some(())
        });
    });
}

/// The participant on node 4 returns long after the primary has split, and asks for the outcome.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn transaction_that_committed_before_a_split_is_not_aborted_afterwards() {
    let tables = "tables: [{ index: 1, replicas: 1, placement: single, partitions: 4 }]";
    Setup::elastic().nodes(4).with(tables).detects(Rule::SealedPartitionsKeepOutcomes).run(
        |cluster| {
            cluster.admin("moves pause");
            split(cluster);
            let map = cluster.map(1);
            let (_, slots) = map
                .schema
                .slots_of(1)
                .into_iter()
                .find(|(id, _)| map.placement.holds(*id, NodeId(4)))
                .unwrap();
            let key = (0..)
                .map(|number| format!("key:{number}"))
                .find(|key| slots.contains(slot_of(key.as_bytes()).0))
                .unwrap();
            cluster.kill_at(4, Point::OutcomeReceived, 0);
            assert_eq!(
                cluster.connect(1).exec(&[
                    &format!("SET {LOW} v"),
                    "SELECT 1",
                    &format!("SET {key} v")
                ]),
                "[OK OK OK]"
            );
            cluster.wait_stopped(4);
            split(cluster);
            cluster.advance(seconds(20));
            cluster.start(4);
            assert_eq!(cluster.connect_to_table(4, 1).call(&format!("GET {key}")), r#""v""#);
        },
    );
}

/// The survivor has both seals, only that of the half which it leads, or none.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn unsafe_recovery_in_the_middle_of_a_merge_keeps_all_keys() {
    for (survivor, cuts) in [(3, &[][..]), (3, &[(2, 3)]), (2, &[(3, 2)]), (3, &[(1, 3), (2, 3)])] {
        for delay in [0, 200] {
            Setup::elastic().run(|cluster| {
                let (keys, lost) = (fill(cluster, 50, 1), [1, 5 - survivor]);
                split_away(cluster);
                begin(cluster);
                cluster.pause_at(1, Point::Sealing);
                cluster.cut_only(cuts);
                cluster.resume(1);
                (cuts.len() < 2).then(|| cluster.pause_at(survivor, Point::Inheriting));
                cluster.resume(survivor);
                cluster.advance(ms(delay));
                cluster.kill_all(&[1, 2, 3]);
                lost.iter().for_each(|id| cluster.lose_disk(*id));
                cluster.heal();
                // The first recovery skips the child unless the survivor's files prove the seal.
                for _ in 0..2 {
                    cluster.kill(survivor);
                    cluster.disk(survivor).clear_failures();
                    MountedDisk::mount(cluster.disk(survivor));
                    force_new_cluster(
                        &cluster.config(survivor),
                        NodeId(survivor),
                        &lost.map(NodeId),
                        "recovery",
                        Millis(0),
                        NEWEST,
                        &mut |_, _| {},
                    )
                    .unwrap();
                    cluster.launch(survivor);
                    cluster.advance(seconds(5));
                }
                assert_present(cluster, survivor, &keys);
                cluster.kill(survivor);
                cluster.start_all();
                cluster.wait_for("the parents are deleted", TIMEOUT, || {
                    let map = cluster.map(survivor);
                    map.placement.partitions().all(|id| map.is_serving(id)).then_some(())
                });
                assert_present(cluster, 1, &keys);
            });
        }
    }
}

#[test]
fn migrate_survives_a_split_while_it_waits_for_its_target() {
    Setup::elastic().nodes(4).run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("SET moved v"), "OK");
        cluster.pause(4);
        client.send("MIGRATE node4 7001 moved 1 10000 REPLACE");
        begin(cluster);
        cluster.wait_for("the children serve", TIMEOUT, || {
            (partitions(cluster).len() == 2).then_some(())
        });
        cluster.resume(4);
        assert_eq!(client.reply(), "OK");
        assert_eq!(
            client.pipeline(&["EXISTS moved", "SELECT 1", "EXISTS moved"]),
            ["0", "OK", "1"]
        );
    });
}

#[test]
fn status_counts_the_replicas_of_a_sealed_catalog() {
    Setup::elastic().run(|cluster| {
        split(cluster);
        cluster.kill(3);
        cluster.advance(seconds(2));
        let statuses: Vec<_> =
            (1..=3).map(|id| StatusPage::parse(&cluster.status(id)?.to_string()).ok()).collect();
        let members: Vec<_> = (1..).zip(statuses.iter().map(Option::as_ref)).collect();
        let health = StatusPage::assess(&members).unwrap();
        assert!(health.under_replicated.contains(&cluster.map(1).catalog.0), "{health:?}");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn series_of_splits_does_not_extend_the_wait_for_a_lost_partition() {
    Setup::elastic()
        .nodes(4)
        .with("tables: [{ index: 1, replicas: 1, placement: single, partitions: 4 }]")
        .run(|cluster| {
            cluster.admin("moves pause");
            cluster.kill(4);
            let moves = (0..200).map(|key| format!("MOVE {key} 1"));
            let transaction = ["MULTI".to_owned()].into_iter().chain(moves).collect();
            for (queued, last) in [(Vec::new(), "FLUSHALL"), (transaction, "EXEC")] {
                let mut client = cluster.connect(1);
                client.pipeline(&queued);
                let deadline = cluster.now() + seconds(12);
                client.send(last);
                while client.reply_within(seconds(1)).is_none() {
                    assert!(cluster.now() < deadline);
                    split(cluster);
                }
            }
        });
}

/// The backup begins after the children have been planned, or only just before the seal.
#[test]
fn late_backup_delays_a_split_or_learns_that_it_must_start_again() {
    for is_too_late in [false, true] {
        Setup::elastic().run(|cluster| {
            let mut client = cluster.connect(1);
            begin(cluster);
            if is_too_late {
                cluster.pause_at(1, Point::Sealing);
                cluster.resume(1);
            } else {
                cluster.impose(3, Condition::SlowDisk);
                cluster.wait_for("the children are planned", TIMEOUT, || {
                    (cluster.map(1).placement.len() == 3).then_some(())
                });
            }
            let reply = client.query(&["CLUSTER", "BACKUP", "00000000000000a1"]);
            let token = text(&elements(&elements(&reply)[0])[0]);
            cluster.advance(seconds(8));
            let piece = client.call(&format!("CLUSTER IMAGE 0 {token} 0"));
            assert!(
                piece.starts_with(if is_too_late { "-NOSNAPSHOT" } else { "\"QRBK" }),
                "{piece}"
            );
        });
    }
}
