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

mod counts;
mod history;
mod report;
mod reporter;
pub(crate) mod trace;

pub use counts::{Counts, OTHER_TABLES, Operation, Outcome, RequestCounts, TableCounts};
pub use history::{History, RETENTION_SECONDS};
pub use report::{Alarm, BUCKET_SECONDS, Journal, Report, Row, Scope, View, bucket_of};
pub use reporter::Reporter;
pub use trace::{Trace, traced};

pub use crate::transport::lock;

/// The table of reports.
pub const HISTORY_TABLE: &str = "forebay.availability";
/// The table that canaries write and read.
pub const CANARY_TABLE: &str = "forebay.canary";
/// The canaries' table with an index and a stream.
pub const CANARY_FEATURES_TABLE: &str = "forebay.canary.features";

/// The [endpoint](Scope::endpoint) of operations that could go to any region of a global table.
pub const ANY_REGION: &str = "any region";

/// Whether ListTables leaves this table out.
#[must_use]
pub fn is_internal_table(name: &str) -> bool {
    [HISTORY_TABLE, CANARY_TABLE, CANARY_FEATURES_TABLE, forebay_core::transaction::HOME_TABLE]
        .contains(&name)
        || forebay_core::derived::kind_of(name).is_some()
}

/// The wall-clock time, in seconds since 1970.
#[must_use]
pub fn unix_seconds() -> u64 {
    std::time::SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs())
}
