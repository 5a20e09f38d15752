//! The whole-cluster simulator: production nodes, clients and faults on one thread, under a seed.
//!
//! `docs/internals/simulation.md` describes its use and its blind spots.
//!
//! | Module | Contents |
//! | --- | --- |
//! | `scenarios` | Handwritten tests, each the story of one behaviour or bug |
//! | `scripted` | The interface that those tests use |
//! | [`plan`] | The configuration, workloads and faults that a seed selects |
//! | [`faults`] | The kinds of faults, and their injection |
//! | [`machine`], [`threads`] | A node's host, disk, clocks and process, and the process's threads |
//! | [`membership`] | The operator who adds and removes nodes, with `--resize` |
//! | [`workloads`], [`client`] | The clients and their checks |
//! | [`run`] | One run of a plan under turmoil |
//! | [`search`] | Runs of many seeds, and the reduction of a failing seed's faults |
//! | [`trace`] | The readable trace |
//! | [`entropy`], [`heap`] | The seeding of libraries, and the memory of each node |

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::disallowed_macros)]
#![allow(unreachable_pub, missing_docs)]
// Only the scenarios use some parts of the shared modules. The test build includes both kinds of
// caller, and reports code that neither uses.
#![cfg_attr(not(test), allow(dead_code))]

#[macro_use]
mod trace;

mod client;
mod connection;
mod entropy;
mod faults;
mod heap;
mod machine;
mod membership;
mod object_store;
mod plan;
mod run;
#[cfg(test)]
mod scenarios;
#[cfg(test)]
mod scripted;
mod search;
mod threads;
mod workloads;

use clap::{Args, Parser};
use faults::FaultKind;
use log::LevelFilter;
use plan::Plan;
use quorate_base::rules::{self, Rule};
use std::process::ExitCode;
use workloads::Workload;

/// Runs whole Quorate clusters in simulated time, with faults
#[derive(Parser)]
#[command(name = "simulate")]
enum Command {
    /// Runs one seed, and prints its trace
    Replay(Replay),
    /// Runs many seeds on all cores, and reduces the faults of each failing seed
    Search(search::Search),
    /// Verifies that a seed always gives the same trace
    Verify {
        /// First of the compared seeds; the default is random
        #[arg(long)]
        first: Option<u64>,
    },
}

#[derive(Args)]
struct Replay {
    seed: u64,
    /// Inject only the faults with these numbers; an empty list injects none
    #[arg(long, value_delimiter = ',', num_args = 0.., value_name = "NUMBERS")]
    only: Option<Vec<usize>>,
    /// Level of the nodes' log lines in the trace
    #[arg(long, default_value = "info", value_name = "LEVEL")]
    log: LevelFilter,
    /// Print only the outcome
    #[arg(long)]
    quiet: bool,
    #[command(flatten)]
    overrides: Overrides,
}

/// Options that replace a seed's own choices.
#[derive(Args, Clone, Debug, Default)]
pub struct Overrides {
    /// Run these workloads
    #[arg(long = "workload", value_delimiter = ',', value_name = "NAMES")]
    workloads: Vec<Workload>,
    /// Inject faults of these kinds
    #[arg(long = "fault", value_delimiter = ',', value_name = "KINDS")]
    faults: Vec<FaultKind>,
    /// Run this many nodes
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: Option<u16>,
    /// Divide each storage class into this many partitions
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=60))]
    partitions: Option<u16>,
    /// Add, drain and remove nodes, and change the number of replicas
    #[arg(long)]
    resize: bool,
    /// Run a proxy for the clients that can use one; otherwise a quarter of the seeds do
    #[arg(long)]
    proxy: bool,
    /// Break these rules of crates/base/src/rules.rs, to test the search
    #[arg(long = "break", value_parser = parse_rule, value_delimiter = ',', value_name = "RULES")]
    broken: Vec<Rule>,
}

fn parse_rule(name: &str) -> Result<Rule, &'static str> {
    Rule::ALL.into_iter().find(|rule| format!("{rule:?}") == name).ok_or("no rule has this name")
}

/// Runs `code` with all `rules` broken.
fn without<T>(rules: &[Rule], code: Box<dyn FnOnce() -> T + '_>) -> T {
    match rules.split_first() {
        Some((rule, rest)) => rules::broken(*rule, || without(rest, code)),
        None => code(),
    }
}

/// Prints an error in the options, and exits.
fn usage_error(text: &str) -> ! {
    clap::Error::raw(clap::error::ErrorKind::InvalidValue, format!("{text}\n")).exit()
}

impl Overrides {
    /// Exits if the workloads would delete or overwrite each other's keys.
    fn check(&self) {
        let all = &self.workloads;
        let with_keys = all.iter().filter(|workload| **workload != Workload::Splits).count();
        if (1..all.len()).any(|at| all[..at].contains(&all[at])) {
            usage_error("a workload can run only once");
        } else if with_keys > 1 && all.iter().any(|workload| workload.runs_alone()) {
            usage_error("flush, commands and standby disturb other workloads: add only splits");
        }
    }
}

fn main() -> ExitCode {
    match Command::parse() {
        Command::Replay(replay) => {
            replay.overrides.check();
            let mut plan = Plan::new(replay.seed, &replay.overrides);
            if let Some(only) = &replay.only {
                if let Some(number) = only
                    .iter()
                    .find(|number| plan.faults.iter().all(|fault| fault.number != **number))
                {
                    usage_error(&format!("the seed has no fault {number}"));
                }
                plan.faults.retain(|fault| only.contains(&fault.number));
            }
            trace::start(!replay.quiet, replay.log);
            without(&replay.overrides.broken, Box::new(|| run::run(plan)))
        }
        Command::Search(search) => search.run(),
        Command::Verify { first } => search::verify(first),
    }
}
