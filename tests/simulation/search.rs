//! Runs of many seeds, each in a child process, and the reduction of a failing seed's faults.

use crate::Overrides;
use crate::plan::Plan;
use crate::run::CPU_LIMIT;
use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitCode, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc;
use std::time::Duration;

#[allow(clippy::disallowed_types, reason = "the search runs in real time")]
type Instant = std::time::Instant;

/// The number of seeds whose traces [`verify`] compares.
const COMPARED_SEEDS: u64 = 2;

/// The share of requests in percent that a search of at least `JUDGED_SEEDS` must execute despite
/// the faults. A cluster that rejected everything would pass all checks of safety.
const EXECUTED_PERCENT_MIN: u64 = 80;
const JUDGED_SEEDS: u64 = 50;

#[derive(Args)]
pub struct Search {
    /// First seed; the default is random
    #[arg(long, value_parser = clap::value_parser!(u64).range(..1 << 63))]
    first: Option<u64>,
    /// Number of seeds
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..1 << 62))]
    seeds: u64,
    /// Start no further seed after this many seconds
    #[arg(long)]
    seconds: Option<u64>,
    /// Number of concurrent runs; the default is the number of cores
    #[arg(long)]
    jobs: Option<std::num::NonZero<usize>>,
    /// Report every failing seed without reducing its faults, instead of stopping at the first
    #[arg(long)]
    keep_going: bool,
    /// Do not reduce the faults of the first failing seed
    #[arg(long)]
    no_reduce: bool,
    #[command(flatten)]
    overrides: Overrides,
}

/// The result of a child process.
struct Outcome {
    output: String,
    simulated_seconds: f64,
    /// The numbers of executed and of sent requests, if the run passed.
    requests: [u64; 2],
    /// The violated property, or `None` if the run passed.
    property: Option<String>,
}

/// Runs `simulate replay` with the given arguments.
fn replay(arguments: &str) -> Outcome {
    let mut command = Command::new(std::env::current_exe().expect("this program's path"));
    command.arg("replay").args(arguments.split_whitespace()).stderr(Stdio::inherit());
    let child = command.output().expect("a child process");
    let output = String::from_utf8_lossy(&child.stdout).into_owned();
    let last = output.lines().rev().find_map(|line| {
        let rest = line.strip_prefix("passed after ").or(line.strip_prefix("violated after "))?;
        let (seconds, text) = rest.split_once(" s: ")?;
        Some((seconds.parse().ok()?, text.to_owned()))
    });
    let (simulated_seconds, text) = last.unwrap_or_else(|| match child.status.signal() {
        Some(libc::SIGXCPU) => {
            (0.0, format!("the run finishes within {} s of CPU time", CPU_LIMIT.rlim_cur))
        }
        _ => (0.0, format!("the run does not crash ({})", child.status)),
    });
    let mut numbers = text.split(' ').filter_map(|word| word.parse().ok());
    let requests = [(); 2].map(|()| numbers.next().filter(|_| child.status.success()).unwrap_or(0));
    let property = (!child.status.success()).then_some(text);
    Outcome { output, simulated_seconds, requests, property }
}

impl Overrides {
    /// Returns the command-line form of the options.
    fn arguments(&self) -> String {
        fn list(option: &str, values: &[impl ValueEnum]) -> Option<String> {
            let names = values.iter().filter_map(ValueEnum::to_possible_value);
            let names: Vec<String> = names.map(|name| name.get_name().to_owned()).collect();
            (!names.is_empty()).then(|| format!(" --{option} {}", names.join(",")))
        }
        let nodes = self.nodes.map(|nodes| format!(" --nodes {nodes}"));
        let partitions = self.partitions.map(|count| format!(" --partitions {count}"));
        let (workloads, faults) = (list("workload", &self.workloads), list("fault", &self.faults));
        let resize = self.resize.then(|| " --resize".to_owned());
        let broken = self.broken.iter().map(|rule| format!(" --break {rule:?}"));
        let proxy = self.proxy.then(|| " --proxy".to_owned());
        [workloads, faults, nodes, partitions, resize, proxy]
            .into_iter()
            .flatten()
            .chain(broken)
            .collect()
    }
}

impl Search {
    pub fn run(&self) -> ExitCode {
        self.overrides.check();
        let first = self.first.unwrap_or_else(random_seed);
        println!("searching from seed {first}");
        let (runs, executed_percent, failures) = self.run_seeds(first);
        let is_judged = runs >= JUDGED_SEEDS && self.overrides.arguments().is_empty();
        match failures.iter().min_by_key(|(seed, _)| *seed) {
            None if is_judged && executed_percent < EXECUTED_PERCENT_MIN => {
                println!(
                    "the clusters must execute at least {EXECUTED_PERCENT_MIN}% of the requests"
                );
            }
            None => return ExitCode::SUCCESS,
            Some((seed, outcome)) if !self.keep_going && !self.no_reduce => {
                self.report(*seed, outcome)
            }
            Some(_) => println!("{} of {runs} seeds failed", failures.len()),
        }
        ExitCode::FAILURE
    }

