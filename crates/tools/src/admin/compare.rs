//! `admin compare`: checks that a Redis or Valkey server and the cluster hold the same data.
//!
//! 1. Scan that server (the source), and compare each key on both sides ([`key`]).
//! 2. Scan the cluster for keys that the source lacks.
//! 3. Compare the differing keys again, because live replication (`admin follow`) may still be
//!    applying their last write.
//! 4. Compare the function libraries.
//!
//! Values are read with ordinary commands, not with `DUMP`. The result is therefore independent of
//! the RDB code that copied the data, and a large value is read in pages. To bound memory, step 3
//! also runs and reports whenever the differing keys reach about 64 MiB.

mod key;
mod reader;

use self::key::{CLUSTER, Difference, KeyCheck, Rules, SOURCE, Stop, presence, quote};
use self::reader::Reader;
use super::dialogue::set_field;
use super::progress::{Progress, Unit};
use super::selection::Selection;
use super::source::{Shard, SourceOptions};
use super::tables::ClusterTables;
use super::{Cluster, show};
use crate::output::{self, Failure, FailureKind};
use clap::Args;
use quorate_base::ids::TableIndex;
use quorate_base::slots::slot_of;
use quorate_config::duration::parse_duration;
use quorate_transport::socket::blocking;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tokio::time::Instant;

/// The limits of one pipeline: the number of keys, and the estimated size of the replies in bytes.
const PIPELINE_KEYS_MAX: usize = 1_000;
const PIPELINE_BYTES_MAX: u64 = 1 << 20;

/// The maximum size of the differing keys that await a recheck, in bytes. Each key counts as its
/// length plus `SUSPECT_BYTES`.
const SUSPECTS_BYTES_MAX: usize = 64 << 20;
const SUSPECT_BYTES: usize = 512;

/// The delay before a recheck. It doubles from the minimum to the maximum.
const RECHECK_DELAY_MIN: Duration = Duration::from_millis(20);
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(1);

/// The default of `--expiry-tolerance` for a source that reports only relative times, in
/// milliseconds.
const RELATIVE_TOLERANCE: u64 = 1_000;

// No doc comment here: clap would use it as the description of the subcommand.
#[derive(Debug, Args)]
pub(super) struct CompareOptions {
    #[command(flatten)]
    source: SourceOptions,
    #[command(flatten)]
    selection: Selection,
    /// Recheck the differing keys for this long, in case a follower lags
    #[arg(long, default_value = "5s", value_name = "TIME", value_parser = parse_duration)]
    recheck: Duration,
    /// Accept expiry times that differ by this much; by default 0, or 1s before Redis 7
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    expiry_tolerance: Option<Duration>,
    /// Do not compare how often the pending entries of streams were delivered
    #[arg(long)]
    ignore_delivery_counts: bool,
    /// Give up after this long without progress
    #[arg(long, default_value = "60s", value_name = "TIME", value_parser = parse_duration)]
    timeout: Duration,
}

/// Runs the comparison, and prints the differences.
pub(super) fn run(cluster: &Cluster, options: &CompareOptions) -> Result<(), Failure> {
    let source = options.source.source()?;
    let (server, shards) = (source.server()?, source.settled_shards()?);
    let primaries: Vec<Cluster> = shards.iter().map(|shard| shard.primary.as_cluster()).collect();
    let timeout = options.timeout;
    let mut comparison = Comparison {
        options,
        shards: &shards,
        sources: primaries.iter().map(|primary| Reader::new(primary, timeout)).collect(),
        cluster: Reader::new(cluster, timeout),
        tables: ClusterTables::of(cluster),
        rules: Vec::new(),
        suspects: BTreeMap::new(),
        suspect_bytes: 0,
        tally: Tally { family: format!("{:?}", server.family), ..Tally::default() },
    };
    comparison.run(source.database.map(u64::from))?;
    let Tally { keys, skipped, differences, .. } = comparison.tally;
    let skipped = match skipped {
        0 => String::new(),
        keys => format!(", except {keys} that cannot be stored"),
    };
    let result = match differences {
        0 => "no differences".to_owned(),
        1 => "1 difference".to_owned(),
        count => format!("{count} differences"),
    };
    show(&format!("compared {keys} keys of {server} at {source}{skipped}: {result}"))?;
    set_field("keys", keys);
    set_field("differences", differences);
    if differences == 0 { Ok(()) } else { Err(FailureKind::Different.with("the two sides differ")) }
}

/// The location of a key on both sides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    database: u64,
    table: TableIndex,
    shard: usize,
}

