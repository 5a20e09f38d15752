//! Requests at the memory limits. The simulator does not meter allocations, so these scenarios
//! cover reservations and the growth of tables. `tests/cluster/memory.rs` attacks real processes.

use crate::scripted::{Cluster, Setup};
use std::time::Duration;

const EXHAUSTED: &str = "OOM the request needs more memory";
const FULL: &str = "OOM command not allowed when used memory";

/// Runs a story on small nodes, with each kind of strong table.
fn on_small_nodes(story: impl Fn(&Cluster) + Send + Sync) {
    let small = || Setup::new().with("process_memory: 256MiB");
    small().with("partitions: 1").run(&story);
    small().with("partitions: 6").run(&story);
    small().with("partitions: 6").class("{ replicas: 1, durability: none }").run(&story);
}

#[track_caller]
fn assert_has(reply: &str, text: &str) {
    assert!(reply.contains(text), "{:.200}", reply);
}

#[test]
fn request_that_is_too_large_has_no_effect() {
    on_small_nodes(|cluster| {
        let (mut client, huge) = (cluster.connect(2), "SETRANGE b 100000000 x");
        client.pipeline(&["SETRANGE x 5700 a", "SETRANGE y 5700 b", "SET a 1"]);
        assert_has(&client.call("LCS x y"), EXHAUSTED);
        assert_has(&client.exec(&["INCR a", "SET b 1", huge, "INCR c"]), EXHAUSTED);
        let script = "redis.call('incr','a');redis.pcall('setrange','b',1e8,'x');return(1)";
        assert_has(&client.call(&format!("EVAL {script} 2 a b")), EXHAUSTED);
        let replies = client.pipeline(&["APPEND b 1", huge, "APPEND b 2", "MGET a b c"]);
        assert_has(&replies[1], EXHAUSTED);
        assert_eq!(replies[3], client.call("EVAL return{'1','12',false} 0"));
    });
}

/// A copy shares its blocks with the original, but needs its full size after a restart.
#[test]
fn copies_of_a_collection_cannot_pass_the_limit() {
    on_small_nodes(|cluster| {
        let mut client = cluster.connect(2);
        client.pipeline(&vec![format!("RPUSH {{a}} {}", "x".repeat(1_000)); 500]);
        assert_eq!(client.call("CONFIG SET maxmemory 4mb"), "OK");
        let mut copies: Vec<_> = (0..20).map(|at| format!("COPY {{a}} {{a}}{at}")).collect();
        assert_has(&client.exec(&copies), FULL);
        copies.push("INCR b".into());
        assert_has(&client.exec(&copies), FULL);
        let script = "for i=0,19 do redis.call('copy','{a}','{a}'..i) end";
        assert_has(&client.call_words(&["EVAL", script, "1", "{a}"]), FULL);
        assert_eq!(client.call("DBSIZE"), "1");
        assert_has(&client.pipeline(&copies)[9], FULL);
    });
}

#[test]
fn transaction_cannot_pass_the_limit_by_ending_with_a_command_that_adds_nothing() {
    on_small_nodes(|cluster| {
        let mut client = cluster.connect(2);
        assert_eq!(client.call("CONFIG SET maxmemory 1mb"), "OK");
        cluster.advance(Duration::from_secs(1));
        assert_has(&client.exec(&["SETRANGE k 4000000 x", "EXPIRE k 60"]), FULL);
        assert_eq!(client.call("DBSIZE"), "0");
    });
}

#[test]
fn full_queue_drains() {
    on_small_nodes(|cluster| {
        let mut client = cluster.connect(2);
        (0..50).for_each(|key| drop(client.call(&format!("SET filler{key} 1"))));
        client.pipeline(&["RPUSH a 1 2 3 4 5 6", "SADD s 1", "CONFIG SET maxmemory 1"]);
        cluster.advance(Duration::from_secs(1));
        assert_has(&client.call("RPUSH b 7"), FULL);
        assert_has(&client.call("COPY a b"), FULL);
        let take = "EVAL redis.call('rpoplpush','a','b');return(redis.call('set','lock',1)) 2 a b";
        for command in
            ["LMOVE a b LEFT LEFT", "BRPOPLPUSH a b 0", take, "SMOVE s t 1", "RENAME b c"]
        {
            let reply = client.call(command);
            assert!(!reply.starts_with('-'), "{command}: {reply}");
        }
        client.exec(&["RPOPLPUSH a c", "EXPIRE c 100"]);
        assert_eq!(client.call("LLEN c"), "4");
        assert_eq!(client.call("CONFIG SET maxmemory 0"), "OK");
    });
}

