//! `admin import`: loads RDB files into a cluster.
//!
//! The files are read twice. The first pass checks the format and looks for unsupported keys, so
//! that most bad files are rejected before the cluster is changed. The second pass writes.

use super::dialogue::{confirm, set_field};
use super::load::{Loader, OnExisting, Purpose};
use super::progress::{Progress, Unit};
use super::restore::{count_keys, report_remaining};
use super::retry::RetryingClient;
use super::selection::Selection;
use super::writer::KEY_EXISTS;
use super::{Cluster, show};
use crate::output::{self, Failure, Reword};
use clap::Args;
use quorate_config::duration::parse_duration;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::path::PathBuf;
use std::time::Duration;

/// The size of the read buffer in bytes.
const BUFFER_BYTES: usize = 64 << 10;

/// The number of hexadecimal digits that end a diskless transfer. `redis-cli --rdb -` leaves them
/// after the checksum.
const END_MARK_BYTES: usize = 40;

// The arguments of `admin import`. This is not a doc comment, because clap would use it as the
// description of the subcommand.
#[derive(Args, Debug)]
pub(super) struct Import {
    /// RDB files, such as one for each shard of a Redis Cluster
    #[arg(required = true, value_name = "FILE", value_parser = super::local_path())]
    files: Vec<PathBuf>,
    /// Only check the files, and report their keys, the memory needed and what cannot be stored
    #[arg(long)]
    dry_run: bool,
    /// Allow tables that are not empty, and overwrite the keys that are also in the files
    #[arg(long)]
    replace: bool,
    /// Resume an interrupted import, skipping this many keys; implies --replace
    #[arg(long, value_name = "KEYS", conflicts_with = "dry_run")]
    from: Option<u64>,
    #[command(flatten)]
    selection: Selection,
    /// Give up after this long without progress
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

impl Import {
    /// Runs the import. A dry run also works if `cluster` is the reason that none was found.
    pub(super) fn run(&self, cluster: Result<Cluster, Failure>) -> Result<(), Failure> {
        let files = self.open()?;
        match self.dry_run {
            true => self.dry_run(&files, cluster),
            false => self.write(&files, cluster?),
        }
    }

    fn write(&self, files: &[(File, u64)], cluster: Cluster) -> Result<(), Failure> {
        let mut loader = self.loader(Some(&cluster), Purpose::Verify)?;
        self.read(files, "verifying", &mut loader)
            .and_then(|()| self.check_start(&cluster, &loader))
            .reword(|problem| format!("{problem}; nothing was written"))?;
        if self.replace {
            confirm(&format!(
                "overwrite the keys of cluster '{}' that are in the files",
                cluster.name
            ))?;
        }
        let replaces = self.replace || self.from.is_some();
        let existing = if replaces { OnExisting::Replace } else { OnExisting::Fail };
        let mut loader = self.loader(Some(&cluster), Purpose::Write(existing))?;
        loader.resume_after(self.from.unwrap_or(0));
        self.read(files, "importing", &mut loader).reword(|problem| {
            let cause = match problem.ends_with(KEY_EXISTS) {
                true => ", because it is in several files or databases, or a client has written it",
                false => "",
            };
            format!(
                "{problem}{cause}; the import is incomplete: to resume it and overwrite existing \
                 keys, repeat the command with --from {}",
                loader.resume_position()
            )
        })?;
        let report = loader.report();
        set_field("keys", report.keys());
        show(&format!(
            "{report}\nimported {} keys into cluster '{}'",
            report.keys(),
            cluster.name
        ))?;
        let tables = report.tables().map(|table| table.index());
        report_remaining(&cluster, tables, report.keys(), self.timeout)
    }

    fn dry_run(
        &self,
        files: &[(File, u64)],
        cluster: Result<Cluster, Failure>,
    ) -> Result<(), Failure> {
        if let Err(problem) = &cluster {
            output::eprint_line(&format!(
                "assuming a cluster with the default settings: {}",
                problem.message
            ));
        }
        let mut loader = self.loader(cluster.as_ref().ok(), Purpose::DryRun)?;
        self.read(files, "verifying", &mut loader)?;
        let report = loader.report();
        set_field("keys", report.keys());
        show(&report.to_string())?;
        if report.unsupported > 0 && !self.selection.skip_unsupported {
            return Err(format!(
                "{} keys or functions cannot be stored: to import the rest, use --skip-unsupported",
                report.unsupported
            )
            .into());
        }
        cluster.iter().try_for_each(|cluster| self.check_start(cluster, &loader))?;
        show(&format!("{} keys can be imported; nothing was written", report.keys()))
    }

