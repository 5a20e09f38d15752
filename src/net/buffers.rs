//! Limits on the kernel's buffers of client sockets, which a cgroup counts as the node's memory.

use super::listen::TcpStream;
use quorate_base::meter;
use quorate_sys::process::reset_on_close;
use quorate_transport::socket::{limit_unread, limit_unsent};
use std::os::fd::RawFd;

/// The unsent bytes that a socket accepts. The kernel would otherwise keep up to 4 MiB for a client
/// that does not read.
const UNSENT_BYTES: u32 = 64 << 10;

/// A socket may buffer 1/n of the memory in unread requests, but no less than the kernel's initial
/// size. A node that could afford the upper size leaves the choice to the kernel.
const UNREAD_PART: usize = 2048;
const UNREAD_BYTES: std::ops::Range<usize> = 128 << 10..2 << 20;

/// Limits a new socket's buffers, so that a request that waits for its turn mostly waits at its
/// sender.
pub fn limit(stream: &TcpStream) {
    // A Unix socket rejects the option.
    let _ = limit_unsent(stream, UNSENT_BYTES);
    let unread = meter::heap_max() / UNREAD_PART;
    if unread < UNREAD_BYTES.end {
        limit_unread(stream, unread.max(UNREAD_BYTES.start));
    }
}

/// Makes a socket drop its unsent bytes when it closes, if sockets already take much memory. The
/// kernel would keep them for minutes, when there is no client left to disconnect.
pub fn avoid_orphan(socket: RawFd) {
    if meter::sockets() > meter::heap_max() / 16 {
        reset_on_close(socket);
    }
}
