//! `admin divergence`: shows how the replicas of a partition differ, and repairs them.
//!
//! After a [divergence](quorate_cluster::comparison), every replica saves its data at the same log
//! position. The tool downloads one file per version and compares them key by key, so concurrent
//! writes do not affect the list.

use super::{Cluster, call, confirm, set_field, show, unexpected_reply};
use crate::link::Link;
use crate::output::{Failure, FailureKind};
use quorate_base::ids::{NodeId, TableIndex};
use quorate_cluster::comparison::{
    ComparisonFindings, Divergence, RepairStage, RoundResult, name_nodes, name_versions,
};
use quorate_resp::Value;
use quorate_store::image::ImageStream;
use quorate_store::pages::PagedItem;
use quorate_store::tables::KeyHasher;
use quorate_transport::socket::blocking;
use serde_json::json;
use std::collections::BTreeMap;
use std::time::Duration;

/// The interval between status polls during a repair.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The number of polls after which a choice is sent again. A leader that fails can lose it.
const RESEND_POLLS: u32 = 25;

/// The number of polls without any change after which the tool stops waiting.
const IDLE_POLLS_MAX: u32 = 3_000;

/// The arguments of `admin divergence`.
#[derive(Debug, clap::Args)]
pub(super) struct DivergenceOptions {
    /// Only this partition
    #[arg(long, value_name = "N")]
    partition: Option<u32>,
    /// Keep the version on this node, or on each partition's "leader", and rebuild the replicas
    /// that differ from it
    #[arg(long, value_name = "NODE", value_parser = parse_choice)]
    keep: Option<Choice>,
    /// Most keys to list per partition
    #[arg(long, default_value_t = 50, conflicts_with = "keep")]
    count: usize,
}

/// The version to keep.
#[derive(Clone, Copy, Debug)]
enum Choice {
    Leader,
    Node(u16),
}

fn parse_choice(text: &str) -> Result<Choice, &'static str> {
    match text {
        "leader" => Ok(Choice::Leader),
        _ => text.parse().map(Choice::Node).map_err(|_| "expected a node's ID, or leader"),
    }
}

/// Lists the divergences, or repairs them.
pub(super) fn run(cluster: Cluster, options: &DivergenceOptions) -> Result<(), Failure> {
    let mut all = findings(&cluster);
    if let Some(id) = options.partition {
        all.retain(|other, _| *other == id);
        if all.is_empty() {
            return Err(format!("no reachable node compares replicas of partition {id}").into());
        }
    }
    match options.keep {
        Some(choice) => keep(cluster, &all, choice),
        None => list(&cluster, &all, options.count),
    }
}

fn findings(cluster: &Cluster) -> BTreeMap<u32, ComparisonFindings> {
    let compared = cluster.compared().into_iter();
    compared.filter_map(|(id, replica)| Some((id, replica.comparison.clone()?))).collect()
}

fn list(
    cluster: &Cluster,
    all: &BTreeMap<u32, ComparisonFindings>,
    count: usize,
) -> Result<(), Failure> {
    let mut partitions = Vec::new();
    for (id, findings) in all {
        let Some(found_at) = findings.diverged_at.map(quorate_logging::time::format) else {
            continue;
        };
        show(&match &findings.divergence {
            Some(divergence) => describe(*id, cluster.leader(*id), &found_at, divergence),
            None => format!("partition {id}: replicas differed at {found_at}, and match again"),
        })?;
        let saved = findings.saved.iter().rfind(|saved| saved.versions.len() > 1);
        if let Some(saved) = saved.filter(|saved| !saved.missing.is_empty()) {
            let nodes = name_nodes(&saved.missing);
            show(&format!("  nothing was saved on {nodes}: see the status and the log"))?;
        }
        let keys = match saved.map(|saved| list_keys(cluster, *id, saved, count)) {
            Some(Ok(keys)) => keys,
            // The files may have been deleted, and the other partitions are still of interest.
            Some(Err(problem)) => show(&format!("  cannot list the keys: {}", problem.message))
                .map(|()| Vec::new())?,
            None => Vec::new(),
        };
        partitions.push(json!({ "id": id, "comparison": findings, "keys": keys }));
    }
    set_field("partitions", partitions);
    let open = Vec::from_iter(all.values().filter_map(|findings| findings.divergence.as_ref()));
    if open.is_empty() {
        return show(&summary(cluster).unwrap_or_else(|| "No replicas are compared.".into()));
    }
    Err(FailureKind::Different.with(
        match open.iter().any(|divergence| divergence.stage == RepairStage::Undecided) {
            true => "replicas differ: choose a version with --keep NODE",
            false => "replicas differ, and a repair is under way",
        },
    ))
}

