//! The job of a restore, and the lease under which one process (the *runner*) executes it. The job is stored in the
//! settings of the new table. That table is *closed* to clients until the restore ends.
//!
//! The runner renews its lease each time that it stores its progress. A *load* is a request that writes restored items
//! into the table. Each load carries the lease's end as its deadline, and shards reject the load after that time. A
//! table is opened to clients only when all leases under which loads may still be in flight have ended, so no load can
//! overwrite a client's write. The runner does not wait for a lease whose end a wrong clock has put far into the
//! future. That is safe because an open table rejects a load whose deadline is so far ahead.
//!
//! The runner of a large job may *share* its lease with the tasks that load the job's key ranges on all nodes. The
//! tasks read the lease's end from the stored job, and use it as the deadline of their loads. Waiting for the lease to
//! end therefore also ensures that no task's load is in flight when the table opens (**Rule (restore ranges)**).

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use forebay_archive::Definition;
use forebay_core::table::Restore;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{LEASE_AHEAD_MILLIS_MAX, RestoreCommand, StoredJob};
use serde::{Deserialize, Serialize};

use crate::backup::{Result, Source, SystemClient};
use crate::runtime::Request;

const LEASE_MILLIS: u64 = 6_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A safety margin for the difference between the nodes' wall clocks.
const CLOCK_MARGIN_MILLIS: u64 = 1_000;
/// How long a restore waits when its target's name belongs to a table that is still being created or deleted.
const NAME_PATIENCE: Duration = Duration::from_secs(10);
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a job may be without a lease before the `forebay restore` command that waits for it reports that no node
/// runs it.
const NEGLECT_MILLIS: u64 = 30_000;

/// A restore's progress, as a prefix of the table's items in key order: all items up to and including `last_key`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// The key of the last item in the prefix. Empty if the prefix has no items.
    pub last_key: Vec<u8>,
    /// The number of items.
    pub items: u64,
}

/// A restore job, as the table's settings store it. Later releases must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The table and the time, or the backup, to restore.
    pub source: Source,
    /// Whether the cluster's nodes run the job. If true, any node may take the job while no process holds the job's
    /// lease. If false, only the `forebay restore` command runs the job.
    pub is_for_nodes: bool,
    /// The job's progress: the last key and the number of the items that are known to be loaded into the new table.
    /// Items are loaded in key order.
    pub loaded: Prefix,
    /// The error of the job's last attempt, if another attempt would fail in the same way. The nodes do not retry a job
    /// that has such an error.
    pub failure: Option<String>,
    /// A random id of the process that currently runs the job. Each takeover of the job chooses a new id.
    runner: u64,
    lease_until_unix_millis: u64,
    /// Whether the tasks of a large restore, which run on all nodes, may load items under this job's lease.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_shared: bool,
    /// The status of a large restore that is divided by key ranges among all nodes. None if one process loads all
    /// items.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) by_ranges: Option<Box<Ranges>>,
}

/// The status of a restore that is divided by key ranges among all nodes. The `forebay restore` command reads this
/// status while it waits. The progress from which the restore resumes is not stored here, but in the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ranges {
    pub(super) permille: u64,
    /// The number of items, once all are loaded.
    pub(super) items: Option<u64>,
    /// A random id for the verification that follows the load, in which tasks read the new table back and hash its
    /// items. Each of those tasks carries this id. None until the verification begins.
    pub(super) check: Option<u64>,
    /// The error that ended the last attempt of the restore. The next attempt clears it.
    pub(super) error: Option<BackupError>,
}

impl Job {
    pub(crate) fn new(source: Source, is_for_nodes: bool, by_ranges: bool) -> Job {
        let (loaded, failure, runner, lease_until_unix_millis, is_shared) = Default::default();
        let by_ranges = by_ranges.then(Box::default);
        Job {
            source,
            is_for_nodes,
            loaded,
            failure,
            runner,
            lease_until_unix_millis,
            is_shared,
            by_ranges,
        }
    }

    /// Whether no process has run the job for `NEGLECT_MILLIS`. `unix_millis` is the current time, and `watched` is how
    /// long the caller has observed the job. A new job has never had a lease, so its lease seems to have ended long
    /// ago. To keep such a job from counting as neglected at once, `watched` must also exceed `NEGLECT_MILLIS`.
    pub(super) fn is_neglected(&self, unix_millis: u64, watched: Duration) -> bool {
        self.lease_until_unix_millis + NEGLECT_MILLIS < unix_millis
            && watched > Duration::from_millis(NEGLECT_MILLIS)
    }

