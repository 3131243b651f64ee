//! The capacity units that operations consume, for applications that request them.
//!
//! ```no_run
//! # use forebay_client::{CapacityMeter, ClientError, Item, Table};
//! # async fn example(users: &Table) -> Result<(), ClientError> {
//! let key = Item::new().with("user", "ada");
//! let (_ada, consumed) = users.get(&key).send_with_consumed_capacity().await?;
//! assert_eq!(consumed.capacity_units, 1.0);
//!
//! // Everything that is done by this table, page after page too.
//! let meter = CapacityMeter::new();
//! let metered = users.metered(&meter);
//! let mut items = metered.scan().items();
//! while items.next().await?.is_some() {}
//! println!("{} units in all, by table {:?}", meter.total(), meter.by_table());
//! # Ok(())
//! # }
//! ```
//!
//! Nodes count units as DynamoDB does ([`forebay_core::admission`]). Failed operations report
//! nothing, even if a failed condition consumed capacity.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use forebay_core::admission::Units;
use forebay_core::message::Kind;
use forebay_core::routing;

/// What was consumed of one table, by DynamoDB's names.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct ConsumedCapacity {
    /// The table.
    pub table_name: String,
    /// Both of the following.
    pub capacity_units: f64,
    /// By reads.
    pub read_capacity_units: f64,
    /// By writes.
    pub write_capacity_units: f64,
    /// Whether every response has reported what it consumed.
    pub is_complete: bool,
}

/// Adds up what tables consume that report to it ([`Table::metered`](super::Table::metered)). Clones share it.
#[derive(Clone, Debug, Default)]
pub struct CapacityMeter {
    tables: Arc<Mutex<BTreeMap<String, Arc<Tally>>>>,
}

impl CapacityMeter {
    /// At zero.
    #[must_use]
    pub fn new() -> CapacityMeter {
        CapacityMeter::default()
    }

    /// What all tables have consumed.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.by_table().iter().map(|consumed| consumed.capacity_units).sum()
    }

    /// What each has consumed, in the order of their names.
    #[must_use]
    pub fn by_table(&self) -> Vec<ConsumedCapacity> {
        self.tables().iter().map(|(name, tally)| tally.consumed(name)).collect()
    }

    pub(super) fn tally(&self, table: &str) -> Arc<Tally> {
        self.tables().entry(table.to_owned()).or_default().clone()
    }

    fn tables(&self) -> MutexGuard<'_, BTreeMap<String, Arc<Tally>>> {
        self.tables.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
struct Counts {
    read: Units,
    written: Units,
    misses_some: bool,
}

/// Of one table.
#[derive(Debug, Default)]
pub(super) struct Tally {
    counts: Mutex<Counts>,
}

impl Tally {
    fn counts(&self) -> MutexGuard<'_, Counts> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A request of this kind was answered; None if that does not say what was consumed.
    pub(super) fn add(&self, kind: Kind, consumed: Option<Units>) {
        let mut counts = self.counts();
        match consumed {
            None => counts.misses_some = true,
            Some(units) if routing::Request::new(kind, true).writes => counts.written += units,
            Some(units) => counts.read += units,
        }
    }

    pub(super) fn consumed(&self, table_name: &str) -> ConsumedCapacity {
        let Counts { read, written, misses_some, .. } = *self.counts();
        ConsumedCapacity {
            table_name: table_name.to_owned(),
            capacity_units: [read, written].into_iter().sum::<Units>().as_f64(),
            read_capacity_units: read.as_f64(),
            write_capacity_units: written.as_f64(),
            is_complete: !misses_some,
        }
    }
}

/// `send`, with what it consumed.
macro_rules! send_with_consumed_capacity {
    ($output:ty) => {
        /// As `send`, and says what it consumed: DynamoDB's ReturnConsumedCapacity.
        pub async fn send_with_consumed_capacity(
            self,
        ) -> Result<($output, $crate::ConsumedCapacity), ClientError> {
            let meter = $crate::CapacityMeter::new();
            let table = self.table.metered(&meter);
            let mut metered = self;
            metered.table = &table;
            let output = metered.send().await?;
            Ok((output, meter.tally(table.name()).consumed(table.name())))
        }
    };
}

pub(super) use send_with_consumed_capacity;
