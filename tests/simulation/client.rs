//! A Redis client on a simulated host, and the checks that apply to every request.
//!
//! - `reply in time`: a reply arrives within [`REPLY_TIMEOUT`], unless the client's own node is
//!   disturbed.
//! - `documented error`: an error is one that a fault explains, and does not precede the first
//!   fault.
//! - `invisible failover`: no request has an unknown outcome while only one link or a minority
//!   of the other nodes fails. A client of the proxy then sees no failure at all, whichever nodes fail.
//! - `progress`: once the faults are repaired, every client completes a write on its own node.

use crate::connection::Connection;
use crate::faults::FaultKind;
use crate::plan::{CLIENT_PORT, CLIENTS, HTTP_PORT, SENTINEL_PORT, host};
use crate::run::{Context, PROXY_WAIT, Violation};
use crate::trace;
use crate::workloads::Workload;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::spec;
use quorate_proxy::effect::{CommandEffect, is_transient};
use quorate_resp::{Value, encode_request};
use quorate_testkit::rng::SeededRng;
use quorate_transport::socket::TcpStream;
use quorate_txn::coordinator::DECIDE_MAX_MS;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use std::{fmt, io};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, sleep, timeout};

/// The longest wait for a reply, which is that of a transaction whose leader loses its quorum:
///
/// 1. Up to 2 s pass before the transaction starts, in two elections or in a script's request to the catalog.
/// 2. The Coordinator waits 5 s for the vote (`limits.lock_wait`).
/// 3. It then polls the voter for [`DECIDE_MAX_MS`], and reports an unknown outcome.
const REPLY_TIMEOUT: Duration = Duration::from_millis(2_000 + 5_000 + DECIDE_MAX_MS);

/// The longest wait for a reply after a link has returned. If the link fails again, a commit that
/// is in doubt starts a new wait of `DECIDE_MAX_MS` once the peer is suspected.
const DOUBT_TIMEOUT: Duration = Duration::from_secs(8);

/// The additional wait if a disk can hang. Its node exits after 20 s.
const DISK_TIMEOUT: Duration = Duration::from_secs(22);

/// The time that a repaired cluster has to reach a condition. It covers three anti-entropy rounds.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(40);

/// The longest pause between two requests of a client.
const PAUSE_MS: u64 = 500;

/// Once in each period, all clients send `BURST` requests almost without a pause.
const BURST: u32 = 6;
const BURST_PERIOD_MS: u64 = 3_000;

/// After this time the pauses are ten times as long, so that long stalls are cheap to simulate.
const BUSY_MS: u64 = 40_000;

/// The errors after which a command has certainly not been executed.
pub const REFUSALS: [&str; 4] = ["TRYAGAIN", "CLUSTERDOWN", "LOADING", "BUSY"];

/// The result of a check.
pub type Checked<T = ()> = Result<T, Violation>;

/// Returns a [`Violation`] of a property from the enclosing function, unless a condition holds.
macro_rules! ensure {
    ($condition:expr, $property:expr, $($detail:tt)+) => {
        let holds: bool = $condition;
        if !holds {
            return Err($crate::run::Violation { property: $property, detail: format!($($detail)+) });
        }
    };
}
pub(crate) use ensure;

/// Returns a number above all earlier ones. It serves as a logical time and as a unique value.
pub fn tick() -> u64 {
    static CLOCK: AtomicU64 = AtomicU64::new(1);
    CLOCK.fetch_add(1, Ordering::Relaxed)
}

/// The number of requests that were sent before the faults ended, and of those that were executed.
pub static SENT: AtomicU64 = AtomicU64::new(0);
pub static ANSWERED: AtomicU64 = AtomicU64::new(0);

/// Adds a request to [`SENT`], and to [`ANSWERED`] if it was executed.
pub fn count_request(is_answered: bool) {
    SENT.fetch_add(1, Ordering::Relaxed);
    ANSWERED.fetch_add(is_answered.into(), Ordering::Relaxed);
}