/// Returns a line on how recently all replicas have matched, unless no partition is compared or one
/// has diverged.
pub(super) fn summary(cluster: &Cluster) -> Option<String> {
    let all = findings(cluster);
    let oldest = all.values().map(|findings| findings.matched_at).min()?;
    all.values().all(|findings| findings.divergence.is_none()).then(|| match oldest {
        Some(at) => {
            format!("Replicas: all matched at or after {}", quorate_logging::time::format(at))
        }
        None => "Replicas: no difference so far, but some have not been compared in full".into(),
    })
}

fn describe(id: u32, leader: Option<u16>, found_at: &str, divergence: &Divergence) -> String {
    let rejected = name_nodes(&divergence.rejected);
    let stage = match divergence.stage {
        RepairStage::Saving => "each replica is saving its data".to_owned(),
        RepairStage::Undecided => "an operator must choose a version".to_owned(),
        RepairStage::Rebuilding => format!("rebuilding {rejected}, which needs a healthy quorum"),
        RepairStage::Confirming => "waiting for all replicas to match".to_owned(),
    };
    let mut text = format!("partition {id}: replicas have differed since {found_at}; {stage}");
    for version in &divergence.versions {
        let mut led = version.clone();
        led.retain(|node| divergence.leaders.contains(node));
        let serves = |node| version.contains(&node) && !divergence.rejected.contains(&node);
        let role = match leader.filter(|leader| serves(NodeId(*leader))) {
            Some(leader) => format!("clients see this version, because node {leader} leads"),
            None if led.is_empty() => "no client has seen this version".to_owned(),
            None => format!("clients may have seen this version on {}", name_nodes(&led)),
        };
        text += &format!("\n  {}: {role}", name_nodes(version));
    }
    text
}

/// The properties of a key in one version. Values are left out, because they may be large or
/// secret.
#[derive(Clone, Copy, PartialEq)]
struct KeySummary {
    kind: &'static str,
    digest: u64,
    expires: Option<u64>,
}

impl KeySummary {
    fn of(item: &PagedItem<'_>) -> KeySummary {
        let (hasher, mut description) = (KeyHasher::unseeded(), Vec::new());
        item.value.describe(hasher, &mut description);
        let (kind, digest) =
            (item.value.encoding().value_type().name(), hasher.digest(&description));
        KeySummary { kind, digest, expires: item.expires.map(|at| at.0) }
    }

    fn describe(summary: Option<KeySummary>) -> String {
        let Some(KeySummary { kind, digest, expires }) = summary else { return "absent".into() };
        let expires = expires.map_or(String::new(), |ms| format!(" expiring at {ms} ms"));
        format!("{kind} {:08x}{expires}", digest as u32)
    }
}

