//! Partition timestamps under wrong wall clocks. A TTL may be off by a tenth, and no more.

use crate::scripted::{Cluster, Rule, Setup, ms};
use std::time::Duration;

const YEAR_MS: i64 = 365 * 24 * 3_600_000;

fn setup() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Checks that a key that was given a TTL of 1 s at `since` expires on time. A new leader may add
/// 100 ms to the tenth.
#[track_caller]
fn check_expiry(cluster: &Cluster, key: &str, since: Duration) {
    let mut client = cluster.connect(3);
    for (age, exists) in [(ms(780), "1"), (ms(1_130), "0")] {
        cluster.advance(since + age - cluster.now());
        assert_eq!(client.call(&format!("EXISTS {key}")), exists, "after {age:?}");
    }
}

#[test]
fn key_expires_on_time_under_the_successor_of_a_leader_with_a_fast_clock() {
    setup().unstarted().detects(Rule::ClockRateIsBounded).run(|cluster| {
        cluster.shift_clock(1, 30_000);
        cluster.start_all();
        let key = cluster.key_on(1, "key");
        assert_eq!(cluster.call(1, &format!("SET {key} 1 PX 1000")), "OK");
        let since = cluster.now();
        cluster.admin(&format!("transfer-leader {} 2", cluster.partition_of(&key)));
        check_expiry(cluster, &key, since);
    });
}

#[test]
fn key_expires_on_time_when_the_leaders_clock_jumps_by_years() {
    setup().detects(Rule::TimestampJumpsAreBounded).run(|cluster| {
        let key = cluster.key_on(1, "key");
        for jump in [YEAR_MS, -2 * YEAR_MS] {
            assert_eq!(cluster.call(1, &format!("SET {key} 1 PX 1000")), "OK");
            cluster.shift_clock(1, jump);
            check_expiry(cluster, &key, cluster.now());
        }
    });
}

#[test]
fn coordinator_with_a_fast_clock_does_not_expire_a_key() {
    setup().detects(Rule::LeadersDecideExpiry).run(|cluster| {
        let [from, to] = [1, 2].map(|id| cluster.key_on(id, "key"));
        cluster.shift_clock(3, 30_000);
        assert_eq!(cluster.call(1, &format!("SET {from} 1 PX 1000")), "OK");
        let since = cluster.now();
        assert_eq!(cluster.call(3, &format!("RENAME {from} {to}")), "OK");
        check_expiry(cluster, &to, since);
    });
}

/// The restarted nodes must take the time from the node that kept running.
#[test]
fn keys_survive_when_two_of_three_nodes_restart_a_year_ahead() {
    Setup::new().with("partitions: 12").detects(Rule::NewLeadersUseClockReports).run(|cluster| {
        let keys = [1, 2, 3].map(|id| cluster.keys_on(id, "key", 4)).concat();
        for key in &keys {
            assert_eq!(cluster.call(1, &format!("SET {key} 1 EX 60")), "OK");
        }
        cluster.kill_all(&[1, 2]);
        [1, 2].into_iter().for_each(|id| cluster.shift_clock(id, YEAR_MS));
        cluster.start_all();
        for key in &keys {
            let ttl: i64 = cluster.call(1, &format!("TTL {key}")).parse().unwrap();
            assert!((55..=60).contains(&ttl), "{key} has a TTL of {ttl}");
        }
    });
}

/// Its new transactions must not be mistaken for those of an earlier incarnation.
#[test]
fn coordinator_commits_after_a_restart_with_its_clock_an_hour_behind() {
    setup().run(|cluster| {
        let [a, b] = [1, 2].map(|id| cluster.key_on(id, "key"));
        assert_eq!(cluster.call(3, &format!("MSET {a} 1 {b} 1")), "OK");
        cluster.kill(3);
        cluster.shift_clock(3, -3_600_000);
        cluster.start(3);
        assert_eq!(cluster.call(3, &format!("MSET {a} 2 {b} 2")), "OK");
    });
}
