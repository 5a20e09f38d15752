//! Tests of holds, which suspend expiry and eviction during a migration.

use crate::harness::{Client, Cluster, TIMEOUT, eventually, run, show};

/// Table 1 is a small cache that shares its partitions with table 0. Table 2 has its own.
const TABLES: &str = "tables:
  - { index: 1, memory: 200kb, eviction: allkeys-lru }
  - { index: 2, replicas: 1, durability: none }
";

fn exec(client: &mut Client, commands: &[String]) -> String {
    let lines = [&["MULTI".to_owned()], commands, &["EXEC".to_owned()]].concat();
    client.pipeline(&lines).pop().expect("EXEC has a reply")
}

fn admin_status(cluster: &Cluster, options: &[&str]) -> String {
    let file = cluster.data(1).ancestors().map(|dir| dir.join("cluster.yaml")).find(|f| f.exists());
    let file = file.expect("the configuration file");
    let args = [&["--role", "admin", "status", "--config", file.to_str().unwrap()], options];
    let (code, out, err) = run(&args.concat());
    assert_eq!(code, Some(0), "{out}{err}");
    out
}

#[test]
fn nothing_expires_or_is_evicted_until_the_hold_is_removed() {
    let mut cluster = Cluster::start_with(TABLES);
    let [a, b, c] = [1, 2, 3].map(|id| cluster.key_on(id, "key"));
    let mut client = cluster.connect(1);
    assert_eq!(client.call("CLUSTER HOLD move"), "OK");

    // Transactions and scripts run on copies of the keys, which must not expire either.
    let writes = [format!("SET {a} 1 PXAT 5"), format!("INCR {a}"), format!("SET {b} 1 PXAT 6")];
    assert_eq!(exec(&mut client, &writes), "[OK 2 OK]");
    let gathered = [format!("RENAME {b} {c}"), format!("PEXPIREAT {c} 7"), format!("INCR {c}")];
    assert_eq!(exec(&mut client, &gathered), "[OK 1 2]");
    let script = "return {redis.call('incr', KEYS[1]), redis.call('incr', KEYS[2])}";
    assert_eq!(show(&client.query(&["EVAL", script, "2", &a, &a])), "[3 4]");
    assert_eq!(show(&client.query(&["EVAL", script, "2", &a, &c])), "[5 3]");
    assert_eq!(client.call("HSETEX hash PXAT 8 FIELDS 1 field value"), "1");
    let redis::Value::BulkString(payload) = client.query(&["DUMP", "hash"]).unwrap() else {
        panic!("an overdue hash has a payload");
    };
    let mut restore = redis::cmd("RESTORE");
    restore.arg("copy").arg(9).arg(payload).arg("ABSTTL");
    let url = format!("redis://127.0.0.1:{}", cluster.ports(1).client);
    restore.exec(&mut redis::Client::open(url).unwrap()).unwrap();

    // A full cache rejects writes instead of evicting keys.
    assert_eq!(client.call("SELECT 1"), "OK");
    let mut stored = 0;
    eventually("the cache is full", TIMEOUT, || {
        let writes = (stored..stored + 20).map(|key| format!("SET {key} {}", "v".repeat(990)));
        let replies = client.pipeline(&writes.collect::<Vec<_>>());
        stored += replies.iter().filter(|reply| *reply == "OK").count();
        replies.iter().any(|reply| reply.contains("OOM")).then_some(())
    });
    assert!(client.call("INFO stats").contains("evicted_keys:0"));

    // Another storage class is not affected.
    assert_eq!(client.call("SELECT 2"), "OK");
    eventually("the table has leaders", TIMEOUT, || (client.call("DBSIZE") == "0").then_some(()));
    assert_eq!(client.pipeline(&["SET a 1 PXAT 5".into(), "EXISTS a".into()]), ["OK", "0"]);

    // Node 1 recovers the hold from its snapshots, and the others from their logs.
    eventually("node 1 has taken its snapshots", TIMEOUT, || {
        let status = cluster.status(1)?;
        let is_done = status["replicas"].as_array()?.iter().all(|one| one["since_snapshot"] == 0);
        if !is_done {
            // A follower may apply an entry after its snapshot, and then needs another.
            client.call("CLUSTER SNAPSHOT");
        }
        is_done.then_some(())
    });
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.start_all();
    let mut client = cluster.connect(2);
    assert_eq!(client.call("CLUSTER HOLDS"), "[\"move\"]");
    assert_eq!(client.call(&format!("MGET {a} {c}")), "[\"5\" \"3\"]");
    assert_eq!(client.call(&format!("PEXPIRETIME {c}")), "7");
    assert_eq!(client.call("HPEXPIRETIME copy FIELDS 1 field"), "[8]");
    assert_eq!(client.call(&format!("PERSIST {a}")), "1");
    eventually("INFO names the hold", TIMEOUT, || {
        cluster.connect(1).call("INFO replication").contains("quorate_holds:move").then_some(())
    });
    assert!(admin_status(&cluster, &[]).contains("CLUSTER UNHOLD move"));
    cluster.wait_log(1, &["hold 'move' suspends expiry"]);
    admin_status(&cluster, &["--verify"]);

    assert_eq!(client.call("CLUSTER UNHOLD"), "OK");
    assert_eq!(client.call(&format!("EXISTS {c} hash")), "0");
    eventually("overdue keys are removed", TIMEOUT, || {
        (client.call("DBSIZE") == "1").then_some(())
    });
    cluster.wait_log(1, &["hold 'move' was removed"]);
}
