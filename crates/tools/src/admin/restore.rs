//! Restores a backup, or a point in time from a continuous backup (an *archive*), into a cluster of
//! any size.
//!
//! The data to restore is verified before the cluster is modified. The keys are then written with
//! pipelined commands. These are idempotent, so a write that got a transient error or whose reply
//! was lost is retried, on another node if necessary. A failed restore reports its position, and
//! `--from` resumes it there. [`merge`] describes a restore into tables that are in use.

use super::archive::{Location, MomentChoice, Rebuilt, describe_omitted};
use super::capacity::SpaceNeeded;
use super::dialogue::{confirm, set_field};
use super::merge::{self, Survey};
use super::progress::{Progress, Unit};
use super::retry::{RetryingClient, is_transient};
use super::selection::Selection;
use super::tables::{ClusterTables, TablesNeeded};
use super::writer::{Existing, Writer, piece_bytes};
use super::{Cluster, fence, functions, indexes, settings, show, unexpected_reply, users};
use crate::output::{Failure, Reword};
use clap::Args;
use quorate_archive::manifest::{Catalog, Metadata};
use quorate_base::ids::{Millis, TABLES, TableIndex, TableSet};
use quorate_base::slots::slot_of;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::dump::backup::{Commands, commands};
use quorate_config::duration::parse_duration;
use quorate_resp::Value;
use quorate_store::pages::PagedItem;
use quorate_store::value::{Encoding, Value as StoredValue};
use std::collections::BTreeMap;
use std::time::Duration;

/// The limits on the short strings that are sent together: the bytes of one key and value, the keys
/// that are collected, and the keys of one command.
const SHORT_BYTES_MAX: usize = 1 << 10;
const COLLECTED_KEYS: u64 = 2_048;
const MSET_KEYS: usize = 30;

/// The number of keys between two updates of the progress, which read the clock.
const PROGRESS_KEYS: u64 = 256;

// The arguments of `admin restore`. This is not a doc comment, because clap would use it as the
// description of the subcommand.
#[derive(Debug, Args)]
#[command(mut_arg("skip_unsupported", |arg| arg.hide(true)))]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    location: Location,
    #[command(flatten)]
    choice: MomentChoice,
    #[command(flatten)]
    selection: Selection,
    /// Drop the TTLs of keys in strong tables, to inspect keys that have expired since
    #[arg(long)]
    drop_ttls: bool,
    /// Delete all existing keys in the cluster first, after the backup has been verified
    #[arg(long, conflicts_with_all = ["patterns", "exclude", "databases", "map_db"])]
    force: bool,
    /// Add only the absent keys to the tables that --db names, which may be in use; not for queues
    #[arg(long, requires = "databases", conflicts_with = "force")]
    merge: bool,
    /// Also restore the values that CONFIG SET had stored
    #[arg(long)]
    settings: bool,
    /// Also create the backup's users; existing users are never changed
    #[arg(long)]
    users: bool,
    /// Resume an interrupted restore, skipping this many keys
    #[arg(long, value_name = "KEYS", conflicts_with = "force")]
    from: Option<u64>,
    /// Give up after this long without progress
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

/// A moment whose keys have all been decoded. The restore reads them a second time.
pub(super) struct Verified {
    backup: Rebuilt,
    /// The numbers of the images of strong partitions.
    plain: Vec<usize>,
    /// For each eventual partition, the numbers of its replicas' images.
    copies: Vec<Vec<usize>>,
    needed: TablesNeeded,
    space: SpaceNeeded,
    /// The number of selected keys, and the tables that they go to.
    selected: u64,
    targets: TableSet,
    /// The definitions of the search indexes, by the tables that they go to.
    definitions: BTreeMap<TableIndex, Vec<u8>>,
    libraries: usize,
    users: usize,
}

