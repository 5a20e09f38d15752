//! `admin restore --merge`, beside applications that write to the same keys.

use crate::harness::{
    Client, Cluster, Protocol, StopOnDrop, dial, free_port, run, wait_for_progress,
};
use crate::operations::{admin, admin_ok};
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Mutex, mpsc};
use std::thread;
use tempfile::TempDir;

/// With this limit, a value of [`ELEMENTS`] elements needs many commands.
const SETTINGS: &str = "limits: { value: 4KiB }\ntables:\n  - { index: 1, placement: jobs }\n";
const ELEMENTS: usize = 600;

/// For each type, the command that adds element `#` to key `@`, and the one that reads the key.
const TYPES: [(&str, &str); 6] = [
    ("APPEND @ element-of-a-string-#", "GET @"),
    ("RPUSH @ element-of-a-list-#", "LRANGE @ 0 -1"),
    ("SADD @ element-of-a-set-#", "SORT @ ALPHA"),
    ("ZADD @ # element-of-a-sorted-set-#", "ZRANGE @ 0 -1"),
    ("HSET @ field-of-a-hash-# value", "HLEN @"),
    ("XADD @ 1-# field value-of-a-stream-#", "XRANGE @ - +"),
];
const HASH: usize = 4;

/// An expiry time in the year 2109, in ms.
const EXPIRY: &str = "4398046511104";

fn connect(cluster: &Cluster, table: u8) -> Client {
    let mut client = cluster.connect(1);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    client
}

fn fill(client: &mut Client, key: &str, kind: usize, elements: usize) {
    let add = |n: usize| TYPES[kind].0.replace('@', key).replace('#', &n.to_string());
    let replies = client.pipeline(&Vec::from_iter((1..=elements).map(add)));
    assert!(!replies.iter().any(|reply| reply.starts_with('-')), "{replies:?}");
}

/// Returns a key's value and expiry.
fn read(client: &mut Client, key: &str, kind: usize) -> Vec<String> {
    client.pipeline(&[TYPES[kind].1.replace('@', key), format!("PEXPIRETIME {key}")])
}

/// Backs up the cluster and flushes it. Returns the backup's directory and its path.
fn back_up_and_flush(cluster: &Cluster) -> (TempDir, String) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().to_str().unwrap().to_owned();
    admin_ok(cluster, &["backup", &path]);
    assert_eq!(cluster.connect(1).call("FLUSHALL"), "OK");
    (dir, path)
}

#[test]
fn merge_adds_absent_keys_of_every_type_and_keeps_the_others() {
    let cluster = Cluster::start_with(SETTINGS);
    let mut keys = Vec::new();
    for table in [0, 1] {
        let mut client = connect(&cluster, table);
        for (kind, elements) in (0..TYPES.len()).flat_map(|kind| [(kind, 1), (kind, ELEMENTS)]) {
            for role in ["plain", "expiring", "rewritten"] {
                // No hash tag gives the slot of a key with this brace.
                let key = format!("{role}}}{kind}:{elements}");
                fill(&mut client, &key, kind, elements);
                if role != "plain" {
                    client.call(&format!("PEXPIREAT {key} {EXPIRY}"));
                }
                let expected = read(&mut client, &key, kind);
                keys.push((table, key, kind, expected));
            }
        }
    }
    let (_dir, backup) = back_up_and_flush(&cluster);
    let mut clients = [0, 1].map(|table| connect(&cluster, table));
    for (table, key, kind, expected) in keys.iter_mut().filter(|key| key.1.starts_with("rew")) {
        let client = &mut clients[usize::from(*table)];
        fill(client, key, *kind, 2);
        *expected = read(client, key, *kind);
    }
    assert_eq!(clients[0].pipeline(&["SET new 1".into(), "WATCH new".into()]), ["OK", "OK"]);

    let url = format!("redis://127.0.0.1:{}", cluster.ports(1).client);
    let merge = ["restore", &backup, "--db", "0,1", "--merge"];
    let (code, _, err) = run(&[&["admin", "--url", &url], &merge[..]].concat());
    let question = "add 48 absent keys, even any that were deleted on purpose, and keep 24 that \
                    exist, such as \"rewritten}";
    assert!(code == Some(2) && err.contains(question), "{err}");
    assert_eq!(clients[1].call("DBSIZE"), "12");

    let out = admin_ok(&cluster, &merge);
    assert!(out.starts_with("restored 48 keys"), "{out}");
    assert!(out.contains("kept 24 keys that exist, such as \"rewritten}"), "{out}");
    let transaction = ["MULTI", "INCR new", "EXEC"].map(String::from);
    assert_eq!(clients[0].pipeline(&transaction)[2], "[2]", "the merge aborts no transaction");
    for (table, key, kind, expected) in &keys {
        assert!(read(&mut clients[usize::from(*table)], key, *kind) == *expected, "{key}");
    }
    assert_eq!(clients.map(|mut client| client.call("DBSIZE")), ["37", "36"]);
}

