//! A second cluster that follows the archive, and its promotion.

use super::backups::write_filler;
use super::proxy::{await_rounds, count};
use crate::object_store::{directory, inspect, with_store};
use crate::plan::{SENTINEL_PORT, host};
use crate::scripted::{Client, Cluster, Rule, Setup, TIMEOUT, ms, seconds, show};
use fastrand::Rng;
use futures::FutureExt;
use quorate_archive::archive::{Archive, segment_name};
use quorate_archive::manifest::ArchiveWriter;
use quorate_archive::role::Command;
use quorate_base::archive::{ArchiveStatus, ClusterRole};
use quorate_resp::Value;
use std::fs;
use std::ops::Range;

const ARCHIVE: &str = "archive: { url: a }";
const STANDBY: &str = "archive: { url: a, standby: true }";

/// One of a scenario's clusters.
struct Site<'a> {
    cluster: &'a Cluster,
    nodes: Vec<u16>,
    yaml: String,
}

impl<'a> Site<'a> {
    /// Returns the cluster with which the scenario has begun.
    fn first(cluster: &'a Cluster) -> Site<'a> {
        cluster.skip_final_checks("they expect one cluster");
        cluster.ids().into_iter().for_each(|id| cluster.set_yaml_of(id, &cluster.yaml()));
        Site { cluster, nodes: cluster.ids(), yaml: cluster.yaml() }
    }

    fn start(cluster: &'a Cluster, nodes: &[u16], settings: &[&str]) -> Site<'a> {
        let site = Site {
            cluster,
            nodes: nodes.into(),
            yaml: cluster.yaml_of(nodes, &settings.join("\n")),
        };
        nodes.iter().for_each(|id| cluster.set_yaml_of(*id, &site.yaml));
        site.restart();
        site
    }

    fn restart(&self) {
        self.nodes
            .iter()
            .filter(|id| !self.cluster.is_running(**id))
            .for_each(|id| self.cluster.launch(*id));
        for &id in &self.nodes {
            self.cluster.wait_for("the node serves", TIMEOUT, || {
                self.cluster.http(id, "/readyz?exclude=role").filter(|(code, _)| *code == 200)
            });
        }
    }

    fn is_ready(&self) -> bool {
        self.nodes.iter().all(|id| self.cluster.http(*id, "/readyz").unwrap().0 == 200)
    }

    /// Returns whether the site's Sentinel offers a master, and how many replicas it lists.
    fn offer(&self) -> (bool, usize) {
        let ask = |line| self.cluster.try_connect(self.nodes[0], SENTINEL_PORT).unwrap().call(line);
        let is_offered = ask("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").starts_with('[');
        assert_eq!(ask("SENTINEL MASTER mymaster").starts_with('['), is_offered);
        assert_eq!(ask("SENTINEL MASTERS").contains("s_down"), !is_offered);
        assert_eq!(ask("SENTINEL REPLICAS mymaster"), "[]");
        (
            is_offered,
            ask("SENTINEL REPLICAS mymaster-standby").matches(r#""flags" "slave""#).count(),
        )
    }

    /// Directs the `admin` tool to this site.
    fn tool(&self) -> &Cluster {
        self.cluster.set_yaml(&self.yaml);
        self.cluster
    }

    /// Applies a file with other settings.
    fn apply(&self, settings: &str, options: &str) {
        self.cluster.set_yaml(&self.cluster.yaml_of(&self.nodes, settings));
        self.cluster.admin(format!("apply {options}").trim());
    }

    fn connect(&self) -> Client {
        self.cluster.connect(*self.nodes.iter().find(|id| self.cluster.is_running(**id)).unwrap())
    }

    fn call(&self, line: &str) -> String {
        self.connect().call(line)
    }

    /// Waits until the node that works on the archive reports a matching status, and returns that
    /// node.
    #[track_caller]
    fn wait_status(&self, matches: impl Fn(&ArchiveStatus) -> bool) -> u16 {
        let status = |id| {
            serde_json::from_value::<ArchiveStatus>(self.cluster.status(id)?["archive"].take()).ok()
        };
        self.cluster.wait_for("the archive has the status", TIMEOUT, || {
            self.nodes.iter().copied().find(|id| {
                self.cluster.is_running(*id)
                    && status(*id).is_some_and(|one| one.is_active && matches(&one))
            })
        })
    }

    #[track_caller]
    fn wait_problem(&self, text: &str) {
        self.wait_status(|status| {
            status.problem.as_ref().is_some_and(|problem| problem.contains(text))
        });
    }

    /// Waits until this standby has all earlier writes of `primary`.
    #[track_caller]
    fn catch_up(&self, primary: &Site<'_>) {
        let mark = self.cluster.now().as_millis();
        assert_eq!(primary.call(&format!("SET mark {mark}")), "OK");
        self.cluster.wait_for("the standby catches up", 2 * TIMEOUT, || {
            (self.call("GET mark") == format!("\"{mark}\"")).then_some(())
        });
    }

    fn loads(&self) -> usize {
        self.nodes
            .iter()
            .map(|id| self.cluster.log(*id).matches("the standby has loaded").count())
            .sum()
    }

    /// Describes all keys of tables 0 and 1.
    fn contents(&self) -> Vec<String> {
        let (mut client, mut lines) = (self.connect(), Vec::new());
        for table in 0..2 {
            client.call(&format!("SELECT {table}"));
            let Value::Array(keys) = client.query(&["KEYS", "*"]) else {
                panic!("KEYS has failed")
            };
            for key in keys.iter().map(|key| show(key).replace('"', "")) {
                let reads = [
                    "PEXPIRETIME @",
                    "GET @",
                    "SORT_RO @ ALPHA",
                    "LRANGE @ 0 -1",
                    "ZRANGE @ 0 -1 WITHSCORES",
                    "HMGET @ a b",
                    "XRANGE @ - +",
                    "XPENDING @ g",
                ];
                let replies = client.pipeline(&reads.map(|read| read.replace('@', &key)));
                lines.push(format!(
                    "{table} {key} {:?}",
                    Vec::from_iter(replies.iter().filter(|reply| !reply.contains("WRONGTYPE")))
                ));
            }
        }
        lines.sort();
        lines
    }
}

/// Writes whose results depend on the time, on chance, on other keys or on whole tables. Each `#`
/// becomes a digit.
#[rustfmt::skip]
const WRITES: &[&str] = &[
    "INCR n#", "INCR n#", "SET n# # PX 3#", "PEXPIRE n# 1#", "PERSIST n#", "EXPIRE l# 999#", "MSET n# # n# #", "MSETNX n# # n# #",
    "DEL n# s#", "RENAME n# n#", "COPY l# l# DB 1 REPLACE", "MOVE n# 0", "RPUSH l# # # #", "LMOVE l# l# LEFT RIGHT",
    "BLPOP l# l# 0.01", "BZPOPMIN z# z# 0.01", "XGROUP CREATE x# g 0 MKSTREAM|XREADGROUP GROUP g c COUNT 1 STREAMS x# x# > >",
    "SADD s# # # # 1# 2#", "SPOP s#", "SMOVE s# s# #", "SUNIONSTORE s# s# s#", "ZINCRBY z# # #",
    "ZUNIONSTORE z# 2 z# s#", "HINCRBY h# a #", "HSET h# b #", "HPEXPIRE h# 2# FIELDS 1 a", "XADD x# * a #",
    "SORT l# BY n* GET n* STORE sorted#", "SELECT 0", "SELECT 1", "SWAPDB 0 1", "MULTI|INCR n#|RPOPLPUSH l# l#|EXEC",
    "EVAL redis.call('rpush',KEYS[1],redis.call('incr','n#'));redis.call('pexpire','n#',2#) 1 l#",
    "MULTI|CLUSTER CHECKPOINT 1 stale new|INCR n#|INCR n#|EXEC", "CLUSTER FENCE 5|FENCED 4 SET n# #|FENCED 5 SET n# #|FENCED-MSET # n# #",
    "SET n# 5 PX 1|CLUSTER HOLD test|SET n# 1 PX 1|INCR n#|INCR n#|CLUSTER UNHOLD test",
];

fn write_at_random(client: &mut Client, rng: &mut Rng, count: usize) {
    for _ in 0..count {
        let lines: String = rng
            .choice(WRITES)
            .unwrap()
            .chars()
            .map(|c| if c == '#' { rng.digit(6) } else { c })
            .collect();
        client.pipeline(&Vec::from_iter(lines.split('|')));
    }
}

fn seeded() -> Rng {
    Rng::with_seed(std::env::var("QUORATE_SEED").map_or(0, |seed| seed.parse().unwrap()))
}

#[track_caller]
fn assert_equal(primary: &Site<'_>, standby: &Site<'_>) {
    primary.cluster.advance(seconds(1));
    let expected = primary.contents();
    standby.catch_up(primary);
    let unmarked = |lines: Vec<String>| {
        Vec::from_iter(lines.into_iter().filter(|line| !line.starts_with("0 mark")))
    };
    assert_eq!(unmarked(standby.contents()), unmarked(expected));
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn standby_with_other_partitions_reaches_the_same_state() {
    for (from, to) in [(1, 1), (1, 5), (4, 1), (3, 7)] {
        Setup::new().with(ARCHIVE).with(&format!("partitions: {from}")).run(|cluster| {
            let (primary, mut rng, mut client) =
                (Site::first(cluster), seeded(), cluster.connect(2));
            write_at_random(&mut client, &mut rng, 150);
            let standby = Site::start(cluster, &[4], &[STANDBY, &format!("partitions: {to}")]);
            for flush in ["PING", "FLUSHDB", "FLUSHALL"] {
                write_at_random(&mut client, &mut rng, 200);
                client.call(flush);
                write_at_random(&mut client, &mut rng, 150);
                assert_equal(&primary, &standby);
            }
            assert!(standby.contents().len() > 10);
            assert_eq!(standby.loads(), 1);
            for write in
                ["SET a 1", "FLUSHALL", "EVAL return 0", "FUNCTION FLUSH", "CLUSTER UNHOLD"]
            {
                assert!(standby.call(write).contains("READONLY"), "{write}");
            }
            assert_eq!(standby.call("EVAL_RO return(redis.call('exists','mark')) 0"), "1");
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn both_sites_split_and_merge_without_another_load() {
    Setup::elastic().with(ARCHIVE).run(|cluster| {
        let (primary, mut rng, mut client) = (Site::first(cluster), seeded(), cluster.connect(2));
        let standby = Site::start(cluster, &[4, 5, 6], &[STANDBY]);
        standby.catch_up(&primary);
        for (site, change) in [
            (&primary, "split 0"),
            (&standby, "split 0"),
            (&primary, "split 1"),
            (&standby, "merge 1 2"),
            (&primary, "merge 4 2"),
        ] {
            write_at_random(&mut client, &mut rng, 100);
            site.tool().admin(&format!("partitions {change}"));
        }
        write_at_random(&mut client, &mut rng, 30);
        let late = Site::start(cluster, &[7], &[STANDBY, "partitions: 2"]);
        assert_equal(&primary, &standby);
        assert_equal(&primary, &late);
        assert_eq!(standby.loads(), 1);
    });
}

/// The archive has no cut from before the splits, and the primary is lost before partition 4 has a
/// snapshot.
#[test]
fn standby_loads_a_cut_in_which_only_some_children_have_snapshots() {
    Setup::elastic().with(ARCHIVE).unstarted().run(|cluster| {
        with_store(|store| (store.is_down, store.refused) = (true, Some("-4-")));
        cluster.start_all();
        let (primary, mut rng, mut client) = (Site::first(cluster), seeded(), cluster.connect(2));
        write_filler(cluster, 20, 10);
        for parent in [0, 1] {
            write_at_random(&mut client, &mut rng, 50);
            primary.tool().admin(&format!("partitions split {parent}"));
        }
        (0..10).for_each(|key| drop(client.call(&format!("DEL filler:{key}"))));
        with_store(|store| store.is_down = false);
        primary.wait_status(|status| status.newest.is_some());
        write_at_random(&mut client, &mut rng, 50);
        cluster.advance(seconds(5));
        assert_eq!(fs::read_dir(directory("a/snapshots")).unwrap().count(), 2);
        let standby = Site::start(cluster, &[4], &[STANDBY, "partitions: 3"]);
        assert_equal(&primary, &standby);
        cluster.kill_all(&[1, 2, 3]);
        with_store(|store| store.refused = None);
        standby.tool().admin("promote");
        assert_eq!((standby.call("SET a 1").as_str(), standby.loads()), ("OK", 1));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn reads_are_consistent_and_writes_apply_once_under_faults() {
    for from in [1, 3] {
        let setup = Setup::new().with(ARCHIVE).with(&format!("partitions: {from}"));
        setup.run(|cluster| {
            quorate_base::rules::use_small_limits();
            let (primary, mut rng, mut client) =
                (Site::first(cluster), seeded(), cluster.connect(2));
            let standby = Site::start(
                cluster,
                &[4, 5, 6],
                &[STANDBY, "partitions: 4", "defaults: { durability: interval }"],
            );
            standby.catch_up(&primary);
            with_store(|store| store.fault_percent = 10);
            let mut seen = 0;
            for round in 1..=160 {
                // The filler makes some cuts too large for one batch.
                let filler = "x".repeat(if round % 40 < 20 { 30_000 } else { 1 });
                client.exec(&["INCR a", &format!("SET filler {filler}"), "INCR b", "INCR c"]);
                cluster.advance(ms(rng.u64(..200)));
                if let Value::Array(values) = standby.connect().query(&["MGET", "a", "b", "c"]) {
                    let count = show(&values[0]).replace('"', "").parse().unwrap_or(0);
                    assert!(
                        values.iter().all(|value| *value == values[0]) && count >= seen,
                        "{values:?} after {seen}"
                    );
                    seen = count;
                }
                match round % 32 {
                    8 => cluster.kill(standby.wait_status(|_| true)),
                    16 => {
                        cluster.cut_power(&standby.nodes);
                        standby.restart();
                    }
                    24 => cluster.isolate(&[standby.wait_status(|_| true)]),
                    26 => cluster.heal(),
                    // The faults can come faster than a follower finishes one large cut. Without a
                    // rest, the standby might then answer no read at all.
                    31 => cluster.wait_for("the standby serves reads", 2 * TIMEOUT, || {
                        standby.call("MGET a").starts_with("[\"").then_some(())
                    }),
                    _ => {}
                }
            }
            standby.catch_up(&primary);
            assert!(seen > 0);
            assert_eq!(standby.call("MGET a b c"), r#"["160" "160" "160"]"#);
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn paused_follower_repeats_no_batch() {
    Setup::new()
        .nodes(1)
        .with(ARCHIVE)
        .with("partitions: 1")
        .detects(Rule::ReplaysNeedTheirCheckpoint)
        .run(|cluster| {
            let (primary, standby) = (
                Site::first(cluster),
                Site::start(cluster, &[4, 5, 6], &[STANDBY, "partitions: 1"]),
            );
            standby.catch_up(&primary);
            for round in 1..=6 {
                let follower = standby.wait_status(|status| status.applied.is_some());
                cluster.isolate(&[follower]);
                primary.call("INCR a");
                cluster.advance(ms(round * 170));
                cluster.pause(follower);
                cluster.advance(seconds(4));
                cluster.heal();
                cluster.resume(follower);
                standby.catch_up(&primary);
                assert_eq!(standby.call("GET a"), format!("\"{round}\""));
            }
        });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn switchover_and_back_loses_nothing() {
    let tables = |replicas| {
        format!(
            "partitions: 3\ntables: [{{ index: 2, mode: eventual, replicas: {replicas} }}, {{ index: 3, replicas: 1, durability: none }}]"
        )
    };
    Setup::new().with(ARCHIVE).with(&tables(3)).run(|cluster| {
        let (east, west) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, &tables(1)]));
        let third = Site::start(cluster, &[5], &[STANDBY, &tables(1)]);
        let mut client = east.connect();
        client.call_words(&[
            "FUNCTION",
            "LOAD",
            "#!lua name=l\nredis.register_function('f', function() return 7 end)",
        ]);
        client.call(&format!("RPUSH long{}", format!(" {:0100}", 1).repeat(4_000)));
        client.pipeline(&[
            "ACL SETUSER app on >pw ~* +@all",
            "SETRANGE wide 600000 x",
            "EXPIRE wide 999",
            "SELECT 2",
            "SET kept 1",
            "SET 0 0",
        ]);
        for (round, (old, new)) in (1..).zip([(&east, &west), (&west, &east), (&east, &west)]) {
            new.catch_up(old);
            old.connect().pipeline(&[
                "INCR a",
                "SET brief 1 EX 1",
                "SELECT 2",
                &format!("DEL {}", round - 1),
                &format!("SET {round} 1"),
                "SELECT 3",
                "SET cached 1",
            ]);
            old.tool().admin_fails("demote", "table 3 is not archived");
            old.tool().admin("demote --accept-loss");
            assert_eq!(old.connect().info("role"), "slave");
            new.tool().admin_fails(
                &format!("backup {}", directory("backup").display()),
                "eventual table 2",
            );
            assert!(old.call("INCR a").contains("READONLY"));
            assert!(
                new.connect().pipeline(&["SELECT 2", "GET kept"])[1]
                    .contains("when it is promoted")
            );
            new.tool().admin_fails("promote", "nothing was changed");
            assert_eq!(cluster.map(new.nodes[0]).role.role, ClusterRole::Standby);
            assert!(
                new.tool()
                    .admin(&format!("promote --archive {}", directory("a").display()))
                    .contains("no write is lost")
            );
            cluster.advance(seconds(1));
            let replies = new.connect().pipeline(&[
                "AUTH app pw",
                "FCALL f 0",
                "INCRBY a 0",
                "EXISTS brief",
                "LLEN long",
                "STRLEN wide",
                "EXPIRE wide 999 XX",
                "SELECT 2",
                "EXISTS 0 1 2 3",
                "EXISTS kept",
                "SELECT 3",
                "DBSIZE",
            ]);
            assert_eq!(replies.join(" "), format!("OK 7 {round} 0 4000 600001 1 OK 1 1 OK 0"));
        }
        assert_equal(&west, &third);
        assert!(
            cluster
                .admin(&format!("verify-backup {}", directory("a").display()))
                .contains("intact")
        );
    });
}

#[test]
fn write_that_has_passed_its_session_cannot_follow_the_last_cut() {
    Setup::new().with(ARCHIVE).with("partitions: 1").detects(Rule::ClosedPartitionsReject).run(
        |cluster| {
            let (primary, standby) =
                (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
            standby.catch_up(&primary);
            let leader = primary.wait_status(|_| true);
            let other = if leader == 3 { 2 } else { 3 };
            let mut clients = [(); 3].map(|()| cluster.connect(other));
            clients[2].call("EVAL return(redis.call('incr','a')) 1 a");
            cluster.stall(other, leader, crate::scripted::LinkKind::Data);
            clients[0].send("INCR a");
            clients[1].send_all(&["MULTI", "INCR a", "EXEC"]);
            clients[2].send("EVAL return(redis.call('incr','a')) 1 a");
            cluster.advance(ms(20));
            cluster.after(ms(1_600), Cluster::heal);
            // The tool's check of the archive would outlast the stall.
            cluster.request_role(&[leader], Command::Demote);
            primary.tool().admin("demote");
            cluster.advance(seconds(2));
            assert!(standby.tool().admin("promote").contains("no write is lost"));
            let replies = [0, 1, 1, 1, 2].map(|at| clients[at].reply());
            let acknowledged = replies
                .iter()
                .filter(|reply| reply.trim_matches(['[', ']']).parse::<u8>().is_ok())
                .count();
            assert_eq!(standby.call("INCRBY a -1"), acknowledged.to_string(), "{replies:?}");
        },
    );
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn old_primary_stops_accepting_writes_and_keeps_its_data() {
    for fate in ["killed", "idle", "forced"] {
        Setup::new().with(ARCHIVE).with("partitions: 2").run(|cluster| {
            let (primary, standby) =
                (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
            standby.catch_up(&primary);
            with_store(|store| store.is_down = fate != "idle");
            primary.call("SET last 1");
            cluster.advance(seconds(2));
            if fate == "killed" {
                cluster.cut_power(&primary.nodes);
                with_store(|store| store.is_down = false);
            }
            if fate == "forced" {
                standby.tool().admin_fails("promote --timeout 6s", "the store is down");
            }
            let begun = cluster.now();
            assert!(
                standby
                    .tool()
                    .admin(if fate == "forced" { "promote --force" } else { "promote" })
                    .contains("may be lost")
            );
            assert_eq!(standby.call("SET new 1"), "OK");
            assert!(cluster.now() - begun < seconds(3));
            with_store(|store| store.is_down = false);
            primary.restart();
            primary.wait_problem("another cluster has been promoted");
            cluster.kill_all(&primary.nodes);
            primary.restart();
            assert!(primary.call("SET a 1").contains("READONLY"));
            assert!(primary.call("GET last").starts_with("-MASTERDOWN"));
            let saved = primary.tool().admin(&format!("backup {}", directory("saved").display()));
            assert!(saved.contains("backed up 2 keys"), "{saved}");
            for verb in ["demote", "promote"] {
                primary.tool().admin_fails(verb, "--force");
            }
            primary.tool().admin("demote --force");
            assert_equal(&standby, &primary);
        });
    }
}

#[test]
fn delayed_standby_is_promoted_before_a_mistake() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) = (
            Site::first(cluster),
            Site::start(
                cluster,
                &[4],
                &["archive: { url: a, standby: true, delay: 20s }", "partitions: 1"],
            ),
        );
        standby.wait_problem("less than archive.delay ago");
        assert!(standby.call("GET a").contains("LOADING"));
        standby.tool().admin_fails("promote --force", "still loading");
        let begun = cluster.now();
        standby.catch_up(&primary);
        assert!((20..23).contains(&(cluster.now() - begun).as_secs()));
        primary.call("FLUSHALL");
        cluster.advance(seconds(15));
        standby.tool().admin("promote --force");
        assert_eq!(standby.call("DEL mark"), "1");
        primary.wait_status(|status| status.role == ClusterRole::Fenced);
    });
}

#[test]
fn standby_loads_again_after_a_gap_but_not_from_a_damaged_archive() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 2").run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        write_filler(cluster, 20, 10);
        standby.catch_up(&primary);
        cluster.kill(4);
        let next = directory("a")
            .join(segment_name(fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64));
        for line in ["DEL filler:1", "DEL filler:2"] {
            primary.call(line);
            cluster.advance(seconds(2));
        }
        let lost = fs::read(&next).unwrap();
        fs::remove_file(&next).unwrap();
        standby.restart();
        standby.wait_problem("is missing");
        assert_eq!(standby.call("DBSIZE"), "21");
        fs::write(&next, lost).unwrap();
        standby.catch_up(&primary);

        with_store(|store| store.is_down = true);
        primary.call("DEL filler:3 filler:4");
        primary.tool().admin("snapshot");
        cluster.advance(seconds(2));
        cluster.kill(1);
        let loads = standby.loads();
        with_store(|store| store.is_down = false);
        primary.restart();
        assert_equal(&primary, &standby);
        assert_eq!(standby.loads(), loads + 1);
    });
}

#[test]
fn wrong_setting_deletes_no_data_and_a_demotion_can_be_cancelled() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, used) =
            (Site::first(cluster), Site::start(cluster, &[4], &["partitions: 1"]));
        used.call("SET precious 1");
        used.tool().admin_fails("demote", "no archive");
        cluster.stop(4);
        let used = Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]);
        used.wait_problem("belongs to another cluster");
        assert_eq!(used.call("INCR precious"), "2");
        used.tool().admin("demote --force");
        assert_equal(&primary, &used);

        primary.tool().admin("demote");
        assert!(primary.tool().admin("promote").contains("no write is lost"));
        assert_equal(&primary, &used);

        let _other = Site::start(cluster, &[5], &["archive: { url: b }", "partitions: 1"]);
        cluster.stop(4);
        let used = Site::start(cluster, &[4], &["archive: { url: b }", "partitions: 1"]);
        used.wait_problem("lacks this cluster's archive");
        assert_eq!(used.call("EXISTS mark"), "1");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn tables_move_in_both_directions_between_two_cuts() {
    let apart = |table| {
        format!(
            "{ARCHIVE}\npartitions: 1\ntables: [{{ index: {table}, durability: interval }}, {{ index: 5, durability: interval }}]"
        )
    };
    Setup::new().with(&apart(1)).run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        let increment = || {
            primary.connect().pipeline(&[
                "INCR a", "SELECT 5", "INCR a", "SELECT 2", "INCR a", "SELECT 1", "INCR a",
            ])
        };
        for (late, table) in [(5, 2), (6, 1)] {
            standby.catch_up(&primary);
            with_store(|store| store.is_down = true);
            increment();
            cluster.advance(seconds(2));
            primary.apply(&apart(table), "--drop 1 --drop 2");
            increment();
            with_store(|store| store.is_down = false);
            for site in [&Site::start(cluster, &[late], &[STANDBY, "partitions: 2"]), &standby] {
                assert_equal(&primary, site);
                assert_eq!(site.connect().pipeline(&["SELECT 2", "GET a"])[1], "\"1\"");
            }
        }
        primary.apply(&apart(1).replace(']', ", { index: 7, mode: eventual }]"), "");
        assert_equal(&primary, &standby);
        assert_eq!(standby.loads(), 1);

        // A table that moves and returns needs new snapshots.
        with_store(|store| store.is_down = true);
        for table in [2, 1] {
            increment();
            cluster.advance(seconds(2));
            primary.apply(
                &apart(table).replace(']', ", { index: 7, mode: eventual }]"),
                "--drop 1 --drop 2",
            );
        }
        with_store(|store| store.is_down = false);
        assert_equal(&primary, &standby);
    });
}

#[test]
fn table_that_moves_before_the_first_cut_is_loaded_from_new_snapshots() {
    Setup::elastic().with(ARCHIVE).unstarted().run(|cluster| {
        with_store(|store| store.is_down = true);
        cluster.start_all();
        let primary = Site::first(cluster);
        let increment =
            || primary.connect().pipeline(&["SELECT 1", "INCR a", "SELECT 0", "INCR a"]);
        increment();
        primary.tool().admin("partitions split 0");
        let tables = "tables: [{ index: 1, durability: interval }]";
        primary.apply(&format!("{ARCHIVE}\n{tables}"), "--drop 1");
        increment();
        with_store(|store| store.is_down = false);
        assert_equal(&primary, &Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
    });
}

#[test]
fn demotion_waits_for_the_snapshots_after_a_table_has_moved() {
    Setup::elastic().with(ARCHIVE).unstarted().run(|cluster| {
        with_store(|store| (store.is_down, store.refused) = (true, Some("snapshots/")));
        cluster.start_all();
        let primary = Site::first(cluster);
        let tables = "tables: [{ index: 1, durability: interval }]";
        primary.apply(&format!("{ARCHIVE}\n{tables}"), "--drop 1");
        primary.connect().pipeline(&["INCR a", "SELECT 1", "INCR a"]);
        let contents = primary.contents();
        with_store(|store| store.is_down = false);
        let standby = Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]);
        standby.wait_problem("next snapshots");
        cluster.after(seconds(10), |_| with_store(|store| store.refused = None));
        primary.tool().admin("demote");
        standby.tool().admin("promote");
        assert_eq!(standby.contents(), contents);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn child_is_archived_before_the_seal_of_its_parent() {
    Setup::elastic().with(ARCHIVE).with("process_memory: 1GiB").run(|cluster| {
        let primary = Site::first(cluster);
        let standby = Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]);
        let count = |name: &str| fs::read_dir(directory(name)).map_or(0, Iterator::count);
        let push = |text: &str| {
            let lines = Vec::from_iter((0..20).map(|list| format!("RPUSH l{list} {text}")));
            primary.connect().pipeline(&lines);
        };
        standby.catch_up(&primary);
        with_store(|store| store.is_down = true);
        push("first");
        cluster.advance(seconds(2));
        // The parent's backlog takes three segments, and the children's entries fit in the first.
        (0..20).for_each(|_| write_filler(cluster, 20, 50_000));
        push("parent");
        primary.tool().admin("partitions split 0");
        push("child");
        // That segment waits for the children's snapshots, so the next cut names no parents.
        let held: &str = segment_name(count("a/log/0000000") as u64 + 1).leak();
        with_store(|store| (store.is_down, store.refused) = (false, Some(held)));
        cluster.wait_for("both children have snapshots", TIMEOUT, || {
            (count("a/snapshots") >= 2).then_some(())
        });
        cluster.advance(seconds(1));
        with_store(|store| store.refused = None);
        assert_equal(&primary, &standby);
        assert_eq!(standby.loads(), 1);
    });
}

#[test]
fn move_between_partitions_of_the_standby_copies_no_list() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 4"]));
        primary.call(&format!("RPUSH a{}", format!(" {:0100}", 1).repeat(5_000)));
        standby.catch_up(&primary);
        let logged =
            || standby.connect().info("quorate_log_appended_bytes").parse::<u64>().unwrap();
        let before = logged();
        primary.connect().pipeline(&[
            "LMOVE a b LEFT RIGHT",
            "BLPOP c a 1",
            "SORT a LIMIT 0 1 STORE c",
        ]);
        standby.catch_up(&primary);
        assert_eq!(standby.connect().pipeline(&["LLEN a", "LLEN b", "LLEN c"]), ["4998", "1", "1"]);
        assert!((1..100_000).contains(&(logged() - before)));

        quorate_base::rules::use_small_limits();
        cluster.stop(4);
        standby.restart();
        primary.connect().pipeline(&["RENAME a b", "RPUSH b 2", "EXPIRE b 999"]);
        assert_equal(&primary, &standby);
    });
}

#[test]
fn small_standby_stops_before_copies_fill_it() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) = (
            Site::first(cluster),
            Site::start(cluster, &[4], &[STANDBY, "partitions: 1", "process_memory: 128MiB"]),
        );
        primary.call(&format!("RPUSH a{}", format!(" x{:0200}", 1).repeat(5_000)));
        standby.catch_up(&primary);
        primary.connect().pipeline(&Vec::from_iter((0..100).map(|n| format!("COPY a copy{n}"))));
        standby.wait_problem("MiB fit");
        // The newest state fits, but the way there does not.
        primary.call("FLUSHALL");
        cluster.advance(seconds(5));
        standby.tool().admin("demote --force");
        cluster.advance(seconds(5));
        assert_eq!(standby.call("EXISTS a copy99"), "1");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn late_change_of_role_neither_wipes_a_cluster_nor_deposes_a_newer_primary() {
    for cancel in ["promote --timeout 3s", "promote --force"] {
        Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
            let (old, new) =
                (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
            new.catch_up(&old);
            with_store(|store| store.is_down = true);
            old.call("SET unarchived 1");
            cluster.request_role(&old.nodes, Command::Demote);
            old.tool().admin_fails("demote --timeout 3s", "keeps trying");
            assert_eq!(old.tool().try_admin(cancel).is_ok(), cancel.ends_with("force"));
            cluster.kill(1);
            with_store(|store| store.is_down = false);
            assert!(new.tool().admin("promote").contains("may be lost"));
            new.tool().admin_fails("promote", "nothing was changed");
            new.wait_status(|status| {
                status.role == ClusterRole::Primary
                    && status.newest.is_some()
                    && status.problem.is_none()
            });
            old.restart();
            old.wait_status(|status| status.role == ClusterRole::Fenced);
            old.tool().admin_fails("status", "is fenced");
            cluster.advance(seconds(20));
            let saved = old.tool().admin(&format!("backup {}", directory("saved").display()));
            assert!(saved.contains("backed up 2 keys"), "{saved}");
            assert_eq!(new.call("INCR a"), "1");
        });
    }
}

