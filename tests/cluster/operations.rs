//! Helpers that run `--role admin`, and tests of its exit codes and output streams.

use crate::harness::{Cluster, TIMEOUT, eventually, run, run_within};
use std::time::Duration;

/// The time limit of one command. Some commands wait for dozens of moves.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(120);

/// Runs the admin role with the cluster's configuration. Returns the exit code, standard output and
/// standard error.
pub fn admin(cluster: &Cluster, words: &[&str]) -> (Option<i32>, String, String) {
    let file = cluster.write("admin-reads.txt", "").with_file_name("cluster.yaml");
    let file = file.to_str().expect("a UTF-8 path").to_owned();
    run_within(ADMIN_TIMEOUT, &[&["admin", "--yes", "--config", &file], words].concat())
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

#[test]
fn exit_code_tells_an_error_from_a_degraded_or_unreachable_cluster() {
    let mut cluster = Cluster::start();
    eventually("the cluster is healthy", TIMEOUT, || {
        (admin(&cluster, &["status"]).0 == Some(0)).then_some(())
    });
    let (code, _, err) = admin(&cluster, &["transfer-leader", "0", "9"]);
    assert_eq!((code, &*err), (Some(1), "quorate: unknown node 9: the nodes are 1, 2, 3\n"));

    cluster.kill(3);
    let (code, out, _) = eventually("the status reports the lost node", TIMEOUT, || {
        Some(admin(&cluster, &["status"])).filter(|(_, out, _)| out.starts_with("Degraded: node 3"))
    });
    assert_eq!((code, rows(&out, "NODE")[2][2]), (Some(3), "unreachable"), "{out}");

    let url = format!("redis://127.0.0.1:{}", cluster.ports(3).client);
    let (code, _, err) = run(&["status", "--url", &url]);
    assert!(code == Some(4) && err.contains("no node is reachable"), "{err}");
}

#[test]
fn admin_prints_results_to_stdout_and_progress_to_stderr() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
    let dir = tempfile::TempDir::new().expect("a temporary directory");
    let backup = dir.path().join("backup");
    let backup = backup.to_str().expect("a UTF-8 path");
    let (code, out, err) = admin(&cluster, &["backup", backup]);
    assert!(code == Some(0) && out.starts_with("backed up 3 keys"), "{out}{err}");
    assert!(err.contains("backing up 3 keys"), "{err}");
    let out = admin_ok(&cluster, &["restore", backup, "--force"]);
    assert!(out.starts_with("restored 3 keys"), "{out}");
}

#[test]
fn backup_and_restore_work_during_splits_and_merges() {
    let cluster = Cluster::start_elastic("");
    let mut client = cluster.connect(1);
    assert_eq!(client.call("MSET a 1 b 2 c 3"), "OK");
    let changes = std::thread::spawn(cluster.repartitioner());
    while !changes.is_finished() {
        let dir = tempfile::TempDir::new().expect("a temporary directory");
        let backup = dir.path().to_str().expect("a UTF-8 path");
        admin_ok(&cluster, &["backup", backup]);
        assert_eq!(client.call("FLUSHALL"), "OK");
        admin_ok(&cluster, &["restore", backup]);
        assert_eq!(client.call("EXISTS a b c"), "3");
    }
    changes.join().expect("the splits and merges succeed");
}