    /// Opens the files and returns them with their sizes. Both passes then read the same files,
    /// even if a server saves a new one under the same name.
    fn open(&self) -> Result<Vec<(File, u64)>, Failure> {
        let open = |path: &PathBuf| {
            if !path.metadata()?.is_file() {
                return Err(io::Error::other("not a regular file, so it cannot be read twice"));
            }
            let file = File::open(path)?;
            let bytes = file.metadata()?.len();
            Ok((file, bytes))
        };
        let named = |path: &PathBuf| {
            open(path).map_err(|error| format!("{}: {error}", path.display()).into())
        };
        self.files.iter().map(named).collect()
    }

    fn loader<'a>(
        &'a self,
        cluster: Option<&'a Cluster>,
        purpose: Purpose,
    ) -> Result<Loader<'a>, Failure> {
        Loader::with_purpose(cluster, &self.selection, purpose, self.timeout)
    }

    /// Passes all files to `loader`, from their start.
    fn read(
        &self,
        files: &[(File, u64)],
        action: &str,
        loader: &mut Loader<'_>,
    ) -> Result<(), Failure> {
        let total = files.iter().map(|(_, bytes)| bytes).sum();
        let (progress, mut before) = (Progress::new(action, Unit::Bytes, Some(total)), 0);
        for (path, (file, bytes)) in self.files.iter().zip(files) {
            read_file(file, loader, &|offset| progress.set_position(before + offset))
                .reword(|problem| format!("{}: {problem}", path.display()))?;
            before += bytes;
        }
        Ok(())
    }

    /// Checks the keys in the cluster against the options, after `loader` has read the files.
    fn check_start(&self, cluster: &Cluster, loader: &Loader<'_>) -> Result<(), Failure> {
        let report = loader.report();
        let mut client = RetryingClient::new(cluster, self.timeout);
        let mut occupied = None;
        for table in report.tables() {
            let keys = count_keys(&mut client, [table.index()])?;
            occupied = occupied.or((keys > 0).then_some((table, keys)));
        }
        let total = loader.resume_position();
        match (self.from, occupied) {
            (Some(from), _) if from > total => {
                Err(format!("--from {from}: the files have {total} keys").into())
            }
            (Some(1..), None) => {
                Err("the tables are empty, so there is no import to resume: omit --from".into())
            }
            (None, Some((table, keys))) if !self.replace => Err(format!(
                "table {table} already holds {keys} keys: to import anyway and overwrite the keys \
                 that are also in the files, use --replace"
            )
            .into()),
            _ => Ok(()),
        }
    }
}

/// Passes one file to `loader`, and checks that nothing follows its checksum.
fn read_file(
    mut file: &File,
    loader: &mut Loader<'_>,
    progress: &dyn Fn(u64),
) -> Result<(), Failure> {
    let text = |error: io::Error| error.to_string();
    file.rewind().map_err(text)?;
    let mut input = BufReader::with_capacity(BUFFER_BYTES, file);
    loader.load_rdb(&mut input, &mut |offset| progress(offset))?;
    let (end, mut tail) = (input.stream_position().map_err(text)?, Vec::new());
    input.take(END_MARK_BYTES as u64 + 1).read_to_end(&mut tail).map_err(text)?;
    match tail.as_slice() {
        [] => Ok(()),
        mark if mark.len() == END_MARK_BYTES && mark.iter().all(u8::is_ascii_hexdigit) => Ok(()),
        [b'*' | b'#', ..] => Err(format!(
            "commands follow the snapshot at byte {end}, so this is an append-only file: load it \
             into Redis, run SAVE, and import the resulting RDB file"
        )
        .into()),
        _ => Err(format!("unexpected data after the end of the snapshot at byte {end}").into()),
    }
}
