//! The tool's access to a backup or an archive: choosing a moment, reading its keys, and listing
//! the history.

use super::progress::{Unit, reporter};
use super::{set_field, show};
use crate::output::{self, Failure};
use clap::Args;
use quorate_archive::archive::Archive;
use quorate_archive::codec::ArchiveKey;
use quorate_archive::error::ArchiveError;
use quorate_archive::history::{History, Moment};
use quorate_archive::manifest::{Damage, Gap, Manifest};
use quorate_archive::replay::{Contents, Image};
use quorate_archive::store;
use quorate_archive::verify::{Findings, verify};
use quorate_base::ids::{Millis, TableIndex, TableSet};
use quorate_commands::stats::runs;
use quorate_config::Secret;
use quorate_logging::time;
use quorate_store::image::ImageStream;
use quorate_store::image::merged::MergedReplicas;
use quorate_store::pages::PagedItem;
use quorate_sys::clock::wall_clock;
use serde_json::json;
use std::ops::ControlFlow;
use std::path::PathBuf;
use tokio::runtime::Runtime;

/// The most lost objects that an error names.
const LOSSES_SHOWN: usize = 20;

/// The most ms by which a chosen time may be ahead of this machine's clock.
const SKEW_MS: u64 = 60_000;

// The place of a backup or an archive. These structs have no doc comments, because clap would use
// them as the descriptions of the subcommands.
#[derive(Args, Clone, Debug)]
pub(super) struct Location {
    /// Directory, or URL that starts with s3://, gs:// or az://
    #[arg(value_name = "LOCATION")]
    pub url: String,
    /// File with the encryption key
    #[arg(long, value_name = "FILE")]
    pub key_file: Option<PathBuf>,
}

// The options of a command that reads either a running cluster, or a moment of its archive.
#[derive(Args, Debug)]
#[command(mut_arg("at", |arg| arg.requires("archive")), mut_arg("before", |arg| arg.requires("archive")))]
pub(super) struct OptionalArchive {
    /// Read from this archive or backup, without a cluster
    #[arg(long, value_name = "LOCATION")]
    archive: Option<String>,
    /// File with the archive's encryption key
    #[arg(long, value_name = "FILE", requires = "archive")]
    key_file: Option<PathBuf>,
    #[command(flatten)]
    pub choice: MomentChoice,
}

impl OptionalArchive {
    pub(super) fn location(&self) -> Option<Location> {
        Some(Location { url: self.archive.clone()?, key_file: self.key_file.clone() })
    }
}

#[derive(Args, Clone, Debug, Default)]
pub(super) struct MomentChoice {
    /// Use the state at this time, such as 2027-01-01T12:00:05Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| time::parse(text).ok_or("expected a time with a zone, such as 2027-01-01T12:00:05Z"))]
    at: Option<Millis>,
    /// Use the state just before a landmark: its number in `admin history`, or a command such as
    /// flushall if there is only one
    #[arg(long, value_name = "LANDMARK", conflicts_with = "at")]
    before: Option<String>,
}

impl MomentChoice {
    /// Returns whether the operator has chosen no moment.
    pub(super) fn is_newest(&self) -> bool {
        self.at.is_none() && self.before.is_none()
    }

    /// Returns whether the choice means this moment, however the archive grows.
    pub(super) fn is_fixed(&self, moment: &Moment) -> bool {
        self.at == Some(moment.time) || self.before.is_some()
    }

    async fn find(&self, history: &History<'_>) -> Result<Moment, ArchiveError> {
        let at = match (self.at, &self.before) {
            (Some(at), _) => at,
            (None, Some(name)) => return history.before(name).await,
            (None, None) => return history.newest().await,
        };
        let (moment, now) = (history.at(at).await?, wall_clock());
        if at.0 > moment.time.max(now).0.saturating_add(SKEW_MS) {
            return Err(ArchiveError::Usage(format!(
                "--at is in the future: it is {} now; check the zone",
                time::format(now)
            )));
        }
        if let seconds @ 3.. = at.0.saturating_sub(moment.time.0) / 1000 {
            output::eprint_line(&format!(
                "warning: the last cut is {seconds} s earlier: the cluster was idle, or the \
                 archive has a gap or is behind"
            ));
        }
        Ok(moment)
    }
}

impl Location {
    pub(super) fn key(&self) -> Result<Option<ArchiveKey>, Failure> {
        let Some(file) = self.key_file.clone() else { return Ok(None) };
        Ok(Some(ArchiveKey::new(&Secret::File(file).read().map_err(|error| error.to_string())?)?))
    }

    pub(super) fn open(&self) -> Result<OpenArchive, Failure> {
        let runtime = runtime()?;
        let archive = runtime.block_on(Archive::open(store::open(&self.url)?, self.key()?))?;
        Ok(OpenArchive { runtime, archive })
    }
}

