//! The decisions on a cluster's [role](ClusterRole): which work it requires, which role follows,
//! and which location the cluster accepts as its archive. This module does no I/O.
//!
//! The cluster map stores a [`RoleState`], and two things change it:
//!
//! - An operator's [`Command`]. The `admin` tool calls [`request`], and stores the result.
//! - The [`Outcome`] of the role's [`Duty`]. The leader of the catalog (the metadata partition)
//!   performs the duty, calls [`after`], and stores the result.
//!
//! A planned switchover passes through these states:
//!
//! | Site | Event | Role | Duty |
//! | --- | --- | --- | --- |
//! | East | `Command::Demote` | `Demoting` | Close the partitions, and store a final cut. |
//! | East | `Outcome::Demoted` | `Standby` | Follow the archive. |
//! | West | `Command::Promote` | `Promoting` | Catch up, take the archive over, and open the partitions. |
//! | West | `Outcome::Opened` | `Primary` | Write the archive. |
//!
//! Each change raises the epoch by one, and the map accepts only the next epoch. Of a command and
//! an outcome that race, exactly one therefore takes effect.

use crate::archive::{Found, foreign, moved};
use crate::error::{ArchiveError, Result};
use crate::manifest::{ArchiveWriter, Manifest};
use quorate_base::archive::ClusterRole::{
    Demoting, Fenced, Migrating, Primary, Promoting, Restoring, Resuming, Standby,
};
use quorate_base::archive::{Promotion, RoleState};
use quorate_base::ids::Millis;
use quorate_base::rules::{Rule, enabled};

#[cfg(doc)]
use quorate_base::archive::ClusterRole;

/// The advice for the operator of a fenced cluster.
pub const FENCED: &str = "another cluster has been promoted: save any newer writes with `admin \
                          backup`, and then run `admin demote --force`";

/// The work that a role requires. Each duty can be repeated from its start, because the node that
/// performs it may fail at any step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Duty {
    /// Write the archive. A cluster that has none begins one.
    Archive,
    /// Close the partitions, and write the archive up to a final cut.
    Demote,
    /// Revoke a final cut that may be on its way, and open the partitions again.
    Resume,
    /// Make a new standby reject reads until its first load has ended.
    Initialize,
    /// Apply the archive.
    Follow,
    /// Apply the rest of the archive, take it over, and open the partitions.
    Promote,
    /// Open the partitions with their present state, whether or not the store answers.
    ForcePromotion,
    /// Take the archive over, which a forced promotion could not.
    TakeOver,
    /// Close the partitions, and wait for the operator.
    Close,
    /// Wait for the operator.
    Wait,
}

/// The end of a duty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A new standby rejects reads.
    Initialized,
    /// The cluster has begun, loaded or taken over the archive with this id.
    Found(u64),
    /// The final cut is stored, with this segment number and time.
    Demoted(Option<(u64, Millis)>),
    /// Another cluster has been promoted.
    Replaced,
    /// The standby has no consistent state, or cannot use the archive. Its promotion must not wait
    /// for a corrected setting, and then depose a healthy primary.
    Unfit,
    /// The partitions accept writes.
    Opened {
        /// The state with which they begin.
        promotion: Promotion,
        /// The archive's id, if the duty has learned it.
        archive: Option<u64>,
        /// The work that remains.
        remains: Option<Remainder>,
    },
}

/// The part of a promotion that follows the opening of the partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remainder {
    /// The tool must restore the eventual tables.
    EventualTables,
    /// The store has not answered, so the old primary is not fenced yet.
    TakeOver,
}

/// An operator's request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Command {
    /// `admin promote`.
    Promote,
    /// `admin promote --force`.
    ForcePromotion,
    /// `admin demote`.
    Demote,
    /// `admin demote --force`.
    ForceDemotion,
    /// `admin new-archive`.
    NewArchive,
    /// Begins the duty again, so that its status is newer than the request. The new epoch also
    /// stops any other tool that acts on the role.
    Restart,
    /// `admin promote` has restored the eventual tables.
    Restored,
    /// `admin follow` begins.
    Migrate,
}

