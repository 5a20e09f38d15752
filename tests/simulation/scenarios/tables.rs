//! Tables that are added, changed and dropped with `admin apply` while the cluster serves.

use super::drain::pause_with;
use super::membership::{file, map, parse_map, wait_healthy};
use super::moves::MIXED_TABLES;
use super::traffic::{KEYS, Traffic, assert_filled, fill};
use crate::scripted::{Client, Cluster, Setup, TIMEOUT, ms, seconds};
use quorate_base::class::Class;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_cluster::map::edit::MapEdit;
use quorate_transport::socket::blocking::block_on;
use quorate_transport::socket::listen;
use tokio::sync::oneshot;

const UNCHANGED: &str = "the cluster matches the file\n";

/// Each storage class has its own partitions, so the default count would make these stories slow.
fn few_partitions() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Replaces the settings in the shared `cluster.yaml`.
fn edit_file(cluster: &Cluster, settings: &str) {
    cluster.set_yaml(&file(cluster, &[1, 2, 3], settings));
}

/// Waits until a table is open on all nodes. `admin apply` returns once one node has the new map.
#[track_caller]
fn wait_open(cluster: &Cluster, table: u8) {
    cluster.wait_for("all nodes have opened the table", seconds(1), || {
        let is_open = |id| !cluster.connect_to_table(id, table).call("DBSIZE").starts_with('-');
        (1..=3).all(is_open).then_some(())
    });
}

