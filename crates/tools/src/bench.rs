//! `--role bench`: generates load on any RESP server and reports throughput and latency.
//!
//! With `--csv`, a row is written at the end of each second, so a run can be watched live and an
//! interrupted run keeps its data. The summary covers the whole run after the warm-up.

use super::login::Login;
use super::output;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser};
use quorate_config::duration::{parse_duration, parse_timeout};
use quorate_loadgen::keys::Distribution;
use quorate_loadgen::operations::{ACCOUNTS_MAX, Audit};
use quorate_loadgen::requests::{KEY_SIZE_MIN, KEYS_MAX, Kind, Mix, Pattern, Preset, Workload};
use quorate_loadgen::schedule::Rate;
use quorate_loadgen::stats::LoadStats;
use quorate_loadgen::{Load, LoadError, Outcome, Until};
use quorate_transport::dial::Dialler;
use serde::Serialize;
use std::fs::File;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

mod chart;

/// Benchmark a server that speaks the Redis protocol
#[derive(Debug, Parser)]
#[command(name = "quorate bench", disable_version_flag = true)]
struct Bench {
    /// Server host, if no --target is given [default: 127.0.0.1]
    #[arg(long)]
    host: Option<String>,
    /// Server port [default: 7001, or 6379 if only that is open]
    #[arg(long)]
    port: Option<u16>,
    /// Server address; repeat to distribute the connections round-robin over several servers
    #[arg(long, value_name = "HOST:PORT", conflicts_with_all = ["host", "port", "cluster_url"])]
    target: Vec<String>,
    /// Server that only replaces lost connections, such as a Redis replica once it is promoted
    #[arg(long, value_name = "HOST:PORT")]
    standby: Vec<String>,
    /// Number of connections
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Number of threads that share the connections
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    threads: u32,
    /// Requests that a connection sends in one write before waiting for their replies
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pipeline: u32,
    /// Follow each pipeline with a WAIT for this many replicas, and wait for its reply too
    #[arg(long, value_name = "REPLICAS", default_value_t = 0, hide_default_value = true)]
    wait: u32,
    /// Number of distinct keys [default: 1000000; 100000 for YCSB; 10000 for the bank]
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=KEYS_MAX))]
    keys: Option<u64>,
    /// Popularity of the keys: uniform, zipfian or latest [default: uniform, or the workload's]
    #[arg(long, value_name = "NAME", conflicts_with = "command")]
    distribution: Option<Distribution>,
    /// Key size in bytes
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(KEY_SIZE_MIN as i64..=65_536))]
    key_size: u32,
    /// Value size in bytes [default: 64; 1000 for YCSB]
    #[arg(long, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    value_size: Option<u32>,
    /// Run a standard workload instead of a mix: ycsb-a, ycsb-b, ycsb-c, ycsb-d, ycsb-f or bank
    #[arg(long, value_name = "NAME", conflicts_with_all = ["mix", "command", "pipeline", "wait"])]
    workload: Option<Preset>,
    /// Request types and their weights: get, set, multiput (MSET), multiget (MGET)
    #[arg(long, default_value = "get:50,set:50", value_name = "KIND:WEIGHT,..")]
    mix: Mix,
    /// Send this command instead of a mix: {100} is a random number below 100, {} is a request
    /// counter, and a standalone ; separates the commands of one request
    #[arg(long, value_name = "COMMAND", conflicts_with_all = ["mix", "prefill"])]
    command: Option<Pattern>,
    /// Keys per multiput or multiget
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=1000))]
    multi: u16,
    /// Length of the run, such as 10s, 500ms or 2m
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    duration: Duration,
    /// Stop after this many requests instead of after --duration
    #[arg(long, value_name = "N", conflicts_with = "duration", value_parser = clap::value_parser!(u64).range(1..))]
    requests: Option<u64>,
    /// Start this many requests per second, and measure latency from each intended start
    #[arg(long, value_name = "N", conflicts_with_all = ["pipeline", "requests"], value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    rate: Option<u64>,
    /// Requests that may wait for a connection at a fixed rate; further ones count as unsent
    #[arg(long, value_name = "N", default_value_t = 100_000, requires = "rate", value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    backlog: u64,
    /// Time without a reply after which a connection is replaced, on another server if possible
    #[arg(long, default_value = "10s", value_parser = parse_timeout)]
    timeout: Duration,
    /// Time without a reply from any server after which the run fails
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    max_outage: Duration,
    /// Length of the warm-up, which is not measured
    #[arg(long, default_value = "0s", value_parser = parse_duration)]
    warmup: Duration,
    /// Write every key once before the run
    #[arg(long)]
    prefill: bool,
    /// Random seed; the same seed produces the same requests
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Write one CSV row per second to this file; - is standard output
    #[arg(long, value_name = "FILE")]
    csv: Option<PathBuf>,
    /// Write a chart of throughput and latency over time to this SVG file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Print the summary as one line of JSON on standard output
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    login: Login,
}

