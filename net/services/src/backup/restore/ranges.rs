//! The restore of a large table. One node holds the restore job's lease and coordinates the work. All nodes load items,
//! in tasks that each cover one key range.
//!
//! 1. The coordinator stores the list of archive objects to restore from, so that every attempt reads the same objects.
//! 2. The coordinator chooses the key ranges, and tasks sort the archived writes into those ranges.
//! 3. One task for each range loads that range's items into the table.
//! 4. Further tasks read the count and digest of the items back from the table.
//! 5. If both match what was loaded, the coordinator opens the table to clients.

use std::pin::pin;
use std::time::Duration;

use forebay_archive::{Archive, Part, Totals, Work};
use forebay_core::key::KeyRef;
use forebay_core::planted::{self, Bug};
use forebay_core::table::split_evenly;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::RestoreCommand;
use futures_util::future::{Either, select, try_join};
use futures_util::stream;
use tokio::sync::mpsc;

use super::job::{Lease, Ranges, lost};
use super::load::{Batch, Loader, under_shared_lease};
use super::{Job, Occupant, compare, conclude, create_closed};
use crate::backup::tasks::{Coordinator, Task};
use crate::backup::{Access, Found, Result, Source, SystemClient, of_archive, of_job};

const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// The size of the largest restore that `forebay restore` takes over by itself when the nodes cannot begin it. One
/// process would need too long for a larger restore, so the operator must ask for that with `--here`.
const TAKEOVER_BYTES_MAX: u64 = 16 << 30;
/// How long transient errors may keep the nodes from beginning a restore before the `forebay restore` command does the
/// restore itself.
const TAKEOVER_PATIENCE: Duration = Duration::from_secs(180);

/// Coordinates the nodes' loading and verification of the closed table `name`, and opens the table.
pub(super) async fn coordinate(
    lease: Lease<'_>,
    name: &str,
    coordinator: &Coordinator,
    work: &Work,
) -> Result<()> {
    let (table, source) = ((name.to_owned(), lease.table), lease.job.borrow().source.clone());
    let update = |change: &dyn Fn(&mut Ranges)| {
        let job = &mut *lease.job.borrow_mut();
        change(job.by_ranges.get_or_insert_default());
    };
    let sum = |all: Vec<Totals>| all.into_iter().fold(Totals::default(), |sum, it| sum + it);
    update(&|it| it.error = None);
    lease.share().await?;
    let restore = async {
        let recipe = source.pinned(work).await?;
        let mut parts =
            work.divide(std::slice::from_ref(&recipe), 0.0..0.1).await.map_err(of_job)?.remove(0);
        if planted::has(Bug::OpenAfterOneRange) {
            parts.truncate(1);
        }
        let hashes = split_evenly(parts.len() as u64).into_iter();
        let loads = parts.into_iter().map(|part| Task::Load { table: table.clone(), part });
        let results = work.map::<(Totals, Totals)>(&Vec::from_iter(loads), 0.1..0.9).await;
        let (loaded, of_snapshot) = results.map_err(of_job)?.into_iter().unzip();
        recipe.check_snapshot(sum(of_snapshot)).map_err(of_job)?;
        let loaded = sum(loaded);
        lease.unshare();
        // The digest tasks store their results in the archive, which a clone of this cluster may use too. So the tasks
        // carry a random id, which is stored in the job. A clone that was made before the id was stored chooses another
        // id, and therefore cannot mistake the original cluster's digests for its own.
        let known = lease.job.borrow().by_ranges.as_ref().and_then(|it| it.check);
        let check = known.unwrap_or_else(|| work.archive.runtime().random());
        update(&|it| (it.check, it.items) = (Some(check), Some(loaded.items)));
        let digests = hashes.map(|hashes| Task::Digest { table: table.clone(), hashes, check });
        let read = sum(work.map(&Vec::from_iter(digests), 0.9..1.0).await.map_err(of_job)?);
        if let Err(error) = compare((read.items, read.digest), loaded) {
            return work.restart().await.map_err(of_job).and(Err(error));
        }
        Ok(())
    };
    let show = async {
        loop {
            update(&|it| it.permille = it.permille.max((coordinator.share_done() * 1e3) as u64));
            work.archive.runtime().sleep(WATCH_INTERVAL).await;
        }
    };
    let both = async {
        let (Either::Left((result, _)) | Either::Right((result, _))) =
            select(Box::pin(restore), pin!(show)).await;
        if result.as_ref().is_err_and(|it: &BackupError| it.fault == BackupFault::Corrupt) {
            let _ = work.forget_recipes().await;
        }
        result
    };
    conclude(&lease, Box::pin(both)).await?;
    lease.open().await
}

