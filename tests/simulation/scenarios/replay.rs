//! Followers repeat what the leader has executed, so the leader's locks must cover everything that
//! a command reads or writes.
//!
//! Table 0 has one partition, which node 1 leads. Table 1 has its own placement, so a transaction
//! that uses both tables leaves an intent in that partition.

use crate::scripted::{Client, Cluster, Condition, Rule, Setup, ms};
use crate::trace::EXPECTS_REPLAY_FAULTS;
use std::time::Duration;

/// Enough time for any step that waits for no timeout.
const MOMENT: Duration = ms(40);

/// A write to all three partitions of table 1. Each node leads one of them.
const JOBS: &str = "MSET a 1 b 1 c 1 d 1 e 1 f 1";

fn setup() -> Setup {
    Setup::new().with("partitions: 1\ntables: [{ index: 1, placement: queue, partitions: 3 }]")
}

/// Returns a transaction of `commands` in table 0, and a write to table 1.
fn across_placements<'a>(commands: &[&'a str]) -> Vec<&'a str> {
    [commands, &["SELECT 1", JOBS, "SELECT 0"]].concat()
}

/// Queues a transaction, and sends its `EXEC` without waiting for the reply.
fn send_exec(client: &mut Client, commands: &[&str]) {
    assert_eq!(client.call("MULTI"), "OK");
    commands.iter().for_each(|line| assert_eq!(client.call(line), "QUEUED"));
    client.send("EXEC");
}

/// Flushes table 0 while it has an intent of a command that names no key, and then fails over.
fn flush_beside_keyless_intent(cluster: &Cluster, before_failover: impl FnOnce()) {
    let (mut client, mut flusher) = (cluster.connect(1), cluster.connect(1));
    for keyless in ["SINTERCARD 0 LIMIT 5", "LMPOP 0 list LEFT"] {
        assert_eq!(client.call("SET key old"), "OK");
        cluster.cut_one_way(1, 2);
        send_exec(&mut client, &across_placements(&[keyless]));
        cluster.advance(MOMENT);
        flusher.send("FLUSHDB");
        cluster.advance(MOMENT);
        cluster.heal();
        assert!(client.reply().starts_with("[-ERR"));
        assert_eq!(flusher.reply(), "OK");
    }
    cluster.wait_idle();
    before_failover();
    cluster.kill(1);
    assert_eq!(cluster.call(2, "GET key"), "nil");
}

#[test]
fn flush_beside_a_transaction_without_keys_survives_its_leader() {
    let setup = setup().detects(Rule::FollowersDoNotDecide).detects(Rule::KeylessPartsTakeALock);
    setup.run(|cluster| flush_beside_keyless_intent(cluster, || {}));
}

/// The leader has a deliberate bug: its flush does not wait for the intent.
#[test]
fn followers_apply_and_report_a_write_that_their_leader_should_have_delayed() {
    setup().run(|cluster| {
        EXPECTS_REPLAY_FAULTS.set(true);
        quorate_base::rules::broken(Rule::KeylessPartsTakeALock, || {
            flush_beside_keyless_intent(cluster, || {
                for id in [2, 3] {
                    cluster.wait_for_log(id, &["ERROR", "has locked (fault 2 of this replica)"]);
                    let (_, metrics) = cluster.http(id, "/metrics").unwrap();
                    assert!(metrics.contains("\nquorate_replay_faults_total 2\n"), "{metrics}");
                }
            });
        });
    });
}

