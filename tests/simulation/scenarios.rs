//! Handwritten tests of whole clusters in simulated time. [`crate::scripted`] describes how to write one.

mod dormancy;
mod failover;
mod forwarding;
mod reconnection;
mod syncs;
mod wake_ups;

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
    let mutants = fs::read_to_string(root.join("crates/sim/src/mutants.rs")).unwrap_or_default();
    let is_tested = |rule: &Rule| {
        let name = format!("Rule::{rule:?}");
        let mut paths = mutants.split(|one: char| !one.is_alphanumeric() && one != ':');
        scenarios.contains(&format!(".detects({name})")) || paths.any(|path| path == name)
    };
    let untested: Vec<Rule> = Rule::ALL.into_iter().filter(|rule| !is_tested(rule)).collect();
    assert!(untested.is_empty(), "no scenario detects {untested:?}");
}
