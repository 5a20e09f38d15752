//! Tests with faulty clocks: ahead, behind, stepped while a node runs, and frozen while its machine
//! is suspended.
//!
//! A small preloaded C library (`clock.c`) shifts a node's clocks. If there is no C compiler to
//! build it, these tests print a notice and pass.

use crate::faults::{assert_all_writable, wait_for_progress};
use crate::harness::{Clock, Cluster, TIMEOUT, dial, eventually, read_some};
use crate::load::{Load, Progress};
use std::io::Write;
use std::time::Instant;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

/// A TTL, in milliseconds, that is too long to expire during a test.
const LONG_MS: u64 = 600_000;

/// Asserts that a TTL of `LONG_MS`, with `left` ms remaining, has counted down by about the time
/// since `begun`. The tolerance is 10% for clock adjustment, plus `slack_ms` for calls and
/// elections.
fn assert_ttl_elapsed(left: u64, begun: Instant, slack_ms: u64) {
    let passed = begun.elapsed().as_millis() as u64;
    let lived = LONG_MS - left;
    assert!(lived + slack_ms >= passed * 9 / 10, "the TTL fell by {lived} ms in {passed} ms");
    assert!(lived <= passed * 11 / 10 + slack_ms, "the TTL fell by {lived} ms in {passed} ms");
}

/// Checks that a suspended leader serves no stale reads.
///
/// The leader is paused until a new leader has overwritten its keys. It resumes with reads waiting
/// in its sockets. The clocks that `frozen_clock` sets back have missed the pause, so by them its
/// lease is still valid.
fn check_frozen_leader(frozen_clock: impl Fn(i64) -> Clock) {
    let Some(mut cluster) = Cluster::start_with_clocks([0, 0, 0]) else { return };
    let keys = cluster.keys_on(1, "frozen", 8);
    let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
    for key in &keys {
        assert_eq!(one.call(&format!("SET {key} old")), "OK");
    }
    let mut readers: Vec<_> = (0..8).map(|_| dial(cluster.ports(1).client)).collect();
    // Renew the leases, and make reads the last traffic before the pause.
    for key in keys.iter().cycle().take(100) {
        assert_eq!(one.call(&format!("GET {key}")), "\"old\"");
    }
    cluster.pause(1);
    // Wait for a complete stop, so that the next requests are answered only after the resume.
    let node = cluster.process(1);
    eventually("every thread has stopped", TIMEOUT, || node.is_stopped().then_some(()));
    let stopped = Instant::now();
    for (reader, key) in readers.iter_mut().zip(&keys) {
        writeln!(reader, "GET {key}\r").expect("a request is buffered");
    }
    for key in &keys {
        eventually(&format!("{key} has another leader"), TIMEOUT, || {
            (two.call(&format!("SET {key} new")) == "OK").then_some(())
        });
    }
    // The offset is less than the total length of the pause, so no clock goes backwards.
    cluster.set_clock(1, frozen_clock(-(stopped.elapsed().as_millis() as i64)));
    cluster.resume(1);
    for (reader, key) in readers.iter_mut().zip(&keys) {
        let reply = read_some(reader);
        assert!(!reply.contains("old"), "{key}: {reply:?} long after it was written");
    }
}

#[test]
fn a_lease_counts_the_time_in_which_the_machine_was_suspended() {
    check_frozen_leader(|ms| Clock { monotonic: ms, ..Clock::default() });
}

#[test]
fn a_lease_does_not_outlive_the_pause_of_a_virtual_machine() {
    check_frozen_leader(|ms| Clock { monotonic: ms, boottime: ms, ..Clock::default() });
}

