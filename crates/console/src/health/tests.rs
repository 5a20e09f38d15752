//! Tests of the health sentence, one situation at a time.

use super::*;
use crate::layout::ReplicationKind::{Eventual, Failover, Strong};
use crate::layout::{ReplicaPlace, ReplicationKind};
use crate::status::{FollowerStatus, PeerReplicaStatus, ReplicaStatus};

/// A cluster in which each table has one range per node.
#[derive(Clone)]
struct Fixture {
    layout: Vec<TableLayout>,
    nodes: Vec<NodeObservation>,
}

impl Fixture {
    /// Creates a healthy cluster. Each table is given as its kind, replicas and use of a disk.
    fn new(nodes: u16, tables: &[(ReplicationKind, u16, bool)]) -> Fixture {
        let up = |id| NodeObservation { id, condition: NodeCondition::Up, ..Default::default() };
        let mut fixture = Fixture { layout: Vec::new(), nodes: (1..=nodes).map(up).collect() };
        for (table, &(kind, replicas, is_on_disk)) in (0_u8..).zip(tables) {
            let is_eventual = matches!(kind, Eventual { .. });
            let place = |range: u16, copy: u16| ReplicaPlace {
                partition: u32::from(
                    u16::from(table) * 100 + range + if is_eventual { copy * 10 } else { 0 },
                ),
                node: (range + copy) % nodes + 1,
            };
            let range = |range| (0..replicas).map(|copy| place(range, copy)).collect();
            let ranges: Vec<Vec<ReplicaPlace>> = (0..nodes).map(range).collect();
            for range in &ranges {
                for place in range {
                    let voters = range.iter().filter(|one| one.partition == place.partition);
                    let voters = voters.map(|one| one.node).collect();
                    let replica =
                        ReplicaStatus { id: place.partition, voters, ..Default::default() };
                    fixture.node(place.node).replicas.push(replica);
                }
            }
            let (tables, replicas) = (vec![table], replicas as u8);
            fixture.layout.push(TableLayout { tables, kind, is_on_disk, replicas, ranges });
        }
        fixture.elect()
    }

    fn node(&mut self, id: u16) -> &mut NodeObservation {
        &mut self.nodes[usize::from(id) - 1]
    }

    fn replicas(&mut self) -> impl Iterator<Item = &mut ReplicaStatus> {
        self.nodes.iter_mut().flat_map(|node| &mut node.replicas)
    }

    /// Makes the first reachable voter the leader of each partition that has a majority.
    fn elect(mut self) -> Fixture {
        for node in &mut self.nodes {
            for replica in &mut node.replicas {
                let mut near = replica.voters.clone();
                near.retain(|voter| !node.unreachable.contains(voter));
                replica.leader = (near.len() > replica.voters.len() / 2).then(|| near[0]);
                replica.serving = replica.leader == Some(node.id);
                let others =
                    replica.voters.iter().filter(|one| replica.serving && **one != node.id);
                let follower =
                    |node: &u16| FollowerStatus { node: *node, active: true, ..Default::default() };
                replica.followers = others.map(follower).collect();
            }
        }
        self
    }

    /// Removes a node's report, without any other node noticing.
    fn silence(mut self, id: u16) -> Fixture {
        *self.node(id) = NodeObservation { id, ..Default::default() };
        self
    }

    fn kill(mut self, id: u16) -> Fixture {
        self.nodes.iter_mut().for_each(|node| node.unreachable.push(id));
        self.silence(id)
    }

    fn cut(mut self, one: u16, other: u16) -> Fixture {
        self.node(one).unreachable.push(other);
        self.node(other).unreachable.push(one);
        self
    }

    fn follower(mut self, id: u16, change: fn(&mut FollowerStatus)) -> Fixture {
        let followers = self.replicas().flat_map(|replica| &mut replica.followers);
        followers.filter(|one| one.node == id).for_each(change);
        self
    }

    fn health(&self) -> ClusterHealth {
        assess(&self.layout, &self.nodes)
    }

