//! An item: a key and its value, stored in a single allocation.
//!
//! ```text
//! 0        4          8       12                 12 or 20     + key
//! | flags, | value's  | access | expiry, 8 bytes, | key        | value      | spare    |
//! | key    | length   | stats  | if the item has  |            |            | capacity |
//! | length |          |        | one              |            |            |          |
//! ```
//!
//! Per-key overhead dominates the memory use of small items. A `HashMap<Bytes, Bytes>` spends about
//! 100 bytes per key on pointers, lengths and allocator rounding. This layout has a 12-byte header,
//! so a 16-byte key with a 64-byte value takes 96 bytes after rounding, plus its hash table entry.
//! A single allocation also saves cache misses.
//!
//! The allocation size is computed from the lengths ([`class`]), so it is not stored. It grows
//! geometrically, so repeated appends copy each byte a constant number of times on average.
//!
//! A [large](Large) collection is stored outside the item. The item's value is then an 8-byte
//! owning pointer.
//!
//! Only this file reads or writes the layout. An [`Item`] or [`ItemRef`] always points to an
//! allocation that its header describes accurately. Every access uses the raw pointer from the
//! allocator. A reference to the header would not permit access to the bytes after it.

use crate::access_stats::AccessStats;
pub use crate::memory::VALUE_BYTES_MAX;
use crate::memory::{class, prefetch};
use crate::relocation::{Relocate, Walk};
use crate::value::Large;
use crate::value::types::{ENCODING_BITS, Encoding};
use crate::value::{Value, ValueBuf};
use quorate_base::ids::Millis;
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error, realloc};
use std::marker::PhantomData;
use std::ptr::{self, NonNull};
use std::slice;

/// The alignment of an item in bytes. A table uses the three low bits of its address.
pub(crate) const ITEM_ALIGN: usize = 8;

/// The maximum key length in bytes.
pub(crate) const KEY_BYTES_MAX: usize = (1 << 24) - 1;
/// The offset of the value's length.
const VALUE_LEN: usize = 4;
/// The offset of the item's [`AccessStats`].
const ACCESS: usize = 8;
/// The offset of the expiry, or of the key if the item has no expiry.
const BODY: usize = 12;
/// The size of the expiry in bytes.
const EXPIRY: usize = size_of::<u64>();

/// The mask for the key length in the first word. The higher bits are flags.
const KEY_LEN: u32 = KEY_BYTES_MAX as u32;
/// The flag for an item that has an expiry.
const VOLATILE: u32 = 1 << 24;
/// The position of the [`Encoding`] number in the first word. The two bits below it are unused.
const ENCODING_SHIFT: u32 = 27;

const _: () = assert!(ENCODING_SHIFT + ENCODING_BITS == u32::BITS);

const _: () = assert!(size_of::<Option<Item>>() == size_of::<usize>());

/// The size in bytes of the pointer that an item stores as its value when it owns a large
/// collection.
const POINTER: usize = size_of::<*mut Large>();

/// The size of a cache line in bytes.
const LINE: usize = 64;
/// The maximum number of bytes of an item to prefetch. The hardware prefetcher handles sequential
/// reads beyond this.
const PREFETCH_BYTES_MAX: usize = 8 * LINE;

/// The decoded header of an item: the layout of its allocation and the encoding of its value.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Shape {
    key: usize,
    value: usize,
    volatile: bool,
    encoding: Encoding,
}

impl Shape {
    fn new(key: &[u8], value: usize, volatile: bool) -> Shape {
        assert!(key.len() <= KEY_BYTES_MAX, "a key of {} bytes", key.len());
        assert!(value <= VALUE_BYTES_MAX, "a value of {value} bytes");
        Shape { key: key.len(), value, volatile, encoding: Encoding::Plain }
    }

    #[inline]
    fn with_value(self, value: usize, encoding: Encoding) -> Shape {
        assert!(value <= VALUE_BYTES_MAX, "a value of {value} bytes");
        Shape { value, encoding, ..self }
    }

    #[inline]
    fn key_at(self) -> usize {
        if self.volatile { BODY + EXPIRY } else { BODY }
    }

    #[inline]
    fn value_at(self) -> usize {
        self.key_at() + self.key
    }

