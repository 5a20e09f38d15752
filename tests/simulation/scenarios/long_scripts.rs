//! Scripts that run at their leader in slices, while other requests, expiry and faults go on.

use super::splits::{partitions, split};
use crate::scripted::{Client, Cluster, Condition, IN_MEMORY, Rule, Setup, TIMEOUT, ms, seconds};

/// Returns the setup of one partition, which node 1 leads.
fn setup() -> Setup {
    Setup::new().with("partitions: 1")
}

/// Returns the words of an `EVAL`. In `body`, `r` is `redis.call`, and `work(n)` takes `n` slices.
/// A slice lasts a millisecond or two.
pub fn eval(body: &str, keys: &[&str]) -> Vec<String> {
    let script = format!(
        "local r = redis.call local function work(n) for _ = 1, 17 * n do r('PING') end end {body}"
    );
    let head = ["EVAL".to_owned(), script, keys.len().to_string()];
    head.into_iter().chain(keys.iter().map(ToString::to_string)).collect()
}

/// Sends a script through a node, and returns once it has reached its first `work`.
pub fn start(cluster: &Cluster, node: u16, body: &str, keys: &[&str]) -> Client {
    let mut client = cluster.connect(node);
    client.send_words(&eval(body, keys));
    cluster.advance(ms(60));
    client
}

const INCREMENT: &str = "local n = r('GET', 'n') or 0 work(300) r('SET', 'n', n + 1) return n + 1";

#[test]
fn long_script_locks_the_keys_that_it_reads_and_no_others() {
    for setup in [setup(), setup().class(IN_MEMORY)] {
        setup.detects(Rule::LongScriptsLockTheirKeys).run(|cluster| {
            let mut script = start(cluster, 2, INCREMENT, &["declared"]);
            let (mut waiting, mut other) = (cluster.connect(3), cluster.connect(1));
            waiting.send("INCR n");
            other.send("INCR other");
            assert_eq!(other.reply_within(ms(30)).as_deref(), Some("1"));
            assert_eq!([script.reply(), waiting.reply()], ["1", "2"]);
        });
    }
}

/// Under locks, a script could not use more than 262,144 keys.
#[test]
fn long_script_may_use_any_number_of_keys_in_one_partition() {
    let body = "for n = 1, 30000 do local keys = {} \
        for part = 1, 10 do keys[part] = n .. ':' .. part end r('DEL', unpack(keys)) end \
        return r('DBSIZE')";
    // Without a declared key, the script finds its partition under locks.
    for declared in [&["7:1"][..], &[]] {
        setup().run(|cluster| {
            assert_eq!(cluster.call(1, "MSET 7:1 x 29999:10 y kept z"), "OK");
            assert_eq!(cluster.connect(2).call_words(&eval(body, declared)), "1");
        });
    }
}

#[test]
fn requests_for_the_whole_table_wait_for_a_long_script() {
    setup().detects(Rule::PartitionLocksWaitForLongScripts).run(|cluster| {
        assert_eq!(cluster.call(1, "SET n 5"), "OK");
        let mut script = start(cluster, 1, INCREMENT, &[]);
        assert_eq!(cluster.call(2, "FLUSHDB"), "OK");
        assert_eq!((script.reply(), cluster.call(2, "DBSIZE")), ("6".into(), "0".into()));
    });
}

#[test]
fn request_for_the_whole_table_delays_no_other_key_and_is_not_starved() {
    for partitions in [1, 12] {
        for request in ["FLUSHDB", "EVAL return(redis.call('FLUSHDB')) 0"] {
            let setup = Setup::new().with(&format!("partitions: {partitions}"));
            setup.detects(Rule::PartitionLocksWaitApart).run(|cluster| {
                let (mut whole, mut other) = (cluster.connect(2), cluster.connect(3));
                assert_eq!(whole.call(request), "OK");
                let mut first = start(cluster, 1, "work(150) return 1", &["{a}"]);
                whole.send(request);
                cluster.advance(ms(30));
                let mut second = start(cluster, 1, "work(3000) return 2", &["{a}later"]);
                for key in ["b", "c", "{a}other"] {
                    other.send(&format!("INCR {key}"));
                    assert_eq!(other.reply_within(ms(60)).as_deref(), Some("1"), "{request}");
                }
                assert_eq!(first.reply(), "1");
                assert_eq!(whole.reply_within(ms(200)).as_deref(), Some("OK"), "{request}");
                assert_eq!(second.reply(), "2");
            });
        }
    }
}

