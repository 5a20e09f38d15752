//! The decisions to split and merge partitions, and to move a leader to the node that its clients
//! use.
//!
//! Every five seconds, each node reports the CPU usage of its threads and a sample of its clients'
//! requests. A sample has the lowest and the highest slot of one request. The samples thus show
//! where a boundary would divide the load, and how many requests would have to cross it.
//!
//! The thresholds for a split and for the opposite merge are far apart, so that a steady or daily
//! load does not alternate between them:
//!
//! - **CPU.** A partition may split if its thread stays at or above `cpu_percent` for 15 s.
//!   Neighbours may merge if their peaks, over 25 hours by default, add up to at most half of that.
//! - **Requests across partitions.** A split for CPU needs a boundary that at most 12% of the
//!   requests would cross. Partitions may merge if at least 30% span partitions for the duration
//!   `merge_after`.
//! - **Size of the tables.** Tables that share partitions are spread over all nodes once they
//!   exceed `spread_above` in total, if there are more nodes than replicas per partition. Size
//!   limits their merges until they shrink to half of that.
//! - **Size of a partition.** Spreading sets a target size. A partition splits at 1.5 times the
//!   target, and a merged one may have at most 2/3 of it.
//!
//! Merges use the peak CPU usage because a cluster that is temporarily slow looks idle, and merging
//! would slow it down further.

#[cfg(test)]
mod tests;

use super::repartition::{self, PARTS_MAX};
use super::survey::{PartitionSurvey, SURVEY_INTERVAL_MS, Survey};
use super::{ClusterMap, Member, MemberState};
use quorate_base::ids::{NodeId, PartitionId};
use quorate_base::slots::SlotRange;
use std::collections::{BTreeMap, BTreeSet};

/// The number of equal parts that [`PartitionSurvey::quantiles`] delimit.
pub const QUANTILES: usize = 256;

/// The share of requests across partitions from which they cost more than the partitions gain.
pub const COSTLY_SHARE: f64 = 0.3;

/// The number of consecutive surveys that must agree before a partition splits or a leader moves.
const AGREEING_SURVEYS: u32 = 3;

/// The work of a request across two partitions for each of them, relative to a request in one
/// partition.
const SPANNING_COST: f64 = 3.0;

/// The largest share of a partition's work that its busier child may keep.
const REMAINING_WORK_MAX: f64 = 0.8;

/// The most load that an exchange of leaders may give a node, relative to the mean. The planner
/// allows 1.25.
const NODE_LOAD_MAX: f64 = 1.2;

/// The requests per second below which samples decide nothing.
const RATE_MIN: f64 = 20.0;

/// The number of replicas per node of a spread table. One replica more or less is then 6% of a
/// node's data.
const REPLICAS_PER_NODE: u64 = 16;

/// The window of the peak load, as a multiple of `merge_after`. By default it exceeds a day.
const PEAK_WINDOWS: u64 = 300;

/// The number of times that the windows double for tables that split again after a merge, as under
/// a weekly load.
const BACKOFF_MAX: u32 = 3;

/// The shortest time between two moves of one leader to its clients, in ms.
const LEADER_DWELL_MS: u64 = 60_000;

/// A value that must recur in consecutive surveys before it counts.
#[derive(Debug, Default)]
struct Streak<T>(T, u32);

impl<T: Copy + PartialEq> Streak<T> {
    /// Records a survey's value, and returns it once enough surveys agree.
    fn confirm(&mut self, value: T) -> Option<T> {
        *self = Streak(value, if self.0 == value { self.1.saturating_add(1) } else { 1 });
        (self.1 >= AGREEING_SURVEYS).then_some(value)
    }
}

#[derive(Debug, Default)]
struct PartitionHistory {
    is_thread_busy: Streak<bool>,
    is_saturated: Streak<bool>,
    /// The node whose clients send most of the requests.
    origin: Streak<Option<NodeId>>,
    leader_stays_until_ms: u64,
    /// The observed time in ms and the highest CPU usage of the current window, and that usage in
    /// the last full one.
    window_ms: u64,
    peak: u8,
    last_peak: Option<u8>,
}

