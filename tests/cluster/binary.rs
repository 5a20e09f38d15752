//! Tests of the command line: roles, help, exit codes, and the single-process cluster.

use crate::harness::ports::{free_base, is_free};
use crate::harness::{
    Client, Cluster, IN_MEMORY, PARTITIONS, Process, Protocol, REPLICATED, TIMEOUT, eventually,
    health, http, run,
};
use std::fs;
use std::fs::File;
use std::net::TcpListener;
use std::process::Stdio;
use tempfile::TempDir;

#[test]
fn first_log_lines_identify_the_node() {
    let cluster = Cluster::start_in_memory();
    cluster.wait_log(2, &["data directory: "]);
    let first = cluster.log(2).lines().take(4).collect::<Vec<_>>().join("\n");
    let ports = cluster.ports(2);
    for expected in [
        format!("Quorate {} (commit ", env!("CARGO_PKG_VERSION")),
        "as node 2 ".to_owned(),
        format!(":{}, peer ", ports.client),
        format!(":{}, http ", ports.peer),
        format!(":{}", ports.http),
        format!("data directory: {}", cluster.data(2).display()),
    ] {
        assert!(first.contains(&expected), "{expected:?} is not in {first}");
    }
}

/// Stops and resumes the benchmark, as Ctrl-Z and `fg` do, while it is waiting for the server's
/// reply.
#[test]
fn bench_role_continues_after_sigstop() {
    // A node with peers would close the connection after a long pause.
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    cluster.pause(1);
    let (port, log) = (cluster.ports(1).client.to_string(), cluster.write("bench.log", ""));
    let args = ["--role", "bench", "--port", &port, "--requests", "1000", "--keys", "100"];
    let mut bench = Process::start(&args, &log);
    eventually("the client connects", TIMEOUT, || bench.has_socket().then_some(()));
    for _ in 0..10 {
        bench.signal("STOP");
        eventually("the process is stopped", TIMEOUT, || bench.is_stopped().then_some(()));
        bench.signal("CONT");
    }
    cluster.resume(1);
    let status = bench.wait();
    assert!(status.success(), "{}", fs::read_to_string(&log).unwrap_or_default());
}

#[test]
fn local_role_runs_a_complete_cluster() {
    let dir = TempDir::new().unwrap();
    let log = dir.path().join("local.log");
    let base = free_base();
    let mut process = Process::start(&["--role", "local", "--port", &base.to_string()], &log);
    for n in 1..=3 {
        eventually("the local cluster is ready", TIMEOUT, || {
            if let Some(status) = process.exit_status() {
                panic!("ended: {status}: {}", fs::read_to_string(&log).unwrap_or_default());
            }
            (health(base + 200 + n) == Some(200)).then_some(())
        });
    }
    let connect = |n: u16| Client::connect(base + n, Protocol::Resp2).expect("served");
    assert_eq!(connect(2).call("MSET a 1 b 2 c 3 d 4"), "OK");
    assert_eq!(connect(3).call("MGET a b c d"), "[\"1\" \"2\" \"3\" \"4\"]");
    assert_eq!(connect(1).call("DEL a b c d"), "4");

    let banner = eventually("a banner with all ports", TIMEOUT, || {
        let text = fs::read_to_string(&log).ok()?;
        (1..=3).all(|n| text.contains(&(base + n).to_string())).then_some(text)
    });
    for word in ["redis-cli", "Ctrl"] {
        assert!(banner.contains(word), "{word} in {banner}");
    }

    process.signal("INT");
    let status = process.wait();
    assert_eq!(status.code(), Some(0), "{status}");
}

#[test]
fn the_local_role_takes_a_number_of_nodes() {
    let dir = TempDir::new().unwrap();
    let base = free_base();
    let args = ["local", "--nodes", "1", "--port", &base.to_string()];
    let _process = Process::start(&args, &dir.path().join("local.log"));
    eventually("one node is ready", TIMEOUT, || (health(base + 201) == Some(200)).then_some(()));
    let mut client = Client::connect(base + 1, Protocol::Resp3).expect("served");
    assert_eq!(client.call("MSET a 1 b 2 c 3"), "OK");
    assert!(is_free(base + 2), "there is no second node");
}

