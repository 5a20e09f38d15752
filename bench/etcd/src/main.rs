//! The counterpart of `quorate --role bench` for etcd.
//!
//! It compiles that generator's modules for keys, operations, arrivals and statistics, so both
//! programs send the same load and count it alike. It takes a subset of the same options, each
//! written as `--name=value` with durations in `ms`, and always prints its summary as JSON. Without
//! `--workload`, it sends only PUT.
//!
//! Clients share [`CHANNELS`] HTTP/2 connections to each member, as they do in etcd's own
//! `benchmark put --conns --clients`. After a failure, a client moves to the next member that
//! responds.

// The shared modules also contain the parts that only the RESP generator uses.
#![allow(dead_code)]

use std::cell::RefCell;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tonic::Status;
use tonic::transport::Endpoint;

use keys::{Distribution, StreamRng};
use kv::Kv;
use operations::{Audit, CONFLICTS_MAX, Operation, Operations, modified, transferred};
use requests::{Preset, Workload};
use schedule::{Rate, Schedule};
use stats::LoadStats;

#[path = "../../../crates/loadgen/src/keys.rs"]
mod keys;
mod kv;
#[path = "../../../crates/loadgen/src/operations.rs"]
mod operations;
#[path = "../../../crates/loadgen/src/requests.rs"]
mod requests;
#[path = "../../../crates/loadgen/src/schedule.rs"]
mod schedule;
#[path = "../../../crates/loadgen/src/stats.rs"]
mod stats;

const CHANNELS: usize = 20;
/// The number of keys in one transaction of the prefill. etcd accepts up to 128.
const FILL_BATCH: u64 = 100;
/// The backlog of a fixed rate, which is the default of `quorate --role bench`.
const BACKLOG: u64 = 100_000;
/// The time that a client gives a member to respond before it tries the next one.
const PING_TIMEOUT: Duration = Duration::from_millis(100);
const TICK: Duration = Duration::from_millis(50);

struct Options {
    targets: Vec<String>,
    clients: usize,
    workload: Workload,
    duration: Duration,
    timeout: Duration,
    rate: Option<u64>,
    seed: u64,
    prefill: bool,
    csv: bool,
}

impl Options {
    fn parse() -> Result<Self, Box<dyn Error>> {
        let mut options = Self {
            targets: Vec::new(),
            clients: 50,
            workload: Workload {
                preset: None,
                command: None,
                mix: "set".parse()?,
                keys: 100_000,
                distribution: Distribution::Uniform,
                key_size: 16,
                value_size: 1000,
                multi: 1,
                pipeline: 1,
                wait: 0,
            },
            duration: Duration::from_secs(10),
            timeout: Duration::from_secs(10),
            rate: None,
            seed: 1,
            prefill: false,
            csv: false,
        };
        let millis = |text: &str| text.trim_end_matches("ms").parse().map(Duration::from_millis);
        for word in std::env::args().skip(1) {
            match word.split_once('=').unwrap_or((&word, "")) {
                ("--target", address) => options.targets.push(format!("http://{address}")),
                ("--clients", number) => options.clients = number.parse()?,
                ("--keys", number) => options.workload.keys = number.parse()?,
                ("--key-size", number) => options.workload.key_size = number.parse()?,
                ("--value-size", number) => options.workload.value_size = number.parse()?,
                ("--workload", name) => {
                    let preset: Preset = name.parse()?;
                    options.workload.preset = Some(preset);
                    options.workload.distribution = preset.distribution();
                }
                ("--duration", time) => options.duration = millis(time)?,
                ("--timeout", time) => options.timeout = millis(time)?,
                ("--rate", number) => options.rate = Some(number.parse()?),
                ("--seed", number) => options.seed = number.parse()?,
                ("--prefill", "") => options.prefill = true,
                ("--csv", "-") => options.csv = true,
                ("--json", "") | ("--mix", "set") | ("--pipeline", "1") => {}
                _ => return Err(format!("unsupported option {word}").into()),
            }
        }
        if options.targets.is_empty() {
            return Err("no --target=HOST:PORT was given".into());
        }
        Ok(options)
    }
}

/// A run, which all clients share.
struct Run {
    options: Options,
    /// The connections to each target.
    members: Vec<Vec<Kv>>,
    start: Instant,
    /// The signal that an arrival may be due.
    arrival: Arc<Notify>,
    state: RefCell<State>,
}

