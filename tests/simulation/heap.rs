//! An allocator that counts the live bytes of each node. A header records a block's owner, because
//! another node or a client may free the block.

use quorate_sys::memory::Allocator;
use std::alloc::{GlobalAlloc, Layout};
use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The live bytes by node id. Index 0 is for the simulator and the clients.
static LIVE: [AtomicUsize; 24] = [const { AtomicUsize::new(0) }; 24];

thread_local! {
    static OWNER: Cell<u8> = const { Cell::new(0) };
}

/// Charges this thread's further allocations to a node, or to no node if `node` is 0. Returns the
/// node that was charged before.
pub fn charge_to(node: u16) -> u16 {
    OWNER.replace(node as u8).into()
}

/// Returns the number of bytes that a node has allocated and that are not freed yet.
pub fn live_bytes(node: u16) -> usize {
    LIVE[usize::from(node)].load(Ordering::Relaxed)
}

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Returns the layout of a block and its header. The header is as long as the alignment.
fn with_header(layout: Layout) -> Layout {
    Layout::from_size_align(layout.size() + layout.align(), layout.align()).unwrap()
}

// SAFETY: each block lies within a larger one of `Allocator`, at an offset of its alignment.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the size is not zero, and the header and the offset are within the block.
        unsafe {
            let header = Allocator.alloc(with_header(layout));
            if header.is_null() {
                return header;
            }
            header.write(OWNER.get());
            LIVE[usize::from(OWNER.get())].fetch_add(layout.size(), Ordering::Relaxed);
            header.add(layout.align())
        }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        // SAFETY: `alloc` returned `block` for this layout, so a header precedes it.
        unsafe {
            let header = block.sub(layout.align());
            LIVE[usize::from(header.read())].fetch_sub(layout.size(), Ordering::Relaxed);
            Allocator.dealloc(header, with_header(layout));
        }
    }
}
