//! A node that its peers had given up starts no request from before its absence.

use crate::client::http;
use crate::plan::{CLIENT_PORT, CLUSTER_PORT, HTTP_PORT, host};
use crate::scripted::{
    ABSENT, Client, Cluster, Condition, LinkKind, Point, Rule, Setup, ms, mset, seconds,
};
use quorate_transport::socket::{TcpStream, shut_down};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

const CLOSED: &str = "(disconnected)";

fn setup() -> Setup {
    Setup::new().with("partitions: 3")
}

/// Returns a connection that the node has accepted.
fn established(cluster: &Cluster, id: u16) -> Client {
    let mut client = cluster.connect(id);
    assert_eq!(client.call("PING"), "PONG");
    client
}

/// Writes `new` to the keys through node 2, once the failover allows it.
fn overwrite(cluster: &Cluster, keys: &[String]) {
    let deadline = cluster.now() + seconds(3);
    assert_eq!(cluster.retry_until(deadline, &mut cluster.connect(2), &mset(keys, "new")), "OK");
}

/// Gives old requests the time to run, and asserts that none has.
#[track_caller]
fn assert_new(cluster: &Cluster, keys: &[String]) {
    cluster.advance(seconds(1));
    keys.iter().for_each(|key| assert_eq!(cluster.call(1, &format!("GET {key}")), "\"new\""));
}

/// Stalls node 1, and sends it each kind of write on old connections and on new ones.
fn send_during_stall(cluster: &Cluster, conditions: &[Condition], length: Duration) {
    let keys = cluster.keys_everywhere("version");
    let mut writes: Vec<String> = keys.iter().map(|key| format!("SET {key} old")).collect();
    writes.extend([mset(&keys, "old"), "FLUSHALL".into(), "RPOP tasks".into()]);
    writes.push(format!("EVAL return(redis.call('DEL',KEYS[1])) 1 {}", keys[1]));
    writes.extend(["PUBLISH news old".into(), "CONFIG SET maxmemory 1".into()]);
    let mut waiting: Vec<Client> = writes.iter().map(|_| established(cluster, 1)).collect();
    let [mut idle, mut blocked, mut multi] = [1; 3].map(|id| established(cluster, id));
    let mut subscriber = cluster.connect(2);
    subscriber.call("SUBSCRIBE news");
    blocked.send("BLPOP tasks 0");
    assert_eq!(multi.pipeline(&["MULTI", &writes[1]]), ["OK", "QUEUED"]);
    cluster.advance(ms(50));

    conditions.iter().for_each(|condition| cluster.impose(1, *condition));
    multi.send("EXEC");
    for (client, write) in waiting.iter_mut().zip(&writes) {
        client.send(write);
        for port in [CLIENT_PORT, CLUSTER_PORT] {
            cluster.try_connect(1, port).unwrap().send(write);
        }
    }
    let (status, path) = (Rc::new(Cell::new(0)), format!("/put?key={}&value=old", keys[1]));
    let result = status.clone();
    cluster.spawn(async move { result.set(http(1, "POST", &path).await.unwrap().0) });
    cluster.advance(length);
    overwrite(cluster, &keys);
    assert_eq!(cluster.call(2, "RPUSH tasks one"), "1");
    conditions.iter().for_each(|condition| cluster.lift(1, *condition));

    cluster.advance(ms(100));
    assert_eq!(cluster.call(1, "LLEN tasks"), "1", "a new connection is served");
    assert_new(cluster, &keys);
    assert_eq!(cluster.call(1, "LLEN tasks"), "1");
    assert_eq!(subscriber.reply_within(ms(1)), None);
    assert_eq!(status.get(), 503);
    for client in waiting.iter_mut().chain([&mut idle, &mut blocked, &mut multi]) {
        assert_eq!(client.reply_within(ms(1)).as_deref(), Some(CLOSED));
    }
}

#[test]
fn resumed_node_starts_no_earlier_input() {
    let setup = setup().detects(Rule::AbsencesCloseConnections);
    let setup = setup.detects(Rule::BacklogsKeepTheirPeriod);
    // The links survive the shorter stall.
    for length in [seconds(1), seconds(6)] {
        setup.run(|cluster| send_during_stall(cluster, &[Condition::Paused], length));
    }
}

#[test]
fn node_whose_monotonic_clock_stood_still_starts_no_earlier_input() {
    let conditions = [Condition::Paused, Condition::Frozen];
    setup().run(|cluster| send_during_stall(cluster, &conditions, seconds(3)));
}