#[test]
fn later_of_two_forced_promotions_wins_although_it_reaches_the_store_last() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let primary = Site::first(cluster);
        let sites = [4, 5].map(|id| Site::start(cluster, &[id], &[STANDBY, "partitions: 1"]));
        sites.iter().for_each(|site| site.catch_up(&primary));
        with_store(|store| store.is_down = true);
        sites.iter().for_each(|site| drop(site.tool().admin("promote --force")));
        cluster.kill(5);
        with_store(|store| store.is_down = false);
        primary.wait_status(|status| status.role == ClusterRole::Fenced);
        sites[1].restart();
        sites[0].wait_status(|status| status.role == ClusterRole::Fenced);
        assert_eq!(sites[1].call("INCR a"), "1");
    });
}

#[test]
fn promotion_does_not_mistake_an_unmounted_archive_for_a_new_one() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (old, new) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        new.catch_up(&old);
        cluster.kill(1);
        fs::rename(directory("a"), directory("away")).unwrap();
        new.tool().admin_fails("promote", "was not promoted");
        (0..2).for_each(|_| drop(new.tool().admin("promote --force")));
        new.wait_problem("lacks this cluster's archive");
        fs::rename(directory("away"), directory("a")).unwrap();
        old.restart();
        old.wait_status(|status| status.role == ClusterRole::Fenced);
    });
}

