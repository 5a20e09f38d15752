//! Tests of idle groups, which send no heartbeats and rely on reports about nodes.

use super::*;

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

impl Cluster {
    fn quiescent() -> Cluster {
        let mut cluster = Cluster::formed();
        cluster.assert_falls_silent();
        cluster
    }

    /// Checks that all partitions become dormant, and then send nothing.
    fn assert_falls_silent(&mut self) {
        // Within 10 s, each new leader records its term for the comparison of replicas.
        self.run(13_000);
        let messages = self.messages;
        self.run(20_000);
        assert_eq!(self.messages, messages);
        assert!(self.buckets.values().all(|bucket| bucket.partitions.is_dormant()));
    }

    /// Appends an entry to partition 0 on node 1, and returns its index.
    fn append(&mut self) -> u64 {
        let partition = self.buckets.get_mut(&ONE).unwrap().partition_mut(PartitionId(0));
        let group = partition.unwrap().pipeline_mut().unwrap().group_mut();
        group.propose_empty().unwrap().index
    }

    /// Returns the applied index of partition 0 on a node.
    fn applied(&self, node: NodeId) -> u64 {
        let partition = self.buckets[&node].partition(PartitionId(0)).unwrap();
        partition.pipeline().unwrap().group().applied_index()
    }
}

#[test]
fn write_wakes_only_its_own_group() {
    let mut cluster = Cluster::quiescent();
    let (terms, index) = (cluster.terms(), cluster.append());
    cluster.run(200);
    for node in nodes() {
        assert_eq!(cluster.applied(node), index);
        assert_eq!(cluster.buckets[&node].partitions.active_ids(), [PartitionId(0)]);
    }
    cluster.assert_falls_silent();
    assert_eq!(cluster.terms(), terms);
}

#[test]
fn read_renews_the_expired_lease() {
    let mut cluster = Cluster::quiescent();
    let has_lease = |cluster: &mut Cluster| {
        let now = cluster.now();
        let partition = cluster.buckets.get_mut(&ONE).unwrap().partition_mut(PartitionId(0));
        partition.unwrap().pipeline_mut().unwrap().has_lease(now)
    };
    // The first request is lost, so only the heartbeats of a woken leader can confirm it.
    let followers = [TWO, THREE].map(|node| (node, cluster.buckets.remove(&node).unwrap()));
    assert!(!has_lease(&mut cluster));
    cluster.run_until_idle();
    cluster.buckets.extend(followers);
    cluster.run(150);
    assert!(has_lease(&mut cluster));
    cluster.assert_falls_silent();
}

#[test]
fn suspected_leader_is_replaced_without_a_second_timeout() {
    let mut cluster = Cluster::quiescent();
    let hung = cluster.buckets.remove(&ONE).unwrap();
    cluster.suspect(TWO, ONE);
    cluster.suspect(THREE, ONE);
    cluster.run(2 * CAMPAIGN_SLOT_MS + 50);
    assert_eq!(cluster.led(), [0, 3, 3]);
    cluster.assert_falls_silent();

    // The old leader noticed nothing, and learns of its successors only from their heartbeats.
    cluster.buckets.insert(ONE, hung);
    cluster.trust(TWO, ONE);
    cluster.trust(THREE, ONE);
    cluster.run(200);
    assert_eq!(cluster.led(), [0, 3, 3]);
    cluster.run(FAILBACK_AFTER_MS + 1_000);
    assert_eq!(cluster.led(), [2, 2, 2]);
    cluster.assert_falls_silent();
}

/// A node is suspected after at most two seconds, whatever the election timeout.
#[test]
fn long_election_timeout_outlasts_suspicion() {
    let mut cluster = Cluster::with_timeout(100);
    cluster.run(6_000);
    cluster.assert_falls_silent();
    cluster.buckets.remove(&ONE);
    cluster.suspect(TWO, ONE);
    cluster.suspect(THREE, ONE);
    cluster.run(3_000);
    assert_eq!(cluster.led(), [0, 2, 2]);
    cluster.run(6_000);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
}

#[test]
fn disconnected_leader_is_replaced() {
    let mut cluster = Cluster::quiescent();
    cluster.kill(ONE, false);
    cluster.run(2_500);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
    cluster.assert_falls_silent();
}

#[test]
fn leader_without_a_quorum_steps_down() {
    let mut cluster = Cluster::quiescent();
    cluster.kill(TWO, false);
    cluster.kill(THREE, false);
    cluster.run(1_500);
    assert_eq!(cluster.led(), [0, 0, 0]);
}

#[test]
fn follower_that_cannot_reach_its_leader_does_not_depose_it() {
    let mut cluster = Cluster::quiescent();
    let terms = cluster.terms();
    // Node 1 receives nothing, so the pre-votes of node 2 cannot wake it.
    cluster.unresponsive = Some(ONE);
    cluster.suspect(TWO, ONE);
    cluster.run(5_000);
    assert_eq!((cluster.led(), cluster.terms()), ([2, 2, 2], terms));
}

#[test]
fn follower_refuses_to_quiesce_under_a_suspected_leader() {
    let mut cluster = Cluster::formed();
    cluster.append();
    cluster.suspect(TWO, ONE);
    cluster.suspect(THREE, ONE);
    // Node 1 hangs after its invitation. Its followers get no further report about it.
    let has_invited = |cluster: &Cluster| {
        let partition = cluster.buckets[&ONE].partition(PartitionId(0)).unwrap();
        partition.pipeline().unwrap().group().is_quiescent()
    };
    while !has_invited(&cluster) {
        cluster.run(25);
    }
    cluster.buckets.remove(&ONE);
    cluster.run(2_500);
    assert_eq!(cluster.led().iter().sum::<usize>(), 6);
}

#[test]
fn reconnected_follower_catches_up_without_further_writes() {
    let mut cluster = Cluster::quiescent();
    let absent = cluster.kill(THREE, false).unwrap();
    let index = cluster.append();
    cluster.assert_falls_silent();
    cluster.buckets.insert(THREE, absent);
    cluster.link(ONE, THREE);
    cluster.link(TWO, THREE);
    cluster.run(300);
    assert_eq!(cluster.applied(THREE), index);
}
