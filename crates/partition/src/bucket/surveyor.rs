//! A worker thread's CPU usage between two [surveys](quorate_cluster::map::sizing), by partition.

use super::Bucket;
use crate::partition::Partition;
use quorate_base::ids::PartitionId;
use quorate_batch::machine::StateMachine;
use quorate_cluster::map::sizing::QUANTILES;
use quorate_cluster::map::survey::{PartitionSurvey, Survey};
use std::collections::BTreeMap;

/// The assumed operations per millisecond of CPU time, where the platform does not measure it.
const OPERATIONS_PER_MS: u64 = 50;

/// The readings of the previous survey.
#[derive(Debug, Default)]
pub struct Surveyor {
    operations: BTreeMap<PartitionId, u64>,
    cpu_ms: u64,
    mono: u64,
}

impl Surveyor {
    /// Returns the thread's part of a survey, without its requests. `cpu_ms` is the thread's total
    /// CPU time. Only the `oversized` partitions report their quantiles, which take a few
    /// milliseconds.
    pub fn survey<M: StateMachine>(
        &mut self,
        bucket: &Bucket<M>,
        oversized: &[PartitionId],
        cpu_ms: Option<u64>,
        mono: u64,
    ) -> Survey {
        let operations = bucket.partitions().map(|one| (one.id(), one.operations())).collect();
        let earlier =
            std::mem::replace(self, Surveyor { operations, cpu_ms: cpu_ms.unwrap_or(0), mono });
        let recent = |one: &Partition<M>| {
            one.operations().saturating_sub(earlier.operations.get(&one.id()).copied().unwrap_or(0))
        };
        let all: u64 = bucket.partitions().map(recent).sum();
        let busy_ms =
            cpu_ms.map_or(all / OPERATIONS_PER_MS, |ms| ms.saturating_sub(earlier.cpu_ms));
        let percent = (100 * busy_ms / mono.saturating_sub(earlier.mono).max(1)).min(100);
        let describe = |one: &Partition<M>| PartitionSurvey {
            partition: one.id(),
            thread_percent: percent as u8,
            own_percent: (percent * recent(one) / all.max(1)) as u8,
            quantiles: if oversized.contains(&one.id()) {
                one.replica().tables().keyspace.quantiles(QUANTILES)
            } else {
                Vec::new()
            },
        };
        let led = bucket.partitions().filter(|one| one.is_led_here() && one.pipeline().is_some());
        Survey {
            threads: vec![percent as u8],
            led: led.map(describe).collect(),
            requests: Vec::new(),
        }
    }
}
