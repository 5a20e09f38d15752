//! Tests that kill, pause and isolate leaders while clients record which writes were acknowledged.

use crate::audit::run_audited;
use crate::harness::network::Connection;
use crate::harness::{Client, Cluster, FAILBACK_TIMEOUT, Protocol, TIMEOUT, eventually};
use std::time::{Duration, Instant};

/// A fault duration that exceeds both the length of any election and the link timeout between
/// nodes.
const LONG: Duration = Duration::from_millis(4_000);

/// A fault duration that exceeds the election timeout but not the link timeout.
const PAST_AN_ELECTION: Duration = Duration::from_millis(1_500);

#[test]
fn acknowledged_writes_survive_kills() {
    let mut cluster = Cluster::start();
    run_audited(&mut cluster, "kill", |cluster, count| {
        for id in [1, 2, 3, 1] {
            count.wait_for_acks(100);
            cluster.kill(id);
            count.wait_for_acks(100);
            cluster.spawn(id);
            cluster.wait_ready(id);
        }
        count.wait_for_acks(100);
    });
    cluster.wait_idle();
}

#[test]
fn acknowledged_writes_survive_pauses() {
    let mut cluster = Cluster::start();
    run_audited(&mut cluster, "pause", |cluster, count| {
        for (id, pause) in [(1, PAST_AN_ELECTION), (2, LONG), (3, PAST_AN_ELECTION)] {
            count.wait_for_acks(100);
            cluster.pause(id);
            std::thread::sleep(pause);
            cluster.resume(id);
        }
        count.wait_for_acks(100);
    });
    cluster.wait_idle();
}

#[test]
fn acknowledged_writes_survive_killing_all_nodes() {
    let mut cluster = Cluster::start();
    run_audited(&mut cluster, "all", |cluster, count| {
        for _ in 0..2 {
            count.wait_for_acks(200);
            cluster.ids().for_each(|id| cluster.process(id).signal("KILL"));
            cluster.ids().for_each(|id| cluster.kill(id));
            cluster.start_all();
        }
        count.wait_for_acks(100);
    });
    cluster.wait_idle();
}

#[test]
fn acknowledged_writes_survive_a_clean_shutdown() {
    let mut cluster = Cluster::start();
    run_audited(&mut cluster, "stop", |cluster, count| {
        count.wait_for_acks(200);
        cluster.ids().for_each(|id| cluster.process(id).signal("TERM"));
        for id in cluster.ids() {
            let status = cluster.process(id).wait();
            assert_eq!(status.code(), Some(0), "node {id}: {status}");
            cluster.kill(id);
        }
        cluster.start_all();
        count.wait_for_acks(100);
    });
    cluster.wait_idle();
}

#[test]
fn acknowledged_writes_survive_network_partitions() {
    let mut cluster = Cluster::start_networked();
    run_audited(&mut cluster, "cut", |cluster, count| {
        for (id, reset) in [(1, true), (2, false), (3, true)] {
            count.wait_for_acks(100);
            cluster.network().isolate(id);
            std::thread::sleep(PAST_AN_ELECTION);
            if reset {
                cluster.network().reset();
            }
            cluster.network().heal();
        }
        // Cut one direction only: node 1 can send, but receives nothing.
        count.wait_for_acks(100);
        cluster.network().cut(2, 1, true);
        cluster.network().cut(3, 1, true);
        std::thread::sleep(LONG);
        cluster.network().heal();
        count.wait_for_acks(100);
    });
    cluster.wait_idle();
}

