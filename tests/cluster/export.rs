//! Tests of `admin export`, `redis-cli --rdb` and `SAVE`. The ignored tests load the files into
//! real servers.

use crate::harness::{
    Client, Clock, Cluster, Process, Protocol, StopOnDrop, TIMEOUT, dial, eventually, expect,
    free_port, read_to_end, run,
};
use crate::operations::{admin, admin_ok};
use crate::sources::{EXPIRY, OTHER_DATABASE, REDIS_7, REDIS_8, Source, VALKEY, fill};
use quorate_testkit::rng::SeededRng;
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tempfile::TempDir;

/// Eventual tables with each kind of value, and a table without a log.
const TABLES: &str = "tables:
  - { index: 1, mode: eventual }
  - { index: 2, mode: eventual, conflict: merge }
  - { index: 3, mode: eventual, conflict: last-write }
  - { index: 4, replicas: 1, durability: none }
";

/// Starts three nodes with [`TABLES`]. Each storage class and each eventual replica multiplies the
/// number of partitions, so there are only three to begin with.
fn start_with_tables() -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.write("cluster.yaml", &(cluster.yaml(cluster.name(), 3) + TABLES));
    cluster.start_all();
    cluster
}

/// Runs `admin export` with `options`, and returns the new file in `dir`.
#[track_caller]
fn export(cluster: &Cluster, dir: &TempDir, options: &[&str]) -> PathBuf {
    let file = dir.path().join("export.rdb");
    admin_ok(cluster, &[&["export", "--force", file.to_str().unwrap()], options].concat());
    file
}

/// Runs `redis-cli` with `--rdb` or `--functions-rdb`. Returns whether it succeeded.
fn fetch(port: u16, option: &str, file: &Path) -> bool {
    let mut command = Command::new("redis-cli");
    command.args(["-p", &port.to_string(), option]).arg(file);
    command.output().expect("redis-cli runs").status.success()
}

/// Requests an RDB file as `redis-cli --rdb` does. Returns the connection and the end marker.
fn begin_sync(port: u16) -> (TcpStream, [u8; 40]) {
    let mut stream = dial(port);
    stream.write_all(b"REPLCONF capa eof rdb-only 1\r\nSYNC\r\n").unwrap();
    expect(&mut stream, "+OK\r\n$EOF:");
    let mut marker = [0; 40];
    stream.read_exact(&mut marker).unwrap();
    expect(&mut stream, "\r\n");
    (stream, marker)
}

/// Reads the rest of the reply to `SYNC`. Returns the file, if it is complete.
fn finish_sync((mut stream, marker): (TcpStream, [u8; 40])) -> Option<Vec<u8>> {
    let mut reply = Vec::new();
    stream.read_to_end(&mut reply).ok()?;
    reply.strip_suffix(&marker).map(<[u8]>::to_vec)
}

fn run_all(client: &mut Client, lines: &[&str]) {
    for line in lines {
        let reply = client.call(line);
        assert!(!reply.starts_with('-'), "{line}: {reply}");
    }
}

/// Returns a real server's digest and expiry time of each sample key.
fn digests(server: &Source) -> BTreeMap<(u8, String), [String; 2]> {
    let (mut client, mut digests) = (server.connect(), BTreeMap::new());
    for database in [0, OTHER_DATABASE] {
        client.call(&format!("SELECT {database}"));
        let keys: Vec<String> =
            redis::from_redis_value(client.query(&["KEYS", "*"]).unwrap()).unwrap();
        for key in keys {
            let requests = [&["DEBUG", "DIGEST-VALUE", &key][..], &["PEXPIRETIME", &key]];
            let replies = requests.map(|request| format!("{:?}", client.query(request).unwrap()));
            digests.insert((database, key), replies);
        }
    }
    digests
}