/// Returns a runtime for the requests to a store.
pub(super) fn runtime() -> Result<Runtime, String> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())
}

/// Returns a phrase such as ` without tables 1-2, 4`, which is empty if the set has all tables.
pub(super) fn describe_omitted(tables: TableSet) -> String {
    let omitted = runs(
        TableIndex::all()
            .filter(|table| !tables.contains(*table))
            .map(|table| table.index() as u16),
    );
    if omitted.is_empty() { omitted } else { format!(" without tables {omitted}") }
}

/// A backup or an archive, for blocking code.
pub(super) struct OpenArchive {
    runtime: Runtime,
    archive: Archive,
}

impl OpenArchive {
    pub(super) fn id(&self) -> u64 {
        self.archive.id()
    }

    /// Prints the restorable range, and the newest `count` landmarks and gaps.
    pub(super) fn show_history(&self, count: usize) -> Result<(), Failure> {
        let (mut lines, mut entries) = (Vec::new(), Vec::new());
        let (oldest, head, loss) = self.run(async {
            let history = History::read(&self.archive).await?;
            let loss = history
                .visit_events(|manifest| {
                    let gap = manifest.events.gap.map(|Gap { from, to, is_switchover, .. }| {
                        let (from, to) = (time::format(from), time::format(to));
                        match is_switchover {
                            true => format!("{:>8}  {from}  switchover, until {to}", "-"),
                            false => format!("{:>8}  {from}  until {to}", "gap"),
                        }
                    });
                    let landmarks = manifest.events.landmarks.iter().rev();
                    entries.extend(landmarks.clone().map(|(number, one)| {
                        json!({ "number": number, "time_ms": one.time.0, "command": one.command })
                    }));
                    lines.extend(
                        landmarks
                            .map(|(number, one)| {
                                format!("{number:>8}  {}  {}", time::format(one.time), one.command)
                            })
                            .chain(gap),
                    );
                    if lines.len() > count {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    }
                })
                .await?;
            Ok((history.oldest_time().await?, history.head().clone(), loss))
        })?;
        entries.truncate(count);
        entries.reverse();
        set_field("landmarks", entries);
        show_range(oldest, &head)?;
        if let Some(loss) = loss {
            show(&format!(
                "{loss}, so some moments and landmarks are lost: run `admin verify-backup`"
            ))?;
        }
        let is_cut_short = lines.len() > count;
        lines.truncate(count);
        lines.extend(is_cut_short.then(|| "     ...  --count lists earlier ones".to_owned()));
        lines.extend((!lines.is_empty()).then(|| format!("\nLANDMARK  {:24}  COMMAND", "TIME")));
        lines.iter().rev().try_for_each(|line| show(line))
    }

    /// Returns the time and the eventual tables of the newest cut.
    pub(super) fn eventual_tables(&self) -> Result<(Millis, TableSet), Failure> {
        let Moment { time, manifest, .. } =
            self.run(async { History::read(&self.archive).await?.newest().await })?;
        Ok((time, manifest.eventual_tables()))
    }

    /// Checks all retained objects. An error names the lost ones, and the last time that needs none
    /// of them.
    pub(super) fn check_objects(&self) -> Result<(), Failure> {
        let Findings { losses, last_restorable } = self.runtime.block_on(async {
            verify(&History::read(&self.archive).await?, &mut reporter("checking", Unit::Objects))
                .await
        })?;
        if losses.is_empty() {
            return Ok(());
        }
        let mut parts: Vec<_> = losses.iter().take(LOSSES_SHOWN).map(ToString::to_string).collect();
        parts.extend(
            (losses.len() > LOSSES_SHOWN)
                .then(|| format!("{} objects are lost in all", losses.len())),
        );
        parts.push(last_restorable.map_or("no time is restorable".into(), |last| {
            format!("the last restorable time is {}", time::format(last))
        }));
        Err(parts.join("; ").into())
    }

    /// Rebuilds the chosen moment. `select` returns the wanted tables, given the archived ones.
    pub(super) fn rebuild(
        self,
        choice: &MomentChoice,
        select: impl FnOnce(TableSet) -> TableSet,
    ) -> Result<Rebuilt, Failure> {
        let moment = self.run(async { choice.find(&History::read(&self.archive).await?).await })?;
        let (wanted, at) = (select(moment.archived), time::format(moment.time));
        if let Some(table) = wanted.iter().find(|table| !moment.tables.contains(*table)) {
            return Err(match moment.archived.contains(table) {
                true => format!(
                    "the landmark has no exact position in table {table}: leave that table out, \
                     or use --at {at} for the last earlier cut"
                )
                .into(),
                false => format!("the backup does not include table {table}").into(),
            });
        }
        let before = moment
            .landmark
            .as_ref()
            .map(|(number, command)| format!(", just before {command} (landmark {number})"));
        output::eprint_line(&format!("reading the state of {at}{}", before.unwrap_or_default()));
        let moment = moment.restricted_to(wanted);
        let contents = self.run(Contents::rebuild(
            &self.archive,
            &moment,
            &mut reporter("replaying", Unit::Objects),
        ))?;
        Ok(Rebuilt { source: self, moment, contents })
    }

