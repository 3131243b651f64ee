//! Keeps each table's [derived tables](forebay_core::derived) in line with its features: indexes and streams. A
//! *derived table* is an internal table that holds one index, or the streams, of a user's table. The user's table is
//! called its *base table*.
//!
//! ```text
//!   a base or derived table changes ─► reconcile the base ─► create, update or delete derived tables
//!                                          ▲            │
//!                                          └── 100 ms ──┘ while one of them is still changing
//! ```
//!
//! To *reconcile* a base table is to create, update and delete its derived tables until they match its indexes and
//! stream. Reconciling depends only on the catalog, so a new leader continues by reconciling every base table once. A
//! reconciliation's writes are logged after the change that caused them, so they are never chosen without that change.

use std::collections::BTreeSet;
use std::ops::Bound;

use forebay_core::admission::Capacity;
use forebay_core::derived;
use forebay_core::ids::TableId;
use forebay_core::table::{
    Derived, FeatureState, IndexState, Progress, TableSettings, TableStatus,
};
use forebay_core::time::Nanos;

use crate::change_order::ChangeOrder;
use crate::cluster::tables::catalog::Table;
use crate::cluster::tables::kept_streams;
use crate::cluster::{Catalog, Chosen, Context, Creations, NewTable, NotStored, SystemState};

const RETRY_NANOS: u64 = 100 * Nanos::PER_MILLI;
/// The most partitions that a derived table begins with. Up to this limit, it gets as many partitions as its base table
/// has. Its partitions split as it grows.
const PARTITIONS_MAX: usize = 64;

/// The pending work on derived tables.
#[derive(Debug, Default)]
pub struct Deriving {
    /// All derived tables, and all base tables that have or had an index, a stream or TTL.
    listed: BTreeSet<TableId>,
    /// Each derived table, as the pair (id of its base table, its own id).
    by_base: BTreeSet<(TableId, TableId)>,
    /// The base tables whose derived tables must be created, updated or deleted now. The base tables in `waiting` are
    /// checked again at `retry_at`.
    due: BTreeSet<TableId>,
    waiting: BTreeSet<TableId>,
    retry_at: Option<Nanos>,
    /// A number that changes whenever a table in `listed` changes; see [`Deriving::generation`]. The number is odd, so
    /// it is never 0.
    generation: u64,
    journal: ChangeOrder<TableId>,
}

impl Deriving {
    pub fn new(random_seed: u64) -> Deriving {
        Deriving {
            generation: random_seed | 1,
            journal: ChangeOrder::new(random_seed),
            ..Deriving::default()
        }
    }

    pub fn is_busy(&self) -> bool {
        !self.due.is_empty()
    }

    pub fn wake_at(&self) -> Option<Nanos> {
        self.retry_at
    }

    /// Notes that a table was loaded or has changed. If the table has or had an index, a stream or TTL, or is a derived
    /// table, schedules a check that the derived tables match their base table.
    pub fn note(&mut self, id: TableId, settings: &TableSettings) {
        let base = match &settings.derived {
            Some(derived) => {
                self.by_base.insert((TableId(derived.table), id));
                TableId(derived.table)
            }
            None if settings.feature_state.revision > 0 => id,
            None => return,
        };
        self.listed.insert(id);
        self.journal.note(id);
        // If the changed table is a derived table, and its base table is waiting for a retry, do not check the base
        // table before that retry is due. The change may be that a full disk has cancelled the derived table's
        // creation. An immediate check would begin the creation again, which would be cancelled again, and that loop
        // would flood the log.
        if base == id || !self.waiting.contains(&base) {
            self.due.insert(base);
        }
        self.generation = self.generation.wrapping_add(2);
    }

    /// Notes that a table is gone.
    pub fn forget(&mut self, id: TableId, settings: &TableSettings) {
        self.note(id, settings);
        if self.listed.remove(&id) {
            self.journal.remove(id);
        }
        if let Some(derived) = &settings.derived {
            self.by_base.remove(&(TableId(derived.table), id));
        }
    }

    /// A number that changes whenever [`Deriving::listed_after`] would return other tables or other definitions.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// The number of derived tables, plus the number of base tables that have or had an index, a stream or TTL.
    pub fn listed_count(&self) -> usize {
        self.listed.len()
    }

    /// The tables counted by [`Deriving::listed_count`] whose ids are greater than `id`, in ascending order. Tables
    /// that are not active, or are being restored, are skipped.
    pub fn listed_after(&self, catalog: &Catalog, id: TableId) -> impl Iterator<Item = TableId> {
        let listed = self.listed.range((Bound::Excluded(id), Bound::Unbounded)).copied();
        listed.filter(|id| catalog.is_usable(*id))
    }

