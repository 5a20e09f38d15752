//! The system's wall clock and monotonic clock. The cores never read these clocks and receive the
//! time as an argument instead.

use quorate_base::ids::{Millis, Now};

/// The monotonic clock, which counts from boot and includes time spent suspended. On Linux,
/// `CLOCK_MONOTONIC` (used by Rust's `Instant`) stops during suspend, so a leader lease measured
/// with it would still appear valid after the machine resumes.
#[cfg(target_os = "linux")]
const MONOTONIC: libc::clockid_t = libc::CLOCK_BOOTTIME;
#[cfg(not(target_os = "linux"))]
const MONOTONIC: libc::clockid_t = libc::CLOCK_MONOTONIC;

#[cfg(target_os = "linux")]
const COARSE: libc::clockid_t = libc::CLOCK_MONOTONIC_COARSE;
#[cfg(not(target_os = "linux"))]
const COARSE: libc::clockid_t = libc::CLOCK_MONOTONIC;

/// Returns the wall clock, or 0 if it is set to a time before 1970.
pub fn wall_clock() -> Millis {
    Millis(read(libc::CLOCK_REALTIME))
}

/// Returns the wall clock and the monotonic clock.
pub fn clocks() -> Now {
    let mono = read(MONOTONIC);
    Now { wall: wall_clock(), mono }
}

/// Returns a monotonic time in nanoseconds, for measuring short work. It may stop during a suspend.
pub fn nanos() -> u64 {
    read_nanos(libc::CLOCK_MONOTONIC)
}

/// Returns the time of [`nanos`] at the kernel's last tick, which is 1 to 10 ms long. That clock is several
/// times faster to read.
pub fn coarse_nanos() -> u64 {
    read_nanos(COARSE)
}

#[inline]
fn read_nanos(clock: libc::clockid_t) -> u64 {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    unsafe { libc::clock_gettime(clock, &raw mut time) };
    time.tv_sec as u64 * 1_000_000_000 + time.tv_nsec as u64
}

/// The CPU time of one thread, which any thread can read. The watchdog uses it to distinguish a
/// busy thread from a blocked one. On systems other than Linux it is the monotonic clock, so the
/// thread always appears to run.
#[derive(Clone, Copy, Debug)]
pub struct ThreadClock(libc::clockid_t);

impl ThreadClock {
    /// Returns the clock of the calling thread.
    pub fn current() -> ThreadClock {
        #[cfg(target_os = "linux")]
        {
            let mut clock = MONOTONIC;
            // SAFETY: the calling thread exists, and the call writes only to `clock`.
            unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
            ThreadClock(clock)
        }
        #[cfg(not(target_os = "linux"))]
        ThreadClock(MONOTONIC)
    }

    /// Returns the CPU time in milliseconds, or `None` if the thread has exited.
    pub fn ms(self) -> Option<u64> {
        try_read(self.0)
    }
}

/// Reads a clock in milliseconds. Actors do this on every turn, and `SystemTime` would add about 60
/// instructions for its conversions.
fn read(clock: libc::clockid_t) -> u64 {
    let ms = try_read(clock);
    assert!(ms.is_some(), "the kernel provides a wall clock and a boot-time clock");
    ms.unwrap_or_default()
}

#[inline]
fn try_read(clock: libc::clockid_t) -> Option<u64> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: the call writes only to `time`.
    let failed = unsafe { libc::clock_gettime(clock, &raw mut time) };
    let ms = |secs: u64| secs * 1_000 + time.tv_nsec as u64 / 1_000_000;
    (failed == 0).then(|| u64::try_from(time.tv_sec).map_or(0, ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[allow(clippy::disallowed_types, reason = "the reference for the clock under test")]
    fn monotonic_clock_advances_in_milliseconds() {
        let (begun, first) = (std::time::Instant::now(), clocks().mono);
        while clocks().mono < first + 3 {
            std::thread::yield_now();
        }
        assert!(begun.elapsed().as_micros() >= 2_000);
    }
}
