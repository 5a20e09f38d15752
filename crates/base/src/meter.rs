//! Counts the process's heap memory, and each running request's net allocations, its *charge*.
//!
//! The allocator reports every block here. A thread collects these reports without atomics, and
//! adds them to the process's total after every 32 KiB.
//!
//! Inside [`run`], the reports are also charged to a request. Once the charge is too high, the
//! request is *exhausted*. No allocation fails. Instead, the loops that build values and replies
//! end early, and the caller of `run` discards the result:
//!
//! ```text
//! leader   run(ZUNIONSTORE d 1 s)     copies members while has_room()
//!                                     the charge passes its limit, so the loop ends
//!          Err(Exhausted)             undoes the write, logs nothing, and replies -OOM
//! ```
//!
//! A committed entry must be applied in full, so it is never applied inside `run`. Outside `run`,
//! [`has_room`] and [`reserve`] are always true, and replicas stay deterministic.

use std::cell::Cell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicUsize};

/// The bytes that a thread may allocate, or free, before it updates the process's total.
const STEP_BYTES: isize = 32 << 10;

/// A request may take 1/n of the free memory. The rest is for the copies of its reply or log entry,
/// and for smaller requests. This is the dynamic threshold of Choudhury and Hahne (1998).
const FREE_PART: usize = 4;

/// The size in bytes up to which a reply needs no free memory.
pub const SMALL_REPLY_BYTES: usize = 4 << 10;

static HEAP: AtomicIsize = AtomicIsize::new(0);
static HEAP_MAX: AtomicIsize = AtomicIsize::new(isize::MAX);

/// The bytes that may be allocated before the resident memory could pass the high watermark. New
/// blocks do not always reuse the pages of freed ones, so it can grow between two samples although
/// the heap does not.
static UNTIL_RELEASE: AtomicIsize = AtomicIsize::new(isize::MAX);

/// The bytes of the kernel's socket buffers, if the process's control group counts them.
static SOCKETS: AtomicUsize = AtomicUsize::new(0);

/// The total size of the [`ReplyReservation`]s.
static RESERVED: AtomicIsize = AtomicIsize::new(0);

thread_local! {
    static METER: Meter = const {
        Meter {
            may_allocate: Cell::new(STEP_BYTES),
            may_free: Cell::new(STEP_BYTES),
            volume: Cell::new(0),
            limits: Cell::new(RequestLimits::NONE),
            request: Cell::new(RequestState::None),
            charge: Cell::new(0),
        }
    };
}

struct Meter {
    /// The bytes that are left of the current steps.
    may_allocate: Cell<isize>,
    may_free: Cell<isize>,
    volume: Cell<usize>,
    limits: Cell<RequestLimits>,
    request: Cell<RequestState>,
    /// The bytes that the request has allocated and not freed.
    charge: Cell<isize>,
}

#[derive(Clone, Copy, PartialEq)]
enum RequestState {
    None,
    Running(Work),
    Exhausted,
}

/// The kinds of request, which differ in the memory that other nodes will need for them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Work {
    /// A read, which concerns no follower.
    Read,
    /// A write or script, for which each follower may need as much memory as the leader.
    Write,
    /// A write that builds nothing large, such as `ZREM` of many members. Its memory is mostly the
    /// old blocks in the undo log, which exist only once, so it may use half of the free memory.
    Edit,
}

/// The bounds on the memory of one request, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestLimits {
    /// The charge that is allowed even if no memory is free.
    pub least: usize,
    /// The highest charge.
    pub most: usize,
    /// The lowest grant of any follower.
    pub followers: usize,
    /// The [`free`] memory at and below which the node [is critical](is_critical).
    pub critical: isize,
}

impl RequestLimits {
    /// The limits on a machine whose memory is unknown.
    pub const NONE: RequestLimits = RequestLimits {
        least: usize::MAX,
        most: usize::MAX,
        followers: usize::MAX,
        critical: isize::MIN,
    };

    /// Returns the charge that a request may reach if `free` bytes were free without it.
    pub fn grant(self, free: isize) -> usize {
        (free.max(0) as usize / FREE_PART).max(self.least).min(self.most)
    }

    fn of(self, work: Work, free: isize) -> usize {
        match work {
            Work::Read => self.grant(free),
            Work::Write => self.grant(free).min(self.followers.max(self.least)),
            Work::Edit => self.least.max(free.max(0) as usize / 2),
        }
    }
}

/// The error for a request that needs more memory than it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Exhausted;

/// Counts an allocated block. Only the allocator calls this. If the result is true, it must first
/// return its free pages to the kernel.
#[inline(always)]
pub fn on_allocate(bytes: usize) -> bool {
    METER.with(|meter| {
        meter.may_allocate.set(meter.may_allocate.get().wrapping_sub_unsigned(bytes));
        meter.may_allocate.get() < 0 && end_allocation_step()
    })
}

