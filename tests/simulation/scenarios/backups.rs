//! Backups and restores, through the `admin` tool and through the commands that it sends.

use crate::client::{elements, number, text};
use crate::connection::Connection;
use crate::machine::Exit;
use crate::plan::CLIENT_PORT;
use crate::scripted::{Client, Cluster, IN_MEMORY, Setup, TIMEOUT, seconds};
use quorate_resp::Value;
use std::cell::Cell;
use std::fs;
use std::rc::Rc;
use tempfile::TempDir;

/// The names of two backups.
const FIRST: &str = "00000000000000a1";
const SECOND: &str = "00000000000000a2";

fn setup() -> Setup {
    Setup::new().with("partitions: 6")
}

/// Returns a temporary directory, and the path of a backup in it.
fn backup_path() -> (TempDir, String) {
    let dir = TempDir::new().unwrap();
    let path = format!("{}/backup", dir.path().display());
    (dir, path)
}

/// Replaces the cluster with an empty one.
pub(super) fn start_afresh(cluster: &Cluster, nodes: &[u16], settings: &str) {
    cluster.ids().into_iter().for_each(|id| cluster.lose_disk(id));
    cluster.set_yaml(&cluster.yaml_of(nodes, settings));
    nodes.iter().for_each(|id| cluster.launch(*id));
    nodes.iter().for_each(|id| cluster.wait_ready(*id));
}

/// Writes `count` keys with values of `bytes` bytes.
pub(super) fn write_filler(cluster: &Cluster, count: usize, bytes: usize) {
    let sets: Vec<String> = (0..count).map(|n| format!("SET filler:{n} {n:0bytes$}")).collect();
    assert_eq!(cluster.connect(1).pipeline(&sets), vec!["OK"; count]);
}

/// Writes 35 keys with various encodings.
fn fill(cluster: &Cluster) {
    write_filler(cluster, 30, 3);
    let replies = cluster.connect(1).pipeline(&[
        "SET volatile x PX 100000000",
        "SET raw ab",
        "APPEND raw c",
        "SET float 1.5",
        "INCRBYFLOAT float 1.5",
        "SETRANGE long 900000 end",
        "SELECT 3",
        "SET third y",
    ]);
    assert_eq!(replies, ["OK", "OK", "3", "OK", "\"3\"", "900003", "OK", "OK"]);
}

/// Checks the values and the encodings that [`fill`] has written.
#[track_caller]
fn check(cluster: &Cluster) {
    let mut client = cluster.connect(1);
    (0..30)
        .for_each(|n| assert_eq!(client.call(&format!("GET filler:{n}")), format!("\"{n:03}\"")));
    let left: u64 = client.call("PTTL volatile").parse().unwrap();
    assert!((99_900_000..=100_000_000).contains(&left));
    for (command, reply) in [
        ("DBSIZE", "34"),
        ("GET raw", "\"abc\""),
        ("OBJECT ENCODING raw", "\"raw\""),
        ("GET float", "\"3\""),
        ("OBJECT ENCODING float", "\"embstr\""),
        ("OBJECT ENCODING volatile", "\"embstr\""),
        ("STRLEN long", "900003"),
        ("GETRANGE long 899998 900002", r#""\x00\x00end""#),
        ("SELECT 3", "OK"),
        ("GET third", "\"y\""),
        ("DBSIZE", "1"),
    ] {
        assert_eq!(client.call(command), reply);
    }
}

#[test]
fn backup_fits_a_cluster_of_another_size() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        fill(cluster);
        assert!(cluster.admin(&format!("backup {path}")).contains("backed up 35 keys"));
        cluster.admin_fails(&format!("backup {path}"), "is not empty");

        start_afresh(cluster, &[1], "partitions: 6");
        assert!(cluster.admin(&format!("restore {path}")).contains("restored 35 keys"));
        check(cluster);
        assert_eq!(cluster.call(1, "SET later z"), "OK");
        cluster.admin_fails(&format!("restore {path}"), "holds 36 keys: use --force");
        cluster.admin(&format!("restore {path} --force"));
        check(cluster);
    });
}

