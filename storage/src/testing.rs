//! Reports tests that cannot run on this machine.

use std::fmt::Display;
use std::io::Write as _;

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
