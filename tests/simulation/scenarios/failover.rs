//! Leaders that are killed, paused or cut off.

use crate::scripted::{
    Client, Cluster, FAILOVER, LinkKind, Rule, Setup, is_failover_error, ms, seconds,
};
use quorate_transport::socket::network;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A fault duration that exceeds the election timeout, but not the link timeout of 2.8 s.
const PAST_AN_ELECTION: Duration = ms(1_500);

/// A fault duration that exceeds the link timeout.
const PAST_THE_LINK_TIMEOUT: Duration = ms(3_200);

/// The time for which a client writes after a fault, to measure the interruption.
const OBSERVATION: Duration = ms(2_500);

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn acknowledged_writes_survive_kills() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        for id in [1, 2, 3, 1] {
            writers.wait_for_acks(30);
            cluster.kill(id);
            writers.wait_for_acks(30);
            cluster.start(id);
        }
        writers.wait_for_acks(30);
        writers.audit();
    });
}

#[test]
fn acknowledged_writes_survive_pauses() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        for (id, pause) in (1..).zip([PAST_AN_ELECTION, PAST_THE_LINK_TIMEOUT, PAST_AN_ELECTION]) {
            writers.wait_for_acks(30);
            cluster.pause(id);
            cluster.advance(pause);
            cluster.resume(id);
        }
        writers.wait_for_acks(30);
        writers.audit();
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn acknowledged_writes_survive_killing_all_nodes() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        for _ in 0..2 {
            writers.wait_for_acks(50);
            cluster.kill_all(&[1, 2, 3]);
            cluster.start_all();
        }
        writers.wait_for_acks(30);
        writers.audit();
    });
}

#[test]
fn acknowledged_writes_survive_a_shutdown_of_all_nodes() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        writers.wait_for_acks(50);
        let begun = cluster.now();
        (1..=3).for_each(|id| cluster.terminate(id));
        (1..=3).for_each(|id| cluster.wait_stopped(id));
        assert!(cluster.now() - begun < seconds(15), "a shutdown has reached its time limit");
        cluster.start_all();
        writers.wait_for_acks(30);
        writers.audit();
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn acknowledged_writes_survive_network_partitions() {
    Setup::new().run(|cluster| {
        let writers = cluster.start_writers(&[1, 2, 3]);
        for (id, is_reset) in [(1, true), (2, false), (3, true)] {
            writers.wait_for_acks(30);
            cluster.isolate(&[id]);
            cluster.advance(PAST_AN_ELECTION);
            if is_reset {
                [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(a, b)| cluster.reset(a, b));
            }
            cluster.heal();
        }
        // Node 1 can send, but receives nothing.
        writers.wait_for_acks(30);
        cluster.cut_one_way(2, 1);
        cluster.cut_one_way(3, 1);
        cluster.advance(PAST_THE_LINK_TIMEOUT);
        cluster.heal();
        writers.wait_for_acks(30);
        // The node closes its connections when it learns that it was given up.
        cluster.advance(seconds(2));
        writers.audit();
    });
}

/// A resumed leader does not know that it was replaced, so it must confirm its leadership before it
/// replies.
#[test]
fn resumed_former_leader_serves_no_stale_reads() {
    Setup::new().ignoring_absences().run(|cluster| {
        for (leader, key) in (1..).zip(cluster.keys_everywhere("stale")) {
            assert_eq!(cluster.call(leader, &format!("SET {key} old")), "OK");
            let mut clients = [leader; 8].map(|id| cluster.connect(id));
            for client in &mut clients {
                assert_eq!(client.call(&format!("GET {key}")), "\"old\"");
            }
            cluster.pause(leader);
            let (deadline, mut other) = (cluster.now() + FAILOVER, cluster.connect(leader % 3 + 1));
            let write = format!("SET {key} newer");
            assert_eq!(cluster.retry_until(deadline, &mut other, &write), "OK");

            // The requests wait in the paused leader's sockets.
            let (readers, appenders) = clients.split_at_mut(4);
            readers.iter_mut().for_each(|client| client.send(&format!("GET {key}")));
            appenders.iter_mut().for_each(|client| client.send(&format!("APPEND {key} !")));
            cluster.advance(ms(50));
            cluster.resume(leader);
            for reply in readers.iter_mut().map(Client::reply) {
                assert!(reply.starts_with("\"newer") || is_failover_error(&reply), "{reply}");
            }
            for reply in appenders.iter_mut().map(Client::reply) {
                let is_after = reply.parse().is_ok_and(|length: usize| length > "newer".len());
                assert!(is_after || is_failover_error(&reply), "{reply}");
            }
            cluster.wait_ready(leader);
        }
    });
}

