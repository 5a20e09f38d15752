//! Tests of cluster formation, of the rejection of mismatched nodes, and of shutdown.

use crate::harness::ports::is_free;
use crate::harness::{
    Cluster, PARTITIONS, TIMEOUT, dial, eventually, expect, health, http, read_to_end,
};
use std::fs;
use std::io::Write;
use std::net::TcpListener;
use std::time::{Duration, Instant};

/// Waits until a port of a starting node accepts connections.
fn wait_listening(cluster: &mut Cluster, id: u16, port: u16) {
    eventually(&format!("node {id} listens on {port}"), TIMEOUT, || {
        let ended = cluster.process(id).exit_status();
        assert!(ended.is_none(), "node {id} exited: {ended:?}");
        (!is_free(port)).then_some(())
    });
}

#[test]
fn no_node_serves_until_all_nodes_have_joined() {
    let mut cluster = Cluster::new(3);
    cluster.spawn(1);
    let ports = cluster.ports(1);
    wait_listening(&mut cluster, 1, ports.client);
    let mut early = dial(ports.client);
    early.write_all(b"GET x\r\n").unwrap();
    expect(&mut early, "-LOADING waiting for nodes 2, 3\r\n");
    wait_listening(&mut cluster, 1, ports.http);
    let (status, body) = http(ports.http, "/health").expect("a reply");
    assert_eq!(status, 503, "{body}");
    let json: serde_json::Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!(json["waiting_for"], serde_json::json!([2, 3]), "{body}");
    cluster.wait_log(1, &["waiting for nodes 2, 3"]);

    cluster.spawn(2);
    // Nodes 1 and 2 connect to each other, and then wait only for node 3.
    for id in [1, 2] {
        let http_port = cluster.ports(id).http;
        eventually(&format!("node {id} waits for node 3 only"), TIMEOUT, || {
            let (status, body) = http(http_port, "/health")?;
            assert_eq!(status, 503, "node {id} serves without node 3: {body}");
            let json: serde_json::Value = serde_json::from_str(&body).ok()?;
            (json["waiting_for"] == serde_json::json!([3])).then_some(())
        });
    }
    early.write_all(b"MSET a 1 b 2 c 3\r\n").unwrap();
    expect(&mut early, "-LOADING waiting for node");

    let started = Instant::now();
    cluster.spawn(3);
    for id in cluster.ids() {
        cluster.wait_ready(id);
    }
    let took = started.elapsed();
    // This takes well under a second on an idle machine.
    assert!(took < Duration::from_secs(3), "ready {took:?} after the last node was started");
    for id in cluster.ids() {
        let reply = cluster.connect(id).call("MSET a 1 b 2 c 3");
        assert_eq!(reply, "OK", "at node {id}");
    }
    // The port that replied `LOADING` earlier now serves commands.
    let mut early = dial(ports.client);
    early.write_all(b"GET b\r\n").unwrap();
    expect(&mut early, "$1\r\n2\r\n");
}

#[test]
fn cluster_forms_promptly_after_the_last_node_starts() {
    // Start the nodes in several orders.
    for order in [[1, 2, 3], [3, 2, 1], [2, 3, 1]] {
        let mut cluster = Cluster::new(3);
        for id in order {
            if id == order[2] {
                for earlier in &order[..2] {
                    let peer = cluster.ports(*earlier).peer;
                    wait_listening(&mut cluster, *earlier, peer);
                }
            }
            cluster.spawn(id);
        }
        let started = Instant::now();
        for id in order {
            cluster.wait_ready(id);
        }
        let took = started.elapsed();
        assert!(took < Duration::from_secs(3), "{order:?}: ready after {took:?}");
    }
}

/// Simulates a power failure when only some nodes have recorded that the cluster is formed. The
/// other nodes have announced readiness but have made no promises as replicas, so they keep their
/// replica identities.
#[test]
fn power_failure_during_formation_is_not_treated_as_disk_loss() {
    for unformed in [&[2, 3][..], &[1], &[1, 2, 3]] {
        let mut cluster = Cluster::start();
        assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
        cluster.ids().for_each(|id| cluster.kill(id));
        unformed.iter().for_each(|id| cluster.edit_identity(*id, "formed", "no"));
        cluster.start_all();
        for id in cluster.ids() {
            assert_eq!(cluster.connect(id).call("MGET a b c"), "[\"1\" \"2\" \"3\"]");
            let log = cluster.log(id);
            assert!(
                !log.contains("rejoining"),
                "node {id} treats its data directory as new: {log}"
            );
        }
    }
}

