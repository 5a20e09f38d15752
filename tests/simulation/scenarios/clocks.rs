//! Clocks that are ahead, behind, stepped while a node runs, or frozen with their machine.

use crate::scripted::{Client, Cluster, Condition, FAILOVER, IN_MEMORY, Rule, Setup, ms};
use quorate_consensus::GroupRule;
use std::time::Duration;

const MINUTE_MS: i64 = 60_000;
const YEAR_MS: i64 = 365 * 24 * 60 * MINUTE_MS;

/// A TTL that is too long to expire during a scenario, in ms.
const LONG_MS: u64 = 600_000;

/// The error of a TTL that is due to the delays of requests and replies.
const DELAYS: Duration = ms(25);

/// The error after a failover, in which the new leader may advance its clock by 100 ms.
const AFTER_FAILOVER: Duration = ms(125);

/// The error after a step of the wall clock. The limit of a tenth applies to windows of 1 s, so a
/// step can move a partition clock from 100 ms ahead to 100 ms behind within one window.
const AFTER_STEP: Duration = ms(225);

/// Asserts that `reply`, the `PTTL` of a key that got [`LONG_MS`] at `set_at`, has counted down by
/// the elapsed time. Partition clocks may deviate by a tenth of that time.
#[track_caller]
fn assert_ttl(cluster: &Cluster, reply: &str, set_at: Duration, slack: Duration) {
    let counted = ms(LONG_MS - reply.parse::<u64>().expect("the key has not expired"));
    let elapsed = cluster.now() - set_at;
    let error = counted.abs_diff(elapsed);
    assert!(error <= elapsed / 10 + slack, "the TTL fell by {counted:?} in {elapsed:?}");
}

/// Starts all nodes, one of them with its wall clock ahead.
fn start_with_clock_ahead(cluster: &Cluster, id: u16, ahead_ms: i64) {
    cluster.shift_clock(id, ahead_ms);
    cluster.start_all();
}

/// A suspended machine's monotonic clock counts the pause, because it is `CLOCK_BOOTTIME`.
const SUSPENDED: &[Condition] = &[Condition::Paused];

/// A paused virtual machine misses the pause, and only its wall clock is corrected.
const PAUSED_VM: &[Condition] = &[Condition::Frozen, Condition::Paused];

/// Stops a leader until its successors have overwritten its keys. It resumes with reads waiting in
/// its sockets.
fn assert_no_stale_reads(setup: Setup, conditions: &[Condition]) {
    setup.ignoring_absences().run(|cluster| {
        let keys = cluster.keys_on(1, "frozen", 8);
        let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
        let mut readers = [1; 8].map(|id| cluster.connect(id));
        keys.iter().for_each(|key| assert_eq!(one.call(&format!("SET {key} old")), "OK"));
        // The reads renew the leases.
        for key in keys.iter().cycle().take(24) {
            assert_eq!(one.call(&format!("GET {key}")), "\"old\"");
        }
        conditions.iter().for_each(|condition| cluster.impose(1, *condition));
        let deadline = cluster.now() + FAILOVER;
        readers.iter_mut().zip(&keys).for_each(|(reader, key)| reader.send(&format!("GET {key}")));
        for key in &keys {
            assert_eq!(cluster.retry_until(deadline, &mut two, &format!("SET {key} new")), "OK");
        }
        conditions.iter().for_each(|condition| cluster.lift(1, *condition));
        for reply in readers.iter_mut().map(Client::reply) {
            assert!(reply == "\"new\"" || reply.starts_with("-TRYAGAIN"), "{reply}");
        }
    });
}

#[test]
fn lease_does_not_outlive_a_suspend() {
    assert_no_stale_reads(Setup::new().detects(Rule::ReadsNeedLease), SUSPENDED);
}

#[test]
fn lease_does_not_outlive_the_pause_of_a_virtual_machine() {
    assert_no_stale_reads(Setup::new().detects(GroupRule::LeaseWatchesBothClocks), PAUSED_VM);
}

