//! The archive's background work for one cluster: indexes, verification, snapshots and retention.
//!
//! ```text
//!   heartbeats ─► which tables have changed? ─► read and index those ─┬─► verify small ones here
//!                                                                     ├─► request a node's Verifier for large ones
//!                                                                     └─► delete what has expired
//! ```
//!
//! One node at a time should do it. Two at once only repeat work, because each adds objects under names of its own.
//!
//! | module | job |
//! |---|---|
//! | `round` | follows the tables that change, and hands out work |
//! | `due` | decides when a table is verified |
//! | `memory` | notices history that has vanished |
//! | `inventory` | keeps the catalog of backups, and the tables' names |
//! | `leftovers` | cleans up after jobs that have ended |
//! | `verifier` | on every node: does the verifications that are requested of it |
//! | this one | the loops |

mod due;
pub(super) mod inventory;
mod leftovers;
mod memory;
mod round;
mod verifier;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use forebay_archive::{
    Archive, ArchivedTable, ClusterId, Error, Owner, PinStatus, Remembered, TableKey, TableStatus,
    TableView,
};
use forebay_core::archive::{FULL_READ_DAYS, Generation};
use futures_util::future::join5;
use tokio::sync::Notify;

use super::ahead::AheadWatch;
use super::retention::{expire, expire_folder};
use super::time::ClusterTime;
use crate::archiver::{Coordinator, Shards, SnapshotPolicy};
pub use verifier::Verifier;
use verifier::{VerificationTask, metered};

/// Searches for new tables and for timestamps in the future in each index interval: by default, one for each segment.
const AHEAD_ROUNDS: u32 = 6;

/// The pace of [`Maintenance`].
#[derive(Clone, Copy, Debug)]
pub struct MaintenanceOptions {
    /// How long past times stay restorable.
    pub retention: Duration,
    /// How often indexes and definitions are updated, and due verifications begin.
    pub index_interval: Duration,
    /// The least pause between verifications of a table.
    pub verify_interval: Duration,
    /// How often a verification reads every object of the table.
    pub read_everything_interval: Duration,
    /// The rate at which a node's verifications read and write, in uncompressed bytes.
    pub bytes_per_second: u64,
    /// A table up to this stored size is verified after any change, and by the maintaining node itself.
    pub small_bytes: u64,
    /// When snapshots are due. Their age is at most half the retention period, whatever this says.
    pub snapshots: SnapshotPolicy,
}

impl Default for MaintenanceOptions {
    fn default() -> MaintenanceOptions {
        MaintenanceOptions {
            retention: Duration::from_secs(35 * 86_400),
            index_interval: Duration::from_secs(60),
            verify_interval: Duration::from_secs(3600),
            read_everything_interval: Duration::from_secs(u64::from(FULL_READ_DAYS) * 86_400),
            bytes_per_second: 32 << 20,
            small_bytes: 16 << 20,
            snapshots: SnapshotPolicy::default(),
        }
    }
}

/// What maintenance remembers of a table, so that it need not read an idle one.
struct Known {
    table: ArchivedTable,
    view: Rc<TableView>,
    status: TableStatus,
    read_at: Duration,
    /// Since when its verification has been due.
    due_micros: Option<u64>,
}

/// Tables that wait for one of the loops. Each stays until its work has ended.
#[derive(Default)]
struct Queue {
    tables: RefCell<BTreeSet<u64>>,
    filled: Notify,
    error: RefCell<Option<String>>,
}

/// The service that maintains one cluster's archive.
pub struct Maintenance {
    archive: Archive,
    time: Rc<ClusterTime>,
    cluster: Rc<Shards>,
    options: MaintenanceOptions,
    adopted: Vec<ClusterId>,
    known: RefCell<BTreeMap<u64, Known>>,
    /// The tables that the next round reads, even if they are idle.
    outdated: RefCell<BTreeSet<u64>>,
    /// Those that this node has verified since the round began.
    verified: RefCell<BTreeSet<u64>>,
    /// The tables whose verifications were with a [`Verifier`] in the last round.
    delegated: RefCell<BTreeSet<u64>>,
    generation: Cell<Option<Generation>>,
    /// When the last round began; 0 if it could not list the archive.
    round_micros: Cell<u64>,
    round_error: RefCell<Option<String>>,
    unverified: Queue,
    unexpired: Queue,
    abandoned: Queue,
    pins: RefCell<Vec<PinStatus>>,
    /// See [`forebay_archive::Backups::unexplained`].
    unexplained: RefCell<Vec<String>>,
    /// The remembered tables that have no definition in the archive, with their earliest times.
    vanished: RefCell<BTreeMap<u64, u64>>,
}

/// Logs the first of a series of failures.
fn note(last: &RefCell<Option<String>>, result: Result<(), Error>) {
    let error = result.err().map(|error| error.to_string());
    if let (None, Some(error)) = (last.replace(error.clone()), error) {
        tracing::warn!(%error, "archive maintenance failed, and will be retried");
    }
}

impl Maintenance {
    /// It does nothing until [`Maintenance::run`] is polled. `cluster` should name shards of all nodes.
    pub fn new(
        mut archive: Archive,
        cluster: Rc<Shards>,
        options: MaintenanceOptions,
    ) -> Maintenance {
        let time = ClusterTime::install(&mut archive);
        let (adopted, known, outdated, verified, delegated, generation) = Default::default();
        let (round_micros, round_error, unverified, unexpired) = Default::default();
        Maintenance {
            archive,
            time,
            cluster,
            options,
            adopted,
            known,
            outdated,
            verified,
            delegated,
            generation,
            round_micros,
            round_error,
            unverified,
            unexpired,
            abandoned: Queue::default(),
            pins: RefCell::default(),
            unexplained: RefCell::default(),
            vanished: RefCell::default(),
        }
    }

