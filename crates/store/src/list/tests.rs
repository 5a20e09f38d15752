//! Tests of packed and large lists, stored in tables, against a simple model.

use super::*;
use crate::tables::{Access, KeyHasher, KeyRef, Tables};
use proptest::collection::vec;
use proptest::prelude::*;
use quorate_base::ids::{Millis, TableIndex};
use std::collections::VecDeque;

const KEY: &[u8] = b"list";

fn tables() -> Tables {
    let mut tables = Tables::new(KeyHasher::new(7));
    tables.begin(Millis(1), Access::Write);
    tables
}

fn key(tables: &Tables) -> KeyRef<'static> {
    KeyRef { table: TableIndex::default(), hash: tables.hasher().hash(KEY), name: KEY }
}

fn element(number: u16) -> Vec<u8> {
    match number % 8 {
        0..6 => number.to_string().into_bytes(),
        6 => vec![b'a'; usize::from(number) % 100],
        _ => vec![b'x'; usize::from(number) % 3_000],
    }
}

proptest! {
    /// Applies each change as a separate operation. Some lists convert to the large encoding and
    /// keep it.
    #[test]
    fn list_matches_model_in_both_encodings(
        changes in vec((0u8..8, any::<u16>(), any::<u16>()), 0..150),
    ) {
        let mut tables = tables();
        let mut model: VecDeque<Vec<u8>> = VecDeque::new();
        for (kind, at, number) in changes {
            let (len, new) = (model.len(), element(number));
            let place = usize::from(at) % (len + 1);
            let end = if at % 2 == 0 { ListEnd::Front } else { ListEnd::Back };
            let key = key(&tables);
            let changed = tables.edit_list(key, |list| {
                match kind {
                    0..3 => {
                        list.push(end, &new);
                        match end {
                            ListEnd::Front => model.push_front(new),
                            ListEnd::Back => model.push_back(new),
                        }
                    }
                    3 => {
                        let popped = match end {
                            ListEnd::Front => model.pop_front(),
                            ListEnd::Back => model.pop_back(),
                        };
                        assert_eq!(list.pop(end), popped);
                    }
                    4 if place < len => {
                        list.set(place, &new);
                        model[place] = new;
                    }
                    5 | 6 => {
                        list.insert(place, &new);
                        model.insert(place, new);
                    }
                    _ => {
                        let removed = place..len.min(place + usize::from(number) % 8);
                        list.remove(removed.clone());
                        model.drain(removed);
                    }
                }
                assert_eq!(list.len(), model.len());
            });
            assert_eq!(changed, Ok(()));
            let list = tables.list(key).unwrap();
            assert!(list.iter().map(Element::to_vec).eq(model.iter().cloned()));
            assert!(list.iter().rev().map(Element::to_vec).eq(model.iter().rev().cloned()));
            assert_eq!(list.get(place).map(Element::to_vec).as_ref(), model.get(place));
            assert_eq!(tables.keyspace.len(TableIndex::default()), usize::from(!model.is_empty()));
        }
    }
}

#[test]
fn large_removed_range_is_freed_lazily() {
    let mut tables = tables();
    let key = key(&tables);
    let fill = |list: &mut ListMut<'_>| {
        (0..100_000).for_each(|number: u32| list.push(ListEnd::Back, &number.to_le_bytes()));
    };
    tables.edit_list(key, fill).unwrap();
    assert!(!tables.free_some());
    tables.edit_list(key, |list| list.remove(10..99_990)).unwrap();
    assert!(tables.free_some());
    assert_eq!(tables.list(key).unwrap().len(), 20);
    while tables.free_some() {}
}