    /// The ids of the tables that `listed_count` counts, in the order of their last changes.
    pub fn journal(&self) -> &ChangeOrder<TableId> {
        &self.journal
    }
}

/// The capacity limit that is enforced on a derived table. Only the table of a global secondary index has one.
fn capacity_of(base: &Table, derived: &Derived) -> Option<Capacity> {
    let enforced = base.record.capacity.filter(|capacity| *capacity != Capacity::Unmetered)?;
    let index = derived.index.as_ref().filter(|index| !index.is_local)?;
    // **Rule (operator's limit).** Otherwise a new index would serve the table's items at any rate.
    let limit = base.settings.operator_limit(Some(enforced)).filter(|_| index.is_global());
    index.capacity_under(limit).or(Some(enforced).filter(|it| *it == Capacity::OnDemand))
}

impl Creations {
    fn create_derived(
        &mut self,
        context: &mut Context,
        catalog: &Catalog,
        name: String,
        capacity: Option<Capacity>,
        derived: Derived,
    ) {
        let base = catalog.get(TableId(derived.table)).expect("it needs the derived table");
        let hash_seed = base.record.hash_seed;
        let mut settings = TableSettings { archive_disabled: true, ..TableSettings::default() };
        settings.set_throughput(None, catalog.throughput_of(&derived));
        let partitions = base.partitions.len().min(PARTITIONS_MAX) as u32;
        self.create(
            context,
            NewTable {
                name,
                schema: derived::schema(),
                partitions: partitions.max(context.warm_partitions(&settings)),
                created_unix_millis: base.settings.feature_state.revision / 1000,
            },
        );
        let creation = self.queue.back_mut().expect("it was just queued");
        (creation.record.hash_seed, creation.record.capacity) = (hash_seed, capacity);
        creation.settings = TableSettings { derived: Some(derived), ..settings };
    }
}

impl SystemState {
    /// Stores a progress report from the index coordinator, the background service that configures partitions for their
    /// table's indexes and stream. The revision of the table's settings is not incremented. If it were, a user's
    /// concurrent update of the settings would fail with a conflict.
    pub fn report_progress(&mut self, id: TableId, progress: &Progress) -> Result<(), NotStored> {
        if kept_streams::report(self, id, progress) {
            return Ok(());
        }
        let table = self.changeable(id)?;
        let mut state = table.settings.feature_state.clone();
        state.report(progress);
        if table.settings.feature_state.has_stream_table && !state.has_stream_table {
            let name = &table.record.name;
            tracing::warn!("a disk is full: deleting the disabled streams of table {name} early");
        }
        self.store_feature_state(id, state)
    }

    /// Begins to delete a derived table, if it holds only disabled streams. A stream that is enabled later gets a new
    /// derived table.
    pub fn delete_derived(&mut self, id: TableId) -> Result<(), NotStored> {
        let table = self.changeable(id)?;
        if table.settings.deleted_base.is_some() {
            self.delete(id);
            return Ok(());
        }
        let streams = table.settings.derived.as_ref().filter(|it| it.index.is_none());
        let base = TableId(streams.ok_or_else(|| NotStored::derived(&table.record.name))?.table);
        let table = self.changeable(base)?;
        let mut state = table.settings.feature_state.clone();
        if !state.discard_streams() {
            let name = &table.record.name;
            return Err(NotStored::Invalid(format!(
                "the name is reserved for the stream of table {name}; disable that stream first"
            )));
        }
        self.store_feature_state(base, state)
    }

    /// Requests a new backfill of the index named `only`, or of all the table's indexes if that is None. Does nothing
    /// if each of those indexes is already running a backfill that was requested at or after `asked_micros`.
    pub fn rebuild(
        &mut self,
        id: TableId,
        only: Option<&str>,
        asked_micros: u64,
    ) -> Result<(), NotStored> {
        let mut state = self.changeable(id)?.settings.feature_state.clone();
        let meant = state.indexes.iter().filter(|(name, _)| only.is_none_or(|it| it == *name));
        let meant: Vec<&IndexState> = meant.map(|(_, index)| index).collect();
        if meant.is_empty() {
            let which = only.map_or_else(|| "indexes".to_owned(), |name| format!("index {name}"));
            return Err(NotStored::Invalid(format!("the table has no {which}")));
        }
        let has_begun =
            |it: &&IndexState| it.backfill >= asked_micros && it.progress.backfilled < it.backfill;
        if !meant.iter().all(has_begun) {
            state.rebuild(only, asked_micros);
        }
        self.store_feature_state(id, state)
    }

