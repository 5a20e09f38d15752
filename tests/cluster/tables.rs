//! Tables that are added, changed and dropped with `admin apply` while the cluster serves.

use crate::harness::{Client, Cluster, Process, StopOnDrop, TIMEOUT, dial, eventually, http, run};
use crate::membership::{
    MIXED_TABLES, assert_filled, fill, join, map, on_table, wait_healthy, work_without_errors,
    yaml_of,
};
use crate::operations::{admin, admin_ok};
use crate::server::pause_with;
use quorate_base::class::Class;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use std::io::Write;
use std::net::{TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};

fn write_tables(cluster: &Cluster, tables: &str) {
    cluster.write("cluster.yaml", &yaml_of(cluster, &[1, 2, 3], tables));
}

fn assert_refused(cluster: &Cluster, reason: &str) {
    let (code, _, error) = admin(cluster, &["apply"]);
    assert!(code == Some(1) && error.contains(reason), "{error}");
}

#[test]
fn tables_are_added_and_dropped_while_other_clients_see_no_errors() {
    let cluster = Cluster::start();
    fill(&mut cluster.connect(1));
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let (_stop, stop, client) = (StopOnDrop(&stop), &stop, cluster.connect(2));
        scope.spawn(move || work_without_errors(client, "work", stop));
        let more = "  - { index: 5, name: fast, durability: interval, eviction: allkeys-lru, memory: 10% }\n";
        write_tables(&cluster, &format!("{MIXED_TABLES}{more}"));
        let plan = admin_ok(&cluster, &["apply", "--dry-run"]);
        assert!(plan.contains("change the mode of tables 2, 4 from strong to eventual"), "{plan}");
        assert_eq!(map(&cluster, 1)["revision"], 1);
        admin_ok(&cluster, &["apply"]);
        assert_eq!(admin_ok(&cluster, &["apply"]), "the cluster matches the file\n");
        // Table 5 has all its replicas before it accepts a write.
        assert_eq!(
            map(&cluster, 1)["placement"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|one| one["replicas"][2].is_u64())
                .count(),
            24
        );
        for table in 1..=5 {
            eventually("all nodes have opened the table", TIMEOUT, || {
                (1..=3).all(|id| on_table(&cluster, id, table).call("DBSIZE") == "0").then_some(())
            });
            fill(&mut on_table(&cluster, 1, table));
            assert_filled(&mut on_table(&cluster, 3, table));
        }
        assert!(on_table(&cluster, 2, 4).call("RPUSH list a").contains("eventual tables"));
        assert_eq!(
            http(cluster.ports(2).http, "/tables/fast/keys/key:7").unwrap(),
            (200, "7".into())
        );
        assert!(cluster.connect(3).call("CONFIG GET maxmemory-policy.5").contains("allkeys-lru"));
        wait_healthy(&cluster);
        admin_ok(&cluster, &["status", "--verify"]);

        write_tables(&cluster, "tables: [{ index: 3, replicas: 1 }]\n");
        assert_refused(&cluster, "pass `--drop 1`");
        admin_ok(&cluster, &["apply", "--drop", "1", "--drop", "2", "--drop", "4", "--drop", "5"]);
    });
    assert_eq!(on_table(&cluster, 1, 2).call("RPUSH key:1 a"), "1");
    assert_filled(&mut on_table(&cluster, 2, 3));
    admin_ok(&cluster, &["status", "--verify"]);
}

#[test]
fn backup_does_not_delay_a_change_of_the_tables() {
    let tables = "tables:\n  - { index: 1, replicas: 1, durability: none }\n";
    let cluster = Cluster::start_with(tables);
    let mut client = cluster.connect(1);
    assert!(!client.call("CLUSTER BACKUP 0123456789abcdef").starts_with('-'));
    write_tables(&cluster, &tables.replace("index: 1", "index: 2"));
    admin_ok(&cluster, &["apply"]);
}

