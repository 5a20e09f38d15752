//! Tests of machine crashes. Writes that were acknowledged but not synced may be lost from a node,
//! and the node must detect this.
//!
//! A test cannot crash the machine. Instead, it kills the node and restores an earlier copy of the
//! data directory, as if no later write had reached the disk. It also changes the recorded boot ID
//! to simulate a reboot.

use crate::harness::{Client, Cluster, PARTITIONS, TIMEOUT, eventually, show};
use std::fs;
use std::path::{Path, PathBuf};

/// Configuration in which table 0 syncs before acknowledging, and table 2 acknowledges before
/// syncing.
const TABLES: &str =
    "limits: { failover_wait: 300ms }\ntables:\n  - { index: 2, durability: interval }\n";

/// The number of keys written.
const KEYS: usize = 120;

fn on_table(cluster: &Cluster, id: u16, table: u8) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    client
}

/// Waits until the node can reach a leader of every partition of `table`.
fn wait_for_leaders(cluster: &Cluster, id: u16, table: u8) {
    let mut client = on_table(cluster, id, table);
    eventually("every partition has a leader", TIMEOUT, || {
        client.call("DBSIZE").parse::<u64>().ok()
    });
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a directory");
    for entry in fs::read_dir(from).expect("a directory") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        match path.is_dir() {
            true => copy(&path, &target),
            false => assert!(fs::copy(&path, &target).is_ok(), "{path:?}"),
        }
    }
}

/// Copies a node's data directory and returns the path of the copy.
fn copy_data_dir(cluster: &Cluster, id: u16) -> PathBuf {
    let aside = cluster.data(id).with_extension("then");
    copy(&cluster.data(id), &aside);
    aside
}

/// Simulates a machine reboot by changing the boot ID in a stopped node's data directory.
fn reboot(cluster: &Cluster, id: u16) {
    cluster.edit_identity(id, "boot", "another");
}

#[track_caller]
fn check(client: &mut Client, value: &str) {
    for key in 0..KEYS {
        assert_eq!(client.call(&format!("GET key:{key}")), format!("\"{value}\""), "key:{key}");
    }
}

#[track_caller]
fn write(client: &mut Client, value: &str) {
    for key in 0..KEYS {
        // Retry, because leaders may be changing.
        eventually("the write is acknowledged", TIMEOUT, || {
            (client.call(&format!("SET key:{key} {value}")) == "OK").then_some(())
        });
    }
}

#[test]
fn writes_lost_in_a_machine_crash_are_replicated_again() {
    let mut cluster = Cluster::start_with(TABLES);
    cluster.ids().for_each(|id| wait_for_leaders(&cluster, id, 2));
    write(&mut on_table(&cluster, 2, 2), "old");
    cluster.kill(3);
    wait_for_leaders(&cluster, 2, 2);
    wait_for_leaders(&cluster, 2, 0);
    let then = copy_data_dir(&cluster, 1);
    // Nodes 1 and 2 acknowledge the writes, and then node 1 loses them.
    write(&mut on_table(&cluster, 2, 2), "new");
    cluster.kill(1);
    cluster.kill(2);
    fs::remove_dir_all(cluster.data(1)).expect("the data directory");
    fs::rename(then, cluster.data(1)).expect("the earlier data directory");
    reboot(&cluster, 1);

    cluster.spawn(1);
    cluster.spawn(3);
    cluster
        .wait_log(1, &["the machine crashed or lost power", &format!("{PARTITIONS} partitions")]);
    // Nodes 1 and 3 are a majority for the synced table, but not for table 2, where node 1 may have
    // lost writes.
    wait_for_leaders(&cluster, 3, 0);
    assert_eq!(cluster.connect(3).call("SET synced 1"), "OK");
    let refused = on_table(&cluster, 3, 2).call("GET key:1");
    assert!(refused.starts_with("-CLUSTERDOWN"), "{refused}");

    cluster.spawn(2);
    cluster.wait_log(1, &[&format!("rejoining {PARTITIONS} partitions with new replicas")]);
    cluster.ids().for_each(|id| wait_for_leaders(&cluster, id, 2));
    cluster.ids().for_each(|id| check(&mut on_table(&cluster, id, 2), "new"));
    eventually("every group has replaced the replica", TIMEOUT, || {
        let voted = |line: &&str| {
            line.contains("replicas 1.")
                && line.contains(", 2.1, 3.1 are now voters")
                && !line.contains("1.1,")
        };
        let replaced = |id| cluster.log(id).lines().filter(voted).count();
        cluster.ids().all(|id| replaced(id) >= usize::from(PARTITIONS)).then_some(())
    });
    // Node 1 now counts towards a majority with either other node. The logs record this, so it also
    // holds after a restart.
    cluster.kill(2);
    wait_for_leaders(&cluster, 3, 2);
    write(&mut on_table(&cluster, 3, 2), "newer");
    cluster.kill(1);
    cluster.kill(3);
    [1, 2].into_iter().for_each(|id| cluster.spawn(id));
    [1, 2].into_iter().for_each(|id| cluster.wait_ready(id));
    wait_for_leaders(&cluster, 2, 2);
    check(&mut on_table(&cluster, 2, 2), "newer");
}

