//! The `server` role, settings from the environment, the Unix socket, and the memory limits.

use crate::harness::{
    Client, Cluster, PARTITIONS, Process, Protocol, StopOnDrop, TIMEOUT, dial, eventually,
    free_port, http, partition_of, run, show,
};
use crate::membership;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tempfile::TempDir;

const ALARM: &str = "-OOM command not allowed during a memory alarm";

/// Starts `quorate server` in `dir` with the log file `log`, and waits until it is ready.
fn serve(dir: &Path, log: &str, line: &str, variables: &[(&str, &str)]) -> Process {
    let (args, log): (Vec<&str>, _) = (line.split(' ').collect(), dir.join(log));
    let process = Process::start_customised(&[&["server"], &args[..]].concat(), &log, |command| {
        command.current_dir(dir).envs(variables.iter().copied());
    });
    wait_for(&log, "Ready to accept connections");
    process
}

#[track_caller]
fn wait_for(log: &Path, words: &str) {
    eventually(words, TIMEOUT, || fs::read_to_string(log).ok().filter(|log| log.contains(words)));
}

fn connect(port: u16) -> Client {
    Client::connect(port, Protocol::Resp2).unwrap()
}

/// Sends inline commands over a Unix socket, and returns all replies.
fn call_unix(socket: &Path, commands: &str) -> String {
    let (mut stream, mut replies) = (UnixStream::connect(socket).unwrap(), String::new());
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(format!("{commands}\nQUIT\n").as_bytes()).unwrap();
    stream.read_to_string(&mut replies).unwrap();
    replies
}

/// Writes values of 100 kB to `keys` until one is rejected for lack of memory.
#[track_caller]
fn fill(client: &mut Client, mut keys: impl Iterator<Item = String>) {
    let value = "x".repeat(100_000);
    assert!(
        keys.any(|key| client.call(&format!("SET {key} {value}")).starts_with("-OOM")),
        "nothing was rejected"
    );
}

#[track_caller]
fn assert_metric(port: u16, sample: &str) {
    let (_, metrics) = http(port, "/metrics").unwrap();
    assert!(metrics.lines().any(|line| line == sample), "{metrics}");
}

#[test]
fn unprivileged_user_displaces_no_audit_record() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let _server = serve(dir.path(), "log", &format!("--port {port}"), &[]);
    let [mut admin, mut ann, mut eve] = [port; 3].map(connect);
    for (name, client) in [("ann", &mut ann), ("eve", &mut eve)] {
        admin.call(&format!("ACL SETUSER {name} on >pw +function +client|list"));
        client.call(&format!("AUTH {name} pw"));
        assert_eq!(client.call("FUNCTION FLUSH"), "OK");
    }
    let library =
        |n| format!("#!lua name=l\nredis.register_function('f', function() return {n} end)");
    for n in 0..2_100 {
        eve.query(&["FUNCTION", "LOAD", "REPLACE", &library(n)]).unwrap();
    }
    assert_eq!(ann.call("FUNCTION DELETE l"), "OK");
    let url = format!("redis://127.0.0.1:{port}");
    let (_, listed, _) = run(&["admin", "--url", &url, "audit", "--count", "9999"]);
    let count = |words| listed.matches(words).count();
    let kept = ["function|flush", "function|load l", "(1901 times)", "function|delete l"];
    assert_eq!(kept.map(count), [2, 200, 1, 1]);
}

#[test]
fn user_that_the_primary_removes_stays_removed_on_the_standby() {
    let (dir, [east, west]) = (TempDir::new().unwrap(), [(); 2].map(|()| free_port()));
    let (dir, admin) = (dir.path(), "user admin on >pw ~* &* +@all\n");
    let start = |name: &str, options: String| {
        let (log, file) = (format!("{}.log", fastrand::u64(..)), format!("{name}.acl"));
        let line = format!("--dir {name} --archive archive {options}");
        serve(dir, &log, &line, &[("QUORATE_ACL_FILE", &file)])
    };
    let log_in = |port, user: &str| {
        let mut client = connect(port);
        (client.call(&format!("AUTH {user} pw")) == "OK").then_some(client)
    };
    for file in ["east.acl", "west.acl"] {
        fs::write(dir.join(file), format!("{admin}user app on >pw ~* +@all\n")).unwrap();
    }
    let start_standby = || start("west", format!("--port {west} --standby"));
    let start_primary = || start("east", format!("--port {east}"));
    let (mut primary, mut standby) = (start_primary(), start_standby());
    let mut app = log_in(west, "app").unwrap();
    assert_eq!(log_in(east, "app").unwrap().call("SET a 1"), "OK");
    eventually("the standby has loaded", TIMEOUT, || (app.call("EXISTS a") == "1").then_some(()));

    fs::write(dir.join("east.acl"), admin).unwrap();
    primary.kill();
    let _primary = start_primary();
    eventually("the user is removed", TIMEOUT, || log_in(west, "app").is_none().then_some(()));
    assert!(app.query(&["EXISTS", "a"]).is_err(), "the connection is closed");
    assert!(log_in(west, "admin").unwrap().call("ACL LOAD").contains("READONLY"));
    standby.signal("HUP");
    assert!(log_in(west, "app").is_none());
    standby.kill();
    standby = start_standby();
    assert!(log_in(west, "app").is_none());
    let url = format!("redis://admin:pw@127.0.0.1:{west}");
    assert_eq!(run(&["admin", "--url", &url, "promote", "--yes"]).0, Some(0));
    standby.kill();
    let _promoted = start_standby();
    assert_eq!(log_in(west, "admin").unwrap().call("SET b 1"), "OK");
    assert!(log_in(west, "app").is_none());
}