/// Checks that an abandoned write does not take effect after a read has missed it.
///
/// A node is paused. Another node sends it writes and abandons them with `UNKNOWN`, and then
/// clients send it reads. The paused node resumes with clocks that have missed the pause.
fn check_abandoned_writes(frozen_clock: impl Fn(i64) -> Clock) {
    let Some(mut cluster) = Cluster::start_in_memory_with_clocks([0, 0, 0]) else { return };
    let keys = cluster.keys_on(2, "late", 40);
    let mut one = cluster.connect(1);
    assert_eq!(one.call(&format!("APPEND {} x", keys[0])), "1");
    assert_eq!(one.call(&format!("DEL {}", keys[0])), "1");
    let mut readers: Vec<_> = keys.iter().map(|_| dial(cluster.ports(2).client)).collect();
    cluster.pause(2);
    let node = cluster.process(2);
    eventually("every thread has stopped", TIMEOUT, || node.is_stopped().then_some(()));
    let stopped = Instant::now();
    let writes: Vec<String> = keys.iter().map(|key| format!("APPEND {key} x")).collect();
    let written = one.pipeline(&writes);
    assert!(written.iter().all(|reply| reply.starts_with("-UNKNOWN")), "{written:?}");
    for (reader, key) in readers.iter_mut().zip(&keys) {
        writeln!(reader, "GET {key}\r").expect("a request is buffered");
    }
    cluster.set_clock(2, frozen_clock(-(stopped.elapsed().as_millis() as i64)));
    cluster.resume(2);
    let read: Vec<String> = readers.iter_mut().map(read_some).collect();
    // By now, the buffered writes have been processed or were dropped with the old link.
    cluster.wait_ready(2);
    eventually("node 2 serves reads again", TIMEOUT, || {
        (one.call(&format!("EXISTS {}", keys[0])).len() == 1).then_some(())
    });
    let mut two = cluster.connect(2);
    for (key, read) in keys.iter().zip(&read) {
        let later = two.call(&format!("GET {key}"));
        assert!(read != "$-1\r\n" || later == "nil", "{key} was read as {read:?}, then as {later}");
    }
}

#[test]
fn writes_abandoned_during_a_suspend_are_not_executed_later() {
    check_abandoned_writes(|ms| Clock { monotonic: ms, ..Clock::default() });
}

#[test]
fn writes_abandoned_during_a_vm_pause_are_not_executed_later() {
    check_abandoned_writes(|ms| Clock { monotonic: ms, boottime: ms, ..Clock::default() });
}

/// The next leader's clock is one minute behind the first leader's.
#[test]
fn ttls_keep_counting_after_failover_from_a_clock_ahead() {
    let Some(mut cluster) = Cluster::start_with_clocks([60_000, 0, 0]) else { return };
    let (long, short) = (cluster.key_on(1, "long"), cluster.key_on(1, "short"));
    let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
    assert_eq!(one.call(&format!("SET {long} x PX {LONG_MS}")), "OK");
    let begun = Instant::now();
    // This TTL is just long enough for the key to outlive its leader.
    assert_eq!(one.call(&format!("SET {short} x PX 3000")), "OK");
    cluster.kill(1);
    let left = eventually("the partition has another leader", TIMEOUT, || {
        two.call(&format!("PTTL {long}")).parse::<u64>().ok()
    });
    assert_ttl_elapsed(left, begun, 3_000);
    eventually("the key expires", TIMEOUT, || {
        (two.call(&format!("GET {short}")) == "nil").then_some(())
    });
    let left = two.call(&format!("PTTL {long}")).parse().expect("the key has not expired");
    assert_ttl_elapsed(left, begun, 3_000);
}

/// Two of three nodes restart, one with its clock a year ahead. That node can become leader with
/// the vote of the third node, whose clock has kept running.
#[test]
fn a_node_that_restarts_with_a_wrong_clock_expires_nothing() {
    let Some(mut cluster) = Cluster::start_with_clocks([0, 0, 0]) else { return };
    let keys = cluster.keys_everywhere("kept", 10);
    let mut one = cluster.connect(1);
    for key in &keys {
        assert_eq!(one.call(&format!("SET {key} x PX {LONG_MS}")), "OK");
    }
    let begun = Instant::now();
    cluster.kill(2);
    cluster.kill(3);
    cluster.set_clock(2, Clock { wall: YEAR_MS, ..Clock::default() });
    cluster.spawn(2);
    for node in [2, 3] {
        for key in &keys {
            let left = eventually("a leader is elected", TIMEOUT, || {
                let left = one.call(&format!("PTTL {key}"));
                assert_ne!(left, "-2", "{key} has expired");
                left.parse().ok()
            });
            assert_ttl_elapsed(left, begun, 3_000);
        }
        if node == 2 {
            cluster.spawn(3);
            cluster.wait_ready(3);
        }
    }
}