/// A restarted cluster prints the ready banner, just as a new cluster does.
#[test]
fn local_role_prints_its_banner_on_every_start() {
    let dir = TempDir::new().unwrap();
    let (base, data) = (free_base(), dir.path().join("data"));
    let data = data.to_str().expect("a UTF-8 path");
    let args = ["--role", "local", "--port", &base.to_string(), "--data", data];
    for log in ["first.log", "second.log"] {
        let log = dir.path().join(log);
        let mut process = Process::start(&args, &log);
        eventually(&format!("{log:?} contains the expected line"), TIMEOUT, || {
            fs::read_to_string(&log).ok()?.contains("3 nodes ready").then_some(())
        });
        process.signal("TERM");
        assert_eq!(process.wait().code(), Some(0));
    }
}

#[test]
fn local_cluster_has_an_eventual_table_only_on_request() {
    let dir = TempDir::new().unwrap();
    let (base, log) = (free_base(), dir.path().join("local.log"));
    let port = base.to_string();
    let [plain, eventual] = ["plain", "eventual"].map(|name| dir.path().join(name));
    let [plain, eventual] = [&plain, &eventual]
        .map(|data| ["--nodes", "4", "--port", &port, "--data", data.to_str().unwrap()]);
    let start = |args: &[&str]| {
        let process = Process::start(args, &log);
        eventually("node 4 is ready", TIMEOUT, || (health(base + 204) == Some(200)).then_some(()));
        let mut client = Client::connect(base + 4, Protocol::Resp2).expect("served");
        assert_eq!(client.call("SELECT 2"), "OK");
        (process, client)
    };

    let (process, mut client) = start(&plain);
    assert_eq!(client.call("RPUSH list x"), "1");
    drop(process);
    let (code, _, error) = run(&[&plain[..], &["--eventual"]].concat());
    assert!(code == Some(2) && error.contains("remove --eventual"), "{error}");

    let (process, mut client) = start(&[&eventual[..], &["--eventual"]].concat());
    eventually("/put writes to table 2", TIMEOUT, || {
        http(base + 201, "/put?key=cart&value=milk")?;
        (client.call("GET cart") == "\"milk\"").then_some(())
    });
    drop(process);
    let (code, _, error) = run(&eventual);
    assert!(code == Some(2) && error.contains("add --eventual"), "{error}");
}

/// Standard output is a closed pipe, as with `quorate | head -1`, so writing the banner fails.
#[test]
fn local_role_serves_with_closed_stdout() {
    let base = free_base();
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let args = ["local", "--nodes", "1", "--port", &base.to_string()];
    let mut process = Process::start_with_output(&args, writer);
    eventually("one node is ready", TIMEOUT, || (health(base + 201) == Some(200)).then_some(()));
    let mut client = Client::connect(base + 1, Protocol::Resp2).expect("served");
    for _ in 0..100 {
        assert_eq!(client.call("PING"), "PONG");
    }
    // A panic takes time to end the process, so check the exit status instead of whether it is
    // running.
    process.signal("INT");
    let status = process.wait();
    assert_eq!(status.code(), Some(0), "{status}");
}

#[test]
fn local_role_port_conflict_error_names_the_flag() {
    let base = free_base();
    let _taken = TcpListener::bind(("127.0.0.1", base + 2)).expect("a free port");
    let (code, _, error) = run(&["--role", "local", "--port", &base.to_string()]);
    assert!(matches!(code, Some(1..)), "{code:?}: {error}");
    assert!(error.contains(&(base + 2).to_string()), "{error}");
    assert!(error.contains("--port"), "{error}");
}

#[test]
fn doctor_reads_the_file_and_starts_nothing() {
    let cluster = Cluster::new(3);
    let file = cluster.write("checked.yaml", &cluster.yaml("checked", PARTITIONS));
    let file = file.to_str().unwrap();
    let (code, _, error) = run(&["doctor", "--id", "2", "--config", file]);
    // The warnings depend on the machine.
    assert!(matches!(code, Some(0 | 3)), "{error}");
    assert!(is_free(cluster.ports(2).client));

    let (code, _, error) = run(&["doctor", "--id", "9", "--config", file]);
    assert_eq!(code, Some(2), "{error}");
    assert!(error.contains('9'), "{error}");
}

