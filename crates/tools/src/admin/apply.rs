//! `admin apply`: makes a running cluster match a configuration file.
//!
//! The tables (Redis databases) change first, together with their eviction policies and memory
//! budgets. The nodes follow, with any replica counts that need new nodes. A [`Claim`], a
//! compare-and-swap token in the cluster's metadata, stops a run once another run has taken a step.

use super::dialogue::confirm;
use super::membership::remaining_moves;
use super::{Cluster, call, partitions, settings, show, unexpected_reply};
use crate::link::Link;
use crate::output::{Failure, FailureKind, Reword};
use indicatif::HumanBytes;
use quorate_base::class::Class;
use quorate_base::ids::{TableIndex, TableSet};
use quorate_base::schema::{Schema, SchemaConflict, SplitPolicy, TableOptions};
use quorate_cluster::barrier::FIXED_SETTINGS;
use quorate_cluster::map::edit::{self, MapEdit};
use quorate_cluster::map::repartition::unreached_counts;
use quorate_cluster::map::tables::TablePhase;
use quorate_cluster::map::{ClusterMap, MemberState};
use quorate_config::{Config, Service};
use quorate_console::health::numbered;
use quorate_resp::Value;
use std::hash::{BuildHasher, RandomState};
use std::path::PathBuf;
use std::time::Duration;

const RESTORE: &str = "make a backup, and restore it into a new cluster";

/// The options of `admin apply`.
#[derive(Debug, clap::Args)]
pub(super) struct ApplyOptions {
    /// The configuration file; by default the one of --config
    pub(super) file: Option<PathBuf>,
    /// Only print the plan
    #[arg(long)]
    dry_run: bool,
    /// Apply the file even if it removes nodes or lowers the number of replicas
    #[arg(long)]
    force: bool,
    /// Delete all keys of this table, so that it can change its storage class
    #[arg(long, value_name = "TABLE", value_parser = parse_table)]
    drop: Vec<TableIndex>,
}

fn parse_table(text: &str) -> Result<TableIndex, String> {
    let table = text.parse().ok().filter(|index| (1..16).contains(index)).and_then(TableIndex::new);
    table.ok_or_else(|| "expected a table from 1 to 15".into())
}

