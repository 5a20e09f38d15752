//! The kinds of partition, which differ in the order of executing and logging a write.

use crate::proposals::ProposalPipeline;

/// The way in which a partition handles writes, together with its log.
#[derive(Debug)]
pub(crate) enum Kind {
    /// A write is executed and answered at once. This kind also serves eventual tables without
    /// durability.
    InMemory,
    /// The leader executes a write, logs it, and answers after the commit. An in-memory partition
    /// has this kind while it moves.
    Replicated(Box<ProposalPipeline>),
    /// Like `Replicated`, but most writes skip the log. See [`super::leader_only`].
    LeaderOnly(Box<ProposalPipeline>),
    /// A write is logged, and executed after the commit, because a replica of an eventual table
    /// sends its keys to its peers as soon as they are in its tables.
    Eventual(Box<ProposalPipeline>),
}

impl Kind {
    #[inline]
    pub(crate) fn pipeline(&self) -> Option<&ProposalPipeline> {
        match self {
            Kind::InMemory => None,
            Kind::Replicated(log) | Kind::LeaderOnly(log) | Kind::Eventual(log) => Some(log),
        }
    }

    #[inline]
    pub(crate) fn pipeline_mut(&mut self) -> Option<&mut ProposalPipeline> {
        match self {
            Kind::InMemory => None,
            Kind::Replicated(log) | Kind::LeaderOnly(log) | Kind::Eventual(log) => Some(log),
        }
    }

    /// Returns the pipeline of a partition that must have a log.
    #[inline]
    #[track_caller]
    pub(crate) fn logged(&mut self) -> &mut ProposalPipeline {
        let Some(pipeline) = self.pipeline_mut() else {
            unreachable!("an in-memory partition takes a step that needs a log")
        };
        pipeline
    }

    #[inline]
    pub(crate) fn has_log(&self) -> bool {
        !matches!(self, Kind::InMemory)
    }

    /// Returns whether the leader executes writes before their entry commits.
    #[inline]
    pub(crate) fn executes_ahead(&self) -> bool {
        matches!(self, Kind::Replicated(_) | Kind::LeaderOnly(_))
    }

    #[inline]
    pub(crate) fn is_leader_only(&self) -> bool {
        matches!(self, Kind::LeaderOnly(_))
    }
}
