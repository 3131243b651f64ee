//! Tables that are being restored. Such a table has the status ACTIVE, so its replicas are repaired and its partitions
//! can split. But the table is closed to clients until the restore is complete.

use forebay_core::ids::TableId;
use forebay_core::item::Item;
use forebay_core::table::{Features, TableSettings, TableStatus};

use crate::cluster::archive::protocol::StoredJob;
use crate::cluster::{Catalog, Chosen, Context, Order, SystemState};

/// The most tables that may be restored at a time, as in DynamoDB. Every node polls the system group's leader for
/// restore jobs, and each response lists all tables that are being restored.
pub const RESTORES_MAX: usize = 50;

/// The name of an attribute in the table description that a shard stores with each of its members. The attribute means
/// that the table was closed to clients for a restore, as far as the shard last knew.
pub const CLOSED: &str = "closed";

/// Adds the attribute [`CLOSED`] to a table description if `is_closed`.
pub fn mark_closed(description: Item, is_closed: bool) -> Item {
    if is_closed { description.with(CLOSED, true) } else { description }
}

impl Catalog {
    /// Orders the table's shards to accept clients' writes, once the write that ends the restore is chosen.
    pub(crate) fn open_members(&self, context: &mut Context, id: TableId) {
        if let Some(table) = self.get(id).filter(|_| self.is_closed(id)) {
            context
                .orders
                .extend(table.partitions.holders().map(|to| Order::Open { to, table: id }));
        }
    }

    pub fn restoring_tables(&self) -> impl Iterator<Item = TableId> {
        self.closed.iter().copied().filter(|id| self.is_restoring(*id) && !self.is_retired(*id))
    }

    /// The table's restore job, if it has one, with the table's name and the revision of its settings. None if the
    /// table does not exist, or is not ACTIVE.
    pub fn job(&self, id: TableId) -> Option<StoredJob> {
        let table = self.get(id).filter(|it| it.record.status == TableStatus::Active)?;
        let job = table.settings.restore.as_ref().and_then(|restore| restore.job.clone());
        let (name, revision) = (table.record.name.clone(), table.settings.revision);
        Some(StoredJob { table: id.0, name, revision, job })
    }
}

impl SystemState {
    /// Replaces the stored job of a table that is being restored. Does nothing unless the table's settings still have
    /// the given revision. A `job` of None ends the restore, and opens the table to clients.
    pub fn store_job(&mut self, id: TableId, revision: u64, job: Option<String>, now_micros: u64) {
        let Some(table) = self.catalog.get_mut(id) else { return };
        let is_current =
            table.record.status == TableStatus::Active && table.settings.revision == revision;
        let restore = table.settings.restore.as_mut();
        let Some(restore) = restore.filter(|it| is_current && it.job.is_some()) else { return };
        let then = job.is_none().then_some(Chosen::Opened(id));
        restore.job = job;
        let TableSettings { revision, features, feature_state, .. } = &mut table.settings;
        *revision += 1;
        if then.is_some() {
            // Turn TTL off before the table opens. If an older release (9d1ece1) began the restore, the table has
            // inherited the TTL setting of the table that was backed up. Expiry could then delete the restored items.
            features.ttl_attribute = None;
            feature_state.follow(&Features::default(), features, now_micros);
        }
        let record = table.record.clone();
        self.write_table(&record, then);
    }
}
