//! Changes of the tables that need TLS, a login or a long script.

use crate::harness::{Client, Cluster, StopOnDrop, TIMEOUT, dial, eventually, run};
use crate::membership::yaml_of;
use crate::operations::{admin, admin_ok};
use quorate_base::class::Class;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use serde_json::Value as Json;
use std::sync::atomic::{AtomicBool, Ordering};

fn write_tables(cluster: &Cluster, tables: &str) {
    cluster.write("cluster.yaml", &yaml_of(cluster, &[1, 2, 3], tables));
}

fn map(cluster: &Cluster, id: u16) -> Json {
    eventually("the node reports its map", TIMEOUT, || {
        Some(cluster.status(id)?.get("map")?.clone())
    })
}

/// Connects to a node, and selects a table.
fn on_table(cluster: &Cluster, id: u16, table: u8) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call(&format!("SELECT {table}")), "OK");
    client
}

#[test]
fn silent_connection_to_a_tls_port_does_not_delay_a_change_of_the_tables() {
    const TOKEN: &str = "a-token-that-is-long-enough";
    let mut cluster = Cluster::new(3);
    let file = cluster.write("cluster.yaml", &yaml_of(&cluster, &[1, 2, 3], ""));
    let certs = file.with_file_name("certs");
    let made = run(&["certs", certs.to_str().unwrap(), "--config", file.to_str().unwrap()]);
    assert_eq!(made.0, Some(0), "{made:?}");
    let tls = "clients: optional, client_certificates: false, http: false";
    let secure = format!("tls: {{ dir: {certs:?}, {tls} }}\nhttp_token: {TOKEN}\n");
    write_tables(&cluster, &secure);
    cluster.start_all();
    let _silent = dial(cluster.ports(2).client);
    write_tables(&cluster, &format!("{secure}tables: [{{ index: 5, durability: interval }}]\n"));
    admin_ok(&cluster, &["apply"]);
}

#[test]
fn apply_names_the_permission_that_it_lacks_to_drop_a_table() {
    let cluster = Cluster::start();
    let rules = "+cluster|status +@admin +info +select +dbsize";
    assert_eq!(cluster.connect(1).call(&format!("ACL SETUSER ops on >pw {rules}")), "OK");
    assert_eq!(on_table(&cluster, 1, 3).call("SET kept 1"), "OK");
    write_tables(&cluster, "tables: [{ index: 3, replicas: 1 }]\n");
    let password = cluster.write("ops.pass", "pw");
    let login = ["--user", "ops", "--password-file", password.to_str().unwrap()];
    let (code, _, error) = admin(&cluster, &[&["apply", "--drop", "3"], &login[..]].concat());
    assert!(code == Some(5) && error.contains("FLUSHDB: NOPERM"), "{error}");
    assert_eq!(on_table(&cluster, 1, 3).call("EXISTS kept"), "1");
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

/// Calls a script on new keys of table 1 until `stop` is set, and returns the acknowledged keys.
/// The script reads its key, computes for `steps` steps, and then writes the key.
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
