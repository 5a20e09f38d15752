//! Replaces the system's random numbers with seeded ones, and stops the system's clocks.
//!
//! Nodes draw nonces from `getrandom`. Through the standard library's `RandomState`, tokio also
//! seeds the order of `select!` branches and of wake-ups with it. Both callers look the function up
//! at run time, so the definition here takes precedence over the C library's.
//!
//! tokio measures a runtime's busy time with the real clock, and nodes report that time.

use std::cell::Cell;
use std::time::Duration;

thread_local! {
    static STATE: Cell<u64> = const { Cell::new(0) };
    static IS_SIMULATED: Cell<bool> = const { Cell::new(false) };
    /// The reading of the system's clocks. It is 0 except in the code of a scenario and its tools.
    pub static SYSTEM_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Seeds this thread's random numbers and stops its clocks. Must precede its first use of
/// `RandomState`.
pub fn seed(seed: u64) {
    STATE.set(seed);
    IS_SIMULATED.set(true);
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

/// # Safety
/// `time` must be valid for writes.
#[unsafe(no_mangle)]
unsafe extern "C" fn clock_gettime(clock: libc::clockid_t, time: *mut libc::timespec) -> i32 {
    // SAFETY: both branches write only to `time`.
    unsafe {
        if !IS_SIMULATED.get() {
            return libc::syscall(libc::SYS_clock_gettime, clock, time) as i32;
        }
        let now = SYSTEM_TIME.get() + Duration::from_secs(1_000_000);
        time.write(libc::timespec {
            tv_sec: now.as_secs().cast_signed(),
            tv_nsec: now.subsec_nanos().into(),
        });
    }
    0
}
