//! How a node that stops or drains lets go of its clients.

use crate::plan::{SENTINEL_PORT, host};
use crate::scripted::{Client, Cluster, Rule, Setup, ms, seconds};

const CLOSED: &str = "(disconnected)";

/// Connects to node 1 as `library`, and asks for notifications.
fn accepting(cluster: &Cluster, library: &str) -> Client {
    let mut client = cluster.connect(1);
    client.call("HELLO 3");
    let setup = [
        &format!("CLIENT SETINFO LIB-NAME {library}"),
        "CLIENT MAINT_NOTIFICATIONS ON moving-endpoint-type internal-ip",
    ];
    assert_eq!(client.pipeline(&setup), ["OK", "OK"]);
    client
}

#[track_caller]
fn assert_notified(client: &mut Client) {
    assert_eq!(client.reply(), r#"["MOVING" 1 1 nil]"#);
}

#[test]
fn clients_that_ask_for_it_get_time_to_leave_a_node_that_stops_or_drains() {
    const DRAIN: &str = r#"CLUSTER RECONFIGURE [{"drain":{"node":1,"force":false}}]"#;
    for stops in [true, false] {
        Setup::new().run(|cluster| {
            let mut idle = accepting(cluster, "redis-py");
            let [mut blocked, mut resending] = ["redis-py", "node-redis"].map(|library| {
                let mut client = accepting(cluster, library);
                client.send("BRPOP jobs 0");
                client
            });
            cluster.advance(seconds(2));
            let (mut busy, mut plain) = (accepting(cluster, "redis-py"), cluster.connect(1));
            assert_eq!(plain.call("INCR n"), "1");
            match stops {
                true => cluster.terminate(1),
                false => assert!(!cluster.call(2, DRAIN).starts_with('-')),
            }
            cluster.advance(ms(500));
            assert_eq!(busy.call("PING"), "PONG");
            [&mut busy, &mut blocked].into_iter().for_each(assert_notified);
            assert_eq!([idle.reply(), plain.reply(), resending.reply()], [CLOSED; 3]);
            // A client leaves half a second after the notification, and is served until then.
            assert_eq!(blocked.reply_within(ms(600)), None);
            assert_eq!(busy.call("INCR n"), "2");
            assert_eq!(blocked.reply(), "nil");
            assert_eq!(busy.reply(), CLOSED);
            if !stops {
                cluster.admin("undrain 1");
            }
        });
    }
}

#[test]
fn stopping_node_waits_only_until_its_notified_clients_have_left() {
    Setup::new().run(|cluster| {
        let mut client = accepting(cluster, "redis-py");
        cluster.terminate(1);
        assert_notified(&mut client);
        let notified_at = cluster.now();
        drop(client);
        cluster.wait_stopped(1);
        assert!(cluster.now() - notified_at < ms(500));
    });
}

#[test]
fn subscriber_gets_a_further_message_once_it_is_ready_to_leave() {
    Setup::new().run(|cluster| {
        let mut client = accepting(cluster, "redis-py");
        client.call("SUBSCRIBE quiet");
        cluster.terminate(1);
        assert_notified(&mut client);
        assert_eq!(client.reply_within(ms(600)), None);
        assert_notified(&mut client);
        cluster.wait_stopped(1);
    });
}

#[test]
fn push_message_does_not_land_inside_a_reply_of_several_pages() {
    Setup::new().with("partitions: 3").detects(Rule::PushesWaitForPages).run(|cluster| {
        let (mut client, name) = (accepting(cluster, "redis-py"), "k".repeat(40_000));
        let sets = Vec::from_iter((0..600).map(|n| format!("SET {name}{n} 1")));
        client.pipeline(&sets);
        client.call("SUBSCRIBE news");
        client.send("KEYS *");
        cluster.advance(seconds(1));
        assert_eq!(cluster.call(2, "PUBLISH news x"), "1");
        cluster.advance(ms(100));
        assert!(!client.reply().contains("news"));
        assert_eq!(client.reply(), r#"["message" "news" "x"]"#);
    });
}

/// The client behaves like go-redis. On the event it closes its connection, and sends its unanswered
/// command to the next node.
#[test]
fn write_that_is_abandoned_on_a_sentinel_event_does_not_run() {
    for stops in [true, false] {
        Setup::new().with("partitions: 3").detects(Rule::RedirectionsPauseWrites).run(|cluster| {
            let mut sentinel = cluster.try_connect(1, SENTINEL_PORT).unwrap();
            let offer = sentinel.call("SENTINEL GET-MASTER-ADDR-BY-NAME mymaster");
            let node = (1..=3).find(|id| offer.contains(&host(*id))).unwrap();
            let mut events = cluster.try_connect(node % 3 + 1, SENTINEL_PORT).unwrap();
            events.call("SUBSCRIBE +switch-master");
            let (mut leaving, mut staying) = (cluster.connect(node), cluster.connect(node));
            cluster.advance(seconds(1));
            let drain =
                format!(r#"CLUSTER RECONFIGURE [{{"drain":{{"node":{node},"force":false}}}}]"#);
            let mut operator = cluster.connect(node % 3 + 1);
            if stops {
                cluster.terminate(node)
            } else {
                operator.send(&drain)
            }
            assert!(events.reply().contains("mymaster"));
            leaving.send("INCR n");
            // A busy client needs some time to react.
            cluster.advance(ms(200));
            drop(leaving);
            assert_eq!(staying.call("INCR other"), "1");
            if stops {
                cluster.wait_stopped(node)
            } else {
                cluster.advance(seconds(1));
                cluster.admin(&format!("undrain {node}"));
            }
            assert_eq!(cluster.call(node % 3 + 1, "INCR n"), "1");
        });
    }
}
