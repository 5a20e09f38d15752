//! Differential tests: Quorate and a real redis-server receive the same requests and must return
//! the same bytes.
//!
//! A seed determines the commands, their arguments (many of them invalid), the connection, the
//! table, the protocol version and the pipeline depth. One side is a three-node cluster with
//! connections to every node, and the other is a single redis-server. `differential/differences.rs`
//! lists the intentional differences and their reasons.
//!
//! The reference servers are `redis-server-8` and `valkey-server`, which `.ci/install` provides.
//!
//! Set `QUORATE_DIFFERENTIAL=100000` to run more commands, or `QUORATE_DIFFERENTIAL_SEED=7` to
//! change the seed. A failure prints the seed and the shortest reproducing sequence found.

// Tests may read the clock, block their own threads and panic.
#![allow(clippy::disallowed_types, clippy::disallowed_methods, clippy::disallowed_macros)]
#![allow(unreachable_pub, clippy::unwrap_used, clippy::expect_used, clippy::panic)]
// Parts of the harness are used only by the cluster tests.
#[allow(dead_code)]
#[path = "cluster/harness.rs"]
mod harness;

#[path = "differential/access.rs"]
mod access;
#[path = "differential/comparison.rs"]
mod comparison;
#[path = "differential/differences.rs"]
mod differences;
#[path = "differential/events.rs"]
mod events;
#[path = "differential/generator.rs"]
mod generator;
#[path = "differential/rows.rs"]
mod rows;
#[path = "differential/scripts.rs"]
mod scripts;
#[path = "differential/sides.rs"]
mod sides;
#[path = "differential/versions.rs"]
mod versions;

use generator::{Generator, Step};
use sides::{Mismatch, Sides};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

/// The default number of commands to compare.
const COMMANDS: usize = 20_000;

/// Commands per round. Both sides are flushed before each round, so one round is enough to
/// reproduce a mismatch.
const ROUND: usize = 1_000;

/// The maximum number of attempts to shrink a failing sequence.
const SHRINK_ATTEMPTS_MAX: usize = 300;

fn env_number(name: &str, default: usize) -> usize {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")),
        Err(_) => default,
    }
}

#[test]
fn replies_match_redis() {
    if !Sides::can_start() {
        eprintln!("SKIPPED: redis-server-8 is not installed, so there is nothing to compare with");
        return;
    }
    compare(&mut Sides::start(), env_number("QUORATE_DIFFERENTIAL", COMMANDS));
}

#[test]
fn replies_match_redis_during_splits_and_merges() {
    if !Sides::can_start() {
        eprintln!("SKIPPED: redis-server-8 is not installed");
        return;
    }
    let cluster = harness::Cluster::start_elastic(sides::LIMITS);
    let (repartition, is_over) = (cluster.repartitioner(), &AtomicBool::new(false));
    let mut sides = Sides::with_cluster(cluster, sides::REDIS);
    std::thread::scope(|scope| {
        let _at_end = harness::StopOnDrop(is_over);
        scope.spawn(move || {
            while !is_over.load(Ordering::Relaxed) {
                repartition();
            }
        });
        compare_rounds(&mut sides, env_number("QUORATE_DIFFERENTIAL", COMMANDS), |generator| {
            // A split may abort a transaction that watches keys.
            let mut steps = generator.round(ROUND);
            steps.iter_mut().for_each(|step| {
                step.requests.retain(|args| !args[0].eq_ignore_ascii_case(b"watch"))
            });
            steps
        });
    });
}

/// Tests the test itself. Two Redis servers must agree, or a mismatch would not indicate a bug in
/// Quorate. Most generated commands must also succeed, or the comparison would cover little more
/// than error handling.
#[test]
fn two_redis_servers_agree() {
    /// The maximum percentage of error replies per command.
    const ERRORS_MAX: usize = 40;
    /// The minimum number of requests before a command's error rate is checked.
    const REQUESTS_MIN: usize = 100;
    if !Sides::can_start() {
        eprintln!("SKIPPED: redis-server-8 is not installed");
        return;
    }
    let mut sides = Sides::start_two_redis();
    compare(&mut sides, env_number("QUORATE_DIFFERENTIAL", COMMANDS));
    let has_many_errors = |(sent, refused): &(usize, usize)| {
        *sent >= REQUESTS_MIN && refused * 100 > sent * ERRORS_MAX
    };
    let of_types = |name: &str| {
        let families = rows::FAMILIES[rows::DATA_TYPE_FAMILIES].iter();
        families.flat_map(|family| family.rows).any(|row| row.1 == name)
    };
    let mostly: Vec<_> = sides
        .counts
        .iter()
        .filter(|(name, counts)| of_types(name) && has_many_errors(counts))
        .collect();
    assert!(mostly.is_empty(), "mostly errors (sent, rejected): {mostly:?}");
}

