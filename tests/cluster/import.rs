//! `admin import`, with handwritten RDB files and with those of real servers.

use crate::harness::{
    Client, Cluster, Process, Protocol, TIMEOUT, eventually, free_port, run, show,
};
use crate::operations::{admin, admin_ok};
use crate::sources::{EXPIRY, OTHER_DATABASE, PROGRAMS, REDIS_7, REDIS_8, Source, fill_cluster};
use redis::Value;
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use tempfile::TempDir;

/// A low limit for arguments, which makes the import write most collections in parts.
const SMALL_PARTS: &str = "limits: { value: 4KiB, key: 1KiB }\n";

/// A builder of RDB files without a checksum.
struct Rdb(Vec<u8>);

impl Rdb {
    fn new() -> Rdb {
        Rdb(b"REDIS0009".to_vec())
    }

    fn raw(&mut self, bytes: &[u8]) -> &mut Rdb {
        self.0.extend_from_slice(bytes);
        self
    }

    fn length(&mut self, length: usize) -> &mut Rdb {
        self.raw(&[0x80]).raw(&(length as u32).to_be_bytes())
    }

    fn text(&mut self, text: &str) -> &mut Rdb {
        self.length(text.len()).raw(text.as_bytes())
    }

    fn select(&mut self, db: usize) -> &mut Rdb {
        self.raw(&[0xfe]).length(db)
    }

    fn expiry(&mut self, moment: u64) -> &mut Rdb {
        self.raw(&[0xfc]).raw(&moment.to_le_bytes())
    }

    fn string(&mut self, key: &str, value: &str) -> &mut Rdb {
        self.raw(&[0]).text(key).text(value)
    }

    /// Adds a list (type 1) or a set (type 2) of the numbers below `length`.
    fn numbers(&mut self, code: u8, key: &str, length: usize) -> &mut Rdb {
        self.raw(&[code]).text(key).length(length);
        (0..length).fold(self, |rdb, number| rdb.text(&number.to_string()))
    }

    /// Adds a value of the module type `vectorset`.
    fn module(&mut self, key: &str) -> &mut Rdb {
        self.raw(&[7]).text(key).raw(b"\x81\xbd\xe7-\xa2\xbb\x1e\xb4\x00\x02\x02\x05\x01a\x00")
    }

    /// Ends the file, writes it, and returns its path.
    fn save(&mut self, dir: &Path, name: &str) -> String {
        fs::write(dir.join(name), &self.raw(&[0xff]).raw(&[0; 8]).0).unwrap();
        dir.join(name).to_str().unwrap().to_owned()
    }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}

/// Runs an import that must fail, and returns its output.
#[track_caller]
fn import_fails(cluster: &Cluster, args: &[&str]) -> String {
    let (code, out, err) = admin(cluster, &[&["import"], args].concat());
    assert_eq!(code, Some(1), "{args:?}: {out}{err}");
    out + &err
}

/// Returns the keys of a database, each with its expiry time and value as read commands show them.
fn contents(client: &mut Client, db: u8, with_field_expiry: bool) -> BTreeMap<String, String> {
    client.call(&format!("SELECT {db}"));
    let mut contents = BTreeMap::new();
    for key in elements(client, "KEYS *") {
        let key = key.trim_matches('"');
        let mut value = match client.call(&format!("TYPE {key}")).as_str() {
            "string" => vec![client.call(&format!("GET {key}"))],
            "list" => vec![client.call(&format!("LRANGE {key} 0 -1"))],
            "set" => elements(client, &format!("SMEMBERS {key}")),
            "hash" => describe_hash(client, key, with_field_expiry),
            "zset" => {
                // Versions differ in how they print a score.
                let rows = elements(client, &format!("ZRANGE {key} 0 -1 WITHSCORES"));
                let score = |text: &str| text.trim_matches('"').parse::<f64>().unwrap();
                vec![rows.chunks(2).map(|row| format!("{} {} ", row[0], score(&row[1]))).collect()]
            }
            "stream" => describe_stream(client, key),
            // The name of a binary key has been escaped, so only the name is compared.
            _ => Vec::new(),
        };
        value.sort();
        let expires = client.call(&format!("PEXPIRETIME {key}"));
        contents.insert(key.to_owned(), format!("{expires} {value:?}"));
    }
    contents
}

fn array(client: &mut Client, line: &str) -> Vec<Value> {
    match client.query(&line.split(' ').collect::<Vec<_>>()) {
        Ok(Value::Array(values)) => values,
        other => panic!("{line:.100}: {other:?}"),
    }
}