    #[inline]
    fn end(self) -> usize {
        self.value_at() + self.value
    }

    #[inline]
    fn bytes(self) -> usize {
        class(self.end())
    }

    fn layout(self) -> Layout {
        // SAFETY: the alignment is a power of two, and the key and value limits keep the size far
        // below `isize::MAX`.
        unsafe { Layout::from_size_align_unchecked(self.bytes(), ITEM_ALIGN) }
    }
}

/// Extracts the encoding from the first word of a header.
#[inline]
fn encoding_of(first: u32) -> Encoding {
    Encoding::from_number((first >> ENCODING_SHIFT) as u8).unwrap_or_default()
}

/// A borrowed item.
#[derive(Clone, Copy)]
pub struct ItemRef<'a> {
    raw: NonNull<u8>,
    item: PhantomData<&'a Item>,
}

impl<'a> ItemRef<'a> {
    /// Borrows the item that `raw` points to.
    ///
    /// # Safety
    /// `raw` must be the pointer of a live [`Item`] that is not modified or dropped during `'a`.
    #[inline]
    pub(super) unsafe fn from_raw(raw: NonNull<u8>) -> ItemRef<'a> {
        ItemRef { raw, item: PhantomData }
    }

    #[inline]
    fn shape(self) -> Shape {
        // SAFETY: the allocation starts with two aligned words that are always initialised.
        let (first, value) = unsafe {
            (self.raw.cast::<u32>().read(), self.raw.add(VALUE_LEN).cast::<u32>().read())
        };
        Shape {
            key: (first & KEY_LEN) as usize,
            value: value as usize,
            volatile: first & VOLATILE != 0,
            encoding: encoding_of(first),
        }
    }

    /// Returns the key.
    #[inline]
    pub fn key(&self) -> &'a [u8] {
        let shape = self.shape();
        // SAFETY: the header guarantees `shape.key` initialised bytes at this offset, and they do
        // not change during `'a`.
        unsafe { slice::from_raw_parts(self.raw.add(shape.key_at()).as_ptr(), shape.key) }
    }

    /// Returns the value.
    #[inline]
    pub fn value(&self) -> Value<'a> {
        let shape = self.shape();
        if shape.encoding.is_large() {
            // SAFETY: the item owns the collection, which does not change during `'a`.
            return Value::Large(unsafe { &*self.pointer(shape) });
        }
        // SAFETY: the header guarantees `shape.value` initialised bytes at this offset, and they do
        // not change during `'a`.
        let content =
            unsafe { slice::from_raw_parts(self.raw.add(shape.value_at()).as_ptr(), shape.value) };
        Value::Encoded(shape.encoding, content)
    }

    /// Returns the pointer to the item's large collection. `shape` must be this item's shape and
    /// have a large encoding.
    #[inline]
    fn pointer(self, shape: Shape) -> *mut Large {
        debug_assert!(shape.encoding.is_large() && shape.value == POINTER);
        // SAFETY: the header guarantees that the value is a pointer. It may be unaligned.
        unsafe { self.raw.add(shape.value_at()).cast::<*mut Large>().read_unaligned() }
    }

    /// Prefetches a collection value. For a packed collection, this covers the item from its third
    /// cache line up to [`PREFETCH_BYTES_MAX`] bytes. For a large collection, it covers the first
    /// two cache lines.
    #[inline]
    pub(super) fn prefetch_value(&self) {
        let shape = self.shape();
        if shape.encoding.is_large() {
            let large = self.pointer(shape).cast::<u8>();
            prefetch(large);
            prefetch(large.wrapping_add(LINE));
            return;
        }
        for at in (2 * LINE..shape.end().min(PREFETCH_BYTES_MAX)).step_by(LINE) {
            prefetch(self.raw.as_ptr().wrapping_add(at));
        }
    }

    /// Returns the expiry time, if any.
    #[inline]
    pub fn expires(&self) -> Option<Millis> {
        if !self.shape().volatile {
            return None;
        }
        // SAFETY: the header guarantees an expiry at this offset. It may be unaligned.
        Some(Millis(unsafe { self.raw.add(BODY).cast::<u64>().read_unaligned() }))
    }

    /// Returns the value's encoding.
    #[inline]
    pub fn encoding(&self) -> Encoding {
        self.shape().encoding
    }

    /// Returns the last-access time and the hit counter.
    #[inline]
    pub fn access_stats(&self) -> AccessStats {
        // SAFETY: the word is aligned and always initialised.
        AccessStats(unsafe { self.raw.add(ACCESS).cast::<u32>().read() })
    }

    /// Replaces the access statistics. They behave like a `Cell`, so a shared borrow suffices.
    #[inline]
    pub fn set_access_stats(&self, stats: AccessStats) {
        // SAFETY: the word is aligned, and no reference ever covers it. No other thread can access
        // it, because `Item` is not `Sync` and `ItemRef` is not `Send`.
        unsafe { self.raw.add(ACCESS).cast::<u32>().write(stats.0) }
    }

    /// Returns whether the item is expired at `now`, that is, whether its expiry is at or before
    /// `now`.
    #[inline]
    pub fn is_expired(&self, now: Millis) -> bool {
        self.expires().is_some_and(|expires| expires <= now)
    }

    /// Returns the earliest expiry time of the item or any of its hash fields.
    #[inline]
    pub fn earliest_expiry(&self) -> Option<Millis> {
        match self.shape().encoding {
            Encoding::Hash => self.earliest_field_expiry().into_iter().chain(self.expires()).min(),
            _ => self.expires(),
        }
    }

    fn earliest_field_expiry(&self) -> Option<Millis> {
        let Value::Large(Large::Hash(fields)) = self.value() else { return None };
        fields.earliest_expiry()
    }

    /// Returns whether the item or any of its hash fields is expired at `now`, so that something in
    /// it is due for removal.
    #[inline]
    pub fn is_due(&self, now: Millis) -> bool {
        self.earliest_expiry().is_some_and(|soonest| soonest <= now)
    }

    /// Returns the memory usage in bytes, including any large collection that the item owns.
    #[inline]
    pub fn bytes(&self) -> usize {
        let shape = self.shape();
        let own = shape.bytes();
        match shape.encoding.is_large() {
            // SAFETY: the item owns the collection, which does not change during this call.
            true => own + unsafe { &*self.pointer(shape) }.bytes(),
            false => own,
        }
    }
}