/// A resumed leader does not know that it was replaced, so it must confirm its leadership before it
/// replies.
#[test]
fn resumed_former_leader_serves_no_stale_reads() {
    let mut cluster = Cluster::start();
    for round in 0..3 {
        let key = cluster.key_on(1, &format!("stale:{round}"));
        let mut one = cluster.connect(1);
        assert_eq!(one.call(&format!("SET {key} old")), "OK");
        let leader = eventually("a leader is elected", TIMEOUT, || cluster.current_leader(&key, 2));
        let requester = leader % 3 + 1;
        // Connect before the pause, so that the paused leader's own Sessions handle the requests.
        let mut leader_clients: Vec<Client> = (0..8).map(|_| cluster.connect(leader)).collect();
        leader_clients
            .iter_mut()
            .for_each(|client| assert_eq!(client.call(&format!("GET {key}")), "\"old\""));
        cluster.pause(leader);
        let mut other = cluster.connect(requester);
        let value = format!("new:{round}");
        eventually("another node leads", TIMEOUT, || {
            (other.call(&format!("SET {key} {value}")) == "OK").then_some(())
        });
        // The requests wait in the paused leader's sockets.
        std::thread::scope(|scope| {
            let requests: Vec<_> = leader_clients
                .iter_mut()
                .enumerate()
                .map(|(n, client)| {
                    let line = match n % 2 {
                        0 => format!("GET {key}"),
                        _ => format!("APPEND {key} !"),
                    };
                    scope.spawn(move || (n, client.call(&line)))
                })
                .collect();
            std::thread::sleep(Duration::from_millis(50));
            cluster.resume(leader);
            for requests in requests {
                let (n, reply) = requests.join().expect("a client");
                let is_valid = match n % 2 {
                    0 => reply.starts_with(&format!("\"{value}")) || reply.starts_with('-'),
                    _ => {
                        reply.parse::<usize>().is_ok_and(|length| length > value.len())
                            || reply.starts_with('-')
                    }
                };
                assert!(is_valid, "the resumed node replied {reply}");
            }
        });
        cluster.wait_ready(leader);
    }
}

/// An isolated leader keeps its clients but loses its leadership. Its lease expires before a new
/// leader is elected.
#[test]
fn a_leader_that_is_cut_off_neither_serves_nor_acknowledges() {
    let cluster = Cluster::start_networked();
    let key = cluster.key_on(1, "cut");
    assert_eq!(cluster.connect(1).call(&format!("SET {key} 0")), "OK");
    let leader = eventually("a leader is elected", TIMEOUT, || cluster.current_leader(&key, 2));
    let mut inside = cluster.connect(leader);
    let mut outside = cluster.connect(leader % 3 + 1);
    cluster.network().isolate(leader);
    let cut = Instant::now();
    let stale = std::thread::scope(|scope| {
        // The majority elects a new leader and writes. The isolated leader may return the old value
        // until its lease expires, and then only errors.
        let key = &key;
        let reader = scope.spawn(move || {
            let mut seen = Vec::new();
            while cut.elapsed() < LONG {
                let sent_at = Instant::now();
                seen.push((sent_at, inside.call(&format!("GET {key}"))));
            }
            seen
        });
        let first = eventually("the majority accepts writes", TIMEOUT, || {
            (outside.call(&format!("SET {key} 1")) == "OK").then(Instant::now)
        });
        println!("acknowledged by the majority {:?} after the cut", first - cut);
        let seen = reader.join().expect("a reader");
        let late = seen.into_iter().filter(|(sent_at, reply)| *sent_at > first && reply == "\"0\"");
        late.collect::<Vec<_>>()
    });
    assert!(stale.is_empty(), "{} stale reads", stale.len());
    cluster.network().heal();
    let mut healed =
        Client::connect(cluster.ports(leader).client, Protocol::Resp2).expect("served");
    eventually("the isolated node serves requests again", TIMEOUT, || {
        (healed.call(&format!("GET {key}")) == "\"1\"").then_some(())
    });
}

/// Runs `rounds` rounds in which `inject` stops a leader while a client keeps writing. Returns the
/// longest interval between successful writes in each round, sorted.
fn gaps(rounds: usize, mut inject: impl FnMut(&mut Cluster, u16)) -> Vec<Duration> {
    let mut cluster = Cluster::start();
    let mut gaps = Vec::new();
    for round in 0..rounds {
        let key = cluster.key_on(1 + (round % 3) as u16, "gap");
        let mut client = cluster.connect(1);
        eventually("the key is written", TIMEOUT, || {
            (client.call(&format!("SET {key} x")) == "OK").then_some(())
        });
        let victim = eventually("a leader is elected", TIMEOUT, || cluster.current_leader(&key, 1));
        let mut client = cluster.connect(victim % 3 + 1);
        assert_eq!(client.call(&format!("SET {key} x")), "OK");
        let begun = Instant::now();
        inject(&mut cluster, victim);
        let mut last = begun;
        let mut gap = Duration::ZERO;
        // Keep writing until the new leader has served the client for a while.
        while begun.elapsed() < Duration::from_millis(2_500) || gap.is_zero() {
            if client.call(&format!("SET {key} x")) == "OK" {
                gap = gap.max(last.elapsed());
                last = Instant::now();
            }
            assert!(begun.elapsed() < TIMEOUT, "no write for {TIMEOUT:?}");
        }
        gaps.push(gap);
        let _ = cluster.process(victim).wait();
        cluster.kill(victim);
        cluster.start_all();
    }
    gaps.sort_unstable();
    gaps
}

