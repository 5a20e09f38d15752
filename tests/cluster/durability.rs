//! Tests of real data directories: the files that `SIGKILL` leaves, the lock, the exit codes for
//! unusable directories, and a full file system.

use crate::audit::run_audited;
use crate::harness::{Cluster, PARTITIONS, TIMEOUT, eventually};
use crate::operations::admin_ok;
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

#[test]
fn acknowledged_writes_survive_sigkill_of_all_nodes_under_load() {
    let mut cluster = Cluster::start();
    run_audited(&mut cluster, "killed", |cluster, count| {
        count.wait_for_acks(200);
        admin_ok(cluster, &["snapshot"]);
        for id in cluster.ids() {
            cluster.wait_log(id, &["snapshot of partition"]);
        }
        count.wait_for_acks(100);
        cluster.ids().for_each(|id| cluster.kill(id));
        cluster.start_all();
        count.wait_for_acks(100);
    });
}

#[test]
fn exit_code_distinguishes_a_wrong_configuration_from_bad_data() {
    let mut cluster = Cluster::start();
    let identity = cluster.data(3).join("identity");
    let earlier = fs::read(&identity).expect("an identity");
    cluster.kill(3);
    cluster.start_all();
    cluster.kill(3);
    let assert_exits = |cluster: &mut Cluster, code: i32, words: &str| {
        assert_eq!(cluster.process(3).wait().code(), Some(code), "{words}");
        cluster.wait_log(3, &[words]);
        cluster.kill(3);
    };

    let other = cluster.write("other.yaml", &cluster.yaml(cluster.name(), 6));
    cluster.spawn_with(3, &other);
    assert_exits(&mut cluster, 2, &format!("partitions was {PARTITIONS}, but is now 6"));

    let (log, aside) = (cluster.data(3).join("log"), cluster.data(3).with_extension("log"));
    fs::rename(&log, &aside).expect("the log is moved away");
    cluster.spawn(3);
    assert_exits(&mut cluster, 1, "move the node's data directory away");
    fs::remove_dir_all(&log).expect("an empty directory");
    fs::rename(&aside, &log).expect("the log is moved back");

    // Only a peer can detect this problem, so the node exits after it has started.
    fs::write(&identity, earlier).expect("an identity");
    cluster.spawn(3);
    assert_exits(&mut cluster, 1, "is a stale copy");
}

#[test]
fn a_second_process_on_a_directory_is_refused() {
    let mut cluster = Cluster::start();
    let other = Cluster::new(3);
    // Use different ports, but the same cluster name and data directory.
    let name = cluster.name().to_owned();
    let own = other.data(1).parent().expect("a directory").to_owned();
    let text = other.yaml(&name, PARTITIONS);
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
    cluster.kill(1);
    // Another program takes all free space.
    let mut other = fs::File::create(cluster.data(1).join("other")).unwrap();
    let mut fill = || std::io::copy(&mut std::io::repeat(1), &mut other).unwrap_err();
    fill();
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.wait_log(1, &["not enough disk space", "starting with the reserved disk space"]);

    let (mut client, set) = (cluster.connect(3), format!("SET filler {}", "x".repeat(100_000)));
    eventually("the value is set", TIMEOUT, || (client.call(&set) == "OK").then_some(()));
    eventually("node 1 is full", TIMEOUT, || {
        // Writes alone may never fill the disk, because snapshots free the log as it grows.
        fill();
        let reply = client.call(&set);
        assert!(reply == "OK" || reply.starts_with('-'), "{reply}");
        cluster.process(1).exit_status()
    });
    let line = end(&mut cluster, 1);
    assert!(line.contains("not enough disk space") && line.contains("stopping"), "{line}");
    fill();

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