#[test]
fn waiting_flush_neither_fails_other_long_scripts_nor_blocks_keys_behind_them() {
    setup().detects(Rule::PartitionLocksWaitApart).run(|cluster| {
        let mut first = start(cluster, 1, "work(600) return 0", &["first"]);
        let (mut flush, mut other) = (cluster.connect(2), cluster.connect(3));
        flush.send("FLUSHDB");
        // These give way for 500 ms. The last one then waits for `k`, and has no lock meanwhile.
        let mut short = start(cluster, 2, "work(10) return 1", &["free"]);
        let mut holder = start(cluster, 1, "work(600) return 2", &["k"]);
        let mut queued = start(cluster, 1, "work(300) return 3", &["k"]);
        assert_eq!(short.reply_within(ms(500)).as_deref(), Some("1"));
        assert_eq!([first.reply(), holder.reply()], ["0", "2"]);
        cluster.advance(ms(30));
        other.send("INCR other");
        assert_eq!(other.reply_within(ms(30)).as_deref(), Some("1"));
        assert_eq!([queued.reply(), flush.reply()], ["3", "OK"]);
    });
}

#[test]
fn pipeline_does_not_overtake_a_command_that_waits_for_a_long_script() {
    setup().detects(Rule::BatchesStopBehindScripts).run(|cluster| {
        let mut client = cluster.connect(2);
        assert_eq!(client.pipeline(&["RPUSH list 1", "SET w_1 old"]), ["1", "OK"]);
        let mut script = start(cluster, 1, "work(200) return 0", &["own"]);
        let lines = ["SORT list GET w_* STORE copy", "SET w_1 new", "LPOP copy", "DEL list"];
        assert_eq!(client.pipeline(&lines), ["1", "OK", "\"old\"", "1"]);
        assert_eq!(script.reply(), "0");
    });
}

#[test]
fn table_reads_pass_a_long_script_and_see_none_of_its_writes() {
    setup().run(|cluster| {
        let mut script = start(cluster, 1, "r('SET', 'k', 1) work(300) return 1", &[]);
        let mut reader = cluster.connect(2);
        reader.send("DBSIZE");
        assert_eq!(reader.reply_within(ms(30)).as_deref(), Some("0"));
        assert_eq!((script.reply(), reader.call("DBSIZE")), ("1".into(), "1".into()));
    });
}

#[test]
fn long_script_that_scans_its_table_sees_its_own_writes_and_no_others() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "MSET a 1 b 2"), "OK");
        let body = "r('DEL', 'a') r('SET', 'b', 3) r('SET', 'c', 4) local size = r('DBSIZE') \
            work(100) local keys = r('KEYS', '*') table.sort(keys) return {size, keys}";
        let mut script = start(cluster, 2, body, &["a"]);
        assert_eq!(cluster.call(1, "SET d 5"), "OK");
        assert_eq!(script.reply(), r#"[2 ["b" "c"]]"#);
    });
}