/// One command, or the commands of a transaction.
#[derive(Clone, Debug)]
pub struct Request {
    commands: Vec<Vec<Vec<u8>>>,
    /// The time for which the command may block.
    blocks: Duration,
    /// The error codes that count as a normal reply.
    allowed: &'static [&'static str],
}

/// Returns a script that runs the commands in `ARGV` with `redis.call` or `redis.pcall`, and returns
/// all their replies. Each command follows its length.
///
/// One in five is a long script, which ends a time slice after each command.
pub fn interpreter(call: &str, rng: &mut SeededRng) -> String {
    let work = if rng.one_in(5) { "for _ = 1, 17 do redis.call('PING') end" } else { "" };
    format!(
        "local replies, at = {{}}, 1 while at <= #ARGV do local last = at + ARGV[at] \
         table.insert(replies, redis.{call}(unpack(ARGV, at + 1, last))) at = last + 1 {work} end \
         return replies"
    )
}

impl Request {
    /// Returns whether a command is one like `CLIENT KILL`, whose outcome a proxy cannot recover.
    fn is_administrative(&self) -> bool {
        let commands =
            self.commands.iter().map(|words| ArgvBuf::from_iter(words.iter().map(Vec::as_slice)));
        let mut effects = commands.filter_map(|one| spec::find(one.argv()).map(CommandEffect::of));
        effects.any(|effect| effect == CommandEffect::Administration)
    }

    /// Creates a command from arguments that are separated by spaces.
    pub fn new(line: impl AsRef<str>) -> Request {
        Request::of(line.as_ref().split(' '))
    }

    /// Creates a command from its arguments.
    pub fn of(arguments: impl IntoIterator<Item = impl Into<Vec<u8>>>) -> Request {
        let commands = vec![arguments.into_iter().map(Into::into).collect()];
        Request { commands, blocks: Duration::ZERO, allowed: &[] }
    }

    /// Wraps commands in `MULTI` and `EXEC`.
    pub fn transaction(body: impl IntoIterator<Item = Request>) -> Request {
        let mut request = Request::new("MULTI");
        request.commands.extend(body.into_iter().flat_map(|request| request.commands));
        request.commands.push(vec![b"EXEC".to_vec()]);
        request
    }

    /// Creates a script that runs the commands and returns an array of their replies. Each
    /// command's first argument must be its key, and a random subset of these keys is declared.
    pub fn script(body: impl IntoIterator<Item = Request>, rng: &mut SeededRng) -> Request {
        let (mut keys, mut arguments) = (Vec::new(), Vec::new());
        for command in body.into_iter().flat_map(|request| request.commands) {
            keys.extend((!rng.one_in(3)).then(|| command[1].clone()));
            arguments.push(command.len().to_string().into_bytes());
            arguments.extend(command);
        }
        let head = ["EVAL", &interpreter("call", rng), &keys.len().to_string()].map(Vec::from);
        Request::of(head.into_iter().chain(keys).chain(arguments))
    }

    /// Runs the commands atomically, as a transaction or as a script.
    pub fn atomic(body: impl IntoIterator<Item = Request>, rng: &mut SeededRng) -> Request {
        if rng.one_in(2) { Request::transaction(body) } else { Request::script(body, rng) }
    }

    /// Allows the reply to take `blocks` longer.
    pub fn blocking(self, blocks: Duration) -> Request {
        Request { blocks, ..self }
    }

    /// Treats errors that start with one of `allowed` as normal replies.
    pub fn allowing(self, allowed: &'static [&'static str]) -> Request {
        Request { allowed, ..self }
    }

    /// Classifies the last reply. Returns `None` for an error that no fault explains.
    fn classify(&self, reply: &Value) -> Option<Outcome> {
        let Value::Error(error) = reply else { return Some(Outcome::Answered(reply.clone())) };
        let code = error.split(' ').next().unwrap_or_default();
        match code {
            _ if self.allowed.iter().any(|allowed| error.starts_with(allowed)) => {
                Some(Outcome::Answered(reply.clone()))
            }
            _ if REFUSALS.contains(&code) => Some(Outcome::Refused),
            // The errors of the queued commands are classified separately.
            "EXECABORT" => Some(Outcome::Refused),
            "NOREPLICAS" if error.ends_with("nothing was executed") => Some(Outcome::Refused),
            "NOREPLICAS" | "UNKNOWN" => Some(Outcome::Unknown),
            _ => None,
        }
    }
}