/// Stops a node while another one sends it writes and abandons them. It resumes with those writes
/// and later reads in its sockets. A write must not take effect after a read has missed it.
fn assert_no_late_writes(conditions: &[Condition]) {
    Setup::new().class(IN_MEMORY).ignoring_absences().run(|cluster| {
        let keys = cluster.keys_on(2, "late", 20);
        let mut one = cluster.connect(1);
        assert_eq!(one.call(&format!("APPEND {} x", keys[0])), "1");
        assert_eq!(one.call(&format!("DEL {}", keys[0])), "1");
        let mut readers: Vec<Client> = keys.iter().map(|_| cluster.connect(2)).collect();
        conditions.iter().for_each(|condition| cluster.impose(2, *condition));
        let writes: Vec<String> = keys.iter().map(|key| format!("APPEND {key} x")).collect();
        let replies = one.pipeline(&writes);
        assert!(replies.iter().all(|reply| reply.starts_with("-UNKNOWN")), "{replies:?}");
        readers.iter_mut().zip(&keys).for_each(|(reader, key)| reader.send(&format!("GET {key}")));
        cluster.advance(ms(5));

        conditions.iter().for_each(|condition| cluster.lift(2, *condition));
        let values: Vec<String> = readers.iter_mut().map(Client::reply).collect();
        // This request follows the abandoned writes.
        cluster.retry_until(cluster.now() + FAILOVER, &mut one, &format!("EXISTS {}", keys[0]));
        for (key, value) in keys.iter().zip(values) {
            assert_eq!(cluster.call(2, &format!("GET {key}")), value);
        }
    });
}

#[test]
fn writes_abandoned_during_a_suspend_are_not_executed_later() {
    assert_no_late_writes(SUSPENDED);
}

#[test]
fn writes_abandoned_during_the_pause_of_a_virtual_machine_are_not_executed_later() {
    assert_no_late_writes(PAUSED_VM);
}

#[test]
fn ttls_keep_counting_after_a_failover_from_a_clock_ahead() {
    Setup::new().unstarted().detects(Rule::ClockRateIsBounded).run(|cluster| {
        start_with_clock_ahead(cluster, 1, MINUTE_MS);
        let (long, short) = (cluster.key_on(1, "long"), cluster.key_on(1, "short"));
        let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
        assert_eq!(one.call(&format!("SET {long} x PX {LONG_MS}")), "OK");
        let set_at = cluster.now();
        assert_eq!(one.call(&format!("SET {short} x PX 2000")), "OK");
        cluster.kill(1);
        assert_ttl(cluster, &two.call(&format!("PTTL {long}")), set_at, AFTER_FAILOVER);
        assert_eq!(two.call(&format!("GET {short}")), "\"x\"");

        cluster.advance(set_at + ms(2_300) - cluster.now());
        assert_eq!(two.call(&format!("GET {short}")), "nil");
        assert_ttl(cluster, &two.call(&format!("PTTL {long}")), set_at, AFTER_FAILOVER);
    });
}

/// Two of three nodes stop, and one restarts with its clock a year ahead. That node can become
/// leader with the vote of the third node, whose clock has kept running.
#[test]
fn node_that_restarts_with_a_wrong_clock_expires_nothing() {
    Setup::new().detects(Rule::NewLeadersUseClockReports).run(|cluster| {
        let keys = [1, 2, 3].map(|id| cluster.keys_on(id, "kept", 10)).concat();
        let mut one = cluster.connect(1);
        let writes: Vec<String> =
            keys.iter().map(|key| format!("SET {key} x PX {LONG_MS}")).collect();
        assert!(one.pipeline(&writes).iter().all(|reply| reply == "OK"));
        let set_at = cluster.now();
        cluster.kill_all(&[2, 3]);
        cluster.shift_clock(2, YEAR_MS);
        for id in [2, 3] {
            cluster.start(id);
            for key in &keys {
                assert_ttl(cluster, &one.call(&format!("PTTL {key}")), set_at, AFTER_FAILOVER);
            }
        }
    });
}

