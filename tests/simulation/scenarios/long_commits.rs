//! The commit of a long script, whose writes the replicas apply in many steps.

use super::long_scripts::{eval, start};
use super::membership::decommission;
use super::splits::split;
use crate::scripted::{Client, Cluster, IN_MEMORY, Rule, Setup, TIMEOUT, ms, seconds};

/// Returns the setup of one partition, which node 1 leads.
fn setup() -> Setup {
    Setup::new().with("partitions: 1")
}

/// Returns a script that increments the keys `k1` to `k<count>`, and returns 1 in its first run.
fn increments(count: u32) -> String {
    format!("work(10) for n = 1, {count} do r('INCR', 'k' .. n) end return r('INCR', 'last')")
}

/// Sends [`increments`] through a node, and returns once the leader has applied the first write.
/// Each further one takes a step of a few milliseconds.
pub fn start_commit(cluster: &Cluster, node: u16, count: u32) -> Client {
    start_commit_of(cluster, node, &increments(count))
}

fn start_commit_of(cluster: &Cluster, node: u16, body: &str) -> Client {
    quorate_base::rules::use_small_limits();
    let (mut subscriber, mut script) = (cluster.connect(node), cluster.connect(node));
    assert_eq!(subscriber.call("CONFIG SET notify-keyspace-events K$"), "OK");
    subscriber.call("SUBSCRIBE __keyspace@0__:k1");
    script.send_words(&eval(body, &["k1"]));
    assert!(subscriber.reply().contains("incrby"));
    script
}

#[track_caller]
fn assert_applied_once(cluster: &Cluster, node: u16, count: u32) {
    let keys: String = (1..=count).map(|n| format!("k{n} ")).collect();
    let values = cluster.call(node, &format!("MGET {keys}last"));
    assert_eq!(values, format!("[{}\"1\"]", "\"1\" ".repeat(count as usize)));
}

#[test]
fn other_keys_are_served_during_the_commit_and_nobody_sees_a_part_of_it() {
    for setup in [setup(), setup().class(IN_MEMORY)] {
        setup.detects(Rule::TableReadsWaitForStagedWrites).run(|cluster| {
            let mut script = start_commit(cluster, 2, 300);
            let [mut other, mut key, mut table] = [1, 1, 1].map(|node| cluster.connect(node));
            other.send("INCR other");
            assert_eq!(other.reply_within(ms(30)).as_deref(), Some("1"));
            assert_eq!(script.reply_within(ms(1)), None);
            key.send("GET last");
            table.send("DBSIZE");
            assert_eq!([script.reply(), key.reply(), table.reply()], ["1", "\"1\"", "302"]);
        });
    }
}

#[test]
fn new_leader_completes_a_commit_and_serves_other_keys_meanwhile() {
    setup().detects(Rule::NewLeadersLockStagedKeys).run(|cluster| {
        let mut script = start_commit(cluster, 2, 1_000);
        cluster.kill(1);
        assert_eq!(script.reply(), "1");
        assert_eq!(cluster.call(2, "INCR other"), "1");
        let mut reader = cluster.connect(2);
        reader.send("GET last");
        assert_eq!(reader.reply_within(ms(100)), None);
        assert_eq!(reader.reply(), "\"1\"");
        assert_applied_once(cluster, 2, 1_000);
        cluster.start(1);
    });
}

fn transfer(cluster: &Cluster, from: u16, to: u16) {
    assert_eq!(cluster.call(from, &format!("CLUSTER TRANSFER 0 {to}")), "1");
    cluster
        .wait_for("the transfer", TIMEOUT, || cluster.leader_of("k1", to).filter(|id| *id == to));
}