#[test]
fn server_with_a_peer_port_grows_into_a_cluster_while_it_serves() {
    let temporary = TempDir::new().unwrap();
    let (dir, ports) = (temporary.path(), [(); 3].map(|()| [(); 3].map(|()| free_port())));
    let [client, peer, web] = ports[0];
    let options = format!("--port {client} --peer-port {peer} --http-port {web}");
    let server = serve(dir, "1.log", &options, &[]);
    membership::fill(&mut connect(client));
    let mut yaml = format!("cluster: standalone\ndata: {}\nthreads: 1\nnodes:\n", dir.display());
    for (id, [client, peer, web]) in (1..).zip(ports) {
        let ports = format!("client: {client}, peer: {peer}, http: {web}");
        yaml += &format!("  - {{ id: {id}, host: 127.0.0.1, {ports} }}\n");
    }
    let file = dir.join("cluster.yaml").to_string_lossy().into_owned();
    let admin = |words: &[&str]| run(&[&["admin", "--yes", "--config", &file], words].concat());
    fs::write(&file, yaml).unwrap();
    let join = |id: &str| {
        let address = format!("127.0.0.1:{peer}");
        let arguments = ["node", "--id", id, "--config", &file, "--join", &address];
        Process::start_customised(&arguments, &dir.join(format!("{id}.log")), |_| ())
    };
    let stop = AtomicBool::new(false);
    let _nodes = std::thread::scope(|scope| {
        let (_stop, stop) = (StopOnDrop(&stop), &stop);
        scope.spawn(move || membership::work_without_errors(connect(client), "work", stop));
        let (code, _, error) = admin(&["apply"]);
        assert_eq!(code, Some(0), "{error}");
        let nodes = ["2", "3"].map(join);
        eventually("all nodes have a replica", membership::SETTLE_TIMEOUT, || {
            admin(&["status"]).1.contains("1 node may fail").then_some(())
        });
        nodes
    });
    // The cluster survives the server, which then rejoins with its original command line.
    drop(server);
    membership::assert_filled(&mut connect(ports[1][0]));
    let (port, data) = (client.to_string(), dir.to_string_lossy());
    let (_, _, error) = run(&["server", "--port", &port, "--dir", &data]);
    assert!(error.contains("has no peer port: pass --peer-port"), "{error}");
    let _server = serve(dir, "again.log", &options, &[]);
    membership::assert_filled(&mut connect(client));
}