/// Runs the command.
pub(super) fn run(
    mut cluster: Cluster,
    config: &Config,
    options: &ApplyOptions,
) -> Result<(), Failure> {
    if !options.dry_run {
        await_earlier_change(&mut cluster)?;
    }
    let map = map_to_compare(&cluster, config)?;
    check_fixed_settings(&cluster, config, &map)?;
    let mut link = cluster.any_link()?;
    let next = plan_tables(&mut link, &map.schema, config, options)?;
    let (mut edits, mut lines) = differences(&cluster, &map, config);
    check_overrides(&mut link, &map.schema, &next)?;
    let dropped = &options.drop;
    // Repeating a command must not delete the keys that were written since its first run.
    if let Some(table) =
        dropped.iter().find(|at| next.definition(**at) == map.schema.definition(**at))
    {
        return Err(format!(
            "the file does not change table {table}: remove `--drop {table}`, and use FLUSHDB to \
             delete its keys"
        )
        .into());
    }
    lines.extend(dropped.iter().map(|table| format!("delete all keys of table {table}")));
    lines.extend(describe_tables(&map.schema, &next));
    if lines.is_empty() {
        // An interrupted run may have left tables that are still opening.
        if !options.dry_run {
            cluster.wait(map.revision, |_, map| Ok(map.table_change.is_none()))?;
        }
        return show("the cluster matches the file");
    }
    show(&lines.join("\n"))?;

    let replicas = |schema: &Schema, range| schema.class(range).map_or(0, |class| class.replicas);
    let mut ranges = map.schema.classes().map(|(range, _)| range);
    // The default of `replicas` depends on the number of nodes, so this can happen by accident.
    let is_lowered = |range| {
        replicas(&next, range) < replicas(&map.schema, range)
            && map.schema.ids_of(range).any(|id| map.is_used(id))
    };
    let lowers_replicas = ranges.any(is_lowered);
    if !options.dry_run && !options.force && lowers_replicas {
        return Err("nothing was changed: pass --force to lower the number of replicas".into());
    }
    // The file may simply predate a join, and a removal cannot be undone.
    let missing = edits.iter().filter_map(|edit| match edit {
        MapEdit::Decommission(node) => Some(node.0),
        _ => None,
    });
    let missing: Vec<u16> = missing.collect();
    if !options.dry_run && !options.force && !missing.is_empty() {
        return Err(format!(
            "nothing was changed: add {} to the file, or pass --force to decommission",
            numbered("node", missing.clone())
        )
        .into());
    }
    let mut resized = map.schema.clone();
    resized.set_replicas(|range| replicas(&next, range));
    // Unless the map defines the tables, each node derives their partitions from this file.
    let is_implied = map.defines_tables
        || (&config.schema().clone().with_partitions_of(&map.schema), config.catalog())
            == (&next, map.catalog);
    let (mut change, mut staged) = (Vec::new(), map.schema.clone());
    if resized != next || !is_implied || !dropped.is_empty() {
        // The tables change before the new nodes join, so the replicas that need those nodes come
        // later.
        let nodes = map.members.values().filter(|member| member.may_hold()).count();
        staged = next.clone();
        staged.set_replicas(|range| match map.schema.class(range) {
            Some(old) if usize::from(replicas(&next, range)) > nodes => old.replicas,
            _ => replicas(&next, range),
        });
        change.push(MapEdit::SetSchema(staged.clone()));
        cluster.edit(&change, true)?;
    }
    let changed = next.classes().filter(|(at, class)| class.replicas != replicas(&staged, *at));
    edits.extend(changed.map(|(range, class)| MapEdit::SetReplicas(range, class.replicas)));
    let planned = if edits.is_empty() { None } else { Some(cluster.edit(&edits, true)?) };
    if options.dry_run {
        return show(&conclusion(planned, true).join("\n"));
    }
    let mut losses =
        Vec::from_iter(dropped.iter().map(|at| format!("delete all keys of table {at}")));
    losses.extend(lowers_replicas.then(|| "delete replicas".to_owned()));
    losses.extend(missing.iter().map(|node| format!("remove node {node} for good")));
    if !losses.is_empty() {
        confirm(&format!("change cluster '{}', and {}", cluster.name, losses.join(", ")))?;
    }
    let mut claim = Claim::of(&map);
    for table in dropped {
        claim.guard(&cluster, || delete_keys(&mut link, *table))?;
    }
    if !change.is_empty() {
        change_tables(&mut cluster, &mut claim, &change).reword(|problem| match dropped[..] {
            [] => problem,
            _ => format!("the keys were deleted, but {problem}"),
        })?;
    }
    let result = if edits.is_empty() {
        cluster.map().filter(|map| !unreached_counts(map).is_empty())
    } else {
        Some(claim.edit(&cluster, &edits)?)
    };
    show(&conclusion(result, false).join("\n"))
}

/// This run's right to change the cluster. It ends when another run takes a step.
struct Claim {
    is_supported: bool,
    /// The token that the map had after this run's last step, or when the plan was made.
    token: Option<u64>,
}

impl Claim {
    fn of(map: &ClusterMap) -> Claim {
        let has_log = map.schema.class_of(map.catalog).is_some_and(Class::is_logged);
        Claim { is_supported: has_log, token: map.claim }
    }

    /// Sends edits that apply only while the claim holds, and returns the resulting map.
    fn edit(&mut self, cluster: &Cluster, edits: &[MapEdit]) -> Result<ClusterMap, Failure> {
        // `RandomState` is randomly seeded.
        let claim = MapEdit::Claim { previous: self.token, token: RandomState::new().hash_one(()) };
        let claim = self.is_supported.then_some(claim);
        let map = cluster.edit(&[claim.as_slice(), edits].concat(), false)?;
        self.token = map.claim;
        Ok(map)
    }

    /// Takes a step that is not an edit of the map. The claim is renewed afterwards too, because
    /// another run may have made its plan during the step.
    fn guard(
        &mut self,
        cluster: &Cluster,
        step: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        if !self.is_supported {
            return step();
        }
        self.edit(cluster, &[])?;
        step()?;
        self.edit(cluster, &[]).map(drop)
    }
}

/// Waits until the statuses show the latest map, and its schema is no longer about to change.
fn await_earlier_change(cluster: &mut Cluster) -> Result<(), Failure> {
    // A cluster without a durable table refuses even this request, but its map cannot change.
    let Ok(latest) = cluster.edit(&[], true) else { return Ok(()) };
    cluster.wait(latest.revision, |_, map| {
        Ok(map.table_change.as_ref().is_none_or(|change| change.phase == TablePhase::Opening))
    })
}

