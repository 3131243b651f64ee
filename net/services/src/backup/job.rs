//! A restore's job, which the closed table's settings hold, and the lease under which one process runs it.
//!
//! The runner renews its lease with every record of its progress. Each load request names the lease's end, and shards
//! reject it after that. A table is opened only when all leases under which requests may still be in flight have ended,
//! so no load can overwrite a client's write. A lease that a wrong clock has put far into the future is not awaited: an
//! open table rejects its loads as too early.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use forebay_archive::Definition;
use forebay_core::table::Restore;
use forebay_dynamodb::backup::{BackupError, BackupFault};
use forebay_dynamodb::restore::{LEASE_AHEAD_MILLIS_MAX, RestoreCommand, StoredJob};
use serde::{Deserialize, Serialize};

use super::{Result, Source, SystemClient};

const LEASE_MILLIS: u64 = 6_000;
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Covers the difference between the nodes' clocks.
const CLOCK_MARGIN_MILLIS: u64 = 1_000;
/// How long a name may be taken by a table that is being created or deleted.
const NAME_PATIENCE: Duration = Duration::from_secs(10);
const NAME_POLL_INTERVAL: Duration = Duration::from_millis(100);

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
}

impl Job {
    pub(super) fn new(source: Source, is_for_nodes: bool) -> Job {
        let (loaded, failure) = Default::default();
        Job { source, is_for_nodes, loaded, failure, runner: 0, lease_until_unix_millis: 0 }
    }

    /// None if the table is open, or the job is of a later release.
    pub fn of(stored: &StoredJob) -> Option<Job> {
        serde_json::from_str(stored.job.as_ref()?).ok()
    }

    pub(super) fn to_json(&self) -> String {
        serde_json::to_string(self).expect("plain data serializes")
    }

    /// Whether a node should take it, by the system leader's clock.
    pub fn waits_for_a_node(&self, unix_millis: u64) -> bool {
        self.is_for_nodes
            && self.failure.is_none()
            && (self.lease_until_unix_millis < unix_millis
                || is_far_ahead(self.lease_until_unix_millis, unix_millis))
    }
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

/// A job that this process runs.
pub(super) struct Lease<'a> {
    cluster: &'a SystemClient,
    pub(super) table: u64,
    revision: Cell<u64>,
    /// What the next renewal stores.
    pub(super) job: RefCell<Job>,
    /// The end of the stored lease.
    until_unix_millis: Cell<u64>,
    /// Until then, a load without a known outcome may take effect.
    in_doubt_until_unix_millis: Cell<u64>,
    /// A reading of the cluster's clock, and when it arrived.
    clock: Cell<(u64, Duration)>,
}

impl<'a> Lease<'a> {
    /// Takes the job over. Its previous runner, if it lives, stops at its next renewal.
    pub(super) async fn take(
        cluster: &'a SystemClient,
        name: &str,
        source: &Source,
    ) -> Result<Lease<'a>> {
        Lease::take_if(cluster, name, |job, _| job.source == *source).await?.ok_or_else(lost)
    }

    /// The same if `is_wanted` accepts the job at the system leader's time.
    pub(super) async fn take_if(
        cluster: &'a SystemClient,
        name: &str,
        is_wanted: impl Fn(&Job, u64) -> bool,
    ) -> Result<Option<Lease<'a>>> {
        let runner = cluster.runtime().random();
        loop {
            let state = cluster.ask(RestoreCommand::Read { name: name.to_owned() }).await?;
            let Some(stored) = state.jobs.first() else { return Ok(None) };
            let job = Job::of(stored).filter(|job| is_wanted(job, state.unix_millis));
            let Some(job) = job else { return Ok(None) };
            let lease = Lease {
                cluster,
                table: stored.table,
                revision: stored.revision.into(),
                until_unix_millis: 0.into(),
                in_doubt_until_unix_millis: job.lease_until_unix_millis.into(),
                job: Job { runner, failure: None, ..job }.into(),
                clock: (state.unix_millis, cluster.runtime().elapsed()).into(),
            };
            match lease.renew().await {
                // The previous runner has just renewed its lease.
                Err(error) if error == lost() => {}
                renewed => return renewed.map(|()| Some(lease)),
            }
        }
    }

    fn now_unix_millis(&self) -> u64 {
        let (unix_millis, at) = self.clock.get();
        unix_millis + (self.cluster.runtime().elapsed() - at).as_millis() as u64
    }

    pub(super) fn until_unix_millis(&self) -> u64 {
        self.until_unix_millis.get()
    }

    /// Notes that a load with this deadline got no response.
    pub(super) fn doubt(&self, deadline_unix_millis: u64) {
        self.in_doubt_until_unix_millis.update(|until| until.max(deadline_unix_millis));
    }

    /// Records the progress and renews the lease, until that fails.
    pub(super) async fn keep(&self) -> BackupError {
        loop {
            self.cluster.runtime().sleep(RENEW_INTERVAL).await;
            if let Err(error) = self.renew().await {
                return error;
            }
        }
    }

    pub(super) async fn renew(&self) -> Result<()> {
        let (stored, now) = (self.job.borrow().lease_until_unix_millis, self.now_unix_millis());
        let until = now + LEASE_MILLIS;
        self.job.borrow_mut().lease_until_unix_millis = awaited_end(stored, now).max(until);
        let json = self.job.borrow().to_json();
        self.store(Some(json)).await.map(|()| self.until_unix_millis.set(until))
    }

    /// Waits until no load can take effect any more.
    pub(super) async fn outlast_doubts(&self) {
        let end = awaited_end(self.in_doubt_until_unix_millis.get(), self.now_unix_millis())
            + CLOCK_MARGIN_MILLIS;
        self.cluster
            .runtime()
            .sleep(Duration::from_millis(end.saturating_sub(self.now_unix_millis())))
            .await;
    }

    /// Ends the job, which opens the table.
    pub(super) async fn open(self) -> Result<()> {
        self.store(None).await
    }

    async fn store(&self, job: Option<String>) -> Result<()> {
        loop {
            let (table, revision) = (self.table, self.revision.get());
            let state = self
                .cluster
                .ask(RestoreCommand::Store { table, revision, job: job.clone() })
                .await?;
            self.clock.set((state.unix_millis, self.cluster.runtime().elapsed()));
            let stored = state.jobs.first().ok_or_else(lost)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stored_job_is_read_and_waits_for_a_node_only_without_a_lease_or_a_failure() {
        let golden = r#"{"source":{"name":"orders","key":{"cluster":"01010101010101010101010101010101","id":7},"time_micros":5,"backup":null},"is_for_nodes":true,"loaded":{"last_key":[1,2],"items":3},"failure":null,"runner":9,"lease_until_unix_millis":100}"#;
        let job: Job = serde_json::from_str(golden).unwrap();
        assert_eq!(job.to_json(), golden);
        assert!(job.waits_for_a_node(101) && !job.waits_for_a_node(100));
        let jumped = Job { lease_until_unix_millis: 86_400_000, ..job.clone() };
        assert!(jumped.waits_for_a_node(100) && !jumped.waits_for_a_node(86_390_000));
        assert_eq!([9_000, 86_400_000].map(|until| awaited_end(until, 100)), [9_000, 6_100]);
        assert!(!Job { failure: Some(String::new()), ..job.clone() }.waits_for_a_node(101));
        assert!(!Job { is_for_nodes: false, ..job }.waits_for_a_node(101));
    }
}
