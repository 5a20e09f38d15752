//! `admin recover`: unsafe recovery after the permanent loss of a quorum.
//!
//! The command modifies the data directory of a stopped node. It does not contact any other node.

use crate::actors::recovery::{self, ForcedReplica};
use crate::cli::run::boot_id;
use quorate_base::ids::NodeId;
use quorate_config::Config;
use quorate_sys::clock::wall_clock;
use std::io::Write;
use std::path::Path;

/// The data loss warning, printed both by a dry run and after a recovery.
const DATA_LOSS_WARNING: &str = "\
What the lost nodes acknowledged and this node does not hold is lost for good, and a transaction
over several partitions may be there in part. The lost nodes must never start again with the data
they had: start them with empty data directories, and they rejoin as new replicas. The same goes for
other nodes with copies of these partitions: of several, choose the one whose last term, and then
whose last entry, is the latest, and recover that one only.
";

/// Prints the partitions of a stopped node that have no quorum without the `lost` nodes. If
/// `accepted` is set, also makes this node's replica the only voter of each of these partitions.
pub(crate) fn go_on_alone(
    file: &Path,
    id: u16,
    lost: &[u16],
    accepted: bool,
) -> Result<(), String> {
    let config = Config::load(file).map_err(|error| error.to_string())?;
    let node = NodeId(id);
    let lost: Vec<NodeId> = lost.iter().copied().map(NodeId).collect();
    let is_known = |node: &NodeId| config.nodes().iter().any(|one| one.id == *node);
    if let Some(unknown) = lost.iter().chain([&node]).find(|node| !is_known(node)) {
        return Err(format!("there is no node {unknown} in {}", file.display()));
    }
    if lost.contains(&node) {
        return Err(format!("node {node} cannot go on and be lost"));
    }
    // Check first, because opening a missing data directory would create it.
    let path = config.data_dir(node);
    if !path.join("identity").is_file() {
        return Err(format!("{} holds no data of node {node}", path.display()));
    }
    let alone =
        recovery::force_new_cluster(&config, node, &lost, &boot_id(), wall_clock(), accepted)
            .map_err(|error| error.to_string())?;
    let text = format_report(node, &lost, &alone, accepted);
    // The work is already done, so a failure to print is not an error.
    let _ = std::io::stdout().write_all(text.as_bytes());
    match alone.is_empty() || accepted {
        true => Ok(()),
        false => Err("nothing was changed: repeat it with --accept-loss to go on like that".into()),
    }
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
        true => format!("node {node} goes on alone, without nodes {lost}, with\n"),
        false => {
            format!("without nodes {lost}, these partitions of node {node} have no majority:\n")
        }
    };
    for ForcedReplica { id, survivor } in alone {
        let others: Vec<String> = survivor.others.iter().map(ToString::to_string).collect();
        let (index, term) = survivor.last;
        text += &format!(
            "  partition {id}: up to entry {index} of term {term}; replicas {} vote no more\n",
            others.join(", ")
        );
    }
    text + DATA_LOSS_WARNING
}
