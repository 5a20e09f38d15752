//! The operator's interfaces: `admin status`, the HTTP endpoints, `INFO` and `CLUSTER`.

use crate::scripted::{Cluster, Rule, Setup, TIMEOUT};
use serde_json::Value as Json;
use std::time::Duration;

const HEALTHY: &str = "Healthy: all 3 nodes are up; no data is at risk; 1 node may fail.\n";

/// Returns the cells of the table in the output of `status` whose header starts with `first`.
fn rows<'a>(output: &'a str, first: &str) -> Vec<Vec<&'a str>> {
    let lines = output.lines().skip_while(|line| !line.starts_with(first)).skip(1);
    let lines = lines.take_while(|line| line.starts_with(|c: char| c.is_ascii_digit()));
    let cells = |line: &'a str| line.split("  ").map(str::trim).filter(|cell| !cell.is_empty());
    lines.map(|line| cells(line).collect()).collect()
}

/// Waits until `admin status` begins with `summary`. Only a healthy cluster lets it succeed.
#[track_caller]
fn wait_for_summary(cluster: &Cluster, summary: &str) -> String {
    cluster.wait_for(summary, TIMEOUT, || {
        let result = cluster.try_admin("status");
        let (Ok(output) | Err(output)) = &result;
        assert_eq!(result.is_ok(), output.starts_with("Healthy"));
        output.starts_with(summary).then(|| output.clone())
    })
}

fn write_keys(cluster: &Cluster, count: usize) {
    let sets: Vec<String> = (0..count).map(|n| format!("SET key{n} {n}")).collect();
    assert_eq!(cluster.connect(1).pipeline(&sets), vec!["OK"; count]);
}

#[test]
fn status_reports_leaders_and_followers() {
    Setup::new().run(|cluster| {
        write_keys(cluster, 100);
        cluster.wait_quiescent();
        let output = wait_for_summary(cluster, HEALTHY);
        assert!(output.contains("3 nodes, 60 partitions"));
        assert_eq!(rows(&output, "NODE")[2][2], "ready");
        assert_eq!(rows(&output, "NODE")[2][3], env!("CARGO_PKG_VERSION"));
        assert_eq!(rows(&output, "TABLES")[0][..5], ["0-15", "strong", "sync", "3", "100"]);
        assert!(rows(&output, "PARTITION").is_empty());
        assert_eq!(rows(&cluster.admin("status --partitions"), "PARTITION").len(), 60);

        let json: Json = serde_json::from_str(&cluster.admin("status --json")).unwrap();
        assert_eq!(json["health"]["may_fail"], 1);
        for status in json["nodes"].as_array().unwrap().iter().map(|node| &node["status"]) {
            let length = |list: &Json| list.as_array().unwrap().len();
            assert_eq!(length(&status["replicas"]), 60);
            assert!(status["log"]["syncs"].as_u64() > Some(0));
            assert!(length(&status["leader_changes"]) > 0);
            for replica in status["replicas"].as_array().unwrap() {
                let followers = if replica["role"] == "leader" { 2 } else { 0 };
                assert_eq!(length(&replica["voters"]), 3, "{replica}");
                assert_eq!(length(&replica["followers"]), followers, "{replica}");
            }
        }
    });
}

#[test]
fn status_reports_lost_nodes_and_the_risk_to_data() {
    Setup::new().with("partitions: 12").run(|cluster| {
        write_keys(cluster, 30);
        cluster.kill(3);
        let summary = "Degraded: node 3 is down; no data is at risk; no more nodes may fail.\n";
        let output = wait_for_summary(cluster, summary);
        assert_eq!(rows(&output, "NODE")[2][2], "unreachable");
        let states: Vec<&str> = rows(&output, "PARTITION").iter().map(|row| row[1]).collect();
        assert_eq!(states, ["under-replicated"; 12]);
        cluster.launch(3);
        wait_for_summary(cluster, HEALTHY);

        // Nodes 2 and 3 may have been the only ones with the latest writes.
        cluster.kill_all(&[2, 3]);
        cluster.lose_disk(3);
        cluster.launch(3);
        cluster.wait_for("node 3 responds", TIMEOUT, || cluster.status(3));
        let summary =
            "Unavailable: node 2 is down, and 12 partitions cannot be served; data is at risk";
        wait_for_summary(cluster, summary);
    });
}

#[test]
fn status_reports_full_tables_but_not_a_full_cache() {
    Setup::new().with("partitions: 3").run(|cluster| {
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory 2mb"), "OK");
        for number in 0..30 {
            cluster.call(1, &format!("SET large{number} {}", "x".repeat(100_000)));
        }
        wait_for_summary(cluster, "Degraded: nodes 1-3 are rejecting writes for lack of memory;");
        assert_eq!(cluster.call(1, "CONFIG SET maxmemory-policy allkeys-lru"), "OK");
        wait_for_summary(cluster, HEALTHY);
    });
}

/// Node 2 forgets the transfer in its restart and returns the partition to node 1, which remembers
/// it.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn leadership_settles_when_nodes_disagree_about_a_transfer() {
    Setup::new().with("partitions: 1").run(|cluster| {
        cluster.admin("transfer-leader 0 2");
        cluster.kill(2);
        cluster.start(2);
        cluster.advance(Duration::from_secs(45));
        let term = cluster.replicas(3)[0]["term"].clone();
        cluster.advance(Duration::from_secs(90));
        assert_eq!(cluster.replicas(3)[0]["term"], term);
    });
}