/// Returns the role's command-line definition.
pub fn command() -> clap::Command {
    Bench::command()
}

/// Runs the benchmark with the options parsed by [`command`], and returns the exit code.
pub fn run(matches: &ArgMatches) -> ExitCode {
    let bench = match Bench::from_arg_matches(matches) {
        Ok(bench) => bench,
        Err(error) => error.exit(),
    };
    match bench.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error.report(),
    }
}

/// The measurements for one full second: one CSV row and one point on the chart.
#[derive(Clone, Debug)]
struct Second {
    /// The end of the interval, in seconds since the start of the run.
    time: u64,
    operations: u64,
    by_kind: Vec<(Kind, u64)>,
    p50_micros: u64,
    p99_micros: u64,
    errors: u64,
    unknown: u64,
    unsent: u64,
    disconnects: u64,
    succeeded: u64,
    max_micros: u64,
}

impl Second {
    fn new(time: u64, stats: &LoadStats, kinds: &[Kind]) -> Self {
        Self {
            time,
            operations: stats.operations(),
            by_kind: kinds.iter().map(|&kind| (kind, stats.of(kind))).collect(),
            p50_micros: stats.latency_micros(0.5),
            p99_micros: stats.latency_micros(0.99),
            errors: stats.errors,
            unknown: stats.unknown,
            unsent: stats.unsent,
            disconnects: stats.disconnects,
            succeeded: stats.succeeded(),
            max_micros: stats.latency_micros(1.0),
        }
    }
}

/// The totals for the whole run, as printed by `--json`.
#[derive(Debug, Serialize)]
struct Summary {
    seconds: f64,
    ops: u64,
    ops_per_second: f64,
    get: u64,
    set: u64,
    multiput: u64,
    multiget: u64,
    insert: u64,
    rmw: u64,
    transfer: u64,
    p50_us: u64,
    p99_us: u64,
    p999_us: u64,
    max_us: u64,
    ok: u64,
    errors: u64,
    unknown: u64,
    unsent: u64,
    disconnects: u64,
    misses: u64,
    conflicts: u64,
    first_error: Option<String>,
    /// Whether the bank's invariant held after the run. Absent for other workloads.
    #[serde(skip_serializing_if = "Option::is_none")]
    invariant_holds: Option<bool>,
}

impl Summary {
    fn new(outcome: &Outcome, audit: Option<Audit>) -> Self {
        let Outcome { elapsed, stats } = outcome;
        let seconds = elapsed.as_secs_f64();
        Self {
            seconds,
            ops: stats.operations(),
            ops_per_second: stats.operations() as f64 / seconds.max(f64::MIN_POSITIVE),
            get: stats.of(Kind::Get),
            set: stats.of(Kind::Set),
            multiput: stats.of(Kind::MultiPut),
            multiget: stats.of(Kind::MultiGet),
            insert: stats.of(Kind::Insert),
            rmw: stats.of(Kind::ReadModifyWrite),
            transfer: stats.of(Kind::Transfer),
            p50_us: stats.latency_micros(0.5),
            p99_us: stats.latency_micros(0.99),
            p999_us: stats.latency_micros(0.999),
            max_us: stats.latency_micros(1.0),
            ok: stats.succeeded(),
            errors: stats.errors,
            unknown: stats.unknown,
            unsent: stats.unsent,
            disconnects: stats.disconnects,
            misses: stats.misses,
            conflicts: stats.conflicts,
            first_error: stats.first_error.clone(),
            invariant_holds: audit.map(|audit| audit.holds()),
        }
    }