/// Loads a file into `program`, and checks that it equals the sample data written directly.
#[track_caller]
fn assert_holds_samples(program: &'static str, file: &Path, with_field_expiry: bool) -> Source {
    let (loaded, reference) = (Source::load(program, file), Source::start(program));
    let (mut client, mut expected) = (loaded.connect(), reference.connect());
    fill(&mut expected, with_field_expiry);
    assert_eq!(digests(&loaded), digests(&reference), "{program}");
    // The digests omit these.
    let mut lines = vec![
        "FCALL sample_echo 0 x",
        "XINFO GROUPS stream:groups",
        "XINFO GROUPS stream:empty",
        "XPENDING stream:groups workers",
        "XADD stream:drained 7-* f v",
    ];
    if with_field_expiry {
        lines.push("HPEXPIRETIME hash:expiring-listpack FIELDS 3 a b c");
        lines.push("HPEXPIRETIME hash:expiring-hashtable FIELDS 4 f1 f2 f3 f700");
    }
    for line in lines {
        assert_eq!(client.call(line), expected.call(line), "{program}: {line}");
    }
    let claimed = client.call("XPENDING stream:groups workers 1-1 1-1 1");
    assert!(claimed.starts_with("[[\"1-1\" \"bob\" ") && claimed.ends_with(" 4]]"), "{claimed}");
    loaded
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn real_servers_load_every_type_and_encoding() {
    let (cluster, dir) = (Cluster::start(), TempDir::new().unwrap());
    let (mut client, fetched) = (cluster.connect(1), dir.path().join("fetched.rdb"));
    fill(&mut client, false);
    // The sample consumer `idle` has never been active, which Redis 7.0 cannot record.
    let file = export(&cluster, &dir, &[]);
    for program in [REDIS_7, REDIS_8, VALKEY] {
        assert_holds_samples(program, &file, false);
    }
    let file = export(&cluster, &dir, &["--target", "valkey-8"]);
    for program in [REDIS_8, VALKEY] {
        let loaded = assert_holds_samples(program, &file, false);
        let consumers = loaded.connect().call("XINFO CONSUMERS stream:groups workers");
        assert!(consumers.contains("\"inactive\" -1"), "{consumers}");
    }
    assert!(fetch(cluster.ports(2).client, "--rdb", &fetched));
    for program in [REDIS_7, VALKEY] {
        assert_holds_samples(program, &fetched, false);
    }

    run_all(&mut client, &["FLUSHALL", "FUNCTION FLUSH"]);
    fill(&mut client, true);
    assert_holds_samples(REDIS_8, &export(&cluster, &dir, &["--target", "redis-7.4"]), true);
    assert_holds_samples(VALKEY, &export(&cluster, &dir, &["--target", "valkey-9"]), true);
    assert!(fetch(cluster.ports(3).client, "--rdb", &fetched));
    assert_holds_samples(REDIS_8, &fetched, true);
    let lossy = Source::load(REDIS_7, &export(&cluster, &dir, &["--accept-loss"]));
    assert_eq!(lossy.connect().call("HLEN hash:expiring-hashtable"), "1500");

    // Servers disagree about the listpack entries of these sizes.
    run_all(&mut client, &["FLUSHALL", "CONFIG SET hash-max-listpack-value 20000"]);
    run_all(&mut client, &["CONFIG SET zset-max-listpack-value 20000"]);
    let (short, long) = ("x".repeat(16_378), "y".repeat(2_097_146));
    let mut assert_moves = |write: &[&str], read: &str, moves: &[(&str, &'static str)]| {
        client.query(write).unwrap();
        for (target, program) in moves {
            let loaded = Source::load(program, &export(&cluster, &dir, &["--target", target]));
            assert!(loaded.connect().call(read) == client.call(read), "{program}: {read}");
        }
    };
    let all = [REDIS_7, REDIS_8, VALKEY].map(|program| ("redis-7.0", program));
    assert_moves(&["HSET", "h", "f", &short], "HGETALL h", &all);
    assert_moves(&["ZADD", "z", "1", &short, "2", "b"], "ZRANGE z 0 -1 WITHSCORES", &all);
    assert_moves(&["RPUSH", "l", "1", &short, &long, "b"], "LRANGE l 0 -1", &all);
    let own = [("redis-7.0", REDIS_7), ("redis-8.8", REDIS_8), ("valkey-9.1", VALKEY)];
    assert_moves(&["XADD", "s", "1-1", &short, &long], "XRANGE s - +", &own);
    let refused = fetched.with_file_name("refused.rdb");
    let (code, _, err) = admin(&cluster, &["export", "--accept-loss", refused.to_str().unwrap()]);
    assert!(code == Some(1) && err.contains("with --target\n") && !refused.exists(), "{err}");
    assert!(err.contains("(\"s\" in table 0): Redis 8.8, Valkey 9.1 and later crash"), "{err}");
    // Without a target, each server either reads the stream or rejects it.
    run_all(&mut client, &["XGROUP CREATE s g 0", "XREADGROUP GROUP g c STREAMS s >"]);
    let mut assert_reads = |server: &mut Client| {
        for read in ["XRANGE s - +", "XREVRANGE s + -", "XPENDING s g"] {
            assert!(server.call(read) == client.call(read), "{read}");
        }
    };
    assert!(fetch(cluster.ports(1).client, "--rdb", &fetched));
    assert_reads(&mut Source::load(REDIS_8, &fetched).connect());
    let connect =
        |port| redis::Client::open(("127.0.0.1", port)).unwrap().get_connection().unwrap();
    let payload: Vec<u8> =
        redis::cmd("DUMP").arg("s").query(&mut connect(cluster.ports(1).client)).unwrap();
    let restore = |port| {
        redis::cmd("RESTORE").arg(("s", 0, &payload, "REPLACE")).query::<()>(&mut connect(port))
    };
    restore(cluster.ports(1).client).unwrap();
    for program in [REDIS_7, REDIS_8, VALKEY] {
        let source = Source::start(program);
        let restored = restore(source.port);
        assert_eq!(restored.is_ok(), program == REDIS_8, "{program}: {restored:?}");
        if restored.is_ok() {
            assert_reads(&mut source.connect());
        }
    }

    assert!(fetch(cluster.ports(1).client, "--functions-rdb", &fetched));
    let functions = Source::load(REDIS_7, &fetched);
    assert_eq!(functions.connect().call("FCALL sample_echo 0 x"), "\"x\"");
    assert_eq!(functions.connect().call("DBSIZE"), "0");

    // A replica keeps its own data, and reports that it does not follow the cluster.
    let mut replica = lossy.connect();
    let keys = replica.call("DBSIZE");
    assert_eq!(replica.call(&format!("REPLICAOF 127.0.0.1 {}", cluster.ports(1).client)), "OK");
    eventually("the replica logs the refusal of SYNC", TIMEOUT, || {
        lossy.log().contains("SYNC needs REPLCONF rdb-only").then_some(())
    });
    assert!(replica.call("INFO replication").contains("master_link_status:down"));
    assert_eq!(replica.call("DBSIZE"), keys);
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn files_of_real_servers_survive_import_and_export() {
    let (cluster, dir) = (Cluster::start(), TempDir::new().unwrap());
    let import = |file: &Path| {
        run_all(&mut cluster.connect(1), &["FLUSHALL", "FUNCTION FLUSH"]);
        admin_ok(&cluster, &["import", file.to_str().unwrap()]);
    };
    // Neither of the newer servers can load the other's files.
    let moves = [
        (REDIS_7, "redis-7.0", REDIS_7),
        (REDIS_8, "valkey-9", VALKEY),
        (VALKEY, "redis-7.4", REDIS_8),
    ];
    for (from, target, to) in moves {
        let source = Source::start(from);
        source.fill();
        import(&source.save());
        // The second pass checks that an export can be imported.
        import(&export(&cluster, &dir, &["--target", target]));
        assert_holds_samples(to, &export(&cluster, &dir, &["--target", target]), from != REDIS_7);
    }
}

#[test]
#[ignore = "needs redis-server and redis-cli: run .ci/run processes"]
fn export_is_one_moment_of_strong_tables_and_merges_eventual_replicas() {
    let (cluster, dir) = (start_with_tables(), TempDir::new().unwrap());
    let (mut client, fetched) = (cluster.connect(1), dir.path().join("fetched.rdb"));
    let accounts: Vec<String> = (0..40).map(|n| format!("account{n}")).collect();
    client.mset_all(&accounts, "0").unwrap();
    let expiring = format!("SET expiring soon PXAT {EXPIRY}");
    run_all(&mut client, &["SELECT 1", "SET gone 1", "DEL gone", &expiring]);
    run_all(&mut client, &["SELECT 2", "SADD set a b", "HSET hash f 1", "INCRBY n 5", "SELECT 3"]);
    run_all(&mut cluster.connect(2), &["SELECT 2", "INCRBY n 2"]);
    for value in ["first", "last"] {
        client.query(&["V.SET", "latest", "", value]).unwrap();
    }
    let (stop, transfers) = (AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(&stop);
        for id in cluster.ids() {
            let (mut client, stop, transfers) = (cluster.connect(id), &stop, &transfers);
            scope.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let n = transfers.fetch_add(1, Ordering::Relaxed);
                    let from = format!("DECRBY account{} {n}", n % 40);
                    let to = format!("INCRBY account{} {n}", (n * 7 + 1) % 40);
                    client.pipeline(&["MULTI".into(), from, to, "EXEC".into()]);
                }
            });
        }
        for round in 0..6 {
            let due = transfers.load(Ordering::Relaxed) + 20;
            eventually("more transfers", TIMEOUT, || {
                (transfers.load(Ordering::Relaxed) > due).then_some(())
            });
            let file = match round % 2 {
                0 => export(&cluster, &dir, &[]),
                _ => {
                    assert!(fetch(cluster.ports(1 + round / 2).client, "--rdb", &fetched));
                    fetched.clone()
                }
            };
            let loaded = Source::load(REDIS_7, &file);
            let mut client = loaded.connect();
            let balances = client.mget(&accounts).unwrap().into_iter();
            let balances: Vec<i64> = balances.map(|one| one.unwrap().parse().unwrap()).collect();
            assert!(balances.iter().any(|one| *one != 0));
            assert_eq!(balances.iter().sum::<i64>(), 0, "round {round}");
            let lines = "SELECT 1,KEYS *,PEXPIRETIME expiring,SELECT 2,SORT set ALPHA,HGETALL hash,\
                 GET n,SELECT 3,GET latest";
            let lines: Vec<String> = lines.split(',').map(String::from).collect();
            assert_eq!(
                client.pipeline(&lines).join(" "),
                format!(r#"OK ["expiring"] {EXPIRY} OK ["a" "b"] ["f" "1"] "7" OK "last""#)
            );
        }
    });
    run_all(&mut client, &["SELECT 1"]);
    client.query(&["V.SET", "expiring", "", "concurrent"]).unwrap();
    assert!(!fetch(cluster.ports(1).client, "--rdb", &fetched), "siblings make redis-cli fail");
    let loaded = Source::load(REDIS_7, &export(&cluster, &dir, &["--accept-loss"]));
    let lines = ["SELECT 1", "GET expiring"].map(String::from);
    assert_eq!(loaded.connect().pipeline(&lines), ["OK", "\"concurrent\""]);
}