#[test]
fn two_servers_run_side_by_side_with_options_and_variables() {
    let temporary = TempDir::new().unwrap();
    let (dir, [a, b, web]) = (temporary.path(), [(); 3].map(|()| free_port()));
    let socket = dir.join("a.sock");
    let options = format!("--port {a} --unixsocket a.sock --requirepass");
    let mut first = serve(dir, "a.log", &format!("{options} 1234"), &[]);
    let (port, http_port) = (b.to_string(), web.to_string());
    let variables = [
        ("QUORATE_PORT", port.as_str()),
        ("QUORATE_HTTP_PORT", &http_port),
        ("QUORATE_LIMITS_MEMORY", "1mb"),
        ("QUORATE_LOG_FORMAT", "json"),
        ("QUORATE_SLOWLOG_MAX_LEN", "77"),
        ("QUORATE_TLS_SERVICE_HOST", "10.0.0.1"),
    ];
    let _second =
        serve(dir, "b.log", "--durability none --maxmemory-policy volatile-lru", &variables);

    assert_eq!(connect(a).call("GET k"), "-NOAUTH Authentication required.");
    let replies = call_unix(&socket, "GET k\nAUTH 1234\nSET k v\nCLIENT INFO");
    assert!(replies.starts_with("-NOAUTH Authentication required.\r\n+OK\r\n+OK\r\n"), "{replies}");
    assert!(replies.contains(" addr=a.sock:0 laddr=a.sock:0 "), "{replies}");
    assert_eq!(fs::metadata(&socket).unwrap().permissions().mode() & 0o777, 0o700);

    let mut client = connect(b);
    assert_eq!(client.call("EXISTS k"), "0");
    assert!(client.call("CONFIG GET maxmemory-policy").contains("volatile-lru"));
    assert!(client.call("CONFIG GET slowlog-max-len").contains("\"77\""));
    assert_metric(web, "quorate_memory_limit_bytes 1048576");
    assert_metric(web, "quorate_memory_limit_reached 0");
    fill(&mut client, (0..5_000).map(|number| number.to_string()));
    wait_for(&dir.join("b.log"), "reached the memory limit of 1048576 bytes");
    assert_metric(web, "quorate_memory_limit_reached 1");
    for line in fs::read_to_string(dir.join("b.log")).unwrap().lines() {
        assert!(serde_json::from_str::<serde_json::Value>(line).unwrap()["message"].is_string());
    }

    // A socket in use is not taken over, but the socket of a killed server is.
    let (code, _, error) =
        run(&["server", "--port", "0", "--unixsocket", socket.to_str().unwrap()]);
    assert!(code == Some(1) && error.contains("a.sock: Address already in use"), "{error}");
    first.kill();
    let mut first = serve(dir, "again.log", &format!("{options} new"), &[]);
    assert_eq!(call_unix(&socket, "AUTH new\nGET k"), "+OK\r\n$1\r\nv\r\n+OK\r\n");
    first.signal("TERM");
    assert!(first.wait().success() && !socket.exists());

    let (code, _, error) = run(&["server", "--bind", "0.0.0.0"]);
    assert!(code == Some(2) && error.contains("set QUORATE_REQUIREPASS"), "{error}");
    let line = "server --bind 0.0.0.0 --requirepass a --peer-port 7101";
    let (code, _, error) = run(&line.split(' ').collect::<Vec<_>>());
    assert!(code == Some(2) && error.contains("set QUORATE_SECRET"), "{error}");
}

/// A leader with a policy of its own would evict keys from all replicas.
#[test]
fn node_refuses_an_eviction_policy_from_its_environment() {
    let temporary = TempDir::new().unwrap();
    let (config, log) = (temporary.path().join("cluster.yaml"), temporary.path().join("log"));
    fs::write(&config, include_str!("../../cluster.yaml")).unwrap();
    let args = ["node", "--id", "1", "--config", config.to_str().unwrap()];
    let mut node = Process::start_customised(&args, &log, |command| {
        command.current_dir(temporary.path()).env("QUORATE_MAXMEMORY_POLICY", "allkeys-lru");
    });
    wait_for(&log, "QUORATE_MAXMEMORY_POLICY would apply to one node only");
    assert_eq!(node.wait().code(), Some(2));
}

/// A stopping node waits up to 5 s for a client's host to receive its replies. On a Unix socket,
/// replies that the client has not read look the same to the kernel, although closing cannot
/// destroy them.
#[test]
fn unread_reply_on_the_unix_socket_does_not_delay_a_stop() {
    let temporary = TempDir::new().unwrap();
    let (dir, socket) = (temporary.path(), temporary.path().join("a.sock"));
    let mut server = serve(dir, "a.log", "--port 0 --unixsocket a.sock --durability none", &[]);
    let mut silent = UnixStream::connect(&socket).unwrap();
    silent.write_all(b"INCR n\r\n").unwrap();
    eventually("the command has run", TIMEOUT, || {
        call_unix(&socket, "EXISTS n").starts_with(":1").then_some(())
    });

    let begun = Instant::now();
    server.signal("TERM");
    assert!(server.wait().success());
    assert!(begun.elapsed() < Duration::from_secs(4), "the stop took {:?}", begun.elapsed());
    let mut reply = String::new();
    silent.read_to_string(&mut reply).unwrap();
    assert_eq!(reply, ":1\r\n");
}