#[cold]
fn end_allocation_step() -> bool {
    end_step();
    let is_due = UNTIL_RELEASE.load(Relaxed) < 0;
    if is_due {
        postpone_release();
    }
    is_due
}

fn postpone_release() {
    UNTIL_RELEASE.store(free().max(HEAP_MAX.load(Relaxed) / 32).max(STEP_BYTES), Relaxed);
}

/// Counts a freed block. Only the allocator calls this.
#[inline(always)]
pub fn on_free(bytes: usize) {
    METER.with(|meter| {
        meter.may_free.set(meter.may_free.get().wrapping_sub_unsigned(bytes));
        if meter.may_free.get() < 0 {
            end_step();
        }
    });
}

#[cold]
fn end_step() {
    METER.with(|meter| {
        let [allocated, freed] = [&meter.may_allocate, &meter.may_free]
            .map(|left| STEP_BYTES.saturating_sub(left.replace(STEP_BYTES)));
        HEAP.fetch_add(allocated - freed, Relaxed);
        UNTIL_RELEASE.fetch_sub(allocated, Relaxed);
        meter.charge.set(meter.charge.get().saturating_add(allocated - freed));
        add_volume(allocated as usize);
    });
    reserve(0);
}

/// Returns the bytes that the process has allocated and not freed.
pub fn heap() -> usize {
    HEAP.load(Relaxed).max(0) as usize
}

/// Sets the size of the heap in bytes at which no memory is [`free`], after a sample of the
/// resident memory.
pub fn set_heap_max(bytes: isize) {
    HEAP_MAX.store(bytes, Relaxed);
    postpone_release();
}

/// Returns the size of the heap in bytes at which no memory is [`free`].
pub fn heap_max() -> usize {
    HEAP_MAX.load(Relaxed).max(0) as usize
}

/// Records a sample of the socket buffers, in bytes.
pub fn set_sockets(bytes: usize) {
    SOCKETS.store(bytes, Relaxed);
}

/// Returns the last sample of the socket buffers, in bytes.
pub fn sockets() -> usize {
    SOCKETS.load(Relaxed)
}

/// Returns the bytes by which the heap may still grow. The result is negative if it is too large.
#[inline]
pub fn free() -> isize {
    HEAP_MAX.load(Relaxed).saturating_sub(HEAP.load(Relaxed))
}

/// Returns whether the node is about to run out of memory, although it refuses all large requests.
/// It must then give up work of its own, such as a snapshot.
pub fn is_critical() -> bool {
    free() <= limits().critical
}

/// Returns the bytes that this thread has ever allocated, modulo 2^64. The tables cannot have grown
/// by more than the difference between two readings.
#[inline]
pub fn volume() -> usize {
    METER.with(|meter| meter.volume.get())
}

/// Adds growth of the tables to the [`volume`]. `COPY`, for example, allocates nothing at first.
pub fn add_volume(bytes: usize) {
    METER.with(|meter| meter.volume.set(meter.volume.get().wrapping_add(bytes)));
}

/// Sets the limits for the requests that this thread runs.
pub fn set_limits(limits: RequestLimits) {
    METER.with(|meter| meter.limits.set(limits));
}

/// Returns the limits for the requests that this thread runs.
#[inline]
pub fn limits() -> RequestLimits {
    METER.with(|meter| meter.limits.get())
}

/// Returns the bytes that a request may use if it starts now.
#[inline]
pub fn grant() -> usize {
    limits().grant(free())
}

/// Runs a write or script, and charges its allocations to it. Calls must not be nested.
///
/// # Errors
/// Fails if the request was exhausted at any time. Its work is then incomplete, and must be undone.
#[inline(always)]
pub fn run<T>(request: impl FnOnce() -> T) -> Result<T, Exhausted> {
    run_as(Some(Work::Write), request)
}

/// Like [`run`], for any kind of request. The node's own work, `None`, has no limit.
///
/// # Errors
/// As for [`run`].
#[inline(always)]
pub fn run_as<T>(work: Option<Work>, request: impl FnOnce() -> T) -> Result<T, Exhausted> {
    METER.with(|meter| {
        debug_assert!(
            meter.request.get() == RequestState::None,
            "a thread runs one request at a time"
        );
        meter.request.set(work.map_or(RequestState::None, RequestState::Running));
        meter.charge.set(0);
    });
    let result = request();
    match METER.with(|meter| meter.request.replace(RequestState::None)) {
        RequestState::Exhausted => Err(Exhausted),
        RequestState::Running(_) | RequestState::None => Ok(result),
    }
}

