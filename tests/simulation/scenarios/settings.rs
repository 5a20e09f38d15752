//! Changes that reach every node without a restart: settings, users, scripts and functions.

use crate::scripted::{Client, Cluster, IN_MEMORY, Rule, Setup, TIMEOUT, ms};
use std::fs;
use std::os::unix::fs::PermissionsExt;

/// Returns a setting's value on a node, through a new connection.
#[track_caller]
fn value(cluster: &Cluster, id: u16, name: &str) -> String {
    let reply = cluster.call(id, &format!("CONFIG GET {name}"));
    reply.split('"').nth(3).unwrap_or(&reply).to_owned()
}

/// Returns a connection to each worker thread of each node.
fn all_threads(cluster: &Cluster) -> Vec<Client> {
    [1, 1, 2, 2, 3, 3].map(|id| cluster.connect(id)).into()
}

/// Starts a cluster with a memory limit in its file, and overrides that limit and another setting.
fn with_overrides(story: impl FnOnce(&Cluster, &[String]) + Send) {
    Setup::new().with("limits: { memory: 64MiB }").run(|cluster| {
        let (keys, mut client) = (cluster.keys_everywhere("k"), cluster.connect(2));
        keys.iter().for_each(|key| assert_eq!(client.call(&format!("SET {key} 1")), "OK"));
        assert_eq!(client.call("CONFIG SET maxmemory 1 hash-max-ziplist-entries 1 hz 10"), "OK");
        assert_eq!(client.call("CONFIG REWRITE"), "OK");
        story(cluster, &keys);
    });
}

#[test]
fn config_set_reaches_every_node_and_survives_restarts() {
    with_overrides(|cluster, keys| {
        let overrides = r#"[["hash-max-listpack-entries" "1" "512"] ["maxmemory" "1" "67108864"]]"#;
        let assert_enforced = || {
            for mut client in all_threads(cluster) {
                assert_eq!(client.call("CONFIG OVERRIDES"), overrides);
                for key in keys {
                    assert!(client.call(&format!("APPEND {key} x")).starts_with("-OOM"));
                }
            }
        };
        assert_enforced();

        // A node that starts alone has the stored values, but cannot change them.
        cluster.kill_all(&[1, 2, 3]);
        let earlier = cluster.log(1).len();
        cluster.launch(1);
        cluster.wait_for("node 1 has started", TIMEOUT, || cluster.status(1));
        assert_eq!(value(cluster, 1, "maxmemory"), "1");
        let log = &cluster.log(1)[earlier..];
        assert!(log.contains("maxmemory is '1' from CONFIG SET") && log.contains("'67108864'"));
        assert!(cluster.call(1, "CONFIG SET maxmemory 2").starts_with("-CLUSTERDOWN"));
        assert_eq!(cluster.call(1, "CONFIG SET appendonly yes"), "OK");
        cluster.start_all();
        cluster.wait_for("the nodes have measured their tables", TIMEOUT, || {
            let is_full = |key| cluster.call(1, &format!("SET {key} 1")).starts_with("-OOM");
            keys.iter().all(is_full).then_some(())
        });
        assert_enforced();
        assert_eq!(cluster.call(1, "CONFIG RESET maxmemory"), "OK");
    });
}

