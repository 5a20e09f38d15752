//! `admin export`: writes a point-in-time copy of the cluster as an RDB file.
//!
//! The tool reads the snapshots of a running cluster or of a backup archive, and converts them with
//! an [`Export`]. It writes to a temporary file, which gets its final name only once it is complete
//! and synced.

use super::archive::{OptionalArchive, Rebuilt};
use super::backup::{AttemptError, Moment, read_moment};
use super::dialogue::set_field;
use super::divergence::SavedFile;
use super::progress::{Progress, Unit};
use super::retry::RetryingClient;
use super::{Cluster, show, unexpected_reply};
use crate::output::{self, Failure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use quorate_base::ids::TABLES;
use quorate_commands::argv::ArgvBuf;
use quorate_commands::dump::RdbTarget;
use quorate_commands::dump::export::{Export, ExportSource, ExportStep, ImageHandle, Loss};
use quorate_config::duration::parse_duration;
use quorate_resp::Value;
use quorate_store::number::parse_int;
use quorate_sys::clock::{clocks, wall_clock};
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::NamedTempFile;

/// The arguments of `admin export`.
#[derive(Debug, clap::Args)]
pub(super) struct ExportArgs {
    /// RDB file to create
    #[arg(value_parser = super::local_path())]
    file: PathBuf,
    #[command(flatten)]
    archive: OptionalArchive,
    /// Export the data that --node has saved of this partition after its replicas differed
    #[arg(long, value_name = "PARTITION", requires = "node", conflicts_with_all = ["archive", "skip_tables"])]
    diverged: Option<u32>,
    /// ID of the node whose saved data is exported
    #[arg(long, value_name = "ID", requires = "diverged")]
    node: Option<u16>,
    /// Round in which the data was saved, instead of the latest
    #[arg(long, value_name = "N", requires = "diverged")]
    round: Option<u64>,
    /// Oldest server that must load the file; Valkey also loads the default, redis-7.0
    #[arg(long, value_name = "SERVER", value_parser = target_parser())]
    target: Option<RdbTarget>,
    /// Write the file even if the target cannot represent some data, such as field expiry
    #[arg(long)]
    accept_loss: bool,
    /// Replace the file if it exists
    #[arg(long)]
    force: bool,
    /// Leave out these tables; their partitions may then be unavailable
    #[arg(long, value_name = "N,N", value_delimiter = ',', value_parser = clap::value_parser!(u8).range(..TABLES as i64))]
    skip_tables: Vec<u8>,
    /// Give up after this long without progress
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

fn target_parser() -> impl TypedValueParser<Value = RdbTarget> {
    PossibleValuesParser::new(RdbTarget::CHOICES.map(RdbTarget::name)).try_map(|name| {
        RdbTarget::CHOICES.into_iter().find(|one| one.name() == name).ok_or("unknown server")
    })
}

impl ExportArgs {
    /// Returns whether the source is a running cluster.
    pub(super) fn needs_cluster(&self) -> bool {
        self.archive.location().is_none()
    }
}

/// Exports the archive, or else the cluster.
pub(super) fn run(cluster: Option<Cluster>, args: &ExportArgs) -> Result<(), Failure> {
    let (path, target) = (args.file.display(), args.target());
    match args.file.symlink_metadata() {
        Ok(found) if !found.is_file() => return Err(format!("{path} is not a regular file").into()),
        Ok(_) if !args.force => {
            return Err(format!("{path} exists: use --force to replace it").into());
        }
        _ => {}
    }
    let (name, (export, file)) = match args.archive.location() {
        Some(location) => {
            let backup = location.open()?.rebuild(&args.archive.choice, |all| {
                all.iter().filter(|table| !args.skip_tables.contains(&u8::from(*table))).collect()
            })?;
            (backup.moment.manifest.cluster.clone(), convert_archive(&backup, args)?)
        }
        None => {
            let cluster = cluster.ok_or("--archive is needed without a cluster")?;
            let converted = match args.diverged.zip(args.node) {
                Some(replica) => {
                    convert_saved(SavedFile::find(&cluster, replica, args.round)?, args)
                }
                None => convert_cluster(&cluster, args),
            };
            (cluster.name.clone(), converted?)
        }
    };
    for loss in export.losses() {
        let label = if loss.needs_consent() { "data loss" } else { "note" };
        output::eprint_line(&format!("{label}: {target} {loss}"));
    }
    if args.target.is_none() && export.losses().any(Loss::crashes_newer_servers) {
        return Err(format!(
            "{path} was not written, because it could crash the server that loads it: choose that \
             server's version with --target"
        )
        .into());
    }
    if export.losses().any(Loss::needs_consent) && !args.accept_loss {
        return Err(format!(
            "{path} was not written, because data would be lost: follow the advice above, or add \
             --accept-loss"
        )
        .into());
    }
    args.publish(file).map_err(|error| args.describe(&error))?;
    let keys = export.keys_written();
    set_field("keys", keys);
    show(&format!("exported {keys} keys of cluster '{name}' for {target}: {path}"))
}

fn convert_cluster(
    cluster: &Cluster,
    args: &ExportArgs,
) -> Result<(Export, NamedTempFile), Failure> {
    let mut client = RetryingClient::new(cluster, args.timeout);
    read_moment(cluster, &mut client, &args.skip_tables, |client, moment| {
        convert(moment, args, |request| {
            match client.call(&request.argv().from(0).collect::<Vec<_>>())? {
                Value::Bulk(chunk) => Ok(chunk),
                Value::Error(error) if error.starts_with("NOSNAPSHOT") => {
                    Err(AttemptError::SnapshotLost(error))
                }
                other => Err(unexpected_reply(&other).into()),
            }
        })
    })
}

/// Answers the export's `CLUSTER IMAGE` requests with the saved data of a diverged replica.
fn convert_saved(
    mut file: SavedFile,
    args: &ExportArgs,
) -> Result<(Export, NamedTempFile), Failure> {
    let partition = args.diverged.unwrap_or_default();
    let images = vec![ImageHandle { partition, token: Vec::new(), keys: 0, now_ms: 0 }];
    convert(Moment { images, functions: None }, args, |request| {
        file.chunk_at(parse_int(request.argv().get(4)).unwrap_or(0) as u64)
    })
}

/// Answers the export's `CLUSTER IMAGE` requests with the parts of an archive's images.
fn convert_archive(
    backup: &Rebuilt,
    args: &ExportArgs,
) -> Result<(Export, NamedTempFile), Failure> {
    let images = &backup.contents.images;
    let handles = (0..).zip(images).map(|(partition, image)| ImageHandle {
        partition,
        token: Vec::new(),
        keys: image.keys,
        now_ms: image.time.0,
    });
    // The offset and the number of each image's last requested part. A request is for that part, or
    // for the next.
    let mut cursors = vec![(0, 0); images.len()];
    convert(
        Moment { images: handles.collect(), functions: backup.contents.metadata.functions.clone() },
        args,
        |request| {
            let [image, offset] =
                [2, 4].map(|at| parse_int(request.argv().get(at)).unwrap_or(0) as usize);
            let (last, part) = &mut cursors[image];
            *part += u32::from(std::mem::replace(last, offset) != offset);
            Ok(backup.part(&images[image], *part)?.unwrap_or_default())
        },
    )
}

/// Converts the snapshots into a new temporary file. `read` returns the chunk for a request.
fn convert<E: From<String> + From<Failure>>(
    Moment { images, functions }: Moment,
    args: &ExportArgs,
    mut read: impl FnMut(ArgvBuf) -> Result<Vec<u8>, E>,
) -> Result<(Export, NamedTempFile), E> {
    let mut file = args.create_temporary().map_err(|error| args.describe(&error))?;
    let libraries = functions.unwrap_or_default();
    let keys = images.iter().map(|image| image.keys).sum();
    let source = ExportSource { images, libraries, created: wall_clock() };
    let (mut export, mut chunk) = (Export::new(source, args.target()), Vec::new());
    let progress = Progress::new("exporting", Unit::Keys, Some(keys));
    loop {
        match export.step(&chunk, clocks().mono).map_err(|error| error.to_string())? {
            ExportStep::Read(request) => chunk = read(request)?,
            ExportStep::Write(bytes) => {
                file.write_all(&bytes).map_err(|error| args.describe(&error))?;
            }
            ExportStep::Done => return Ok((export, file)),
        }
        progress.set_position(export.keys_read());
    }
}

impl ExportArgs {
    fn target(&self) -> RdbTarget {
        self.target.unwrap_or(RdbTarget::Redis70)
    }

    fn directory(&self) -> &Path {
        self.file.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
    }

    /// Creates a file that only its owner can read, and that is deleted when it is dropped.
    fn create_temporary(&self) -> io::Result<NamedTempFile> {
        tempfile::Builder::new().prefix("export-").suffix(".partial").tempfile_in(self.directory())
    }

    /// Gives the complete file its final name, durably.
    fn publish(&self, file: NamedTempFile) -> io::Result<()> {
        file.as_file().sync_all()?;
        file.persist(&self.file)?;
        File::open(self.directory())?.sync_all()
    }

    fn describe(&self, error: &io::Error) -> String {
        format!("{}: {error}", self.file.display())
    }
}
