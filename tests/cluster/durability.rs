//! Tests of data directories: ownership checks, detection of corruption, recovery from torn writes,
//! and full disks.

use crate::audit::{audit, run_audited};
use crate::harness::{Cluster, TIMEOUT, eventually};
use crate::operations::admin;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Waits for a node to exit with an error, and returns its last log line.
#[track_caller]
fn end(cluster: &mut Cluster, id: u16) -> String {
    let status = cluster.process(id).wait();
    let log = cluster.log(id);
    assert!(matches!(status.code(), Some(1..)), "{status}: {log}");
    cluster.kill(id);
    log.lines().last().unwrap_or_default().to_owned()
}

/// Returns the paths of a node's log segments, oldest first.
fn segments(cluster: &Cluster, id: u16) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.data(id).join("log")).expect("a log");
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    paths.sort();
    paths
}

/// Returns the offset after the last non-zero byte of a segment. Segments are preallocated, so the
/// file size is not the written length.
fn written(path: &Path) -> usize {
    let bytes = fs::read(path).expect("a segment");
    bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)
}

fn change(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).expect("a segment");
    change(&mut bytes);
    fs::write(path, bytes).expect("a segment");
}

/// Starts three nodes, writes `keys` several times, and kills all nodes.
fn written_and_killed(keys: &[String]) -> Cluster {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for n in 0..20 {
        client.mset_all(keys, &format!("value {n} {}", "x".repeat(200))).expect("MSET");
    }
    client.mset_all(keys, "last").expect("MSET");
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster
}

fn keys() -> Vec<String> {
    (0..20).map(|n| format!("durable:{n}")).collect()
}

#[track_caller]
fn assert_data_intact(cluster: &Cluster, keys: &[String]) {
    for id in cluster.ids() {
        let held = eventually("all keys are read", TIMEOUT, || cluster.connect(id).mget(keys).ok());
        assert!(held.iter().all(|value| value.as_deref() == Some("last")), "node {id}: {held:?}");
    }
}

#[test]
fn a_second_process_on_a_directory_is_refused() {
    let mut cluster = Cluster::start();
    let other = Cluster::new(3);
    // Use different ports, but the same cluster name and data directory.
    let name = cluster.name().to_owned();
    let own = other.data(1).parent().expect("a directory").to_owned();
    let text = other.yaml(&name, 12);
    let place = cluster.data(1).parent().expect("a directory").to_owned();
    let text = text.replace(own.to_str().expect("UTF-8"), place.to_str().expect("UTF-8"));
    let file = other.write("cluster.yaml", &text);
    let args = ["--role", "node", "--id", "1", "--config", file.to_str().expect("UTF-8")];
    let (code, _, error) = crate::harness::run(&args);
    assert!(matches!(code, Some(1..)), "{code:?}: {error}");
    let path = cluster.data(1);
    for words in ["in use by another process", path.to_str().expect("UTF-8")] {
        assert!(error.contains(words), "{words} in {error}");
    }
    // The first process is unaffected.
    assert_eq!(cluster.connect(1).call("SET a b"), "OK");
    assert!(cluster.process(1).exit_status().is_none());
}

#[test]
fn another_clusters_or_nodes_directory_is_refused() {
    let keys = keys();
    let mut cluster = written_and_killed(&keys);
    let (mine, name) = (cluster.data(1), cluster.name().to_owned());

    let text = cluster.yaml("someone-elses", 12);
    let file = cluster.write("other.yaml", &text);
    cluster.spawn_with(1, &file);
    let line = end(&mut cluster, 1);
    for words in [mine.to_str().expect("UTF-8"), name.as_str(), "someone-elses"] {
        assert!(line.contains(words), "{words} in {line}");
    }

    let (theirs, aside) = (cluster.data(2), cluster.data(9));
    for (from, to) in [(&mine, &aside), (&theirs, &mine), (&aside, &theirs)] {
        fs::rename(from, to).expect("an unused directory");
    }
    cluster.spawn(1);
    let line = end(&mut cluster, 1);
    assert!(line.contains("belongs to node 2") && line.contains("node 1"), "{line}");

    for (from, to) in [(&theirs, &aside), (&mine, &theirs), (&aside, &mine)] {
        fs::rename(from, to).expect("an unused directory");
    }
    cluster.start_all();
    assert_data_intact(&cluster, &keys);
}