#[test]
fn follower_that_is_short_of_memory_stops_the_leaders_writes() {
    let mut cluster = Cluster::start();
    cluster.kill(3);
    cluster.spawn_customised(3, |command| {
        command.env("QUORATE_PROCESS_MEMORY", "128mb");
    });
    cluster.wait_ready(3);
    assert_metric(cluster.ports(3).http, "quorate_memory_limit_bytes 67108864");

    let tag = cluster.key_on(1, "k");
    let mut client = cluster.connect(1);
    fill(&mut client, (0..2_000).map(|number| format!("{{{tag}}}{number}")));
    cluster.wait_log(3, &["memory alarm", "node 3"]);
    cluster.wait_log(1, &["memory alarm", "node 3"]);
    let (other, script) = (cluster.key_on(2, "k"), "return(redis.call('set',KEYS[1],1))");
    let writes = [
        format!("SET {tag} v"),
        format!("MSET {tag} v {other} v"),
        format!("EVAL {script} 1 {tag}"),
    ];
    for write in writes {
        eventually(&write, TIMEOUT, || client.call(&write).starts_with(ALARM).then_some(()));
    }

    eventually("the keys are deleted", TIMEOUT, || (client.call("FLUSHALL") == "OK").then_some(()));
    eventually("writes resume", TIMEOUT, || {
        (client.call(&format!("SET {tag} v")) == "OK").then_some(())
    });
    cluster.wait_log(1, &["memory alarm has ended"]);
}

