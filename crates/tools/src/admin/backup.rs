//! Point-in-time backups of a whole cluster.
//!
//! `CLUSTER BACKUP` locks every partition, starts a snapshot of each, and returns. This fixes the
//! backup's point in time. The snapshots are then downloaded in chunks while the cluster keeps
//! serving, so neither side buffers a whole snapshot. Each partition goes to its own file.
//! `manifest.json` is written last and marks the backup as complete.
//!
//! A partition's snapshot is lost when its leader changes. The whole backup then restarts at a new
//! point in time.

use super::image::{BackupFileSummary, inspect};
use super::manifest::{Image, MANIFEST, Manifest, image_name};
use super::progress::{Progress, Unit};
use super::retry::{Request, RetryingClient, is_transient};
use super::{Cluster, Node, availability, functions, settings, show, unexpected_reply, users};
use crate::output;
use quorate_base::ids::TABLES;
use quorate_commands::dump::export::ImageHandle;
use quorate_resp::{Value, backup_images};
use quorate_store::image::ImageStream;
use quorate_sys::clock::wall_clock;
use quorate_transport::socket::blocking;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The maximum number of attempts. A new attempt starts whenever a snapshot is lost.
const ATTEMPTS_MAX: u32 = 5;

/// The delay before the second attempt, which grows with each further one. The remaining snapshots
/// keep their leaders in place meanwhile, so that the handovers in progress can finish.
const RESTART_DELAY: Duration = Duration::from_millis(250);

/// The number of chunks requested per pipeline. The replies total less than a megabyte.
const PIPELINE_DEPTH: usize = 3;

/// The reason that a backup attempt failed.
pub(super) enum Failure {
    /// The point-in-time snapshot was lost. Another attempt may succeed.
    SnapshotLost(String),
    /// A permanent error.
    Fatal(String),
}

impl From<String> for Failure {
    fn from(reason: String) -> Failure {
        Failure::Fatal(reason)
    }
}

/// One point in time of the cluster.
pub(super) struct Moment {
    /// The partitions' snapshots.
    pub(super) images: Vec<ImageHandle>,
    /// The function libraries, as returned by [`functions::dump`].
    pub(super) functions: Option<String>,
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
    fn wait_for_partitions(&self, client: &mut RetryingClient<'_>) -> Result<(), String> {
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
            client.back_off(&reason)?;
        }
    }
}

/// Takes a backup of all tables except `skipped` into a new directory.
pub(super) fn take(
    cluster: &Cluster,
    dir: &Path,
    skipped: &[u8],
    timeout: Duration,
) -> Result<(), String> {
    prepare(dir)?;
    let mut client = RetryingClient::new(cluster, timeout);
    let copied = read_moment(cluster, &mut client, skipped, |client, moment| {
        Ok((copy(client, moment.images, dir)?, moment.functions))
    });
    let copied = copied
        .and_then(|copied| Ok((copied, settings::dump(&mut client)?, users::dump(&mut client)?)));
    let ((images, functions), settings, users) = copied.inspect_err(|_| clear(dir))?;
    let skipped_tables = skipped.to_vec();
    let manifest = Manifest {
        functions,
        settings,
        users,
        skipped_tables,
        ..Manifest::new(&cluster.name, wall_clock().0, images)
    };
    manifest.write(dir)?;
    if skipped.is_empty() {
        record_completion(&mut client);
    }
    let (keys, files, cluster) = (manifest.keys, manifest.images.len(), &cluster.name);
    let without = manifest.describe_skipped();
    show(&format!(
        "backed up {keys} keys of cluster '{cluster}'{without} in {files} files: {}",
        dir.display()
    ))
}

/// Sets the cluster's time of the last complete backup. The backup is valid even if that fails.
fn record_completion(client: &mut RetryingClient<'_>) {
    let reason = match client.call(&["CLUSTER", "BACKUPDONE"]) {
        Ok(Value::Simple(_)) => return,
        Ok(other) => unexpected_reply(&other),
        Err(reason) => reason,
    };
    output::eprint_line(&format!(
        "the backup is complete, but /metrics will not show it: {reason}"
    ));
}

