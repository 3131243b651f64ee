//! The consumers that fill derived tables: their names, their cursors, and how one that lags slows the writes.

use serde::{Deserialize, Serialize};

use super::brake::Brake;
use super::{Config, IndexTarget, Place};
use crate::admission::{Cause, Operation};
use crate::message::{ErrorDetail, ExceededLimit};

/// The message of a write that is throttled because its table's local indexes or stream lag. It starts with a cause
/// that released clients know.
pub const LAG_THROTTLE: &str = "TableWriteProvisionedThroughputExceeded: the table's indexes or its stream lag behind; \
     check that their partitions have leaders, or write more slowly";

/// The owner of a cursor that is never dropped.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    rkyv::Archive,
    rkyv::Serialize,
    rkyv::Deserialize,
)]
pub enum Consumer {
    /// All derived tables together. It is the only consumer of a partition that has none, and before cluster version 14.
    All,
    /// The stream table.
    Stream,
    /// They have no capacity of their own, so they share a cursor.
    LocalIndexes,
    /// A global index, by the id of its derived table (**Rule (cursors)**).
    Index(u64),
}

impl Consumer {
    /// The consumer that fills this index.
    #[must_use]
    pub fn of_index(target: &IndexTarget) -> Consumer {
        if target.index.is_local { Consumer::LocalIndexes } else { Consumer::Index(target.table) }
    }

    /// Whether it fills this index.
    #[must_use]
    pub fn has_index(self, target: &IndexTarget) -> bool {
        self == Consumer::All || self == Consumer::of_index(target)
    }

    /// Whether it fills the stream table.
    #[must_use]
    pub fn has_stream(self) -> bool {
        matches!(self, Consumer::All | Consumer::Stream)
    }

    /// How a [barrier](crate::message::PageBudget::barrier) names it. Two indexes may have the same number.
    #[must_use]
    pub fn barrier_number(self) -> u32 {
        match self {
            Consumer::All => 0,
            Consumer::Stream => 1,
            Consumer::LocalIndexes => 2,
            Consumer::Index(table) => 3 + (table % (1 << 19)) as u32,
        }
    }

    /// The error message and the cause of a write that this consumer throttles.
    #[must_use]
    pub fn throttle(self, config: &Config) -> (String, ErrorDetail) {
        let mut indexes = config.base().into_iter().flat_map(|base| &base.indexes);
        let detail =
            ErrorDetail::throttled(ExceededLimit::new(Cause::Provisioned, Operation::Write));
        let Some(IndexTarget { index, .. }) = indexes.find(|it| self == Consumer::Index(it.table))
        else {
            return (LAG_THROTTLE.to_owned(), detail);
        };
        let message = format!(
            "TableWriteProvisionedThroughputExceeded: the global index {} lags behind its table; check that the index has leaders and enough write capacity",
            index.name
        );
        (message, ErrorDetail { index: Some(index.name.as_str().into()), ..detail })
    }
}

/// One consumer's progress, as the leader knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Delivery {
    pub(super) consumer: Consumer,
    /// The last record that it has.
    pub(super) cursor: Place,
    /// Since when its oldest undelivered record waits.
    pub(super) waiting_since: Option<u64>,
    /// False while `waiting_since` omits the backlog of an earlier leader.
    pub(super) is_dated: bool,
    pub(super) brake: Brake,
}

impl Delivery {
    pub(super) fn new(consumer: Consumer, cursor: Place) -> Delivery {
        let brake = Brake::default();
        Delivery { consumer, cursor, waiting_since: None, is_dated: false, brake }
    }
}

/// The deliveries of a configuration: at least one. Those that are not `known` begin like `new`.
pub(super) fn follow(known: &[Delivery], config: &Config, new: Delivery) -> Vec<Delivery> {
    let mut consumers = Vec::new();
    if let Some(base) = config.base() {
        consumers.extend(base.stream_table.map(|_| Consumer::Stream));
        consumers.extend(base.indexes.iter().map(Consumer::of_index));
    }
    if consumers.is_empty() {
        let slowest = known.iter().min_by_key(|it| it.cursor.position).unwrap_or(&new);
        return vec![Delivery { consumer: Consumer::All, ..*slowest }];
    }
    consumers.sort_unstable();
    consumers.dedup();
    let delivery = |consumer: Consumer| Delivery {
        consumer,
        ..*known.iter().find(|it| it.consumer == consumer).unwrap_or(&new)
    };
    consumers.into_iter().map(delivery).collect()
}