    #[track_caller]
    fn says(&self, sentence: &str) {
        let health = self.health();
        assert_eq!(health.sentence, sentence);
        assert!(sentence.starts_with(&format!("{:?}: ", health.level)));
        assert_eq!(health.data_at_risk, sentence.contains("at risk, because"));
    }
}

const ANY: ReplicationKind = Eventual { read: 1, write: 1 };

fn three() -> Fixture {
    Fixture::new(3, &[(Strong, 3, true)])
}

#[test]
fn standalone_node_is_healthy_without_a_margin() {
    Fixture::new(1, &[(Strong, 1, true)]).says(
        "Healthy: the only node is up; each key has a single copy, on disk; no node may fail.",
    );
    Fixture::new(1, &[(Strong, 1, false)]).says(
        "Healthy: the only node is up; each key has a single copy, in memory; no node may fail.",
    );
}

#[test]
fn failed_node_causes_an_election_and_uses_up_the_margin() {
    three().says("Healthy: all 3 nodes are up; no data is at risk; 1 node may fail.");
    let electing = three().kill(3);
    electing.says(
        "Unavailable: node 3 is down, and 1 partition cannot be served; no data is at risk; no \
         more nodes may fail.",
    );
    let health = electing.health();
    assert_eq!((health.unavailable, health.under_replicated), (vec![2], vec![0, 1]));
    electing.elect().says("Degraded: node 3 is down; no data is at risk; no more nodes may fail.");
}

#[test]
fn observer_in_a_minority_does_not_claim_that_the_others_are_down() {
    let sentence = "Unavailable: nodes 2-3 are down or cut off from here, and 3 partitions cannot \
        be served; data is at risk, because recent writes may exist only on missing nodes; no more \
        nodes may fail.";
    // Node 1 still considers itself the leader of a partition at first.
    three().kill(2).kill(3).says(sentence);
    three().kill(2).kill(3).elect().says(sentence);
}

#[test]
fn missing_report_of_a_running_node_is_no_outage() {
    Fixture::new(3, &[(Strong, 3, true), (Strong, 1, true)]).silence(3).says(
        "Degraded: node 3 is not responding; no replicated data is at risk, but each key of table \
         1 has a single copy, on disk; no more nodes may fail.",
    );
}

#[test]
fn broken_links_are_named() {
    three().cut(1, 3).cut(2, 3).elect().says(
        "Degraded: node 3 is cut off from other nodes; no data is at risk; no node may fail.",
    );
    three().cut(1, 3).says(
        "Degraded: nodes 1, 3 are cut off from other nodes; no data is at risk; no node may fail.",
    );
}

#[test]
fn link_between_followers_is_part_of_the_margin() {
    // Node 1 leads every partition and reaches both followers, but they cannot replace it.
    let mut cluster = three();
    cluster.replicas().for_each(|replica| replica.voters.sort_unstable());
    cluster.elect().cut(2, 3).says(
        "Degraded: nodes 2-3 are cut off from other nodes; no data is at risk; no node may fail.",
    );
}

#[test]
fn eventual_quorum_needs_links() {
    let cluster = Fixture::new(3, &[(Eventual { read: 2, write: 2 }, 3, true)]).cut(1, 2).cut(1, 3);
    assert_eq!((cluster.health().level, cluster.health().may_fail), (HealthLevel::Degraded, 0));
    assert_eq!(cluster.cut(2, 3).health().level, HealthLevel::Unavailable);
}

#[test]
fn unreplicated_table_has_its_own_margin() {
    let cluster = Fixture::new(3, &[(Strong, 3, true), (Strong, 1, false)]);
    cluster.says(
        "Healthy: all 3 nodes are up; no replicated data is at risk, but each key of table 1 has \
         a single copy, in memory; no node may fail (1 for table 0).",
    );
    assert_eq!(cluster.health().may_fail, 0);
    cluster.kill(3).elect().says(
        "Unavailable: node 3 is down, and 1 partition of table 1 cannot be served; data is at \
         risk, because some keys of table 1 were only in a missing node's memory; no more nodes \
         may fail.",
    );
}