#[test]
fn leader_crash_interrupts_writes_for_less_than_three_seconds() {
    let rounds = if std::env::var_os("QUORATE_FAULT_SECONDS").is_some() { 20 } else { 5 };
    let gaps = gaps(rounds, |cluster, victim| cluster.process(victim).signal("KILL"));
    println!("gaps over {rounds} kills: median {:?}, {gaps:?}", gaps[rounds / 2]);
    assert!(gaps[rounds - 1] < Duration::from_secs(3), "{gaps:?}");
}

#[test]
fn leader_shutdown_interrupts_writes_only_briefly() {
    let rounds = if std::env::var_os("QUORATE_FAULT_SECONDS").is_some() { 20 } else { 3 };
    let gaps = gaps(rounds, |cluster, victim| cluster.process(victim).signal("TERM"));
    println!("gaps over {rounds} stops: median {:?}, {gaps:?}", gaps[rounds / 2]);
    // The gap is shorter than any election, which shows that leadership was transferred.
    assert!(gaps[rounds / 2] < Duration::from_millis(500), "{gaps:?}");
    assert!(gaps[rounds - 1] < Duration::from_secs(3), "{gaps:?}");
}

/// Measures how long writes through a healthy node fail after `inject` injects a fault at their
/// leader. `repair` removes the fault after each round. Every second fault strikes while all groups are
/// quiescent. The results are printed, because they depend on the machine.
fn gaps_at_healthy_nodes(
    label: &str,
    start: impl Fn() -> Cluster,
    mut inject: impl FnMut(&mut Cluster, u16),
    mut repair: impl FnMut(&mut Cluster, u16),
) {
    let rounds = if std::env::var_os("QUORATE_FAULT_SECONDS").is_some() { 20 } else { 2 };
    let mut cluster = start();
    let mut gaps = Vec::new();
    let (mut unknown, mut refused) = (0, 0);
    let last_node = *cluster.ids().end();
    for round in 0..rounds {
        let victim = 1 + (round % 3) as u16;
        let healthy = if victim == last_node { 1 } else { last_node };
        let key = cluster.key_led_by(victim, &format!("gap{round}"));
        let mut client = cluster.connect(healthy);
        eventually("the key is written", TIMEOUT, || {
            (client.call(&format!("SET {key} x")) == "OK").then_some(())
        });
        if round % 2 == 0 {
            cluster.wait_quiescent();
        }
        let begun = Instant::now();
        inject(&mut cluster, victim);
        let (mut last, mut gap) = (begun, Duration::ZERO);
        while begun.elapsed() < Duration::from_millis(2_500) || gap.is_zero() {
            let reply = client.call(&format!("SET {key} x"));
            match reply.split(' ').next() {
                Some("OK") => {
                    gap = gap.max(last.elapsed());
                    last = Instant::now();
                }
                Some("-UNKNOWN") => unknown += 1,
                Some("-TRYAGAIN" | "-CLUSTERDOWN") => refused += 1,
                _ => panic!("{label}: {reply}"),
            }
            assert!(begun.elapsed() < TIMEOUT, "{label}: no write for {TIMEOUT:?}");
        }
        gaps.push(gap.max(last.elapsed()));
        repair(&mut cluster, victim);
        cluster.start_all();
    }
    gaps.sort_unstable();
    println!(
        "gaps, {label}, {rounds} rounds: median {:?}, longest {:?}, {unknown} unknown, {refused} \
         refused, {gaps:?}",
        gaps[gaps.len() / 2],
        gaps[gaps.len() - 1]
    );
    assert!(gaps[gaps.len() - 1] < TIMEOUT / 2, "{label}: {gaps:?}");
}

#[test]
fn gaps_after_a_pause_of_a_leader() {
    gaps_at_healthy_nodes("pause", Cluster::start, Cluster::pause, Cluster::resume);
}

#[test]
fn gaps_after_a_leader_is_isolated() {
    gaps_at_healthy_nodes(
        "isolate",
        Cluster::start_networked,
        |cluster, victim| cluster.network().isolate(victim),
        |cluster, _| cluster.network().heal(),
    );
}

#[test]
fn gaps_after_a_leaders_inbound_links_are_cut() {
    gaps_at_healthy_nodes(
        "one-way cut into the leader",
        Cluster::start_networked,
        |cluster, victim| {
            let others = cluster.ids().filter(|id| *id != victim);
            others.for_each(|other| cluster.network().cut(other, victim, true));
        },
        |cluster, _| cluster.network().heal(),
    );
}