#[test]
fn followers_that_campaign_together_do_not_split_the_vote() {
    campaign_together(Setup::new(), ms(200));
}

/// A follower's next attempt to campaign is due before the responses to its last one arrive.
#[test]
fn vote_does_not_split_on_a_slow_link() {
    campaign_together(Setup::new().timing(|timing| timing.latency = ms(30)), ms(350));
}

/// Holds back the pre-votes of both followers with a short cut, so that they arrive together. Expects
/// new leaders within `limit`, which is too short for a second election.
fn campaign_together(setup: Setup, limit: Duration) {
    setup.detects(Rule::CrossedPreVotesHaveOneWinner).run(move |cluster| {
        let keys = cluster.keys_on(1, "tie", 10);
        cluster.wait_quiescent();
        cluster.pause(1);
        let suspects = |id| cluster.log(id).contains("node 1 is not responding");
        cluster.step_until("node 1 is suspected", || suspects(2) || suspects(3));
        cluster.cut(2, 3);
        // Long enough for both followers to have their turns, but too short for a suspicion.
        cluster.advance(ms(350));
        cluster.heal();
        cluster.advance(limit);
        for key in keys {
            assert!(matches!(cluster.leader_of(&key, 2), Some(2 | 3)), "{key} has no new leader");
        }
    });
}

/// An isolated leader keeps its clients. Its lease expires before a new leader is elected.
#[test]
fn isolated_leader_neither_serves_nor_acknowledges() {
    Setup::new().run(|cluster| {
        let key = cluster.key_on(1, "cut");
        let [mut reader, mut writer, mut outside] = [1, 1, 2].map(|id| cluster.connect(id));
        assert_eq!(writer.call(&format!("SET {key} 0")), "OK");
        assert_eq!(reader.call(&format!("GET {key}")), "\"0\"");
        cluster.isolate(&[1]);
        let deadline = cluster.now() + FAILOVER;
        writer.send(&format!("SET {{{key}}}:other x"));
        assert_eq!(cluster.retry_until(deadline, &mut outside, &format!("SET {key} 1")), "OK");

        let reply = reader.call(&format!("GET {key}"));
        assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
        assert!(is_failover_error(&writer.reply()));
        cluster.heal();
        // The node has disconnected its clients, because it had no quorum.
        let (deadline, mut reader) = (cluster.now() + FAILOVER, cluster.connect(1));
        assert_eq!(cluster.retry_until(deadline, &mut reader, &format!("GET {key}")), "\"1\"");
    });
}

/// A leader does not commit a request that its sender has abandoned and sent to the next leader.
#[test]
fn write_does_not_take_effect_again_when_its_first_leader_resumes() {
    Setup::new().run(|cluster| {
        for (leader, key) in (1..=2).zip(cluster.keys_everywhere("final")) {
            assert_eq!(cluster.call(3, &format!("SET {key} 0")), "OK");
            let mut clients = [3; 8].map(|id| cluster.connect(id));
            cluster.pause(leader);
            // These requests wait in the paused leader's sockets.
            clients.iter_mut().for_each(|client| client.send(&format!("INCR {key}")));
            let mut replies = clients.each_mut().map(Client::reply);
            replies.sort();
            assert_eq!(replies, ["1", "2", "3", "4", "5", "6", "7", "8"]);
            let value = cluster.call(3, &format!("GET {key}"));
            assert_eq!(value, "\"8\"");

            cluster.resume(leader);
            cluster.advance(ms(500));
            assert_eq!(cluster.call(leader, &format!("GET {key}")), value);
        }
    });
}

/// No request wakes the groups, so only the failure detector can start the elections.
#[test]
fn quiescent_groups_replace_a_paused_leader() {
    Setup::new().with("partitions: 12").run(|cluster| {
        let key = cluster.key_on(1, "idle");
        cluster.wait_quiescent();
        cluster.pause(1);
        let leader = || cluster.leader_of(&key, 2);
        cluster.wait_for("another node leads", FAILOVER, || leader().filter(|id| *id != 1));
        cluster.resume(1);
        // Leadership returns after 5 s of connection and a probe, one partition at a time.
        cluster.wait_for("node 1 leads again", seconds(8), || leader().filter(|id| *id == 1));
        cluster.wait_quiescent();
    });
}