#[test]
fn paused_client_does_not_delay_a_change_of_its_table() {
    let cluster = Cluster::start();
    let (mut paused, mut other) = pause_with(&cluster, &["SELECT 5", "INCR n"]);
    write_tables(&cluster, "tables: [{ index: 5, durability: interval }]\n");
    admin_ok(&cluster, &["apply"]);
    eventually("the table is open", TIMEOUT, || {
        (on_table(&cluster, 1, 5).call("EXISTS n") == "0").then_some(())
    });
    assert_eq!(other.call("CLIENT UNPAUSE"), "OK");
    assert_eq!([(); 2].map(|()| paused.next(TIMEOUT).unwrap()), ["OK", "1"]);
    assert_eq!(on_table(&cluster, 2, 5).call("EXISTS n"), "1");
}

#[test]
fn silent_connection_to_a_tls_port_does_not_delay_a_change_of_the_tables() {
    const TOKEN: &str = "a-token-that-is-long-enough";
    let mut cluster = Cluster::new(3);
    let file = cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    let (certs, token) = (file.with_file_name("certs"), cluster.write("token", TOKEN));
    let made = run(&["certs", certs.to_str().unwrap(), "--config", file.to_str().unwrap()]);
    assert_eq!(made.0, Some(0), "{made:?}");
    let tls = "clients: optional, client_certificates: false, http: false";
    let secure = format!("tls: {{ dir: {certs:?}, {tls} }}\nhttp_token: {TOKEN}\n");
    write_tables(&cluster, &secure);
    cluster.start_all();
    let _silent = dial(cluster.ports(2).client);
    write_tables(&cluster, &format!("{secure}tables: [{{ index: 5, durability: interval }}]\n"));
    admin_ok(&cluster, &["apply", "--token-file", token.to_str().unwrap()]);
}

#[test]
fn apply_sets_the_default_eviction_policy() {
    let cluster = Cluster::start();
    let yaml = yaml_of(&cluster, &[1, 2, 3], "");
    cluster.write(
        "cluster.yaml",
        &yaml.replace("mode: strong", "eviction: allkeys-lru, mode: strong"),
    );
    admin_ok(&cluster, &["apply"]);
    assert!(cluster.connect(2).call("CONFIG GET maxmemory-policy").contains("allkeys-lru"));
    assert_eq!(admin_ok(&cluster, &["apply"]), "the cluster matches the file\n");
}

/// Returns whether all nodes have a budget and an eviction policy for table 2.
fn all_nodes_have(cluster: &Cluster, budget: &str, policy: &str) -> bool {
    let has = |id, name, value| {
        cluster.connect(id).call(&format!("CONFIG GET {name}")).contains(&format!("\"{value}\""))
    };
    cluster.ids().all(|id| has(id, "maxmemory.2", budget) && has(id, "maxmemory-policy.2", policy))
}

#[test]
fn lower_budget_never_meets_the_earlier_eviction_policy() {
    let cluster = Cluster::start_with("tables: [{ index: 2, eviction: allkeys-lru }]\n");
    let (mut client, keys) = (on_table(&cluster, 1, 2), (0..500).map(|key| key.to_string()));
    client.mset_all(&keys.collect::<Vec<_>>(), &"x".repeat(8_000)).unwrap();
    write_tables(&cluster, "tables: [{ index: 2, eviction: noeviction, memory: 1MiB }]\n");
    admin_ok(&cluster, &["apply"]);
    assert!(all_nodes_have(&cluster, "1048576", "noeviction"));
    assert_eq!(client.call("DBSIZE"), "500");
}

#[test]
fn apply_stores_the_policies_that_protect_tables_from_a_new_default() {
    let cluster = Cluster::start_with("tables: [{ index: 2, eviction: noeviction }]\n");
    let tables = "tables: [{ index: 2, eviction: noeviction }, { index: 3, mode: eventual }]\n";
    let yaml = yaml_of(&cluster, &[1, 2, 3], tables);
    cluster.write(
        "cluster.yaml",
        &yaml.replace("mode: strong", "eviction: allkeys-lru, mode: strong"),
    );
    admin_ok(&cluster, &["apply"]);
    let overrides = cluster.connect(1).call("CONFIG OVERRIDES");
    for table in [2, 3] {
        let expected = format!("\"maxmemory-policy.{table}\" \"noeviction\"");
        assert!(overrides.contains(&expected), "{overrides}");
    }
}

