//! A restore's job, which the closed table's settings hold, and the lease under which one process runs it.
//!
//! The runner renews its lease with every record of its progress. Each load request names the lease's end, and shards
//! reject it after that. A table is opened only when all leases under which requests may still be in flight have ended,
//! so no load can overwrite a client's write. A lease that a wrong clock has put far into the future is not awaited: an
//! open table rejects its loads as too early.
//!
//! The nodes split a large restore into equal hash ranges, each with its own lease and progress. A range is complete when
//! it is verified and its own loads cannot be in flight, and the last one opens the table. The job's lease outlasts those
//! of its ranges. So a command or an older node can take the whole job over: it drops the ranges, and loads all items.

#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::time::Duration;

use forebay_archive::{ALL_HASHES, Definition, SnapshotShare};
use forebay_core::planted::{self, Bug};
use forebay_core::table::{Restore, even_range};
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{LEASE_AHEAD_MILLIS_MAX, RestoreCommand, StoredJob};
use serde::{Deserialize, Serialize};

use crate::backup::{Result, Source, SystemClient};

const LEASE_MILLIS: u64 = 6_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Covers the difference between the nodes' clocks.
const CLOCK_MARGIN_MILLIS: u64 = 1_000;
/// How long a name may be taken by a table that is being created or deleted.
const NAME_PATIENCE: Duration = Duration::from_secs(10);
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Each range stores the whole job at every renewal.
pub(crate) const RANGES_MAX: usize = 32;
/// A range stores so much of its last key. After a shorter key, the next runner loads some items again.
const RANGE_KEY_BYTES_MAX: usize = 64;

/// Items in key order, from the first one on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// Empty if there is no item.
    pub last_key: Vec<u8>,
    /// Their number.
    pub items: u64,
}

/// The stored form. Later releases must read it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// What is restored.
    pub source: Source,
    /// The nodes run it whenever it has no lease. Otherwise only `forebay restore` does.
    pub is_for_nodes: bool,
    /// The items that the table has for certain.
    pub loaded: Prefix,
    /// Why the last run failed, if another run would fail too. The nodes leave such a job alone.
    pub failure: Option<String>,
    /// A random number for each run.
    runner: u64,
    lease_until_unix_millis: u64,
    /// Empty if one runner loads all items.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ranges: Vec<Range>,
}

/// One hash range of a [`Job`], whose fields these mirror.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Range {
    loaded: Prefix,
    runner: u64,
    lease_until_unix_millis: u64,
    complete: Option<SnapshotShare>,
}

impl Job {
    pub(crate) fn new(source: Source, is_for_nodes: bool, ranges: usize) -> Job {
        let (loaded, failure) = Default::default();
        let ranges = vec![Range::default(); if ranges > 1 { ranges } else { 0 }];
        Job { source, is_for_nodes, loaded, failure, runner: 0, lease_until_unix_millis: 0, ranges }
    }

    /// How many runners can work on it at once.
    pub(crate) fn range_count(&self) -> usize {
        self.ranges.len().max(1)
    }

    /// The first range that needs a runner.
    fn free_range(&self, unix_millis: u64) -> Option<usize> {
        let is_free = |it: &Range| has_ended(it.lease_until_unix_millis, unix_millis);
        self.ranges.iter().position(|it| it.complete.is_none() && is_free(it))
    }

    /// The job with one range replaced; None if that opens the table (**Rule (restore ranges)**).
    fn with_range(mut self, at: usize, range: Range, unix_millis: u64) -> Option<Job> {
        self.lease_until_unix_millis = awaited_end(self.lease_until_unix_millis, unix_millis)
            .max(range.lease_until_unix_millis);
        if planted::has(Bug::OpenAfterOneRange) && range.complete.is_some() {
            return None;
        }
        self.ranges[at] = range;
        match self.ranges.iter().map(|it| it.complete).collect::<Option<Vec<_>>>() {
            Some(shares) if SnapshotShare::contradict(&shares) => {
                let failure = Some("the snapshot's chunks differ from its manifest".to_owned());
                Some(Job { failure, ..self })
            }
            Some(_) => None,
            None => Some(self),
        }
    }

