//! Handwritten tests of whole clusters in simulated time. [`crate::scripted`] describes how to
//! write one.

mod absences;
mod archive;
mod atomicity;
mod audit;
mod availability;
mod backups;
mod blocking;
mod catchup;
mod classes;
mod clocks;
mod commit;
mod directories;
mod discovery;
mod disks;
mod divergence;
mod dormancy;
mod drain;
mod eventual;
mod eviction;
mod execution;
mod expiry;
mod failover;
mod failpoints;
mod formation;
mod forwarding;
mod handover;
mod handovers;
mod hidden_keys;
mod holds;
mod leases;
mod liveness;
mod lock_waits;
mod locks;
mod long_commits;
mod long_scripts;
mod membership;
mod memory;
mod moves;
mod node_faults;
mod operations;
mod peers;
mod pipeline_order;
mod pipelines;
mod proxy;
mod pubsub;
mod readiness;
mod reboots;
mod receipts;
mod reconnection;
mod redundancy;
mod replay;
mod scan;
mod search;
mod settings;
mod split_faults;
mod splits;
mod stalls;
mod standby;
mod survival;
mod syncs;
mod tables;
mod timeouts;
mod timestamps;
mod tracking;
mod traffic;
mod transactions;
mod upgrade;
mod wake_ups;
mod watermarks;

use crate::scripted::Rule;
use std::fs;
use std::path::Path;

/// A rule without such a test would have a switch that proves nothing.
#[test]
fn every_rule_has_a_test_that_breaks_it() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let files = fs::read_dir(root.join("tests/simulation/scenarios")).unwrap();
    let scenarios: String =
        files.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    let lists = ["crates/sim/src/mutants.rs", "crates/commands/src/search/tests.rs"];
    let mutants = lists.map(|path| fs::read_to_string(root.join(path)).unwrap()).concat();
    let is_tested = |rule: &Rule| {
        let name = format!("Rule::{rule:?}");
        let mut paths = mutants.split(|one: char| !one.is_alphanumeric() && one != ':');
        scenarios.contains(&format!(".detects({name})")) || paths.any(|path| path == name)
    };
    let untested: Vec<Rule> = Rule::ALL.into_iter().filter(|rule| !is_tested(rule)).collect();
    assert!(untested.is_empty(), "no scenario detects {untested:?}");
}
