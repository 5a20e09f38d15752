//! Unsafe recovery from the permanent loss of a quorum: one surviving replica becomes the only
//! voter.
//!
//! Without a quorum, a group can neither elect a leader nor change its membership. The operator
//! therefore chooses a surviving voter or learner that has data. While that replica is stopped,
//! *forced* membership changes are appended to its log. On startup, these changes and all earlier
//! entries count as committed.
//!
//! For example, nodes 2 and 3 are lost, and node 1's log ends at entry 40. Forced entries 41 and 42
//! demote the lost voters to learners, so node 1 can elect itself. They are not removed, so that
//! new replicas on their nodes can replace them ([`Group::replacement`]).
//!
//! # Risks
//!
//! - Acknowledged writes that the survivor lacks are lost.
//! - Uncommitted entries on the survivor become committed.
//! - If the lost replicas return with their disks, they can form a second, independent group.

use super::log::{forced_head, head};
use super::recover::write_state;
use super::{
    Group, GroupConfig, LoggedEntry, MemberChange, Output, Recovered, ReplicaId, STATE_BYTES,
};
use bytes::Bytes;
use protobuf::Message as _;
use quorate_base::error::Damaged;
use quorate_base::ids::{NodeId, Now};
use raft::eraftpb::{ConfChangeV2, Entry, EntryType, HardState};

/// The records to write to a surviving replica's log before it starts as the only voter.
#[derive(Clone, Debug)]
pub struct UnsafeRecovery {
    /// The index and term of the replica's last entry. Among several survivors, the most complete
    /// one has the highest term and then the highest index.
    pub last: (u64, u64),
    /// The other voters, lost or not, which become learners.
    pub others: Vec<ReplicaId>,
    /// The encoded hard state to write: a new, higher term with no vote.
    pub state: [u8; STATE_BYTES],
    /// The forced membership changes.
    pub entries: Vec<LoggedEntry>,
}

/// Returns the records that let the stopped replica in `setup` continue without the `lost` nodes.
/// Returns `None` if the remaining voters are still a quorum. The records include `proposal` as a
/// committed entry.
///
/// # Errors
/// Fails if the recovered state is corrupt, or if the replica has not received any data yet.
pub fn plan_unsafe_recovery(
    setup: &GroupConfig,
    recovered: Recovered,
    lost: &[NodeId],
    proposal: Option<Bytes>,
) -> Result<Option<UnsafeRecovery>, Damaged> {
    let checkpoint = recovered.checkpoint();
    let mut group = Group::recover(setup, recovered, 0, true)?;
    group.drive(Now::default(), &mut Output::default());
    let members = group.members().clone();
    if members.voters.is_empty() {
        return Err(Damaged(format!("replica {} has not received any data", setup.id)));
    }
    // An earlier replica on this node no longer exists.
    let is_there = |id: &&ReplicaId| match id.node() == setup.id.node() {
        true => **id == setup.id,
        false => !lost.contains(&id.node()),
    };
    let decides = |list: &[ReplicaId]| list.iter().filter(is_there).count() * 2 > list.len();
    let has_quorum =
        decides(&members.voters) && (!members.is_joint() || decides(&members.outgoing));
    // After an earlier recovery, the only voter can commit the proposal by itself.
    if has_quorum && (proposal.is_none() || members.voters != [setup.id] || members.is_joint()) {
        return Ok(None);
    }
    let mut others = members.all();
    others.retain(|id| *id != setup.id && members.votes(*id));
    let mut changes = Vec::new();
    if members.is_joint() {
        changes.push(ConfChangeV2::default());
    }
    if !members.voters.contains(&setup.id) {
        changes.push(MemberChange::Promote(setup.id).into());
    }
    // Adding a voter as a learner demotes it. An outgoing voter returns as one.
    changes.extend(others.iter().map(|id| ConfChangeV2::from(MemberChange::AddLearner(*id))));

    let index = group.last_index();
    let mut before = group.raw.store().term_at(index).unwrap_or_default();
    let last = (index, before);
    let term = group.term().max(before) + 1;
    let mut entries = Vec::new();
    if let Some(data) = proposal {
        let entry = Entry { term, ..Entry::default() };
        entries.push(LoggedEntry { index: index + 1, head: head(&entry, before), data });
        before = term;
    }
    for (index, change) in (index + 1 + entries.len() as u64..).zip(changes) {
        let data = Bytes::from(change.write_to_bytes().map_err(|e| e.to_string())?);
        let entry_type = EntryType::EntryConfChangeV2;
        let entry = Entry { entry_type, index, term, data: data.clone(), ..Entry::default() };
        entries.push(LoggedEntry { index, head: forced_head(&entry, before), data });
        before = term;
    }
    let state = write_state(&HardState { term, ..HardState::default() }, checkpoint);
    Ok(Some(UnsafeRecovery { last, others, state, entries }))
}
