//! Test harness that starts and stops the processes of a cluster, injects faults, and provides
//! clients.
//!
//! The harness never waits for a fixed time. It polls each condition until the condition holds or a
//! deadline passes ([`eventually`]).

use redis::{RedisResult, Value};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

// Only the history tests stall and reset connections.
#[allow(dead_code)]
#[path = "network.rs"]
pub mod network;
#[path = "ports.rs"]
pub mod ports;
#[path = "tunnel.rs"]
mod tunnel;

use network::{Network, bind_address};
pub use ports::free_port;

/// The number of partitions in a test cluster. With the default of one, no command would span
/// nodes.
pub const PARTITIONS: u16 = 60;

/// The default timeout for any wait in a test. It is generous, to allow for slow and busy machines.
pub const TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for a node to lead again after it lost leadership while it was reachable. It must
/// first pass disk probes for 10 s, and one late probe restarts that time.
pub const FAILBACK_TIMEOUT: Duration = Duration::from_secs(60);

/// The default storage class: three replicas, with writes synced before they are acknowledged.
pub const REPLICATED: &str = "{ mode: strong, replicas: 3, durability: sync }";

/// A storage class with one in-memory replica, so keys are lost when their node stops.
pub const IN_MEMORY: &str = "{ mode: strong, replicas: 1, durability: none }";

/// The interval between two polls of a condition.
const POLL: Duration = Duration::from_millis(5);

/// Returns the path of the binary under test.
pub fn binary() -> PathBuf {
    std::env::var_os("QUORATE_BINARY")
        .map_or_else(|| PathBuf::from(env!("CARGO_BIN_EXE_quorate")), PathBuf::from)
}

/// Polls `query` until it returns `Some`, and returns the value.
///
/// # Panics
///
/// Panics if there is no value within `deadline`.
#[track_caller]
pub fn eventually<T>(
    description: &str,
    deadline: Duration,
    mut query: impl FnMut() -> Option<T>,
) -> T {
    let begun = Instant::now();
    loop {
        if let Some(answer) = query() {
            return answer;
        }
        assert!(begun.elapsed() < deadline, "not within {deadline:?}: {description}");
        std::thread::sleep(POLL);
    }
}

/// Waits until `counter` has grown by `amount`. `unit` is a plural noun for the failure message.
///
/// There is no deadline for the whole amount, because it would measure the speed of the machine.
///
/// # Panics
///
/// Panics if the counter does not change for [`TIMEOUT`].
#[track_caller]
pub fn wait_for_progress(counter: &AtomicU64, amount: u64, unit: &str) {
    let before = counter.load(Ordering::Relaxed);
    let mut done = 0;
    while done < amount {
        done = eventually(&format!("progress after {done} of {amount} {unit}"), TIMEOUT, || {
            Some(counter.load(Ordering::Relaxed) - before).filter(|now| *now > done)
        });
    }
}

/// A guard that sets a stop flag when it is dropped, including when the test panics.
///
/// A thread scope joins its threads before it propagates a panic. Without the guard, a failing test
/// would hang on threads that are never stopped.
pub struct StopOnDrop<'a>(pub &'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the partition that holds `key`.
pub fn partition_of(key: &str) -> u16 {
    let slot = crc16(tag_of(key.as_bytes())) % 16_384;
    (u32::from(slot) * u32::from(PARTITIONS) / 16_384) as u16
}

/// Returns the node that leads the partition of `key` in a healthy cluster, where each node leads a
/// contiguous range of partitions.
pub fn leader_of(key: &str, nodes: u16) -> u16 {
    assert!(PARTITIONS.is_multiple_of(nodes), "all runs have the same length");
    partition_of(key) / (PARTITIONS / nodes) + 1
}

fn tag_of(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    match key[open + 1..].iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(len) => &key[open + 1..open + 1 + len],
    }
}

/// Computes CRC16/XMODEM bit by bit, as an independent check of the table-driven version in
/// `crates/cluster/src/slots.rs`.
fn crc16(bytes: &[u8]) -> u16 {
    bytes.iter().fold(0, |crc: u16, byte| {
        (0..8).fold(crc ^ (u16::from(*byte) << 8), |crc, _| {
            if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
        })
    })
}

/// A child process, usually of the binary under test. It is killed when dropped.
pub struct Process {
    child: Child,
}

impl Process {
    /// Starts the binary and appends its output to `log`.
    pub fn start(args: &[&str], log: &Path) -> Process {
        Process::start_with_env(&binary(), args, log, &[])
    }

    /// Starts a program with additional environment variables, and appends its output to `log`.
    fn start_with_env(
        program: &Path,
        args: &[&str],
        log: &Path,
        environment: &[(&str, &OsStr)],
    ) -> Process {
        let out = File::options().create(true).append(true).open(log).expect("a log file");
        let err = out.try_clone().expect("a second handle of the log file");
        let child = Command::new(program)
            .args(args)
            .envs(environment.iter().copied())
            .stdin(Stdio::null())
            .stdout(out)
            .stderr(err)
            .spawn()
            .expect("the binary starts");
        Process { child }
    }