#[test]
fn keys_of_a_long_script_do_not_expire() {
    setup().detects(Rule::LongScriptsKeepTheirKeys).run(|cluster| {
        assert_eq!(cluster.call(1, "SET lease mine PX 150"), "OK");
        let body = "local before = r('GET', 'lease') work(600) return {before, r('GET', 'lease')}";
        assert_eq!(start(cluster, 1, body, &["other"]).reply(), r#"["mine" "mine"]"#);
        assert_eq!(cluster.call(1, "GET lease"), "nil");
    });
}

#[test]
fn keys_that_expire_together_do_so_for_a_long_script() {
    setup().detects(Rule::LongScriptsSeeOneMoment).run(|cluster| {
        assert_eq!(cluster.connect(1).exec(&["SET a 1 PX 150", "SET b 1 PX 150"]), "[OK OK]");
        let body = "local a = r('EXISTS', 'a') work(400) return {a, r('EXISTS', 'b')}";
        let mut script = start(cluster, 1, body, &["a"]);
        cluster.advance(ms(150));
        assert_eq!(cluster.call(1, "EXISTS b"), "0");
        assert_eq!(script.reply(), "[0 0]");
    });
}

/// Another write moves the partition's clock on before the script is logged.
#[test]
fn effects_of_a_long_script_keep_its_timestamp_and_its_ttls_count_from_the_commit() {
    setup().detects(Rule::EffectsKeepTheirTimestamp).run(|cluster| {
        let body = "r('SET', 'lock', 1, 'PX', 200) local id = r('XADD', 's', '*', 'f', 'v') \
            work(400) return id";
        let mut script = start(cluster, 1, body, &["s"]);
        assert_eq!(cluster.call(1, "SET other 1"), "OK");
        let id = script.reply();
        assert_eq!(cluster.call(1, "XRANGE s - +"), format!(r#"[[{id} ["f" "v"]]]"#));
        assert!((150..=200).contains(&cluster.call(1, "PTTL lock").parse::<i64>().unwrap()));
    });
}

/// The leader executes an `INCR`, and keeps its entry open because the undo log is large. A transfer
/// of the leadership then makes it reject the entry, and finally fails.
#[test]
fn long_script_starts_again_if_a_write_that_it_has_read_is_rolled_back() {
    setup().detects(Rule::RollbacksAbortLongScripts).run(|cluster| {
        quorate_base::rules::use_small_limits();
        let (body, large) = ("local n = r('INCR', 'n') work(1500) return n", "x".repeat(4_000));
        let [mut writer, mut client, mut script, mut operator] =
            [(); 4].map(|()| cluster.connect(1));
        assert_eq!(script.call_words(&eval(body, &["n"])), "1");
        assert_eq!(writer.call(&format!("SET large {large}")), "OK");
        // This renews the lease on the cached scripts, which would otherwise wait for a commit.
        assert_eq!(script.call("EVAL return(1) 0"), "1");
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        writer.send("DEL large");
        cluster.advance(ms(20));
        // The reply waits for the audit log.
        operator.send("CLUSTER TRANSFER 0 2");
        cluster.advance(ms(10));
        client.send("INCR n");
        cluster.advance(ms(10));
        script.send_words(&eval(body, &["n"]));
        cluster.advance(ms(30));
        cluster.lift(3, Condition::HungDisk);
        let mut counts = [client.reply(), script.reply()];
        counts.sort();
        assert_eq!(counts, ["2", "3"]);
        cluster.lift(2, Condition::HungDisk);
    });
}

#[test]
fn long_script_starts_again_after_a_change_of_leader() {
    setup().detects(Rule::LongScriptsEndWithTheirTerm).run(|cluster| {
        let mut script = start(cluster, 3, &INCREMENT.replace("300", "900"), &["declared"]);
        let transfer = |from, to: u16| {
            assert_eq!(cluster.call(from, &format!("CLUSTER TRANSFER 0 {to}")), "1");
            cluster.wait_for("the transfer", TIMEOUT, || {
                cluster.leader_of("n", to).filter(|id| *id == to)
            });
        };
        transfer(1, 2);
        let mut client = cluster.connect(2);
        client.send("INCR n");
        cluster.advance(ms(100));
        transfer(2, 1);
        let mut counts = [client.reply(), script.reply()];
        counts.sort();
        assert_eq!(counts, ["1", "2"]);
    });
}

#[test]
fn split_waits_for_a_long_script_which_may_then_span_the_children() {
    Setup::elastic().run(|cluster| {
        let body = "r('INCR', 'a') work(300) return r('INCR', 'b')";
        let mut script = start(cluster, 2, body, &["a"]);
        split(cluster);
        assert_eq!((script.reply(), partitions(cluster).len()), ("1".into(), 2));
        assert_eq!(script.call_words(&eval(body, &["a"])), "2");
        assert_eq!(cluster.call(3, "MGET a b"), r#"["2" "2"]"#);
    });
}

#[test]
fn long_scripts_that_need_each_others_keys_both_complete() {
    setup().detects(Rule::OlderScriptsWound).run(|cluster| {
        let body = "r('INCR', KEYS[1]) work(200) return r('INCR', KEYS[1] == 'a' and 'b' or 'a')";
        let begun = cluster.now();
        let scripts = ["a", "b"].map(|key| start(cluster, 2, body, &[key]));
        assert_eq!(scripts.map(|mut script| script.reply()), ["1", "2"]);
        assert!(cluster.now() - begun < seconds(3));
    });
}

/// The short script holds `second` while it waits for `first`.
#[test]
fn long_script_wounds_a_transaction_that_waits_for_it() {
    Setup::new().with("partitions: 3").detects(Rule::OlderWounds).run(|cluster| {
        let (far, begun) = (cluster.key_on(2, "far"), cluster.now());
        let first = format!("{{{}}}first", cluster.key_on(1, "near"));
        let second = first.replace("}first", "}second");
        let long = format!("r('INCR', KEYS[1]) work(200) return r('INCR', '{second}')");
        let mut long = start(cluster, 1, &long, &[&first]);
        let short = format!("r('INCR', KEYS[1]) r('INCR', '{first}') return r('INCR', KEYS[2])");
        let mut short = start(cluster, 3, &short, &[&far, &second]);
        assert_eq!([long.reply(), short.reply()], ["1", "2"]);
        assert!(cluster.now() - begun < seconds(2));
    });
}

#[test]
fn snapshot_and_failover_contain_nothing_of_an_unfinished_script() {
    setup().run(|cluster| {
        assert_eq!(cluster.call(1, "MSET a old b old"), "OK");
        let mut script = start(cluster, 2, "r('SET', 'a', 'new') r('DEL', 'b') work(1e9)", &["a"]);
        assert_eq!(cluster.call(1, "CLUSTER SNAPSHOT"), "1");
        cluster.wait_for_log(1, &["snapshot of partition 0"]);
        cluster.kill(1);
        cluster.start(1);
        // The script has started again at the next leader.
        cluster.wait_for("the kill", TIMEOUT, || {
            (cluster.call(3, "SCRIPT KILL") == "OK").then_some(())
        });
        assert!(script.reply().contains("killed"));
        assert_eq!(cluster.call(1, "MGET a b"), r#"["old" "old"]"#);
    });
}

#[test]
fn long_script_ends_with_the_node_of_its_client() {
    setup().run(|cluster| {
        let _script = start(cluster, 2, "r('SET', 'a', 'late') work(4000)", &["a"]);
        cluster.pause(2);
        cluster.advance(seconds(3));
        assert_eq!(cluster.call(1, "GET a"), "nil");
        cluster.advance(seconds(8));
        assert_eq!(cluster.call(1, "GET a"), "nil");
    });
}

#[test]
fn stopped_call_has_no_effect_and_spares_the_rest_of_its_transaction() {
    setup().with("limits: { script_time: 2s }").run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET lua-time-limit 200"), "OK");
        let mut client = cluster.connect(2);
        for (count, error) in [(1, "killed"), (2, "script_time")] {
            client.send_all(&["MULTI", "INCR before"]);
            client.send_words(&eval("r('SET', 'a', 1) work(1e9)", &["declared"]));
            client.send_all(&["INCR after", "EXEC"]);
            cluster.advance(ms(400));
            assert!(cluster.call(3, "GET a").starts_with("-BUSY"));
            if error == "killed" {
                assert_eq!(cluster.call(3, "SCRIPT KILL"), "OK");
            }
            let reply = [(); 5].map(|()| client.reply()).last().unwrap().clone();
            assert!(
                reply.starts_with(&format!("[{count} -ERR")) && reply.contains(error),
                "{reply}"
            );
            assert!(reply.ends_with(&format!(" {count}]")), "{reply}");
            assert_eq!(cluster.call(3, "GET a"), "nil");
        }
    });
}

/// The script fails on an absent key, so each speculative run finds only one more.
#[test]
fn long_script_across_partitions_waits_for_each_key() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let keys: Vec<String> = (1..=60).map(|n| format!("SET k{n} {n}")).collect();
        cluster.connect(1).pipeline(&keys);
        let body = "local sum = 0 for n = 1, 60 do sum = sum + r('GET', 'k' .. n) end \
            work(20) return r('INCRBY', 'sum', sum)";
        assert_eq!(cluster.connect(2).call_words(&eval(body, &[])), "1830");
    });
}
