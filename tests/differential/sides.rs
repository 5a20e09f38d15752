//! The two sides of the comparison: a three-node cluster and a redis-server, with the same number
//! of connections to each.

use crate::comparison::{distinct, elements, same, same_exec, sampled_elements, value};
use crate::differences::{self, Compare};
use crate::generator::{CONNECTIONS, DUMPED, Step, is_random_removal};
use crate::harness::{Cluster, Process, TIMEOUT, dial, eventually, free_port};
use quorate_resp::{ReplyReader, Value, encode_request};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

/// A connection that returns replies as raw bytes.
struct RawConnection {
    stream: TcpStream,
    input: Vec<u8>,
    reader: ReplyReader,
}

impl RawConnection {
    fn dial(port: u16) -> RawConnection {
        RawConnection { stream: dial(port), input: Vec::new(), reader: ReplyReader::new() }
    }

    fn send(&mut self, requests: &[Vec<Vec<u8>>]) {
        let mut bytes = Vec::new();
        requests.iter().for_each(|request| encode_request(request, &mut bytes));
        self.stream.write_all(&bytes).expect("the request is sent");
    }

    fn receive(&mut self, request: &[Vec<u8>]) -> Vec<u8> {
        loop {
            if let Some(length) = self.reader.next(&self.input).expect("a reply") {
                return self.input.drain(..length).collect();
            }
            let mut piece = [0; 1 << 16];
            match self.stream.read(&mut piece) {
                Ok(length @ 1..) => self.input.extend_from_slice(&piece[..length]),
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                odd => {
                    let port = self.stream.peer_addr().map(|address| address.port());
                    let args: Vec<String> =
                        request.iter().map(|arg| arg.escape_ascii().to_string()).collect();
                    panic!("no answer from port {port:?}, {odd:?}: {args:?}");
                }
            }
        }
    }

    fn request<W: AsRef<[u8]>>(&mut self, args: &[W]) -> Vec<u8> {
        let args: Vec<Vec<u8>> = args.iter().map(|arg| arg.as_ref().to_vec()).collect();
        self.send(std::slice::from_ref(&args));
        self.receive(&args)
    }

    /// Returns whether unread reply data has arrived.
    fn has_reply(&self) -> bool {
        self.stream.set_nonblocking(true).expect("a socket");
        let seen = self.stream.peek(&mut [0]);
        self.stream.set_nonblocking(false).expect("a socket");
        !self.input.is_empty() || seen.is_ok()
    }
}

/// The connections to one side.
struct Side {
    connections: Vec<RawConnection>,
    /// The `CLIENT ID` of each connection.
    ids: Vec<Vec<u8>>,
    /// One extra connection per node, used to inspect and unblock the test connections.
    observers: Vec<RawConnection>,
    /// The payload returned by the last `DUMP`.
    dumped: Vec<u8>,
}

impl Side {
    fn dial(ports: [u16; 3]) -> Side {
        let dial = || (0..CONNECTIONS).map(|n| RawConnection::dial(ports[n % 3]));
        let mut side = Side {
            connections: dial().collect(),
            ids: Vec::new(),
            observers: dial().take(3).collect(),
            dumped: DUMPED.to_vec(),
        };
        // Retry, because nodes on a busy machine can briefly lose contact with each other.
        eventually("all tables are empty", TIMEOUT, || {
            (side.connections[0].request(&["FLUSHALL"]) == b"+OK\r\n").then_some(())
        });
        for wire in &mut side.connections {
            let id = wire.request(&["CLIENT", "ID"]);
            side.ids.push(id[1..id.len() - 2].to_vec());
        }
        side
    }

    fn send(&mut self, step: &Step) {
        let mine = |arg: &Vec<u8>| if arg == DUMPED { self.dumped.clone() } else { arg.clone() };
        let requests: Vec<Vec<Vec<u8>>> =
            step.requests.iter().map(|request| request.iter().map(mine).collect()).collect();
        self.connections[step.connection].send(&requests);
    }