#[test]
fn scripts_take_no_room_from_the_tables() {
    Setup::new().nodes(1).with("process_memory: 256MiB").run(|cluster| {
        let mut client = cluster.connect(1);
        assert_eq!(client.call("CONFIG SET maxmemory 2mb"), "OK");
        let script = |number| format!("return({number})--{}", "x".repeat(1_000_000));
        (0..8).for_each(|at| {
            assert_eq!(client.call(&format!("EVAL_RO {} 0", script(at))), at.to_string())
        });
        let loaded = (0..8).position(|at| {
            client.call(&format!("SCRIPT LOAD {}", script(at))).contains("too many")
        });
        assert_eq!(loaded, Some(3), "the rest of 4 MiB is reserved for other users");
        cluster.advance(Duration::from_secs(1));
        assert_eq!(client.call("SET k v"), "OK");
    });
}

#[test]
fn user_who_holds_the_most_loses_connections() {
    Setup::new().nodes(1).with("threads: 1").run(|cluster| {
        let mut good = cluster.connect(1);
        good.pipeline(&[
            "ACL SETUSER good on >pw ~* +@all",
            "AUTH good pw",
            "CONFIG SET maxmemory-clients 4mb",
        ]);
        let queue = |commands| {
            [vec!["MULTI".to_owned()], vec![format!("SET k {}", "x".repeat(10_000)); commands]]
                .concat()
        };
        good.pipeline(&queue(60));
        let mut protected = cluster.connect(1);
        protected.call("CLIENT NO-EVICT on");
        protected.pipeline(&queue(40));
        let mut others: Vec<_> = (0..30).map(|_| cluster.connect(1)).collect();
        for other in &mut others {
            other.send_all(&queue(20));
            cluster.advance(Duration::from_millis(50));
        }
        assert_eq!([good.call("DISCARD"), protected.call("DISCARD")], ["OK", "OK"]);
        let evicted: usize = good.info("evicted_clients").parse().unwrap();
        assert!((10..30).contains(&evicted), "{evicted} clients were closed");
    });
}

#[test]
fn one_user_cannot_take_all_connections() {
    Setup::new().nodes(1).run(|cluster| {
        let mut first = cluster.connect(1);
        assert_eq!(
            first.pipeline(&["ACL SETUSER good on >pw ~* +@all", "CONFIG SET maxclients 64"]),
            ["OK"; 2]
        );
        let mut greedy = Vec::new();
        let mut flood = || {
            (0..100).for_each(|_| {
                greedy.push(cluster.connect(1));
                cluster.advance(Duration::from_millis(10));
            })
        };
        flood();
        let mut good = cluster.connect(1);
        assert_eq!(good.call("AUTH good pw"), "OK");
        flood();
        assert_eq!([good.call("PING"), first.call("PING")], ["PONG"; 2]);
    });
}

#[test]
fn one_user_cannot_take_all_patterns_watches_or_space_for_scripts() {
    Setup::new().nodes(1).with("partitions: 1").with("process_memory: 256MiB").run(|cluster| {
        let mut good = cluster.connect(1);
        assert_eq!(
            good.pipeline(&["ACL SETUSER good on >pw ~* &* +@all", "AUTH good pw"]),
            ["OK"; 2]
        );

        let (mut loader, load) =
            (cluster.connect(1), |number| format!("SCRIPT LOAD --{number}{}", "x".repeat(100_000)));
        let refused =
            (0..50).find(|number| loader.call(&load(*number)).contains("too many scripts"));
        assert!(refused > Some(30), "{refused:?}");
        assert!(!good.call(&load(50)).starts_with('-'));
        assert_eq!(good.call("SCRIPT FLUSH"), "OK");
        assert!(!loader.call(&load(51)).starts_with('-'));

        let mut watchers = [0, 1, 2, 3].map(|number| (number, cluster.connect(1)));
        for (number, watcher) in &mut watchers {
            let keys: String = (0..16_384).map(|key| format!(" {number}:{key}")).collect();
            assert_eq!(watcher.call(&format!("WATCH{keys}")), "OK");
        }
        assert_eq!(good.call("WATCH k"), "OK");

        let (mut subscribers, subscribe) =
            (Vec::new(), |number| format!("PSUBSCRIBE *{number:01000}"));
        let refused = (0..2_000).find(|number| {
            subscribers.extend((number % 50 == 0).then(|| cluster.connect(1)));
            subscribers[number / 50]
                .call(&subscribe(*number))
                .contains("too many patterns in the cluster")
        });
        assert!(refused.is_some());
        assert!(good.call(&subscribe(2_000)).contains("psubscribe"));
    });
}