#[test]
fn switchover_waits_for_each_eventual_replica_and_cuts_off_a_stalled_tool() {
    let tables =
        "partitions: 3\ntables: [{ index: 2, mode: eventual, replicas: 1, durability: sync }]";
    Setup::new().with(ARCHIVE).with(tables).run(|cluster| {
        let (old, new) = (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, tables]));
        new.catch_up(&old);
        cluster
            .connect_to_table(1, 2)
            .pipeline(&Vec::from_iter((0..30).map(|n| format!("SET {n} 1"))));
        cluster.kill(3);
        old.tool().admin_fails("demote --timeout 8s", "on node 3");
        old.restart();
        old.tool().admin("demote");
        cluster.request_role(&new.nodes, Command::Promote);
        new.tool().admin_fails("promote", "cannot restore the eventual tables");
        let mut stalled = new.connect();
        stalled.pipeline(&["CLIENT SETNAME stalled", "CLUSTER WRITABLE"]);
        new.tool().admin(&format!("promote --archive {}", directory("a").display()));
        let Value::Bulk(clients) = new.connect().query(&["CLIENT", "LIST"]) else {
            panic!("no list")
        };
        assert!(!String::from_utf8_lossy(&clients).contains("stalled"));
        assert_eq!(cluster.connect_to_table(4, 2).call("DBSIZE"), "30");
    });
}

