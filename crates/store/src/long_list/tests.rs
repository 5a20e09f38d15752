//! Tests of large lists against a simple model, with clones taken at random points.

use super::*;
use proptest::collection::vec;
use proptest::prelude::*;
use std::collections::VecDeque;

type ListModel = VecDeque<Vec<u8>>;

/// Derives an element from `number`: an integer, or a string that may be long enough to need its
/// own block.
fn element(number: u16) -> Vec<u8> {
    let number = usize::from(number);
    match number % 16 {
        0..8 => number.to_string().into_bytes(),
        8..14 => vec![b'a' + (number % 26) as u8; number % 23],
        14 => vec![b'm'; number % 150],
        _ => vec![b'x'; number % 600],
    }
}

#[derive(Clone, Debug)]
enum ListChange {
    PushFront(u16),
    PushBack(u16),
    PushMany(u16),
    PopFront,
    PopBack,
    Set(u16, u16),
    Insert(u16, u16),
    Remove(u16, u8),
    RemoveMany(u16, u16),
    Cut(u16, u16),
    Clone,
    Drop,
}

fn changes() -> impl Strategy<Value = Vec<ListChange>> {
    use ListChange::*;
    let one = prop_oneof![
        4 => any::<u16>().prop_map(PushFront),
        4 => any::<u16>().prop_map(PushBack),
        2 => any::<u16>().prop_map(PushMany),
        3 => Just(PopFront),
        3 => Just(PopBack),
        3 => any::<(u16, u16)>().prop_map(|(at, number)| Set(at, number)),
        6 => any::<(u16, u16)>().prop_map(|(at, number)| Insert(at, number)),
        6 => any::<(u16, u8)>().prop_map(|(at, len)| Remove(at, len % 8)),
        1 => any::<(u16, u16)>().prop_map(|(at, len)| RemoveMany(at, len)),
        1 => any::<(u16, u16)>().prop_map(|(at, len)| Cut(at, len)),
        1 => Just(Clone),
        1 => Just(Drop),
    ];
    vec(one, 0..200)
}

/// Returns a valid range of at most `len` indexes into a list of `of` elements.
fn indexes(at: u16, len: usize, of: usize) -> Range<usize> {
    let start = usize::from(at) % (of + 1);
    start..(start + len).min(of)
}

fn assert_same(list: &LongList, model: &ListModel) {
    list.check();
    assert_eq!(list.len(), model.len());
    assert!(list.iter().map(Element::to_vec).eq(model.iter().cloned()));
    let mut all = ListModel::new();
    list.iter().for_each(|element| all.push_back(element.to_vec()));
    assert_eq!(&all, model);
    assert!(list.iter().rev().map(Element::to_vec).eq(model.iter().rev().cloned()));
}