    fn receive(&mut self, connection: usize, request: &[Vec<u8>]) -> Vec<u8> {
        let reply = self.connections[connection].receive(request);
        if request[0].eq_ignore_ascii_case(b"dump")
            && reply != b"+QUEUED\r\n"
            && let Value::Bulk(payload) = value(&reply)
        {
            self.dumped = payload;
        }
        reply
    }

    /// Waits until the connection has a reply or its node reports a blocked client.
    fn wait_for_reply_or_block(&mut self, connection: usize) {
        eventually("a reply or a blocked client", TIMEOUT, || {
            let clients = self.observers[connection % 3].request(&["INFO", "clients"]);
            let waits = !clients.windows(17).any(|text| text == b"blocked_clients:0");
            (waits || self.connections[connection].has_reply()).then_some(())
        });
    }
}

/// A request to which the two sides replied differently.
pub struct Mismatch {
    /// The index of the step that contains the request.
    pub step: usize,
    /// The index of the last step sent before the reply was read.
    pub sent: usize,
    /// The index of the request within its step.
    pub nth: usize,
    /// The request's arguments, including the command name.
    request: Vec<Vec<u8>>,
    pub ours: Vec<u8>,
    pub theirs: Vec<u8>,
}

impl Mismatch {
    /// Returns a key that groups mismatches with the same likely cause: the command name and the
    /// start of each reply.
    pub fn kind(&self) -> (Vec<u8>, Vec<u8>, Vec<u8>) {
        let head = |reply: &[u8]| match reply.first() {
            Some(b'-') => {
                reply.iter().copied().take_while(|byte| *byte != b'\'').take(24).collect()
            }
            Some(byte) => vec![*byte],
            None => Vec::new(),
        };
        (self.request[0].to_ascii_lowercase(), head(&self.ours), head(&self.theirs))
    }
}

/// The system under test.
#[expect(dead_code, reason = "the servers are stopped with the test")]
enum SystemUnderTest {
    Quorate(Cluster),
    Redis(Process),
}

/// The system under test and the reference redis-server.
pub struct Sides {
    ports: [u16; 3],
    redis_port: u16,
    /// The number of requests and of error replies, by command name.
    pub counts: BTreeMap<String, (usize, usize)>,
    _system: SystemUnderTest,
    _redis: Process,
}

/// The program names of the reference servers.
pub const REDIS: &str = "redis-server-8";
pub const VALKEY: &str = "valkey-server";

/// Returns whether a reference server is on `PATH`.
pub fn is_installed(program: &str) -> bool {
    let mut command = Command::new(program);
    command.arg("--version").stdout(Stdio::null()).stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Starts a Redis server and returns its port and process.
pub fn start_redis() -> (u16, Process) {
    start_server(REDIS)
}

/// Starts a reference server and returns its port and process.
pub fn start_server(program: &str) -> (u16, Process) {
    let port = free_port();
    let mut command = Command::new(program);
    command.args(["--port", &port.to_string(), "--save", "", "--appendonly", "no"]);
    command.args(["--bind", "127.0.0.1", "--protected-mode", "no"]);
    command.args(["--enable-debug-command", "yes"]);
    // Make `SORT ALPHA` compare bytes instead of using the locale's collation.
    command.env("LC_ALL", "C");
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    let child = command.spawn().expect("redis-server is installed");
    let redis = Process::adopt(child);
    eventually("redis-server listens", TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).ok());
    (port, redis)
}

/// Redis's default value and memory limits, which `CONFIG GET` reports.
pub const LIMITS: &str = "limits: { value: 512MiB, memory: 0 }\n";

impl Sides {
    /// Returns whether redis-server is installed.
    pub fn can_start() -> bool {
        is_installed(REDIS)
    }

    /// Starts a three-node cluster and a redis-server.
    pub fn start() -> Sides {
        Sides::start_against(REDIS)
    }

    /// Starts a three-node cluster and the reference server `program`.
    pub fn start_against(program: &str) -> Sides {
        Sides::with_cluster(Cluster::start_with(LIMITS), program)
    }

