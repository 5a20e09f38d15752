//! Admission control: how much memory a connection may use for its requests and replies.
//!
//! A node has one *budget* for requests and one for replies. Each connection may always use its
//! *allowance*, which is the budget divided by the number of clients, within fixed bounds. For
//! more, it needs a *share* of the budget, and waits for it in arrival order. Many clients with
//! large values thus take turns instead of exhausting the memory.
//!
//! | | The size is known from | While the connection waits |
//! | --- | --- | --- |
//! | Request | The RESP length prefixes that have arrived | The rest stays in the socket. |
//! | Reply | The leader, which rejects (*defers*) a read that is too large | No reply exists. |
//!
//! # Example
//!
//! In a cluster of three, a node with 256 MiB has budgets of 2 MiB. With 200 clients, each has an
//! allowance of 10 KiB. If all of them `GET` a value of 1 MB, the leader defers every read and
//! reports its size. Each client then waits for a share of about that size, and resends the read
//! with the share as its allowance. The share is held for the round trip, so it covers the copies
//! on both nodes.
//!
//! # Deadlock
//!
//! A connection holds at most one share of each budget, and returns it before it waits for another.
//! It holds no lock on a key while it waits, and every share expires.

use crate::in_flight::KEEP_BYTES_MAX;

/// The size in bytes of a read from a socket without a share, if the allowance is not smaller.
pub const READ_BYTES: usize = 16 << 10;

/// The size in bytes of the reads from a client that sends more than fits in an ordinary read. Each
/// read becomes one log entry per partition, so a bulk load needs fewer syncs and packets.
const PIPELINE_READ_BYTES: usize = 96 << 10;

/// The share in bytes that lets a pipeline fetch its replies in few round trips.
const PIPELINE_REPLY_BYTES: usize = 512 << 10;

/// The smallest allowance in bytes. Requests and replies up to this size never wait.
const ALLOWANCE_BYTES_MIN: usize = 4 << 10;

/// The smallest allowance in bytes of one part of a transaction. The part's request and locks
/// already need about as much memory.
const PART_BYTES_MIN: u32 = 256;

/// The factor by which one part's reply may exceed the average, because parts differ in size.
const PART_SKEW: usize = 4;

/// The most unsent reply bytes at which a client's next commands still run.
const UNSENT_BYTES_MAX: usize = 8 << 20;

/// The minimum size in bytes of the next share of a request that has outgrown its share. The size
/// of a request with many arguments is unknown until its end. With small steps, all such requests
/// would grow in turn, and be in memory at once.
const OPEN_ENDED_BYTES: usize = 4 << 20;

/// The average rate at which a client must send to keep its share.
const BYTES_PER_MS_MIN: u64 = 4 << 10;

/// The additional time in ms per command of a `MULTI` block, whose client may wait for `QUEUED`.
const COMMAND_MS: u64 = 2;

/// The sizes of a node's budgets in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferBudgets {
    /// The budget for requests. A replicated write is copied about eight times on its node.
    pub requests: u32,
    /// The budget for replies.
    pub replies: u32,
}

impl BufferBudgets {
    /// Returns the budgets of a node with `available` bytes of memory, or 0 if that is unknown. The
    /// reply budget is divided by the number of `peers`, because all may read from the same leader.
    pub fn new(available: u64, peers: usize) -> BufferBudgets {
        let part = |n: u64| u32::try_from(available / n).ok().filter(|bytes| *bytes > 0);
        BufferBudgets {
            requests: part(128).unwrap_or(u32::MAX),
            replies: part(64 * peers.max(1) as u64).unwrap_or(u32::MAX),
        }
    }

    /// Returns the allowance of each connection while the node has this number of `clients`.
    pub fn allowance(self, clients: usize) -> ClientAllowance {
        let part = |budget: u32| (budget as usize / clients.max(1)).max(ALLOWANCE_BYTES_MIN);
        ClientAllowance {
            clients,
            request: part(self.requests).min(READ_BYTES),
            reply: part(self.replies) as u32,
            unsent: part(self.replies).min(UNSENT_BYTES_MAX),

            retained: part(self.requests).min(KEEP_BYTES_MAX),
        }
    }
}

