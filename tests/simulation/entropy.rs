//! Replaces the system's random numbers with seeded ones.
//!
//! Nodes draw nonces from `getrandom`. Through the standard library's `RandomState`, tokio also
//! seeds the order of `select!` branches and of wake-ups with it. Both callers look the function up
//! at run time, so the definition here takes precedence over the C library's.

use std::cell::Cell;

thread_local! {
    static STATE: Cell<u64> = const { Cell::new(0) };
}

/// Seeds the random numbers of this thread. Must precede its first use of `RandomState`.
pub fn seed(seed: u64) {
    STATE.set(seed);
}

/// # Safety
/// `buffer` must be valid for writes of `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    let mut rng = fastrand::Rng::with_seed(STATE.get());
    for offset in 0..length {
        // SAFETY: the offset is within the caller's buffer.
        unsafe { buffer.add(offset).write(rng.u8(..)) };
    }
    STATE.set(rng.get_seed());
    length.cast_signed()
}