    /// Starts the binary after `prepare` has adjusted the command, for example its streams,
    /// resource limits or environment.
    pub fn start_customised(
        args: &[&str],
        log: &Path,
        prepare: impl FnOnce(&mut Command),
    ) -> Process {
        let out = File::options().create(true).append(true).open(log).expect("a log file");
        let err = out.try_clone().expect("a second handle of the log file");
        let mut command = Command::new(binary());
        command.args(args).stdin(Stdio::null()).stdout(out).stderr(err);
        prepare(&mut command);
        Process { child: command.spawn().expect("the binary starts") }
    }

    /// Starts the binary with `out` as its standard output.
    pub fn start_with_output(args: &[&str], out: impl Into<Stdio>) -> Process {
        let mut command = Command::new(binary());
        command.args(args).stdin(Stdio::null()).stdout(out);
        Process { child: command.spawn().expect("the binary starts") }
    }

    /// Starts the binary with `out` as its standard output and `err` as its standard error.
    pub fn start_with_outputs(args: &[&str], out: impl Into<Stdio>, err: File) -> Process {
        let mut command = Command::new(binary());
        command.args(args).stdin(Stdio::null()).stdout(out).stderr(err);
        Process { child: command.spawn().expect("the binary starts") }
    }

    /// Takes ownership of any child process, so that it is killed when the test ends.
    pub fn adopt(child: Child) -> Process {
        Process { child }
    }

    /// Takes the read end of the process's standard error, if that is a pipe.
    pub fn take_stderr(&mut self) -> Option<std::process::ChildStderr> {
        self.child.stderr.take()
    }

    /// Sends a signal by name (`STOP`, `CONT`, `TERM`, `INT`).
    pub fn signal(&self, name: &str) {
        let kill = format!("kill -{name} {}", self.child.id());
        let status = Command::new("sh").arg("-c").arg(&kill).status().expect("a shell");
        assert!(status.success(), "{kill}: {status}");
    }

    /// Returns whether the process has an open socket.
    pub fn has_socket(&self) -> bool {
        let files = fs::read_dir(format!("/proc/{}/fd", self.child.id()))
            .expect("the open files of the process");
        let mut targets = files.flatten().filter_map(|file| fs::read_link(file.path()).ok());
        targets.any(|target| target.to_string_lossy().starts_with("socket:"))
    }

    /// Returns whether all threads of the process have stopped. Sending `STOP` returns before they
    /// have.
    pub fn is_stopped(&self) -> bool {
        let tasks = format!("/proc/{}/task", self.child.id());
        let tasks = fs::read_dir(tasks).expect("the threads of a process");
        let mut states = tasks.flatten().filter_map(|task| {
            let stat = fs::read_to_string(task.path().join("stat")).ok()?;
            stat.rsplit(") ").next().and_then(|fields| fields.chars().next())
        });
        states.all(|state| state == 'T')
    }

    /// Kills the process with `SIGKILL` and waits for it to exit.
    pub fn kill(&mut self) {
        // Errors are ignored because the process may already have exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Waits for the process to exit, and returns its exit status.
    #[track_caller]
    pub fn wait(&mut self) -> ExitStatus {
        eventually("the process exits", TIMEOUT, || self.exit_status())
    }

    /// Returns the resident memory of the process, in bytes.
    pub fn memory(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the process's peak resident memory, in bytes.
    ///
    /// A later reading can be slightly lower. Linux reports the maximum of the current size and a
    /// stored peak, and it updates the stored peak from approximate per-CPU counters.
    pub fn peak_memory(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// Returns the id of the process.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns a size from `/proc/PID/status`, in bytes.
    fn status_bytes(&self, field: &str) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id()));
        let status = status.expect("a running process");
        let size = status.lines().find_map(|line| line.strip_prefix(field));
        let size = size.and_then(|size| size.trim().strip_suffix(" kB"));
        size.and_then(|size| size.parse::<u64>().ok()).expect("kibibytes") * 1024
    }