#[test]
fn incomplete_exports_fail_visibly() {
    let (mut cluster, dir) = (start_with_tables(), TempDir::new().unwrap());
    let (mut client, port) = (cluster.connect(1), cluster.ports(1).client);
    let file = dir.path().join("export.rdb");
    let refusal = |cluster: &Cluster, options: &[&str]| {
        let (code, _, err) =
            admin(cluster, &[&["export", file.to_str().unwrap()], options].concat());
        assert_eq!(code, Some(1), "{err}");
        err
    };

    // Harmless metadata and suspect libraries get only a note.
    run_all(
        &mut client,
        &["XGROUP CREATE jobs all 0 MKSTREAM", "XGROUP CREATECONSUMER jobs all a"],
    );
    let library = "#!lua name=lib\nserver.register_function('f', function() end)";
    client.query(&["FUNCTION", "LOAD", library]).unwrap();
    let (code, _, err) = admin(&cluster, &["export", file.to_str().unwrap()]);
    assert!(err.contains("Lua API in 1 library (\"#!lua name=lib\")"), "{err}");
    assert!(code == Some(0) && err.contains("note: redis-7.0 cannot represent the times"), "{err}");
    fs::remove_file(&file).unwrap();

    // Data is not lost without consent, and no file remains.
    run_all(
        &mut client,
        &["HSET session token 1", "HEXPIRE session 9999 FIELDS 1 token", "SELECT 1"],
    );
    for value in ["bread", "milk"] {
        client.query(&["V.SET", "cart", "", value]).unwrap();
    }
    let err = refusal(&cluster, &[]);
    assert!(err.contains("hash fields in 1 key (\"session\" in table 0)"), "{err}");
    assert!(err.contains("concurrent values in 1 key (\"cart\" in table 1)"), "{err}");
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    run_all(&mut client, &["REPLCONF capa eof rdb-only 1"]);
    assert!(client.call("SYNC").starts_with("-ERR an RDB file cannot represent concurrent values"));
    run_all(&mut client, &["RESET", "SELECT 1"]);
    cluster.wait_log(1, &["export to client", "\"cart\" in table 1"]);
    export(&cluster, &dir, &["--target", "valkey-9", "--skip-tables", "1"]);
    assert!(fs::read(&file).unwrap().starts_with(b"VALKEY080"));
    assert!(refusal(&cluster, &["--accept-loss"]).contains("use --force"));
    run_all(&mut client, &["SET cart both", "SELECT 0"]);
    assert!(finish_sync(begin_sync(port)).unwrap().starts_with(b"REDIS0010"));

    assert!(client.call("BGSAVE").contains("durability none (4) cannot be saved"));

    // Replicas are refused, and so are users who may not read every key.
    for line in ["SYNC", "PSYNC ? -1", "REPLCONF listening-port 1"] {
        assert!(client.call(line).contains("a Redis replica cannot follow"), "{line}");
    }
    run_all(&mut client, &["ACL SETUSER partial on >secret ~some:* +@all"]);
    let mut stream = dial(port);
    stream
        .write_all(b"AUTH partial secret\r\nREPLCONF capa eof rdb-only 1\r\nSYNC\r\nQUIT\r\n")
        .unwrap();
    assert!(read_to_end(&mut stream).starts_with("+OK\r\n+OK\r\n-ERR An export denied"));

    // A client that does not read holds its export back, so the export is still running when the
    // node with some of its snapshots dies. The values are too random to compress.
    let mut rng = SeededRng::new(1);
    let mut digit = || char::from(b'0' + rng.below(64) as u8);
    let value: String = (0..200_000).map(|_| digit()).collect();
    for n in 0..120 {
        client.query(&["SET", &format!("key{n}"), &value]).unwrap();
    }
    let stalled = begin_sync(port);
    run_all(&mut client, &["REPLCONF capa eof rdb-only 1"]);
    assert!(client.call("SYNC").starts_with("-TRYAGAIN another backup"));
    cluster.kill(2);
    assert_eq!(finish_sync(stalled), None);
}