#[test]
fn single_node_cluster_forms_immediately() {
    let mut cluster = Cluster::new(1);
    cluster.spawn(1);
    cluster.wait_ready(1);
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
    assert_eq!(cluster.connect(1).call("MGET a b c"), "[\"1\" \"2\" \"3\"]");
}

/// Starts nodes 1 and 2 with the cluster's configuration and node 3 with the one from `other`.
/// Checks that the logs of nodes 1 and 3 contain `at_one` and `at_three`.
fn assert_mismatched_node_is_rejected(
    other: impl FnOnce(&Cluster) -> String,
    at_one: &[&str],
    at_three: &[&str],
) {
    let mut cluster = Cluster::new(3);
    // Use a separate data directory, because node 3 will mark it as belonging to the other
    // configuration.
    let text = other(&cluster).replace("/data\"", "/other-data\"");
    let file = cluster.write("other.yaml", &text);
    cluster.spawn(1);
    cluster.spawn(2);
    cluster.spawn_with(3, &file);
    cluster.wait_log(1, at_one);
    cluster.wait_log(3, at_three);
    for id in [1, 2] {
        let status = health(cluster.ports(id).http);
        assert_ne!(status, Some(200), "node {id} serves despite a mismatched peer");
    }

    // With the correct configuration, node 3 is admitted without a restart of the other nodes.
    cluster.kill(3);
    cluster.spawn(3);
    for id in cluster.ids() {
        cluster.wait_ready(id);
    }
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
}

#[test]
fn node_of_another_cluster_is_rejected_and_both_sides_log_why() {
    assert_mismatched_node_is_rejected(
        |cluster| cluster.yaml("someone-elses", PARTITIONS),
        &["refuse", "someone-elses"],
        &["refuse", "someone-elses"],
    );
}

#[test]
fn partition_count_mismatch_is_rejected_and_both_sides_log_why() {
    assert_mismatched_node_is_rejected(
        |cluster| cluster.yaml(cluster.name(), 24),
        &["refuse", "cluster.yaml differs in partitions", "'24' on node 3", "'12' on node"],
        &["refuse", "cluster.yaml differs in partitions", "'24' on node 3", "'12' on node"],
    );
}

/// Returns a node's cluster id, once the node has one other than the legacy id.
fn cluster_id(cluster: &Cluster, id: u16) -> String {
    eventually(&format!("node {id} has a cluster id"), TIMEOUT, || {
        let cluster_id = cluster.status(id)?["cluster_id"].as_str()?.to_owned();
        (cluster_id != "0000000000000000").then_some(cluster_id)
    })
}

#[test]
fn directory_of_a_cluster_with_the_same_name_is_rejected() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
    let own = cluster_id(&cluster, 1);

    // The other cluster starts later, so it has seen newer incarnations of nodes 1 and 2.
    let mut other = Cluster::new(3);
    other.write("cluster.yaml", &other.yaml(cluster.name(), PARTITIONS));
    other.start_all();
    assert_eq!(other.connect(1).call("MSET a x b y c z"), "OK");
    let foreign = cluster_id(&other, 3);
    other.ids().for_each(|id| other.kill(id));

    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    fs::rename(other.data(3), cluster.data(3)).unwrap();
    cluster.spawn(3);
    assert_eq!(cluster.process(3).wait().code(), Some(1));
    cluster.wait_log(3, &["belongs to another cluster", &own, &foreign, "delete none"]);
    for id in [1, 2] {
        cluster.wait_log(id, &["refused node 3", &own, &foreign]);
        assert_eq!(cluster.log(id).matches(&foreign).count(), 1);
    }

    // An empty directory takes the id of its peers, which have kept running.
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).unwrap();
    cluster.start_all();
    assert_eq!(cluster_id(&cluster, 3), own);
    eventually("the data is intact", TIMEOUT, || {
        (cluster.connect(3).call("MGET a b c") == r#"["1" "2" "3"]"#).then_some(())
    });
}

