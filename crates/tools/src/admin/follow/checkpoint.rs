//! The progress of `admin follow` on one shard of the source Redis, stored in the cluster by
//! `CLUSTER CHECKPOINT`.
//!
//! Each transaction that applies the source's writes also replaces the checkpoint by
//! compare-and-set. No value is written twice, because it includes the process's random id and a
//! commit counter. A transaction therefore commits at most once, however late it arrives and
//! whoever else has written since.

use crate::admin::source::Shard;
use std::fmt;

/// The stage of a shard's migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// The cluster has none of the shard's keys.
    Empty,
    /// The cluster may have a part of a snapshot, which must be deleted before the next load.
    Loading,
    /// The cluster has the shard's data as of the checkpoint's position.
    Streaming,
    /// The cut-over has happened, and the data belongs to the cluster's clients.
    Done,
}

const PHASES: [Phase; 4] = [Phase::Empty, Phase::Loading, Phase::Streaming, Phase::Done];

/// A point between two source transactions in the replication stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Position {
    /// The source's replication offset, in bytes.
    pub(super) offset: u64,
    /// The selected database. A source does not repeat `SELECT` after a partial resynchronisation.
    pub(super) database: u64,
}

/// A shard's checkpoint. Its text form is, for example, `Streaming 7351 12 99 8de1…c4 5210 0`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Checkpoint {
    pub(super) phase: Phase,
    /// The random ID of the follower process that may advance the checkpoint.
    pub(super) owner: u64,
    /// The number of commits by this owner.
    pub(super) sequence: u64,
    /// The [`layout`] of the source when the migration began.
    pub(super) layout: u32,
    /// The source's replication ID, which names the history that the offset refers to.
    pub(super) history: String,
    pub(super) position: Position,
}

impl Checkpoint {
    /// Returns the first checkpoint of a migration.
    pub(super) fn new(owner: u64, layout: u32) -> Checkpoint {
        let (history, position) = ("?".into(), Position::default());
        Checkpoint { phase: Phase::Empty, owner, sequence: 0, layout, history, position }
    }

    /// Returns a successor that differs only in its sequence number.
    pub(super) fn next(&self) -> Checkpoint {
        Checkpoint { sequence: self.sequence.wrapping_add(1), ..self.clone() }
    }

    pub(super) fn parse(text: &str) -> Option<Checkpoint> {
        let fields: Vec<&str> = text.split(' ').collect();
        let [phase, owner, sequence, layout, history, offset, database] = fields[..] else {
            return None;
        };
        Some(Checkpoint {
            phase: PHASES.into_iter().find(|one| format!("{one:?}") == phase)?,
            owner: owner.parse().ok()?,
            sequence: sequence.parse().ok()?,
            layout: layout.parse().ok()?,
            history: history.to_owned(),
            position: Position { offset: offset.parse().ok()?, database: database.parse().ok()? },
        })
    }
}

impl fmt::Display for Checkpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Checkpoint { phase, owner, sequence, layout, history, position } = self;
        let Position { offset, database } = position;
        write!(f, "{phase:?} {owner} {sequence} {layout} {history} {offset} {database}")
    }
}

/// Returns a digest of the division of slots among shards. A failover does not change it.
pub(super) fn layout(shards: &[Shard]) -> u32 {
    let mut digest = crc32fast::Hasher::new();
    for shard in shards {
        let slots = shard.slots.iter().flat_map(Clone::clone);
        slots.chain([u16::MAX]).for_each(|slot| digest.update(&slot.to_le_bytes()));
    }
    digest.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_form_round_trips_and_never_repeats() {
        for phase in PHASES {
            let position = Position { offset: u64::MAX, database: 3 };
            let checkpoint = Checkpoint { phase, position, ..Checkpoint::new(7, 9) };
            assert_eq!(Checkpoint::parse(&checkpoint.to_string()).as_ref(), Some(&checkpoint));
            assert_ne!(checkpoint.next().to_string(), checkpoint.to_string());
        }
        assert_eq!(Checkpoint::parse("Streaming 1 2 3 id 4"), None);
    }
}