#[test]
fn apply_that_another_has_overtaken_changes_nothing() {
    let cluster = Cluster::start();
    let cache = "tables: [{ index: 2, name: cache, eviction: allkeys-lru, memory: 1MiB }]\n";
    let file = cluster.write("stale.yaml", &yaml_of(&cluster, &[1, 2, 3], cache));
    // The tool blocks when it prints its plan, because the socket's buffer is full.
    let (mut output, mut input) = UnixStream::pair().unwrap();
    input.set_nonblocking(true).unwrap();
    while input.write(&[0; 4096]).is_ok() {}
    input.set_nonblocking(false).unwrap();
    let args = ["admin", "--config", file.to_str().unwrap(), "apply"];
    let mut stale = Process::start_with_output(&args, OwnedFd::from(input));
    eventually("the tool has read the settings of the last node", TIMEOUT, || {
        cluster.connect(3).call("INFO commandstats").contains("config|get").then_some(())
    });

    write_tables(&cluster, "tables: [{ index: 2, name: orders }]\n");
    admin_ok(&cluster, &["apply"]);
    std::io::copy(&mut output, &mut std::io::sink()).unwrap();
    assert_eq!(stale.wait().code(), Some(1));
    assert_eq!(admin_ok(&cluster, &["apply"]), "the cluster matches the file\n");
}

/// Starts a request on node 1 that lasts until the result is dropped. Meanwhile, a change of the tables
/// stays in its first phase.
fn stall_a_request(cluster: &Cluster) -> (Client, TcpStream) {
    let target = TcpListener::bind("127.0.0.1:0").unwrap();
    let (mut client, port) = (cluster.connect(1), target.local_addr().unwrap().port());
    assert_eq!(client.call("SET key 1"), "OK");
    client.send(&["MIGRATE", "127.0.0.1", &port.to_string(), "key", "0", "600000"]);
    (client, target.accept().unwrap().0)
}

#[test]
fn interrupted_drop_of_a_cache_leaves_no_eviction_policy() {
    let cache = "tables: [{ index: 2, replicas: 1, durability: none, eviction: allkeys-lru, memory: 2MiB }]\n";
    let cluster = Cluster::start_with(cache);
    let stalled = stall_a_request(&cluster);
    let file = cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    let args = ["admin", "--config", file.to_str().unwrap(), "apply", "--drop", "2"];
    let mut tool = Process::start_with_output(&args, Stdio::null());
    cluster.wait_log(1, &["delays the change of the tables", "CLIENT KILL ID"]);
    tool.kill();
    drop(stalled);
    eventually("the change has ended", TIMEOUT, || {
        map(&cluster, 1)["table_change"].is_null().then_some(())
    });
    assert!(all_nodes_have(&cluster, "0", "default"));
}

#[test]
fn apply_changes_all_nodes_if_one_already_runs_with_the_new_file() {
    let cache = "tables: [{ index: 2, name: cache, eviction: allkeys-lru, memory: 2MiB }]\n";
    for early in [1, 3] {
        let mut cluster = Cluster::start_with(cache);
        write_tables(&cluster, "");
        cluster.kill(early);
        cluster.spawn(early);
        wait_healthy(&cluster);
        admin_ok(&cluster, &["apply", "--drop", "2"]);
        assert!(all_nodes_have(&cluster, "0", "default"));
        let (code, _, error) = admin(&cluster, &["apply", "--drop", "2"]);
        assert!(code == Some(1) && error.contains("does not change table 2"), "{error}");
    }
}

