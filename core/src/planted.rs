//! Deliberate bugs, which verify that the tests catch real ones.
//!
//! They exist only in builds with the feature `planted-bugs`;
//! in a release, [`has`] is constantly false. A bug is planted per thread, because
//! a simulation runs on one thread and creates its nodes repeatedly. Every bug needs a row in a
//! `catches!` table, which makes a test of it: `cargo test --workspace catches::` runs them all.

#[cfg(any(test, feature = "planted-bugs"))]
use std::cell::Cell;

/// Defines an enum of bugs together with its `ALL`, which therefore cannot miss one.
macro_rules! bugs {
    ($(#[$about:meta])* pub enum $name:ident { $($(#[$doc:meta])* $bug:ident,)+ }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum $name {
            $($(#[$doc])* $bug,)+
        }

        impl $name {
            /// All of them.
            pub const ALL: &[$name] = &[$($name::$bug),+];
        }
    };
}

bugs! {
    /// A deliberate bug.
    pub enum Bug {
        // Paxos: the subject is a member.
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

        // Storage, shards, links and services.
        /// Simulated disks report writes and flushes as durable that are not.
        LyingDisk,
        /// A write is answered when it is proposed.
        ReplyUnchosen,
        /// It does not look again between a read and its reply.
        SkipSecondLook,
        /// A node whose clock stops in a pause relies on its lease.
        TrustStoppedClock,
        /// A write whose leader stepped down is answered as refused, without effect.
        LostIsRefused,
        /// Replies go on waiting for their slots when the lead is over.
        KeepWaitingAfterLead,
        /// What was derived from entries in flight is answered at once.
        AnswerFromInFlight,
        /// Conditions are evaluated on what is chosen, whatever is in flight.
        IgnoreInFlight,
        /// Reads miss what a checkpoint is merging.
        MissFrozen,
        /// Promises are not logged.
        SkipPromiseRecord,
        /// Records of members are reported as durable when they are appended.
        ReportUndurable,
        /// Pages are not flushed before the superblock is written.
        SkipPageFlush,
        /// A superblock does not wait for the log to have what its trees contain.
        SuperblockBeforeLog,
        /// Freed pages are reused at once.
        ReusePagesAtOnce,
        /// Entries leave the log when this member's own checkpoint has them.
        TrimByOwnCheckpoint,
        /// A recovery does not ask the marks how far the log was durable.
        IgnoreMarks,
        /// The digest of a checkpoint is told for that of the slot that was asked for.
        TellOtherSlot,
        /// A state that others contradict stays.
        KeepDifferentState,
        /// A shard takes part whatever the others remember of it.
        IgnoreObservers,
        /// A restarted shard waits only for the peers that its own, possibly stale, groups name.
        AskOnlyKnownPeers,
        /// A shard that drops a peer forgets its support, epoch and incarnation.
        ForgetDroppedPeer,
        /// A shard without its drive reports the position of its WAL in memory to its peers.
        ReportDrivelessWal,
        /// An absent node's replicas are rebuilt without the delay.
        RebuildAtOnce,
        /// A zone counts as lost after half of the rebuild delay.
        ShareZoneEarly,
        /// Voters share a zone although `share_zones` is off.
        ShareZoneUnasked,
        /// A lost voter is removed although the remaining ones then have a quorum in one zone.
        LeaveQuorumInZone,
        /// A router sends eventually consistent reads without a bound on their staleness.
        ReadAnyReplica,
        /// A follower takes an acknowledgement that has overtaken queued entries as proof that it is up to date.
        IgnoreLinkQueue,
        /// A leader gives up a member although the remaining voters need a stalled one for their quorum.
        RelyOnStalled,
        /// A stalled replica is rebuilt on a disk that is almost full.
        RebuildOntoFullDisk,
        /// A leader whose log stands still goes on leading.
        LeadOnDeadDisk,
        /// A client sends a write again whose connection ended before the answer.
        RepeatLostWrite,
        /// A leader goes on answering strong reads of what it has proposed to give to another group.
        ReadBehindFence,
        /// A leader goes on serving the keys that its group had before it was divided.
        KeepOldRange,
        /// A parent's checkpoint lets go of the log, whether or not the child has one.
        VouchForHalf,
        /// The log's record of a child's birth says nothing about the parent.
        BirthProvesNothing,
        /// A checkpoint has the range of the moment, not that of its slot.
        RangeOfNow,
        /// Who passes a split with a snapshot makes no member of the child.
        PassWithoutChild,
        /// A shard that has missed two splits reports its member of the second child as lost.
        IgnoreEarlierAncestor,
        /// A shard counts on its own lease duration, whatever the acknowledgement grants.
        AssumeOwnLease,
        /// A shorter lease duration cuts short the support that was granted before.
        ShortenGrantedLease,
        /// A restarted shard waits only for the default lease.
        ForgetLongestLease,
        /// Leadership returns to the leading zone as soon as its node responds again.
        ReturnLeadersAtOnce,
        /// Partitions are divided whatever checkpoints the members have.
        SplitAnyTime,
        /// A state that was just divided may be dropped or replaced.
        DropHalf,
        /// A shard that abandons its WAL keeps only its last checkpoint.
        KeepOnlyCheckpoint,
        /// A recovery leaves out a replica's last entries, which are not known to be chosen.
        SkipUnchosenEntries,
        /// A page that ends at a partition's end says that the range does.
        EndAtBorder,
        /// A group that was not written down yet is taken for one of a deleted table.
        DropUnrecorded,
        /// A shard that does not have its member of a child is told to found one.
        FoundChild,
        /// What waited for a split, and was never proposed, is answered as if it had been.
        WaitedIsLost,
        /// A router takes what a shard has received for what never left.
        RepeatRouted,
        /// A router has a lost write executed again although its first send may still reach the same leader.
        RetryInSameTerm,
        /// A router has a lost write executed again although the leader may have forgotten its id.
        RetryWithoutIds,
        /// A leader executes a write whose stamp names another term.
        ExecuteInAnyTerm,
        /// A member that has skipped entries still claims to have their ids.
        VouchForSkipped,
        /// The lookup of a retried write misses the entries in flight.
        LookupSkipsInFlight,
        /// A router reports that a retried write had no effect although no leader has looked it up.
        RefuseBeforeLookup,
        /// A router asks MemDS only for what it does not know.
        AskOnMiss,
        /// A router, MemDS or GAC server uses a server of any cluster.
        TrustAnyCluster,
        /// A node that starts at another address dials its peers before it has ruled out that it is a clone.
        DialAsClone,
        /// A GAC server grants twice what there is.
        GrantTwice,
        /// A member that moves is removed before its successor has the state.
        RemoveNeeded,
        /// A learner is promoted while another shard of its node still has a vote.
        TwoVotesOnNode,
        /// A forced member leads without the other survivors' promises.
        ForceWithoutSurvivors,
        /// A move within a node removes the old voter, whether or not the others respond.
        MoveWhileUnhealthy,
        /// A learner is counted for a quorum.
        LearnerVotes,
        /// A candidate goes by the members that it knows, whatever promises reveal.
        IgnoreRevealed,
        /// The last storage replica may be removed.
        LeaveOnlyLogs,
        /// Room goes back to the file system before the superblocks say so.
        PunchEarly,
        /// A rebuild overwrites keys that the log has changed since the request.
        OverwriteNewer,
        /// A rebuild keeps items that the source does not have.
        KeepDeleted,
        /// A rebuild copies rows that the log has trimmed since the request.
        RestoreTrimmed,
        /// A trim deletes rows that a split has moved to another group.
        TrimOtherHalf,
        /// The digest at a slot lacks the rows that were trimmed later.
        DigestAfterTrim,
        /// The page mover writes the tree's item over a newer one in the overlay.
        MoveOlderItem,
        /// Rule (dead entries): a merge passes an unchanged leaf on without its marks.
        ForgetDeadEntries,
        /// Rule (plain totals): a leaf's totals count the bytes of packed items.
        CountPackedBytes,
        /// Rule (dictionary lifetime): a split's child does not list its parent's dictionaries.
        SplitWithoutDictionaries,
        /// Rule (packed corruption): a rebuild keeps the items whose dictionary is lost.
        KeepUndecodableItems,
        /// The page mover never begins a pass.
        MoveNoPages,
        /// A rebuild goes on after a gap in its log, as if it had seen every entry.
        IgnoreGap,
        /// A rebuilt replica counts as complete whatever its digest is.
        SkipVerification,
        /// A replica gives up its state although the group may still need it.
        DropNeededState,
        /// Rule (applied records): a feed's reader gets records that are not chosen yet.
        ExportInFlight,
        /// Rule (atomic records): crash recovery applies a record's writes without its feed row.
        ReplayWithoutRecord,
        /// Rule (logged settings): a feed's state stays in the leader's memory.
        ForgetFeedState,
        /// Rule (base copy): the copy sweep reads applied items, whatever is in flight.
        CopyStale,
        /// Rule (cursors): the pump moves the cursor although the upload has failed.
        AdvanceBeforeUpload,
        /// Rule (rising timestamps): a record's timestamp is the wall clock's, even if the record before it is later.
        TrustWallClock,
        /// Checked clock: a shard uses its node's clock, whatever the other nodes' show.
        TrustOwnClock,
        /// Checked clock: expiry follows a jump of the time at once.
        AcceptJump,
        /// Checked clock: a sweep expires items by the time for timestamps, which follows a jump.
        ExpireByStampTime,
        /// Completeness: a backup's time is the wall clock's, not its partitions' greatest timestamp.
        BackupByWallClock,
        /// Completeness: a backup does not wait until its marks cover all keys.
        MarkSomeKeys,
        /// Idle: a heartbeat still vouches for a partition that has logged records since its last upload.
        IdleDespiteWrite,
        /// Idle: a heartbeat vouches for a partition in which a transaction holds a lock.
        IdleDespiteLock,
        /// Idle: a heartbeat vouches for keys that a split has given away.
        IdleDespiteSplit,
        /// Idle: maintenance deletes a heartbeat that neither records nor a later heartbeat replace.
        DropLastHeartbeat,
        /// Idle: a time stays restorable although a fallen clock has given it to later writes.
        IgnoreFallenClock,
        /// Rule (coverage): a restore goes ahead although no partition's records cover some keys.
        IgnoreUncovered,
        /// Rule (trim space): a full disk rejects the records that would free space.
        RejectCursorWhenFull,
        /// A full disk rejects the catalog's writes, such as those that delete a table or an index.
        RejectCatalogWhenFull,
        /// A leader proposes puts although a majority of its group has no space for them.
        IgnoreFullFollowers,
        /// A lock reserves no space for the records of its commit.
        PrepareWithoutSpace,
        /// Rule (restorable times): a restore accepts a time before its base is complete, inside a gap, or past the
        /// watermark.
        RestoreIncomplete,
        /// Rule (retention): retention deletes objects that no verified snapshot replaces.
        ExpireNeeded,
        /// Rule (recovered runs): a feed continues its run after `forebay recover`.
        KeepFeedAfterRecover,
        /// Rule (child's base): the child of a split relies on its parent's base for ever.
        ChildWithoutBase,
        /// A cluster writes to its folder in the archive although another history has claimed it.
        IgnoreForeignClaim,
        /// A process claims the folder only before its first upload.
        ClaimOnce,
        /// After a fork, the feeds continue runs whose bases are in the earlier folder.
        KeepRunAfterFork,
        /// A deleted table's partitions are dropped although the archive lacks their last writes.
        DropUnarchived,
        /// A deleted table keeps its name until all its shards have confirmed the drop.
        DeletionAwaitsAll,
        /// A shard confirms a table's drop while a leader's lease still rests on its dropped members.
        ConfirmDropUnderLease,
        /// A new leader serves strong reads before it knows whether its table is retired.
        ReadBeforeRetirement,
        /// A router falls back on a stale replica without waiting for MemDS's response about the table's name.
        FallBackUnchecked,
        /// A leader that has restarted takes writes for a retired table.
        ForgetRetirement,
        /// The table of homes is dropped while it has unfinished commits.
        DropUndrainedHome,
        /// The merge loses some items, on all replicas alike.
        MergeLosesItem,
        /// Rule (old images): a change's old image is the applied item, whatever is in flight.
        OldImageStale,
        /// Rule (applied records): a pump gets changes that are not chosen yet.
        DeliverInFlight,
        /// A derived table stores a row although it has a newer one.
        IgnoreVersions,
        /// Rule (index floor): an index stores a row from below its floor.
        IgnoreFloor,
        /// The child of a split takes its parent's unfinished backfill for finished.
        ChildSkipsBackfill,
        /// A Prepare is answered before its locks are chosen.
        PrepareUnchosen,
        /// An item that a transaction only checks is not locked.
        CheckWithoutLock,
        /// A new leader does not load the locks.
        ForgetLocks,
        /// Plain writes ignore locks.
        WriteThroughLock,
        /// A coordinator releases its locks when its Decide gets no reply.
        ReleaseAfterSilence,
        /// A home commits an attempt that began at or before its floor.
        IgnoreAbortFloor,
        /// A Release removes another attempt's locks.
        ReleaseAnyLock,
        /// A coordinator cancels after a failed Prepare, without asking for a receipt.
        CancelWithoutReceipt,
        /// A split's child does not refer transactions to its parent's receipts.
        IgnoreAncestors,
        /// A token's claim is overwritten by one for another home.
        OverwriteClaim,
        /// A coordinator replaces a claim whose attempt can still commit.
        ReplaceLiveClaim,
        /// A coordinator answers before its Commits are chosen.
        AnswerBeforeCommits,
        /// The receipt of an unfinished commit expires.
        ExpireUnfinished,
        /// A partition splits while it has locks.
        SplitWithLocks,
        /// A transactional read has no second round.
        SkipValidation,
        /// The commit time ignores the participants' prepare times.
        CommitTimeOfHome,
        /// A restore selects a transaction's writes by the times of their records.
        RestoreByRecordTime,
        /// A restore of all tables gives each its own latest time.
        RestoreToOwnLatest,
        /// A restored table opens when its first key range is complete.
        OpenAfterOneRange,
        /// Rule (unlogged base): a pump completes an unlogged base although an upload has failed.
        CompleteUnstoredBase,
        /// Each slice of an unlogged base lacks its last item.
        ShortenUnloggedSlices,
        /// Retention deletes what a backup or a job has pinned.
        IgnorePins,
        /// Rule (renewed items): a sweep deletes an expired item although a write in flight renews it.
        ExpireStale,
        /// A write does not make its partition's sweep due.
        SweepMissesWrites,
        /// Reads go on skipping a run of dead rows after a put into it.
        KeepDeadRun,
        /// A stream shard's records are deleted, and no stub marks the gap.
        TrimWithoutStub,
        /// A strongly consistent read of an index does not wait for its table's backlog.
        SkipBarrier,
        /// A change log is trimmed up to its fastest index's or stream's cursor.
        TrimByFastest,
        /// A change log is trimmed without regard to the shared rows that the archive needs.
        TrimPastArchive,
        /// A shard lists all its partitions in one response.
        ListUnpaged,
        /// A request does all its work in one turn.
        NeverYield,
        /// A condition continues in a later turn although its item has changed.
        ContinueOnChangedItem,
        /// A replica of a global table stores whatever arrives last.
        KeepLastArrival,
        /// Rule (region floor): it stores a value from below its floor.
        ReplicateBelowFloor,
        /// Rule (region floor): its floor follows its own deliveries, whatever the other regions still owe.
        FloorOfOneRegion,
        /// The replicas do not copy to each other when one is removed.
        NoCopyAfterLoss,
        /// A write's version ignores the value that it replaces.
        VersionByOwnClock,
        /// Rule (region cursors): a region's cursor passes a batch that has not arrived.
        SkipUnsentBatch,
        /// The verification of two replicas compares values that may still be on their way.
        VerifyPastWatermark,
        /// A replica is detached although its partitions have writes to send.
        DetachUndrained,
        /// A replica takes writes while it is being removed.
        WriteWhileLeaving,
        /// The only complete replica leaves while the others are being filled.
        LeaveUnfilledBehind,
        /// A region that was put back from a copy goes on as if it had everything.
        IgnoreRegionRollback,
        /// A region that was put back keeps the items whose tombstones its peers have purged.
        KeepPurgedDeletes,
        /// A region that was put back deletes an item that one peer lacks, although another has it.
        PruneByOnePeer,
        /// A repair restores the items that only some replicas have, although no operator has chosen that.
        RepairRevives,
        /// A copy of a region sends its writes to the original's peers.
        SendFromClone,
        /// A recovered partition takes writes before it has its configuration again, so they get no versions.
        WriteUnconfigured,
        /// A copy of a cluster's files keeps the original's folder in the archive if it uploads first.
        IgnoreCopiedFiles,
        /// A restore reads the run of a recovery's lost members instead of the run that supersedes it.
        ReadSupersededRun,
        /// A table is deleted although an accepted backup can get its items only from that table.
        DeleteUnderBackup,
        /// Maintenance deletes a backup's chunks because a listing lacks its manifest.
        DeleteWithoutIntent,
        /// A run of a backup plan takes each table at that table's own mark.
        MarkTablesApart,
        /// A run reuses the previous backup of a table that was written since.
        ReuseChangedTable,
        /// Rule (run expiry): a backup is deleted with the first of its runs that expires.
        ExpireReusedBackup,
        /// Rule (run expiry): a plan's last complete run expires like any other.
        ExpireLastRun,
        /// Rule (rollback): a rollback replaces an item that was written after its mark.
        RollBackUnconditionally,
        /// A change of a global table's TTL stays in its region.
        KeepTtlRegional,
    }
}

#[cfg(any(test, feature = "planted-bugs"))]
thread_local! {
    static BUG: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Whether what runs on this thread has this bug.
#[cfg(any(test, feature = "planted-bugs"))]
#[must_use]
pub fn has(bug: Bug) -> bool {
    BUG.get() == Some(bug)
}

/// Whether what runs on this thread has this bug: no.
#[cfg(not(any(test, feature = "planted-bugs")))]
#[inline(always)]
#[must_use]
pub const fn has(_: Bug) -> bool {
    false
}

/// From now on, what runs on this thread has this bug, or none.
#[cfg(any(test, feature = "planted-bugs"))]
pub fn plant(bug: Option<Bug>) {
    BUG.set(bug);
}

#[cfg(any(test, feature = "planted-bugs"))]
impl std::str::FromStr for Bug {
    type Err = String;

    fn from_str(name: &str) -> Result<Bug, String> {
        let found = Bug::ALL.iter().find(|bug| format!("{bug:?}") == name);
        found.copied().ok_or_else(|| format!("no such bug; there are {:?}", Bug::ALL))
    }
}