#[test]
fn wall_clocks_that_are_ahead_do_not_remove_live_keys() {
    let Some(cluster) = Cluster::start_with_clocks([0; 3], "") else { return };
    let dir = TempDir::new().unwrap();
    run_all(&mut cluster.connect(1), &["SET session 1 EX 3600"]);
    for id in cluster.ids() {
        cluster.set_clock(id, Clock { wall: 86_400_000, ..Clock::default() });
    }
    let has_key = |file: &[u8]| file.windows(7).any(|bytes| bytes == b"session");
    assert!(has_key(&fs::read(export(&cluster, &dir, &[])).unwrap()));
    assert!(has_key(&finish_sync(begin_sync(cluster.ports(1).client)).unwrap()));
}

#[test]
fn standalone_server_is_exported_through_its_client_port() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    let (port_text, file) = (port.to_string(), dir.path().join("export.rdb"));
    let args = ["server", "--port", &port_text, "--dir", dir.path().to_str().unwrap()];
    let _server = Process::start(&args, &dir.path().join("log"));
    eventually("the server accepts a write", TIMEOUT, || {
        Client::connect(port, Protocol::Resp2).ok()?.query(&["SET", "key", "value"]).ok()
    });
    let (code, out, err) = run(&[
        "admin",
        "--url",
        &format!("redis://127.0.0.1:{port}"),
        "export",
        file.to_str().unwrap(),
    ]);
    assert!(code == Some(0) && out.starts_with("exported 1 keys"), "{out}{err}");
}

