//! Tests of changes that reach every node without a restart: `CONFIG SET`, SIGHUP, and the
//! invalidation of script caches.

use crate::harness::{Client, Cluster, PARTITIONS, TIMEOUT, eventually, run, show};
use crate::operations::{admin, admin_ok};
use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

/// Returns a setting's value on a node, through a new connection.
fn value(cluster: &Cluster, node: u16, name: &str) -> String {
    let reply = cluster.connect(node).call(&format!("CONFIG GET {name}"));
    reply.split('"').nth(3).unwrap_or(&reply).to_owned()
}

/// Returns a connection to each worker thread of each node.
fn all_threads(cluster: &Cluster) -> Vec<Client> {
    cluster.ids().flat_map(|id| [cluster.connect(id), cluster.connect(id)]).collect()
}

#[test]
fn config_set_reaches_every_node_and_survives_restarts() {
    let mut cluster = Cluster::start_with("limits: { memory: 64MiB }\n");
    let (keys, mut client) = (cluster.keys_everywhere("k", 1), cluster.connect(2));
    client.mset_all(&keys, "1").unwrap();
    assert_eq!(client.call("CONFIG SET maxmemory 1 hash-max-ziplist-entries 1 hz 10"), "OK");
    assert_eq!(client.call("CONFIG REWRITE"), "OK");
    let overrides = r#"[["hash-max-listpack-entries" "1" "512"] ["maxmemory" "1" "67108864"]]"#;
    let is_enforced = |cluster: &Cluster| {
        for mut client in all_threads(cluster) {
            assert_eq!(client.call("CONFIG OVERRIDES"), overrides);
            for key in &keys {
                assert!(client.call(&format!("APPEND {key} x")).starts_with("-OOM"), "{key}");
            }
        }
    };
    is_enforced(&cluster);

    // A node that starts alone has the stored values, but cannot change them.
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.spawn(1);
    assert_eq!(value(&cluster, 1, "maxmemory"), "1");
    cluster.wait_log(1, &["maxmemory is '1' from CONFIG SET", "'67108864'"]);
    assert!(cluster.connect(1).call("CONFIG SET maxmemory 2").starts_with("-CLUSTERDOWN"));
    assert_eq!(cluster.connect(1).call("CONFIG SET appendonly yes"), "OK");
    cluster.start_all();
    eventually("the nodes have measured their tables", TIMEOUT, || {
        let is_full = |key: &String| cluster.connect(1).call(&format!("SET {key} 1")) != "OK";
        keys.iter().all(is_full).then_some(())
    });
    is_enforced(&cluster);

    // A node that was down receives the change, even if it has lost its disk.
    cluster.kill(3);
    assert_eq!(cluster.connect(1).call("CONFIG RESET maxmemory"), "OK");
    assert_eq!(value(&cluster, 2, "maxmemory"), "67108864");
    for loses_disk in [false, true] {
        if loses_disk {
            cluster.kill(3);
            std::fs::remove_dir_all(cluster.data(3)).unwrap();
        }
        cluster.start_all();
        assert_eq!(
            cluster.connect(3).call("CONFIG OVERRIDES"),
            r#"[["hash-max-listpack-entries" "1" "512"]]"#
        );
    }
    for key in cluster.keys_everywhere("hash", 1) {
        let mut client = cluster.connect(3);
        assert_eq!(client.call(&format!("HSET {key} a 1 b 2")), "2");
        assert_eq!(client.call(&format!("OBJECT ENCODING {key}")), "\"hashtable\"");
    }
}

#[test]
fn restore_applies_stored_settings_only_on_request() {
    let (cluster, dir) = (Cluster::start_in_memory(), tempfile::tempdir().unwrap());
    let (mut client, backup) = (cluster.connect(3), dir.path().to_str().unwrap());
    assert_eq!(client.call("CONFIG SET slowlog-max-len 7"), "OK");
    admin_ok(&cluster, &["backup", backup]);
    assert_eq!(client.call("CONFIG RESET *"), "OK");
    let (code, _, notes) = admin(&cluster, &["restore", backup]);
    assert!(code == Some(0) && notes.contains("--settings: slowlog-max-len '7'"), "{notes}");
    assert_eq!(client.call("CONFIG OVERRIDES"), "[]");
    admin_ok(&cluster, &["restore", backup, "--settings"]);
    assert_eq!(value(&cluster, 2, "slowlog-max-len"), "7");
}

#[test]
fn sighup_reports_each_changed_field() {
    let mut cluster = Cluster::start_in_memory();
    let mut client = cluster.connect(1);
    let by_default = value(&cluster, 2, "maxmemory");
    let reload = |cluster: &mut Cluster, more: &str| {
        cluster.write("cluster.yaml", &(cluster.yaml(cluster.name(), PARTITIONS) + more));
        cluster.process(1).signal("HUP");
    };
    reload(&mut cluster, "");
    cluster.wait_log(1, &["no field has changed"]);

    assert_eq!(client.call("CONFIG SET timeout 700"), "OK");
    let limits = "limits: { memory: 1GiB, idle: 900s, arguments: 5, key: 9 }\n";
    reload(&mut cluster, &format!("{limits}requirepass: pw\n"));
    cluster.wait_log(1, &["limits.memory changed: applied"]);
    cluster.wait_log(1, &["limits.arguments changed: applied"]);
    cluster.wait_log(1, &["limits.idle changed: overridden", "CONFIG RESET timeout"]);
    cluster.wait_log(1, &["requirepass changed: needs ACL LOAD"]);
    cluster.wait_log(1, &["limits.key changed: needs a restart"]);
    assert_eq!([1, 2].map(|id| value(&cluster, id, "maxmemory")), ["1073741824", &by_default]);
    assert!(cluster.connect(1).query(&["DEL", "a", "b", "c", "d", "e"]).is_err());
    assert_eq!(client.call("SET longer-than-nine x"), "OK");
    assert_eq!(value(&cluster, 1, "timeout"), "700");
    assert_eq!(client.call("CONFIG RESET timeout"), "OK");
    assert_eq!(value(&cluster, 1, "timeout"), "900");

    reload(&mut cluster, "limits: { memory: 2GiB, nonsense: 1 }\n");
    cluster.wait_log(1, &["nothing was applied"]);
    assert_eq!(value(&cluster, 1, "maxmemory"), "1073741824");
}