/// Each case has a description, an invalid configuration, and the strings that the error must
/// contain.
#[test]
fn a_bad_file_is_refused_with_line_and_field() {
    let cluster = Cluster::new(3);
    let good = cluster.yaml("bad", 12).replace(REPLICATED, IN_MEMORY);
    let ports = cluster.ports(1);
    let second = cluster.ports(2);
    let mistakes: &[(&str, String, &[&str])] = &[
        ("an unknown field", good.replace("partitions", "partions"), &[":6:", "partions"]),
        ("no partitions", good.replace("partitions: 12", "partitions: 0"), &[":6:", "partitions"]),
        ("a duplicate id", good.replace("id: 2", "id: 1"), &[":4:", "id"]),
        (
            "a duplicate port",
            good.replace(&second.client.to_string(), &ports.client.to_string()),
            &[":4:", "client"],
        ),
        ("a port out of range", good.replace(&ports.http.to_string(), "70000"), &[":3:"]),
        ("no majority", good.replace("replicas: 1", "replicas: 2"), &[":7:", "replicas"]),
        (
            "more replicas than nodes",
            good.replace("replicas: 1", "replicas: 5"),
            &[":7:", "replicas"],
        ),
        ("no log", good.replace("replicas: 1", "replicas: 3"), &[":7:", "durability"]),
        ("no mode", good.replace("mode: strong", "mode: weak"), &[":7:", "mode"]),
        ("not YAML", "cluster: [".to_owned(), &["bad.yaml"]),
        ("no nodes", "cluster: x\nnodes: []\n".to_owned(), &["nodes"]),
    ];
    for (case, text, words) in mistakes {
        assert_ne!(*text, good, "the configuration is rejected: {case}");
        let file = cluster.write("bad.yaml", text);
        for role in ["doctor", "node"] {
            let (code, _, error) = run(&[role, "--id", "1", "--config", file.to_str().unwrap()]);
            assert_eq!(code, Some(2), "{case}: {error}");
            for word in *words {
                assert!(error.contains(word), "{case}: {word} in {error}");
            }
        }
    }
    let (code, _, error) = run(&["--role", "node", "--id", "1", "--config", "/nosuch.yaml"]);
    assert_eq!(code, Some(2), "{error}");
    assert!(error.contains("/nosuch.yaml"), "{error}");
}

#[test]
fn help_shows_the_options_of_the_selected_role() {
    for args in [&["--role", "node", "--help"], &["node", "--help"][..]] {
        let (code, out, _) = run(args);
        assert_eq!(code, Some(0));
        for word in ["quorate node", "--id", "--config", "--join"] {
            assert!(out.contains(word), "{word} in {out}");
        }
        assert!(!out.contains("--nodes"), "{out}");
    }
    let (code, out, _) = run(&["--role", "local", "--help"]);
    assert_eq!(code, Some(0));
    assert!(out.contains("--nodes") && out.contains("--port") && !out.contains("--id"), "{out}");

    let (code, out, _) = run(&["--help"]);
    assert_eq!(code, Some(0));
    for role in ["local", "node", "bench"] {
        assert!(out.contains(role), "{role} in {out}");
    }
    let (code, out, _) = run(&["--version"]);
    assert_eq!(code, Some(0));
    assert!(out.contains(env!("CARGO_PKG_VERSION")), "{out}");
}

#[test]
fn invalid_argument_exits_with_status_two() {
    for args in [
        &["--role", "nosuch"][..],
        &["--role", "node", "--nosuch"],
        &["--role", "node"],
        &["--role", "local", "--nodes", "0"],
        &["--role", "local", "--port", "70000"],
        &["--role", "local", "--replicas", "5"],
        &["--role", "local", "--durability", "none"],
    ] {
        let (code, _, error) = run(args);
        assert_eq!(code, Some(2), "{args:?}: {error}");
        assert!(!error.is_empty(), "{args:?}");
    }
}

/// Runs the binary to completion with `out` as its standard output. Returns the exit code and
/// standard error.
fn run_into(args: &[&str], out: impl Into<Stdio>) -> (Option<i32>, String) {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("err");
    let mut process = Process::start_with_outputs(args, out, File::create(&path).unwrap());
    let status = process.wait();
    (status.code(), fs::read_to_string(path).unwrap())
}

/// Returns command lines for the roles that print to standard output. Each normally exits with
/// status 0.
fn printing_roles(cluster: &Cluster) -> Vec<Vec<String>> {
    let file = cluster.write("sound.yaml", &cluster.yaml(cluster.name(), PARTITIONS));
    let file = file.to_str().expect("a UTF-8 path").to_owned();
    let (first, file) = (cluster.ports(1).client.to_string(), file.as_str());
    let load = ["bench", "--port", &first, "--clients", "1", "--keys", "10"];
    [
        &["--help"][..],
        &["--role", "admin", "--version"],
        &["doctor", "--config", file],
        &["completions", "bash"],
        &["--role", "admin", "--config", file, "status"],
        &["--role", "admin", "--config", file, "status", "--json"],
        &["--role", "admin", "--config", file, "snapshot"],
        &[&load[..], &["--requests", "10"]].concat(),
        &[&load[..], &["--requests", "10", "--json"]].concat(),
        &[&load[..], &["--duration", "1000s", "--csv", "-"]].concat(),
    ]
    .iter()
    .map(|args| args.iter().map(|arg| (*arg).to_owned()).collect())
    .collect()
}

