//! The mutation score of the simulator: bugs planted in the protocol and around it, and the seed
//! that catches each of them.
//!
//! `cargo test -p forebay-simulator --test planted -- --nocapture` prints the table for the bugs that few
//! seeds are enough for. `FOREBAY_SIMULATE_SEEDS=500` gives every bug so many seeds, the rare ones
//! too, and `FOREBAY_SIMULATE_BUG=SkipSecondLook` looks at one bug only.
//! A `forebay` built with `--features planted-bugs` does the same with `forebay simulate --plant NAME`, with a trace.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;

use forebay_simulator::{Failure, Options, Planted, run};

/// Seeds that each bug gets here.
const SEEDS: u64 = 32;

/// Bugs that must be caught by so few. The others need an unlikely moment.
const SOON: [&str; 43] = [
    "ExpireStale",
    "SkipBarrier",
    "OldImageStale",
    "DeliverInFlight",
    "IgnoreVersions",
    "IgnoreFloor",
    "ChildSkipsBackfill",
    "CopyStale",
    "RejectCursorWhenFull",
    "ReplayWithoutRecord",
    "ForgetFeedState",
    "AdvanceBeforeUpload",
    "TrustWallClock",
    "IgnoreUncovered",
    "RestoreIncomplete",
    "ExpireNeeded",
    "ChildWithoutBase",
    "MergeLosesItem",
    "ExportInFlight",
    "RemoveNeeded",
    "LyingDisk",
    "ReplyUnchosen",
    "SkipSecondLook",
    "IgnoreInFlight",
    "SkipPageFlush",
    "TrimByOwnCheckpoint",
    "IgnoreMarks",
    "TellOtherSlot",
    "KeepDifferentState",
    "IgnoreWitnesses",
    "LeadOnDeadDisk",
    "TrustExpiredLease",
    "TrustClocks",
    "ForgetAccepted",
    "PromiseDespiteSupport",
    "NoWaitAfterRestart",
    "RepeatLostWrite",
    "KeepOldRange",
    "EndAtBorder",
    "SplitTooEarly",
    "RepeatRouted",
    "AskOnMiss",
    "GrantTwice",
];

/// Bugs that show when one disk ails and nothing else is wrong.
const OF_DISKS: [&str; 1] = ["LeadOnDeadDisk"];

/// Bugs of splits: they show when partitions divide all the time.
const OF_SPLITS: [&str; 19] = [
    "PrepareUnchosen",
    "IgnoreAncestors",
    "SplitWithLocks",
    "ChildSkipsBackfill",
    "ReadBehindFence",
    "KeepOldRange",
    "VouchForHalf",
    "BirthProvesNothing",
    "RangeOfNow",
    "PassWithoutChild",
    "SplitAnyTime",
    "DropHalf",
    "EndAtBorder",
    "SplitTooEarly",
    "DropUnrecorded",
    "FoundChild",
    "WaitedIsLost",
    "ForgetFence",
    "SplitAnyMembers",
];

/// Bugs of routers and GAC servers: they show in runs that have them.
const OF_ROUTERS: [&str; 3] = ["RepeatRouted", "AskOnMiss", "GrantTwice"];

/// Bugs of moves: they show when nodes are emptied.
const OF_MOVES: [&str; 1] = ["RemoveNeeded"];

/// Bugs of feeds and of the archive.
const OF_ARCHIVE: [&str; 15] = [
    "CommitTimeOfHome",
    "RestoreByRecordTime",
    "ExportInFlight",
    "ReplayWithoutRecord",
    "ForgetFeedState",
    "CopyStale",
    "AdvanceBeforeUpload",
    "TrustWallClock",
    "IgnoreUncovered",
    "RejectCursorWhenFull",
    "RestoreIncomplete",
    "ExpireNeeded",
    "KeepFeedAfterRecover",
    "ChildWithoutBase",
    "MergeLosesItem",
];

/// Bugs of change queues and derived tables.
const OF_INDEXES: [&str; 7] = [
    "ExpireStale",
    "SkipBarrier",
    "OldImageStale",
    "DeliverInFlight",
    "IgnoreVersions",
    "IgnoreFloor",
    "ChildSkipsBackfill",
];