#[test]
fn standby_follows_a_new_password() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        standby.catch_up(&primary);
        for edit in ["ACL SETUSER intruder on nopass +@all", "ACL LOAD", "ACL SAVE"] {
            assert!(standby.call(edit).contains("READONLY"), "{edit}");
        }
        primary.call("CONFIG SET requirepass secret");
        cluster.advance(seconds(4));
        let replies = standby.connect().pipeline(&["EXISTS mark", "AUTH secret", "EXISTS mark"]);
        assert!(replies[0].contains("NOAUTH") && replies[2] == "1", "{replies:?}");
    });
}

#[test]
fn standby_setting_does_not_stop_a_running_primary() {
    for first in [ARCHIVE, ""] {
        Setup::new().with(first).with("partitions: 1").run(|cluster| {
            let yaml = cluster.yaml_of(&[1, 2, 3], &format!("{STANDBY}\npartitions: 1"));
            for id in 1..=3 {
                cluster.stop(id);
                cluster.set_yaml_of(id, &yaml);
                cluster.start(id);
                assert_eq!(cluster.call(id, "INCR n"), id.to_string());
            }
        });
    }
}

#[test]
fn standby_is_healthy_only_while_it_has_data_and_follows() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let wrong = "archive: { url: typo, standby: true }";
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4, 5, 6], &[wrong, "partitions: 1"]));
        standby.wait_problem("the archive is empty");
        assert!(!standby.is_ready() && standby.offer() == (false, 0));
        standby.tool().admin_fails("status", "Unavailable: the standby has not loaded");

        cluster.kill_all(&standby.nodes);
        let standby = Site::start(cluster, &[4, 5, 6], &[STANDBY, "partitions: 1"]);
        standby.catch_up(&primary);
        cluster.advance(seconds(1));
        assert!(standby.is_ready() && standby.offer() == (false, 3));
        standby.tool().admin("status");

        fs::rename(directory("a"), directory("away")).unwrap();
        cluster.advance(seconds(3));
        let report = standby.tool().admin_fails("status", "Degraded: the standby is behind");
        assert!(standby.is_ready() && !report.contains("up to date"), "{report}");
    });
}

