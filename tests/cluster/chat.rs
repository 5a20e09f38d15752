//! End-to-end tests of the chat service, with several chat servers on one cluster. The checks use
//! only results that clients can observe.
//!
//! Users send numbered messages while nodes and chat servers are killed, paused and partitioned. At
//! the end:
//!
//! - Every acknowledged message is in its room exactly once.
//! - All listeners have received the same messages in the same order.
//! - The unread counters are correct.
//! - A user that left a room has received no message sent after leaving.

use crate::harness::{
    Cluster, PARTITIONS, Process, StopOnDrop, TIMEOUT, binary, eventually, free_port, http,
};
use crate::http::Api;
use quorate_testkit::rng::SeededRng;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};
use tungstenite::{Message, WebSocket};

const PASSWORD: &str = "correct horse battery";

/// The read timeout after which a client switches to another server.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The chat servers of a cluster. Tests can kill and pause them, like nodes.
struct Servers {
    config: String,
    log: std::path::PathBuf,
    ports: Vec<u16>,
    processes: Vec<Option<Process>>,
}

impl Servers {
    fn start(cluster: &Cluster, count: usize) -> Servers {
        let config = cluster.write("chat.yaml", &cluster.yaml(cluster.name(), PARTITIONS));
        let log = config.with_file_name("chat.log");
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let config = config.to_str().expect("a UTF-8 path").to_owned();
        let mut servers = Servers { config, log, ports, processes: Vec::new() };
        servers.processes.resize_with(count, || None);
        (0..count).for_each(|at| servers.spawn(at));
        servers
    }

    fn spawn(&mut self, at: usize) {
        let listen = format!("127.0.0.1:{}", self.ports[at]);
        let args =
            ["--role", "chat", "--config", &self.config, "--listen", &listen, "--calls", "2000"];
        self.processes[at] = Some(Process::start(&args, &self.log));
        let ready = || (http(self.ports[at], "/health")?.0 == 200).then_some(());
        eventually("the chat server is listening", TIMEOUT, ready);
    }

    fn kill(&mut self, at: usize) {
        self.processes[at] = None;
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).expect("a log")
    }
}

/// A chat client that fails over between servers and keeps its session token, as a browser would.
struct ChatUser {
    name: String,
    ports: Vec<u16>,
    turn: usize,
    token: Option<String>,
    socket: Option<WebSocket<TcpStream>>,
    request_id: u64,
    events: Vec<Value>,
}

impl ChatUser {
    /// Registers an account and connects.
    fn new(name: &str, ports: &[u16], turn: usize) -> ChatUser {
        let mut person = ChatUser { ports: ports.to_vec(), turn, ..ChatUser::anonymous(name) };
        let account = json!({ "method": "register", "name": person.name, "password": PASSWORD });
        let session = person.request(&account);
        person.token = Some(session["token"].as_str().expect("a token").to_owned());
        person
    }

    /// Returns a client that is not logged in.
    fn anonymous(name: &str) -> ChatUser {
        let (ports, name, turn) = (Vec::new(), name.to_owned(), 0);
        let (token, socket, request_id, events) = Default::default();
        ChatUser { name, ports, turn, token, socket, request_id, events }
    }

    /// Returns the next event of the given kind, and discards other events before it.
    #[track_caller]
    fn next_event(&mut self, kind: &str) -> Value {
        loop {
            let event =
                if self.events.is_empty() { self.next() } else { Some(self.events.remove(0)) };
            let event = event.expect("a notification arrives");
            if event["event"] == kind {
                return event;
            }
        }
    }

    fn connect(&mut self) -> Option<()> {
        let port = self.ports[self.turn % self.ports.len()];
        self.turn += 1;
        let stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
        stream.set_read_timeout(Some(READ_TIMEOUT)).ok()?;
        stream.set_nodelay(true).ok()?;
        let (socket, _) = tungstenite::client(format!("ws://127.0.0.1:{port}/ws"), stream).ok()?;
        self.socket = Some(socket);
        if let Some(token) = self.token.clone() {
            self.try_request(&json!({ "method": "resume", "token": token }))?;
        }
        Some(())
    }