#[test]
fn save_syncs_the_log_and_advances_lastsave() {
    let mut cluster = Cluster::new(1);
    let interval =
        cluster.yaml(cluster.name(), 2).replace("durability: sync", "durability: interval");
    cluster.write("cluster.yaml", &interval);
    cluster.start_all();
    // The two connections are served by different threads.
    let (mut client, mut other) = (cluster.connect(1), cluster.connect(1));
    let mut last: u64 = other.call("LASTSAVE").parse().unwrap();
    for (line, reply) in [("SAVE", "OK"), ("BGSAVE SCHEDULE", "Background saving started")] {
        assert_eq!(client.call("SET key value"), "OK");
        assert_eq!(client.call(line), reply);
        let saved = other.call("LASTSAVE").parse().unwrap();
        assert!(saved > last, "{saved} after {last}");
        last = saved;
        let info = other.call("INFO persistence");
        assert!(info.contains(&format!("rdb_last_save_time:{saved}")), "{info}");
    }
    assert_eq!(client.call("BGSAVE now"), "-ERR syntax error");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn exports_succeed_during_splits_and_merges() {
    let (cluster, dir) = (Cluster::start_elastic(""), TempDir::new().unwrap());
    assert_eq!(cluster.connect(1).call("MSET a 1 b 2 c 3"), "OK");
    let changes = std::thread::spawn(cluster.repartitioner());
    while !changes.is_finished() {
        assert!(fetch(cluster.ports(2).client, "--rdb", &dir.path().join("fetched.rdb")));
        export(&cluster, &dir, &[]);
    }
    changes.join().expect("the splits and merges succeed");
}

/// The reference servers have no modules, so a second cluster takes their place.
#[test]
#[ignore = "starts two clusters: run .ci/run processes"]
fn documents_and_filters_are_exported_and_imported() {
    let (first, second, dir) = (Cluster::start(), Cluster::start(), TempDir::new().unwrap());
    let items = Vec::from_iter((0..3_000).map(|number| number.to_string())).join(" ");
    let lines = [
        r#"JSON.SET small $ {"z":1,"a":1.0}"#.into(),
        format!("JSON.SET large $ [{}0]", r#"{"id":7,"name":"ann"},"#.repeat(100_000)),
        format!("BF.MADD grown {items}"),
        "BF.RESERVE wide 0.001 2000000".into(),
        format!("BF.MADD wide {items}"),
    ];
    let mut client = first.connect(1);
    lines.iter().for_each(|line| assert!(!client.call(line).starts_with('-')));
    admin_ok(&second, &["import", export(&first, &dir, &[]).to_str().unwrap()]);
    let mut other = second.connect(2);
    for key in ["small", "large", "grown", "wide"] {
        let [own, imported] =
            [&mut client, &mut other].map(|one| one.query(&["DUMP", key]).unwrap());
        assert!(own == imported && own != redis::Value::Nil, "{key}");
    }
    assert_eq!(other.call("JSON.TYPE small $.*"), r#"["integer" "number"]"#);
    assert_eq!(other.call(&format!("BF.MEXISTS grown {items}")).matches('1').count(), 3_000);
}