fn elements(client: &mut Client, line: &str) -> Vec<String> {
    array(client, line).into_iter().map(|value| show(&Ok(value))).collect()
}

fn describe_hash(client: &mut Client, key: &str, with_field_expiry: bool) -> Vec<String> {
    let rows = elements(client, &format!("HGETALL {key}"));
    let fields: Vec<&str> = rows.iter().step_by(2).map(|field| field.trim_matches('"')).collect();
    let line = format!("HPEXPIRETIME {key} FIELDS {} {}", fields.len(), fields.join(" "));
    let times = if with_field_expiry { elements(client, &line) } else { Vec::new() };
    rows.chunks(2).enumerate().map(|(at, row)| format!("{row:?} {:?}", times.get(at))).collect()
}

/// Returns the fields of `XINFO STREAM FULL` that all versions report, at every level.
fn describe_stream(client: &mut Client, key: &str) -> Vec<String> {
    fn collect(path: &str, map: &[Value], lines: &mut Vec<String>) {
        const SHARED: &str = "length last-generated-id max-deleted-entry-id entries-added entries \
                              last-delivered-id entries-read pending seen-time";
        let path = format!("{path} {}", show(&Ok(map[1].clone())));
        for pair in map.chunks(2) {
            match (show(&Ok(pair[0].clone())).trim_matches('"'), &pair[1]) {
                ("groups" | "consumers", Value::Array(maps)) => {
                    for map in maps {
                        collect(&path, map.as_sequence().unwrap(), lines);
                    }
                }
                (name, value) if SHARED.split(' ').any(|shared| shared == name) => {
                    lines.push(format!("{path} {name} {}", show(&Ok(value.clone()))));
                }
                _ => {}
            }
        }
    }
    let mut lines = Vec::new();
    collect("", &array(client, &format!("XINFO STREAM {key} FULL COUNT 0")), &mut lines);
    lines
}

#[track_caller]
fn assert_same(found: &BTreeMap<String, String>, expected: &BTreeMap<String, String>) {
    assert_eq!(found.keys().collect::<Vec<_>>(), expected.keys().collect::<Vec<_>>());
    for (key, value) in expected {
        assert!(found[key] == *value, "{key}:\n{:.3000}\nexpected:\n{value:.3000}", found[key]);
    }
}