    /// Returns the next frame, or `None` if the connection is lost or the read times out.
    fn next(&mut self) -> Option<Value> {
        loop {
            match self.socket.as_mut()?.read() {
                Ok(Message::Text(text)) => return serde_json::from_str(&text).ok(),
                Ok(Message::Close(_)) | Err(_) => {
                    self.socket = None;
                    return None;
                }
                Ok(_) => {}
            }
        }
    }

    /// Sends a request once. Returns the reply, or `None` if there is none.
    fn try_request(&mut self, call: &Value) -> Option<Value> {
        self.request_id += 1;
        let mut call = call.clone();
        call["request_id"] = json!(self.request_id);
        if self.socket.as_mut()?.send(Message::text(call.to_string())).is_err() {
            self.socket = None;
            return None;
        }
        loop {
            let frame = self.next()?;
            if frame["request_id"] == self.request_id {
                return Some(frame);
            }
            self.events.push(frame);
        }
    }

    /// Retries a request, switching servers as needed, until it gets a definite reply.
    fn request(&mut self, call: &Value) -> Value {
        let begun = Instant::now();
        loop {
            assert!(begun.elapsed() < 3 * TIMEOUT, "{} received no reply to {call}", self.name);
            if self.socket.is_none() && self.connect().is_none() {
                self.socket = None;
                thread::sleep(Duration::from_millis(20));
                continue;
            }
            match self.try_request(call) {
                Some(answer) if ["busy", "unknown"].iter().any(|word| answer["error"] == *word) => {
                }
                Some(answer) => return answer,
                None => {}
            }
        }
    }

    fn mine(&mut self) -> Vec<Value> {
        self.request(&json!({ "method": "my_rooms" }))["rooms"].as_array().expect("rooms").clone()
    }

    /// Returns the number and text of every message in a room.
    fn history(&mut self, room: &str) -> Vec<(u64, String)> {
        let (mut all, mut after) = (Vec::new(), 0);
        loop {
            let page = json!({ "method": "history", "room": room, "after": after, "limit": 100 });
            let page = self.request(&page);
            let messages = page["messages"].as_array().expect("messages");
            for message in messages {
                after = message["number"].as_u64().expect("a number");
                all.push((after, message["text"].as_str().expect("a text").to_owned()));
            }
            if page["more"] == false {
                return all;
            }
        }
    }
}

/// Returns a request that subscribes to a room's messages with numbers above `after`.
fn watch(room: &str, after: u64) -> Value {
    json!({ "method": "watch", "rooms": [{ "room": room, "after": after, "changes": 0 }] })
}

/// Receives a room's messages until `stop` is set and no more arrive. Returns their numbers and
/// texts.
fn listen(mut person: ChatUser, room: &str, stop: &AtomicBool) -> Vec<(u64, String)> {
    let mut received: Vec<(u64, String)> = Vec::new();
    while !stop.load(Ordering::Relaxed) || person.socket.is_some() {
        if person.socket.is_none() {
            let after = received.last().map_or(0, |(number, _)| *number);
            person.request(&watch(room, after));
        }
        // Treat a read timeout as a lost connection, and resume on the next server after the last
        // received message.
        let event = match person.events.is_empty() {
            true => person.next(),
            false => Some(person.events.remove(0)),
        };
        if let Some(event) = event.filter(|event| event["event"] == "message") {
            let number = event["number"].as_u64().expect("a number");
            received.push((number, event["text"].as_str().expect("a text").to_owned()));
        }
    }
    received
}

