//! Tests of the data directory's ownership checks and persisted state.

use super::*;
use crate::faulty::FaultyDisk;

const DIR: &str = "/var/quorate/node-2";

fn owner(cluster: &str, node: u16) -> Identity {
    Identity { cluster: cluster.into(), node: NodeId(node) }
}

fn open(disk: &FaultyDisk) -> Result<Directory<FaultyDisk>> {
    Directory::open(disk.clone(), Path::new(DIR), owner("shop", 2), &layout("12"))
}

fn layout(partitions: &str) -> Vec<(&'static str, String)> {
    vec![("partitions", partitions.to_owned()), ("nodes", "1 2 3".to_owned())]
}

fn refusal<D: Disk>(outcome: Result<Directory<D>>) -> String {
    outcome.err().expect("refused").to_string()
}

#[test]
fn state_survives_power_loss() {
    let disk = FaultyDisk::new(1);
    let mut directory = open(&disk).expect("a new directory");
    assert!(directory.is_new() && !directory.is_formed());
    assert_eq!(directory.replica_of(PartitionId(3)), 1);
    directory.mark_running("boot-1\n", Millis(5), []).expect("marked");
    directory.set_cluster_id(ClusterIdState::Proposed(ClusterId(0xab))).expect("stored");
    directory.mark_ready().expect("marked");
    directory.mark_formed().expect("marked");
    drop(directory);

    disk.cut_power();
    let mut directory = open(&disk).expect("the directory");
    assert!(!directory.is_new() && directory.is_ready() && directory.is_formed());
    assert_eq!(
        directory.reset_replicas(1_700_000_000, 9).expect("a new generation"),
        1_700_000_000
    );
    directory.mark_running("boot-2", Millis(5), []).expect("marked");
    directory.mark_clean().expect("marked");
    drop(directory);

    disk.cut_power();
    let directory = open(&disk).expect("the directory");
    assert!(directory.is_formed());
    assert_eq!(directory.replica_of(PartitionId(3)), 1_700_000_000);
    let text = disk.bytes_of(&Path::new(DIR).join("identity")).expect("an identity");
    let text = String::from_utf8(text).expect("readable");
    let (fields, _) = text.split_once("crc: ").expect("a checksum");
    assert_eq!(
        fields,
        "# Whose data this directory holds. Kept by the node; do not edit.\ndirectory_format: 3\n\
         cluster: shop\ncluster_id: 00000000000000ab\nnode: 2\nfounding_version: 0\n\
         layout.partitions: 12\nlayout.nodes: 1 2 3\nlife: 6\npast: 5\n\
         replica: 1700000000\nready: yes\nformed: yes\n\
         boot: boot-2\nstopped: cleanly\n"
    );
}

#[test]
fn abandoned_proposal_takes_readiness_and_seen_incarnations_with_it() {
    let disk = FaultyDisk::new(1);
    let mut directory = open(&disk).expect("a new directory");
    let [first, second] = [1, 2].map(|id| ClusterIdState::Proposed(ClusterId(id)));
    let seen = LastSeen { incarnation: Incarnation(9), generation: 1 };
    directory.set_cluster_id(first).expect("stored");
    directory.mark_seen(NodeId(1), seen).expect("marked");
    directory.mark_ready().expect("marked");
    drop(directory);

    disk.cut_power();
    let mut directory = open(&disk).expect("the directory");
    assert_eq!(directory.cluster_id(), first);
    directory.set_cluster_id(second).expect("stored");
    assert!(!directory.is_ready());
    assert_eq!(directory.last_seen(NodeId(1)), LastSeen::default());
    directory.reset_replicas(5, 0).expect("a new generation");
    assert_eq!(directory.cluster_id(), ClusterIdState::Settled(ClusterId(2)));
}