#[test]
fn changed_tables_outlive_restarts_lost_disks_and_old_files() {
    let mut cluster = Cluster::start();
    write_tables(&cluster, MIXED_TABLES);
    admin_ok(&cluster, &["apply"]);
    fill(&mut on_table(&cluster, 1, 2));
    cluster.write("node-1.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    for id in 1..=3 {
        cluster.kill(id);
    }
    cluster.start_all();
    cluster.wait_log(1, &["other tables than the cluster map"]);
    assert_filled(&mut on_table(&cluster, 1, 2));

    // The file's tables imply other partition ids than the cluster has given them.
    cluster.kill(2);
    std::fs::remove_dir_all(cluster.data(2)).unwrap();
    cluster.write(
        "node-2.yaml",
        &yaml_of(&cluster, &[1, 2, 3], "tables: [{ index: 1, mode: eventual }]\n"),
    );
    cluster.spawn(2);
    assert!(!cluster.process(2).wait().success());
    cluster.wait_log(2, &["has changed its tables", "restart this node"]);
    cluster.kill(2);
    cluster.spawn(2);
    let new = join(&mut cluster, 1, "");
    admin_ok(&cluster, &["moves", "wait"]);
    eventually("the eventual table is complete", TIMEOUT, || {
        (on_table(&cluster, new, 2).call("DBSIZE") == "600").then_some(())
    });
}

#[test]
fn table_with_keys_changes_its_settings_but_not_its_partitions() {
    let cluster = Cluster::start_with("tables: [{ index: 1, replicas: 1 }]\n");
    (0..=2).for_each(|table| fill(&mut on_table(&cluster, 1, table)));
    write_tables(
        &cluster,
        "tables: [{ index: 1, replicas: 1 }, { index: 2, durability: interval }]\n",
    );
    assert_refused(&cluster, "table 2 has keys in the partitions of table 0");
    write_tables(&cluster, "tables: [{ index: 1, replicas: 1, durability: none }]\n");
    assert_refused(&cluster, "table 1 has keys, and the file needs it in another storage class");

    let text = yaml_of(&cluster, &[1, 2, 3], "tables: [{ index: 1, durability: sync }]\n");
    cluster.write("cluster.yaml", &text.replacen("durability: sync", "durability: interval", 1));
    admin_ok(&cluster, &["apply"]);
    admin_ok(&cluster, &["moves", "wait"]);
    let status = cluster.status(2).unwrap();
    assert_eq!(status["map"]["placement"].as_array().unwrap().len(), 24);
    eventually("the classes have their new settings", TIMEOUT, || {
        let classes = &cluster.status(2)?["tables"];
        (classes[0]["durability"] == "interval" && classes[1]["replicas"] == 3).then_some(())
    });
    assert!(cluster.connect(3).call("CONFIG GET appendfsync").contains("everysec"));
    (0..=2).for_each(|table| assert_filled(&mut on_table(&cluster, 3, table)));
}

/// Starts to move table 1 into memory, without the tool's check that the table is empty.
fn begin_unchecked_change(cluster: &Cluster) {
    let schema = ClusterMap::parse(map(cluster, 1).to_string().as_bytes()).unwrap().schema;
    let mut tables: Vec<_> = TableIndex::all().map(|table| schema.definition(table)).collect();
    tables[1].0 = Class::IN_MEMORY;
    let edit = MapEdit::SetSchema(schema.changed(&tables, TableSet::default()).unwrap());
    let edits = serde_json::to_string(&[edit]).unwrap();
    cluster.connect(1).query(&["CLUSTER", "RECONFIGURE", &edits]).unwrap();
}

/// Calls a script on new keys of table 1 until `stop` is set, and returns the acknowledged keys. The
/// script reads its key, computes for `steps` steps, and then writes the key.
fn write_with_scripts(mut client: Client, steps: u32, stop: &AtomicBool) -> Vec<String> {
    let script = "redis.call('get', KEYS[1]) \
        for _ = 1, ARGV[1] do end \
        return redis.call('set', KEYS[1], 1)";
    let keys = (0..).map(|round| format!("{steps}:{round}"));
    let running = keys.take_while(|_| !stop.load(Ordering::Relaxed));
    let is_written =
        |key: &String| client.query(&["EVAL", script, "1", key, &steps.to_string()]).is_ok();
    running.filter(is_written).collect()
}