#[derive(Debug, Default)]
struct RangeHistory {
    /// The time in ms for which requests across partitions have been costly. Idle time does not
    /// count.
    costly_ms: u64,
    has_merged: bool,
    backoff: u32,
}

/// The measurements of one partition in one survey.
struct PartitionLoad<'a> {
    id: PartitionId,
    slots: SlotRange,
    bytes: u64,
    leader: Option<&'a PartitionSurvey>,
    /// The node, the slots and the rate per second of the requests whose lowest slot is in the
    /// partition.
    requests: Vec<(NodeId, SlotRange, f64)>,
}

impl PartitionLoad<'_> {
    fn rate(&self) -> f64 {
        self.rate_of(|_| true)
    }

    fn rate_of(&self, is_counted: impl Fn(SlotRange) -> bool) -> f64 {
        self.requests.iter().filter(|(_, slots, _)| is_counted(*slots)).map(|(.., rate)| rate).sum()
    }

    /// Returns a boundary that would relieve the thread. The middle wins if it is nearly ideal,
    /// because the median of a few samples is imprecise, and uniform keys should get equal
    /// partitions.
    fn cut_for_load(&self) -> Option<u16> {
        let (total, mut sum) = (self.rate(), 0.0);
        let work = |cut: u16| {
            let (low, high) =
                (self.rate_of(|one| one.last < cut), self.rate_of(|one| one.first >= cut));
            (low.max(high) + SPANNING_COST * (total - low - high)) / total
        };
        let mut sorted = self.requests.clone();
        sorted.sort_by_key(|(_, slots, _)| *slots);
        let (_, median, _) = sorted.into_iter().find(|(.., rate)| {
            sum += rate;
            2.0 * sum >= total
        })?;
        let middle = Some(self.slots.middle()).filter(|middle| work(*middle) <= 0.7);
        let cuts = [median.first, median.first.saturating_add(1)].into_iter();
        middle.or(cuts
            .filter(|cut| work(*cut) <= REMAINING_WORK_MAX)
            .min_by(|a, b| work(*a).total_cmp(&work(*b))))
    }
}

/// The measurements of one range of the schema in one survey.
struct RangeLoad<'a> {
    range: usize,
    /// The partitions, in order of slot.
    partitions: Vec<PartitionLoad<'a>>,
    bytes: u64,
    rate: f64,
    spanning_share: f64,
    /// The size that each partition should have, unless one set of nodes should hold all of them.
    target_bytes: Option<u64>,
    /// Whether the tables exceed `spread_above`. They have a target from half of that size on.
    must_spread: bool,
}

impl<'a> RangeLoad<'a> {
    fn new(map: &ClusterMap, range: usize, surveys: &'a BTreeMap<NodeId, Survey>) -> RangeLoad<'a> {
        let led: BTreeMap<_, _> =
            surveys.values().flat_map(|one| &one.led).map(|one| (one.partition, one)).collect();
        let load = |(id, slots)| PartitionLoad {
            id,
            slots,
            bytes: map.placement.assignments[&id].bytes,
            leader: led.get(&id).copied(),
            requests: Vec::new(),
        };
        let (mut partitions, tables) = (
            Vec::from_iter(map.schema.slots_of(range).into_iter().map(load)),
            map.schema.tables_of(range),
        );
        for (node, survey) in surveys {
            for sample in survey.requests.iter().filter(|sample| tables.contains(sample.table)) {
                let at =
                    partitions.partition_point(|one| one.slots.first <= sample.slots.first) - 1;
                partitions[at].requests.push((
                    *node,
                    sample.slots,
                    f64::from(sample.per_minute) / 60.0,
                ));
            }
        }
        let rate: f64 = partitions.iter().map(PartitionLoad::rate).sum();
        let spanning: f64 =
            partitions.iter().map(|one| one.rate_of(|slots| slots.last > one.slots.last)).sum();
        let bytes = partitions.iter().map(|one| one.bytes).fold(0, u64::saturating_add);
        let holders = || map.members.values().filter(|member| member.may_hold());
        let limit = map
            .splits
            .spread_above
            .bytes(holders().map(Member::bytes_max).min().unwrap_or(0).min(1 << 50));
        let (nodes, replicas) = (holders().count() as u64, u64::from(map.classes[range].replicas));
        let target = || {
            (bytes / (nodes * REPLICAS_PER_NODE) * replicas).max(limit / PARTS_MAX as u64).max(1)
        };
        let target_bytes = (nodes > replicas && bytes > limit / 2).then(target);
        RangeLoad {
            range,
            partitions,
            bytes,
            rate,
            spanning_share: spanning / rate.max(1.0),
            target_bytes,
            must_spread: bytes > limit,
        }
    }
}

/// The requests per second that the leaders of one range execute on each thread of each node.
struct ThreadLoads<'a> {
    rates: BTreeMap<NodeId, Vec<f64>>,
    node_rate_max: f64,
    surveys: &'a BTreeMap<NodeId, Survey>,
}