/// Reconnects after the test and appends the messages that the listener has not yet received.
fn complete(
    mut received: Vec<(u64, String)>,
    room: &str,
    ports: &[u16],
    token: &str,
) -> Vec<(u64, String)> {
    let (token, ports) = (Some(token.to_owned()), ports.to_vec());
    let mut person = ChatUser { token, ports, ..ChatUser::anonymous("again") };
    let after = received.last().map_or(0, |(number, _)| *number);
    person.request(&watch(room, after));
    let event = std::mem::take(&mut person.events);
    let rest = event.into_iter().chain(std::iter::from_fn(|| person.next()));
    for event in rest.filter(|event| event["event"] == "message") {
        let number = event["number"].as_u64().expect("a number");
        received.push((number, event["text"].as_str().expect("a text").to_owned()));
    }
    received
}

fn from_environment(name: &str, otherwise: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(otherwise)
}

#[test]
fn chat_loses_no_messages_under_faults() {
    const ROOMS: [&str; 3] = ["general", "日本語", "a room/with?odd#characters"];
    let seconds = from_environment("QUORATE_FAULT_SECONDS", 12);
    let mut rng = SeededRng::new(from_environment("QUORATE_FAULT_SEED", 1));
    let mut cluster = Cluster::start_networked();
    let mut servers = Servers::start(&cluster, 2);
    let ports = servers.ports.clone();
    let mut founder = ChatUser::new("founder", &ports, 0);
    for room in ROOMS {
        founder.request(&json!({ "method": "create", "room": room }));
    }
    let (stop, stop_sending, clock) =
        (AtomicBool::new(false), AtomicBool::new(false), AtomicU64::new(0));
    let (mut sent, mut received) = (Vec::new(), Vec::new());
    thread::scope(|scope| {
        let _stops = (StopOnDrop(&stop), StopOnDrop(&stop_sending));
        let mut senders = Vec::new();
        let mut listeners = Vec::new();
        for (at, room) in ROOMS.iter().enumerate() {
            for number in 0..2 {
                let mut person =
                    ChatUser::new(&format!("sender {at} {number}"), &ports, at + number);
                person.request(&json!({ "method": "join", "room": room }));
                let (stop_sending, clock) = (&stop_sending, &clock);
                senders.push(scope.spawn(move || {
                    let mut stored = Vec::new();
                    for count in 0.. {
                        if stop_sending.load(Ordering::Relaxed) {
                            break;
                        }
                        let moment = clock.fetch_add(1, Ordering::SeqCst);
                        let text = format!("{moment} {number} {count}");
                        let id = format!("{count}");
                        let answer = person.request(
                            &json!({ "method": "send", "room": room, "id": id, "text": text }),
                        );
                        assert!(answer["number"].is_u64(), "{answer}");
                        stored.push(text);
                        thread::sleep(Duration::from_millis(5));
                    }
                    (*room, stored)
                }));
            }
            for number in 0..2 {
                let mut person = ChatUser::new(&format!("listener {at} {number}"), &ports, number);
                person.request(&json!({ "method": "join", "room": room }));
                let (stop, token) = (&stop, person.token.clone().expect("a token"));
                listeners.push(scope.spawn(move || (*room, token, listen(person, room, stop))));
            }
        }
        // A user that leaves must receive no message sent after the leave was acknowledged.
        let mut leaver = ChatUser::new("leaver", &ports, 0);
        leaver.request(&json!({ "method": "join", "room": ROOMS[0] }));
        leaver.request(&watch(ROOMS[0], 0));
        let mut second_connection = ChatUser::new("unused", &ports, 1);
        second_connection.token = leaver.token.clone();
        second_connection.socket = None;
        let clock = &clock;
        let left = scope.spawn(move || {
            thread::sleep(Duration::from_millis(1_500));
            second_connection.request(&json!({ "method": "leave", "room": ROOMS[0] }));
            clock.load(Ordering::SeqCst)
        });
        let mut late = Vec::new();
        let begun = Instant::now();
        while begun.elapsed() < Duration::from_secs(4) {
            late.extend(leaver.next());
        }
        let left = left.join().expect("the user leaves the room");
        assert!(!late.is_empty(), "the user received no messages");
        for event in late.iter().filter(|event| event["event"] == "message") {
            let moment =
                event["text"].as_str().and_then(|text| text.split(' ').next()).expect("a text");
            assert!(
                moment.parse::<u64>().expect("a number") < left,
                "left at {left}, received {event}"
            );
        }

        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            let (id, server) = (rng.pick(&[1, 2, 3]), rng.below(2));
            let rest = || thread::sleep(Duration::from_millis(1_500));
            match rng.below(5) {
                0 => {
                    cluster.kill(id);
                    rest();
                    cluster.spawn(id);
                    cluster.wait_ready(id);
                }
                1 => {
                    cluster.pause(id);
                    rest();
                    cluster.resume(id);
                }
                2 => {
                    let other = id % 3 + 1;
                    cluster.network().cut(id, other, true);
                    cluster.network().cut(other, id, true);
                    rest();
                    cluster.network().heal();
                }
                3 => {
                    servers.kill(server);
                    rest();
                    servers.spawn(server);
                }
                _ => {
                    servers.processes[server].as_ref().expect("the thread finishes").signal("STOP");
                    rest();
                    servers.processes[server].as_ref().expect("the thread finishes").signal("CONT");
                }
            }
            thread::sleep(Duration::from_millis(700));
        }
        stop_sending.store(true, Ordering::Relaxed);
        sent.extend(senders.into_iter().map(|sender| sender.join().expect("the sender finishes")));
        stop.store(true, Ordering::Relaxed);
        received
            .extend(listeners.into_iter().map(|one| one.join().expect("the listener finishes")));
    });
    let mut rooms: BTreeMap<&str, Vec<(u64, String)>> = BTreeMap::new();
    for room in ROOMS {
        let messages = founder.history(room);
        assert!(messages.iter().map(|(number, _)| number).is_sorted_by(|one, next| one < next));
        rooms.insert(room, messages);
    }
    let mut total = 0;
    for (room, stored) in &sent {
        let mut times: BTreeMap<&str, usize> = BTreeMap::new();
        rooms[room].iter().for_each(|(_, found)| *times.entry(found).or_default() += 1);
        for text in stored {
            let times = times.get(text.as_str()).copied().unwrap_or_default();
            assert_eq!(times, 1, "{text:?} is in {room} {times} times");
        }
        total += stored.len();
    }
    let found: usize = rooms.values().map(Vec::len).sum();
    assert_eq!(found, total, "every stored message was acknowledged, because senders retry");
    thread::scope(|scope| {
        for (room, token, received) in received {
            let (rooms, ports) = (&rooms, &ports);
            scope.spawn(move || {
                let received = complete(received, room, ports, &token);
                assert_eq!(received, rooms[room], "received and stored messages of {room} differ");
            });
        }
    });
    for line in founder.mine() {
        let room = line["room"].as_str().expect("a name");
        assert_eq!(line["unread"], rooms[room].len(), "unread in {room}");
    }
    eprintln!("{total} messages, each stored exactly once");
    assert!(total as u64 > 20 * seconds, "too few messages were sent: {total}");
    let log = servers.log();
    assert!(!log.contains(PASSWORD) && !log.contains("panicked"), "{log}");
}