#[test]
fn node_whose_workers_hung_starts_no_earlier_input() {
    let setup = setup().detects(Rule::HungWorkersCountAsStalls);
    setup.run(|cluster| send_during_stall(cluster, &[Condition::HungWorkers], seconds(3)));
}

/// An eventual table needs no other node for a write, and the later write wins.
#[test]
fn resumed_node_that_reaches_no_peer_starts_no_earlier_input() {
    let table = "tables: [{ index: 1, mode: eventual, replicas: 3, write: 1, conflict: merge }]";
    setup().with(table).detects(Rule::StalledNodesAwaitTheirPeers).run(|cluster| {
        let mut client = cluster.connect_to_table(1, 1);
        cluster.pause(1);
        cluster.isolate(&[1]);
        client.send("SET version old");
        cluster.advance(seconds(1));
        assert_eq!(cluster.connect_to_table(2, 1).call("SET version new"), "OK");
        cluster.advance(ms(10));
        cluster.resume(1);
        assert_eq!(client.reply_within(seconds(1)).as_deref(), Some(CLOSED));
        assert_eq!(cluster.connect_to_table(1, 1).call("SET other 1"), "OK");
        cluster.heal();
        cluster.advance(seconds(1));
        assert_eq!(cluster.connect_to_table(2, 1).call("GET version"), "\"new\"");
    });
}

/// Sends writes to node 1 while it is cut off, so that they wait for a leader. Returns their
/// clients.
fn park_writes(cluster: &Cluster, keys: &[String]) -> Vec<Client> {
    let script = format!("EVAL return(redis.call('SET',KEYS[1],'old')) 1 {}", keys[1]);
    assert_eq!(cluster.call(1, &script), "OK");
    cluster.isolate(&[1]);
    cluster.advance(ms(700));
    let writes = [format!("SET {} old", keys[1]), mset(&keys[1..], "old"), script];
    let send = |write: &String| {
        let mut client = cluster.connect(1);
        client.send(write);
        cluster.advance(ms(10));
        client.send(&format!("DEL {}", keys[2]));
        client
    };
    writes.iter().map(send).collect()
}

#[track_caller]
fn assert_refused(clients: Vec<Client>) {
    for mut client in clients {
        assert_eq!([client.reply(), client.reply()], [ABSENT, CLOSED]);
    }
}

#[test]
fn resumed_node_refuses_its_parked_requests() {
    setup().detects(Rule::OldPreparesAreWithdrawn).run(|cluster| {
        let keys = cluster.keys_everywhere("version");
        let clients = park_writes(cluster, &keys);
        cluster.pause(1);
        cluster.heal();
        overwrite(cluster, &keys);
        cluster.advance(seconds(1));
        cluster.resume(1);
        assert_new(cluster, &keys);
        assert_refused(clients);
    });
}

