//! The interface for scenarios: handwritten tests of a whole cluster in simulated time.
//!
//! A scenario is ordinary blocking code. Each call that waits, such as [`Client::call`] or
//! [`Cluster::advance`], runs the cluster in steps of 1 ms until the wait is over. Between two
//! calls time stands still, so a scenario can assert exact bounds. TigerBeetle's `replica_test.zig`
//! is the model.
//!
//! ```ignore
//! Setup::new().run(|cluster| {
//!     let key = cluster.key_on(1, "job");
//!     assert_eq!(cluster.call(2, &format!("SET {key} queued")), "OK");
//!     cluster.kill(1);
//!     assert_eq!(cluster.call(2, &format!("GET {key}")), "\"queued\"");
//! });
//! ```
//!
//! After the story, [`Setup::run`] repairs all faults, restarts the members that are down, and runs
//! the checks that also end a seeded run.
//!
//! | Module | Contents |
//! | --- | --- |
//! | [`cluster`] | Time, processes and configuration |
//! | [`faults`] | Faults of links, clocks and disks, and stops at protocol steps |
//! | [`inspect`] | Statuses, logs, keys and leaders |
//! | [`admin`] | The real `admin` tool |
//! | [`client`], [`writers`] | Clients that the scenario drives, and clients that run by themselves |
//! | [`proxy`] | The real `quorate proxy`, on the clients' host |
//! | [`load`] | Clients that run transactions by themselves, and retries with a deadline |

mod admin;
mod client;
mod cluster;
mod faults;
mod inspect;
mod load;
mod proxy;
mod writers;

pub use crate::machine::{Condition, DECOMMISSIONED};
pub use client::{Client, show};
pub use cluster::Cluster;
pub use faults::LinkKind;
pub use load::{ABSENT, is_failover_error, mget, mset};
pub use quorate::actors::failpoint::Point;
pub use quorate_base::rules::Rule;

use crate::plan::Timing;
use crate::trace;
use std::cell::Cell;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The limit of a wait for which the manual states no bound.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The manual's "about a second" within which service resumes after a node fails.
pub const FAILOVER: Duration = ms(1_200);

/// A storage class with one in-memory replica, so keys are lost when their node stops.
pub const IN_MEMORY: &str = "{ mode: strong, replicas: 1, durability: none }";

/// The variable that makes the test program run one scenario. Its value is the number of earlier
/// calls of [`Setup::run`] in the same test.
const CHILD: &str = "QUORATE_SCENARIO";

/// The variable that names the rule that such a run breaks.
const BROKEN_RULE: &str = "QUORATE_BROKEN_RULE";

pub const fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

pub const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The cluster with which a scenario begins.
///
/// Settings have their shipped defaults, with three exceptions. Each node has two worker threads on
/// any machine, and log segments have 1 MiB because the disks are in memory. There are 60
/// partitions, so that every node leads some keys.
#[derive(Clone)]
pub struct Setup {
    nodes: u16,
    zones: Vec<&'static str>,
    settings: String,
    is_started: bool,
    is_elastic: bool,
    /// The rules that are broken in every run.
    omitted: &'static [Rule],
    timing: Timing,
    bugs: Vec<Bug>,
}

