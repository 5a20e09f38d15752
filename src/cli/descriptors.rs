//! Divides the process's file descriptor limit among its consumers.
//!
//! Clients could use up all descriptors. At startup, the WAL, snapshots, peers and HTTP therefore
//! get reserved budgets, and clients get the remainder. At the limit, a node rejects new clients
//! and everything else keeps working.

use quorate_base::error::{Error, Result};
use quorate_config::{Config, Limits};
use quorate_sys::process::raise_open_files_limit;
use std::io;

/// Descriptors reserved for the process itself: the standard streams, the logger, signal handlers,
/// the main thread's runtime, and files that libraries open briefly.
const PROCESS: usize = 24;

/// Descriptors used by one thread's runtime.
const THREAD: usize = 5;

/// The number of threads per node besides its workers: the service, WAL, snapshot and control
/// threads.
const OTHER_THREADS: usize = 4;

/// Descriptors reserved per node: listeners and their spares, the data directory lock, the active
/// WAL segment (twice, and once for each write in flight) and the next one, the snapshot being written, and directories being read or
/// synced.
const NODE: usize = 20 + crate::actors::wal_writer::WRITES_IN_FLIGHT_MAX;

/// Descriptors reserved per peer, besides one data connection per worker: the control, snapshot
/// and silent connections, their replacements during a reconnect, queued outgoing snapshots, and one
/// incoming snapshot.
const PEER: usize = 12;

/// Descriptors reserved for unauthenticated connections to the peer port.
const UNAUTHENTICATED: usize = crate::actors::link::UNAUTHENTICATED_MAX + 1;

/// Descriptors reserved for the console's Sessions, each of which has a socket pair.
const CONSOLE: usize = 2 * crate::net::http::SESSIONS_MAX;

/// HTTP gets one in this many of the unreserved descriptors, clamped to `HTTP_MIN..=HTTP_MAX`.
const HTTP_PART: usize = 8;
const HTTP_MIN: usize = 4;
const HTTP_MAX: usize = crate::net::http::CONNECTIONS_MAX;

/// The minimum number of client connections per node. Startup fails if the open file limit leaves
/// room for fewer.
const CLIENTS_MIN: usize = 8;

/// Raises the soft limit on open files, then lowers the connection limits in `config` so that
/// `nodes` nodes fit within it.
///
/// # Errors
/// Fails if the limit is too low for the nodes. The message gives the required limit.
pub(crate) fn fit_limits(config: &mut Config, nodes: usize) -> Result<()> {
    let Some(allowed) = raise_open_files_limit() else { return Ok(()) };
    let share = share(config, nodes, allowed).map_err(|needed| {
        let problem = format!(
            "the open file limit is {allowed}, but at least {needed} are needed; raise the limit \
             (ulimit -n {needed})"
        );
        Error::Io("cannot start".into(), io::Error::other(problem))
    })?;
    let Limits { connections, connections_max, http_connections, .. } = &mut config.limits;
    if share.clients < *connections {
        // Warn only if the operator configured the limit, not if the default does not fit.
        let is_explicit = *connections != Limits::default().connections;
        let level = if is_explicit { log::Level::Warn } else { log::Level::Info };
        log::log!(
            target: "node",
            level,
            "limits.connections is {connections}, but the open file limit of {allowed} allows \
             only {} clients per node (ulimit -n)",
            share.clients
        );
        *connections = share.clients;
    }
    *connections_max = share.clients.min(*connections_max);
    *http_connections = share.http.min(*http_connections);
    Ok(())
}

/// The descriptors available to one node for client and HTTP connections, after all reservations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct DescriptorBudget {
    clients: usize,
    http: usize,
}

/// Returns each node's share of `allowed` descriptors. If there are too few, the error is the
/// minimum required.
fn share(config: &Config, nodes: usize, allowed: usize) -> Result<DescriptorBudget, usize> {
    let threads = config.threads + OTHER_THREADS;
    let peers = (config.nodes().len() - 1) * (PEER + config.threads) + UNAUTHENTICATED;
    let own = threads * THREAD + NODE + CONSOLE + peers;
    let needed = PROCESS + nodes * (own + HTTP_MIN + CLIENTS_MIN);
    if allowed < needed {
        return Err(needed);
    }
    let left = (allowed - PROCESS) / nodes.max(1) - own;
    let http = (left / HTTP_PART).clamp(HTTP_MIN, HTTP_MAX);
    Ok(DescriptorBudget { clients: left - http, http })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_unreserved_descriptors() {
        let mut config = Config::local(3, 7000).unwrap();
        config.threads = 2;
        let own = 6 * THREAD + NODE + CONSOLE + 2 * (PEER + 2) + UNAUTHENTICATED;
        let least = PROCESS + own + HTTP_MIN + CLIENTS_MIN;
        assert_eq!(share(&config, 1, least - 1), Err(least));
        assert_eq!(share(&config, 1, least), Ok(DescriptorBudget { clients: 8, http: 4 }));
        let share_of = |nodes, allowed| share(&config, nodes, allowed).unwrap();
        assert!(share_of(1, 256).clients > 100, "{:?}", share_of(1, 256));
        assert!(share_of(1, 1024).clients > 700, "{:?}", share_of(1, 1024));
        assert_eq!(share_of(1, 1 << 20).http, HTTP_MAX);
        // Three nodes in one process get a third each.
        let all = 3 * (share_of(3, 1024).clients + share_of(3, 1024).http + own) + PROCESS;
        assert!((1020..=1024).contains(&all), "{all}");
    }
}