struct State {
    operations: Option<Operations>,
    rng: StreamRng,
    schedule: Option<Schedule>,
    /// The number of seconds that have been added to `total`.
    seconds: u64,
    current: LoadStats,
    total: LoadStats,
    last_reply: Duration,
}

impl Run {
    async fn client(&self, number: usize) {
        let mut member = number % self.members.len();
        while let Some(due) = self.next_due().await {
            let operation = self.draw();
            let mut is_writing = false;
            let kv = &self.members[member][number % CHANNELS];
            let done = timeout(self.options.timeout, self.execute(kv, operation, &mut is_writing));
            let done = done.await.unwrap_or_else(|_| Err(Status::deadline_exceeded("timeout")));
            self.record(operation, due, done.as_ref().err(), is_writing);
            while done.is_err() && self.start.elapsed() < self.options.duration {
                member = (member + 1) % self.members.len();
                let ping = self.members[member][number % CHANNELS].ping();
                if let Ok(Ok(())) = timeout(PING_TIMEOUT, ping).await {
                    break;
                }
            }
        }
    }

    /// Waits until an operation is due, and returns its intended start, or `None` at the end.
    async fn next_due(&self) -> Option<Duration> {
        loop {
            let (now, end) = (self.start.elapsed(), self.options.duration);
            {
                let State { schedule, current, .. } = &mut *self.state.borrow_mut();
                let Some(schedule) = schedule else { return Some(now).filter(|_| now < end) };
                current.unsent += schedule.admit(now.min(end));
                let due = schedule.take();
                if now >= end {
                    schedule.abandon(now).for_each(|wait| current.record_abandoned(wait));
                }
                if due.is_some() || now >= end {
                    // Pass the signal on, because more arrivals may be due.
                    self.arrival.notify_one();
                    return due;
                }
            }
            self.arrival.notified().await;
        }
    }

    fn draw(&self) -> Operation {
        let State { operations, rng, .. } = &mut *self.state.borrow_mut();
        match operations {
            Some(operations) => operations.draw(),
            None => Operation::Update(rng.below(self.options.workload.keys)),
        }
    }

    /// Executes an operation, and keeps `is_writing` current for a caller that abandons it.
    async fn execute(
        &self,
        kv: &Kv,
        operation: Operation,
        is_writing: &mut bool,
    ) -> Result<(), Status> {
        let workload = &self.options.workload;
        match operation {
            Operation::Update(key) | Operation::Insert(key) => {
                *is_writing = true;
                return kv.put(workload.key(key), workload.value()).await;
            }
            Operation::Read(key) | Operation::ReadModifyWrite(key) => {
                if let Some(read) = kv.range(workload.key(key), Vec::new()).await?.pop() {
                    *is_writing = operation != Operation::Read(key);
                    if *is_writing {
                        kv.put(workload.key(key), modified(&read.value)).await?;
                    }
                    return Ok(());
                }
            }
            Operation::Transfer { accounts, amount } => {
                let keys = accounts.map(|account| workload.key(account));
                for conflicts in 0.. {
                    *is_writing = false;
                    if conflicts == CONFLICTS_MAX {
                        return Err(Status::aborted("too many conflicts"));
                    }
                    let read = kv.get_all(&keys).await?;
                    let balances: Vec<_> = read.iter().map(|one| Some(&one.value[..])).collect();
                    let Some(balances) = transferred(&balances, amount) else { break };
                    *is_writing = true;
                    let pairs = keys.iter().cloned().zip(balances.map(String::into_bytes));
                    if kv.put_all(read, pairs).await? {
                        return Ok(());
                    }
                    self.state.borrow_mut().current.conflicts += 1;
                }
            }
        }
        self.state.borrow_mut().current.misses += 1;
        Ok(())
    }

    fn record(&self, operation: Operation, due: Duration, error: Option<&Status>, wrote: bool) {
        let now = self.close_seconds();
        let state = &mut *self.state.borrow_mut();
        state.last_reply = now;
        state.current.record(operation.kind().times(1), now - due);
        if let Some(error) = error {
            let text = error.message().replace(|c: char| !c.is_ascii() || c.is_control(), " ");
            state.current.record_failures((!wrote).into(), wrote.into(), Some(text));
            state.current.disconnects += 1;
        }
        if let Some(operations) = &mut state.operations {
            operations.finish(operation);
        }
    }

