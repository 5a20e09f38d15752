//! Reference-counted, copy-on-write slices.
//!
//! A [`SharedSlice`] behaves like an `Arc<[T]>` with `Arc::make_mut`, but has no weak pointers.
//! Checking for a sole owner therefore takes a plain load. `Arc` needs a slower atomic
//! read-modify-write, and one sorted set insertion makes many such checks.
//!
//! The unsafe code relies on two invariants. A non-empty slice points to an allocation that holds
//! the reference count followed by `len` initialised elements. The elements are modified only
//! through a `&mut` to the sole owner.

use crate::memory::prefetch;
use crate::relocation::{Relocate, Walk};
use std::alloc::{Layout, alloc, dealloc, handle_alloc_error};
use std::marker::PhantomData;
use std::ops::Deref;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicUsize, Ordering, fence};
use std::{fmt, slice};

/// The size in bytes of the reference count that precedes the elements.
pub(crate) const OWNERS_BYTES: usize = size_of::<AtomicUsize>();

/// A reference-counted, copy-on-write slice.
pub(crate) struct SharedSlice<T> {
    /// The reference count at the start of the block. The pointer dangles if the slice is empty.
    owners: NonNull<AtomicUsize>,
    len: u32,
    elements: PhantomData<T>,
}

// SAFETY: as for `Arc`. Owners on several threads read the same elements, and the last owner drops
// them on any thread.
unsafe impl<T: Send + Sync> Send for SharedSlice<T> {}
// SAFETY: as above, because a shared reference can be cloned into another owner.
unsafe impl<T: Send + Sync> Sync for SharedSlice<T> {}

impl<T> Default for SharedSlice<T> {
    fn default() -> SharedSlice<T> {
        SharedSlice { owners: NonNull::dangling(), len: 0, elements: PhantomData }
    }
}

impl<T> SharedSlice<T> {
    const ALIGNED: () = assert!(align_of::<T>() <= OWNERS_BYTES, "elements follow the owners");

    fn layout(len: usize) -> Layout {
        let () = Self::ALIGNED;
        let bytes =
            len.checked_mul(size_of::<T>()).and_then(|bytes| bytes.checked_add(OWNERS_BYTES));
        let layout = bytes.and_then(|bytes| Layout::from_size_align(bytes, OWNERS_BYTES).ok());
        let Some(layout) = layout else {
            unreachable!("a slice of {len} elements has no spare capacity")
        };
        layout
    }

    /// Creates a slice of `len` elements by calling `element` for each index in order.
    pub(crate) fn build(len: usize, mut element: impl FnMut(usize) -> T) -> SharedSlice<T> {
        if len == 0 {
            return SharedSlice::default();
        }
        let short = u32::try_from(len);
        let Ok(short) = short else { unreachable!("a slice of {len} elements is too long") };
        let layout = Self::layout(len);
        // SAFETY: the layout's size is non-zero, because it includes the reference count.
        let block = unsafe { alloc(layout) }.cast::<AtomicUsize>();
        let Some(owners) = NonNull::new(block) else { handle_alloc_error(layout) };
        // SAFETY: the new block is aligned for the count and the elements, and has space for `len`
        // elements. If `element` panics, the block is leaked.
        unsafe {
            owners.write(AtomicUsize::new(1));
            let first = owners.add(1).cast::<T>();
            for at in 0..len {
                first.add(at).write(element(at));
            }
        }
        SharedSlice { owners, len: short, elements: PhantomData }
    }

    /// Returns the size of the heap allocation in bytes.
    #[inline]
    pub(crate) fn heap(&self) -> usize {
        if self.len == 0 { 0 } else { OWNERS_BYTES + self.len as usize * size_of::<T>() }
    }

    /// Prefetches the reference count in preparation for a write.
    #[inline]
    pub(crate) fn prefetch_owners(&self) {
        prefetch(self.owners.as_ptr().cast());
    }

    /// Returns the address of the first element, for example for prefetching.
    #[inline]
    pub(crate) fn address(&self) -> *const T {
        self.owners.as_ptr().wrapping_add(1).cast()
    }

    #[inline]
    fn owners(&self) -> Option<&AtomicUsize> {
        if self.len == 0 {
            return None;
        }
        // SAFETY: a non-empty slice points to a live block that starts with the reference count.
        Some(unsafe { self.owners.as_ref() })
    }

    /// Returns whether this is the only owner. If so, another owner can only be created by cloning
    /// this one.
    #[inline]
    pub(crate) fn is_sole(&self) -> bool {
        // `Acquire` orders all accesses by former owners before this owner's next access.
        self.owners().is_none_or(|owners| owners.load(Ordering::Acquire) == 1)
    }
}

impl<T: Clone> SharedSlice<T> {
    /// Creates a slice of `len` clones of `element`.
    pub(crate) fn filled(len: usize, element: T) -> SharedSlice<T> {
        SharedSlice::build(len, |_| element.clone())
    }

    /// Creates a slice by concatenating `first` and `second`.
    pub(crate) fn joined(first: &[T], second: &[T]) -> SharedSlice<T> {
        SharedSlice::build(first.len() + second.len(), |at| {
            first.get(at).unwrap_or_else(|| &second[at - first.len()]).clone()
        })
    }

