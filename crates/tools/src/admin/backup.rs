//! Point-in-time backups of a whole cluster.
//!
//! `CLUSTER BACKUP` locks every partition to back up, starts a snapshot of each, and returns. This
//! fixes the backup's point in time. The snapshots are then downloaded in chunks while the cluster
//! keeps serving, so neither side buffers a whole snapshot. The result is an
//! [archive](quorate_archive) whose manifest lists the snapshots. The manifest is written last and
//! marks the backup as complete.
//!
//! A partition's snapshot is lost when its leader changes. The whole backup then restarts at a new
//! point in time, for at most five attempts.

use super::archive::{Location, describe_omitted, runtime};
use super::dialogue::set_field;
use super::progress::{Progress, Unit};
use super::retry::{Request, RetryingClient, is_transient};
use super::{Cluster, Node, availability, functions, settings, show, unexpected_reply, users};
use crate::output::{self, Failure};
use quorate_archive::archive::{Archive, PART_BYTES};
use quorate_archive::codec::Codec;
use quorate_archive::manifest::{Blob, Catalog, Chain, Chains, Manifest, Metadata};
use quorate_archive::store;
use quorate_base::ids::{Millis, PartitionId, TABLES, TableIndex, TableSet};
use quorate_commands::dump::export::ImageHandle;
use quorate_resp::{Value, backup_images};
use quorate_store::image::ImageStream;
use quorate_sys::clock::wall_clock;
use quorate_transport::socket::blocking;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::time::Duration;
use tokio::runtime::Runtime;

/// The maximum number of attempts. A new attempt starts whenever a snapshot is lost.
const ATTEMPTS_MAX: u32 = 5;

/// The delay before the second attempt, which grows with each further one. The remaining snapshots
/// keep their leaders in place meanwhile, so that the handovers in progress can finish.
const RESTART_DELAY: Duration = Duration::from_millis(250);

/// The number of chunks requested per pipeline. The replies total less than a megabyte.
const PIPELINE_DEPTH: usize = 3;

/// The most bytes that the unfinished parts of all images hold together.
const BUFFERED_BYTES_MAX: usize = 64 << 20;

/// The reason that a backup attempt failed.
pub(super) enum AttemptError {
    /// The point-in-time snapshot was lost. Another attempt may succeed.
    SnapshotLost(String),
    /// A permanent error.
    Fatal(Failure),
}

impl<T: Into<Failure>> From<T> for AttemptError {
    fn from(reason: T) -> AttemptError {
        AttemptError::Fatal(reason.into())
    }
}

/// One point in time of the cluster.
pub(super) struct Moment {
    /// The partitions' snapshots.
    pub(super) images: Vec<ImageHandle>,
    /// The function libraries, as returned by [`functions::dump`].
    pub(super) functions: Option<Vec<u8>>,
}

/// The parameters of one backup.
struct Job<'a> {
    cluster: &'a Cluster,
    /// The backup's name in `CLUSTER BACKUP` and `CLUSTER RELEASE`.
    name: String,
    skipped: &'a [u8],
}

impl Job<'_> {
    /// Returns the request `CLUSTER BACKUP` or `CLUSTER RELEASE`.
    fn request(&self, subcommand: &str) -> Request {
        let mut args = request(&["CLUSTER", subcommand, &self.name]);
        if !self.skipped.is_empty() {
            args.push(b"SKIP".to_vec());
            args.extend(self.skipped.iter().map(|table| table.to_string().into_bytes()));
        }
        args
    }

    /// Waits until all partitions of the tables to back up are available, or the client's timeout
    /// expires. Starting the backup sooner would lock the available partitions, and block their
    /// writers, until the attempt timed out.
    fn wait_for_partitions(&self, client: &mut RetryingClient<'_>) -> Result<(), Failure> {
        let mut nodes = self.cluster.nodes.clone();
        loop {
            nodes.iter_mut().for_each(Node::refresh_status);
            let mut missing = availability::unavailable(&nodes);
            missing.retain(|one| one.tables.iter().any(|table| !self.skipped.contains(table)));
            if missing.is_empty() {
                return Ok(());
            }
            let mut reason = availability::describe(&missing);
            let tables = missing.iter().flat_map(|one| &one.tables).chain(self.skipped);
            let tables: BTreeSet<&u8> = tables.collect();
            if tables.len() < TABLES {
                let list: Vec<String> = tables.iter().map(ToString::to_string).collect();
                reason += &format!("; --skip-tables {} backs up the other tables", list.join(","));
            }
            client.back_off(reason.into())?;
        }
    }
}