#[test]
fn merge_neither_revives_expired_values_nor_expires_their_successors() {
    let cluster = Cluster::start_with(SETTINGS);
    let mut client = connect(&cluster, 1);
    let mut keys = Vec::new();
    for (kind, elements) in [(0, 1), (0, ELEMENTS), (HASH, 1), (HASH, ELEMENTS)] {
        for role in ["gone", "rewritten"] {
            keys.push(format!("{role}:{kind}:{elements}"));
            fill(&mut client, &keys[keys.len() - 1], kind, elements);
        }
    }
    let mut expire = Vec::from_iter(keys.iter().map(|key| format!("PEXPIRE {key} 3000")));
    for (key, fields) in [("some-fields", ELEMENTS / 2), ("all-fields", ELEMENTS)] {
        fill(&mut client, key, HASH, ELEMENTS);
        let names = String::from_iter((1..=fields).map(|n| format!(" field-of-a-hash-{n}")));
        expire.push(format!("HPEXPIRE {key} 3000 FIELDS {fields}{names}"));
    }
    client.pipeline(&expire);
    let (_dir, backup) = back_up_and_flush(&cluster);
    keys.retain(|key| key.starts_with("rewritten"));
    client.mset_all(&keys, "new").unwrap();
    // This pop times out after all of the backup's expiry times.
    assert_eq!(client.call("BLPOP nothing 3"), "nil");

    admin_ok(&cluster, &["restore", &backup, "--db", "1", "--merge"]);
    assert_eq!(client.mget(&keys).unwrap(), vec![Some("new".to_owned()); 4]);
    assert_eq!(client.call("HLEN some-fields"), (ELEMENTS / 2).to_string());
    assert_eq!(client.call("KEYS [^r]*"), r#"["some-fields"]"#);
}

/// Each increment reports the value that it has found. An overwritten key would break the sequence.
#[test]
fn merge_never_overwrites_a_concurrent_write() {
    const KEYS: usize = 20_000;
    const OLD: u64 = 1_000_000;
    let cluster = Cluster::start_with(SETTINGS);
    let (mut client, keys) =
        (cluster.connect(2), Vec::from_iter((0..KEYS).map(|n| format!("k{n}"))));
    keys.chunks(500).for_each(|keys| client.mset_all(keys, &OLD.to_string()).unwrap());
    let (_dir, backup) = back_up_and_flush(&cluster);
    let (is_over, rounds, mut latest) =
        (AtomicBool::new(false), AtomicU64::new(0), vec![OLD; KEYS]);
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        scope.spawn(|| {
            for at in (0..KEYS).take_while(|_| !is_over.load(Relaxed)) {
                latest[at] = client.call(&format!("INCR k{at}")).parse().unwrap();
                rounds.fetch_add(1, Relaxed);
            }
        });
        wait_for_progress(&rounds, 10, "increments");
        admin_ok(&cluster, &["restore", &backup, "--db", "0", "--merge"]);
    });
    assert!(latest.iter().all(|value| [1, OLD, OLD + 1].contains(value)));
    for (keys, latest) in keys.chunks(500).zip(latest.chunks(500)) {
        let expected = Vec::from_iter(latest.iter().map(|value| Some(value.to_string())));
        assert_eq!(client.mget(keys).unwrap(), expected);
    }
}