#[test]
fn script_loses_no_write_if_its_table_closes_while_it_runs() {
    let cluster = Cluster::start();
    assert_eq!(on_table(&cluster, 1, 1).call("SET occupied 1"), "OK");
    let stop = AtomicBool::new(false);
    let acknowledged: Vec<String> = std::thread::scope(|scope| {
        let (guard, stop) = (StopOnDrop(&stop), &stop);
        // Short scripts run in the leader's Bucket, and long ones under locks.
        let writers = [(1, 5_000), (2, 10_000), (3, 20_000), (2, 5_000_000)].map(|(id, steps)| {
            let client = on_table(&cluster, id, 1);
            scope.spawn(move || write_with_scripts(client, steps, stop))
        });
        for _ in 0..8 {
            let keys = || on_table(&cluster, 1, 1).call("DBSIZE").parse::<u64>().ok();
            let before = eventually("the table is open", TIMEOUT, keys);
            eventually("scripts are running", TIMEOUT, || (keys()? > before + 20).then_some(()));
            begin_unchecked_change(&cluster);
            eventually("the change is abandoned", TIMEOUT, || {
                map(&cluster, 1)["table_failure"].as_str().map(drop)
            });
        }
        drop(guard);
        writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect()
    });
    let mut client = on_table(&cluster, 1, 1);
    let values = eventually("the table is open", TIMEOUT, || client.mget(&acknowledged).ok());
    let lost = acknowledged.iter().zip(values).filter(|(_, value)| value.is_none());
    assert_eq!(lost.map(|(key, _)| key).collect::<Vec<_>>(), [""; 0]);
}

#[test]
fn commands_on_several_tables_have_no_effect_while_one_is_closed() {
    let cluster = Cluster::start();
    let (mut client, _stalled) = (on_table(&cluster, 1, 4), stall_a_request(&cluster));
    assert_eq!(client.call("SET staged 1"), "OK");
    begin_unchecked_change(&cluster);
    eventually("the table is closed", TIMEOUT, || {
        on_table(&cluster, 1, 1).call("GET key").starts_with("-TRYAGAIN").then_some(())
    });
    let script = "EVAL return(redis.call('FLUSHALL')) 0";
    for command in ["SWAPDB 4 1", "SWAPDB 1 4", "FLUSHALL", script] {
        let replies = client.pipeline(&["MULTI", command, "FLUSHDB", "EXEC"].map(String::from));
        assert!(replies[3].starts_with("-TRYAGAIN"), "{command}: {replies:?}");
        let reply = client.call(command);
        assert!(reply.starts_with("-TRYAGAIN"), "{command}: {reply}");
    }
    let reply = client.call("CLUSTER BACKUP 0123456789abcdef");
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    assert_eq!(client.call("EXISTS staged"), "1");
}

#[test]
fn cluster_abandons_the_change_of_a_table_that_has_received_a_key() {
    let cluster = Cluster::start();
    let (mut client, mut blocked, mut other) =
        (on_table(&cluster, 2, 1), on_table(&cluster, 3, 1), cluster.connect(3));
    assert_eq!(client.call("SET late 1"), "OK");
    blocked.send(&["BLPOP", "queue", "0"]);
    other.send(&["BLPOP", "queue", "0"]);
    eventually("both clients are blocked", TIMEOUT, || {
        cluster.connect(3).call("INFO clients").contains("blocked_clients:2").then_some(())
    });
    begin_unchecked_change(&cluster);
    cluster.wait_log(2, &["the tables were not changed: table 1 has keys"]);
    eventually("the table is open", TIMEOUT, || (client.call("GET late") == "\"1\"").then_some(()));
    assert!(blocked.query(&["PING"]).is_err());
    assert_eq!(cluster.connect(1).call("RPUSH queue job"), "1");
    assert!(other.next(TIMEOUT).unwrap().contains("job"));
}