    pub(super) fn store_feature_state(
        &mut self,
        id: TableId,
        state: FeatureState,
    ) -> Result<(), NotStored> {
        let table = self.changeable(id)?;
        if table.settings.feature_state != state {
            table.settings.feature_state = state;
            let record = table.record.clone();
            self.write_table(&record, None);
            // Update the internal tables that hold the indexes at once, instead of in a later turn. Otherwise a
            // response could show an index as ready while the index's internal table is not marked as ready yet.
            self.reconcile(id);
        }
        Ok(())
    }

    /// Takes the next base table that is due, and creates, updates or deletes its derived tables as needed. If they are
    /// still changing, the table is checked again after `RETRY_NANOS`.
    pub(crate) fn derive_some(&mut self, now: Nanos) {
        let Deriving { due, waiting, retry_at, .. } = &mut self.deriving;
        if retry_at.take_if(|at| *at <= now).is_some() {
            due.append(waiting);
        }
        let Some(base) = due.pop_first() else { return };
        if !self.reconcile(base) {
            self.deriving.waiting.insert(base);
            self.deriving.retry_at.get_or_insert(now + RETRY_NANOS);
        }
    }

    /// Creates, updates and deletes a base table's derived tables. Returns whether the base table already has exactly
    /// the derived tables that it needs. If a full disk has cancelled a creation, a later call begins it again.
    fn reconcile(&mut self, id: TableId) -> bool {
        let base = self.catalog.get(id).filter(|it| it.record.status != TableStatus::Deleting);
        let mut wanted = base.map_or_else(Vec::new, |base| {
            let TableSettings { features, feature_state, .. } = &base.settings;
            let tables = feature_state.derived_tables(id.0, &base.record.name, features);
            tables.into_iter().map(|(name, it)| (name, capacity_of(base, &it), it)).collect()
        });
        let existing = self.deriving.by_base.range((id, TableId(0))..=(id, TableId(u64::MAX)));
        let existing = existing.map(|(_, derived)| *derived);
        let incomplete = self.catalog.incomplete_stream(id).map(|it| it.record.id);
        let is_kept = |id: TableId| {
            Some(id) == incomplete
                || self.catalog.settings(id).is_some_and(|it| it.deleted_base.is_some())
        };
        let existing =
            Vec::from_iter(existing.filter(|it| !self.catalog.is_retired(*it) && !is_kept(*it)));
        let mut is_settled = true;
        for derived_id in existing {
            let held = self.catalog.settings(derived_id).and_then(|it| it.derived.as_ref());
            let throughput = held.map(|it| self.catalog.throughput_of(it)).unwrap_or_default();
            let Ok(table) = self.changeable(derived_id) else {
                is_settled = false;
                continue;
            };
            let created = table.settings.derived.as_ref().map(|it| it.created);
            let at = wanted.iter().position(|(name, _, it)| {
                *name == table.record.name && Some(it.created) == created
            });
            let Some((_, capacity, derived)) = at.map(|at| wanted.swap_remove(at)) else {
                self.delete(derived_id);
                is_settled = false;
                continue;
            };
            // Shards keep enforcing a capacity limit until they are sent another one. So if the table had a limit and
            // should now have none, set `Unmetered` explicitly.
            let capacity = capacity.or(table.record.capacity.map(|_| Capacity::Unmetered));
            if table.settings.derived.as_ref() != Some(&derived)
                || table.record.capacity != capacity
                || table.settings.throughput(None) != throughput
            {
                table.settings.set_throughput(None, throughput);
                (table.settings.derived, table.record.capacity) = (Some(derived), capacity);
                let record = table.record.clone();
                self.write_table(&record, Some(Chosen::Capacity(derived_id)));
            }
        }
        is_settled &= wanted.is_empty();
        for (name, capacity, derived) in wanted {
            let Some(holder) = self.catalog.named(&name).map(|record| record.id) else {
                if !self.creations.is_creating(&name) {
                    self.creations.create_derived(
                        &mut self.context,
                        &self.catalog,
                        name,
                        capacity,
                        derived,
                    );
                }
                continue;
            };
            // Another table, `holder`, has the name that the derived table needs. If `holder` is not marked as derived,
            // it is a former derived table that has lost its settings: `forebay recover` keeps such tables. Delete it
            // to free the name.
            if self.changeable(holder).is_ok_and(|table| table.settings.derived.is_none()) {
                self.delete(holder);
            }
        }
        is_settled
    }
}