    /// Compares a running cluster, which must have [`LIMITS`], with the reference server `program`.
    pub fn with_cluster(cluster: Cluster, program: &str) -> Sides {
        let ports = [1, 2, 3].map(|id| cluster.ports(id).client);
        Sides::of(ports, SystemUnderTest::Quorate(cluster), program)
    }

    /// Starts two Redis servers to compare with each other.
    pub fn start_two_redis() -> Sides {
        let (port, redis) = start_redis();
        Sides::of([port; 3], SystemUnderTest::Redis(redis), REDIS)
    }

    fn of(ports: [u16; 3], system: SystemUnderTest, program: &str) -> Sides {
        let (redis_port, redis) = start_server(program);
        Sides { ports, redis_port, counts: BTreeMap::new(), _system: system, _redis: redis }
    }

    /// Returns the names of the generator's commands that both sides support.
    pub fn common_commands(&self) -> BTreeSet<String> {
        let mut ours = RawConnection::dial(self.ports[0]);
        let mut theirs = RawConnection::dial(self.redis_port);
        let knows = |wire: &mut RawConnection, name: &str| {
            let reply = wire.request(&["COMMAND", "INFO", name]);
            let (value, _) = Value::parse(&reply).expect("a reply").expect("a complete reply");
            matches!(value, Value::Array(rows) if rows.len() == 1 && rows[0] != Value::Nil)
        };
        let both = |name: &String| knows(&mut ours, name) && knows(&mut theirs, name);
        crate::generator::names().filter(both).collect()
    }

    /// Flushes both sides, runs `steps` on new connections and returns the first mismatch.
    pub fn run(&mut self, steps: &[Step]) -> Result<(), Mismatch> {
        let (mut ours, mut theirs) = (Side::dial(self.ports), Side::dial([self.redis_port; 3]));
        let mut queues: Vec<Queue> = (0..CONNECTIONS).map(|_| Queue::default()).collect();
        // The possibly blocked step whose replies are still unread.
        let mut waiting: Option<usize> = None;
        for (at, step) in steps.iter().enumerate() {
            let connection = step.connection;
            if let Some(waiting) = waiting.take_if(|at| steps[*at].connection == connection) {
                self.read(steps, waiting, &mut ours, &mut theirs, &mut queues)?;
            }
            // Skip random removals inside a transaction: later commands would see the sides
            // diverge before the elements could be restored.
            if queues[connection].open
                && step.requests.iter().any(|request| is_random_removal(request))
            {
                continue;
            }
            ours.send(step);
            theirs.send(step);
            if step.may_block && waiting.is_none() {
                ours.wait_for_reply_or_block(connection);
                theirs.wait_for_reply_or_block(connection);
                waiting = Some(at);
                continue;
            }
            self.read(steps, at, &mut ours, &mut theirs, &mut queues)?;
            if let Some(waiting) = waiting.take() {
                let read = self.read(steps, waiting, &mut ours, &mut theirs, &mut queues);
                read.map_err(|mismatch| Mismatch { sent: at, ..mismatch })?;
            }
        }
        match waiting {
            Some(waiting) => self.read(steps, waiting, &mut ours, &mut theirs, &mut queues),
            None => Ok(()),
        }
    }