#[test]
fn file_without_a_partition_count_keeps_that_of_the_data() {
    let mut cluster = Cluster::new(1);
    let text = yaml_of(&cluster, &[1], "");
    for expected in [12, 60] {
        if expected == 12 {
            cluster.start_all();
            cluster.kill(1);
        }
        cluster.write("cluster.yaml", &text.replace("partitions: 12\n", ""));
        cluster.start_all();
        assert_eq!(cluster.status(1).unwrap()["partitions"], expected);
        assert_eq!(admin_ok(&cluster, &["apply"]), "the cluster matches the file\n");
        cluster.kill(1);
        std::fs::remove_dir_all(cluster.data(1)).unwrap();
    }
}

#[test]
fn change_of_class_aborts_its_watchers_and_ignores_monitors() {
    let cluster = Cluster::start();
    let (mut watcher, mut other, mut monitor) =
        (on_table(&cluster, 2, 5), cluster.connect(2), cluster.connect(3));
    assert_eq!(monitor.call("MONITOR"), "OK");
    assert_eq!([watcher.call("WATCH lock"), other.call("WATCH lock")], ["OK", "OK"]);
    write_tables(&cluster, "tables: [{ index: 5, durability: interval }]\n");
    admin_ok(&cluster, &["apply"]);
    eventually("the table is open", TIMEOUT, || {
        (on_table(&cluster, 2, 5).call("SET lock first NX") == "OK").then_some(())
    });
    let exec = |client: &mut Client| {
        assert_eq!([client.call("MULTI"), client.call("SET lock second")], ["OK", "QUEUED"]);
        client.call("EXEC").contains("OK")
    };
    assert!(!exec(&mut watcher) && exec(&mut other));
    assert_eq!(watcher.call("WATCH lock"), "OK");
    assert!(exec(&mut watcher));
}

#[test]
fn drop_deletes_the_keys_of_a_table_that_keeps_its_partitions() {
    let cluster = Cluster::start_with("tables: [{ index: 1, replicas: 1 }]\n");
    fill(&mut on_table(&cluster, 1, 1));
    write_tables(&cluster, "");
    admin_ok(&cluster, &["apply", "--drop", "1"]);
    eventually("the table is open and empty", TIMEOUT, || {
        (on_table(&cluster, 1, 1).call("DBSIZE") == "0").then_some(())
    });
    fill(&mut on_table(&cluster, 1, 1));
    let (code, _, error) = admin(&cluster, &["apply", "--drop", "1"]);
    assert!(code == Some(1) && error.contains("does not change table 1"), "{error}");
    assert_filled(&mut on_table(&cluster, 1, 1));
}

#[test]
fn eviction_policy_does_not_return_after_a_time_as_an_eventual_table() {
    let cluster = Cluster::start();
    for settings in ["memory: 10%, eviction: allkeys-lru", "mode: eventual", "memory: 10%"] {
        write_tables(&cluster, &format!("tables: [{{ index: 1, {settings} }}]\n"));
        admin_ok(&cluster, &["apply"]);
    }
    eventually("all nodes have the default policy", TIMEOUT, || {
        let policy = |id| cluster.connect(id).call("CONFIG GET maxmemory-policy.1");
        (1..=3).all(|id| policy(id).contains("default")).then_some(())
    });
}

#[test]
fn last_durable_table_cannot_be_dropped() {
    let mut cluster = Cluster::new(1);
    let in_memory = yaml_of(&cluster, &[1], "").replacen("durability: sync", "durability: none", 1);
    cluster
        .write("cluster.yaml", &format!("{in_memory}tables: [{{ index: 1, durability: sync }}]\n"));
    cluster.start_all();
    cluster.write("cluster.yaml", &in_memory);
    assert_refused(&cluster, "keep one durable table");
}