/// Takes a backup of all tables except `skipped` into an empty location.
pub(super) fn take(
    cluster: &Cluster,
    location: &Location,
    skipped: &[u8],
    timeout: Duration,
) -> Result<(), Failure> {
    let (mut writer, mut client) =
        (BackupWriter::create(location, skipped)?, RetryingClient::new(cluster, timeout));
    let copied = read_moment(cluster, &mut client, skipped, |client, moment| {
        Ok((copy(client, moment.images, &mut writer)?, moment.functions))
    });
    let copied = copied.and_then(|(keys, functions)| {
        Ok((
            keys,
            Metadata {
                functions,
                settings: settings::dump(&mut client)?,
                users: users::dump(&mut client)?,
            },
        ))
    });
    // Any leftovers cannot be mistaken for a backup, because they have no segment.
    let (keys, metadata) =
        copied.inspect_err(|_| drop(writer.runtime.block_on(writer.archive.abandon())))?;
    let without = describe_omitted(writer.tables);
    writer.finish(&cluster.name, metadata)?;
    if skipped.is_empty() {
        record_completion(&mut client);
    }
    set_field("keys", keys);
    show(&format!("backed up {keys} keys of cluster '{}'{without}: {}", cluster.name, location.url))
}

/// Sets the cluster's time of the last complete backup. The backup is valid even if that fails.
fn record_completion(client: &mut RetryingClient<'_>) {
    let reason = match client.call(&["CLUSTER", "BACKUPDONE"]) {
        Ok(Value::Simple(_)) => return,
        Ok(other) => unexpected_reply(&other),
        Err(reason) => reason,
    };
    output::eprint_line(&format!(
        "the backup is complete, but /metrics will not show it: {}",
        reason.message
    ));
}