#[test]
fn replicas_that_are_about_to_be_removed_give_no_margin() {
    let mut cluster = Fixture::new(5, &[(Strong, 5, true)]);
    for (replicas, margin) in [(5, 2), (3, 1), (1, 0)] {
        cluster.layout[0].replicas = replicas;
        assert_eq!(cluster.health().may_fail, margin);
    }
}

#[test]
fn cache_with_failover_stays_available() {
    let cluster = Fixture::new(3, &[(Strong, 3, true), (Failover, 3, false)]);
    assert_eq!(cluster.health().may_fail, 1);
    cluster.kill(3).elect().says(
        "Degraded: node 3 is down; no replicated data is at risk, but each key of table 1 has a \
         single copy, in memory; no more nodes may fail.",
    );
}

#[test]
fn mixed_replica_counts_are_listed_by_table() {
    let cluster = Fixture::new(5, &[(Strong, 3, true), (Strong, 5, true)]);
    cluster
        .says("Healthy: all 5 nodes are up; no data is at risk; 1 node may fail (2 for table 1).");
    cluster.kill(1).elect().says(
        "Degraded: node 1 is down; no data is at risk; no more nodes may fail (1 for table 1).",
    );
}

#[test]
fn eventual_table_depends_on_its_quorums() {
    let any = Fixture::new(3, &[(ANY, 3, true)]);
    any.says("Healthy: all 3 nodes are up; no data is at risk; 2 nodes may fail.");
    any.clone().kill(3).says(
        "Degraded: node 3 is down; data is at risk, because recent writes may exist only on \
         missing nodes; 1 more node may fail.",
    );
    Fixture::new(3, &[(Eventual { read: 2, write: 2 }, 3, true)])
        .kill(3)
        .says("Degraded: node 3 is down; no data is at risk; no more nodes may fail.");
    let lagging = |nodes: &[u16]| {
        let mut cluster = any.clone();
        let peers = nodes.iter().map(|node| PeerReplicaStatus {
            node: Some(*node),
            lag_ms: 9_000,
            ..Default::default()
        });
        cluster.node(1).replicas[0].peer_replicas = peers.collect();
        cluster
    };
    lagging(&[2]).says("Degraded: node 2 is catching up; no data is at risk; 2 nodes may fail.");
    assert!(lagging(&[2, 3]).health().data_at_risk);
    let mut emptied = any.clone();
    emptied.node(2).replicas[0].rebuilding = true;
    emptied.says("Degraded: node 2 is catching up; no data is at risk; 1 node may fail.");
    // A write may have reached only the missing node and the lost disk.
    let mut emptied = Fixture::new(3, &[(Eventual { read: 1, write: 2 }, 3, true)]);
    emptied.node(2).replicas[0].rebuilding = true;
    assert!(emptied.kill(3).health().data_at_risk);
}

#[test]
fn replica_that_is_catching_up_does_not_count() {
    let sentence = "Degraded: node 2 is catching up; no data is at risk; no node may fail.";
    three().follower(2, |one| one.lag = 5_000).says(sentence);
    three().follower(2, |one| one.awaits_snapshot = true).says(sentence);
    three().follower(2, |one| (one.active, one.lag) = (false, 100)).says(sentence);
    let mut replaced = three();
    replaced.replicas().for_each(|replica| replica.learners = vec![2]);
    replaced.says(sentence);
    three().kill(3).elect().follower(2, |one| one.awaits_snapshot = true).says(
        "Degraded: node 3 is down, and node 2 is catching up; data is at risk, because some keys \
         have too few up-to-date copies; no more nodes may fail.",
    );
}

#[test]
fn empty_data_directory_is_not_a_copy() {
    let wipe = |mut cluster: Fixture, id| {
        cluster.node(id).replicas.iter_mut().for_each(|replica| replica.rebuilding = true);
        cluster
    };
    let leaderless = |mut cluster: Fixture| {
        cluster.replicas().for_each(|replica| (replica.serving, replica.leader) = (false, None));
        cluster
    };
    // The leaders still list the node as a voter.
    wipe(three(), 3).says("Degraded: node 3 is catching up; no data is at risk; no node may fail.");
    leaderless(wipe(three().kill(2), 3)).says(
        "Unavailable: node 2 is down, and 3 partitions cannot be served; data is at risk, because \
         recent writes may exist only on missing nodes; no more nodes may fail.",
    );
    assert!(leaderless(wipe(wipe(three(), 2), 3)).health().data_at_risk);
}

