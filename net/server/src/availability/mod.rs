//! Draws conclusions from counts of requests. Nothing here does I/O or reads a clock: times are arguments, in seconds
//! since 1970.
//!
//! | module | from | to |
//! |---|---|---|
//! | [`summary`] | the history's reports | availability, error budgets and a timeline |
//! | `incidents` | the same | periods of failures, with their likely cause |

pub(crate) mod incidents;
pub mod summary;

pub use forebay_services::canary::add_firing;
pub(crate) use forebay_services::canary::explain;
pub use forebay_services::canary::first_fresh_bucket;

/// A share as a percentage. It is rounded down, so that only no failure at all is 100 %.
pub(crate) fn percent(share: Option<f64>) -> String {
    match share {
        None => "unknown".to_owned(),
        Some(1.0..) => "100 %".to_owned(),
        Some(share) => format!("{:.3} %", ((share * 1e5 + 1e-9).floor() / 1e3).min(99.999)),
    }
}

/// Any client can write to the history, so its text must not control a terminal.
pub fn printable(text: &str) -> String {
    text.replace(|c: char| c.is_control() && c != '\n', "?")
}