/// Bugs of transactions. Few seeds catch them, like those in [`SOON`].
const OF_TRANSACTIONS: [&str; 15] = [
    "PrepareUnchosen",
    "CheckWithoutLock",
    "ForgetLocks",
    "WriteThroughLock",
    "ReleaseAfterSilence",
    "IgnoreAbortFloor",
    "ReleaseAnyLock",
    "CancelWithoutReceipt",
    "IgnoreAncestors",
    "AnswerBeforeCommits",
    "ExpireUnfinished",
    "SplitWithLocks",
    "SkipValidation",
    "CommitTimeOfHome",
    "RestoreByRecordTime",
];

/// Bugs of global tables. Few seeds catch them too.
const OF_REGIONS: [&str; 7] = [
    "KeepLastArrival",
    "ReplicateBelowFloor",
    "FloorOfOneRegion",
    "NoCopyAfterLoss",
    "VersionByOwnClock",
    "SkipUnsentBatch",
    "VerifyPastWatermark",
];

/// Seeds before these ones did not catch the bug when it was last looked for, and are left out to save time.
const FIRST_SEEDS: [(&str, u64); 16] = [
    ("CheckWithoutLock", 4),
    ("ExpireUnfinished", 3),
    ("SplitWithLocks", 3),
    ("DeliverInFlight", 4),
    ("CopyStale", 4),
    ("RejectCursorWhenFull", 13),
    ("ExportInFlight", 2),
    ("ForgetFeedState", 2),
    ("ExpireNeeded", 4),
    ("SkipSecondLook", 4),
    ("IgnoreMarks", 9),
    ("KeepDifferentState", 5),
    ("SplitTooEarly", 5),
    ("GrantTwice", 1),
    ("NoWaitAfterRestart", 17),
    ("TrustClocks", 6),
];

/// Bugs that the protocol's own search catches (`cargo test -p forebay-core every_planted_bug --
/// --nocapture`), and that whole nodes show seldom or never; why.
const BY_THE_CORE: [(&str, &str); 9] = [
    ("PrepareUndurableBallot", "needs a disk that fails in the moment of an election"),
    ("IgnoreUnknownRange", "no log is damaged in these runs"),
    ("LogReplicaLeads", "no group has a log replica in these runs"),
    ("WrongConfiguration", "needs changes of a group's members"),
    ("TwoChangesAtOnce", "needs changes of a group's members"),
    ("EndedEpochReturns", "needs a lapse that only one side notices"),
    ("RelinquishedCoversLower", "needs three elections that overlap"),
    ("CountStaleAcknowledgement", "needs an acknowledgement older than an election"),
    ("IgnoreContradiction", "needs members that forget"),
];

/// Bugs that need a rare moment, and tests of other packages that make it.
const BY_OTHER_TESTS: [(&str, &str); 16] = [
    ("KeepFeedAfterRecover", "planted_bugs_of_feeds_are_caught"),
    ("OverwriteNewer", "planted_bugs_of_a_pass_are_caught"),
    ("KeepDeleted", "planted_bugs_of_a_pass_are_caught"),
    ("IgnoreGap", "planted_bugs_of_rebuilds_are_caught"),
    ("SkipVerification", "planted_bugs_of_rebuilds_are_caught"),
    ("DropNeededState", "planted_bugs_of_rebuilds_are_caught"),
    ("IgnoreRevealed", "a_candidate_that_ignores_new_members_is_caught"),
    ("LeaveOnlyLogs", "a_group_of_log_replicas_is_caught"),
    ("LearnerVotes", "a_learner_that_votes_is_caught"),
    ("PunchEarly", "a_hole_that_is_punched_early_is_caught"),
    ("ReadBehindFence", "planted_bugs_of_the_fence_are_caught"),
    ("WaitedIsLost", "planted_bugs_of_the_fence_are_caught"),
    ("SplitAnyTime", "planted_bugs_of_checkpoints_around_a_split_are_caught"),
    ("VouchForHalf", "planted_bugs_of_checkpoints_around_a_split_are_caught"),
    ("DropUnrecorded", "planted_bugs_of_the_record_are_caught"),
    ("FoundChild", "planted_bugs_of_the_record_are_caught"),
];

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok()
}