impl<'a> ThreadLoads<'a> {
    fn new(map: &ClusterMap, load: &RangeLoad, surveys: &'a BTreeMap<NodeId, Survey>) -> Self {
        let rates =
            surveys.iter().map(|(node, one)| (*node, vec![0.0; one.threads.len()])).collect();
        let mut loads = ThreadLoads {
            rates,
            node_rate_max: NODE_LOAD_MAX * load.rate / surveys.len() as f64,
            surveys,
        };
        for one in &load.partitions {
            if let Some(thread) = loads.thread(map, one.id, one.id) {
                loads.add(thread, one.rate());
            }
        }
        loads
    }

    /// Returns the thread of partition `id` on the preferred leader of partition `of`, if it has a
    /// replica there.
    fn thread(
        &self,
        map: &ClusterMap,
        id: PartitionId,
        of: PartitionId,
    ) -> Option<(NodeId, usize)> {
        let node =
            map.placement.preferred(of).filter(|node| map.placement.replicas(id).contains(node))?;
        Some((
            node,
            usize::from(map.schema.extent(id)?.thread).checked_rem(self.rates.get(&node)?.len())?,
        ))
    }

    fn add(&mut self, (node, thread): (NodeId, usize), rate: f64) {
        self.rates.entry(node).and_modify(|rates| rates[thread] += rate);
    }

    /// Counts each partition at the other's leader, if all threads involved are then clearly below
    /// that of `hot`.
    fn try_exchange(
        &mut self,
        map: &ClusterMap,
        hot: &PartitionLoad,
        other: &PartitionLoad,
    ) -> Option<()> {
        let thread = |one: &PartitionLoad, of: &PartitionLoad| self.thread(map, one.id, of.id);
        let (to, back) = (thread(hot, other)?, thread(other, hot)?);
        let (from, vacated) = (thread(hot, hot)?, thread(other, other)?);
        let (moved, returned) = (hot.rate(), other.rate());
        let rate = |(node, at): (NodeId, usize)| self.rates[&node][at];
        let percent = |(node, at): (NodeId, usize)| f64::from(self.surveys[&node].threads[at]);
        let (gainer, gain) =
            (if moved > returned { to.0 } else { from.0 }, (moved - returned).abs());
        let helps = [rate(from) - moved, rate(to) + moved, rate(back) + returned]
            .iter()
            .all(|after| *after <= REMAINING_WORK_MAX * rate(from))
            && percent(to).max(percent(back)) <= REMAINING_WORK_MAX * percent(from)
            && self.rates[&gainer].iter().sum::<f64>() + gain <= self.node_rate_max;
        let changes = [(from, -moved), (to, moved), (vacated, -returned), (back, returned)];
        helps.then(|| changes.into_iter().for_each(|(thread, rate)| self.add(thread, rate)))
    }
}

/// A split or merge that a survey calls for: its parents, its cuts and its reason.
type Proposal = (Vec<PartitionId>, Vec<u16>, String);

/// The controller's memory of earlier surveys. A successor starts without it, and so only waits
/// longer.
#[derive(Debug, Default)]
pub(super) struct Sizer {
    partitions: BTreeMap<PartitionId, PartitionHistory>,
    ranges: BTreeMap<usize, RangeHistory>,
    busiest: Streak<Option<PartitionId>>,
    /// The partitions that are too large, whose quantiles the next survey must report.
    pub(super) oversized: Vec<PartitionId>,
}

