//! Tests of the operator interfaces: `--role admin`, `/status`, `INFO` and `CLUSTER`.

use crate::harness::{
    Client, Cluster, Process, StopOnDrop, TIMEOUT, eventually, http, run, run_within,
};
use crate::membership::SETTLE_TIMEOUT;
use redis::Value;
use serde_json::Value as Json;
use std::fs::{self, File};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

/// Runs the admin role with the cluster's configuration. Returns the exit code, standard output and
/// standard error.
pub fn admin(cluster: &Cluster, words: &[&str]) -> (Option<i32>, String, String) {
    let file = cluster.write("admin-reads.txt", "").with_file_name("cluster.yaml");
    let file = file.to_str().expect("a UTF-8 path").to_owned();
    // Some commands wait for dozens of moves.
    run_within(SETTLE_TIMEOUT, &[&["--role", "admin", "--config", &file], words].concat())
}

#[track_caller]
pub fn admin_ok(cluster: &Cluster, words: &[&str]) -> String {
    let (code, out, err) = admin(cluster, words);
    assert_eq!(code, Some(0), "{words:?}: {out}{err}");
    out
}

/// Returns the cells of the table in the output of `status` whose header starts with `first`.
pub fn rows<'a>(out: &'a str, first: &str) -> Vec<Vec<&'a str>> {
    let lines = out.lines().skip_while(|line| !line.starts_with(first)).skip(1);
    let lines = lines.take_while(|line| line.starts_with(|c: char| c.is_ascii_digit()));
    let cells = |line: &'a str| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
    lines.map(|line| cells(line).collect()).collect()
}

/// Returns the `/status` entry of `partition` on `node`, or `None` if the node does not lead it.
fn leader_status(cluster: &Cluster, node: u16, partition: u16) -> Option<Json> {
    let status = cluster.status(node)?;
    let mut replicas = status["replicas"].as_array()?.iter();
    replicas.find(|one| one["id"] == partition && one["role"] == "leader").cloned()
}

#[test]
fn status_reports_leaders_and_followers() {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    (0..100).for_each(|n| assert_eq!(client.call(&format!("SET key{n} {n}")), "OK"));

    let healthy = |cluster: &Cluster| {
        let (code, out, _) = admin(cluster, &["status"]);
        (code == Some(0)).then_some(out)
    };
    let out = eventually("the cluster is healthy", TIMEOUT, || healthy(&cluster));
    let sentence = "Healthy: all 3 nodes are up; no data is at risk; 1 node may fail.\n";
    assert!(out.starts_with(sentence) && out.contains("3 nodes, 12 partitions"), "{out}");
    assert_eq!(rows(&out, "NODE")[2][2..4], ["ready", env!("CARGO_PKG_VERSION")], "{out}");
    assert_eq!(rows(&out, "TABLES")[0][..5], ["0-15", "strong", "sync", "3", "100"], "{out}");
    assert!(rows(&out, "PARTITION").is_empty(), "{out}");
    assert_eq!(rows(&admin_ok(&cluster, &["status", "--partitions"]), "PARTITION").len(), 12);
    let json: Json =
        serde_json::from_str(&admin_ok(&cluster, &["status", "--json"])).expect("JSON");
    assert_eq!(json["health"]["may_fail"], 1);
    let nodes = json["nodes"].as_array().expect("nodes");
    for node in nodes {
        let status = &node["status"];
        let replicas = status["replicas"].as_array().expect("replicas");
        assert_eq!(replicas.len(), 12);
        assert!(status["log"]["syncs"].as_u64() > Some(0), "{}", status["log"]);
        for one in replicas {
            assert_eq!(one["voters"].as_array().map(Vec::len), Some(3), "{one}");
            let followers = if one["role"] == "leader" { 2 } else { 0 };
            assert_eq!(one["followers"].as_array().map(Vec::len), Some(followers), "{one}");
        }
        assert!(!status["leader_changes"].as_array().expect("leader changes").is_empty());
    }

    cluster.kill(3);
    let sentence = "Degraded: node 3 is down; no data is at risk; no more nodes may fail.\n";
    let (code, out, _) = eventually("the status reports the lost node", TIMEOUT, || {
        Some(admin(&cluster, &["status"])).filter(|(_, out, _)| out.starts_with(sentence))
    });
    assert_eq!((code, rows(&out, "NODE")[2][2]), (Some(1), "unreachable"), "{out}");
    let partitions = rows(&out, "PARTITION");
    assert_eq!(partitions.iter().filter(|row| row[1] == "under-replicated").count(), 12, "{out}");

    cluster.spawn(3);
    eventually("the cluster is healthy again", TIMEOUT, || healthy(&cluster));

    let set = |client: &mut crate::harness::Client, setting: &str| {
        let line = format!("CONFIG SET {setting}");
        eventually(&line, TIMEOUT, || (client.call(&line) == "OK").then_some(()));
    };
    set(&mut client, "maxmemory 2mb");
    let mut number = 0;
    let sentence = "Degraded: nodes 1-3 are rejecting writes for lack of memory;";
    eventually("the status reports full tables", TIMEOUT, || {
        number += 1;
        client.call(&format!("SET large{number} {}", "x".repeat(500_000)));
        admin(&cluster, &["status"]).1.starts_with(sentence).then_some(())
    });
    set(&mut client, "maxmemory-policy allkeys-lru");
    eventually("a full cache is healthy", TIMEOUT, || healthy(&cluster));

    // Nodes 2 and 3 may have been the only ones with the latest writes.
    cluster.kill(2);
    cluster.kill(3);
    std::fs::remove_dir_all(cluster.data(3)).expect("the data directory");
    cluster.spawn(3);
    let sentence =
        "Unavailable: node 2 is down, and 12 partitions cannot be served; data is at risk";
    eventually("an empty node does not count as a copy", TIMEOUT, || {
        admin(&cluster, &["status"]).1.starts_with(sentence).then_some(())
    });
}