    fn print(&self, out: &mut dyn Write) -> io::Result<()> {
        let Self { seconds, ops, ops_per_second, .. } = self;
        writeln!(out, "{ops} operations in {seconds:.2} s: {ops_per_second:.0} a second")?;
        let kinds = [
            ("get", self.get),
            ("set", self.set),
            ("multiput", self.multiput),
            ("multiget", self.multiget),
            ("insert", self.insert),
            ("rmw", self.rmw),
            ("transfer", self.transfer),
        ];
        for (name, count) in kinds.into_iter().filter(|&(_, count)| count > 0) {
            writeln!(out, "  {name:<10} {count:>12}  {:>10.0} a second", count as f64 / seconds)?;
        }
        let Self { p50_us, p99_us, p999_us, max_us, .. } = self;
        writeln!(
            out,
            "  latency    p50 {p50_us} us, p99 {p99_us} us, p99.9 {p999_us} us, max {max_us} us"
        )?;
        writeln!(out, "  errors     {}", self.errors)?;
        let counts = [
            ("unknown", self.unknown, "writes may have been applied"),
            ("unsent", self.unsent, "requests were due, but found no free connection"),
            ("lost", self.disconnects, "connections broke or timed out"),
            ("misses", self.misses, "operations found no key; --prefill writes the keys"),
            ("conflicts", self.conflicts, "transfers were retried"),
        ];
        for (name, count, meaning) in counts.into_iter().filter(|&(_, count, _)| count > 0) {
            writeln!(out, "  {name:<10} {count} {meaning}")?;
        }
        if let Some(first) = &self.first_error {
            writeln!(out, "  first failure: {first}")?;
        }
        match self.invariant_holds {
            Some(true) => writeln!(out, "  invariant  holds: the total balance is unchanged"),
            Some(false) => writeln!(out, "  invariant  VIOLATED"),
            None => Ok(()),
        }
    }
}

/// An error that makes the benchmark fail.
#[derive(Debug)]
enum BenchError {
    Load(LoadError),
    Login(String),
    Threads { threads: u32, clients: u32 },
    Accounts(u64),
    BankNotFilled(Audit),
    InvariantViolated(Audit),
    NoTransfer,
    File(PathBuf, io::Error),
    Chart(PathBuf, String),
    Output(io::Error),
}

impl BenchError {
    /// Prints the error and returns the exit code. A closed output pipe counts as success and
    /// prints nothing.
    fn report(&self) -> ExitCode {
        match self {
            Self::Output(error) | Self::File(_, error) if output::is_closed(error) => {
                ExitCode::SUCCESS
            }
            _ => {
                output::eprint_line(&format!("error: {self}"));
                ExitCode::FAILURE
            }
        }
    }
}

impl std::fmt::Display for BenchError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Load(error) => error.fmt(f),
            Self::Login(problem) => f.write_str(problem),
            Self::Threads { threads, clients } => {
                write!(f, "--threads {threads} must not exceed --clients {clients}")
            }
            Self::Accounts(keys) => {
                write!(
                    f,
                    "--keys {keys} is out of range: the bank has 2 to {ACCOUNTS_MAX} accounts"
                )
            }
            Self::BankNotFilled(audit) => {
                write!(f, "before the run, {audit}: add --prefill to open the accounts")
            }
            Self::InvariantViolated(audit) => {
                write!(f, "the bank's invariant is violated: {audit}")
            }
            Self::NoTransfer => f.write_str("every transfer failed, so the audit proves nothing"),
            Self::File(path, error) => write!(f, "cannot write {}: {error}", path.display()),
            Self::Chart(path, error) => write!(f, "cannot draw {}: {error}", path.display()),
            Self::Output(error) => write!(f, "cannot write the report: {error}"),
        }
    }
}

