//! A test of the option `--skip-unreadable-keys`.

use crate::harness::{Cluster, TIMEOUT, eventually, partition_of};
use crate::operations::admin_ok;
use quorate_base::ids::PartitionId;
use quorate_store::pages::{BLOCK_BYTES, checksum};
use quorate_store::value::Encoding;
use quorate_wal::{RealDisk, Snapshot, Snapshots};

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
    let latest = snapshots(cluster).latest(PartitionId(partition_of(key).into()));
    latest.expect("a listing").expect("a snapshot")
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
    let mut cluster = Cluster::new(1);
    cluster.start_all();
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
