//! Tests that the fields of `INFO` are real measurements: each one has a known value or changes
//! with activity.

use crate::harness::{Client, Cluster, PARTITIONS, StopOnDrop, TIMEOUT, eventually};
use std::collections::BTreeSet;

/// Returns the value of an `INFO` field.
pub fn field(client: &mut Client, name: &str) -> String {
    let info = client.call("INFO all");
    let start = format!("\\n{name}:");
    let begin = info.find(&start).unwrap_or_else(|| panic!("no {name} in {info}")) + start.len();
    info[begin..].split("\\r").next().unwrap_or_default().to_owned()
}

fn number(client: &mut Client, name: &str) -> f64 {
    let text = field(client, name);
    text.parse().unwrap_or_else(|_| panic!("{name} is {text}"))
}

#[test]
fn info_reports_node_identity_and_uptime() {
    let mut cluster = Cluster::start();
    let mut clients: Vec<Client> = cluster.ids().map(|id| cluster.connect(id)).collect();
    let mut of_nodes =
        |name: &str| clients.iter_mut().map(|client| field(client, name)).collect::<Vec<_>>();
    assert_eq!(of_nodes("quorate_node"), ["1", "2", "3"]);
    assert_eq!(of_nodes("quorate_nodes"), ["3", "3", "3"]);
    let ports = cluster.ids().map(|id| cluster.ports(id).client.to_string());
    assert_eq!(of_nodes("tcp_port"), ports.collect::<Vec<_>>());
    for (name, value) in [
        ("redis_mode", "standalone"),
        ("quorate_version", env!("CARGO_PKG_VERSION")),
        ("arch_bits", &usize::BITS.to_string()),
        ("mem_allocator", "mimalloc"),
        ("maxmemory_policy", "noeviction"),
        ("uptime_in_days", "0"),
        ("loading", "0"),
        ("quorate_class0", "replicas=3,durability=sync,tables=0-15"),
    ] {
        assert_eq!(of_nodes(name), [value; 3], "{name}");
    }
    assert!(of_nodes("os").iter().all(|os| os.ends_with(std::env::consts::ARCH)));
    let file = |path: &String| path.starts_with('/') && path.ends_with("/cluster.yaml");
    assert!(of_nodes("config_file").iter().all(file));
    let ids = of_nodes("process_id");
    assert!(ids[0] != ids[1] && ids[1] != ids[2] && ids[2] != ids[0], "{ids:?}");
    let names = of_nodes("run_id");
    let hex = |name: &String| name.len() == 40 && name.bytes().all(|b| b.is_ascii_hexdigit());
    assert!(names.iter().all(hex) && names[0] != names[1], "{names:?}");
    let led = of_nodes("quorate_partitions_led");
    assert_eq!(
        led.iter().map(|led| led.parse::<u16>().unwrap()).sum::<u16>(),
        PARTITIONS,
        "{led:?}"
    );

    let begun = number(&mut clients[0], "server_time_usec");
    let uptime = number(&mut clients[0], "uptime_in_seconds");
    eventually("the uptime increases", TIMEOUT, || {
        (number(&mut clients[0], "uptime_in_seconds") >= uptime + 2.0).then_some(())
    });
    let later = number(&mut clients[0], "server_time_usec");
    assert!((1e5..6e7).contains(&(later - begun)), "from {begun} to {later}");

    // Other nodes take over a killed node's partitions, and its next incarnation has a new run ID.
    drop(clients);
    cluster.kill(3);
    let mut client = cluster.connect(1);
    let mut other = cluster.connect(2);
    eventually("the other nodes lead all partitions", TIMEOUT, || {
        let led = [&mut client, &mut other].map(|one| number(one, "quorate_partitions_led"));
        (led.iter().sum::<f64>() == f64::from(PARTITIONS)).then_some(())
    });
    cluster.spawn(3);
    cluster.wait_ready(3);
    let mut again = cluster.connect(3);
    assert_ne!(field(&mut again, "run_id"), names[2]);
    assert_ne!(field(&mut again, "process_id"), ids[2]);
}