/// Runs `admin verify-backup`: checks every object, and rebuilds one moment.
pub(super) fn verify(location: &Location, choice: &MomentChoice) -> Result<(), Failure> {
    let archive = location.open()?;
    archive.check_objects()?;
    let Verified { backup, selected, libraries, users, .. } =
        Verified::new(archive.rebuild(choice, |all| all)?, &Selection::default())?;
    let (cluster, settings) =
        (&backup.moment.manifest.cluster, backup.contents.metadata.settings.len());
    set_field("cluster", cluster);
    set_field("keys", selected);
    show(&format!(
        "the backup of cluster '{cluster}'{} is intact: {selected} keys, {libraries} function \
         libraries, {users} users, {settings} settings",
        describe_omitted(backup.moment.tables),
    ))
}

impl RestoreArgs {
    /// Returns the options for adding the newest state of some tables to the cluster.
    pub(super) fn of_tables(
        location: Location,
        tables: TableSet,
        timeout: Duration,
    ) -> RestoreArgs {
        let (choice, drop_ttls, force, merge, settings, users) = Default::default();
        RestoreArgs {
            location,
            choice,
            selection: Selection::of(tables),
            drop_ttls,
            force,
            merge,
            settings,
            users,
            from: Some(0),
            timeout,
        }
    }

    /// Rebuilds and decodes the chosen moment, without contacting the cluster.
    pub(super) fn verify(&self) -> Result<Verified, Failure> {
        let named = self.selection.named_tables()?;
        let backup = self.location.open()?.rebuild(&self.choice, |all| named.unwrap_or(all))?;
        let has_history = !matches!(backup.moment.manifest.catalog, Catalog::Copied(_));
        if has_history && self.from.is_some() && !self.choice.is_fixed(&backup.moment) {
            return Err("--from resumes a failed restore, and needs the --at or --before that it has printed".into());
        }
        if has_history && self.choice.is_newest() && backup.keys() == 0 {
            return Err("the newest state has no keys: choose one with --before or --at, from `admin history`".into());
        }
        Verified::new(backup, &self.selection)
    }
}

impl Verified {
    pub(super) fn new(backup: Rebuilt, selection: &Selection) -> Result<Verified, Failure> {
        let Metadata { functions, users, .. } = &backup.contents.metadata;
        let libraries = functions.as_deref().map_or(Ok(0), functions::count)?;
        let users = users.as_deref().map(users::parse).transpose()?.unwrap_or_default().len();
        let progress = Progress::new("verifying", Unit::Keys, Some(backup.keys()));
        let (mut needed, mut space) = (TablesNeeded::default(), SpaceNeeded::default());
        let (mut plain, mut copies) = (Vec::new(), BTreeMap::<_, Vec<_>>::new());
        let (mut read, mut selected, mut targets) = (0_u64, 0, TableSet::default());
        let mut definitions = BTreeMap::new();
        for (number, image) in backup.contents.images.iter().enumerate() {
            let stream = backup.read(image, &mut |item| {
                read += 1;
                if read.is_multiple_of(PROGRESS_KEYS) {
                    progress.set_position(read);
                }
                let Some(item) = selection.apply(item) else { return Ok(()) };
                selected += 1;
                targets.insert(item.table);
                needed.note(&item);
                if !matches!(item.value.encoding(), Encoding::Siblings | Encoding::Pieces) {
                    space.note(&item);
                }
                Ok(())
            })?;
            for (table, catalog) in stream.index_definitions() {
                definitions.extend(
                    selection
                        .table(table.index() as u64)
                        .ok()
                        .flatten()
                        .map(|table| (table, catalog.to_vec())),
                );
            }
            match stream.watermark() {
                Some(mark) => copies.entry(mark.group).or_default().push(number),
                None => plain.push(number),
            }
        }
        // Each replica may lack keys that the others have, so only the merged replicas show the
        // size.
        let copies: Vec<_> = copies.into_values().collect();
        for group in &copies {
            backup
                .merge(group)?
                .for_each(|item| selection.apply(item).iter().for_each(|item| space.note(item)));
        }
        Ok(Verified {
            backup,
            plain,
            copies,
            needed,
            space,
            selected,
            targets,
            definitions,
            libraries,
            users,
        })
    }