/// Prints up to `count` of the keys that differed in a saved round, and returns them as JSON.
fn list_keys(
    cluster: &Cluster,
    id: u32,
    saved: &RoundResult,
    count: usize,
) -> Result<Vec<serde_json::Value>, Failure> {
    let mut keys = BTreeMap::<(TableIndex, Vec<u8>), Vec<Option<KeySummary>>>::new();
    for (at, version) in saved.versions.iter().enumerate() {
        let has_file =
            |node: &&NodeId| !saved.missing.contains(node) && cluster.responding(node.0).is_ok();
        let no_file = || format!("no reachable file of {}", name_nodes(version));
        let node = version.iter().find(has_file).ok_or_else(no_file)?;
        let mut file = SavedFile::open(cluster, id, node.0, saved.round)?;
        let mut image = ImageStream::default();
        while !image.is_complete() {
            image.push(&file.chunk_at(file.end())?);
            let decoded = image.decode(usize::MAX, &mut |item| {
                let absent = || vec![None; saved.versions.len()];
                keys.entry((item.table, item.key.to_vec())).or_insert_with(absent)[at] =
                    Some(KeySummary::of(&item));
            });
            decoded.map_err(|damaged| format!("the file on node {node} is damaged: {damaged}"))?;
        }
    }
    keys.retain(|_, versions| versions.iter().any(|version| *version != versions[0]));
    let (total, round, mut listed) = (keys.len(), saved.round, Vec::new());
    show(&format!(
        "  keys that differed in round {round}, {}: {total}",
        name_versions(&saved.versions)
    ))?;
    for ((table, key), versions) in keys.into_iter().take(count) {
        let table = if table == TableIndex::CATALOG {
            "catalog".to_owned()
        } else {
            format!("table {table}")
        };
        let (key, versions) =
            (key.escape_ascii().to_string(), versions.into_iter().map(KeySummary::describe));
        let versions = Vec::from_iter(versions);
        show(&format!("    {table} \"{key}\": {}", versions.join(" against ")))?;
        listed.push(json!({ "table": table, "key": key, "versions": versions }));
    }
    if total > count {
        show(&format!("    ... and {} more: raise --count", total - count))?;
    }
    Ok(listed)
}

/// The data that one node has saved in one round, as a backup image.
pub(super) struct SavedFile {
    link: Link,
    node: u16,
    partition: u32,
    round: u64,
    /// The last chunk and its offset. The node can only send the next one.
    last: (u64, Vec<u8>),
}

impl SavedFile {
    fn open(
        cluster: &Cluster,
        partition: u32,
        node: u16,
        round: u64,
    ) -> Result<SavedFile, Failure> {
        let link = cluster.responding(node)?.link()?;
        Ok(SavedFile { link, node, partition, round, last: (0, Vec::new()) })
    }

    /// Opens the file of `round`, or else of the latest round in which the replicas differed.
    pub(super) fn find(
        cluster: &Cluster,
        (partition, node): (u32, u16),
        round: Option<u64>,
    ) -> Result<SavedFile, Failure> {
        let saved = findings(cluster).remove(&partition).map_or(Vec::new(), |one| one.saved);
        let latest = saved.iter().rfind(|saved| saved.versions.len() > 1).map(|saved| saved.round);
        let none = || format!("partition {partition} lists no saved data: name a file's --round");
        SavedFile::open(cluster, partition, node, round.or(latest).ok_or_else(none)?)
    }

    fn end(&self) -> u64 {
        self.last.0 + self.last.1.len() as u64
    }

    /// Returns the chunk at `offset`, which must be that of the last chunk or of the next.
    pub(super) fn chunk_at(&mut self, offset: u64) -> Result<Vec<u8>, Failure> {
        if offset == self.end() {
            let [id, round, at] =
                [self.partition.into(), self.round, offset].map(|n: u64| n.to_string());
            self.last = match call(&mut self.link, &["CLUSTER", "SAVED", &id, &round, &at])? {
                Value::Bulk(chunk) if chunk.is_empty() => {
                    return Err(format!("the file on node {} is truncated", self.node).into());
                }
                Value::Bulk(chunk) => (offset, chunk),
                other => return Err(unexpected_reply(&other).about(format!("node {}", self.node))),
            };
        }
        Ok(self.last.1.clone())
    }
}

