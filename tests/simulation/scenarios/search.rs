//! Search indexes in programs, under ACL rules, and through failures, splits and restores.

use super::splits::{merge, split};
use crate::scripted::{Cluster, Rule, Setup, ms};

const CREATE: &str = "FT.CREATE books PREFIX 1 book: SCHEMA year NUMERIC";
const COUNT: &str = "FT.SEARCH books * LIMIT 0 0";

/// Writes the books `0..count`, whose number is their year.
pub(super) fn add_books(cluster: &Cluster, count: usize) {
    let writes = Vec::from_iter((0..count).map(|year| format!("HSET book:{year} year {year}")));
    assert!(cluster.connect(1).values(&writes).iter().all(|reply| !reply.is_error()));
}

#[test]
fn a_program_searches_its_own_writes_and_definitions() {
    for setup in [
        Setup::elastic(),
        Setup::new().with("partitions: 3").detects(Rule::SearchesSeeTheirProgram),
    ] {
        setup.run(|cluster| {
            add_books(cluster, 3);
            let (mut client, all) = (cluster.connect(2), "FT.SEARCH books * NOCONTENT SORTBY year");
            let replies = client.exec(&[
                CREATE,
                "DEL book:0",
                "HSET book:9 year 9",
                "HSET book:1 year 5",
                all,
                "FT._LIST",
            ]);
            assert_eq!(replies, r#"[OK 1 1 0 [3 "book:2" "book:1" "book:9"] ["books"]]"#);
            let script = "redis.call('HSET', 'book:2', 'year', 7) return redis.call(unpack(ARGV))";
            let words = Vec::from_iter(["EVAL", script, "0"].into_iter().chain(all.split(' ')));
            assert_eq!(client.call_words(&words), r#"[3 "book:1" "book:2" "book:9"]"#);

            let replies = client.exec(&[
                "SWAPDB 0 1",
                COUNT,
                "SELECT 1",
                COUNT,
                "FLUSHDB",
                COUNT,
                CREATE,
                "HSET book:4 year 4",
                COUNT,
            ]);
            assert_eq!(
                replies,
                "[OK -books: no such index OK [3] OK -books: no such index OK 1 [1]]"
            );
            assert_eq!(client.pipeline(&[COUNT, "SELECT 0", "FT._LIST"]), ["[1]", "OK", "[]"]);
        });
    }
}

#[test]
fn a_user_searches_only_indexes_whose_keys_it_may_read() {
    Setup::new().with("partitions: 3").run(|cluster| {
        add_books(cluster, 3);
        let (mut admin, mut user) = (cluster.connect(1), cluster.connect(1));
        let setup = [
            CREATE,
            "FT.CREATE all SCHEMA year NUMERIC",
            "ACL SETUSER reader on >secret ~book:* +@all",
        ];
        assert_eq!(admin.pipeline(&setup), ["OK"; 3]);
        assert_eq!(user.pipeline(&["AUTH reader secret", COUNT]), ["OK", "[3]"]);
        assert_eq!(user.exec(&[COUNT]), "[[3]]");
        // The denied read has consumed a page, so a retry with more permissions must not continue after it.
        let (mut other, read) =
            (cluster.connect(1), admin.call("FT.AGGREGATE all * WITHCURSOR COUNT 1"));
        let read = format!(
            "FT.CURSOR READ all {}",
            read.trim_end_matches(']').rsplit(' ').next().unwrap()
        );
        let replies = other.pipeline(&["AUTH reader secret", &read, "RESET", &read]);
        assert!(
            replies[1].starts_with("-NOPERM") && replies[3] == "-Cursor not found",
            "{replies:?}"
        );
        for line in ["FT.SEARCH all *", "FT.AGGREGATE all *", "FT.INFO all"] {
            assert!(user.call(line).starts_with("-NOPERM"), "{line}");
            assert!(user.exec(&[line]).starts_with("[-NOPERM"), "{line}");
        }
        assert!(
            user.call_words(&["EVAL", "return redis.call('FT.SEARCH', 'all', '*')", "0"])
                .contains("NOPERM")
        );
        assert_eq!(admin.call("ACL SETUSER reader %R~*"), "OK");
        assert!(user.call("FT.DROPINDEX all DD").contains("insufficient ACL permissions"));
    });
}

#[test]
fn a_denied_query_reveals_nothing_through_its_errors() {
    Setup::new().with("partitions: 3").detects(Rule::SearchesAreAuthorisedFirst).run(|cluster| {
        let (mut admin, mut user) = (cluster.connect(1), cluster.connect(1));
        let create = "FT.CREATE secrets ON JSON PREFIX 1 secret: SCHEMA $.word AS word TAG";
        let setup = [create, "ACL SETUSER eve on >pass ~eve:* +@all"];
        assert_eq!(admin.pipeline(&setup), ["OK"; 2]);
        assert_eq!(admin.call_words(&["JSON.SET", "secret:1", "$", r#"{"word":"open"}"#]), "OK");
        assert_eq!(user.call("AUTH eve pass"), "OK");
        // The invalid path would be noticed only when a document matches.
        let query = "FT.SEARCH secrets @word:{op*} RETURN 1 $[";
        assert!(admin.call(query).starts_with('-'));
        assert!(user.call(query).starts_with("-NOPERM"));
        assert!(user.exec(&[query]).starts_with("[-NOPERM"));
        let moved = user.exec(&["SWAPDB 0 1", "SELECT 1", query, "SELECT 0"]);
        assert!(moved.starts_with("[OK OK -NOPERM"), "{moved}");

        assert!(user.call(create).starts_with("-NOPERM"));
        assert!(user.call("FT.CREATE all SCHEMA word TAG").starts_with("-NOPERM"));
        let own = ["FT.CREATE own PREFIX 1 eve: SCHEMA word TAG", "FT.SEARCH own * LIMIT 0 0"];
        assert_eq!(user.exec(&own), "[OK [0]]");
        assert_eq!(user.call("FT.SEARCH unknown *"), "-unknown: no such index");
    });
}

#[test]
fn an_index_outlasts_splits_failovers_and_restarts() {
    Setup::elastic().detects(Rule::SearchesWaitForBackfills).run(|cluster| {
        add_books(cluster, 3_000);
        assert_eq!(
            cluster.connect(1).pipeline(&[CREATE, COUNT, "FT.ALIASADD library books"]),
            ["OK", "[3000]", "OK"]
        );
        let changes: [fn(&Cluster); 4] = [
            split,
            |cluster| {
                let leader = cluster.leader_of("book:1", 1).unwrap();
                cluster.kill(leader);
                cluster.start(leader);
            },
            merge,
            |cluster| {
                cluster.kill_all(&[1, 2, 3]);
                cluster.start_all();
            },
        ];
        for (deleted, change) in (1..).zip(changes) {
            assert_eq!(cluster.call(2, &format!("DEL book:{deleted}")), "1");
            change(cluster);
            assert_eq!(
                cluster.call(3, "FT.SEARCH library * LIMIT 0 0"),
                format!("[{}]", 3_000 - deleted)
            );
        }
    });
}

#[test]
fn a_heavy_query_over_many_partitions_finds_everything() {
    Setup::new().run(|cluster| {
        add_books(cluster, 6_000);
        let sum = "FT.AGGREGATE books * GROUPBY 0 REDUCE SUM 1 @year AS sum";
        assert_eq!(
            cluster.connect(2).pipeline(&[CREATE, sum, sum])[1..],
            [r#"[1 ["sum" "17997000"]]"#; 2]
        );
    });
}

#[test]
fn expired_keys_and_fields_are_not_found() {
    Setup::elastic().detects(Rule::SearchesHideExpiredKeys).run(|cluster| {
        add_books(cluster, 20);
        let mut client = cluster.connect(1);
        assert_eq!(client.call(CREATE), "OK");
        for (year, left) in (0..20).zip((0..20).rev()) {
            client.call(&if year % 2 == 0 {
                format!("PEXPIRE book:{year} 20")
            } else {
                format!("HPEXPIRE book:{year} 20 FIELDS 1 year")
            });
            cluster.advance(ms(21));
            assert_eq!(client.call("FT.SEARCH books * LIMIT 0 0"), format!("[{left}]"));
        }
    });
}

#[test]
fn evicted_keys_are_not_found() {
    let table = "tables: [{ index: 0, eviction: allkeys-lru, memory: 1MiB }]";
    Setup::elastic().with(table).detects(Rule::ChangesReachTheHook).run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call(CREATE), "OK");
        for year in 0..300 {
            client.call(&format!("HSET book:{year} year {year} text {}", "x".repeat(10_000)));
        }
        let replies = client.exec(&["DBSIZE", COUNT]);
        let keys: usize = replies[1..].split(' ').next().unwrap().parse().unwrap();
        assert!(keys < 200 && replies == format!("[{keys} [{keys}]]"), "{replies}");
    });
}

#[test]
fn any_node_reads_a_cursor_and_a_lost_one_is_an_error() {
    Setup::new().with("partitions: 3").run(|cluster| {
        add_books(cluster, 5);
        assert_eq!(cluster.call(1, CREATE), "OK");
        let open = || {
            let page = cluster.call(1, "FT.AGGREGATE books * SORTBY 1 @year WITHCURSOR COUNT 2");
            page.strip_prefix(r#"[[5 ["year" "0"] ["year" "1"]] "#)
                .unwrap()
                .trim_end_matches(']')
                .to_owned()
        };
        let (cursor, idle) = (open(), open());
        let read = format!("FT.CURSOR READ books {cursor}");
        assert_eq!(cluster.call(2, "DEL book:2"), "1");
        let next = cursor.parse::<u64>().unwrap() + 1;
        assert_eq!(cluster.call(2, &read), format!(r#"[[5 ["year" "2"] ["year" "3"]] {next}]"#));
        // A client that has lost that reply repeats its request, and must not skip the page.
        assert_eq!(cluster.call(2, &read), "-Cursor not found");
        let read = format!("FT.CURSOR READ books {next}");
        assert_eq!(
            cluster.connect(3).pipeline(&[&read, &read]),
            [r#"[[5 ["year" "4"]] 0]"#, "-Cursor not found"]
        );
        // One connection may keep using the first id.
        let read = format!("FT.CURSOR READ books {idle} COUNT 1");
        assert!(cluster.connect(3).pipeline(&[&read, &read])[1].contains(r#"["year" "3"]"#));
        cluster.kill_all(&[1, 2, 3]);
        cluster.start_all();
        assert_eq!(cluster.call(1, &format!("FT.CURSOR READ books {idle}")), "-Cursor not found");
    });
}

#[test]
fn an_index_that_one_partition_has_lost_can_be_created_again() {
    Setup::new().with("partitions: 3").class(crate::scripted::IN_MEMORY).run(|cluster| {
        assert_eq!(cluster.call(1, CREATE), "OK");
        for node in 1..=3 {
            cluster.kill(node);
            cluster.start(node);
            let mut client = cluster.connect(node);
            assert_eq!(
                client.pipeline(&["FT._LIST", COUNT, CREATE]),
                ["[]", "-books: no such index", "OK"]
            );
            add_books(cluster, 10);
            assert_eq!(client.pipeline(&[COUNT, CREATE]), ["[10]", "-Index already exists"]);
        }
    });
}

#[test]
fn a_failing_definition_starts_no_transaction() {
    Setup::new().with("partitions: 3").detects(Rule::FailingDefinitionsTakeNoLocks).run(
        |cluster| {
            let commits = || {
                cluster.wait_idle();
                cluster.metric(1, "commits")
            };
            let (mut client, before) = (cluster.connect(1), commits());
            assert_eq!(client.call(CREATE), "OK");
            assert_eq!(commits(), before + 1);
            let replies = client.pipeline(&[CREATE, "FT.DROPINDEX films", "FT.ALIASDEL library"]);
            assert_eq!(
                replies,
                ["-Index already exists", "-Unknown index name", "-Alias does not exist"]
            );
            assert_eq!(commits(), before + 1);
            assert_eq!(client.pipeline(&["FT.DROPINDEX books", CREATE]), ["OK"; 2]);
        },
    );
}

#[test]
fn indexes_do_not_take_a_table_beyond_its_limit() {
    let table = "tables: [{ index: 0, memory: 4MiB }]";
    Setup::elastic().with(table).detects(Rule::WritesAreChargedForIndexes).run(|cluster| {
        let mut client = cluster.connect(1);
        for index in 0..50 {
            assert_eq!(
                client.call(&format!("FT.CREATE {index} PREFIX 1 book: SCHEMA id TAG")),
                "OK"
            );
        }
        assert_eq!(client.call("FT.SEARCH 0 * LIMIT 0 0"), "[0]");
        // Each index would keep a copy of the value.
        let write = |key: &str, bytes: usize| format!("HSET {key} id {key}{}", "x".repeat(bytes));
        assert!(client.call(&write("book:large", 200_000)).starts_with("-OOM"));
        let hidden = client.exec(&[write("book:large", 200_000), "FT.INFO unknown".into()]);
        assert!(hidden.contains("OOM"), "{hidden}");
        assert_eq!(client.call(&write("film:large", 200_000)), "1");
        assert_eq!(client.call("SETRANGE book:text 200000 x"), "200001");

        let writes = Vec::from_iter((0..500).map(|at| write(&format!("book:{at}"), 2_000)));
        let admitted = client.values(&writes).iter().filter(|reply| !reply.is_error()).count();
        assert!((2 << 20..4 << 20).contains(&(admitted * 50 * 2_000)), "{admitted} were admitted");
        assert_eq!(client.call("FT.SEARCH 49 * LIMIT 0 0"), format!("[{admitted}]"));
        assert_eq!(client.call("FLUSHDB"), "OK");
    });
}
