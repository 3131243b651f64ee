//! Availability as clients see it: what is counted, and how the counts reach the cluster.
//!
//! ```text
//!   operations ─► TableCounts ─ each second ─► Journal ─ every 10 s ─► History
//!                 by table and outcome         a Report for each       an ordinary table
//!                                              five minutes            of the cluster
//! ```
//!
//! Applications need only [`Reporter`]. Forebay's servers, canaries and commands share the rest, which is not a
//! stable interface.

mod history;
mod outcome;
mod report;
mod reporter;
pub(crate) mod trace;

pub use forebay_wire::availability::*;
pub use forebay_wire::{lock, unix_seconds};
pub use history::{History, RETENTION_SECONDS};
pub use report::{Alarm, BUCKET_SECONDS, Journal, Report, Row, Scope, View, bucket_of};
pub use reporter::Reporter;
pub use trace::{Trace, traced};

/// The [endpoint](Scope::endpoint) of operations that could go to any region of a global table.
pub const ANY_REGION: &str = "any region";
