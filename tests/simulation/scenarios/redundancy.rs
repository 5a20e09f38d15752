//! Changes of the replica count and repairs. None may leave a partition weaker than both its old
//! and its new configuration.

use super::membership::{few_partitions, file, map, parse_map, wait_balanced, wait_healthy};
use super::moves::fill_with_large_values;
use super::traffic::{Traffic, assert_filled, fill};
use crate::scripted::{Cluster, Condition, Rule, Setup, TIMEOUT, ms, seconds};
use quorate_base::ids::NodeId;
use quorate_cluster::placement::{Assignment, MovePhase};

/// Calls `check` with the voters of each partition every 20 ms, until all partitions have
/// `replicas`.
#[track_caller]
fn watch_growth(cluster: &Cluster, replicas: usize, check: impl Fn(&[NodeId])) {
    let deadline = cluster.now() + TIMEOUT;
    loop {
        let placement = parse_map(&map(cluster, 1)).placement;
        placement.iter().for_each(|(_, one)| check(&one.replicas));
        if placement.iter().all(|(_, one)| one.replicas.len() == replicas) {
            return;
        }
        assert!(cluster.now() < deadline, "the partitions do not grow");
        cluster.advance(ms(20));
    }
}

/// Node 3 responds to its peers, but cannot store its copies.
#[test]
fn replica_count_falls_while_a_node_is_empty() {
    Setup::new().with("partitions: 6").run(|cluster| {
        fill(cluster, 1, 0);
        cluster.lose_disk(3);
        cluster.launch(3);
        cluster.step_until("node 3 serves", || cluster.machine(3).is_serving());
        cluster.impose(3, Condition::HungDisk);
        cluster.set_yaml(&file(cluster, &[1, 2, 3], "defaults: { replicas: 1 }"));
        cluster.admin("apply --force");
        cluster.advance(seconds(4));
        assert_filled(cluster, 1, 0);

        cluster.lift(3, Condition::HungDisk);
        wait_balanced(cluster, &[1, 2, 3], 1);
        assert_filled(cluster, 3, 0);
    });
}