#[test]
fn clients_are_sent_to_the_new_primary_and_the_switchover_is_no_gap() {
    Setup::new().with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (east, west) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        for (old, new) in [(&east, &west), (&west, &east)] {
            new.catch_up(old);
            cluster.advance(seconds(1));
            assert_eq!([old.offer(), new.offer()], [(true, 0), (false, new.nodes.len())]);
            let (mut idle, mut blocked) = (old.connect(), old.connect());
            blocked.send("BLPOP jobs 0");
            let mut events = cluster.try_connect(new.nodes[0], SENTINEL_PORT).unwrap();
            events.call("SUBSCRIBE +switch-master");
            old.tool().admin("demote");
            assert!(idle.call("PING").starts_with('(') && blocked.reply().starts_with('('));
            assert_eq!(old.offer(), (false, old.nodes.len()));
            new.tool().admin("promote");
            assert_eq!(new.offer(), (true, 0));
            let event = events.reply();
            assert!(new.nodes.iter().any(|id| event.contains(&host(*id))), "{event}");
            new.call("INCR n");
            old.catch_up(new);
            new.wait_status(|status| status.gaps == 0);
        }
        let history = cluster.admin(&format!("history {}", directory("a").display()));
        assert!(history.contains("switchover") && !history.contains("gap"), "{history}");

        // The lost site returns, and must not be offered even before it is fenced.
        cluster.kill_all(&east.nodes);
        west.tool().admin("promote");
        west.wait_status(|status| status.gaps == 1);
        east.nodes.iter().for_each(|id| cluster.launch(*id));
        for _ in 0..500 {
            cluster.advance(ms(10));
            let Ok(mut sentinel) = cluster.try_connect(1, SENTINEL_PORT) else { continue };
            assert!(!sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster").starts_with('['));
        }
        assert!(east.offer() == (false, 0) && !east.is_ready());
    });
}