    /// None if the table is open, or the job is of a later release.
    pub fn of(stored: &StoredJob) -> Option<Job> {
        serde_json::from_str(stored.job.as_ref()?).ok()
    }

    pub(crate) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain data serializes")
    }

    /// Whether a node should take it, by the system leader's clock.
    pub fn waits_for_a_node(&self, unix_millis: u64) -> bool {
        let is_free = match self.ranges.is_empty() {
            true => has_ended(self.lease_until_unix_millis, unix_millis),
            false => self.free_range(unix_millis).is_some(),
        };
        self.is_for_nodes && self.failure.is_none() && is_free
    }
}

fn has_ended(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis < now_unix_millis || is_far_ahead(until_unix_millis, now_unix_millis)
}

/// Whether shards reject loads with this deadline for longer than any request stays in flight.
fn is_far_ahead(until_unix_millis: u64, now_unix_millis: u64) -> bool {
    until_unix_millis > now_unix_millis + 2 * LEASE_AHEAD_MILLIS_MAX
}

/// Until when to wait for the loads under a lease and under all that end before it.
fn awaited_end(until_unix_millis: u64, now_unix_millis: u64) -> u64 {
    match is_far_ahead(until_unix_millis, now_unix_millis) {
        true => now_unix_millis + LEASE_MILLIS,
        false => until_unix_millis,
    }
}

/// The table that has the name which a restore wants.
#[derive(Debug)]
pub enum Occupant {
    /// The name is free.
    None,
    /// A closed table.
    Unfinished(Job),
    /// A complete restore.
    Restored(Restore),
    /// Any other table.
    Other,
}

impl SystemClient {
    /// It waits for a creation or deletion to end.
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

/// A job, or one range of it, that this process runs.
pub(crate) struct Lease<'a> {
    cluster: &'a SystemClient,
    pub(crate) table: u64,
    revision: Cell<u64>,
    /// What the next renewal stores. For a range, it has that range's progress, runner and lease.
    pub(crate) job: RefCell<Job>,
    /// The range's number, and the whole job as of `revision`.
    range: Option<(usize, RefCell<Job>)>,
    /// The end of the stored lease.
    until_unix_millis: Cell<u64>,
    /// Until then, a load without a known outcome may take effect.
    in_doubt_until_unix_millis: Cell<u64>,
    /// A reading of the cluster's clock, and when it arrived.
    clock: Cell<(u64, Duration)>,
}

