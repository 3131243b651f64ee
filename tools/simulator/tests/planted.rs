//! The planted bugs that simulated clusters catch, each with its kind of run, seed and checker.
//!
//! A bug belongs here if no lower level catches it, or if it proves that one of the checkers works.
//! `cargo test -p forebay-simulator catches:: -- --nocapture` prints what they find. For a trace, build `forebay`
//! with `--features planted-bugs` and run `forebay simulate --plant NAME`.

use forebay_core::paxos::Bug;
use forebay_core::planted::Flaw;
use forebay_core::testing::catching_seed;
use forebay_simulator::{Options, Planted, run};

use crate::runs::*;

/// Seeds to search when a pinned one no longer catches its bug.
const SEEDS: u64 = 64;

/// Whether a run fails with the bug, with `words` in the checker's message. It must be clean without the bug.
fn by_seed(bug: impl Into<Planted>, kind: fn(u64) -> Options, pinned: u64, words: &str) -> bool {
    let bug = bug.into();
    let catches = |seed| {
        let failure = run(&Options { planted: Some(bug), ..kind(seed) }).failure;
        println!("{}, seed {seed}: {failure:?}", bug.name());
        failure.is_some_and(|failure| failure.message.contains(words))
    };
    let Some(seed) = catching_seed(&bug.name(), pinned, SEEDS, &catches) else { return false };
    clean(&kind(seed));
    true
}

