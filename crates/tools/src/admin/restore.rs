//! Restores a backup into a cluster of any size.
//!
//! The whole backup is verified before the cluster is modified. The keys are then written with
//! ordinary pipelined commands. These are idempotent, so a write that was rejected or whose reply
//! was lost is retried, on another node if necessary. A failed restore reports its position, and
//! `--from` resumes it there.

use super::capacity::SpaceNeeded;
use super::image::{BackupFileSummary, ImageFile, inspect};
use super::manifest::{Image, Manifest};
use super::progress::{Progress, Unit};
use super::replicas::read_replicas;
use super::retry::{RetryingClient, is_transient};
use super::tables::{ClusterTables, TablesNeeded};
use super::writer::Writer;
use super::{Cluster, fence, functions, settings, show, unexpected_reply, users};
use crate::output;
use clap::Args;
use quorate_base::ids::TABLES;
use quorate_commands::dump::backup::{Commands, commands};
use quorate_resp::Value;
use quorate_store::eventual::context::Context;
use quorate_store::pages::PagedItem;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// The approximate chunk size for large values, in bytes. A lower `limits.value` in the cluster
/// takes precedence. Chunking is needed because appends can grow a value beyond the limit for one
/// argument.
pub(super) const PIECE_BYTES: usize = 1 << 20;

/// The policy for keys that already exist in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExistingKeys {
    /// The restore fails unless the cluster is empty.
    Reject,
    /// The existing keys are deleted first.
    Delete,
    /// An earlier restore wrote this many keys of the backup, and this restore resumes after them.
    Resume(u64),
}

// The parts of a backup that are restored only on request. This is not a doc comment, because clap
// would use it as the description of the subcommand.
#[derive(Clone, Copy, Debug, Default, Args)]
pub(super) struct OptionalParts {
    /// Also restore the values that CONFIG SET had stored
    #[arg(long)]
    settings: bool,
    /// Also create the backup's users; existing users are never changed
    #[arg(long)]
    users: bool,
}

/// A backup that has passed verification. The restore reads its files a second time.
pub(super) struct Verified<'a> {
    dir: &'a Path,
    manifest: Manifest,
    /// The files of strong partitions.
    plain: Vec<PathBuf>,
    /// For each eventual partition, the file and the watermark of each of its replicas.
    copies: Vec<Vec<(PathBuf, Context)>>,
    needed: TablesNeeded,
    space: SpaceNeeded,
    libraries: usize,
    users: usize,
}

/// Reads a backup and checks it against its manifest.
pub(super) fn verify(dir: &Path) -> Result<Verified<'_>, String> {
    let manifest = Manifest::read(dir)?;
    let (keys, files) = (manifest.keys, manifest.images.len());
    output::eprint_line(&format!("verifying {keys} keys in {files} files"));
    let libraries = manifest.functions.as_deref().map_or(Ok(0), functions::count)?;
    let users = manifest.users.as_deref().map(users::decode).transpose()?.unwrap_or_default().len();
    let progress = Progress::new("verifying", Unit::Bytes, Some(manifest.bytes));
    let (mut needed, mut space) = (TablesNeeded::default(), SpaceNeeded::default());
    let (mut plain, mut copies) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
    for image in &manifest.images {
        let path = dir.join(&image.file);
        let mark = ImageFile::watermark(&path)?;
        let BackupFileSummary { bytes, keys, crc32 } = inspect(&path, &progress, &mut |item| {
            needed.note(&item);
            if mark.is_none() {
                space.note(&item);
            }
        })?;
        let Image { bytes: bytes_then, keys: keys_then, crc32: crc32_then, .. } = *image;
        if (bytes, keys, crc32) != (bytes_then, keys_then, crc32_then) {
            return Err(format!("{} is damaged: checksum mismatch", path.display()));
        }
        match mark {
            Some(mark) => copies.entry(mark.group).or_default().push((path, mark.watermark)),
            None => plain.push(path),
        }
    }
    // Each replica may lack keys that the others have, so only the merged replicas show the size.
    let copies: Vec<_> = copies.into_values().collect();
    for group in &copies {
        read_replicas(group)?.for_each(|item| space.note(&item));
    }
    Ok(Verified { dir, manifest, plain, copies, needed, space, libraries, users })
}