impl Bench {
    fn run(&self) -> Result<(), BenchError> {
        if self.threads > self.clients {
            return Err(BenchError::Threads { threads: self.threads, clients: self.clients });
        }
        let (targets, dialler) = match self.target.as_slice() {
            [] => {
                let endpoint = self.login.endpoint(self.host.as_deref(), self.port);
                let endpoint = endpoint.map_err(BenchError::Login)?;
                let dialler = endpoint.login.dialler().map_err(BenchError::Login)?;
                let link = endpoint.choose(&dialler);
                (
                    vec![link.map_err(|error| BenchError::Login(error.to_string()))?.address()],
                    dialler,
                )
            }
            targets => (targets.to_vec(), self.login.dialler().map_err(BenchError::Login)?),
        };
        let load = Load { dialler, ..self.load(targets) };
        let (keys, is_bank) = (load.workload.keys, load.workload.is_bank());
        if is_bank && !(2..=ACCOUNTS_MAX).contains(&keys) {
            return Err(BenchError::Accounts(keys));
        }
        let mut rows = self.csv.as_deref().map(CsvWriter::create).transpose()?;
        load.probe().map_err(BenchError::Load)?;
        if self.prefill {
            let filled = load.fill().map_err(BenchError::Load)?;
            let seconds = filled.elapsed.as_secs_f64();
            output::eprint_line(&format!("wrote {keys} keys in {seconds:.2} s"));
        }
        let audit = || is_bank.then(|| load.audit()).transpose().map_err(BenchError::Load);
        if let Some(audit) = audit()?.filter(|audit| !audit.holds()) {
            return Err(BenchError::BankNotFilled(audit));
        }

        let kinds = self.kinds_reported();
        let mut seconds = Vec::new();
        let mut written = rows.as_mut().map_or(Ok(()), |rows| rows.header(&kinds));
        let outcome = load.run(|time, stats| {
            let second = Second::new(time, stats, &kinds);
            if let Some(rows) = &mut rows {
                written = rows.row(&second);
            }
            if self.svg.is_some() {
                seconds.push(second);
            }
            // Stop the run if its CSV can no longer be written.
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        written?;
        // Draw the chart even if the run failed: the seconds before the failure help to explain it.
        if let Some(path) = &self.svg {
            chart::draw(path, &seconds)
                .map_err(|error| BenchError::Chart(path.clone(), error.to_string()))?;
        }
        let (outcome, audit) = (outcome.map_err(BenchError::Load)?, audit()?);
        let all_failed = outcome.stats.operations() > 0 && outcome.stats.succeeded() == 0;
        let reported = self.report(&Summary::new(&outcome, audit)).map_err(BenchError::Output);
        match audit {
            Some(audit) if !audit.holds() => Err(BenchError::InvariantViolated(audit)),
            Some(_) if all_failed => Err(BenchError::NoTransfer),
            _ => reported,
        }
    }

    fn load(&self, targets: Vec<String>) -> Load {
        let (keys, value_size) = match self.workload {
            None => (1_000_000, 64),
            Some(Preset::Bank) => (10_000, 0),
            Some(_) => (100_000, 1000),
        };
        let distribution = self.workload.map_or(Distribution::Uniform, Preset::distribution);
        Load {
            targets: [targets, self.standby.clone()].concat(),
            standbys: self.standby.len(),
            dialler: Dialler::default(),
            clients: self.clients as usize,
            threads: self.threads as usize,
            workload: Workload {
                command: self.command.clone(),
                mix: self.mix.clone(),
                preset: self.workload,
                keys: self.keys.unwrap_or(keys),
                distribution: self.distribution.unwrap_or(distribution),
                key_size: self.key_size as usize,
                value_size: self.value_size.unwrap_or(value_size) as usize,
                multi: usize::from(self.multi),
                pipeline: self.pipeline,
                wait: self.wait,
            },
            rate: self.rate.map(|per_second| Rate { per_second, backlog: self.backlog }),
            timeout: self.timeout,
            outage_max: self.max_outage,
            warmup: self.warmup,
            until: self.requests.map_or(Until::Elapsed(self.duration), Until::Requests),
            seed: self.seed,
        }
    }

    /// Returns the request types that get a CSV column. Get, set and multiput are always present,
    /// because consumers of the CSV rely on them. Any other type is added if the load has it.
    fn kinds_reported(&self) -> Vec<Kind> {
        let mut kinds = vec![Kind::Get, Kind::Set, Kind::MultiPut];
        kinds.extend(Some(Kind::MultiGet).filter(|&kind| self.mix.has(kind)));
        kinds.extend(self.workload.map(|preset| preset.mix().1).filter(|&kind| kind != Kind::Set));
        kinds
    }

    fn report(&self, summary: &Summary) -> io::Result<()> {
        let csv_on_stdout = self.csv.as_deref() == Some(Path::new("-"));
        if self.json || csv_on_stdout {
            summary.print(&mut io::stderr())?;
        } else {
            summary.print(&mut io::stdout())?;
        }
        if self.json {
            let mut out = io::stdout();
            serde_json::to_writer(&mut out, summary)?;
            writeln!(out)?;
        }
        Ok(())
    }
}

/// A writer for the per-second CSV.
struct CsvWriter {
    path: PathBuf,
    out: Box<dyn Write>,
}

impl CsvWriter {
    fn create(path: &Path) -> Result<Self, BenchError> {
        let out: Box<dyn Write> = if path == Path::new("-") {
            Box::new(io::stdout())
        } else {
            let file = File::create(path);
            Box::new(file.map_err(|error| BenchError::File(path.to_owned(), error))?)
        };
        Ok(Self { path: path.to_owned(), out })
    }

    fn header(&mut self, kinds: &[Kind]) -> Result<(), BenchError> {
        let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
        let names = names.join(",");
        self.line(&format!(
            "time,ops,{names},p50_us,p99_us,errors,unknown,unsent,disconnects,ok,max_us"
        ))
    }

    fn row(&mut self, second: &Second) -> Result<(), BenchError> {
        let counts: Vec<_> = second.by_kind.iter().map(|(_, count)| count.to_string()).collect();
        let Second { time, operations, p50_micros, p99_micros, errors, .. } = second;
        let counts = counts.join(",");
        let Second { unknown, unsent, disconnects, succeeded, max_micros, .. } = second;
        self.line(&format!(
            "{time},{operations},{counts},{p50_micros},{p99_micros},{errors},{unknown},{unsent},\
             {disconnects},{succeeded},{max_micros}"
        ))
    }

    /// Writes a line in one unbuffered write, so that a concurrent reader sees only complete rows.
    fn line(&mut self, text: &str) -> Result<(), BenchError> {
        let written = self.out.write_all(format!("{text}\n").as_bytes());
        written.map_err(|error| BenchError::File(self.path.clone(), error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_valid() {
        command().debug_assert();
    }

    #[test]
    fn the_csv_keeps_its_columns() -> io::Result<()> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("seconds.csv");
        let mut stats = LoadStats::default();
        stats.record([3, 2, 1, 0, 0, 0, 0, 0], Duration::from_micros(120));
        stats.record_failures(1, 2, None);
        (stats.unsent, stats.disconnects) = (7, 8);
        let kinds = [Kind::Get, Kind::Set, Kind::MultiPut];
        let mut rows = CsvWriter::create(&path).expect("a new file");
        rows.header(&kinds).and_then(|()| rows.row(&Second::new(1, &stats, &kinds))).expect("room");
        let written = std::fs::read_to_string(path)?;
        assert_eq!(
            written,
            "time,ops,get,set,multiput,p50_us,p99_us,errors,unknown,unsent,disconnects,ok,max_us\n\
             1,6,3,2,1,120,120,1,2,7,8,3,120\n"
        );
        Ok(())
    }
}