    /// Fails unless the cluster's tables can hold the keys.
    pub(super) fn check_tables(&self, cluster: &Cluster) -> Result<(), Failure> {
        Ok(self.needed.check(&ClusterTables::of(cluster))?)
    }

    /// Writes the selected keys to the cluster. A restore of all keys also writes the functions.
    pub(super) fn restore(&self, cluster: &Cluster, args: &RestoreArgs) -> Result<(), Failure> {
        let (Verified { backup, selected, .. }, timeout) = (self, args.timeout);
        let (keys, done, tables) =
            (backup.keys(), args.from.unwrap_or(0), ClusterTables::of(cluster));
        if done > keys {
            return Err(format!("--from {done}: the backup has {keys} keys").into());
        }
        if let Some(table) =
            self.targets.iter().find(|table| args.merge && tables.strong_class(*table).is_none())
        {
            return Err(format!(
                "--merge needs strong tables, because an eventual one cannot write a key only if \
                 it is absent: nothing was changed; restore table {table} into an empty table of \
                 its kind with --map-db FROM:TO, and copy the keys that you need"
            )
            .into());
        }
        self.needed.check(&tables)?;
        let piece_bytes =
            self.prepare(cluster, &mut RetryingClient::new(cluster, timeout), args)?;
        let mut writer = ItemWriter {
            writer: Writer::new(cluster, timeout),
            client: RetryingClient::new(cluster, timeout),
            tables,
            args,
            written: 0,
            piece_bytes,
            skipped: done,
            strings: BTreeMap::new(),
            unpassed: 0,
            progress: Progress::new("restoring", Unit::Keys, Some(keys)).resumed_at(done),
        };
        writer.writer.pass(done);
        if args.merge {
            writer.writer.keep_existing();
        }
        self.write(&mut writer).reword(|reason| {
            let (done, moment) = (writer.writer.resume_position(), backup.option());
            let mode = if args.merge { " --merge" } else { "" };
            if args.merge {
                // If this fails too, the next merge deletes the staging keys.
                merge::remove_staging_keys(&mut writer.client, self.targets).ok();
            }
            format!("{reason}; the first {done} of {keys} keys are restored, resume with: {moment}{mode} --from {done}")
        })?;
        let (written, kept) = (writer.written, writer.writer.kept());
        drop(writer);
        let (name, url) = (&backup.moment.manifest.cluster, &args.location.url);
        if args.merge {
            return report_merge(written, &kept, &format!("cluster '{name}' from {url}"));
        }
        let without = if args.selection.is_everything() {
            describe_omitted(backup.moment.tables)
        } else {
            String::new()
        };
        set_field("keys", selected);
        show(&format!("restored {selected} keys of cluster '{name}'{without} from {url}"))?;
        // A backup of an eventual table counts each replica's keys and tombstones.
        let expected = if self.copies.is_empty() { *selected } else { u64::MAX };
        report_remaining(cluster, self.targets.iter().map(TableIndex::index), expected, timeout)
    }

