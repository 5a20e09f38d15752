//! Tests of resource exhaustion: blocked log output, too few file descriptors, and a hung disk.

use crate::harness::ports::free_base;
use crate::harness::{
    Cluster, FAILBACK_TIMEOUT, TIMEOUT, binary, dial, eventually, http, read_to_end,
};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

/// Returns the value of a node's Prometheus metric.
pub fn metric(cluster: &Cluster, id: u16, name: &str) -> Option<u64> {
    let (_, text) = http(cluster.ports(id).http, "/metrics")?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    value.parse().ok()
}

#[test]
fn closed_or_blocked_log_output_does_not_stop_a_node() {
    const DROPPED: &str = "quorate_log_lines_dropped_total";
    let mut cluster = Cluster::new(3);
    let file = cluster.yaml(cluster.name(), crate::harness::PARTITIONS);
    cluster.write("cluster.yaml", &(file + "log: { level: debug }\n"));
    cluster.spawn_customised(1, |command| {
        command.stderr(Stdio::piped());
    });
    cluster.spawn_customised(2, |command| {
        command.stderr(Stdio::piped());
    });
    // Node 1's pipe is never read, and node 2's pipe is closed.
    drop(cluster.process(2).take_stderr());
    cluster.start_all();

    cluster.kill(3);
    let mut clients = [1, 2].map(|id| cluster.connect(id));
    let key = cluster.key_on(3, "key");
    // Closing a socket with an unread reply resets the connection, which the node logs. Its queue
    // holds 4,096 lines, and the pipe about 1,000.
    for (id, resets) in [(1, 6_000), (2, 10)] {
        for _ in 0..resets {
            let mut stream = dial(cluster.ports(id).client);
            stream.write_all(b"PING\r\n").unwrap();
            stream.peek(&mut [0]).unwrap();
        }
        eventually(&format!("node {id} has dropped lines"), TIMEOUT, || {
            let ended = cluster.process(id).exit_status();
            assert!(ended.is_none(), "node {id} exited: {ended:?}");
            metric(&cluster, id, DROPPED).filter(|dropped| *dropped > 0)
        });
    }
    for client in &mut clients {
        eventually("the node serves requests", TIMEOUT, || {
            (client.call(&format!("SET {key} 1")) == "OK").then_some(())
        });
    }
}

#[test]
fn clients_cannot_exhaust_reserved_descriptors() {
    const FILES: u64 = 256;
    let mut cluster = Cluster::new(3);
    cluster.spawn_customised(1, |command| {
        let limit = libc::rlimit { rlim_cur: FILES / 4, rlim_max: FILES };
        // SAFETY: the closure runs between fork and exec, and only makes a system call.
        unsafe {
            command.pre_exec(move || {
                match libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) {
                    0 => Ok(()),
                    _ => Err(std::io::Error::last_os_error()),
                }
            });
        }
    });
    cluster.start_all();
    let mut client = cluster.connect(1);
    let most: usize = {
        let reply = client.call("CONFIG GET maxclients");
        reply.split('"').nth(3).and_then(|number| number.parse().ok()).expect("a number")
    };
    // The node raised its soft limit, and reserved some descriptors for its own use.
    assert!((FILES as usize / 4..FILES as usize).contains(&most), "{most} clients");
    cluster.wait_log(1, &["limits.connections is 10000", &format!("allows only {most} clients")]);
    assert!(client.call("INFO clients").contains(&format!("maxclients:{most}")));
    let refused = client.call("CONFIG SET maxclients 5000");
    assert!(refused.ends_with(&format!("try with {most}")), "{refused}");

    let mut idle: Vec<_> = (0..FILES).map(|_| dial(cluster.ports(1).client)).collect();
    let mut late = idle.pop().expect("a connection");
    let full = "-ERR max number of clients reached\r\n";
    assert_eq!(read_to_end(&mut late), full);

    // Descriptors remain available for new log segments, a reconnecting peer and HTTP.
    let key = cluster.key_on(1, "key");
    let mut other = cluster.connect(2);
    let value = "x".repeat(1 << 20);
    for _ in 0..10 {
        assert_eq!(other.call(&format!("SET {key} {value}")), "OK");
    }
    cluster.kill(3);
    cluster.spawn(3);
    cluster.wait_ready(3);
    eventually("node 3 is linked to node 1", TIMEOUT, || {
        let status = cluster.status(1)?;
        status["unreachable"].as_array()?.is_empty().then_some(())
    });
    cluster.wait_ready(1);
    assert_eq!(client.call("PING"), "PONG".to_owned());
    drop(idle);
    eventually("the node has capacity again", TIMEOUT, || {
        let mut stream = dial(cluster.ports(1).client);
        stream.write_all(b"PING\r\n").ok()?;
        let mut answer = [0; 7];
        std::io::Read::read_exact(&mut stream, &mut answer).ok()?;
        (&answer == b"+PONG\r\n").then_some(())
    });
}

