//! Commands that use keys which their arguments do not name.

use crate::scripted::{Setup, ms};

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn sort_pattern_reads_the_table_that_was_swapped_in() {
    for partitions in [1, 60] {
        for first in ["PING", "WATCH s1", "WATCH w2"] {
            Setup::new().with(&format!("partitions: {partitions}")).run(|cluster| {
                let mut client = cluster.connect_to_table(1, 1);
                let fill =
                    ["RPUSH l 1 2", "MSET s1 one s2 two w1 9 w2 3", "SELECT 0", "SET s2 stale"];
                assert_eq!(client.pipeline(&fill), ["2", "OK", "OK", "OK"]);
                client.call(first);
                assert_eq!(client.exec(&["SWAPDB 0 1", "SORT l BY w* GET s* STORE out"]), "[OK 2]");
                assert_eq!(client.call("LRANGE out 0 -1"), r#"["two" "one"]"#);
                assert_eq!(client.call("MGET s1 s2"), r#"["one" "two"]"#);
                assert_eq!(cluster.connect_to_table(2, 1).call("KEYS *"), r#"["s2"]"#);
            });
        }
    }
}

#[test]
fn sort_pattern_sees_the_earlier_commands_of_its_transaction() {
    for partitions in [1, 60] {
        Setup::new().with(&format!("partitions: {partitions}")).run(|cluster| {
            let mut client = cluster.connect(1);
            for (change, expected) in [
                ("SET s1 new", r#""new""#),
                ("DEL s1", "nil"),
                ("MOVE s1 1", "nil"),
                ("RENAME t s1", r#""renamed""#),
                ("FLUSHDB", "nil"),
                ("FLUSHALL", "nil"),
            ] {
                assert_eq!(client.pipeline(&["FLUSHALL", "MSET s1 old t renamed"]), ["OK"; 2]);
                let reply = client.exec(&[change, "RPUSH l 1", "SORT l BY nosort GET s*"]);
                assert!(reply.ends_with(&format!(" 1 [{expected}]]")), "{change}: {reply}");
            }
        });
    }
}

#[test]
fn programs_see_their_own_swaps_of_tables() {
    let swap = "EVAL return(redis.call('SWAPDB',0,1)) 0";
    for partitions in [1, 12] {
        Setup::new().with(&format!("partitions: {partitions}")).run(|cluster| {
            let mut client = cluster.connect(2);
            for swap in ["SWAPDB 0 1", swap] {
                let fill = ["FLUSHALL", "SELECT 1", "MSET b 1 c 1", "SELECT 0", "SET a 0"];
                assert_eq!(client.pipeline(&fill), ["OK"; 5]);
                let lines = ["SET d 0", swap, "DBSIZE", "RENAME b e", "DEL c", "KEYS *", "INCR e"];
                assert_eq!(client.exec(&lines), r#"[OK OK 2 OK 1 ["e"] 2]"#, "{swap}");
                assert_eq!(client.pipeline(&["KEYS *", "GET e"]), [r#"["e"]"#, r#""2""#]);
                assert_eq!(client.exec(&[swap, "FLUSHDB", swap, "DBSIZE"]), "[OK OK OK 1]");
                assert_eq!(cluster.connect_to_table(3, 1).call("DBSIZE"), "0");
            }
        });
    }
}

/// A transaction can gather 32,768 keys, so 16 locks for each key would be too many.
#[test]
fn sort_pattern_locks_only_the_tables_that_are_swapped() {
    Setup::new().with("partitions: 2").run(|cluster| {
        let mut client = cluster.connect(1);
        let elements: String = (0..2_500).map(|n| format!(" {n}")).collect();
        assert_eq!(client.call(&format!("RPUSH l{elements}")), "2500");
        let lines = ["SWAPDB 0 1", "SELECT 1", "SORT l BY nosort GET s* STORE out"];
        assert_eq!(client.exec(&lines), "[OK OK 2500]");
    });
}

/// The script uses a key that it does not declare, so later calls lock that key in advance.
#[test]
fn user_cannot_lock_the_keys_that_another_users_script_has_used() {
    Setup::new().run(|cluster| {
        let script = "return redis.call('INCR', ARGV[1])";
        let (mut victim, mut guest) = (cluster.connect(1), cluster.connect(1));
        assert_eq!(victim.call("ACL SETUSER guest on >pw ~guest:* +@all"), "OK");
        assert_eq!(guest.call("AUTH guest pw"), "OK");
        let (private, blocked) = (cluster.key_on(2, "private"), cluster.key_on(3, "guest:"));
        // Connections go to the worker threads in turn, and each thread learns for itself.
        for mut client in [cluster.connect(1), cluster.connect(1)] {
            client.call_words(&["EVAL", script, "0", &private]);
        }

        // The guest's transaction keeps its locks while it waits for node 3.
        cluster.pause(3);
        guest.send("MULTI");
        guest.send_words(&["EVAL", script, "0", "guest:own"]);
        guest.send_all(&[format!("INCR {blocked}"), "EXEC".into()]);
        cluster.advance(ms(50));
        victim.send(&format!("INCR {private}"));
        assert_eq!(victim.reply_within(ms(50)).as_deref(), Some("3"));
    });
}
