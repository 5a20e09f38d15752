//! Checks that values, counters, multi-key commands and transactions are strictly serialisable,
//! even while nodes are paused or killed.

use crate::checker::{Call, assert_linearizable, stateright_accepts};
use crate::harness::{Cluster, TIMEOUT, eventually};
use crate::model::Op;
use crate::recorder::{Recording, WorkloadOptions, run_random_ops};
use quorate_testkit::rng::SeededRng;
use std::time::{Duration, Instant};

/// Runs one client per entry in `nodes` while `fault` runs. Returns the combined history, which
/// ends with a read of all keys through each node.
pub fn record(
    cluster: &mut Cluster,
    recording: &Recording,
    nodes: &[u16],
    seed: u64,
    options: WorkloadOptions,
    fault: impl FnOnce(&mut Cluster),
) -> Vec<Call> {
    let mut history = std::thread::scope(|scope| {
        let threads: Vec<_> = (0..)
            .zip(nodes)
            .map(|(n, node)| {
                let mut client = recording.client(cluster, *node);
                scope.spawn(move || {
                    run_random_ops(&mut client, SeededRng::new(seed * 1_000 + n), options);
                    client.calls
                })
            })
            .collect();
        // Stop the clients even if fault injection panics.
        let outcome = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| fault(cluster)));
        if let Err(cause) = outcome {
            recording.stop();
            std::panic::resume_unwind(cause);
        }
        let calls = threads.into_iter().flat_map(|thread| thread.join().expect("a client"));
        calls.collect::<Vec<Call>>()
    });
    for node in cluster.ids() {
        let mut client = recording.client(cluster, node);
        eventually(&format!("node {node} reads all keys"), TIMEOUT, || {
            client.run(Op::Mget(recording.keys()))
        });
        history.extend(client.calls);
    }
    history
}

/// Returns the number of calls with an unknown outcome.
pub fn count_unknown(history: &[Call]) -> usize {
    history.iter().filter(|call| call.returned.is_none()).count()
}

#[test]
fn short_histories_pass_stateright() {
    const ROUNDS: u64 = 80;
    let mut cluster = Cluster::start();
    let options = WorkloadOptions { calls: 5, ..WorkloadOptions::default() };
    for round in 0..ROUNDS {
        let keys = cluster.keys_everywhere(&format!("short:{round}"), 1);
        let recording = Recording::new(keys);
        let history = record(&mut cluster, &recording, &[1, 2, 3, 1], round, options, |_| {});
        assert!(stateright_accepts(&history), "round {round}: {history:#?}");
        assert_linearizable(&format!("round {round}"), &history);
    }
}

#[test]
fn single_keys_are_linearizable() {
    let mut cluster = Cluster::start();
    let recording = Recording::new(cluster.keys_everywhere("single", 3));
    let options = WorkloadOptions { multi_key: false, calls: 400, ..WorkloadOptions::default() };
    let nodes = [1, 2, 3, 1, 2, 3, 1, 2, 3];
    let history = record(&mut cluster, &recording, &nodes, 1, options, |_| {});
    assert_eq!(count_unknown(&history), 0, "nothing failed");
    assert!(history.len() > 9 * 399);
    let mut of_clients = history.clone();
    // The final read connects all keys. Without it, each key is checked separately.
    of_clients.retain(|call| call.op.keys().len() == 1);
    assert_linearizable("each key", &of_clients);
    assert_linearizable("all keys", &history);
}

#[test]
fn multi_key_commands_are_strictly_serialisable() {
    let mut cluster = Cluster::start();
    for seed in 0..3 {
        let recording = Recording::new(cluster.keys_everywhere(&format!("several:{seed}"), 2));
        let options = WorkloadOptions { calls: 150, ..WorkloadOptions::default() };
        let nodes = [1, 2, 3, 1, 2, 3];
        let history = record(&mut cluster, &recording, &nodes, seed, options, |_| {});
        assert_eq!(count_unknown(&history), 0, "nothing failed");
        assert_linearizable(&format!("seed {seed}"), &history);
    }
}

/// Pauses random nodes for less than any timeout. The paused node's clients wait, as do other
/// clients' transactions on its keys.
#[test]
fn pauses_leave_histories_serialisable() {
    let mut cluster = Cluster::start();
    let recording = Recording::new(cluster.keys_everywhere("paused", 2));
    let options =
        WorkloadOptions { calls: usize::MAX, max_pause_us: 2_000, ..WorkloadOptions::default() };
    let nodes = [1, 2, 3, 1, 2, 3];
    let history = record(&mut cluster, &recording, &nodes, 7, options, |cluster| {
        let mut rng = SeededRng::new(7);
        for _ in 0..8 {
            recording.wait_for_replies(60);
            let node = 1 + rng.below(3) as u16;
            cluster.pause(node);
            std::thread::sleep(Duration::from_millis(50 + rng.below(250) as u64));
            cluster.resume(node);
        }
        recording.wait_for_replies(60);
        recording.stop();
    });
    println!("{} calls, {} unknown", history.len(), count_unknown(&history));
    assert_linearizable("paused", &history);
}

/// Pauses a node until its peers declare it down. In-flight writes have an unknown outcome, and
/// rejected requests must not take effect.
#[test]
fn a_long_pause_leaves_a_history_serialisable() {
    // A connection between nodes times out after three seconds of silence.
    const PAUSE: Duration = Duration::from_millis(3_600);
    let mut cluster = Cluster::start();
    let recording = Recording::new(cluster.keys_everywhere("silent", 2));
    let options =
        WorkloadOptions { calls: usize::MAX, max_pause_us: 10_000, ..WorkloadOptions::default() };
    let nodes = [1, 2, 3, 1, 2, 3];
    let history = record(&mut cluster, &recording, &nodes, 11, options, |cluster| {
        recording.wait_for_replies(60);
        for node in [2, 3] {
            cluster.pause(node);
            std::thread::sleep(PAUSE);
            cluster.resume(node);
            recording.wait_for_replies(60);
        }
        recording.stop();
    });
    println!("{} calls, {} unknown", history.len(), count_unknown(&history));
    assert_linearizable("silent", &history);
}

/// Without replication, killing a node loses its keys, so the history uses only keys on the other
/// nodes. The killed node's clients have their transactions on these keys interrupted at arbitrary
/// points.
#[test]
fn keys_on_surviving_nodes_stay_serialisable() {
    let mut cluster = Cluster::start_in_memory();
    let keys = [cluster.keys_on(1, "survivor", 3), cluster.keys_on(2, "survivor", 3)].concat();
    let recording = Recording::new(keys);
    let options =
        WorkloadOptions { calls: usize::MAX, max_pause_us: 4_000, ..WorkloadOptions::default() };
    let nodes = [1, 2, 3, 3, 3, 3];
    let history = record(&mut cluster, &recording, &nodes, 13, options, |cluster| {
        for _ in 0..3 {
            recording.wait_for_replies(100);
            cluster.kill(3);
            let died = Instant::now();
            recording.wait_for_replies(60);
            println!("60 calls within {:?} of the failure", died.elapsed());
            cluster.spawn(3);
            cluster.wait_ready(3);
        }
        recording.wait_for_replies(100);
        recording.stop();
    });
    println!("{} calls, {} unknown", history.len(), count_unknown(&history));
    assert_linearizable("survivors", &history);
}