impl fmt::Display for Request {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (number, command) in self.commands.iter().enumerate() {
            let arguments: Vec<String> = command.iter().map(|bytes| abbreviate(bytes)).collect();
            write!(f, "{}{}", if number > 0 { "; " } else { "" }, arguments.join(" "))?;
        }
        Ok(())
    }
}

/// The outcome of a request.
#[derive(Clone, Debug, PartialEq)]
pub enum Outcome {
    /// The request was executed.
    Answered(Value),
    /// The request was not executed, and never will be.
    Refused,
    /// The node replied that the request may have been executed.
    Unknown,
    /// The connection broke. The request may still be executed at any later time.
    Lost,
}

/// A finished request, with the logical times of its start and end.
#[derive(Clone, Debug)]
pub struct Call {
    pub outcome: Outcome,
    pub called: u64,
    pub returned: u64,
}

impl Call {
    /// Returns the reply, if the request was certainly executed.
    pub fn reply(&self) -> Option<&Value> {
        match &self.outcome {
            Outcome::Answered(value) => Some(value),
            _ => None,
        }
    }
}

/// A client that connects to a random node on demand.
pub struct Client {
    pub rng: SeededRng,
    /// The messages and invalidations that have arrived, oldest first.
    pub pushes: Vec<Value>,
    name: String,
    context: Context,
    node: u16,
    port: u16,
    /// The requests that start each connection.
    setup: Vec<Request>,
    connection: Option<Connection>,
    /// The time of the last request, if it has failed with an error. A proxy that reaches no node closes the
    /// connection after such an error, which the client notices only with its next request.
    refused_at: Option<Instant>,
    /// The logical time at which the current connection was set up.
    established: u64,
    created: Instant,
    /// The remaining requests of the current burst.
    burst: u32,
}

impl Client {
    /// Creates a client. `name` appears in the trace.
    pub fn new(context: &Context, name: impl Into<String>) -> Client {
        let mut rng = SeededRng::new(context.rng().u64(..));
        Client {
            node: 1 + rng.below(context.nodes()) as u16,
            port: CLIENT_PORT,
            rng,
            pushes: Vec::new(),
            name: name.into(),
            context: context.clone(),
            setup: Vec::new(),
            connection: None,
            refused_at: None,
            established: 0,
            created: Instant::now(),
            burst: 0,
        }
    }

    /// Creates `count` clients, named `name 1`, `name 2` and so on.
    pub fn several(context: &Context, name: &str, count: usize) -> impl Iterator<Item = Client> {
        (1..=count).map(move |number| Client::new(context, format!("{name} {number}")))
    }

    /// Like [`Client::several`], but most of the clients use the proxy if the run has one.
    pub fn mixed(context: &Context, name: &str, count: usize) -> impl Iterator<Item = Client> {
        Client::several(context, name, count).map(|mut client| {
            let is_proxied = context.plan.has_proxy && !client.rng.one_in(3);
            if is_proxied { client.at(CLIENTS) } else { client }
        })
    }

    /// Starts at the given node.
    pub fn at(self, node: u16) -> Client {
        Client { node, ..self }
    }

    /// Uses another port than the client port.
    pub fn on_port(self, port: u16) -> Client {
        Client { port, ..self }
    }

    /// Adds a command that must succeed at the start of each connection.
    pub fn with(mut self, line: impl AsRef<str>) -> Client {
        self.setup.push(Request::new(line));
        self
    }

    /// Returns the logical time at which the current connection was set up.
    pub fn connected(&self) -> Option<u64> {
        self.connection.as_ref().map(|_| self.established)
    }