/// Each transaction moves money and queues a job. The archive is encrypted, and in a real
/// directory.
#[test]
fn archive_outlives_kills_splits_and_all_disks() {
    let dir = tempfile::TempDir::new().expect("a temporary directory");
    let [url, key, rdb] =
        ["archive", "key", "dump.rdb"].map(|name| format!("{}/{name}", dir.path().display()));
    std::fs::write(&key, [b'k'; 32]).expect("a file");
    let mut cluster =
        Cluster::start_elastic(&format!("archive: {{ url: {url}, key_file: {key} }}\n"));
    let mut standby = Cluster::new(1);
    standby.write(
        "cluster.yaml",
        &format!(
            "{}archive: {{ url: {url}, key_file: {key}, standby: true }}\n",
            standby.yaml(cluster.name(), 5)
        ),
    );
    standby.start_all();
    let mut client = cluster.connect(2);
    let transfer = ["MULTI", "DECR a", "INCR b", "RPUSH jobs x", "EXEC"].map(String::from);
    let changes = std::thread::spawn(cluster.repartitioner());
    while !changes.is_finished() {
        client.pipeline(&transfer);
    }
    changes.join().expect("the splits and merges succeed");
    for id in [1, 3] {
        cluster.kill(id);
        (0..20).for_each(|_| drop(client.pipeline(&transfer)));
        cluster.spawn(id);
        cluster.wait_ready(id);
    }
    let query = ["MGET a b", "LLEN jobs"].map(String::from);
    let archived: usize = client.call("LLEN jobs").parse().expect("a number");
    eventually("the last write is archived", TIMEOUT, || {
        client.call("SET last 1");
        admin(&cluster, &["verify-backup", &url, "--key-file", &key])
            .1
            .contains("intact: 4 keys")
            .then_some(())
    });
    // The site is lost amid transfers, of which the archive has only some.
    let load = std::thread::spawn(move || while client.try_pipeline(&transfer).is_ok() {});
    let newest =
        || cluster.ids().filter_map(|id| cluster.status(id)?["archive"]["newest"].as_u64()).max();
    let before = newest();
    eventually("the archive advances", TIMEOUT, || (newest() > before).then_some(()));
    drop(cluster);
    load.join().expect("the load ends");

    let mut cluster = Cluster::new(1);
    cluster.start_all();
    assert!(admin(&cluster, &["restore", &url]).2.contains("is encrypted"));
    admin_ok(&cluster, &["restore", &url, "--key-file", &key]);
    let expected = cluster.connect(1).pipeline(&query);
    let jobs: usize = expected[1].parse().expect("a number");
    assert!(jobs >= archived, "{jobs} of {archived} jobs");
    assert_eq!(expected[0], format!(r#"["-{jobs}" "{jobs}"]"#));

    admin_ok(&cluster, &["export", &rdb, "--archive", &url, "--key-file", &key]);
    assert_eq!(cluster.connect(1).call("FLUSHALL"), "OK");
    admin_ok(&cluster, &["import", &rdb]);
    assert_eq!(cluster.connect(1).pipeline(&query), expected);

    admin_ok(&standby, &["promote"]);
    assert_eq!(standby.connect(1).pipeline(&query), expected);
    assert_eq!(standby.connect(1).call("INCR last"), "2");
    eventually("the metrics show the archive", TIMEOUT, || {
        let (_, page) = crate::harness::http(standby.ports(1).http, "/metrics")?;
        ["restorable_timestamp_seconds", "gaps"]
            .iter()
            .all(|name| page.contains(&format!("\nquorate_archive_{name} ")))
            .then_some(())
    });
}

#[test]
fn cluster_from_copied_disks_cannot_continue_the_archive() {
    let (dir, mut cluster) =
        (tempfile::TempDir::new().expect("a temporary directory"), Cluster::new(1));
    let yaml = format!(
        "{}archive: {{ url: {}/archive }}\n",
        cluster.yaml(cluster.name(), 1),
        dir.path().display()
    );
    cluster.write("cluster.yaml", &yaml);
    let run_until_archived = |cluster: &mut Cluster| {
        cluster.start_all();
        let newest = || cluster.status(1)?["archive"]["newest"].as_u64();
        let first = eventually("the archive is open", TIMEOUT, newest);
        eventually("the archive advances", TIMEOUT, || newest().filter(|time| *time > first));
        cluster.kill(1);
    };
    let (data, copy) = (cluster.data(1), cluster.data(1).with_extension("copy"));
    run_until_archived(&mut cluster);
    assert!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([&data, &copy])
            .status()
            .is_ok_and(|status| status.success())
    );
    run_until_archived(&mut cluster);
    std::fs::remove_dir_all(&data).and_then(|()| std::fs::rename(copy, data)).expect("a directory");
    cluster.start_all();
    cluster.wait_log(1, &["another cluster with the same id"]);
}
