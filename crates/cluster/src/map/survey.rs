//! The measurements that each node takes for the decisions on splits and merges.

use quorate_base::ids::{PartitionId, TableIndex};
use quorate_base::slots::SlotRange;
use serde::{Deserialize, Serialize};
use std::collections::VecDeque;

/// The most samples that one worker thread retains. They measure a share of 10% to within 2%.
const SAMPLES_MAX: usize = 256;

/// A node's measurements since the previous survey.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// The CPU usage of each worker thread, in percent.
    pub threads: Vec<u8>,
    /// The partitions that the node leads.
    pub led: Vec<PartitionSurvey>,
    /// A sample of the requests of the node's own clients.
    pub requests: Vec<RequestSample>,
}

/// A leader's measurements of its partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionSurvey {
    /// The partition.
    pub partition: PartitionId,
    /// The CPU usage of the partition's thread, in percent.
    pub thread_percent: u8,
    /// The partition's part of that usage, in proportion to its operations.
    pub own_percent: u8,
    /// The slots that divide the partition's bytes into [`QUANTILES`](super::sizing::QUANTILES)
    /// equal parts, if the survey asked for them.
    pub quantiles: Vec<u16>,
}

/// One command, transaction or script call, which stands for several.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestSample {
    /// The table of the first key.
    pub table: TableIndex,
    /// The lowest and the highest slot of the keys.
    pub slots: SlotRange,
    /// The number of requests per minute that the sample stands for.
    pub per_minute: u32,
}

/// The latest sampled requests of one worker thread, from at most one interval between surveys.
#[derive(Debug, Default)]
pub struct RequestSampler {
    /// Each sample's time in ms, table, slots, and the number of requests that it stands for.
    samples: VecDeque<(u64, TableIndex, SlotRange, u32)>,
    now_ms: u64,
    period: u32,
}

impl RequestSampler {
    /// Advances the time. From now on, one of `period` requests is sampled.
    pub fn advance(&mut self, elapsed_ms: u64, period: u32) {
        (self.now_ms, self.period) = (self.now_ms + elapsed_ms, period);
        self.samples.retain(|(at_ms, ..)| at_ms + SURVEY_INTERVAL_MS > self.now_ms);
    }

    /// Records a request whose keys span these slots.
    pub fn record(&mut self, table: TableIndex, slots: SlotRange) {
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back((self.now_ms, table, slots, self.period.max(1)));
    }

    /// Returns the samples with their rates.
    pub fn samples(&self) -> Vec<RequestSample> {
        let oldest = self.samples.front().filter(|_| self.samples.len() == SAMPLES_MAX);
        let covered_ms =
            oldest.map_or(SURVEY_INTERVAL_MS, |(at_ms, ..)| (self.now_ms - at_ms).max(50));
        let sample = |&(_, table, slots, period): &(_, _, _, u32)| RequestSample {
            table,
            slots,
            per_minute: (u64::from(period) * 60_000 / covered_ms).try_into().unwrap_or(u32::MAX),
        };
        self.samples.iter().map(sample).collect()
    }
}

/// The time between two surveys, in ms.
pub const SURVEY_INTERVAL_MS: u64 = 5_000;