    /// Returns the node that received the last request.
    pub fn node(&self) -> u16 {
        self.node
    }

    /// Closes the connection. The next request goes to a random node, or again to the proxy.
    pub fn disconnect(&mut self) {
        self.connection = None;
        if self.node != CLIENTS {
            self.node = 1 + self.rng.below(self.context.nodes()) as u16;
        }
    }

    /// Pauses, and returns whether to send more requests. After the fault phase, waits for the
    /// repairs and checks that this client can still write.
    pub async fn proceed(&mut self) -> Checked<bool> {
        let elapsed = self.created.elapsed().as_millis() as u64;
        let slowdown = if elapsed > BUSY_MS { 10 } else { 1 };
        let until_burst = BURST_PERIOD_MS * slowdown - elapsed % (BURST_PERIOD_MS * slowdown);
        let longest = if self.burst > 0 { 3 } else { PAUSE_MS * slowdown };
        let pause = 1 + self.rng.below(longest as usize) as u64;
        self.burst = if pause >= until_burst { BURST } else { self.burst.saturating_sub(1) };
        sleep(Duration::from_millis(pause.min(until_burst))).await;
        if self.context.is_running() {
            if self.rng.one_in(60) {
                self.disconnect();
            }
            return Ok(true);
        }
        self.context.healed().await;
        self.insist(Request::of(["DEL", &format!("progress:{}", self.name)])).await?;
        Ok(false)
    }

    /// Repeats a request until it succeeds. The faults must have been repaired.
    pub async fn insist(&mut self, request: Request) -> Checked<Value> {
        eventually("progress", async || {
            let call = self.call(request.clone()).await?;
            let failure = || format!("{}: {request} fails on node {}", self.name, self.node);
            Ok(call.reply().cloned().ok_or_else(failure))
        })
        .await
    }

    /// Sends a request, and returns its reply if it was certainly executed.
    pub async fn query(&mut self, line: impl AsRef<str>) -> Checked<Option<Value>> {
        Ok(self.call(Request::new(line)).await?.reply().cloned())
    }

    /// Sends a request and waits for its outcome.
    pub async fn call(&mut self, request: Request) -> Checked<Call> {
        Ok(self.pipeline(&[request]).await?.remove(0))
    }

    /// Sends all requests at once, and then waits for their outcomes.
    pub async fn pipeline(&mut self, requests: &[Request]) -> Checked<Vec<Call>> {
        if self.connection.is_none() && !self.connect().await? {
            let now = tick();
            let call = Call { outcome: Outcome::Refused, called: now, returned: now };
            return Ok(vec![call; requests.len()]);
        }
        self.exchange(requests).await
    }

    /// Collects pushes for the given time.
    pub async fn listen(&mut self, duration: Duration) {
        let Some(connection) = &mut self.connection else { return sleep(duration).await };
        if timeout(duration, connection.receive(&mut self.pushes)).await.is_ok() {
            trace!(&self.name, "node {} closed the connection", self.node);
            self.connection = None;
        }
    }

    /// Returns whether the client's Sentinel may be new. Such a Sentinel closes its connections
    /// until it has read the archive once, or has tried for 3 s.
    fn may_await_archive(&self) -> bool {
        let plan = &self.context.plan;
        self.port == SENTINEL_PORT
            && plan.workloads.contains(&Workload::Backup)
            && (plan.membership.is_resized || self.created.elapsed() < Duration::from_secs(5))
    }

    async fn connect(&mut self) -> Checked<bool> {
        if let Ok(connection) = Connection::open(self.node, self.port).await {
            self.connection = Some(connection);
            self.pushes.clear();
            let calls = self.exchange(&self.setup.clone()).await?;
            if self.connection.is_some() && calls.iter().all(|call| call.reply().is_some()) {
                self.established = tick();
                return Ok(true);
            }
        }
        self.connection = None;
        if self.context.is_running() || usize::from(self.node) > self.context.nodes() {
            self.disconnect();
        }
        Ok(false)
    }