/// A key and its value. An `Item` is a single pointer that owns one allocation.
pub struct Item {
    raw: NonNull<u8>,
}

// SAFETY: an item owns its memory exclusively.
unsafe impl Send for Item {}

impl Item {
    /// Creates an item with a string value.
    pub fn new(key: &[u8], value: &[u8], expires: Option<Millis>) -> Item {
        let mut item = Item::unfilled(key, value.len(), expires);
        item.fill(0, value);
        item
    }

    /// Creates an item with a value of any type.
    pub fn of(key: &[u8], value: ValueBuf, expires: Option<Millis>) -> Item {
        match value {
            ValueBuf::Encoded(encoding, content) => {
                let mut item = Item::new(key, &content, expires);
                item.set_encoding(encoding);
                item
            }
            ValueBuf::Large(large) => {
                let mut item = Item::new(key, &[], expires);
                item.set_large(large);
                item
            }
        }
    }

    /// Returns the memory usage in bytes of an item with a key of `key` bytes, this value and this
    /// expiry.
    pub fn bytes_for(key: usize, value: Value<'_>, expires: Option<Millis>) -> usize {
        let (inline, outside) = match value {
            Value::Encoded(_, content) => (content.len(), 0),
            Value::Large(large) => (POINTER, large.bytes()),
        };
        let (volatile, encoding) = (expires.is_some(), value.encoding());
        Shape { key, value: inline, volatile, encoding }.bytes() + outside
    }

    /// Creates an item whose value is `len` zero bytes, for editing in place.
    pub(crate) fn zeroed(key: &[u8], len: usize, expires: Option<Millis>) -> Item {
        let mut item = Item::unfilled(key, len, expires);
        item.zero(0);
        item.set_encoding(Encoding::Raw);
        item
    }