#[test]
fn burst_of_large_writes_fits_in_a_small_node_and_a_stalled_one_blocks_nobody() {
    let cluster = Cluster::start_with("process_memory: 256mb\n");
    let value = "x".repeat(1_000_000);
    // Each of these requests alone needs the whole budget, and never ends. If each kept its share
    // until the share expired, the other clients would time out.
    let stall = |_| {
        let mut stalled = dial(cluster.ports(1).client);
        stalled.write_all(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$8000000\r\n").unwrap();
        stalled.write_all(&value.as_bytes()[..17_000]).unwrap();
        stalled
    };
    let mut stalled: Vec<_> = (0..TIMEOUT.as_secs() * 5).map(stall).collect();

    // The three forms of a large request: one value, many arguments, and pipelined transactions.
    let mut clients: Vec<Client> = (0..96).map(|_| cluster.connect(1)).collect();
    stalled.iter_mut().for_each(|stalled| stalled.write_all(b"x").unwrap());
    let bulk = |bytes: usize| format!("${bytes}\r\n{}\r\n", &value[..bytes]);
    let many = format!("*501\r\n$4\r\nMSET\r\n{}", (bulk(1) + &bulk(4_000)).repeat(250));
    let set = format!("*3\r\n$3\r\nSET\r\n$1\r\nk\r\n{}", bulk(500_000));
    let transactions = format!("MULTI\r\n{set}EXEC\r\n").repeat(3);
    std::thread::scope(|scope| {
        for (number, client) in clients.iter_mut().enumerate() {
            let request = ["SET".into(), format!("k{}", number % 8), value.clone()];
            scope.spawn(move || assert_eq!(show(&client.query(&request)), "OK"));
        }
    });
    let committed = "+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n".repeat(3);
    for (clients, request, expected) in [(200, &many, "+OK\r\n"), (64, &transactions, &committed)] {
        std::thread::scope(|scope| {
            for mut client in (0..clients).map(|_| dial(cluster.ports(1).client)) {
                scope.spawn(move || {
                    // The last client waits for all the others.
                    client.set_read_timeout(Some(TIMEOUT * 20)).unwrap();
                    client.write_all(request.as_bytes()).unwrap();
                    let mut reply = vec![0; expected.len()];
                    client.read_exact(&mut reply).unwrap();
                    assert_eq!(String::from_utf8_lossy(&reply), expected);
                });
            }
        });
    }
    for id in cluster.ids() {
        assert!(!cluster.log(id).contains("memory alarm"), "{}", cluster.log(id));
    }
}

/// Asserts that each client receives `expected`. All of them read at once.
fn expect_all(clients: &[TcpStream], expected: &str) {
    std::thread::scope(|scope| {
        for mut client in clients {
            scope.spawn(move || {
                // The last client waits for all the others.
                client.set_read_timeout(Some(TIMEOUT * 20)).unwrap();
                let mut reply = vec![0; expected.len()];
                client.read_exact(&mut reply).unwrap();
                assert!(reply == expected.as_bytes(), "the replies differ");
            });
        }
    });
}

#[test]
fn bursts_of_large_replies_fit_in_a_small_node_and_keep_their_order() {
    let mut cluster = Cluster::start_with("process_memory: 256mb\n");
    let keys = [1, 2, 3].map(|id| cluster.key_on(id, "large"));
    let (value, ports) = ("x".repeat(1_000_000), cluster.ports(1));
    let mut writer = cluster.connect(1);
    for key in &keys {
        assert_eq!(writer.call(&format!("SET {key} {value}")), "OK");
    }
    let (large, mut clients) = (format!("$1000000\r\n{value}\r\n"), Vec::new());
    clients.resize_with(250, || dial(ports.client));
    let send = |clients: &[TcpStream], request: &str| {
        clients.iter().for_each(|mut client| client.write_all(request.as_bytes()).unwrap());
    };
    // Without admission, each burst needs 250 MB or more.
    let mut assert_fits = |burst: &str| {
        for id in cluster.ids() {
            let peak = cluster.process(id).peak_memory() >> 20;
            assert!(peak < 200, "node {id} used {peak} MiB after {burst}");
        }
    };

    send(&clients, &format!("GET {}\r\n", keys[1]));
    expect_all(&clients, &large);
    assert_fits("GET");

    send(&clients, &format!("MGET a {} b\r\n", keys[1]));
    expect_all(&clients, &format!("*3\r\n$-1\r\n{large}$-1\r\n"));
    assert_fits("MGET");

    send(&clients, "XREAD BLOCK 0 STREAMS s 0\r\n");
    let are_blocked = || writer.call("INFO clients").contains("blocked_clients:250").then_some(());
    eventually("all clients are blocked", TIMEOUT * 5, are_blocked);
    assert_eq!(writer.call(&format!("XADD s 1-1 f {value}")), "\"1-1\"");
    let entry = "*1\r\n*2\r\n$1\r\ns\r\n*1\r\n*2\r\n$3\r\n1-1\r\n*2\r\n$1\r\nf\r\n";
    expect_all(&clients, &format!("{entry}{large}"));
    assert_fits("XREAD");

    let path = format!("/tables/0/keys/{}", keys[1]);
    std::thread::scope(|scope| {
        for _ in 0..180 {
            scope.spawn(|| {
                let mut client = dial(ports.http);
                client.set_read_timeout(Some(TIMEOUT * 20)).unwrap();
                write!(client, "GET {path} HTTP/1.0\r\nhost: localhost\r\n\r\n").unwrap();
                let mut response = String::new();
                client.read_to_string(&mut response).unwrap();
                // A request is rejected if the other clients are slow to read their values.
                assert!(response.ends_with(&value) || response.contains("TRYAGAIN"));
            });
        }
    });
    assert_fits("HTTP");

    // The idle clients keep the allowance small, so each of these reads is deferred.
    let reads = |key| format!("MGET a {key}\r\nGET {key}\r\nSET {key} y\r\nGET {key}\r\n");
    send(&clients[..1], &keys.map(reads).concat());
    expect_all(&clients[..1], &format!("*2\r\n$-1\r\n{large}{large}+OK\r\n$1\r\ny\r\n").repeat(3));

    send(&clients, "SUBSCRIBE c\r\n");
    expect_all(&clients, "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
    // The messages exceed what the sockets accept.
    let mut messages = String::new();
    for payload in ["a", &value, "b", &value, &value, &value, &value, "c"] {
        assert_eq!(writer.call(&format!("PUBLISH c {payload}")), "250");
        let bytes = payload.len();
        messages += &format!("*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n${bytes}\r\n{payload}\r\n");
    }
    expect_all(&clients[..10], &messages);
    assert_fits("PUBLISH");
}

#[test]
fn replies_that_combine_many_parts_fit_in_a_small_node() {
    // Each part of a reply has its own allowance, so a read of all 60 partitions does not fit yet.
    const KEYS: usize = 12;
    // An unoptimised node needs several seconds for thousands of concurrent transactions.
    let mut cluster = Cluster::start_in_memory_with(
        "process_memory: 256mb
limits: { lock_wait: 120s, failover_wait: 120s }
tables:
  - { index: 1, mode: eventual }
  - { index: 2, mode: eventual, replicas: 3, durability: interval, read: 2 }",
    );
    let mut clients = Vec::new();
    clients.resize_with(250, || dial(cluster.ports(1).client));
    // In the strong table, each part fits in the allowance. All replies need 250 MB or more.
    for (table, bytes, pipeline) in [(0, 7_500, 12), (1, 100_000, 1), (2, 100_000, 1)] {
        let (value, mut writer) = ("x".repeat(bytes), cluster.connect(1));
        assert_eq!(writer.call(&format!("SELECT {table}")), "OK");
        // The keys of one read are in different partitions. Reads of different keys run
        // concurrently.
        let mut names = (0..).map(|number: u32| number.to_string());
        let keys: Vec<String> = (0..pipeline * KEYS)
            .filter_map(|at| names.find(|name| usize::from(partition_of(name)) == at % KEYS))
            .collect();
        writer.mset_all(&keys, &value).unwrap();
        let reads: Vec<_> =
            keys.chunks(KEYS).map(|keys| format!("MGET {}", keys.join(" "))).collect();
        let reads = reads.join("\r\n") + "\r\n";
        for mut client in &clients {
            write!(client, "SELECT {table}\r\n").unwrap();
        }
        expect_all(&clients, "+OK\r\n");
        clients.iter().for_each(|mut client| client.write_all(reads.as_bytes()).unwrap());
        let values = format!("${bytes}\r\n{value}\r\n").repeat(KEYS);
        expect_all(&clients, &format!("*{KEYS}\r\n{values}").repeat(pipeline));
        let peak = cluster.process(1).peak_memory() >> 20;
        assert!(peak < 200, "the node used {peak} MiB for table {table}");
    }

    // Each of these reads fetches the whole value from the other replicas.
    assert_eq!(
        cluster.connect(1).pipeline(&["SELECT 2".into(), "SETRANGE k 99999 x".into()])[1],
        "100000"
    );
    write!(&clients[0], "{}", "STRLEN k\r\n".repeat(1_500)).unwrap();
    expect_all(&clients[..1], &":100000\r\n".repeat(1_500));
    let peak = cluster.process(1).peak_memory() >> 20;
    assert!(peak < 200, "the node used {peak} MiB for a pipeline of quorum reads");
}

/// Asserts that no node of 256 MB has come close to its limit.
fn assert_small(cluster: &mut Cluster, after: &str) {
    for id in cluster.ids() {
        let peak = cluster.process(id).peak_memory() >> 20;
        assert!(peak < 250, "node {id} used {peak} MiB after {after}");
    }
}

#[test]
fn small_node_rejects_writes_that_copy_large_values() {
    let mut cluster =
        Cluster::start_with("process_memory: 256mb\ntables: [{ index: 1, mode: eventual }]");
    let (mut client, value) = (cluster.connect(1), "x".repeat(1_000_000));
    let [list, other] = [2, 3].map(|id| cluster.key_on(id, "list"));
    for length in 1..=30 {
        assert_eq!(client.call(&format!("RPUSH {list} {value}")), length.to_string());
    }
    for command in ["RENAME", "COPY"] {
        let reply = client.call(&format!("{command} {list} {other}"));
        assert!(reply.contains("needs more memory"), "{command}: {reply}");
    }
    assert_eq!(client.call(&format!("LTRIM {list} 0 1")), "OK");
    assert_eq!(client.call(&format!("RENAME {list} {other}")), "OK");

    assert!(client.call(&format!("SETRANGE {list} 40000000 x")).contains("needs more memory"));

    assert_eq!(client.call("MULTI"), "OK");
    let mut queued = (0..20).map(|key| client.call(&format!("SET {key} {value}")));
    assert_eq!(queued.position(|reply| reply.contains("limits.transaction")), Some(9));
    assert_eq!(client.call("DISCARD"), "OK");

    assert_eq!(client.call("CONFIG SET proto-max-bulk-len 12mb"), "OK");
    assert_eq!(client.call(&format!("ECHO {}", value.repeat(11))).len(), 11_000_002);

    assert_eq!(client.call("SELECT 1"), "OK");
    let mut replies = (0..30).map(|_| client.call(&format!("APPEND k {value}")));
    let refused = replies.position(|reply| reply.contains("OOM"));
    assert!(refused == Some(1), "refused after {refused:?} writes");
    assert!(client.call(&format!("SET k {}", value.repeat(3))).contains("OOM"));
    assert!(client.call(&format!("GETSET k {value}")).len() == 1_000_002);
    // A sibling counts until a write replaces it.
    assert!(format!("{:?}", client.query(&["V.SET", "k", "", &value])).contains("OOM"));
    let read = client.call("V.GET k");
    let context = read.split('"').nth(1).unwrap();
    assert_eq!(client.call(&format!("V.SET k {context} {value}")), "OK");
    assert_eq!(client.call("SET k small"), "OK");
    assert_eq!(client.call(&format!("MSET {{k}}1 {value} {{k}}2 {value}")), "OK");
    assert_small(&mut cluster, "the rejected writes");
}

#[test]
fn small_writes_to_large_eventual_values_fit_in_a_small_node() {
    let mut cluster = Cluster::start_in_memory_with(
        "process_memory: 256mb
limits: { failover_wait: 120s }
tables:
  - { index: 1, mode: eventual, replicas: 3 }
  - { index: 2, mode: eventual, replicas: 3, write: 2 }",
    );
    // Each of these writes sends the whole value to both other replicas.
    let mut client = cluster.connect(1);
    let mut commands = vec!["SELECT 2".to_owned(), "SETRANGE k 499999 x".to_owned()];
    commands.extend((0..300).map(|number| format!("EXPIRE k {}", 1_000 + number)));
    assert_eq!(client.pipeline(&commands)[2..], ["1"; 300]);
    assert_small(&mut cluster, "a pipeline of quorum writes");

    assert_eq!(client.call("SELECT 1"), "OK");
    let mut names = (0..).map(|number: u32| number.to_string());
    let keys: Vec<String> = (0..PARTITIONS)
        .filter_map(|partition| names.find(|name| partition_of(name) == partition))
        .collect();
    let writes = |offset| keys.iter().map(move |key| format!("SETRANGE {key} {offset} x"));
    let commands: Vec<String> = writes(1_299_999).chain(writes(0)).collect();
    assert!(client.pipeline(&commands).iter().all(|reply| reply == "1300000"));
    let mut replica = cluster.connect(3);
    assert_eq!(replica.call("SELECT 1"), "OK");
    for key in &keys {
        let has_arrived =
            || (replica.call(&format!("GETRANGE {key} 0 0")) == "\"x\"").then_some(());
        eventually("the value is replicated", TIMEOUT * 5, has_arrived);
    }
    assert_small(&mut cluster, "writes to all partitions");
}

#[test]
fn large_message_is_stored_once_for_all_patterns() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let variables = [("QUORATE_PROCESS_MEMORY", "192mb"), ("QUORATE_THREADS", "1")];
    let _server = serve(dir.path(), "log", &format!("--port {port} --durability none"), &variables);
    let (payload, patterns) = ("x".repeat(6_000_000), (1..=40).map(|stars| "*".repeat(stars)));
    let subscribe = |pattern: String| {
        let mut subscriber = connect(port);
        subscriber.call(&format!("PSUBSCRIBE {pattern}"));
        (subscriber, pattern)
    };
    let subscribers: Vec<_> = patterns.map(subscribe).collect();
    for _ in 0..2 {
        assert_eq!(connect(port).call(&format!("PUBLISH c {payload}")), "40");
    }
    for (mut subscriber, pattern) in subscribers {
        for _ in 0..2 {
            let message = subscriber.next(TIMEOUT).expect("the subscriber is still connected");
            assert!(message.contains(&format!("\"{pattern}\"")) && message.contains(&payload));
        }
    }
}

#[test]
fn messages_that_were_read_leave_no_memory_behind() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let variables = [("QUORATE_THREADS", "1")];
    let server = serve(dir.path(), "log", &format!("--port {port} --durability none"), &variables);
    let mut subscribers = [(); 4].map(|()| connect(port));
    subscribers.iter_mut().for_each(|subscriber| drop(subscriber.call("SUBSCRIBE c")));
    let (mut client, publish) = (connect(port), format!("PUBLISH c {}", "x".repeat(32_000)));
    let mut publish = |messages| {
        for _ in 0..messages {
            assert_eq!(client.call(&publish), "4");
            subscribers.iter_mut().for_each(|one| drop(one.next(TIMEOUT).unwrap()));
        }
        server.peak_memory() >> 20
    };
    let (before, after) = (publish(10), publish(400));
    assert!(after < before + 16, "the server grew from {before} to {after} MiB");
}