    async fn exchange(&mut self, requests: &[Request]) -> Checked<Vec<Call>> {
        let (called, sent, mut output) = (tick(), Instant::now(), Vec::new());
        for request in requests {
            trace!(&self.name, "to node {}: {request}", self.node);
            request.commands.iter().for_each(|command| encode_request(command, &mut output));
        }
        // A client can also vanish in the middle of a request.
        let vanishes =
            self.context.has_had_faults() && self.context.is_running() && self.rng.one_in(150);
        let (mut calls, is_counted) = (Vec::new(), self.context.is_running());
        for request in requests {
            let started = Instant::now();
            let early_timeout = vanishes.then(|| Duration::from_millis(self.rng.below(4) as u64));
            let replies = self.replies(&std::mem::take(&mut output), request, early_timeout).await;
            ensure!(
                replies.is_some() || vanishes || self.context.is_disturbed(self.node, started),
                "reply in time",
                "{}: node {} did not answer {request} in {:?}",
                self.name,
                self.node,
                started.elapsed()
            );
            let outcome = match replies {
                Some(Ok(replies)) => self.outcome(request, &replies, sent)?,
                Some(Err(error)) if error.kind() == io::ErrorKind::InvalidData => {
                    let detail = format!("{}: {request}: {error}", self.name);
                    return Err(Violation { property: "valid RESP", detail });
                }
                broken => {
                    trace!(&self.name, "no reply from node {}", self.node);
                    let is_visible =
                        self.node == CLIENTS && broken.is_some() && self.connection.is_some();
                    ensure!(
                        !is_visible
                            || !self
                                .context
                                .must_hide_failures(CLIENTS, self.refused_at.unwrap_or(sent)),
                        "invisible failover",
                        "{}: the proxy has closed the connection",
                        self.name
                    );
                    let is_explained = self.may_await_archive() || self.context.may_fail(self.node);
                    ensure!(is_explained, "reply in time", "{}: disconnected", self.name);
                    self.connection = None;
                    Outcome::Lost
                }
            };
            let is_refused = self.connection.is_some() && !matches!(outcome, Outcome::Answered(_));
            self.refused_at = is_refused.then_some(sent);
            if is_counted {
                count_request(matches!(outcome, Outcome::Answered(_)));
            }
            calls.push(Call { outcome, called, returned: tick() });
        }
        Ok(calls)
    }

    /// Returns the time within which an undisturbed node answers or abandons a request.
    pub fn reply_timeout(&self) -> Duration {
        let plan = &self.context.plan;
        // A proxy's first attempt may take a whole timeout before its wait begins.
        REPLY_TIMEOUT
            + DISK_TIMEOUT * plan.has_fault(FaultKind::HungDisk).into()
            + (PROXY_WAIT + REPLY_TIMEOUT) * (self.node == CLIENTS).into()
    }

    /// Sends `output` and reads the replies to one request. Returns `None` after `early_timeout`,
    /// or when the reply is overdue. Gives up sooner if the node is disturbed, because a node that
    /// has lost power does not close its connections.
    async fn replies(
        &mut self,
        output: &[u8],
        request: &Request,
        early_timeout: Option<Duration>,
    ) -> Option<io::Result<Vec<Value>>> {
        let limit = early_timeout.unwrap_or(self.reply_timeout().saturating_add(request.blocks));
        let is_overdue = async {
            sleep(limit).await;
            let in_doubt_until = || trace::link_returned(self.node) + DOUBT_TIMEOUT;
            while early_timeout.is_none() && trace::now() < in_doubt_until() {
                sleep(Duration::from_millis(100)).await;
            }
        };
        let exchange = async {
            let connection = self.connection.as_mut().ok_or(io::ErrorKind::NotConnected)?;
            connection.write(output).await?;
            let mut replies = Vec::new();
            for _ in &request.commands {
                replies.push(connection.receive(&mut self.pushes).await?);
            }
            Ok(replies)
        };
        let started = Instant::now();
        let gives_up = async {
            sleep(REPLY_TIMEOUT).await;
            while !self.context.is_disturbed(self.node, started) {
                sleep(Duration::from_secs(1)).await;
            }
        };
        tokio::select! {
            biased;
            result = exchange => Some(result),
            () = is_overdue => None,
            () = gives_up => None,
        }
    }