#[test]
fn new_leader_locks_the_whole_partition_for_a_remaining_flush() {
    setup().detects(Rule::NewLeadersLockStagedKeys).run(|cluster| {
        let body = increments(400).replace("return r('INCR', 'last')", "r('FLUSHDB') return 1");
        let mut script = start_commit_of(cluster, 3, &body);
        transfer(cluster, 1, 2);
        assert_eq!(script.reply(), "1");
        assert_eq!(cluster.call(3, "SET later 1"), "OK");
        assert_eq!(cluster.call(3, "KEYS *"), r#"["later"]"#);
    });
}

/// The lock manager knows of the script's lock on the whole partition, because a request has waited.
#[test]
fn deposed_leader_keeps_no_lock_of_a_committing_script() {
    setup().detects(Rule::DeposedLeadersReleaseScripts).run(|cluster| {
        let mut script = start_commit_of(cluster, 3, &format!("r('DBSIZE') {}", increments(300)));
        let mut reader = cluster.connect(1);
        reader.send("GET last");
        transfer(cluster, 1, 2);
        assert_eq!([script.reply(), reader.reply()], ["1", "\"1\""]);
        transfer(cluster, 2, 1);
        let mut holder = start(cluster, 1, "work(100) return r('INCR', 'n')", &["n"]);
        assert_eq!([cluster.call(1, "INCR n"), holder.reply()], ["2", "1"]);
    });
}

#[test]
fn table_read_waits_for_a_commit_but_not_for_a_running_script() {
    setup().detects(Rule::TableReadsPassScriptsLater).run(|cluster| {
        let mut running = start(cluster, 3, "work(2000) return 0", &["own"]);
        let mut script = start_commit(cluster, 2, 100);
        assert_eq!([cluster.call(1, "DBSIZE"), script.reply()], ["101", "1"]);
        assert_eq!(running.reply_within(ms(1)), None);
        assert_eq!(running.reply(), "0");
    });
}

/// Replaying the remaining increments on the new leader's empty tables would create values.
#[test]
fn cache_that_fails_over_during_a_commit_keeps_none_of_the_writes() {
    let cache = "tables: [{ index: 0, replicas: 1, durability: none, failover: true }]";
    setup().with(cache).run(|cluster| {
        let leader = cluster.wait_for("a leader", TIMEOUT, || cluster.leader_of("k1", 1));
        let mut script = start_commit(cluster, leader % 3 + 1, 600);
        cluster.kill(leader);
        assert!(script.reply().starts_with("-UNKNOWN"));
        cluster.advance(seconds(3));
        assert_eq!(script.call("DBSIZE"), "0");
        cluster.start(leader);
    });
}

#[test]
fn script_keeps_its_reply_if_the_leadership_moves_during_its_commit() {
    setup().detects(Rule::NewLeadersLockStagedKeys).run(|cluster| {
        let mut script = start_commit(cluster, 3, 300);
        assert_eq!(cluster.call(1, "CLUSTER TRANSFER 0 2"), "1");
        assert_eq!(script.reply(), "1");
        assert_applied_once(cluster, 3, 300);
    });
}

#[test]
fn restart_from_a_snapshot_completes_a_commit() {
    setup().nodes(1).detects(Rule::SnapshotsKeepStagedWrites).run(|cluster| {
        let mut script = start_commit(cluster, 1, 600);
        assert_eq!(cluster.call(1, "CLUSTER SNAPSHOT"), "1");
        cluster.wait_for_log(1, &["snapshot of partition 0"]);
        assert_eq!(script.reply_within(ms(1)), None);
        cluster.kill(1);
        cluster.start(1);
        assert_applied_once(cluster, 1, 600);
    });
}

/// The early kills meet a script that has logged only some of its writes.
#[test]
fn leader_that_dies_at_any_step_leaves_all_writes_or_none() {
    setup().run(|cluster| {
        quorate_base::rules::use_small_limits();
        let mut sizes = std::collections::BTreeSet::new();
        for delay in (20..400).step_by(45) {
            let leader = cluster.wait_for("a leader", TIMEOUT, || cluster.leader_of("k1", 1));
            let mut client = cluster.connect(leader % 3 + 1);
            assert_eq!(client.call("FLUSHDB"), "OK");
            // A surviving node would run the script again for its client.
            let mut caller = cluster.connect(leader);
            caller.send_words(&eval(&increments(150), &["k1"]));
            cluster.advance(ms(delay));
            cluster.kill(leader);
            sizes.insert(client.call("DBSIZE"));
            cluster.start(leader);
        }
        assert_eq!(Vec::from_iter(sizes), ["0", "151"]);
    });
}

#[test]
fn script_of_a_surviving_client_runs_once_whichever_step_its_leader_dies_at() {
    setup().run(|cluster| {
        quorate_base::rules::use_small_limits();
        for delay in (20..400).step_by(45) {
            let leader = cluster.wait_for("a leader", TIMEOUT, || cluster.leader_of("k1", 1));
            let mut client = cluster.connect(leader % 3 + 1);
            assert_eq!(client.call("FLUSHDB"), "OK");
            client.send_words(&eval(&increments(150), &["k1"]));
            cluster.advance(ms(delay));
            cluster.kill(leader);
            assert_eq!([client.reply(), client.call("DBSIZE")], ["1", "151"]);
            cluster.start(leader);
        }
    });
}

#[test]
fn older_script_waits_for_a_commit_instead_of_wounding_it() {
    setup().detects(Rule::CommittingScriptsKeepTheirLocks).run(|cluster| {
        let body = "work(400) return r('GET', 'last') or 'absent'";
        let mut older = start(cluster, 3, body, &["own"]);
        let mut younger = start_commit(cluster, 2, 600);
        assert_eq!([older.reply(), younger.reply()], ["\"1\"", "1"]);
    });
}

#[test]
fn long_scripts_commit_one_after_the_other() {
    setup().run(|cluster| {
        let mut first = start_commit(cluster, 2, 200);
        let body = "work(10) for n = 1, 50 do r('RPUSH', 'list', n) end return r('LLEN', 'list')";
        let mut second = start(cluster, 3, body, &["list"]);
        assert_eq!([first.reply(), second.reply()], ["1", "50"]);
        assert_applied_once(cluster, 1, 200);
        assert_eq!(cluster.call(1, "LLEN list"), "50");
    });
}

#[test]
fn split_waits_for_a_commit() {
    Setup::elastic().run(|cluster| {
        let mut script = start_commit(cluster, 2, 100);
        split(cluster);
        assert_eq!(script.reply(), "1");
        assert_applied_once(cluster, 3, 100);
    });
}

#[test]
fn partition_in_memory_moves_during_a_commit() {
    // Only a cluster with a durable table stores a map, and can thus move partitions.
    let durable = "tables: [{ index: 1, replicas: 1, durability: sync }]";
    setup().class(IN_MEMORY).with(durable).run(|cluster| {
        let mut script = start_commit(cluster, 2, 3_000);
        decommission(cluster, &[1]);
        assert_eq!(script.reply(), "1");
        assert_eq!(cluster.call(3, "DBSIZE"), "3001");
        assert_eq!(cluster.call(3, "MGET k1 k1500 k3000"), r#"["1" "1" "1"]"#);
    });
}

/// The client's node stops while the leader is staging the writes, which takes several seconds.
#[test]
fn script_that_is_abandoned_before_its_first_step_has_no_effect() {
    setup().run(|cluster| {
        quorate_base::rules::use_small_limits();
        let _script = start(cluster, 2, &increments(10_000), &["k1"]);
        cluster.advance(ms(300));
        cluster.pause(2);
        cluster.advance(seconds(3));
        assert_eq!(cluster.call(1, "DBSIZE"), "0");
        assert_eq!(cluster.connect(3).call_words(&eval(&increments(5), &["k1"])), "1");
        assert_eq!(cluster.call(1, "DBSIZE"), "6");
        cluster.resume(2);
    });
}