/// Standard output is a closed pipe, as with `quorate --role admin status | head -1`.
#[test]
fn roles_exit_quietly_on_a_broken_pipe() {
    let cluster = Cluster::start();
    for args in printing_roles(&cluster) {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let (code, err) = run_into(&args, writer);
        // The benchmark prints its summary to standard error when standard output carries its data.
        let stderr = if err.starts_with("10 operations") { "" } else { &err };
        assert_eq!((code, stderr), (Some(0), ""), "{args:?}");
    }
    let port = cluster.ports(1).client.to_string();
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let (code, err) = run_into(&["--role", "client", "-p", &port, "PING"], writer);
    assert_eq!((code, err.as_str()), (Some(1), ""));
}

#[test]
fn roles_report_a_full_output_device() {
    let cluster = Cluster::start();
    let mut commands = printing_roles(&cluster);
    let port = cluster.ports(1).client.to_string();
    commands.push(["--role", "client", "-p", &port, "PING"].map(str::to_owned).to_vec());
    for args in commands {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let full = File::options().write(true).open("/dev/full").expect("/dev/full");
        let (code, err) = run_into(&args, full);
        assert_eq!(code, Some(1), "{args:?}: {err}");
        assert!(err.contains("cannot write") && err.contains("No space left"), "{args:?}: {err}");
    }
}

#[test]
fn doctor_rejects_the_same_configurations_as_startup() {
    let mut cluster = Cluster::new(1);
    cluster.start_all();
    let (valid, http) = (cluster.yaml(cluster.name(), PARTITIONS), cluster.ports(1).http);
    let file = cluster.write("checked.yaml", "");
    let node = |text: &str, role: &[&str]| {
        fs::write(&file, text).unwrap();
        run(&[role, &["--id", "1", "--config", file.to_str().unwrap()]].concat())
    };
    let passes = || matches!(node(&valid, &["doctor"]).0, Some(0 | 3));
    assert!(passes(), "a running node holds its own ports");
    cluster.kill(1);
    assert!(passes());

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = format!("http: {}", taken.local_addr().unwrap().port());
    for text in [
        cluster.yaml(cluster.name(), 6),
        cluster.yaml("another", PARTITIONS),
        format!("{valid}tables: [{{ index: 1, durability: none }}]\n"),
        format!("{valid}bind: 192.0.2.1\ninsecure: true\n"),
        valid.replace(&format!("http: {http}"), &taken),
    ] {
        let ((code, _, checked), started) = (node(&text, &["doctor"]), node(&text, &["node"]));
        assert!(code != Some(0) && code == started.0, "{text}{checked}");
        assert!(started.2.contains(&checked), "{checked}{}", started.2);
    }
    assert_eq!(node(&valid, &["doctor", "--data", "/proc/none"]).0, Some(1));
}

#[test]
fn compose_file_mounts_only_the_nodes_own_private_key() {
    let compose = include_str!("../../deploy/compose.yaml");
    for (id, service) in (1..).zip(compose.split("\n  quorate-").skip(1)) {
        let mounts = service.lines().filter_map(|line| line.trim().strip_prefix("- ./"));
        let files: Vec<&str> = mounts.filter_map(|mount| mount.split(':').next()).collect();
        let [cert, key] = ["crt", "key"].map(|kind| format!("certs/node-{id}.{kind}"));
        assert_eq!(files, ["cluster.yaml", "admin.pass", "certs/ca.crt", &cert, &key]);
    }
}

/// Tries an endless file, an oversized file, and a file that is not UTF-8.
#[test]
fn oversized_or_binary_configuration_is_rejected() {
    let dir = TempDir::new().unwrap();
    let path = |name: &str| dir.path().join(name).to_str().expect("UTF-8").to_owned();
    let (long, binary) = (path("long.yaml"), path("binary.yaml"));
    fs::write(&long, "# a comment\n".repeat(100_000)).unwrap();
    fs::write(&binary, [0xff, 0xfe, 0]).unwrap();
    for (file, word) in [("/dev/zero", "larger than"), (&long, "larger than"), (&binary, "UTF-8")] {
        for args in [
            &["doctor", "--id", "1", "--config", file][..],
            &["--role", "admin", "--config", file, "status"],
        ] {
            let (code, _, error) = run(args);
            assert_eq!(code, Some(2), "{args:?}: {error}");
            assert!(error.contains(file) && error.contains(word), "{args:?}: {error}");
        }
    }
}
