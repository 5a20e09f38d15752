//! Replicas that differ because of a deliberate bug, and the cluster's reaction.

use crate::scripted::{Cluster, Condition, LinkKind, Rule, Setup, TIMEOUT, ms, seconds};
use serde_json::{Value as Json, json};

/// Returns a node's replica of the only partition, or `null` while it has none.
fn replica(cluster: &Cluster, id: u16) -> Json {
    cluster.status(id).map_or(Json::Null, |mut status| status["replicas"][0].take())
}

/// Waits until a node has a leader, and returns that leader and then the followers.
fn roles(cluster: &Cluster, observer: u16) -> [u16; 3] {
    let leader = cluster.wait_for("a leader serves", TIMEOUT, || {
        let leader = replica(cluster, observer)["leader"].as_u64()? as u16;
        (cluster.is_running(leader) && replica(cluster, leader)["serving"] == true)
            .then_some(leader)
    });
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

/// Writes a key, and waits until all replicas have applied it.
fn write(cluster: &Cluster, key: &str, value: &str) -> [u16; 3] {
    assert_eq!(cluster.call(1, &format!("SET {key} {value}")), "OK");
    cluster.advance(ms(500));
    roles(cluster, 1)
}

/// Waits until a node's divergence has reached a stage, and returns it.
#[track_caller]
fn wait_for_stage(cluster: &Cluster, id: u16, stage: &str) -> Json {
    cluster.wait_for(&format!("the divergence is {stage}"), TIMEOUT, || {
        let divergence = replica(cluster, id)["comparison"]["divergence"].take();
        (divergence["stage"] == stage).then_some(divergence)
    })
}

fn metric(cluster: &Cluster, id: u16, name: &str) -> u64 {
    let (_, page) = cluster.http(id, "/metrics").unwrap();
    page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok()).unwrap()
}

/// Returns the value that a node's own replica has.
fn read_replica(cluster: &Cluster, id: u16, key: &str) -> String {
    cluster.admin(&format!("transfer-leader 0 {id}"));
    cluster.call(id, &format!("GET {key}"))
}

/// Returns whether the data that a node has saved contains `text`, once exported as an RDB file.
fn has_saved(cluster: &Cluster, id: u16, text: &str) -> bool {
    let file = tempfile::NamedTempFile::new().unwrap();
    cluster.admin(&format!("export {} --force --diverged 0 --node {id}", file.path().display()));
    String::from_utf8_lossy(&std::fs::read(file).unwrap()).contains(text)
}

/// The key flips after the first pass, so the second one must find it. No operator is involved.
#[test]
fn flipped_bit_on_a_follower_is_repaired_unnoticed_by_clients() {
    Setup::elastic().run(|cluster| {
        let [leader, faulty, _] = write(cluster, "price", "100-euros");
        cluster.advance(seconds(11));
        assert!(metric(cluster, leader, "quorate_replicas_matched_timestamp_seconds") > 0);
        assert!(cluster.admin("status").contains("Replicas: all matched at"));
        let term = replica(cluster, leader)["term"].take();

        cluster.corrupt(faulty, "price");
        cluster.advance(seconds(57));
        let writers = cluster.start_writers(&[1, 2, 3]);
        cluster.wait_for_log(leader, &["replicas differ", &format!("node {faulty}")]);
        cluster.wait_for_log(leader, &["all replicas match again"]);
        assert_eq!(writers.audit(), [""; 0]);
        assert_eq!(replica(cluster, leader)["term"], term, "the leader has stayed");

        let audit = cluster.admin("audit --action divergence");
        let actions = ["divergence|found", "divergence|rebuild", "divergence|end"];
        assert!(actions.iter().all(|action| audit.matches(action).count() == 1));
        assert!(metric(cluster, faulty, "quorate_last_divergence_timestamp_seconds") > 0);
        let keys = cluster.admin("divergence");
        assert!(keys.contains("table 0 \"price\": string") && keys.matches("table 0").count() == 1);
        assert!(has_saved(cluster, faulty, "000-euros") && has_saved(cluster, leader, "100-euros"));
        assert_eq!(read_replica(cluster, faulty, "price"), "\"100-euros\"");
    });
}

