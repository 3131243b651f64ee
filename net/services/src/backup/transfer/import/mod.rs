//! Coordinates an import, which loads a closed table under the lease of the table's job, as a restore does.
//!
//! ```text
//!   objects ─► Sort tasks ─► a folder for each key range, in the archive ─► Load tasks ─► Count tasks ─► open
//! ```
//!
//! The job's source has no name, and the import's id in place of a backup's. The outcome is stored before the table
//! opens, so a kill in between loses nothing.
//!
//! | module | job |
//! |---|---|
//! | `tasks` | what the nodes do |
//! | `objects`, `parse`, `sort` | lists and downloads the objects; reads them as items; sorts those |

mod objects;
mod parse;
mod sort;
mod tasks;

use std::pin::pin;

use forebay_archive::{ALL_HASHES, ArchivedTable, Definition, Error, TableKey};
use forebay_core::plural::counted;
use forebay_core::table::{TableStatus, split_evenly};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::transfer::{CANCELLED, Direction, Outcome, Transfer};
use futures_util::future::{Either, select};

use super::records::{Transfers, record_of};
use super::{Attempt, buckets};
use crate::backup::restore::create_closed;
use crate::backup::restore::job::Lease;
use crate::backup::restore::load::Loader;
use crate::backup::tasks::{Task, failure};
use crate::backup::{Found, Result, Source, of_archive, of_job};
use crate::scheduler::JobKind;
use objects::Object;
pub(super) use objects::{OBJECTS_MAX, estimate, inspect};
pub(crate) use tasks::ImportTask;
use tasks::{Action, Reader};

/// Each sorting task has items for each range, so their number grows only with the root of the size.
const RANGES_MAX: u64 = 2048;
/// A request costs about as much as so many bytes.
const OBJECT_BYTES_MIN: u64 = 16 << 10;

impl Transfers {
    fn import_source(&self, import: &Transfer) -> Source {
        Source {
            name: String::new(),
            key: TableKey { cluster: self.cluster_id, id: 0 },
            time_micros: import.begun_unix_millis * 1000,
            backup: Some(import.id.clone()),
        }
    }

    /// The record comes first, so that no closed table is left without one.
    pub(super) async fn begin_import(
        &self,
        import: Transfer,
        mut definition: Definition,
        estimated_bytes: u64,
    ) -> Result<Transfer> {
        if self.cluster.definition(&import.table).await?.is_some() {
            let message = format!("table already exists: {}", import.table);
            return Err(BackupError::new(BackupFault::TableExists, message));
        }
        self.records.begin(&import.id, &import).await.map_err(of_archive)?;
        definition.record.hash_seed =
            std::array::from_fn(|_| self.cluster.runtime().random() as u8);
        let table = ArchivedTable::new(self.cluster_id, definition);
        let found = Found { source: self.import_source(&import), table, estimated_bytes };
        create_closed(&self.cluster, found, &import.table, false).await?;
        self.with_table(import).await
    }

    /// The table that the import has created, unless it was deleted.
    async fn imported_table(&self, import: &Transfer) -> Result<Option<Definition>> {
        let is_own = |it: &Definition| {
            it.settings.restore.as_ref().is_some_and(|it| it.backup.as_ref() == Some(&import.id))
        };
        Ok(self
            .cluster
            .definition(&import.table)
            .await?
            .filter(|it| is_own(it) && it.record.status != TableStatus::Deleting))
    }

    pub(super) async fn with_table(&self, import: Transfer) -> Result<Transfer> {
        Ok(Transfer {
            record: self.imported_table(&import).await?.map(record_of).unwrap_or_default(),
            ..import
        })
    }
}

/// Loads and opens the table, and returns the import with its outcome.
pub(super) async fn run(attempt: &Attempt<'_>) -> Result<Transfer> {
    let (all, mut import) = (attempt.all, attempt.transfer.clone());
    let Some(table) = all.imported_table(&import).await?.filter(|it| it.settings.is_restoring())
    else {
        let words = "the new table was deleted, or could not be created";
        import.outcome.failure = Some((CANCELLED.to_owned(), words.to_owned()));
        return Ok(all
            .records
            .steps(&import.id)
            .await
            .map_err(of_archive)?
            .pop()
            .unwrap_or(import));
    };
    let plan = plan(attempt).await;
    let lease = Lease::take(&all.cluster, &import.table, &all.import_source(&import)).await?;
    if plan.as_ref().is_ok_and(|(ranges, _)| *ranges > 1) {
        lease.share().await?;
    }
    let work = async {
        let outcome = attempt.without_stall(load(attempt, &lease, &table, plan)).await?;
        let loaded = Transfer { record: record_of(table.clone()), outcome, ..import };
        all.records.add_step(&loaded.id, "loaded", &loaded).await.map_err(of_archive)?;
        Ok::<_, BackupError>(loaded)
    };
    let loaded = match select(pin!(work), pin!(lease.keep())).await {
        Either::Left((loaded, _)) => loaded?,
        Either::Right((error, _)) => return Err(error),
    };
    lease.open().await.map(|()| loaded)
}

/// The number of key ranges, and the objects of each sorting task.
type Plan = (usize, Vec<Vec<Object>>);