    /// Returns the exit status, or `None` if the process is still running.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the child's exit status")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs the binary to completion and returns its exit code, standard output and standard error. If
/// it does not exit in time, it is killed and the test fails.
#[track_caller]
pub fn run(args: &[&str]) -> (Option<i32>, String, String) {
    run_within(TIMEOUT, args)
}

/// Like [`run`], with another time limit.
#[track_caller]
pub fn run_within(limit: Duration, args: &[&str]) -> (Option<i32>, String, String) {
    let dir = TempDir::new().expect("a temporary directory");
    let paths = ["out", "err"].map(|name| dir.path().join(name));
    let [out, err] = [0, 1].map(|n| File::create(&paths[n]).expect("a file for the output"));
    let mut command = Command::new(binary());
    command.args(args).stdin(Stdio::null()).stdout(out).stderr(err);
    let mut process = Process { child: command.spawn().expect("the binary starts") };
    let status = eventually("the process exits", limit, || process.exit_status());
    let [out, err] = paths.map(|path| {
        let bytes = fs::read(path).expect("the output");
        String::from_utf8_lossy(&bytes).into_owned()
    });
    (status.code(), out, err)
}

/// The ports of one node in `cluster.yaml`.
#[derive(Clone, Copy, Debug)]
pub struct Ports {
    pub client: u16,
    pub peer: u16,
    pub http: u16,
}

/// A cluster of processes, each started with `--role node` and a generated `cluster.yaml`. Each
/// node has its own data directory, which persists across restarts.
pub struct Cluster {
    dir: TempDir,
    name: String,
    class: &'static str,
    ports: Vec<Ports>,
    processes: Vec<Option<Process>>,
    network: Option<Network>,
    /// The path of the preloaded library that shifts the nodes' clocks. Set by
    /// [`Cluster::start_with_clocks`].
    clocks: Option<PathBuf>,
}

/// The offsets of a node's clocks, in milliseconds. A positive offset puts the clock ahead.
#[derive(Clone, Copy, Debug, Default)]
pub struct Clock {
    pub wall: i64,
    pub monotonic: i64,
    pub boottime: i64,
}

impl Cluster {
    /// Starts three nodes with three replicas of each partition, and waits until they are ready.
    pub fn start() -> Cluster {
        Cluster::start_with("")
    }

    /// Starts three replicated nodes with `more` appended to `cluster.yaml`, and waits until they
    /// are ready.
    pub fn start_with(more: &str) -> Cluster {
        let mut cluster = Cluster::new(3);
        let text = cluster.yaml(&cluster.name, PARTITIONS) + more;
        cluster.write("cluster.yaml", &text);
        cluster.start_all();
        cluster
    }

    /// Like [`Cluster::start_with`], but with one partition that may split.
    pub fn start_elastic(more: &str) -> Cluster {
        let mut cluster = Cluster::new(3);
        let text = cluster.yaml(&cluster.name, 1).replace("partitions: 1\n", "") + more;
        cluster.write("cluster.yaml", &text);
        cluster.start_all();
        cluster
    }

    /// Returns a function that splits and merges the partitions of an elastic cluster several
    /// times.
    pub fn repartitioner(&self) -> impl Fn() + Send + use<> {
        let (text, file) = (
            fs::read_to_string(self.dir.path().join("cluster.yaml")).expect("a file"),
            self.write("next.yaml", ""),
        );
        move || {
            for count in [3, 2, 1] {
                fs::write(&file, format!("{text}partitions: {count}\n")).expect("a writable file");
                for words in [&["apply"][..], &["moves", "wait"]] {
                    let admin =
                        ["admin", "--yes", "--config", file.to_str().expect("a UTF-8 path")];
                    let (code, out, err) = run_within(4 * TIMEOUT, &[&admin, words].concat());
                    assert_eq!(code, Some(0), "{out}{err}");
                }
            }
        }
    }

    /// Starts three nodes with one in-memory replica of each partition, and waits until they are
    /// ready.
    pub fn start_in_memory() -> Cluster {
        Cluster::start_in_memory_with("")
    }

    /// Starts three in-memory nodes with `more` appended to `cluster.yaml`, and waits until they
    /// are ready.
    pub fn start_in_memory_with(more: &str) -> Cluster {
        let mut cluster = Cluster::new(3);
        cluster.class = IN_MEMORY;
        let text = cluster.yaml(&cluster.name, PARTITIONS) + more;
        cluster.write("cluster.yaml", &text);
        cluster.start_all();
        cluster
    }

    /// Starts three nodes connected through a [`Network`], and waits until they are ready.
    pub fn start_networked() -> Cluster {
        Cluster::start_networked_of(3, REPLICATED)
    }

    /// Starts `nodes` nodes connected through a [`Network`], with `class` as the default storage
    /// class. Setting `QUORATE_FAULT_TLS` enables TLS and ACL checks.
    pub fn start_networked_of(nodes: u16, class: &'static str) -> Cluster {
        Cluster::start_behind_network(nodes, class, std::env::var_os("QUORATE_FAULT_TLS").is_some())
    }