#[test]
fn cluster_recovers_after_all_machines_crash() {
    let mut cluster = Cluster::start_with(TABLES);
    cluster.ids().for_each(|id| wait_for_leaders(&cluster, id, 2));
    write(&mut on_table(&cluster, 2, 2), "old");
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.ids().for_each(|id| reboot(&cluster, id));
    cluster.start_all();
    cluster.ids().for_each(|id| wait_for_leaders(&cluster, id, 2));
    cluster.ids().for_each(|id| check(&mut on_table(&cluster, id, 2), "old"));
    // A node that starts late finds a verified majority, and does not log this.
    let warning = "a majority of replicas on machines that crashed or lost power";
    eventually("a node warns of the loss", TIMEOUT, || {
        cluster.ids().any(|id| cluster.log(id).contains(warning)).then_some(())
    });
    // That recovery is complete, so a later crash of a single machine counts as a minority failure.
    cluster.kill(2);
    reboot(&cluster, 2);
    write(&mut on_table(&cluster, 3, 2), "new");
    cluster.spawn(2);
    cluster.wait_log(2, &[&format!("rejoining {PARTITIONS} partitions with new replicas")]);
    wait_for_leaders(&cluster, 2, 2);
    check(&mut on_table(&cluster, 2, 2), "new");
}

/// A node that lost its disk creates a new data directory, and is killed before it contacts any
/// peer.
#[test]
fn a_lost_disk_is_remembered_until_the_node_has_rejoined() {
    let mut cluster = Cluster::start_with(TABLES);
    write(&mut cluster.connect(1), "old");
    cluster.ids().for_each(|id| cluster.kill(id));
    fs::remove_dir_all(cluster.data(3)).expect("the data directory is removed");
    cluster.spawn(3);
    cluster.wait_log(3, &["waiting for nodes 1, 2"]);
    cluster.kill(3);
    cluster.start_all();
    cluster.wait_log(3, &["rejoining with replicas of generation"]);
    cluster.ids().for_each(|id| check(&mut cluster.connect(id), "old"));
}

/// An incarnation number far ahead of any test machine's clock, as if the clock had since been set
/// back.
const AHEAD: u64 = 99_999_999_999_999;

/// Every node's clock is behind the incarnation number in its data directory.
#[test]
fn nodes_whose_clocks_are_behind_serve() {
    let mut cluster = Cluster::start();
    for round in 0..2 {
        cluster.ids().for_each(|id| cluster.kill(id));
        if round == 0 {
            cluster.ids().for_each(|id| cluster.edit_identity(id, "life", &AHEAD.to_string()));
            // No peer has seen these incarnations yet.
        }
        cluster.start_all();
        for id in cluster.ids() {
            let keys = cluster.keys_everywhere("clock", 2);
            cluster.connect(id).mset_all(&keys, "x").expect("a transaction over all nodes");
        }
    }
    // A single restarted node is also admitted and can commit.
    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    cluster.wait_for_leaders(3);
    let keys = cluster.keys_everywhere("clock", 2);
    cluster.connect(3).mset_all(&keys, "y").expect("a transaction over all nodes");
}

/// A node loses its disk and its clock is behind. It learns its previous incarnation and generation
/// from its peers, and chooses higher ones.
#[test]
fn lost_disk_with_a_clock_behind_gets_a_new_incarnation_and_generation() {
    let mut cluster = Cluster::start();
    write(&mut cluster.connect(1), "old");
    cluster.ids().for_each(|id| cluster.kill(id));
    let seen = format!("3={AHEAD}/4000000000");
    cluster.edit_identity(1, "seen", &format!("2=1/1 {seen}"));
    cluster.edit_identity(2, "seen", &format!("1=1/1 {seen}"));
    fs::remove_dir_all(cluster.data(3)).expect("the data directory is removed");
    cluster.start_all();
    cluster.wait_log(3, &["continuing as incarnation", &(AHEAD + 1).to_string()]);
    cluster.wait_log(3, &["rejoining with replicas of generation 4000000001"]);
    let keys = cluster.keys_everywhere("clock", 2);
    cluster.connect(3).mset_all(&keys, "x").expect("a transaction over all nodes");
    cluster.ids().for_each(|id| check(&mut cluster.connect(id), "old"));
}