/// The facts by which a cluster recognises its archive.
#[derive(Clone, Copy, Debug)]
pub struct Identity {
    /// The cluster's id.
    pub id: u64,
    /// The seed of its key hashes, which follows from its name. It decides which members `SPOP`
    /// picks, so only a cluster with the same seed can replay a log.
    pub hash_seed: u64,
}

/// Returns the work that a role requires.
pub fn duty(state: RoleState) -> Duty {
    match state.role {
        Primary if state.is_forced => Duty::TakeOver,
        Primary | Migrating => Duty::Archive,
        Demoting => Duty::Demote,
        Resuming => Duty::Resume,
        Standby if state.epoch == 0 => Duty::Initialize,
        Standby => Duty::Follow,
        Promoting if state.is_forced => Duty::ForcePromotion,
        Promoting => Duty::Promote,
        Fenced => Duty::Close,
        Restoring => Duty::Wait,
    }
}

/// Returns the state that follows the end of a duty.
pub fn after(state: RoleState, outcome: Outcome) -> RoleState {
    let promotion = state.promotion;
    match outcome {
        Outcome::Initialized | Outcome::Unfit => state.then(Standby),
        Outcome::Demoted(final_cut) => RoleState { final_cut, ..state.then(Standby) },
        Outcome::Found(id) => RoleState { archive: Some(id), promotion, ..state.then(state.role) },
        Outcome::Replaced => state.then(Fenced),
        Outcome::Opened { promotion, archive, remains } => RoleState {
            is_forced: remains == Some(Remainder::TakeOver),
            promotion: Some(promotion),
            archive: archive.or(state.archive),
            ..state.then(if remains == Some(Remainder::EventualTables) {
                Restoring
            } else {
                Primary
            })
        },
    }
}

/// Returns the state that a command leads to. The state is unchanged if the cluster is already
/// carrying out that command.
///
/// # Errors
/// The reason why the role does not permit the command, with a remedy.
pub fn request(state: RoleState, command: Command) -> std::result::Result<RoleState, &'static str> {
    let RoleState { is_forced, promotion, .. } = state;
    let again = RoleState { is_forced, promotion, ..state.then(state.role) };
    Ok(match (command, state.role) {
        // Any later epoch would skip this duty, and take the empty tables for the cluster's own data.
        _ if duty(state) == Duty::Initialize => {
            return Err("the standby is still starting: try again in a few seconds");
        }
        (Command::Restart, _) => again,
        (Command::Restored, Restoring) => RoleState { role: Primary, ..again },
        (Command::Restored, _) => return Err("another command has ended the promotion"),

        (Command::Migrate, Migrating) => state,
        (Command::Migrate, Primary) if !state.is_forced => state.then(Migrating),
        (Command::Promote, Migrating) => state.then(Primary),
        (Command::NewArchive, Primary | Migrating) => {
            RoleState { archive: None, final_cut: None, ..again }
        }
        (_, Migrating) => {
            return Err(
                "`admin follow` is copying a server into the cluster: end that with `admin \
                        cutover`, or abandon it with `admin promote`",
            );
        }

        (Command::ForcePromotion, role) => RoleState {
            is_forced: true,
            // A repeated command continues the earlier promotion.
            promotion: state.promotion.filter(|_| state.is_forced || role == Restoring),
            ..state.then(Promoting)
        },
        (Command::ForceDemotion, _) => {
            RoleState { is_forced: true, archive: None, final_cut: None, ..state.then(Standby) }
        }
        (_, Fenced) => return Err(FENCED),

        (Command::Promote, Standby) => state.then(Promoting),
        (Command::Promote, Demoting) => state.then(Resuming),
        (Command::Promote, Promoting | Resuming | Restoring) | (Command::Demote, Standby) => state,
        (Command::Promote, Primary) => return Err("the cluster is not a standby"),

        (Command::Demote | Command::Migrate, Primary | Promoting) if state.is_forced => {
            return Err("a forced promotion has not reached the archive yet");
        }
        (Command::Demote, Primary | Resuming) => state.then(Demoting),
        (Command::Demote, Promoting | Restoring) => state.then(Standby),
        (Command::Demote, Demoting) => state,
        (Command::Migrate | Command::NewArchive, _) => {
            return Err("the cluster is not the primary");
        }
    })
}