forebay_core::catches! {
    // No lower level catches these.
    Planted::LyingDisk => by_seed(mixed, 1, "does not start"),
    Flaw::SkipSecondLook => by_seed(mixed, 4, "without its lease"),
    Flaw::TrimByOwnCheckpoint => by_seed(mixed, 0, "is still needed"),
    Flaw::ForgetDroppedPeer => by_seed(mixed, 1, "hold the lease"),
    Flaw::ReportDrivelessWal => by_seed(drives, 7, "nobody leads"),
    Flaw::LeadOnDeadDisk => by_seed(disks, 5, "no write of partition"),
    Flaw::RejectCatalogWhenFull => by_seed(full_disks, 0, "full disks prevent"),
    Flaw::SplitTooEarly => by_seed(splits, 5, "in an old cluster"),
    Flaw::AskOnMiss => by_seed(routers, 1, "questions"),
    Flaw::TrustAnyCluster => by_seed(identities, 0, "in the wrong cluster"),
    Flaw::DialAsClone => by_seed(identities, 4, "a clone has cost"),
    Flaw::MergeLosesItem => by_seed(archive, 0, "the reference replica differs"),
    Flaw::IgnoreForeignClaim => by_seed(forks, 1, "another history"),
    Flaw::ClaimOnce => by_seed(forks, 0, "another history"),
    Flaw::KeepRunAfterFork => by_seed(forks, 0, "without its base"),
    Flaw::IgnoreCopiedFiles => by_seed(forks, 0, "lost its folder"),
    Flaw::SendFromClone => by_seed(rollbacks, 0, "after a clone"),
    Flaw::KeepPurgedDeletes => by_seed(rollbacks, 0, "has the deleted item"),
    Flaw::WriteUnconfigured => by_seed(rollbacks, 0, "item"),
    Flaw::ExpireByStampTime => by_seed(clock_jumps, 6, "lacks session"),
    Flaw::DropUnarchived => by_seed(forks, 0, "the deleted table's restore lacks"),
    Flaw::OldImageStale => by_seed(indexes, 0, "the index"),
    Flaw::DeliverInFlight => by_seed(indexes, 6, "the index"),
    Flaw::IgnoreVersions => by_seed(indexes, 0, "two effects"),
    Flaw::IgnoreFloor => by_seed(indexes, 2, "two effects"),
    Flaw::SweepMissesWrites => by_seed(indexes, 5, "expired"),
    Flaw::TrimWithoutStub => by_seed(indexes, 3, "without a stub"),
    Flaw::ExpireStale => by_seed(indexes, 4, "lacks session"),
    Flaw::TrimByFastest => by_seed(backlogs, 0, "a strong read"),
    Flaw::SwitchSkipsBacklog => by_seed(backlogs, 0, "a strong read"),
    Flaw::SkipBarrier => by_seed(indexes, 0, "a strong read"),
    Flaw::ChildSkipsBackfill => by_seed(indexes_and_splits, 0, "lacks"),
    Flaw::KeepLastArrival => by_seed(regions, 0, "replaces"),
    Flaw::VersionByOwnClock => by_seed(regions, 0, "replaces"),
    Flaw::ReplicateBelowFloor => by_seed(regions, 0, "two effects"),
    Flaw::FloorOfOneRegion => by_seed(regions, 0, "differs"),
    Flaw::NoCopyAfterLoss => by_seed(regions, 0, "differs"),
    Flaw::SkipUnsentBatch => by_seed(regions, 0, "differs"),
    Flaw::VerifyPastWatermark => by_seed(regions, 0, "differs"),
    Flaw::DetachUndrained => by_seed(departures, 0, "before its removal"),
    Flaw::WriteWhileLeaving => by_seed(departures, 0, "during its removal"),
    Flaw::KeepTtlRegional => by_seed(departures, 0, "definition"),
    // Each of these proves another checker.
    Flaw::IgnoreInFlight => by_seed(mixed, 0, "no order of the operations"),
    Flaw::RepeatLostWrite => by_seed(mixed, 0, "ledger entry"),
    Bug::ForgetAccepted => by_seed(mixed, 1, "holds another entry to be chosen"),
    Bug::TrustExpiredLease => by_seed(mixed, 0, "hold the lease"),
    Flaw::TellOtherSlot => by_seed(mixed, 0, "to differ that are the same"),
    Flaw::KeepDifferentState => by_seed(mixed, 5, "has another content"),
    Flaw::IgnoreMarks => by_seed(mixed, 16, "as if its log had not lost"),
    Flaw::IgnoreWitnesses => by_seed(mixed, 1, "an older copy of its data"),
    Flaw::NeverYield => by_seed(heavy, 0, "beside expensive requests"),
    Flaw::MoveOlderItem => by_seed(page_moves, 1, "content"),
    Flaw::EndAtBorder => by_seed(splits, 0, "a range read misses"),
    Flaw::RemoveNeeded => by_seed(moves, 0, "third copy"),
    Flaw::TwoVotesOnNode => by_seed(shard_moves, 0, "two votes"),
    Flaw::MoveWhileUnhealthy => by_seed(shard_moves, 0, "while another was down"),
    Flaw::GrantTwice => by_seed(routers, 1, "units a second"),
    Flaw::ReplayWithoutRecord => by_seed(archive, 0, "has content"),
    Flaw::AdvanceBeforeUpload => by_seed(archive, 0, "verification reports"),
    Flaw::TrustWallClock => by_seed(archive, 0, "the timestamp"),
    Flaw::IdleDespiteWrite => by_seed(idle, 1, "a heartbeat hides"),
    Flaw::BackupByWallClock => by_seed(clocks, 1, "lacks the acknowledged"),
    Flaw::TrustOwnClock => by_seed(clocks, 2, "into the future"),
    Flaw::IgnoreUncovered => by_seed(archive, 0, "the chosen history"),
    Flaw::CopyStale => by_seed(archive, 28, "a base has an item"),
    Flaw::ExpireNeeded => by_seed(archive, 4, "should be restorable"),
    Flaw::RejectCursorWhenFull => by_seed(archive, 13, "a full disk keeps"),
    Flaw::WriteThroughLock => by_seed(transactions, 2, "has a cycle"),
    Flaw::AnswerBeforeCommits => by_seed(transactions, 0, "has found a state"),
    Flaw::CancelWithoutReceipt => by_seed(transactions, 0, "was cancelled"),
    Flaw::OverwriteClaim => by_seed(transactions, 1, "one token has committed both"),
    Flaw::ForgetLocks => by_seed(transactions, 0, "has had a lock"),
    Flaw::ReleaseAnyLock => by_seed(transactions, 0, "whose sum is not 0"),
    Flaw::SkipValidation => by_seed(transactions, 3, "flags that differ"),
    Flaw::OpenAfterOneRange => by_seed(restores, 1, "the restore"),
    Flaw::RestoreToOwnLatest => by_seed(restores, 1, "all tables gives the balances"),
    Flaw::RestoreByRecordTime => by_seed(transactions_and_archive, 1, "gives the balances"),
}
