//! The messages, log entries and time that the variants of the commit protocol take without faults,
//! as cited in `docs/internals/commit.md`.
//!
//! Three partitions have three replicas each, and the Coordinator is on a fourth node. Each actor
//! can deliver one message per millisecond to each other actor, and a disk sync takes as long. All
//! figures cover the time until the last client has its reply.

use super::clients::Outcome;
use super::network::Message;
use super::steps::{COORDINATOR, QUIESCE_MS, Run};
use super::world::DATA;
use quorate_base::ids::PartitionId;
use quorate_batch::OpCode;
use quorate_testkit::lists::{APPEND, APPEND_AS_ONE, APPEND_IF_EVEN, APPEND_IN_TXN, READ};
use std::cell::Cell;

const ALL: [usize; 3] = [0, 1, 2];

/// The number of writes in the cases with contention.
const WRITES: usize = 8;

thread_local! {
    /// The number of commit protocol messages sent.
    static MESSAGES: Cell<usize> = const { Cell::new(0) };
}

/// Returns the number of entries in the partitions' logs.
fn entries(run: &Run) -> usize {
    let longest = |id| run.world.disks.iter().map(|disk| disk.recover(id).entries.len()).max();
    (0..DATA as u32).map(PartitionId).filter_map(longest).sum()
}

/// Returns the milliseconds, the commit protocol messages and the log entries that the requests of
/// `submit` take.
fn measure(run: Result<Run, String>, submit: impl FnOnce(&mut Run)) -> (u64, usize, usize) {
    let mut run = run.unwrap();
    MESSAGES.set(0);
    run.world.loses = |message| {
        let counts = matches!(message, Message::Partition(..) | Message::Coordinator(_));
        MESSAGES.set(MESSAGES.get() + usize::from(counts));
        false
    };
    let (begun, logged) = (run.world.now, entries(&run));
    submit(&mut run);
    while run.world.requests.iter().any(|request| request.outcome != Outcome::Done) {
        assert!(run.world.now < begun + QUIESCE_MS, "{}", run.world.describe_pending());
        run.step();
    }
    (run.world.now - begun, MESSAGES.get(), entries(&run) - logged)
}

fn requests(count: usize, keys: &'static [usize], code: OpCode) -> impl FnOnce(&mut Run) {
    move |run| (0..count).for_each(|_| run.world.submit(keys, code, COORDINATOR, &[]))
}

#[test]
fn commit_paths_take_the_documented_messages_and_entries() {
    for (path, run, keys, code, expected) in [
        ("one entry", Run::new(), &ALL[..1], APPEND_IN_TXN, (2, 1)),
        ("read", Run::new(), &ALL[..], READ, (12, 0)),
        ("votes", Run::indirect(), &ALL[..], APPEND, (9, 3)),
        ("direct votes", Run::new(), &ALL[..], APPEND, (12, 3)),
        ("decision", Run::new(), &ALL[..], APPEND_AS_ONE, (10, 4)),
        ("interactive", Run::new(), &ALL[..], APPEND_IF_EVEN, (18, 3)),
    ] {
        let (_, messages, entries) = measure(run, requests(1, keys, code));
        assert_eq!((messages, entries), expected, "{path}");
    }
}

/// The times vary slightly with the phase of the heartbeats, so only their ratios are checked.
#[test]
fn each_optimisation_speeds_up_writes_to_the_same_keys() {
    let (decision, ..) = measure(Run::new(), requests(WRITES, &ALL, APPEND_AS_ONE));
    let (votes, ..) = measure(Run::indirect(), requests(WRITES, &ALL, APPEND));
    let (direct, ..) = measure(Run::new(), requests(WRITES, &ALL, APPEND));
    let (group, messages, entries) = measure(Run::new(), |run| {
        run.world.submit_burst(COORDINATOR, &vec![(ALL.to_vec(), APPEND); WRITES]);
    });
    let times = format!("{decision}, {votes}, {direct} and {group} ms");
    assert!(2 * decision >= 3 * votes && 10 * votes >= 11 * direct, "{times}");
    assert!(direct >= 4 * group, "{times}");
    assert_eq!((messages, entries), (9, 3));
}