#[test]
fn transferred_leadership_stays_on_its_target() {
    let cluster = Cluster::start();
    let from = (1..=3).find(|node| leader_status(&cluster, *node, 0).is_some()).expect("a leader");
    let to = from % 3 + 1;
    let out = admin_ok(&cluster, &["transfer-leader", "0", &to.to_string()]);
    assert!(out.starts_with(&format!("node {to} leads partition 0")), "{out}");
    // Every node knows the new preferred leader, so none transfers leadership back.
    for node in cluster.ids() {
        let status = cluster.status(node).expect("a status");
        let replicas = status["replicas"].as_array().expect("replicas");
        assert_eq!(replicas[0]["preferred"], to, "at node {node}");
    }
    assert!(leader_status(&cluster, to, 0).is_some());

    let mut client = cluster.connect(to);
    let refused = client.call("CLUSTER TRANSFER 0 9");
    assert_eq!(refused, "-ERR unknown node 9");
    let refused = client.call("CLUSTER TRANSFER x 1");
    assert_eq!(refused, "-ERR value is not an integer or out of range");
    let refused = client.call("CLUSTER TRANSFER 12 1");
    assert_eq!(refused, "-ERR unknown partition 12: expected 0 to 11");
    for (partition, node, reason) in [
        ("0", "9", "unknown node 9: the nodes are 1, 2, 3"),
        ("12", "1", "unknown partition 12: the highest is 11"),
        ("65535", "1", "unknown partition 65535: the highest is 11"),
    ] {
        let (code, _, err) = admin(&cluster, &["transfer-leader", partition, node]);
        assert_eq!((code, err), (Some(1), format!("quorate: {reason}\n")));
    }
    let (code, _, err) = run(&["--role", "admin", "--port", "65500", "status"]);
    assert!(code == Some(1) && err.contains("--port 65500"), "{err}");
}

