//! `--join`: a node without data obtains the cluster map before it starts.

use crate::actors::link::{Address, request_join};
use crate::actors::{maps, recovery};
use crate::net::credentials::LatestCredentials;
use quorate_base::error::{Error, Result};
use quorate_cluster::map::ClusterMap;
use quorate_cluster::version::{OLDEST, VersionRange};
use quorate_config::{Config, Node, host_and_port};
use quorate_wal::{Disk, NodeDisk};
use quorate_wire::JoinResponse;
use std::time::Duration;
use tokio::time::sleep;

/// The delay between two requests. The next constant is the number of requests to each member
/// between warnings.
const RETRY: Duration = Duration::from_millis(250);
const RETRIES_PER_WARNING: usize = 20;

/// Asks the members that `--join` names to list this node, and stores the resulting map. Tries them
/// in turn until one answers. Does nothing without the option, or if the node already belongs to a
/// cluster.
///
/// # Errors
/// When a member refuses the node, or the data directory is unusable.
pub(super) async fn join_cluster(
    config: &Config,
    own: &Node,
    credentials: &LatestCredentials,
    newest: u32,
) -> Result<()> {
    if config.join.is_empty() {
        return Ok(());
    }
    let (directory, _) = recovery::check(config, own.id, newest)?;
    // Opening a directory that is in use fails with the right error.
    if directory.is_formed || directory.is_in_use {
        return Ok(());
    }
    let (versions, mut tries) = (VersionRange { active: OLDEST, newest }, 0_usize);
    let map = loop {
        let (round, (host, port)) =
            (tries / config.join.len(), &config.join[tries % config.join.len()]);
        let address = Address { host: host.clone(), port: *port, credentials: credentials.clone() };
        let problem = format!("cannot join through {}", host_and_port(host, *port));
        match request_join(address, config, own.clone(), None, versions).await {
            JoinResponse::Accepted(text) => {
                let invalid =
                    || Error::Config(format!("{problem}: it sent an invalid cluster map"));
                break ClusterMap::parse(text.as_bytes()).ok_or_else(invalid)?;
            }
            JoinResponse::Refused(reason) => {
                return Err(Error::Config(format!("{problem}: {reason}")));
            }
            JoinResponse::Postponed(reason) if round.is_multiple_of(RETRIES_PER_WARNING) => {
                log::warn!(target: "node", "{problem} yet: {reason}");
            }
            JoinResponse::Postponed(_) => {}
        }
        tries = tries.wrapping_add(1);
        sleep(RETRY).await;
    };
    let dir = config.data_dir(own.id);
    NodeDisk
        .make_dir(&dir)
        .map_err(|cause| Error::Io(format!("creating {}", dir.display()), cause))?;
    maps::write(&dir, &map)
}