#[test]
fn messages_that_wait_for_a_confirmation_are_shared_and_keep_their_order() {
    let mut cluster = Cluster::start_in_memory_with("process_memory: 256mb\n");
    let (mut publisher, mut clients) = (cluster.connect(1), Vec::new());
    clients.resize_with(200, || dial(cluster.ports(1).client));
    clients.iter().for_each(|mut client| client.write_all(b"SUBSCRIBE c\r\n").unwrap());
    expect_all(&clients, "*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
    // The next confirmation waits until the paused node is suspected.
    cluster.process(3).signal("STOP");
    clients.iter().for_each(|mut client| client.write_all(b"SUBSCRIBE d\r\n").unwrap());
    let (large, mut messages) = ("x".repeat(1_000_000), String::new());
    let has_subscribed = || publisher.call("PUBLISH d early").eq("200").then_some(());
    eventually("all clients have subscribed", TIMEOUT, has_subscribed);
    for payload in ["a", &large, "b", &large, "c"] {
        assert_eq!(publisher.call(&format!("PUBLISH c {payload}")), "200");
        let bytes = payload.len();
        messages += &format!("*3\r\n$7\r\nmessage\r\n$1\r\nc\r\n${bytes}\r\n{payload}\r\n");
    }
    for mut client in &clients {
        let (mut received, mut buffer) = (Vec::new(), vec![0; 1 << 20]);
        while !received.ends_with(messages.as_bytes()) {
            let bytes = client.read(&mut buffer).unwrap();
            assert!(bytes > 0, "the subscriber was disconnected");
            received.extend_from_slice(&buffer[..bytes]);
        }
        assert!(received.starts_with(b"*3\r\n$9\r\nsubscribe\r\n$1\r\nd\r\n:2\r\n"));
    }
    let peak = cluster.process(1).peak_memory() >> 20;
    assert!(peak < 200, "the node used {peak} MiB");
}

#[test]
fn client_that_does_not_read_is_closed_when_memory_is_short() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let variables = [("QUORATE_PROCESS_MEMORY", "192mb"), ("QUORATE_THREADS", "1")];
    let _server = serve(dir.path(), "log", &format!("--port {port} --durability none"), &variables);
    let mut client = connect(port);
    assert_eq!(client.call(&format!("SET key {}", "x".repeat(100_000))), "OK");
    let mut stalled = dial(port);
    stalled.set_write_timeout(Some(TIMEOUT)).unwrap();
    let gets = "GET key\r\n".repeat(10_000);
    while stalled.write_all(gets.as_bytes()).is_ok() {}
    wait_for(&dir.path().join("log"), "the node is short of memory");
    assert!(client.call("GET key").contains(&"x".repeat(100_000)));
}