    /// Checks the replies to a request, and returns the outcome that the last one reports.
    fn outcome(&self, request: &Request, replies: &[Value], sent: Instant) -> Checked<Outcome> {
        let mut last = Outcome::Lost;
        for (number, reply) in (1..).zip(replies) {
            if number == replies.len() || reply.is_error() {
                trace!(&self.name, "from node {}: {}", self.node, show(reply));
            }
            let is_lost_leader = matches!(reply, Value::Error(error)
                if error.contains("the leader of partition")
                    || self.node == CLIENTS && is_transient(format!("-{error}").as_bytes())
                        && !(error.starts_with("UNKNOWN") && request.is_administrative()));
            ensure!(
                !is_lost_leader || !self.context.must_hide_failures(self.node, sent),
                "invisible failover",
                "{}: {request} returned {reply:?} on node {}",
                self.name,
                self.node
            );
            // Contention alone can abort a transaction, but must not make a wait time out.
            let is_contention =
                matches!(reply, Value::Error(error) if error.contains("repeated lock conflicts"));
            // The last change of a table's class can overlap the final check of progress, which
            // then retries.
            let is_table_change = self.context.plan.workloads.contains(&Workload::Tables)
                && !self.context.is_running()
                && matches!(reply, Value::Error(error) if error.contains("the table is changing"));
            // Generated commands can multiply a collection, as `SORT k GET a GET b STORE k` does,
            // until it exceeds the simulator's small limit on gathered elements.
            let is_outgrown = self.context.plan.workloads.contains(&Workload::Commands)
                && self.context.plan.has_small_limits
                && matches!(reply, Value::Error(error) if error.contains("transaction is too large"));
            let has_cause =
                is_contention || is_table_change || is_outgrown || self.context.may_fail(self.node);
            let outcome =
                if is_outgrown { Some(Outcome::Refused) } else { request.classify(reply) };
            let outcome = outcome.filter(|it| has_cause || matches!(it, Outcome::Answered(_)));
            last = outcome.ok_or_else(|| Violation {
                property: "documented error",
                detail: format!("{}: {request} returned {reply:?}", self.name),
            })?;
        }
        // A proxy may give up without a fence, so its request can still run later.
        Ok(if last == Outcome::Unknown && self.node == CLIENTS { Outcome::Lost } else { last })
    }
}

/// Repeats `attempt` until it succeeds. If [`RECOVERY_TIMEOUT`] passes first, `property` is
/// violated, and the last attempt's message is the detail.
pub async fn eventually<T>(
    property: &'static str,
    mut attempt: impl AsyncFnMut() -> Checked<Result<T, String>>,
) -> Checked<T> {
    let (started, mut pause) = (Instant::now(), Duration::from_millis(100));
    loop {
        let is_last = started.elapsed() > RECOVERY_TIMEOUT;
        match attempt().await? {
            Ok(result) => return Ok(result),
            Err(detail) if is_last => return Err(Violation { property, detail }),
            Err(_) => sleep(pause).await,
        }
        pause = (pause * 3 / 2).min(Duration::from_secs(3));
    }
}

/// Sends an HTTP request without a body. Returns the response's status code and body.
pub async fn http(node: u16, method: &str, path: &str) -> io::Result<(u16, String)> {
    let fetch = async {
        let address = host(node);
        let mut stream = TcpStream::connect((address.as_str(), HTTP_PORT)).await?;
        // Log in as `default`, because the `acl` workload restricts that user.
        let login = "Authorization: Basic ZGVmYXVsdDp4";
        let headers =
            format!("Host: {address}\r\n{login}\r\nContent-Length: 0\r\nConnection: close");
        stream
            .write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())
            .await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
        let code = head.split(' ').nth(1).and_then(|code| code.parse().ok());
        Ok((code.ok_or(io::ErrorKind::InvalidData)?, body.to_owned()))
    };
    trace!("http", "to node {node}: {method} {path}");
    let result = timeout(REPLY_TIMEOUT, fetch).await.unwrap_or_else(|late| Err(late.into()));
    let shown = |(code, body): &(u16, String)| format!("{code} {}", abbreviate(body.as_bytes()));
    trace!("http", "from node {node}: {:?}", result.as_ref().map(shown));
    result
}

