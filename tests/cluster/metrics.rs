//! Tests of `/metrics`, and of the alert rules and the dashboard that depend on it.
//! `tests/clients/test_monitoring.py` has the tests that need Prometheus.

use crate::harness::{Cluster, PARTITIONS, TIMEOUT, eventually, http};
use crate::operations::{admin, admin_ok};
use std::collections::{BTreeMap, BTreeSet};

const ALERTS: &str = include_str!("../../deploy/monitoring/alerts.yml");
const ALERT_TESTS: &str = include_str!("../../deploy/monitoring/alerts.test.yml");
const DASHBOARD: &str = include_str!("../../deploy/monitoring/dashboard.json");
const RUNBOOKS: &str = include_str!("../../docs/operating/runbooks.md");
const MONITORING: &str = include_str!("../../docs/operating/monitoring.md");

const LAST_BACKUP: &str = "quorate_last_backup_timestamp_seconds";

/// A node's samples, by name and labels.
type Samples = BTreeMap<String, f64>;

fn scrape(cluster: &Cluster, id: u16) -> Samples {
    let (_, text) = eventually("the node serves its metrics", TIMEOUT, || {
        http(cluster.ports(id).http, "/metrics").filter(|(status, _)| *status == 200)
    });
    let samples = text.lines().filter(|line| !line.starts_with('#'));
    let samples = samples.map(|line| line.rsplit_once(' ').unwrap());
    samples.map(|(series, value)| (series.to_owned(), value.parse().unwrap())).collect()
}

/// Waits until the sum of a series over `nodes` satisfies `condition`.
#[track_caller]
fn wait_for(cluster: &Cluster, nodes: &[u16], series: &str, condition: impl Fn(f64) -> bool) {
    eventually(&format!("{series} on nodes {nodes:?}"), TIMEOUT, || {
        let values = nodes.iter().map(|id| scrape(cluster, *id).get(series).copied());
        values.sum::<Option<f64>>().filter(|sum| condition(*sum))
    });
}

#[test]
fn survivors_report_a_dead_node_and_remember_the_last_backup() {
    let mut cluster = Cluster::start();
    let (all, survivors) = ([1, 2, 3], [2, 3]);
    wait_for(&cluster, &all, "quorate_peers_up", |sum| sum == 6.0);
    wait_for(&cluster, &all, "quorate_partitions_under_replicated", |sum| sum == 0.0);
    let key = cluster.key_led_by(1, "key");

    let backup = |name: &str| cluster.data(1).with_file_name(name).to_str().unwrap().to_owned();
    admin_ok(&cluster, &["backup", &backup("partial"), "--skip-tables", "1"]);
    assert_eq!(admin(&cluster, &["backup", &backup("partial")]).0, Some(1));
    admin_ok(&cluster, &["export", &backup("export.rdb")]);
    assert_eq!(scrape(&cluster, 1)[LAST_BACKUP], 0.0);
    admin_ok(&cluster, &["backup", &backup("whole")]);
    let before = scrape(&cluster, 2);
    let backed_up = scrape(&cluster, 1)[LAST_BACKUP];
    assert!(backed_up >= before["process_start_time_seconds"]);
    assert_eq!(cluster.connect(1).call("CONFIG OVERRIDES"), "[]");

    cluster.kill(1);
    wait_for(&cluster, &survivors, "quorate_peers_up", |sum| sum == 2.0);
    wait_for(&cluster, &survivors, "quorate_peer_up{peer=\"1\"}", |sum| sum == 0.0);
    wait_for(&cluster, &survivors, "quorate_partitions_led", |sum| sum == f64::from(PARTITIONS));
    wait_for(&cluster, &survivors, "quorate_partitions_under_replicated", |sum| {
        sum == f64::from(PARTITIONS)
    });
    wait_for(&cluster, &survivors, "quorate_partitions_leaderless", |sum| sum == 0.0);
    let changes = "quorate_leader_changes_total";
    wait_for(&cluster, &[2], changes, |now| now > before[changes]);
    let mut client = cluster.connect(2);
    eventually("a write", TIMEOUT, || (client.call(&format!("SET {key} 1")) == "OK").then_some(()));
    wait_for(&cluster, &survivors, "quorate_replication_lag_entries{peer=\"1\"}", |sum| sum > 0.0);
    wait_for(&cluster, &survivors, LAST_BACKUP, |sum| sum == 2.0 * backed_up);

    cluster.kill(3);
    wait_for(&cluster, &[2], "quorate_partitions_leaderless", |count| {
        count == f64::from(PARTITIONS)
    });
    wait_for(&cluster, &[2], "quorate_ready", |ready| ready == 0.0);

    cluster.kill(2);
    cluster.start_all();
    wait_for(&cluster, &all, "quorate_partitions_under_replicated", |sum| sum == 0.0);
    wait_for(&cluster, &all, "quorate_ready", |sum| sum == 3.0);
    wait_for(&cluster, &all, LAST_BACKUP, |sum| sum == 3.0 * backed_up);
}

