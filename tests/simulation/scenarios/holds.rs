//! Holds, which suspend expiry and eviction during a migration.

use crate::scripted::{Rule, Setup, ms, seconds};
use quorate_archive::role::Command;
use quorate_resp::Value;

/// Transactions and scripts run on copies of the keys, which must not expire either.
#[test]
fn nothing_expires_until_the_hold_is_removed() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "key"));
        let mut client = cluster.connect(1);
        assert_eq!(client.call("CLUSTER HOLD move"), "OK");
        let sets = [format!("SET {a} 1 PXAT 5"), format!("INCR {a}"), format!("SET {b} 1 PXAT 6")];
        assert_eq!(client.exec(&sets), "[OK 2 OK]");
        let moves = [format!("RENAME {b} {c}"), format!("PEXPIREAT {c} 7"), format!("INCR {c}")];
        assert_eq!(client.exec(&moves), "[OK 1 2]");
        let script = "return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}";
        assert_eq!(client.call_words(&["EVAL", script, "2", &a, &a]), "[3 4]");
        assert_eq!(client.call_words(&["EVAL", script, "2", &a, &c]), "[5 3]");
        assert_eq!(client.call("HSETEX hash PXAT 8 FIELDS 1 field value"), "1");
        let Value::Bulk(dump) = client.query(&["DUMP", "hash"]) else { panic!("no payload") };
        assert_eq!(client.call_words(&[&b"RESTORE"[..], b"copy", b"9", &dump, b"ABSTTL"]), "OK");

        // Node 1 recovers the hold from its snapshots, and the others from their logs.
        cluster.wait_quiescent();
        client.call("CLUSTER SNAPSHOT");
        cluster.wait_for("node 1 has taken its snapshots", seconds(2), || {
            cluster.replicas(1).iter().all(|one| one["since_snapshot"] == 0).then_some(())
        });
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        let mut client = cluster.connect(2);
        assert_eq!(client.call("CLUSTER HOLDS"), "[\"move\"]");
        assert_eq!(client.call(&format!("MGET {a} {c}")), "[\"5\" \"3\"]");
        assert_eq!(client.call(&format!("PEXPIRETIME {c}")), "7");
        assert_eq!(client.call("HPEXPIRETIME copy FIELDS 1 field"), "[8]");
        assert_eq!(client.call(&format!("PERSIST {a}")), "1");
        cluster.wait_for_log(1, &["hold 'move' suspends expiry"]);
        assert_eq!(cluster.connect(1).info("quorate_holds"), "move");
        assert!(cluster.admin("status").contains("CLUSTER UNHOLD move"));
        cluster.admin("status --verify");

        assert_eq!(client.call("CLUSTER UNHOLD"), "OK");
        assert_eq!(client.call(&format!("EXISTS {c} hash")), "0");
        cluster.advance(seconds(1));
        assert_eq!(client.call("DBSIZE"), "1");
        cluster.wait_for_log(1, &["hold 'move' was removed"]);
    });
}

/// Table 1 is a small cache that shares its partitions with table 0. Table 2 has its own.
#[test]
fn hold_suspends_eviction_and_affects_only_its_storage_class() {
    let tables = "tables:
  - { index: 1, memory: 50kb, eviction: allkeys-lru }
  - { index: 2, replicas: 1, durability: none }";
    Setup::new().with("partitions: 3").with(tables).run(|cluster| {
        assert_eq!(cluster.call(1, "CLUSTER HOLD move"), "OK");
        let mut cache = cluster.connect_to_table(1, 1);
        let writes = (0..100).map(|key| format!("SET {key} {}", "v".repeat(990)));
        let replies = cache.pipeline(&writes.collect::<Vec<_>>());
        let stored = replies.iter().filter(|reply| *reply == "OK").count();
        cluster.advance(ms(500));
        assert!(cache.call("SET more 1").starts_with("-OOM"));
        assert_eq!(cache.call("DBSIZE"), stored.to_string());
        assert_eq!(cache.info("evicted_keys"), "0");

        let mut other = cluster.connect_to_table(1, 2);
        assert_eq!(other.pipeline(&["SET a 1 PXAT 5", "EXISTS a"]), ["OK", "0"]);
    });
}