    /// Reads and compares the replies to step `at`.
    fn read(
        &mut self,
        steps: &[Step],
        at: usize,
        ours: &mut Side,
        theirs: &mut Side,
        queues: &mut [Queue],
    ) -> Result<(), Mismatch> {
        let step = &steps[at];
        let connection = step.connection;
        if step.may_block {
            // The following step has completed. If Redis has not replied by now, it never will,
            // so unblock both sides.
            theirs.observers[connection % 3].request(&["PING"]);
            if !theirs.connections[connection].has_reply() {
                for side in [&mut *ours, &mut *theirs] {
                    let id = side.ids[connection].clone();
                    side.observers[connection % 3].request(&[&b"CLIENT"[..], b"UNBLOCK", &id]);
                }
            }
        }
        let queue = &mut queues[connection];
        let mut found = None;
        for (nth, request) in step.requests.iter().enumerate() {
            let our = ours.receive(connection, request);
            let their = theirs.receive(connection, request);
            // Read all replies even after a mismatch, so that no request is still in flight
            // during the next run.
            if found.is_some() {
                continue;
            }
            let name = String::from_utf8_lossy(&request[0]).to_ascii_lowercase();
            let (total, refused) = self.counts.entry(name).or_default();
            *total += 1;
            // `BUSYGROUP` (the group already exists) is a normal result and does not count as an
            // error.
            *refused += usize::from(their.starts_with(b"-") && !their.starts_with(b"-BUSYGROUP"));
            let queued = queue.record(request, &our);
            let compare = differences::of(request);
            let same = match queued {
                Some(queued) => same_exec(&queued, &our, &their),
                None if step.requests.len() > 1 || queue.open => same(compare, &our, &their),
                None => {
                    let wires =
                        (&mut ours.connections[connection], &mut theirs.connections[connection]);
                    same_alone(wires, request, compare, &our, &their)
                }
            };
            if !same {
                let request = request.clone();
                found =
                    Some(Mismatch { step: at, sent: at, nth, request, ours: our, theirs: their });
            }
        }
        found.map_or(Ok(()), Err)
    }
}

/// Compares the replies to a request that was sent alone. No later request has changed the state,
/// so the comparison can send follow-up queries.
fn same_alone(
    (our_wire, their_wire): (&mut RawConnection, &mut RawConnection),
    request: &[Vec<u8>],
    compare: Option<Compare>,
    ours: &[u8],
    theirs: &[u8],
) -> bool {
    if !same(compare, ours, theirs) {
        return false;
    }
    let Some(compare) = compare else { return true };
    let (our, their) = (value(ours), value(theirs));
    if matches!(our, Value::Error(_) | Value::Nil) {
        return true;
    }
    match compare {
        Compare::Fields(_) if ours != theirs => {
            let encoding = their_wire.request(&[&b"OBJECT"[..], b"ENCODING", &request[1]]);
            value(&encoding) != Value::Bulk(b"listpack".to_vec())
        }
        Compare::Encoding if ours != theirs => {
            let kind = their_wire.request(&[&b"TYPE"[..], &request[2]]);
            kind == b"+list\r\n" || kind == b"+set\r\n"
        }
        Compare::Unsorted if ours != theirs => {
            let some = request.iter().any(|arg| arg.eq_ignore_ascii_case(b"limit"));
            value(&their_wire.request(&[&b"TYPE"[..], &request[1]])) == Value::Simple("set".into())
                && (some || elements(&our, false) == elements(&their, false))
        }
        Compare::Sample => {
            let args: &[&[u8]] = match request[0].to_ascii_lowercase()[..] {
                [b'h', ..] => &[b"HGETALL", &request[1]],
                [b's', ..] => &[b"SMEMBERS", &request[1]],
                _ => &[b"ZRANGE", &request[1], b"0", b"-1", b"WITHSCORES"],
            };
            let whole = value(&their_wire.request(args));
            let with_values = request.len() > 3;
            let whole: BTreeSet<String> = match whole {
                Value::Map(pairs) => {
                    let pair = |(field, value): &(Value, Value)| match with_values {
                        true => format!("{:?}", [field, value]),
                        false => format!("{:?}", [field]),
                    };
                    pairs.iter().map(pair).collect()
                }
                Value::Set(members) => members.iter().map(|one| format!("{:?}", [one])).collect(),
                whole if with_values => sampled_elements(&whole, true).into_iter().collect(),
                // Extract the field or member names and drop their values or scores.
                Value::Array(all) if args[0] != b"SMEMBERS" => {
                    let name = |pair: &[Value]| match &pair[0] {
                        Value::Array(pair) => format!("{:?}", [&pair[0]]),
                        name => format!("{:?}", [name]),
                    };
                    let each = if matches!(all.first(), Some(Value::Array(_))) { 1 } else { 2 };
                    all.chunks(each).map(name).collect()
                }
                whole => sampled_elements(&whole, false).into_iter().collect(),
            };
            let ours = sampled_elements(&our, with_values);
            let repeats = request.get(2).is_some_and(|count| count.starts_with(b"-"));
            ours.iter().all(|one| whole.contains(one)) && (repeats || distinct(&ours))
        }
        Compare::RemovedSample => {
            let before = [(our_wire, our), (their_wire, their)].map(|(wire, taken)| {
                let mut members = bytes_of(value(&wire.request(&[&b"SMEMBERS"[..], &request[1]])));
                members.extend(bytes_of(taken));
                members.sort();
                // Rebuild the set from scratch, so that both sides use the same encoding.
                wire.request(&[&b"DEL"[..], &request[1]]);
                if !members.is_empty() {
                    let args = [b"SADD".to_vec(), request[1].clone()];
                    wire.request(&args.into_iter().chain(members.clone()).collect::<Vec<_>>());
                }
                members
            });
            before[0] == before[1]
        }
        Compare::Scan => {
            let [ours, theirs] = [(our_wire, our), (their_wire, their)]
                .map(|(wire, first)| finish_scan(wire, request, first));
            ours == theirs
        }
        _ => true,
    }
}

