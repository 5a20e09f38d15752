//! The replies by which clients discover the topology: on the client, cluster and Sentinel ports.

use crate::client::{elements, number, text};
use crate::plan::{CLUSTER_PORT, SENTINEL_PORT, host};
use crate::scripted::{Client, Cluster, Setup, TIMEOUT, seconds};
use quorate_archive::role::Command;

/// Connects to a node's cluster port, once the node has the statistics that redirects need.
fn cluster_client(cluster: &Cluster, id: u16) -> Client {
    cluster.advance(seconds(1));
    cluster.try_connect(id, CLUSTER_PORT).unwrap()
}

/// Returns the first word of each reply, or `(closed` for a broken connection.
fn kinds(replies: Vec<String>) -> Vec<String> {
    let words = replies.iter().map(|reply| reply.split(' ').next().unwrap());
    words.map(|word| if word.starts_with('(') { "(closed" } else { word }.to_owned()).collect()
}

#[test]
fn client_port_answers_like_a_redis_without_cluster_support() {
    Setup::new().run(|cluster| {
        let subcommands =
            ["INFO", "SLOTS", "SHARDS", "NODES", "MYID", "KEYSLOT a", "COUNTKEYSINSLOT 1"];
        let lines = subcommands.map(|subcommand| format!("CLUSTER {subcommand}"));
        let others = [
            "READONLY",
            "READWRITE",
            "ASKING",
            "CLUSTER HELP",
            "CLUSTER MYSHARDID",
            "CLUSTER LINKS",
        ];
        for line in lines.iter().map(String::as_str).chain(others) {
            assert_eq!(cluster.call(1, line), "-ERR This instance has cluster support disabled");
        }
        assert!(cluster_client(cluster, 1).call("CLUSTER LINKS").contains("use CLUSTER SHARDS"));
        let script = ["EVAL", "return redis.call('CLUSTER', 'INFO')", "0"];
        assert!(cluster.connect(1).call_words(&script).contains("cluster support disabled"));
        assert!(cluster_client(cluster, 1).call_words(&script).contains("cluster_state:ok"));
        assert_eq!(cluster.connect(1).info("cluster_enabled"), "0");
    });
}

#[test]
fn cluster_port_reports_where_keys_are() {
    Setup::new().run(|cluster| {
        let mut client = cluster_client(cluster, 1);
        assert_eq!(client.call("CLUSTER KEYSLOT {user1000}.following"), "3443");
        let slots = client.query(&["CLUSTER", "SLOTS"]);
        for (id, key) in (1..).zip(cluster.keys_everywhere("slot")) {
            let slot = number(&client.query(&["CLUSTER", "KEYSLOT", &key])).unwrap();
            let mut ranges = elements(&slots).iter().map(elements);
            let range = ranges
                .find(|one| (number(&one[0]).unwrap()..=number(&one[1]).unwrap()).contains(&slot));
            assert_eq!(text(&elements(&range.unwrap()[2])[0]), host(id));

            assert_eq!(cluster.call(1, &format!("MSET {key} 1 {{{key}}}b 2")), "OK");
            assert_eq!(client.call(&format!("CLUSTER COUNTKEYSINSLOT {slot}")), "2");
            let keys = |count| client.call(&format!("CLUSTER GETKEYSINSLOT {slot} {count}"));
            assert_eq!([1, 10].map(keys).map(|keys| keys.matches(&key).count()), [1, 2]);
        }
        assert_eq!(client.call("CLUSTER COUNTKEYSINSLOT 16384"), "-ERR Invalid slot");
        assert_eq!(client.call("CLUSTER SHARDS").matches("\"master\"").count(), 3);
        let name = text(&client.query(&["CLUSTER", "MYID"]));
        assert!(cluster_client(cluster, 2).call("CLUSTER NODES").contains(&name));

        cluster.kill(3);
        cluster.advance(seconds(2));
        assert!(client.call("CLUSTER NODES").contains("master,fail"));
        assert!(client.call("CLUSTER INFO").contains("cluster_state:ok"));
    });
}