    /// Starts `nodes` nodes connected through a [`Network`]. If `is_secure` is true, every port
    /// requires mutual TLS and every command is checked against ACL rules.
    pub fn start_behind_network(nodes: u16, class: &'static str, is_secure: bool) -> Cluster {
        let mut cluster = Cluster::new(nodes);
        cluster.class = class;
        let [certs, file] = ["certs", "cluster.yaml"].map(|name| cluster.dir.path().join(name));
        let mut more = String::new();
        if is_secure {
            let made =
                run(&["certs", &certs.to_string_lossy(), "--config", &file.to_string_lossy()]);
            assert_eq!(made.0, Some(0), "{made:?}");
            more += &format!("tls: {{ dir: {certs:?}, client_certificates: true }}\n");
            more += "users: [{ name: default, rules: nopass ~?* &* +@all }]\n";
        }
        // Each node binds its own address, and the proxy listens on the address listed for the
        // node. All nodes can therefore share one node list.
        for id in cluster.ids() {
            let text = cluster.yaml(&cluster.name, PARTITIONS);
            cluster.write(
                &format!("node-{id}.yaml"),
                &format!("{text}{more}bind: {}\n", bind_address(id)),
            );
        }
        cluster.network =
            Some(Network::between(&cluster.ports, is_secure.then(|| tunnel::Tunnel::new(&certs))));
        cluster.start_all();
        cluster
    }

    /// Starts three replicated nodes whose wall clocks are offset by `ahead` milliseconds, and
    /// waits until they are ready. [`Cluster::set_clock`] changes the offsets later.
    ///
    /// Prints a notice and returns `None` if there is no C compiler to build the library that
    /// shifts the clocks.
    pub fn start_with_clocks(ahead: [i64; 3], more: &str) -> Option<Cluster> {
        let mut cluster = Cluster::new(3);
        cluster.write("cluster.yaml", &(cluster.yaml(&cluster.name, PARTITIONS) + more));
        let library = cluster.dir.path().join("clock.so");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/clock.c");
        let compiler = std::env::var_os("CC").unwrap_or_else(|| "cc".into());
        let made = Command::new(compiler)
            .args(["-shared", "-fPIC", "-O1", "-o"])
            .arg(&library)
            .arg(source)
            .status();
        match made {
            Ok(status) => assert!(status.success(), "{source}: {status}"),
            Err(e) => {
                eprintln!("SKIPPED: no C compiler, so no clock can be set wrong: {e}");
                return None;
            }
        }
        cluster.clocks = Some(library);
        for (id, wall) in (1..).zip(ahead) {
            cluster.set_clock(id, Clock { wall, ..Clock::default() });
        }
        cluster.start_all();
        Some(cluster)
    }

    /// Sets a node's clock offsets. The node may be running or stopped.
    pub fn set_clock(&self, id: u16, clock: Clock) {
        let Clock { wall, monotonic, boottime } = clock;
        let bytes = [wall, monotonic, boottime].map(i64::to_ne_bytes).concat();
        // Overwrite the file in place, because the node has memory-mapped it.
        let file =
            File::options().create(true).truncate(false).write(true).open(self.clock_file(id));
        let mut file = file.expect("a file in a temporary directory");
        file.write_all(&bytes).expect("the clock file is written");
    }

    fn clock_file(&self, id: u16) -> PathBuf {
        self.dir.path().join(format!("clock-{id}"))
    }

    /// Allocates ports and writes `cluster.yaml`, but starts no process.
    pub fn new(nodes: u16) -> Cluster {
        let ports: Vec<Ports> = (0..nodes)
            .map(|_| Ports { client: free_port(), peer: free_port(), http: free_port() })
            .collect();
        let one = "{ mode: strong, replicas: 1, durability: sync }";
        let cluster = Cluster {
            dir: TempDir::new().expect("a temporary directory"),
            name: format!("test-{}-{}", std::process::id(), ports[0].client),
            class: if nodes < 3 { one } else { REPLICATED },
            processes: ports.iter().map(|_| None).collect(),
            ports,
            network: None,
            clocks: None,
        };
        let text = cluster.yaml(&cluster.name, PARTITIONS);
        cluster.write("cluster.yaml", &text);
        cluster
    }

    /// Starts every node that is not running, and waits until all nodes are ready and every
    /// partition has a leader.
    pub fn start_all(&mut self) {
        for id in self.ids() {
            if self.processes[usize::from(id) - 1].is_none() {
                self.spawn(id);
            }
        }
        self.ids().for_each(|id| self.wait_ready(id));
        self.ids().for_each(|id| self.wait_for_leaders(id));
    }

    /// Reserves ports for another node, and returns its id. No configuration file changes.
    pub fn add_ports(&mut self) -> u16 {
        self.ports.push(Ports { client: free_port(), peer: free_port(), http: free_port() });
        self.processes.push(None);
        self.ports.len() as u16
    }

    /// Returns the cluster's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the network between the nodes. Panics unless the cluster has one, as after
    /// [`Cluster::start_networked`].
    pub fn network(&self) -> &Network {
        self.network.as_ref().expect("a cluster with a network")
    }