#[test]
fn first_write_after_a_lower_memory_limit_is_rejected_on_every_thread() {
    Setup::new().with("partitions: 6").detects(Rule::TinyLimitsRejectAllWrites).run(|cluster| {
        let (keys, mut clients) = (cluster.keys_everywhere("k"), all_threads(cluster));
        let mut assert_enforced = |settings: &str| {
            assert_eq!(cluster.call(2, &format!("CONFIG SET {settings}")), "OK");
            let writes: Vec<String> = keys.iter().map(|key| format!("SET {key} 1")).collect();
            clients.iter_mut().for_each(|client| client.send_all(&writes));
            for client in &mut clients {
                for _ in &writes {
                    let reply = client.reply();
                    assert!(reply.starts_with("-OOM"), "{settings}: {reply}");
                }
            }
            assert_eq!(cluster.call(3, "CONFIG RESET maxmemory*"), "OK");
        };
        assert_enforced("maxmemory 1");
        assert_enforced("maxmemory 1000 maxmemory-policy allkeys-lru");

        // No tick has measured these values when the limit arrives.
        let mut client = cluster.connect(1);
        assert_eq!(client.call("HSET hash a 1 b 2"), "2");
        let large = cluster.keys_everywhere("large").into_iter();
        client.pipeline(&Vec::from_iter(large.map(|key| format!("SETRANGE {key} 200000 x"))));
        assert_enforced("maxmemory 100kb");

        // As in Redis, a full table lets its fields expire.
        assert_eq!(client.call("CONFIG SET maxmemory 1"), "OK");
        for command in ["HEXPIRE", "HPEXPIRE", "HEXPIREAT", "HPEXPIREAT"] {
            let time = if command == "HPEXPIREAT" { 4_000_000_000_000 } else { 4_000_000_000_u64 };
            assert_eq!(client.call(&format!("{command} hash {time} FIELDS 1 a")), "[1]");
        }
        assert_eq!(client.call("CONFIG RESET maxmemory"), "OK");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn node_receives_the_settings_that_changed_while_it_was_down() {
    with_overrides(|cluster, _| {
        cluster.kill(3);
        let begun = cluster.now();
        assert_eq!(cluster.call(1, "CONFIG RESET maxmemory"), "OK");
        // The change waits 2.5 s for the lease of node 3, and then for the next round of 500 ms.
        assert!((ms(2_500)..ms(3_100)).contains(&(cluster.now() - begun)));
        assert_eq!(value(cluster, 2, "maxmemory"), "67108864");
        let overrides = r#"[["hash-max-listpack-entries" "1" "512"]]"#;
        cluster.start(3);
        assert_eq!(cluster.call(3, "CONFIG OVERRIDES"), overrides);
        cluster.lose_disk(3);
        cluster.start(3);
        assert_eq!(cluster.call(3, "CONFIG OVERRIDES"), overrides);
        for key in cluster.keys_everywhere("hash") {
            assert_eq!(cluster.call(3, &format!("HSET {key} a 1 b 2")), "2");
            assert_eq!(cluster.call(3, &format!("OBJECT ENCODING {key}")), "\"hashtable\"");
        }
    });
}

#[test]
fn script_changes_wait_for_revocations_or_else_for_the_lease() {
    Setup::new().class(IN_MEMORY).run(|cluster| {
        let (mut admin, mut clients) = (cluster.connect(2), all_threads(cluster));
        let mut change = |words: &[&str], expected: &str| {
            let begun = cluster.now();
            assert_eq!(admin.call_words(words), expected);
            cluster.now() - begun
        };
        let lease = ms(200);
        for version in 0..4 {
            let function = format!("redis.register_function('f', function() return {version} end)");
            let code = format!("#!lua name=lib\n{function}");
            assert!(change(&["FUNCTION", "LOAD", "REPLACE", &code], "\"lib\"") < lease / 2);
            // Each thread's lease from the previous round would still be valid.
            clients.iter_mut().for_each(|it| assert_eq!(it.call("FCALL f 0"), version.to_string()));

            let digest = clients[2].call("SCRIPT LOAD return(7)");
            let call = format!("EVALSHA {} 0", digest.trim_matches('"'));
            clients.iter_mut().for_each(|client| assert_eq!(client.call(&call), "7"));
            assert!(change(&["SCRIPT", "FLUSH"], "OK") < lease / 2);
            clients.iter_mut().for_each(|it| assert!(it.call(&call).starts_with("-NOSCRIPT")));
        }

        // Neither a silent node nor an unreachable one counts as having revoked its leases.
        for stop in [Cluster::pause, Cluster::kill] {
            stop(cluster, 3);
            assert!((ms(250)..ms(300)).contains(&change(&["SCRIPT", "FLUSH"], "OK")));
        }
    });
}

#[test]
fn restore_applies_stored_settings_only_on_request() {
    Setup::new().class(IN_MEMORY).with("partitions: 3").run(|cluster| {
        let dir = tempfile::tempdir().unwrap();
        let backup = dir.path().display();
        assert_eq!(cluster.call(3, "CONFIG SET slowlog-max-len 7"), "OK");
        cluster.admin(&format!("backup {backup}"));
        assert_eq!(cluster.call(3, "CONFIG RESET *"), "OK");
        let notes = cluster.admin(&format!("restore {backup}"));
        assert!(notes.contains("--settings: slowlog-max-len '7'"));
        assert_eq!(cluster.call(3, "CONFIG OVERRIDES"), "[]");
        cluster.admin(&format!("restore {backup} --settings"));
        assert_eq!(value(cluster, 2, "slowlog-max-len"), "7");
    });
}

/// Runs a story that begins with a backup of three users and one key. Passes it the backup's path,
/// and the tool's options for the user `boss`, whose password has since changed.
fn with_backup_of_users(story: impl FnOnce(&Cluster, &str, &str) + Send) {
    Setup::new().class(IN_MEMORY).with("partitions: 3").run(|cluster| {
        let (dir, mut client) = (tempfile::tempdir().unwrap(), cluster.connect(3));
        let [backup, password] = ["backup", "password"].map(|name| dir.path().join(name));
        let as_boss = format!("--user boss --password-file {}", password.display());
        let shop = "shop on >pw ~shop:* +get (~log:* +append)";
        for user in [shop, "boss on >old ~* &* +@all", "default resetpass >pw"] {
            assert_eq!(client.call(&format!("ACL SETUSER {user}")), "OK");
        }
        assert_eq!(client.call("SET shop:1 x"), "OK");
        fs::write(&password, "old").unwrap();
        cluster.admin(&format!("backup {} {as_boss}", backup.display()));

        assert_eq!(client.call("ACL SETUSER default nopass"), "OK");
        assert_eq!(client.call("ACL SETUSER boss resetpass >new"), "OK");
        fs::write(&password, "new").unwrap();
        story(cluster, backup.to_str().unwrap(), &as_boss);
    });
}

#[test]
fn restore_creates_missing_users_and_leaves_existing_ones() {
    with_backup_of_users(|cluster, backup, as_boss| {
        let shop = cluster.call(3, "ACL GETUSER shop");
        assert_eq!(cluster.call(3, "ACL DELUSER shop"), "1");
        let notes = cluster.admin(&format!("restore {backup} --force {as_boss}"));
        assert!(notes.contains("not restored without --users: user 'shop'"));
        assert_eq!(cluster.call(3, "ACL GETUSER shop"), "nil");

        let notes = cluster.admin(&format!("restore {backup} --force --users {as_boss}"));
        for note in ["created user 'shop'", "'boss' differs", "'default' needs no password"] {
            assert!(notes.contains(note), "{note} is missing");
        }
        assert_eq!(cluster.call(3, "ACL GETUSER shop"), shop);
        assert_eq!(cluster.call(1, "AUTH boss new"), "OK");
        assert_eq!(cluster.call(2, "AUTH shop pw"), "OK");
    });
}

#[test]
fn backup_is_private_and_can_be_verified_without_a_cluster() {
    with_backup_of_users(|cluster, backup, _| {
        for parent in ["log", "snapshots"] {
            assert_eq!(
                fs::metadata(format!("{backup}/{parent}")).unwrap().permissions().mode() & 0o077,
                0
            );
        }
        cluster.kill_all(&[1, 2, 3]);
        let verify = format!("verify-backup {backup} --config absent");
        let contents = "intact: 1 keys, 0 function libraries, 3 users, 0 settings";
        assert!(cluster.admin(&verify).contains(contents));

        let image = format!("{backup}/snapshots/0000000000-2-0/0");
        let mut bytes = fs::read(&image).unwrap();
        *bytes.last_mut().unwrap() ^= 1;
        fs::write(image, bytes).unwrap();
        cluster.admin_fails(&verify, "snapshots/0000000000-2-0/0 is damaged");
    });
}