/// Node 1 still counts as the leader of its partitions, but they have lost their quorum.
#[test]
fn cluster_state_fails_without_a_quorum() {
    for partitions in [1, 3] {
        Setup::new().with(&format!("partitions: {partitions}")).run(|cluster| {
            let survivor = cluster.leader_of("key", 1).unwrap();
            let others: Vec<u16> = (1..=3).filter(|id| *id != survivor).collect();
            let mut client = cluster_client(cluster, survivor);
            let mut expect = |fields: [&str; 3]| {
                cluster.wait_for(fields[0], seconds(3), || {
                    let info = client.call("CLUSTER INFO");
                    fields.iter().all(|field| info.contains(field)).then_some(())
                })
            };
            let ok = ["cluster_state:ok", "slots_ok:16384", "slots_fail:0"];
            expect(ok);
            cluster.kill_all(&others);
            expect(["cluster_state:fail", "slots_ok:0", "slots_fail:16384"]);
            cluster.start(others[0]);
            expect(ok);
            // A stopped node stays connected.
            cluster.pause(others[0]);
            expect(["cluster_state:fail", "slots_ok:0", "slots_fail:16384"]);
        });
    }
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn no_command_overtakes_a_redirected_one() {
    Setup::new().run(|cluster| {
        let (own, other) = (cluster.key_on(1, "own"), cluster.key_on(2, "other"));
        let (set, expire) = (format!("SET {other} new"), format!("EXPIRE {other} 100"));
        assert_eq!(cluster_client(cluster, 1).exec(&[format!("SET {other} old")]), "[OK]");
        let (get, get_own) = (format!("GET {other}"), format!("GET {own}"));
        for (lines, expected, closes) in [
            (&["READONLY", &get, &get_own][..], &["OK", "-MOVED", "nil"][..], false),
            (&["MULTI", &get_own, "EXEC"], &["OK", "QUEUED", "[nil]"], false),
            (&["MULTI", &expire, "EXEC"], &["OK", "-MOVED", "-EXECABORT"], true),
            (&[&format!("MSET {own} 1 {other} 1"), &get_own], &["-TRYAGAIN", "-MOVED"], true),
            (&[&format!("SORT {own} GET *")], &["-TRYAGAIN"], true),
            (&["EVAL return 0", "PING"], &["-TRYAGAIN", "PONG"], true),
            (&["FLUSHALL"], &["-TRYAGAIN"], true),
            (
                &[&format!("WATCH {other}"), "MULTI", &get_own, "EXEC"],
                &["-MOVED", "OK", "-MOVED", "-EXECABORT"],
                true,
            ),
        ] {
            let mut client = cluster_client(cluster, 1);
            assert_eq!(kinds(client.pipeline(&[&set])), ["-MOVED"]);
            // The rest of a pipeline may arrive arbitrarily late.
            cluster.advance(seconds(15));
            assert_eq!(kinds(client.pipeline(lines)), expected, "{lines:?}");
            assert_eq!(client.call("PING") != "PONG", closes, "{lines:?}");
        }
        assert_eq!(cluster.call(1, &format!("MGET {own} {other}")), "[nil \"old\"]");
    });
}

#[test]
fn redirected_slot_needs_a_new_connection_after_its_leader_has_returned() {
    Setup::new().run(|cluster| {
        let (key, mut client) = (cluster.key_on(2, "key"), cluster_client(cluster, 1));
        assert!(client.call(&format!("SET {key} new")).starts_with("-MOVED"));
        let (get, partition) = (format!("GET {key}"), cluster.partition_of(&key));
        cluster.admin(&format!("transfer-leader {partition} 1"));
        assert!(client.call(&get).ends_with(&format!("{}:{CLUSTER_PORT}", host(1))));
        assert_eq!(kinds(client.pipeline(&[&get])), ["(closed"]);
        assert_eq!(cluster.try_connect(1, CLUSTER_PORT).unwrap().call(&get), "nil");
    });
}

#[test]
fn script_on_the_cluster_port_stays_in_the_slot_of_its_declared_keys() {
    Setup::new().run(|cluster| {
        let (own, other) = (cluster.key_on(1, "own"), cluster.key_on(2, "other"));
        let (mut client, script) =
            (cluster_client(cluster, 1), "return redis.call('INCR', ARGV[1])");
        assert_eq!(client.call_words(&["EVAL", script, "1", &own, &format!("{{{own}}}2")]), "1");
        assert!(client.call_words(&["EVAL", script, "1", &own, &other]).contains("the same slot"));
        assert_eq!(client.call_words(&["EVAL", script, "2", &own, &other, &other]), "1");
        assert_eq!(cluster.connect(1).call_words(&["EVAL", script, "1", &own, &other]), "2");
    });
}

#[test]
fn rejected_script_is_answered_after_the_scripts_before_it() {
    Setup::new().run(|cluster| {
        let (own, other) = (cluster.key_on(1, "own"), cluster.key_on(2, "other"));
        let call = |command, key| format!("{command} return(1) 1 {key}");
        let lines = [call("EVAL", &own), call("EVAL", &other), call("EVAL", &own)];
        assert_eq!(kinds(cluster_client(cluster, 1).pipeline(&lines)), ["1", "-MOVED", "1"]);

        cluster.request_role(&[1, 2, 3], Command::Migrate);
        let lines = [call("EVAL_RO", &own), call("EVAL", &own), "PING".into()];
        assert_eq!(kinds(cluster.connect(1).pipeline(&lines)), ["1", "-READONLY", "PONG"]);
        cluster.admin("promote");
    });
}

/// ioredis would send the transaction to the leader after its next refresh of the slots.
#[test]
fn watch_is_redirected_together_with_its_transaction() {
    Setup::new().run(|cluster| {
        let (own, other) = (cluster.key_on(1, "own"), cluster.key_on(2, "other"));
        let lines = [&format!("WATCH {other}"), "MULTI", &format!("SET {own} 1"), "EXEC"];
        let replies = cluster_client(cluster, 1).pipeline(&lines);
        assert_eq!(kinds(replies), ["-MOVED", "OK", "-MOVED", "-EXECABORT"]);
    });
}

/// A client would follow a redirect, and run its transaction on a connection that watches nothing.
#[test]
fn commands_after_watch_are_not_redirected() {
    Setup::new().run(|cluster| {
        let (key, mut client) = (cluster.key_on(1, "key"), cluster_client(cluster, 1));
        assert_eq!(client.call(&format!("WATCH {key}")), "OK");
        cluster.admin(&format!("transfer-leader {} 2", cluster.partition_of(&key)));
        assert_eq!(client.call(&format!("GET {key}")), "nil");
        assert_eq!(cluster.call(2, &format!("SET {key} changed")), "OK");
        assert_eq!(client.exec(&[format!("SET {key} lost")]), "nil");
    });
}

#[test]
fn sentinel_role_info_and_wait_agree_on_the_replicas() {
    Setup::new().run(|cluster| {
        cluster.advance(seconds(1));
        let (mut client, mut sentinel) =
            (cluster.connect(1), cluster.try_connect(1, SENTINEL_PORT).unwrap());
        assert_eq!(client.pipeline(&["SET a 1", "WAIT 2 0"]), ["OK", "1"]);
        assert_eq!(client.info("connected_slaves"), "1");
        assert_eq!(elements(&elements(&client.query(&["ROLE"]))[2]).len(), 1);
        assert!(sentinel.call("SENTINEL MASTER mymaster").contains(r#""num-slaves" "1""#));
        // A client would send its reads to a listed node, and reject it for its `ROLE`.
        assert_eq!(sentinel.call("SENTINEL REPLICAS mymaster"), "[]");
    });
}

#[test]
fn isolated_sentinel_closes_the_connection_instead_of_naming_no_master() {
    Setup::new().run(|cluster| {
        cluster.isolate(&[1]);
        let ask = |line| cluster.try_connect(1, SENTINEL_PORT).unwrap().call(line);
        cluster.wait_for("node 1 notices", TIMEOUT, || {
            ask("SENTINEL CKQUORUM mymaster").starts_with("-NOQUORUM").then_some(())
        });
        for line in ["SENTINEL GET-MASTER-ADDR-BY-NAME mymaster", "SENTINEL SLAVES mymaster"] {
            assert!(ask(line).starts_with('('), "{line} has a reply");
        }
    });
}

#[test]
fn client_id_from_another_node_names_no_client() {
    Setup::new().run(|cluster| {
        let mut clients = [1, 2].map(|id| [(); 20].map(|()| cluster.connect(id)));
        let id = clients[0][10].call("CLIENT ID");
        let other = &mut clients[1][0];
        assert!(
            other.call(&format!("CLIENT TRACKING ON REDIRECT {id}")).contains("does not exist")
        );
        assert_eq!(other.call(&format!("CLIENT KILL ID {id}")), "0");
    });
}