/// Asserts that a fault at a leader interrupts the writes through a healthy node for at most
/// `limit`. The fault strikes the first node while all groups are quiescent, and then the last node
/// while it serves writes.
fn assert_interruption(setup: Setup, limit: Duration, inject: fn(&Cluster, u16)) {
    setup.run(|cluster| {
        let last = *cluster.ids().last().unwrap();
        let mut client = cluster.connect(last / 2 + 1);
        for (victim, is_quiescent) in [(1, true), (last, false)] {
            let write = format!("SET {} x", cluster.key_on(victim, "gap"));
            assert_eq!(client.call(&write), "OK");
            if is_quiescent {
                cluster.wait_quiescent();
            }
            inject(cluster, victim);
            let (mut written_at, end) = (cluster.now(), cluster.now() + OBSERVATION);
            while written_at < end {
                assert_eq!(cluster.retry_until(written_at + limit, &mut client, &write), "OK");
                written_at = cluster.now();
                cluster.advance(ms(20));
            }
            cluster.heal();
            cluster.resume(victim);
            cluster.start_all();
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_a_leader_is_killed() {
    assert_interruption(Setup::new(), FAILOVER, Cluster::kill);
}

/// The interruption is shorter than any election, because the leader transfers its leaderships.
#[test]
fn shutdown_of_a_leader_hardly_interrupts_writes() {
    assert_interruption(Setup::new(), ms(200), Cluster::terminate);
}

#[test]
fn writes_resume_in_a_second_after_a_leader_is_paused() {
    assert_interruption(Setup::new(), FAILOVER, Cluster::pause);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_a_leader_is_isolated() {
    assert_interruption(Setup::new(), FAILOVER, |cluster, leader| cluster.isolate(&[leader]));
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_a_leaders_inbound_links_are_cut() {
    assert_interruption(Setup::new(), FAILOVER, |cluster, leader| {
        peers(leader).for_each(|peer| cluster.cut_one_way(peer, leader));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_a_leaders_outbound_links_are_cut() {
    assert_interruption(Setup::new(), FAILOVER, |cluster, leader| {
        peers(leader).for_each(|peer| cluster.cut_one_way(leader, peer));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_a_leaders_data_connections_stall() {
    assert_interruption(Setup::new(), FAILOVER, |cluster, leader| {
        peers(leader).for_each(|peer| cluster.stall(leader, peer, LinkKind::Data));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn writes_resume_in_a_second_after_five_nodes_split_two_to_three() {
    let setup = Setup::new().nodes(5).with("partitions: 10");
    let setup = setup.class("{ mode: strong, replicas: 5, durability: sync }");
    assert_interruption(setup, FAILOVER, |cluster, leader| {
        cluster.isolate(if leader == 1 { &[1, 2] } else { &[4, 5] });
    });
}

/// TCP retransmits a lost packet after 200 ms, and after another 400 ms if it is lost again. Until
/// then it holds back all later bytes. Here each path loses a tenth of the writer's packets.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn packet_loss_interrupts_writes_for_at_most_three_seconds() {
    assert_interruption(Setup::new(), seconds(3), |cluster, _| {
        for (from, to) in (1..=3).flat_map(|from| peers(from).map(move |to| (from, to))) {
            let [from, to] = [from, to].map(|id| cluster.machine(id).address);
            let mut rng = fastrand::Rng::new();
            cluster.spawn(async move {
                let end = Instant::now() + OBSERVATION;
                while Instant::now() < end {
                    if rng.u8(..10) == 0 {
                        network::with(|network| network.set_cut(from, to, true));
                        sleep(ms(if rng.u8(..10) == 0 { 600 } else { 200 })).await;
                        network::with(|network| network.set_cut(from, to, false));
                    }
                    sleep(ms(20)).await;
                }
            });
        }
    });
}

/// Returns the other nodes of a cluster of three.
fn peers(id: u16) -> impl Iterator<Item = u16> {
    (1..=3).filter(move |other| *other != id)
}