#[test]
fn import_checks_files_and_tables_before_it_writes() {
    let eventual = "tables: [{ index: 9, mode: eventual, replicas: 3, durability: interval }]\n";
    let (cluster, dir) =
        (Cluster::start_with(&[SMALL_PARTS, eventual].concat()), TempDir::new().unwrap());
    let (mut client, dir) = (cluster.connect(1), dir.path());
    let mut rdb = Rdb::new();
    rdb.string("user:1", "ann").expiry(EXPIRY).numbers(1, "queue", 2_000).numbers(2, "set", 900);
    rdb.expiry(1_000).string("old", "x").string("long", &"0123456789".repeat(1_500));
    rdb.module("vectors").string(&"k".repeat(2_000), "v").select(20).string("far", "away");
    let file = rdb.save(dir, "mixed.rdb");

    let report = import_fails(&cluster, &[&file, "--dry-run"]);
    let listed = ["\"vectors\"", "module type vectorset", "key of 2000 bytes", "--map-db 20:TO"];
    assert_contains(&report, &listed);
    assert_contains(&report, &["list              1 keys", "memory needed", "no checksum"]);
    assert_contains(
        &import_fails(&cluster, &[&file]),
        &[listed[0], listed[1], "nothing was written"],
    );
    let skip = [&file, "--skip-unsupported", "--map-db", "20:9"];
    let bytes = fs::read(&file).unwrap();
    for (content, error) in [
        (bytes[..5_000].to_vec(), "unexpected end at byte 5000"),
        ([&bytes[..bytes.len() - 1], &[1]].concat(), "wrong checksum at byte"),
        ([&bytes[..], b"*1\r\n$4\r\nPING\r\n"].concat(), "append-only file"),
    ] {
        let broken = dir.join("broken.rdb");
        fs::write(&broken, content).unwrap();
        let args = [&skip[..], &[broken.to_str().unwrap()]].concat();
        assert_contains(&import_fails(&cluster, &args), &["broken.rdb", error]);
    }
    let twice = Rdb::new().raw(&[2]).text("s").length(2).text("a").text("a").save(dir, "twice.rdb");
    assert_contains(&import_fails(&cluster, &[&twice]), &["repeats a member", "before byte 33"]);
    let eventual = import_fails(&cluster, &[&file, "--map-db", "0:9"]);
    assert_contains(&eventual, &["\"queue\"", "eventual"]);
    assert_eq!(client.call("DBSIZE"), "0");

    let import = [&["import"], &skip[..]].concat();
    let output = admin_ok(&cluster, &import);
    assert_contains(
        &output,
        &["skipped key \"vectors\"", "cannot be stored: 2", "imported 6 keys"],
    );
    let reads = ["LLEN queue", "LINDEX queue 1234", "PEXPIRETIME queue", "SCARD set", "EXISTS old"];
    let replies = ["2000", "\"1234\"", &EXPIRY.to_string(), "900", "0"];
    assert_eq!(client.pipeline(&reads.map(String::from)), replies);
    let imported = contents(&mut client, 0, true);
    assert_contains(&imported["long"], &[&"0123456789".repeat(1_500)]);
    client.call("SELECT 9");
    eventually("the eventual key", TIMEOUT, || {
        (client.call("GET far") == "\"away\"").then_some(())
    });

    // A repeated import needs --replace, and then undoes all changes to the file's keys.
    let changes =
        ["SELECT 0", "LPOP queue 700", "SADD set extra", "APPEND long x", "SET user:1 bob"];
    client.pipeline(&changes.map(String::from));
    assert_contains(&import_fails(&cluster, &skip), &["table 0 already holds 4 keys", "--replace"]);
    admin_ok(&cluster, &[&import[..], &["--replace"]].concat());
    assert_same(&contents(&mut client, 0, true), &imported);

    // A key that is in two files stops the import, until the operator accepts the later one.
    let other = Rdb::new().string("user:2", "cy").string("user:1", "di").save(dir, "other.rdb");
    let both = [&file, &other, "--db", "0", "--map-db", "0:3", "--match", "user:*"];
    let stopped = import_fails(&cluster, &both);
    assert_contains(&stopped, &["other.rdb", "\"user:1\": the key already exists"]);
    let from = stopped.trim_end().rsplit(' ').next().unwrap();
    admin_ok(&cluster, &[&["import", "--from", from], &both[..]].concat());
    client.call("SELECT 3");
    assert_eq!(
        [client.call("MGET user:1 user:2"), client.call("DBSIZE")],
        ["[\"di\" \"cy\"]", "2"]
    );
}

#[test]
fn import_survives_the_loss_of_a_node_and_can_be_repeated_after_a_kill() {
    const KEYS: usize = 9_000;
    const ELEMENTS: usize = 2_000;
    let (mut cluster, dir) = (Cluster::start_with(SMALL_PARTS), TempDir::new().unwrap());
    let mut rdb = Rdb::new();
    for key in 0..KEYS {
        match key % 3_000 {
            0 => rdb.numbers(1, &format!("key{key}"), ELEMENTS),
            _ => rdb.string(&format!("key{key}"), "value"),
        };
    }
    let (file, log) = (rdb.save(dir.path(), "dump.rdb"), dir.path().join("log"));
    let config = cluster.write("unused", "").with_file_name("cluster.yaml");
    let import = ["admin", "--config", config.to_str().unwrap(), "import", &file];
    let mut client = cluster.connect(1);
    let wait_for_keys = |client: &mut Client| {
        let has_keys = || client.call("DBSIZE").parse::<u64>().ok().filter(|keys| *keys > 0);
        eventually("the import has started", TIMEOUT, has_keys);
    };
    let list = (0..ELEMENTS).map(|number| format!("\"{number}\"")).collect::<Vec<_>>();
    let check = |client: &mut Client| {
        assert_eq!(client.call("DBSIZE"), KEYS.to_string());
        for key in (0..KEYS).step_by(3_000) {
            assert!(elements(client, &format!("LRANGE key{key} 0 -1")) == list, "key{key}");
        }
    };

    let mut killed = Process::start(&import, &log);
    wait_for_keys(&mut client);
    killed.kill();
    admin_ok(&cluster, &["import", &file, "--replace"]);
    check(&mut client);

    client.call("SELECT 1");
    let mut process = Process::start(&[&import[..], &["--map-db", "0:1"]].concat(), &log);
    wait_for_keys(&mut client);
    cluster.kill(2);
    let status = eventually("the import ends", 4 * TIMEOUT, || process.exit_status());
    assert!(status.success(), "{}", fs::read_to_string(&log).unwrap());
    cluster.wait_for_leaders(1);
    check(&mut client);
}

