//! Draws conclusions from counts of requests. Nothing here does I/O or reads a clock: times are arguments, in seconds
//! since 1970.
//!
//! | module | from | to |
//! |---|---|---|
//! | [`alarms`] | outcomes, as they occur | alarms that are raised and cleared |
//! | [`summary`] | the history's reports | availability, error budgets and a timeline |
//! | [`incidents`] | the same | periods of failures, with their likely cause |

pub(crate) mod alarms;
pub(crate) mod incidents;
pub(crate) mod summary;

use forebay_net::client::availability::{Alarm, Outcome, Report, bucket_of};

/// A report that has not changed for this long is from a canary that has stopped, and its alarms have lapsed.
const FRESH_SECONDS: u64 = 60;

/// The first bucket whose reports can have firing alarms.
pub(crate) fn first_fresh_bucket(now: u64) -> u64 {
    bucket_of(now.saturating_sub(FRESH_SECONDS))
}

/// Adds the report's firing alarms to `firing`. Several canaries raise the same alarm for a table; it is listed once.
pub(crate) fn add_firing(firing: &mut Vec<Alarm>, report: &Report, now: u64) {
    for alarm in report.alarms.iter().filter(|_| now.abs_diff(report.updated) <= FRESH_SECONDS) {
        if alarm.is_firing && !firing.iter().any(|known| known.has_subject_of(alarm)) {
            firing.push(alarm.clone());
        }
    }
}

/// A share as a percentage. It is rounded down, so that only no failure at all is 100 %.
pub(crate) fn percent(share: Option<f64>) -> String {
    match share {
        None => "unknown".to_owned(),
        Some(1.0..) => "100 %".to_owned(),
        Some(share) => format!("{:.3} %", ((share * 1e5 + 1e-9).floor() / 1e3).min(99.999)),
    }
}

/// Any client can write to the history, so its text must not control a terminal.
pub(crate) fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', "?")
}

/// A failure, for people.
fn explain(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Overloaded => "servers are overloaded",
        Outcome::Timeout => "no response in time",
        Outcome::Unreachable => "connections fail",
        Outcome::NoLeader => "partitions have no leader",
        Outcome::DiskFull => "a disk is full",
        Outcome::WrongData => "a canary read wrong data",
        _ => "server errors",
    }
}