#[test]
fn clients_see_topology_and_durability_settings() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    eventually("the statistics are available", TIMEOUT, || {
        let info = client.call("INFO persistence");
        info.contains("quorate_log_syncs:").then_some(())
    });
    let info = client.call("INFO replication");
    assert!(info.contains("quorate_replicas:3"), "{info}");
    assert!(info.contains("quorate_partitions_held:12"), "{info}");
    let info = client.call("INFO persistence");
    assert!(info.contains("aof_enabled:1") && info.contains("quorate_durability:sync"), "{info}");
    assert_eq!(client.call("WAIT 1 0"), "1");
    assert_eq!(client.call("WAIT 2 100"), "1");
    assert_eq!(client.call("WAITAOF 1 1 0"), "[1 1]");
    for (words, error) in [
        ("x 0 0", "ERR value is not an integer or out of range"),
        ("2 0 0", "ERR value is out of range, value must between 0 and 1"),
        ("0 -1 0", "ERR value is out of range, must be positive"),
        ("0 0 -1", "ERR timeout is negative"),
    ] {
        assert_eq!(client.call(&format!("WAITAOF {words}")), format!("-{error}"));
    }

    let slots = client.call("CLUSTER SLOTS");
    for node in cluster.ids() {
        let port = cluster.ports(node).client.to_string();
        assert_eq!(slots.matches(&port).count(), 3, "node {node} in every run: {slots}");
    }
    let shards = client.call("CLUSTER SHARDS");
    let roles = ["\"master\"", "\"replica\""].map(|role| shards.matches(role).count());
    assert_eq!(roles, [3, 6], "{shards}");
}

fn fill(cluster: &Cluster) {
    let mut client = cluster.connect(1);
    for n in 0..300 {
        assert_eq!(client.call(&format!("SET key{n} value{n}")), "OK");
    }
    assert_eq!(client.call("SET volatile x PX 100000000"), "OK");
    for (command, reply) in [
        ("SET raw ab", "OK"),
        ("APPEND raw c", "3"),
        ("SET float 1.5", "OK"),
        ("INCRBYFLOAT float 1.5", "\"3\""),
        ("SETRANGE long 900000 end", "900003"),
    ] {
        assert_eq!(client.call(command), reply, "{command}");
    }
    assert_eq!(client.call("SELECT 3"), "OK");
    assert_eq!(client.call("SET third y"), "OK");
}