#[test]
fn merge_rejects_eventual_tables_and_needs_named_ones() {
    let cluster = Cluster::start_with("tables:\n  - { index: 2, mode: eventual }\n");
    assert_eq!(connect(&cluster, 2).call("SET a 1"), "OK");
    let (_dir, backup) = back_up_and_flush(&cluster);
    let (code, _, err) = admin(&cluster, &["restore", &backup, "--db", "2", "--merge"]);
    assert!(code == Some(1) && err.contains("--merge needs strong tables"), "{err}");
    for options in [&["--merge"][..], &["--merge", "--force"]] {
        assert_eq!(admin(&cluster, &[&["restore", &backup], options].concat()).0, Some(2));
    }
}

/// The action of the proxy in [`merge_through_proxy`] on a request.
#[derive(Clone, Copy, PartialEq)]
enum Fate {
    Deliver,
    /// The node executes the request, and the connection closes instead of returning the reply.
    LoseReply,
    /// The connection closes instead of delivering the request.
    Drop,
}

/// Starts one node whose backup has the large hash `big` and the string `small`, and flushes it.
fn flushed_node() -> (Cluster, TempDir, String) {
    let mut cluster = Cluster::new(1);
    cluster.write("cluster.yaml", &(cluster.yaml(cluster.name(), 1) + SETTINGS));
    cluster.start_all();
    fill(&mut cluster.connect(1), "big", HASH, ELEMENTS);
    assert_eq!(cluster.connect(1).call("SET small old"), "OK");
    let (dir, backup) = back_up_and_flush(&cluster);
    (cluster, dir, backup)
}

/// Runs a merge whose requests pass through `decide`. Returns the exit code and all output.
fn merge_through_proxy(
    cluster: &Cluster,
    options: &[&str],
    decide: impl FnMut(&str) -> Fate + Send,
) -> (Option<i32>, String) {
    let (port, node) = (free_port(), cluster.ports(1).client);
    let listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
    let (decide, is_over) = (&Mutex::new(decide), &AtomicBool::new(false));
    thread::scope(|scope| {
        scope.spawn(move || {
            for tool in listener.incoming().take_while(|_| !is_over.load(Relaxed)) {
                let (mut tool, mut node) = (tool.unwrap(), dial(node));
                let (mut to_tool, mut from_node) =
                    (tool.try_clone().unwrap(), node.try_clone().unwrap());
                let (lose, losses) = mpsc::channel();
                scope.spawn(move || {
                    let mut bytes = vec![0; 1 << 16];
                    while let Ok(count @ 1..) = from_node.read(&mut bytes)
                        && losses.try_recv().is_err()
                        && to_tool.write_all(&bytes[..count]).is_ok()
                    {}
                    to_tool.shutdown(Shutdown::Both).ok();
                });
                scope.spawn(move || {
                    let mut bytes = vec![0; 1 << 16];
                    while let Ok(count @ 1..) = tool.read(&mut bytes) {
                        match decide.lock().unwrap()(&String::from_utf8_lossy(&bytes[..count])) {
                            Fate::Deliver => {}
                            Fate::LoseReply => lose.send(()).unwrap(),
                            Fate::Drop => break,
                        }
                        node.write_all(&bytes[..count]).ok();
                    }
                    node.shutdown(Shutdown::Write).ok();
                });
            }
        });
        let url = format!("redis://127.0.0.1:{port}");
        let merge = ["admin", "--yes", "--url", &url, "restore", "--db", "0", "--merge"];
        let (code, out, err) = run(&[&merge, options].concat());
        is_over.store(true, Relaxed);
        Client::connect(port, Protocol::Resp2).ok();
        (code, out + &err)
    })
}

