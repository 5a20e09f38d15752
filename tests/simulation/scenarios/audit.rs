//! The audit log: what it records, and what a record survives.

use crate::object_store::directory;
use crate::scripted::{Cluster, Setup, TIMEOUT, ms};
use quorate_cluster::map::edit::MapEdit;
use quorate_console::audit::{AuditOutcome, AuditRecord};

/// Returns the records of `admin audit`, oldest first.
fn records(cluster: &Cluster, options: &str) -> Vec<AuditRecord> {
    let output = cluster.admin(format!("audit --json --count 1000 {options}").trim());
    let mut json: serde_json::Value =
        serde_json::from_str(&output[output.find('{').unwrap()..]).unwrap();
    serde_json::from_value(json["records"].take()).unwrap()
}

fn summary(record: &AuditRecord) -> String {
    let AuditRecord { user, action, target, outcome, .. } = record;
    format!("{user} {} {action} {target}", outcome.name()).trim().to_owned()
}

#[test]
fn each_action_is_recorded_with_its_user_and_without_secrets() {
    for partitions in ["partitions: 1", "partitions: 3"] {
        Setup::new().with(partitions).run(|cluster| {
            let mut client = cluster.connect(2);
            client.pipeline(&["ACL SETUSER ann on >hush ~* +@all", "AUTH ann hush"]);
            let script = "redis.call('select',4);redis.call('flushdb');redis.call('flushdb')";
            let cases: [(&[&str], &[&str]); 17] = [
                (
                    &["SET a hush", "GET a", "MSET a 1 b 2", "CONFIG GET hz", "FLUSHALL a b"],
                    &["failed flushall"],
                ),
                (&["FLUSHALL"], &["ok flushall"]),
                (&["SELECT 3", "FLUSHDB"], &["ok flushdb table 3"]),
                (&["SWAPDB 1 2"], &["ok swapdb tables 1 and 2"]),
                (&["MULTI", "SELECT 5", "FLUSHDB", "EXEC"], &["ok flushdb table 5"]),
                (&["MULTI", "FLUSHALL", "DISCARD"], &[]),
                (&["WATCH a", "SET a 2", "MULTI", "FLUSHALL", "EXEC"], &["failed flushall"]),
                (&[&format!("EVAL {script} 0")], &["ok flushdb table 4"]),
                (&["EVAL redis.call('flushall');error('late') 0"], &["ok flushall"]),
                (&["MULTI", "EVAL return(1) 0", "FLUSHDB", "EXEC"], &["ok flushdb table 5"]),
                (
                    &["MULTI", "CONFIG SET slowlog-max-len 7", "EXEC"],
                    &["ok config|set slowlog-max-len"],
                ),
                (&["ACL SETUSER hush nonsense"], &["failed acl|setuser"]),
                (&["ACL SETUSER >hush"], &["failed acl|setuser"]),
                (&["ACL DELUSER >hush"], &["ok acl|deluser (hidden)"]),
                (&["SET a 1", "MIGRATE 127.0.0.1 9 a 0 100"], &["ok migrate 127.0.0.1 9"]),
                (&["CLUSTER SNAPSHOT"], &[]),
                (&["FUNCTION FLUSH"], &["ok function|flush"]),
            ];
            let mut expected = vec!["default ok acl|setuser ann".to_owned()];
            for (commands, actions) in cases {
                client.pipeline(commands);
                expected.extend(actions.iter().map(|action| format!("ann {action}")));
                cluster.advance(ms(50));
            }
            assert_eq!(client.call("MONITOR"), "OK");
            expected.push("ann ok monitor".into());
            let all = records(cluster, "");
            assert_eq!(Vec::from_iter(all.iter().map(summary)), expected);
            assert!(all.iter().all(|record| record.node == 2 && record.client.contains(':')));
            cluster.wait_for_log(2, &["user='ann'", "action=swapdb", "outcome=ok"]);
            assert!(!format!("{all:?}{}", cluster.log(2)).contains("hush"));
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn acknowledged_action_keeps_its_record_when_its_node_is_lost_at_once() {
    Setup::new().with("archive: { url: a }").run(|cluster| {
        for (id, command) in [(1, "FLUSHALL"), (2, "EVAL redis.call('flushall') 0")] {
            assert!(!cluster.call(id, command).starts_with('-'));
            cluster.cut_power(&[1, 2, 3]);
            cluster.start_all();
            assert_eq!(records(cluster, "--action flush").last().unwrap().node, id);
        }
        cluster.lose_disk(2);
        assert_eq!(records(cluster, "--action flush").len(), 2);
        let archived = format!("audit --archive {}", directory("a").display());
        cluster.wait_for("the archive has both records", TIMEOUT, || {
            (cluster.try_admin(&archived).ok()?.matches("flushall").count() == 2).then_some(())
        });
        cluster.start(2);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn action_is_not_acknowledged_until_it_is_recorded() {
    Setup::new().run(|cluster| {
        let (mut client, mut monitor) = (cluster.connect(1), cluster.connect(1));
        cluster.kill_all(&[2, 3]);
        monitor.send("MONITOR");
        assert!(client.call("FLUSHALL").starts_with('-'));
        assert!(monitor.reply().starts_with("-CLUSTERDOWN the audit log"));
        cluster.start_all();
        cluster.wait_for("the record is stored", TIMEOUT, || {
            records(cluster, "--action flushall").pop()
        });
    });
}

#[test]
fn transaction_hides_no_action_behind_other_commands() {
    Setup::new().run(|cluster| {
        let users = (0..1_500).map(|number| format!("ACL DELUSER u{number}"));
        cluster.connect(1).exec(&Vec::from_iter(users));
        let mut client = cluster.connect(1);
        // `UNSUBSCRIBE` adds two elements, so the error has the position of `FLUSHALL`.
        for command in ["MULTI", "UNSUBSCRIBE a b", "FLUSHDB x", "FLUSHALL", "EXEC"] {
            client.call(command);
        }
        let flushes = records(cluster, "--action flushall");
        assert_eq!(Vec::from_iter(flushes.iter().map(summary)), ["default ok flushall"]);
        let all = cluster.admin("audit --count 5000 --action acl|deluser");
        assert_eq!(all.matches("acl|deluser u").count(), 1_500);
    });
}

#[test]
fn killed_client_leaves_a_record() {
    Setup::new().with("partitions: 3").run(|cluster| {
        let (mut client, mut killer) = (cluster.connect(1), cluster.connect(1));
        let id = client.call("CLIENT ID");
        cluster.isolate(&[1]);
        client.send("FLUSHALL");
        cluster.advance(ms(20));
        assert_eq!(killer.call(&format!("CLIENT KILL ID {id}")), "1");
        cluster.advance(ms(20));
        cluster.heal();
        let record = cluster.wait_for("it is stored", TIMEOUT, || records(cluster, "").pop());
        assert!(record.action == "flushall" && record.outcome != AuditOutcome::Failed);
    });
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn flood_of_refusals_is_counted_in_few_records() {
    Setup::new().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER guest on >pw ~public +get"), "OK");
        let mut guest = cluster.connect(1);
        assert_eq!(guest.call("AUTH guest pw"), "OK");
        guest.values(&["FLUSHALL", "GET session:hush"].repeat(500));
        for _ in 0..3 {
            guest.call_words(&["AUTH", "hush\nuser='admin'", "pw"]);
        }
        cluster.advance(ms(61_000));
        let all = records(cluster, "");
        let mut counts =
            Vec::from_iter(all.iter().map(|one| format!("{} {}", summary(one), one.count)));
        counts.sort();
        let expected = [
            "(unknown) refused auth 1",
            "(unknown) refused auth 2",
            "default ok acl|setuser guest 1",
            "guest refused flushall 1",
            "guest refused flushall 499",
            "guest refused get a key 1",
            "guest refused get a key 499",
        ];
        assert_eq!(counts, expected);
        assert!(!cluster.log(1).contains("hush"));
    });
}

#[test]
fn long_name_or_padded_json_hides_no_target() {
    Setup::new().run(|cluster| {
        let (mut client, padding) = (cluster.connect(1), "x".repeat(300));
        assert_eq!(client.call(&format!("ACL DELUSER {padding} ann bob")), "0");
        let edits = serde_json::to_string(&[MapEdit::Pause(true)]).unwrap();
        let padded = " ".repeat(300) + &edits;
        assert!(!client.call_words(&["CLUSTER", "RECONFIGURE", &padded]).starts_with('-'));
        let targets = Vec::from_iter(records(cluster, "").into_iter().map(|one| one.target));
        for expected in ["ann bob", edits.trim_matches(['[', ']'])] {
            assert!(targets.iter().any(|target| target == expected), "{expected}: {targets:?}");
        }
    });
}

#[test]
fn application_user_writes_no_record_of_the_class_that_has_flushall() {
    Setup::new().run(|cluster| {
        assert_eq!(cluster.call(1, "ACL SETUSER app on >pw ~* +@all -@dangerous +flushdb"), "OK");
        assert_eq!(cluster.call(1, "FLUSHALL"), "OK");
        let mut app = cluster.connect(1);
        let commands = ["SCRIPT FLUSH", "FUNCTION FLUSH", "FUNCTION DELETE x", "FLUSHDB x", "SYNC"];
        app.pipeline(&[&["AUTH app pw"], &commands[..]].concat());
        cluster.advance(ms(1_000));
        assert_eq!(records(cluster, "--by app").len(), commands.len());
        // This lists the latest record of each class.
        assert!(cluster.call(1, "CLUSTER AUDIT 1").contains("flushall"));
    });
}