    /// Allocates an item with an uninitialised value. The caller must write the value before
    /// anything reads it.
    #[inline]
    fn unfilled(key: &[u8], value: usize, expires: Option<Millis>) -> Item {
        let shape = Shape::new(key, value, expires.is_some());
        let layout = shape.layout();
        // SAFETY: the layout's size is non-zero, because it includes the header.
        let Some(raw) = NonNull::new(unsafe { alloc(layout) }) else { handle_alloc_error(layout) };
        let mut item = Item { raw };
        // SAFETY: the header and key fit in the new, exclusively owned allocation, and the
        // word of the access statistics is aligned.
        unsafe {
            raw.add(ACCESS).cast::<u32>().write(0);
            ptr::copy_nonoverlapping(key.as_ptr(), raw.add(shape.key_at()).as_ptr(), key.len());
        }
        item.write_shape(shape);
        if let Some(expires) = expires {
            item.write_expiry(expires);
        }
        item
    }

    /// Borrows the item.
    #[inline]
    pub fn as_ref(&self) -> ItemRef<'_> {
        // SAFETY: the item is live and stays borrowed for the lifetime of the result.
        unsafe { ItemRef::from_raw(self.raw) }
    }

    /// Returns the memory usage in bytes, including any large collection that the item owns.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.as_ref().bytes()
    }

    /// Returns the item's large collection, if it has one.
    pub(crate) fn large_mut(&mut self) -> Option<&mut Large> {
        let shape = self.as_ref().shape();
        let pointer = shape.encoding.is_large().then(|| self.as_ref().pointer(shape))?;
        // SAFETY: the item owns the collection and is exclusively borrowed for the lifetime of the
        // result.
        Some(unsafe { &mut *pointer })
    }

    /// Replaces the value with a large collection.
    pub(crate) fn set_large(&mut self, large: Box<Large>) {
        let encoding = large.encoding();
        drop(self.take_large());
        let old = self.as_ref().shape();
        let new = old.with_value(POINTER, encoding);
        self.reallocate(old, new);
        self.write_shape(new);
        // SAFETY: the value has space for a pointer, and the write needs no alignment.
        unsafe {
            let to = self.raw.add(new.value_at()).cast::<*mut Large>();
            to.write_unaligned(Box::into_raw(large));
        }
    }

    /// Takes the item's large collection, if it has one, and leaves an empty string in its place.
    #[inline]
    pub(crate) fn take_large(&mut self) -> Option<Box<Large>> {
        let shape = self.as_ref().shape();
        if shape.encoding.is_large() { Some(self.disown(shape)) } else { None }
    }

    #[cold]
    fn disown(&mut self, old: Shape) -> Box<Large> {
        let pointer = self.as_ref().pointer(old);
        let new = old.with_value(0, Encoding::Plain);
        self.reallocate(old, new);
        self.write_shape(new);
        // SAFETY: the pointer came from `Box::into_raw`, and the item no longer holds it.
        unsafe { Box::from_raw(pointer) }
    }

    /// Replaces the value with a packed collection or a string in the given encoding.
    pub(crate) fn set_encoded(&mut self, encoding: Encoding, content: &[u8]) {
        assert!(!encoding.is_large(), "a large collection cannot be stored inline");
        drop(self.take_large());
        let old = self.as_ref().shape();
        let new = old.with_value(content.len(), encoding);
        self.reallocate(old, new);
        self.write_shape(new);
        self.fill(0, content);
    }

    /// Returns the value's bytes for writing.
    #[inline]
    pub fn value_mut(&mut self) -> &mut [u8] {
        // SAFETY: the item is live and exclusively borrowed for the lifetime of the result.
        unsafe { Item::value_of(self.raw) }
    }

    /// Returns the value bytes of the item at `raw` for writing.
    ///
    /// # Safety
    /// `raw` must be the pointer of a live item that no other code reads, modifies or drops during
    /// `'a`.
    #[inline]
    pub(super) unsafe fn value_of<'a>(raw: NonNull<u8>) -> &'a mut [u8] {
        // SAFETY: the caller guarantees exclusive access to a live item, and its header guarantees
        // `shape.value` initialised bytes at this offset.
        unsafe {
            let shape = ItemRef::from_raw(raw).shape();
            slice::from_raw_parts_mut(raw.add(shape.value_at()).as_ptr(), shape.value)
        }
    }

    /// Replaces the item with a new allocation for the same key, which inherits the access
    /// statistics. Returns the old item.
    #[inline]
    pub(crate) fn replace(&mut self, value: &[u8], expires: Option<Millis>) -> Item {
        let new = Item::new(self.as_ref().key(), value, expires);
        new.as_ref().set_access_stats(self.as_ref().access_stats());
        std::mem::replace(self, new)
    }

    /// Replaces the expiry and sets the value to a plain string.
    #[inline]
    pub fn set(&mut self, value: &[u8], expires: Option<Millis>) {
        if !self.overwrite(value, expires) {
            // Allocate a new item, because `realloc` would copy the old value.
            self.replace(value, expires);
        }
    }

    /// Replaces the value with a plain string, and the expiry, in place. Returns false and changes
    /// nothing if the item holds a large collection, needs a different allocation size, or would
    /// gain or lose an expiry.
    #[inline]
    pub(super) fn overwrite(&mut self, value: &[u8], expires: Option<Millis>) -> bool {
        let old = self.as_ref().shape();
        let new = old.with_value(value.len(), Encoding::Plain);
        // Most overwrites keep the length, and then need not compute the sizes of the allocations.
        if old.encoding != Encoding::Plain && old.encoding.is_large()
            || old.volatile != expires.is_some()
            || old.value != new.value && old.bytes() != new.bytes()
        {
            return false;
        }
        self.write_shape(new);
        self.fill(0, value);
        if let Some(expires) = expires {
            self.write_expiry(expires);
        }
        true
    }

    /// Appends to a string value and returns its new length.
    pub fn append(&mut self, suffix: &[u8]) -> usize {
        let old = self.as_ref().shape();
        let new = old.with_value(old.value + suffix.len(), Encoding::Raw);
        self.reallocate(old, new);
        self.write_shape(new);
        self.fill(old.value, suffix);
        new.value
    }

    /// Truncates or zero-extends the value to `len` bytes.
    pub fn resize(&mut self, len: usize) {
        let old = self.as_ref().shape();
        let new = old.with_value(len, Encoding::Raw);
        self.reallocate(old, new);
        self.write_shape(new);
        if len > old.value {
            self.zero(old.value);
        }
    }

    /// Replaces the expiry.
    pub(crate) fn set_expires(&mut self, expires: Option<Millis>) {
        let old = self.as_ref().shape();
        let new = Shape { volatile: expires.is_some(), ..old };
        if old.volatile != new.volatile {
            // Move the key and value while the allocation has the larger of the two sizes.
            if new.volatile {
                self.reallocate(old, new);
            }
            // SAFETY: the source and destination ranges are both within the allocation. They
            // overlap, which `copy` allows.
            unsafe {
                let body = self.raw.add(old.key_at());
                ptr::copy(
                    body.as_ptr(),
                    self.raw.add(new.key_at()).as_ptr(),
                    old.end() - old.key_at(),
                );
            }
            if old.volatile {
                self.reallocate(old, new);
            }
            self.write_shape(new);
        }
        if let Some(expires) = expires {
            self.write_expiry(expires);
        }
    }

    /// Sets the value's encoding, which must not be a large encoding.
    #[inline]
    pub fn set_encoding(&mut self, encoding: Encoding) {
        assert!(!encoding.is_large(), "a large collection cannot be stored inline");
        let shape = Shape { encoding, ..self.as_ref().shape() };
        self.write_shape(shape);
    }

    /// Resizes the allocation from shape `old` to shape `new`, preserving its bytes up to the
    /// smaller size. The caller must then update the header.
    fn reallocate(&mut self, old: Shape, new: Shape) {
        let (from, to) = (old.layout(), new.layout());
        if from == to {
            return;
        }
        // SAFETY: the allocation has the layout of `old`. The new size is non-zero and within
        // bounds, as explained in `Shape::layout`.
        let raw = unsafe { realloc(self.raw.as_ptr(), from, to.size()) };
        let Some(raw) = NonNull::new(raw) else { handle_alloc_error(to) };
        self.raw = raw;
    }

    /// Writes the lengths and flags to the header. The allocation must already have the size for
    /// `shape`.
    #[inline]
    fn write_shape(&mut self, shape: Shape) {
        let volatile = if shape.volatile { VOLATILE } else { 0 };
        let flags = volatile | u32::from(shape.encoding.number()) << ENCODING_SHIFT;
        // SAFETY: the allocation starts with two aligned words and is exclusively borrowed.
        unsafe {
            self.raw.cast::<u32>().write(shape.key as u32 | flags);
            self.raw.add(VALUE_LEN).cast::<u32>().write(shape.value as u32);
        }
    }

    /// Writes the expiry. The header must already have the expiry flag set.
    #[inline]
    fn write_expiry(&mut self, expires: Millis) {
        debug_assert!(self.as_ref().shape().volatile);
        // SAFETY: the header guarantees space for an expiry, and the write needs no alignment.
        unsafe { self.raw.add(BODY).cast::<u64>().write_unaligned(expires.0) };
    }

    /// Copies `bytes` into the value from offset `at` to its end. The header must already have the
    /// new length.
    #[inline]
    fn fill(&mut self, at: usize, bytes: &[u8]) {
        let shape = self.as_ref().shape();
        assert!(at + bytes.len() == shape.value, "a value must be filled completely");
        // SAFETY: the assertion above keeps the range within the value and thus the allocation.
        // `bytes` cannot overlap it, because `self` is exclusively borrowed.
        unsafe {
            let to = self.raw.add(shape.value_at() + at);
            ptr::copy_nonoverlapping(bytes.as_ptr(), to.as_ptr(), bytes.len());
        }
    }

    /// Zeroes the value from offset `at` to its end. The header must already have the new length.
    fn zero(&mut self, at: usize) {
        let shape = self.as_ref().shape();
        assert!(at <= shape.value, "a value must be filled completely");
        // SAFETY: the assertion above keeps the range within the value and thus the allocation.
        unsafe { self.raw.add(shape.value_at() + at).write_bytes(0, shape.value - at) };
    }

    /// Converts the item into its owning raw pointer.
    #[inline]
    pub(super) fn into_raw(self) -> NonNull<u8> {
        let raw = self.raw;
        std::mem::forget(self);
        raw
    }

    /// Reconstructs an item from the result of [`Item::into_raw`].
    ///
    /// # Safety
    /// `raw` must come from `into_raw`, and must not be used to construct another item.
    #[inline]
    pub(super) unsafe fn from_raw(raw: NonNull<u8>) -> Item {
        Item { raw }
    }
}

