//! The events that each node observes, and their merging into one timeline.
//!
//! Several nodes may record the same occurrence, which then survives the failure of any of them.
//! The web console's timeline merges the duplicates:
//!
//! | Events | Merged by |
//! | --- | --- |
//! | Elections | Partition and term. Elections within [`ELECTIONS_MS`] then share one entry. |
//! | Lost nodes, alarms | The node or the kind of alarm, within [`OBSERVERS_MS`] |
//! | Regained nodes | The node, until it is lost again |
//! | Settings | The name and the new value |
//! | Users, backups, partition splits | The number that identifies the change |

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of events that are kept of each node, and of entries in the timeline.
pub const EVENTS_MAX: usize = 200;

/// The time in ms within which elections are shown as one entry.
const ELECTIONS_MS: u64 = 3_000;

/// The time in ms within which observations of several nodes count as one occurrence.
const OBSERVERS_MS: u64 = 10_000;

/// The time in ms within which two running nodes both notice that their link is broken.
const BOTH_ENDS_MS: u64 = 2_000;

/// An occurrence that a node has observed. It never contains a key or a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeEvent {
    /// The observer's process has started.
    Started,
    /// The observer has lost contact with a node.
    Lost {
        /// The other node.
        node: u16,
        /// Whether its process is known to have exited.
        has_exited: bool,
    },
    /// The observer has regained contact with a node.
    Regained {
        /// The other node.
        node: u16,
        /// Whether it is a new process.
        has_restarted: bool,
    },
    /// Partitions have elected leaders.
    Elected(Vec<Election>),
    /// An alarm of the observer has begun or ended.
    AlarmChanged {
        /// The kind of alarm.
        alarm: Alarm,
        /// Whether the alarm has begun.
        is_raised: bool,
    },
    /// `CONFIG SET` or `CONFIG RESET` has changed a setting. Passwords belong to the users instead.
    SettingChanged {
        /// The revision of the users and settings that contains the change.
        revision: u64,
        /// The setting's name.
        name: String,
        /// The new value, or `None` if the configured value applies again.
        value: Option<String>,
    },
    /// The users have changed, in this revision.
    UsersChanged(u64),
    /// A backup has finished. The number identifies the backup.
    BackedUp(u64),
    /// The controller has decided on a split, a merge or a leader, in this revision of the cluster
    /// map.
    Decided(u64, String),
}

/// The result of one partition's election.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Election {
    /// The partition.
    pub partition: u32,
    /// The new term.
    pub term: u64,
    /// The new leader's node.
    pub leader: u16,
}

/// A condition of a node that needs an operator's attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Alarm {
    /// The memory alarm rejects writes.
    Memory,
    /// The disk of the write-ahead log is stalled.
    Disk,
    /// A local replica differs from another replica of its partition.
    Divergence,
}

/// One line of the timeline.
#[derive(Debug)]
pub(crate) struct TimelineEntry {
    /// The time of the first observation.
    time: u64,
    event: NodeEvent,
    observers: BTreeSet<u16>,
}

/// Merges the events of all nodes, each given with its time and its observer. Returns the latest
/// entries, oldest first.
pub(crate) fn merge(mut events: Vec<(u64, u16, &NodeEvent)>) -> Vec<TimelineEntry> {
    events.sort_by_key(|(time, observer, _)| (*time, *observer));
    let (mut timeline, mut terms) = (Vec::<TimelineEntry>::new(), BTreeSet::new());
    for (time, observer, event) in events {
        let mut event = event.clone();
        if let NodeEvent::Elected(elections) = &mut event {
            elections.retain(|election| terms.insert((election.partition, election.term)));
            if elections.is_empty() {
                continue;
            }
        }
        if is_repetition(&timeline, time, observer, &event) {
            continue;
        }
        let related = timeline.iter_mut().rfind(|entry| entry.has_subject_of(&event, observer));
        if !related.is_some_and(|entry| entry.absorb(time, observer, &event)) {
            timeline.push(TimelineEntry { time, event, observers: BTreeSet::from([observer]) });
        }
    }
    timeline.split_off(timeline.len().saturating_sub(EVENTS_MAX))
}

/// Returns whether an event about a link adds nothing. For example, a paused node finds its links
/// broken when it resumes, long after the other nodes have reported the same links.
fn is_repetition(timeline: &[TimelineEntry], time: u64, observer: u16, event: &NodeEvent) -> bool {
    let outage = |of: u16| {
        let lost = NodeEvent::Lost { node: of, has_exited: false };
        let latest = timeline.iter().rfind(|entry| entry.has_subject_of(&lost, observer));
        latest.filter(|entry| matches!(entry.event, NodeEvent::Lost { .. }))
    };
    match *event {
        NodeEvent::Lost { node, has_exited: false } => outage(observer)
            .is_some_and(|own| own.observers.contains(&node) && time - own.time > BOTH_ENDS_MS),
        NodeEvent::Regained { node, has_restarted: false } => outage(node).is_none(),
        _ => false,
    }
}

impl TimelineEntry {
    /// Returns whether this entry may describe the same occurrence as `event`, or supersede an
    /// earlier entry that does.
    fn has_subject_of(&self, event: &NodeEvent, observer: u16) -> bool {
        use NodeEvent::{AlarmChanged, Elected, Lost, Regained, SettingChanged, Started};
        match (&self.event, event) {
            (
                Lost { node, .. } | Regained { node, .. },
                Lost { node: other, .. } | Regained { node: other, .. },
            ) => node == other,
            (Lost { node, .. } | Regained { node, .. }, Started) => *node == observer,
            (Started, Regained { node, .. }) => self.observers.contains(node),
            // Elections that follow a failure must not join an entry from before it.
            (Started, Started) | (Elected(_) | Lost { .. }, Elected(_)) => true,
            (AlarmChanged { alarm, .. }, AlarmChanged { alarm: other, .. }) => alarm == other,
            (
                SettingChanged { revision, name, value },
                SettingChanged { revision: new_revision, name: new_name, value: new_value },
            ) => name == new_name && (revision <= new_revision || value == new_value),
            (own, event) => own == event,
        }
    }