/// Fixes a point in time of all tables except `skipped`, and passes it to `read`. Starts again at a
/// later point if a snapshot is lost.
pub(super) fn read_moment<T>(
    cluster: &Cluster,
    client: &mut RetryingClient<'_>,
    skipped: &[u8],
    mut read: impl FnMut(&mut RetryingClient<'_>, Moment) -> Result<T, Failure>,
) -> Result<T, String> {
    // `RandomState` is randomly seeded, which makes the name unique to this process.
    let name = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
    let job = Job { cluster, name, skipped };
    let mut attempts = 1;
    let outcome = loop {
        match fix_moment(client, &job).and_then(|moment| read(client, moment)) {
            Err(Failure::SnapshotLost(reason)) if attempts < ATTEMPTS_MAX => {
                output::eprint_line(&format!("{reason}; restarting the backup"));
                blocking::sleep(RESTART_DELAY * attempts);
                attempts += 1;
            }
            Err(Failure::SnapshotLost(reason)) => {
                break Err(format!("{reason} (after {attempts} attempts)"));
            }
            Err(Failure::Fatal(reason)) => break Err(reason),
            Ok(result) => break Ok(result),
        }
    };
    release(client, &job);
    outcome
}

/// Starts the snapshots, and reads the function libraries as of the same point in time.
fn fix_moment(client: &mut RetryingClient<'_>, job: &Job<'_>) -> Result<Moment, Failure> {
    job.wait_for_partitions(client)?;
    let functions = functions::dump(client)?;
    let images = begin(client, job)?;
    if functions::dump(client)? != functions {
        return Err(Failure::SnapshotLost(
            "the functions changed while the backup was starting".into(),
        ));
    }
    Ok(Moment { images, functions })
}

/// Creates the backup directory. Fails if it exists and is not empty.
fn prepare(dir: &Path) -> Result<(), String> {
    let problem = |error: std::io::Error| format!("{}: {error}", dir.display());
    fs::create_dir_all(dir).map_err(problem)?;
    if fs::read_dir(dir).map_err(problem)?.next().is_none() {
        // Sync the parent, so that the new directory survives a power loss.
        let parent = dir.parent().filter(|parent| !parent.as_os_str().is_empty());
        let parent = parent.unwrap_or(Path::new("."));
        return File::open(parent).and_then(|parent| parent.sync_all()).map_err(problem);
    }
    let detail = match dir.join(MANIFEST).exists() || !dir.join(image_name(0)).exists() {
        true => "",
        false => " (it contains an incomplete backup)",
    };
    Err(format!("{} is not empty{detail}: use a new directory", dir.display()))
}

/// Removes the files of a failed backup, so that the directory can be reused.
fn clear(dir: &Path) {
    for number in 0.. {
        // Any leftover files cannot be mistaken for a backup, because there is no manifest.
        if fs::remove_file(dir.join(image_name(number))).is_err() {
            return;
        }
    }
}

/// The download state of one partition's snapshot.
struct SnapshotDownload {
    /// The number in the name of the backup file.
    number: usize,
    handle: ImageHandle,
    path: PathBuf,
    position: u64,
    /// The chunks, which are skimmed to count `keys`, the keys received so far.
    stream: ImageStream,
    keys: u64,
    is_complete: bool,
}

impl SnapshotDownload {
    /// Creates the file, or truncates the one left by an earlier attempt.
    fn new(number: usize, handle: ImageHandle, dir: &Path) -> Result<SnapshotDownload, String> {
        let path = dir.join(image_name(number));
        let created =
            File::options().write(true).create(true).truncate(true).mode(0o600).open(&path);
        created.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(SnapshotDownload {
            number,
            handle,
            path,
            position: 0,
            stream: ImageStream::default(),
            keys: 0,
            is_complete: false,
        })
    }

    fn request(&self) -> Request {
        self.handle.request(self.position).argv().from(0).map(<[u8]>::to_vec).collect()
    }

    /// Appends the next chunk; an empty chunk marks the end. The file is reopened for each chunk,
    /// because there may be thousands of files.
    fn append(&mut self, piece: &[u8]) -> Result<(), String> {
        if piece.is_empty() {
            self.is_complete = true;
            return Ok(());
        }
        let append = || File::options().append(true).open(&self.path)?.write_all(piece);
        append().map_err(|error| format!("{}: {error}", self.path.display()))?;
        self.position += piece.len() as u64;
        self.stream.push(piece);
        self.keys +=
            self.stream.skim().map_err(|error| format!("{}: {error}", self.path.display()))?;
        Ok(())
    }

    /// Syncs the file, then reads it back to verify its size and key count.
    fn finish(&self, progress: &Progress) -> Result<Image, String> {
        let path = self.path.display();
        File::open(&self.path)
            .and_then(|file| file.sync_all())
            .map_err(|error| format!("{path}: {error}"))?;
        let BackupFileSummary { bytes, keys, crc32 } = inspect(&self.path, progress, &mut |_| ())?;
        debug_assert_eq!(self.keys, keys, "skimming finds every key");
        match (bytes, keys) == (self.position, self.handle.keys) {
            true => Ok(Image { file: image_name(self.number), bytes, keys, crc32 }),
            false => Err(format!("{path}: {keys} keys of {} in {bytes} bytes", self.handle.keys)),
        }
    }
}

fn request(args: &[&str]) -> Request {
    args.iter().map(|arg| arg.as_bytes().to_vec()).collect()
}

/// Downloads each snapshot into a file.
fn copy(
    client: &mut RetryingClient<'_>,
    images: Vec<ImageHandle>,
    dir: &Path,
) -> Result<Vec<Image>, Failure> {
    let pulls = (0..).zip(images).map(|(number, image)| SnapshotDownload::new(number, image, dir));
    let mut pulls = pulls.collect::<Result<Vec<_>, _>>()?;
    let keys: u64 = pulls.iter().map(|pull| pull.handle.keys).sum();
    output::eprint_line(&format!("backing up {keys} keys of {} partitions", pulls.len()));
    let progress = Progress::new("backing up", Unit::Keys, Some(keys));
    // Download round-robin, because the cluster discards a snapshot that stays idle for too long.
    while pulls.iter().any(|pull| !pull.is_complete) {
        let mut open: Vec<&mut SnapshotDownload> =
            pulls.iter_mut().filter(|pull| !pull.is_complete).collect();
        for together in open.chunks_mut(PIPELINE_DEPTH) {
            pull(client, together)?;
        }
        progress.set_position(pulls.iter().map(|pull| pull.keys).sum());
    }
    drop(progress);
    let bytes = pulls.iter().map(|pull| pull.position).sum();
    let progress = Progress::new("verifying", Unit::Bytes, Some(bytes));
    Ok(pulls.iter().map(|pull| pull.finish(&progress)).collect::<Result<_, _>>()?)
}

/// Releases the snapshots. There is no retry, because idle snapshots expire anyway.
fn release(client: &mut RetryingClient<'_>, job: &Job<'_>) {
    let _ = client.call_once(&[job.request("RELEASE")]);
}

/// Starts a snapshot of every partition. All snapshots reflect one instant, at or shortly before
/// the reply.
fn begin(client: &mut RetryingClient<'_>, job: &Job<'_>) -> Result<Vec<ImageHandle>, Failure> {
    let begin = [job.request("BACKUP")];
    let reply = loop {
        let reason = match client.call_once(&begin).map(|answers| answers.into_iter().next()) {
            Ok(Some(Value::Error(error))) if is_transient(&error) => error,
            Ok(other) => break other.unwrap_or(Value::Nil),
            Err(lost) => lost,
        };
        // Release before retrying. Otherwise two concurrent backups could each wait forever for the
        // other's snapshots.
        release(client, job);
        job.wait_for_partitions(client)?;
        client.back_off(&reason)?;
    };
    client.record_progress();
    backup_images(&reply).ok_or_else(|| Failure::Fatal(unexpected_reply(&reply)))
}

/// Downloads one chunk of each snapshot in `pulls`.
fn pull(
    client: &mut RetryingClient<'_>,
    pulls: &mut [&mut SnapshotDownload],
) -> Result<(), Failure> {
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
                        Value::Bulk(piece) => pull.append(&piece)?,
                        Value::Error(error) if error.starts_with("NOSNAPSHOT") => {
                            return Err(Failure::SnapshotLost(error));
                        }
                        Value::Error(error) if is_transient(&error) => {
                            reason = Some(error);
                            left.push(pull);
                        }
                        other => return Err(Failure::Fatal(unexpected_reply(&other))),
                    }
                }
                open = left;
            }
        }
        match reason {
            Some(reason) => client.back_off(&reason)?,
            None => client.record_progress(),
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::fake;
    use crate::admin::image::ImageFile;
    use crate::admin::restore::verify;
    use quorate_base::ids::{Incarnation, Millis, TableIndex, TableSet};
    use quorate_store::tables::{Access, BackupStarted, Expires, KeyHasher, Tables};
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
    ) -> (Result<(), String>, Vec<&'static str>) {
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
                "BACKUPDONE" => {
                    assert!(verify(dir).is_ok(), "only a complete backup is recorded");
                    Some(b"+OK\r\n".to_vec())
                }
                other => panic!("{other}"),
            }
        };
        let taken = fake::cluster(&mut answer, |cluster| take(cluster, dir, &[], timeout));
        assert!(
            partitions.iter().all(|tables| tables.backups.backlog(&tables.keyspace) == 0),
            "all snapshots are \
                     released"
        );
        (taken, log)
    }

    /// Returns the rounds whose values appear in the backup.
    fn rounds(dir: &Path) -> Vec<u8> {
        assert!(verify(dir).is_ok());
        let mut rounds = Vec::new();
        for number in 0..2 {
            let mut reader = ImageFile::open(&dir.join(image_name(number))).unwrap();
            while reader.next(&mut |item| rounds.extend_from_slice(item.value.content())).unwrap() {
            }
        }
        assert_eq!(rounds.len() as u64, 2 * 300 * KEYS);
        rounds.dedup();
        rounds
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
            let reason = taken.unwrap_err();
            assert!(reason.starts_with(args), "{reason}");
            assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        }
    }
}