/// Interrupts the running request, if any, while `others` uses the thread. A coroutine calls this
/// around each pause, so that it is not charged for the requests that run meanwhile.
pub fn suspend<T>(others: impl FnOnce() -> T) -> T {
    let (request, charge) =
        METER.with(|meter| (meter.request.replace(RequestState::None), meter.charge.get()));
    let result = others();
    METER.with(|meter| (meter.request.set(request), meter.charge.set(charge)));
    result
}

/// Returns whether the running request, if any, should continue.
#[inline]
pub fn has_room() -> bool {
    METER.with(|meter| meter.request.get() != RequestState::Exhausted)
}

/// Returns whether the running request, if any, may allocate this many more bytes. If not, it is
/// exhausted.
pub fn reserve(bytes: usize) -> bool {
    METER.with(|meter| {
        let charge = meter.charge.get().max(0);
        if let RequestState::Running(work) = meter.request.get()
            && bytes.saturating_add(charge as usize)
                > meter.limits.get().of(work, free().saturating_add(charge))
        {
            meter.request.set(RequestState::Exhausted);
        }
    });
    has_room()
}

/// Returns whether there is room for a reply of this size to wait for a commit or for the network.
/// Unlike a request's other memory, the replies of thousands of clients can exist at once.
#[inline]
pub fn can_keep(reply_bytes: usize) -> bool {
    reply_bytes <= SMALL_REPLY_BYTES
        || reply_bytes
            <= RequestLimits { least: 0, ..limits() }.grant(
                free().saturating_add_unsigned(reply_bytes).saturating_sub(RESERVED.load(Relaxed)),
            )
}

/// Like [`can_keep`], for a reply that has waited for its turn, or for a script that may be needed
/// to drain a queue. These may use half of the memory between the high and the critical watermark.
/// Turns alone are no bound, because they expire while a leader is busy.
pub fn can_keep_admitted(reply_bytes: usize) -> bool {
    can_keep(reply_bytes) || free() > limits().critical / 2
}

/// The room for a reply that is built later, when it can no longer be refused. Other replies cannot
/// take that room until this value is dropped.
#[derive(Debug, Default)]
pub struct ReplyReservation(isize);

impl ReplyReservation {
    /// Reserves this many bytes.
    ///
    /// # Errors
    /// Fails if the node [has no room](can_keep) for them.
    pub fn new(bytes: usize) -> Result<ReplyReservation, Exhausted> {
        if bytes <= SMALL_REPLY_BYTES {
            return Ok(ReplyReservation(0));
        }
        // Half of the free memory stays available for the replies of other writes.
        if !can_keep(bytes) || RESERVED.load(Relaxed) > free() / 2 {
            return Err(Exhausted);
        }
        RESERVED.fetch_add(bytes as isize, Relaxed);
        Ok(ReplyReservation(bytes as isize))
    }

    /// Returns whether the reply is too small to need a reservation.
    pub fn is_empty(&self) -> bool {
        self.0 == 0
    }
}

impl Drop for ReplyReservation {
    fn drop(&mut self) {
        if !self.is_empty() {
            RESERVED.fetch_sub(self.0, Relaxed);
        }
    }
}

/// An extension for the loops of commands.
pub trait MeteredIterator: Iterator + Sized {
    /// Ends the iteration once the running request is exhausted.
    #[inline]
    fn metered(self) -> impl Iterator<Item = Self::Item> {
        self.take_while(|_| has_room())
    }
}

impl<I: Iterator> MeteredIterator for I {}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    #[test]
    fn request_stays_exhausted_after_its_peak_and_spares_the_next() {
        set_limits(RequestLimits { least: MIB, most: 4 * MIB, ..RequestLimits::NONE });
        let allocate = || (0..9).metered().inspect(|_| _ = on_allocate(MIB)).count();
        let freed_again = run(|| {
            assert_eq!(allocate(), 5);
            on_free(5 * MIB);
        });
        assert_eq!(freed_again, Err(Exhausted));
        assert_eq!(allocate(), 9, "a committed entry is applied in full");
        assert_eq!(run(|| reserve(4 * MIB)), Ok(true));
        assert_eq!(run(|| reserve(4 * MIB + 1)), Err(Exhausted));
    }

    #[test]
    fn grant_follows_the_free_memory_within_its_bounds() {
        let limits = RequestLimits { least: 2, most: 16, followers: 0, ..RequestLimits::NONE };
        assert_eq!([-5, 40, 400].map(|free| limits.grant(free)), [2, 10, 16]);
        assert_eq!(
            [Work::Read, Work::Write, Work::Edit].map(|work| limits.of(work, 40)),
            [10, 2, 20]
        );
    }
}