#[test]
fn clock_step_neither_expires_keys_nor_freezes_ttls() {
    Setup::new().detects(Rule::TimestampJumpsAreBounded).run(|cluster| {
        let (long, short) = (cluster.key_on(1, "long"), cluster.key_on(1, "short"));
        let mut two = cluster.connect(2);
        assert_eq!(two.call(&format!("SET {long} x PX {LONG_MS}")), "OK");
        let set_at = cluster.now();
        // The clock is a year ahead, then a year behind, and then correct.
        for step_ms in [YEAR_MS, -2 * YEAR_MS, YEAR_MS] {
            cluster.shift_clock(1, step_ms);
            assert_eq!(two.call(&format!("SET {short} x PX 500")), "OK");
            cluster.advance(ms(450) - AFTER_STEP);
            assert_eq!(two.call(&format!("GET {short}")), "\"x\"");
            cluster.advance(ms(100) + 2 * AFTER_STEP);
            assert_eq!(two.call(&format!("GET {short}")), "nil");
            assert_ttl(cluster, &two.call(&format!("PTTL {long}")), set_at, AFTER_STEP);
        }
        cluster.wait_for_log(1, &["WARN", "wall clock", "jumped"]);
    });
}

/// The Coordinator's clock is 30 minutes ahead of the clocks of the keys' leaders.
#[test]
fn expiry_uses_the_clock_of_the_keys_leader() {
    Setup::new().unstarted().detects(Rule::LeadersDecideExpiry).run(|cluster| {
        start_with_clock_ahead(cluster, 1, 30 * MINUTE_MS);
        let [kept, from, to] =
            [(2, "kept"), (2, "from"), (3, "to")].map(|(id, name)| cluster.key_on(id, name));
        let (mut one, mut two) = (cluster.connect(1), cluster.connect(2));
        let writes = [&kept, &from].map(|key| format!("SET {key} x PX {LONG_MS}"));
        assert_eq!(two.pipeline(&writes), ["OK", "OK"]);
        let set_at = cluster.now();

        let [get, ttl] = ["GET", "PTTL"].map(|name| format!("{name} {kept}"));
        let replies = one.pipeline(&["MULTI", &get, &ttl, &format!("RENAME {from} {to}"), "EXEC"]);
        let ttl = replies[4].strip_prefix("[\"x\" ").and_then(|rest| rest.strip_suffix(" OK]"));
        assert_ttl(cluster, ttl.expect("the keys exist"), set_at, 2 * DELAYS);
        // A key that is renamed to another leader's partition keeps its remaining TTL.
        assert_ttl(cluster, &two.call(&format!("PTTL {to}")), set_at, 2 * DELAYS);
        assert_eq!(one.call(&format!("MSETNX {kept} y {from} y")), "0");
        assert_eq!(two.call(&get), "\"x\"");

        // A TTL that is set through the Coordinator counts from the clock of the key's leader.
        let (expire, rename) = (format!("PEXPIRE {kept} {LONG_MS}"), format!("RENAME {to} {from}"));
        assert_eq!(one.pipeline(&["MULTI", &expire, &rename, "EXEC"])[3], "[1 OK]");
        let set_at = cluster.now();
        assert_ttl(cluster, &two.call(&format!("PTTL {kept}")), set_at, 2 * DELAYS);
    });
}

/// The killed node was leader and Coordinator of transactions in flight, with timestamps that lie
/// 30 minutes in the future of the other nodes.
#[test]
fn no_key_stays_locked_after_a_node_with_a_clock_ahead_dies() {
    Setup::new().unstarted().run(|cluster| {
        start_with_clock_ahead(cluster, 3, 30 * MINUTE_MS);
        let keys = [1, 2, 3].map(|id| cluster.keys_on(id, "ahead", 2)).concat();
        let load = cluster.start_load(&keys, &keys);
        load.wait_for_progress(15, 15);
        cluster.kill(3);
        let deadline = cluster.now() + FAILOVER;
        load.finish();
        cluster.assert_writable(deadline, &[1, 2], &keys);
    });
}

/// A machine without a hardware clock may start with any time in the past.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn node_that_restarts_with_its_clock_behind_serves() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("behind");
        for step_ms in [-MINUTE_MS, -59 * MINUTE_MS] {
            cluster.kill(3);
            cluster.shift_clock(3, step_ms);
            cluster.start(3);
            cluster.assert_writable(cluster.now() + FAILOVER, &[3], &keys);
        }
    });
}