/// The leaders cannot exchange their votes, so node 1 still has the intent when the client on node
/// 3 gets its reply.
#[test]
fn sort_waits_for_an_intent_on_the_keys_of_its_patterns() {
    let script = "EVAL return(redis.call('SORT_RO','ids','BY','nosort','GET','price_*')) 0";
    let sorts: [(&[&str], &str); 5] = [
        (&["SORT ids BY nosort GET price_* STORE out", "LRANGE out 0 -1"], r#"["new"]"#),
        (&["SORT_RO ids BY nosort GET price_*"], r#"["new"]"#),
        (&["MULTI", "SORT_RO ids BY nosort GET price_*", "EXEC"], r#"[["new"]]"#),
        (&["MULTI", "SORT ids BY nosort GET price_*", "DEL out", "EXEC"], r#"[["new"] 0]"#),
        (&[script], r#"["new"]"#),
    ];
    setup().detects(Rule::UnnamedKeysAreLocked).run(|cluster| {
        let mut client = cluster.connect(3);
        assert_eq!(client.call("RPUSH ids a"), "1");
        for (lines, expected) in sorts {
            assert_eq!(client.pipeline(&["DEL out", "SET price_a old"])[1], "OK");
            cluster.cut(1, 2);
            assert_eq!(client.exec(&across_placements(&["SET price_a new"])), "[OK OK OK OK]");
            cluster.after(MOMENT, Cluster::heal);
            assert_eq!(client.pipeline(lines).pop().unwrap(), expected);
            cluster.advance(MOMENT);
        }
    });
}

/// The transaction's read waits for an earlier entry. A write that arrives meanwhile could still be
/// lost when that entry commits.
#[test]
fn sort_in_a_transaction_does_not_see_a_later_uncommitted_write() {
    setup().detects(Rule::UnnamedKeysAreLocked).run(|cluster| {
        let [mut reader, mut earlier, mut later] = [1; 3].map(|id| cluster.connect(id));
        assert_eq!(reader.pipeline(&["RPUSH ids a", "SET price_a old"]), ["1", "OK"]);
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        earlier.send("SET other 1");
        cluster.advance(ms(10));
        send_exec(&mut reader, &["SORT_RO ids BY nosort GET price_*"]);
        cluster.advance(ms(10));
        later.send("SET price_a new");
        cluster.advance(ms(10));
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        assert_eq!(reader.reply(), r#"[["old"]]"#);
        assert_eq!([earlier.reply(), later.reply()], ["OK", "OK"]);
    });
}

/// The checkpoint makes the transactions use the commit protocol. In place, they would share the
/// batch of the `SORT_RO`, which keeps their order by itself.
#[test]
fn pipelined_sort_sees_the_transaction_before_it() {
    setup().detects(Rule::UnnamedKeysAreLocked).run(|cluster| {
        for id in 1..=3 {
            let mut client = cluster.connect(id);
            assert_eq!(client.pipeline(&["DEL ids price_a", "RPUSH ids a"])[1], "1");
            let sort = "SORT_RO ids BY nosort GET price_*";
            let multi = ["MULTI", "CLUSTER CHECKPOINT 0", "INCR price_a", "EXEC"];
            let replies = client.pipeline(&[&multi[..], &[sort], &multi].concat());
            assert_eq!([3, 4, 8].map(|at| &replies[at]), [r#"["" 1]"#, r#"["1"]"#, r#"["" 2]"#]);
        }
    });
}

/// Some of these transactions compute their replies in a dry run.
#[test]
fn sort_in_a_transaction_finds_the_keys_of_its_patterns() {
    setup().run(|cluster| {
        let (mut client, sort) = (cluster.connect(2), "SORT ids BY w_* GET v_* LIMIT 0 1");
        let load = ["RPUSH ids a b", "MSET w_a 2 w_b 1 v_a A v_b B"];
        assert_eq!(client.pipeline(&load), ["2", "OK"]);
        assert_eq!(client.exec(&["DBSIZE", sort, "SET w_b 3", sort]), r#"[5 ["B"] OK ["A"]]"#);
        let swapped = ["SWAPDB 0 2", "SELECT 2", sort, "SELECT 0", "SWAPDB 0 2"];
        assert_eq!(client.exec(&swapped), r#"[OK OK ["A"] OK OK]"#);
        // With a checkpoint, the participants evaluate their parts before they vote.
        let across = across_placements(&["CLUSTER CHECKPOINT 0", sort]);
        assert_eq!(client.exec(&across), r#"["" ["A"] OK OK OK]"#);
        assert_eq!(client.exec(&["FLUSHDB", "RPUSH ids a", sort]), "[OK 1 [nil]]");
    });
}

/// Each reader locks all of table 0, and waits for a grant: node 2 leads `c`, and node 3 `a`.
/// The `GET` makes the lock manager track that lock before the second reader takes it.
#[test]
fn write_waits_for_every_reader_of_the_whole_partition() {
    setup().detects(Rule::TrackedLocksAreQueued).run(|cluster| {
        let [mut first, mut second, mut writer] = [1; 3].map(|id| cluster.connect(id));
        cluster.cut_only(&[(1, 2), (1, 3)]);
        send_exec(&mut first, &["DBSIZE", "SELECT 1", "GET c"]);
        cluster.advance(ms(10));
        assert_eq!(writer.call("GET key"), "nil");
        send_exec(&mut second, &["DBSIZE", "SELECT 1", "GET a"]);
        cluster.advance(ms(10));
        writer.send("SET key 1");
        cluster.advance(ms(10));
        cluster.cut_only(&[(1, 3)]);
        assert_eq!(first.reply(), "[0 OK nil]");
        // The write either waits, or wounds the second reader.
        let has_written = writer.reply_within(MOMENT).is_some();
        if has_written {
            assert_eq!(cluster.connect_to_table(3, 1).call("SET a 2"), "OK");
        }
        cluster.heal();
        let expected = if has_written { r#"[1 OK "2"]"# } else { "[0 OK nil]" };
        assert_eq!(second.reply(), expected);
    });
}