#[test]
fn writes_that_a_paused_node_holds_cannot_undo_changes_made_after_the_import() {
    const KEYS: usize = 30_000;
    let (mut cluster, dir) = (Cluster::new(3), TempDir::new().unwrap());
    // With few partitions, each connection carries several batches.
    cluster.write("cluster.yaml", &cluster.yaml(cluster.name(), 3));
    cluster.start_all();
    let keys: Vec<String> = (0..KEYS).map(|key| format!("key{key}")).collect();
    let mut rdb = Rdb::new();
    keys.iter().fold(&mut rdb, |rdb, key| rdb.string(key, "old"));
    let (file, log) = (rdb.save(dir.path(), "dump.rdb"), dir.path().join("log"));
    let config = cluster.write("unused", "").with_file_name("cluster.yaml");
    let config = config.to_str().unwrap();
    let import =
        ["admin", "--yes", "--config", config, "import", &file, "--replace", "--timeout", "30s"];
    let (mut client, mut process) = (cluster.connect(1), Process::start(&import, &log));
    eventually("the import has started", TIMEOUT, || {
        client.call("DBSIZE").parse::<usize>().ok().filter(|keys| *keys > KEYS / 6)
    });
    // Let the nodes finish their batches, so that the next ones wait in node 3's socket.
    process.signal("STOP");
    let mut before = String::new();
    eventually("the nodes are idle", TIMEOUT, || {
        let keys = client.call("DBSIZE");
        (std::mem::replace(&mut before, keys.clone()) == keys).then_some(())
    });
    cluster.pause(3);
    process.signal("CONT");
    let status = eventually("the import ends", 8 * TIMEOUT, || process.exit_status());
    assert!(status.success(), "{}", fs::read_to_string(&log).unwrap());
    assert_eq!(client.call("DBSIZE"), KEYS.to_string());

    assert_eq!(client.call("FLUSHALL"), "OK");
    let overwritten: Vec<&String> = keys.iter().step_by(2).collect();
    overwritten.chunks(1_000).for_each(|keys| client.mset_all(keys, "new").unwrap());
    cluster.resume(3);
    cluster.wait_ready(3);
    let mut resumed = cluster.connect(3);
    eventually("node 3 has finished the import's connections", TIMEOUT, || {
        resumed.call("INFO clients").contains("connected_clients:1\\r").then_some(())
    });
    cluster.wait_for_leaders(1);
    let values = keys
        .chunks(1_000)
        .flat_map(|keys| eventually("the keys are readable", TIMEOUT, || client.mget(keys).ok()));
    let expected = [Some("new".to_owned()), None].into_iter().cycle();
    assert_eq!(values.zip(expected).filter(|(value, expected)| value != expected).count(), 0);
}

#[test]
fn import_needs_and_fences_only_the_storage_classes_that_it_writes() {
    let tables = "tables: [{ index: 1, replicas: 1 }, { index: 2, durability: interval }]\n";
    let (mut cluster, dir) = (Cluster::start_with(tables), TempDir::new().unwrap());
    let file = Rdb::new().string("a", "0").select(2).string("b", "2").save(dir.path(), "dump.rdb");
    cluster.kill(3);
    admin_ok(&cluster, &["import", &file]);
    // A resumed import revokes the writes of its predecessor, even if it has nothing left to write.
    admin_ok(&cluster, &["import", &file, "--from", "2"]);
    let mut client = cluster.connect(1);
    for (table, key) in [(0, "a"), (2, "b")] {
        client.call(&format!("SELECT {table}"));
        assert_contains(&client.call(&format!("FENCED 3 SET {key} late")), &["REVOKED"]);
        assert_eq!(client.call(&format!("GET {key}")), format!("\"{table}\""));
    }
}