/// A deliberate bug: the name of a rule, and a function that runs code with that rule broken.
type Bug = (String, Arc<dyn Fn(Box<dyn FnOnce() + '_>) + Send + Sync>);

impl Setup {
    /// Returns the setup of three nodes. Packets take up to 2 ms, and disk operations up to 2 ms.
    pub fn new() -> Setup {
        let timing = Timing {
            latency: ms(2),
            socket_bytes: 1 << 20,
            disk_ms: 2,
            preempted_percent: 0,
            has_skew: false,
        };
        let (zones, settings, omitted, bugs) = Default::default();
        let (is_started, is_elastic) = (true, false);
        Setup { nodes: 3, zones, settings, is_started, is_elastic, omitted, timing, bugs }
    }

    /// Returns the setup of three nodes that start with one partition, which may split.
    pub fn elastic() -> Setup {
        Setup { is_elastic: true, ..Setup::new() }
    }

    pub fn nodes(self, nodes: u16) -> Setup {
        Setup { nodes, ..self }
    }

    /// Gives the nodes zones, in the order of their ids. Further zones are for nodes that join
    /// later.
    pub fn zones(self, zones: &[&'static str]) -> Setup {
        Setup { zones: zones.to_vec(), ..self }
    }

    /// Appends top-level settings to `cluster.yaml`, such as `partitions: 3`.
    pub fn with(self, settings: &str) -> Setup {
        Setup { settings: format!("{}{settings}\n", self.settings), ..self }
    }

    /// Sets the default storage class, such as [`IN_MEMORY`].
    pub fn class(self, class: &str) -> Setup {
        self.with(&format!("defaults: {class}"))
    }

    /// Changes the speed of the network and the disks.
    pub fn timing(mut self, change: impl FnOnce(&mut Timing)) -> Setup {
        change(&mut self.timing);
        self
    }

    /// Leaves it to the scenario to start the nodes.
    pub fn unstarted(self) -> Setup {
        Setup { is_started: false, ..self }
    }

    /// Lets a node execute the requests from before an absence, instead of closing their
    /// connections. The network can delay a request in the same way, so leases, locks and the commit
    /// protocol must be correct without that protection.
    pub fn ignoring_absences(self) -> Setup {
        self.without(&[
            Rule::StalledNodesAwaitTheirPeers,
            Rule::AbsencesCloseConnections,
            Rule::CutOffNodesRefuseWaitingRequests,
        ])
    }

    /// Switches off rules that would hide the fault that the scenario looks for.
    pub fn without(self, omitted: &'static [Rule]) -> Setup {
        Setup { omitted, ..self }
    }

    /// Declares that the scenario fails if a rule is broken. With `QUORATE_BUGS` set,
    /// [`Setup::run`] checks this claim instead of running the scenario on correct code.
    pub fn detects<R: Copy + std::fmt::Debug + Send + Sync + 'static>(mut self, rule: R) -> Setup {
        let with_bug = move |code: Box<dyn FnOnce() + '_>| quorate_base::rules::broken(rule, code);
        self.bugs.push((format!("{rule:?}"), Arc::new(with_bug)));
        self
    }

    /// Runs `story` on a new cluster, and then the final checks. A test may call this several
    /// times.
    ///
    /// The run takes a child process, because libraries keep state in statics. `QUORATE_SEED`
    /// changes the delays of packets, threads and disks. A scenario must pass with any seed, or the
    /// next change to the code would break it.
    #[track_caller]
    pub fn run(&self, story: impl FnOnce(&Cluster) + Send) {
        thread_local! {
            static RUNS: Cell<u32> = const { Cell::new(0) };
        }
        let number = RUNS.replace(RUNS.get() + 1).to_string();
        match std::env::var(CHILD) {
            Ok(chosen) if chosen == number => self.run_here(story),
            Ok(_) => {}
            Err(_) if std::env::var_os("QUORATE_BUGS").is_some() => {
                self.bugs.iter().for_each(|(rule, _)| check_detection(&number, rule));
            }
            Err(_) => {
                let (has_passed, output) = run_child(&number, "");
                print!("{output}");
                assert!(has_passed, "run {number} of the scenario has failed");
            }
        }
    }

    fn run_here(&self, story: impl FnOnce(&Cluster) + Send) {
        let seed = std::env::var("QUORATE_SEED").map_or(0, |seed| seed.parse().expect("a seed"));
        let level = std::env::var("QUORATE_TRACE").ok().and_then(|level| level.parse().ok());
        let run = || {
            trace::start(true, level.unwrap_or(log::LevelFilter::Info));
            trace::record();
            let cluster = Cluster::new(self, seed);
            if self.is_started {
                cluster.start_all();
            }
            story(cluster);
            cluster.finish();
            if level.is_some() {
                trace::print_history();
            }
            println!("passed after {:.3} s", trace::now().as_secs_f64());
            // Destructors would run outside their simulated hosts.
            std::process::exit(0)
        };
        let broken = std::env::var(BROKEN_RULE).unwrap_or_default();
        let run = || match self.bugs.iter().find(|(rule, _)| *rule == broken) {
            Some((_, with_bug)) => with_bug(Box::new(run)),
            None => run(),
        };
        let run = || crate::without(self.omitted, Box::new(run));
        // A new thread has not drawn the seeds of its hash maps yet.
        std::thread::scope(|scope| {
            std::thread::Builder::new().stack_size(64 << 20).spawn_scoped(scope, run).unwrap();
        });
    }
}

/// Checks that a run reports a violation if `rule` is broken, and prints the violation.
#[track_caller]
fn check_detection(number: &str, rule: &str) {
    let (has_passed, output) = run_child(number, rule);
    if has_passed || std::env::var_os("QUORATE_TRACE").is_some() {
        print!("{output}");
    }
    let (_, violation) = output.split_once("violated after ").unzip();
    let violation =
        violation.unwrap_or_else(|| panic!("the scenario misses the broken rule {rule}"));
    let summary: Vec<&str> = violation.lines().take(2).collect();
    println!("{rule} is detected by {} after {:.200}", test_name(), summary.join(": "));
}

fn test_name() -> String {
    std::thread::current().name().expect("a test's thread").to_owned()
}

/// Runs the current test again in a child process, which performs the run with the given number.
/// Returns whether it has passed, and its output.
fn run_child(number: &str, broken_rule: &str) -> (bool, String) {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", &test_name(), "--include-ignored", "--nocapture", "--quiet"]);
    let child = command.env(CHILD, number).env(BROKEN_RULE, broken_rule).output().unwrap();
    let output = String::from_utf8_lossy(&[child.stdout, child.stderr].concat()).into_owned();
    let has_passed = child.status.success() && output.contains("passed after");
    let crash = child.status.code().map_or(format!("{}\n", child.status), |_| String::new());
    (has_passed, output.replace("\nrunning 1 test\n", "") + &crash)
}
