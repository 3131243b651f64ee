//! Availability as clients and servers count it, and the tables that hold the measurements.

mod counts;

pub use counts::{Counts, OTHER_TABLES, Operation, Outcome, RequestCounts, TableCounts};

/// The table of reports.
pub const HISTORY_TABLE: &str = "forebay.availability";
/// The table that canaries write and read.
pub const CANARY_TABLE: &str = "forebay.canary";
/// The canaries' table with an index and a stream.
pub const CANARY_FEATURES_TABLE: &str = "forebay.canary.features";

/// Whether ListTables leaves this table out.
#[must_use]
pub fn is_internal_table(name: &str) -> bool {
    [HISTORY_TABLE, CANARY_TABLE, CANARY_FEATURES_TABLE, forebay_core::transaction::HOME_TABLE]
        .contains(&name)
        || forebay_core::derived::kind_of(name).is_some()
}
