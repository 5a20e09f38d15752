//! `admin partitions`: lists the partitions, and splits or merges them on request.

use super::dialogue::set_field;
use super::{Cluster, show};
use crate::output::Failure;
use clap::Subcommand;
use indicatif::HumanBytes;
use quorate_base::ids::PartitionId;
use quorate_base::schema::Stage;
use quorate_cluster::map::ClusterMap;
use quorate_cluster::map::edit::MapEdit;
use quorate_cluster::map::pending_split::SplitPhase;
use quorate_cluster::map::repartition::unreached_counts;
use quorate_console::health::numbered;

/// The subcommands of `admin partitions`.
#[derive(Clone, Debug, Subcommand)]
pub(super) enum PartitionsCommand {
    /// Split a partition in two
    Split {
        /// Partition number
        partition: u32,
        /// First hash slot of the second half; by default the middle one
        #[arg(long, value_name = "SLOT")]
        at: Option<u16>,
    },
    /// Merge partitions with adjacent slots into one
    Merge {
        /// Partition numbers
        #[arg(required = true, num_args = 2..)]
        partitions: Vec<u32>,
    },
    /// Start no further automatic splits and merges; those in progress finish
    Pause,
    /// Start automatic splits and merges again
    Resume,
}

/// Runs the command.
pub(super) fn run(cluster: Cluster, command: Option<PartitionsCommand>) -> Result<(), Failure> {
    match command {
        None => show(&list(&cluster, &cluster.required_map()?).join("\n")),
        Some(PartitionsCommand::Split { partition, at }) => {
            replace(cluster, PartitionId(partition), MapEdit::Split(PartitionId(partition), at))
        }
        Some(PartitionsCommand::Merge { partitions }) => {
            let parents: Vec<_> = partitions.into_iter().map(PartitionId).collect();
            replace(cluster, parents[0], MapEdit::Merge(parents))
        }
        Some(PartitionsCommand::Pause) => {
            cluster.edit(&[MapEdit::PauseSplits(true)], false)?;
            show("automatic splits and merges are paused")
        }
        Some(PartitionsCommand::Resume) => {
            cluster.edit(&[MapEdit::PauseSplits(false)], false)?;
            show("automatic splits and merges are resumed")
        }
    }
}

/// Starts a split or merge of `parent`, and waits until its children serve.
fn replace(mut cluster: Cluster, parent: PartitionId, edit: MapEdit) -> Result<(), Failure> {
    let started = cluster.edit(&[edit], false)?;
    let change = started.repartition_of(parent).ok_or("nothing was started")?;
    cluster.wait(started.revision, |_, map| {
        let has_slots = map.schema.is_in(parent, Stage::Serving);
        if has_slots && map.repartition_of(parent).is_none() {
            return Err(format!(
                "{} was cancelled: `admin partitions` shows why",
                change.describe()
            )
            .into());
        }
        Ok(!has_slots)
    })?;
    let current = cluster.required_map()?.schema.slots_of(started.schema.range_of(parent));
    let children = current.iter().filter(|(_, slots)| change.slots.contains(slots));
    show(
        &Vec::from_iter(children.map(|(id, slots)| format!("partition {id} has slots {slots}")))
            .join("\n"),
    )
}

/// Returns the partitions of all tables, and the latest decisions.
fn list(cluster: &Cluster, map: &ClusterMap) -> Vec<String> {
    let (schema, mut lines, mut entries) = (&map.schema, Vec::new(), Vec::new());
    for (range, class) in schema.classes().filter(|(range, _)| !schema.tables_of(*range).is_empty())
    {
        let partitions = schema.slots_of(range);
        let tables = numbered("Table", schema.tables_of(range).iter().map(u8::from));
        let rule = if class.is_elastic() && schema.fixed_count(range).is_none() {
            "automatic"
        } else {
            "fixed"
        };
        lines.push(format!("{tables}: {rule} count of {}", partitions.len()));
        for (id, slots) in partitions.into_iter().filter(|_| class.is_elastic()) {
            let leader = cluster
                .leader(id.0)
                .map_or("no leader".into(), |node| format!("led by node {node}"));
            let mut nodes: Vec<u16> =
                map.placement.replicas(id).iter().map(|node| node.0).collect();
            nodes.sort_unstable();
            entries.push(serde_json::json!({
                "id": id.0,
                "tables": Vec::from_iter(schema.tables_of(range).iter().map(u8::from)),
                "slots": [slots.first, slots.last],
                "bytes": bytes(cluster, id),
                "nodes": nodes,
                "leader": cluster.leader(id.0),
            }));
            lines.push(format!(
                "  partition {id}: slots {slots}, {}, on {}, {leader}",
                HumanBytes(bytes(cluster, id)),
                numbered("node", nodes)
            ));
        }
    }
    set_field("partitions", entries);
    // An eventual class has one range per replica.
    lines.dedup();
    lines.extend(progress(map));
    lines.extend((!map.decisions.is_empty()).then(|| "Latest decisions, oldest first:".into()));
    lines.extend(map.decisions.iter().map(|(_, sentence)| format!("  {sentence}")));
    lines
}

/// Returns the memory of a partition's largest replica.
fn bytes(cluster: &Cluster, id: PartitionId) -> u64 {
    cluster.statuses().filter_map(|status| Some(status.own.replica(id.0)?.bytes)).max().unwrap_or(0)
}

/// Describes the splits and merges that have not finished.
pub(super) fn progress(map: &ClusterMap) -> Vec<String> {
    let mut lines = Vec::from_iter(map.repartitions.iter().map(|change| {
        let step = match change.phase {
            SplitPhase::Gather => "Waiting for the replicas to be ready for",
            SplitPhase::Seal => "Committing",
            SplitPhase::Settle => "Writing snapshots after",
        };
        format!("{step} {}.", change.describe())
    }));
    lines.extend(
        map.are_splits_paused.then(|| {
            "Automatic splits and merges are paused until `admin partitions resume`.".into()
        }),
    );
    lines.extend(unreached_counts(map).into_iter().map(|(range, count)| {
        let tables = numbered("table", map.schema.tables_of(range).iter().map(u8::from));
        format!("Changing the number of partitions of {tables} to {count}.")
    }));
    lines
}