/// The first seed that catches the bug, and how. Seeds that have proved to be clean without one are in `sound`.
fn catch(
    planted: Planted,
    seeds: Option<u64>,
    sound: &Mutex<BTreeSet<(u64, [bool; 8])>>,
) -> Option<(u64, Failure)> {
    let name = planted.name();
    let is_in = |list: &[&str]| list.contains(&name.as_str());
    let (disks, splits, routers) = (is_in(&OF_DISKS), is_in(&OF_SPLITS), is_in(&OF_ROUTERS));
    let (moves, archive, indexes) = (is_in(&OF_MOVES), is_in(&OF_ARCHIVE), is_in(&OF_INDEXES));
    let (transactions, regions) = (is_in(&OF_TRANSACTIONS), is_in(&OF_REGIONS));
    let is_short = transactions || regions || moves || splits || routers || archive || indexes;
    let nanos = if is_short { 30_000_000_000 } else { 60_000_000_000 };
    let first = FIRST_SEEDS.iter().find(|(bug, _)| *bug == name && seeds.is_none());
    let first = first.map_or(0, |(_, seed)| *seed);
    (first..first + seeds.unwrap_or(SEEDS)).find_map(|seed| {
        let options = Options {
            disks,
            splits,
            routers,
            moves,
            archive,
            indexes,
            transactions,
            regions,
            nanos,
            ..Options::new(seed, if regions { 1 } else { 3 + usize::from(moves) })
        };
        let failure = run(&Options { planted: Some(planted), ..options.clone() }).failure?;
        if sound.lock().expect("nobody panics").insert((
            seed,
            [disks, splits, routers, moves, archive, indexes, transactions, regions],
        )) {
            let failure = run(&options).failure;
            assert_eq!(failure, None, "seed {seed} fails without a bug");
        }
        Some((seed, failure))
    })
}

/// What became of a bug, in a line; None: nothing catches it.
fn line(name: &str, caught: Option<(u64, Failure)>) -> Option<String> {
    if let Some((seed, failure)) = caught {
        let message: String = failure.message.replace('\n', " ").chars().take(80).collect();
        return Some(format!("seed {seed:>4}  {:?}: {message}", failure.kind));
    }
    let of = |list: &[(&str, &'static str)]| {
        list.iter().find(|(bug, _)| *bug == name).map(|(_, words)| *words)
    };
    let by_the_core = of(&BY_THE_CORE).map(|why| format!("by the core's search: {why}"));
    by_the_core.or_else(|| of(&BY_OTHER_TESTS).map(|test| format!("by a test of its own: {test}")))
}

#[test]
fn planted_bugs_are_caught() {
    let only = variable("FOREBAY_SIMULATE_BUG");
    let seeds = variable("FOREBAY_SIMULATE_SEEDS").and_then(|seeds| seeds.parse().ok());
    let is_wanted = |planted: &Planted| match &only {
        Some(only) => *only == planted.name(),
        None => {
            seeds.is_some()
                || SOON
                    .iter()
                    .chain(&OF_TRANSACTIONS)
                    .chain(&OF_REGIONS)
                    .any(|name| *name == planted.name())
        }
    };
    let bugs: Vec<Planted> = Planted::all().filter(is_wanted).collect();
    let (next, sound, missed) = (AtomicUsize::new(0), Mutex::default(), Mutex::new(Vec::new()));
    let work = || {
        while let Some(planted) = bugs.get(next.fetch_add(1, Relaxed)) {
            let name = planted.name();
            let line = line(&name, catch(*planted, seeds, &sound));
            println!("{name:<30} {}", line.as_deref().unwrap_or("MISSED"));
            if line.is_none() {
                missed.lock().expect("nobody panics with it").push(name);
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..thread::available_parallelism().map_or(1, usize::from) {
            scope.spawn(work);
        }
    });
    let missed = missed.into_inner().expect("all threads have ended");
    assert!(missed.is_empty(), "planted bugs that no seed caught: {missed:?}");
}
