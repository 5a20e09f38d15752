//! The descriptors of the types that Redis has without modules.

use crate::fields::{Fields, MemberSet};
use crate::key::KeyHasher;
use crate::long_list::LongList;
use crate::packed::intset::{self, IntSet};
use crate::packed::{self, Element, Packed};
use crate::sorted::SortedSet;
use crate::stream::Stream;
use crate::value::descriptor::{
    DataType, ElementSink, PackedForm, Paging, RdbFormat, TypeInfo, VISITED_ELEMENTS,
};
use quorate_base::error::Damaged;
use std::ops::Range;

/// Implements the methods of [`DataType`] that a collection has under its own names.
macro_rules! forward_storage {
    () => {
        fn elements(&self) -> usize {
            self.len()
        }

        #[inline]
        fn memory(&self) -> usize {
            self.bytes()
        }

        fn write_piece(&self, at: u64, budget: usize, out: &mut Vec<u8>) -> Option<u64> {
            self.piece(at, budget, out)
        }

        fn read_piece(&mut self, piece: &[u8]) -> Result<(), Damaged> {
            self.take(piece)
        }

        fn free_some(&mut self) -> bool {
            self.shrink()
        }
    };
}

/// Implements the methods of [`DataType`] for a collection whose pieces may arrive in any order.
macro_rules! unordered_pieces {
    () => {
        fn progress(&self) -> Option<u64> {
            None
        }

        fn progress_of(&self, _: Range<u64>, _: &[u8]) -> u64 {
            0
        }
    };
}

pub(super) const STRING: TypeInfo = TypeInfo {
    name: "string",
    category: "@string",
    group: "string",
    large_name: "raw",
    may_be_empty: true,
    has_journal: false,
    length_command: Some("STRLEN"),
    paging: Paging::Bytes,
    add_command: "APPEND KEY ELEMENT",
    rdb: RdbFormat::Core,
};

impl DataType for LongList {
    const INFO: TypeInfo = TypeInfo {
        name: "list",
        category: "@list",
        group: "list",
        large_name: "quicklist",
        may_be_empty: false,
        has_journal: false,
        length_command: Some("LLEN"),
        paging: Paging::Ranks { range: "LRANGE", has_scores: false },
        add_command: "RPUSH KEY ELEMENT",
        rdb: RdbFormat::Core,
    };

    forward_storage!();

    fn empty(_: KeyHasher) -> Self {
        LongList::new()
    }

    fn progress(&self) -> Option<u64> {
        Some(self.len() as u64)
    }

    fn progress_of(&self, indexes: Range<u64>, _: &[u8]) -> u64 {
        indexes.end - indexes.start
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        let (indexes, next) = ranks_from(at, self.len());
        show_list(at, self.range(indexes), show);
        next
    }
}

pub(super) const PACKED_LIST: PackedForm = PackedForm {
    name: "listpack",
    check: packed::check,
    is_empty: has_no_entries,
    visit_elements: |content, show| show_list(0, Packed::new(content).iter(), show),
};

impl DataType for MemberSet {
    const INFO: TypeInfo = TypeInfo {
        name: "set",
        category: "@set",
        group: "set",
        large_name: "hashtable",
        may_be_empty: false,
        has_journal: true,
        length_command: Some("SCARD"),
        paging: Paging::Cursor { scan: "SSCAN", probe: "SMISMEMBER", has_values: false },
        add_command: "SADD KEY ELEMENT",
        rdb: RdbFormat::Core,
    };

    forward_storage!();
    unordered_pieces!();

    fn empty(hasher: KeyHasher) -> Self {
        MemberSet::new(hasher)
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        Some(self.scan(at, VISITED_ELEMENTS, &mut |member| show(member))).filter(|next| *next != 0)
    }
}

pub(super) const INT_SET: PackedForm = PackedForm {
    name: "intset",
    check: intset::check,
    is_empty: |content| content.len() <= 1,
    visit_elements: |content, show| {
        let integers = IntSet::new(content).iter();
        integers.for_each(|integer| show(&Element::from_integer(integer).text()));
    },
};

pub(super) const PACKED_SET: PackedForm = PackedForm {
    name: "listpack",
    check: packed::check_set,
    is_empty: has_no_entries,
    visit_elements: |content, show| Packed::new(content).iter().for_each(|one| show(&one.text())),
};