/// Fixes a point in time of all tables except `skipped`, and passes it to `read`. Starts again at a
/// later point if a snapshot is lost.
pub(super) fn read_moment<T>(
    cluster: &Cluster,
    client: &mut RetryingClient<'_>,
    skipped: &[u8],
    mut read: impl FnMut(&mut RetryingClient<'_>, Moment) -> Result<T, AttemptError>,
) -> Result<T, Failure> {
    // `RandomState` is randomly seeded, which makes the name unique to this process.
    let name = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
    let job = Job { cluster, name, skipped };
    let mut attempts = 1;
    let outcome = loop {
        match fix_moment(client, &job).and_then(|moment| read(client, moment)) {
            Err(AttemptError::SnapshotLost(reason)) if attempts < ATTEMPTS_MAX => {
                output::eprint_line(&format!("{reason}; restarting the backup"));
                blocking::sleep(RESTART_DELAY * attempts);
                attempts += 1;
            }
            Err(AttemptError::SnapshotLost(reason)) => {
                break Err(format!("{reason} (after {attempts} attempts)").into());
            }
            Err(AttemptError::Fatal(reason)) => break Err(reason),
            Ok(result) => break Ok(result),
        }
    };
    release(client, &job);
    outcome
}

/// Starts the snapshots, and reads the function libraries as of the same point in time.
fn fix_moment(client: &mut RetryingClient<'_>, job: &Job<'_>) -> Result<Moment, AttemptError> {
    job.wait_for_partitions(client)?;
    let functions = functions::dump(client)?;
    let images = begin(client, job)?;
    if functions::dump(client)? != functions {
        return Err(AttemptError::SnapshotLost(
            "the functions changed while the backup was starting".into(),
        ));
    }
    Ok(Moment { images, functions })
}

/// A backup that is being stored.
pub(super) struct BackupWriter {
    runtime: Runtime,
    archive: Archive,
    tables: TableSet,
    /// The complete images of the current attempt, and the time at which it began.
    chains: Chains,
    time: Millis,
}

/// The download state of one partition's snapshot.
pub(super) struct SnapshotDownload {
    handle: ImageHandle,
    pub position: u64,
    /// The stored parts, the start of the next one, and the size in bytes at which that is stored.
    blob: Blob,
    part: Vec<u8>,
    part_bytes: usize,
    /// The chunks, which are skimmed to count `keys`, the keys received so far.
    stream: ImageStream,
    keys: u64,
    pub is_complete: bool,
}

impl BackupWriter {
    /// Claims an empty location.
    pub(super) fn create(location: &Location, skipped: &[u8]) -> Result<BackupWriter, Failure> {
        let (runtime, url) = (runtime()?, &location.url);
        let codec = Codec { id: RandomState::new().hash_one(url), key: location.key()? };
        let archive = Archive::new(store::open_for_writing(url)?, codec);
        if !runtime.block_on(archive.is_empty())? {
            return Err(format!("{url} is not empty: use a new location").into());
        }
        runtime.block_on(archive.claim(0))?;
        let tables =
            TableIndex::all().filter(|table| !skipped.contains(&u8::from(*table))).collect();
        Ok(BackupWriter { runtime, archive, tables, chains: Chains::default(), time: wall_clock() })
    }

    /// Deletes the images of any earlier attempt.
    fn restart(&mut self) -> Result<(), Failure> {
        (self.chains, self.time) = (Chains::default(), wall_clock());
        Ok(self.runtime.block_on(self.archive.delete_blobs(|_| true))?)
    }

    /// Starts one of `count` images.
    pub(super) fn begin(&self, handle: ImageHandle, count: usize) -> SnapshotDownload {
        let (blob, part_bytes) = (
            Blob::new(0, PartitionId(handle.partition), 0),
            PART_BYTES.min(BUFFERED_BYTES_MAX / count),
        );
        SnapshotDownload {
            handle,
            position: 0,
            blob,
            part: Vec::new(),
            part_bytes,
            stream: ImageStream::default(),
            keys: 0,
            is_complete: false,
        }
    }

    /// Appends an image's next chunk. An empty chunk marks its end.
    pub(super) fn append(
        &mut self,
        image: &mut SnapshotDownload,
        chunk: &[u8],
    ) -> Result<(), Failure> {
        let ImageHandle { partition, keys, now_ms, .. } = image.handle;
        (image.position, image.is_complete) =
            (image.position + chunk.len() as u64, chunk.is_empty());
        image.part.extend_from_slice(chunk);
        image.stream.push(chunk);
        image.keys +=
            image.stream.skim().map_err(|error| format!("partition {partition}: {error}"))?;
        if image.part.len() >= if image.is_complete { 1 } else { image.part_bytes } {
            let object =
                self.archive.seal_part(&mut image.blob, &std::mem::take(&mut image.part))?;
            self.runtime.block_on(self.archive.create(&object))?;
        }
        if image.is_complete {
            if image.keys != keys {
                return Err(format!(
                    "partition {partition} has sent {} of its {keys} keys",
                    image.keys
                )
                .into());
            }
            self.chains.0.insert(
                PartitionId(partition),
                Chain::of_image(image.blob.clone(), keys, self.tables, Millis(now_ms)),
            );
        }
        Ok(())
    }

    /// Reads the images back, and stores the segment that completes the backup.
    pub(super) fn finish(self, cluster: &str, metadata: Metadata) -> Result<(), Failure> {
        let BackupWriter { runtime, archive, chains, time, .. } = self;
        let blobs = || chains.0.values().filter_map(Chain::blob);
        let progress =
            Progress::new("verifying", Unit::Bytes, Some(blobs().map(|blob| blob.bytes).sum()));
        for name in blobs().flat_map(|blob| (0..blob.parts).map(|part| blob.part(part))) {
            progress.advance(runtime.block_on(archive.read(&name))?.len() as u64);
        }
        let manifest = Manifest {
            cluster: cluster.into(),
            newest: Some((0, time)),
            chains,
            catalog: Catalog::Copied(metadata),
            ..Manifest::default()
        };
        Ok(runtime
            .block_on(archive.create(&archive.seal_segment(&manifest, Default::default())?))?)
    }
}

impl SnapshotDownload {
    fn request(&self) -> Request {
        self.handle.request(self.position).argv().from(0).map(<[u8]>::to_vec).collect()
    }
}

fn request(args: &[&str]) -> Request {
    args.iter().map(|arg| arg.as_bytes().to_vec()).collect()
}

/// Downloads each snapshot into the backup, and returns the number of keys.
fn copy(
    client: &mut RetryingClient<'_>,
    images: Vec<ImageHandle>,
    writer: &mut BackupWriter,
) -> Result<u64, AttemptError> {
    writer.restart()?;
    let mut pulls: Vec<_> =
        images.iter().map(|image| writer.begin(image.clone(), images.len())).collect();
    let keys: u64 = pulls.iter().map(|pull| pull.handle.keys).sum();
    output::eprint_line(&format!("backing up {keys} keys of {} partitions", pulls.len()));
    let progress = Progress::new("backing up", Unit::Keys, Some(keys));
    // Download round-robin, because the cluster discards a snapshot that stays idle for too long.
    while pulls.iter().any(|pull| !pull.is_complete) {
        let mut open: Vec<&mut SnapshotDownload> =
            pulls.iter_mut().filter(|pull| !pull.is_complete).collect();
        for together in open.chunks_mut(PIPELINE_DEPTH) {
            pull(client, together, writer)?;
        }
        progress.set_position(pulls.iter().map(|pull| pull.keys).sum());
    }
    Ok(keys)
}

/// Releases the snapshots. There is no retry, because idle snapshots expire anyway.
fn release(client: &mut RetryingClient<'_>, job: &Job<'_>) {
    let _ = client.call_once(&[job.request("RELEASE")]);
}

/// Starts a snapshot of every partition. All snapshots reflect one instant, at or shortly before
/// the reply.
fn begin(client: &mut RetryingClient<'_>, job: &Job<'_>) -> Result<Vec<ImageHandle>, AttemptError> {
    let begin = [job.request("BACKUP")];
    let reply = loop {
        let reason = match client.call_once(&begin).map(|answers| answers.into_iter().next()) {
            Ok(Some(Value::Error(error))) if is_transient(&error) => Failure::from_reply(&error),
            Ok(other) => break other.unwrap_or(Value::Nil),
            Err(lost) => lost,
        };
        // Release before retrying. Otherwise two concurrent backups could each wait forever for the
        // other's snapshots.
        release(client, job);
        job.wait_for_partitions(client)?;
        client.back_off(reason)?;
    };
    client.record_progress();
    backup_images(&reply).ok_or_else(|| AttemptError::Fatal(unexpected_reply(&reply)))
}

/// Downloads one chunk of each snapshot in `pulls`.
fn pull(
    client: &mut RetryingClient<'_>,
    pulls: &mut [&mut SnapshotDownload],
    writer: &mut BackupWriter,
) -> Result<(), AttemptError> {
    let mut open: Vec<&mut &mut SnapshotDownload> = pulls.iter_mut().collect();
    while !open.is_empty() {
        let requests: Vec<Request> = open.iter().map(|pull| pull.request()).collect();
        let mut reason = None;
        match client.call_once(&requests) {
            // A lost chunk can be requested again, because the partition still has it.
            Err(lost) => reason = Some(lost),
            Ok(answers) => {
                let mut left = Vec::new();
                for (pull, answer) in open.into_iter().zip(answers) {
                    match answer {
                        Value::Bulk(piece) => writer.append(pull, &piece)?,
                        Value::Error(error) if error.starts_with("NOSNAPSHOT") => {
                            return Err(AttemptError::SnapshotLost(error));
                        }
                        Value::Error(error) if is_transient(&error) => {
                            reason = Some(Failure::from_reply(&error));
                            left.push(pull);
                        }
                        other => return Err(AttemptError::Fatal(unexpected_reply(&other))),
                    }
                }
                open = left;
            }
        }
        match reason {
            Some(reason) => client.back_off(reason)?,
            None => client.record_progress(),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::archive::Rebuilt;
    use crate::admin::fake;
    use quorate_base::ids::{Incarnation, Millis, TableIndex, TableSet};
    use quorate_store::tables::{Access, BackupStarted, Expires, KeyHasher, Tables};
    use std::path::Path;
    use tempfile::TempDir;

    const KEYS: u64 = 4_000;

    /// Overwrites every key in both partitions with a value that consists of the byte `round`.
    fn put_all(partitions: &mut [Tables; 2], round: u8) {
        for tables in partitions {
            for n in 0..KEYS {
                let key = format!("key{n}").into_bytes();
                let hash = tables.hasher().hash(&key);
                tables.begin(Millis(1), Access::Write);
                tables.put(TableIndex::default(), hash, &key, &[round; 300], Expires::Never);
            }
        }
    }

    /// The fake cluster's behaviour on one chunk request.
    #[derive(Clone, Copy)]
    enum ChunkFault {
        Healthy,
        /// The connection closes before the request is executed. `CutAfter` closes it afterwards.
        CutBefore,
        CutAfter,
        Refused(&'static str),
        /// The partition's leader changes.
        LeaderChanged,
    }

    /// A timeout long enough for the slowest test machine.
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Backs up a fake cluster that handles the nth chunk request according to `mood(n)`. Returns
    /// the result and a log of the backups started and released.
    fn back_up(
        timeout: Duration,
        dir: &Path,
        fault: fn(u64) -> ChunkFault,
    ) -> (Result<(), Failure>, Vec<&'static str>) {
        let mut partitions = [7, 8].map(|seed| Tables::new(KeyHasher::new(seed)));
        put_all(&mut partitions, 0);
        let (mut pieces, mut round, mut log) = (0, 0, Vec::new());
        let mut answer = |_: usize, args: &[Vec<u8>]| {
            let text = |at: usize| String::from_utf8_lossy(&args[at]).into_owned();
            let hex = |at: usize| u64::from_str_radix(&text(at), 16).unwrap();
            match text(1).as_str() {
                "BACKUP" => {
                    log.push("begun");
                    let mut reply = "*2\r\n".to_owned();
                    for (id, tables) in partitions.iter_mut().enumerate() {
                        let BackupStarted { token, items } =
                            tables.begin_backup(hex(2), TableSet::default()).unwrap();
                        reply +=
                            &format!("*4\r\n$16\r\n{token:016x}\r\n:{items}\r\n:{id}\r\n:1\r\n");
                    }
                    // Overwrite all keys after the backup's point in time.
                    round += 1;
                    put_all(&mut partitions, round);
                    Some(reply.into_bytes())
                }
                "IMAGE" => {
                    pieces += 1;
                    let number: usize = text(2).parse().unwrap();
                    let tables = &mut partitions[number];
                    let fault = fault(pieces);
                    match fault {
                        ChunkFault::CutBefore => return None,
                        ChunkFault::Refused(error) => {
                            return Some(format!("-{error}\r\n").into_bytes());
                        }
                        ChunkFault::LeaderChanged => {
                            tables.backups.reset(&mut tables.keyspace, Incarnation(pieces))
                        }
                        ChunkFault::Healthy | ChunkFault::CutAfter => {}
                    }
                    let piece = tables.backups.piece(
                        &mut tables.keyspace,
                        hex(3),
                        text(4).parse().unwrap(),
                    );
                    let Some(piece) = piece else { return Some(b"-NOSNAPSHOT gone\r\n".to_vec()) };
                    let head = format!("${}\r\n", piece.len());
                    let reply = [head.as_bytes(), piece, b"\r\n"].concat();
                    (!matches!(fault, ChunkFault::CutAfter)).then_some(reply)
                }
                "RELEASE" => {
                    log.push("released");
                    partitions
                        .iter_mut()
                        .for_each(|tables| tables.backups.release(&mut tables.keyspace, hex(2)));
                    Some(b"+OK\r\n".to_vec())
                }
                "STATUS" => Some(b"-LOADING no status\r\n".to_vec()),
                "BACKUPDONE" => {
                    assert_eq!(read(dir).keys(), 2 * KEYS, "only a complete backup is recorded");
                    Some(b"+OK\r\n".to_vec())
                }
                other => panic!("{other}"),
            }
        };
        let taken = fake::cluster(&mut answer, |cluster| take(cluster, &at(dir), &[], timeout));
        assert!(
            partitions.iter().all(|tables| tables.backups.backlog(&tables.keyspace) == 0),
            "all snapshots are \
                     released"
        );
        (taken, log)
    }

    /// Returns the rounds whose values appear in the backup.
    fn rounds(dir: &Path) -> Vec<u8> {
        let (backup, mut rounds) = (read(dir), Vec::new());
        for image in &backup.contents.images {
            backup
                .read(image, &mut |item| {
                    rounds.extend_from_slice(item.value.content());
                    Ok(())
                })
                .unwrap();
        }
        assert_eq!(rounds.len() as u64, 2 * 300 * KEYS);
        rounds.dedup();
        rounds
    }

    fn at(dir: &Path) -> Location {
        Location { url: dir.display().to_string(), key_file: None }
    }

    fn read(dir: &Path) -> Rebuilt {
        at(dir).open().unwrap().rebuild(&Default::default(), |all| all).unwrap()
    }

    #[test]
    fn lost_or_rejected_chunks_are_retried() {
        let dir = TempDir::new().unwrap();
        let (taken, log) = back_up(TIMEOUT, dir.path(), |piece| match piece {
            2 => ChunkFault::CutBefore,
            4 => ChunkFault::CutAfter,
            5 => ChunkFault::Refused("CLUSTERDOWN partition 1 has no leader"),
            6 => ChunkFault::Refused("TRYAGAIN not now"),
            _ => ChunkFault::Healthy,
        });
        assert_eq!((taken, log), (Ok(()), vec!["begun", "released"]));
        assert_eq!(rounds(dir.path()), [0]);
    }

    #[test]
    fn backup_restarts_after_losing_a_snapshot() {
        let dir = TempDir::new().unwrap();
        let (taken, log) = back_up(TIMEOUT, dir.path(), |piece| match piece {
            3 | 6 => ChunkFault::LeaderChanged,
            _ => ChunkFault::Healthy,
        });
        assert_eq!((taken, log), (Ok(()), vec!["begun", "begun", "begun", "released"]));
        assert_eq!(rounds(dir.path()), [2]);
    }

    #[test]
    fn a_backup_that_fails_leaves_nothing_behind() {
        for (fault, args) in [
            (
                (|_| ChunkFault::LeaderChanged) as fn(u64) -> ChunkFault,
                "NOSNAPSHOT gone (after 5 attempts)",
            ),
            (|_| ChunkFault::Refused("CLUSTERDOWN no leader"), "CLUSTERDOWN no leader (after"),
            (|_| ChunkFault::Refused("ERR what is this"), "ERR what is this"),
        ] {
            let dir = TempDir::new().unwrap();
            let (taken, _) = back_up(Duration::ZERO, dir.path(), fault);
            let reason = taken.unwrap_err().message;
            assert!(reason.starts_with(args), "{reason}");
            assert!(BackupWriter::create(&at(dir.path()), &[]).is_ok());
        }
    }
}
