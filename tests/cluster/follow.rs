//! Tests of `admin follow` and `admin cutover` against real servers, and of `CLUSTER CHECKPOINT`.

use crate::harness::{Client, Cluster, Process, StopOnDrop, TIMEOUT, eventually, free_port};
use crate::operations::admin;
use crate::sources::{LIBRARY, REDIS_7, REDIS_8, Source, VALKEY, fill_cluster};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// A running `admin follow`, with a log of its own.
pub struct Follower {
    pub process: Process,
    log: PathBuf,
    _dir: tempfile::TempDir,
}

impl Follower {
    pub fn start(cluster: &Cluster, url: &str, options: &[&str]) -> Follower {
        let config = cluster.write("follow.txt", "").with_file_name("cluster.yaml");
        let dir = tempfile::TempDir::new().unwrap();
        let (config, log) = (config.to_string_lossy(), dir.path().join("log"));
        let args = [&["admin", "--yes", "--config", &config, "follow", url], options].concat();
        Follower { process: Process::start(&args, &log), log, _dir: dir }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until `condition` holds. The follower must keep running.
    #[track_caller]
    fn until(&mut self, description: &str, mut condition: impl FnMut(&Follower) -> bool) {
        eventually(description, 4 * TIMEOUT, || {
            assert!(self.process.exit_status().is_none(), "the follower has exited");
            condition(self).then_some(())
        });
    }

    #[track_caller]
    fn wait_log(&mut self, text: &str, count: usize) {
        self.until(text, |follower| follower.log().matches(text).count() >= count);
    }

    /// Waits until the follower has committed everything that the source has now.
    #[track_caller]
    pub fn catch_up(&mut self, source: &Source) {
        let mut client = source.connect();
        let goal = number(&client.call("INFO replication"), "master_repl_offset:");
        self.until("the follower catches up", |_| {
            number(&client.call("INFO replication"), ",offset=") >= goal.max(1)
        });
    }

    #[track_caller]
    fn fails_with(mut self, text: &str) {
        let code = self.process.wait().code();
        assert_eq!(code, Some(if self.log().contains("NOPERM") { 5 } else { 1 }));
        assert!(self.log().contains(text), "no {text:?}");
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("--- follower\n{}", self.log());
        }
    }
}

/// Returns the number after the last `label` in `text`, or 0.
fn number(text: &str, label: &str) -> u64 {
    let rest = text.rsplit_once(label).map_or("", |(_, rest)| rest);
    rest.split(|c: char| !c.is_ascii_digit()).next().unwrap().parse().unwrap_or(0)
}

/// Returns the value and expiry time of every key in the given databases.
fn contents(client: &mut Client, databases: &[u8]) -> BTreeMap<String, String> {
    let mut all = BTreeMap::new();
    for database in databases {
        client.call(&format!("SELECT {database}"));
        let keys = client.query(&["KEYS", "*"]).unwrap();
        for key in redis::from_redis_value::<Vec<String>>(keys).unwrap() {
            let kind = client.call(&format!("TYPE {key}"));
            let value = client.call(&match kind.as_str() {
                "list" => format!("LRANGE {key} 0 -1"),
                "set" => format!("SORT {key} ALPHA"),
                "hash" => format!("HMGET {key} f0 f1 f2 f3"),
                "zset" => format!("ZRANGE {key} 0 -1"),
                "stream" => format!("XRANGE {key} - +"),
                _ => format!("GET {key}"),
            });
            let expiry = client.call(&format!("PEXPIRETIME {key}"));
            all.insert(format!("{database} {key}"), format!("{kind} {value} {expiry}"));
        }
    }
    all
}