/// The terminal client's server is killed in the middle of a conversation.
#[test]
fn terminal_client_fails_over_to_another_server() {
    let cluster = Cluster::start();
    let mut servers = Servers::start(&cluster, 2);
    let [first, second] = [0, 1].map(|at| format!("127.0.0.1:{}", servers.ports[at]));
    let mut bob = ChatUser::new("bob", &servers.ports, 1);
    bob.request(&json!({ "method": "create", "room": "general" }));
    bob.request(&watch("general", 0));
    let talk = |password: &str, more: &[&str]| {
        let mut command = Command::new(binary());
        command.args([
            "--role",
            "chat",
            "--connect",
            &first,
            "--connect",
            &second,
            "--user",
            "ann",
        ]);
        command.args(more).env("QUORATE_CHAT_PASSWORD", password);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().expect("the binary starts")
    };
    let mut ann = talk(PASSWORD, &["--register", "--room", "general"]);
    let mut typed = ann.stdin.take().expect("the child's stdin");
    let mut expect_message = |text: &str| loop {
        let event = if bob.events.is_empty() { bob.next() } else { Some(bob.events.remove(0)) };
        let event = event.expect("the message arrives");
        if event["event"] == "message" {
            return assert_eq!(event["text"], text);
        }
    };
    typed.write_all(b"one\n").expect("the client reads its input");
    expect_message("one");
    servers.kill(0);
    typed
        .write_all("zwei \u{1b}[2J\n/who\n/quit\n".as_bytes())
        .expect("the client reads its input");
    expect_message("zwei \u{1b}[2J");
    let output = ann.wait_with_output().expect("the process exits");
    let stdout = String::from_utf8(output.stdout).expect("text");
    assert!(output.status.success() && !stdout.contains('\u{1b}'), "{stdout}");
    let places = [format!("connected to {first}"), format!("connected to {second}")];
    let places =
        places.map(|place| stdout.find(&place).unwrap_or_else(|| panic!("{place}: {stdout}")));
    assert!(places.is_sorted() && stdout.contains("ann (here), bob"), "{stdout}");

    let mut outsider = talk("wrong password", &[]);
    let mut reason = String::new();
    outsider.stderr.take().expect("errors").read_to_string(&mut reason).expect("text");
    assert!(!outsider.wait().expect("the process exits").success());
    assert!(reason.contains("the name or the password is wrong"), "{reason}");
}