/// Returns the ranges whose partitions or leaders follow the load.
pub(super) fn surveyed_ranges(map: &ClusterMap) -> impl Iterator<Item = usize> {
    let elastic =
        map.schema.classes().filter(|(_, class)| class.is_elastic()).map(|(range, _)| range);
    elastic.filter(|range| {
        !map.schema.tables_of(*range).is_empty()
            && map.schema.fixed_count(*range).is_none_or(|count| count == 1)
    })
}

impl Sizer {
    /// Applies the conclusions of a survey to `map`, which must have the current sizes. Starts
    /// splits and merges only if it `may_begin` them.
    pub(super) fn decide(
        &mut self,
        map: &mut ClusterMap,
        surveys: &BTreeMap<NodeId, Survey>,
        may_begin: bool,
        now_ms: u64,
    ) {
        self.partitions.retain(|id, _| map.is_serving(*id));
        self.oversized.clear();
        let loads: Vec<RangeLoad> =
            surveyed_ranges(map).map(|range| RangeLoad::new(map, range, surveys)).collect();
        self.choose_busiest(map, &loads, surveys);
        let threads: Vec<u8> = surveys.values().flat_map(|one| &one.threads).copied().collect();
        let reachable: BTreeSet<NodeId> = surveys.keys().copied().collect();
        for load in &loads {
            for one in &load.partitions {
                if load.partitions.len() == 1 || map.busiest == Some(one.id) {
                    self.follow_clients(map, one, now_ms);
                }
            }
            if map.schema.fixed_count(load.range).is_some() {
                continue;
            }
            self.exchange_leaders(map, load, surveys, now_ms);
            let proposals = [
                self.splits_for_size(load),
                self.splits_for_load(map, load, &threads),
                self.merges(map, load),
            ];
            for (parents, cuts, reason) in proposals.into_iter().flatten().filter(|_| may_begin) {
                if repartition::begin(map, map.revision, parents, &cuts, &reason, &reachable)
                    .is_ok()
                {
                    let history = self.ranges.entry(load.range).or_default();
                    let undoes_merge = std::mem::replace(&mut history.has_merged, cuts.is_empty())
                        && !cuts.is_empty();
                    history.backoff = BACKOFF_MAX.min(history.backoff + u32::from(undoes_merge));
                }
            }
        }
    }

    /// A partition becomes the busiest one with two thirds of all requests, and stays so with half
    /// of them.
    fn choose_busiest(
        &mut self,
        map: &mut ClusterMap,
        loads: &[RangeLoad],
        surveys: &BTreeMap<NodeId, Survey>,
    ) {
        let total: f64 = surveys
            .values()
            .flat_map(|one| &one.requests)
            .map(|one| f64::from(one.per_minute) / 60.0)
            .sum();
        let needed = |id| total * if map.busiest == Some(id) { 0.5 } else { 2.0 / 3.0 };
        let busiest =
            loads.iter().flat_map(|load| &load.partitions).find(|one| one.rate() >= needed(one.id));
        if total >= RATE_MIN
            && let Some(busiest) = self.busiest.confirm(busiest.map(|one| one.id))
        {
            map.busiest = busiest;
        }
    }

    /// Prefers the replica whose node receives two thirds of a partition's requests.
    fn follow_clients(&mut self, map: &mut ClusterMap, load: &PartitionLoad, now_ms: u64) {
        let share = |node| {
            load.requests.iter().filter(|one| one.0 == node).map(|one| one.2).sum::<f64>()
                / load.rate()
        };
        let is_origin = |node: &NodeId| {
            load.rate() >= RATE_MIN
                && share(*node) >= 2.0 / 3.0
                && map.members[node].state == MemberState::Active
        };
        let (id, history) = (load.id, self.partitions.entry(load.id).or_default());
        let origin = history
            .origin
            .confirm(map.placement.replicas(id).iter().copied().find(is_origin))
            .flatten();
        if let Some(node) = origin.filter(|_| {
            origin != map.placement.preferred(id) && now_ms >= history.leader_stays_until_ms
        }) {
            self.move_leader(map, id, node, now_ms);
            let percent = 100.0 * share(node);
            let reason = format!("{percent:.0}% of its requests arrive there");
            map.note(
                map.revision,
                format!(
                    "Chose node {node} as the preferred leader of partition {id} because {reason}."
                ),
            );
        }
    }