/// An old copy of a data directory lacks the writes that were acknowledged after it was made.
#[test]
fn an_earlier_copy_of_a_data_directory_is_refused() {
    let mut cluster = Cluster::start();
    let then = copy_data_dir(&cluster, 3);
    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    cluster.wait_for_leaders(3);
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the data directory");
    fs::rename(then, cluster.data(3)).expect("the earlier data directory");
    cluster.spawn(3);
    let status = cluster.process(3).wait();
    assert_eq!(status.code(), Some(1), "{status}");
    cluster.wait_log(3, &["is a stale copy", "move it away"]);

    // The refusal outlasts a restart, even without the peers.
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.spawn(3);
    assert!(!cluster.process(3).wait().success());
    cluster.wait_log(3, &["is a stale copy", "`stale`"]);
}

/// With a different number of partitions or nodes, keys would be looked up in the wrong place.
#[test]
fn changed_layout_with_existing_data_is_rejected() {
    let mut cluster = Cluster::start();
    write(&mut cluster.connect(1), "old");
    cluster.ids().for_each(|id| cluster.kill(id));
    let text = cluster.yaml(cluster.name(), 6);
    let other = cluster.write("other.yaml", &text);
    for id in cluster.ids() {
        cluster.spawn_with(id, &other);
        let status = cluster.process(id).wait();
        assert_eq!(status.code(), Some(2), "{status}");
        cluster.wait_log(id, &["partitions was 12, but is now 6"]);
        cluster.kill(id);
    }
    cluster.start_all();
    cluster.ids().for_each(|id| check(&mut cluster.connect(id), "old"));
}

/// A cluster whose data directories have no map yet uses the placement in their identity files, not
/// the placement that a new cluster would compute.
#[test]
fn cluster_keeps_its_stored_placement() {
    let mut cluster = Cluster::start();
    write(&mut cluster.connect(1), "old");
    cluster.ids().for_each(|id| cluster.kill(id));
    let remove_maps = |cluster: &Cluster| {
        for id in cluster.ids() {
            let _ = fs::remove_file(cluster.data(id).join("map"));
            let file = cluster.data(id).join("identity");
            let text = fs::read_to_string(&file).expect("an identity");
            let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("held: "));
            fs::write(&file, lines.collect::<String>()).expect("written");
            cluster.edit_identity(id, "format", "9");
        }
    };
    remove_maps(&cluster);
    let identity = fs::read_to_string(cluster.data(1).join("identity")).expect("an identity");
    let placed = identity.lines().find_map(|line| line.strip_prefix("layout.placement: "));
    let placed = placed.expect("a placement");
    // Two partitions exchange their leaders, because the cluster would correct an imbalance.
    let moved = placed.replacen("2,3,1", "1,2,3", 1).replacen("1,2,3", "2,3,1", 1);
    assert_ne!(placed, moved);
    cluster.ids().for_each(|id| cluster.edit_identity(id, "layout.placement", &moved));
    cluster.start_all();
    eventually("node 2 leads partition 0", TIMEOUT, || {
        let leads = cluster.status(1)?["nodes"][1]["partitions_led"].clone();
        leads.as_array()?.contains(&0.into()).then_some(())
    });
    cluster.ids().for_each(|id| check(&mut cluster.connect(id), "old"));
    // An invalid placement is rejected with an explanation.
    cluster.ids().for_each(|id| cluster.kill(id));
    remove_maps(&cluster);
    cluster.edit_identity(3, "layout.placement", &moved.replacen("3", "9", 1));
    cluster.spawn(3);
    assert_eq!(cluster.process(3).wait().code(), Some(2));
    cluster.wait_log(3, &["node 9 is not in cluster.yaml"]);
}

/// Returns the files in a subdirectory of a node's data directory, sorted by name.
fn files(cluster: &Cluster, id: u16, dir: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(cluster.data(id).join(dir)).expect("a directory");
    let mut files: Vec<PathBuf> = entries.map(|entry| entry.expect("an entry").path()).collect();
    files.sort();
    files
}

