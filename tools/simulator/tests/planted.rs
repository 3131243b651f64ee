//! The planted bugs that simulated clusters catch, each with its kind of run, seed and checker.
//!
//! A bug belongs here if no lower level catches it, or if it proves that one of the checkers works.
//! The soak runs them, and `cargo test -p forebay-simulator catches:: -- --ignored --nocapture` prints what they
//! find. For a trace, build `forebay` with `--features planted-bugs` and run `forebay simulate --plant NAME`.

use forebay_core::testing::catching_seed;
use forebay_simulator::{Bug, Options, run};

use crate::runs::*;

/// Seeds to search when a pinned one no longer catches its bug.
const SEEDS: u64 = 64;

/// Whether a run fails with the bug, with `words` in the checker's message. It must be clean without the bug.
fn by_seed(bug: Bug, kind: fn(u64) -> Options, pinned: u64, words: &str) -> bool {
    let catches = |seed| {
        let failure = run(&Options { planted: Some(bug), ..kind(seed) }).failure;
        println!("{bug:?}, seed {seed}: {failure:?}");
        failure.is_some_and(|failure| failure.message.contains(words))
    };
    let Some(seed) = catching_seed(&format!("{bug:?}"), pinned, SEEDS, &catches) else {
        return false;
    };
    clean(&kind(seed));
    true
}

