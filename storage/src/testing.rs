//! Reports tests that cannot run on this machine, chooses seeds, and generates realistic items.

mod orders;

use std::fmt::Display;
use std::io::Write as _;

pub use orders::{ORDER_BYTES, order};

/// Prints `SKIPPED`, the test's name and the reason.
///
/// # Panics
/// If the variable `CI` is set, so that a machine cannot pass by skipping.
pub fn skip(why: impl Display) {
    assert!(std::env::var_os("CI").is_none(), "required under CI: {why}");
    let line = format!("SKIPPED {}: {why}\n", std::thread::current().name().unwrap_or("a test"));
    // The test harness hides what a passing test prints with `eprintln!`.
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// The seeds of a test, from `FOREBAY_SEED` or 0 on. The soak has 300.
#[cfg(test)]
pub(crate) fn seeds(count: u64) -> impl Iterator<Item = u64> {
    let first = std::env::var("FOREBAY_SEED").map_or(0, |seed| seed.parse().expect("a number"));
    first..first + forebay_core::testing::or_soak(count, 300)
}