#[test]
fn a_flipped_bit_within_a_log_is_refused_and_the_file_named() {
    let keys = keys();
    let mut cluster = written_and_killed(&keys);
    let path = segments(&cluster, 2).remove(0);
    let place = written(&path) / 2;
    change(&path, |bytes| bytes[place] ^= 0x10);
    cluster.spawn(2);
    let line = end(&mut cluster, 2);
    assert!(line.contains(path.to_str().expect("UTF-8")), "{path:?} in {line}");
    let offset = line.split(|c: char| !c.is_ascii_digit()).filter_map(|word| word.parse().ok());
    let near = |offset: usize| offset <= place && place < offset + 10_000;
    assert!(offset.clone().any(near), "a byte offset near {place} in {line}");

    // The other nodes have all the data and serve it without node 2.
    for id in [1, 3] {
        cluster.spawn(id);
    }
    for id in [1, 3] {
        cluster.wait_ready(id);
        let held = eventually("a majority serves requests", TIMEOUT, || {
            cluster.connect(id).mget(&keys).ok()
        });
        assert!(held.iter().all(|value| value.as_deref() == Some("last")), "node {id}: {held:?}");
    }
    // Once the bit is repaired, node 2 starts with its existing data.
    change(&path, |bytes| bytes[place] ^= 0x10);
    cluster.start_all();
    assert_data_intact(&cluster, &keys);
}

#[test]
fn torn_log_tail_is_reported_and_truncated() {
    let keys = keys();
    let mut cluster = written_and_killed(&keys);
    let path = segments(&cluster, 3).pop().expect("a segment");
    let end = written(&path);
    // Simulate a power failure during the last write, before it was synced.
    change(&path, |bytes| bytes[end - 3..end].fill(0));
    fs::write(cluster.data(3).join("synced"), [0; 24]).expect("the sync marker file");
    cluster.start_all();
    cluster.wait_log(3, &["log tail torn at byte", path.to_str().expect("UTF-8"), "truncated"]);
    assert_data_intact(&cluster, &keys);
    let mut client = cluster.connect(3);
    client.mset_all(&keys, "last").expect("MSET");
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.start_all();
    assert_data_intact(&cluster, &keys);
}

/// Without the `synced` file, which records the last sync position, a truncated log cannot be
/// distinguished from a torn write.
#[test]
fn log_without_its_synced_file_is_rejected() {
    let keys = keys();
    let mut cluster = written_and_killed(&keys);
    let note = cluster.data(3).join("synced");
    let saved = fs::read(&note).expect("the sync marker file");
    fs::remove_file(&note).expect("the file is removed");
    cluster.spawn(3);
    let line = end(&mut cluster, 3);
    let path = note.to_str().expect("UTF-8");
    assert!(line.contains(path) && line.contains("the file is missing"), "{line}");
    fs::write(&note, saved).expect("the file is restored");
    cluster.start_all();
    assert_data_intact(&cluster, &keys);
}

/// The last write was synced and acknowledged, but no later log record proves this.
#[test]
fn damage_to_the_last_synced_write_is_refused() {
    let keys = keys();
    let mut cluster = written_and_killed(&keys);
    let path = segments(&cluster, 3).pop().expect("a segment");
    // Use the position in the `synced` file. The bytes after it depend on the timing of the kill.
    let note = fs::read(cluster.data(3).join("synced")).expect("the sync marker file");
    let end = note[12..20].try_into().map(u64::from_le_bytes).expect("eight bytes") as usize;
    change(&path, |bytes| {
        bytes[end - 1] ^= 1;
        bytes.truncate(end);
    });
    cluster.spawn(3);
    let status = cluster.process(3).wait();
    assert_eq!(status.code(), Some(1), "{status}");
    cluster.wait_log(
        3,
        &[
            "damaged at byte",
            "incomplete batch in synced data",
            "move the node's data directory away",
        ],
    );
}

/// A small tmpfs that is unmounted when dropped. Mounting it requires privileges.
struct SmallTmpfs(PathBuf);

impl SmallTmpfs {
    fn mount(at: &Path, size: &str) -> Option<SmallTmpfs> {
        fs::create_dir_all(at).expect("a directory");
        let options = format!("size={size}");
        let status = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &options, "tmpfs"])
            .arg(at)
            .stderr(std::process::Stdio::null())
            .status();
        status.is_ok_and(|status| status.success()).then(|| SmallTmpfs(at.to_owned()))
    }

    fn grow(&self, size: &str) {
        let options = format!("remount,size={size}");
        let status = Command::new("mount").args(["-o", &options]).arg(&self.0).status();
        assert!(status.expect("mount").success());
    }
}

