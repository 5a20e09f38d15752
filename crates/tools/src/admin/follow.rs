//! `admin follow`: replicates a live Redis or Valkey server into the cluster.
//!
//! The follower attaches to each shard of the source as a replica. It has no durable state of its
//! own: the position in each shard's stream is stored in the cluster, as a *checkpoint*.
//! `CLUSTER CHECKPOINT` compares and swaps it.
//!
//! ```text
//!          PSYNC                                      MULTI
//! source ---------> spool ---> snapshot: loader       CLUSTER CHECKPOINT shard old new
//!        <---------  on   ---> stream:   batches ---> writes...                        --> cluster
//!        ACK offset disk                              EXEC
//! ```
//!
//! After the snapshot, each streamed write to a key is applied exactly once, because:
//!
//! 1. A batch commits together with the checkpoint that follows it.
//! 2. The commit requires the checkpoint that precedes it. A resent or delayed transaction, or that
//!    of a replaced follower, therefore changes nothing.
//! 3. A failed command rolls back its batch, so a restart meets the same command again.
//!
//! Expiry and eviction are suspended in the cluster until the [`cutover`] ends the migration. As on
//! a Redis replica, keys disappear when the source's deletions arrive.

mod checkpoint;
pub(super) mod cutover;
mod lag;
mod psync;
mod rewrite;
mod shard;
mod spool;
mod stream;
mod target;
mod topology;

use super::dialogue::confirm;
use super::progress::{Progress, Unit};
use super::source::SourceOptions;
pub(super) use super::tables::first_tables;
use super::tables::strong_classes;
use super::{Cluster, show};
use crate::link::Link;
use crate::output::{self, Failure, Reword};
use checkpoint::{Checkpoint, Phase};
use clap::Args;
use lag::Lag;
use quorate_base::class::Durability;
use quorate_base::ids::TABLES;
use quorate_config::duration::parse_duration;
use quorate_resp::Value;
use shard::ShardFollower;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::Duration;
use stream::Commands;
use target::{Swap, Target};
use tokio::time::Instant;
use topology::{Head, REQUEST_TIMEOUT, Topology};

/// The interval between samples of the source's offset, and so the resolution of the lag.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between checks of the checkpoints' owner and of a Redis Cluster's slots.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The number of attempts to replace checkpoints that a running follower keeps advancing.
const SWAP_ATTEMPTS: usize = 20;

const TAKEN_OVER: &str = "another follower has taken over";

const SLOTS_MOVED: &str = "slots are moving or have moved between the source's shards: finish the \
                           resharding, and start again with `follow --force`";