    /// Returns the path of a node's data directory.
    pub fn data(&self, id: u16) -> PathBuf {
        self.dir.path().join("data").join(format!("node-{id}"))
    }

    /// Returns the text of a `cluster.yaml` for this cluster's nodes.
    ///
    /// Each node gets two worker threads, so that Buckets, Sessions and Peers communicate across
    /// threads. The local role uses only one.
    pub fn yaml(&self, name: &str, partitions: u16) -> String {
        let mut text = format!("cluster: {name}\nnodes:\n");
        for (id, Ports { client, peer, http }) in (1..).zip(&self.ports) {
            text += &format!(
                "  - {{ id: {id}, host: 127.0.0.1, client: {client}, peer: {peer}, http: {http} }}\n"
            );
        }
        text += &format!("partitions: {partitions}\n");
        text += &format!("defaults: {}\n", self.class);
        text += "threads: 2\n";
        // Keep log segments small: they are preallocated, and many clusters run in parallel.
        text += "replication: { segment: 4MiB }\n";
        text += &format!("data: {:?}\n", self.dir.path().join("data"));
        text
    }

    /// Writes a file to the cluster's temporary directory and returns its path.
    pub fn write(&self, file: &str, text: &str) -> PathBuf {
        let path = self.dir.path().join(file);
        fs::write(&path, text).expect("a file in a temporary directory");
        path
    }

    /// Returns the node IDs, which start at 1.
    pub fn ids(&self) -> std::ops::RangeInclusive<u16> {
        1..=self.ports.len() as u16
    }

    /// Returns the ports of a node.
    pub fn ports(&self, id: u16) -> Ports {
        self.ports[usize::from(id) - 1]
    }

    /// Starts a node without waiting for it to become ready.
    pub fn spawn(&mut self, id: u16) {
        self.spawn_with(id, &self.file_of(id));
    }

    /// Returns the node's own configuration file if it has one, and otherwise the shared file.
    fn file_of(&self, id: u16) -> PathBuf {
        let own = self.dir.path().join(format!("node-{id}.yaml"));
        if own.exists() { own } else { self.dir.path().join("cluster.yaml") }
    }

    /// Starts a node with the given configuration file.
    pub fn spawn_with(&mut self, id: u16, file: &Path) {
        assert!(self.processes[usize::from(id) - 1].is_none(), "node {id} is already running");
        let file = file.to_str().expect("a UTF-8 path");
        let args = ["--role", "node", "--id", &id.to_string(), "--config", file];
        let log = self.dir.path().join(format!("node-{id}.log"));
        let clock = self.clock_file(id);
        let mut environment = Vec::new();
        if let Some(library) = &self.clocks {
            environment.push(("LD_PRELOAD", library.as_os_str()));
            environment.push(("QUORATE_TEST_CLOCK", clock.as_os_str()));
        }
        let started = Process::start_with_env(&binary(), &args, &log, &environment);
        self.processes[usize::from(id) - 1] = Some(started);
    }

    /// Starts a node after `prepare` has adjusted the command (see [`Process::start_customised`]).
    pub fn spawn_customised(&mut self, id: u16, prepare: impl FnOnce(&mut Command)) {
        let file = self.file_of(id);
        let slot = &mut self.processes[usize::from(id) - 1];
        assert!(slot.is_none(), "node {id} is already running");
        let file = file.to_str().expect("a UTF-8 path");
        let args = ["--role", "node", "--id", &id.to_string(), "--config", file];
        let log = self.dir.path().join(format!("node-{id}.log"));
        *slot = Some(Process::start_customised(&args, &log, prepare));
    }

    /// Returns the process of a running node.
    #[track_caller]
    pub fn process(&mut self, id: u16) -> &mut Process {
        self.processes[usize::from(id) - 1].as_mut().expect("the node is running")
    }

    /// Kills a node with `SIGKILL`, so it cannot notify clients or peers.
    pub fn kill(&mut self, id: u16) {
        self.process(id).kill();
        self.processes[usize::from(id) - 1] = None;
    }

    /// Suspends a node with `SIGSTOP`. Its sockets stay open.
    ///
    /// Waits until all threads have stopped, because on a busy machine each thread stops only when
    /// it is next scheduled.
    pub fn pause(&mut self, id: u16) {
        self.process(id).signal("STOP");
        let tasks = format!("/proc/{}/task", self.process(id).child.id());
        let stopped = |task: std::fs::DirEntry| {
            let stat = std::fs::read_to_string(task.path().join("stat")).unwrap_or_default();
            // The state follows the thread name, which can contain any character, including `)`.
            stat.rsplit_once(')').is_none_or(|(_, rest)| rest.trim_start().starts_with('T'))
        };
        eventually(&format!("node {id} is suspended"), TIMEOUT, || {
            let mut tasks = std::fs::read_dir(&tasks).ok()?.flatten();
            tasks.all(stopped).then_some(())
        });
    }