async fn plan(Attempt { buckets, transfer, work, .. }: &Attempt<'_>) -> Result<Plan> {
    let request = &transfer.request;
    let compute = async {
        let (bucket, mut objects) =
            (buckets::open_for_task(buckets, Direction::Import, request)?, Vec::new());
        objects::list(&bucket, request, &mut objects).await?;
        let weight = |it: &Object| objects::item_bytes(request, it).max(OBJECT_BYTES_MIN);
        Ok(divide(objects, weight, work.archive.limits.small_bytes()))
    };
    let compute = async {
        compute.await.map_err(failure).map_err(|(fault, why, cause)| Error::Task(fault, why, cause))
    };
    work.remember("objects", compute).await.map_err(of_job)
}

/// Less than `small_bytes` make one range.
fn divide(objects: Vec<Object>, weight: impl Fn(&Object) -> u64, small_bytes: u64) -> Plan {
    let total: u64 = objects.iter().map(&weight).sum();
    let ranges = (4 * total / small_bytes).isqrt().clamp(1, RANGES_MAX);
    let (mut groups, mut passed) = (vec![Vec::new(); ranges as usize], 0);
    for object in objects {
        let group = &mut groups[(passed / total.div_ceil(ranges)) as usize];
        passed += weight(&object);
        group.push(object);
    }
    groups.retain(|group| !group.is_empty());
    (ranges as usize, groups)
}

/// When it succeeds, no load can take effect any more. An error that cannot pass is part of the outcome.
async fn load(
    attempt: &Attempt<'_>,
    lease: &Lease<'_>,
    table: &Definition,
    plan: Result<Plan>,
) -> Result<Outcome> {
    let Attempt { all, buckets, transfer: import, .. } = *attempt;
    let loader = Loader::new(&all.cluster, lease).await?;
    let loaded = match plan {
        Ok((1, groups)) => {
            let job = &all.cluster.job(JobKind::Import, &import.table, &import.id);
            let reader = Reader {
                cluster: &all.cluster,
                buckets,
                job,
                table,
                request: &import.request,
                progress: &attempt.progress,
            };
            job.step(
                reader.read(&groups.concat(), async |sorted| tasks::load(&loader, sorted).await),
            )
            .await
            .map(|it| (it.0, None))
        }
        Ok(plan) => {
            let loaded = load_on_all_nodes(attempt, lease.table, plan).await;
            lease.unshare();
            loaded.map(|(outcome, items)| (outcome, Some(items)))
        }
        Err(error) => Err(error),
    };
    let (mut outcome, items) = match all.cluster.unless_reported(loaded).await {
        Err(BackupError {
            fault: fault @ (BackupFault::Invalid | BackupFault::Corrupt),
            message,
            ..
        }) => {
            // Also this node's loads may still be in flight.
            lease.unshare();
            let why = format!("{message}; table {} is incomplete", import.table);
            (Outcome { failure: Some((format!("{fault:?}"), why)), ..Outcome::default() }, None)
        }
        loaded => loaded?,
    };
    lease.outlast_doubts().await;
    outcome.items = match items {
        Some(items) => items,
        None => loader.read_digest(ALL_HASHES, |_| {}).await?.0,
    };
    if let Some(listed) = import.request.exported_items.filter(|it| *it != outcome.read_items) {
        let why = format!(
            "the files have {}, but the manifest counts {listed}",
            counted(outcome.read_items, "item")
        );
        outcome.failure.get_or_insert(("Corrupt".to_owned(), why));
    }
    Ok(outcome)
}

/// Returns what was parsed, and the number of the table's items.
async fn load_on_all_nodes(
    Attempt { transfer, work, progress, .. }: &Attempt<'_>,
    table: u64,
    (ranges, groups): Plan,
) -> Result<(Outcome, u64)> {
    let task = |action| {
        Task::Import(
            ImportTask {
                name: transfer.table.clone(),
                table,
                request: transfer.request.clone(),
                action,
            }
            .into(),
        )
    };
    let shuffle = work.shuffle(ranges);
    let sorts =
        Vec::from_iter(groups.into_iter().map(|it| task(Action::Sort(it, shuffle.clone()))));
    let show = |parsed: Outcome| progress.send_modify(|it| add_counts(it, &parsed));
    let parsed = work.fill(&shuffle, &sorts, 0.0..0.4, show).await.map_err(of_job)?;
    let mut outcome = Outcome::default();
    parsed.iter().for_each(|it| add_counts(&mut outcome, it));
    progress.send_replace(outcome.clone());
    let loads = Vec::from_iter(shuffle.ranges().map(Action::Load).map(task));
    work.map::<()>(&loads, 0.4..0.95).await.map_err(of_job)?;
    let counts =
        Vec::from_iter(split_evenly(ranges as u64).into_iter().map(Action::Count).map(task));
    let items = work.map::<u64>(&counts, 0.95..1.0).await.map_err(of_job)?.iter().sum();
    Ok((Outcome { failure: parsed.into_iter().find_map(|it| it.failure), ..outcome }, items))
}

fn add_counts(sum: &mut Outcome, parsed: &Outcome) {
    sum.read_items += parsed.read_items;
    sum.errors += parsed.errors;
    sum.bytes += parsed.bytes;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_objects_of_ten_terabytes_make_even_tasks_and_one_large_object_many_ranges() {
        let plan = |count: usize, bytes: u64| {
            divide(vec![(String::new(), bytes); count], |it| it.1, 16 << 20)
        };
        let (ranges, groups) = plan(160_000, 64 << 20);
        assert!(ranges == 1600 && groups.len() == 1600 && groups.iter().all(|it| it.len() == 100));
        assert_eq!(
            [plan(1, 1 << 30), plan(15, 1 << 20)].map(|it| (it.0, it.1.len())),
            [(16, 1), (1, 1)]
        );
    }
}