#[derive(Debug, Args)]
pub(super) struct FollowOptions {
    #[command(flatten)]
    source: SourceOptions,
    /// Delete the cluster's keys and functions, and start the migration again
    #[arg(long)]
    force: bool,
    /// Directory for the data that has been received but not applied; by default, the system's
    /// temporary directory
    #[arg(long, value_name = "DIR", value_parser = super::local_path())]
    spool_dir: Option<PathBuf>,
    /// Stop reading from the source while this many MiB are spooled
    #[arg(long, default_value_t = 16_384, value_name = "MIB", value_parser = clap::value_parser!(u32).range(1..))]
    spool_limit: u32,
    /// Give up after this long without the source or the cluster
    #[arg(long, default_value = "10m", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

/// The reason that a shard's follower cannot continue on its connection.
#[derive(Debug, PartialEq, Eq)]
enum Stop {
    /// The source is unavailable, and the follower reconnects.
    Disconnected(Failure),
    /// The checkpoint in the cluster is not the expected one.
    Superseded,
    /// The cluster has rolled back a transaction.
    Rejected(Failure),
    /// The operator must act.
    Fatal(Failure),
}

impl Stop {
    fn reason(self) -> Failure {
        match self {
            Stop::Disconnected(reason) | Stop::Rejected(reason) | Stop::Fatal(reason) => reason,
            Stop::Superseded => "another process has changed the checkpoint".into(),
        }
    }
}

impl<T: Into<Failure>> From<T> for Stop {
    fn from(reason: T) -> Stop {
        Stop::Fatal(reason.into())
    }
}

/// The settings and counters that the threads of a follower share.
struct Shared {
    cluster: Cluster,
    timeout: Duration,
    spool_dir: PathBuf,
    /// The limit of each shard's spool.
    spool_bytes: u64,
    /// Each shard's committed offset, or 0 until its snapshot is loaded.
    committed: Vec<AtomicU64>,
    /// Whether each shard is connected and past its snapshot.
    is_streaming: Vec<AtomicBool>,
    /// The bytes of all streams that this process has applied.
    applied: AtomicU64,
}

/// Follows the source until the cut-over.
pub(super) fn run(mut cluster: Cluster, options: &FollowOptions) -> Result<(), Failure> {
    let writable = ["CLUSTER", "WRITABLE"].map(Vec::from).to_vec();
    cluster.nodes.iter_mut().for_each(|node| node.greeting.push(writable.clone()));
    let topology = Topology::discover(&options.source)?;
    topology.check_creation_defaults()?;
    let timeout = options.timeout;
    let (shards, spool_dir) = (topology.shards.len(), options.spool_dir.clone());
    let spool_dir = spool_dir.unwrap_or_else(std::env::temp_dir);
    spool::spool(spool_dir.clone(), 1).0.write(b"probe")?;
    for class in strong_classes(&cluster).filter(|class| class.durability == Some(Durability::None))
    {
        output::eprint_line(&format!(
            "warning: tables {:?} lose keys when a node restarts, and the follower cannot notice",
            class.tables
        ));
    }
    if options.force {
        confirm(&format!("delete all keys and functions of cluster '{}'", cluster.name))?;
        for source in topology.shards.iter().map(|shard| &shard.primary) {
            psync::probe(&mut source.channel(psync::SOURCE_TIMEOUT)?).map_err(|stop| {
                stop.reason().reword(|reason| format!("{source}: {reason}; nothing was deleted"))
            })?;
        }
    }
    let mut target = Target::new(&cluster, timeout);
    let (checkpoints, is_new) = take_over(&mut target, &topology, options.force)?;
    let owner = checkpoints[0].owner;
    let prepared = prepare(&mut target, is_new, options.force);
    drop(target);
    prepared.reword(|reason| give_up(&cluster, (owner, shards), reason))?;
    let shared = Arc::new(Shared {
        cluster,
        timeout,
        spool_dir,
        spool_bytes: (u64::from(options.spool_limit) << 20) / shards as u64,
        committed: (0..shards).map(|_| AtomicU64::new(0)).collect(),
        is_streaming: (0..shards).map(|_| AtomicBool::new(false)).collect(),
        applied: AtomicU64::new(0),
    });
    // The threads are not joined: after one shard's error, the process exits. That is as safe as a
    // crash.
    let (finish, finished) = mpsc::sync_channel(shards);
    for (index, checkpoint) in checkpoints.into_iter().enumerate() {
        let (shared, topology, finish) = (shared.clone(), topology.clone(), finish.clone());
        let follow = move || {
            let _ = finish.send(ShardFollower::new(&shared, index, topology, checkpoint).run());
        };
        std::thread::Builder::new().spawn(follow).map_err(|error| error.to_string())?;
    }
    drop(finish);
    supervise(&shared, owner, topology, &finished)
        .reword(|reason| give_up(&shared.cluster, (owner, shards), reason))?;
    show("the cut-over has ended the migration")
}

/// Ends a migration without a cut-over.
pub(super) fn abandon(cluster: &Cluster, timeout: Duration) -> Result<(), Failure> {
    Target::new(cluster, timeout).release()
}

/// Leaves the cluster to its clients if the follower has failed before its first load. Otherwise
/// adds the state of the cluster to the error.
fn give_up(cluster: &Cluster, (owner, shards): (u64, usize), reason: String) -> String {
    let mut target = Target::new(cluster, Duration::ZERO);
    let is_unused = |stored: Vec<Option<Checkpoint>>| {
        !has_loaded(&stored) && stored.iter().flatten().all(|one| one.owner == owner)
    };
    if target.checkpoints(shards).is_ok_and(is_unused) && target.release().is_ok() {
        return reason;
    }
    format!(
        "{reason}\nThe cluster stays read-only with expiry suspended, so that `follow` can resume. To \
         abandon the migration, run `admin promote`."
    )
}

/// Makes this process the owner of all checkpoints, which stops any earlier follower. Returns the
/// new checkpoints, and whether this is a new migration.
fn take_over(
    target: &mut Target<'_>,
    topology: &Topology,
    force: bool,
) -> Result<(Vec<Checkpoint>, bool), Failure> {
    let owner = RandomState::new().hash_one(std::process::id());
    let mut flush = Commands::default();
    if force {
        flush.push(&["FLUSHALL"]);
    }
    for _ in 0..SWAP_ATTEMPTS {
        let stored = target.checkpoints(topology.shards.len())?;
        if !force && !has_loaded(&stored) {
            check_empty(target)?;
        }
        let claim = |old: &Option<_>| match force {
            // An earlier load can write until it is fenced, so each shard is cleared once more.
            true => {
                Ok(Checkpoint { phase: Phase::Loading, ..Checkpoint::new(owner, topology.layout) })
            }
            false => claim(old.as_ref(), owner, topology.layout),
        };
        let claimed = stored.iter().map(claim).collect::<Result<Vec<_>, _>>()?;
        // Without its hold, the migration was abandoned, and the keys may be the cluster's own.
        if !force && has_loaded(&stored) {
            target.check_hold()?;
        }
        let swaps = stored.iter().zip(&claimed).enumerate();
        let swaps = swaps.map(|(shard, (old, new))| Swap { shard, old: old.as_ref(), new });
        match target.commit(&swaps.collect::<Vec<_>>(), &flush) {
            Err(Stop::Superseded) => continue,
            committed => committed.map_err(Stop::reason)?,
        }
        return Ok((claimed, force || !has_loaded(&stored)));
    }
    Err("another follower is running: stop it first".into())
}

/// Prepares the cluster after [`take_over`]. A resumed migration is read-only already, and must not
/// be made so again: a cut-over may have ended it in the meantime.
fn prepare(target: &mut Target<'_>, is_new: bool, force: bool) -> Result<(), Failure> {
    target.revoke_loads()?;
    if !is_new {
        return Ok(());
    }
    target.reject_writes()?;
    if force {
        target.hold()?;
        return target.call(0, &["FUNCTION", "FLUSH"]).map(drop);
    }
    // A client may have written since the first check.
    check_empty(target)
}

/// Returns whether a follower has begun to load a snapshot, and has therefore placed the hold.
fn has_loaded(checkpoints: &[Option<Checkpoint>]) -> bool {
    checkpoints.iter().flatten().any(|one| one.phase != Phase::Empty)
}

/// Returns the checkpoint with which `owner` continues from `stored`.
fn claim(stored: Option<&Checkpoint>, owner: u64, layout: u32) -> Result<Checkpoint, Failure> {
    match stored {
        None => Ok(Checkpoint::new(owner, layout)),
        Some(Checkpoint { phase: Phase::Done, .. }) => {
            Err("the cluster has been cut over, and may \
             have newer data than the source: pass --force to delete its keys and start again"
                .into())
        }
        Some(stored) if stored.layout != layout => Err(SLOTS_MOVED.into()),
        Some(stored) => Ok(Checkpoint { owner, sequence: 0, ..stored.clone() }),
    }
}

fn check_empty(target: &mut Target<'_>) -> Result<(), Failure> {
    for table in 0..TABLES as u64 {
        if let Value::Int(keys @ 1..) = target.call(table, &["DBSIZE"])? {
            return Err(format!(
                "the cluster is not empty (table {table} has {keys} keys): pass --force to delete \
                 all its keys first"
            )
            .into());
        }
    }
    Ok(())
}

/// Reports the lag until a shard's follower finishes, and returns that follower's result. One
/// transaction cuts over all shards, so the first result is that of the migration.
fn supervise(
    shared: &Shared,
    owner: u64,
    mut topology: Topology,
    finished: &Receiver<Result<(), Failure>>,
) -> Result<(), Failure> {
    let mut shards: Vec<(Option<Link>, Lag)> = Vec::new();
    shards.resize_with(topology.shards.len(), Default::default);
    let (begun, mut refreshed_at, mut progress) = (Instant::now(), Instant::now(), None);
    loop {
        match finished.recv_timeout(SAMPLE_INTERVAL) {
            Ok(result) => return result,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return Err("the follower has crashed".into()),
        }
        if refreshed_at.elapsed() >= CHECK_INTERVAL {
            // A load that has been fenced would retry until its timeout.
            if shared.is_streaming.iter().any(|is| !is.load(Ordering::Relaxed))
                && let Ok(Some(stored)) = Target::new(&shared.cluster, Duration::ZERO).checkpoint(0)
                && stored.owner != owner
            {
                return Err(TAKEN_OVER.into());
            }
            if let Err(Stop::Fatal(reason)) = topology.refresh() {
                return Err(reason);
            }
            refreshed_at = Instant::now();
        }
        let (mut bytes, mut age, mut unknown) = (0, Duration::ZERO, None);
        for (index, (link, lag)) in shards.iter_mut().enumerate() {
            let source = &topology.shards[index].primary;
            link.take_if(|link| link.address() != source.to_string());
            *link = link.take().or_else(|| source.link(REQUEST_TIMEOUT).ok());
            let Some(head) = link.as_mut().and_then(|link| Head::read(link).ok()) else {
                (*link, unknown) = (None, Some(format!("lag unknown, {source} is unreachable")));
                continue;
            };
            let committed = shared.committed[index].load(Ordering::Relaxed);
            let (own_bytes, own_age) = lag.sample(begun.elapsed(), head.offset, committed);
            (bytes, age) = (bytes + own_bytes, age.max(own_age));
            if !shared.is_streaming[index].load(Ordering::Relaxed) {
                unknown = Some(format!("lag unknown, {source} is not streaming"));
            }
        }
        if unknown.is_some() && progress.is_none() {
            continue;
        }
        let progress =
            progress.get_or_insert_with(|| Progress::new("following", Unit::Bytes, None));
        let lag = format!("lag {bytes} bytes, {:.1} s", age.as_secs_f64());
        progress.set_detail(&unknown.unwrap_or(lag));
        progress.set_position(shared.applied.load(Ordering::Relaxed));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unfinished_migration_of_the_same_shards_is_resumed() {
        let stored = Checkpoint { phase: Phase::Streaming, ..Checkpoint::new(1, 7).next() };
        let expected = Checkpoint { phase: Phase::Streaming, ..Checkpoint::new(2, 7) };
        assert_eq!(claim(Some(&stored), 2, 7), Ok(expected));
        assert_eq!(claim(Some(&stored), 2, 8), Err(SLOTS_MOVED.into()));
        let done = Checkpoint { phase: Phase::Done, ..stored };
        assert!(claim(Some(&done), 2, 7).unwrap_err().message.contains("has been cut over"));
    }
}