    /// The same, which also lets these folders from before a fork expire.
    #[must_use]
    pub fn adopting(self, adopted: Vec<ClusterId>) -> Maintenance {
        Maintenance { adopted, ..self }
    }

    /// Never returns. The future may be dropped at any time.
    pub async fn run(&self) {
        let (runtime, interval) = (self.archive.runtime(), self.options.index_interval);
        let rounds = async {
            loop {
                note(&self.round_error, self.round().await);
                for _ in 1..AHEAD_ROUNDS {
                    runtime.sleep(interval / AHEAD_ROUNDS).await;
                    // The next round reports what fails.
                    let _ = self.read_new_tables().await;
                }
                runtime.sleep(interval / AHEAD_ROUNDS).await;
            }
        };
        let verifications = async {
            loop {
                let result = self.drain(&self.unverified, Self::verify).await;
                note(&self.unverified.error, result);
            }
        };
        // Retention reads an entire snapshot, which may take hours.
        let retention = async {
            loop {
                let mut result = self.drain(&self.unexpired, Self::expire).await;
                let archive = self.archive.adopted_by(self.cluster.id());
                for folder in &self.adopted {
                    result =
                        result.and(expire_folder(&archive, *folder, self.options.retention).await);
                }
                note(&self.unexpired.error, result);
            }
        };
        let watch = async {
            let mut watch = AheadWatch::default();
            loop {
                if let Err(error) = watch.round(&self.archive, &self.cluster).await {
                    tracing::warn!(%error, "cannot record the times that a wrong clock has skipped");
                }
                runtime.sleep(interval / AHEAD_ROUNDS).await;
            }
        };
        let leftovers = async {
            let (mut silent, mut inventory) = Default::default();
            loop {
                self.abandoned.filled.notified().await;
                let deleted = self.delete_leftovers(&mut silent).await;
                note(&self.abandoned.error, deleted.and(self.take_inventory(&mut inventory).await));
            }
        };
        let _: ((), (), (), (), ()) =
            join5(rounds, verifications, retention, watch, leftovers).await;
    }

    /// Each table's status at the last round.
    #[must_use]
    pub fn statuses(&self) -> Vec<TableStatus> {
        let (cluster, vanished) = (self.cluster.id(), self.vanished.borrow());
        let vanished = vanished
            .iter()
            .map(|(&id, from)| TableStatus::vanished(TableKey { cluster, id }, *from));
        self.known.borrow().values().map(|it| it.status.clone()).chain(vanished).collect()
    }

    /// The pins at the last round.
    #[must_use]
    pub fn pins(&self) -> Vec<PinStatus> {
        self.pins.borrow().clone()
    }

    /// The ids of the backups that had objects but no manifest at the last round.
    #[must_use]
    pub fn unexplained_backups(&self) -> Vec<String> {
        self.unexplained.borrow().clone()
    }

    /// The longest time for which a table's verification or snapshot has been due.
    #[must_use]
    pub fn overdue_micros(&self) -> u64 {
        let due_micros = self.known.borrow().values().filter_map(|it| it.due_micros).min();
        due_micros.map_or(0, |it| self.archive.runtime().now_micros().saturating_sub(it))
    }

    /// Why the last round failed for some table.
    #[must_use]
    pub fn last_error(&self) -> Option<String> {
        let errors = [
            &self.round_error,
            &self.unverified.error,
            &self.unexpired.error,
            &self.abandoned.error,
        ];
        errors.iter().find_map(|error| error.borrow().clone())
    }

    /// Waits for the end of a round. One table's failure does not keep the others from their turn.
    async fn drain(
        &self,
        queue: &Queue,
        work: impl AsyncFn(&Self, ArchivedTable, Rc<TableView>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        queue.filled.notified().await;
        let (mut result, tables) = (Ok(()), queue.tables.borrow().clone());
        for id in tables {
            let known = self.known.borrow().get(&id).map(|it| (it.table.clone(), it.view.clone()));
            if let Some((table, view)) = known {
                result = result.and(work(self, table, view).await);
            }
            queue.tables.borrow_mut().remove(&id);
        }
        result
    }

    fn coordinator(&self, table: &ArchivedTable) -> Coordinator {
        Coordinator::new(Rc::clone(&self.cluster), self.options.job(table.name()))
    }

    async fn verify(&self, table: ArchivedTable, view: Rc<TableView>) -> Result<(), Error> {
        let task = VerificationTask::new(table.key, &view, &self.options, &*self.time);
        let verified = task.coordinate(&self.archive, &self.coordinator(&table)).await;
        self.verified.borrow_mut().insert(table.key.id);
        verified
    }

    async fn expire(&self, table: ArchivedTable, view: Rc<TableView>) -> Result<(), Error> {
        let (coordinator, TableKey { cluster, id }) = (self.coordinator(&table), table.key);
        if self.is_leaving(&table) {
            self.cluster.remember(Remembered::changes(id, None, None).into()).await?;
        }
        let work = coordinator.work(&self.archive, cluster, Owner::Expiry(id));
        let archive =
            metered(self.archive.clone(), coordinator.job, view.verification_bytes(false));
        let expired =
            expire(&archive, &table, self.options.retention_of(&table), Some(&work)).await;
        self.outdated.borrow_mut().insert(table.key.id);
        expired
    }
}