    /// Decodes a stored job. None if the table is open, or if the job is from a later release.
    pub fn of(stored: &StoredJob) -> Option<Job> {
        serde_json::from_str(stored.job.as_ref()?).ok()
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain data serializes")
    }

    /// Whether a node should take the job: it is meant for the nodes, has not failed permanently, and is not leased.
    /// `unix_millis` is the current time on the clock of the system group's leader.
    pub fn waits_for_a_node(&self, unix_millis: u64) -> bool {
        let is_free = has_ended(self.lease_until_unix_millis, unix_millis);
        self.is_for_nodes && self.failure.is_none() && is_free
    }
}

fn has_ended(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis < now_unix_millis || is_far_ahead(until_unix_millis, now_unix_millis)
}

/// Whether a lease's end is implausibly far in the future, as when a wrong clock has set it. A restore need not wait
/// for such a lease to end before it opens the table to clients. The load requests under that lease have its end as
/// their deadline, and an open table rejects a load whose deadline is more than `LEASE_AHEAD_MILLIS_MAX` ahead. This
/// function requires twice that distance, so the table keeps rejecting those loads for longer than any request stays in
/// flight.
fn is_far_ahead(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis > now_unix_millis + 2 * LEASE_AHEAD_MILLIS_MAX
}

/// Returns the time until which loads may still take effect, if they were sent under a lease that ends at
/// `until_unix_millis` or earlier. That is normally the lease's end. If the end is implausibly far in the future, it is
/// one lease duration from now.
fn awaited_end(until_unix_millis: u64, now_unix_millis: u64) -> u64 {
    match is_far_ahead(until_unix_millis, now_unix_millis) {
        true => now_unix_millis + LEASE_MILLIS,
        false => until_unix_millis,
    }
}

/// The kind of table, if any, that already has the name that a restore wants to give its new table.
#[derive(Debug)]
pub enum Occupant {
    /// The name is free.
    None,
    /// The name belongs to a table whose restore is unfinished, and which is still closed to clients.
    Unfinished(Job),
    /// The name belongs to a table whose restore is complete.
    Restored(Restore),
    /// The name belongs to any other table.
    Other,
}

impl SystemClient {
    /// Finds out which kind of table, if any, has this name. If that table is being created or deleted, waits up to
    /// `NAME_PATIENCE` for that to end.
    pub async fn occupant(&self, name: &str) -> Result<Occupant> {
        let deadline = self.runtime().elapsed() + NAME_PATIENCE;
        while self.runtime().elapsed() < deadline {
            let state = self.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
            let Some(definition) = state.definition else { return Ok(Occupant::None) };
            if let Some(stored) = state.jobs.first() {
                let restore =
                    Definition::from_bytes(&definition).and_then(|it| it.settings.restore);
                let restored = restore.filter(|it| it.job.is_none()).map(Occupant::Restored);
                return Ok(Job::of(stored)
                    .map(Occupant::Unfinished)
                    .or(restored)
                    .unwrap_or(Occupant::Other));
            }
            self.runtime().sleep(NAME_POLL_INTERVAL).await;
        }
        Ok(Occupant::Other)
    }

    /// Fails if an unfinished restore reads a backup whose id `is_meant`. A failed restore counts too, because an
    /// operator can resume it.
    pub(in crate::backup) async fn check_unread(
        &self,
        is_meant: &dyn Fn(&str) -> bool,
    ) -> Result<()> {
        let jobs = self.ask(RestoreCommand::List).await?.jobs;
        let mut read = jobs.iter().filter_map(|it| Some((&it.name, Job::of(it)?.source.backup?)));
        let Some((name, backup)) = read.find(|(_, backup)| is_meant(backup)) else { return Ok(()) };
        let message = format!(
            "backup {backup} is being restored to table {name}; wait until that table is active, or delete it"
        );
        Err(BackupError::new(BackupFault::BackupInUse, message))
    }

    /// Deletes the table with this name and id, unless its restore has ended.
    pub(super) async fn delete_closed(&self, name: &str, table: u64) -> Result<()> {
        let jobs = self.ask(RestoreCommand::Read { name: name.to_owned() }).await?.jobs;
        if jobs.iter().any(|it| it.table == table && it.job.is_some()) {
            // The request has only the name, so the caller repeats the check above before it tries again.
            let deleted = self.0.call_system(Request::DeleteTable(name)).await;
            deleted.map_err(|it| BackupError::new(BackupFault::Unavailable, it.message))?;
        }
        Ok(())
    }
}