impl Verified<'_> {
    /// Prints the result of `admin verify-backup`.
    pub(super) fn report(&self) -> Result<(), String> {
        let Verified { manifest, libraries, users, .. } = self;
        let Manifest { cluster, keys, settings, .. } = manifest;
        show(&format!(
            "the backup of cluster '{cluster}'{} is intact: {keys} keys, {libraries} function \
             libraries, {users} users, {} settings",
            manifest.describe_skipped(),
            settings.len()
        ))
    }

    /// Writes the backup's keys and functions to the cluster, and the requested optional parts.
    pub(super) fn restore(
        &self,
        cluster: &Cluster,
        held: ExistingKeys,
        parts: OptionalParts,
        timeout: Duration,
    ) -> Result<(), String> {
        let Verified { plain, copies, manifest: Manifest { keys, cluster: name, .. }, .. } = self;
        let done = match held {
            ExistingKeys::Resume(done) if done > *keys => {
                return Err(format!("--from {done}: the backup has {keys} keys"));
            }
            ExistingKeys::Resume(done) => done,
            ExistingKeys::Reject | ExistingKeys::Delete => 0,
        };
        if parts.users && self.manifest.users.is_none() {
            return Err("the backup contains no users: omit --users".into());
        }
        let tables = ClusterTables::of(cluster);
        self.needed.check(&tables)?;
        let mut client = RetryingClient::new(cluster, timeout);
        if held == ExistingKeys::Delete && count_keys(&mut client, 0..TABLES)? > 0 {
            let restored = parts.settings.then(|| self.manifest.settings.clone());
            self.space.check(cluster, &mut client, &restored.unwrap_or_default())?;
        }
        fence::end_all_epochs(cluster, &mut client)?;
        handle_existing_keys(&mut client, held, &self.manifest.skipped_tables)?;
        settings::restore(&mut client, &self.manifest.settings, parts.settings)?;
        if let Some(users) = &self.manifest.users {
            users::restore(&mut client, users, parts.users)?;
        }
        let piece_bytes = piece_bytes(&mut client)?;
        if let Some(functions) = &self.manifest.functions {
            functions::restore(&mut client, functions, piece_bytes)?;
        }
        drop(client);
        let mut writer = ItemWriter {
            writer: Writer::new(cluster, timeout),
            tables,
            piece_bytes,
            skipped: done,
            progress: Progress::new("restoring", Unit::Keys, Some(*keys)).resumed_at(done),
            stopped: None,
        };
        writer.writer.pass(done);
        let put = plain.iter().try_for_each(|path| {
            let mut reader = ImageFile::open(path)?;
            while reader.next(&mut |item| writer.put(&item))? {
                writer.check()?;
            }
            Ok(())
        });
        let put = put.and_then(|()| {
            for group in copies {
                let merged = read_replicas(group)?;
                merged.for_each(|item| writer.put(&item));
                writer.pass(merged.redundant());
                writer.check()?;
            }
            writer.writer.fence()
        });
        let done = writer.writer.resume_position();
        drop(writer);
        put.map_err(|reason: String| {
            let dir = self.dir.display();
            format!(
                "{reason}; the first {done} of {keys} keys are restored, resume with: restore {dir} \
                 --from {done}"
            )
        })?;
        let (without, dir) = (self.manifest.describe_skipped(), self.dir.display());
        show(&format!("restored {keys} keys of cluster '{name}'{without} from {dir}"))?;
        // A backup of an eventual table counts each replica's keys and tombstones.
        let expected = if copies.is_empty() { *keys } else { u64::MAX };
        report_remaining(cluster, 0..TABLES, expected, timeout)
    }
}