#[test]
fn demotion_is_refused_while_the_store_is_down() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let primary = Site::first(cluster);
        primary.wait_status(|status| status.newest.is_some());
        let mut client = primary.connect();
        with_store(|store| store.is_down = true);
        primary.tool().admin_fails("demote", "nothing was changed: the store is down");
        assert_eq!(client.call("SET a 1"), "OK");
        primary.tool().admin_fails("promote", "the primary cluster 'scenario' at node1:7001");
    });
}

#[test]
fn promotion_is_refused_while_the_store_is_down_or_hung() {
    on_two_nodes(|cluster, east, west| {
        for (is_down, is_hung) in [(true, false), (false, true)] {
            with_store(|store| (store.is_down, store.is_hung) = (is_down, is_hung));
            cluster.advance(seconds(if is_hung { 7 } else { 2 }));
            west.tool().admin_fails("promote --timeout 5s", "nothing was changed");
            with_store(|store| (store.is_down, store.is_hung) = (false, false));
            west.catch_up(east);
        }
        assert!(west.tool().admin("promote").contains("promoted"));
    });
}

#[test]
fn restart_does_not_hide_an_outage_of_the_store() {
    on_two_nodes(|cluster, east, _| {
        with_store(|store| store.is_down = true);
        cluster.kill(1);
        east.restart();
        cluster.advance(seconds(2));
        east.tool().admin_fails("status", "the archive is behind");
    });
}

#[test]
fn standby_is_promoted_although_the_last_segment_is_truncated() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        standby.catch_up(&primary);
        cluster.kill(1);
        let next = segment_name(fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64);
        fs::write(directory("a").join(next), "QRAR").unwrap();
        assert!(standby.tool().admin("promote").contains("may be lost"));
        standby.wait_status(|status| status.newest.is_some() && status.problem.is_none());
        assert_eq!(standby.call("DEL mark"), "1");
    });
}

/// Returns the number of segments.
fn segments() -> u64 {
    fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64
}

fn writer() -> ArchiveWriter {
    let archive = Archive::open(inspect("a"), None).now_or_never().unwrap().unwrap();
    archive.head().now_or_never().unwrap().unwrap().unwrap().writer
}

/// Runs a story on a primary and a standby with one node each.
fn on_two_nodes(story: impl for<'a> Fn(&Cluster, &'a Site<'a>, &'a Site<'a>) + Send + Sync) {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (primary, standby) =
            (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]));
        standby.catch_up(&primary);
        story(cluster, &primary, &standby);
    });
}