#[test]
fn subscribers_that_fall_behind_are_closed_when_memory_is_short() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let variables = [("QUORATE_PROCESS_MEMORY", "192mb"), ("QUORATE_THREADS", "1")];
    let server = serve(dir.path(), "log", &format!("--port {port} --durability none"), &variables);
    let subscribe = |_| {
        let mut subscriber = connect(port);
        subscriber.call("SUBSCRIBE c");
        subscriber
    };
    // The limits of the individual subscribers allow 640 MiB.
    let (_stalled, mut reader) = ((0..20).map(subscribe).collect::<Vec<_>>(), subscribe(0));
    let (mut client, publish) = (connect(port), format!("PUBLISH c {}", "x".repeat(30_000)));
    let burst = vec![publish; 50];
    loop {
        let receivers = client.pipeline(&burst);
        for _ in &burst {
            reader.next(TIMEOUT).expect("a subscriber that keeps up stays connected");
        }
        if receivers[0] == "1" {
            break;
        }
    }
    wait_for(&dir.path().join("log"), "the node is short of memory");
    let peak = server.peak_memory() >> 20;
    assert!(peak < 192, "the server used {peak} MiB");
}

#[test]
fn cache_shrinks_before_its_process_runs_out_of_memory() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let options = "--durability none --maxmemory 95% --maxmemory-policy allkeys-lru";
    let variables = [("QUORATE_PROCESS_MEMORY", "192mb"), ("QUORATE_THREADS", "1")];
    let server = serve(dir.path(), "log", &format!("--port {port} {options}"), &variables);
    let mut client = connect(port);
    for key in 0..3_000 {
        // A burst may outrun eviction and raise the alarm, which must then end by itself.
        let is_stored =
            || (!client.call(&format!("SETRANGE {key} 100000 x")).starts_with(ALARM)).then_some(());
        eventually("the cache has room", TIMEOUT, is_stored);
    }
    assert!(server.peak_memory() >> 20 < 192);
    assert_eq!(client.call("EXISTS 2999"), "1");
}