/// Prints the number of keys in `tables` after a load, if it is less than `expected`.
pub(super) fn report_remaining(
    cluster: &Cluster,
    tables: impl IntoIterator<Item = usize>,
    expected: u64,
    timeout: Duration,
) -> Result<(), String> {
    match count_keys(&mut RetryingClient::new(cluster, timeout), tables) {
        Ok(keys) if keys >= expected => Ok(()),
        Ok(keys) => show(&format!(
            "the cluster now holds {keys} keys: expired, deleted and evicted keys do not count"
        )),
        Err(reason) => show(&format!("the keys in the cluster could not be counted: {reason}")),
    }
}

/// Returns the chunk size for large values, in bytes, taking the cluster's argument limit into
/// account.
pub(super) fn piece_bytes(client: &mut RetryingClient<'_>) -> Result<usize, String> {
    let reply = client.call(&["CONFIG", "GET", "proto-max-bulk-len"])?;
    let Value::Array(reply) = reply else { return Err(unexpected_reply(&reply)) };
    let taken = reply.get(1).and_then(|value| match value {
        Value::Bulk(bytes) => std::str::from_utf8(bytes).ok()?.parse::<usize>().ok(),
        _ => None,
    });
    Ok(taken.map_or(PIECE_BYTES, |taken| taken.clamp(1, PIECE_BYTES)))
}

/// Applies the policy for existing keys: checks the cluster's key count, and flushes the cluster if
/// requested.
fn handle_existing_keys(
    client: &mut RetryingClient<'_>,
    held: ExistingKeys,
    skipped: &[u8],
) -> Result<(), String> {
    if held == ExistingKeys::Delete {
        for table in skipped {
            let keys = count_keys(client, [usize::from(*table)])?;
            if keys > 0 {
                return Err(format!(
                    "--force would delete the {keys} keys of table {table}, which the backup \
                     omits: nothing was changed; run FLUSHALL first to delete them"
                ));
            }
        }
    }
    let keys = count_keys(client, 0..TABLES)?;
    match held {
        ExistingKeys::Resume(1..) if keys == 0 => {
            Err("the cluster holds no keys, so there is no restore to resume: omit --from".into())
        }
        ExistingKeys::Reject if keys > 0 => Err(format!(
            "the cluster holds {keys} keys: use --force to delete them before \
                     restoring"
        )),
        ExistingKeys::Delete if keys > 0 => flush_all(client),
        _ => Ok(()),
    }
}

/// Deletes all keys. No fence revokes `FLUSHALL`, so it is not repeated if a node may still hold
/// it.
fn flush_all(client: &mut RetryingClient<'_>) -> Result<(), String> {
    loop {
        let replies = client.call_once(&[vec!["FLUSHALL".into()]]).map_err(|lost| {
            format!("{lost}; that node may still run FLUSHALL: restart it, and repeat the restore")
        })?;
        match transient_error(replies.iter())? {
            reason if reason.is_empty() => return Ok(()),
            reason => client.back_off(&reason)?,
        }
    }
}

pub(super) fn count_keys(
    client: &mut RetryingClient<'_>,
    tables: impl IntoIterator<Item = usize>,
) -> Result<u64, String> {
    let mut held = 0;
    for table in tables {
        // Send `SELECT` and `DBSIZE` together, because a new connection starts in table 0.
        loop {
            let select = [b"SELECT".to_vec(), table.to_string().into_bytes()].to_vec();
            let reason = match client.call_once(&[select, vec![b"DBSIZE".to_vec()]]) {
                Err(reason) => reason,
                Ok(answers) => match answers.as_slice() {
                    [Value::Simple(_), Value::Int(keys)] => {
                        held += keys.unsigned_abs();
                        client.record_progress();
                        break;
                    }
                    answers => transient_error(answers.iter())?,
                },
            };
            client.back_off(&reason)?;
        }
    }
    Ok(held)
}

