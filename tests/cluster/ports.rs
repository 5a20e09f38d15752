//! TCP ports for tests that run concurrently, in any number of threads and processes.
//!
//! Ports are reserved in blocks of 50. A process owns a block while it has a UDP socket bound to
//! the block's first port number. The kernel grants that socket to one process at a time and
//! closes it when the process exits, so a port stays reserved while its node is down.
//! `tests/clients/nodes.py` implements the same protocol and must use the same blocks.
//!
//! Never probe a port by binding a TCP listener to it. If another thread spawns a process at that
//! moment, the child keeps a copy of the listener until it calls `exec`, and the next bind fails.

use std::net::{TcpStream, UdpSocket};
use std::ops::{Range, RangeInclusive};
use std::sync::Mutex;

/// The ports that tests may use. The start is a multiple of [`BLOCK`].
const PORTS: Range<u16> = 10_000..65_000;

/// The number of ports in one reservation.
const BLOCK: u16 = 50;

/// Returns a port that no other test can get until this process exits.
pub fn free_port() -> u16 {
    static UNUSED: Mutex<Range<u16>> = Mutex::new(0..0);
    let mut unused = UNUSED.lock().expect("no earlier reservation failed");
    if unused.is_empty() {
        let first = reserve(&[0]);
        *unused = first..first + BLOCK;
    }
    unused.next().expect("a block is not empty")
}

/// Returns a base for `--role local --port`. Node n listens on base + n, and at
/// each multiple of 100 above that up to 400.
pub fn free_base() -> u16 {
    reserve(&[0, 100, 200, 300, 400])
}

/// Returns true if nothing listens on this loopback port.
pub fn is_free(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_err()
}

/// Reserves one block at each of these offsets from a common base, and returns the base.
fn reserve(offsets: &[u16]) -> u16 {
    let span = offsets.iter().max().expect("at least one offset") + BLOCK;
    let mut bases: Vec<u16> = PORTS.step_by(BLOCK.into()).collect();
    // An outgoing connection can take an ephemeral port while its node is down. Such ports come
    // last, for machines that have no others.
    let ephemeral = ephemeral_ports();
    bases.sort_by_key(|base| base + span > *ephemeral.start() && base <= ephemeral.end());
    for base in bases {
        let locks: Option<Vec<_>> = offsets.iter().map(|offset| lock(base + offset)).collect();
        if let Some(locks) = locks {
            // The sockets stay open until the process exits.
            std::mem::forget(locks);
            return base;
        }
    }
    panic!("no free block of {BLOCK} ports in {PORTS:?}: run fewer tests at once");
}

/// Locks a block, unless another test owns it or an unrelated program listens in it.
fn lock(first: u16) -> Option<UdpSocket> {
    let socket = UdpSocket::bind(("127.0.0.1", first)).ok()?;
    (first..first + BLOCK).all(is_free).then_some(socket)
}

/// Returns the kernel's range for outgoing connections, or a range that covers common defaults.
fn ephemeral_ports() -> RangeInclusive<u16> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range");
    let text = text.unwrap_or_default();
    let mut bounds = text.split_whitespace().filter_map(|bound| bound.parse().ok());
    bounds.next().unwrap_or(32_768)..=bounds.next().unwrap_or(u16::MAX)
}