#[test]
fn missing_sync_marker_is_rejected_once_recorded() {
    let disk = FaultyDisk::new(7);
    let mut directory = open(&disk).expect("a new directory");
    let marker = directory.synced_file();
    directory.mark_running("boot-1", Millis(5), []).expect("marked");
    drop(directory);

    // The sync marker is not required yet, because the log had not created it.
    let mut directory = open(&disk).expect("the directory");
    disk.create(&marker).expect("a note");
    directory.mark_running("boot-1", Millis(5), []).expect("marked");
    drop(directory);

    disk.cut_power();
    drop(open(&disk).expect("the sync marker exists"));
    disk.remove(&marker).expect("removed");
    let message = refusal(open(&disk));
    assert!(message.contains("synced") && message.contains("the file is missing"), "{message}");
}

#[test]
fn unsynced_partitions_are_unverified_after_machine_crash() {
    let disk = FaultyDisk::new(1);
    let unsynced = [PartitionId(4), PartitionId(9)];
    let run = |boot: &str, then: &dyn Fn(&mut Directory<FaultyDisk>) -> Result<()>| {
        let mut directory = open(&disk).expect("the directory");
        directory.mark_running(boot, Millis(5), unsynced).expect("marked");
        let suspects: Vec<u32> = directory.unverified().iter().map(|id| id.0).collect();
        then(&mut directory).expect("changed");
        (suspects, unsynced.map(|id| directory.replica_of(id)))
    };
    let nothing = |_: &mut Directory<FaultyDisk>| Ok(());
    run("boot-1", &nothing);
    // Nothing is acknowledged before the cluster forms.
    assert_eq!(run("boot-2", &Directory::mark_formed).0, Vec::<u32>::new());
    // Only the process crashed: the boot id is unchanged.
    assert_eq!(run("boot-2", &Directory::mark_clean).0, Vec::<u32>::new());
    // The node stopped cleanly before the reboot.
    assert_eq!(run("boot-3", &nothing).0, Vec::<u32>::new());
    assert_eq!(run("boot-4", &nothing).0, [4, 9]);
    // The partitions stay unverified until they are resolved.
    let [replaced, trusted] = unsynced.map(|id| [id]);
    assert_eq!(
        run("boot-4", &|one| one.resolve_unverified(&replaced, &[], 100)),
        (vec![4, 9], [100, 1])
    );
    assert_eq!(
        run("boot-4", &|one| one.resolve_unverified(&[], &trusted, 100)),
        (vec![9], [100, 1])
    );
    // A stopped clock does not produce the same generation twice.
    assert_eq!(
        run("boot-4", &|one| one.resolve_unverified(&replaced, &[], 100)),
        (vec![], [101, 1])
    );
    // After losing all data, the new generation exceeds every earlier one.
    let reset = |one: &mut Directory<FaultyDisk>| one.reset_replicas(50, 0).map(drop);
    assert_eq!(run("boot-5", &reset), (vec![4, 9], [102, 102]));
    assert_eq!(run("boot-5", &nothing), (vec![], [102, 102]));
}

#[test]
fn all_partitions_of_the_largest_cluster_are_remembered() {
    let disk = FaultyDisk::new(1);
    let all: Vec<PartitionId> = (0..u16::MAX.into()).map(PartitionId).collect();
    let mut directory = open(&disk).expect("a new directory");
    directory.mark_formed().expect("marked");
    directory.resolve_unverified(&all, &[], u64::from(u32::MAX)).expect("settled");
    directory.mark_running("boot-1", Millis(5), []).expect("marked");
    directory.mark_running("boot-2", Millis(5), all.iter().copied()).expect("marked");
    drop(directory);
    let directory = open(&disk).expect("the directory");
    assert_eq!(directory.unverified().len(), all.len());
    assert!(all.iter().all(|id| directory.replica_of(*id) == SECOND_MAX as u32));
}

#[test]
fn far_future_clock_does_not_exhaust_generations() {
    let once = next_generation(1, u64::MAX);
    assert!(once < u32::MAX / 4 * 3);
    assert_eq!(next_generation(once, u64::MAX), once + 1);
    assert_eq!(next_generation(once + 1, 1_700_000_000), once + 2);
}