/// The memory that a connection may use without a share. All sizes are in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientAllowance {
    /// The number of clients for which the allowance was computed.
    pub clients: usize,
    /// The size of one read, and of a request. The commands since `MULTI` count as one request.
    pub request: usize,
    /// The size of the replies to one batch.
    pub reply: u32,
    /// The unsent replies above which the client's next commands wait.
    pub unsent: usize,

    /// The capacity above which an empty buffer is freed instead of reused.
    pub retained: usize,
}

/// The share that a connection requests, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShareSize {
    /// The size to take if it is free at once.
    pub preferred: usize,
    /// The size to wait for otherwise. If it is 0, the connection proceeds within its allowance.
    pub required: usize,
}

/// The incomplete request at the end of a connection's input.
#[derive(Clone, Copy, Debug, Default)]
pub struct PartialRequest {
    /// The size in bytes that the request is known to have at least.
    pub bytes: usize,
    /// The size in bytes of the remaining arguments, if each is as long as the current one.
    pub further_bytes: usize,
    /// A number that changes when the request has been executed.
    pub round: u64,
    /// Whether the last read was as large as permitted, and ended within a request.
    pub has_filled_read: bool,
    /// The number of bytes that the connection has received so far.
    pub received: u64,
    /// The number of commands that the connection has received so far.
    pub commands: u64,
}

/// The share of an admitted request.
#[derive(Clone, Copy, Debug)]
pub struct RequestShare {
    /// The size in bytes that was requested. A size above the budget takes the whole budget.
    pub bytes: usize,
    /// The request at the time of its admission.
    pub request: PartialRequest,
}

impl RequestShare {
    /// Returns the time in ms after the admission by which more of `request` must arrive for it to
    /// keep this share. Returns `None` if the share is another request's, or is too small.
    pub fn deadline_ms(&self, request: &PartialRequest, budgets: BufferBudgets) -> Option<u64> {
        let ms = (request.received - self.request.received) / BYTES_PER_MS_MIN
            + (request.commands - self.request.commands) * COMMAND_MS;
        let covers = request.bytes.min(budgets.requests as usize) <= self.bytes;
        (request.round == self.request.round && covers).then_some(ms)
    }
}

impl ClientAllowance {
    /// Returns the share that the next read needs, if any. `returned` is the share that the
    /// connection has just given up.
    pub fn request_share(
        &self,
        request: &PartialRequest,
        returned: Option<&RequestShare>,
    ) -> Option<ShareSize> {
        let pipelined = if request.has_filled_read { PIPELINE_READ_BYTES } else { 0 };
        if request.bytes <= self.request {
            return (pipelined > 0).then_some(ShareSize { preferred: pipelined, required: 0 });
        }
        // A long argument must not be read before there is room for the ones that follow it.
        let further = if request.bytes > PIPELINE_READ_BYTES { request.further_bytes } else { 0 };
        // An option or `EXEC` after a large value must not need another share.
        let expected = request.bytes + further.min(OPEN_ENDED_BYTES) + self.request;
        let required = expected.max(match returned {
            Some(share) if share.request.round != request.round => 0,
            Some(share) if share.bytes < request.bytes => OPEN_ENDED_BYTES.max(2 * share.bytes),
            Some(share) => share.bytes,
            None => 0,
        });
        Some(ShareSize { preferred: required.max(pipelined), required })
    }

    /// Returns the reply allowance in bytes of each of this many `parts` of concurrent
    /// transactions.
    pub fn reply_per_part(&self, parts: usize) -> u32 {
        let part = (self.reply as usize).saturating_mul(PART_SKEW) / parts.max(1);
        (part.min(self.reply as usize) as u32).max(PART_BYTES_MIN)
    }