    /// Makes the last checks, and does everything that precedes the first key. Returns the size of
    /// a value's pieces.
    fn prepare(
        &self,
        cluster: &Cluster,
        client: &mut RetryingClient<'_>,
        args: &RestoreArgs,
    ) -> Result<usize, Failure> {
        let (Metadata { functions, settings, users }, is_whole) =
            (&self.backup.contents.metadata, args.selection.is_everything());
        if args.users && users.is_none() {
            return Err("the backup contains no users: omit --users".into());
        }
        let held = self.count_existing_keys(client, args)?;
        // The estimate is high. It must not keep an operator from trying a cluster that has nothing
        // to lose.
        if args.from.is_none() && (!args.force || held > 0) {
            let advice = match held {
                _ if !is_whole => ", or select fewer keys",
                0 => "; --force tries anyway",
                _ => ", or run FLUSHALL first to try anyway",
            };
            let restored = if args.settings { settings.clone() } else { BTreeMap::new() };
            self.space
                .check(cluster, client, &restored, !is_whole)
                .reword(|problem| problem + advice)?;
        }
        // Even an empty cluster may receive keys before the flush.
        if args.force {
            confirm(&format!("delete all keys of cluster '{}', now {held}", cluster.name))?;
        }
        if args.merge {
            self.confirm_merge(client, args)?;
            merge::remove_staging_keys(client, self.targets)?;
        }
        if is_whole {
            fence::end_all_epochs(cluster, client)?;
        }
        // An earlier load's late writes may have arrived before the fence.
        if self.count_existing_keys(client, args)? > 0 && args.force {
            flush_all(client)?;
        }
        if is_whole || args.settings {
            settings::restore(client, settings, args.settings)?;
        }
        if let Some(users) = users.as_ref().filter(|_| is_whole || args.users) {
            users::restore(client, users, args.users)?;
        }
        let piece_bytes = piece_bytes(client)?;
        if let Some(functions) = functions.as_ref().filter(|_| is_whole) {
            functions::restore(client, functions, piece_bytes)?;
        }
        // A merge adds keys to tables that are in use, whose indexes may have been dropped on purpose.
        for (table, catalog) in self.definitions.iter().filter(|_| !args.merge) {
            indexes::restore(client, table.index() as u64, catalog)?;
        }
        Ok(piece_bytes)
    }

    /// Describes a merge, with the keys that it will keep, and requires confirmation. It does so even
    /// if no key exists, because workers would also take jobs from a partly restored queue.
    fn confirm_merge(
        &self,
        client: &mut RetryingClient<'_>,
        args: &RestoreArgs,
    ) -> Result<(), Failure> {
        let progress = Progress::new("comparing", Unit::Keys, Some(self.backup.keys()));
        let (mut survey, mut read, mut selected) = (Survey::new(client), 0_u64, 0);
        for image in self.plain.iter().map(|number| &self.backup.contents.images[*number]) {
            self.backup.read(image, &mut |item| {
                read += 1;
                if read.is_multiple_of(PROGRESS_KEYS) {
                    progress.set_position(read);
                }
                let is_due = read > args.from.unwrap_or(0);
                let Some(item) = args.selection.apply(item).filter(|_| is_due) else {
                    return Ok(());
                };
                selected += 1;
                survey.add(&item)
            })?;
        }
        let existing = survey.finish()?;
        drop(progress);
        confirm(&format!(
            "add {} absent keys, even any that were deleted on purpose, and keep {} that exist{}. \
             A merge loses jobs of a queue: restore queues into an empty table, with --map-db",
            selected - existing.count,
            existing.count,
            existing.examples()
        ))
    }

    /// Returns the number of keys in the way of the restore. Fails unless the options allow for
    /// them.
    fn count_existing_keys(
        &self,
        client: &mut RetryingClient<'_>,
        args: &RestoreArgs,
    ) -> Result<u64, Failure> {
        if !args.selection.is_everything() {
            for table in self.targets.iter().filter(|_| args.from.is_none() && !args.merge) {
                if let keys @ 1.. = count_keys(client, [table.index()])? {
                    return Err(format!(
                        "table {table} holds {keys} keys: choose an empty table with --db FROM \
                         --map-db FROM:TO, or add only the absent keys with --merge"
                    )
                    .into());
                }
            }
            return Ok(0);
        }
        for table in TableIndex::all()
            .filter(|table| args.force && !self.backup.moment.tables.contains(*table))
        {
            if let keys @ 1.. = count_keys(client, [table.index()])? {
                return Err(format!(
                    "--force would delete the {keys} keys of table {table}, which the backup \
                     omits: nothing was changed; run FLUSHALL first to delete them"
                )
                .into());
            }
        }
        match (count_keys(client, 0..TABLES)?, args.from) {
            (0, Some(1..)) => {
                Err("the cluster holds no keys, so there is no restore to resume: omit --from"
                    .into())
            }
            (keys @ 1.., None) if !args.force => Err(format!(
                "the cluster holds {keys} keys: use --force to delete them before restoring, or restore \
                 into an empty table with --db FROM --map-db FROM:TO"
            ).into()),
            (keys, _) => Ok(keys),
        }
    }