#[test]
fn entries_in_flight_are_not_lag() {
    assert_eq!(three().follower(2, |one| one.lag = 200).health().level, HealthLevel::Healthy);
    let between_heartbeats = three().follower(2, |one| (one.active, one.lag) = (false, 3));
    assert_eq!(between_heartbeats.health().level, HealthLevel::Healthy);
}

#[test]
fn starting_nodes_form_a_cluster_or_rejoin_it() {
    let mut cluster = three();
    cluster.node(1).condition = NodeCondition::Starting;
    cluster.says("Degraded: node 1 is starting; no data is at risk; no node may fail.");
    cluster.node(2).condition = NodeCondition::Starting;
    cluster.kill(3).says(
        "Forming: the cluster is waiting for node 3; it accepts no writes yet; no node may fail.",
    );
}

/// Checks the margin against its definition, for every set of failed nodes.
#[test]
fn margin_is_the_number_of_failures_without_an_outage() {
    let majority = Eventual { read: 1, write: 2 };
    for table in [(Strong, 3), (Strong, 5), (Failover, 3), (ANY, 3), (majority, 4), (Strong, 1)] {
        let health = |failed: u32| {
            let nodes = (1..=5).filter(|node| failed >> (node - 1) & 1 == 1);
            nodes.fold(Fixture::new(5, &[(table.0, table.1, true)]), Fixture::kill).elect().health()
        };
        let all: Vec<(u32, ClusterHealth)> = (0..32).map(|set| (set, health(set))).collect();
        for (failed, health) in all.iter().filter(|(_, health)| health.unavailable.is_empty()) {
            let outages = all.iter().filter(|(more, health)| {
                more & failed == *failed && health.level == HealthLevel::Unavailable
            });
            let least = outages.map(|(more, _)| (more & !failed).count_ones() as usize).min();
            assert_eq!(Some(health.may_fail + 1), least, "{table:?} {failed:05b}");
        }
    }
}

#[test]
fn only_replica_is_unavailable_while_its_handover_has_no_leader() {
    let mut fixture = Fixture::new(2, &[(Strong, 1, true)]);
    let source = &mut fixture.node(1).replicas[0];
    (source.voters, source.serving) = (vec![2], false);
    assert_eq!(fixture.health().unavailable, [0]);
    let destination = ReplicaStatus { serving: true, ..fixture.node(1).replicas[0].clone() };
    fixture.node(2).replicas.push(destination);
    assert_eq!(fixture.health().level, HealthLevel::Healthy);
}

#[test]
fn eventual_replica_that_does_not_exist_yet_is_not_a_copy() {
    let mut cluster = Fixture::new(3, &[(Eventual { read: 2, write: 2 }, 3, true)]);
    cluster.node(3).replicas.clear();
    cluster.says("Degraded: node 3 is catching up; no data is at risk; no node may fail.");
    let health = cluster.kill(2).health();
    assert_eq!((health.level, health.data_at_risk), (HealthLevel::Unavailable, true));
}

#[test]
fn eventual_replica_that_has_just_moved_still_counts() {
    let mut cluster = Fixture::new(4, &[(Eventual { read: 3, write: 3 }, 3, true)]);
    let moved = cluster.node(1).replicas.remove(0);
    cluster.node(4).replicas.push(moved);
    assert_eq!(cluster.health().level, HealthLevel::Healthy);
}

#[test]
fn link_to_a_removed_node_is_no_problem() {
    let mut cluster = three();
    cluster.node(1).unreachable.push(4);
    cluster.says("Healthy: all 3 nodes are up; no data is at risk; 1 node may fail.");
}