    /// Resumes a paused node.
    pub fn resume(&mut self, id: u16) {
        self.process(id).signal("CONT");
    }

    /// Waits until the node can serve every partition.
    #[track_caller]
    pub fn wait_ready(&mut self, id: u16) {
        let port = self.ports(id).http;
        eventually(&format!("node {id} is ready"), TIMEOUT, || {
            if let Some(status) = self.process(id).exit_status() {
                panic!("node {id} exited before it was ready: {status}");
            }
            (http(port, "/health")?.1 == r#"{"status":"ready"}"#).then_some(())
        });
    }

    /// Waits until the node can reach a leader of every partition of table 0.
    #[track_caller]
    pub fn wait_for_leaders(&self, id: u16) {
        let mut client = self.connect(id);
        eventually(&format!("node {id} knows the leader of every partition"), TIMEOUT, || {
            client.call("DBSIZE").parse::<u64>().ok()
        });
    }

    /// Returns a node's `/status` document, or `None` if the node does not respond.
    pub fn status(&self, id: u16) -> Option<serde_json::Value> {
        let (_, body) = http(self.ports(id).http, "/status")?;
        serde_json::from_str(&body).ok()
    }

    /// Returns the current leader of the key's partition, according to node `observer`.
    pub fn current_leader(&self, key: &str, observer: u16) -> Option<u16> {
        let partition = u64::from(partition_of(key));
        let status = self.status(observer)?;
        let leads = |node: &&serde_json::Value| {
            let mut led = node["partitions_led"].as_array().into_iter().flatten();
            led.any(|one| one.as_u64() == Some(partition))
        };
        let leader = status["nodes"].as_array()?.iter().find(leads)?;
        leader["id"].as_u64().map(|id| id as u16)
    }

    /// Returns a key whose partition is currently led by node `id`, and waits if the node leads
    /// none.
    #[track_caller]
    pub fn key_led_by(&self, id: u16, prefix: &str) -> String {
        let mut keys = (0..).map(|n| format!("{prefix}:{n}"));
        eventually(&format!("node {id} leads a partition"), TIMEOUT, || {
            let mut some = keys.by_ref().take(usize::from(PARTITIONS));
            some.find(|key| self.current_leader(key, id) == Some(id))
        })
    }

    /// Waits until no node has an active transaction, a held lock, an unconfirmed outcome or a
    /// waiting request.
    #[track_caller]
    pub fn wait_idle(&self) {
        for id in self.ids() {
            let mut last = String::new();
            let begun = Instant::now();
            let mut at_rest = || {
                let now = self.status(id)?["metrics"].clone();
                let open = ["active", "unresolved", "lock_waiters"].map(|figure| {
                    now[figure].as_u64().unwrap_or_else(|| panic!("no {figure} in {now}"))
                });
                last = format!("node {id}: active, unresolved, waiting: {open:?}");
                (open == [0; 3]).then_some(())
            };
            while at_rest().is_none() {
                assert!(begun.elapsed() < TIMEOUT, "not idle within {TIMEOUT:?}: {last}");
                std::thread::sleep(POLL);
            }
        }
    }

    /// Returns the node's log output so far.
    pub fn log(&self, id: u16) -> String {
        let bytes = fs::read(self.dir.path().join(format!("node-{id}.log")));
        String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
    }

    /// Waits for a log line that contains all of `words`, and returns the line.
    #[track_caller]
    pub fn wait_log(&self, id: u16, words: &[&str]) -> String {
        eventually(&format!("node {id} logs {words:?}"), TIMEOUT, || {
            let log = self.log(id);
            let line = log.lines().find(|line| words.iter().all(|word| line.contains(word)));
            line.map(str::to_owned)
        })
    }

    /// Connects to a node with RESP2, retrying until the node listens.
    #[track_caller]
    pub fn connect(&self, id: u16) -> Client {
        eventually("a connection to the node", TIMEOUT, || {
            Client::connect(self.ports(id).client, Protocol::Resp2).ok()
        })
    }

    /// Returns a key that node `id` leads in a healthy cluster.
    pub fn key_on(&self, id: u16, prefix: &str) -> String {
        self.keys_on(id, prefix, 1).remove(0)
    }

    /// Returns `count` keys that node `id` leads in a healthy cluster.
    pub fn keys_on(&self, id: u16, prefix: &str, count: usize) -> Vec<String> {
        let nodes = self.ports.len() as u16;
        let keys = (0..).map(|n| format!("{prefix}:{n}"));
        keys.filter(|key| leader_of(key, nodes) == id).take(count).collect()
    }

    /// Returns `each` keys per node, interleaved so that consecutive keys have different leaders.
    pub fn keys_everywhere(&self, prefix: &str, each: usize) -> Vec<String> {
        let of_nodes: Vec<_> = self.ids().map(|id| self.keys_on(id, prefix, each)).collect();
        (0..each).flat_map(|n| of_nodes.iter().map(move |keys| keys[n].clone())).collect()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // Print the logs before the processes are killed, so that the shutdown adds no lines to
        // them.
        if std::thread::panicking() {
            for id in self.ids() {
                let log = self.log(id);
                let lines: Vec<&str> = log.lines().collect();
                let tail = &lines[lines.len().saturating_sub(40)..];
                eprintln!("--- the last lines of node {id}:\n{}", tail.join("\n"));
            }
        }
    }
}

/// The protocol version that a client uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    Resp2,
    Resp3,
}

/// Reads from `stream`, retrying if the read is interrupted.
///
/// A read with a timeout can fail with `EINTR` when the whole process is stopped and then resumed.
/// See signal(7).
pub fn read_retrying(stream: &mut TcpStream, bytes: &mut [u8]) -> std::io::Result<usize> {
    loop {
        match stream.read(bytes) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            read => return read,
        }
    }
}

