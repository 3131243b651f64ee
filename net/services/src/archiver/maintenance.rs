//! The archive's background work for one cluster: indexes, verification, snapshots and retention.
//!
//! One node at a time should do it. Two at once only repeat work, because each adds objects under names of its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, ClusterId, Error, SnapshotPolicy, TableStatus, VerifyOptions, micros,
    timeout,
};
use forebay_core::ids::TableId;
use futures_util::future::join3;

use super::ahead::AheadWatch;
use super::time::ClusterTime;
use crate::archiver::Shards;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
/// Searches for timestamps in the future in each index interval: by default, one for each segment.
const AHEAD_ROUNDS: u32 = 6;

/// The pace of [`Maintenance`].
#[derive(Clone, Copy, Debug)]
pub struct MaintenanceOptions {
    /// How long past times stay restorable.
    pub retention: Duration,
    /// How often indexes and definitions are updated, and due verifications begin.
    pub index_interval: Duration,
    /// The pause between verifications of a table.
    pub verify_interval: Duration,
    /// How often a verification reads every object of the table.
    pub read_everything_interval: Duration,
    /// The rate at which verification reads and writes, in uncompressed bytes.
    pub bytes_per_second: u64,
    /// When snapshots are due. Their age is at most half the retention period, whatever this says.
    pub snapshots: SnapshotPolicy,
}

impl Default for MaintenanceOptions {
    fn default() -> MaintenanceOptions {
        MaintenanceOptions {
            retention: Duration::from_secs(35 * 86_400),
            index_interval: Duration::from_secs(60),
            verify_interval: Duration::from_secs(3600),
            read_everything_interval: Duration::from_secs(7 * 86_400),
            bytes_per_second: 32 << 20,
            snapshots: SnapshotPolicy::default(),
        }
    }
}

/// See the module's docs.
pub struct Maintenance {
    archive: Archive,
    throttled: Archive,
    time: Rc<ClusterTime>,
    cluster: Rc<Shards>,
    options: MaintenanceOptions,
    adopted: Vec<ClusterId>,
    statuses: RefCell<BTreeMap<u64, TableStatus>>,
    /// Of the last round of indexing, and of verification.
    errors: [RefCell<Option<String>>; 2],
}

impl Maintenance {
    /// It does nothing until [`Maintenance::run`] is polled. `cluster` should name shards of all nodes.
    pub fn new(
        mut archive: Archive,
        cluster: Rc<Shards>,
        options: MaintenanceOptions,
    ) -> Maintenance {
        let time = ClusterTime::install(&mut archive);
        let throttled = archive.clone().throttled(options.bytes_per_second);
        let (adopted, statuses, errors) = Default::default();
        Maintenance { archive, throttled, time, cluster, options, adopted, statuses, errors }
    }

    /// The same, which also lets these folders from before a fork expire.
    #[must_use]
    pub fn adopting(self, adopted: Vec<ClusterId>) -> Maintenance {
        Maintenance { adopted, ..self }
    }

    /// Works whenever `is_turn` is true, and never returns. The future may be dropped at any time.
    pub async fn run(&self, is_turn: impl Fn() -> bool) {
        self.run_dyn(&is_turn).await;
    }

    /// Each table's status at its last round; empty while it is another node's turn.
    #[must_use]
    pub fn statuses(&self) -> Vec<TableStatus> {
        self.statuses.borrow().values().cloned().collect()
    }

    /// Why the last round failed for some table.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        self.errors.iter().find_map(|error| error.borrow().clone())
    }

    /// Indexing has a loop of its own, because one verification may take hours.
    async fn run_dyn(&self, is_turn: &dyn Fn() -> bool) {
        let repeat = async |verifies: bool| {
            loop {
                let result = if is_turn() {
                    self.round(verifies, is_turn).await
                } else {
                    self.statuses.borrow_mut().clear();
                    Ok(())
                };
                let error = result.err().map(|error| error.to_string());
                let previous = self.errors[usize::from(verifies)].replace(error.clone());
                if let (None, Some(error)) = (previous, error) {
                    tracing::warn!(%error, "archive maintenance failed, and will be retried");
                }
                self.archive.runtime.sleep(self.options.index_interval).await;
            }
        };
        let watch = async {
            let mut watch = AheadWatch::default();
            loop {
                if is_turn()
                    && let Err(error) = watch.round(&self.archive, &self.cluster).await
                {
                    tracing::warn!(%error, "cannot record the times that a wrong clock has skipped");
                }
                self.archive.runtime.sleep(self.options.index_interval / AHEAD_ROUNDS).await;
            }
        };
        let _: ((), (), ()) = join3(repeat(false), repeat(true), watch).await;
    }

    /// One table's failure does not keep the others from their turn.
    async fn round(&self, verifies: bool, is_turn: &dyn Fn() -> bool) -> Result<(), Error> {
        // By a clock that is days ahead, retention would delete what restores need.
        self.time.synchronize(&self.cluster).await?;
        let tables = self.archive.tables(Some(self.cluster.id())).await?;
        self.statuses.borrow_mut().retain(|id, _| tables.iter().any(|it| it.key.id == *id));
        let mut result = Ok(());
        for table in tables.into_iter().take_while(|_| is_turn()) {
            let done = if verifies { self.verify(&table).await } else { self.index(table).await };
            result = result.and(done);
        }
        if verifies {
            for folder in &self.adopted {
                result =
                    result.and(self.throttled.expire_folder(*folder, self.options.retention).await);
            }
            result.and(self.archive.delete_leftovers(self.cluster.id()).await)
        } else {
            result
        }
    }

    async fn index(&self, mut table: ArchivedTable) -> Result<(), Error> {
        let (archive, key) = (&self.archive, table.key);
        let lookup = self.cluster.table(table.name(), TableId(key.id));
        if let Some(Ok(live)) = timeout(&*archive.runtime, LOOKUP_TIMEOUT, lookup).await {
            let deleted_micros = table.deleted_micros.or(Some(archive.runtime.now_micros()));
            let current = match live {
                Some(definition) => ArchivedTable::new(key.cluster, definition),
                None => ArchivedTable { deleted_micros, ..table.clone() },
            };
            if current != table {
                archive.put_table(&current).await?;
                table = current;
            }
        }
        archive
            .update_index(&table, |status| _ = self.statuses.borrow_mut().insert(key.id, status))
            .await
    }

    async fn verify(&self, table: &ArchivedTable) -> Result<(), Error> {
        let (archive, options) = (&self.throttled, &self.options);
        let last = archive.last_verification(table.key).await?;
        let is_due = |last_micros: Option<u64>, interval| {
            last_micros
                .is_none_or(|it| it.abs_diff(archive.runtime.now_micros()) >= micros(interval))
        };
        if !is_due(last.as_ref().map(|it| it.finished_micros), options.verify_interval) {
            return Ok(());
        }
        let everything_read_micros = last.and_then(|it| it.everything_read_micros);
        let age_max = options.snapshots.age_max.min(options.retention / 2);
        let how = VerifyOptions {
            reads_everything: is_due(everything_read_micros, options.read_everything_interval),
            stores_result: true,
            snapshots: Some(SnapshotPolicy { age_max, ..options.snapshots }),
        };
        let verified = archive.verify(table.key, how).await;
        // A full store fails the verification, and needs retention all the more.
        verified.and(archive.expire(table, options.retention).await)
    }
}