/// Flattens a reply into its bulk strings.
fn bytes_of(value: Value) -> Vec<Vec<u8>> {
    match value {
        Value::Bulk(bytes) => vec![bytes],
        Value::Array(all) | Value::Set(all) => all.into_iter().flat_map(bytes_of).collect(),
        _ => Vec::new(),
    }
}

/// Continues the scan that `request` started and returns all of its elements. The result is a set
/// because a scan may return duplicates.
fn finish_scan(wire: &mut RawConnection, request: &[Vec<u8>], first: Value) -> BTreeSet<String> {
    let at = if request[0].eq_ignore_ascii_case(b"scan") { 1 } else { 2 };
    let has_values = !request.iter().any(|arg| arg.eq_ignore_ascii_case(b"novalues"));
    let pairs = at == 2 && has_values && !request[0].eq_ignore_ascii_case(b"sscan");
    let (mut found, mut reply, mut request) = (BTreeSet::new(), first, request.to_vec());
    // A non-zero cursor refers to a different position on each side, so the results are not
    // comparable.
    if request[at] != b"0" {
        return found;
    }
    loop {
        let Value::Array(parts) = &reply else { panic!("{request:?}: {reply:?}") };
        let [Value::Bulk(cursor), page] = &parts[..] else { panic!("{request:?}: {reply:?}") };
        let mut page = page.clone();
        if let (Value::Array(items), true) = (&mut page, request[0].eq_ignore_ascii_case(b"zscan"))
        {
            items.iter_mut().skip(1).step_by(2).for_each(shorten_score);
        }
        found.extend(elements(&page, pairs).expect("a page of elements"));
        if cursor == b"0" {
            return found;
        }
        request[at] = cursor.clone();
        reply = value(&wire.request(&request));
    }
}

/// Rewrites a score in its shortest form. For a large sorted set, and only in `ZSCAN`, Redis writes
/// 17 digits.
fn shorten_score(score: &mut Value) {
    if let Value::Bulk(text) = score
        && let Ok(number) = String::from_utf8_lossy(text).parse::<f64>()
    {
        *text = number.to_string().into_bytes();
    }
}

/// The requests that a connection has queued since `MULTI`, inferred from the replies.
#[derive(Default)]
struct Queue {
    requests: Vec<Vec<Vec<u8>>>,
    open: bool,
}

impl Queue {
    /// Records a request and its reply. Returns the queued requests if the request was `EXEC`.
    fn record(&mut self, request: &[Vec<u8>], reply: &[u8]) -> Option<Vec<Vec<Vec<u8>>>> {
        let is = |name: &str| request[0].eq_ignore_ascii_case(name.as_bytes());
        if reply == b"+QUEUED\r\n" {
            self.requests.push(request.to_vec());
        } else if is("multi") && reply == b"+OK\r\n" {
            *self = Queue { requests: Vec::new(), open: true };
        } else if (is("exec") || is("discard") || is("reset"))
            && !reply.starts_with(b"-ERR wrong number")
        {
            let queued = std::mem::take(self).requests;
            return is("exec").then_some(queued);
        }
        None
    }
}