#[test]
fn damaged_or_incomplete_backup_is_rejected() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        let (backup, restore) = (format!("backup {path}"), format!("restore {path} --force"));
        fill(cluster);
        cluster.admin(&backup);

        let image = format!("{path}/snapshots/0000000000-3-0/0");
        let intact = fs::read(&image).unwrap();
        let mut damaged = intact.clone();
        damaged[intact.len() / 2] ^= 1;
        fs::write(&image, damaged).unwrap();
        cluster.admin_fails(&restore, "snapshots/0000000000-3-0/0 is damaged");
        fs::write(&image, intact).unwrap();

        let segment = format!("{path}/log/0000000/0000000000");
        let intact = fs::read(&segment).unwrap();
        fs::remove_file(&segment).unwrap();
        cluster.admin_fails(&restore, "no complete backup");
        cluster.admin_fails(&backup, "is not empty");
        fs::write(&segment, &intact[..intact.len() - 1]).unwrap();
        cluster.admin_fails(&restore, "checksum mismatch");
        check(cluster);
    });
}

#[test]
fn backup_with_elements_at_the_size_limit_is_restored() {
    setup().nodes(1).with("limits: { value: 4096 }").run(|cluster| {
        let (mut client, longest) = (cluster.connect(1), "x".repeat(4096));
        assert_eq!(client.call(&format!("HSET h {longest} {longest}")), "1");
        // The comment does not compress, so the payload of both libraries exceeds the limit.
        let noise: String = (1..240u64)
            .map(|n| format!("{:016x}", n.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
            .collect();
        for name in ["one", "two"] {
            let code = format!("redis.register_function('{name}', function() return 7 end)");
            let library = format!("#!lua name={name}\n{code} --{noise}");
            assert_eq!(client.call_words(&["FUNCTION", "LOAD", &library]), format!("\"{name}\""));
        }
        let (_dir, path) = backup_path();
        cluster.admin(&format!("backup {path}"));
        assert_eq!(client.call("FUNCTION FLUSH"), "OK");
        cluster.admin(&format!("restore {path} --force"));
        assert_eq!(client.call(&format!("HSTRLEN h {longest}")), "4096");
        assert_eq!(client.pipeline(&["FCALL one 0", "FCALL two 0"]), ["7", "7"]);
    });
}

/// Moves money between 30 accounts until `is_stopped` is set, and counts the transfers.
async fn transfer_money(node: u16, transfers: Rc<Cell<u64>>, is_stopped: Rc<Cell<bool>>) {
    let mut connection = Connection::open(node, CLIENT_PORT).await.unwrap();
    let mut rng = fastrand::Rng::with_seed(node.into());
    while !is_stopped.get() {
        connection.queue(&["MULTI"]);
        connection.queue(&["DECRBY", &format!("account:{}", rng.u8(..30)), "3"]);
        connection.queue(&["INCRBY", &format!("account:{}", rng.u8(..30)), "3"]);
        connection.queue(&["EXEC"]);
        for _ in 0..4 {
            assert!(!connection.reply().await.unwrap().is_error());
        }
        transfers.update(|count| count + 1);
    }
}

fn total_money(cluster: &Cluster) -> i64 {
    let mut words = vec!["MGET".to_owned()];
    words.extend((0..30).map(|n| format!("account:{n}")));
    elements(&cluster.connect(1).query(&words)).iter().map(|one| number(one).unwrap()).sum()
}

/// The backup has more data than fits in one reply.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn backup_under_writes_is_consistent() {
    setup().run(|cluster| {
        write_filler(cluster, 200, 10_000);
        let accounts: String = (0..30).map(|n| format!(" account:{n} 100")).collect();
        assert_eq!(cluster.call(2, &format!("MSET{accounts}")), "OK");
        let (transfers, is_stopped) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
        (1..=3).for_each(|id| {
            cluster.spawn(transfer_money(id, transfers.clone(), is_stopped.clone()))
        });
        let backups = [backup_path(), backup_path()];
        for (_, path) in &backups {
            let goal = transfers.get() + 10;
            cluster.step_until("the transfers make progress", || transfers.get() > goal);
            let output = cluster.admin(&format!("backup {path}"));
            assert!(output.contains("backing up 230 keys of 6 partitions"));
            assert!(output.contains("backed up 230 keys"));
        }
        is_stopped.set(true);
        cluster.step_until("the transfers stop", || Rc::strong_count(&is_stopped) == 1);
        assert_eq!(total_money(cluster), 3000);

        start_afresh(cluster, &[1], "partitions: 5");
        for (_, path) in &backups {
            cluster.admin(&format!("restore {path} --force"));
            assert_eq!((total_money(cluster), cluster.call(1, "DBSIZE")), (3000, "230".into()));
            assert_eq!(cluster.call(1, "GET filler:77"), format!("\"{:010000}\"", 77));
        }
    });
}

/// The node to which the tool is connected dies, and the tool continues through the other nodes.
#[test]
fn restore_survives_a_node_failure() {
    const KEYS: i64 = 3_000;
    setup().nodes(1).run(|cluster| {
        let (_dir, path) = backup_path();
        write_filler(cluster, KEYS as usize, 100);
        cluster.admin(&format!("backup {path}"));

        start_afresh(cluster, &[1, 2, 3], "partitions: 6");
        let machine = cluster.machine(1);
        cluster.spawn(async move {
            let mut connection = Connection::open(2, CLIENT_PORT).await.unwrap();
            while connection.call("DBSIZE").await.unwrap() == Value::Int(0) {}
            machine.kill(Exit::Crash);
        });
        let output = cluster.admin(&format!("restore {path}"));
        assert!(output.contains(&format!("restored {KEYS} keys")) && !cluster.is_running(1));
        assert_eq!(cluster.call(2, "DBSIZE"), KEYS.to_string());
    });
}

/// Begins a backup, and returns the token of partition 0.
#[track_caller]
fn begin(client: &mut Client, name: &str) -> String {
    let reply = client.query(&["CLUSTER", "BACKUP", name]);
    assert_eq!(elements(&reply).len(), 6);
    for copy in elements(&reply).iter().map(elements) {
        assert!(matches!(copy, [Value::Bulk(_), Value::Int(_), Value::Int(_), Value::Int(_)]));
    }
    text(&elements(&elements(&reply)[0])[0])
}

#[test]
fn backup_snapshot_needs_its_token_and_ends_on_leader_change() {
    const GONE: &str = "-NOSNAPSHOT partition 0";
    setup().run(|cluster| {
        let pull = |id, token: &str| cluster.call(id, &format!("CLUSTER IMAGE 0 {token} 0"));
        write_filler(cluster, 30, 3);
        let (mut client, mut other) = (cluster.connect(1), cluster.connect(2));
        let token = begin(&mut client, FIRST);
        let refusal = other.call(&format!("CLUSTER BACKUP {SECOND}"));
        assert!(refusal.starts_with("-TRYAGAIN another backup is in progress"));

        let piece = pull(1, &token);
        assert!(piece.starts_with("\"QRBK"));
        assert_eq!(pull(2, &token), piece);
        assert!(pull(1, "ffffffffffffffff").starts_with(GONE));
        assert!(client.call(&format!("CLUSTER IMAGE 0 {token} {}", 1u64 << 40)).starts_with(GONE));

        cluster.admin("transfer-leader 0 2");
        cluster.wait_for("the snapshot is released", TIMEOUT, || {
            pull(1, &token).starts_with(GONE).then_some(())
        });
        // After a release, another backup can start without waiting for the first to finish.
        assert_eq!(client.call(&format!("CLUSTER RELEASE {FIRST}")), "OK");
        let token = begin(&mut other, SECOND);
        assert!(pull(1, &token).starts_with("\"QRBK"));
        // A backup with the same name takes new snapshots, and invalidates the old tokens.
        let new_token = begin(&mut other, SECOND);
        assert!(pull(1, &token).starts_with(GONE));
        assert!(pull(1, &new_token).starts_with("\"QRBK"));
    });
}

#[test]
fn invalid_backup_commands_are_rejected() {
    setup().run(|cluster| {
        let mut client = cluster.connect(1);
        for (words, error) in [
            ("IMAGE 6 00 0", "-NOSNAPSHOT the partition was split or merged"),
            ("IMAGE x 00 0", "-ERR invalid partition: it does not exist, or was split or merged"),
            ("IMAGE 0 what 0", "-ERR value is not an integer or out of range"),
            ("BACKUP 00000000000000a1 SKIP", "-ERR syntax error"),
            ("BACKUP 00000000000000a1 SKIP 16", "-ERR DB index is out of range"),
            ("BACKUP x", "-ERR invalid backup name: expected 16 hexadecimal digits"),
        ] {
            assert_eq!(client.call(&format!("CLUSTER {words}")), error);
        }
        assert_eq!(client.call("MULTI"), "OK");
        for words in ["BACKUP 00000000000000a1", "IMAGE 0 00 0", "RELEASE 00000000000000a1"] {
            let refusal = client.call(&format!("CLUSTER {words}"));
            assert_eq!(refusal, "-ERR Command not allowed inside a transaction");
        }
        assert_eq!(client.call("DISCARD"), "OK");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn restore_checks_percentages_and_key_lengths_before_it_deletes() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        write_filler(cluster, 400, 10_000);
        let lines = [&format!("SET {} 1", "k".repeat(2_000)), "CONFIG SET maxmemory.0 50%"];
        assert_eq!(cluster.connect(1).pipeline(&lines), ["OK"; 2]);
        cluster.admin(&format!("backup {path}"));
        for (limits, reason) in [("key: 1024", "limits.key"), ("memory: 6MiB", "maxmemory.0")] {
            start_afresh(cluster, &[1, 2, 3], &format!("partitions: 6\nlimits: {{ {limits} }}"));
            assert_eq!(cluster.call(1, "SET live 1"), "OK");
            cluster.admin_fails(&format!("restore {path} --force --settings"), reason);
            assert_eq!(cluster.call(1, "KEYS *"), r#"["live"]"#);
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn restore_checks_the_disk_space_before_it_deletes() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        write_filler(cluster, 400, 30_000);
        cluster.admin(&format!("backup {path}"));
        start_afresh(cluster, &[1, 2, 3], "partitions: 6\nreplication: { segment: 1MiB }");
        assert_eq!(cluster.call(1, "SET live 1"), "OK");
        (1..=3).for_each(|id| cluster.set_free_space(id, 20 << 20));
        cluster.advance(seconds(2));
        // Eviction frees memory, but nothing evicts keys because a disk is full.
        for policy in ["noeviction", "allkeys-lru"] {
            assert_eq!(cluster.call(1, &format!("CONFIG SET maxmemory-policy {policy}")), "OK");
            cluster.admin_fails(&format!("restore {path} --force"), "but the disk space allows");
            assert_eq!(cluster.call(1, "KEYS *"), r#"["live"]"#);
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn restore_checks_the_memory_before_it_deletes_and_reports_evictions() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        write_filler(cluster, 400, 10_000);
        cluster.admin(&format!("backup {path}"));
        assert_eq!(cluster.connect(1).pipeline(&["FLUSHALL", "SET live 1"]), ["OK"; 2]);
        let restore = format!("restore {path} --force");
        for name in ["maxmemory", "maxmemory.0"] {
            assert_eq!(cluster.call(1, &format!("CONFIG SET {name} 2mb")), "OK");
            cluster.admin_fails(&restore, &format!("but {name} allows 2.00 MiB"));
            assert_eq!(cluster.call(1, "KEYS *"), r#"["live"]"#);
        }
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 0 maxmemory-policy allkeys-lru"), "OK");
        assert!(cluster.admin(&restore).contains("the cluster now holds"));
    });
}

/// Small keys spend most of their memory on headers and hash table cells. A value just above one of
/// the allocator's size classes wastes a fifth of the next.
#[test]
fn restore_does_not_underestimate_the_memory_of_a_backup() {
    for (keys, bytes) in [(20_000, 4), (300, 8_200)] {
        setup().nodes(1).run(|cluster| {
            let (_dir, path) = backup_path();
            let sets: Vec<_> =
                (0..keys).map(|n| format!("SET {n:09} {n:0bytes$} EX 9999")).collect();
            assert_eq!(cluster.connect(1).pipeline(&sets), vec!["OK"; keys]);
            cluster.admin(&format!("backup {path}"));
            let used: usize = cluster.connect(1).info("used_memory").parse().unwrap();
            assert_eq!(cluster.call(1, &format!("CONFIG SET maxmemory {}", used / 20 * 19)), "OK");
            cluster.admin_fails(&format!("restore {path} --force"), "nothing was changed");
            assert_eq!(cluster.call(1, "CONFIG SET maxmemory 0"), "OK");
        });
    }
}

/// An eventual table stores a version with each value, and ignores the eviction policy.
#[test]
fn restore_does_not_underestimate_the_memory_of_an_eventual_table() {
    setup().nodes(1).run(|cluster| {
        let (_dir, path) = backup_path();
        let sets: Vec<_> = (0..5_000).map(|n| format!("SET {n:05} x")).collect();
        assert_eq!(cluster.connect_to_table(1, 1).pipeline(&sets), vec!["OK"; 5_000]);
        cluster.admin(&format!("backup {path}"));
        start_afresh(
            cluster,
            &[1],
            "partitions: 6\ntables: [{ index: 1, mode: eventual, replicas: 1 }]",
        );
        cluster.admin(&format!("restore {path}"));
        let used: usize = cluster.connect(1).info("used_memory").parse().unwrap();
        let limit = format!("CONFIG SET maxmemory {} maxmemory-policy allkeys-lru", used / 20 * 19);
        assert_eq!(cluster.call(1, &limit), "OK");
        cluster.admin_fails(&format!("restore {path} --force"), "nothing was changed");
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 0"), "OK");
    });
}

/// The backup has a file for each replica. Each node has written a third of the 3 MB while it was
/// cut off, so no file has all keys.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn restore_checks_the_memory_of_merged_eventual_replicas() {
    let table = "tables: [{ index: 1, mode: eventual, replicas: 3, write: 1 }]";
    Setup::new().with("partitions: 1").with(table).run(|cluster| {
        let (_dir, path) = backup_path();
        let writers = [1, 2, 3].map(|id| (id, cluster.connect_to_table(id, 1)));
        [(1, 2), (1, 3), (2, 3)].into_iter().for_each(|(one, other)| cluster.cut(one, other));
        cluster.advance(seconds(5));
        for (id, mut writer) in writers {
            let sets: Vec<_> = (0..100).map(|n| format!("SET {id}:{n} {n:010000}")).collect();
            assert_eq!(writer.pipeline(&sets), vec!["OK"; 100]);
        }
        cluster.heal();
        cluster.admin(&format!("backup {path}"));
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 3000kb"), "OK");
        cluster.admin_fails(&format!("restore {path} --force"), "but maxmemory allows");
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 0"), "OK");
    });
}

/// `FLUSHALL` frees memory in the background, so the cluster is still full when the first key
/// arrives.
#[test]
fn restore_into_a_full_cluster_waits_for_the_deleted_keys_to_be_freed() {
    setup().nodes(1).run(|cluster| {
        let (_dir, path) = backup_path();
        write_filler(cluster, 100, 10);
        cluster.admin(&format!("backup {path}"));
        write_filler(cluster, 50_000, 10);
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 100kb"), "OK");
        cluster.admin(&format!("restore {path} --force"));
        assert_eq!(cluster.call(1, "DBSIZE"), "100");
    });
}

/// The three nodes have 6 MiB together, but all keys belong to one of them.
#[test]
fn restore_checks_the_memory_of_each_node() {
    setup().class(IN_MEMORY).run(|cluster| {
        let (_dir, path) = backup_path();
        let sets: Vec<_> = (0..300).map(|n| format!("SET {{tag}}{n} {n:010000}")).collect();
        assert_eq!(cluster.connect(1).pipeline(&sets), vec!["OK"; 300]);
        cluster.admin(&format!("backup {path}"));
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 2mb"), "OK");
        cluster.admin_fails(&format!("restore {path} --force"), "but maxmemory allows");
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 4mb"), "OK");
        cluster.admin(&format!("restore {path} --force"));
    });
}

#[test]
fn restore_checks_the_largest_eventual_value_before_it_deletes() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        assert_eq!(cluster.connect_to_table(1, 1).call("SETRANGE large 1999999 x"), "2000000");
        cluster.admin(&format!("backup {path}"));
        let small = "process_memory: 256MiB\ntables: [{ index: 1, mode: eventual, replicas: 3 }]";
        start_afresh(cluster, &[1, 2, 3], &format!("partitions: 6\n{small}"));
        assert_eq!(cluster.call(1, "SET live 1"), "OK");
        cluster.admin_fails(&format!("restore {path} --force"), "but process_memory allows");
        assert_eq!(cluster.call(1, "KEYS *"), r#"["live"]"#);
    });
}

#[test]
fn restore_recreates_search_indexes_and_their_aliases() {
    setup().run(|cluster| {
        let (_dir, path) = backup_path();
        super::search::add_books(cluster, 10);
        let definitions = ["FT.CREATE books SCHEMA year NUMERIC", "FT.ALIASADD library books"];
        assert_eq!(cluster.connect(1).pipeline(&definitions), ["OK"; 2]);
        cluster.admin(&format!("backup {path}"));
        start_afresh(cluster, &[1], "partitions: 2");
        for (table, options) in [(0, ""), (5, " --db 0 --map-db 0:5")] {
            cluster.admin(&format!("restore {path}{options}"));
            assert_eq!(
                cluster.connect_to_table(1, table).call("FT.SEARCH library * LIMIT 0 0"),
                "[10]"
            );
        }
    });
}