/// A stream that retries interrupted reads, as input for the `redis` crate's parser.
struct Input(TcpStream);

impl Read for Input {
    fn read(&mut self, bytes: &mut [u8]) -> std::io::Result<usize> {
        read_retrying(&mut self.0, bytes)
    }
}

/// A client connection that uses the `redis` crate to encode commands and parse replies.
pub struct Client {
    input: Input,
    parser: redis::Parser,
}

impl Client {
    /// Connects to a client port.
    pub fn connect(port: u16, protocol: Protocol) -> RedisResult<Client> {
        let address = ([127, 0, 0, 1], port).into();
        let stream = TcpStream::connect_timeout(&address, TIMEOUT)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.set_nodelay(true)?;
        let mut client = Client { input: Input(stream), parser: redis::Parser::new() };
        if protocol == Protocol::Resp3 {
            client.query(&["HELLO", "3"])?;
        }
        Ok(client)
    }

    fn receive(&mut self) -> RedisResult<Value> {
        self.parser.parse_value(&mut self.input)
    }

    /// Sets the time for which the client waits for a reply.
    pub fn set_timeout(&self, timeout: Duration) {
        self.input.0.set_read_timeout(Some(timeout)).expect("a timeout");
    }

    /// Returns the next reply or push message as text, or `None` if none arrives within `timeout`
    /// or the read fails.
    pub fn next(&mut self, timeout: Duration) -> Option<String> {
        self.input.0.set_read_timeout(Some(timeout)).ok()?;
        let next = self.receive();
        self.input.0.set_read_timeout(Some(TIMEOUT)).ok()?;
        next.ok().map(|value| show_value(&value))
    }

    /// Sends one command on a RESP3 connection with client tracking, and returns the reply as text
    /// without quotes.
    ///
    /// Calls `drop` for each invalidated key that arrives before the reply. An argument of `None`
    /// means that all keys are invalid.
    pub fn call_tracking(&mut self, words: &[&str], drop: &mut dyn FnMut(Option<&str>)) -> String {
        self.input.0.write_all(&command(words).get_packed_command()).expect("the request is sent");
        loop {
            match self.receive() {
                Ok(Value::Push { data, .. }) => match &data[..] {
                    [Value::Array(keys)] => {
                        for key in keys {
                            let key: String = redis::from_redis_value(key.clone()).expect("a key");
                            drop(Some(&key));
                        }
                    }
                    _ => drop(None),
                },
                reply => return show(&reply.and_then(Value::extract_error)).replace('"', ""),
            }
        }
    }

    /// Sends one command without waiting. Use [`Client::next`] to read the reply.
    pub fn send<S: AsRef<str>>(&mut self, words: &[S]) {
        self.input.0.write_all(&command(words).get_packed_command()).expect("the request is sent");
    }

    /// Sends all commands in one write, without waiting.
    pub fn send_all(&mut self, lines: &[String]) {
        let text: String = lines.iter().map(|line| format!("{line}\r\n")).collect();
        self.input.0.write_all(text.as_bytes()).expect("the requests are sent");
    }

    /// Sends one command and waits for its reply.
    pub fn query<S: AsRef<str>>(&mut self, words: &[S]) -> RedisResult<Value> {
        self.input.0.write_all(&command(words).get_packed_command())?;
        self.receive()?.extract_error()
    }

    /// Sends one command, given as whitespace-separated arguments, and returns its reply as text.
    pub fn call(&mut self, line: &str) -> String {
        show(&self.query(&line.split_whitespace().collect::<Vec<_>>()))
    }

    /// Sends all commands in one write and returns their replies as text.
    pub fn pipeline(&mut self, lines: &[String]) -> Vec<String> {
        let replies = self.try_pipeline(lines).expect("a pipeline is answered");
        replies.iter().map(show).collect()
    }