/// This follows the runbook "Replicas differ". The leader is not the preferred one, so it would
/// hand over if nothing kept it in place.
#[test]
fn flipped_bit_on_the_leader_waits_for_the_operator() {
    Setup::elastic().detects(Rule::DivergedLeadersStay).run(|cluster| {
        let [preferred, ..] = write(cluster, "price", "100-euros");
        cluster.stop(preferred);
        let [leader, ..] = roles(cluster, preferred % 3 + 1);
        cluster.corrupt(leader, "price");
        cluster.start(preferred);
        cluster.advance(seconds(1));
        cluster.admin_fails("status --verify", "replicas DIFFER");
        wait_for_stage(cluster, leader, "undecided");

        cluster.admin_fails(&format!("transfer-leader 0 {preferred}"), "its leader stays");
        assert_eq!(cluster.call(leader, &format!("CLUSTER TRANSFER 0 {preferred}")), "0");
        cluster.advance(seconds(10));
        assert_eq!(cluster.call(preferred, "GET price"), "\"000-euros\"");
        assert_eq!(cluster.call(preferred, "SET other 1"), "OK");

        let status = cluster.admin_fails("status", "the replicas of partition 0 differ");
        assert!(status.contains("Degraded") && status.contains("no node may fail"));
        assert_eq!(metric(cluster, preferred, "quorate_partitions_diverged"), 1);
        let report = cluster.admin_fails("divergence", "choose a version with --keep");
        assert!(report.contains(&format!("node {leader}: clients see this version")));
        assert!(report.contains("\"price\"") && !report.contains("\"other\""));

        cluster.admin(&format!("divergence --partition 0 --keep {preferred}"));
        assert!(
            cluster.admin("audit --action cluster|keep").contains(&format!("of node {preferred}"))
        );
        assert!(has_saved(cluster, leader, "000-euros"));
        cluster.admin("status --verify");
        assert_eq!(read_replica(cluster, leader, "price"), "\"100-euros\"");
    });
}

/// The bug stays, so the repair succeeds only if it copies the data instead of replaying the log.
#[test]
fn write_that_both_followers_skip_is_kept_although_its_leader_has_moved() {
    Setup::elastic().detects(Rule::LeadersAreNotOutvoted).run(|cluster| {
        cluster.admin("status --verify");
        cluster.skip_replay_of("invoice");
        let [correct, next, _] = write(cluster, "invoice", "paid");
        cluster.admin(&format!("transfer-leader 0 {next}"));
        assert_eq!(cluster.call(next, "GET invoice"), "nil");

        let divergence = wait_for_stage(cluster, next, "undecided");
        assert_eq!(divergence["rejected"], json!([]));
        let report = cluster.admin_fails("divergence", "\"invoice\"");
        assert!(report.contains("absent") && report.contains("clients may have seen this version"));

        // Neither the alarm nor the correct version is lost in a restart.
        cluster.advance(seconds(1));
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        cluster.wait_for_log(next, &["has become leader while replicas differ"]);
        cluster.admin(&format!("divergence --keep {correct}"));
        for id in 1..=3 {
            assert_eq!(read_replica(cluster, id, "invoice"), "\"paid\"");
        }
    });
}

