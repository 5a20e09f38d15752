//! Unusual state survives snapshots, restarts, backups and restores, and is equal on all replicas.

use crate::harness::{Client, Cluster, PARTITIONS, TIMEOUT, eventually, partition_of, show};
use crate::operations::admin_ok;
use quorate_base::ids::PartitionId;
use quorate_store::pages::{BLOCK_BYTES, checksum};
use quorate_store::value::Encoding;
use quorate_wal::{RealDisk, Snapshot, Snapshots};
use redis::cmd;

/// A native payload of an empty stream whose counter of added entries is `u64::MAX`.
const WRAPPING_STREAM: &[u8] =
    b"\xf0\x0c\x10\0\0\0\0\x01\0\0\0\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01\0\
                                 \x0a\0\x47\xbe\x28\x08\x03\x27\x3e\x18";

fn single_node(more: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.write("cluster.yaml", &(cluster.yaml(cluster.name(), PARTITIONS) + more));
    cluster.start_all();
    cluster
}

fn snapshots(cluster: &Cluster) -> Snapshots {
    Snapshots::open(RealDisk, &cluster.data(1).join("snapshots")).expect("the snapshot directory")
}

/// Makes snapshots, kills the node, and returns the snapshot of the key's partition.
fn snapshot_and_kill(cluster: &mut Cluster, key: &str) -> Snapshot {
    let directory = cluster.data(1).join("snapshots");
    let names = || -> Vec<String> {
        let files = std::fs::read_dir(&directory).into_iter().flatten().flatten();
        files.map(|file| file.file_name().to_string_lossy().into_owned()).collect()
    };
    // The file's name begins with the number of its partition.
    let is_of_key = |name: &String| {
        let number =
            name.split(|letter: char| !letter.is_ascii_digit()).find(|part| !part.is_empty());
        name.ends_with(".snapshot")
            && number.and_then(|number| number.parse().ok()) == Some(partition_of(key))
    };
    let before = names();
    admin_ok(cluster, &["snapshot"]);
    eventually("a new snapshot replaces the old one", TIMEOUT, || {
        let now: Vec<String> = names().into_iter().filter(is_of_key).collect();
        (now.len() == 1 && !before.contains(&now[0])).then_some(())
    });
    cluster.kill(1);
    let latest = snapshots(cluster).latest(PartitionId(partition_of(key)));
    latest.expect("a listing").expect("a snapshot")
}

#[test]
fn only_administrators_restore_native_payloads() {
    let mut cluster = single_node("");
    assert_eq!(cluster.connect(1).call("ACL SETUSER app on >secret ~app:* +@write +eval"), "OK");
    let connect = |user: &str| {
        let url = format!("redis://{user}127.0.0.1:{}/", cluster.ports(1).client);
        redis::Client::open(url).unwrap().get_connection().unwrap()
    };
    let (mut app, mut admin) = (connect("app:secret@"), connect(""));
    let restore = |name: &str| cmd(name).arg("app:s").arg(0).arg(WRAPPING_STREAM).clone();
    let script = |name: &str| {
        let text = format!("return redis.call('{name}', KEYS[1], 0, ARGV[1])");
        cmd("EVAL").arg(text).arg(1).arg("app:s").arg(WRAPPING_STREAM).clone()
    };
    for (command, error) in [
        (restore("RESTORE"), "Bad data format"),
        (script("RESTORE"), "Bad data format"),
        (restore("RESTORE-NATIVE"), "NOPERM"),
        (script("RESTORE-NATIVE"), "not allowed from script"),
        (cmd("V.MERGE").arg("app:s").arg("record").clone(), "NOPERM"),
    ] {
        let reply = show(&command.query(&mut app));
        assert!(reply.contains(error), "{reply}");
    }

    restore("RESTORE-NATIVE").exec(&mut admin).unwrap();
    assert_eq!(cluster.connect(1).call("XADD app:s 5-0 f v"), "\"5-0\"");
    snapshot_and_kill(&mut cluster, "app:s");
    cluster.start_all();
    assert_eq!(cluster.connect(1).call("XLEN app:s"), "1");
}

