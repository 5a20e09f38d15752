//! The follower that a quorum does not need.

use super::*;

/// Proposes an entry on node 1, and runs until the cluster is idle. Returns the nodes whose appends
/// were spare.
fn write(cluster: &mut Cluster) -> Vec<u16> {
    cluster[1].propose(Bytes::from_static(b"a")).unwrap();
    cluster.drive_all(1);
    let spare = cluster.sent.iter().filter(|(_, envelope)| envelope.is_spare);
    let spare = spare.map(|(_, envelope)| envelope.to.node().0).collect();
    cluster.run_until_idle();
    spare
}

#[test]
fn slowest_of_three_replicas_is_spare_unless_it_leads() {
    let mut cluster = Cluster::with_leader(3);
    for (slow, spare) in [(2, &[2][..]), (3, &[3]), (1, &[])] {
        cluster.replica(slow).disk_stalled = true;
        write(&mut cluster);
        cluster.mono += 2;
        assert_eq!(write(&mut cluster), spare);
        cluster.replica(slow).disk_stalled = false;
        cluster.replica(slow).sync();
        cluster.run_until_idle();
    }
    // The leader has caught up, but counts as slow until one of its syncs is on time.
    assert_eq!([write(&mut cluster).len(), write(&mut cluster).len()], [0, 1]);
}

#[test]
fn groups_of_other_sizes_have_no_spare_follower() {
    for nodes in [2, 5] {
        let mut cluster = Cluster::with_leader(nodes);
        cluster.replica(2).disk_stalled = true;
        assert!([write(&mut cluster), write(&mut cluster)].concat().is_empty());
    }
}

#[test]
fn pre_vote_of_the_spare_follower_elects_the_other_at_once() {
    let mut cluster = Cluster::with_leader(3);
    cluster.cut.insert((1, 2));
    write(&mut cluster);
    cluster.isolate(1);
    assert!(cluster[2].leader_is_dead(NodeId(1)) && cluster[3].leader_is_dead(NodeId(1)));
    cluster[2].campaign();
    cluster.run_until_idle();
    assert!(cluster[3].is_serving());
}

#[test]
fn entries_that_are_synced_together_get_one_acknowledgement() {
    let mut cluster = Cluster::with_leader(2);
    cluster.replica(2).disk_stalled = true;
    (0..3).for_each(|_| drop(write(&mut cluster)));
    cluster.replica(2).sync();
    cluster.drive_all(2);
    assert_eq!(cluster.sent.len(), 1);
    cluster.run_until_idle();
    assert_eq!(cluster.data(1).len(), 3);
}
