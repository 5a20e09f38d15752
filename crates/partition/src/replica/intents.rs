//! Intents: the writes and locks of a transaction between its prepare and its outcome.

use quorate_base::ids::{Age, Incarnation, Millis, PartitionId, TableIndex};
use quorate_base::rules::{Rule, enabled};
use quorate_store::events::KeyEvent;
use quorate_txn::prepared_part::PackedLockRequests;
use quorate_txn::protocol::{LockRequest, Participants};
use serde::{Deserialize, Serialize};

/// The uncommitted writes of a prepared transaction, and the keys that it keeps locked.
#[derive(Debug, Serialize, Deserialize)]
pub struct Intent {
    /// The transaction's age, which a new leader needs to restore the locks.
    pub age: Age,
    /// The participant that is responsible for resolving the outcome.
    pub primary: PartitionId,
    /// All participants, with the voters first.
    pub participants: Participants,
    /// The number of participants that are voters.
    pub(super) voters: u16,
    /// The incarnation of the primary's node in which the transaction prepared. If the primary has
    /// no log and that incarnation has exited, the primary has lost the outcome.
    pub primary_incarnation: Incarnation,
    /// Whether this intent and its outcome must be synced, because some participant's writes must
    /// survive a power failure.
    pub synced: bool,
    /// The timestamp of the prepare. The writes run at this timestamp, whenever they commit.
    pub since: Millis,
    /// The locked keys, including keys that are only read.
    pub(super) lock_requests: PackedLockRequests,
    pub(super) writes: Writes,
    /// Whether the participants' leaders exchange votes directly. See
    /// [`quorate_txn::protocol::Prepare::is_direct`].
    pub is_direct: bool,
    /// The replies of the writes as a receipt, if this replica has applied them ahead of the log and
    /// the Coordinator may lack them. They are logged with the outcome.
    #[serde(default, with = "serde_bytes")]
    pub(crate) receipt: Vec<u8>,
    /// Whether this replica has sent tracking clients the keys that the intent writes. It is not
    /// part of the replicated state.
    #[serde(skip)]
    pub(super) is_announced: bool,
    /// The keyspace events of the writes, if this replica has applied them ahead of the log. They
    /// wait for the logged outcome, because a new leader without it would apply the writes again.
    #[serde(skip)]
    pub(crate) notifications: Vec<KeyEvent>,
}

/// The writes that an intent applies when it commits.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Writes {
    /// The encoded operations of a transaction part. They run at the timestamp of the prepare.
    /// Their keys are locked in between, so the result is the same as if they had run then.
    Part(#[serde(with = "serde_bytes")] Box<[u8]>),
    /// No writes remain: the intent is committed and already applied to the tables.
    Applied,
}

impl Intent {
    /// Returns the participants whose logged prepares commit the transaction. Empty if the
    /// primary's decision commits it.
    pub fn voters(&self) -> &[PartitionId] {
        self.participants.get(..usize::from(self.voters)).unwrap_or(&self.participants)
    }

    /// Returns whether the intent is committed and applied to the tables, although its outcome is
    /// not logged yet.
    pub(crate) fn is_applied(&self) -> bool {
        matches!(self.writes, Writes::Applied)
    }

    /// Returns the participants that may query `own` for the outcome. Every participant may query
    /// the primary, and the primary may poll the voters.
    pub(super) fn queried_by(&self, own: PartitionId) -> Participants {
        if own == self.primary && enabled(Rule::OutcomesAreRemembered) {
            return self.participants.iter().copied().filter(|id| *id != own).collect();
        }
        let is_polled = own != self.primary && self.voters().contains(&own);
        Participants::from_iter(
            (is_polled && enabled(Rule::VotersRemember)).then_some(self.primary),
        )
    }

    /// Returns the participants that `own` may query for the outcome. They retain a commit until
    /// `own` confirms it.
    pub(crate) fn query_targets(&self, own: PartitionId) -> Participants {
        match own == self.primary {
            true => self.voters().iter().copied().filter(|id| *id != own).collect(),
            false => Participants::inline([self.primary]),
        }
    }

    /// Returns the locked keys, including keys that are only read.
    pub fn lock_requests(&self) -> Vec<LockRequest> {
        self.lock_requests.borrow().iter().map(LockRequest::from).collect()
    }

    pub(super) fn locks_key(&self, (table, key): (TableIndex, &[u8])) -> bool {
        self.lock_requests
            .borrow()
            .iter()
            .any(|lock_request| lock_request.key.is_none_or(|claimed| claimed == (table, key)))
    }
}
