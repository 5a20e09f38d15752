//! Replicas that campaign at the same time.

use super::*;

/// Makes two nodes campaign, and delivers their pre-votes. The responses are still in flight.
fn cross_pre_votes(cluster: &mut Cluster, nodes: [u16; 2]) {
    for node in nodes {
        cluster[node].campaign();
        cluster.drive_all(node);
    }
    for (from, pre_vote) in std::mem::take(&mut cluster.sent) {
        cluster.deliver(from, &pre_vote);
    }
}

/// Isolates the leader, and tells the other nodes that it is dead.
fn kill_leader(cluster: &mut Cluster, leader: u16) {
    cluster.isolate(leader);
    for replica in cluster.replicas.values_mut() {
        replica.group.leader_is_dead(NodeId(leader));
    }
}

#[test]
fn replica_that_has_yielded_waits_until_the_next_term() {
    let mut cluster = Cluster::with_leader(3);
    kill_leader(&mut cluster, 1);
    cross_pre_votes(&mut cluster, [2, 3]);
    cluster[3].campaign();
    cluster.run_until_idle();
    assert!(cluster[2].is_serving());

    kill_leader(&mut cluster, 2);
    cluster[3].campaign();
    assert_eq!(cluster[3].role(), Role::Candidate);
}

#[test]
fn replica_yields_again_after_the_old_leader_has_returned() {
    let mut cluster = Cluster::with_leader(3);
    for _ in 0..2 {
        kill_leader(&mut cluster, 1);
        cross_pre_votes(&mut cluster, [2, 3]);
        assert_eq!([cluster[2].role(), cluster[3].role()], [Role::Candidate, Role::Follower]);

        // The responses are lost, so the term stays the same.
        cluster.isolate(3);
        cluster.run_until_idle();
        cluster.heal();
        cluster.run(2 * cluster[3].election_timeout_ms());
        assert_eq!(cluster.leader(), Some(1));
    }
}

#[test]
fn newer_log_wins_against_a_lower_id() {
    let mut cluster = Cluster::with_leader(3);
    cluster.cut.insert((1, 2));
    cluster[1].propose(Bytes::from_static(b"a")).unwrap();
    cluster.run_until_idle();
    kill_leader(&mut cluster, 1);
    cross_pre_votes(&mut cluster, [2, 3]);
    assert_eq!([cluster[2].role(), cluster[3].role()], [Role::Follower, Role::Candidate]);
    cluster.run_until_idle();
    assert!(cluster[3].is_serving());
}

#[test]
fn rival_that_cannot_receive_delays_the_election_only_once() {
    let mut cluster = Cluster::with_leader(5);
    kill_leader(&mut cluster, 1);
    cluster.cut.extend([(3, 2), (4, 2), (5, 2)]);
    cross_pre_votes(&mut cluster, [2, 3]);
    cluster.run_until_idle();
    assert_eq!(cluster[3].role(), Role::Follower);

    cluster.mono += cluster[3].election_timeout_ms();
    let now = at(cluster.mono);
    cluster[3].tick(now);
    cross_pre_votes(&mut cluster, [2, 3]);
    cluster.run_until_idle();
    assert!(cluster[3].is_serving());
}