#[test]
fn fence_only_rises_and_survives_a_flush_and_a_restart() {
    let mut cluster = Cluster::start();
    let mut client = cluster.connect(1);
    for (line, reply) in [
        ("FENCED 1 SET k v", "REVOKED"),
        ("CLUSTER FENCE 0", "invalid epoch"),
        ("CLUSTER FENCE 9223372036854775807", "must not exceed"),
        ("CLUSTER FENCE 9223372036854775000", "must not exceed"),
        ("CLUSTER FENCE 5", "OK"),
        ("CLUSTER FENCE 4", "OK"),
        ("FLUSHALL", "OK"),
        ("FENCED 4 SET k v", "REVOKED"),
        ("FENCED 5 SET k v GET", "FENCED expects"),
        ("FENCED 5 RENAME k v", "FENCED expects"),
        ("FENCED 5 SETRANGE k 1", "FENCED expects"),
        ("CONFIG SET notify-keyspace-events KA", "OK"),
        ("FENCED 5 SET k v", "OK"),
        ("FENCED-ADD 4 new v", "REVOKED"),
        ("FENCED-ADD 5 new v", "OK"),
        ("FENCED-ADD 5 new w", "nil"),
        ("FENCED-MSET 4 {m}a 1 {m}b 2", "REVOKED"),
        ("FENCED-MSET 5 {m}a 1 {m}b 2", "OK"),
        ("DEL {m}a {m}b", "2"),
        ("FENCED 6 SETRANGE k 2 w", "evicted or changed"),
        ("FENCED 6 SETRANGE evicted 1 w", "evicted or changed"),
        ("FENCED 6 SETRANGE k 1 w", "2"),
        ("CLUSTER FENCE 7", "OK"),
        ("FENCED 6 PEXPIREAT k 1", "REVOKED"),
    ] {
        assert_contains(&client.call(line), &[reply]);
    }
    cluster.ids().for_each(|id| cluster.kill(id));
    cluster.start_all();
    let mut client = cluster.connect(1);
    assert_contains(&client.call("FENCED 6 SET k late"), &["REVOKED"]);
    assert_eq!(client.call("FENCED 7 SETRANGE k 2 x"), "3");
}

#[test]
fn source_with_an_unknown_issuer_names_the_option_for_its_authority() {
    const TOKEN: &str = "a-token-that-is-long-enough";
    let mut cluster = Cluster::new(3);
    let yaml = cluster.yaml(cluster.name(), 1);
    let file = cluster.write("cluster.yaml", &yaml);
    let [own, other] = ["own", "other"].map(|name| file.with_file_name(name));
    for dir in [&own, &other] {
        let made = run(&["certs", dir.to_str().unwrap(), "--config", file.to_str().unwrap()]);
        assert_eq!(made.0, Some(0), "{made:?}");
    }
    let tls = "clients: optional, client_certificates: false, http: false";
    cluster.write(
        "cluster.yaml",
        &format!("{yaml}tls: {{ dir: {own:?}, {tls} }}\nhttp_token: {TOKEN}\n"),
    );
    cluster.start_all();
    let url = format!("rediss://127.0.0.1:{}", cluster.ports(1).client);
    let ca = other.join("ca.crt");
    let (_, _, err) = admin(&cluster, &["copy", &url, "--source-cacert", ca.to_str().unwrap()]);
    assert_contains(&err, &["invalid peer certificate", "as --source-cacert"]);
}