/// Checks that a cluster may use a location. Only a writer without an archive accepts an empty one.
///
/// # Errors
/// The reason for refusing the location, with a remedy.
pub fn check_location(state: RoleState, own: Identity, found: &Found) -> Result<()> {
    let is_same = found.id == state.archive && found.is_established && found.head.is_some();
    if state.archive.is_some() && !is_same && enabled(Rule::ArchivesAreRemembered) {
        return Err(moved());
    }
    let is_writer = matches!(state.role, Primary | Migrating | Demoting | Resuming);
    let problem = match &found.head {
        None if is_writer && found.creator.is_none_or(|id| id == own.id) => return Ok(()),
        None if is_writer => return Err(foreign()),
        None => "the archive is empty: check archive.url, and start the primary".into(),
        Some(_) if !found.is_established && state.archive.is_none() => {
            "the location has only leftovers, such as a segment that was written while its mount \
             was missing: mount the archive, or empty the location"
                .into()
        }
        Some(head) if is_writer && !state.is_forced => {
            // An old site opens the archive only to be fenced. If it kept trying instead, it would
            // begin its own archive as soon as the mount is missing. A cluster that gets its
            // `archive.url` later is no old site, and a wrong URL must not stop it.
            let is_known = state.archive.is_some()
                || head.writer.id == own.id
                || is_replaced(own, &head.writer)
                || state.is_new_site && is_outdated(state, own, head);
            return if is_known { Ok(()) } else { Err(foreign()) };
        }
        Some(head) if head.writer.id == 0 => {
            "the location has a manual backup: use `admin restore`".into()
        }
        Some(head) if head.hash_seed != own.hash_seed => format!(
            "the archive is that of cluster '{}': a standby needs the same name",
            head.cluster
        ),
        Some(_) => return Ok(()),
    };
    Err(ArchiveError::Usage(problem))
}

/// Returns whether another cluster has taken the archive over from this one.
pub fn is_replaced(own: Identity, writer: &ArchiveWriter) -> bool {
    writer.id != own.id && writer.former.contains_key(&own.id)
}

/// Returns the final cut of the present demotion, if another cluster has already taken over from
/// that cut. The demotion is then complete, although its node failed before it could store the role.
pub fn inherited_cut(
    state: RoleState,
    own: Identity,
    writer: &ArchiveWriter,
) -> Option<(u64, Millis)> {
    let replacement = writer.former.get(&own.id).filter(|_| state.role == Demoting)?;
    replacement.final_cut.filter(|_| replacement.final_epoch == Some(state.epoch))
}

/// Returns whether a former primary may replace its own data with that of the archive's writer.
/// That writer must have begun with exactly the final cut. A number would not identify the cut,
/// because an archive that has lost segments uses their numbers again.
pub fn may_discard_data(state: RoleState, id: u64, writer: &ArchiveWriter) -> bool {
    let inherited = writer.former.get(&id).and_then(|one| one.final_cut);
    state.is_forced || inherited.is_some() && inherited == state.final_cut
}

/// Returns whether the Sentinels of a primary must not offer it, given the archive's newest manifest. Besides a replaced
/// cluster, that is a site that has lost its disks, and has formed again as an empty primary after
/// the promotion of its standby.
pub fn is_outdated(state: RoleState, own: Identity, head: &Manifest) -> bool {
    let has_sites = head.hash_seed == own.hash_seed && !head.writer.former.is_empty();
    has_sites && head.writer.id != own.id && !may_replace(state, own, &head.writer)
}

/// Returns whether a cluster may take the archive over from another writer.
///
/// A promotion deposes any writer. A cluster that already accepts writes deposes only one that was
/// promoted earlier, and only in two cases: its forced promotion reaches the store late, or the
/// archive has lost the segment with its promotion. The clocks thus decide only which site is
/// fenced, and a fenced site keeps its data.
pub fn may_replace(state: RoleState, own: Identity, writer: &ArchiveWriter) -> bool {
    let is_later = state.promotion.is_some_and(|one| writer.promoted_at < one.promoted_at);
    match duty(state) {
        Duty::Promote | Duty::ForcePromotion => true,
        Duty::TakeOver => is_later,
        _ => is_later && !is_replaced(own, writer),
    }
}

#[cfg(test)]
mod tests;