/// Covers a client that misses more changes than one read returns, and a user that leaves a room
/// meanwhile.
#[test]
fn clients_catch_up_correctly_after_long_gaps() {
    let cluster = Cluster::start();
    let servers = Servers::start(&cluster, 2);
    let mut ann = ChatUser::new("ann", &servers.ports, 0);
    let mut bob = ChatUser::new("bob", &servers.ports, 1);
    ann.request(&json!({ "method": "create", "room": "general" }));
    bob.request(&json!({ "method": "join", "room": "general" }));
    bob.request(&watch("general", 0));
    let send_message = |person: &mut ChatUser, id: &str| {
        let payload = json!({ "method": "send", "room": "general", "id": id, "text": id });
        person.request(&payload)["number"].as_u64().expect("a number")
    };
    send_message(&mut ann, "first");
    assert_eq!(bob.next_event("message")["text"], "first");

    // Bob's server is paused during many edits, and Bob leaves the room through the other server.
    servers.processes[1].as_ref().expect("the thread finishes").signal("STOP");
    for count in 0..150 {
        let text = format!("first, edited {count}");
        ann.request(&json!({ "method": "edit", "room": "general", "number": 1, "text": text }));
    }
    let (ports, token) = (vec![servers.ports[0]], bob.token.clone());
    let mut second_session = ChatUser { ports, token, ..ChatUser::anonymous("bob") };
    second_session.request(&json!({ "method": "leave", "room": "general" }));
    send_message(&mut ann, "secret");
    servers.processes[1].as_ref().expect("the thread finishes").signal("CONT");
    while let Some(event) = bob.next() {
        assert_ne!(event["event"], "message", "event received after leaving the room: {event}");
    }

    // Edit one of many messages and delete another. A client that catches up sees the final state,
    // with each message once and in order.
    for count in 0..250 {
        send_message(&mut ann, &format!("{count}"));
    }
    ann.request(&json!({ "method": "edit", "room": "general", "number": 200, "text": "new" }));
    ann.request(&json!({ "method": "edit", "room": "general", "number": 201, "text": "password" }));
    ann.request(&json!({ "method": "delete", "room": "general", "number": 201 }));
    ann.request(&watch("general", 0));
    let mut texts = BTreeMap::new();
    while let Some(event) =
        if ann.events.is_empty() { ann.next() } else { Some(ann.events.remove(0)) }
    {
        assert!(!event.to_string().contains("password"), "event for a deleted message: {event}");
        match (event["event"].as_str(), event["kind"].as_str()) {
            (Some("message"), _) => {
                let number = event["number"].as_u64().expect("a number");
                assert!(texts.keys().all(|last| *last < number), "{event}");
                texts.insert(number, event["text"].clone());
            }
            (_, Some("edited")) => {
                let number = event["number"].as_u64().expect("a number");
                *texts.get_mut(&number).expect("the message came first") = event["text"].clone();
            }
            _ => {}
        }
    }
    assert_eq!(
        (texts.len(), &texts[&1], &texts[&200]),
        (251, &json!("first, edited 149"), &json!("new"))
    );

    // A resent message is still deduplicated after its sender has left and rejoined the room.
    let number = send_message(&mut ann, "again");
    ann.request(&json!({ "method": "leave", "room": "general" }));
    ann.request(&json!({ "method": "join", "room": "general" }));
    assert_eq!(send_message(&mut ann, "again"), number);
}

