//! Tests of `admin compare` against real servers. Both sides receive the same commands, so these
//! tests do not depend on the tools that copy data.

use crate::harness::{Client, Cluster, Process, TIMEOUT, eventually};
use crate::operations::{admin, admin_ok};
use crate::sources::{EXPIRY, REDIS_7, REDIS_8, Source, VALKEY, fill, fill_cluster, samples};

/// Compares without rechecks. Returns the exit code, and the differences or the error.
fn compare(cluster: &Cluster, url: &str, options: &[&str]) -> (i32, String) {
    let (code, out, err) = admin(cluster, &[&["compare", url, "--recheck", "0"], options].concat());
    (code.unwrap(), if matches!(code, Some(0 | 6)) { out } else { err })
}

#[track_caller]
fn assert_equal(cluster: &Cluster, url: &str, options: &[&str]) -> String {
    let (code, out) = compare(cluster, url, options);
    assert!(code == 0 && out.ends_with(": no differences\n"), "{code}: {out}");
    out
}

/// Asserts that the comparison reports exactly one line that starts with each of `expected`.
#[track_caller]
fn assert_differences(cluster: &Cluster, url: &str, options: &[&str], expected: &[&str]) {
    let (code, out) = compare(cluster, url, options);
    for line in expected {
        assert!(out.lines().any(|found| found.starts_with(line)), "{line} is not in:\n{out}");
    }
    assert_eq!((code, out.lines().count()), (6, expected.len() + 1), "{out}");
}

/// Runs commands that are separated by semicolons.
#[track_caller]
fn run(client: &mut Client, script: &str) {
    let lines: Vec<String> = script.split_terminator(';').map(String::from).collect();
    for (line, reply) in lines.iter().zip(client.pipeline(&lines)) {
        assert!(!reply.starts_with('-'), "{line:.100}: {reply}");
    }
}

fn many(count: usize, element: impl Fn(usize) -> String) -> String {
    (0..count).map(element).collect::<Vec<_>>().join(" ")
}