#[test]
fn rejected_replica_is_kept_for_the_quorum_and_wins_an_election_only_to_hand_over() {
    Setup::elastic().detects(Rule::RejectedReplicasServeNothing).run(|cluster| {
        let [leader, faulty, behind] = write(cluster, "price", "100-euros");
        // A former leader is not outvoted.
        [faulty, leader].iter().for_each(|id| drop(read_replica(cluster, *id, "price")));
        cluster.corrupt(faulty, "price");
        cluster.admin_fails("status --verify", "replicas DIFFER");
        wait_for_stage(cluster, leader, "undecided");
        cluster.kill(behind);
        assert_eq!(cluster.call(leader, &format!("CLUSTER KEEP 0 {leader}")), "1");
        wait_for_stage(cluster, leader, "rebuilding");
        cluster.advance(seconds(2));
        assert_eq!(cluster.call(faulty, "SET late 1"), "OK");

        cluster.kill(leader);
        cluster.start(behind);
        let (deadline, mut client) = (cluster.now() + seconds(5), cluster.connect(faulty));
        let values = cluster.retry_until(deadline, &mut client, "MGET price late");
        assert_eq!(values, r#"["100-euros" "1"]"#);

        cluster.start(leader);
        cluster.wait_for_log(behind, &["all replicas match again"]);
    });
}

#[test]
fn replica_that_misses_a_choice_serves_nothing_until_it_is_rebuilt() {
    Setup::elastic().run(|cluster| {
        let [chosen, other, absent] = write(cluster, "price", "100-euros");
        cluster.corrupt(chosen, "price");
        cluster.admin_fails("status --verify", "replicas DIFFER");
        wait_for_stage(cluster, chosen, "undecided");
        cluster.kill(absent);
        for _ in 0..2 {
            let waits = format!("waits for node {absent}");
            cluster.admin_fails(&format!("divergence --keep {chosen}"), &waits);
        }
        cluster.advance(ms(500));
        cluster.kill(chosen);
        cluster.start(absent);
        assert!(cluster.call(other, "GET price").starts_with("-CLUSTERDOWN"));

        cluster.start(chosen);
        cluster.wait_for_log(chosen, &["all replicas match again"]);
        assert_eq!(read_replica(cluster, absent, "price"), "\"000-euros\"");
    });
}

#[test]
fn hung_disk_of_a_follower_ends_in_an_alarm_and_not_in_a_rebuild() {
    Setup::elastic().run(|cluster| {
        let [leader, faulty, _] = write(cluster, "price", "100-euros");
        cluster.corrupt(faulty, "price");
        let is_found = || cluster.log(faulty).contains("replicas differ");
        cluster.step_until("the follower learns of the difference", is_found);
        cluster.impose(faulty, Condition::HungDisk);
        assert_eq!(wait_for_stage(cluster, leader, "confirming")["rejected"], json!([faulty]));
        assert!(!cluster.log(leader).contains("rebuilding"));

        cluster.lift(faulty, Condition::HungDisk);
        cluster.wait_for_log(leader, &["all replicas match again"]);
        assert!(has_saved(cluster, faulty, "000-euros"));
    });
}

#[test]
fn transactions_across_partitions_raise_no_false_alarm() {
    Setup::new().with("partitions: 3").detects(Rule::DigestsAwaitIntents).run(|cluster| {
        let keys = cluster.keys_everywhere("key");
        let load = cluster.start_load(&keys, &keys);
        for _ in 0..6 {
            assert!(cluster.admin("status --verify").contains("3 of 3 partitions"));
        }
        assert_eq!(load.finish(), [""; 0]);
    });
}

/// A leader releases an aborted intent at once, so it may write the key again before it applies the
/// start of a round.
#[test]
fn write_after_an_aborted_transaction_raises_no_false_alarm() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let [key, watched] = [1, 2].map(|id| cluster.key_on(id, "key"));
        let ([mut client, mut writer], partition) =
            ([3, 1].map(|id| cluster.connect(id)), cluster.partition_of(&key));
        assert_eq!(client.call(&format!("WATCH {watched}")), "OK");
        assert_eq!(cluster.call(2, &format!("INCR {watched}")), "1");
        cluster.cut_only(&[(3, 2)]);
        client.send_all(&["MULTI", &format!("INCR {key}"), &format!("INCR {watched}"), "EXEC"]);
        cluster.advance(ms(20));
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        assert!(cluster.call(1, &format!("CLUSTER VERIFY {partition}")).parse::<u64>().is_ok());
        writer.send(&format!("INCR {key}"));
        cluster.advance(ms(120));
        cluster.heal();
        cluster.advance(ms(40));
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!(writer.reply(), "1");
        cluster.advance(seconds(1));
        assert!(!cluster.log(1).contains("replicas differ"));
    });
}