/// Whatever the number of lost segments, the final cut may get that of the standby's last one.
#[test]
fn standby_notices_that_its_last_segment_was_replaced() {
    for lost in 2..=5 {
        on_two_nodes(|cluster, east, west| {
            (0..6).for_each(|_| west.catch_up(east));
            cluster.kill_all(&[1, 4]);
            for sequence in segments() - lost..segments() {
                fs::remove_file(directory("a").join(segment_name(sequence))).unwrap();
            }
            east.restart();
            east.call("SET precious 1");
            east.tool().admin("demote");
            west.restart();
            if west.tool().try_admin("promote --timeout 10s").is_ok() {
                assert_eq!(west.call("EXISTS precious"), "1");
            }
        });
    }
}

#[test]
fn demoted_site_keeps_its_data_if_its_successor_lacks_writes() {
    on_two_nodes(|cluster, east, west| {
        cluster.kill(4);
        let first = segments();
        east.call("SET precious 1");
        east.tool().admin("demote");
        for sequence in first..segments() {
            fs::write(directory("a").join(segment_name(sequence)), "QRAR").unwrap();
        }
        west.restart();
        assert!(west.tool().admin("promote").contains("may be lost"));
        east.wait_status(|status| status.role == ClusterRole::Fenced);
        let saved = east.tool().admin(&format!("backup {}", directory("saved").display()));
        assert!(saved.contains("backed up 2 keys"), "{saved}");
    });
}

#[test]
fn demoted_site_keeps_its_data_if_the_archive_returns_to_an_earlier_primary() {
    on_two_nodes(|_, east, west| {
        let before = segments();
        east.tool().admin("demote");
        west.tool().admin("promote");
        west.call("SET precious 1");
        west.tool().admin("demote");
        for sequence in before..segments() {
            fs::remove_file(directory("a").join(segment_name(sequence))).unwrap();
        }
        west.wait_status(|status| status.role == ClusterRole::Fenced);
        let saved = west.tool().admin(&format!("backup {}", directory("saved").display()));
        assert!(saved.contains("backed up 2 keys"), "{saved}");
    });
}

#[test]
fn primary_with_a_cancelled_demotion_outlasts_a_rollback_of_its_promotion() {
    on_two_nodes(|cluster, east, west| {
        let before = segments();
        east.tool().admin("demote");
        west.tool().admin("promote");
        with_store(|store| store.is_down = true);
        cluster.request_role(&west.nodes, Command::Demote);
        cluster.request_role(&west.nodes, Command::Promote);
        with_store(|store| store.is_down = false);
        west.wait_status(|status| status.role == ClusterRole::Primary && status.newest.is_some());
        cluster.kill_all(&[1, 4]);
        for sequence in before..segments() {
            fs::remove_file(directory("a").join(segment_name(sequence))).unwrap();
        }
        west.restart();
        west.wait_status(|status| status.newest.is_some() || status.role == ClusterRole::Fenced);
        assert_eq!(west.call("INCR b"), "1");
    });
}

#[test]
fn repeated_demotion_keeps_its_final_cut() {
    for is_promoted_first in [false, true] {
        on_two_nodes(|cluster, east, west| {
            let is_final = || writer().final_epoch.is_some();
            let promote = || assert!(west.tool().admin("promote").contains("no write is lost"));
            cluster.request_role(&east.nodes, Command::Demote);
            cluster.step_until("the final cut is stored", is_final);
            cluster.kill(1);
            is_promoted_first.then(promote);
            let stored = segments();
            east.restart();
            east.wait_status(|status| status.role == ClusterRole::Standby);
            assert!(is_promoted_first || segments() == stored);
            (!is_promoted_first).then(promote);
            east.catch_up(west);
        });
    }
}

fn switch_over(from: &Site<'_>, to: &Site<'_>) {
    from.tool().admin("demote");
    to.tool().admin("promote");
    from.catch_up(to);
}

/// Switches over to `standby` and back. Returns a function that leaves only one of the standby's
/// segments on the mount point.
fn stray_of(standby: &Site<'_>, primary: &Site<'_>) -> impl Fn() + use<> {
    switch_over(primary, standby);
    let stray = segment_name(segments() - 1);
    let bytes = fs::read(directory("a").join(&stray)).unwrap();
    switch_over(standby, primary);
    move || {
        let _ = fs::remove_dir_all(directory("mount point"));
        let path = directory("mount point").join(&stray);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, &bytes).unwrap();
    }
}

#[test]
fn stray_from_an_earlier_timeline_of_the_new_primary_fences_no_site() {
    on_two_nodes(|cluster, east, west| {
        let show_stray = stray_of(west, east);
        // Finding the newest segment takes three requests.
        for outage in (1..12).map(|first| first..first + 3) {
            east.tool().admin("demote");
            cluster.kill(east.nodes[0]);
            west.tool().admin("promote");
            cluster.kill(west.nodes[0]);
            show_stray();
            with_store(|store| (store.requests, store.unmounted_requests) = (0, outage.clone()));
            east.restart();
            cluster.advance(seconds(5));
            assert_eq!(cluster.map(east.nodes[0]).role.role, ClusterRole::Standby, "{outage:?}");
            west.restart();
            east.catch_up(west);
            switch_over(west, east);
        }
    });
}

#[test]
fn mount_that_is_missing_for_a_moment_fences_no_site() {
    on_two_nodes(|cluster, east, west| {
        let show_stray = stray_of(west, east);
        cluster.kill(4);
        let timeline = writer().timeline;
        let change_role = |commands: &[Command], role, outage: Range<u64>| {
            show_stray();
            commands.iter().for_each(|command| cluster.request_role(&east.nodes, *command));
            with_store(|store| (store.requests, store.unmounted_requests) = (0, outage));
            cluster.advance(seconds(5));
            east.wait_status(|status| status.role == role);
        };
        // Finding the newest segment takes three requests.
        for outage in (1..20).map(|first| first..first + 3) {
            change_role(&[Command::Demote, Command::Promote], ClusterRole::Primary, outage.clone());
            change_role(&[Command::Restart], ClusterRole::Primary, outage.clone());
            change_role(&[Command::Demote], ClusterRole::Standby, 0..0);
            change_role(&[Command::Restart], ClusterRole::Standby, outage);
            change_role(&[Command::Promote], ClusterRole::Primary, 0..0);
        }
        assert_eq!(writer().timeline, timeline, "a needless takeover begins a new timeline");
    });
}

#[test]
fn mount_that_is_missing_for_one_request_revokes_no_final_cut() {
    on_two_nodes(|cluster, mut from, mut to| {
        for request in 1..40 {
            from.tool().admin("demote");
            cluster.kill(from.nodes[0]);
            cluster.request_role(&to.nodes, Command::Promote);
            with_store(|store| {
                (store.requests, store.unmounted_requests) = (0, request..request + 1)
            });
            let role = || cluster.map(to.nodes[0]).role.role;
            cluster.wait_for("the promotion ends", TIMEOUT, || {
                (role() != ClusterRole::Promoting).then_some(())
            });
            // A promotion gives up if it begins without the archive.
            if role() == ClusterRole::Standby {
                to.tool().admin("promote");
            }
            assert!(writer().is_lossless, "request {request}");
            from.restart();
            from.catch_up(to);
            (from, to) = (to, from);
        }
    });
}