#[test]
fn standalone_server_explains_how_to_import_the_file_in_its_directory() {
    let (dir, port) = (TempDir::new().unwrap(), free_port());
    Rdb::new().string("greeting", "hello").save(dir.path(), "dump.rdb");
    let (port_text, log) = (port.to_string(), dir.path().join("log"));
    let args = ["server", "--port", &port_text, "--dir", dir.path().to_str().unwrap()];
    let _server = Process::start(&args, &log);
    let log = eventually("the server is ready", TIMEOUT, || {
        fs::read_to_string(&log).ok().filter(|log| log.contains("Ready to accept"))
    });
    let hint = log.split_once("run: quorate ").unwrap_or_else(|| panic!("{log}")).1;
    let (code, out, err) = run(&hint.lines().next().unwrap().split(' ').collect::<Vec<_>>());
    assert_eq!(code, Some(0), "{out}{err}");
    assert_eq!(Client::connect(port, Protocol::Resp2).unwrap().call("GET greeting"), "\"hello\"");
    assert_contains(
        &Client::connect(port, Protocol::Resp2).unwrap().call("CLUSTER FENCES"),
        &["[2"],
    );
    // The other commands find the server too, and only then reject the URL.
    for verb in ["compare", "copy", "follow", "cutover"] {
        let (code, _, err) =
            run(&["admin", "--url", &format!("redis://127.0.0.1:{port}"), verb, "memcached://x"]);
        assert!(code == Some(2) && err.contains("invalid URL"), "{verb}: {err}");
    }
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn files_and_payloads_of_real_servers_are_loaded_exactly() {
    // The first cluster receives most values in parts, and the second receives them whole.
    let clusters = [Cluster::start_in_memory_with(SMALL_PARTS), Cluster::start_in_memory()];
    for program in PROGRAMS {
        // This policy makes the server save the idle time or the frequency of each key.
        let policy = if program == REDIS_7 { "allkeys-lru" } else { "allkeys-lfu" };
        let source = Source::start_with(program, &["--maxmemory-policy", policy]);
        source.fill();
        let mut redis = source.connect();
        let mut lines: Vec<String> =
            (1..=600).map(|id| format!("XADD pending {id}-0 f v")).collect();
        lines.push("XGROUP CREATE pending g 0".into());
        lines.extend(
            (0..60).map(|n| format!("XREADGROUP GROUP g c{} COUNT 9 STREAMS pending >", n % 7)),
        );
        // The trailing length of a listpack entry grows to three bytes in this range.
        lines.extend(
            (16_375..16_382).map(|bytes| format!("XADD wide {bytes}-0 f {}", "x".repeat(bytes))),
        );
        redis.pipeline(&lines);
        let (file, with_field_expiry) = (source.save(), program != REDIS_7);
        let expected =
            [0, OTHER_DATABASE].map(|db| (db, contents(&mut redis, db, with_field_expiry)));
        for cluster in &clusters {
            let mut client = cluster.connect(1);
            client.pipeline(&["FLUSHALL".into(), "FUNCTION FLUSH".into()]);
            admin_ok(cluster, &["import", file.to_str().unwrap()]);
            for (db, expected) in &expected {
                assert_same(&contents(&mut client, *db, with_field_expiry), expected);
            }
            assert_eq!(client.call("FCALL sample_echo 0 x"), "\"x\"");
        }
        let connect =
            |port| redis::Client::open(("127.0.0.1", port)).unwrap().get_connection().unwrap();
        let (mut from, mut to) = (connect(source.port), connect(clusters[1].ports(1).client));
        for key in expected[0].1.keys().filter(|key| !key.contains('\\')) {
            let payload: Vec<u8> = redis::cmd("DUMP").arg(key).query(&mut from).unwrap();
            let expires: i64 = redis::cmd("PEXPIRETIME").arg(key).query(&mut from).unwrap();
            let args = (key, expires.max(0), payload, "REPLACE", "ABSTTL");
            let restored = redis::cmd("RESTORE").arg(args).exec(&mut to);
            restored.unwrap_or_else(|error| panic!("{program}: {key}: {error}"));
        }
        assert_same(&contents(&mut clusters[1].connect(1), 0, with_field_expiry), &expected[0].1);
    }

    let (cluster, shards) = (&clusters[1], Source::start_cluster(REDIS_8));
    fill_cluster(&shards);
    let files = shards.each_ref().map(|shard| shard.save().to_str().unwrap().to_owned());
    admin_ok(cluster, &["import", &files[0], &files[1], &files[2], "--map-db", "0:7"]);
    let expected = shards.iter().flat_map(|shard| contents(&mut shard.connect(), 0, true));
    assert_same(&contents(&mut cluster.connect(1), 7, true), &expected.collect());

    let source = Source::start(REDIS_8);
    let lines = [
        "ARSET array 0 hello 1 3.5 a-string-that-is-not-short",
        "VADD vectors VALUES 2 1 2 a",
        "XADD jobs IDMP producer first * f v",
        "XGROUP CREATE jobs g 0",
        "XREADGROUP GROUP g c STREAMS jobs >",
    ];
    let id = source.connect().pipeline(&lines.map(String::from))[2].replace('"', "");
    assert_eq!(source.connect().call(&format!("XNACK jobs g FAIL IDS 1 {id}")), "1");
    let file = source.save();
    let output = admin_ok(
        cluster,
        &["import", file.to_str().unwrap(), "--map-db", "0:8", "--skip-unsupported"],
    );
    assert_contains(&output, &["type array", "type vectorset", "imported 1 keys"]);
    let lines = ["SELECT 8", "XPENDING jobs g - + 1", "XADD jobs IDMP producer first * f v"];
    let replies = cluster.connect(1).pipeline(&lines.map(String::from));
    assert_eq!(replies[1..], [format!("[[\"{id}\" \"\" -1 1]]"), format!("\"{id}\"")]);
}