/// Returns a node's `/status`.
pub async fn status(node: u16) -> Result<serde_json::Value, String> {
    let response = http(node, "GET", "/status").await;
    let status = response.and_then(|(_, body)| Ok(serde_json::from_str(&body)?));
    status.map_err(|error| format!("/status of node {node}: {error}"))
}

/// Returns the elements of an aggregate reply, or nothing for any other reply.
pub fn elements(value: &Value) -> &[Value] {
    match value {
        Value::Array(elements) | Value::Set(elements) | Value::Push(elements) => elements,
        _ => &[],
    }
}

/// Returns the content of a string or integer reply, or an empty string for any other reply.
pub fn text(value: &Value) -> String {
    match value {
        Value::Bulk(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Simple(text) => text.clone(),
        Value::Int(number) => number.to_string(),
        _ => String::new(),
    }
}

/// Returns the number in an integer or string reply. Nil counts as 0.
pub fn number(value: &Value) -> Checked<i64> {
    let number = if *value == Value::Nil { Ok(0) } else { text(value).parse() };
    number.map_err(|_| Violation {
        property: "valid reply",
        detail: format!("expected a number, not {}", show(value)),
    })
}

/// Returns the unique values in an array, as produced by [`tick`].
pub fn ids(value: &Value) -> Checked<Vec<u64>> {
    elements(value).iter().map(|element| Ok(number(element)?.unsigned_abs())).collect()
}

/// Formats a reply for the trace.
pub fn show(value: &Value) -> String {
    const ELEMENTS_MAX: usize = 40;
    match value {
        Value::Nil => "nil".into(),
        Value::Error(error) => format!("-{error}"),
        Value::Bulk(bytes) => abbreviate(bytes),
        Value::Simple(_) | Value::Int(_) => text(value),
        Value::Array(all) | Value::Set(all) | Value::Push(all) => {
            let mut shown: Vec<String> = all.iter().take(ELEMENTS_MAX).map(show).collect();
            shown.extend((all.len() > ELEMENTS_MAX).then(|| format!("... {} in all", all.len())));
            format!("[{}]", shown.join(" "))
        }
        Value::Map(pairs) => format!("<map of {}>", pairs.len()),
        other => format!("{other:?}"),
    }
}

pub fn abbreviate(bytes: &[u8]) -> String {
    match bytes.len() {
        ..=150 => bytes.escape_ascii().to_string(),
        // The checksum lets a comparison of two traces detect any difference.
        length => {
            let (start, checksum) = (bytes[..12].escape_ascii(), crc32fast::hash(bytes));
            format!("<{start}... {length} bytes, CRC {checksum:08x}>")
        }
    }
}

#[test]
fn only_documented_errors_are_accepted() {
    let classify = |request: &Request, error: &str| request.classify(&Value::Error(error.into()));
    let set = Request::new("SET a 1");
    assert_eq!(classify(&set, "TRYAGAIN the key is locked"), Some(Outcome::Refused));
    assert_eq!(classify(&set, "UNKNOWN node 3 was lost"), Some(Outcome::Unknown));
    assert_eq!(classify(&set, "NOREPLICAS 1 of 2"), Some(Outcome::Unknown));
    assert_eq!(classify(&set, "NOREPLICAS 1 of 2; nothing was executed"), Some(Outcome::Refused));
    assert_eq!(classify(&set, "OOM no memory"), None);
    assert!(matches!(classify(&set.allowing(&["OOM"]), "OOM x"), Some(Outcome::Answered(_))));
}
