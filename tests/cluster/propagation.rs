//! Tests that `admin follow` applies every form in which Redis and Valkey propagate their writes.

use crate::follow::Follower;
use crate::harness::{Client, Cluster, TIMEOUT, eventually};
use crate::operations::admin_ok;
use crate::sources::{PROGRAMS, Source};
use std::collections::BTreeSet;

const WORKLOAD: &str = include_str!("propagation.txt");

/// The write commands that the workload omits, besides those on arrays. `docs/migrating/follow.md`
/// lists the unsupported ones.
const OMITTED: [&str; 5] = [
    // Propagated as `DEL`, or as a `RESTORE` on the other server.
    "migrate",
    // Needs a payload. It is forwarded like `FUNCTION LOAD`.
    "function|restore",
    // Unsupported.
    "trimslots",
    "cluster|flushslot",
    "cluster|syncslots",
];

fn lines() -> impl Iterator<Item = &'static str> {
    WORKLOAD.lines().filter(|line| !line.is_empty() && !line.starts_with('#'))
}

/// Sends a line as an inline command, so that the server interprets its quotes.
fn send(client: &mut Client, line: &str) {
    client.send_all(&[line.to_owned()]);
}

/// Runs the workload, and returns the lines that the server accepted.
fn run_workload(source: &Source) -> BTreeSet<&'static str> {
    let (mut client, mut other) = (source.connect(), source.connect());
    let (mut accepted, mut blocked) = (BTreeSet::new(), None);
    for line in lines() {
        if let Some(command) = line.strip_prefix("& ") {
            send(&mut other, command);
            eventually("the client blocks", TIMEOUT, || {
                client.call("INFO clients").contains("blocked_clients:1").then_some(())
            });
            blocked = Some(line);
            continue;
        }
        let mut command = line.to_owned();
        if line.contains("PAYLOAD") {
            let payload: Vec<u8> =
                redis::from_redis_value(client.query(&["DUMP", "list"]).unwrap()).unwrap();
            let escaped: String = payload.iter().map(|byte| format!("\\x{byte:02x}")).collect();
            command = line.replace("PAYLOAD", &format!("\"{escaped}\""));
        }
        let mut succeeds = |client: &mut Client, line| {
            let reply = client.next(TIMEOUT).expect("a reply");
            accepted.extend((!reply.starts_with("ServerError")).then_some(line));
        };
        send(&mut client, &command);
        succeeds(&mut client, line);
        blocked.take().into_iter().for_each(|line| succeeds(&mut other, line));
    }
    accepted
}

#[track_caller]
fn assert_workload_has_every_write_command(source: &Source) {
    let names = source.connect().query(&["COMMAND", "LIST", "FILTERBY", "ACLCAT", "write"]);
    let mut names: Vec<String> = redis::from_redis_value(names.unwrap()).unwrap();
    names.retain(|name| {
        let start = format!("{} ", name.replace('|', " ").to_uppercase());
        let is_used = lines().any(|line| format!("{line} ").starts_with(&start));
        !is_used && !name.starts_with("ar") && !OMITTED.contains(&name.as_str())
    });
    assert!(names.is_empty(), "propagation.txt lacks {names:?}");
}

#[test]
#[ignore = "needs Redis and Valkey: run .ci/run processes"]
fn every_write_command_of_every_server_is_applied() {
    let cluster = Cluster::start();
    let mut unused: BTreeSet<&str> = lines().collect();
    for program in PROGRAMS {
        eprintln!("--- {program}");
        let source = Source::start(program);
        assert_workload_has_every_write_command(&source);
        let mut follower = Follower::start(&cluster, &source.url(), &["--force"]);
        follower.catch_up(&source);
        unused = &unused - &run_workload(&source);
        follower.catch_up(&source);
        admin_ok(&cluster, &["compare", &source.url()]);

        // A follower that lags combines many commands in one transaction. It also receives the
        // renewals of keys and fields only after their first expiry time.
        let mut client = source.connect();
        follower.process.signal("STOP");
        run_workload(&source);
        let renewals = ["MULTI", "SET late a PX 200", "APPEND late b", "PERSIST late", "EXEC"];
        assert_eq!(client.pipeline(&renewals.map(String::from))[4], "[OK 2 1]");
        let renewals = ["HSETEX late:h PX 200 FIELDS 1 f 1", "HPERSIST late:h FIELDS 1 f"];
        client.pipeline(&renewals.map(String::from));
        client.call("SET timer 1 PX 300");
        eventually("the timer expires", TIMEOUT, || {
            (client.call("GET timer") == "nil").then_some(())
        });
        follower.process.signal("CONT");
        admin_ok(&cluster, &["cutover", &source.url()]);
        admin_ok(&cluster, &["compare", &source.url()]);
        assert_eq!(cluster.connect(2).call("GET late"), "\"ab\"");
        assert_eq!(cluster.connect(2).call("FCALL bump 1 t:bumped"), "2");
    }
    assert!(unused.is_empty(), "no server accepts {unused:?}");
}