#[test]
fn traffic_moves_the_metrics_and_no_command_resets_them() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    assert_eq!(client.call("CONFIG SET latency-tracking no"), "OK");
    wait_for(&cluster, &[1], "quorate_disk_used_bytes", |bytes| bytes > 0.0);
    let before = scrape(&cluster, 1);

    let keys = cluster.keys_everywhere("key", 2);
    let pairs = keys.iter().flat_map(|key| [format!("SET {key} a"), format!("GET {key}")]);
    client.pipeline(&pairs.chain(["GET missing".into()]).collect::<Vec<_>>());
    client.mset_all(&keys, "b").unwrap();
    for line in ["DBSIZE", "SCAN 0"] {
        client.call(line);
    }
    let across = ["EVAL", "return redis.call('mget', KEYS[1], KEYS[2])", "2", &keys[0], &keys[5]];
    client.query(&across).unwrap();
    for number in 0..200 {
        let script = "return redis.error_reply(ARGV[1] .. ' invented')";
        assert!(client.query(&["EVAL", script, "0", &format!("CODE{number}")]).is_err());
    }
    assert!(client.call(&format!("LPUSH {} a", keys[0])).contains("WRONGTYPE"));

    let after = scrape(&cluster, 1);
    assert!(after.keys().eq(before.keys()), "traffic adds no series");
    let increase = |series: &str| after[series] - before[series];
    for (class, count) in [("read", 7.0), ("write", 7.0), ("transaction", 3.0), ("script", 201.0)] {
        let timed = format!("quorate_command_duration_seconds_count{{class=\"{class}\"}}");
        assert_eq!(increase(&timed), count, "{class}");
        assert_eq!(increase(&format!("quorate_commands_total{{class=\"{class}\"}}")), count);
    }
    assert_eq!(increase("quorate_errors_total{kind=\"other\"}"), 200.0);
    assert_eq!(increase("quorate_errors_total{kind=\"WRONGTYPE\"}"), 1.0);
    for series in [
        "quorate_commit_duration_seconds_count",
        "quorate_wal_sync_duration_seconds_count",
        "quorate_peer_round_trip_seconds_count{peer=\"3\"}",
        "quorate_worker_busy_seconds_total{worker=\"0\"}",
        "quorate_worker_busy_seconds_total{worker=\"1\"}",
    ] {
        wait_for(&cluster, &[1], series, |now| now > before[series]);
    }
    assert!(after["quorate_disk_free_bytes"] < after["quorate_disk_capacity_bytes"]);

    let mut clients = [1, 2, 3].map(|id| cluster.connect(id));
    let waits = |id| scrape(&cluster, id)["quorate_lock_wait_duration_seconds_count"];
    eventually("transactions on the same keys wait for locks", TIMEOUT, || {
        let mset = [format!("MSET {} c", keys.join(" c "))];
        clients.iter_mut().for_each(|client| client.send_all(&mset));
        clients.iter_mut().for_each(|client| drop(client.next(TIMEOUT)));
        cluster.ids().any(|id| waits(id) > 0.0).then_some(())
    });
    clients[0].send(&["BLPOP", "empty", "0"]);
    wait_for(&cluster, &[1], "quorate_blocked_clients", |count| count == 1.0);

    assert_eq!(client.call("FLUSHALL"), "OK");
    assert_eq!(client.call("CONFIG RESETSTAT"), "OK");
    for (series, value) in scrape(&cluster, 1) {
        let name = series.split('{').next().unwrap();
        if ["_total", "_count", "_sum", "_bucket"].iter().any(|suffix| name.ends_with(suffix)) {
            assert!(value >= after[&series], "{series} fell from {} to {value}", after[&series]);
        }
    }

    assert_used_metrics_exist(&after);
    let kinds = ALERTS.split("kind=~\"").skip(1).filter_map(|rest| rest.split('"').next());
    for kind in kinds.flat_map(|pattern| pattern.split('|')) {
        assert!(after.contains_key(&format!("quorate_errors_total{{kind=\"{kind}\"}}")), "{kind}");
    }
}

/// Asserts that a node has every metric that the rules, the dashboard and their manual pages name.
fn assert_used_metrics_exist(samples: &Samples) {
    let mut names: BTreeSet<&str> =
        samples.keys().filter_map(|one| one.split('{').next()).collect();
    // Only a node with TLS has this metric. `test_monitoring.py` checks it.
    names.insert("quorate_certificate_expiry_timestamp_seconds");
    // Only a node with an archive has these. `operations.rs` checks them.
    names.extend(["quorate_archive_restorable_timestamp_seconds", "quorate_archive_gaps"]);
    names.insert("quorate_archive_primary");
    for text in [ALERTS, DASHBOARD, RUNBOOKS, MONITORING] {
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        let used: Vec<&str> = words
            .filter(|word| word.starts_with("quorate_") || word.starts_with("process_"))
            .collect();
        assert!(!used.is_empty());
        for name in used {
            assert!(names.contains(name), "the node has no metric {name}");
        }
    }
}

#[test]
fn every_alert_has_a_runbook_and_is_tested_both_ways() {
    let headings = RUNBOOKS.lines().filter_map(|line| line.strip_prefix("## "));
    let anchors: Vec<String> = headings.map(|text| text.to_lowercase().replace(' ', "-")).collect();
    let alerts: Vec<&str> = ALERTS.split("- alert: ").skip(1).collect();
    assert!(!alerts.is_empty());
    for alert in alerts {
        let name = alert.lines().next().unwrap();
        let link = alert.split_once("runbook_url: docs/operating/runbooks.md#");
        let anchor = link.and_then(|(_, rest)| rest.lines().next()).unwrap_or_default();
        assert!(anchors.iter().any(|known| known == anchor), "{name}: no runbook '{anchor}'");
        assert!(MONITORING.contains(&format!("[`{name}`](runbooks.md#{anchor})")), "{name}");
        let is_quiet = |line: &str| line.contains(&format!(" {name},")) && line.contains("[]");
        assert!(ALERT_TESTS.lines().any(is_quiet), "no test that {name} stays quiet");
        assert!(
            ALERT_TESTS.contains(&format!("- alertname: {name}\n")),
            "no test that {name} fires"
        );
    }
}
