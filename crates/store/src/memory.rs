//! Allocation sizes and cache prefetching, which all data structures of this crate share.

/// The maximum value length in bytes. As in Redis, a `BITFIELD` integer that starts at the last bit
/// of 512 MiB may extend beyond it.
pub const VALUE_BYTES_MAX: usize = (512 << 20) + 8;

/// Returns the allocation size for `len` bytes.
///
/// There are four sizes per doubling, at least 16 bytes apart. Each is a size class of mimalloc, so
/// [`Item::bytes`](crate::item::Item::bytes) reports the real usage. Up to 80 KiB mimalloc has no
/// other classes, and rounding up costs no extra memory.
#[inline]
pub(crate) const fn class(len: usize) -> usize {
    let step = if len <= 128 { 16 } else { (1 << (len - 1).ilog2()) / 4 };
    // The step is a power of two. `next_multiple_of` would compile to a branch.
    (len + step - 1) & !(step - 1)
}

/// Prefetches the cache line at `address`.
#[inline]
pub(crate) fn prefetch(address: *const u8) {
    #[cfg(all(target_arch = "x86_64", not(miri)))]
    // SAFETY: a prefetch has no observable effect and never faults, whatever the address.
    unsafe {
        use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
        _mm_prefetch::<_MM_HINT_T0>(address.cast());
    }
    #[cfg(not(all(target_arch = "x86_64", not(miri))))]
    let _ = address;
}