    /// Runs a read. If it meets a lost object, finds out what is still restorable.
    fn run<T>(&self, read: impl Future<Output = Result<T, ArchiveError>>) -> Result<T, Failure> {
        self.runtime.block_on(read).map_err(|error| {
            error.is_loss().then(|| self.check_objects().err()).flatten().unwrap_or(error.into())
        })
    }
}

/// Prints the restorable range, and the periods in it that lost objects have taken with them.
fn show_range(mut oldest: Millis, head: &Manifest) -> Result<(), Failure> {
    let (cluster, newest) = (&head.cluster, head.last_restorable());
    if let Some(Damage { from: None, end: Some((_, end)), .. }) = head.damage.first() {
        oldest = oldest.max(*end);
    }
    set_field("oldest_ms", newest.map(|_| oldest.0));
    set_field("newest_ms", newest.map(|newest| newest.0));
    let tables = head.chains.0.values().flat_map(|chain| chain.tables.iter()).collect();
    // A new primary has no chains at first.
    let without = if head.chains.0.is_empty() { String::new() } else { describe_omitted(tables) };
    show(&match newest.map(time::format) {
        Some(newest) => format!(
            "cluster '{cluster}'{without} is restorable from {} to {newest}",
            time::format(oldest)
        ),
        None => {
            format!("cluster '{cluster}' has no restorable time until new snapshots are stored")
        }
    })?;
    let mut periods = Vec::new();
    for Damage { object, from, end, .. } in &head.damage {
        let end = end.map(|(_, time)| time);
        periods.push(json!({ "object": object, "after_ms": from, "before_ms": end }));
        show(&format!(
            "gap: {object} is missing or damaged, so the times between {} and {} cannot be restored",
            from.map_or("the start".into(), time::format),
            end.map_or("the next snapshots".into(), time::format)
        ))?;
    }
    set_field("damage", periods);
    Ok(())
}

/// The keys of one moment.
pub(super) struct Rebuilt {
    source: OpenArchive,
    pub moment: Moment,
    pub contents: Contents,
}

impl Rebuilt {
    /// Returns the number of keys. A key of an eventual table counts once per replica.
    pub(super) fn keys(&self) -> u64 {
        self.contents.images.iter().map(|image| image.keys).fold(0, u64::saturating_add)
    }

    /// Returns the option that chooses this moment again.
    pub(super) fn option(&self) -> String {
        match &self.moment.landmark {
            Some((number, _)) => format!("--before {number}"),
            None => format!("--at {}", time::format(self.moment.time)),
        }
    }

    /// Returns a part of an image, or `None` after the last one.
    pub(super) fn part(&self, image: &Image, number: u32) -> Result<Option<Vec<u8>>, Failure> {
        self.source.run(self.contents.part(&self.source.archive, image, number))
    }

    /// Passes an image's keys to `put`, until that fails. Returns the finished decoder.
    pub(super) fn read(
        &self,
        image: &Image,
        put: &mut dyn FnMut(PagedItem<'_>) -> Result<(), Failure>,
    ) -> Result<ImageStream, Failure> {
        let damaged = |problem: &str| {
            format!("the image of partition {} is damaged: {problem}", image.partition)
        };
        let (mut stream, mut keys) = (ImageStream::default(), 0);
        for number in 0.. {
            let (Some(part), mut result) = (self.part(image, number)?, Ok(())) else { break };
            stream.push(&part);
            stream
                .decode(usize::MAX, &mut |item| {
                    keys += 1;
                    if result.is_ok() {
                        result = put(item);
                    }
                })
                .map_err(|problem| damaged(&problem))?;
            result?;
        }
        if stream.is_complete() && keys == image.keys {
            Ok(stream)
        } else {
            Err(damaged("it is incomplete").into())
        }
    }

    /// Merges the images with these numbers, which are the replicas of one eventual partition.
    pub(super) fn merge(&self, numbers: &[usize]) -> Result<MergedReplicas, Failure> {
        let mut merged = MergedReplicas::default();
        for image in numbers.iter().map(|number| &self.contents.images[*number]) {
            let invalid =
                || format!("the image of partition {} has an invalid record", image.partition);
            let stream = self.read(image, &mut |item| {
                Ok(merged.add(item).then_some(()).ok_or_else(invalid)?)
            })?;
            merged.end_image(&stream.watermark().ok_or_else(invalid)?.watermark);
        }
        Ok(merged)
    }
}