#[test]
fn directory_of_another_node_is_rejected() {
    let disk = FaultyDisk::new(1);
    drop(open(&disk).expect("a directory"));
    for other in [owner("shop", 3), owner("stall", 2)] {
        let expected = format!(
            "data directory {DIR} belongs to node 2 of cluster shop, not to {other}; check --id, \
             and `cluster` and `data` in the configuration"
        );
        assert_eq!(
            refusal(Directory::open(disk.clone(), Path::new(DIR), other, &layout("12"))),
            expected
        );
    }
    open(&disk).expect("the directory is unchanged");
}

#[test]
fn a_second_process_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let open = || Directory::open(NodeDisk, &dir.path().join("node-2"), owner("shop", 2), &[]);
    let first = open().expect("a new directory");
    let path = dir.path().join("node-2");
    let expected = format!(
        "data directory {} is in use by another process (wanted by node 2 of cluster shop)",
        path.display()
    );
    assert_eq!(refusal(open()), expected);
    assert!(first.log_dir().is_dir() && first.snapshots_dir().is_dir());
    drop(first);
    open().expect("the lock is released");
}

#[test]
fn data_without_an_identity_is_refused() {
    for (part, file) in [("log", "log/0000000001.log"), ("users", "users")] {
        let disk = FaultyDisk::new(1);
        disk.make_dir(&Path::new(DIR).join("log")).expect("made");
        disk.put(&Path::new(DIR).join(file), b"whose?");
        let expected = format!("{DIR}/{part} holds data, but {DIR}/identity is missing");
        let text = refusal(open(&disk));
        assert!(text.starts_with(&expected) && text.contains("restore that file"), "{text}");
    }
}

#[test]
fn a_damaged_identity_is_refused() {
    let disk = FaultyDisk::new(1);
    drop(open(&disk).expect("a directory"));
    let path = Path::new(DIR).join("identity");
    let whole = disk.bytes_of(&path).expect("an identity");
    for bit in 0..whole.len() as u64 * 8 {
        let disk = disk.copy(bit);
        disk.flip(&path, bit);
        let error = open(&disk).err().expect("refused");
        assert!(matches!(error, Error::Corrupt(_)), "bit {bit}: {error}");
    }
    for length in 0..whole.len() {
        disk.put(&path, &whole[..length]);
        let error = open(&disk).err().expect("refused");
        assert!(matches!(error, Error::Corrupt(_)), "{length} bytes: {error}");
    }
    // The next write would drop an unknown field.
    let text = String::from_utf8(whole).expect("text");
    let (fields, _) = text.split_once("crc: ").expect("a checksum");
    put_identity(&disk, &format!("{fields}unknown: 1\n"));
    assert!(matches!(open(&disk), Err(Error::Corrupt(_))));
}

fn put_identity(disk: &FaultyDisk, fields: &str) {
    let crc = crc32fast::hash(fields.as_bytes());
    disk.put(&Path::new(DIR).join("identity"), format!("{fields}crc: {crc:08x}\n").as_bytes());
}

#[test]
fn power_loss_leaves_old_or_new_identity() {
    for seed in 0..20 {
        for steps in 0..20 {
            let disk = FaultyDisk::new(seed);
            drop(open(&disk).expect("a directory"));
            disk.fail_after(steps);
            let marked = open(&disk).and_then(|mut directory| {
                directory.mark_running("boot-1", Millis(5), [PartitionId(1)])?;
                directory.mark_formed()
            });
            disk.cut_power();
            let directory = open(&disk).expect("a complete identity file");
            assert!(directory.is_formed() || marked.is_err(), "seed {seed}, {steps} steps");
        }
        for steps in 0..8 {
            let disk = FaultyDisk::new(seed);
            disk.fail_after(steps);
            let made = open(&disk).is_ok();
            disk.cut_power();
            let directory = open(&disk).expect("no identity file, or a complete one");
            assert!(!made || !directory.is_new(), "seed {seed}, {steps} steps");
        }
    }
}

