//! Replacement of a replica that has lost durable state.
//!
//! A replica that has forgotten an acknowledgement or a vote must not rejoin under the same id. An
//! id is a pair `node.generation`. The node returns with a higher generation, and the leader swaps
//! that id in step by step. While the intact voters are a majority, they can commit every step,
//! even if the new replica fails meanwhile. Here, node 3's generation 5 replaces its generation 1:
//!
//! ```text
//! step                 voters               learners   quorum
//! 0  start             1 2 3.1                         majority of 1 2 3.1
//! 1  add the learner   1 2 3.1              3.5        majority of 1 2 3.1
//! 2  enter joint       1 2 3.5 and 1 2 3.1             majority of both
//! 3  leave joint       1 2 3.5                         majority of 1 2 3.5
//! 4  no-op change      1 2 3.5                         majority of 1 2 3.5
//! ```
//!
//! Step 4 lets a restarted replica see that step 3 is committed, although its stored commit index
//! may be older. A leader proposes a membership change only after the previous one has committed.
//!
//! Adding the new replica as a fourth voter would raise the quorum to three. If its disk were lost
//! again, the two healthy replicas could not make progress. In a joint configuration (Ongaro 2014,
//! 4.3) they are a majority of both the old and the new voters, so the change still completes. The
//! node's next id then replaces the failed one.
//!
//! Learners do not count towards a quorum. A learner that loses its disk is removed once its
//! successor has been added.

use super::rules::{GroupRule, enabled};
use super::{Group, MemberChange, ReplicaId};

/// The maximum lag, in entries, at which a learner counts as caught up and may be promoted to
/// voter.
const CAUGHT_UP_ENTRIES: u64 = 256;

impl Group {
    /// Returns the next membership change towards making `new` the only replica on its node, or
    /// `None` if no change is due now. The leader passes the result to [`Group::change`]. On a node
    /// without a voter, `new` remains a learner.
    pub fn replacement(&self, new: ReplicaId) -> Option<MemberChange> {
        let members = self.members();
        let of_node = members.of_node(new.node());
        // Ignore an outdated `new`: a leader that was disconnected may not know the node's latest
        // id yet.
        if members.is_joint() || of_node.last().is_none_or(|latest| *latest > new) {
            return None;
        }
        if !members.contains(new) {
            return Some(MemberChange::AddLearner(new));
        }
        let older = |list: &[ReplicaId]| {
            list.iter().copied().find(|id| id.node() == new.node() && *id < new)
        };
        if let Some(abandoned) = older(&members.learners) {
            return Some(MemberChange::Remove(abandoned));
        }
        let old = older(&members.voters);
        if members.votes(new) {
            return old.map(MemberChange::Remove);
        }
        let old = old.filter(|_| self.has_caught_up(new))?;
        Some(match enabled(GroupRule::ReplacedInOneChange) {
            true => MemberChange::Switch { old: vec![old], new: vec![new] },
            false => MemberChange::Promote(new),
        })
    }

    /// Returns whether a replica has caught up, or responds and lacks only entries that this leader
    /// has in memory. A distant replica may never count as caught up: at 10,000 entries per second,
    /// a round trip of 50 ms keeps it 500 entries behind.
    pub fn is_following(&self, replica: ReplicaId) -> bool {
        let mut all = self.progress().into_iter();
        self.has_caught_up(replica)
            || all.any(|one| {
                one.id == replica && one.is_active && one.matched > self.raw.store().base()
            })
    }

    /// Returns whether a replica responds to this leader, and lacks few enough entries to vote.
    pub fn has_caught_up(&self, learner: ReplicaId) -> bool {
        let known = self.progress().into_iter().find(|progress| progress.id == learner);
        known.is_some_and(|known| {
            let behind = self.last_index().saturating_sub(known.matched);
            let follows = known.is_active && !known.awaits_snapshot && known.matched > 0;
            follows && behind <= CAUGHT_UP_ENTRIES
        })
    }
}