/// Sends the choice to the leader of each diverged partition, and waits for the repairs.
fn keep(
    mut cluster: Cluster,
    before: &BTreeMap<u32, ComparisonFindings>,
    choice: Choice,
) -> Result<(), Failure> {
    let (mut chosen, mut losses) = (BTreeMap::new(), Vec::new());
    for (id, replica) in cluster.compared().into_iter().filter(|(id, _)| before.contains_key(id)) {
        let Some(divergence) = replica.divergence() else { continue };
        let node = match choice {
            Choice::Node(node) => node,
            Choice::Leader => cluster.leader(id).ok_or(format!("partition {id} has no leader"))?,
        };
        if !replica.voters.contains(&node) {
            return Err(
                format!("node {node} has no replica of partition {id}: use --partition").into()
            );
        }
        cluster.responding(node)?;
        let others = divergence.versions.iter().filter(|version| !version.contains(&NodeId(node)));
        let others = name_nodes(&Vec::from_iter(others.flatten().copied()));
        losses.push(format!("replace partition {id} on {others} with the version of node {node}"));
        chosen.insert(id, node);
    }
    if chosen.is_empty() {
        return Err(FailureKind::Failed.with("no replicas differ: nothing was changed"));
    }
    confirm(&format!("{}, after each replica has saved its data", losses.join(", ")))?;
    let last_saved = |findings: &ComparisonFindings| findings.saved.last().map(|one| one.round);
    let (mut latest, mut idle, mut has_sent) = (before.clone(), 0, false);
    while idle < IDLE_POLLS_MAX {
        for (id, node) in chosen.clone() {
            let Some(divergence) = latest.get(&id).and_then(|one| one.divergence.as_ref()) else {
                if latest.contains_key(&id) {
                    chosen.remove(&id);
                    show(&format!(
                        "partition {id}: all replicas match the version of node {node}"
                    ))?;
                }
                continue;
            };
            let has_saved = last_saved(&latest[&id]) != last_saved(&before[&id]);
            let missing = latest[&id].saved.last().map(|one| name_nodes(&one.missing));
            if has_saved && divergence.stage == RepairStage::Undecided {
                let missing = missing.unwrap_or_default();
                return Err(FailureKind::Failed.with(format!(
                    "partition {id} was not repaired, because nothing was saved on {missing}: \
                     see the status and the log"
                )));
            }
            if let Some(missing) = missing.filter(|_| has_saved && divergence.chosen.is_some())
                && divergence.stage != RepairStage::Saving
            {
                return Err(FailureKind::Failed.with(format!(
                    "partition {id} waits for {missing}: the choice is recorded, and applies when \
                     all replicas respond"
                )));
            }
            let is_recorded = has_saved || has_sent && divergence.chosen == Some(NodeId(node));
            if !is_recorded && idle % RESEND_POLLS == 0 {
                send_choice(&cluster, id, node)?;
            }
        }
        if chosen.is_empty() {
            return Ok(());
        }
        has_sent = true;
        blocking::sleep(POLL_INTERVAL);
        cluster.refresh_statuses();
        let earlier = std::mem::replace(&mut latest, findings(&cluster));
        idle = if chosen.keys().all(|id| earlier.get(id) == latest.get(id)) { idle + 1 } else { 0 };
    }
    Err(FailureKind::Failed.with("the repair continues without this tool: see `admin divergence`"))
}

/// Sends the choice to the partition's leader, if it has one.
fn send_choice(cluster: &Cluster, id: u32, node: u16) -> Result<(), Failure> {
    let Some(leader) = cluster.leader(id) else { return Ok(()) };
    let mut link = cluster.responding(leader)?.link()?;
    match call(&mut link, &["CLUSTER", "KEEP", &id.to_string(), &node.to_string()])? {
        Value::Int(_) => Ok(()),
        other => Err(unexpected_reply(&other).about(format!("node {leader}"))),
    }
}