impl Drop for Item {
    fn drop(&mut self) {
        drop(self.take_large());
        let layout = self.as_ref().shape().layout();
        // SAFETY: the allocation was created, or last reallocated, with this layout.
        unsafe { dealloc(self.raw.as_ptr(), layout) };
    }
}

impl Relocate for Item {
    fn relocate(&mut self, walk: &mut Walk) {
        if let Some(large) = self.large_mut() {
            large.relocate(walk);
        }
        if !walk.claim(self.as_ref().shape().bytes()) {
            return;
        }
        let (large, old) = (self.take_large(), self.as_ref());
        let mut moved = Item::new(old.key(), old.value().content(), old.expires());
        moved.as_ref().set_access_stats(old.access_stats());
        match large {
            Some(large) => moved.set_large(Box::new(*large)),
            None => moved.set_encoding(old.encoding()),
        }
        *self = moved;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(item: &Item) -> &[u8] {
        item.as_ref().value().string().unwrap()
    }

    #[test]
    fn small_item_has_low_overhead() {
        let item = Item::new(&[b'k'; 16], &[b'v'; 64], None);
        assert_eq!(item.bytes(), 96);
        let item = Item::new(&[b'k'; 16], &[b'v'; 64], Some(Millis(1)));
        assert_eq!(item.bytes(), 112);
    }

    #[test]
    fn classes_cover_and_grow_by_a_fraction() {
        let mut last = 0;
        for len in (1..70_000).chain((1..200).map(|n| n * 5_000_000)) {
            let class = class(len);
            assert!(class >= len && class.is_multiple_of(16), "{len}: {class}");
            assert!(class >= last);
            assert!(class - len < 16 || (class - len) * 4 <= len + 32, "{len}: {class}");
            last = class;
        }
    }

    #[test]
    #[cfg_attr(miri, ignore = "it has an allocator of its own")]
    fn size_classes_match_mimalloc() {
        use mimalloc::sys::{mi_free, mi_malloc, mi_usable_size};
        for len in (9_usize..9_000).chain((1..60).map(|n| n * 8_111)) {
            // Above 80 KiB, mimalloc has finer classes than ours, so only a block of our size must be exact.
            let requested = if len > 80 << 10 { class(len) } else { len.next_multiple_of(8) };
            // SAFETY: the block comes from mimalloc, and is freed once after its last use.
            let usable = unsafe {
                let block = mi_malloc(requested);
                let usable = mi_usable_size(block);
                mi_free(block);
                usable
            };
            assert_eq!(usable, class(len), "{len}");
        }
    }

    #[test]
    fn mutations_preserve_key_value_and_expiry() {
        let mut item = Item::new(b"key", b"", None);
        let mut value = Vec::new();
        let check = |item: &Item, value: &[u8], expires| {
            assert_eq!(item.as_ref().key(), b"key");
            assert_eq!(content(item), value);
            assert_eq!(item.as_ref().expires(), expires);
        };
        // Miri is slow.
        let steps = if cfg!(miri) { 40 } else { 400 };
        for n in 0..steps {
            let suffix = vec![n as u8; n as usize % 97];
            value.extend_from_slice(&suffix);
            assert_eq!(item.append(&suffix), value.len());
            let expires = (n % 3 == 0).then_some(Millis(u64::MAX - n));
            item.set_expires(expires);
            check(&item, &value, expires);
            if n % 10 == 9 {
                value.truncate(value.len() / 2);
                item.resize(value.len());
                check(&item, &value, expires);
                value.resize(value.len() + 300, 0);
                item.resize(value.len());
                check(&item, &value, expires);
                item.value_mut().fill(n as u8);
                value.fill(n as u8);
                check(&item, &value, expires);
            }
            if n % 50 == 49 {
                value = vec![b'x'; n as usize];
                item.set(&value, Some(Millis(n)));
                check(&item, &value, Some(Millis(n)));
                value.push(b'y');
                item.set(&value, None);
                check(&item, &value, None);
            }
        }
        let empty = Item::new(b"", b"", None);
        assert_eq!((empty.as_ref().key(), content(&empty)), (&b""[..], &b""[..]));
        let zeros = Item::zeroed(b"k", 1000, None);
        assert_eq!(content(&zeros), [0; 1000]);
    }

    #[test]
    fn encoding_follows_mutations() {
        let mut item = Item::new(b"key", b"1", None);
        assert_eq!(item.as_ref().encoding(), Encoding::Plain);
        item.append(b"");
        assert_eq!(item.as_ref().encoding(), Encoding::Raw);
        for expires in [Some(Millis(7)), None] {
            item.set_expires(expires);
            assert_eq!(item.as_ref().encoding(), Encoding::Raw);
        }
        for value in [&b"2"[..], &[b'v'; 100]] {
            item.set_encoding(Encoding::Float);
            assert_eq!(item.as_ref().encoding(), Encoding::Float);
            item.set(value, None);
            assert_eq!((item.as_ref().encoding(), content(&item)), (Encoding::Plain, value));
        }
        item.resize(3);
        assert_eq!(item.as_ref().encoding(), Encoding::Raw);
        assert_eq!(Item::zeroed(b"key", 1, None).as_ref().encoding(), Encoding::Raw);
    }

    #[test]
    fn appending_reallocates_seldom() {
        let mut item = Item::new(b"key", b"", None);
        let mut classes = 0;
        let mut bytes = item.bytes();
        while item.append(&[b'v'; 100]) < 10_000_000 {
            if item.bytes() != bytes {
                bytes = item.bytes();
                classes += 1;
            }
        }
        // Allow eight size classes per doubling from 4 KiB to 10 MB, plus the smaller classes.
        assert!(classes < 8 * 12 + 30, "{classes}");
    }
}