#[test]
fn directory_of_another_format_is_refused_and_left_unchanged() {
    let old = |format| (format!("format: {format}"), &["`admin export`", "`admin import`"][..]);
    let newer = ("directory_format: 4".to_owned(), &["unknown format 4; upgrade Quorate"][..]);
    let older = |format| (format!("directory_format: {format}"), old(1).1);
    for (format, remedy) in (1..=11).map(old).chain([older(1), older(2), newer]) {
        let (disk, dir) = (FaultyDisk::new(1), Path::new(DIR));
        disk.make_dir(dir).expect("made");
        put_identity(&disk, &format!("{HEAD}{format}\ncluster: shop\nnode: 2\nformed: yes\n"));
        let contents = || (disk.list(dir).expect("listed"), disk.bytes_of(&dir.join("identity")));
        let before = contents();
        let inspected = Directory::inspect(&disk, dir, owner("shop", 2), &[]).expect_err("refused");
        for error in [refusal(open(&disk)), inspected.to_string()] {
            assert!(remedy.iter().all(|words| error.contains(words)), "{error}");
        }
        assert_eq!(contents(), before);
    }
}

#[test]
fn founding_version_is_fixed_once_the_node_is_ready() {
    let disk = FaultyDisk::new(1);
    let version = |newest| open(&disk).expect("opened").founding_version(newest).expect("stored");
    assert_eq!([2, 1].map(version), [2, 1]);
    open(&disk).expect("opened").mark_ready().expect("marked");
    assert_eq!(version(2), 1);
}

#[test]
fn stored_placement_overrides_new_placement() {
    let disk = FaultyDisk::new(1);
    let opened = |placement: &str| {
        let layout = [("partitions", "2".to_owned()), (PLACEMENT, placement.to_owned())];
        let owner = Identity { cluster: "shop".into(), node: NodeId(2) };
        let directory = Directory::open(disk.clone(), Path::new(DIR), owner, &layout);
        let mut directory = directory.expect("the directory");
        directory.mark_formed().expect("marked");
        directory.placement().map(str::to_owned)
    };
    assert_eq!(opened("1,2 2,1").as_deref(), Some("1,2 2,1"));
    assert_eq!(opened("2,1 1,2").as_deref(), Some("1,2 2,1"));
    assert_eq!(opened("2,1 1,2").as_deref(), Some("1,2 2,1"), "after the file is rewritten");
}

#[test]
fn incarnations_and_generations_increase_despite_clock() {
    let disk = FaultyDisk::new(1);
    let incarnation = |clock| {
        let mut directory = open(&disk).expect("the directory");
        directory.mark_running("boot-1", Millis(clock), []).expect("marked").0
    };
    assert_eq!(
        [1_000, 2_000, 1_500, 0, 3_000].map(incarnation),
        [1_000, 2_000, 2_001, 2_002, 3_000]
    );
    let mut directory = open(&disk).expect("the directory");
    // Other nodes supply the generation that the lost directory had.
    assert_eq!(directory.reset_replicas(100, 7_000).expect("a new generation"), 7_001);
    assert_eq!(directory.reset_replicas(100, 0).expect("a new generation"), 7_002);
    assert_eq!(directory.reset_replicas(8_000, 0).expect("a new generation"), 8_000);
}