/// Some transaction has the key locked at almost every position of the log.
#[test]
fn key_that_transactions_keep_writing_is_compared() {
    Setup::new().with("partitions: 3").detects(Rule::DigestsCoverLockedKeys).run(|cluster| {
        let [key, other] = [1, 2].map(|id| cluster.key_on(id, "key"));
        assert_eq!(cluster.call(1, &format!("SET {key} 100-euros")), "OK");
        cluster.corrupt(1, &key);
        // Node 2 never receives the prepare, so the intent stays until the network heals.
        let (mut client, partition) = (cluster.connect(3), cluster.partition_of(&key));
        cluster.stall(3, 2, LinkKind::Data);
        client.send_all(&["MULTI", &format!("APPEND {key} !"), &format!("INCR {other}"), "EXEC"]);
        cluster.advance(ms(20));
        assert!(cluster.call(1, &format!("CLUSTER VERIFY {partition}")).parse::<u64>().is_ok());
        cluster.advance(ms(200));
        cluster.heal();
        cluster.advance(seconds(1));
        assert!(cluster.log(1).contains("replicas differ: node 1 against nodes 2, 3"));

        cluster.admin("divergence --keep 2");
        assert_eq!(cluster.call(1, &format!("GET {key}")), "\"100-euros!\"");
    });
}

#[test]
fn copy_of_a_faulty_leader_does_not_outvote_the_correct_replica() {
    Setup::elastic().detects(Rule::CopiesOutvoteNobody).run(|cluster| {
        let [leader, copy, correct] = write(cluster, "price", "100-euros");
        assert_eq!(cluster.call(1, "CONFIG SET quorate-compare-rate 0"), "OK");
        cluster.admin("status --verify");
        cluster.corrupt(leader, "price");
        cluster.admin("snapshot");
        cluster.lose_disk(copy);
        cluster.start(copy);
        cluster.wait_for("the copy votes", TIMEOUT, || cluster.try_admin("status").ok());

        cluster.admin_fails("status --verify", "replicas DIFFER");
        assert_eq!(wait_for_stage(cluster, leader, "undecided")["rejected"], json!([]));
        cluster.admin(&format!("divergence --keep {correct}"));
        assert_eq!(read_replica(cluster, leader, "price"), "\"100-euros\"");
    });
}

/// The follower finds the round in its log, and then again in the next leader's first entry. A digest
/// from that later position would include the new write.
#[test]
fn follower_that_restarts_during_a_round_raises_no_false_alarm() {
    Setup::elastic().run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET quorate-compare-rate 1000"), "OK");
        let fill = (0..100).map(|number| format!("SETRANGE key{number} 9999 x"));
        cluster.connect(1).pipeline(&Vec::from_iter(fill));
        let [leader, restarted, next] = write(cluster, "key", "old");
        cluster.advance(seconds(11));
        assert_eq!(cluster.call(leader, "SET key new"), "OK");
        cluster.admin("snapshot");
        cluster.advance(seconds(1));
        cluster.kill(restarted);
        cluster.start(restarted);
        cluster.admin(&format!("transfer-leader 0 {next}"));
        cluster.advance(seconds(1));
        assert!(
            replica(cluster, next)["comparison"]["matched_at"].is_null(),
            "the round continues"
        );
        assert_eq!(cluster.call(1, "CONFIG RESET quorate-compare-rate"), "OK");
        cluster.advance(seconds(3));
    });
}

/// A megabyte at 100 kB/s takes 10 s.
#[test]
fn routine_comparison_keeps_to_its_rate() {
    Setup::elastic().run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET quorate-compare-rate 0"), "OK");
        let fill = (0..100).map(|number| format!("SETRANGE key{number} 9999 x"));
        cluster.connect(1).pipeline(&Vec::from_iter(fill));
        let has_matched = || replica(cluster, 1)["comparison"]["matched_at"].is_u64();
        cluster.advance(seconds(8));
        assert!(!has_matched(), "the rate 0 stops the comparison");

        assert_eq!(cluster.call(1, "CONFIG SET quorate-compare-rate 100000"), "OK");
        cluster.advance(seconds(9));
        assert!(!has_matched());
        cluster.wait_for("the pass ends", seconds(8), || has_matched().then_some(()));
    });
}
