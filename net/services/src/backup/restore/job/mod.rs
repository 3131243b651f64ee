//! A restore's job, which the closed table's settings hold, and the lease under which one process runs it.
//!
//! The runner renews its lease with every record of its progress. Each load request names the lease's end, and shards
//! reject it after that. A table is opened only when all leases under which requests may still be in flight have ended,
//! so no load can overwrite a client's write. A lease that a wrong clock has put far into the future is not awaited: an
//! open table rejects its loads as too early.
//!
//! A runner may *share* its lease with the tasks of a large job. They read its end from the stored job, so the same
//! wait covers their loads (**Rule (restore ranges)**).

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

const LEASE_MILLIS: u64 = 6_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// A margin for the difference between the nodes' clocks.
const CLOCK_MARGIN_MILLIS: u64 = 1_000;
/// How long to wait for a name that is taken by a table being created or deleted.
const NAME_PATIENCE: Duration = Duration::from_secs(10);
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a job may lack a runner before the waiting command reports that no node runs it.
const NEGLECT_MILLIS: u64 = 30_000;

/// The first items of a table, in key order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// The key of the last of these items. Empty if there is none.
    pub last_key: Vec<u8>,
    /// The number of items.
    pub items: u64,
}

/// A restore job, as the table's settings store it. Later releases must be able to read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The table and the time, or the backup, to restore.
    pub source: Source,
    /// Whether any node takes the job when it has no lease. Otherwise only `forebay restore` runs it.
    pub is_for_nodes: bool,
    /// The items that are certainly loaded.
    pub loaded: Prefix,
    /// Why the last run failed, if another run would fail too. The nodes leave such a job alone.
    pub failure: Option<String>,
    /// A random id of the current run.
    runner: u64,
    lease_until_unix_millis: u64,
    /// Whether tasks may load under the lease. Since cluster version 15.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_shared: bool,
    /// The status of a restore that all nodes share. A command of an earlier release drops this, and loads all items
    /// itself. Since cluster version 15.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) by_ranges: Option<Box<Ranges>>,
}

/// The status of a restore by ranges, for the command that waits for it. Its resumable progress is in the archive.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ranges {
    pub(super) permille: u64,
    /// The number of items, once all are loaded.
    pub(super) items: Option<u64>,
    /// A random id of the verification of the loaded items.
    pub(super) check: Option<u64>,
    /// Why the last run ended.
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

    /// Whether the job has lacked a runner for too long. A new job has had no lease, so the caller must also have
    /// `watched` it for that long.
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

    /// Whether a node should take the job. `unix_millis` is the system leader's clock.
    pub fn waits_for_a_node(&self, unix_millis: u64) -> bool {
        let is_free = has_ended(self.lease_until_unix_millis, unix_millis);
        self.is_for_nodes && self.failure.is_none() && is_free
    }
}

fn has_ended(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis < now_unix_millis || is_far_ahead(until_unix_millis, now_unix_millis)
}

/// Whether the deadline is so far in the future that shards reject its loads for longer than any stays in flight.
fn is_far_ahead(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis > now_unix_millis + 2 * LEASE_AHEAD_MILLIS_MAX
}

/// The time until which to wait for loads under this lease, and under all leases that end before it.
fn awaited_end(until_unix_millis: u64, now_unix_millis: u64) -> u64 {
    match is_far_ahead(until_unix_millis, now_unix_millis) {
        true => now_unix_millis + LEASE_MILLIS,
        false => until_unix_millis,
    }
}

/// The table that already has the name of a restore's target.
#[derive(Debug)]
pub enum Occupant {
    /// The name is free.
    None,
    /// A closed table, whose restore is unfinished.
    Unfinished(Job),
    /// A table whose restore is complete.
    Restored(Restore),
    /// Any other table.
    Other,
}

impl SystemClient {
    /// Finds the table that has this name. Waits a while for a creation or a deletion to end.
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
}

/// A lease on a job that this process runs, or executes a task for.
pub(crate) struct Lease<'a> {
    pub(super) cluster: &'a SystemClient,
    pub(crate) table: u64,
    revision: Cell<u64>,
    /// The job as the next renewal will store it.
    pub(crate) job: RefCell<Job>,
    /// Whether this is a task's view of another process's lease.
    pub(super) is_borrowed: bool,
    /// The end of the stored lease.
    until_unix_millis: Cell<u64>,
    /// The time until which a load with an unknown outcome may still take effect.
    in_doubt_until_unix_millis: Cell<u64>,
    /// A reading of the cluster's clock in Unix milliseconds, and the local time at which it arrived.
    clock: Cell<(u64, Duration)>,
}

impl<'a> Lease<'a> {
    /// Takes the job over. Its previous runner, if still alive, stops at its next renewal.
    pub(crate) async fn take(
        cluster: &'a SystemClient,
        name: &str,
        source: &Source,
    ) -> Result<Lease<'a>> {
        Lease::take_if(cluster, name, |job, _| job.source == *source).await?.ok_or_else(lost)
    }

    /// Takes the job if it waits for a node.
    pub(crate) async fn take_free(
        cluster: &'a SystemClient,
        name: &str,
    ) -> Result<Option<Lease<'a>>> {
        Lease::take_if(cluster, name, Job::waits_for_a_node).await
    }

    /// Takes the job if `is_wanted` accepts it. `is_wanted` also gets the system leader's time.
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
                // The previous runner has just renewed its lease.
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

    /// A task's view of the lease on the table with this name and id.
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

    /// Keeps a borrowed lease current, also through a change of its runner, until the job is gone.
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

    /// Lets tasks load under the lease. Call it before [`Lease::keep`].
    pub(crate) async fn share(&self) -> Result<()> {
        self.job.borrow_mut().is_shared = true;
        self.renew().await
    }

    /// Stops sharing the lease at the next renewal. A duplicate of any task may still be loading, so loads may take
    /// effect until the lease ends.
    pub(crate) fn unshare(&self) {
        let job = &mut *self.job.borrow_mut();
        job.is_shared = false;
        self.doubt(job.lease_until_unix_millis);
    }

    fn now_unix_millis(&self) -> u64 {
        let (unix_millis, at) = self.clock.get();
        unix_millis + (self.cluster.runtime().elapsed() - at).as_millis() as u64
    }

    /// The deadline for a load. A task waits while its job has no runner, instead of repeating its range.
    pub(super) async fn deadline_unix_millis(&self) -> u64 {
        while self.is_borrowed
            && self.until_unix_millis.get() < self.now_unix_millis() + CLOCK_MARGIN_MILLIS
        {
            self.cluster.runtime().sleep(NAME_POLL_INTERVAL).await;
        }
        self.until_unix_millis.get()
    }

    /// Notes that a load with this deadline got no response.
    pub(crate) fn doubt(&self, deadline_unix_millis: u64) {
        self.in_doubt_until_unix_millis.update(|until| until.max(deadline_unix_millis));
    }

    /// Records the progress and renews the lease, until that fails.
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

    /// Waits until no load can take effect any more.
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

    /// Stores the job if the revision is still current. Returns what is stored then.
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
            // A renewal that was cancelled here may still have been stored.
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