    fn write(&self, writer: &mut ItemWriter<'_>) -> Result<(), Failure> {
        for image in self.plain.iter().map(|number| &self.backup.contents.images[*number]) {
            self.backup.read(image, &mut |item| writer.put(item, image.time))?;
        }
        for group in &self.copies {
            let (merged, mut result) = (self.backup.merge(group)?, Ok(()));
            merged.for_each(|item| {
                if result.is_ok() {
                    result = writer.put(item, Millis::LATEST)
                }
            });
            result?;
            writer.pass(merged.redundant());
        }
        writer.send_strings()?;
        writer.writer.fence()
    }
}

/// Prints the result of a merge that has tried to write `written` keys of `source`.
fn report_merge(written: u64, kept: &Existing, source: &str) -> Result<(), Failure> {
    let Existing { count, uncertain, .. } = kept;
    let restored = written - count - uncertain;
    set_field("keys", restored);
    set_field("kept", count);
    set_field("uncertain", uncertain);
    show(&format!("restored {restored} keys of {source}"))?;
    show(&format!("kept {count} keys that exist{}", kept.examples()))?;
    if *uncertain == 0 {
        return Ok(());
    }
    show(&format!("{uncertain} more keys were either restored or kept: their replies were lost"))
}

/// Prints the number of keys in `tables` after a load, if it is less than `expected`.
pub(super) fn report_remaining(
    cluster: &Cluster,
    tables: impl IntoIterator<Item = usize>,
    expected: u64,
    timeout: Duration,
) -> Result<(), Failure> {
    match count_keys(&mut RetryingClient::new(cluster, timeout), tables) {
        Ok(keys) if keys >= expected => Ok(()),
        Ok(keys) => show(&format!(
            "the cluster now holds {keys} keys: expired, deleted and evicted keys do not count"
        )),
        Err(reason) => {
            show(&format!("the keys in the cluster could not be counted: {}", reason.message))
        }
    }
}

/// Deletes all keys. No fence revokes `FLUSHALL`, so it is not repeated if a node may still hold
/// it.
fn flush_all(client: &mut RetryingClient<'_>) -> Result<(), Failure> {
    loop {
        let replies = client.call_once(&[vec!["FLUSHALL".into()]]).reword(|lost| {
            format!("{lost}; that node may still run FLUSHALL: restart it, and repeat the restore")
        })?;
        match transient_error(replies.iter())? {
            reason if reason.is_empty() => return Ok(()),
            reason => client.back_off(Failure::from_reply(&reason))?,
        }
    }
}

pub(super) fn count_keys(
    client: &mut RetryingClient<'_>,
    tables: impl IntoIterator<Item = usize>,
) -> Result<u64, Failure> {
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
                    answers => Failure::from_reply(&transient_error(answers.iter())?),
                },
            };
            client.back_off(reason)?;
        }
    }
    Ok(held)
}

/// Returns the last transient error among `answers`, or an empty string if there is none.
///
/// # Errors
/// Fails on a permanent error or an unexpected reply.
fn transient_error<'a>(answers: impl Iterator<Item = &'a Value>) -> Result<String, Failure> {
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
    /// The client for the commands of a merge that the writer cannot send.
    client: RetryingClient<'a>,
    /// The number of selected items that this run has written or, in a merge, tried to.
    written: u64,
    tables: ClusterTables,
    piece_bytes: usize,
    /// The number of items still to skip because an earlier restore wrote them.
    skipped: u64,
    /// The short keys and values that wait for others of their table and slot.
    strings: BTreeMap<(TableIndex, u16), ArgvBuf>,
    /// The number of items read since `strings` was last sent. The writer does not count them yet,
    /// because a resumed restore would otherwise skip keys that were never written.
    unpassed: u64,
    progress: Progress,
    args: &'a RestoreArgs,
}