/// Loads one key range into the table with this name and id. Returns two `Totals` (count, size and digest). The first
/// describes the loaded items. The second describes the range's items in the archive's snapshot, before later writes
/// were applied to them; the caller uses it to verify the snapshot.
pub(crate) async fn load(
    archive: &Archive,
    cluster: &SystemClient,
    (name, id): &(String, u64),
    part: &Part,
) -> Result<(Totals, Totals)> {
    let mut items = part.items(archive).await.map_err(of_job)?;
    let (sender, mut receiver) = mpsc::channel(1);
    let feed = async move {
        let mut batch = Batch::default();
        while let Some(chunk) = items.next_batch().await.map_err(of_job)? {
            for (key, item) in chunk.iter() {
                if let Some(full) = batch.add(KeyRef::trusted(key), item) {
                    let _ = sender.send(Ok(full)).await;
                }
            }
        }
        let _ = sender.send(Ok(batch)).await;
        Ok((items.totals(), items.snapshot_totals()))
    };
    let batches = stream::poll_fn(|context| receiver.poll_recv(context));
    let store =
        under_shared_lease(cluster, name, *id, async |loader| loader.load(batches, |_| {}).await);
    Ok(try_join(feed, store).await?.0)
}

/// Reads the count and digest of the items whose key hashes are in the inclusive range `hashes`, from the table that is
/// being restored.
pub(crate) async fn digest(
    cluster: &SystemClient,
    (name, id): &(String, u64),
    hashes: (u64, u64),
) -> Result<Totals> {
    let lease = Lease::borrow(cluster, name, *id).await?;
    let (items, digest) = Loader::new(cluster, &lease).await?.read_digest(hashes, |_| {}).await?;
    Ok(Totals { items, digest, bytes: 0 })
}

/// The result of [`delegate`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delegated {
    /// The nodes do not restore the table, because it is small or they cannot read its archive. The caller must restore
    /// it.
    Declined,
    /// The nodes have restored the table, and it is open to clients. The field is the number of items. It is None if
    /// the caller did not see the job's status in the last seconds of the restore, because that status is deleted with
    /// the job.
    Restored(Option<u64>),
}

/// Has the cluster's nodes restore a large source to the table `name`, or resume such a restore, and waits for the
/// result. `found` has the source table's definition, and is needed only if the new table must still be created. `show`
/// is called with the progress in thousandths. `note` is called with messages for the operator, such as errors that do
/// not end the wait.
pub async fn delegate(
    cluster: &SystemClient,
    access: &Access,
    name: &str,
    (source, found): (&Source, Option<&Found>),
    show: impl FnMut(u64),
    note: impl Fn(&str),
) -> Result<Delegated> {
    let estimate = async || {
        source.recipe(&access.open()?).await.map(|it| it.estimated_bytes()).map_err(of_archive)
    };
    let bytes = match (cluster.occupant(name).await?, found) {
        (Occupant::Unfinished(job), _) if job.source == *source && job.by_ranges.is_some() => {
            estimate().await.unwrap_or(u64::MAX)
        }
        (Occupant::None, Some(found)) => {
            let estimated_bytes = estimate().await?;
            if !cluster.restores_by_ranges(estimated_bytes) {
                return Ok(Delegated::Declined);
            }
            if !cluster.reaches(access).await? {
                note(&format!(
                    "no node uses this archive with its keys, so this command restores {name}"
                ));
                return Ok(Delegated::Declined);
            }
            match create_closed(cluster, Found { estimated_bytes, ..found.clone() }, name, true)
                .await
            {
                // The table may exist because this very request was sent again after a lost response. `watch` checks
                // that the table's job has the same source.
                Err(error) if error.fault == BackupFault::TableExists => {}
                created => created?,
            }
            estimated_bytes
        }
        _ => return Ok(Delegated::Declined),
    };
    watch(cluster, name, (source, bytes), show, note).await
}