#[test]
fn new_directory_bumps_incarnation_and_old_copy_is_rejected() {
    let disk = FaultyDisk::new(1);
    let seen = |number, generation| LastSeen { incarnation: Incarnation(number), generation };
    let mut directory = open(&disk).expect("a new directory");
    directory.mark_running("boot-1", Millis(10), []).expect("marked");
    assert_eq!(directory.past_incarnations(), []);
    assert_eq!(
        directory.bump_incarnation(NodeId(1), seen(500, 3)).expect("raised"),
        Incarnation(501)
    );
    directory.mark_seen(NodeId(1), seen(40, 1)).expect("noted");
    directory.mark_seen(NodeId(1), seen(30, 2)).expect("noted");
    assert_eq!(directory.reset_replicas(1, 3).expect("a new generation"), 4);
    // A node that had not been consulted reports a higher generation.
    assert_eq!(
        directory.bump_incarnation(NodeId(3), seen(100, 8)).expect("raised"),
        Incarnation(502)
    );
    assert_eq!(directory.replica_of(PartitionId(0)), 9);
    drop(directory);

    let mut directory = open(&disk).expect("the directory");
    assert_eq!(directory.last_seen(NodeId(1)), seen(40, 2));
    assert_eq!(directory.last_seen(NodeId(3)), seen(0, 0));
    assert_eq!(
        directory.mark_running("boot-1", Millis(10), []).expect("an incarnation"),
        Incarnation(503)
    );
    assert_eq!(directory.past_incarnations(), [Incarnation(502)]);
    let refused = directory.bump_incarnation(NodeId(1), seen(600, 1)).expect_err("a stale copy");
    let text = refused.to_string();
    assert!(text.contains("node 1 has seen") && text.contains("600"), "{text}");
    assert!(text.contains("otherwise keep it"), "the peer may have the wrong directory: {text}");
}

#[test]
fn layout_mismatch_names_the_changed_field() {
    let disk = FaultyDisk::new(1);
    let open_as = |layout: &[(&'static str, String)]| {
        Directory::open(disk.clone(), Path::new(DIR), owner("shop", 2), layout)
    };
    // No layout is stored while no table is persistent.
    let mut directory = open_as(&[]).expect("a new directory");
    directory.mark_running("boot-1", Millis(5), []).expect("marked");
    drop(directory);
    let mut directory = open_as(&layout("12")).expect("the directory was empty");
    directory.mark_running("boot-1", Millis(5), []).expect("marked");
    drop(directory);
    let text = refusal(open_as(&layout("6")));
    assert!(text.contains("partitions was 12") && text.contains("is now 6"), "{text}");
    open_as(&layout("12")[..1]).expect("the cluster map has taken over the other field");
    assert!(refusal(open_as(&[])).contains("--durability"));
    let of = |classes: &str, tables: &str| describe_layout_change("classes", classes, tables);
    assert_eq!(
        of("strong,3,disk strong,1,memory", "strong,2,disk"),
        "the number of storage classes was 2 (strong, replicas: 3, durability: sync or interval; \
         strong, replicas: 1, durability: none), but is now 1 (strong, replicas: \
         2, durability: sync or interval)"
    );
    assert_eq!(
        describe_layout_change("tables", "0 1 0", "0 0 0"),
        "the grouping of tables by storage class was 0 2 | 1, but is now 0 1 2"
    );
    drop(open_as(&layout("12")).expect("the directory is unchanged"));
}

#[test]
fn unknown_boot_id_counts_as_reboot() {
    let disk = FaultyDisk::new(1);
    let suspects = |boot: &str, clean: bool| {
        let mut directory = open(&disk).expect("the directory");
        directory.mark_formed().expect("marked");
        directory.mark_running(boot, Millis(5), [PartitionId(4)]).expect("marked");
        let suspects = directory.unverified().len();
        directory.resolve_unverified(&[], &[PartitionId(4)], 1).expect("settled");
        if clean {
            directory.mark_clean().expect("marked");
        }
        suspects
    };
    assert_eq!(suspects("", true), 0, "the node never ran");
    assert_eq!(suspects("", false), 0, "the node stopped cleanly");
    assert_eq!(suspects("", false), 1);
    assert_eq!(suspects("boot-1", false), 1);
    assert_eq!(suspects("boot-1", false), 0);
    assert_eq!(suspects("", false), 1);
}
