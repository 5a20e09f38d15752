//! The rules of the commit protocol, and the switch that lets a test break one of them.
//!
//! Each rule prevents a failure that a simpler protocol would have. The simulator breaks every rule
//! in turn and must find a violation, which shows that the tests cover the rule.
//!
//! The switch exists only with the `testing` feature. Without it, [`kept`] is the constant `true`.

/// A rule that can be broken on purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    /// A request that meets a locked key waits; a lock is never overlooked.
    LocksAreAuthoritative,
    /// A wound goes through the owner's Coordinator; a lock is never snatched from its owner.
    WoundThroughCoordinator,
    /// An older request wounds younger owners in its way.
    OlderWounds,
    /// A Coordinator whose decision is under way ignores wounds.
    DecisionIgnoresWounds,
    /// Locks that are not logged go with their Coordinator.
    UnloggedLocksGoWithCoordinator,
    /// A prepare after a lock carries the term of its grant, and is refused without the grant.
    PrepareCarriesGrant,
    /// The keys that a writing transaction only read stay locked to its decision.
    ReadKeysArePrepared,
    /// A read-only transaction is answered only once every partition confirmed its locks.
    ReadsAreConfirmed,
    /// Reads wait on intents.
    ReadsWaitOnIntents,
    /// A voter's first record about an attempt is its vote: no refusal takes a prepare back.
    FirstRecordStands,
    /// A polled voter that does not have the prepare logs its refusal before it tells of it.
    RefusalIsLoggedBeforeSaid,
    /// A refusal that is not logged comes from the one node that was sent the prepare, and has dropped
    /// it. Asking again proves nothing about the first try.
    RefusalsAnswerThePrepare,
    /// A Coordinator that has asked the voters obeys a wound only once one of them has refused.
    AllPreparedIsCommitted,
    /// Voters are asked to prepare once all other participants have.
    VotersPrepareLast,
    /// An outcome is in the log before any later write of its keys.
    OutcomeBeforeNextWrite,
    /// An intent that is applied ahead of the log loses its writes, also in a snapshot.
    IntentsAreAppliedOnce,
    /// A voter remembers a commit until its primary has logged it.
    VotersRemember,
    /// A leader that counts votes itself commits with the last of them.
    CommitNeedsAllVotes,
    /// The floor by which a participant confirms commits lies below all its intents.
    FloorsStopAtIntents,
    /// Attempts that are forgotten, below their Coordinator's floor, prepare no more.
    FloorClosesAttempts,
    /// A decision to commit counts only over the primary's own live intent.
    CommitNeedsIntent,
    /// The first decision logged stands.
    FirstDecisionStands,
    /// The primary remembers a commit until every participant has logged it.
    OutcomesAreRemembered,
    /// A leader repeats a commit that it remembers until it is confirmed.
    PrimaryDrives,
    /// A participant with an old intent asks the primary.
    OldIntentsAsk,
    /// A participant with old locks that are not logged asks their Coordinator.
    OldLocksAsk,
    /// A participant without copies remembers how an attempt ended, for others that may ask, when
    /// its Coordinator does not any more.
    CommitsAreRemembered,
    /// A participant that says that it does not know an outcome can hear of none any more.
    UndecidedIsLast,
    /// Once a participant is lost, those that did not know an outcome are asked again.
    LossesReopenInquiries,
    /// Prepares of finished attempts and of older incarnations are refused.
    LatePreparesAreRefused,
    /// What a lock shows waits for everything that was proposed on its keys before.
    GrantsWaitForProposed,
    /// A leader reads what is applied under a lease only.
    ReadsNeedLease,
    /// A new leader serves once it applied an entry of its own term.
    LeadersApplyFirst,
    /// Stamps go on with real time, however far ahead of the leader's wall clock they are.
    StampsKeepPace,
    /// A wall clock that is ahead draws stamps along by a part of real time only.
    StampJumpsAreBounded,
    /// The age of an intent is counted by the clock of the present leader, since it leads.
    IntentsAgeHere,
    /// What has expired is what the leader of the key says: a Coordinator does not look at its own
    /// clock.
    LeadersDecideExpiry,
    /// What was executed is answered, and never asked for again.
    ExecutedIsAnswered,
    /// A node's next life is later than its last one, whatever its wall clock says.
    LivesAreCounted,
    /// What follows a turned away operation of its batch, in the same partition, does not go ahead.
    TurnedAwayInOrder,
    /// A new leader that cannot know what time it is goes on from what the others have counted.
    OthersTellTheTime,
    /// Outcomes, and questions about them, go by way of a third node where two do not reach each
    /// other.
    OutcomesAreRelayed,
    /// A command waits for those that its client has sent before and that it overlaps with.
    PipelinesKeepOrder,
    /// A copy of an eventual table that has lost what it held writes under another name.
    LostCopiesAreRenamed,
    /// A copy of an eventual table removes a tombstone only when its watermark covers the tombstone.
    TombstonesWaitForTheWatermark,
    /// A copy of an eventual table drops a write below its watermark unless it holds that write.
    MergesRespectTheWatermark,
    /// A flushed copy of an eventual table rejects the messages that were created before the flush.
    FlushesChangeTheAddress,
    /// A copy of an eventual table rejects the messages of retired writers.
    RetiredWritersAreRejected,
    /// Copies of eventual tables look for what they differ in.
    CopiesAreCompared,
    /// What has expired by the clock of one copy of an eventual table is not deleted for the others.
    ExpiryIsNoDeletion,
    /// A transaction is granted more locks only where it still holds those that it was granted before.
    ExtensionsNeedTheirLocks,
    /// A replica shows locked keys only once it has applied what its leader had when it locked them.
    ReferralsWaitForTheLog,
    /// It is told the commits that the leader has applied ahead of the log, and applies them too.
    ReferralsCarryCommits,
}

