//! The replacement of lost connections.
//!
//! Connection setup blocks, so each worker leaves it to a helper thread. A hung server may still
//! accept connections, so a new connection is used only after it has answered `ROLE`. That reply
//! also excludes a Redis replica until it is promoted.
//!
//! The helper tries the servers in turn, but skips a server for a while after a failure. If all are
//! being skipped, it tries the one that is due first. While another server works, a hung one
//! therefore does not cost a timeout for each connection.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use mio::Waker;

use super::replies::strings;
use super::{Load, LoadError, RETRY_PAUSE};
use crate::connection::Connection;

/// The time for which a target is avoided after it has lost a connection.
const AVOID: Duration = Duration::from_secs(5);
/// The time for which a target is avoided after a failed attempt, in durations of that attempt.
const AVOID_FACTOR: u32 = 5;

/// A connection to replace.
#[derive(Debug)]
pub(super) struct Lost {
    /// The connection's index in its worker.
    pub(super) index: usize,
    pub(super) target: usize,
}

/// Replaces each lost connection and wakes the worker, until the worker has `finished`. Each
/// channel holds at most one message per connection.
pub(super) fn run(
    load: &Load,
    lost: &mpsc::Receiver<Lost>,
    replaced: &mpsc::Sender<(usize, Connection)>,
    waker: &Waker,
    finished: &AtomicBool,
) {
    let count = load.targets.len();
    let mut avoid_until = vec![Instant::now(); count];
    let mut target = 0;
    for Lost { index, target: failed } in lost {
        avoid_until[failed] = Instant::now() + AVOID;
        while !finished.load(Ordering::Relaxed) {
            let now = Instant::now();
            let in_turn = (1..=count).map(|step| (target + step) % count);
            target = in_turn.min_by_key(|&other| avoid_until[other].max(now)).unwrap_or(failed);
            if let Some(connection) = connect(load, target) {
                // The worker also polls on a timer, and needs no connection once it has finished.
                let _ = replaced.send((index, connection));
                let _ = waker.wake();
                break;
            }
            // A quick refusal is cheap to repeat, so the penalty grows with the time that was lost.
            avoid_until[target] = Instant::now() + now.elapsed() * AVOID_FACTOR + RETRY_PAUSE;
            thread::sleep(RETRY_PAUSE);
        }
    }
}

fn connect(load: &Load, target: usize) -> Option<Connection> {
    let address = &load.targets[target];
    let mut channel = load.dial(address).ok()?;
    match load.call(address, &mut channel, &["ROLE"]) {
        Ok(role) if matches!(strings(&role).first(), Some(Some(b"slave"))) => None,
        // An error reply, such as NOPERM, also shows that the server is running.
        Ok(_) | Err(LoadError::NotReady(..)) => Connection::new(target, channel).ok(),
        Err(_) => None,
    }
}
