//! Tests of the settings that a node reloads on SIGHUP.

use crate::harness::{Cluster, PARTITIONS, TIMEOUT, eventually};

/// Returns a setting's value on a node, through a new connection.
fn value(cluster: &Cluster, node: u16, name: &str) -> String {
    let reply = cluster.connect(node).call(&format!("CONFIG GET {name}"));
    reply.split('"').nth(3).unwrap_or(&reply).to_owned()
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

    eventually("the reload is audited", TIMEOUT, || {
        let records = crate::operations::admin_ok(&cluster, &["audit", "--by", "(host)"]);
        records.contains("reload limits.memory").then_some(())
    });

    reload(&mut cluster, "limits: { memory: 2GiB, nonsense: 1 }\n");
    cluster.wait_log(1, &["nothing was applied"]);
    assert_eq!(value(&cluster, 1, "maxmemory"), "1073741824");
}
