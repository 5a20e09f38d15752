//! Moves of replicas between nodes, including scenarios in which other Raft systems have failed.

use super::*;

/// Creates a replica that knows no configuration, and adds it as a learner through `leader`.
fn add_learner(cluster: &mut Cluster, leader: u16, node: u16, generation: u32) -> ReplicaId {
    let id = ReplicaId::new(NodeId(node), generation);
    cluster.add(node, GroupConfig::new(id, Vec::new(), 1));
    assert!(cluster[leader].change(MemberChange::AddLearner(id)).is_some());
    cluster.run(300);
    id
}

/// Sends the leader's snapshot to the replica that is waiting for one.
fn send_snapshot(cluster: &mut Cluster, leader: u16) {
    let meta = cluster[leader].snapshot_meta().unwrap();
    cluster[leader].offer_snapshot(meta, Bytes::new());
    cluster.run(300);
    let (_, outgoing) = cluster.snapshots.pop().unwrap();
    let mono = cluster.mono;
    cluster[outgoing.to.node().0].step(&outgoing.message, at(mono)).unwrap();
    cluster[leader].report_snapshot(outgoing.to, true);
    cluster.run(300);
}

/// Copies the group to `to`, and proposes that the new replica replaces the one on `from`.
fn begin_switch(cluster: &mut Cluster, leader: u16, from: u16, to: u16) -> ReplicaId {
    let new = add_learner(cluster, leader, to, 5);
    send_snapshot(cluster, leader);
    assert!(cluster[leader].has_caught_up(new));
    assert!(
        cluster[leader]
            .change(MemberChange::Switch { old: vec![replica_id(from)], new: vec![new] })
            .is_some()
    );
    new
}

#[test]
fn replica_without_a_configuration_starts_from_a_snapshot() {
    let mut cluster = Cluster::with_leader(3);
    write(&mut cluster, 1, b"a");
    let new = add_learner(&mut cluster, 1, 4, 5);
    assert!(cluster.wants_snapshot.contains(&new));
    assert_eq!(cluster[4].applied_index(), 0);
    send_snapshot(&mut cluster, 1);
    write(&mut cluster, 1, b"b");
    cluster.restart(4);
    cluster.run(300);
    assert_eq!(cluster[4].members(), cluster[1].members());
    assert_eq!(cluster.data(4), [b"b"]);
}

/// In TiKV, a node forgot that its replica had been removed, and then voted for an isolated one.
#[test]
fn removed_replica_does_not_revive_to_elect_an_isolated_one() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    cluster.isolate(2);
    begin_switch(&mut cluster, 1, 3, 4);
    cluster.run(300);
    write(&mut cluster, 1, b"a");
    let empty = add_learner(&mut cluster, 1, 3, 9);
    assert!(cluster[1].change(MemberChange::Remove(empty)).is_some());
    cluster.run(300);
    // Node 2 still believes that nodes 1, 2 and 3 vote. It now reaches only node 3.
    cluster.heal();
    cluster.cut.extend([(1, 2), (2, 1), (4, 2), (2, 4)]);
    cluster.is_damaged = true;
    assert!(!cluster.run_until(5_000, |cluster| cluster[2].role() == Role::Leader));
    cluster.heal();
    cluster.run(1_000);
    assert_eq!(cluster.data(2), [b"a"]);
}

/// In RedisRaft, an isolated leader removed the other members and continued alone.
#[test]
fn isolated_leader_cannot_shrink_its_quorum() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    cluster.isolate(1);
    for node in [2, 3] {
        cluster[1].change(MemberChange::Remove(replica_id(node)));
        cluster.run(100);
    }
    cluster[1].propose(Bytes::from_static(b"lost"));
    cluster.run(3_000);
    assert_eq!((cluster[1].members().voters.len(), cluster.data(1).len()), (3, 0));
    assert!(cluster.leader().is_some_and(|leader| leader != 1));
}

/// In etcd, a group stayed in the joint configuration if its leader changed at this point.
#[test]
fn successor_leaves_the_joint_configuration_of_a_move() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    let new = begin_switch(&mut cluster, 1, 3, 4);
    cluster.deliver_until(|cluster| cluster[1].members().is_joint());
    cluster.isolate(1);
    let members = Members::of([replica_id(1), replica_id(2), new]);
    assert!(cluster.run_until(5_000, |cluster| *cluster[2].members() == members));
}

/// In Redpanda, such a partition could be left without a leader.
#[test]
fn sole_replica_moves_although_its_node_dies_after_the_handover() {
    let mut cluster = Cluster::with_leader(1);
    write(&mut cluster, 1, b"a");
    let new = begin_switch(&mut cluster, 1, 1, 2);
    cluster.run(1_000);
    assert!(cluster[1].is_serving() && cluster[1].members().is_joint());
    assert!(cluster[1].knows_members(new) && cluster[1].transfer(new));
    cluster.deliver_until(|cluster| !cluster[2].members().is_joint());
    cluster.isolate(1);
    cluster.run(3_000);
    assert!(cluster[2].is_serving());
    assert_eq!(cluster[2].members(), &Members::of([new]));
}

/// In CockroachDB, the partition stalled until the snapshot had arrived.
#[test]
fn leadership_is_not_transferred_to_a_replica_that_needs_a_snapshot() {
    let mut cluster = behind();
    assert!(!cluster[1].transfer(replica_id(3)));
    write(&mut cluster, 1, b"c");
    assert!(cluster[1].transfer(replica_id(2)));
}

#[test]
fn transfer_during_a_membership_change_needs_no_timeout() {
    let mut cluster = Cluster::with_leader(3);
    cluster.run(300);
    let learner = ReplicaId::new(NodeId(4), 5);
    assert!(cluster[1].change(MemberChange::AddLearner(learner)).is_some());
    let index = cluster[1].last_index();
    cluster.deliver_until(|cluster| cluster[1].commit_index() >= index);
    assert!(cluster[1].transfer(replica_id(2)));
    cluster.drive_all(1);
    // Node 2 receives the commit index and the request to campaign together.
    while let Some((from, envelope)) = cluster.sent.pop_front() {
        cluster.deliver(from, &envelope);
    }
    assert!(cluster.run_until(50, |cluster| cluster[2].is_serving()));
}
