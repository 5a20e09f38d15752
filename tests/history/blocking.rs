//! Linearizability of the blocking commands, with several keys and short timeouts.

use crate::checker::assert_linearizable;
use crate::harness::{Cluster, TIMEOUT, eventually};
use crate::nemesis::Nemesis;
use crate::queues::{KINDS, Kind};
use crate::recorder::{Recording, WorkloadOptions};
use crate::registers::{count_unknown, record};

/// Returns a recording over three keys, either on three nodes or in one partition.
fn recording(cluster: &Cluster, kind: Kind, name: &str, is_multi_partition: bool) -> Recording {
    let keys = match is_multi_partition {
        true => cluster.keys_everywhere(name, 1),
        false => (0..3).map(|number| format!("{{{name}}}{number}")).collect(),
    };
    for key in keys.iter().filter(|_| kind == Kind::Group) {
        eventually("the group exists", TIMEOUT, || {
            let reply = cluster.connect(1).call(&format!("XGROUP CREATE {key} g 0 MKSTREAM"));
            (reply == "OK" || reply.starts_with("-BUSYGROUP")).then_some(())
        });
    }
    Recording::new(keys)
}

#[test]
fn blocking_commands_are_linearizable() {
    let mut cluster = Cluster::start();
    for (seed, kind) in (0..).zip(KINDS) {
        for is_multi_partition in [true, false] {
            let name = format!("{kind:?}:{is_multi_partition}");
            let recording = recording(&cluster, kind, &name, is_multi_partition);
            let options =
                WorkloadOptions { queues: Some(kind), calls: 80, ..WorkloadOptions::default() };
            let history =
                record(&mut cluster, &recording, &[1, 2, 3, 1, 2, 3], seed, options, |_| {});
            assert_eq!(count_unknown(&history), 0, "nothing failed");
            assert_linearizable(&name, &history);
        }
    }
}

#[test]
fn blocking_commands_are_linearizable_under_faults() {
    let mut cluster = Cluster::start_networked();
    let options =
        WorkloadOptions { calls: usize::MAX, max_pause_us: 10_000, ..WorkloadOptions::default() };
    let mut nemesis = Nemesis::new(12);
    for (round, kind) in (0..).zip(KINDS.into_iter().cycle()) {
        if !nemesis.has_time_left() {
            break;
        }
        let name = format!("{kind:?}:{round}");
        let recording = recording(&cluster, kind, &name, true);
        let options = WorkloadOptions { queues: Some(kind), ..options };
        let history =
            record(&mut cluster, &recording, &[1, 2, 3, 1, 2, 3], round, options, |cluster| {
                recording.wait_for_replies(30);
                nemesis.inject_faults(cluster);
                nemesis.heal(cluster);
                recording.wait_for_replies(30);
                recording.stop();
            });
        println!("{name}: {} calls, {} unknown", history.len(), count_unknown(&history));
        assert_linearizable(&name, &history);
    }
}
