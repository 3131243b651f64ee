//! Admission control: the token buckets that enforce table and partition capacity, and the retry
//! delays of throttled requests.
//!
//! ```text
//!   request ─► partition's bucket ─► shard's share of the table ─► served, final cost charged
//!                                            ▲ grant, every 100 ms
//!                                       GAC server ◄── every shard's demand
//! ```
//!
//! | file | contents |
//! |---|---|
//! | `shard` | [`Admission::admit`], which admits or throttles a request |
//! | `units` | the cost of each operation, as in DynamoDB |
//! | `capacity` | a table's capacity mode |
//! | `quota` | an operator's quota for several tables, and its buckets |
//! | `throttle`, `consumed` | why a request is throttled; a partition's statistics |
//! | `width` | how wide partitions may be for a capacity, and their weights |
//! | `bucket` | the token bucket; a partition's allocated and burst capacity |
//! | `searches` | the limit of vector searches, which are metered in bytes |
//! | `reservations` | retry delays, and the units reserved for throttled requests |
//! | `share` | one shard's share of a table's capacity |
//! | `grants` | how a GAC server distributes a table's capacity |
//! | `load_split` | when and where to split a hot partition |
//!
//! Capacity belongs to the table, and follows the traffic. The serving shard enforces it, because
//! only that shard knows a request's cost, and every request reaches it, with or without a router.
//!
//! After 1.5 s without a GAC server, each shard has a fixed share. A new leader then inherits neither burst capacity
//! nor debt, and if one node leads all partitions, a mix of strongly and eventually consistent reads can exceed the
//! capacity by two thirds.
//!
//! A write can be undercharged if the shard discovers a larger old item only at the next checkpoint. The metrics then
//! count the difference, except for some rapid overwrites between two checkpoints.

mod bucket;
mod capacity;
mod consumed;
mod grants;
mod load_split;
mod quota;
mod reservations;
mod searches;
mod shard;
mod share;
#[cfg(test)]
mod tests;
mod throttle;
mod units;
mod width;

pub use capacity::{Capacity, CapacityError};
pub use consumed::Consumed;
pub use grants::{Grant, GrantServer, Report};
pub use load_split::{Used, Verdict, Watch};
pub use quota::{Quota, QuotaId};
pub use shard::{Admission, Arrival};
pub use throttle::{Cause, Throttle};
pub use units::{READ_UNIT_BYTES, Units, WRITE_UNIT_BYTES};
pub use width::{even_cut, partition_weight};

/// The message of a write that an overloaded shard refuses. It starts with a [`Cause`] that released routers and clients
/// take for a throttle.
pub const OVERLOAD_THROTTLE: &str = "TableWriteKeyRangeThroughputExceeded: the shard is overloaded, and too many of this \
     table's writes are waiting; write more slowly, or add nodes";

/// The throughput limits of partitions and shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Caps {
    /// Read units a second of one partition of a table that has a limit.
    pub partition_read_units: u64,
    /// Write units a second of one partition of a table that has a limit.
    pub partition_write_units: u64,
    /// Bytes a second that vector searches may read from one replica of such a partition.
    pub partition_search_bytes: u64,
    /// Read units a second of all partitions of a shard together; a write unit counts as three.
    /// Below this, a partition may spend its burst capacity.
    pub shard_units: u64,
}

impl Default for Caps {
    /// The partition limits are DynamoDB's, and a shard can serve ten such partitions.
    fn default() -> Caps {
        Caps {
            partition_read_units: 3_000,
            partition_write_units: 1_000,
            partition_search_bytes: 1_000_000_000,
            shard_units: 30_000,
        }
    }
}

impl Caps {
    /// The partition limits, by operation.
    fn of_partition(&self) -> [u64; 2] {
        [self.partition_read_units, self.partition_write_units]
    }
}
/// Unused capacity accumulates as burst capacity for this long.
pub const BURST_SECONDS: i64 = 300;

/// Reads and writes are counted and limited separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Operation {
    /// Get, Query, Scan, BatchGet.
    Read = 0,
    /// Put, Delete, Update, BatchWrite.
    Write = 1,
}
