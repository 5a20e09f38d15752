//! The continuous archive, and restores from it through the `admin` tool.

use super::backups::{start_afresh, write_filler};
use super::catchup::write_slowly;
use crate::machine::Condition;
use crate::object_store::{count, directory, inspect, with_store};
use crate::scripted::{Cluster, Setup, TIMEOUT, ms, seconds};
use futures::FutureExt;
use quorate_archive::archive::{Archive, segment_name};
use quorate_archive::error::ArchiveError;
use quorate_archive::history::History;
use quorate_archive::replay::Contents;
use quorate_base::archive::ArchiveStatus;
use quorate_base::ids::Millis;
use quorate_base::rules::{Rule, broken};
use std::fs;

const ARCHIVE: &str = "archive: { url: a }";

/// Runs a story on one partition, and on several.
fn on_both_layouts(story: impl Fn(&Cluster) + Send + Sync) {
    for partitions in ["partitions: 1", "partitions: 6"] {
        Setup::new().with(ARCHIVE).with(partitions).run(&story);
    }
}

fn command(verb: &str, options: &str) -> String {
    format!("{verb} {} {options}", directory("a").display()).trim().to_owned()
}

fn status(cluster: &Cluster) -> ArchiveStatus {
    let running = cluster.ids().into_iter().filter(|id| cluster.is_running(*id));
    let reports = running.filter_map(|id| {
        serde_json::from_value::<ArchiveStatus>(cluster.status(id)?["archive"].take()).ok()
    });
    reports.max_by_key(|one| (one.is_active, one.newest)).unwrap_or_default()
}

/// Waits until all writes so far are restorable, and returns the option that selects this state.
fn archived(cluster: &Cluster) -> String {
    let mut newest = status(cluster).newest;
    // The first new cut may have begun before the last write.
    for _ in 0..2 {
        newest = cluster.wait_for("the archive advances", TIMEOUT, || {
            Some(status(cluster).newest).filter(|time| *time > newest)
        });
    }
    format!("--at {}", quorate_logging::time::format(newest.unwrap()))
}