impl ItemWriter<'_> {
    /// Writes an item unless it is skipped or not selected. `then` is the time of its image.
    fn put(&mut self, item: PagedItem<'_>, then: Millis) -> Result<(), Failure> {
        if self.skipped == 0
            && let Some(mut item) = self.args.selection.apply(item)
        {
            item.expires.take_if(|at| self.args.drop_ttls && then < *at);
            self.write(&item)?;
            self.written += 1;
        }
        self.pass(1);
        if self.unpassed >= if self.strings.is_empty() { PROGRESS_KEYS } else { COLLECTED_KEYS } {
            self.send_strings()
        } else {
            Ok(())
        }
    }

    /// Moves past `items` items, which have been written or need no write.
    fn pass(&mut self, items: u64) {
        let skipped = items.min(self.skipped);
        self.skipped -= skipped;
        self.unpassed += items - skipped;
    }

    fn send_strings(&mut self) -> Result<(), Failure> {
        for ((table, _), pairs) in std::mem::take(&mut self.strings) {
            self.writer.select(table)?;
            for args in Vec::from_iter(pairs.argv().from(0)).chunks(2 * MSET_KEYS) {
                self.writer.write(&[&[&b"MSET"[..]], args].concat())?;
            }
        }
        self.writer.pass(std::mem::take(&mut self.unpassed));
        self.progress.set_position(self.writer.position());
        Ok(())
    }

    fn write(&mut self, item: &PagedItem<'_>) -> Result<(), Failure> {
        if self.args.merge {
            self.writer.select(item.table)?;
            return merge::add(&mut self.writer, &mut self.client, item, self.piece_bytes);
        }
        if let (StoredValue::Encoded(Encoding::Plain, value), None) = (item.value, item.expires)
            && item.key.len() + value.len() <= SHORT_BYTES_MAX.min(self.piece_bytes)
            && self.tables.strong_class(item.table).is_some()
        {
            let pairs = self.strings.entry((item.table, slot_of(item.key).0)).or_default();
            pairs.push(item.key);
            pairs.push(value);
            return Ok(());
        }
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
    use crate::admin::backup::BackupWriter;
    use crate::admin::fake;
    use clap::FromArgMatches;
    use quorate_base::ids::{Millis, TableIndex, TableSet};
    use quorate_commands::dump::export::ImageHandle;
    use quorate_store::tables::{Access, Expires, KeyHasher, Tables};
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::Path;
    use tempfile::TempDir;

    /// The fake cluster's argument size limit, in bytes. Some test values exceed it.
    const ARGUMENT_BYTES_MAX: usize = 896;

    type Keys = BTreeMap<(u8, Vec<u8>), (Vec<u8>, Option<u64>)>;

    const KEYS: usize = 3_000;

    /// A timeout long enough for the slowest test machine.
    const TIMEOUT: Duration = Duration::from_secs(60);

    fn write_image(writer: &mut BackupWriter, number: usize, mut tables: Tables) {
        let begun = tables.begin_backup(1, TableSet::default()).unwrap();
        let mut image = writer.begin(
            ImageHandle {
                partition: number as u32,
                token: Vec::new(),
                keys: begun.items,
                now_ms: 1,
            },
            3,
        );
        while !image.is_complete {
            let piece =
                tables.backups.piece(&mut tables.keyspace, begun.token, image.position).unwrap();
            writer.append(&mut image, piece).unwrap();
        }
    }

    /// Creates a backup of three files, and returns its directory and contents.
    fn backup() -> (TempDir, Keys) {
        let dir = TempDir::new().unwrap();
        let mut keys = Keys::new();
        let mut writer = BackupWriter::create(
            &Location { url: dir.path().display().to_string(), key_file: None },
            &[],
        )
        .unwrap();
        for number in 0..3 {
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
            write_image(&mut writer, number, tables);
        }
        writer.finish("c", Metadata::default()).unwrap();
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
        held: &str,
        behaviour: WriteBehaviour,
        keys: &mut Keys,
    ) -> Result<(), Failure> {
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
            let line = format!("restore {} --timeout {}s {held}", dir.display(), timeout.as_secs());
            let matches = RestoreArgs::augment_args(clap::Command::new("restore"))
                .get_matches_from(line.split_whitespace());
            let args = RestoreArgs::from_arg_matches(&matches).unwrap();
            args.verify()?.restore(cluster, &args)
        })
    }

    fn restore(
        dir: &Path,
        held: &str,
        behaviour: WriteBehaviour,
        keys: &mut Keys,
    ) -> Result<(), Failure> {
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
        restore(dir.path(), "", behaviour, &mut keys).unwrap();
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
        let Failure { kind, message: reason } =
            restore(dir.path(), "", denied, &mut keys).unwrap_err();
        assert_eq!(kind, crate::output::FailureKind::Refused);
        let (message, from) = reason.rsplit_once(" --from ").unwrap();
        let from: u64 = from.parse().unwrap();
        assert!(message.starts_with("key \"key"), "{reason}");
        assert!(message.contains(": NOPERM no access to the key; "), "{reason}");
        assert!(message.contains(&format!("{from} of 3000 keys are restored")), "{reason}");
        assert!((1..=700).contains(&from), "{reason}");
        let well: WriteBehaviour = |_, _| (true, Some("+OK"));
        // Without `--from` or `--force`, a non-empty cluster is rejected.
        let refused = restore(dir.path(), "", well, &mut keys).unwrap_err().message;
        assert!(refused.contains("--force"), "{refused}");
        let before = keys.len() as u64;
        restore(dir.path(), &format!("--from {from}"), well, &mut keys).unwrap();
        assert!(keys == expected && before >= from);

        // Resuming into an empty cluster fails.
        let lost = restore(dir.path(), "--from 1", well, &mut Keys::new()).unwrap_err().message;
        assert!(lost.contains("no keys"), "{lost}");
        let far = restore(dir.path(), "--from 3001", well, &mut keys).unwrap_err().message;
        assert!(far.contains("3000 keys"), "{far}");
    }

    #[test]
    fn restore_times_out_without_progress() {
        let (temp, _) = backup();
        let mut keys = Keys::new();
        let never: WriteBehaviour = |_, _| (false, Some("-CLUSTERDOWN partition 3 has no leader"));
        let (dir, held) = (temp.path(), "");
        let reason =
            restore_within(Duration::ZERO, dir, held, never, &mut keys).unwrap_err().message;
        assert!(reason.starts_with("CLUSTERDOWN partition 3 has no leader (after"), "{reason}");
        assert!(reason.contains("; the first 0 of 3000 keys are restored"), "{reason}");
    }

    #[test]
    fn a_damaged_backup_deletes_nothing() {
        let (dir, expected) = backup();
        let path = dir.path().join("snapshots/0000000000-1-0/0");
        let original = fs::read(&path).unwrap();
        let well: WriteBehaviour = |_, _| (true, Some("+OK"));
        let mut keys = expected.clone();
        for at in [0, 4, 6, original.len() / 2, original.len() - 1] {
            let mut bytes = original.clone();
            bytes[at] ^= 1;
            fs::write(&path, bytes).unwrap();
            let reason = restore(dir.path(), "--force", well, &mut keys).unwrap_err().message;
            assert!(reason.contains("0000000000-1-0/0 is damaged"), "{at}: {reason}");
            assert!(keys == expected, "{at}");
        }
        fs::write(&path, original).unwrap();
        keys.insert((3, b"other".to_vec()), (Vec::new(), None));
        crate::admin::dialogue::begin(false, true);
        restore(dir.path(), "--force", well, &mut keys).unwrap();
        assert!(keys == expected);
    }
}
