//! What the tests of all packages share: tests of [planted bugs](crate::planted), pinned seeds, and
//! the amount of repetition. Only test builds have this module.

use std::io::Write;

use crate::planted::{Bug, plant};

/// Defines one test for each row, `catches::BUG`, which switches that bug on.
///
/// ```text
/// catches! {
///     SkipPageFlush => a_test_of_this_file,       // must fail with this Bug
/// }
/// catches! {
///     Bug::TrustClocks => by_seed(7),             // by_seed(Bug::TrustClocks, 7) must be true
/// }
/// ```
///
/// A table of the second kind may begin with the line `soak_only;`. Its tests then run only with `--ignored`.
///
/// `every_bug_is_switched_on_by_a_test`, among the simulator's tests, reads these tables. Keep each
/// row on one line.
#[macro_export]
macro_rules! catches {
    ($($bug:ident => $test:ident,)+) => {
        #[allow(non_snake_case, reason = "a test has the name of its bug")]
        mod catches {
            $(#[test]
            fn $bug() {
                $crate::testing::assert_fails_with($crate::planted::Bug::$bug, super::$test);
            })+
        }
    };
    ($($kind:ident::$bug:ident => $is_caught:ident($($argument:expr),+),)+) => {
        $crate::catches!(@rows $([test] $kind::$bug => $is_caught($($argument),+),)+);
    };
    (soak_only; $($kind:ident::$bug:ident => $is_caught:ident($($argument:expr),+),)+) => {
        $crate::catches!(@rows $([test, ignore = "in .ci/soak"] $kind::$bug => $is_caught($($argument),+),)+);
    };
    (@rows $([$($attribute:meta),+] $kind:ident::$bug:ident => $is_caught:ident($($argument:expr),+),)+) => {
        #[allow(non_snake_case, reason = "a test has the name of its bug")]
        mod catches {
            use super::*;

            $($(#[$attribute])+
            fn $bug() {
                assert!($is_caught($kind::$bug, $($argument),+), "the bug was not caught");
            })+
        }
    };
}

/// Runs a test with a bug.
///
/// # Panics
/// If the test passes.
pub fn assert_fails_with(bug: Bug, test: fn()) {
    plant(Some(bug));
    let outcome = std::panic::catch_unwind(test);
    plant(None);
    assert!(outcome.is_err(), "the test passes with {bug:?}");
}

/// The seed that catches a bug: the pinned one, or else the first of `seeds` others, which is printed.
pub fn catching_seed(
    bug: &str,
    pinned: u64,
    seeds: u64,
    catches: &dyn Fn(u64) -> bool,
) -> Option<u64> {
    if catches(pinned) {
        return Some(pinned);
    }
    let seed = (0..seeds).find(|seed| *seed != pinned && catches(*seed))?;
    // The test harness would hide the `eprintln!` of a test that passes.
    let _ = writeln!(std::io::stderr(), "seed {pinned} no longer catches {bug}: pin seed {seed}");
    Some(seed)
}

/// How much a test repeats: `usual`, or `soak` if `FOREBAY_SOAK` is set.
#[must_use]
pub fn or_soak<T>(usual: T, soak: T) -> T {
    if std::env::var_os("FOREBAY_SOAK").is_some() { soak } else { usual }
}
