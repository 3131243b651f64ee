//! The steps of a restore. [`create_closed`] creates the new table, closed to clients, and stores the restore's job in
//! the table's settings. Any process may then [`complete`] the job.
//!
//! ```text
//!   archive ─► Feeder's thread ─► batches in key order ─► Loader ─► closed table ─► digest compared ─► opened
//!                                                           └─ progress ─► Lease ─► the table's settings
//! ```
//!
//! The new table gets partitions for its size, which is estimated from the snapshot or the later log, so many
//! overwrites give more partitions. The load ignores the table's capacity. The table opens up to seven seconds after
//! its verification, so that no delayed load reaches it.
//!
//! | module | job |
//! |---|---|
//! | `runner` | on every node: runs the jobs that are meant for the nodes, not for the `forebay restore` command |
//! | `ranges` | divides a large restore into key ranges, which all nodes load in parallel |
//! | `job`, `load` | a restore's stored progress and lease; the requests that write and verify the new table |
//! | `all`, `common_time` | restores all tables of a cluster; chooses the one point in time to restore them to |

mod all;
mod common_time;
pub(super) mod job;
pub(super) mod load;
pub(crate) mod ranges;
mod runner;

use std::pin::pin;
use std::task::Poll;

use forebay_archive::{ALL_HASHES, Archive, Definition, Totals};
use forebay_core::digest::Digest;
use forebay_core::key::KeyRef;
use forebay_core::plural::counted;
use forebay_core::table::{Restore, TableRecord, TableSettings};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::RestoreCommand;
use futures_util::future::{Either, FutureExt as _, LocalBoxFuture, Shared, select};
use futures_util::{Stream, StreamExt as _, stream};
use tokio::sync::{mpsc, oneshot};

use super::{Access, Found, Result, Source, SystemClient, of_job, on_thread};
use job::Lease;
use load::{Batch, Loader};

pub(super) use all::taken;
pub use all::{Plan, Planned, Selection, When};
pub use job::{Job, Occupant, Prefix};
pub use ranges::{Delegated, delegate, withdraw};
pub use runner::{run_restores, serve_restores};

/// The most batches of items that may wait in the channel between the `Feeder` and the `Loader`.
const QUEUED_BATCHES: usize = 32;

/// The current step of a restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The restore writes the items.
    Loading,
    /// The nodes read the loaded items back, so that their digest can be compared with the source's.
    Verifying,
}

/// Creates the table `name`, closed to clients, with the definition of the table that is being restored. The TTL
/// setting is left out, because TTL could delete the restored items. The table is archived like any new one, even if
/// its source is excluded from the archive. `is_for_nodes` says whether the cluster's nodes run the restore's job,
/// rather than the `forebay restore` command.
pub async fn create_closed(
    cluster: &SystemClient,
    found: Found,
    name: &str,
    is_for_nodes: bool,
) -> Result<()> {
    let Found { source, table, estimated_bytes: bytes } = found;
    let Definition { record, mut settings } = table.definition;
    settings.features.ttl_attribute = None;
    settings.archive_disabled = false;
    settings.history.deleted_unix_millis = None;
    settings.history.is_recovery_unrequested = true;
    settings.extended.iter_mut().for_each(|it| it.recovery_days = None);
    let by_ranges = is_for_nodes && cluster.restores_by_ranges(bytes);
    let restore = Restore {
        source_table: source.name.clone(),
        backup: source.backup.clone(),
        unix_millis: source.time_micros / 1000,
        job: Some(Job::new(source.clone(), is_for_nodes, by_ranges).to_json()),
    };
    let settings = TableSettings { revision: 0, restore: Some(restore), ..settings };
    let table = settings.add_to(TableRecord { name: name.to_owned(), ..record }.to_item());
    let table = table.to_bytes().expect("the source's item held the same");
    match cluster.describe(RestoreCommand::Create { table, bytes }).await {
        // The table may exist because this very request was sent again after a lost response. That counts as success if
        // the table's job has the same source.
        Err(error) if error.fault == BackupFault::TableExists && !is_for_nodes => {
            match cluster.occupant(name).await? {
                Occupant::Unfinished(job) if job.source == source => Ok(()),
                _ => Err(error),
            }
        }
        created => created.map(drop),
    }
}

/// The receiving end for the items of a restore's source. A [`Feeder`] rebuilds the items from the archive, and sends
/// them in batches.
pub struct Reader {
    /// The count, size and digest of all items.
    pub totals: Totals,
    /// Tells the feeder which items are already loaded, so that it skips them.
    start: oneshot::Sender<Prefix>,
    batches: mpsc::Receiver<Batch>,
    feeding: Shared<LocalBoxFuture<'static, Result<()>>>,
}

/// The sending end of a [`Reader`]. The feeder rebuilds the source's items from the archive. It sorts for a long time
/// without yielding, so it must not run on the thread that renews the restore's lease.
pub struct Feeder {
    prepared: oneshot::Sender<Totals>,
    started: oneshot::Receiver<Prefix>,
    batches: mpsc::Sender<Batch>,
}

impl Feeder {
    /// Rebuilds the source's items from the archive, and sends them to the `Reader`. `show` is called with the number
    /// of bytes downloaded so far, as in [`Source::replay`].
    pub async fn run(self, archive: Archive, source: Source, show: impl FnMut(u64)) -> Result<()> {
        let replay = source.replay(&archive, show).await?;
        let _ = self.prepared.send(replay.totals());
        let Ok(loaded) = self.started.await else { return Ok(()) };
        let mut items = replay.items(Some(&loaded.last_key)).await.map_err(of_job)?;
        let mut batch = Batch::after(loaded);
        while let Some(items) = items.next_batch().await.map_err(of_job)? {
            for (key, item) in items.iter() {
                if let Some(full) = batch.add(KeyRef::trusted(key), item) {
                    // A send fails only if the reader was dropped, and then this feeder is about to be cancelled too.
                    let _ = self.batches.send(full).await;
                }
            }
        }
        let _ = self.batches.send(batch).await;
        Ok(())
    }
}

