//! Tests of the load generator's standard workloads on a real cluster.

use crate::harness::{Cluster, Process, TIMEOUT, eventually, run};
use serde_json::Value;
use std::fs;

/// Returns the command line for a load on all nodes.
fn command(cluster: &Cluster, options: &str) -> String {
    let target = |id| format!(" --target 127.0.0.1:{}", cluster.ports(id).client);
    format!("bench --json {options}{}", cluster.ids().map(target).collect::<String>())
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn summary(cluster: &Cluster, options: &str) -> Value {
    let (code, out, err) = run(&words(&command(cluster, options)));
    assert_eq!(code, Some(0), "{options}: {err}");
    serde_json::from_str(&out).unwrap()
}

/// Runs the bank for five seconds, and calls `disturb` after the first. Returns the generator's
/// exit code and output.
fn disturbed_bank(cluster: &mut Cluster, disturb: impl FnOnce(&mut Cluster)) -> (i32, String) {
    let log = cluster.write("bank.log", "");
    let options = "--workload bank --keys 10 --clients 6 --prefill --duration 5s --csv -";
    let mut bench = Process::start(&words(&command(cluster, options)), &log);
    let output = || fs::read_to_string(&log).unwrap();
    eventually("the first second is reported", TIMEOUT, || output().contains("\n1,").then_some(()));
    disturb(cluster);
    (bench.wait().code().unwrap(), output())
}

#[test]
fn workloads_write_what_they_report_and_the_bank_survives_a_kill() {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(2);

    let inserts = "--workload ycsb-d --keys 50 --prefill --requests 600 --clients 6 --threads 2";
    let latest = summary(&cluster, inserts);
    assert_eq!((&latest["ok"], &latest["misses"]), (&600.into(), &0.into()), "{latest}");
    let added = latest["insert"].as_i64().unwrap();
    assert!(added > 0, "{latest}");
    assert_eq!(client.query(&["DBSIZE"]), Ok(redis::Value::Int(50 + added)));

    // Each read-modify-write increments the first byte, which starts as 'v'.
    let counter = "--workload ycsb-f --keys 1 --value-size 1 --prefill --requests 40 --clients 1";
    let byte = b'v' + summary(&cluster, counter)["rmw"].as_u64().unwrap() as u8;
    assert_ne!(byte, b'v');
    let value = client.query(&["GET", "key:000000000000"]);
    assert_eq!(value, Ok(redis::Value::BulkString(vec![byte])));

    let (code, _, err) = run(&words(&command(&cluster, "--workload bank --keys 10")));
    assert!(code == Some(1) && err.contains("add --prefill"), "{err}");

    let (code, output) = disturbed_bank(&mut cluster, |_| {
        client.query(&["INCR", "acc:000000000003"]).unwrap();
    });
    assert!(code == 1 && output.contains("hold 10001 of 10000"), "{output}");

    summary(&cluster, "--workload bank --keys 10 --prefill --requests 1");
    client.query(&["ACL", "SETUSER", "default", "-set"]).unwrap();
    let (code, _, err) = run(&words(&command(&cluster, "--workload bank --keys 10 --requests 9")));
    assert!(code == Some(1) && err.contains("every transfer failed"), "{err}");
    client.query(&["ACL", "SETUSER", "default", "+set"]).unwrap();

    let (code, output) = disturbed_bank(&mut cluster, |cluster| cluster.kill(1));
    assert!(code == 0 && output.contains("\"invariant_holds\":true"), "{output}");
    assert!(output.contains("connections broke") && output.contains("were retried"), "{output}");
}
