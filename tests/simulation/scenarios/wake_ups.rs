//! Blocked clients whose wake-ups cross nodes, arrive late or come from a new leader.

use crate::scripted::{Rule, Setup, ms, seconds};

#[test]
fn blocked_client_is_woken_by_a_remote_leader_and_by_its_successor() {
    let setup = Setup::new().detects(Rule::WakeUpsCrossNodes);
    setup.detects(Rule::BlockedClientsFollowLeaders).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let mut worker = cluster.connect(2);
        for is_leader_killed in [false, true] {
            worker.send(&format!("BLPOP {key} 0"));
            assert_eq!(worker.reply_within(ms(100)), None);
            if is_leader_killed {
                cluster.kill(1);
                cluster.advance(seconds(1));
            }
            assert_eq!(cluster.call(3, &format!("RPUSH {key} job")), "1");
            assert_eq!(worker.reply_within(ms(100)), Some(format!(r#"["{key}" "job"]"#)));
        }
    });
}

/// The wake-up for `high` is delayed, so the client still believes that list to be empty.
#[test]
fn pop_does_not_skip_a_key_whose_wake_up_is_late() {
    Setup::new().detects(Rule::PopsCheckEarlierKeys).run(|cluster| {
        let (high, low) = (cluster.key_on(2, "high"), cluster.key_on(1, "low"));
        let mut worker = cluster.connect(1);
        worker.send(&format!("BLPOP {high} {low} 0"));
        assert_eq!(worker.reply_within(ms(100)), None);
        cluster.cut_one_way(2, 1);
        assert_eq!(cluster.call(2, &format!("RPUSH {high} urgent")), "1");
        assert_eq!(cluster.call(1, &format!("RPUSH {low} routine")), "1");
        cluster.advance(ms(50));
        cluster.heal();
        assert_eq!(worker.reply(), format!(r#"["{high}" "urgent"]"#));
    });
}

/// Nil would claim that the list was empty at some time during the call.
#[test]
fn pop_behind_a_slow_client_does_not_time_out_on_a_full_list() {
    Setup::new().detects(Rule::TimeoutsNeedEmptyKeys).run(|cluster| {
        let key = cluster.key_on(1, "jobs");
        let (mut slow, mut hasty) = (cluster.connect(3), cluster.connect(2));
        slow.send(&format!("BLPOP {key} 0"));
        assert_eq!(slow.reply_within(ms(100)), None);
        cluster.pause(3);
        assert_eq!(cluster.call(1, &format!("RPUSH {key} first second")), "2");
        hasty.send(&format!("BLPOP {key} 0.01"));
        cluster.advance(ms(100));
        cluster.resume(3);
        assert_eq!(hasty.reply(), format!(r#"["{key}" "second"]"#));
        assert_eq!(slow.reply(), format!(r#"["{key}" "first"]"#));
    });
}