impl Reader {
    /// Starts rebuilding the items of `source` from the archive, on a new thread. Returns the reader once the count,
    /// size and digest of all items are known.
    pub async fn open(
        access: &Access,
        source: Source,
        show: impl FnMut(u64) + Send + 'static,
    ) -> Result<Reader> {
        Reader::prepare(|feeder| {
            on_thread(access, async move |archive| feeder.run(archive, source, show).await)
        })
        .await
    }

    /// Creates a `Feeder` and passes it to `run`, which must call [`Feeder::run`] and may do so on any thread. Returns
    /// the matching reader once the count, size and digest of all items are known.
    pub async fn prepare<F: Future<Output = Result<()>> + 'static>(
        run: impl FnOnce(Feeder) -> F,
    ) -> Result<Reader> {
        let ((prepared, totals), (start, started)) = (oneshot::channel(), oneshot::channel());
        let (sender, batches) = mpsc::channel(QUEUED_BATCHES);
        let feeder = Feeder { prepared, started, batches: sender };
        let feeding = run(feeder).boxed_local().shared();
        match select(totals, feeding.clone()).await {
            Either::Left((Ok(totals), _)) => Ok(Reader { totals, start, batches, feeding }),
            _ => Err(feeding.await.expect_err("only an error ends it before the totals")),
        }
    }

    /// Returns a stream of the batches of items that follow the already `loaded` ones. If the feeder fails, its error
    /// is the stream's last element.
    fn into_batches(self, loaded: Prefix) -> impl Stream<Item = Result<Batch>> {
        let Reader { start, mut batches, feeding, .. } = self;
        let _ = start.send(loaded);
        let end = stream::once(feeding.clone()).filter_map(async |ended| ended.err().map(Err));
        let mut feeding = feeding.fuse();
        let batches = stream::poll_fn(move |context| {
            let _: Poll<_> = feeding.poll_unpin(context);
            batches.poll_recv(context)
        });
        batches.map(Ok).chain(end)
    }
}

/// Completes the restore to the closed table `name`: takes the job's lease, loads the missing items, verifies the
/// table, and opens it to clients. The lease is already renewed while the future `reader` is awaited. `show` is called
/// with the current step and the number of items that the step has processed.
pub async fn complete(
    cluster: &SystemClient,
    name: &str,
    source: &Source,
    reader: impl Future<Output = Result<Reader>>,
    show: impl Fn(Step, u64),
) -> Result<()> {
    complete_under(Lease::take(cluster, name, source).await?, cluster, reader, show).await
}

async fn complete_under(
    lease: Lease<'_>,
    cluster: &SystemClient,
    reader: impl Future<Output = Result<Reader>>,
    show: impl Fn(Step, u64),
) -> Result<()> {
    let work = async {
        let reader = reader.await?;
        let (totals, loaded) = (reader.totals, lease.job.borrow().loaded.clone());
        let loader = Loader::new(cluster, &lease).await?;
        loader.load(reader.into_batches(loaded), |items| show(Step::Loading, items)).await?;
        let read = loader.read_digest(ALL_HASHES, |items| show(Step::Verifying, items)).await?;
        // If the table's digest differs from the source's, reset the progress, so that the next attempt loads every
        // item again.
        compare(read, totals).inspect_err(|_| lease.job.borrow_mut().loaded = Prefix::default())
    };
    conclude(&lease, work).await?;
    lease.open().await
}

fn compare((items, digest): (u64, Digest), archived: Totals) -> Result<()> {
    if (items, digest) == (archived.items, archived.digest) {
        return Ok(());
    }
    let message = format!(
        "the new table has {} with digest {digest}, but the archive has {} with digest {}",
        counted(items, "item"),
        archived.items,
        archived.digest
    );
    Err(BackupError::new(BackupFault::Corrupt, message))
}

/// Runs `work`, which loads and verifies the table. A load request whose outcome is unknown can still take effect until
/// its deadline, so this function then waits until all such deadlines have passed. The job's lease is renewed
/// throughout. If `work` fails, the failure is recorded in the stored job.
async fn conclude(lease: &Lease<'_>, work: impl Future<Output = Result<()>>) -> Result<()> {
    let work = async {
        lease.cluster.unless_reported(work.await).await?;
        lease.outlast_doubts().await;
        Result::Ok(())
    };
    let error = match select(pin!(work), pin!(lease.keep())).await {
        Either::Left((Ok(()), _)) => return Ok(()),
        Either::Left((Err(error), _)) => error,
        Either::Right((error, _)) => return Err(error),
    };
    let (mut job, message) =
        (lease.job.borrow().clone(), String::from_iter(error.message.chars().take(1000)));
    if let Some(ranges) = &mut job.by_ranges {
        ranges.error = Some(BackupError::new(error.fault, &message));
    }
    let may_pass = matches!(error.fault, BackupFault::Unavailable | BackupFault::DiskFull);
    job.failure = (!may_pass).then_some(message);
    if lease.job.replace(job.clone()) != job {
        // Store the failure. An error here is harmless: the next attempt of the restore then merely fails in the same
        // way.
        let _ = lease.renew().await;
    }
    Err(error)
}