fn check(cluster: &Cluster) {
    let mut client = cluster.connect(1);
    assert_eq!(client.call("DBSIZE"), "304");
    // Both the values and their encodings are preserved.
    for (command, reply) in [
        ("GET raw", "\"abc\""),
        ("OBJECT ENCODING raw", "\"raw\""),
        ("GET float", "\"3\""),
        ("OBJECT ENCODING float", "\"embstr\""),
        ("OBJECT ENCODING volatile", "\"embstr\""),
        ("STRLEN long", "900003"),
        ("GETRANGE long 899998 900002", r#""\x00\x00end""#),
    ] {
        assert_eq!(client.call(command), reply, "{command}");
    }
    for n in 0..300 {
        assert_eq!(client.call(&format!("GET key{n}")), format!("\"value{n}\""));
    }
    let left: u64 = client.call("PTTL volatile").parse().expect("milliseconds");
    assert!((90_000_000..=100_000_000).contains(&left), "{left}");
    assert_eq!(client.call("SELECT 3"), "OK");
    assert_eq!((client.call("GET third"), client.call("DBSIZE")), ("\"y\"".into(), "1".into()));
}

fn path(path: &Path) -> &str {
    path.to_str().expect("a UTF-8 path")
}

#[test]
fn a_backup_fits_a_cluster_of_another_size() {
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("backup");
    let cluster = Cluster::start();
    fill(&cluster);
    let out = admin_ok(&cluster, &["backup", path(&dir)]);
    assert!(out.starts_with("backed up 305 keys"), "{out}");
    let (code, _, err) = admin(&cluster, &["backup", path(&dir)]);
    assert!(code == Some(1) && err.contains("is not empty"), "{err}");

    let mut other = Cluster::new(1);
    other.start_all();
    let out = admin_ok(&other, &["restore", path(&dir)]);
    assert!(out.starts_with("restored 305 keys"), "{out}");
    check(&other);

    let mut client = other.connect(1);
    assert_eq!(client.call("SET later z"), "OK");
    let (code, _, err) = admin(&other, &["restore", path(&dir)]);
    assert!(code == Some(1) && err.contains("holds 306 keys: use --force"), "{err}");
    admin_ok(&other, &["restore", path(&dir), "--force"]);
    check(&other);

    let image = dir.join("partition-0003.image");
    let mut bytes = std::fs::read(&image).expect("a backup file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&image, bytes).expect("a corrupt backup file");
    let (code, _, err) = admin(&other, &["restore", path(&dir), "--force"]);
    assert!(code == Some(1) && err.contains("partition-0003.image is damaged"), "{err}");
    check(&other);
}

#[test]
fn snapshots_are_made_on_request() {
    let cluster = Cluster::start();
    fill(&cluster);
    let out = admin_ok(&cluster, &["snapshot"]);
    assert_eq!(out.lines().count(), 3, "{out}");
    eventually("every replica has a snapshot", TIMEOUT, || {
        let made = |node: u16| {
            let files = std::fs::read_dir(cluster.data(node).join("snapshots")).into_iter();
            let names = files.flatten().flatten().map(|file| file.file_name());
            names.filter(|name| name.to_string_lossy().ends_with(".snapshot")).count()
        };
        cluster.ids().all(|node| made(node) >= 12).then_some(())
    });
}

#[test]
fn health_lists_unavailable_partitions() {
    let mut cluster = Cluster::start();
    let port = cluster.ports(1).http;
    let health = || http(port, "/health").expect("a reply");
    cluster.kill(2);
    // Other nodes soon take over the partitions that node 2 led.
    eventually("the majority is ready", TIMEOUT, || (health().0 == 200).then_some(()));
    cluster.kill(3);
    let body = eventually("no request is served without a majority", TIMEOUT, || {
        let (code, body) = health();
        let body: Json = serde_json::from_str(&body).expect("JSON");
        let all = body["partitions"].as_array().is_some_and(|lacking| lacking.len() == 12);
        (code == 503 && all).then_some(body)
    });
    assert_eq!(body["status"], "no_quorum", "{body}");
    for lacking in body["partitions"].as_array().expect("partitions") {
        assert!(lacking["reason"].as_str().is_some_and(|reason| !reason.is_empty()), "{lacking}");
    }
    // The cluster becomes healthy again when the nodes restart.
    cluster.start_all();
}

/// The number of accounts, which are spread over all nodes. `SUM` is their total balance.
const ACCOUNTS: usize = 30;
const SUM: i64 = 100 * ACCOUNTS as i64;

fn account(number: usize) -> String {
    format!("account:{number}")
}

/// Moves money between accounts in cross-node transactions until `stop` is set.
fn transfer_money(client: &mut Client, mut number: usize, stop: &AtomicBool, moved: &AtomicU64) {
    while !stop.load(Ordering::Relaxed) {
        number = number * 7 + 11;
        let (from, to) = (account(number % ACCOUNTS), account(number / 3 % ACCOUNTS));
        let transfer =
            ["MULTI".into(), format!("DECRBY {from} 3"), format!("INCRBY {to} 3"), "EXEC".into()];
        // A transfer with an unknown outcome is still atomic, so errors can be ignored.
        if client.try_pipeline(&transfer).is_ok_and(|replies| replies.iter().all(Result::is_ok)) {
            moved.fetch_add(1, Ordering::Relaxed);
        }
        number %= 10_000;
    }
}

fn sum(client: &mut Client) -> i64 {
    let accounts: Vec<String> = (0..ACCOUNTS).map(account).collect();
    let balances = client.mget(&accounts).expect("balances");
    balances.into_iter().map(|one| one.expect("an account").parse::<i64>().expect("money")).sum()
}

/// Writes `keys` keys, each with a value of `bytes` bytes.
fn fill_with(cluster: &Cluster, keys: usize, bytes: usize) {
    let mut client = cluster.connect(1);
    let numbers: Vec<usize> = (0..keys).collect();
    for some in numbers.chunks(500) {
        let set = |n: &usize| format!("SET filler:{n} {n:0bytes$}");
        let lines: Vec<String> = some.iter().map(set).collect();
        assert!(client.pipeline(&lines).iter().all(|reply| reply == "OK"));
    }
}

/// Backs up more data than fits in one reply while transfers run, and restores it into a cluster of
/// a different size.
#[test]
fn backup_under_writes_is_consistent() {
    let cluster = Cluster::start_with("limits: { output_buffer: 1MiB }\n");
    fill_with(&cluster, 6_000, 1_000);
    let mut client = cluster.connect(2);
    for number in 0..ACCOUNTS {
        assert_eq!(client.call(&format!("SET {} 100", account(number))), "OK");
    }
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dirs = ["first", "second"].map(|name| temp_dir.path().join(name));
    let (stop, moved) = (AtomicBool::new(false), AtomicU64::new(0));
    thread::scope(|scope| {
        for node in cluster.ids() {
            let (mut client, stop, moved) = (cluster.connect(node), &stop, &moved);
            scope.spawn(move || transfer_money(&mut client, node.into(), stop, moved));
        }
        let stop = StopOnDrop(&stop);
        for dir in &dirs {
            let before = moved.load(Ordering::Relaxed);
            let (code, out, err) = admin(&cluster, &["backup", path(dir)]);
            assert_eq!(code, Some(0), "{out}{err}");
            assert!(out.starts_with("backed up 6030 keys"), "{out}");
            assert!(err.contains("backing up 6030 keys of 12 partitions"), "{err}");
            eventually("transfers make progress", TIMEOUT, || {
                (moved.load(Ordering::Relaxed) > before).then_some(())
            });
        }
        drop(stop);
    });
    assert_eq!(sum(&mut client), SUM);

    let mut other = Cluster::new(1);
    let text = other.yaml(other.name(), 5);
    other.write("cluster.yaml", &text);
    other.start_all();
    for dir in &dirs {
        admin_ok(&other, &["restore", path(dir), "--force"]);
        let mut client = other.connect(1);
        assert_eq!((sum(&mut client), client.call("DBSIZE")), (SUM, "6030".into()));
        assert_eq!(client.call("GET filler:77"), format!("\"{:01000}\"", 77));
    }
}

/// Sends `CLUSTER BACKUP` and returns the token of each partition's backup snapshot, or the error
/// as text.
fn begin_backup(client: &mut Client, name: &str) -> Result<Vec<String>, String> {
    let begun = match client.query(&["CLUSTER", "BACKUP", name]) {
        Ok(Value::Array(begun)) => begun,
        other => return Err(crate::harness::show(&other)),
    };
    let token = |copy: Value| match copy {
        Value::Array(copy) => match &copy[..] {
            [Value::BulkString(token), Value::Int(_), Value::Int(_), Value::Int(_)] => {
                String::from_utf8_lossy(token).into_owned()
            }
            other => panic!("{other:?}"),
        },
        other => panic!("{other:?}"),
    };
    Ok(begun.into_iter().map(token).collect())
}

#[test]
fn backup_snapshot_needs_its_token_and_ends_on_leader_change() {
    const NAMES: [&str; 2] = ["00000000000000a1", "00000000000000a2"];
    let cluster = Cluster::start();
    fill(&cluster);
    let mut client = cluster.connect(1);
    let tokens = begin_backup(&mut client, NAMES[0]).expect("copies");
    assert_eq!(tokens.len(), 12);
    let mut others = cluster.connect(2);
    let busy = begin_backup(&mut others, NAMES[1]).expect_err("one at a time");
    assert!(busy.starts_with("-TRYAGAIN another backup is in progress"), "{busy}");

    let pull = |client: &mut Client, token: &str, position: u64| {
        client.call(&format!("CLUSTER IMAGE 0 {token} {position}"))
    };
    let piece = pull(&mut client, &tokens[0], 0);
    assert!(piece.starts_with("\"QRIM"), "{piece}");
    assert_eq!(pull(&mut others, &tokens[0], 0), piece, "through any node, and again");
    let other = "ffffffffffffffff";
    assert!(pull(&mut client, other, 0).starts_with("-NOSNAPSHOT partition 0"), "no such token");
    assert!(pull(&mut client, &tokens[0], 1 << 40).starts_with("-NOSNAPSHOT partition 0"));
    for (words, error) in [
        ("IMAGE 12 00 0", "ERR invalid partition: expected 0 to 11"),
        ("IMAGE x 00 0", "ERR invalid partition: expected 0 to 11"),
        ("IMAGE 0 what 0", "ERR value is not an integer or out of range"),
        ("BACKUP 00000000000000a1 SKIP", "ERR syntax error"),
        ("BACKUP 00000000000000a1 SKIP 16", "ERR DB index is out of range"),
        ("BACKUP x", "ERR invalid backup name: expected 16 hexadecimal digits"),
    ] {
        assert_eq!(client.call(&format!("CLUSTER {words}")), format!("-{error}"));
    }
    assert_eq!(client.call("MULTI"), "OK");
    for words in ["BACKUP 00000000000000a1", "IMAGE 0 00 0", "RELEASE 00000000000000a1"] {
        let refused = client.call(&format!("CLUSTER {words}"));
        assert_eq!(refused, "-ERR Command not allowed inside a transaction");
    }
    assert_eq!(client.call("DISCARD"), "OK");

    let from = (1..=3).find(|node| leader_status(&cluster, *node, 0).is_some()).expect("a leader");
    admin_ok(&cluster, &["transfer-leader", "0", &(from % 3 + 1).to_string()]);
    eventually("the backup is released", TIMEOUT, || {
        pull(&mut client, &tokens[0], 0).starts_with("-NOSNAPSHOT partition 0").then_some(())
    });
    // After a release, another backup can start without waiting for the first to finish.
    assert_eq!(client.call(&format!("CLUSTER RELEASE {}", NAMES[0])), "OK");
    let tokens = begin_backup(&mut others, NAMES[1]).expect("copies");
    assert!(pull(&mut client, &tokens[0], 0).starts_with("\"QRIM"));
    // Restarting a backup with the same name takes new snapshots and invalidates the old tokens.
    let reset = begin_backup(&mut others, NAMES[1]).expect("copies");
    assert!(pull(&mut client, &tokens[0], 0).starts_with("-NOSNAPSHOT partition 0"));
    assert!(pull(&mut client, &reset[0], 0).starts_with("\"QRIM"));
}

#[test]
fn incomplete_backup_is_rejected() {
    let cluster = Cluster::start();
    fill(&cluster);
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("backup");
    admin_ok(&cluster, &["backup", path(&dir)]);
    let manifest = dir.join("manifest.json");
    let text = fs::read_to_string(&manifest).expect("a manifest");

    fs::remove_file(&manifest).expect("a manifest");
    let (code, _, err) = admin(&cluster, &["restore", path(&dir), "--force"]);
    assert!(code == Some(1) && err.contains("not a complete backup"), "{err}");
    let (code, _, err) = admin(&cluster, &["backup", path(&dir)]);
    assert!(code == Some(1) && err.contains("an incomplete backup"), "{err}");

    let mut json: Json = serde_json::from_str(&text).expect("JSON");
    json["backup"]["images"].as_array_mut().expect("images").pop();
    fs::write(&manifest, json.to_string()).expect("a manifest");
    let (code, _, err) = admin(&cluster, &["restore", path(&dir), "--force"]);
    assert!(code == Some(1) && err.contains("checksum mismatch"), "{err}");
    check(&cluster);
}

/// The node that the restore is connected to is killed, and the restore continues through the other
/// nodes.
#[test]
fn restore_survives_a_node_failure() {
    const KEYS: usize = 20_000;
    let temp_dir = tempfile::TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("backup");
    let mut first = Cluster::new(1);
    first.start_all();
    fill_with(&first, KEYS, 100);
    admin_ok(&first, &["backup", path(&dir)]);

    let mut cluster = Cluster::start();
    let file = cluster.write("admin-reads.txt", "").with_file_name("cluster.yaml");
    let [out, err] = ["out", "err"].map(|name| temp_dir.path().join(name));
    let args = ["--role", "admin", "--config", path(&file), "restore", path(&dir)];
    let mut restore = Process::start_with_outputs(
        &args,
        File::create(&out).expect("a file"),
        File::create(&err).expect("a file"),
    );
    let mut client = cluster.connect(2);
    eventually("keys arrive", TIMEOUT, || {
        client.call("DBSIZE").parse().ok().filter(|keys: &usize| *keys > 0)
    });
    cluster.kill(1);
    let status = restore.wait();
    let [out, err] = [out, err].map(|file| fs::read_to_string(file).expect("text"));
    assert!(status.success(), "{status}: {out}{err}");
    assert!(out.starts_with(&format!("restored {KEYS} keys")), "{out}");
    eventually("every partition has a leader", TIMEOUT, || {
        (client.call("DBSIZE") == KEYS.to_string()).then_some(())
    });
}