#[test]
fn replaced_site_is_not_offered_while_its_store_is_slow() {
    on_two_nodes(|cluster, east, west| {
        cluster.kill(1);
        west.tool().admin("promote --force");
        cluster.kill(4);
        with_store(|store| store.delay = ms(400));
        east.restart();
        for _ in 0..100 {
            assert!(!east.offer().0);
            cluster.advance(ms(100));
        }
    });
}

#[test]
fn promotion_below_the_old_primarys_next_segment_still_fences_it() {
    on_two_nodes(|_, east, west| {
        (0..12).for_each(|_| west.catch_up(east));
        for sequence in segments() - 10..segments() {
            fs::remove_file(directory("a").join(segment_name(sequence))).unwrap();
        }
        west.tool().admin("promote --force");
        east.call("SET a 1");
        east.wait_status(|status| status.role == ClusterRole::Fenced);
        assert_eq!(west.call("INCR b"), "1");
    });
}

#[test]
fn site_that_returns_without_its_disks_is_fenced() {
    on_two_nodes(|cluster, east, west| {
        cluster.lose_disk(1);
        west.tool().admin("promote");
        east.restart();
        cluster.advance(seconds(1));
        // An empty mount point must not make it a primary again.
        fs::rename(directory("a"), directory("away")).unwrap();
        cluster.advance(seconds(5));
        assert!(east.offer() == (false, 0) && !east.is_ready());
        assert!(east.call("SET a 1").starts_with("-READONLY"));
        let _ = fs::remove_dir_all(directory("a"));
        fs::rename(directory("away"), directory("a")).unwrap();
        east.tool().admin_fails("demote", "nothing was changed");
        east.tool().admin("demote --force");
        assert_equal(west, east);
    });
}

#[test]
fn standby_reports_and_gets_an_eventual_table_that_the_primary_has_added() {
    on_two_nodes(|cluster, east, west| {
        let tables = "partitions: 1\ntables: [{ index: 5, mode: eventual, replicas: 1 }]";
        east.apply(&format!("{ARCHIVE}\n{tables}"), "");
        cluster.connect_to_table(1, 5).call("SET a 1");
        west.catch_up(east);
        west.tool().admin_fails("status", "table 5 must be eventual");
        let promote = format!("promote --archive {}", directory("a").display());
        west.tool().admin_fails(&promote, "nothing was changed");
        for tables in [tables.into(), tables.replace(']', ", { index: 7, placement: seven }]")] {
            west.apply(&format!("{STANDBY}\n{tables}"), "");
        }
        west.tool().admin("status");
        east.tool().admin("demote");
        west.tool().admin(&promote);
        assert_eq!(cluster.connect_to_table(4, 5).call("GET a"), "\"1\"");
    });
}

#[test]
fn standby_shows_all_writes_of_a_long_script_whose_commit_is_under_way() {
    let setup = Setup::new().with(ARCHIVE).with("partitions: 1");
    setup.detects(Rule::ArchiveFinishesStagedWrites).run(|cluster| {
        let primary = Site::first(cluster);
        let standby = Site::start(cluster, &[4], &[STANDBY, "partitions: 1"]);
        standby.catch_up(&primary);
        let mut script = super::long_commits::start_commit(cluster, 2, 1_800);
        standby.catch_up(&primary);
        assert_eq!(script.reply_within(ms(1)), None);
        assert_eq!(standby.call("DBSIZE"), "1802");
        assert_eq!(script.reply(), "1");
        assert_equal(&primary, &standby);
    });
}

#[test]
fn proxy_hides_a_planned_switchover() {
    Setup::elastic().with(ARCHIVE).run(|cluster| {
        let (primary, standby) = (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY]));
        standby.catch_up(&primary);
        cluster.start_proxy(&[1, 4]);
        let counters =
            [("INCR a", "#"), ("INCR b|GET b|MULTI|INCR c|EXEC", r##"# "#" OK QUEUED [#]"##)];
        let counters = counters.map(|(lines, expected)| count(cluster, lines, expected));
        await_rounds(cluster, &counters);
        primary.tool().admin("demote");
        standby.tool().admin("promote");
        await_rounds(cluster, &counters);
    });
}

#[test]
fn proxy_does_not_repeat_a_write_after_an_unplanned_promotion() {
    Setup::elastic().with(ARCHIVE).detects(Rule::OnlyTheSameClusterGivesProof).run(|cluster| {
        let (primary, standby) = (Site::first(cluster), Site::start(cluster, &[4], &[STANDBY]));
        standby.catch_up(&primary);
        cluster.start_proxy(&[1, 4]);
        let mut client = cluster.connect_to_proxy();
        cluster.lose_proxied_replies(1);
        client.send("INCR n");
        cluster.advance(ms(100));
        cluster.pause_proxy(|| {
            standby.catch_up(&primary);
            cluster.kill_all(&primary.nodes);
            standby.tool().admin("promote --force");
        });
        assert!(client.reply().starts_with("-UNKNOWN"));
        assert_eq!(client.call("GET n"), "\"1\"");
    });
}

#[test]
fn standby_has_the_search_indexes_of_its_primary() {
    Setup::new().with(ARCHIVE).with("partitions: 3").run(|cluster| {
        let primary = Site::first(cluster);
        super::search::add_books(cluster, 10);
        assert_eq!(primary.call("FT.CREATE books SCHEMA year NUMERIC"), "OK");
        let standby = Site::start(cluster, &[4], &[STANDBY, "partitions: 2"]);
        let reads = [
            "FT._LIST",
            "FT.SEARCH library * NOCONTENT",
            "DBSIZE",
            "SELECT 1",
            "FT._LIST",
            "FT.SEARCH books * LIMIT 0 0",
        ];
        for changes in [
            &["FT.ALIASADD library books"][..],
            &["FT.CREATE old FILTER @year<4 SCHEMA year NUMERIC", "FT.DROPINDEX old DD"],
            &[
                "SWAPDB 0 1",
                "MULTI",
                "FT.CREATE library SCHEMA year NUMERIC",
                "HSET a year 1",
                "DBSIZE",
                "EXEC",
            ],
            &["SELECT 1", "FLUSHDB"],
        ] {
            let replies = primary.connect().pipeline(changes);
            assert!(!replies.concat().contains('-'), "{replies:?}");
            standby.catch_up(&primary);
            assert_eq!(
                standby.connect().pipeline(&reads),
                primary.connect().pipeline(&reads),
                "after {changes:?}"
            );
        }
        assert_eq!(standby.call("FT.SEARCH library * NOCONTENT"), r#"[1 "a"]"#);
    });
}