#[test]
fn node_that_was_cut_off_refuses_its_parked_requests_and_keeps_idle_clients() {
    // The longer cut ends the links, and makes the node's Sentinel disconnect its clients.
    for (length, keeps_clients) in [(ms(100), true), (ms(2_500), false)] {
        setup().detects(Rule::CutOffNodesRefuseWaitingRequests).run(|cluster| {
            let keys = cluster.keys_everywhere("version");
            let [mut idle, mut blocked] = [1; 2].map(|id| established(cluster, id));
            blocked.send("BLPOP tasks 0");
            cluster.advance(ms(50));
            let clients = park_writes(cluster, &keys);
            overwrite(cluster, &keys);
            cluster.advance(length);
            cluster.heal();
            assert_new(cluster, &keys);
            assert_refused(clients);
            if keeps_clients {
                assert_eq!(idle.call("RPUSH tasks one"), "1");
                assert_eq!(blocked.reply(), r#"["tasks" "one"]"#);
            }
        });
    }
}

/// The first requests take the node's budget for large reads, so the others wait in their sockets.
#[test]
fn node_that_was_cut_off_refuses_the_requests_that_waited_for_memory() {
    setup().with("process_memory: 256MiB").run(|cluster| {
        let keys = Vec::from_iter((0..30).map(|number| format!("version{number}")));
        let mut clients = Vec::from_iter(keys.iter().map(|_| established(cluster, 1)));
        cluster.isolate(&[1]);
        cluster.advance(ms(700));
        for (client, key) in clients.iter_mut().zip(&keys) {
            client.send(&format!("SET {key} {}", "x".repeat(500_000)));
        }
        overwrite(cluster, &keys);
        cluster.heal();
        cluster.advance(seconds(2));
        for key in keys {
            assert_eq!(cluster.call(2, &format!("STRLEN {key}")), "3");
        }
    });
}

#[test]
fn idle_client_survives_a_cut_and_a_later_pause_of_the_whole_cluster() {
    setup().run(|cluster| {
        let mut client = established(cluster, 1);
        cluster.isolate(&[1]);
        cluster.advance(seconds(1));
        cluster.heal();
        cluster.advance(seconds(1));
        (1..=3).for_each(|id| cluster.pause(id));
        cluster.advance(seconds(1));
        cluster.resume(1);
        cluster.advance(ms(20));
        client.send("SET key 1");
        cluster.advance(ms(50));
        (2..=3).for_each(|id| cluster.resume(id));
        assert_eq!(client.reply(), "OK");
    });
}

/// These requests wait for the users' lease or in the queue of another actor, and not for a leader
/// of their keys.
#[test]
fn resumed_node_refuses_its_waiting_changes_of_users_settings_and_the_map() {
    let changes = |value: &str| {
        let edit = format!(r#"CLUSTER RECONFIGURE [{{"set_rate":{value}}}]"#);
        [format!("ACL SETUSER ann reset ~{value}"), format!("CONFIG SET timeout {value}"), edit]
    };
    setup().run(|cluster| {
        [2, 3].into_iter().for_each(|id| cluster.pause(id));
        cluster.advance(ms(2_600));
        let mut clients = [1; 3].map(|id| cluster.connect(id));
        clients.iter_mut().zip(changes("1111111")).for_each(|(client, line)| client.send(&line));
        cluster.advance(ms(50));
        cluster.pause(1);
        [2, 3].into_iter().for_each(|id| cluster.resume(id));
        // The replies would wait until the lease of node 1 has ended.
        cluster.advance(seconds(1));
        let mut others = [2; 3].map(|id| cluster.connect(id));
        others.iter_mut().zip(changes("2222222")).for_each(|(client, line)| client.send(&line));
        cluster.advance(seconds(1));
        cluster.resume(1);
        cluster.advance(seconds(2));
        for line in ["ACL LIST", "CONFIG GET timeout", "CLUSTER RECONFIGURE []"] {
            let reply = cluster.call(2, line);
            assert!(reply.contains("2222222") && !reply.contains("1111111"), "{reply}");
        }
    });
}

/// After its first pause, the node holds the message until it knows the subscriptions of node 3.
#[test]
fn resumed_node_does_not_publish_a_waiting_message() {
    setup().detects(Rule::AbsencesCloseConnections).run(|cluster| {
        let mut subscriber = cluster.connect(2);
        subscriber.call("SUBSCRIBE news");
        cluster.pause(1);
        cluster.stall(3, 1, LinkKind::Data);
        cluster.advance(seconds(1));
        cluster.resume(1);
        cluster.advance(ms(20));
        let [mut client, mut queued] = [1; 2].map(|id| cluster.connect(id));
        assert_eq!(queued.pipeline(&["MULTI", "PUBLISH news old"]), ["OK", "QUEUED"]);
        queued.send("EXEC");
        client.send("PUBLISH news old");
        assert_eq!(client.reply_within(ms(10)), None);
        cluster.pause(1);
        cluster.heal();
        cluster.advance(seconds(2));
        cluster.resume(1);
        assert_eq!([client.reply(), queued.reply()], [ABSENT; 2]);
        assert_eq!(subscriber.reply_within(seconds(1)), None);
    });
}

#[test]
fn restarted_node_that_stalls_before_it_meets_a_peer_starts_no_earlier_input() {
    setup().detects(Rule::AbsencesCloseConnections).run(|cluster| {
        let keys = cluster.keys_everywhere("version");
        cluster.kill(1);
        [2, 3].into_iter().for_each(|id| cluster.pause(id));
        cluster.launch(1);
        cluster.advance(ms(200));
        let mut client = cluster.connect(1);
        cluster.advance(ms(10));
        cluster.pause(1);
        [2, 3].into_iter().for_each(|id| cluster.resume(id));
        client.send(&mset(&keys, "old"));
        overwrite(cluster, &keys);
        cluster.advance(seconds(1));
        cluster.resume(1);
        assert_eq!(client.reply(), CLOSED);
        assert_new(cluster, &keys);
    });
}

/// The node stops with a forwarded write on the wire, and more input arrives behind it.
#[test]
fn resumed_node_replies_to_started_requests_before_it_closes() {
    setup().run(|cluster| {
        let (key, mut client) = (cluster.key_on(2, "counter"), established(cluster, 1));
        let increment = format!("INCR {key}");
        [2, 3].into_iter().for_each(|id| cluster.impose(id, Condition::HungDisk));
        client.send(&increment);
        cluster.advance(ms(20));
        cluster.pause(1);
        [2, 3].into_iter().for_each(|id| cluster.lift(id, Condition::HungDisk));
        client.send_all(&[&increment; 100]);
        cluster.advance(seconds(2));
        cluster.resume(1);
        cluster.advance(ms(500));
        assert_eq!([client.reply(), client.reply()], ["1", CLOSED]);
        assert_eq!(cluster.call(1, &format!("GET {key}")), "\"1\"");
    });
}

#[test]
fn resumed_coordinator_replies_to_a_committed_transaction() {
    setup().run(|cluster| {
        let (keys, mut client) = (cluster.keys_everywhere("key"), established(cluster, 1));
        client.send(&mset(&keys[1..], "new"));
        cluster.pause_at(2, Point::PrepareLogged);
        cluster.pause(1);
        cluster.resume(2);
        client.send(&mset(&keys[1..], "old"));
        cluster.advance(seconds(2));
        cluster.resume(1);
        assert_eq!([client.reply(), client.reply()], ["OK", CLOSED]);
        assert_new(cluster, &keys[1..]);
    });
}

/// Pauses some nodes, and asserts that node 1 then serves the input that has waited.
fn assert_closes_nothing(cluster: &Cluster, ids: &[u16], length: Duration) {
    let mut old = established(cluster, 1);
    ids.iter().for_each(|id| cluster.pause(*id));
    let mut new = cluster.connect(1);
    old.send("MSET a 1 b 1 c 1");
    new.send("SET d 1");
    cluster.advance(length);
    for id in ids {
        cluster.resume(*id);
        cluster.advance(ms(20));
    }
    assert_eq!([old.reply(), new.reply()], ["OK", "OK"]);
    cluster.advance(seconds(1));
    assert_eq!([old.call("PING"), new.call("PING")], ["PONG", "PONG"]);
}

#[test]
fn pause_that_no_peer_notices_closes_nothing() {
    setup().run(|cluster| {
        assert_closes_nothing(cluster, &[1], ms(100));
        assert_closes_nothing(cluster, &[1], ms(350));
        assert_closes_nothing(cluster, &[1, 2, 3], seconds(6));
        // Neither an earlier absence nor a dead peer counts.
        cluster.pause(1);
        cluster.advance(seconds(4));
        cluster.resume(1);
        cluster.advance(seconds(1));
        assert_closes_nothing(cluster, &[1], ms(350));
        cluster.kill(3);
        cluster.advance(seconds(2));
        assert_closes_nothing(cluster, &[2, 1], seconds(6));
    });
}

#[test]
fn pause_of_a_single_server_closes_nothing() {
    setup().nodes(1).run(|cluster| assert_closes_nothing(cluster, &[1], seconds(6)));
}

#[test]
fn client_that_half_closes_gets_its_replies() {
    setup().run(|cluster| {
        let mut client = cluster.connect(1);
        client.send_all(&["MSET a 1 b 2", "INCR a", "GET b"]);
        client.half_close();
        assert_eq!([(); 4].map(|()| client.reply()), ["OK", "2", "\"2\"", CLOSED]);
    });
}

#[test]
fn http_client_that_half_closes_gets_its_response() {
    setup().run(|cluster| {
        let response = Rc::new(Cell::new(String::new()));
        let result = response.clone();
        cluster.spawn(async move {
            let mut stream = TcpStream::connect((host(1), HTTP_PORT)).await.unwrap();
            let head = format!("Host: {}\r\nContent-Length: 1", host(1));
            let request = format!("PUT /tables/0/keys/a HTTP/1.1\r\n{head}\r\n\r\n1");
            stream.write_all(request.as_bytes()).await.unwrap();
            shut_down(&stream);
            let mut text = String::new();
            stream.read_to_string(&mut text).await.unwrap();
            result.set(text);
        });
        cluster.advance(seconds(1));
        assert!(response.take().starts_with("HTTP/1.1 204"));
    });
}
