//! The verification of one partition against an index or another region.
//!
//! The coordinator repeats an [`Order`] until the partition has complete [`Findings`]. The leader keeps the order in
//! memory, for its pump. The findings are JSON in a [reserved row](crate::changes::rows::check_key), so the next leader's
//! pump resumes them.

use serde::{Deserialize, Serialize};

/// Identifies one verification of a whole table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Pass {
    /// The id of the index's table, or of the other region's.
    pub target: u64,
    /// The index's backfill, or the regions' copy.
    pub revision: u64,
    /// The time of the previous result, so that every coordinator continues the same pass.
    pub follows: u64,
}

/// What a partition's pump should compare.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Order {
    /// The verification that it belongs to.
    pub pass: Pass,
    /// The base table's id.
    pub table: u64,
    /// The base table's name.
    pub table_name: String,
    /// The name of the index or region.
    pub target_name: String,
    /// Whether that is a region.
    pub is_region: bool,
    /// A comparison that begins now covers the writes up to this time. For a region, it is the watermark.
    pub up_to_micros: u64,
}

/// How far a partition is compared.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Findings {
    /// The verification that they belong to.
    pub pass: Pass,
    /// The partition's end. After a split, both halves begin again.
    pub end: Option<Vec<u8>>,
    /// The first key that is left; None when they are complete.
    pub next: Option<Vec<u8>>,
    /// They cover the writes up to this time.
    pub up_to_micros: u64,
    /// The rows or items that differ.
    pub differences: u64,
    /// The first of them, for people.
    pub first_difference: Option<String>,
    /// The keys that differ by later writes.
    pub pending_keys: u64,
}

/// The response to each has the stored findings, if they are of this pass and the partition's current range.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum CheckRequest {
    /// From the coordinator.
    Order(Order),
    /// From a pump that begins.
    Read(Pass),
    /// From a pump. It has no effect without an order.
    Store(Findings),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::{from_json, to_json};

    #[test]
    fn stored_findings_are_read() {
        let golden = r#"{"pass":{"target":1,"revision":2,"follows":3},"end":[9],"next":[4],"up_to_micros":5,"differences":6,"first_difference":"key a","pending_keys":7}"#;
        assert_eq!(to_json(&from_json::<Findings>(golden.as_bytes()).unwrap()), golden);
        let key = crate::changes::rows::check_key(crate::ids::GroupId(2), 1);
        assert_eq!(key[17..], [2, 3, 128, 0, 0, 0, 0, 0, 0, 1]);
    }
}
