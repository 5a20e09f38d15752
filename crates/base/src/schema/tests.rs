use super::*;
use crate::class::Durability;

const DEFAULT: Class = Class { mode: TableMode::Strong, replicas: 3, durability: Durability::Sync };
const EVENTUAL: Class = Class { mode: TableMode::Eventual { copy: 0 }, replicas: 2, ..DEFAULT };
const FIVE: Class = Class { replicas: 5, ..DEFAULT };

fn table(index: u8) -> TableIndex {
    TableIndex::new(index).unwrap()
}

/// Returns the definitions of all tables, which have the default class unless they are listed.
fn tables(classes: &[(usize, Class)]) -> Vec<(Class, TableOptions)> {
    let options = TableOptions::default();
    let mut all = vec![(DEFAULT, options); TABLES];
    classes.iter().for_each(|(index, class)| all[*index].0 = *class);
    all
}

fn change(schema: &Schema, classes: &[(usize, Class)], occupied: &[u8]) -> Schema {
    let next = schema.changed(&tables(classes), occupied.iter().copied().map(table).collect());
    let next = next.unwrap();
    assert!(next.is_valid() && next.extends(schema));
    assert!(TableIndex::all().map(|one| next.definition(one)).eq(tables(classes)));
    next
}

#[test]
fn added_class_follows_the_virtual_ranges() {
    let first = Schema::new(Some(12), &tables(&[(1, EVENTUAL)]));
    let next = change(&first, &[(1, EVENTUAL), (2, Class::IN_MEMORY)], &[1]);
    assert_eq!(next.virtual_partitions(), first.virtual_partitions());
    assert_eq!(next.virtual_partitions()[1].id, PartitionId(37));
    assert_eq!(next.virtual_partitions()[1].copies, [13, 25].map(PartitionId));
    assert_eq!([1, 2].map(|index| next.addressed_range(table(index))), [3, 4]);
    assert_eq!((first.stored_ranges(), next.stored_ranges()), (3, 5));
    assert!(!first.extends(&next));
}

#[test]
fn occupied_table_keeps_its_partitions_and_the_empty_ones_leave() {
    let first = Schema::new(Some(12), &tables(&[]));
    let next = change(&first, &[(0, FIVE), (3, FIVE)], &[3]);
    assert_eq!([0, 1, 3].map(|index| next.class_of_table(table(index))), [0, 1, 0]);
}

#[test]
fn occupied_table_cannot_leave_its_partitions() {
    let (first, occupied) = (Schema::new(Some(12), &tables(&[])), [table(3)].into_iter().collect());
    let error = |classes| first.changed(&tables(classes), occupied).unwrap_err();
    assert_eq!(error(&[(3, FIVE)]), SchemaConflict::SharesClass(table(0), table(3)));
    assert_eq!(error(&[(3, EVENTUAL)]), SchemaConflict::NeedsOtherClass(table(3)));
    assert_eq!(error(&[(0, Class::IN_MEMORY)]), SchemaConflict::NeedsOtherClass(table(0)));
}

#[test]
fn unused_class_is_reused_unless_its_conflict_rules_differ() {
    let mut schema = Schema::new(Some(12), &tables(&[]));
    for classes in [&[(1, EVENTUAL), (2, Class::IN_MEMORY)][..], &[]].repeat(3) {
        schema = change(&schema, classes, &[]);
    }
    assert_eq!(schema.range_count(), 5);
    assert_eq!(change(&schema, &[(7, Class::IN_MEMORY)], &[]).range_count(), 5);
    assert_eq!(change(&schema, &[(7, EVENTUAL)], &[]).range_count(), 8);
}

#[test]
fn inconsistent_schemas_are_invalid() {
    let damages: [fn(&mut Schema); 6] = [
        |schema| schema.partitions = Some(0),
        |schema| drop(schema.ranges.pop()),
        |schema| drop(schema.ranges.remove(1)),
        |schema| schema.tables[0].0 = 3,
        |schema| schema.tables[1].1.write = 3,
        |schema| schema.tables[1].0 = 2,
    ];
    for (index, damage) in damages.into_iter().enumerate() {
        let mut schema = Schema::new(Some(12), &tables(&[(1, EVENTUAL)]));
        damage(&mut schema);
        assert!(!schema.is_valid(), "{index}");
    }
}

#[test]
fn repeated_virtual_range_and_unusable_names_are_invalid() {
    let valid = Schema::new(Some(12), &tables(&[(1, EVENTUAL)]));
    let mut repeated = valid.clone();
    repeated.ranges.extend(valid.ranges.last().cloned());
    assert!(valid.is_valid() && !repeated.is_valid());
    for (names, is_valid) in
        [(["a", "b"], true), (["a", "a"], false), (["a", ""], false), (["a", "b\r\n"], false)]
    {
        let mut named = valid.clone();
        for ((_, options), name) in named.tables.iter_mut().zip(names) {
            options.name = Some(name.into());
        }
        assert_eq!(named.is_valid(), is_valid, "{names:?}");
    }
}