    /// Returns the number of seeds that ran, the percentage of executed requests, and the failures.
    fn run_seeds(&self, first: u64) -> (u64, u64, Vec<(u64, Outcome)>) {
        let (begun, options) = (Instant::now(), self.overrides.arguments());
        // `cargo run` leaves its compilers in the count.
        let cpu_before = children_cpu_seconds();
        let limit = self.seconds.map_or(Duration::MAX, Duration::from_secs);
        let (next, end) = (AtomicU64::new(first), first + self.seeds);
        let jobs = self.jobs.unwrap_or_else(|| std::thread::available_parallelism().unwrap()).get();
        let style = ProgressStyle::with_template("{bar:30} {pos}/{len} seeds, {elapsed}, {msg}");
        let bar = ProgressBar::new(self.seeds).with_style(style.unwrap());
        let (mut runs, mut simulated, mut failures) = (0, 0.0, Vec::new());
        let (mut executed, mut sent) = (0, 0);
        std::thread::scope(|scope| {
            let (sender, outcomes) = mpsc::channel();
            for _ in 0..jobs {
                let (sender, next, options) = (sender.clone(), &next, &options);
                scope.spawn(move || {
                    while let seed = next.fetch_add(1, Ordering::Relaxed)
                        && seed < end
                        && begun.elapsed() < limit
                    {
                        sender.send((seed, replay(&format!("{seed} --quiet{options}")))).unwrap();
                    }
                });
            }
            drop(sender);
            for (seed, outcome) in outcomes {
                (runs, simulated) = (runs + 1, simulated + outcome.simulated_seconds);
                (executed, sent) = (executed + outcome.requests[0], sent + outcome.requests[1]);
                bar.set_message(format!("{:.1} simulated hours", simulated / 3600.0));
                bar.inc(1);
                let Some(property) = &outcome.property else { continue };
                bar.suspend(|| println!("seed {seed} violates: {property}"));
                failures.push((seed, outcome));
                if !self.keep_going {
                    next.fetch_max(end, Ordering::Relaxed);
                }
            }
        });
        bar.finish_and_clear();
        let (hours, speed) =
            (simulated / 3600.0, simulated / (children_cpu_seconds() - cpu_before));
        println!("{runs} seeds, {hours:.2} simulated hours, {speed:.0} simulated s per CPU second");
        let percent = executed * 100 / sent.max(1);
        println!("{percent}% of the {sent} requests during the fault phases were executed");
        (runs, percent, failures)
    }

    /// Prints a failure with a set of its faults from which no single fault can be removed.
    fn report(&self, seed: u64, outcome: &Outcome) {
        let mut faults = Plan::new(seed, &self.overrides).faults;
        let (total, mut output) = (faults.len(), outcome.output.clone());
        let arguments = |faults: &[crate::faults::Fault]| {
            let numbers: Vec<String> =
                faults.iter().map(|fault| fault.number.to_string()).collect();
            format!("{seed}{} --only {}", self.overrides.arguments(), numbers.join(","))
        };
        println!("reducing the {total} faults of seed {seed}; --no-reduce skips this");
        // Remove ever smaller ranges, as in delta debugging (Zeller and Hildebrandt 2002).
        let mut width = faults.len();
        while width > 0 {
            let (before, mut start) = (faults.len(), 0);
            while start < faults.len() {
                let mut fewer = faults.clone();
                fewer.drain(start..faults.len().min(start + width));
                match replay(&format!("{} --quiet", arguments(&fewer))) {
                    run if run.property == outcome.property => {
                        (faults, output) = (fewer, run.output)
                    }
                    _ => start += width,
                }
            }
            width = if width == 1 && faults.len() < before { 1 } else { width / 2 };
        }
        println!("\nseed {seed}: {output}");
        println!("{} of its {total} faults are needed:", faults.len());
        faults.iter().for_each(|fault| println!("  {fault}"));
        println!("to see the trace: cargo simulate replay {}", arguments(&faults));
    }
}

/// Runs the seeds from `first` twice, and compares their traces.
pub fn verify(first: Option<u64>) -> ExitCode {
    let mut failures = 0;
    let first = first.unwrap_or_else(random_seed);
    for seed in first..first + COMPARED_SEEDS {
        let traced = || replay(&format!("{seed} --log debug")).output;
        let [one, other] = std::thread::scope(|scope| {
            [(); 2].map(|()| scope.spawn(traced)).map(|run| run.join().unwrap())
        });
        // A search runs without a trace, and its failures must replay with one.
        let quiet = replay(&format!("{seed} --quiet"));
        if quiet.property.is_some() || !one.ends_with(&quiet.output) {
            println!("seed {seed} fails, or ends differently with a trace: {}", quiet.output);
            failures += 1;
        } else if one == other {
            println!("seed {seed} repeats its trace of {} lines", one.lines().count());
        } else {
            let lines = one.lines().zip(other.lines()).find(|(one, other)| one != other);
            println!("seed {seed} gives two different traces: {lines:#?}");
            failures += 1;
        }
    }
    if failures == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Returns a seed that differs between invocations. This program's `getrandom` does not.
fn random_seed() -> u64 {
    let mut bytes = [0; 4];
    let mut source = std::fs::File::open("/dev/urandom").expect("the system's random source");
    std::io::Read::read_exact(&mut source, &mut bytes).expect("random bytes");
    u32::from_le_bytes(bytes).into()
}

/// Returns the CPU time of all finished child processes.
fn children_cpu_seconds() -> f64 {
    // SAFETY: all zeros are a valid `rusage`, and the call writes only to it.
    let usage = unsafe {
        let mut usage = std::mem::zeroed::<libc::rusage>();
        libc::getrusage(libc::RUSAGE_CHILDREN, &raw mut usage);
        usage
    };
    [usage.ru_utime, usage.ru_stime]
        .map(|time| time.tv_sec as f64 + time.tv_usec as f64 / 1e6)
        .iter()
        .sum()
}
