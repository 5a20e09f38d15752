#[path = "model.rs"]
mod model;

use self::model::{DAY, Demand, SizingModel, uniform};
use crate::{map, placement, version};
use quorate_base::slots::{SLOTS, SlotRange};

/// Runs the model for some seconds, and returns the number of partitions.
fn run(model: &mut SizingModel, seconds: u64, demand: impl Fn(&SizingModel) -> Demand) -> usize {
    for _ in 0..seconds {
        let action = model.decide();
        model.act(action, &demand(model));
    }
    model.map.schema.ids_of(0).len()
}

#[test]
fn saturated_partition_splits_until_its_threads_have_room() {
    assert_eq!(run(&mut SizingModel::new(3, 0), DAY, |_| uniform(256, SLOTS, 70.0)), 1);
    assert_eq!(run(&mut SizingModel::new(3, 0), DAY, |_| uniform(256, SLOTS, 500.0)), 8);
}

#[test]
fn busy_leaders_get_a_thread_each() {
    let mut model = SizingModel::new(3, 0);
    assert_eq!(run(&mut model, 120, |_| uniform(256, SLOTS, 1_000.0)), 16);
    let map = &model.map;
    let thread = |id| (map.placement.preferred(id), map.schema.extent(id).unwrap().thread % 8);
    assert_eq!(std::collections::BTreeSet::from_iter(map.schema.ids_of(0).map(thread)).len(), 16);
}

#[test]
fn load_that_a_split_cannot_divide_splits_nothing() {
    let hot_slot = [uniform(1, SLOTS, 95.0), uniform(64, SLOTS, 5.0)].concat();
    let transactions = [vec![(SlotRange::ALL, 30.0)], uniform(64, SLOTS, 70.0)].concat();
    for demand in [hot_slot, transactions] {
        let mut model = SizingModel::new(3, 0);
        run(&mut model, DAY, |_| demand.clone());
        assert_eq!(model.changes, 0);
    }
}

#[test]
fn only_a_large_table_spreads_and_it_merges_once_it_is_small() {
    let mut model = SizingModel::new(9, 60 << 30);
    assert_eq!(run(&mut model, DAY, |_| Vec::new()), 1);
    model.bytes = 100 << 30;
    assert_eq!(run(&mut model, 3 * DAY, |_| Vec::new()), 48);
    model.bytes = 1 << 30;
    assert_eq!(run(&mut model, 3 * DAY, |_| Vec::new()), 1);
}

#[test]
fn slowdown_merges_nothing_until_the_peak_is_a_day_old() {
    let mut model = SizingModel::new(3, 0);
    assert_eq!(run(&mut model, DAY, |_| uniform(256, SLOTS, 250.0)), 4);
    assert_eq!(run(&mut model, DAY, |_| uniform(256, SLOTS, 5.0)), 4);
    assert_eq!(run(&mut model, 4 * DAY, |_| uniform(256, SLOTS, 5.0)), 1);
}

#[test]
#[ignore = "slow: run .ci/extended exhaustive"]
fn large_cluster_converges_under_a_daily_cycle() {
    let mut model = SizingModel::new(200, 0);
    for gib in (0..=10 << 10).step_by(64) {
        model.bytes = gib << 30;
        run(&mut model, 10, SizingModel::daily_demand);
    }
    run(&mut model, 4 * DAY, SizingModel::daily_demand);
    let before = model.map.clone();
    run(&mut model, 4 * DAY, SizingModel::daily_demand);
    assert_eq!((&model.map.decisions, model.map.revision), (&before.decisions, before.revision));
    let (partitions, mean) = (model.map.schema.slots_of(0), SLOTS * 3 / 200);
    for node in model.map.members.keys() {
        let held = partitions.iter().filter(|(id, _)| model.map.placement.holds(*id, *node));
        let slots: u16 = held.map(|(_, slots)| slots.count()).sum();
        assert!(
            slots.abs_diff(mean) <= mean.div_ceil(10),
            "node {node} has {slots} slots, not {mean}"
        );
    }
}