/// Waits until the nodes have restored `source`, whose estimated size is `bytes`. If the nodes cannot begin and the
/// source is small enough, takes the job away from them and returns `Delegated::Declined`.
pub(crate) async fn watch(
    cluster: &SystemClient,
    name: &str,
    (source, bytes): (&Source, u64),
    mut show: impl FnMut(u64),
    note: impl Fn(&str),
) -> Result<Delegated> {
    let (mut watched, mut items, mut noted, mut failing) = (None, None, None, None);
    let began = cluster.runtime().elapsed();
    loop {
        let mut state = cluster.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
        let stored = state
            .jobs
            .pop()
            .filter(|it| watched.is_none_or(|table| table == it.table))
            .ok_or_else(lost)?;
        if stored.job.is_none() && watched.is_some() {
            return Ok(Delegated::Restored(items));
        }
        let mut job = Job::of(&stored).filter(|it| it.source == *source).ok_or_else(lost)?;
        let ranges = job.by_ranges.as_mut().ok_or_else(lost)?;
        items = ranges.items;
        let permille = ranges.permille;
        show(permille);
        let (mut error, now) = (ranges.error.take(), cluster.runtime().elapsed());
        if error.is_none() && watched.is_some() && job.is_neglected(state.unix_millis, now - began)
        {
            let words = "no node runs it; see `forebay jobs` and `forebay archive status`";
            error = Some(BackupError::new(BackupFault::Unavailable, words));
        }
        match error {
            // This error was stored before the wait began, and the operator may have removed its cause since. Clear the
            // error, so that the nodes try again.
            Some(_) if watched.is_none() => {
                job.failure = None;
                let job = Some(job.to_json());
                cluster
                    .ask(RestoreCommand::Store {
                        table: stored.table,
                        revision: stored.revision,
                        job,
                    })
                    .await?;
            }
            Some(error) if matches!(error.fault, BackupFault::Corrupt | BackupFault::DiskFull) => {
                return Err(error);
            }
            Some(mut error) => {
                let is_lasting = error.fault != BackupFault::Unavailable;
                // `failing` has the times of the first and the last error of the current series.
                let since = failing
                    .filter(|(_, last)| now < *last + TAKEOVER_PATIENCE)
                    .map_or(now, |it: (Duration, Duration)| it.0);
                failing = Some((since, now));
                let is_overdue = now > since + TAKEOVER_PATIENCE;
                // The nodes have made no progress. They may lack the permissions, the encryption keys or the space that
                // they need in the object store, so the command does the restore itself.
                if permille == 0 && bytes <= TAKEOVER_BYTES_MAX && (is_lasting || is_overdue) {
                    note(&format!(
                        "the nodes cannot restore {name}, so this command does: {error}"
                    ));
                    break;
                }
                if permille == 0 {
                    error.message += "; with --here, this command does the work alone";
                }
                if is_lasting {
                    return Err(error);
                }
                if noted.replace(error.clone()).as_ref() != Some(&error) {
                    note(&format!("the restore of {name} waits for the nodes: {error}"));
                }
            }
            None => watched = Some(stored.table),
        }
        cluster.runtime().sleep(WATCH_INTERVAL).await;
    }
    withdraw(cluster, name, source).await.map(|()| Delegated::Declined)
}

/// Marks an unfinished restore so that the nodes no longer run it. Only the `forebay restore` command can then complete
/// it.
pub async fn withdraw(cluster: &SystemClient, name: &str, source: &Source) -> Result<()> {
    let mut lease = Lease::take(cluster, name, source).await?;
    let job = lease.job.get_mut();
    (job.is_for_nodes, job.by_ranges) = (false, None);
    lease.renew().await
}
