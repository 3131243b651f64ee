//! The decision to throttle a request, and its cause.

use super::Operation;
use super::reservations::WAIT_NANOS_MAX;

/// Why a request is throttled, by the names of DynamoDB's `ThrottlingReasons`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Cause {
    /// The partition's limit.
    KeyRange,
    /// The table's limit.
    Provisioned,
    /// The [quota](super::Quota) that the table shares with others.
    Quota,
}

impl Cause {
    /// DynamoDB's names, by cause and operation.
    pub const NAMES: [[&str; 2]; 3] = [
        ["TableReadKeyRangeThroughputExceeded", "TableWriteKeyRangeThroughputExceeded"],
        ["TableReadProvisionedThroughputExceeded", "TableWriteProvisionedThroughputExceeded"],
        ["TableReadAccountLimitExceeded", "TableWriteAccountLimitExceeded"],
    ];

    /// Follows the limit in the message of [`Cause::Provisioned`] for an on-demand table. Released clients would not
    /// take DynamoDB's name of that cause for a throttle.
    pub const ON_DEMAND_MAX: &str = " by its on-demand maximum";

    /// DynamoDB's name.
    #[must_use]
    pub fn name(self, operation: Operation) -> &'static str {
        Cause::NAMES[self as usize][operation as usize]
    }
}

/// The decision to throttle a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Throttle {
    /// Which limit was exceeded.
    pub cause: Cause,
    /// Reads or writes.
    pub operation: Operation,
    /// The limit, in units a second, or in bytes for a vector search.
    pub limit: u64,
    /// The retry delay.
    pub retry_after_nanos: u64,
}

impl Throttle {
    /// Whether the capacity may be used up for longer than the retry time, which is capped: an operator may raise the
    /// limit meanwhile.
    #[must_use]
    pub fn may_last_longer(&self) -> bool {
        self.retry_after_nanos >= WAIT_NANOS_MAX
    }
}