    /// Relieves the saturated threads that lead several busy partitions.
    ///
    /// The planner balances nodes, and ignores their threads. Suppose that node A leads the busy
    /// partitions 1 and 9 on thread 1, and node B leads partition 2 on thread 2. If the other
    /// thread of each node has room, B takes over partition 9, and A takes over partition 2.
    ///
    /// Each node keeps its number of leaders and stays near the mean load, so the planner does not
    /// undo the exchange.
    fn exchange_leaders(
        &mut self,
        map: &mut ClusterMap,
        load: &RangeLoad,
        surveys: &BTreeMap<NodeId, Survey>,
        now_ms: u64,
    ) {
        let mut loads = ThreadLoads::new(map, load, surveys);
        for one in &load.partitions {
            let percent = one.leader.map_or(0, |leader| leader.thread_percent);
            let streak = &mut self.partitions.entry(one.id).or_default().is_thread_busy;
            let is_busy =
                streak.confirm(percent >= map.splits.cpu_percent && one.rate() >= RATE_MIN);
            let may_move = |one: &&PartitionLoad| {
                map.busiest != Some(one.id)
                    && self
                        .partitions
                        .get(&one.id)
                        .is_some_and(|history| now_ms >= history.leader_stays_until_ms)
            };
            if is_busy != Some(true) || !may_move(&one) {
                continue;
            }
            let Some(other) = load
                .partitions
                .iter()
                .filter(may_move)
                .find(|other| loads.try_exchange(map, one, other).is_some())
            else {
                continue;
            };
            let (id, partner) = (one.id, other.id);
            for (id, node) in
                [(id, partner), (partner, id)].map(|(id, of)| (id, map.placement.replicas(of)[0]))
            {
                self.move_leader(map, id, node, now_ms);
            }
            let reason = format!("{id} shared a thread that was {percent}% busy");
            let change =
                format!("Exchanged the preferred leaders of partitions {id} and {partner}");
            map.note(map.revision, format!("{change} because {reason}."));
        }
    }

    fn move_leader(&mut self, map: &mut ClusterMap, id: PartitionId, node: NodeId, now_ms: u64) {
        self.partitions.entry(id).or_default().leader_stays_until_ms = now_ms + LEADER_DWELL_MS;
        map.placement
            .assignments
            .entry(id)
            .and_modify(|one| one.replicas.sort_by_key(|other| *other != node));
    }

    fn splits_for_size(&mut self, load: &RangeLoad) -> Vec<Proposal> {
        let Some(target) = load.target_bytes.filter(|_| load.must_spread) else {
            return Vec::new();
        };
        let mut proposals = Vec::new();
        for one in load.partitions.iter().filter(|one| one.slots.count() > 1) {
            let parts =
                (one.bytes.saturating_add(target / 2) / target).min(PARTS_MAX as u64) as usize;
            self.oversized.extend((parts > 1).then_some(one.id));
            let cut =
                |part: usize| one.leader?.quantiles.get(part * QUANTILES / parts - 1).copied();
            let cuts: Vec<u16> = (1..parts).filter_map(cut).collect();
            let reason = || {
                format!(
                    "its tables have {} MiB, which should be spread over all nodes",
                    load.bytes >> 20
                )
            };
            proposals.extend((!cuts.is_empty()).then(|| (vec![one.id], cuts, reason())));
        }
        proposals
    }

