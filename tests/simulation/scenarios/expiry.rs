//! A transaction evaluates expiry, and counts TTLs, at one timestamp on all of its partitions.

use crate::machine::Condition;
use crate::scripted::{Client, IN_MEMORY, Rule, Setup, ms, seconds};

/// Reads two keys together in one of four ways, and returns whether they exist. Fails if only one
/// does.
#[track_caller]
fn both_exist(client: &mut Client, [a, b]: [&str; 2], way: usize) -> bool {
    let script = "return {redis.call('exists', KEYS[1]), redis.call('exists', ARGV[1])}";
    let (values, nils) = ("[\"1\" \"1\"]", "[nil nil]");
    let (reply, alive, gone) = match way % 4 {
        0 => (client.call(&format!("MGET {a} {b}")), values, nils),
        1 => (client.call(&format!("EXISTS {a} {b}")), "2", "0"),
        2 => (client.call_words(&["EVAL", script, "1", a, b]), "[1 1]", "[0 0]"),
        _ => (client.exec(&[a, b].map(|key| format!("GETEX {key}"))), values, nils),
    };
    assert!(reply == alive || reply == gone, "only one key has expired: {reply}");
    reply == alive
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn keys_expire_together_despite_clock_skew() {
    for ahead_ms in [20, 60_000] {
        Setup::new().unstarted().run(|cluster| {
            cluster.shift_clock(2, ahead_ms);
            cluster.start_all();
            let (a, b) = (cluster.key_on(1, "a"), cluster.key_on(2, "b"));
            let mut client = cluster.connect(3);
            for mut way in 0..5 {
                let sets = [&a, &b].map(|key| format!("SET {key} 1 PX 300"));
                assert_eq!(client.exec(&sets), "[OK OK]");
                let written = cluster.now();
                while both_exist(&mut client, [&a, &b], way) {
                    assert!(cluster.now() - written < ms(350), "the keys do not expire");
                    way += 1;
                }
                assert_eq!([&a, &b].map(|key| client.call(&format!("GET {key}"))), ["nil"; 2]);
            }
        });
    }
}

#[test]
fn keys_that_a_script_finds_late_share_its_timestamp() {
    Setup::new().run(|cluster| {
        let (a, mut client) = (cluster.key_on(1, "a"), cluster.connect(3));
        let script = "return(redis.call('set',ARGV[1],1,'ex',600))";
        for b in (0..20).map(|round| format!("b{round}")) {
            let commands = [format!("SET {a} 1 EX 600"), format!("EVAL {script} 0 {b}")];
            assert_eq!(client.exec(&commands), "[OK OK]");
            let [one, other] = [&a, &b].map(|key| client.call(&format!("PEXPIRETIME {key}")));
            assert_eq!(one.parse::<u64>().unwrap().to_string(), other);
        }
    });
}

/// The log already shows that the hash has expired fields, but not that `late` is among them. A new
/// leader with a slower clock could show `late` again.
#[test]
fn read_across_partitions_shows_a_further_field_as_expired_only_once_that_is_logged() {
    Setup::new().run(|cluster| {
        let (hash, other) = (cluster.key_on(1, "hash"), cluster.key_on(2, "other"));
        let (hash, clock) = (format!("{{{hash}}}"), format!("{{{hash}}}clock"));
        (1..=3).for_each(|id| assert_eq!(cluster.call(id, "DEBUG SET-ACTIVE-EXPIRE 0"), "OK"));
        let mut client = cluster.connect(1);
        client.pipeline(&[
            format!("HSET {hash} kept 1 early 1 late 1"),
            format!("HPEXPIRE {hash} 100 FIELDS 1 early"),
            format!("HPEXPIRE {hash} 400 FIELDS 1 late"),
        ]);
        cluster.advance(ms(200));
        assert_eq!(client.call(&format!("SET {clock} 1")), "OK");
        cluster.advance(ms(300));
        (1..=3).for_each(|id| cluster.impose(id, Condition::HungDisk));
        // Other reads do not need the log.
        assert_eq!(client.exec(&[&clock, &other].map(|key| format!("EXISTS {key}"))), "[1 0]");
        client.pipeline(&["MULTI", &format!("HEXISTS {hash} late"), &format!("EXISTS {other}")]);
        client.send("EXEC");
        assert_eq!(client.reply_within(ms(100)), None);
        (1..=3).for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!(client.reply(), "[0 0]");
    });
}

#[test]
fn read_across_partitions_finishes_while_a_field_expires_every_millisecond() {
    Setup::new().run(|cluster| {
        let (hash, other) = (cluster.key_on(1, "hash"), cluster.key_on(2, "other"));
        let mut client = cluster.connect(1);
        let script =
            "for n = 1, 3000 do redis.call('hsetex', KEYS[1], 'px', n, 'fields', 1, n, 1) end";
        assert_eq!(client.call_words(&["EVAL", script, "1", &hash]), "nil");
        cluster.advance(ms(200));
        let begun = cluster.now();
        assert_eq!(client.call(&format!("EXISTS {hash} {other}")), "1");
        assert!(cluster.now() - begun < ms(200), "the read took {:?}", cluster.now() - begun);
    });
}

#[test]
fn paused_node_sees_expired_keys_as_absent_but_none_is_removed() {
    let replicated = || Setup::new().with("partitions: 3");
    let small_table =
        replicated().with("process_memory: 1GiB\ntables: [{ index: 1, memory: 10% }]");
    for setup in [small_table, replicated().class(IN_MEMORY)] {
        setup.detects(Rule::PausesStopRemovals).run(|cluster| {
            let (keys, mut client) = (cluster.keys_everywhere("k"), cluster.connect(1));
            let mut expire_during = |pause: &str| {
                for key in &keys {
                    assert_eq!(client.call(&format!("SET {key} 1 PX 200")), "OK");
                }
                assert_eq!(client.call(pause), "OK");
                cluster.advance(ms(600));
                for key in &keys {
                    assert_eq!(client.call(&format!("GET {key}")), "nil");
                }
                assert_eq!(client.call(&format!("EXISTS {}", keys.join(" "))), "0");
                assert_eq!(client.call("KEYS *"), "[]");
                cluster.advance(ms(300));
                assert_eq!(client.call("DBSIZE"), keys.len().to_string());
            };
            let wait_for_removal = || {
                cluster.wait_for("the keys are removed", seconds(2), || {
                    (cluster.call(2, "DBSIZE") == "0").then_some(())
                });
            };
            expire_during("CLIENT PAUSE 1500 WRITE");
            wait_for_removal();
            expire_during("CLIENT PAUSE 600000 WRITE");
            assert_eq!(cluster.call(1, "CLIENT UNPAUSE"), "OK");
            wait_for_removal();
        });
    }
}

#[test]
fn pause_of_all_nodes_keeps_expired_keys_near_the_memory_limit() {
    Setup::new().with("partitions: 1").run(|cluster| {
        assert_eq!(cluster.call(1, "SET key 1 PX 300"), "OK");
        assert_eq!(cluster.call(1, "SETRANGE large 900000 x"), "900001");
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 1mb"), "OK");
        (1..=3).for_each(|id| assert_eq!(cluster.call(id, "CLIENT PAUSE 1500 WRITE"), "OK"));
        cluster.advance(seconds(1));
        assert_eq!(cluster.call(1, "DBSIZE"), "2");
        cluster.advance(seconds(1));
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 0"), "OK");
    });
}

#[test]
fn pause_does_not_let_expired_keys_fill_the_memory_of_other_nodes_clients() {
    Setup::new().with("partitions: 1").run(|cluster| {
        assert_eq!(cluster.call(3, "CONFIG SET maxmemory 2mb"), "OK");
        assert_eq!(cluster.call(3, "CLIENT PAUSE 600000 WRITE"), "OK");
        let (mut client, value) = (cluster.connect(1), "x".repeat(10_000));
        for number in 0..300 {
            assert_eq!(client.call(&format!("SET key{number} {value} PX 20")), "OK");
        }
        assert_eq!(cluster.call(3, "CLIENT UNPAUSE"), "OK");
    });
}

#[test]
fn pause_reaches_a_restarted_leader_and_ends_with_its_node() {
    Setup::new().with("partitions: 1").run(|cluster| {
        assert_eq!(cluster.call(2, "SET key 1 PX 200"), "OK");
        assert_eq!(cluster.call(2, "CLIENT PAUSE 600000 WRITE"), "OK");
        cluster.kill(1);
        cluster.start(1);
        cluster.admin("transfer-leader 0 1");
        cluster.advance(ms(500));
        assert_eq!(cluster.call(2, "DBSIZE"), "1");
        cluster.kill(2);
        cluster.wait_for("the key is removed", seconds(2), || {
            (cluster.call(1, "DBSIZE") == "0").then_some(())
        });
    });
}