    /// Returns the share for the rest of a batch that stopped at its allowance, if one would help.
    /// `needed` is the batch's [`Replies::needed`](crate::Replies::needed).
    pub fn reply_share(&self, needed: u32) -> Option<ShareSize> {
        // The value may grow while the read waits.
        let required = if needed > self.reply { needed as usize + needed as usize / 8 } else { 0 };
        let preferred = required.max(PIPELINE_REPLY_BYTES);
        (preferred > self.reply as usize).then_some(ShareSize { preferred, required })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: BufferBudgets = BufferBudgets { requests: 2 << 20, replies: 2 << 20 };

    fn request(bytes: usize) -> PartialRequest {
        PartialRequest { bytes, ..PartialRequest::default() }
    }

    /// Returns the preferred and required sizes for one of 256 clients, whose allowance is 8 KiB.
    fn share(request: PartialRequest, returned: Option<RequestShare>) -> Option<(usize, usize)> {
        let size = SMALL.allowance(256).request_share(&request, returned.as_ref())?;
        Some((size.preferred, size.required))
    }

    #[test]
    fn budgets_follow_the_memory_and_the_number_of_peers() {
        assert_eq!(BufferBudgets::new(256 << 20, 2), SMALL);
        assert_eq!([0, 16].map(|peers| BufferBudgets::new(1 << 30, peers).replies >> 20), [16, 1]);
        for unlimited in [0, u64::MAX] {
            assert_eq!(BufferBudgets::new(unlimited, 2).requests, u32::MAX);
        }
    }

    #[test]
    fn allowance_is_an_equal_part_of_the_budget_within_limits() {
        let kib = |clients| {
            let ClientAllowance { request, reply, retained, .. } = SMALL.allowance(clients);
            [request, reply as usize, retained].map(|bytes| bytes >> 10)
        };
        assert_eq!([0, 64, 256, 10_000].map(kib), [[16, 2048, 128], [16, 32, 32], [8; 3], [4; 3]]);
    }

    #[test]
    fn only_a_request_above_the_allowance_waits() {
        let filled = |bytes| PartialRequest { has_filled_read: true, ..request(bytes) };
        assert_eq!(share(request(8 << 10), None), None);
        assert_eq!(share(filled(8 << 10), None), Some((96 << 10, 0)));
        assert_eq!(share(filled(9 << 10), None), Some((96 << 10, 17 << 10)));
        assert_eq!(share(filled(500 << 10), None), Some((508 << 10, 508 << 10)));
    }

    #[test]
    fn request_of_unknown_size_waits_early_for_a_share_that_lets_it_finish() {
        let required = |request, returned| share(request, returned).unwrap().1 >> 10;
        let first = Some(RequestShare { bytes: 20 << 10, request: request(12 << 10) });
        assert_eq!(required(request(21 << 10), first), 4096);
        assert_eq!(required(request(10 << 10), first), 20, "a slow client's share does not grow");
        assert_eq!(required(PartialRequest { round: 1, ..request(21 << 10) }, first), 29);
        let long_values = PartialRequest { further_bytes: 1000 << 10, ..request(500 << 10) };
        assert_eq!(required(long_values, None), 1508);
    }

    #[test]
    fn request_keeps_its_share_while_it_fits_and_makes_progress() {
        let start = request(50_000);
        let share = RequestShare { bytes: 2 << 20, request: start };
        let deadline = |request| share.deadline_ms(&request, SMALL);
        assert_eq!(deadline(start), Some(0));
        assert_eq!(deadline(PartialRequest { received: 40 << 10, ..start }), Some(10));
        assert_eq!(deadline(PartialRequest { commands: 10, ..start }), Some(20));
        assert_eq!(deadline(PartialRequest { round: 1, ..start }), None);
        assert_eq!(deadline(request(9 << 20)), Some(0), "the whole budget covers any size");
        assert_eq!(RequestShare { bytes: 49_999, ..share }.deadline_ms(&start, SMALL), None);
    }

    #[test]
    fn only_a_reply_above_the_allowance_waits() {
        let share = |clients, needed| {
            let size = SMALL.allowance(clients).reply_share(needed)?;
            Some((size.preferred >> 10, size.required >> 10))
        };
        assert_eq!(share(256, 8 << 10), Some((512, 0)));
        assert_eq!(share(256, 16 << 10), Some((512, 18)));
        assert_eq!(share(256, 800 << 10), Some((900, 900)));
        assert_eq!(share(1, 800 << 10), None);
    }

    #[test]
    fn concurrent_parts_divide_the_reply_allowance() {
        let allowance = SMALL.allowance(256);
        let bytes = [0, 4, 32, 5_000].map(|parts| allowance.reply_per_part(parts));
        assert_eq!(bytes, [8 << 10, 8 << 10, 1 << 10, 256]);
    }
}
