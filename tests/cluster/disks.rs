//! A test of `admin recover`, which opens a real data directory.

use crate::audit::{CountingWriters, audit, run_audited};
use crate::harness::{Cluster, PARTITIONS, TIMEOUT, eventually, run};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// A timeout long enough to copy all partitions on a busy machine.
const LONG: Duration = Duration::from_secs(90);

/// Returns the replica generations with which a node has rejoined so far, according to its log.
fn generations(cluster: &Cluster, id: u16) -> Vec<u64> {
    let log = cluster.log(id);
    let rejoined = log.lines().filter(|line| line.contains("rejoining with replicas"));
    rejoined.filter_map(|line| line.rsplit(' ').next()?.trim().parse().ok()).collect()
}

/// Returns the modification time and the contents of every file below `dir`.
fn read_tree(dir: &Path) -> BTreeMap<PathBuf, (SystemTime, Vec<u8>)> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(read_tree(&path));
        } else {
            let modified = path.metadata().and_then(|file| file.modified()).expect("a time");
            files.insert(path.clone(), (modified, fs::read(path).expect("a file")));
        }
    }
    files
}

/// Waits until every node has logged that node `id`, with this generation, is a voter in every
/// partition and no longer a learner.
fn wait_replaced(cluster: &Cluster, id: u16, generation: u64) {
    let replaced = format!("{id}.{generation}");
    eventually("every group has replaced the replica", LONG, || {
        let of_partition = |line: &str| {
            let (_, rest) = line.split_once("partition ")?;
            let (partition, rest) = rest.split_once(": replicas ")?;
            let (replicas, _) = rest.split_once(" are now voters")?;
            replicas.split(", ").any(|id| id == replaced).then(|| partition.to_owned())
        };
        let replaced = |id| {
            let log = cluster.log(id);
            log.lines().filter_map(of_partition).collect::<BTreeSet<String>>().len()
        };
        cluster.ids().all(|id| replaced(id) == usize::from(PARTITIONS)).then_some(())
    });
}

/// Two of three nodes lose their disks permanently, and an operator forces recovery from the third
/// node's replicas.
#[test]
fn lost_majority_is_recovered_from_one_replica() {
    let mut cluster = Cluster::start();
    let accounts =
        run_audited(&mut cluster, "alone", |_: &mut Cluster, count: &CountingWriters| {
            count.wait_for_acks(300)
        });
    let file = cluster.write("probe", "").with_file_name("cluster.yaml");
    let file = file.to_str().expect("UTF-8").to_owned();
    let recover = |more: &[&str]| {
        let args = ["admin", "--yes", "recover", "--config", &file, "--node", "1"];
        run(&[&args[..], more].concat())
    };
    // Wait until all three nodes have all the writes.
    eventually("the followers have caught up", TIMEOUT, || {
        let status = cluster.status(1)?;
        let replicas = status["replicas"].as_array()?;
        let lags = |one: &serde_json::Value| one["lag"].as_u64() != Some(0);
        let behind = replicas.iter().flat_map(|one| one["followers"].as_array()).flatten();
        (behind.filter(|one| lags(one)).count() == 0).then_some(())
    });
    let (code, _, error) = recover(&["--lost", "2,3"]);
    assert!(code == Some(1) && error.contains("in use by another process"), "{code:?} {error}");
    cluster.ids().for_each(|id| cluster.kill(id));
    [2, 3].iter().for_each(|id| fs::remove_dir_all(cluster.data(*id)).expect("a lost disk"));

    // A normal start would remove this unfinished snapshot.
    fs::write(cluster.data(1).join("snapshots/unfinished.part"), "x").expect("a file");
    let before = read_tree(&cluster.data(1));
    let (code, stdout, _) = recover(&["--lost", "2", "--accept-loss"]);
    assert!(code == Some(0) && stdout.contains("nothing to do"), "{code:?} {stdout}");
    let (code, stdout, error) = recover(&["--lost", "2,3"]);
    assert!(code == Some(1) && error.contains("--accept-loss"), "{code:?} {error}");
    assert_eq!(stdout.matches("removed as voters").count(), usize::from(PARTITIONS), "{stdout}");
    assert!(stdout.contains("lost permanently"), "{stdout}");
    assert!(read_tree(&cluster.data(1)) == before, "a dry run changed the data directory");
    // The first attempt fails, because it cannot remove this as a file.
    let obstacle = cluster.data(1).join("snapshots/obstacle.part");
    fs::create_dir(&obstacle).expect("a directory");
    let (code, _, error) = recover(&["--lost", "2,3", "--accept-loss"]);
    assert!(code == Some(1) && error.contains("obstacle.part"), "{code:?} {error}");
    fs::remove_dir(obstacle).expect("an empty directory");
    let (code, stdout, error) = recover(&["--lost", "2,3", "--accept-loss"]);
    assert!(
        code == Some(0) && stdout.contains("continues without nodes"),
        "{code:?} {stdout} {error}"
    );
    let (code, stdout, _) = recover(&["--lost", "2,3", "--accept-loss"]);
    assert!(code == Some(0) && stdout.contains("nothing to do"), "{code:?} {stdout}");

    // Node 1 serves alone, and then the other nodes rejoin as its replicas.
    cluster.spawn(1);
    cluster.wait_ready(1);
    cluster.wait_for_leaders(1);
    [2, 3].into_iter().for_each(|id| cluster.spawn(id));
    for id in [2, 3] {
        let generation =
            eventually("the node rejoins", LONG, || generations(&cluster, id).last().copied());
        wait_replaced(&cluster, id, generation);
    }
    cluster.ids().for_each(|id| cluster.wait_for_leaders(id));
    audit(&cluster, &accounts);
    let note = cluster.data(1).join("recovered");
    eventually("the recovery is recorded", LONG, || (!note.exists()).then_some(()));
    let log = crate::operations::admin_ok(&cluster, &["audit"]);
    let records = Vec::from_iter(log.lines().filter(|line| line.contains("without nodes 2-3")));
    let count = |outcome| records.iter().filter(|line| line.contains(outcome)).count();
    assert_eq!((records.len(), count("ok"), count("unknown")), (2, 1, 1), "{log}");
    cluster.kill(1);
    assert_survivors_accept_writes(&cluster);
}

/// Checks that nodes 2 and 3 accept and serve writes to all partitions.
fn assert_survivors_accept_writes(cluster: &Cluster) {
    let keys = cluster.keys_everywhere("after", 8);
    let mut client = cluster.connect(2);
    eventually("all partitions accept writes", LONG, || client.mset_all(&keys, "after").ok());
    let found = cluster.connect(3).mget(&keys).expect("MGET");
    assert!(found.iter().all(|value| value.as_deref() == Some("after")), "{found:?}");
}