/// One user's actions must not affect unrelated users.
#[test]
fn users_are_isolated_from_each_other() {
    let cluster = Cluster::start();
    let servers = Servers::start(&cluster, 1);
    let [mut ann, mut bob, mut eve] =
        ["ann", "bob", "eve"].map(|name| ChatUser::new(name, &servers.ports, 0));
    let direct = ann.request(&json!({ "method": "direct", "user": "bob" }))["room"].clone();
    let payload = json!({ "method": "send", "room": direct, "id": "1", "text": "psst" });
    assert_eq!(ann.request(&payload)["number"], 1);
    // Other users can neither discover nor use the direct room.
    let rooms = eve.request(&json!({ "method": "rooms" }));
    assert_eq!(rooms["rooms"], json!([]));
    for call in ["typing", "members", "history"] {
        assert_eq!(
            eve.request(&json!({ "method": call, "room": direct }))["error"],
            "forbidden",
            "{call}"
        );
    }
    // A user that left a direct room rejoins it when the next message arrives.
    bob.request(&json!({ "method": "leave", "room": direct }));
    assert_eq!(bob.mine().len(), 0);
    ann.request(&json!({ "method": "send", "room": direct, "id": "2", "text": "still there?" }));
    assert_eq!((bob.mine().len(), &bob.mine()[0]["unread"]), (1, &json!(2)));

    // Joins and leaves in one room must not delay messages in another room of the same shard.
    for room in ["busy", "calm"] {
        eve.request(&json!({ "method": "create", "room": room }));
    }
    ann.request(&json!({ "method": "join", "room": "calm" }));
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let _stops = StopOnDrop(&stop);
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                bob.request(&json!({ "method": "join", "room": "busy" }));
                bob.request(&json!({ "method": "send", "room": "busy", "id": "x", "text": "x" }));
                bob.request(&json!({ "method": "leave", "room": "busy" }));
            }
        });
        for count in 0..100 {
            let begun = Instant::now();
            let payload = json!({ "method": "send", "room": "calm", "id": format!("{count}"), "text": "calm" });
            assert_eq!(ann.request(&payload)["number"], count + 1);
            assert!(begun.elapsed() < TIMEOUT / 4, "message {count} took {:?}", begun.elapsed());
        }
    });
    // A user's own messages count as read, even beyond the read marker.
    let send_message = |id: &str| json!({ "method": "send", "room": "calm", "id": id, "text": id });
    eve.request(&send_message("a"));
    eve.request(&send_message("b"));
    ann.request(&send_message("c"));
    ann.request(&json!({ "method": "read", "room": "calm", "number": 102 }));
    let quiet_room =
        ann.mine().into_iter().find(|room| room["room"] == "calm").expect("the user's room");
    assert_eq!(quiet_room["unread"], 0);
}