#[test]
fn info_reports_network_and_disk_activity() {
    let cluster = Cluster::start();
    let mut client = cluster.connect(1);
    let connected = number(&mut client, "total_connections_received");
    let more: Vec<Client> = (0..3).map(|_| cluster.connect(1)).collect();
    eventually("connections are counted", TIMEOUT, || {
        (number(&mut client, "total_connections_received") >= connected + 3.0).then_some(())
    });
    drop(more);

    let log = ["appended_bytes", "batches", "syncs"].map(|name| format!("quorate_log_{name}"));
    let size = ["quorate_log_segments", "quorate_log_bytes", "aof_current_size"];
    let before = log.each_ref().map(|name| number(&mut client, name));
    let sizes = size.map(|name| number(&mut client, name));
    let cpu = number(&mut client, "used_cpu_sys");
    // Write more than one 4 MiB log segment.
    let value = "v".repeat(1 << 20);
    for n in 0..6 {
        assert_eq!(client.call(&format!("SET large:{n} {value}")), "OK");
    }
    eventually("the log statistics change", TIMEOUT, || {
        let now = log.each_ref().map(|name| number(&mut client, name));
        let appended = now[0] >= before[0] + 6.0 * value.len() as f64;
        let grown = size.map(|name| number(&mut client, name));
        let larger = grown.iter().zip(&sizes).all(|(now, before)| now > before);
        (appended && now[1] > before[1] && now[2] > before[2] && larger).then_some(())
    });
    for rate in ["instantaneous_input_kbps", "instantaneous_output_kbps"] {
        eventually("a nonzero rate is reported", TIMEOUT, || {
            assert_eq!(client.call("GET large:0").len(), value.len() + 2);
            client.call(&format!("SET large:0 {value}"));
            (number(&mut client, rate) > 0.0).then_some(())
        });
    }
    eventually("the system CPU time increases", TIMEOUT, || {
        client.call("PING");
        (number(&mut client, "used_cpu_sys") > cpu).then_some(())
    });
}

#[test]
fn info_reports_transaction_statistics() {
    let mut cluster = Cluster::start();
    let keys = cluster.keys_everywhere("fare", 1);
    let [a, b, c] = &keys[..] else { panic!("one key per node") };
    let mut client = cluster.connect(1);
    let figures = ["transactions_committed", "transaction_attempts_aborted"];
    let figures = figures.map(|name| format!("quorate_{name}"));
    let [committed, aborted] = figures.each_ref().map(|name| number(&mut client, name));
    client.mset_all(&keys, "1").unwrap();
    eventually("a commit is counted", TIMEOUT, || {
        (number(&mut client, &figures[0]) > committed).then_some(())
    });
    client.call(&format!("WATCH {a}"));
    cluster.connect(2).call(&format!("SET {a} 2"));
    client.call("MULTI");
    client.call(&format!("SET {b} 2"));
    client.call(&format!("SET {c} 2"));
    assert_eq!(client.call("EXEC"), "nil");
    eventually("an aborted attempt is counted", TIMEOUT, || {
        (number(&mut client, &figures[1]) > aborted).then_some(())
    });

    // An older transaction wounds a younger one only if the keys have different leaders. On a busy
    // machine, one node may lead all of them for a while.
    eventually("each key has a different leader", TIMEOUT * 2, || {
        let led: Option<BTreeSet<u16>> =
            keys.iter().map(|key| cluster.current_leader(key, 1)).collect();
        (led?.len() == keys.len()).then_some(())
    });
    let wounded = |cluster: &Cluster| -> f64 {
        let of = |id| number(&mut cluster.connect(id), "quorate_transaction_attempts_wounded");
        cluster.ids().map(of).sum()
    };
    // A client that writes continuously is always the youngest in every lock queue, so it never
    // wounds. Instead, start the clients together on an idle cluster, until an older transaction
    // arrives late.
    let mut clients: Vec<_> = cluster.ids().map(|node| cluster.connect(node)).collect();
    let begun = std::time::Instant::now();
    while wounded(&cluster) == 0.0 && begun.elapsed() < TIMEOUT {
        for _ in 0..20 {
            std::thread::scope(|scope| {
                for client in &mut clients {
                    scope.spawn(|| client.mset_all(&keys, "3").unwrap());
                }
            });
        }
    }
    assert!(wounded(&cluster) > 0.0, "no transaction was wounded");

    // A paused node keeps a transaction from finishing, so other requests wait for its locks.
    let waiting = "quorate_requests_waiting_for_locks";
    eventually("all transactions have finished", TIMEOUT, || {
        (number(&mut client, waiting) == 0.0).then_some(())
    });
    cluster.pause(3);
    let done = std::sync::atomic::AtomicBool::new(false);
    let (mut writer, mut other) = (cluster.connect(1), cluster.connect(1));
    let waited = std::thread::scope(|scope| {
        let at_end = StopOnDrop(&done);
        // Either write may fail in the end, because node 3 is paused.
        scope.spawn(|| writer.query(&["MSET", a, "4", c, "4"]).is_ok());
        scope.spawn(|| {
            while !done.load(std::sync::atomic::Ordering::Relaxed) {
                let _ = other.query(&["SET", a, "5"]);
            }
        });
        let begun = std::time::Instant::now();
        let mut waited = 0.0;
        while waited == 0.0 && begun.elapsed() < TIMEOUT {
            waited = number(&mut client, waiting);
        }
        drop(at_end);
        cluster.resume(3);
        waited
    });
    assert!(waited >= 1.0, "no lock wait was counted");
    eventually("no transaction is waiting", TIMEOUT, || {
        (number(&mut client, waiting) == 0.0).then_some(())
    });
}
