//! Hash slots, and ranges of them.
//!
//! Slots follow the [Redis Cluster
//! specification](https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/):
//! CRC16/XMODEM of the key, modulo 16384. If the key has a *hash tag*, only the tag is hashed.
//! `{user7}.name` and `{user7}.mail` therefore share a slot, and no partition split can separate
//! them.

use crate::ids::{PartitionId, Slot};
use serde::{Deserialize, Serialize};
use std::fmt;

/// The number of slots.
pub const SLOTS: u16 = 16384;

/// Lookup tables for CRC16/XMODEM: polynomial 0x1021, no reflection, initial value 0. Table `n`
/// gives the contribution of a byte that is followed by `n` more bytes.
static CRC16: [[u16; 256]; 8] = {
    let mut tables = [[0; 256]; 8];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 };
            bit += 1;
        }
        tables[0][byte] = crc;
        byte += 1;
    }
    let mut behind = 1;
    while behind < 8 {
        let mut byte = 0;
        while byte < 256 {
            let crc: u16 = tables[behind - 1][byte];
            tables[behind][byte] = (crc << 8) ^ tables[0][(crc >> 8) as usize];
            byte += 1;
        }
        behind += 1;
    }
    tables
};

/// Computes CRC16/XMODEM eight bytes at a time (Kounavis and Berry 2005, "slicing-by-8"). The
/// bytewise algorithm is a chain of dependent loads, and took a third of the time of a `GET`.
#[inline(always)]
fn crc16(bytes: &[u8]) -> u16 {
    let (chunks, rest) = bytes.as_chunks::<8>();
    let mut crc = 0u16;
    for &[a, b, c, d, e, f, g, h] in chunks {
        let [high, low] = crc.to_be_bytes();
        let bytes = [a ^ high, b ^ low, c, d, e, f, g, h];
        crc = 0;
        for (behind, byte) in bytes.into_iter().rev().enumerate() {
            crc ^= CRC16[behind][usize::from(byte)];
        }
    }
    rest.iter().fold(crc, |crc, byte| (crc << 8) ^ CRC16[0][usize::from((crc >> 8) as u8 ^ byte)])
}

/// Returns whether the key contains `{`. For a short key, this is faster than a call to `memchr`.
#[inline(always)]
fn has_brace(key: &[u8]) -> bool {
    const ONES: u64 = u64::from_le_bytes([1; 8]);
    let is_in = |chunk: &[u8; 8]| {
        // A brace becomes a zero byte, which borrows in the subtraction (Hacker's Delight, 6-1).
        let word = u64::from_le_bytes(*chunk) ^ (ONES * u64::from(b'{'));
        word.wrapping_sub(ONES) & !word & (ONES << 7) != 0
    };
    match (key.first_chunk(), key.last_chunk()) {
        (Some(first), Some(last)) if key.len() <= 16 => is_in(first) | is_in(last),
        (_, Some(last)) => key.as_chunks().0.iter().any(is_in) || is_in(last),
        _ => key.contains(&b'{'),
    }
}

/// Returns the part of the key that is hashed: the bytes between the first `{` and the next `}`.
/// Returns the whole key if there is no such pair or it is empty.
#[inline(never)]
pub fn hashed(key: &[u8]) -> &[u8] {
    let Some(open) = key.iter().position(|byte| *byte == b'{') else { return key };
    let inner = &key[open + 1..];
    match inner.iter().position(|byte| *byte == b'}') {
        None | Some(0) => key,
        Some(close) => &inner[..close],
    }
}

/// Returns the key's slot.
#[inline(always)]
pub fn slot_of(key: &[u8]) -> Slot {
    Slot(crc16(if has_brace(key) { hashed(key) } else { key }) % SLOTS)
}

/// Consecutive slots, such as the slots of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SlotRange {
    /// The first slot.
    pub first: u16,
    /// The last slot, which is included.
    pub last: u16,
}

impl SlotRange {
    /// All slots.
    pub const ALL: SlotRange = SlotRange { first: 0, last: SLOTS - 1 };

    /// Returns the number of slots.
    pub fn count(self) -> u16 {
        self.last - self.first + 1
    }

    /// Returns whether the range contains a slot.
    pub fn contains(self, slot: u16) -> bool {
        (self.first..=self.last).contains(&slot)
    }

    /// Returns the first slot of the upper half.
    pub fn middle(self) -> u16 {
        self.first + self.count() / 2
    }

    /// Returns the slots that are in both ranges, if there are any.
    pub fn intersection(self, other: SlotRange) -> Option<SlotRange> {
        let (first, last) = (self.first.max(other.first), self.last.min(other.last));
        (first <= last).then_some(SlotRange { first, last })
    }

    /// Divides the range so that each of the ascending `cuts` begins a part. For example, 0-99 with
    /// the cut 40 becomes 0-39 and 40-99. Cuts that would leave an empty part are ignored.
    pub fn cut(mut self, cuts: impl IntoIterator<Item = u16>) -> Vec<SlotRange> {
        let mut parts = Vec::new();
        for cut in cuts {
            if self.first < cut && cut <= self.last {
                parts.push(SlotRange { first: self.first, last: cut - 1 });
                self.first = cut;
            }
        }
        parts.push(self);
        parts
    }