impl Rule {
    /// Every rule.
    pub const ALL: [Rule; 53] = [
        Rule::LocksAreAuthoritative,
        Rule::WoundThroughCoordinator,
        Rule::OlderWounds,
        Rule::DecisionIgnoresWounds,
        Rule::UnloggedLocksGoWithCoordinator,
        Rule::PrepareCarriesGrant,
        Rule::ReadKeysArePrepared,
        Rule::ReadsAreConfirmed,
        Rule::ReadsWaitOnIntents,
        Rule::FirstRecordStands,
        Rule::RefusalIsLoggedBeforeSaid,
        Rule::RefusalsAnswerThePrepare,
        Rule::AllPreparedIsCommitted,
        Rule::VotersPrepareLast,
        Rule::OutcomeBeforeNextWrite,
        Rule::IntentsAreAppliedOnce,
        Rule::VotersRemember,
        Rule::CommitNeedsAllVotes,
        Rule::FloorsStopAtIntents,
        Rule::FloorClosesAttempts,
        Rule::CommitNeedsIntent,
        Rule::FirstDecisionStands,
        Rule::OutcomesAreRemembered,
        Rule::PrimaryDrives,
        Rule::OldIntentsAsk,
        Rule::OldLocksAsk,
        Rule::CommitsAreRemembered,
        Rule::UndecidedIsLast,
        Rule::LossesReopenInquiries,
        Rule::LatePreparesAreRefused,
        Rule::GrantsWaitForProposed,
        Rule::ReadsNeedLease,
        Rule::LeadersApplyFirst,
        Rule::StampsKeepPace,
        Rule::StampJumpsAreBounded,
        Rule::IntentsAgeHere,
        Rule::LeadersDecideExpiry,
        Rule::ExecutedIsAnswered,
        Rule::LivesAreCounted,
        Rule::TurnedAwayInOrder,
        Rule::OthersTellTheTime,
        Rule::OutcomesAreRelayed,
        Rule::PipelinesKeepOrder,
        Rule::LostCopiesAreRenamed,
        Rule::TombstonesWaitForTheWatermark,
        Rule::MergesRespectTheWatermark,
        Rule::FlushesChangeTheAddress,
        Rule::RetiredWritersAreRejected,
        Rule::CopiesAreCompared,
        Rule::ExpiryIsNoDeletion,
        Rule::ExtensionsNeedTheirLocks,
        Rule::ReferralsWaitForTheLog,
        Rule::ReferralsCarryCommits,
    ];
}

/// Returns `true`: no rule can be broken in this build.
#[cfg(not(feature = "testing"))]
#[inline(always)]
pub const fn kept<R: Copy>(_rule: R) -> bool {
    true
}

/// Runs `test` with the rule intact, because no rule can be broken in this build.
///
/// Tests that call this function are ignored without the `testing` feature, and fail if forced to run.
#[cfg(not(feature = "testing"))]
pub fn broken<R, T>(_rule: R, test: impl FnOnce() -> T) -> T {
    test()
}

#[cfg(feature = "testing")]
pub use sabotage::{broken, kept};

#[cfg(feature = "testing")]
mod sabotage {
    use std::any::Any;
    use std::cell::RefCell;

    thread_local! {
        static BROKEN: RefCell<Option<Box<dyn Any>>> = const { RefCell::new(None) };
    }

    /// A broken rule may end in a panic: the next test on the thread finds all rules in place.
    struct Mended;

    impl Drop for Mended {
        fn drop(&mut self) {
            BROKEN.set(None);
        }
    }

    /// Whether the rule is kept on this thread.
    pub fn kept<R: PartialEq + 'static>(rule: R) -> bool {
        BROKEN.with_borrow(|broken| {
            let broken = broken.as_ref().and_then(|broken| broken.downcast_ref::<R>());
            broken != Some(&rule)
        })
    }

    /// Runs `test` with the rule broken.
    pub fn broken<R: 'static, T>(rule: R, test: impl FnOnce() -> T) -> T {
        BROKEN.set(Some(Box::new(rule)));
        let _mended = Mended;
        test()
    }
}