    /// Sends all commands in one write and returns their replies, or an error if the connection
    /// breaks.
    pub fn try_pipeline(&mut self, lines: &[String]) -> RedisResult<Vec<RedisResult<Value>>> {
        let mut bytes = Vec::new();
        for line in lines {
            let words: Vec<&str> = line.split_whitespace().collect();
            bytes.extend(command(&words).get_packed_command());
        }
        self.input.0.write_all(&bytes)?;
        let replies: Vec<Value> = lines.iter().map(|_| self.receive()).collect::<Result<_, _>>()?;
        Ok(replies.into_iter().map(Value::extract_error).collect())
    }

    /// Returns the values of `keys`, with `None` for each missing key.
    pub fn mget<S: AsRef<str>>(&mut self, keys: &[S]) -> RedisResult<Vec<Option<String>>> {
        let words: Vec<&str> =
            std::iter::once("MGET").chain(keys.iter().map(AsRef::as_ref)).collect();
        Ok(redis::from_redis_value(self.query(&words)?)?)
    }

    /// Sets all `keys` to `value` with one `MSET`.
    pub fn mset_all<S: AsRef<str>>(&mut self, keys: &[S], value: &str) -> RedisResult<()> {
        let mut words = vec!["MSET"];
        for key in keys {
            words.extend([key.as_ref(), value]);
        }
        self.query(&words).map(drop)
    }
}

fn command<S: AsRef<str>>(words: &[S]) -> redis::Cmd {
    let mut command = redis::Cmd::new();
    for word in words {
        command.arg(word.as_ref());
    }
    command
}

/// Formats a reply on one line, roughly as `redis-cli` would.
pub fn show(reply: &RedisResult<Value>) -> String {
    match reply {
        Ok(value) => show_value(value),
        Err(error) => match (error.code(), error.detail()) {
            (Some(code), detail) => format!("-{code} {}", detail.unwrap_or_default()),
            (None, _) => format!("({error})"),
        },
    }
}

fn show_value(value: &Value) -> String {
    let list = |values: &[Value]| values.iter().map(show_value).collect::<Vec<_>>().join(" ");
    match value {
        Value::Nil => "nil".into(),
        Value::Okay => "OK".into(),
        Value::Int(number) => number.to_string(),
        Value::SimpleString(text) => text.clone(),
        Value::BulkString(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::Array(values) => format!("[{}]", list(values)),
        Value::Map(pairs) => {
            let pairs = pairs.iter();
            let pairs =
                pairs.map(|(key, value)| format!("{}: {}", show_value(key), show_value(value)));
            format!("{{{}}}", pairs.collect::<Vec<_>>().join(", "))
        }
        other => format!("{other:?}"),
    }
}

/// Opens a raw TCP connection, for sending bytes that no client library would send.
pub fn dial(port: u16) -> TcpStream {
    let stream = TcpStream::connect(("127.0.0.1", port)).expect("a listener");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    stream.set_nodelay(true).expect("TCP_NODELAY is set");
    stream
}

/// Reads exactly the `expected` bytes. On a mismatch, panics with the bytes received.
#[track_caller]
pub fn expect(stream: &mut TcpStream, expected: &str) {
    let mut got = Vec::new();
    while got.len() < expected.len() && expected.as_bytes().starts_with(&got) {
        let mut piece = vec![0; expected.len() - got.len()];
        match read_retrying(stream, &mut piece) {
            Ok(0) => break,
            Ok(n) => got.extend(&piece[..n]),
            Err(error) => panic!("got {:?}, then {error}", String::from_utf8_lossy(&got)),
        }
    }
    assert_eq!(String::from_utf8_lossy(&got), expected);
}

/// Returns the result of one read of up to 4096 bytes, blocking until data is available.
pub fn read_some(stream: &mut TcpStream) -> String {
    let mut bytes = vec![0; 4096];
    let read = read_retrying(stream, &mut bytes).expect("a reply");
    String::from_utf8_lossy(&bytes[..read]).into_owned()
}

/// Reads until the other side closes the connection.
#[track_caller]
pub fn read_to_end(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    match stream.read_to_end(&mut bytes) {
        Ok(_) => {}
        // A reset means that the other side closed before reading all of our bytes.
        Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
        Err(error) => panic!("got {:?}, then {error}", String::from_utf8_lossy(&bytes)),
    }
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Sends a GET request on a new connection. Returns the status and body, or `None` if there is no
/// response.
pub fn http(port: u16, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).ok()?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer).ok()?;
    let (head, body) = answer.split_once("\r\n\r\n")?;
    let status = head.split_whitespace().nth(1)?.parse().ok()?;
    Some((status, body.to_owned()))
}

/// Returns the HTTP status of `/health`, or `None` if there is no response.
pub fn health(port: u16) -> Option<u16> {
    http(port, "/health").map(|(status, _)| status)
}
