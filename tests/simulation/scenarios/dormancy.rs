//! Idle partitions, which stop their timers and must restart them when something happens.

use crate::scripted::{Rule, Setup, ms, seconds};

/// A quiescent group sends no heartbeats, so only the link can report that the leader hangs. The
/// ordered campaign would also wake each follower in its turn, so the status is checked before
/// that.
#[test]
fn quiescent_followers_wake_and_replace_a_paused_leader() {
    let setup = Setup::new().detects(Rule::SuspicionWakesFollowers);
    setup.detects(Rule::NodeChangesWakeGroups).run(|cluster| {
        let key = cluster.key_on(1, "key");
        cluster.wait_quiescent();
        cluster.pause(1);
        let deadline = cluster.now() + seconds(1);
        cluster.step_until("node 1 is suspected", || cluster.log(2).contains("not responding"));
        let mut asleep = cluster.replicas(2);
        asleep.retain(|one| one["leader"] == 1 && one["quiescent"] == true);
        assert_eq!(asleep.len(), 0, "followers of the suspected node are still quiescent");

        cluster.advance(deadline - cluster.now());
        assert!(matches!(cluster.leader_of(&key, 2), Some(2 | 3)), "the partition has failed over");
    });
}

/// With one replica, no Raft message follows the request. A dormant partition is also visited every
/// 5 s, which could explain one punctual expiry but not two.
#[test]
fn key_written_to_a_dormant_partition_expires_on_time() {
    Setup::new().nodes(1).detects(Rule::RequestsWakePartitions).run(|cluster| {
        let (mut writer, mut subscriber) = (cluster.connect(1), cluster.connect(1));
        assert_eq!(writer.call("CONFIG SET notify-keyspace-events Ex"), "OK");
        subscriber.call("SUBSCRIBE __keyevent@0__:expired");
        for _ in 0..2 {
            cluster.advance(seconds(2));
            assert_eq!(writer.call("SET session token PX 100"), "OK");
            let event = subscriber.reply_within(ms(400));
            assert_eq!(event.as_deref(), Some(r#"["message" "__keyevent@0__:expired" "session"]"#));
        }
    });
}