forebay_core::catches! {
    soak_only;
    // No lower level catches these.
    Bug::LyingDisk => by_seed(mixed, 0, "does not start"),
    Bug::SkipSecondLook => by_seed(mixed, 4, "without its lease"),
    Bug::TrustStoppedClock => by_seed(stopping_clocks, 26, "no order of the operations"),
    Bug::TrimByOwnCheckpoint => by_seed(mixed, 0, "is still needed"),
    Bug::ForgetDroppedPeer => by_seed(mixed, 1, "hold the lease"),
    Bug::ReportDrivelessWal => by_seed(drives, 8, "nobody leads"),
    Bug::LeadOnDeadDisk => by_seed(disks, 5, "no write of partition"),
    Bug::RejectCatalogWhenFull => by_seed(full_disks, 0, "full disks prevent"),
    Bug::AskOnMiss => by_seed(routers, 1, "questions"),
    Bug::RetryWithoutIds => by_seed(retries, 0, "the SDK's write"),
    Bug::LookupSkipsInFlight => by_seed(retries, 1, "the SDK's write"),
    Bug::TrustAnyCluster => by_seed(identities, 0, "in the wrong cluster"),
    Bug::DialAsClone => by_seed(identities, 10, "a clone has cost"),
    Bug::MergeLosesItem => by_seed(archive, 1, "the reference replica differs"),
    Bug::IgnoreForeignClaim => by_seed(forks, 0, "the archive has conflicting records"),
    Bug::ReadSupersededRun => by_seed(losses, 0, "a restore to"),
    Bug::DeleteUnderBackup => by_seed(losses, 0, "the accepted backup"),
    Bug::DeleteWithoutIntent => by_seed(losses, 0, "does not restore"),
    Bug::IgnorePins => by_seed(forks, 0, "backup"),
    Bug::ClaimOnce => by_seed(forks, 1, "another history"),
    Bug::KeepRunAfterFork => by_seed(forks, 0, "without its base"),
    Bug::IgnoreCopiedFiles => by_seed(forks, 0, "lost its folder"),
    Bug::SendFromClone => by_seed(rollbacks, 0, "after a clone"),
    Bug::KeepPurgedDeletes => by_seed(rollbacks, 0, "has the deleted item"),
    Bug::WriteUnconfigured => by_seed(rollbacks, 0, "item"),
    Bug::ExpireByStampTime => by_seed(clock_jumps, 6, "lacks session"),
    Bug::DropUnarchived => by_seed(forks, 0, "the deleted table's restore lacks"),
    Bug::OldImageStale => by_seed(indexes, 0, "the index"),
    Bug::DeliverInFlight => by_seed(indexes, 5, "the index"),
    Bug::IgnoreVersions => by_seed(indexes, 0, "two effects"),
    Bug::IgnoreFloor => by_seed(indexes, 2, "two effects"),
    Bug::SweepMissesWrites => by_seed(indexes, 1, "expired"),
    Bug::TrimWithoutStub => by_seed(indexes, 3, "without a stub"),
    Bug::ExpireStale => by_seed(indexes, 2, "lacks session"),
    Bug::TrimByFastest => by_seed(backlogs, 1, "a strong read"),
    Bug::SkipBarrier => by_seed(indexes, 0, "a strong read"),
    Bug::ChildSkipsBackfill => by_seed(indexes_and_splits, 0, "lacks"),
    Bug::KeepLastArrival => by_seed(regions, 0, "replaces"),
    Bug::VersionByOwnClock => by_seed(regions, 0, "replaces"),
    Bug::ReplicateBelowFloor => by_seed(regions, 0, "two effects"),
    Bug::FloorOfOneRegion => by_seed(regions, 0, "differs"),
    Bug::NoCopyAfterLoss => by_seed(regions, 0, "differs"),
    Bug::SkipUnsentBatch => by_seed(regions, 0, "differs"),
    Bug::VerifyPastWatermark => by_seed(regions, 0, "differs"),
    Bug::DetachUndrained => by_seed(departures, 0, "before its removal"),
    Bug::WriteWhileLeaving => by_seed(departures, 0, "although it is removed"),
    Bug::KeepTtlRegional => by_seed(departures, 0, "definition"),
    // Each of these proves another checker.
    Bug::KeepOnlyCheckpoint => by_seed(losses, 7, "which was on a disk"),
    Bug::DeletionAwaitsAll => by_seed(sick_node, 0, "does not end"),
    Bug::ConfirmDropUnderLease => by_seed(sick_node, 8, "whose name is free"),
    Bug::ForgetLongestLease => by_seed(far_zones, 5, "hold the lease"),
    Bug::IgnoreInFlight => by_seed(mixed, 0, "no order of the operations"),
    Bug::RepeatLostWrite => by_seed(mixed, 0, "ledger entry"),
    Bug::ForgetAccepted => by_seed(mixed, 1, "holds another entry to be chosen"),
    Bug::TrustExpiredLease => by_seed(mixed, 0, "hold the lease"),
    Bug::TellOtherSlot => by_seed(mixed, 0, "to differ that are the same"),
    Bug::KeepDifferentState => by_seed(mixed, 5, "has another content"),
    Bug::IgnoreMarks => by_seed(mixed, 16, "as if its log had not lost"),
    Bug::IgnoreObservers => by_seed(mixed, 1, "an older copy of its data"),
    Bug::ReadAnyReplica => by_seed(retries, 3, "staler than the router's limit"),
    Bug::NeverYield => by_seed(heavy, 0, "beside expensive requests"),
    Bug::MoveOlderItem => by_seed(page_moves, 1, "content"),
    Bug::EndAtBorder => by_seed(splits, 0, "a range read misses"),
    Bug::RemoveNeeded => by_seed(moves, 0, "third copy"),
    Bug::ShareZoneUnasked => by_seed(moves, 5, "a write in one zone"),
    Bug::TwoVotesOnNode => by_seed(shard_moves, 0, "two votes"),
    Bug::MoveWhileUnhealthy => by_seed(shard_moves, 1, "while another was down"),
    Bug::GrantTwice => by_seed(routers, 1, "units a second"),
    Bug::ReplayWithoutRecord => by_seed(archive, 1, "has content"),
    Bug::AdvanceBeforeUpload => by_seed(archive, 1, "verification reports"),
    Bug::TrustWallClock => by_seed(archive, 0, "the timestamp"),
    Bug::IdleDespiteWrite => by_seed(idle, 0, "a heartbeat hides"),
    Bug::BackupByWallClock => by_seed(clocks, 1, "lacks the acknowledged"),
    Bug::TrustOwnClock => by_seed(clocks, 2, "into the future"),
    Bug::IgnoreUncovered => by_seed(archive, 0, "the chosen history"),
    Bug::CopyStale => by_seed(archive, 9, "a base has an item"),
    Bug::ExpireNeeded => by_seed(archive, 4, "should be restorable"),
    Bug::RejectCursorWhenFull => by_seed(archive, 13, "a full disk keeps"),
    Bug::WriteThroughLock => by_seed(transactions, 0, "has a cycle"),
    Bug::AnswerBeforeCommits => by_seed(transactions, 0, "has found a state"),
    Bug::CancelWithoutReceipt => by_seed(transactions, 0, "was cancelled"),
    Bug::OverwriteClaim => by_seed(transactions, 1, "one token has committed both"),
    Bug::ForgetLocks => by_seed(transactions, 1, "has had a lock"),
    Bug::ReleaseAnyLock => by_seed(transactions, 0, "whose sum is not 0"),
    Bug::SkipValidation => by_seed(transactions, 3, "flags that differ"),
    Bug::OpenAfterOneRange => by_seed(restores, 1, "restore"),
    Bug::CompleteUnstoredBase => by_seed(restores, 0, "the base of group"),
    Bug::ShortenUnloggedSlices => by_seed(restores, 0, "in table restored-"),
    Bug::RestoreToOwnLatest => by_seed(restores, 1, "all tables gives the balances"),
    Bug::MarkTablesApart => by_seed(plans, 0, "and the chosen history"),
    Bug::ReuseChangedTable => by_seed(plans, 1, "and the chosen history"),
    Bug::ExpireReusedBackup => by_seed(plans_with_reuse, 0, "has lost its backup"),
    Bug::ExpireLastRun => by_seed(plans, 2, "last complete run has expired"),
    Bug::RollBackUnconditionally => by_seed(plans, 0, "has overwritten a later write"),
    Bug::RestoreByRecordTime => by_seed(transactions_and_archive, 1, "gives the balances"),
}