    /// Returns the union of valid ranges in which each begins directly after the one before it.
    /// Returns `None` for any other list.
    pub fn join(parts: impl IntoIterator<Item = SlotRange>) -> Option<SlotRange> {
        let is_valid = |part: &SlotRange| part.first <= part.last && part.last < SLOTS;
        let mut parts = parts.into_iter();
        let first = parts.next().filter(is_valid)?;
        parts.try_fold(first, |all, part| {
            (is_valid(&part) && part.first == all.last + 1)
                .then_some(SlotRange { last: part.last, ..all })
        })
    }
}

impl fmt::Display for SlotRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.first, self.last)
    }
}

/// The division of the slots into partitions whose sizes differ by at most one slot, numbered from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotRanges {
    partitions: u16,
}

impl SlotRanges {
    /// Divides the slots into `partitions` ranges. Panics unless `partitions` is between 1 and
    /// [`SLOTS`].
    pub fn new(partitions: u16) -> SlotRanges {
        assert!(
            (1..=SLOTS).contains(&partitions),
            "expected 1 to {SLOTS} partitions, got {partitions}"
        );
        SlotRanges { partitions }
    }

    /// Returns the number of partitions.
    #[inline]
    pub fn partitions(self) -> u16 {
        self.partitions
    }

    /// Returns the partition that contains the slot.
    #[inline]
    pub fn partition_of(self, slot: Slot) -> PartitionId {
        let partition = u32::from(slot.0) * u32::from(self.partitions) / u32::from(SLOTS);
        PartitionId(partition)
    }

    /// Returns the partition that contains the key.
    #[inline]
    pub fn partition_of_key(self, key: &[u8]) -> PartitionId {
        self.partition_of(slot_of(key))
    }

    /// Returns the slots of each partition, in order.
    pub fn iter(self) -> impl Iterator<Item = SlotRange> {
        // The first slot that `partition_of` maps to this partition or a later one.
        let count = u32::from(self.partitions);
        let first = move |partition: u32| (partition * u32::from(SLOTS)).div_ceil(count) as u16;
        (0..count).map(move |at| SlotRange { first: first(at), last: first(at + 1) - 1 })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tag_is_found_at_every_offset() {
        for (before, filler) in
            (0..40).flat_map(|before| [b'z', b'|', 0xfb, 0].map(|b| (before, b)))
        {
            let plain = vec![filler; before];
            assert_eq!(slot_of(&plain).0, crc16(&plain) % SLOTS);
            assert_eq!(slot_of(&[&plain[..], b"{tag}"].concat()), slot_of(b"tag"));
            assert_eq!(slot_of(&[&plain[..], b"{tag}", &plain].concat()), slot_of(b"tag"));
        }
    }

    #[test]
    fn crc16_is_xmodem() {
        // The check value of the CRC catalogue and of the Redis Cluster specification.
        assert_eq!(crc16(b"123456789"), 0x31c3);
        assert_eq!(crc16(b""), 0);
        // The bitwise algorithm from the specification.
        let slow = |bytes: &[u8]| {
            bytes.iter().fold(0u16, |crc, byte| {
                (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
                    if crc & 0x8000 == 0 { crc << 1 } else { (crc << 1) ^ 0x1021 }
                })
            })
        };
        let mut bytes = Vec::new();
        for n in 0..1000u32 {
            bytes.push((n.wrapping_mul(2_654_435_761) >> 24) as u8);
            assert_eq!(crc16(&bytes), slow(&bytes), "{bytes:?}");
        }
    }

    #[test]
    fn published_vectors() {
        // The examples of CLUSTER KEYSLOT in the Redis documentation.
        assert_eq!(slot_of(b"somekey"), Slot(11058));
        assert_eq!(slot_of(b"foo{hash_tag}"), Slot(2515));
        assert_eq!(slot_of(b"bar{hash_tag}"), Slot(2515));
        assert_eq!(slot_of(b"foo"), Slot(12182));
        assert_eq!(slot_of(b"bar"), Slot(5061));
        assert_eq!(slot_of(b"hello"), Slot(866));
        // The examples of the specification's section on hash tags.
        assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"{user1000}.followers"), slot_of(b"user1000"));
        assert_eq!(slot_of(b"foo{}{bar}"), Slot(crc16(b"foo{}{bar}") % SLOTS));
        assert_eq!(slot_of(b"foo{{bar}}zap"), slot_of(b"{bar"));
        assert_eq!(slot_of(b"foo{bar}{zap}"), slot_of(b"bar"));
    }

    #[test]
    fn partitions_are_contiguous_ranges_of_almost_equal_length() {
        for partitions in (1..=SLOTS).step_by(7).chain([2, 3, 12, 16, 255, 256, 1000, SLOTS]) {
            let slot_ranges = SlotRanges::new(partitions);
            let mut next = 0;
            for (partition, slots) in (0..).map(PartitionId).zip(slot_ranges.iter()) {
                assert_eq!(slots.first, next, "{partitions} partitions");
                let least = SLOTS / partitions;
                assert!((least..=least + 1).contains(&slots.count()), "{partitions}: {slots}");
                assert_eq!(slot_ranges.partition_of(Slot(slots.first)), partition);
                assert_eq!(slot_ranges.partition_of(Slot(slots.last)), partition);
                next = slots.last + 1;
            }
            assert_eq!(next, SLOTS);
        }
    }
}