/// Sends at least `commands` random commands to both sides, and panics on a mismatch.
fn compare(sides: &mut Sides, commands: usize) {
    compare_rounds(sides, commands, |generator| generator.round(ROUND));
}

/// Runs the comparison with rounds produced by `round`.
fn compare_rounds(
    sides: &mut Sides,
    commands: usize,
    mut round: impl FnMut(&mut Generator) -> Vec<Step>,
) {
    let seed = env_number("QUORATE_DIFFERENTIAL_SEED", 1) as u64;
    // Collecting several mismatches in one run saves time when fixing them.
    let wanted = env_number("QUORATE_DIFFERENTIAL_FINDINGS", 1);
    let known = sides.common_commands();
    let mut generator = Generator::new(seed, &known);
    let mut kinds = BTreeSet::new();
    let mut findings = Vec::new();
    let mut done = 0;
    while done < commands {
        let round = round(&mut generator);
        done += round.iter().map(|step| step.requests.len()).sum::<usize>();
        let Err(mismatch) = sides.run(&round) else { continue };
        // Report each kind of mismatch once, because one bug can cause hundreds.
        if kinds.insert(mismatch.kind()) {
            let (steps, mismatch) = shrink(sides, round, mismatch);
            findings.push(format_mismatch(&steps, &mismatch));
        }
        if findings.len() >= wanted {
            break;
        }
    }
    let (found, text) = (findings.len(), findings.join("\n"));
    assert!(found == 0, "seed {seed}: {found} unexplained differences in {done} commands\n{text}");
}

/// Shrinks a failing round to the shortest sequence found that still mismatches. First drops the
/// steps after the mismatch, then tries to remove halves, quarters and so on of the earlier steps,
/// down to single steps.
fn shrink(sides: &mut Sides, round: Vec<Step>, first: Mismatch) -> (Vec<Step>, Mismatch) {
    let mut steps = round;
    steps.truncate(first.sent + 1);
    if first.sent == first.step {
        steps[first.step].requests.truncate(first.nth + 1);
    }
    let mut last = first;
    // If the mismatch reproduces without pipelining, the sequence is easier to read and shrink.
    let apart = steps.iter().flat_map(|step| {
        let alone = |request: &Vec<_>| Step { requests: vec![request.clone()], ..*step };
        step.requests.iter().map(alone)
    });
    let apart: Vec<Step> = apart.collect();
    if let Err(mismatch) = sides.run(&apart)
        && mismatch.kind() == last.kind()
    {
        (steps, last) = (apart, mismatch);
        steps.truncate(last.sent + 1);
    }
    let (mut piece, mut tries) = (steps.len() / 2, 0);
    while piece > 0 && tries < SHRINK_ATTEMPTS_MAX {
        let mut at = 0;
        while at + 1 < steps.len() && tries < SHRINK_ATTEMPTS_MAX {
            tries += 1;
            let end = (at + piece).min(steps.len() - 1);
            let mut fewer = steps.clone();
            fewer.drain(at..end);
            match sides.run(&fewer) {
                Err(mismatch) if mismatch.kind() == last.kind() => {
                    fewer.truncate(mismatch.sent + 1);
                    (steps, last) = (fewer, mismatch);
                }
                _ => at = end,
            }
        }
        piece /= 2;
    }
    (steps, last)
}

fn format_mismatch(steps: &[Step], mismatch: &Mismatch) -> String {
    let mut text = String::new();
    for step in steps {
        for request in &step.requests {
            let args: Vec<String> =
                request.iter().map(|arg| format!("\"{}\"", arg.escape_ascii())).collect();
            text += &format!("  [{}] {}\n", step.connection, args.join(" "));
        }
    }
    text += &format!("    quorate {}\n", mismatch.ours.escape_ascii());
    text += &format!("    redis   {}\n", mismatch.theirs.escape_ascii());
    text
}

#[test]
fn generator_is_deterministic() {
    let known: BTreeSet<String> = generator::names().collect();
    let rounds = |seed| {
        let mut generator = Generator::new(seed, &known);
        (0..3).map(|_| generator.round(100)).collect::<Vec<_>>()
    };
    assert_eq!(rounds(7), rounds(7));
    assert_ne!(rounds(7), rounds(8));
}