#[test]
fn too_few_descriptors_are_a_plain_error() {
    let base = free_base();
    let run = format!("ulimit -n 16; exec \"$0\" --role local --port {base}");
    let output = Command::new("sh").args(["-c", &run]).arg(binary()).output().expect("a shell");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("quorate: cannot start: the open file limit is 16"), "{stderr}");
    assert!(stderr.contains("ulimit -n"), "{stderr}");
}

/// C source of a library that blocks every sync while the file named by `HANGS_WHILE` exists.
const HANGING_DISK: &str = r#"
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

static void wait_while_it_hangs(void) {
    const char *path = getenv("HANGS_WHILE");
    while (path && access(path, F_OK) == 0) usleep(5000);
}

int fdatasync(int fd) {
    wait_while_it_hangs();
    return ((int (*)(int))dlsym(RTLD_NEXT, "fdatasync"))(fd);
}

int fsync(int fd) {
    wait_while_it_hangs();
    return ((int (*)(int))dlsym(RTLD_NEXT, "fsync"))(fd);
}
"#;

#[test]
fn leader_steps_down_when_its_disk_hangs() {
    let mut cluster = Cluster::new(3);
    let source = cluster.write("disk.c", HANGING_DISK);
    let (library, hangs) = (source.with_extension("so"), source.with_file_name("hangs"));
    let built = Command::new("cc")
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl")
        .status()
        .expect("a C compiler");
    assert!(built.success(), "{built}");
    cluster.spawn_customised(1, |command| {
        command.env("LD_PRELOAD", &library).env("HANGS_WHILE", &hangs);
    });
    cluster.start_all();
    let key = cluster.key_on(1, "key");
    let mut client = cluster.connect(2);
    assert_eq!(client.call(&format!("SET {key} before")), "OK");

    cluster.write("hangs", "");
    // Writes are acknowledged even before leadership moves, because the other two disks form a
    // majority.
    eventually("another node leads", TIMEOUT, || {
        let has_moved = cluster.current_leader(&key, 2).is_some_and(|leader| leader != 1);
        (client.call(&format!("SET {key} meanwhile")) == "OK" && has_moved).then_some(())
    });
    assert_eq!(client.call(&format!("GET {key}")), "\"meanwhile\"");
    // Commands that do not need the hung disk still work, even through node 1.
    assert_eq!(cluster.connect(1).call(&format!("GET {key}")), "\"meanwhile\"");
    cluster.wait_ready(1);

    std::fs::remove_file(&hangs).expect("the disk resumes");
    eventually("the node leads again", FAILBACK_TIMEOUT, || {
        let is_back = cluster.current_leader(&key, 1) == Some(1);
        (is_back && client.call(&format!("SET {key} after")) == "OK").then_some(())
    });
    assert_eq!(cluster.connect(3).call(&format!("GET {key}")), "\"after\"");
}

/// The log is as large as the data, and all of it belongs to one partition.
#[test]
fn restart_does_not_hold_the_log_in_memory() {
    const VALUES: u64 = 80;
    let mut cluster = Cluster::new(3);
    let file = cluster.yaml(cluster.name(), crate::harness::PARTITIONS);
    cluster.write("cluster.yaml", &file.replace("segment:", "snapshot_after: 8GiB, segment:"));
    cluster.start_all();
    let empty = cluster.process(1).peak_memory();
    let mut client = cluster.connect(1);
    let value = "v".repeat(1 << 20);
    for key in 0..VALUES {
        let key = format!("{{a}}{key}");
        eventually("the write succeeds", TIMEOUT, || client.query(&["SET", &key, &value]).ok());
    }
    let applied = |cluster: &Cluster| {
        let info = cluster.connect(1).call("INFO memory");
        let (_, used) = info.split_once("used_memory:").expect("the field");
        used.split("\\r").next().and_then(|used| used.parse().ok()) > Some(VALUES << 20)
    };
    eventually("node 1 has all values", TIMEOUT, || applied(&cluster).then_some(()));
    cluster.kill(1);
    cluster.spawn(1);
    cluster.wait_ready(1);
    eventually("node 1 has all values again", TIMEOUT, || applied(&cluster).then_some(()));
    let used = (cluster.process(1).peak_memory() - empty) >> 20;
    assert!(used < VALUES * 3 / 2, "{used} MiB for {VALUES} MiB of data");
}