    /// Reports the seconds that have ended, and returns the time since the start.
    fn close_seconds(&self) -> Duration {
        let (now, state) = (self.start.elapsed(), &mut *self.state.borrow_mut());
        while state.seconds < now.as_secs() {
            state.seconds += 1;
            let stats = std::mem::take(&mut state.current);
            if self.options.csv {
                let values = figures(&stats).map(|(_, value)| value.to_string());
                println!("{},{}", state.seconds, values.join(","));
            }
            state.total.add(&stats);
        }
        now
    }
}

fn figures(stats: &LoadStats) -> [(&'static str, u64); 12] {
    [
        ("ops", stats.operations()),
        ("ok", stats.succeeded()),
        ("insert", stats.of(requests::Kind::Insert)),
        ("errors", stats.errors),
        ("unknown", stats.unknown),
        ("unsent", stats.unsent),
        ("disconnects", stats.disconnects),
        ("misses", stats.misses),
        ("conflicts", stats.conflicts),
        ("p50_us", stats.latency_micros(0.5)),
        ("p99_us", stats.latency_micros(0.99)),
        ("max_us", stats.latency_micros(1.0)),
    ]
}

async fn measure(options: Options) -> Result<(), Box<dyn Error>> {
    let mut members = vec![Vec::new(); options.targets.len()];
    for (target, channels) in options.targets.iter().zip(&mut members) {
        for _ in 0..CHANNELS {
            let endpoint = Endpoint::from_shared(target.clone())?.tcp_nodelay(true);
            channels.push(Kv(endpoint.connect().await?));
        }
    }
    let (workload, first) = (options.workload.clone(), members[0][0].clone());
    for from in (0..workload.keys).step_by(FILL_BATCH as usize).filter(|_| options.prefill) {
        let keys = from..workload.keys.min(from + FILL_BATCH);
        first.put_all(Vec::new(), keys.map(|key| (workload.key(key), workload.value()))).await?;
    }

    if options.csv {
        println!("time,{}", figures(&LoadStats::default()).map(|(name, _)| name).join(","));
    }
    let rng = || StreamRng::new(options.seed, 0);
    let rate = options.rate.map(|per_second| Rate { per_second, backlog: BACKLOG });
    let schedule = rate.map(|rate| Schedule::new(rate, 0, 1));
    let state = RefCell::new(State {
        operations: workload.preset.map(|preset| Operations::new(preset, &workload, rng(), 0, 1)),
        rng: rng(),
        schedule: schedule.clone(),
        seconds: 0,
        current: LoadStats::default(),
        total: LoadStats::default(),
        last_reply: Duration::ZERO,
    });
    let (start, arrival) = (Instant::now(), Arc::new(Notify::new()));
    let run = Rc::new(Run { options, members, start, arrival: arrival.clone(), state });
    if let Some(schedule) = schedule {
        // Tokio's timers are rounded up to a whole millisecond, which would count as latency.
        std::thread::spawn(move || {
            loop {
                std::thread::sleep(schedule.until_next(start.elapsed()).min(TICK));
                arrival.notify_one();
            }
        });
    }
    let ticking = run.clone();
    spawn_local(async move {
        while ticking.close_seconds() < ticking.options.duration {
            sleep(TICK).await;
        }
    });
    let clients = (0..run.options.clients).map(|number| {
        let run = run.clone();
        spawn_local(async move { run.client(number).await })
    });
    for client in clients.collect::<Vec<_>>() {
        client.await?;
    }

    run.close_seconds();
    let (mut total, seconds) = {
        let state = run.state.borrow();
        (state.total.clone(), state.last_reply.max(run.options.duration).as_secs_f64())
    };
    total.add(&std::mem::take(&mut run.state.borrow_mut().current));
    let mut fields = figures(&total).map(|(name, value)| format!("{name:?}:{value}")).to_vec();
    fields.push(format!("\"ops_per_second\":{}", total.operations() as f64 / seconds));
    fields.push(format!("\"first_error\":{:?}", total.first_error.unwrap_or_default()));
    if workload.is_bank() {
        let accounts = first.range(workload.key(0), workload.key(workload.keys)).await?;
        let balances = accounts.iter().map(|account| Some(&account.value[..])).collect();
        let audit = Audit::new(workload.keys, balances);
        if !audit.holds() {
            return Err(format!("the bank's invariant is violated: {audit}").into());
        }
        fields.push("\"invariant_holds\":true".to_owned());
    }
    println!("{{\"seconds\":{seconds},{}}}", fields.join(","));
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, measure(Options::parse()?))
}