/// Returns random requests. Most change the data again if they are repeated.
fn random_requests(rng: &mut fastrand::Rng) -> Vec<String> {
    let (a, b, n) = (rng.u8(..4), rng.u8(..4), rng.u32(1..100));
    let script = "redis.call('decrby',KEYS[1],ARGV[1])redis.call('incrby',KEYS[2],ARGV[1])";
    let text = match rng.u8(..20) {
        0 | 1 => format!("MULTI; DECRBY account{a} {n}; INCRBY account{b} {n}; EXEC"),
        2 | 3 => format!("EVAL {script} 2 account{a} account{b} {n}"),
        4 => format!("INCR counter{a}; APPEND text{a} {n}"),
        5 => format!("SET plain{a} {n}; SET plain{b} x{n}"),
        6 => format!("RPUSH list{a} {n}; LMOVE list{a} list{b} LEFT RIGHT"),
        7 => format!("SADD set{a} {n} x{n}; SPOP set{a}"),
        8 => format!("HINCRBY hash{a} f{b} {n}"),
        9 => format!("ZINCRBY zset{a} 1 m{n}; ZPOPMIN zset{b}"),
        10 => format!("XADD stream{a} MAXLEN 20 * n {n}"),
        // These keys are overdue by the time that a delayed follower renews them.
        11 | 12 => format!("SET renewed{n} 1 PX 300; INCR renewed{n}; PEXPIRE renewed{n} 9000000"),
        13 => format!("SET brief{a} 1 PX {n}"),
        14 => format!("INCR brief{a}"),
        15 => format!("RENAME brief{a} brief{b}"),
        16 => format!("SELECT 1; INCR other{a}; PING; INCR other{b}; SELECT 0"),
        17 if n < 10 => "SWAPDB 1 2".into(),
        18 if n < 5 => "SELECT 2; FLUSHDB; SELECT 0".into(),
        _ => format!("MULTI; SELECT 1; RPUSH log {n}; SELECT 0; INCR logged; PUBLISH news x; EXEC"),
    };
    text.split("; ").map(String::from).collect()
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn follower_warns_of_rounding_and_stops_at_a_result_that_redis_does_not_define() {
    let (cluster, source) = (Cluster::start(), Source::start(REDIS_8));
    let mut client = source.connect();
    client.call("CONFIG SET stream-idmp-maxsize 7");
    Follower::start(&cluster, &source.url(), &[]).fails_with("has `stream-idmp-maxsize 7`");
    client.call("CONFIG SET stream-idmp-maxsize 100");
    let mut follower = Follower::start(&cluster, &source.url(), &[]);
    follower.catch_up(&source);
    client.call("ZADD scores 0.1 a");
    client.call("ZUNIONSTORE sums 3 scores scores scores");
    follower.wait_log("warning: ZUNIONSTORE \"sums\" computes scores", 1);
    client.call("RPUSH list a b c d e f g h i j");
    client.call("SORT list BY w* ALPHA LIMIT 0 4 STORE top");
    follower.fails_with("rejects SORT \"list\": ERR a hold forbids");
    assert_eq!(cluster.connect(1).call("EXISTS list top"), "1");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn writes_are_applied_once_despite_crashes_of_follower_connection_and_nodes() {
    let mut cluster = Cluster::start();
    let source = Source::start_with(REDIS_7, &["--repl-backlog-size", "64mb"]);
    let (mut control, mut writer) = (source.connect(), source.connect());
    let mut rng = fastrand::Rng::with_seed(1);
    let before: Vec<_> = (0..300).flat_map(|_| random_requests(&mut rng)).collect();
    writer.pipeline(&before);
    let (writer_id, stop) = (writer.call("CLIENT ID"), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed)
                && writer.try_pipeline(&random_requests(&mut rng)).is_ok()
            {
                std::thread::sleep(Duration::from_millis(3));
            }
        });
        let mut follower = Follower::start(&cluster, &source.url(), &[]);
        follower.catch_up(&source);
        for round in 0..8 {
            let node = round / 4 + 1;
            match round % 4 {
                0 => {
                    follower.process.kill();
                    follower = Follower::start(&cluster, &source.url(), &[]);
                }
                1 => drop(control.call("CLIENT KILL TYPE replica")),
                2 => {
                    cluster.kill(node);
                    follower.catch_up(&source);
                    cluster.spawn(node);
                    cluster.wait_ready(node);
                }
                _ => {
                    // A suspended follower wakes up after its replacement has moved on.
                    follower.process.signal("STOP");
                    let next = Follower::start(&cluster, &source.url(), &[]);
                    let stale = std::mem::replace(&mut follower, next);
                    follower.catch_up(&source);
                    stale.process.signal("CONT");
                    stale.fails_with("another follower has taken over");
                }
            }
            follower.catch_up(&source);
            let accounts = ["account0", "account1", "account2", "account3"];
            let mut reader = cluster.connect(node);
            for balances in (0..20).filter_map(|_| reader.mget(&accounts).ok()) {
                let sum: i64 = balances.iter().flatten().map(|n| n.parse::<i64>().unwrap()).sum();
                assert_eq!(sum, 0, "a transaction is visible in part: {balances:?}");
            }
        }
        let (code, out, err) = admin(&cluster, &["cutover", &source.url(), "--pause", "60s"]);
        assert!(code == Some(0) && out.starts_with("clients can switch"), "{out}{err}");
        eprintln!("{out}");
        assert!(follower.process.wait().success());
        // The writer is blocked by the pause.
        assert_eq!(control.call(&format!("CLIENT KILL ID {writer_id}")), "1");
        control.call("CLIENT UNPAUSE");
    });
    assert_eq!(number(&control.call("INFO stats"), "sync_full:"), 1);
    let mut client = cluster.connect(1);
    assert_eq!(client.call("CLUSTER HOLDS"), "[]");
    let [mut theirs, mut ours] = [BTreeMap::new(), BTreeMap::new()];
    // The last short-lived keys may expire between the two readings.
    for _ in 0..5 {
        [theirs, ours] = [&mut control, &mut client].map(|side| contents(side, &[0, 1, 2]));
        if theirs == ours {
            break;
        }
    }
    assert_eq!(theirs, ours);
    let (code, out, err) = admin(&cluster, &["compare", &source.url()]);
    assert_eq!(code, Some(0), "{out}{err}");
    Follower::start(&cluster, &source.url(), &[]).fails_with("has been cut over");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn follower_resynchronises_and_never_skips_a_command() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    client.call("SET precious 1");
    for (program, diskless) in [(REDIS_8, "yes"), (VALKEY, "no")] {
        let options = ["--repl-diskless-sync", diskless, "--repl-backlog-size", "16kb"];
        let source = Source::start_with(program, &options);
        let (url, mut writer) = (source.url(), source.connect());
        source.fill();
        let refusal = if program == REDIS_8 { "is not empty" } else { "different replication" };
        Follower::start(&cluster, &url, &[]).fails_with(refusal);
        let mut follower = Follower::start(&cluster, &url, &["--force"]);
        follower.wait_log("lag 0 bytes, 0.0 s", 1);
        assert_eq!(client.call("DBSIZE"), writer.call("DBSIZE"));
        assert!(client.call("FUNCTION LIST").contains("sample_echo"));

        // A flush keeps the checkpoint, and WAIT counts the cluster only after the commit.
        let lines = ["FLUSHALL", "FUNCTION DELETE sample", "SET gone 1", "WAIT 1 0"];
        assert_eq!(writer.pipeline(&lines.map(String::from))[3], "1");
        assert_eq!(client.call("KEYS *"), "[\"gone\"]");
        assert_eq!(client.call("FUNCTION LIST"), "[]");

        // The backlog overflows while no follower runs, so the earlier copy is replaced.
        drop(follower);
        writer.call("DEL gone");
        writer.query(&["FUNCTION", "LOAD", LIBRARY]).unwrap();
        writer.pipeline(&vec![format!("SET filler {}", "x".repeat(1_000)); 500]);
        let mut follower = Follower::start(&cluster, &url, &[]);
        follower.wait_log("streaming from", 1);
        assert!(follower.log().contains("the copy starts again"));
        assert_eq!(client.call("KEYS *"), "[\"filler\"]");

        // A command fails in the cluster only. Its transaction is rolled back, at every restart.
        client.call("CLUSTER WRITABLE");
        assert_eq!(client.call("SET clash text"), "OK");
        let lines = ["INCR n", "MULTI", "INCR n", "RPUSH clash a", "EXEC", "INCR n"];
        writer.pipeline(&lines.map(String::from));
        follower.fails_with("rejects RPUSH \"clash\": WRONGTYPE");
        Follower::start(&cluster, &url, &[]).fails_with("rejects RPUSH \"clash\": WRONGTYPE");
        assert_eq!(client.call("GET n"), "\"1\"");
        let (code, _, err) = admin(&cluster, &["cutover", &url, "--timeout", "1s"]);
        assert!(code == Some(1) && err.contains("the lag is"), "{err}");
        client.call("DEL clash");
        Follower::start(&cluster, &url, &[]).catch_up(&source);
        assert_eq!(client.call("GET n"), "\"3\"");

        // A promoted replica continues the stream under a new replication ID.
        let port = source.port.to_string();
        let replica = Source::start_with(program, &["--replicaof", "127.0.0.1", &port]);
        let mut promoted = replica.connect();
        eventually("the replica has the data", TIMEOUT, || {
            (promoted.call("GET n") == "\"3\"").then_some(())
        });
        let mut follower = Follower::start(&cluster, &url, &[]);
        writer.call("INCR n");
        follower.until("the write arrives", |_| client.call("GET n") == "\"4\"");
        drop(follower);
        let goal = number(&writer.call("INFO replication"), "master_repl_offset:");
        eventually("the replica catches up", TIMEOUT, || {
            (number(&promoted.call("INFO replication"), "slave_repl_offset:") >= goal).then_some(())
        });
        promoted.call("REPLICAOF NO ONE");
        promoted.call("INCR n");
        Follower::start(&cluster, &replica.url(), &[]).catch_up(&replica);
        assert_eq!(client.call("GET n"), "\"5\"");
        assert_eq!(number(&promoted.call("INFO stats"), "sync_full:"), 0);
    }
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn replaced_follower_cannot_continue_its_load() {
    let cluster = Cluster::start();
    let source = Source::start_with(REDIS_7, &["--requirepass", "secret"]);
    let (mut client, mut writer) = (cluster.connect(1), source.connect());
    writer.call("AUTH secret");
    writer.call("DEBUG POPULATE 100000");
    let url = source.url().replace("//", "//:secret@");
    let mut stale = Follower::start(&cluster, &url, &[]);
    stale.until("the load begins", |_| client.call("DBSIZE") != "0");
    stale.process.signal("STOP");
    writer.call("CLIENT KILL TYPE replica");
    writer.call("FLUSHALL");
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("lag 0 bytes", 1);
    assert!(!follower.log().contains("secret"));
    stale.process.signal("CONT");
    stale.fails_with("another follower has taken over");
    assert_eq!(client.call("DBSIZE"), "0");

    // Without its hold, the cluster may have expired keys that the source still has.
    client.call("CLUSTER UNHOLD");
    let (code, _, err) = admin(&cluster, &["cutover", &url]);
    assert!(code == Some(1) && err.contains("was removed"), "{err}");
    assert_eq!(writer.call("SET unpaused 1"), "OK");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn redis_cluster_is_followed_shard_by_shard() {
    let (cluster, shards) = (Cluster::start(), Source::start_cluster(REDIS_7));
    fill_cluster(&shards);
    let (url, mut client) = (shards[0].url(), cluster.connect(1));
    let mut writers = shards.each_ref().map(Source::connect);
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("streaming from", 3);

    // The keys `b`, `c` and `a` belong to the first, second and third shard.
    for (writer, key) in writers.iter_mut().zip(["b", "c", "a"]) {
        assert_eq!(writer.call(&format!("INCR {key}")), "1");
    }
    writers[1].call("FLUSHALL");
    shards.iter().for_each(|shard| follower.catch_up(shard));
    assert_eq!(client.call("MGET b c a"), "[\"1\" nil \"1\"]");
    let keys: u64 = writers.iter_mut().map(|one| one.call("DBSIZE").parse::<u64>().unwrap()).sum();
    assert_eq!(client.call("DBSIZE"), keys.to_string());

    // The key `b` starts to move to the second shard.
    let [from, to] = [0, 1].map(|at| writers[at].call("CLUSTER MYID").replace('"', ""));
    assert_eq!(writers[1].call(&format!("CLUSTER SETSLOT 3300 IMPORTING {from}")), "OK");
    assert_eq!(writers[0].call(&format!("CLUSTER SETSLOT 3300 MIGRATING {to}")), "OK");
    let (code, _, err) = admin(&cluster, &["cutover", &url]);
    assert!(code == Some(1) && err.contains("slots are moving"), "{err}");
    assert_eq!(writers[0].call(&format!("MIGRATE 127.0.0.1 {} b 0 60000", shards[1].port)), "OK");
    follower.fails_with("slots are moving");
    for writer in writers.iter_mut().rev() {
        assert_eq!(writer.call(&format!("CLUSTER SETSLOT 3300 NODE {to}")), "OK");
    }
    Follower::start(&cluster, &url, &[]).fails_with("slots are moving");

    let mut follower = Follower::start(&cluster, &url, &["--force"]);
    follower.wait_log("streaming from", 3);
    let (code, out, err) = admin(&cluster, &["cutover", &url]);
    assert!(code == Some(0) && out.starts_with("clients can switch"), "{out}{err}");
    assert!(follower.process.wait().success());
    assert_eq!(client.call("DBSIZE"), keys.to_string());
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn clients_cannot_write_until_the_cut_over() {
    let (cluster, source) = (Cluster::start(), Source::start(REDIS_7));
    let (url, mut client) = (source.url(), cluster.connect(2));
    source.connect().call("RPUSH jobs a b c");
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.catch_up(&source);
    assert_eq!(source.connect().call("LPOP jobs"), "\"a\"");
    assert!(client.call("LPOP jobs").starts_with("-READONLY"));
    assert_eq!(admin(&cluster, &["cutover", &url]).0, Some(0));
    assert_eq!(client.call("LPOP jobs"), "\"b\"");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn abandoned_migration_leaves_the_cluster_to_its_clients() {
    let (cluster, source) = (Cluster::start(), Source::start(REDIS_7));
    let (url, mut client, mut writer) = (source.url(), cluster.connect(1), source.connect());
    writer.call("ACL SETUSER default -psync");
    Follower::start(&cluster, &url, &[]).fails_with("refuses PSYNC");
    assert_eq!(client.call("CLUSTER HOLDS"), "[]");
    client.call("SET precious 1");
    Follower::start(&cluster, &url, &[]).fails_with("is not empty");
    Follower::start(&cluster, &url, &["--force"]).fails_with("nothing was deleted");
    assert_eq!(client.call("GET precious"), "\"1\"");
    assert_eq!(client.call("CLUSTER HOLDS"), "[]");

    // This attempt is abandoned when its checkpoint already permits the deletion of all keys.
    writer.call("ACL SETUSER default +psync");
    writer.call("CONFIG SET repl-diskless-sync-delay 1000");
    let mut follower = Follower::start(&cluster, &url, &["--force"]);
    follower.until("it awaits a snapshot", |_| writer.call("INFO").contains("wait_bgsave"));
    writer.call("ACL SETUSER default -psync");
    writer.call("CLIENT KILL TYPE replica");
    follower.fails_with("run `admin promote`");
    crate::operations::admin_ok(&cluster, &["promote"]);
    client.call("SET precious 2");
    writer.call("ACL SETUSER default +psync");
    Follower::start(&cluster, &url, &[]).fails_with("was removed");
    assert_eq!(client.call("GET precious"), "\"2\"");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn failed_repetition_of_a_cut_over_leaves_the_source_paused() {
    // A heartbeat after the cut-over would stop the repetition before it pauses the source.
    let source = Source::start_with(REDIS_7, &["--repl-ping-replica-period", "3600"]);
    let (cluster, url, mut control) = (Cluster::start(), source.url(), source.connect());
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("streaming from", 1);
    let (code, _, err) = admin(&cluster, &["cutover", &url]);
    assert_eq!(code, Some(0), "{err}");
    assert_eq!(control.call("ACL SETUSER default -client|pause"), "OK");
    let (code, _, err) = admin(&cluster, &["cutover", &url]);
    assert!(code == Some(5) && err.contains("must stay with the cluster"), "{err}");
    let mut straggler = source.connect();
    straggler.send(&["SET", "late", "1"]);
    eventually("the write is blocked", TIMEOUT, || {
        control.call("INFO clients").contains("blocked_clients:1").then_some(())
    });
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn source_that_sentinel_would_fail_over_is_not_paused() {
    let (cluster, source) = (Cluster::start(), Source::start(REDIS_7));
    let url = source.url();
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("streaming from", 1);
    // Every Sentinel keeps this subscription.
    let mut sentinel = source.connect();
    sentinel.send(&["SUBSCRIBE", "__sentinel__:hello"]);
    assert!(sentinel.next(TIMEOUT).is_some());
    let (code, _, err) = admin(&cluster, &["cutover", &url]);
    assert!(code == Some(1) && err.contains("down-after-milliseconds 1200000"), "{err}");
    assert_eq!(source.connect().call("SET unpaused 1"), "OK");
    let (code, _, err) = admin(&cluster, &["cutover", &url, "--ignore-sentinel"]);
    assert_eq!(code, Some(0), "{err}");
    assert_eq!(cluster.connect(1).call("GET unpaused"), "\"1\"");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn keys_that_move_to_a_node_without_slots_are_not_overlooked() {
    let (cluster, buses) = (Cluster::start(), [(); 2].map(|()| free_port().to_string()));
    let [old, new] = buses.each_ref().map(|bus| {
        Source::start_with(REDIS_7, &["--cluster-enabled", "yes", "--cluster-port", bus])
    });
    let (url, mut nodes) = (old.url(), [old.connect(), new.connect()]);
    nodes[0].call("CLUSTER ADDSLOTSRANGE 0 16383");
    nodes[0].call(&format!("CLUSTER MEET 127.0.0.1 {} {}", new.port, buses[1]));
    let [from, to] = nodes.each_mut().map(|node| node.call("CLUSTER MYID").replace('"', ""));
    eventually("the Redis Cluster forms", TIMEOUT, || {
        let is_ready = |node: &mut Client| {
            node.call("CLUSTER INFO").contains("state:ok")
                && node.call("CLUSTER NODES").contains(&to)
        };
        nodes.iter_mut().all(is_ready).then_some(())
    });
    assert_eq!(nodes[0].call("SET b 1"), "OK");
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("streaming from", 1);
    assert_eq!(nodes[1].call(&format!("CLUSTER SETSLOT 3300 IMPORTING {from}")), "OK");
    assert_eq!(nodes[0].call(&format!("CLUSTER SETSLOT 3300 MIGRATING {to}")), "OK");
    assert_eq!(nodes[0].call(&format!("MIGRATE 127.0.0.1 {} b 0 60000", new.port)), "OK");
    for command in ["cutover", "compare", "copy"] {
        let (code, out, err) = admin(&cluster, &[command, &url]);
        assert!(code != Some(0) && err.contains("slots are moving"), "{command}: {out}{err}");
    }
    assert_eq!(nodes[0].call(&format!("CLUSTER SETSLOT 3300 NODE {to}")), "OK");
    follower.fails_with("slots are moving");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn oversized_value_stops_the_follower_until_the_limit_is_raised() {
    let (cluster, source) = (Cluster::start(), Source::start(REDIS_7));
    let (url, mut client, mut writer) = (source.url(), cluster.connect(1), source.connect());
    let mut set_limit = |limit: &str| {
        assert_eq!(client.call(&format!("CONFIG SET proto-max-bulk-len {limit}")), "OK");
        eventually("all nodes have the limit", TIMEOUT, || {
            let has =
                |id| cluster.connect(id).call("CONFIG GET proto-max-bulk-len").contains(limit);
            cluster.ids().all(has).then_some(())
        });
    };
    set_limit("1048576");
    let mut follower = Follower::start(&cluster, &url, &[]);
    follower.wait_log("streaming from", 1);
    writer.pipeline(&["SET small 1".into(), format!("SET large {}", "x".repeat(1_100_000))]);
    follower.fails_with("rejects SET \"large\": an argument is longer than 1048576 bytes");
    assert_eq!(cluster.connect(1).call("KEYS *"), "[\"small\"]");
    set_limit("2097152");
    Follower::start(&cluster, &url, &[]).catch_up(&source);
    assert_eq!(client.call("STRLEN large"), "1100000");
}

#[test]
fn transaction_with_a_checkpoint_is_all_or_nothing() {
    let mut cluster = Cluster::start();
    let exec = |client: &mut Client, swap: &str, commands: &str| {
        let text = format!("MULTI; CLUSTER CHECKPOINT 7 {swap}; {commands}; EXEC");
        client.pipeline(&text.split("; ").map(String::from).collect::<Vec<_>>()).pop().unwrap()
    };
    let mut client = cluster.connect(1);
    client.query(&["CLUSTER", "CHECKPOINT", "7", "", "v0"]).unwrap();
    // The cases run in the partitions, on the coordinator, and on whole tables.
    let cases = ["SET x 1", "SET x 1; RENAME x y", "SWAPDB 3 4", "SWAPDB 3 4; SET x 1; RENAME x y"];
    for (at, case) in cases.iter().enumerate() {
        let (swap, count) = (format!("v{at} v{}", at + 1), format!("\"{}\"", at + 1));
        let commands = format!("INCR n; {case}");
        for failure in ["SET s x; INCR s", "SELECT 16", "KEYS *", "EVAL return 0", "MSET a 1 b"] {
            exec(&mut client, &swap, &format!("{commands}; {failure}"));
            assert_eq!(client.call("CLUSTER CHECKPOINT 7"), format!("\"v{at}\""), "{failure}");
        }
        for _ in 0..2 {
            exec(&mut client, &swap, &commands);
            assert_eq!(client.call("MGET n s"), format!("[{count} nil]"), "{case}");
        }
    }
    assert_eq!(exec(&mut client, "v4 v5", "FLUSHALL"), "[OK OK]");
    assert_eq!(client.call("SCRIPT FLUSH"), "OK");
    assert_eq!(client.call("DBSIZE"), "0");
    assert!(client.call("CLUSTER CHECKPOINT users").starts_with("-ERR invalid checkpoint"));
    assert!(client.call("REPLICAOF host 1").contains("admin follow"));
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.start_all();
    assert_eq!(cluster.connect(2).call("CLUSTER CHECKPOINT 7"), "\"v5\"");
}