/// Only the last command reaches the leader. If the other nodes kept their commands, each would
/// pass the leadership on as soon as it has received it.
#[test]
fn latest_transfer_replaces_those_that_other_nodes_have_received() {
    Setup::new().with("partitions: 1").detects(Rule::LatestTransferWins).run(|cluster| {
        assert_eq!(cluster.call(2, "CLUSTER TRANSFER 0 3"), "0");
        assert_eq!(cluster.call(3, "CLUSTER TRANSFER 0 1"), "0");
        assert_eq!(cluster.call(1, "CLUSTER TRANSFER 0 2"), "1");
        cluster.advance(Duration::from_secs(1));
        let term = cluster.replicas(2)[0]["term"].clone();
        cluster.advance(Duration::from_secs(8));
        let replica = &cluster.replicas(2)[0];
        assert_eq!((&replica["role"], &replica["term"]), (&"leader".into(), &term));

        // A command to a follower moves the leadership too.
        assert_eq!(cluster.call(1, "CLUSTER TRANSFER 0 3"), "0");
        cluster.wait_for("node 3 leads", Duration::from_secs(2), || {
            (cluster.replicas(3)[0]["role"] == "leader").then_some(())
        });
    });
}

#[test]
fn transferred_leadership_stays_on_its_target() {
    Setup::new().run(|cluster| {
        assert!(cluster.admin("transfer-leader 0 2").starts_with("node 2 leads partition 0"));
        // Every node knows the new preferred leader, so none transfers leadership back.
        (1..=3).for_each(|id| assert_eq!(cluster.replicas(id)[0]["preferred"], 2));
        cluster.wait_quiescent();
        assert_eq!(cluster.replicas(2)[0]["role"], "leader");

        for (arguments, error) in [
            ("0 9", "-ERR unknown node 9"),
            ("x 1", "-ERR value is not an integer or out of range"),
            ("60 1", "-ERR unknown partition 60"),
        ] {
            assert_eq!(cluster.call(2, &format!("CLUSTER TRANSFER {arguments}")), error);
        }
        for (arguments, reason) in [
            ("0 9", "unknown node 9: the nodes are 1, 2, 3"),
            ("60 1", "unknown partition 60: the highest is 59"),
            ("65535 1", "unknown partition 65535: the highest is 59"),
        ] {
            let result = cluster.try_admin(&format!("transfer-leader {arguments}"));
            assert_eq!(result, Err(format!("quorate: {reason}\n")));
        }
    });
}

#[test]
fn clients_see_durability_settings() {
    Setup::new().run(|cluster| {
        let mut client = cluster.connect(1);
        let info = cluster.wait_for("the statistics are available", TIMEOUT, || {
            Some(client.call("INFO persistence")).filter(|info| info.contains("quorate_log_syncs:"))
        });
        assert!(info.contains("aof_enabled:1") && info.contains("quorate_durability:sync"));
        let info = client.call("INFO replication");
        assert!(info.contains("quorate_replicas:3") && info.contains("quorate_partitions_held:60"));
        for (command, reply) in [
            ("WAIT 1 0", "1"),
            ("WAIT 2 100", "1"),
            ("WAITAOF 1 1 0", "[1 1]"),
            ("WAITAOF x 0 0", "-ERR value is not an integer or out of range"),
            ("WAITAOF 2 0 0", "-ERR value is out of range, value must between 0 and 1"),
            ("WAITAOF 0 -1 0", "-ERR value is out of range, must be positive"),
            ("WAITAOF 0 0 -1", "-ERR timeout is negative"),
        ] {
            assert_eq!(client.call(command), reply);
        }
    });
}

#[test]
fn snapshots_are_made_on_request() {
    Setup::new().with("partitions: 12").run(|cluster| {
        write_keys(cluster, 100);
        assert_eq!(cluster.admin("snapshot").lines().count(), 3);
        cluster.wait_for("every replica has a snapshot", TIMEOUT, || {
            (1..=3).all(|id| cluster.files(id, ".snapshot").len() == 12).then_some(())
        });
    });
}

#[test]
fn health_lists_unavailable_partitions() {
    Setup::new().run(|cluster| {
        let key = cluster.key_on(2, "key");
        cluster.kill(2);
        assert_eq!(cluster.call(1, &format!("GET {key}")), "nil");
        cluster.wait_ready(1);

        cluster.kill(3);
        let body = cluster.wait_for("no partition is served without a majority", TIMEOUT, || {
            let (code, body) = cluster.http(1, "/health")?;
            let body: Json = serde_json::from_str(&body).unwrap();
            (code == 503 && body["partitions"].as_array()?.len() == 60).then_some(body)
        });
        assert_eq!(body["status"], "no_quorum");
        for partition in body["partitions"].as_array().unwrap() {
            assert!(!partition["reason"].as_str().unwrap().is_empty(), "{partition}");
        }
        cluster.start_all();
    });
}

#[test]
fn http_serves_health_status_metrics_and_throughput() {
    Setup::new().run(|cluster| {
        let keys = cluster.keys_everywhere("http");
        for id in 1..=3 {
            assert_eq!(cluster.call(id, &format!("MSET {} x", keys.join(" x "))), "OK");
            let get = |path| {
                let (code, body) = cluster.http(id, path).unwrap();
                assert_eq!(code, 200, "{path}: {body}");
                body
            };
            let json = |path| serde_json::from_str::<Json>(&get(path)).unwrap();
            assert_eq!(json("/health")["status"], "ready");
            assert!(json("/status").is_object());
            assert!(matches!(json("/series"), Json::Array(_) | Json::Object(_)));
            let metrics = get("/metrics");
            assert!(metrics.contains("# TYPE quorate_"));
            for sample in metrics.lines().filter(|line| !line.starts_with('#')) {
                assert!(sample.rsplit(' ').next().unwrap().parse::<f64>().is_ok(), "{sample}");
            }
            assert_eq!(cluster.http(id, "/nosuchpage").unwrap().0, 404);
        }
    });
}