/// Neither the stored data nor the logs contain a password or session token.
#[test]
fn no_secret_is_stored_or_logged() {
    let cluster = Cluster::start();
    let servers = Servers::start(&cluster, 1);
    let mut ann = ChatUser::new("Ann", &servers.ports, 0);
    let token = ann.token.clone().expect("a token");
    ann.request(&json!({ "method": "create", "room": "general" }));
    let wrong = json!({ "method": "log_in", "name": "ann", "password": "wrong password" });
    let mut outsider = ChatUser::new("outsider", &servers.ports, 0);
    (outsider.token, outsider.socket) = (None, None);
    assert_eq!(outsider.request(&wrong)["error"], "unauthorized");
    assert_eq!(outsider.request(&json!({ "method": "my_rooms" }))["error"], "unauthorized");
    let mut client = cluster.connect(1);
    let (mut cursor, mut dumps) = ("0".to_owned(), 0);
    loop {
        let reply = client.call(&format!("SCAN {cursor} COUNT 1000"));
        let words: Vec<&str> = reply.split('"').skip(1).step_by(2).collect();
        for key in &words[1..] {
            let value = client.call(&format!("DUMP {key}"));
            assert!(!value.contains(PASSWORD) && !value.contains(&token), "{key}");
            assert!(!key.contains(&token), "{key}");
            dumps += 1;
        }
        cursor = words[0].to_owned();
        if cursor == "0" {
            break;
        }
    }
    assert!(dumps > 5, "only {dumps} keys were inspected");
    for secret in [PASSWORD, "wrong password", &token] {
        assert!(!servers.log().contains(secret), "the log contains {secret}");
    }
}