/// The leaders have not noticed yet that a minority of the nodes is gone.
#[test]
fn replica_count_falls_just_after_nodes_have_failed() {
    for (nodes, lost, replicas) in [(3, &[3][..], 1), (5, &[4, 5], 3)] {
        let class = if nodes == 3 { "{ replicas: 3 }" } else { "{ replicas: 5 }" };
        let setup = Setup::new().nodes(nodes).class(class).with("partitions: 10");
        setup.detects(Rule::NewVotersRespondFirst).run(|cluster| {
            fill(cluster, 1, 0);
            for partition in 0..10 {
                cluster.call(1, &format!("CLUSTER TRANSFER {partition} 1"));
            }
            cluster.advance(seconds(2));
            cluster.isolate(lost);
            let change = format!(r#"CLUSTER RECONFIGURE [{{"set_replicas":[0,{replicas}]}}]"#);
            let reply = cluster.call(1, &change);
            assert!(!reply.starts_with('-'), "{reply}");
            cluster.advance(seconds(4));
            assert_filled(cluster, 1, 0);

            cluster.heal();
            wait_balanced(cluster, &cluster.ids(), replicas);
            assert_filled(cluster, 3, 0);
        });
    }
}

/// The new replica has caught up, and its leader has not noticed yet that it is gone.
#[test]
fn sole_replica_does_not_move_to_a_node_that_has_just_failed() {
    let setup = Setup::new().nodes(1).class("{ replicas: 1 }").with("partitions: 2");
    setup.detects(Rule::NewVotersRespondFirst).run(|cluster| {
        fill(cluster, 1, 0);
        cluster.launch_joining(2, 1);
        let is_switching = |one: &Assignment| {
            one.moving.as_ref().is_some_and(|moving| moving.phase == MovePhase::Switch)
        };
        let deadline = cluster.now() + TIMEOUT;
        while !parse_map(&map(cluster, 1)).placement.iter().any(|(_, one)| is_switching(one)) {
            assert!(cluster.now() < deadline, "no move begins");
        }
        cluster.isolate(&[2]);
        cluster.advance(seconds(4));
        assert_filled(cluster, 1, 0);

        cluster.heal();
        wait_balanced(cluster, &[1, 2], 1);
    });
}

#[test]
fn growth_from_one_node_survives_the_loss_of_a_new_disk() {
    for lost in [2, 3] {
        few_partitions().nodes(1).run(|cluster| {
            (2..=3).for_each(|id| drop(cluster.machine(id)));
            fill(cluster, 1, 0);
            cluster.set_yaml(&file(cluster, &[1, 2, 3], "defaults: { replicas: 3 }"));
            cluster.admin("apply");
            (2..=3).for_each(|id| cluster.launch(id));
            cluster.step_until("a new node votes", || cluster.log(1).contains("are now voters"));
            cluster.lose_disk(lost);
            cluster.advance(seconds(2));
            assert_filled(cluster, 1, 0);

            cluster.launch(lost);
            watch_growth(cluster, 3, |voters| assert_ne!(voters.len(), 2));
        });
    }
}

/// Two nodes cannot hold three replicas, and the only one must not move to node 2 for balance.
#[test]
fn growth_from_one_node_survives_a_lost_disk_before_the_third_node_joins() {
    few_partitions().nodes(1).run(|cluster| {
        (2..=3).for_each(|id| drop(cluster.machine(id)));
        fill(cluster, 1, 0);
        cluster.set_yaml(&file(cluster, &[1, 2, 3], "defaults: { replicas: 3 }"));
        cluster.admin("apply");
        cluster.launch(2);
        cluster.advance(seconds(10));
        cluster.lose_disk(2);
        cluster.advance(seconds(2));
        assert_filled(cluster, 1, 0);

        (2..=3).for_each(|id| cluster.launch(id));
        watch_growth(cluster, 3, |voters| assert_ne!(voters.len(), 2));
        assert_filled(cluster, 3, 0);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn new_table_survives_the_loss_of_a_disk_at_any_step() {
    for delay in [100, 300, 600, 1_000, 1_500, 2_500] {
        few_partitions().run(|cluster| {
            let tables = "tables: [{ index: 1, durability: interval }]";
            cluster.set_yaml_of(2, &cluster.yaml());
            cluster.set_yaml(&file(cluster, &[1, 2, 3], tables));
            cluster.after(ms(delay), |cluster| {
                cluster.lose_disk(2);
                cluster.launch(2);
            });
            let _ = cluster.try_admin("apply");
            cluster.advance(ms(delay));
            cluster.wait_for("the table is added", 2 * TIMEOUT, || cluster.try_admin("apply").ok());
            wait_healthy(cluster);
            fill(cluster, 3, 1);
            assert_eq!(cluster.call(1, "FLUSHALL"), "OK");
        });
    }
}

#[test]
fn growth_to_five_replicas_never_depends_on_one_zone() {
    few_partitions().nodes(6).zones(&["a", "a", "b", "b", "c", "c"]).run(|cluster| {
        cluster.set_yaml(&file(cluster, &[1, 2, 3, 4, 5, 6], "defaults: { replicas: 5 }"));
        cluster.admin("apply");
        watch_growth(cluster, 5, |voters| {
            for zone in 1..=3 {
                let others = voters.iter().filter(|node| node.0.div_ceil(2) != zone);
                assert!(2 * others.count() > voters.len(), "{voters:?} need zone {zone}");
            }
        });
    });
}

/// At the configured rate, one copy of the 8 MB would take two minutes.
#[test]
fn repair_finishes_although_writes_exceed_the_rate_limit() {
    let log = "replication: { segment: 1MiB, snapshot_after: 3MiB, retain: 1MiB }";
    Setup::new().with("partitions: 1\nmoves: { rate: 64KiB }").with(log).run(|cluster| {
        fill_with_large_values(cluster);
        cluster.admin("snapshot");
        cluster.lose_disk(3);
        let (traffic, value) = (Traffic::new(cluster), "y".repeat(20_000));
        traffic.repeat(1, 0, async move |client, round| {
            client.call(&format!("SETRANGE large:{} 0 {value}", round % 80)).await.unwrap();
        });
        cluster.launch(3);
        cluster.wait_for("the repair ends", seconds(10), || cluster.try_admin("status").ok());
        traffic.stop();
    });
}

/// At the limited rate, the copies would take minutes.
#[test]
fn move_ignores_the_rate_limit_once_a_replica_fails() {
    let setup = Setup::new().nodes(5).with("partitions: 1\nmoves: { rate: 64KiB }");
    setup.run(|cluster| {
        fill_with_large_values(cluster);
        cluster.admin("snapshot");
        let assignment = || parse_map(&map(cluster, 1)).placement.iter().next().unwrap().1.clone();
        let follower = assignment().replicas[2].0;
        let settings = "defaults: { replicas: 5 }\nmoves: { rate: 64KiB }";
        cluster.set_yaml(&file(cluster, &[1, 2, 3, 4, 5], settings));
        cluster.admin("apply");
        cluster.advance(seconds(3));
        assert!(assignment().moving.is_some_and(|moving| !moving.is_repair));
        cluster.kill(follower);
        cluster.wait_for("the copies end", seconds(10), || {
            (assignment().replicas.len() == 5).then_some(())
        });
        cluster.launch(follower);
    });
}
