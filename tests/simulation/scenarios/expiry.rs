//! A transaction evaluates expiry, and counts TTLs, at one timestamp on all of its partitions.

use crate::scripted::{Client, Setup, ms};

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
