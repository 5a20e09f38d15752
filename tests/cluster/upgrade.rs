//! Upgrades from earlier versions. The rolling upgrade needs a build of the previous cluster version.
//! `./test.sh upgrade` builds it, and passes its path in `QUORATE_PREVIOUS`.

use crate::harness::{Cluster, PARTITIONS, StopOnDrop, TIMEOUT, binary, eventually};
use crate::membership::{
    assert_filled, fill, held, join, map, on_table, wait_healthy, work_without_errors, yaml_of,
};
use crate::operations::{admin, admin_ok};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::AtomicBool;

const TABLES: &str = "tables: [{ index: 1, mode: eventual, replicas: 3, write: 2, read: 2 }]\n";

/// Stops a node in order, starts it with another binary, and waits until the cluster is healthy.
fn restart(cluster: &mut Cluster, id: u16, program: &Path) {
    cluster.process(id).signal("TERM");
    assert!(cluster.process(id).wait().success());
    cluster.kill(id);
    cluster.spawn_program(id, program);
    eventually("the cluster is healthy", TIMEOUT, || {
        (admin(cluster, &["status"]).0 == Some(0)).then_some(())
    });
}

/// Restarts a node while a client of the next node works without errors.
fn restart_under_load(cluster: &mut Cluster, id: u16, program: &Path, name: &str) {
    let (stop, client) = (AtomicBool::new(false), cluster.connect(id % 3 + 1));
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        scope.spawn(move || work_without_errors(client, &format!("{name}{id}"), stop));
        restart(cluster, id, program);
    });
    // These writes and their tombstones are in the log that the other release replays next.
    fill(&mut on_table(cluster, id, 1));
    assert_eq!(on_table(cluster, id, 1).call("DEL key:0"), "1");
}

#[test]
#[ignore = "needs a build of the previous version"]
fn cluster_upgrades_and_rolls_back_until_the_upgrade_is_finalized() {
    let old = PathBuf::from(std::env::var_os("QUORATE_PREVIOUS").expect("QUORATE_PREVIOUS is set"));
    let (new, mut cluster) = (binary(), Cluster::new(3));
    cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], TABLES));
    (1..=3).for_each(|id| cluster.spawn_program(id, &old));
    (1..=3).for_each(|id| cluster.wait_ready(id));
    fill(&mut cluster.connect(1));

    (1..=2).for_each(|id| restart_under_load(&mut cluster, id, &new, "mixed"));
    assert!(admin_ok(&cluster, &["status"]).contains("waits for node 3"));
    let (code, _, error) = admin(&cluster, &["upgrade", "finalize"]);
    assert!(code == Some(1) && error.contains("node 3 does not support"), "{error}");
    // A new node can join a mixed cluster, but the eventual table cannot move yet.
    join(&mut cluster, 3, TABLES);
    admin_ok(&cluster, &["moves", "wait"]);
    assert_eq!(held(&cluster, 4).unwrap().len(), 9);
    restart_under_load(&mut cluster, 3, &new, "mixed");
    admin_ok(&cluster, &["snapshot"]);

    (1..=4).for_each(|id| restart_under_load(&mut cluster, id, &old, "back"));
    (1..=4).for_each(|id| restart_under_load(&mut cluster, id, &new, "again"));
    let (stop, client) = (AtomicBool::new(false), cluster.connect(2));
    std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        scope.spawn(move || work_without_errors(client, "final", stop));
        admin_ok(&cluster, &["upgrade", "finalize"]);
        admin_ok(&cluster, &["moves", "wait"]);
    });
    assert_eq!(
        (map(&cluster, 1)["version"].as_u64(), held(&cluster, 4).unwrap().len()),
        (Some(26), 18)
    );
    assert_filled(&mut cluster.connect(4));
    assert_eq!(on_table(&cluster, 4, 1).call("GET key:0"), "nil");
    assert_eq!(on_table(&cluster, 4, 1).call("GET key:1"), "\"1\"");

    cluster.kill(1);
    cluster.spawn_program(1, &old);
    assert!(!cluster.process(1).wait().success());
    cluster.wait_log(1, &["unknown format 11; upgrade Quorate"]);
    cluster.kill(1);
    std::fs::remove_dir_all(cluster.data(1)).unwrap();
    cluster.spawn_program(1, &old);
    cluster.wait_log(1, &["uses protocol version 26"]);
}

/// The archive holds the directories of three nodes of version 24, with data format 9. The nodes wrote
/// the keys `snapshot:*`, took snapshots, wrote the keys `log:*`, and were killed.
#[test]
fn data_directories_from_before_the_cluster_map_upgrade_in_place() {
    let mut cluster = Cluster::new(3);
    let tables = "tables: [{ index: 1, replicas: 1 }, { index: 2, mode: eventual, replicas: 3, write: 3 }]\n";
    cluster.write("cluster.yaml", &(cluster.yaml("version-24", PARTITIONS) + tables));
    let data = cluster.data(1).parent().unwrap().to_owned();
    std::fs::create_dir_all(&data).unwrap();
    let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/version-24.tar.gz");
    assert!(
        Command::new("tar").args(["-xzf", archive, "-C"]).arg(data).status().unwrap().success()
    );
    cluster.start_all();
    wait_healthy(&cluster);
    admin_ok(&cluster, &["upgrade", "finalize"]);

    let id = cluster.add_ports();
    cluster.write("cluster.yaml", &(cluster.yaml("version-24", PARTITIONS) + tables));
    let address = format!("127.0.0.1:{}", cluster.ports(1).peer);
    cluster.spawn_customised(id, |command| _ = command.args(["--join", &address]));
    cluster.wait_ready(id);
    admin_ok(&cluster, &["moves", "wait"]);
    admin_ok(&cluster, &["status", "--verify"]);

    let mut client = cluster.connect(id);
    for source in ["snapshot", "log"] {
        for (command, reply) in [
            ("LINDEX *:list 1", "\"b\""),
            ("HGET *:hash f", "\"v\""),
            ("ZRANK *:zset m", "0"),
            ("SISMEMBER *:set m", "1"),
            ("XLEN *:stream", "1"),
            ("XACK *:stream g 1-1", "0"),
            ("GET *:a", "\"2\""),
            ("EXPIRETIME *:b", "32503680000"),
        ] {
            assert_eq!(client.call(&command.replace('*', source)), reply, "{command}");
        }
        for table in 0..=2 {
            let keys: Vec<_> = (0..20).map(|key| format!("{source}:{key}")).collect();
            let expected: Vec<_> = (0..20).map(|key| (key > 0).then(|| key.to_string())).collect();
            assert_eq!(on_table(&cluster, id, table).mget(&keys).unwrap(), expected);
        }
    }
    assert_eq!(client.call("FCALL one 0"), "1");
    assert!(client.call("ACL USERS").contains("old"));
}