impl<'a> Lease<'a> {
    /// Takes the job over. Its previous runner, if it lives, stops at its next renewal.
    pub(crate) async fn take(
        cluster: &'a SystemClient,
        name: &str,
        source: &Source,
    ) -> Result<Lease<'a>> {
        Lease::take_if(cluster, name, |job, _| (job.source == *source).then_some(None))
            .await?
            .ok_or_else(lost)
    }

    /// Takes the job, or one of its ranges, if it waits for a node.
    pub(crate) async fn take_free(
        cluster: &'a SystemClient,
        name: &str,
    ) -> Result<Option<Lease<'a>>> {
        Lease::take_if(cluster, name, |job, now| {
            job.waits_for_a_node(now).then(|| job.free_range(now))
        })
        .await
    }

    /// `choose` gets the system leader's time. If it wants the job, it returns a range's number, or None for all keys.
    async fn take_if(
        cluster: &'a SystemClient,
        name: &str,
        choose: impl Fn(&Job, u64) -> Option<Option<usize>>,
    ) -> Result<Option<Lease<'a>>> {
        let runner = cluster.runtime().random();
        loop {
            let state = cluster.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
            let Some(stored) = state.jobs.first() else { return Ok(None) };
            let Some(mut job) = Job::of(stored) else { return Ok(None) };
            let Some(at) = choose(&job, state.unix_millis) else { return Ok(None) };
            let range = at.map(|at| (at, RefCell::new(job.clone())));
            if let Some(own) = at.map(|at| job.ranges[at].clone()) {
                (job.loaded, job.lease_until_unix_millis) =
                    (own.loaded, own.lease_until_unix_millis);
            }
            let lease = Lease {
                cluster,
                table: stored.table,
                revision: stored.revision.into(),
                until_unix_millis: 0.into(),
                in_doubt_until_unix_millis: job.lease_until_unix_millis.into(),
                job: Job { runner, failure: None, ranges: Vec::new(), ..job }.into(),
                range,
                clock: (state.unix_millis, cluster.runtime().elapsed()).into(),
            };
            match lease.renew().await {
                // The previous runner has just renewed its lease.
                Err(error) if error == lost() => {}
                renewed => return renewed.map(|()| Some(lease)),
            }
        }
    }

    /// The first and the last hash of its keys.
    pub(crate) fn hashes(&self) -> (u64, u64) {
        let Some((at, whole)) = &self.range else { return ALL_HASHES };
        even_range(*at as u64, whole.borrow().ranges.len() as u64)
    }

    pub(crate) fn range_count(&self) -> usize {
        self.range.as_ref().map_or(1, |(_, whole)| whole.borrow().range_count())
    }

    fn now_unix_millis(&self) -> u64 {
        let (unix_millis, at) = self.clock.get();
        unix_millis + (self.cluster.runtime().elapsed() - at).as_millis() as u64
    }

    pub(crate) fn until_unix_millis(&self) -> u64 {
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
        if let Some((at, whole)) = &self.range {
            self.store_range(*at, whole, None).await?;
        } else {
            let json = self.job.borrow().to_json();
            self.store(Some(json)).await?;
        }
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

    /// Ends the job, which opens the table.
    pub(crate) async fn open(self) -> Result<()> {
        self.store(None).await
    }

    /// Records that its keys are loaded and verified. Returns whether the table is open.
    pub(crate) async fn complete(self, share: SnapshotShare) -> Result<bool> {
        match &self.range {
            Some((at, whole)) => self.store_range(*at, whole, Some(share)).await,
            None => self.open().await.map(|()| true),
        }
    }

    /// Repeats the change while other ranges' changes come first. Returns whether the table is open.
    async fn store_range(
        &self,
        at: usize,
        whole: &RefCell<Job>,
        complete: Option<SnapshotShare>,
    ) -> Result<bool> {
        let Job { mut loaded, failure, runner, lease_until_unix_millis, .. } =
            self.job.borrow().clone();
        loaded.last_key.truncate(RANGE_KEY_BYTES_MAX);
        let range = Range { loaded, runner, lease_until_unix_millis, complete };
        loop {
            let mut job = whole.borrow().clone();
            job.failure = job.failure.or_else(|| failure.clone());
            let job = job.with_range(at, range.clone(), self.now_unix_millis());
            let stored = self.offer(job.as_ref().map(Job::to_json)).await?;
            if stored.job.is_none() && complete.is_some() {
                return Ok(true);
            }
            let is_own = |job: &Job| job.ranges.get(at).is_some_and(|it| it.runner == runner);
            let job = Job::of(&stored).filter(is_own).ok_or_else(lost)?;
            let is_stored = job.ranges[at] == range && (failure.is_none() || job.failure.is_some());
            self.revision.set(stored.revision);
            whole.replace(job);
            if is_stored {
                return Ok(false);
            }
        }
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
            // A renewal that was cancelled here may have been stored all the same.
            if Job::of(stored).is_none_or(|stored| stored.runner != self.job.borrow().runner) {
                return Err(lost());
            }
        }
    }
}

fn lost() -> BackupError {
    let words = "the new table was deleted, or another process has taken over its restore";
    BackupError::new(BackupFault::TableInUse, words)
}