#[test]
fn gaps_after_a_leaders_outbound_links_are_cut() {
    gaps_at_healthy_nodes(
        "one-way cut out of the leader",
        Cluster::start_networked,
        |cluster, victim| {
            let others = cluster.ids().filter(|id| *id != victim);
            others.for_each(|other| cluster.network().cut(victim, other, true));
        },
        |cluster, _| cluster.network().heal(),
    );
}

#[test]
fn gaps_after_a_leaders_data_connections_stall() {
    let stall = |cluster: &mut Cluster, victim, is_stalled| {
        for other in cluster.ids().filter(|id| *id != victim) {
            cluster.network().stall(victim, other, Connection::Data, is_stalled);
        }
    };
    gaps_at_healthy_nodes(
        "stalled data connections",
        Cluster::start_networked,
        |cluster, victim| stall(cluster, victim, true),
        |cluster, victim| stall(cluster, victim, false),
    );
}

/// No request wakes the groups, so only the failure detector can start the elections.
#[test]
fn quiescent_groups_replace_a_paused_leader() {
    let mut cluster = Cluster::start();
    let key = cluster.key_led_by(1, "idle");
    cluster.wait_quiescent();
    cluster.pause(1);
    eventually("another node leads", TIMEOUT, || {
        cluster.current_leader(&key, 2).filter(|leader| *leader != 1)
    });
    cluster.resume(1);
    eventually("leadership returns", FAILBACK_TIMEOUT, || {
        cluster.current_leader(&key, 2).filter(|leader| *leader == 1)
    });
    cluster.wait_quiescent();
}

#[test]
fn gaps_after_five_nodes_split_two_to_three() {
    const FIVE_COPIES: &str = "{ mode: strong, replicas: 5, durability: sync }";
    gaps_at_healthy_nodes(
        "halves",
        || Cluster::start_networked_of(5, FIVE_COPIES),
        |cluster, victim| {
            let beside = [0, 2, 1, 4][usize::from(victim)];
            for inside in [victim, beside] {
                for outside in cluster.ids().filter(|id| ![victim, beside].contains(id)) {
                    cluster.network().cut(inside, outside, true);
                    cluster.network().cut(outside, inside, true);
                }
            }
        },
        |cluster, _| cluster.network().heal(),
    );
}

#[test]
fn gaps_while_packets_are_lost() {
    gaps_at_healthy_nodes(
        "a tenth of all packets lost",
        Cluster::start_networked,
        |cluster, _| cluster.network().set_packet_loss(10),
        |cluster, _| cluster.network().set_packet_loss(0),
    );
}

/// Once a node replies `UNKNOWN`, the write has either taken effect or never will. A leader does
/// not commit a request that its sender has abandoned.
#[test]
fn write_does_not_take_effect_after_its_unknown_reply() {
    let mut cluster = Cluster::start();
    for round in 0..2 {
        let key = cluster.key_on(1 + round % 3, &format!("final{round}"));
        let mut client = cluster.connect(1);
        eventually("the key is written", TIMEOUT, || {
            (client.call(&format!("SET {key} 0")) == "OK").then_some(())
        });
        let victim = eventually("a leader is elected", TIMEOUT, || cluster.current_leader(&key, 1));
        let healthy = victim % 3 + 1;
        let mut clients: Vec<Client> = (0..8).map(|_| cluster.connect(healthy)).collect();
        cluster.pause(victim);
        // These requests wait in the sockets of the paused leader.
        let replies: Vec<String> = std::thread::scope(|scope| {
            let requests: Vec<_> = clients
                .iter_mut()
                .map(|client| scope.spawn(|| client.call(&format!("INCR {key}"))))
                .collect();
            requests.into_iter().map(|requests| requests.join().expect("a client")).collect()
        });
        let mut reader = cluster.connect(healthy);
        let read = eventually("the key is read", TIMEOUT, || {
            reader.call(&format!("GET {key}")).trim_matches('"').parse::<usize>().ok()
        });
        cluster.resume(victim);
        cluster.wait_ready(victim);
        let later: usize = eventually("the key is read again", TIMEOUT, || {
            cluster.connect(victim).call(&format!("GET {key}")).trim_matches('"').parse().ok()
        });
        assert_eq!(read, later, "executed after an UNKNOWN reply: {replies:?}");
        let done = replies.iter().filter(|reply| reply.parse::<usize>().is_ok()).count();
        assert!(read >= done, "{read} of {done} acknowledged: {replies:?}");
    }
}