/// Returns the last transient error among `answers`, or an empty string if there is none.
///
/// # Errors
/// Fails on a permanent error or an unexpected reply.
fn transient_error<'a>(answers: impl Iterator<Item = &'a Value>) -> Result<String, String> {
    let mut reason = String::new();
    for answer in answers {
        match answer {
            Value::Error(error) if is_transient(error) => reason.clone_from(error),
            Value::Simple(_) | Value::Int(_) => {}
            other => return Err(unexpected_reply(other)),
        }
    }
    Ok(reason)
}

/// The conversion of a backup's items to commands. The writer's position is the number of items
/// from the start of the backup, which a failed restore reports as the value for `--from`.
struct ItemWriter<'a> {
    writer: Writer<'a>,
    tables: ClusterTables,
    piece_bytes: usize,
    /// The number of items still to skip because an earlier restore wrote them.
    skipped: u64,
    progress: Progress,
    /// The error that stopped the writer, if any.
    stopped: Option<String>,
}

impl ItemWriter<'_> {
    fn check(&mut self) -> Result<(), String> {
        self.stopped.take().map_or(Ok(()), Err)
    }

    fn put(&mut self, item: &PagedItem<'_>) {
        if self.skipped == 0 && self.stopped.is_none() {
            self.stopped = self.write(item).err();
        }
        self.pass(1);
    }

    /// Moves past `items` items, which have been written or need no write.
    fn pass(&mut self, items: u64) {
        let skipped = items.min(self.skipped);
        self.skipped -= skipped;
        if self.stopped.is_none() {
            self.writer.pass(items - skipped);
            self.progress.set_position(self.writer.position());
        }
    }

    fn write(&mut self, item: &PagedItem<'_>) -> Result<(), String> {
        self.writer.select(item.table)?;
        match commands(*item, self.piece_bytes, self.tables.is_eventual(item.table)) {
            Commands::One(args) => self.writer.write(&args),
            Commands::Sequence(mut writes) => {
                writes.try_for_each(|args| self.writer.write_in_order(&args))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::fake;
    use crate::admin::manifest::image_name;
    use quorate_base::ids::{Millis, TableIndex, TableSet};
    use quorate_store::tables::{Access, Expires, KeyHasher, Tables};
    use std::collections::BTreeMap;
    use std::fs;
    use tempfile::TempDir;

    /// The fake cluster's argument size limit, in bytes. Some test values exceed it.
    const ARGUMENT_BYTES_MAX: usize = 896;

    type Keys = BTreeMap<(u8, Vec<u8>), (Vec<u8>, Option<u64>)>;

    const KEYS: usize = 3_000;

    /// A timeout long enough for the slowest test machine.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn write_image(dir: &Path, number: usize, mut tables: Tables) -> Image {
        let token = tables.begin_backup(1, TableSet::default()).unwrap().token;
        let mut bytes = Vec::new();
        while let Some(piece @ [_, ..]) =
            tables.backups.piece(&mut tables.keyspace, token, bytes.len() as u64)
        {
            bytes.extend_from_slice(piece);
        }
        let file = image_name(number);
        fs::write(dir.join(&file), bytes).unwrap();
        let BackupFileSummary { bytes, keys, crc32 } =
            inspect(&dir.join(&file), &Progress::new("reading", Unit::Bytes, None), &mut |_| ())
                .unwrap();
        Image { file, bytes, keys, crc32 }
    }

    /// Creates a backup of three files, and returns its directory and contents.
    fn backup() -> (TempDir, Keys) {
        let dir = TempDir::new().unwrap();
        let mut keys = Keys::new();
        let image = |number: usize| {
            let mut tables = Tables::new(KeyHasher::new(1));
            for n in (0..KEYS).filter(|n| n % 3 == number) {
                let table = TableIndex::new((n % 2 * 5) as u8).unwrap();
                let (key, value) = (format!("key{n}").into_bytes(), vec![n as u8; n % 900]);
                let expires = (n % 10 == 0).then_some(Millis(1 << 42));
                let expiry = expires.map_or(Expires::Never, Expires::At);
                tables.begin(Millis(1), Access::Write);
                tables.put(table, tables.hasher().hash(&key), &key, &value, expiry);
                keys.insert((table.into(), key), (value, expires.map(|at| at.0)));
            }
            write_image(dir.path(), number, tables)
        };
        let manifest = Manifest::new("c", 1, (0..3).map(image).collect());
        manifest.write(dir.path()).unwrap();
        (dir, keys)
    }

    /// The fake node's behaviour for a write, given the connection number and the write's index on
    /// that connection. Returns whether the write is applied, and the reply, or `None` to close the
    /// connection.
    type WriteBehaviour = fn(usize, usize) -> (bool, Option<&'static str>);

    /// Restores into a fake cluster that stores its data in `keys` and handles writes according to
    /// `behaviour`.
    fn restore_within(
        timeout: Duration,
        dir: &Path,
        held: ExistingKeys,
        behaviour: WriteBehaviour,
        keys: &mut Keys,
    ) -> Result<(), String> {
        let (mut table, mut writes, mut latest) = (0, 0, 0);
        let mut answer = |connection: usize, args: &[Vec<u8>]| {
            if connection != latest {
                (table, writes, latest) = (0, 0, connection);
            }
            let text = |at: usize| String::from_utf8_lossy(&args[at]).into_owned();
            let reply = match args[0].as_slice() {
                b"SELECT" => {
                    table = text(1).parse().unwrap();
                    "+OK".to_owned()
                }
                b"DBSIZE" => format!(":{}", keys.keys().filter(|key| key.0 == table).count()),
                b"EXISTS" => ":0".to_owned(),
                b"FLUSHALL" => {
                    keys.clear();
                    "+OK".to_owned()
                }
                b"CONFIG" => {
                    let taken = ARGUMENT_BYTES_MAX.to_string();
                    format!("*2\r\n$18\r\nproto-max-bulk-len\r\n${}\r\n{taken}", taken.len())
                }
                write => {
                    assert!(args.iter().all(|arg| arg.len() <= ARGUMENT_BYTES_MAX), "too large");
                    let (is_done, reply) = behaviour(connection, writes);
                    writes += 1;
                    let key = (table, args[1].clone());
                    match write {
                        _ if !is_done => {}
                        b"SET" => {
                            let expires = (args.len() == 5).then(|| text(4).parse().unwrap());
                            keys.insert(key, (args[2].clone(), expires));
                        }
                        b"SETRANGE" => {
                            let (at, piece) = (text(2).parse().unwrap(), &args[3]);
                            let (value, _) = keys.entry(key).or_default();
                            value.resize(value.len().max(at + piece.len()), 0);
                            value[at..at + piece.len()].copy_from_slice(piece);
                        }
                        b"PEXPIREAT" => {
                            let held = keys.get_mut(&key).expect("the key exists");
                            held.1 = Some(text(2).parse().unwrap());
                        }
                        other => panic!("{}", other.escape_ascii()),
                    }
                    reply?.to_owned()
                }
            };
            Some((reply + "\r\n").into_bytes())
        };
        fake::cluster(&mut answer, |cluster| {
            verify(dir)
                .and_then(|backup| backup.restore(cluster, held, OptionalParts::default(), timeout))
        })
    }

    fn restore(
        dir: &Path,
        held: ExistingKeys,
        behaviour: WriteBehaviour,
        keys: &mut Keys,
    ) -> Result<(), String> {
        restore_within(TIMEOUT, dir, held, behaviour, keys)
    }

    #[test]
    fn restore_retries_rejected_and_lost_writes() {
        let (dir, expected) = backup();
        let behaviour: WriteBehaviour = |connection, write| match (connection, write) {
            (1, _) => (false, Some("-LOADING waiting for nodes 2")),
            (2, 50) => (true, None),
            (3, _) if write % 5 == 0 => (true, Some("-UNKNOWN the leader was lost")),
            (4, _) if write % 7 == 0 => (false, Some("-TRYAGAIN the leader has changed")),
            (5, 0) => (false, None),
            (6, _) if write % 2 == 0 => (false, Some("-CLUSTERDOWN no leader")),
            _ => (true, Some("+OK")),
        };
        let mut keys = Keys::new();
        restore(dir.path(), ExistingKeys::Reject, behaviour, &mut keys).unwrap();
        assert!(keys == expected, "{} keys of {}", keys.len(), expected.len());
    }

    #[test]
    fn failed_restore_reports_resume_position() {
        let (dir, expected) = backup();
        let mut keys = Keys::new();
        let denied: WriteBehaviour = |_, write| match write {
            0..700 => (true, Some("+OK")),
            _ => (false, Some("-NOPERM no access to the key")),
        };
        let reason = restore(dir.path(), ExistingKeys::Reject, denied, &mut keys).unwrap_err();
        let (message, from) = reason.rsplit_once(" --from ").unwrap();
        let from: u64 = from.parse().unwrap();
        assert!(message.starts_with("key \"key"), "{reason}");
        assert!(message.contains(": NOPERM no access to the key; "), "{reason}");
        assert!(message.contains(&format!("{from} of 3000 keys are restored")), "{reason}");
        assert!((1..=700).contains(&from), "{reason}");
        let well: WriteBehaviour = |_, _| (true, Some("+OK"));
        // Without `--from` or `--force`, a non-empty cluster is rejected.
        let refused = restore(dir.path(), ExistingKeys::Reject, well, &mut keys).unwrap_err();
        assert!(refused.contains("--force"), "{refused}");
        let before = keys.len() as u64;
        restore(dir.path(), ExistingKeys::Resume(from), well, &mut keys).unwrap();
        assert!(keys == expected && before >= from);

        // Resuming into an empty cluster fails.
        let lost =
            restore(dir.path(), ExistingKeys::Resume(1), well, &mut Keys::new()).unwrap_err();
        assert!(lost.contains("no keys"), "{lost}");
        let far = restore(dir.path(), ExistingKeys::Resume(3001), well, &mut keys).unwrap_err();
        assert!(far.contains("3000 keys"), "{far}");
    }

    #[test]
    fn restore_times_out_without_progress() {
        let (temp, _) = backup();
        let mut keys = Keys::new();
        let never: WriteBehaviour = |_, _| (false, Some("-CLUSTERDOWN partition 3 has no leader"));
        let (dir, held) = (temp.path(), ExistingKeys::Reject);
        let reason = restore_within(Duration::ZERO, dir, held, never, &mut keys).unwrap_err();
        assert!(reason.starts_with("CLUSTERDOWN partition 3 has no leader (after"), "{reason}");
        assert!(reason.contains("; the first 0 of 3000 keys are restored"), "{reason}");
    }

    #[test]
    fn a_damaged_backup_deletes_nothing() {
        let (dir, expected) = backup();
        let path = dir.path().join(image_name(1));
        let original = fs::read(&path).unwrap();
        let well: WriteBehaviour = |_, _| (true, Some("+OK"));
        let mut keys = expected.clone();
        for at in [0, 4, 6, original.len() / 2, original.len() - 1] {
            let mut bytes = original.clone();
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
            let reason = restore(dir.path(), ExistingKeys::Delete, well, &mut keys).unwrap_err();
            assert!(reason.contains("partition-0001.image is damaged"), "{at}: {reason}");
            assert!(keys == expected, "{at}");
        }
        fs::write(&path, original).unwrap();
        keys.insert((3, b"other".to_vec()), (Vec::new(), None));
        restore(dir.path(), ExistingKeys::Delete, well, &mut keys).unwrap();
        assert!(keys == expected);
    }
}
