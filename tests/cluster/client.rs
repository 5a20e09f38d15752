//! Tests that the client role prints the same output as a real redis-cli for the same commands and
//! server.

use crate::harness::{Cluster, Process, binary, eventually, free_port};
use std::io::Write;
use std::process::{Command, Output, Stdio};

/// Runs redis-cli and then the client role with the same arguments and input, and returns both
/// outputs.
fn run_both_clients(port: u16, args: &[&str], input: Option<&[u8]>) -> [Output; 2] {
    let port = port.to_string();
    let mut redis_cli = Command::new("redis-cli");
    let mut client = Command::new(binary());
    client.args(["--role", "client"]);
    [&mut redis_cli, &mut client].map(|command| {
        command.args(["-p", &port]).args(args);
        command.stdin(if input.is_some() { Stdio::piped() } else { Stdio::null() });
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("redis-cli and the binary start");
        if let Some(input) = input {
            let mut pipe = child.stdin.take().expect("a pipe");
            pipe.write_all(input).expect("the child reads its stdin");
        }
        child.wait_with_output().expect("the call finishes")
    })
}

#[track_caller]
fn assert_same(port: u16, args: &[&str], input: Option<&[u8]>) {
    let [theirs, ours] = run_both_clients(port, args, input);
    let text = |output: &Output| String::from_utf8_lossy(&output.stdout).into_owned();
    assert_eq!(text(&ours), text(&theirs), "{args:?} {:?}", input.map(<[u8]>::escape_ascii));
}

/// Input for both clients. They run it in turn against one server, so a second run must produce the
/// same replies as the first.
const LINES: &str = r#"
set greeting "hello \"world\"\n\x00\xff"
GET greeting
get 'it\'s absent'
set n 41
incr n
incrbyfloat n 0.5
incr greeting
mset a 1 b 2 c ""
mget a b absent c
mget greeting
del a b c n
exists a
nonsense
nonsense "with words" 'in quotes'
get
set a
command info get set nonsense
command count nonsense
config get maxmemory
echo "tab\there"
echo 'single \n \'quoted\''
echo "\xe2\x82\xac"
3 echo thrice
"unbalanced
echo "a"b
ping
  
select 1
set here 1
select 99
select 0
exists here
client setname shell
client getname
command getkeys mset a 1 b 2
quit
echo never
"#;

#[test]
#[ignore = "needs redis-cli: run .ci/run processes"]
fn output_matches_redis_cli() {
    let cluster = Cluster::start();
    let port = cluster.ports(2).client;
    for style in ["--no-raw", "--raw"] {
        assert_same(port, &[style], Some(LINES.as_bytes()));
        assert_same(port, &[style, "-3"], Some(LINES.as_bytes()));
        for words in [
            &["set", "k", "v with spaces"][..],
            &["get", "k"],
            &["get", "absent"],
            &["get", "k", "-n", "--raw"],
            &["mget", "k", "absent", "k"],
            &["mset", "k", "1", "l"],
            &["exists", "k", "k"],
            &["command", "info", "get"],
            &["-n", "3", "set", "k", "-1"],
            &["-n", "3", "get", "k"],
            &["-3", "command", "docs", "get"],
            &["-3", "config", "get", "proto*"],
            &["client", "getname"],
        ] {
            assert_same(port, &[&[style], words].concat(), None);
        }
    }
    // Raw output is the default when standard output is not a terminal.
    assert_same(port, &["mget", "k", "absent"], None);
}