impl Drop for SmallTmpfs {
    fn drop(&mut self) {
        // Unmount lazily, because the nodes may still be exiting.
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

/// The log has preallocated space, so only the write of the map notices the full disk.
#[test]
fn node_stores_the_map_in_the_reserved_space_or_exits() {
    let mut cluster = Cluster::new(3);
    let Some(_small) = SmallTmpfs::mount(&cluster.data(3), "20m") else {
        return eprintln!("SKIPPED: this user may not mount a small file system");
    };
    cluster.start_all();
    eventually("the map is stored", TIMEOUT, || cluster.data(3).join("map").exists().then_some(()));
    let fill_disk_and_change_map = |cluster: &Cluster, change: &str| {
        assert!(fs::write(cluster.data(3).join(change), vec![1; 20 << 20]).is_err());
        admin(cluster, &["moves", change]);
    };
    fill_disk_and_change_map(&cluster, "pause");
    eventually("node 3 has the new map", TIMEOUT, || {
        (cluster.status(3)?["map"]["moves"]["is_paused"] == true).then_some(())
    });
    fill_disk_and_change_map(&cluster, "resume");
    assert!(!cluster.process(3).wait().success());
}

/// The nodes' disks fill up one after another. Each full node exits and logs the reason, no
/// acknowledged write is lost, and the nodes recover once there is space.
#[test]
fn a_full_disk_stops_a_node_and_loses_nothing() {
    let mut cluster = Cluster::new(3);
    let mut mounted = Vec::new();
    for (id, size) in cluster.ids().zip(["14m", "20m", "26m"]) {
        match SmallTmpfs::mount(&cluster.data(id), size) {
            Some(small) => mounted.push(small),
            None => {
                eprintln!("SKIPPED: this user may not mount a small file system");
                return;
            }
        }
    }
    cluster.start_all();
    let accounts = run_audited(&mut cluster, "full", |cluster, count| {
        count.wait_for_acks(100);
        let value = "x".repeat(100_000);
        for id in [1, 2] {
            // Write through node 3, which has the largest disk.
            let mut client = cluster.connect(3);
            eventually(&format!("node {id} is full"), TIMEOUT, || {
                let reply = client.call(&format!("SET filler {value}"));
                assert!(reply == "OK" || reply.starts_with('-'), "{reply}");
                cluster.process(id).exit_status()
            });
            let line = end(cluster, id);
            for words in ["not enough disk space", "stopping"] {
                assert!(line.contains(words), "{words} in {line}");
            }
            if id == 1 {
                count.wait_for_acks(100);
            }
        }
        mounted.iter().for_each(|small| small.grow("64m"));
        cluster.start_all();
        count.wait_for_acks(100);
    });
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.start_all();
    audit(&cluster, &accounts);
    cluster.wait_idle();
}

/// A node with a full disk uses its reserved space to start. The second time, it waits for free
/// space and then starts without intervention.
#[test]
fn node_starts_on_a_full_disk_or_waits_for_space() {
    let mut cluster = Cluster::new(3);
    let Some(small) = SmallTmpfs::mount(&cluster.data(1), "20m") else {
        eprintln!("SKIPPED: this user may not mount a small file system");
        return;
    };
    cluster.start_all();
    let value = "x".repeat(100_000);
    let fill = |cluster: &mut Cluster| {
        let mut client = cluster.connect(3);
        eventually("node 1 is full", TIMEOUT, || {
            let reply = client.call(&format!("SET filler {value}"));
            assert!(reply == "OK" || reply.starts_with('-'), "{reply}");
            cluster.process(1).exit_status()
        });
        let line = end(cluster, 1);
        assert!(line.contains("not enough disk space") && line.contains("stopping"), "{line}");
    };
    fill(&mut cluster);
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.wait_log(1, &["not enough disk space", "starting with the reserved disk space"]);
    fill(&mut cluster);

    cluster.spawn(1);
    cluster.wait_log(1, &["not enough disk space", "waiting for free disk space"]);
    // A waiting node can be stopped and restarted, and needs no other action once there is space.
    cluster.process(1).signal("TERM");
    assert!(cluster.process(1).wait().success());
    cluster.kill(1);
    cluster.spawn(1);
    small.grow("64m");
    cluster.wait_ready(1);
    let mut client = cluster.connect(1);
    let value = eventually("acknowledged writes are readable", TIMEOUT, || {
        Some(client.call("STRLEN filler")).filter(|length| !length.starts_with('-'))
    });
    assert_eq!(value, "100000");
}