#[test]
fn clock_step_neither_expires_keys_nor_freezes_ttls() {
    let Some(cluster) = Cluster::start_with_clocks([0, 0, 0]) else { return };
    let (long, short) = (cluster.key_on(1, "long"), cluster.key_on(1, "short"));
    let mut two = cluster.connect(2);
    assert_eq!(two.call(&format!("SET {long} x PX {LONG_MS}")), "OK");
    let begun = Instant::now();
    for wall in [YEAR_MS, -YEAR_MS, 0] {
        cluster.set_clock(1, Clock { wall, ..Clock::default() });
        assert_eq!(two.call(&format!("SET {short} x PX 500")), "OK");
        let written = Instant::now();
        let exists = two.call(&format!("GET {short}")) == "\"x\"";
        assert!(exists || written.elapsed().as_millis() > 400, "the key expires promptly");
        eventually("the key expires", TIMEOUT, || {
            (two.call(&format!("GET {short}")) == "nil").then_some(())
        });
        let left = two.call(&format!("PTTL {long}")).parse().expect("the key has not expired");
        assert_ttl_elapsed(left, begun, 1_000);
    }
    cluster.wait_log(1, &["WARN", "wall clock", "jumped"]);
}

/// The coordinator's clock is 30 minutes ahead of the clocks of the keys' leaders.
#[test]
fn expiry_uses_the_clock_of_the_keys_leader() {
    const AHEAD_MS: i64 = 1_800_000;
    let Some(cluster) = Cluster::start_with_clocks([AHEAD_MS, 0, 0]) else { return };
    let [saved, from, to] =
        [(2, "kept"), (2, "from"), (3, "to")].map(|(n, p)| cluster.key_on(n, p));
    let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
    let begun = Instant::now();
    for key in [&saved, &from] {
        assert_eq!(two.call(&format!("SET {key} x PX {LONG_MS}")), "OK");
    }
    assert_eq!(one.call("MULTI"), "OK");
    for line in [format!("GET {saved}"), format!("PTTL {saved}"), format!("RENAME {from} {to}")] {
        assert_eq!(one.call(&line), "QUEUED");
    }
    let ended = one.call("EXEC");
    assert!(ended.starts_with("[\"x\" ") && ended.ends_with(" OK]"), "{ended}");
    let left = ended.split(' ').nth(1).and_then(|left| left.parse().ok()).expect("a time");
    assert_ttl_elapsed(left, begun, 1_000);
    // A key that is renamed to another leader's partition keeps its remaining TTL.
    let left = two.call(&format!("PTTL {to}")).parse().expect("the key has not expired");
    assert_ttl_elapsed(left, begun, 1_000);
    assert_eq!(one.call(&format!("MSETNX {saved} y {from} y")), "0");
    assert_eq!(two.call(&format!("GET {saved}")), "\"x\"");
    // A TTL set through the coordinator counts from the clock of the key's leader.
    assert_eq!(one.call("MULTI"), "OK");
    for line in [format!("PEXPIRE {saved} {LONG_MS}"), format!("RENAME {to} {from}")] {
        assert_eq!(one.call(&line), "QUEUED");
    }
    let begun = Instant::now();
    assert_eq!(one.call("EXEC"), "[1 OK]");
    let left = two.call(&format!("PTTL {saved}")).parse().expect("the key has not expired");
    assert_ttl_elapsed(left, begun, 1_000);
}

/// The killed node's clock was 30 minutes ahead, and the node was leader and coordinator for
/// transactions in flight.
#[test]
fn no_key_stays_locked_after_a_node_with_a_clock_ahead_dies() {
    const AHEAD_MS: i64 = 1_800_000;
    let Some(mut cluster) = Cluster::start_with_clocks([0, 0, AHEAD_MS]) else { return };
    let keys = cluster.keys_everywhere("ahead", 2);
    let progress = Progress::default();
    let load = Load { progress: &progress, written: &keys, read: &keys, victim: Some(3) };
    std::thread::scope(|scope| {
        let load = load.start(scope, &cluster);
        wait_for_progress(&progress, 50, 50);
        cluster.kill(3);
        load.finish();
    });
    assert_all_writable(&cluster, &[1, 2], &keys);
}

/// A node restarts with its clock a minute behind, and then an hour behind, as a machine without a
/// hardware clock might.
#[test]
fn a_node_that_comes_back_with_its_clock_behind_serves() {
    let Some(mut cluster) = Cluster::start_with_clocks([0, 0, 0]) else { return };
    for wall in [-60_000, -3_600_000] {
        cluster.kill(3);
        cluster.set_clock(3, Clock { wall, ..Clock::default() });
        cluster.spawn(3);
        cluster.wait_ready(3);
        assert_all_writable(&cluster, &[3], &cluster.keys_everywhere("behind", 1));
    }
}