/// Returns the latest map. Until the map defines the tables, each node reports the tables in its
/// file, so this prefers a node whose tables differ from `config`.
fn map_to_compare(cluster: &Cluster, config: &Config) -> Result<ClusterMap, Failure> {
    let latest = cluster.required_map()?;
    let statuses = cluster.statuses();
    let mut maps =
        statuses.filter(|status| status.own.formed).filter_map(|status| status.map.clone());
    let differs = |map: &ClusterMap| {
        let mut tables = config.tables().iter();
        tables.any(|table| map.schema.definition(table.index).1 != table.definition().1)
    };
    Ok(maps.find(|map| map.revision == latest.revision && differs(map)).unwrap_or(latest))
}

/// Starts a change of the tables, and waits for its end.
fn change_tables(
    cluster: &mut Cluster,
    claim: &mut Claim,
    change: &[MapEdit],
) -> Result<(), Failure> {
    let revision = claim.edit(cluster, change)?.revision;
    cluster.wait(revision, |_, map| match &map.table_failure {
        _ if map.claim != claim.token => Err(edit::OUTDATED.into()),
        Some(reason) => Err(format!("the tables were not changed: {reason}").into()),
        None => Ok(map.table_change.is_none()),
    })
}

/// Returns the last lines of the output. `map` results from the edits, if there were any.
fn conclusion(map: Option<ClusterMap>, is_dry_run: bool) -> Vec<String> {
    let joining: Vec<u16> =
        map.iter().flat_map(|map| map.nodes_in(MemberState::Joining)).map(|node| node.0).collect();
    let moves = map.and_then(|mut map| {
        for member in map.members.values_mut().filter(|one| one.state == MemberState::Joining) {
            member.state = MemberState::Active;
        }
        remaining_moves(&map).or_else(|| partitions::progress(&map).pop())
    });
    let last = match (is_dry_run, joining.is_empty(), &moves) {
        (true, ..) => "nothing was changed, because of --dry-run".into(),
        (false, false, _) => {
            format!("applied: start {} with this file and --join", numbered("node", joining))
        }
        (false, true, Some(_)) => "applied: `admin moves wait` waits for the moves".into(),
        (false, true, None) => "applied".into(),
    };
    moves.into_iter().chain([last]).collect()
}

/// Refuses a file that differs in a setting which cannot change while the cluster serves.
fn check_fixed_settings(
    cluster: &Cluster,
    config: &Config,
    map: &ClusterMap,
) -> Result<(), Failure> {
    let running = cluster.statuses().next().map_or(&[][..], |status| &status.shared_settings);
    // A cluster without a durable table stores no map, so its tables cannot change either.
    let has_log = map.schema.classes().any(|(_, class)| class.is_logged());
    for (field, value) in config.shared_settings() {
        let Some((_, old)) = running.iter().find(|(name, old)| *name == field && *old != value)
        else {
            continue;
        };
        if !has_log || FIXED_SETTINGS.contains(&field.as_str()) {
            return Err(format!(
                "{field} cannot change from {old} to {value} while the cluster serves: stop all nodes, \
                 and start them with this file"
            ).into());
        }
    }
    Ok(())
}

/// Returns the schema for the file's tables. The cluster checks again that the tables which move
/// are empty.
fn plan_tables(
    link: &mut Link,
    schema: &Schema,
    config: &Config,
    options: &ApplyOptions,
) -> Result<Schema, Failure> {
    let wanted: Vec<_> = config.tables().iter().map(|table| table.definition()).collect();
    let mut schema = schema.clone();
    (schema.eviction, schema.partitions) = (config.schema().eviction, config.schema().partitions);
    if let Ok(next) = schema.changed(&wanted, TableIndex::all().collect()) {
        return Ok(next);
    }
    let mut occupied = TableSet::default();
    for table in TableIndex::all().filter(|table| !options.drop.contains(table)) {
        expect_success(link, &["SELECT", &table.to_string()])?;
        // The definitions of indexes would stay behind too.
        let has_indexes =
            matches!(super::call(link, &["FT._LIST"])?, Value::Array(names) if !names.is_empty());
        if has_indexes || expect_success(link, &["DBSIZE"])? != Value::Int(0) {
            occupied.insert(table);
        }
    }
    let changed = schema.changed(&wanted, occupied).map_err(|conflict| match conflict {
        SchemaConflict::NeedsOtherClass(table) if table.index() == 0 => format!(
            "table 0 can change only its replicas, and between `sync` and `interval`: use another \
             table, or {RESTORE}"
        ),
        SchemaConflict::NeedsOtherClass(table) => format!(
            "table {table} has keys or indexes, and the file needs it in another storage class: copy the keys to a \
             new table, pass `--drop {table}` to delete them, or {RESTORE}"
        ),
        SchemaConflict::SharesClass(one, other) => format!(
            "table {other} has keys in the partitions of table {one}, so both need the same placement, \
             replicas and durability: change both, copy the keys to a new table, or pass \
             `--drop {other}` to delete them"
        ),
    });
    Ok(changed?)
}