fn copied(list: &LongList, budget: usize) -> LongList {
    let (mut copy, mut at) = (LongList::new(), Some(0));
    while let Some(from) = at {
        let mut piece = Vec::new();
        at = list.piece(from, budget, &mut piece);
        assert!(at.is_none_or(|at| at > from));
        copy.take(&piece).unwrap();
    }
    copy
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]

    #[test]
    fn list_matches_model(changes in changes(), budget in 0usize..2_000) {
        let (mut list, mut model) = (LongList::new(), ListModel::new());
        let mut clones = Vec::new();
        for change in changes {
            let len = model.len();
            match change {
                ListChange::PushFront(number) => {
                    list.push_front(Element::new(&element(number)));
                    model.push_front(element(number));
                }
                ListChange::PushBack(number) => {
                    list.push_back(Element::new(&element(number)));
                    model.push_back(element(number));
                }
                ListChange::PushMany(number) => {
                    for number in (number..u16::MAX).step_by(7).take(200) {
                        list.push_back(Element::new(&element(number)));
                        model.push_back(element(number));
                    }
                }
                ListChange::PopFront => assert_eq!(list.pop_front(), model.pop_front()),
                ListChange::PopBack => assert_eq!(list.pop_back(), model.pop_back()),
                ListChange::Set(at, number) if len > 0 => {
                    list.set(usize::from(at) % len, Element::new(&element(number)));
                    model[usize::from(at) % len] = element(number);
                }
                ListChange::Set(..) => {}
                ListChange::Insert(at, number) => {
                    let at = usize::from(at) % (len + 1);
                    list.insert(at, Element::new(&element(number)));
                    model.insert(at, element(number));
                }
                ListChange::Remove(at, count) => {
                    let indexes = indexes(at, usize::from(count), len);
                    list.remove(indexes.clone());
                    model.drain(indexes);
                }
                ListChange::RemoveMany(at, count) => {
                    let indexes = indexes(at, usize::from(count), len);
                    list.remove(indexes.clone());
                    model.drain(indexes);
                }
                ListChange::Cut(at, count) => {
                    let indexes = indexes(at, usize::from(count), len);
                    let cut = list.cut(indexes.clone());
                    assert_same(&cut, &model.drain(indexes).collect());
                }
                ListChange::Clone => clones.push((list.clone(), model.clone())),
                ListChange::Drop => drop(clones.pop()),
            }
            list.check();
            let at = list.len() / 3;
            assert_eq!(list.get(at).map(Element::to_vec).as_ref(), model.get(at));
        }
        assert_same(&list, &model);
        assert_same(&copied(&list, budget), &model);
        for (clone, model) in &clones {
            assert_same(clone, model);
        }
        while list.shrink() {}
        assert_eq!((list.len(), list.bytes()), (0, LongList::new().bytes()));
    }

    #[test]
    fn a_range_is_read_from_both_ends(
        numbers in vec(any::<u16>(), 0..300),
        at in any::<u16>(),
        len in 0usize..300,
        turns in vec(any::<bool>(), 0..310),
    ) {
        let mut list = LongList::new();
        for &number in &numbers {
            list.push_back(Element::new(&element(number)));
        }
        let indexes = indexes(at, len, numbers.len());
        let mut model: ListModel = numbers[indexes.clone()].iter().map(|&n| element(n)).collect();
        let mut range = list.range(indexes);
        for front in turns {
            assert_eq!(range.len(), model.len());
            let (one, other) = if front {
                (range.next(), model.pop_front())
            } else {
                (range.next_back(), model.pop_back())
            };
            assert_eq!(one.map(Element::to_vec), other);
        }
    }

    #[test]
    fn corrupt_piece_is_rejected_or_round_trips(
        numbers in vec(any::<u16>(), 1..60),
        at in any::<u16>(),
        byte in any::<u8>(),
    ) {
        let mut list = LongList::new();
        for &number in &numbers {
            list.push_back(Element::new(&element(number)));
        }
        let mut piece = Vec::new();
        list.piece(0, usize::MAX, &mut piece);
        let at = usize::from(at) % piece.len();
        for damaged in [piece[..at].to_vec(), { piece[at] = byte; piece.clone() }] {
            let mut taken = LongList::new();
            if taken.take(&damaged).is_ok() {
                let mut again = Vec::new();
                taken.piece(0, usize::MAX, &mut again);
                assert_eq!(again, damaged);
            } else {
                assert!(taken.is_empty());
            }
        }
    }
}

#[test]
fn popping_all_elements_frees_all_blocks() {
    for front in [true, false] {
        let mut list = LongList::new();
        (0..1_000).for_each(|number| list.push_back(Element::from_integer(number)));
        assert!(list.bytes() > 1_000);
        while (if front { list.pop_front() } else { list.pop_back() }).is_some() {}
        assert_eq!(list.bytes(), LongList::new().bytes());
    }
}

#[test]
fn replacing_oversized_element_frees_its_memory() {
    let mut list = LongList::new();
    for _ in 0..20 {
        list.push_back(Element::new(&[b'x'; 10 * BLOCK_BYTES]));
    }
    for index in 0..20 {
        list.set(index, Element::new(b"short"));
    }
    assert!(list.bytes() < 20 * BLOCK_BYTES, "{}", list.bytes());
}

#[test]
fn clones_share_unmodified_blocks() {
    let mut list = LongList::new();
    (0..10_000).for_each(|number| list.push_back(Element::from_integer(number)));
    let clone = list.clone();
    list.set(5_000, Element::new(b"other"));
    list.pop_front();
    list.push_back(Element::new(b"more"));
    let shared = list.blocks().filter(|block| clone.blocks().any(|other| block.shares(other)));
    assert!(shared.count() + 4 > clone.blocks().count());
    assert_eq!(
        clone.iter().map(|element| element.integer()).sum::<Option<i64>>(),
        Some(49_995_000)
    );
}

impl LongList {
    fn blocks(&self) -> impl Iterator<Item = &ListBlock> {
        let mut at = 0;
        std::iter::from_fn(move || {
            let (block, _) = self.find(at)?;
            at += block.len();
            Some(block)
        })
    }

    /// Asserts the list's invariants.
    fn check(&self) {
        for block in self.blocks() {
            assert!(block.len() == 1 || block.used() <= BLOCK_BYTES);
            assert!(block.len() == 1 || block.heap() <= BLOCK_BYTES + 16);
        }
        if let Some(body) = &self.body {
            assert!(body.len() > 0);
            body.check();
        }
        let blocks: usize = self.blocks().map(ListBlock::heap).sum();
        assert!(self.bytes() >= blocks);
        assert!(self.bytes() <= blocks + 1_000 + 300 * self.blocks().count(), "{}", self.bytes());
    }
}