#[test]
fn key_that_is_written_during_its_transfer_wins_whole() {
    let (cluster, _dir, backup) = flushed_node();
    let mut client = cluster.connect(1);
    let (code, out) = merge_through_proxy(&cluster, &[&backup], |request| {
        if request.contains("RENAMENX") {
            assert_eq!(client.call("HSET big new 1"), "1");
        } else if request.contains("RESTORE-NATIVE") {
            assert_eq!(client.call("EXISTS big"), "0");
        }
        Fate::Deliver
    });
    assert!(code == Some(0) && out.contains("kept 1 keys that exist, such as \"big\""), "{out}");
    assert_eq!([client.call("HLEN big"), client.call("DBSIZE")], ["1", "2"]);
}

#[test]
fn retry_after_a_lost_reply_keeps_later_writes() {
    let (cluster, _dir, backup) = flushed_node();
    let mut client = cluster.connect(1);
    // The application changes each key between the first attempt and the retry.
    let mut steps = [
        ("FENCED-ADD", "APPEND small er", 0),
        ("RENAMENX", "HSET big new 1", 0),
        ("RESTORE-NATIVE", "PING", 0),
    ];
    let (code, out) = merge_through_proxy(&cluster, &[&backup], |request| {
        let mut fate = Fate::Deliver;
        for (_, change, attempts) in steps.iter_mut().filter(|step| request.contains(step.0)) {
            *attempts += 1;
            match attempts {
                1 => fate = Fate::LoseReply,
                2 => drop(client.call(change)),
                _ => {}
            }
        }
        fate
    });
    assert!(code == Some(0) && out.contains("2 more keys were either restored or kept"), "{out}");
    assert_eq!(client.call("HLEN big"), (ELEMENTS + 1).to_string());
    assert_eq!([client.call("GET small"), client.call("DBSIZE")], ["\"older\"", "2"]);
}

#[test]
fn failed_merge_publishes_no_partial_value_and_is_resumed() {
    let (cluster, _dir, backup) = flushed_node();
    let mut client = cluster.connect(1);
    // A second flush deletes the first pieces.
    let mut pieces = 0;
    let (code, out) = merge_through_proxy(&cluster, &[&backup], |request| {
        pieces += usize::from(request.contains("RESTORE-NATIVE"));
        if pieces == 3 {
            assert_eq!(client.call("FLUSHALL"), "OK");
        }
        Fate::Deliver
    });
    assert!(code == Some(1) && out.contains("staging key was evicted or deleted"), "{out}");
    assert_eq!([client.call("EXISTS big"), client.call("KEYS quorate*")], ["0", "[]"]);

    // The tool loses the cluster, and so cannot delete its staging key.
    let mut pieces = 0;
    let (code, out) = merge_through_proxy(&cluster, &[&backup, "--timeout", "1s"], |request| {
        pieces += usize::from(request.contains("RESTORE-NATIVE"));
        if pieces < 3 { Fate::Deliver } else { Fate::Drop }
    });
    assert_eq!((code, &*client.call("EXISTS big")), (Some(4), "0"), "{out}");
    assert_ne!(client.call("KEYS quorate*"), "[]");

    assert_eq!(client.call("SET small new"), "OK");
    let resume = out.rsplit_once("resume with: ").unwrap().1.split_whitespace();
    admin_ok(
        &cluster,
        &Vec::from_iter(["restore", &backup, "--db", "0"].into_iter().chain(resume)),
    );
    assert_eq!(client.call("HLEN big"), ELEMENTS.to_string());
    assert_eq!([client.call("GET small"), client.call("DBSIZE")], ["\"new\"", "2"]);
}