/// Describes the changes of the tables, with one line for all tables that change alike.
fn describe_tables(old: &Schema, new: &Schema) -> Vec<String> {
    let fields = |(class, options): (Class, TableOptions)| {
        let eventual = |value: String| if class.is_eventual() { value } else { "none".into() };
        [
            ("name", options.name.clone().unwrap_or_else(|| "none".into())),
            ("mode", class.mode.name().into()),
            ("replicas", class.of_keys().replicas.to_string()),
            ("durability", class.of_keys().durability.name().into()),
            ("conflict rule", eventual(options.conflict.name().into())),
            ("read quorum", eventual(options.read.to_string())),
            ("write quorum", eventual(options.write.to_string())),
            ("eviction policy", policy_name(&options).into()),
            ("memory budget", options.memory.to_string()),
            ("placement", options.placement.clone().unwrap_or_else(|| "none".into())),
            ("partitions", count_name(options.partitions)),
        ]
    };
    let mut changes: Vec<(_, Vec<u16>)> = Vec::new();
    for table in TableIndex::all() {
        let pairs = fields(old.definition(table)).into_iter().zip(fields(new.definition(table)));
        for ((field, was), (_, now)) in pairs.filter(|(was, now)| was != now) {
            let (change, index) = ((field, was, now), table.index() as u16);
            match changes.iter_mut().find(|(other, _)| *other == change) {
                Some((_, tables)) => tables.push(index),
                None => changes.push((change, vec![index])),
            }
        }
    }
    let line = |((field, was, now), tables)| {
        format!("change the {field} of {} from {was} to {now}", numbered("table", tables))
    };
    let (was, now) = (old.eviction.name(), new.eviction.name());
    let default =
        (was != now).then(|| format!("change the default eviction policy from {was} to {now}"));
    let (was, now) = (count_name(old.partitions), count_name(new.partitions));
    let count = (was != now).then(|| format!("change the default partitions from {was} to {now}"));
    let kept = new.classes().filter_map(|(range, class)| {
        let (count, wanted) = (new.ids_of(range).len(), new.fixed_count(range)?);
        let tables = numbered("table", new.tables_of(range).iter().map(u8::from));
        (!class.is_elastic()
            && count != usize::from(wanted)
            && old.fixed_count(range) != Some(wanted))
        .then(|| format!("keep the {count} partitions of {tables}, which cannot split or merge"))
    });
    default.into_iter().chain(count).chain(changes.into_iter().map(line)).chain(kept).collect()
}

fn count_name(partitions: Option<u16>) -> String {
    partitions.map_or("automatic".into(), |count| count.to_string())
}

/// Returns the value of a table's setting `maxmemory-policy.N`.
fn policy_name(options: &TableOptions) -> &'static str {
    options.eviction.map_or("default", |policy| policy.name())
}

/// Refuses to change a table while `CONFIG SET` overrides its policy or budget with another value.
/// A lower budget from the file could otherwise meet a policy that evicts.
fn check_overrides(link: &mut Link, old: &Schema, new: &Schema) -> Result<(), Failure> {
    let mut wanted = Vec::new();
    let mut is_default_used = old.eviction != new.eviction;
    for table in TableIndex::all() {
        let (before, after) = (old.options(table), new.options(table));
        if before != after || old.class_of_table(table) != new.class_of_table(table) {
            wanted.push((format!("maxmemory-policy.{table}"), policy_name(after).to_owned()));
            wanted.push((format!("maxmemory.{table}"), after.memory.to_string()));
            let is_resized = (before.eviction, before.memory) != (after.eviction, after.memory);
            is_default_used |= is_resized && after.eviction.is_none();
        }
    }
    wanted.extend(is_default_used.then(|| ("maxmemory-policy".into(), new.eviction.name().into())));
    if wanted.is_empty() {
        return Ok(());
    }
    let overrides = settings::parse(&expect_success(link, &["CONFIG", "OVERRIDES"])?)?;
    for (name, value) in wanted {
        if let Some(stored) = overrides.get(&name).filter(|stored| **stored != value) {
            return Err(format!(
                "nothing was changed: CONFIG SET has stored {name} '{stored}', which would override \
                 '{value}' from the file; correct the file, or run CONFIG RESET {name}"
            ).into());
        }
    }
    Ok(())
}