/// Returns one case for each kind of difference: the commands for both sides, for Redis only and
/// for Quorate only, and the report. `K` is the key. The large values span several pages.
fn cases() -> Vec<[String; 4]> {
    let words = many(1_200, |n| format!("w{n}"));
    let pairs = many(1_200, |n| format!("{n} w{n}"));
    let entries = many(1_200, |n| format!("XADD K 1-{n} f v;"));
    let (list, set) = (format!("RPUSH K {words}"), format!("SADD K {words}"));
    let (hash, zset) = (format!("HSET K {pairs}"), format!("ZADD K {pairs}"));
    let read = "XGROUP CREATE K g 0; XREADGROUP GROUP g ann STREAMS K >";
    let (pending, all_pending) = (format!("XADD K 1-1 f v; {read}"), format!("{entries} {read}"));
    let (at, later) = (format!("PEXPIREAT K {EXPIRY}"), format!("PEXPIREAT K {}", EXPIRY + 1));
    let field_expiry = format!("HPEXPIREAT K {EXPIRY} FIELDS 1 f");
    let two_readers = format!("{pending}; XADD K 1-2 f v; XREADGROUP GROUP g bob STREAMS K >");
    let cases: &[[&str; 4]] = &[
        ["", "SET K v", "", "type: string in Redis, missing in Quorate"],
        ["", "", "RPUSH K v", "type: missing in Redis, list in Quorate"],
        ["", "HSET K f v", "", "type: hash in Redis, missing in Quorate"],
        ["", "", "HSET K f v", "type: missing in Redis, hash in Quorate"],
        ["", "SADD K v", "RPUSH K v", "type: set in Redis, list in Quorate"],
        ["", "VADD K VALUES 2 1 2 e", "", "type: vectorset in Redis, unsupported in Quorate"],
        ["SET K v", &at, "", "expiry: 4102444800000 in Redis, none in Quorate"],
        ["SET K v", &at, &later, "expiry: 4102444800000 in Redis, 4102444800001 in Quorate"],
        ["SET K v", "", "APPEND K w", r#"value: "v" in Redis, "vw" in Quorate"#],
        ["SETRANGE K 600000 a", "", "SETRANGE K 600000 b", r#"value from byte 600000: "a" in"#],
        ["SETRANGE K 600000 a", "", "APPEND K b", "length: 600001 in Redis, 600002 in"],
        ["PFADD K a b", "PFADD K c", "PFADD K d", "value"],
        [&list, "", "LSET K 1199 x", r#"element 1199: "w1199" in Redis, "x" in Quorate"#],
        [&list, "", "RPUSH K x", "length: 1200 in Redis, 1201 in Quorate"],
        ["", "RPUSH K a b", "RPUSH K b a", "element 0"],
        [&set, "SADD K x", "SADD K y", r#"member "x": present in Redis, missing in Quorate"#],
        [&set, "", "SADD K y", "length: 1200 in Redis, 1201 in Quorate"],
        [&hash, "", "HSET K 77 x", r#"field "77": "w77" in Redis, "x" in Quorate"#],
        [&hash, "", "HDEL K 900", r#"field "900": "w900" in Redis, missing in Quorate"#],
        [&hash, "", "HSET K extra x", r#"field "extra": missing in Redis"#],
        ["HSET K f v", &field_expiry, "", r#"expiry of field "f": 4102444800000 in Redis, none"#],
        ["HSET K f v", "", &field_expiry, r#"expiry of field "f": none in Redis, 4102444800000"#],
        [&zset, "", "ZINCRBY K 1e-9 w1100", r#"rank 1100: "w1100" with score 1100.0 in Redis"#],
        ["", "ZADD K 1 a", "ZADD K 1 b", r#"rank 0: "a" with score 1.0 in Redis, "b" with"#],
        [&entries, "XADD K 2-0 f v", "XADD K 2-0 f w", r#"entry: ["2-0" ["f" "v"]] in Redis"#],
        ["", "XADD K 1-1 f v", "XADD K 1-2 f v", "entry"],
        ["XADD K 1-1 f v", "XSETID K 5-0", "", r#"last-generated-id: "5-0" in Redis, "1-1""#],
        ["XADD K 5-1 f v", "XSETID K 5-1 ENTRIESADDED 9", "", "entries-added: 9 in Redis, 1"],
        ["XADD K 5-1 f v", "XSETID K 5-1 MAXDELETEDID 2-0", "", "max-deleted-entry-id"],
        [&pending, "", "XGROUP CREATE K h 0", r#"group "h": missing in Redis, present in"#],
        [&pending, "XGROUP SETID K g 0", "", r#"group "g", last-delivered-id: "0-0" in Redis"#],
        [&pending, "XACK K g 1-1", "", r#"group "g", pending: 0 in Redis, 1 in Quorate"#],
        [&pending, "XGROUP CREATECONSUMER K g bob", "", r#"group "g", consumer "bob": present"#],
        [
            &format!("{two_readers}; XGROUP CREATE K z 0"),
            "XCLAIM K g bob 0 1-1 JUSTID; XCLAIM K g ann 0 1-2 JUSTID",
            "",
            r#"group "g", pending entry: 1-1 of "bob""#,
        ],
        [
            &all_pending,
            "XCLAIM K g ann 0 1-1150",
            "",
            r#"group "g", pending entry: 1-1150 of "ann" with delivery count 2 in Redis"#,
        ],
    ];
    cases.iter().map(|case| case.map(String::from)).collect()
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn every_kind_of_difference_is_reported() {
    let (source, cluster) = (Source::start(REDIS_8), Cluster::start_in_memory());
    let (mut theirs, mut ours, url) = (source.connect(), cluster.connect(2), source.url());
    let mut expected = Vec::new();
    for (number, [both, only_theirs, only_ours, report]) in cases().into_iter().enumerate() {
        let with_key = |script: &str| script.replace(" K ", &format!(" case{number} "));
        for (client, own) in [(&mut theirs, only_theirs), (&mut ours, only_ours)] {
            run(client, &with_key(&both));
            run(client, &with_key(&own));
        }
        expected.push(format!("db0 \"case{number}\": {report}"));
    }
    run(&mut theirs, "SELECT 15; SET last v");
    run(&mut ours, "SELECT 9; SET stray v");
    let load = |client: &mut Client, name: &str, result: u8| {
        let code = format!("redis.register_function('{name}', function() return {result} end)");
        client.query(&["FUNCTION", "LOAD", &format!("#!lua name={name}\n{code}")]).unwrap();
    };
    load(&mut theirs, "theirs", 1);
    load(&mut ours, "ours", 1);
    load(&mut theirs, "both", 1);
    load(&mut ours, "both", 2);
    let mut expected: Vec<&str> = expected.iter().map(String::as_str).collect();
    expected.extend([
        r#"db15 "last": type: string in Redis, missing in Quorate"#,
        r#"db9 "stray": type: missing in Redis, string in Quorate"#,
        r#"function library "theirs": present in Redis, missing in Quorate"#,
        r#"function library "ours": missing in Redis, present in Quorate"#,
        r#"function library "both": one version in Redis, another in Quorate"#,
    ]);
    assert_differences(&cluster, &url, &[], &expected);

    // Each option removes exactly one difference.
    let tolerated = ["vectorset", "4102444800001", "1-1150"];
    expected.retain(|line| !tolerated.iter().any(|word| line.contains(word)));
    let options = ["--skip-unsupported", "--expiry-tolerance", "1ms", "--ignore-delivery-counts"];
    assert_differences(&cluster, &url, &options, &expected);
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn equal_data_matches_whatever_its_encoding() {
    let cluster = Cluster::start_in_memory();
    let mut ours = cluster.connect(1);
    // These settings select other encodings than the cluster's.
    let other = ["--hash-max-listpack-entries", "0", "--hll-sparse-max-bytes", "0"];
    for (program, options) in [(REDIS_7, &[][..]), (REDIS_8, &other), (VALKEY, &[])] {
        let source = Source::start_with(program, options);
        source.fill();
        run(&mut source.connect(), "PFCOUNT hll:sparse; PFCOUNT hll:dense");
        run(&mut ours, "FLUSHALL; FUNCTION FLUSH");
        fill(&mut ours, program != REDIS_7);
        let keys = source.connect().call("DBSIZE").parse::<usize>().unwrap() + 2;
        let out = assert_equal(&cluster, &source.url(), &[]);
        assert!(out.starts_with(&format!("compared {keys} keys of ")), "{out}");
    }

    // The way back: a Redis that has loaded an export.
    let file = cluster.write("export.rdb", "");
    admin_ok(&cluster, &["export", file.to_str().unwrap(), "--force", "--target", "redis-7.4"]);
    assert_equal(&cluster, &Source::load(REDIS_8, &file).url(), &[]);

    // Keys are found on the shard that owns them.
    let shards = Source::start_cluster(REDIS_7);
    let url = shards[1].url();
    fill_cluster(&shards);
    run(&mut ours, "FLUSHALL");
    run(&mut ours, &samples(false).join(";"));
    assert_equal(&cluster, &url, &[]);
    // The slots of b, c and a belong to the first, second and third shard.
    run(&mut shards[0].connect(), "SET b 1");
    run(&mut ours, "SET c 1; SET a 1; SELECT 3; SET d 1");
    let expected = [r#"db0 "a""#, r#"db0 "b""#, r#"db0 "c""#, r#"table 3 "d": missing in Redis"#];
    assert_differences(&cluster, &url, &[], &expected);
    let id = shards[0].connect().call("CLUSTER MYID").replace('"', "");
    run(&mut shards[2].connect(), &format!("CLUSTER SETSLOT 15495 MIGRATING {id}"));
    let (code, err) = compare(&cluster, &url, &[]);
    assert!(code == 1 && err.contains("slots are moving"), "{err}");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn selection_expiry_lag_and_failures() {
    let source = Source::start_with(REDIS_7, &["--databases", "32"]);
    let tables = "tables: [{ index: 2, mode: eventual, replicas: 1, conflict: merge }]\n";
    let mut cluster = Cluster::start_in_memory_with(tables);
    let (mut theirs, mut ours, url) = (source.connect(), cluster.connect(1), source.url());

    let (code, err) =
        compare(&cluster, &format!("redis://127.0.0.1:{}", cluster.ports(2).client), &[]);
    assert!(code == 1 && err.contains("leads to a Quorate node"), "{code}: {err}");

    // The key filter and the database map apply to both sides.
    run(&mut theirs, "SET app:1 a; SET tmp:1 a; SELECT 20; SET app:2 b; SELECT 0");
    run(&mut ours, "SET app:1 a; SET tmp:2 a; SELECT 3; SET app:2 b; SELECT 0");
    let expected = ["db20: 1 keys in Redis, no table", r#"db3 "app:2""#];
    assert_differences(&cluster, &url, &["--match", "app:*"], &expected);
    assert_equal(&cluster, &url, &["--exclude", "tmp:*", "--db", "0,20", "--map-db", "20:3"]);
    assert_equal(&cluster, &format!("{url}/0"), &["--match", "app:*"]);

    // The keys that an import skips for their name or database are skipped here too.
    run(&mut theirs, &format!("SET app:{} v", "k".repeat(70_000)));
    let options = ["--match", "app:*", "--db", "0,20", "--skip-unsupported"];
    assert!(assert_equal(&cluster, &url, &options).contains("except 2 that cannot be stored"));

    // An eventual table lacks some of the commands that read a strong table.
    for client in [&mut theirs, &mut ours] {
        run(client, "FLUSHALL; SELECT 2; SET s v; SADD set a b; HSET hash f v; SELECT 0");
    }
    admin_ok(&cluster, &["compare", &url]);
    run(&mut ours, "SELECT 2; HSET hash g w; DEL set; SELECT 0");
    assert_differences(&cluster, &url, &[], &[r#"db2 "hash": field "g""#, r#"db2 "set": type"#]);

    // Keys that expire during the comparison do not differ, even without a recheck.
    let now = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() as usize;
    let expiring = many(3_000, |n| format!("SET e{n} v PXAT {};", now + n));
    for client in [&mut theirs, &mut ours] {
        run(client, &format!("FLUSHALL; {expiring}"));
    }
    while theirs.call("EXISTS e2999") == "1" {
        assert_equal(&cluster, &url, &[]);
    }

    // A key that becomes equal during the recheck is not reported.
    run(&mut theirs, "SET late 1");
    let log = cluster.write("compare.log", "");
    let config = log.with_file_name("cluster.yaml");
    let words = ["--role", "admin", "--config", config.to_str().unwrap(), "compare", &url];
    let mut waiting = Process::start(&[&words[..], &["--recheck", "600s"]].concat(), &log);
    eventually("the recheck starts", TIMEOUT, || {
        std::fs::read_to_string(&log).unwrap().contains("rechecking 1 keys").then_some(())
    });
    run(&mut ours, "SET late 1");
    assert_eq!(waiting.wait().code(), Some(0));

    // Missing keys are reported, although one of them expires at the source every 100 ms.
    run(&mut theirs, &many(3_000, |n| format!("SET e{n} v PX {};", 100 * (n + 1))));
    let (code, out, _) = admin(&cluster, &["compare", &url, "--recheck", "2s"]);
    assert!(code == Some(6) && out.contains(r#""e2999": type: string in Redis"#), "{out:.300}");
    run(&mut theirs, "FLUSHALL; SET late 1");

    // A failure has its own exit code, and no message contains the password.
    run(&mut theirs, "CONFIG SET requirepass sesame; ACL SETUSER few on >pw ~* +@all -getrange");
    let with_login = |login: &str| url.replace("//", &format!("//{login}@"));
    assert_equal(&cluster, &with_login(":sesame"), &[]);
    let failures = [
        (url.clone(), "NOAUTH"),
        (with_login(":sesam"), "WRONGPASS"),
        (with_login("few:pw"), "NOPERM"),
    ];
    for (url, word) in failures {
        let (code, err) = compare(&cluster, &url, &[]);
        assert!(
            matches!(code, 1 | 5) && err.contains(word) && !err.contains("sesam"),
            "{code}: {err}"
        );
    }
    cluster.ids().for_each(|id| cluster.kill(id));
    assert_eq!(compare(&cluster, &with_login(":sesame"), &[]).0, 4);
}