#[test]
#[ignore = "needs redis-cli: run .ci/run processes"]
fn exit_status_reports_errors() {
    let cluster = Cluster::start();
    let port = cluster.ports(1).client;
    let code =
        |args: &[&str], input: Option<&[u8]>| run_both_clients(port, args, input)[1].status.code();
    assert_eq!(code(&["ping"], None), Some(0));
    assert_eq!(code(&["get", "absent"], None), Some(0));
    assert_eq!(code(&["nonsense"], None), Some(1));
    assert_eq!(code(&[], Some(b"ping\nset a 1\n")), Some(0));
    assert_eq!(code(&[], Some(b"ping\nset a\nping\n")), Some(1));
    let [_, ours] = run_both_clients(port, &[], Some(b"set a\nping\n"));
    assert!(ours.stdout.ends_with(b"PONG\n"), "a line's error does not stop the next: {ours:?}");
}

#[test]
#[ignore = "needs redis-cli: run .ci/run processes"]
fn no_command_runs_in_another_table_than_the_chosen_one() {
    let cluster = Cluster::start();
    let port = cluster.ports(1).client;
    for (args, input) in [(&["-n", "99", "echo", "ran"][..], None), (&["-n", "99"], Some(LINES))] {
        let [_, ours] = run_both_clients(port, args, input.map(str::as_bytes));
        assert_eq!((ours.status.code(), &ours.stdout[..]), (Some(1), &b""[..]));
        assert!(String::from_utf8_lossy(&ours.stderr).contains("SELECT 99 failed"), "{ours:?}");
    }
}

#[test]
fn url_in_place_of_the_host_is_not_printed() {
    let [_, ours] = run_both_clients(free_port(), &["-h", "redis://:secret@host", "ping"], None);
    assert_eq!(ours.status.code(), Some(2));
    assert!(!String::from_utf8_lossy(&ours.stderr).contains("secret"), "{ours:?}");
}

#[test]
fn reports_a_refused_connection() {
    let port = free_port();
    let [_, ours] = run_both_clients(port, &["ping"], None);
    assert_eq!(ours.status.code(), Some(1));
    let expected = format!("Could not connect to 127.0.0.1:{port}: Connection refused\n");
    assert_eq!(String::from_utf8_lossy(&ours.stderr), expected);
}

/// Runs the shell under `script`, which gives it a pseudo-terminal.
#[test]
#[ignore = "needs script(1): run .ci/run processes"]
fn interactive_shell_shows_a_prompt_and_reconnects() {
    let mut cluster = Cluster::start();
    let port = cluster.ports(3).client;
    let typed = cluster.write("typed", "");
    let seen = cluster.write("seen", "");
    let shell = format!("{} --role client -p {port}", binary().display());
    let mut command = Command::new("script");
    command.args(["--quiet", "--flush", "--command", &shell]).arg("/dev/null");
    command.env("QUORATE_HISTORY", &typed).env("TERM", "dumb");
    command.stdin(Stdio::piped());
    command.stdout(std::fs::File::create(&seen).expect("a file")).stderr(Stdio::null());
    let mut child = command.spawn().expect("script(1) starts");
    let mut keys = child.stdin.take().expect("a pipe");
    let mut terminal = Process::adopt(child);
    let wait = |text: &str| {
        eventually(&format!("the terminal shows {text:?}"), crate::harness::TIMEOUT, || {
            let shown = std::fs::read(&seen).expect("the terminal output");
            String::from_utf8_lossy(&shown).contains(text).then_some(())
        });
    };
    let mut type_line = |line: &str| keys.write_all(line.as_bytes()).expect("a terminal");

    wait(&format!("127.0.0.1:{port}> "));
    type_line("select 1\n");
    wait(&format!("127.0.0.1:{port}[1]> "));
    type_line("strlen absent\n");
    wait("(integer) 0");
    cluster.kill(3);
    type_line("ping one\n");
    wait(&format!("Could not connect to 127.0.0.1:{port}: Connection refused"));
    wait("not connected> ");
    cluster.spawn(3);
    cluster.wait_ready(3);
    type_line("echo again\n");
    wait("\"again\"");
    type_line("exit\n");
    assert!(terminal.wait().success());
    let history = std::fs::read_to_string(&typed).expect("the history");
    assert!(history.contains("strlen absent"), "{history}");
}