/// Deletes all keys of a table. `FLUSHDB` is not available for an eventual table.
pub(super) fn delete_keys(link: &mut Link, table: TableIndex) -> Result<(), Failure> {
    expect_success(link, &["SELECT", &table.to_string()])?;
    match expect_success(link, &["FLUSHDB"]) {
        Err(error) if error.kind != FailureKind::Refused => {}
        flushed => return flushed.map(drop),
    }
    let mut cursor = "0".to_owned();
    loop {
        let reply = expect_success(link, &["SCAN", &cursor, "COUNT", "1000"])?;
        let Value::Array(parts) = &reply else { return Err(unexpected_reply(&reply)) };
        let [Value::Bulk(next), Value::Array(keys)] = &parts[..] else {
            return Err(unexpected_reply(&reply));
        };
        for key in keys {
            let Value::Bulk(key) = key else { return Err(unexpected_reply(&reply)) };
            link.send(&[b"DEL".into(), key.clone()])?;
        }
        for _ in keys {
            let reply = link.receive();
            if let error @ Value::Error(_) = reply? {
                return Err(unexpected_reply(&error).about("DEL"));
            }
        }
        cursor = String::from_utf8_lossy(next).into_owned();
        if cursor == "0" {
            return Ok(());
        }
    }
}

pub(super) fn expect_success(link: &mut Link, args: &[&str]) -> Result<Value, Failure> {
    match call(link, args)? {
        error @ Value::Error(_) => Err(unexpected_reply(&error).about(args.join(" "))),
        reply => Ok(reply),
    }
}

/// Returns the edits that make the nodes and the move settings of a map match a configuration, and
/// a description of each difference.
fn differences(
    cluster: &Cluster,
    map: &ClusterMap,
    config: &Config,
) -> (Vec<MapEdit>, Vec<String>) {
    let (mut edits, mut lines) = (Vec::new(), Vec::new());
    let mut add = |edit: Option<MapEdit>, line: String| {
        edits.extend(edit);
        lines.push(line);
    };
    for node in config.nodes() {
        let id = node.id;
        let Some(member) = map.members.get(&id) else {
            add(
                Some(MapEdit::Join(node.clone())),
                format!("add node {id} at {}", node.address(Service::Peer)),
            );
            continue;
        };
        if member.state == MemberState::Leaving {
            add(
                Some(MapEdit::Undrain(id)),
                format!("keep node {id}, which is being decommissioned"),
            );
        }
        if member.node.zone != node.zone {
            let zone = node.zone.as_deref().unwrap_or("none");
            add(
                Some(MapEdit::SetZone(id, node.zone.clone())),
                format!("set the zone of node {id} to {zone}"),
            );
        }
        if member.node.has_addresses_of(node) {
            continue;
        }
        if cluster.nodes.iter().any(|one| one.id == id.0 && one.status.is_some()) {
            let running = member.node.address(Service::Peer);
            let remedy = "correct the file, or stop the node and apply again";
            let problem = match member.node.peer {
                0 => format!("node {id} has no peer port: restart it with --peer-port"),
                _ => format!("node {id} runs at {running}, with other addresses: {remedy}"),
            };
            add(None, problem);
        } else {
            let address = node.address(Service::Peer);
            add(Some(MapEdit::Join(node.clone())), format!("expect node {id} at {address}"));
        }
    }
    for (id, member) in map.members.iter().filter(|(id, _)| config.node(**id).is_none()) {
        if member.state != MemberState::Leaving {
            add(Some(MapEdit::Decommission(*id)), format!("decommission node {id}"));
        }
    }
    let (rate, rebuild_after) = (config.moves.rate, config.moves.rebuild_after);
    if rate != map.moves.rate {
        add(Some(MapEdit::SetRate(rate)), format!("set moves.rate to {}/s", HumanBytes(rate)));
    }
    if rebuild_after != Duration::from_millis(map.moves.rebuild_after_ms) {
        let edit = MapEdit::SetRebuildAfter(rebuild_after.as_millis() as u64);
        add(Some(edit), format!("set moves.rebuild_after to {} s", rebuild_after.as_secs()));
    }
    if config.splits != map.splits {
        let SplitPolicy { cpu_percent, spread_above, merge_after_ms } = config.splits;
        let values = format!("cpu_percent {cpu_percent}, spread_above {spread_above}");
        add(
            Some(MapEdit::SetSplits(config.splits)),
            format!("set splits to {values} and merge_after {} s", merge_after_ms / 1000),
        );
    }
    (edits, lines)
}