#[test]
fn upgraded_cluster_serves_with_a_majority_and_acquires_an_id_with_all_nodes() {
    let mut cluster = Cluster::start();
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
    cluster.ids().for_each(|id| cluster.kill(id));
    for id in cluster.ids() {
        let file = cluster.data(id).join("identity");
        let text = fs::read_to_string(&file).unwrap();
        let lines = text.split_inclusive('\n').filter(|line| !line.starts_with("cluster_id: "));
        fs::write(&file, lines.collect::<String>()).unwrap();
        cluster.edit_identity(id, "format", "7");
    }
    let wait_for_data = |cluster: &Cluster, id| {
        eventually("the data is served", TIMEOUT, || {
            (cluster.connect(id).call("MGET a b c") == r#"["1" "2" "3"]"#).then_some(())
        })
    };
    cluster.spawn(2);
    cluster.spawn(3);
    cluster.wait_ready(2);
    wait_for_data(&cluster, 2);

    cluster.spawn(1);
    let ids: Vec<String> = cluster.ids().map(|id| cluster_id(&cluster, id)).collect();
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    wait_for_data(&cluster, 1);
}

#[test]
fn sigterm_drains_replies_and_exits_with_zero() {
    let mut cluster = Cluster::start_with("limits: { failover_wait: 300ms }\n");
    for (id, signal) in [(2, "TERM"), (1, "INT")] {
        let mut stream = dial(cluster.ports(id).client);
        let key = cluster.key_on(id, "last");
        let request = format!("INCR {key}\r\n").repeat(200);
        stream.write_all(request.as_bytes()).unwrap();
        expect(&mut stream, ":1\r\n");
        cluster.process(id).signal(signal);
        let replies = read_to_end(&mut stream);
        let expected: String = (2..=200).map(|n| format!(":{n}\r\n")).collect();
        assert_eq!(replies, expected, "replies of node {id} after SIG{signal}");
        let status = cluster.process(id).wait();
        assert_eq!(status.code(), Some(0), "node {id} after SIG{signal}: {status}");
    }
    // The one remaining node is not a majority.
    let mut third = cluster.connect(3);
    for key in [cluster.key_on(3, "near"), cluster.key_on(1, "far")] {
        eventually("a minority serves no requests", TIMEOUT, || {
            third.call(&format!("GET {key}")).starts_with("-CLUSTERDOWN").then_some(())
        });
        let reply = third.call(&format!("SET {key} x"));
        assert!(reply.starts_with("-CLUSTERDOWN"), "{reply}");
    }
}

#[test]
fn a_node_that_waits_can_be_stopped() {
    let mut cluster = Cluster::new(3);
    cluster.spawn(2);
    let client = cluster.ports(2).client;
    wait_listening(&mut cluster, 2, client);
    cluster.process(2).signal("TERM");
    let status = cluster.process(2).wait();
    assert_eq!(status.code(), Some(0), "{status}");
}

#[test]
fn port_conflict_error_names_the_port() {
    for which in 0..3 {
        let mut cluster = Cluster::new(3);
        let ports = cluster.ports(1);
        let port = [ports.client, ports.peer, ports.http][which];
        let _taken = TcpListener::bind(("127.0.0.1", port)).expect("a free port");
        cluster.spawn(1);
        let status = cluster.process(1).wait();
        let log = cluster.log(1);
        assert!(matches!(status.code(), Some(1..)), "{status}: {log}");
        // The startup lines also list the port, so look only at the error.
        let mut errors = log.lines().filter(|line| !line.contains("INFO"));
        assert!(errors.any(|line| line.contains(&port.to_string())), "port {port} in {log}");
    }
}

#[test]
fn http_serves_health_status_metrics_and_throughput() {
    let cluster = Cluster::start();
    let keys = cluster.keys_everywhere("http", 2);
    for id in cluster.ids() {
        cluster.connect(id).mset_all(&keys, "x").unwrap();
        let port = cluster.ports(id).http;
        let json = |path: &str| -> serde_json::Value {
            let (status, body) = http(port, path).expect("a reply");
            assert_eq!(status, 200, "{path}: {body}");
            serde_json::from_str(&body).unwrap_or_else(|error| panic!("{path}: {error}: {body}"))
        };
        assert_eq!(json("/health")["status"], "ready");
        assert!(json("/status").is_object());
        assert!(json("/series").is_array() || json("/series").is_object());
        let (status, metrics) = http(port, "/metrics").expect("a reply");
        assert_eq!(status, 200);
        assert!(metrics.contains("# TYPE quorate_"), "{metrics}");
        for line in metrics.lines().filter(|line| !line.starts_with('#')) {
            let value = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
            assert!(value.is_some(), "a sample line ends with its value: {line}");
        }
        let (status, body) = http(port, "/nosuchpage").expect("a reply");
        assert_eq!(status, 404, "{body}");
    }
}