#[test]
fn script_changes_wait_for_revocations_or_else_for_the_lease() {
    const LEASE: Duration = Duration::from_millis(200);
    let mut cluster = Cluster::start_in_memory();
    let (mut admin, mut clients) = (cluster.connect(2), all_threads(&cluster));
    let mut fastest = [Duration::MAX; 2];
    for version in 0..20 {
        let code = format!(
            "#!lua name=lib\nredis.register_function('f', function() return {version} end)"
        );
        let begun = Instant::now();
        assert_eq!(show(&admin.query(&["FUNCTION", "LOAD", "REPLACE", &code])), "\"lib\"");
        fastest[0] = fastest[0].min(begun.elapsed());
        // Each thread's lease from the previous round would still be valid.
        for client in &mut clients {
            assert_eq!(client.call("FCALL f 0"), version.to_string());
        }

        let digest = show(&admin.query(&["SCRIPT", "LOAD", "return 7"]));
        let call = format!("EVALSHA {} 0", digest.trim_matches('"'));
        clients.iter_mut().for_each(|client| assert_eq!(client.call(&call), "7"));
        let begun = Instant::now();
        assert_eq!(admin.call("SCRIPT FLUSH"), "OK");
        fastest[1] = fastest[1].min(begun.elapsed());
        clients.iter_mut().for_each(|client| assert!(client.call(&call).starts_with("-NOSCRIPT")));
    }
    assert!(fastest.iter().all(|took| *took < LEASE), "every change waited: {fastest:?}");

    // Neither a silent node nor an unreachable one counts as having revoked its leases.
    for stop in [Cluster::pause, Cluster::kill] {
        stop(&mut cluster, 3);
        let begun = Instant::now();
        assert_eq!(admin.call("SCRIPT FLUSH"), "OK");
        assert!(begun.elapsed() > LEASE);
    }
}

#[test]
fn restore_creates_missing_users_and_leaves_existing_ones() {
    let (cluster, dir) = (Cluster::start_in_memory(), tempfile::tempdir().unwrap());
    let (mut client, backup) = (cluster.connect(3), dir.path().join("backup"));
    let (backup, password) = (backup.to_str().unwrap(), cluster.write("password", "old"));
    let rules = [
        "shop on >pw ~shop:* +get (~log:* +append)",
        "boss on >old ~* &* +@all",
        "default resetpass >pw",
    ];
    for user in rules {
        assert_eq!(client.call(&format!("ACL SETUSER {user}")), "OK");
    }
    assert_eq!(client.call("SET shop:1 x"), "OK");
    let shop = client.call("ACL GETUSER shop");
    let as_boss = ["--user", "boss", "--password-file", password.to_str().unwrap()];
    admin_ok(&cluster, &[&["backup", backup], &as_boss[..]].concat());
    for file in std::fs::read_dir(backup).unwrap() {
        assert_eq!(file.unwrap().metadata().unwrap().permissions().mode() & 0o077, 0);
    }

    for change in ["SETUSER default nopass", "SETUSER boss resetpass >new", "DELUSER shop"] {
        assert!(!client.call(&format!("ACL {change}")).starts_with('-'), "{change}");
    }
    cluster.write("password", "new");
    let restore = |more: &[&str]| {
        let (code, _, notes) = admin(&cluster, &[&["restore", backup, "--force"], more].concat());
        assert_eq!(code, Some(0), "{notes}");
        notes
    };
    assert!(restore(&as_boss).contains("not restored without --users: user 'shop'"));
    assert_eq!(client.call("ACL GETUSER shop"), "nil");
    let notes = restore(&[&as_boss[..], &["--users"]].concat());
    for note in ["created user 'shop'", "'boss' differs", "'default' needs no password"] {
        assert!(notes.contains(note), "{note} in {notes}");
    }
    assert_eq!(client.call("ACL GETUSER shop"), shop);
    assert_eq!(cluster.connect(1).call("AUTH boss new"), "OK");
    assert_eq!(cluster.connect(2).call("AUTH shop pw"), "OK");

    // Verification needs neither a cluster nor its configuration.
    drop(cluster);
    let verify = || run(&["--role", "admin", "--config", "absent", "verify-backup", backup]);
    let (code, out, err) = verify();
    assert_eq!(code, Some(0), "{err}");
    assert!(out.contains("intact: 1 keys, 0 function libraries, 3 users, 0 settings"), "{out}");
    let image = dir.path().join("backup/partition-0007.image");
    let mut bytes = std::fs::read(&image).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    std::fs::write(image, bytes).unwrap();
    let (code, _, err) = verify();
    assert!(code == Some(1) && err.contains("partition-0007.image is damaged"), "{err}");
}