    fn splits_for_load(
        &mut self,
        map: &ClusterMap,
        load: &RangeLoad,
        threads: &[u8],
    ) -> Vec<Proposal> {
        let mean = threads.iter().copied().map(f64::from).sum::<f64>() / threads.len() as f64;
        let all: f64 =
            load.partitions.iter().filter_map(|one| Some(f64::from(one.leader?.own_percent))).sum();
        let would_merge_again =
            load.target_bytes.is_none() && load.spanning_share >= COSTLY_SHARE / 2.0;
        let split = |one: &PartitionLoad| {
            let &PartitionSurvey { thread_percent, own_percent, .. } = one.leader?;
            let share = (f64::from(own_percent) / all).max(one.rate() / load.rate);
            // A split needs other threads to take the work, and must not create more busy
            // partitions than threads.
            let is_saturated = thread_percent >= map.splits.cpu_percent
                && own_percent >= thread_percent / 3
                && mean <= REMAINING_WORK_MAX * f64::from(thread_percent)
                && share * threads.len() as f64 >= 2.0
                && one.rate() >= RATE_MIN;
            let cut = (is_saturated && !would_merge_again).then(|| one.cut_for_load()).flatten();
            self.partitions.entry(one.id).or_default().is_saturated.confirm(cut.is_some())?;
            Some((
                vec![one.id],
                vec![cut?],
                format!("its thread is {thread_percent}% busy, and a split would share that work"),
            ))
        };
        load.partitions.iter().filter_map(split).collect()
    }

    fn merges(&mut self, map: &ClusterMap, load: &RangeLoad) -> Vec<Proposal> {
        let history = self.ranges.entry(load.range).or_default();
        let window_ms = map.splits.merge_after_ms << history.backoff;
        let busy: f64 = load
            .partitions
            .iter()
            .map(|one| one.leader.map_or(f64::INFINITY, |one| one.own_percent.into()))
            .sum();
        let fits_one_thread =
            busy <= 100.0 * (1.0 + load.spanning_share * (2.0 * SPANNING_COST - 1.0));
        if load.rate >= RATE_MIN {
            let is_costly = load.spanning_share >= COSTLY_SHARE
                && fits_one_thread
                && load.target_bytes.is_none();
            history.costly_ms = if is_costly { history.costly_ms + SURVEY_INTERVAL_MS } else { 0 };
            if history.costly_ms >= window_ms {
                let reason =
                    format!("{:.0}% of the requests span partitions", 100.0 * load.spanning_share);
                let merge = |run: &[PartitionLoad]| {
                    (run.iter().map(|one| one.id).collect(), Vec::new(), reason.clone())
                };
                return load.partitions.chunks(PARTS_MAX).map(merge).collect();
            }
        }
        self.idle_merges(map, load, window_ms * PEAK_WINDOWS)
    }

    /// Merges adjacent partitions that would be small together, and far from saturated even at
    /// their peaks.
    fn idle_merges(&mut self, map: &ClusterMap, load: &RangeLoad, window_ms: u64) -> Vec<Proposal> {
        let mut runs: Vec<(Vec<PartitionId>, u64, u32)> = Vec::new();
        for one in &load.partitions {
            let history = self.partitions.entry(one.id).or_default();
            if let Some(leader) = one.leader {
                (history.peak, history.window_ms) =
                    (history.peak.max(leader.own_percent), history.window_ms + SURVEY_INTERVAL_MS);
            }
            if history.window_ms >= window_ms {
                (history.last_peak, history.peak, history.window_ms) = (Some(history.peak), 0, 0);
            }
            let peak = u32::from(history.last_peak.unwrap_or(u8::MAX).max(history.peak));
            let fits = |(ids, bytes, peaks): &&mut (Vec<_>, u64, u32)| {
                ids.len() < PARTS_MAX
                    && 2 * (peaks + peak) <= map.splits.cpu_percent.into()
                    && load
                        .target_bytes
                        .is_none_or(|target| bytes.saturating_add(one.bytes) <= target / 3 * 2)
            };
            match runs.last_mut().filter(fits) {
                Some((ids, bytes, peaks)) => {
                    ids.push(one.id);
                    (*bytes, *peaks) = (bytes.saturating_add(one.bytes), *peaks + peak);
                }
                None => runs.push((vec![one.id], one.bytes, peak)),
            }
        }
        let reason = |peaks| {
            format!(
                "together they have used at most {peaks}% of a thread for {} minutes",
                window_ms / 60_000
            )
        };
        runs.into_iter()
            .filter(|(ids, ..)| ids.len() > 1)
            .map(|(ids, _, peaks)| (ids, Vec::new(), reason(peaks)))
            .collect()
    }
}