/// Checks the budget and the eviction policy of table 2 on all nodes.
#[track_caller]
fn assert_eviction(cluster: &Cluster, budget: &str, policy: &str) {
    for id in 1..=3 {
        for (name, value) in [("maxmemory.2", budget), ("maxmemory-policy.2", policy)] {
            let reply = cluster.call(id, &format!("CONFIG GET {name}"));
            assert_eq!(reply, format!(r#"["{name}" "{value}"]"#));
        }
    }
}

/// Starts a request on node 1 that lasts until the result is dropped. Meanwhile, a change of the
/// tables stays in its first phase.
fn stall_a_request(cluster: &Cluster) -> (Client, oneshot::Sender<()>) {
    let (target, mut client) = (block_on(listen("clients", 6379)).unwrap(), cluster.connect(1));
    assert_eq!(client.call("SET key 1"), "OK");
    client.send("MIGRATE clients 6379 key 0 600000");
    let (connection, (release, released)) = (block_on(target.accept()), oneshot::channel());
    cluster.spawn(async move {
        let _ = released.await;
        drop((target, connection));
    });
    (client, release)
}

/// Starts to move table 1 into memory, without the tool's check that the table is empty.
fn begin_unchecked_change(cluster: &Cluster) {
    let schema = parse_map(&map(cluster, 1)).schema;
    let mut tables: Vec<_> = TableIndex::all().map(|table| schema.definition(table)).collect();
    tables[1].0 = Class::IN_MEMORY;
    let edit = MapEdit::SetSchema(schema.changed(&tables, TableSet::default()).unwrap());
    let edits = serde_json::to_string(&[edit]).unwrap();
    assert!(!cluster.connect(1).query(&["CLUSTER", "RECONFIGURE", &edits]).is_error());
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn tables_are_added_and_dropped_while_other_clients_see_no_errors() {
    few_partitions().run(|cluster| {
        fill(cluster, 1, 0);
        let traffic = Traffic::new(cluster);
        traffic.add_mixed(2, 0);
        let fast = "index: 5, name: fast, durability: interval, eviction: allkeys-lru, memory: 10%";
        edit_file(cluster, &format!("{MIXED_TABLES}  - {{ {fast} }}"));
        let plan = cluster.admin("apply --dry-run");
        assert!(plan.contains("change the mode of tables 2, 4 from strong to eventual"));
        assert_eq!(map(cluster, 1)["revision"], 1);
        cluster.admin("apply");
        assert_eq!(cluster.admin("apply"), UNCHANGED);
        // Like table 0, table 5 has three replicas of its 3 partitions before it accepts a write.
        let placement = parse_map(&map(cluster, 1)).placement;
        assert_eq!(placement.iter().filter(|(_, one)| one.replicas.len() == 3).count(), 6);
        for table in 1..=5 {
            wait_open(cluster, table);
            assert_eq!(cluster.connect_to_table(2, table).call("DBSIZE"), "0");
            fill(cluster, 1, table);
            assert_filled(cluster, 3, table);
        }
        assert!(cluster.connect_to_table(2, 4).call("RPUSH list a").contains("eventual tables"));
        assert_eq!(cluster.http(2, "/tables/fast/keys/key:7"), Some((200, "7".into())));
        assert!(cluster.call(3, "CONFIG GET maxmemory-policy.5").contains("allkeys-lru"));
        wait_healthy(cluster);
        cluster.admin("status --verify");

        edit_file(cluster, "tables: [{ index: 3, replicas: 1 }]");
        cluster.admin_fails("apply", "pass `--drop 1`");
        cluster.admin("apply --drop 1 --drop 2 --drop 4 --drop 5");
        assert!(cluster.admin("audit").contains("[tables 3: strong,1,"));
        traffic.stop();
        wait_open(cluster, 2);
        assert_eq!(cluster.connect_to_table(1, 2).call("RPUSH key:1 a"), "1");
        assert_filled(cluster, 2, 3);
        cluster.admin("status --verify");
    });
}

#[test]
fn backup_does_not_delay_a_change_of_the_tables() {
    few_partitions().with("tables: [{ index: 1, replicas: 1, durability: none }]").run(|cluster| {
        let mut client = cluster.connect(1);
        assert!(!client.call("CLUSTER BACKUP 0123456789abcdef").starts_with('-'));
        edit_file(cluster, "tables: [{ index: 2, replicas: 1, durability: none }]");
        let begun = cluster.now();
        cluster.admin("apply");
        assert!(cluster.now() - begun < seconds(5));
    });
}

#[test]
fn paused_client_does_not_delay_a_change_of_its_table() {
    few_partitions().run(|cluster| {
        let (mut paused, mut other) = pause_with(cluster, &["SELECT 5", "INCR n"]);
        edit_file(cluster, "tables: [{ index: 5, durability: interval }]");
        cluster.admin("apply");
        wait_open(cluster, 5);
        assert_eq!(cluster.connect_to_table(1, 5).call("EXISTS n"), "0");
        assert_eq!(other.call("CLIENT UNPAUSE"), "OK");
        assert_eq!([paused.reply(), paused.reply()], ["OK", "1"]);
        assert_eq!(cluster.connect_to_table(2, 5).call("EXISTS n"), "1");
    });
}

#[test]
fn apply_sets_the_default_eviction_policy() {
    few_partitions().run(|cluster| {
        edit_file(cluster, "defaults: { eviction: allkeys-lru }");
        cluster.admin("apply");
        assert!(cluster.call(2, "CONFIG GET maxmemory-policy").contains("allkeys-lru"));
        assert_eq!(cluster.admin("apply"), UNCHANGED);
    });
}

#[test]
fn lower_budget_never_meets_the_earlier_eviction_policy() {
    few_partitions().with("tables: [{ index: 2, eviction: allkeys-lru }]").run(|cluster| {
        let mut client = cluster.connect_to_table(1, 2);
        client.pipeline(&(0..50).map(|key| format!("SETRANGE {key} 80000 x")).collect::<Vec<_>>());
        edit_file(cluster, "tables: [{ index: 2, eviction: noeviction, memory: 1MiB }]");
        cluster.admin("apply");
        assert_eviction(cluster, "1048576", "noeviction");
        assert_eq!(client.call("DBSIZE"), "50");
    });
}

#[test]
fn node_with_another_eviction_policy_takes_that_of_the_map() {
    few_partitions().with("tables: [{ index: 2, memory: 1MiB }]").run(|cluster| {
        cluster.machine(4);
        let yaml = file(cluster, &[1, 2, 3, 4], "defaults: { eviction: allkeys-lru }");
        cluster.set_yaml_of(4, &yaml);
        edit_file(cluster, "defaults: { eviction: allkeys-lru }");
        cluster.kill(2);
        cluster.start(2);
        cluster.lose_disk(3);
        cluster.start(3);
        cluster.launch_joining(4, 1);
        cluster.wait_ready(4);
        // Node 2 has restarted, node 3 has a new disk, and node 4 has joined.
        for id in 1..=4 {
            assert!(cluster.call(id, "CONFIG GET maxmemory-policy").contains("noeviction"), "{id}");
            assert!(cluster.call(id, "CONFIG GET maxmemory.2").contains("1048576"), "{id}");
        }
        assert!(cluster.log(2).contains("has other tables than the cluster map"));
    });
}

#[test]
fn single_node_takes_its_eviction_policy_from_its_file_and_passes_it_on() {
    few_partitions().nodes(1).run(|cluster| {
        cluster.stop(1);
        cluster.set_yaml(&file(cluster, &[1], "defaults: { eviction: allkeys-lru }"));
        cluster.start(1);
        cluster.machine(2);
        cluster.set_yaml_of(2, &file(cluster, &[1, 2], "defaults: { replicas: 1 }"));
        cluster.launch_joining(2, 1);
        cluster.wait_ready(2);
        for id in 1..=2 {
            assert!(
                cluster.call(id, "CONFIG GET maxmemory-policy").contains("allkeys-lru"),
                "{id}"
            );
        }
    });
}

#[test]
fn apply_does_not_combine_a_budget_with_a_policy_from_config_set() {
    few_partitions().run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory-policy allkeys-lru"), "OK");
        edit_file(cluster, "tables: [{ index: 2, memory: 1MiB }]");
        cluster.admin_fails("apply", "run CONFIG RESET maxmemory-policy");
        assert_eviction(cluster, "0", "default");
    });
}

#[test]
fn apply_that_another_has_overtaken_changes_nothing() {
    /// Runs a second tool once the first has read the overrides, which completes its
    /// plan. The first tool stands still meanwhile.
    fn overtake(cluster: &Cluster) {
        if !(1..=3).any(|id| cluster.call(id, "INFO commandstats").contains("config|overrides")) {
            return cluster.after(ms(1), overtake);
        }
        edit_file(cluster, "tables: [{ index: 2, name: orders }]");
        cluster.admin("apply");
    }
    few_partitions().run(|cluster| {
        let cache = "tables: [{ index: 2, name: cache, eviction: allkeys-lru, memory: 1MiB }]";
        edit_file(cluster, cache);
        cluster.after(ms(1), overtake);
        cluster.admin_fails("apply", "another `admin apply` has changed the cluster meanwhile");
        assert_eq!(cluster.admin("apply"), UNCHANGED);
    });
}

#[test]
fn interrupted_drop_of_a_cache_leaves_no_eviction_policy() {
    let cache = "index: 2, replicas: 1, durability: none, eviction: allkeys-lru, memory: 2MiB";
    few_partitions().with(&format!("tables: [{{ {cache} }}]")).run(|cluster| {
        let stalled = stall_a_request(cluster);
        edit_file(cluster, "");
        // After this many requests, the tool only polls for the end of the change.
        cluster.interrupt_admin("apply --drop 2", 100).unwrap_err();
        cluster.wait_for_log(1, &["delays the change of the tables", "CLIENT KILL ID"]);
        assert!(map(cluster, 1)["table_change"].is_object());
        drop(stalled);
        cluster.wait_for("the change has ended", TIMEOUT, || {
            map(cluster, 1)["table_change"].is_null().then_some(())
        });
        assert_eviction(cluster, "0", "default");
    });
}

#[test]
fn apply_changes_all_nodes_if_one_already_runs_with_the_new_file() {
    let cache = "tables: [{ index: 2, name: cache }]";
    for early in [1, 3] {
        few_partitions().with(cache).run(|cluster| {
            edit_file(cluster, "");
            cluster.kill(early);
            cluster.launch(early);
            wait_healthy(cluster);
            cluster.admin("apply --drop 2");
            assert!((1..=3).all(|id| !map(cluster, id).to_string().contains("cache")));
            cluster.admin_fails("apply --drop 2", "does not change table 2");
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn changed_tables_outlive_restarts_lost_disks_and_old_files() {
    few_partitions().run(|cluster| {
        cluster.set_yaml_of(1, &cluster.yaml());
        edit_file(cluster, MIXED_TABLES);
        cluster.admin("apply");
        wait_open(cluster, 2);
        fill(cluster, 1, 2);
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        cluster.wait_for_log(1, &["other tables than the cluster map"]);
        assert_filled(cluster, 1, 2);

        // The file's tables imply other partition ids than the cluster has given them.
        cluster.lose_disk(2);
        let tables = "tables: [{ index: 1, mode: eventual }]";
        cluster.set_yaml_of(2, &file(cluster, &[1, 2, 3], tables));
        cluster.launch(2);
        let reason = cluster.wait_for_exit(2);
        assert!(reason.contains("has changed its tables") && reason.contains("restart this node"));
        cluster.launch(2);
        cluster.join(1);
        cluster.admin("moves wait");
        cluster.wait_for("the eventual table is complete", TIMEOUT, || {
            (cluster.connect_to_table(4, 2).call("DBSIZE") == KEYS.to_string()).then_some(())
        });
    });
}

#[test]
fn table_with_keys_changes_its_settings_but_not_its_partitions() {
    few_partitions().with("tables: [{ index: 1, replicas: 1 }]").run(|cluster| {
        (0..=2).for_each(|table| fill(cluster, 1, table));
        let tables = "tables: [{ index: 1, replicas: 1 }, { index: 2, durability: interval }]";
        edit_file(cluster, tables);
        cluster.admin_fails("apply", "table 2 has keys in the partitions of table 0");
        edit_file(cluster, "tables: [{ index: 1, replicas: 1, durability: none }]");
        let reason = "table 1 has keys or indexes, and the file needs it in another storage class";
        cluster.admin_fails("apply", reason);

        let tables = "tables: [{ index: 1, durability: sync }]";
        edit_file(cluster, &format!("defaults: {{ durability: interval }}\n{tables}"));
        cluster.admin("apply");
        cluster.admin("moves wait");
        assert_eq!(map(cluster, 2)["placement"].as_object().unwrap().len(), 2 * 3);
        cluster.wait_for("the classes have their new settings", seconds(1), || {
            let classes = &cluster.status(2)?["tables"];
            (classes[0]["durability"] == "interval" && classes[1]["replicas"] == 3).then_some(())
        });
        assert!(cluster.call(3, "CONFIG GET appendfsync").contains("everysec"));
        (0..=2).for_each(|table| assert_filled(cluster, 3, table));
    });
}

#[test]
fn commands_on_several_tables_have_no_effect_while_one_is_closed() {
    few_partitions().run(|cluster| {
        let (mut client, _stalled) = (cluster.connect_to_table(1, 4), stall_a_request(cluster));
        assert_eq!(client.call("SET staged 1"), "OK");
        begin_unchecked_change(cluster);
        cluster.wait_for("the table is closed", seconds(1), || {
            cluster.connect_to_table(1, 1).call("GET key").starts_with("-TRYAGAIN").then_some(())
        });
        let script = "EVAL return(redis.call('FLUSHALL')) 0";
        for command in ["SWAPDB 4 1", "SWAPDB 1 4", "FLUSHALL", script] {
            let replies = client.pipeline(&["MULTI", command, "FLUSHDB", "EXEC"]);
            assert!(replies[3].starts_with("-TRYAGAIN"));
            assert!(client.call(command).starts_with("-TRYAGAIN"));
        }
        assert!(client.call("CLUSTER BACKUP 0123456789abcdef").starts_with("-TRYAGAIN"));
        assert_eq!(client.call("EXISTS staged"), "1");
    });
}

#[test]
fn cluster_abandons_the_change_of_a_table_that_has_received_a_key() {
    few_partitions().run(|cluster| {
        let (mut blocked, mut other) = (cluster.connect_to_table(3, 1), cluster.connect(3));
        assert_eq!(cluster.connect_to_table(2, 1).call("SET late 1"), "OK");
        blocked.send("BLPOP queue 0");
        other.send("BLPOP queue 0");
        cluster.wait_for("both clients are blocked", seconds(1), || {
            cluster.call(3, "INFO clients").contains("blocked_clients:2").then_some(())
        });
        begin_unchecked_change(cluster);
        cluster.wait_for_log(2, &["the tables were not changed: table 1 has keys"]);
        wait_open(cluster, 1);
        assert_eq!(cluster.connect_to_table(2, 1).call("GET late"), "\"1\"");
        assert_eq!(blocked.reply(), "(disconnected)");
        assert_eq!(cluster.call(1, "RPUSH queue job"), "1");
        assert_eq!(other.reply(), r#"["queue" "job"]"#);
    });
}

#[test]
fn change_of_class_aborts_its_watchers_and_ignores_monitors() {
    few_partitions().run(|cluster| {
        let (mut watcher, mut other) = (cluster.connect_to_table(2, 5), cluster.connect(2));
        let mut monitor = cluster.connect(3);
        assert_eq!(monitor.call("MONITOR"), "OK");
        assert_eq!([watcher.call("WATCH lock"), other.call("WATCH lock")], ["OK", "OK"]);
        edit_file(cluster, "tables: [{ index: 5, durability: interval }]");
        cluster.admin("apply");
        wait_open(cluster, 5);
        assert_eq!(cluster.connect_to_table(2, 5).call("SET lock first NX"), "OK");
        let transaction = ["MULTI", "SET lock second", "EXEC"];
        assert_eq!(watcher.pipeline(&transaction), ["OK", "QUEUED", "nil"]);
        assert_eq!(other.pipeline(&transaction), ["OK", "QUEUED", "[OK]"]);
        assert_eq!(watcher.call("WATCH lock"), "OK");
        assert_eq!(watcher.pipeline(&transaction), ["OK", "QUEUED", "[OK]"]);
    });
}

#[test]
fn drop_deletes_the_keys_of_a_table_that_keeps_its_partitions() {
    few_partitions().with("tables: [{ index: 1, replicas: 1 }]").run(|cluster| {
        fill(cluster, 1, 1);
        edit_file(cluster, "");
        cluster.admin("apply --drop 1");
        wait_open(cluster, 1);
        assert_eq!(cluster.connect_to_table(1, 1).call("DBSIZE"), "0");
        fill(cluster, 1, 1);
        cluster.admin_fails("apply --drop 1", "does not change table 1");
        assert_filled(cluster, 1, 1);
    });
}

#[test]
fn eviction_policy_does_not_return_after_a_time_as_an_eventual_table() {
    few_partitions().run(|cluster| {
        for settings in ["memory: 10%, eviction: allkeys-lru", "mode: eventual", "memory: 10%"] {
            edit_file(cluster, &format!("tables: [{{ index: 1, {settings} }}]"));
            cluster.admin("apply");
        }
        for id in 1..=3 {
            assert!(cluster.call(id, "CONFIG GET maxmemory-policy.1").contains("default"));
        }
    });
}

#[test]
fn last_durable_table_cannot_be_dropped() {
    let in_memory = "defaults: { durability: none }";
    let setup = few_partitions().nodes(1).with(in_memory);
    setup.with("tables: [{ index: 1, durability: sync }]").run(|cluster| {
        cluster.set_yaml(&file(cluster, &[1], in_memory));
        cluster.admin_fails("apply", "keep one durable table");
    });
}
