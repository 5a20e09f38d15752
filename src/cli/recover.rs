//! `admin recover`: unsafe recovery after the permanent loss of a quorum.
//!
//! The command modifies the data directory of a stopped node. It does not contact any other node.

use crate::actors::maps;
use crate::actors::recovery::{self, ForcedReplica};
use crate::cli::run::{RECOVERY_NOTE, UNFINISHED, boot_id};
use quorate_base::error;
use quorate_base::ids::NodeId;
use quorate_cluster::version::NEWEST;
use quorate_commands::stats::format_partition_count;
use quorate_config::Config;
use quorate_console::health::numbered;
use quorate_logging::time;
use quorate_sys::clock::wall_clock;
use quorate_tools::admin::Dialogue;
use quorate_tools::admin::progress::{Unit, reporter};
use quorate_tools::output::{Failure, FailureKind};
use quorate_wal::{RealDisk, private};
use std::path::Path;

/// The data loss warning, printed both by a dry run and after a recovery.
const DATA_LOSS_WARNING: &str = "\
Writes that the lost nodes acknowledged and this node does not have are lost permanently, and
multi-partition transactions may be partially applied. Never restart the lost nodes with their old
data: start them with empty data directories, and they rejoin as new replicas. The same applies to
other nodes with replicas of these partitions. If several survive, recover only the one with the
highest last term, using the highest last entry to break a tie.
";

/// Prints the partitions of a stopped node that have no quorum without the `lost` nodes. If
/// `accepted` is set, also makes this node's replica the only voter of each of these partitions.
/// Otherwise nothing is changed, and the call fails if there are any such partitions.
pub(crate) fn force_recovery(
    file: &Path,
    id: u16,
    lost: &[u16],
    accepted: bool,
    Dialogue { show, confirm }: Dialogue,
) -> Result<(), Failure> {
    let config = Config::load(file).map_err(|error| FailureKind::Usage.with(error))?;
    let node = NodeId(id);
    let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
    let map = maps::read(&config, node).map_err(|error| error.to_string())?;
    let is_member = |node: &NodeId| map.as_ref().is_some_and(|map| map.members.contains_key(node));
    let is_known = |node: &NodeId| config.node(*node).is_some() || is_member(node);
    if let Some(unknown) = lost.iter().chain([&node]).find(|node| !is_known(node)) {
        return Err(format!("there is no node {unknown} in {}", file.display()).into());
    }
    if lost.contains(&node) {
        return Err(format!("node {node} cannot be both the surviving node and a lost node").into());
    }
    // Check first, because opening a missing data directory would create it.
    let path = config.data_dir(node);
    if !path.join("identity").is_file() {
        return Err(format!("{} holds no data of node {node}", path.display()).into());
    }
    let mut alone = recovery::plan_new_cluster(
        &config,
        node,
        &lost,
        &mut reporter("reading the log", Unit::Bytes),
    )
    .map_err(|error| error.to_string())?;
    if accepted && !alone.is_empty() {
        let count = format_partition_count(alone.len());
        confirm(&format!("discard all writes to {count} that node {node} does not have"))?;
        let (boot, progress) = (boot_id(), &mut reporter("recovering", Unit::Replicas));
        alone = with_audit_note(&path.join(RECOVERY_NOTE), &lost, || {
            recovery::force_new_cluster(&config, node, &lost, &boot, wall_clock(), NEWEST, progress)
        })
        .map_err(|error| error.to_string())?;
    }
    let text = format_report(node, &lost, &alone, accepted);
    // The work is already done, so a failure to print is not an error.
    let _ = show(text.trim_end());
    let skipped = alone.iter().filter(|one| one.recovery.is_err()).count();
    if skipped < alone.len() && !accepted {
        return Err("nothing was changed: repeat the command with --accept-loss to proceed".into());
    }
    match skipped {
        0 => Ok(()),
        _ => Err(format!(
            "this node cannot recover {}: if they have no leader, follow the advice above, or run \
             the command on another node",
            format_partition_count(skipped)
        )
        .into()),
    }
}

/// Runs `recover`, and describes it in `file` for the audit log, which only a running node can
/// write. The note comes first, because an interrupted recovery may still take effect.
fn with_audit_note(
    file: &Path,
    lost: &[NodeId],
    recover: impl FnOnce() -> error::Result<Vec<ForcedReplica>>,
) -> error::Result<Vec<ForcedReplica>> {
    let lost = numbered("node", lost.iter().map(|node| node.0));
    let note = format!("without {lost}, at {}\n", time::format(wall_clock()));
    let earlier = std::fs::read_to_string(file).unwrap_or_default();
    let write = |notes: String| private::replace(&RealDisk, file, notes.as_bytes());
    write(format!("{earlier}{UNFINISHED}{note}"))?;
    let recovered = recover()?;
    if recovered.iter().all(|one| one.recovery.is_ok()) {
        write(format!("{earlier}{note}"))?;
    }
    Ok(recovered)
}

fn format_report(node: NodeId, lost: &[NodeId], alone: &[ForcedReplica], accepted: bool) -> String {
    let lost: Vec<String> = lost.iter().map(ToString::to_string).collect();
    let lost = lost.join(", ");
    if alone.is_empty() {
        return format!(
            "every partition of node {node} has a majority without nodes {lost}: nothing to do\n"
        );
    }
    let mut text = match accepted {
        true => format!("node {node} continues without nodes {lost}, as the only voter of:\n"),
        false => {
            format!("without nodes {lost}, these partitions of node {node} have no majority:\n")
        }
    };
    for ForcedReplica { id, recovery } in alone {
        let recovery = match recovery {
            Ok(recovery) => recovery,
            Err(reason) => {
                text += &format!("  partition {id}: skipped, because {reason}\n");
                continue;
            }
        };
        let others: Vec<String> = recovery.others.iter().map(ToString::to_string).collect();
        let (index, term) = recovery.last;
        text += &format!(
            "  partition {id}: up to entry {index} of term {term}; replicas {} are removed as \
             voters\n",
            others.join(", ")
        );
    }
    text + DATA_LOSS_WARNING
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::ids::PartitionId;

    #[test]
    fn recovery_that_skips_a_partition_stays_unfinished() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join(RECOVERY_NOTE);
        let skipped = ForcedReplica { id: PartitionId(0), recovery: Err("it is damaged".into()) };
        with_audit_note(&file, &[NodeId(2)], || Ok(vec![skipped])).unwrap();
        with_audit_note(&file, &[NodeId(2)], || Ok(Vec::new())).unwrap();
        let notes = std::fs::read_to_string(file).unwrap();
        let unfinished = Vec::from_iter(notes.lines().map(|note| note.starts_with(UNFINISHED)));
        assert_eq!(unfinished, [true, false]);
    }
}