/// Rewrites a snapshot so that the string under `key` claims to be a set. All checksums stay
/// correct.
fn make_unreadable(snapshots: &Snapshots, snapshot: &Snapshot, key: &str) {
    let (mut reader, mut bytes) = (snapshots.read(snapshot).unwrap(), Vec::new());
    while let Some(chunk) = reader.next_chunk().unwrap() {
        bytes.extend(chunk);
    }
    let at = bytes.windows(key.len()).position(|window| window == key.as_bytes()).expect("the key");
    bytes[at - 9] = Encoding::IntSet.number() << 3;
    let mut rest = &mut bytes[5..];
    while let Some((head, behind)) = rest.split_first_chunk_mut::<BLOCK_BYTES>() {
        let content;
        (content, rest) =
            behind.split_at_mut(u32::from_le_bytes(head[1..5].try_into().unwrap()) as usize);
        let sum = checksum(head[0], content);
        head[5..].copy_from_slice(&sum.to_le_bytes());
    }
    snapshots.remove(snapshot).unwrap();
    let mut writer = snapshots.create(snapshot.partition, snapshot.index, reader.meta()).unwrap();
    writer.append(&bytes).unwrap();
    writer.finish().unwrap();
}

#[test]
fn an_operator_can_start_a_node_without_an_unreadable_key() {
    let mut cluster = single_node("");
    assert_eq!(cluster.connect(1).call("MSET {a}bad value {a}good value"), "OK");
    let snapshot = snapshot_and_kill(&mut cluster, "{a}bad");
    make_unreadable(&snapshots(&cluster), &snapshot, "{a}bad");

    cluster.spawn(1);
    assert!(!cluster.process(1).wait().success());
    cluster.wait_log(1, &["key \"{a}bad\" of table 0 is unreadable", "--skip-unreadable-keys"]);
    cluster.kill(1);

    cluster.spawn_customised(1, |command| _ = command.arg("--skip-unreadable-keys"));
    cluster.wait_ready(1);
    cluster.wait_log(1, &["{a}bad", "was dropped"]);
    assert_eq!(cluster.connect(1).call("DEL {a}bad"), "0");
    snapshot_and_kill(&mut cluster, "{a}bad");

    cluster.start_all();
    assert_eq!(cluster.connect(1).call("MGET {a}bad {a}good"), "[nil \"value\"]");
}

#[test]
fn a_backup_with_elements_at_the_size_limit_is_restored() {
    let cluster = single_node("limits: { value: 4096 }\n");
    let (mut client, longest) = (cluster.connect(1), "x".repeat(4096));
    assert_eq!(client.call(&format!("HSET h {longest} {longest}")), "1");
    for name in ["one", "two"] {
        // The comment does not compress, so the payload of both libraries exceeds the limit.
        let noise: String = (1..240u64)
            .map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
            .collect();
        let text = format!(
            "#!lua name={name}\nredis.register_function('{name}', function() return 7 end) --{noise}"
        );
        client.query(&["FUNCTION", "LOAD", &text]).unwrap();
    }
    let dir = tempfile::TempDir::new().unwrap();
    let backup = dir.path().join("backup");
    admin_ok(&cluster, &["backup", backup.to_str().unwrap()]);
    assert_eq!(client.call("FUNCTION FLUSH"), "OK");
    admin_ok(&cluster, &["restore", backup.to_str().unwrap(), "--force"]);
    assert_eq!(client.call(&format!("HSTRLEN h {longest}")), "4096");
    assert_eq!([client.call("FCALL one 0"), client.call("FCALL two 0")], ["7", "7"]);
}

#[test]
fn all_replicas_use_the_configured_stream_node_size() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert_eq!(client.call("CONFIG SET stream-node-max-entries 10"), "OK");
    let add = |key: &str| vec![format!("XADD {key} * f v"); 30];
    let trim = |client: &mut Client, key: &str| client.call(&format!("XTRIM {key} MAXLEN ~ 5"));

    let plain = cluster.key_led_by(2, "plain");
    client.pipeline(&add(&plain));
    assert_eq!(trim(&mut client, &plain), "20");

    client.pipeline(&[vec!["MULTI".to_owned()], add("queued"), vec!["EXEC".to_owned()]].concat());
    assert_eq!(trim(&mut client, "queued"), "20");

    let scripted = cluster.key_led_by(1, "scripted");
    let script = "for i = 1, 30 do redis.call('XADD', KEYS[1], '*', 'f', 'v') end";
    client.query(&["EVAL", script, "1", &scripted]).unwrap();
    assert_eq!(trim(&mut client, &scripted), "20");

    admin_ok(&cluster, &["status", "--verify"]);
}