#[test]
fn exposed_server_keeps_its_password_and_survives_sighup() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let options = format!("--port {port} --bind 0.0.0.0 --requirepass a");
    let mut server = serve(dir.path(), "log", &options, &[]);
    let mut client = connect(port);
    assert_eq!(client.call("AUTH a"), "OK");
    server.signal("HUP");
    wait_for(&dir.path().join("log"), "no field has changed");
    let reply = client.call("ACL SETUSER default nopass");
    assert!(reply.contains("without a password beyond loopback"), "{reply}");
    assert_eq!(client.call("CONFIG SET requirepass b"), "OK");
    server.kill();
    let _server = serve(dir.path(), "again.log", &options, &[]);
    wait_for(&dir.path().join("again.log"), "overrides the configured one");
}

#[test]
fn exposed_server_does_not_start_if_its_password_was_removed() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let mut server = serve(dir.path(), "log", &format!("--port {port} --requirepass a"), &[]);
    let mut client = connect(port);
    assert_eq!(client.call("AUTH a"), "OK");
    assert_eq!(client.call("ACL SETUSER default nopass"), "OK");
    server.kill();
    let line = format!(
        "server --port {port} --bind 0.0.0.0 --requirepass a --dir {}",
        dir.path().display()
    );
    let (code, _, error) = run(&line.split(' ').collect::<Vec<_>>());
    assert!(code == Some(2) && error.contains("start on loopback"), "{code:?}: {error}");

    // The catalog has the change even if the file does not.
    fs::remove_file(dir.path().join(format!("quorate-{port}/node-1/users"))).unwrap();
    let (code, _, error) = run(&line.split(' ').collect::<Vec<_>>());
    assert!(code == Some(1) && error.contains("start on loopback"), "{code:?}: {error}");
}
