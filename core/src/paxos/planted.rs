//! Deliberate bugs in Paxos, which verify that the tests catch real ones.
//!
//! In a test build, a state machine can carry one [`Bug`], and a scenario, a model or the simulation
//! must catch each of them: `tests/mutation.rs` and `tests/model.rs` have the tables.
//! In other builds, [`Planted`] is empty and `has` is constantly false.

crate::planted::bugs! {
    /// A deliberate bug.
    pub enum Bug {
        /// Answers a Prepare before the promise is durable.
        AnswerUndurablePromise,
        /// Sends Prepare before its own promise is durable, so it may forget and reuse the ballot.
        PrepareUndurableBallot,
        /// Acknowledges entries before they are durable.
        AcknowledgeUndurable,
        /// Keeps serving after its lease has expired.
        TrustExpiredLease,
        /// Treats a corrupt range in a promise as empty.
        IgnoreUnknownRange,
        /// A log replica stands for election.
        LogReplicaLeads,
        /// Proposes the accepted value of the lowest ballot.
        LowestBallotValue,
        /// Proposes an older leader's tail after entries of a newer leader.
        JoinOtherLeads,
        /// Proposes none of the values that its promises reveal.
        ForgetPromisedValues,
        /// Comes back from a restart without its accepted entries.
        ForgetAccepted,
        /// Comes back from a restart without its promise.
        ForgetPromise,
        /// Counts a membership change, and the entries after it, by the old configuration only.
        WrongConfiguration,
        /// Accepts under a ballot lower than promised.
        AcceptLowerBallot,
        /// Accepts and acknowledges beyond a gap.
        AcknowledgeBeyondGap,
        /// Starts a membership change while another is in progress.
        TwoChangesAtOnce,
        /// Promises while it supports the leader.
        PromiseDespiteSupport,
        /// Promises at once after a restart.
        NoWaitAfterRestart,
        /// Ignores the support that it has given since its restart.
        ForgetSupportToldSinceRestart,
        /// Leaves no margin for clock slewing in a support's duration.
        TrustClocks,
        /// Resumes an expired support under its old epoch.
        EndedEpochReturns,
        /// Serves before what it learned is chosen under its own ballot and applied.
        ServeBeforeOwnBallot,
        /// Applies the leader's chosen watermark to entries of another ballot.
        ChosenOverStaleEntries,
        /// Goes on serving after it relinquished.
        ServeAfterRelinquish,
        /// Treats a ballot as relinquished when the owner of a higher ballot gives up.
        RelinquishedCoversLower,
        /// Counts acknowledgements of another ballot.
        CountStaleAcknowledgement,
        /// Becomes leader with one promise less than a quorum.
        PromiseQuorumTooSmall,
        /// Treats a slot as chosen with one acknowledgement less than a quorum.
        AcceptQuorumTooSmall,
        /// Checks an already known leader for contradictions as if it were new.
        DoubtKnownLeader,
        /// Follows a leader whose log contradicts what is chosen.
        IgnoreContradiction,
        /// Keeps serving keys that it has proposed to split off.
        ForgetFence,
        /// Applies a split without checking that it names the active configuration.
        SplitAnyMembers,
    }
}

/// The bug that a machine carries, if any.
#[cfg(any(test, feature = "planted-bugs"))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Planted(pub(crate) Option<Bug>);

/// The bug that a machine carries: none.
#[cfg(not(any(test, feature = "planted-bugs")))]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Planted;

#[cfg(any(test, feature = "planted-bugs"))]
impl Planted {
    /// The bug that [`crate::planted`] has set for state machines created on this thread.
    pub(crate) fn of_thread() -> Planted {
        Planted(crate::planted::in_protocol())
    }

    pub(crate) fn has(self, bug: Bug) -> bool {
        self.0 == Some(bug)
    }
}

#[cfg(not(any(test, feature = "planted-bugs")))]
impl Planted {
    pub(crate) const fn of_thread() -> Planted {
        Planted
    }

    #[inline(always)]
    pub(crate) const fn has(self, _: Bug) -> bool {
        false
    }
}