#[test]
fn read_only_cluster_accepts_only_the_writes_of_its_follower() {
    Setup::new().run(|cluster| {
        let [mut follower, mut worker, mut client] = [1, 2, 3].map(|id| cluster.connect(id));
        worker.send("BLPOP jobs 0");
        assert_eq!(client.pipeline(&["MULTI", "LPOP jobs"]), ["OK", "QUEUED"]);
        cluster.request_role(&[1, 2, 3], Command::Migrate);
        assert_eq!(follower.pipeline(&["CLUSTER WRITABLE", "RPUSH jobs a"]), ["OK", "1"]);
        assert_eq!(worker.reply(), "nil");
        assert!(client.call("EXEC").starts_with("-EXECABORT"));
        for line in ["LPOP jobs", "BLPOP jobs 0", "FLUSHALL", "EVAL return 0", "FUNCTION FLUSH"] {
            assert!(client.call(line).starts_with("-READONLY"), "{line}");
        }

        cluster.kill(3);
        cluster.start(3);
        assert!(cluster.call(3, "LPOP jobs").starts_with("-READONLY"));
        assert_eq!(cluster.call(3, "LLEN jobs"), "1");
        assert!(cluster.admin("promote").contains("the migration is abandoned"));
        assert_eq!(worker.call("LPOP jobs"), "\"a\"");
    });
}

/// Each write runs as `admin follow` sends it, in a transaction with a checkpoint.
#[test]
fn hold_rejects_exactly_the_writes_whose_result_redis_does_not_define() {
    const DATA: [&str; 7] = [
        "RPUSH list a b c d e a",
        "SADD set a b c d e",
        "ZADD zset 1 a 2 b 3 c 4 d 5 e",
        // Only `c` and `d` tie.
        "MSET w:a 1 w:b 2 w:c 3 w:d 3 w:e 4 same:c x same:d x",
        "GEOADD geo 13 38 near 14 38 twin1 14 38 twin2 15 38 far",
        "ZADD mixed 1 b 2 a 3 y 4 x",
        "ZADD equal 0 b 0 a 0 y 0 x",
    ];
    const DEFINED: [&str; 14] = [
        "SORT list BY w:* STORE out",
        "SORT list ALPHA STORE out",
        "SORT list BY w:* ALPHA LIMIT 0 3 STORE out",
        "SORT set BY w:* ALPHA LIMIT 4 1 STORE out",
        "SORT zset BY w:* ALPHA GET w:* GET same:* STORE out",
        "SORT set BY nosort STORE out",
        "SORT list BY nosort BY w:* ALPHA STORE out",
        "GEORADIUS geo 13 38 500 km COUNT 1 STORE out",
        "GEORADIUSBYMEMBER geo near 500 km COUNT 3 STORE out",
        "GEOSEARCHSTORE out geo FROMMEMBER near BYRADIUS 500 km COUNT 2 ANY",
        "ZRANGESTORE out equal [b [x BYLEX",
        "ZRANGESTORE out mixed - + BYLEX LIMIT 1 2",
        "ZRANGESTORE out mixed + (b BYLEX REV",
        "ZREMRANGEBYLEX zset [e +",
    ];
    const UNDEFINED: [&str; 8] = [
        "SORT list BY w:* ALPHA LIMIT 0 4 STORE out",
        "SORT list BY missing:* ALPHA STORE out",
        "SORT set BY w:* ALPHA DESC STORE out",
        "SORT zset BY w:* ALPHA GET same:* GET # STORE out",
        "GEORADIUS geo 13 38 500 km COUNT 2 STORE out",
        "GEOSEARCHSTORE out geo FROMMEMBER near BYBOX 900 900 km DESC COUNT 2 STOREDIST",
        "ZRANGESTORE out mixed [b [x BYLEX",
        "ZREMRANGEBYLEX mixed - [a",
    ];
    for partitions in ["partitions: 1", "partitions: 3"] {
        Setup::new().with(partitions).detects(Rule::MirrorsRejectUndefinedWrites).run(|cluster| {
            let mut client = cluster.connect(2);
            client.pipeline(&DATA);
            assert_eq!(client.call_words(&["CLUSTER", "CHECKPOINT", "0", "", "1"]), "OK");
            assert_eq!(client.call("CLUSTER HOLD follow"), "OK");
            for (number, write) in DEFINED.iter().chain(&UNDEFINED).enumerate() {
                let reply = client.exec(&["CLUSTER CHECKPOINT 0 1 1", "INCR applied", write]);
                let is_rejected = reply.contains("does not define") && reply.contains("--force");
                assert_eq!(is_rejected, number >= DEFINED.len(), "{write}: {reply}");
            }
            assert_eq!(client.call("GET applied"), format!("\"{}\"", DEFINED.len()));
            assert!(client.call("SORT list BY w:* ALPHA").starts_with('['));

            assert_eq!(client.call("CLUSTER UNHOLD follow"), "OK");
            for write in UNDEFINED {
                assert!(!client.call(write).starts_with('-'), "{write}");
            }
        });
    }
}
