//! Chooses one time for all tables of a cluster. A transaction has one commit time in all its tables
//! (**Rule (closed time)**), so it is whole if every table that existed then is restored to the same time.
//!
//! ```text
//!   orders   ═════════════════════════════╡         ═ restorable
//!   users    ══════════════════════════╡            ─ exists, but is not restorable
//!   old      ═══════╡ deleted
//!   new                          ├─────────
//!                               ▲ the latest common time
//! ```
//!
//! Times are milliseconds here, because a restored table records its time in that unit.

use std::ops::Range;

use forebay_archive::{ArchivedTable, Window};
use forebay_core::table::TableStatus;

/// A table's creation is dated by another clock than its first transaction.
const SKEW_MILLIS: u64 = 1_000;
/// Maintenance may record a deletion so much later.
const DELETION_DELAY_MILLIS: u64 = 120_000;

/// When a table existed, and when it is restorable.
#[derive(Debug)]
pub(super) struct History {
    pub(super) table: ArchivedTable,
    /// When a restore of all tables would be incomplete without it.
    needed: Range<u64>,
    windows: Vec<Range<u64>>,
    /// It was deleted by then.
    pub(super) end_millis: u64,
    /// The times of day that its timestamps have skipped.
    pub(super) skipped: Vec<Window>,
}

/// Sorted by name, and then by time of creation.
pub(super) fn histories(mut tables: Vec<(ArchivedTable, Vec<Window>)>) -> Vec<History> {
    tables.sort_by_key(|(it, _)| (it.name().to_owned(), it.definition.record.created_unix_millis));
    let mut histories = Vec::<History>::new();
    for (table, windows) in tables.into_iter().rev() {
        let successor = histories.last().filter(|next| next.table.name() == table.name());
        histories.push(History::new(table, &windows, successor.map(History::first_millis)));
    }
    histories.reverse();
    histories
}

impl History {
    /// `replaced_millis` is when another table took its name.
    fn new(table: ArchivedTable, windows: &[Window], replaced_millis: Option<u64>) -> History {
        let (record, settings) = (&table.definition.record, &table.definition.settings);
        let archived_millis = windows.last().map_or(0, |it| it.until_micros / 1000);
        // The feeds of a deleted table go on until the archive has caught up, which may be much later.
        let ends = [
            settings.history.deleted_unix_millis,
            table.deleted_micros.map(|it| it / 1000),
            replaced_millis,
        ];
        let end_millis = ends.into_iter().flatten().min().unwrap_or(u64::MAX);
        let needed_until = match settings.archive_disabled {
            true => 0,
            // It holds no other table back, although its last writes may never have arrived.
            false if record.status == TableStatus::Deleting => archived_millis.min(end_millis),
            false => {
                archived_millis.clamp(end_millis.saturating_sub(DELETION_DELAY_MILLIS), end_millis)
            }
        };
        let needed = record.created_unix_millis.saturating_sub(SKEW_MILLIS)..needed_until;
        // A table that was restored alone to its latest time records the window's last millisecond, but has later
        // writes too. Without that millisecond, it is never taken for part of a common restore.
        let whole =
            |it: &Window| it.from_micros.div_ceil(1000)..end_millis.min(it.until_micros / 1000);
        let windows = windows.iter().map(whole).filter(|it| !it.is_empty()).collect();
        History { table, needed, windows, end_millis, skipped: Vec::new() }
    }

    pub(super) fn created_millis(&self) -> u64 {
        self.table.definition.record.created_unix_millis
    }

    fn first_millis(&self) -> u64 {
        self.windows.iter().map(|it| it.start).fold(self.created_millis(), u64::min)
    }

    /// The last time at which the archive knows the cluster to have run.
    pub(super) fn last_millis(&self) -> u64 {
        self.windows.last().map_or(self.created_millis(), |it| it.end - 1)
    }

    pub(super) fn is_restorable(&self, millis: u64) -> bool {
        self.windows.iter().any(|it| it.contains(&millis))
    }

    pub(super) fn is_deleted(&self) -> bool {
        self.end_millis < u64::MAX || self.table.definition.record.status == TableStatus::Deleting
    }

    /// Whether a wrong clock had put the table's timestamps into the future at that time.
    pub(super) fn is_ahead(&self, millis: u64) -> bool {
        let has_it =
            |it: &Window| (it.from_micros / 1000..it.until_micros / 1000).contains(&millis);
        !self.is_deleted() && self.skipped.iter().any(has_it)
    }

    /// Whether the table rules that time out.
    pub(super) fn is_missing(&self, millis: u64) -> bool {
        self.needed.contains(&millis) && !self.is_restorable(millis)
    }
}

/// The latest time up to `limit_millis` at which some table is restorable, and none is missing.
pub(super) fn latest(tables: &[History], limit_millis: u64) -> Option<u64> {
    let ends =
        tables.iter().flat_map(|it| it.windows.iter().map(|it| it.end).chain([it.needed.start]));
    let mut times = Vec::from_iter(ends.map(|end| end.saturating_sub(1).min(limit_millis)));
    times.sort_unstable();
    times.dedup();
    times.into_iter().rfind(|time| {
        !tables.iter().any(|it| it.is_missing(*time))
            && tables.iter().any(|it| it.is_restorable(*time))
    })
}