/// Restores table 0 into table 9, and returns the reply of a command there.
#[track_caller]
fn query_at(cluster: &Cluster, moment: &str, line: &str) -> String {
    cluster.admin(&command("restore", &format!("{moment} --db 0 --map-db 0:9")));
    cluster.connect_to_table(2, 9).pipeline(&[line, "FLUSHDB"]).remove(0)
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn flush_is_undone_with_every_write_before_it() {
    on_both_layouts(|cluster| {
        let flushes: [(&str, &[&str]); 4] = [
            ("flushall", &["SWAPDB 6 7", "FLUSHALL"]),
            ("flushdb", &["MULTI", "INCR a", "FLUSHDB", "EXEC"]),
            ("flushall", &["EVAL redis.call('incr','a');redis.call('flushall') 1 a"]),
            ("swapdb", &["SWAPDB 0 5"]),
        ];
        for (round, (landmark, flush)) in (1..).zip(flushes) {
            let mut client = cluster.connect(2);
            client.pipeline(&[&["INCR a", "INCR b", "INCR c"], flush].concat());
            client.call("SET later 1");
            archived(cluster);
            let history = cluster.admin(&command("history", "")).to_lowercase();
            let landmark = history
                .lines()
                .rfind(|line| line.contains(landmark))
                .unwrap()
                .split_whitespace()
                .next()
                .unwrap();
            cluster.admin(&command("restore", &format!("--before {landmark} --db 0 --map-db 0:9")));
            assert_eq!(client.call("SWAPDB 0 9"), "OK");
            assert_eq!(
                client.call("MGET a b c later"),
                format!(r#"["{round}" "{round}" "{round}" nil]"#)
            );
            cluster.admin_fails(
                &command("restore", "--before 1 --db 0 --map-db 0:9"),
                "table 9 holds 1 keys",
            );
            client.pipeline(&["SELECT 9", "DEL later"]);
        }
        cluster.admin_fails(&command("restore", "--before flushall --force"), "several landmarks");
        let history = cluster.admin(&command("history", ""));
        assert_eq!(history.matches("LOAD").count(), 1);
        assert!(
            ["FLUSHALL", "FLUSHDB 0", "SWAPDB 0 5", "LOAD"]
                .iter()
                .all(|name| history.contains(name)),
            "{history}"
        );
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn flush_before_the_first_cut_is_undone() {
    Setup::new().with(ARCHIVE).with("process_memory: 1GiB").unstarted().run(|cluster| {
        with_store(|store| store.is_down = true);
        cluster.start_all();
        // The backlog fills several segments, of which only the last has a cut.
        (0..20).for_each(|_| write_filler(cluster, 20, 50_000));
        cluster.connect(1).pipeline(&["SET a 1", "FLUSHALL"]);
        with_store(|store| store.is_down = false);
        archived(cluster);
        let first = async { Archive::open(inspect("a"), None).await?.manifest(0).await };
        assert_eq!(first.now_or_never().unwrap().unwrap().time(), None);
        assert_eq!(query_at(cluster, "--before flushall", "GET a"), "\"1\"");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn entries_that_are_lost_before_the_first_cut_are_reported() {
    let setup = Setup::new().with(ARCHIVE).with("partitions: 1").with("process_memory: 256MiB");
    setup.unstarted().run(|cluster| {
        with_store(|store| store.is_down = true);
        cluster.start_all();
        cluster.connect(1).pipeline(&["SET a 1", "FLUSHALL"]);
        (0..40).for_each(|_| write_filler(cluster, 20, 50_000));
        with_store(|store| store.is_down = false);
        let moment = archived(cluster);
        cluster.wait_for_log(1, &["WARN", "earlier states and landmarks cannot be restored"]);
        assert_eq!(query_at(cluster, &moment, "DBSIZE"), "20");
    });
}

#[test]
fn lost_site_is_restored_and_the_new_cluster_cannot_write_to_the_archive() {
    let eventual =
        |replicas| format!("tables: [{{ index: 1, mode: eventual, replicas: {replicas} }}]");
    Setup::new().with(ARCHIVE).with("partitions: 3").with(&eventual(3)).run(|cluster| {
        let mut client = cluster.connect(1);
        client.call_words(&[
            "FUNCTION",
            "LOAD",
            "#!lua name=l\nredis.register_function('f', function() return 7 end)",
        ]);
        client.pipeline(&[
            "ACL SETUSER app on >pw ~* +@all",
            "CONFIG SET maxclients 77",
            "MSET a 1 b 2",
            "SELECT 1",
            "SET kept 1",
            "SET gone 1",
            "DEL gone",
        ]);
        archived(cluster);
        start_afresh(cluster, &[1], &format!("partitions: 2\n{}\n{ARCHIVE}", eventual(1)));
        cluster.wait_for_log(1, &["belongs to another cluster"]);
        cluster.admin(&command("restore", "--users --settings"));
        let replies = cluster.connect(1).pipeline(&[
            "AUTH app pw",
            "FCALL f 0",
            "CONFIG GET maxclients",
            "EXISTS a b",
            "SELECT 1",
            "KEYS *",
        ]);
        assert_eq!(replies, ["OK", "7", r#"["maxclients" "77"]"#, "2", "OK", r#"["kept"]"#]);
    });
}

/// The store is down during the changes, so no partition but the last ones ever gets a snapshot
/// into it.
#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn moments_amid_splits_and_merges_have_all_keys() {
    for is_down in [false, true] {
        Setup::elastic().with(ARCHIVE).run(|cluster| {
            write_filler(cluster, 100, 10);
            let mut moments = vec![(archived(cluster), 100)];
            with_store(|store| store.is_down = is_down);
            for (keys, change) in (101..).zip(["split 0", "split 2", "merge 1 3"]) {
                cluster.admin(&format!("partitions {change}"));
                write_filler(cluster, keys, 10);
                moments.extend((!is_down).then(|| (archived(cluster), keys)));
            }
            cluster.call(1, "FLUSHALL");
            with_store(|store| store.is_down = false);
            moments.extend([(archived(cluster), 0), ("--before flushall".into(), 103)]);
            moments.iter().for_each(|(moment, keys)| {
                assert_eq!(query_at(cluster, moment, "DBSIZE"), keys.to_string())
            });
        });
    }
}

#[test]
fn landmark_after_a_split_in_a_long_outage_is_restorable() {
    Setup::elastic().with(ARCHIVE).detects(Rule::ParentsAwaitTheArchive).run(|cluster| {
        // The first parent stays in any case, because it has the catalog.
        cluster.admin("partitions split 0");
        write_filler(cluster, 20, 10);
        archived(cluster);
        with_store(|store| store.is_down = true);
        write_filler(cluster, 21, 10);
        cluster.advance(seconds(2));
        cluster.admin("partitions split 2");
        write_filler(cluster, 30, 10);
        cluster.call(1, "FLUSHALL");
        cluster.advance(seconds(30));
        with_store(|store| store.is_down = false);
        archived(cluster);
        assert_eq!(query_at(cluster, "--before flushall", "DBSIZE"), "30");
        cluster.wait_for("the parent is deleted", TIMEOUT, || {
            cluster.map(1).placement.partitions().all(|id| id.0 != 2).then_some(())
        });
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn parent_deleted_during_an_outage_does_not_stand_in_for_its_children() {
    Setup::elastic().with(ARCHIVE).detects(Rule::CutsExcludeFormerPartitions).run(|cluster| {
        cluster.admin("partitions split 0");
        write_filler(cluster, 100, 10);
        archived(cluster);
        with_store(|store| store.is_down = true);
        write_filler(cluster, 101, 10);
        cluster.advance(seconds(2));
        // The parent would otherwise stay until its entries are archived, or dropped for memory.
        broken(Rule::ParentsAwaitTheArchive, || {
            cluster.admin("partitions split 2");
            write_filler(cluster, 200, 10);
            cluster.advance(seconds(90));
        });
        let recent = status(cluster).newest.unwrap().0 + 60_000;
        with_store(|store| store.is_down = false);
        let first = cluster.wait_for("the archive catches up", TIMEOUT, || {
            status(cluster).newest.filter(|time| time.0 > recent)
        });
        let moment = format!("--at {}", quorate_logging::time::format(first));
        assert_eq!(query_at(cluster, &moment, "DBSIZE"), "200");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn failovers_and_a_full_restart_lose_no_entry() {
    on_both_layouts(|cluster| {
        for id in 1..=3 {
            let other = id % 3 + 1;
            cluster.call(other, "INCR n");
            cluster.isolate(&[id]);
            cluster.advance(seconds(3));
            assert_eq!(cluster.call(other, "MSET a 1 b 2"), "OK");
            archived(cluster);
            cluster.heal();
            cluster.advance(seconds(5));
        }
        assert_eq!(cluster.connect(1).pipeline(&["INCR n", "FLUSHALL"]), ["4", "OK"]);
        cluster.cut_power(&[1, 2, 3]);
        cluster.start_all();
        archived(cluster);
        assert_eq!(query_at(cluster, "--before flushall", "GET n"), "\"4\"");
        assert_eq!(status(cluster).gaps, 0);
        assert!((1..=3).all(|id| !cluster.log(id).contains("starting again from a snapshot")));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn only_follower_with_the_entries_may_be_briefly_unreachable() {
    Setup::new().with(ARCHIVE).with("partitions: 1").run(|cluster| {
        archived(cluster);
        with_store(|store| store.is_down = true);
        cluster.connect(1).pipeline(&["SET a 1", "FLUSHALL"]);
        // A node that restarts from a snapshot no longer has the earlier entries.
        for id in [1, 2] {
            cluster.call(id, "CLUSTER SNAPSHOT");
            cluster.advance(seconds(2));
            cluster.kill(id);
            cluster.start(id);
        }
        cluster.isolate(&[3]);
        cluster.advance(seconds(15));
        with_store(|store| store.is_down = false);
        cluster.wait_for("the archiver waits for node 3", TIMEOUT, || {
            let reports = [1, 2].map(|id| cluster.status(id).unwrap()["archive"].to_string());
            reports.concat().contains("partition 0 is unavailable").then_some(())
        });
        cluster.heal();
        archived(cluster);
        assert_eq!(query_at(cluster, "--before flushall", "GET a"), "\"1\"");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn long_outage_blocks_no_write_and_leaves_a_gap() {
    Setup::new().with(ARCHIVE).with("partitions: 1").with("process_memory: 256MiB").run(
        |cluster| {
            cluster.call(1, "SET a 1");
            let before = archived(cluster);
            with_store(|store| store.is_down = true);
            cluster.call(1, "SET a 2");
            cluster.advance(seconds(15));
            (0..40).for_each(|_| write_filler(cluster, 20, 50_000));
            let report = cluster.admin_fails("status", "the store is down");
            assert!(report.contains("recent writes are not in the archive"), "{report}");
            assert_eq!(cluster.http(1, "/readyz").unwrap().0, 200);
            with_store(|store| store.is_down = false);
            let after = archived(cluster);
            assert!(cluster.log(1).contains("starting again from a snapshot"));
            assert!(
                status(cluster).gaps == 1 && cluster.admin(&command("history", "")).contains("gap")
            );
            let report = cluster.admin("status");
            assert!(report.contains("restorable up to") && report.contains("1 gaps"), "{report}");
            assert_eq!(
                [before, after].map(|moment| query_at(cluster, &moment, "DBSIZE")),
                ["1", "21"]
            );
        },
    );
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn retention_deletes_old_objects_and_keeps_the_snapshots_that_later_cuts_need() {
    Setup::new().with("archive: { url: a, retention: 20s }").with("partitions: 3").run(|cluster| {
        write_filler(cluster, 30, 10);
        let moments: Vec<_> = (0..35)
            .map(|_| {
                cluster.call(1, "INCR n");
                archived(cluster)
            })
            .collect();
        assert!(!directory("a").join(segment_name(5)).exists());
        assert!(fs::read_dir(directory("a/snapshots")).unwrap().count() <= 7);
        assert_eq!(query_at(cluster, &moments[26], "GET n"), "\"27\"");
        assert_eq!(query_at(cluster, &moments[28], "DBSIZE"), "31");
        cluster.admin_fails(&command("restore", &moments[10]), "the oldest restorable time");
        cluster.admin(&command("verify-backup", ""));
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn idle_cluster_sends_few_requests_and_a_wrong_date_deletes_nothing() {
    Setup::new().with("archive: { url: a, retention: 12m }").with("partitions: 3").run(|cluster| {
        let moments = [1, 2].map(|n| {
            cluster.call(1, &format!("MSET a {n} b {n}"));
            archived(cluster)
        });
        cluster.advance(seconds(38));
        let before = with_store(|store| store.requests);
        cluster.advance(seconds(30));
        // Two checks of the location, and up to two passes over the few objects.
        let objects = count(&directory("a")) as u64;
        assert!(with_store(|store| store.requests) <= before + 6 + 2 * objects, "{objects}");
        (1..=3).for_each(|id| cluster.shift_clock(id, 3_600_000));
        cluster.call(1, "SET a 3");
        cluster.advance(seconds(115));
        (1..=3).for_each(|id| cluster.shift_clock(id, -3_600_000));
        cluster.call(1, "SET a 4");
        cluster.advance(seconds(3));
        assert_eq!(query_at(cluster, &archived(cluster), "GET a"), "\"4\"");
        assert_eq!(query_at(cluster, &moments[0], "GET a"), "\"1\"");
    });
}

/// Writes through node 1, and returns the segment and the time of the cut that follows.
fn write_cut(cluster: &Cluster) -> (u64, Millis) {
    cluster.call(1, "INCR n");
    cluster.advance(seconds(3));
    let archive = Archive::open(inspect("a"), None).now_or_never().unwrap().unwrap();
    archive.head().now_or_never().unwrap().unwrap().unwrap().newest.unwrap()
}

/// Returns the segment that `restore --at` would choose.
fn cut_at(time: Millis) -> Result<u64, ArchiveError> {
    let archive = Archive::open(inspect("a"), None).now_or_never().unwrap().unwrap();
    let history = History::read(&archive).now_or_never().unwrap().unwrap();
    history.at(time).now_or_never().unwrap().map(|cut| cut.manifest.mark.sequence)
}

#[test]
fn lost_segment_hides_no_cut_from_before_the_clock_went_back() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let write = || write_cut(cluster);
        let (wanted, time) = [write(), write(), write()][1];
        cluster.shift_clock(1, -20_000);
        let later: Vec<_> = (0..8).map(|_| write()).collect();
        let (lost, _) = *later.iter().rfind(|(_, at)| *at < time).unwrap();
        assert!(lost > later[0].0 && later[7].1 > time, "{time:?} is not among {later:?}");
        let lose = |sequence| fs::write(directory("a").join(segment_name(sequence)), "QRAR");
        lose(lost).unwrap();
        assert_eq!(cut_at(time).unwrap(), wanted);
        assert!(cut_at(Millis(time.0 + 1)).is_err(), "the lost cut might be closer");
        (lost..count(&directory("a/log")) as u64).try_for_each(lose).unwrap();
        assert_eq!(cut_at(time).unwrap(), wanted, "the newest segments are lost");
    });
}

#[test]
fn loss_of_the_last_cut_before_the_clock_went_back_is_reported() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let [_, _, (lost, time)] = [(); 3].map(|()| write_cut(cluster));
        cluster.shift_clock(1, -60_000);
        write_cut(cluster);
        fs::write(directory("a").join(segment_name(lost)), "QRAR").unwrap();
        assert!(cut_at(time).is_err_and(|error| error.is_loss()));

        // The lost cut cannot be the closest to a time after the clock has caught up.
        cluster.advance(seconds(70));
        let (newest, later) = write_cut(cluster);
        assert!(later > time);
        assert_eq!(cut_at(Millis(later.0 + 100_000)).unwrap(), newest);
    });
}

#[test]
fn loss_of_the_first_cut_after_the_clock_went_back_is_reported() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let (oldest, early) = write_cut(cluster);
        cluster.advance(seconds(70));
        write_cut(cluster);
        cluster.shift_clock(1, -60_000);
        let [(lost, time), _] = [(); 2].map(|()| write_cut(cluster));
        fs::write(directory("a").join(segment_name(lost)), "QRAR").unwrap();
        assert!(cut_at(Millis(time.0 + 100)).is_err_and(|error| error.is_loss()));
        assert_eq!(cut_at(Millis(early.0 + 100)).unwrap(), oldest);
    });
}

#[test]
fn renamed_segment_does_not_stop_the_archive() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let [_, (last, _)] = [(); 2].map(|()| write_cut(cluster));
        cluster.kill(1);
        let path = directory("a").join(segment_name(last));
        fs::rename(&path, format!("{}-damaged", path.display())).unwrap();
        cluster.start(1);
        cluster.call(1, "INCR n");
        archived(cluster);
        assert!(cluster.admin(&command("verify-backup", "")).contains("intact: 1 keys"));
    });
}

#[test]
fn mount_that_returns_during_a_write_leaves_no_hole_in_the_log() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        write_cut(cluster);
        // The outage includes a segment's creation and one more request.
        for first in 1..6 {
            let _ = fs::remove_dir_all(directory("mount point"));
            with_store(|store| (store.requests, store.unmounted_requests) = (0, first..first + 2));
            let [_, (last, _)] = [(); 2].map(|()| write_cut(cluster));
            assert_eq!(count(&directory("a/log")) as u64, last + 1, "from request {first}");
        }
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn lost_object_is_named_with_the_last_restorable_time() {
    Setup::new().with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let write = || {
            cluster.call(1, "INCR n");
            archived(cluster);
        };
        write();
        let name = segment_name(fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64);
        (0..4).for_each(|_| write());
        let path = directory("a").join(&name);
        fs::copy(directory("a").join(segment_name(0)), &path).unwrap();
        cluster.admin_fails(&command("verify-backup", ""), &format!("{name} is damaged"));
        fs::remove_file(path).unwrap();
        let error = cluster.admin_fails(
            &command("restore", "--force"),
            &format!("{name} is missing; the last restorable time is"),
        );
        assert_eq!(
            query_at(
                cluster,
                &format!("--at {}", error.split_whitespace().last().unwrap()),
                "GET n"
            ),
            "\"1\""
        );
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn selected_and_expired_keys_are_restored_on_request() {
    Setup::new().with(ARCHIVE).with("partitions: 2").run(|cluster| {
        cluster.connect(1).pipeline(&["SET user:1 x EX 10", "SET user:2 y", "SET other z"]);
        let moment = archived(cluster) + " --match user:*";
        cluster.advance(seconds(10));
        assert_eq!(query_at(cluster, &moment, "KEYS *"), r#"["user:2"]"#);
        assert_eq!(
            query_at(cluster, &format!("{moment} --drop-ttls"), "MGET user:1 user:2 other"),
            r#"["x" "y" nil]"#
        );
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn archive_starts_from_snapshots_under_transactions_and_leaves_out_caches() {
    Setup::new()
        .with("partitions: 3")
        .with("tables: [{ index: 1, eviction: allkeys-lru, placement: cache }]")
        .run(|cluster| {
            write_filler(cluster, 30, 10);
            cluster.admin("snapshot");
            cluster.advance(seconds(2));
            cluster.set_yaml(&format!("{}\n{ARCHIVE}", cluster.yaml()));
            // After the restart, a moving leadership could give two nodes the same key.
            let keys = cluster.keys_everywhere("k");
            with_store(|store| store.is_down = true);
            cluster.kill_all(&[1, 2, 3]);
            cluster.start_all();
            let load = cluster.start_load(&keys, &keys);
            with_store(|store| store.is_down = false);
            let moment = archived(cluster);
            assert_eq!(load.finish(), [""; 0]);
            let values = query_at(cluster, &moment, &crate::scripted::mget(&keys));
            let values: Vec<_> = values.trim_matches(['[', ']']).split(' ').collect();
            assert_eq!(values, [values[0]; 3]);
            assert_eq!(query_at(cluster, &moment, "DBSIZE"), "33");
            assert!(cluster.admin(&command("history", "")).contains("without tables 1 "));
        });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn missing_objects_cause_new_snapshots_and_no_loss_of_history() {
    Setup::new().with("archive: { url: a, retention: 80s }").with("partitions: 1").run(|cluster| {
        let moments = [(); 3].map(|()| {
            cluster.call(1, "INCR n");
            archived(cluster)
        });
        let last = fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64 - 1;
        cluster.call(1, "INCR n");
        archived(cluster);
        ["owner".into(), segment_name(last)]
            .iter()
            .for_each(|name| fs::remove_file(directory("a").join(name)).unwrap());
        cluster.wait_for_log(1, &["is missing or damaged; starting again"]);
        assert_eq!(query_at(cluster, &archived(cluster), "GET n"), "\"4\"");
        assert_eq!(query_at(cluster, &moments[0], "GET n"), "\"1\"");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn dead_eventual_replica_neither_stands_in_for_newer_ones_nor_stops_retention() {
    let table = "tables: [{ index: 1, mode: eventual, replicas: 3, write: 1 }]\npartitions: 1\nprocess_memory: 256MiB";
    Setup::new().with("archive: { url: a, retention: 40s }").with(table).run(|cluster| {
        let mut client = cluster.connect_to_table(1, 1);
        client.call("SET x old");
        archived(cluster);
        cluster.kill(3);
        with_store(|store| store.is_down = true);
        client.call("SET x new");
        cluster.advance(seconds(2));
        (0..400).for_each(|_| drop(client.values(&[format!("SET k {}", "x".repeat(100_000))])));
        with_store(|store| store.is_down = false);
        let moment = archived(cluster);
        assert!(cluster.log(1).contains("starting again from a snapshot"));
        let file = directory("dump.rdb");
        assert!(
            cluster
                .admin(&command(&format!("export {} --archive", file.display()), &moment))
                .contains("exported 2 keys")
        );
        cluster.advance(seconds(90));
        assert!(!directory("a").join(segment_name(2)).exists());
    });
}

#[test]
fn last_node_archives_its_writes_before_it_stops() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        archived(cluster);
        cluster.call(1, "SET a 1");
        cluster.stop(1);
        assert!(cluster.admin(&command("verify-backup", "")).contains("intact: 1 keys"));
    });
}

#[test]
fn power_loss_just_after_the_first_cut_does_not_lock_the_cluster_out() {
    Setup::new()
        .nodes(1)
        .with(ARCHIVE)
        .with("partitions: 1\ndefaults: { durability: interval }")
        .run(|cluster| {
            for _ in 0..4 {
                let count = || fs::read_dir(directory("a/log/0000000")).map_or(0, Iterator::count);
                let before = count();
                cluster
                    .wait_for("a segment is stored", TIMEOUT, || (count() > before).then_some(()));
                cluster.cut_power(&[1]);
                cluster.start_all();
            }
            archived(cluster);
        });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn damaged_segment_hides_no_later_landmark() {
    Setup::new().with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let last = || fs::read_dir(directory("a/log/0000000")).unwrap().count() as u64 - 1;
        let paths = ["SET a 1", "SWAPDB 3 4", "SET a 2"].map(|line| {
            cluster.call(1, line);
            archived(cluster);
            directory("a").join(segment_name(last()))
        });
        cluster.kill_all(&[1, 2, 3]);
        fs::remove_file(&paths[1]).unwrap();
        fs::write(&paths[2], "damaged").unwrap();
        cluster.start_all();
        archived(cluster);
        cluster.call(1, "FLUSHALL");
        archived(cluster);
        let history = cluster.admin(&command("history", ""));
        assert!(history.contains("is missing") && history.contains("FLUSHALL"), "{history}");
        assert_eq!(query_at(cluster, "--before 2", "GET a"), "\"2\"");
    });
}

#[test]
fn store_that_overwrites_objects_is_refused() {
    Setup::new().with(ARCHIVE).with("partitions: 1").unstarted().run(|cluster| {
        with_store(|store| store.overwrites = true);
        cluster.start_all();
        assert_eq!(cluster.call(1, "SET a 1"), "OK");
        cluster.wait_for("the status names the problem", TIMEOUT, || {
            cluster.try_admin("status").err().filter(|text| text.contains("overwrites objects"))
        });
        assert!(!directory("a").join(segment_name(0)).exists());
        cluster.skip_final_checks("the cluster cannot become healthy");
    });
}

#[test]
fn import_is_a_landmark_and_a_restore_resumes_only_at_a_fixed_moment() {
    Setup::new().with(ARCHIVE).with("partitions: 3").run(|cluster| {
        archived(cluster);
        cluster.admin_fails(&command("restore", ""), "the newest state has no keys");
        write_filler(cluster, 30, 10);
        let (moment, file) = (archived(cluster), directory("dump.rdb"));
        cluster.admin(&command(&format!("export {} --archive", file.display()), &moment));
        cluster.connect(1).pipeline(&["FLUSHALL", "SET earlier 1"]);
        cluster.admin(&format!("import {} --map-db 0:2", file.display()));
        archived(cluster);
        assert_eq!(query_at(cluster, "--before load", "KEYS *"), r#"["earlier"]"#);
        cluster.admin_fails(&command("restore", "--from 10"), "needs the --at or --before");
        assert_eq!(query_at(cluster, "--before flushall --from 10", "DBSIZE"), "20");
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn download_that_breaks_at_any_object_fails_the_restore() {
    Setup::new().with("archive: { url: a, retention: 20s }").with("partitions: 3").run(|cluster| {
        // With this retention, the newest cut needs snapshots as well as segments.
        for keys in 1..=15 {
            write_filler(cluster, keys, 10);
            archived(cluster);
        }
        let rebuild = |reads| {
            let rebuilt = async {
                let archive = Archive::open(inspect("a"), None).await?;
                let moment = History::read(&archive).await?.newest().await?;
                assert!(moment.manifest.chains.0.values().any(|chain| chain.blob().is_some()));
                with_store(|store| store.reads_left = Some(reads));
                Contents::rebuild(&archive, &moment, &mut |_, _| {}).await
            };
            let rebuilt = rebuilt.now_or_never().unwrap();
            let has_broken = with_store(|store| store.reads_left.take().is_none());
            (rebuilt.map(|contents| contents.images.iter().map(|one| one.keys).sum()), has_broken)
        };
        let broken = (Err(ArchiveError::Unavailable("the download has failed".into())), true);
        let objects = (0..).find(|reads| rebuild(*reads) != broken).unwrap();
        assert!(objects > 1);
        assert_eq!(rebuild(objects), (Ok(15_u64), false));
    });
}

#[test]
fn cut_that_waits_for_an_intent_in_doubt_lets_other_writes_pass() {
    let setup = Setup::new().with(ARCHIVE).with("partitions: 3");
    setup.class("{ replicas: 1, durability: sync }").run(|cluster| {
        archived(cluster);
        let is_archiving = |id: &u16| cluster.status(*id).unwrap()["archive"]["is_active"] == true;
        let healthy = (1..=3).find(is_archiving).unwrap();
        let hung = healthy % 3 + 1;
        let [held, stuck, free] =
            [(healthy, "a"), (hung, "b"), (healthy, "c")].map(|(id, key)| cluster.key_on(id, key));
        let (mut blocked, mut writer) = (cluster.connect(healthy), cluster.connect(healthy));
        cluster.impose(hung, Condition::HungDisk);
        blocked.send(&format!("MSET {held} 1 {stuck} 1"));
        // The first three attempts to lock give up after 50, 100 and 200 ms.
        let (end, mut longest) = (cluster.now() + seconds(3), ms(0));
        while cluster.now() < end {
            let begun = cluster.now();
            assert_eq!(writer.call(&format!("SET {free} 1")), "OK");
            longest = longest.max(cluster.now() - begun);
        }
        assert!(longest < ms(250), "{longest:?}");
        assert!(status(cluster).problem.unwrap().contains("from being locked together"));
        cluster.lift(hung, Condition::HungDisk);
        blocked.reply();
        let values = query_at(cluster, &archived(cluster), &format!("EXISTS {held} {stuck}"));
        assert_eq!(values, cluster.call(1, &format!("EXISTS {held} {stuck}")));
    });
}

#[test]
fn caches_are_archived_on_request() {
    Setup::new()
        .with("archive: { url: a, caches: true }\npartitions: 1")
        .with("tables: [{ index: 1, eviction: allkeys-lru, placement: cache }]")
        .run(|cluster| {
            cluster.connect_to_table(1, 1).call("SET a 1");
            let moment = archived(cluster);
            cluster.admin(&command("restore", &format!("{moment} --db 1 --map-db 1:9")));
            assert_eq!(cluster.connect_to_table(2, 9).call("GET a"), "\"1\"");
        });
}

/// Replaces the archive with an empty directory, as a missing mount does, and returns its undoing.
fn unmount() -> impl Fn() {
    let [point, real, local] = ["a", "real", "local"].map(directory);
    fs::rename(&point, &real).unwrap();
    let _ = fs::rename(&local, &point);
    move || {
        let _ = fs::rename(&point, &local);
        fs::rename(&real, &point).unwrap();
    }
}

#[test]
fn missing_mount_is_not_taken_for_a_new_archive() {
    let setup = Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1");
    setup.detects(Rule::ArchivesAreRemembered).detects(Rule::WritesAreReadBack).run(|cluster| {
        // The strays of the earlier rounds must not pass for the archive either.
        for (round, moment) in (1..).zip(["restart", "write", "write", "idle"]) {
            archived(cluster);
            let (claimed, mount) = (status(cluster).newest, unmount());
            if moment == "restart" {
                cluster.kill(1);
                cluster.start(1);
            }
            if moment != "idle" {
                cluster.call(1, "INCR n");
                for _ in 0..30 {
                    cluster.advance(ms(100));
                    assert!(status(cluster).newest <= claimed, "at the {moment}");
                }
            }
            cluster.advance(seconds(if moment == "idle" { 16 } else { 1 }));
            cluster.admin_fails("status", "lacks this cluster's archive");
            assert_eq!(status(cluster).newest, None);
            mount();
            archived(cluster);
            let file = directory(&format!("{round}.rdb"));
            cluster.admin(&command(&format!("export {} --archive", file.display()), ""));
        }
        assert!(!cluster.log(1).contains("starting again"));
        assert!(cluster.admin(&command("verify-backup", "")).contains("intact: 1 keys"));
    });
}

#[test]
fn operator_begins_a_new_archive_and_the_old_one_is_then_refused() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        cluster.call(1, "SET a 1");
        archived(cluster);
        assert!(cluster.admin("new-archive").contains("which it continues"));
        let mount = unmount();
        cluster.call(1, "SET a 2");
        cluster.advance(seconds(2));
        cluster.admin_fails("new-archive --timeout 3s", "has only leftovers");
        fs::remove_dir_all(directory("a")).unwrap();
        assert!(cluster.admin("new-archive").contains("the new archive is restorable"));
        assert!(cluster.admin(&command("verify-backup", "")).contains("intact: 1 keys"));
        mount();
        cluster.wait_for_log(1, &["lacks this cluster's archive"]);
        let _ = unmount();
        archived(cluster);
    });
}

#[test]
fn truncated_object_is_reported_and_later_moments_are_restorable() {
    for is_snapshot in [false, true] {
        Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
            let write = || {
                cluster.call(1, "INCR n");
                archived(cluster)
            };
            let truncate = |path| fs::File::create(directory("a").join(path)).unwrap();
            write();
            let name = segment_name(count(&directory("a/log")) as u64);
            let lost = [write(), write()];
            truncate(name.clone().into());
            with_store(|store| store.refused = Some("snapshots/"));
            cluster.wait_for_log(1, &[&name, "starting again from snapshots"]);
            cluster.advance(seconds(11));
            cluster.admin_fails("status", "recent writes are not in the archive");
            let claim = quorate_logging::time::format(status(cluster).newest.unwrap());
            let history = cluster.admin(&command("history", ""));
            assert!(history.contains(&format!(" to {claim}\n")), "{history}");
            with_store(|store| store.refused = None);
            let mut last = archived(cluster);
            if is_snapshot {
                let snapshots = fs::read_dir(directory("a/snapshots")).unwrap();
                snapshots.for_each(|one| drop(truncate(one.unwrap().path().join("0"))));
                cluster.wait_for_log(1, &["snapshots/", "starting again from snapshots"]);
                last = archived(cluster);
            }
            // Later passes find the same loss again.
            let gaps = status(cluster).gaps;
            cluster.advance(seconds(45));
            assert!(gaps > 0 && status(cluster).gaps == gaps, "{gaps}");
            assert!(cluster.admin(&command("history", "")).contains("cannot be restored"));
            let restore = |moment: &str| {
                cluster.try_admin(&command("restore", &format!("{moment} --db 0 --map-db 0:9")))?;
                Ok::<_, String>(
                    cluster.connect_to_table(1, 9).pipeline(&["GET n", "DEL n"]).remove(0),
                )
            };
            assert!(lost.iter().all(|moment| restore(moment).is_err()));
            let moments = [format!("--at {claim}"), last];
            assert_eq!(moments.map(|moment| restore(&moment).unwrap()), ["\"1\"", "\"3\""]);
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn damage_that_only_older_moments_need_is_listed_without_new_snapshots() {
    Setup::new().with("archive: { url: a, retention: 3m }").with("partitions: 1").run(|cluster| {
        archived(cluster);
        let name = segment_name(count(&directory("a/log")) as u64);
        cluster.call(1, "INCR n");
        let lost = archived(cluster);
        cluster.wait_for("a snapshot is stored", 4 * TIMEOUT, || {
            (count(&directory("a/snapshots")) > 0).then_some(())
        });
        let kept = archived(cluster);
        fs::remove_file(directory("a").join(&name)).unwrap();
        cluster.wait_for_log(1, &[&name, "lists the times"]);
        archived(cluster);
        let history = cluster.admin(&command("history", ""));
        let line = history.lines().find(|line| line.contains(&name)).unwrap();
        let end = line.split(' ').rfind(|word| word.ends_with('Z')).unwrap();
        assert!(lost < format!("--at {end}") && format!("--at {end}") <= kept, "{history}");
        assert_eq!(query_at(cluster, &format!("--at {end}"), "GET n"), "\"1\"");
        assert_eq!((status(cluster).gaps, count(&directory("a/snapshots"))), (1, 1));
    });
}

#[test]
fn full_store_recovers_once_objects_have_expired() {
    let setup = Setup::new().nodes(1).with("archive: { url: a, retention: 10s }");
    setup.with("partitions: 1").run(|cluster| {
        for restarts in [false, true] {
            for _ in 0..12 {
                cluster.call(1, "INCR n");
                cluster.advance(seconds(1));
            }
            // Something else takes the space, also that of the next few deletions.
            with_store(|store| store.capacity = Some(0));
            if restarts {
                cluster.kill(1);
                cluster.start(1);
            }
            let before = count(&directory("a"));
            cluster.call(1, "INCR n");
            cluster.advance(seconds(11));
            let history = cluster.admin(&command("history", ""));
            let oldest = history.split(' ').find(|word| word.ends_with('Z')).unwrap();
            let file = directory(&format!("{restarts}.rdb"));
            let export = format!("export {} --archive", file.display());
            cluster.admin(&command(&export, &format!("--at {oldest}")));
            with_store(|store| store.capacity = Some(before - 2));
            archived(cluster);
            with_store(|store| store.capacity = None);
        }
        cluster.admin(&command("verify-backup", ""));
    });
}

#[test]
fn full_store_keeps_its_only_restorable_state_until_the_operator_starts_over() {
    let setup = Setup::new().nodes(1).with("archive: { url: a, retention: 20s }");
    setup.with("partitions: 1").run(|cluster| {
        with_store(|store| store.capacity = Some(9));
        for _ in 0..8 {
            cluster.call(1, "INCR n");
            cluster.advance(seconds(1));
        }
        cluster.advance(seconds(60));
        cluster.admin_fails("status", "no space is left");
        cluster.admin(&command("verify-backup", ""));
        // The segment that waits for space arrives in the emptied location.
        for _ in 0..2 {
            let _ = fs::remove_dir_all(directory("a"));
            cluster.advance(seconds(2));
        }
        cluster.admin("new-archive");
        assert!(cluster.admin(&command("verify-backup", "")).contains("intact: 1 keys"));
    });
}

#[test]
fn object_that_cannot_be_read_counts_as_lost() {
    Setup::new().nodes(1).with(ARCHIVE).with("partitions: 1").run(|cluster| {
        archived(cluster);
        let name = segment_name(count(&directory("a/log")) as u64);
        for _ in 0..2 {
            cluster.call(1, "INCR n");
            archived(cluster);
        }
        with_store(|store| store.unreadable = Some(name.clone()));
        cluster.advance(seconds(40));
        cluster.wait_for_log(1, &[&name, "starting again from snapshots"]);
        archived(cluster);
        assert!(status(cluster).gaps > 0 && count(&directory("a/snapshots")) == 1);
    });
}

#[test]
fn moment_during_the_commit_of_a_long_script_has_all_its_writes() {
    let setup = Setup::new().with(ARCHIVE).with("partitions: 1");
    setup.detects(Rule::ArchiveFinishesStagedWrites).run(|cluster| {
        archived(cluster);
        let mut script = super::long_commits::start_commit(cluster, 2, 1_800);
        let moment = archived(cluster);
        assert_eq!(script.reply_within(ms(1)), None);
        assert_eq!(script.reply(), "1");
        assert_eq!(query_at(cluster, &moment, "DBSIZE"), "1801");
    });
}

#[test]
fn flush_by_a_long_script_is_a_landmark() {
    Setup::new().with(ARCHIVE).with("partitions: 1").run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("SET a 1"), "OK");
        let body = "work(20) r('INCR', 'a') return r('FLUSHDB')";
        assert_eq!(client.call_words(&super::long_scripts::eval(body, &["a"])), "OK");
        archived(cluster);
        assert_eq!(query_at(cluster, "--before flushdb", "GET a"), "\"1\"");
    });
}

#[test]
fn log_that_is_slow_to_restore_causes_new_snapshots() {
    let setup = Setup::new().with(ARCHIVE).with("partitions: 1");
    setup.detects(Rule::SlowArchivesGetSnapshots).run(|cluster| {
        archived(cluster);
        for snapshots in [0, 1] {
            write_slowly(cluster, seconds(5));
            cluster.advance(seconds(3));
            assert_eq!(count(&directory("a/snapshots")), snapshots);
        }
        assert_eq!(query_at(cluster, &archived(cluster), "SCARD {a}copy"), "1");
    });
}