    /// Adds an event with the same subject to this entry. Returns false if the event is a new
    /// occurrence.
    fn absorb(&mut self, time: u64, observer: u16, event: &NodeEvent) -> bool {
        use NodeEvent::{AlarmChanged, Elected, Lost, Regained, SettingChanged, Started};
        let age = time - self.time;
        let is_same = match (&mut self.event, event) {
            (Lost { has_exited, .. }, Lost { has_exited: now, .. }) if age <= OBSERVERS_MS => {
                *has_exited |= now;
                true
            }
            (Regained { .. }, Regained { .. }) => true,
            // The entry for the start also stands for the return of the node.
            (Started, Regained { has_restarted, .. }) => {
                if *has_restarted && self.observers.len() == 1 {
                    self.event = event.clone();
                }
                return *has_restarted;
            }
            (Regained { has_restarted, .. }, Started) => *has_restarted && age <= OBSERVERS_MS,
            (Started, Started) => age <= ELECTIONS_MS && !self.observers.contains(&observer),
            (Elected(elections), Elected(more)) if age <= ELECTIONS_MS => {
                elections.extend(more);
                true
            }
            // A node that was away finds the value in a later revision.
            (SettingChanged { value, .. }, SettingChanged { value: new, .. }) => value == new,
            (own @ AlarmChanged { .. }, _) => own == event && age <= OBSERVERS_MS,
            (NodeEvent::UsersChanged(_) | NodeEvent::BackedUp(_) | NodeEvent::Decided(..), _) => {
                true
            }
            _ => false,
        };
        if is_same {
            self.observers.insert(observer);
        }
        is_same
    }

    /// Returns the entry as JSON. The values of settings appear only if `shows_settings` is set.
    pub(crate) fn view(&self, shows_settings: bool) -> Value {
        let nodes = name_nodes(&self.observers);
        let (kind, severity, mut text) = match &self.event {
            NodeEvent::Started => ("node_started", "info", format!("{nodes} started")),
            NodeEvent::Lost { node, has_exited: true } => {
                ("node_down", "error", format!("Node {node} is down"))
            }
            NodeEvent::Lost { node, .. } => {
                ("node_down", "error", format!("{nodes} lost contact with node {node}"))
            }
            NodeEvent::Regained { node, has_restarted: true } => {
                ("node_started", "info", format!("Node {node} restarted"))
            }
            NodeEvent::Regained { node, .. } => {
                ("node_up", "info", format!("Node {node} is reachable again"))
            }
            NodeEvent::Elected(elections) => ("election", "info", describe_elections(elections)),
            NodeEvent::AlarmChanged { alarm, is_raised } => {
                let (kind, text) = match (alarm, is_raised) {
                    (Alarm::Memory, true) => ("memory_alarm", "The memory alarm rejects writes"),
                    (Alarm::Memory, false) => ("memory_alarm", "The memory alarm ended"),
                    (Alarm::Disk, true) => ("disk_stall", "The disk stalled"),
                    (Alarm::Disk, false) => ("disk_stall", "The disk recovered"),
                    (Alarm::Divergence, true) => ("divergence", "Replicas differ"),
                    (Alarm::Divergence, false) => ("divergence", "Replicas match again"),
                };
                (kind, if *is_raised { "warning" } else { "info" }, format!("{text} on {nodes}"))
            }
            NodeEvent::SettingChanged { name, value, .. } => {
                let change = match value {
                    Some(value) if shows_settings => format!("changed to '{value}'"),
                    Some(_) => "changed".to_owned(),
                    None => "was reset to its configured value".to_owned(),
                };
                ("setting", "info", format!("The setting {name} {change}"))
            }
            NodeEvent::UsersChanged(_) => ("users", "info", "The users changed".to_owned()),
            NodeEvent::BackedUp(_) => ("backup", "info", "A backup finished".to_owned()),
            NodeEvent::Decided(_, text) => {
                ("partitions", "info", text.trim_end_matches('.').to_owned())
            }
        };
        text.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
        json!({ "time_ms": self.time, "kind": kind, "severity": severity, "text": text })
    }
}

fn describe_elections(elections: &[Election]) -> String {
    // A partition that has changed its leader twice counts once.
    let leaders: BTreeMap<u32, u16> = elections.iter().map(|e| (e.partition, e.leader)).collect();
    if let (1, Some((partition, leader))) = (leaders.len(), leaders.first_key_value()) {
        return format!("Partition {partition} elected node {leader} as its leader");
    }
    let mut won = BTreeMap::<u16, usize>::new();
    leaders.values().for_each(|leader| *won.entry(*leader).or_default() += 1);
    let won: Vec<_> = won.iter().map(|(node, count)| format!("{count} on node {node}")).collect();
    format!("{} partitions elected new leaders: {}", leaders.len(), won.join(", "))
}

/// Returns a phrase such as `node 1` or `nodes 1, 2 and 3`.
fn name_nodes(nodes: &BTreeSet<u16>) -> String {
    let mut ids: Vec<String> = nodes.iter().map(u16::to_string).collect();
    let last = ids.pop().unwrap_or_default();
    match ids.is_empty() {
        true => format!("node {last}"),
        false => format!("nodes {} and {last}", ids.join(", ")),
    }
}