    /// Returns the elements mutably, copying them first if the slice is shared.
    #[inline]
    pub(crate) fn make_mut(&mut self) -> &mut [T] {
        if !self.is_sole() {
            self.unshare();
        }
        // SAFETY: there are `len` elements and no other owner, and no owner can be added while
        // `self` is exclusively borrowed.
        unsafe { slice::from_raw_parts_mut(self.address().cast_mut(), self.len as usize) }
    }

    #[cold]
    #[inline(never)]
    fn unshare(&mut self) {
        let shared = &self[..];
        *self = SharedSlice::build(shared.len(), |at| shared[at].clone());
    }
}

impl<T: Clone + Default> SharedSlice<T> {
    /// Truncates the slice to `len` elements, or extends it with default values.
    pub(crate) fn resize(&mut self, len: usize) {
        let mut fresh = SharedSlice::filled(len, T::default());
        let retained = len.min(self.len as usize);
        let into = &mut fresh.make_mut()[..retained];
        if self.is_sole() {
            into.swap_with_slice(&mut self.make_mut()[..retained]);
        } else {
            into.clone_from_slice(&self[..retained]);
        }
        *self = fresh;
    }
}

impl<T> Deref for SharedSlice<T> {
    type Target = [T];

    #[inline]
    fn deref(&self) -> &[T] {
        // SAFETY: there are `len` elements, and they cannot change while `self` is borrowed. For an
        // empty slice, the address is non-null and aligned like the reference count.
        unsafe { slice::from_raw_parts(self.address(), self.len as usize) }
    }
}

impl<T: fmt::Debug> fmt::Debug for SharedSlice<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.iter()).finish()
    }
}

impl<T> Clone for SharedSlice<T> {
    #[inline]
    fn clone(&self) -> SharedSlice<T> {
        if let Some(owners) = self.owners() {
            // The count can only overflow if owners are leaked instead of dropped.
            let before = owners.fetch_add(1, Ordering::Relaxed);
            assert!(before < isize::MAX as usize, "a slice has too many owners");
        }
        SharedSlice { owners: self.owners, len: self.len, elements: PhantomData }
    }
}

impl<T> Drop for SharedSlice<T> {
    #[inline]
    fn drop(&mut self) {
        let Some(owners) = self.owners() else { return };
        if owners.load(Ordering::Acquire) != 1 && owners.fetch_sub(1, Ordering::Release) != 1 {
            return;
        }
        // Order the other owners' last reads before the elements are dropped.
        fence(Ordering::Acquire);
        let elements = ptr::slice_from_raw_parts_mut(self.address().cast_mut(), self.len as usize);
        // SAFETY: this was the last owner, so nothing else points to the block. The block was
        // allocated with this layout, and its elements are dropped exactly once.
        unsafe {
            elements.drop_in_place();
            dealloc(self.owners.as_ptr().cast(), Self::layout(self.len as usize));
        }
    }
}

impl From<&[u8]> for SharedSlice<u8> {
    fn from(bytes: &[u8]) -> SharedSlice<u8> {
        SharedSlice::build(bytes.len(), |at| bytes[at])
    }
}

impl<T: Relocate + Clone + Default> Relocate for SharedSlice<T> {
    fn relocate(&mut self, walk: &mut Walk) {
        if walk.skips(!self.is_sole()) {
            return;
        }
        if std::mem::needs_drop::<T>() {
            self.make_mut().relocate(walk);
        }
        if walk.claim(self.heap()) {
            self.resize(self.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;

    #[test]
    fn write_does_not_affect_clones() {
        let mut slice = SharedSlice::filled(3, vec![7]);
        let before = slice.clone();
        assert!(!slice.is_sole());
        slice.make_mut()[1].push(8);
        assert!(slice.is_sole() && before.is_sole());
        assert_eq!(
            (&slice[..], &before[..]),
            (&[vec![7], vec![7, 8], vec![7]][..], &[vec![7], vec![7], vec![7]][..])
        );
        let block = slice.address();
        slice.make_mut()[0].clear();
        assert_eq!(slice.address(), block);
    }

    #[test]
    fn every_element_is_dropped_once() {
        let element = Arc::new(());
        let mut slice = SharedSlice::filled(5, Some(element.clone()));
        assert_eq!(Arc::strong_count(&element), 6);
        let mut other = slice.clone();
        other.resize(3);
        assert_eq!(Arc::strong_count(&element), 9);
        slice.resize(9);
        assert_eq!(slice.iter().flatten().count(), 5);
        slice.resize(0);
        assert_eq!(Arc::strong_count(&element), 4);
        let last = other.clone();
        drop(other);
        drop(last);
        assert_eq!(Arc::strong_count(&element), 1);
    }

    #[test]
    fn concurrent_owners_release_all_elements() {
        let element = Arc::new(());
        let mut slice = SharedSlice::filled(50, element.clone());
        std::thread::scope(|scope| {
            for _ in 0..4 {
                let mut own = slice.clone();
                scope.spawn(move || {
                    for at in 0..50 {
                        let _ = own.clone();
                        own.make_mut()[at] = Arc::new(());
                    }
                });
            }
            slice.resize(10);
        });
        assert_eq!(Arc::strong_count(&element), 11);
        drop(slice);
        assert_eq!(Arc::strong_count(&element), 1);
    }
}