/// The lease on a restore job, which permits loading items into the job's table. Either this process holds the lease
/// and runs the job, or it executes one of the job's tasks under another process's lease.
pub(crate) struct Lease<'a> {
    pub(super) cluster: &'a SystemClient,
    pub(crate) table: u64,
    revision: Cell<u64>,
    /// The local copy of the job, including its progress. The next renewal of the lease stores this copy.
    pub(crate) job: RefCell<Job>,
    /// Whether another process holds the lease, and this process only executes one of the job's tasks under it.
    pub(super) is_borrowed: bool,
    /// The time at which the lease ends, as last stored in the job. Load requests carry this time as their deadline.
    until_unix_millis: Cell<u64>,
    /// The latest deadline of the load requests whose outcome is unknown. Until that time, such a request may still
    /// write items into the table.
    in_doubt_until_unix_millis: Cell<u64>,
    /// The last known wall-clock time of the system group's leader, in Unix milliseconds, and this process's elapsed
    /// time when that reading arrived.
    clock: Cell<(u64, Duration)>,
}

impl<'a> Lease<'a> {
    /// Takes the lease on the job that restores `source` to the table `name`, even if another process holds that lease.
    /// The other process, if still alive, stops when it next tries to renew the lease.
    pub(crate) async fn take(
        cluster: &'a SystemClient,
        name: &str,
        source: &Source,
    ) -> Result<Lease<'a>> {
        Lease::take_if(cluster, name, |job, _| job.source == *source).await?.ok_or_else(lost)
    }

    /// Takes the lease on the restore job of the table `name`, if the job is meant for the nodes, has not failed
    /// permanently, and is not leased. Returns None otherwise.
    pub(crate) async fn take_free(
        cluster: &'a SystemClient,
        name: &str,
    ) -> Result<Option<Lease<'a>>> {
        Lease::take_if(cluster, name, Job::waits_for_a_node).await
    }

    /// Takes the lease on the restore job of the table `name`, if `is_wanted` returns true. `is_wanted` gets the job,
    /// and the time of the system group's leader in Unix milliseconds. Returns None if there is no job, or if it is not
    /// wanted.
    async fn take_if(
        cluster: &'a SystemClient,
        name: &str,
        is_wanted: impl Fn(&Job, u64) -> bool,
    ) -> Result<Option<Lease<'a>>> {
        let runner = cluster.runtime().random();
        loop {
            let Some(mut lease) = Lease::read(cluster, name).await? else { return Ok(None) };
            let job = lease.job.get_mut();
            if !is_wanted(job, lease.clock.get().0) {
                return Ok(None);
            }
            (job.runner, job.failure, job.is_shared) = (runner, None, false);
            match lease.renew().await {
                // The previous holder has renewed the lease since the job was read. Read the job again, and retry.
                Err(error) if error.fault == BackupFault::TableInUse => {}
                renewed => return renewed.map(|()| Some(lease)),
            }
        }
    }

    /// Reads the stored job, without taking the lease that permits loading.
    async fn read(cluster: &'a SystemClient, name: &str) -> Result<Option<Lease<'a>>> {
        let state = cluster.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
        let Some(stored) = state.jobs.first() else { return Ok(None) };
        Ok(Job::of(stored).map(|job| Lease {
            cluster,
            table: stored.table,
            revision: stored.revision.into(),
            until_unix_millis: 0.into(),
            in_doubt_until_unix_millis: job.lease_until_unix_millis.into(),
            job: job.into(),
            is_borrowed: false,
            clock: (state.unix_millis, cluster.runtime().elapsed()).into(),
        }))
    }

    /// Reads the lease that another process holds on the restore job of the table with this name and id. A task of the
    /// job uses the result for the deadlines of its loads.
    pub(crate) async fn borrow(
        cluster: &'a SystemClient,
        name: &str,
        table: u64,
    ) -> Result<Lease<'a>> {
        let mut lease =
            Lease::read(cluster, name).await?.filter(|it| it.table == table).ok_or_else(lost)?;
        let job = lease.job.get_mut();
        if job.is_shared {
            lease
                .until_unix_millis
                .set(job.lease_until_unix_millis.min(lease.clock.get().0 + LEASE_MILLIS));
        }
        Ok(Lease { is_borrowed: true, ..lease })
    }

    /// Periodically reads the job's lease again, which another process holds, so that `self` follows the renewals of
    /// that lease. This continues even if a third process takes the job over. Returns only with an error, for example
    /// once the job is gone.
    pub(super) async fn follow(&self, name: &str) -> BackupError {
        loop {
            self.cluster.runtime().sleep(RENEW_INTERVAL).await;
            match Lease::borrow(self.cluster, name, self.table).await {
                Ok(current) => {
                    self.until_unix_millis.swap(&current.until_unix_millis);
                    self.clock.swap(&current.clock);
                }
                Err(error) => return error,
            }
        }
    }

    /// Allows the job's tasks, which run on all nodes, to load items under this lease. Call this before
    /// [`Lease::keep`].
    pub(crate) async fn share(&self) -> Result<()> {
        self.job.borrow_mut().is_shared = true;
        self.renew().await
    }

    /// Stops sharing the lease with the job's tasks, from the next renewal on. A task may have been started twice, so
    /// its second execution may still be loading items after all tasks have finished. This function therefore records
    /// that load requests may take effect until the current lease ends.
    pub(crate) fn unshare(&self) {
        let job = &mut *self.job.borrow_mut();
        job.is_shared = false;
        self.doubt(job.lease_until_unix_millis);
    }

    fn now_unix_millis(&self) -> u64 {
        let (unix_millis, at) = self.clock.get();
        unix_millis + (self.cluster.runtime().elapsed() - at).as_millis() as u64
    }

    /// Returns the deadline for a load request, which is the end of the lease. If the lease is another process's and
    /// has almost expired, this waits until it is renewed. The task that loads a key range thus pauses, instead of
    /// failing and loading its range again.
    pub(super) async fn deadline_unix_millis(&self) -> u64 {
        while self.is_borrowed
            && self.until_unix_millis.get() < self.now_unix_millis() + CLOCK_MARGIN_MILLIS
        {
            self.cluster.runtime().sleep(NAME_POLL_INTERVAL).await;
        }
        self.until_unix_millis.get()
    }

    /// Records that a load request with this deadline has an unknown outcome. The load may take effect until that
    /// deadline, so the table must not open earlier.
    pub(crate) fn doubt(&self, deadline_unix_millis: u64) {
        self.in_doubt_until_unix_millis.update(|until| until.max(deadline_unix_millis));
    }

    /// Periodically stores the job's progress and renews the lease. Returns only when a renewal fails, with that error.
    pub(crate) async fn keep(&self) -> BackupError {
        loop {
            self.cluster.runtime().sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }

    pub(crate) async fn renew(&self) -> Result<()> {
        let (stored, now) = (self.job.borrow().lease_until_unix_millis, self.now_unix_millis());
        let until = now + LEASE_MILLIS;
        self.job.borrow_mut().lease_until_unix_millis = awaited_end(stored, now).max(until);
        let json = self.job.borrow().to_json();
        self.store(Some(json)).await?;
        self.until_unix_millis.set(until);
        Ok(())
    }

    /// Waits until no load request with an unknown outcome can take effect any more, because the deadlines of all such
    /// requests have passed.
    pub(crate) async fn outlast_doubts(&self) {
        let end = awaited_end(self.in_doubt_until_unix_millis.get(), self.now_unix_millis())
            + CLOCK_MARGIN_MILLIS;
        self.cluster
            .runtime()
            .sleep(Duration::from_millis(end.saturating_sub(self.now_unix_millis())))
            .await;
    }

    /// Ends the job, which opens the table to clients.
    pub(crate) async fn open(self) -> Result<()> {
        self.store(None).await
    }

    /// Asks the system group to replace the stored job with `job`, as a compare-and-swap: the stored job must still
    /// have the revision that this lease has last seen. If `job` is None, the job is ended instead. Returns the job
    /// that is stored afterwards, whether or not it was replaced.
    async fn offer(&self, job: Option<String>) -> Result<StoredJob> {
        let (table, revision) = (self.table, self.revision.get());
        let mut state = self.cluster.ask(RestoreCommand::Store { table, revision, job }).await?;
        self.clock.set((state.unix_millis, self.cluster.runtime().elapsed()));
        state.jobs.pop().ok_or_else(lost)
    }

    async fn store(&self, job: Option<String>) -> Result<()> {
        loop {
            let stored = &self.offer(job.clone()).await?;
            self.revision.set(stored.revision);
            if stored.job == job {
                return Ok(());
            }
            // The revision was out of date. If the stored job still names this process as its runner, the cause was an
            // earlier renewal of this process, which was cancelled locally but still stored. In that case, retry with
            // the new revision.
            if Job::of(stored).is_none_or(|stored| stored.runner != self.job.borrow().runner) {
                return Err(lost());
            }
        }
    }
}

pub(super) fn lost() -> BackupError {
    let words = "the new table was deleted, or another process has taken over its restore";
    BackupError::new(BackupFault::TableInUse, words)
}