/// A missing log, last segment or snapshot directory must not be mistaken for data that was never
/// written.
#[test]
fn a_log_or_a_snapshot_that_is_lost_is_noticed() {
    let mut cluster = Cluster::start();
    cluster.kill(2);
    wait_for_leaders(&cluster, 1, 0);
    write(&mut cluster.connect(1), "new");
    cluster.connect(3).query(&["CLUSTER", "SNAPSHOT"]).expect("made");
    cluster.wait_log(3, &["snapshot of partition"]);
    [1, 3].into_iter().for_each(|id| cluster.kill(id));
    let newest = files(&cluster, 3, "log")
        .into_iter()
        .rfind(|path| path.extension().is_some_and(|extension| extension == "log"));
    let newest = newest.expect("a segment");
    let losses = [cluster.data(3).join("log"), newest, cluster.data(3).join("snapshots")];
    for lost in losses {
        let aside = cluster.data(3).with_extension("lost");
        fs::rename(&lost, &aside).expect("lost");
        cluster.spawn(3);
        let status = cluster.process(3).wait();
        assert_eq!(status.code(), Some(1), "{lost:?}: {status}");
        cluster.wait_log(3, &["missing", "move the node's data directory away"]);
        cluster.kill(3);
        if lost.is_dir() {
            fs::remove_dir_all(&lost).expect("an empty directory");
        }
        fs::rename(&aside, &lost).expect("found again");
    }
    // The failed starts changed nothing: once the files are back, nodes 2 and 3 serve all the data.
    [2, 3].into_iter().for_each(|id| cluster.spawn(id));
    [2, 3].into_iter().for_each(|id| cluster.wait_ready(id));
    wait_for_leaders(&cluster, 2, 0);
    check(&mut cluster.connect(2), "new");
}

/// If a snapshot received from another node cannot be restored, the node falls back to the previous
/// snapshot.
#[test]
fn unreadable_snapshot_falls_back_to_the_previous_one() {
    let mut cluster = Cluster::start();
    write(&mut cluster.connect(1), "old");
    cluster.connect(3).query(&["CLUSTER", "SNAPSHOT"]).expect("made");
    eventually("snapshots are there", TIMEOUT, || {
        let made = files(&cluster, 3, "snapshots").into_iter();
        let made = made.filter(|path| path.extension().is_some_and(|end| end == "snapshot"));
        (made.count() == usize::from(PARTITIONS)).then_some(())
    });
    cluster.kill(3);
    let later = cluster.data(3).join("snapshots/00000-00000000000000999999.snapshot");
    fs::write(&later, b"came from elsewhere").expect("written");
    cluster.spawn(3);
    cluster.wait_ready(3);
    cluster.wait_log(3, &["falling back to the previous snapshot"]);
    wait_for_leaders(&cluster, 3, 0);
    check(&mut cluster.connect(3), "old");
    assert!(!later.exists(), "later restarts skip the corrupt snapshot");
}

/// A replica of an eventual table loses its last writes. Its new writes must not supersede the lost
/// ones, which other replicas may still hold.
#[test]
fn new_writes_do_not_supersede_writes_lost_in_a_crash() {
    const EVENTUAL: &str = "{ mode: eventual, replicas: 3, durability: interval }
tables: [ { index: 1, conflict: merge } ]";
    let mut cluster = Cluster::start_networked_of(3, EVENTUAL);
    let mut client = on_table(&cluster, 3, 1);
    assert_eq!(client.call("INCRBY n 10"), "10");
    let shown = |cluster: &Cluster, value: &str| {
        eventually("all replicas have the value", TIMEOUT, || {
            let all: Vec<String> =
                cluster.ids().map(|id| on_table(cluster, id, 1).call("GET n")).collect();
            all.iter().all(|one| *one == format!("\"{value}\"")).then_some(())
        });
    };
    shown(&cluster, "10");
    let then = copy_data_dir(&cluster, 3);
    assert_eq!(on_table(&cluster, 3, 1).call("INCRBY n 5"), "15");
    assert_eq!(show(&cluster.connect(3).query(&["V.SET", "drink", "", "milk"])), "OK");
    shown(&cluster, "15");
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("the data directory");
    fs::rename(then, cluster.data(3)).expect("the earlier data directory");
    reboot(&cluster, 3);

    cluster.start_all();
    assert_eq!(show(&cluster.connect(3).query(&["V.SET", "drink", "", "bread"])), "OK");
    (0..7).for_each(|_| drop(on_table(&cluster, 3, 1).call("INCR n")));
    shown(&cluster, "22");
    eventually("all replicas have both values", TIMEOUT, || {
        let both = |id| {
            let reply = cluster.connect(id).call("V.GET drink");
            reply.contains("milk") && reply.contains("bread")
        };
        cluster.ids().all(both).then_some(())
    });
}