/// Two users exercise every operation in the OpenAPI document over HTTP.
#[test]
fn every_openapi_operation_is_served() {
    let cluster = Cluster::start();
    let servers = Servers::start(&cluster, 1);
    let api = Api::at(servers.ports[0]);
    let requested = std::cell::RefCell::new(BTreeSet::new());
    let request = |token: &str, method: &str, path: &str, body: Value| -> (u16, Value) {
        let head = format!("Bearer {token}");
        let headers = [("authorization", head.as_str()), ("content-type", "application/json")];
        let answer = api.send(method, path, &headers, body.to_string().as_bytes());
        requested
            .borrow_mut()
            .insert(format!("{method} {}", path.split('?').next().expect("a path")));
        (answer.status, answer.json())
    };
    let none = Value::Null;
    let account = |name| json!({ "name": name, "password": PASSWORD });
    let token = |(status, session): (u16, Value)| {
        assert_eq!(status, 200, "{session}");
        session["token"].as_str().expect("a token").to_owned()
    };
    let ann = token(request("", "POST", "/api/users", account("Ann")));
    let bob = token(request("", "POST", "/api/users", account("bob")));
    // Registration can be repeated with the same password, but fails with a different one.
    assert_eq!(request("", "POST", "/api/users", account("ann")).0, 200);
    let other = json!({ "name": "ann", "password": "another password" });
    assert_eq!(request("", "POST", "/api/users", other).0, 409);
    let second = token(request("", "POST", "/api/sessions", account("ANN")));
    assert_eq!(request(&second, "DELETE", "/api/sessions/current", none.clone()).0, 200);
    assert_eq!(request(&second, "GET", "/api/my-rooms", none.clone()).0, 401);
    assert_eq!(
        request(&ann, "GET", "/api/users?pattern=A*", none.clone()).1["users"],
        json!(["ann"])
    );

    let room = "/api/rooms/general";
    assert_eq!(request(&ann, "PUT", room, none.clone()).0, 200);
    assert_eq!(request(&bob, "PUT", room, none.clone()).0, 409);
    assert_eq!(request(&bob, "GET", &format!("{room}/messages"), none.clone()).0, 403);
    assert_eq!(request(&bob, "PUT", "/api/rooms/none/members/me", none.clone()).0, 404);
    assert_eq!(request(&bob, "PUT", &format!("{room}/members/me"), none.clone()).0, 200);
    let members = request(&bob, "GET", &format!("{room}/members"), none.clone()).1;
    assert_eq!(members["members"].as_array().map(Vec::len), Some(2));
    let send_message = |id: &str, text: &str| json!({ "id": id, "text": text });
    let messages = format!("{room}/messages");
    for _ in 0..2 {
        assert_eq!(request(&ann, "POST", &messages, send_message("a", "one")).1["number"], 1);
    }
    assert_eq!(request(&bob, "POST", &messages, send_message("a", "two")).1["number"], 2);
    assert_eq!(request(&ann, "POST", &messages, send_message("b", "three")).1["number"], 3);
    assert_eq!(request(&ann, "POST", &messages, send_message("c", "")).0, 400);
    let unread = |token| {
        request(token, "GET", "/api/my-rooms", none.clone()).1["rooms"][0]["unread"].clone()
    };
    assert_eq!((unread(&ann), unread(&bob)), (json!(1), json!(2)));
    assert_eq!(request(&bob, "PUT", &format!("{room}/read"), json!({ "number": 99 })).0, 200);
    assert_eq!(unread(&bob), 0);

    assert_eq!(request(&bob, "PUT", &format!("{messages}/1"), json!({ "text": "mine" })).0, 403);
    assert_eq!(request(&ann, "PUT", &format!("{messages}/1"), json!({ "text": "first" })).0, 200);
    assert_eq!(request(&ann, "DELETE", &format!("{messages}/3"), none.clone()).0, 200);
    let page = request(&bob, "GET", &format!("{messages}?limit=10"), none.clone()).1;
    let texts: Vec<&Value> = page["messages"].as_array().expect("messages").iter().collect();
    assert_eq!((&texts[0]["text"], &texts[0]["edited"]), (&json!("first"), &json!(true)));
    assert_eq!((texts.len(), &texts[1]["text"]), (2, &json!("two")));

    assert_eq!(
        request(&ann, "GET", "/api/rooms?pattern=GEN*", none.clone()).1["rooms"][0]["room"],
        "general"
    );
    assert_eq!(request(&ann, "PUT", "/api/direct/nobody", none.clone()).0, 404);
    let direct = request(&ann, "PUT", "/api/direct/bob", none.clone()).1;
    let direct = direct["room"].as_str().expect("a room").replace('\u{1f}', "%1f");
    let direct = format!("/api/rooms/{direct}/messages");
    assert_eq!(request(&ann, "POST", &direct, send_message("a", "psst")).0, 200);
    let mine = request(&bob, "GET", "/api/my-rooms", none.clone()).1;
    assert_eq!(
        (&mine["rooms"][0]["user"], &mine["rooms"][0]["unread"]),
        (&json!("ann"), &json!(1))
    );
    assert!(request(&ann, "GET", "/api/servers", none.clone()).1["servers"][0].is_string());

    assert_eq!(request(&bob, "DELETE", &format!("{room}/members/me"), none.clone()).0, 200);
    assert_eq!(request(&bob, "POST", &messages, send_message("z", "still here")).0, 403);
    let wrong = json!({ "password": "wrong password" });
    assert_eq!(request(&ann, "DELETE", "/api/users/me", wrong).0, 401);
    assert_eq!(request(&ann, "DELETE", "/api/users/me", json!({ "password": PASSWORD })).0, 200);
    assert_eq!(request(&ann, "GET", "/api/my-rooms", none.clone()).0, 401);
    assert_eq!(request("", "POST", "/api/sessions", account("ann")).0, 401);
    assert_eq!(
        request("", "POST", "/api/users", account("ann")).0,
        409,
        "the name of a deleted account stays reserved"
    );

    let requested = requested.borrow();
    for (form, item) in api.description["paths"].as_object().expect("paths") {
        for method in item.as_object().expect("methods").keys().filter(|key| *key != "parameters") {
            let matches_route = |requested: &&String| {
                let (requested, path) = requested.split_once(' ').expect("a method");
                requested.eq_ignore_ascii_case(method) && crate::http::fits(form, path)
            };
            assert!(
                requested.iter().any(|requested| matches_route(&requested)),
                "{method} {form} was never requested"
            );
        }
    }
}