/// A sorted set is boxed because it is larger than the other types.
impl DataType for Box<SortedSet> {
    const INFO: TypeInfo = TypeInfo {
        name: "zset",
        category: "@sortedset",
        group: "sorted-set",
        large_name: "skiplist",
        may_be_empty: false,
        has_journal: true,
        length_command: Some("ZCARD"),
        paging: Paging::Ranks { range: "ZRANGE", has_scores: true },
        add_command: "ZADD KEY 1 ELEMENT",
        rdb: RdbFormat::Core,
    };

    forward_storage!();
    unordered_pieces!();

    fn empty(hasher: KeyHasher) -> Self {
        Box::new(SortedSet::new(hasher))
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        let ((ranks, next), mut join) = (ranks_from(at, self.len()), joining(show));
        self.range(ranks).for_each(|one| join(&[&one.score.to_le_bytes(), one.member]));
        next
    }
}

pub(super) const PACKED_SORTED_SET: PackedForm = PackedForm {
    name: "listpack",
    check: packed::check_scores,
    is_empty: has_no_entries,
    visit_elements: |content, show| {
        let (members, mut join) = (Packed::new(content).scores(), joining(show));
        members.for_each(|(member, score)| join(&[&score.to_le_bytes(), &member.text()]));
    },
};

impl DataType for Fields {
    const INFO: TypeInfo = TypeInfo {
        name: "hash",
        category: "@hash",
        group: "hash",
        large_name: "hashtable",
        may_be_empty: false,
        has_journal: true,
        length_command: Some("HLEN"),
        paging: Paging::Cursor { scan: "HSCAN", probe: "HMGET", has_values: true },
        add_command: "HSET KEY ELEMENT ELEMENT",
        rdb: RdbFormat::Core,
    };

    forward_storage!();
    unordered_pieces!();

    fn empty(hasher: KeyHasher) -> Self {
        Fields::new(hasher)
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        let mut join = joining(show);
        let next = self.scan(at, VISITED_ELEMENTS, &mut |field| {
            let expires = field.expires.map(|at| at.0.to_le_bytes());
            let expires = expires.as_ref().map_or(&[][..], |bytes| bytes);
            join(&[&length_of(field.name), field.name, field.value, expires]);
        });
        Some(next).filter(|next| *next != 0)
    }
}

pub(super) const PACKED_HASH: PackedForm = PackedForm {
    name: "listpack",
    check: packed::check_pairs,
    is_empty: has_no_entries,
    visit_elements: |content, show| {
        let mut join = joining(show);
        for (name, value) in Packed::new(content).pairs() {
            join(&[&length_of(&name.text()), &name.text(), &value.text()]);
        }
    },
};

impl DataType for Stream {
    const INFO: TypeInfo = TypeInfo {
        name: "stream",
        category: "@stream",
        group: "stream",
        large_name: "stream",
        // A stream without entries may still have consumer groups.
        may_be_empty: true,
        has_journal: false,
        length_command: Some("XLEN"),
        paging: Paging::Entries,
        add_command: "XADD KEY * ELEMENT ELEMENT",
        rdb: RdbFormat::Core,
    };

    forward_storage!();

    fn empty(_: KeyHasher) -> Self {
        Stream::new()
    }

    fn progress(&self) -> Option<u64> {
        Some(Stream::progress(self))
    }

    fn progress_of(&self, positions: Range<u64>, _: &[u8]) -> u64 {
        self.progress_between(positions.start, positions.end)
    }

    fn visit_elements(&self, at: u64, show: ElementSink<'_>) -> Option<u64> {
        self.describe_part(at, show)
    }
}

/// Returns whether packed bytes start with an element count of 0.
#[inline]
fn has_no_entries(content: &[u8]) -> bool {
    matches!(content, [] | [0, 0, ..])
}

/// Returns the ranks to visit from `at` in a collection of `len` elements, and the next rank if more follow.
fn ranks_from(at: u64, len: usize) -> (Range<usize>, Option<u64>) {
    let end = len.min(at as usize + VISITED_ELEMENTS);
    (at as usize..end, (end < len).then_some(end as u64))
}

fn show_list<'a>(first: u64, elements: impl Iterator<Item = Element<'a>>, show: ElementSink<'_>) {
    let mut join = joining(show);
    (first..).zip(elements).for_each(|(index, one)| join(&[&index.to_le_bytes(), &one.text()]));
}

/// Returns a function that concatenates the parts of an element and passes it to `show`.
fn joining(show: ElementSink<'_>) -> impl FnMut(&[&[u8]]) {
    let mut line = Vec::new();
    move |parts| {
        line.clear();
        parts.iter().for_each(|part| line.extend_from_slice(part));
        show(&line);
    }
}

fn length_of(name: &[u8]) -> [u8; 4] {
    (name.len() as u32).to_le_bytes()
}
