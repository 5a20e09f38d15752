//! Locks that conflict, are lost or are abandoned, and the values that are read under them.
//!
//! Node `n` leads one partition, which holds the `n`th of the keys `a`, `b` and `c`.

use crate::scripted::{Cluster, Condition, Rule, Setup, ms};
use std::time::Duration;

/// Enough time for any step that waits for no timeout. No node notices a cut of this length.
const MOMENT: Duration = ms(40);

/// The setting with which a cut of over a second stays unnoticed.
const PATIENT: &str = "replication: { segment: 1MiB, election_timeout: 2s }";

/// A script that runs under locks, and returns the length of its second key.
const LENGTH: &str = "redis.call('GET', KEYS[1]) return #redis.call('GET', KEYS[2])";

fn replicated() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Returns a setup in which a fault causes no election.
fn unreplicated() -> Setup {
    Setup::new().with("partitions: 3").class("{ replicas: 1, durability: sync }")
}

/// Returns the three keys, after setting them to `old`.
fn keys(cluster: &Cluster) -> [String; 3] {
    [1, 2, 3].map(|id| {
        let key = cluster.key_on(id, "key");
        assert_eq!(cluster.call(id, &format!("SET {key} old")), "OK");
        key
    })
}

/// Each transaction locks the key on its own node first.
#[test]
fn deadlock_is_resolved_without_a_timeout() {
    replicated().detects(Rule::OlderWounds).run(|cluster| {
        let ([a, b, _], mut clients) = (keys(cluster), [1, 2].map(|id| cluster.connect(id)));
        cluster.cut(1, 2);
        clients[0].send(&format!("MSET {a} 1 {b} 1"));
        clients[1].send(&format!("MSET {a} 2 {b} 2"));
        cluster.advance(MOMENT);
        cluster.heal();
        for client in &mut clients {
            assert_eq!(client.reply_within(ms(200)).as_deref(), Some("OK"));
        }
        let values = cluster.call(3, &format!("MGET {a} {b}"));
        assert!([r#"["1" "1"]"#, r#"["2" "2"]"#].contains(&&*values), "{values}");
    });
}

#[test]
fn unlogged_locks_are_released_when_their_coordinator_dies() {
    replicated().detects(Rule::UnloggedLocksGoWithCoordinator).run(|cluster| {
        let ([a, b, _], mut client, mut writer) =
            (keys(cluster), cluster.connect(3), cluster.connect(1));
        cluster.cut_only(&[(3, 2)]);
        client.send(&format!("RENAME {a} {b}"));
        cluster.advance(MOMENT);
        writer.send(&format!("SET {a} new"));
        assert_eq!(writer.reply_within(MOMENT), None);
        cluster.kill(3);
        assert_eq!(writer.reply_within(ms(200)).as_deref(), Some("OK"));
    });
}

/// A transaction reads `a` and writes `b`, and its prepare for `b` is delayed. A client that
/// overwrites `a` and then misses the new `b` would be both after and before the transaction.
#[test]
fn key_that_a_transaction_only_reads_stays_locked_until_the_commit() {
    replicated().detects(Rule::ReadKeysArePrepared).run(|cluster| {
        let ([a, b, _], mut client, mut other) =
            (keys(cluster), cluster.connect(3), cluster.connect(1));
        client.pipeline(&["MULTI", &format!("GET {a}"), &format!("SET {b} new")]);
        cluster.cut_only(&[(3, 2)]);
        client.send("EXEC");
        cluster.advance(MOMENT);
        cluster.after(3 * MOMENT, Cluster::heal);
        assert_eq!(other.call(&format!("SET {a} new")), "OK");
        let seen = other.call(&format!("GET {b}"));
        assert_eq!([client.reply(), seen], [r#"["old" OK]"#, "\"new\""]);
    });
}

#[test]
fn lock_grant_waits_for_a_write_that_is_still_being_logged() {
    unreplicated().detects(Rule::GrantsWaitForProposed).run(|cluster| {
        let ([a, b, _], mut writer, mut client) =
            (keys(cluster), cluster.connect(1), cluster.connect(3));
        cluster.impose(1, Condition::HungDisk);
        writer.send(&format!("SET {a} new"));
        cluster.advance(MOMENT);
        client.send(&format!("MGET {a} {b}"));
        assert_eq!(client.reply_within(MOMENT), None);
        cluster.lift(1, Condition::HungDisk);
        assert_eq!([writer.reply(), client.reply()], ["OK", r#"["new" "old"]"#]);
    });
}

/// The read has locked `a` when node 1 restarts, unnoticed by the Coordinator. The request for `b`
/// arrives after a write to both keys.
#[test]
fn read_is_retried_if_it_has_lost_a_lock() {
    unreplicated().with(PATIENT).detects(Rule::ReadsAreConfirmed).run(|cluster| {
        let ([a, b, _], mut reader) = (keys(cluster), cluster.connect(3));
        cluster.cut_only(&[(3, 2)]);
        reader.send(&format!("MGET {a} {b}"));
        cluster.advance(MOMENT);
        cluster.cut(1, 3);
        cluster.kill(1);
        cluster.launch(1);
        cluster.wait_for("both keys are written", ms(1_000), || {
            (cluster.call(2, &format!("MSET {a} new {b} new")) == "OK").then_some(())
        });
        cluster.cut_only(&[(1, 3), (3, 1)]);
        cluster.advance(MOMENT);
        cluster.heal();
        assert_eq!(reader.reply(), r#"["new" "new"]"#);
    });
}

/// `RENAME` has read `a`, and its grant for `c` waits for the disk. Node 1 releases `a` during a
/// pause of the Coordinator, and trusts the Coordinator again before the prepare arrives.
#[test]
fn write_is_retried_if_it_has_lost_a_lock() {
    unreplicated().detects(Rule::PrepareCarriesGrant).ignoring_absences().run(|cluster| {
        let ([a, _, c], mut client, mut other) =
            (keys(cluster), cluster.connect(3), cluster.connect(3));
        cluster.impose(3, Condition::HungDisk);
        other.send(&format!("SET {c} pending"));
        cluster.advance(MOMENT);
        client.send(&format!("RENAME {a} {c}"));
        cluster.advance(MOMENT);
        cluster.pause(3);
        cluster.advance(ms(900));
        assert_eq!(cluster.call(1, &format!("SET {a} new GET")), "\"old\"");
        cluster.resume(3);
        cluster.advance(ms(400));
        cluster.lift(3, Condition::HungDisk);
        assert_eq!(client.reply(), "OK");
        assert_eq!(client.call(&format!("MGET {a} {c}")), r#"[nil "new"]"#);
    });
}

/// A lock request is delayed until its transaction has finished under another leader. It arrives
/// when node 1 leads again.
#[test]
fn lock_of_a_finished_transaction_is_released_after_three_seconds() {
    replicated().with(PATIENT).detects(Rule::OldLocksQueryCoordinator).run(|cluster| {
        let ([a, b, _], mut reader) = (keys(cluster), cluster.connect(3));
        let partition = cluster.partition_of(&a);
        cluster.cut_only(&[(3, 1)]);
        reader.send(&format!("MGET {a} {b}"));
        cluster.advance(MOMENT);
        cluster.admin(&format!("transfer-leader {partition} 2"));
        assert_eq!(reader.reply(), r#"["old" "old"]"#);
        cluster.admin(&format!("transfer-leader {partition} 1"));
        cluster.heal();
        cluster.advance(MOMENT);
        let mut writer = cluster.connect(1);
        writer.send(&format!("SET {a} new"));
        assert_eq!(writer.reply_within(ms(3_200)).as_deref(), Some("OK"));
    });
}

/// Node 3 reads values above 2 KiB from its own replica, whose disk hangs.
#[test]
fn follower_read_waits_for_the_latest_write() {
    replicated().detects(Rule::FollowerReadsWaitForTheLog).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(3));
        assert_eq!(client.call(&format!("SETRANGE {b} 2999 x")), "3000");
        assert_eq!(client.call_words(&["EVAL", LENGTH, "2", &a, &b]), "3000");
        cluster.impose(3, Condition::HungDisk);
        assert_eq!(cluster.call(2, &format!("APPEND {b} x")), "3001");
        assert_eq!(client.call_words(&["EVAL", LENGTH, "2", &a, &b]), "3001");
    });
}

/// The script follows the transaction before the commit marker is in the log.
#[test]
fn follower_read_includes_a_commit_that_is_not_logged_yet() {
    replicated().detects(Rule::FollowerReadsCarryCommits).run(|cluster| {
        let ([a, b, _], mut client) = (keys(cluster), cluster.connect(3));
        assert_eq!(client.call(&format!("SETRANGE {b} 2999 x")), "3000");
        for length in 3_001..3_005 {
            client.pipeline(&["MULTI", &format!("DEL {a}"), &format!("APPEND {b} x"), "EXEC"]);
            assert_eq!(client.call_words(&["EVAL", LENGTH, "2", &a, &b]), length.to_string());
        }
    });
}