/// A key that differed when it was last compared.
struct Suspect {
    difference: Difference,
    /// Whether two comparisons found different values, which means that the key is being written.
    is_changing: bool,
}

/// The databases of the source that map to each table.
type Databases = BTreeMap<TableIndex, Vec<u64>>;

/// The connections and the findings of one run.
struct Comparison<'a> {
    options: &'a CompareOptions,
    shards: &'a [Shard],
    /// The connections to the shards. `rules` has the same order.
    sources: Vec<Reader<'a>>,
    rules: Vec<Rules>,
    cluster: Reader<'a>,
    tables: ClusterTables,
    suspects: BTreeMap<Place, BTreeMap<Vec<u8>, Suspect>>,
    suspect_bytes: usize,
    tally: Tally,
}

impl Comparison<'_> {
    fn run(&mut self, only: Option<u64>) -> Result<(), Failure> {
        // After a cut-over, the old address may lead to the cluster, which always equals itself.
        if self.sources[0].info("server")?.contains_key("quorate_version") {
            return Err("the URL leads to a Quorate node: name the Redis or Valkey server".into());
        }
        let run_ids = self.run_ids()?;
        for source in &mut self.sources {
            let has_expiry_times = source.has_command("PEXPIRETIME")?;
            let tolerance = if has_expiry_times { 0 } else { RELATIVE_TOLERANCE };
            self.rules.push(Rules {
                has_expiry_times,
                has_field_expiry: [source.has_command("HPEXPIRETIME")?, true],
                is_eventual: false,
                tolerance: self
                    .options
                    .expiry_tolerance
                    .map_or(tolerance, |time| time.as_millis() as u64),
                ignores_delivery_counts: self.options.ignore_delivery_counts,
            });
        }
        let (databases, keys) = self.databases(only)?;
        self.scan_source(&databases, keys)?;
        self.scan_cluster(&databases)?;
        self.report_suspects()?;
        self.compare_libraries()?;
        // A `SCAN` cursor is meaningless to another process, so keys may have been missed.
        if self.run_ids()? != run_ids {
            return Err("the server restarted or failed over meanwhile: compare again".into());
        }
        Ok(())
    }

    fn run_ids(&mut self) -> Result<Vec<Option<String>>, Failure> {
        self.sources.iter_mut().map(|source| Ok(source.info("server")?.remove("run_id"))).collect()
    }

    /// Returns the selected databases and their approximate number of keys. A table has no
    /// databases if the source lacks the one that maps to it. Reports databases that have no table.
    fn databases(&mut self, only: Option<u64>) -> Result<(Databases, u64), Failure> {
        let mut sizes: BTreeMap<u64, u64> = BTreeMap::new();
        for source in &mut self.sources {
            for (database, keys) in source.key_counts()? {
                *sizes.entry(database).or_default() += keys;
            }
        }
        let (mut databases, mut total) = (Databases::new(), 0);
        // An empty database matters too, because its table must be empty.
        let numbers: BTreeSet<u64> = (0..=u16::MAX.into()).chain(sizes.keys().copied()).collect();
        for database in numbers.into_iter().filter(|one| only.is_none_or(|only| only == *one)) {
            match (self.options.selection.table(database), sizes.get(&database)) {
                (Ok(Some(table)), keys) => {
                    let exists = self.sources[0].has_database(database)?;
                    databases.entry(table).or_default().extend(exists.then_some(database));
                    total += keys.unwrap_or(&0);
                }
                (Err(_), Some(keys)) if self.options.selection.skip_unsupported => {
                    self.tally.keys += keys;
                    self.tally.skipped += keys;
                }
                (Err(_), Some(keys)) => {
                    let found = [format!("{keys} keys"), "no table (see --map-db)".into()];
                    self.tally.report(&format!("db{database}"), &found, "")?;
                }
                (Ok(None), _) | (Err(_), None) => {}
            }
        }
        if databases.is_empty() {
            return Err("no selected database has a table: check the URL, --db and --map-db".into());
        }
        Ok((databases, total))
    }

    fn scan_source(&mut self, databases: &Databases, keys: u64) -> Result<(), Failure> {
        let progress = Progress::new("comparing", Unit::Keys, Some(keys));
        for (&table, databases) in databases {
            for &database in databases {
                for shard in 0..self.sources.len() {
                    let mut cursor = Some(b"0".to_vec());
                    while let Some(mut keys) = self.sources[shard].scan(database, &mut cursor)? {
                        progress.advance(keys.len() as u64);
                        keys.retain(|key| self.options.selection.matches(key));
                        self.tally.keys += keys.len() as u64;
                        self.check(Place { database, table, shard }, keys)?;
                    }
                }
            }
        }
        Ok(())
    }

    fn scan_cluster(&mut self, databases: &Databases) -> Result<(), Failure> {
        let sizes = databases.keys().map(|table| self.cluster.size(number(*table)));
        let total = sizes.sum::<Result<u64, Failure>>()?;
        let progress = Progress::new("looking for extra keys", Unit::Keys, Some(total));
        for (&table, databases) in databases {
            let mut cursor = Some(b"0".to_vec());
            while let Some(keys) = self.cluster.scan(number(table), &mut cursor)? {
                progress.advance(keys.len() as u64);
                let mut by_shard: BTreeMap<usize, Vec<Vec<u8>>> = BTreeMap::new();
                for key in keys.into_iter().filter(|key| self.options.selection.matches(key)) {
                    by_shard.entry(self.shard_of(&key)).or_default().push(key);
                }
                for (shard, keys) in by_shard {
                    self.check_extra(table, databases, shard, keys)?;
                }
            }
        }
        Ok(())
    }

    fn shard_of(&self, key: &[u8]) -> usize {
        let slot = slot_of(key).0;
        let serves = |shard: &Shard| shard.slots.iter().any(|slots| slots.contains(&slot));
        self.shards.iter().position(serves).unwrap_or_default()
    }

    /// Compares those of a table's keys that none of its databases has.
    fn check_extra(
        &mut self,
        table: TableIndex,
        databases: &[u64],
        shard: usize,
        mut keys: Vec<Vec<u8>>,
    ) -> Result<(), Failure> {
        for database in databases {
            keys = self.sources[shard].missing(*database, keys)?;
        }
        match databases.first() {
            Some(&database) => self.check(Place { database, table, shard }, keys),
            None => keys.iter().try_for_each(|key| {
                let subject = format!("table {table} \"{}\"", key.escape_ascii());
                self.tally.report(&subject, &[false, true].map(presence), "")
            }),
        }
    }

    /// Compares keys, and keeps the differing ones for a recheck.
    fn check(&mut self, place: Place, keys: Vec<Vec<u8>>) -> Result<(), Failure> {
        for (key, difference) in self.differing(place, keys)? {
            self.suspect_bytes += key.len() + SUSPECT_BYTES;
            let suspect = Suspect { difference, is_changing: false };
            self.suspects.entry(place).or_default().insert(key, suspect);
        }
        if self.suspect_bytes >= SUSPECTS_BYTES_MAX { self.report_suspects() } else { Ok(()) }
    }

    /// Compares keys in pipelines, and returns those that differ.
    fn differing(
        &mut self,
        place: Place,
        keys: Vec<Vec<u8>>,
    ) -> Result<Vec<(Vec<u8>, Difference)>, Failure> {
        let mut rules = self.rules[place.shard];
        rules.is_eventual = self.tables.is_eventual(place.table);
        rules.has_field_expiry[CLUSTER] = !rules.is_eventual;
        let mut queue: VecDeque<_> =
            keys.into_iter().map(|key| KeyCheck::new(key, rules)).collect();
        let mut differing = Vec::new();
        while !queue.is_empty() {
            let mut bytes = 0;
            let fitting = queue.iter().take(PIPELINE_KEYS_MAX).take_while(|check| {
                bytes += check.round_bytes();
                bytes <= PIPELINE_BYTES_MAX
            });
            let count = fitting.count().max(1);
            let mut checks: Vec<KeyCheck> = queue.drain(..count).collect();
            let outcomes = self.round(place, &mut checks)?;
            // Unfinished keys return to the front, so that few keys hold a page at any time.
            for (check, outcome) in checks.into_iter().zip(outcomes).rev() {
                match outcome {
                    Ok(true) => queue.push_front(check),
                    Ok(false) => {}
                    Err(Stop::Unsupported(_)) if self.options.selection.skip_unsupported => {
                        self.tally.skipped += 1;
                    }
                    Err(Stop::Differs(difference) | Stop::Unsupported(difference)) => {
                        differing.push((check.key, difference));
                    }
                    Err(Stop::Failed(reason)) => {
                        return Err(reason.about(format!(
                            "db{} {}",
                            place.database,
                            quote(&check.key)
                        )));
                    }
                }
            }
        }
        Ok(differing)
    }

    /// Runs one round of each check, with one pipeline to each side.
    fn round(
        &mut self,
        place: Place,
        checks: &mut [KeyCheck],
    ) -> Result<Vec<Result<bool, Stop>>, Failure> {
        let (mut requests, mut ranges) = ([Vec::new(), Vec::new()], Vec::new());
        for check in checks.iter() {
            ranges.push([SOURCE, CLUSTER].map(|side| {
                let start = requests[side].len();
                requests[side].extend(check.requests(side));
                start..requests[side].len()
            }));
        }
        let [theirs, ours] = requests;
        // Read the source last. If the cluster has expired a key, the source's time then shows it.
        let ours = self.cluster.read(number(place.table), ours)?;
        let (theirs, now) = self.sources[place.shard].read_with_time(place.database, theirs)?;
        let outcomes = checks.iter_mut().zip(ranges);
        Ok(outcomes.map(|(check, [a, b])| check.advance([&theirs[a], &ours[b]], now)).collect())
    }

    /// Rechecks the differing keys for the duration `--recheck`, and reports the remaining ones.
    ///
    /// Keys that become equal must not extend the time: keys that the cluster lacks would otherwise
    /// go unreported for as long as they keep expiring at the source.
    fn report_suspects(&mut self) -> Result<(), Failure> {
        let period = self.options.recheck;
        let (start, mut delay) = (Instant::now(), RECHECK_DELAY_MIN);
        let total = self.suspect_count();
        if total > 0 && !period.is_zero() {
            output::eprint_line(&format!("rechecking {total} keys that differ"));
        }
        let progress = Progress::new("became equal", Unit::Keys, Some(total));
        while self.suspect_count() > 0 && start.elapsed() < period {
            blocking::sleep(delay);
            delay = (delay * 2).min(RECHECK_DELAY_MAX);
            self.recheck()?;
            progress.set_position(total - self.suspect_count());
        }
        drop(progress);
        self.suspect_bytes = 0;
        for (Place { database, .. }, suspects) in std::mem::take(&mut self.suspects) {
            for (key, Suspect { difference, is_changing }) in suspects {
                let subject =
                    format!("db{database} \"{}\": {}", key.escape_ascii(), difference.subject);
                let remark = if is_changing { " (still changing)" } else { "" };
                self.tally.report(&subject, &difference.found, remark)?;
            }
        }
        Ok(())
    }

    fn suspect_count(&self) -> u64 {
        self.suspects.values().map(|suspects| suspects.len() as u64).sum()
    }

    fn recheck(&mut self) -> Result<(), Failure> {
        for (place, before) in std::mem::take(&mut self.suspects) {
            for (key, difference) in self.differing(place, before.keys().cloned().collect())? {
                let has_changed = |was: &Suspect| was.is_changing || was.difference != difference;
                let is_changing = before.get(&key).is_some_and(has_changed);
                let suspect = Suspect { difference, is_changing };
                self.suspects.entry(place).or_default().insert(key, suspect);
            }
        }
        Ok(())
    }

    /// Compares the libraries of every shard with the cluster's.
    fn compare_libraries(&mut self) -> Result<(), Failure> {
        let ours = self.cluster.libraries()?;
        let mut theirs: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>> =
            ours.keys().map(|name| (name.clone(), BTreeSet::new())).collect();
        for source in &mut self.sources {
            for (name, code) in source.libraries()? {
                theirs.entry(name).or_default().insert(code);
            }
        }
        for (name, versions) in theirs {
            let found = match ours.get(&name) {
                None => [true, false].map(presence),
                Some(_) if versions.is_empty() => [false, true].map(presence),
                Some(code) if versions.iter().all(|version| version == code) => continue,
                Some(_) => ["one version".into(), "another".into()],
            };
            self.tally.report(&format!("function library {}", quote(&name)), &found, "")?;
        }
        Ok(())
    }
}

/// The counts for the summary.
#[derive(Default)]
struct Tally {
    /// The name of the source in messages: Redis or Valkey.
    family: String,
    keys: u64,
    skipped: u64,
    differences: u64,
}

impl Tally {
    /// Prints and counts one difference.
    fn report(&mut self, subject: &str, found: &[String; 2], remark: &str) -> Result<(), Failure> {
        self.differences += 1;
        let [theirs, ours] = found;
        show(&format!("{subject}: {theirs} in {}, {ours} in Quorate{remark}", self.family))
    }
}

/// Returns the argument of `SELECT` for a table.
fn number(table: TableIndex) -> u64 {
    table.index() as u64
}
